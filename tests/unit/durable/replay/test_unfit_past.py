"""A call whose recorded past does not fit its replay is parked before any new work, and an operator chooses how it goes on."""

import asyncio
import contextlib
import time
from dataclasses import dataclass, field
from datetime import timedelta

import pytest

from left_sends import leave_early
from trilogue import App, CallFailed, Context, RetryPolicy, retried
from trilogue.client import UsageError

pytestmark = pytest.mark.real_clock

app = App("unfit")
DAY = timedelta(days=1)
ends_with_its_error = retried(RetryPolicy(attempts=1))


@dataclass
class World:
    bugs: set = field(default_factory=set)
    edits: set = field(default_factory=set)
    effects: list = field(default_factory=list)
    keys: list = field(default_factory=list)


world = World()


@pytest.fixture(autouse=True)
def _new_world(system):
    vars(world).update(vars(World()))
    system.allow_failures()
    system.start(app)


def bug(name):
    if name in world.bugs:
        raise KeyError(name)


def serve(name, key, *values):
    bug(name)
    world.effects.append((name, *values) if values else name)
    world.keys.append(key)


def do(ctx, name, *values):
    return ctx.once(name, serve, name, ctx.key, *values)


@app.actor
@dataclass
class Service:
    @retried(RetryPolicy(attempts=1))
    @ends_with_its_error
    async def run(self, ctx: Context, name: str, amount: int = 0) -> None:
        await do(ctx, name)
        bug(f"after {name}")

    async def hold(self, ctx: Context) -> None:
        await do(ctx, "hold")
        try:
            await ctx.receive("never")
        except asyncio.CancelledError:
            await do(ctx, "release")
            raise


@contextlib.asynccontextmanager
async def refunding(ctx):
    try:
        yield
    except Exception:
        await do(ctx, "refund")
        raise


