"""Finds the handler groups that need attention, for `status` and `doctor`: those without a worker, or with stuck sessions."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Iterator, Sequence
from typing import Final, NamedTuple

from trilogue.actors.protocol.delivery.named_limits import LimitStatus
from trilogue.actors.protocol.errors import TrilogueError, counted
from trilogue.client import Client
from trilogue.cluster.failing_steps import persistently_failing
from trilogue.cluster.locate import LocatedSystem
from trilogue.cluster.status import session_actors_in
from trilogue.cluster.status_types import StuckKind, StuckSessions, SystemStatus, UnservedGroup
from trilogue.cluster.terminal import duration, shell_command_line
from trilogue.durable.management import group_status, operator_commands
from trilogue.durable.management.failing_calls import FailingSession
from trilogue.durable.management.failure_counts import failure_counts
from trilogue.durable.management.group_status import FailedCounts, GroupStatus, HungSession, ParkedSession

LOOK_S_MAX: Final = 3.0
GROUPS_AT_ONCE: Final = 8
PARKED_READ_MAX: Final = 200  # Per partition.
SESSIONS_NAMED_MAX: Final = 3
KINDS_NAMED_MAX: Final = 3


class GroupProblem(NamedTuple):
    """A problem in words. `advice` is empty if it is not known that anything is wrong."""

    topic: str
    found: str
    advice: str


async def with_group_problems(system: LocatedSystem, status: SystemStatus) -> SystemStatus:
    """Return the status with the keys `unserved`, `stuck`, `unexamined` and `limits`, as far as they are not empty.

    This takes at most `LOOK_S_MAX`. It adds nothing while a partition is closed, or if the token is restricted.
    """
    if {one["state"] for one in status["partitions"]} != {"open"}:
        return status
    groups = await _statuses(system._replace(addresses=status["addresses"]))
    writers = session_actors_in(status["actors"]).values()
    served = {group for one in writers for group, workers in one.get("workers", {}).items() if workers}
    waiting = {group: _waiting(one) for group, one in groups.items() if group not in served}
    found = status.copy()
    if unserved := [UnservedGroup(group=group, waiting=count) for group, count in waiting.items() if count != 0]:
        found["unserved"] = unserved
    if stuck := [item for one in groups.values() if one is not None for item in stuck_sessions(one)]:
        found["stuck"] = stuck
    if unexamined := [group for group, one in groups.items() if one is None]:
        found["unexamined"] = unexamined
    if limits := {group: one["limits"] for group, one in groups.items() if one is not None and "limits" in one}:
        found["limits"] = limits
    if held_back := {group: one["held_back"] for group, one in groups.items() if one is not None and "held_back" in one}:
        found["held_back"] = held_back
    return found


async def _statuses(system: LocatedSystem) -> dict[str, GroupStatus | None]:
    """Return each group's status, or None for a group that could not be read in time."""
    found: dict[str, GroupStatus | None] = {}
    turns = asyncio.Semaphore(GROUPS_AT_ONCE)

    async def read(client: Client, group: str) -> None:
        async with turns:
            with contextlib.suppress(TrilogueError):
                found[group] = await group_status.status(client, group, parked_max=PARKED_READ_MAX)

    with contextlib.suppress(TrilogueError, TimeoutError):  # A restricted token may not list the groups.
        async with asyncio.timeout(LOOK_S_MAX), system.client() as client:
            found |= dict.fromkeys(await operator_commands.groups(client))
            await asyncio.gather(*(read(client, group) for group in found))
    return found


def _waiting(group: GroupStatus | None) -> int | None:
    if group is None or not (group["behind"]["messages"] or group["behind"]["exact"]):
        return None
    return group["behind"]["messages"]


def stuck_sessions(group: GroupStatus) -> Iterator[StuckSessions]:
    """Summarize each kind of stuck session that the group has, the most severe first. Paused sessions are not stuck."""
    failed = [one for one in group["parked"] if not one["paused"]]
    undecided = [one for one in failed if "needs_choice" in one]
    kinds: list[tuple[StuckKind, Sequence[HungSession | ParkedSession | FailingSession]]] = [
        ("blocking", [one for one in group["hung"] if one.get("blocks_worker")]),
        ("parked", [one for one in failed if one["retry_in_s"] is None and "needs_choice" not in one]),
        ("parked", undecided),
        ("retrying", [one for one in failed if one["retry_in_s"] is not None]),
        ("failing", persistently_failing(group)),
        ("hung", [one for one in group["hung"] if not one.get("blocks_worker")]),
    ]
    for kind, sessions in kinds:
        if sessions:
            is_whole = group["behind"]["exact"] if kind in ("hung", "failing") else "parked_more" not in group
            stuck = StuckSessions(
                group=group["group"],
                kind=kind,
                count=len(sessions),
                exact=kind == "blocking" or is_whole,
                sessions=[one["session"] for one in sessions[:SESSIONS_NAMED_MAX]],
                for_s=sessions[0]["for_s"],
            )
            yield {**stuck, "needs_choice": True} if sessions is undecided else stuck


