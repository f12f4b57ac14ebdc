"""`app.limit`, as the outside service sees it, with real workers and SessionActors on a virtual clock."""

import asyncio
import bisect
import contextlib
import random
from dataclasses import dataclass
from datetime import timedelta

import pytest

from in_process_system import in_system
from trilogue import App, Context, RetryPolicy, read_only, retried
from trilogue.client import CallFailed, InvalidRange, UsageError
from trilogue.durable.management import group_status
from trilogue.durable.workers.permits import Permits


class Service:
    def __init__(self, **settings):
        self.app = app = App("job")
        self.limit = app.limit("service", **settings)
        self.times_s, self.costs, self.names = [], [], []
        self.active = self.peak = 0
        self.delay_s = lambda: 0
        self.work_s = ()  # What a request costs its worker in each turn of the event loop, before it leaves.
        request = self.request

        @app.actor
        @dataclass
        class Document:
            async def process(self, ctx: Context, cost: float = 1, seconds: float = 0.01) -> None:
                await ctx.once("request", request, ctx.id, cost, seconds)

            async def flood(self, ctx: Context, count: int) -> None:
                await asyncio.gather(*(ctx.once(f"request {k}", request, ctx.id) for k in range(count)))

            async def burst(self, ctx: Context, count: int) -> None:
                await asyncio.gather(*(request(ctx.id) for _ in range(count)))

            async def nap(self, ctx: Context) -> None:
                await ctx.once("request", request, ctx.id)
                await ctx.sleep("nap", 2)

            @retried(RetryPolicy(attempts=1, timeout_s=2))
            async def hurried(self, ctx: Context, seconds: float) -> None:
                await ctx.once("request", request, ctx.id, 1, seconds, retry=RetryPolicy(attempts=1, timeout_s=1))

            async def impatient(self, ctx: Context) -> None:
                with contextlib.suppress(TimeoutError):
                    await asyncio.wait_for(request(ctx.id), 1)

        @app.actor
        @dataclass
        class Question:
            @read_only
            async def ask(self, ctx: Context, cost: float = 1) -> None:
                await request(ctx.id, cost)

        self.Document, self.Question = Document, Question

    async def request(self, name, cost=1, seconds=0.01):
        async with self.limit(cost=cost):
            for work_s in self.work_s:
                asyncio.get_running_loop().clock.now += work_s
                await asyncio.sleep(0)
            await asyncio.sleep(self.delay_s())
            self.times_s.append(asyncio.get_running_loop().time())
            self.costs.append(cost)
            self.names.append(name)
            self.active += 1
            self.peak = max(self.peak, self.active)
            try:
                await asyncio.sleep(seconds)
            finally:
                self.active -= 1

    def most_within(self, per_s):
        return max(sum(self.costs[k : bisect.bisect_left(self.times_s, at_s + per_s)]) for k, at_s in enumerate(self.times_s))

    def process(self, system, count, **arguments):
        methods = (system.client.actor(self.Document, k).process for k in range(count))
        return asyncio.gather(*(method.options(timeout_s=None)(**arguments) for method in methods))

    async def has_served(self, count):
        while len(self.names) < count:  # noqa: ASYNC110
            await asyncio.sleep(0.05)


@pytest.fixture
def permits(monkeypatch):
    found, original = [], Permits.__init__
    monkeypatch.setattr(Permits, "__init__", lambda self, *arguments: original(self, *arguments) or found.append(self))
    return found


@pytest.mark.part("programs")
@in_system
async def test_workers_and_classes_share_the_rate_and_the_concurrency_although_requests_are_delayed(system):
    service, dice = Service(rate=30, concurrency=4), random.Random(1)
    service.delay_s = lambda: dice.choice([0, 0, 0.02, 0.4])
    async with system.working(service.app, 0, 2), system.working(service.app, 1, 2):
        questions = (system.client.actor(service.Question, k).ask(0.5) for k in range(40))
        await asyncio.gather(service.process(system, 80, cost=3), *questions)
    assert len(service.names) == 120
    assert 27 <= service.most_within(1) <= 30
    assert 2 <= service.peak <= 4


