"""`trilogue handlers …`: run an app, show its status, and manage its actors and sessions."""

import contextlib
import os
import sys
from collections.abc import Sequence
from typing import Annotated, Final

import typer

from trilogue.actors.protocol.errors import UsageError, counted
from trilogue.actors.runtime.process import rare_collections
from trilogue.cli.commands import failed_calls, handlers_text, retrying
from trilogue.cli.commands.options import Address, Commands, Data, Json, Yes, flag, named_by, option
from trilogue.cli.commands.output import PROBLEMS_SHOWN, end_with, print_lines
from trilogue.cli.commands.retrying import AppOrActor, RetryCommand, app_and_sessions
from trilogue.cli.operations import handler_groups, user_code
from trilogue.client.connection.queries import SEQ_MAX
from trilogue.cluster.app import start_workers
from trilogue.cluster.health.groups import problems_of_group
from trilogue.cluster.health.kinds import passes, worst_first
from trilogue.cluster.on_ray.worker_homes import join_system
from trilogue.cluster.running.locate import check_system_responds, locate
from trilogue.cluster.terminal import reporting_interruption, run, shell_command_line, write_lines
from trilogue.commits.calls.continuations import Choice, choice_of
from trilogue.durable.management import operator_commands
from trilogue.durable.management.resuming import Included
from trilogue.durable.management.unfinished_calls import FAILED

app = Commands(help="Run an app, show its status, and manage its actors and sessions.", no_args_is_help=True)

GroupName = Annotated[str, typer.Argument(metavar="APP", help="The app's name.")]
Target = Annotated[str, typer.Argument(metavar="MODULE:APP", help="shop:app is the App named `app` in shop.py.")]
Sessions = Annotated[
    list[str] | None, typer.Argument(metavar="SESSION…", help="More actors or, after an app, the sessions of its handlers.")
]
AllEligible = Annotated[bool, typer.Option("--all", help="All of the app's eligible sessions (not for `pause`).")]
ORDERS: Final[dict[operator_commands.Order, tuple[str, str, str]]] = {
    "retry": (
        "Make the next attempt now, for a parked or retrying session or a failing step. A suspended call is replayed.\n\n"
        "With `--status failed` or --seq, resume failed calls instead. The command counts them and asks first. "
        "Exit code 1: a call could not be resumed.\n\n"
        "If --all is combined with --anyway or --afresh, only the parked calls that need such a choice are shown and retried.",
        "is being retried",
        "is not parked",
    ),
    "skip": (
        "Skip the failed, hung or suspended event of each session, and continue.",
        "has skipped the event",
        "is not parked",
    ),
    "pause": ("Stop handling these sessions until `unpause`. Messages are still stored.", "is paused", "is already waiting"),
    "resume": (
        "Let paused sessions continue. An actor that an import has paused runs its imported calls again, with their steps.",
        "is unpaused",
        "is not paused",
    ),
}
"""For each command: its help text, its output for a changed session, and its output for an unchanged session."""


@app.command("run", help="Run the workers of an app until Ctrl-C, or until they are stopped or replaced.")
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
    user_code.print_handler_logs()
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
    help="Show each app's backlog, its hung, failing and parked sessions, and its failed calls. "
    "Exit code 1: a session is parked or retrying, "
    "an app has no worker, or its workers have different patterns."
)
def status(
    group: Annotated[str | None, typer.Argument(metavar="[ACTOR|APP]", help="Only this app, or this actor's app.")] = None,
    address: Address = None,
    data: Data = None,
    json: Json = False,
) -> None:
    group = group and app_and_sessions(group, None, address, data)[0]
    with reporting_interruption("querying the handlers' status"):
        system = locate(address, data)
        groups = run(handler_groups.status(system, group))
        of_system = run(handler_groups.problems_seen_by_actors(system))
    named = named_by(address, data)
    of_system = [one for one in of_system if group in (None, one.subject)]
    problems = worst_first([*of_system, *(problem for one in groups for problem in problems_of_group(one, named))])
    listed, ok = [one.as_json() for one in problems], passes("handlers status", problems)
    end_with({"groups": groups, "problems": listed}, json, lambda _: handlers_text.print_groups(groups, named, problems), ok)


