"""A store's CASPaxos acceptor, which persists its register votes in `register.db`.

It serves VOTER_SET, FOUND, PREPARE and ACCEPT requests. ``protocol.register`` defines the voting rules.

- A response is sent only after its transaction has committed. The write-ahead log is synced per commit (`synchronous=FULL`).
- The file and the acceptor's id are created in one transaction. A store whose directory was wiped therefore gets a new acceptor
  id. It cannot vote in voter sets that name the old id (``register.votes``).
- A dedicated thread accesses the file and runs all queued requests in one transaction, so the event loop never blocks.
- If a row fails its CRC or SQLite reports corruption, votes may be lost, so the acceptor never votes again (`Corrupt`).
- Once an acceptor knows of a rescue, it stops voting in the voter sets from before the rescue. It still reports the values that
  it accepted in those sets.
- If the disk is full, the transaction is rolled back and its requests are refused. Any other disk error makes the process exit,
  because the file's state is unknown after a failed sync.
"""

import asyncio
import contextlib
import sqlite3
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import Any, Final
from zlib import crc32

import msgpack

from trilogue import wire
from trilogue.actors.net.connection import Connection, Refused
from trilogue.actors.protocol.errors import Corrupt, DirectoryUnusable, WrongCluster
from trilogue.actors.protocol.format.refusals import Code
from trilogue.actors.protocol.limits import Limits
from trilogue.actors.protocol.register import votes
from trilogue.actors.protocol.register.votes import Ballot, Value, decode_voter_set, is_voter, prepare
from trilogue.actors.runtime.process import spawn
from trilogue.actors.runtime.sqlite import FileKind, OlderFormat, OtherFile, open_sqlite
from trilogue.actors.runtime.system_calls import platform_problem, sync_path
from trilogue.actors.status import AcceptorStatus

FILE: Final = "register.db"
_HEAD: Final = b"SQLite format 3\0"
_SCHEMA: Final = (
    "CREATE TABLE acceptor (id TEXT NOT NULL, cluster TEXT NOT NULL) STRICT",
    "CREATE TABLE charters (number INTEGER PRIMARY KEY, charter BLOB NOT NULL, crc INTEGER NOT NULL) STRICT",
    "CREATE TABLE cells (charter INTEGER NOT NULL, key TEXT NOT NULL, cell BLOB NOT NULL, crc INTEGER NOT NULL,"
    " PRIMARY KEY (charter, key)) STRICT, WITHOUT ROWID",
)
_KIND: Final = FileKind(0x54524C52, 1, ("synchronous = FULL",), _SCHEMA)  # "TRLR"
type _Work = Callable[[], Any]


