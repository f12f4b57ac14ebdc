"""A signal's name stands for one question, unless the method has a queue for it."""

import asyncio
from dataclasses import dataclass
from datetime import timedelta

import pytest

from trilogue import App, Context, RetryPolicy, retried, signal_queue
from trilogue.client import UsageError
from trilogue.testing import TestSystem

pytestmark = pytest.mark.real_clock

DAY = timedelta(days=1)
app = App("payouts")
paid = []
bugs = []


@app.actor
@dataclass
class Plan:
    async def pause(self, ctx: Context) -> None:
        await ctx.sleep("pause", DAY)

    @signal_queue("note *")
    @retried(RetryPolicy(attempts=1))
    async def ask(self, ctx: Context, names: list[str]) -> list[str | None]:
        answers = [await ctx.receive(name, str, timeout=DAY) for name in names]
        if bugs:
            raise KeyError(bugs.pop())
        await ctx.sleep("rest", 30 * DAY)
        return answers

    async def twice(self, ctx: Context, first_ends: str) -> None:
        first = asyncio.ensure_future(ctx.receive("approve", bool, timeout=DAY))
        if first_ends in ("cancelled", "later"):
            await ctx.sleep("patience", 3600)
            if first_ends == "cancelled":
                first.cancel()
        else:
            await first
        try:
            await ctx.receive("approve", bool)
        except UsageError:
            await ctx.once("pay", paid.append, "anyway")

    async def delegate(self, ctx: Context) -> list[bool]:
        child = await ctx.actor(Plan, "child").ask.start(["a", "note 1", "note 1"])
        return [await child.signal(name, f"{name}/{turn}") for turn in (1, 2) for name in ("a", "note 1")]


@pytest.fixture
def system():
    paid.clear()
    bugs.clear()
    with TestSystem(app) as system:
        yield system


@pytest.fixture
def plan(system):
    return system.client.actor(Plan, "1")


@pytest.mark.parametrize("first_ends", ["answered", "timed out", "cancelled", "later"])
def test_a_second_wait_for_a_name_is_a_mistake_that_the_method_cannot_catch(system, plan, first_ends):
    system.allow_failures()
    plan.twice.send(first_ends)
    if first_ends == "answered":
        assert plan.twice.handle().signal("approve")
    system.advance(days=2)
    assert "the signal name 'approve' was already used" in system.failures[0].error
    assert paid == []


@pytest.mark.parametrize("moment", ["before the call", "before the wait", "without a worker", "after the wait"])
def test_a_second_signal_is_refused(system, plan, moment):
    if moment == "before the call":
        plan.pause.send()
    handle = plan.ask.start(["other", "a"] if moment == "before the wait" else ["a"])
    system.settle()
    if moment == "without a worker":
        system.stop(app)
    assert handle.signal("a", "first")
    system.settle()
    assert not handle.signal("a", "second")
    if moment == "without a worker":
        system.start(app)
    system.advance(days=40)
    assert handle.result()[-1] == "first"


def test_an_answer_after_the_timeout_is_refused(system, plan):
    handle = plan.ask.start(["a", "b"])
    system.advance(hours=25)
    assert [handle.signal("a", "late"), handle.signal("b", "in time")] == [False, True]
    system.advance(days=40)
    assert handle.result() == [None, "in time"]


def test_a_repeat_with_the_same_key_is_the_same_signal(system, plan):
    handle = plan.ask.start(["a"])
    for _ in range(2):
        assert [handle.signal("a", "yes", key="click"), handle.signal("a", "yes", key="other")] == [True, False]
        system.settle()


def test_each_call_has_its_own_questions(system, plan):
    handles = [plan.ask.start(["a"]) for _ in range(2)]
    assert [handle.signal("a", str(handle.seq)) for handle in handles] == [True, True]
    system.advance(days=70)
    assert [handle.result() for handle in handles] == [["1"], ["2"]]


@pytest.mark.part("programs")
def test_a_call_remembers_all_its_answered_questions(system, plan):
    system.replays = False
    names = [f"instalment {number}" for number in range(150)]  # The journal moves to a log.
    handle = plan.ask.start(names)
    assert all(handle.signal(name, "yes") for name in names)
    system.settle()
    assert not any(handle.signal(name, "again") for name in names[::37])


def test_a_queue_takes_all_its_signals_in_order_even_before_its_call_begins(system, plan):
    plan.pause.send()
    handle = plan.ask.start(["note 1"] * 3)
    assert all(handle.signal("note 1", text) for text in "aab")
    system.advance(days=40)
    assert handle.result() == [*"aab"]


def test_a_parent_s_second_signal_is_refused_too(system, plan):
    assert plan.delegate() == [True, True, False, True]
    child = system.client.actor(Plan, "child").ask.handle()
    system.advance(days=40)
    assert child.result() == ["a/1", "note 1/1", "note 1/2"]


@pytest.mark.parametrize("afresh", [False, True])
def test_a_resumed_call_keeps_its_answers_unless_it_starts_afresh(system, plan, afresh):
    system.allow_failures()
    system.replays = False
    bugs.append("once")
    handle = plan.ask.start(["a"])
    assert handle.signal("a", "first")
    system.settle()
    resumed = handle.resume(afresh=afresh)
    system.settle()
    assert handle.signal("a", "second") is afresh
    system.advance(days=40)
    assert resumed.result() == ["second" if afresh else "first"]


@pytest.mark.parametrize("names", [(), (print,), ("",)])
def test_a_queue_needs_its_names(names):
    with pytest.raises(UsageError, match=r"names of signals|not a valid signal name"):
        signal_queue(*names)
