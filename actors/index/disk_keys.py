"""The idempotency keys of the on-disk index: the table `key_bundles`, whose rows are blocks (``keys``). Rules:

1. A block's `first` and `last` are the positions of keys. Keys with the same position share a block.
2. A segment that is searched gets a Bloom filter of its keys. Building it reads one block for each key that has been
   searched, so a rare search never waits for it. The filters take at most `index_key_filters_bytes_max`.
3. A segment of an earlier format is converted before its keys are searched or merged (``old_keys``).
"""

import sqlite3
from array import array
from bisect import bisect_left, bisect_right
from collections.abc import Collection, Iterable, Iterator, Sequence
from itertools import islice
from math import inf
from typing import TYPE_CHECKING

from trilogue.actors.index import bundles, old_keys
from trilogue.actors.index.bundles import BundleRow, BundleTable
from trilogue.actors.index.filters import add_key_hashes, empty_words, key_probes
from trilogue.actors.index.keys import STORED_KEY_BYTES, KeyBlock, key_position, key_range, unpack_block
from trilogue.actors.index.rows import Job, segments_in, transaction
from trilogue.actors.protocol.errors import Unavailable
from trilogue.actors.protocol.limits import Limits
from trilogue.actors.protocol.name_filter import ABOVE_ALL_NAMES, just_after

if TYPE_CHECKING:
    from trilogue.actors.index.key_columns import KeyColumns


class _KeyFilter:
    """A segment's Bloom filter."""

    __slots__ = ("following", "searches", "words")

    def __init__(self) -> None:
        self.words = array("Q")
        self.following: str | None = ""  # The position from which keys are still missing, or None if it is complete.
        self.searches = 0  # Those for which no block has been added yet.


class DiskKeys(BundleTable[KeyBlock]):
    """The keys of an index file."""

    def __init__(self, database: sqlite3.Connection, limits: Limits) -> None:
        super().__init__(database, "key_bundles", unpack_block, limits)
        self.unconverted = {*segments_in(database, "keys")}
        self._filters: dict[int, _KeyFilter] = {}

    # ------------------------------------------------------------------ reading

    def seqs_of(self, segments: list[int], session: str, count: float = inf) -> list[int]:
        """Return the seqs of the session's keys: all of them, or at least `count`."""
        found: list[int] = []
        for segment in self._with_keys(segments):
            for row in self._rows_between(segment, *key_range(session)):
                found += self._content_of(row).of(session)[1]
                if len(found) >= count:
                    return found
        return found

    def matches(self, segments: list[int], session: str, hashes: Collection[int]) -> Iterator[tuple[int, int]]:
        """Yield the hash and the seq of each of the session's keys that has one of these hashes."""
        probes = key_probes(hashes) if (segments := self._with_keys(segments)) else []
        for segment in segments:
            if words := self._filter_of(segment, len(hashes)):
                size = len(words)
                possible: Iterable[int] = [one for one, at, bits in probes if words[at % size] & bits == bits]
            else:
                possible = hashes
            for wanted in sorted(possible):
                if (row := self._first_from(segment, key_position(session, wanted))) is not None:
                    known, seqs = self._content_of(row).of(session)
                    yield from ((wanted, seq) for seq in seqs[bisect_left(known, wanted) : bisect_right(known, wanted)])

    def sessions_from(self, segment: int, start: str) -> Iterator[str]:
        """Yield, in order, the sessions that have keys, from this name on. A name may repeat."""
        low, _ = key_range(start)
        for _ in self._with_keys([segment]):
            while (row := self._first_from(segment, low)) is not None:
                sessions = self._content_of(row).sessions
                yield from sessions[bisect_left(sessions, start) :]
                _, high = key_range(sessions[-1])
                low = max(high, just_after(row.last))

    def between(self, segments: Iterable[int], after: str, last: str | None) -> KeyColumns:
        """Return the keys whose positions follow `after`, up to and including `last`."""
        from trilogue.actors.index.key_columns import KeyColumns

        bounds = just_after(after), just_after(last) if last is not None else ABOVE_ALL_NAMES
        blocks = [self._content_of(row) for segment in segments for row in self._rows_between(segment, *bounds)]
        return KeyColumns.of_blocks(blocks).between(after, last)

    def _with_keys(self, segments: list[int]) -> list[int]:
        """Return those of the segments that may have keys. Raises `Unavailable` if converting them takes too long."""
        if not self.unconverted.isdisjoint(segments):
            try:
                for _ in islice(self.convert(segments), self._limits.index_conversion_steps_max):
                    pass
            except sqlite3.OperationalError as error:
                raise Unavailable(f"this store cannot convert its index of idempotency keys: {error}") from None
            if not self.unconverted.isdisjoint(segments):
                raise Unavailable("this store is converting its index of idempotency keys: ask again")
        return [*filter(self.segments.__contains__, segments)]

    def _filter_of(self, segment: int, searches: int) -> Sequence[int]:
        """Count searches, and continue the segment's filter. Return it if it is complete."""
        if (made := self._filters.get(segment)) is None:
            made = self._filters[segment] = _KeyFilter()
        made.searches += searches
        while made.following is not None and made.searches >= self._step_bundles:
            made.searches -= self._step_bundles
            if not made.words:
                [(blocks,)] = self._database.execute("SELECT count(*) FROM key_bundles WHERE segment = ?", (segment,))
                words = empty_words(blocks * self._limits.index_bundle_bytes_max // STORED_KEY_BYTES, self._filter_room_bytes())
                if not words:
                    made.following = None
                    break
                made.words = words
            rows = [*islice(self._rows_between(segment, made.following, ABOVE_ALL_NAMES), self._step_bundles)]
            add_key_hashes(made.words, b"".join([self._content_of(row).hashes for row in rows]))
            made.following = just_after(rows[-1].last) if len(rows) == self._step_bundles else None
        return made.words if made.following is None else ()

    def _filter_room_bytes(self) -> int:
        return self._limits.index_key_filters_bytes_max - sum(
            len(one.words) * one.words.itemsize for one in self._filters.values()
        )

    # ------------------------------------------------------------------ writing

    def add(self, segment: int, keys: KeyColumns) -> Job:
        """Write keys that follow those that the segment has."""
        blocks = keys.blocks(self._limits.index_bundle_bytes_max)
        while rows := [BundleRow(*block) for block in islice(blocks, 2 * self._step_bundles)]:
            self._insert(segment, rows)
            yield

    def remove(self, segment: int, session: str, before: int) -> None:
        """Remove the session's keys below this seq."""
        from trilogue.actors.index.key_columns import KeyColumns

        for row in self._rows_between(segment, *key_range(session)):
            block = self._content_of(row)
            if min(block.of(session)[1], default=before) < before:
                rest = KeyColumns.of_blocks([block]).without({session: before - 1}, inf)
                self._replace(segment, row, next((packed for *_, packed in rest.blocks(inf)), None))

    def convert(self, segments: Iterable[int]) -> Job:
        """Move the keys of these segments out of the table `keys`. Each step is complete in itself."""
        for segment in segments:
            while segment in self.unconverted:
                bundles.add_bundle_tables(self._database)
                with transaction(self._database):
                    keys, has_more = old_keys.take_first(self._database, segment, self._limits.index_step_rows_max)
                    for _ in self.add(segment, keys):
                        pass
                if not has_more:
                    self.unconverted.discard(segment)
                yield

    def sweep(self, segment: int) -> Job:
        """See `BundleTable`."""
        self._filters.pop(segment, None)
        self.unconverted.discard(segment)
        return super().sweep(segment)