@pytest.mark.part("programs")
@pytest.mark.parametrize("delayed", [range(20), range(40), range(100, 500)], ids=str)
@in_system
async def test_bursts_that_are_delayed_as_a_whole_are_not_taken_for_a_slow_service(system, delayed):
    service = Service(rate=20)
    service.delay_s = lambda: 0.3 * (len(service.names) in delayed)
    async with system.working(service.app):
        await system.client.actor(service.Document, "flood").flood.options(timeout_s=None)(delayed.stop + 40)
    assert service.most_within(1) == 20


@pytest.mark.part("programs")
@pytest.mark.parametrize(("burst_s", "bursts"), [(1.5, 1), (0.3, 6)], ids=["once for long", "usually"])
@in_system
async def test_the_delay_of_a_starved_worker_is_not_taken_for_a_slow_service(system, burst_s, bursts):
    service = Service(rate=20)
    service.work_s = [burst_s / 20 / 6] * 6
    async with system.working(service.app):
        burst = system.client.actor(service.Document, "burst").burst.options(timeout_s=None)
        calls = asyncio.ensure_future(burst(20 * bursts + 60))
        await service.has_served(20 * bursts)
        service.work_s = ()
        await calls
    assert service.most_within(1) == 20


@pytest.mark.part("programs")
@pytest.mark.parametrize("seconds", [0.01, 0.4, 3])
@in_system
async def test_a_service_gets_its_rate_however_slow_it_is(system, seconds):
    service = Service(rate=5)
    async with system.working(service.app):
        await service.process(system, 100, seconds=seconds)
    assert service.most_within(1) == 5
    assert service.times_s[-1] - service.times_s[-51] < 10 / 0.9


@pytest.mark.part("programs")
@pytest.mark.bounds(party_sessions_max=3)
@in_system
async def test_calls_do_not_begin_while_many_of_their_kind_wait_for_a_limit_but_begin_once_those_run(system):
    service, begun = Service(rate=1), []
    limit = service.limit
    service.limit = lambda cost: begun.append(cost) or limit(cost=cost)
    async with system.working(service.app):
        calls = []
        for k in range(30):
            calls.append(await system.client.actor(service.Document, k).process.start(seconds=50))
            await asyncio.sleep(0.01)
        assert len(begun) <= 8
        await service.has_served(30)
        assert service.peak == 25  # A slow use counts for two periods, so one begins every 2 s.
        await asyncio.gather(*(call.result() for call in calls))


@pytest.mark.part("programs")
@in_system
async def test_a_flood_delays_no_other_actor_or_caller_and_starves_no_costly_use(system):
    service = Service(rate=4)
    async with system.working(service.app, 0, 2), system.working(service.app, 1, 2):
        floods = asyncio.gather(service.process(system, 60), system.client.actor(service.Document, "flood").flood(60))
        await service.has_served(8)
        await system.client.actor(service.Document, "one").flood(1)
        await system.client.actor(service.Question, "costly").ask(4)
        assert len(service.names) <= 24
        await floods


@pytest.mark.part("programs")
@in_system
async def test_a_replayed_step_and_a_cancelled_wait_take_nothing(system):
    service = Service(rate=1, per=timedelta(seconds=20))
    async with system.working(service.app):
        await system.client.actor(service.Document, "first").nap.options(timeout_s=5)()
        await system.client.actor(service.Document, "cancelled").impatient()
        await system.client.actor(service.Document, "second").process.options(timeout_s=20)()
    assert service.names == ["first", "second"]


