"""Event loops on a virtual clock, for tests that must not depend on the machine's speed.

The clock is stopped while any thread is working, and jumps to the next timer when all are waiting. So 20 ms is always enough
for work that involves no waiting, and ten seconds of retries take no real time. Each loop iteration counts as 10 µs, so
busy-waiting also terminates.

1. All loops of a test share one clock, including loops in other threads. `monotonic` in the project's modules uses it too.
2. A loop is waiting when it has no callbacks to run and nothing to read. Any other thread is waiting when it is blocked in
   `Condition.wait` (including `Queue.get`, `Event.wait` and `Future.result`) and has not been notified, when it waits for
   a client's future, or when it joins a running thread.
   Everything else counts as work, including SQLite calls and waiting for a process.
3. The network is a table of listeners, isolated from the real network in both directions. A connection is a Unix socket pair,
   so written data is readable immediately, which TCP does not guarantee on a busy kernel.
4. Any other asyncio loop is refused. It would read the virtual clock without moving it, so its timers would never fire.
"""

import _thread
import asyncio
import errno
import itertools
import math
import os
import queue
import select
import selectors
import socket
import sys
import threading
import time
from collections import deque
from collections.abc import Callable, Iterator, Mapping, Set
from contextlib import contextmanager
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from weakref import WeakKeyDictionary

import pytest
import uvloop

from trilogue.client.outbox import thread_future
from trilogue.client.outbox.thread_future import ThreadFuture

LOOK_AGAIN_S = 0.001  # The real-time interval at which a loop checks whether other threads are still working.
TESTS = str(Path(__file__).parents[1])
TURN_S = 1e-5
BEGIN_S = 1_000_000.0
NO_SLEEP = "a unit test never sleeps: wait for a condition in an event loop, whose clock is virtual (see tests/README.md)"
NO_REAL_LOOP = "its timers would never fire on the virtual clock: add @pytest.mark.real_clock to the test"

# Threads record what they wait for. Reading their stacks instead (`sys._current_frames`) can crash Python 3.11, when another
# thread has released the GIL while it leaves a function.
_blocked: WeakKeyDictionary[threading.Thread, Callable[[], bool]] = WeakKeyDictionary()
"""Maps each thread to a function that returns whether the thread is still blocked in its last wait."""
_join, _wait_for_future = threading.Thread.join, ThreadFuture._wait


class _Waiters(deque[Any]):
    """The waiters of a `threading.Condition`. A thread adds a lock here before it waits; a notification removes it."""

    def append(self, lock: Any) -> None:
        _blocked[threading.current_thread()] = lambda: lock in self
        super().append(lock)


def _recorded_join(thread: threading.Thread, timeout: float | None = None) -> None:
    _blocked[threading.current_thread()] = lambda: thread in threading.enumerate()
    try:
        _join(thread, timeout)
    finally:
        _blocked.pop(threading.current_thread(), None)


def _recorded_wait(future: ThreadFuture[Any], timeout_s: float | None) -> Any:
    _blocked[threading.current_thread()] = lambda: not future.done()
    try:
        return _wait_for_future(future, timeout_s)
    finally:
        _blocked.pop(threading.current_thread(), None)


def _recorded_start(start: Callable[[], None], _: tuple[()]) -> None:
    """A client starts its thread from a bare one, which `threading` does not list."""
    starting = set() if _clock is None else _clock.starting

    def run() -> None:
        try:
            start()
        finally:
            starting.remove(run)

    starting.add(run)
    _thread.start_new_thread(run, ())


thread_future._thread = SimpleNamespace(start_new_thread=_recorded_start)
ThreadFuture._wait = _recorded_wait
threading._deque = _Waiters
threading.Thread.join = _recorded_join


