"""Selects the failing steps that health checks and metrics count. Every actor imports this module, so it needs no client."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from trilogue.durable.management.failing_calls import FailingSession
    from trilogue.durable.management.group_status import GroupStatus

PERSISTENT_S: Final = 10


def persistently_failing(group: GroupStatus) -> list[FailingSession]:
    """Return the sessions with a step that has been failing for `PERSISTENT_S`, unless they are in `parked` too.

    Health checks count only these, because a brief retry of a step is routine.
    """
    parked = {one["session"] for one in group["parked"]}
    return [one for one in group.get("failing", ()) if one["for_s"] >= PERSISTENT_S and one["session"] not in parked]
