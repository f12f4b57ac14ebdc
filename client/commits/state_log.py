"""The *change log* of a state, which lets a commit hold only what has changed. Pure. Rules:

1. A change log is a stream of msgpack records, each a `Change`. Applied to an empty state, they give the state. The record
   [`ROOT`, delta] changes the root (``byte_delta``). A log begins with a *snapshot*: the records that build the whole state.
2. The stream's beginning is stored in *chunks*, which are the messages of `$trilogue/states/GROUP/SESSION~K`. Retention never
   removes them, and workers of earlier releases never touch them. The rest of the stream, its *tail*, is in the commit.
3. In place of the state, the commit has a `ChunkManifest`, which lists the chunks by their seqs. Chunks are written before the
   commit that lists them. One that no commit lists, because its writer has crashed or lost a race, has no effect.
4. A new log begins once the old one is twice as large as the state. Chunks are trimmed only when a stored commit lists none of
   them, and none before them. All chunks that a later commit adds are written after that commit, and so have higher seqs.
5. A state without collections stays in the commit if it is small, or if most of it has changed.
6. A manifest begins with bytes that are no valid value, so an earlier release reports an error instead of misreading it. It is
   part of the commit's `state` field, which such a release preserves when it pauses a session or cancels a call.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from itertools import chain
from typing import Any, Final, NamedTuple
from zlib import crc32

import msgpack

from trilogue.actors.protocol.format.handler_sessions import STATES, LogKind, name_in_partition, plain_name
from trilogue.actors.protocol.limits import Limits
from trilogue.client.commits.byte_delta import delta_bytes, delta_of, patched
from trilogue.client.commits.commits import GroupSessionNames, pack, unpack
from trilogue.client.values.collections.references import (
    DROP,
    NEW_DICT,
    NEW_LIST,
    Change,
    SplitState,
    State,
    creation_of,
    root_of,
)
from trilogue.client.values.collections.stored import DictBuilder, ListBuilder, in_parts, item_sizes
from trilogue.client.values.value_format import SEALED, pack_mark, with_mark_packed

MANIFEST: Final = SEALED + SEALED
ROOT: Final = -1
INLINE_BYTES_MAX: Final = 4_096
CHUNK_BYTES_MAX: Final = 256 << 10
RECORD_BYTES: Final = 64 << 10  # A larger edit is cut into several records, so that a loader can pause between them.
TAIL_BYTES_MAX: Final = 32 << 10
# Each commit writes the whole tail again. The tail becomes a chunk once its size times its number of commits exceeds this.
TAIL_REWRITTEN_BYTES_MAX: Final = 32 << 10
TAIL_SNAPSHOT_BYTES_MAX: Final = 2_048  # A state up to this size needs no chunk: its tail becomes a snapshot instead.
SLACK_BYTES: Final = 64 << 10  # A log may be this much larger than rule 4 says, so that small states need few snapshots.
CHUNK_OVERHEAD_BYTES: Final = 256
CHANGE_OVERHEAD_BYTES: Final = 16
RANGES_MAX: Final = 32
_FIELDS_BYTES_MAX: Final = 32 + 20 * RANGES_MAX


def all_states(names: GroupSessionNames, kind: LogKind = LogKind.STATE) -> str:
    """Return the prefix of the sessions that hold a group's chunks."""
    return f"{STATES}{names.group}{kind}/"


def states_of(names: GroupSessionNames, session: str, kind: LogKind = LogKind.STATE) -> str:
    """Return the name of the session that holds the chunks of `session`."""
    return name_in_partition(all_states(names, kind) + plain_name(session), names.partition, names.partitions)


class ChunkManifest(NamedTuple):
    """Describes a change log. The order of the fields is the stored format."""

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


NO_LOG: Final = ChunkManifest()


def is_manifest(packed: bytes) -> bool:
    """Return whether a commit's `state` field is a manifest, rather than the state itself."""
    return packed.startswith(MANIFEST)


def manifest_of(packed: bytes) -> ChunkManifest:
    """Return the manifest in a commit's `state` field, or `NO_LOG`."""
    return ChunkManifest(*unpack(packed[len(MANIFEST) :])[: len(ChunkManifest._fields)]) if is_manifest(packed) else NO_LOG


def with_seq(ranges: Sequence[Sequence[int]], seq: int) -> Sequence[Sequence[int]]:
    """Return a manifest's ranges with one more chunk."""
    *others, (first, last) = ranges or [(seq, seq - 1)]
    return [*others, (first, seq)] if seq == last + 1 else [*ranges, (seq, seq)]


