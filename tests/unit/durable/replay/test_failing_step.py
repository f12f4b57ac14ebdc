"""The delays of a step's retries pass on a test system's virtual clock."""

import asyncio
from dataclasses import dataclass
from datetime import timedelta

import pytest

from trilogue import App, Context, RetryPolicy
from trilogue.testing import NotSettled, TestSystem, at_every_crash_point

pytestmark = pytest.mark.real_clock

HOURLY = RetryPolicy(attempts=None, first_delay_s=3_600, jitter=0)


def shop(book, policy=HOURLY, **options):
    app = App("shop")

    @app.actor(**options)
    @dataclass
    class Order:
        async def ship(self, ctx: Context) -> str:
            return await ctx.once("book", book, ctx.id, retry=policy)

        async def place(self, ctx: Context) -> str:
            return await ctx.actor(Order, "child").ship()

    return app, Order


class Carrier:
    """Is down for the first `outage_s` on the clock of `system`, and records when it is asked."""

    def __init__(self, system, outage_s):
        self.system, self.began, self.outage_s, self.asked_s = system, system.now, outage_s, []

    def book(self, id):
        self.asked_s.append((self.system.now - self.began).total_seconds())
        if self.asked_s[-1] < self.outage_s:
            raise ConnectionError("the carrier is down")
        return id


@pytest.mark.parametrize("method", ["ship", "place"])
def test_each_run_begins_at_its_time_and_none_during_settle(trilogue_system, method):
    system, carrier = trilogue_system, Carrier(trilogue_system, 400)
    app, Order = shop(carrier.book, RetryPolicy(first_delay_s=60, max_delay_s=600, jitter=0))
    system.start(app)
    handle = getattr(system.client.actor(Order, "child" if method == "ship" else "parent"), method).start()
    system.settle()
    assert carrier.asked_s == [0]
    system.advance(419)
    assert (carrier.asked_s, handle.done()) == ([0, 60, 180], False)
    system.advance(1)
    assert (carrier.asked_s, handle.result()) == ([0, 60, 180, 420], "child")


def test_an_outage_of_days_is_listed_while_it_lasts(trilogue_system):
    system = trilogue_system
    app, Order = shop(Carrier(system, 3 * 86_400).book)
    system.start(app)
    handle = system.client.actor(Order, "1").ship.start()
    for hours in (0, 48):
        system.advance(hours=hours)
        [call] = app.calls(system.client, status="failing")
        assert call.due == system.now + timedelta(hours=1)
    system.advance(days=1)
    assert (handle.result(), app.calls(system.client)) == ("1", [])


@pytest.mark.parametrize("lend_permits", [None, True, False])
def test_calls_that_wait_for_the_permit_of_a_failing_one_have_settled(trilogue_system, lend_permits):
    system = trilogue_system
    app, Order = shop(Carrier(system, 1).book, concurrency=1, lend_permits=lend_permits)
    system.start(app)
    handles = [system.client.actor(Order, id).ship.start() for id in "abc"]
    system.settle()
    assert not any(handle.done() for handle in handles)
    system.advance(hours=1)
    assert all(handle.done() for handle in handles)


def test_a_stop_does_not_wait_for_the_delay(trilogue_system):
    system = trilogue_system
    app, Order = shop(Carrier(system, 1).book)
    system.start(app)
    handle = system.client.actor(Order, "1").ship.start()
    system.settle()
    assert handle.cancel(running=True)
    system.settle()
    assert handle.done()


def test_a_delay_of_less_than_a_second_takes_no_time(trilogue_system):
    system, carrier = trilogue_system, Carrier(trilogue_system, 1)
    app, Order = shop(carrier.book, RetryPolicy(attempts=30, first_delay_s=0.9, backoff=1))
    system.start(app)
    handle = system.client.actor(Order, "1").ship.start()
    system.settle()
    assert (carrier.asked_s, handle.done()) == (30 * [0], True)


@pytest.mark.part("programs")
@at_every_crash_point(orders=1)
def test_the_delay_passes_at_every_crash_point_and_in_every_order(trilogue_system):
    system = trilogue_system
    app, Order = shop(Carrier(system, 5_000).book)
    system.start(app)
    handle = system.client.actor(Order, "1").ship.start()
    system.advance(hours=1)
    assert not handle.done()
    system.advance(hours=1)
    assert handle.done()


@pytest.mark.part("programs")
def test_a_failing_step_that_keeps_the_system_from_settling_is_named():
    runs = []

    async def book(id):
        runs.append(id)
        if len(runs) > 20:
            await asyncio.Event().wait()
        raise ConnectionError("the token has expired")

    app, Order = shop(book)
    with TestSystem(app, timeout_s=3) as system:
        system.client.actor(Order, "1").ship.start()
        with pytest.raises(NotSettled, match=r"step 'book' has failed 20 time\(s\): ConnectionError: the token"):
            system.advance(days=1)
