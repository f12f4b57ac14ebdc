"""Runs a partition's handler calls in asyncio tasks, with their timeouts and claims.

The calls that are suspected of killing workers (``rules.pending_events``) are kept apart.
"""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Awaitable, Callable
from functools import partial
from typing import Final

from trilogue.actors.runtime.tasks import Tasks
from trilogue.client.commit_io.forgetting import running_session
from trilogue.commits.calls.call_messages import Arguments
from trilogue.durable.handlers.tracebacks import stack_of
from trilogue.durable.replay.attempt_timeouts import AttemptTimeout
from trilogue.durable.replay.loop_hooks import Scope
from trilogue.durable.replay.step_runs import interrupt
from trilogue.durable.task_machine import Suspicion, TaskInput
from trilogue.durable.workers.awaiting.left_children import first_chain_of, is_settled
from trilogue.durable.workers.calls.call_table import CallHost, CallPlaces, CallTable, SupervisedCall
from trilogue.durable.workers.calls.call_waits import HAND_OVER_S, CallWaits, HandOvers, Lending, LimitWaits, Suspensions
from trilogue.durable.workers.calls.handler_call import HandlerCall
from trilogue.durable.workers.calls.handler_tasks import CALL_TASK, note_task
from trilogue.durable.workers.permits import AwaitedPool, Permit
from trilogue.durable.workers.rules.dispatcher import Dispatcher
from trilogue.durable.workers.rules.effects import CallHandlerEffect, Claiming, HandledSession
from trilogue.durable.workers.rules.parties import NO_PATH, PartyLoad, PlaceTicket, TurnPath
from trilogue.durable.workers.rules.pending_events import DEATHS_MAX
from trilogue.durable.workers.value_transfers import ValueRead

SUSPECTS_AT_ONCE_MAX: Final = 32
ISOLATION_S_MAX: Final = 30.0


class Isolation:
    """Limits the concurrency of calls that are suspected of killing workers, so that a crash is not blamed on other sessions.

    After `DEATHS_MAX - 2` worker deaths, a few such calls run at a time. After `DEATHS_MAX - 1` deaths, the call runs alone.
    """

    def __init__(self) -> None:
        self._few = asyncio.Semaphore(SUSPECTS_AT_ONCE_MAX)
        self._entrance = asyncio.Lock()
        self._inside = 0
        self._is_empty = asyncio.Event()
        self._is_empty.set()

    @contextlib.asynccontextmanager
    async def slot(self, deaths: int) -> AsyncIterator[Callable[[], None]]:
        """Hold a slot during the `async with` block, or until the yielded function is called.

        The slot is released after `ISOLATION_S_MAX` at the latest, so that a hung call does not block other calls.
        """
        with contextlib.ExitStack() as held:
            if deaths == DEATHS_MAX - 2:
                await self._few.acquire()
                held.callback(self._few.release)
            if deaths == DEATHS_MAX - 1:
                await self._entrance.acquire()
                held.callback(self._entrance.release)
                await self._is_empty.wait()
            else:
                async with self._entrance:
                    self._count(1)
                    held.callback(self._count, -1)
            held.callback(asyncio.get_running_loop().call_later(ISOLATION_S_MAX, held.close).cancel)
            yield held.close

    def _count(self, change: int) -> None:
        self._inside += change
        if self._inside:
            self._is_empty.clear()
        else:
            self._is_empty.set()


