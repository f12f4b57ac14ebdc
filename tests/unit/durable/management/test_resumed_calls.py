"""A failed call is listed, and a resumed one continues with its journal and its key."""

import asyncio
from dataclasses import dataclass, field
from datetime import datetime, timedelta

import pytest

from trilogue import App, CallFailed, Context, NoResult, RetryPolicy, TerminalError, retried, signal_queue
from trilogue.client import UsageError
from trilogue.client.sync import with_client
from trilogue.durable.management.operator_commands import order as give_order
from trilogue.testing import at_every_crash_point

pytestmark = pytest.mark.real_clock

app = App("resumed")


@dataclass
class World:
    is_broken: bool = True
    charges: list = field(default_factory=list)
    seen: list = field(default_factory=list)


world = World()


@pytest.fixture(autouse=True)
def _new_world():
    vars(world).update(vars(World()))


def bug():
    if world.is_broken:
        raise KeyError("trackng")


@app.actor
@dataclass
class Order:
    paid: list[int] = field(default_factory=list)

    @retried(RetryPolicy(attempts=1))
    async def pay(self, ctx: Context, cents: int) -> int:
        world.seen.append((ctx.key, ctx.now, ctx.sender, ctx.uuid(), ctx.random.random()))
        await ctx.once("charge", world.charges.append, ctx.key)
        bug()
        self.paid.append(cents)
        return sum(self.paid)

    @retried(RetryPolicy(attempts=1, dead_letter="letters"))
    async def pay_or_complain(self, ctx: Context, cents: int) -> int:
        return await self.pay(ctx, cents)

    @retried(RetryPolicy(attempts=1))
    async def pay_or_park(self, ctx: Context, cents: int) -> int:
        return await self.pay(ctx, cents)

    def add(self, cents: int) -> None:
        self.paid.append(cents)

    def add_unless_broken(self, cents: int) -> int:
        bug()
        self.paid.append(cents)
        return cents

    def refuse(self) -> None:
        raise TerminalError("no money")

    @retried(RetryPolicy(attempts=1))
    async def fall_back(self, ctx: Context) -> str:
        def first():
            world.charges.append("first")
            bug()
            return "first"

        try:
            used = await ctx.once("first", first)
        except KeyError:
            used = await ctx.once("second", lambda: "second")
        bug()
        return used

    @signal_queue("vote")
    async def approve(self, ctx: Context) -> list[str]:
        first = await ctx.receive("vote", str)
        bug()
        return [first, await ctx.receive("vote", str)]

    @retried(RetryPolicy(attempts=1))
    async def many_steps(self, ctx: Context, count: int) -> int:
        for number in range(count):
            await ctx.once(f"step {number}", lambda number=number: world.charges.append(number) or "x" * 1000)
        await ctx.sleep("rest", 60)
        bug()
        return count

    @retried(RetryPolicy(attempts=1))
    async def compensate(self, ctx: Context) -> None:
        await ctx.once("charge", world.charges.append, "charge")
        try:
            await ctx.sleep("rest", 3600)
        except asyncio.CancelledError:
            bug()
            await ctx.once("refund", world.charges.append, "refund")
            raise

    def ask_for_reply(self, ctx: Context) -> None:
        me = ctx.actor(self)
        ctx.actor(Order, "other").pay.options(reply_to=me.add, on_error=me.hear).send(7)

    def hear(self, error: str) -> None:
        world.seen.append(error)


def fail(system, id="1", cents=30):
    handle = system.client.actor(Order, id).pay.start(cents)
    with pytest.raises(KeyError):
        handle.result()
    return handle


def failed(system, **selection):
    return app.calls(system.client, status="failed", **selection)


def paid(system, id="1"):
    system.settle()
    return app.state(system.client, f"Order/{id}").paid


def test_a_resumed_call_keeps_its_steps_and_all_that_it_saw_and_gets_the_present_state(system):
    system.replays = False  # Each would add to `world.seen`.
    system.start(app)
    handle = fail(system)
    system.client.actor(Order, "1").add(5)
    system.advance(days=6)
    world.is_broken = False
    assert handle.resume().result() == 35
    assert world.charges == ["resumed/Order/1/1"]
    assert world.seen == 2 * world.seen[:1]


