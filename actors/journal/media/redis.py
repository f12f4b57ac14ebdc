"""A log on a Redis server: a segment is a string with the same bytes as a journal file.

A store has these keys, all in one hash slot:

    trilogue:{CLUSTER/NAME}             hash: `identity` (as `store.json`), `owner`, `segments` (how many there are), `changes`
                                        (how often the log has grown or was cut)
    trilogue:{CLUSTER/NAME}:STORE:1 …   the segments. STORE is the store's UUID: so old segments of another store are never used

1. Each change is one script, which does all or nothing. It writes only for the owner, and only if the log ends where the owner
   left it. A process that opens a log becomes its owner; the former owner cannot write any more.
2. A change returns when it is on the server's disk: the server syncs before it responds. Its sync settings are read with each
   change, because they can be changed at any time. WAITAOF waits for the disks of as many replicas as the URL names.
3. If the script did nothing because the server is out of memory, the store still answers reads (`JournalFull`). After any other
   failure, nothing is written any more (`JournalBroken`).
4. The server is checked every second. If it was emptied, restored, taken by another process, or set to promise less, the
   process ends. This uses each connection, so that none is cut for being idle.
5. `witness.json` in the store's directory says what the server has confirmed (`Witness`). If the server does not have that any
   more, it was restored from a backup, or is a replica that lacked the end. Then, and without a witness, the store cannot tell
   what it held: `next_incarnation` is set until an identity with that incarnation was written.
"""

from __future__ import annotations

import contextlib
import json
import logging
import os
import threading
from collections.abc import Sequence
from pathlib import Path
from typing import Any, Final, NamedTuple
from zlib import crc32

from trilogue.actors.config import Credentials
from trilogue.actors.journal.identity import encode_identity, unusable
from trilogue.actors.journal.media.files import sync_directory
from trilogue.actors.journal.media.memory import MemoryDraft
from trilogue.actors.journal.media.redis_place import WITNESS, Node, RedisPlace
from trilogue.actors.journal.media.redis_server import (
    GET_SYNC_SETTINGS,
    Command,
    LinkLost,
    Refusal,
    Server,
    Word,
    cannot_promise,
    sync_problem,
)
from trilogue.actors.journal.medium import Buffer, Identity, JournalBroken, JournalFull
from trilogue.actors.protocol.errors import Corrupt, ServerUnusable, Unavailable
from trilogue.actors.protocol.limits import DEFAULT_LIMITS, Limits

logger = logging.getLogger(__name__)

WITNESS_FORMAT: Final = 1
ID_CHARACTERS: Final = 12
KEYS_AT_ONCE: Final = 1000
_ENDS: Final = "the store ends, and reads its server again when it starts"

# Each script has the store's hash as its first key and the owner as its first argument. It returns 1, or why it did nothing.
# Opening and compacting must work on a full server, too: so these scripts are allowed there.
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
"""ARGV: the new owner, and the present one"""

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
"""ARGV: owner, present `changes`, present size of the segment, new `changes`, new `segments`, the bytes"""

CUT: Final = f"""{_ALLOWED_WHEN_FULL}{_CHECK_OWNER}
redis.call('SET', KEYS[2], redis.call('GETRANGE', KEYS[2], 0, ARGV[3] - 1))
redis.call('HSET', KEYS[1], 'changes', ARGV[2])
return 1
"""

REPLACE: Final = f"""{_ALLOWED_WHEN_FULL}{_CHECK_OWNER}
if tonumber(head[3]) <= tonumber(ARGV[2]) then return 'this segment may still grow' end
redis.call('SET', KEYS[2], ARGV[3])
return 1
"""


def store_key(cluster: str, name: str) -> str:
    """The key of a store's hash."""
    return f"trilogue:{{{cluster[:ID_CHARACTERS]}/{name}}}"


class Witness(NamedTuple):
    """What a store's server has confirmed, written to the store's own directory.

    It is about a second behind while the store writes. A process that ends because of its server writes down all that it knows,
    and syncs it. The server's `owner` was one of `owners`, after `changes` changes. An owner stops at its first failure: so
    these two are enough to see whether the server has lost something. `nodes` are those of the Redis Cluster: the one in the
    URL may be gone.
    """

    store: str
    incarnation: int
    owners: tuple[str, ...]
    changes: int
    nodes: tuple[Node, ...] = ()


