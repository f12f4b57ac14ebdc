"""Who has caused a call, and how a timer remembers that.

The body of an actor's timer is a call (``call_messages``) without its cause. The `Party` that has set the schedule follows, and
then the fields of `Setting`. Only a worker writes timers. In a message, these items mean nothing.
"""

from typing import Any, Final, NamedTuple

import msgpack

from trilogue.client.calls.call_messages import CALL_ITEMS_MIN, SEND, CallMessage, unpack_call


class Party(NamedTuple):
    """A caller. `is_restricted` is true for a token with rights, and for a member of a gateway."""

    sender: str
    is_restricted: bool


OWN: Final = Party("", False)
"""The actor itself, as the party that has set a schedule."""


class Setting(NamedTuple):
    """What a timer keeps of the event that has set it. The order of the fields is the stored format."""

    stamp_us: int = 0  # That of the event (``setbacks``).
    cause: int = 0  # The keys of the schedule's calls derive from it (``handlers.keys``). It is 0 if it was not noted.
    # For a schedule that repeats, the time from which its occurrences are counted. For any other, its `at`, or 0.
    time_us: int = 0


def pack_timer(call: CallMessage, party: Party, setting: Setting) -> bytes:
    """Encode a scheduled call as the body of its timer."""
    body: bytes = msgpack.packb((*call[:CALL_ITEMS_MIN], party, *setting))
    return body


def party_of_timer(body: bytes) -> Party | None:
    """Return the party that has set an actor's timer, or None if the timer does not say."""
    match _further_items(body):
        case [[str(sender), bool(is_restricted), *_], *_]:
            return Party(sender, is_restricted)
    return None


def setting_of_timer(body: bytes) -> Setting:
    """Return what an actor's timer keeps of the event that has set it."""
    return Setting(*_further_items(body)[1 : 1 + len(Setting._fields)])


def cause_of_timer(body: bytes) -> int:
    """Return the cause of a timer that runs a method, or 0. The body may be that of a plain handler's timer."""
    if (call := unpack_call(body)) is None or call.kind != SEND:
        return 0
    return cause if type(cause := setting_of_timer(body).cause) is int else 0


def with_cause(body: bytes, cause: int) -> bytes:
    """Return an actor's timer with another cause."""
    call = CallMessage(*msgpack.unpackb(body)[:CALL_ITEMS_MIN])
    return pack_timer(call, party_of_timer(body) or OWN, setting_of_timer(body)._replace(cause=cause))


def _further_items(body: bytes) -> list[Any]:
    items: list[Any] = msgpack.unpackb(body)[CALL_ITEMS_MIN:]
    return items


class StoredEvent(NamedTuple):
    """A message with its packed headers, or a timer. A timer has the seq 0, and the sender id of its own handler."""

    seq: int
    sender_id: str
    body: bytes
    headers: bytes = b""
