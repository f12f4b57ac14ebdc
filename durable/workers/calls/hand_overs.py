"""Passes running calls to other workers, when this one leaves or loses shares."""

from __future__ import annotations

import asyncio
import contextlib
from typing import Final, NoReturn

from trilogue.durable.replay.attempt_timeouts import counted_by_timeouts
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
            outside_steps = [wait for wait in one.needs.queue if wait.run is None and not one.bare_uses]
            for wait in (*one.needs.unbegun_waits(), *outside_steps):
                if not wait.is_withdrawn:
                    wait.is_withdrawn = True
                    wait.task.cancel()

    async def wait(self, one: SupervisedCall) -> NoReturn:
        """Ignore cancellations meanwhile, because a deploy must not make the call's own timeouts expire."""
        one.handed_over = one.handed_over or asyncio.Event()
        self._loop.call_soon(self.complete, one)
        with counted_by_timeouts(waits=1):
            while self._table.running.get(one.call.handled) is one:
                with contextlib.suppress(asyncio.CancelledError):
                    await one.handed_over.wait()
        raise asyncio.CancelledError

    def complete(self, one: SupervisedCall) -> None:
        """End a call that waits for the next worker, unless a step of it is still running."""
        is_running = self._table.running.get(one.call.handled) is one
        if is_running and one.handed_over is not None and one.needs.steps <= one.needs.unbegun_steps:
            self._table.interrupt(one, one.call.end())

    def shares_lost(self) -> None:
        """In the shares that have moved to another worker, cancel the calls that wait to begin, and watch the others."""
        for one in [one for one in self._table.running.values() if not self._dispatcher.owns(one.call.session)]:
            if one.began_s is None:
                self._table.interrupt(one, None)
            elif one.needs.may_move:
                self._table.interrupt(one, one.call.end())
            else:
                self._table.watch(one)

    def abandon(self) -> None:
        """Cancel all handler calls. Commit their finished events and steps, without claiming their sessions."""
        for one in [*self._table.running.values()]:
            self._table.interrupt(one, None if one.began_s is None else one.call.end())
