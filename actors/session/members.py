"""Serves what a partition knows of its members: their rooms, their presence (``delivery.presence``), and their grants.

A member's grants and its positions are in different partitions. Its presence is with its positions, because that session also
stores when it was last seen. So a client first asks all partitions for names (MEMBERS), and then for each name's standing.

Grants and read positions are stored by member, so a search needs an index by room. That index is only in memory, so restores,
moves, divisions and erasures need no care. The first search reads the sessions of all the partition's members. From then on,
each commit updates the index. Beyond `grants_kept_max` entries, only those of the last searched room are kept, so each search
for another one reads all sessions again.

GRANTS keeps the grants in gateways current (``protocol.format.grants``):

- A response covers every change that was acked before the request ended its wait, even by another writer: the SessionActor
  first confirms that it has no successor.
- A *position* names this writer, and counts the changes that it has committed. The response lists the sessions that have
  changed since the request's position. So its cost does not depend on the number of members.
- For another writer's position, or one more than `CHANGES_KEPT_MAX` behind, the list is None: anything may have changed.
- END_GRANTS revokes a session's grants. It then waits until each gateway has applied all changes so far, or has stopped
  trusting its cache. So the session's next messages reach no former member. After a takeover, any gateway may have a cache.
"""

import asyncio
import contextlib
import heapq
import secrets
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from itertools import count, islice
from typing import Any, Final, NamedTuple

from trilogue import wire
from trilogue.actors.net.connection import Connection, Refused
from trilogue.actors.net.server import respond_later
from trilogue.actors.protocol.delivery.fan_out import SHORT_PAGE_MESSAGES_MAX
from trilogue.actors.protocol.delivery.presence import TICK_S, Presence
from trilogue.actors.protocol.errors import InvalidRange, Unavailable
from trilogue.actors.protocol.format.grants import GRANTS, SENDER, ending_body, grant_numbers_after
from trilogue.actors.protocol.format.read_positions import JOINED, SEEN, standings_after
from trilogue.actors.protocol.format.records import BODIES, FIRST_SEQ, SESSION, Run
from trilogue.actors.protocol.format.room_index import RoomIndex
from trilogue.actors.protocol.ids import OUTBOX_ID_HEX_DIGITS, POSITIONS, RELAYED, sender_id_of
from trilogue.actors.protocol.sequencing.mutations import APPEND, Mutation, MutationOutcome, MutationResult, number_of
from trilogue.actors.runtime.tasks import Timer, for_each
from trilogue.actors.session.open_partition import OpenPartition

MEMBERS_AT_ONCE_MAX: Final = 256

type Apply = Callable[[Sequence[bytes], int, Callable[[str], int]], dict[str, int]]
"""Takes a member's next messages, the seq up to which it missed trimmed ones, and its numbers so far. Returns new numbers."""
REPORTS_DUE_S: Final = 2.0
"""After a takeover, the gateways have this long to report their members again."""
CHANGES_KEPT_MAX: Final = 8_192
WAIT_MS_MAX: Final = 5_000
REVOCATION_S_MAX: Final = 5.0
"""No gateway honours grants that were last confirmed this long ago."""


