"""Reads and changes the session with a member's read positions and settings (``protocol.format.read_positions``)."""

import contextlib
import json
from collections import OrderedDict
from collections.abc import Container, Mapping
from functools import partial
from itertools import zip_longest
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
from trilogue.actors.protocol.sequencing.mutations import ANY, APPEND, Mutation, MutationOutcome
from trilogue.client.connection.queries import SEQ_MAX, History, check_count
from trilogue.client.direct.mutation_requests import MutationSender
from trilogue.client.direct.unread_counts import CountedRoom, preview_of

MESSAGE_CHANGES_MAX: Final = 128
RACES_MAX: Final = 16
_CONTESTED: Final = "other clients keep changing the positions of {}: try again"


class _Overtaken(Unavailable):
    """Another client has appended first."""


class _Cached(NamedTuple):
    known: MemberPositions
    weight: int  # Estimated memory use, counted in read positions.


class Positions:
    """Reads and writes members' read positions for one client."""

    def __init__(self, history: History, mutations: MutationSender) -> None:
        self._history = history
        self._mutations = mutations
        self._limits = history.links.limits
        self._kept = OrderedDict[str, _Cached]()  # An LRU cache, by member.
        self._weight = 0

    async def read(self, member: str, positions: Mapping[str, int | None]) -> None:
        """Implement `Client.read` for several sessions."""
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
        """Implement `Client.set_room`."""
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
