"""`trilogue handlers`: load an App, and inspect, change, rebuild, stop or remove an app.

Naming a group that does not exist raises `UsageError`.
"""

import contextlib
import os
from collections.abc import Sequence
from importlib.machinery import PathFinder
from importlib.util import find_spec

from trilogue.actors.protocol.errors import LaunchError, TrilogueError, Unavailable, UsageError, counted
from trilogue.cli.operations.user_code import import_module_of
from trilogue.client import Client
from trilogue.client.connection.discovery import own_namespace
from trilogue.cluster.app import App
from trilogue.cluster.health.kinds import HealthProblem
from trilogue.cluster.health.problems import system_problems
from trilogue.cluster.on_ray.worker_homes import join_system
from trilogue.cluster.running.locate import LocatedSystem, client_of, stop_workers
from trilogue.cluster.running.status import gather
from trilogue.cluster.terminal import run, write_lines
from trilogue.durable.handlers.group import Group
from trilogue.durable.management import deploy_check, group_status, listing, operator_commands, rebuilding
from trilogue.durable.management.failure_counts import status_with_failures
from trilogue.durable.management.rebuilding import RebuildReport
from trilogue.durable.workers.rules.pending_events import IMPORTED


def check_module(target: str) -> None:
    """Raise `UsageError` if the top-level module of `MODULE:APP` does not exist. This runs none of its code."""
    top, _, below = target.partition(":")[0].removesuffix(".py").partition(".")
    found = (PathFinder.find_spec(top, [os.getcwd()]) or find_spec(top)) if top.isidentifier() else None
    # Any folder is a namespace package, which has no origin. It can contain the module, but cannot be it.
    if found is None or not (found.origin or below):
        raise UsageError(f"there is no module {top!r}: write MODULE:APP, in the folder of MODULE.py")


def load_group(target: str) -> Group:
    """Import `MODULE:APP` from its source files, and return its group. Raises as `import_module_of`."""
    imported, name = import_module_of(target, "MODULE:APP"), target.partition(":")[2]
    module = target.partition(":")[0].removesuffix(".py")
    if not isinstance(found := getattr(imported, name or "app", None), App):
        apps = " or ".join(f"{module}:{key}" for key, value in vars(imported).items() if isinstance(value, App))
        raise UsageError(f"{module} has no App named {name or 'app'!r}: write {apps or 'MODULE:APP'}")
    return found.group


async def groups_named(client: Client, only: str | None) -> list[str]:
    """Return all groups, or only the one that is named, which must exist."""
    groups = await operator_commands.groups(client)
    if only is not None and only not in groups:
        raise UsageError(f"there is no app {only!r}; existing apps: {', '.join(groups) or 'none'}")
    return groups if only is None else [only]


async def status(system: LocatedSystem, group: str | None) -> list[group_status.GroupStatus]:
    """Return the status of `group`, or of all groups if it is None."""
    async with client_of(system) as client:
        return [await status_with_failures(client, name) for name in await groups_named(client, group)]


async def order(system: LocatedSystem, group: str, sessions: Sequence[str], what: operator_commands.Order) -> dict[str, bool]:
    """Apply the command `what` to `sessions`, and return {session: whether it changed}.

    If no sessions are given, "resume" applies to all paused sessions, and other commands to all sessions parked by failures.
    "retry" then applies to the sessions with failing steps too.
    """
    async with client_of(system) as client:
        await groups_named(client, group)
        if not sessions:
            found = await group_status.status(client, group)
            eligible = [one for one in found["parked"] if one["paused"] == (what == "resume")]
            sessions = [one["session"] for one in eligible]
            if what == "retry":
                sessions = [*sessions, *(one["session"] for one in found.get("failing", ()))]
            if imported := sum(one["reason"].startswith(IMPORTED) for one in eligible):
                text = f"warning: the imported calls of {counted(imported, 'actor')} now run again, with their steps"
                write_lines(text, stderr=True)
        done = {session: await operator_commands.order(client, group, session, what) for session in dict.fromkeys(sessions)}
        await operator_commands.forget_unparked(client, group)
        return done


async def stop_calls(system: LocatedSystem, group: str, sessions: Sequence[str]) -> dict[str, bool]:
    """Stop the call that holds up each of `sessions`, and return {session: whether it had one}."""
    async with client_of(system) as client:
        await groups_named(client, group)
        return {session: await operator_commands.stop_call(client, group, session) for session in dict.fromkeys(sessions)}


def stop(system: LocatedSystem, group: str) -> list[str]:
    """Stop the group's workers on all machines, and return their names."""

    async def check() -> None:
        async with client_of(system) as client:
            await groups_named(client, group)

    run(check())
    stopped: set[str] = set()
    with contextlib.suppress(Unavailable):
        stopped.update(run(stop_workers(system, group)))
    with contextlib.suppress(LaunchError):  # Also kill actors that are hung or are being restarted by Ray.
        if join_system(system):
            from trilogue.cluster.on_ray.workers import actors_of

            for actor in actors_of(own_namespace(), group):
                actor.kill()
    return sorted({*stopped, *run(stop_workers(system, group))})


async def problems_seen_by_actors(system: LocatedSystem) -> list[HealthProblem]:
    """Return the groups' problems that only the system's status shows. They decide no exit code, so they are not waited for."""
    with contextlib.suppress(TrilogueError):
        return [one for one in system_problems(await gather(system)) if one.kind.about == "group"]
    return []


async def remove(system: LocatedSystem, group: str) -> int:
    """Delete the states and timers of a stopped group, and return the number of its sessions."""
    async with client_of(system) as client:
        await groups_named(client, group)
        return await operator_commands.remove(client, group)


async def check(system: LocatedSystem, group: Group, anyway: Sequence[str]) -> deploy_check.CheckReport:
    """Try the group's code on its unfinished calls, and accept the reasons `anyway`. A group that has never run has none."""
    async with client_of(system) as client:
        return await deploy_check.check(client, group, anyway)


async def rebuild(system: LocatedSystem, group: Group, targets: Sequence[str]) -> RebuildReport:
    """Rebuild the states of `targets`, or all states if there are none. Raises `UsageError` if a target selects no state.

    Each target is the name of an actor class, a handler's pattern, or a session.
    """
    classes = {one.pattern.removesuffix("/*"): one.pattern for one in group.handlers if listing.id_prefix_of(one)}
    selections = [listing.select(group, classes.get(target, target)) for target in dict.fromkeys(targets or group.patterns)]
    async with client_of(system) as client:
        await groups_named(client, group.name)
        return await rebuilding.rebuild(client, selections, needs_states=bool(targets))
