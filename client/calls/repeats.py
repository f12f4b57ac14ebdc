"""Lets a repeated call join its *original*: an earlier call of this client with the same sender, key and body.

- Until the original is acked, all repeats share its message, and get its ack or its refusal.
- An acked original is kept only if a caller has given up on it, and until a caller has got its response. A repeat then needs no
  message, and finds a result that has arrived in between.
- It is kept for `original_kept_ms` after it was last given up, because the client does not learn when another process frees the
  key.
- Beyond `originals_kept_max` or `originals_bytes_max`, the oldest are dropped. The outbox bounds the unacked ones.

A repeat that finds no original is sent, and the SessionActor recognizes it by its digest. But the bytes may differ, as when a
call from Python is repeated as JSON. The SessionActor then refuses the call, and the caller takes these steps:

- The caller reads the original call, and compares the decoded arguments. A caller that sends JSON lacks the method's type
  hints, so it asks the actor's worker to compare them. Two JSON calls need no worker, because equal JSON calls differ at most
  in the fields that the catalogue has declared for them (``values.json_marks``).
- If the arguments are equal, the caller sends the original's body with the same key. The SessionActor then recognizes it as a
  duplicate. Because only the SessionActor makes that decision, the call counts once even if the caller's read was outdated.
- If the caller cannot read the original, it sends its own body without names and marks of secrets, if that differs.
"""

import asyncio
import copy
import math
from collections import OrderedDict
from collections.abc import Awaitable, Callable, Container
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from trilogue.actors.protocol.errors import CallTimeout, ConflictingKey, Forbidden, MessageTooLarge, Unavailable
from trilogue.actors.protocol.limits import Limits
from trilogue.actors.protocol.messages import Ack
from trilogue.actors.runtime.clocks import wall_us
from trilogue.client.calls.interface import MethodInterface
from trilogue.client.calls.large_calls import DetachedBody, LargeCalls, detached, whole_call
from trilogue.client.outbox.bulk_posts import Waiter
from trilogue.client.outbox.partition_flow import PartitionFlow
from trilogue.commits.calls.call_messages import SCHEDULE, Arguments, CallMessage, pack_call, pack_comparison, unpack_call
from trilogue.commits.calls.outcomes import ARE_EQUAL
from trilogue.commits.calls.schedules import TIMES_FIELDS
from trilogue.values.class_changes.names import without_names
from trilogue.values.json_marks import without_marks
from trilogue.values.value_format import unfenced

type Query = Callable[[bytes], Awaitable[bytes]]
"""Sends a body to the actor's worker, without a timeout, and returns the outcome."""


class CallIdentity(NamedTuple):
    group: str
    session: str
    sender: str | None
    key: str
    body: bytes


@dataclass(eq=False, slots=True)
class OriginalCall:
    """A call with a key. The outbox uses it as the message's `Waiter`."""

    _originals: Originals
    identity: CallIdentity
    keeps_outcome: bool
    waits: dict[Waiter, bool] = field(default_factory=dict)  # {a caller that waits for the ack: whether it has joined}
    flow: PartitionFlow | None = None  # Set while the message is in the outbox.
    ticket: int = 0
    ack: Ack | None = None
    outcome: bytes = b""
    requested_s: float = -math.inf  # When the SessionActor was last asked for the result, in event loop time.
    kept_us: int = 0

    def done(self) -> bool:
        return self.flow is None

    def set_result(self, ack: Ack, /) -> None:
        self.ack = ack
        if not (waits := self._settle()):
            self._originals.keep(self)
        for wait, has_joined in waits.items():
            if has_joined:
                self._originals.join_acked(self, wait)
            else:
                wait.set_result(ack)

    def set_exception(self, error: BaseException, /) -> None:
        for wait in self._settle():
            wait.set_exception(copy.copy(error))

    def _settle(self) -> dict[Waiter, bool]:
        self.flow = None
        if self._originals.calls.get(self.identity) is self:
            del self._originals.calls[self.identity]
        waits, self.waits = self.waits, {}
        return {wait: has_joined for wait, has_joined in waits.items() if not wait.done()}


