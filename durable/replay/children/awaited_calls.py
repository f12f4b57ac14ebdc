"""The outcomes of the calls that one attempt awaits. Like steps, they are recorded, so that each call counts once.

- A result never changes, and the called actor keeps it. So the handler may see it before it is committed. Of a large result,
  the journal has only the reference, and each attempt reads the value.
- If this code cannot read a result, it cannot continue the event.
- *Failed children.* If a call fails, and the attempt then fails without having acted on that, the next attempt continues it
  (``replay.continuing``). That does not apply if it was cancelled or stopped. A failure on which the handler has acted is
  closed.
- A started call has the same record as an awaited one, so a deploy may turn one into the other. Its chain is empty, because
  nothing need wait for it.
- *Lost calls.* The handler never gets the error of a lost call (``calls.continuations``). Only the operator lets it make that
  call again. The same holds for a call that had begun when the handler gave it up (``giving_up``). But a replay may give it up
  again, so it is parked only when a new call of that method to that actor would leave.
"""

import asyncio
from collections.abc import Callable, Sequence
from typing import Any, Final

from trilogue.actors.protocol.errors import CallTimeout, NoResult, UsageError
from trilogue.actors.protocol.format.handler_sessions import STOPPED_OUTCOME
from trilogue.client.calls.one_way import StoredCall
from trilogue.client.connection.queries import SEQ_MAX
from trilogue.commits.calls import large_values, outcomes
from trilogue.commits.calls.call_messages import OutgoingCall
from trilogue.commits.calls.continuations import FailedChild, continuation_in, is_lost, unpack_continuation
from trilogue.commits.calls.outcomes import Cancellation, failure_in
from trilogue.durable.replay.attempt import Attempt
from trilogue.durable.replay.caught import OpenFailure
from trilogue.durable.replay.children.giving_up import ChildStops, GivenUpCalls
from trilogue.durable.replay.children.issuing import AssumedCall, AwaitingHost, CallIssuer, CallTurns, check_chain
from trilogue.durable.replay.continuing import as_recorded, note_interruption, voiding
from trilogue.durable.replay.journal import JournalEntry, Kind, Subject
from trilogue.durable.replay.recorder import end_of
from trilogue.durable.replay.replay_order import BranchRequest
from trilogue.durable.replay.stalls import PATIENCE_S
from trilogue.durable.replay.step_runs import cancel_again
from trilogue.durable.retries import CannotContinue

_TIMED_OUT: Final = outcomes.cancelled_outcome(Cancellation.TIMED_OUT)


