"""Redis or Valkey: a primary and two replicas, one stream per session, and `WAIT 2` after each write, through redis-py."""

from collections.abc import AsyncIterator, Awaitable, Collection, Iterator, Mapping, Sequence
from contextlib import ExitStack, asynccontextmanager, contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Any, Final

import redis
import redis.asyncio

from trilogue.actors.runtime.tasks import for_each
from trilogue.bench import limits
from trilogue.bench.load.callers import Endpoint, Labels, LogConnection, Outgoing, Visitor
from trilogue.bench.output.report import Progress
from trilogue.bench.peers.peer import BULK_WORKLOADS, FOLLOWING_WORKLOADS, Peer, PeerDeployment
from trilogue.bench.peers.servers import HOST, find_server, free_ports, is_program, server, wait_until

REPLICAS: Final = limits.COPIES - 1
CONNECTIONS_MAX: Final = 1_000  # WAIT blocks its connection, so each caller needs its own
# Periodic snapshots are off, and a replica's initial sync starts without waiting for other replicas.
COMMON_SETTINGS: Final = {"save": '""', "repl-diskless-sync-delay": "0"}
SETTINGS: Final[dict[str, dict[str, str]]] = {"default": {}, "syncing": {"appendonly": "yes", "appendfsync": "always"}}


def _position(entry_id: bytes) -> int:
    milliseconds, _, counter = entry_id.partition(b"-")
    return int(milliseconds) << 20 | int(counter)


class _RedisConnection(LogConnection):
    burst_messages = 1_000
    bursts_in_flight = 1  # order is kept only on a single connection, and WAIT blocks that connection

    def __init__(self, client: Any) -> None:
        self._client = client

    async def send(self, session: str, number: int, body: bytes) -> int:
        return (await self._append([(session, number, body)]))[0]

    async def submit_bulk(self, burst: Sequence[Outgoing], labels: Labels | None = None) -> Awaitable[Sequence[int]]:
        return self._append(burst, labels)

    async def _append(self, burst: Sequence[Outgoing], labels: Labels | None = None) -> list[int]:
        pipeline = self._client.pipeline(transaction=False)
        for k, (session, _, body) in enumerate(burst):
            pipeline.execute_command("XADD", session, "*", "b", body, *((labels.name, labels.values[k]) if labels else ()))
        *entry_ids, replicas = await pipeline.execute_command("WAIT", REPLICAS, int(limits.STUCK_S * 500)).execute()
        return [_position(entry_id) if replicas >= REPLICAS else -_position(entry_id) for entry_id in entry_ids]

    async def recent(self, session: str, count: int) -> list[bytes]:
        return [fields[b"b"] for _, fields in reversed(await self._client.xrevrange(session, count=count))]

    async def read(self, sessions: Collection[str], visit: Visitor) -> None:
        async def read_session(session: str) -> None:
            start = b"-"
            while True:
                page = await self._client.xrange(session, start, count=limits.PAGE_MESSAGES)
                for entry_id, fields in page:
                    visit(session, _position(entry_id), fields[b"b"])
                if len(page) < limits.PAGE_MESSAGES:
                    return
                last_id, _ = page[-1]
                start = b"(" + last_id

        await for_each(sessions, read_session, limits.READ_AT_ONCE_SESSIONS)


@asynccontextmanager
async def _connect(port: int) -> AsyncIterator[LogConnection]:
    # A socket timeout would cost a timer per command; the benchmark has its own deadline.
    async with redis.asyncio.Redis(host=HOST, port=port, max_connections=CONNECTIONS_MAX, socket_timeout=None) as client:
        yield _RedisConnection(client)


def _binary() -> Path | None:
    return find_server() or find_server("valkey-server")


def _missing() -> list[str]:
    return [] if is_program(_binary()) else ["redis-server is not on the PATH or in REDIS_SERVER: apt install redis-server"]


@contextmanager
def replicated_servers(
    binary: Path, directory: Path, settings: Mapping[str, str], replicas: int, timeout_s: float
) -> Iterator[tuple[int, list[int], str]]:
    """Run a primary and its replicas. Once these have caught up, yield its port, all PIDs, and the product with its version."""
    ports = free_ports(1 + replicas)
    with ExitStack() as stack:
        servers = []
        for port in ports:
            (folder := directory / f"redis-{port}").mkdir()
            following = {} if port == ports[0] else {"replicaof": f"{HOST} {ports[0]}"}
            own = {**COMMON_SETTINGS, **settings, **following, "bind": HOST, "port": port}
            (folder / "server.conf").write_text("".join(f"{name} {value}\n" for name, value in own.items()))
            servers.append(stack.enter_context(server([binary.absolute(), "server.conf"], folder / "server.log")))
        client: Any = stack.enter_context(redis.Redis.from_url(f"redis://{HOST}:{ports[0]}"))

        def is_replicating() -> bool:
            with suppress(redis.ConnectionError):
                # The response may come from another process that has taken the port.
                if client.info("server")["process_id"] == servers[0].process.pid:
                    return bool(client.pipeline(transaction=False).incr("probe").wait(replicas, 100).execute()[1] == replicas)
            return False

        wait_until(is_replicating, "Redis", timeout_s, servers)
        about = client.info("server")
        version = f"Valkey {about['valkey_version']}" if "valkey_version" in about else f"Redis {about['redis_version']}"
        yield ports[0], [one.process.pid for one in servers], version


@contextmanager
def _deploy(directory: Path, configuration: str, progress: Progress, timeout_s: float) -> Iterator[PeerDeployment]:
    binary = _binary()
    assert binary is not None
    with replicated_servers(binary, directory, SETTINGS[configuration], REPLICAS, timeout_s) as (port, pids, version):
        yield PeerDeployment(Endpoint(partial(_connect, port)), version.removeprefix("Redis "), {"server": pids})


REDIS: Final = Peer(
    "redis",
    acks={
        "default": "three copies in memory, none on disk; a retry would duplicate",
        "syncing": "synced on the primary, received by both replicas; a retry would duplicate",
    },
    missing=_missing,
    deploy=_deploy,
    client_calls=dict.fromkeys(("pipelined", *BULK_WORKLOADS), "a pipeline of XADD with one WAIT"),
    unsupported={"failover": "no automatic failover without Sentinel or Cluster, which this benchmark does not start"}
    | dict.fromkeys(FOLLOWING_WORKLOADS, "no request reads all streams that match a pattern"),
)
