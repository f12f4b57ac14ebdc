"""What `CallHandle.events` and `CallHandle.progress` return. ``commit_io.event_reader`` reads it."""

import asyncio
from collections import deque
from collections.abc import AsyncIterator, Callable, Coroutine, Iterator, MutableMapping
from datetime import datetime
from typing import Any, NamedTuple, Protocol

from trilogue.actors.runtime.clocks import EPOCH, MICROSECOND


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


class CallProgress(NamedTuple):
    """Where a call is, as `CallHandle.progress` returns it.

    Attributes:
        status: For an unfinished call, one of waiting, running, suspended, failing, retrying, parked and paused. Otherwise
            succeeded, failed, cancelled or stopped, or done if the call is one-way or its result has expired.
        waits_for: Up to 32 waits of each kind, such as "signal:approval", "sleep:month", "actor:Card/7" or "limit:model".
            A call behind another one waits for its "turn". A token that may not read the actor's commits gets only "actor".
        due: When its next sleep, timeout or retry is due, in UTC.
        last_event: The last value that it has emitted (`Context.emit`), other than those that were discarded.
    """

    status: str
    waits_for: tuple[str, ...]
    due: datetime | None
    last_event: CallEvent | None


def progress_json(progress: CallProgress) -> dict[str, Any]:
    status, waits_for, due, event = progress
    return {
        "status": status,
        "waits_for": waits_for,
        "due_ms": due and (due - EPOCH) // MICROSECOND // 1000,
        "last_event": event and {"position": event.position, "step": event.step, "value": event.value},
    }


class EventSource(Protocol):
    async def batch(self) -> list[CallEvent]:
        """Wait for the next events. Return an empty list at the end. A cancelled wait consumes no event."""

    def close(self) -> None: ...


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
        self._async._close()
