"""Failed calls keep to a share of the size limit, report what is dropped, and can be discarded."""

import asyncio
import contextlib
from dataclasses import dataclass, replace

import pytest

from in_process_system import in_system
from trilogue import App, NoResult, TerminalError
from trilogue.client.client import parts_of
from trilogue.client.commit_io.partition_io import all_partitions
from trilogue.commits import failures
from trilogue.commits.failures import all_kept
from trilogue.durable.bookkeeping.failure_eviction import even_share
from trilogue.durable.management.failed_calls import open_failures
from trilogue.durable.management.failure_counts import failure_counts
from trilogue.durable.management.resuming import discard
from trilogue.durable.management.unfinished_calls import CallQuery

app = App("bytes")
bugs = set()
DOCUMENT = bytes(50_000)


@pytest.fixture(autouse=True)
def _bug():
    bugs.add("typo")


@app.actor
@dataclass
class Inbox:
    def store(self, document: bytes) -> int:
        if bugs:
            raise KeyError("a bug")
        return len(document)

    def rare(self, document: bytes) -> int:
        return self.store(document)

    def refuse(self, document: bytes) -> None:
        raise TerminalError("too long")


def limit(system, keep_bytes: int) -> None:
    for actor in system.session_actors:
        actor._change(replace(actor._config, keep_bytes=keep_bytes))


async def fail(method, count: int = 1, document: bytes = DOCUMENT) -> list:
    handles = []
    for _ in range(count):
        handles.append(await method.start(document))
        with contextlib.suppress(KeyError, TerminalError):
            await handles[-1].result()
    await asyncio.sleep(1)
    return handles


async def kept_bytes(system) -> int:
    total = 0
    for access, names in await all_partitions(parts_of(system.client), "bytes"):
        async for one in access.named(all_kept(names)):
            total += sum(len(body) for run in await access.whole(one.session, one.last_seq) for body in run.bodies)
    return total


async def failed(system) -> list[int]:
    return [call.seq for call in await app.calls(system.client, status="failed")]


async def selected(system, **selection):
    return await open_failures(system.client, CallQuery({"Inbox": "bytes"}, "failed", **selection), with_settled=True)


@pytest.mark.parametrize(
    ("sizes", "room", "share"), [([], 9, 0), ([1, 2], 9, 2), ([1, 50], 9, 8), ([1, 50, 70], 9, 4), ([5], 0, 0)]
)
def test_a_list_that_needs_less_leaves_its_room_to_the_others(sizes, room, share):
    assert even_share(sizes, room) == share


@pytest.mark.part("programs")
@in_system
async def test_a_flood_keeps_to_half_of_the_limit_and_every_error_is_kept_or_reported(system):
    limit(system, 1_000_000)
    inbox = system.client.actor(Inbox, "1")
    async with system.working(app):
        handles = await fail(inbox.store, 16)
        assert await kept_bytes(system) <= 500_000 * 9 // 8
        await asyncio.sleep(16)
        counts = await failure_counts(system.client, "bytes")
        assert 350_000 < await kept_bytes(system) <= counts["bytes"] <= 500_000
        assert await failed(system) == [*range(counts["dropped"] + 1, 17)]
        bugs.clear()
        assert await (await handles[-1].resume()).result() == len(DOCUMENT)
        with pytest.raises(NoResult):
            await handles[0].resume()
    await system.divide(4)
    assert (await failure_counts(system.client, "bytes"))["dropped"] == counts["dropped"]


@pytest.mark.part("programs")
@in_system
async def test_a_limit_that_is_set_later_takes_refusals_before_errors_and_reports_none_of_them(system):
    inbox = system.client.actor(Inbox, "1")
    async with system.working(app):
        await fail(inbox.store, 6)
        await fail(inbox.refuse, 10)
        await asyncio.sleep(16)
        limit(system, 1_000_000)
        await asyncio.sleep(16)
    assert await failed(system) == [1, 2, 3, 4, 5, 6, 15, 16]
    assert "dropped" not in await failure_counts(system.client, "bytes")


@pytest.mark.part("programs")
@pytest.mark.parametrize("document", [DOCUMENT, bytes(2_200_000)], ids=["small", "large"])
@in_system
async def test_discarding_frees_the_copies_and_leaves_the_calls_and_the_other_failures(system, document):
    inbox = system.client.actor(Inbox, "1")
    async with system.working(app):
        first, _ = await fail(inbox.store, 2, document)
        [rare] = await fail(inbox.rare, 1, b"abc")
        await fail(inbox.store, 1, document)
    assert await discard(system.client, "bytes", await selected(system, method="store")) == []
    assert (await failed(system), len(await system.bodies("Inbox/1"))) == ([3], 4)
    assert await kept_bytes(system) < 3_000
    with pytest.raises(KeyError):
        await first.result()
    with pytest.raises(NoResult):
        await first.resume()
    bugs.clear()
    async with system.working(app):
        assert await (await rare.resume()).result() == 3


@pytest.mark.part("programs")
@in_system
async def test_a_call_that_was_resumed_since_the_count_is_discarded_only_after_it_has_ended(system):
    async with system.working(app):
        [handle] = await fail(system.client.actor(Inbox, "1").store)
    counted = await selected(system)
    resumed = await handle.resume()
    assert await discard(system.client, "bytes", counted) == counted
    bugs.clear()
    async with system.working(app):
        assert await resumed.result() == len(DOCUMENT)
        await asyncio.sleep(1)
    assert (await failure_counts(system.client, "bytes"))["bytes"] > len(DOCUMENT)
    assert await discard(system.client, "bytes", await selected(system)) == []
    assert await kept_bytes(system) < 1_000
    assert await resumed.result() == len(DOCUMENT)


@pytest.mark.part("programs")
@pytest.mark.bounds(failures_counted_max=2)
@in_system
async def test_a_count_reads_no_notes_from_before_its_sample(system):
    async with system.working(app):
        for _ in range(8):
            await fail(system.client.actor(Inbox, "1").store, 1, b"")
    read, unpack_note = [], failures.unpack_note
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(failures, "unpack_note", lambda body: read.append(body) or unpack_note(body))
        counts = await failure_counts(system.client, "bytes")
    assert (counts["errors"], counts["exact"], len(read)) == (2, False, 2)
