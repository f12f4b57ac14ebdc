"""What all tables of the on-disk index share: the CRC of a row, transactions, and the error for damage."""

import contextlib
import sqlite3
from collections.abc import Iterator, Sequence
from itertools import chain
from typing import Any, Final

from zlib_ng.zlib_ng import crc32

from trilogue.actors.protocol.limits import FixedLimits

SLICE_ROWS: Final = FixedLimits.index_insert_rows_max
STREAMED_MARK: Final = "\0"
"""Precedes a streamed sender in a table, so that a listing of the other senders begins at `AFTER_STREAMED`."""
AFTER_STREAMED: Final = "\1"

type Job = Iterator[None]
"""A long task, written as a generator so that the thread can do other work at each `yield`."""


class DiskIndexDamaged(Exception):
    """The on-disk index contradicts itself or the journal, and must be discarded. The journal itself may be intact."""


def crc_of(*values: Any) -> int:
    return crc32(repr(values).encode())


def insert(database: sqlite3.Connection, verb: str, rows: Sequence[tuple[Any, ...]]) -> None:
    """Write rows with a `verb` such as `INSERT INTO trims`. `executemany` would wait for the GIL after each row."""
    for first in range(0, len(rows), SLICE_ROWS):
        some = rows[first : first + SLICE_ROWS]
        values = ", ".join([f"(?{', ?' * (len(some[0]) - 1)})"] * len(some))
        database.execute(f"{verb} VALUES {values}", [*chain.from_iterable(some)])


@contextlib.contextmanager
def transaction(database: sqlite3.Connection) -> Iterator[None]:
    database.execute("BEGIN")
    try:
        yield
    except BaseException:
        if database.in_transaction:
            database.execute("ROLLBACK")
        raise
    database.execute("COMMIT")


def segments_in(database: sqlite3.Connection, table: str) -> Iterator[int]:
    found = 0
    while found := database.execute(f"SELECT min(segment) FROM {table} WHERE segment > {found}").fetchone()[0]:
        yield found
