"""Asks the partition that hosts the named limits which calls wait for them."""

from collections.abc import Sequence
from typing import Any

from trilogue import wire
from trilogue.actors.protocol.delivery.named_limits import LimitStatus, LimitWait
from trilogue.actors.protocol.delivery.permits import HOST_PARTITION
from trilogue.actors.protocol.errors import Forbidden
from trilogue.client.commits.partition_io import PartitionAccess


async def read_limits(
    access: PartitionAccess, group: str, sessions: Sequence[str] = ()
) -> tuple[list[LimitStatus], dict[str, LimitWait]]:
    """Return the group's limits that are in use, and the waits of these sessions. Raises `Unavailable`."""

    def read(response: Any) -> tuple[list[LimitStatus], dict[str, LimitWait]]:
        limits, waits = response
        return limits, {session: LimitWait(*wait) for session, wait in waits.items()}

    try:
        return await access.links.ask(access.layout.logs[HOST_PARTITION], read, wire.Limits(group, sessions))
    except Forbidden:
        return [], {}
