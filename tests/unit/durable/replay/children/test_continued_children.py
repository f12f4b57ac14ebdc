"""A parent that is retried or resumed continues the children whose failures it has not acted on."""

import asyncio
from collections import Counter
from dataclasses import dataclass, field

import pytest

from trilogue import App, Context, RetryPolicy, TerminalError, retried, signal_queue
from trilogue.client import UsageError
from trilogue.testing import at_every_crash_point

pytestmark = pytest.mark.real_clock

app = App("parents")
bank = App("bank")
broken: set[str] = set()
charges: list[str] = []
scenarios = []


@pytest.fixture(autouse=True)
def _new_world():
    broken.clear()
    charges.clear()


@dataclass
class Paying:
    paid: list[int] = field(default_factory=list)

    @retried(RetryPolicy(attempts=1))
    async def collect(self, ctx: Context, cents: int, delay_s: float = 0, blob: bytes = b"") -> int:
        await ctx.once("charge", charges.append, ctx.key)
        if delay_s:
            await ctx.sleep("settle", delay_s)
        if ctx.id in broken or f"{cents} cent" in broken or cents < 0:
            raise KeyError(ctx.id)
        self.paid.append(cents)
        return cents + len(blob)


@app.actor
@dataclass
class Payment(Paying):
    def book(self, cents: int) -> int:
        self.paid.append(cents)
        return cents

    @retried(RetryPolicy(attempts=1))
    async def collect_and_leave(self, ctx: Context, cents: int) -> int:
        ctx.forget()
        return await self.collect(ctx, cents)

    @retried(RetryPolicy(attempts=1))
    async def delegate(self, ctx: Context, cents: int) -> int:
        await ctx.once("note", charges.append, ctx.key)
        return await ctx.actor(Payment, "a").collect(cents)

    async def ship(self, ctx: Context) -> str | None:
        if ctx.id in broken:
            raise KeyError(ctx.id)
        try:
            return await ctx.receive("go", str, timeout=7200)
        except asyncio.CancelledError:
            await ctx.once("release", charges.append, "release")
            raise

    @signal_queue("vote")
    async def count_votes(self, ctx: Context) -> list[str]:
        votes = [await ctx.receive("vote", str)]
        if ctx.id in broken:
            raise KeyError(ctx.id)
        while vote := await ctx.receive("vote", str, timeout=600):
            votes.append(vote)
        return votes


@bank.actor
@dataclass
class Transfer(Paying):
    pass


@app.actor
@dataclass
class Order:
    result: object = None

    @retried(RetryPolicy(attempts=1))
    async def place(self, ctx: Context) -> object:
        self.result = await scenarios[-1](ctx)
        return self.result

    @retried(RetryPolicy(attempts=2, first_delay_s=300, jitter=0))
    async def place_twice(self, ctx: Context) -> object:
        return await self.place(ctx)


def payment(ctx, id="a"):
    return ctx.actor(Payment, id)


def fail(system, scenario, *ids, method="place"):
    """Start an order whose payments with these ids have a bug, and fix that after two minutes."""
    scenarios.append(scenario)
    broken.update(ids)
    system.allow_failures()
    system.start(app, bank)
    handle = getattr(system.client.actor(Order, "1"), method).start()
    system.advance(minutes=2)
    broken.clear()
    return handle


def finish(system, handle, method="place"):
    handle = handle.resume() if method == "place" else handle
    system.advance(hours=1)
    return handle.result(5)


def park(system, handle, reason):
    """Resume the order, which must be parked for this reason before any child runs again."""
    before = [*charges]
    handle = handle.resume()
    system.settle()
    [failure] = system.failures
    assert reason in failure.error
    assert charges == before
    return handle


def finish_anyway(system, handle):
    system.retry("Order/1", anyway=True)
    system.advance(hours=1)
    return handle.result(5)


def paid(system, id="a"):
    return app.state(system.client, f"Payment/{id}").paid


def charged_once(count):
    return [*Counter(charges).values()] == count * [1]


both_ways = pytest.mark.parametrize("method", ["place", "place_twice"])


@pytest.mark.part("programs")
@both_ways
def test_a_failed_child_continues_and_one_that_succeeded_does_not_run(system, method):
    async def scenario(ctx):
        return [await payment(ctx, "good").collect(1), await payment(ctx).collect(2)]

    assert finish(system, fail(system, scenario, "a", method=method), method) == [1, 2]
    assert [key.rpartition("/")[0] for key in charges] == ["parents/Payment/good", "parents/Payment/a"]
    assert app.calls(system.client, status="failed") == []


