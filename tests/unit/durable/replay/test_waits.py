"""Sleeps and signals, in a test system."""

import asyncio
from dataclasses import dataclass, field
from datetime import UTC, date, datetime, timedelta, timezone
from decimal import Decimal

import pytest

from trilogue import RetryPolicy, retried, signal_queue
from trilogue.client import InvalidArguments, InvalidRange, MessageTooLarge, Overloaded, UsageError
from trilogue.cluster import App, Context, read_only
from trilogue.testing import TestSystem

pytestmark = pytest.mark.real_clock

app = App("waits")
ran: list[str] = []


@dataclass
class Verdict:
    amount: Decimal
    note: str = ""


async def note(text: str) -> str:
    ran.append(text)
    return text


async def nap(ctx: Context) -> None:
    await ctx.sleep("inner", 1)


@app.actor
@dataclass
class Order:
    log: list[str] = field(default_factory=list)

    async def refund(self, ctx: Context) -> str:
        began = ctx.now
        await ctx.once("ask", note, "ask")
        try:
            if not await ctx.receive("approval", bool, timeout=timedelta(days=3)):
                return f"refused after {(ctx.now - began).days}"
            await ctx.sleep("cooling off", timedelta(days=1))
        except asyncio.CancelledError:
            ran.append("cancelled")
            raise
        finally:
            await ctx.once("close", note, "close")
        self.log.append("paid")
        return await ctx.once("pay", note, f"paid after {(ctx.now - began).days}")

    @signal_queue("number")
    async def collect(self, ctx: Context, timeout_s: float) -> list[int]:
        found = []
        while (number := await ctx.receive("number", int, timeout=timeout_s)) is not None:
            found.append(number)
        return found

    @signal_queue("other")
    async def judge(self, ctx: Context) -> Verdict:
        return await ctx.receive("verdict", Verdict)

    @signal_queue("a", "b")
    async def either(self, ctx: Context) -> list[str]:
        found = []
        while len(found) < 3:
            tasks = [asyncio.ensure_future(ctx.receive(name, str)) for name in ("a", "b")]
            done, pending = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
            for task in pending:
                task.cancel()
            found += [task.result() for task in tasks if task in done]
            await ctx.once(f"round {len(found)}", note, found[-1])
        return found

    async def poll(self, ctx: Context, times: int) -> None:
        began = ctx.now
        for _ in range(times):
            await ctx.sleep("poll", 3600)
            self.log.append(str(ctx.now - began))

    @retried(RetryPolicy(attempts=1))
    async def remind(self, ctx: Context, at: date | datetime) -> datetime:
        await ctx.actor(Order, "child").poll(4)
        await ctx.sleep("reminder", at)
        return ctx.now

    async def in_step(self, ctx: Context) -> None:
        await ctx.once("outer", nap, ctx)

    def add(self, text: str) -> None:
        self.log.append(text)

    @read_only
    def entries(self) -> list[str]:
        return self.log


@pytest.fixture
def system():
    ran.clear()
    with TestSystem(app) as system:
        yield system


def test_an_approved_call_sleeps_and_runs_each_step_once(system):
    handle = system.client.actor(Order, "1").refund.start()
    system.advance(days=2)
    assert ran == ["ask"]
    assert handle.signal("approval", True)
    system.advance(hours=23)
    assert not handle.done()
    system.advance(hours=1)
    assert handle.result() == "paid after 3"
    assert ran == ["ask", "close", "paid after 3"]


@pytest.mark.parametrize(("due_h", "woken_h"), [(10, 10), (2, 4), (-1_000_000, 4)])
def test_a_sleep_ends_on_its_date_however_long_the_call_has_run_or_at_once_if_that_is_past(system, due_h, woken_h):
    began = system.now
    at = (began + timedelta(hours=due_h)).astimezone(timezone(timedelta(hours=-7)))
    handle = system.client.actor(Order, "1").remind.start(at)
    system.advance(hours=5)
    system.crash()
    system.advance(hours=20)
    assert handle.result() - began == pytest.approx(timedelta(hours=woken_h), abs=timedelta(seconds=1))


