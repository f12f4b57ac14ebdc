"""The list of a group's suspended sessions in one partition. The list only points to sessions; their commits decide. Rules:

1. A worker lists the actors that it has found suspended before it writes the checkpoint that omits them.
2. An entry is *obsolete* if its actor has no unfinished event. Once many are obsolete or repeated, the others are appended
   again, and the list is trimmed. So its length follows the number of suspended actors.
3. A checkpoint without `Checkpoint.listed_since` is from a worker that listed nothing. The list is *complete* if that has never
   happened, or if a *scan* of all actors has begun since, and has listed the suspended ones. Until then, readers scan too.
   A scan finds only actors.
4. A review wakes the actors whose suspension is unverified (``commits.long_calls``, rule 5). It looks only at those that a scan
   has found, or that are listed under another sender's name.
"""

import asyncio
import math
import secrets
from collections.abc import Iterable, Sequence
from contextlib import aclosing
from functools import partial
from typing import Final

from trilogue.actors.protocol.errors import Unavailable
from trilogue.actors.protocol.ids import sender_id_of, sender_of
from trilogue.actors.runtime.clocks import EPOCH, wall_us
from trilogue.client.commit_io.partition_io import PartitionAccess, retry_forever
from trilogue.client.reading.bulk import SeqRange
from trilogue.commits.commit import GroupSessionNames, pack
from trilogue.durable.bookkeeping.checkpoints import ALWAYS_LISTED, Checkpoint, checkpoint_of
from trilogue.durable.bookkeeping.parked_list import PAGE_SESSIONS, commits_of, each_commit

SAMPLE_ENTRIES: Final = 16
OBSOLETE_SHARE_MAX: Final = 0.25
_SENDER: Final = "idle"


async def possibly_suspended(access: PartitionAccess, names: GroupSessionNames, prefixes: Iterable[str]) -> set[str]:
    """Return at least the suspended sessions with these prefixes that the newest checkpoint omits."""
    _, is_complete = await _completeness(access, names)
    if not is_complete:
        return {*await _scanned(access, names, prefixes)}
    entries = await _entries(access, names)
    while True:
        found = await _sessions_in(access, names, entries)
        former, entries = entries, await _entries(access, names)
        if entries.start == former.start:  # Otherwise a review has moved the entries meanwhile.
            return {*found}


async def listed_as_suspended(access: PartitionAccess, names: GroupSessionNames, entries_max: int) -> tuple[list[str], bool]:
    """Return the sessions in the list's first entries, and whether those are all."""
    while True:
        entries = await _entries(access, names)
        found = await _sessions_in(access, names, entries[:entries_max])
        if not entries or (await _entries(access, names)).start == entries.start:  # Otherwise a review has moved them.
            return found, len(entries) <= entries_max


