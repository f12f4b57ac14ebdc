"""Connects to the Redis server or Redis Cluster node that holds a store's keys, and checks its settings.

- A connection is never reused after a failure, because the outcome of the commands in flight is unknown.
- No error message contains a user name or password.
- A server is used only if it guarantees durability (`inspect_redis_server`): acknowledged writes are on its disk and stay
  there. The server must write an append-only file, and sync it before it responds. It must not skip syncs, evict keys or be a
  replica. It must have as many replicas with an append-only file as the URL specifies. A setting that the server does not
  reveal counts as unsafe. `appendfsync always` is required even if the server has the WAITAOF command. With `appendfsync
  everysec`, Valkey 8.0 responds to WAITAOF before it has synced.
- All keys of a store are in one hash slot. The node with that slot is looked up when the store connects. If the slot moves
  later, commands get the `RedisErrorReply` MOVED. If the node in the URL is gone or has become a replica, the other known
  cluster nodes are tried.

Memory cannot be set aside on a server. Instead, a store may exceed the server's `maxmemory` by the size of its reserve
(``protocol.replication.disk_space``).
"""

import contextlib
import ssl
import time
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path
from typing import Any, Final, NamedTuple

from redis import exceptions
from redis.backoff import NoBackoff
from redis.connection import Connection, SSLConnection
from redis.crc import key_slot
from redis.retry import Retry

from trilogue.actors.config import Credentials
from trilogue.actors.journal.media.redis_address import RedisAddress, RedisClusterNode
from trilogue.actors.net.tls import read_pem
from trilogue.actors.protocol.errors import ServerUnusable
from trilogue.actors.protocol.replication.disk_space import METADATA_BYTES, DiskUsage, reserve_bytes
from trilogue.actors.runtime.forks import keep_from_children

type Word = bytes | str | int
type Command = Sequence[Word]
ASK_AGAIN_S_MIN: Final = 0.001


class RedisConnectionLost(Exception):
    """The server is unreachable or timed out. The commands may or may not have run. The one-line message says what to do."""


class RedisErrorReply(NamedTuple):
    """An error reply from the server. `code` is its first word: OOM, READONLY, NOSCRIPT, …"""

    code: str
    text: str


def _authority(ca_file: str) -> dict[str, str | None]:
    """Return the file's path for redis-py, or else its cleaned text if `read_pem` had to clean it up."""
    with contextlib.suppress(OSError):  # An unreadable file is reported later, by the first attempt to connect.
        if ca_file and (pem := read_pem(ca_file)) != Path(ca_file).read_bytes() and b"BEGIN CERTIFICATE" in pem:
            return {"ssl_ca_data": pem.decode("ascii", "ignore")}
    return {"ssl_ca_certs": ca_file or None}


