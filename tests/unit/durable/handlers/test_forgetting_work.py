"""After `forget`, nothing of an actor's calls acts again, or else the command is refused."""

import asyncio
import threading
from dataclasses import dataclass
from datetime import timedelta

import pytest

from bounded_system import system_with
from trilogue import App, Context, TerminalError
from trilogue.client import UsageError

app = App("forgetting-work")
charges = []
has_begun, may_end = threading.Event(), threading.Event()
pytestmark = pytest.mark.real_clock


def block():
    has_begun.set()
    may_end.wait(60)


@app.actor
@dataclass
class Plan:
    async def renew(self, ctx: Context) -> None:
        await ctx.sleep("month", timedelta(days=30))
        await ctx.once("charge", charges.append, "plan")

    def price(self) -> int:
        return 5


@app.actor
@dataclass
class User:
    async def subscribe(self, ctx: Context, how: str) -> None:
        plan = ctx.actor(Plan, "1")
        await plan.price()
        if how == "awaits":
            await plan.renew()
        elif how != "alone":
            handle = await plan.renew.start()
        if how == "fails":
            raise TerminalError("no")
        if how == "stops and forgets":
            await handle.cancel(running=True)
            await asyncio.gather(handle.result(), return_exceptions=True)
        if how.endswith("forgets"):
            ctx.forget()
            return
        await ctx.sleep("trial", timedelta(days=7))
        await ctx.once("charge", charges.append, "user")

    async def work(self, ctx: Context) -> None:
        await ctx.once("work", block)

    def tick(self) -> None:
        charges.append("tick")


@pytest.fixture
def system(bounds):
    for one in (charges, has_begun, may_end):
        one.clear()
    with system_with(bounds, app) as system:
        system.allow_failures()
        yield system
        may_end.set()


@pytest.fixture
def user(system):
    return system.client.actor(User, "ann")


@pytest.mark.parametrize(
    "how", ["awaits", "starts", "fails", pytest.param("long journal", marks=pytest.mark.bounds(journal_inline_entries_max=0))]
)
def test_an_unfinished_child_must_be_stopped_first(system, user, how):
    handle = user.subscribe.start(how)
    system.settle()
    with pytest.raises(UsageError, match=r"(has begun|'Plan/1' would go on).*cancel\(running=True\)"):
        system.client.forget("User/ann")
    assert handle.cancel(running=True)
    system.settle()
    assert system.client.forget("User/ann")
    system.advance(days=60)
    assert charges == []


def test_so_must_a_running_call(system, user):
    user.work.start()
    assert has_begun.wait(60)
    with pytest.raises(UsageError, match="trilogue handlers skip --stop User/ann"):
        system.client.forget("User/ann")


def test_so_must_a_suspended_call(system, user):
    handle = user.subscribe.start("alone")
    system.settle()
    with pytest.raises(UsageError, match="has a call that has begun: stop it"):
        system.client.forget("User/ann")
    assert not handle.done()
    assert handle.cancel(running=True)
    system.settle()
    system.client.forget("User/ann")
    system.advance(days=60)
    assert charges == []


def test_forget_ends_the_schedules(system, user):
    user.tick.schedule(every=timedelta(days=7), name="weekly")()
    system.settle()
    system.client.forget("User/ann")
    system.advance(days=60)
    assert charges == []


def test_an_actor_cannot_forget_itself_while_its_child_runs(system, user):
    user.subscribe.send("forgets")
    system.advance(hours=1)
    [parked] = system.failures
    assert "after ctx.forget(), the started call of renew to 'Plan/1' would go on" in parked.error


def test_it_can_once_it_has_stopped_the_child(system, user):
    user.subscribe("stops and forgets")
    system.advance(days=60)
    assert charges == []
