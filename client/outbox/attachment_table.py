"""The table in which an outbox file keeps the attachments of its batches. It exists only in format `ATTACHMENTS_FORMAT`.

A row holds one piece of a value, so that SQLite never copies a whole value. Its CRC also covers the earlier pieces.
"""

import sqlite3
from collections.abc import Iterable
from typing import Final

from zlib_ng.zlib_ng import crc32

from trilogue.client.outbox.durable import AttachmentRow

ATTACHMENTS_FORMAT: Final = 5
ROW_BYTES_MAX: Final = 1 << 20

_CREATE: Final = (
    "CREATE TABLE IF NOT EXISTS attachments (batch INTEGER NOT NULL, session TEXT NOT NULL, sender TEXT NOT NULL,"
    " outbox_id TEXT NOT NULL, n INTEGER NOT NULL, app TEXT NOT NULL, size INTEGER NOT NULL, crc INTEGER NOT NULL,"
    " piece BLOB NOT NULL)"
)
_DELETE_SETTLED: Final = (
    "DELETE FROM attachments AS a WHERE batch NOT IN (SELECT id FROM batches)"
    " OR n < (SELECT next_n FROM lanes WHERE session = a.session AND sender = a.sender AND outbox_id = a.outbox_id)"
)


def has_attachments(database: sqlite3.Connection) -> bool:
    """Return whether the table exists."""
    return bool(database.execute("PRAGMA user_version").fetchone() == (ATTACHMENTS_FORMAT,))


def insert_attachments(database: sqlite3.Connection, batch: int, rows: Iterable[AttachmentRow]) -> None:
    """Add a batch's attachments, within the batch's transaction."""
    database.execute(_CREATE)
    database.execute(f"PRAGMA user_version = {ATTACHMENTS_FORMAT}")
    for row in rows:
        names = batch, row.session, row.sender, row.outbox_id, row.n, row.group, sum(map(len, row.parts))
        crc = 0
        for piece in (part[at : at + ROW_BYTES_MAX] for part in row.parts for at in range(0, len(part), ROW_BYTES_MAX)):
            crc = crc32(piece, crc)
            database.execute("INSERT INTO attachments VALUES (?, ?, ?, ?, ?, ?, ?, ?, ?)", (*names, crc, piece))


def delete_settled_attachments(database: sqlite3.Connection) -> None:
    """Delete the attachments of deleted batches and of settled messages."""
    if has_attachments(database):
        database.execute(_DELETE_SETTLED)


def load_attachments(database: sqlite3.Connection) -> tuple[AttachmentRow, ...]:
    """Read all attachments. Raises `ValueError` if one is damaged."""
    if not has_attachments(database):
        return ()
    rows: list[AttachmentRow] = []
    pieces: list[bytes] = []
    crc = 0
    stored = database.execute("SELECT * FROM attachments ORDER BY rowid")
    for batch, session, sender, outbox_id, n, group, size, stored_crc, piece in stored:
        if (crc := crc32(piece, crc)) != stored_crc:
            raise ValueError(f"the arguments of a call in batch {batch} fail their CRC")
        pieces.append(piece)
        if sum(map(len, pieces)) == size:
            rows.append(AttachmentRow(session, sender, outbox_id, n, group, pieces))
            pieces = []
            crc = 0
    if pieces:
        raise ValueError("the arguments of its last call are incomplete")
    return tuple(rows)
