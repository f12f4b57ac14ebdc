"""Stores the stops of an attempt's children. Rules:

1. The stops that become due together are stored together. Otherwise the end of one call could let the next call to the same
   actor begin. The journal is committed first, so no later attempt finds a call stopped without knowing why.
2. From the attempt's own stop until its children's are stored, the commit says that the stop is being *passed on*, and all
   workers hold those calls back (``stop_holds``).
3. That stop reaches a started call at once, whether anything awaits it or not.
4. An actor remembers a bounded number of cancelled calls. The stops of further ones wait until it has passed some.
"""

import asyncio
from collections.abc import Iterable
from contextlib import suppress
from contextvars import Context

from trilogue.actors.protocol.errors import NoResult
from trilogue.commits.calls.call_messages import OutgoingCall
from trilogue.commits.calls.outcomes import is_error
from trilogue.durable.call_machine import CallPhase
from trilogue.durable.replay.attempt import Attempt, Superseded
from trilogue.durable.replay.children.continuing import as_recorded
from trilogue.durable.replay.children.host import AwaitingHost
from trilogue.durable.replay.children.turns import CallTurns
from trilogue.durable.replay.journal import Kind
from trilogue.durable.replay.unwanted_tasks import CANCELLING_ITERATIONS

Batch = asyncio.Task[set[int]]
"""Stores some stops, and returns the indexes of the calls that will never begin. It is no branch."""


class ChildStops:
    """The stops of one attempt's children."""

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
        """Whether any stop has yet to be stored."""
        return bool(self._batches)

    def call_started(self, index: int, call: OutgoingCall) -> None:
        """Note a call that was started before the attempt's stop."""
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
        """Return whether the call is unfinished, or has a failure on which the handler has not acted."""
        returned = self._journal.get(Kind.RETURNED, index)
        return returned is None or (is_error(returned.value or b"") and self._journal.get(Kind.CAUGHT, index) is None)

    def stop(self, index: int, call: OutgoingCall) -> Batch:
        """Begin to store the call's stop."""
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
        await attempt.commit()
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
        """Wait until any of these actors has passed its call."""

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
        """Wait until all stops are stored. Raises their errors."""
        while self._batches:
            await (batch := next(iter(self._batches)))
            self._batches.discard(batch)

    def close(self) -> None:
        """Give up the remaining stops. The next attempt repeats them."""
        for batch in self._batches:
            batch.cancel()
