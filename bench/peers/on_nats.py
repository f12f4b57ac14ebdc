"""NATS JetStream: three servers, one file stream with three replicas, and one subject per session, through nats-py."""

import asyncio
import json
import secrets
import time
from collections.abc import AsyncIterator, Awaitable, Collection, Iterator, Sequence
from contextlib import ExitStack, asynccontextmanager, contextmanager
from functools import partial
from pathlib import Path
from typing import Any, Final

from trilogue.bench import limits
from trilogue.bench.harness.redis_process import HOST, find_server
from trilogue.bench.load.endpoint import Endpoint, Labels, LogConnection, Outgoing, ReadBatch, Row, Visitor, WrittenMessages
from trilogue.bench.output.report import Progress
from trilogue.bench.peers.peer import (
    BULK_WORKLOADS,
    FOLLOWING_WORKLOADS,
    READING_WORKLOADS,
    Peer,
    PeerDeployment,
    free_ports,
    is_program,
    missing_library,
    server,
    wait_until,
)

STREAM: Final = "chat"
ATOMIC_BATCHES_SINCE: Final = (2, 12)
RETRY_TIMEOUT_S: Final = 1.0  # a request is sent again after this time, because it may be lost if the leader dies
RETRY_PAUSE_S: Final = 0.05


@asynccontextmanager
async def _client(ports: Sequence[int], *, reconnect: bool = True) -> AsyncIterator[Any]:
    """Connect to the first of these servers that accepts the connection."""
    import nats

    async def ignore(error: Exception) -> None:
        """Discard connection errors, which nats-py would otherwise log. Failed requests still raise."""

    client = await nats.connect(
        [f"nats://{HOST}:{port}" for port in ports],
        dont_randomize=True,
        error_cb=ignore,
        allow_reconnect=reconnect,
        reconnect_time_wait=RETRY_PAUSE_S,
    )
    try:
        yield client
    finally:
        await client.close()


class _NatsConnection(LogConnection):
    burst_messages = 500
    bursts_in_flight = 8

    def __init__(self, client: Any) -> None:
        from nats.errors import Error

        self._client = client
        self._stream = client.jetstream(timeout=limits.STUCK_S)
        self._error = Error

    async def send(self, session: str, number: int, body: bytes) -> int:
        subject, headers = f"{STREAM}.{session}", {"Nats-Msg-Id": f"{session}-{number}"}
        deadline = time.monotonic() + limits.STUCK_S
        while True:
            try:
                position: int = (await self._stream.publish(subject, body, RETRY_TIMEOUT_S, headers=headers)).seq
                return position
            except self._error:
                if time.monotonic() > deadline:
                    raise
                await asyncio.sleep(RETRY_PAUSE_S)

    async def submit_bulk(self, burst: Sequence[Outgoing], labels: Labels | None = None) -> Awaitable[Sequence[int]]:
        """Publish the burst as one atomic batch if the server supports that. A batch is faster, because it has only one ack."""
        own = [{labels.name: value} for value in labels.values] if labels else [{}] * len(burst)
        if not _has_atomic_batches(self._client):
            publish = self._stream.publish_async
            futures = [
                await publish(f"{STREAM}.{name}", body, headers=own[k] or None) for k, (name, _, body) in enumerate(burst)
            ]
            return self._positions(futures)
        batch = secrets.token_hex(6)
        for k, (session, _, body) in enumerate(burst[:-1], 1):
            headers = {"Nats-Batch-Id": batch, "Nats-Batch-Sequence": str(k), **own[k - 1]}
            await self._client.publish(f"{STREAM}.{session}", body, headers=headers)
        return self._commit(batch, burst, own[-1])

    async def _positions(self, futures: Sequence[Awaitable[Any]]) -> list[int]:
        return [(await future).seq for future in futures]

    async def _commit(self, batch: str, burst: Sequence[Outgoing], own: dict[str, str]) -> range:
        session, _, body = burst[-1]
        headers = {"Nats-Batch-Id": batch, "Nats-Batch-Sequence": str(len(burst)), "Nats-Batch-Commit": "1", **own}
        ack = await self._stream.publish(f"{STREAM}.{session}", body, headers=headers)
        return range(ack.seq - len(burst) + 1, ack.seq + 1)

    async def follow(self, written: WrittenMessages) -> AsyncIterator[ReadBatch]:
        from nats.js.api import AckPolicy, ConsumerConfig, DeliverPolicy

        def rows(messages: Sequence[Any]) -> list[Row]:
            return [(one.subject.partition(".")[2], one.data, (one.headers or {}).get(written.label)) for one in messages]

        start = {"deliver_policy": DeliverPolicy.BY_START_SEQUENCE, "opt_start_seq": written.first_position}
        config = ConsumerConfig(ack_policy=AckPolicy.NONE, mem_storage=True, **start)
        consumer = await self._stream.pull_subscribe(f"{STREAM}.*", None, STREAM, config)
        left = written.messages
        while left > 0:
            messages = await consumer.fetch(min(left, limits.PAGE_MESSAGES), limits.STUCK_S)
            left -= len(messages)
            yield ReadBatch(len(messages), partial(rows, messages))
        await consumer.unsubscribe()

    async def read(self, sessions: Collection[str], visit: Visitor) -> None:
        from nats.js.api import AckPolicy, ConsumerConfig

        remaining = (await self._stream.stream_info(STREAM)).state.messages
        config = ConsumerConfig(ack_policy=AckPolicy.NONE, mem_storage=True)
        consumer = await self._stream.pull_subscribe(f"{STREAM}.*", "verify", STREAM, config)
        while remaining > 0:
            for message in await consumer.fetch(min(remaining, limits.PAGE_MESSAGES), limits.STUCK_S):
                remaining -= 1
                if (session := message.subject.partition(".")[2]) in sessions:
                    visit(session, message.metadata.sequence.stream, message.data)


