"""Ends the awaited calls that an attempt *gives up*, because their waits are cancelled or its handler has ended.

For example, if `asyncio.timeout` expires around `await child.work()`, the child gets a stop. The method sees the `TimeoutError`
only once the child has ended, so a fallback never overlaps it.

- The cancellation is recorded with the timeouts and the failed steps that may have caused it, so that every replay gives up the
  call too. The call then gets a stop, and its branch gets the cancellation only once the call has ended.
- If the call has returned in spite of that, the branch gets its result, and is cancelled at its next `await` instead. That does
  not apply to the attempt's own stop, which a compensation must get where it has covered the call.
- A cancellation that an error has caused, as in a `TaskGroup`, may end in a retry, which needs the call. So the call is only
  *left*, unless that error is a refusal. If the handler continues, the attempt restarts, and gives it up.
- If the attempt fails without having gone on, the call is void and its causes are revoked. But a call that had begun is made
  again only if the operator lets it, because it may have done work. If another request has failed, the retry is for that one.

An entry of the kind `GIVEN_UP` precedes the stop. A second one, which has a place, marks the end of the branch's wait.

The stops are stored like this:

- The stops that become due together are stored together. Otherwise the end of one call could let the next call to the same
  actor begin. The journal is committed first, so no later attempt finds a call stopped without knowing why.
- From the attempt's own stop until its children's are stored, the commit says that the stop is being *passed on*, and all
  workers hold those calls back (``awaiting.left_children``).
- That stop reaches a started call at once, whether anything awaits it or not.
- An actor remembers a bounded number of cancelled calls. The stops of further ones wait until it has passed some.
"""

import asyncio
from collections.abc import Collection, Iterable, Iterator
from contextlib import suppress
from contextvars import Context
from functools import partial

from trilogue.actors.protocol.errors import NoResult
from trilogue.actors.protocol.format.handler_sessions import CANCELLED_OUTCOME, STOPPED_OUTCOME
from trilogue.commits.calls.call_messages import OutgoingCall
from trilogue.commits.calls.outcomes import is_error
from trilogue.durable.call_machine import CallPhase
from trilogue.durable.replay.asyncio_internals import errors_held_by
from trilogue.durable.replay.attempt import Attempt, Superseded
from trilogue.durable.replay.branches import Branch, BranchTimer
from trilogue.durable.replay.caught import OpenFailure
from trilogue.durable.replay.children.issuing import AwaitingHost, CallTurns
from trilogue.durable.replay.continuing import as_recorded, voiding
from trilogue.durable.replay.journal import RETURNED, JournalEntry, Kind
from trilogue.durable.replay.replay_order import BranchRequest
from trilogue.durable.replay.unwanted_tasks import CANCELLING_ITERATIONS
from trilogue.durable.retries import is_refusal

Batch = asyncio.Task[set[int]]
"""Stores some stops, and returns the indexes of the calls that will never begin. It is no branch."""


