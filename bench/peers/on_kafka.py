"""Kafka: three KRaft nodes and one topic with three replicas, keyed by session, through confluent-kafka (librdkafka)."""

import asyncio
import base64
import os
import secrets
import shutil
import threading
from collections.abc import AsyncIterator, Awaitable, Collection, Iterator, Sequence, Sized
from contextlib import ExitStack, asynccontextmanager, closing, contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Any, Final

from trilogue.actors.protocol.errors import Unavailable
from trilogue.bench import limits
from trilogue.bench.load.callers import Endpoint, Labels, LogConnection, Outgoing, ReadBatch, ReadRow, Visitor, WrittenMessages
from trilogue.bench.output.report import Progress
from trilogue.bench.peers.peer import FOLLOWING_WORKLOADS, PARTITIONS, READING_WORKLOADS, Peer, PeerDeployment
from trilogue.bench.peers.servers import HOST, free_ports, missing_library, server, wait_until

TOPIC: Final = "chat"
# The JVM settings from Kafka's start script. The script itself is not used, because it opens a JMX port on every interface.
JVM_OPTIONS: Final = (
    "-Xms1G",
    "-Xmx1G",
    "-XX:+UseG1GC",
    "-XX:MaxGCPauseMillis=20",
    "-XX:InitiatingHeapOccupancyPercent=35",
    "-XX:+ExplicitGCInvokesConcurrent",
    "-XX:MaxInlineLevel=15",
    "-Djava.net.preferIPv4Stack=true",
)
CLIENT_SETTINGS: Final = {"enable.metrics.push": False, "log_level": 0, "socket.nagle.disable": True}
PRODUCER_SETTINGS: Final = {"acks": "all", "enable.idempotence": True}
# Kafka's linger.ms, by the number of concurrent callers from which it applies. Each was measured as the best of 0, 1 and 5 ms.
LINGER_MS: Final = {1: 0, 64: 1, 256: 5}
CONSUMER_SETTINGS: Final = {"group.id": "bench", "enable.auto.commit": False, "fetch.queue.backoff.ms": 10}
CONSUMED_MESSAGES_MAX: Final = 10_000
POLL_S: Final = 0.1


class _AsyncProducer:
    """A Kafka producer whose delivery reports can be awaited. A background thread polls for the reports."""

    def __init__(self, settings: dict[str, Any]) -> None:
        from confluent_kafka import Producer

        self._producer, self._loop = Producer(settings), asyncio.get_running_loop()
        self._reports: list[tuple[asyncio.Future[int], Any, Any]] = []  # belongs to the polling thread
        self._closing = threading.Event()
        self._thread = threading.Thread(target=self._poll_reports, daemon=True)
        self._thread.start()

    def close(self) -> None:
        self._closing.set()
        self._thread.join()

    def send(self, session: str, body: bytes) -> asyncio.Future[int]:
        future: asyncio.Future[int] = self._loop.create_future()
        self._producer.produce(TOPIC, body, session, on_delivery=partial(self._on_delivery, future))
        return future

    def _on_delivery(self, future: asyncio.Future[int], error: Any, message: Any) -> None:
        self._reports.append((future, error, message))

    def _poll_reports(self) -> None:
        """Poll for delivery reports, and pass them to the event loop in one batch per poll."""
        while not self._closing.is_set():
            self._producer.poll(POLL_S)
            if self._reports:
                reports, self._reports = self._reports, []
                self._loop.call_soon_threadsafe(self._resolve, reports)

    def _resolve(self, reports: Sequence[tuple[asyncio.Future[int], Any, Any]]) -> None:
        for future, error, message in reports:
            if future.cancelled():
                continue
            if error is None:
                future.set_result(message.offset() + 1)
            else:
                future.set_exception(Unavailable(str(error)))


