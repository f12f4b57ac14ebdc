"""How a job tells the runner what it has done: one line of JSON for each event, in the file that `VARIABLE` names."""

import json
import os
from pathlib import Path
from typing import NamedTuple

VARIABLE = "EXPLORATION_EVENTS"


class Event(NamedTuple):
    """`kind` is "listed", "started" or an outcome. `subject` is a test's id or a seed."""

    kind: str
    subject: str
    detail: str = ""


class EventWriter:
    def __init__(self) -> None:
        self._path = Path(os.environ.pop(VARIABLE))  # The job's own child processes must not write events.

    def write(self, event: Event) -> None:
        with self._path.open("a") as file:
            file.write(json.dumps(event) + "\n")


class EventReader:
    def __init__(self, path: Path) -> None:
        self._path = path
        self._offset = 0
        path.write_bytes(b"")

    def read(self) -> list[Event]:
        """Return the complete lines that are new."""
        with self._path.open("rb") as file:
            file.seek(self._offset)
            lines = [line for line in file.read().splitlines(keepends=True) if line.endswith(b"\n")]
        self._offset += sum(map(len, lines))
        return [Event(*json.loads(line)) for line in lines]
