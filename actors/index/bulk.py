"""Works on the columns of ``recent_sessions`` with numpy: appends the runs of a frame, and sorts the entries for a flush.

Pure. This module loads numpy, so it is imported only when it is needed. A column cannot grow while numpy has a view of it,
so no view is kept in a variable while frames are indexed.
"""

from __future__ import annotations

from array import array
from collections import defaultdict
from collections.abc import Iterator, Sequence
from itertools import chain, compress, count, filterfalse, islice, pairwise
from operator import add, itemgetter
from typing import Any, Final

import msgpack
import numpy as np

from trilogue.actors.index.entries import ENTRY_BYTES
from trilogue.actors.index.keys import key_name
from trilogue.actors.index.recent_sessions import (
    KEY_BYTES,
    NONE,
    PAIR_BYTES,
    RECORD_BYTES,
    SENDER_BITS,
    SESSION_BYTES,
    Chains,
    RecentSessions,
)
from trilogue.actors.index.run_columns import Column, RunColumns
from trilogue.actors.protocol.format.idempotency_keys import digest_of
from trilogue.actors.protocol.format.records import BODIES, KEYS

SLICE_ENTRIES = 4096
"""A flush handles about this many entries in one step, or one longer session."""

_ENTRY: Final = np.dtype("<u8, <u8, <u8, <u4, <u4, <u4, <u4")
_PACKED_ENTRY: Final = np.dtype(f"V{ENTRY_BYTES}")
_LOW_BITS: Final = 32
assert _ENTRY.itemsize == ENTRY_BYTES


def _view(column: array[int]) -> Column:
    return np.frombuffer(column, column.typecode)


def _extend(column: array[int], values: Column) -> None:
    column.frombytes(values.astype(column.typecode).tobytes())


def _stable_order(numbers: Column) -> Column:
    """Like a stable `argsort`, but several times as fast."""
    marked = numbers.astype(np.int64) << _LOW_BITS
    marked |= np.arange(len(numbers))
    marked.sort()
    marked &= (1 << _LOW_BITS) - 1
    return marked


class _Groups:
    """Groups new items by their session's number."""

    def __init__(self, owners: Column) -> None:
        self.order = _stable_order(owners)
        ordered = owners[self.order]
        self.starts = np.flatnonzero(np.concatenate(([True], ordered[1:] != ordered[:-1])))  # Positions in `order`.
        self.owners = ordered[self.starts]
        self.firsts = self.order[self.starts]
        self.lasts = self.order[np.concatenate((self.starts[1:], [0])) - 1]

    def shifted(self, values: Column, initial: Column) -> Column:
        """For each item, return the value of the previous item in its group. `initial` has those of the first items."""
        found = np.empty_like(values)
        found[self.order[1:]] = values[self.order[:-1]]
        found[self.firsts] = initial
        return found

    def link(self, chains: Chains) -> None:
        items = np.arange(len(chains.previous), len(chains.previous) + len(self.order))
        _extend(chains.previous, self.shifted(items, _view(chains.newest)[self.owners]))
        _view(chains.newest)[self.owners] = items[self.lasts]