@app.actor(retry=RetryPolicy(attempts=2, first_delay_s=600))
@dataclass
class Order:
    prices: list[int] = field(default_factory=list)
    notes: int = 0

    def add(self, price: int) -> None:
        self.prices = [*self.prices, price]

    def note(self) -> None:
        self.notes += 1

    async def saga(self, ctx: Context, undo: str = "step", padding: int = 0) -> str:
        for number in range(padding):
            await ctx.once(f"padding {number}", lambda: "x" * 2_000)
        if "no charge" not in world.edits:
            await do(ctx, "charge")
        try:
            async with refunding(ctx) if undo == "context" else contextlib.nullcontext():
                bug("own")
                if "ships by call" in world.edits:
                    await ctx.actor(Service, "carrier").run("ship")
                elif "only returns" not in world.edits:
                    await do(ctx, "ship again" if "renamed" in world.edits else "ship")
        except asyncio.CancelledError:
            await do(ctx, "refund")
            await do(ctx, "apologize")
            raise
        except Exception:
            if undo == "step":
                await do(ctx, "refund")
            elif undo == "tasks":
                await asyncio.gather(do(ctx, "refund"))
            elif undo == "call":
                await ctx.actor(Service, "bank").run("refund")
            raise
        return "shipped"

    async def settle_up(self, ctx: Context, form: str) -> None:
        async def saga():
            await do(ctx, "charge")
            try:
                bug("own")
                await (do(ctx, "ship") if form != "call" else ctx.actor(Service, "bank").run("ship"))
            except KeyError:
                await (do(ctx, "refund") if form != "call" else ctx.actor(Service, "bank").run("refund"))
                raise
            except asyncio.CancelledError:
                await do(ctx, "refund for the stop")
                raise

        await (ctx.once("whole", saga) if form == "nested" else saga())
        await do(ctx, "confirm")

    async def persist(self, ctx: Context, form: str) -> None:
        def flaky(*_):
            world.keys.append(ctx.key)
            if len(world.keys) < 3:
                raise ConnectionError

        while True:
            try:
                await ctx.once("flaky", flaky, *[ctx.uuid()] * (form == "uuid"))
                break
            except ConnectionError:
                await (ctx.sleep("again", 60) if form == "uuid" else asyncio.sleep(ctx.random.random() / 100))
        coupon = ctx.random.random()
        await do(ctx, "issue", coupon)
        await ctx.sleep("day", DAY)
        await do(ctx, "redeem", coupon)

    async def in_parts(self, ctx: Context) -> None:
        async def part(name):
            await ctx.actor(Service, name).run(name)

        try:
            if "in a row" in world.edits:
                await part("charge")
                await part("reserve")
            else:
                await asyncio.gather(part("charge"), part("reserve"))
        except Exception, asyncio.CancelledError:
            await do(ctx, "refund")
            raise

    @ends_with_its_error
    async def audited(self, ctx: Context, by_child: bool) -> str:
        try:
            await (ctx.actor(Service, "bank").run("charge") if by_child else do(ctx, "charge"))
        except Exception as error:
            await do(ctx, "audit")
            raise RuntimeError("not paid") from error
        await do(ctx, "ship")
        return "shipped"

    @ends_with_its_error
    async def declined(self, ctx: Context, by_child: bool) -> None:
        failure = None
        try:
            await (ctx.actor(Service, "bank").run("charge") if by_child else do(ctx, "charge"))
        except Exception as error:
            failure = error
        await do(ctx, "audit" if failure else "ship")
        if failure:
            raise failure

    async def with_children(self, ctx: Context) -> None:
        held = await ctx.actor(Service, "stock").hold.start()
        await ctx.sleep("pause", 10)
        try:
            bug("own")
        except KeyError:
            await do(ctx, "refund")
            raise
        await ctx.sleep("pause", DAY)
        await held.cancel(running=True)

    @retried(RetryPolicy(attempts=1))
    @ends_with_its_error
    async def dunning(self, ctx: Context) -> None:
        if "added step" in world.edits:
            await do(ctx, "welcome")
        await do(ctx, "open")
        try:
            await do(ctx, "charge")
        except KeyError:
            await do(ctx, "remind")
        await ctx.sleep("month", 30 * DAY)
        await do(ctx, "close")

    @retried(RetryPolicy(attempts=1))
    @ends_with_its_error
    async def check_out(self, ctx: Context, form: str) -> None:
        total = sum(self.prices)
        if form == "argument":
            await do(ctx, "charge", total)
        elif form == "closure":
            await ctx.once("charge", lambda: serve("charge", ctx.key, total))
        elif form == "record":
            await ctx.once("charge", lambda cart: serve("charge", ctx.key), {"cart": [{*self.prices}]})
        elif form == "name":
            await do(ctx, f"charge {total}")
        elif form == "actor":
            await ctx.actor(Service, total).run("charge")
        elif form == "time":
            await do(ctx, "charge", time.time())
        elif form == "send":
            ctx.actor(Service, "bank").run.send("charge", total)
            leave_early(ctx)
            await ctx.actor(Service, "bank").run("check")
        else:
            await ctx.actor(Service, "bank").run("charge", total)
        try:
            bug("own")
            await do(ctx, "ship")
        except asyncio.CancelledError:
            await do(ctx, "refund", total)
            raise

    async def reference(self, ctx: Context, draw: str, in_task: bool) -> None:
        def drawn():
            return str(ctx.uuid() if draw == "uuid" else ctx.random.random())

        if "draw above" in world.edits:
            drawn()
        reference = drawn()
        if "draw below" in world.edits:
            drawn()
        await (asyncio.gather(do(ctx, "hold", reference)) if in_task else do(ctx, "hold", reference))
        await ctx.sleep("cooling off", 3 * DAY)
        await do(ctx, "capture", reference)

    @retried(RetryPolicy(attempts=1))
    @ends_with_its_error
    async def renew(self, ctx: Context) -> None:
        if "no reminder" not in world.edits:
            await do(ctx, "remind")
        await ctx.actor(Service, "bank").run("charge")
        await ctx.sleep("month", 30 * DAY)

    @retried(RetryPolicy(attempts=1))
    @ends_with_its_error
    async def start_two(self, ctx: Context) -> None:
        first = await ctx.actor(Service, "bank").run.start("charge")
        second = await ctx.actor(Service, f"store {len(self.prices)}").run.start("pack")
        await first.result()
        await second.result()
        await do(ctx, "ship")

    @retried(RetryPolicy(attempts=1))
    @ends_with_its_error
    async def renew_thrice(self, ctx: Context) -> None:
        if "no reminder" not in world.edits:
            await do(ctx, "remind")
        for _ in range(3):
            await ctx.actor(Service, "bank").run("charge")
            await ctx.sleep("month", 30 * DAY)

    async def subscribe(self, ctx: Context) -> None:
        for month in range(3):
            await do(ctx, f"charge {month}")
            await ctx.sleep("period" if "renamed" in world.edits else "month", 30 * DAY)


