"""`send`, `start` and `handle` in a method, and what the method does with a handle."""

import asyncio
from contextlib import suppress
from dataclasses import dataclass, field

import pytest

import three_children
from deployed import Shop
from trilogue import App, CallFailed, Context, InvalidArguments, NoResult, RetryPolicy, retried, signal_queue
from trilogue.client import InvalidRange, UsageError
from trilogue.testing import TestSystem, at_every_crash_point

pytestmark = pytest.mark.real_clock

app = App("families")
ran: list[str] = []


@app.actor
@dataclass
class Child:
    got: list[int] = field(default_factory=list)

    def add(self, number: int) -> int:
        self.got.append(number)
        return number

    def large(self) -> bytes:
        return b"x" * (3 << 20)

    @signal_queue("number")
    async def collect(self, ctx: Context, count: int) -> list[int]:
        try:
            self.got += [await ctx.receive("number", int) for _ in range(count)]
        except asyncio.CancelledError:
            await ctx.once("undo", ran.append, f"undo {ctx.id}")
            raise
        return self.got

    async def flaky(self, ctx: Context) -> int:
        number = await ctx.receive("number", int)
        ran.append("flaky")
        if len(ran) == 1:
            raise OSError("down")
        return number

    async def call_back(self, ctx: Context) -> None:
        await ctx.actor(Parent, "p").hear()

    async def await_parents_call(self, ctx: Context) -> None:
        await (await ctx.actor(Parent, "p").run.handle()).result()

    async def await_signal_then_parent(self, ctx: Context) -> None:
        await ctx.receive("go")
        await ctx.actor(Parent, "p").hear()


@app.actor
@dataclass
class Parent:
    heard: int = 0

    def hear(self) -> None:
        self.heard += 1

    @retried(RetryPolicy(attempts=1))
    async def run(self, ctx: Context, scenario: str) -> object:
        return await SCENARIOS[scenario](ctx)

    @retried(RetryPolicy(attempts=2))
    async def retry(self, ctx: Context) -> int:
        handle = await child(ctx).flaky.start()
        await handle.signal("number", 5)
        return await handle.result()

    @retried(RetryPolicy(attempts=2))
    async def run_twice(self, ctx: Context, scenario: str) -> object:
        return await SCENARIOS[scenario](ctx)

    def plain(self, ctx: Context, verb: str) -> None:
        getattr(child(ctx).add, verb)(1)


SCENARIOS = {}


def child(ctx, id="c"):
    return ctx.actor(Child, id)


def begin(system, scenario, is_running=False, method="run"):
    SCENARIOS["it"] = scenario
    ran.clear()
    if not is_running:
        system.start(app)
    handle = getattr(system.client.actor(Parent, "p"), method).start("it")
    system.settle()
    return handle


def got(system, id="c"):
    system.settle()
    return app.state(system.client, f"Child/{id}").got


@pytest.fixture
def system():
    with TestSystem() as system:
        yield system


@pytest.mark.part("programs")
@at_every_crash_point(orders=1)
def test_three_children_are_started_signalled_stopped_and_awaited_once(system):
    three_children.effects.clear()
    system.start(three_children.app)
    handle = system.client.actor(three_children.Tour, "1").book.start()
    system.advance(minutes=5)
    assert handle.result() == ["yes", "CallCancelled", "free"]
    assert three_children.counted_effects() == {"reserve inn": 1, "reserve hotel": 1, "reserve tent": 1, "release hotel": 1}
    states = [three_children.app.state(system.client, f"Room/{id}").guests for id in ("inn", "hotel", "tent")]
    assert states == [1, 0, 1]
    assert three_children.app.state(system.client, "Ledger/main").tours == 1


@pytest.mark.part("programs")
@at_every_crash_point
def test_sent_started_and_awaited_calls_keep_their_order(system):
    async def scenario(ctx):
        await child(ctx).add.start(1)
        second = await child(ctx).add.start(2)
        await child(ctx).add(3)
        child(ctx).add.send(4)
        return [second.seq, await second.done(), *await asyncio.gather(second.result(), second.result()), await second.cancel()]

    assert begin(system, scenario).result() == [2, True, 2, 2, False]
    assert got(system) == [1, 2, 3, 4]


