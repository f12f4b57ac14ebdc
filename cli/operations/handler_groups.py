"""`trilogue handlers`: load an App, inspect, change, rebuild, stop or remove it, and select and resume its failed calls.

Naming a group that does not exist raises `UsageError`.
"""

import contextlib
import os
from collections.abc import AsyncIterator, Mapping, Sequence
from dataclasses import replace
from functools import partial
from importlib.machinery import PathFinder
from importlib.util import find_spec
from typing import Any, NamedTuple

from trilogue.actors.protocol.errors import LaunchError, NoResult, TrilogueError, Unavailable, UsageError, counted
from trilogue.actors.protocol.format.handler_sessions import class_of
from trilogue.actors.protocol.ids import check_session
from trilogue.actors.runtime.clocks import wall_us
from trilogue.cli.operations.user_code import import_module_of
from trilogue.client import Client
from trilogue.client.client import parts_of
from trilogue.client.commit_io.kept_failures import failures_of
from trilogue.client.commit_io.partition_io import with_partition_for
from trilogue.client.commit_io.resuming import parked_run
from trilogue.client.connection.discovery import own_namespace
from trilogue.cluster.app import App
from trilogue.cluster.health.kinds import HealthProblem
from trilogue.cluster.health.problems import system_problems
from trilogue.cluster.on_ray.worker_homes import join_system
from trilogue.cluster.running.locate import LocatedSystem, client_of, stop_workers
from trilogue.cluster.running.status import gather
from trilogue.cluster.terminal import run, write_lines
from trilogue.commits.calls.continuations import Choice
from trilogue.commits.commit import GroupSessionNames
from trilogue.commits.failures import ActorFailures
from trilogue.durable.handlers.group import Group
from trilogue.durable.management import deploy_check, group_status, listing, operator_commands, rebuilding, resuming
from trilogue.durable.management.failed_calls import OpenFailedCall, Parents, fair_share, open_failures
from trilogue.durable.management.failure_counts import classes_of_group, status_with_failures
from trilogue.durable.management.statuses import CallStatus
from trilogue.durable.management.unfinished_calls import CallQuery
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
    groups = await operator_commands.groups(client)
    if only is not None and only not in groups:
        raise UsageError(f"there is no app {only!r}; existing apps: {', '.join(groups) or 'none'}")
    return groups if only is None else [only]


@contextlib.asynccontextmanager
async def _client_for(system: LocatedSystem, group: str) -> AsyncIterator[Client]:
    async with client_of(system) as client:
        await groups_named(client, group)
        yield client


async def status(system: LocatedSystem, group: str | None) -> list[group_status.GroupStatus]:
    async with client_of(system) as client:
        return [await status_with_failures(client, name) for name in await groups_named(client, group)]


async def order(system: LocatedSystem, group: str, sessions: Sequence[str], what: operator_commands.Order) -> dict[str, bool]:
    """Apply the command `what` to `sessions`, and return {session: whether it changed}.

    If no sessions are given, "resume" applies to all paused sessions, and other commands to all sessions parked by failures.
    "retry" then applies to the sessions with failing steps too.
    """
    async with _client_for(system, group) as client:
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
    async with _client_for(system, group) as client:
        return {session: await operator_commands.stop_call(client, group, session) for session in dict.fromkeys(sessions)}


def stop(system: LocatedSystem, group: str) -> list[str]:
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
    async with _client_for(system, group) as client:
        return await operator_commands.remove(client, group)


async def check(system: LocatedSystem, group: Group, anyway: Sequence[str]) -> deploy_check.CheckReport:
    """Try the group's code on its unfinished calls, and accept the reasons `anyway`. A group that has never run has none."""
    async with client_of(system) as client:
        return await deploy_check.check(client, group, anyway)


async def rebuild(system: LocatedSystem, group: Group, targets: Sequence[str]) -> rebuilding.RebuildReport:
    """Rebuild the states of `targets`, or all states if there are none. Raises `UsageError` if a target selects no state.

    Each target is the name of an actor class, a handler's pattern, or a session.
    """
    classes = {one.pattern.removesuffix("/*"): one.pattern for one in group.handlers if listing.id_prefix_of(one)}
    selections = [listing.select(group, classes.get(target, target)) for target in dict.fromkeys(targets or group.patterns)]
    async with _client_for(system, group.name) as client:
        return await rebuilding.rebuild(client, selections, needs_states=bool(targets))


type ParkedSeqs = Mapping[str, int | None]
"""The call that is meant in each session: its seq, 0 for a scheduled call, or None for whichever is parked."""


async def select(
    system: LocatedSystem,
    group: str,
    sessions: Sequence[str],
    class_name: str | None,
    query: CallQuery,
    *,
    with_settled: bool = False,
) -> list[OpenFailedCall]:
    """Return the failures that the query selects, each actor's in their order. Without `sessions`, any actor's match."""
    async with client_of(system) as client:
        classes = await _classes(client, group, sessions)
        if class_name is not None:
            classes = {class_name: _group_of(classes, group, class_name)}
        if wanted := frozenset(sessions):
            if unknown := [name for name, head in (await client.heads([*wanted])).items() if not head]:
                raise UsageError(f"there is no actor {min(unknown)!r}, so nothing was changed")
            query = replace(query, may_see=lambda _, session: session in wanted)
        return fair_share(await open_failures(client, replace(query, classes=classes), with_settled=with_settled), None)


