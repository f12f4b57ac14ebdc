"""Reads sessions into Arrow tables. Imported on first use, because Arrow is slow to load."""

import asyncio
from collections.abc import AsyncGenerator
from contextlib import aclosing

import pyarrow as pa

from trilogue.actors.protocol.ids import check_session
from trilogue.actors.protocol.layout import Layout
from trilogue.client.connection.queries import SEQ_MAX, Start, check_after, check_count
from trilogue.client.pages.columns import SCHEMA, joined_tables
from trilogue.client.pages.message_page import MessagePage
from trilogue.client.reading.bulk import BulkReader, SeqRange, each
from trilogue.client.reading.selection import SelectedSessions, matches_in
from trilogue.wire import ReaderBatch


class Tables(BulkReader):
    async def table(self, session: str, after: int, limit: int | None) -> pa.Table:
        check_session(session)
        after = check_after(after)
        if limit is not None:
            limit = check_count("limit", limit, 1, SEQ_MAX)
        head, deleted_upto = await self._history.extent(session)
        if isinstance(after, Start):
            after = deleted_upto
        upto = head if limit is None else min(head, after + limit)
        spans = [SeqRange(session, after, upto)]
        return await self.with_stores_of(session, lambda stores: _collected(self.batches(stores, each(spans)), None))

    async def of_selection(self, selection: SelectedSessions, limit: int | None) -> pa.Table:
        """Return up to `limit` untrimmed messages. Those of each session are together, and in order."""

        async def spans_in(layout: Layout, log: int) -> list[SeqRange]:
            heads = await self.heads([name for name in selection.names if layout.log_of(name) == log])
            spans = {name: SeqRange(name, 0, head) for name, head in heads.items()}
            for name, first_seq, last_seq in (await matches_in(self._links, log, selection.patterns, limit)).values():
                spans[name] = SeqRange(name, first_seq - 1, min(last_seq, first_seq - 1 + (limit or last_seq)))
            return sorted(spans.values())

        async def pages(layout: Layout) -> AsyncGenerator[list[ReaderBatch]]:
            listed = await asyncio.gather(*(spans_in(layout, log) for log in layout.logs))
            for log, spans in zip(layout.logs, listed, strict=True):
                async with aclosing(self.batches(self.stores_of(log), each(spans), passes_over_gone=True)) as found:
                    async for batches in found:
                        yield batches

        return await self._links.across(lambda layout: _collected(pages(layout), limit))


async def _collected(pages: AsyncGenerator[list[ReaderBatch]], limit: int | None) -> pa.Table:
    parts, count = [], 0
    async with aclosing(pages):
        async for batches in pages:
            parts.append(MessagePage(batches).table().cast(SCHEMA))
            count += parts[-1].num_rows
            if limit is not None and count >= limit:
                break
    return joined_tables(parts).slice(0, limit)
