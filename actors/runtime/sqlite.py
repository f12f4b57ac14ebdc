"""Opens all of the project's SQLite files.

Each kind of file has an application id and a format version, which are checked before anything is written. A new file gets its
tables, its initial rows, its application id and its format version in one transaction.
"""

import contextlib
import os
import sqlite3
from pathlib import Path
from typing import Any, NamedTuple

from trilogue.actors.protocol.errors import NewerFormat
from trilogue.actors.runtime.private_files import create_file, make_private


class FileKind(NamedTuple):
    """`settings` are pragmas, and `schema` creates the tables. The file is in WAL mode unless it `keeps_journal_mode`."""

    application_id: int
    format: int
    settings: tuple[str, ...]
    schema: tuple[str, ...]
    keeps_journal_mode: bool = False
    # A second format number for the same schema. A file carries it while it holds data that is not valid in `format`.
    extended_format: int = 0


class OtherFile(Exception):
    """The file is a database of another program."""


class OlderFormat(OtherFile):
    """The file has an older format."""


def open_sqlite(
    path: Path | str | None, kind: FileKind, *rows: tuple[str, tuple[Any, ...]], is_locked: bool = False
) -> sqlite3.Connection:
    """Open the file, or a database in memory, in autocommit mode. Use it from one thread at a time.

    `rows` are statements that fill a new file. With `is_locked`, the caller has excluded all other users, and SQLite takes no
    lock. Raises `OtherFile` or `NewerFormat`, which leave the file unchanged, or `sqlite3.Error`.
    """
    if path:
        with contextlib.suppress(OSError):  # SQLite reports an unusable path. It gives the WAL the mode of this file.
            create_file(path)
    name = f"{Path(path).as_uri()}?vfs=unix-none" if path and is_locked else path or ":memory:"
    database = sqlite3.connect(name, uri=is_locked, isolation_level=None, check_same_thread=False, cached_statements=64)
    try:
        # On macOS, a plain fsync leaves the data in the drive's cache. Other systems ignore this pragma.
        for setting in ("fullfsync = ON", *kind.settings):
            database.execute(f"PRAGMA {setting}").fetchall()
        found = _format_of(database, kind, path)
        if path:
            make_private(*(os.path.realpath(path) + suffix for suffix in ("", "-wal", "-shm")))
        if not kind.keeps_journal_mode:
            database.execute("PRAGMA journal_mode = WAL").fetchall()
        if not found:
            database.execute("BEGIN EXCLUSIVE")
            for statement in kind.schema:
                database.execute(statement)
            for statement, values in rows:
                database.execute(statement, values)
            database.execute(f"PRAGMA application_id = {kind.application_id}")
            database.execute(f"PRAGMA user_version = {kind.format}")
            database.execute("COMMIT")
    except BaseException:
        database.close()
        raise
    return database


def format_in_header(path: str) -> int:
    """Return the format that the file's header has, without opening the database. A WAL or a journal may have another."""
    with open(path, "rb") as file:
        header = file.read(64)
    return int.from_bytes(header[60:]) if header.startswith(b"SQLite format 3") else 0


def _format_of(database: sqlite3.Connection, kind: FileKind, path: Path | str | None) -> int:
    """Return the database's format, or 0 if it is empty. Raises `OtherFile` or `NewerFormat`."""
    (application_id,) = database.execute("PRAGMA application_id").fetchone()
    (found,) = database.execute("PRAGMA user_version").fetchone()
    (tables,) = database.execute("SELECT count(*) FROM sqlite_master").fetchone()
    if not tables and not application_id and not found:
        return 0
    if application_id != kind.application_id:
        raise OtherFile("it is a database of another program")
    if found > (newest := max(kind.format, kind.extended_format)):
        raise NewerFormat(f"{path} has format {found}; this program knows formats up to {newest}: upgrade it")
    if found < kind.format:
        raise OlderFormat(f"it has format {found}, and this program reads {kind.format}: use the version that wrote it")
    return int(found)
