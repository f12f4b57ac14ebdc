"""A *chunked log* lets a commit hold only what has changed. A session's state, journal and timers each may have one. Pure.

- The log is a stream of msgpack records. Its beginning is stored in *chunks*, which are the messages of the session
  `states_of`. Retention never removes them. The rest is the log's *tail*.
- The commit has a `ChunkManifest`, which holds the tail and lists the chunks by their seqs. Chunks are written before the
  commit that lists them. One that no commit lists, because its writer has crashed or lost a race, has no effect.
- Chunks are trimmed only when a stored commit lists none of them, and none before them. All chunks that a later commit adds are
  written after that commit, and so have higher seqs.

``state_log`` says what the records of a state mean. Those of a journal and of timers are in *record logs*:

- A record log's `cost_bytes` is the length of its stream. Each `LogKind` has a session of its own.
- The *journal's* records are opaque entries of the unfinished event. The log ends with the first commit that has no steps.
- The *timers'* records are [name, `PlacedTimer` or nil]. The log begins with a snapshot in chunks, and begins again once it is
  twice as large as the timers. It ends with the first commit that holds the timers itself.
- A commit that ends a log lists its chunks as *spent*. Later commits repeat that until a worker has trimmed them.
"""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import chain
from typing import Any, Final, NamedTuple
from zlib import crc32

import msgpack

from trilogue.actors.protocol.format.handler_sessions import STATES, LogKind, name_in_partition, plain_name
from trilogue.actors.protocol.limits import Limits
from trilogue.commits.commit import NO_LOGS, GroupSessionNames, HandlerCommit, RecordLogs, pack, unpack
from trilogue.commits.timers import PlacedTimer, TimerIndex, UnreadTimers, first_due_us
from trilogue.values.value_format import BIN32, SEALED

MANIFEST: Final = SEALED + SEALED
TAIL_REWRITTEN_BYTES_MAX: Final = 32 << 10
CHUNKS_AT_ONCE_MAX: Final = 4  # Forgetting relies on this bound, so it must not rise (``chunk_io``, *taken numbers*).
MISSING_TIMERS: Final = "the timers cannot be loaded: a part of their log was deleted. Restore a backup, or forget the session"
MISSING_JOURNAL: Final = "the steps cannot be loaded: a part of their log was deleted. Restore a backup, or skip the event"


def all_states(names: GroupSessionNames, kind: LogKind = LogKind.STATE) -> str:
    return f"{STATES}{names.group}{kind}/"


def states_of(names: GroupSessionNames, session: str, kind: LogKind = LogKind.STATE) -> str:
    return name_in_partition(all_states(names, kind) + plain_name(session), names.partition, names.partitions)


class ChunkManifest(NamedTuple):
    """Describes a chunked log. The order of the fields is the stored format."""

    ranges: Sequence[Sequence[int]] = ()  # [first seq, last seq] of the chunks.
    crc: int = 0  # Of the chunks' bodies.
    cost_bytes: int = 0  # The log's size, plus allowances for what else makes it costly to keep and to load.
    tail_commits: int = 0  # How many commits have added to the tail.
    tail: bytes = b""

    @property
    def first_seq(self) -> int:
        return min(map(min, self.ranges), default=0)

    @property
    def last_seq(self) -> int:
        return max(map(max, self.ranges), default=0)

    @property
    def has_old_tail(self) -> bool:
        """Whether the tail should become a chunk, because each commit writes all of it again."""
        return len(self.tail) * self.tail_commits > TAIL_REWRITTEN_BYTES_MAX

    def is_worn_out(self, contents_bytes: int, limits: Limits) -> bool:
        return self.cost_bytes > 2 * contents_bytes + limits.log_slack_bytes or len(self.ranges) >= limits.chunk_ranges_max

    def packed(self) -> bytes:
        return MANIFEST + pack(self)


NO_LOG: Final = ChunkManifest()


def is_manifest(packed: bytes) -> bool:
    return packed.startswith(MANIFEST)


def manifest_of(packed: bytes) -> ChunkManifest:
    return ChunkManifest(*unpack(packed[len(MANIFEST) :])[: len(ChunkManifest._fields)]) if is_manifest(packed) else NO_LOG


def trimmed_before(former: ChunkManifest, manifest: ChunkManifest) -> int:
    """Return the seq before which chunks are trimmed once `manifest` has replaced `former` in a stored commit, or 0."""
    if manifest.first_seq == former.first_seq:
        return 0
    before = manifest.first_seq or former.last_seq + 1
    return before if before > 1 else 0