class AwaitedCalls:
    """Sends and replays awaited calls. `chain` has the actors that wait for this event, including its own."""

    def __init__(self, attempt: Attempt, host: AwaitingHost, chain: Sequence[str]) -> None:
        self.turns = CallTurns(attempt, host)
        self.stops = ChildStops(attempt, host, self.turns)
        self.given_up = GivenUpCalls(attempt, host, self.stops)
        self.issuer = CallIssuer(attempt, host, self.turns)
        self._attempt = attempt
        self._journal = attempt.journal
        self._host = host
        self.chain = chain
        self.unanswered: dict[BranchRequest, str] = {}  # The actors whose results the branches wait for.
        self._failed: dict[int, bytes] = {}  # The failures that have reached this attempt, by their calls.
        self._unclosed: dict[OpenFailure, FailedChild] = {}
        self._doubt_lost()

    def _doubt_lost(self) -> None:
        """Add a doubt for the *lost calls* that no later call of their methods has replaced."""
        lost: dict[tuple[str, str], JournalEntry] = {}
        for entry in self._journal.entries if self._journal.calls else ():
            if entry.kind == Kind.CALLED:
                lost.pop(self._journal.calls[int(entry.subject)][:2], None)
            elif entry.kind == Kind.RETURNED and self._journal.is_void(entry.subject) and self._loss_of(entry):
                lost[self._journal.calls[int(entry.subject)][:2]] = entry
        for target, entry in lost.items():
            if is_lost(entry.value or b""):
                self._attempt.premises.doubt(entry.subject, self._loss_of(entry))
            else:
                self.issuer.doubts[target] = entry.subject, self._loss_of(entry)

    def _loss_of(self, returned: JournalEntry) -> str:
        """Return why only an operator may let the handler repeat the call with this outcome, or ""."""
        if returned.value == STOPPED_OUTCOME and self._journal.get(Kind.GIVEN_UP, returned.subject) is not None:
            call = self._journal.calls[int(returned.subject)]
            text = f"the call of {call.method} to {call.session!r} was stopped, because the method had given it up"
            return f"{text}, and a new call may repeat its work"
        return failure.message if is_lost(returned.value or b"") and (failure := failure_in(returned.value)) else ""

    def note_failure(self, failure: OpenFailure, request: BranchRequest, call: OutgoingCall, outcome: bytes) -> None:
        self._attempt.failures.failed(failure, request.branch)
        if (continuation := unpack_continuation(continuation_in(outcome))) is not None:
            self._unclosed[failure] = FailedChild(call.group, call.session, continuation)

    def take_acted_on(self, *, has_returned: bool) -> list[FailedChild]:
        """Return the failures on which the handler has acted since the last time. Its return acts like a request."""
        attempt = self._attempt
        caught = {*attempt.failures.acted_on_by(attempt.branches.root)} if has_returned and self._unclosed else ()
        return [self._unclosed.pop(one) for one in [*self._unclosed] if one in caught or one not in attempt.failures]

    def journal_end(self, room_bytes: int) -> Sequence[Any]:
        return end_of(self._journal, self._attempt.commits.committed, room_bytes, self.turns.known_seq)

    def take_collected(self) -> list[FailedChild]:
        """Return the failures of started calls that have reached the handler, which now ends its event with a refusal."""
        unclosed = (one for one in self._unclosed if isinstance(one.subject, int))
        awaited = {one for one in unclosed if not self._journal.get(Kind.HANDED, one.subject)}
        return [self._unclosed.pop(one) for one in [*self._unclosed] if not (self.chain and one in awaited)]

    async def result(self, call: OutgoingCall, value_of: Callable[[bytes], Any]) -> Any:
        """Send the call, unless an earlier attempt has. Return `value_of` its outcome, which raises a failure."""
        attempt = self._attempt
        attempt.branches.expressions.calls.pop(id(call.send), None)
        with attempt.request() as request:
            self._request_began(request, call)
            self.unanswered[request] = call.session
            try:
                try:
                    index = await self.issuer.index_of(call, request, self.chain)
                    attempt.order.drop(self._journal.get(Kind.HANDED, index))  # Earlier code has started the call.
                    if index in self._journal.failures:
                        await attempt.replay_failure(request, label_of(call))
                    outcome = await self._outcome(call, request, index)
                except AssumedCall as assumed:
                    [borrowed] = assumed.args
                    return value_of(borrowed) if borrowed and borrowed[:1] == outcomes.VALUE else None
                except asyncio.CancelledError:
                    if (task := request.branch.task) is None:
                        raise
                    earlier_cancellations = task.cancelling() - 1
                    if not await self.given_up.wait_cancelled(request, call):
                        raise
                    cancel_again(task, earlier_cancellations)  # The branch gets the result after all.
                    assert isinstance(request.subject, int)
                    outcome = await self._outcome(call, request, index := request.subject)
                return self._value(call, request, index, outcome, value_of)
            except BaseException:
                self.issuer.free_name(call)
                raise
            finally:
                del self.unanswered[request]
                self.given_up.awaited.pop(request, None)

    def _request_began(self, request: BranchRequest, call: OutgoingCall) -> None:
        self._attempt.work_requested(request.branch)
        self.issuer.reserve_name(call)
        if not request.follows_stop:
            self.given_up.awaited[request] = call

    async def start(self, call: OutgoingCall) -> StoredCall:
        """Send the call, unless an earlier attempt has, and return it once it is stored."""
        attempt = self._attempt
        with attempt.request() as request:
            request.is_start = True
            self._request_began(request, call)
            try:
                index = await self.issuer.index_of(call, request, ())
                self.turns.listenings.pop(index, None)
                request.entry = entry = self._journal.get(Kind.HANDED, index)
                if is_new := entry is None:
                    await attempt.replay_failure(request, label_of(call))
                    if self._journal.get(Kind.RETURNED, index) is None:
                        await attempt.defer(request)
                        attempt.begin(request)
                    else:  # Earlier code has awaited the call, so its handle is no new work.
                        request.is_inserted = True
                entry = entry or attempt.arrive(request, Kind.HANDED, await self._seq_of(call, index))
                await attempt.deliver(request, entry)
                if is_new:  # Only now is it certain that the call's later cancellations are those of its result.
                    attempt.recorder.add(entry)
                    attempt.commits.commit_soon()
                if not request.follows_stop:
                    self.stops.call_started(index, call)
                return StoredCall(as_recorded(self._journal, index, call._replace(arguments={}, send=None)), entry.value, index)
            except AssumedCall:
                return StoredCall(call, SEQ_MAX)
            except BaseException as error:
                self.issuer.free_name(call)
                if isinstance(error, asyncio.CancelledError):
                    await self.given_up.wait_cancelled(request, call)
                raise
            finally:
                self.given_up.awaited.pop(request, None)

    async def started_result(self, request: BranchRequest, stored: StoredCall, value_of: Callable[[bytes], Any]) -> Any:
        attempt, call, index = self._attempt, stored.call, stored.record
        assert index is not None
        check_chain(call, self.chain)
        try:
            await attempt.replay_failure(request, label_of(call))
            if self._journal.get(Kind.JOINED, index) is None:
                attempt.recorder.add(JournalEntry(Kind.JOINED, index))
                attempt.commits.commit_soon()
            return self._value(call, request, index, await self._outcome(call, request, index), value_of)
        except BaseException as error:
            if not isinstance(error, asyncio.CancelledError):
                self.issuer.free_name(call)
            raise

    def _value(
        self, call: OutgoingCall, request: BranchRequest, index: int, outcome: bytes, value_of: Callable[[bytes], Any]
    ) -> Any:
        is_new = outcome.startswith(outcomes.ERROR) and self._journal.get(Kind.CAUGHT, index) is None
        try:
            return self.value_in(call, outcome, value_of, is_recorded=not is_new)
        except Exception as error:
            if is_new:
                self.note_failure(OpenFailure(JournalEntry(Kind.CAUGHT, index), index, error), request, call, outcome)
            elif outcome.startswith(outcomes.ERROR) and not isinstance(error, CannotContinue):
                caught = self._journal.get(Kind.CAUGHT, index)
                assert caught is not None
                self._attempt.recurs(error, label_of(call), caught, voiding(self._journal, index, outcome))
            raise

    def value_in(
        self, call: OutgoingCall, outcome: bytes, value_of: Callable[[bytes], Any], *, is_recorded: bool = True
    ) -> Any:
        """Return `value_of` an outcome. The class of a failure matters once the handler may have caught that."""
        try:
            if outcome == _TIMED_OUT:
                text = f"{label_of(call)} did not begin in time, and will never run"
                why = "does that actor wait for this one, is it parked or asleep, or does it have no worker?"
                raise CallTimeout(f"{text}: {why} See options(timeout_s=…).")
            if (failure := failure_in(outcome)) is not None and failure.to_outcome() == outcomes.SKIPPED_OUTCOME:
                raise NoResult(f"{label_of(call)} has no result: {failure.message}")
            if failure is not None:
                raise outcomes.error_of_failure(failure, is_replayed=True)
            return value_of(outcome)
        except Exception as error:
            if is_recorded and (failure := failure_in(outcome)) is not None:  # Another program's main script has other classes.
                classes = [one for one in failure.classes[:1] if not one.startswith("__main__:")]
                self._attempt.check_class(classes, label_of(call))
            elif outcome[:1] == outcomes.VALUE:
                raise self._attempt.cannot_continue(f"the result of {label_of(call)} cannot be loaded: {error}") from None
            raise

    def check_none_runs_on(self) -> None:
        """Raise `UsageError` if a started call would outlive the event, which forgets its session."""
        journal = self._journal
        for index, call in enumerate(journal.calls):
            if journal.get(Kind.HANDED, index) and not journal.get(Kind.RETURNED, index) and not journal.is_void(index):
                text = f"after ctx.forget(), the started call of {call.method} to {call.session!r} would go on"
                raise UsageError(f"{text}: await its `result()`, if need be after stopping it with `cancel(running=True)`")

    def fail(self) -> None:
        """Note that the attempt has failed (*failed children*)."""
        for index, outcome in self._failed.items():
            if self._journal.get(Kind.CAUGHT, index) is None and index not in self._journal.failures:
                self._attempt.recorder.add(voiding(self._journal, index, outcome))
        for entry in [*self.given_up.revocations()]:
            self._attempt.recorder.add(entry)
        note_interruption(self._attempt.recorder, self.issuer.groups)
        self._failed.clear()

    async def _outcome(self, call: OutgoingCall, request: BranchRequest, index: int) -> bytes:
        attempt, recorder = self._attempt, self._attempt.recorder
        request.entry = entry = self._journal.get(Kind.RETURNED, index)
        if entry is None:
            await attempt.defer(request)
            attempt.begin(request)
        outcome: bytes | None = None if entry is None else entry.value
        if outcome is None:
            seq = await self._seq_of(call, index)
            listening = self.turns.listenings.pop(index, None)
            outcome = await self._host.outcome_of(as_recorded(self._journal, index, call), seq, listening)
            attempt.check()
        whole = await self.read_outcome(call, index, outcome) if outcome[:2] == outcomes.LARGE else outcome
        is_given_up = self._journal.get(Kind.GIVEN_UP, index) and outcomes.is_cancellation(whole)
        if is_given_up := is_given_up and not self._journal.get(Kind.STOPPED, ""):
            await attempt.order.defer(request)
            await asyncio.sleep(PATIENCE_S)  # The handler has ended without this call before, and will most likely do so again.
            attempt.check()
        if is_given_up or (entry is None and is_lost(whole)):
            entry = entry or recorder.add(JournalEntry(Kind.RETURNED, index, 0, whole))
            recorder.add(JournalEntry(Kind.RETRIED, index))
            raise attempt.ask_choice(loss) if (loss := self._loss_of(entry)) else attempt.restart()
        if entry is None:
            fits = self._journal.size_bytes + len(outcome) <= self._journal.limits.journal_bytes_max
            entry = attempt.arrive(request, Kind.RETURNED, outcome if fits else None)
            attempt.commits.commit_soon()
        if whole.startswith(outcomes.ERROR) and (whole == _TIMED_OUT or not outcomes.is_cancellation(whole)):
            self._failed[index] = whole
        await attempt.deliver(request, entry)
        return whole

    async def _seq_of(self, call: OutgoingCall, index: int) -> int:
        if not (seq := await self.turns.seq_of(index)):
            raise NoResult(f"{call.session!r} has refused the call of {call.method}, and an operator has skipped it")
        return seq

    async def read_outcome(self, call: OutgoingCall, subject: Subject, reference: bytes) -> bytes:
        ref = large_values.ref_of_outcome(reference)
        assert ref is not None
        self._attempt.stalls.reading.add(subject)
        try:
            outcome = await self._host.read_outcome(call, ref)
        finally:
            self._attempt.stalls.reading.discard(subject)
        self._attempt.check()
        if outcome is None:
            text = f"the large result of the call of {call.method} to {call.session!r} is not stored any more"
            raise NoResult(f"{text}: was that actor forgotten?")
        return outcome


def label_of(call: OutgoingCall) -> str:
    return f"the call of {call.method} to {call.session!r}"
