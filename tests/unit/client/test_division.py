"""Clients write and read through divisions of the partitions."""

import asyncio
from collections import defaultdict
from datetime import timedelta
from functools import partial

import pytest

from division_load import SESSIONS, each_growth, numbers, under_load, until
from in_process_system import TOKEN, in_system
from trilogue.actors.protocol.limits import Limits
from trilogue.client import Client, ConflictingRetry, InvalidRange, Prefix
from trilogue.client.reading.cursors import cursor_text
from unread import numbers_of


def with_file(system, name="outbox.db"):
    return Client("alice", outbox=system.root / name, address=",".join(system.known.addresses), token=TOKEN)


async def fill(client, count, first=0):
    """Post to all sessions at once, so that each frame has several sessions, and runs of several messages."""
    await asyncio.gather(*(client.post(name, b"%d" % number) for name in SESSIONS for number in range(first, first + count)))


def by_session(messages):
    bodies = defaultdict(list)
    for message in messages:
        bodies[message.session].append(message.body)
    return bodies


@pytest.mark.sampled("core")
@each_growth
@pytest.mark.parametrize("has_file", [False, True])
@in_system
async def test_posted_messages_are_stored_once_and_in_order(system, counts, has_file):
    async with with_file(system) if has_file else system.new_client() as client:
        acks = defaultdict(list)

        async def post(session, number):
            acks[session].append(client.post(session, b"%d" % number, key=f"k{number}" if number % 3 else None))
            if number % 5 == 0:
                await acks[session][-1]

        done = await under_load(system, counts, *(partial(post, session) for session in SESSIONS))
        for session, count in zip(SESSIONS, done, strict=True):
            assert [(ack.seq, ack.duplicate) for ack in await asyncio.gather(*acks[session])] == [
                (seq, False) for seq in range(1, count + 1)
            ]
            assert await system.bodies(session) == numbers(count)
            assert (await client.send(session, b"1", key="k1")).seq == 2
        assert client.state.standing == "online"


@pytest.mark.case("twice", marks=pytest.mark.part("core"))
@each_growth
@pytest.mark.parametrize("has_file", [False, True])
@in_system
async def test_each_message_of_a_bulk_post_gets_its_own_ack(system, counts, has_file):
    async with with_file(system) if has_file else system.new_client() as client:
        calls = []

        async def post_many(number):
            messages = [(session, b"%d" % (2 * number + k)) for k in range(2) for session in SESSIONS]
            calls.append(client.post_many(messages, keys=[body.decode() for _, body in messages] if number % 3 else None))

        [count] = await under_load(system, counts, post_many)
        for number, acks in enumerate(await asyncio.gather(*calls)):
            expected = [(session, 2 * number + k, False) for k in (1, 2) for session in SESSIONS]
            assert [(ack.session, ack.seq, ack.duplicate) for ack in acks] == expected
        for session in SESSIONS:
            assert await system.bodies(session) == numbers(2 * count)


@pytest.mark.case("twice", marks=pytest.mark.part("core"))
@each_growth
@in_system
async def test_writes_batches_and_edits_take_effect_once(system, counts):
    client = system.client

    async def write(session, number):
        assert (await client.write(session, b"%d" % number, n=number + 1)).seq == number + 1

    async def batch(session, number):
        acks = await client.send_batch(session, [b"?", b"%d" % (2 * number + 1)], expected_seq=2 * number)
        await client.replace(session, acks[0].seq, b"%d" % (2 * number))
        assert len(await client.edits(session)) == number + 1

    steps = [partial(write if at < 12 else batch, session) for at, session in enumerate(SESSIONS)]
    for at, count in enumerate(await under_load(system, counts, *steps)):
        assert await system.bodies(SESSIONS[at]) == numbers(count if at < 12 else 2 * count)
    with pytest.raises(ConflictingRetry):
        await client.write(SESSIONS[0], b"other", n=1)


async def check_history(client):
    assert [one.body for one in await client.history("s-07", limit=1000)] == numbers(40)


async def check_table(client):
    assert (await client.table("s-08"))["body"].to_pylist() == numbers(40)


async def check_heads(client):
    assert await client.heads(SESSIONS) == dict.fromkeys(SESSIONS, 40)


async def check_listing(client):
    assert [one.session for one in await client.sessions("s-*", limit=20)] == SESSIONS[:20]


async def check_since(client):
    assert len(await client.history("s-09", since=timedelta(days=1))) == 40


