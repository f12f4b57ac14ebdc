"""Each step, child and scheduled call has a key of its own, which all its attempts share. Draws differ between systems."""

import asyncio
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from functools import partial
from uuid import UUID

import pytest

from moving import export_to, load
from trilogue import App, Context, RetryPolicy, retried
from trilogue.client import CallFailed, UsageError
from trilogue.testing import TestSystem, at_every_crash_point

pytestmark = pytest.mark.real_clock

NOW = datetime(2040, 1, 1, tzinfo=UTC)
ONCE = RetryPolicy(attempts=1)
app = App("shop")
seen = []
broken = []


def note(what, key):
    seen.append((what, key))


def note_header(what, *, headers):
    note(what, headers["Idempotency-Key"])


def keys_by_work():
    found = {}
    for what, key in seen:
        found.setdefault(what, set()).add(key)
    return found


def assert_one_key_each(count):
    found = keys_by_work()
    assert [len(keys) for keys in found.values()] == [1] * count
    assert len(set.union(*found.values())) == count


@app.actor
@dataclass
class Till:
    drawn: str = ""

    async def steps(self, ctx: Context) -> None:
        async def outer():
            note("outer", ctx.step_key)
            await ctx.once("inner", note, "inner", ctx.step_key)

        await ctx.once("argument", note, "argument", ctx.step_key)
        await ctx.once("keyword é\n", note, "keyword", key=ctx.step_key)
        await ctx.once("nested", note_header, "nested", headers={"Idempotency-Key": ctx.step_key})
        await ctx.once("partial", partial(note, "partial", key=ctx.step_key))
        await ctx.once("thread", lambda: note("thread", ctx.step_key))
        await ctx.once("outer", outer)

    async def both_ways(self, ctx: Context) -> bool:
        return await ctx.once("compare", lambda key: key == ctx.step_key, ctx.step_key)

    @retried(ONCE)
    async def misuse(self, ctx: Context, how: str) -> None:
        key = ctx.step_key
        if how == "text":
            await ctx.once("pay", note, "pay", f"{key}/refund")
        elif how == "captured":
            await ctx.once("pay", lambda: note("pay", str(key)))
        else:
            await ctx.actor(Till, "other").take(key)

    def take(self, text: str) -> None:
        note("taken", text)

    def count(self, ctx: Context, amount: int = 0) -> str:
        note(len(seen), ctx.key)
        return ctx.key

    async def parent(self, ctx: Context) -> None:
        child = ctx.actor(Till, "child")
        await asyncio.gather(child.count(1), child.count(1), child.count(2))
        await child.count.start(1)
        await child.count.options(name="named")(1)
        await ctx.sleep("pause", 60)
        await child.count(1)
        child.count.send(1)
        child.count.options(reply_to=self.replied).send(1)
        for target in child, ctx.actor(self):
            target.count.schedule(after=1)(1)
            target.count.schedule(after=1)(1)

    def replied(self, ctx: Context) -> None:
        note(len(seen), ctx.key)

    @retried(ONCE)
    def flaky(self, ctx: Context) -> None:
        note("flaky", (ctx.key, ctx.uuid()))
        if broken:
            raise RuntimeError("down")

    @retried(ONCE)
    async def call_flaky(self, ctx: Context) -> None:
        await ctx.actor(Till, "child").flaky()

    async def hold(self, ctx: Context) -> None:
        await ctx.once("reserve", lambda: note(len(seen), ctx.step_key))
        await ctx.sleep("wait", 3600)

    async def give_up_twice(self, ctx: Context) -> None:
        for number in range(2):
            holding = asyncio.ensure_future(ctx.actor(Till, "child").hold.options(name="hold")())
            await ctx.sleep(f"patience {number}", 60)
            holding.cancel()
            await asyncio.wait([holding])

    def draw(self, ctx: Context) -> str:
        self.drawn += f"{ctx.key} {ctx.uuid()} {ctx.random.random()} "
        return self.drawn

    def plan(self, ctx: Context) -> None:
        ctx.actor(self).draw.schedule(after=5)()
        ctx.actor(self).draw.schedule(every=50, name="regularly")()
        ctx.actor(self).draw.send()

    async def draw_and_wait(self, ctx: Context) -> None:
        await ctx.once("before", note, "draw", first := ctx.uuid())
        await ctx.sleep("pause", 60)
        await ctx.once("after", note, "draw", first)


