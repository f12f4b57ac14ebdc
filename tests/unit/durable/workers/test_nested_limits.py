"""Nested blocks of named limits, with real workers and SessionActors on a virtual clock."""

import asyncio
import contextlib
from collections import Counter, defaultdict
from dataclasses import dataclass

import pytest

from in_process_system import in_system
from trilogue import App, Context, RetryPolicy, retried

HURRIED = RetryPolicy(attempts=1, timeout_s=4)
SIZES = [70] * 5 + [1] * 12


class Provider:
    """A service with several limits. A request names its cost for each of them, the outermost first."""

    def __init__(self, **settings):
        self.app = App("job")
        self.settings = settings
        self.limits = {name: self.app.limit(name, **one) for name, one in settings.items()}
        self.served = defaultdict(list)
        self.open = Counter()
        provider = self

        @self.app.actor
        @dataclass
        class Asker:
            async def ask(self, ctx: Context, costs: list[tuple[str, int]], gap_s: float = 0, takes_s: float = 0) -> None:
                await ctx.once("ask", step_of(provider, costs, costs, gap_s, takes_s), retry=HURRIED)

            @retried(HURRIED)
            async def fan_out(self, ctx: Context, size: int) -> None:
                request = step_of(provider, [("tokens", size)], [("requests", 1), ("tokens", size)])
                async with provider.block("requests", 2):
                    await asyncio.gather(ctx.once("left", request), ctx.once("right", request))

            async def pages(self, ctx: Context, costs: list[tuple[str, int]], count: int, shape: str) -> None:
                async def read():
                    for _ in range(count):
                        await step_of(provider, costs, costs, takes_s=0.9)()

                if shape == "around steps":
                    for k in range(count):
                        async with provider.block(*costs[0]), provider.block(*costs[1]):
                            await ctx.once(f"page {k}", step_of(provider, [], costs, takes_s=0.9))
                else:
                    await (ctx.once("read", read) if shape == "in a step" else read())

            async def hold(self, name: str, seconds: float) -> None:
                await step_of(provider, [(name, 1)], [], takes_s=seconds)()

            async def fall_back(self) -> None:
                async with provider.block("quota", 1):
                    with contextlib.suppress(TimeoutError):
                        async with asyncio.timeout(1), provider.block("gpu", 1):
                            pass
                    await step_of(provider, [], [("quota", 1)])()

            @retried(HURRIED)
            async def hang(self, ctx: Context, is_step: bool) -> None:
                async with provider.block("gpu", 1):
                    work = ctx.once("hang", asyncio.sleep, 999) if is_step else asyncio.sleep(999)
                    await asyncio.gather(work, ctx.receive("abort"))

            @retried(HURRIED)
            async def naps(self, ctx: Context) -> None:
                async def nap(name):
                    async with provider.block("gpu", 1):
                        await ctx.sleep(name, 6)

                await asyncio.gather(nap("left"), nap("right"))

        self.Asker = Asker

    @contextlib.asynccontextmanager
    async def block(self, name, cost):
        async with self.limits[name](cost):
            self.open[name] += 1
            try:
                assert self.open[name] <= self.settings[name].get("concurrency", 1_000)
                yield
            finally:
                self.open[name] -= 1

    def ask(self, system, requests, **options):
        methods = (system.client.actor(self.Asker, k).ask.options(timeout_s=300) for k in range(len(requests)))
        return asyncio.gather(*(ask(costs, **options) for ask, costs in zip(methods, requests, strict=True)))

    def check_rates(self):
        for name, served in self.served.items():
            rate, per_s = self.settings[name]["rate"], self.settings[name].get("per", 1)
            assert max(sum(cost for at_s, cost in served if from_s <= at_s < from_s + per_s) for from_s, _ in served) <= rate


