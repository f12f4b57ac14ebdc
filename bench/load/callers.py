"""The load of `chat`, `peers` and `scale`: it runs workloads on any log system, times them, and verifies them.

A system is reached through a `LogConnection`. A *position* identifies a message in that system's own terms: a seq, a stream
sequence or an offset. It is positive and increases within a session. A send returns it negated if the ack has too few copies.
"""

import asyncio
import gc
import itertools
import os
import random
import signal
import time
from abc import ABC, abstractmethod
from array import array
from collections import defaultdict, deque
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Iterable, Sequence
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from dataclasses import dataclass, replace
from functools import partial
from typing import Any, Final, NamedTuple

import numpy as np

from trilogue.actors.protocol.errors import Overloaded, Unavailable
from trilogue.actors.protocol.limits import DEFAULT_LIMITS
from trilogue.actors.runtime.tasks import for_each
from trilogue.bench import limits
from trilogue.bench.load import driver, sending
from trilogue.bench.load.checker import Anomalies, LogChecker, Verdicts
from trilogue.bench.load.driver import CallerJob, DiskBudget, LoadTarget, Parent, Report, Shape, TimedShare
from trilogue.bench.load.workload import SENDER_LABEL, TRAFFIC, Bodies, Noise, Traffic, Workload
from trilogue.client import Ack, Client

type Outgoing = tuple[str, int, bytes]  # the session, a number that is unique within it, and the body
type Visitor = Callable[[str, int, bytes], None]  # receives the session, position and body of a stored message
type ReadRow = tuple[str, bytes, str | None]  # the session, the body and the label of a message that a reader has got


class Labels(NamedTuple):
    """What each message of a burst carries beside its body: its sender, or else the header `name`."""

    name: str
    values: Sequence[str]


class WrittenMessages(NamedTuple):
    """Consecutive messages of a log, all in sessions with this prefix. `bookmark` was taken before the first was sent."""

    prefix: str
    bookmark: str
    first_position: int
    messages: int
    label: str


class ReadBatch(NamedTuple):
    """Messages as a reader returns them. `rows` converts them for the checker, which is not timed."""

    messages: int
    rows: Callable[[], Iterable[ReadRow]]


class LogConnection(ABC):
    """One client connection to a measured log system, such as trilogue or Kafka."""

    burst_messages: int
    bursts_in_flight: int

    def tune(self, callers: int) -> None:  # noqa: B027
        """Choose the client's best settings for this many concurrent callers. By default, do nothing."""

    @abstractmethod
    async def send(self, session: str, number: int, body: bytes) -> int:
        """Store one message and return its position. The message must be stored exactly once, even if a failover occurs."""

    @abstractmethod
    async def submit_bulk(self, burst: Sequence[Outgoing], labels: Labels | None = None) -> Awaitable[Sequence[int]]:
        """Enqueue messages, in call order. Return an awaitable that gives their positions once all of them are acked."""

    async def submit(self, burst: Sequence[Outgoing]) -> Awaitable[Sequence[int]]:
        """Like `submit_bulk`, through the client's call for one message. The default suits a client with only one such call."""
        return await self.submit_bulk(burst)

    async def bookmark(self) -> str:
        """Return the log's present end, if `follow` cannot begin at a position."""
        return ""

    def follow(self, written: WrittenMessages) -> AsyncIterator[ReadBatch]:
        """Yield these messages, through the client's fastest reader of many sessions."""
        raise Unavailable("this log has no reader of many sessions")

    async def recent(self, session: str, count: int) -> list[bytes]:
        """Return the bodies of the session's last `count` messages, oldest first."""
        raise Unavailable("this log has no request that returns a session's last messages")

    @abstractmethod
    async def read(self, sessions: Collection[str], visit: Visitor) -> None:
        """Visit all messages of these sessions, each session in its stored order."""


@dataclass(frozen=True, slots=True)
class Endpoint:
    """How to connect to a running log system. This object is sent to the client processes, so `connect` must be picklable."""

    connect: Callable[[], AbstractAsyncContextManager[LogConnection]]
    counts_from_one: bool = False  # whether the log promises that each session's positions are 1, 2, 3, …


def trilogue_endpoint(target: LoadTarget) -> Endpoint:
    return Endpoint(partial(_connect, target), counts_from_one=True)


@asynccontextmanager
async def _connect(target: LoadTarget) -> AsyncIterator[LogConnection]:
    async with target.client() as client:
        yield _TrilogueConnection(client, target.copies, target.budget)


