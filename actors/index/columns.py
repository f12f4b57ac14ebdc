"""Sorts entries and keys, and builds filters, for flushes and merges. Pure.

This module loads numpy, so it is imported only when it is needed.
"""

from bisect import bisect_right
from collections.abc import Mapping, Sequence
from itertools import accumulate, chain, compress, count, filterfalse, repeat
from operator import add
from typing import Any, Final, NamedTuple

import numpy as np
from numpy.typing import NDArray
from zlib_ng.zlib_ng import crc32

from trilogue.actors.index.bundles import Bundle, FlatItems, Position
from trilogue.actors.index.entries import ENTRY_BYTES, KEY_BYTES, MASKS, NUMBERED, SEQ_WORD, SPREAD, TIME_WORD, words_for
from trilogue.actors.protocol.ids import is_streamed

type Column = NDArray[Any]

_MASKS: Final = np.array(MASKS, np.uint64)


class SortedItems(NamedTuple):
    """Some of the items of several bundles, in order."""

    sessions: list[str]  # In order. Some may have no item.
    owners: Column  # Each item's position in `sessions`.
    words: Column  # A row for each item.
    senders: list[str]
    origins: list[str]
    order: Column  # The positions of the chosen items in the four columns above.

    @classmethod
    def of(cls, bundles: Sequence[Bundle], item_bytes: int) -> SortedItems:
        """Join and sort bundles. Equal items keep their order."""
        names = [*chain.from_iterable(one.sessions for one in bundles)]
        ranks = dict(zip(sessions := sorted(dict.fromkeys(names)), count()))
        starts = accumulate((len(one.items) for one in bundles), initial=0)
        ends = np.array(
            [0, *chain.from_iterable(map(add, one.ends, repeat(at)) for one, at in zip(bundles, starts, strict=False))]
        )
        owners = np.array([*map(ranks.__getitem__, names)]).repeat((ends[1:] - ends[:-1]) // item_bytes)
        words = np.frombuffer(b"".join([one.items for one in bundles]), "<u8").reshape(-1, item_bytes // 8)
        senders, origins = list[str](), list[str]()
        for own_senders, own_origins in map(Bundle.sender_columns, bundles if item_bytes == ENTRY_BYTES else ()):
            senders += own_senders
            origins += own_origins
        return cls(sessions, owners, words, senders, origins, np.lexsort((words[:, 1], words[:, 0], owners)))

    def between(self, after: Position, last: Position | None) -> SortedItems:
        """Return the items that follow `after`, up to and including `last`."""

        def position(k: int) -> Position:
            return self.sessions[self.owners.item(k)], self.words.item(k, 0), self.words.item(k, 1)

        end = last and bisect_right(self.order, last, key=position)
        return self._replace(order=self.order[bisect_right(self.order, after, key=position) : end])

    def sessions_with_keys_from(self, time_us: int) -> list[str]:
        """Return the sessions that have a key from this time or earlier."""
        owners = self.owners[self.order[self._times_us <= time_us]]
        return [*map(self.sessions.__getitem__, dict.fromkeys(owners.tolist()))]

    def without_keys(self, last_seqs: Mapping[str, int], time_us: int) -> SortedItems:
        """Drop the keys of these sessions up to these seqs, if they were stored by this time."""
        bounds = np.array([last_seqs.get(session, 0) for session in self.sessions], np.uint64)[self.owners[self.order]]
        return self._replace(order=self.order[(self.words[self.order, SEQ_WORD] > bounds) | (self._times_us > time_us)])

    @property
    def _times_us(self) -> Column:
        times_us: Column = self.words[self.order, TIME_WORD].view(np.int64)
        return times_us

    def items(self) -> FlatItems:
        counts, order = np.bincount(self.owners[self.order]), self.order.tolist() if self.senders else []
        ends = counts[counts > 0].cumsum() * 8 * self.words.shape[1]
        columns = ([*map(column.__getitem__, order)] for column in (self.senders, self.origins))
        return FlatItems([*compress(self.sessions, counts.tolist())], ends.tolist(), self.words[self.order].tobytes(), *columns)


def sorted_keys(keys: FlatItems) -> FlatItems:
    return SortedItems.of([Bundle(keys.sessions, keys.ends, bytes(keys.packed), b"")], KEY_BYTES).items()


class GrowingFilter:
    """Builds a segment's filter (``entries``), which will have at most about this many hashes."""

    def __init__(self, hashes_max: int) -> None:
        self._words = np.zeros(words_for(hashes_max), "<u8")
        self.hashes = 0

    def add(self, items: FlatItems) -> None:
        if items.origins:
            hashes = np.array([*map(crc32, map(str.encode, items.sessions))], np.uint64)
            if numbered := {*filterfalse(is_streamed, {*items.origins})}:
                starts = np.array([0, *items.ends[:-1]]) // ENTRY_BYTES
                has_numbered = np.logical_or.reduceat([*map(numbered.__contains__, items.origins)], starts)
                hashes = np.concatenate((hashes, hashes[has_numbered] ^ np.uint64(NUMBERED)))
        else:
            hashes = np.frombuffer(items.packed, "<u8")[:: KEY_BYTES // 8]
        masks = _MASKS[hashes * np.uint64(SPREAD) >> np.uint64(32) & np.uint64(len(MASKS) - 1)]
        np.bitwise_or.at(self._words, (hashes & np.uint64(len(self._words) - 1)).astype(np.intp), masks)
        self.hashes += len(hashes)

    def packed(self) -> bytes:
        """Return as few words as the hashes need."""
        words = min(len(self._words), words_for(self.hashes))
        return bytes(np.bitwise_or.reduce(self._words.reshape(-1, words)).tobytes())
