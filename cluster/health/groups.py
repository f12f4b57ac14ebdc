"""Reads the status of all handler groups and named readers, and finds their problems."""

import asyncio
import contextlib
from collections.abc import Iterator, Mapping, Sequence
from typing import Final, NamedTuple

from trilogue.actors.protocol.delivery.named_limits import LimitStatus
from trilogue.actors.protocol.errors import TrilogueError, counted
from trilogue.actors.protocol.ids import READERS
from trilogue.actors.status import ReaderStatus
from trilogue.client import Client
from trilogue.client.client import parts_of
from trilogue.client.named_readers import reader_statuses
from trilogue.cluster.health import kinds
from trilogue.cluster.health.kinds import BACKLOG_AGE_MINUTES_MAX, HealthProblem, persistently_failing, worst_first
from trilogue.cluster.health.problems import system_problems, utc_minute
from trilogue.cluster.running.locate import LocatedSystem
from trilogue.cluster.running.status import session_actors_in
from trilogue.cluster.status_types import StuckKind, StuckSessions, SystemStatus, UnservedGroup
from trilogue.cluster.terminal import duration, shell_command_line, size
from trilogue.durable.management import group_status, operator_commands
from trilogue.durable.management.failure_counts import failure_counts
from trilogue.durable.management.group_status import FailedCounts, GroupStatus, HungSession, ParkedSession, command_names
from trilogue.durable.management.observations import FailingSession
from trilogue.durable.management.statuses import CallStatus

LOOK_S_MAX: Final = 3.0
GROUPS_AT_ONCE: Final = 8
PARKED_READ_MAX: Final = 200  # Per partition.
SESSIONS_NAMED_MAX: Final = 3
KINDS_NAMED_MAX: Final = 3
UNRECEIVED_REPORTED_S: Final = 86_400
_KIND_OF_STUCK: Final = {
    "blocking": kinds.WORKER_BLOCKED,
    "parked": kinds.SESSIONS_PARKED,
    "retrying": kinds.SESSIONS_PARKED,
    "failing": kinds.STEP_FAILING,
    "hung": kinds.CALL_HUNG,
}


class Groups(NamedTuple):
    """The status of each group, which is None if it could not be read in time."""

    statuses: Mapping[str, GroupStatus | None]
    unlisted_because: str = ""  # Why not even the names of the groups are known.
    readers: Sequence[ReaderStatus] | None = ()  # None if they could not be read in time.

    @property
    def known(self) -> list[GroupStatus]:
        return [one for one in self.statuses.values() if one is not None]


async def read_groups(system: LocatedSystem, status: SystemStatus, parked_max: int = 0, timeout_s: float = 0) -> Groups:
    """Read each group's status, with its failed calls. The bounds default to `PARKED_READ_MAX` and `LOOK_S_MAX`."""
    if {one["state"] for one in status["partitions"]} != {"open"}:
        return Groups({}, "a partition is closed")
    if system.trust.rights is not None:
        return Groups({}, "that needs the system's token")
    timeout_s = timeout_s or LOOK_S_MAX
    names: list[str] | None = None
    readers: list[ReaderStatus] | None = None
    found: dict[str, GroupStatus] = {}
    failed: dict[str, FailedCounts | None] = {}
    reads, counts = asyncio.Semaphore(GROUPS_AT_ONCE), asyncio.Semaphore(GROUPS_AT_ONCE)

    async def read(client: Client, group: str) -> None:
        async with reads:
            with contextlib.suppress(TrilogueError):
                found[group] = await group_status.status(client, group, parked_max=parked_max or PARKED_READ_MAX)

    async def read_readers(client: Client) -> None:
        nonlocal readers
        with contextlib.suppress(TrilogueError):
            readers = await reader_statuses(parts_of(client), timeout_s / 2)

    async def count(client: Client, group: str) -> None:
        async with counts:
            failed[group] = await failure_counts(client, group, timeout_s)

    with contextlib.suppress(TrilogueError, TimeoutError):
        async with asyncio.timeout(timeout_s), system._replace(addresses=status["addresses"]).client() as client:
            names = await operator_commands.groups(client)
            await asyncio.gather(read_readers(client), *(step(client, group) for step in (read, count) for group in names))
    if names is None:
        return Groups({}, "their list could not be read in time")
    for group, one in found.items():
        one["failed"] = failed.get(group)
    return Groups({group: found.get(group) for group in names}, readers=readers)


