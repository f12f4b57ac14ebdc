"""Finds the members of one partition that have a grant of a session, and revokes those grants.

The first search reads all the partition's grants. From then on, each commit updates them in memory. Beyond `grants_kept_max`,
only those of the last searched session are kept, so each search for another one reads them all again. The result may include a
member whose grant is already revoked, which is harmless, but it never misses one.
"""

import asyncio
import secrets
from collections.abc import Iterable
from itertools import count
from typing import Final

from trilogue import wire
from trilogue.actors.net.connection import Refused
from trilogue.actors.protocol.delivery.fan_out import SHORT_PAGE_MESSAGES_MAX
from trilogue.actors.protocol.errors import Unavailable
from trilogue.actors.protocol.format.grant_index import GrantIndex
from trilogue.actors.protocol.format.grants import GRANTS, SENDER, changes_in, ending_body
from trilogue.actors.protocol.format.records import BODIES, SESSION, Run
from trilogue.actors.protocol.ids import OUTBOX_ID_HEX_DIGITS, RELAYED, sender_id_of
from trilogue.actors.protocol.sequencing.mutations import APPEND, Mutation, MutationOutcome, MutationResult, number_of
from trilogue.actors.session.open_partition import OpenPartition

MEMBERS_AT_ONCE_MAX: Final = 256


class GrantHolders:
    """The grants sessions of one partition, by the sessions that they grant."""

    def __init__(self, partition: OpenPartition) -> None:
        self._partition = partition
        self._index = GrantIndex()
        self._has_all = True  # Otherwise the index has only the searched session.
        self._searched: str | None = None
        self._read_upto: str | None = GRANTS  # The last name that was read, or None after all.
        self._reading = asyncio.Lock()
        self._sender_id = sender_id_of(SENDER, RELAYED + secrets.token_hex((OUTBOX_ID_HEX_DIGITS - len(RELAYED)) // 2))
        self._epochs = count()

    def committed(self, runs: list[Run]) -> None:
        """Note newly committed runs of grants sessions, which may be plain tuples."""
        for run in runs if self._searched is not None else ():
            self._take(run[SESSION], run[BODIES], may_remove=self._read_upto is None)

    async def revoke(self, session: str) -> list[tuple[str, int]]:
        """Revoke all committed grants of the session. Return each revocation's session and seq. Raises `Unavailable`."""
        async with self._reading:
            if not self._has_all and session != self._searched:
                self._index, self._read_upto = GrantIndex(), GRANTS
            self._searched = session
            try:
                await self._read_all()
            except Refused as refused:
                raise Unavailable(f"the grants cannot be read: {refused}") from None
        holders, body = self._index.members_of(session), ending_body(session)
        revoked: list[tuple[str, int]] = []
        for at in range(0, len(holders), MEMBERS_AT_ONCE_MAX):
            if refusal := self._partition.move.refusal:
                raise Unavailable(refusal)
            some = holders[at : at + MEMBERS_AT_ONCE_MAX]
            results = await asyncio.gather(*(self._append(holder, body) for holder in some))
            if any(result.outcome != MutationOutcome.DONE for result in results):
                raise Unavailable(f"a grant of session {session!r} could not be revoked: ask again")
            revoked += zip(some, (result.seq for result in results), strict=True)
        return revoked

    def _append(self, holder: str, body: bytes) -> asyncio.Future[MutationResult]:
        partition, now_us = self._partition, self._partition.time.now_us()
        decided: asyncio.Future[MutationResult] = asyncio.get_running_loop().create_future()
        mutation = Mutation(holder, APPEND, self._sender_id, number_of(next(self._epochs), 0), now_us, body)
        partition.run_effects(partition.sequencer.mutate(decided, mutation, now_us))
        partition.cutter.schedule_cut()
        return decided

    async def _read_all(self) -> None:
        log = self._partition.log
        while self._read_upto is not None:
            names, extents, start = await log.ask(wire.Names(wire.Among.WITH_MESSAGES, self._read_upto))
            listed = [(name, *extent[:2]) for name, extent in zip(names, extents, strict=True) if name.startswith(GRANTS)]
            for at in range(0, len(listed), MEMBERS_AT_ONCE_MAX):
                some = listed[at : at + MEMBERS_AT_ONCE_MAX]
                for messages in await asyncio.gather(*(self._read(*bounds) for bounds in some)):
                    self._take(*messages, may_remove=False)
            self._read_upto = start if start and start.startswith(GRANTS) else None

    async def _read(self, holder: str, first_seq: int, last_seq: int) -> tuple[str, list[bytes]]:
        """A trim meanwhile loses nothing: it follows a snapshot, which is either read here or committed later."""
        partition, after = self._partition, first_seq - 1
        bodies: list[bytes] = []
        while after < last_seq:
            page = await partition.page(holder, after, SHORT_PAGE_MESSAGES_MAX, partition.limits.history_bytes_max)
            if isinstance(page, int):
                after = page - 1
            elif not page:
                raise Unavailable(f"a store did not return message {after + 1} of session {holder!r}")
            else:
                bodies += page.bodies
                after = page.last_seq
        return holder, bodies

    def _take(self, holder: str, bodies: Iterable[bytes], *, may_remove: bool) -> None:
        """Apply a member's messages. While older and newer ones may arrive in any order, grants are only added."""
        changes = {session: level for body in bodies for session, level in changes_in(body).items()}
        for session, level in changes.items():
            if level is None:
                if may_remove:
                    self._index.discard(session, holder)
            elif self._has_all or session == self._searched:
                self._index.add(session, holder)
        is_full = self._index.weight_grants > self._partition.limits.grants_kept_max
        if self._has_all and is_full and (searched := self._searched) is not None:
            holders, self._index, self._has_all = self._index.members_of(searched), GrantIndex(), False
            for one in holders:
                self._index.add(searched, one)
