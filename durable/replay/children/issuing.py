"""Decides which calls and sends of an attempt are new, and hands those to the ``turns``. Rules:

1. In a later attempt, a call takes an earlier call's record (``matching``), and does not leave again.
2. The event's earlier one-way sends to the same actor leave just before a new call. Later attempts do not send them again.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from itertools import filterfalse
from typing import Final

from trilogue.actors.protocol.errors import UsageError
from trilogue.actors.protocol.format.handler_sessions import class_of
from trilogue.actors.protocol.format.headers import HeadedBody, body_in
from trilogue.client.calls.call_messages import OutgoingCall, pack_call, unpack_call
from trilogue.client.calls.continuations import continuing
from trilogue.client.calls.large_values import LARGE_ARGUMENTS
from trilogue.durable.call_machine import CallPhase
from trilogue.durable.replay.attempt import Attempt
from trilogue.durable.replay.call_values import Send
from trilogue.durable.replay.children.host import AwaitingHost
from trilogue.durable.replay.children.stops import ChildStops
from trilogue.durable.replay.children.turns import CallTurns, Leaving, PendingCall, origin_of, record_of
from trilogue.durable.replay.children.void_calls import VoidCalls
from trilogue.durable.replay.journal import Kind
from trilogue.durable.replay.matching.records import ANY, Seeker
from trilogue.durable.replay.matching.review import Occasion
from trilogue.durable.replay.matching.sends import CallMatchers
from trilogue.durable.replay.replay_order import BranchRequest

CHAIN_CALLS_MAX: Final = 64


class CallIssuer:
    """Gives each call of one attempt the index of its record."""

    def __init__(self, attempt: Attempt, host: AwaitingHost, turns: CallTurns, stops: ChildStops) -> None:
        self._attempt = attempt
        self._journal = attempt.journal
        self._host = host
        self._turns = turns
        self._stops = stops
        self._unawaited = attempt.branches.expressions.calls
        self._matchers = attempt.matchers
        self._void = None if attempt.matchers is None else VoidCalls(attempt)
        self._groups: dict[str, str] = {}  # By the called actors.
        # These two are indexed by the `id` of a send.
        self._waits: dict[int, PendingCall] = {}
        self._dropped: dict[int, object] = {}  # Calls that must not leave. They are removed from the sends in one pass.
        self._names: set[tuple[str, str, str]] = set()
        attempt.premises.sends = lambda: [record_of(attempt, send) for send in self._one_way_sends()]

    @property
    def groups(self) -> dict[str, str]:
        """The groups of the classes that the attempt has called."""
        return {class_of(session): group for session, group in self._groups.items()}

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
        self._groups[call.session] = call.group
        try:
            check_chain(call, chain)
            if self._matchers is None:
                await self._attempt.defer(request)
            elif (index := await self._match(wait, self._matchers)) is not None:
                request.is_inserted = False
                self._attempt.identify(request, index)
                return index
            self._host.check_new_call(call)
            if request.is_inserted:
                await self._attempt.yield_to_stop(request)
            self._turns.check_seqs()
            if self._attempt.machine.phase is CallPhase.STOPPING:
                await self._stops.pause_bystander(request)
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

    async def _match(self, wait: PendingCall, matchers: CallMatchers) -> int | None:
        """Return the index of the call's record, or None if the call is new."""
        attempt, request, matcher = self._attempt, wait.request, matchers.awaited
        seeker = wait.seeker = Seeker(wait.record, request.branch.passed)
        if self._void:
            seeker.has_void = self._void.is_due(wait.record, matcher.records.next(seeker, (ANY, request.branch.id)))
        if (record := matcher.at_once(seeker)) is None:
            request.is_retry, seeker.is_retry = matchers.may_replace_failed(wait.record)
            request.has_place = matcher.own_place(seeker) is not None
            await attempt.defer(request)
            request.has_place = False
            record = attempt.match_at_last(request.branch, matcher, seeker)
        if record is None:
            return None
        assert isinstance(record.subject, int)
        if record.is_contested and self._journal.get(Kind.RETURNED, record.subject) is None:
            attempt.review(Occasion.WORK)  # Two calls must not wait for one outcome, so the restart is due at once.
        matchers.note_awaited(record, origin_of(self._attempt, wait.call.send))
        return record.subject

    def _has_left(self, send: Send) -> bool:
        """Return whether an earlier attempt has made this one-way send. Ask only once."""
        return self._matchers is not None and self._matchers.has_left(
            record_of(self._attempt, send), origin_of(self._attempt, send)
        )

    def _unsent(self, sends: list[Send], waits: Mapping[int, PendingCall], matchers: CallMatchers) -> list[Send]:
        """Return the sends without those that have left, and make sure that the others are new."""
        sends = [send for send in sends if id(send) in waits or not self._has_left(send)]
        for wait in waits.values():
            assert wait.seeker is not None
            matchers.check_awaited(wait.seeker)
        for session in dict.fromkeys(session for session, _ in sends):
            self._attempt.record_matches(matchers.conclude(session, Occasion.WORK))
        return sends

    def _remaining_sends(self) -> list[Send]:
        dropped, self._dropped = self._dropped, {}
        return [send for send in self._host.sends if id(send) not in dropped]

    def _issue(self) -> None:
        """Move the new calls, and the one-way sends that precede them, to the next commit (rule 2)."""
        if self._attempt.reviews:
            self._attempt.review(Occasion.WORK)
        waits = {key: self._waits.pop(key) for key, wait in [*self._waits.items()] if wait.is_new}
        sends = self._remaining_sends()
        last = {waits[id(send)].call.session: position for position, send in enumerate(sends) if id(send) in waits}
        staying, due = list[Send](), list[Send]()
        for position, send in enumerate(sends):
            session, _ = send
            stays = position > last.get(session, -1) or id(send) in self._waits
            (staying if stays or id(send) in self._unawaited else due).append(send)
        if self._matchers is not None:
            due = self._unsent(due, waits, self._matchers)
        if self._void:
            for wait, index in zip(waits.values(), self._void.take([one.record for one in waits.values()]), strict=True):
                wait.continues = index
            for send in (one for one in due if id(one) not in waits):
                self._void.check_new(record_of(self._attempt, send))
        if self._attempt.has_past:
            self._admit(waits.values())
        self._host.sends = staying
        self._turns.add((Leaving(send, waits.get(id(send))) for send in due), len(waits))

    def _admit(self, waits: Collection[PendingCall]) -> None:
        for wait in waits:
            if wait.continues is not None:
                self._attempt.premises.repeated(wait.request, wait.continues)
        for wait in waits:
            self._attempt.admit(wait.request, f"makes a new call of {wait.call.method} to {wait.call.session!r}")

    # ------------------------------------------------------------------ the one-way sends that remain

    def _one_way_sends(self) -> list[Send]:
        calls = self._dropped, self._waits, self._unawaited
        return [send for send in self._host.sends if not any(id(send) in some for some in calls)]

    def held_back(self) -> list[Send]:
        """Return the one-way sends that will leave only when the event ends."""
        sends = self._one_way_sends()
        left = Counter[str]() if self._matchers is None else self._matchers.untaken_sends
        held = [one.send for one in self._turns.leaving if one.wait is None]
        for send in sends:
            left[send[0]] -= 1
            if left[send[0]] < 0:
                held.append(send)
        return held

    def _continuing(self, send: Send) -> Send:
        """Return a one-way send as the continuation of a void call, if it is one."""
        assert self._void is not None
        if (argument := self._void.take_one_way(record_of(self._attempt, send))) is None:
            return send
        session, content = send
        call = unpack_call(body_in(content))
        assert call is not None
        body = pack_call(*continuing(call, argument))
        return session, HeadedBody(body, content.headers) if isinstance(content, HeadedBody) else body

    def finish(self) -> None:
        """Remove those of the event's sends that have left in an earlier attempt (rule 2)."""
        self._dropped |= {key: wait.call.send for key, wait in self._waits.items() if not wait.is_new}
        sends = self._remaining_sends()
        if self._matchers is not None:
            sends = [*filterfalse(self._has_left, sends)]
            for session in self._matchers.sessions:
                self._matchers.conclude(session, Occasion.RETURN)
        if self._void:
            continued = [*map(self._continuing, sends)]
            for send in (one for one, other in zip(sends, continued, strict=True) if one is other):
                self._void.check_new(record_of(self._attempt, send))
            if self._attempt.machine.phase is not CallPhase.STOPPING:
                self._attempt.premises.check(None)
            sends = continued
        self._host.sends = [*(send for send, wait in self._turns.leaving if wait is None or not wait.is_abandoned), *sends]


def check_chain(call: OutgoingCall, chain: Sequence[str]) -> None:
    """Raise `UsageError` if these actors cannot wait for the call."""
    if call.session in chain:
        cycle = " -> ".join((*chain, call.session))
        raise UsageError(f"these actors would wait for each other forever: {cycle}; make one of the calls with `send`")
    if len(chain) > CHAIN_CALLS_MAX:
        raise UsageError(f"more than {CHAIN_CALLS_MAX} actors wait for each other in one chain, from {chain[0]} on")
