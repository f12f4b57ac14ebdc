"""`trilogue handlers …`: run a group of handlers, show its status, and manage its sessions."""

from __future__ import annotations

import contextlib
import os
import sys
from collections.abc import Sequence
from typing import Annotated, Final

import typer

from trilogue.actors.protocol.errors import UsageError, counted
from trilogue.actors.runtime.process import rare_collections
from trilogue.cli.commands.check_text import check_in_words
from trilogue.cli.commands.declaring import Commands
from trilogue.cli.commands.failures import discarding
from trilogue.cli.commands.failures.failed_calls import (
    CallOptions,
    Confirmation,
    ErrorType,
    Method,
    Since,
    Until,
    counts_in_words,
    need_failed_status,
    resumed_in_words,
)
from trilogue.cli.commands.failures.retrying import RetryCommand
from trilogue.cli.commands.options import Address, Data, Json, flag, named_by, option
from trilogue.cli.commands.output import PROBLEMS_SHOWN, end_with, print_lines
from trilogue.cli.console import OutputConsole
from trilogue.cli.operations import handler_groups, resuming
from trilogue.cli.operations.user_code import print_handler_logs
from trilogue.client.calls.choices import Choice, choice_of
from trilogue.client.connection.queries import SEQ_MAX
from trilogue.cluster.app import start_workers
from trilogue.cluster.health import kinds
from trilogue.cluster.health.groups import choices_in_words, limit_in_words, problems_of_group
from trilogue.cluster.health.kinds import HealthProblem, passes, worst_first
from trilogue.cluster.on_ray.worker_homes import join_system
from trilogue.cluster.running.locate import check_system_responds, locate
from trilogue.cluster.terminal import duration, reporting_interruption, run, shell_command_line, write_lines
from trilogue.durable.management import operator_commands
from trilogue.durable.management.backlog import BacklogStatus
from trilogue.durable.management.failing_calls import FailingSession
from trilogue.durable.management.failures.resuming import Included
from trilogue.durable.management.group_status import GroupStatus, HungSession, ParkedSession
from trilogue.durable.management.statuses import CallStatus
from trilogue.durable.management.unfinished_calls import FAILED

app = Commands(help="Run a group of handlers, show its status, and manage its sessions.", no_args_is_help=True)

GroupName = Annotated[str, typer.Argument(metavar="GROUP", help="The name of the group's App.")]
Target = Annotated[str, typer.Argument(metavar="MODULE:APP", help="shop:app is the App named `app` in shop.py.")]
Sessions = Annotated[list[str] | None, typer.Argument(metavar="SESSION…", help="The sessions' ids.")]
AllEligible = Annotated[bool, typer.Option("--all", help="All eligible sessions (not for `pause`).")]
ORDERS: Final[dict[operator_commands.Order, tuple[str, str, str]]] = {
    "retry": (
        "Retry parked or retrying sessions and failing steps now, or replay suspended calls. "
        "With `--status failed` or --seq, resume failed calls instead, after a count and a confirmation. "
        "With --anyway or --afresh, --all shows the parked calls that ask for a choice, and retries only those. "
        "Exit code 1: a call could not be resumed.",
        "is being retried",
        "is not parked",
    ),
    "skip": ("Skip the failed, hung or suspended event of each session, and continue.", "has resumed", "is not parked"),
    "pause": ("Stop handling these sessions until `resume`. Messages are still stored.", "is paused", "is already waiting"),
    "resume": (
        "Resume paused sessions. An actor that an import has paused runs its imported calls again, with their steps.",
        "has resumed",
        "is not paused",
    ),
}
"""For each command: its help text, its output for a changed session, and its output for an unchanged session."""
_SHOWN_IN_DETAIL: Final = (
    *(kinds.NO_WORKER, kinds.APP_STOPPED, kinds.PATTERNS_DIFFER, kinds.WORKER_WARNING, kinds.CALLS_FAILED),
    *(kinds.WORKER_BLOCKED, kinds.CALL_HUNG, kinds.STEP_FAILING, kinds.SESSIONS_PARKED, kinds.SIGNALS_UNRECEIVED),
)
"""The problems for which `status` has lines of its own."""


