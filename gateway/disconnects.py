"""Notices that a request's connection has closed, so that the request stops waiting. Rules:

1. ASGI reports a disconnect only as the event after the body. Waiting for it takes a task, which starts only once a request
   has lasted `WATCH_AFTER_S`.
2. A watch that starts before the body was read keeps the body's events for `receive`.
"""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Callable, Iterator, MutableMapping
from typing import Any, Final

from trilogue.gateway.responses import BadRequest, Receive

WATCH_AFTER_S: Final = 0.05
EARLY_BODY_BYTES_MAX: Final = 65_536
"""The largest body that is read while its request is queued. A server has buffered that much in any case."""


class DisconnectWatch:
    """The incoming ASGI events of one request. Call `stop` when the request ends."""

    def __init__(self, receive: Receive) -> None:
        self._receive = receive
        self._loop = asyncio.get_running_loop()
        self._timer: asyncio.TimerHandle | None = None
        self._task: asyncio.Task[None] | None = None
        self._events: asyncio.Queue[MutableMapping[str, Any]] | None = None
        self._callbacks: list[Callable[[], object]] = []
        self._has_body = False
        self._is_closed = False

    def start(self) -> None:
        """Begin to watch. This reads and holds the rest of the body."""
        if self._task is None:
            self._timer = self._loop.call_later(WATCH_AFTER_S, self._spawn)

    def stop(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
        if self._task is not None:
            self._task.cancel()

    async def receive(self) -> MutableMapping[str, Any]:
        """Return the body's next event, or a disconnect. Call `start` again after the last one."""
        if self._events is not None:
            return await self._events.get()
        self.stop()
        return await self._next_event()

    @contextlib.contextmanager
    def calling(self, callback: Callable[[], object]) -> Iterator[None]:
        self._callbacks.append(callback)
        try:
            if self._is_closed:
                callback()
            yield
        finally:
            self._callbacks.remove(callback)

    @contextlib.asynccontextmanager
    async def cancelling(self) -> AsyncIterator[None]:
        """Cancel the block with `BadRequest` when the connection closes. The block always runs up to its first wait."""
        try:
            async with asyncio.timeout(None) as wait:
                with self.calling(lambda: wait.reschedule(self._loop.time())):
                    yield
        except TimeoutError:
            if not wait.expired():
                raise
            raise BadRequest(400, "the connection has closed before the response") from None

    async def _next_event(self) -> MutableMapping[str, Any]:
        event = await self._receive()
        self._is_closed = self._has_body or event["type"] != "http.request"
        self._has_body = not event.get("more_body", False)
        return event

    def _spawn(self) -> None:
        self._events = asyncio.Queue()
        self._task = self._loop.create_task(self._watch(self._events))

    async def _watch(self, events: asyncio.Queue[MutableMapping[str, Any]]) -> None:
        while not self._is_closed:
            events.put_nowait(await self._next_event())
        for callback in self._callbacks:
            callback()
