"""A subscription to many sessions reads them in batches, and delivers exactly what a subscription to each would."""

import asyncio
import contextlib
import itertools
import math
from collections import Counter, defaultdict
from datetime import UTC, datetime

import pytest

from in_process_system import TOKEN, in_system
from source_patches import fails_without
from trilogue import Client, HistoryTrimmed, wire
from trilogue.actors.index.bundles import BundleTable
from trilogue.actors.net.tokens import token_with_patterns
from trilogue.actors.protocol.delivery.fan_out import PartitionSubscriptions
from trilogue.actors.protocol.errors import Corrupt
from trilogue.actors.session import readers
from trilogue.actors.store import reader as store_reader
from trilogue.actors.store import searches
from trilogue.actors.store.reader import StoreReader
from trilogue.client import Rights

ROOMS = [f"room-{k:03}" for k in range(400)]


@pytest.fixture
def asked(monkeypatch):
    counts, reading = Counter(), StoreReader.reading
    monkeypatch.setattr(
        StoreReader, "reading", lambda store, read, *rest: counts.update([type(read)]) or reading(store, read, *rest)
    )
    return counts


async def read(reader, count):
    found = defaultdict(list)
    with contextlib.suppress(TimeoutError):  # The caller's comparison then shows what is missing.
        async with asyncio.timeout(30):
            for _ in range(count):
                one = await anext(reader)
                found[one.session].append((one.seq, one.body, one.headers))
    return found


async def flush_indexes(system):
    reader = system._actors._actors[0]._reader
    await system.client.sessions("*")  # The store now indexes all committed frames.

    def flush_as_if_long_idle():
        reader._indexes._wrote_at = -math.inf
        return reader.work_slice(busy=False, rest=True).more or reader._indexes._recent_bytes()

    while await reader.answer(flush_as_if_long_idle):
        pass
    assert all(index._disk_index.newest(log) and not index.recent.size_bytes for log, index in reader._indexes.indexes.items())


async def check_every_kind_of_session(system, state):
    client, stored, after = system.client, defaultdict(list), dict.fromkeys(ROOMS, 0)

    async def post(rooms, bodies, headers=None, has_keys=False):
        pairs = [(room, body) for room in rooms for body in bodies]
        keys = [body.decode() for _, body in pairs] if has_keys else None
        await client.post_many(pairs, keys=keys, headers=[headers] * len(pairs) if headers else None)
        for room, body in pairs:
            stored[room].append((len(stored[room]) + 1, body, headers or {}))

    await post(ROOMS[:300], [b"a", b"b"])
    await post(ROOMS[:10], [b"keyed"], {"kind": "order"}, has_keys=True)
    await post(ROOMS[10:14], [b"long"] * 300)
    await post(ROOMS[14:18], [bytes(100_000)])
    if state != "in memory":
        await flush_indexes(system)
    await post(ROOMS[5:40], [b"later"], {"kind": "note"})
    after |= dict.fromkeys(ROOMS[30:50], 2) | dict.fromkeys(ROOMS[50:60], 1) | {ROOMS[60]: 3, ROOMS[61]: None, ROOMS[72]: 2}
    await client.replace(ROOMS[70], 1, b"edited")
    await client.erase(ROOMS[71], 2)
    await client.trim(ROOMS[72], before=3)
    stored[ROOMS[70]][0], stored[ROOMS[71]][1] = (1, b"edited", {}), (2, b"", {})
    if state == "on disk":
        await flush_indexes(system)
    async with client.subscribe(after) as reader:
        after[ROOMS[61]] = 2
        await post(ROOMS[::3], [b"meanwhile"])
        wanted = {room: stored[room][seq:] for room, seq in after.items() if stored[room][seq:]}
        assert await read(reader, sum(map(len, wanted.values()))) == wanted
        await post(ROOMS, [b"live", b"live"])
        wanted = {room: [one for one in stored[room][-2:] if one[0] > seq] for room, seq in after.items()}
        assert await read(reader, sum(map(len, wanted.values()))) == wanted


@pytest.mark.parametrize("state", ["in memory", "partly on disk", "on disk"])
@in_system
async def test_every_kind_of_session_is_delivered_in_its_current_form(system, state):
    await check_every_kind_of_session(system, state)


