"""What an export consists of: its files, and the ranges of messages in each of them. Pure.

1. The manifest, `partition=00000/_trilogue.parquet`, names every file of the export. Any other file there was left by a run
   that was interrupted.
2. Beside each data file `part-….parquet` is a file with its ranges, `_part-….parquet`: (session, first_seq, last_seq) in the
   order of its rows, as an Arrow file. So the manifest stays small, however many sessions there are.
3. Rows are only added. A later run goes on after the last seq that the ranges have of each session.
4. Some programs (Polars) read every file of a directory, whatever its name. So manifest and ranges are *notes*: Parquet files
   with the columns of the messages and no rows, whose content is in their metadata (``target``).
5. Ranges are read in the order of the sessions' names, a few at a time as Python objects.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterable, Iterator
from dataclasses import asdict, dataclass, replace
from itertools import groupby
from operator import itemgetter
from typing import Any, Final, NamedTuple

import pyarrow as pa
import pyarrow.compute as pc
from pydantic import TypeAdapter, ValidationError

from trilogue.actors.protocol.errors import NewerFormat, UsageError
from trilogue.actors.protocol.messages import Run

FORMAT: Final = 2
MANIFEST: Final = "partition=00000/_trilogue.parquet"
UNFINISHED: Final = "_writing-"
"""The name of a file that is not whole yet begins so."""
_NAMES: Final = re.compile(
    rf"partition=[0-9]{{5,}}/({UNFINISHED}[^/]*|_?part-[0-9]{{6,}}-([0-9a-f]{{8}}-)?[0-9]{{5,}}\.parquet)", re.ASCII
)
RANGES: Final = pa.schema([("session", pa.string()), ("first_seq", pa.int64()), ("last_seq", pa.int64())])

# ---------------------------------------------------------------------- files


@dataclass(frozen=True, slots=True)
class DataFile:
    """A data file, and the file with its ranges; paths are relative to the export."""

    path: str
    ranges: str
    partition: int
    rows: int
    body_bytes: int
    sessions: int
    first_session: str
    last_session: str
    upto: int = 0
    """It has all edits in frames up to this one."""


@dataclass(frozen=True, slots=True)
class Manifest:
    """The files of an export. `run` is the number of the last run that wrote to it."""

    cluster: str
    partitions: int
    run: int
    files: tuple[DataFile, ...] = ()
    run_id: str = ""
    """The random id of the last run. `run` is not enough: two may have begun with the same manifest at the same time."""
    after: int = 0
    """The highest `--after` of all runs that wrote files: messages up to it may have been left out on purpose."""

    def as_json(self) -> bytes:
        """The manifest as bytes, for `of_json`."""
        return json.dumps({"trilogue_export": FORMAT, **asdict(self)}, indent=1).encode()

    @classmethod
    def of_json(cls, data: bytes, where: str, path: str = MANIFEST) -> Manifest:
        """Parse the manifest `path` of this or an earlier format. Raises `NewerFormat`, or `UsageError` if it is invalid."""
        try:
            value: dict[str, Any] = json.loads(data)
            version = value.pop("trilogue_export")
            if version not in range(1, FORMAT + 1):
                raise NewerFormat(f"{where} is an export of format {version}, this program knows {FORMAT}: upgrade it")
            return _SHAPE.validate_python(value)
        except ValidationError as error:
            first = error.errors()[0]
            why = f"{'.'.join(map(str, first['loc']))}: {first['msg']}"
        except (ValueError, TypeError, KeyError, AttributeError) as error:
            why = str(error)
        raise UsageError(f"{where} has a {path} that is no manifest: {why}; name another directory")

    def next_run(self, run_id: str) -> Manifest:
        """The manifest with which the next run begins."""
        return replace(self, run=self.run + 1, run_id=run_id)

    def with_file(self, file: DataFile, after: int = 0) -> Manifest:
        """The manifest with one more file, which was written with `--after after`."""
        return replace(self, files=(*self.files, file), after=max(self.after, after))

    def edited(self, partition: int, upto: int) -> Manifest:
        """The manifest when the partition's files have all edits up to this frame."""
        return replace(self, files=tuple(replace(one, upto=upto) if one.partition == partition else one for one in self.files))

    @property
    def names(self) -> set[str]:
        """The names of all its files."""
        return {name for file in self.files for name in (file.path, file.ranges)}

    def of_partition(self, partition: int) -> list[DataFile]:
        """The partition's files, oldest first."""
        return [file for file in self.files if file.partition == partition]

    def paths(self, partition: int, number: int) -> tuple[str, str]:
        """The names of the data file `number` that this run writes, and of its ranges."""
        name = f"part-{self.run:06d}-{self.run_id}-{number:05d}.parquet"
        return f"partition={partition:05d}/{name}", f"partition={partition:05d}/_{name}"