@app.command("run", help="Run the handlers of an App until Ctrl-C, or until they are stopped or replaced.")
def run_group(
    target: Target,
    workers: Annotated[int, typer.Option(metavar="N", help="Number of Ray actors; 0 runs in this process.")] = 0,
    address: Address = None,
    data: Data = None,
) -> None:
    system = locate(address, data)
    system.trust.need_all_rights("run handlers")
    if workers:  # A worker in this process waits for the system instead.
        run(check_system_responds(system))
    sys.path.insert(0, os.getcwd())
    if workers > 0:
        join_system(system)  # Connect to the system's Ray cluster before the user's module can import Ray.
    group = handler_groups.load_group(target)
    print_handler_logs()
    with (
        reporting_interruption(f"running {group.name}", "its workers have stopped"),
        start_workers(group, system, workers, {}, waits=True) as running,
        rare_collections(),
    ):
        where = f"in {counted(workers, 'Ray actor')}" if workers else "in this process"
        write_lines(f"{group.name} handles {', '.join(group.patterns)} {where}; Ctrl-C stops it")
        running.wait()
    write_lines(f"{group.name} was stopped, or other workers have replaced these")


@app.command(
    help="Show each group's backlog, its hung, failing and parked sessions, and its failed calls. "
    "Exit code 1: a session is parked or retrying, "
    "a group has no worker, or its workers have different patterns."
)
def status(
    group: Annotated[str | None, typer.Argument(metavar="[GROUP]", help="Only this group.")] = None,
    address: Address = None,
    data: Data = None,
    json: Json = False,
) -> None:
    with reporting_interruption("querying the handlers' status"):
        system = locate(address, data)
        groups = run(handler_groups.status(system, group))
        of_system = run(handler_groups.problems_seen_by_actors(system))
    named = named_by(address, data)
    of_system = [one for one in of_system if group in (None, one.subject)]
    problems = worst_first([*of_system, *(problem for one in groups for problem in problems_of_group(one, named))])
    listed, ok = [one.as_json() for one in problems], passes("handlers status", problems)
    end_with({"groups": groups, "problems": listed}, json, lambda _: _print_groups(groups, named, problems), ok)


def _add_order(what: operator_commands.Order) -> None:
    @app.command(what, help=ORDERS[what][0])
    def order(
        group: GroupName,
        sessions: Sessions = None,
        everything: AllEligible = False,
        address: Address = None,
        data: Data = None,
        json: Json = False,
    ) -> None:
        done = _order(what, group, sessions or (), everything, address, data)
        if what == "resume" and not json:
            _point_to_failed_calls(group, done, address, data)
        end_with({"group": group, "changed": done}, json, _changes_in_words(done, *ORDERS[what][1:]))


def _warn_if_remembered(group: str, address: Address, data: Data) -> None:
    from trilogue.cli.operations.remembered_apps import remembered_as

    directory = locate(address, data).data
    if (remembered := remembered_as(directory, group)) is not None:
        forget = shell_command_line("up", "--data", directory, "--forget-app", group)
        print_lines(f"warning: the next `trilogue up` starts {remembered.target} again: `{forget}` prevents that", stderr=True)


def _point_to_failed_calls(
    group: str, done: dict[str, bool], address: Address, data: Data, choice: Choice | None = None
) -> None:
    """An operator who has retried or resumed an actor in vain may have meant its failed calls."""
    if unchanged := [session for session, is_changed in done.items() if not is_changed]:
        with reporting_interruption("looking for failed calls"):
            failed = run(resuming.having_failures(locate(address, data), group, unchanged[:PROBLEMS_SHOWN]))
        for session in failed:
            words = "handlers", "retry", *named_by(address, data), "--status", "failed"
            chosen = [] if choice is None else [f"--{choice.name.lower()}"]
            command = shell_command_line(*words, *chosen, names=(group, session))
            print_lines(f"{session} has failed calls: to resume them, run `{command}`", stderr=True)


def _order(
    what: operator_commands.Order, group: str, sessions: Sequence[str], everything: bool, address: Address, data: Data
) -> dict[str, bool]:
    if bool(sessions) == everything or (everything and what == "pause"):
        raise UsageError("name the sessions" + ("" if what == "pause" else ", or pass --all"))
    with reporting_interruption(
        "changing the sessions", "see `trilogue handlers status`, and repeat the command for any session that is behind"
    ):
        return run(handler_groups.order(locate(address, data), group, sessions, what))


def _changes_in_words(done: dict[str, bool], changed: str, same: str) -> list[str]:
    return [f"{session} {changed if is_changed else same}" for session, is_changed in done.items()] or [
        "no session is eligible"
    ]


