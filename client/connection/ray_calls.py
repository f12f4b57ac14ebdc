"""Gives a deadline to the functions of Ray that wait for its head, which have none of their own.

- The functions run in daemon threads of their own. A call that hangs takes no thread from the program, and lets it exit.
- A call that misses its deadline in the queue never runs. One that has begun cannot be stopped, so pass only functions whose
  late effect is harmless.
- While all threads hang, a call fails at once. The threads return when the head does.
"""

import asyncio
import threading
import time
from collections import deque
from collections.abc import Callable
from concurrent.futures import Future, wait
from typing import Any, Final

from trilogue.actors.protocol.errors import Unavailable

THREADS_MAX: Final = 2
CALL_S_MAX: Final = 10.0
SILENT: Final = "Ray's head does not respond"


class _Threads:
    """A pool that has no thread while it is idle. A `ThreadPoolExecutor` would wait for its threads when the program exits."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._queue: deque[tuple[Future[Any], Callable[[], Any]]] = deque()
        self._busy_since_s: dict[threading.Thread, float] = {}

    def all_hang(self) -> bool:
        with self._lock:
            return sum(time.monotonic() - since_s >= CALL_S_MAX for since_s in self._busy_since_s.values()) == THREADS_MAX

    def submit[Result](self, function: Callable[[], Result]) -> Future[Result]:
        if self.all_hang():
            raise Unavailable(SILENT)
        future: Future[Result] = Future()
        with self._lock:
            self._queue.append((future, function))
            if len(self._busy_since_s) < THREADS_MAX:
                thread = threading.Thread(target=self._work, name="trilogue-ray", daemon=True)
                thread.start()
                self._busy_since_s[thread] = time.monotonic()
        return future

    def _work(self) -> None:
        while True:
            with self._lock:
                if not self._queue:
                    del self._busy_since_s[threading.current_thread()]
                    return
                future, function = self._queue.popleft()
                self._busy_since_s[threading.current_thread()] = time.monotonic()
            if future.set_running_or_notify_cancel():
                try:
                    future.set_result(function())
                except BaseException as error:
                    future.set_exception(error)


_threads = _Threads()


def is_head_silent() -> bool:
    return _threads.all_hang()


def call_ray[Result](function: Callable[[], Result], timeout_s: float = CALL_S_MAX) -> Result:
    """Return the result of `function`, which must not call this module. Blocks. Raises `Unavailable` after `timeout_s`."""
    future = _threads.submit(function)
    try:
        if not wait([future], timeout_s).done:
            raise Unavailable(SILENT)
        return future.result()
    finally:
        future.cancel()


async def await_ray[Result](function: Callable[[], Result]) -> Result:
    """Like `call_ray`, but the caller sets the deadline, and no other thread waits."""
    return await asyncio.wrap_future(_threads.submit(function))