@pytest.mark.part("programs")
@at_every_crash_point
def test_a_result_can_be_awaited_again_after_timeouts(system):
    async def scenario(ctx):
        handles = [await child(ctx, id).collect.start(1) for id in "ab"]
        timeouts = 0
        for handle in handles * 2:
            try:
                async with asyncio.timeout(30):
                    await handle.result()
            except TimeoutError:
                timeouts += 1
        for handle in handles:
            await handle.signal("number", timeouts)
        return [await handle.result() for handle in handles]

    handle = begin(system, scenario)
    system.advance(minutes=10)
    assert handle.result() == [[4], [4]]


@pytest.mark.part("programs")
def test_more_signals_than_an_actor_remembers_count_once_through_a_crash(system):
    async def scenario(ctx):
        handle = await child(ctx).collect.start(81)
        await asyncio.gather(*(handle.signal("number", number) for number in range(80)))
        await handle.signal("number", -1)
        return await handle.result()

    system.crash("after_step", session="Parent/p", nth=75)
    assert begin(system, scenario).result() == [*range(80), -1]
    assert len(system.crashes) == 1


@pytest.mark.part("programs")
@at_every_crash_point
def test_a_method_reaches_a_call_that_a_client_has_started(system):
    async def scenario(ctx):
        handle = await child(ctx).collect.handle()
        await handle.signal("number", 7)
        result = await handle.result()
        await ctx.sleep("replay", 60)
        return [handle.seq, result, await (await child(ctx).collect.handle(handle.seq)).result()]

    system.start(app)
    system.client.actor(Child, "c").add(1)
    system.client.actor(Child, "c").collect.start(1)
    handle = begin(system, scenario, is_running=True)
    system.advance(minutes=2)
    assert handle.result() == [2, [1, 7], [1, 7]]


def test_large_results_of_started_and_found_calls(system):
    async def scenario(ctx):
        started = await child(ctx).large.start()
        sizes = [len(await started.result()), len(await (await child(ctx).large.handle(started.seq)).result())]
        await ctx.sleep("replay", 60)
        return sizes

    handle = begin(system, scenario)
    system.advance(minutes=2)
    assert handle.result() == [3 << 20] * 2


def test_a_started_call_outlives_its_parent_and_may_await_it(system):
    async def scenario(ctx):
        await child(ctx).call_back.start()
        await ctx.actor(Parent, "p").hear.start()

    begin(system, scenario).result()
    system.settle()
    assert app.state(system.client, "Parent/p").heard == 2


@pytest.mark.part("programs")
@pytest.mark.parametrize("is_own", [True, False])
def test_a_parent_and_a_child_that_wait_for_each_other_time_out(system, is_own):
    async def scenario(ctx):
        method = child(ctx).await_signal_then_parent
        handle = await (method.start() if is_own else method.handle())
        await handle.signal("go")
        await handle.result()

    system.start(app)
    if not is_own:
        system.client.actor(Child, "c").await_signal_then_parent.start()
    handle = begin(system, scenario, is_running=True)
    system.advance(minutes=5)
    with pytest.raises(CallFailed, match="did not begin in time"):
        handle.result()


@pytest.mark.part("programs")
@at_every_crash_point
def test_a_stop_reaches_the_calls_that_the_parent_has_started_and_no_others(system):
    async def scenario(ctx):
        handles = [await child(ctx, id).collect.start(1) for id in "abc"]
        found = await child(ctx, "other").collect.handle()
        try:
            await asyncio.gather(handles[0].result(), found.result())
        except asyncio.CancelledError:
            with suppress(CallFailed):
                await handles[1].result()
            await child(ctx, "b").add(9)
            raise

    system.start(app)
    other = system.client.actor(Child, "other").collect.start(1)
    assert begin(system, scenario, is_running=True).cancel(running=True)
    assert got(system, "b") == [9]
    assert {*ran} == {"undo a", "undo b", "undo c"}
    assert not other.done()


def test_a_retry_continues_a_failed_child_with_its_signal(system, recwarn):
    ran.clear()
    system.start(app)
    handle = system.client.actor(Parent, "p").retry.start()
    system.advance(minutes=1)
    assert handle.result() == 5
    assert [one.message for one in recwarn if one.category is RuntimeWarning] == []


def test_a_refused_signal_can_be_caught_and_corrected(system):
    async def scenario(ctx):
        handle = await child(ctx).collect.start(1)
        await ctx.sleep("until it waits", 60)
        with suppress(InvalidArguments):
            await handle.signal("number", "seven")
        await ctx.sleep("replay", 60)
        await handle.signal("number", 7)
        return await handle.result()

    handle = begin(system, scenario)
    with pytest.warns(Warning, match="never got the signal"):
        system.advance(minutes=5)
    assert handle.result() == [7]


