"""What one attempt does with the handles of calls (`ChildHandle`).

- A signal, a stop and a question about a call are steps. Their names contain the seq of the run for which they were first
  recorded. A signal that a failed call has not kept is sent again, with its key, when that call is continued.
- A step may run twice, so a signal has a key that all attempts share. An actor remembers only its last keys, so the signals to
  one actor take turns, and each is recorded before the next one is sent.
- The outcome of a call that another event has made is recorded like a step's. Its call is never cancelled or made again.
- The waits for one result take turns, because they share its record.

Each such *use* finds its recorded step as a call finds its record (``replay.matching``), among the uses with the same verb for
the same call. A signal's value is its argument, and its key is its name.
"""

import asyncio
from collections import Counter, defaultdict
from collections.abc import Awaitable, Callable, Sequence
from hashlib import blake2b
from typing import Any

from trilogue.actors.protocol.errors import NoResult
from trilogue.client.calls.caller import Caller
from trilogue.client.calls.one_way import StoredCall
from trilogue.commits.calls.call_messages import OutgoingCall, OutgoingSignal
from trilogue.commits.calls.outcomes import LARGE, is_error
from trilogue.commits.commit import pack, unpack
from trilogue.durable.replay.attempt import Attempt
from trilogue.durable.replay.children.awaited_calls import AwaitedCalls, label_of
from trilogue.durable.replay.children.issuing import AwaitingHost, check_chain
from trilogue.durable.replay.continuing import recorded_seq
from trilogue.durable.replay.journal import CallJournal, CallRecord, JournalEntry, Kind, StepResult
from trilogue.durable.replay.matching import call_record, record_for, wanted_for
from trilogue.durable.replay.once import OwnWork, perform
from trilogue.durable.replay.replay_order import BranchRequest, SharedWork


class HandleUses:
    def __init__(self, attempt: Attempt) -> None:
        self._attempt = attempt
        self._counts = Counter[str]()
        self._lookup, journal = attempt.premises.lookup, attempt.journal
        for name in journal.requested:
            if (used := journal.get(Kind.USED, name)) is not None:
                self._lookup.add(record_for(name, CallRecord(*used.value[: len(CallRecord._fields)])))

    async def step_for(self, what: str, value: bytes | None = None, key: str | None = None) -> str:
        """Return the name of the step for a use. `what` describes its verb and its call."""
        attempt = self._attempt
        call = call_record("", what, {} if value is None else {"value": value}, attempt.branches.current().id, key or "")
        call = call._replace(preview=f"`{what}` with {call.preview}" if call.preview else f"`{what}`")
        if (record := await attempt.find(wanted_for(call))) is not None:
            return str(record.subject)
        while (name := self._numbered(what)) in self._lookup.records:
            pass
        attempt.recorder.add(JournalEntry(Kind.USED, name, 0, call))
        return name

    def _numbered(self, what: str) -> str:
        self._counts[what] += 1
        return what if self._counts[what] == 1 else f"{what} (number {self._counts[what]})"


