"""Finds the sessions whose alarms are due, but have not fired as far as the checkpoint shows. Their commits decide.

A checkpoint says before which time all alarms have fired. While the workers keep up, that time is recent or in the future,
and no span's alarms are read, however many there are. The alarms after the checkpoint's frame come from the log instead.
"""

import asyncio
import heapq
from collections.abc import Callable, Collection
from typing import Final

from trilogue.actors.protocol.delivery.shares import ALL_SHARES, share_of, unpack_shares
from trilogue.actors.protocol.format.records import Run
from trilogue.client.commit_io.partition_io import PartitionAccess
from trilogue.client.reading.bulk import SeqRange
from trilogue.commits.commit import AT_ONCE, SPAN_US, GroupSessionNames, unpack
from trilogue.durable.bookkeeping.checkpoints import Checkpoint
from trilogue.durable.bookkeeping.parked_list import PAGE_SESSIONS
from trilogue.durable.management.backlog import stored_at

PAGE_ALARMS: Final = 2_000
"""This many alarms are read at a time, so that decoding them does not block the event loop."""


class DueAlarms:
    """Collects about `sessions_max` sessions of one partition whose alarms were due at `due_by_us`."""

    def __init__(self, access: PartitionAccess, names: GroupSessionNames, due_by_us: int, sessions_max: int) -> None:
        self._access = access
        self._names = names
        self._due_by_us = due_by_us
        self._sessions_max = sessions_max
        self._due_us: dict[str, int] = {}
        self._is_cut_short = False

    def sessions(self, known: Collection[str]) -> tuple[list[str], bool]:
        """Return the sessions that are not `known`, the earliest first, and whether that list is complete."""
        new = {session: due_us for session, due_us in self._due_us.items() if session not in known}
        is_complete = not self._is_cut_short and len(new) <= self._sessions_max
        return heapq.nsmallest(self._sessions_max, new, key=new.__getitem__), is_complete

    def due_us(self, session: str) -> int:
        """Return since when the alarm of a collected session has been due."""
        return self._due_us[session]

    def take(self, run: Run, has_fired: Callable[[int, str], bool] = lambda _due_us, _session: False) -> None:
        """Collect the due alarms of a run. An alarm is not due before it is stored."""
        if run.stored_at_us > self._due_by_us:
            return
        for due_us, session in map(unpack, filter(None, run.bodies)):
            if due_us <= self._due_by_us and not has_fired(due_us, session) and self._names.has(session):
                since_us = max(due_us, run.stored_at_us)
                self._due_us[session] = min(since_us, self._due_us.get(session, since_us))

    async def read(self, number: int, checkpoint: Checkpoint, patience_s: float) -> None:
        """Collect the alarms that checkpoint `number` does not cover, the oldest span first, for at most `patience_s`."""
        access, names = self._access, self._names
        end_s = asyncio.get_running_loop().time() + patience_s
        parts = checkpoint.parts_for(ALL_SHARES, number)
        written_us = 0
        if not all(part.fired_before_us for part in parts):  # No worker writes a checkpoint while one of its alarms is due.
            written_us = (await stored_at(access, {names.checkpoints: number})).get(names.checkpoints, 0)
        floors = {unpack_shares(one.shares): one.fired_before_us or max(written_us, one.span * SPAN_US) for one in parts}
        first_us, last_us = min(floors.values()), max(floors.values())

        def has_fired(due_us: int, session: str) -> bool:
            if not first_us <= due_us < last_us:
                return due_us < first_us
            return any(shares >> share_of(session) & 1 and due_us < floor_us for shares, floor_us in floors.items())

        spans = range(first_us // SPAN_US, self._due_by_us // SPAN_US + 1) if first_us <= self._due_by_us else range(0)
        for at in range(0, len(spans), PAGE_SESSIONS):
            for session, head in (await access.heads(map(names.alarms, spans[at : at + PAGE_SESSIONS]))).items():
                await self._read_span(session, head, end_s, has_fired)
            if self._is_cut_short:
                return
        # The wake-ups for signals and commands have no time, and are trimmed once they have fired.
        [(session, head)] = (await access.heads([names.alarms(AT_ONCE // SPAN_US)])).items()
        await self._read_span(session, head, end_s, lambda _due_us, _session: False)

    async def _read_span(self, session: str, upto: int, end_s: float, has_fired: Callable[[int, str], bool]) -> None:
        """Read from the end, where the alarms are least likely to have fired."""
        while upto > 0:
            if len(self._due_us) > self._sessions_max or asyncio.get_running_loop().time() >= end_s:
                self._is_cut_short = True
                return
            after = max(0, upto - PAGE_ALARMS)
            [runs] = await self._access.read([SeqRange(session, after, upto)])
            for run in runs:
                self.take(run, has_fired)
            upto = after if runs else 0
