"""What the reader of a call's events gets (`CallHandle.events`). ``commits.event_reader`` does the reading."""

import asyncio
from collections import deque
from collections.abc import AsyncIterator, Callable, Coroutine, Iterator, MutableMapping
from typing import Any, NamedTuple, Protocol


class CallEvent(NamedTuple):
    """A value that a call has emitted (`Context.emit`), or a notice that earlier events no longer count.

    Attributes:
        position: Grows with each event of the call, from 1. Pass it as `after` to continue.
        value: The emitted value as JSON data. It is None if the event has `discards`.
        step: The name of the step that has emitted the value, or "" outside of steps.
        discards: The positions of earlier events whose work is repeated. A late reader may not have seen all of them.
    """

    position: int
    value: Any = None
    step: str = ""
    discards: tuple[int, ...] = ()

    def apply(self, values: MutableMapping[int, Any]) -> None:
        """Update `values`, which maps the position of each event that counts to its value, in the order of the positions."""
        for position in self.discards:
            values.pop(position, None)
        if not self.discards:
            values[self.position] = self.value


class EventSource(Protocol):
    """Reads one call's events."""

    async def batch(self) -> list[CallEvent]:
        """Wait for the next events. Return an empty list at the end. A cancelled wait consumes no event."""

    def close(self) -> None:
        """Stop reading. Any thread may call this."""


class CallEvents(AsyncIterator[CallEvent]):
    """An iterator over a call's events. A cancelled wait consumes no event, and dropping the iterator closes it."""

    def __init__(self, source: EventSource) -> None:
        self._source = source
        self._taken: deque[CallEvent] = deque()
        self._filling = asyncio.Lock()

    async def __anext__(self) -> CallEvent:
        if not self._taken and not await self._fill():
            raise StopAsyncIteration
        return self._taken.popleft()

    async def aclose(self) -> None:
        """End the iteration."""
        self._close()

    async def _fill(self) -> bool:
        async with self._filling:
            if not self._taken:
                self._taken.extend(await self._source.batch())
        return bool(self._taken)

    def _close(self) -> None:
        self._taken.clear()
        self._source.close()

    def __del__(self) -> None:
        self._source.close()


class SyncCallEvents(Iterator[CallEvent]):
    """A blocking `CallEvents`, for one thread at a time. `run` runs a coroutine function in the client's thread."""

    def __init__(self, run: Callable[[Callable[[], Coroutine[Any, Any, bool]]], bool], events: CallEvents) -> None:
        self._run = run
        self._async = events

    def __next__(self) -> CallEvent:
        if not self._async._taken and not self._run(self._async._fill):
            raise StopIteration
        return self._async._taken.popleft()

    def close(self) -> None:
        """End the iteration."""
        self._async._close()