async def select_one(system: LocatedSystem, group: str, session: str, seq: int) -> tuple[OpenFailedCall, int | None]:
    """Return the failure of one call, and the seq of its continuation if it has one. Raises `NoResult`."""
    async with client_of(system) as client:
        await _classes(client, group, [session])
        actor = await _failures_of(client, group, session)
        if (note := actor.failure_of(seq)) is None:
            raise NoResult(
                f"{session!r} keeps no failed call {seq}: `trilogue calls --status failed` lists those that are kept"
            )
        is_closed = await Parents(parts_of(client)).is_closed(actor, note)
        return OpenFailedCall(group, session, note, is_closed), actor.next_seq(note)


class ResumeReport(NamedTuple):
    """What has become of the counted failures. `omissions` are for those that were closed since the count."""

    resumed: list[dict[str, Any]]
    refused: list[dict[str, Any]]
    omissions: list[resuming.Omission]


async def resume(
    system: LocatedSystem, failures: Sequence[OpenFailedCall], included: resuming.Included, choice: Choice | None
) -> ResumeReport:
    classes = {class_of(one.session): one.group for one in failures}
    async with client_of(system) as client:
        results = await resuming.resume_listed(client, classes, [one.public() for one in failures], included, choice)
    report = ResumeReport([], [], [])
    for one, result in zip(failures, results, strict=True):
        call = {"session": one.session, "seq": one.note.seq or None}
        if isinstance(result, resuming.LeftOut):
            report.omissions.append(result.omission)
        elif isinstance(result, NoResult):
            report.refused.append({**call, "reason": str(result)})
        else:
            report.resumed.append({**call, "new_seq": result})
    return report


async def discard(system: LocatedSystem, group: str, failures: Sequence[OpenFailedCall]) -> list[OpenFailedCall]:
    """Discard the failures, and return those that stay because they were resumed since the count."""
    async with client_of(system) as client:
        return await resuming.discard(client, group, failures)


async def parked_sessions(system: LocatedSystem, group: str) -> list[group_status.ParkedSession]:
    async with _client_for(system, group) as client:
        found = await group_status.status(client, group)
    return [one for one in found["parked"] if one["status"] == CallStatus.PARKED]


async def parked_seq(system: LocatedSystem, group: str, session: str, seq: int) -> int | None:
    async with client_of(system) as client:
        await _classes(client, group, [session])
        return await parked_run(parts_of(client), group, session, seq)


async def retry_parked(
    system: LocatedSystem, group: str, seqs: ParkedSeqs, choice: Choice | None
) -> tuple[dict[str, bool], list[dict[str, Any]]]:
    """Retry each session that the call that is meant still holds up.

    Return {session: whether it changed}, and apart from that the calls that cannot take the choice.
    """
    changed, refused = {}, []
    async with _client_for(system, group) as client:
        for session, seq in seqs.items():
            try:
                is_same = choice is None or await operator_commands.outlast_attempt(client, group, session)
                changed[session] = is_same and await operator_commands.order(client, group, session, "retry", seq, choice)
            except UsageError as error:
                refused.append({"session": session, "seq": seq or None, "reason": str(error)})
        await operator_commands.forget_unparked(client, group)
    return changed, refused


async def having_failures(system: LocatedSystem, group: str, sessions: Sequence[str]) -> list[str]:
    """Return those of the sessions that have errors to resume. This is only for a hint, so an error ends the search."""
    found = []
    with contextlib.suppress(TrilogueError):
        async with client_of(system) as client:
            parents = Parents(parts_of(client))
            for session in sessions:
                actor = await _failures_of(client, group, session)
                notes = [one for one in actor.by_time.values() if one.is_kept(wall_us()) and actor.next_seq(one) is None]
                if any([not (one.has_refused or await parents.is_closed(actor, one)) for one in notes]):
                    found.append(session)
    return found


def is_made_by_another_actor(failure: OpenFailedCall) -> bool:
    sender = failure.note.continuation.sender
    return sender.startswith("@") and sender != GroupSessionNames(failure.group, 0, 1).sender(failure.session)


async def _failures_of(client: Client, group: str, session: str) -> ActorFailures:
    return await with_partition_for(parts_of(client), group, session, partial(failures_of, session=session))


async def _classes(client: Client, group: str, sessions: Sequence[str]) -> dict[str, str]:
    await groups_named(client, group)
    classes = await classes_of_group(client, group)
    for session in sessions:
        if "/" not in check_session(session):
            raise UsageError(f"{session!r} is no actor: write CLASS/ID, or select a whole class with --class")
        _group_of(classes, group, class_of(session))
    return classes


def _group_of(classes: dict[str, str], group: str, class_name: str) -> str:
    if class_name not in classes:
        raise UsageError(f"{group} has no actor class {class_name!r:.100}; its classes: {', '.join(classes) or 'none'}")
    return classes[class_name]
