"""Stopping a running call, in a test system."""

import asyncio
import threading
from dataclasses import dataclass, field

import pytest

from trilogue.client import CallFailed
from trilogue.cluster import App, Context, RetryPolicy, read_only
from trilogue.testing import TestSystem

pytestmark = pytest.mark.real_clock

app = App("stops")
ran: list[str] = []
has_begun = threading.Event()


async def note(text: str) -> str:
    ran.append(text)
    return text


async def hang() -> None:
    ran.append("hang")
    has_begun.set()
    await asyncio.Event().wait()


async def turns(count: int) -> None:
    """Wait for some iterations of the event loop, without a timer. With -1, wait forever."""
    loop = asyncio.get_running_loop()
    future = loop.create_future()

    def turn(left: int) -> None:
        if left:
            loop.call_soon(turn, left - 1)
        elif not future.done():
            future.set_result(None)

    if count < 0:
        has_begun.set()
    else:
        turn(count)
    await future


@app.actor
@dataclass
class Trip:
    log: list[str] = field(default_factory=list)

    async def book(self, ctx: Context, how: str) -> str:
        self.log.append("booking")
        await ctx.once("hotel", note, f"hotel {ctx.id}")
        try:
            if how == "sleep":
                await ctx.sleep("wait", 3600)
            elif how == "step":
                await ctx.once("hang", hang)
            elif how == "plain":
                await hang()
            elif how == "children":
                await asyncio.gather(*(ctx.actor(Trip, child).book("sleep") for child in ("a", "a", "b")))
            else:
                has_begun.set()
                for number in range(50_000):
                    await ctx.once(f"spin {number}", int)
            await ctx.once("flight", note, "flight")
        except asyncio.CancelledError:
            await ctx.once("undo", note, f"undo {ctx.id}")
            await ctx.once("tell", note, f"tell {ctx.id}")
            raise
        return "booked"

    async def draft(self, ctx: Context) -> str:
        try:
            await ctx.receive("never")
        except asyncio.CancelledError:
            self.log.append("kept")
            await ctx.sleep("grace", 60)
        return "partial"

    async def fetch(self, ctx: Context) -> None:
        """Make unrecorded requests. In a replay, the second is brief, or is not made."""
        is_replay = has_begun.is_set()
        await ctx.once("hotel", note, "hotel")
        try:
            await turns(50)
            if not (is_replay and ctx.id == "cached"):
                await turns(50 if is_replay else -1)
        except asyncio.CancelledError:
            await ctx.once("undo", note, "undo")
            await ctx.once("tell", note, "tell")
            raise
        self.log.append("booked")

    async def delegate(self, ctx: Context) -> None:
        ctx.actor(Trip, "a").book.options(on_error=Trip.add).send("sleep")

    def add(self, text: str) -> None:
        self.log.append(text)

    @read_only
    def entries(self) -> list[str]:
        return self.log


@app.actor(retry=RetryPolicy(first_delay_s=3600))
@dataclass
class Failing:
    async def work(self, ctx: Context) -> None:
        try:
            await ctx.once("fail", int, "x")
        except asyncio.CancelledError:
            await ctx.once("undo", note, "undo")
            raise

    async def crash(self, ctx: Context) -> None:
        await ctx.once("hotel", note, "hotel")
        raise ValueError("a bug")


@pytest.fixture
def system():
    ran.clear()
    has_begun.clear()
    with TestSystem(app) as system:
        yield system


def assert_stopped(handle):
    with pytest.raises(CallFailed, match="stopped") as caught:
        handle.result()
    assert caught.value.type_name == "CallCancelled"


@pytest.mark.sampled("programs")
@pytest.mark.parametrize("crash_at", [None, "undo", "tell"])
@pytest.mark.parametrize("how", ["sleep", "step", "plain", "spin"])
def test_a_stopped_call_compensates_once_and_never_continues(system, how, crash_at):
    trip = system.client.actor(Trip, "1")
    handle = trip.book.start(how)
    if how == "sleep":
        system.settle()
    else:
        assert has_begun.wait(60)
    if crash_at:
        system.crash("before_step", session="Trip/1", name=crash_at)
    assert not handle.cancel()
    assert handle.cancel(running=True)
    assert_stopped(handle)
    assert [one for one in ran if one != "hang"] == ["hotel 1", "undo 1", "tell 1"]
    runs = 2 + bool(crash_at)  # The test system replays the call before it ends.
    assert ran.count("hang") == {"step": 1, "plain": runs}.get(how, 0)
    assert trip.entries() == []
    assert handle.cancel(running=True)


@pytest.mark.parametrize("crashes", [False, True])
def test_awaited_calls_are_stopped_or_cancelled(system, crashes):
    handle = system.client.actor(Trip, "1").book.start("children")
    system.settle()
    if crashes:
        system.crash("before_step", session="Trip/1", name="undo")
    assert handle.cancel(running=True)
    assert_stopped(handle)
    system.advance(hours=3)
    assert sorted(ran) == sorted(f"{step} {id}" for step in ("hotel", "undo", "tell") for id in "1ab")


def test_a_method_may_catch_its_stop_and_return(system):
    trip = system.client.actor(Trip, "1")
    handle = trip.draft.start()
    system.settle()
    assert handle.cancel(running=True)
    assert not handle.cancel(running=True)
    system.advance(minutes=1)
    assert handle.result() == "partial"
    assert trip.entries() == ["kept"]


def test_a_call_that_has_ended_is_not_stopped(system):
    handle = system.client.actor(Trip, "1").add.start("done")
    handle.result()
    assert not handle.cancel(running=True)


def test_a_stopped_one_way_call_reports_to_on_error_and_parks_nothing(system):
    system.client.actor(Trip, "1").delegate()
    system.settle()
    assert system.client.actor(Trip, "a").book.handle(1).cancel(running=True)
    system.settle()
    [error] = system.client.actor(Trip, "1").entries()
    assert "stopped" in error
    assert system.failures == []


def test_a_call_that_waits_for_its_retry_is_stopped_at_once(system):
    system.allow_failures()
    failing = system.client.actor(Failing, "1")
    handle = failing.work.handle(failing.work.send().seq)
    system.settle()
    assert len(system.failures) == 1
    assert handle.cancel(running=True)
    assert_stopped(handle)
    assert ran == ["undo"]
    assert system.failures == []


def test_a_call_that_keeps_failing_before_it_can_get_its_stop_ends_as_stopped(system):
    system.allow_failures()
    failing = system.client.actor(Failing, "1")
    handle = failing.crash.handle(failing.crash.send().seq)
    system.settle()
    assert handle.cancel(running=True)
    system.settle()
    assert system.failures == []
    assert_stopped(handle)


@pytest.mark.parametrize(("id", "steps"), [("brief", ["undo", "tell"]), ("cached", ["undo"])])
def test_a_replay_that_hurries_past_the_place_of_its_stop_never_succeeds(system, id, steps):
    trip = system.client.actor(Trip, id)
    handle = trip.fetch.start()
    assert has_begun.wait(60)
    system.crash("before_step", name="tell")
    assert handle.cancel(running=True)
    if id == "cached":
        system.allow_failures()
        system.settle()
        [parked] = system.failures
        system.retry(parked.session, anyway=True)
    assert_stopped(handle)
    assert ran == ["hotel", *steps]
    assert trip.entries() == []
