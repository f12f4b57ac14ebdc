"""A member's read positions and settings (``protocol.format.read_positions``), and the unread counts that follow from them.

Counts are never stored. A message is unread if it follows the member's position, is from another sender, and is neither erased
nor trimmed. Two kinds never count: a *quiet* message, which has the header `QUIET_HEADER` and is no room's preview either, and
a *receipt*, which is the body `{"seen": SEQ}` in a session `ROOM/seen`, as the chat page writes it (``page/receipts.js``).

Only a room's newest messages are counted, up to a *depth* that depends on the number of the member's rooms. A count that needs
more of them is *capped*: it is a lower bound, and is marked as one.
"""

import contextlib
import json
import re
from collections import OrderedDict
from collections.abc import Container, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import lru_cache, partial
from itertools import filterfalse, zip_longest
from typing import Any, Final, NamedTuple

from trilogue.actors.net.request_strategies import retry_until
from trilogue.actors.protocol.errors import HistoryTrimmed, InvalidRange, InvalidSession, SessionClosed, Unavailable, UsageError
from trilogue.actors.protocol.format.read_positions import (
    CHANGES_MAX,
    NO_SETTINGS,
    SEEN,
    MemberPositions,
    MembershipChange,
    QueuedPosition,
    update_in,
)
from trilogue.actors.protocol.ids import HIDDEN, POSITIONS, check_sender, check_session
from trilogue.actors.protocol.messages import Message
from trilogue.actors.protocol.sequencing.mutations import ANY, APPEND, Mutation, MutationOutcome
from trilogue.actors.runtime.clocks import EPOCH
from trilogue.actors.runtime.tasks import for_each
from trilogue.client.connection.queries import SEQ_MAX, History, check_count
from trilogue.client.direct.mutation_requests import MutationSender

COUNTED_MESSAGES_MAX: Final = 1_000
COUNTED_MESSAGES_MIN: Final = 100
MEMBER_COUNTED_MESSAGES_MAX: Final = 300_000
"""A member's rooms share this many messages as the depth of their counts."""
COUNTED_PAGE_BYTES_MAX: Final = 256 * 1024
BATCH_ROOMS_MAX: Final = 64
QUIET_HEADER: Final = "trilogue-quiet"
_RECEIPT: Final = re.compile(rb'\s*\{\s*"seen"\s*:\s*\d+\s*\}\s*')
MESSAGE_CHANGES_MAX: Final = 128
RACES_MAX: Final = 16
_CONTESTED: Final = "other clients keep changing the positions of {}: try again"


class UnreadCount(NamedTuple):
    """A room's unread count. If `unread_capped` is true, counting has stopped, so there may be more unread messages.

    In a condition, it is false if the room certainly has no unread message.
    """

    unread: int
    unread_capped: bool

    def __bool__(self) -> bool:
        return self.unread > 0 or self.unread_capped