def with_group_facts(status: SystemStatus, groups: Groups) -> SystemStatus:
    """Return the status with the keys `unserved`, `stuck`, `unexamined`, `limits`, `held_back` and `readers`, unless empty."""
    waiting = {group: _waiting(one) for group, one in groups.statuses.items() if not _is_served(group, status)}
    found = status.copy()
    if unserved := [UnservedGroup(group=group, waiting=count) for group, count in waiting.items() if count != 0]:
        found["unserved"] = unserved
    if stuck := [item for one in groups.known for item in stuck_sessions(one)]:
        found["stuck"] = stuck
    if unexamined := [group for group, one in groups.statuses.items() if one is None]:
        found["unexamined"] = unexamined
    if limits := {one["group"]: one["limits"] for one in groups.known if "limits" in one}:
        found["limits"] = limits
    if held_back := {one["group"]: one["held_back"] for one in groups.known if "held_back" in one}:
        found["held_back"] = held_back
    if groups.readers:
        found["readers"] = [*groups.readers]
    return found


def _is_served(group: str, status: SystemStatus) -> bool:
    return any(one["workers"].get(group) for one in session_actors_in(status["actors"]).values())


def _waiting(group: GroupStatus | None) -> int | None:
    if group is None or not (group["behind"]["messages"] or group["behind"]["exact"]):
        return None
    return group["behind"]["messages"]


def stuck_sessions(group: GroupStatus) -> Iterator[StuckSessions]:
    """Summarize each kind of stuck session that the group has, the most severe first. Paused sessions are not stuck."""
    statuses = CallStatus.PARKED, CallStatus.RETRYING, CallStatus.HUNG
    parked, retrying, hung_retries = ([one for one in group["parked"] if one["status"] == status] for status in statuses)
    undecided, retried = [one for one in parked if "needs_choice" in one], {one["session"] for one in hung_retries}
    by_kind: list[tuple[StuckKind, Sequence[HungSession | ParkedSession | FailingSession]]] = [
        ("blocking", [one for one in group["hung"] if one.get("blocks_worker")]),
        ("parked", [one for one in parked if "needs_choice" not in one]),
        ("parked", undecided),
        ("retrying", retrying),
        ("failing", persistently_failing(group)),
        ("hung", hung_again := [one for one in group["hung"] if one["session"] in retried]),
        ("hung", [one for one in group["hung"] if not one.get("blocks_worker") and one["session"] not in retried]),
    ]
    for kind, sessions in by_kind:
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
            if sessions is undecided:
                stuck["needs_choice"] = True
            if sessions is hung_again:
                stuck["has_failed"] = True
            yield stuck


def all_problems(status: SystemStatus, groups: Groups, named: Sequence[object] = ()) -> list[HealthProblem]:
    """Return the problems of the system and of its groups, the worst first. ``doctor`` adds those of the set-up."""
    return worst_first([*system_problems(status, named), *_group_problems(status, groups)])


def _group_problems(status: SystemStatus, groups: Groups) -> Iterator[HealthProblem]:
    """Yield the problems of all groups. What could not be read is a problem too."""
    named = ("--data", status["data"]) if status["data"] else ()
    is_up = status["started_by"] == "up"
    for one in groups.known:
        yield from problems_of_group(one, named, is_up=is_up)
    details = shell_command_line("handlers", "status", *named)
    if groups.readers is None:
        yield kinds.APPS_UNEXAMINED.problem("the named readers could not be checked in time", "ask again")
    late = [one for one in groups.readers or () if one["lag_s"] is None or one["lag_s"] > kinds.READER_LAG_S_MAX]
    for name, lags in lags_in_words(late).items():
        forget = shell_command_line("forget", *named, READERS + name)
        remedy = f"start its processes, or add shares; if it is retired, run `{forget}`"
        yield kinds.READER_BEHIND.problem(f"the reader {name} does not keep up ({lags})", remedy, name)
    if groups.unlisted_because:
        sentence = f"the apps were not checked, because {groups.unlisted_because}"
        yield kinds.APPS_UNEXAMINED.problem(sentence, f"run `{details}` with the system's token")
    if unread := [group for group, one in groups.statuses.items() if one is None]:
        listed = _listed(unread[:SESSIONS_NAMED_MAX], len(unread))
        sentence = f"{listed} could not be checked for hung and parked sessions in time"
        yield kinds.APPS_UNEXAMINED.problem(sentence, f"`{details}` waits longer")
        yield from (_unserved(group, None, named, is_up=is_up) for group in unread if not _is_served(group, status))


