"""Keeps one Ray job from stopping what another job still uses.

A job has a *hold* on a system or on a group's workers while it is inside the `with` block. A job that leaves first records what
it wants stopped, then ends its hold, and then looks for the holds of other jobs. If there is none, it stops everything that is
recorded. Of two jobs that leave at once, at least one therefore does.

Holds and records are named placement groups on Ray's head, because on another node they would keep the autoscaler from
releasing it. Unlike actors they need no process, and Ray removes a hold when its job dies.
"""

import contextlib
import secrets
from collections.abc import Iterable
from typing import Any, Final

import ray
from ray.util.placement_group import PlacementGroup

from trilogue.cluster.autoscaling import HEAD_RESOURCE

SYSTEM: Final = "system"
_HELD, _TO_STOP = "held", "to-stop"


class Hold:
    """This job's hold on `what`, in the system with this namespace. `what` is `SYSTEM`, or the prefix of a group's workers."""

    def __init__(self, namespace: str, what: str) -> None:
        self._namespace, self._what = namespace, what
        self._job = ray.get_runtime_context().get_job_id()
        self._hold = _create(f"{_prefix(namespace, _HELD, what)}{self._job} {secrets.token_hex(4)}", None)

    def release(self, own: Iterable[str]) -> set[str]:
        """End the hold. `own` names what this job wants stopped. Return the names that it must stop now."""
        own = set(own)
        if not ray.is_initialized():
            return own
        to_stop = _prefix(self._namespace, _TO_STOP, self._what)
        for name in own:
            _create(f"{to_stop}{name} {secrets.token_hex(4)}", "detached")
        ray.util.remove_placement_group(self._hold)
        jobs = {job for job, _ in _find(_prefix(self._namespace, _HELD, self._what))}
        if jobs - {self._job}:
            return set()
        # Within an outer block of the same job, stop only what this block has started.
        recorded = [(name, group) for name, group in _find(to_stop) if name in own or not jobs]
        _remove(recorded)
        return {name for name, _ in recorded}


def is_held(namespace: str) -> bool:
    return bool(_find(_prefix(namespace, _HELD, SYSTEM)))


def forget_unfinished_stops(namespace: str) -> None:
    """Remove the records that concern an earlier run of the system, whose last job was killed."""
    _remove(_find(f"{namespace} {_TO_STOP} "))


def _prefix(namespace: str, kind: str, what: str) -> str:
    return f"{namespace} {kind} {what} "


def _create(name: str, lifetime: str | None) -> PlacementGroup:
    group: PlacementGroup = ray.util.placement_group([{HEAD_RESOURCE: 0.0001}], name=name, lifetime=lifetime)
    return group


def _find(prefix: str) -> list[tuple[str, PlacementGroup]]:
    """Return the placement groups whose names begin with `prefix`, each with the word that follows it."""
    table: Any = ray.util.placement_group_table()
    return [
        (one["name"].removeprefix(prefix).rpartition(" ")[0], PlacementGroup(ray.PlacementGroupID(bytes.fromhex(key))))
        for key, one in table.items()
        if one["name"].startswith(prefix) and one["state"] != "REMOVED"
    ]


def _remove(found: list[tuple[str, PlacementGroup]]) -> None:
    for _, group in found:
        with contextlib.suppress(ray.exceptions.RayError):
            ray.util.remove_placement_group(group)