def _add_order(name: str, what: operator_commands.Order) -> None:
    @app.command(name, help=ORDERS[what][0])
    def order(
        group: AppOrActor,
        sessions: Sessions = None,
        everything: AllEligible = False,
        address: Address = None,
        data: Data = None,
        json: Json = False,
    ) -> None:
        group, sessions = app_and_sessions(group, sessions, address, data)
        done = _order(what, group, sessions, everything, address, data)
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
    if unchanged := [session for session, is_changed in done.items() if not is_changed]:
        with reporting_interruption("looking for failed calls"):
            failed = run(handler_groups.having_failures(locate(address, data), group, unchanged[:PROBLEMS_SHOWN]))
        for session in failed:
            words = "handlers", "retry", *named_by(address, data), "--status", "failed"
            chosen = [] if choice is None else [f"--{choice.name.lower()}"]
            command = shell_command_line(*words, *chosen, names=[session])
            print_lines(f"{session} has failed calls: to resume them, run `{command}`", stderr=True)


def _order(
    what: operator_commands.Order, group: str, sessions: Sequence[str], everything: bool, address: Address, data: Data
) -> dict[str, bool]:
    if bool(sessions) == everything or (everything and what == "pause"):
        raise UsageError("name the sessions" + ("" if what == "pause" else ", or pass --all"))
    state = "see `trilogue handlers status`, and repeat the command for any session that is behind"
    with reporting_interruption("changing the sessions", state):
        return run(handler_groups.order(locate(address, data), group, sessions, what))


def _changes_in_words(done: dict[str, bool], changed: str, same: str) -> list[str]:
    lines = [f"{session} {changed if is_changed else same}" for session, is_changed in done.items()]
    return lines or ["no session is eligible"]


@app.command(help=ORDERS["retry"][0])
def retry(
    group: AppOrActor,
    sessions: Sessions = None,
    everything: AllEligible = False,
    status: Annotated[
        str | None, option("STATUS", "With failed: resume the failed calls of the named actors, or of the app.", "--status")
    ] = None,
    seq: Annotated[
        int | None, option("SEQ", "Resume this failed or parked call. Name exactly one actor.", min=1, max=SEQ_MAX)
    ] = None,
    class_name: failed_calls.ClassName = None,
    method: failed_calls.Method = None,
    error_type: failed_calls.ErrorType = None,
    since: failed_calls.Since = None,
    until: failed_calls.Until = None,
    include_closed: Annotated[bool, flag("Also resume closed calls, such as cancelled ones.", "--include-closed")] = False,
    include_refusals: Annotated[bool, flag("Also resume refusals. --error-type implies this.", "--include-refusals")] = False,
    anyway: Annotated[bool, flag("Let each call continue, although its recorded past may no longer hold.", "--anyway")] = False,
    afresh: Annotated[bool, flag("Run each call from its first line under a new key. Its steps repeat.", "--afresh")] = False,
    yes: Yes = False,
    address: Address = None,
    data: Data = None,
    json: Json = False,
) -> None:
    group, sessions = app_and_sessions(group, sessions, address, data)
    selection = failed_calls.CallOptions(class_name, method, error_type, since, until)
    if status not in (None, FAILED):
        raise UsageError(f"--status {status!r:.100}: only failed selects calls here; omit it to retry parked sessions")
    if seq is not None and (len(sessions) != 1 or everything or selection.options()):
        raise UsageError("--seq names one call: give exactly one actor, such as Order/4, and no other selection")
    failed_calls.need_failed_status([*selection.options()], status)
    flags = {"--include-closed": include_closed, "--include-refusals": include_refusals}
    failed_calls.need_failed_status([name for name, is_given in flags.items() if is_given and seq is None], status)
    if sessions and everything:
        raise UsageError("name the sessions, or pass --all")
    choice = choice_of(anyway=anyway, afresh=afresh)
    is_of_parked = status is None and seq is None
    if is_of_parked and (choice is None or not (sessions or everything)):
        changed = _order("retry", group, sessions, everything, address, data)
        if not json:
            _point_to_failed_calls(group, changed, address, data)
        end_with({"group": group, "changed": changed}, json, _changes_in_words(changed, *ORDERS["retry"][1:]))
    command = RetryCommand(locate(address, data), group, choice, failed_calls.Confirmation(is_given=yes, is_quiet=json))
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
        failed_calls.resumed_in_words(done.resumed, done.refused, done.left_out),
        not done.refused,
    )


