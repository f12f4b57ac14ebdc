"""Works on the columns of ``recent_sessions`` with numpy: appends the runs of some frames, and sorts the entries for a flush.

Pure. This module loads numpy, so it is imported only when it is needed. A column cannot grow while numpy has a view of it,
so no view is kept in a variable while frames are indexed.
"""

from array import array
from collections import defaultdict
from collections.abc import Generator, Iterator, Sequence
from itertools import compress, count, filterfalse, islice, pairwise
from typing import Any, Final

import numpy as np
from zlib_ng.zlib_ng import crc32

from trilogue.actors.index.chains import NONE
from trilogue.actors.index.entries import ENTRY_BYTES
from trilogue.actors.index.groups import OwnerGroups, extend, stable_order, view
from trilogue.actors.index.recent_keys import KEY_BYTES
from trilogue.actors.index.recent_sessions import (
    PAIR_BYTES,
    RECORD_BYTES,
    SENDER_BITS,
    SESSION_BYTES,
    RecentSessions,
)
from trilogue.actors.index.run_columns import Column, RunColumns

_ENTRY: Final = np.dtype("<u8, <u8, <u8, <u4, <u4, <u4, <u4")
_PACKED_ENTRY: Final = np.dtype(f"V{ENTRY_BYTES}")
assert _ENTRY.itemsize == ENTRY_BYTES


def add_runs(sessions: RecentSessions, runs: RunColumns, *, is_first: bool) -> bool:
    """Do what `RecentSessions.add` and `add_keys` do for each run. If seqs have a gap, add nothing and return False.

    `is_first` says that `sessions` begins with the log, so that a new session must begin with seq 1.
    """
    numbers, known = sessions.numbers, len(sessions.numbers)
    owners = _numbered(numbers, runs.sessions, known)
    groups = OwnerGroups(owners)
    old = len(groups.owners) - (len(numbers) - known)  # The groups of new sessions come last.
    last_seqs = runs.first_seqs + runs.messages - 1
    before = runs.first_seqs[groups.firsts] - 1
    before[:old] = view(sessions.last_seqs)[groups.owners[:old]]
    is_late = is_first and before[old:].any()
    if is_late or (groups.shifted(last_seqs, before) + 1 != runs.first_seqs).any():
        while len(numbers) > known:
            numbers.popitem()
        return False
    senders = np.broadcast_to(_sender_numbers(sessions, runs.sender_ids), owners.shape)
    _begin(sessions, before[old:], senders[groups.firsts[old:]])
    view(sessions.last_seqs)[groups.owners] = last_seqs[groups.lasts]
    view(sessions.last_times_us)[groups.owners] = runs.stored_at_us[groups.lasts]
    _note_last_ns(sessions, groups, owners, senders, runs.first_ns + runs.messages - 1)
    groups.link(sessions.entry_chains)
    extend(sessions.owners, owners)
    extend(sessions.senders, senders)
    entries = np.empty(len(owners), _ENTRY)
    crcs = view(sessions.sender_crcs)[senders]
    columns = runs.first_seqs, runs.first_ns, runs.frame_indexes, runs.offsets, runs.sizes, runs.crcs, crcs
    for field, values in enumerate(columns):
        entries[f"f{field}"] = values
    sessions.entries += entries.tobytes()
    sessions.size_bytes += RECORD_BYTES * len(owners)
    if runs.keys:
        _add_keys(sessions, runs, owners)
    return True


def _numbered(numbers: defaultdict[Any, int], items: list[Any], first_new: int) -> Column:
    """Return the number of each item. Those that `numbers` lacks are added to it, with the numbers from `first_new` on."""
    numbers.default_factory = count(first_new).__next__
    found = np.fromiter(map(numbers.__getitem__, items), np.int64, len(items))
    numbers.default_factory = None
    return found


def _note_last_ns(sessions: RecentSessions, groups: OwnerGroups, owners: Column, senders: Column, last_ns: Column) -> None:
    if (view(sessions.first_senders)[owners] == senders).all():
        view(sessions.last_ns)[groups.owners] = last_ns[groups.lasts]
        return
    # Reversed, so that the first occurrence of a session and a sender is their last run.
    codes, places = np.unique((owners << SENDER_BITS | senders)[::-1], return_index=True)
    owners, senders, last_ns = (column[len(owners) - 1 - places] for column in (owners, senders, last_ns))
    is_pair = view(sessions.first_senders)[owners] != senders
    view(sessions.last_ns)[owners[~is_pair]] = last_ns[~is_pair]
    known = len(sessions.pair_senders)
    pairs = _numbered(sessions.pair_numbers, codes[is_pair].tolist(), known)
    if len(new := np.flatnonzero(is_pair)[pairs >= known]):
        extend(sessions.pair_senders, senders[new])
        extend(sessions.pair_last_ns, last_ns[new])
        OwnerGroups(owners[new]).link(sessions.pair_chains)
        sessions.size_bytes += PAIR_BYTES * len(new)
    view(sessions.pair_last_ns)[pairs] = last_ns[is_pair]


def _sender_numbers(sessions: RecentSessions, sender_ids: list[str]) -> Column:
    numbers = sessions.sender_numbers
    for sender_id in filterfalse(numbers.__contains__, sender_ids):
        sessions.sender_number(sender_id)
    return np.fromiter(map(numbers.__getitem__, sender_ids), np.int64, len(sender_ids))