@in_system
async def test_the_timeouts_of_retry_policies_count_the_work_but_not_the_wait(system):
    service = Service(rate=1, per=5)
    async with system.working(service.app):
        await asyncio.gather(*(system.client.actor(service.Document, k).hurried(0.5) for k in range(3)))
        with pytest.raises(TimeoutError):
            await system.client.actor(service.Document, "slow").hurried(1.5)
    assert len(service.names) == 4


@pytest.mark.part("programs")
@in_system
async def test_a_timeout_counts_the_work_between_several_waits(system):
    service, loop = Service(rate=1, per=2), asyncio.get_running_loop()

    async def requests():
        for k in range(5):
            await service.request(str(k), seconds=1)

    @service.app.actor
    @dataclass
    class Reader:
        async def read(self, ctx: Context) -> float:
            with contextlib.suppress(TimeoutError):
                await ctx.once("requests", requests, retry=RetryPolicy(attempts=1, timeout_s=3.5))
            return loop.time()

    async with system.working(service.app):
        ended_s = await system.client.actor(Reader, "ann").read()
    assert service.names == ["0", "1", "2", "3"]
    assert ended_s - service.times_s[-1] == pytest.approx(0.5, abs=0.01)


@pytest.mark.sampled("programs", every=2)
@pytest.mark.parametrize("is_table_lost", [False, True])
@in_system
async def test_what_a_killed_worker_has_spent_still_counts(system, permits, is_table_lost):
    service = Service(rate=20, per=15, concurrency=3)
    async with system.working(service.app, 0, 2) as first, system.working(service.app, 1, 2):
        await asyncio.sleep(5)  # The workers divide the partitions.
        await service.process(system, 20)
        permits[0].declare_changes = lambda: None  # A killed process declares nothing.
        first.cancel()
        if is_table_lost:
            await system.divide(4)
        await service.process(system, 30)
    assert (len(service.names), service.most_within(15), service.peak) == (50, 20, 3)


@pytest.mark.part("programs")
@in_system
async def test_the_limit_holds_while_connections_are_lost_and_a_worker_is_silent(system, permits):
    service = Service(rate=6, per=2, concurrency=3)
    async with system.working(service.app, 0, 2), system.working(service.app, 1, 2):
        calls = service.process(system, 70, seconds=0.5)
        for k in range(8):
            await asyncio.sleep(0.7)
            if (connection := permits[k % 2]._link.connection) is not None:
                connection.close()
        await asyncio.sleep(1)
        interrupted = {*service.names}  # A step that runs while its worker is disconnected may be repeated.
        permits[0].declare_changes = lambda: None
        await service.has_served(len(service.names) + 12)
        del permits[0].declare_changes
        permits[0].declare_changes()
        await calls
    assert (len({*service.names}), service.most_within(2), service.peak) == (70, 6, 3)
    assert {name for name in service.names if service.names.count(name) > 1} <= interrupted


@pytest.mark.part("programs")
@in_system
async def test_the_status_shows_the_waiting_uses_whose_calls_are_not_hung(system):
    service = Service(rate=4, per=30)
    async with system.working(service.app):
        calls = service.process(system, 4, cost=2)
        await asyncio.sleep(20)
        status = await group_status.status(system.client, "job")
        listed = await service.app.calls(system.client, waits_for="limit")
        await calls
    assert [one.waits_for for one in listed] == [("limit:service",)] * 2
    [limit] = status["limits"]
    assert limit.pop("longest_wait_s") == pytest.approx(20, abs=1)
    assert limit == {"name": "service", "rate": 4, "per_s": 30, "concurrency": None, "spent": 4, "running": 0, "waiting": 2}
    assert status["hung"] == []


@in_system
async def test_a_nested_use_gets_a_warning(system, caplog):
    service = Service(concurrency=2)

    @service.app.on("room")
    async def nested(event, ctx):
        async with service.limit():
            await service.request("inner")

    async with system.working(service.app):
        await service.app.state(system.client, "room", after=await system.client.send("room", b""))
    assert "holds the limit job/service while it waits for it again" in caplog.text