def read_witness(directory: Path) -> Witness | None:
    """The witness in this directory; None if it is missing or damaged."""
    try:
        line, _, crc = (directory / WITNESS).read_bytes().rpartition(b"\n")
        if int(crc, 16) != crc32(line):
            return None
        said = json.loads(line)
        if said.get("format", 1) != WITNESS_FORMAT:
            return None
        return Witness(
            str(said["store"]),
            int(said["incarnation"]),
            tuple(map(str, said["owners"])),
            int(said["changes"]),
            tuple(Node(str(name), str(host), int(port)) for name, host, port in said["nodes"]),
        )
    except (OSError, ValueError, KeyError, TypeError, AttributeError):
        return None


def write_witness(directory: Path, witness: Witness, *, durably: bool) -> None:
    """Replace the witness. Raises `OSError`."""
    line = json.dumps({"format": WITNESS_FORMAT, **witness._asdict()}).encode()
    temporary = directory / f"{WITNESS}.tmp"
    with open(temporary, "wb") as file:
        file.write(b"%b\n%08x" % (line, crc32(line)))
        if durably:
            file.flush()
            os.fsync(file.fileno())
    os.rename(temporary, directory / WITNESS)
    if durably:
        sync_directory(directory)


class RedisMedium:
    """The log of the store `name` on a Redis server."""

    def __init__(
        self,
        place: RedisPlace,
        credentials: Credentials,
        directory: Path,
        cluster: str,
        name: str,
        limits: Limits = DEFAULT_LIMITS,
        *,
        owner: str = "",
        jump: int = 0,
    ) -> None:
        """Connect. Raises `ServerUnusable` if the server cannot be reached, or cannot promise what a store must.

        `owner` is this process's name, a UUID. `jump` is a random number: if it is not known which incarnations were used, the
        next one is higher by that. For reading, neither is needed.
        """
        self.name = place.shown
        self.directory = directory
        self.segment_bytes = limits.redis_segment_bytes
        self.capacity = 0
        self.next_incarnation = 0
        self._place, self._timeout_ms = place, limits.redis_timeout_ms
        self._owner, self._jump = owner, jump
        self._key = store_key(cluster, name)
        self._identity: Identity | None = None  # None, too, as long as the store may have lost something
        self._segment = self._changes = 0
        self._witness = read_witness(directory)
        self._store = self._witness.store if self._witness is not None else ""  # its UUID
        self._witnessing = threading.Lock()
        self._appending = threading.RLock()  # held while something is written to the log's end
        self._stopped: JournalBroken | None = None
        self._changes_seen = 0
        known = self._witness.nodes if self._witness is not None else ()
        reach = place, credentials, self._key.encode(), limits.redis_timeout_ms
        self._server = Server.reach(*reach, known=known, opening=bool(owner))
        self._reads = _Reads(self._server, reach)

    # ------------------------------------------------------------------ the identity

    def read_identity(self) -> bytes | None:
        """The `identity` in the store's hash."""
        said: bytes | None = self._reads.ask("HGET", self._key, "identity")
        with contextlib.suppress(ValueError, TypeError, KeyError):
            self._store = str(json.loads(said or b"{}")["store"])
        return said

    def lock(self, known: Identity | None) -> None:
        """Become the owner. Raises `ServerUnusable` if another process does that, too, or if a new store has no room."""
        owner, changes = (word.decode() if word else "" for word in self._reads.ask("HMGET", self._key, "owner", "changes"))
        if known is not None and known.incarnation:
            self._compare(known, owner, int(changes or 0))
        elif not self._server.promise.has_room:
            raise ServerUnusable(str(self._full()))
        try:
            answer = self._ask_all(CLAIM, "", owner)[0]
        except LinkLost as lost:
            raise ServerUnusable(str(lost)) from None
        if answer != 1:
            raise ServerUnusable(f"{self.name}: {_text(answer)}: wait, or end the other process")
        changes, segments = self._reads.ask("HMGET", self._key, "changes", "segments")
        self._changes, self._segment = int(changes), int(segments)
        self._identity = known if not self.next_incarnation else None

    def _compare(self, known: Identity, owner: str, changes: int) -> None:
        """Find out whether the server has lost something. Write that down, so that the next process knows it, too, until the
        incarnation is raised."""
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
        """Replace the identity on the server, then in the witness."""
        self._change(IDENTIFY, "", encode_identity(identity))
        self._store, self._identity = identity.store, identity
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
        """The numbers of the segments, as the store's hash says."""
        return list(range(1, int(self._reads.ask("HGET", self._key, "segments") or 0) + 1))

    def sync(self, segment: int) -> int:
        """The string's size."""
        size = int(self._reads.ask("STRLEN", self._segment_key(segment)))
        if not size:
            raise self.damaged(segment, 0, "it is missing")
        return size

    def read(self, segment: int, offset: int, size: int, *, cached: bool = True) -> bytes:
        """Read a part of the string."""
        if not size:
            return b""
        data: bytes = self._reads.ask("GETRANGE", self._segment_key(segment), offset, offset + size - 1)
        if len(data) != size:
            raise self.damaged(segment, offset + len(data), "it ends here")
        return data

    def damaged(self, segment: int, offset: int, what: str) -> Corrupt:
        """Names the segment."""
        where = f"segment {segment}" if segment else "the identity"
        return Corrupt(
            f"{where} of {self._key} on {self.name} is damaged at byte {offset}: {what}; other stores fill in what is missing"
        )

    def _segment_key(self, segment: int) -> str:
        return f"{self._key}:{self._store[:ID_CHARACTERS]}:{segment}"

    # ------------------------------------------------------------------ writing

    def resume(self, segment: int, end: int, *, cut: bool) -> None:
        """Cut the string at `end`, if it is longer. Raises `JournalFull` if the server is out of memory."""
        if self.sync(segment) != end:
            with self._appending:
                self._change(CUT, self._segment_key(segment), self._changes + 1, end)
                self._changes += 1
        self.capacity = max(end, self.segment_bytes)
        if not self._server.promise.has_room:
            raise self._full()

    def append(self, segment: int, offset: int, buffers: Sequence[Buffer], total: int, following: int = 0) -> None:
        """Append with one round trip to the server."""
        with self._appending:
            changes = self._changes + 1
            key = self._segment_key(segment)
            self._change(APPEND, key, self._changes, offset, changes, segment, b"".join(buffers))
            self._changes = changes
            if segment != self._segment:
                self._segment, self.capacity = segment, max(self.segment_bytes, total + following)

    def _change(self, script: str, segment_key: str, *arguments: Word) -> None:
        """Run the script over the connection that appends. Raises `JournalFull` or `JournalBroken`."""
        if self._stopped is not None:
            raise JournalBroken(*self._stopped.args)
        try:
            answer, *proofs = self._ask_all(script, segment_key, *arguments)
        except LinkLost as lost:
            raise self._stop(str(lost)) from None
        if isinstance(answer, Refusal) and answer.code == "OOM":
            raise self._full()
        if answer != 1:
            raise self._stop(f"{self.name}: {_text(answer)}")
        if problem := self._unconfirmed(proofs):
            raise self._stop(problem)

    def _ask_all(self, script: str, segment_key: str, *arguments: Word) -> list[Any]:
        return self._server.link.ask_all(self._commands(script, segment_key, *arguments))

    def _commands(self, script: str, segment_key: str, *arguments: Word) -> list[Command]:
        """Return the script's command, the query of the sync settings, and WAITAOF if the server has it.

        WAITAOF's time-out is shorter than that of the connection.
        """
        keys = (self._key, segment_key) if segment_key else (self._key,)
        commands: list[Command] = [("EVAL", script, len(keys), *keys, self._owner, *arguments), GET_SYNC_SETTINGS]
        if self._server.promise.waits:
            commands.append(("WAITAOF", 1, self._place.replicas, self._timeout_ms * 3 // 4))
        return commands

    def _unconfirmed(self, responses: Sequence[Any]) -> str:
        """Return why a change may not be on disk, given the responses that follow its script's; empty if it is."""
        settings, *waited = responses
        if problem := sync_problem(settings):
            return cannot_promise(self._place, problem)
        for answer in waited:
            if isinstance(answer, Refusal):
                return f"{self.name}: {answer.text}"
            if answer[0] < 1 or answer[1] < self._place.replicas:
                return f"{self.name}: its disk or its replicas' have not confirmed in time: {answer}"
        return ""

    def _full(self) -> JournalFull:
        return JournalFull(f"{self.name} is out of memory: give it more (maxmemory), then start the store again")

    def _stop(self, why: str) -> JournalBroken:
        """Stop writing for good, and write the witness. Any thread may call this: it waits for a running append, which is in
        the witness, too."""
        with self._appending:
            stopped = self._stopped = self._stopped or JournalBroken(f"{why}; {_ENDS}")
            if self._identity is not None:
                try:
                    with self._witnessing:
                        write_witness(self.directory, self._known(), durably=True)
                except OSError as error:
                    logger.error("what the server has cannot be written down: %s", error)
            return stopped

    def draft(self, segment: int) -> MemoryDraft:
        """Begin a new version in memory. It goes to the server in one step."""
        return MemoryDraft(self, segment, self._replace)

    def _replace(self, segment: int, data: bytearray) -> None:
        commands = self._commands(REPLACE, self._segment_key(segment), segment, bytes(data))
        try:
            answer, *proofs = self._reads.ask_all(commands)
        except LinkLost as lost:
            raise self._stop(str(lost)) from None
        if answer != 1:
            raise Unavailable(f"{self.name}: {_text(answer)}: it is tried again")
        if problem := self._unconfirmed(proofs):
            raise self._stop(problem)

    # ------------------------------------------------------------------ watching the server

    def reason_to_end(self, full: bool) -> str:
        """Check the server, and update the witness. With a reason, nothing is written any more."""
        reason = self._reason_to_end(full)
        if reason:
            self._stop(reason)
            return reason
        with self._witnessing:  # so an older witness never replaces a newer one
            witness = self._known()
            try:
                if witness != self._witness:
                    write_witness(self.directory, witness, durably=False)
                    self._witness = witness
            except OSError as error:
                logger.warning("what the server has cannot be written down: %s; it is tried again", error)
        return ""

    def _reason_to_end(self, full: bool) -> str:
        try:
            owner = self._reads.ask("HGET", self._key, "owner")
            self._reads.look()
            self._keep_alive()
        except (Unavailable, ServerUnusable, LinkLost) as error:
            return str(error)
        if owner is None:
            return f"{self.name} was emptied: what was promised there is lost"
        if owner.decode(errors="replace") != self._owner:
            return f"{self.name}: another process has taken this store"
        if full and self._reads.server.promise.has_room:
            return f"{self.name} has room again: the journal is opened anew"
        return ""

    def _keep_alive(self) -> None:
        """Use the connection for appends, if there was no append since the last call: a server or a firewall may cut an idle
        one. Raises `LinkLost`."""
        with self._appending:
            if self._changes == self._changes_seen and self._stopped is None:
                self._server.link.ask("PING")
            self._changes_seen = self._changes

    def status(self) -> dict[str, Any]:
        """The server's state, as it was at the last check."""
        promise = self._reads.server.promise
        return {
            "url": self._place.url,
            "server": promise.version,
            "waits_for": f"WAITAOF 1 {self._place.replicas}" if promise.waits else "appendfsync always",
            "bytes_free": promise.bytes_free,
        }

    def close(self) -> None:
        """Close the connections."""
        self._server.link.close()
        self._reads.close()


class _Reads:
    """The connection for everything but appends. If it was lost, the next question makes it again. Any thread may use it."""

    def __init__(self, server: Server, reach: tuple[RedisPlace, Credentials, bytes, int]) -> None:
        """`server` was checked just now, over another connection."""
        self.server = server
        self._reach = reach
        self._open = False
        self._asking = threading.Lock()

    def ask(self, *command: Word) -> Any:
        """Send one command, and return the answer. Raises `Unavailable`."""
        with self._asking:
            try:
                answer = self._reached().link.ask(*command)
            except LinkLost as lost:
                raise Unavailable(f"{lost}: ask again") from None
        if isinstance(answer, Refusal):
            raise Unavailable(f"{self._reach[0].shown}: {answer.text}: ask again")
        return answer

    def ask_all(self, commands: Sequence[Command]) -> list[Any]:
        """Send several commands, and return the answers. Raises `Unavailable` (nothing was sent) or `LinkLost`."""
        self.ask("PING")
        with self._asking:
            return self.server.link.ask_all(commands)

    def look(self) -> None:
        """Check the server again. Raises `ServerUnusable`, `Unavailable` or `LinkLost`."""
        with self._asking:
            self._reached().look()

    def close(self) -> None:
        """Close the connection."""
        with self._asking:
            if self._open:
                self.server.link.close()

    def _reached(self) -> Server:
        if not self._open or self.server.link.lost:
            self._open = False
            try:
                self.server = Server.reach(*self._reach, known=self.server.nodes)
            except ServerUnusable as error:
                raise Unavailable(f"{error}: ask again") from None
            self._open = True
        return self.server


def _text(answer: object) -> str:
    if isinstance(answer, Refusal):
        return answer.text
    return answer.decode(errors="replace") if isinstance(answer, bytes) else str(answer)


# ---------------------------------------------------------------------- without opening a log


class RefusedStore:
    """Watches the data of a store that was refused, until somebody has removed or replaced it on the server. Changes nothing.

    If the identity or the owner changes, the store is to be opened again: a backup that was put back has another owner.
    """

    def __init__(
        self, place: RedisPlace, credentials: Credentials, directory: Path, cluster: str, name: str, limits: Limits
    ) -> None:
        witness = read_witness(directory)
        self._known = witness.nodes if witness is not None else ()
        self._key, self._name = store_key(cluster, name), name
        self._reach = place, credentials, self._key.encode(), limits.redis_timeout_ms
        self._server: Server | None = None
        self._seen: Any = None

    def reason_to_end(self) -> str:
        """Why the store is to be opened again; usually empty, also while the server does not answer. Blocks."""
        try:
            if self._server is None:
                self._server = Server.reach(*self._reach, known=self._known)
            there = self._server.link.ask("HMGET", self._key, "identity", "owner")
        except (LinkLost, ServerUnusable):
            there = None
        if there is None or isinstance(there, Refusal):
            self.close()
            return ""
        if there[0] is None:
            return f"the keys of {self._name} were removed from {self._reach[0].shown}: it is a new store"
        if self._seen is not None and there != self._seen:
            return f"{self._reach[0].shown} has other data of {self._name}: it is opened anew"
        self._seen = there
        return ""

    def close(self) -> None:
        """Close the connection."""
        if self._server is not None:
            self._server.link.close()
            self._server = None


def check_server(place: RedisPlace, credentials: Credentials, cluster: str, name: str) -> None:
    """Raise `ServerUnusable` unless the server can promise what the store `name` must."""
    Server.reach(place, credentials, store_key(cluster, name).encode(), DEFAULT_LIMITS.redis_timeout_ms).link.close()


def remove_store(place: RedisPlace, credentials: Credentials, cluster: str, name: str) -> int:
    """Remove all keys of the store `name` from the server, for good. Returns how many there were. Raises `ServerUnusable`.

    Only for benchmarks and tests.
    """
    key = store_key(cluster, name)
    link = Server.reach(place, credentials, key.encode(), DEFAULT_LIMITS.redis_timeout_ms).link
    removed, cursor = 0, b"0"
    try:
        while True:
            answer = link.ask("SCAN", cursor, "MATCH", f"{key}*", "COUNT", KEYS_AT_ONCE)
            if isinstance(answer, Refusal):
                raise ServerUnusable(f"{place.shown}: {answer.text}")
            cursor, keys = answer
            link.ask_all([("UNLINK", key) for key in keys])
            removed += len(keys)
            if int(cursor) == 0:
                return removed
    except LinkLost as lost:
        raise ServerUnusable(str(lost)) from None
    finally:
        link.close()
