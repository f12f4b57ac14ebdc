"""A `concurrent.futures.Future` that an interrupt cannot leave locked.

A signal handler may raise between any two calls of the main thread. If that happens while a standard future takes its lock, the
lock stays taken, and the thread that finishes the future waits for ever. So this future shares no lock:

- **The first writer decides.** The start and the end are each one `dict.setdefault`, which is atomic.
- **A waiting thread has a lock of its own,** which the finishing thread only releases.
- **`wait` and `as_completed` get a snapshot.** They lock their futures to read the states and register a waiter in one step.
  Here, locking notes the state, and a waiter is told of any end that its snapshot lacks. A waiter has locks too, so a separate
  thread tells it.
"""

import _thread
import contextlib
import logging
import queue
import threading
import weakref
from collections.abc import Callable
from concurrent.futures import CancelledError, Future, InvalidStateError
from concurrent.futures._base import CANCELLED_AND_NOTIFIED, FINISHED, PENDING
from itertools import chain
from sys import getrefcount
from typing import Any, Final

logger = logging.getLogger(__name__)

type _End = tuple[Any, BaseException | None]
_CANCELLED: Final[_End] = (None, CancelledError())


class ThreadFuture[Result](Future[Result]):
    """A future for other threads. An interrupt in any of its calls affects only that call."""

    _is_started: bool | None = None  # False if it was cancelled first.
    _end: _End | None = None

    def __init__(self) -> None:  # Without the lock of the base class.
        self._callbacks: list[Callable[[Future[Result]], object]] = []

    def __repr__(self) -> str:
        state = "cancelled" if self.cancelled() else "finished" if self.done() else "running" if self.running() else "pending"
        return f"<Future at {id(self):#x} state={state}>"

    def done(self) -> bool:
        return self._end is not None

    def cancelled(self) -> bool:
        return self._end is _CANCELLED

    def running(self) -> bool:
        return bool(self._is_started) and self._end is None

    def cancel(self) -> bool:
        if vars(self).setdefault("_is_started", False):
            return False
        self._finish(_CANCELLED)
        return self.cancelled()

    def set_running_or_notify_cancel(self) -> bool:
        return vars(self).setdefault("_is_started", True) or not self.cancel()  # Complete an interrupted `cancel`.

    def set_result(self, result: Result) -> None:
        if not self._finish((result, None)):
            raise InvalidStateError(repr(self))

    def set_exception(self, exception: BaseException | None) -> None:
        if not self._finish((None, exception)):
            raise InvalidStateError(repr(self))

    def add_done_callback(self, fn: Callable[[Future[Result]], object]) -> None:
        self._callbacks.append(fn)
        if self._end is not None and self._remove(fn):
            self._call(fn)

    def result(self, timeout: float | None = None) -> Result:
        result: Result
        result, error = self._wait(timeout)
        if error is None:
            return result
        try:
            raise error
        finally:
            del self, error  # The traceback would keep them in a cycle.

    def exception(self, timeout: float | None = None) -> BaseException | None:
        return self._wait(timeout)[1]

    def _wait(self, timeout_s: float | None) -> _End:
        if self._end is None:
            lock = threading.Lock()
            lock.acquire()

            def wake(_: object) -> None:
                lock.release()

            try:
                self._callbacks.insert(0, wake)  # A slow callback does not delay a waiting thread.
                if self._end is None:
                    lock.acquire(timeout=-1 if timeout_s is None else max(timeout_s, 0))
            finally:
                self._remove(wake)
        if (end := self._end) is None:
            raise TimeoutError
        if end is _CANCELLED:
            raise CancelledError
        return end

    def _finish(self, end: _End) -> bool:
        """Return whether this is the future's end."""
        if vars(self).setdefault("_end", end) is not end:
            return False
        while self._callbacks:
            with contextlib.suppress(IndexError):  # Another thread has taken the last one.
                self._call(self._callbacks.pop(0))
        return True

    def _remove(self, callback: Callable[[Future[Result]], object]) -> bool:
        try:
            self._callbacks.remove(callback)
        except ValueError:
            return False
        return True

    def _call(self, callback: Callable[[Future[Result]], object]) -> None:
        try:
            callback(self)
        except Exception:
            logger.exception("a callback of %r has failed", self)

    # The standard library reads these attributes.

    @property
    def _exception(self) -> BaseException | None:  # type: ignore[override]
        return None if (end := self._end) is None or end is _CANCELLED else end[1]

    @property
    def _condition(self) -> _Snapshot:  # type: ignore[override]
        snapshots: dict[int, _Snapshot] = vars(self).setdefault("_snapshots", {})
        return snapshots.get(threading.get_ident()) or snapshots.setdefault(threading.get_ident(), _Snapshot(self))

    _waiters = _condition  # type: ignore[assignment]

    @property
    def _state(self) -> str:  # type: ignore[override]
        return self._condition.state


class _Snapshot:
    """One thread's view of a future. For `wait` and `as_completed`, it is both the future's lock and its list of waiters."""

    def __init__(self, future: ThreadFuture[Any]) -> None:
        self.state = PENDING
        self._future = weakref.proxy(future)
        self._callbacks: dict[object, Callable[[Future[Any]], None]] = {}

    def acquire(self) -> None:
        future = self._future
        self.state = PENDING if not future.done() else CANCELLED_AND_NOTIFIED if future.cancelled() else FINISHED

    def release(self, *_: object) -> None:
        pass

    __enter__ = __exit__ = release

    def append(self, waiter: Any) -> None:
        if self.state == PENDING:
            ends = _ends_for(waiter)
            self._callbacks[waiter] = callback = lambda future: ends.put((waiter, future))
            self._future.add_done_callback(callback)

    def remove(self, waiter: Any) -> None:
        self._future._remove(self._callbacks.pop(waiter, None))


type _Ends = queue.SimpleQueue[tuple[Any, Future[Any]] | None]
_queues = weakref.WeakKeyDictionary[object, _Ends]()


def _ends_for(waiter: object) -> _Ends:
    """Return the queue of the thread that tells this waiter of its futures' ends. The thread ends with the waiter."""
    if (ends := _queues.get(waiter)) is None:
        ends = _queues[waiter] = queue.SimpleQueue()
        weakref.finalize(waiter, ends.put, None)
        start_thread(threading.Thread(target=_tell_all, args=(ends,), name="trilogue-waiter", daemon=True))
    return ends


def _tell_all(ends: _Ends) -> None:
    while _tell(ends.get()):  # No variable may keep the waiter alive.
        pass


def _tell(end: tuple[Any, Future[Any]] | None) -> bool:
    match end:
        case waiter, future if future.cancelled():
            waiter.add_cancelled(future)
        case waiter, future:
            (waiter.add_result if future._exception is None else waiter.add_exception)(future)
    return end is not None


def start_thread(thread: threading.Thread) -> None:
    """Start a thread from a bare one. `Thread.start` waits under a lock that the new thread needs, and signals can reach it."""
    _thread.start_new_thread(thread.start, ())


def observed(waiters: list[Any]) -> list[int]:
    """Return the positions of the waiters, except for futures that have no callback, and that only this list holds.

    Most programs drop the futures of their posts. Nobody can see such a future's ack, which costs a sixth of a `post`.
    """
    *references, unheld = map(getrefcount, chain(waiters, [object()]))
    return [row for row, one in enumerate(waiters) if references[row] != unheld or getattr(one, "_callbacks", True)]
