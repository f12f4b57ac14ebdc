"""Chooses the sessions and seq ranges that an export adds.

The texts of `--session` select sessions as everywhere (``reading.listing``). Sessions that only the export still has count as
matches, so that a run can apply their deletion. A partition's seq ranges are listed before any is read, so that the progress is
known.

A whole run saves a mark for each partition before it reads anything. The next run asks the stores for the sessions in the later
frames, and so costs nothing for the others.
"""

import asyncio
from collections.abc import AsyncIterator, Callable, Iterable
from typing import Final, NamedTuple

import pyarrow as pa

from trilogue import wire
from trilogue.actors.protocol.errors import InvalidRange, UsageError
from trilogue.actors.protocol.format.marks import Mark
from trilogue.actors.protocol.globs import matches
from trilogue.actors.protocol.ids import partition_of
from trilogue.actors.protocol.layout import Layout
from trilogue.actors.protocol.name_filter import NameFilter
from trilogue.client.parts import ClientParts
from trilogue.client.reading.bulk import BulkReader, PartitionStores, SessionBounds
from trilogue.client.reading.listing import select, sessions_in
from trilogue.data_tools.export.manifest import RANGES, Exported, ExportManifest, ExportScope, ranges_table, rows_of

CHANGED_SESSIONS_MAX: Final = 20_000
CHANGED_PAGES_MAX: Final = 40
"""Beyond these limits for a partition, listing all its sessions adds little to the time for its changes."""


async def changed_in(
    tables: BulkReader, layout: Layout, manifest: ExportManifest, partition: int
) -> list[SessionBounds] | None:
    """Return the partition's changed sessions, in name order, or None if any session may have changed.

    It needs an unrestricted token. A session without messages has the `last_seq` 0.
    """
    survey = manifest.survey
    if survey is None or survey.round is None or not survey.scope.is_everything or len(survey.round.marks) != layout.partitions:
        return None
    mark, log = Mark(*survey.round.marks[partition]), layout.logs[partition]
    stores = tables.stores_of(log)
    try:
        await tables.marks_of(log).find(None, mark)
        names = await _names_after(stores, mark.frame)
    except InvalidRange:
        return None
    if names is None:
        return None
    found: list[SessionBounds] = []
    while rest := names[len(found) :]:
        bounds = await stores.get(wire.Facts(rest, [wire.Fact.FIRST, wire.Fact.LAST]))
        found += (SessionBounds(name, *seqs) for name, seqs in zip(rest, bounds, strict=False))
    return found


async def _names_after(stores: PartitionStores, frame: int) -> list[str] | None:
    names: set[str] = set()
    for _ in range(CHANGED_PAGES_MAX):
        if (page := await stores.get(wire.ChangedSessions(frame))) is None:
            break
        some, frame = page
        names.update(some)
        if len(names) > CHANGED_SESSIONS_MAX:
            break
        if frame >= await stores.committed():
            return sorted(names)
    return None


BATCH_SESSIONS: Final = 8192


class ExportSelection(NamedTuple):
    sessions: list[str]
    partition: int | None


class Selector:
    """Applies an `ExportSelection` to a system. Await `resolve` first."""

    def __init__(self, parts: ClientParts, chosen: ExportSelection, layout: Layout) -> None:
        self._links = parts.links
        self._history = parts.history
        self._tables = parts.tables
        self._chosen = chosen
        self._first_layout = layout  # `chosen.partition` is one of its partitions.
        self._names = set[str]()
        self._patterns = list[str]()

    async def resolve(self, exported_sessions: Callable[[], Iterable[str]]) -> None:
        """Decide which texts are names, and which are patterns. Raises `UsageError`. `exported_sessions` may block."""
        found = await select(self._history, [*dict.fromkeys(self._chosen.sessions)])
        self._names, self._patterns = {*found.names}, [*found.patterns]
        if found.unmatched:
            exported = await asyncio.to_thread(lambda: {*exported_sessions()})
            for text in found.unmatched:
                if text not in exported and not (text in found.patterns and any(matches(one, text) for one in exported)):
                    raise UsageError(f"{found.problem_of(text)}, so nothing was exported: `trilogue sessions` lists the names")

    @property
    def scope(self) -> ExportScope:
        if self._chosen.sessions:
            return ExportScope((*self._names,), (*self._patterns,))
        partition = self._chosen.partition
        return ExportScope(partitions=((0, 1) if partition is None else (partition, self._first_layout.partitions),))

    def partitions(self, layout: Layout) -> list[int]:
        if self._names and not self._patterns:
            return sorted({partition_of(name, layout.partitions) for name in self._names})
        count = self._first_layout.partitions
        return [one for one in range(layout.partitions) if self._chosen.partition in (None, layout.ancestor(one, count))]

    async def new_ranges(self, layout: Layout, log: int, exported: Exported) -> pa.Table:
        """Return the partition's selected seq ranges that are not exported yet, sorted by session."""
        listed = await _collected(self._selected(layout, log))
        if self._chosen.sessions:
            merged = listed.group_by("session").aggregate([("first_seq", "max"), ("last_seq", "max")])
            listed = merged.select(["session", "first_seq_max", "last_seq_max"]).sort_by("session")

        async def unexported() -> AsyncIterator[SessionBounds]:
            for session, first_seq, last_seq in rows_of(listed):
                for first, last in exported.missing(session, first_seq, last_seq):
                    yield SessionBounds(session, first, last)

        return await _collected(unexported())

    async def _selected(self, layout: Layout, log: int) -> AsyncIterator[SessionBounds]:
        if not self._chosen.sessions:
            async for bounds in self._tables.sessions(self._tables.stores_of(log)):
                yield bounds
        names = [name for name in self._names if layout.log_of(name) == log]
        for name, head in (await self._tables.heads(names)).items():
            if head:
                yield SessionBounds(name, 1, head)
        for pattern in self._patterns:
            async for page in sessions_in(self._links, log, NameFilter(pattern)):
                for one in page:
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
