"""Who has caused a call, and how a timer remembers that.

The body of an actor's timer is a call (``call_messages``) with one more item: the `Party` that has set the schedule. A further
item is the stamp of its keys, if it has one. Only a worker writes timers. In a message, these items mean nothing.
"""

from __future__ import annotations

from typing import Final, NamedTuple

import msgpack

from trilogue.client.calls.call_messages import CallMessage


class Party(NamedTuple):
    """A caller. `is_restricted` is true for a token with rights, and for a member of a gateway."""

    sender: str
    is_restricted: bool


OWN: Final = Party("", False)
"""The actor itself, as the party that has set a schedule."""


def pack_timer(call: CallMessage, party: Party, stamp_us: int = 0) -> bytes:
    """Encode a scheduled call as the body of its timer."""
    body: bytes = msgpack.packb((*call, party, stamp_us) if stamp_us else (*call, party))
    return body


def party_of_timer(body: bytes) -> Party | None:
    """Return the party that has set an actor's timer, or None if the timer does not say."""
    match msgpack.unpackb(body)[len(CallMessage._fields) :]:
        case [[str(sender), bool(is_restricted), *_], *_]:
            return Party(sender, is_restricted)
    return None


def stamp_of_timer(body: bytes) -> int:
    """Return the stamp of the call that has set an actor's timer, or 0 if it had none."""
    match msgpack.unpackb(body)[len(CallMessage._fields) :]:
        case [_, int(stamp_us), *_]:
            return stamp_us
    return 0


class StoredEvent(NamedTuple):
    """A message with its packed headers, or a timer. A timer has the seq 0, and the sender id of its own handler."""

    seq: int
    sender_id: str
    body: bytes
    headers: bytes = b""
