"""Decides which calls of an attempt are new, sends those, and knows their seqs.

- A one-way send is held until the event commits. So it is a mistake to make a new call that would overtake one.
- A stored journal may list one-way sends that have left before a call (`Kind.LEFT`). Those are not sent again.
- A call is one of the session's sends. It leaves with a commit that records it, while the event is still unfinished.
- The calls that begin in one iteration of the event loop share that commit. If they do not fit, they leave in *turns*, one
  commit after another, and none gets its outcome before all have left.
"""

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from typing import Any, Final, NamedTuple, Protocol, cast

from trilogue.actors.protocol.errors import MessageTooLarge, UsageError
from trilogue.actors.protocol.format.headers import Content, HeadedBody, body_in
from trilogue.client.calls.caller import Caller
from trilogue.client.calls.waiting import Listening, StallWatchers
from trilogue.commits.calls.call_messages import CALL, OutgoingCall, cause_of, pack_call, unpack_call
from trilogue.commits.calls.continuations import continuing
from trilogue.commits.calls.large_values import LARGE_ARGUMENTS, ValueRef
from trilogue.commits.commit import listed_seqs, pack
from trilogue.durable.replay.asyncio_internals import may_proceed
from trilogue.durable.replay.attempt import Attempt
from trilogue.durable.replay.call_values import CallValues, Send
from trilogue.durable.replay.continuing import argument_of
from trilogue.durable.replay.journal import CallJournal, CallRecord, CallTooLong, JournalEntry, Kind, Subject
from trilogue.durable.replay.matching import Wanted, call_record, message_record, wanted_for
from trilogue.durable.replay.once import Steps
from trilogue.durable.replay.replay_order import BranchRequest, SharedWork

CALL_SEQ_BYTES: Final = 24  # An entry of a commit's `call_seqs`, without its session.
SEND_BYTES: Final = 32  # An entry of a commit's `sends` or `headers`, without its session and its content.
CHAIN_CALLS_MAX: Final = 64


class StopOutcome(NamedTuple):
    is_cancelled: bool = False  # True if the call will never begin.
    room_after: int = 0  # If the request must be repeated, the seq of the actor's call whose end makes room for it.


class CalledActors(Protocol):
    @property
    def stall_watchers(self) -> StallWatchers:
        """Those who are told of the stalls of awaited calls."""

    def listen_for(self, call: OutgoingCall) -> Listening | None:
        """Ask for the result of a call that is about to leave (``calls.waiting``)."""

    async def stop(self, call: OutgoingCall, seq: int) -> StopOutcome:
        """Cancel a stored call, or store a stop for it if it has begun."""

    async def ask[T](self, request: Callable[[Caller], Awaitable[T]]) -> T:
        """Make a request with the worker's client, and repeat it until the system responds."""

    async def group_of(self, session: str) -> str | None:
        """Return the group of an actor's class, or None if it has none. Raises `Unavailable`."""


class AwaitingHost(Protocol):
    sends: list[Send]  # The current event's sends that have not left.
    called: CalledActors

    def seed(self) -> str:
        """Return what stands for the event in the causes of its calls."""

    def check_new_call(self, call: OutgoingCall) -> None:
        """Raise `CannotContinue` if the event has already made its calls in another system."""

    def lack_seqs(self) -> None:
        """Raise an error, because the event needs the seq of an earlier call, which its commit does not have."""

    def early_room(self) -> tuple[int, int]:
        """Return how many bytes and how many sends the call's next commit has left, apart from the journal."""

    def send_early(self, sends: Sequence[Send]) -> None:
        """Add these awaited calls to the call's next commit."""

    async def send_calls(self) -> None:
        """Commit the early sends, if there are any. Wait until all awaited calls are stored, and `call_seqs` has them."""

    def outcome_of(self, call: OutgoingCall, seq: int, listening: Listening | None) -> Awaitable[bytes]:
        """Wait for the outcome of a stored call. `listening` is what `listen_for` has returned, if this attempt sent it."""

    def read_outcome(self, call: OutgoingCall, ref: ValueRef) -> Awaitable[bytes | None]:
        """Return the large outcome of a call, or None if it is not stored."""

    def large_values(self) -> CallValues: ...

    def steps(self) -> Steps: ...

    def hold_awaited(self) -> None:
        """Tell all workers that this call has a stop, until it has passed that on."""


