"""An actor's diagnostic log, with one line per event.

- An event has a time, a level, the system, the actor and a text. A writer's events also have its partition and epoch.
- Events are written as JSON to `DATA/logs/ACTOR.jsonl`, a file that outlives the process. They are also written as text to
  stderr, which Ray saves and by default never prunes, until the process has written `STDERR_BYTES_MAX` there.
- At most `LOG_REPEATS_MAX` events of one kind are written per minute. The next event reports how many were suppressed.
- A failure to write the log is ignored.
"""

import contextlib
import json
import logging
import os
from collections.abc import Hashable, Iterator, Mapping
from datetime import UTC, datetime
from io import TextIOWrapper
from itertools import islice, takewhile
from logging.handlers import RotatingFileHandler
from pathlib import Path
from time import monotonic
from typing import Any, Final

from trilogue.actors.printable import original_message, printable_text
from trilogue.actors.protocol.limits import LOG_EVENTS_MAX, LOG_FILE_BYTES, LOG_REPEATS_MAX, LOG_TEXT_MAX, MIB
from trilogue.actors.runtime.private_files import create_folder, private

HANDLER_LOGS: Final = "trilogue.client.handlers"
"""The documented parent of the loggers of workers."""
KINDS_MAX: Final = 256
"""Further kinds count as one."""
type Event = dict[str, Any]
LEVELS: Final = {"INFO": logging.INFO, "WARNING": logging.WARNING, "ERROR": logging.ERROR}
STDERR_BYTES_MAX: Final = 1 * MIB

about: Event = {}
"""Fields added to every event of this process."""


class LogRepeats:
    """Counts the lines of each kind, and admits `lines_max` a minute."""

    def __init__(self, lines_max: int = LOG_REPEATS_MAX) -> None:
        self._lines_max = lines_max
        self._kinds: dict[Hashable, tuple[float, int]] = {}  # The start of the kind's current minute, and its count.

    def suffix_of(self, kind: Hashable, now_s: float) -> str | None:
        """Count a line. Return None to suppress it, or else what to append to it about the suppressed lines."""
        if kind not in self._kinds and len(self._kinds) >= KINDS_MAX:
            kind = None
        began_s, count = self._kinds.get(kind, (now_s, 0))
        left_out = 0
        if now_s - began_s >= 60:
            left_out = count - self._lines_max
            began_s = now_s
            count = 0
        self._kinds[kind] = began_s, count + 1
        if count >= self._lines_max:
            return None
        if left_out > 0:
            return f" ({left_out:,} similar events were suppressed)"
        return " (similar events are suppressed for a minute)" if count == self._lines_max - 1 else ""


class EventLog(RotatingFileHandler):
    def __init__(self, directory: Path, actor: str) -> None:
        super().__init__(directory / f"{actor}.jsonl", maxBytes=LOG_FILE_BYTES, backupCount=1, delay=True)
        self.directory = directory
        self._repeats = LogRepeats()
        self._stderr_bytes = 0

    def _open(self) -> TextIOWrapper:
        return open(self.baseFilename, "a", encoding="utf-8", opener=private)

    def emit(self, record: logging.LogRecord) -> None:
        if (suffix := self._repeats.suffix_of((record.pathname, record.lineno), monotonic())) is None:
            return
        text = original_message(record)[:LOG_TEXT_MAX] + suffix
        time = datetime.fromtimestamp(record.created, UTC).strftime("%Y-%m-%dT%H:%M:%S.%fZ")
        event = {"time": time, "level": record.levelname, **self._fields_of(record), "text": text}
        if self._stderr_bytes <= STDERR_BYTES_MAX:
            self._copy_to_stderr(event)
        super().emit(logging.makeLogRecord({"msg": json.dumps(event)}))

    def _fields_of(self, record: logging.LogRecord) -> Event:
        return about

    def _copy_to_stderr(self, event: Event) -> None:
        line = line_of(event)
        self._stderr_bytes += len(line.encode()) + 1
        if self._stderr_bytes > STDERR_BYTES_MAX:
            line = line_of({**event, "text": f"this and later events are only in {self.baseFilename}: run `trilogue logs`"})
        with contextlib.suppress(OSError):
            os.write(2, f"{line}\n".encode())

    def handleError(self, record: logging.LogRecord) -> None:
        """Ignore write errors."""


def begin_logs(data: str, system: str, actor: str) -> None:
    """Route this process's output from the `trilogue` logger to the actor's event log."""
    directory = Path(data, "logs")
    logger = logging.getLogger("trilogue")
    with contextlib.suppress(OSError):
        create_folder(directory, parents=False)
    about.update(system=system, actor=actor)
    logger.handlers = [EventLog(directory, actor)]
    logger.propagate = False
    logger.setLevel(logging.INFO)


def line_of(event: Mapping[str, Any]) -> str:
    """Format the event as one line. Control characters are escaped, because peers supply parts of the text."""
    where = "".join(f" {name}={event[name]}" for name in ("partition", "epoch") if name in event)
    line = (
        f"{event['time'][:23]}Z {event['level']:7} {event.get('system', '')} {event.get('actor', '')}{where}: {event['text']}"
    )
    return printable_text(line)


def read_own_logs(after: str, level: int, last: int) -> list[Event]:
    """Call `read_logs` on this process's log directory. It holds the logs of all actors that have run on this machine."""
    handlers = (one for name in ("trilogue", "trilogue.actors") for one in logging.getLogger(name).handlers)
    logs = [one for one in handlers if isinstance(one, EventLog)]
    return read_logs(logs[0].directory, after, level, last) if logs else []


def read_logs(directory: Path, after: str, level: int, last: int) -> list[Event]:
    """Return the newest `last` events, oldest first. Only events later than `after` and of at least `level` are included."""
    events: list[Event] = []
    last = min(last, LOG_EVENTS_MAX)
    for path in directory.glob("*.jsonl*"):
        with contextlib.suppress(OSError):
            newer = takewhile(lambda event: event["time"] > after, _newest_first(path.read_bytes()))
            events += islice((event for event in newer if LEVELS.get(event["level"], level) >= level), last)
    return sorted(events, key=lambda event: event["time"])[-last:]


def _newest_first(content: bytes) -> Iterator[Event]:
    for line in reversed(content.splitlines()):
        with contextlib.suppress(ValueError, RecursionError):  # a power failure may have truncated the line
            match json.loads(line):
                case {"time": str(), "level": str(), "text": str(text)} as event:
                    yield {**event, "text": text.encode(errors="replace").decode()}
