"""Follows what each running call waits for: its steps, other actors, signals, times, queues and large values.

A call that only waits is suspended. If it must keep its task, its journal is committed instead. When the worker leaves or loses
shares, its running calls are handed over to other workers.

A call that is only queued may lend its permit (``task_machine``):

- It does so if its class has `lend_permits=True`, once it has been queued for `LEND_PERMIT_S` and none of its work runs.
- Otherwise it keeps the permit, because the cap may bound something that it holds. If the class has not said so, and other
  callers have to wait meanwhile, the worker warns.
- But while its job is being stopped, it lends the permit if a call of its own class awaits it. That call needs a permit to pass
  the stop on.
- A call that has given up its permit for a retry may hold what the permits' holders wait for. So if its class has not chosen, a
  late permit gives a warning too.
"""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Iterator
from contextlib import AbstractAsyncContextManager
from contextvars import Context
from functools import partial
from typing import Any, Final, NamedTuple, NoReturn

from trilogue.actors.runtime.tasks import Tasks
from trilogue.durable.handlers.limit import SLEEPS, continues_entry, held_warning, warn_if_held
from trilogue.durable.replay.attempt_timeouts import counted_by_timeouts, enclosing_timeouts
from trilogue.durable.replay.step_runs import StepRun, current_run
from trilogue.durable.task_machine import QueueState, QueueWait, TaskInput, TaskStage
from trilogue.durable.workers.calls.call_table import CallHost, CallTable, CallTimer, SupervisedCall, resume
from trilogue.durable.workers.calls.handler_call import HandlerCall
from trilogue.durable.workers.limit_uses import OwnUse
from trilogue.durable.workers.rules.dispatcher import Dispatcher
from trilogue.durable.workers.rules.effects import HandledSession

LEND_PERMIT_S: Final = 0.1  # After a shorter wait in a queue, getting the permit back would cost more than it gains.
LOOK_AGAIN_S: Final = 0.5
KEPT_PERMIT_WARNING_S: Final = 30.0
COPY_MESSAGE_S: Final = 5.0  # A call that has run for this long copies its message to its journal.
RECORD_STEPS_S: Final = 5.0  # A step that has run beside a wait for about this long is committed without its result.
UNWINDING_S_MAX: Final = 1.0  # The task of a suspended call is cancelled if it takes longer than this to end.
LOOK_AGAIN_S_MIN: Final = 0.01
LOOK_AGAIN_S_MAX: Final = 60.0
HAND_OVER_S: Final = 5.0
"""In a lost share, a call that has only awaited actors for this long continues at the new owner, which then need not poll."""
PERMIT_PATIENCE_S: Final = 1.0
"""A granted use is refunded if its call's permit is not back by then. The call asks again, with twice the patience."""


class Lending:
    """Looks at each queued call that has a permit. A task that stops working gives no notice, so the look is repeated."""

    def __init__(self, host: CallHost) -> None:
        self._host = host

    def look_soon(self, one: SupervisedCall) -> None:
        """Begin to count the time for which the call is only queued."""
        if one.places.permit is not None:
            one.set_timer(CallTimer.LENDING, LEND_PERMIT_S, self._look, one, LEND_PERMIT_S)

    def lend(self, one: SupervisedCall) -> bool:
        machine, permit = one.machine, one.places.permit
        if machine.stage is not TaskStage.QUEUED or permit is None or not permit.is_held or one.places.taking.is_running:
            return False
        is_allowed = permit.is_lendable or (one.call.is_held and any(map(one.is_of_own_class, one.call.chain)))
        if not (is_allowed and one.only_queue(machine.steps.values() or [one.task], machine.queue)):
            return False
        machine.enter(TaskInput.LEND)
        one.places.give_back()
        return True

    def warn_of_late_permit(self, handled: HandledSession) -> asyncio.TimerHandle:
        """Set a timer that warns of a late permit. The call cancels it once it has its permit again."""
        key = f"a call to {handled.handler.pattern} has given up its permit until a step's retry, and does not get one back"
        advice = "give the class lend_permits=False if the other calls may be waiting for a lock or a connection that it holds"
        if handled.handler.runner is None:
            advice = "take each lock or connection inside the step, because the other calls may be waiting for it"
        warn = partial(self._host.warn, key, f"{key}: {advice}")
        return asyncio.get_running_loop().call_later(KEPT_PERMIT_WARNING_S, warn, context=Context())

    def _look(self, one: SupervisedCall, queued_s: float) -> None:
        if one.machine.stage is not TaskStage.QUEUED or (permit := one.places.permit) is None or self.lend(one):
            return
        may_choose = permit.is_lendable is None and one.call.runner is not None  # A handler has no `lend_permits`.
        if queued_s >= KEPT_PERMIT_WARNING_S and may_choose and permit.is_held and permit.is_wanted:
            key = f"a call to {one.call.handled.handler.pattern} keeps its permit during a long wait for a limit or a thread"
            advice = "give the class lend_permits=True, or False if its cap bounds something that the call holds meanwhile"
            self._host.warn(key, f"{key}, while other calls wait for permits: {advice}")
        one.set_timer(CallTimer.LENDING, LOOK_AGAIN_S, self._look, one, queued_s + LOOK_AGAIN_S)


