"""`at_every_crash_point(orders=…)` varies the order of concurrent work, and fails only methods that depend on it."""

import asyncio
import itertools
import socket
import threading
from dataclasses import dataclass

import pytest

from trilogue.client import InvalidRange, UsageError
from trilogue.cluster import App, Context
from trilogue.testing import at_every_crash_point

pytestmark = pytest.mark.real_clock


def start(system, body):
    """Start an app whose method `Job.run` awaits `body(ctx)`, and return a function that runs it on a system."""
    app = App("jobs")
    app.actor(Echo)

    @app.actor
    @dataclass
    class Job:
        async def run(self, ctx: Context) -> str:
            return await body(ctx)

    def run(system):
        handle = system.client.actor(Job, "1").run.start()
        system.settle()
        assert handle.done()
        return handle.result()

    system.start(app)
    return run


@dataclass
class Echo:
    def say(self, text: str) -> str:
        return text


async def fastest():
    tasks = [asyncio.create_task(asyncio.sleep(delay_s, firm)) for firm, delay_s in (("red", 10), ("blue", 20))]
    [winner], [loser] = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
    loser.cancel()
    return winner.result()


def booking_test(system, choose):
    booked = set()

    async def book(ctx):
        firm = await choose(ctx)
        await ctx.once(f"book {firm}", booked.add, firm)
        return firm

    def books_one_taxi(system):
        booked.clear()
        assert {run(system)} == booked

    run = start(system, book)
    return books_one_taxi


@pytest.mark.sampled("programs", every=2)
@pytest.mark.parametrize("is_async", [False, True])
def test_an_unrecorded_race_is_found_only_with_varied_orders(system, is_async):
    test = booking_test(system, lambda ctx: fastest())

    async def async_test(system):
        test(system)

    at_every_crash_point(test)(system)
    varied = at_every_crash_point(orders=1)(async_test if is_async else test)
    with pytest.raises(AssertionError) as raised:
        asyncio.run(varied(system)) if is_async else varied(system)
    [note] = raised.value.__notes__
    assert "crashed the worker after step 'book " in note
    assert "order number 1" in note


@pytest.mark.part("programs")
def test_a_race_within_a_step_passes(system):
    at_every_crash_point(orders=1)(booking_test(system, lambda ctx: ctx.once("choose", fastest)))(system)


async def failing_step(ctx, name):
    with pytest.raises(ValueError, match="invalid literal"):
        await ctx.once(name, int, name)


WORK = {
    "steps": lambda ctx, name: ctx.once(name, str, name),
    "failing steps": failing_step,
    "sleeping steps": lambda ctx, name: ctx.once(name, asyncio.sleep, ord(name)),
    "calls": lambda ctx, name: ctx.actor(Echo, "1").say(name),
    "sleeps": lambda ctx, name: asyncio.sleep(ord(name)),
}


def start_branches(system, **kinds):
    """Start a method that returns the names of its branches, in the order in which they ended."""

    async def body(ctx):
        async def branch(name):
            await WORK[kinds[name]](ctx, name)
            ended.append(name)

        ended = []
        await asyncio.gather(*map(branch, kinds))
        return "".join(ended)

    return start(system, body)


@pytest.mark.part("programs")
@pytest.mark.parametrize("kind", WORK)
def test_a_long_sleep_overtakes_each_kind_of_work_in_some_order(system, kind):
    @at_every_crash_point(orders=10)
    def test(system):
        assert run(system) == "az" or system.crashes

    run = start_branches(system, a=kind, z="sleeps")
    with pytest.raises(AssertionError, match=r"(?s)'za'.*no injected crash.*varied order number"):
        test(system)


@pytest.mark.part("programs")
def test_the_orders_are_repeatable(system):
    @at_every_crash_point(orders=2)
    def collect(twin, found):
        order = run(twin)
        if twin is not system and not twin.crashes:
            found.append(order)

    run = start_branches(system, a="steps", b="sleeps", c="sleeps", d="sleeps", e="sleeps")
    collect(system, first := [])
    collect(system, second := [])
    assert len({*first}) == 2
    assert first == second


@pytest.mark.part("programs")
def test_no_order_adds_a_timeout_or_lets_a_long_sleep_escape_one(system):
    async def limited(*delays_s):
        try:
            async with asyncio.timeout(100):
                for delay_s in delays_s:
                    await asyncio.sleep(delay_s)
        except TimeoutError:
            return "late"
        return "punctual"

    async def body(ctx):
        return " ".join(await asyncio.gather(limited(20, 20, 20), limited(80), limited(200)))

    @at_every_crash_point(orders=6)
    def test(system):
        assert run(system) == "punctual punctual late"

    run = start(system, body)
    test(system)


@pytest.mark.part("programs")
def test_a_hung_thread_times_out_and_an_open_socket_holds_nothing_up(system):
    async def body(ctx):
        ours, theirs = socket.socketpair()
        _, writer = await asyncio.open_connection(sock=ours)
        end = threading.Event()
        try:
            await asyncio.sleep(0.001)
            await asyncio.wait_for(asyncio.to_thread(end.wait), 0.01)
        except TimeoutError:
            return "late"
        finally:
            end.set()
            writer.close()
            theirs.close()

    @at_every_crash_point(orders=1)
    def test(system):
        assert run(system) == "late"

    run = start(system, body)
    test(system)


@pytest.mark.part("programs")
def test_a_varied_run_may_bypass_its_crash(system):
    numbers, crashes = itertools.count(), []

    @at_every_crash_point(orders=1)
    def test(system):
        system.client.actor(Echo, str(max(2, next(numbers)))).say("hello")
        system.settle()
        crashes.append(len(system.crashes))

    start(system, None)
    test(system)
    assert crashes == [0, 1, 1, 0, 0, 0]


@pytest.mark.parametrize("orders", [-1, 1.5, True, "5", None, 10_001])
def test_a_bad_number_of_orders_is_refused(orders):
    with pytest.raises(InvalidRange, match="orders"):
        at_every_crash_point(orders=orders)


def test_a_positional_number_is_refused():
    with pytest.raises(UsageError, match="orders=5"):
        at_every_crash_point(5)
