"""Takes and gives back the slot and the permit of a running call, as its stage demands (``task_machine``)."""

from collections.abc import Awaitable, Callable
from typing import Final

from trilogue.actors.protocol.invariants import require
from trilogue.durable.replay.shared_work import SharedWork
from trilogue.durable.task_machine import ENDED, NEEDS, PlaceNeed, TaskMachine, TaskStage
from trilogue.durable.workers.limits.permits import Permit
from trilogue.durable.workers.limits.places import AwaitedPool
from trilogue.durable.workers.rules.effects import HandledSession
from trilogue.durable.workers.rules.scheduling.pools import PlaceTicket, TicketState

# A global is faster to read than an enum's attribute.
_HOLD: Final = PlaceNeed.HOLD
_RELEASE: Final = PlaceNeed.RELEASE
_NOTHING: Final = TicketState.NOTHING
_HOLDING: Final = TicketState.HOLDING
_HOLDS_BOTH: Final = {stage for stage, needs in NEEDS.items() if needs == (_HOLD, _HOLD)}


class CallPlaces:
    """Call `settle` after each input of the machine, or `give_back` if none of the call's code runs next.

    `on_queued` tells the scheduler whether the call is only queued.
    """

    __slots__ = ("_handled", "_machine", "_on_queued", "_slots", "_told_queued", "permit", "settled", "slot", "taking")

    def __init__(
        self,
        handled: HandledSession,
        machine: TaskMachine,
        slot: PlaceTicket,
        permit: Permit | None,
        slots: AwaitedPool,
        on_queued: Callable[[HandledSession, bool], None],
    ) -> None:
        self.slot = slot
        self.permit = permit
        self.settled: TaskStage | None = None  # `settle` has nothing to do in this stage.
        self.taking = SharedWork()  # One branch at a time waits for the places.
        self._handled = handled
        self._machine = machine
        self._slots = slots
        self._on_queued = on_queued
        self._told_queued = False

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

    def validate(self) -> None:
        """Raise `InvariantBroken` if the call holds something that it does not need."""
        if (stage := self._machine.stage) is not ENDED and not self.taking.is_running:
            needs, has_permit = NEEDS[stage], self.permit is not None and self.permit.is_held
            require(needs.slot is _HOLD or self.slot.state is not _HOLDING, "a call in {} has no slot", stage.name)
            require(needs.permit is _HOLD or not has_permit, "a call in {} has no permit", stage.name)
