"""The Redis storage backend. Each segment is a Redis string with the same bytes as a journal file.

A store has these keys, all in one hash slot:

    trilogue:{CLUSTER/NAME}             hash: `identity` (as in `store.json`), `owner`, `segments` (their count), `changes`
                                        (the number of appends and truncations)
    trilogue:{CLUSTER/NAME}:STORE:1 …   the segments. STORE is the store's UUID, so another store's old segments are never used

- Each write is one atomic script. The script succeeds only if the caller owns the log, and the log ends where the caller
  expects. A process that opens a log becomes its owner and locks out the former owner.
- A write returns once it is on the server's disk, because the server syncs before it responds. The sync settings can change at
  any time, so they are read with every write. If the URL asks for N replicas, WAITAOF also waits until N replicas have synced
  the write.
- If a script is refused because the server is out of memory, it is repeated beyond the server's limit, as far as the reserve
  allows. After that, the store still serves reads (`JournalFull`). Any other failure stops all writes (`JournalBroken`).
- The server is checked every second. The process exits if the server was flushed, restored or made less durable, or if another
  process took ownership. The check uses each of the store's connections, so that the server does not close any of them as idle.
- A server that has less than its `Witness` was restored from a backup, or was a lagging replica. A missing witness counts as a
  loss too. The store then saves `next_incarnation` in its identity.
"""

import contextlib
import json
import logging
import os
import threading
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any, Final, NamedTuple

from zlib_ng.zlib_ng import crc32

from trilogue.actors.config import Credentials
from trilogue.actors.journal.identity import encode_identity, unusable
from trilogue.actors.journal.media import redis_server
from trilogue.actors.journal.media.redis_address import WITNESS, RedisAddress, RedisClusterNode
from trilogue.actors.journal.media.redis_server import Command, RedisErrorReply, Word, is_synced
from trilogue.actors.journal.medium import Buffer, Identity, JournalBroken, JournalFull, MemoryDraft
from trilogue.actors.protocol.errors import Corrupt, ServerUnusable, Unavailable
from trilogue.actors.protocol.limits import DEFAULT_LIMITS, Limits
from trilogue.actors.runtime import system_calls
from trilogue.actors.runtime.private_files import private
from trilogue.actors.runtime.system_calls import sync_path
from trilogue.actors.status import MediumStatus

logger = logging.getLogger(__name__)

WITNESS_FORMAT: Final = 1
ID_CHARACTERS: Final = 12
_ENDS: Final = "the store exits, and reads its server again when it restarts"

# Each script takes the store's hash as its first key and the owner as its first argument, and returns 1 or a refusal reason.
# Opening and compaction must also work on a full server, so their scripts carry the `allow-oom` flag.
_ALLOWED_WHEN_FULL: Final = "#!lua flags=allow-oom\n"
_CHECK_OWNER: Final = """
local head = redis.call('HMGET', KEYS[1], 'owner', 'changes', 'segments')
if not head[1] then return 'its keys are gone' end
if head[1] ~= ARGV[1] then return 'another process has taken this store' end
"""

CLAIM: Final = f"""{_ALLOWED_WHEN_FULL}
if (redis.call('HGET', KEYS[1], 'owner') or '') ~= ARGV[2] then return 'another process is opening this store' end
redis.call('HSET', KEYS[1], 'owner', ARGV[1])
redis.call('HSETNX', KEYS[1], 'changes', '0')
redis.call('HSETNX', KEYS[1], 'segments', '0')
return 1
"""
"""ARGV: new owner, expected current owner"""

IDENTIFY: Final = f"""{_ALLOWED_WHEN_FULL}{_CHECK_OWNER}
redis.call('HSET', KEYS[1], 'identity', ARGV[2])
return 1
"""

APPEND: Final = f"""{_CHECK_OWNER}
if head[2] ~= ARGV[2] or redis.call('STRLEN', KEYS[2]) ~= tonumber(ARGV[3]) then
    return 'its log does not end where this process left it'
end
redis.call('APPEND', KEYS[2], ARGV[6])
redis.call('HSET', KEYS[1], 'changes', ARGV[4], 'segments', ARGV[5])
return 1
"""
"""ARGV: owner, expected `changes`, expected segment size, new `changes`, new `segments`, data"""