class _TrilogueConnection(LogConnection):
    # As in `bench throughput`, only the size of the outbox limits the number of messages in flight.
    burst_messages = limits.BURST_MESSAGES
    bursts_in_flight = DEFAULT_LIMITS.outbox_messages_max // limits.BURST_MESSAGES

    def __init__(self, client: Client, copies: int, budget: DiskBudget | None = None) -> None:
        self._client, self._copies = client, copies
        self._budget = budget
        self._sent_bytes = 0

    async def send(self, session: str, number: int, body: bytes) -> int:
        if self._budget is not None:
            self._sent_bytes += len(body) + limits.STORED_MESSAGE_BYTES
            if self._sent_bytes > self._budget.bytes_max:
                raise self._budget.used_up()
        ack = await self._client.send(session, body)
        return ack.seq if ack.copies >= self._copies else -ack.seq

    async def submit(self, burst: Sequence[Outgoing]) -> Awaitable[Sequence[int]]:
        post, futures = self._client.post, []
        for session, _, body in burst:
            while True:
                try:
                    futures.append(post(session, body))
                    break
                except Overloaded:
                    await self._client.drain()
        return self._positions(futures)

    async def submit_bulk(self, burst: Sequence[Outgoing], labels: Labels | None = None) -> Awaitable[Sequence[int]]:
        options: dict[str, Any] = {}
        if labels is not None:
            name, values = labels
            options = {"sender": values} if name == SENDER_LABEL else {"headers": [{name: value} for value in values]}
        pairs = [(session, body) for session, _, body in burst]
        return self._bulk_positions(await sending.post_many_when_room(self._client, pairs, **options))

    async def bookmark(self) -> str:
        async with self._client.follow("*", "now") as reader:
            return reader.cursor

    async def follow(self, written: WrittenMessages) -> AsyncIterator[ReadBatch]:
        left = written.messages
        async with self._client.follow(f"{written.prefix}*", written.bookmark) as reader:
            while left > 0:
                table = await reader.table()
                left -= len(table)
                yield ReadBatch(len(table), partial(_rows_of, table, written.label))

    async def _positions(self, futures: Sequence[asyncio.Future[Ack]]) -> list[int]:
        return self._positions_of([await future for future in futures])

    async def _bulk_positions(self, future: asyncio.Future[Sequence[Ack]]) -> list[int]:
        return self._positions_of(await future)

    def _positions_of(self, acks: Sequence[Ack]) -> list[int]:
        return [ack.seq if ack.copies >= self._copies else -ack.seq for ack in acks]

    async def recent(self, session: str, count: int) -> list[bytes]:
        return [message.body for message in await self._client.history(session, last=count)]

    async def read(self, sessions: Collection[str], visit: Visitor) -> None:
        async def read_session(session: str) -> None:
            async for page in sending.pages_of(self._client, session):
                for message in page:
                    visit(session, message.seq, message.body)

        await for_each(sessions, read_session, limits.READ_AT_ONCE_SESSIONS)


def _rows_of(table: Any, label: str) -> Iterable[ReadRow]:
    if label == SENDER_LABEL:
        labels = table["sender"].to_pylist()
    else:
        labels = [dict(headers or ()).get(label) for headers in table["headers"].to_pylist()]
    return zip(table["session"].to_pylist(), table["body"].to_pylist(), labels, strict=True)


# ------------------------------------------------------------------ the workloads


RECENT_MESSAGES: Final = 20
WARM_UP: Final = Shape("warm-up", "warming up", "send", 8, 8)
LONE: Final = Shape("lone", "send, 1 caller", "send", 1, 1)
CALLERS: Final = Shape("callers", "send, 64 callers", "send", 64, 64)
NEW_SESSIONS: Final = Shape("new-sessions", "send, 256 callers, 10,000 new sessions", "send", 256, 10_000)
HISTORY: Final = Shape("history", "send and read the last 20, 64 callers", "history", 64, 64)
CLOSED_LOOPS: Final = (LONE, CALLERS, NEW_SESSIONS, HISTORY)


