"""The named limits of a test system. The real table grants their uses, but their costs expire on the virtual clock."""

import math
from collections.abc import Iterator, Sequence
from typing import Final

from trilogue import wire
from trilogue.actors.protocol.errors import TrilogueError
from trilogue.actors.runtime.clocks import wall_us
from trilogue.durable.workers.limit_uses import CostExpiry, LimitUses, OwnUse
from trilogue.durable.workers.permits import Permits
from trilogue.wire import LimitSettings

WORKER: Final = b"test"


class VirtualUses(LimitUses):
    """A cost counts for exactly one period.

    The table would count a lost worker's costs in real time. So an app's successive workers share this object and one identity.
    """

    def declarations(self, worker: bytes) -> Iterator[wire.Uses]:
        return super().declarations(WORKER)

    def replace(self, uses: LimitUses) -> None:
        """Take the place of a new worker's object."""
        self.settings, self._on_change = uses.settings, uses._on_change
        self.reconnected()

    @property
    def due_us(self) -> float:
        return min(self._expiring, default=math.inf)

    def clock_moved(self) -> None:
        while (due_us := self.due_us) <= wall_us():
            self._expire(due_us)

    def _await_lead(self, uses: list[OwnUse], began_s: float, turns: int) -> None:
        for use in uses:
            use.lead_s = 0
            if not use.pins:
                self._set_expiry(use)

    def _expiry_of(self, use: OwnUse) -> CostExpiry:
        return self._expiring.setdefault(wall_us() + 1000 * self.settings.per_ms, CostExpiry())


def use_virtual_clock(permits: Permits, settings: LimitSettings, known: dict[str, VirtualUses]) -> None:
    """Give a worker the limit's `VirtualUses`, unless it already has them."""
    if not isinstance(uses := permits.uses_of(settings), VirtualUses):
        virtual = known.setdefault(settings.name, VirtualUses(settings, uses._silent_s, uses._on_change))
        virtual.replace(uses)
        permits._named[settings.name] = virtual


def count_grants(permits: Permits) -> int:
    return sum(uses._received for uses in permits._named.values()) + sum(one.received for one in permits._by_name.values())


async def has_all_grants(permits: Permits) -> bool:
    if not permits._is_wanted.is_set():
        return True
    if (connection := permits._connection) is None or any(uses._undeclared for uses in permits._named.values()):
        return False
    before = count_grants(permits)
    permits.declare_changes()
    try:
        await connection.request(wire.Ping())  # Its response follows the grants.
    except TrilogueError:
        return False
    return before == count_grants(permits) and not (permits._changed or permits._changed_names)


def awaits_table(workers: Sequence[Permits]) -> bool:
    """Return whether a worker waits for a free permit or use, whose grant is on the way or withheld after a crash."""
    all_uses = {uses for permits in workers for uses in permits._named.values()}
    for uses in all_uses:
        settings, costs = uses.settings, [use.wanted.cost for use in uses._declared.values()]
        held = sum(one._held for one in all_uses if one.settings.name == settings.name)
        if costs and not (0 < settings.concurrency <= held or 0 < settings.rate < uses._spent + max(costs)):
            return True
    return any(one.pool.queued and one.pool.held < one.cap for permits in workers for one in permits._by_name.values())