def test_a_retry_does_not_start_a_stopped_child_again(system):
    async def scenario(ctx):
        handle = await child(ctx).collect.start(1)
        await ctx.sleep("until it waits", 60)
        await handle.cancel(running=True)
        with suppress(CallFailed):
            await handle.result()
        return handle.seq // (ctx.attempt - 1)

    handle = begin(system, scenario, method="run_twice")
    system.advance(minutes=5)
    assert (handle.result(), ran) == (1, ["undo c"])


@pytest.mark.parametrize("has_keys", [True, False])
def test_a_retry_may_send_its_signals_in_another_order(system, has_keys):
    async def scenario(ctx):
        handle = await child(ctx).collect.start(3)
        for number in (1, 2) if ctx.attempt == 1 else (2, 1):
            await handle.signal("number", number, key=str(number) if has_keys else None)
        if ctx.attempt == 1:
            raise OSError("down")
        await handle.signal("number", 3)
        return await handle.result()

    system.allow_failures()
    handle = begin(system, scenario, method="run_twice")
    system.advance(minutes=5)
    assert handle.result() == [1, 2, 3]


@pytest.mark.parametrize("has_keys", [True, False])
def test_a_retry_that_sends_a_new_signal_before_a_recorded_one_is_parked(system, has_keys):
    async def scenario(ctx):
        handle = await child(ctx).collect.start(2)
        for number in (1, 2) if ctx.attempt == 1 else (2, 1):
            await handle.signal("number", number, key=str(number) if has_keys else None)
            if ctx.attempt == 1:
                raise OSError("down")

    system.allow_failures()
    begin(system, scenario, method="run_twice")
    system.advance(minutes=5)
    [failure] = system.failures
    assert "the replay differs from the journal" in failure.error
    assert len(app.calls(system.client, Child)) == 1  # It still waits for its second number.


@pytest.mark.sampled("programs", every=2)
@pytest.mark.parametrize(
    ("before", "after", "expected"),
    [([], [2], [1, 2]), ([3, 1], [2], [1, 3, 2]), ([1, 3], [2], [1, 3, 2]), ([4], [2], [1, 2])],
    ids=["removed", "added before", "added after", "changed"],
)
def test_a_signal_counts_once_through_a_deploy_whose_difference_is_accepted(system, before, after, expected):
    def signalling(before, after):
        async def scenario(ctx):
            handle = await child(ctx).collect.start(len(expected))
            for number in before:
                await handle.signal("number", number, key="added" if number == 3 else None)
            await ctx.receive("go")
            for number in after:
                await handle.signal("number", number)
            return await handle.result()

        return scenario

    handle = begin(system, signalling([1], [2]))
    SCENARIOS["it"] = signalling(before, after)
    system.allow_failures()
    handle.signal("go")
    system.settle()
    [failure] = system.failures
    assert "the replay differs from the journal" in failure.error
    system.retry("Parent/p", anyway=True)
    system.settle()
    assert handle.result(5) == expected


@pytest.mark.part("programs")
def test_a_cycle_through_a_found_call_gives_a_warning(system):
    async def scenario(ctx):
        await (await child(ctx).await_parents_call.start()).result()

    handle = begin(system, scenario)
    with pytest.warns(Warning, match="actors that await each other"):
        system.advance(minutes=5)
    assert handle.cancel(running=True)


async def finds_own_send(ctx):
    child(ctx).add.send(1)
    await child(ctx).add.handle()


async def awaits_own_start(ctx):
    await (await ctx.actor(Parent, "p").hear.start()).result()


async def awaits_itself(ctx):
    await (await ctx.actor(Parent, "p").run.handle()).result()


async def awaits_one_way(ctx):
    await ctx.actor(Parent, "sender").plain("send")
    await child(ctx).add(2)
    await (await child(ctx).add.handle(1)).result()


async def signals_in_step(ctx):
    handle = await child(ctx).add.start(1)
    await ctx.once("step", handle.signal, "number")


async def finds_other_method(ctx):
    await child(ctx).add(1)
    await child(ctx).collect.handle(1)


