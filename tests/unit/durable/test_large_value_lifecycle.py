"""Large arguments and results stay while something refers to them, and no longer."""

import asyncio
import random
from dataclasses import dataclass

import pytest

from in_process_system import TOKEN, in_system
from trilogue import wire
from trilogue.actors.protocol.format.handler_sessions import VALUES
from trilogue.client import Unavailable
from trilogue.client.client import parts_of
from trilogue.client.commit_io import value_review
from trilogue.client.commit_io.partition_io import PartitionAccess, all_partitions, partition_for
from trilogue.client.commit_io.value_review import ValueReview, value_pages
from trilogue.cluster import App, Context
from trilogue.cluster.running.locate import ask
from trilogue.commits.calls.call_messages import CALL, CallMessage, unpack_call
from trilogue.commits.calls.large_values import detach_call, detach_outcome, large_value
from trilogue.commits.calls.readable import call_text
from trilogue.commits.commit import HandlerCommit, pack
from trilogue.durable.bookkeeping import sweeping
from trilogue.durable.management import operator_commands
from trilogue.durable.management.timeline.steps import arguments_of, result_of

pytestmark = pytest.mark.bounds(values_collect_ms=1_000, value_quiet_ms=0, value_abandoned_ms=0)

app = App("boxes", begin="first")
DATA = random.Random(1).randbytes(2_200_000)
VALUE = large_value(DATA)
LONG = "long" * 50
CODE = {"weight": 1, "suffix": b""}


@app.actor
@dataclass
class Box:
    size: int = 0

    def put(self, data: bytes) -> None:
        self.size += CODE["weight"] * len(data)

    def echo(self, data: bytes) -> bytes:
        self.size += CODE["weight"]
        return data + CODE["suffix"]

    def count(self) -> int:
        return self.size

    def ask(self, ctx: Context) -> None:
        ctx.actor(Box, "b").echo.options(reply_to=self.put).send(DATA)

    def give(self, ctx: Context) -> None:
        ctx.actor(Box, "b").put.send(DATA)

    def leave(self, ctx: Context) -> None:
        ctx.forget()

    async def wait(self, ctx: Context, data: bytes) -> bool:
        await ctx.receive("go")
        return data == DATA

    async def borrow(self, ctx: Context) -> bool:
        data = await ctx.actor(Box, "b").echo(DATA)
        await ctx.receive("go")
        return data == DATA


async def stored(system) -> int:
    partitions = await all_partitions(parts_of(system.client), "boxes")
    return sum([len(page) for access, _ in partitions async for page in value_pages(access, VALUES)])


async def after_review(system) -> int:
    for access, _ in await all_partitions(parts_of(system.client), "boxes"):
        await ValueReview(access, ["boxes"]).free_all(VALUES)
    return await stored(system)


async def until_stored(system, count: int) -> None:
    while await stored(system) != count:  # noqa: ASYNC110
        await asyncio.sleep(0.5)


async def trim_all(system, session: str) -> None:
    await parts_of(system.client).history.trim(session, before=(await system.client.heads([session]))[session] + 1)


@pytest.mark.part("programs")
@in_system
async def test_workers_free_arguments_with_the_last_message_that_has_them(system):
    async with system.working(app):
        for data in (DATA, DATA + b"2", DATA):
            await system.client.actor(Box, "b").put(data)
        await asyncio.sleep(2)
        assert await stored(system) == 2
        await system.client.trim("Box/b", before=3)
        await until_stored(system, 1)
        assert await after_review(system) == 1
        await trim_all(system, "Box/b")
        await until_stored(system, 0)
        assert await system.client.actor(Box, "b").echo(DATA) == DATA


@in_system
async def test_an_idle_collector_lists_nothing_without_values_and_reviews_no_value_twice(system):
    access, _ = await partition_for(parts_of(system.client), "boxes", "Box/b")
    collector = sweeping.ValueCollector(access, "boxes", ["Box"])
    with pytest.MonkeyPatch.context() as patch:
        patch.delattr(PartitionAccess, "named")
        await collector.collect()
    await system.client.actor(Box, "b").put.send(DATA)
    await asyncio.sleep(1)
    await collector.collect()
    with pytest.MonkeyPatch.context() as patch:
        patch.delattr(value_review, "header_at")
        await collector.collect()


