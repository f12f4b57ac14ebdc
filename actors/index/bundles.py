"""Bundles: rows of the on-disk index that each hold a range of a sorted map. A row for each name would be far slower.

1. The table `bundles` has the *small* sessions: those with at most `BUNDLED_ENTRIES_MAX` entries in a segment. The table
   `key_bundles` has all idempotency keys (``keys``).
2. In one segment, a session is either in a bundle or in the tables `parts` and `senders`, never in both.
3. The bundles of a segment cover disjoint ranges of names. A range stays the same when a name is taken out.
4. The tables are created with the first flush or merge, and the file then has `FORMAT_WITH_BUNDLES`.

    (segment, last) -> first, sessions: a msgpack map from the names, in order, to their values
"""

from __future__ import annotations

import sqlite3
from bisect import bisect_right
from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import accumulate, islice
from typing import Any, Final

import msgpack
import msgspec
from zlib_ng.zlib_ng import crc32

from trilogue.actors.index.rows import DiskIndexDamaged, Job, has_table, insert, segments_in
from trilogue.actors.protocol.name_filter import just_after

FORMAT_WITH_BUNDLES: Final = 11
BUNDLED_ENTRIES_MAX = 64
BUNDLE_BYTES_MAX = 3800
"""Two bundles of about this size share a page."""
SLICE_BUNDLES = 32

Bundle = dict[str, Any]
"""A session's value has the fields of `SessionEntries`. Plain tuples are several times as cheap to build and to pack."""


def schema_of(table: str) -> str:
    """Return the statement that creates a table of bundles."""
    return (
        f"CREATE TABLE IF NOT EXISTS {table} (segment INTEGER NOT NULL, first TEXT NOT NULL, last TEXT NOT NULL,"
        " sessions BLOB NOT NULL, crc INTEGER NOT NULL, UNIQUE (segment, last)) STRICT"
    )


class _BundleRow:
    __slots__ = ("_bundle", "first", "last", "packed")

    def __init__(self, first: str, last: str, packed: bytes) -> None:
        self.first = first
        self.last = last
        self.packed = packed
        self._bundle: Bundle = {}

    @property
    def crc(self) -> int:
        return crc32(self.packed, crc32(f"{self.first}\0{self.last}".encode()))

    @property
    def bundle(self) -> Bundle:
        self._bundle = self._bundle or msgpack.unpackb(self.packed, use_list=False)
        return self._bundle


class DiskBundles:
    """One table of bundles in an index file."""

    def __init__(self, database: sqlite3.Connection, table: str) -> None:
        self._database = database
        self._table = table
        self._select = f"SELECT first, last, sessions, crc FROM {table} WHERE segment = ? AND last >= ? ORDER BY last LIMIT 1"
        self.segments = {*segments_in(database, table)} if has_table(database, table) else set[int]()
        """The segments that may have bundles."""
        # Each segment's last search: the name, and the first bundle from there on. Listings ask for one name after the other.
        self._searched: dict[int, tuple[str, _BundleRow | None]] = {}

    # ------------------------------------------------------------------ reading

    def find(self, segment: int, name: str) -> Any:
        """Return the name's value, or None if no bundle of the segment has it."""
        row = self._first_from(segment, name) if segment in self.segments else None
        # A search of its bytes is much cheaper than unpacking them.
        if row is None or name < row.first or name.encode() not in row.packed:
            return None
        return row.bundle.get(name)

    def between(self, segment: int, low: str, high: str) -> Iterator[Bundle]:
        """Yield, in order, the segment's names from `low` up to, but excluding, `high`, with their values."""
        for row in self._rows_between(segment, low, high):
            is_within = low <= row.first and row.last < high
            yield row.bundle if is_within else {name: value for name, value in row.bundle.items() if low <= name < high}

    def end_of_slice(self, segments: Sequence[int], after: str) -> str | None:
        """Return the name that lies `SLICE_BUNDLES` bundles of these segments past `after`, or None if fewer remain."""
        query = f"SELECT last FROM {self._table} WHERE segment = ? AND last > ? ORDER BY last LIMIT ?"
        found = (self._database.execute(query, (one, after, SLICE_BUNDLES)).fetchall() for one in segments)
        lasts: list[str] = sorted(last for rows in found for (last,) in rows)
        return lasts[SLICE_BUNDLES - 1] if len(lasts) >= SLICE_BUNDLES else None

    def _rows_between(self, segment: int, low: str, high: str) -> Iterator[_BundleRow]:
        while low < high and (row := self._first_from(segment, low)) is not None and row.first < high:
            yield row
            low = just_after(row.last)

    def _first_from(self, segment: int, name: str) -> _BundleRow | None:
        if segment in self._searched:
            low, row = self._searched[segment]
            if low <= name and (row is None or name <= row.last):
                return row
        if segment not in self.segments:
            return None
        row = None
        for first, last, packed, crc in self._database.execute(self._select, (segment, name)).fetchall():
            if (row := _BundleRow(first, last, packed)).crc != crc:
                raise DiskIndexDamaged(f"the bundle that ends with {last!r} fails its CRC")
        if not self._database.in_transaction:  # It could be rolled back.
            self._searched[segment] = name, row
        return row

    # ------------------------------------------------------------------ writing

    def add(self, segment: int, names: Sequence[str], values: Iterable[Any], sizes_bytes: Iterable[int]) -> None:
        """Write names that are in order, and follow those that the segment has. Their packed sizes may be estimates."""
        ends = [0, *accumulate(sizes_bytes)]
        items, pack, rows = zip(names, values, strict=True), msgspec.msgpack.encode, []
        first = 0
        while first < len(names):
            end = max(first + 1, bisect_right(ends, ends[first] + BUNDLE_BYTES_MAX) - 1)
            rows.append(_BundleRow(names[first], names[end - 1], pack(dict(islice(items, end - first)))))
            first = end
        if rows:
            self.segments.add(segment)
            self._searched.pop(segment, None)
            self._write("INSERT", segment, rows)

    def take(self, segment: int, low: str, high: str, is_taken: Callable[[Any], bool] = bool) -> Bundle:
        """Remove the names from `low` up to, but excluding, `high` whose values satisfy `is_taken`, and return them."""
        taken: Bundle = {}
        for row in self._rows_between(segment, low, high):
            if own := {name: value for name, value in row.bundle.items() if low <= name < high and is_taken(value)}:
                taken |= own
                self._searched.pop(segment, None)
                if rest := {name: value for name, value in row.bundle.items() if name not in own}:
                    self._write("REPLACE", segment, [_BundleRow(row.first, row.last, msgpack.packb(rest))])
                else:
                    self._database.execute(f"DELETE FROM {self._table} WHERE segment = ? AND last = ?", (segment, row.last))
        return taken

    def sweep(self, segment: int) -> Job:
        """Delete the bundles of a segment that is not live."""
        delete = f"DELETE FROM {self._table} WHERE rowid IN (SELECT rowid FROM {self._table} WHERE segment = ? LIMIT ?)"
        while segment in self.segments and self._database.execute(delete, (segment, SLICE_BUNDLES)).rowcount:
            yield
        self.segments.discard(segment)
        self._searched.pop(segment, None)

    def _write(self, verb: str, segment: int, rows: list[_BundleRow]) -> None:
        values = [(segment, row.first, row.last, row.packed, row.crc) for row in rows]
        insert(self._database, f"{verb} INTO {self._table}", values)