CUT: Final = f"""{_ALLOWED_WHEN_FULL}{_CHECK_OWNER}
redis.call('SET', KEYS[2], redis.call('GETRANGE', KEYS[2], 0, ARGV[3] - 1))
redis.call('HSET', KEYS[1], 'changes', ARGV[2])
return 1
"""

DROP_LAST: Final = f"""{_ALLOWED_WHEN_FULL}{_CHECK_OWNER}
redis.call('SET', KEYS[2], '')
redis.call('HSET', KEYS[1], 'segments', ARGV[2])
return 1
"""
"""ARGV: owner, new `segments`. The key stays, because a store's user has no right to delete."""

REPLACE: Final = f"""{_ALLOWED_WHEN_FULL}{_CHECK_OWNER}
if tonumber(head[3]) <= tonumber(ARGV[2]) then return 'this segment may still grow' end
redis.call('SET', KEYS[2], ARGV[3])
return 1
"""


def store_key(cluster: str, name: str) -> str:
    return f"trilogue:{{{cluster[:ID_CHARACTERS]}/{name}}}"


def _key_of_segment(key: str, store: str, segment: int) -> str:
    return f"{key}:{store[:ID_CHARACTERS]}:{segment}"


def _store_in(identity: bytes | None) -> str:
    """Return the store's UUID in a stored identity, or "" if that is missing or damaged."""
    try:
        return str(json.loads(identity or b"{}")["store"])
    except ValueError, TypeError, KeyError:
        return ""


class Witness(NamedTuple):
    """A record, kept in the store's own directory, of what the Redis server has acknowledged.

    While the store is writing, the witness lags by about a second. If the process exits because of a server problem, it first
    updates and syncs the witness.

    The witness states that the server had executed `changes` writes, and that the log's owner was then one of `owners`. A
    server with fewer writes or another owner may have lost data. This check is enough, because an owner stops writing at its
    first failure. `nodes` lists the Redis Cluster's nodes, which are tried if the node in the URL is gone.
    """

    store: str
    incarnation: int
    owners: tuple[str, ...]
    changes: int
    nodes: tuple[RedisClusterNode, ...] = ()


def read_witness(directory: Path) -> Witness | None:
    try:
        line, _, crc = (directory / WITNESS).read_bytes().rpartition(b"\n")
        if int(crc, 16) != crc32(line):
            return None
        stored = json.loads(line)
        if stored.get("format", 1) != WITNESS_FORMAT:
            return None
        return Witness(
            str(stored["store"]),
            int(stored["incarnation"]),
            tuple(map(str, stored["owners"])),
            int(stored["changes"]),
            tuple(RedisClusterNode(str(name), str(host), int(port)) for name, host, port in stored["nodes"]),
        )
    except OSError, ValueError, KeyError, TypeError, AttributeError:
        return None


def write_witness(directory: Path, witness: Witness, *, durably: bool) -> None:
    line = json.dumps({"format": WITNESS_FORMAT, **witness._asdict()}).encode()
    temporary = directory / f"{WITNESS}.tmp"
    with open(temporary, "wb", opener=private) as file:
        file.write(b"%b\n%08x" % (line, crc32(line)))
        if durably:
            file.flush()
            system_calls.sync_file(file.fileno())
    os.rename(temporary, directory / WITNESS)
    if durably:
        sync_path(directory)


