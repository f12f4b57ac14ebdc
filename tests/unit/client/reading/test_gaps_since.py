"""A reader that begins at a time is told of the messages since then that are gone, and of no others."""

import asyncio

import pytest

from in_process_system import TOKEN, in_system
from members import holder, keyed_gateway
from trilogue import App, HistoryTrimmed, wire
from trilogue.actors.runtime.clocks import EPOCH, MICROSECOND
from trilogue.cli.operations.messages import PatternTail, tail
from trilogue.client import SessionParked
from trilogue.client.client import parts_of
from trilogue.client.commit_io.partition_io import access_to
from trilogue.cluster.running.locate import ask


async def payments(client):
    """Store four messages, and return their times by seq."""
    for number in range(4):
        await client.send("order-7", b"payment %d" % number * 50)
        await client.send("other", b"")
    return {one.seq: EPOCH + one.stored_at_us * MICROSECOND for one in await client.history("order-7")}


async def compact(system):
    """An erasure makes the store rewrite its files, without the trimmed bodies."""
    await system.client.erase("scrap", (await system.client.send("scrap", b"scrap")).seq)
    access = access_to(parts_of(system.client), "scrap")
    while any(b"payment 0" in path.read_bytes() for path in system.root.rglob("*") if path.is_file()):
        await ask(system.store_address, TOKEN, wire.EraseNow(None).at(access.log, await access.committed()))
        await asyncio.sleep(2)


async def history(system, since, **options):
    return [one.seq for one in await system.client.history("order-7", since=since, **options)]


async def history_before(system, since):
    return await history(system, since, before=9)


async def subscription(system, since):
    async with system.client.subscribe("order-7", since=since) as messages:
        return [*range((await anext(messages)).seq, 5)]


async def pattern(system, since, **options):
    return [one.seq async for one in system.client.follow("order-*", live=False, since=since, **options)]


async def changes(system, since):
    seqs = []
    async with system.client.follow("order-*", live=False, since=since, changes=True) as messages:
        while len(seqs) < 2 and seqs[-1:] != [4]:  # The removal itself follows, as a change.
            seqs.append((await anext(messages)).seq)
    return seqs


async def http(system, since):
    async with keyed_gateway(system.new_client) as gateway:
        path = f"stream/order-7?view=messages&since={since.isoformat().replace('+00:00', 'Z')}"
        response = await holder(gateway, "ann", read=["order-7"])("GET", path)
    if response.status == 410:
        raise HistoryTrimmed("order-7", 2, int(response.headers["stream-first-offset"]) + 1)
    return [one["seq"] for one in response.json]


async def command(system, since):
    seqs, gaps = [], []
    await tail(system.known, "order-7", None, None, seqs.extend, gaps.append, follow=False, since=since)
    assert seqs[-1].seq == 4, "the command continues after a gap"
    if gaps:
        raise HistoryTrimmed("order-7", 2, *gaps)
    return [one.seq for one in seqs]


async def pattern_command(system, since):
    seqs, gaps = [], []
    reader = PatternTail(lambda one, _: seqs.append(one.seq), gaps.append)
    await reader.run(system.known, "order-*", None, None, follow=False, since=since)
    if gaps:
        raise gaps[0]
    return seqs


@pytest.mark.sampled("core")
@pytest.mark.parametrize("read", [history, history_before, subscription, pattern, changes, http, command, pattern_command])
@pytest.mark.parametrize("is_compacted", [False, True])
@in_system
async def test_only_a_time_before_the_last_trimmed_message_is_a_gap(system, read, is_compacted):
    times = await payments(system.client)
    await system.client.trim("order-7", before=3)
    if is_compacted:
        await compact(system)
    with pytest.raises(HistoryTrimmed) as gap:
        await read(system, times[2])
    assert (gap.value.first_gone, gap.value.gone) == (2, {"order-7": 3})
    assert await read(system, times[2] + MICROSECOND) == [3, 4]
    assert await read(system, times[4]) == [4]


@pytest.mark.parametrize("read", [history, subscription, pattern])
@pytest.mark.parametrize("removal", ["delete", "forget"])
@in_system
async def test_deleted_messages_are_a_gap_too(system, read, removal):
    times = await payments(system.client)
    await getattr(system.client, removal)("order-7")
    with pytest.raises(HistoryTrimmed) as gap:
        await read(system, times[3])
    assert (gap.value.first_gone, gap.value.first_available) == (3, 5)
    assert ("after=4" in str(gap.value)) == (read is not pattern), "a pattern reader has no `after`"


@in_system
async def test_an_unread_removal_or_edit_is_a_lag(system):
    client = system.client

    async def cursors():
        async with client.follow("order-*", "now") as plain, client.follow("order-*", "now", changes=True) as changed:
            return plain.cursor, changed.cursor

    async def lags(cursors):
        return [await client.lag_s("order-*", cursor) > 0 for cursor in cursors]

    before = await cursors()
    await payments(client)
    after = await cursors()
    assert await lags(after) == [False, False]
    await client.erase("order-7", 1)
    assert await lags(after) == [False, True]
    after = await cursors()
    await client.delete("order-7")
    assert (await lags(before), await lags(after)) == ([True, True], [False, True])


@pytest.mark.part("core")
@in_system
async def test_an_empty_batch_moves_the_cursor_of_a_quiet_pattern(system):
    client = system.client
    async with client.follow("quiet-*", "now") as messages:
        await payments(client)
        assert await messages.batch(timeout_s=60) == []
        assert (await messages.table(timeout_s=1)).num_rows == 0
        assert await client.lag_s("order-*", messages.cursor) == 0
        await client.send("quiet-1", b"at last")
        assert [one.body for one in await messages.batch(timeout_s=60)] == [b"at last"]


@pytest.mark.sampled("core", every=6)
@pytest.mark.parametrize("begin", [None, "first", "now"])
@pytest.mark.parametrize("before", [3, 5])
@in_system
async def test_a_handler_notices_messages_that_were_compacted_before_it_saw_them(system, begin, before):
    app = App("counters", begin=begin)
    app.on("order-*")(lambda event, ctx: None)
    await system.client.send("other", b"")
    async with system.working(app):
        pass
    await payments(system.client)
    await system.client.trim("order-7", before=before)
    await compact(system)
    async with system.working(app):
        with pytest.raises(SessionParked, match=f"messages 1 to {before - 1} were trimmed"):
            await app.state(system.client, "order-7", after=4)