class Acceptor:
    def __init__(
        self, path: Path, database: sqlite3.Connection, acceptor: str, voter_sets: votes.KnownVoterSets, limits: Limits
    ) -> None:
        self.id = acceptor
        self._path = path
        self._database = database
        self._voter_sets = voter_sets
        self._limits = limits
        self._thread = ThreadPoolExecutor(1, thread_name_prefix="acceptor")
        self._waiting: list[tuple[_Work, asyncio.Future[Any]]] = []
        self._busy = False
        self._over: Corrupt | Refused | None = None
        """The error that all further requests get. It is set once the acceptor is damaged or closed."""

    @classmethod
    def open(cls, directory: Path | None, *, cluster: str, fresh_acceptor: str, limits: Limits) -> Acceptor:
        """Open or create the acceptor, in memory without a `directory`. `fresh_acceptor` is a new one's id. Blocking.

        Raises `Corrupt`, `NewerFormat`, `WrongCluster` or `DirectoryUnusable`.
        """
        first_row = "INSERT INTO acceptor VALUES (?, ?)", (fresh_acceptor, cluster)
        if directory is None:
            database = open_sqlite(None, _KIND, first_row)
            return cls(Path(FILE), database, *_load(Path(FILE), database, cluster), limits)
        path = directory / FILE
        if problem := platform_problem(on_ray=False):
            raise DirectoryUnusable(problem)
        try:
            if path.exists() and path.stat().st_size and path.read_bytes()[: len(_HEAD)] != _HEAD:
                raise _corrupt(path, "it is not an SQLite file")
            database = open_sqlite(path, _KIND, first_row)
            sync_path(directory)
        except OlderFormat as older:
            raise DirectoryUnusable(f"{path} was left unchanged: {older}") from None
        except OtherFile as other:
            raise _corrupt(path, str(other)) from None
        except sqlite3.Error as error:
            raise _disk_error(path, error) from error
        except OSError as error:
            raise DirectoryUnusable(f"{path} cannot be opened ({error}): make it readable and writable") from error
        try:
            acceptor, voter_sets = _load(path, database, cluster)
        except sqlite3.Error as error:
            database.close()
            raise _disk_error(path, error) from error
        except BaseException:
            database.close()
            raise
        return cls(path, database, acceptor, voter_sets, limits)

    @property
    def voter_set(self) -> votes.VoterSet | None:
        return self._voter_sets.newest

    @property
    def damage(self) -> str:
        return str(self._over) if isinstance(self._over, Corrupt) else ""

    def status(self) -> AcceptorStatus:
        newest = self._voter_sets.newest
        return {
            "acceptor": self.id,
            "charter": newest.number if newest is not None else 0,
            "acceptors": sorted(newest.acceptors) if newest is not None else [],
            "member": is_voter(newest, self.id),
        }

    def close(self) -> None:
        """Finish the running transaction, refuse all other requests, and close the file. Blocking."""
        self._over = Refused(Code.UNAVAILABLE, "this store is shutting down: try again when it is back")
        self._thread.shutdown()
        self._database.close()

    # ------------------------------------------------------------------ requests

    def serve(self, connection: Connection, request: wire.RegisterRequest) -> None:
        """Serve a request in the background. Raises `ProtocolError` immediately if it is invalid."""
        work = self._work(request)

        async def answer() -> None:
            try:
                connection.reply(request.id, await self._do(work))
            except Corrupt as error:
                connection.refuse(request.id, Code.CORRUPT, str(error))
            except Refused as error:
                connection.refuse(request.id, error.code, error.text)

        spawn(answer(), "answer of the acceptor")

    async def answer(self, request: wire.RegisterRequest) -> Any:
        """Execute a request and return the response. Raises `ProtocolError`, `Refused` or `Corrupt`."""
        return await self._do(self._work(request))

    def _work(self, request: wire.RegisterRequest) -> _Work:
        """Validate a request, and return the function that executes it in the acceptor's thread."""
        match request:
            case wire.VoterSet(number):
                return partial(self._voter_set, number)
            case wire.Found(number, acceptors):
                return partial(self._found, votes.voter_set_from(number, acceptors))
            case wire.Prepare(number, key, n, proposer):
                return partial(self._prepare, number, votes.check_key(key), votes.ballot_from(n, proposer))
            case wire.Accept(number, key, n, proposer, fields):
                value = votes.value_from(fields, self._limits.register_data_bytes_max)
                return partial(self._accept, number, votes.check_key(key), votes.ballot_from(n, proposer), value)

    async def _do(self, work: _Work) -> Any:
        if self._over is not None:
            raise self._over
        future: asyncio.Future[Any] = asyncio.get_running_loop().create_future()
        self._waiting.append((work, future))
        if not self._busy:
            self._busy = True
            spawn(self._drain(), "acceptor")
        return await future

    async def _drain(self) -> None:
        """Run all queued requests in one transaction, and repeat until the queue is empty."""
        try:
            while self._waiting:
                jobs = self._waiting
                self._waiting = []
                results: list[Any] = [self._over for _ in jobs]
                if self._over is None:
                    works = [work for work, _ in jobs]
                    results = await asyncio.get_running_loop().run_in_executor(self._thread, self._commit, works)
                for (_, future), result in zip(jobs, results, strict=True):
                    if future.done():
                        continue
                    if isinstance(result, Exception):
                        future.set_exception(result)
                    else:
                        future.set_result(result)
        finally:
            self._busy = False

    # ------------------------------------------------------------------ in the thread

    def _commit(self, works: list[_Work]) -> list[Any]:
        """Run `works` in one transaction and return the result or refusal of each."""
        results: list[Any] = []
        learned: list[votes.VoterSet] = []
        self._learned = learned
        try:
            self._database.execute("BEGIN IMMEDIATE")
            for work in works:
                try:
                    results.append(work())
                except Refused as refusal:
                    results.append(refusal)
            self._database.execute("COMMIT")
        except (sqlite3.Error, Corrupt) as error:
            with contextlib.suppress(sqlite3.Error):
                self._database.execute("ROLLBACK")
            if isinstance(error, sqlite3.Error) and error.sqlite_errorcode & 0xFF == sqlite3.SQLITE_FULL:
                text = f"the disk of {self._path} is full: the request was not stored; free some space"
                return [Refused(Code.FULL, text) for _ in works]
            if isinstance(error, sqlite3.Error) and error.sqlite_errorcode & 0xFF in _DAMAGE:
                error = _corrupt(self._path, str(error))
            if isinstance(error, Corrupt):
                self._over = error
                return [error for _ in works]
            raise
        for voter_set in learned:
            self._voter_sets.learn(voter_set)
        return results

    def _voter_set(self, number: int) -> list[Any]:
        voter_set = self._voter_sets.get(number) if number else self._voter_sets.newest
        return [self.id, voter_set.number, voter_set.acceptors] if voter_set is not None else [self.id, 0, {}]

    def _found(self, voter_set: votes.VoterSet) -> None:
        known = self._known(voter_set.number)
        if known is not None and known != voter_set:
            raise Refused(Code.CANNOT_TELL, f"voter set {voter_set.number} was founded by other acceptors: fetch it again")
        if known is None:
            data = votes.encode_voter_set(voter_set)
            self._database.execute("INSERT INTO charters VALUES (?, ?, ?)", (voter_set.number, data, crc32(data)))
            self._learned.append(voter_set)

    def _known(self, number: int) -> votes.VoterSet | None:
        return self._voter_sets.get(number) or next((c for c in self._learned if c.number == number), None)

    def _prepare(self, number: int, key: str, ballot: Ballot) -> list[Any]:
        if ballot != votes.NO_BALLOT:
            self._check_era(number)
        cell, vote = prepare(self._cell(number, key), ballot)
        self._keep(number, key, cell)
        return [vote.ok, list(vote.promised), list(vote.accepted), None if vote.value is None else list(vote.value)]

    def _accept(self, number: int, key: str, ballot: Ballot, value: Value) -> list[Any]:
        self._check_era(number)
        cell, vote = votes.accept(self._cell(number, key), ballot, value)
        self._keep(number, key, cell)
        return [vote.ok, list(vote.promised)]

    def _check_era(self, number: int) -> None:
        known = [c for c in (self._voter_sets.newest, *self._learned) if c is not None]
        newest = max(known, key=lambda voter_set: voter_set.number, default=None)
        if votes.is_retired_era(number, newest):
            raise Refused(Code.DEPOSED, f"voter set {number} is disabled: a rescue has replaced it")

    def _cell(self, number: int, key: str) -> votes.AcceptorCell:
        if not is_voter(self._known(number), self.id):
            raise Refused(Code.CANNOT_TELL, f"this acceptor does not vote in voter set {number}: it may be new or wiped")
        row = self._database.execute("SELECT cell, crc FROM cells WHERE charter = ? AND key = ?", (number, key)).fetchone()
        return votes.EMPTY if row is None else _cell_from(self._path, number, key, *row)

    def _keep(self, number: int, key: str, cell: votes.AcceptorCell | None) -> None:
        if cell is not None:
            data = msgpack.packb([number, key, *cell], use_bin_type=True)
            self._database.execute("INSERT OR REPLACE INTO cells VALUES (?, ?, ?, ?)", (number, key, data, crc32(data)))


