"""What a running call waits for, and so whether it needs its slot and its permit. Rules:

1. A call that waits only for actors, signals or times releases both, and waits for them again afterwards. A sleep within a
   limit's concurrency keeps the permit, which could otherwise go to a call that waits for that limit.
2. A call that is only *queued*, for named limits or threads, lends its slot. It reclaims that at once, because a use of a limit
   must begin when it is granted.
3. After a while, it lends its permit too, if none of its work is running, and it holds nothing of its own that the cap may be
   meant to bound (``cleanup_blocks``). If the permit is not back soon after a grant, the call refunds that use. It asks again
   once it has the permit, and then keeps that twice as long.
"""

from __future__ import annotations

import asyncio
import sys
import traceback
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field
from typing import Any

from trilogue.durable.handlers.limit import open_blocks
from trilogue.durable.replay.asyncio_internals import depend_only_on, frames_below
from trilogue.durable.replay.shared_work import SharedWork
from trilogue.durable.replay.step_runs import StepRun
from trilogue.durable.workers.calls.cleanup_blocks import cleanup_blocks_in
from trilogue.durable.workers.limits.permits import Permit
from trilogue.durable.workers.limits.places import AwaitedPool
from trilogue.durable.workers.rules.effects import CallHandlerEffect, HandledSession
from trilogue.durable.workers.rules.scheduling.parties import PartyLoad
from trilogue.durable.workers.rules.scheduling.pools import PlaceTicket, TicketState


@dataclass(slots=True, eq=False)
class QueueWait:
    """A task that waits for a named limit or a thread, within the `run` of a step or outside of all steps."""

    task: asyncio.Task[Any]
    run: StepRun | None
    precedes_step: bool  # True if the step has done none of its work, so that another worker may begin it again.
    is_withdrawn: bool = False
    outer_limits: Sequence[object] = field(default_factory=open_blocks)

    @property
    def is_for_thread(self) -> bool:
        """Whether the task waits on behalf of its step's thread."""
        return self.run is not None and self.task in self.run.thread_waits


class CallNeeds:
    """The waits and the places of one call. `on_queued` tells the scheduler whether the call is only queued."""

    __slots__ = (
        "_adjusting",
        "_effect",
        "_on_queued",
        "_queued_steps",
        "_slots",
        "changed_s",
        "permit",
        "queue",
        "slot",
        "step_tasks",
        "steps",
        "unbegun_steps",
        "waits",
    )

    def __init__(
        self,
        effect: CallHandlerEffect,
        party: PartyLoad,
        permit: Permit | None,
        slots: AwaitedPool,
        on_queued: Callable[[HandledSession, bool], None],
    ) -> None:
        self.permit = permit
        self.slot = PlaceTicket(party.path)
        self.waits = 0  # The number of its sleeps, and of the signals and calls to actors that it awaits.
        self.steps = 0  # The number of its running steps.
        self.unbegun_steps = 0
        self.step_tasks: dict[StepRun | None, asyncio.Task[Any] | None] = {}
        self.queue: dict[QueueWait, None] = {}
        self.changed_s = 0.0  # When a step or a wait last began or ended.
        self._effect = effect
        self._slots = slots
        self._on_queued = on_queued
        self._queued_steps = 0
        self._adjusting: SharedWork | None = None

    @property
    def is_queued(self) -> bool:
        """Whether rule 2 applies."""
        return bool(self.queue) and self._queued_steps >= self.steps

    @property
    def may_move(self) -> bool:
        """Whether none of its steps has begun its work, so that another worker can take it over at once."""
        return 0 < self.steps <= self.unbegun_steps and self._only_wait(self.step_tasks.values(), self.queue)

    def count(self, wait: QueueWait, change: int) -> None:
        """Note that the wait begins (+1) or ends (-1)."""
        if change > 0:
            self.queue[wait] = None
        else:
            del self.queue[wait]
        self._queued_steps += 0 if wait.run is None else change * len(wait.run.steps)
        self.unbegun_steps += change * wait.precedes_step
        self._adjust_slot()

    def _adjust_slot(self) -> None:
        if self._effect.machine.is_over:
            return
        self._on_queued(self._effect.handled, is_queued := self.is_queued)
        if is_queued:
            self._slots.lend(self.slot)
        else:
            self._slots.pool.reclaim(self.slot)

    def _only_wait(self, tasks: Iterable[asyncio.Task[Any] | None], waits: Iterable[QueueWait]) -> bool:
        """A task that the call or a step has created may be queued while others work."""
        return depend_only_on(tasks, [self.step_tasks.get(one.run) if one.is_for_thread else one.task for one in waits])

    def unbegun_waits(self) -> list[QueueWait]:
        """Return all waits of the steps that have done nothing but wait."""
        by_step: dict[StepRun | None, list[QueueWait]] = {one.run: [] for one in self.queue if one.precedes_step}
        for wait in self.queue:
            by_step.get(wait.run, []).append(wait)
        running = (run for run in by_step if run in self.step_tasks)
        return [wait for run in running if self._only_wait([self.step_tasks[run]], by_step[run]) for wait in by_step[run]]

    def lend_permit(self, own_task: asyncio.Task[None]) -> bool:
        """Apply rule 3, and return False if that may become possible later."""
        if self.permit is None or not self.permit.is_held:
            return True
        if self._holds_resources(own_task):
            return True
        self._adjusting = self._adjusting or SharedWork()
        if may_lend := not self._adjusting.is_running and self._only_wait(self.step_tasks.values() or [own_task], self.queue):
            self.permit.lend()
        return may_lend

    def _holds_resources(self, own_task: asyncio.Task[None]) -> bool:
        frames = {frame for task in {own_task, *self.step_tasks.values()} if task for frame in frames_below(task)}
        for wait in self.queue:
            if wait.run is not None and wait.is_for_thread and (innermost := sys._current_frames().get(wait.run.thread)):
                frames.update(frame for frame, _ in traceback.walk_stack(innermost))
        return cleanup_blocks_in(frames) > len({block for wait in self.queue for block in wait.outer_limits})

    async def adjust(self) -> None:
        """Take or give back the permit and the slot, after a change of `steps` or `waits`, or at the end of a queue."""
        if self._adjusting is not None or self.waits:
            machine, permit = self._effect.machine, self.permit
            self.changed_s = asyncio.get_running_loop().time()
            adjusting = self._adjusting = self._adjusting or SharedWork()
            while adjusting.is_running:
                await adjusting.join()
            adjusting.begin()
            try:
                if self.steps or not self.waits:
                    if permit is not None and not permit.is_held and not machine.is_over:
                        await permit.acquire()
                    if self.slot.state is TicketState.NOTHING and not machine.is_over:
                        await self._slots.take(self.slot)
                if machine.is_over or (self.waits and not self.steps):
                    self._slots.release(self.slot)
                    if permit is not None and not self._sleeps_in_limit():
                        permit.release()
            finally:
                adjusting.end()
        if self.queue:
            self._adjust_slot()

    def _sleeps_in_limit(self) -> bool:
        machine = self._effect.machine
        return machine.is_waiting and not machine.is_over and any(one.settings.concurrency for one in open_blocks())
