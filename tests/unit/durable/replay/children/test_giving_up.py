"""A child that its parent gives up is stopped, and has ended before the parent goes on."""

import asyncio
import contextlib
import threading
from dataclasses import dataclass

import pytest

from bounded_system import system_with
from trilogue import App, CallFailed, Context, RetryPolicy, TerminalError, retried
from trilogue.durable.workers.calls.step_work import StepWork

app = App("giving-up")
effects, outages = [], []
pytestmark = pytest.mark.real_clock
has_begun, may_end = threading.Event(), threading.Event()


async def note(text):
    effects.append(text)


async def flaky():
    if outages:
        raise outages.pop()


def slow_charge():
    has_begun.set()
    may_end.wait(60)
    effects.append("charge")
    return "receipt"


@app.actor
@dataclass
class Service:
    async def be_busy(self, ctx: Context, seconds: int) -> None:
        await ctx.sleep("busy", seconds)

    async def reserve(self, ctx: Context, insists: bool = False) -> str:
        try:
            await ctx.once("reserve", note, f"reserve {ctx.id}")
            await ctx.sleep("confirm", 3600)
        except asyncio.CancelledError:
            await ctx.sleep("notice", 60)
            if insists:
                return "reserved"
            await ctx.once("release", note, f"release {ctx.id}")
            raise
        return "confirmed"

    async def fail(self, ctx: Context, is_refusal: bool) -> None:
        await ctx.sleep("look", 5)
        if is_refusal:
            raise TerminalError("sold out")
        await flaky()


async def give_up(ctx, how, work):
    """Give up the work after some seconds, in one of the ways that asyncio has."""
    failure = ctx.actor(Service, "car").fail
    if how == "wait_for":
        await asyncio.wait_for(work(), 10)
    elif how == "shield":
        await asyncio.wait_for(asyncio.shield(work()), 10)
    elif how == "timeout":
        async with asyncio.timeout(10):
            await work()
    elif how in ("cancel", "cancel and await"):
        task = asyncio.create_task(work())
        await ctx.sleep("patience", 10)
        task.cancel()
        if how == "cancel and await":
            await asyncio.wait([task])
    elif how.startswith("gather"):
        await asyncio.gather(work(), failure(how == "gather refusal"))
    else:

        async def fail():
            await failure(how == "group refusal")

        async with asyncio.TaskGroup() as group:
            group.create_task(work())
            group.create_task(fail())


WAYS = ["wait_for", "timeout", "cancel", "cancel and await", "gather refusal", "gather error", "group refusal", "group error"]


@app.actor
@dataclass
class Trip:
    async def book(self, ctx: Context, how: str, then: str = "step", insists: bool = False) -> list[str]:
        got = []

        async def work():
            got.append(await ctx.actor(Service, "hotel").reserve.options(timeout_s=None)(insists))
            if how not in ("wait_for", "timeout"):
                await ctx.once("more", note, "more")

        with contextlib.suppress(*(() if then == "raise" else (Exception,))):
            await give_up(ctx, how, work)
        if then == "step":
            await asyncio.gather(ctx.once("fallback", note, "fallback"))
            await ctx.sleep("replay", 86_400)
        return got

    @retried(RetryPolicy(attempts=1))
    async def book_once(self, ctx: Context, how: str) -> None:
        async def work():
            await ctx.actor(Service, "hotel").reserve()

        await give_up(ctx, how, work)

    async def lose_patience(self, ctx: Context) -> None:
        async def work():
            await ctx.actor(Service, "hotel").reserve()

        await give_up(ctx, "cancel and await", work)
        await flaky()
        await ctx.once("fallback", note, "fallback")

    async def go_on_early(self, ctx: Context, failing: str) -> None:
        """The `gather` raises before the child has ended."""
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(10):
                await asyncio.gather(ctx.sleep("other", 3600), ctx.actor(Service, "hotel").reserve())
        await ctx.once("try", flaky if failing == "step" else list)
        await flaky()
        await ctx.once("fallback", note, "fallback")

    async def fail_beside(self, ctx: Context) -> None:
        async def reserve():
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(ctx.actor(Service, "hotel").reserve(), 10)
            gave_up.set()

        async def fail_afterwards():
            await gave_up.wait()
            await flaky()

        gave_up = asyncio.Event()
        await asyncio.gather(reserve(), ctx.once("beside", fail_afterwards))
        await ctx.once("fallback", note, "fallback")

    async def peek(self, ctx: Context) -> str:
        handle = await ctx.actor(Service, "hotel").reserve.start()
        with contextlib.suppress(TimeoutError):
            await asyncio.wait_for(handle.result(), 10)
        await ctx.once("remind", note, "remind")
        return await handle.result()

    async def hold(self, ctx: Context, count: int) -> None:
        try:
            await asyncio.gather(*(ctx.actor(Service, "hotel").reserve.options(timeout_s=None)() for _ in range(count)))
        except asyncio.CancelledError:
            await ctx.once("apologize", note, "apologize")
            raise

    async def pay(self, ctx: Context, how: str) -> str:
        async def in_thread():
            return await asyncio.to_thread(slow_charge)

        step = ctx.once("charge", in_thread if how == "to_thread" else slow_charge)
        task = asyncio.ensure_future(step)
        await ctx.receive("give up")
        task.cancel()
        await ctx.once("invoice", note, "invoice")
        await ctx.sleep("replay", 86_400)
        return "cancelled" if task.cancelled() else task.result()

    async def pay_in_time(self, ctx: Context, how: str) -> str:
        if how == "policy":
            receipt = await ctx.once("charge", slow_charge, retry=RetryPolicy(first_delay_s=0, timeout_s=2))
        else:
            receipt = await asyncio.wait_for(ctx.once("charge", slow_charge), 2)
        await ctx.sleep("replay", 86_400)
        return receipt


