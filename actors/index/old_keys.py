"""Reads the table `keys` as bundles. Up to format 10, an index had a row there for each idempotency key.

    keys  (segment, session, key, seq) -> stored_at_us, digest

No row is added. Merges move the keys to `key_bundles`.
"""

from __future__ import annotations

import sqlite3
from collections.abc import Iterator, Sequence
from typing import Any, Final

from trilogue.actors.index.bundles import Bundle, DiskBundles
from trilogue.actors.index.keys import key_name, key_value, split_key_name
from trilogue.actors.index.rows import SLICE_ROWS, DiskIndexDamaged, crc_of, segments_in
from trilogue.actors.protocol.name_filter import ABOVE_ALL_NAMES, just_after

_BETWEEN: Final = (
    "SELECT session, key, max(seq), stored_at_us, digest, crc FROM keys WHERE segment = ? AND (session, key) >= (?, ?)"
    " AND (session, key) < (?, ?) GROUP BY session, key ORDER BY session, key LIMIT ?"
)


class BundlesAndKeyRows(DiskBundles):
    """The table `key_bundles`, together with the segments that have rows in `keys` instead."""

    def __init__(self, database: sqlite3.Connection, table: str) -> None:
        super().__init__(database, table)
        self._in_rows = {*segments_in(database, "keys")}
        self.segments |= self._in_rows

    def find(self, segment: int, name: str) -> Any:
        """See `DiskBundles`."""
        if segment in self._in_rows:
            return self._rows(segment, name, just_after(name)).get(name)
        return super().find(segment, name)

    def between(self, segment: int, low: str, high: str) -> Iterator[Bundle]:
        """See `DiskBundles`."""
        if segment not in self._in_rows:
            yield from super().between(segment, low, high)
            return
        while bundle := self._rows(segment, low, high):
            yield bundle
            low = just_after(next(reversed(bundle)))

    def end_of_slice(self, segments: Sequence[int], after: str) -> str | None:
        """See `DiskBundles`."""
        some = (self._rows(one, just_after(after), ABOVE_ALL_NAMES) for one in self._in_rows.intersection(segments))
        ends = super().end_of_slice(segments, after), *(max(bundle, default=None) for bundle in some)
        return min(filter(None, ends), default=None)

    def _first_from(self, segment: int, name: str) -> Any:
        return None if segment in self._in_rows else super()._first_from(segment, name)

    def _rows(self, segment: int, low: str, high: str) -> Bundle:
        bundle: Bundle = {}
        arguments = segment, *split_key_name(low), *split_key_name(high), SLICE_ROWS
        for session, key, *values, crc in self._database.execute(_BETWEEN, arguments).fetchall():
            if crc_of(session, key, *values) != crc:
                raise DiskIndexDamaged(f"a key of session {session!r} fails its CRC")
            bundle[key_name(session, key)] = key_value(*values)
        return bundle