class _KafkaConnection(LogConnection):
    burst_messages = 1_000
    bursts_in_flight = 64

    def __init__(self, settings: dict[str, Any]) -> None:
        from confluent_kafka import Consumer, Producer

        self._consumer = Consumer(settings | CONSUMER_SETTINGS)
        self._settings, producing = settings, settings | PRODUCER_SETTINGS
        self._producers = {callers: _AsyncProducer(producing | {"linger.ms": ms}) for callers, ms in LINGER_MS.items()}
        self._current = self._producers[1]
        self._batching = Producer(producing | {"linger.ms": max(LINGER_MS.values())})
        self._polls_bursts = asyncio.Lock()

    def close(self) -> None:
        self._consumer.close()
        for producer in self._producers.values():
            producer.close()

    def tune(self, callers: int) -> None:
        self._current = self._producers[max(least for least in LINGER_MS if least <= callers)]

    async def send(self, session: str, number: int, body: bytes) -> int:
        return await self._current.send(session, body)

    async def submit(self, burst: Sequence[Outgoing]) -> Awaitable[Sequence[int]]:
        produce = self._batching.produce
        positions = dict[int, int]()
        errors = list[Any]()

        def delivered(k: int, error: Any, message: Any) -> None:
            if error is None:
                positions[k] = message.offset() + 1
            else:
                errors.append(error)

        async def acked() -> list[int]:
            await self._reported(len(burst), positions, errors)
            return [positions[k] for k in range(len(burst))]

        for k, (session, _, body) in enumerate(burst):
            produce(TOPIC, body, session, on_delivery=partial(delivered, k))
        return acked()

    async def submit_bulk(self, burst: Sequence[Outgoing], labels: Labels | None = None) -> Awaitable[Sequence[int]]:
        """All messages share one callback. The topic has one partition, so their reports arrive in order."""
        positions = list[int]()
        errors = list[Any]()

        def delivered(error: Any, message: Any) -> None:
            if error is None:
                positions.append(message.offset() + 1)
            else:
                errors.append(error)

        async def acked() -> list[int]:
            await self._reported(len(burst), positions, errors)
            return positions

        if labels is not None:  # `produce_batch` takes no headers.
            produce, name = self._batching.produce, labels.name
            for (session, _, body), value in zip(burst, labels.values, strict=True):
                produce(TOPIC, body, session, headers={name: value}, on_delivery=delivered)
            return acked()
        batch = [{"key": session, "value": body} for session, _, body in burst]
        if self._batching.produce_batch(TOPIC, batch, on_delivery=delivered) < len(batch):
            raise Unavailable(str(next(message["_error"] for message in batch if "_error" in message)))
        return acked()

    async def _reported(self, messages: int, positions: Sized, errors: Sequence[Any]) -> None:
        """Wait until the callbacks have collected this many positions. Raises `Unavailable` if they collect an error."""
        # Poll for Kafka's delivery reports in this task, because a polling thread would compete for the GIL once per
        # message. The lock lets only the task with the oldest messages poll.
        async with self._polls_bursts:
            while len(positions) < messages and not errors:
                if not self._batching.poll(0):
                    await asyncio.sleep(limits.TICK_S)
        if errors:
            raise Unavailable(str(errors[0]))

    async def follow(self, written: WrittenMessages) -> AsyncIterator[ReadBatch]:
        from confluent_kafka import TopicPartition

        def rows(messages: Sequence[Any]) -> Iterator[ReadRow]:
            for one in messages:
                if (error := one.error()) is not None:
                    raise Unavailable(str(error))
                label = dict(one.headers() or ()).get(written.label)
                yield one.key().decode(), one.value(), label and label.decode()

        self._consumer.assign([TopicPartition(TOPIC, 0, written.first_position - 1)])
        left = written.messages
        while left > 0:
            if messages := self._consumer.consume(min(left, CONSUMED_MESSAGES_MAX), POLL_S):
                left -= len(messages)
                yield ReadBatch(len(messages), partial(rows, messages))
        self._consumer.unassign()

    async def read(self, sessions: Collection[str], visit: Visitor) -> None:
        from confluent_kafka import OFFSET_BEGINNING, Consumer, KafkaError, TopicPartition

        with closing(Consumer(self._settings | CONSUMER_SETTINGS | {"enable.partition.eof": True})) as consumer:
            unfinished = set(range(PARTITIONS))
            consumer.assign([TopicPartition(TOPIC, partition, OFFSET_BEGINNING) for partition in unfinished])
            while unfinished:
                for message in consumer.consume(limits.PAGE_MESSAGES, POLL_S):
                    if (error := message.error()) is None:
                        if (session := message.key().decode()) in sessions:
                            visit(session, message.offset() + 1, message.value())
                    elif error.code() == KafkaError._PARTITION_EOF:
                        unfinished.discard(message.partition())
                    else:
                        raise Unavailable(str(error))
                await asyncio.sleep(0)


@asynccontextmanager
async def _connect(settings: dict[str, Any]) -> AsyncIterator[LogConnection]:
    with closing(_KafkaConnection(settings)) as connection:
        yield connection


def _main_jar() -> Path | None:
    if home := os.environ.get("KAFKA_HOME"):
        root = Path(home).absolute()
    elif script := shutil.which("kafka-server-start.sh"):
        root = Path(script).resolve().parents[1]
    else:
        return None
    return min(root.glob("libs/kafka_2.*.jar"), key=lambda jar: len(jar.name), default=None)


def _java() -> str | None:
    home = os.environ.get("JAVA_HOME")
    return shutil.which("java", path=f"{home}/bin" if home else None)


