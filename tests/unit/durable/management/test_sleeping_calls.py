"""What operators see of sleeping and stopped calls, and what their commands do to them. Real workers on a virtual clock."""

import asyncio
import math
from dataclasses import dataclass, field

import pytest

from in_process_system import in_system
from trilogue.client import CallFailed, NoResult, UsageError
from trilogue.client.client import parts_of
from trilogue.client.commit_io.cancelling import cancel_timer
from trilogue.cluster import App, Context, RetryPolicy, retried
from trilogue.commits.calls.continuations import Choice
from trilogue.durable.management import group_status, listing, operator_commands, rebuilding
from trilogue.durable.management.timeline.building import timeline_of
from trilogue.durable.management.timeline.reading import read_past

NAP_S = 40


class Shop:
    """An app, and the steps that it has run. `script` is the code of the method `run`, which a deploy may change."""

    def __init__(self, script=None, name="g", begin=None):
        self.app, self.steps, self.is_broken = App(name, begin=begin), [], False
        shop = self

        @self.app.actor
        @dataclass
        class Order:
            notes: list[str] = field(default_factory=list)

            def note(self, text: str) -> list[str]:
                self.notes.append(text)
                return self.notes

            async def approve(self, ctx: Context, padding: int = 0) -> str:
                await ctx.once("reserve", shop.step, "reserve", padding)
                try:
                    self.notes.append(await ctx.receive("approval", str))
                except asyncio.CancelledError:
                    await ctx.sleep("grace", 5)
                    await ctx.once("release", shop.step, "release")
                    raise
                return self.notes[-1]

            @retried(RetryPolicy(attempts=1))
            async def nap(self, ctx: Context, work_s: float = 0) -> str:
                await ctx.sleep("nap", NAP_S)
                await ctx.once("work", asyncio.sleep, work_s)
                self.notes.append(await ctx.once("wake", shop.step, "wake"))
                return "rested"

            @retried(RetryPolicy(attempts=1))
            async def delegate(self, ctx: Context, depth: int = 1, work_s: float = 0, padding: int = 0) -> str:
                await ctx.once("pad", bytes, padding)
                child = ctx.actor(Order, f"{ctx.id}+")
                answer = await (child.delegate(depth - 1) if depth > 1 else child.approve())
                await ctx.once("work", asyncio.sleep, work_s)
                return answer

            async def run(self, ctx: Context) -> object:
                return await script(ctx)

        self.Order = Order

    async def step(self, name, padding=0):
        if self.is_broken:
            raise OSError("no route")
        self.steps.append(name)
        return name + padding * "."

    def order(self, system, key="1"):
        return system.client.actor(self.Order, key)


async def timeline(system, key="1"):
    return timeline_of(await read_past(parts_of(system.client), "g", f"Order/{key}", None, 20), math.inf)


async def entry(system, key="1", seq=1):
    return next(one for one in (await timeline(system, key))["entries"] if one["seq"] == seq)


async def troubles(system):
    found = await group_status.status(system.client, "g")
    return found["behind"]["messages"], sorted(one["session"] for one in (*found["hung"], *found["parked"]))


async def order(system, what, key="1"):
    has_changed = await operator_commands.order(system.client, "g", f"Order/{key}", what)
    await asyncio.sleep(1)
    return has_changed


async def started(method, *arguments, **named):
    handle = await method.start(*arguments, **named)
    await asyncio.sleep(2)
    return handle


async def assert_stopped(handle):
    with pytest.raises(CallFailed, match="stopped while it was running"):
        await handle.result()


# ---------------------------------------------------------------------- status and timeline