@dataclass(slots=True, eq=False)
class PendingCall:
    call: OutgoingCall
    request: BranchRequest
    chain: Sequence[str]  # The actors that will wait for it.
    is_new: bool = False  # False while it may take a stored record.
    continues: int | None = None  # The index of the void call that it continues.
    is_abandoned: bool = False
    error: Exception | None = None
    _record: CallRecord | None = None

    @property
    def record(self) -> CallRecord:
        """Its description. That is made on first use, so the first turn of a fan-out does not wait for those of all calls."""
        call = self.call
        self._record = self._record or call_record(call.session, call.method, call.arguments, self.request.branch.id, call.name)
        return self._record


class CallTurns:
    """The calls that are due to leave, and the seqs of those that have left."""

    def __init__(self, attempt: Attempt, host: AwaitingHost) -> None:
        self.leaving: deque[PendingCall] = deque()
        self.listenings: dict[int, Listening | None] = {}  # By index, from when a call leaves until its outcome is awaited.
        self._attempt = attempt
        self._journal = attempt.journal
        self._host = host
        self.seqs_logged, seqs = listed_seqs(attempt.machine.call_seqs)  # The journal has the seqs of this many calls.
        self._has_seqs = self.seqs_logged + len(seqs) == len(self._journal.calls)  # A commit may have lost them.
        self._sending = SharedWork()
        self._seed = ""
        self._counts: dict[tuple[str, str, str | bytes], int] = {}  # Of the first `_counted` calls, by what identifies them.
        self._counted = 0

    def add(self, calls: Sequence[PendingCall]) -> None:
        is_first = not self.leaving
        self.leaving.extend(calls)
        try:
            self._journal.check_room(0, len(calls))
        except CallTooLong as error:
            self._refuse_all(error)
        if is_first:
            self._take_turn(is_commit_empty=False)

    async def seq_of(self, index: int) -> int:
        """Send the call if it has not left, and return its seq, or 0 if it was refused."""
        while (seq := self.known_seq(index)) is None:
            self.check_seqs()
            await self.send_all()
        return seq

    def known_seq(self, index: int) -> int | None:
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

    def check_seqs(self) -> None:
        if not self._has_seqs:
            self._host.lack_seqs()

    async def send_all(self) -> None:
        """Write a commit, and more while calls wait for their turns. If another branch does that, wait until it stops."""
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
                if not self.leaving:
                    return
                if not self._journal.calls or self.known_seq(len(self._journal.calls) - 1) is not None:
                    self._take_turn(is_commit_empty=True)
        finally:
            self._sending.end()

    def _take_turn(self, *, is_commit_empty: bool) -> None:
        """Add as many of the leaving calls to the next commit as fit. Detach or refuse one that fits into no commit."""
        sends = list[Send]()
        room_bytes, room_sends = self._host.early_room()
        while self.leaving and len(sends) < room_sends:
            if (wait := self.leaving[0]).is_abandoned:
                self.leaving.popleft()
                continue
            session, content = cast("Send", wait.call.send)
            record = wait.record
            send = session, _as_awaited(self._journal, wait, content, self._cause_of(record))
            size = bytes_of_send(send) + len(session.encode()) + CALL_SEQ_BYTES
            record_bytes = len(pack(record))
            if size > room_bytes and (sends or not is_commit_empty):
                break
            try:
                self._journal.check_room(record_bytes, 1)
                if size > room_bytes:
                    send = self._host.large_values().detached_send(send)
                    size = bytes_of_send(send) + len(session.encode()) + CALL_SEQ_BYTES
                if size > room_bytes:
                    raise _too_large(record, size, room_bytes)
            except MessageTooLarge as error:
                if isinstance(error, CallTooLong):
                    self._refuse_all(error)
                else:
                    wait.error, wait.is_abandoned = error, True
                continue
            self.leaving.popleft()
            self._record(wait)
            sends.append(send)
            room_bytes -= size
        self._host.send_early(sends)

    def _cause_of(self, record: CallRecord) -> int:
        """Return the cause of the call that leaves next. Equal calls are numbered as they leave, so no two get the same."""
        journal, counts = self._journal, self._counts
        self._seed = self._seed or self._host.seed()
        for earlier in journal.calls[self._counted :]:
            void = journal.get(Kind.CONTINUES, self._counted)
            if void is None or not argument_of(journal, void.value):  # A continuation has the cause of its origin.
                identity = earlier.session, earlier.method, earlier.name or earlier.canonical or earlier.digest
                counts[identity] = counts.get(identity, 0) + 1
            self._counted += 1
        identity = record.session, record.method, record.name or record.canonical or record.digest
        return cause_of(self._seed, *identity, counts.get(identity, 0))

    def _record(self, wait: PendingCall) -> None:
        attempt, index = self._attempt, len(self._journal.calls)
        attempt.recorder.add(JournalEntry(Kind.CALLED, index, 0, wait.record))
        if wait.continues is not None:
            attempt.recorder.add(JournalEntry(Kind.CONTINUES, index, 0, wait.continues))
        self.listenings[index] = self._host.called.listen_for(wait.call)
        attempt.identify(wait.request, index)
        attempt.begin(wait.request)

    def _refuse_all(self, error: CallTooLong) -> None:
        self._attempt.lacks_room("further calls cannot leave", error)
        while self.leaving:
            self.leaving.pop().error = MessageTooLarge(*error.args)