def group_problems_in_words(status: SystemStatus) -> Iterator[GroupProblem]:
    """Describe what `with_group_problems` has found."""
    data = ("--data", status["data"]) if status["data"] else ()
    for group in status.get("unserved", ()):
        yield _unserved_in_words(group, data, is_up=status["started_by"] == "up")
    for stuck in status.get("stuck", ()):
        yield _stuck_in_words(stuck, data)
    if groups := status.get("unexamined"):
        command = shell_command_line("handlers", "status", *data)
        text = f"{_listed(groups[:SESSIONS_NAMED_MAX], len(groups))} could not be checked for hung and parked sessions in time"
        yield GroupProblem("handlers", f"{text}; `{command}` waits longer", "")


async def failed_calls_in_words(system: LocatedSystem, status: SystemStatus) -> list[str]:
    """Describe each group's errors that are not closed. They hold nothing up, so they are no problem of the system."""
    found: dict[str, FailedCounts | None] = {}
    turns = asyncio.Semaphore(GROUPS_AT_ONCE)

    async def count(client: Client, group: str) -> None:
        async with turns:
            found[group] = await failure_counts(client, group)

    if {one["state"] for one in status["partitions"]} == {"open"}:
        with contextlib.suppress(TrilogueError, TimeoutError):
            async with asyncio.timeout(LOOK_S_MAX), system._replace(addresses=status["addresses"]).client() as client:
                found |= dict.fromkeys(await operator_commands.groups(client))
                await asyncio.gather(*(count(client, group) for group in found))
    calls = shell_command_line("calls", *(("--data", status["data"]) if status["data"] else ()), "--status", "failed")
    lines = []
    for group, counts in found.items():
        if counts is None:
            lines.append(f"the failed calls of {group} could not be counted in time; `{calls}` waits longer")
        elif counts["errors"]:
            lines.append(f"{group} has {_failed_in_words(counts)}; `{calls}` lists them, and says how to resume them")
    return lines


def _failed_in_words(counts: FailedCounts) -> str:
    errors = [one for one in counts["kinds"] if not one["refusal"]]
    kinds = [
        f"{'' if one['exact'] else 'at least '}{one['count']:,} of {one['class']}.{one['method']} with {one['error_type']}"
        for one in errors[:KINDS_NAMED_MAX]
    ]
    many = f"{'' if counts['exact'] else 'at least '}{counted(counts['errors'], 'failed call')}"
    return f"{many} ({', '.join(kinds)}{', and other kinds' if errors[KINDS_NAMED_MAX:] else ''})"


def choices_in_words(group: str, session: str, named: Sequence[object]) -> str:
    """Name the two commands for a parked call that needs a choice. The options in `named` name the system."""
    anyway, afresh = (
        shell_command_line("handlers", "retry", *named, option, names=(group, session)) for option in ("--anyway", "--afresh")
    )
    return f"`{anyway}` to go on, or `{afresh}` to run the call again under a new key"


def limit_in_words(limit: LimitStatus) -> str:
    """Describe a named limit that is in use."""
    spent = f"{limit['spent']:,.10g} of {limit['rate']:,.10g} per {limit['per_s']:g} s spent, " if limit["rate"] else ""
    running = f"{limit['running']:,} of {limit['concurrency']:,}" if limit["concurrency"] else f"{limit['running']:,}"
    since = f" for up to {duration(limit['longest_wait_s'])}" if limit["waiting"] else ""
    return f"{limit['name']}: {spent}{running} running, {limit['waiting']:,} waiting{since}"


def _unserved_in_words(group: UnservedGroup, data: Sequence[str], *, is_up: bool) -> GroupProblem:
    waiting = "an unknown number" if group["waiting"] is None else f"{group['waiting']:,}"
    command = shell_command_line("up", *data, "--app") if is_up else shell_command_line("handlers", "run", *data)
    return GroupProblem(
        "workers",
        f"{group['group']} has no worker for its waiting calls and messages ({waiting})",
        f"start its program, or run `{command} MODULE:APP`",
    )


def _stuck_in_words(stuck: StuckSessions, data: Sequence[str]) -> GroupProblem:
    group, count, first = stuck["group"], stuck["count"], stuck["sessions"][0]
    details = shell_command_line("handlers", "status", *data, group)
    pause, retry = (shell_command_line("handlers", what, *data, names=(group, first)) for what in ("pause", "retry"))
    what, advice = {
        "blocking": (
            "whose call has been blocking a worker",
            f"if the call does not end, run `{pause}` and restart the worker",
        ),
        "parked": ("parked after a failure", f"`{details}` shows the error; fix it, then run `{retry}`"),
        "retrying": ("retrying a failed call", f"`{details}` shows the error and the next attempt"),
        "failing": ("with a step that has been failing", f"`{details}` shows the step, its error and its next attempt"),
        "hung": ("whose call has made no progress", f"if that is too long, `{details}` shows how to end the call"),
    }[stuck["kind"]]
    if stuck.get("needs_choice"):
        what = "whose parked call has been waiting for a choice"
        advice = f"`{details}` shows why; then choose {choices_in_words(group, first, data)}"
    many = f"{'' if stuck['exact'] else 'at least '}{counted(count, 'session')}"
    since = f"for {'up to ' if count > 1 else ''}{duration(stuck['for_s'])}"
    return GroupProblem(
        "handlers", f"{group} has {many} {what} {since} ({_listed([*map(repr, stuck['sessions'])], count)})", advice
    )


def _listed(names: Sequence[str], count: int) -> str:
    return ", ".join(names) + (f" and {count - len(names):,} more" if count > len(names) else "")