MISTAKES = {
    "is one-way, and leaves when": lambda ctx: child(ctx).add.send(1),
    "cannot have reply_to": lambda ctx: child(ctx).add.options(reply_to=ctx.actor(Parent, "p").hear).start(1),
    "has no unfinished call of add": lambda ctx: child(ctx).add.handle(),
    "has no call 9": lambda ctx: child(ctx).add.handle(9),
    "InvalidRange": lambda ctx: child(ctx).add.handle(None),
    "InvalidArguments": lambda ctx: child(ctx).add.start("one"),
    "would wait for each other forever": awaits_own_start,
    "Parent/p -> Parent/p": awaits_itself,
    "has no result: it is one-way": awaits_one_way,
    "leaves only when this method ends": finds_own_send,
    "in a step": signals_in_step,
    "not to 'collect'": finds_other_method,
}


@pytest.mark.parametrize("text", MISTAKES)
def test_a_mistake_fails_the_call_with_its_cause(system, text):
    with pytest.raises(CallFailed, match=text):
        begin(system, MISTAKES[text]).result()


def test_a_plain_method_can_send_but_not_start(system):
    system.start(app)
    system.client.actor(Parent, "p").plain("send")
    with pytest.raises(CallFailed, match="write the method as `async def`"):
        system.client.actor(Parent, "p").plain("start")
    assert got(system) == [1]


@pytest.mark.filterwarnings("ignore:coroutine .* was never awaited")
def test_a_start_without_await_does_nothing_and_fails_its_call(system):
    async def scenario(ctx):
        child(ctx).add.start(1)

    with pytest.raises(UsageError, match=r"start\(…\) of Child.add was never awaited"):
        begin(system, scenario).result()
    with pytest.raises(NoResult):
        system.client.actor(Child, "c").add.handle()
    assert system.client.actor(Child, "c").add.start(2).seq == 1


def test_a_client_finds_the_oldest_unfinished_call_of_a_method(system):
    system.start(app)
    actor = system.client.actor(Child, "c")
    actor.add(0)
    running = actor.collect.start(1)
    for _ in range(70):
        actor.collect.send(0)
    cancelled, waiting = actor.add.start(1), actor.add.start(2)
    assert cancelled.cancel()
    assert (actor.collect.handle().seq, actor.add.handle().seq) == (running.seq, waiting.seq)
    with pytest.raises(NoResult, match="no unfinished call of large"):
        actor.large.handle()
    with pytest.raises(InvalidRange):
        actor.collect.handle(None)


@pytest.mark.part("programs")
@pytest.mark.parametrize("signals", [0, 200])
def test_a_client_finds_a_call_whose_message_was_trimmed(system, signals):
    system.start(app)
    actor = system.client.actor(Child, "c")
    running = actor.collect.start(signals + 1)
    for number in range(signals):  # They move the journal out of the commit.
        running.signal("number", number)
    system.settle()
    system.client.trim("Child/c", before=running.seq + 1)
    assert actor.collect.handle().seq == running.seq
    with pytest.raises(NoResult):
        actor.add.handle()


ORDER = """
@app.actor
@dataclass
class Order:
    async def place(self, ctx: Context) -> int:
        {first}
        await ctx.receive("go")
        {second}
        return amount
"""
AWAITED = ORDER.format(first='amount = await ctx.actor(Wallet, "1").charge(5)', second="")
STARTED = ORDER.format(first='handle = await ctx.actor(Wallet, "1").charge.start(5)', second="amount = await handle.result()")
AT_ONCE = ORDER.format(first='amount = await (await ctx.actor(Wallet, "1").charge.start(5)).result()', second="")
FORMS = {"awaited": AWAITED, "started": STARTED, "at once": AT_ONCE, "dearer": STARTED.replace("(5)", "(6)")}


@pytest.mark.sampled("programs")
@pytest.mark.parametrize("after", FORMS)
@pytest.mark.parametrize("before", ["awaited", "started", "at once"])
def test_a_deploy_may_change_the_form_of_a_call(system, monkeypatch, before, after):
    shop = Shop(system, monkeypatch)
    shop.deploy(FORMS[before])
    handle = shop.order().place.start()
    system.settle()
    shop.deploy(FORMS[after])
    system.allow_failures()
    handle.signal("go")
    system.settle()
    waits_earlier = before == "started" and after in ("awaited", "at once")  # That adds a wait before the recorded one.
    assert len(system.failures) == (after == "dearer" or waits_earlier)
    for parked in system.failures:
        assert f"Now: the call charge(amount={6 if after == 'dearer' else 5})" in parked.error
        system.retry(parked.session, anyway=True)
    assert (handle.result(), shop.paid) == (5, [5])