@app.command(help=ORDERS["retry"][0])
def retry(
    group: GroupName,
    sessions: Sessions = None,
    everything: AllEligible = False,
    status: Annotated[
        str | None, option("STATUS", "With failed: resume the failed calls of the sessions, or of all actors.", "--status")
    ] = None,
    seq: Annotated[
        int | None, option("SEQ", "Resume this failed or parked call of the one session.", min=1, max=SEQ_MAX)
    ] = None,
    class_name: Annotated[str | None, option("CLASS", "Only failed calls of this class.", "--class")] = None,
    method: Method = None,
    error_type: ErrorType = None,
    since: Since = None,
    until: Until = None,
    include_closed: Annotated[bool, flag("Also resume failed calls that are closed.", "--include-closed")] = False,
    include_refusals: Annotated[bool, flag("Also resume refusals, as --error-type does.", "--include-refusals")] = False,
    anyway: Annotated[bool, flag("Let each call go on, although its recorded past may no longer hold.", "--anyway")] = False,
    afresh: Annotated[bool, flag("Run each call from its first line under a new key. Its steps repeat.", "--afresh")] = False,
    yes: Annotated[bool, flag("Skip the confirmation prompt.", "--yes")] = False,
    address: Address = None,
    data: Data = None,
    json: Json = False,
) -> None:
    selection, sessions = CallOptions(class_name, method, error_type, since, until), sessions or []
    if status not in (None, FAILED):
        raise UsageError(f"--status {status!r:.100}: only failed selects calls here; omit it to retry parked sessions")
    if seq is not None and (len(sessions) != 1 or everything or selection.options()):
        raise UsageError("--seq names one call: give exactly one session, and no other selection")
    need_failed_status([*selection.options()], status)
    flags = {"--include-closed": include_closed, "--include-refusals": include_refusals}
    need_failed_status([name for name, is_given in flags.items() if is_given and seq is None], status)
    if sessions and everything:
        raise UsageError("name the sessions, or pass --all")
    choice = choice_of(anyway=anyway, afresh=afresh)
    is_of_parked = status is None and seq is None
    if is_of_parked and (choice is None or not (sessions or everything)):
        changed = _order("retry", group, sessions, everything, address, data)
        if not json:
            _point_to_failed_calls(group, changed, address, data)
        end_with({"group": group, "changed": changed}, json, _changes_in_words(changed, *ORDERS["retry"][1:]))
    command = RetryCommand(locate(address, data), group, choice, Confirmation(is_given=yes, is_quiet=json))
    command.system.trust.need_all_rights("resume calls")
    parked = None if seq is None else command.parked_call(sessions[0], seq)
    if is_of_parked and choice is not None:
        parked = command.undecided_calls(choice) if everything else dict.fromkeys(sessions)
    if parked is not None:
        changed, refused = command.retry(parked)
        if not json:
            _point_to_failed_calls(group, changed, address, data, choice)
        lines = _changes_in_words(changed, *ORDERS["retry"][1:]) if changed or not refused else []
        lines += [one["reason"] for one in refused]
        end_with({"group": group, "changed": changed, "refused": refused}, json, lines, not refused)
    included = Included(include_closed, include_refusals or error_type is not None)
    done = command.resume_selected(sessions, selection, included) if seq is None else command.resume_one(sessions[0], seq)
    end_with(
        {
            "group": group,
            "kinds": done.kinds,
            "made_by_actors": done.made_by_actors,
            "resumed": done.resumed,
            "refused": done.refused,
            "left_out": done.left_out,
        },
        json,
        resumed_in_words(done.resumed, done.refused, done.left_out),
        not done.refused,
    )


@app.command(help=ORDERS["skip"][0])
def skip(
    group: GroupName,
    sessions: Sessions = None,
    everything: AllEligible = False,
    stops: Annotated[bool, typer.Option("--stop", help="Stop the call instead, so that it can compensate.")] = False,
    address: Address = None,
    data: Data = None,
    json: Json = False,
) -> None:
    if not stops:
        done = _order("skip", group, sessions or (), everything, address, data)
    elif everything or not sessions:
        raise UsageError("name the sessions whose calls to stop")
    else:
        with reporting_interruption("stopping the calls", "`trilogue timeline` shows which of them are stopped"):
            done = run(handler_groups.stop_calls(locate(address, data), group, sessions))
    words = ("has had its call stopped", "has no unfinished call") if stops else ORDERS["skip"][1:]
    end_with({"group": group, "changed": done}, json, _changes_in_words(done, *words))


_add_order("pause")
_add_order("resume")
app.command(help=discarding.HELP)(discarding.discard)