class RedisConnection:
    """A connection to a Redis server, opened on first use. Not thread-safe."""

    def __init__(self, place: RedisAddress, credentials: Credentials, timeout_ms: int) -> None:
        self.place = place
        self.lost = False
        self._hidden = [word for word in (credentials.password, credentials.username) if word and word != "default"]
        options: dict[str, Any] = {
            "host": place.host,
            "port": place.port,
            "db": place.database,
            "username": credentials.username or None,
            "password": credentials.password or None,
            "socket_timeout": timeout_ms / 1000,
            "socket_connect_timeout": timeout_ms / 1000,
            "socket_keepalive": True,
            "retry": Retry(NoBackoff(), 0),
            "protocol": 2,
        }
        if place.tls:
            options |= {**_authority(place.ca_file), "ssl_cert_reqs": "required", "ssl_check_hostname": True}
            if place.ca_file:  # Python's strict mode refuses the authority that a plain `openssl req -x509` makes.
                options["ssl_exclude_verify_flags"] = [ssl.VERIFY_X509_STRICT]
        connection_class = SSLConnection if place.tls else Connection
        self._connection: Any = connection_class(**options)
        self._open = self._has_responded = False

    def ask(self, *command: Word) -> Any:
        """Send one command and return its response, which may be a `RedisErrorReply`. Raises `RedisConnectionLost`."""
        return self.ask_all([command])[0]

    def ask_all(self, commands: Sequence[Command]) -> list[Any]:
        """Pipeline the commands and return their responses. After `RedisConnectionLost`, any of them may have been executed."""
        with self._connected() as connection:
            packed: list[bytes] = []
            for command in commands:
                packed += connection.pack_command(*command)
            connection.send_packed_command(packed, check_health=False)
            return [self._read_response() for _ in commands]

    def wait_for_disks(self, replicas: int, timeout_s: float) -> Any:
        """Wait until the server and `replicas` replicas have synced this connection's writes. Return WAITAOF's last response.

        One WAITAOF is not enough. A replica answers it before it has synced, and next reports, unasked, a second later. A short
        timeout is not enough either, because an idle server notices it only after 100 ms. So the command is sent again without
        waiting for its response, which wakes the server and makes it ask the replicas again.
        """
        began_s = time.monotonic()
        response: Any = [0, 0]
        unanswered = 0

        def is_final() -> bool:
            return isinstance(response, RedisErrorReply) or is_synced(response, replicas)

        with self._connected() as connection:
            while not is_final() and (waited_s := time.monotonic() - began_s) < timeout_s:
                connection.send_command("WAITAOF", 1, replicas, 1, check_health=False)
                unanswered += 1
                while unanswered and not is_final() and connection.can_read(max(ASK_AGAIN_S_MIN, waited_s / 4)):
                    response = self._read_response()
                    unanswered -= 1
            for _ in range(unanswered):
                later = self._read_response()
                response = response if is_final() else later
        return response

    @contextlib.contextmanager
    def _connected(self) -> Iterator[Any]:
        """Yield redis-py's connection. A failure in the block closes it, and raises `RedisConnectionLost`."""
        if self.lost:
            raise RedisConnectionLost(f"the connection to {self.place.shown} was lost")
        try:
            if not self._open:
                self._connection.connect()
                keep_from_children(self._connection._sock)
                self._open = True
            yield self._connection
        except (exceptions.RedisError, OSError) as error:
            self.close()
            is_new_tls = self.place.tls and not self._has_responded
            problem = _describe_redis_error(error, is_new_tls=is_new_tls, has_ca_file=bool(self.place.ca_file))
            raise RedisConnectionLost(f"{self.place.shown} {self._without_secrets(problem)}") from None
        self._has_responded = True

    def _read_response(self) -> Any:
        try:
            return self._connection.read_response()
        except exceptions.ConnectionError as error:
            if isinstance(error, exceptions.BusyLoadingError):
                return RedisErrorReply("LOADING", _line(error))
            raise
        except exceptions.ResponseError as error:
            code = _code(error)
            line = self._without_secrets(_line(error))
            return RedisErrorReply(code, f"{code} {line}" if code in ("MOVED", "ASK") else line)

    def _without_secrets(self, text: str) -> str:
        for word in self._hidden:
            text = text.replace(word, "***")
        return text

    def close(self) -> None:
        self.lost = True
        with contextlib.suppress(exceptions.RedisError, OSError):
            self._connection.disconnect()


def is_synced(response: Sequence[int], replicas: int) -> bool:
    """Return whether a response of WAITAOF confirms the disks of the server and of `replicas` replicas."""
    own_disks, replica_disks = response
    return own_disks >= 1 and replica_disks >= replicas


_CODES = (
    (exceptions.OutOfMemoryError, "OOM"),
    (exceptions.ReadOnlyError, "READONLY"),
    (exceptions.NoScriptError, "NOSCRIPT"),
    (exceptions.NoPermissionError, "NOPERM"),
    (exceptions.MovedError, "MOVED"),
    (exceptions.AskError, "ASK"),
    (exceptions.ClusterDownError, "CLUSTERDOWN"),
)


def _code(error: exceptions.ResponseError) -> str:
    """Return the error code of the server's reply. redis-py strips the codes that it recognises from the message."""
    for kind, code in _CODES:
        if isinstance(error, kind):
            return code
    first = str(error).partition(" ")[0]
    return first if first.isupper() else "ERR"


