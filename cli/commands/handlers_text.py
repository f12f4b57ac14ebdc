"""The text of `trilogue handlers status` and `trilogue handlers check`."""

import re
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from itertools import islice
from typing import Final

from trilogue.actors.protocol.errors import counted
from trilogue.cli.commands.failed_calls import counts_in_words
from trilogue.cli.commands.output import PROBLEMS_SHOWN
from trilogue.cli.console import OutputConsole
from trilogue.cluster.health import kinds
from trilogue.cluster.health.groups import choices_in_words, limit_in_words
from trilogue.cluster.health.kinds import HealthProblem
from trilogue.cluster.terminal import duration, shell_command_line
from trilogue.durable.management.backlog import BacklogStatus
from trilogue.durable.management.deploy_check import CheckReport
from trilogue.durable.management.group_status import GroupStatus, HungSession, ParkedSession, command_names
from trilogue.durable.management.observations import FailingSession
from trilogue.durable.management.statuses import CallStatus

_SHOWN_IN_DETAIL: Final = (
    *(kinds.NO_WORKER, kinds.APP_STOPPED, kinds.PATTERNS_DIFFER, kinds.WORKER_WARNING, kinds.CALLS_FAILED),
    *(kinds.WORKER_BLOCKED, kinds.CALL_HUNG, kinds.STEP_FAILING, kinds.SESSIONS_PARKED, kinds.SIGNALS_UNRECEIVED),
)
"""The problems for which `status` has lines of its own."""
NAMES_SHOWN: Final = 3
_TRACEBACK_PLACES: Final = re.compile(r'^\s*File ".*$|^[\w.]+(?=: |$)', re.MULTILINE)

Lines = list[tuple[str, str | None]]


def print_groups(groups: Sequence[GroupStatus], named: Sequence[object], problems: Sequence[HealthProblem] = ()) -> None:
    write = OutputConsole().write_line
    if not groups:
        write("no app has run here: start one with `trilogue handlers run MODULE:APP`")
    for one in groups:
        write(one["group"], "bold")
        for worker, partitions in one["workers"].items():
            noun = "partitions" if len(partitions) > 1 else "partition"
            has = f"{noun} {', '.join(map(str, partitions))}" if partitions else "a spare"
            write(f"  worker  {worker}: {has}")
        if not one["workers"]:
            write(f"  worker  none: start some with `{shell_command_line('handlers', 'run', *named)} MODULE:APP`", "red")
        write(f"  behind  {_behind_in_words(one['behind'])}")
        for problem in problems:
            if problem.subject == one["group"] and problem.kind not in _SHOWN_IN_DETAIL:
                write(f"  problem {problem.text}", "yellow")
        for limit in one.get("limits", ()):
            write(f"  limit   {limit_in_words(limit)}")
        for work in one.get("held_back", ()):
            write(f"  held back: {work}")
        for warning in one["warnings"]:
            write(f"  warning {warning}", "yellow")
        # A call that blocks its worker may be the reason why the others hang.
        for hung in sorted(one["hung"], key=lambda hung: "blocks_worker" not in hung)[:PROBLEMS_SHOWN]:
            for line, style in _hung_in_words(command_names(one, hung["session"]), hung, named):
                write(line, style)
        if (more := len(one["hung"]) - PROBLEMS_SHOWN) > 0:
            write(f"  hung    {more:,} more: --json lists them")
        for line, style in _stuck_in_words(one, named):
            write(line, style)
        for signal in one.get("unreceived_signals", [])[:PROBLEMS_SHOWN]:
            call, age = f"call {signal['seq']} to {signal['session']}", duration(signal["reported_s"])
            write(f"  signal  {signal['name']!r} for {call} was dropped {age} ago, because {signal['reason']}", "yellow")
        if (more := len(one.get("unreceived_signals", ())) - PROBLEMS_SHOWN) > 0:
            write(f"  signal  {more:,} more: --json lists them")
        for line, style in counts_in_words(one["group"], one["failed"], named) if "failed" in one else ():
            write(line, style)


