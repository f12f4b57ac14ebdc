"""The unread count that a member's devices show. The gateway's streams and `Client.badges` both count with this. Rules:

1. A message is unread if it follows the member's position, is from another sender, and is neither erased nor trimmed.
2. Only a room's newest messages are counted, up to a *depth* that depends on the number of the member's rooms. A count that
   needs more of them, or too many bytes, is a lower bound.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Mapping, Sequence
from datetime import UTC, datetime
from functools import lru_cache
from typing import Final

from trilogue.actors.protocol.errors import HistoryTrimmed
from trilogue.actors.protocol.format.records import messages_of
from trilogue.actors.protocol.messages import Message
from trilogue.client.connection.queries import History

COUNTED_MESSAGES_MAX: Final = 1_000
COUNTED_MESSAGES_MIN: Final = 100
MEMBER_COUNTED_MESSAGES_MAX: Final = 300_000
"""A member's rooms share this many messages as the depth of their counts."""
COUNTED_PAGES_MAX: Final = 16
COUNTED_PAGE_BYTES_MAX: Final = 256 * 1024
BATCH_ROOMS_MAX: Final = 64
BEGINNING: Final = datetime(1970, 1, 1, tzinfo=UTC)


def depth_for(rooms: int) -> int:
    """Return the depth of the counts of a member with this many rooms (rule 2)."""
    return max(COUNTED_MESSAGES_MIN, min(COUNTED_MESSAGES_MAX, MEMBER_COUNTED_MESSAGES_MAX // max(rooms, 1)))


@lru_cache(maxsize=16_384)
def _shared(sender: str) -> str:
    """Return one object for equal names. `sys.intern` may never free them."""
    return sender


def senders_of(messages: Iterable[Message]) -> list[str | None]:
    """Return each message's sender, or None if it is erased."""
    return [None if one.edit == "erased" else _shared(one.sender) for one in messages]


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

    def unread(self, member: str, position: int, depth: int) -> tuple[int, bool]:
        """Count with the known senders. Also return whether the count is only a lower bound."""
        available = self.available_after(position)
        senders = self.senders[max(0, len(self.senders) - min(available, depth)) :]
        return unread_among(senders, member), len(senders) < available


async def page_of(history: History, room: CountedRoom, after: int, limit: int) -> list[Message]:
    """Return messages after seq `after`. If the first of them is trimmed, note that and return none."""
    try:
        runs, _ = await history.page(room.name, after, limit, COUNTED_PAGE_BYTES_MAX)
    except HistoryTrimmed as trimmed:
        room.trimmed(trimmed.first_available)
        return []
    return [message for run in runs for message in messages_of(run)][:limit]


async def read_senders(history: History, room: CountedRoom, count: int) -> None:
    """Read backwards until the room knows the senders of its newest `count` messages, or too much has been read."""
    fitting = count  # The number of messages that are expected to fit into a page.
    for _ in range(COUNTED_PAGES_MAX):
        upto = room.head - len(room.senders)
        limit = min(count - len(room.senders), upto - room.first_seq + 1, fitting)
        if limit <= 0:
            return
        messages = await page_of(history, room, upto - limit, limit)
        if len(messages) < limit:
            fitting = len(messages) or fitting
        elif upto == room.head - len(room.senders):
            room.senders[:0] = senders_of(messages)


async def count_unread(history: History, member: str, positions: Mapping[str, int], depth: int) -> tuple[dict[str, int], int]:
    """Return the member's count in each of these sessions, and the number of messages that were read for that."""

    async def count(session: str) -> int:
        first_seq = max(found[session].first_available, extents[session].deleted_upto + 1)
        room = CountedRoom(session, first_seq, found[session].last_seq)
        await read_senders(history, room, min(room.available_after(positions[session]), depth))
        counts[session], _ = room.unread(member, positions[session], depth)
        return len(room.senders)

    counts, messages = dict.fromkeys(positions, 0), 0
    extents = await history.extents(positions)
    behind = [session for session, extent in extents.items() if extent.last_seq > positions[session]]
    found = await history.seek(behind, BEGINNING)
    for at in range(0, len(behind), BATCH_ROOMS_MAX):
        messages += sum(await asyncio.gather(*map(count, behind[at : at + BATCH_ROOMS_MAX])))
    return counts, messages
