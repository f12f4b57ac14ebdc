"""The outbox file, which is an SQLite database in WAL mode, and its I/O thread.

`OutboxFile` has the schema, the lock and all SQL. Its methods block, and only one thread calls them. `OutboxOnDisk` owns that
thread and executes the commits that ``durable`` prepares. A commit is one transaction, and returns after SQLite's fsync.

    batches      id, payload: a `SavedBatch` in msgpack, crc: its crc32
    streams      one row: `SavedStreams` in msgpack
    attachments  n, app, size, crc, piece: a row has one piece of a value, so that SQLite never copies a whole value.
                 Its CRC also covers the earlier pieces.
    cursors      (name, session) -> seq: the last seq that the named reader has confirmed
    system       one row with the file's system, once that is known
    log_is_lost  no rows: the table exists only from the loss of the WAL until new streams are saved

**One process** holds the file, through a lock on its own descriptor. The lock is released when the process exits, is not
inherited by a forked child, and also excludes other SQLite programs. SQLite's own lock is not used, because the process would
lose it whenever any of its code reads the file, as for an archive of the folder. Only `close` closes a connection: if garbage
collection closed it in a forked child, the parent's WAL (``FILE-wal``) would be truncated.

**A removed file or WAL** is recreated by the next commit. A clean close takes the file out of WAL mode. So if a file is opened
in WAL mode and ``FILE-wal`` is missing, the last commits may be lost.

**Settled messages are wiped:** deleted and rewritten batches are zeroed, and a *scrub* empties the WAL within `SCRUB_S`.

A file in an earlier format is migrated when it is opened (``actors.migrations.outbox``).
"""

import asyncio
import contextlib
import ctypes
import logging
import os
import queue
import random
import sqlite3
import threading
import time
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from functools import partial

from msgspec import msgpack
from zlib_ng.zlib_ng import crc32

from trilogue.actors.protocol.errors import NewerFormat, OutboxDiskFull, OutboxInUse, OutboxUnusable, TrilogueError, counted
from trilogue.actors.protocol.limits import OUTBOX_LOCK_AGAIN_S, OUTBOX_LOCK_TRIES, Limits
from trilogue.actors.protocol.timing.backoff import retry_after_s
from trilogue.actors.runtime import system_calls
from trilogue.actors.runtime.green_threads import require_running_threads
from trilogue.actors.runtime.locks import DirectoryLock, holder_of, lock_file
from trilogue.actors.runtime.private_files import create_file
from trilogue.actors.runtime.sqlite import FileKind, OlderFormat, OtherFile, format_in_header, open_sqlite
from trilogue.actors.runtime.tasks import Timer, settle
from trilogue.client.outbox.durable import AttachmentRow, FileOutbox, OutboxCommit, OutboxContents, SavedBatch, SavedStreams

logger = logging.getLogger(__name__)

PAGE_BYTES = 16_384
CHECKPOINT_PAGES = 1024
PIECE_BYTES_MAX = 1 << 20
SCRUB_S = 4.0
"""The minimum interval between scrubs.

Frequent scrubs would hurt, because commits are slower while an emptied WAL grows again.
"""


_KIND = FileKind(
    0x74726C67,  # "trlg"
    6,
    (
        "locking_mode = EXCLUSIVE",
        f"page_size = {PAGE_BYTES}",
        "synchronous = FULL",
        "secure_delete = ON",
        f"wal_autocheckpoint = {CHECKPOINT_PAGES}",
        f"journal_size_limit = {2 * CHECKPOINT_PAGES * PAGE_BYTES}",
    ),
    (
        "CREATE TABLE streams (state BLOB NOT NULL)",
        "CREATE TABLE batches (id INTEGER PRIMARY KEY, payload BLOB NOT NULL, crc INTEGER NOT NULL)",
        "CREATE TABLE cursors (name TEXT NOT NULL, session TEXT NOT NULL, seq INTEGER NOT NULL, PRIMARY KEY (name, session))"
        " WITHOUT ROWID",
        "CREATE TABLE attachments (n INTEGER NOT NULL, app TEXT NOT NULL, size INTEGER NOT NULL, crc INTEGER NOT NULL,"
        " piece BLOB NOT NULL)",
        "CREATE TABLE system (id TEXT NOT NULL)",
    ),
    keeps_journal_mode=True,  # So that a missing WAL is noticed.
)
_CONFIRM = "INSERT INTO cursors VALUES (?, ?, ?) ON CONFLICT (name, session) DO UPDATE SET seq = max(seq, excluded.seq)"