class LiveRoomIndex:
    """Indexes the sessions `prefix` + member + `suffix`. `changed` gets (room, former number, new number) on each commit."""

    def __init__(
        self, partition: OpenPartition, prefix: str, suffix: str, apply: Apply, changed: Callable[[str, int, int], None]
    ) -> None:
        self._partition = partition
        self._prefix, self._suffix = prefix, suffix
        self._apply = apply
        self._changed = changed
        self._index = RoomIndex()
        self._has_all = True  # Otherwise the index has only the searched room.
        self._searched: str | None = None
        self._listed_upto: str | None = prefix  # Where the listing continues, or None after all.
        self._unread: dict[str, int] = {}  # The last seq of each session that is still to be read.
        self._read: set[str] = set()  # Until all are listed.
        self._reading = asyncio.Lock()

    def committed(self, runs: list[Run]) -> None:
        """Note newly committed runs, which may be plain tuples."""
        for run in runs if self._searched is not None else ():
            if not (name := run[SESSION]).startswith(self._prefix):
                continue
            if name in self._unread or (self._listed_upto is not None and name not in self._read):
                self._unread[name] = run[FIRST_SEQ] + len(run[BODIES]) - 1
                continue
            for change in self._take(name, run[BODIES], 0):
                self._changed(*change)

    async def of(self, room: str) -> Mapping[str, int]:
        """Return the number of each member of the room, valid until the next `await`. Raises `Unavailable`."""
        async with self._reading:
            if not self._has_all and room not in (self._searched, SEEN):
                self._index, self._listed_upto, self._read = RoomIndex(), self._prefix, set()
            if room != SEEN or self._searched is None:
                self._searched = room
            try:
                await self._read_all()
            except Refused as refused:
                raise Unavailable(f"the members of session {room!r} cannot be read: {refused}") from None
            return self._index.of(room)

    async def _read_all(self) -> None:
        while self._unread or self._listed_upto is not None:
            if self._unread:
                await for_each([*islice(self._unread, 16 * MEMBERS_AT_ONCE_MAX)], self._read_one, MEMBERS_AT_ONCE_MAX)
            elif self._listed_upto is not None:
                names, extents, start = await self._partition.log.ask(wire.Names(wire.Among.WITH_MESSAGES, self._listed_upto))
                for name, (_, last_seq, *_) in zip(names, extents, strict=True):
                    if name.startswith(self._prefix) and name not in self._read:
                        self._unread.setdefault(name, last_seq)
                self._listed_upto = start if start and start.startswith(self._prefix) else None
        self._read = set()

    async def _read_one(self, name: str) -> None:
        """A trim meanwhile loses nothing: it follows a snapshot, whose commit has raised the seq to be read."""
        partition, trimmed = self._partition, 0
        bodies: list[bytes] = []
        while (after := trimmed + len(bodies)) < self._unread[name]:
            page = await partition.page(name, after, SHORT_PAGE_MESSAGES_MAX, partition.limits.history_bytes_max)
            if isinstance(page, int):
                trimmed, bodies = page - 1, []
            elif not page:
                raise Unavailable(f"a store did not return message {after + 1} of session {name!r}")
            else:
                bodies += page.bodies
        del self._unread[name]
        self._read.add(name)
        self._take(name, bodies, trimmed)

    def _take(self, name: str, bodies: Sequence[bytes], trimmed: int) -> list[tuple[str, int, int]]:
        member, index, changes = name.removeprefix(self._prefix).removesuffix(self._suffix), self._index, []
        for room, number in self._apply(bodies, trimmed, partial(index.get, member=member)).items():
            changes.append((room, former := index.get(room, member), number))
            if number != former and (self._has_all or room in (self._searched, SEEN)):
                index.set(room, member, number)
        if self._has_all and index.weight_entries > self._partition.limits.grants_kept_max:
            self._index, self._has_all = RoomIndex(), False
            for room in {self._searched or SEEN, SEEN}:
                for one, number in index.of(room).items():
                    self._index.set(room, one, number)
        return changes