class Clock:
    """The virtual clock of one test. It advances when all threads are waiting."""

    def __init__(self) -> None:
        self.now = BEGIN_S
        self.listeners: dict[int, Listener] = {}
        self.ports = itertools.count(20_001)
        self._waiting: dict[int, tuple[Selector, float]] = {}  # thread id -> (its loop's selector, wake-up time)
        self.starting: set[object] = set()  # The threads that are about to start.
        self._jumping = threading.Lock()
        # Threads that already exist do not belong to this test.
        self._foreign = set(threading.enumerate()) - {threading.current_thread()}
        self.is_over = False

    def wait(self, selector: Selector, timeout_s: float) -> list[Any]:
        """Like `select`, in virtual time."""
        me, until = threading.get_ident(), self.now + timeout_s
        self._waiting[me] = selector, until
        try:
            while True:
                if self.is_over:
                    raise SystemExit  # Stop the thread of a loop that its test left running.
                if events := selector.look(0):
                    return events
                if self.now >= until:
                    return []
                if not self._jump(me) and (events := selector.look(LOOK_AGAIN_S)):
                    return events
        finally:
            del self._waiting[me]

    def _jump(self, me: int) -> bool:
        """Advance to the next timer, if there is one and all threads are waiting."""
        with self._jumping:
            # Snapshot all waits before checking any, so that a thread cannot wake another and then start waiting unnoticed.
            threads = threading.enumerate()
            others = [
                (thread.ident, self._waiting.get(thread.ident), _blocked.get(thread))
                for thread in threads
                if thread not in self._foreign and thread.ident != me and not isinstance(thread, threading._DummyThread)
            ]
            if not all(self._waits(*other) for other in others) or self.starting or threading.enumerate() != threads:
                return False
            if self._waiting[me][0].has_news():  # A thread may have written just before it started waiting.
                return False
            upto = min(until for _, until in list(self._waiting.values()))
            if upto < math.inf:
                self.now = max(self.now, upto)
            return upto < math.inf

    def _waits(self, thread: int | None, loop: tuple[Selector, float] | None, is_blocked: Callable[[], bool] | None) -> bool:
        if loop is not None:
            selector, until = loop
            # A loop that has left this wait may have read its news already.
            return self.now < until and not selector.has_news() and self._waiting.get(thread) is loop
        return is_blocked is not None and is_blocked()


class Selector(selectors.EpollSelector):
    """A selector that waits in virtual time."""

    def __init__(self, clock: Clock) -> None:
        super().__init__()
        self._clock = clock

    def select(self, timeout: float | None = None) -> list[Any]:
        self._clock.now += TURN_S
        events = self.look(0)
        if events or (timeout is not None and timeout <= 0):
            return events
        return self._clock.wait(self, math.inf if timeout is None else timeout)

    def look(self, timeout_s: float) -> list[Any]:
        """Like `select`, in real time."""
        return super().select(timeout_s)

    def has_news(self) -> bool:
        """Return whether `look` would return an event. Safe to call from any thread."""
        poll = select.poll()
        poll.register(self.fileno(), select.POLLIN)
        return bool(poll.poll(0))


class Listener(asyncio.AbstractServer):
    """Listens at a port that only this test's loops can reach."""

    def __init__(self, loop: VirtualLoop, make: Callable[[], Any], host: str, port: int) -> None:
        self.sockets = (self,)
        self._loop, self._make, self._name = loop, make, (host, port)
        loop.clock.listeners[port] = self

    def fileno(self) -> int:
        return -1

    def getsockname(self) -> tuple[str, int]:
        return self._name

    def accept(self, theirs: socket.socket) -> None:
        """Accept an incoming connection. Safe to call from any thread."""
        self._loop.call_soon_threadsafe(self._accept, theirs)

    def _accept(self, theirs: socket.socket) -> None:
        accepting = self._loop.create_task(self._loop.connect_accepted_socket(self._make, theirs))
        self._loop.accepting.add(accepting)
        accepting.add_done_callback(self._loop.accepting.discard)

    def is_serving(self) -> bool:
        return self._loop.clock.listeners.get(self._name[1]) is self

    def close(self) -> None:
        if self.is_serving():
            del self._loop.clock.listeners[self._name[1]]

    def get_loop(self) -> asyncio.AbstractEventLoop:
        return self._loop

    async def start_serving(self) -> None:
        """Do nothing, because the listener serves from its creation."""

    async def wait_closed(self) -> None:
        """Do nothing, because closing is immediate."""


