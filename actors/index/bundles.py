"""Bundles: rows of the on-disk index that each hold a range of a sorted map. A row for each name would be far slower.

1. The table `bundles` has the *small* sessions: those with at most `index_bundled_entries_max` entries in a segment. The table
   `key_bundles` has all idempotency keys (``disk_keys``).
2. In one segment, a session is either in a bundle or in the tables `parts` and `senders`, never in both.
3. The bundles of a segment cover disjoint ranges of names. A range stays the same when a name is taken out.
4. The tables are created with the first flush or merge, and the file then has `FORMAT_WITH_BUNDLES`.

    (segment, last) -> first, sessions: in `bundles`, a msgpack map from the names, in order, to their values
"""

import sqlite3
from bisect import bisect_right
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import partial
from itertools import accumulate, islice
from typing import Any, Final

import msgpack
import msgspec
from zlib_ng.zlib_ng import crc32

from trilogue.actors.index.rows import DiskIndexDamaged, Job, add_tables, has_table, insert, segments_in
from trilogue.actors.protocol.limits import Limits
from trilogue.actors.protocol.name_filter import just_after

FORMAT_WITH_BUNDLES: Final = 11
_COLUMNS: Final = (
    "segment INTEGER NOT NULL, first TEXT NOT NULL, last TEXT NOT NULL, sessions BLOB NOT NULL, crc INTEGER NOT NULL"
)
_TABLES: Final = "bundles", "key_bundles"

Bundle = dict[str, Any]
"""A session's value has the fields of `SessionEntries`. Plain tuples are several times as cheap to build and to pack."""


def add_bundle_tables(database: sqlite3.Connection) -> None:
    """Create the tables of bundles, unless the file has them."""
    if not has_table(database, "key_bundles"):
        schema = [f"CREATE TABLE IF NOT EXISTS {table} ({_COLUMNS}, UNIQUE (segment, last)) STRICT" for table in _TABLES]
        add_tables(database, schema, FORMAT_WITH_BUNDLES)


class BundleRow:
    """A row of a table of bundles."""

    __slots__ = ("content", "first", "last", "packed")

    def __init__(self, first: str, last: str, packed: bytes) -> None:
        self.first = first
        self.last = last
        self.packed = packed
        self.content: Any = None  # Until it is unpacked.

    @property
    def crc(self) -> int:
        """The row's CRC."""
        return crc32(self.packed, crc32(f"{self.first}\0{self.last}".encode()))


