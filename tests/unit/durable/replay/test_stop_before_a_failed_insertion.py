"""The replay of a stopped call may meet a closed child or a bug before it gets to the place of its stop."""

import asyncio
from dataclasses import dataclass

import pytest

from trilogue import App, Context

pytestmark = pytest.mark.real_clock


@pytest.mark.part("programs")
@pytest.mark.filterwarnings("ignore::RuntimeWarning")
def test_a_stop_ends_a_call_that_is_parked_by_a_child_which_a_deploy_has_inserted(trilogue_system):
    system, app, numbers = trilogue_system, App("texts"), [1, 2]

    @app.actor
    @dataclass
    class Phone:
        async def text(self, ctx: Context, number: int) -> None:
            await ctx.once("text", divmod, 1, number)

    @app.actor
    @dataclass
    class Circular:
        async def run(self, ctx: Context) -> None:
            for number in numbers:
                await ctx.actor(Phone, "1").text.options(name=f"text {number}")(number)
            await ctx.receive("go")

    system.allow_failures()
    system.start(app)
    run = system.client.actor(Circular, "1").run
    run.send()
    system.settle()
    numbers.insert(0, 0)
    run.handle(1).signal("go")
    system.advance(hours=3)
    assert [one.is_parked for one in system.failures] == [True]
    assert run.handle(1).cancel(running=True)
    system.settle()
    [parked] = system.failures  # The replay that would compensate differs from the journal too.
    assert "the replay differs from the journal" in parked.error
    system.retry(parked.session, anyway=True)
    system.settle()
    assert app.calls(system.client) == []


def test_a_stop_holds_if_a_new_bug_fails_the_replay_before_it(trilogue_system):
    system, app, bugs, effects = trilogue_system, App("orders"), [], []

    @app.actor
    @dataclass
    class Order:
        async def place(self, ctx: Context) -> None:
            await ctx.once("charge", effects.append, "charge")
            if bugs:
                raise bugs[0]
            try:
                await ctx.sleep("cooling off", 86_400)
            except asyncio.CancelledError:
                await ctx.once("refund", effects.append, "refund")
                raise

    system.allow_failures()
    system.start(app)
    handle = system.client.actor(Order, "1").place.start()
    system.advance(hours=1)
    bugs.append(KeyError("bug"))
    assert handle.cancel(running=True)
    system.settle()
    bugs.clear()
    assert ([one.is_parked for one in system.failures], effects) == ([True], ["charge"])
    system.retry("Order/1")
    system.settle()
    assert effects == ["charge", "refund"]


@pytest.mark.sampled("programs")
@pytest.mark.filterwarnings("ignore::RuntimeWarning")
@pytest.mark.parametrize("kind", ["step", "child"])
@pytest.mark.parametrize("order", ["stop anyway", "anyway stop"])
def test_a_stopped_call_compensates_and_does_not_run_inserted_work(trilogue_system, kind, order):
    system, app, is_deployed, effects = trilogue_system, App("orders"), [], []

    def audit():
        effects.append("audit")
        raise KeyError("bug")

    @app.actor
    @dataclass
    class Auditor:
        async def check(self, ctx: Context) -> None:
            await ctx.once("audit", audit)

    @app.actor
    @dataclass
    class Order:
        async def place(self, ctx: Context) -> None:
            await ctx.once("charge", effects.append, "charge")
            try:
                if is_deployed:
                    await (ctx.once("audit", audit) if kind == "step" else ctx.actor(Auditor, "1").check())
                await ctx.once("pack", effects.append, "pack")
                await ctx.receive("go")
            except asyncio.CancelledError:
                await ctx.once("refund", effects.append, "refund")
                raise

    system.allow_failures()
    system.start(app)
    handle = system.client.actor(Order, "1").place.start()
    system.settle()
    is_deployed.append(True)
    handle.signal("go")
    system.settle()
    if order == "anyway stop":
        system.retry("Order/1", anyway=True)
        system.advance(minutes=1 if kind == "step" else 180)  # The step is still retried, and the child is parked.
        assert "audit" in effects
    effects.clear()
    assert handle.cancel(running=True)
    system.settle()
    if any(one.session == "Order/1" for one in system.failures):
        system.retry("Order/1", anyway=True)
    system.settle()
    assert (effects, app.calls(system.client)) == (["refund"], [])
