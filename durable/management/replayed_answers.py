"""Compares the answers of an actor's replay with those that its callers got.

An *answer* is a call's result, or its reply to a `reply_to` method. A reply does not name its call. So the one-way calls that
the replay makes to the receiving method are paired with the stored ones, beginning with the newest.
"""

import json
from dataclasses import dataclass, field
from hashlib import blake2b
from typing import Any, Final, NamedTuple

from trilogue.actors.protocol.format.headers import body_in
from trilogue.actors.protocol.ids import is_handler_id
from trilogue.client.calls.interface import ActorInterface, MethodInterface
from trilogue.client.commit_io.partition_io import PartitionAccess
from trilogue.client.reading.bulk import SeqRange
from trilogue.commits.calls.call_messages import SEND, CallMessage, unpack_call
from trilogue.commits.calls.continuations import CONTINUED
from trilogue.commits.calls.large_values import ValueRef, ref_of_call, ref_of_outcome, with_arguments
from trilogue.commits.calls.outcomes import JSON, VALUE, failure_in
from trilogue.commits.calls.readable import readable
from trilogue.commits.commit import HandlerCommit, pack
from trilogue.durable.management.equality import are_equal
from trilogue.durable.management.sent_replies import SentReplies
from trilogue.durable.management.stored_results import StoredResults
from trilogue.durable.workers.rules.effects import CallResult, HandledSession, PendingRun

SHOWN_CHARACTERS_MAX: Final = 80
REPLIES_BYTES_MAX: Final = 64 << 20
"""The memory for one actor's replayed replies. Further replies count as no longer stored."""
REPLY_OVERHEAD_BYTES: Final = 256


class _Reply(NamedTuple):
    seq: int
    method: MethodInterface
    outcome: bytes


@dataclass
class _Calls:
    """The replay's calls to one method of one actor, beginning with the first reply."""

    count: int = 0
    replies: dict[int, _Reply] = field(default_factory=dict)  # By their positions among these calls, from 0.


class ReplayedAnswers:
    """Observes the replay of one actor.

    Attributes:
        changed: Describes the first answer that differs from the original, or is None.
        lost: Names the first call whose original answer is no longer stored, or is None.
        has_sent: Whether the replay has sent anything.
    """

    def __init__(
        self, access: PartitionAccess, handled: HandledSession, interface: ActorInterface, archive: str, sent: SentReplies
    ) -> None:
        self.changed: str | None = None
        self.lost: str | None = None
        self.has_sent = False
        self._access = access
        self._handled = handled
        self._interface = interface
        self._results = StoredResults(access, archive)
        self._sent = sent
        self._calls: dict[tuple[str, str], _Calls] = {}  # By the receiver's session and method.
        self._replies_bytes = 0
        self._outputs = blake2b()

    @property
    def outputs(self) -> bytes:
        """A digest of all results and sends of the replay."""
        return self._outputs.digest()

    async def follow(self, commit: HandlerCommit) -> None:
        """Prepare for the events up to this commit."""
        await self._results.follow(commit)

    async def has_failed(self, seq: int) -> bool:
        """Return whether the caller of this call got an error."""
        return failure_in(await self._results.outcome_of(seq) or b"") is not None

    async def skipped(self, first: int, last: int) -> None:
        """Note that these messages had no effect. Their errors may have gone to a method that also receives replies."""
        if self._calls:
            async for run in self._access.runs(SeqRange(self._handled.session, first - 1, last)):
                for body in run.bodies:
                    _, on_error = _receivers_of(unpack_call(body), run.sender_id)
                    if on_error in self._calls:
                        self._calls[on_error].count += 1

    async def replayed(self, message: PendingRun | None, result: CallResult) -> None:
        """Note an event that took effect, and compare its result. `message` is None for a timer."""
        sends = [(target, body_in(one)) for target, one in result.sends]
        self._outputs.update(pack((sends, result.results)))
        self.has_sent = self.has_sent or bool(sends)
        call = unpack_call(message.bodies[0]) if message else None
        if message is None or call is None or call.kind > SEND:
            self._count_calls(sends)
            return
        seq = message.first_seq
        method = self._interface.method(call.method)
        await self._compare_result(seq, method, result)
        reply_to, _ = _receivers_of(call, message.sender_id)
        if reply_to is not None and sends:
            _, body = sends[-1]  # The reply is sent after the method has returned.
            self._count_calls(sends[:-1])
            reply = unpack_call(body)
            if reply is not None and (ref := ref_of_call(reply)) is not None:
                reply = with_arguments(reply, _replayed_value(result, ref))
            self._keep_reply(reply_to, seq, method, reply)
            sends = sends[-1:]
        self._count_calls(sends)

    async def compare_replies(self, commit: HandlerCommit, number: int) -> None:
        """Compare the replies that were replayed since the last comparison. The replay must have reached commit `number`."""
        for (target, receiver), calls in self._calls.items():
            bodies = await self._sent.newest_first(self._handled.sender, target, commit, number)
            stored = (call for call in map(unpack_call, bodies) if call and (call.kind, call.method) == (SEND, receiver))
            originals = dict(zip(reversed(range(calls.count)), stored, strict=False))
            for position, (seq, method, outcome) in calls.replies.items():
                original = _outcome_in(await self._whole_call(target, originals.get(position)))
                if original is None:
                    self._note_lost(seq, method, outcome)
                elif self.changed is None and not _are_same(method, original, outcome):
                    text = f"replied {_shown(method, original)} to {target!r}, but would now reply {_shown(method, outcome)}"
                    self.changed = f"its call {seq} ({method.name}) {text}"
        self._calls = {}
        self._replies_bytes = 0

    async def _whole_call(self, actor: str, call: CallMessage | None) -> CallMessage | None:
        if call is None or (ref := ref_of_call(call)) is None:
            return call
        arguments = await self._access.parts.values.read_arguments(actor, ref)
        return None if arguments is None else call._replace(arguments=arguments)

    async def _compare_result(self, seq: int, method: MethodInterface, result: CallResult) -> None:
        original, outcome = await self._results.outcome_of(seq), result.results.get(seq)
        if original == outcome:
            return
        if original is not None and (ref := ref_of_outcome(original)) is not None:
            original = await self._access.parts.values.read(self._handled.session, ref)
        if outcome is not None and (ref := ref_of_outcome(outcome)) is not None:
            outcome = _replayed_value(result, ref)
        if original is None:
            if outcome is not None:
                self._note_lost(seq, method, outcome)
        elif self.changed is None and (outcome is None or not _are_same(method, original, outcome)):
            now = "nothing" if outcome is None else _shown(method, outcome)
            self.changed = f"its call {seq} ({method.name}) returned {_shown(method, original)}, but would now return {now}"

    def _note_lost(self, seq: int, method: MethodInterface, outcome: bytes) -> None:
        is_none = outcome in (VALUE + pack(None), JSON + b"null")
        has_no_answer = is_none and method.hints.get("return", type(None)) is type(None)
        if self.lost is None and not has_no_answer:
            self.lost = f"call {seq} ({method.name})"

    def _keep_reply(self, receiver: tuple[str, str], seq: int, method: MethodInterface, reply: CallMessage | None) -> None:
        if (outcome := _outcome_in(reply)) is None:  # The receiver takes no argument.
            return
        self._replies_bytes += len(outcome) + REPLY_OVERHEAD_BYTES
        if self._replies_bytes > REPLIES_BYTES_MAX:
            self._note_lost(seq, method, outcome)
            return
        calls = self._calls.setdefault(receiver, _Calls())
        calls.replies[calls.count] = _Reply(seq, method, outcome)

    def _count_calls(self, sends: list[tuple[str, bytes]]) -> None:
        for target, body in sends if self._calls else ():
            call = unpack_call(body)
            if call is not None and call.kind == SEND and (target, call.method) in self._calls:
                self._calls[target, call.method].count += 1


