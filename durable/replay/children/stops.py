"""Passes the stop of an attempt on to its children. Rules:

1. The calls that were made before a stop are stopped once the handler gives them up (``stopping``). It also gives up the calls
   of the tasks that it leaves running while it compensates (``bystanders``).
2. Until their stops are stored, the commit says that the stop is being *passed on*, and all workers hold them back
   (``stop_holds``).
3. A started call is stopped at once, whether anything awaits it or not.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Final

from trilogue.client.calls.call_messages import OutgoingCall
from trilogue.client.calls.outcomes import is_error
from trilogue.durable.call_machine import CallPhase
from trilogue.durable.replay.attempt import Attempt
from trilogue.durable.replay.children.continuing import as_recorded
from trilogue.durable.replay.children.host import AwaitingHost
from trilogue.durable.replay.children.turns import CallTurns
from trilogue.durable.replay.journal import Kind
from trilogue.durable.replay.replay_order import QUIET_ITERATIONS, BranchRequest
from trilogue.durable.replay.stopping import Stop

CANCELLING_ITERATIONS: Final = 4 * QUIET_ITERATIONS  # A cancellation needs some for each level of tasks.


class ChildStops:
    """The calls of one attempt that a stop may reach. `stop` returns the attempt's stop, once it has one."""

    def __init__(self, attempt: Attempt, host: AwaitingHost, turns: CallTurns, stop: Callable[[], Stop | None]) -> None:
        self._stop = stop
        self._attempt = attempt
        self._journal = attempt.journal
        self._host = host
        self._turns = turns
        self._stoppable: dict[BranchRequest, OutgoingCall] = {}
        self._unwanted: dict[int, OutgoingCall] = {}  # Those that are about to be stopped, by their indexes.
        self._started: dict[int, OutgoingCall] = {}

    def call_started(self, index: int, request: BranchRequest) -> None:
        """Note that a start has returned its handle (rule 3)."""
        if (call := self._stoppable.get(request)) is not None:
            self._started[index] = call
            self._stop_call(index, call)

    def request_ended(self, request: BranchRequest) -> None:
        """Note that nothing awaits the request's call any more."""
        self._stoppable.pop(request, None)

    def request_began(self, request: BranchRequest, call: OutgoingCall) -> None:
        """Note that a branch awaits the call."""
        if self._attempt.machine.phase is not CallPhase.STOPPING:
            self._stoppable[request] = call
        elif (stop := self._stop()) is not None and request.branch in (stop.bystanders or ()):
            self._stoppable[request] = call
            stop.stop_bystanders = self._stop_bystanders

    def pass_on_stop(self) -> None:
        """Stop the calls that branches still await, because the stopped handler has ended."""
        for request in [*self._stoppable]:
            self.give_up(request)

    def give_up(self, request: BranchRequest) -> None:
        """Stop the request's call, if the handler has got its stop."""
        if (call := self._stoppable.pop(request, None)) is not None and isinstance(request.subject, int):
            self._stop_call(request.subject, call)

    def _stop_call(self, index: int, call: OutgoingCall) -> None:
        if (stop := self._stop()) is None or self._attempt.machine.phase is not CallPhase.STOPPING or self._attempt.is_closed:
            return
        self._started.pop(index, None)
        returned = self._journal.get(Kind.RETURNED, index)
        if returned is None or (is_error(returned.value or b"") and self._journal.get(Kind.CAUGHT, index) is None):
            self._unwanted[index] = as_recorded(self._journal, index, call)
            self._begin_passing(stop)

    def stop_delivered(self, stop: Stop) -> None:
        """Keep the calls held until it is known which of them the stop cancels."""
        for index, call in [*self._started.items()]:
            self._stop_call(index, call)
        if self._stoppable:
            stop.stop_bystanders = self._stop_bystanders
            self._begin_passing(stop)

    def _stop_bystanders(self) -> None:
        if (stop := self._stop()) is not None and stop.bystanders is not None and stop.bystanders.are_unwanted:
            for request in [*self._stoppable]:
                if isinstance(request.subject, int) and request.branch in stop.bystanders:
                    self.give_up(request)

    async def pause_bystander(self, request: BranchRequest) -> None:
        """Wait while the request's branch must not continue beside a compensation."""
        if (stop := self._stop()) is not None and stop.bystanders is not None:
            await stop.bystanders.pause(request.branch)

    def _begin_passing(self, stop: Stop) -> None:
        if not self._attempt.machine.is_passing_stop:
            self._attempt.machine.set_passing_stop(True)
            stop.pass_on(self._stop_unwanted)

    async def _stop_unwanted(self) -> None:
        """Stop the calls together. Otherwise the end of one could let the next call to the same actor begin."""
        attempt = self._attempt
        await attempt.host.keep()  # An attempt that lacks the stop must not find a call stopped.
        self._host.hold_awaited()
        for _ in range(CANCELLING_ITERATIONS):
            await asyncio.sleep(0)
        self._stop_bystanders()
        while self._unwanted:
            attempt.check()
            calls, self._unwanted = self._unwanted, {}
            stored = [(call, await self._turns.seq_of(index)) for index, call in calls.items()]
            await asyncio.gather(*(self._host.called.stop(call, seq) for call, seq in stored if seq))
            self._stop_bystanders()
        attempt.machine.set_passing_stop(False)
        await attempt.host.keep()
