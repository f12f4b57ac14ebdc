"""Compares the answers of an actor's replay with those that its callers got.

An *answer* is a call's result, or its reply to a `reply_to` method. A reply does not name its call. So the one-way calls that
the replay makes to the receiving method are paired with the stored ones, beginning with the newest.

A reply is stored only in its receiver's session. Many actors may reply to one receiver, so a rebuild reads each receiver's
session once, and keeps what its group has sent there.

Values are compared by their contents. `==` does not suffice: a class may lack it or leave fields out of it, NaN differs from
itself, and True equals 1.
"""

import asyncio
import json
from collections import deque
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from hashlib import blake2b
from itertools import repeat
from typing import Any, Final, NamedTuple

from trilogue.actors.protocol.caches import BoundedCache
from trilogue.actors.protocol.format import handler_sessions, headers
from trilogue.actors.protocol.format.records import RUN, Run
from trilogue.actors.protocol.ids import MOVED_HANDLER_ID, is_handler_id, sender_of
from trilogue.client.calls.interface import ActorInterface, MethodInterface
from trilogue.client.commit_io.partition_io import PartitionAccess, partition_for
from trilogue.client.parts import ClientParts
from trilogue.client.reading.bulk import SeqRange
from trilogue.commits.calls.call_messages import SEND, CallMessage, unpack_call
from trilogue.commits.calls.continuations import CONTINUED
from trilogue.commits.calls.large_values import ValueRef, ref_of_call, ref_of_outcome, with_arguments
from trilogue.commits.calls.outcomes import JSON, VALUE, failure_in
from trilogue.commits.calls.readable import readable
from trilogue.commits.commit import HandlerCommit, pack, rank_of
from trilogue.durable.workers.rules.effects import CallResult, HandledSession, PendingRun
from trilogue.values.collections.durable_list import DurableList
from trilogue.values.comparing.equality import fields_of
from trilogue.values.libraries.arrays import are_equal_objects, has_objects, is_array
from trilogue.values.tables.kinds import kind_of
from trilogue.values.type_hints.hints import is_record

PAGE_MESSAGES_MAX: Final = 256
ENTRY_OVERHEAD_BYTES: Final = 256

type _Bodies = dict[tuple[int, int], bytes | None]
"""{(rank of the identity, n): body}. The body is None if the message was edited."""
SHOWN_CHARACTERS_MAX: Final = 80
REPLIES_BYTES_MAX: Final = 64 << 20
"""The memory for one actor's replayed replies. Further replies count as no longer stored."""
REPLY_OVERHEAD_BYTES: Final = 256


class StoredResults:
    """The results of one actor. It holds one page of the session `archive` at a time."""

    def __init__(self, access: PartitionAccess, archive: str) -> None:
        self._access = access
        self._archive = archive
        self._commit = HandlerCommit(0)
        self._head = 0
        self._read_upto = 0
        self._page: dict[int, bytes] = {}
        self._last_call = 0  # The highest seq of a call that any page has had.

    async def follow(self, commit: HandlerCommit) -> None:
        """Continue with a newer commit. The results that it omits were archived before it was stored."""
        self._commit = commit
        _, archived_count, _ = commit.archive or (0, 0, False)
        if archived_count:
            self._head = (await self._access.heads([self._archive]))[self._archive]

    async def outcome_of(self, seq: int) -> bytes | None:
        """Return the outcome of a call, or None if none is stored. Seqs must not decrease from one request to the next."""
        newest = self._commit.results
        if newest and seq >= min(newest):
            return newest.get(seq)
        while self._last_call < seq and self._read_upto < self._head:
            await self._read_page()
        return self._page.get(seq)

    async def _read_page(self) -> None:
        upto = min(self._head, self._read_upto + PAGE_MESSAGES_MAX)
        [runs] = await self._access.read([SeqRange(self._archive, self._read_upto, upto)])
        self._read_upto = runs[-1].first_seq + len(runs[-1].bodies) - 1 if runs else upto
        identity, _, _ = self._commit.archive or (0, 0, False)
        # The messages of other senders were left by a removed group.
        bodies = (body for run in runs if handler_sessions.identity_of(run.sender_id) == identity for body in run.bodies)
        self._page = {seq: outcome for body in bodies for seq, outcome in handler_sessions.archived_results(body).items()}
        self._last_call = max(self._page, default=self._last_call)


class _Receiver:
    """The messages of a group's handlers in one session, without a gap up to seq `upto`."""

    def __init__(self) -> None:
        self.upto = 0
        self.by_sender: dict[str, _Bodies] = {}
        self.size_bytes = ENTRY_OVERHEAD_BYTES

    def add(self, run: Run, sender_prefix: str, bytes_max: int) -> None:
        if run.first_seq > self.upto + 1 or self.size_bytes > bytes_max:
            self.clear()
        self.upto = run.first_seq + len(run.bodies) - 1
        is_handlers = run.sender_id.startswith(sender_prefix) and is_handler_id(run.sender_id)
        if is_handlers and not run.sender_id.endswith(MOVED_HANDLER_ID):
            bodies = self.by_sender.setdefault(sender_of(run.sender_id), {})
            for n, body in enumerate(run.bodies, run.first_n):
                bodies[rank_of(handler_sessions.identity_of(run.sender_id)), n] = None if run.kind != RUN else body
                self.size_bytes += len(body) + ENTRY_OVERHEAD_BYTES

    def clear(self) -> None:
        self.by_sender = {}
        self.size_bytes = ENTRY_OVERHEAD_BYTES


