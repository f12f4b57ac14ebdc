"""Implements `Client.table`. Imported on first use, because Arrow is slow to load."""

import asyncio
from collections.abc import Iterable
from typing import Final

import pyarrow as pa
import pyarrow.compute as pc

from trilogue.actors.protocol.errors import UsageError
from trilogue.client.calls.call_column import CALL_FIELD, calls_of, may_be_calls
from trilogue.client.connection.queries import SEQ_MAX, History, Start, check_count
from trilogue.client.reading.selection import check_texts, has_wildcards, select
from trilogue.client.reading.tables import Tables

CALLS_DECODED_IN_LOOP_MAX: Final = 1_000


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