_SHAPE: Final = TypeAdapter(Manifest)


def is_ours(path: str) -> bool:
    """Whether an export gives such names to its files. If the manifest does not name it, an interrupted run has left it."""
    return _NAMES.fullmatch(path) is not None


def is_read(path: str) -> bool:
    """Whether a program that reads the whole directory finds messages in a file of this name."""
    return path.endswith(".parquet") and not (path == MANIFEST or (is_ours(path) and "/_" in path))


# ---------------------------------------------------------------------- ranges of messages


class Ranges:
    """Collects the ranges of runs, in their order."""

    def __init__(self) -> None:
        self._sessions: list[str] = []
        self._first_seqs: list[int] = []
        self._last_seqs: list[int] = []
        self.sessions = 0  # different ones

    def take(self, runs: Iterable[Run]) -> None:
        """Add these runs."""
        sessions, first_seqs, last_seqs = self._sessions, self._first_seqs, self._last_seqs
        for run in runs:
            last = run.first_seq + len(run.bodies) - 1
            if sessions and sessions[-1] == run.session:
                if last_seqs[-1] == run.first_seq - 1:
                    last_seqs[-1] = last
                    continue
            else:
                self.sessions += 1
            sessions.append(run.session)
            first_seqs.append(run.first_seq)
            last_seqs.append(last)

    @property
    def count(self) -> int:
        """How many ranges there are."""
        return len(self._sessions)

    @property
    def table(self) -> pa.Table:
        """All ranges."""
        return pa.table([self._sessions, self._first_seqs, self._last_seqs], schema=RANGES)


class Exported:
    """The last exported seq of each session."""

    def __init__(self, ranges: Iterable[pa.Table]) -> None:
        whole = pa.concat_tables([RANGES.empty_table(), *ranges])
        ends = whole.group_by("session").aggregate([("last_seq", "max")])
        self._ends = iter(rows_of(ends.select(["session", "last_seq_max"]).sort_by("session")))
        self._next = next(self._ends, None)

    def last_seq(self, session: str) -> int:
        """The last exported seq of the session, 0 if there is none. Ask for sessions in the order of their names."""
        while self._next is not None and self._next[0] < session:
            self._next = next(self._ends, None)
        return self._next[1] if self._next is not None and self._next[0] == session else 0


class Coverage(NamedTuple):
    """Which of a session's messages the files have."""

    session: str
    last_seq: int
    holes: list[tuple[int, int]]  # (first seq, last seq) of messages that no file has, from seq 1 on
    twice: int  # the first seq that several files have, or 0


def coverage(ranges: Iterable[pa.Table]) -> Iterator[Coverage]:
    """The coverage of each session in these files, in the order of the names."""
    whole = pa.concat_tables([RANGES.empty_table(), *ranges])
    rows = whole.sort_by([("session", "ascending"), ("first_seq", "ascending")])
    for session, stretches in groupby(rows_of(rows), itemgetter(0)):
        last_seq, holes, twice = 0, list[tuple[int, int]](), 0
        for _, first, last in stretches:
            if first > last_seq + 1:
                holes.append((last_seq + 1, first - 1))
            elif first <= last_seq:
                twice = twice or first
            last_seq = max(last_seq, last)
        yield Coverage(session, last_seq, holes, twice)


def messages_in(ranges: pa.Table) -> int:
    """How many messages these ranges have."""
    counts = pc.add(pc.subtract(ranges["last_seq"], ranges["first_seq"]), 1)
    return int(pc.sum(counts).as_py() or 0)


def rows_of(table: pa.Table) -> Iterator[Any]:
    """The table's rows, one after the other: (session, first_seq, last_seq) for ranges."""
    for batch in table.to_batches(max_chunksize=8_192):
        yield from zip(*(column.to_pylist() for column in batch.columns), strict=True)