def _missing() -> list[str]:
    kafka = (
        "Kafka is not on the PATH or in KAFKA_HOME: curl -L https://archive.apache.org/dist/kafka/4.0.0/kafka_2.13-4.0.0.tgz "
        "| tar xz && export KAFKA_HOME=$PWD/kafka_2.13-4.0.0"
    )
    java = "java is not on the PATH or in JAVA_HOME: apt install default-jre-headless"
    absent = [advice for advice, found in ((kafka, _main_jar()), (java, _java())) if not found]
    return absent + missing_library("confluent_kafka", "confluent-kafka")


def _properties(k: int, ports: Sequence[int], controllers: Sequence[int]) -> str:
    settings = {
        "process.roles": "broker,controller",
        "node.id": k,
        "controller.quorum.voters": ",".join(f"{node}@{HOST}:{port}" for node, port in enumerate(controllers)),
        "listeners": f"PLAINTEXT://{HOST}:{ports[k]},CONTROLLER://{HOST}:{controllers[k]}",
        "advertised.listeners": f"PLAINTEXT://{HOST}:{ports[k]}",
        "controller.listener.names": "CONTROLLER",
        "log.dirs": f"node-{k}",
        "auto.create.topics.enable": "false",
        "offsets.topic.num.partitions": 1,
    }
    return "".join(f"{name}={value}\n" for name, value in settings.items())


def _leaders(admin: Any, *, syncs: bool) -> list[int]:
    """Create the topic if necessary. Return each partition's leader, or an empty list unless all replicas are in sync."""
    from confluent_kafka import KafkaException
    from confluent_kafka.admin import NewTopic

    with suppress(KafkaException):
        metadata = admin.list_topics(timeout=1)
        if TOPIC in metadata.topics:
            partitions = metadata.topics[TOPIC].partitions.values()
            if all(one.leader >= 0 and len(one.isrs) == limits.COPIES for one in partitions):
                return [one.leader for one in partitions]
        elif len(metadata.brokers) == limits.COPIES:
            config = {"min.insync.replicas": "2"} | ({"flush.messages": "1"} if syncs else {})
            admin.create_topics([NewTopic(TOPIC, PARTITIONS, limits.COPIES, config=config)])[TOPIC].result()
    return []


@contextmanager
def _deploy(
    directory: Path, configuration: str, progress: Progress, timeout_s: float = limits.START_TIMEOUT_S
) -> Iterator[PeerDeployment]:
    from confluent_kafka.admin import AdminClient

    jar = _main_jar()
    java = _java()
    free = free_ports(2 * limits.COPIES)
    assert jar is not None
    assert java is not None
    ports, controllers = free[: limits.COPIES], free[limits.COPIES :]
    files = [directory / f"node-{k}.properties" for k in range(limits.COPIES)]
    cluster_id = base64.urlsafe_b64encode(b"\x01" + secrets.token_bytes(15)).decode().rstrip("=")
    with ExitStack() as stack:
        formatters = []
        for k, file in enumerate(files):
            file.write_text(_properties(k, ports, controllers))
            tool = [java, "-XX:TieredStopAtLevel=1", "-cp", f"{jar.parent}/*", "kafka.tools.StorageTool"]
            formatter = server([*tool, "format", "-t", cluster_id, "-c", file], file.with_suffix(".out"))
            formatters.append(stack.enter_context(formatter))
        wait_until(lambda: all(one.process.poll() is not None for one in formatters), "Kafka's storage", timeout_s)
        for one in formatters:
            if one.process.returncode:
                raise one.failure()
        command = [java, *JVM_OPTIONS, "-cp", f"{jar.parent}/*", "kafka.Kafka"]
        servers = [stack.enter_context(server([*command, file], file.with_suffix(".log"))) for file in files]
        pids = [one.process.pid for one in servers]
        settings = {"bootstrap.servers": ",".join(f"{HOST}:{port}" for port in ports), **CLIENT_SETTINGS}

        def leader() -> list[int]:
            admin = AdminClient(dict(settings))
            leaders = wait_until(lambda: _leaders(admin, syncs=configuration == "syncing"), "Kafka's topic", timeout_s, servers)
            return [pids[leaders[0]]]

        leader()
        yield PeerDeployment(Endpoint(partial(_connect, settings)), jar.stem.partition("-")[2], {"server": pids}, leader)


KAFKA: Final = Peer(
    "kafka",
    acks={
        "default": "all in-sync copies (three; at least two), not synced",
        "syncing": "all in-sync copies (three; at least two), synced",
    },
    missing=_missing,
    deploy=_deploy,
    client_calls={"pipelined": "produce", "bulk": "produce_batch", "chat": "produce", "orders": "produce"}
    | dict.fromkeys(FOLLOWING_WORKLOADS, "consume"),
    unsupported=dict.fromkeys(READING_WORKLOADS, "no request returns the last 20 messages of a key"),
    warm_up_s_min=45,  # on two cores, the JIT compiler keeps raising the rate for about 40 s
)
