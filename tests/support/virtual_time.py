"""Event loops on a clock of their own, for tests that may not know how fast the machine is.

The clock stands still while anybody works. When all wait, it jumps to the next timer. So "20 ms" are long enough for whatever
needs no waiting, on the slowest machine, and ten seconds of retries take no time. Each turn of a loop counts as 10 µs, so that
waiting by spinning comes to an end, too.

1. All loops of a test share one clock, also loops in other threads. `monotonic` in the project's modules tells its time, too.
2. A loop waits when it has nothing to do and nothing to read. Any other thread waits when it is in `Condition.wait` (so in
   `Queue.get`, `Event.wait`, `Future.result`) and was not notified, or joins a thread that still runs. Everything else is work,
   also a call of SQLite and waiting for a process.
3. The network is a table of listeners. A connection is a pair of Unix sockets: what was written can be read at once, which a
   busy kernel does not promise for TCP. Nobody else can be reached, and nobody else can reach a listener.
"""

from __future__ import annotations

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
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import Any
from weakref import WeakKeyDictionary

import pytest
import uvloop

LOOK_AGAIN_S = 0.001  # real time: how soon a loop looks again whether others still work
TESTS = str(Path(__file__).parents[1])
TURN_S = 1e-5
BEGIN_S = 1_000_000.0
NO_SLEEP = "a unit test never sleeps: wait for a condition in an event loop, whose clock is virtual (see tests/README.md)"

# Threads record what they wait for. Reading their stacks instead (`sys._current_frames`) can crash Python 3.11, when another
# thread has released the GIL while it leaves a function.
_blocked: WeakKeyDictionary[threading.Thread, Callable[[], bool]] = WeakKeyDictionary()
"""For each thread, a function that says whether its last wait still lasts."""
_join = threading.Thread.join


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


threading._deque = _Waiters
threading.Thread.join = _recorded_join


class Clock:
    """The time of one test. It goes on when everybody waits."""

    def __init__(self) -> None:
        self.now = BEGIN_S
        self.listeners: dict[int, Listener] = {}
        self.ports = itertools.count(20_001)
        self._waiting: dict[int, tuple[Selector, float]] = {}  # by the loop's thread: until when it waits
        self._jumping = threading.Lock()
        # Threads of before are not this test's.
        self._foreign = set(threading.enumerate()) - {threading.current_thread()}
        self.is_over = False

    def wait(self, selector: Selector, timeout_s: float) -> list[Any]:
        """As `select`, in this clock's time."""
        me, until = threading.get_ident(), self.now + timeout_s
        self._waiting[me] = selector, until
        try:
            while True:
                if self.is_over:
                    raise SystemExit  # ends the thread of a loop that its test has left running
                if events := selector.look(0):
                    return events
                if self.now >= until:
                    return []
                if not self._jump(me) and (events := selector.look(LOOK_AGAIN_S)):
                    return events
        finally:
            del self._waiting[me]

    def _jump(self, me: int) -> bool:
        """Go on to the next timer, if everybody waits and there is one."""
        with self._jumping:
            # All waits are noted before any is checked, so a thread cannot wake another one and then begin to wait unnoticed.
            others = [
                (thread.ident, _blocked.get(thread))
                for thread in threading.enumerate()
                if thread not in self._foreign and thread.ident != me and not isinstance(thread, threading._DummyThread)
            ]
            if not all(self._waits(*other) for other in others):
                return False
            if self._waiting[me][0].has_news():  # from one that has only just begun to wait
                return False
            upto = min(until for _, until in list(self._waiting.values()))
            if upto < math.inf:
                self.now = max(self.now, upto)
            return upto < math.inf

    def _waits(self, thread: int | None, is_blocked: Callable[[], bool] | None) -> bool:
        if (loop := self._waiting.get(thread)) is not None:
            selector, until = loop
            return self.now < until and not selector.has_news()
        return is_blocked is not None and is_blocked()


class Selector(selectors.EpollSelector):
    """Tells a loop what it can read; waits in virtual time."""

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
        """As `select`, in real time."""
        return super().select(timeout_s)

    def has_news(self) -> bool:
        """Whether `look` would find something. May be asked in any thread."""
        poll = select.poll()
        poll.register(self.fileno(), select.POLLIN)
        return bool(poll.poll(0))


class Listener(asyncio.AbstractServer):
    """Listens at a port that only this test's loops can reach."""

    def __init__(self, loop: VirtualLoop, make: Callable[[], Any], host: str, port: int) -> None:
        self.sockets = (self,)
        self._loop, self._make, self._name = loop, make, (host, port)
        loop.clock.listeners[port] = self

    def getsockname(self) -> tuple[str, int]:
        return self._name

    def accept(self, theirs: socket.socket) -> None:
        """Somebody connects. May be called in any thread."""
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
        """It does from the beginning."""

    async def wait_closed(self) -> None:
        """Nothing is left to wait for."""


class VirtualLoop(asyncio.SelectorEventLoop):
    """An asyncio loop whose time is the clock's, and whose network is the clock's table of listeners."""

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
_taught = {__name__}
_sleep, _monotonic, _monotonic_ns, _SimpleQueue = time.sleep, time.monotonic, time.monotonic_ns, queue.SimpleQueue


def monotonic() -> float:
    """As `time.monotonic`; in a test on a virtual clock, that one's time."""
    return _monotonic() if _clock is None else _clock.now


def monotonic_ns() -> int:
    """As `time.monotonic_ns`, likewise."""
    return _monotonic_ns() if _clock is None else round(_clock.now * 1e9)


def sleep(seconds: float) -> None:
    """As `time.sleep`, in virtual time for the project, and really for `Popen.wait`. A test itself may not sleep."""
    caller = sys._getframe(1).f_globals["__name__"]
    if _clock is not None and caller.startswith("trilogue."):
        _clock.now += seconds
    elif caller == "subprocess":
        _sleep(seconds)
    else:
        raise AssertionError(NO_SLEEP)


def give_modules(instead: Mapping[Callable[..., Any], Any]) -> None:
    """Give the project's modules, the tests', `time` and `queue` other functions in the place of these, for good."""
    for name in sys.modules.keys() - _taught:
        module = sys.modules[name]
        if module in (time, queue) or name.startswith("trilogue.") or TESTS in (getattr(module, "__file__", None) or ""):
            for old, new in instead.items():
                if module.__dict__.get(old.__name__) is old:
                    setattr(module, old.__name__, new)
        _taught.add(name)


@contextmanager
def virtual_time(monkeypatch: pytest.MonkeyPatch) -> Iterator[Clock]:
    """In here all new event loops share a virtual clock, the project's modules know no other, and `time.sleep` fails."""
    global _clock
    clock = Clock()

    def new_loop() -> VirtualLoop:
        return VirtualLoop(clock)

    give_modules({_monotonic: monotonic, _monotonic_ns: monotonic_ns, _SimpleQueue: queue.Queue})
    monkeypatch.setattr(time, "sleep", sleep)
    for place in (asyncio, asyncio.events, uvloop):
        monkeypatch.setattr(place, "new_event_loop", new_loop)
    monkeypatch.setattr(asyncio, "SelectorEventLoop", new_loop)
    monkeypatch.setattr(uvloop, "Loop", new_loop)
    _clock = clock
    try:
        yield clock
    finally:
        clock.is_over = True
        _clock = None