class RedisMedium:
    def __init__(
        self,
        address: RedisAddress,
        credentials: Credentials,
        directory: Path,
        cluster: str,
        name: str,
        limits: Limits = DEFAULT_LIMITS,
        *,
        owner: str = "",
        jump: int = 0,
    ) -> None:
        """Connect to the server. Raises `ServerUnusable` if it is unreachable or not configured for durability.

        `owner` is a UUID for this process. `jump` is a random number that is added to the incarnation if the witness is lost,
        to avoid reusing an earlier incarnation. A caller that only reads needs neither argument.
        """
        self.name = address.shown
        self.directory = directory
        self.segment_bytes = limits.redis_segment_bytes
        self.capacity = 0
        self.next_incarnation = 0
        self.is_remote = True
        self._address = address
        self._timeout_ms = limits.redis_timeout_ms
        self._owner = owner
        self._jump = jump
        self._key = store_key(cluster, name)
        self._identity: Identity | None = None  # After a possible data loss, None until the incarnation has been raised.
        self._segment = self._changes = 0
        self._witness = read_witness(directory)
        self._store = self._witness.store if self._witness is not None else ""  # The store's UUID.
        self._witnessing = threading.Lock()
        self._owes_rewrite = False
        self._appending = threading.RLock()  # Held during each append or truncation.
        self._stopped: JournalBroken | None = None
        self._changes_seen = 0
        known = self._witness.nodes if self._witness is not None else ()
        reach = address, credentials, self._key.encode(), limits.redis_timeout_ms
        self._server = redis_server.CheckedRedisServer.reach(*reach, known=known, opening=bool(owner))
        self._reads = _Reads(self._server, reach)
        self.reserve: redis_server.RedisReserve | None = None

    def keep_reserve(self) -> None:
        """Allow appends beyond the server's `maxmemory`."""
        self.reserve = redis_server.RedisReserve()
        self.reserve.note(self._server.promise)

    # ------------------------------------------------------------------ the identity

    def read_identity(self) -> bytes | None:
        stored: bytes | None = self._reads.ask("HGET", self._key, "identity")
        self._store = _store_in(stored) or self._store
        return stored

    def lock(self, known: Identity | None) -> None:
        """Become the log's owner. Raises `ServerUnusable` if another process competes, or no write fits or is durable."""
        owner, changes = (word.decode() if word else "" for word in self._reads.ask("HMGET", self._key, "owner", "changes"))
        if known is not None and known.incarnation:
            self._compare(known, owner, int(changes or 0))
        elif not self._server.promise.has_room:
            raise ServerUnusable(str(self._full()))
        try:
            response, problem = self._run(self._server.link, CLAIM, "", owner)
        except redis_server.RedisConnectionLost as lost:
            raise ServerUnusable(str(lost)) from None
        if isinstance(response, RedisErrorReply):
            raise ServerUnusable(f"{self.name} refuses to write: {response.text}")
        if response != 1:
            raise ServerUnusable(f"{self.name}: {_text(response)}: wait, or stop the other process")
        if problem:
            raise ServerUnusable(problem)
        changes, segments = self._reads.ask("HMGET", self._key, "changes", "segments")
        self._changes = int(changes)
        self._segment = int(segments)
        self._identity = known if not self.next_incarnation else None

    def _compare(self, known: Identity, owner: str, changes: int) -> None:
        """Compare the server's state with the witness, and set `next_incarnation` if the server may have lost data.

        On a mismatch, the witness file's list of owners is cleared. The comparison then fails after every restart, until the
        store has raised its incarnation.
        """
        witness = self._witness
        if witness is None or witness.store != known.store:
            self.next_incarnation = known.incarnation + 1 + self._jump
            return
        if witness.incarnation == known.incarnation and owner in witness.owners and changes >= witness.changes:
            witness = witness._replace(owners=(owner, self._owner))
        else:
            self.next_incarnation = max(known.incarnation, witness.incarnation) + 1
            witness = witness._replace(owners=())
        self._write_witness(witness)

    def write_identity(self, identity: Identity) -> None:
        self._change(IDENTIFY, "", encode_identity(identity))
        self._store = identity.store
        self._identity = identity
        self._write_witness(self._known())

    def _write_witness(self, witness: Witness) -> None:
        try:
            write_witness(self.directory, witness, durably=True)
        except OSError as error:
            raise unusable(self.directory, error) from error

    def _known(self) -> Witness:
        assert self._identity is not None
        nodes = self._reads.server.nodes
        return Witness(self._identity.store, self._identity.incarnation, (self._owner,), self._changes, nodes)

    # ------------------------------------------------------------------ reading

    def segments(self) -> list[int]:
        return list(range(1, int(self._reads.ask("HGET", self._key, "segments") or 0) + 1))

    def sync(self, segment: int) -> int:
        size = int(self._reads.ask("STRLEN", self._segment_key(segment)))
        if not size:
            raise self.damaged(segment, 0, "it is missing")
        return size

    def read(self, segment: int, offset: int, size: int, *, cached: bool = True) -> bytes:
        if not size:
            return b""
        data: bytes = self._reads.ask("GETRANGE", self._segment_key(segment), offset, offset + size - 1)
        if len(data) != size:
            raise self.damaged(segment, offset + len(data), "it ends here")
        return data

    def damaged(self, segment: int, offset: int, what: str) -> Corrupt:
        where = f"segment {segment}" if segment else "the identity"
        return Corrupt(
            f"{where} of {self._key} on {self.name} is damaged at byte {offset}: {what}; it is backfilled from other stores"
        )

    def _segment_key(self, segment: int) -> str:
        return _key_of_segment(self._key, self._store, segment)

    # ------------------------------------------------------------------ writing

    def resume(self, segment: int, end: int, *, cut: bool) -> None:
        """Truncate the segment at `end` if it is longer. Raises `JournalFull` if the server is out of memory."""
        if self.sync(segment) != end:
            with self._appending:
                self._change(CUT, self._segment_key(segment), self._changes + 1, end)
                self._changes += 1
        self.capacity = max(end, self.segment_bytes)
        if self.reserve is None and not self._server.promise.has_room:
            raise self._full()

    def empty(self) -> None:
        """Discard the whole log, so that it can be written again. Raises `JournalBroken`."""
        while self._segment:
            self._change(DROP_LAST, self._segment_key(self._segment), self._segment - 1)
            self._segment -= 1

    def append(self, segment: int, offset: int, buffers: Sequence[Buffer], total: int, following: int = 0) -> None:
        """Append with one round trip to the server, and then wait for its replicas if the URL names any."""
        with self._appending:
            changes = self._changes + 1
            key = self._segment_key(segment)
            arguments = self._changes, offset, changes, segment, b"".join(buffers)
            try:
                self._change(APPEND, key, *arguments)
            except JournalFull:
                if self.reserve is None or not self.reserve.take(total):
                    raise
                self._change(_ALLOWED_WHEN_FULL + APPEND, key, *arguments)
            self._changes = changes
            if segment != self._segment:
                self._segment = segment
                self.capacity = max(self.segment_bytes, total + following)

    def _change(self, script: str, segment_key: str, *arguments: Word) -> None:
        """Run a script on the append connection. Raises `JournalFull` or `JournalBroken`."""
        if self._stopped is not None:
            raise JournalBroken(*self._stopped.args)
        try:
            response, problem = self._run(self._server.link, script, segment_key, *arguments)
        except redis_server.RedisConnectionLost as lost:
            raise self._stop(str(lost)) from None
        if isinstance(response, RedisErrorReply) and response.code == "OOM":
            raise self._full()
        if response != 1:
            raise self._stop(f"{self.name}: {_text(response)}")
        if problem:
            raise self._stop(problem)

    def _run(self, link: redis_server.RedisConnection, script: str, segment_key: str, *arguments: Word) -> tuple[Any, str]:
        """Run a script. Return its response, and why its write may not be durable, or "". Raises `RedisConnectionLost`."""
        keys = (self._key, segment_key) if segment_key else (self._key,)
        commands: list[Command] = [("EVAL", script, len(keys), *keys, self._owner, *arguments), redis_server.GET_SYNC_SETTINGS]
        replicas = self._address.replicas
        wait_ms = self._timeout_ms * 3 // 4  # This is shorter than the connection's timeout.
        if self._server.promise.waits and not replicas:
            commands.append(("WAITAOF", 1, 0, wait_ms))
        response, settings, *waited = link.ask_all(commands)
        if problem := redis_server.sync_problem(settings):
            return response, redis_server.not_durable_message(self._address, problem)
        if replicas and response == 1:
            waited.append(link.wait_for_disks(replicas, wait_ms / 1000))
        for disks in waited:
            if isinstance(disks, RedisErrorReply):
                return response, f"{self.name}: {disks.text}"
            if not is_synced(disks, replicas):
                return response, f"{self.name}: its disk or its replicas' have not confirmed in time: {disks}"
        return response, ""

    def _full(self) -> JournalFull:
        return JournalFull(f"{self.name} is out of memory: give it more (maxmemory), then start the store again")

    def _stop(self, reason: str) -> JournalBroken:
        """Stop writing permanently. Wait for any append in flight, then save `witness.json`. Thread-safe."""
        with self._appending:
            stopped = self._stopped = self._stopped or JournalBroken(f"{reason}; {_ENDS}")
            if self._identity is not None:
                try:
                    with self._witnessing:
                        write_witness(self.directory, self._known(), durably=True)
                except OSError as error:
                    logger.error("cannot write the Redis witness file: %s", error)
            return stopped

    def draft(self, segment: int) -> MemoryDraft:
        """Start a new version of the segment in memory. It is sent to the server in one atomic write."""
        return MemoryDraft(self, segment, self._replace)

    def _replace(self, segment: int, data: bytearray) -> None:
        try:
            with self._reads.connection() as link:
                response, problem = self._run(link, REPLACE, self._segment_key(segment), segment, bytes(data))
        except redis_server.RedisConnectionLost as lost:
            raise self._stop(str(lost)) from None
        if response != 1:
            raise Unavailable(f"{self.name}: {_text(response)}: it will be retried")
        if problem:
            raise self._stop(problem)

    def discard_replaced(self) -> None:
        """Have the server rewrite its append-only file, which still has every earlier write. The next check asks for that."""
        self._owes_rewrite = True

    def _ask_for_rewrite(self) -> None:
        self._owes_rewrite = False
        with self._reads.connection() as link:
            response = link.ask("BGREWRITEAOF")
        if not isinstance(response, RedisErrorReply):
            return
        if "in progress" in response.text:  # That rewrite may have begun before the erasure.
            self._owes_rewrite = True
        else:
            logger.warning("%s keeps erased text in its append-only file: allow BGREWRITEAOF (%s)", self.name, response.text)

    # ------------------------------------------------------------------ monitoring the server

    def reason_to_end(self, full: bool) -> str:
        """Check the server and update `witness.json`. If the process must restart, stop all writes and return why."""
        reason = self._reason_to_end(full)
        if reason:
            self._stop(reason)
            return reason
        with self._witnessing:  # The lock keeps older `Witness` data from overwriting newer data.
            witness = self._known()
            try:
                if witness != self._witness:
                    write_witness(self.directory, witness, durably=False)
                    self._witness = witness
            except OSError as error:
                logger.warning("cannot write the Redis witness file: %s; will retry", error)
        return ""

    def _reason_to_end(self, full: bool) -> str:
        try:
            owner = self._reads.ask("HGET", self._key, "owner")
            self._reads.recheck()
            self._keep_alive()
            if self._owes_rewrite:
                self._ask_for_rewrite()
        except (Unavailable, ServerUnusable, redis_server.RedisConnectionLost) as error:
            return str(error)
        if self.reserve is not None:
            self.reserve.note(self._reads.server.promise)
        if owner is None:
            return f"{self.name} was emptied: the data stored there is lost"
        if owner.decode(errors="replace") != self._owner:
            return f"{self.name}: another process has taken this store"
        if full and self._reads.server.promise.has_room:
            return f"{self.name} has room again: the journal is reopened"
        return ""

    def _keep_alive(self) -> None:
        """Ping the append connection if it was idle, to prevent an idle timeout. Raises `RedisConnectionLost`."""
        with self._appending:
            if self._changes == self._changes_seen and self._stopped is None:
                self._server.link.ask("PING")
            self._changes_seen = self._changes

    def status(self) -> MediumStatus:
        promise = self._reads.server.promise
        return {
            "url": self._address.url,
            "server": promise.version,
            "waits_for": f"WAITAOF 1 {self._address.replicas}" if promise.waits else "appendfsync always",
            "bytes_free": promise.bytes_free,
        }

    def close(self) -> None:
        self._server.link.close()
        self._reads.close()