class RunningCalls:
    """Starts the tasks, and sweeps the slow ones. Its attributes serve the calls meanwhile."""

    def __init__(self, host: CallHost, dispatcher: Dispatcher, tasks: Tasks, isolation: Isolation, slots: AwaitedPool) -> None:
        self._host = host
        self._dispatcher = dispatcher  # Inputs that have effects go through the host, which executes those.
        self._tasks = tasks
        self._isolation = isolation
        self._loop = asyncio.get_running_loop()
        self._slots = slots
        self._isolated: dict[SupervisedCall, Callable[[], None]] = {}  # What ends the isolation of each suspected call.
        self._table = table = CallTable(host, self._sweep)
        self.suspensions = Suspensions(host, table, tasks)
        self.hand_overs = HandOvers(table, dispatcher)
        self.lending = Lending(host)
        self.waits = CallWaits(host, table, self.lending, self.suspensions, self.hand_overs)
        self.limit_waits = LimitWaits(host, table, self.waits)

    def start(
        self, effect: CallHandlerEffect, permit: Permit | None, party: PartyLoad, read: ValueRead[Arguments] | None
    ) -> None:
        """Start a call in a task. It needs `permit` if its class has a cap, and `read` if it has large arguments."""
        handled, is_capped = effect.handled, permit is not None
        machine = effect.machine.task_started(is_capped=is_capped, keeps_permit=permit is not None and not permit.is_lendable)
        places = CallPlaces(handled, machine, PlaceTicket(party.path), permit, self._slots, self._host.call_queued)
        one = self._table.running[handled] = SupervisedCall(self._host.new_call(effect), machine, places, party, {})
        run = self._run_claimed if effect.claiming is Claiming.FIRST else self._run
        work = run(effect, one, read) if permit is None else self._run_permitted(one, permit, partial(run, effect, one, read))
        one.task = self._tasks.spawn(work, f"{CALL_TASK}{effect.handled.session}")
        self._table.watch(one)

    def path_of(self, handled: HandledSession | None) -> TurnPath:
        one = self._table.running.get(handled) if handled is not None else None
        return NO_PATH if one is None else one.party.path_through(one.call.chain)

    def permit_of(self, handled: HandledSession) -> Permit | None:
        one = self._table.begun.get(handled)
        return None if one is None else one.places.permit

    def held_call(self, handled: HandledSession | None) -> HandlerCall | None:
        one = self._table.running.get(handled) if handled is not None else None
        return one.call if one is not None and one.call.is_held else None

    def cancel(self, handled: HandledSession) -> None:
        if (one := self._table.running.get(handled)) is not None:
            one.call.end()
            self._table.interrupt(one, None)

    def signalled(self, handled: HandledSession) -> None:
        if (one := self._table.running.get(handled)) is not None:
            one.call.signalled()

    def end_delays(self, handled: HandledSession) -> None:
        if (one := self._table.running.get(handled)) is not None:
            one.call.end_delays()

    def close(self) -> None:
        self._table.sweep_timer.stop()
        for one in [*self._table.running.values()]:
            self._table.forget(one)

    async def _run_permitted(self, one: SupervisedCall, permit: Permit, run: Callable[[], Awaitable[None]]) -> None:
        """Run the call, and give back its permit when the handler has ended.

        While a call waits for its permit, it holds no `Isolation` slot and no claim, and its timeout has not started.
        """
        if not self._dispatcher.owns(one.call.session):
            self._table.finish(one, None)
            return
        try:
            await _admit(one)
            self._dispatcher.call_permitted(one.call.handled, self._host.now_us())
            await run()
        finally:
            permit.release()

    async def _await_holds(self, effect: CallHandlerEffect, one: SupervisedCall) -> None:
        """Keep a call from beginning while its job is being stopped."""
        holds = self._host.holds
        while holds.noticed and holds.holder_of(chain := first_chain_of(effect)):
            one.machine.enter(TaskInput.HOLD_BEGAN)
            one.places.give_back()
            await holds.wait(chain, partial(is_settled, effect))
            one.machine.enter(TaskInput.HOLD_ENDED)
            await _admit(one)
            if effect.claiming is not Claiming.FIRST:
                one.machine.enter(TaskInput.START)
                await one.places.settle()

    async def _run_claimed(self, effect: CallHandlerEffect, one: SupervisedCall, read: ValueRead[Arguments] | None) -> None:
        await self._await_holds(effect, one)
        async with self._isolation.slot(effect.deaths) as end_isolation:
            if effect.deaths:
                one.machine.isolate(effect.deaths)
                self._isolated[one] = end_isolation
            try:
                await self._run(effect, one, read)
            finally:
                self._isolated.pop(one, None)
            await self._host.committed(effect.handled)

    async def _run(self, effect: CallHandlerEffect, one: SupervisedCall, read: ValueRead[Arguments] | None) -> None:
        call, handler = one.call, one.call.handled.handler
        one.machine.enter(TaskInput.START)
        try:
            await one.places.settle()
            if read is not None:
                await call.load_arguments(read)
            if effect.commit.call_seqs:
                await call.review_children()
            if self._host.holds.noticed and effect.claiming is not Claiming.FIRST:  # The job may need the `Isolation`.
                await self._await_holds(effect, one)
            if is_owned := self._dispatcher.owns(one.call.session):
                self._table.begin(one, self._loop.time())
                if effect.claiming is Claiming.FIRST or not self._dispatcher.begin_call(effect):
                    await call.claim()
                    if not call.machine.is_over:
                        self._dispatcher.begin_call(effect, has_claimed=True)
            if not is_owned or call.machine.is_over:
                self._table.finish(one, None)
                return
            if handler.retry.timeout_s is not None:
                one.timeout = AttemptTimeout(handler.retry.timeout_s, partial(self._time_out, one))
                one.timeout.apply()
            call.scope = Scope(one.task, partial(note_task, call.handled)).enter()
            running_session.set(call.session)
            if call.handled.head > call.cursor + 1:
                self._loop.call_soon(self._note_yielding, call)
            try:
                await call.run()
            except GeneratorExit:
                # If an awaited task raises `GeneratorExit`, Python closes all awaiting coroutines, so `run` cannot return.
                if call.outcome is None or not self._loop.is_running() or asyncio.current_task(self._loop) is not one.task:
                    raise
        finally:
            self._slots.release(one.places.slot)
        self._conclude(one)

    def _note_yielding(self, call: HandlerCall) -> None:
        """Tell the dispatcher whether the call is still running, one iteration of the event loop after it began."""
        self._dispatcher.call_yielded(call.handled, not call.is_over)

    def _conclude(self, one: SupervisedCall) -> None:
        """Report the outcome. Its error's traceback refers to the call and to the frame of `_run`, so neither may keep it."""
        outcome, one.call.outcome = one.call.outcome, None
        self._table.finish(one, outcome)

    def _time_out(self, one: SupervisedCall) -> None:
        timeout_s = one.call.handled.handler.retry.timeout_s
        where = stack_of(one.task)
        error = TimeoutError(f"the attempt took longer than {timeout_s:g} s")
        text = f"Traceback (most recent call last):\n{where}TimeoutError: {error}"
        if (result := one.call.time_out(text, error)) is None:
            interrupt(one.task)
        else:
            self._table.interrupt(one, result)

    def _sweep(self) -> None:
        """Claim the sessions of slow calls.

        A claim makes other workers wait, appears in the status, and allows crashes to be counted.
        """
        now_s = self._loop.time()
        for handled, one in [*self._table.swept.items()]:
            is_owned = self._dispatcher.owns(handled.session)
            awaited_s = one.machine.awaited_s(now_s)
            if not is_owned and (awaited_s >= HAND_OVER_S or one.may_move):
                self._table.interrupt(one, one.call.end())
            elif one.machine.began_s <= now_s - self._table.sweep_s and one.call.can_claim:
                self._tasks.spawn(one.call.claim(), "trilogue-claim")
            elif one.machine.suspicion is Suspicion.ISOLATED and awaited_s >= self._table.sweep_s:
                # This commit counts as progress. Otherwise a long wait would be blamed for every crash during it.
                one.machine.clear()
                self._isolated.pop(one)()
                self._tasks.spawn(one.call.keep(), "trilogue-claim")
            else:
                self._host.still_running(handled)
                if is_owned and self._rests(one, awaited_s):
                    del self._table.swept[handled]
        if self._table.swept:
            self._table.sweep_timer.after(self._table.sweep_s)

    def _rests(self, one: SupervisedCall, awaited_s: float) -> bool:
        """Prepare a slow call for a long wait, and return whether it needs no further sweep."""
        if not one.machine.has_begun:
            return True
        self.suspensions.copy_message_later(one)
        return one.machine.is_queued or awaited_s >= self._table.sweep_s


async def _admit(one: SupervisedCall) -> None:
    one.places.give_back()
    await one.places.settle()
    one.machine.enter(TaskInput.PERMIT_GRANTED)
    one.places.give_back()