@pytest.mark.part("programs")
@in_system
async def test_neither_a_suspended_call_nor_the_work_behind_it_is_a_backlog(system):
    shop = Shop()
    async with system.working(shop.app):
        await shop.order(system).note.schedule(after=5)("scheduled")
        handle = await started(shop.order(system).approve)
        since_ms = (await entry(system, seq=handle.seq))["wait"]["since_ms"]
        await handle.signal("other", 7)
        await asyncio.sleep(20)
    await shop.order(system).note.send("queued")
    assert await troubles(system) == (0, [])
    shown = await entry(system, seq=handle.seq)
    assert (shown["status"], shown["wait"]["signals"], shown["wait"]["until_ms"]) == ("suspended", ["approval"], None)
    assert (shown["signals"], shown["wait"]["since_ms"]) == ([{"name": "other", "value": {"json": 7}}], since_ms)
    assert [(one["name"], one["status"]) for one in shown["steps"]] == [
        ("reserve", "succeeded"),
        ("receive approval", "waiting"),
    ]
    await handle.signal("approval", "yes")
    assert await troubles(system) == (2, [])


@pytest.mark.sampled("programs", every=2)
@pytest.mark.parametrize("padding", [0, 100_000], ids=["in the commit", "in a log"])
@in_system
async def test_callers_of_a_sleeping_call_are_hung_only_by_their_own_work(system, padding):
    shop = Shop()
    async with system.working(shop.app):
        await shop.order(system).delegate.start(depth=2, work_s=30, padding=padding)
        await asyncio.sleep(70)
        assert await troubles(system) == (0, [])
        shown = await entry(system)
        assert (shown["status"], shown["wait"]["actors"], shown["running_s"]) == ("running", ["Order/1+"], None)
        await (await shop.order(system, "1++").approve.handle(1)).signal("approval", "yes")
        await asyncio.sleep(15)
        [hung] = (await group_status.status(system.client, "g"))["hung"]
        assert (hung["session"], hung["for_s"]) == ("Order/1", pytest.approx(15, abs=2))


@pytest.mark.part("programs")
@in_system
async def test_a_child_that_works_or_is_paused_leaves_its_caller_hung(system):
    async def script(ctx):
        await asyncio.gather(ctx.actor(shop.Order, "brief").note("a"), ctx.actor(shop.Order, "child").nap(work_s=100))

    shop = Shop(script)
    async with system.working(shop.app):
        await shop.order(system).run.start()
        await asyncio.sleep(20)
        assert await troubles(system) == (0, [])
        await order(system, "pause", "child")
        assert await troubles(system) == (2, ["Order/1", "Order/child"])
        await order(system, "resume", "child")
        await asyncio.sleep(NAP_S - 22 + 15)
        hung = (await group_status.status(system.client, "g"))["hung"]
        assert [one["for_s"] for one in hung] == [pytest.approx(15, abs=2)] * 2


@pytest.mark.part("programs")
@in_system
async def test_a_wait_in_memory_hides_no_step_beside_it(system):
    async def script(ctx):
        beside = ctx.once("slow", asyncio.sleep, 100) if ctx.id == "step" else asyncio.Event().wait()
        await asyncio.gather(ctx.receive("go", bool, timeout=1_000), beside)

    shop = Shop(script)
    async with system.working(shop.app):
        for key in ("step", "event"):
            await shop.order(system, key).run.start()
        await asyncio.sleep(20)
        assert await troubles(system) == (1, ["Order/step"])
        assert (await entry(system, "event"))["wait"]["signals"] == ["go"]


# ---------------------------------------------------------------------- commands


@pytest.mark.part("programs")
@in_system
async def test_a_paused_call_keeps_its_signal_its_stop_and_its_due_time(system):
    shop = Shop()
    async with system.working(shop.app):
        keys = "signalled", "stopped", "due", "early"
        actors = [shop.order(system, key) for key in keys]
        handles = [await started(method) for method in (actors[0].approve, actors[1].approve, actors[2].nap, actors[3].nap)]
        assert [await order(system, "pause", key) for key in keys] == [True] * 4
        assert await order(system, "resume", "early")
        assert (await entry(system, "early"))["status"] == "suspended"
        assert await handles[0].signal("approval", "yes")
        assert await handles[1].cancel(running=True)
        await asyncio.sleep(NAP_S + 5)
        assert [await one.done() for one in handles] == [False, False, False, True]
        assert [await order(system, "resume", key) for key in keys] == [True, True, True, False]
        assert (await handles[0].result(), await handles[2].result()) == ("yes", "rested")
        await assert_stopped(handles[1])
        assert sorted(shop.steps) == ["release", "reserve", "reserve", "wake", "wake"]