def _stuck_in_words(status: GroupStatus, named: Sequence[object]) -> Lines:
    """Describe the failing, retrying, parked and paused sessions. Of those with the same error, only one is shown in full."""
    group, lines = status["group"], Lines()
    retry = f"; `{shell_command_line('handlers', 'retry', *named, group, '--all')}` retries all"
    failing = _alike(status.get("failing", ()), lambda one: [(it["name"], it["error"].split(":")[0]) for it in one["steps"]])
    for first, *others in failing[:PROBLEMS_SHOWN]:
        lines += _failing_in_words(command_names(status, first["session"]), first, named) + _others_in_words(others, retry)
    parked = _alike(status["parked"], lambda one: [one["status"], one.get("needs_choice"), *_error_of(one["reason"])])
    for one, *more in parked[:PROBLEMS_SHOWN]:
        is_retried = one["status"] != CallStatus.PAUSED and "needs_choice" not in one
        lines += _parked_in_words(command_names(status, one["session"]), one, named)
        lines += _others_in_words(more, retry if is_retried else "")
    left_out: list[Sequence[FailingSession | ParkedSession]] = [*failing[PROBLEMS_SHOWN:], *parked[PROBLEMS_SHOWN:]]
    counts = Counter(session["status"] for alike in left_out for session in alike)
    return lines + [
        (f"  {word:7} {count:,} more, with other errors: --json lists them", None) for word, count in counts.items()
    ]


def _alike[T](sessions: Iterable[T], kind_of: Callable[[T], list[object]]) -> list[list[T]]:
    kinds: dict[tuple[object, ...], list[T]] = {}
    for one in sessions:
        kinds.setdefault((*kind_of(one),), []).append(one)
    return sorted(kinds.values(), key=len, reverse=True)


def _error_of(reason: str) -> list[str]:
    """Return a traceback's frames and classes. Its message is left out, because that often names the session's own data."""
    return _TRACEBACK_PLACES.findall(reason) if 'File "' in reason else [reason]


def _others_in_words(others: Sequence[FailingSession | ParkedSession], advice: str) -> Lines:
    if not others:
        return []
    names = ", ".join(one["session"] for one in others[:NAMES_SHOWN]) + (", …" if others[NAMES_SHOWN:] else "")
    count = f"{len(others):,} more {'is' if len(others) == 1 else 'are'}"
    return [(f"          {count} {others[0]['status']} in the same way: {names}{advice}", "yellow")]


def _behind_in_words(behind: BacklogStatus) -> str:
    if not behind["messages"]:
        return "nothing" if behind["exact"] else "unknown: too much was stored since the last checkpoint"
    timers = behind.get("timers", 0)
    counts = {"message": behind["messages"] - timers, "overdue timer": timers}
    work = " and ".join(counted(count, noun) for noun, count in counts.items() if count)
    much = f"{work} in {counted(behind['sessions'], 'session')}"
    oldest = f"; the oldest has waited for {duration(behind['oldest_s'])}, in {behind['oldest']!r}" if behind["oldest"] else ""
    return f"{'' if behind['exact'] else 'at least '}{much}{oldest}"


def _event_in_words(one: HungSession | ParkedSession | FailingSession) -> str:
    return f" at timer {one['timer']!r}" if one["timer"] else f" at message {one['seq']}" if one["seq"] else ""


def _hung_in_words(names: Sequence[str], hung: HungSession, named: Sequence[object]) -> Lines:
    skip, pause = (shell_command_line("handlers", what, *named, names=names) for what in ("skip", "pause"))
    heading = f"  hung    {hung['session']}{_event_in_words(hung)}: its call has been"
    since = f"{hung['worker']} for {duration(hung['for_s'])}, with {counted(hung['waiting'], 'message')} waiting"
    if hung.get("blocks_worker"):
        advice = f"if it does not end, `{pause}` and restart the worker; then `unpause` or `skip` the session"
        return [(f"{heading} blocking {since}", "red"), (f"          {advice}", None)]
    return [
        (f"{heading} running without progress on {since}", "yellow"),
        (f"          if that is too long, `{skip}`; or `{pause}`", None),
    ]