class HandleSteps:
    """Implements `HandleRequests`. `key` is the event's `Context.key`."""

    def __init__(self, attempt: Attempt, host: AwaitingHost, awaited: AwaitedCalls, key: str) -> None:
        self._attempt = attempt
        self._journal = attempt.journal
        self._host = host
        self._awaited = awaited
        self._key = key
        self._uses = HandleUses(attempt)
        self._failed = {call[:2] for index, call in enumerate(self._journal.calls) if self._journal.is_void(index)}
        self._waits = Counter[str]()
        self._results = defaultdict[str, SharedWork](SharedWork)
        self._signalling = defaultdict[str, asyncio.Lock](asyncio.Lock)

    async def start(self, call: OutgoingCall) -> StoredCall:
        return await self._awaited.start(call)

    # ------------------------------------------------------------------ steps

    async def find(self, call: OutgoingCall, seq: int | None) -> StoredCall:
        async def existing(caller: Caller) -> int:
            if seq is None:
                return await caller.stored.unfinished(call.group, call.session, call.method)
            await caller.stored.is_done(call.group, call.session, seq)  # It refuses a seq that does not exist.
            await caller.check_method(call.session, seq, call.method, None)
            return seq

        name = await self._uses.step_for(f"find {call.session} {call.method} {seq or 'unfinished'}")
        try:
            return StoredCall(call, await self._ask(name, existing))
        except NoResult as error:
            if seq is None and any(session == call.session for session, _ in self._awaited.issuer.held_back()):
                raise NoResult(f"{error}. A one-way call leaves only when this method ends: use `start`") from None
            raise

    async def done(self, stored: StoredCall) -> bool:
        call, seq = stored.call, stored.seq
        name = await self._name_for("check", stored)
        return await self._ask(name, lambda caller: caller.stored.is_done(call.group, call.session, seq))

    async def cancel(self, stored: StoredCall, running: bool) -> bool:
        call, seq = stored.call, stored.seq
        name = await self._name_for("stop" if running else "cancel", stored)
        return await self._ask(name, lambda caller: caller.stored.cancel(call.group, call.session, seq, running))

    async def signal(self, stored: StoredCall, signal: OutgoingSignal) -> bool:
        call, earlier = stored.call, len(self._seqs_of(stored)) - 1
        name, value, key, _ = signal
        first = await self._name_for(f"signal {name!r} to", stored, value, key)
        *former, step = first, *(f"{first} (continuation {number})" for number in range(1, earlier + 1))
        if key is None:  # The actor also remembers a refusal by its key, and a fix may bring another value.
            has_failed = any(self._journal.get(Kind.RETRIED, one) is not None for one in (*former, step))
            key = blake2b(repr((self._key, first, has_failed and value)).encode(errors="replace")).hexdigest()

        def stores(caller: Caller) -> Awaitable[bool | None]:
            return caller.stored.signal(call.group, call.session, stored.seq, signal._replace(key=key), is_from_handler=True)

        async def in_turn() -> bool | None:
            async with self._signalling[call.session]:
                await self._attempt.commits.commit()
                self._attempt.check()
                return await self._host.called.ask(stores)

        for one in former:
            if self._journal.get(Kind.RETURNED, one) is not None and await self._step(one, in_turn) is not False:
                return True
        if former:
            self._attempt.expected_steps.add(step)
        return bool(await self._step(step, in_turn))

    def _seqs_of(self, stored: StoredCall) -> list[int]:
        """Return the seqs of the runs that this event has made of the call, the newest first."""
        journal, call_seqs = self._journal, self._attempt.machine.call_seqs
        former = [] if stored.record is None else journal.chain_of(stored.record)[1:]
        return [stored.seq, *(recorded_seq(journal, call_seqs, index) or stored.seq for index in former)]

    async def _name_for(self, verb: str, stored: StoredCall, value: bytes | None = None, key: str | None = None) -> str:
        uses = [f"{verb} {_described(stored._replace(seq=seq))}" for seq in self._seqs_of(stored)]
        recorded = (one for one in uses if self._journal.get(Kind.USED, one))
        name = await self._uses.step_for(uses[-1] if value is not None else next(recorded, uses[-1]), value, key)
        if stored.record is not None and self._journal.calls[stored.record][:2] in self._failed:
            self._attempt.expected_steps.add(name)
        return name

    async def _step[T](self, name: str, work: Callable[[], Awaitable[T]]) -> T:
        result: T = await self._host.steps().run(name, perform, (OwnWork(work),), {})
        return result

    def _ask[T](self, name: str, request: Callable[[Caller], Awaitable[T]]) -> Awaitable[T]:
        return self._step(name, lambda: self._host.called.ask(request))

    # ------------------------------------------------------------------ results

    async def result(self, stored: StoredCall, value_of: Callable[[bytes], Any]) -> Any:
        name = f"await {_described(stored)}"
        self._waits[name] += 1
        turn, occasion = self._results[name], f"{name} {self._waits[name]}"
        while turn.is_running:
            await turn.join()
        turn.begin()
        try:
            with self._attempt.request() as request:
                self._attempt.identify(request, name if stored.record is None else stored.record)
                request.branch.requests(occasion)  # The tasks and timers after each wait need ids of their own.
                self._awaited.unanswered[request] = stored.call.session
                try:
                    if stored.record is None:
                        return await self._foreign_result(request, name, stored, value_of)
                    return await self._awaited.started_result(request, stored, value_of)
                finally:
                    del self._awaited.unanswered[request]
        finally:
            turn.end()

    async def _foreign_result(
        self, request: BranchRequest, name: str, stored: StoredCall, value_of: Callable[[bytes], Any]
    ) -> Any:
        attempt, call = self._attempt, stored.call
        await attempt.replay_failure(request, label_of(call))
        request.entry = entry = self._journal.get(Kind.RETURNED, name)
        if is_new := entry is None:
            await attempt.defer(request)
            if is_error(found := await self._foreign_outcome(request, name, stored)):
                await self._raise_foreign(request, call, found, value_of)
            attempt.check_room(f"{name!r} cannot be recorded", len(name) + len(packed := pack(found)))
            entry = attempt.arrive(request, Kind.RETURNED, StepResult(packed))
            attempt.commits.commit_soon()
        assert entry is not None
        outcome: bytes = unpack(StepResult(*entry.value).packed)
        if outcome[:2] == LARGE:
            outcome = await self._awaited.read_outcome(call, name, outcome)
        await attempt.deliver(request, entry)
        if not outcome:
            raise NoResult(f"{_described(stored)} has no result: it is one-way, or its result has expired")
        return self._awaited.value_in(call, outcome, value_of, is_recorded=not is_new)

    async def _raise_foreign(
        self, request: BranchRequest, call: OutgoingCall, outcome: bytes, value_of: Callable[[bytes], Any]
    ) -> None:
        """Raise a new failure. Unless the handler acts on that, its next attempt asks again: the call may be resumed."""
        try:
            self._awaited.value_in(call, outcome, value_of, is_recorded=False)
        except Exception as error:
            failure = await self._attempt.new_failure(request, error)
        assert failure.error is not None
        self._awaited.note_failure(failure, request, call, outcome)
        raise failure.error

    async def _foreign_outcome(self, request: BranchRequest, name: str, stored: StoredCall) -> bytes:
        """Wait for the outcome, which is empty if the call has none."""
        attempt, call, seq = self._attempt, stored.call, stored.seq
        if call.session in (chain := self._awaited.chain):
            is_done = await self._host.called.ask(lambda caller: caller.stored.is_done(call.group, call.session, seq))
            if not is_done:
                check_chain(call, chain)
        if self._journal.get(Kind.JOINED, name) is None:
            attempt.check_room(f"{name!r} cannot be recorded", len(name), requests=1)
            attempt.recorder.add(JournalEntry(Kind.JOINED, name, 0, (call.session, seq)))
            attempt.commits.commit_soon()
        attempt.begin(request)
        try:
            outcome = await self._host.outcome_of(call, seq, None)
        except NoResult:
            outcome = b""
        attempt.check()
        return outcome


def was_seen_done(journal: CallJournal, call_seqs: Sequence[Any]) -> set[tuple[str, int]]:
    """Return the started calls that `done` has reported as ended before further work, and whose results nothing has awaited."""
    last = max((at for at, one in enumerate(journal.entries) if one.kind == Kind.REQUESTED), default=0)
    steps = (one for one in journal.entries[:last] if one.kind == Kind.RETURNED and journal.get(Kind.USED, one.subject))
    uses = {str(one.subject).partition(" (number ")[0] for one in steps if StepResult(*one.value).packed == pack(True)}
    unawaited = (index for index in range(len(journal.calls)) if journal.get(Kind.JOINED, index) is None)
    calls = ((journal.calls[index].session, recorded_seq(journal, call_seqs, index) or 0) for index in unawaited)
    return {(session, seq) for session, seq in calls if f"check {session} call {seq}" in uses}


def _described(stored: StoredCall) -> str:
    return f"{stored.call.session} call {stored.seq}"