class Suspensions:
    """Looks at each call that sleeps or waits for a signal, until it can be suspended."""

    def __init__(self, host: CallHost, table: CallTable, tasks: Tasks) -> None:
        self._host = host
        self._table = table
        self._tasks = tasks
        self._loop = asyncio.get_running_loop()

    def look_soon(self, one: SupervisedCall, delay_s: float | None = None) -> None:
        """Suspend the call after a delay, unless a branch is busy. Such a branch gives no notice, so the look is repeated."""
        if one.call.machine.is_over:
            return
        policy = self._host.suspensions
        if delay_s is None:
            delay_s = min(len(one.call.own_requests().attempt.journal.entries) * policy.linger_s_per_entry, policy.linger_s_max)
        one.set_timer(CallTimer.SUSPENSION, delay_s, self.look, one, delay_s)

    def look(self, one: SupervisedCall, delay_s: float) -> None:
        """Suspend the call now if it only waits. `delay_s` have passed since the last look."""
        if one.call.machine.is_waiting:
            one.pause_if_asleep()
            if one.machine.steps and delay_s >= RECORD_STEPS_S:
                self._record_steps(one)
            if one.machine.uses and one.call.waits().only_waits:
                for use in one.machine.uses:
                    self._host.warn(*held_warning(use.owner.settings.name, SLEEPS))
            if one.machine.uses or (result := one.call.suspend(self._host.suspensions.brief_wait_us)) is None:
                self.look_soon(one, min(max(2 * delay_s, LOOK_AGAIN_S_MIN), LOOK_AGAIN_S_MAX))
            else:
                self._table.finish(one, result)
                last_resort = self._loop.call_later(UNWINDING_S_MAX, one.task.cancel)
                one.task.add_done_callback(lambda _: last_resort.cancel())

    def copy_message_later(self, one: SupervisedCall) -> None:
        if CallTimer.MESSAGE_COPY not in one.timers:
            one.set_timer(CallTimer.MESSAGE_COPY, COPY_MESSAGE_S, self._copy_message, one)

    def _copy_message(self, one: SupervisedCall) -> None:
        """Let a long call survive the retention of its message, unless it could only begin again anyway."""
        call = one.call
        if call.machine.is_over or call.scope is None or (call.begun_attempt is None and not one.machine.queue):
            del one.timers[CallTimer.MESSAGE_COPY]
        elif call.own_requests().copy_message():
            self._commit_journal(call)

    def _record_steps(self, one: SupervisedCall) -> None:
        """Otherwise the call would seem only to wait, and the calls behind it would time out (``sleeping_calls``)."""
        if one.machine.record_requests(len(one.call.own_requests().attempt.journal.requested)):
            self._commit_journal(one.call)

    def _commit_journal(self, call: HandlerCall) -> None:
        commit = call.handled.commit
        self._tasks.spawn(call.keep(commit.claim.deaths if commit and commit.claim else 0), "trilogue-claim")