class ChildStops:
    def __init__(self, attempt: Attempt, host: AwaitingHost, turns: CallTurns) -> None:
        self.started: dict[int, OutgoingCall] = {}  # By their indexes.
        self._attempt = attempt
        self._journal = attempt.journal
        self._host = host
        self._turns = turns
        self._due: dict[int, OutgoingCall] = {}
        self._next: Batch | None = None  # It takes those.
        self._batches: set[Batch] = set()

    @property
    def is_storing(self) -> bool:
        return bool(self._batches)

    def call_started(self, index: int, call: OutgoingCall) -> None:
        self.started[index] = call
        if self._attempt.machine.phase is CallPhase.STOPPING:
            self.stop_delivered()

    def stop_delivered(self) -> None:
        """Pass the stop on to the started calls. The calls stay held until it is known which of them the stop cancels."""
        self._batch()
        while self.started:
            if self.is_open((item := self.started.popitem())[0]):
                self.stop(*item)

    def is_open(self, index: int) -> bool:
        returned = self._journal.get(Kind.RETURNED, index)
        return returned is None or (is_error(returned.value or b"") and self._journal.get(Kind.CAUGHT, index) is None)

    def stop(self, index: int, call: OutgoingCall) -> Batch:
        self._due[index] = as_recorded(self._journal, index, call)
        return self._batch()

    def _batch(self) -> Batch:
        if (machine := self._attempt.machine).phase is CallPhase.STOPPING and not machine.is_passing_stop:
            machine.set_passing_stop(True)
        if self._next is None:
            self._next = Context().run(asyncio.create_task, self._store())
            self._next.add_done_callback(self._batch_ended)
            self._batches.add(self._next)
        return self._next

    def _batch_ended(self, batch: Batch) -> None:
        if batch.cancelled() or batch.exception() is None:
            self._batches.discard(batch)

    async def _store(self) -> set[int]:
        attempt, machine = self._attempt, self._attempt.machine
        await attempt.host.keep()
        if machine.is_passing_stop:
            self._host.hold_awaited()
        for _ in range(CANCELLING_ITERATIONS):
            await asyncio.sleep(0)
        calls, self._due, self._next = self._due, {}, None
        await attempt.commits.commit()
        seqs = {index: await self.seq_of(index) for index in calls}
        cancelled = {index for index, seq in seqs.items() if not seq}
        left = [index for index, seq in seqs.items() if seq]
        while left:
            if machine.is_over:
                raise Superseded
            outcomes = await asyncio.gather(*(self._host.called.stop(calls[index], seqs[index]) for index in left))
            by_index = dict(zip(left, outcomes, strict=True))
            cancelled |= {index for index, one in by_index.items() if one.is_cancelled}
            left = [index for index, one in by_index.items() if one.room_after]
            waits = {calls[index].session: (calls[index], by_index[index].room_after) for index in left}
            await self._await_room(waits.values())
        self._batches.discard(asyncio.current_task())
        if machine.is_passing_stop and not self._batches:
            machine.set_passing_stop(False)
            await attempt.host.keep()
        return cancelled

    async def _await_room(self, earlier: Iterable[tuple[OutgoingCall, int]]) -> None:

        async def passed(call: OutgoingCall, seq: int) -> None:
            with suppress(NoResult):
                await self._host.outcome_of(call._replace(is_foreign=True), seq, None)

        if waits := [asyncio.create_task(passed(*one)) for one in earlier]:
            try:
                await asyncio.wait(waits, return_when=asyncio.FIRST_COMPLETED)
            finally:
                for wait in waits:
                    wait.cancel()

    async def seq_of(self, index: int) -> int:
        """Like `CallTurns.seq_of`, but also once the attempt is closed."""
        while self._attempt.is_closed and self._turns.known_seq(index) is None and not self._attempt.machine.is_over:
            await self._host.send_calls()
        return await self._turns.seq_of(index)

    async def await_stored(self) -> None:
        while self._batches:
            await (batch := next(iter(self._batches)))
            self._batches.discard(batch)

    def close(self) -> None:
        """Give up the remaining stops. The next attempt repeats them."""
        for batch in self._batches:
            batch.cancel()


class GivenUpCalls:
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
            attempt.commits.commit_soon()
        await attempt.outlast(partial(attempt.deliver, request, mark))
        returned = journal.get(RETURNED, index)
        if returned is not None and not is_error(returned.value or b"") and not attempt.is_stopped(request):
            return True
        if journal.get(Kind.CAUGHT, index) is None:
            attempt.failures.failed(failure := OpenFailure(JournalEntry(Kind.CAUGHT, index), index), request.branch)
            if any(one.is_passed or one.is_orphan for one in request.branch.lineage()):
                attempt.failures.record([failure])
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
        failure = attempt.failures.note_cancellation(request)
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
        failures.record([*causes, *([failure] if failure is not None and failure in failures else ())])
        places = [(one.entry.subject, one.entry.place) for one in causes]
        self._attempt.recorder.add(JournalEntry(Kind.GIVEN_UP, index, 0, places))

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
