"""Pure descriptions of an export: its files, and the seq ranges in each file.

The manifest, `partition=00000/_trilogue.parquet`, lists every file of the export. Any other is a leftover of an interrupted
run. Each data file `part-….parquet` has a sidecar `_part-….parquet` with its ranges: (session, first_seq, last_seq) in row
order, as an Arrow file. This keeps the manifest small for any number of sessions. Both are notes (``target``).

A later run adds the seqs that no file has. Rows are removed only if their session was deleted. The data file then gets a
sidecar with a new name, which also records the deletions.

A division changes no file. If 2 partitions become 4, an earlier file is *shared* by the two that descend from its own. Each has
its ancestor's mark, and applies the edits and deletions of its own sessions.
"""

import json
import re
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import asdict, astuple, dataclass, field, replace
from itertools import groupby
from operator import itemgetter
from typing import Any, Final, Literal, NamedTuple

import pyarrow as pa
import pyarrow.compute as pc
from pydantic import TypeAdapter, ValidationError

from trilogue.actors.protocol.errors import NewerFormat, UsageError, WrongCluster
from trilogue.actors.protocol.format.marks import Mark
from trilogue.actors.protocol.globs import matches
from trilogue.actors.protocol.ids import HIDDEN, POSITIONS, partition_of
from trilogue.actors.protocol.layout import Layout
from trilogue.actors.protocol.retention_policy import RetentionPolicy
from trilogue.data_tools.external_files.file_trees import UNFINISHED
from trilogue.wire import ReaderBatch

FORMAT: Final = 7
MANIFEST: Final = "partition=00000/_trilogue.parquet"
_NAMES: Final = re.compile(
    rf"partition=[0-9]{{5,}}/({UNFINISHED}[^/]*|(_?part|_grants|_sessions|_states)"
    r"-[0-9]{6,}-([0-9a-f]{8}-)?[0-9]{5,}\.parquet)",
    re.ASCII,
)
RANGES: Final = pa.schema([("session", pa.string()), ("first_seq", pa.int64()), ("last_seq", pa.int64())])
_DELETED: Final = b"deleted"


@dataclass(frozen=True, slots=True)
class DataFile:
    """A data file and the sidecar file that lists its seq ranges. Paths are relative to the export."""

    path: str
    ranges: str
    partition: int
    rows: int
    body_bytes: int
    sessions: int
    first_session: str
    last_session: str
    upto: int = 0
    """The file includes all edits up to this frame number."""
    partitions: int = 0
    """For a shared file, the number of partitions at the time when it was written."""

    def reduced_to(self, ranges: pa.Table, ranges_path: str, body_bytes: int) -> DataFile:
        """Return the entry of this file after it has lost all rows except those of `ranges`."""
        sessions = pc.unique(ranges["session"])
        return replace(
            self,
            ranges=ranges_path,
            rows=messages_in(ranges),
            body_bytes=body_bytes,
            sessions=len(sessions),
            first_session=pc.min(sessions).as_py() or "",
            last_session=pc.max(sessions).as_py() or "",
        )


@dataclass(frozen=True, slots=True)
class ExportScope:
    """The sessions that runs of an export have selected, whether they have messages or not."""

    names: tuple[str, ...] = ()
    patterns: tuple[str, ...] = ()
    partitions: tuple[tuple[int, int], ...] = ()
    """(partition, number of partitions). The pair (0, 1) selects all sessions."""

    def including(self, other: ExportScope) -> ExportScope:
        return ExportScope(*((*sorted({*ours, *theirs}),) for ours, theirs in zip(astuple(self), astuple(other), strict=True)))

    @property
    def is_everything(self) -> bool:
        return any(all((one, count) in self.partitions for one in range(count)) for _, count in self.partitions)

    def predicate(self) -> Callable[[str], bool]:
        names = {*self.names}
        return lambda session: (
            session in names
            or any(partition_of(session, count) == partition for partition, count in self.partitions)
            or (not session.startswith(HIDDEN) and any(matches(session, pattern) for pattern in self.patterns))
        )