class SuspendedList:
    """One worker's writes to the list."""

    def __init__(self, access: PartitionAccess, names: GroupSessionNames) -> None:
        self._access = access
        self._names = names
        self._sender: tuple[str, int] | None = None  # (id, next n). The stores remember every sender, so it is reused.
        self._reviewed_heads: dict[str, int] = {}
        self._distinct: int | None = None  # How many sessions the list had when it was last read.
        self._verified_before = 0  # Rule 4 has been applied to the entries before this seq.

    async def add(self, sessions: Sequence[str]) -> None:
        """Append the sessions. During an outage, wait for the system."""
        size = min(PAGE_SESSIONS, self._access.limits.run_messages_max)
        for at in range(0, len(sessions), size):
            await retry_forever(partial(self._append, [session.encode() for session in sessions[at : at + size]]))

    async def _append(self, bodies: list[bytes]) -> None:
        sender_id, n = self._sender or (sender_id_of(_SENDER, secrets.token_hex(16)), 1)
        self._sender = None  # Its next number is unknown unless this write succeeds.
        if (await self._access.write_run(self._names.suspended, sender_id, n, bodies)).code:
            raise Unavailable(f"a write to {self._names.suspended} was refused")
        self._sender = sender_id, n + len(bodies)

    async def review(self) -> None:
        """Apply rules 2 to 4, unless the group has been idle. What fails is left to the next review."""
        heads = await self._access.heads([self._names.checkpoints, self._names.suspended])
        if heads != self._reviewed_heads:
            if heads[self._names.suspended] and (entries := await _entries(self._access, self._names)):
                unread = range(max(entries.start, self._verified_before), entries.stop)
                await self._wake_unverified(await _sessions_in(self._access, self._names, unread, _SENDER))
                self._verified_before = entries.stop
                await self._shorten(entries)
            if await self._complete():
                self._reviewed_heads = heads

    async def _wake_unverified(self, sessions: Sequence[str]) -> None:
        access, names = self._access, self._names
        for at in range(0, len(sessions), PAGE_SESSIONS):
            commits = await commits_of(access, names, sessions[at : at + PAGE_SESSIONS])
            if found := [key for key, one in commits.items() if one.suspension and not one.suspension.is_verified]:
                await asyncio.gather(*(access.wake(names, session, wall_us()) for session in found))

    async def _shorten(self, entries: range) -> None:
        access, names = self._access, self._names
        if self._distinct is None:
            self._distinct = len(await _sessions_in(access, names, entries))
        if len(entries) > 2 * self._distinct or await self._obsolete_share(entries) > OBSOLETE_SHARE_MAX:
            kept = await _unfinished_among(access, names, await _sessions_in(access, names, entries))
            await self.add(kept)
            await access.history.trim(names.suspended, entries.stop)
            self._distinct = len(kept)

    async def _obsolete_share(self, entries: range) -> float:
        access, names = self._access, self._names
        seqs = entries[:: math.ceil(len(entries) / SAMPLE_ENTRIES)]
        sample = [session for seq in seqs for session in await _sessions_in(access, names, range(seq, seq + 1))]
        return 1 - len(await _unfinished_among(access, names, sample)) / len(seqs)

    async def _complete(self) -> bool:
        """Scan if that is needed, and return whether the list is complete."""
        access, names = self._access, self._names
        checkpoint, is_complete = await _completeness(access, names)
        if is_complete or not checkpoint.listed_since:
            return is_complete
        found = await _scanned(access, names, (one[:-1] for one in checkpoint.patterns if one.endswith("/*")))
        await self._wake_unverified(found)
        await self.add(found)
        await access.history.trim(names.scans, await access.note(names.scans, pack(checkpoint.listed_since)))
        return True


async def _completeness(access: PartitionAccess, names: GroupSessionNames) -> tuple[Checkpoint, bool]:
    """Return the newest checkpoint, and whether the list is complete (rule 3)."""
    (_, body), (_, scan) = await access.newest([names.checkpoints, names.scans])
    checkpoint = checkpoint_of(body, 0)
    return checkpoint, checkpoint.listed_since == ALWAYS_LISTED or scan == pack(checkpoint.listed_since)


async def _entries(access: PartitionAccess, names: GroupSessionNames) -> range:
    """Return the seqs of the untrimmed entries."""
    position = (await access.history.seek([names.suspended], EPOCH))[names.suspended]
    return range(position.first_available, position.last_seq + 1)


async def _sessions_in(access: PartitionAccess, names: GroupSessionNames, entries: range, except_by: str = "") -> list[str]:
    """Return this partition's distinct sessions in these entries, without the entries of the sender `except_by`."""
    runs = access.runs(SeqRange(names.suspended, entries.start - 1, entries.stop - 1))
    bodies = [body async for run in runs if sender_of(run.sender_id) != except_by for body in run.bodies]
    return [*filter(names.has, map(bytes.decode, dict.fromkeys(bodies)))]


async def _unfinished_among(access: PartitionAccess, names: GroupSessionNames, sessions: Sequence[str]) -> list[str]:
    return [session async for session, commit in each_commit(access, names, sessions) if commit.steps]


async def _scanned(access: PartitionAccess, names: GroupSessionNames, prefixes: Iterable[str]) -> list[str]:
    found, page = list[str](), list[str]()
    for prefix in prefixes:
        async with aclosing(access.named(prefix, reserved=False)) as sessions:
            async for bounds in sessions:
                page.append(bounds.session)
                if len(page) == PAGE_SESSIONS:
                    found += await _unfinished_among(access, names, page)
                    page = []
    return found + await _unfinished_among(access, names, page)
