"""Follows what each running call waits for: its steps, other actors, signals, times, queues and large values."""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Coroutine, Iterator
from contextlib import AbstractAsyncContextManager
from typing import Any, NamedTuple

from trilogue.durable.handlers.limit_blocks import warn_if_held
from trilogue.durable.handlers.limit_deadlocks import SLEEPS
from trilogue.durable.replay.attempt_timeouts import counted_by_timeouts, enclosing_timeouts
from trilogue.durable.replay.step_runs import StepRun, current_run
from trilogue.durable.task_machine import QueueState, QueueWait, TaskInput
from trilogue.durable.workers.calls.call_table import CallHost, CallTable, SupervisedCall, resume
from trilogue.durable.workers.calls.hand_overs import HandOvers
from trilogue.durable.workers.calls.lending import Lending
from trilogue.durable.workers.calls.suspensions import Suspensions
from trilogue.durable.workers.rules.effects import HandledSession


class _Awaiting(NamedTuple):
    """The block of `CallWaits.awaiting`. An async generator would cost several times as much."""

    calls: CallWaits
    one: SupervisedCall
    is_for_own_class: bool

    def __aenter__(self) -> Coroutine[Any, Any, None]:
        self.one.machine.count_wait(+1, self.calls._loop.time(), is_for_own_class=self.is_for_own_class)
        return self.calls._begin_wait(self.one)

    def __aexit__(self, *_: object) -> Coroutine[Any, Any, None]:
        self.one.machine.count_wait(-1, self.calls._loop.time(), is_for_own_class=self.is_for_own_class)
        return self.calls._continue(self.one)


class CallWaits:
    """Marks the blocks in which a call waits, so that it holds only what it needs (``task_machine``)."""

    def __init__(
        self, host: CallHost, table: CallTable, lending: Lending, suspensions: Suspensions, hand_overs: HandOvers
    ) -> None:
        self._host = host
        self._table = table
        self._lending = lending
        self._suspensions = suspensions
        self._hand_overs = hand_overs
        self._loop = asyncio.get_running_loop()

    @contextlib.contextmanager
    def sleeping(self, handled: HandledSession) -> Iterator[None]:
        """Mark a block in which the session's call waits for a signal or a time."""
        warn_if_held(SLEEPS)
        if not (timeouts := enclosing_timeouts()) or (one := self._table.begun.get(handled)) is None:
            yield
            return
        task = asyncio.current_task()
        one.machine.sleep_began(task, timeouts)
        try:
            yield
        finally:
            resume(one.machine.sleep_ended(task))

    def step_began(self, handled: HandledSession, step: StepRun) -> SupervisedCall | None:
        """Note that the session's call is about to run a step's function. Return that call, which then needs `step_ended`."""
        if handled not in self._table.begun:
            return None
        one = self._table.begun[handled]
        one.machine.step_began(step, (step.step and step.step.task) or asyncio.current_task())
        if one.machine.paused:
            resume(one.machine.resume_timeouts())
        return one

    async def await_work(self, one: SupervisedCall, step: StepRun) -> None:
        """Wait until the step's function may run."""
        if one.places.settled is not one.machine.stage:
            await one.places.settle()
        while self._host.holds.noticed and one.call.is_held:
            with counted_by_timeouts(waits=1):
                async with self.queued(one.call.handled):
                    await one.call.await_hold()
        if self._hand_overs.is_leaving and step.outer is None:
            await self._hand_overs.wait(one, is_step=True)

    def step_ended(self, one: SupervisedCall, step: StepRun) -> Coroutine[Any, Any, None]:
        """Undo `step_began`, and wait until the code that follows the step may run."""
        one.machine.step_ended(step, self._loop.time())
        return self._continue(one)

    def awaiting(self, handled: HandledSession, callee: str = "") -> AbstractAsyncContextManager[None]:
        """Mark a block in which the session's call waits for the actor `callee`, or for a signal, a time or a value."""
        if (one := self._table.begun.get(handled)) is None:
            return contextlib.nullcontext()
        return _Awaiting(self, one, one.places.permit is not None and one.is_of_own_class(callee))

    async def _begin_wait(self, one: SupervisedCall) -> None:
        if one.places.settled is not one.machine.stage:
            self._give_back(one)
        if one.call.machine.is_waiting:
            self._suspensions.look_soon(one)

    async def _continue(self, one: SupervisedCall) -> None:
        """Wait until the code that follows a step or a wait may run."""
        if one.call.machine.waits is not None and one.call.machine.is_waiting:
            self._suspensions.look_soon(one)
        if one.machine.queue:
            self._lending.look_soon(one)
            self._table.watch(one)
        if one.places.settled is not one.machine.stage:
            await one.places.settle()
        if self._hand_overs.is_leaving:
            self._loop.call_soon(self._hand_overs.complete, one)

    @contextlib.asynccontextmanager
    async def queued(self, handled: HandledSession | None, *, has_worked: bool = False) -> AsyncIterator[None]:
        """Mark a block in which the session's call waits for its turn, as at a named limit. Its end may wait for the permit.

        `has_worked` says that the running step may have had an effect already.
        """
        task, run = asyncio.current_task(), current_run.get()
        if handled is None or task is None or (one := self._table.begun.get(handled)) is None:
            yield
            return
        machine, depth = one.machine, 0 if run is None else len(run.steps)
        wait = QueueWait(task, run, depth, precedes_step=depth == 1 and not has_worked)
        machine.queue_joined(wait)
        self._queue_changed(one)
        try:
            if not self._hand_overs.is_leaving or run is not None or machine.bare_uses:
                try:
                    yield
                finally:
                    if wait.state is QueueState.WAITING:
                        machine.turn_came(wait)
                        await one.places.settle()
                return
        except asyncio.CancelledError:
            if wait.state is not QueueState.WITHDRAWN:
                raise
        finally:
            machine.queue_left(wait)
            self._queue_changed(one)
        await self._hand_overs.wait(one, is_step=wait.precedes_step)

    def _queue_changed(self, one: SupervisedCall) -> None:
        self._give_back(one)
        if one.machine.sleepers:
            resume(one.machine.resume_timeouts())
            self._suspensions.look_soon(one)
        self._table.watch(one)

    def _give_back(self, one: SupervisedCall) -> None:
        one.places.give_back()
        if one.machine.is_queued:
            self._lending.look_soon(one)

    @contextlib.asynccontextmanager
    async def reading(self, handled: HandledSession) -> AsyncIterator[None]:
        """Mark a block in which the session's call waits for a large value. Other calls can have its slot meanwhile."""
        if (one := self._table.running.get(handled)) is None or one.machine.has_begun or one.task is not asyncio.current_task():
            async with self.awaiting(handled):
                yield
            return
        one.machine.enter(TaskInput.LOAD_BEGAN)
        one.places.give_back()
        yield
        one.machine.enter(TaskInput.LOAD_ENDED)
        one.places.give_back()  # It reclaims the slot at once, so that no loaded value waits in memory.