@pytest.mark.part("programs")
@in_system
async def test_a_result_stays_until_it_leaves_the_archive(system):
    box = system.client.actor(Box, "b")
    async with system.working(app):
        handle = await box.echo.start(DATA)
        await box.count()
        await trim_all(system, "Box/b")
        assert await after_review(system) == 1
        for _ in range(40):
            await box.count()
        assert await after_review(system) == 1
        assert await handle.result() == DATA
        _, names = await partition_for(parts_of(system.client), "boxes", "Box/b")
        await trim_all(system, names.results("Box/b"))
        assert await after_review(system) == 0


@pytest.mark.part("programs")
@in_system
async def test_a_schedule_and_a_suspended_call_keep_their_arguments_without_their_messages(system):
    box = system.client.actor(Box, "b")
    async with system.working(app):
        await box.put.schedule(after=3600)(DATA + b"2")
        handle = await box.wait.start(DATA)
        await asyncio.sleep(5)
        await trim_all(system, "Box/b")
        assert await after_review(system) == 2
        await handle.signal("go")
        assert await handle.result()
        await box.put.unschedule()
        await box.count()
        assert await after_review(system) == 0


@pytest.mark.part("programs")
@in_system
async def test_the_pieces_of_a_killed_writer_are_freed(system):
    class Killed(type(VALUE)):
        def piece(self, start, size_bytes):
            if start > 2_000_000:
                raise InterruptedError
            return super().piece(start, size_bytes)

    with pytest.raises(InterruptedError):
        await parts_of(system.client).values.write_arguments("Box/b", Killed(*VALUE))
    assert await stored(system) == 1
    async with system.working(app):
        await until_stored(system, 0)


@pytest.mark.parametrize("turns", [0, 120])
@in_system
async def test_a_writer_that_races_with_a_review_ends_with_a_whole_value(system, turns):
    values = parts_of(system.client).values
    await values.write_arguments("Box/b", VALUE, lease_s=0)
    await asyncio.sleep(1)
    reviewing = asyncio.create_task(after_review(system))
    for _ in range(turns):
        await asyncio.sleep(0)
    await values.write_arguments("Box/b", VALUE)
    await reviewing
    assert await values.read("Box/b", VALUE.ref) == DATA


@in_system
async def test_after_its_lease_a_value_is_kept_by_a_committed_send_and_then_by_a_waiting_call(system):
    parts = parts_of(system.client)
    body, value = detach_call(CallMessage(CALL, "put", {"data": DATA}))
    access, names = await partition_for(parts, "boxes", f"Box/{LONG}")
    await parts.values.write_arguments("Box/b", value, names.sender(f"Box/{LONG}"), lease_s=0)
    await access.write_next(names.commits(f"Box/{LONG}"), 1, pack(HandlerCommit(0).sending([("Box/b", body)], 1, 1)[:10]))
    assert await after_review(system) == 1
    await system.client.send("Box/b", body)
    await access.write_next(names.commits(f"Box/{LONG}"), 2, pack(HandlerCommit(0)[:10]))
    assert await after_review(system) == 1
    await trim_all(system, "Box/b")
    assert await after_review(system) == 0


@pytest.mark.sampled("programs")
@pytest.mark.parametrize("is_handled", [True, False])
@pytest.mark.parametrize("how", ["forget", "erase"])
@in_system
async def test_removing_a_call_needs_no_worker_and_takes_its_arguments_off_the_disk(system, how, is_handled):
    def is_on_disk() -> bool:
        return any(DATA[1000:1040] in path.read_bytes() for path in system.root.rglob("*") if path.is_file())

    async with system.working(app):
        await system.client.actor(Box, "other").put(bytes(len(DATA)))
        if is_handled:
            await system.client.actor(Box, "b").put(DATA)
    if not is_handled:
        await system.client.actor(Box, "b").put.send(DATA)
    assert is_on_disk()
    await getattr(system.client, how)("Box/b", *[1] * (how == "erase"))
    assert await stored(system) == 1
    access, _ = await partition_for(parts_of(system.client), "boxes", "Box/b")
    while is_on_disk():
        await ask(system.store_address, TOKEN, wire.EraseNow(None).at(access.log, await access.committed()))
        await asyncio.sleep(2)


@pytest.mark.part("programs")
@in_system
async def test_an_actor_that_forgets_itself_loses_its_values(system):
    async with system.working(app):
        await system.client.actor(Box, "b").echo(DATA)
        await asyncio.sleep(2)
        await system.client.actor(Box, "b").leave()
        await until_stored(system, 0)


