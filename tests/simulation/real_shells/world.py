"""Virtual time and simulated processes. Each process has its own event loop, and all run in one thread.

1. Time advances from event to event. Loop iterations and disk operations take a little time, which delays any later sends.
2. Work that a process submits to a thread runs later on its loop. Each thread runs its jobs sequentially.
3. A paused process does nothing, and its input is queued. A process that has exited never runs again and is never garbage
   collected, so no `finally` block runs that would not run in a killed process.
4. `enter` replaces the operating system's clocks, random bytes and process exit with simulated ones.
"""

import asyncio
import gc
import heapq
import itertools
import math
import os
import random
import struct
import sys
import time
from collections import Counter
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any, NoReturn
from zlib import crc32

from planting import plant

from trilogue.client import program_end
from trilogue.client.outbox import sqlite_file
from trilogue.client.reading import subscriptions
from virtual_time import give_modules

BEGIN_S = 1_000_000.0
UNIX_S = 1_766_000_000 - BEGIN_S
ITERATION_S = 1e-5
_serials = itertools.count(1)
_pack = struct.Struct("<dI").pack


class ProcessExited(BaseException):
    """Raised when the current process exits, to stop the rest of its code from running."""


class World:
    """The clock and scheduler of one seeded run. All randomness comes from `rng`."""

    def __init__(self, seed: int) -> None:
        self.now = BEGIN_S
        self.rng = random.Random(seed)
        self.running: Process | None = None
        self.problems: list[str] = []  # Unexpected errors.
        self.covered: Counter[str] = Counter()
        self.is_traced = False  # If true, print every event.
        self.fingerprint = 0
        self._events: list[tuple[float, int, Callable[..., object], tuple[Any, ...]]] = []
        self._order = itertools.count()

    def at(self, when: float, happen: Callable[..., object], *arguments: Any) -> None:
        """Schedule a call at the time `when`, outside any process."""
        heapq.heappush(self._events, (when, next(self._order), happen, arguments))

    def after(self, seconds: float, happen: Callable[..., object], *arguments: Any) -> None:
        """Like `at`, but relative to the current time."""
        self.at(self.now + seconds, happen, *arguments)

    def run(self, seconds: float, until: Callable[[], bool] = lambda: False) -> bool:
        """Advance time by `seconds`, or until the periodically checked `until` is true. Return whether it became true."""
        end, check_at = self.now + seconds, self.now
        while self._events[0][0] <= end:
            if self.now >= check_at:
                if until():
                    return True
                check_at = self.now + 0.05
            when, _, happen, arguments = heapq.heappop(self._events)
            self.now = max(self.now, when)
            happen(*arguments)
        self.now = end
        return until()

    def note(self, *parts: object) -> None:
        """Add an event to the run's fingerprint."""
        text = " ".join(map(str, parts))
        self.fingerprint = crc32(f"{self.now:.6f} {text}".encode(), self.fingerprint)
        self.trace(text)

    def trace(self, text: str) -> None:
        """Print `text` with a timestamp if tracing is enabled."""
        if self.is_traced:
            print(f"{self.clock() - BEGIN_S:10.6f}  {self.running.name if self.running else '':11} {text}")

    def arrived(self, size: int) -> None:
        """Add a delivery of `size` bytes to the fingerprint. This is a cheaper form of `note`."""
        self.covered["deliveries"] += 1
        self.fingerprint = crc32(_pack(self.now, size), self.fingerprint)

    # ------------------------------------------------------------------ operating system replacements

    def clock(self) -> float:
        """Return the monotonic time in seconds, as seen by the current process."""
        return self.running.time() if self.running is not None else self.now

    def wall_clock(self) -> float:
        """Return the Unix time on the current process's machine."""
        return self.clock() + UNIX_S + (self.running.clock_offset_s if self.running is not None else 0.0)

    def exit(self, _code: int) -> NoReturn:
        """Simulate `os._exit`."""
        assert self.running is not None
        self.running.end()
        raise ProcessExited

    def enter(self) -> None:
        """Replace the operating system's functions for this whole process. This is irreversible, so use a child process."""
        give_modules({
            time.monotonic: self.clock,
            time.sleep: lambda _: None,  # A store sleeps only to measure how late it wakes up.
            time.monotonic_ns: lambda: round(self.clock() * 1e9),
            time.time: self.wall_clock,
            time.time_ns: lambda: round(self.wall_clock() * 1e9),
            time.clock_gettime_ns: lambda _clock: round(self.clock() * 1e9),
        })  # fmt: skip
        os._exit, os.getpid = self.exit, lambda: 1
        os.urandom = random._urandom = self.rng.randbytes  # type: ignore[attr-defined]
        random.seed(self.rng.random())
        gc.disable()
        gc.collect = gc.freeze = lambda *_: 0  # type: ignore[assignment]
        sys.stderr = _CapturedStderr(self)  # type: ignore[assignment]
        no_threads = SimpleNamespace(Thread=lambda **_: SimpleNamespace(start=lambda: None))
        queues = SimpleNamespace(SimpleQueue=lambda: _Jobs(self))
        plant([(sqlite_file, "queue", queues), (sqlite_file, "threading", no_threads)])
        plant([(program_end, "watch", lambda _: None)])  # Simulated programs do not end with this process.
        # Higher numbers would change the sizes of wire messages.
        plant([(subscriptions, "subscription_numbers", itertools.count(1))])


