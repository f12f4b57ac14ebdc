"""Migrates an outbox file of an earlier format, in place.

Formats 1 and 2 store rows and batch payloads exactly as format 3 does. They differ from format 3 as follows:

- The tables `cursors` and `given_up` exist only after their first use. Format 1 has no idempotency keys and no `given_up`.
- A client locks the separate file ``FILE.lock`` with `flock`, and SQLite keeps the index of its write-ahead log in
  ``FILE-shm``.
- A closed file stays in WAL mode, so a missing ``FILE-wal`` is normal. In format 3, closing ends WAL mode, so a file in WAL
  mode without ``FILE-wal`` has lost its write-ahead log.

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
from pathlib import Path
from typing import Final

from trilogue.actors.migrations.steps import MigrationStep, steps_between
from trilogue.actors.protocol.errors import OutboxDiskFull, OutboxInUse, OutboxUnusable
from trilogue.actors.runtime.locks import holder_of
from trilogue.actors.runtime.sqlite import FileKind

logger = logging.getLogger(__name__)

TRANSACTION_BYTES: Final = 256 * 1024
"""Disk space for the SQLite pages that a migration adds, and for its rollback journal."""


def _only_renumber(database: sqlite3.Connection) -> None:
    """Every file of format 1 is a valid file of format 2."""


def _create_optional_tables(database: sqlite3.Connection) -> None:
    database.execute(
        "CREATE TABLE IF NOT EXISTS cursors (name TEXT NOT NULL, session TEXT NOT NULL, seq INTEGER NOT NULL,"
        " PRIMARY KEY (name, session)) WITHOUT ROWID"
    )
    database.execute(
        "CREATE TABLE IF NOT EXISTS given_up (session TEXT NOT NULL, sender TEXT NOT NULL, outbox_id TEXT NOT NULL,"
        " n INTEGER NOT NULL, PRIMARY KEY (session, sender, outbox_id, n)) WITHOUT ROWID"
    )


STEPS: Final[tuple[MigrationStep[Callable[[sqlite3.Connection], None]], ...]] = (
    MigrationStep(1, 2, _only_renumber),
    MigrationStep(2, 3, _create_optional_tables),
)


def migrate(path: str, kind: FileKind, verify: Callable[[sqlite3.Connection], object]) -> None:
    """Bring the outbox at `path` to the format of `kind`. Does nothing unless it is an outbox of an earlier format.

    `verify` reads the uncommitted result, and raises if it is not usable. Raises `OutboxInUse`, `OutboxDiskFull`,
    `OutboxUnusable`, `OSError` or `sqlite3.Error`; the file then keeps its format and its contents.
    """
    # SQLite removes the -shm file before the -wal file, so a -shm file alone means that somebody deleted the -wal file.
    log_is_lost = os.path.exists(f"{path}-shm") and not os.path.exists(f"{path}-wal")
    with _lock_file_held(path), contextlib.closing(sqlite3.connect(path, timeout=0, isolation_level=None)) as database:
        database.execute("PRAGMA locking_mode = EXCLUSIVE")
        database.execute("PRAGMA synchronous = FULL")
        application_id, found = (
            database.execute(f"PRAGMA {name}").fetchone()[0] for name in ("application_id", "user_version")
        )
        steps = steps_between(STEPS, found, kind.format) if application_id == kind.application_id else None
        if not steps:
            return
        database.execute("BEGIN EXCLUSIVE")  # The lock stays until the connection is closed.
        database.execute("COMMIT")
        if not log_is_lost:
            Path(f"{path}-shm").unlink(missing_ok=True)  # A leftover -shm file would suggest a lost -wal file.
        _check_free_space(path)
        _check_pages(database, path)
        database.execute("PRAGMA journal_mode = DELETE")  # This merges the write-ahead log into the database file.
        database.execute("BEGIN EXCLUSIVE")  # After an error, closing the connection rolls this transaction back.
        for step in steps:
            step.apply(database)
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
    """Hold the lock that clients of formats 1 and 2 take before they open the file. Raises `OutboxInUse`."""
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
    """Raise `OutboxDiskFull` unless there is room to merge the write-ahead log into the database file.

    The file grows by at most the size of the log.
    """
    log = Path(f"{path}-wal")
    needed_bytes = TRANSACTION_BYTES + (log.stat().st_size if log.exists() else 0)
    free_bytes = shutil.disk_usage(os.path.dirname(path)).free
    if free_bytes < needed_bytes:
        text = f"migrating the outbox {path} needs {needed_bytes:,} bytes of disk space, and {free_bytes:,} are free"
        raise OutboxDiskFull(f"{text}: free some space there (the outbox is not migrated)")


def _check_pages(database: sqlite3.Connection, path: str) -> None:
    (result,) = database.execute("PRAGMA quick_check(1)").fetchone()
    if result != "ok":
        text = f"the outbox {path} is damaged: {' '.join(result.split())}"
        raise OutboxUnusable(f"{text}; restore the file, or give another one (this one is not migrated)")
