"""Migrates an outbox file of an earlier format, in place.

**Formats 3 to 5** number the messages of each session and sender from 1, under an *outbox id*. The system may have stored any
pending one, and a copy of the file may send it too. So each keeps its id and its number as its *former* name, under which it is
stored (``protocol.sequencing.former_numbers``). Format 4 is read like 3, and only 5 has `attachments`.

    outbox      one row: the outbox id for new senders
    lanes       (session, sender, outbox_id) -> next_n, retired: the messages below next_n are settled
    batches     id, payload: msgpack [[session, sender, outbox_id, first_n, [sent_at_us …], [body …]] …], crc: its crc32.
                A run may also have [key or None …], and then [packed headers …]. Of a number's two places, the later counts.
    given_up    session, sender, outbox_id, n
    attachments batch, session, sender, outbox_id, n, and the last four columns of today's table
    system      as today, but missing until the system is known

**Formats 1 and 2** differ from format 3 as follows:

- The tables `cursors` and `given_up` exist only after their first use. Format 1 has no idempotency keys and no `given_up`.
- A client locks the separate file ``FILE.lock`` with `flock`, and SQLite keeps the index of its write-ahead log in
  ``FILE-shm``.
- A closed file stays in WAL mode, so a missing ``FILE-wal`` is normal. From format 3 on, closing ends WAL mode, so a file in
  WAL mode without ``FILE-wal`` has lost its write-ahead log.

All steps run in one transaction. It is committed only after the client's usual code for reading an outbox has read the
converted data. A process that is killed at any point therefore leaves either the earlier format or the current one, with the
same contents.
"""

import contextlib
import fcntl
import logging
import os
import shutil
import sqlite3
from collections.abc import Callable, Iterator
from itertools import count, groupby, repeat
from pathlib import Path
from typing import Any, Final

import msgpack
from zlib_ng.zlib_ng import crc32

from trilogue.actors.migrations.steps import MigrationStep, steps_between
from trilogue.actors.protocol.errors import OutboxDiskFull, OutboxInUse, OutboxUnusable
from trilogue.actors.runtime.locks import holder_of
from trilogue.actors.runtime.sqlite import FileKind
from trilogue.wire.batches import BATCH

logger = logging.getLogger(__name__)

TRANSACTION_BYTES: Final = 256 * 1024
"""Disk space for the SQLite pages that a migration adds, and for its rollback journal."""


def _only_renumber(database: sqlite3.Connection) -> None:
    """Every file of the earlier format is a valid file of the next."""


def _create_optional_tables(database: sqlite3.Connection) -> None:
    database.execute(
        "CREATE TABLE IF NOT EXISTS cursors (name TEXT NOT NULL, session TEXT NOT NULL, seq INTEGER NOT NULL,"
        " PRIMARY KEY (name, session)) WITHOUT ROWID"
    )
    database.execute(
        "CREATE TABLE IF NOT EXISTS given_up (session TEXT NOT NULL, sender TEXT NOT NULL, outbox_id TEXT NOT NULL,"
        " n INTEGER NOT NULL, PRIMARY KEY (session, sender, outbox_id, n)) WITHOUT ROWID"
    )


type _Name = tuple[str, str, str, int]  # session, sender, outbox_id, n


class _DamagedError(Exception):
    """The file's messages are incomplete."""


def _pending_messages(database: sqlite3.Connection) -> dict[_Name, tuple[Any, ...]]:
    """Return each pending message's batch, time, body, key and headers, in the order in which the messages must be sent."""
    next_ns = {tuple(lane): n for *lane, n in database.execute("SELECT session, sender, outbox_id, next_n FROM lanes")}
    pending: dict[_Name, tuple[Any, ...]] = {}
    for batch, payload, crc in database.execute("SELECT id, payload, crc FROM batches ORDER BY id"):
        if crc32(payload) != crc:
            raise _DamagedError(f"batch {batch} fails its CRC")
        for session, sender, outbox_id, first_n, times, bodies, *more in msgpack.unpackb(payload):
            keys, headers = more[0] if more else repeat(None), more[1] if more[1:] else repeat(b"")
            for n, *fields in zip(count(first_n), repeat(batch), times, bodies, keys, headers, strict=False):
                if n >= next_ns.get((session, sender, outbox_id), 1):
                    pending.pop(name := (session, sender, outbox_id, n), None)
                    pending[name] = tuple(fields)
    for session, sender, outbox_id, n in pending:
        if n != (expected := next_ns.get((session, sender, outbox_id), 1)):
            raise _DamagedError(f"it lacks number {expected} of sender {sender!r} in session {session!r}")
        next_ns[session, sender, outbox_id] = n + 1
    return pending


def _number_for_streams(database: sqlite3.Connection) -> None:
    execute = database.execute
    pending = _pending_messages(database)
    numbers = dict(zip(pending, count(1)))
    given_up = {*execute("SELECT * FROM given_up")}
    execute("DELETE FROM batches")
    for _, group in groupby(pending, lambda name: pending[name][0]):
        names = [*group]
        sessions, senders, _, _ = zip(*names, strict=True)
        _, *contents = zip(*map(pending.get, names), strict=True)
        messages = BATCH, sessions, senders, "", numbers[names[0]], 0, 0, *contents
        former = {numbers[name]: (f"/{name[2]}", name[3]) for name in names}
        payload = msgpack.packb([messages, [numbers[name] for name in names if name in given_up], former])
        execute("INSERT INTO batches VALUES (?, ?, ?)", (numbers[names[0]], payload, crc32(payload)))
    execute(
        "CREATE TABLE pieces (n INTEGER NOT NULL, app TEXT NOT NULL, size INTEGER NOT NULL, crc INTEGER NOT NULL,"
        " piece BLOB NOT NULL)"
    )
    if execute("SELECT 1 FROM sqlite_master WHERE name = 'attachments'").fetchone():
        rows = execute("SELECT rowid, batch, session, sender, outbox_id, n FROM attachments ORDER BY rowid").fetchall()
        for row, batch, *name in rows:
            if pending.get(key := tuple(name), (None,))[0] == batch:
                execute(
                    "INSERT INTO pieces SELECT ?, app, size, crc, piece FROM attachments WHERE rowid = ?", (numbers[key], row)
                )
    for table in "attachments", "given_up", "lanes", "outbox":
        execute(f"DROP TABLE IF EXISTS {table}")
    execute("ALTER TABLE pieces RENAME TO attachments")
    execute("CREATE TABLE IF NOT EXISTS system (id TEXT NOT NULL)")
    execute("CREATE TABLE streams (state BLOB NOT NULL)")
    execute("INSERT INTO streams VALUES (?)", (msgpack.packb([len(numbers), {}]),))


