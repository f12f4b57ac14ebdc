"""Finds the groups whose calls and messages wait because they have no worker, for `status` and `doctor`."""

from __future__ import annotations

import asyncio
import contextlib
from typing import Final

from trilogue.actors.protocol.errors import TrilogueError
from trilogue.client.management import group_status, operator_commands
from trilogue.cluster.locate import LocatedSystem
from trilogue.cluster.status import session_actors_in
from trilogue.cluster.status_types import SystemStatus, UnservedGroup
from trilogue.cluster.terminal import shell_command_line

LOOK_S_MAX: Final = 3.0


async def unserved_groups(system: LocatedSystem, status: SystemStatus) -> list[UnservedGroup]:
    """Return the groups that have waiting work and no worker. A group whose backlog cannot be counted in time is included."""
    if {one["state"] for one in status["partitions"]} != {"open"}:
        return []
    writers = session_actors_in(status["actors"]).values()
    served = {group for one in writers for group, workers in one.get("workers", {}).items() if workers}
    found: dict[str, UnservedGroup] = {}
    with contextlib.suppress(TrilogueError, TimeoutError):  # A restricted token may not list the groups.
        async with asyncio.timeout(LOOK_S_MAX), system._replace(addresses=status["addresses"]).client() as client:
            groups = [group for group in await operator_commands.groups(client) if group not in served]
            found = {group: UnservedGroup(group=group, waiting=None) for group in groups}
            for group in groups:
                behind = (await group_status.status(client, group))["behind"]
                if behind["messages"] or behind["exact"]:
                    found[group]["waiting"] = behind["messages"]
    return [one for one in found.values() if one["waiting"] != 0]


def unserved_in_words(status: SystemStatus, group: UnservedGroup) -> tuple[str, str]:
    """Return the problem and the advice."""
    waiting = "an unknown number" if group["waiting"] is None else f"{group['waiting']:,}"
    data = ("--data", status["data"]) if status["data"] else ()
    command = (
        shell_command_line("up", *data, "--app")
        if status["started_by"] == "up"
        else shell_command_line("handlers", "run", *data)
    )
    return (
        f"{group['group']} has no worker for its waiting calls and messages ({waiting})",
        f"start its program, or run `{command} MODULE:APP`",
    )
