"""Reads sessions into Arrow tables. Imported on first use, because Arrow is slow to load."""

import asyncio
from collections.abc import AsyncGenerator, Iterable
from contextlib import aclosing
from typing import Final

import pyarrow as pa
import pyarrow.compute as pc

from trilogue.actors.protocol.errors import UsageError
from trilogue.actors.protocol.ids import check_session
from trilogue.actors.protocol.layout import Layout
from trilogue.client.calls.call_column import CALL_FIELD, calls_of, may_be_calls
from trilogue.client.connection.queries import SEQ_MAX, History, Start, check_after, check_count
from trilogue.client.pages.columns import SCHEMA, joined_tables
from trilogue.client.pages.message_page import MessagePage
from trilogue.client.reading.bulk import BulkReader, SeqRange, each
from trilogue.client.reading.listing import SelectedSessions, check_texts, has_wildcards, matches_in, select
from trilogue.wire import ReaderBatch

CALLS_DECODED_IN_LOOP_MAX: Final = 1_000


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


async def table_of(history: History, tables: Tables, sessions: str | Iterable[str], after: int, limit: int | None) -> pa.Table:
    if isinstance(sessions, str) and not has_wildcards(sessions):
        return await _with_calls(await tables.table(sessions, after, limit))
    texts, limit = check_texts(sessions), None if limit is None else check_count("limit", limit, 1, SEQ_MAX)
    if isinstance(after, Start):
        selection = await select(history, texts)
        selection.check()
        is_one = isinstance(sessions, str) and not selection.patterns
    elif not (is_one := isinstance(sessions, str) and bool((await tables.heads(texts))[sessions])):
        raise UsageError("after= is a seq of one session: give one name, or read what is new with follow(…).table()")
    return await _with_calls(await (tables.table(texts[0], after, limit) if is_one else tables.of_selection(selection, limit)))


async def _with_calls(messages: pa.Table) -> pa.Table:
    count = pc.sum(may_be_calls(messages)).as_py() or 0
    calls = calls_of(messages) if count <= CALLS_DECODED_IN_LOOP_MAX else await asyncio.to_thread(calls_of, messages)
    return messages.append_column(CALL_FIELD, calls)
