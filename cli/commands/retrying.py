"""The steps of `trilogue handlers retry` and `discard`: they count failed calls, ask for confirmation, and then act."""

from collections.abc import Sequence
from typing import Annotated, Any, Final, NamedTuple

import typer

from trilogue.actors.protocol.errors import Unavailable, UsageError, counted
from trilogue.cli.commands import failed_calls
from trilogue.cli.commands.options import Address, Data, Json, Yes, option
from trilogue.cli.commands.output import end_with, print_lines
from trilogue.cli.operations import handler_groups
from trilogue.client.connection.queries import SEQ_MAX
from trilogue.cluster.running.locate import LocatedSystem, locate
from trilogue.cluster.terminal import reporting_interruption, run, size
from trilogue.commits.calls.continuations import Choice
from trilogue.durable.management.failed_calls import OpenFailedCall
from trilogue.durable.management.failure_counts import kinds_among
from trilogue.durable.management.group_status import FailedKind
from trilogue.durable.management.resuming import Included, LeftOutCounts, left_out_counts
from trilogue.durable.management.unfinished_calls import FAILED, CallQuery

AppOrActor = Annotated[str, typer.Argument(metavar="ACTOR|APP", help="An actor such as Order/4, or an app's name.")]


def app_and_sessions(first: str, sessions: list[str] | None, address: Address, data: Data) -> tuple[str, list[str]]:
    """Return the app and the sessions that the words name. No app has a slash in its name."""
    if "/" not in first:
        return first, sessions or []
    from trilogue.cli.operations.actor_calls import group_of_actors

    actors = [first, *(sessions or ())]
    with reporting_interruption("finding the actor's app", "nothing was changed"):
        return run(group_of_actors(locate(address, data), actors)), actors


_PARTLY_RESUMED: Final = "some calls may be resumed: repeat the command for the others"


class Resumption(NamedTuple):
    kinds: list[FailedKind]
    made_by_actors: int
    resumed: list[dict[str, Any]]
    refused: list[dict[str, Any]]
    left_out: LeftOutCounts


class RetryCommand(NamedTuple):
    system: LocatedSystem
    group: str
    choice: Choice | None
    confirmation: failed_calls.Confirmation

    def undecided_calls(self, choice: Choice) -> handler_groups.ParkedSeqs:
        """Return the parked calls that ask for a choice, once the user has agreed."""
        with reporting_interruption("counting the parked calls", "nothing was resumed"):
            parked = run(handler_groups.parked_sessions(self.system, self.group))
            undecided = [one for one in parked if "needs_choice" in one]
            if (others := len(parked) - len(undecided)) and not self.confirmation.is_quiet:
                print_lines(f"left out: {counted(others, 'session')} parked for other reasons", stderr=True)
            if undecided:
                failed_calls.confirm_choice(undecided, choice, self.confirmation)
        return {one["session"]: one["seq"] or 0 for one in undecided}

    def parked_call(self, session: str, seq: int) -> handler_groups.ParkedSeqs | None:
        """Return the call if it is parked. Only a choice follows it to a later seq, so that a repeated command does nothing."""
        with reporting_interruption("looking for the call", "nothing was resumed"):
            found = run(handler_groups.parked_seq(self.system, self.group, session, seq))
        return {session: found} if found is not None and (found == seq or self.choice is not None) else None

    def retry(self, parked: handler_groups.ParkedSeqs) -> tuple[dict[str, bool], list[dict[str, Any]]]:
        with reporting_interruption("changing the sessions", _PARTLY_RESUMED):
            return run(handler_groups.retry_parked(self.system, self.group, parked, self.choice))

    def resume_one(self, session: str, seq: int) -> Resumption:
        """Resume a failed call of any kind. For one that is resumed already, only report its continuation."""
        with reporting_interruption("counting the failed calls", "nothing was resumed"):
            failure, new_seq = run(handler_groups.select_one(self.system, self.group, session, seq))
        return self._resume([failure], Included(closed=True, refusals=True), asks=new_seq is None)

    def resume_selected(self, sessions: Sequence[str], selection: failed_calls.CallOptions, included: Included) -> Resumption:
        class_name, method, error_type, since, until = selection
        query = CallQuery({}, FAILED, method=method, error_type=error_type, since=since, until=until)
        with reporting_interruption("counting the failed calls", "nothing was resumed"):
            listed = run(handler_groups.select(self.system, self.group, sessions, class_name, query))
        return self._resume(listed, included, asks=True)

    def _resume(self, listed: Sequence[OpenFailedCall], included: Included, *, asks: bool) -> Resumption:
        omissions = [included.omission(one.is_closed, one.note.has_refused) for one in listed]
        failures = [one for one, omission in zip(listed, omissions, strict=True) if omission is None]
        kinds = [one.kind for one in kinds_among(failures)]
        made_by_actors = sum(map(handler_groups.is_made_by_another_actor, failures))
        if failures and asks:
            with reporting_interruption("counting the failed calls", "nothing was resumed"):
                failed_calls.confirm_resuming(kinds, made_by_actors, left_out_counts(omissions), self.choice, self.confirmation)
        with reporting_interruption("resuming the calls", _PARTLY_RESUMED):
            try:
                done = run(handler_groups.resume(self.system, failures, included, self.choice))
            except Unavailable as error:
                raise Unavailable(f"{error}; {_PARTLY_RESUMED}") from None
        return Resumption(kinds, made_by_actors, done.resumed, done.refused, left_out_counts([*omissions, *done.omissions]))


