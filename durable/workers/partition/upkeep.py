"""The periodic work of a worker. The jobs themselves are in ``bookkeeping``.

- Each job has a task of its own, so that a slow one delays no other. Its pause begins when its run has ended.
- If a request fails, that is logged, and the job runs again after its last pause. Any other error stops the worker.
- The worker with share 0 is *responsible* for the upkeep of the whole partition.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable
from typing import Final, NamedTuple

from trilogue.actors.protocol.errors import TrilogueError
from trilogue.actors.runtime.event_log import HANDLER_LOGS
from trilogue.client.commit_io.partition_io import PartitionAccess
from trilogue.durable.bookkeeping import failure_review, sweeping
from trilogue.durable.bookkeeping.failure_eviction import FloodGuard
from trilogue.durable.bookkeeping.kept_outcomes import release_kept
from trilogue.durable.bookkeeping.session_lists import SuspendedList, review_parked, trim_reports
from trilogue.durable.handlers.group import Group
from trilogue.durable.replay.continuing import awaited_calls
from trilogue.durable.workers.rules.dispatcher import Dispatcher

logger = logging.getLogger(f"{HANDLER_LOGS}.worker")

REVIEW_S: Final = 600.0
SUSPENDED_REVIEW_S: Final = 10.0


class UpkeepJob(NamedTuple):
    """Work that repeats. `run` may return a pause in seconds, which replaces `pause_s` from then on."""

    name: str
    run: Callable[[], Awaitable[float | None]]
    pause_s: float

    async def repeat(self, *, at_once: bool = False) -> None:
        """Run the job until this is cancelled. It begins with a pause, unless `at_once`."""
        pause_s = self.pause_s
        if not at_once:
            await asyncio.sleep(pause_s)
        while True:
            try:
                pause_s = await self.run() or pause_s
            except TrilogueError as error:
                logger.info("the upkeep of %s has failed, and will run again: %s", self.name, error)
            await asyncio.sleep(pause_s)


class PartitionUpkeep:
    """The jobs of one partition. Those in `jobs` repeat whether or not the worker has shares."""

    def __init__(self, access: PartitionAccess, group: Group, dispatcher: Dispatcher, floods: FloodGuard) -> None:
        self._access = access
        self._names = access.names_of(group.name)
        self._dispatcher = dispatcher
        self._floods = floods
        self._clock = asyncio.get_running_loop().time
        self._failures_due_s = self._lists_due_s = 0.0
        classes = [handler.runner.interface.name for handler in group.handlers if handler.runner is not None]
        self._values = sweeping.ValueCollector(access, group.name, classes)
        self.suspended = SuspendedList(access, self._names)
        self.jobs = [
            *([UpkeepJob("values", self._collect_values, self._values.interval_s)] if classes else []),
            UpkeepJob("chunks", self._sweep_chunks, sweeping.FIRST_PAUSE_S),
            UpkeepJob("failures", self._review_failures, access.limits.failures_first_review_ms / 1000),
        ]

    @property
    def _is_responsible(self) -> bool:
        return bool(self._dispatcher.shares & 1)

    async def review_lists(self) -> None:
        """Repeat the job that runs only while the worker has shares, beginning with a full review now."""
        self._lists_due_s = 0.0
        await UpkeepJob("lists", self._review_lists, SUSPENDED_REVIEW_S).repeat(at_once=True)

    async def _collect_values(self) -> float:
        return await self._values.run_round() if self._is_responsible else self._values.interval_s

    async def _sweep_chunks(self) -> float | None:
        if not self._is_responsible:
            return None
        listed = await sweeping.sweep(self._access, self._names)
        return sweeping.PAUSE_S + sweeping.PAUSE_PER_LISTED_LOG_S * listed

    async def _review_failures(self) -> None:
        access, names = self._access, self._names
        if self._is_responsible:
            await self._floods.fit_budget(access, names)
        if self._is_responsible and self._clock() >= self._failures_due_s:
            await self._floods.bound_lists(access, names)
            await failure_review.review_failures(access, names)
            await failure_review.review_withdrawn(access, names)
            self._failures_due_s = self._clock() + access.limits.failures_review_ms / 1000
        await self._floods.record(access, names)

    async def _review_lists(self) -> None:
        if self._is_responsible and self._clock() >= self._lists_due_s:
            try:
                await review_parked(self._access, self._names)
                await release_kept(self._access, self._names, awaited_calls)
                await sweeping.expire_events(self._access, self._names)
                await trim_reports(self._access, self._names)
            finally:
                self._lists_due_s = self._clock() + REVIEW_S
        if self._is_responsible:
            await self.suspended.review()
