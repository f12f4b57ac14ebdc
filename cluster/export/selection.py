"""Chooses the sessions and seq ranges that an export adds. Rules:

1. A `--session` text is a pattern if it has wildcards, and no session with that exact name has ever had a message. Patterns
   never match internal sessions.
2. A session that several texts select is exported once.
3. One partition's seq ranges are listed before any is read, so that the progress is known. They are held as an Arrow table.
"""

from __future__ import annotations

import glob
from collections.abc import AsyncIterator
from typing import Final, NamedTuple

import pyarrow as pa

from trilogue.actors.protocol.errors import Forbidden
from trilogue.actors.protocol.ids import HIDDEN, partition_of
from trilogue.actors.protocol.layout import Layout
from trilogue.actors.protocol.name_filter import NameFilter
from trilogue.client.parts import ClientParts
from trilogue.client.reading.bulk import SessionBounds
from trilogue.client.reading.listing import sessions_in
from trilogue.client.reading.tables import Tables
from trilogue.cluster.export.manifest import RANGES, Exported, ExportScope, ranges_table, rows_of

BATCH_SESSIONS: Final = 8192


class ExportSelection(NamedTuple):
    """What to export: the listed sessions or patterns, one partition, or everything. Seqs up to `after` are left out."""

    sessions: list[str]
    partition: int | None
    after: int


class Selector:
    """Applies an `ExportSelection` to a system. Await `resolve` first."""

    def __init__(self, parts: ClientParts, tables: Tables, chosen: ExportSelection, layout: Layout) -> None:
        self._links = parts.links
        self._tables = tables
        self._chosen = chosen
        self._first_layout = layout  # `chosen.partition` is one of its partitions.
        self._names = set[str]()
        self._patterns = list[str]()
        self._unmatched = dict.fromkeys(chosen.sessions)

    async def resolve(self) -> None:
        """Decide which texts are names, and which are patterns (rule 1)."""
        for text in self._unmatched:
            if await self._is_pattern(text):
                self._patterns.append(text)
            else:
                self._names.add(text)

    async def _is_pattern(self, text: str) -> bool:
        if glob.escape(text) == text or text.startswith(HIDDEN):
            return False
        try:
            return not (await self._tables.heads([text]))[text]
        except Forbidden:
            return True

    @property
    def scope(self) -> ExportScope:
        """The selected sessions."""
        if self._chosen.sessions:
            return ExportScope((*self._names,), (*self._patterns,))
        partition = self._chosen.partition
        return ExportScope(partitions=((0, 1) if partition is None else (partition, self._first_layout.partitions),))

    def partitions(self, layout: Layout) -> list[int]:
        """Return the partitions that may have selected sessions."""
        if self._names and not self._patterns:
            return sorted({partition_of(name, layout.partitions) for name in self._names})
        count = self._first_layout.partitions
        return [one for one in range(layout.partitions) if self._chosen.partition in (None, layout.ancestor(one, count))]

    @property
    def warnings(self) -> list[str]:
        """What the user may not expect. This is complete once all partitions are listed."""
        found = []
        for text in dict.fromkeys(self._chosen.sessions):
            if text in self._unmatched:
                found.append(f"no session {'matches' if text in self._patterns else 'is named'} {text!r}")
            elif text in self._names and glob.escape(text) != text:
                found.append(f"a session is named {text!r}, so only that one is exported, and not those that match the pattern")
        return found

    async def new_ranges(self, layout: Layout, log: int, exported: Exported) -> pa.Table:
        """Return the partition's selected seq ranges that follow the exported ones, sorted by session."""
        listed = await _collected(self._selected(layout, log))
        if self._chosen.sessions:
            merged = listed.group_by("session").aggregate([("first_seq", "max"), ("last_seq", "max")])
            listed = merged.select(["session", "first_seq_max", "last_seq_max"]).sort_by("session")

        async def unexported() -> AsyncIterator[SessionBounds]:
            for session, first_seq, last_seq in rows_of(listed):
                if (first := max(first_seq, exported.last_seq(session) + 1, self._chosen.after + 1)) <= last_seq:
                    yield SessionBounds(session, first, last_seq)

        return await _collected(unexported())

    async def _selected(self, layout: Layout, log: int) -> AsyncIterator[SessionBounds]:
        if not self._chosen.sessions:
            async for bounds in self._tables.sessions(self._tables.stores_of(log)):
                yield bounds
        names = [name for name in self._names if layout.log_of(name) == log]
        for name, head in (await self._tables.heads(names)).items():
            if head:
                self._unmatched.pop(name, None)
                yield SessionBounds(name, 1, head)
        for pattern in self._patterns:
            async for page in sessions_in(self._links, log, NameFilter(pattern)):
                for one in page:
                    self._unmatched.pop(pattern, None)
                    yield SessionBounds(one.session, one.first_seq, one.last_seq)


async def _collected(ranges: AsyncIterator[SessionBounds]) -> pa.Table:
    tables = [RANGES.empty_table()]
    batch = list[SessionBounds]()
    async for one in ranges:
        batch.append(one)
        if len(batch) == BATCH_SESSIONS:
            tables.append(ranges_table(batch))
            batch = []
    return pa.concat_tables([*tables, ranges_table(batch)])