@asynccontextmanager
async def _connect(ports: Sequence[int]) -> AsyncIterator[LogConnection]:
    async with _client(ports) as client:
        yield _NatsConnection(client)


def _has_atomic_batches(client: Any) -> bool:
    version = client.connected_server_version
    return (version.major, version.minor) >= ATOMIC_BATCHES_SINCE


async def _ensure_stream(ports: Sequence[int]) -> tuple[int, str] | None:
    """Create the stream if necessary. Return its leader's index and the server version, or None while the cluster forms."""
    from nats.errors import Error

    try:
        async with _client(ports, reconnect=False) as client:
            options = {"allow_atomic": True} if _has_atomic_batches(client) else {}
            stream = client.jetstream(timeout=RETRY_TIMEOUT_S)
            await stream.add_stream(name=STREAM, subjects=[f"{STREAM}.*"], num_replicas=limits.COPIES, **options)
            cluster, version = (await stream.stream_info(STREAM)).cluster, client.connected_server_version
    except Error, OSError:
        return None
    if not cluster.leader or not all(replica.current for replica in cluster.replicas):
        return None
    return int(cluster.leader.removeprefix("n")), f"{version.major}.{version.minor}.{version.patch}"


def _configuration(k: int, ports: Sequence[int], routes: Sequence[int], directory: Path, *, syncs: bool) -> str:
    storage = {"store_dir": str(directory / f"n{k}")} | ({"sync_interval": "always"} if syncs else {})
    cluster = {"name": "bench", "listen": f"{HOST}:{routes[k]}", "routes": [f"nats://{HOST}:{port}" for port in routes]}
    settings = {"server_name": f"n{k}", "listen": f"{HOST}:{ports[k]}", "jetstream": storage, "cluster": cluster}
    return json.dumps(settings, indent=1, ensure_ascii=False)


@contextmanager
def _deploy(directory: Path, configuration: str, progress: Progress) -> Iterator[PeerDeployment]:
    binary, free = find_server("nats-server"), free_ports(2 * limits.COPIES)
    assert binary is not None
    ports, routes = free[: limits.COPIES], free[limits.COPIES :]
    with ExitStack() as stack:
        servers = []
        for k in range(limits.COPIES):
            file = directory / f"n{k}.conf"
            file.write_text(_configuration(k, ports, routes, directory, syncs=configuration == "syncing"))
            servers.append(stack.enter_context(server([binary.absolute(), "-c", file], directory / f"n{k}.log")))

        def describe() -> tuple[int, str]:
            return wait_until(lambda: asyncio.run(_ensure_stream(ports)), "the NATS stream", servers)

        leader, version = describe()
        pids = [one.process.pid for one in servers]

        def leader_pids() -> list[int]:
            current, _ = describe()
            return [pids[current]]

        endpoint = Endpoint(partial(_connect, ports[leader:] + ports[:leader]))  # the leader first, to save a hop
        yield PeerDeployment(endpoint, version, {"server": pids}, leader_pids)


def _missing() -> list[str]:
    advice = "nats-server is not on the PATH or in NATS_SERVER: go install github.com/nats-io/nats-server/v2@latest"
    return ([] if is_program(find_server("nats-server")) else [advice]) + missing_library("nats", "nats-py")


NATS: Final = Peer(
    "nats",
    acks={"default": "two of three copies, not synced", "syncing": "two of three copies, synced"},
    missing=_missing,
    deploy=_deploy,
    client_calls=dict.fromkeys(("pipelined", *BULK_WORKLOADS), "an atomic batch, or publish_async before NATS 2.12")
    | dict.fromkeys(FOLLOWING_WORKLOADS, "fetch of a pull consumer"),
    unsupported=dict.fromkeys(READING_WORKLOADS, "no request returns the last 20 messages of a subject"),
)
