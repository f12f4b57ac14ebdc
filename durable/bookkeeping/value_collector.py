"""Regularly frees the large values of a group's actors in one partition (``commit_io.value_review``). Rules:

1. While the group's classes have had no large value, a round is one small request.
2. A value is reviewed only after it has been unchanged for `value_quiet_ms`, so that a writer is not interrupted. Pieces
   without a note, which a killed writer has left, get `value_abandoned_ms`.
3. The collector remembers the message that keeps each value, and reviews the value again once that message is trimmed. Other
   changes, such as an erasure over HTTP, are noticed when it drops this memory, every `REMEMBER_S`.
4. After a round that frees nothing, the pause grows with the number of values (`IDLE_VALUES_PER_S`).
"""

import asyncio
from collections.abc import Collection
from contextlib import aclosing
from datetime import timedelta
from itertools import compress
from typing import Final

from trilogue.actors.protocol.format.handler_sessions import values_of_class
from trilogue.client.commit_io.partition_io import PartitionAccess
from trilogue.client.commit_io.value_review import TEMPORARY, Referrer, ValueReview, classes_with_values, value_pages
from trilogue.client.direct.value_store import header_at
from trilogue.client.reading.bulk import SessionBounds

REMEMBER_S: Final = 600.0
REMEMBERED_VALUES_MAX: Final = 65_536
IDLE_VALUES_PER_S: Final = 100


class ValueCollector:
    """The collector of one partition."""

    def __init__(self, access: PartitionAccess, group: str, classes: Collection[str]) -> None:
        self.interval_s = access.limits.values_collect_ms / 1000
        self._access = access
        self._classes = classes
        self._review = ValueReview(access, [group])
        self._referrers: dict[str, Referrer] = {}  # By the value's session.
        self._listed = 0  # How many values the last round has found.
        self._remembers_since_s = asyncio.get_running_loop().time()

    async def run_round(self) -> float:
        """Free the values that are due, and return the pause before the next round, in seconds."""
        if (now_s := asyncio.get_running_loop().time()) > self._remembers_since_s + REMEMBER_S:
            self._referrers.clear()
            self._remembers_since_s = now_s
        interval_s = self.interval_s
        return interval_s if await self.collect() else min(max(interval_s, self._listed / IDLE_VALUES_PER_S), REMEMBER_S)

    async def collect(self) -> int:
        """Run one round, and return the number of freed values."""
        freed = 0
        self._listed = 0
        for name in await classes_with_values(self._access, self._classes):
            async with aclosing(value_pages(self._access, values_of_class(name))) as pages:
                async for page in pages:
                    self._listed += len(page)
                    due = await self._due(page)
                    kept = await self._review.free(due)
                    freed += len(due) - len(kept)
                    if len(self._referrers) < REMEMBERED_VALUES_MAX:
                        self._referrers |= {session: one for session, one in kept.items() if one != TEMPORARY}
        return freed

    async def _due(self, page: list[SessionBounds]) -> list[SessionBounds]:
        """Apply rules 2 and 3."""
        history = self._access.history
        known = {name: self._referrers[name] for name, _, _ in page if name in self._referrers}
        positions = await history.seek((one.session for one in known.values()), timedelta(0))
        for name, referrer in known.items():
            if referrer.seq < positions[referrer.session].first_available:
                del self._referrers[name]
        unknown = {one.session: one for one in page if one.session not in self._referrers}
        quiet = await history.seek(unknown, timedelta(milliseconds=self._access.limits.value_quiet_ms))
        abandoned = await history.seek(unknown, timedelta(milliseconds=self._access.limits.value_abandoned_ms))

        async def is_due(bounds: SessionBounds) -> bool:
            name, first_seq, last_seq = bounds
            if abandoned[name].seq > last_seq:
                return True
            header = await header_at(history, name, first_seq - 1) if quiet[name].seq > last_seq else None
            return header is not None and last_seq > first_seq + header.pieces

        return [*compress(unknown.values(), await asyncio.gather(*map(is_due, unknown.values())))]