@dataclass(frozen=True, slots=True)
class Round:
    """What a move needs of a run that has exported the whole scope.

    Attributes:
        began_us: The export has every message that was stored before this log time.
        restore: The id of the system's last restore, if it had one.
        closing: In the last round, the system's `MoveState.closing`.
        key_files: They hold the idempotency keys (``survey``).
        keys_listed_us: The `began_us` of the run that has written those files.
        marks: For each partition, a `Mark` from before the run has read it (``selection``).
    """

    began_us: int
    restore: str = ""
    closing: str = ""
    key_files: tuple[str, ...] = ()
    retention: RetentionPolicy = field(default_factory=RetentionPolicy)
    keys_listed_us: int = 0
    marks: tuple[tuple[int, int], ...] = ()


@dataclass(frozen=True, slots=True)
class Survey:
    """What the run with the number `run` has found besides messages (``survey``).

    `files` hold the grants, and `session_files` describe the sessions (``sessions``).
    """

    run: int = 0
    scope: ExportScope = ExportScope()
    files: tuple[str, ...] = ()
    grants: int = 0
    left_behind: dict[str, int] = field(default_factory=dict)
    session_files: tuple[str, ...] = ()
    round: Round | None = None


@dataclass(frozen=True, slots=True)
class ExportedGroup:
    """A group of handlers. `skips_older` is true if it has begun "now", and `was_running` if it had workers."""

    patterns: tuple[str, ...] = ()
    skips_older: bool = False
    was_running: bool = False
    is_removed: bool = False


@dataclass(frozen=True, slots=True)
class ExportedStates:
    """The states that the latest run has exported (``states``). `index` and `data` are the files of ``state_files``."""

    count: int = 0
    groups: dict[str, ExportedGroup] = field(default_factory=dict)
    index: tuple[str, ...] = ()
    data: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class ExportManifest:
    """The list of an export's files. `run` is the number of the latest execution of `trilogue export`."""

    cluster: str
    partitions: int
    run: int
    files: tuple[DataFile, ...] = ()
    run_id: str = ""
    """A random id for the latest `trilogue export`. Unlike the number `run`, it differs between concurrent exports."""
    export_id: str = ""
    """A random id, by which the target of a move recognizes this export. See ``old_exports`` if it is empty."""
    is_unfinished: bool = False
    """Whether the latest run has not ended, so that it may have left out messages."""
    marks: dict[int, tuple[int, int]] = field(default_factory=dict)
    """For each partition, a `Mark` that vouches for all messages, edits and deletions in its files."""
    shared_upto: dict[int, int] = field(default_factory=dict)
    """For each partition, a frame up to which the shared files include the edits of its sessions."""
    survey: Survey | None = None
    setbacks: tuple[int, ...] = ()
    """The system's `Setbacks`, if it has any. They decide which of its calls had keys with a stamp."""
    states: ExportedStates | None = None
    """None until a run with an unrestricted token has ended, and for a system that has never had a group."""

    def as_json(self) -> bytes:
        return json.dumps({"trilogue_export": FORMAT, **asdict(self)}, indent=1).encode()

    @classmethod
    def of_json(cls, data: bytes, where: str, path: str = MANIFEST) -> ExportManifest:
        """Parse a manifest of the current or an earlier format. Raises `NewerFormat`, or `UsageError` if it is invalid."""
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

    def continued_in(self, cluster: str, layout: Layout, where: str) -> ExportManifest:
        """Return the manifest for the system's current partitions. Raises `WrongCluster` if it cannot fit them."""
        if self.cluster != cluster:
            raise WrongCluster(f"{where} is an export of the system {self.cluster}, not of {cluster}: name another one")
        if self.partitions == layout.partitions:
            return self
        if self.partitions < 1 or layout.partitions % self.partitions:
            raise WrongCluster(
                f"{where} is an export of {self.partitions} partitions, but the system has {layout.partitions}, as after a "
                "restore from a backup: keep it, and export into another directory"
            )
        ancestors = {partition: layout.ancestor(partition, self.partitions) for partition in range(layout.partitions)}
        return replace(
            self,
            partitions=layout.partitions,
            files=tuple(replace(file, partitions=file.partitions or self.partitions) for file in self.files),
            marks={new: self.marks[old] for new, old in ancestors.items() if old in self.marks},
            shared_upto={new: self.shared_upto[old] for new, old in ancestors.items() if old in self.shared_upto},
        )

    def next_run(self, run_id: str) -> ExportManifest:
        return replace(self, run=self.run + 1, run_id=run_id, states=None, is_unfinished=True)

    def with_file(self, file: DataFile) -> ExportManifest:
        return replace(self, files=(*self.files, file))

    def edited(self, partition: int, upto: int) -> ExportManifest:
        """Return the manifest with the partition's files marked as including all edits up to frame `upto`."""

        def edited(file: DataFile) -> DataFile:
            return replace(file, upto=min(file.upto, upto) if file.partitions else upto)

        files = tuple(edited(file) if self._belongs_to(file, partition) else file for file in self.files)
        return replace(self, files=files, shared_upto={**self.shared_upto, partition: upto})

    def upto_of(self, file: DataFile, partition: int) -> int:
        """Return the frame up to which one of the partition's files includes all edits of the partition's sessions."""
        return max(file.upto, self.shared_upto.get(partition, 0)) if file.partitions else file.upto

    def with_changed(self, file: DataFile) -> ExportManifest:
        return replace(self, files=tuple(file if one.path == file.path else one for one in self.files))

    def mark_of(self, partition: int) -> Mark:
        return Mark(*self.marks.get(partition, ()))

    def marked(self, partition: int, mark: Mark) -> ExportManifest:
        """Return the manifest with the partition's new mark. `NO_MARK` removes the old one, which covers too little."""
        return replace(self, marks={**self.marks, partition: (mark.frame, mark.crc)})

    @property
    def grant_files(self) -> tuple[str, ...]:
        return self.survey.files if self.survey is not None else ()

    @property
    def session_files(self) -> tuple[str, ...]:
        return self.survey.session_files if self.survey is not None else ()

    @property
    def key_files(self) -> tuple[str, ...]:
        return self.survey.round.key_files if self.survey is not None and self.survey.round is not None else ()

    @property
    def state_files(self) -> tuple[str, ...]:
        return (*self.states.index, *self.states.data) if self.states is not None else ()

    @property
    def names(self) -> set[str]:
        notes = {*self.grant_files, *self.session_files, *self.key_files, *self.state_files}
        return {name for file in self.files for name in (file.path, file.ranges)} | notes

    def new_note(self, kind: Literal["grants", "sessions", "states"], number: int) -> str:
        return f"partition=00000/_{kind}-{self.run:06d}-{self.run_id}-{number:05d}.parquet"

    def of_partition(self, partition: int) -> list[DataFile]:
        """Return the partition's files, including shared ones, oldest first."""
        return [file for file in self.files if self._belongs_to(file, partition)]

    def _belongs_to(self, file: DataFile, partition: int) -> bool:
        return file.partition == Layout(self.partitions).ancestor(partition, file.partitions or self.partitions)

    def paths(self, partition: int, number: int) -> tuple[str, str]:
        name = f"part-{self.run:06d}-{self.run_id}-{number:05d}.parquet"
        return f"partition={partition:05d}/{name}", f"partition={partition:05d}/_{name}"