@pytest.mark.parametrize("value", [0, -1, float("nan"), float("inf"), "5", True])
@pytest.mark.parametrize("name", ["rate", "per", "concurrency"])
def test_an_invalid_setting_is_named(name, value):
    with pytest.raises(UsageError, match=name):
        App("job").limit("service", **{"rate": 1, name: value})


@pytest.mark.parametrize("cost", [-1, 10.5, float("nan"), None, "1"])
def test_an_invalid_or_impossible_cost_is_refused(cost):
    with pytest.raises(InvalidRange, match="cost="):
        App("job").limit("service", rate=10)(cost)


@in_system
async def test_a_second_definition_is_not_served_under_the_settings_of_the_first(system):
    service = Service(rate=1_000)
    async with system.working(service.app):
        await system.client.actor(service.Question, "lax").ask()
        service.limit = service.app.limit("service", rate=1, per=60)
        with pytest.raises(CallFailed, match="job/service has two definitions"):
            await system.client.actor(service.Question, "strict").ask()
    assert service.names == ["lax"]


@pytest.mark.part("programs")
@in_system
async def test_crashes_are_blamed_on_the_call_within_the_block_and_not_on_those_that_wait(system):
    service = Service(concurrency=1)
    poison = await system.client.actor(service.Document, "poison").process.start(seconds=1_000)
    slow = service.app.limit("slow", rate=1, per=150)

    @service.app.on("room-*")
    async def wait(event, ctx):
        async with slow():
            ctx.state["is_served"] = True

    acks = [await system.client.send(f"room-{k}", b"") for k in range(2)]
    for crashes in range(1, 5):
        async with system.working(service.app) as worker:
            await service.has_served(crashes)
            await asyncio.sleep(2)
            worker.cancel()
    async with system.working(service.app):
        with pytest.raises(Exception, match="4 workers have died"):
            await poison.result()
        for ack in acks:
            assert await service.app.state(system.client, ack.session, after=ack, timeout_s=None) == {"is_served": True}


@in_system
async def test_hung_uses_time_out_although_a_sibling_waits_for_them(system):
    service = Service(concurrency=2)

    @service.app.actor
    @dataclass
    class Job:
        @retried(RetryPolicy(attempts=1, timeout_s=3))
        async def run(self) -> None:
            await asyncio.gather(*(service.request(k, seconds=1_000) for k in range(3)))

    async with system.working(service.app):
        with pytest.raises(TimeoutError, match="longer than 3 s"):
            await system.client.actor(Job, 1).run()


@pytest.mark.part("programs")
@pytest.mark.parametrize(("per_s", "due_s"), [(20, 20), (1, 15)])
@in_system
async def test_a_deploy_neither_ends_nor_extends_the_period(system, per_s, due_s):
    old, new = Service(rate=2, per=20), Service(rate=2, per=per_s)
    async with system.working(old.app):
        await old.process(system, 2)
        await asyncio.sleep(15)
    async with system.working(new.app):
        await new.process(system, 1)
    assert due_s <= new.times_s[0] - old.times_s[0] < due_s + 1.5


@pytest.mark.part("programs")
@in_system
async def test_a_job_has_one_turn_however_many_actors_work_for_it(system):
    service = Service(rate=2)

    @service.app.actor
    @dataclass
    class Job:
        async def run(self, ctx: Context, parts: int, documents: int) -> None:
            calls = [ctx.actor(Job, f"{ctx.id}-{k}").run(0, 1) for k in range(parts)]
            await asyncio.gather(*calls, *(ctx.actor(service.Document, f"{ctx.id}-{k}").process() for k in range(documents)))

    async with system.working(service.app):
        large = await system.client.actor(Job, "large").run.start(16, 0)
        await service.has_served(2)
        await system.client.actor(Job, "small").run(0, 2)
        assert len(service.names) <= 10
        await large.result()
