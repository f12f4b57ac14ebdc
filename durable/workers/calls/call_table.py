"""The calls that a partition runs in tasks. Each is reported exactly once, even if its handler ignores a cancellation."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any, Final, NamedTuple, Protocol

from trilogue.actors.runtime.tasks import Timer
from trilogue.durable.replay.asyncio_internals import depend_only_on
from trilogue.durable.replay.attempt_timeouts import AttemptTimeout
from trilogue.durable.workers.awaiting.stop_holds import StopHolds
from trilogue.durable.workers.calls.call_needs import CallNeeds
from trilogue.durable.workers.calls.handler_call import HandlerCall
from trilogue.durable.workers.calls.worker_services import Host
from trilogue.durable.workers.limits.limit_uses import OwnUse
from trilogue.durable.workers.rules.effects import CallHandlerEffect, CallResult, HandledSession
from trilogue.durable.workers.rules.scheduling.parties import PartyLoad
from trilogue.durable.workers.values.value_transfers import ValueRead

SWEEP_S: Final = 0.5
"""A call that runs longer than this claims its session. A worker that lost the partition renews claims at this interval."""
LEND_PERMIT_S: Final = 1.0  # After a shorter wait in a queue, getting the permit back would cost more than it gains.


class SuspensionPolicy(NamedTuple):
    """When a call that only waits is suspended. Its replay takes time for each entry of its journal, so it lingers for each."""

    linger_s_per_entry: float = 0.001
    linger_s_max: float = 30.0
    brief_wait_us: int = 1_000_000  # A call that is due within this time keeps its task.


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
class SupervisedCall:
    """A call with its task and its timers."""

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
        """Undo `pause_if_asleep`."""
        for timeout in self.paused:
            timeout.set_asleep(False)
        self.paused = ()


class CallTable:
    """The unreported calls, by session. `sweep` is called every `SWEEP_S` while any of them is watched."""

    def __init__(self, host: CallHost, sweep: Callable[[], None]) -> None:
        self.running: dict[HandledSession, SupervisedCall] = {}
        self.swept: dict[HandledSession, SupervisedCall] = {}  # Those that the next sweep must look at.
        self.sweep_timer = Timer(sweep)
        self._host = host

    def watch(self, one: SupervisedCall) -> None:
        """Let the next sweep look at the call."""
        if self.running.get(one.call.handled) is not one:
            return
        self.swept[one.call.handled] = one
        if not self.sweep_timer.is_set:
            self.sweep_timer.after(SWEEP_S)

    def interrupt(self, one: SupervisedCall, result: CallResult | None) -> None:
        """Report this result, and cancel the call's task."""
        self.finish(one, result)
        one.task.cancel()

    def finish(self, one: SupervisedCall, result: CallResult | None) -> bool:
        """Report the handler call's result and return True, or return False if it was already reported."""
        if self.running.get(one.call.handled) is not one:
            return False
        self.forget(one)
        self._host.report(one.call.handled, result)
        return True

    def forget(self, one: SupervisedCall) -> None:
        """End the call without reporting it."""
        del self.running[one.call.handled]
        self.swept.pop(one.call.handled, None)
        one.call.machine.end()
        if one.timeout is not None:
            one.timeout.cancel()
        if one.look is not None:
            one.look.cancel()
        if one.copying is not None:
            one.copying.cancel()
        if one.handed_over is not None:
            one.handed_over.set()
