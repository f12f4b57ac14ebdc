"""Turns a partition's grants or read positions, which are stored by member, into an index by room.

The index is only in memory, so restores, moves, divisions and erasures need no care. The first search reads the sessions of all
the partition's members. From then on, each commit updates the index. Beyond `grants_kept_max` entries, only those of the last
searched room are kept, so each search for another one reads all sessions again.
"""

import asyncio
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from itertools import islice
from typing import Final

from trilogue import wire
from trilogue.actors.net.connection import Refused
from trilogue.actors.protocol.delivery.fan_out import SHORT_PAGE_MESSAGES_MAX
from trilogue.actors.protocol.errors import Unavailable
from trilogue.actors.protocol.format.read_positions import SEEN
from trilogue.actors.protocol.format.records import BODIES, FIRST_SEQ, SESSION, Run
from trilogue.actors.protocol.format.room_index import RoomIndex
from trilogue.actors.runtime.tasks import for_each
from trilogue.actors.session.open_partition import OpenPartition

MEMBERS_AT_ONCE_MAX: Final = 256

type Apply = Callable[[Sequence[bytes], int, Callable[[str], int]], dict[str, int]]
"""Takes a member's next messages, the seq up to which it missed trimmed ones, and its numbers so far. Returns new numbers."""


class LiveRoomIndex:
    """The index of the sessions that are named `prefix`, a member's name, and `suffix`.

    `changed` gets the room, the former number and the new number of each entry that a commit names.
    """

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
