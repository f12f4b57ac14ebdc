"""The steps of `trilogue handlers retry` that count calls, ask for confirmation, and resume them."""

from collections.abc import Sequence
from typing import Any, Final, NamedTuple

from trilogue.actors.protocol.errors import Unavailable, counted
from trilogue.cli.commands.failures.failed_calls import CallOptions, Confirmation, confirm_choice, confirm_resuming
from trilogue.cli.commands.output import print_lines
from trilogue.cli.operations import resuming
from trilogue.cli.operations.resuming import ParkedSeqs
from trilogue.cluster.running.locate import LocatedSystem
from trilogue.cluster.terminal import reporting_interruption, run
from trilogue.commits.calls.continuations import Choice
from trilogue.durable.management.failed_calls import OpenFailedCall
from trilogue.durable.management.failure_counts import kinds_among
from trilogue.durable.management.group_status import FailedKind
from trilogue.durable.management.resuming import Included, LeftOutCounts, left_out_counts
from trilogue.durable.management.unfinished_calls import FAILED, CallQuery

_PARTLY_RESUMED: Final = "some calls may be resumed: repeat the command for the others"


class Resumption(NamedTuple):
    """What the command reports of failed calls."""

    kinds: list[FailedKind]
    made_by_actors: int
    resumed: list[dict[str, Any]]
    refused: list[dict[str, Any]]
    left_out: LeftOutCounts


class RetryCommand(NamedTuple):
    """One run of the command."""

    system: LocatedSystem
    group: str
    choice: Choice | None
    confirmation: Confirmation

    def undecided_calls(self, choice: Choice) -> ParkedSeqs:
        """Return the parked calls that ask for a choice, once the user has agreed."""
        with reporting_interruption("counting the parked calls", "nothing was resumed"):
            parked = run(resuming.parked_sessions(self.system, self.group))
            undecided = [one for one in parked if "needs_choice" in one]
            if (others := len(parked) - len(undecided)) and not self.confirmation.is_quiet:
                print_lines(f"left out: {counted(others, 'session')} parked for other reasons", stderr=True)
            if undecided:
                confirm_choice(undecided, choice, self.confirmation)
        return {one["session"]: one["seq"] or 0 for one in undecided}

    def parked_call(self, session: str, seq: int) -> ParkedSeqs | None:
        """Return the call if it is parked. Only a choice follows it to a later seq, so that a repeated command does nothing."""
        with reporting_interruption("looking for the call", "nothing was resumed"):
            found = run(resuming.parked_seq(self.system, self.group, session, seq))
        return {session: found} if found is not None and (found == seq or self.choice is not None) else None

    def retry(self, parked: ParkedSeqs) -> tuple[dict[str, bool], list[dict[str, Any]]]:
        """Return what `resuming.retry_parked` does."""
        with reporting_interruption("changing the sessions", _PARTLY_RESUMED):
            return run(resuming.retry_parked(self.system, self.group, parked, self.choice))

    def resume_one(self, session: str, seq: int) -> Resumption:
        """Resume a failed call of any kind. For one that is resumed already, only report its continuation."""
        with reporting_interruption("counting the failed calls", "nothing was resumed"):
            failure, new_seq = run(resuming.select_one(self.system, self.group, session, seq))
        return self._resume([failure], Included(closed=True, refusals=True), asks=new_seq is None)

    def resume_selected(self, sessions: Sequence[str], selection: CallOptions, included: Included) -> Resumption:
        """Resume the selected failed calls of these actors, or of all."""
        class_name, method, error_type, since, until = selection
        query = CallQuery({}, FAILED, method=method, error_type=error_type, since=since, until=until)
        with reporting_interruption("counting the failed calls", "nothing was resumed"):
            listed = run(resuming.select(self.system, self.group, sessions, class_name, query))
        return self._resume(listed, included, asks=True)

    def _resume(self, listed: Sequence[OpenFailedCall], included: Included, *, asks: bool) -> Resumption:
        omissions = [included.omission(one.is_closed, one.note.has_refused) for one in listed]
        failures = [one for one, omission in zip(listed, omissions, strict=True) if omission is None]
        kinds = [one.kind for one in kinds_among(failures)]
        made_by_actors = sum(map(resuming.is_made_by_another_actor, failures))
        if failures and asks:
            with reporting_interruption("counting the failed calls", "nothing was resumed"):
                confirm_resuming(kinds, made_by_actors, left_out_counts(omissions), self.choice, self.confirmation)
        with reporting_interruption("resuming the calls", _PARTLY_RESUMED):
            try:
                done = run(resuming.resume(self.system, failures, included, self.choice))
            except Unavailable as error:
                raise Unavailable(f"{error}; {_PARTLY_RESUMED}") from None
        return Resumption(kinds, made_by_actors, done.resumed, done.refused, left_out_counts([*omissions, *done.omissions]))
