"""Finds out what has happened to the exported messages of a partition: a restore, or deletions.

The manifest has a mark for each partition (``protocol.format.marks``), taken after the messages were read. If the log lacks
that mark, it was set back, and now gives exported seqs to other messages.

Without a mark, the last exported message of each session is compared with the stores. If it is the same, so are all before it.
If it is trimmed, nothing readable can be skipped. If its data file is gone, the frame at which the file was written is judged
like a cursor without a mark.
"""

import asyncio
from collections.abc import Iterator
from itertools import islice
from typing import Final, NamedTuple

import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.parquet as pq

from trilogue.actors.protocol.errors import InvalidRange
from trilogue.actors.protocol.format.marks import NO_MARK, Mark
from trilogue.actors.protocol.ids import partition_of
from trilogue.actors.protocol.layout import Layout
from trilogue.client.pages.message_page import MessagePage
from trilogue.client.parts import ClientParts
from trilogue.client.reading.bulk import SeqRange, each
from trilogue.data_tools.export.formats import DAMAGED
from trilogue.data_tools.export.manifest import DataFile, ExportManifest, rows_of
from trilogue.data_tools.export.target import ExportTarget

SESSIONS_AT_ONCE: Final = 4096
SET_BACK: Final = (
    "the system no longer has messages or changes that were exported, as after a restore from a backup or a rescue"
)


class _LastRow(NamedTuple):
    """What identifies the last message of a session in a data file."""

    seq: int
    stored_at_us: int


class HistoryChecks:
    """Compares what an export has with one system. Sessions that the token may not read are left out."""

    def __init__(self, parts: ClientParts, target: ExportTarget, layout: Layout) -> None:
        self.layout = layout
        self._parts = parts
        self._tables = parts.tables
        self._target = target

    def readable_sessions(self, ranges: pa.Table, partition: int) -> Iterator[list[str]]:
        """Yield the partition's distinct sessions in these seq ranges that the token may read, in batches."""
        distinct = rows_of(pa.table({"session": pc.unique(ranges["session"])}))
        names = (name for (name,) in distinct if partition_of(name, self.layout.partitions) == partition)
        rights = self._parts.links.routes.trust.rights
        allowed = names if rights is None else filter(rights.may("read"), names)
        while some := [*islice(allowed, SESSIONS_AT_ONCE)]:
            yield some

    async def current_mark(self, manifest: ExportManifest, partition: int) -> Mark | None:
        """Return the partition's newest mark, or None if it was set back."""
        saved = manifest.mark_of(partition)
        try:
            found = await self._tables.marks_of(self.layout.logs[partition]).find(None, saved)
            if saved == NO_MARK:
                for file in manifest.of_partition(partition):
                    if not await self._still_has(file, partition):
                        return None
        except InvalidRange:
            return None
        return found.mark

    async def _still_has(self, file: DataFile, partition: int) -> bool:
        """Return whether the stores continue the messages of a data file. May raise `InvalidRange` instead."""
        try:
            last_rows = await asyncio.to_thread(self._last_rows, file)
        except (*DAMAGED, KeyError):
            await self._tables.marks_of(self.layout.logs[partition]).adopt(file.upto)
            return True
        stores = self._tables.stores_of(self.layout.logs[partition])
        for names in self.readable_sessions(pa.table({"session": pa.array([*last_rows], pa.string())}), partition):
            heads = await self._tables.heads(names)
            if any(heads[name] < last_rows[name].seq for name in names):
                return False
            spans = (SeqRange(name, last_rows[name].seq - 1, last_rows[name].seq) for name in names)
            async for batches in self._tables.batches(stores, each(spans), passes_over_gone=True):
                if any(one.stored_at_us != last_rows[one.session].stored_at_us for one in MessagePage(batches).messages()):
                    return False
        return True

    def _last_rows(self, file: DataFile) -> dict[str, _LastRow]:
        found: dict[str, _LastRow] = {}
        with self._target.open_input(file.path) as stream:
            for batch in pq.ParquetFile(stream).iter_batches(columns=["session", "seq", "stored_at"]):
                times = batch["stored_at"].cast(pa.timestamp("us", "UTC")).cast(pa.int64())
                rows = pa.table([batch["session"].cast(pa.string()), batch["seq"], times], ["session", "seq", "time"])
                last = rows.group_by("session").aggregate([("seq", "max"), ("time", "max")])  # Log time never decreases.
                for session, seq, time_us in rows_of(last.select(["session", "seq_max", "time_max"])):
                    found[session] = max(_LastRow(seq, time_us), found.get(session, _LastRow(0, 0)))
        return found

    async def deleted(self, partition: int, ranges: pa.Table) -> dict[str, int]:
        """Return {session: the seq up to which it is deleted} for the sessions of these seq ranges that were ever deleted."""
        stores = self._tables.stores_of(self.layout.logs[partition])
        found: dict[str, int] = {}
        for names in self.readable_sessions(ranges, partition):
            seqs = await self._tables.deleted(stores, names)
            found.update((name, seq) for name, seq in zip(names, seqs, strict=True) if seq)
        return found
