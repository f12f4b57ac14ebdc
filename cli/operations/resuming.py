"""`trilogue handlers retry` for failed calls, and for parked ones with a choice: select them, and then resume exactly those."""

import contextlib
from collections.abc import Mapping, Sequence
from dataclasses import replace
from functools import partial
from typing import Any, NamedTuple

from trilogue.actors.protocol.errors import NoResult, TrilogueError, UsageError
from trilogue.actors.protocol.format.handler_sessions import class_of
from trilogue.actors.protocol.ids import check_session
from trilogue.actors.runtime.clocks import wall_us
from trilogue.cli.operations.handler_groups import groups_named
from trilogue.client import Client
from trilogue.client.client import parts_of
from trilogue.client.commit_io.kept_failures import failures_of
from trilogue.client.commit_io.partition_io import with_partition_for
from trilogue.client.commit_io.resuming import parked_run
from trilogue.cluster.running.locate import LocatedSystem, client_of
from trilogue.commits.calls.continuations import Choice
from trilogue.commits.commit import GroupSessionNames
from trilogue.commits.failures import ActorFailures
from trilogue.durable.management import group_status, operator_commands, resuming
from trilogue.durable.management.failed_calls import OpenFailedCall, Parents, fair_share, open_failures
from trilogue.durable.management.failure_counts import classes_of_group
from trilogue.durable.management.group_status import ParkedSession
from trilogue.durable.management.resuming import Included, LeftOut, Omission, resume_listed
from trilogue.durable.management.statuses import CallStatus
from trilogue.durable.management.unfinished_calls import CallQuery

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
        return OpenFailedCall(group, session, note, await Parents(parts_of(client)).is_closed(actor, note)), actor.next_seq(
            note
        )


class ResumeReport(NamedTuple):
    """What has become of the counted failures. `omissions` are for those that were closed since the count."""

    resumed: list[dict[str, Any]]
    refused: list[dict[str, Any]]
    omissions: list[Omission]


async def resume(
    system: LocatedSystem, failures: Sequence[OpenFailedCall], included: Included, choice: Choice | None
) -> ResumeReport:
    """Resume the failures."""
    classes = {class_of(one.session): one.group for one in failures}
    async with client_of(system) as client:
        results = await resume_listed(client, classes, [one.public() for one in failures], included, choice)
    report = ResumeReport([], [], [])
    for one, result in zip(failures, results, strict=True):
        call = {"session": one.session, "seq": one.note.seq or None}
        if isinstance(result, LeftOut):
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


async def parked_sessions(system: LocatedSystem, group: str) -> list[ParkedSession]:
    """Return the sessions that are parked until an operator acts."""
    async with client_of(system) as client:
        await groups_named(client, group)
        found = await group_status.status(client, group)
    return [one for one in found["parked"] if one["status"] == CallStatus.PARKED]


async def parked_seq(system: LocatedSystem, group: str, session: str, seq: int) -> int | None:
    """Return the call's `parked_run`."""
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
    async with client_of(system) as client:
        await groups_named(client, group)
        for session, seq in seqs.items():
            try:
                changed[session] = await operator_commands.order(client, group, session, "retry", seq, choice)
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
