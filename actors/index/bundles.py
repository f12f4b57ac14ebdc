"""Bundles: rows of the on-disk index that each hold many small sessions. A row for each would take most of a flush's time.

1. A session is *small* in a segment if it has one sender, no idempotency key, and at most `BUNDLED_ENTRIES_MAX` entries there.
2. In one segment, a session is either in a bundle or in the tables `parts` and `senders`, never in both.
3. The bundles of a segment cover disjoint ranges of names. A range stays the same when a session is taken out.
4. The table is created with the first bundle, and the file then has `FORMAT_WITH_BUNDLES`.

    bundles  (segment, last) -> first, sessions: a msgpack map from the names, in order, to the fields of `SmallSession`
"""

from __future__ import annotations

import sqlite3
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from functools import cached_property
from itertools import islice
from typing import Any, Final, NamedTuple

import msgpack
from zlib_ng.zlib_ng import crc32

from trilogue.actors.index.entries import ENTRY_BYTES, IndexPart
from trilogue.actors.index.rows import DiskIndexDamaged, Job, add_tables, has_table, insert, segments_in
from trilogue.actors.protocol.name_filter import just_after

FORMAT_WITH_BUNDLES: Final = 10
BUNDLED_ENTRIES_MAX: Final = 4
BUNDLED_BYTES_MAX: Final = BUNDLED_ENTRIES_MAX * ENTRY_BYTES
BUNDLE_SESSIONS_MAX = 24
SLICE_BUNDLES = 32

_SCHEMA: Final = (
    "CREATE TABLE bundles (segment INTEGER NOT NULL, first TEXT NOT NULL, last TEXT NOT NULL, sessions BLOB NOT NULL,"
    " crc INTEGER NOT NULL, UNIQUE (segment, last)) STRICT",
)
_FIRST_FROM: Final = "SELECT first, last, sessions, crc FROM bundles WHERE segment = ? AND last >= ? ORDER BY last LIMIT 1"
_LASTS_BEHIND: Final = "SELECT last FROM bundles WHERE segment = ? AND last > ? ORDER BY last LIMIT ?"
_DELETE_SOME: Final = "DELETE FROM bundles WHERE rowid IN (SELECT rowid FROM bundles WHERE segment = ? LIMIT ?)"

Bundle = dict[str, tuple[Any, ...]]
"""Maps each name to the fields of a `SmallSession`. Plain tuples are several times as cheap to build and to pack."""


class SmallSession(NamedTuple):
    """All that one segment has of a small session."""

    entries: bytes
    last_seq: int
    last_stored_at_us: int
    only_sender: str

    @property
    def part(self) -> IndexPart:
        """The session's entries."""
        return IndexPart(self.entries, self.last_seq, self.last_stored_at_us)

    @property
    def last_n(self) -> int:
        """The `n` of the sender's last message."""
        part = self.part
        return part.place(len(part) - 1).last_n


@dataclass
class _BundleRow:
    first: str
    last: str
    packed: bytes

    @property
    def crc(self) -> int:
        return crc32(self.packed, crc32(f"{self.first}\0{self.last}".encode()))

    @cached_property
    def sessions(self) -> Bundle:
        found: Bundle = msgpack.unpackb(self.packed, use_list=False)
        return found


class DiskBundles:
    """The bundles in one index file."""

    def __init__(self, database: sqlite3.Connection) -> None:
        self._database = database
        self._has_table = has_table(database, "bundles")
        self.segments = {*segments_in(database, "bundles")} if self._has_table else set[int]()
        """The segments that may have bundles."""
        # Each segment's last search: the name, and the first bundle from there on. Listings ask for one name after the other.
        self._searched: dict[int, tuple[str, _BundleRow | None]] = {}

    # ------------------------------------------------------------------ reading

    def find(self, segment: int, session: str) -> SmallSession | None:
        """Return the session, if a bundle of the segment has it."""
        row = self._row_with(segment, session) if segment in self.segments else None
        return SmallSession._make(row.sessions[session]) if row is not None else None

    def between(self, segment: int, low: str, high: str) -> Iterator[Bundle]:
        """Yield, in order, the segment's bundled sessions from the name `low` up to, but excluding, `high`."""
        while low < high and (row := self._first_from(segment, low)) is not None and row.first < high:
            is_within = low <= row.first and row.last < high
            yield row.sessions if is_within else {name: fields for name, fields in row.sessions.items() if low <= name < high}
            low = just_after(row.last)

    def end_of_slice(self, segments: Sequence[int], after: str) -> str | None:
        """Return the name that lies `SLICE_BUNDLES` bundles of these segments past `after`, or None if fewer remain."""
        found = (self._database.execute(_LASTS_BEHIND, (one, after, SLICE_BUNDLES)).fetchall() for one in segments)
        lasts: list[str] = sorted(last for rows in found for (last,) in rows)
        return lasts[SLICE_BUNDLES - 1] if len(lasts) >= SLICE_BUNDLES else None

    def _first_from(self, segment: int, name: str) -> _BundleRow | None:
        if segment in self._searched:
            low, row = self._searched[segment]
            if low <= name and (row is None or name <= row.last):
                return row
        if segment not in self.segments:
            return None
        row = None
        for first, last, packed, crc in self._database.execute(_FIRST_FROM, (segment, name)).fetchall():
            if (row := _BundleRow(first, last, packed)).crc != crc:
                raise DiskIndexDamaged(f"the bundle that ends with session {last!r} fails its CRC")
        if not self._database.in_transaction:  # It could be rolled back.
            self._searched[segment] = name, row
        return row

    def _row_with(self, segment: int, session: str) -> _BundleRow | None:
        """Return the bundle that has the session. A search of its bytes is much cheaper than unpacking them."""
        row = self._first_from(segment, session)
        if row is None or session < row.first or session.encode() not in row.packed:
            return None
        return row if session in row.sessions else None

    # ------------------------------------------------------------------ writing

    def add(self, segment: int, sessions: Bundle) -> None:
        """Write sessions that are in order, and follow those that the segment has."""
        items, rows = iter(sessions.items()), []
        while bundle := dict(islice(items, BUNDLE_SESSIONS_MAX)):
            rows.append(_BundleRow(next(iter(bundle)), next(reversed(bundle)), msgpack.packb(bundle)))
        if rows:
            if not self._has_table:
                add_tables(self._database, _SCHEMA, FORMAT_WITH_BUNDLES)
                self._has_table = True
            self.segments.add(segment)
            self._searched.pop(segment, None)
            self._write("INSERT", segment, rows)

    def take(self, segment: int, session: str) -> SmallSession | None:
        """Remove the session from its bundle, and return it. Return None if no bundle of the segment has it."""
        if (row := self._row_with(segment, session)) is None:
            return None
        self._searched.pop(segment, None)
        bundle = dict(row.sessions)
        taken = SmallSession._make(bundle.pop(session))
        if bundle:
            self._write("REPLACE", segment, [_BundleRow(row.first, row.last, msgpack.packb(bundle))])
        else:
            self._database.execute("DELETE FROM bundles WHERE segment = ? AND last = ?", (segment, row.last))
        return taken

    def sweep(self, segment: int) -> Job:
        """Delete the bundles of a segment that is not live."""
        while segment in self.segments and self._database.execute(_DELETE_SOME, (segment, SLICE_BUNDLES)).rowcount:
            yield
        self.segments.discard(segment)
        self._searched.pop(segment, None)

    def _write(self, verb: str, segment: int, rows: list[_BundleRow]) -> None:
        insert(self._database, f"{verb} INTO bundles", [(segment, row.first, row.last, row.packed, row.crc) for row in rows])
