"""Reads the table `keys`. Up to format 10, an index had a row there for each idempotency key.

    keys  (segment, session, key, seq) -> stored_at_us, digest

No row is added. ``disk_keys`` moves the keys to `key_bundles`.
"""

import sqlite3
from typing import TYPE_CHECKING, Final

from trilogue.actors.index.keys import key_hashes
from trilogue.actors.index.rows import DiskIndexDamaged, crc_of
from trilogue.actors.protocol.name_filter import ABOVE_ALL_NAMES

if TYPE_CHECKING:
    from trilogue.actors.index.key_columns import KeyColumns

_END: Final = "SELECT session FROM keys WHERE segment = ? ORDER BY session LIMIT 1 OFFSET ?"
_UP_TO: Final = "FROM keys WHERE segment = ? AND session <= ?"


def take_first(database: sqlite3.Connection, segment: int, rows_min: int) -> tuple[KeyColumns, bool]:
    """Delete all keys of the segment's first few sessions. Return them, and whether there may be more."""
    from trilogue.actors.index.key_columns import of_lists

    end = database.execute(_END, (segment, rows_min)).fetchone()
    bounds = segment, end[0] if end else ABOVE_ALL_NAMES
    sessions, hashes, seqs, times_us = [], list[int](), [], []
    for *row, crc in database.execute(f"SELECT session, key, seq, stored_at_us, digest, crc {_UP_TO}", bounds):
        session, key, seq, stored_at_us, _ = row
        if crc_of(*row) != crc:
            raise DiskIndexDamaged(f"a key of session {session!r} fails its CRC")
        sessions.append(session)
        hashes += key_hashes(session, [key])
        seqs.append(seq)
        times_us.append(stored_at_us)
    database.execute(f"DELETE {_UP_TO}", bounds)
    return of_lists(sessions, hashes, seqs, times_us), end is not None
