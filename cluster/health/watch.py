"""Keeps the list of a system's problems up to date, for `top` and the metrics. Rules:

1. Each look reads the actors' status. The groups and the set-up cost more, so they are read less often, and in other threads.
   Only the first look waits for them, because a scrape that times out would reset the timers of all alerts.
2. For the same reason, a group that cannot be read keeps its last known problems.
"""

import asyncio
import contextlib
import math
import threading
from collections.abc import Callable, Coroutine
from time import monotonic
from typing import Any, Final, NamedTuple

from trilogue.actors.protocol.errors import TrilogueError
from trilogue.cluster.health.doctor import set_up_problems
from trilogue.cluster.health.groups import Groups, all_problems, problems_of_group, read_groups
from trilogue.cluster.health.kinds import HealthProblem, worst_first
from trilogue.cluster.running.locate import LocatedSystem
from trilogue.cluster.running.status import StatusPoller
from trilogue.cluster.status_types import SystemStatus
from trilogue.durable.management.group_status import GroupStatus

SET_UP_EVERY_S: Final = 600.0


class Look(NamedTuple):
    """What is known of a system at one moment."""

    status: SystemStatus
    groups: list[GroupStatus]
    problems: list[HealthProblem]


class _Refresher:
    """Runs a read in a thread when it is due, and never two at once."""

    def __init__(self, every_s: float, first_in_s: float = 0.0) -> None:
        self._every_s = every_s
        self._due_s = monotonic() + first_in_s
        self._waits = not first_in_s

    async def run_if_due(self, read: Callable[[], Coroutine[Any, Any, None]]) -> None:
        if monotonic() < self._due_s:
            return
        self._due_s = math.inf
        thread = threading.Thread(target=self._run, args=(read,), name="trilogue-watch", daemon=True)
        thread.start()
        if self._waits:
            self._waits = False
            await asyncio.to_thread(thread.join)

    def _run(self, read: Callable[[], Coroutine[Any, Any, None]]) -> None:
        try:
            with contextlib.suppress(TrilogueError):  # The next status shows why.
                asyncio.run(read())
        finally:
            self._due_s = monotonic() + self._every_s


class Watch:
    """Watches one system. `parked_max` and `timeout_s` are those of `read_groups`.

    The set-up is first examined after `set_up_in_s`, and only with the system's token.
    """

    def __init__(
        self, system: LocatedSystem, groups_every_s: float, set_up_in_s: float, parked_max: int = 0, timeout_s: float = 0
    ) -> None:
        self.poller = StatusPoller(system)
        self._bounds = parked_max, timeout_s
        self._group_reads = _Refresher(groups_every_s)
        self._set_up_reads = _Refresher(SET_UP_EVERY_S, set_up_in_s)
        self._groups = Groups({})
        self._unread: list[GroupStatus] = []  # The last known status of the groups that the last read has missed.
        self._of_set_up: list[HealthProblem] = []

    def _keep(self, groups: Groups) -> None:
        missed = {group for group, one in groups.statuses.items() if one is None}
        earlier = [*self._groups.known, *self._unread]
        self._groups, self._unread = groups, [one for one in earlier if groups.unlisted_because or one["group"] in missed]

    async def look(self) -> Look:
        """Return the current state. Raises `Unavailable` if no actor responds, or `NotAuthorized`."""
        status = await self.poller.status()
        system = self.poller.system

        async def read_all_groups() -> None:
            groups = Groups({}, "reading them has failed")
            try:
                groups = await read_groups(system, status, *self._bounds)
            finally:
                self._keep(groups)

        async def read_set_up() -> None:
            self._of_set_up = await set_up_problems(system, status)

        await self._group_reads.run_if_due(read_all_groups)
        if system.trust.rights is None:
            await self._set_up_reads.run_if_due(read_set_up)
        groups = self._groups
        problems = [*all_problems(status, groups), *self._of_set_up]
        current = {(one.kind, one.subject) for one in problems}
        problems += (
            one for group in self._unread for one in problems_of_group(group) if (one.kind, one.subject) not in current
        )
        return Look(status, groups.known, worst_first(problems))