STEPS: Final[tuple[MigrationStep[Callable[[sqlite3.Connection], None]], ...]] = (
    MigrationStep(1, 2, _only_renumber),
    MigrationStep(2, 3, _create_optional_tables),
    MigrationStep(3, 4, _only_renumber),
    MigrationStep(4, 5, _only_renumber),
    MigrationStep(5, 6, _number_for_streams),
)


def migrate(path: str, kind: FileKind, verify: Callable[[sqlite3.Connection], object]) -> None:
    """Bring the outbox at `path` to the format of `kind`. Does nothing unless it is an outbox of an earlier format.

    `verify` reads the uncommitted result, and raises if it is not usable. Raises `OutboxInUse`, `OutboxDiskFull`,
    `OutboxUnusable`, `OSError` or `sqlite3.Error`; the file then keeps its format and its contents.
    """
    # SQLite removes the -shm file before the -wal file, so a -shm file alone means that somebody deleted the -wal file.
    has_log, had_index = os.path.exists(f"{path}-wal"), os.path.exists(f"{path}-shm")
    with _lock_file_held(path), contextlib.closing(sqlite3.connect(path, timeout=0, isolation_level=None)) as database:
        database.execute("PRAGMA locking_mode = EXCLUSIVE")
        database.setconfig(sqlite3.SQLITE_DBCONFIG_NO_CKPT_ON_CLOSE, has_log)  # A failure must not look like a lost log.
        database.execute("PRAGMA synchronous = FULL")
        database.execute("PRAGMA secure_delete = ON")
        application_id, found = (
            database.execute(f"PRAGMA {name}").fetchone()[0] for name in ("application_id", "user_version")
        )
        steps = steps_between(STEPS, found, kind.format) if application_id == kind.application_id else None
        if not steps:
            return
        is_open = had_index if found < 3 else database.execute("PRAGMA journal_mode").fetchone() == ("wal",)
        log_is_lost = is_open and not has_log
        database.execute("BEGIN EXCLUSIVE")  # The lock stays until the connection is closed.
        database.execute("COMMIT")
        if not log_is_lost:
            Path(f"{path}-shm").unlink(missing_ok=True)  # A leftover -shm file would suggest a lost -wal file.
        _check_free_space(path)
        _check_pages(database, path)
        database.execute("PRAGMA journal_mode = DELETE")  # This merges the write-ahead log into the database file.
        database.execute("BEGIN EXCLUSIVE")  # After an error, closing the connection rolls this transaction back.
        try:
            for step in steps:
                step.apply(database)
        except (_DamagedError, TypeError, ValueError) as error:
            raise _damaged(path, str(error)) from None
        if log_is_lost:
            database.execute("CREATE TABLE IF NOT EXISTS log_is_lost (yes)")
        database.execute(f"PRAGMA user_version = {kind.format}")
        verify(database)
        database.execute("COMMIT")
        for suffix in ("-shm", ".lock"):
            with contextlib.suppress(OSError):
                os.unlink(path + suffix)
    logger.warning("migrated the outbox %s from format %d to format %d", path, found, kind.format)


@contextlib.contextmanager
def _lock_file_held(path: str) -> Iterator[None]:
    lock_path = f"{path}.lock"
    if not os.path.exists(lock_path):
        yield  # There is no lock file. SQLite's own lock keeps out a client that starts during the migration.
        return
    with open(lock_path, "rb+") as lock:
        try:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            text = f"the outbox {path} is in use by {holder_of(lock_path)}"
            raise OutboxInUse(f"{text}: close it there, or give another file") from None
        yield


def _check_free_space(path: str) -> None:
    """Raise `OutboxDiskFull` unless there is room to merge the write-ahead log, and for a copy and a journal of all data."""
    log = Path(f"{path}-wal")
    needed_bytes = TRANSACTION_BYTES + 2 * os.path.getsize(path) + 3 * (log.stat().st_size if log.exists() else 0)
    free_bytes = shutil.disk_usage(os.path.dirname(path)).free
    if free_bytes < needed_bytes:
        text = f"migrating the outbox {path} needs {needed_bytes:,} bytes of disk space, and {free_bytes:,} are free"
        raise OutboxDiskFull(f"{text}: free some space there (the outbox is not migrated)")


def _check_pages(database: sqlite3.Connection, path: str) -> None:
    (result,) = database.execute("PRAGMA quick_check(1)").fetchone()
    if result != "ok":
        raise _damaged(path, " ".join(result.split()))


def _damaged(path: str, damage: str) -> OutboxUnusable:
    text = f"the outbox {path} is damaged: {damage}"
    return OutboxUnusable(f"{text}; restore the file, or give another one (this one is not migrated)")