@pytest.fixture
def system():
    seen.clear()
    broken.clear()
    with TestSystem(app, now=NOW) as system:
        yield system


def till(system, name="1"):
    return system.client.actor(Till, name)


@pytest.mark.part("programs")
@at_every_crash_point
def test_each_step_has_one_key_however_it_is_passed(system):
    seen.clear()
    till(system, "café").steps()
    assert_one_key_each(7)
    assert all(str(UUID(key)) == key for _, key in seen)


def test_the_steps_of_two_calls_have_other_keys(system):
    for name in "1", "1", "2":
        till(system, name).steps()
    assert len({key for _, key in seen}) == len(seen) == 21


def test_a_step_reads_the_key_that_it_gets_as_an_argument(system):
    assert till(system).both_ways()


@pytest.mark.parametrize("how", ["text", "captured", "child"])
def test_a_step_key_that_reaches_no_step_raises(system, how):
    with pytest.raises((CallFailed, UsageError)):
        till(system).misuse(how)
    assert seen == []


def test_equal_children_sends_replies_and_schedules_have_different_keys(system):
    for _ in range(2):
        till(system).parent.start()
    system.advance(minutes=5)
    assert_one_key_each(2 * 13)


def test_a_child_that_is_given_up_and_made_again_has_a_new_key(system):
    till(system).give_up_twice.start()
    system.advance(minutes=5)
    assert_one_key_each(2)


def test_a_clients_call_has_its_seq_as_its_key(system):
    assert [till(system).count(), till(system).count()] == ["shop/Till/1/1", "shop/Till/1/2"]


def test_a_child_without_steps_keeps_its_key_and_draws_when_its_parent_is_resumed(system):
    broken.append(True)
    handle = till(system).call_flaky.start()
    with pytest.raises(CallFailed):
        handle.result()
    broken.clear()
    handle.resume().result()
    assert len(seen) > 1
    assert_one_key_each(1)


def test_a_schedule_that_is_cancelled_and_set_again_has_new_keys(system):
    count = till(system).count
    for amount in 10, 25:
        count.schedule(at=NOW - timedelta(days=1), every=timedelta(days=365))(amount)
        system.settle()
        count.unschedule()
        system.advance(days=100)
    assert_one_key_each(2)


def draws_of(system):
    till(system).plan()
    till(system).draw()
    till(system, "2").draw.schedule(cron="* * * * *")()
    system.advance(seconds=60)
    words = (till(system).draw() + till(system, "2").draw()).split()
    return {word for word in words if not word.startswith("shop/")}


def test_two_systems_with_the_same_clock_draw_other_values(system):
    first = draws_of(system)
    with TestSystem(app, now=NOW) as other:
        assert len(first) == 14
        assert first.isdisjoint(draws_of(other))


def test_a_rebuild_repeats_the_keys_and_draws_of_scheduled_calls_and_children(system):
    till(system).plan()
    system.advance(seconds=120)
    assert app.rebuild(system.client, Till).unchanged == 1


@pytest.mark.part("programs")
def test_a_waiting_call_keeps_its_draws_in_a_move(system, tmp_path):
    till(system).draw_and_wait.start()
    system.settle()
    system.stop(app)
    export_to(system, tmp_path, last=True)
    with TestSystem(now=system.now) as new:
        load(new, tmp_path)
        new.start(app)
        new.advance(minutes=2)
    assert len(seen) == 2
    assert_one_key_each(1)