@pytest.fixture
def system(bounds, monkeypatch):
    join = StepWork._join  # A thread ends only once something waits for it.
    monkeypatch.setattr(StepWork, "_join", lambda *arguments: may_end.set() or join(*arguments))
    for one in (effects, outages, has_begun, may_end):
        one.clear()
    with system_with(bounds, app) as system:
        system.allow_failures()
        yield system
        may_end.set()


@pytest.fixture
def trip(system):
    return system.client.actor(Trip, "1")


def result_of(system, handle):
    system.advance(days=2)
    assert handle.done(), system.failures
    return handle.result()


@pytest.mark.sampled("programs")
@pytest.mark.parametrize("then", ["step", "return"])
@pytest.mark.parametrize("how", WAYS)
def test_the_child_has_compensated_before_its_parent_goes_on(system, trip, how, then):
    outages.append(ConnectionError())
    handle = trip.book.start(how, then)
    system.advance(30)
    assert (effects, handle.done()) == (["reserve hotel"], False)
    assert result_of(system, handle) == []
    assert effects == ["reserve hotel", "release hotel", "fallback"][: 2 + (then == "step")]


@pytest.mark.parametrize("how", WAYS)
def test_a_child_that_has_not_begun_never_runs_and_is_not_waited_for(system, trip, how):
    outages.append(ConnectionError())
    system.client.actor(Service, "hotel").be_busy.start(7200)
    handle = trip.book.start(how)
    system.advance(30)
    assert effects == ["fallback"]
    assert (result_of(system, handle), effects) == ([], ["fallback"])


@pytest.mark.parametrize("how", WAYS)
def test_the_task_gets_a_late_result_and_is_cancelled_after_it(system, trip, how):
    outages.append(ConnectionError())
    assert result_of(system, trip.book.start(how, insists=True)) == ["reserved"]
    assert effects == ["reserve hotel", "fallback"]


@pytest.mark.sampled("programs")
@pytest.mark.parametrize("insists", [False, True])
@pytest.mark.parametrize("how", ["wait_for", "cancel", "gather refusal", "group refusal"])
@pytest.mark.parametrize("seconds", [7, 30])
def test_a_crash_changes_nothing(system, trip, how, seconds, insists):
    handle = trip.book.start(how, insists=insists)
    system.advance(seconds)
    system.crash()
    system.advance(1)
    system.crash("after_commit")
    assert result_of(system, handle) == ["reserved"] * insists
    assert effects == ["reserve hotel", *["release hotel"] * (not insists), "fallback"]


def test_a_shielded_child_is_stopped_when_its_parent_returns(system, trip):
    assert result_of(system, trip.book.start("shield", "return")) == []
    assert effects == ["reserve hotel", "release hotel"]