class _Reads:
    """The thread-safe connection for everything except appends. If it is lost, the next request reconnects."""

    def __init__(self, server: redis_server.CheckedRedisServer, reach: tuple[RedisAddress, Credentials, bytes, int]) -> None:
        """The caller must have just checked the settings of `server`, using another connection."""
        self.server = server
        self._reach = reach
        self._address, *_ = reach
        self._open = False
        self._asking = threading.Lock()

    def ask(self, *command: Word) -> Any:
        """Send one command and return its response. Raises `Unavailable`."""
        with self._asking:
            try:
                response = self._reached().link.ask(*command)
            except redis_server.RedisConnectionLost as lost:
                raise Unavailable(f"{lost}: try again") from None
        if isinstance(response, RedisErrorReply):
            raise Unavailable(f"{self._address.shown}: {response.text}: try again")
        return response

    @contextlib.contextmanager
    def connection(self) -> Iterator[redis_server.RedisConnection]:
        """Lend the connection for several commands. Raises `Unavailable` before the block if the server does not respond."""
        self.ask("PING")
        with self._asking:
            yield self.server.link

    def recheck(self) -> None:
        """Check the server again. Raises `ServerUnusable`, `Unavailable` or `RedisConnectionLost`."""
        with self._asking:
            self._reached().recheck()

    def close(self) -> None:
        with self._asking:
            if self._open:
                self.server.link.close()

    def _reached(self) -> redis_server.CheckedRedisServer:
        if not self._open or self.server.link.lost:
            self._open = False
            try:
                self.server = redis_server.CheckedRedisServer.reach(*self._reach, known=self.server.nodes)
            except ServerUnusable as error:
                raise Unavailable(f"{error}: try again") from None
            self._open = True
        return self.server


