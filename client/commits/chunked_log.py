"""A *chunked log* lets a commit hold only what has changed. A session's state, journal and timers each may have one. Pure.

1. The log is a stream of msgpack records. Its beginning is stored in *chunks*, which are the messages of the session
   `states_of`. Retention never removes them. The rest is the log's *tail*.
2. The commit has a `ChunkManifest`, which holds the tail and lists the chunks by their seqs. Chunks are written before the
   commit that lists them. One that no commit lists, because its writer has crashed or lost a race, has no effect.
3. Chunks are trimmed only when a stored commit lists none of them, and none before them. All chunks that a later commit adds
   are written after that commit, and so have higher seqs.

``state_log`` and ``record_logs`` say what the records mean, and when a log begins again.
"""

from collections.abc import Iterable, Iterator, Sequence
from itertools import chain
from typing import Any, Final, NamedTuple
from zlib import crc32

import msgpack

from trilogue.actors.protocol.format.handler_sessions import STATES, LogKind, name_in_partition, plain_name
from trilogue.actors.protocol.limits import Limits
from trilogue.client.commits.commits import GroupSessionNames, pack, unpack
from trilogue.values.value_format import BIN32, SEALED

MANIFEST: Final = SEALED + SEALED
TAIL_REWRITTEN_BYTES_MAX: Final = 32 << 10
CHUNKS_AT_ONCE_MAX: Final = 4  # Forgetting relies on this bound, so it must not rise (``state_io``, rule 2).


def all_states(names: GroupSessionNames, kind: LogKind = LogKind.STATE) -> str:
    """Return the prefix of the sessions that hold a group's chunks."""
    return f"{STATES}{names.group}{kind}/"


def states_of(names: GroupSessionNames, session: str, kind: LogKind = LogKind.STATE) -> str:
    """Return the name of the session that holds the chunks of `session`."""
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
        """The seq of the first chunk, or 0."""
        return min(map(min, self.ranges), default=0)

    @property
    def last_seq(self) -> int:
        """The seq of the last chunk, or 0."""
        return max(map(max, self.ranges), default=0)

    @property
    def has_old_tail(self) -> bool:
        """Whether the tail should become a chunk, because each commit writes all of it again."""
        return len(self.tail) * self.tail_commits > TAIL_REWRITTEN_BYTES_MAX

    def is_worn_out(self, contents_bytes: int, limits: Limits) -> bool:
        """Return whether the log should begin again, given the size of what it describes."""
        return self.cost_bytes > 2 * contents_bytes + limits.log_slack_bytes or len(self.ranges) >= limits.chunk_ranges_max

    def packed(self) -> bytes:
        """Return the stored form."""
        packed: bytes = MANIFEST + pack(self)
        return packed


NO_LOG: Final = ChunkManifest()


def is_manifest(packed: bytes) -> bool:
    """Return whether a commit's `state` field is a manifest, rather than the state itself."""
    return packed.startswith(MANIFEST)


def manifest_of(packed: bytes) -> ChunkManifest:
    """Return the manifest that `packed` is, or else `NO_LOG`."""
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
        """How much longer the stream has become."""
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
    """Cut a stream into chunks of this size. The last one may be smaller."""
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