class BundleTable[Content]:
    """One table of bundles in an index file, whose rows `unpack` decodes."""

    def __init__(self, database: sqlite3.Connection, table: str, unpack: Callable[[bytes], Content], limits: Limits) -> None:
        self._database = database
        self._limits, self._step_bundles = limits, limits.index_step_bundles_max
        self._table = table
        self._unpack = unpack
        self._select = f"SELECT first, last, sessions, crc FROM {table} WHERE segment = ? AND last >= ? ORDER BY last LIMIT 1"
        self.segments = {*segments_in(database, table)} if has_table(database, table) else set[int]()
        """The segments that may have bundles."""
        # Each segment's last search: the name, and the first bundle from there on. Listings ask for one name after the other.
        self._searched: dict[int, tuple[str, BundleRow | None]] = {}

    def end_of_slice(self, segments: Sequence[int], after: str) -> str | None:
        """Return the name that lies one step's bundles of these segments past `after`, or None if fewer remain."""
        query = f"SELECT last FROM {self._table} WHERE segment = ? AND last > ? ORDER BY last LIMIT ?"
        found = (self._database.execute(query, (one, after, self._step_bundles)).fetchall() for one in segments)
        lasts: list[str] = sorted(last for rows in found for (last,) in rows)
        return lasts[self._step_bundles - 1] if len(lasts) >= self._step_bundles else None

    def sweep(self, segment: int) -> Job:
        """Delete the bundles of a segment that is not live."""
        delete = f"DELETE FROM {self._table} WHERE rowid IN (SELECT rowid FROM {self._table} WHERE segment = ? LIMIT ?)"
        while segment in self.segments and self._database.execute(delete, (segment, self._step_bundles)).rowcount:
            yield
        self.segments.discard(segment)
        self._searched.pop(segment, None)

    def _content_of(self, row: BundleRow) -> Content:
        if row.content is None:
            row.content = self._unpack(row.packed)
        content: Content = row.content
        return content

    def _rows_between(self, segment: int, low: str, high: str) -> Iterator[BundleRow]:
        while low < high and (row := self._first_from(segment, low)) is not None and row.first < high:
            yield row
            low = just_after(row.last)

    def _first_from(self, segment: int, name: str) -> BundleRow | None:
        if segment in self._searched:
            low, row = self._searched[segment]
            if low <= name and (row is None or name <= row.last):
                return row
        if segment not in self.segments:
            return None
        row = None
        for first, last, packed, crc in self._database.execute(self._select, (segment, name)).fetchall():
            if (row := BundleRow(first, last, packed)).crc != crc:
                raise DiskIndexDamaged(f"the bundle that ends with {last!r} fails its CRC")
        if not self._database.in_transaction:  # It could be rolled back.
            self._searched[segment] = name, row
        return row

    def _insert(self, segment: int, rows: list[BundleRow], verb: str = "INSERT") -> None:
        self.segments.add(segment)
        self._searched.pop(segment, None)
        values = [(segment, row.first, row.last, row.packed, row.crc) for row in rows]
        insert(self._database, f"{verb} INTO {self._table}", values)

    def _replace(self, segment: int, row: BundleRow, packed: bytes | None) -> None:
        """Give a row another content, or delete it."""
        if packed is not None:
            self._insert(segment, [BundleRow(row.first, row.last, packed)], "REPLACE")
        else:
            self._searched.pop(segment, None)
            self._database.execute(f"DELETE FROM {self._table} WHERE segment = ? AND last = ?", (segment, row.last))


class DiskBundles(BundleTable[Bundle]):
    """The small sessions of an index file."""

    def __init__(self, database: sqlite3.Connection, limits: Limits) -> None:
        super().__init__(database, "bundles", partial(msgpack.unpackb, use_list=False), limits)

    def find(self, segment: int, name: str) -> Any:
        """Return the name's value, or None if no bundle of the segment has it."""
        row = self._first_from(segment, name) if segment in self.segments else None
        # A search of its bytes is much cheaper than unpacking them.
        if row is None or name < row.first or name.encode() not in row.packed:
            return None
        return self._content_of(row).get(name)

    def between(self, segment: int, low: str, high: str) -> Iterator[Bundle]:
        """Yield, in order, the segment's names from `low` up to, but excluding, `high`, with their values."""
        for row in self._rows_between(segment, low, high):
            bundle, is_within = self._content_of(row), low <= row.first and row.last < high
            yield bundle if is_within else {name: value for name, value in bundle.items() if low <= name < high}

    def add(self, segment: int, names: Sequence[str], values: Iterable[Any], sizes_bytes: Iterable[int]) -> None:
        """Write names that are in order, and follow those that the segment has. Their packed sizes may be estimates."""
        ends = [0, *accumulate(sizes_bytes)]
        items, pack, rows = zip(names, values, strict=True), msgspec.msgpack.encode, []
        first = 0
        while first < len(names):
            end = max(first + 1, bisect_right(ends, ends[first] + self._limits.index_bundle_bytes_max) - 1)
            rows.append(BundleRow(names[first], names[end - 1], pack(dict(islice(items, end - first)))))
            first = end
        if rows:
            self._insert(segment, rows)

    def take(self, segment: int, name: str) -> Any:
        """Like `find`, but also remove the name."""
        if (value := self.find(segment, name)) is not None and (row := self._first_from(segment, name)) is not None:
            rest = {other: its for other, its in self._content_of(row).items() if other != name}
            self._replace(segment, row, msgpack.packb(rest) if rest else None)
        return value
