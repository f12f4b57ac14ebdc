"""`trilogue handlers discard`: count failed calls, ask for confirmation, and remove what is kept of them."""

from typing import Annotated, Final

import typer

from trilogue.actors.protocol.errors import UsageError, counted
from trilogue.cli.commands.app_sessions import AppOrActor, app_and_sessions
from trilogue.cli.commands.failures.failed_calls import Confirmation, ErrorType, Method, Since, Until, kinds_in_words
from trilogue.cli.commands.options import Address, Data, Json, flag, option
from trilogue.cli.commands.output import end_with
from trilogue.cli.operations import resuming
from trilogue.client.connection.queries import SEQ_MAX
from trilogue.cluster.running.locate import locate
from trilogue.cluster.terminal import reporting_interruption, run, size
from trilogue.durable.management.failure_counts import kinds_among
from trilogue.durable.management.unfinished_calls import FAILED, CallQuery

HELP: Final = (
    "Free the space of the failed calls of some actors or of a whole app. They can then no longer be resumed, but their "
    "messages and results stay. The command counts the calls and asks first. It works on a full disk. "
    "Exit code 1: a call was kept, because it was resumed meanwhile."
)


def discard(
    group: AppOrActor,
    sessions: Annotated[list[str] | None, typer.Argument(metavar="ACTOR…", help="More actors of the same app.")] = None,
    seq: Annotated[int | None, option("SEQ", "Only this call. Name exactly one actor.", min=1, max=SEQ_MAX)] = None,
    class_name: Annotated[str | None, option("CLASS", "Only failed calls of this class.", "--class")] = None,
    method: Method = None,
    error_type: ErrorType = None,
    since: Since = None,
    until: Until = None,
    yes: Annotated[bool, flag("Skip the confirmation prompt.", "--yes")] = False,
    address: Address = None,
    data: Data = None,
    json: Json = False,
) -> None:
    group, sessions = app_and_sessions(group, sessions, address, data)
    if seq is not None and len(sessions) != 1:
        raise UsageError("--seq names one call: give exactly one actor, such as Order/4")
    system = locate(address, data)
    system.trust.need_all_rights("discard failed calls")
    query = CallQuery({}, FAILED, method=method, error_type=error_type, since=since, until=until)
    with reporting_interruption("counting the failed calls", "nothing was discarded"):
        listed = run(resuming.select(system, group, sessions, class_name, query, with_settled=True))
        failures = [one for one in listed if seq in (None, one.note.seq)]
        if unmatched := {*sessions} - {one.session for one in failures}:
            raise UsageError(f"no failed call of {min(unmatched)!r} matches, so nothing was discarded")
        if not failures and (class_name or method or error_type):
            raise UsageError("no failed call matches, so nothing was discarded: `trilogue calls --status failed` lists them")
        kinds = [one.kind for one in kinds_among([one for one in failures if not one.is_settled])]
        settled = sum(one.is_settled for one in failures)
        if failures:
            many = counted(len(failures), "failed call")
            lines = [f"{many} to discard, which cannot be resumed afterwards:", *kinds_in_words(kinds)]
            lines += [f"  {counted(settled, 'call')} whose continuation has ended"] if settled else []
            Confirmation(is_given=yes, is_quiet=json).ask(many, lines, None, ("Discard", "discarded"))
    with reporting_interruption("discarding the calls", "some calls may be discarded: repeat the command for the others"):
        spared = run(resuming.discard(system, group, failures)) if failures else []
    count, size_bytes = (
        len(failures) - len(spared),
        sum(one.size_bytes for one in failures) - sum(one.size_bytes for one in spared),
    )
    lines = [f"discarded {counted(count, 'failed call')} with {size(size_bytes)}" if failures else "no failed call matches"]
    lines += [f"{counted(len(spared), 'call')} resumed meanwhile, and kept"] if spared else []
    kept = [{"session": one.session, "seq": one.note.seq or None} for one in spared]
    end_with({"group": group, "kinds": kinds, "discarded": count, "bytes": size_bytes, "kept": kept}, json, lines, not spared)
