"""Passes running calls to other workers, when this one leaves or loses shares."""

import asyncio
from collections.abc import Iterator
from typing import Final, NoReturn

from trilogue.durable.replay.attempt_timeouts import counted_by_timeouts
from trilogue.durable.task_machine import QueueState, QueueWait
from trilogue.durable.workers.calls.call_table import CallTable, SupervisedCall
from trilogue.durable.workers.rules.dispatcher import Dispatcher

HAND_OVER_S: Final = 5.0
"""In a lost share, a call that has only awaited actors for this long continues at the new owner, which then need not poll."""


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
        with counted_by_timeouts(waits=1):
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
