"""Ends the awaited calls that an attempt *gives up*, because their waits are cancelled or its handler has ended. Rules:

1. The cancellation is recorded with the timeouts and the failed steps that may have caused it, so that every replay gives up
   the call too. The call then gets a stop, and its branch gets the cancellation only once the call has ended.
2. If the call has returned in spite of that, the branch gets its result, and is cancelled at its next `await` instead. That
   does not apply to the attempt's own stop, which a compensation must get where it has covered the call.
3. A cancellation that an error has caused, as in a `TaskGroup`, may end in a retry, which needs the call. So the call is only
   *left*, unless that error is a refusal. If the handler continues, the attempt restarts, and gives it up.
4. If the attempt fails without having gone on, the call is void and its causes are revoked. But a call that had begun is made
   again only if the operator lets it, because it may have done work. If another request has failed, the retry is for that one.

An entry of the kind `GIVEN_UP` precedes the stop. A second one, which has a place, marks the end of the branch's wait.
"""

import asyncio
from collections.abc import Collection, Iterator
from contextlib import suppress
from contextvars import Context
from functools import partial

from trilogue.actors.protocol.errors import NoResult
from trilogue.actors.protocol.format.handler_sessions import CANCELLED_OUTCOME, STOPPED_OUTCOME
from trilogue.commits.calls.call_messages import OutgoingCall
from trilogue.commits.calls.outcomes import is_error
from trilogue.durable.call_machine import CallPhase
from trilogue.durable.replay.asyncio_internals import errors_held_by
from trilogue.durable.replay.attempt import Attempt
from trilogue.durable.replay.branches import Branch, BranchTimer
from trilogue.durable.replay.caught import OpenFailure
from trilogue.durable.replay.children.continuing import as_recorded, voiding
from trilogue.durable.replay.children.host import AwaitingHost
from trilogue.durable.replay.children.stops import Batch, ChildStops
from trilogue.durable.replay.journal import RETURNED, JournalEntry, Kind
from trilogue.durable.replay.replay_order import BranchRequest
from trilogue.durable.retries import is_refusal


