"""Concurrent reads of uncached sessions share their requests to a store, and each still gets its own messages."""

import asyncio
from collections import Counter

import pytest

from in_process_system import PARTITIONS, in_system
from trilogue import HistoryTrimmed, TrilogueError, wire
from trilogue.actors.index.partition import PartitionIndex
from trilogue.actors.protocol.errors import Corrupt, Unavailable
from trilogue.actors.store.reader import StoreReader
from trilogue.client.client import parts_of

ROOMS = [f"room-{k}" for k in range(40)]


@pytest.fixture
def asked(monkeypatch):
    """Counts the reads that the store gets, by their types."""
    counts, reading = Counter(), StoreReader.reading
    monkeypatch.setattr(
        StoreReader, "reading", lambda store, read, *rest: counts.update([type(read)]) or reading(store, read, *rest)
    )
    return counts


async def fill(client, padding=b""):
    for number in range(3):
        await asyncio.gather(*(client.send(room, f"{room} {number}".encode() + padding) for room in ROOMS))


async def last_two(client, room):
    return [message.body.rstrip(b".").decode() for message in await client.history(room, last=2)]


async def check_all(client):
    assert await asyncio.gather(*(last_two(client, room) for room in ROOMS)) == [[f"{room} 1", f"{room} 2"] for room in ROOMS]


@in_system
async def test_short_pages_share_one_request(system, asked):
    await fill(system.client)
    await check_all(system.client)
    assert asked[wire.Pages] > 0
    assert asked[wire.Pages] <= 2 * PARTITIONS


@pytest.mark.part("core")
@in_system
async def test_pages_that_do_not_fit_into_one_response_are_requested_again(system, asked):
    await fill(system.client, b"." * 200_000)
    await check_all(system.client)
    assert asked[wire.Pages] > len(ROOMS) // 3


@in_system
async def test_a_trimmed_or_damaged_session_fails_only_its_own_read(system):
    runs = PartitionIndex.runs

    def damaged(index, session, *rest):
        if session == ROOMS[5]:
            raise Corrupt("a bad frame")
        return runs(index, session, *rest)

    await fill(system.client)
    await system.client.trim(ROOMS[3], before=3)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(PartitionIndex, "runs", damaged)
        pages = await asyncio.gather(*(system.client.history(room, after=1, limit=5) for room in ROOMS), return_exceptions=True)
    assert {k: type(page) for k, page in enumerate(pages) if type(page) is not list} == {3: HistoryTrimmed, 5: Unavailable}
    assert all([message.seq for message in page] == [2, 3] for page in pages if type(page) is list)


@in_system
async def test_a_size_that_is_no_integer_is_refused_before_it_reaches_a_store(system, asked):
    await system.client.send("room", b"hello")
    with pytest.raises(TrilogueError):
        await parts_of(system.client).links.link_of("room").connection.request(wire.History("room", 0, 1, True))
    assert asked[wire.Pages] == 0
