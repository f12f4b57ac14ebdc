"""Unread counts. The gateway's streams, `GET /v1/unread-counts` and `Client.unread_counts` all count with this. Rules:

1. A message is unread if it follows the member's position, is from another sender, and is neither erased nor trimmed
   nor a *receipt*: the body `{"seen": SEQ}` in a session `ROOM/seen`, as the chat page writes it (``page/receipts.js``).
2. Only a room's newest messages are counted, up to a *depth* that depends on the number of the member's rooms. A count that
   needs more of them is *capped*: it is a lower bound, and says so.
3. The size of bodies never changes a count. Small ones are read as history, which the SessionActor caches. Once a page is full,
   only the senders of the remaining messages are requested, unless bodies decide what counts.
"""

import asyncio
import re
from collections.abc import Iterable, Mapping, Sequence
from functools import lru_cache
from typing import Final, NamedTuple

from trilogue.actors.protocol.errors import HistoryTrimmed, Unavailable
from trilogue.actors.protocol.format.records import NO_BODIES
from trilogue.actors.protocol.messages import Message
from trilogue.actors.runtime.clocks import EPOCH
from trilogue.client.connection.queries import History

COUNTED_MESSAGES_MAX: Final = 1_000
COUNTED_MESSAGES_MIN: Final = 100
MEMBER_COUNTED_MESSAGES_MAX: Final = 300_000
"""A member's rooms share this many messages as the depth of their counts."""
COUNTED_PAGE_BYTES_MAX: Final = 256 * 1024
BATCH_ROOMS_MAX: Final = 64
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
    """Return the depth of the counts of a member with this many rooms (rule 2)."""
    return max(COUNTED_MESSAGES_MIN, min(COUNTED_MESSAGES_MAX, MEMBER_COUNTED_MESSAGES_MAX // max(rooms, 1)))


@lru_cache(maxsize=16_384)
def _shared(sender: str) -> str:
    """Return one object for equal names. `sys.intern` may never free them."""
    return sender


def may_hold_receipts(session: str) -> bool:
    """Return whether the bodies of the session's messages decide which of them count (rule 1)."""
    return session.endswith("/seen")


def _may_count(message: Message) -> bool:
    return message.edit != "erased" and not (may_hold_receipts(message.session) and _RECEIPT.fullmatch(message.body))


def senders_of(messages: Iterable[Message]) -> list[str | None]:
    """Return each message's sender, or None if the message counts for nobody (rule 1)."""
    return [_shared(one.sender) if _may_count(one) else None for one in messages]


def unread_among(senders: Sequence[str | None], member: str) -> int:
    """Return how many of the messages with these senders count for the member (rule 1)."""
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
        size_bytes = NO_BODIES if found and not may_hold_receipts(session) else COUNTED_PAGE_BYTES_MAX
        messages, head = await history.messages(session, at, upto - at, size_bytes)
        if not messages:
            raise Unavailable(f"session {session!r} is reported to end at {head}, but had {upto} messages")
        found += senders_of(messages)
    return found[: upto - after]


async def count_unread(
    history: History, member: str, positions: Mapping[str, int], depth: int
) -> tuple[dict[str, UnreadCount], int]:
    """Return the member's count in each of these sessions, and the number of messages that were read for that."""

    async def count(session: str) -> int:
        first_seq = max(found[session].first_available, extents[session].deleted_upto + 1)
        room = CountedRoom(session, first_seq, found[session].last_seq)
        await read_senders(history, room, min(room.available_after(positions[session]), depth))
        counts[session] = room.unread(member, positions[session], depth)
        return len(room.senders)

    counts, messages = dict.fromkeys(positions, UnreadCount(0, False)), 0
    extents = await history.extents(positions)
    behind = [session for session, extent in extents.items() if extent.last_seq > positions[session]]
    found = await history.seek(behind, EPOCH)
    for at in range(0, len(behind), BATCH_ROOMS_MAX):
        messages += sum(await asyncio.gather(*map(count, behind[at : at + BATCH_ROOMS_MAX])))
    return counts, messages