class _CapturedStderr:
    """Captures the output that processes print before they exit."""

    def __init__(self, world: World) -> None:
        self._world, self._text = world, ""

    def write(self, text: str) -> None:
        """Record each complete line."""
        *lines, self._text = (self._text + text).split("\n")
        process = self._world.running
        for line in lines:
            self._world.trace(line)
            if process is not None:
                process.stderr_lines.append(line)

    def flush(self) -> None:
        """Do nothing, because no flush is needed."""


class _Jobs:
    """A stand-in for the job queue of the thread that writes an outbox file."""

    def __init__(self, world: World) -> None:
        self._world = world

    def put(self, job: Callable[[], object] | None) -> None:
        """Schedule a job on the simulated thread. None stops the thread."""
        assert self._world.running is not None
        if job is not None:
            self._world.running.run_in_executor(self, job)


class Task(asyncio.Task[Any]):
    """A task whose hash does not depend on its memory address, so that set order is deterministic."""

    def __new__(cls, *_: Any, **__: Any) -> Task:
        task = super().__new__(cls)
        task.serial = next(_serials)
        return task

    serial: int

    def __hash__(self) -> int:
        return self.serial


class Process(asyncio.AbstractEventLoop):
    """A simulated process and its event loop. `on_end` is called once, when it exits or is killed."""

    def __init__(self, world: World, name: str, on_end: Callable[[Process], None], network: Any) -> None:
        self.world, self.name = world, name
        self.alive = True
        self.clock_offset_s = 0.0  # The wall clock offset of the process's machine.
        self.stderr_lines: list[str] = []  # The lines written to standard error.
        self.killed_at_work = ""  # Kill the process "before" or "after" its next thread job.
        self._on_end, self._network = on_end, network
        self._busy_until = self._paused_until = 0.0
        self._ready: list[asyncio.Handle] = []
        self._timers: list[tuple[float, int, asyncio.TimerHandle]] = []
        self._iteration, self._iteration_at = 0, math.inf
        self._threads: dict[Any, float] = {}  # thread -> the time until which it is busy
        self._kept: list[Task] = []  # Prevents garbage collection, which would run `finally` blocks.
        self._keep_max = 100

    # ------------------------------------------------------------------ faults

    def end(self, silent_s: float = 0.0) -> None:
        """`kill -9` the process. Peers notice after `silent_s` seconds, which simulates a vanished machine."""
        if self.alive:
            self.alive = False
            self._network.ended(self, silent_s)
            self._on_end(self)

    def pause(self, seconds: float) -> None:
        """SIGSTOP the process, and SIGCONT it after `seconds`."""
        self._paused_until = max(self._paused_until, self.world.now + seconds)

    def spend(self, seconds: float) -> None:
        """Charge `seconds` to the process's current operation."""
        self._busy_until = self.time() + seconds

    # ------------------------------------------------------------------ loop iterations

    def _plan(self) -> None:
        """Schedule the next loop iteration for when there is work."""
        while self._timers and self._timers[0][2].cancelled():
            heapq.heappop(self._timers)
        if not self.alive or not (self._ready or self._timers):
            return
        when = self.time() if self._ready else max(self.time(), self._timers[0][0])
        when = max(when, self._paused_until)
        if when < self._iteration_at:
            self._iteration += 1
            self._iteration_at = when
            self.world.at(when, self._run_iteration, self._iteration)

    def _run_iteration(self, iteration: int) -> None:
        if iteration != self._iteration or not self.alive:
            return
        self._iteration_at = math.inf
        world, now = self.world, self.world.now
        if now < self._paused_until:
            self._plan()
            return
        while self._timers and self._timers[0][0] <= now:
            self._ready.append(heapq.heappop(self._timers)[2])
        ready, self._ready = self._ready, []
        world.covered["loop iterations"] += 1
        self.spend(ITERATION_S)
        world.running = self
        asyncio._set_running_loop(self)
        try:
            for handle in ready:
                if not handle.cancelled():
                    handle._run()
                if not self.alive:
                    self._ready += ready  # Prevents garbage collection, which would run `finally` blocks.
                    break
        finally:
            asyncio._set_running_loop(None)
            world.running = None
        self._plan()

    # ------------------------------------------------------------------ event loop interface

    def time(self) -> float:
        return max(self.world.now, self._busy_until)

    def call_soon(self, callback: Any, *args: Any, context: Any = None) -> asyncio.Handle:
        handle = asyncio.Handle(callback, args, self, context)
        self._ready.append(handle)
        if self.world.running is not self:
            self._plan()
        return handle

    call_soon_threadsafe = call_soon

    def call_later(self, delay: float, callback: Any, *args: Any, context: Any = None) -> asyncio.TimerHandle:
        return self.call_at(self.time() + delay, callback, *args, context=context)

    def call_at(self, when: float, callback: Any, *args: Any, context: Any = None) -> asyncio.TimerHandle:
        handle = asyncio.TimerHandle(when, callback, args, self, context)
        heapq.heappush(self._timers, (when, next(_serials), handle))
        if self.world.running is not self:
            self._plan()
        return handle

    def _timer_handle_cancelled(self, handle: asyncio.TimerHandle) -> None:
        """Do nothing. A cancelled timer is skipped when it is due."""

    def create_future(self) -> asyncio.Future[Any]:
        return asyncio.Future(loop=self)

    def get_task_factory(self) -> None:
        return None

    def set_task_factory(self, factory: Any) -> None:
        """Ignore the factory, because a process must track its tasks. `JobWorkerProcess` supports one."""

    def create_task(self, coro: Any, *, name: str | None = None, context: Any = None) -> Task:
        task = Task(coro, loop=self, name=name, context=context)
        self._kept.append(task)
        if len(self._kept) > self._keep_max:
            self._kept = [one for one in self._kept if not one.done()]
            self._keep_max = 2 * len(self._kept) + 100
        return task

    def run_in_executor(self, executor: Any, func: Callable[..., Any], *args: Any) -> asyncio.Future[Any]:
        future = self.create_future()
        rng = self.world.rng
        begins = max(self.time(), self._threads.get(executor, 0.0)) + rng.uniform(2e-5, 2e-4)
        ends = begins + rng.choice((5e-5, 5e-5, 5e-4, 3e-3))
        if executor is not None:
            self._threads[executor] = ends

        def finish(result: Any, error: BaseException | None) -> None:
            if not future.done():
                future.set_result(result) if error is None else future.set_exception(error)

        def work() -> None:
            result, failure = None, None
            if self.killed_at_work == "before":
                self.end()
            elif not future.cancelled():
                try:
                    result = func(*args)
                except Exception as error:
                    failure = error
                if self.killed_at_work:
                    self.end()
                self.call_at(ends, finish, result, failure)

        self.call_at(begins, work)
        return future

    async def create_server(self, protocol_factory: Any, host: Any = None, port: Any = None, **_: Any) -> Any:
        return self._network.listen(self, protocol_factory, host, port)

    async def getaddrinfo(self, host: Any, port: Any, **_: Any) -> Any:
        return [(None, None, 0, "", (host, port))]  # The simulated network uses a machine's name as its address.

    async def create_connection(self, protocol_factory: Any, host: Any = None, port: Any = None, **_: Any) -> Any:
        transport = await self._network.connect(self, host, port)
        protocol = protocol_factory()
        transport.begin(protocol)
        return transport, protocol

    def call_exception_handler(self, context: dict[str, Any]) -> None:
        error = context.get("exception")
        if self.alive and not isinstance(error, ProcessExited):
            self.world.problems.append(f"error: {self.name}: {context['message']}: {type(error).__name__}: {error}")

    def get_debug(self) -> bool:
        return False

    def is_running(self) -> bool:
        return self.world.running is self

    def is_closed(self) -> bool:
        return False