def depth_for(rooms: int) -> int:
    return max(COUNTED_MESSAGES_MIN, min(COUNTED_MESSAGES_MAX, MEMBER_COUNTED_MESSAGES_MAX // max(rooms, 1)))


@lru_cache(maxsize=16_384)
def _shared(sender: str) -> str:
    """Return one object for equal names. `sys.intern` may never free them."""
    return sender


def may_hold_receipts(session: str) -> bool:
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
    return len(senders) - senders.count(member) - senders.count(None)


@dataclass(eq=False, slots=True)
class CountedRoom:
    """A session's available seqs, and the senders of its newest messages."""

    name: str
    first_seq: int = 1
    head: int = 0
    senders: list[str | None] = field(default_factory=list)  # Of the messages up to `head`.

    def trimmed(self, first_seq: int) -> None:
        self.first_seq = max(self.first_seq, first_seq)

    def available_after(self, position: int) -> int:
        return max(0, self.head - max(position, self.first_seq - 1))

    def unread(self, member: str, position: int, depth: int) -> UnreadCount:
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
        messages, head = await history.messages(
            session, at, upto - at, COUNTED_PAGE_BYTES_MAX, with_bodies=may_hold_receipts(session)
        )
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


class _Overtaken(Unavailable):
    """Another client has appended first."""


class _Cached(NamedTuple):
    known: MemberPositions
    weight: int  # Estimated memory use, counted in read positions.


class Positions:
    def __init__(self, history: History, mutations: MutationSender) -> None:
        self._history = history
        self._mutations = mutations
        self._limits = history.links.limits
        self._kept = OrderedDict[str, _Cached]()  # An LRU cache, by member.
        self._weight = 0

    async def read(self, member: str, positions: Mapping[str, int | None]) -> None:
        known = await self._prepare(member, positions)
        new = {
            name: None if seq is None else known.at_least_left(name, seq)
            for name, seq in positions.items()
            if seq is not None or name in known.positions
        }
        await self._append(member, new, ANY)

    async def change(
        self, member: str, wanted: Mapping[str, int | QueuedPosition | None], granted: Container[str], now_ms: int
    ) -> dict[str, int | None]:
        """Like `read`, but also record joins and leaves. Return the seq that counts in each session, or None after a leave."""
        seqs = {name: one.seq if isinstance(one, QueuedPosition) else one for name, one in wanted.items()}
        is_queued = any(isinstance(one, QueuedPosition) for one in wanted.values())
        for _ in range(RACES_MAX):
            known = await self._prepare(member, seqs)
            decided = {name: known.decide(name, one, now_ms, is_granted=name in granted) for name, one in wanted.items()}
            changes = {name: change for name, (_, change) in decided.items() if change is not None}
            new = {
                name: seq
                for name, (seq, change) in decided.items()
                if change is not None or (seq is not None and (seq > known.of(name) or name not in known.positions))
            }
            with contextlib.suppress(_Overtaken):
                await self._append(member, new, known.upto if is_queued else ANY, changes)
                return {name: seq for name, (seq, _) in decided.items()}
        raise Unavailable(_CONTESTED.format(member))

    async def set_room(self, member: str, session: str, muted: object, hidden: object) -> None:
        if check_session(session).startswith(HIDDEN):
            raise InvalidSession(f"session {session!r} is internal, so it is no room")
        if not {type(muted), type(hidden)} <= {bool, type(None)} or muted is hidden is None:
            raise UsageError("set `muted`, `hidden` or both to true or false")
        known = await self._prepare(member, {})
        if session not in known.settings and len(known.settings) >= (most := self._limits.positions_sessions_max):
            raise InvalidRange(f"{member} may mute or hide at most {most} sessions: undo that for some first")
        settings: dict[str, object] = {} if muted is None else {"muted": muted}
        if hidden is not None:
            settings["hidden"] = (await self._history.heads([session]))[session] if hidden else None
        elif muted and not (present := known.settings_of(session)).muted and present.hidden is not None:
            room = CountedRoom(session, head=(await self._history.heads([session]))[session])
            if (last := await preview_of(self._history, room, room.head)) and not present.hides(last.seq):
                settings["hidden"] = None  # It has come back, and muting must not hide it again.
        await self._append(member, {session: settings}, ANY)

    async def clear(self, member: str) -> int:
        """Remove all that is stored, and return a seq at which nothing is."""
        while (known := await self.load(member)) != MemberPositions(known.first, known.upto):
            removed = {name: [0] for name in known.left} | dict.fromkeys(known.positions)
            settings = dict.fromkeys(known.settings, NO_SETTINGS._asdict()) | {SEEN: 0}
            await self._append(member, removed, ANY, dict.fromkeys(known.changes, MembershipChange(0)))
            await self._append(member, settings, ANY)
        return known.upto

    async def _prepare(self, member: str, positions: Mapping[str, int | None]) -> MemberPositions:
        """Check new positions, make room for them, and return the current ones."""
        for session, seq in positions.items():
            check_session(session)
            check_count("seq", 0 if seq is None else seq, 0, SEQ_MAX)
        for session, head in (await self._history.heads(name for name, seq in positions.items() if seq)).items():
            if (positions[session] or 0) > head:
                raise InvalidRange(f"session {session!r} ends at {head}: nobody can have read up to {positions[session]}")
        known = await self.load(member)
        limits = self._limits
        new = sum(seq is not None and session not in known.positions for session, seq in positions.items())
        if len(known.positions) + new > limits.positions_sessions_max:
            raise InvalidRange(f"{member} may have at most {limits.positions_sessions_max} sessions: remove some first")
        await self.compact_if_due(member, known)
        return known

    async def compact_if_due(self, member: str, known: MemberPositions) -> None:
        if known.upto - known.first >= self._limits.positions_messages_max:
            await retry_until(self._history.links.deadline(), partial(self._compact, member))

    async def _compact(self, member: str) -> None:
        known = await self.load(member)
        if (upto := known.upto) - known.first >= self._limits.positions_messages_max:
            settings = {name: one._asdict() for name, one in known.settings.items()} | {SEEN: known.seen_ms}
            positions = {name: [seq] for name, seq in known.left.items()} | known.positions
            await self._append(member, settings, await self._append(member, positions, upto, known.changes))
            known.first = await self._history.trim(POSITIONS + member, upto + 1)

    async def _append(
        self, member: str, positions: Mapping[str, object], if_head: int, changes: Mapping[str, MembershipChange] = {}
    ) -> int:
        """Return the `if_head` for a further append."""
        updates = _in_parts([*positions.items()], self._limits.positions_message_sessions_max)
        notes = _in_parts([*changes.items()][-CHANGES_MAX:], MESSAGE_CHANGES_MAX)
        for update, noted in zip_longest(updates, notes, fillvalue=dict[str, Any]()):
            body = json.dumps({**update, "": noted} if noted else update, separators=(",", ":")).encode()
            result = await self._mutations.once(Mutation(POSITIONS + member, APPEND, body=body, if_head=if_head), member)
            if result.outcome == MutationOutcome.OVERTAKEN:
                raise _Overtaken(_CONTESTED.format(member))
            if result.outcome != MutationOutcome.DONE:
                raise SessionClosed(f"session {POSITIONS + member!r} is closed: use another name")
            if_head = ANY if if_head == ANY else result.seq
        return if_head

    async def load(self, member: str) -> MemberPositions:
        """Return the member's current positions. Later calls may update the same object."""
        session = check_session(POSITIONS + check_sender(member))
        known = self._kept[member].known if member in self._kept else MemberPositions()
        limits = self._limits
        while True:
            try:
                runs, head = await self._history.page(session, known.upto, limits.history_messages_max)
            except HistoryTrimmed as trimmed:
                known = MemberPositions(trimmed.first_available, trimmed.first_available - 1)
                continue
            for run in runs:
                for body in run.bodies[known.upto + 1 - run.first_seq :]:  # A concurrent call may have applied some already.
                    known.take(update_in(body), limits.positions_sessions_max)
            if known.upto >= head:
                self._keep(member, known)
                return known

    def _keep(self, member: str, known: MemberPositions) -> None:
        weight = len(known.positions) + len(known.left) + 2 * len(known.changes) + 2 * len(known.settings) + 6
        if (replaced := self._kept.pop(member, None)) is not None:
            self._weight -= replaced.weight
        self._kept[member] = _Cached(known, weight)
        self._weight += weight
        while self._weight > self._limits.positions_kept_max:
            _, oldest = self._kept.popitem(last=False)
            self._weight -= oldest.weight


def _in_parts(items: list[tuple[str, Any]], size: int) -> list[dict[str, Any]]:
    return [dict(items[at : at + size]) for at in range(0, len(items), size)]
