"""Serves what a partition knows of its members: their rooms (``room_indexes``), and their presence (``delivery.presence``).

A member's grants and its positions are in different partitions. Its presence is with its positions, because that session also
stores when it was last seen. So a client first asks all partitions for names (MEMBERS), and then for each name's standing.
"""

import asyncio
import heapq
import secrets
from collections.abc import Mapping
from functools import partial
from itertools import count, islice
from typing import Final

from trilogue import wire
from trilogue.actors.net.connection import Connection
from trilogue.actors.net.server import respond_later
from trilogue.actors.protocol.delivery.presence import TICK_S, Presence
from trilogue.actors.protocol.errors import Unavailable
from trilogue.actors.protocol.format.grants import GRANTS, SENDER, ending_body, grant_numbers_after
from trilogue.actors.protocol.format.read_positions import JOINED, SEEN, standings_after
from trilogue.actors.protocol.format.records import Run
from trilogue.actors.protocol.ids import OUTBOX_ID_HEX_DIGITS, POSITIONS, RELAYED, sender_id_of
from trilogue.actors.protocol.sequencing.mutations import APPEND, Mutation, MutationOutcome, MutationResult, number_of
from trilogue.actors.runtime.tasks import Timer
from trilogue.actors.session.open_partition import OpenPartition
from trilogue.actors.session.room_indexes import MEMBERS_AT_ONCE_MAX, LiveRoomIndex

REPORTS_DUE_S: Final = 2.0
"""After a takeover, the gateways have this long to report their members again."""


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
        """Note a new revision, which for a member's positions means that they were forgotten."""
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