def _text(response: object) -> str:
    if isinstance(response, RedisErrorReply):
        return response.text
    return response.decode(errors="replace") if isinstance(response, bytes) else str(response)


# ---------------------------------------------------------------------- without opening a log


class UnusableStoreWatcher:
    """Polls the Redis data of a store that could not be opened, until an operator removes or replaces that data. Read-only.

    The store must be reopened once the identity or the owner on the server changes. Restoring a backup changes the owner.
    """

    needs_polling = True

    def __init__(
        self, address: RedisAddress, credentials: Credentials, directory: Path, cluster: str, name: str, limits: Limits
    ) -> None:
        witness = read_witness(directory)
        self._known = witness.nodes if witness is not None else ()
        self._key = store_key(cluster, name)
        self._name = name
        self._address = address
        self._reach = address, credentials, self._key.encode(), limits.redis_timeout_ms
        self._server: redis_server.CheckedRedisServer | None = None
        self._seen: Any = None

    def reason_to_end(self) -> str:
        """Return why the store must be reopened, or "" if nothing changed or the server is unreachable. Blocking."""
        try:
            if self._server is None:
                self._server = redis_server.CheckedRedisServer.reach(*self._reach, known=self._known)
            there = self._server.link.ask("HMGET", self._key, "identity", "owner")
        except redis_server.RedisConnectionLost, ServerUnusable:
            there = None
        if there is None or isinstance(there, RedisErrorReply):
            self.close()
            return ""
        identity, _ = there
        if identity is None:
            return f"the keys of {self._name} were removed from {self._address.shown}: it is a new store"
        if self._seen is not None and there != self._seen:
            return f"{self._address.shown} has different data for {self._name}: the store is reopened"
        self._seen = there
        return ""

    def close(self) -> None:
        if self._server is not None:
            self._server.link.close()
            self._server = None


def check_server(address: RedisAddress, credentials: Credentials, cluster: str, name: str) -> None:
    """Raise `ServerUnusable` unless the server for the store `name` is reachable and configured for durability."""
    timeout_ms = DEFAULT_LIMITS.redis_timeout_ms
    server = redis_server.CheckedRedisServer.reach(address, credentials, store_key(cluster, name).encode(), timeout_ms)
    with contextlib.closing(server.link):
        try:
            redis_server.check_replicas(server.link, credentials, timeout_ms)
        except redis_server.RedisConnectionLost as lost:
            raise ServerUnusable(str(lost)) from None