@app.command(help="Stop the group's workers on all machines after their pending commits. States and timers are kept.")
def stop(group: GroupName, address: Address = None, data: Data = None, json: Json = False) -> None:
    with reporting_interruption("stopping the workers", "repeat the command to continue"):
        stopped = handler_groups.stop(locate(address, data), group)
    if not json:
        _warn_if_remembered(group, address, data)
    summary = f"{group}: {counted(len(stopped), 'worker')} stopped" if stopped else f"{group} has no worker"
    end_with({"group": group, "stopped": stopped}, json, summary)


@app.command(
    help="Delete the states and timers of a stopped group. Messages are kept, so the next app with its classes or patterns "
    'needs begin="now" to skip them, or begin="first" to run them again, with their steps and sends.'
)
def remove(group: GroupName, address: Address = None, data: Data = None, json: Json = False) -> None:
    warning = (
        f"once {group} is removed, an app with its classes or patterns must say what becomes of their stored calls and "
        'messages: begin="now" skips them, and begin="first" runs them again, with their steps and sends'
    )
    if not json:  # A script may parse both streams as one.
        print_lines(f"warning: {warning}", stderr=True)
    with reporting_interruption("deleting the states", "some states are deleted: repeat the command before the group starts"):
        sessions = run(handler_groups.remove(locate(address, data), group))
    if not json:
        _warn_if_remembered(group, address, data)
    summary = f"{group} is removed, with the states of {counted(sessions, 'session')}"
    end_with({"group": group, "sessions": sessions, "warnings": [warning]}, json, summary)


@app.command(
    help="Before a deploy, try the App's code on all unfinished calls, and group those that would park by their reason. "
    "No step runs, and nothing is stored or sent. Exit code 1: a call would park."
)
def check(
    target: Target,
    anyway: Annotated[
        list[str] | None, option("REASON", "Let all calls with this reason go on. Repeat it for several.", "--anyway")
    ] = None,
    address: Address = None,
    data: Data = None,
    json: Json = False,
) -> None:
    system = locate(address, data)
    sys.path.insert(0, os.getcwd())
    with contextlib.redirect_stdout(sys.stderr):  # What the user's code prints must not get into the report.
        group = handler_groups.load_group(target)
        with reporting_interruption("trying the calls", "the command is safe to repeat"):
            report = run(handler_groups.check(system, group, anyway or ()))
    reasons = [one._asdict() for one in report.reasons]
    lines = check_in_words(group.name, report, (*named_by(address, data), target))
    end_with({"group": group.name, **report._asdict(), "reasons": reasons}, json, lines, not reasons)


@app.command(
    help="Replace states by replaying their messages through the App's code. Nothing is sent again and no step runs, but "
    "side effects outside of steps are repeated. Exit code 1: a session cannot be replayed, and keeps its state."
)
def rebuild(
    target: Target,
    what: Annotated[list[str] | None, typer.Argument(metavar="WHAT…", help="Actor classes, patterns or sessions.")] = None,
    everything: Annotated[bool, typer.Option("--all", help="All actor classes and patterns of the App.")] = False,
    address: Address = None,
    data: Data = None,
    json: Json = False,
) -> None:
    if bool(what) == everything:
        raise UsageError("name the actor classes, patterns or sessions to rebuild, or pass --all")
    system = locate(address, data)
    sys.path.insert(0, os.getcwd())
    group = handler_groups.load_group(target)
    with reporting_interruption("rebuilding the states", "some states may be rebuilt, and the command is safe to repeat"):
        changed, unchanged, refused = report = run(handler_groups.rebuild(system, group, what or ()))
    lines = [f"{group.name}: {counted(changed, 'state')} changed, {unchanged:,} unchanged, {len(refused):,} refused"]
    lines += [f"  {session!r}: {reason}" for session, reason in [*refused.items()][:PROBLEMS_SHOWN]]
    if len(refused) > PROBLEMS_SHOWN:
        lines.append(f"  {len(refused) - PROBLEMS_SHOWN:,} more: --json lists them")
    end_with({"group": group.name, **report._asdict()}, json, lines, not refused)


