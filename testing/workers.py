"""The workers of a test system, and the virtual clock that drives their timers. All methods run in the workers' loop.

The clock is frozen. With alarms in 1 and 5 minutes, `advance` by 10 minutes moves it to each in turn, and lets the workers
settle there. They have *settled* when every dispatcher has seen all committed messages, and no session is busy. A session that
only awaits calls that cannot run yet, signals, a durable sleep, a step's retry or an exhausted limit is not busy. It is while
one of its branches waits for the grant of a free permit or use.

While the workers settle, a handler's sleep ends as soon as nothing else can happen, and takes no virtual time. A retry, or the
timeout of an awaited call, also comes without `advance`: once its delay has passed in real time, the clock jumps there. After
`vary_order`, held work is released whenever nothing else can happen, also while the workers are not settling.

A test that blocks on a call which waits for the clock or for a signal gets a hint after `test_hint_ms`. A worker's start has a
time limit, without the time of its resources. The test's thread measures that, because no timer of this loop fires if the test
has frozen `time.monotonic`.
"""

import asyncio
import contextlib
import heapq
import logging
import math
import time
import traceback
from collections.abc import AsyncIterator, Callable
from dataclasses import dataclass
from datetime import timedelta
from typing import Final

from trilogue.actors.protocol.limits import Limits, tuned
from trilogue.actors.runtime.tasks import Tasks
from trilogue.client.client import Client
from trilogue.commits.failures import Shelf
from trilogue.durable.handlers.group import Group
from trilogue.durable.handlers.resources import Resources
from trilogue.durable.handlers.tracebacks import stack_of
from trilogue.durable.workers.permits import Permits
from trilogue.testing.crashes import Crashed, Failure, HandlerFailed, NotSettled
from trilogue.testing.loops import CompletionOrder, WorkerLoop
from trilogue.testing.virtual_limits import awaits_table, count_grants, has_all_grants
from trilogue.testing.worker import Observations, ProbedPartition, ProbedWorker

logger = logging.getLogger(__name__)

WORKER_BOUNDS: Final = {"call_tries_max": 1, "checkpoint_ms": 7 * 86_400_000}
"""The limits of a test's workers. Each failed attempt is committed, so that all retries follow the virtual clock.

Checkpoints are a week apart, so that moving the clock rarely causes one to be written.
"""
POLL_S: Final = 0.002
QUIET_POLL_S: Final = 0.05
HOLD_S_MAX: Final = 1.0
"""How long held work waits for a thread or a busy worker, which may in turn be waiting for that work."""
SOCKET_HOLD_S_MAX: Final = 0.02
"""How long held work waits while a handler has a socket open. A pool's socket never closes."""
SESSIONS_DESCRIBED_MAX: Final = 10
START_S_MIN: Final = 5.0
"""A start may take this long even if `timeout_s` is shorter, because a test chooses that for its handlers."""


class VirtualClock:
    """A Unix time that starts at `start_us`, by default the real time, and changes only when it is set."""

    def __init__(self, start_us: int | None = None) -> None:
        self.us = time.time_ns() // 1000 if start_us is None else start_us

    def __call__(self) -> int:
        return self.us


@dataclass
class _Start:
    """The start of a worker. `began_s` is on the loop's clock."""

    ready: asyncio.Future[None]
    began_s: float
    waited_s: float = 0.0