@pytest.mark.part("programs")
@pytest.mark.parametrize(("method", "is_started"), [("place", True), ("place_twice", True), ("place_twice", False)])
def test_one_further_attempt_continues_all_children_of_a_gather_whenever_they_failed(system, method, is_started):
    async def scenario(ctx):  # The end of `place` would stop the children that it awaits.
        children = [payment(ctx, "a"), payment(ctx, "b"), ctx.actor(Transfer, "c"), payment(ctx, "good")]
        if is_started:
            handles = [await child.collect.start(k, delay_s=10 * k) for k, child in enumerate(children)]
            return await asyncio.gather(*(handle.result() for handle in handles))
        return await asyncio.gather(*(child.collect(k, delay_s=10 * k) for k, child in enumerate(children)))

    assert finish(system, fail(system, scenario, "a", "b", "c", method=method), method) == [0, 1, 2, 3]
    assert charged_once(4)


@pytest.mark.part("programs")
def test_each_of_several_calls_to_one_actor_continues_its_own_failure(system):
    amounts = [1, 2, 3]

    async def scenario(ctx):
        return await asyncio.gather(*(payment(ctx).collect(cents) for cents in amounts))

    handle = fail(system, scenario, "a", method="place_twice")
    amounts.reverse()
    assert finish(system, handle, "place_twice") == [3, 2, 1]
    assert charged_once(3)


def test_a_grandchild_continues_too(system):
    async def scenario(ctx):
        return await payment(ctx, "middle").delegate(5)

    assert finish(system, fail(system, scenario, "a")) == 5
    assert charged_once(2)


@pytest.mark.part("programs")
@pytest.mark.parametrize("name", ["collect", "collect_and_leave"])
@pytest.mark.parametrize("is_child_first", [True, False])
def test_a_child_runs_once_if_it_and_its_parent_are_both_resumed(system, is_child_first, name):
    async def scenario(ctx):
        return await getattr(payment(ctx), name)(5)

    handle = fail(system, scenario, "a")
    calls = app.calls(system.client, status="failed")
    for call in reversed(calls) if is_child_first else calls:
        app.resume(system.client, [call])
        system.settle()
    assert handle.resume().result() == 5
    assert charged_once(1)
    assert paid(system) == ([5] if name == "collect" else [])
    assert app.calls(system.client, status="failed") == []


def test_a_method_that_catches_the_error_and_calls_again_makes_a_new_call(system):
    async def scenario(ctx):
        try:
            return await payment(ctx).collect(5)
        except KeyError:
            await ctx.sleep("back off", 600)
            return await payment(ctx).collect(5)

    handle = fail(system, scenario, "a")
    system.advance(hours=1)
    assert handle.result() == 5
    assert [key.rpartition("/")[0] for key in charges] == ["parents/Payment/a"] * 2
    assert charges[0] != charges[1]


def collect(ctx, cents, name="", **arguments):
    return payment(ctx).collect.options(name=name or None)(cents, **arguments)


@pytest.mark.sampled("programs")
@pytest.mark.parametrize("names", [("", ""), ("payment", "payment"), ("", "payment"), ("payment", "")], ids=str)
@pytest.mark.parametrize("wrap", [lambda call: call, asyncio.ensure_future], ids=["same task", "new task"])
def test_a_child_continues_with_the_arguments_of_a_fixed_parent_once_they_are_accepted(system, names, wrap):
    handle = fail(system, lambda ctx: collect(ctx, -5, names[0]))
    scenarios.append(lambda ctx: wrap(collect(ctx, 5, names[1])))
    assert finish_anyway(system, park(system, handle, "has other arguments")) == 5
    assert charged_once(1)


@pytest.mark.part("programs")
def test_the_children_of_a_gather_to_one_actor_continue_with_a_further_argument_once_that_is_accepted(system):
    handle = fail(system, lambda ctx: asyncio.gather(collect(ctx, 1), collect(ctx, 2)), "a", method="place_twice")
    scenarios.append(lambda ctx: asyncio.gather(collect(ctx, 1, delay_s=1), collect(ctx, 2, delay_s=1)))
    system.advance(hours=1)
    [failure] = system.failures
    assert "has other arguments" in failure.error
    assert finish_anyway(system, handle) == [1, 2]
    assert charged_once(2)


def test_a_release_that_has_changed_a_failing_childs_argument_can_be_rolled_back(system):
    handle = fail(system, lambda ctx: collect(ctx, 5), "a")
    scenarios.append(lambda ctx: collect(ctx, -5))
    handle = park(system, handle, "has other arguments")
    scenarios.pop()
    system.retry("Order/1")
    assert handle.result(5) == 5
    assert charged_once(1)