@app.actor
@dataclass
class Parent:
    @ends_with_its_error
    async def run(self, ctx: Context) -> str:
        return await ctx.actor(Order, "1").saga()


def deploy(system, *edits):
    world.bugs.clear()
    world.edits = {*edits}
    system.start(app)
    system.settle()


def resume(system, cls=Order, **choice):
    assert all(app.resume(system.client, app.calls(system.client, cls, status="failed"), **choice))
    system.settle()


def refusal_of(system):
    with pytest.raises(UsageError, match="looks like a rename") as refused:
        system.retry("Order/1", anyway=True)
    return str(refused.value)


def reason_of(system):
    [failure] = system.failures
    assert "--anyway" in failure.error
    assert "--afresh" in failure.error
    return failure.error


def parked_saga(system, *arguments, edits=()):
    world.bugs.add("own")
    system.client.actor(Order, "1").saga.start(*arguments)
    system.settle()
    deploy(system, *edits)
    resume(system)


# ---------------------------------------------------------------------- work that has handled an error


@pytest.mark.parametrize("undo", ["step", "tasks", "call", "context"])
def test_a_resumed_call_does_not_ship_what_it_has_refunded(system, undo):
    parked_saga(system, undo)
    assert world.effects == ["charge", "refund"]
    assert "refund" in reason_of(system).splitlines()[-1]


@pytest.mark.parametrize("edit", ["only returns", "no charge"])
def test_nor_does_it_get_past_its_refund_after_another_edit(system, edit):
    parked_saga(system, edits=[edit])
    assert world.effects == ["charge", "refund"]
    assert "is recorded, but" in (refusal_of if edit == "no charge" else reason_of)(system)


@pytest.mark.parametrize("form", ["call", "nested"])
def test_nor_does_it_get_past_a_refund_that_is_in_a_step_or_in_the_place_of_its_next_call(system, form):
    world.bugs.add("own")
    system.client.actor(Order, "1").settle_up.start(form)
    system.settle()
    deploy(system)
    resume(system)
    assert world.effects == ["charge", "refund"]
    assert "refund" in reason_of(system).partition("Recorded: ")[2]


def test_a_stop_does_not_undo_what_the_call_has_undone_for_an_error(system):
    world.bugs.add("own")
    handle = system.client.actor(Order, "1").settle_up.start("step")
    system.settle()
    deploy(system)
    assert handle.cancel(running=True)
    system.settle()
    assert world.effects == ["charge", "refund"]
    assert "step 'refund' is recorded, but" in refusal_of(system)


def test_a_retry_is_checked_like_a_resumption(system):
    world.bugs.add("own")
    system.client.actor(Order, "1").saga.send()
    system.settle()
    world.bugs.clear()
    system.advance(hours=1)
    assert world.effects == ["charge", "refund"]
    assert "is recorded, but" in reason_of(system)


def test_renaming_the_failed_step_does_not_get_past_its_compensation(system):
    world.bugs.add("ship")
    system.client.actor(Order, "1").saga.start()
    system.settle()
    deploy(system, "renamed")
    resume(system)
    assert world.effects == ["charge", "refund"]
    assert "step 'ship' is recorded, but" in refusal_of(system)


def test_a_step_that_is_added_anyway_leaves_the_recorded_failure_after_it(system):
    world.bugs.add("charge")
    handle = system.client.actor(Order, "1").dunning.start()
    system.advance(days=1)
    deploy(system, "added step")
    system.advance(days=30)
    system.retry("Order/1", anyway=True)
    system.settle()
    assert handle.done()
    assert world.effects == ["open", "remind", "welcome", "close"]


@pytest.mark.filterwarnings("error::RuntimeWarning")
@pytest.mark.parametrize("edits", [(), ["ships by call"]])
def test_a_parked_call_can_be_stopped_and_then_compensates(system, edits):
    parked_saga(system, edits=edits)
    [call] = app.calls(system.client)
    assert system.client.actor(Order, "1").saga.handle(call.seq).cancel(running=True)
    system.settle()
    assert (world.effects, app.calls(system.client)) == (["charge", "refund", "apologize"], [])


