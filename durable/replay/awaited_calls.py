"""The calls to actors that one attempt awaits. Like steps, they are recorded, so that each counts once in all attempts. Rules:

1. An awaited call is one of the session's sends. It leaves with a commit that records it, while the event is still unfinished.
   The calls that begin in one iteration of the event loop share that commit. If they do not fit, they leave in *turns*, one
   commit after another, and none gets its outcome before all have left.
2. The event's earlier one-way sends to the same actor leave just before it. Later attempts do not send them again.
3. In a later attempt, a call takes an earlier call's record (``matching``), and gets that call's outcome. If this code cannot
   read the result, it cannot continue the event.
4. An outcome never changes, and the called actor keeps it. So the handler may see it before it is committed. Of a large
   outcome, the journal has only the reference, and each attempt reads the value.
5. If a call fails, and the attempt then fails without having acted on that, the next attempt makes a new call.
6. The calls that were made before a stop are stopped once the handler gives them up (``stopping``). Until their stops
   are stored, the commit says that the stop is being *passed on*, and all workers hold them back (``stop_holds``).
   It also gives up the calls of the tasks that it leaves running while it compensates (``bystanders``).
"""

from __future__ import annotations

import asyncio
from collections import Counter, deque
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass
from itertools import filterfalse
from typing import Any, Final, NamedTuple, Protocol

from trilogue.actors.protocol.errors import CallTimeout, MessageTooLarge, NoResult, UsageError
from trilogue.actors.protocol.format.headers import Content, HeadedBody
from trilogue.client.calls.call_messages import CALL, pack_call, unpack_call
from trilogue.client.calls.cancellations import Cancellation, cancelled_outcome
from trilogue.client.calls.early_results import Listening
from trilogue.client.calls.large_values import LARGE_ARGUMENTS, ValueRef, ref_of_outcome
from trilogue.client.calls.one_way import OutgoingCall
from trilogue.client.calls.outcomes import ERROR, LARGE, VALUE, failure_in
from trilogue.client.commits.commits import listed_seqs, pack
from trilogue.durable.call_machine import CallPhase
from trilogue.durable.replay.attempt import Attempt
from trilogue.durable.replay.call_values import CallValues, Send
from trilogue.durable.replay.caught import OpenFailure
from trilogue.durable.replay.journal import JOURNAL_BYTES_MAX, CallRecord, CallTooLong, JournalEntry, Kind
from trilogue.durable.replay.matching.call_records import call_record, digest_of
from trilogue.durable.replay.matching.landmarks import AT_START, SendOrigin
from trilogue.durable.replay.matching.records import Seeker
from trilogue.durable.replay.matching.review import Occasion
from trilogue.durable.replay.matching.sends import CallMatchers
from trilogue.durable.replay.replay_order import QUIET_ITERATIONS, BranchRequest
from trilogue.durable.replay.shared_work import SharedWork
from trilogue.durable.replay.stopping import Stop
from trilogue.durable.replay.unstarted_calls import UnstartedCalls

CHAIN_CALLS_MAX: Final = 64
ORPHANED_CALLS_MAX: Final = 32  # A failure that leaves more calls running gives a warning.
CANCELLING_ITERATIONS: Final = 4 * QUIET_ITERATIONS  # A cancellation needs some for each level of tasks.
INLINE_OUTCOMES_BYTES_MAX: Final = 64 * 1024  # While the journal must stay in the commit, it omits outcomes beyond this size.
CALL_SEQ_BYTES: Final = 24  # An entry of a commit's `call_seqs`, without its session.
SEND_BYTES: Final = 32  # An entry of a commit's `sends` or `headers`, without its session and its content.
_FIRST_SENDS: Final = SendOrigin(b"", AT_START, 0)  # Those that precede all requests and tasks.
_TIMED_OUT: Final = cancelled_outcome(Cancellation.TIMED_OUT)