class GivenUpCalls:
    """The calls that one attempt awaits, as far as it may give them up."""

    def __init__(self, attempt: Attempt, host: AwaitingHost, stops: ChildStops) -> None:
        self.awaited: dict[BranchRequest, OutgoingCall] = {}
        self._attempt = attempt
        self._journal = attempt.journal
        self._host = host
        self._stops = stops
        self._left: dict[int, tuple[OutgoingCall, OpenFailure | None, BranchRequest]] = {}  # A retry may still need these.
        self._given_up: set[int] = set()

    async def wait_cancelled(self, request: BranchRequest, call: OutgoingCall) -> bool:
        """Give up the request's call. Return whether its branch gets the call's result instead of the cancellation."""
        attempt, journal, index = self._attempt, self._journal, request.subject
        if not isinstance(index, int) or attempt.is_closed or attempt.machine.is_over or attempt.ahead is not None:
            return False
        if (mark := journal.get(Kind.GIVEN_UP, index)) is None or index not in journal.failures:
            if not self._begin(request, index, call):
                return False
            mark = journal.get(Kind.GIVEN_UP, index)
        assert mark is not None
        attempt.order.drop(request.entry)
        request.is_given_up = True
        self._given_up.add(index)
        if not mark.place:
            await attempt.outlast(partial(attempt.order.defer, request))
            await self._end({index: call})
            mark = attempt.arrive(request, Kind.GIVEN_UP, mark.value)
            attempt.commit_soon()
        await attempt.outlast(partial(attempt.deliver, request, mark))
        returned = journal.get(RETURNED, index)
        if returned is not None and not is_error(returned.value or b"") and not attempt.is_stopped(request):
            return True
        if journal.get(Kind.CAUGHT, index) is None:
            attempt.failed(failure := OpenFailure(JournalEntry(Kind.CAUGHT, index), index), request.branch)
            if any(one.is_passed or one.is_orphan for one in request.branch.lineage()):
                attempt.record_failures([failure])
        return False

    def _begin(self, request: BranchRequest, index: int, call: OutgoingCall) -> bool:
        """Record the cancellation, or return False if the branch gets it at once."""
        attempt, is_stopping = self._attempt, self._attempt.machine.phase is CallPhase.STOPPING
        returned = self._journal.get(RETURNED, index)
        if index in self._journal.failures or (returned is not None and attempt.order.recorded):  # The branch has gone on.
            if is_stopping and self._stops.is_open(index):
                self._stops.stop(index, call)
            return False
        if returned is not None and not is_stopping and is_error(returned.value or b""):
            return False
        request.is_given_up = True
        failure = attempt.note_cancellation(request)
        if not is_stopping and self._may_be_retried(request.branch):
            self._left[index] = call, failure, request
            attempt.on_caught = self._restart_if_gone_on
            return False
        self._record(index, failure, request.branch)
        return True

    def _may_be_retried(self, branch: Branch) -> bool:
        """Return whether an error other than a refusal is propagating through the branch's ancestors."""
        lineage, errors = [*branch.lineage()], list[BaseException]()
        if any(one.is_orphan or isinstance(one.expired, BranchTimer) for one in lineage):
            return False
        for one in lineage:
            errors += [failed.error] if (failed := self._attempt.branches.failed.get(one)) and failed.error else ()
            errors += errors_held_by(one) if one is not branch else ()
        is_timed_out = lineage[-1].expired is not None  # That is the timeout of the attempt.
        return is_timed_out or (bool(errors) and not any(map(is_refusal, errors)))

    def _record(self, index: int, failure: OpenFailure | None, branch: Branch) -> None:
        failures = self._attempt.failures
        causes = [one for one in failures.held_above(branch) if one.entry.kind in (Kind.FIRED, Kind.FAILED)]
        self._attempt.record_failures([*causes, *([failure] if failure is not None and failure in failures else ())])
        self._attempt.recorder.add(
            JournalEntry(Kind.GIVEN_UP, index, 0, [(one.entry.subject, one.entry.place) for one in causes])
        )

    async def _end(self, calls: dict[int, OutgoingCall]) -> None:
        """Stop these calls, wait until they have ended, and record their outcomes."""
        batches = {index: self._stops.stop(index, call) for index, call in calls.items() if self._stops.is_open(index)}
        for index, batch in batches.items():
            ending = Context().run(asyncio.create_task, self._outcome(index, calls[index], batch))
            try:
                outcome = await self._attempt.outlast(partial(asyncio.shield, ending))
            finally:
                ending.cancel()
            if self._journal.get(RETURNED, index) is None:
                fits = is_error(outcome) or self._journal.size_bytes + len(outcome) <= self._journal.limits.journal_bytes_max
                self._attempt.recorder.add(JournalEntry(RETURNED, index, 0, outcome if fits else None))

    async def _outcome(self, index: int, call: OutgoingCall, batch: Batch) -> bytes:
        if index in await asyncio.shield(batch):
            return CANCELLED_OUTCOME
        unlimited = as_recorded(self._journal, index, call)._replace(timeout_s=None, has_default_timeout=False)
        with suppress(NoResult):
            return await self._host.outcome_of(unlimited, await self._stops.seq_of(index), None)
        return STOPPED_OUTCOME

    # ------------------------------------------------------------------ the calls that were only left

    def _restart_if_gone_on(self) -> None:
        if any(failure is not None and failure not in self._attempt.failures for _, failure, _ in self._left.values()):
            self.restart_if_left()

    def restart_if_left(self) -> None:
        """Note that the handler goes on. Raises `Superseded` if it has left calls."""
        if self._left:
            for index, (_, failure, request) in self._left.items():
                self._record(index, failure, request.branch)
            self._left.clear()
            raise self._attempt.restart()

    async def end_remaining(self, *, is_accident: bool) -> None:
        """End the calls that were left or are still awaited, because the handler has ended, and no retry will need them.

        After an accident, a call whose `start` has not returned runs on like any started call, so a resumption finds it.
        """
        requests = {request: call for call, _, request in self._left.values()} | self.awaited
        unwanted = ((one.subject, call) for one, call in requests.items() if not (is_accident and one.is_start))
        if calls := {at: call for at, call in unwanted if isinstance(at, int) and self._journal.get(RETURNED, at) is None}:
            self._attempt.close()
            for index in calls if self._attempt.machine.phase is not CallPhase.STOPPING else ():
                if self._journal.get(Kind.GIVEN_UP, index) is None:
                    self._attempt.recorder.add(JournalEntry(Kind.GIVEN_UP, index, 0, ()))
                self._given_up.add(index)
            await self._end(calls)
        self._left.clear()

    # ------------------------------------------------------------------ a failed attempt

    def revocations(self) -> Iterator[JournalEntry]:
        """Yield the entries that let the next attempt make the calls again that this one has given up in vain."""
        journal = self._journal
        if journal.get(Kind.STOPPED, "") is None:
            outcomes = {index: returned.value for index in sorted(self._given_up) if (returned := journal.get(RETURNED, index))}
            void = {index for index, one in outcomes.items() if is_error(one or b"") and not journal.get(Kind.CAUGHT, index)}
            if any(one.error is not None and not is_refusal(one.error) for one in self._attempt.failures):
                void -= journal.failures.keys()
            yield from (voiding(journal, index, outcomes[index]) for index in sorted(void) if not journal.is_void(index))
            for subject, place in self._causes_of(void) - self._causes_of(self._given_up - void):
                yield JournalEntry(Kind.REVOKED, subject, 0, place)

    def _causes_of(self, indexes: Collection[int]) -> set[tuple[str | bytes, int]]:
        marks = filter(None, (self._journal.get(Kind.GIVEN_UP, index) for index in indexes))
        return {(subject, place) for mark in marks for subject, place in mark.value}
