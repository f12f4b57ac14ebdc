"""Finds the large values to which kept failures refer (``value_review``, rule 5)."""

import asyncio
from typing import NamedTuple

from trilogue.client.calls.large_values import refs_of_outcomes_in
from trilogue.client.commits.commits import GroupSessionNames
from trilogue.client.commits.failures.kept import failures_of, read_work
from trilogue.client.commits.failures.notes import GRACE_US, FailureNote, notes_of
from trilogue.client.commits.partition_io import PartitionAccess


class KeptValues(NamedTuple):
    """By the digests of values: the session of the notes that keep each, and the seq of its last note."""

    own: dict[bytes, tuple[str, int]]  # The arguments of the actor's failed calls, and the outcomes of its settled chains.
    held: dict[bytes, tuple[str, int]]  # The outcomes of other actors in its kept journals.


async def kept_values(access: PartitionAccess, names: GroupSessionNames, session: str, now_us: int) -> KeptValues:
    """Return the values that one actor's notes and work keep."""
    actor, found = await failures_of(access, names, session), KeptValues({}, {})

    def place(note: FailureNote) -> tuple[str, int]:
        return notes_of(names, session, note.shelf), actor.read_upto[note.shelf]

    for note in filter(None, map(actor.last_end, actor.chains())):
        found.own.update((ref.digest, place(note)) for ref in refs_of_outcomes_in(note.outcome or b""))
    for note in actor.by_time.values():
        if not note.is_kept(now_us - GRACE_US):
            continue
        if note.arguments_digest:
            found.own[note.arguments_digest] = place(note)
        if note.has_large_outcomes and (work := await read_work(access, names, session, note)) is not None:
            found.held.update((ref.digest, place(note)) for ref in work.large_outcomes())
    return found


class KeptValuesCache:
    """Reads each actor's `KeptValues` once. The reading must follow that of the places from which references move there."""

    def __init__(self, now_us: int) -> None:
        self._now_us = now_us
        self._lock = asyncio.Lock()
        self._found: dict[tuple[str, int], KeptValues] = {}

    async def of(self, access: PartitionAccess, names: GroupSessionNames, session: str, commit_number: int) -> KeptValues:
        """Return what the actor keeps, as it was after its commit with this number, or later."""
        key = names.commits(session), commit_number
        async with self._lock:
            if key not in self._found:
                self._found[key] = await kept_values(access, names, session, self._now_us)
        return self._found[key]