@app.command(help=ORDERS["skip"][0])
def skip(
    group: AppOrActor,
    sessions: Sessions = None,
    everything: AllEligible = False,
    stops: Annotated[bool, typer.Option("--stop", help="Stop the call instead, so that it can compensate.")] = False,
    address: Address = None,
    data: Data = None,
    json: Json = False,
) -> None:
    group, sessions = app_and_sessions(group, sessions, address, data)
    if not stops:
        done = _order("skip", group, sessions, everything, address, data)
    elif everything or not sessions:
        raise UsageError("name the sessions whose calls to stop")
    else:
        with reporting_interruption("stopping the calls", "`trilogue timeline` shows which of them are stopped"):
            done = run(handler_groups.stop_calls(locate(address, data), group, sessions))
    words = ("has had its call stopped", "has no unfinished call") if stops else ORDERS["skip"][1:]
    end_with({"group": group, "changed": done}, json, _changes_in_words(done, *words))


_add_order("pause", "pause")
_add_order("unpause", "resume")
app.command(help=retrying.DISCARD_HELP)(retrying.discard)


@app.command(hidden=True, add_help_option=False, context_settings={"ignore_unknown_options": True, "allow_extra_args": True})
def resume() -> None:
    """Name the right command, because "resume" may mean either of two."""
    raise UsageError(
        "there is no command `handlers resume`, so nothing was changed: `trilogue handlers unpause` ends a pause, "
        "and `trilogue handlers retry --status failed` resumes failed calls"
    )


@app.command(help="Stop the app's workers on all machines after their pending commits. States and timers are kept.")
def stop(group: GroupName, address: Address = None, data: Data = None, json: Json = False) -> None:
    with reporting_interruption("stopping the workers", "repeat the command to continue"):
        stopped = handler_groups.stop(locate(address, data), group)
    if not json:
        _warn_if_remembered(group, address, data)
    summary = f"{group}: {counted(len(stopped), 'worker')} stopped" if stopped else f"{group} has no worker"
    end_with({"group": group, "stopped": stopped}, json, summary)


@app.command(
    help="Delete the states and timers of a stopped app.\n\nIts messages are kept, so a later app with the same classes or "
    'patterns needs `begin`. "now" skips those messages. "first" or a time runs them again, with their steps and sends.'
)
def remove(group: GroupName, address: Address = None, data: Data = None, json: Json = False) -> None:
    warning = (
        f"once {group} is removed, an app with its classes or patterns must say what becomes of their stored calls and "
        'messages: begin="now" skips them, and begin="first" runs them again, with their steps and sends'
    )
    if not json:  # A script may parse both streams as one.
        print_lines(f"warning: {warning}", stderr=True)
    with reporting_interruption("deleting the states", "some states are deleted: repeat the command before the app starts"):
        sessions = run(handler_groups.remove(locate(address, data), group))
    if not json:
        _warn_if_remembered(group, address, data)
    summary = f"{group} is removed, with the states of {counted(sessions, 'session')}"
    end_with({"group": group, "sessions": sessions, "warnings": [warning]}, json, summary)


@app.command(
    help="Before a deploy, try the app's code on all unfinished calls, and list the reasons why any would be parked. "
    "No step runs, and nothing is stored or sent. Exit code 1: a call would be parked."
)
def check(
    target: Target,
    anyway: Annotated[
        list[str] | None, option("REASON", "Let all calls with this reason continue. Repeat it for several.", "--anyway")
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
    lines = handlers_text.check_in_words(group.name, report, (*named_by(address, data), target))
    end_with({"group": group.name, **report._asdict(), "reasons": reasons}, json, lines, not reasons)


@app.command(
    help="Replace states by replaying their messages through the app's code. Nothing is sent again and no step runs, but "
    "side effects outside of steps are repeated. Exit code 1: a session cannot be replayed, and keeps its state."
)
def rebuild(
    target: Target,
    what: Annotated[list[str] | None, typer.Argument(metavar="WHAT…", help="Classes, actors, patterns or sessions.")] = None,
    everything: Annotated[bool, typer.Option("--all", help="All actor classes and patterns of the app.")] = False,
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