@pytest.mark.part("core")
@fails_without(searches, "_is_changed", " or location.first_seq <= index.last_edited(session)", "")
@in_system
async def test_batches_that_are_cut_short_lose_nothing(system):
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(searches, "monotonic", itertools.count().__next__)  # Each look at the clock takes a second.
        await check_every_kind_of_session(system, "on disk")


@in_system
async def test_pages_serve_a_batch_that_no_store_can(system):
    def damaged(*_):
        raise Corrupt("a record fails its CRC")

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(store_reader, "catch_up", damaged)
        await check_every_kind_of_session(system, "in memory")


@pytest.mark.part("core")
@in_system
async def test_uncached_sessions_need_neither_a_state_nor_a_page(system, asked):
    await system.client.post_many([(room, b"hello") for room in ROOMS])
    await flush_indexes(system)
    await system.take_over()
    async with system.new_client() as client:
        await client.heads(["a", "b", "c", "d"])
        asked.clear()
        with pytest.MonkeyPatch.context() as patch:
            rows, read_row = [], BundleTable._row
            patch.setattr(BundleTable, "_row", lambda *asked: rows.append(None) or read_row(*asked))
            patch.setattr(searches, "monotonic", lambda: 0)
            async with client.subscribe(dict.fromkeys(ROOMS, 0)) as reader:
                assert await read(reader, len(ROOMS)) == {room: [(1, b"hello", {})] for room in ROOMS}
    assert (asked[wire.CatchUp], len(rows) < len(ROOMS) // 4) == (2, True)
    assert asked[wire.States] == asked[wire.Pages] == 0


@fails_without(PartitionSubscriptions, "_on_batch", "if head > position.head:", "if True:")
@in_system
async def test_a_message_that_is_committed_while_its_batch_is_read_is_delivered(system):
    found_for = readers.Readers._found_for

    async def then_write(self, batch):
        found = await found_for(self, batch)
        await system.client.post_many([(room, b"late") for room in batch.sessions[: len(found.heads)]])
        return found

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(readers.Readers, "_found_for", then_write)
        async with system.client.subscribe(dict.fromkeys(ROOMS, 0)) as reader:
            got = await read(reader, len(ROOMS))
    assert got == {room: [(1, b"late", {})] for room in ROOMS}


@in_system
async def test_a_trimmed_session_ends_the_subscription_and_a_deleted_one_does_not(system):
    client = system.client
    await client.post_many([(room, body) for room in ROOMS for body in (b"a", b"b")])
    await client.delete(ROOMS[3])
    await client.send(ROOMS[3], b"anew")
    async with client.subscribe(dict.fromkeys(ROOMS, 0)) as reader:
        assert (await read(reader, 2 * len(ROOMS) - 1))[ROOMS[3]] == [(3, b"anew", {})]
    await client.trim(ROOMS[7], before=2)
    with pytest.raises(HistoryTrimmed) as raised:
        await read(client.subscribe(dict.fromkeys(ROOMS, 0)), 2 * len(ROOMS))
    assert (raised.value.session, raised.value.first_available) == (ROOMS[7], 2)


@pytest.mark.part("core")
@in_system
async def test_a_backlog_beyond_the_window_arrives_whole_with_a_restricted_token(system):
    rooms = [f"room-{k}" for k in range(4400)]
    await system.client.post_many([(room, body) for room in rooms for body in (b"a", b"b", b"c")])
    token = token_with_patterns(TOKEN, Rights("eve", read=["room-*"], subscriptions_max=5000))
    async with Client("eve", address=",".join(system.known.addresses), token=token) as eve:
        got = await read(eve.subscribe(dict.fromkeys(rooms, 0)), 3 * len(rooms))
    assert got == {room: [(1, b"a", {}), (2, b"b", {}), (3, b"c", {})] for room in rooms}


@in_system
async def test_a_time_in_the_future_leaves_out_the_messages_of_every_session_in_a_batch(system):
    found_for, written = readers.Readers._found_for, asyncio.Event()

    async def after_writes(self, batch):
        await written.wait()
        return await found_for(self, batch)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(readers.Readers, "_found_for", after_writes)
        async with system.client.subscribe(dict.fromkeys(ROOMS, 0), since=datetime(2200, 1, 1, tzinfo=UTC)) as reader:
            await system.client.post_many([(room, b"too early") for room in ROOMS])
            written.set()
            with pytest.raises(TimeoutError):
                await asyncio.wait_for(anext(reader), 0.3)
