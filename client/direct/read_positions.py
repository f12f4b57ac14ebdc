"""Members' read positions. Rules:

1. A member's positions are stored in the ordinary session `~read/NAME`. Each message is a JSON object {session: seq}. A
   session's position is the highest seq recorded for it, and null removes that position. Any other content is ignored.
2. Counts (``unread_counts``) are never stored. Each call reads the latest positions first, and the sessions' messages second.
3. When `~read/NAME` gets long, a client appends a snapshot of all positions, in consecutive messages, and trims the older
   messages. Retention does not apply to `~read/NAME`.
4. A gateway also records when the member joins and leaves, under the key "", which names no session. A device may send what it
   has *queued* much later, or twice. Only what it did after the member's last leave counts, and reading joins nothing.
5. A removed position is remembered, so that leaving makes nothing unread: it applies in a granted room, and after a new join.
   A snapshot records it as {session: [seq]}, and [0] forgets it.
"""

import contextlib
import json
from collections import OrderedDict
from collections.abc import Container, Mapping
from dataclasses import dataclass, field
from functools import partial
from itertools import zip_longest
from typing import Any, Final, NamedTuple

from trilogue.actors.net.request_strategies import retry_until
from trilogue.actors.protocol.errors import HistoryTrimmed, InvalidRange, InvalidSession, SessionClosed, Unavailable
from trilogue.actors.protocol.ids import POSITIONS, check_sender, check_session, partition_of
from trilogue.actors.protocol.sequencing.mutations import ANY, APPEND, Mutation, MutationOutcome
from trilogue.client.connection.queries import SEQ_MAX, History, check_count
from trilogue.client.direct.mutation_requests import MutationSender

CHANGES_MAX: Final = 1_024
LEFT_SESSIONS_MAX: Final = 16_384
MESSAGE_CHANGES_MAX: Final = 128
RACES_MAX: Final = 16
_CONTESTED: Final = "other clients keep changing the positions of {}: try again"


class QueuedPosition(NamedTuple):
    """What a device has queued for a session: a seq, and when its user has read and joined, in Unix ms or 0."""

    seq: int
    read_at: int = 0
    joined_at: int = 0


class MembershipChange(NamedTuple):
    """When the member last joined or left a session. `seq` was read after a leave, and counts once a late join arrives."""

    at_ms: int
    seq: int = 0