def _describe_redis_error(error: Exception, *, is_new_tls: bool, has_ca_file: bool) -> str:
    if isinstance(error, exceptions.AuthenticationError | exceptions.NoPermissionError):
        return (
            "denied access: set TRILOGUE_REDIS_PASSWORD (or TRILOGUE_REDIS_PASSWORD_FILE) and, if it has users, "
            "TRILOGUE_REDIS_USERNAME"
        )
    if isinstance(error, exceptions.BusyLoadingError):
        return "is still loading its data: wait until it has"
    if isinstance(error, exceptions.TimeoutError | TimeoutError):
        return "does not respond in time: check what keeps it busy, or give the store another server"
    cause, line = error.__context__ or error, _line(error).rstrip(".")
    if isinstance(cause, ssl.SSLCertVerificationError):
        authority = "check that its authority is in the ca_file" if has_ca_file else "name its authority with `?ca_file=FILE`"
        return f"has a certificate that is not trusted ({line}): {authority}, and use its host name"
    # With TLS 1.3, a refusal of the client comes after the handshake: as an alert, or only as a closed connection.
    if is_new_tls and isinstance(cause, ssl.SSLError | ConnectionResetError | BrokenPipeError | exceptions.ConnectionError):
        return f"has ended the TLS connection ({line}): name its `tls-port`, and set `tls-auth-clients no`"
    return f"cannot be reached ({line}): start it, or give the store another server"


def _line(error: Exception) -> str:
    return " ".join(str(error).split())


# ---------------------------------------------------------------------- the node that has the keys


class CheckedRedisServer:
    """The node with a store's keys. `promise` is what it last reported, and `nodes` lists all nodes of its cluster."""

    def __init__(self, link: RedisConnection, promise: RedisServerInfo, nodes: Sequence[RedisClusterNode]) -> None:
        self.link = link
        self.promise = promise
        self.nodes = tuple(nodes)

    @classmethod
    def reach(
        cls,
        place: RedisAddress,
        credentials: Credentials,
        key: bytes,
        timeout_ms: int,
        *,
        known: Iterable[RedisClusterNode] = (),
        opening: bool = False,
    ) -> CheckedRedisServer:
        """Connect to the node with `key`, through `place` or else the `known` nodes, and check it. Raises `ServerUnusable`."""
        known = tuple(known)
        addresses = dict.fromkeys([(place.host, place.port), *((node.host, node.port) for node in known)])
        problem: ServerUnusable | None = None
        for host, port in addresses:
            link = RedisConnection(place._replace(host=host, port=port), credentials, timeout_ms)
            try:
                nodes, (host, port) = _locate(link, key, known if problem else ())
                if (host, port) != (link.place.host, link.place.port):
                    link.close()
                    link = RedisConnection(place._replace(host=host, port=port), credentials, timeout_ms)
                promise = inspect_redis_server(link, _can_wait(link), opening=opening)
                if opening:
                    check_replicas(link, credentials, timeout_ms)
                return cls(link, promise, nodes)
            except (RedisConnectionLost, ServerUnusable) as error:
                link.close()
                problem = problem or ServerUnusable(str(error))
        assert problem is not None
        raise problem

    def recheck(self) -> None:
        """Check the server again and refresh the node list. Raises `ServerUnusable` or `RedisConnectionLost`."""
        self.promise = inspect_redis_server(self.link, self.promise.waits)
        if self.nodes:
            self.nodes = tuple(dict.fromkeys(node for _, _, nodes in _slots(self.link) for node in nodes))


def _locate(
    link: RedisConnection, key: bytes, known: Sequence[RedisClusterNode]
) -> tuple[list[RedisClusterNode], tuple[str, int]]:
    """Return the cluster's nodes, which must include one of any `known` ones, and the address of the node with `key`."""
    ranges = _slots(link)
    nodes = [node for _, _, some in ranges for node in some]
    if known and not {node.name for node in known} & {node.name for node in nodes}:
        raise ServerUnusable(f"{link.place.shown} is now a different server")
    if not ranges:
        return [], (link.place.host, link.place.port)
    slot = key_slot(key)
    for start, end, (master, *_) in ranges:
        if start <= slot <= end:
            return list(dict.fromkeys(nodes)), (master.host, master.port)
    raise ServerUnusable(f"{link.place.shown} is a Redis Cluster without a node for slot {slot}: finish setting it up")


def _slots(link: RedisConnection) -> list[tuple[int, int, list[RedisClusterNode]]]:
    """Return (first slot, last slot, [master, *replicas]) for each slot range, or [] for a standalone server."""
    if _info(link.place, link.ask("INFO")).get("cluster_enabled") != "1":
        return []
    response = link.ask("CLUSTER", "SLOTS")
    if isinstance(response, RedisErrorReply) or not response:
        reason = response.text if isinstance(response, RedisErrorReply) else "no node has any slot"
        raise ServerUnusable(f"{link.place.shown} is a Redis Cluster that does not work ({reason}): finish setting it up")
    return [
        (
            int(start),
            int(end),
            [
                RedisClusterNode(name.decode(), (host or link.place.host.encode()).decode(), int(port))
                for host, port, name, *_ in nodes
            ],
        )
        for start, end, *nodes in response
    ]


