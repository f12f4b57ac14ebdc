"""Bundles: the rows of the on-disk index, each of which holds a few kilobytes of a sorted map. A row for each item would be far
slower to write.

A segment has two such maps: its entries and its keys (``entries``). Both are sorted by session, and then by the first two
numbers of an item. A bundle holds the items of many small sessions, or a part of those of a large one. A row's *position* is
that of its last item, so the first row at or after a position has the item there:

    id -> segment, (last, major, minor), content

    7  -> 1, ("bob", 2, 14), Bundle(["amy", "ann", "bob"], …)     bob's entries up to seq 2, which is in frame 14
    8  -> 1, ("bob", 57, 90), Bundle(["bob"], …)
"""

import sqlite3
import struct
import sys
from array import array
from bisect import bisect_left, bisect_right
from collections.abc import Iterator, Sequence
from itertools import accumulate, pairwise, repeat
from operator import sub
from typing import Any, Final, NamedTuple

import msgspec
from zlib_ng.zlib_ng import crc32

from trilogue.actors.index.entries import ENTRY_BYTES, IndexPart, Packed, senders_in
from trilogue.actors.index.rows import DiskIndexDamaged, Job, insert, segments_in
from trilogue.actors.protocol.name_filter import ABOVE_ALL_NAMES, just_after

type Position = tuple[str, int, int]

KEPT_ROWS_MAX: Final = 1024
"""Neighbouring names are often wanted together. A decoded row takes up to about 10 kB."""
NAME_BYTES: Final = 3  # Apart from its characters.
SHARED_NAMES_BYTES: Final = 64
_AFTER_ALL: Final = ABOVE_ALL_NAMES, 0, 0
_ORDER: Final = struct.Struct("<QQ")
_COLUMNS: Final = "last, major, minor, id, content, crc"
_new = tuple.__new__


class Bundle(msgspec.Struct, array_like=True, gc=False):
    sessions: list[str]
    ends: Sequence[int]  # For each session, the offset after its last item.
    items: bytes
    senders: bytes  # Packed, because many reads do not need them: the names and the origins, each a list or one for all.

    def of(self, session: str) -> bytes:
        at = bisect_left(self.sessions, session)
        if at == len(self.sessions) or self.sessions[at] != session:
            return b""
        return self.items[self.ends[at - 1] if at else 0 : self.ends[at]]

    def part_of(self, session: str) -> IndexPart | None:
        return _new(IndexPart, (entries, *self.sender_columns())) if (entries := self.of(session)) else None

    def sender_columns(self) -> tuple[list[str], list[str]]:
        senders, origins = _decode_senders(self.senders)
        count = len(self.items) // ENTRY_BYTES
        return [senders] * count if isinstance(senders, str) else senders, [origins] * count if isinstance(
            origins, str
        ) else origins


class BundleRow(NamedTuple):
    position: Position
    id: int
    bundle: Bundle


_decode: Final = msgspec.msgpack.Decoder(Bundle).decode
_decode_senders: Final = msgspec.msgpack.Decoder(tuple[str | list[str], str | list[str]]).decode