class Append:
    """Adds packed records to a log: to its tail if that then fits `room_bytes`, and otherwise with the tail to `chunks`.

    Write all `chunks`, if there are any, and then call `manifest`. That leaves the log's `cost_bytes` to the caller.
    """

    def __init__(self, log: ChunkManifest, records: Iterable[bytes | memoryview], room_bytes: int, limits: Limits) -> None:
        self.former, self.limits = log, limits
        self.chunks: Iterator[bytes] | None = None
        self._crc = log.crc
        self._chunked_bytes = 0
        self._tail = b""
        stream, tail = chain([log.tail], records), b""
        for part in stream:
            if len(tail) + len(part) > (0 if log.has_old_tail else room_bytes):
                chunk_bytes = min(limits.chunk_bytes_max, limits.commit_bytes_max)
                self.chunks = self._counted(_chunks_of(chain([tail, part], stream), chunk_bytes))
                return
            tail += part
        self._tail = tail

    def _counted(self, chunks: Iterator[bytes]) -> Iterator[bytes]:
        for chunk in chunks:
            self._crc = crc32(chunk, self._crc)
            self._chunked_bytes += len(chunk)
            yield chunk

    @property
    def added_bytes(self) -> int:
        return self._chunked_bytes + len(self._tail) - len(self.former.tail)

    def manifest(self, seqs: Iterable[int], cost_bytes: int) -> ChunkManifest:
        """Return the log's new manifest. `seqs` are those of the written chunks."""
        ranges = self.former.ranges
        for seq in seqs:
            *others, (first, last) = ranges or [(seq, seq - 1)]
            ranges = [*others, (first, seq)] if seq == last + 1 else [*ranges, (seq, seq)]
        tail_commits = self.former.tail_commits + bool(self._tail) if self.chunks is None else 0
        return ChunkManifest(ranges, self._crc, cost_bytes, tail_commits, self._tail)


def packed_in_parts(data: bytes | memoryview) -> Sequence[bytes | memoryview]:
    """Return strings that together are the msgpack form of `data`. Large data is not copied."""
    return [pack(data)] if len(data) < 1 << 16 else [BIN32 + len(data).to_bytes(4), data]


def _chunks_of(records: Iterable[bytes | memoryview], chunk_bytes: int) -> Iterator[bytes]:
    waiting = bytearray()
    for record in records:
        rest = memoryview(record)
        while len(rest) >= (missing := chunk_bytes - len(waiting)):
            yield b"".join([waiting, rest[:missing]])
            waiting.clear()
            rest = rest[missing:]
        waiting += rest
    if waiting:
        yield bytes(waiting)


class ChunkReader:
    """The base of the readers of a log, whose manifest is `packed`. Pass it all chunks in order, and then call `finish`."""

    def __init__(self, packed: bytes, *, use_list: bool) -> None:
        self.manifest = manifest_of(packed)
        self._crc = 0
        self._unpacker = msgpack.Unpacker(read_size=4096, max_buffer_size=1 << 30, use_list=use_list)

    def add(self, chunk: bytes) -> None:
        """Apply the records that end in this chunk."""
        self._crc = crc32(chunk, self._crc)
        self._unpacker.feed(chunk)
        for record in self._unpacker:
            self._apply(record)

    def finish(self) -> bool:
        """Apply the tail, or return False if the chunks were not those of the manifest."""
        if self._crc != self.manifest.crc:
            return False
        self.add(self.manifest.tail)
        del self._unpacker  # Its buffer is as large as the largest record.
        return True

    def _apply(self, record: Any) -> None:
        raise NotImplementedError