# ---------------------------------------------------------------------- durability checks

OLDEST: Final = (7, 0)
ROOM_BYTES: Final = 64 * 1024 * 1024
ROOM_SHARE: Final = 20


class RedisServerInfo(NamedTuple):
    """The properties that a server reports. `waits` is True if WAITAOF can be used. `memory_max` is 0 if unlimited."""

    version: str
    waits: bool
    cluster: bool
    memory_used: int
    memory_max: int

    @property
    def bytes_free(self) -> int | None:
        return max(0, self.memory_max - self.memory_used) if self.memory_max else None

    @property
    def has_room(self) -> bool:
        """True if the server has enough free memory for a store to keep writing for a while."""
        free = self.bytes_free
        return free is None or free >= min(ROOM_BYTES, self.memory_max // ROOM_SHARE)


def _can_wait(link: RedisConnection) -> bool:
    """Return whether the server has WAITAOF, and this user may run it. Only a URL with replicas requires that."""
    return isinstance(link.ask("WAITAOF", 0, 0, 1), list)


def inspect_redis_server(link: RedisConnection, waits: bool, *, opening: bool = False) -> RedisServerInfo:
    """Check the server's settings and return its properties. Raises `ServerUnusable` with the problem found.

    `opening` means that a store is being opened. A server without WAITAOF is then refused while it rewrites its append-only
    file. The reason is that `appendonly` may have just been turned on, and then no write is durable until the rewrite ends.
    """
    place = link.place
    try:
        report, settings = link.ask_all([("INFO",), GET_SYNC_SETTINGS])
    except RedisConnectionLost as lost:
        raise ServerUnusable(str(lost)) from None
    info = _info(place, report)
    for problem in _problems(info, place.replicas, waits, settings):
        raise ServerUnusable(not_durable_message(place, problem))
    rewriting = any(info.get(name) == "1" for name in ("aof_rewrite_in_progress", "aof_rewrite_scheduled"))
    if opening and rewriting and not waits:
        raise ServerUnusable(f"{place.shown} is rewriting its append-only file: wait until it has finished")
    if info.get("cluster_enabled") == "1" and place.database:
        raise ServerUnusable(f"{place.shown} is a Redis Cluster, which has one database only: write /0")
    return RedisServerInfo(
        version=_version(info),
        waits=waits,
        cluster=info.get("cluster_enabled") == "1",
        memory_used=int(info.get("used_memory", 0)),
        memory_max=int(info.get("maxmemory", 0)),
    )


def _info(place: RedisAddress, report: object) -> dict[str, str]:
    if isinstance(report, RedisErrorReply):
        raise ServerUnusable(f"{place.shown} refuses to report its state ({report.text}): allow this user INFO")
    info = _fields(report)
    if info.get("loading") == "1":
        raise ServerUnusable(f"{place.shown} is still loading its data: wait until it has")
    return info


GET_SYNC_SETTINGS: Final = ("CONFIG", "GET", "appendfsync", "no-appendfsync-on-rewrite")


def not_durable_message(place: RedisAddress, problem: str) -> str:
    return f"{place.shown} cannot guarantee durability: {problem}"


def sync_problem(response: object) -> str:
    """Given the response to `GET_SYNC_SETTINGS`, return the setting to fix, or "" if the server syncs before responding."""
    words = [word.decode(errors="replace") for word in response] if isinstance(response, list) else []
    settings = dict(zip(words[::2], words[1::2], strict=False))
    fsync = settings.get("appendfsync")
    skips = settings.get("no-appendfsync-on-rewrite")
    if fsync is None or skips is None:
        return "it does not show how it syncs: allow this user `CONFIG GET`"
    if fsync == "everysec":
        return "it has `appendfsync everysec`, and responds before it syncs: set `appendfsync always`"
    if fsync != "always":
        return f"it has `appendfsync {fsync}`, and never syncs: set `appendfsync always`"
    if skips != "no":
        return "it has `no-appendfsync-on-rewrite yes`, and sometimes responds without syncing: set it to `no`"
    return ""


def check_replicas(link: RedisConnection, credentials: Credentials, timeout_ms: int) -> None:
    """Raise `ServerUnusable` if a Redis replica could confirm a write before syncing it, or too few can confirm any.

    A replica that is unreachable from here is skipped: the store's durability rests on the primary's disk.
    """
    if not link.place.replicas:
        return
    primary = _info(link.place, link.ask("INFO"))
    surplus = int(primary.get("connected_slaves", 0)) - link.place.replicas
    for name, value in primary.items():
        if not name.removeprefix("slave").isdecimal():
            continue
        fields = dict(field.split("=", 1) for field in value.split(","))
        place = link.place._replace(host=fields["ip"], port=int(fields["port"]))
        with (
            contextlib.closing(RedisConnection(place, credentials, timeout_ms)) as replica,
            contextlib.suppress(RedisConnectionLost),
        ):
            info, settings = replica.ask_all([("INFO",), GET_SYNC_SETTINGS])
            has_file = _fields(info).get("aof_enabled")
            problem = sync_problem(settings) if has_file == "1" else ""
            if has_file == "0" and (surplus := surplus - 1) < 0:
                problem = "it has `appendonly no`, and confirms no write: set `appendonly yes`"
            if problem:
                raise ServerUnusable(not_durable_message(link.place, f"on its replica {place.host}:{place.port}, {problem}"))


def _problems(info: dict[str, str], replicas: int, waits: bool, settings: object) -> list[str]:
    """Return the problems with the server's settings, most important first."""
    problems = []
    if tuple(int(part) for part in info.get("redis_version", "0.0").split(".")[:2]) < OLDEST:
        problems.append(f"it is version {_version(info)}: use Redis {OLDEST[0]}.{OLDEST[1]} or newer, or Valkey")
    if info.get("role") != "master":
        problems.append("it is a read-only replica: name its master")
    if info.get("aof_enabled") != "1":
        problems.append("it has `appendonly no`, and loses its data when it stops: set `appendonly yes`")
    policy = info.get("maxmemory_policy", "unknown")
    if policy != "noeviction":
        problems.append(f"it has `maxmemory-policy {policy}`, and may evict keys: set `maxmemory-policy noeviction`")
    if problem := sync_problem(settings):
        problems.append(problem)
    if replicas and not waits:
        problems.append("it cannot wait for replicas' disks: use Redis 7.2 or Valkey, and allow this user WAITAOF")
    there = int(info.get("connected_slaves", 0))
    if there < replicas:
        problems.append(f"it has {there} replicas, but the URL requires {replicas}: connect more, or require fewer")
    return problems


def _version(info: dict[str, str]) -> str:
    return f"Valkey {info['valkey_version']}" if "valkey_version" in info else f"Redis {info.get('redis_version', '?')}"


def _fields(report: object) -> dict[str, str]:
    text = report.decode(errors="replace") if isinstance(report, bytes) else str(report)
    return dict(line.split(":", 1) for line in text.splitlines() if ":" in line and not line.startswith("#"))


class RedisReserve:
    """Counts what a store has appended since its server last had room."""

    def __init__(self) -> None:
        self._server = DiskUsage(0, 0)
        self._allowed_bytes = METADATA_BYTES
        self._taken_bytes = 0

    def note(self, server: RedisServerInfo) -> None:
        self._server = DiskUsage(server.memory_max, server.bytes_free or 0)
        if server.has_room:
            self._taken_bytes = 0

    def take(self, size: int) -> bool:
        """Return whether `size` more bytes may be appended beyond `maxmemory`, and count them if so."""
        if self._taken_bytes + size > self._allowed_bytes:
            return False
        self._taken_bytes += size
        return True

    def maintain(self, segment_bytes: int, used_bytes: int, logs: int) -> DiskUsage | None:
        """Adapt the allowance to the journal, and return the server's usage, or None if it has no `maxmemory`."""
        server = self._server
        if not server.total_bytes:
            return None
        self._allowed_bytes = reserve_bytes(server.total_bytes, segment_bytes, used_bytes, logs)
        return server._replace(free_bytes=-self._taken_bytes) if self._taken_bytes else server

    def make_room(self) -> None:
        """Do nothing, because the store's files are not on the server."""
