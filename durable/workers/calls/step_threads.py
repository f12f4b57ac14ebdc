"""The pool of threads in which a worker runs a handler's plain steps. Rules:

1. A step takes the thread that has become idle last, so there are only as many threads as steps have run at once. Each handler
   has its own pool. Otherwise one with few steps would, in time, open a connection in each thread of a busy one.
2. If none is idle, a new thread starts. ``scheduling`` bounds the running steps, without the threads of cancelled ones.
   A handler's `concurrency` bounds all its threads, because each may hold a connection.
3. An idle thread stays until the worker ends. Otherwise its thread-local connections would wait for a garbage collection.

`ThreadPoolExecutor` is unsuitable: a hung step would keep its place in the pool, and keep the process from exiting.
"""

import threading
from collections.abc import Callable
from concurrent.futures import Future
from contextvars import Context, copy_context
from functools import partial
from queue import SimpleQueue
from typing import Any, Final

from trilogue.durable.workers.limits.places import AwaitedPool
from trilogue.durable.workers.rules.scheduling.pools import PlacePool

IDLE_THREADS_MAX: Final = 256


class ThreadJob:
    """One call of a function, with a copy of its creator's context variables. `ended` holds no value, so it may be kept."""

    def __init__(self, function: Callable[[], Any]) -> None:
        self.ended: Future[None] = Future()
        self.ended.set_running_or_notify_cancel()
        self._function: Callable[[], Any] | None = partial(copy_context().run, function)
        self._result: Any = None
        self._error: BaseException | None = None

    def run(self) -> None:
        """Call the function, and keep its outcome."""
        assert self._function is not None
        try:
            self._result = self._function()
        except BaseException as error:
            self._error = error
        self._function = None
        del self  # The error's traceback has this frame.

    def take(self) -> Any:
        """Return the function's result or raise its error, and forget both."""
        try:
            if self._error is not None:
                raise self._error
            return self._result
        finally:
            self._result = self._error = None


class StepThreads:
    """Runs jobs in daemon threads. With `threads_max`, a job must hold a place of `cap` until it has ended."""

    def __init__(self, threads_max: int | None) -> None:
        self.cap = None if threads_max is None else AwaitedPool(PlacePool(threads_max))
        self._lock = threading.Lock()
        self._idle: list[SimpleQueue[ThreadJob | None]] = []  # The inbox of each idle thread.
        self._is_closed = False

    def start(self, job: ThreadJob) -> None:
        """Begin the job at once."""
        with self._lock:
            inbox = self._idle.pop() if self._idle else None
        if inbox is None:
            inbox = SimpleQueue()
            Context().run(threading.Thread(target=self._serve, args=(inbox,), name="trilogue-step", daemon=True).start)
        inbox.put(job)

    def close(self) -> None:
        """End each thread as soon as it is idle."""
        with self._lock:
            self._is_closed = True
            while self._idle:
                self._idle.pop().put(None)

    def _serve(self, inbox: SimpleQueue[ThreadJob | None]) -> None:
        while (job := inbox.get()) is not None:
            job.run()
            with self._lock:  # The thread is idle before its job ends, so that the call's next step finds it.
                if self._is_closed or len(self._idle) >= IDLE_THREADS_MAX:
                    inbox.put(None)
                else:
                    self._idle.append(inbox)
            job.ended.set_result(None)
            del job