def step_of(provider, blocks, costs, gap_s=0, takes_s=0):
    async def request():
        async with contextlib.AsyncExitStack() as stack:
            for depth, (name, cost) in enumerate(blocks):
                if depth and gap_s:  # These sleeps end together, which bunches the requests.
                    await asyncio.sleep(gap_s - asyncio.get_running_loop().time() % gap_s)
                await stack.enter_async_context(provider.block(name, cost))
            for name, cost in dict(costs).items():
                provider.served[name].append((asyncio.get_running_loop().time(), cost))
            await asyncio.sleep(takes_s)

    return request


@pytest.mark.sampled("programs")
@pytest.mark.parametrize("orders", [["rt"], ["tr"], ["rt", "tr"], ["rtq", "qrt", "tqr"]], ids="-".join)
@pytest.mark.parametrize("per", [1, 3])
@in_system
async def test_every_rate_holds_at_the_request_and_no_wait_times_out(system, orders, per):
    provider = Provider(r={"rate": 2, "concurrency": 6}, t={"rate": 100, "per": per}, q={"rate": 4, "per": 2})
    requests = [[(name, size if name == "t" else 1) for name in orders[k % len(orders)]] for k, size in enumerate(SIZES)]
    async with system.working(provider.app, 0, 2), system.working(provider.app, 1, 2):
        await provider.ask(system, requests)
    provider.check_rates()


@pytest.mark.part("programs")
@in_system
async def test_an_outer_rate_holds_after_slow_work_between_the_blocks(system):
    provider = Provider(requests={"rate": 2, "per": 0.5}, tokens={"rate": 100})
    async with system.working(provider.app):
        await provider.ask(system, [[("requests", 1), ("tokens", 1)]] * 10, gap_s=3.5)
    provider.check_rates()


@pytest.mark.part("programs")
@in_system
async def test_a_block_in_a_method_covers_the_blocks_of_its_concurrent_steps(system):
    provider = Provider(requests={"rate": 4}, tokens={"rate": 100, "per": 5})
    async with system.working(provider.app):
        await asyncio.gather(*(system.client.actor(provider.Asker, k).fan_out(10) for k in range(14)))
    provider.check_rates()


@pytest.mark.part("programs")
@in_system
async def test_a_rate_within_itself_does_not_deadlock(system):
    provider = Provider(requests={"rate": 1})
    async with system.working(provider.app):
        await provider.ask(system, [[("requests", 1)] * 2] * 3)
    provider.check_rates()


@pytest.mark.part("programs")
@in_system
async def test_a_spent_quota_does_not_tie_up_a_shared_rate(system, caplog):
    provider = Provider(all={"rate": 2, "concurrency": 9}, spent={"rate": 1, "per": 3600}, unused={"rate": 1, "per": 3600})
    async with system.working(provider.app) as worker:
        for k in range(6):
            await system.client.actor(provider.Asker, f"spent {k}").ask.start([("all", 1), ("spent", 1)])
        await asyncio.sleep(32)
        await provider.ask(system, [[("all", 2), ("unused", 1)]])
        worker.cancel()
    assert len(provider.served["all"]) == 2
    assert "holds the limit job/all during a long wait for job/spent" in caplog.text


@pytest.mark.part("programs")
@in_system
async def test_a_hung_request_times_out_and_says_so(system):
    provider = Provider(requests={"rate": 1}, tokens={"rate": 1})
    async with system.working(provider.app):
        with pytest.raises(TimeoutError, match="longer than 4 s"):
            await provider.ask(system, [[("requests", 1), ("tokens", 1)]], takes_s=1_000)


@pytest.mark.part("programs")
@in_system
async def test_concurrencies_in_both_orders_get_a_warning_and_time_out(system, caplog):
    provider = Provider(a={"concurrency": 1}, b={"concurrency": 1})
    async with system.working(provider.app):
        with pytest.raises(TimeoutError, match="longer than 4 s"):
            await provider.ask(system, [[("a", 1), ("b", 1)], [("b", 1), ("a", 1)]], gap_s=3)
    assert "job/a and job/b in both orders" in caplog.text