def problems_of_group(status: GroupStatus, named: Sequence[object] = (), *, is_up: bool = False) -> Iterator[HealthProblem]:
    """Yield a group's problems. The options in `named` name the system, and `is_up` says that `trilogue up` has started it."""
    group, delayed = status["group"], status.get("delayed")
    details = shell_command_line("handlers", "status", *named, group)
    if not status["workers"]:
        yield _unserved(group, _waiting(status), named, is_up=is_up)
    elif frozen_s := status.get("frozen_s"):
        sentence = f"the workers of {group} have not responded for {duration(frozen_s)}, so its work waits"
        yield kinds.WORKERS_FROZEN.problem(sentence, f"restart {_listed([*status['workers']], 0)}", group)
    elif delayed is not None and delayed["for_s"] > 60 * BACKLOG_AGE_MINUTES_MAX:
        sentence = f"work has been waiting for {group} for {duration(delayed['for_s'])}, in {delayed['session']!r}"
        yield kinds.BACKLOG_OLD.problem(sentence, f"add workers, or see `{details}` for a limit that holds it back", group)
    yield from (_of_stuck(stuck, command_names(status, stuck["sessions"][0]), named) for stuck in stuck_sessions(status))
    if status["patterns_differ"]:
        yield kinds.PATTERNS_DIFFER.problem(f"the workers of {group} have different patterns", subject=group)
    if count := len(status["warnings"]) - status["patterns_differ"]:
        sentence = f"the workers of {group} have {counted(count, 'warning')}"
        yield kinds.WORKER_WARNING.problem(sentence, f"`{details}` shows them", group)
    if signals := [one for one in status.get("unreceived_signals", ()) if one["reported_s"] < UNRECEIVED_REPORTED_S]:
        named_ones = [f"{one['name']!r} for {one['session']!r}" for one in signals[:SESSIONS_NAMED_MAX]]
        sentence = f"in the last day, {counted(len(signals), 'signal')} for calls of {group} went unreceived"
        remedy = f"`{details}` shows why: resume a failed call, or else do what its signal was sent for, or tell the sender"
        yield kinds.SIGNALS_UNRECEIVED.problem(f"{sentence} ({_listed(named_ones, len(signals))})", remedy, group)
    if "failed" in status:
        yield from _of_failed_calls(group, status["failed"], named)


def _of_failed_calls(group: str, counts: FailedCounts | None, named: Sequence[object]) -> Iterator[HealthProblem]:
    calls = shell_command_line("calls", *named, "--status", "failed")
    if counts is None:
        sentence = f"the failed calls of {group} could not be counted in time"
        yield kinds.APPS_UNEXAMINED.problem(sentence, f"`{calls}` waits longer")
        return
    remedy = f"`{calls}` lists them, and says how to resume them"
    if counts["errors"]:
        yield kinds.CALLS_FAILED.problem(f"{group} has {_failed_in_words(counts)}", remedy, group)
    if uncollected := counts.get("uncollected"):
        sentence = (
            f"{group} has {counted(uncollected, 'refusal')} of started children whose parents have not asked for the result"
        )
        yield kinds.CALLS_FAILED.problem(sentence, f"`{calls}` lists them; let the parents await `result()`", group)
    if dropped := counts.get("dropped"):
        sentence = f"{group} has dropped {counted(dropped, 'failed call')} in the last day, for age or for lack of room"
        yield kinds.FAILED_CALLS_DROPPED.problem(sentence, subject=group)
    if expires_ms := counts.get("expires_ms"):
        sentence = f"the oldest failed calls of {group} can be resumed only until {utc_minute(expires_ms / 1000)}"
        yield kinds.FAILED_CALLS_EXPIRING.problem(sentence, remedy, group)


