"""The calls to actors that one event awaits. Like steps, they are recorded, so that each counts once in all attempts. Rules:

1. An awaited call is one of the session's sends. It leaves with a commit that records it, while the event is still unfinished.
   The calls that begin in one iteration of the event loop share that commit.
2. The event's earlier one-way sends to the same actor leave just before it. Later attempts do not send them again.
3. In a later attempt, a call takes the record of a call to the same method of the same actor, and gets that call's outcome. It
   prefers a record with equal arguments, and otherwise takes the first that no other call has taken.
4. An outcome never changes, and the called actor keeps it. So it is only recorded with the next commit, and if it is small.
5. If a call fails, and the attempt then fails without beginning other work, the next attempt makes a new call.

The stored record is ``[[[session, method, digest, outcome, is_open] …], [[session, method, sends that have left] …]]``.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass
from hashlib import blake2b
from typing import Any, Final, Protocol

from trilogue.actors.protocol.errors import CallTimeout, MessageTooLarge, NoResult, UsageError
from trilogue.actors.protocol.format.headers import Content, HeadedBody
from trilogue.client.calls.call_messages import CALL, pack_call, unpack_call
from trilogue.client.calls.cancellations import Cancellation, cancelled_outcome
from trilogue.client.calls.one_way import OutgoingCall
from trilogue.client.calls.outcomes import ERROR
from trilogue.client.durable.commits import pack, unpack

RECORD_NAME: Final = "\0awaited calls"
"""The name of the record among the event's steps."""
CHAIN_CALLS_MAX: Final = 64
OUTCOMES_BYTES_MAX: Final = 64 * 1024
RECORD_OVERHEAD_BYTES: Final = 32
REMATCH_S: Final = 0.02
"""How long a call whose arguments match no record lets the attempt's other tasks take theirs."""

Send = tuple[str, Content]


class AwaitingHost(Protocol):
    """The services that a handler call provides to its awaited calls. `event` identifies the event that they belong to."""

    sends: list[Send]  # The current event's sends that have not left.

    def check_current(self, event: Any) -> None:
        """Raise `Superseded` if the call has ended, or has moved on to another event."""

    def send_early(self, sends: Sequence[Send], awaited_positions: Sequence[int], record_bytes: int) -> None:
        """Add these sends to the call's next commit. If they do not fit, raise `MessageTooLarge` and change nothing."""

    async def seq_of(self, event: Any, index: int) -> Any:
        """Commit and send the event's awaited call with this index, if necessary, and return its entry in `call_seqs`."""

    async def outcome_of(self, call: OutgoingCall, seq: int) -> bytes:
        """Wait for the outcome of a stored call."""


@dataclass(slots=True, eq=False)
class _Record:
    session: str
    method: str
    digest: bytes  # Of the arguments.
    outcome: bytes | None = None
    is_open: bool = True  # Whether a later attempt's call may take this record.


@dataclass(slots=True, eq=False)
class _Wait:
    call: OutgoingCall
    digest: bytes
    index: int | None = None  # The call's record.
    is_decided: bool = False  # False while it is unknown whether the call takes a stored record.
    is_issued: bool = False
    error: Exception | None = None