def test_a_failure_is_listed_at_once_and_only_with_its_status_until_it_is_resumed(system):
    system.start(app)
    handle = fail(system)
    [call] = failed(system)
    assert (call.class_name, call.id, call.method, call.seq, call.status) == ("Order", "1", "pay", handle.seq, "failed")
    assert (call.error_type, call.error, call.sender) == ("KeyError", "'trackng'", world.seen[0][2])
    assert app.calls(system.client) == []
    system.stop(app)
    handle.resume()
    assert failed(system) == []


def test_resuming_twice_resumes_once_and_the_old_seq_keeps_its_error(system):
    system.start(app)
    handle = fail(system)
    listed = failed(system)
    world.is_broken = False
    resumed = handle.resume()
    assert resumed.result() == 30
    assert [handle.resume().seq, *app.resume(system.client, listed)] == [resumed.seq] * 2
    assert paid(system) == [30]
    with pytest.raises(KeyError):
        handle.result()


def test_a_call_that_fails_again_is_listed_under_its_new_seq_and_still_has_its_first_key(system):
    system.start(app)
    second = fail(system).resume()
    with pytest.raises(KeyError):
        second.result()
    assert [call.seq for call in failed(system)] == [second.seq]
    world.is_broken = False
    assert second.resume().result() == 30
    assert world.charges == ["resumed/Order/1/1"]
    assert {key for key, *_ in world.seen} == {"resumed/Order/1/1"}


@pytest.mark.part("programs")
def test_a_failure_whose_continuation_was_cancelled_can_be_resumed_again(system):
    system.start(app)
    handle = fail(system)
    system.stop(app)
    assert handle.resume().cancel()
    world.is_broken = False
    system.start(app)
    system.settle()
    assert [call.seq for call in failed(system)] == [handle.seq]
    assert (handle.resume().result(), handle.resume().seq, failed(system)) == (30, handle.seq + 2, [])
    assert world.charges == ["resumed/Order/1/1"]


def test_a_call_without_steps_is_resumed_too(system):
    system.start(app)
    handles = [system.client.actor(Order, "1").add_unless_broken.start(cents) for cents in (1, 2, 3)]
    system.settle()
    world.is_broken = False
    app.resume(system.client, failed(system))
    assert [handle.resume().result() for handle in handles] == paid(system) == [1, 2, 3]


def test_a_failure_on_which_the_method_had_acted_stays_recorded(system):
    system.start(app)
    handle = system.client.actor(Order, "1").fall_back.start()
    system.settle()
    world.is_broken = False
    assert handle.resume().result() == "second"
    assert world.charges == ["first"]


def test_a_resumed_call_keeps_the_signals_that_it_had_received_and_those_that_it_had_not(system):
    system.start(app)
    system.stop(app)
    handle = system.client.actor(Order, "1").approve.start()
    assert [handle.signal("vote", vote) for vote in ("yes", "no")] == [True, True]
    system.start(app)
    system.settle()
    world.is_broken = False
    assert handle.resume().result() == ["yes", "no"]


@pytest.mark.part("programs")
def test_a_long_journal_is_kept_whole(system):
    system.start(app)
    handle = system.client.actor(Order, "1").many_steps.start(400)
    system.advance(minutes=2)
    world.is_broken = False
    assert handle.resume().result() == 400
    assert world.charges == [*range(400)]


def test_a_failed_compensation_continues_as_one(system):
    system.start(app)
    handle = system.client.actor(Order, "1").compensate.start()
    system.settle()
    handle.cancel(running=True)
    system.settle()
    world.is_broken = False
    with pytest.raises(CallFailed, match="was stopped"):
        handle.resume().result()
    assert world.charges == ["charge", "refund"]


@pytest.mark.parametrize("is_scheduled", [False, True])
def test_a_dead_letter_can_be_resumed(system, is_scheduled):
    system.replays = False  # Each would add to `world.seen`.
    system.start(app)
    method = system.client.actor(Order, "1").pay_or_complain
    (method.schedule(after=60) if is_scheduled else method.send)(30)
    system.advance(minutes=2)
    [call] = failed(system)
    assert (call.seq is None, call.error_type) == (is_scheduled, "KeyError")
    world.is_broken = False
    assert app.resume(system.client, [call]) == app.resume(system.client, [call])
    assert paid(system) == [30]
    assert len(world.charges) == 1
    assert world.seen == 2 * world.seen[:1]