@pytest.mark.part("programs")
@in_system
async def test_a_retry_does_not_repeat_a_sleep(system):
    shop = Shop()
    shop.is_broken = True
    async with system.working(shop.app):
        await shop.order(system).nap.send()
        await asyncio.sleep(NAP_S - 10)
        assert await order(system, "retry")
        assert (await entry(system))["status"] == "suspended"
        await asyncio.sleep(12)
        assert await troubles(system) == (1, ["Order/1"])
        shop.is_broken = False
        assert await order(system, "retry")
        assert shop.steps == ["wake"]


@pytest.mark.part("programs")
@pytest.mark.parametrize("is_stopped", [False, True])
@in_system
async def test_a_skip_ends_one_suspended_call_without_its_compensation(system, is_stopped):
    shop = Shop()
    async with system.working(shop.app):
        first, second = [await started(shop.order(system).approve) for _ in range(2)]
        await second.signal("approval", "kept")
        if is_stopped:
            await first.cancel(running=True)
            await asyncio.sleep(1)
        assert await order(system, "skip")
        with pytest.raises(NoResult):
            await first.result()
        assert (await second.result(), shop.steps) == ("kept", ["reserve"] * 2)
        assert (await entry(system))["status"] == "skipped"


@pytest.mark.part("programs")
@in_system
async def test_an_operator_stops_the_current_call_which_is_then_shown_as_stopped(system):
    shop = Shop()
    async with system.working(shop.app):
        handle = await started(shop.order(system).approve)
        assert await operator_commands.stop_call(system.client, "g", "Order/1")
        await asyncio.sleep(1)
        shown = await entry(system)
        assert (shown["is_stopping"], shown["wait"]["sleeps"], shown["signals"]) == (True, ["grace"], [])
        await assert_stopped(handle)
        shown = await entry(system)
        assert (shown["status"], shown["is_stopping"], shop.steps) == ("stopped", False, ["reserve", "release"])
        assert not await operator_commands.stop_call(system.client, "g", "Order/1")
        assert [await order(system, what) for what in ("retry", "skip")] == [False, False]


@pytest.mark.part("programs")
@in_system
async def test_an_operator_stops_a_plain_handler_but_no_timer(system):
    app, ends = App("g"), []

    @app.on("*")
    async def handle(event, ctx):
        if event.body == b"later" and not event.timer:
            ctx.later(1, name="alarm")
            return
        try:
            await ctx.sleep("nap", 1_000)
        except asyncio.CancelledError:
            ends.append(event.seq)
            raise

    async with system.working(app):
        for body in (b"now", b"later"):
            await system.client.post("room", body)
        await asyncio.sleep(2)
        assert await operator_commands.stop_call(system.client, "g", "room")
        await asyncio.sleep(3)
        with pytest.raises(UsageError, match="skip it instead"):
            await operator_commands.stop_call(system.client, "g", "room")
        assert await operator_commands.order(system.client, "g", "room", "skip")
        assert ends == [1]


@pytest.mark.part("programs")
@in_system
async def test_a_suspended_call_is_forgotten_only_once_it_is_stopped(system):
    shop = Shop()
    async with system.working(shop.app):
        parent = await started(shop.order(system).delegate)
        child = await shop.order(system, "1+").approve.handle(1)
        await child.signal("other", "secret")
        with pytest.raises(UsageError, match="has begun"):
            await system.client.forget("Order/1+")
        assert await child.cancel(running=True)
        with pytest.raises(CallFailed, match="was cancelled"):
            await parent.result()
        await system.client.forget("Order/1+")
        assert (await child.done(), await child.signal("approval", "late")) == (True, False)
        assert await shop.order(system, "1+").note("new") == ["new"]
        assert await troubles(system) == (0, [])