_SHAPE: Final = TypeAdapter(ExportManifest)


def is_ours(path: str) -> bool:
    """Return whether `path` is named like a file of an export. Such a file is a leftover unless the manifest lists it."""
    return _NAMES.fullmatch(path) is not None


def is_read(path: str) -> bool:
    """Return whether a program that reads the whole directory would get message rows from a file at `path`."""
    return path.endswith(".parquet") and not (path == MANIFEST or (is_ours(path) and "/_" in path))


class Ranges:
    """Merges batches of consecutive messages into (session, first_seq, last_seq) ranges, keeping their order."""

    def __init__(self) -> None:
        self._sessions: list[str] = []
        self._first_seqs: list[int] = []
        self._last_seqs: list[int] = []
        self.sessions = 0  # number of distinct sessions

    def take(self, batches: Iterable[ReaderBatch]) -> None:
        """Add the seqs of batches that each have one session, extending the last seq range if a batch continues it."""
        sessions = self._sessions
        first_seqs = self._first_seqs
        last_seqs = self._last_seqs
        for batch in batches:
            last = batch.last_seq
            if sessions and sessions[-1] == batch.session:
                if last_seqs[-1] == batch.first_seq - 1:
                    last_seqs[-1] = last
                    continue
            else:
                self.sessions += 1
            sessions.append(batch.session)
            first_seqs.append(batch.first_seq)
            last_seqs.append(last)

    @property
    def count(self) -> int:
        return len(self._sessions)

    @property
    def table(self) -> pa.Table:
        return pa.table([self._sessions, self._first_seqs, self._last_seqs], schema=RANGES)


