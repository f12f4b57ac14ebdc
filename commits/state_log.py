"""The *change log* of a state, which is a ``chunked_log``. Pure.

- Each record is a `Change`. Applied to an empty state, they give the state. The record [`ROOT`, delta] changes the root
  (``byte_delta``). A log begins with a *snapshot*: the records that build the whole state.
- A state without collections stays in the commit if it is small, or if most of it has changed. A *large* root, which would take
  over half of the commit, never does.
- A manifest is the commit's `state` field. It begins with bytes that are no valid value.
- A log may have records that replace the root by `REFUSED_ROOT`. A loader skips them.
"""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import chain
from typing import Any, Final, NamedTuple

import msgpack

from trilogue.actors.protocol.format.handler_sessions import LogKind
from trilogue.actors.protocol.limits import FixedLimits, Limits
from trilogue.commits.byte_delta import LITERAL, PIECE_BYTES_MIN, Delta, PatchedString, delta_bytes, shifted_bytes
from trilogue.commits.chunked_log import NO_LOG, Append, ChunkManifest, ChunkReader, is_manifest, packed_in_parts
from trilogue.commits.commit import pack
from trilogue.commits.large_delta import delta_with_tables, large_delta_of
from trilogue.values.collections import references
from trilogue.values.collections.references import Change, SplitState, State, creation_of
from trilogue.values.collections.stored import DictBuilder, ListBuilder, in_parts, item_sizes
from trilogue.values.value_format import SEALED, pack_mark, with_mark_packed

ROOT: Final = -1
INLINE_BYTES_MAX: Final = 4_096
COPIED_ROOT_BYTES_MAX: Final = 1 << 20  # A longer root is not copied or searched as a whole.
CHUNK_OVERHEAD_BYTES: Final = 256
CHANGE_OVERHEAD_BYTES: Final = 16
COPIES_PER_LOAD_MAX: Final = 512  # A log begins again before a loader would copy its root about this often.
REFUSED_ROOT: Final = SEALED + pack([None, ["<newer change log, upgrade trilogue>", None, None]])
_REFUSAL: Final = ROOT, [REFUSED_ROOT]
_UNPACKED_ROOT_BYTES_MAX: Final = 8 << 20  # A loader leaves the type annotation of a longer root as it is.
_FIELDS_BYTES_MAX: Final = 32 + 20 * FixedLimits.chunk_ranges_max


