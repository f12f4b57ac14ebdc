"""Unread counts and previews, for the gateway's streams and for the lists of rooms and of members. Counts are never stored.

A message is unread if it follows the member's position, is from another sender, and is neither erased nor trimmed. Two kinds
never count: a *quiet* message, which has the header `QUIET_HEADER` and is no room's preview either, and a *receipt*, which is
the body `{"seen": SEQ}` in a session `ROOM/seen`, as the chat page writes it (``page/receipts.js``).

Only a room's newest messages are counted, up to a *depth* that depends on the number of the member's rooms. A count that needs
more of them is *capped*: it is a lower bound, and says so.
"""

import re
from collections.abc import Iterable, Mapping, Sequence
from functools import lru_cache
from itertools import filterfalse
from typing import Final, NamedTuple

from trilogue.actors.protocol.errors import HistoryTrimmed, Unavailable
from trilogue.actors.protocol.messages import Message
from trilogue.actors.runtime.clocks import EPOCH
from trilogue.actors.runtime.tasks import for_each
from trilogue.client.connection.queries import History

COUNTED_MESSAGES_MAX: Final = 1_000
COUNTED_MESSAGES_MIN: Final = 100
MEMBER_COUNTED_MESSAGES_MAX: Final = 300_000
"""A member's rooms share this many messages as the depth of their counts."""
COUNTED_PAGE_BYTES_MAX: Final = 256 * 1024
BATCH_ROOMS_MAX: Final = 64
QUIET_HEADER: Final = "trilogue-quiet"
_RECEIPT: Final = re.compile(rb'\s*\{\s*"seen"\s*:\s*\d+\s*\}\s*')


class UnreadCount(NamedTuple):
    """A room's unread count. If `unread_capped` is true, counting has stopped, so there may be more unread messages.

    In a condition, it is false if the room certainly has no unread message.
    """

    unread: int
    unread_capped: bool

    def __bool__(self) -> bool:
        return self.unread > 0 or self.unread_capped


def depth_for(rooms: int) -> int:
    """Return the depth of the counts of a member with this many rooms."""
    return max(COUNTED_MESSAGES_MIN, min(COUNTED_MESSAGES_MAX, MEMBER_COUNTED_MESSAGES_MAX // max(rooms, 1)))


@lru_cache(maxsize=16_384)
def _shared(sender: str) -> str:
    """Return one object for equal names. `sys.intern` may never free them."""
    return sender


def may_hold_receipts(session: str) -> bool:
    """Return whether the bodies of the session's messages decide which of them count."""
    return session.endswith("/seen")


def is_quiet(message: Message) -> bool:
    return message.headers.get(QUIET_HEADER) == "true"


def _may_count(message: Message) -> bool:
    is_receipt = may_hold_receipts(message.session) and _RECEIPT.fullmatch(message.body)
    return not (message.edit == "erased" or is_receipt or is_quiet(message))


def senders_of(messages: Iterable[Message]) -> list[str | None]:
    """Return each message's sender, or None if the message counts for nobody."""
    return [_shared(one.sender) if _may_count(one) else None for one in messages]


def unread_among(senders: Sequence[str | None], member: str) -> int:
    """Return how many of the messages with these senders count for the member."""
    return len(senders) - senders.count(member) - senders.count(None)


class CountedRoom:
    """A session's available seqs, and the senders of its newest messages."""

    __slots__ = ("first_seq", "head", "name", "senders")

    def __init__(self, name: str, first_seq: int = 1, head: int = 0) -> None:
        self.name = name
        self.first_seq = first_seq
        self.head = head
        self.senders: list[str | None] = []  # Of the messages up to `head`.

    def trimmed(self, first_seq: int) -> None:
        """Note the first available seq."""
        self.first_seq = max(self.first_seq, first_seq)

    def available_after(self, position: int) -> int:
        """Return the number of available messages after a position."""
        return max(0, self.head - max(position, self.first_seq - 1))

    def unread(self, member: str, position: int, depth: int) -> UnreadCount:
        """Count with the known senders."""
        available = self.available_after(position)
        senders = self.senders[max(0, len(self.senders) - min(available, depth)) :]
        return UnreadCount(unread_among(senders, member), len(senders) < available)


async def page_of(history: History, room: CountedRoom, after: int, limit: int) -> list[Message]:
    """Return messages after seq `after`. If the first of them is trimmed, note that and return none."""
    try:
        messages, _ = await history.messages(room.name, after, limit, COUNTED_PAGE_BYTES_MAX)
    except HistoryTrimmed as trimmed:
        room.trimmed(trimmed.first_available)
        return []
    return messages


async def preview_of(history: History, room: CountedRoom, head: int) -> Message | None:
    """Return the last message that is not quiet, among the newest `COUNTED_MESSAGES_MAX` up to seq `head`."""
    upto, count, found = head, 1, None
    while found is None and (after := max(upto - count, room.first_seq - 1, head - COUNTED_MESSAGES_MAX)) < upto:
        at = after
        while (at := max(at, room.first_seq - 1)) < upto:
            messages = await page_of(history, room, at, upto - at)
            if not messages and room.first_seq <= at + 1:
                raise Unavailable(f"session {room.name!r} is reported to end at {at}, but had {upto} messages")
            found = next(filterfalse(is_quiet, reversed(messages)), found)
            at += len(messages)
        upto, count = after, 8 * count
    return found if found and found.seq >= room.first_seq else None


async def counted_rooms(history: History, sessions: Iterable[str]) -> list[CountedRoom]:
    """Return each session with its available seqs."""
    return [CountedRoom(name, one.first_available, one.last_seq) for name, one in (await history.seek(sessions, EPOCH)).items()]


async def read_senders(history: History, room: CountedRoom, count: int) -> None:
    """Read until the room knows the senders of its newest `count` messages, or of all that are available."""
    while (after := max(room.head - count, room.first_seq - 1)) < (upto := room.head - len(room.senders)):
        try:
            found = await _senders_between(history, room.name, after, upto)
        except HistoryTrimmed as trimmed:
            room.trimmed(trimmed.first_available)
            continue
        if room.head - len(room.senders) == upto:  # Otherwise a live room has dropped its oldest senders meanwhile.
            room.senders[:0] = found


async def _senders_between(history: History, session: str, after: int, upto: int) -> list[str | None]:
    """Return `senders_of` the messages with `after` < seq <= `upto`. Raises `HistoryTrimmed`."""
    found: list[str | None] = []
    while (at := after + len(found)) < upto:
        messages, head = await history.messages(session, at, upto - at, COUNTED_PAGE_BYTES_MAX)
        if not messages:
            raise Unavailable(f"session {session!r} is reported to end at {head}, but had {upto} messages")
        found += senders_of(messages)
    return found[: upto - after]


async def count_unread(
    history: History, member: str, positions: Mapping[str, int], depth: int
) -> tuple[dict[str, UnreadCount], int]:
    """Return the member's count in each of these sessions, and the number of messages that were read for that."""
    counts, messages = dict.fromkeys(positions, UnreadCount(0, False)), 0

    async def count(room: CountedRoom) -> None:
        nonlocal messages
        await read_senders(history, room, min(room.available_after(positions[room.name]), depth))
        counts[room.name] = room.unread(member, positions[room.name], depth)
        messages += len(room.senders)
        room.senders.clear()

    behind = [session for session, head in (await history.heads(positions)).items() if head > positions[session]]
    rooms = await counted_rooms(history, behind)
    await for_each(rooms, count, min(len(rooms), BATCH_ROOMS_MAX))
    return counts, messages
