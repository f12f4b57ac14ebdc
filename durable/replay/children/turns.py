"""Sends the new calls of one attempt, and knows their seqs. Rules:

1. A call is one of the session's sends. It leaves with a commit that records it, while the event is still unfinished.
2. The calls that begin in one iteration of the event loop share that commit. If they do not fit, they leave in *turns*, one
   commit after another, and none gets its outcome before all have left.
"""

from collections import deque
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, Final, cast

from trilogue.actors.protocol.errors import MessageTooLarge
from trilogue.actors.protocol.format.headers import Content, HeadedBody
from trilogue.client.calls.early_results import Listening
from trilogue.commits.calls.call_messages import CALL, OutgoingCall, cause_of, pack_call, unpack_call
from trilogue.commits.calls.continuations import continuing
from trilogue.commits.commit import listed_seqs, pack
from trilogue.durable.replay.attempt import Attempt
from trilogue.durable.replay.call_values import Send
from trilogue.durable.replay.children.continuing import argument_of
from trilogue.durable.replay.children.host import AwaitingHost
from trilogue.durable.replay.journal import CallJournal, CallRecord, CallTooLong, JournalEntry, Kind
from trilogue.durable.replay.matching.call_records import call_record
from trilogue.durable.replay.replay_order import BranchRequest
from trilogue.durable.replay.shared_work import SharedWork

CALL_SEQ_BYTES: Final = 24  # An entry of a commit's `call_seqs`, without its session.
SEND_BYTES: Final = 32  # An entry of a commit's `sends` or `headers`, without its session and its content.


@dataclass(slots=True, eq=False)
class PendingCall:
    """A call that has not left."""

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
        """Queue these calls, and fill the next commit."""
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
        """Return the seq of a call that has left, or None if that is not known yet."""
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
        """Fail if the commit lacks the seqs of earlier calls."""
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
        """Fail the calls that have not left."""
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
