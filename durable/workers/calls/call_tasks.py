"""Runs a partition's handler calls in asyncio tasks, and manages their timeouts, suspension, claims and leftover tasks."""

from __future__ import annotations

import asyncio
import contextlib
import sys
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Iterator
from contextlib import AbstractAsyncContextManager
from contextvars import Context
from dataclasses import dataclass, field
from functools import partial
from typing import Any, Final, NamedTuple, NoReturn, Protocol
from weakref import WeakKeyDictionary

from trilogue.actors.runtime.tasks import Tasks, Timer
from trilogue.client.commits.forgetting import running_session
from trilogue.durable.handlers.limit import SLEEPS, continues_entry, held_warning, warn_if_held
from trilogue.durable.handlers.tracebacks import stack_of
from trilogue.durable.replay.asyncio_internals import depend_only_on
from trilogue.durable.replay.attempt_timeouts import AttemptTimeout, counted_by_timeouts, enclosing_timeouts
from trilogue.durable.replay.loop_hooks import Scope
from trilogue.durable.replay.step_runs import StepRun, current_run
from trilogue.durable.workers.awaiting.stop_holds import StopHolds, first_chain_of, is_settled
from trilogue.durable.workers.calls.call_needs import CallNeeds, QueueWait
from trilogue.durable.workers.calls.handler_call import HandlerCall, Host
from trilogue.durable.workers.calls.isolation import Isolation
from trilogue.durable.workers.limits.limit_uses import OwnUse
from trilogue.durable.workers.limits.permits import Permit
from trilogue.durable.workers.limits.places import AwaitedPool
from trilogue.durable.workers.rules.dispatcher import Dispatcher
from trilogue.durable.workers.rules.effects import CallHandlerEffect, CallResult, Claiming, HandledSession
from trilogue.durable.workers.rules.scheduling.parties import NO_PATH, PartyLoad, TurnPath
from trilogue.durable.workers.values.value_transfers import ValueRead

CALL_TASK: Final = "trilogue-call "
"""A task that runs a call has this name, followed by the session."""
SWEEP_S: Final = 0.5
"""A call that runs longer than this claims its session. A worker that lost the partition renews claims at this interval."""
HAND_OVER_S: Final = 5.0
"""In a lost share, a call that has only awaited actors for this long continues at the new owner, which then need not poll."""
LEND_PERMIT_S: Final = 1.0  # After a shorter wait in a queue, getting the permit back would cost more than it gains.
HOLDER_PATIENCE_S: Final = 10.0  # The holder of a limit lends its permit only as a last resort against a deadlock.
STRAY_GRACE_S: Final = 0.1  # If a handler cancels a task without awaiting it, the task gets this long to finish.
COPY_MESSAGE_S: Final = 5.0  # A call that has run for this long copies its message to its journal.
RECORD_STEPS_S: Final = 5.0  # A step that has run beside a wait for about this long is committed without its result.
UNWINDING_S_MAX: Final = 1.0  # The task of a suspended call is cancelled if it takes longer than this to end.
LOOK_AGAIN_S_MIN: Final = 0.01
LOOK_AGAIN_S_MAX: Final = 60.0


class SuspensionPolicy(NamedTuple):
    """When a call that only waits is suspended. Its replay takes time for each entry of its journal, so it lingers for each."""

    linger_s_per_entry: float = 0.001
    linger_s_max: float = 30.0
    brief_wait_us: int = 1_000_000  # A call that is due within this time keeps its task.


_sessions_of_children: Final = WeakKeyDictionary[asyncio.Task[Any], str]()


def session_of(task: asyncio.Task[Any]) -> str | None:
    """Return the session whose call runs in this task, or has created it. Any thread may ask."""
    name = task.get_name()
    return name.removeprefix(CALL_TASK) if name.startswith(CALL_TASK) else _sessions_of_children.get(task)


