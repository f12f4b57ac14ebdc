"""A pipelining client's submissions do not shrink as partitions are added, and nothing urgent waits longer for that."""

import asyncio
import contextlib
import itertools
from functools import partial
from statistics import median

import pytest

from fake_session_actor import in_loop, systems, until
from outbox_harness import Caller, MemoryFile, OutboxHarness
from trilogue import wire
from trilogue.actors.protocol.ids import partition_of
from trilogue.actors.protocol.limits import DEFAULT_LIMITS
from trilogue.client import Limits
from trilogue.client.outbox.outbox import Outbox
from trilogue.client.outbox.parcels import Attachment
from trilogue.client.outbox.submit_pacing import Pacer

LINGER_S = 0.002
"""An iteration of the virtual loop takes 10 µs, so a program that posts in each one makes 200 messages in this time."""
QUICK = Limits(post_linger_ms=2, send_linger_ms=1)


def rooms(partitions, each=8):
    names = [f"room-{k}" for k in range(40 * partitions * each)]
    own = [[name for name in names if partition_of(name, partitions) == partition][:each] for partition in range(partitions)]
    return [name for row in zip(*own, strict=True) for name in row]


def sizes(actors):
    return [len(message.batch) for actor in actors for message in actor.received(wire.Submit)]


def acks_at_once(actors):
    """The fake's own bookkeeping is too slow for thousands of messages."""
    for actor in actors:

        def ack(connection, submit, actor=actor):
            connection.send(wire.Acked(submit.id, actor.epoch, 3, 1, [1] * len(submit.batch)))

        actor.submit = ack


async def post_steadily(client, names, count, burst=2, body=b""):
    for number, name in zip(range(count), itertools.cycle(names)):
        client.post(name, body)
        if number % burst == 0:
            await asyncio.sleep(0)


async def usual_size(partitions, count, limits=QUICK, **posting):
    async with systems({}, partitions, limits=limits) as (client, actors):
        acks_at_once(actors)
        names = rooms(partitions)
        await asyncio.gather(*(client.send(name, b"") for name in names))
        for actor in actors:
            actor.heard.clear()
        await post_steadily(client, names, count, **posting)
        await client.flush()
        assert sum(sizes(actors)) == count
        return median(size for size in sizes(actors) for _ in range(size))


@pytest.mark.part("core")
@pytest.mark.parametrize("burst", [2, 6])
@pytest.mark.parametrize("partitions", [3, 12])
@in_loop
async def test_submissions_are_as_large_with_many_partitions_as_with_one(partitions, burst):
    count = 800 * burst
    assert await usual_size(partitions, partitions * count, burst=burst) >= 0.9 * await usual_size(1, count, burst=burst)


@pytest.mark.part("core")
@in_loop
async def test_a_full_submission_does_not_wait_for_the_other_partitions():
    limits = Limits(post_linger_ms=2, send_linger_ms=1, submit_bytes_max=32 * 1024)
    assert 128 <= await usual_size(12, 12_000, limits) < 200


@contextlib.asynccontextmanager
async def flooded(partitions, spared=()):
    """Yield a client that posts in every iteration, just after a large submission to the first partition."""
    async with systems({}, partitions, limits=QUICK) as (client, actors):
        acks_at_once(actors)
        names = rooms(partitions)
        await asyncio.gather(*(client.send(name, b"") for name in names))
        flood = asyncio.ensure_future(
            post_steadily(client, [one for one in names if partition_of(one, partitions) not in spared], 20_000)
        )
        for _ in range(5_000):
            await asyncio.sleep(0)
            if sizes(actors[:1])[-1] > 100:
                break
        else:
            pytest.fail("no large submission was made")
        yield client
        flood.cancel()


URGENT = {
    "send": lambda client, name: client.send(name, b""),
    "deadline": lambda client, name: client.post(name, b"", deadline_s=5),
    "flush": lambda client, _: client.flush(),
}


@pytest.mark.part("core")
@pytest.mark.parametrize("kind", URGENT)
@in_loop
async def test_what_is_urgent_does_not_wait_for_the_posts_to_other_partitions(kind):
    async with flooded(12) as client:
        clock = asyncio.get_running_loop().time
        for _ in range(3):
            began = clock()
            await URGENT[kind](client, rooms(12)[0])
            assert clock() - began < LINGER_S / 4


@pytest.mark.parametrize("kind", ["post", "send", "large call"])
def test_a_message_stays_urgent_if_a_submission_leaves_while_it_is_being_saved(kind):
    outbox = (file := MemoryFile()).open()
    outbox.new_pacer = partial(Pacer, LINGER_S / 2, LINGER_S)
    outbox.prepare = lambda *_: True
    harness = OutboxHarness(outbox)
    harness.flow.pacer.pipeline = lambda: (1_000, 12)
    harness.post(b"earlier")
    if kind == "large call":
        outbox.enqueue_attached(Attachment("shop", [b"arguments"]), "blue", b"later", "ann", Caller(), 1, None)
    else:
        outbox.enqueue("blue", b"later", "ann", Caller(), 1, awaited=kind == "send")
    file.commit()
    assert harness.submitted(0.0) == [[b"earlier"]]
    file.commit()
    assert harness.submitted(LINGER_S) == ([] if kind == "post" else [[b"later"]])


@pytest.mark.part("core")
@in_loop
async def test_the_delay_is_not_extended_for_a_partition_that_the_flood_spares():
    async with flooded(12, spared=[11]) as client:
        clock = asyncio.get_running_loop().time
        for _ in range(3):
            began = clock()
            await client.post(rooms(12)[11], b"")
            assert clock() - began < 1.5 * LINGER_S


@pytest.mark.part("core")
@in_loop
async def test_the_delay_is_bounded_however_many_partitions_there_are():
    async with flooded(24) as client:
        clock = asyncio.get_running_loop().time
        began = clock()
        await client.post(rooms(24)[0], b"")
        assert 8 * LINGER_S < clock() - began < 17 * LINGER_S


@in_loop
async def test_a_backlog_is_submitted_as_soon_as_the_program_pauses():
    async with systems({}, 12) as (client, actors):
        acks_at_once(actors)
        clock = asyncio.get_running_loop().time
        await post_steadily(client, rooms(12), 3_000)
        paused = clock()
        await until(lambda: not client.waiting, "all are acked")
        assert clock() - paused < DEFAULT_LIMITS.post_linger_ms / 1000 / 2


@pytest.mark.parametrize("room_count", [5, 40])
def test_the_oldest_posts_of_busy_rooms_leave_in_the_first_submission(room_count):
    outbox = Outbox(DEFAULT_LIMITS, lambda: "0" * 32, lambda: None)
    outbox.route(1)
    outbox.flow(0).opened(0.0, 1)
    for number in range(20_000):
        outbox.enqueue(f"room-{number % room_count}", b"%d" % number, f"member-{number % 7}", Caller(), 0)
    outbox.save()
    assert {*map(int, outbox.flow(0).take(0.0).batch.bodies)} >= {*range(1000)}
