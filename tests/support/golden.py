"""Golden files: what each release stored, with a record of what was sent to it. `make golden` adds a release.

Every release wrote its files with a wall clock that started at `WRITTEN_AT_S`. A test that depends on their age (idempotency
keys, timers) sets the clock of its processes with `clock`, so its result is the same on any date.
"""

import json
import tarfile
import time
from collections.abc import Iterable
from pathlib import Path
from typing import IO, Any, NamedTuple

FOLDER = Path(__file__).parents[1] / "compat" / "golden"
RELEASES = sorted(path.parent.name for path in FOLDER.glob("*/expected.json"))
PARTITIONS = 2
TOKEN = "not-a-secret-" * 5
ROOT = "@ROOT@"
"""Stands for the enclosing directory in JSON files that name absolute paths."""
WRITTEN_AT_S = 1_767_225_600
SOON_AFTER_S = WRITTEN_AT_S + 2 * 3600
"""A time at which the idempotency keys are still valid and the timer "soon" is due."""
BLOCK_BYTES = 1 << 16


class Sent(NamedTuple):
    """A message that the release acked, as a reader must see it."""

    seq: int
    sender: str
    body: bytes
    edit: str = ""


class Keyed(NamedTuple):
    """A message that was sent with an idempotency key."""

    session: str
    key: str
    body: bytes
    seq: int


class Golden(NamedTuple):
    """One release's unpacked files, and what they must contain."""

    release: str
    root: Path
    sessions: dict[str, list[Sent]]
    """The messages that were not trimmed. The first seq is the first available one, and the last seq is the head."""
    keys: list[Keyed]
    exported: dict[str, int]
    """The head of each session at the time of the export."""
    unsent: list[tuple[str, bytes]]
    """The (session, body) of each message that waits in the outbox, in order."""
    cursor: dict[str, Any]
    """A cursor in the outbox: its "name", its "session", and the "next" seq that it must deliver."""
    features: list[str]
    """The optional features that the release could store, such as "edits" or "actors". Each is a method of the scenario."""
    facts: dict[str, Any]
    """What the scenario recorded about those features, such as a cursor's text."""

    @property
    def data(self) -> Path:
        return self.root / "data"

    @property
    def outbox(self) -> Path:
        """The outbox of the sender "carol"."""
        return self.root / "outbox" / "carol.db"

    @property
    def export(self) -> Path:
        return self.root / "export"

    @property
    def backup(self) -> Path:
        return self.root / "backup"


def releases_with(*features: str) -> list[str]:
    """Return the releases that stored these features, those with the most features first.

    A release thus has the same index in every list. pytest needs that to run all tests of one release on one fixture.
    """
    stored = {release: set(_record_of(release)["features"]) for release in RELEASES}
    return sorted((one for one in RELEASES if stored[one].issuperset(features)), key=lambda one: -len(stored[one]))


def unpack(release: str, root: Path, parts: Iterable[str] = ("data", "outbox", "export")) -> Golden:
    """Unpack these archives, such as "data" or "backup", of a release's files into `root`."""
    for part in parts:
        extract(FOLDER / release / f"{part}.tar.xz", root)
    record = {"facts": {}} | _record_of(release)
    record["sessions"] = {name: [Sent(*one) for one in messages] for name, messages in record["sessions"].items()}
    record["keys"] = [Keyed(*one) for one in record["keys"]]
    record["unsent"] = [tuple(one) for one in record["unsent"]]
    return Golden(release, root, **record)


def extract(archive_path: Path, root: Path) -> None:
    """Unpack one archive into `root`."""
    with tarfile.open(archive_path, "r:xz") as archive:
        for member in archive:
            path = root / member.name
            path.parent.mkdir(parents=True, exist_ok=True)
            content = archive.extractfile(member)
            if path.suffix == ".json":
                path.write_bytes(content.read().replace(ROOT.encode(), json.dumps(str(root))[1:-1].encode()))
            else:
                _write_sparse(content, path)
            path.chmod(member.mode)


def clock(directory: Path, now_s: int = SOON_AFTER_S) -> Path:
    """Create and return a directory for PYTHONPATH. Processes that use it get a wall clock that is set to `now_s` at this
    call."""
    directory.mkdir(parents=True, exist_ok=True)
    shift_ns = now_s * 1_000_000_000 - time.time_ns()
    (directory / "sitecustomize.py").write_text(
        f"import time\n\ntime.time_ns = lambda real=time.time_ns: real() + {shift_ns}\n"
    )
    return directory


def _record_of(release: str) -> dict[str, Any]:
    return json.loads((FOLDER / release / "expected.json").read_bytes(), object_hook=_decode_bytes)


def _decode_bytes(value: dict[str, Any]) -> Any:
    return value["latin-1"].encode("latin-1") if value.keys() == {"latin-1"} else value


def _write_sparse(content: IO[bytes], path: Path) -> None:
    """Write a sparse file, because a journal file is mostly preallocated zeros."""
    zeros = bytes(BLOCK_BYTES)
    with path.open("wb") as file:
        while block := content.read(BLOCK_BYTES):
            if block == zeros:
                file.seek(BLOCK_BYTES, 1)
            else:
                file.write(block)
        file.truncate()