async def check_unread(client):
    assert numbers_of(await client.unread_counts("bob", read=[Prefix("")])) == dict.fromkeys(SESSIONS, 30)


async def check_sync(client):
    assert by_session([one async for one in client.sync(dict.fromkeys(SESSIONS, 0))]) == dict.fromkeys(SESSIONS, numbers(40))


async def check_stored_pattern(client):
    assert by_session([one async for one in client.follow("s-*", live=False)]) == dict.fromkeys(SESSIONS, numbers(40))


async def check_retention(client):
    assert not (await client.retention()).rules


CHECKS = [value for name, value in globals().items() if name.startswith("check_")]


@pytest.mark.case("twice", marks=pytest.mark.part("core"))
@each_growth
@in_system
async def test_reads_are_whole(system, counts):
    await fill(system.client, 40)
    for session in SESSIONS:
        await system.client.read(session, 10, member="bob")
    idle = [await system.new_client().open() for _ in CHECKS]  # These learn of the division only during their read.
    async with system.new_client(Limits(heads_sessions_max=4)) as client:
        await under_load(system, counts, *(lambda _, check=check: check(client) for check in CHECKS))
    for check, client in zip(CHECKS, idle, strict=True):
        await check(client)
        await client.close()


@pytest.mark.sampled("core")
@each_growth
@pytest.mark.parametrize("delay_s", [0, 0.002], ids=["live", "lagging"])
@pytest.mark.parametrize("how", ["subscribe", "follow"])
@in_system
async def test_readers_get_each_message_once(system, counts, how, delay_s):
    async with system.new_client() as client:
        reader = client.subscribe(dict.fromkeys(SESSIONS)) if how == "subscribe" else client.follow("s-*", "now")
        got = []

        async def read():
            async for message in reader:
                got.append(message)
                await asyncio.sleep(delay_s)

        async with reader, asyncio.TaskGroup() as group:
            reading = group.create_task(read())
            [rounds] = await under_load(system, counts, lambda number: fill(system.client, 2, 2 * number))
            await until(lambda: len(got) >= 2 * rounds * len(SESSIONS))
            await asyncio.sleep(1)
            reading.cancel()
    assert by_session(got) == dict.fromkeys(SESSIONS, numbers(2 * rounds))


@pytest.mark.case("twice", marks=pytest.mark.part("core"))
@each_growth
@in_system
async def test_cursors_inside_frames_continue(system, counts):
    client, got, cursors = system.client, [], {}
    await fill(client, 3)
    await fill(client, 3, 3)
    async with client.follow("s-*", live=False) as unfinished:
        for _ in range(50):
            got.append(await anext(unfinished))
            cursors[len(got)] = unfinished.cursor
        for partitions in counts:
            await system.divide(partitions)
            await client.heads(SESSIONS)
        await fill(client, 1, 6)
        async for message in unfinished:
            got.append(message)
            cursors[len(got)] = unfinished.cursor
    assert by_session(got) == dict.fromkeys(SESSIONS, numbers(6)), "it ends with the messages that were stored at its start"
    for count, cursor in cursors.items():
        rest = [one async for one in client.follow("s-*", cursor, live=False)]
        assert by_session([*got[:count], *rest]) == dict.fromkeys(SESSIONS, numbers(7))


@in_system
async def test_a_cursor_with_more_partitions_than_the_system_is_refused(system):
    with pytest.raises(InvalidRange, match="for 4 partitions, but the system has 2"):
        await anext(system.client.follow("*", cursor_text("c", [(0, 0)] * 4)))


@pytest.mark.case("twice", marks=pytest.mark.part("core"))
@each_growth
@in_system
async def test_named_cursors_and_deleted_sessions_continue(system, counts):
    await fill(system.client, 2)
    await system.client.delete("s-00")
    async with with_file(system) as client, client.subscribe(dict.fromkeys(SESSIONS[1:], 0), cursor="c") as messages:
        for _ in range(2 * len(SESSIONS[1:])):
            await messages.confirm(await anext(messages))
    async with system.client.subscribe("s-00") as deleted:
        for partitions in counts:
            await system.divide(partitions)
        await fill(system.client, 1, 2)
        assert (await anext(deleted)).seq == 3
    async with with_file(system) as client, client.subscribe(dict.fromkeys(SESSIONS, 0), cursor="c") as messages:
        assert by_session([await anext(messages) for _ in SESSIONS]) == {session: [b"2"] for session in SESSIONS}