def test_a_stopped_call_that_no_longer_reaches_a_child_is_parked(system):
    world.bugs.add("charge")
    system.client.actor(Order, "1").in_parts.send()
    system.advance(days=1)
    world.edits.add("in a row")
    assert system.client.actor(Order, "1").in_parts.handle(1).cancel(running=True)
    system.settle()
    assert sorted(world.effects) == ["refund", "reserve"]
    assert "name='reserve'" in reason_of(system)


# ---------------------------------------------------------------------- the choices


@pytest.mark.part("programs")
@pytest.mark.parametrize("padding", [0, 300], ids=["small journal", "logged journal"])
@pytest.mark.filterwarnings("error::RuntimeWarning")
def test_a_parked_call_goes_on_anyway_under_its_key(system, padding):
    parked_saga(system, "step", padding)
    system.retry("Order/1", anyway=True)
    system.settle()
    assert (world.effects, len({*world.keys}), system.failures) == (["charge", "refund", "ship"], 1, [])


@pytest.mark.part("programs")
@pytest.mark.parametrize("padding", [0, 300], ids=["small journal", "logged journal"])
@pytest.mark.parametrize("crash", [None, "after_step", "after_commit"])
def test_a_parked_call_starts_afresh_under_one_new_key(system, padding, crash):
    parked_saga(system, "step", padding)
    if crash:
        system.crash(crash)
    system.retry("Order/1", afresh=True)
    system.settle()
    old, new = dict.fromkeys(world.keys)
    done = [*dict.fromkeys(zip(world.effects, world.keys, strict=True))]
    assert done == [("charge", old), ("refund", old), ("charge", new), ("ship", new)]
    assert app.calls(system.client) == []


def test_a_call_keeps_its_new_key_when_it_is_resumed_later(system):
    world.bugs.add("own")
    system.client.actor(Order, "1").check_out.start("argument")
    system.settle()
    resume(system, afresh=True)
    deploy(system)
    resume(system)
    first, second, third = world.keys
    assert (world.effects, first != second, third) == ([("charge", 0), ("charge", 0), "ship"], True, second)


def test_a_parent_gets_the_result_of_its_child_that_has_started_afresh(system):
    world.bugs.add("own")
    system.client.actor(Parent, "p").run.start()
    system.settle()
    deploy(system)
    [seq] = app.resume(system.client, app.calls(system.client, Parent, status="failed"))
    system.advance(days=1)
    system.retry("Order/1", afresh=True)
    assert system.client.actor(Parent, "p").run.handle(seq).result() == "shipped"
    assert world.effects == ["charge", "refund", "charge", "ship"]


@pytest.mark.parametrize("is_parked", [False, True])
def test_starting_afresh_stops_the_former_children_first(system, is_parked):
    world.bugs.add("own")
    system.client.actor(Order, "1").with_children.start()
    system.advance(minutes=1)
    deploy(system)
    if is_parked:
        resume(system)
        system.retry("Order/1", afresh=True)
    else:
        resume(system, afresh=True)
    system.advance(days=2)
    assert world.effects == ["hold", "refund", "release", "hold", "release"]
    assert app.calls(system.client) == []


@pytest.mark.parametrize("by_child", [False, True])
def test_the_other_path_after_a_revoked_failure_is_no_rename(system, by_child):
    world.bugs.add("charge")
    system.client.actor(Order, "1").declined.start(by_child)
    system.settle()
    deploy(system)
    resume(system, anyway=True)
    assert world.effects == ["audit", "charge", "ship"]


@pytest.mark.part("programs")
@pytest.mark.parametrize("by_child", [False, True])
def test_going_on_anyway_runs_the_request_whose_recorded_failure_ends_the_call(system, by_child):
    world.bugs.add("charge")
    system.client.actor(Order, "1").audited.start(by_child)
    system.settle()
    deploy(system)
    [seq] = app.resume(system.client, app.calls(system.client, Order, status="failed"))
    with pytest.raises(CallFailed, match="not paid") as caught:
        system.client.actor(Order, "1").audited.handle(seq).result()
    assert "go on anyway" in caught.value.traceback
    resume(system, anyway=True)
    assert world.effects == ["audit", "charge", "ship"]
    assert app.calls(system.client, status="failed") == []