@pytest.mark.part("programs")
@pytest.mark.parametrize("failing", [[1], [2], [1, 3]], ids=str)
def test_started_children_whose_arguments_have_changed_continue_by_their_order_once_that_is_accepted(system, failing):
    blob = b"a" * 16

    async def scenario(ctx):
        handles = [await payment(ctx).collect.start(cents, blob=blob) for cents in (1, 2, 3)]
        await ctx.sleep("rest", 30)
        results = [await handle.result() - 16 for handle in handles]
        await ctx.sleep("rest", 1800)
        return results

    handle = fail(system, scenario, *(f"{cents} cent" for cents in failing))
    blob = b"b" * 16
    assert finish_anyway(system, park(system, handle, "has other arguments")) == [1, 2, 3]
    assert charged_once(3)


@pytest.mark.part("programs")
@pytest.mark.parametrize("is_paced", [False, True])
def test_a_new_child_leaves_a_failed_one_to_its_own_task(system, is_paced):
    async def scenario(ctx):
        async def one(cents, permit=asyncio.Semaphore()):  # noqa: B008
            if is_paced:
                await asyncio.sleep(cents if broken else 10 - cents)
            await permit.acquire()
            result = await collect(ctx, cents)
            permit.release()  # A failure keeps it. Otherwise the next child would race with the stop that ends `place`.
            return result

        return await asyncio.gather(*map(one, range(1, 6)))

    assert finish(system, fail(system, scenario, "2 cent")) == [1, 2, 3, 4, 5]
    assert charged_once(5)


@pytest.mark.part("programs")
@pytest.mark.parametrize("has_begun", [True, False])
def test_a_child_that_its_parents_failure_has_stopped_needs_a_choice_only_if_it_had_begun(system, has_begun):
    async def scenario(ctx):
        if not has_begun:
            await payment(ctx, "b").collect.start(9, delay_s=30)
        return await asyncio.gather(payment(ctx).collect(1, delay_s=10), payment(ctx, "b").collect(2, delay_s=600))

    handle = fail(system, scenario, "a")
    assert charged_once(2)
    if has_begun:
        assert finish_anyway(system, park(system, handle, "a new call may repeat its work")) == [1, 2]
    else:
        assert finish(system, handle) == [1, 2]
    assert charged_once(3)
    assert (paid(system), paid(system, "b")) == ([1], [2] if has_begun else [9, 2])


async def sent(ctx):
    payment(ctx).collect.send(7)


@pytest.mark.part("programs")
def test_a_failed_child_does_not_charge_again_under_another_name(system):
    handle = fail(system, lambda ctx: collect(ctx, 5, "payment"), "a")
    scenarios.append(lambda ctx: collect(ctx, 7, "other"))
    park(system, handle, "named 'payment'")
    with pytest.raises(UsageError, match="looks like a rename"):
        system.retry("Order/1", anyway=True)
    assert charged_once(1)


@pytest.mark.parametrize("fixed", [sent, lambda ctx: asyncio.gather(collect(ctx, 7), collect(ctx, 8))])
def test_a_call_beside_a_failed_one_that_nothing_accounts_for_runs_only_after_a_choice(system, fixed):
    handle = fail(system, lambda ctx: collect(ctx, 5, "payment"), "a")
    scenarios.append(fixed)
    handle = park(system, handle, "Recorded: the call collect(cents=5)")
    assert charged_once(1)
    system.retry("Order/1", anyway=True)
    system.settle()
    assert handle.done()
    assert (paid(system)[0], {*Counter(charges).values()}) == (7, {1})


@pytest.mark.part("programs")
def test_a_child_with_large_arguments_continues(system):
    async def scenario(ctx):
        return await payment(ctx).collect(0, blob=bytes(3 << 20))

    assert finish(system, fail(system, scenario, "a")) == 3 << 20
    assert charged_once(1)


@pytest.mark.part("programs")
@both_ways
def test_a_started_child_gets_each_signal_once(system, method):
    async def scenario(ctx):
        child = await payment(ctx).count_votes.start()
        await child.signal("vote", "before")
        await ctx.sleep("pause", 30)
        await child.signal("vote", "after its failure")
        return await child.result()

    assert finish(system, fail(system, scenario, "a", method=method), method) == ["before", "after its failure"]


@pytest.mark.part("programs")
def test_a_call_that_leaves_with_its_parents_failure_is_not_made_again(system):
    async def scenario(ctx):
        task = asyncio.ensure_future(payment(ctx).book(5))  # The parent's stop cannot end a plain method halfway.
        for _ in range(turns):
            await asyncio.sleep(0)
        if "parent" in broken:
            raise TerminalError("bug")
        return await task

    for turns in range(5):
        assert finish(system, fail(system, scenario, "parent")) == 5
        assert paid(system) == [5] * (turns + 1)