def _begin(sessions: RecentSessions, last_seqs: Column, senders: Column) -> None:
    """Do what `RecentSessions.begin` does, for the last names in `numbers`."""
    extend(sessions.first_seqs, last_seqs + 1)
    extend(sessions.last_seqs, last_seqs)
    extend(sessions.first_senders, senders)
    for column in sessions.last_times_us, sessions.last_ns:
        extend(column, np.zeros_like(senders))
    for chains in sessions.entry_chains, sessions.pair_chains:
        chains.make_room(len(sessions.numbers))
    sessions.size_bytes += SESSION_BYTES * len(senders) + sum(map(len, islice(reversed(sessions.numbers), len(senders))))


def _add_keys(sessions: RecentSessions, runs: RunColumns, owners: Column) -> None:
    keys: list[Any] = runs.keys
    messages = runs.messages[runs.keyed].astype(np.int64)
    names = map(runs.sessions.__getitem__, runs.keyed.tolist())
    starts = np.fromiter(map(crc32, map(str.encode, names)), np.uint32, len(messages)).repeat(messages)  # For each message.
    run_of = runs.keyed.repeat(messages)
    within = np.arange(len(keys)) - (messages.cumsum() - messages).repeat(messages)
    if not all(keys):
        has_key = [key is not None for key in keys]
        keys, starts, run_of, within = [*compress(keys, has_key)], starts[has_key], run_of[has_key], within[has_key]
    hashes = np.fromiter(map(crc32, map(str.encode, keys), starts.tolist()), np.uint32, len(keys))  # As `key_hashes` has them.
    seqs = runs.first_seqs[run_of] + within.astype(np.uint64)
    for column, values in zip(sessions.keyed.columns, (owners[run_of], hashes, seqs, runs.stored_at_us[run_of]), strict=True):
        extend(column, values)
    sessions.size_bytes += KEY_BYTES * len(keys)


def ranked(sessions: RecentSessions, names: Sequence[str], slice_entries: int) -> Generator[None, None, tuple[Column, Column]]:
    """Return the number of each session in `names`, and the position of each number there: its *rank*."""
    numbers = np.empty(len(names), np.int64)
    for first in range(0, len(names), slice_entries):
        some = names[first : first + slice_entries]
        numbers[first : first + len(some)] = np.fromiter(map(sessions.numbers.__getitem__, some), np.int64, len(some))
        yield
    ranks = np.full(len(names) + 1, len(names), np.int32)  # The last one is that of `NONE`.
    ranks[numbers] = np.arange(len(names))
    return numbers, ranks


def slices_by_rank(ranks: Column, ranks_end: int, slice_items: int) -> Iterator[tuple[int, int, Column, Column]]:
    """Sort items by their ranks, and yield about `slice_items` at a time, without dividing a rank.

    A slice has its first rank, the rank after its last, the positions of its items, and the bounds of each rank among those.
    """
    bounds = np.concatenate(([0], np.cumsum(np.bincount(ranks, minlength=ranks_end))))
    order = stable_order(ranks)
    first = 0
    while first < ranks_end:
        end = min(ranks_end, int(np.searchsorted(bounds, bounds[first] + slice_items)))
        yield first, end, order[bounds[first] : bounds[end]], bounds[first : end + 1] - bounds[first]
        first = end


def in_name_order(
    sessions: RecentSessions, names: Sequence[str], numbers: Column, ranks: Column, slice_entries: int
) -> Iterator[dict[str, tuple[Any, ...]]]:
    """Yield a few sessions at a time, each with the fields of `SessionEntries`. `names` has all names, in order."""
    sender_ids = np.array(sessions.sender_ids, object)
    for first, end, rows, cuts in slices_by_rank(ranks[view(sessions.owners)], len(names), slice_entries):
        own = numbers[first:end]
        packed = np.frombuffer(sessions.entries, _PACKED_ENTRY)[rows].tobytes()
        ends = (cuts * ENTRY_BYTES).tolist()
        entries = [packed[start:stop] for start, stop in pairwise(ends)]
        senders = sender_ids[view(sessions.first_senders)[own]].tolist()
        if several := np.flatnonzero(view(sessions.pair_chains.newest)[own] != NONE).tolist():
            each, ends = sender_ids[view(sessions.senders)[rows]].tolist(), cuts.tolist()
            for at in several:
                senders[at] = each[ends[at] : ends[at + 1]]
        last = (view(column)[own].tolist() for column in (sessions.last_seqs, sessions.last_times_us))
        yield dict(zip(names[first:end], zip(entries, *last, senders, strict=True), strict=True))


def hashes_of(names: Sequence[str]) -> Column:
    """Return Python's hash of each name."""
    return np.fromiter(map(hash, names), np.int64, len(names))


def widened(packed: bytes) -> Column:
    """Return little-endian numbers of 32 bits as signed ones of 64."""
    return np.frombuffer(packed, "<u4").astype(np.int64)


def set_bits(words: array[int], at: Column, bits: Column) -> None:
    """Set the bits in the words at these positions, which may repeat."""
    np.bitwise_or.at(view(words), at, bits.view(np.uint64))
