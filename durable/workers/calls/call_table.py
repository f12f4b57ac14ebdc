"""The calls that a partition runs in tasks. Each is reported exactly once, even if its handler ignores a cancellation.

Each takes and gives back its slot and its permit, as its stage demands (``task_machine``).
"""

import asyncio
import contextlib
from collections.abc import Awaitable, Callable, Iterable
from contextvars import Context
from dataclasses import dataclass, field
from enum import IntEnum, auto
from typing import Any, Final, NamedTuple, Protocol

from trilogue.actors.runtime.tasks import Timer
from trilogue.durable.replay.asyncio_internals import depend_only_on
from trilogue.durable.replay.attempt_timeouts import AttemptTimeout
from trilogue.durable.replay.replay_order import SharedWork
from trilogue.durable.replay.step_runs import interrupt
from trilogue.durable.task_machine import ENDED, NEEDS, PlaceNeed, QueueWait, TaskMachine, TaskStage
from trilogue.durable.workers.awaiting.left_children import StopHolds
from trilogue.durable.workers.calls.handler_call import HandlerCall
from trilogue.durable.workers.calls.worker_services import Host
from trilogue.durable.workers.permits import AwaitedPool, Permit
from trilogue.durable.workers.rules.effects import CallHandlerEffect, CallResult, HandledSession
from trilogue.durable.workers.rules.parties import PartyLoad, PlaceTicket, TicketState

# A global is faster to read than an enum's attribute.
_HOLD: Final = PlaceNeed.HOLD
_RELEASE: Final = PlaceNeed.RELEASE
_NOTHING: Final = TicketState.NOTHING
_HOLDING: Final = TicketState.HOLDING
_HOLDS_BOTH: Final = {stage for stage, needs in NEEDS.items() if needs == (_HOLD, _HOLD)}


@dataclass(slots=True, eq=False)
class CallPlaces:
    """Call `settle` after each input of the machine, or `give_back` if none of the call's code runs next.

    `_on_queued` tells the scheduler whether the call is only queued.
    """

    _handled: HandledSession
    _machine: TaskMachine
    slot: PlaceTicket
    permit: Permit | None
    _slots: AwaitedPool
    _on_queued: Callable[[HandledSession, bool], None]
    settled: TaskStage | None = None  # `settle` has nothing to do in this stage.
    taking: SharedWork = field(default_factory=SharedWork)  # One branch at a time waits for the places.
    _told_queued: bool = False

    async def settle(self) -> None:
        """Wait until the call has what it needs, and give back the rest. The permit comes first, because it is scarcer."""
        machine, permit, taking = self._machine, self.permit, self.taking
        while taking.is_running:
            await taking.join()
        self.settled = None
        if permit is not None and machine.stage is not ENDED and NEEDS[machine.stage].permit is _HOLD and not permit.is_held:
            await self._take(permit.acquire)
        lacks_slot = self.slot.state is _NOTHING and machine.stage is not ENDED and NEEDS[machine.stage].slot is not _RELEASE
        if lacks_slot and not self._slots.pool.request(self.slot):
            await self._take(lambda: self._slots.wait(self.slot))
        if machine.stage not in _HOLDS_BOTH or self._told_queued or self.slot.state is not _HOLDING:
            self.give_back()
        self.settled = machine.stage

    async def _take(self, wait: Callable[[], Awaitable[None]]) -> None:
        self.taking.begin()
        try:
            await wait()
        except BaseException:
            self.taking.end()
            self.give_back()
            raise
        self.taking.end()

    def give_back(self) -> None:
        """Release or lend what the call does not need now, and reclaim a lent slot."""
        machine, slot = self._machine, self.slot
        if machine.stage is ENDED:
            return
        if machine.stage is not self.settled:
            self.settled = machine.stage if machine.stage is TaskStage.AWAITING else None  # That stage needs nothing.
        if machine.is_queued != self._told_queued:
            self._told_queued = machine.is_queued
            self._on_queued(self._handled, machine.is_queued)
        needs = NEEDS[machine.stage]
        if needs.slot is PlaceNeed.LEND:
            self._slots.lend(slot)
        elif needs.slot is _HOLD and slot.state is TicketState.LENDING:
            self._slots.pool.reclaim(slot)
        if self.taking.is_running:  # A release would cancel that wait, whose branch gives back the rest itself.
            return
        if needs.slot is _RELEASE and slot.state is not _NOTHING:
            self._slots.release(slot)
        if self.permit is not None and needs.permit is _RELEASE:
            self.permit.release()
        elif self.permit is not None and needs.permit is PlaceNeed.LEND:
            self.permit.lend()


class SuspensionPolicy(NamedTuple):
    """When a call that only waits is suspended. Its replay takes time for each entry of its journal, so it lingers for each."""

    linger_s_per_entry: float = 0.001
    linger_s_max: float = 30.0
    brief_wait_us: int = 1_000_000  # A call that is due within this time keeps its task.


