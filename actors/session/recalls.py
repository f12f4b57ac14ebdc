"""Reads the originals of retried messages from a store, so that the sequencer can respond to the retries.

A connection has one read in flight. Its other retries wait, and share the next read. A failed read refuses only its first
retry, and the next read is for one retry, so an unreadable message blocks no other write. The retries of a closed connection
fail without a read.
"""

import asyncio
from collections import deque
from itertools import islice
from typing import Any, Final, cast

from trilogue.actors.net.connection import Connection
from trilogue.actors.net.request_strategies import next_batch_items
from trilogue.actors.protocol.format.records import Numbered, Run
from trilogue.actors.protocol.sequencing.sequencer_events import Effect, RecalledEvent, Retry
from trilogue.actors.runtime.process import spawn
from trilogue.actors.session.open_partition import OpenPartition

READ_RETRIES_MAX: Final = 512


class Recalls:
    """Executes one partition's `RecallEffect`s."""

    def __init__(self, partition: OpenPartition) -> None:
        self._partition = partition
        self._waiting: dict[Connection, deque[Retry]] = {}

    def add(self, retry: Retry) -> None:
        """Respond to the retry in the background."""
        self._partition.counts.retries += len(retry.bodies)
        asker: Connection = cast(Any, retry.source).asker
        if asker not in self._waiting:
            self._waiting[asker] = deque()
            spawn(self._serve(asker), "recall")
        self._enqueue(asker, retry)

    def _enqueue(self, asker: Connection, retry: Retry) -> None:
        self._waiting[asker].append(retry)
        if asker.principal is not None:  # Other peers are trusted to bound their messages in flight.
            asker.owes(1)

    async def _serve(self, asker: Connection) -> None:
        waiting = self._waiting[asker]
        count = READ_RETRIES_MAX
        while waiting:
            wanted = [(one.session, one.sender_id, one.first_n, one.last_n) for one in self._next(waiting, count)]
            found = [] if asker.closed else await self._partition.originals(asker, wanted)
            count = min(next_batch_items(len(found)), READ_RETRIES_MAX)
            for at in range(len(found) or (len(waiting) if asker.closed else 1)):
                self._partition.run_effects(self._resolve_first(asker, found[at] if found else None))
            self._partition.cutter.schedule_cut()
            await asyncio.sleep(0)
        del self._waiting[asker]

    def _next(self, waiting: deque[Retry], count: int) -> list[Retry]:
        """Return the retries for the next read. Together they have no more messages than one run can have."""
        retries: list[Retry] = []
        room = self._partition.limits.run_messages_max
        for retry in islice(waiting, count):
            room -= len(retry.bodies)
            if retries and room < 0:
                break
            retries.append(retry)
        return retries

    def _resolve_first(self, asker: Connection, records: list[Numbered] | None) -> list[Effect]:
        """Remove the oldest retry, and return its responses. If `records` ends early, the rest of the retry waits again."""
        retry = self._waiting[asker].popleft()
        if asker.principal is not None:
            asker.owes(-1)
        runs = [one for one in records or () if isinstance(one, Run)]
        if sum(sum(map(len, run.bodies)) for run in runs) >= self._partition.limits.history_bytes_max:
            count = runs[-1].first_n + len(runs[-1].bodies) - retry.first_n
            if rest := retry.bodies[count:]:
                self._enqueue(asker, retry._replace(first_n=retry.first_n + count, bodies=rest))
            retry = retry._replace(bodies=retry.bodies[:count])
        return self._partition.sequencer.handle(RecalledEvent(retry, records))