class Receipts:
    """The messages of one job, which are made as the callers need them, and their acked positions."""

    def __init__(self, bodies: Bodies, traffic: Traffic | None = None) -> None:
        self.traffic = traffic
        self.sessions: list[str] = []  # each message's session, by message number
        self.positions = array("q")  # each message's acked position, by message number; the sender fills it in
        self.verdict = Anomalies()  # what the callers' own reads have found
        self._bodies = bodies

    def issue(self, session: str) -> tuple[int, bytes]:
        number = len(self.sessions)
        self.sessions.append(session)
        self.positions.append(0)
        return number, self._bodies((number,))[0]

    def issue_many(self, sessions: Sequence[str]) -> list[tuple[str, int, bytes]]:
        numbers = range(len(self.sessions), len(self.sessions) + len(sessions))
        self.sessions += sessions
        self.positions.extend([0] * len(sessions))
        return list(zip(sessions, numbers, self._bodies(numbers), strict=True))

    def rows(self) -> Iterable[ReadRow]:
        """Return the messages as a reader must get them."""
        labels = itertools.cycle(self.traffic.values if self.traffic else [None])
        return zip(self.sessions, self._bodies(range(len(self.sessions))), labels, strict=False)

    def checker(self, *, counts_from_one: bool, rows_max: int = limits.ROWS_READY_MAX) -> LogChecker:
        """Return a checker that expects these messages. Call this only after the last ack."""
        indexes = {session: k for k, session in enumerate(dict.fromkeys(self.sessions))}
        order = np.fromiter(map(indexes.__getitem__, self.sessions), np.int64)
        workload = Workload(np.array([*indexes], object), order, self._bodies)
        return LogChecker(workload, self.positions, counts_from_one=counts_from_one, rows_max=rows_max)


class Share(TimedShare):
    def __init__(
        self,
        connection: LogConnection,
        receipts: Receipts,
        job: CallerJob,
        process: int,
        processes: int,
        seed: int,
        messages_max: int = limits.MESSAGES_MAX,
    ) -> None:
        super().__init__(job, process, processes)
        self._messages_max = messages_max
        self._connection = connection
        self._receipts = receipts
        self._seed = seed + process

    async def _work(self) -> int:
        special = {"pipelined": self._pipeline, "bulk": self._pipeline, "failover": self._fail_over}
        await special.get(self._job.shape.kind, self._closed_loop)()
        return len(self._receipts.sessions)

    async def _send(self, session: str) -> None:
        number, body = self._receipts.issue(session)
        self._receipts.positions[number] = await self._connection.send(session, number, body)

    async def _closed_loop(self) -> None:
        await asyncio.gather(*map(self._call, self._sessions_by_caller))

    async def _call(self, sessions: Sequence[str]) -> None:
        connection, receipts = self._connection, self._receipts
        clock, record = time.monotonic_ns, self._waits_ns.append
        reads = self._job.shape.kind == "history"
        acked = {session: deque[bytes](maxlen=RECENT_MESSAGES) for session in sessions} if reads else {}
        for session in itertools.cycle(sessions):
            number, body = receipts.issue(session)
            began_ns = clock()
            receipts.positions[number] = await connection.send(session, number, body)
            returned = await connection.recent(session, RECENT_MESSAGES) if reads else None
            ended_ns = clock()
            record(ended_ns - began_ns)
            if returned is not None:
                acked[session].append(body)
                if returned != list(acked[session]):
                    receipts.verdict.found("lost", f"{session}: a read of the last messages returned something else")
            if ended_ns >= self._end_ns or number >= self._messages_max:
                return

    async def _pipeline(self) -> None:
        """Keep the maximum number of messages in flight. Latency is measured from the submission of a burst to its last ack."""
        connection = self._connection
        receipts = self._receipts
        traffic = receipts.traffic
        submit = connection.submit_bulk if self._job.shape.kind == "bulk" else connection.submit
        draw = random.Random(self._seed).choices
        sessions = list(itertools.chain(*self._sessions_by_caller))
        in_flight: deque[asyncio.Task[None]] = deque()

        async def collect(first: int, began_ns: int, acks: Awaitable[Sequence[int]]) -> None:
            positions = array("q", await acks)
            self._waits_ns.append(time.monotonic_ns() - began_ns)
            receipts.positions[first : first + len(positions)] = positions

        gc.disable()  # The collector would keep scanning the pending futures. `bench throughput` disables it too.
        try:
            while (first := len(receipts.sessions)) < self._messages_max:
                if traffic is None:
                    submission = submit(receipts.issue_many(draw(sessions, k=connection.burst_messages)))
                else:
                    own, values = traffic.addressing(self._job.prefix, first, connection.burst_messages)
                    submission = connection.submit_bulk(receipts.issue_many(own), Labels(traffic.label, values))
                in_flight.append(asyncio.create_task(collect(first, time.monotonic_ns(), await submission)))
                await asyncio.sleep(0)
                while in_flight and (in_flight[0].done() or len(in_flight) >= connection.bursts_in_flight):
                    await in_flight.popleft()
                if time.monotonic_ns() >= self._end_ns:
                    break
            await asyncio.gather(*in_flight)
        finally:
            gc.enable()

    async def _fail_over(self) -> None:
        """Measure the failover stall: the time from the kill until every caller has an ack for a message sent afterwards."""
        killed = asyncio.Event()

        async def call(session: str) -> None:
            while not killed.is_set():
                await self._send(session)
            await self._send(session)

        calls = asyncio.gather(*(call(sessions[0]) for sessions in self._sessions_by_caller))
        await asyncio.sleep(self._job.seconds)
        killed_ns = time.monotonic_ns()
        for pid in self._job.victims:
            os.kill(pid, signal.SIGKILL)
        killed.set()
        await calls
        self._stall_ns = time.monotonic_ns() - killed_ns