DISCARD_HELP: Final = (
    "Free the space of the failed calls of some actors or of a whole app. They can then no longer be resumed, but their "
    "messages and results stay. The command counts the calls and asks first. It works on a full disk. "
    "Exit code 1: a call was kept, because it was resumed meanwhile."
)


def discard(
    group: AppOrActor,
    sessions: Annotated[list[str] | None, typer.Argument(metavar="ACTOR…", help="More actors of the same app.")] = None,
    seq: Annotated[int | None, option("SEQ", "Only this call. Name exactly one actor.", min=1, max=SEQ_MAX)] = None,
    class_name: failed_calls.ClassName = None,
    method: failed_calls.Method = None,
    error_type: failed_calls.ErrorType = None,
    since: failed_calls.Since = None,
    until: failed_calls.Until = None,
    yes: Yes = False,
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
        listed = run(handler_groups.select(system, group, sessions, class_name, query, with_settled=True))
        failures = [one for one in listed if seq in (None, one.note.seq)]
        if unmatched := {*sessions} - {one.session for one in failures}:
            raise UsageError(f"no failed call of {min(unmatched)!r} matches, so nothing was discarded")
        if not failures and (class_name or method or error_type):
            raise UsageError("no failed call matches, so nothing was discarded: `trilogue calls --status failed` lists them")
        kinds = [one.kind for one in kinds_among([one for one in failures if not one.is_settled])]
        settled = sum(one.is_settled for one in failures)
        if failures:
            many = counted(len(failures), "failed call")
            lines = [f"{many} to discard, which cannot be resumed afterwards:", *failed_calls.kinds_in_words(kinds)]
            lines += [f"  {counted(settled, 'call')} whose continuation has ended"] if settled else []
            failed_calls.Confirmation(is_given=yes, is_quiet=json).ask(many, lines, None, ("Discard", "discarded"))
    with reporting_interruption("discarding the calls", "some calls may be discarded: repeat the command for the others"):
        spared = run(handler_groups.discard(system, group, failures)) if failures else []
    count = len(failures) - len(spared)
    size_bytes = sum(one.size_bytes for one in failures) - sum(one.size_bytes for one in spared)
    lines = [f"discarded {counted(count, 'failed call')} with {size(size_bytes)}" if failures else "no failed call matches"]
    lines += [f"{counted(len(spared), 'call')} resumed meanwhile, and kept"] if spared else []
    kept = [{"session": one.session, "seq": one.note.seq or None} for one in spared]
    end_with({"group": group, "kinds": kinds, "discarded": count, "bytes": size_bytes, "kept": kept}, json, lines, not spared)