type _FileId = tuple[int, int]  # device and inode
_open_files: dict[_FileId, int] = {}  # The pid that opened each file, so that a forked child recognizes its parent's files.


class OutboxFile:
    """An open outbox file. Only the thread that created the object may use it, but any thread may read `path`."""

    def __init__(self, path: str) -> None:
        """Open or create the outbox. Raises `OutboxInUse` or `OutboxUnusable`."""
        self.path = os.path.realpath(path)
        if os.path.isdir(self.path):
            raise OutboxUnusable(f"the outbox {self.path} is a directory: name a file, which is created if it does not exist")
        self._log = f"{self.path}-wal"
        self._pid = os.getpid()
        self._log_is_lost = False
        self._locks: list[DirectoryLock] = []  # One more for each time that the file was recreated.
        if self._open(msgpack.encode(SavedStreams())):
            try:
                self._database.execute("CREATE TABLE IF NOT EXISTS log_is_lost (yes)")
            except sqlite3.Error as error:
                self.close()
                raise _unusable(self.path, error) from error

    def load(self) -> OutboxContents:
        """Read the whole file. Raises `OutboxUnusable` if it is damaged."""
        contents = _load(self.path, self._database)
        self._log_is_lost = contents.log_is_lost
        return contents

    def commit(self, commit: OutboxCommit) -> None:
        """Apply `commit` atomically and durably.

        Raises `OutboxDiskFull` if nothing was stored; the commit can be retried. Raises `OutboxUnusable` if the outcome is
        unknown; the caller must not commit again.
        """
        self._check_path()
        execute = self._database.execute
        # The thread must reacquire the GIL after each statement, so a commit has few.
        payloads = {number: msgpack.encode(batch) for number, batch in commit.batches.items()}
        try:
            execute("BEGIN IMMEDIATE")
            if commit.delete:
                execute("DELETE FROM batches WHERE id IN (SELECT value FROM json_each(?))", (str([*commit.delete]),))
            if commit.detach:
                execute("DELETE FROM attachments WHERE n IN (SELECT value FROM json_each(?))", (str([*commit.detach]),))
            for number, payload in payloads.items():  # After the deletes, so that freed pages are reused instead of zeroed.
                execute("REPLACE INTO batches VALUES (?, ?, ?)", (number, payload, crc32(payload)))
            if commit.attachments:
                self._database.executemany("INSERT INTO attachments VALUES (?, ?, ?, ?, ?)", _pieces_of(commit.attachments))
            if commit.streams is not None:
                execute("REPLACE INTO streams (rowid, state) VALUES (1, ?)", (msgpack.encode(commit.streams),))
                if self._log_is_lost:
                    execute("DROP TABLE IF EXISTS log_is_lost")
            if commit.system is not None:
                execute("REPLACE INTO system (rowid, id) VALUES (1, ?)", (commit.system,))
            if commit.cursors:
                self._database.executemany(_CONFIRM, commit.cursors)
            execute("COMMIT")
        except (sqlite3.Error, MemoryError, OSError) as error:
            with contextlib.suppress(sqlite3.Error):
                execute("ROLLBACK")
            raise _unusable(self.path, error) from error

    def scrub(self) -> None:
        """Merge the WAL into the file and empty it, which removes the old versions of all pages. Raises `OutboxUnusable`."""
        self._check_path()
        try:
            self._database.execute("PRAGMA wal_checkpoint(TRUNCATE)").fetchall()
        except sqlite3.Error as error:
            raise _unusable(self.path, error) from error

    def _check_path(self) -> None:
        """Ensure that the file and its WAL exist at their paths, where the next process will expect them."""
        if os.getpid() != self._pid:
            raise OutboxUnusable(f"the outbox {self.path} belongs to process {self._pid}, from which this one was forked")
        try:
            if _file_id_of(self.path) != self._file_id:
                self._recreate()
            if not os.path.exists(self._log):
                self._database.execute("PRAGMA journal_mode = DELETE")  # Merges the removed WAL into the file.
                self._database.execute("PRAGMA journal_mode = WAL")
        except (sqlite3.Error, OSError) as error:
            raise _unusable(self.path, error) from error

    def _recreate(self) -> None:
        """Recreate a removed or renamed file at its original path, and switch to the copy."""
        if os.path.exists(self.path):
            text = f"the outbox {self.path} was replaced while it was in use: open a new client"
            raise OutboxUnusable(f"{text}; this client keeps sending its saved messages while its process runs")
        logger.warning("the outbox %s was removed while it was in use: recreating it", self.path)
        copy = f"{self.path}-copy"
        for rest in (copy, self._log):  # Otherwise SQLite would apply the old WAL to the new file.
            with contextlib.suppress(FileNotFoundError):
                os.unlink(rest)
        create_file(copy)
        self._database.execute("VACUUM INTO ?", (copy,))
        with open(copy, "rb") as file:
            system_calls.sync_file(file.fileno())
        os.link(copy, self.path)  # Unlike a rename, this fails if the path exists by now.
        os.unlink(copy)
        # Keep the old connection open: closing it would remove the new WAL.
        self._open(None)

    def _open(self, streams: bytes | None) -> bool:
        """Open and register the file, and return whether its WAL is lost. Only `close` may close the connection."""
        self._database, lock, log_is_lost = _opened(self.path, self._log, streams)
        self._locks.append(lock)
        self._file_id = _file_id_of(self.path)
        _open_files[self._file_id] = self._pid
        # A reference from Python would not be enough: the interpreter drops those when it exits.
        ctypes.pythonapi.Py_IncRef(ctypes.py_object(self._database))
        return log_is_lost

    def cursors(self, name: str) -> dict[str, int]:
        """Return the named reader's confirmed seq for each session. Raises `OutboxUnusable`."""
        try:
            return dict(self._database.execute("SELECT session, seq FROM cursors WHERE name = ?", (name,)))
        except sqlite3.Error as error:
            raise _unusable(self.path, error) from error

    def close(self) -> None:
        """Close the file and release its lock. The WAL is merged into the file unless the disk is full.

        Does nothing in a forked child. Raises `OutboxUnusable` if a removed file has messages and cannot be recreated.
        """
        if os.getpid() != self._pid:
            return
        try:
            if _file_id_of(self.path) != self._file_id and not self._try_recreate():
                return  # Closing the connection would remove the WAL of the file that now has this path.
            with contextlib.suppress(sqlite3.OperationalError):
                self._database.execute("PRAGMA journal_mode = DELETE")
            self._database.close()
        except (sqlite3.Error, OSError) as error:
            raise _unusable(self.path, error) from error
        finally:
            while self._locks:
                self._locks.pop().release()
        if _open_files.pop(self._file_id, None) is not None:
            ctypes.pythonapi.Py_DecRef(ctypes.py_object(self._database))

    def _try_recreate(self) -> bool:
        """Recreate the removed file, and return whether that worked. A failure is raised only if the file held messages."""
        try:
            self._recreate()
        except TrilogueError, sqlite3.Error, OSError:
            if self._database.execute("SELECT 1 FROM batches").fetchone():
                raise
            return False
        return True