class LogsWrite:
    """Brings a commit's record logs up to date. Write the chunks of all `appends` that have any, and then call `stored`."""

    def __init__(self, commit: HandlerCommit, limits: Limits) -> None:
        self.commit = commit
        self.appends: dict[LogKind, Append] = {}
        logs, timers = commit.logs or NO_LOGS, commit.timers
        # The tails take only room that nothing else needs.
        room_bytes = max(0, min(limits.log_tail_bytes_max, (limits.commit_bytes_max - commit.size_without_logs()) // 2))
        if commit.steps and (logs.journal or logs.new_entries):
            entries = chain.from_iterable(map(packed_in_parts, logs.new_entries))
            self.appends[LogKind.JOURNAL] = Append(manifest_of(logs.journal), entries, room_bytes, limits)
        log = manifest_of(logs.timers)
        if type(timers) is UnreadTimers:
            self.appends[LogKind.TIMERS] = Append(log, _packed((name, None) for name in timers.dropped), room_bytes, limits)
        elif type(timers) is TimerIndex and timers:
            if logs.logged_timers is None or log.is_worn_out(timers.size_bytes, limits):
                self.appends[LogKind.TIMERS] = Append(NO_LOG, _packed(timers.by_name.items_from("")), 0, limits)
            else:
                changes = () if timers is logs.logged_timers else timers.by_name.changes_since(logs.logged_timers.by_name)
                self.appends[LogKind.TIMERS] = Append(log, _packed(changes), room_bytes, limits)

    @property
    def has_chunks(self) -> bool:
        return any(append.chunks is not None for append in self.appends.values())

    def stored(self, seqs: Mapping[LogKind, Sequence[int]]) -> HandlerCommit:
        """Return the commit to write. `seqs` are those of the written chunks."""
        former, timers = self.commit.logs or NO_LOGS, self.commit.timers
        manifests = {
            kind: append.manifest(seqs.get(kind, ()), append.former.cost_bytes + append.added_bytes).packed()
            for kind, append in self.appends.items()
        }
        spent = dict(former.spent)
        for kind, packed in (LogKind.JOURNAL, former.journal), (LogKind.TIMERS, former.timers):
            if packed and (kind in seqs or kind not in manifests):
                old, new = manifest_of(packed), manifest_of(manifests.get(kind, b""))
                if old.first_seq not in (0, new.first_seq):
                    spent[kind] = new.first_seq or old.last_seq + 1
        timers = UnreadTimers(timers.first_us) if type(timers) is UnreadTimers else timers or {}
        index = timers if type(timers) is TimerIndex else None
        logs = RecordLogs(manifests.get(LogKind.JOURNAL, b""), manifests.get(LogKind.TIMERS, b""), spent, index)
        return self.commit._replace(timers=timers, logs=logs if manifests or spent else None)


def _packed(records: Iterable[Any]) -> Iterator[bytes]:
    return map(msgpack.Packer(buf_size=1024).pack, records)  # A shared packer would keep the buffer of its largest record.


class RecordReader(ChunkReader):
    def __init__(self, packed: bytes) -> None:
        super().__init__(packed, use_list=False)
        self.records: list[Any] = []
        self.ends: list[int] = []  # The length of the stream up to and including each record.

    def _apply(self, record: Any) -> None:
        self.records.append(record)
        self.ends.append(self._unpacker.tell())


def index_of(records: Iterable[Any], earlier: TimerIndex | None = None) -> TimerIndex:
    """Return the timers after these records of their log. `earlier` has the timers before them."""
    changes = {name: timer and PlacedTimer(*timer) for name, timer in dict(records).items()}
    if earlier is None:
        return TimerIndex.of({name: timer for name, timer in changes.items() if timer is not None})
    for name, timer in changes.items():
        earlier = earlier.changed(name, timer)
    return earlier


def unread_log(commit: HandlerCommit) -> tuple[LogKind, bytes] | None:
    """Return the kind and the manifest of a log that must still be read before the commit's next event can run."""
    logs = commit.logs or NO_LOGS
    if type(commit.timers) is UnreadTimers:
        return LogKind.TIMERS, logs.timers
    return (LogKind.JOURNAL, logs.journal) if logs.journal and not logs.entries else None


def with_index(commit: HandlerCommit, index: TimerIndex) -> HandlerCommit:
    return commit._replace(timers=index, logs=(commit.logs or NO_LOGS)._replace(logged_timers=index))


def with_records(commit: HandlerCommit, kind: LogKind, records: Sequence[Any]) -> HandlerCommit:
    if kind is LogKind.TIMERS:
        return with_index(commit, index_of(records))
    return commit._replace(logs=(commit.logs or NO_LOGS)._replace(entries=records))


def with_journal(commit: HandlerCommit, steps: Mapping[str, bytes], entries: Sequence[bytes]) -> HandlerCommit:
    """Return a commit whose unfinished event has another journal. The chunks of the former one are spent."""
    logs = commit.logs or NO_LOGS
    former = manifest_of(logs.journal)
    spent = {**logs.spent, LogKind.JOURNAL: former.last_seq + 1} if former.first_seq else logs.spent
    return commit._replace(steps=steps, logs=logs._replace(journal=b"", spent=spent, entries=(), new_entries=entries))


def without_records(commit: HandlerCommit) -> HandlerCommit:
    logs = commit.logs or NO_LOGS
    timers = UnreadTimers(first_due_us(commit.timers)) if logs.timers else commit.timers
    return commit._replace(timers=timers, logs=logs._replace(logged_timers=None, entries=()))
