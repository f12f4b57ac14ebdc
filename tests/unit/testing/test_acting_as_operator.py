"""A test retries and skips what holds up a session, as an operator does."""

import asyncio
from dataclasses import dataclass

import pytest

from trilogue import App, Context, RetryPolicy
from trilogue.client import InvalidSession, UsageError

pytestmark = pytest.mark.real_clock

app = App("shop")
bugs: set[str] = set()
effects: list[tuple[str, str]] = []


def serve(verb, key):
    if verb in bugs:
        raise ConnectionError(verb)
    effects.append((verb, key))


@app.actor(retry=RetryPolicy(attempts=2, first_delay_s=600))
@dataclass
class Order:
    shipped: int = 0

    async def ship(self, ctx: Context, refunds: bool = False) -> None:
        await ctx.once("charge", serve, "charge", ctx.key)
        try:
            if "bug" in bugs:
                raise KeyError("parcel")
        except KeyError:
            if refunds:
                await ctx.once("refund", serve, "refund", ctx.key)
            raise
        await ctx.once("ship", serve, "ship", ctx.key, retry=RetryPolicy(first_delay_s=3_600))
        self.shipped += 1

    async def wait(self, ctx: Context) -> None:
        await ctx.receive("go")

    def count(self) -> int:
        return self.shipped


@pytest.fixture
def system(trilogue_system):
    bugs.clear()
    effects.clear()
    trilogue_system.allow_failures()
    trilogue_system.start(app)
    return trilogue_system


def held_up(system, bug, after_s, refunds=False):
    """Return an order whose call has met this bug, which is now fixed."""
    bugs.add(bug)
    order = system.client.actor(Order, "1")
    order.ship.send(refunds)
    system.advance(after_s)
    bugs.clear()
    return order


OBSTACLES = pytest.mark.parametrize(
    ("bug", "after_s"), [("bug", 600), ("bug", 0), ("ship", 1)], ids=["parked", "retrying", "failing step"]
)


@OBSTACLES
def test_a_retry_finishes_the_call_at_once(system, bug, after_s):
    order, now = held_up(system, bug, after_s), system.now
    system.retry("Order/1")
    system.settle()
    assert [verb for verb, _ in effects] == ["charge", "ship"]
    assert (order.count(), system.failures, system.now) == (1, [], now)


@OBSTACLES
def test_a_skipped_call_frees_its_actor_and_can_be_resumed(system, bug, after_s):
    order = held_up(system, bug, after_s)
    system.skip("Order/1")
    system.settle()
    assert (order.count(), system.failures) == (0, [])
    app.resume(system.client, app.calls(system.client, status="failed"))
    assert order.count() == 1


def test_a_suspended_call_can_be_skipped(system):
    order = system.client.actor(Order, "1")
    order.wait.send()
    system.settle()
    system.skip("Order/1")
    assert order.count() == 0


@pytest.mark.parametrize(("choice", "later", "keys"), [("anyway", ["ship"], 1), ("afresh", ["charge", "ship"], 2)])
def test_a_call_that_has_refunded_goes_on_only_with_a_choice(system, choice, later, keys):
    order = held_up(system, "bug", 600, refunds=True)
    system.retry("Order/1")
    system.settle()
    assert [one.is_parked for one in system.failures] == [True]
    system.retry("Order/1", **{choice: True})
    assert order.count() == 1
    assert ([verb for verb, _ in effects], len({key for _, key in effects})) == (["charge", "refund", *later], keys)


def test_an_order_needs_no_worker_and_may_come_from_an_async_test(system):
    async def main():
        system.stop(app)
        system.retry("Order/1")
        system.start(app)
        await system.settle_async()

    order = held_up(system, "bug", 600)
    asyncio.run(main())
    assert (system.failures, order.count()) == ([], 1)


@pytest.mark.parametrize("order", ["retry", "skip"])
def test_an_order_that_can_change_nothing_raises(system, order):
    give = getattr(system, order)
    system.client.actor(Order, "idle").count()
    for session, text in {"Order/idle": f"nothing to {order}", "Order/new": "no message", "Cart/1": "no app"}.items():
        with pytest.raises(UsageError, match=text):
            give(session)
    with pytest.raises(InvalidSession):
        give(system.client.actor(Order, "idle"))


def test_both_choices_at_once_are_refused(system):
    held_up(system, "bug", 600)
    with pytest.raises(UsageError, match="choose one"):
        system.retry("Order/1", anyway=True, afresh=True)