def test_a_request_that_fails_again_after_that_choice_runs_only_once_more(system):
    world.bugs.add("charge")
    system.client.actor(Order, "1").audited.start(False)
    system.settle()
    resume(system, anyway=True)
    assert [one.error_type for one in app.calls(system.client, status="failed")] == ["RuntimeError"]


@pytest.mark.part("programs")
def test_a_failure_that_the_method_has_survived_stays_after_that_choice(system):
    world.bugs |= {"charge", "close"}
    system.client.actor(Order, "1").dunning.start()
    system.advance(days=31)
    deploy(system)
    resume(system, anyway=True)
    assert world.effects == ["open", "remind", "close"]


@pytest.mark.part("programs")
def test_a_stopped_call_does_not_start_afresh(system):
    world.bugs.add("release")
    system.client.actor(Service, "stock").hold.send()
    system.settle()
    [call] = app.calls(system.client)
    system.client.actor(Service, "stock").hold.handle(call.seq).cancel(running=True)
    system.advance(hours=3)
    with pytest.raises(UsageError, match="was stopped"):
        system.retry("Service/stock", afresh=True)
    assert world.effects == ["hold"]


# ---------------------------------------------------------------------- a state that has changed


def failed_checkout(system, form):
    order = system.client.actor(Order, "1")
    order.add(10)
    world.bugs.add("own")
    order.check_out.start(form)
    system.settle()
    return order


@pytest.mark.parametrize("form", ["argument", "closure", "record", "call", "send"])
def test_a_resumed_call_does_not_join_old_work_with_a_newer_state(system, form):
    failed_checkout(system, form).add(500)
    deploy(system)
    resume(system)
    assert "ship" not in world.effects
    assert "the replay differs" in reason_of(system)
    system.retry("Order/1", anyway=True)
    system.settle()
    assert world.effects[-1] == "ship"


@pytest.mark.parametrize("form", ["argument", "closure", "record", "call", "send", "name", "actor"])
def test_a_change_that_leaves_the_arguments_equal_needs_no_choice(system, form):
    failed_checkout(system, form).note()
    deploy(system)
    resume(system)
    assert world.effects[-1] == "ship"


@pytest.mark.part("programs")
@pytest.mark.parametrize("names_another_actor", [False, True])
def test_a_started_child_continues_after_a_change_before_the_later_starts_are_reached(system, names_another_actor):
    world.bugs.add("charge")
    order = system.client.actor(Order, "1")
    order.start_two.start()
    system.settle()
    order.add(500) if names_another_actor else order.note()
    deploy(system)
    resume(system)
    assert world.effects == ["pack", "charge", *["ship"] * (not names_another_actor)]
    assert ["the replay differs" in one.error for one in system.failures] == [True] * names_another_actor


@pytest.mark.part("programs")
def test_a_step_that_has_failed_runs_with_the_corrected_state(system):
    world.bugs.add("charge")
    failed_checkout(system, "argument").add(500)
    deploy(system)
    world.bugs.add("ship")
    resume(system)
    system.client.actor(Order, "1").note()
    deploy(system)
    resume(system)
    assert world.effects == [("charge", 510), "ship"]


def test_arguments_must_not_vary_even_if_the_state_is_unchanged(system):
    failed_checkout(system, "time")
    deploy(system)
    resume(system)
    assert "ship" not in world.effects
    assert "has other arguments" in reason_of(system)


def test_a_change_is_remembered_through_a_continuation_that_fails_too(system):
    failed_checkout(system, "argument").add(500)
    resume(system)
    deploy(system)
    resume(system)
    assert "has other arguments" in reason_of(system)


# ---------------------------------------------------------------------- draws and waits


@pytest.mark.part("programs")
@pytest.mark.parametrize("draw", ["uuid", "random"])
@pytest.mark.parametrize("in_task", [False, True])
def test_a_further_draw_parks_a_call_until_the_rollback(system, draw, in_task):
    system.client.actor(Order, "1").reference.start(draw, in_task)
    system.advance(days=1)
    deploy(system, "draw above")
    system.advance(days=3)
    assert "step 'hold' has other arguments" in reason_of(system)
    deploy(system)
    (_, held), (_, captured) = world.effects
    assert held == captured