def is_large(state: State, limits: Limits) -> bool:
    return len(references.root_of(state)) > max(INLINE_BYTES_MAX, limits.commit_bytes_max // 2)


def commit_bytes_of(state: State, limits: Limits) -> int:
    """Return how much of a commit's room a state counts as taking."""
    size_bytes = len(state.root) + _tail_bytes_max(limits) + _FIELDS_BYTES_MAX if type(state) is SplitState else len(state)
    if 2 * size_bytes <= limits.commit_bytes_max or not is_large(state, limits):
        return size_bytes
    return _tail_bytes_max(limits) + _FIELDS_BYTES_MAX


def _tail_bytes_max(limits: Limits) -> int:
    return min(limits.log_tail_bytes_max, limits.commit_bytes_max // 16)


class StoredState(NamedTuple):
    """A state, and the `state` field of its commit. `logged_root` is the root as the change log has it, if there is a log."""

    packed: bytes
    state: State
    manifest: ChunkManifest = NO_LOG
    logged_root: bytes = b""

    @property
    def size_bytes(self) -> int:
        return len(self.state) if isinstance(self.state, bytes) else self.state.size_bytes


def inline(packed: bytes) -> StoredState:
    return StoredState(packed, packed)


def _as_logged(root: bytes) -> bytes:
    """Decompress the root's type annotation, because a small change would alter all its compressed bytes."""
    return root if len(root) > COPIED_ROOT_BYTES_MAX else with_mark_packed(root, lambda mark: mark)


class StateWrite(NamedTuple):
    """The next version of a change log. Write the chunks of `appends`, if there are any, and then call `stored`."""

    state: State
    logged_root: bytes
    log: ChunkManifest
    append: Append | None = None

    @property
    def appends(self) -> Mapping[LogKind, Append]:
        """What must be stored before the commit."""
        return {} if self.append is None or self.append.chunks is None else {LogKind.STATE: self.append}

    def stored(self, written: Mapping[LogKind, Sequence[int]]) -> StoredState:
        """Return the state with its manifest. `written` has the seqs of the chunks."""
        log, seqs = self.log, written.get(LogKind.STATE, ())
        if self.append is not None:
            # Only a snapshot frees the chunks that no commit lists.
            unlisted = seqs[-1] - (log.last_seq or seqs[0] - 1) - len(seqs) if seqs else 0
            added_bytes = len(seqs) * CHUNK_OVERHEAD_BYTES + unlisted * self.append.limits.chunk_bytes_max
            log = self.append.manifest(seqs, log.cost_bytes + added_bytes)
        return StoredState(log.packed(), self.state, log, self.logged_root)


def next_write(former: StoredState, state: State, limits: Limits) -> StateWrite | None:
    """Return how to store `state` in the commit after that of `former`. None means that it goes into the commit."""
    root = references.root_of(state)
    if isinstance(state, bytes) and len(state) <= INLINE_BYTES_MAX:
        return None
    log, has_log = former.manifest, is_manifest(former.packed)
    old_root = former.logged_root if has_log else _as_logged(former.packed)
    logged_root, delta = _logged_change(old_root, references.root_of(former.state), root)
    if not delta and isinstance(state, bytes):
        state = references.root_of(former.state)  # The equal copy can be freed.
    if isinstance(state, bytes) and 2 * delta_bytes(delta) > len(state):
        if not is_large(state, limits):
            return None
        # For about the same price, the old chunks are freed.
        if delta_bytes(delta) + limits.chunk_bytes_max > len(logged_root):
            return snapshot(state, limits)
    changes = _changes_between(former.state, state) if has_log else None
    if changes is None:
        return snapshot(state, limits)
    added_bytes = sum([CHANGE_OVERHEAD_BYTES + _size_of(change) for change in changes])
    if delta:
        changes.append((ROOT, delta))
        added_bytes += delta_bytes(delta) + _copying_cost_bytes(delta, len(logged_root))
    if not changes:
        return StateWrite(state, logged_root, log)
    size_bytes = len(logged_root) + (0 if isinstance(state, bytes) else state.size_bytes - len(root))
    log = log._replace(cost_bytes=log.cost_bytes + added_bytes)
    if log.is_worn_out(size_bytes, limits) or (log.has_old_tail and size_bytes <= limits.tail_snapshot_bytes_max):
        return snapshot(state, limits)
    room_bytes = min(_tail_bytes_max(limits), len(state) // 2 if isinstance(state, bytes) else limits.log_tail_bytes_max)
    return StateWrite(state, logged_root, log, Append(log, _records_of(changes, limits.log_record_bytes), room_bytes, limits))


def _logged_change(old_root: bytes, former_root: bytes, root: bytes) -> tuple[bytes, Delta]:
    """Return the root as the log will have it, and its delta from `old_root`, which is the logged form of `former_root`."""
    if len(root) <= COPIED_ROOT_BYTES_MAX and root == former_root:  # For a longer one, the delta is the only comparison.
        return old_root, ()
    logged_root = _as_logged(root)
    compare = large_delta_of if max(len(old_root), len(logged_root)) > COPIED_ROOT_BYTES_MAX else delta_with_tables
    delta = compare(old_root, logged_root)
    return (old_root, ()) if delta == [(0, len(old_root))] else (logged_root, delta)


def _copying_cost_bytes(delta: Delta, root_bytes: int) -> int:
    """Return what a log is charged for the bytes that a loader copies to apply this delta."""
    joined_bytes = min(root_bytes, len(delta) * PIECE_BYTES_MIN) if root_bytes > COPIED_ROOT_BYTES_MAX else 0
    return max(min(root_bytes, COPIED_ROOT_BYTES_MAX) // 1024, (joined_bytes + shifted_bytes(delta)) // COPIES_PER_LOAD_MAX)


def snapshot(state: State, limits: Limits) -> StateWrite:
    logged_root = _as_logged(references.root_of(state))
    changes: Iterable[Change] = [(ROOT, [logged_root])]
    size_bytes = len(logged_root)
    if isinstance(state, SplitState):
        changes = chain(changes, _contents_of(state))
        size_bytes += state.size_bytes - len(state.root)
    room_bytes = min(2 * limits.tail_snapshot_bytes_max, _tail_bytes_max(limits))
    log = ChunkManifest(cost_bytes=size_bytes)
    return StateWrite(state, logged_root, log, Append(log, _records_of(changes, limits.log_record_bytes), room_bytes, limits))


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


def _records_of(changes: Iterable[Change], record_bytes: int) -> Iterator[bytes | memoryview]:
    for number, edit in changes:
        if number == ROOT and delta_bytes(edit) > record_bytes:
            yield from _long_root_record(edit)
        elif number == ROOT or len(edit) == 1:
            yield pack((number, edit))
        else:
            for part in in_parts(edit, record_bytes):
                yield msgpack.packb((number, part), buf_size=1024)  # A shared packer would keep the buffer of its largest item.


def _long_root_record(delta: Delta) -> Iterator[bytes | memoryview]:
    """Yield the record [`ROOT`, delta] in parts, without copying its literal bytes."""
    header = msgpack.Packer(buf_size=16).pack_array_header
    yield header(2) + pack(ROOT) + header(len(delta))
    for part in delta:
        yield from packed_in_parts(part) if isinstance(part, LITERAL) else [pack(part)]


class StateReader(ChunkReader):
    def __init__(self, packed: bytes) -> None:
        super().__init__(packed, use_list=True)
        self._packed = packed
        self._root = PatchedString()
        self._builders: dict[int, Any] = {}

    def stored(self) -> StoredState:
        logged = self._root.joined()
        root = logged if len(logged) > _UNPACKED_ROOT_BYTES_MAX else with_mark_packed(logged, pack_mark)
        collections = {number: builder.finish() for number, builder in self._builders.items()}
        state = SplitState(root, collections) if collections else root
        return StoredState(self._packed, state, self.manifest, logged)

    def _apply(self, record: Any) -> None:
        number, edit = record
        if (number, edit) == _REFUSAL:
            return
        if number == ROOT:
            self._root.apply(edit)
        elif len(edit) > 1:
            self._builders[number].apply(edit)
        elif edit == [references.DROP]:
            del self._builders[number]
        else:
            [kind] = edit
            self._builders[number] = {references.NEW_LIST: ListBuilder, references.NEW_DICT: DictBuilder}[kind]()