def _print_groups(groups: Sequence[GroupStatus], named: Sequence[object], problems: Sequence[HealthProblem] = ()) -> None:
    write = OutputConsole().write_line
    if not groups:
        write("no group of handlers has run here: start one with `trilogue handlers run MODULE:APP`")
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
            for line, style in _hung_in_words(one["group"], hung, named):
                write(line, style)
        if (more := len(one["hung"]) - PROBLEMS_SHOWN) > 0:
            write(f"  hung    {more:,} more: --json lists them")
        for failing in one.get("failing", [])[:PROBLEMS_SHOWN]:
            for line, style in _failing_in_words(one["group"], failing, named):
                write(line, style)
        if (more := len(one.get("failing", ())) - PROBLEMS_SHOWN) > 0:
            write(f"  failing {more:,} more: --json lists them")
        for parked in one["parked"][:PROBLEMS_SHOWN]:
            for line, style in _parked_in_words(one["group"], parked, named):
                write(line, style)
        if (more := len(one["parked"]) - PROBLEMS_SHOWN) > 0:
            retry = shell_command_line("handlers", "retry", *named, one["group"], "--all")
            write(f"  parked  {more:,} more: --json lists them; `{retry}`")
        for signal in one.get("unreceived_signals", [])[:PROBLEMS_SHOWN]:
            call, age = f"call {signal['seq']} to {signal['session']}", duration(signal["reported_s"])
            write(f"  signal  {signal['name']!r} for {call} was dropped {age} ago, because {signal['reason']}", "yellow")
        if (more := len(one.get("unreceived_signals", ())) - PROBLEMS_SHOWN) > 0:
            write(f"  signal  {more:,} more: --json lists them")
        for line, style in counts_in_words(one["group"], one["failed"], named) if "failed" in one else ():
            write(line, style)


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


def _hung_in_words(group: str, hung: HungSession, named: Sequence[object]) -> list[tuple[str, str | None]]:
    skip, pause = (shell_command_line("handlers", what, *named, names=(group, hung["session"])) for what in ("skip", "pause"))
    heading = f"  hung    {hung['session']}{_event_in_words(hung)}: its call has been"
    since = f"{hung['worker']} for {duration(hung['for_s'])}, with {counted(hung['waiting'], 'message')} waiting"
    if hung.get("blocks_worker"):
        advice = f"if it does not end, `{pause}` and restart the worker; then `resume` or `skip` the session"
        return [(f"{heading} blocking {since}", "red"), (f"          {advice}", None)]
    return [
        (f"{heading} running without progress on {since}", "yellow"),
        (f"          if that is too long, `{skip}`; or `{pause}`", None),
    ]


def _failing_in_words(group: str, failing: FailingSession, named: Sequence[object]) -> list[tuple[str, str | None]]:
    session = failing["session"]
    since = f"for {duration(failing['for_s'])}, with {counted(failing['waiting'], 'message')} waiting"
    lines: list[tuple[str, str | None]] = [(f"  {failing['status']} {session}{_event_in_words(failing)}, {since}", "yellow")]
    for step in failing["steps"]:
        when = f"is in {duration(step['retry_in_s'])}" if step["retry_in_s"] else "is due or running"
        lines.append((f"          step {step['name']!r} has failed in attempt {step['attempts']}; the next {when}", None))
        lines += [(f"          | {line}", "dim") for line in step["error"].split("\n")]
    if failing["steps_more"]:
        lines.append((f"          and {counted(failing['steps_more'], 'other step')}", None))
    retry, skip = (shell_command_line("handlers", what, *named, names=(group, session)) for what in ("retry", "skip"))
    return [*lines, (f"          to try now, `{retry}`; or `{skip}`", None)]


def _parked_in_words(group: str, parked: ParkedSession, named: Sequence[object]) -> list[tuple[str, str | None]]:
    session = parked["session"]
    since = f"for {duration(parked['for_s'])}, with {counted(parked['waiting'], 'message')} waiting"
    retry, skip, resume = (
        shell_command_line("handlers", what, *named, names=(group, session)) for what in ("retry", "skip", "resume")
    )
    reason = [(f"          | {line}", "dim") for line in parked["reason"].split("\n")]
    if parked["status"] == CallStatus.PAUSED:
        return [(f"  paused  {session} {since}: `{resume}`", "yellow"), *reason]
    at = _event_in_words(parked)
    if parked["status"] == CallStatus.PARKED:
        remedy = f"choose {choices_in_words(group, session, named)}" if "needs_choice" in parked else f"fix it, then `{retry}`"
        return [(f"  parked  {session}{at}, {since}", "red"), *reason, (f"          {remedy}; or `{skip}`", None)]
    when = f"is in {duration(parked['retry_in_s'])}" if parked["retry_in_s"] else "is due or running"
    heading = f"  {parked['status']:7} {session}{at}, {since}; attempt {parked['attempts'] + 1} {when}"
    return [(heading, "yellow"), *reason, (f"          to try now, `{retry}`; or `{skip}`", None)]
