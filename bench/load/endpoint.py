"""The interface through which `chat` and `peers` use a log, and its implementation for trilogue.

A position identifies a message in the log's own terms: a seq, a stream sequence or an offset. It is positive and increases
within a session.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Sequence
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from dataclasses import dataclass
from typing import Final, Protocol

from trilogue.actors.protocol.errors import Overloaded
from trilogue.actors.protocol.limits import DEFAULT_LIMITS
from trilogue.bench import limits
from trilogue.bench.load.driver import LoadTarget
from trilogue.client import Ack, Client

TOO_FEW_COPIES: Final = 0  # the position recorded for an ack with fewer copies than requested

Outgoing = tuple[str, int, bytes]  # the session, a number that is unique within it, and the body
Visitor = Callable[[str, int, bytes], None]  # receives the session, position and body of a stored message


class LogConnection(Protocol):
    """One client of a log."""

    burst_messages: int
    bursts_in_flight: int

    def tune(self, callers: int) -> None:
        """Choose the client's best settings for this many concurrent callers."""

    async def send(self, session: str, number: int, body: bytes) -> int:
        """Store one message exactly once, also across a failover, and return its position."""

    async def submit(self, burst: Sequence[Outgoing]) -> Awaitable[Sequence[int]]:
        """Enqueue messages behind those of earlier calls. The result yields their positions once all are acked."""

    async def recent(self, session: str, count: int) -> list[bytes]:
        """Return the bodies of the session's last `count` messages, oldest first."""

    async def read(self, sessions: Collection[str], visit: Visitor) -> None:
        """Visit all messages of these sessions, each session in its stored order."""


class Endpoint(Protocol):
    """How to connect to a running log. Instances are sent to the client processes."""

    @property
    def counts_from_one(self) -> bool:
        """Whether the log promises that each session's positions are 1, 2, 3, …"""

    def connect(self) -> AbstractAsyncContextManager[LogConnection]:
        """Open a client."""


@dataclass(frozen=True, slots=True)
class TrilogueEndpoint:
    """The endpoint of a running trilogue system."""

    target: LoadTarget
    counts_from_one: bool = True

    @asynccontextmanager
    async def connect(self) -> AsyncIterator[LogConnection]:
        async with self.target.client() as client:
            yield _TrilogueConnection(client, self.target.copies)


class _TrilogueConnection:
    # As in `bench throughput`, only the outbox limits what is in flight.
    burst_messages = limits.BURST_MESSAGES
    bursts_in_flight = DEFAULT_LIMITS.outbox_messages_max // limits.BURST_MESSAGES

    def __init__(self, client: Client, copies: int) -> None:
        self._client, self._copies = client, copies

    def tune(self, callers: int) -> None:
        """No setting depends on the number of callers."""

    async def send(self, session: str, number: int, body: bytes) -> int:
        ack = await self._client.send(session, body)
        return ack.seq if ack.copies >= self._copies else TOO_FEW_COPIES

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

    async def _positions(self, futures: Sequence[asyncio.Future[Ack]]) -> list[int]:
        acks = [await future for future in futures]
        return [ack.seq if ack.copies >= self._copies else TOO_FEW_COPIES for ack in acks]

    async def recent(self, session: str, count: int) -> list[bytes]:
        return [message.body for message in await self._client.history(session, last=count)]

    async def read(self, sessions: Collection[str], visit: Visitor) -> None:
        remaining = iter(sessions)

        async def read_some() -> None:
            for session in remaining:
                after = 0
                while True:
                    page = await self._client.history(session, after, limits.PAGE_MESSAGES)
                    for message in page:
                        visit(session, message.seq, message.body)
                    if len(page) < limits.PAGE_MESSAGES or page[-1].seq <= after:
                        break
                    after = page[-1].seq

        await asyncio.gather(*(read_some() for _ in range(limits.READ_AT_ONCE_SESSIONS)))
