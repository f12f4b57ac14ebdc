"""Sorts idempotency keys into blocks (``keys``), and joins blocks again.

Pure. This module loads numpy, so it is imported only when it is needed.
"""

from bisect import bisect_left, bisect_right
from collections.abc import Iterator, Sequence
from itertools import chain, count
from typing import Final, NamedTuple

import msgspec
import numpy as np

from trilogue.actors.index.bulk import slices_by_rank
from trilogue.actors.index.keys import STORED_KEY_BYTES, KeyBlock, key_position, split_key_position
from trilogue.actors.index.recent_keys import RecentKeys
from trilogue.actors.index.run_columns import Column

_HASH_BITS: Final = 32
_SESSION_BYTES: Final = 6  # Apart from its name.


class KeyColumns(NamedTuple):
    """Keys in any order."""

    sessions: Sequence[str]  # In order. Some may have no key.
    codes: Column  # A position in `sessions`, above the bits of the hash.
    seqs: Column
    times_us: Column

    @classmethod
    def of(
        cls, sessions: Sequence[str], counts: Sequence[int] | Column, hashes: Column, seqs: Column, times_us: Column
    ) -> KeyColumns:
        """The first `counts[0]` keys belong to `sessions[0]`, and so on. Sessions may repeat, and have any order."""
        ranks = dict(zip(distinct := sorted(dict.fromkeys(sessions)), count()))
        owners = np.repeat(np.fromiter(map(ranks.__getitem__, sessions), np.int64, len(sessions)), counts)
        return cls(distinct, owners << _HASH_BITS | hashes, seqs, times_us)

    @classmethod
    def of_blocks(cls, blocks: Sequence[KeyBlock]) -> KeyColumns:
        """Join blocks."""
        ends = np.frombuffer(b"".join([one.ends for one in blocks]), "<u4").astype(np.int64)
        counts = np.diff(ends, prepend=0)
        firsts = np.cumsum([0, *(len(one.sessions) for one in blocks)])[:-1]
        counts[firsts] = ends[firsts]
        return cls.of(
            [*chain.from_iterable(one.sessions for one in blocks)],
            counts,
            np.frombuffer(b"".join([one.hashes for one in blocks]), "<u4"),
            np.frombuffer(b"".join([one.seqs for one in blocks]), "<u8"),
            np.frombuffer(b"".join([one.times_us for one in blocks]), "<i8"),
        )

    def between(self, after: str, last: str | None) -> KeyColumns:
        """Return the keys whose `key_position` follows `after`, up to and including `last`."""
        is_within = self.codes > (self._code_at(after) if after else -1)
        return self._chosen(is_within if last is None else is_within & (self.codes <= self._code_at(last)))

    def sessions_stored_by(self, time_us: int) -> list[str]:
        """Return the sessions that have a key from this time or earlier."""
        return [*map(self.sessions.__getitem__, np.unique(self.codes[self.times_us <= time_us] >> _HASH_BITS).tolist())]

    def without(self, last_seqs: dict[str, int], time_us: float) -> KeyColumns:
        """Drop the keys of these sessions up to these seqs, if they were stored by this time."""
        if not last_seqs:
            return self
        bounds = np.array([last_seqs.get(session, 0) for session in self.sessions], np.uint64)
        return self._chosen((self.seqs > bounds[self.codes >> _HASH_BITS]) | (self.times_us > time_us))

    def blocks(self, bytes_max: float) -> Iterator[tuple[str, str, bytes]]:
        """Yield blocks of about this size, each after the positions of its first and last key. Equal hashes stay together."""
        if not len(self.codes):
            return
        _, codes, seqs, times_us = self._chosen(np.argsort(self.codes))
        owners = codes >> _HASH_BITS
        starts = np.flatnonzero(np.diff(owners, prepend=-1))
        sessions = [*map(self.sessions.__getitem__, owners[starts].tolist())]
        sizes = np.full(len(codes), STORED_KEY_BYTES)
        sizes[starts] += np.fromiter(map(len, sessions), np.int64, len(sessions)) + _SESSION_BYTES
        ends_bytes = np.cumsum(sizes)
        lasts = ends_bytes.searchsorted(np.arange(bytes_max, ends_bytes[-1], bytes_max)) if ends_bytes[-1] > bytes_max else []
        ends = np.unique(np.append(codes.searchsorted(codes[lasts], "right"), len(codes)))
        # A session ends in each block that has it.
        part_ends = np.union1d(starts[1:], ends)
        part_ends -= np.append(0, ends)[ends.searchsorted(part_ends)]
        hashes, session_starts = codes.astype("<u4"), starts.tolist()
        packed_ends, packed_hashes = part_ends.astype("<u4").tobytes(), hashes.tobytes()
        packed_seqs, packed_times = seqs.astype("<u8").tobytes(), times_us.astype("<i8").tobytes()
        first = part = 0
        for end in ends.tolist():
            own = sessions[bisect_right(session_starts, first) - 1 : bisect_left(session_starts, end)]
            own_ends, wide = packed_ends[4 * part : 4 * (part + len(own))], slice(8 * first, 8 * end)
            block = KeyBlock(own, own_ends, packed_hashes[4 * first : 4 * end], packed_seqs[wide], packed_times[wide])
            bounds = key_position(own[0], hashes.item(first)), key_position(own[-1], hashes.item(end - 1))
            yield *bounds, msgspec.msgpack.encode(block)
            first, part = end, part + len(own)

    def _chosen(self, which: Column) -> KeyColumns:
        return KeyColumns(self.sessions, self.codes[which], self.seqs[which], self.times_us[which])

    def _code_at(self, position: str) -> int:
        """Return the highest code that does not follow this position."""
        session, key_hash = split_key_position(position)
        rank = bisect_left(self.sessions, session)
        is_there = rank < len(self.sessions) and self.sessions[rank] == session
        return (rank << _HASH_BITS) + (key_hash if is_there else -1)


def of_lists(sessions: list[str], hashes: list[int], seqs: Sequence[int], times_us: Sequence[int]) -> KeyColumns:
    """Return keys as columns. Each list has one item for each key."""
    columns = np.array(hashes, np.uint32), np.array(seqs, np.uint64), np.array(times_us, np.int64)
    return KeyColumns.of(sessions, [1] * len(sessions), *columns)


def in_name_order(keys: RecentKeys, names: Sequence[str], ranks: Column, slice_keys: int) -> Iterator[KeyColumns]:
    """Yield the keys of a few sessions at a time. `ranks` has the position in `names` for each session's number."""
    owners, hashes, seqs, times_us = (np.frombuffer(one, one.typecode) for one in keys.columns)
    for first, end, rows, _ in slices_by_rank(key_ranks := ranks[owners], len(names), slice_keys):
        codes = (key_ranks[rows] - first).astype(np.int64) << _HASH_BITS | hashes[rows]
        yield KeyColumns(names[first:end], codes, seqs[rows], times_us[rows])