class CallHost(Host, Protocol):
    """The services that a partition's worker provides to its running handler calls."""

    suspensions: SuspensionPolicy
    holds: StopHolds

    def new_call(self, effect: CallHandlerEffect) -> HandlerCall:
        """Create the call that `effect` asks for."""

    def report(self, handled: HandledSession, result: CallResult | None) -> None:
        """Report the result of a finished call to the dispatcher."""

    def call_permitted(self, handled: HandledSession) -> None:
        """Notify the dispatcher that the session's call has got its first permit."""

    def call_queued(self, handled: HandledSession, is_queued: bool) -> None:
        """Tell the scheduler whether the session's call waits only for a permit, a thread or a named limit."""

    def note_yielding(self, call: HandlerCall) -> None:
        """Tell the dispatcher whether the call is still running, one iteration of the event loop after it began."""

    def still_running(self, handled: HandledSession) -> None:
        """Notify the dispatcher that the session's call is still running."""

    async def committed(self, handled: HandledSession) -> None:
        """Wait until the commit for the last result passed to `report` has been written."""


@dataclass(slots=True, eq=False)
class _Running:
    call: HandlerCall
    party: PartyLoad
    needs: CallNeeds
    read: ValueRead | None  # The large arguments of its first event.
    task: asyncio.Task[None] = field(init=False)
    began_s: float | None = None  # None while the call waits for a slot.
    queued_s: float = 0.0  # When it last began or ended a wait in a queue.
    lend_after_s: float = LEND_PERMIT_S
    timeout: AttemptTimeout | None = None
    look: asyncio.TimerHandle | None = None  # Set while it may be suspended.
    uses: set[OwnUse] | None = None  # Its open blocks with a concurrency, which a suspension would free.
    bare_uses: int = 0  # The uses outside of steps since a step last began, whose requests the next worker would repeat.
    sleepers: dict[asyncio.Task[Any] | None, tuple[AttemptTimeout, ...]] | None = None  # Its durable waits under timeouts.
    paused: tuple[AttemptTimeout, ...] = ()
    recorded_requests: int = 0
    copying: asyncio.TimerHandle | None = None
    handed_over: asyncio.Event | None = None  # Exists once it has work that this leaving worker will not begin.
    end_isolation: Callable[[], None] | None = None  # Set while the call is suspected of killing workers.
    deaths: int = 0  # How many, until it first waits for a named limit.

    def pause_if_asleep(self) -> None:
        """Pause the timeouts if the call only waits. Its blocks prevent the suspension that would end them."""
        self.resume_timeouts()
        if self.uses and self.sleepers:
            steps = self.needs.step_tasks
            queued = (steps.get(wait.run) if wait.is_for_thread else wait.task for wait in self.needs.queue)
            if self.call.waits().only_waits or depend_only_on([self.task, *steps.values()], [*self.sleepers, *queued]):
                self.paused = (*dict.fromkeys(timeout for some in self.sleepers.values() for timeout in some),)
                for timeout in self.paused:
                    timeout.set_asleep(True)

    def resume_timeouts(self) -> None:
        for timeout in self.paused:
            timeout.set_asleep(False)
        self.paused = ()


class _Waiting(NamedTuple):
    """The block of `RunningCalls.waiting`. An async generator would cost several times as much."""

    calls: RunningCalls
    one: _Running
    step: StepRun | None

    def __aenter__(self) -> Coroutine[Any, Any, None]:
        return self.calls._begin_waiting(self.one, self.step)

    def __aexit__(self, *_: object) -> Coroutine[Any, Any, None]:
        return self.calls._end_waiting(self.one, self.step)


