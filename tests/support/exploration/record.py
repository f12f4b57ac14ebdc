"""What exploration has run so far, and the file that keeps it."""

import os
from pathlib import Path
from typing import Literal

from pydantic import BaseModel, ConfigDict, ValidationError

Outcome = Literal["not run", "passed", "failed", "skipped"]
HISTORY_MAX = 100
"""How many runs, and ranges of seeds of each simulation, the record keeps."""


class Refused(Exception):
    """Exploration cannot start. The message says why, and what to do."""


class Strict(BaseModel):
    model_config = ConfigDict(extra="forbid")


class Failure(Strict):
    """A failure that has not passed since. `seed` is None if the code could not even be loaded."""

    seed: int | None
    commit: str
    log: str


class LongTest(Strict):
    """A long test, a campaign or a property, with its latest result."""

    is_property: bool = False
    outcome: Outcome = "not run"
    round: int = 0
    seed: int | None = None
    commit: str = ""
    passed_at: float = 0.0
    took_s: float = 0.0
    needs_s: float = 0.0
    """The time that must be left for the test to start."""
    failure: Failure | None = None


class SeedRange(Strict):
    first: int
    count: int = 0
    commit: str


class Seeds(Strict):
    """The seeds that one simulation has tried."""

    tried_at: float = 0.0
    count: int = 0
    took_s: float = 0.0
    ranges: list[SeedRange] = []
    failures: list[Failure] = []


class Run(Strict):
    began_at: float
    commit: str
    seed: int


class Record(Strict):
    """Each test has one turn in a round, and a round may take many runs."""

    round: int = 1
    collected_from: str = ""
    """The state of the source tree in which `tests` was listed."""
    collection_failure: Failure | None = None
    tests: dict[str, LongTest] = {}
    simulations: dict[str, Seeds] = {}
    runs: list[Run] = []

    def has_failures(self) -> bool:
        tests, simulations = self.tests.values(), self.simulations.values()
        return bool(self.collection_failure) or any(one.failure for one in tests) or any(one.failures for one in simulations)


def load(path: Path, simulations: list[str]) -> Record:
    """Read the record, or begin one. It gets an entry for exactly these simulations."""
    try:
        record = Record.model_validate_json(path.read_bytes())
    except FileNotFoundError:
        record = Record()
    except ValidationError as error:
        first = error.errors()[0]
        cause = ": ".join([*map(str, first["loc"]), first["msg"]])
        raise Refused(f"the record {path} is corrupt ({cause}). Repair it, or delete it to start again.") from None
    record.simulations = {name: record.simulations.get(name, Seeds()) for name in simulations}
    return record


def save(path: Path, record: Record) -> None:
    """Replace the file atomically, so that a kill leaves the old record or the new one."""
    new = path.with_suffix(".new")
    with new.open("w") as file:
        file.write(record.model_dump_json(indent=1))
        file.flush()
        os.fsync(file.fileno())
    new.replace(path)
