"""Sorts the entries or the keys of many sessions, and cuts them into bundles, for flushes and merges. Pure.

This module loads numpy, so it is imported only when it is needed.
"""

from bisect import bisect_left, bisect_right
from collections.abc import Iterator, Mapping, Sequence
from itertools import accumulate, chain, count, pairwise
from typing import Any, Final, NamedTuple

import numpy as np
from numpy.typing import NDArray
from zlib_ng.zlib_ng import crc32

from trilogue.actors.index.bundles import Bundle, Position
from trilogue.actors.index.entries import HASH_WORD, SEQ_WORD, TIME_WORD
from trilogue.actors.index.filters import MASKS, NUMBERED, SPREAD, words_for
from trilogue.actors.protocol.ids import is_streamed

type Column = NDArray[Any]

_MASKS: Final = np.array(MASKS, np.uint64)
_NAME_BYTES: Final = 5  # Apart from its characters.


class Items(NamedTuple):
    """Entries or keys, in the order of their sessions."""

    sessions: Sequence[str]  # In order. Some may have no item.
    owners: Column  # Each item's position in `sessions`.
    words: Column  # A row for each item.
    sender_ids: Sequence[str]  # Empty for keys.

    @classmethod
    def of_sessions(cls, sessions: Sequence[str], packed: Sequence[bytearray], item_bytes: int, ids: Sequence[str]) -> Items:
        counts = np.fromiter(map(len, packed), np.int64, len(packed)) // item_bytes
        words = np.frombuffer(b"".join(packed), "<u8").reshape(-1, item_bytes // 8)
        return cls(sessions, np.arange(len(sessions)).repeat(counts), words, ids)

    @classmethod
    def of_bundles(cls, bundles: Sequence[Bundle], item_bytes: int) -> Items:
        """Join and sort bundles. Equal items keep their order."""
        names = [*chain.from_iterable(one.sessions for one in bundles)]
        ranks = dict(zip(sessions := sorted(dict.fromkeys(names)), count()))
        sizes = [len(one.items) for one in bundles]
        starts = np.repeat([0, *accumulate(sizes)][:-1], [len(one.ends) for one in bundles])
        ends = np.fromiter(chain.from_iterable(one.ends for one in bundles), np.int64, len(names)) + starts
        owners = np.fromiter(map(ranks.__getitem__, names), np.int64, len(names)).repeat(np.diff(ends, prepend=0) // item_bytes)
        words = np.frombuffer(bytearray().join([one.items for one in bundles]), "<u8").reshape(-1, item_bytes // 8)
        ids = [*chain.from_iterable(one.sender_ids for one in bundles)]
        numbers = dict(zip(dict.fromkeys(ids), count()))
        if ids:
            firsts = np.repeat([0, *accumulate(len(one.sender_ids) for one in bundles)][:-1], np.array(sizes) // item_bytes)
            senders = _senders_in(words)
            senders[:] = np.fromiter(map(numbers.__getitem__, ids), np.uint32, len(ids))[senders + firsts]
        return cls(sessions, owners, words, [*numbers]).sorted()

    def __len__(self) -> int:
        return len(self.owners)

    def chosen(self, which: Column | slice) -> Items:
        return Items(self.sessions, self.owners[which], self.words[which], self.sender_ids)

    def sorted(self) -> Items:
        return self.chosen(np.lexsort((self.words[:, 1], self.words[:, 0], self.owners)))

    def between(self, after: Position, last: Position | None) -> Items:
        """Return the sorted items that follow `after`, up to and including `last`."""

        def position(k: int) -> Position:
            return self.sessions[self.owners.item(k)], self.words.item(k, 0), self.words.item(k, 1)

        every = range(len(self))
        return self.chosen(slice(bisect_right(every, after, key=position), last and bisect_right(every, last, key=position)))

    def sessions_with_keys_from(self, time_us: int) -> list[str]:
        """Return the sessions that have a key from this time or earlier."""
        return [*map(self.sessions.__getitem__, np.unique(self.owners[self._times_us <= time_us]).tolist())]

    def without_keys(self, last_seqs: Mapping[str, int], time_us: int) -> Items:
        """Drop the keys of these sessions up to these seqs, if they were stored by this time."""
        bounds = np.array([last_seqs.get(session, 0) for session in self.sessions], np.uint64)
        return self.chosen((self.words[:, SEQ_WORD] > bounds[self.owners]) | (self._times_us > time_us))

    @property
    def _times_us(self) -> Column:
        return self.words[:, TIME_WORD].view(np.int64)

    def bundled(self, bytes_max: int) -> tuple[list[Bundle], Column]:
        """Cut one or more items into bundles of about this size. Also return their hashes for a filter."""
        words, item_bytes = self.words, 8 * self.words.shape[1]
        starts = np.flatnonzero(np.diff(self.owners, prepend=-1))
        sessions = [*map(self.sessions.__getitem__, self.owners[starts].tolist())]
        sizes = np.full(len(self), item_bytes)
        sizes[starts] += np.fromiter(map(len, sessions), np.int64, len(sessions)) + _NAME_BYTES
        if self.sender_ids:
            used, senders = np.unique(_senders_in(words), return_inverse=True)
            ids = [*map(self.sender_ids.__getitem__, used.tolist())]
            sizes += np.fromiter(map(len, ids), np.int64, len(ids))[senders] * (np.diff(senders, prepend=-1) != 0)
            is_numbered = ~np.fromiter(map(is_streamed, ids), bool, len(ids))[senders]
            hashes = np.fromiter(map(crc32, map(str.encode, sessions)), np.uint64, len(sessions))
            hashes = np.concatenate((hashes, hashes[np.logical_or.reduceat(is_numbered, starts)] ^ np.uint64(NUMBERED)))
        else:
            hashes = words[:, HASH_WORD]
        ends = np.append(np.flatnonzero(np.diff(sizes.cumsum() // bytes_max)) + 1, len(self))
        listed: Iterator[list[str]] = ([] for _ in ends)
        if self.sender_ids:
            listed = _list_senders(words := words.copy(), senders, ids, ends)
        # A session ends in each bundle that has it.
        part_ends = np.union1d(starts[1:], ends)
        offsets = ((part_ends - np.append(0, ends)[ends.searchsorted(part_ends)]) * item_bytes).tolist()
        packed, session_starts = words.tobytes(), starts.tolist()
        bundles, part = [], 0
        for (first, end), own_ids in zip(pairwise([0, *ends.tolist()]), listed, strict=True):
            own = sessions[bisect_right(session_starts, first) - 1 : bisect_left(session_starts, end)]
            bundles.append(Bundle(own, offsets[part : part + len(own)], packed[first * item_bytes : end * item_bytes], own_ids))
            part += len(own)
        return bundles, hashes


def _senders_in(words: Column) -> Column:
    return words.view("<u4")[:, -1]


def _list_senders(words: Column, senders: Column, ids: list[str], ends: Column) -> Iterator[list[str]]:
    """Return each bundle's own list of sender ids, and make the entries refer to it."""
    bundle_of = np.arange(len(ends)).repeat(np.diff(ends, prepend=0))
    pairs, places = np.unique(bundle_of * len(ids) + senders, return_inverse=True)
    firsts = pairs.searchsorted(np.arange(len(ends) + 1) * len(ids))
    _senders_in(words)[:] = places - firsts[bundle_of]
    listed = [*map(ids.__getitem__, (pairs % len(ids)).tolist())]
    return (listed[first:end] for first, end in pairwise(firsts.tolist()))


class GrowingFilter:
    """Builds a segment's filter (``filters``), which will have at most about this many hashes."""

    def __init__(self, hashes_max: int) -> None:
        self._words = np.zeros(words_for(hashes_max), "<u8")
        self.hashes = 0

    def add(self, hashes: Column) -> None:
        masks = _MASKS[hashes * np.uint64(SPREAD) >> np.uint64(32) & np.uint64(len(MASKS) - 1)]
        np.bitwise_or.at(self._words, (hashes & np.uint64(len(self._words) - 1)).astype(np.intp), masks)
        self.hashes += len(hashes)

    def packed(self) -> bytes:
        """Return as few words as the hashes need."""
        words = min(len(self._words), words_for(self.hashes))
        return bytes(np.bitwise_or.reduce(self._words.reshape(-1, words)).tobytes())
