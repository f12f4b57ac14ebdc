"""How far a pattern reader is behind, and its start at a time."""

import asyncio
import threading
import time
from datetime import UTC, datetime, timedelta
from itertools import product

import pytest

from in_process_system import TOKEN, in_system
from trilogue import Client, InvalidRange, reshare
from trilogue.actors.replication import store_links
from trilogue.actors.session import open_partition
from trilogue.actors.store import actor as store_actor
from trilogue.client import Prefix, Rights, Unavailable, UsageError, new_token
from trilogue.testing import TestSystem
from virtual_time import monotonic_ns

ORDERS = [f"order-{k}" for k in range(12)]
EPOCH = datetime(1970, 1, 1, tzinfo=UTC)


@pytest.fixture
def virtual_log_time():
    """Let the servers' clocks follow the event loop's."""
    ahead_us = time.time_ns() // 1000 - monotonic_ns() // 1000
    with pytest.MonkeyPatch.context() as patch:
        for module, name in (open_partition, "boot_us"), *product((store_actor, store_links), ("boot_us", "wall_us")):
            patch.setattr(module, name, lambda: ahead_us + monotonic_ns() // 1000)
        yield


def about(seconds):
    return pytest.approx(seconds, abs=0.5)


async def fill(client, body=b"x"):
    await asyncio.gather(*(client.post(name, body) for name in (*ORDERS, "other")))


async def stored(client, cursor=None, **options):
    return [message async for message in client.follow("order-*", cursor, live=False, **options)]


@pytest.mark.part("core")
@pytest.mark.usefixtures("virtual_log_time")
@in_system
async def test_the_lag_is_the_age_of_the_oldest_message_that_the_program_has_not_got(system):
    client = system.client
    messages = client.follow("order-*")
    assert await messages.lag_s() == 0
    await client.send("other", b"")
    await asyncio.sleep(30)
    assert await messages.lag_s() == 0, "neither silence nor other sessions are a lag"
    await asyncio.gather(client.post("order-1", b"a"), client.post("order-1", b"b"))
    await asyncio.sleep(20)
    await client.send("order-1", b"c")
    await asyncio.sleep(10)
    saved, lags = messages.cursor, {}
    assert await messages.lag_s() == about(30), "the reader has fetched them, but the program is stuck"
    for _ in range(3):
        message = await anext(messages)
        lags[message.body] = await messages.lag_s()
    assert lags == {b"a": about(30), b"b": about(10), b"c": 0}
    await messages.aclose()
    await asyncio.sleep(5)
    assert [await client.lag_s("order-*", cursor) for cursor in (saved, None, messages.cursor, "now")] == [
        about(35),
        about(35),
        0,
        0,
    ]


@pytest.mark.part("core")
@pytest.mark.usefixtures("virtual_log_time")
@in_system
async def test_a_share_lags_only_by_its_own_sessions_also_after_a_division(system):
    client = system.client
    await client.send("order-1", b"")
    await asyncio.sleep(20)
    assert sorted([await client.lag_s("order-*", one) for one in reshare([None], 5)]) == [0, 0, 0, 0, about(20)]
    cursors = reshare([None], 3)
    await system.divide(4)
    assert sorted([await client.lag_s("order-*", one) > 20 for one in cursors]) == [False, False, True]


@pytest.mark.part("core")
@pytest.mark.usefixtures("virtual_log_time")
@in_system
async def test_a_reader_that_is_cut_off_does_not_claim_to_have_caught_up(system):
    async with system.client.follow("order-*") as messages:
        assert await messages.lag_s() == 0
        await system.session_actors[0]._server.close()
        with pytest.raises(Unavailable):
            await messages.lag_s()


@pytest.mark.part("core")
@pytest.mark.usefixtures("virtual_log_time")
@in_system
async def test_the_lag_counts_neither_removed_messages_nor_those_that_the_token_may_not_read(system):
    client = system.client
    await client.send("order-1", b"")
    await client.send("order-2", b"")
    await asyncio.sleep(20)
    await client.send("order-1", b"")
    await client.trim("order-1", before=2)
    await asyncio.sleep(10)
    token = new_token(TOKEN, Rights("eve", read=[Prefix("order-1")]))
    async with Client(address=",".join(system.known.addresses), token=token) as member:
        assert await member.lag_s("order-*", None) == about(10)
        assert len(await stored(member, since=timedelta(seconds=15))) == 1


@pytest.mark.part("core")
@pytest.mark.usefixtures("virtual_log_time")
@in_system
async def test_a_reader_begins_exactly_at_a_time(system):
    client = system.client
    for number in range(9):
        await fill(client, b"%d" % number)
        await asyncio.sleep(10)
    await system.divide(4)
    everything = await stored(client)
    for time_us in sorted({one.stored_at_us + offset for one in everything[::23] for offset in (0, 1)} | {0}):
        since = EPOCH + timedelta(microseconds=time_us)
        found = [one for k in range(3) for one in await stored(client, since=since, share=(k, 3))]
        assert sorted(found) == sorted(one for one in everything if one.stored_at_us >= time_us)
    assert len(await stored(client, since=timedelta(days=10**6))) == len(everything)


@pytest.mark.part("core")
@pytest.mark.usefixtures("virtual_log_time")
@in_system
async def test_an_age_counts_on_the_logs_clock_and_a_saved_position_overrides_it(system):
    client = system.client
    for body in (b"old", b"new"):
        await fill(client, body)
        await asyncio.sleep(60)
    await client.delete("order-0")
    gaps = []
    messages = client.follow("order-*", since=timedelta(seconds=90), on_trimmed=gaps.append)
    with pytest.raises(UsageError, match="not started"):
        _ = messages.cursor
    async with messages:
        assert [(await anext(messages)).body for _ in ORDERS[1:]] == [b"new"] * len(ORDERS[1:])
        await client.send("order-1", b"live")
        assert (await anext(messages)).body == b"live"
    assert [(gap.session, gap.first_gone) for gap in gaps[:1]] == [("order-0", 2)]
    assert await stored(client, messages.cursor, since=timedelta(days=1), on_trimmed=lambda _: None) == []


@pytest.mark.usefixtures("virtual_log_time")
@in_system
async def test_a_time_must_be_in_the_past_apart_from_the_difference_of_clocks(system):
    client = system.client
    await fill(client)
    now = EPOCH + timedelta(microseconds=max(one.stored_at_us for one in await stored(client)))
    async with client.follow("order-*", since=now + timedelta(seconds=2)) as messages:
        await client.send("order-1", b"")
        assert (await anext(messages)).stored_at_us >= (now - EPOCH) // timedelta(microseconds=1) + 2_000_000
    with pytest.raises(InvalidRange, match="in the future"):
        await stored(client, since=now + timedelta(hours=1))
    with pytest.raises(InvalidRange, match="time zone"):
        client.follow("order-*", since=now.replace(tzinfo=None))
    with pytest.raises(UsageError, match="combined"):
        client.follow("order-*", "now", since=now)


@pytest.mark.real_clock
def test_a_blocking_reader_has_shares_a_start_time_and_a_lag_for_other_threads():
    with TestSystem() as system:
        client, lags = system.client, []
        client.post_many([(name, b"") for name in ORDERS], sender="shop").result()
        system.advance(minutes=5)
        with client.follow("order-*", share=(1, 2), since=timedelta(hours=1), live=False) as messages:
            first = messages.cursor
            watcher = threading.Thread(target=lambda: lags.append(messages.lag_s()))
            watcher.start()
            watcher.join()
            assert 0 < len([*messages]) < len(ORDERS)
            assert (*lags, messages.lag_s()) == (about(300), 0)
        assert client.lag_s("order-*", first) == about(300)
        assert [*client.follow("order-*", since=timedelta(minutes=4), live=False)] == []