def add_runs(sessions: RecentSessions, runs: RunColumns, frame: bytes, frame_index: int, *, is_first: bool) -> bool:
    """Do what `RecentSessions.add` and `add_keys` do for each run. If seqs have a gap, add nothing and return False.

    `is_first` says that `sessions` begins with the log, so that a new session must begin with seq 1.
    """
    numbers, known = sessions.numbers, len(sessions.numbers)
    owners = _numbered(numbers, runs.sessions, known)
    groups = _Groups(owners)
    old = len(groups.owners) - (len(numbers) - known)  # The groups of new sessions come last.
    last_seqs = runs.first_seqs + runs.messages - 1
    before = runs.first_seqs[groups.firsts] - 1
    before[:old] = _view(sessions.last_seqs)[groups.owners[:old]]
    is_late = is_first and before[old:].any()
    if is_late or (groups.shifted(last_seqs, before) + 1 != runs.first_seqs).any():
        while len(numbers) > known:
            numbers.popitem()
        return False
    senders = np.broadcast_to(_sender_numbers(sessions, runs.sender_ids), owners.shape)
    _begin(sessions, before[old:], senders[groups.firsts[old:]])
    _view(sessions.last_seqs)[groups.owners] = last_seqs[groups.lasts]
    _view(sessions.last_times_us)[groups.owners] = runs.stored_at_us[groups.lasts]
    _note_last_ns(sessions, groups, owners, senders, runs.first_ns + runs.messages - 1)
    groups.link(sessions.entry_chains)
    _extend(sessions.owners, owners)
    _extend(sessions.senders, senders)
    entries = np.empty(len(owners), _ENTRY)
    crcs = _view(sessions.sender_crcs)[senders]
    for field, values in enumerate((runs.first_seqs, runs.first_ns, frame_index, runs.offsets, runs.sizes, runs.crcs, crcs)):
        entries[f"f{field}"] = values
    sessions.entries += entries.tobytes()
    sessions.size_bytes += RECORD_BYTES * len(owners)
    if runs.is_keyed.any():
        _add_keys(sessions, runs, owners, frame)
    return True


def _numbered(numbers: defaultdict[Any, int], items: list[Any], first_new: int) -> Column:
    """Return the number of each item. Those that `numbers` lacks are added to it, with the numbers from `first_new` on."""
    numbers.default_factory = count(first_new).__next__
    found = np.fromiter(map(numbers.__getitem__, items), np.int64, len(items))
    numbers.default_factory = None
    return found


def _note_last_ns(sessions: RecentSessions, groups: _Groups, owners: Column, senders: Column, last_ns: Column) -> None:
    if (_view(sessions.first_senders)[owners] == senders).all():
        _view(sessions.last_ns)[groups.owners] = last_ns[groups.lasts]
        return
    # Reversed, so that the first occurrence of a session and a sender is their last run.
    codes, places = np.unique((owners << SENDER_BITS | senders)[::-1], return_index=True)
    owners, senders, last_ns = (column[len(owners) - 1 - places] for column in (owners, senders, last_ns))
    is_pair = _view(sessions.first_senders)[owners] != senders
    _view(sessions.last_ns)[owners[~is_pair]] = last_ns[~is_pair]
    known = len(sessions.pair_senders)
    pairs = _numbered(sessions.pair_numbers, codes[is_pair].tolist(), known)
    if len(new := np.flatnonzero(is_pair)[pairs >= known]):
        _extend(sessions.pair_senders, senders[new])
        _extend(sessions.pair_last_ns, last_ns[new])
        _Groups(owners[new]).link(sessions.pair_chains)
        sessions.size_bytes += PAIR_BYTES * len(new)
    _view(sessions.pair_last_ns)[pairs] = last_ns[is_pair]


def _sender_numbers(sessions: RecentSessions, sender_ids: list[str]) -> Column:
    numbers = sessions.sender_numbers
    for sender_id in filterfalse(numbers.__contains__, sender_ids):
        sessions.sender_number(sender_id)
    return np.fromiter(map(numbers.__getitem__, sender_ids), np.int64, len(sender_ids))


def _begin(sessions: RecentSessions, last_seqs: Column, senders: Column) -> None:
    """Do what `RecentSessions.begin` does, for the last names in `numbers`."""
    _extend(sessions.first_seqs, last_seqs + 1)
    _extend(sessions.last_seqs, last_seqs)
    _extend(sessions.first_senders, senders)
    for column in sessions.last_times_us, sessions.last_ns:
        _extend(column, np.zeros_like(senders))
    for chains in sessions.entry_chains, sessions.pair_chains, sessions.key_chains:
        _extend(chains.newest, np.full_like(senders, NONE))
    sessions.size_bytes += SESSION_BYTES * len(senders) + sum(map(len, islice(reversed(sessions.numbers), len(senders))))