def _as_awaited(journal: CallJournal, wait: PendingCall, content: Content, cause: int) -> Content:
    body = pack_call(CALL, wait.call.method, wait.call.arguments, False, [*wait.chain], cause)
    if wait.continues is not None and (continued := argument_of(journal, wait.continues)) and (call := unpack_call(body)):
        body = pack_call(*continuing(call, continued))
    return HeadedBody(body, content.headers) if isinstance(content, HeadedBody) else body


def _as_seq(entry: Any) -> int:
    return entry if isinstance(entry, int) else 0


def bytes_of_send(send: Send) -> int:
    """Return how much of a commit a send takes. Its headers repeat its session."""
    session, content = send
    return len(content) + (len(session.encode()) + SEND_BYTES) * (2 if isinstance(content, HeadedBody) else 1)


def _too_large(record: CallRecord, size_bytes: int, room_bytes: int) -> MessageTooLarge:
    text = f"the call of {record.method} to {record.session!r} takes {size_bytes:,} bytes"
    text += f", but its sender's commit has room for {max(0, room_bytes):,}"
    return MessageTooLarge(f"{text}: pass a path or an id in place of a large value")


class AssumedCall(Exception):
    """The call does not leave, because its attempt only looks ahead. The argument is the outcome that it borrows, or None."""