class ReadingShare(TimedShare):
    """A workload that reads the messages of an earlier job. Latency is the wait for a batch."""

    def __init__(self, connection: LogConnection, receipts: Receipts, prefix: str, bookmark: str, job: CallerJob) -> None:
        super().__init__(job, 0, 1)
        label = receipts.traffic.label if receipts.traffic else ""
        self._written = WrittenMessages(prefix, bookmark, min(receipts.positions), len(receipts.sessions), label)
        self._connection = connection
        self._receipts = receipts
        self._batches: list[ReadBatch] = []

    async def run(self) -> Report:
        """Read, and then check that each session has its messages in the posted order, with their labels."""
        gc.disable()  # The collector would keep scanning the messages that are kept for the check.
        try:
            report = await super().run()
        finally:
            gc.enable()
        verdict = Anomalies()
        got = _by_session(row for batch in self._batches for row in batch.rows())
        for session, posted in _by_session(self._receipts.rows()).items():
            if (own := got.pop(session, [])) == posted:
                continue
            if missing := len({*posted}.difference(own)):
                verdict.found("lost", f"{session}: a reader did not get all messages as they were sent", missing)
            else:
                verdict.found("duplicated" if len(own) > len(posted) else "reordered", f"{session}: in what a reader got")
        for session, rows in got.items():
            verdict.found("duplicated", f"{session}: a reader got messages that were never submitted", len(rows))
        return replace(report, verdict=verdict)

    async def _work(self) -> int:
        began_ns = time.monotonic_ns()
        async for batch in self._connection.follow(self._written):
            self._batches.append(batch)
            self._waits_ns.append((now_ns := time.monotonic_ns()) - began_ns)
            began_ns = now_ns
        return sum(batch.messages for batch in self._batches)


def _by_session(rows: Iterable[ReadRow]) -> dict[str, list[ReadRow]]:
    found = defaultdict[str, list[ReadRow]](list)
    for row in rows:
        found[row[0]].append(row)
    return found


async def serve(
    parent: Parent, *, endpoint: Endpoint, seed: int, process: int, processes: int, shapes: Sequence[Shape] = ()
) -> Verdicts:
    """Run the parent's jobs. Then verify them with a new client.

    `shapes` must have those of the jobs that read, or that write a `Traffic`. Raises `Unavailable` if a request fails.
    """
    noise, by_prefix = Noise(limits.BODY_BYTES, seed), dict[str, Receipts]()
    traffics = {shape.name: TRAFFIC[shape.name](seed) for shape in shapes if shape.name in TRAFFIC}
    has_readers = any(shape.reads for shape in shapes)
    latest: dict[str, tuple[Receipts, str, str]] = {}  # each workload's last job: its messages, prefix and bookmark
    bookmark = ""  # from after the previous job, which is at least a warm-up
    with driver.failing_as_unavailable("a request"):
        async with endpoint.connect() as connection:
            async for job in driver.jobs_of(parent):
                if job.shape.reads:
                    parent.send(await ReadingShare(connection, *latest[job.shape.reads], job).run())
                    continue
                connection.tune(job.shape.callers)
                traffic = traffics.get(job.shape.name)
                receipts = by_prefix[job.prefix] = Receipts(traffic.bodies if traffic else noise, traffic)
                latest[job.shape.name] = receipts, job.prefix, bookmark
                report = await Share(connection, receipts, job, process, processes, seed).run()
                bookmark = await connection.bookmark() if has_readers else ""
                parent.send(report)
        parent.enter("reading back", sum(len(receipts.sessions) for receipts in by_prefix.values()))
        checkers = {prefix: one.checker(counts_from_one=endpoint.counts_from_one) for prefix, one in by_prefix.items()}
        owners = {session: checkers[prefix] for prefix, one in by_prefix.items() for session in set(one.sessions)}

        def visit(session: str, position: int, body: bytes) -> None:
            parent.done += 1
            owners[session].take(session, position, body)

        async with endpoint.connect() as connection:
            await connection.read(owners, visit)
    return {prefix: Anomalies.total((one.verdict, checkers[prefix].end())) for prefix, one in by_prefix.items()}
