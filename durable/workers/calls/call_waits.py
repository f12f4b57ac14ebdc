"""Follows what each running call waits for: its steps, other actors, signals, times, queues and large values."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator, Coroutine, Iterator
from contextlib import AbstractAsyncContextManager
from typing import Any, NamedTuple

from trilogue.durable.handlers.limit import SLEEPS, warn_if_held
from trilogue.durable.replay.attempt_timeouts import counted_by_timeouts, enclosing_timeouts
from trilogue.durable.replay.step_runs import StepRun, current_run
from trilogue.durable.workers.calls.call_needs import QueueWait
from trilogue.durable.workers.calls.call_table import CallHost, CallTable, SupervisedCall
from trilogue.durable.workers.calls.hand_overs import HandOvers
from trilogue.durable.workers.calls.suspensions import Suspensions
from trilogue.durable.workers.limits.places import AwaitedPool
from trilogue.durable.workers.rules.effects import HandledSession


class _Waiting(NamedTuple):
    """The block of `CallWaits.waiting`. An async generator would cost several times as much."""

    calls: CallWaits
    one: SupervisedCall
    step: StepRun | None

    def __aenter__(self) -> Coroutine[Any, Any, None]:
        return self.calls._begin_waiting(self.one, self.step)

    def __aexit__(self, *_: object) -> Coroutine[Any, Any, None]:
        return self.calls._end_waiting(self.one, self.step)


class CallWaits:
    """Marks the blocks in which a call waits, so that it holds only what it needs (``call_needs``)."""

    def __init__(
        self, host: CallHost, table: CallTable, slots: AwaitedPool, suspensions: Suspensions, hand_overs: HandOvers
    ) -> None:
        self._host = host
        self._table = table
        self._slots = slots
        self._suspensions = suspensions
        self._hand_overs = hand_overs
        self._loop = asyncio.get_running_loop()

    @contextlib.contextmanager
    def sleeping(self, handled: HandledSession) -> Iterator[None]:
        """Mark a block in which the session's call waits for a signal or a time."""
        warn_if_held(SLEEPS)
        if not (timeouts := enclosing_timeouts()) or (one := self._table.running.get(handled)) is None:
            yield
            return
        task = asyncio.current_task()
        sleepers = one.sleepers = one.sleepers or {}
        sleepers[task] = timeouts
        try:
            yield
        finally:
            del sleepers[task]
            one.resume_timeouts()

    def waiting(self, handled: HandledSession, step: StepRun | None) -> AbstractAsyncContextManager[None]:
        """Mark a block in which the session's call waits for a `step`, or else for another actor, a signal or a time."""
        one = self._table.running.get(handled)
        return contextlib.nullcontext() if one is None else _Waiting(self, one, step)

    async def _begin_waiting(self, one: SupervisedCall, step: StepRun | None) -> None:
        needs = one.needs
        if step is None:
            needs.waits += 1
        else:
            needs.steps += 1
            needs.step_tasks[step] = asyncio.current_task()
            one.bare_uses = 0
            if one.paused:
                one.resume_timeouts()
        try:
            await needs.adjust()
            while step is not None and self._host.holds.noticed and one.call.is_held:
                with counted_by_timeouts(waits=1):
                    async with self.queued(one.call.handled):
                        await one.call.await_hold()
            if self._hand_overs.is_leaving and step is not None and step.outer is None:
                needs.unbegun_steps += 1
                await self._hand_overs.wait(one)
            if step is None and one.call.machine.is_waiting:
                self._suspensions.look_soon(one)
        except BaseException:
            await self._end_waiting(one, step)
            raise

    async def _end_waiting(self, one: SupervisedCall, step: StepRun | None) -> None:
        needs = one.needs
        if step is None:
            needs.waits -= 1
        else:
            needs.steps -= 1
            del needs.step_tasks[step]
        if one.call.machine.is_waiting:
            self._suspensions.look_soon(one)
        await needs.adjust()
        if needs.queue:
            self._table.watch(one)
        if self._hand_overs.is_leaving:
            self._loop.call_soon(self._hand_overs.complete, one)

    @contextlib.asynccontextmanager
    async def queued(self, handled: HandledSession | None, *, has_worked: bool = False) -> AsyncIterator[None]:
        """Mark a block in which the session's call waits for its turn, as at a named limit. Its end may wait for the permit.

        `has_worked` says that the running step may have had an effect already.
        """
        task, run = asyncio.current_task(), current_run.get()
        if handled is None or task is None or (one := self._table.running.get(handled)) is None:
            yield
            return
        wait = QueueWait(task, run, precedes_step=run is not None and run.outer is None and not has_worked)
        self._count(one, wait, +1)
        try:
            if not self._hand_overs.is_leaving or run is not None or one.bare_uses:
                try:
                    yield
                finally:
                    if not wait.is_withdrawn:
                        await one.needs.adjust()
                return
        except asyncio.CancelledError:
            if not wait.is_withdrawn:
                raise
        finally:
            self._count(one, wait, -1)
        one.needs.unbegun_steps += wait.precedes_step
        await self._hand_overs.wait(one)

    @contextlib.asynccontextmanager
    async def reading(self, handled: HandledSession) -> AsyncIterator[None]:
        """Mark a block in which the session's call waits for a large value. Other calls can have its slot meanwhile."""
        if (one := self._table.running.get(handled)) is None or one.began_s is not None:
            async with self.waiting(handled, None):
                yield
            return
        self._host.call_queued(handled, True)
        self._slots.lend(one.needs.slot)
        yield
        self._slots.pool.reclaim(one.needs.slot)  # At once, so that no loaded value waits in memory.
        self._host.call_queued(handled, False)

    def _count(self, one: SupervisedCall, wait: QueueWait, change: int) -> None:
        one.needs.count(wait, change)
        one.queued_s = self._loop.time()
        if one.sleepers:
            one.resume_timeouts()
            self._suspensions.look_soon(one)
        self._table.watch(one)