class VirtualLoop(asyncio.SelectorEventLoop):
    """An asyncio loop that uses the virtual clock and its table of listeners."""

    def __init__(self, clock: Clock) -> None:
        super().__init__(Selector(clock))
        self.clock = clock
        self.accepting: set[asyncio.Task[Any]] = set()

    def time(self) -> float:
        return self.clock.now

    def close(self) -> None:
        for listener in [one for one in self.clock.listeners.values() if one.get_loop() is self]:
            listener.close()
        super().close()

    async def create_server(self, protocol_factory: Any, host: Any = None, port: Any = None, **options: Any) -> Any:
        if port in self.clock.listeners:
            raise OSError(errno.EADDRINUSE, os.strerror(errno.EADDRINUSE))
        return Listener(self, protocol_factory, host, port or next(self.clock.ports))

    async def create_connection(self, protocol_factory: Any, host: Any = None, port: Any = None, **options: Any) -> Any:
        if host is None:
            return await super().create_connection(protocol_factory, **options)
        await asyncio.sleep(0)
        if (listener := self.clock.listeners.get(port)) is None:
            raise ConnectionRefusedError(errno.ECONNREFUSED, f"Connect call failed {(host, port)}")
        ours, theirs = socket.socketpair()
        ours.setblocking(False)
        theirs.setblocking(False)
        listener.accept(theirs)
        return await super().create_connection(protocol_factory, sock=ours)


_clock: Clock | None = None
_visited: set[str] = set()  # The modules that have the virtual clock. Skipping them saves time in every test.
_sleep, _monotonic, _monotonic_ns, _SimpleQueue = time.sleep, time.monotonic, time.monotonic_ns, queue.SimpleQueue
_init_loop = asyncio.BaseEventLoop.__init__


def monotonic() -> float:
    """Like `time.monotonic`, but return the virtual time if the test has a virtual clock."""
    return _monotonic() if _clock is None else _clock.now


def monotonic_ns() -> int:
    """Like `monotonic`, in nanoseconds."""
    return _monotonic_ns() if _clock is None else round(_clock.now * 1e9)


def sleep(seconds: float) -> None:
    """Like `time.sleep`: virtual for the project's code, real for a wait for a process, and an error in other test code."""
    caller = sys._getframe(1).f_globals["__name__"]
    if _clock is not None and caller.startswith("trilogue."):
        _clock.now += seconds
    elif caller in ("subprocess", "redis_process"):
        _sleep(seconds)
    else:
        raise AssertionError(NO_SLEEP)


def _init_virtual_loop(loop: asyncio.BaseEventLoop) -> None:
    """Refuse any loop that is not virtual."""
    _init_loop(loop)
    if not isinstance(loop, VirtualLoop):
        asyncio.BaseEventLoop.close(loop)
        raise AssertionError(f"{type(loop).__name__} is a real event loop, and {NO_REAL_LOOP}")


def give_modules(instead: Mapping[Callable[..., Any], Any], skipped: Set[str] = frozenset()) -> None:
    """Permanently replace these functions in the project's modules, the tests, `time` and `queue`."""
    for name in sys.modules.keys() - skipped - {__name__}:
        module = sys.modules[name]
        if module in (time, queue) or name.startswith("trilogue.") or TESTS in (getattr(module, "__file__", None) or ""):
            for old, new in instead.items():
                if module.__dict__.get(old.__name__) is old:
                    setattr(module, old.__name__, new)


@contextmanager
def virtual_time(monkeypatch: pytest.MonkeyPatch) -> Iterator[Clock]:
    """Give all new event loops and the project's modules one virtual clock, and make `time.sleep` fail in tests."""
    global _clock
    clock = Clock()

    def new_loop() -> VirtualLoop:
        return VirtualLoop(clock)

    give_modules({_monotonic: monotonic, _monotonic_ns: monotonic_ns, _SimpleQueue: queue.Queue}, _visited)
    _visited.update(sys.modules)
    monkeypatch.setattr(time, "sleep", sleep)
    for place in (asyncio, asyncio.events, uvloop):
        monkeypatch.setattr(place, "new_event_loop", new_loop)
    monkeypatch.setattr(asyncio, "SelectorEventLoop", new_loop)
    monkeypatch.setattr(uvloop, "Loop", new_loop)
    monkeypatch.setattr(asyncio.BaseEventLoop, "__init__", _init_virtual_loop)
    _clock = clock
    try:
        yield clock
    finally:
        clock.is_over = True
        _clock = None
