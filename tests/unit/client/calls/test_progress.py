"""`CallHandle.progress` says where a call is, without a worker, and without reading the call's history."""

import asyncio
from collections import Counter
from dataclasses import dataclass
from datetime import timedelta

import pytest
from pydantic import SecretStr

from in_process_system import TOKEN, in_system
from members import holder, keyed_gateway
from trilogue import App, Client, Context, RetryPolicy, TerminalError, exposed, retried, signal_queue
from trilogue.client import Prefix, Rights, new_token
from trilogue.client.client import parts_of
from trilogue.client.commit_io.event_reader import last_event
from trilogue.client.connection.links import PartitionLink
from trilogue.client.connection.queries import History
from trilogue.commits.event_log import CountingEvents, EventGroup, EventRecord
from trilogue.testing import TestSystem

app = App("depot")
crane = app.limit("crane", concurrency=1)
DAY = timedelta(days=1)
outages = set()


def lift():
    if outages:
        raise ConnectionError("theirs")


@app.actor
@dataclass
class Parcel:
    @exposed
    async def send(self, ctx: Context, ending: str = "") -> None:
        ctx.emit({"stage": "packed", "pin": SecretStr("1234")})
        await ctx.receive("label", timeout=DAY)
        ctx.emit("labelled")
        await ctx.sleep("transit", DAY)
        if ending:
            raise TerminalError(ending)

    @exposed
    async def forward(self, ctx: Context, *, starts: bool = False) -> None:
        if starts:
            await (await ctx.actor(Parcel, "b").send.start()).result()
        await asyncio.gather(ctx.actor(Parcel, "b").send(), ctx.receive("receipt"))

    @retried(RetryPolicy(attempts=1))
    async def load(self, ctx: Context) -> None:
        ctx.emit("loading")
        await ctx.once("lift", lift)
        await ctx.receive("loaded")

    async def insist(self, ctx: Context) -> None:
        await ctx.once("weigh", int)
        await ctx.once("lift", lift)

    async def hoist(self, ctx: Context) -> None:
        async with crane():
            await asyncio.sleep(1_000)

    @signal_queue("scan")
    async def track(self, ctx: Context, steps: int) -> None:
        for number in range(steps):
            await ctx.once(f"scan {number}", ctx.emit, number)
        await asyncio.gather(ctx.actor(Parcel, f"{ctx.id}'s").send(), self._scans(ctx))

    async def _scans(self, ctx: Context) -> None:
        while True:
            await ctx.receive("scan")


@pytest.fixture
def depot():
    outages.clear()
    with TestSystem(app) as system:
        system.allow_failures()
        yield system


def seen(system, handle):
    system.settle()
    status, waits_for, _, event = handle.progress()
    return status, sorted(waits_for), event and event.value


PACKED = {"stage": "packed", "pin": "**********"}


@pytest.mark.part("programs")
@pytest.mark.real_clock
def test_it_follows_a_call_from_its_turn_to_its_end_without_a_worker(depot):
    parcel = depot.client.actor(Parcel, "a")
    first, refused, cancelled, stopped = (parcel.send.start(ending) for ending in ("", "lost", "", ""))
    depot.settle()
    depot.stop(app)
    assert seen(depot, first) == ("suspended", ["signal:label"], PACKED)
    assert abs(first.progress().due - (depot.now + DAY)) < timedelta(minutes=1)
    assert seen(depot, refused) == ("waiting", ["turn"], None)
    assert (first.signal("label"), cancelled.cancel()) == (True, True)
    assert (seen(depot, first), seen(depot, cancelled)) == (("waiting", [], PACKED), ("cancelled", [], None))
    depot.start(app)
    assert seen(depot, first) == ("suspended", ["sleep:transit"], "labelled")
    depot.advance(days=3.5)
    assert stopped.cancel(running=True)
    one_way = parcel.send.handle(parcel.send.send().seq)
    depot.advance(days=3)
    depot.stop(app)
    ends = [seen(depot, one)[::2] for one in (first, refused, stopped, one_way)]
    assert ends == [("succeeded", "labelled"), ("failed", "labelled"), ("stopped", PACKED), ("done", "labelled")]


@pytest.mark.part("programs")
@pytest.mark.real_clock
@pytest.mark.parametrize("starts", [False, True])
def test_the_children_that_a_call_awaits_stay_visible_after_a_crash_and_without_a_worker(depot, starts):
    handle = depot.client.actor(Parcel, "a").forward.start(starts=starts)
    waits = ["actor:Parcel/b"] if starts else ["actor:Parcel/b", "signal:receipt"]
    depot.advance(5)
    assert seen(depot, handle) == ("running", waits, None)
    depot.crash()
    depot.advance(20)
    assert seen(depot, handle) == ("running", waits, None)
    depot.stop(app)
    assert seen(depot, handle) == ("waiting", waits, None)
    depot.start(app)
    depot.advance(days=5)
    assert seen(depot, handle) == ("suspended", ["signal:receipt"], None)


