"""Decides which calls of an attempt are new, and hands those to the ``turns``. Rules:

1. In a later attempt, a call takes an earlier call's record (``lookup``), and does not leave again, unless that is void.
2. A one-way send is held until the event commits. So it is a mistake to make a new call that would overtake one.
3. A stored journal may list one-way sends that have left before a call (`Kind.LEFT`). Those are not sent again.
"""

import asyncio
from collections.abc import Sequence
from typing import Any, Final

from trilogue.actors.protocol.errors import UsageError
from trilogue.actors.protocol.format.headers import body_in
from trilogue.commits.calls.call_messages import OutgoingCall, unpack_call
from trilogue.commits.calls.large_values import LARGE_ARGUMENTS
from trilogue.durable.replay.asyncio_internals import may_proceed
from trilogue.durable.replay.attempt import Attempt
from trilogue.durable.replay.call_values import Send
from trilogue.durable.replay.children.continuing import argument_of
from trilogue.durable.replay.children.host import AwaitingHost
from trilogue.durable.replay.children.turns import CallTurns, PendingCall
from trilogue.durable.replay.journal import CallRecord, Subject
from trilogue.durable.replay.matching.call_records import call_record, message_record
from trilogue.durable.replay.matching.lookup import Wanted, wanted_for
from trilogue.durable.replay.replay_order import BranchRequest

CHAIN_CALLS_MAX: Final = 64


class AssumedCall(Exception):
    """The call does not leave, because its attempt only looks ahead. The argument is the outcome that it borrows, or None."""


class CallIssuer:
    """Gives each call of one attempt the index of its record."""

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
        """Let another call use the name of one that has failed."""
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
        """Return the one-way sends that will leave when the event ends."""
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