class AwaitingHost(Protocol):
    """The services that a handler call provides to its awaited calls."""

    sends: list[Send]  # The current event's sends that have not left.

    def early_room(self) -> tuple[int, int]:
        """Return how many bytes and how many sends the call's next commit has left, apart from the journal."""

    def send_early(self, sends: Sequence[Send], awaited_positions: Sequence[int]) -> None:
        """Add these sends to the call's next commit."""

    async def send_calls(self) -> None:
        """Commit the early sends, if there are any. Wait until all awaited calls are stored, and `call_seqs` has them."""

    def listen_for(self, call: OutgoingCall) -> Listening | None:
        """Ask for the result of a call that is about to leave."""

    def outcome_of(self, call: OutgoingCall, seq: int, listening: Listening | None) -> Awaitable[bytes]:
        """Wait for the outcome of a stored call. `listening` is what `listen_for` has returned, if this attempt sent it."""

    def read_outcome(self, call: OutgoingCall, ref: ValueRef) -> Awaitable[bytes | None]:
        """Return the large outcome of a call, or None if it is not stored."""

    def large_values(self) -> CallValues:
        """Return the call's large values."""

    def stop_call(self, call: OutgoingCall, seq: int) -> Awaitable[None]:
        """Cancel a stored call, or store a stop for it if it has begun."""

    def hold_awaited(self) -> None:
        """Tell all workers that this call has a stop, until it has passed that on."""

    def unstarted_calls(self) -> UnstartedCalls:
        """Return the current event's calls that are not awaited yet."""


@dataclass(slots=True, eq=False)
class _Wait:
    """A call that has not left."""

    call: OutgoingCall
    request: BranchRequest
    is_new: bool = False  # False while it may take a stored record.
    seeker: Seeker | None = None  # Set if it has looked for one.
    is_abandoned: bool = False
    error: Exception | None = None

    @property
    def record(self) -> CallRecord:
        """Its description. That is made on first use, so the first turn of a fan-out does not wait for those of all calls."""
        call, request = self.call, self.request
        request.call = request.call or call_record(call.session, call.method, call.arguments, request.branch.id, call.name)
        return request.call


class _Leaving(NamedTuple):
    """A send that waits for its turn. A one-way send has no `wait`."""

    send: Send
    wait: _Wait | None