@pytest.mark.part("programs")
@in_system
async def test_a_call_forgets_its_actor_after_a_wait_and_the_next_keeps_its_signal(system):
    async def script(ctx):
        ctx.forget()
        return await ctx.receive("go", str)

    shop = Shop(script)
    async with system.working(shop.app):
        await shop.order(system).note("old")
        first, second = await started(shop.order(system).run), await started(shop.order(system).approve)
        assert await second.signal("approval", "kept")
        assert (await entry(system, seq=first.seq))["status"] == "suspended"
        await first.signal("go", "gone")
        assert await second.result() == "kept"
        assert await shop.order(system).note("new") == ["kept", "new"]


@in_system
async def test_a_refused_forget_keeps_the_suspended_call_and_those_behind_it(system):
    shop = Shop()
    async with system.working(shop.app):
        handle = await started(shop.order(system).approve)
        await shop.order(system).note.send("behind")
        with pytest.raises(UsageError, match="has a call that has begun"):
            await system.client.forget("Order/1")
        assert await handle.signal("approval", "yes")
        assert await handle.result() == "yes"
        assert await shop.order(system).note("new") == ["yes", "behind", "new"]


@pytest.mark.part("programs")
@in_system
async def test_a_rebuild_passes_a_stopped_call_and_leaves_a_suspended_one_waiting(system):
    shop, fixed = Shop(), Shop()

    def note(self, text: str) -> None:
        self.notes.append(text.upper())

    fixed.Order.note = note
    async with system.working(shop.app):
        await shop.order(system).note.send("a")
        await (await started(shop.order(system).approve)).cancel(running=True)
        handle = await shop.order(system).approve.start()
        await asyncio.sleep(10)
        fixed.app.group.prepare()
        assert await rebuilding.rebuild(system.client, [listing.select(fixed.app.group, "Order/*")]) == (1, 0, {})
        await handle.signal("approval", "yes")
        assert await shop.order(system).note("b") == ["A", "yes", "b"]
        assert (shop.steps, fixed.steps) == (["reserve", "release", "reserve"], [])


@pytest.mark.part("programs")
@in_system
async def test_a_removed_group_begins_its_suspended_call_again_without_its_signals(system):
    shop = Shop(begin="first")
    async with system.working(shop.app):
        handle = await started(shop.order(system).approve, padding=100_000)
    await handle.signal("approval", "removed")
    assert await operator_commands.remove(system.client, "g") == 1
    async with system.working(shop.app):
        await asyncio.sleep(2)
        await handle.signal("approval", "new")
        assert (await handle.result(), shop.steps) == ("new", ["reserve"] * 2)


@pytest.mark.sampled("programs", every=2)
@pytest.mark.parametrize("way", ["unschedule", "console", "skip"])
@in_system
async def test_a_sleeping_scheduled_call_outlasts_its_schedule_unless_it_is_skipped(system, way):
    shop = Shop()
    async with system.working(shop.app):
        await shop.order(system).nap.schedule(after=1, every=60)()
        await asyncio.sleep(5)
        shown = await timeline(system)
        assert (shown["status"], shown["entries"][0]["wait"]["sleeps"]) == ("suspended", ["nap"])
        if way == "console":
            assert await cancel_timer(parts_of(system.client), "g", "Order/1", shown["schedules"][-1]["key"])
        else:
            await shop.order(system).nap.unschedule()
        if way == "skip":
            assert await order(system, "skip")
        await asyncio.sleep(120)
        assert (shop.steps, (await timeline(system))["schedules"]) == (["wake"] * (way != "skip"), [])


# ---------------------------------------------------------------------- deploys, divisions and retention


async def before_deploy(ctx):
    await ctx.sleep("first", 5)
    return await ctx.receive("approval", str)