@pytest.mark.part("programs")
@in_system
async def test_a_deadlock_times_out_although_no_worker_sees_both_orders(system):
    provider = Provider(a={"concurrency": 1}, b={"concurrency": 1})
    elsewhere = Provider(**provider.settings)
    provider.limits |= {name.upper(): limit for name, limit in elsewhere.limits.items()}
    provider.settings |= {"A": {}, "B": {}}
    async with system.working(provider.app):
        with pytest.raises(TimeoutError, match="longer than 4 s"):
            await provider.ask(system, [[("a", 1), ("b", 1)], [("B", 1), ("A", 1)]], gap_s=3)


@pytest.mark.part("programs")
@in_system
async def test_a_moving_queue_within_a_concurrency_does_not_time_out(system):
    provider = Provider(a={"concurrency": 20}, b={"concurrency": 1})
    async with system.working(provider.app):
        await provider.ask(system, [[("a", 1), ("b", 1)]] * 14, takes_s=3)


@pytest.mark.part("programs")
@in_system
async def test_a_wait_in_a_block_pauses_the_timeout_only_if_the_whole_call_waits(system):
    provider = Provider(gpu={"concurrency": 1})
    async with system.working(provider.app):
        asker = system.client.actor(provider.Asker, 1)
        await asker.naps()
        for is_step in (False, True):
            with pytest.raises(TimeoutError, match="longer than 4 s"):
                await asker.hang(is_step)


@pytest.mark.sampled("programs")
@pytest.mark.parametrize("shape", ["in a step", "around steps", "without steps"])
@pytest.mark.parametrize(("calls", "pages"), [(1, 8), (8, 1)])
@in_system
async def test_a_deploy_neither_repeats_a_request_nor_wastes_a_quota(system, shape, calls, pages):
    replayed = shape == "around steps" and pages > 1  # Outside of a step, each attempt takes its cost again.
    provider = Provider(quota={"rate": 8 + replayed, "per": 86_400}, pace={"rate": pages})
    async with system.working(provider.app):
        askers = [system.client.actor(provider.Asker, k) for k in range(calls)]
        handles = [await one.pages.start([("quota", 1), ("pace", 1)], pages, shape) for one in askers]
        while not provider.served["quota"]:  # noqa: ASYNC110
            await asyncio.sleep(0.3)
    assert len(provider.served["quota"]) == (1 if shape == "around steps" else pages)
    async with system.working(provider.app):
        await asyncio.gather(*(one.result(timeout_s=40) for one in handles))
    assert len(provider.served["quota"]) == 8


@pytest.mark.part("programs")
@in_system
async def test_a_block_that_outlives_a_cancelled_inner_wait_keeps_its_cost(system):
    provider = Provider(quota={"rate": 1, "per": 3}, gpu={"concurrency": 1})
    async with system.working(provider.app):
        await system.client.actor(provider.Asker, "other").hold.start("gpu", 8)
        for _ in range(3):
            await system.client.actor(provider.Asker, 1).fall_back()
    provider.check_rates()


@pytest.mark.part("programs")
@pytest.mark.parametrize("rivals", [1, 5])
@in_system
async def test_a_slow_renewal_frees_the_inner_concurrency_and_still_ends(system, rivals):
    provider = Provider(quota={"rate": 1, "per": 10}, gpu={"concurrency": 1})
    async with system.working(provider.app):
        other = system.client.actor(provider.Asker, "other")
        holds = [await other.hold.start("gpu", 13) for _ in range(rivals)]
        await asyncio.sleep(1)
        asking = provider.ask(system, [[("quota", 1), ("gpu", 1)]] * 3)
        await holds[-1].result(timeout_s=200)
        await other.hold.options(timeout_s=2 if rivals == 1 else 60)("gpu", 0)
        await asking
    del provider.served["gpu"]
    provider.check_rates()
