"""Selects the failing steps that health checks and metrics count. Every actor imports this module, so it needs no client."""

from typing import TYPE_CHECKING, Final

from trilogue.durable.management.statuses import CallStatus

if TYPE_CHECKING:
    from trilogue.durable.management.group_status import GroupStatus
    from trilogue.durable.management.observations import FailingSession

PERSISTENT_S: Final = 10


def persistently_failing(group: GroupStatus) -> list[FailingSession]:
    """Return the sessions that have been failing for `PERSISTENT_S`.

    Health checks count only these, because a brief retry of a step is routine.
    """
    return [one for one in group.get("failing", ()) if one["status"] == CallStatus.FAILING and one["for_s"] >= PERSISTENT_S]