@pytest.mark.parametrize("how", ["gather refusal", "group refusal"])
def test_a_call_that_a_refusal_ends_stops_its_children_first(system, trip, how):
    handle = trip.book.start(how, "raise")
    system.advance(30)
    assert not handle.done()
    with pytest.raises((TerminalError, CallFailed, ExceptionGroup)):
        result_of(system, handle)
    assert effects == ["reserve hotel", "release hotel"]


@pytest.mark.parametrize("how", ["gather error", "group error"])
def test_so_does_a_call_that_its_own_policy_ends(system, trip, how):
    outages.append(ConnectionError())
    with pytest.raises((ConnectionError, CallFailed, ExceptionGroup)):
        result_of(system, trip.book_once.start(how))
    assert effects == ["reserve hotel", "release hotel"]


@pytest.mark.parametrize("how", ["gather error", "group error"])
def test_a_retry_awaits_the_same_child_again(system, trip, how):
    outages.append(ConnectionError())
    assert result_of(system, trip.book.start(how, "raise")) == ["confirmed"]
    assert effects == ["reserve hotel", "more"]


def test_a_retry_after_a_timeout_makes_a_call_again_that_had_not_begun(system, trip):
    system.client.actor(Service, "hotel").be_busy.start(25)
    trip.book.send("wait_for", "raise")
    system.advance(30)
    assert effects == ["reserve hotel"]


def test_but_only_an_operator_repeats_one_that_had_begun(system, trip):
    trip.book.send("wait_for", "raise")
    system.advance(hours=2)
    [parked] = system.failures
    assert "a new call may repeat its work" in parked.error
    assert effects == ["reserve hotel", "release hotel"]
    system.retry(parked.session, anyway=True)
    system.settle()
    assert effects == ["reserve hotel", "release hotel", "reserve hotel"]


def test_a_retry_that_gives_the_child_up_again_needs_no_operator(system, trip):
    outages.append(ConnectionError())
    trip.lose_patience.send()
    system.advance(hours=2)
    assert effects == ["reserve hotel", "release hotel", "fallback"]


@pytest.mark.parametrize("failing", ["step", "method"])
def test_a_child_stays_given_up_if_its_parent_has_gone_on_before_its_end(system, trip, failing):
    outages.append(OSError("down"))
    trip.go_on_early.send(failing)
    system.advance(hours=2)
    assert effects == ["reserve hotel", "release hotel", "fallback"]


def test_a_child_stays_given_up_if_the_retry_is_for_another_step(system, trip):
    outages.append(OSError("down"))
    trip.fail_beside.send()
    system.advance(hours=2)
    assert effects == ["reserve hotel", "release hotel", "fallback"]


def test_a_timeout_around_a_handle_only_peeks(system, trip):
    assert result_of(system, trip.peek.start()) == "confirmed"
    assert effects == ["reserve hotel", "remind"]


def test_a_stopped_parent_compensates_after_its_child(system, trip):
    handle = trip.hold.start(1)
    system.settle()
    assert handle.cancel(running=True)
    system.advance(hours=2)
    assert effects == ["reserve hotel", "release hotel", "apologize"]


@pytest.mark.part("programs")
@pytest.mark.bounds(cancelled_calls_max=3)
def test_a_stop_reaches_more_calls_than_a_busy_actor_can_remember(system, trip):
    system.client.actor(Service, "hotel").be_busy.start(7200)
    handle = trip.hold.start(10)
    system.settle()
    assert handle.cancel(running=True)
    system.advance(days=1)
    assert (effects, handle.done()) == (["apologize"], True)


@pytest.mark.parametrize(("how", "outcome"), [("plain", "receipt"), ("to_thread", "cancelled")])
def test_a_method_goes_on_only_after_the_thread_of_a_cancelled_step(system, trip, how, outcome):
    handle = trip.pay.start(how)
    assert has_begun.wait(60)
    assert handle.signal("give up")
    assert (result_of(system, handle), effects) == (outcome, ["charge", "invoice"])


@pytest.mark.sampled("programs", every=2)
@pytest.mark.parametrize("how", ["wait_for", "policy"])
def test_the_late_result_of_a_thread_counts(system, trip, how):
    assert (result_of(system, trip.pay_in_time.start(how)), effects) == ("receipt", ["charge"])
