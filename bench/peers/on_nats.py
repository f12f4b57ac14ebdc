"""NATS JetStream: three servers, one file stream with three replicas, and one subject per session, through nats-py."""

import asyncio
import json
import time
from collections.abc import AsyncIterator, Awaitable, Collection, Iterator, Sequence
from contextlib import ExitStack, asynccontextmanager, contextmanager
from functools import partial
from pathlib import Path
from typing import Any, Final

from trilogue.actors.protocol.errors import UsageError
from trilogue.bench import limits
from trilogue.bench.load.callers import Endpoint, Labels, LogConnection, Outgoing, ReadBatch, ReadRow, Visitor, WrittenMessages
from trilogue.bench.output.report import Progress
from trilogue.bench.peers.peer import BULK_WORKLOADS, FOLLOWING_WORKLOADS, READING_WORKLOADS, Peer, PeerDeployment
from trilogue.bench.peers.servers import HOST, find_server, free_ports, is_program, missing_library, server, wait_until

STREAM: Final = "chat"
INSTALL: Final = "go install github.com/nats-io/nats-server/v2@latest"
OLDEST_SERVER: Final = (2, 14)  # the first with fast batches
START, APPEND, COMMIT = range(3)  # a message's operation in a fast batch
RETRY_TIMEOUT_S: Final = 1.0  # a request is sent again after this time, because it may be lost if the leader dies
RETRY_PAUSE_S: Final = 0.05


@asynccontextmanager
async def _client(ports: Sequence[int], *, reconnect: bool = True) -> AsyncIterator[Any]:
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
        """Publish the burst as one fast batch, whose messages the server stores as they come, and acks together.

        nats-py has no call for that. Each message's reply subject gives the batch, its rate of acks, and the message's place.
        """
        inbox, count = self._client.new_inbox(), len(burst)
        replies = await self._client.subscribe(f"{inbox}.>")
        for k, (session, _, body) in enumerate(burst, 1):
            reply = f"{inbox}.{count}.fail.{k}.{COMMIT if k == count else START if k == 1 else APPEND}.$FI"
            await self._client.publish(f"{STREAM}.{session}", body, reply, labels and {labels.name: labels.values[k - 1]})
        return self._positions(replies, count)

    async def _positions(self, replies: Any, count: int) -> range:
        """The positions are consecutive, because only this connection writes."""
        while (ack := json.loads((await replies.next_msg(limits.STUCK_S)).data)).get("type") == "ack":
            pass  # This one is only for flow control.
        await replies.unsubscribe()
        if "error" in ack or ack.get("count") != count:
            raise self._error(f"a batch of {count} messages was not stored whole: {ack}")
        return range(ack["seq"] - count + 1, ack["seq"] + 1)

    async def _pages(self, first_position: int, count: int) -> AsyncIterator[list[Any]]:
        """Yield these messages from an ordered push consumer. A pull consumer takes about twice as long."""
        from nats.js.api import ConsumerConfig, DeliverPolicy

        page, pages, untaken = list[Any](), asyncio.Queue[list[Any]](), count

        async def take(message: Any) -> None:
            nonlocal page, untaken
            page.append(message)
            untaken -= 1
            if len(page) == limits.PAGE_MESSAGES or not untaken:
                pages.put_nowait(page)
                page = []

        config = ConsumerConfig(deliver_policy=DeliverPolicy.BY_START_SEQUENCE, opt_start_seq=first_position)
        consumer = await self._stream.subscribe(f"{STREAM}.*", cb=take, stream=STREAM, config=config, ordered_consumer=True)
        for _ in range(0, count, limits.PAGE_MESSAGES):
            yield await asyncio.wait_for(pages.get(), limits.STUCK_S)
        await consumer.unsubscribe()

    async def follow(self, written: WrittenMessages) -> AsyncIterator[ReadBatch]:
        def rows(messages: Sequence[Any]) -> list[ReadRow]:
            return [(one.subject.partition(".")[2], one.data, (one.headers or {}).get(written.label)) for one in messages]

        async for page in self._pages(written.first_position, written.messages):
            yield ReadBatch(len(page), partial(rows, page))

    async def read(self, sessions: Collection[str], visit: Visitor) -> None:
        async for page in self._pages(1, (await self._stream.stream_info(STREAM)).state.messages):
            for message in page:
                if (session := message.subject.partition(".")[2]) in sessions:
                    visit(session, message.metadata.sequence.stream, message.data)


@asynccontextmanager
async def _connect(ports: Sequence[int]) -> AsyncIterator[LogConnection]:
    async with _client(ports) as client:
        yield _NatsConnection(client)


async def _ensure_stream(ports: Sequence[int]) -> tuple[int, str] | None:
    """Create the stream if necessary. Return its leader's index and the server version, or None while the cluster forms."""
    from nats.errors import Error

    try:
        async with _client(ports, reconnect=False) as client:
            if ((version := client.connected_server_version).major, version.minor) < OLDEST_SERVER:
                raise UsageError(f"this nats-server has no fast batches: {INSTALL}")
            stream = client.jetstream(timeout=RETRY_TIMEOUT_S)
            await stream.add_stream(name=STREAM, subjects=[f"{STREAM}.*"], num_replicas=limits.COPIES, allow_batched=True)
            cluster = (await stream.stream_info(STREAM)).cluster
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
def _deploy(directory: Path, configuration: str, progress: Progress, timeout_s: float) -> Iterator[PeerDeployment]:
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
            return wait_until(lambda: asyncio.run(_ensure_stream(ports)), "the NATS stream", timeout_s, servers)

        leader, version = describe()
        pids = [one.process.pid for one in servers]

        def leader_pids() -> list[int]:
            current, _ = describe()
            return [pids[current]]

        endpoint = Endpoint(partial(_connect, ports[leader:] + ports[:leader]))  # the leader first, to save a hop
        yield PeerDeployment(endpoint, version, {"server": pids}, leader_pids)


def _missing() -> list[str]:
    advice = f"nats-server is not on the PATH or in NATS_SERVER: {INSTALL}"
    return ([] if is_program(find_server("nats-server")) else [advice]) + missing_library("nats", "nats-py")


NATS: Final = Peer(
    "nats",
    acks={"default": "two of three copies, not synced", "syncing": "two of three copies, synced"},
    missing=_missing,
    deploy=_deploy,
    client_calls=dict.fromkeys(("pipelined", *BULK_WORKLOADS), "a fast batch")
    | dict.fromkeys(FOLLOWING_WORKLOADS, "an ordered push consumer"),
    unsupported=dict.fromkeys(READING_WORKLOADS, "no request returns the last 20 messages of a subject"),
)