class CallIssuer:
    def __init__(self, attempt: Attempt, host: AwaitingHost, turns: CallTurns) -> None:
        self._attempt = attempt
        self._journal = attempt.journal
        self._host = host
        self._turns = turns
        self._unawaited = attempt.branches.expressions.calls
        self._has_records = bool(self._journal.calls)
        self.groups: dict[str, str] = {}  # By the called actors.
        self.doubts: dict[tuple[str, str], tuple[Subject, str]] = {}  # Why a new call of an actor's method needs an operator.
        # These three are indexed by the `id` of a send.
        self._waits: dict[int, PendingCall] = {}
        self._dropped: dict[int, object] = {}  # Calls that must not leave. They are removed from the sends in one pass.
        self._unmatched: dict[int, tuple[Send, Wanted]] = {}
        self._names: set[tuple[str, str, str]] = set()
        attempt.premises.match_sends = self._match_all_sends

    def reserve_name(self, call: OutgoingCall) -> None:
        """Keep other calls from using the call's name, if it has one. A failure frees that again."""
        if (key := (call.session, call.method, call.name)) in self._names:
            self._dropped[id(call.send)] = call.send
            text = f"the name {call.name!r} was already used for a call of {call.method} to {call.session!r}"
            raise self._attempt.mistake(f"{text}: give each call its own name")
        if call.name:
            self._names.add(key)

    def free_name(self, call: OutgoingCall) -> None:
        self._names.discard((call.session, call.method, call.name))

    async def index_of(self, call: OutgoingCall, request: BranchRequest, chain: Sequence[str]) -> int:
        """Return the index of the call's record. A new call joins a commit, with the `chain` of the actors that wait for it."""
        wait = self._waits[id(call.send)] = PendingCall(call, request, chain)
        self.groups[call.session] = call.group
        try:
            check_chain(call, chain)
            if self._has_records and (index := await self._find(wait)) is not None:
                request.is_inserted = False
                self._attempt.identify(request, index)
                request.is_retry |= self._journal.origin_of(index).is_inserted  # The recorded past may still depend on it.
                return index
            if self._attempt.has_past:
                request.wanted = request.wanted or wanted_for(wait.record)
            if (borrowed := await self._attempt.defer(request, lambda: wait.record.preview)) is not None:
                raise AssumedCall(borrowed.value)
            if self.doubts and (doubt := self.doubts.get((call.session, call.method))) is not None:
                self._attempt.premises.doubt(*doubt)
                self._attempt.admit(request)
            self._host.check_new_call(call)
            self._turns.check_seqs()
            wait.is_new = True
            await asyncio.sleep(0)  # Let the other calls of a `gather` begin.
            self._attempt.check()
            if id(call.send) in self._waits:
                self._issue()
            while self._turns.leaving:
                await self._turns.send_all()
        finally:
            wait.is_abandoned = True
            if self._waits.pop(id(call.send), None) is not None:  # A call that was meant to be awaited must not leave one-way.
                self._dropped[id(call.send)] = call.send
                if LARGE_ARGUMENTS in call.arguments:
                    self._host.large_values().discard(call.arguments)
        if not isinstance(request.subject, int):
            raise wait.error or UsageError(f"the call of {call.method} to {call.session!r} belongs to an event that has ended")
        return request.subject

    async def _find(self, wait: PendingCall) -> int | None:
        """Return the index of the call's record, or None if the call must leave."""
        request = wait.request
        request.wanted = wanted_for(wait.record)
        if (record := await self._attempt.find(request.wanted, request)) is None:
            return None
        index = int(record.subject)
        if not self._journal.is_void(index):
            return index
        self._attempt.reach(index, request.branch)
        request.is_retry = True
        wait.continues = index if argument_of(self._journal, index) else None
        return None

    def _issue(self) -> None:
        """Move the new calls to the next commit, unless one would overtake a held send."""
        self._match_sends()
        staying, due, held = list[Send](), list[PendingCall](), set[str]()
        for send in self._host.sends:
            session, _ = send
            if (wait := self._waits.get(id(send))) is not None and wait.is_new:
                if session in held:
                    text = f"the call of {wait.call.method} to {session!r} would overtake an earlier one-way send to it"
                    advice = "send that after the call, or use `await ….start(…)` in place of `send`"
                    raise self._attempt.mistake(f"{text}, which leaves only with its commit: {advice}")
                due.append(wait)
            elif id(send) not in self._dropped:
                staying.append(send)
                if wait is None and id(send) not in self._unawaited:
                    held.add(session)
        for wait in due:
            del self._waits[id(wait.call.send)]
        self._host.sends, self._dropped = staying, {}
        self._turns.add(due)

    # ------------------------------------------------------------------ the one-way sends that remain

    def _one_way_sends(self) -> list[Send]:
        calls = self._dropped, self._waits, self._unawaited
        return [send for send in self._host.sends if not any(id(send) in some for some in calls)]

    def _match_sends(self) -> list[tuple[Send, Wanted]]:
        """Drop the one-way sends that have left in an earlier attempt. Return the others, as long as a record is left."""
        premises, known = self._attempt.premises, self._unmatched
        self._unmatched = {}
        for send in self._one_way_sends() if self._journal.left and premises.lookup.sends else ():
            _, wanted = one = known.get(id(send)) or (send, wanted_for(_record_of(send), is_one_way=True))
            if (record := premises.lookup.own(wanted) or premises.lookup.equal(wanted)) is None:
                self._unmatched[id(send)] = one
            else:
                premises.take(wanted, record)
                self._dropped[id(send)] = send
        return [*self._unmatched.values()]

    def _match_all_sends(self) -> bool:
        """Also let sends replace the records that are left. Return False if another branch may yet make a send unprompted."""
        premises, branches = self._attempt.premises, self._attempt.branches
        for send, wanted in self._match_sends():
            if (record := premises.lookup.next(wanted)) is not None:
                premises.take(wanted, record)
                self._dropped[id(send)] = send
        is_left = any(one.taker is None for one in premises.lookup.sends)
        return not (is_left and any(may_proceed(one, branches) for one in branches.by_task.values()))

    def held_back(self) -> list[Send]:
        self._match_sends()
        return self._one_way_sends()

    def finish(self) -> None:
        """Remove those of the event's sends that have left in an earlier attempt."""
        self._dropped |= {key: wait.call.send for key, wait in self._waits.items() if not wait.is_new}
        self._match_sends()
        leaving: list[Any] = [wait.call.send for wait in self._turns.leaving if not wait.is_abandoned]
        self._host.sends = [*leaving, *(send for send in self._host.sends if id(send) not in self._dropped)]


def _record_of(send: Send) -> CallRecord:
    """Describe a one-way send. Its method is "" if it is not a call."""
    session, content = send
    call = unpack_call(body := body_in(content))
    record = message_record(session, body, b"") if call is None else call_record(session, call.method, call.arguments, b"")
    return record._replace(branch=None)


def check_chain(call: OutgoingCall, chain: Sequence[str]) -> None:
    """Raise `UsageError` if these actors cannot wait for the call."""
    if call.session in chain:
        cycle = " -> ".join((*chain, call.session))
        raise UsageError(f"these actors would wait for each other forever: {cycle}; make one of the calls with `send`")
    if len(chain) > CHAIN_CALLS_MAX:
        raise UsageError(f"more than {CHAIN_CALLS_MAX} actors wait for each other in one chain, from {chain[0]} on")