@pytest.mark.part("programs")
@pytest.mark.bounds(result_lease_ms=0)
@in_system
async def test_an_awaited_result_outlasts_its_forgotten_actor_until_the_caller_ends(system):
    async with system.working(app):
        handle = await system.client.actor(Box, "a").borrow.start()
        await asyncio.sleep(5)
    await system.client.forget("Box/b")
    assert await stored(system) == 1
    async with system.working(app):
        await handle.signal("go")
        assert await handle.result()
        await until_stored(system, 0)


@pytest.mark.part("programs")
@in_system
async def test_a_removed_group_loses_its_results_and_its_successor_finds_the_arguments(system):
    async with system.working(app):
        await system.client.actor(Box, "b").echo(DATA)
    await operator_commands.remove(system.client, "boxes")
    assert await stored(system) == 1
    async with system.working(app):
        assert await system.client.actor(Box, "b").count() == 1


@pytest.mark.sampled("programs", every=2)
@pytest.mark.parametrize("id", ["b", LONG], ids=["short", "long"])
@in_system
async def test_values_follow_their_actor_into_added_partitions(system, id):
    box = system.client.actor(Box, id)
    handle = await box.echo.start(DATA)
    await asyncio.gather(system.divide(8), box.put.send(DATA + b"2"))
    async with system.working(app):
        assert await handle.result() == DATA
        assert await box.count() == len(DATA) + 2
        await trim_all(system, f"Box/{id}")
        await until_stored(system, 1)


@pytest.mark.part("programs")
@in_system
async def test_a_full_system_refuses_a_value_and_still_frees_values(system):
    async with system.working(app):
        await system.client.actor(Box, "a").put(DATA)
        await system.client.actor(Box, "b").put(DATA)
        with pytest.MonkeyPatch.context() as patch:
            space = type(system.session_actors[0]._log.space)
            patch.setattr(space, "refusal", property(lambda _: "the disk is full", lambda *_: None), raising=False)
            with pytest.raises(Unavailable, match="the disk is full"):
                await parts_of(system.client).values.write_arguments("Box/b", VALUE)
            await system.client.erase("Box/a", 1)
            await trim_all(system, "Box/b")
            await until_stored(system, 0)


@pytest.mark.part("programs")
@pytest.mark.parametrize("answer", ["return", "reply"])
@in_system
async def test_a_rebuild_reads_large_arguments_and_compares_large_answers(system, answer):
    async with system.working(app):
        if answer == "return":
            await system.client.actor(Box, "b").echo(DATA)
        else:
            await system.client.actor(Box, "a").ask()
            await app.state(system.client, "Box/a", after=2)
    with pytest.MonkeyPatch.context() as patch:
        patch.setitem(CODE, "weight", 2)
        assert await app.rebuild(system.client, "Box/b") == (1, 0, {})
        patch.setitem(CODE, "weight", 3)
        patch.setitem(CODE, "suffix", b"!")
        assert f"but would now {answer} b" in (await app.rebuild(system.client, "Box/b")).refused["Box/b"]


def test_timelines_and_listings_show_the_size_of_a_large_value():
    body, value = detach_call(CallMessage(CALL, "put", {"data": DATA}))
    assert arguments_of(unpack_call(body), 100) == {"arguments": {"omitted_bytes": value.ref.size_bytes}}
    assert call_text(body) == "put(<2,200,011 bytes>)"
    assert result_of(detach_outcome(DATA)[0], 1000) == {"omitted_bytes": len(DATA)}


@pytest.mark.part("programs")
@pytest.mark.parametrize(("how", "sender"), [("forget", "a"), ("erase", LONG), ("trim", "a")])
@in_system
async def test_an_idle_sender_does_not_keep_the_arguments_of_a_delivered_call(system, how, sender):
    async with system.working(app):
        await system.client.actor(Box, sender).give()
        while not (await system.client.heads(["Box/b"]))["Box/b"]:  # noqa: ASYNC110
            await asyncio.sleep(0.05)
        assert await system.client.actor(Box, "b").count() == len(DATA)
    assert await after_review(system) == 1
    if how == "forget":
        await system.client.forget("Box/b")
    elif how == "erase":
        await system.client.erase("Box/b", 1)
    else:
        await trim_all(system, "Box/b")
        await after_review(system)
    assert await stored(system) == 0
