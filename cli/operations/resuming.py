"""`trilogue handlers retry` for failed calls: select them, and then resume exactly those."""

from __future__ import annotations

import contextlib
from collections.abc import Sequence
from dataclasses import replace
from functools import partial
from typing import Any

from trilogue.actors.protocol.errors import NoResult, TrilogueError, UsageError
from trilogue.actors.protocol.format.handler_sessions import class_of
from trilogue.actors.protocol.ids import check_session
from trilogue.actors.runtime.clocks import wall_us
from trilogue.cli.operations.handler_groups import groups_named
from trilogue.client import Client
from trilogue.client.client import parts_of
from trilogue.client.commits.commits import GroupSessionNames
from trilogue.client.commits.failures.kept import failures_of
from trilogue.client.commits.failures.notes import ActorFailures
from trilogue.client.commits.partition_io import with_partition_for
from trilogue.cluster.locate import LocatedSystem, client_of
from trilogue.durable.management.failed_calls import OpenFailedCall, fair_share, open_failures, resume_listed
from trilogue.durable.management.failure_counts import classes_of_group
from trilogue.durable.management.unfinished_calls import CallQuery


async def select(
    system: LocatedSystem, group: str, sessions: Sequence[str], class_name: str | None, query: CallQuery
) -> list[OpenFailedCall]:
    """Return the failures that the query selects, each actor's in their order. Without `sessions`, any actor's match."""
    async with client_of(system) as client:
        classes = await _classes(client, group, sessions)
        if class_name is not None:
            classes = {class_name: _group_of(classes, group, class_name)}
        if wanted := frozenset(sessions):
            query = replace(query, may_see=lambda _, session: session in wanted)
        return fair_share(await open_failures(client, replace(query, classes=classes)), None)


async def select_one(system: LocatedSystem, group: str, session: str, seq: int) -> tuple[OpenFailedCall, int | None]:
    """Return the failure of one call, and the seq of its continuation if it has one. Raises `NoResult`."""
    async with client_of(system) as client:
        await _classes(client, group, [session])
        actor = await _failures_of(client, group, session)
    if (note := actor.failure_of(seq)) is None:
        raise NoResult(f"{session!r} keeps no failed call {seq}: `trilogue calls --status failed` lists those that are kept")
    return OpenFailedCall(group, session, note), actor.next_seq(note)


async def resume(system: LocatedSystem, failures: Sequence[OpenFailedCall]) -> dict[str, list[dict[str, Any]]]:
    """Resume the failures, and report those that are `resumed` and those that are `refused`."""
    classes = {class_of(one.session): one.group for one in failures}
    async with client_of(system) as client:
        results = await resume_listed(client, classes, [one.public() for one in failures])
    report: dict[str, list[dict[str, Any]]] = {"resumed": [], "refused": []}
    for one, result in zip(failures, results, strict=True):
        call = {"session": one.session, "seq": one.note.seq or None}
        if isinstance(result, NoResult):
            report["refused"].append({**call, "reason": str(result)})
        else:
            report["resumed"].append({**call, "new_seq": result})
    return report


async def having_failures(system: LocatedSystem, group: str, sessions: Sequence[str]) -> list[str]:
    """Return those of the sessions that have failed calls. This is only for a hint, so an error ends the search."""
    found = []
    with contextlib.suppress(TrilogueError):
        async with client_of(system) as client:
            for session in sessions:
                actor = await _failures_of(client, group, session)
                if any(note.is_kept(wall_us()) and actor.next_seq(note) is None for note in actor.by_time.values()):
                    found.append(session)
    return found


def is_made_by_another_actor(failure: OpenFailedCall) -> bool:
    """Return whether the call's sender is a handler or an actor, other than the called one."""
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