class Exported:
    def __init__(self, ranges: Iterable[pa.Table]) -> None:
        self._covered = coverage(ranges)
        self._next = next(self._covered, None)

    def missing(self, session: str, first_seq: int, last_seq: int) -> list[tuple[int, int]]:
        """Return the parts of this inclusive range that no file has. Callers must query sessions in ascending name order."""
        while self._next is not None and self._next.session < session:
            self._next = next(self._covered, None)
        gaps = [(1, last_seq)]
        if self._next is not None and self._next.session == session:
            gaps = [*self._next.holes, (self._next.last_seq + 1, last_seq)]
        return [(low, high) for first, last in gaps if (low := max(first, first_seq)) <= (high := min(last, last_seq))]


class Coverage(NamedTuple):
    """The seqs of one session that an export contains, with any gaps and duplicates."""

    session: str
    last_seq: int
    holes: list[tuple[int, int]]  # (first seq, last seq) of each gap, counting from seq 1
    twice: int  # the first seq that is in several files, or 0


def coverage(ranges: Iterable[pa.Table]) -> Iterator[Coverage]:
    """Yield the `Coverage` of each session in these tables of seq ranges, sorted by session name."""
    whole = pa.concat_tables([RANGES.empty_table(), *ranges])
    rows = whole.sort_by([("session", "ascending"), ("first_seq", "ascending")])
    for session, stretches in groupby(rows_of(rows), itemgetter(0)):
        last_seq = 0
        holes = list[tuple[int, int]]()
        twice = 0
        for _, first, last in stretches:
            if first > last_seq + 1:
                holes.append((last_seq + 1, first - 1))
            elif first <= last_seq:
                twice = twice or first
            last_seq = max(last_seq, last)
        yield Coverage(session, last_seq, holes, twice)


def ranges_table(ranges: Sequence[tuple[str, int, int]]) -> pa.Table:
    return pa.table([[*column] for column in zip(*ranges, strict=True)] or [[], [], []], schema=RANGES)


def per_row(rows: pa.Table, seqs: Mapping[str, int]) -> pa.ChunkedArray:
    """Return each row's entry in `seqs`, by the row's session, or 0 if it has none."""
    at = pc.index_in(rows["session"].cast(pa.string()), pa.array([*seqs], pa.string()))
    return pc.fill_null(pc.take(pa.array([*seqs.values()], pa.int64()), at), 0)


def rows_in[Rows: (pa.Table, pa.RecordBatch)](rows: Rows, partition: int, partitions: int) -> Rows:
    sessions = rows["session"].cast(pa.string())
    names = [name for name in pc.unique(sessions).to_pylist() if name and partition_of(name, partitions) == partition]
    selected: Rows = rows.filter(pc.is_in(sessions, pa.array(names, pa.string())))
    return selected


def deleted_among(ranges: pa.Table, deleted: Mapping[str, int]) -> dict[str, int]:
    """Return the entries of {session: last deleted seq} that remove a message of these seq ranges."""
    sessions = ranges["session"].filter(pc.less_equal(ranges["first_seq"], per_row(ranges, deleted)))
    return {session: deleted[session] for session in sessions.to_pylist()}


def without_deleted(ranges: pa.Table, deleted: Mapping[str, int]) -> pa.Table:
    """Return the seq ranges without each session's seqs up to its entry in `deleted`, and record these deletions."""
    first_seqs = pc.max_element_wise(ranges["first_seq"], pc.add(per_row(ranges, deleted), 1))
    left = ranges.set_column(RANGES.get_field_index("first_seq"), "first_seq", first_seqs)
    left = left.filter(pc.less_equal(left["first_seq"], left["last_seq"]))
    return left.replace_schema_metadata({_DELETED: json.dumps({**deletions_in(ranges), **deleted})})


def deletions_in(ranges: pa.Table) -> dict[str, int]:
    """Return {session: last deleted seq} for the deletions that have removed rows from the data file of these seq ranges."""
    return dict(json.loads((ranges.schema.metadata or {}).get(_DELETED, "{}")))


def messages_in(ranges: pa.Table) -> int:
    counts = pc.add(pc.subtract(ranges["last_seq"], ranges["first_seq"]), 1)
    return int(pc.sum(counts).as_py() or 0)


def read_positions_among(ranges: pa.Table) -> pa.Table:
    return ranges.filter(pc.starts_with(ranges["session"], POSITIONS))


def rows_of(table: pa.Table) -> Iterator[Any]:
    for batch in table.to_batches(max_chunksize=8_192):
        yield from zip(*(column.to_pylist() for column in batch.columns), strict=True)