class SentReplies:
    def __init__(self, parts: ClientParts, group: str) -> None:
        self._parts = parts
        # If one receiver alone needs more, its older messages count as no longer stored.
        self._bytes_max = bytes_max = parts.links.limits.sent_replies_bytes_max
        self._group = group
        self._receivers = BoundedCache[str, _Receiver](bytes_max, lambda one: min(one.size_bytes, bytes_max))
        self._reading = asyncio.Lock()

    async def newest_first(self, sender: str, target: str, commit: HandlerCommit, number: int) -> Iterator[bytes]:
        """Return what `sender` has sent to `target` up to its commit `number`, back to the first message that is gone."""
        async with self._reading:
            bodies = dict((await self._read(target)).by_sender.get(sender, {}))
        refused = commit.parked.refused if commit.parked is not None else ()
        for its_target, identity, first_n, unsent in (*refused, *commit.sends):  # These may not have arrived yet.
            if its_target == target:
                bodies |= {(rank_of(identity), n): body for n, body in enumerate(unsent, first_n)}
        # A later commit continues the numbers of `commit`, or uses its own number as a new identity.
        end = (rank_of(commit.identity), commit.next_n.get(target, 1)) if commit.next_n else (number + 1, 0)
        newest_first = (bodies[key] for key in sorted(bodies, reverse=True) if key < end)
        return iter(newest_first.__next__, None)  # It ends at an edited message.

    async def _read(self, session: str) -> _Receiver:
        receiver = self._receivers.get(session, _Receiver())
        self._receivers.drop(session)  # Its size changes.
        access, _ = await partition_for(self._parts, self._group, session)
        head = (await access.heads([session]))[session]
        async for run in access.runs(SeqRange(session, receiver.upto, head)):
            receiver.add(run, f"@{self._group}/", self._bytes_max)
        if receiver.upto < head:
            receiver.clear()
            receiver.upto = head
        self._receivers.put(session, receiver)
        return receiver


def are_equal(old: Any, new: Any, stored: Any = None) -> bool:
    """Return whether two values have equal contents.

    `stored` may be the plain data from which `old` was loaded. Fields that were added to a class since then are ignored.
    """
    if old is new:  # pandas' NA has no truth value.
        return True
    if kind_of(type(old)) or kind_of(type(new)):
        from trilogue.values.tables.table_codec import are_equal_tables

        return are_equal_tables(old, new, are_equal)
    if is_array(type(old)) and is_array(type(new)) and has_objects(old):
        return are_equal_objects(old, new, are_equal)
    if is_record(type(old)) or is_record(type(new)):
        return type(old) is type(new) and not different_fields(old, new, stored)
    if isinstance(old, Mapping) and isinstance(new, Mapping):
        items = _stored_items([*stored.values()] if type(stored) is dict else None, len(old))
        return old.keys() == new.keys() and all(map(are_equal, old.values(), map(new.get, old), items))
    if isinstance(old, list | tuple | deque | DurableList) and isinstance(new, list | tuple | deque | DurableList):
        return len(old) == len(new) and all(map(are_equal, old, new, _stored_items(stored, len(old))))
    if isinstance(old, bool) != isinstance(new, bool) or getattr(old, "shape", ()) != getattr(new, "shape", ()):
        return False
    try:
        equal = (old == new) | ((old != old) & (new != new))  # For arrays, this compares each item.
        return bool(equal.all() if hasattr(equal, "all") else equal)
    except Exception:  # The user's `__eq__` may raise anything.
        return False


def different_fields(old: Any, new: Any, stored: Any = None) -> list[str]:
    """Return the names of the fields in which two instances of a dataclass or a model differ. See `are_equal`."""
    old_fields = fields_of(old, every=True) or {}
    new_fields = fields_of(new, every=True) or {}
    names = [*(old_fields | new_fields)]
    if type(stored) is dict and stored.keys() <= {*names}:  # Otherwise a field that seems new may have been renamed.
        names = [*stored]
    else:
        stored = {}
    return [name for name in names if not are_equal(old_fields.get(name), new_fields.get(name), stored.get(name))]


def _stored_items(stored: Any, count: int) -> Iterable[Any]:
    return stored if type(stored) is list and len(stored) == count else repeat(None)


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
        self.results = StoredResults(access, archive)
        self._sent = sent
        self._calls: dict[tuple[str, str], _Calls] = {}  # By the receiver's session and method.
        self._replies_bytes = 0
        self._outputs = blake2b()

    @property
    def outputs(self) -> bytes:
        return self._outputs.digest()

    async def has_failed(self, seq: int) -> bool:
        return failure_in(await self.results.outcome_of(seq) or b"") is not None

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
        sends = [(target, headers.body_in(one)) for target, one in result.sends]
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
        original, outcome = await self.results.outcome_of(seq), result.results.get(seq)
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