async def with_renamed_signal(ctx):
    await ctx.sleep("first", 5)
    return await ctx.receive("consent", str)


async def with_added_waits(ctx):
    await ctx.sleep("before", 5)
    answer = await before_deploy(ctx)
    await ctx.sleep("after", 5)
    return answer


async def with_renamed_sleep(ctx):
    await ctx.sleep("second", 5)
    return await ctx.receive("approval", str)


async def without_the_wait(ctx):
    return "yes"


@pytest.mark.part("programs")
@pytest.mark.parametrize(
    ("script", "signal"),
    [
        (with_renamed_signal, "consent"),
        (with_added_waits, "approval"),
        (with_renamed_sleep, "approval"),
        (without_the_wait, ""),
    ],
)
@in_system
async def test_a_suspended_call_whose_waits_have_changed_is_parked_and_goes_on_anyway_unless_renamed(system, script, signal):
    old = Shop(before_deploy)
    async with system.working(old.app):
        handle = await old.order(system).run.start()
        await asyncio.sleep(10)
    async with system.working(Shop(script).app):
        assert await (handle.signal(signal, "yes") if signal else order(system, "retry"))
        await asyncio.sleep(10)
        [parked] = (await group_status.status(system.client, "g"))["parked"]
        assert "is recorded, but" in str(parked)
        going_on = operator_commands.order(system.client, "g", "Order/1", "retry", choice=Choice.ANYWAY)
        if script in (with_renamed_signal, with_renamed_sleep):
            with pytest.raises(UsageError, match="looks like a rename"):
                await going_on
        else:
            assert (await going_on, await handle.result()) == (True, "yes")


@pytest.mark.part("programs")
@in_system
async def test_sleeps_signals_and_stops_survive_a_division(system):
    shop = Shop()
    async with system.working(shop.app):
        naps = [await shop.order(system, f"n{k}").nap.start() for k in range(6)]
        approvals = [await shop.order(system, f"a{k}").approve.start(padding=k % 2 * 100_000) for k in range(6)]
        parent = await started(shop.order(system).delegate)
        await asyncio.sleep(12)
        await system.divide(4)
        assert await troubles(system) == (0, [])
        assert await parent.cancel(running=True)
        for handle in approvals:
            assert await handle.signal("approval", "yes")
        assert [await one.result() for one in (*naps, *approvals)] == ["rested"] * 6 + ["yes"] * 6
        await assert_stopped(parent)
        assert sorted(shop.steps) == ["release"] + ["reserve"] * 7 + ["wake"] * 6


@pytest.mark.part("programs")
@pytest.mark.parametrize("padding", [0, 100_000], ids=["in the commit", "in a log"])
@in_system
async def test_sleeping_calls_and_their_callers_outlast_their_messages_and_their_worker(system, padding):
    shop = Shop()
    async with system.working(shop.app) as worker:
        await shop.order(system, "nap").nap.start()
        await shop.order(system, "stop").approve.start(padding=padding)
        await shop.order(system).delegate.start(padding=padding)
        await asyncio.sleep(10)
        for key in ("nap", "stop", "1", "1+"):
            await system.client.trim(f"Order/{key}", before=2)
        worker.cancel()
    async with system.working(shop.app):
        await asyncio.sleep(15)
        assert await troubles(system) == (0, [])
        shown = await entry(system, "stop")
        assert (shown["kind"], shown["method"], shown["caller"], shown["status"]) == (
            "deleted",
            "approve",
            "alice",
            "suspended",
        )
        assert await (await shop.order(system, "stop").approve.handle(1)).cancel(running=True)
        assert await (await shop.order(system, "1+").approve.handle(1)).signal("approval", "yes")
        assert await (await shop.order(system).delegate.handle(1)).result() == "yes"
        assert await (await shop.order(system, "nap").nap.handle(1)).result() == "rested"
        await assert_stopped(await shop.order(system, "stop").approve.handle(1))