class RunningCalls:
    """Runs calls in tasks, and reports each call exactly once, even if its handler ignores a cancellation."""

    def __init__(self, host: CallHost, dispatcher: Dispatcher, tasks: Tasks, isolation: Isolation, slots: AwaitedPool) -> None:
        self._host = host
        self._dispatcher = dispatcher  # Inputs that have effects go through the host, which executes those.
        self._tasks = tasks
        self._isolation = isolation
        self._loop = asyncio.get_running_loop()
        self._running: dict[HandledSession, _Running] = {}
        self._swept: dict[HandledSession, _Running] = {}  # Those that the next sweep must look at.
        self._slots = slots
        self._is_leaving = False
        self._sweep_timer = Timer(self._sweep)

    def start(self, effect: CallHandlerEffect, permit: Permit | None, party: PartyLoad, read: ValueRead | None) -> None:
        """Start a call in a task. If its actor class has a concurrency cap, the call holds `permit` while it runs."""
        needs = CallNeeds(effect, party, permit, self._slots, self._host.call_queued)
        one = self._running[effect.handled] = _Running(self._host.new_call(effect), party, needs, read)
        work = self._work(effect, one) if permit is None else self._run_permitted(effect, one, permit)
        one.task = self._tasks.spawn(work, f"{CALL_TASK}{effect.handled.session}")
        self._watch(one)

    def path_of(self, handled: HandledSession | None) -> TurnPath:
        """Return where the session's call takes its turns for threads and named limits."""
        one = self._running.get(handled) if handled is not None else None
        return NO_PATH if one is None else one.party.path_through(one.call.chain)

    def held_call(self, handled: HandledSession | None) -> HandlerCall | None:
        """Return the session's call, if the stop of its job holds it back."""
        one = self._running.get(handled) if handled is not None else None
        return one.call if one is not None and one.call.is_held else None

    def _watch(self, one: _Running) -> None:
        if self._running.get(one.call.handled) is not one:
            return
        self._swept[one.call.handled] = one
        if not self._sweep_timer.is_set:
            self._sweep_timer.after(SWEEP_S)

    def cancel(self, handled: HandledSession) -> None:
        """Cancel the session's call if it is still running, and discard its results."""
        if (one := self._running.get(handled)) is not None:
            one.call.end()
            self._interrupt(one, None)

    def signalled(self, handled: HandledSession) -> None:
        """Give the session's call its new signals, if it is still running."""
        if (one := self._running.get(handled)) is not None:
            one.call.signalled()

    @contextlib.contextmanager
    def sleeping(self, handled: HandledSession) -> Iterator[None]:
        """Mark a block in which the session's call waits for a signal or a time."""
        warn_if_held(SLEEPS)
        if not (timeouts := enclosing_timeouts()) or (one := self._running.get(handled)) is None:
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
        one = self._running.get(handled)
        return contextlib.nullcontext() if one is None else _Waiting(self, one, step)

    async def _begin_waiting(self, one: _Running, step: StepRun | None) -> None:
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
            if self._is_leaving and step is not None and step.outer is None:
                needs.unbegun_steps += 1
                await self._await_hand_over(one)
            if step is None and one.call.machine.is_waiting:
                self._look_soon(one)
        except BaseException:
            await self._end_waiting(one, step)
            raise

    async def _end_waiting(self, one: _Running, step: StepRun | None) -> None:
        needs = one.needs
        if step is None:
            needs.waits -= 1
        else:
            needs.steps -= 1
            del needs.step_tasks[step]
        if one.call.machine.is_waiting:
            self._look_soon(one)
        await needs.adjust()
        if needs.queue:
            self._watch(one)
        if self._is_leaving:
            self._loop.call_soon(self._hand_over, one)

    @contextlib.asynccontextmanager
    async def queued(self, handled: HandledSession | None, *, has_worked: bool = False) -> AsyncIterator[None]:
        """Mark a block in which the session's call waits for its turn, as at a named limit. Its end may wait for the permit.

        `has_worked` says that the running step may have had an effect already.
        """
        task, run = asyncio.current_task(), current_run.get()
        if handled is None or task is None or (one := self._running.get(handled)) is None:
            yield
            return
        wait = QueueWait(task, run, precedes_step=run is not None and run.outer is None and not has_worked)
        self._count(one, wait, +1)
        try:
            if not self._is_leaving or run is not None or one.bare_uses:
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
        await self._await_hand_over(one)

    @contextlib.asynccontextmanager
    async def reading(self, handled: HandledSession) -> AsyncIterator[None]:
        """Mark a block in which the session's call waits for a large value. Other calls can have its slot meanwhile."""
        if (one := self._running.get(handled)) is None or one.began_s is not None:
            async with self.waiting(handled, None):
                yield
            return
        self._host.call_queued(handled, True)
        self._slots.lend(one.needs.slot)
        yield
        self._slots.pool.reclaim(one.needs.slot)  # At once, so that no loaded value waits in memory.
        self._host.call_queued(handled, False)

    def _count(self, one: _Running, wait: QueueWait, change: int) -> None:
        one.needs.count(wait, change)
        one.queued_s = self._loop.time()
        if one.sleepers:
            one.resume_timeouts()
            self._look_soon(one)
        self._watch(one)

    async def wait_for_limit(self, handled: HandledSession | None, acquire: Callable[[], Awaitable[OwnUse]]) -> OwnUse:
        """Let the session's call acquire a use of a named limit. A crash during that wait is not the call's fault."""
        if handled is None or (one := self._running.get(handled)) is None:
            return await acquire()
        run = current_run.get()
        if run is None:
            one.bare_uses = max(0, one.bare_uses - continues_entry.get())
        elif not (run.limit_entries and continues_entry.get()):
            run.limit_entries += 1
        has_worked = run is not None and run.limit_entries > 1
        deaths, one.deaths = one.deaths, 0
        if deaths:
            await one.call.keep(deaths - 1)
        while True:
            if (use := await self._acquire_with_permit(one, acquire, has_worked=has_worked)).is_refunded:
                one.lend_after_s *= 2
            elif self._host.holds.noticed and one.call.is_held:
                use.refund()
                async with self.queued(handled, has_worked=has_worked):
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
        one.bare_uses += run is None
        if use.owner.settings.concurrency:
            use.holder = one.uses = one.uses or set()
            one.uses.add(use)
        return use

    async def _acquire_with_permit(
        self, one: _Running, acquire: Callable[[], Awaitable[OwnUse]], *, has_worked: bool
    ) -> OwnUse:
        """Return a use, which is refunded if the call's permit has taken too long (``call_needs``, rule 3)."""
        use = refunding = None
        try:
            async with self.queued(one.call.handled, has_worked=has_worked):
                use = await acquire()
                if one.needs.permit is not None and not one.needs.permit.is_held:
                    use.pin()
                    refunding = self._loop.call_later(LEND_PERMIT_S, use.refund)
        except BaseException:
            if use is not None:
                use.refund()
            raise
        if refunding is not None:
            refunding.cancel()
            use.unpin()
        return use

    def _look_soon(self, one: _Running, delay_s: float | None = None) -> None:
        """Suspend the call after a delay, unless a branch is busy. Such a branch gives no notice, so the look is repeated."""
        if one.call.machine.is_over:
            return
        policy = self._host.suspensions
        if delay_s is None:
            delay_s = min(len(one.call.own_requests().attempt.journal.entries) * policy.linger_s_per_entry, policy.linger_s_max)
        if one.look is not None:
            one.look.cancel()
        one.look = self._loop.call_later(delay_s, self._look, one, delay_s, context=Context())

    def _look(self, one: _Running, delay_s: float) -> None:
        one.look = None
        if one.call.machine.is_waiting:
            one.pause_if_asleep()
            if one.needs.steps and delay_s >= RECORD_STEPS_S:
                self._record_steps(one)
            if one.uses and one.call.waits().only_waits:
                for use in one.uses:
                    self._host.warn(*held_warning(use.owner.settings.name, SLEEPS))
            if one.uses or (result := one.call.suspend(self._host.suspensions.brief_wait_us)) is None:
                self._look_soon(one, min(max(2 * delay_s, LOOK_AGAIN_S_MIN), LOOK_AGAIN_S_MAX))
            else:
                self._finish(one, result)
                last_resort = self._loop.call_later(UNWINDING_S_MAX, one.task.cancel)
                one.task.add_done_callback(lambda _: last_resort.cancel())

    def _copy_message(self, one: _Running) -> None:
        """Let a long call survive the retention of its message, unless it could only begin again anyway."""
        call = one.call
        if call.machine.is_over or call.scope is None or (call.begun_attempt is None and not one.needs.queue):
            one.copying = None
        elif call.own_requests().copy_message():
            self._commit_journal(call)

    def _record_steps(self, one: _Running) -> None:
        """Otherwise the call would seem only to wait, and the calls behind it would time out (``sleeping_calls``, rule 6)."""
        if (requests := one.call.own_requests().attempt.journal.requests) != one.recorded_requests:
            one.recorded_requests = requests
            self._commit_journal(one.call)

    def _commit_journal(self, call: HandlerCall) -> None:
        commit = call.handled.commit
        self._tasks.spawn(call.keep(commit.claim.deaths if commit and commit.claim else 0), "trilogue-claim")

    def leave(self) -> None:
        """Begin no further step, because the worker ends soon. Each call moves to the next worker once no step of it runs."""
        self._is_leaving = True
        for one in self._running.values():
            outside_steps = [wait for wait in one.needs.queue if wait.run is None and not one.bare_uses]
            for wait in (*one.needs.unbegun_waits(), *outside_steps):
                if not wait.is_withdrawn:
                    wait.is_withdrawn = True
                    wait.task.cancel()

    async def _await_hand_over(self, one: _Running) -> NoReturn:
        """Ignore cancellations meanwhile, because a deploy must not make the call's own timeouts expire."""
        one.handed_over = one.handed_over or asyncio.Event()
        self._loop.call_soon(self._hand_over, one)
        with counted_by_timeouts(waits=1):
            while self._running.get(one.call.handled) is one:
                with contextlib.suppress(asyncio.CancelledError):
                    await one.handed_over.wait()
        raise asyncio.CancelledError

    def _hand_over(self, one: _Running) -> None:
        is_running = self._running.get(one.call.handled) is one
        if is_running and one.handed_over is not None and one.needs.steps <= one.needs.unbegun_steps:
            self._interrupt(one, one.call.end())

    def shares_lost(self) -> None:
        """In the shares that have moved to another worker, cancel the calls that wait to begin, and watch the others."""
        for one in [one for one in self._running.values() if not self._dispatcher.owns(one.call.session)]:
            if one.began_s is None:
                self._interrupt(one, None)
            elif one.needs.may_move:
                self._interrupt(one, one.call.end())
            else:
                self._watch(one)

    def abandon(self) -> None:
        """Cancel all handler calls. Commit their finished events and steps, without claiming their sessions."""
        for one in [*self._running.values()]:
            self._interrupt(one, None if one.began_s is None else one.call.end())

    def close(self) -> None:
        """Stop tracking all calls without reporting them."""
        self._sweep_timer.stop()
        for one in [*self._running.values()]:
            self._forget(one)

    def _work(self, effect: CallHandlerEffect, one: _Running) -> Coroutine[Any, Any, None]:
        return self._run_claimed(effect, one) if effect.claiming is Claiming.FIRST else self._run(effect, one)

    async def _run_permitted(self, effect: CallHandlerEffect, one: _Running, permit: Permit) -> None:
        """Run the call, and hold the permit until the handler ends.

        While a call waits for its permit, it holds no `Isolation` slot and no claim, and its timeout has not started.
        """
        if not self._dispatcher.owns(one.call.session):
            self._finish(one, None)
            return
        self._host.call_queued(effect.handled, True)
        await permit.acquire()
        try:
            self._host.call_queued(effect.handled, False)
            self._host.call_permitted(effect.handled)
            await self._work(effect, one)
        finally:
            permit.release()

    async def _await_holds(self, effect: CallHandlerEffect, one: _Running) -> None:
        """Keep a call from beginning while its job is being stopped. It has no slot and no permit meanwhile."""
        holds, permit = self._host.holds, one.needs.permit
        while holds.noticed and holds.holder_of(chain := first_chain_of(effect)):
            self._slots.release(one.needs.slot)
            if permit is not None:
                permit.release()
            self._host.call_queued(effect.handled, True)
            await holds.wait(chain, partial(is_settled, effect))
            if permit is not None:
                await permit.acquire()
            self._host.call_queued(effect.handled, False)
            if effect.claiming is not Claiming.FIRST:
                await self._slots.take(one.needs.slot)

    async def _run_claimed(self, effect: CallHandlerEffect, one: _Running) -> None:
        await self._await_holds(effect, one)
        async with self._isolation.slot(effect.deaths) as end_isolation:
            one.end_isolation = end_isolation if effect.deaths else None
            one.deaths = effect.deaths
            await self._run(effect, one)
            await self._host.committed(effect.handled)

    async def _run(self, effect: CallHandlerEffect, one: _Running) -> None:
        call, handler = one.call, one.call.handled.handler
        await self._slots.take(one.needs.slot)
        try:
            if one.read is not None:
                await call.load_arguments(one.read)
            if self._host.holds.noticed and effect.claiming is not Claiming.FIRST:  # The job may need the `Isolation`.
                await self._await_holds(effect, one)
            if self._dispatcher.owns(one.call.session):
                one.began_s = self._loop.time()
                if call.handled not in self._swept:
                    self._watch(one)
                if effect.claiming is Claiming.FIRST or not self._dispatcher.begin_call(effect):
                    await call.claim()
                    if not call.machine.is_over:
                        self._dispatcher.begin_call(effect, has_claimed=True)
            if one.began_s is None or call.machine.is_over:
                self._finish(one, None)
                return
            if handler.retry.timeout_s is not None:
                one.timeout = AttemptTimeout(handler.retry.timeout_s, partial(self._time_out, one))
                one.timeout.apply()
            children = Children(self._host, call.handled)
            call.scope = Scope(one.task, children.add).enter()
            running_session.set(call.session)
            if call.handled.head > call.cursor + 1:
                self._loop.call_soon(self._host.note_yielding, call)
            try:
                await call.run()
            except GeneratorExit:
                # If an awaited task raises `GeneratorExit`, Python closes all awaiting coroutines, so `run` cannot return.
                if call.outcome is None or not self._loop.is_running() or asyncio.current_task(self._loop) is not one.task:
                    raise
        finally:
            self._slots.release(one.needs.slot)
        self._conclude(one, children)

    def _conclude(self, one: _Running, children: Children) -> None:
        """Report the outcome. Its error's traceback refers to the call and to the frame of `_run`, so neither may keep it."""
        outcome, one.call.outcome = one.call.outcome, None
        if self._finish(one, outcome) and outcome and outcome.bars is None and (outcome.failure is None or outcome.is_stopped):
            children.check_soon()

    def _time_out(self, one: _Running) -> None:
        timeout_s = one.call.handled.handler.retry.timeout_s
        where = stack_of(one.task)
        text = f"Traceback (most recent call last):\n{where}TimeoutError: the attempt took longer than {timeout_s:g} s"
        self._interrupt(one, one.call.end(text))

    def _interrupt(self, one: _Running, result: CallResult | None) -> None:
        self._finish(one, result)
        one.task.cancel()

    def _finish(self, one: _Running, result: CallResult | None) -> bool:
        """Report the handler call's result and return True, or return False if it was already reported."""
        if self._running.get(one.call.handled) is not one:
            return False
        self._forget(one)
        self._host.report(one.call.handled, result)
        return True

    def _forget(self, one: _Running) -> None:
        del self._running[one.call.handled]
        self._swept.pop(one.call.handled, None)
        one.call.machine.end()
        if one.timeout is not None:
            one.timeout.cancel()
        if one.look is not None:
            one.look.cancel()
        if one.copying is not None:
            one.copying.cancel()
        if one.handed_over is not None:
            one.handed_over.set()

    def _sweep(self) -> None:
        """Claim the sessions of slow calls.

        A claim makes other workers wait, appears in the status, and allows crashes to be counted.
        """
        now_s = self._loop.time()
        for handled, one in [*self._swept.items()]:
            is_owned = self._dispatcher.owns(handled.session)
            awaited_s = now_s - one.needs.changed_s if one.needs.waits and not one.needs.steps else 0.0
            if not is_owned and (awaited_s >= HAND_OVER_S or one.needs.may_move):
                self._interrupt(one, one.call.end())
            elif one.began_s is not None and one.began_s <= now_s - SWEEP_S and one.call.can_claim:
                self._tasks.spawn(one.call.claim(), "trilogue-claim")
            elif one.end_isolation is not None and awaited_s >= SWEEP_S:
                # This commit counts as progress. Otherwise a long wait would be blamed for every crash during it.
                one.end_isolation()
                one.end_isolation = None
                self._tasks.spawn(one.call.keep(), "trilogue-claim")
            else:
                self._host.still_running(handled)
                if is_owned and self._rests(one, awaited_s):
                    del self._swept[handled]
        if self._swept:
            self._sweep_timer.after(SWEEP_S)

    def _rests(self, one: _Running, awaited_s: float) -> bool:
        """Prepare a slow call for a long wait, and return whether it needs no further sweep."""
        if one.began_s is None:
            return True
        if one.copying is None:
            one.copying = self._loop.call_later(COPY_MESSAGE_S, self._copy_message, one, context=Context())
        patience_s = one.lend_after_s + (HOLDER_PATIENCE_S if one.uses else 0)
        if one.needs.is_queued and self._loop.time() - one.queued_s >= patience_s:
            return one.needs.lend_permit(one.task)
        return awaited_s >= SWEEP_S