class AwaitedCalls:
    """The awaited calls of one attempt.

    `stored` is the record of earlier attempts, and `stored_seqs` the length of their commit's `call_seqs`. `chain` has the
    actors that wait for this event, including its own.
    """

    def __init__(self, host: AwaitingHost, event: object, stored: bytes | None, stored_seqs: int, chain: Sequence[str]) -> None:
        self._host = host
        self._event = event
        self._chain = chain
        records, left, *_ = unpack(stored) if stored else ((), ())
        self._records = [_Record(*fields) for fields in records]
        self._has_seqs = stored_seqs == len(self._records)  # An earlier release drops them when it rewrites the commit.
        self._untaken: dict[tuple[str, str], list[int]] = {}
        for index, record in enumerate(self._records):
            if record.is_open:
                self._untaken.setdefault((record.session, record.method), []).append(index)
        # By session and method: how many one-way sends have left in any attempt, and how many this attempt has made.
        self._left = Counter({(session, method): count for session, method, count in left})
        self._made = Counter[tuple[str, str]]()
        self._waits: dict[int, _Wait] = {}  # The calls that are still among the host's sends, by the `id` of their send.
        self._unhandled: list[_Record] = []  # The failed calls that no other work has followed.
        self._outcomes_bytes = sum(len(record.outcome or b"") for record in self._records)
        self._sending = asyncio.Lock()

    def packed(self) -> bytes:
        """Return the record to store."""
        left = [(session, method, count) for (session, method), count in self._left.items()]
        packed: bytes = pack(([(one.session, one.method, one.digest, one.outcome, one.is_open) for one in self._records], left))
        return packed

    async def outcome(self, call: OutgoingCall) -> bytes:
        """Send the call, unless an earlier attempt has, and wait for its outcome."""
        self._host.check_current(self._event)
        self.proceed()
        index = await self._record_of(call)
        record = self._records[index]
        if (outcome := record.outcome) is None:
            self._check_seqs()
            async with self._sending:
                seq = await self._host.seq_of(self._event, index)
            if not isinstance(seq, int):
                raise NoResult(f"{call.session!r} has refused the call of {call.method}, and an operator has skipped it")
            outcome = await self._host.outcome_of(call, seq)
            self._host.check_current(self._event)
            if self._outcomes_bytes + len(outcome) <= OUTCOMES_BYTES_MAX:
                self._outcomes_bytes += len(outcome)
                record.outcome = outcome
        if outcome.startswith(ERROR):
            self._unhandled.append(record)
        if outcome == cancelled_outcome(Cancellation.TIMED_OUT):
            why = "does that actor wait for this one, is it parked, or does it have no worker?"
            raise CallTimeout(f"the call of {call.method} to {call.session!r} did not begin in time, and will never run: {why}")
        return outcome

    def proceed(self) -> None:
        """Note that the handler begins other work, so that later attempts must see the same failures (rule 5)."""
        self._unhandled.clear()

    def fail(self) -> None:
        """Note that the attempt has failed (rule 5)."""
        for record in self._unhandled:
            record.is_open = False

    def finish(self) -> None:
        """Remove those of the event's one-way sends that have left in an earlier attempt (rule 2)."""
        if self._left:
            self._host.sends = [send for send in self._host.sends if not self._has_left(_kind_of(send), self._made)]

    async def _record_of(self, call: OutgoingCall) -> int:
        wait = self._waits[id(call.send)] = _Wait(call, blake2b(pack(call.arguments), digest_size=8).digest())
        try:
            self._check_chain(call)
            untaken = self._untaken.get((call.session, call.method), [])
            wait.index = next((index for index in untaken if self._records[index].digest == wait.digest), None)
            if wait.index is None and untaken:
                await asyncio.sleep(REMATCH_S)
                wait.index = untaken[0] if untaken else None
            if wait.index is not None:
                untaken.remove(wait.index)
            else:
                self._check_seqs()
            wait.is_decided = True
            await asyncio.sleep(0)  # Let the other calls of a `gather` begin.
            self._host.check_current(self._event)
            if not wait.is_issued:
                self._issue()
        finally:
            if self._waits.pop(id(call.send), None) is not None:  # A call that was meant to be awaited must not leave one-way.
                self._host.sends = [send for send in self._host.sends if send is not call.send]
        if wait.error is not None:
            raise wait.error
        assert wait.index is not None
        return wait.index

    def _check_seqs(self) -> None:
        if not self._has_seqs:
            raise UsageError("the outcome of a call that an earlier attempt awaited is not stored any more")

    def _check_chain(self, call: OutgoingCall) -> None:
        if call.session in self._chain:
            chain = " -> ".join((*self._chain, call.session))
            raise UsageError(f"these actors would wait for each other forever: {chain}; leave out one `await`")
        if len(self._chain) > CHAIN_CALLS_MAX:
            raise UsageError(f"more than {CHAIN_CALLS_MAX} actors wait for each other in one chain, from {self._chain[0]} on")

    def _issue(self) -> None:
        """Move the decided calls, and the one-way sends that precede them, to the next commit (rules 1 and 2)."""
        waits = {key: wait for key, wait in self._waits.items() if wait.is_decided}
        last = {waits[id(send)].call.session: position for position, send in enumerate(self._host.sends) if id(send) in waits}
        made = self._made.copy()
        staying, leaving, positions, new = list[Send](), list[Send](), list[int](), list[_Wait]()
        for position, send in enumerate(self._host.sends):
            session, content = send
            wait = self._waits.get(id(send))
            if position > last.get(session, -1) or (wait is not None and not wait.is_decided):
                staying.append(send)
            elif wait is None:
                if not self._has_left(_kind_of(send), made):
                    leaving.append(send)
            elif wait.index is None:
                positions.append(len(leaving))
                leaving.append((session, self._as_awaited(wait.call, content)))
                new.append(wait)
        records = [_Record(wait.call.session, wait.call.method, wait.digest) for wait in new]
        try:
            self._host.send_early(leaving, positions, sum(map(_size_of, (*self._records, *records))) + self._outcomes_bytes)
        except MessageTooLarge as error:
            self._refuse(waits, error)
            return
        self._host.sends = staying
        self._made = made
        self._left |= made
        for index, wait in enumerate(new, len(self._records)):
            wait.index = index
        self._records += records
        for key, wait in waits.items():
            del self._waits[key]
            wait.is_issued = True
            if wait.index is None:
                advice = "await the calls to one actor in the order in which they were made, or with asyncio.gather"
                wait.error = UsageError(f"the call of {wait.call.method} to {wait.call.session!r} has left one-way: {advice}")

    def _refuse(self, waits: dict[int, _Wait], error: MessageTooLarge) -> None:
        """Fail calls that do not fit into one commit. None of them leaves."""
        self._host.sends = [send for send in self._host.sends if id(send) not in waits]
        for key, wait in waits.items():
            del self._waits[key]
            wait.is_issued = True
            wait.error = MessageTooLarge(f"{len(waits):,} awaited calls do not fit into one commit: await them in batches")
            wait.error.__cause__ = error

    def _has_left(self, kind: tuple[str, str], made: Counter[tuple[str, str]]) -> bool:
        """Count a one-way send in `made`, and return whether an earlier attempt has sent it."""
        made[kind] += 1
        return made[kind] <= self._left[kind]

    def _as_awaited(self, call: OutgoingCall, content: Content) -> Content:
        body = pack_call(CALL, call.method, call.arguments, False, [*self._chain])
        return HeadedBody(body, content.headers) if isinstance(content, HeadedBody) else body


def _kind_of(send: Send) -> tuple[str, str]:
    """Return the session and the method of a send. The method is "" if the send is not a call."""
    session, content = send
    call = unpack_call(content.body if isinstance(content, HeadedBody) else content)
    return session, "" if call is None else call.method


def _size_of(record: _Record) -> int:
    """Return about how much a record takes in a commit, with its entry in `call_seqs`."""
    return 2 * len(record.session.encode()) + len(record.method) + RECORD_OVERHEAD_BYTES
