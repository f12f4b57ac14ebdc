"""Leads a division of the partitions (``protocol.layout``) through its steps. The children do the copying.

A division begins and ends with a change of the ClusterRecord. In between, the register decides once whether it switches or is
abandoned, so it never does both, even if two Supervisors lead. The children take over once all are ready, and the parents' logs
are dropped once all children are verified. Nothing is kept elsewhere, so any Supervisor can continue.
"""

import asyncio
import contextlib
import logging
import secrets
from typing import Any, Final

import msgpack

from trilogue import wire
from trilogue.actors.net.connection import Refused
from trilogue.actors.protocol.errors import TrilogueError, Unavailable, UsageError
from trilogue.actors.protocol.layout import Layouts
from trilogue.actors.protocol.register.proposal import ValueWritten
from trilogue.actors.protocol.replication.partition_record import decision_key
from trilogue.actors.session.actor import DIVIDED
from trilogue.actors.status import InheritanceStatus
from trilogue.cluster.config.partitions import check_growth, space_problem
from trilogue.cluster.control.coordinator import Coordinator
from trilogue.cluster.control.reconfiguration import Reconfigurer
from trilogue.cluster.control.state import Leadership, SupervisorState
from trilogue.cluster.status_types import DivisionStatus

logger = logging.getLogger(__name__)

LOOK_S: Final = 0.1
IDLE_S: Final = 1.0
_NOT_BEGUN: Final = InheritanceStatus(copied=0, frames=0, checked=0, is_ready=False, is_verified=False, problem="")