class RoomMembers:
    """Commits matter only once `is_watched`."""

    def __init__(self, partition: OpenPartition, *, is_takeover: bool) -> None:
        self.is_watched = False
        self._partition = partition
        self._grants = LiveRoomIndex(partition, GRANTS, "~", grant_numbers_after, self._grant_changed)
        self._standings = LiveRoomIndex(partition, POSITIONS, "", standings_after, self._standing_changed)
        self._presence = Presence()
        self._storing: dict[str, int] = {}  # The times of last sight that wait for their commit.
        self._ticks = Timer(self._tick)
        self._loop = asyncio.get_running_loop()
        self._is_complete_at_s = self._loop.time() + REPORTS_DUE_S * is_takeover
        self._sender_id = sender_id_of(SENDER, RELAYED + secrets.token_hex((OUTBOX_ID_HEX_DIGITS - len(RELAYED)) // 2))
        self._epochs = count()

    def committed(self, runs: list[Run]) -> None:
        self._grants.committed(runs)
        self._standings.committed(runs)

    def revised(self, session: str) -> None:
        """Note a deletion or a new revision, which for a member's positions means that they are forgotten."""
        if session.startswith(POSITIONS):
            self._presence.forget(session.removeprefix(POSITIONS))

    async def confirm_writer(self) -> None:
        """Raise `Unavailable` unless this SessionActor knows every change that was acked before this call."""
        if not await self._partition.log.has_no_successor():
            raise Unavailable(f"the stores do not confirm the writer of partition {self._partition.number}")

    # ------------------------------------------------------------------ rooms

    def names(self, connection: Connection, request: wire.Members) -> None:
        self._partition.check_number(request.partition)
        respond_later(connection, request.id, partial(self._names, request))

    def standings(self, connection: Connection, request: wire.Standings) -> None:
        self._partition.check_number(request.partition)
        respond_later(connection, request.id, partial(self._standings_of, request.session, request.members))

    async def revoke(self, session: str) -> list[tuple[str, int]]:
        """Revoke all committed grants of the session. Return each revocation's session and seq. Raises `Unavailable`."""
        holders = [f"{GRANTS}{member}~" for member in await self._of(self._grants, session)]
        body, revoked = ending_body(session), list[tuple[str, int]]()
        for at in range(0, len(holders), MEMBERS_AT_ONCE_MAX):
            if refusal := self._partition.move.refusal:
                raise Unavailable(refusal)
            some = holders[at : at + MEMBERS_AT_ONCE_MAX]
            results = await asyncio.gather(*(self._append(holder, body) for holder in some))
            if any(result.outcome != MutationOutcome.DONE for result in results):
                raise Unavailable(f"a grant of session {session!r} could not be revoked: ask again")
            revoked += zip(some, (result.seq for result in results), strict=True)
        return revoked

    async def _of(self, index: LiveRoomIndex, room: str) -> Mapping[str, int]:
        self.is_watched = True
        return await index.of(room)

    async def _names(self, request: wire.Members) -> dict[str, int]:
        await self.confirm_writer()
        standings = await self._of(self._standings, request.session) if request.joined else {}
        found = {name: 0 for name, standing in standings.items() if standing & JOINED}
        found |= await self._of(self._grants, request.session)
        names = [name for name in found if name > request.after]
        return {name: found[name] for name in (heapq.nsmallest(request.limit, names) if len(names) > request.limit else names)}

    async def _standings_of(self, room: str, members: list[str]) -> tuple[list[int], list[int]]:
        await asyncio.sleep(max(0, self._is_complete_at_s - self._loop.time()))
        await self.confirm_writer()
        standings = await self._of(self._standings, room)
        numbers = [standings.get(member, 0) for member in members]
        stored, connected = await self._of(self._standings, SEEN), self._presence.gateways_of
        newer = self._storing | self._presence.unstored
        return numbers, [wire.CONNECTED if one in connected else newer.get(one) or stored.get(one, 0) for one in members]

    def _grant_changed(self, room: str, _: int, __: int) -> None:
        self._presence.note_room(room)

    def _standing_changed(self, room: str, former: int, standing: int) -> None:
        if room != SEEN and not former & standing & JOINED:
            self._presence.note_room(room)

    # ------------------------------------------------------------------ presence

    def report(self, connection: Connection, request: wire.Present) -> None:
        partition, presence = self._partition, self._presence
        partition.check_number(request.partition)
        for member in request.changes:
            partition.check_session(POSITIONS + member)
        lease_id = presence.report(request.gateway, request.changes, secrets.randbits(62), partition.time.now_us() // 1000)
        connection.reply(request.id, presence.news_since(request.position, lease_id))
        self._store_seen()
        self._ticks.after(TICK_S)

    def _tick(self) -> None:
        self._presence.tick()
        self._store_seen()
        if self._presence.leases or self._presence.unstored:
            self._ticks.after(TICK_S)

    def _store_seen(self) -> None:
        partition, unstored = self._partition, self._presence.unstored
        if self._storing or not unstored or partition.move.refusal or partition.log.space.refusal:
            return
        self._storing = {member: unstored.pop(member) for member in [*islice(unstored, MEMBERS_AT_ONCE_MAX)]}
        appends = [self._append(POSITIONS + member, b'{"":%d}' % at_ms) for member, at_ms in self._storing.items()]
        asyncio.gather(*appends).add_done_callback(self._stored_seen)

    def _stored_seen(self, _: object) -> None:
        self._storing = {}
        self._store_seen()

    def _append(self, session: str, body: bytes) -> asyncio.Future[MutationResult]:
        partition, now_us = self._partition, self._partition.time.now_us()
        decided: asyncio.Future[MutationResult] = self._loop.create_future()
        mutation = Mutation(session, APPEND, self._sender_id, number_of(next(self._epochs), 0), now_us, body)
        partition.run_effects(partition.sequencer.mutate(decided, mutation, now_us))
        partition.cutter.schedule_cut()
        return decided


class _Watcher(NamedTuple):
    """A gateway that has applied this many changes, and may trust its cache until this event loop time."""

    applied: int
    until_s: float


class GrantChanges:
    """The recent changes of one partition's grants sessions. They are noted only after the first request."""

    def __init__(self, partition: OpenPartition, members: RoomMembers, *, is_takeover: bool) -> None:
        self.is_watched = False
        self._partition = partition
        self._writer = secrets.randbits(62)
        self._count = 0
        self._recent: deque[str] = deque(maxlen=CHANGES_KEPT_MAX)
        self._has_changed = asyncio.Event()
        self._members = members
        self._now_s = asyncio.get_running_loop().time
        self._changed_s = 0.0
        self._watchers: dict[Connection | None, _Watcher] = {}
        self._has_applied = asyncio.Event()
        if is_takeover:
            self._watchers[None] = _Watcher(0, self._now_s() + REVOCATION_S_MAX)

    def committed(self, runs: list[Run]) -> None:
        """Note newly committed runs, which may be plain tuples."""
        if changes := [run for run in runs if run[SESSION].startswith(GRANTS)]:
            self._recent += (run[SESSION] for run in changes)
            self._count += len(changes)
            self._changed_s = self._now_s()
            self._has_changed.set()
            self._has_changed.clear()

    def serve(self, connection: Connection, request: wire.Grants) -> None:
        partition, sessions = self._partition, request.sessions
        partition.check_number(request.partition)
        if len(sessions) > (most := partition.limits.subscribe_sessions_max):
            raise InvalidRange(f"a GRANTS request names {len(sessions)} sessions: {most} at most")
        for session in sessions:
            partition.check_session(session)
        self.is_watched = True
        wait_ms = min(request.wait_ms, WAIT_MS_MAX)
        if not sessions:
            self._note_watcher(connection, request.applied, wait_ms)
        respond_later(connection, request.id, partial(self._respond, request.position, wait_ms, sessions))

    def end(self, connection: Connection, request: wire.EndGrants) -> None:
        self._partition.check_number(request.partition)
        self.is_watched = True
        respond_later(
            connection, request.id, partial(self._end, request.session, is_restricted=connection.principal is not None)
        )

    async def _end(self, session: str, *, is_restricted: bool) -> list[tuple[str, int]]:
        await self._members.confirm_writer()
        revoked = await self._members.revoke(session)
        count, latest_s = self._count, self._changed_s + REVOCATION_S_MAX
        while lagging := [one.until_s for one in self._watchers.values() if one.applied < count]:
            if (until_s := min(latest_s, max(lagging))) <= self._now_s():
                break
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout_at(until_s):
                    await self._has_applied.wait()
        return [] if is_restricted else revoked

    def _note_watcher(self, connection: Connection, applied: wire.GrantsPosition | None, wait_ms: int) -> None:
        now_s = self._now_s()
        if (known := self._watchers.get(connection)) is None:
            self._watchers = {peer: one for peer, one in self._watchers.items() if one.until_s > now_s}
        match applied:
            case self._writer, count:
                pass
            case _:
                count = 0 if known is None else known.applied
        self._watchers[connection] = _Watcher(count, now_s + wait_ms / 1000 + REVOCATION_S_MAX)
        self._has_applied.set()
        self._has_applied.clear()

    async def _respond(self, position: wire.GrantsPosition | None, wait_ms: int, sessions: list[str]) -> list[Any]:
        began_s = self._now_s()
        if wait_ms > 0 and position == (self._writer, self._count):
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(wait_ms / 1000):
                    await self._has_changed.wait()
        waited_ms = int(1000 * (self._now_s() - began_s))
        await self._members.confirm_writer()
        heads = await self._partition.heads(sessions) if sessions else []
        return [[self._writer, self._count], self._changed_since(position), waited_ms, heads]

    def _changed_since(self, position: wire.GrantsPosition | None) -> list[str] | None:
        writer, count = position or (None, 0)
        if writer != self._writer or not 0 <= self._count - count <= len(self._recent):
            return None
        return [*{*islice(reversed(self._recent), self._count - count)}]
