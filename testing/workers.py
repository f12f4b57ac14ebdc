"""The workers of a test system, and the virtual clock that drives their timers. All methods run in the workers' loop.

1. The clock is frozen. `advance` moves it from one alarm to the next, and lets the workers settle at each alarm.
2. The workers have *settled* when no session is busy, and every dispatcher has seen all committed messages.
3. While they are settling, a handler's sleep ends as soon as nothing else can happen. The sleep takes no virtual time.
4. A retry also runs without `advance`: once its delay has passed in real time, the clock jumps to the retry's due time.
"""

from __future__ import annotations

import asyncio
import contextlib
import heapq
import logging
import math
import time
import traceback
from collections.abc import AsyncIterator, Callable
from dataclasses import replace
from typing import Final

from trilogue.actors.protocol.limits import DEFAULT_LIMITS
from trilogue.actors.runtime.tasks import Tasks
from trilogue.client.client import Client
from trilogue.client.handlers.group import Group
from trilogue.testing.crashes import Crashed
from trilogue.testing.failures import Failure, HandlerFailed, NotSettled
from trilogue.testing.loops import WorkerLoop
from trilogue.testing.worker import Observations, ProbedPartition, ProbedWorker

logger = logging.getLogger(__name__)

LIMITS: Final = replace(DEFAULT_LIMITS, call_tries_max=1, checkpoint_ms=7 * 86_400_000)
"""The limits of a test's workers. Each failed attempt is committed, so that all retries follow the virtual clock.

Checkpoints are a week apart, so that moving the clock rarely causes one to be written.
"""
POLL_S: Final = 0.002
QUIET_POLL_S: Final = 0.05
SESSIONS_DESCRIBED_MAX: Final = 10


class VirtualClock:
    """A Unix time that starts at the real time, and changes only when it is set."""

    def __init__(self) -> None:
        self.us = time.time_ns() // 1000

    def __call__(self) -> int:
        """Return the time in µs."""
        return self.us


class Workers:
    """Runs one worker for each app, and replaces it after a crash."""

    def __init__(self, loop: WorkerLoop, clock: VirtualClock, new_client: Callable[..., Client], timeout_s: float) -> None:
        self.seen = Observations(self._retry_due_at)
        self.errors: list[str] = []  # Why workers or actors have stopped.
        self._loop = loop
        self._clock = clock
        self._new_client = new_client
        self._timeout_s = timeout_s
        self._tasks = Tasks(self._died)
        self._running: dict[str, asyncio.Task[None]] = {}
        self._workers: dict[str, ProbedWorker] = {}
        self._moving = asyncio.Lock()

    # ------------------------------------------------------------------ starting and stopping

    async def start(self, group: Group) -> None:
        """Start the group's worker, and wait until it is ready. A running worker of a group with the same name is replaced."""
        await self.stop(group.name)
        ready = self._loop.create_future()
        task = self._running[group.name] = self._tasks.spawn(self._keep_running(group, ready), f"the worker of {group.name}")
        await asyncio.wait([ready, task], return_when=asyncio.FIRST_COMPLETED)
        self._raise_errors()

    async def stop(self, name: str) -> None:
        """Stop the group's worker gracefully, if it has one."""
        while (task := self._running.get(name)) is not None:
            if name in self._workers:
                self._workers[name].stop()
            await asyncio.wait([task], timeout=POLL_S)

    async def crash(self) -> None:
        """Crash all workers now."""
        for worker in self._workers.values():
            worker.crash()

    async def _keep_running(self, group: Group, ready: asyncio.Future[None]) -> None:
        try:
            while True:
                worker = self._workers[group.name] = ProbedWorker(group, self._new_client(limits=LIMITS), self.seen)
                with contextlib.suppress(Crashed):
                    async with worker.client:
                        await worker.run(lambda: None if ready.done() else ready.set_result(None))
                    return
        finally:
            self._workers.pop(group.name, None)
            del self._running[group.name]

    def _died(self, name: str, error: BaseException) -> None:
        logger.error("%s has stopped", name, exc_info=error)
        self.errors.append(f"{name} has stopped:\n{''.join(traceback.format_exception(error))}")

    def _raise_errors(self) -> None:
        if self.errors:
            raise HandlerFailed("\n".join(self.errors))

    async def failures(self) -> list[Failure]:
        """Return the sessions that are parked or wait for a retry."""
        parked = sorted(self.seen.parked.items())
        return [Failure(*key, one.attempts, not one.retry_us, one.reason) for key, one in parked]

    # ------------------------------------------------------------------ time

    async def advance(self, by_us: int, to_us: int = 0, timeout_s: float | None = None) -> None:
        """Settle, and move the clock by `by_us`, or to `to_us` if that is later (rule 1).

        `timeout_s` starts again at each alarm on the way.
        """
        alarms, clock = self.seen.alarms_us, self._clock
        async with self._moving:
            end_us = max(clock.us + by_us, to_us)
            while True:
                async with self._within(timeout_s or self._timeout_s):
                    await self._settle()
                while alarms and alarms[0] <= clock.us:
                    heapq.heappop(alarms)
                if clock.us == end_us:
                    return
                clock.us = min([end_us, *alarms[:1]])
                for partition in self._partitions():
                    partition.clock_moved()

    def _retry_due_at(self, due_us: int) -> None:
        self._loop.call_later((due_us - self._clock.us) / 1e6, self._retry, due_us)

    def _retry(self, due_us: int) -> None:
        async def catch_up() -> None:
            with contextlib.suppress(NotSettled, HandlerFailed):  # The test's next wait reports these errors.
                await self.advance(0, due_us)

        if due_us > self._clock.us and any(one.retry_us == due_us for one in self.seen.parked.values()):
            self._tasks.spawn(catch_up(), "the clock")

    # ------------------------------------------------------------------ settling

    def _partitions(self) -> list[ProbedPartition]:
        return [partition for worker in [*self._workers.values()] for partition in worker.partitions]

    def _all(self, holds: Callable[[ProbedPartition], bool]) -> bool:
        have_started = len(self._workers) == len(self._running) and all(one.partitions for one in self._workers.values())
        return have_started and all(map(holds, self._partitions()))

    async def _settle(self) -> None:
        seen = self.seen
        while True:
            self._raise_errors()
            await self._loop.idle()
            seen.progress.clear()
            poll_s = QUIET_POLL_S
            if self._all(lambda one: one.is_idle):
                effects = seen.effects
                has_seen = await asyncio.gather(*(one.has_seen_log() for one in self._partitions()))
                if all(has_seen) and effects == seen.effects and self._all(lambda one: one.is_idle):
                    return
            elif self._all(lambda one: one.waits_for_handlers):
                if self._loop.skip_sleep():
                    continue
                poll_s = POLL_S  # Poll more often, because a handler does not signal progress when it begins to sleep.
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(poll_s):
                    await seen.progress.wait()

    @contextlib.asynccontextmanager
    async def _within(self, timeout_s: float) -> AsyncIterator[None]:
        try:
            async with asyncio.timeout(timeout_s if timeout_s < math.inf else None):
                yield
        except TimeoutError:
            work = [line for one in self._partitions() for line in one.describe_work()][:SESSIONS_DESCRIBED_MAX]
            advice = "does a handler wait forever, or do handlers keep triggering each other?"
            raise NotSettled("\n".join([f"the handlers have not settled within {timeout_s:g} s: {advice}", *work])) from None