def test_skipped_calls_can_be_resumed_even_if_no_worker_ran_meanwhile(system):
    def command(what):
        assert with_client(system.client, lambda client: give_order(client, app.group.name, "Order/1", what))

    system.allow_failures()
    system.start(app)
    for cents in (1, 2):
        system.client.actor(Order, "1").pay_or_park.send(cents)
    system.settle()
    system.stop(app)
    for what in ("skip", "pause", "skip"):
        command(what)
    assert [(call.seq, call.error_type) for call in failed(system)] == [(1, "KeyError"), (2, "Skipped")]
    world.is_broken = False
    app.resume(system.client, failed(system))
    system.start(app)
    assert paid(system) == [1, 2]
    assert world.charges == ["resumed/Order/1/1", "resumed/Order/1/2"]


def test_a_resumed_one_way_call_replies_to_its_receiver(system):
    system.start(app)
    system.client.actor(Order, "1").ask_for_reply()
    system.settle()
    world.is_broken = False
    app.resume(system.client, failed(system))
    assert paid(system) == [7]


def test_failures_are_selected_by_method_error_and_time(system):
    system.start(app)
    fail(system, "old")
    system.advance(hours=2)
    fail(system, "new")
    system.client.actor(Order, "poor").refuse.start()
    system.settle()

    def ids(**selection):
        return [call.id for call in failed(system, **selection)]

    assert ids() == ["new", "old", "poor"]
    assert ids(method="pay") == ids(error_type="KeyError") == ["new", "old"]
    assert ids(since=timedelta(hours=1)) == ["new", "poor"]
    assert ids(until=system.now - timedelta(hours=1)) == ["old"]


@pytest.mark.parametrize(
    ("selection", "text"),
    [
        ({"error_type": "KeyError"}, "add the status 'failed'"),
        ({"status": "failed", "error_type": KeyError}, "pass a name"),
        ({"status": "failed", "since": datetime(2026, 1, 1)}, "time zone"),
        ({"status": "failed", "waits_for": "signal"}, "waits for nothing"),
    ],
)
def test_a_wrong_selection_is_refused(system, selection, text):
    with pytest.raises(UsageError, match=text):
        app.calls(system.client, **selection)


def test_only_a_failure_of_the_last_thirty_days_can_be_resumed(system):
    system.start(app)
    handle, succeeded = fail(system), system.client.actor(Order, "1").add.start(1)
    listed = failed(system)
    system.advance(days=30, seconds=1)
    for one in (handle, succeeded):
        with pytest.raises(NoResult, match="keeps no such failed call"):
            one.resume()
    assert failed(system) == []
    assert app.resume(system.client, listed) == [None]


def test_a_continuation_that_was_stored_in_time_runs_however_long_it_waits(system):
    system.start(app)
    handle = fail(system)
    system.advance(days=29)
    blocker = system.client.actor(Order, "1").approve.start()
    resumed = handle.resume()
    system.advance(days=3)
    world.is_broken = False
    blocker.cancel(running=True)
    assert (resumed.result(), len(world.charges)) == (30, 1)


@pytest.mark.part("programs")
@pytest.mark.bounds(refusals_in_burst_max=5)
def test_a_flood_of_refusals_is_kept_in_part_and_hides_no_other_failure(system):
    system.start(app)
    fail(system)
    for _ in range(50):
        system.client.actor(Order, "1").refuse.start()
    fail(system)
    assert len(failed(system, error_type="KeyError")) == 2
    assert len(failed(system, error_type="TerminalError")) == 5


@pytest.mark.part("programs")
@at_every_crash_point
def test_a_failure_and_its_resumption_count_once_through_every_crash(system):
    vars(world).update(vars(World()))
    system.start(app)
    fail(system)
    system.settle()
    world.is_broken = False
    assert len(app.resume(system.client, failed(system))) == 1
    assert paid(system) == [30]
    assert failed(system) == []
    assert {*world.charges} == {"resumed/Order/1/1"}
