"""The interface through which `bench chat` and `bench peers` use a log system, and its implementation for trilogue.

A position identifies a message in that system's own terms: a seq, a stream sequence or an offset. It is positive and increases
within a session. A send returns it negated if the ack reports too few copies.
"""

import asyncio
from abc import ABC, abstractmethod
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Iterable, Sequence
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from dataclasses import dataclass
from functools import partial
from typing import Any, NamedTuple

from trilogue.actors.protocol.errors import Overloaded, Unavailable
from trilogue.actors.protocol.limits import DEFAULT_LIMITS
from trilogue.actors.runtime.tasks import for_each
from trilogue.bench import limits
from trilogue.bench.load.budget import DiskBudget
from trilogue.bench.load.driver import LoadTarget, pages_of, post_many_when_room
from trilogue.bench.load.traffic import SENDER_LABEL
from trilogue.client import Ack, Client

type Outgoing = tuple[str, int, bytes]  # the session, a number that is unique within it, and the body
type Visitor = Callable[[str, int, bytes], None]  # receives the session, position and body of a stored message
Row = tuple[str, bytes, str | None]  # the session, the body and the label of a message that a reader has got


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
    rows: Callable[[], Iterable[Row]]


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
    """Return the endpoint of a running trilogue system."""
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
        return self._bulk_positions(await post_many_when_room(self._client, pairs, **options))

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
            async for page in pages_of(self._client, session):
                for message in page:
                    visit(session, message.seq, message.body)

        await for_each(sessions, read_session, limits.READ_AT_ONCE_SESSIONS)


def _rows_of(table: Any, label: str) -> Iterable[Row]:
    if label == SENDER_LABEL:
        labels = table["sender"].to_pylist()
    else:
        labels = [dict(headers or ()).get(label) for headers in table["headers"].to_pylist()]
    return zip(table["session"].to_pylist(), table["body"].to_pylist(), labels, strict=True)