def _unusable(path: str, error: Exception) -> OutboxUnusable:
    code = getattr(error, "sqlite_errorcode", None)
    if code == sqlite3.SQLITE_FULL:
        return OutboxDiskFull(f"the disk of the outbox {path} is full: free some space there")
    if code == sqlite3.SQLITE_IOERR_WRITE:
        return OutboxDiskFull(f"the disk of the outbox {path} rejects writes ({error}): check whether a quota is exhausted")
    if code == sqlite3.SQLITE_NOTADB:
        return OutboxUnusable(f"{path} is not an outbox: use another file (this one is left as it is)")
    text = f"the outbox {path} cannot be used: {type(error).__name__}: {error}"
    return OutboxUnusable(f"{text}; check its disk, or use another file (this one is left as it is)")


def _file_id_of(path: str) -> _FileId:
    """Return the device and inode of the file at `path`, or (0, 0) if it does not exist."""
    try:
        seen = os.stat(path)
    except OSError:
        return 0, 0
    return seen.st_dev, seen.st_ino


def _opened(path: str, log: str, streams: bytes | None) -> tuple[sqlite3.Connection, DirectoryLock, bool]:
    """Open and lock the file. Return the connection, the lock, and whether the file's WAL is lost.

    A missing file is created with `streams`. Pass None if the file must exist: creating it then fails a `NOT NULL` check.
    """
    parent = _open_files.get(_file_id_of(path))
    if parent is not None and parent != os.getpid():
        text = f"the outbox {path} was open in process {parent} when this one was forked from it"
        raise OutboxInUse(f"{text}: use another file, or open it in a process that is not a fork (multiprocessing: spawn)")
    for attempt in range(1, OUTBOX_LOCK_TRIES + 1):
        try:
            if _file_id_of(path) in _open_files:  # Opening it again would end the lock that names this process.
                raise BlockingIOError
            has_log = os.path.exists(log)
            database, lock = _open_current(path, streams)
            try:
                was_open = database.execute("PRAGMA journal_mode").fetchone() == ("wal",)
            except BaseException:
                database.close()
                lock.release()
                raise
            return database, lock, was_open and not has_log
        except BlockingIOError:
            pass
        except OtherFile as other:
            text = f"{path} cannot be an outbox: {other}"
            raise OutboxUnusable(f"{text}; use another file (this one is left as it is)") from None
        except NewerFormat as newer:
            raise OutboxUnusable(str(newer)) from None
        except (sqlite3.Error, OSError) as error:
            code = getattr(error, "sqlite_errorcode", None)
            if code == sqlite3.SQLITE_CANTOPEN or isinstance(error, FileNotFoundError | NotADirectoryError | PermissionError):
                is_there = os.path.isdir(os.path.dirname(path))
                remedy = "make its directory writable" if is_there else "create its directory"
                remedy = "make it writable" if os.path.exists(path) else remedy
                raise OutboxUnusable(f"cannot open the outbox {path}: {remedy}, or use another file") from error
            if code is None or code & 0xFF != sqlite3.SQLITE_BUSY:
                raise _unusable(path, error) from error
        if attempt < OUTBOX_LOCK_TRIES:
            time.sleep(OUTBOX_LOCK_AGAIN_S * random.random())
    raise OutboxInUse(f"the outbox {path} is in use by {holder_of(path)}: close it there, or use another file")