def _failed_in_words(counts: FailedCounts) -> str:
    errors = [one for one in counts["kinds"] if not one["refusal"]]
    named = [
        f"{'' if one['exact'] else 'at least '}{one['count']:,} of {one['class']}.{one['method']} with {one['error_type']}"
        for one in errors[:KINDS_NAMED_MAX]
    ]
    many = f"{'' if counts['exact'] else 'at least '}{counted(counts['errors'], 'failed call')}"
    kept = f"{size(counts.get('bytes', 0))}{'' if counts['exact'] else ' or more'} of failed calls"
    return f"{many} ({', '.join(named)}{', and other kinds' if errors[KINDS_NAMED_MAX:] else ''}), and keeps {kept}"


def choices_in_words(names: Sequence[str], named: Sequence[object]) -> str:
    """Name the two commands for a parked call that needs a choice. `names` name its session, and `named` the system."""
    anyway, afresh = (
        shell_command_line("handlers", "retry", *named, option, names=names) for option in ("--anyway", "--afresh")
    )
    return f"`{anyway}` to go on, or `{afresh}` to run the call again under a new key"


def lags_in_words(readers: Sequence[ReaderStatus]) -> dict[str, str]:
    parts: dict[str, list[str]] = {}
    for one in readers:
        lag = "unknown" if one["lag_s"] is None else duration(one["lag_s"]) if one["lag_s"] else "none"
        parts.setdefault(one["name"], []).append(f"lag {lag}" + (f" in share {one['share']}" if one["shares"] > 1 else ""))
    return {name: ", ".join(some) for name, some in parts.items()}


def limit_in_words(limit: LimitStatus) -> str:
    spent = f"{limit['spent']:,.10g} of {limit['rate']:,.10g} per {limit['per_s']:g} s spent, " if limit["rate"] else ""
    running = f"{limit['running']:,} of {limit['concurrency']:,}" if limit["concurrency"] else f"{limit['running']:,}"
    since = f" for up to {duration(limit['longest_wait_s'])}" if limit["waiting"] else ""
    return f"{limit['name']}: {spent}{running} running, {limit['waiting']:,} waiting{since}"


def _unserved(group: str, waiting: int | None, named: Sequence[object], *, is_up: bool) -> HealthProblem:
    command = shell_command_line("up", *named, "--app") if is_up else shell_command_line("handlers", "run", *named)
    remedy = f"start its program, or run `{command} MODULE:APP`"
    if waiting == 0:
        remedy += f"; if it is retired, `{shell_command_line('handlers', 'remove', *named, group)}` deletes its states"
        return kinds.APP_STOPPED.problem(f"{group} has no worker, but nothing waits for it yet", remedy, group)
    many = "an unknown number" if waiting is None else f"{waiting:,}"
    return kinds.NO_WORKER.problem(f"{group} has no worker for its waiting calls and messages ({many})", remedy, group)


def _of_stuck(stuck: StuckSessions, first: Sequence[str], data: Sequence[object]) -> HealthProblem:
    group, count = stuck["group"], stuck["count"]
    details = shell_command_line("handlers", "status", *data, group)
    pause, retry = (shell_command_line("handlers", what, *data, names=first) for what in ("pause", "retry"))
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
        advice = f"`{details}` shows why; then choose {choices_in_words(first, data)}"
    kind = _KIND_OF_STUCK[stuck["kind"]]
    if stuck.get("has_failed"):
        kind, what = kinds.SESSIONS_PARKED, "whose call has failed, and whose retry has made no progress"
    many = f"{'' if stuck['exact'] else 'at least '}{counted(count, 'session')}"
    since = f"for {'up to ' if count > 1 else ''}{duration(stuck['for_s'])}"
    sentence = f"{group} has {many} {what} {since} ({_listed([*map(repr, stuck['sessions'])], count)})"
    return kind.problem(sentence, advice, group)


def _listed(names: Sequence[str], count: int) -> str:
    return ", ".join(names) + (f" and {count - len(names):,} more" if count > len(names) else "")