class FlatItems(NamedTuple):
    """Sorted entries or keys. Entries have one name and one origin each, whatever their own field `sender` says."""

    sessions: list[str]
    ends: Sequence[int]  # As in a bundle.
    packed: Packed
    senders: list[str]
    origins: list[str]

    @classmethod
    def joined(cls, sessions: list[str], items: Sequence[Packed]) -> FlatItems:
        """Join the items of these sessions. Entries then need `with_senders`."""
        return cls(sessions, [*accumulate(map(len, items))], b"".join(items), [], [])

    def with_senders(self, senders: list[str], origins: list[str]) -> FlatItems:
        """Give the entries the names and the origins that they refer to in these lists."""
        own = senders_in(self.packed).tolist()
        return self._replace(senders=[*map(senders.__getitem__, own)], origins=[*map(origins.__getitem__, own)])

    def part(self, start: int, stop: int, item_bytes: int) -> FlatItems:
        low, high = start * item_bytes, min(stop * item_bytes, len(self.packed))
        first, last = bisect_right(self.ends, low), bisect_left(self.ends, high)
        ends = [*map(sub, self.ends[first:last], repeat(low)), high - low]
        columns = self.packed[low:high], self.senders[start:stop], self.origins[start:stop]
        return _new(FlatItems, (self.sessions[first : last + 1], ends, *columns))

    def bundles(self, item_bytes: int, bytes_max: int) -> Iterator[Bundle]:
        """Cut one or more items into bundles of about this size."""
        count = len(self.packed) // item_bytes
        names = self.sessions, *(column for column in (self.senders, self.origins) if type(_shared(column)) is list)
        size_bytes = len(self.packed) + sum(len("".join(column)) + NAME_BYTES * len(column) for column in names)
        step = max(1, (bytes_max - SHARED_NAMES_BYTES) * count // size_bytes)
        positions = memoryview(array("I", range(min(step, count))))
        for start in range(0, count, step):
            sessions, ends, packed, senders, origins = self.part(start, start + step, item_bytes)
            if senders:
                senders_in(packed := bytearray(packed))[:] = positions[: len(senders)]
            yield Bundle(sessions, ends, bytes(packed), msgspec.msgpack.encode((_shared(senders), _shared(origins))))


def _shared(column: list[str]) -> str | list[str]:
    return column[0] if column and column[0] == column[-1] and column.count(column[0]) == len(column) else column


def schema_of(table: str) -> tuple[str, str]:
    return (
        f"CREATE TABLE {table} (id INTEGER PRIMARY KEY, segment INTEGER NOT NULL, last TEXT NOT NULL, major INTEGER NOT NULL,"
        " minor INTEGER NOT NULL, content BLOB NOT NULL, crc INTEGER NOT NULL) STRICT",
        f"CREATE INDEX {table}_in_order ON {table} (segment, last, major, minor)",
    )


class BundleTable:
    """The entries or the keys of an index file. Items may have equal positions, so the ids of rows ascend too."""

    def __init__(self, database: sqlite3.Connection, table: str, item_bytes: int) -> None:
        self.item_bytes = item_bytes
        self.segments = {*segments_in(database, table)}
        """The segments that may have bundles."""
        self._database = database
        self._table = table
        select = f"SELECT {_COLUMNS} FROM {table} WHERE segment = ? AND"
        self._from = f"{select} (last, major, minor) >= (?, ?, ?) ORDER BY last, major, minor, id LIMIT 1"
        self._after = f"{select} (last, major, minor, id) > (?, ?, ?, ?) ORDER BY last, major, minor, id LIMIT 1"
        self._from_minor = f"{select} (last, minor) >= (?, ?) ORDER BY last, minor, id LIMIT 1"
        self._ending_with = f"{select} last = ? ORDER BY major DESC, minor DESC, id DESC LIMIT 1"
        self._by_id = f"{select} id = ?"
        (self._last_id,) = database.execute(f"SELECT coalesce(max(id), 0) FROM {table}").fetchone()
        # The rows that searches have found, by segment: their positions in order, and each with the lowest search for it.
        self._searched: dict[int, tuple[list[Position], list[tuple[Position, BundleRow | None]]]] = {}
        self._searches = 0

    # ------------------------------------------------------------------ reading

    def first_from(self, segment: int, position: Position) -> BundleRow | None:
        if segment not in self.segments:
            return None
        positions, found = self._searched.get(segment) or ([], [])
        if (at := bisect_left(positions, position)) < len(found):
            low, row = found[at]
            if low <= position or (row is not None and row.bundle.sessions[0] < position[0]):
                return row
        row = self._row(self._from, (segment, *position))
        if not self._database.in_transaction:  # It could be rolled back.
            end = row.position if row is not None else _AFTER_ALL
            same = slice(at, at + (positions[at : at + 1] == [end]))
            positions[same], found[same] = [end], [(position, row)]
            self._searched[segment] = positions, found
            self._searches += 1
            if not self._searches % KEPT_ROWS_MAX:
                self._searched.clear()
        return row

    def rows_from(self, segment: int, position: Position) -> Iterator[BundleRow]:
        row = self.first_from(segment, position)
        while row is not None:
            yield row
            row = self._row(self._after, (segment, *row.position, row.id))

    def rows_of(self, segment: int, session: str, major: int = 0, minor: int = 0) -> Iterator[BundleRow]:
        """Yield the rows that may have the session's items, from the first whose `major`, or else `minor`, is that high."""
        row = self._row(self._from_minor, (segment, session, minor)) if minor else self.first_from(segment, (session, major, 0))
        while row is not None:
            yield row
            row = self._row(self._after, (segment, *row.position, row.id)) if row.position[0] == session else None

    def last_of(self, segment: int, session: str) -> BundleRow | None:
        """Return the last row that has items of the session, or else one that has none."""
        row = self.first_from(segment, (session, 0, 0))
        if row is None or row.position[0] != session:
            return row
        following = self.first_from(segment, (just_after(session), 0, 0))
        if following is not None and following.bundle.sessions[0] == session:
            return following
        return self._row(self._ending_with, (segment, session))

    def by_id(self, segment: int, row_id: int) -> BundleRow | None:
        return self._row(self._by_id, (segment, row_id))

    def names_between(self, segment: int, low: str, high: str) -> Iterator[str]:
        """Yield the sessions from `low` up to, but excluding, `high`, in order."""
        while low < high and (row := self.first_from(segment, (low, 0, 0))) is not None:
            names = row.bundle.sessions
            yield from names[bisect_left(names, low) : bisect_left(names, high)]
            low = just_after(names[-1])

    def end_of_slice(self, segments: Sequence[int], after: Position, rows: int) -> Position | None:
        """Return the position that lies this many rows of the segments past `after`, or None if fewer remain."""
        query = f"SELECT last, major, minor FROM {self._table} WHERE segment = ? AND (last, major, minor) > (?, ?, ?)"
        found = (self._database.execute(f"{query} ORDER BY 1, 2, 3 LIMIT ?", (one, *after, rows)) for one in segments)
        positions: list[Position] = sorted(position for cursor in found for position in cursor)
        return positions[rows - 1] if len(positions) >= rows else None

    def _row(self, query: str, arguments: tuple[Any, ...]) -> BundleRow | None:
        for last, major, minor, row_id, content, crc in self._database.execute(query, arguments).fetchall():
            if crc32(content) != crc or self._position_of(bundle := _decode(content)) != (position := (last, major, minor)):
                raise DiskIndexDamaged(f"the bundle that ends with {last!r} fails its CRC")
            return _new(BundleRow, (position, row_id, bundle))
        return None

    def _position_of(self, bundle: Bundle) -> Position:
        major, minor = _ORDER.unpack_from(bundle.items, -self.item_bytes)
        return bundle.sessions[-1], major, minor

    # ------------------------------------------------------------------ writing

    def add(self, segment: int, bundles: Sequence[Bundle]) -> range:
        """Write bundles that follow those which the segment has, and return their ids."""
        ids = range(self._last_id + 1, self._last_id + 1 + len(bundles))
        self._last_id += len(ids)
        self.segments.add(segment)
        self._write("INSERT", segment, ids, bundles)
        return ids

    def remove(self, segment: int, session: str, word: int, before: int) -> int:
        """Remove the session's items in which this word is below `before`. Return the highest id of a deleted row, or 0."""
        deleted, size = 0, self.item_bytes
        for _, row_id, bundle in self.rows_of(segment, session):
            own = bundle.of(session)
            values = memoryview(own).cast("Q")[word :: size // 8]
            if values and min(values) >= before and not word:
                break  # The items are sorted by it.
            if not values or min(values) >= before:
                continue
            parts = dict(zip(bundle.sessions, (bundle.items[a:b] for a, b in pairwise([0, *bundle.ends])), strict=True))
            parts[session] = b"".join([own[k * size : (k + 1) * size] for k, value in enumerate(values) if value >= before])
            if parts := {name: items for name, items in parts.items() if items}:
                rest = FlatItems.joined([*parts], [*parts.values()])
                rest = rest.with_senders(*bundle.sender_columns()) if size == ENTRY_BYTES else rest
                self._write("REPLACE", segment, [row_id], [*rest.bundles(size, sys.maxsize)])
            else:
                self._searched.pop(segment, None)
                self._database.execute(f"DELETE FROM {self._table} WHERE id = ?", (deleted := row_id,))
        return deleted

    def _write(self, verb: str, segment: int, ids: Sequence[int], bundles: Sequence[Bundle]) -> None:
        self._searched.pop(segment, None)
        contents = map(msgspec.msgpack.encode, bundles)
        rows = [
            (row_id, segment, *self._position_of(bundle), content, crc32(content))
            for row_id, bundle, content in zip(ids, bundles, contents, strict=True)
        ]
        insert(self._database, f"{verb} INTO {self._table}", rows)

    def sweep(self, segment: int, step_rows: int) -> Job:
        """Delete the bundles of a segment that is not live."""
        delete = f"DELETE FROM {self._table} WHERE id IN (SELECT id FROM {self._table} WHERE segment = ? LIMIT ?)"
        while segment in self.segments and self._database.execute(delete, (segment, step_rows)).rowcount:
            yield
        self.segments.discard(segment)
        self._searched.pop(segment, None)
