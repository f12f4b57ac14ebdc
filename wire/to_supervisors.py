"""What a Supervisor receives from commands, gateways and the other Supervisor."""

from typing import Any

from trilogue.wire.messages import Count, Request


class LeaderRequest[Value](Request[Value]):
    """A Supervisor that does not lead forwards such a request to the other one."""


class Change(LeaderRequest[dict[str, Any]], tag=83):
    """Returns [before, now] of each setting that has changed."""

    settings: dict[str, Any]


class Drain(LeaderRequest[dict[str, Any]], tag=84):
    """Drains the machine, or returns it to service. The reply is as for CHANGE."""

    machine: str
    empty: bool


class Rotate(LeaderRequest[None], tag=86):
    """Creates a second token, or retires the older one."""

    is_new: bool


class BackedUp(LeaderRequest[None], tag=242):
    """A backup is complete, and has the state of that long ago."""

    age_ms: Count


class SetBack(LeaderRequest[None], tag=246):
    """The system has gone back in time. The reply follows once its SessionActors know that."""

    is_move: bool


class Apps(Request[str], tag=245):
    """Returns the text of the data directory's apps.json, or "" if there is none."""


class Gateway(Request[None], tag=87):
    status: dict[str, Any]


class Written(Request[None], tag=85):
    """The other Supervisor has saved this `ClusterRecord` on the machines' disks."""

    fields: dict[str, Any]