def test_a_draw_that_changes_no_recorded_work_parks_nothing(system):
    handle = system.client.actor(Order, "1").reference.start("uuid", False)
    system.advance(days=1)
    deploy(system, "draw below")
    system.advance(days=3)
    assert handle.done()


@pytest.mark.parametrize("form", ["uuid", "jitter"])
def test_a_loop_that_draws_values_between_its_tries_is_replayed_as_it_ran(system, form):
    system.client.actor(Order, "1").persist.start(form)
    system.advance(days=2)
    (_, issued), (_, redeemed) = world.effects
    assert issued == redeemed


@pytest.mark.part("programs")
@pytest.mark.parametrize("form", ["name", "actor"])
def test_a_newer_state_does_not_repeat_a_charge_under_another_name(system, form):
    failed_checkout(system, form).add(500)
    deploy(system)
    resume(system, anyway=True)
    assert ("now stands in its place" in refusal_of(system), len(world.effects)) == (True, 1)
    system.retry("Order/1", afresh=True)
    system.settle()
    assert world.effects[-1] == "ship"


@pytest.mark.part("programs")
@pytest.mark.parametrize("days", [10, 40])
def test_a_renamed_wait_does_not_begin_again(system, days):
    system.client.actor(Order, "1").subscribe.start()
    system.advance(days=days)
    deploy(system, "renamed")
    system.advance(days=21)
    assert "pass formerly='month'" in refusal_of(system)
    deploy(system)
    system.advance(days=100)
    assert (world.effects, app.calls(system.client)) == (["charge 0", "charge 1", "charge 2"], [])


@pytest.mark.part("programs")
@pytest.mark.parametrize("failing", ["charge", "after charge"])
def test_a_removed_step_that_the_replay_has_gone_by_keeps_no_wait_from_beginning(system, failing):
    world.bugs.add(failing)
    system.client.actor(Order, "1").renew.start()
    system.settle()
    deploy(system, "no reminder")
    resume(system, anyway=True)
    system.advance(days=31)
    assert (world.effects, app.calls(system.client)) == (["remind", "charge"], [])


@pytest.mark.sampled("programs")
@pytest.mark.parametrize("failing", ["charge", "after charge"])
@pytest.mark.parametrize("failed_resumptions", [0, 1])
def test_a_removed_step_before_a_continued_child_keeps_no_later_wait_from_beginning(system, failing, failed_resumptions):
    world.bugs.add(failing)
    system.client.actor(Order, "1").renew_thrice.start()
    system.settle()
    world.edits.add("no reminder")
    for _ in range(failed_resumptions):
        resume(system, anyway=True)
    deploy(system, "no reminder")
    resume(system, anyway=not failed_resumptions)
    for _ in range(3):
        system.crash()  # Each wait then begins in an attempt that only replays the continuation.
        system.advance(days=31)
    assert (world.effects, app.calls(system.client)) == (["remind", "charge", "charge", "charge"], [])


# ---------------------------------------------------------------------- the stop of a failed call is no choice


@pytest.mark.part("programs")
@pytest.mark.parametrize("edits", [(), ["ships by call"]])
def test_stopping_a_failed_call_does_not_ship_what_it_has_refunded(system, edits):
    world.bugs.add("own")
    handle = system.client.actor(Order, "1").saga.start()
    system.settle()
    deploy(system, *edits)
    assert handle.cancel(running=True)
    system.settle()
    assert (world.effects, app.calls(system.client)) == (["charge", "refund", "apologize"], [])


@pytest.mark.part("programs")
@pytest.mark.filterwarnings("error::RuntimeWarning")
def test_stopping_a_failed_call_that_has_acted_on_its_failure_runs_nothing_again(system):
    world.bugs.add("ship")
    handle = system.client.actor(Order, "1").saga.start()
    system.settle()
    deploy(system)
    assert handle.cancel(running=True)
    system.settle()
    assert world.effects == ["charge", "refund"]
    assert app.calls(system.client) == [one for one in app.calls(system.client, status="failed") if not one.is_closed] == []


def test_stopping_a_failed_call_does_not_compensate_for_a_newer_state(system):
    order = failed_checkout(system, "argument")
    order.add(500)
    deploy(system)
    assert order.check_out.handle(2).cancel(running=True)
    system.settle()
    assert world.effects == [("charge", 10)]
    assert "has other arguments" in reason_of(system)