class WorkerRunner:
    def __init__(
        self, loop: WorkerLoop, clock: VirtualClock, new_client: Callable[..., Client], timeout_s: float, limits: Limits
    ) -> None:
        self._limits = tuned(limits, **WORKER_BOUNDS)
        self.seen = Observations(self._retry_due_at)
        self.errors: list[str] = []  # Why workers or actors have stopped.
        self._loop = loop
        self._clock = clock
        self._first_expiry_us = clock.us + min(shelf.kept_us for shelf in Shelf)  # No failed call expires earlier.
        self._new_client = new_client
        self._timeout_s = timeout_s
        self.start_s_max = max(timeout_s, START_S_MIN)
        self._starts: dict[str, _Start] = {}
        self._tasks = Tasks(self._died)
        self._running: dict[str, asyncio.Task[None]] = {}
        self._workers: dict[str, ProbedWorker] = {}
        self._moving = asyncio.Lock()
        self._retries_us: set[int] = set()  # The virtual times to which the clock will jump automatically.
        loop.blocked_jobs = lambda: len(self.seen.limited_threads) if self.seen.limits_wait_for_clock else 0

    # ------------------------------------------------------------------ starting and stopping

    async def start(self, group: Group, resources: Resources) -> None:
        """Start the group's worker, and wait until it is ready. A running worker of a group with the same name is replaced.

        Raises `NotSettled` if the start is stuck.
        """
        await self.stop(group.name)
        ready, earlier_errors = self._loop.create_future(), len(self.errors)
        running = self._keep_running(group, resources, ready)
        task = self._running[group.name] = self._tasks.spawn(running, f"the worker of {group.name}")
        self._starts[group.name] = _Start(ready, self._loop.time())
        try:
            await asyncio.wait([ready, task], return_when=asyncio.FIRST_COMPLETED)
        finally:
            self._starts.pop(group.name, None)
        if ready.done():
            ready.result()
        elif len(self.errors) > earlier_errors:  # The worker was refused, so the test may start other code.
            raise HandlerFailed(self.errors.pop())
        self._raise_errors()

    def note_wait(self, waited_s: float) -> None:
        """Note that the test has waited this much longer, and end the starts that have reached their limit."""
        for name, start in self._starts.items():
            if not start.ready.done() and (worker := self._workers.get(name)) is not None and not worker.awaits_resources:
                start.waited_s += waited_s
                if start.waited_s >= self.start_s_max:
                    start.ready.set_exception(NotSettled(self._describe_start(name, start)))
                    self._running[name].cancel()

    def _describe_start(self, name: str, start: _Start) -> str:
        lines = [f"the worker of {name} has not started within {self.start_s_max:g} s", *self.errors]
        if self._loop.time() == start.began_s:
            lines.append("time.monotonic() is frozen, so no timer fires: leave it alone, and use TestSystem(now=…) and advance")
        if trouble := self._workers[name].client.trouble:
            lines.append(f"its client reports: {trouble}")
        return "\n".join([*lines, "it waits at", stack_of(self._running[name], hidden=())])

    async def stop(self, name: str) -> None:
        while (task := self._running.get(name)) is not None:
            if name in self._workers:
                self._workers[name].stop()
            await asyncio.wait([task], timeout=POLL_S)

    async def crash(self) -> None:
        for worker in self._workers.values():
            worker.crash()

    def end_calls(self) -> None:
        """End the running calls without an outcome, so that the cancellation of their tasks does not count as a failure."""
        for partition in self._partitions():
            partition.end()

    async def _keep_running(self, group: Group, resources: Resources, ready: asyncio.Future[None]) -> None:
        try:
            while True:
                client = self._new_client(limits=self._limits)
                worker = self._workers[group.name] = ProbedWorker(group, client, self.seen, resources)
                with contextlib.suppress(Crashed):
                    async with worker.client:
                        await worker.run(lambda: None if ready.done() else ready.set_result(None))
                    return
                if self._loop.order is not None:
                    self._loop.order.crashed()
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
        parked = {key: Failure(*key, one.attempts, not one.retry_us, one.reason) for key, one in self.seen.parked.items()}
        return sorted((self.seen.replays.differences | parked).values())

    # ------------------------------------------------------------------ time

    async def advance(self, by_us: int, to_us: int = 0, timeout_s: float | None = None) -> None:
        """Settle, and move the clock by `by_us`, or to `to_us` if that is later.

        Raises `NotSettled` if that takes longer than `timeout_s`.
        """
        alarms, clock, waits, sleepers = self.seen.alarms_us, self._clock, self.seen.waits, self.seen.sleepers
        async with self._moving, self._within(timeout_s or self._timeout_s):
            end_us = max(clock.us + by_us, to_us)
            while True:
                await self._settle()
                while alarms and alarms[0] <= clock.us:
                    heapq.heappop(alarms)
                if self._loop.expire_timeout():
                    continue
                if clock.us == end_us:
                    if sum(partition.report_failing_steps() for partition in self._partitions()):
                        continue
                    for partition in self._partitions() if clock.us > self._first_expiry_us else ():
                        await partition.review_failures()
                    return
                dues_us = *alarms[:1], *(wait.due_us for wait in waits.values()), *filter(None, sleepers.values())
                rates = self.seen.rates.values()
                clock.us = int(min(end_us, self._loop.deadline_us, *dues_us, *(uses.due_us for uses in rates)))
                for uses in rates:
                    uses.clock_moved()
                for woken, due_us in sleepers.items():
                    if 0 < due_us <= clock.us and not woken.done():
                        woken.set_result(None)
                for limit in [limit for limit, wait in waits.items() if wait.due_us <= clock.us]:
                    del waits[limit]
                    limit.reschedule(0)
                for partition in self._partitions():
                    partition.clock_moved()

    def _retry_due_at(self, due_us: int) -> None:
        if due_us not in self._retries_us:
            self._retries_us.add(due_us)
            self._loop.call_later((due_us - self._clock.us) / 1e6, self._retry, due_us)

    def _retry(self, due_us: int) -> None:
        async def catch_up() -> None:
            with contextlib.suppress(NotSettled, HandlerFailed):  # The test's next wait reports these errors.
                await self.advance(0, due_us)

        self._retries_us.discard(due_us)
        dues_us = (*(one.retry_us for one in self.seen.parked.values()), *(one.due_us for one in self.seen.waits.values()))
        if due_us > self._clock.us and due_us in dues_us:
            self._tasks.spawn(catch_up(), "the clock")

    async def hint_at_blocked_calls(self, tell: Callable[[dict[str, str], float], None]) -> None:
        async def watch() -> None:
            while True:
                before = self.seen.effects, self._clock.us
                await asyncio.sleep(hint_s := self._limits.test_hint_ms / 1000)
                is_still = before == (self.seen.effects, self._clock.us) and not self._moving.locked()
                if is_still and not self._loop.is_busy and self._all(lambda one: one.only_waits):
                    tell(self._reasons_to_wait(), hint_s)

        self._tasks.spawn(watch(), "the watch for blocked calls")

    def _reasons_to_wait(self) -> dict[str, str]:
        partitions = self._partitions()
        waits = {session: "sleeps or waits for a signal" for one in partitions for session in one.sleepers}
        waits |= {session: f"waits for the limit {name}" for session, name in self.seen.limit_waits}
        for session, suspension in self.seen.suspended.items():
            names = *(f"the sleep {one!r}" for one in suspension.sleeps), *(f"a signal {one!r}" for one in suspension.receives)
            waits[session] = f"waits for {' and '.join(names)}"
        advice = "A test's clock is frozen, so use `handle = method.start(…)`, then `system.advance(…)` or `handle.signal(…)`"
        reasons = {session: f"{session!r} {what}. {advice}" for session, what in waits.items()}
        awaited = [pair for one in partitions for pair in one.awaited]
        while callers := {caller: reasons[callee] for caller, callee in awaited if callee in reasons and caller not in reasons}:
            reasons |= callers
        return reasons

    # ------------------------------------------------------------------ the order of concurrent work

    async def vary_order(self, seed: int) -> None:
        self._loop.order = CompletionOrder(seed)
        self._tasks.spawn(self._release_work(self._loop.order), "the order of concurrent work")

    async def _release_work(self, order: CompletionOrder) -> None:
        loop = self._loop
        since_s = loop.time()
        while True:
            await loop.idle()
            if self._holds_work:
                is_quiet = await self._is_quiet()
                skips_sleeps = is_quiet and loop.is_undisturbed and not self._all(lambda one: one.is_idle)
                patience_s = SOCKET_HOLD_S_MAX if is_quiet and not loop.jobs else HOLD_S_MAX
                is_due = skips_sleeps or (is_quiet and order.has_elapsed_timeout) or loop.time() > since_s + patience_s
                if is_due and (held := order.next(skips_sleeps)) is not None:
                    order.release(held)
                    self.seen.effects += 1
                    since_s = loop.time()
                    continue
            else:
                since_s = loop.time()
            await asyncio.sleep(POLL_S)

    @property
    def _holds_work(self) -> bool:
        return self._loop.order is not None and self._loop.order.next(skips_sleeps=True) is not None

    async def _is_quiet(self) -> bool:
        """Return whether the workers only wait for their handlers, and no handler is ready to run."""
        holds = self._all(lambda one: one.waits_for_handlers) and await self._stays(lambda one: one.waits_for_handlers)
        return holds and await self._is_still()

    async def _is_still(self) -> bool:
        """Let the ready handlers run, and return whether they have left the workers nothing to do."""
        before = self.seen.effects, *map(count_grants, self._permits())
        await self._loop.idle()  # A grant can arrive as this ends, before the handler that it wakes has run.
        is_unchanged = before == (self.seen.effects, *map(count_grants, self._permits()))
        return is_unchanged and self._all(lambda one: one.waits_for_handlers)

    # ------------------------------------------------------------------ settling

    def _partitions(self) -> list[ProbedPartition]:
        return [partition for worker in [*self._workers.values()] for partition in worker.partitions]

    def _permits(self) -> list[Permits]:
        return [worker.permits for worker in self._workers.values() if worker.partitions]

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
                if await self._stays(lambda one: one.is_idle):
                    return
            elif self._holds_work:
                poll_s = POLL_S
            elif self._all(lambda one: one.waits_for_handlers):
                has_waits = seen.sleepers or seen.limits_wait_for_clock or any(one.waits for one in self._partitions())
                if not has_waits or await self._stays(lambda one: one.waits_for_handlers):
                    if has_waits and not await self._is_still():
                        continue
                    if any([one.suspend_calls() for one in self._partitions()]) or self._loop.skip_sleep():  # noqa: C419
                        continue
                    if seen.limits_wait_for_clock and any(one.lend_permits() for one in self._partitions()):
                        continue
                    is_calm = has_waits and self._loop.is_undisturbed and not self._holds_work
                    if is_calm and self._all(lambda one: one.only_waits) and not awaits_table(self._permits()):
                        return
                poll_s = POLL_S  # Poll more often, because a handler does not signal progress when it begins to sleep.
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(poll_s):
                    await seen.progress.wait()

    async def _stays(self, holds: Callable[[ProbedPartition], bool]) -> bool:
        """Return whether no message or outcome is on its way to a worker, and `holds` is still true of each partition."""
        effects, partitions = self.seen.effects, self._partitions()
        if not all(await asyncio.gather(*(one.has_seen_log() for one in partitions))):
            return False
        for wait in [*self.seen.waits.values()]:
            if effects != self.seen.effects or await partitions[0].has_outcome(wait):
                return False
        if self.seen.limits_wait_for_clock:
            for worker in [*self._workers.values()]:
                if not worker.partitions or not await has_all_grants(worker.permits):
                    return False
            if awaits_table(self._permits()):
                return False
        is_any_cancelling = len(self.seen.waits) != sum(one.waits for one in partitions)
        return effects == self.seen.effects and not is_any_cancelling and self._all(holds)

    @contextlib.asynccontextmanager
    async def _within(self, timeout_s: float) -> AsyncIterator[None]:
        began_us = self._clock.us
        try:
            async with asyncio.timeout(timeout_s if timeout_s < math.inf else None):
                yield
        except TimeoutError:
            work = [line for one in self._partitions() for line in one.describe_work()][:SESSIONS_DESCRIBED_MAX]
            advice = "does a handler wait forever, or do handlers keep triggering each other?"
            if moved_us := self._clock.us - began_us:
                advice += (
                    f" The clock has moved by {timedelta(microseconds=moved_us)}. If a timer sets itself again, compute its"
                    " time from ctx.now, not from the real clock. If this is just much work, pass a higher timeout_s."
                )
            raise NotSettled("\n".join([f"the handlers have not settled within {timeout_s:g} s: {advice}", *work])) from None