_DAMAGE: Final = frozenset((sqlite3.SQLITE_CORRUPT, sqlite3.SQLITE_NOTADB))


def set_aside(directory: Path) -> None:
    """Rename a damaged acceptor's files so that a new acceptor can be created."""
    for path in directory.glob(f"{FILE}*"):
        if ".damaged" not in path.name:
            path.rename(path.with_name(f"{path.name}.damaged-{int(path.stat().st_mtime)}"))


def _load(path: Path, database: sqlite3.Connection, cluster: str) -> tuple[str, votes.KnownVoterSets]:
    checks = database.execute("PRAGMA quick_check(1)").fetchall()
    if checks != [("ok",)]:
        (problem,), *_ = checks
        raise _corrupt(path, str(problem))
    rows = database.execute("SELECT id, cluster FROM acceptor").fetchall()
    if len(rows) != 1:
        raise _corrupt(path, f"it names {len(rows)} acceptors")
    [(acceptor_id, own_cluster)] = rows
    if own_cluster != cluster:
        raise WrongCluster(f"{path} belongs to cluster {own_cluster}, not to {cluster}: give this cluster another directory")
    voter_sets = votes.KnownVoterSets()
    for number, data, crc in database.execute("SELECT number, charter, crc FROM charters ORDER BY number"):
        voter_set = decode_voter_set(data) if crc32(data) == crc else None
        if voter_set is None or voter_set.number != number:
            raise _corrupt(path, f"voter set {number} fails its check")
        voter_sets.learn(voter_set)
    for number, key, data, crc in database.execute("SELECT charter, key, cell, crc FROM cells"):
        _cell_from(path, number, key, data, crc)
    return acceptor_id, voter_sets


def _cell_from(path: Path, number: int, key: str, data: bytes, crc: int) -> votes.AcceptorCell:
    try:
        if crc32(data) == crc:
            match msgpack.unpackb(data, use_list=True, raw=False):
                case [named, name, promised, accepted, value] if (named, name) == (number, key):
                    return votes.AcceptorCell(Ballot(*promised), Ballot(*accepted), None if value is None else Value(*value))
    except ValueError, TypeError:
        pass
    raise _corrupt(path, f"the row for key {key!r} of voter set {number} fails its check")


def _corrupt(path: Path, what: str) -> Corrupt:
    return Corrupt(f"{path} is damaged: {what}; the other voters of the metadata quorum still have its data")


def _disk_error(path: Path, error: sqlite3.Error) -> Corrupt | DirectoryUnusable:
    code = getattr(error, "sqlite_errorcode", sqlite3.SQLITE_ERROR) & 0xFF
    if code in _DAMAGE:
        return _corrupt(path, str(error))
    if code == sqlite3.SQLITE_FULL:
        return DirectoryUnusable(f"{path} has no space for the metadata quorum's votes: free some, or give another directory")
    return DirectoryUnusable(f"{path} cannot be used ({error}): make it readable and writable")
