"""The forms in which a call continues a failed one, and in which an error says how. Pure.

- A *continuation* is a call with the extra argument `CONTINUED`. No parameter can have this name.
- That argument describes the *origin*, which is the first call of its chain. The method sees the origin's key, time and sender,
  and has its restrictions and its receivers.
- In the call of a restricted caller, the argument means nothing, and is refused like any unknown one.
- The error of a call that a handler awaits has the argument for its continuation as a further item. One more item says that the
  call is *lost*: it was a continuation, and its chain has expired or was deleted.
- In a continuation, a reference to large arguments has a `REF_PADDING`. A parent's continuation always has such a reference, if
  only an empty one. Repeated continuations are compared by their bytes, so this form must stay.
"""

from contextlib import suppress
from enum import IntEnum
from typing import Final, NamedTuple

import msgpack

from trilogue.actors.protocol.errors import UsageError
from trilogue.actors.protocol.ids import sender_of
from trilogue.actors.protocol.sequencing.restricted_calls import is_restricted
from trilogue.commits.calls.call_messages import CALL, OWN, SEND, CallMessage, Party, StoredEvent, party_of_timer, unpack_call
from trilogue.commits.calls.large_values import LARGE_ARGUMENTS, REF_PADDING, ref_of_call
from trilogue.commits.calls.outcomes import ERROR, Failure, is_error

CONTINUED: Final = "<continued call: upgrade trilogue>"
CONTINUED_MARK: Final = CONTINUED.encode()  # A body without these bytes is no continuation.
NOT_CONTINUABLE: Final = b""
"""What an error has in place of that argument if its call can never be continued."""


class Choice(IntEnum):
    """The values are stored."""

    ANYWAY = 1  # The call resumes with its journal. If a recorded failure ends it, that request runs again.
    AFRESH = 2  # The call's children are stopped. It then runs without its journal, under a new key.


def choice_of(*, anyway: bool, afresh: bool) -> Choice | None:
    if anyway and afresh:
        raise UsageError("a call either goes on anyway or starts afresh: choose one")
    return Choice.ANYWAY if anyway else Choice.AFRESH if afresh else None


class Continuation(NamedTuple):
    """The origin of a chain, and one of its failures. The order of the fields is the stored format."""

    seq: int  # 0 for a scheduled call.
    timer: str
    at_us: int  # When the origin was stored or due.
    sender: str
    is_restricted: bool
    failed_seq: int
    failed_us: int
    has_journal: bool
    stamp_or_cause: int = 0  # The origin's cause, negated. Without one, the stamp of a scheduled origin's timer.

    @property
    def origin(self) -> int | tuple[str, int]:
        """What identifies the chain among those of its actor."""
        return self.seq or (self.timer, self.at_us)

    def packed(self, choice: Choice | None = None) -> bytes:
        """Return the stored form. An operator's choice is a further item."""
        packed: bytes = msgpack.packb(self if choice is None else (*self, choice))
        return packed


class FailedChild(NamedTuple):
    """A failure that a handler has got from the actor `session` of this group."""

    group: str
    session: str
    continuation: Continuation


def unpack_continuation(packed: object) -> Continuation | None:
    with suppress(ValueError, TypeError, msgpack.UnpackException):
        found = Continuation(*msgpack.unpackb(packed)[: len(Continuation._fields)])
        if [*map(type, found)] == [int, str, int, str, bool, int, int, bool, int]:
            return found
    return None


def continuation_of(event: StoredEvent) -> Continuation | None:
    if not event.seq or CONTINUED_MARK not in event.body or is_restricted(event.sender_id, event.headers):
        return None
    call = unpack_call(event.body)
    return None if call is None or call.kind > SEND else unpack_continuation(call.arguments.get(CONTINUED))


def choice_in(call: CallMessage) -> Choice | None:
    chosen = msgpack.unpackb(call.arguments[CONTINUED])[len(Continuation._fields) :]
    return Choice(chosen[0]) if chosen and chosen[0] in [*Choice] else None


def continuing(call: CallMessage, packed: bytes) -> CallMessage:
    arguments = {**without_continuation(call).arguments, CONTINUED: packed}
    if (ref := ref_of_call(call)) is not None:
        arguments[LARGE_ARGUMENTS] = ref.packed() + REF_PADDING
    elif call.kind == CALL and call.detail is not None:  # Only a parent's call names the actors that wait for it.
        arguments[LARGE_ARGUMENTS] = REF_PADDING
    return call._replace(arguments=arguments)


def without_continuation(call: CallMessage) -> CallMessage:
    arguments = {name: value for name, value in call.arguments.items() if name != CONTINUED}
    if (ref := ref_of_call(call)) is not None:
        arguments[LARGE_ARGUMENTS] = ref.packed()
    elif arguments.get(LARGE_ARGUMENTS) == REF_PADDING:
        del arguments[LARGE_ARGUMENTS]
    return call._replace(arguments=arguments)


def party_of(event: StoredEvent) -> Party:
    if not event.seq:
        return (unpack_call(event.body) and party_of_timer(event.body)) or OWN
    if (continuation := continuation_of(event)) is not None:
        return Party(continuation.sender, continuation.is_restricted)
    return Party(sender_of(event.sender_id), is_restricted(event.sender_id, event.headers))


def resumed_text(seq: int) -> str:
    return f"It was resumed as call {seq}, so ask for that result."


def continuable(outcome: bytes, packed: bytes, *, is_lost: bool = False) -> bytes:
    """Return the outcome of a failed call with the argument for its continuation."""
    failure = Failure(*msgpack.unpackb(outcome[1:])[: len(Failure._fields)])
    items: bytes = msgpack.packb([*failure, packed, *[True] * is_lost])
    return ERROR + items


def continuation_in(outcome: bytes) -> bytes | None:
    match _further_items(outcome):
        case [bytes(packed), *_]:
            return packed
    return None


def is_lost(outcome: bytes) -> bool:
    """Return whether this is the outcome of a lost call. So is one that cannot be continued."""
    items = _further_items(outcome)
    return items[:1] == [NOT_CONTINUABLE] or items[1:2] == [True]


def _further_items(outcome: bytes) -> list[object]:
    return [*msgpack.unpackb(outcome[1:])[len(Failure._fields) :]] if is_error(outcome) else []