def _replayed_value(result: CallResult, ref: ValueRef) -> bytes:
    """Return the large value to which a replayed send or outcome refers. A replay does not store it."""
    return b"".join(next(write.value.parts for write in result.values if write.value.ref == ref))


def _receivers_of(call: CallMessage | None, sender_id: str) -> tuple[tuple[str, str] | None, tuple[str, str] | None]:
    """Return the session and the method that get a call's result, and those that get its error."""

    def receiver(stored: Any) -> tuple[str, str] | None:
        match stored:
            case [str(session), str(method), str(), *_]:
                return session, method
        return None

    if call is None or call.kind != SEND or not (is_handler_id(sender_id) or CONTINUED in call.arguments):
        return None, None
    match call.detail:
        case [reply_to, on_error, *_]:
            return receiver(reply_to), receiver(on_error)
    return None, None


def _outcome_in(reply: CallMessage | None) -> bytes | None:
    """Return the value that a reply passes, as an outcome."""
    value = None if reply is None else next(iter(reply.arguments.values()), None)
    return VALUE + value if isinstance(value, bytes) else None


def _are_same(method: MethodInterface, original: bytes, replayed: bytes) -> bool:
    """Return whether two outcomes have equal values. An original that no longer fits the method's hint differs."""
    if original == replayed:
        return True
    try:
        if original[:1] == replayed[:1] == JSON and are_equal(json.loads(original[1:]), json.loads(replayed[1:])):
            return True
        value = method.value_of(replayed)
        # Loading JSON can drop fields, which would hide a difference. Apart from their order, all characters must survive.
        if replayed[:1] == JSON and sorted(method.outcome_of(value, True)) != sorted(replayed):
            return False
        return are_equal(method.value_of(original), value)
    except Exception:  # The user's validators may raise anything.
        return False


def _shown(method: MethodInterface, outcome: bytes) -> str:
    if outcome[:1] != VALUE:
        text = outcome[1:].decode(errors="replace") if outcome[:1] == JSON else "an error"
    else:
        try:
            text = repr(method.value_of(outcome))
        except Exception:
            text = repr(readable(outcome[1:], shortens=True))
    return text if len(text) <= SHOWN_CHARACTERS_MAX else f"{text[:SHOWN_CHARACTERS_MAX]}…"