def test_a_child_whose_journal_has_expired_parks_its_parent_until_that_may_go_on_anyway(system):
    async def scenario(ctx):
        child = asyncio.ensure_future(payment(ctx).collect(5))
        await ctx.sleep("rest", 29 * 86_400)
        return await child

    handle = fail(system, scenario, "a")
    system.advance(days=31)
    second = handle.resume()
    with pytest.warns(RuntimeWarning, match="cannot be continued"):
        system.settle()
    [parked] = system.failures
    assert "journal has expired or was deleted" in parked.error
    assert charged_once(1)
    system.retry("Order/1", anyway=True)
    assert second.result() == 5


@pytest.mark.part("programs")
@at_every_crash_point
def test_a_parent_and_its_child_finish_once_through_every_crash(system):
    async def scenario(ctx):
        return await payment(ctx).collect(5)

    charges.clear()
    fail(system, scenario, "a")
    app.resume(system.client, app.calls(system.client, status="failed"))
    system.settle()
    assert (app.state(system.client, "Order/1").result, paid(system)) == (5, [5])
    assert [key.rpartition("/")[0] for key in {*charges}] == ["parents/Payment/a"]


@both_ways
def test_a_failed_child_does_not_take_the_record_of_a_later_call_to_its_actor(system, method):
    async def scenario(ctx):
        handles = [await payment(ctx, id).collect.start(cents) for id, cents in (("a", 1), ("b", 1), ("a", 2))]
        return [await handle.result() for handle in handles]

    broken.add("1 cent")
    assert finish(system, fail(system, scenario, method=method), method) == [1, 1, 2]
    assert charged_once(3)


def resume_child_and_parent(system, handle):
    app.resume(system.client, app.calls(system.client, Payment, status="failed"))
    system.settle()
    return handle.resume()


@pytest.mark.part("programs")
def test_a_parent_does_not_time_out_behind_its_resumed_child(system):
    async def scenario(ctx):
        return await payment(ctx).ship() or "waited"

    handle = resume_child_and_parent(system, fail(system, scenario, "a"))
    system.advance(hours=3)
    assert handle.result() == "waited"


@pytest.mark.part("programs")
def test_a_parents_signal_reaches_its_resumed_child(system):
    async def scenario(ctx):
        child = await payment(ctx).ship.start()
        await ctx.sleep("pause", 30)
        await child.signal("go", "signalled")
        return await child.result()

    handle = resume_child_and_parent(system, fail(system, scenario, "a"))
    system.advance(hours=3)
    assert handle.result() == "signalled"


@pytest.mark.parametrize("is_by_handle", [False, True])
def test_a_parents_stop_reaches_its_resumed_child(system, is_by_handle):
    async def scenario(ctx):
        child = await payment(ctx).ship.start()
        if is_by_handle and not broken:
            return await child.cancel(running=True)
        return await child.result()

    handle = resume_child_and_parent(system, fail(system, scenario, "a"))
    system.settle()
    handle.cancel(running=True)
    system.settle()
    assert charges == ["release"]


def test_a_child_that_an_operator_has_resumed_long_ago_is_never_made_again(system):
    async def scenario(ctx):
        child = await payment(ctx).collect.start(5)
        await ctx.sleep("rest", 10 * 86_400)
        if "parent" in broken:
            raise KeyError("parent")
        return await child.result()

    handle = fail(system, scenario, "a")
    broken.add("parent")
    app.resume(system.client, app.calls(system.client, status="failed"))
    system.advance(days=34)
    broken.clear()
    assert handle.resume().result() == 5
    assert (charged_once(1), paid(system)) == (True, [5])


def test_a_failed_call_that_comes_after_another_has_taken_its_place_parks_the_parent(system):
    amounts = [100]

    async def scenario(ctx):
        return [await payment(ctx).collect(cents) for cents in amounts]

    handle = fail(system, scenario, "a")
    amounts.insert(0, 5)
    park(system, handle, "Recorded: the call collect(cents=100)")
    assert charged_once(1)


def test_a_failed_call_that_a_deploy_makes_one_way_parks_the_parent(system):
    async def scenario(ctx):
        collect = payment(ctx).collect
        if broken:
            await collect(5)
        else:
            collect.send(5)

    handle = park(system, fail(system, scenario, "a"), "Recorded: the call collect(cents=5)")
    broken.add("the former code")
    system.retry("Order/1")
    handle.result(5)
    assert (charged_once(1), paid(system)) == (True, [5])
    assert app.calls(system.client, status="failed") == []