def _failing_in_words(names: Sequence[str], failing: FailingSession, named: Sequence[object]) -> Lines:
    session = failing["session"]
    since = f"for {duration(failing['for_s'])}, with {counted(failing['waiting'], 'message')} waiting"
    lines: Lines = [(f"  {failing['status']} {session}{_event_in_words(failing)}, {since}", "yellow")]
    for step in failing["steps"]:
        when = f"is in {duration(step['retry_in_s'])}" if step["retry_in_s"] else "is due or running"
        lines.append((f"          step {step['name']!r} has failed in attempt {step['attempts']}; the next {when}", None))
        lines += [(f"          | {line}", "dim") for line in step["error"].split("\n")]
    if failing["steps_more"]:
        lines.append((f"          and {counted(failing['steps_more'], 'other step')}", None))
    retry, skip = (shell_command_line("handlers", what, *named, names=names) for what in ("retry", "skip"))
    return [*lines, (f"          to try now, `{retry}`; or `{skip}`", None)]


def _parked_in_words(names: Sequence[str], parked: ParkedSession, named: Sequence[object]) -> Lines:
    session = parked["session"]
    since = f"for {duration(parked['for_s'])}, with {counted(parked['waiting'], 'message')} waiting"
    retry, skip, unpause = (shell_command_line("handlers", what, *named, names=names) for what in ("retry", "skip", "unpause"))
    reason = [(f"          | {line}", "dim") for line in parked["reason"].split("\n")]
    if parked["status"] == CallStatus.PAUSED:
        return [(f"  paused  {session} {since}: `{unpause}`", "yellow"), *reason]
    at = _event_in_words(parked)
    if parked["status"] == CallStatus.PARKED:
        remedy = f"choose {choices_in_words(names, named)}" if "needs_choice" in parked else f"fix it, then `{retry}`"
        return [(f"  parked  {session}{at}, {since}", "red"), *reason, (f"          {remedy}; or `{skip}`", None)]
    when = f"is in {duration(parked['retry_in_s'])}" if parked["retry_in_s"] else "is due or running"
    heading = f"  {parked['status']:7} {session}{at}, {since}; attempt {parked['attempts'] + 1} {when}"
    return [(heading, "yellow"), *reason, (f"          to try now, `{retry}`; or `{skip}`", None)]


SESSIONS_SHOWN_MAX: Final = 5


def check_in_words(group: str, report: CheckReport, arguments: Sequence[object]) -> list[str]:
    """Describe each reason with its first call. `arguments` are those that repeat the command."""
    parking = sum(len(one.calls) for one in report.reasons)
    accepted = f", {report.accepted:,} accepted" if report.accepted else ""
    lines = [f"{group}: {counted(report.tried, 'unfinished call')} tried{accepted}, {parking or 'none'} would park"]
    lines += _patches_in_words(report.patched)
    for one in report.reasons[:PROBLEMS_SHOWN]:
        lines += ["", f"reason {one.id}, {counted(len(one.calls), 'call')}: {one.text}", f"  {_first_of(one.calls)}"]
        lines += [f"  | {line}" for line in next(iter(one.calls.values())).split("\n")]
        accept = shell_command_line("handlers", "check", *arguments, "--anyway", one.id)
        lines.append(f"  change the code, or accept this with `{accept}`" if one.needs_choice else "  change the code")
    if rest := report.reasons[PROBLEMS_SHOWN:]:
        lines += ["", f"{counted(len(rest), 'more reason')}: --json lists them"]
    return lines


def _patches_in_words(patched: Mapping[str, Mapping[str, bool]]) -> list[str]:
    """Name the patches whose old branches are needed, and then the others."""
    needing = {name: [session for session, answer in answers.items() if not answer] for name, answers in patched.items()}
    needed = [(name, sessions) for name, sessions in needing.items() if sessions]
    lines = [
        f"patch {name!r}: keep its old branch for {counted(len(sessions), 'call')}: {_first_of(sessions)}"
        for name, sessions in needed[:PROBLEMS_SHOWN]
    ]
    if rest := needed[PROBLEMS_SHOWN:]:
        return [*lines, f"keep the old branches of {len(rest):,} more: --json lists them"]
    if unneeded := [repr(name) for name, sessions in needing.items() if not sessions]:
        return [*lines, f"no call needs the old branch of {_first_of(unneeded)}, or of any patch that is not named here"]
    return [*lines, "no call needs the old branch of any other patch"] if needed else []


def _first_of(names: Collection[str]) -> str:
    more = f" and {len(names) - SESSIONS_SHOWN_MAX:,} more" if len(names) > SESSIONS_SHOWN_MAX else ""
    return ", ".join(islice(names, SESSIONS_SHOWN_MAX)) + more
