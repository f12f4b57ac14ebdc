"""An event loop in a thread of its own, for actors and workers that run inside another program."""

import asyncio
import contextlib
import threading
from collections.abc import Awaitable, Callable, Coroutine
from concurrent.futures import Future
from typing import Any, Final

from trilogue.actors.runtime.forks import keep_loop_from_children

END_S: Final = 2.0
"""How long closing a loop waits for code that ignores its cancellation or blocks the loop."""


class LoopThread:
    def __init__(self, name: str, loop: asyncio.AbstractEventLoop, prepare: Callable[[], object]) -> None:
        keep_loop_from_children(loop)
        self.loop = loop
        self._is_over = False
        self._thread = threading.Thread(target=self._run, args=(prepare,), name=name, daemon=True)
        self._thread.start()

    def submit[T](self, work: Coroutine[Any, Any, T]) -> Future[T]:
        return asyncio.run_coroutine_threadsafe(work, self.loop)

    @property
    def ident(self) -> int:
        return self._thread.ident or 0

    def responds_within(self, timeout_s: float | None) -> bool:
        responded = threading.Event()
        self.loop.call_soon_threadsafe(responded.set)
        return responded.wait(timeout_s)

    def close(self, last: Callable[[], Awaitable[None]] | None = None, timeout_s: float | None = 2 * END_S) -> None:
        """Cancel all tasks, run `last` in the loop's final iteration, and wait up to `timeout_s` for the thread to end."""
        self.submit(self._end(last))
        self._thread.join(timeout_s)

    async def _end(self, last: Callable[[], Awaitable[None]] | None) -> None:
        await end_other_tasks()
        try:
            if last is not None:
                await last()
        finally:
            self._is_over = True
            self.loop.stop()

    def _run(self, prepare: Callable[[], object]) -> None:
        prepare()
        with contextlib.closing(self.loop):
            while not self._is_over:
                # Keep the loop running if a task raises these exceptions. The task's waiters still receive them.
                with contextlib.suppress(SystemExit, KeyboardInterrupt):
                    self.loop.run_forever()


async def end_other_tasks() -> None:
    """Cancel the loop's other tasks, and wait up to `END_S` for them. Python complains of each task that outlives its loop."""
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(END_S):
            while others := asyncio.all_tasks() - {asyncio.current_task()}:
                for task in others:
                    task.cancel()
                await asyncio.wait(others)


def run_inline[T](loop: asyncio.AbstractEventLoop, function: Callable[..., T], *arguments: Any) -> asyncio.Future[T]:
    future: asyncio.Future[T] = loop.create_future()

    def run() -> None:
        if not future.cancelled():
            try:
                future.set_result(function(*arguments))
            except Exception as error:
                future.set_exception(error)

    loop.call_soon(run)
    return future
