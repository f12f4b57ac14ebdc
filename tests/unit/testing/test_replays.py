"""A test system replays calls, so that what differs between attempts fails a test that has neither a crash nor a wait."""

import asyncio
import random
import time
from dataclasses import dataclass, field
from itertools import count
from uuid import uuid4

import pytest

from trilogue import App, Context, DurableList, TerminalError
from trilogue.client import InvalidRange
from trilogue.testing import HandlerFailed, TestSystem

pytestmark = pytest.mark.real_clock

app = App("replays")
effects, bodies, reads = [], [], count()
SLIPS = {"clock": time.time_ns, "id": uuid4, "random": random.Random(1).random, "read": lambda: next(reads)}


def charge(what):
    effects.append(what)
    return what


@app.actor
@dataclass
class Bank:
    def pay(self, what: str) -> None:
        bodies.append("pay")
        effects.append(what)


@app.actor
@dataclass
class Shop:
    number: str = ""
    log: DurableList[int] = field(default_factory=DurableList)

    async def order(self, ctx: Context, slip: str, use: str, ending: str = "") -> str:
        bodies.append("order")
        number = str(SLIPS[slip]() if slip else ctx.uuid())
        if use == "argument":
            await ctx.once("charge", charge, number)
        elif use == "closure":
            await ctx.once("charge", lambda: charge(number))
        elif use == "name":
            await ctx.once(f"charge {number}", charge, "")
        elif use == "state":
            self.number = number
            await ctx.once("charge", self._charge)
        else:
            await ctx.actor(Bank, "1").pay(number)
        if ending == "wait":
            await ctx.receive("go")
        elif ending == "refuse":
            raise TerminalError("declined")
        return "done"

    def _charge(self):
        return charge(self.number)

    async def many(self, ctx: Context, slip: str) -> None:
        self.log.extend(range(10_000))
        for k in range(300):  # The journal moves to a log.
            await ctx.once(f"step {k}", charge, k)
        await ctx.once("last", charge, str(SLIPS[slip]()) if slip else "")

    async def slow(self, ctx: Context) -> None:
        await ctx.once("first", charge, 1)
        await asyncio.sleep(3_600)
        await ctx.once("second", charge, 2)
        await asyncio.sleep(3_600)

    async def stamp(self) -> None:
        bodies.append("stamp")
        self.number = str(uuid4())


@app.on("feed/*")
async def feed(event, ctx):
    await ctx.once("charge", charge, time.time_ns())


@pytest.fixture
def system():
    effects.clear()
    bodies.clear()
    with TestSystem(app) as system:
        yield system


USES = ("argument", "closure", "name", "state", "child")


@pytest.mark.parametrize(("slip", "use"), [*zip(SLIPS, USES, strict=False), ("id", "argument"), ("clock", "child")])
def test_a_slip_fails_the_call_for_which_the_test_waits(system, slip, use):
    with pytest.raises(HandlerFailed, match=r"(?s)'Shop/1' that is not deterministic.*Recorded: .*Now: .*inside a step"):
        system.client.actor(Shop, "1").order(slip, use)
    assert len(effects) == 1


def test_the_error_shows_both_values(system):
    with pytest.raises(HandlerFailed) as raised:
        system.client.actor(Shop, "1").order("read", "argument")
    assert f"what='{effects[0]}'" in str(raised.value)
    assert f"what='{int(effects[0]) + 1}'" in str(raised.value)


@pytest.mark.parametrize("ending", ["", "wait", "refuse"])
def test_a_slip_of_a_started_call_fails_settle(system, ending):
    system.client.actor(Shop, "1").order.start("id", "argument", ending)
    with pytest.raises(HandlerFailed, match="step 'charge'"):
        system.settle()


def test_a_slip_of_a_handler_fails_the_end_of_the_test():
    with pytest.raises(HandlerFailed, match="'feed/1' that is not deterministic"), TestSystem(app) as system:
        system.client.send("feed/1", b"")


@pytest.mark.part("programs")
def test_a_long_journal_is_replayed(system):
    system.client.actor(Shop, "1").many("")
    with pytest.raises(HandlerFailed, match="step 'last'"):
        system.client.actor(Shop, "1").many("id")
    assert len(effects) == 602


@pytest.mark.parametrize("use", USES)
def test_a_deterministic_call_runs_twice_and_acts_once(system, use):
    assert system.client.actor(Shop, "1").order("", use) == "done"
    system.settle()
    assert (len(effects), bodies.count("order"), bodies.count("pay")) == (1, 2, use == "child")


def test_a_call_without_a_journal_runs_once(system):
    system.client.actor(Shop, "1").stamp()
    assert bodies == ["stamp"]


def test_a_replay_does_not_wait_for_sleeps(system):
    handle = system.client.actor(Shop, "1").slow.start()
    began_s = time.monotonic()
    system.settle()
    assert (handle.done(), effects, time.monotonic() - began_s < 4) == (True, [1, 2], True)


def test_allowed_differences_are_listed_and_change_nothing(system):
    system.allow_failures()
    assert system.client.actor(Shop, "1").order("id", "argument") == "done"
    system.settle()
    assert [(one.session, one.attempts, one.is_parked) for one in system.failures] == [("Shop/1", 0, False)]
    system.skip("Shop/1")
    assert system.failures == []


@pytest.mark.part("programs")
def test_a_difference_that_the_test_has_accepted_is_no_failure(system):
    system.allow_failures()
    handle = system.client.actor(Shop, "1").order.start("id", "argument", "wait")
    system.settle()
    handle.signal("go")
    system.settle()
    assert [one.is_parked for one in system.failures] == [True]
    system.retry("Shop/1", anyway=True)
    system.settle()
    assert (system.failures, handle.result(), len(effects)) == ([], "done", 1)


def test_replays_can_be_turned_off(system):
    system.replays = False
    system.client.actor(Shop, "1").order("id", "argument")
    with TestSystem(app, replays=False) as other:
        other.client.actor(Shop, "1").order("id", "argument")
    assert bodies == ["order", "order"]
    with pytest.raises(InvalidRange, match="replays='no'"):
        TestSystem(replays="no")