def _add_keys(sessions: RecentSessions, runs: RunColumns, owners: Column, frame: bytes) -> None:
    keyed = np.flatnonzero(runs.is_keyed)
    starts, ends = runs.offsets[keyed], (runs.offsets + runs.sizes)[keyed]
    cuts = np.flatnonzero(starts[1:] != ends[:-1])  # Adjacent records are copied together.
    stretches = map(slice, [starts[0], *starts[cuts + 1].tolist()], [*ends[cuts].tolist(), ends[-1]])
    packed = b"".join([b"\xdd", len(keyed).to_bytes(4), *map(memoryview(frame).__getitem__, stretches)])
    items = msgpack.unpackb(packed, use_list=False)
    keys = [*chain.from_iterable(map(itemgetter(KEYS), items))]
    bodies = chain.from_iterable(map(itemgetter(BODIES), items))
    messages = runs.messages[keyed].astype(np.int64)
    run_of = np.repeat(keyed, messages)  # For each message.
    within = np.arange(len(keys)) - np.repeat(np.cumsum(messages) - messages, messages)
    if None in keys:
        has_key = [key is not None for key in keys]
        keys, run_of, within = [*compress(keys, has_key)], run_of[has_key], within[has_key]
        bodies = chain(compress(bodies, has_key))
    if not keys:
        return
    heads = np.empty((len(keys), 2), ">u8")  # The start of `key_value`.
    heads[:, 0], heads[:, 1] = runs.stored_at_us[run_of], runs.first_seqs[run_of] + within.astype(np.uint64)
    names = [*map(key_name, map(runs.sessions.__getitem__, run_of.tolist()), keys)]
    sessions.known_keys.update(zip(names, map(add, heads.view("V16").ravel().tolist(), map(digest_of, bodies)), strict=True))
    sessions.key_names += names
    _Groups(owners[run_of]).link(sessions.key_chains)
    sessions.size_bytes += KEY_BYTES * len(names) + sum(map(len, names))


def in_name_order(sessions: RecentSessions, names: Sequence[str]) -> Iterator[dict[str, tuple[Any, ...]]]:
    """Yield a few sessions at a time, each with the fields of `SessionEntries`. `names` has all names, in order.

    A step that only prepares the others yields no session.
    """
    numbers = np.empty(len(names), np.int64)
    for first in range(0, len(names), SLICE_ENTRIES):
        some = names[first : first + SLICE_ENTRIES]
        numbers[first : first + len(some)] = np.fromiter(map(sessions.numbers.__getitem__, some), np.int64, len(some))
        yield {}
    ranks = np.full(len(names) + 1, len(names), np.int32)  # The last one is that of `NONE`.
    ranks[numbers] = np.arange(len(names))
    entry_ranks = ranks[_view(sessions.owners)]
    bounds = np.concatenate(([0], np.cumsum(np.bincount(entry_ranks, minlength=len(names)))))
    yield {}
    order = _stable_order(entry_ranks)
    yield {}
    sender_ids = np.array(sessions.sender_ids, object)
    first = 0
    while first < len(names):
        end = min(len(names), int(np.searchsorted(bounds, bounds[first] + SLICE_ENTRIES)))
        own, rows = numbers[first:end], order[bounds[first] : bounds[end]]
        cuts = bounds[first : end + 1] - bounds[first]
        packed = np.frombuffer(sessions.entries, _PACKED_ENTRY)[rows].tobytes()
        ends = (cuts * ENTRY_BYTES).tolist()
        entries = [packed[start:stop] for start, stop in pairwise(ends)]
        senders = sender_ids[_view(sessions.first_senders)[own]].tolist()
        if several := np.flatnonzero(_view(sessions.pair_chains.newest)[own] != NONE).tolist():
            each, ends = sender_ids[_view(sessions.senders)[rows]].tolist(), cuts.tolist()
            for at in several:
                senders[at] = each[ends[at] : ends[at + 1]]
        last = (_view(column)[own].tolist() for column in (sessions.last_seqs, sessions.last_times_us))
        yield dict(zip(names[first:end], zip(entries, *last, senders, strict=True), strict=True))
        first = end


def hashes_of(names: Sequence[str]) -> Column:
    """Return Python's hash of each name."""
    return np.fromiter(map(hash, names), np.int64, len(names))


def set_bits(words: array[int], at: Column, bits: Column) -> None:
    """Set the bits in the words at these positions, which may repeat."""
    np.bitwise_or.at(_view(words), at, bits.view(np.uint64))