class CallHost(Host, Protocol):
    suspensions: SuspensionPolicy
    holds: StopHolds

    def new_call(self, effect: CallHandlerEffect) -> HandlerCall: ...

    def report(self, handled: HandledSession, result: CallResult | None) -> None:
        """Report the result of a finished call to the dispatcher."""

    def call_queued(self, handled: HandledSession, is_queued: bool) -> None:
        """Tell the scheduler whether the session's call waits only for a permit, a thread or a named limit."""

    def still_running(self, handled: HandledSession) -> None:
        """Notify the dispatcher that the session's call is still running."""

    async def committed(self, handled: HandledSession) -> None:
        """Wait until the commit for the last result passed to `report` has been written."""


class CallTimer(IntEnum):
    """The timers of a call. They end with it."""

    SUSPENSION = auto()
    MESSAGE_COPY = auto()
    LENDING = auto()


@dataclass(slots=True, eq=False)
class SupervisedCall:
    """What acts on the state of a call in a task. The state itself is in its `machine`."""

    call: HandlerCall
    machine: TaskMachine
    places: CallPlaces
    party: PartyLoad
    timers: dict[CallTimer, asyncio.TimerHandle]
    task: asyncio.Task[None] = field(init=False)
    timeout: AttemptTimeout | None = None  # That of its handler's retry policy.

    def set_timer(self, kind: CallTimer, delay_s: float, callback: Callable[..., None], *arguments: object) -> None:
        if kind in self.timers:
            self.timers.pop(kind).cancel()
        if self.machine.stage is not ENDED:
            self.timers[kind] = self.task.get_loop().call_later(delay_s, callback, *arguments, context=Context())

    def is_of_own_class(self, session: str) -> bool:
        return session.partition("/")[0] == self.call.session.partition("/")[0]

    def only_queue(self, tasks: Iterable[asyncio.Task[Any]], waits: Iterable[QueueWait], *others: asyncio.Task[Any]) -> bool:
        """Return whether the tasks depend only on these waits, and on `others`. One task may be queued while another works."""
        steps = self.machine.steps
        queued = (steps.get(one.run) if one.run is not None and one.task in one.run.thread_waits else one.task for one in waits)
        return depend_only_on(tasks, [*queued, *others])

    @property
    def may_move(self) -> bool:
        """Whether it has steps, of which none has begun its work, so that another worker can take it over at once."""
        machine = self.machine
        return bool(machine.steps) and machine.is_before_work and self.only_queue(machine.steps.values(), machine.queue)

    def pause_if_asleep(self) -> None:
        """Pause the timeouts if the call only waits. Its blocks prevent the suspension that would end them."""
        machine = self.machine
        resume(machine.resume_timeouts())
        if machine.uses and machine.sleepers:
            tasks = self.task, *machine.steps.values()
            if self.call.waits().only_waits or self.only_queue(tasks, machine.queue, *machine.sleepers):
                for timeout in machine.pause_timeouts():
                    timeout.set_asleep(True)


def resume(timeouts: Iterable[AttemptTimeout]) -> None:
    for timeout in timeouts:
        timeout.set_asleep(False)


class CallTable:
    """The unreported calls, by session. `sweep` is called every `sweep_s` while any of them is watched."""

    def __init__(self, host: CallHost, sweep: Callable[[], None]) -> None:
        self.running: dict[HandledSession, SupervisedCall] = {}
        # The leftover tasks and threads of an earlier call may still wait for something. That must not affect the others.
        self.begun: dict[HandledSession, SupervisedCall] = {}
        self.swept: dict[HandledSession, SupervisedCall] = {}  # Those that the next sweep must look at.
        self.sweep_timer, self.sweep_s = Timer(sweep), host.limits.call_sweep_ms / 1000
        self._host = host
        self._reported: dict[SupervisedCall, asyncio.Event] = {}

    def begin(self, one: SupervisedCall, now_s: float) -> None:
        """Note that the call, which has its places, is about to call its handler."""
        one.machine.begin(now_s)
        one.places.settled = one.machine.stage
        if self.running.get(handled := one.call.handled) is one:
            self.begun[handled] = one
            if handled not in self.swept:
                self.watch(one)

    def watch(self, one: SupervisedCall) -> None:
        if self.running.get(one.call.handled) is not one:
            return
        self.swept[one.call.handled] = one
        if not self.sweep_timer.is_set:
            self.sweep_timer.after(self.sweep_s)

    def interrupt(self, one: SupervisedCall, result: CallResult | None) -> None:
        self.finish(one, result)
        interrupt(one.task)

    def finish(self, one: SupervisedCall, result: CallResult | None) -> bool:
        if self.running.get(one.call.handled) is not one:
            return False
        self.forget(one)
        self._host.report(one.call.handled, result)
        return True

    def forget(self, one: SupervisedCall) -> None:
        handled = one.call.handled
        for calls in self.running, self.begun, self.swept:
            if handled in calls:
                del calls[handled]
        if not one.call.machine.is_over:
            one.call.machine.end()
        if one.timeout is not None:
            one.timeout.cancel()
        if one.timers:
            for timer in one.timers.values():
                timer.cancel()
            one.timers.clear()
        if one in self._reported:
            self._reported.pop(one).set()

    async def await_report(self, one: SupervisedCall) -> None:
        while self.running.get(one.call.handled) is one:
            with contextlib.suppress(asyncio.CancelledError):
                await self._reported.setdefault(one, asyncio.Event()).wait()