def _open_current(path: str, streams: bytes | None) -> tuple[sqlite3.Connection, DirectoryLock]:
    def connect() -> tuple[sqlite3.Connection, DirectoryLock]:
        lock = lock_file(path)
        try:
            return open_sqlite(path, _KIND, ("INSERT INTO streams VALUES (?)", (streams,)), is_locked=True), lock
        except BaseException:
            lock.release()
            raise

    # If FILE-shm exists, a program with another kind of lock may have the file open. `migrate` checks that lock. It must also
    # be the first to open a file of an earlier format, because closing that would remove its WAL.
    if not os.path.exists(path) or not (os.path.exists(f"{path}-shm") or 0 < format_in_header(path) < _KIND.format):
        with contextlib.suppress(OlderFormat):
            return connect()
    from trilogue.actors.migrations.outbox import migrate

    migrate(path, _KIND, partial(_load, path))
    return connect()


def _load(path: str, database: sqlite3.Connection) -> OutboxContents:
    try:
        (streams,) = database.execute("SELECT state FROM streams").fetchone()
        rows = database.execute("SELECT id, payload, crc FROM batches ORDER BY id")
        batches = {number: _batch_in(path, number, payload, crc) for number, payload, crc in rows}
        attachments = [*_attachments_in(database.execute("SELECT * FROM attachments ORDER BY rowid"))]
        (system,) = database.execute("SELECT id FROM system").fetchone() or ("",)
        log_is_lost = bool(database.execute("SELECT 1 FROM sqlite_master WHERE name = 'log_is_lost'").fetchone())
        return OutboxContents(msgpack.decode(streams, type=SavedStreams), batches, attachments, system, log_is_lost)
    except (sqlite3.Error, TypeError, ValueError) as error:
        raise _unusable(path, error) from error


def _batch_in(path: str, number: int, payload: bytes, crc: int) -> SavedBatch:
    if crc32(payload) != crc:
        text = f"the outbox {path} is damaged: batch {number} fails its CRC"
        raise OutboxUnusable(f"{text}; restore the file, or use another one (this one is left as it is)")
    batch = msgpack.decode(payload, type=SavedBatch)
    batch.messages.check()
    return batch