class Divider:
    def __init__(self, state: SupervisorState, leadership: Leadership, coordinator: Coordinator, changes: Reconfigurer) -> None:
        self._state = state
        self._leadership = leadership
        self._coordinator = coordinator
        self._reconfigurer = changes
        self._stepping = asyncio.Lock()
        self._children: list[InheritanceStatus] = []
        self._may_be_behind = True  # Whether the register may have a decision that this Supervisor does not know.

    def status(self) -> DivisionStatus | None:
        layouts, children = self._state.layouts, self._children
        if layouts.children is None or layouts.parents is None:
            return None
        frames = sum(one["frames"] for one in children) if all(one["frames"] for one in children) else 0
        return {
            "before": layouts.parents.partitions,
            "partitions": layouts.children.partitions,
            "step": "copying" if layouts.is_copying else "verifying",
            "percent": 100 * sum(one["copied"] for one in children) // max(1, frames) if frames else 0,
            "problem": next(filter(None, (one["problem"] for one in children)), ""),
        }

    async def run(self) -> None:
        while True:
            await asyncio.sleep(IDLE_S if self._state.layouts.beside is None else LOOK_S)
            if not self._leadership.leads:
                self._may_be_behind = True
            elif self._coordinator.register.voter_set.number:  # Otherwise no writer has created the register yet.
                with contextlib.suppress(TrilogueError):  # The next round tries again.
                    async with self._stepping:
                        await self._continue()

    async def request(self, partitions: Any) -> dict[str, list[Any]]:
        """Begin a division into this many partitions, or abandon the running one if it is the present number.

        Return {"partitions": [before, wanted]} if that changes anything. Raises `UsageError` or `Unavailable`.
        """
        state = self._state
        await state.is_current.wait()
        async with self._stepping:
            await self._continue()
            layouts = self._state.layouts
            before = (layouts.children or layouts.serving).partitions
            if partitions == before:
                return {}
            if layouts.is_copying and partitions == layouts.serving.partitions:
                if not await self._decide(layouts.ended()):
                    raise UsageError(f"it is too late to abandon the change: the system has {before} partitions now")
                await self._record(self._state.layouts)
            elif layouts.beside is not None:
                advice = f", or abandon it with --partitions {layouts.serving.partitions}" if layouts.is_copying else ""
                raise UsageError(f"the system is growing to {before} partitions: wait until that is done{advice}")
            else:
                check_growth(before, partitions)
                await self._check_actors(partitions // before)
                await self._record(layouts.begun(partitions, self._coordinator.register.voter_set.number))
            return {"partitions": [before, partitions]}

    async def _continue(self) -> None:
        if self._may_be_behind and self._state.layouts.is_copying:
            self._adopt((await self._coordinator.register.client.read(decision_key(self._state.layouts))).data)
        await self._record(self._state.layouts)
        layouts = self._state.layouts
        if layouts.children is None:
            self._children = []
            return
        owners = dict(zip(layouts.logs, self._coordinator.assignment.serving(), strict=True))
        reports = await asyncio.gather(*(self._status_of(owners[log].owner) for log in layouts.children.logs))
        # A report may be from an actor that has meanwhile been given another log.
        found = {(one.get("generation"), one.get("partition")): one.get("inheritance") for one in reports}
        partitions, generation = layouts.children
        self._children = [found.get((generation, number)) or _NOT_BEGUN for number in range(partitions)]
        if not layouts.is_copying:
            if all(one["is_verified"] for one in self._children):
                await self._record(layouts.ended())
            return
        parents = {owners[log].state for log in layouts.serving.logs}
        # A parent has ended already if a rescue has set the register back.
        if f"waiting: {DIVIDED}" in parents or (parents == {"open"} and all(one["is_ready"] for one in self._children)):
            await self._decide(layouts.switched())

    async def _status_of(self, name: str) -> dict[str, Any]:
        """Return an actor's status, which is empty if it does not respond."""
        if (connection := self._state.connection_to(name)) is not None:
            with contextlib.suppress(Unavailable, Refused):
                return dict(await connection.request(wire.Status(), timeout_ms=self._state.limits.ask_timeout_ms))
        return {}

    async def _check_actors(self, factor: int) -> None:
        """Raise `Unavailable` if an actor is silent, because its release is unknown, or `UsageError` if room is short."""
        state = self._state
        names = [name for name in state.actors if name not in state.retired_stores]
        statuses = dict(zip(names, await asyncio.gather(*map(self._status_of, names)), strict=True))
        if silent := [name for name, status in statuses.items() if not status]:
            raise Unavailable(f"partitions are added only while all actors respond, and {', '.join(silent)} does not")
        register, deadline = self._coordinator.register, state.clock() + state.limits.register_wait_ms / 1000
        while not register.voter_set.number:  # In a new system, the first writer has only just created the register.
            if state.clock() > deadline:
                raise Unavailable("the metadata quorum has not responded yet: try again shortly")
            register.poll_soon()
            await asyncio.sleep(state.limits.wait_look_ms / 1000)
        stores = [one for one in statuses.values() if one["role"] == "store"]
        if problem := space_problem(stores, state.desired.record.copies, factor):  # type: ignore[arg-type]
            raise UsageError(problem)

    # ------------------------------------------------------------------ the register and the record

    async def _decide(self, step: Layouts) -> bool:
        """Switch or abandon, unless the opposite was decided first. Return whether `step` is the decision."""
        self._may_be_behind = True
        data = msgpack.packb([step.numbers, secrets.token_bytes(8)])  # No two proposals may be equal.
        outcome = await self._coordinator.register.client.compare_and_set(decision_key(step), 0, data)
        return self._adopt(data if isinstance(outcome, ValueWritten) else outcome.data) == step

    def _adopt(self, decision: bytes | None) -> Layouts | None:
        self._may_be_behind = False
        if not decision:
            return None
        numbers, _ = msgpack.unpackb(decision)
        if (layouts := Layouts.of(numbers)).step > self._state.layouts.step:
            logger.info("has %s", "switched to the new partitions" if layouts.beside else "abandoned the new partitions")
            self._state.layouts = layouts
            self._coordinator.publish()
        return layouts

    async def _record(self, layouts: Layouts) -> None:
        if self._state.desired.record.layouts.step < layouts.step:
            await self._reconfigurer.change(lambda record: record.with_layouts(layouts))