@pytest.mark.part("programs")
@pytest.mark.real_clock
def test_a_failing_call_has_the_status_that_a_listing_shows_and_a_resumed_one_that_of_its_continuation(depot):
    outages.add("power")
    stalled, failed = depot.client.actor(Parcel, "a").insist.start(), depot.client.actor(Parcel, "b").load.start()
    for seconds, status in (60, "retrying"), (86_400, "parked"):
        depot.advance(seconds)
        [listed] = app.calls(depot.client)
        assert stalled.progress() == (status, (), listed.due, None)
        assert listed.status == status
    assert seen(depot, failed) == ("failed", [], "loading")
    outages.clear()
    failed.resume()
    assert seen(depot, failed) == ("suspended", ["signal:loaded"], "loading")


@pytest.mark.part("programs")
@in_system
async def test_a_call_shows_the_limit_that_it_waits_for(system):
    async with system.working(app):
        handles = [await system.client.actor(Parcel, id).hoist.start() for id in "ab"]
        await asyncio.sleep(20)
        assert sorted([(await one.progress())[:2] for one in handles]) == [("running", ()), ("running", ("limit:crane",))]


@pytest.mark.part("programs")
@in_system
async def test_only_the_right_to_read_commits_shows_which_actors_a_call_awaits(system):
    address, commits = system.known.addresses[0], ["Parcel/", "$trilogue/commits/"]
    async with system.working(app), keyed_gateway(system.new_client) as gateway:
        handle = await system.client.actor(Parcel, "a").forward.start()
        await asyncio.sleep(5)
        for read, actor in (commits[:1], "actor"), (commits, "actor:Parcel/b"):
            async with Client("ann", address=address, token=new_token(TOKEN, Rights("ann", read=[*map(Prefix, read)]))) as ann:
                progress = await (await ann.actor(Parcel, "a").forward.handle(handle.seq)).progress()
                assert progress.waits_for == ("signal:receipt", actor)
            response = await holder(gateway, "ann", read=[f"{one}*" for one in read])("GET", "result/Parcel/a/1/progress")
            assert response.json == {
                "status": "running",
                "waits_for": [*progress.waits_for],
                "due_ms": None,
                "last_event": None,
            }
        reader = holder(gateway, "ann", read=["Parcel/*"])
        child = (await reader("GET", "result/Parcel/b/1/progress")).json
        assert child["last_event"] == {"position": 1, "step": "", "value": PACKED}
        assert [(await reader("GET", f"result/Parcel/b/{seq}/progress")).status for seq in (2, "x")] == [404, 400]


@pytest.mark.part("programs")
@in_system
async def test_a_long_history_takes_no_further_request(system):
    async def requests_for(id, steps):
        async with system.working(app):
            handle = await system.client.actor(Parcel, id).track.start(steps)
            await asyncio.sleep(10)
        for _ in range(steps // 100):  # Each replay adds a record without events.
            async with system.working(app):
                await handle.signal("scan")
                await asyncio.sleep(10)
        counts, ask = Counter(), PartitionLink.ask

        def counting(link, *arguments, **options):
            counts["requests"] += 1
            return ask(link, *arguments, **options)

        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(PartitionLink, "ask", counting)
            progress = await handle.progress()
        assert (progress.waits_for, progress.last_event.value) == (("signal:scan", f"actor:Parcel/{id}'s"), steps - 1)
        return counts["requests"]

    assert 0 < await requests_for("short", 100) == await requests_for("long", 400)


def values(*numbers):
    return EventGroup((), [b"%d" % one for one in numbers])


def discards(*positions):
    return EventGroup((), [], discards=positions)


@pytest.mark.parametrize("has_pointers", [True, False], ids=["now", "0.9.0"])
@in_system
async def test_the_last_event_is_the_last_one_that_no_later_record_discards(system, has_pointers):
    history, counting, after, number = History(parts_of(system.client).links), CountingEvents(), 0, 0
    for groups, last in [
        ([], None),
        ([values(1, 2), values(3)], 3),
        ([], 3),
        ([values(4, 5), discards(5)], 4),
        ([discards(3, 4)], 2),
        ([discards(1, 2)], None),
        ([values(9)], 9),
    ]:
        record = EventRecord(6, 4, 5, b"", after, groups)
        number, after = number + 2, after + sum(one.events for one in groups)
        await system.client.send("events", EventRecord(6, 4, 6, b"", 0, [values(0)]).packed())  # They have shared a commit.
        await system.client.send("events", (counting.add(number, record) if has_pointers else record).packed())
        assert await last_event(history, "events", 5) == (last and (last, b"%d" % last, ""))
        assert [await last_event(history, "events", seq) for seq in (4, 6, 7)] == [None, (1, b"0", ""), None]