type _Piece = tuple[int, str, int, int, bytes]


def _pieces_of(attachments: Iterable[AttachmentRow]) -> Iterator[_Piece]:
    for n, group, parts in attachments:
        crc, size = 0, sum(map(len, parts))
        for piece in (part[at : at + PIECE_BYTES_MAX] for part in parts for at in range(0, len(part), PIECE_BYTES_MAX)):
            crc = crc32(piece, crc)
            yield n, group, size, crc, piece


def _attachments_in(rows: Iterable[_Piece]) -> Iterator[AttachmentRow]:
    pieces: list[bytes] = []
    crc = 0
    for n, group, size, stored_crc, piece in rows:
        if (crc := crc32(piece, crc)) != stored_crc:
            raise ValueError(f"the arguments of its call {n} fail their CRC")
        pieces.append(piece)
        if sum(map(len, pieces)) == size:
            yield AttachmentRow(n, group, pieces)
            pieces, crc = [], 0
    if pieces:
        raise ValueError("the arguments of its last call are incomplete")


class OutboxOnDisk:
    """Runs a `FileOutbox` with its I/O thread and timers. Calls `on_saved` when messages are ready to be submitted."""

    def __init__(
        self,
        limits: Limits,
        fresh_id: Callable[[], str],
        wake: Callable[[], object],
        on_saved: Callable[[], object],
        sender: str | None,
    ) -> None:
        self._loop = asyncio.get_running_loop()
        self._on_saved = on_saved
        self._tidying = Timer(lambda: self.outbox.tidy())
        self._retrying = Timer(lambda: self.outbox.retry())
        self._scrubbing = Timer(self._scrub)
        self._has_remains = True  # Whether the WAL may hold deleted messages, including those of a previous process.
        # The class is looked up here, because gevent may replace it after this module is imported.
        self._jobs: queue.SimpleQueue[Callable[[], object] | None] = queue.SimpleQueue()
        self._finished: deque[Callable[[], object]] = deque()  # The callbacks of finished jobs, for the event loop.
        self._file: OutboxFile | None = None  # Used only in the I/O thread.
        self._closing_commit: asyncio.Future[None] | None = None  # During `close`, resolves when the next commit finishes.
        self._refused_at_end = 0
        tidy_soon = partial(self._tidying.after, limits.outbox_tidy_ms / 1000)
        self.outbox = FileOutbox(limits, fresh_id, wake, self._commit, tidy_soon, sender)

    async def open(self, path: str) -> None:
        """Open the file and restore its contents. Raises `OutboxInUse` or `OutboxUnusable`."""
        require_running_threads("an outbox file")
        threading.Thread(target=self._run, name="trilogue-outbox", daemon=True).start()
        try:
            self.outbox.restore(*await self._in_thread(lambda: self._open(path)))
        except BaseException:
            with contextlib.suppress(OutboxUnusable):
                await self._end_thread()
            raise
        self._scrubbing.after(SCRUB_S)

    def move_to_running_loop(self) -> None:
        """Continue in the running event loop, because the one that has opened the file will not run again."""
        self._loop = asyncio.get_running_loop()
        for timer in (self._tidying, self._retrying, self._scrubbing):
            if timer.is_set:
                timer.stop()
                timer.after(0)
        self._loop.call_soon(self._run_finished)

    async def saved(self) -> None:
        """Wait until all messages enqueued so far are in the file. Raises `OutboxUnusable`."""
        future: asyncio.Future[None] = self._loop.create_future()
        self.outbox.when_saved(partial(_settle, future))
        await future

    async def cursors(self, name: str) -> dict[str, int]:
        """Return the named reader's confirmed seq for each session. Raises `OutboxUnusable`."""
        return await self._in_thread(lambda: self._opened.cursors(name))

    def confirm(self, name: str, session: str, seq: int) -> asyncio.Future[None]:
        """Advance the named reader's cursor to `seq`. The returned future resolves when that is durable."""
        future: asyncio.Future[None] = self._loop.create_future()
        self.outbox.confirm(name, session, seq, partial(_settle, future))
        return future

    async def close(self) -> None:
        """Flush and close the file. Raises `OutboxUnusable` if the disk has failed or is full; unsaved messages are lost."""
        outbox = self.outbox
        try:
            while not outbox.idle:
                self._closing_commit = self._loop.create_future()
                if self._retrying.is_set:
                    self._retrying.stop()
                    outbox.retry()
                outbox.tidy(is_closing=True)
                await self._closing_commit
        finally:
            self._tidying.stop()
            self._scrubbing.stop()
            await self._end_thread()
        if self._refused_at_end:
            text = f"{counted(self._refused_at_end, 'message')} could not be saved, and no copy is stored"
            raise OutboxDiskFull(f"{outbox.trouble}; {text}: send the refused messages again")

    async def _end_thread(self) -> None:
        try:
            await self._in_thread(self._close)
        finally:
            self._jobs.put(None)

    def _commit(self, commit: OutboxCommit) -> None:
        self._has_remains |= commit.streams is not None  # Each deletion and each rewrite saves the streams.
        self._submit(lambda: self._opened.commit(commit), lambda _, error: self._committed(error))
        if not self._scrubbing.is_set:
            self._scrubbing.after(SCRUB_S)

    def _scrub(self) -> None:
        """Empty the WAL to wipe deleted messages. The I/O thread does so after all earlier commits."""
        outbox = self.outbox
        if outbox.failed is not None:
            return
        if outbox.prune():
            self._scrubbing.after(SCRUB_S)
        if self._has_remains:
            self._has_remains = False
            self._submit(lambda: self._opened.scrub(), lambda _, error: self._scrubbed(error))

    def _scrubbed(self, error: BaseException | None) -> None:
        """Retry a failed scrub. The failure loses no data, because the WAL is emptied only after a successful merge."""
        if error is not None and self._closing_commit is None and self._file is not None:
            self._has_remains = True
            self._scrubbing.after(SCRUB_S)

    def _committed(self, error: BaseException | None) -> None:
        outbox = self.outbox
        if error is not None and not isinstance(error, TrilogueError):
            error = OutboxUnusable(f"the outbox {outbox.path} failed: {type(error).__name__}: {error}; check its disk")
        outbox.committed(error)
        if isinstance(error, OutboxDiskFull) and self._closing_commit is not None:
            self._refused_at_end = outbox.give_up_disk()
        elif isinstance(error, OutboxDiskFull):
            self._retrying.after(retry_after_s(outbox.disk_tries - 1))
        self._on_saved()
        if self._closing_commit is not None and not self._closing_commit.done():
            self._closing_commit.set_result(None)

    async def _in_thread[Result](self, work: Callable[[], Result]) -> Result:
        """Run `work` in the I/O thread after all earlier jobs, and return its result or raise its exception."""
        future: asyncio.Future[Result] = self._loop.create_future()
        self._submit(work, partial(_settle_if_awaited, future))
        return await future

    def _submit[Result](
        self, work: Callable[[], Result], finished: Callable[[Result | None, BaseException | None], None]
    ) -> None:
        def job() -> None:
            result = None
            failure = None
            try:
                result = work()
            except BaseException as error:
                failure = error
            self._finished.append(partial(finished, result, failure))
            with contextlib.suppress(RuntimeError):  # The loop was closed before the client, so the next one runs the callback.
                self._loop.call_soon_threadsafe(self._run_finished)

        self._jobs.put(job)

    def _run_finished(self) -> None:
        while self._finished:
            self._finished.popleft()()

    # ------------------------------------------------------------------ called in the I/O thread

    def _run(self) -> None:
        while (job := self._jobs.get()) is not None:
            job()
            del job  # It may refer to large attachments.

    def _open(self, path: str) -> tuple[str, OutboxContents]:
        self._file = OutboxFile(path)
        return self._file.path, self._file.load()

    @property
    def _opened(self) -> OutboxFile:
        assert self._file is not None
        return self._file

    def _close(self) -> None:
        file, self._file = self._file, None
        if file is not None:
            file.close()


def _settle_if_awaited[Result](future: asyncio.Future[Result], result: Result | None, error: BaseException | None) -> None:
    with contextlib.suppress(RuntimeError):  # The future's loop was closed.
        settle(future, error, result)


def _settle(future: asyncio.Future[None], error: TrilogueError | None) -> None:
    if not future.done():
        _settle_if_awaited(future, None, None if error is None else type(error)(*error.args))
        future.exception()  # Mark the exception as retrieved, since awaiting the future is optional.