class AwaitedCalls:
    """Sends and replays awaited calls. `chain` has the actors that wait for this event, including its own."""

    def __init__(self, attempt: Attempt, host: AwaitingHost, chain: Sequence[str], stop: Callable[[], Stop | None]) -> None:
        self._stop = stop
        self._attempt = attempt
        self._journal = attempt.journal
        self._host = host
        self._chain = chain
        self._unstarted = host.unstarted_calls()
        self._matchers = attempt.matchers
        self.seqs_logged, seqs = listed_seqs(attempt.machine.call_seqs)  # The journal has the seqs of this many calls.
        self._has_seqs = self.seqs_logged + len(seqs) == len(self._journal.calls)  # An earlier release may have dropped them.
        # These two are indexed by the `id` of a send.
        self._waits: dict[int, _Wait] = {}
        self._dropped: dict[int, object] = {}  # Calls that must not leave. They are removed from the sends in one pass.
        self._failed: dict[int, None] = {}  # The calls whose failures have reached this attempt.
        self._names: set[tuple[str, str, str]] = set()
        self._leaving: deque[_Leaving] = deque()
        self._sending = SharedWork()
        self._listenings: dict[int, Listening | None] = {}  # By index, from when a call leaves until its outcome is awaited.
        self._stoppable: dict[BranchRequest, OutgoingCall] = {}
        self._unwanted: dict[int, OutgoingCall] = {}  # Those that are about to be stopped, by their indexes.

    async def result(self, call: OutgoingCall, value_of: Callable[[bytes], Any]) -> Any:
        """Send the call, unless an earlier attempt has. Return `value_of` its outcome, which raises a failure."""
        attempt = self._attempt
        self._unstarted.started(call)
        with attempt.request() as request:
            self._reserve_name(call)
            self._note_stoppable(request, call)
            try:
                index = await self._index_of(call, request)
                if index in self._journal.failures:
                    await attempt.replay_failure(request, _label_of(call))
                return self._value(call, request, index, await self._outcome(call, request, index), value_of)
            except BaseException as error:
                self._names.discard((call.session, call.method, call.name))
                if isinstance(error, asyncio.CancelledError):
                    self._unstarted.withdraw_kept(request.branch.lineage())
                    self._pass_on_stop(request)
                raise
            finally:
                self._stoppable.pop(request, None)

    def _value(
        self, call: OutgoingCall, request: BranchRequest, index: int, outcome: bytes, value_of: Callable[[bytes], Any]
    ) -> Any:
        try:
            if outcome == _TIMED_OUT:
                text = f"{_label_of(call)} did not begin in time, and will never run"
                why = "does that actor wait for this one, is it parked or asleep, or does it have no worker?"
                raise CallTimeout(f"{text}: {why} See options(timeout_s=…).")
            return value_of(outcome)
        except Exception as error:
            if outcome.startswith(ERROR) and self._journal.get(Kind.CAUGHT, index) is None:
                self._attempt.failed(OpenFailure(JournalEntry(Kind.CAUGHT, index), index, None, error), request.branch)
            elif (failure := failure_in(outcome)) is not None:  # Another program's main script has other classes.
                self._attempt.check_class(
                    [one for one in failure.classes[:1] if not one.startswith("__main__:")], _label_of(call)
                )
            elif outcome[:1] == VALUE:
                raise self._attempt.cannot_continue(f"the result of {_label_of(call)} cannot be loaded: {error}") from None
            raise

    def _note_stoppable(self, request: BranchRequest, call: OutgoingCall) -> None:
        if self._attempt.machine.phase is not CallPhase.STOPPING:
            self._stoppable[request] = call
        elif (stop := self._stop()) is not None and request.branch in (stop.bystanders or ()):
            self._stoppable[request] = call
            stop.stop_bystanders = self._stop_bystanders

    def pass_on_stop(self) -> None:
        """Stop the calls that branches still await, because the stopped handler has ended (rule 6)."""
        for request in [*self._stoppable]:
            self._pass_on_stop(request)

    def _pass_on_stop(self, request: BranchRequest) -> None:
        stop, index, call = self._stop(), request.subject, self._stoppable.pop(request, None)
        if call is None or stop is None or self._attempt.machine.phase is not CallPhase.STOPPING or self._attempt.is_closed:
            return
        if isinstance(index, int) and self._journal.get(Kind.RETURNED, index) is None:
            self._unwanted[index] = call
            self._begin_passing(stop)

    def stop_delivered(self, stop: Stop) -> None:
        """Keep the calls held until it is known which of them the stop cancels."""
        if self._stoppable:
            stop.stop_bystanders = self._stop_bystanders
            self._begin_passing(stop)

    def _stop_bystanders(self) -> None:
        if (stop := self._stop()) is not None and stop.bystanders is not None and stop.bystanders.are_unwanted:
            for request in [*self._stoppable]:
                if isinstance(request.subject, int) and request.branch in stop.bystanders:
                    self._pass_on_stop(request)

    async def _pause_bystander(self, request: BranchRequest) -> None:
        if (stop := self._stop()) is not None and stop.bystanders is not None:
            await stop.bystanders.pause(request.branch)

    def _begin_passing(self, stop: Stop) -> None:
        if not self._attempt.machine.is_passing_stop:
            self._attempt.machine.set_passing_stop(True)
            stop.pass_on(self._stop_unwanted)

    async def _stop_unwanted(self) -> None:
        """Stop the calls together. Otherwise the end of one could let the next call to the same actor begin."""
        attempt = self._attempt
        await attempt.host.keep()  # An attempt that lacks the stop must not find a call stopped.
        self._host.hold_awaited()
        for _ in range(CANCELLING_ITERATIONS):
            await asyncio.sleep(0)
        self._stop_bystanders()
        while self._unwanted:
            attempt.check()
            calls, self._unwanted = self._unwanted, {}
            stored = [(call, await self._seq_of(index)) for index, call in calls.items()]
            await asyncio.gather(*(self._host.stop_call(call, seq) for call, seq in stored if seq))
            self._stop_bystanders()
        attempt.machine.set_passing_stop(False)
        await attempt.host.keep()

    def fail(self) -> None:
        """Note that the attempt has failed (rule 5)."""
        for index in self._failed:
            if self._journal.get(Kind.CAUGHT, index) is None and index not in self._journal.failures:
                self._attempt.recorder.add(JournalEntry(Kind.RETRIED, index))
        running = sum(self._journal.get(Kind.RETURNED, index) is None for index in range(len(self._journal.calls)))
        if self._failed and not self._attempt.overflow and running > ORPHANED_CALLS_MAX:
            text = f"{self._attempt.host.session!r} has failed, but {running:,} calls that it awaited run on"
            self._attempt.host.warn(
                "orphans", f"{text}: gather them with return_exceptions=True, so that a stop can reach them"
            )
        self._failed.clear()

    def held_back(self) -> list[Send]:
        """Return the one-way sends that will leave only when the event ends."""
        sends = [send for send in self._host.sends if id(send) not in self._dropped and id(send) not in self._waits]
        left = Counter[str]() if self._matchers is None else self._matchers.untaken_sends
        held = [one.send for one in self._leaving if one.wait is None]
        for session, content in filterfalse(self._unstarted.is_withdrawn, sends):
            left[session] -= 1
            if left[session] < 0:
                held.append((session, content))
        return held

    def finish(self) -> None:
        """Remove those of the event's sends that have left in an earlier attempt (rule 2)."""
        self._dropped |= {key: wait.call.send for key, wait in self._waits.items() if not wait.is_new}
        sends = self._remaining_sends()
        if self._matchers is not None:
            sends = [*filterfalse(self._has_left, sends)]
            for session in self._matchers.sessions:
                self._matchers.conclude(session, Occasion.RETURN)
        self._host.sends = [*(send for send, wait in self._leaving if wait is None or not wait.is_abandoned), *sends]

    # ------------------------------------------------------------------ outcomes

    async def _outcome(self, call: OutgoingCall, request: BranchRequest, index: int) -> bytes:
        attempt, recorder = self._attempt, self._attempt.recorder
        request.entry = entry = self._journal.get(Kind.RETURNED, index)
        if entry is None:
            await attempt.defer(request)
            attempt.begin(request)
        outcome: bytes | None = None if entry is None else entry.value
        if outcome is None:
            if not (seq := await self._seq_of(index)):
                raise NoResult(f"{call.session!r} has refused the call of {call.method}, and an operator has skipped it")
            outcome = await self._host.outcome_of(call, seq, self._listenings.pop(index, None))
            attempt.check()
        whole = await self._read_outcome(call, index, outcome) if outcome[:2] == LARGE else outcome
        if entry is None:
            if attempt.machine.phase is CallPhase.STOPPING:
                await self._pause_bystander(request)
            bytes_max = JOURNAL_BYTES_MAX if recorder.may_log else INLINE_OUTCOMES_BYTES_MAX
            fits = self._journal.size_bytes + len(outcome) <= bytes_max
            entry = attempt.arrive(request, Kind.RETURNED, outcome if fits else None)
            attempt.commit_soon()
        if whole.startswith(ERROR):
            self._failed[index] = None
        await attempt.deliver(request, entry)
        return whole

    async def _read_outcome(self, call: OutgoingCall, index: int, reference: bytes) -> bytes:
        ref = ref_of_outcome(reference)
        assert ref is not None
        self._attempt.stalls.reading.add(index)
        try:
            outcome = await self._host.read_outcome(call, ref)
        finally:
            self._attempt.stalls.reading.discard(index)
        self._attempt.check()
        if outcome is None:
            text = f"the large result of the call of {call.method} to {call.session!r} is not stored any more"
            raise NoResult(f"{text}: was that actor forgotten?")
        return outcome

    async def _seq_of(self, index: int) -> int:
        """Send the call if it has not left, and return its seq, or 0 if it was refused."""
        self._check_seqs()
        while (seq := self._known_seq(index)) is None:
            await self._send_all()
        return seq

    def _known_seq(self, index: int) -> int | None:
        if (stored := self._journal.get(Kind.STORED, index)) is not None:
            return int(stored.value)
        first, seqs = listed_seqs(self._attempt.machine.call_seqs)
        if index >= first + len(seqs):
            return None
        if self._attempt.recorder.is_logged:
            for seq in seqs[self.seqs_logged - first :]:
                self._attempt.recorder.add(JournalEntry(Kind.STORED, self.seqs_logged, 0, _as_seq(seq)))
                self.seqs_logged += 1
        return _as_seq(seqs[index - first])

    def _check_seqs(self) -> None:
        if not self._has_seqs:
            raise UsageError("the outcome of a call that an earlier attempt awaited is not stored any more")

    # ------------------------------------------------------------------ records

    def _reserve_name(self, call: OutgoingCall) -> None:
        """Keep other calls from using the call's name, if it has one. A failure frees that again."""
        if (key := (call.session, call.method, call.name)) in self._names:
            self._dropped[id(call.send)] = call.send
            text = f"the name {call.name!r} was already used for a call of {call.method} to {call.session!r}"
            raise self._attempt.mistake(f"{text}: give each call its own name")
        if call.name:
            self._names.add(key)

    async def _index_of(self, call: OutgoingCall, request: BranchRequest) -> int:
        wait = self._waits[id(call.send)] = _Wait(call, request)
        try:
            self._check_chain(call)
            if self._matchers is None:
                await self._attempt.defer(request)
            elif (index := await self._match(wait, self._matchers)) is not None:
                request.is_inserted = False
                self._attempt.identify(request, index)
                return index
            self._check_seqs()
            if self._attempt.machine.phase is CallPhase.STOPPING:
                await self._pause_bystander(request)
            wait.is_new = True
            await asyncio.sleep(0)  # Let the other calls of a `gather` begin.
            self._attempt.check()
            if id(call.send) in self._waits:
                self._issue()
            while self._leaving:
                await self._send_all()
        finally:
            wait.is_abandoned = True
            if self._waits.pop(id(call.send), None) is not None:  # A call that was meant to be awaited must not leave one-way.
                self._dropped[id(call.send)] = call.send
                if LARGE_ARGUMENTS in call.arguments:
                    self._host.large_values().discard(call.arguments)
        if not isinstance(request.subject, int):
            advice = "await the calls to one actor in the order in which they were made, or with asyncio.gather"
            raise wait.error or UsageError(f"the call of {call.method} to {call.session!r} has left one-way: {advice}")
        return request.subject

    async def _match(self, wait: _Wait, matchers: CallMatchers) -> int | None:
        """Return the index of the call's record, or None if the call is new."""
        attempt, request, matcher = self._attempt, wait.request, matchers.awaited
        seeker = wait.seeker = Seeker(wait.record, request.branch.passed)
        if (record := matcher.at_once(seeker)) is None:
            request.is_retry, seeker.is_retry = matchers.may_replace_failed(wait.record)
            await attempt.defer(request)
            record = attempt.match_at_last(request.branch, matcher, seeker)
        if record is None:
            return None
        assert isinstance(record.subject, int)
        if record.is_contested and self._journal.get(Kind.RETURNED, record.subject) is None:
            attempt.review(Occasion.WORK)  # Two calls must not wait for one outcome, so the restart is due at once.
        matchers.note_awaited(record, self._origin_of(wait.call.send))
        return record.subject

    def _check_chain(self, call: OutgoingCall) -> None:
        if call.session in self._chain:
            chain = " -> ".join((*self._chain, call.session))
            raise UsageError(f"these actors would wait for each other forever: {chain}; leave out one `await`")
        if len(self._chain) > CHAIN_CALLS_MAX:
            raise UsageError(f"more than {CHAIN_CALLS_MAX} actors wait for each other in one chain, from {self._chain[0]} on")

    def _record_of(self, send: Send) -> CallRecord:
        """Describe a one-way send. Its method is "" if it is not a call."""
        session, content = send
        body = content.body if isinstance(content, HeadedBody) else content
        branch, passed, _ = self._origin_of(send)
        if (call := unpack_call(body)) is None:
            return CallRecord(session, "", digest_of(body), branch, digest_of(body), after=passed.subject)
        return call_record(session, call.method, call.arguments, branch)._replace(preview="", after=passed.subject)

    def _origin_of(self, send: object) -> SendOrigin:
        return self._attempt.branches.senders.get(id(send), _FIRST_SENDS)

    def _has_left(self, send: Send) -> bool:
        """Return whether an earlier attempt has made this one-way send. Ask only once."""
        return self._matchers is not None and self._matchers.has_left(self._record_of(send), self._origin_of(send))

    def _unsent(self, sends: list[Send], waits: Mapping[int, _Wait], matchers: CallMatchers) -> list[Send]:
        """Return the sends without those that have left, and make sure that the others are new."""
        sends = [send for send in sends if id(send) in waits or not self._has_left(send)]
        for wait in waits.values():
            assert wait.seeker is not None
            matchers.check_awaited(wait.seeker)
        for session in dict.fromkeys(session for session, _ in sends):
            self._attempt.record_matches(matchers.conclude(session, Occasion.WORK))
        return sends

    # ------------------------------------------------------------------ sending

    def _remaining_sends(self) -> list[Send]:
        dropped, self._dropped = self._dropped, {}
        return [send for send in self._host.sends if id(send) not in dropped]

    def _issue(self) -> None:
        """Move the new calls, and the one-way sends that precede them, to the next commit (rules 1 and 2)."""
        if self._attempt.reviews:
            self._attempt.review(Occasion.WORK)
        waits = {key: self._waits.pop(key) for key, wait in [*self._waits.items()] if wait.is_new}
        sends = self._remaining_sends()
        last = {waits[id(send)].call.session: position for position, send in enumerate(sends) if id(send) in waits}
        staying, due = list[Send](), list[Send]()
        for position, send in enumerate(sends):
            session, _ = send
            stays = position > last.get(session, -1) or id(send) in self._waits
            (staying if stays or (id(send) not in waits and self._unstarted.is_withdrawn(send)) else due).append(send)
        if self._matchers is not None:
            due = self._unsent(due, waits, self._matchers)
        for wait in waits.values() if self._attempt.landmarks.positions else ():
            self._attempt.note_new_work(wait.request, f"makes a new call of {wait.call.method} to {wait.call.session!r}")
        self._host.sends = staying
        is_first = not self._leaving
        self._leaving.extend(_Leaving(send, waits.get(id(send))) for send in due)
        try:
            self._journal.check_room(0, len(waits))
        except MessageTooLarge as error:
            self._refuse_all(error)
        if is_first:
            self._take_turn(is_commit_empty=False)

    async def _send_all(self) -> None:
        """Write a commit, and more while sends wait for their turns. If another branch does that, wait until it stops."""
        attempt = self._attempt
        attempt.check()
        if self._sending.is_running:
            await self._sending.join()
            return
        self._sending.begin()
        try:
            while True:
                await self._host.send_calls()
                attempt.check()
                if not self._leaving:
                    return
                if not self._journal.calls or self._known_seq(len(self._journal.calls) - 1) is not None:
                    self._take_turn(is_commit_empty=True)
        finally:
            self._sending.end()

    def _take_turn(self, *, is_commit_empty: bool) -> None:
        """Add as many of the leaving sends to the next commit as fit. Detach or refuse one that fits into no commit."""
        recorder, sends, positions = self._attempt.recorder, list[Send](), list[int]()
        room_bytes, room_sends = self._host.early_room()
        while self._leaving and len(sends) < room_sends:
            send, wait = self._leaving[0]
            if wait is not None and wait.is_abandoned:
                self._leaving.popleft()
                continue
            session, content = send
            record = self._record_of(send) if wait is None else wait.record
            send = send if wait is None else (session, self._as_awaited(wait.call, content))
            size = bytes_of_send(send) + len(session.encode()) + CALL_SEQ_BYTES
            record_bytes = len(pack(record))
            left_bytes = room_bytes - (0 if recorder.may_log else recorder.commit_bytes + 2 * record_bytes)
            if size > left_bytes and (sends or not is_commit_empty):
                break
            try:
                self._journal.check_room(record_bytes, wait is not None)
                if size > left_bytes:
                    send = self._host.large_values().detached_send(send)
                    size = bytes_of_send(send) + len(session.encode()) + CALL_SEQ_BYTES
                if size > left_bytes:
                    raise _too_large(record, size, left_bytes, may_log=recorder.may_log)
            except MessageTooLarge as error:
                if wait is None or isinstance(error, CallTooLong):  # No call may overtake a one-way send.
                    self._refuse_all(error)
                else:
                    wait.error, wait.is_abandoned = error, True
                continue
            self._leaving.popleft()
            self._record(record, wait)
            if wait is not None:
                positions.append(len(sends))
            sends.append(send)
            room_bytes -= size
        self._host.send_early(sends, positions)

    def _record(self, record: CallRecord, wait: _Wait | None) -> None:
        attempt, index = self._attempt, len(self._journal.calls)
        if wait is None:
            attempt.recorder.add(JournalEntry(Kind.LEFT, "", 0, record))
        else:
            attempt.recorder.add(JournalEntry(Kind.CALLED, index, 0, record))
            self._listenings[index] = self._host.listen_for(wait.call)
            attempt.identify(wait.request, index)
            attempt.begin(wait.request)

    def _refuse_all(self, error: MessageTooLarge) -> None:
        """Fail the calls that have not left. The one-way sends among them wait for the end of the event again."""
        if isinstance(error, CallTooLong):
            self._attempt.lacks_room("further calls cannot leave", error)
        self._host.sends[:0] = [one.send for one in self._leaving if one.wait is None]
        while self._leaving:
            if (wait := self._leaving.pop().wait) is not None:
                wait.error = MessageTooLarge(*error.args)

    def _as_awaited(self, call: OutgoingCall, content: Content) -> Content:
        body = pack_call(CALL, call.method, call.arguments, False, [*self._chain])
        return HeadedBody(body, content.headers) if isinstance(content, HeadedBody) else body


def _label_of(call: OutgoingCall) -> str:
    return f"the call of {call.method} to {call.session!r}"


def _as_seq(entry: Any) -> int:
    return entry if isinstance(entry, int) else 0


def bytes_of_send(send: Send) -> int:
    """Return how much of a commit a send takes. Its headers repeat its session."""
    session, content = send
    return len(content) + (len(session.encode()) + SEND_BYTES) * (2 if isinstance(content, HeadedBody) else 1)


def _too_large(record: CallRecord, size_bytes: int, room_bytes: int, *, may_log: bool) -> MessageTooLarge:
    what = f"the call of {record.method}" if record.method else "a message"
    text = (
        f"{what} to {record.session!r} takes {size_bytes:,} bytes, but its sender's commit has room for {max(0, room_bytes):,}"
    )
    advice = "pass a path or an id in place of a large value"
    return MessageTooLarge(f"{text}: {advice}" if may_log else f"{text}: {advice}, or upgrade all workers and machines")