class Originals:
    """The calls that a repeat can join. `join_acked` is called with an acked original, for each repeat that waited for it."""

    def __init__(self, join_acked: Callable[[OriginalCall, Any], None], limits: Limits) -> None:
        self.join_acked = join_acked
        self._kept_us = 1000 * limits.original_kept_ms
        self._calls_max, self._bytes_max = limits.originals_kept_max, limits.originals_bytes_max
        self.calls: dict[CallIdentity, OriginalCall] = {}
        self.kept: OrderedDict[tuple[str, int], OriginalCall] = OrderedDict()  # The acked ones by (session, seq), oldest first.
        self._kept_bytes = 0
        self._is_closed = False

    def find(self, identity: CallIdentity, given_up: Container[int]) -> OriginalCall | None:
        """Return the original that a call can join. `given_up` has the tickets of the outbox's given-up messages."""
        if (original := self.calls.get(identity)) is None or self._is_closed:
            return None
        if original.flow is not None:  # A message that is about to fail must not fail its repeat.
            return None if original.ticket in given_up else original
        return original if abs(wall_us() - original.kept_us) < self._kept_us else None

    def keep(self, original: OriginalCall) -> None:
        assert original.ack is not None
        place = original.ack.session, original.ack.seq
        original.kept_us = wall_us()
        if self.kept.get(place) is original:
            self.kept.move_to_end(place)
            return
        self.drop(*place)
        self.calls[original.identity] = self.kept[place] = original
        self._kept_bytes += len(original.identity.body) + len(original.outcome)
        self.shrink()

    def returned(self, session: str, seq: int, outcome: bytes | None) -> None:
        """Keep a call's outcome for its repeat. None means that there is none, or that a caller has got it."""
        if (original := self.kept.get((session, seq))) is None:
            return
        if outcome is None or not original.keeps_outcome:
            self.drop(session, seq)
        else:
            self._kept_bytes += len(outcome) - len(original.outcome)
            original.outcome = outcome
            self.shrink()

    def drop(self, session: str, seq: int) -> None:
        if (original := self.kept.pop((session, seq), None)) is not None:
            self._kept_bytes -= len(original.identity.body) + len(original.outcome)
            if self.calls.get(original.identity) is original:
                del self.calls[original.identity]

    def drop_session(self, session: str) -> None:
        for seq in [seq for name, seq in self.kept if name == session]:
            self.drop(session, seq)

    def close(self) -> None:
        self._is_closed = True
        for place in [*self.kept]:
            self.drop(*place)

    def shrink(self) -> None:
        """Drop the originals that have expired, or exceed the bounds."""
        over_us = wall_us() - self._kept_us
        while self.kept:
            place, oldest = next(iter(self.kept.items()))
            if oldest.kept_us > over_us and len(self.kept) <= self._calls_max and self._kept_bytes <= self._bytes_max:
                return
            self.drop(*place)


async def original_body(
    conflict: ConflictingKey,
    read: Callable[[str, int], Awaitable[bytes]],
    session: str,
    body: bytes,
    judge: MethodInterface | Query,
    timeout_s: float | None,
    large: LargeCalls | None,
) -> bytes:
    """If `body` repeats the call that first used the idempotency key, return that call's body. Otherwise raise `conflict`.

    `read` returns a stored call by its session and seq. Without `large`, large arguments are not compared. Raises `CallTimeout`
    if the calls could not be compared in time.
    """
    try:
        async with asyncio.timeout(timeout_s):
            found = await read(session, conflict._original_seq) if conflict._original_seq else b""
            if (stored := unpack_call(found)) is not None:
                original = stored if large is None else await large.resolved(session, stored)
                if original is not None and await _is_repeat(original, whole_call(body), judge):
                    return found if original is stored else detached(original)
                if original is not None:
                    raise conflict
    except Forbidden, MessageTooLarge:
        pass  # The arguments cannot be compared.
    except TimeoutError, Unavailable:
        why = "could not be compared with this one in time, and may still run: is a worker running?"
        raise CallTimeout(f"the earlier call to {session!r} with this key {why}") from None
    if (call := whole_call(body)) is not None:
        arguments = {
            name: without_names(one) if isinstance(one, bytes) else unfenced(one) for name, one in call.arguments.items()
        }
        if arguments != call.arguments:
            earlier = call._replace(arguments=arguments)
            return detached(earlier) if isinstance(body, DetachedBody) else pack_call(*earlier)
    raise conflict


async def _is_repeat(original: CallMessage, call: CallMessage | None, judge: MethodInterface | Query) -> bool:
    if call is None:
        return False
    if (original.kind, original.method, _compared_detail(original)) != (call.kind, call.method, _compared_detail(call)):
        return False
    if original.is_json and call.is_json:
        return _unmarked(original.arguments) == _unmarked(call.arguments)
    if isinstance(judge, MethodInterface):
        return judge.has_equal_arguments(original, call)
    return await judge(pack_comparison(pack_call(*original), pack_call(*call))) == ARE_EQUAL


def _compared_detail(call: CallMessage) -> object:
    """Leave out whether a schedule merges, because a stored one does so without having asked for it."""
    return call.detail[:TIMES_FIELDS] if call.kind == SCHEDULE and type(call.detail) is list else call.detail


def _unmarked(arguments: Arguments) -> Arguments:
    return {name: unfenced(without_marks(one)) if isinstance(one, str) else one for name, one in arguments.items()}