@dataclass(slots=True)
class MemberPositions:
    """One member's read positions, grouped by partition. They reflect messages `first` to `upto` of `~read/NAME`. Pure."""

    partitions: int
    first: int = 1
    upto: int = 0
    positions: dict[int, dict[str, int]] = field(default_factory=dict)
    count: int = 0
    changes: dict[str, MembershipChange] = field(default_factory=dict)  # The newest is last.
    left: dict[str, int] = field(default_factory=dict)  # The removed positions (rule 5). The newest is last.

    def take(self, body: bytes, sessions_max: int) -> None:
        """Apply the next message of the member's `~read/NAME` session to these read positions."""
        self.upto += 1
        try:
            update = json.loads(body)
        except ValueError, RecursionError:
            return
        for session, seq in update.items() if isinstance(update, dict) else ():
            if not session and isinstance(seq, dict):
                self._take_changes(seq)
            with contextlib.suppress(InvalidSession):
                some = self.positions.setdefault(partition_of(check_session(session), self.partitions), {})
                before = len(some)
                if seq is None:
                    self._remember(session, some.pop(session, self.left.get(session, 0)))
                elif type(seq) is int and seq <= SEQ_MAX and (session in some or self.count < sessions_max):
                    some[session] = max(seq, some.get(session, 0))
                    self.left.pop(session, None)
                elif isinstance(seq, list) and [*map(type, seq)] == [int] and seq[0] <= SEQ_MAX and session not in some:
                    self._remember(session, seq[0])
                self.count += len(some) - before

    def _remember(self, session: str, seq: int) -> None:
        self.left.pop(session, None)
        if seq > 0:
            self.left[session] = seq
        if len(self.left) > LEFT_SESSIONS_MAX:
            del self.left[next(iter(self.left))]

    def _take_changes(self, changes: dict[str, Any]) -> None:
        for session, change in changes.items():
            if isinstance(change, list) and [*map(type, change)] == [int, int]:
                self.changes.pop(session, None)
                self.changes[session] = MembershipChange(*change)
                if not self.changes[session].at_ms:  # It is forgotten.
                    del self.changes[session]
                if len(self.changes) > CHANGES_MAX:
                    del self.changes[next(iter(self.changes))]

    def decide(
        self, session: str, wanted: int | QueuedPosition | None, now_ms: int, *, is_granted: bool
    ) -> tuple[int | None, MembershipChange | None]:
        """Return the position to record, which is None outside of the session, and the change to record with it (rule 4)."""
        if wanted is None:
            return None, MembershipChange(now_ms)
        if not isinstance(wanted, QueuedPosition):
            return self.at_least_left(session, wanted), None if self.has(session) else MembershipChange(now_ms)
        if self.has(session):
            return wanted.seq, None
        left = self.changes.get(session, MembershipChange(1))
        seq = max(left.seq, wanted.seq if wanted.read_at >= left.at_ms else 0)
        if wanted.joined_at >= left.at_ms:
            return self.at_least_left(session, seq), MembershipChange(min(now_ms, wanted.joined_at))
        if is_granted and wanted.read_at >= left.at_ms:
            return self.at_least_left(session, seq), None
        return None, left._replace(seq=seq) if seq > left.seq else None

    def at_least_left(self, session: str, seq: int) -> int:
        """Return the position to record for `seq` (rule 5)."""
        return max(seq, self.left.get(session, 0))

    def has(self, session: str) -> bool:
        """Return whether the member has a position in this session."""
        return session in self.positions.get(partition_of(session, self.partitions), ())

    def of(self, session: str) -> int:
        """Return the member's position in this session, or else the one at which it has left, or else 0."""
        some = self.positions.get(partition_of(session, self.partitions))
        return some[session] if some and session in some else self.left.get(session, 0)

    def sessions(self) -> list[str]:
        """Return the sessions in which the member has a position."""
        return [session for some in self.positions.values() for session in some]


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
            if seq is not None or known.has(name)
        }
        await self._append(member, new, ANY)

    async def change(
        self, member: str, wanted: Mapping[str, int | QueuedPosition | None], granted: Container[str], now_ms: int
    ) -> dict[str, int | None]:
        """Like `read`, with rule 4. Return the seq that counts for each session, or None if the member is not in it."""
        seqs = {name: one.seq if isinstance(one, QueuedPosition) else one for name, one in wanted.items()}
        is_queued = any(isinstance(one, QueuedPosition) for one in wanted.values())
        for _ in range(RACES_MAX):
            known = await self._prepare(member, seqs)
            decided = {name: known.decide(name, one, now_ms, is_granted=name in granted) for name, one in wanted.items()}
            changes = {name: change for name, (_, change) in decided.items() if change is not None}
            new = {
                name: seq
                for name, (seq, change) in decided.items()
                if change is not None or (seq is not None and (seq > known.of(name) or not known.has(name)))
            }
            with contextlib.suppress(_Overtaken):
                await self._append(member, new, known.upto if is_queued else ANY, changes)
                return {name: seq for name, (seq, _) in decided.items()}
        raise Unavailable(_CONTESTED.format(member))

    async def clear(self, member: str) -> int:
        """Remove all positions and changes, and return a seq at which the member has none."""
        while (known := await self.load(member)).count or known.changes or known.left:
            removed = {name: [0] for name in known.left} | dict.fromkeys(known.sessions())
            await self._append(member, removed, ANY, dict.fromkeys(known.changes, MembershipChange(0)))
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
        new = sum(seq is not None and not known.has(session) for session, seq in positions.items())
        if known.count + new > limits.positions_sessions_max:
            raise InvalidRange(f"{member} may have at most {limits.positions_sessions_max} sessions: remove some first")
        if known.upto - known.first >= limits.positions_messages_max:
            await retry_until(self._history.links.deadline(), partial(self._compact, member))
        return known

    async def _compact(self, member: str) -> None:
        known = await self.load(member)
        if (upto := known.upto) - known.first >= self._limits.positions_messages_max:
            positions = {name: seq for some in known.positions.values() for name, seq in some.items()}
            await self._append(member, {name: [seq] for name, seq in known.left.items()} | positions, upto, known.changes)
            known.first = await self._history.trim(POSITIONS + member, upto + 1)

    async def _append(
        self, member: str, positions: Mapping[str, object], if_head: int, changes: Mapping[str, MembershipChange] = {}
    ) -> None:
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

    async def load(self, member: str) -> MemberPositions:
        """Return the member's current positions. Later calls may update the same object."""
        session = check_session(POSITIONS + check_sender(member))
        partitions = (await self._history.links.layout()).partitions
        cached = self._kept.get(member)
        known = cached.known if cached is not None and cached.known.partitions == partitions else MemberPositions(partitions)
        limits = self._limits
        while True:
            try:
                runs, head = await self._history.page(session, known.upto, limits.history_messages_max)
            except HistoryTrimmed as trimmed:
                known = MemberPositions(partitions, trimmed.first_available, trimmed.first_available - 1)
                continue
            for run in runs:
                for body in run.bodies[known.upto + 1 - run.first_seq :]:  # A concurrent call may have applied some already.
                    known.take(body, limits.positions_sessions_max)
            if known.upto >= head:
                self._keep(member, known)
                return known

    def _keep(self, member: str, known: MemberPositions) -> None:
        weight = known.count + len(known.left) + 2 * len(known.changes) + 2 * len(known.positions) + 4
        if (replaced := self._kept.pop(member, None)) is not None:
            self._weight -= replaced.weight
        self._kept[member] = _Cached(known, weight)
        self._weight += weight
        while self._weight > self._limits.positions_kept_max:
            _, oldest = self._kept.popitem(last=False)
            self._weight -= oldest.weight


def _in_parts(items: list[tuple[str, Any]], size: int) -> list[dict[str, Any]]:
    return [dict(items[at : at + size]) for at in range(0, len(items), size)]