def trimmed_before(former: ChunkManifest, manifest: ChunkManifest) -> int:
    """Return the seq before which chunks are trimmed once `manifest` has replaced `former` in a stored commit, or 0."""
    if manifest.first_seq == former.first_seq:
        return 0
    before = manifest.first_seq or former.last_seq + 1
    return before if before > 1 else 0


def commit_bytes_of(state: State, limits: Limits) -> int:
    """Return how much of a commit's room a state counts as taking."""
    return len(state) if isinstance(state, bytes) else len(state.root) + _tail_bytes_max(limits) + _FIELDS_BYTES_MAX


def _tail_bytes_max(limits: Limits) -> int:
    return min(TAIL_BYTES_MAX, limits.commit_bytes_max // 16)


class StoredState(NamedTuple):
    """A state, and the `state` field of its commit. `logged_root` is the root as the change log has it, if there is a log."""

    packed: bytes
    state: State
    manifest: ChunkManifest = NO_LOG
    logged_root: bytes = b""

    @property
    def size_bytes(self) -> int:
        """The size of the state."""
        return len(self.state) if isinstance(self.state, bytes) else self.state.size_bytes


def inline(packed: bytes) -> StoredState:
    """Return a state that is stored in its commit."""
    return StoredState(packed, packed)


def _as_logged(root: bytes) -> bytes:
    """Decompress the root's type annotation, because a small change would alter all its compressed bytes."""
    return with_mark_packed(root, lambda mark: mark)


class LogWrite:
    """Extends a change log. Write all `chunks`, if there are any, and then call `stored`."""

    def __init__(self, state: State, logged_root: bytes, log: ChunkManifest, chunks: Iterator[bytes] | None = None) -> None:
        self._state = state
        self._logged_root = logged_root
        self._log = log
        self.chunks = None if chunks is None else self._counted(chunks)

    def _counted(self, chunks: Iterator[bytes]) -> Iterator[bytes]:
        for chunk in chunks:
            log = self._log
            self._log = log._replace(crc=crc32(chunk, log.crc), cost_bytes=log.cost_bytes + CHUNK_OVERHEAD_BYTES)
            yield chunk

    def stored(self, seqs: Iterable[int] = ()) -> StoredState:
        """Return the state with its manifest. `seqs` are those of the written chunks."""
        ranges = self._log.ranges
        cost_bytes = self._log.cost_bytes
        for seq in seqs:
            _, last = ranges[-1] if ranges else (0, seq - 1)
            ranges = with_seq(ranges, seq)
            cost_bytes += (seq - last - 1) * CHUNK_BYTES_MAX  # Only a snapshot frees the chunks that no commit lists.
        manifest = self._log._replace(ranges=ranges, cost_bytes=cost_bytes) if seqs else self._log
        return StoredState(MANIFEST + pack(manifest), self._state, manifest, self._logged_root)


def next_write(former: StoredState, state: State, limits: Limits) -> LogWrite | None:
    """Return how to store `state` in the commit after that of `former`. None means that it goes into the commit (rule 5)."""
    root = root_of(state)
    if isinstance(state, bytes) and len(state) <= INLINE_BYTES_MAX:
        return None
    log, has_log = former.manifest, is_manifest(former.packed)
    old_root = former.logged_root if has_log else _as_logged(former.packed)
    logged_root = old_root if root == root_of(former.state) else _as_logged(root)
    delta = () if logged_root == old_root else delta_of(old_root, logged_root)
    if isinstance(state, bytes) and 2 * delta_bytes(delta) > len(state):
        return None
    changes = _changes_between(former.state, state) if has_log else None
    if changes is None:
        return snapshot(state, limits)
    added_bytes = sum([CHANGE_OVERHEAD_BYTES + _size_of(change) for change in changes])
    if delta:
        changes.append((ROOT, delta))
        added_bytes += delta_bytes(delta) + len(logged_root) // 1024  # A loader copies the root for each delta.
    if not changes:
        return LogWrite(state, logged_root, log)
    size_bytes = len(logged_root) + (0 if isinstance(state, bytes) else state.size_bytes - len(root))
    cost_bytes = log.cost_bytes + added_bytes
    if cost_bytes > 2 * size_bytes + SLACK_BYTES or len(log.ranges) >= RANGES_MAX:
        return snapshot(state, limits)
    room_bytes = min(_tail_bytes_max(limits), len(state) // 2 if isinstance(state, bytes) else TAIL_BYTES_MAX)
    if len(log.tail) * log.tail_commits > TAIL_REWRITTEN_BYTES_MAX:
        if size_bytes <= TAIL_SNAPSHOT_BYTES_MAX:
            return snapshot(state, limits)
        room_bytes = 0
    return _appending(state, logged_root, log._replace(cost_bytes=cost_bytes), changes, room_bytes, limits)


def snapshot(state: State, limits: Limits) -> LogWrite:
    """Return the beginning of a new change log for `state`."""
    logged_root = _as_logged(root_of(state))
    changes: Iterable[Change] = [(ROOT, [logged_root])]
    size_bytes = len(logged_root)
    if isinstance(state, SplitState):
        changes = chain(changes, _contents_of(state))
        size_bytes += state.size_bytes - len(state.root)
    room_bytes = min(2 * TAIL_SNAPSHOT_BYTES_MAX, _tail_bytes_max(limits))
    return _appending(state, logged_root, ChunkManifest(cost_bytes=size_bytes), changes, room_bytes, limits)


def _contents_of(state: SplitState) -> Iterator[Change]:
    for number, stored in state.collections.items():
        yield creation_of(number, stored)
        yield from ((number, edit) for edit in stored.as_edits())


def _changes_between(former: State, state: State) -> list[Change] | None:
    """Return the changes to the collections, or None if `state` does not descend from `former`."""
    steps: list[Sequence[Change]] = []
    one: State | None = state
    while isinstance(one, SplitState) and one is not former:
        steps.append(one.changes)
        one = one.parent
    if one is not former and isinstance(former, SplitState):
        return None
    return [change for changes in reversed(steps) for change in changes]


def _size_of(change: Change) -> int:
    _, edit = change
    return sum(size_bytes + 4 for size_bytes in item_sizes(edit)) if len(edit) > 1 else 0


def _appending(
    state: State, logged_root: bytes, log: ChunkManifest, changes: Iterable[Change], room_bytes: int, limits: Limits
) -> LogWrite:
    """Add the changes to the tail if it then fits `room_bytes`. Otherwise move the tail and the changes to chunks."""
    records = _records_of(changes)
    tail = log.tail
    for record in records:
        tail += record
        if len(tail) > room_bytes:
            chunks = chunks_of(chain([tail], records), min(CHUNK_BYTES_MAX, limits.commit_bytes_max))
            return LogWrite(state, logged_root, log._replace(tail_commits=0, tail=b""), chunks)
    return LogWrite(state, logged_root, log._replace(tail_commits=log.tail_commits + 1, tail=tail))


def _records_of(changes: Iterable[Change]) -> Iterator[bytes]:
    for number, edit in changes:
        if number == ROOT or len(edit) == 1:
            yield pack((number, edit))
        else:
            for part in in_parts(edit, RECORD_BYTES):
                yield msgpack.packb((number, part), buf_size=1024)  # A shared packer would keep the buffer of its largest item.


def chunks_of(records: Iterable[bytes], chunk_bytes: int) -> Iterator[bytes]:
    """Cut a stream into chunks of this size. The last one may be smaller."""
    waiting = bytearray()
    for record in records:
        waiting += record
        while len(waiting) >= chunk_bytes:
            yield bytes(waiting[:chunk_bytes])
            del waiting[:chunk_bytes]
    if waiting:
        yield bytes(waiting)


class LogReader:
    """Builds a state from the manifest in `packed`. Pass it all chunks in order, and then call `finish`."""

    def __init__(self, packed: bytes) -> None:
        self._packed = packed
        self.manifest = manifest_of(packed)
        self._crc = 0
        self._unpacker = msgpack.Unpacker(read_size=4096, max_buffer_size=1 << 30)
        self._root = b""
        self._builders: dict[int, Any] = {}

    def add(self, chunk: bytes) -> None:
        """Apply the records that end in this chunk."""
        self._crc = crc32(chunk, self._crc)
        self._apply(chunk)

    def finish(self) -> StoredState | None:
        """Return the state, or None if the chunks are not those of the manifest."""
        if self._crc != self.manifest.crc:
            return None
        self._apply(self.manifest.tail)
        root = with_mark_packed(self._root, pack_mark)
        collections = {number: builder.finish() for number, builder in self._builders.items()}
        return StoredState(self._packed, SplitState(root, collections) if collections else root, self.manifest, self._root)

    def _apply(self, stream: bytes) -> None:
        self._unpacker.feed(stream)
        for number, edit in self._unpacker:
            if number == ROOT:
                self._root = patched(self._root, edit)
            elif len(edit) > 1:
                self._builders[number].apply(edit)
            elif edit == [DROP]:
                del self._builders[number]
            else:
                [kind] = edit
                self._builders[number] = {NEW_LIST: ListBuilder, NEW_DICT: DictBuilder}[kind]()