class HandOvers:
    """Ends each call at a point at which the next worker repeats none of its work."""

    def __init__(self, table: CallTable, dispatcher: Dispatcher) -> None:
        self.is_leaving = False
        self._table = table
        self._dispatcher = dispatcher
        self._loop = asyncio.get_running_loop()

    def leave(self) -> None:
        """Begin no further step, because the worker ends soon. Each call moves to the next worker once no step of it runs."""
        self.is_leaving = True
        for one in self._table.running.values():
            machine = one.machine
            outside_steps = [wait for wait in machine.queue if wait.run is None and not machine.bare_uses]
            for wait in (*_waits_before_work(one), *outside_steps):
                if wait.state is not QueueState.WITHDRAWN:
                    machine.withdraw(wait)
                    wait.task.cancel()

    async def wait(self, one: SupervisedCall, *, is_step: bool) -> NoReturn:
        """Leave work to the next worker. Ignore cancellations, because a deploy must not make the call's timeouts expire."""
        one.machine.work_left(is_step=is_step)
        self._loop.call_soon(self.complete, one)
        with counted_by_timeouts():
            await self._table.await_report(one)
        raise asyncio.CancelledError

    def complete(self, one: SupervisedCall) -> None:
        """End a call that waits for the next worker, unless a step of it is still at work."""
        if self._table.running.get(one.call.handled) is one and one.machine.may_hand_over:
            self._table.interrupt(one, one.call.end())

    def shares_lost(self) -> None:
        """In the shares that have moved to another worker, cancel the calls that wait to begin, and watch the others."""
        for one in [one for one in self._table.running.values() if not self._dispatcher.owns(one.call.session)]:
            if not one.machine.has_begun:
                self._table.interrupt(one, None)
            elif one.may_move:
                self._table.interrupt(one, one.call.end())
            else:
                self._table.watch(one)

    def abandon(self) -> None:
        """Cancel all handler calls. Commit their finished events and steps, without claiming their sessions."""
        for one in [*self._table.running.values()]:
            self._table.interrupt(one, one.call.end() if one.machine.has_begun else None)


def _waits_before_work(one: SupervisedCall) -> Iterator[QueueWait]:
    """Yield all waits of the steps that have done nothing but wait."""
    steps, queue = one.machine.steps, one.machine.queue
    by_step: dict[object, list[QueueWait]] = {wait.run: [] for wait in queue if wait.precedes_step}
    for wait in queue:
        by_step.get(wait.run, []).append(wait)
    for run, waits in by_step.items():
        if run in steps and one.only_queue([steps[run]], waits):
            yield from waits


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
        if one.places.settled is not one.machine.stage:
            await one.places.settle()
        while self._host.holds.noticed and one.call.is_held:
            with counted_by_timeouts():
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


class LimitWaits:
    """Makes sure that a use begins only when its call may work: it has its permit, and its job is not being stopped."""

    def __init__(self, host: CallHost, table: CallTable, waits: CallWaits) -> None:
        self._host = host
        self._table = table
        self._waits = waits
        self._loop = asyncio.get_running_loop()

    async def wait_for_limit(self, handled: HandledSession | None, acquire: Callable[[], Awaitable[OwnUse]]) -> OwnUse:
        """Let the session's call acquire a use of a named limit. A crash during that wait is not the call's fault."""
        if handled is None or (one := self._table.begun.get(handled)) is None:
            return await acquire()
        run = current_run.get()
        if run is None:
            one.machine.count_bare_use(-continues_entry.get())
        elif not (run.limit_entries and continues_entry.get()):
            run.limit_entries += 1
        has_worked = run is not None and run.limit_entries > 1
        deaths, patience_s = one.machine.take_deaths(), PERMIT_PATIENCE_S
        if deaths:
            await one.call.keep(deaths - 1)
        while True:
            if (use := await self._acquire_with_permit(one, acquire, patience_s, has_worked=has_worked)).is_refunded:
                patience_s *= 2
            elif self._host.holds.noticed and one.call.is_held:
                use.refund()
                async with self._waits.queued(handled, has_worked=has_worked):
                    await one.call.await_hold()
            else:
                break
        try:
            if deaths:
                await one.call.keep(deaths)
                if one.call.is_over:
                    raise asyncio.CancelledError
        except BaseException:
            use.refund()
            raise
        if run is None:
            one.machine.count_bare_use(+1)
        return use

    async def _acquire_with_permit(
        self, one: SupervisedCall, acquire: Callable[[], Awaitable[OwnUse]], patience_s: float, *, has_worked: bool
    ) -> OwnUse:
        """Return a use, which is refunded if the call's permit has taken longer than `patience_s`."""
        use = refunding = None
        try:
            async with self._waits.queued(one.call.handled, has_worked=has_worked):
                use = await acquire()
                if use.owner.settings.concurrency:
                    one.machine.use_began(use)
                    use.on_end = partial(_use_ended, one)
                if one.places.permit is not None and not one.places.permit.is_held:
                    use.pin()
                    refunding = self._loop.call_later(patience_s, use.refund)
        except BaseException:
            if use is not None:
                use.refund()
            raise
        if refunding is not None:
            refunding.cancel()
            use.unpin()
        return use


def _use_ended(one: SupervisedCall, use: OwnUse) -> None:
    one.machine.use_ended(use)
    one.places.give_back()
