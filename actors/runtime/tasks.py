"""Background tasks of an event loop, and timers."""

import asyncio
from collections.abc import Awaitable, Callable, Collection, Coroutine, Iterable
from concurrent.futures import Future, InvalidStateError
from contextlib import suppress
from typing import Any

from trilogue.actors.protocol.errors import TrilogueError


async def for_each[Item](
    items: Iterable[Item], work: Callable[[Item], Awaitable[object]], at_once_max: int, *, ends_at_error: bool = True
) -> None:
    """Await `work` for each item, several at a time. An error cancels the others, or without `ends_at_error` waits for them."""
    remaining = iter(items)

    async def work_on_some() -> None:
        for item in remaining:
            await work(item)

    tasks = [asyncio.create_task(work_on_some()) for _ in range(at_once_max)]
    try:
        for error in await asyncio.gather(*tasks, return_exceptions=not ends_at_error):
            if error is not None:
                raise error
    finally:
        await cancel_and_wait(tasks)


async def cancel_and_wait(tasks: Collection[asyncio.Future[Any]]) -> None:
    """Cancel the tasks, and wait until they have ended. Their errors are dropped."""
    for task in tasks:
        task.cancel()
    await asyncio.gather(*tasks, return_exceptions=True)


async def shielded[Result](future: asyncio.Future[Result]) -> Result:
    """Await a future that others share. Cancelling the wait does not cancel the future.

    Unlike `asyncio.shield`, this logs nothing if the future fails after its waiters have left, as is usual in an outage.
    """
    if not future.done():
        try:
            await asyncio.wait((future,))
        except asyncio.CancelledError:
            future.remove_done_callback(_retrieve)
            future.add_done_callback(_retrieve)
            raise
    return future.result()


def _retrieve(future: asyncio.Future[Any]) -> None:
    if not future.cancelled():
        future.exception()


def settle(future: Future[Any] | asyncio.Future[Any], error: BaseException | None, result: object = None) -> None:
    """Give a future its error, or else its result, unless it is done."""
    with suppress(InvalidStateError, asyncio.InvalidStateError):
        if error is None:
            future.set_result(result)
        else:
            future.set_exception(error)


class Tasks:
    """A group of tasks that are cancelled together. `died` is called with the name and exception of any task that fails."""

    def __init__(self, died: Callable[[str, BaseException], object]) -> None:
        self._died = died
        self._running: set[asyncio.Task[Any]] = set()
        self._shared: dict[str, asyncio.Task[Any]] = {}
        self._end: TrilogueError | None = None

    def spawn(self, work: Coroutine[Any, Any, None], name: str) -> asyncio.Task[None]:
        task = asyncio.get_running_loop().create_task(work, name=name)
        self._running.add(task)
        task.add_done_callback(self._finished)
        return task

    async def share[Result](self, name: str, work: Callable[[], Coroutine[Any, Any, Result]]) -> Result:
        """Run `work()`, or join the running task of this `name`, which no waiter can cancel. After `end`, raise its error."""
        if self._end is not None:
            raise self._end
        task = self._shared.get(name)
        if task is None or task.done():
            task = self._shared[name] = asyncio.get_running_loop().create_task(work(), name=name)
            task.add_done_callback(self._unshare)
        waiter = asyncio.current_task()
        assert waiter is not None
        earlier_cancellations = waiter.cancelling()
        try:
            result: Result = await shielded(task)
        except asyncio.CancelledError:
            if self._end is not None and task.cancelled() and waiter.cancelling() <= earlier_cancellations:
                raise self._end from None
            raise
        return result

    async def end(self, error: TrilogueError) -> None:
        """Cancel all tasks and wait for them to finish. Callers waiting in `share` get `error`."""
        self._end = error
        await cancel_and_wait([*self._running, *self._shared.values()])

    def _finished(self, task: asyncio.Task[Any]) -> None:
        self._running.discard(task)
        if not task.cancelled() and (error := task.exception()) is not None:
            self._died(task.get_name(), error)

    def _unshare(self, task: asyncio.Task[Any]) -> None:
        if self._shared.get(task.get_name()) is task:
            del self._shared[task.get_name()]


class Timer:
    """A one-shot timer that calls `callback`. If it is set several times before it fires, the earliest time applies."""

    __slots__ = ("_callback", "_handle", "_when", "is_set")

    def __init__(self, callback: Callable[[], object]) -> None:
        self.is_set = False  # whether the timer is pending
        self._callback = callback
        self._when = 0.0
        self._handle: asyncio.TimerHandle | None = None

    def at(self, when: float) -> None:
        if self._handle is None or when < self._when:
            self.stop()
            self._when = when
            self._handle = asyncio.get_running_loop().call_at(when, self._fire)
            self.is_set = True

    def after(self, seconds: float) -> None:
        self.at(asyncio.get_running_loop().time() + seconds)

    def stop(self) -> None:
        if self._handle is not None:
            self._handle.cancel()
            self._handle = None
            self.is_set = False

    def _fire(self) -> None:
        self._handle = None
        self.is_set = False
        self._callback()