@pytest.mark.parametrize(
    ("at", "advice"),
    [(datetime(2030, 1, 1), "time zone"), (date(2030, 1, 1), "time zone"), (datetime(9999, 1, 1, tzinfo=UTC), "100 years")],
)
def test_a_sleep_refuses_a_date_that_is_ambiguous_or_too_far_away(system, at, advice):
    handle = system.client.actor(Order, "1").remind.start(at)
    system.advance(hours=4)
    with pytest.raises(InvalidRange, match=advice):
        handle.result()


def test_a_timeout_returns_none_and_a_later_signal_is_refused(system):
    handle = system.client.actor(Order, "1").refund.start()
    system.advance(days=3)
    assert handle.result() == "refused after 3"
    assert not handle.signal("approval", True)


def test_early_signals_are_kept_in_order_and_a_key_counts_once(system):
    order = system.client.actor(Order, "1")
    order.poll.send(1)
    handle = order.collect.start(0)
    for number, key in (1, None), (1, None), (2, "k"), (2, "k"), (3, None):
        assert handle.signal("number", number, key=key)
    system.advance(hours=1)
    assert handle.result() == [1, 1, 2, 3]
    assert handle.signal("number", 2, key="k")


def test_a_received_signal_is_not_received_again_after_a_repetition(system):
    handle = system.client.actor(Order, "1").collect.start(60)
    for _ in range(3):
        assert handle.signal("number", 7, key="k")
        system.settle()
    system.advance(minutes=1)
    assert handle.result() == [7]


@pytest.mark.filterwarnings("ignore:.*never got the signal")
def test_a_value_of_the_wrong_type_is_refused_and_the_wait_continues(system):
    handle = system.client.actor(Order, "1").judge.start()
    system.settle()
    with pytest.raises(InvalidArguments, match="refused the signal 'verdict'"):
        handle.signal("verdict", "yes")
    assert handle.signal("verdict", Verdict(Decimal("1.50")))
    assert handle.result() == Verdict(Decimal("1.50"))


def test_a_cancelled_wait_leaves_its_signal_to_the_next(system):
    order = system.client.actor(Order, "1")
    order.poll.send(1)
    handle = order.either.start()
    handle.signal("a", "a1")
    handle.signal("b", "b1")
    system.advance(hours=1)
    handle.signal("b", "b2")
    assert sorted(handle.result()) == ["a1", "b1", "b2"]
    assert len(ran) == len({*ran})


def test_later_calls_and_schedules_wait_for_a_sleeping_call(system):
    order = system.client.actor(Order, "1")
    order.add.schedule(after=60)("scheduled")
    order.poll.send(2)
    order.add.send("next")
    system.advance(minutes=90)
    assert order.entries() == []
    system.advance(minutes=30)
    assert order.entries() == ["1:00:00", "2:00:00", "next", "scheduled"]


def test_a_scheduled_call_can_sleep(system):
    order = system.client.actor(Order, "1")
    order.poll.schedule(after=60)(2)
    system.advance(hours=3)
    assert order.entries() == ["1:00:00", "2:00:00"]


def test_a_sleeping_call_outlives_its_message(system):
    handle = system.client.actor(Order, "1").poll.start(2)
    system.advance(minutes=1)
    system.client.trim("Order/1", before=2)
    system.advance(hours=2)
    assert handle.result() is None
    assert system.client.actor(Order, "1").entries() == ["1:00:00", "2:00:00"]


def test_the_signals_that_wait_are_bounded(system):
    handle = system.client.actor(Order, "1").judge.start()
    with pytest.raises(MessageTooLarge, match="65,536"):
        handle.signal("other", "x" * 70_000)
    for _ in range(2):
        assert handle.signal("other", "x" * 60_000)
    with pytest.raises(Overloaded):
        handle.signal("other", "x" * 60_000)
    assert handle.signal("verdict", Verdict(Decimal(1)))
    assert handle.result() == Verdict(Decimal(1))


def test_mistakes_are_named(system):
    order = system.client.actor(Order, "1")
    with pytest.raises(UsageError, match="sleep in a step"):
        order.in_step()
    with pytest.raises(UsageError, match="has no call 9"):
        order.judge.handle(9).signal("verdict")
    with pytest.raises(UsageError, match="not a valid signal name"):
        order.in_step.handle(1).signal("")