class Children:
    """The unfinished tasks that a handler's own code has created. Tasks that libraries create are not tracked."""

    __slots__ = ("_handled", "_host", "_tasks")

    def __init__(self, host: CallHost, handled: HandledSession) -> None:
        self._host = host
        self._handled = handled
        self._tasks: set[asyncio.Task[Any]] = set()

    def add(self, task: asyncio.Task[Any], module: str) -> bool:
        """Track a task that was created by code in `module`, or return False if that is a library."""
        _sessions_of_children[task] = self._handled.session
        package, handler_package = module.partition(".")[0], self._handled.handler.module.partition(".")[0]
        path = getattr(sys.modules.get(package), "__file__", None) or ""
        is_library = package == "trilogue" or package in sys.stdlib_module_names or "-packages" in path
        if is_own := package == handler_package or not is_library:
            self._tasks.add(task)
            task.add_done_callback(self._tasks.discard)
        return is_own

    def check_soon(self) -> None:
        """Warn about the tasks that are still running, now that the handler has returned."""
        for task in self._tasks:
            if task.cancelling():
                asyncio.get_running_loop().call_later(STRAY_GRACE_S, self._warn, task)
            else:
                self._warn(task)

    def _warn(self, task: asyncio.Task[Any]) -> None:
        if not task.done():
            name = getattr(task.get_coro(), "__qualname__", task.get_name())
            text = (
                f"the task {name} outlives the handler of session {self._handled.session!r}, so nothing that it does is durable"
            )
            self._host.warn(f"task {name}", f"{text}: await it, or use ctx.send or ctx.later")
