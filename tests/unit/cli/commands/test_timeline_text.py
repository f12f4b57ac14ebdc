"""`trilogue timeline` says of a call only what its records show."""

import asyncio
import math
from dataclasses import dataclass

import pytest

from in_process_system import System, in_system
from trilogue.cli.commands.timeline_text import timeline_lines
from trilogue.client.client import parts_of
from trilogue.cluster import App, Context, RetryPolicy, TerminalError, retried
from trilogue.durable.management import operator_commands
from trilogue.durable.management.timeline.building import timeline_of
from trilogue.durable.management.timeline.reading import read_past

app = App("shop")
outages: list[str] = []


@app.actor
@dataclass
class Order:
    async def place(self, ctx: Context) -> None:
        await asyncio.gather(ctx.actor(Order, "lost").ship(), ctx.actor(Order, "slow").ship())

    async def ship(self, ctx: Context) -> None:
        if not await ctx.receive("picked up", bool):
            raise TerminalError("the parcel is lost")

    @retried(RetryPolicy(attempts=2, first_delay_s=10))
    def pay(self) -> None:
        if outages:
            raise ConnectionError(outages.pop())


async def printed(system: System, actor_id: str) -> list[str]:
    await asyncio.sleep(1)  # The clock is virtual.
    past = await read_past(parts_of(system.client), "shop", f"Order/{actor_id}", None, 20)
    return [line.strip() for line in timeline_lines(timeline_of(past, math.inf), ())]


@pytest.mark.part("programs")
@in_system
async def test_a_child_that_outlives_its_parent_is_not_shown_as_ended(system: System) -> None:
    async with system.working(app):
        await system.client.actor(Order, "17").place.start()
        assert "0 of 2 awaited calls have ended" in await printed(system, "17")
        await operator_commands.order(system.client, "shop", "Order/17", "skip")
        lines = await printed(system, "17")
        assert not await (await system.client.actor(Order, "slow").ship.handle()).done()
        assert {"skipped", "step await Order/slow ship has no recorded outcome"} <= {*lines}
        assert not [line for line in lines if "have ended" in line]


@in_system
async def test_the_error_of_a_call_that_has_recovered_is_marked_as_earlier(system: System) -> None:
    outages[:] = ["the bank is down"]
    async with system.working(app):
        handle = await system.client.actor(Order, "17").pay.start()
        lines = await printed(system, "17")
        assert ("| ConnectionError: the bank is down" in lines, "earlier error:" in lines) == (True, False)
        await handle.result()
        lines = await printed(system, "17")
        assert lines[lines.index("earlier error:") + 1] == "| Traceback (most recent call last):"


def desk(*, has_hold: bool = True) -> App:
    app = App("shop")

    @dataclass
    class Order:
        async def hold(self, ctx: Context, undoes: bool) -> str:
            await ctx.once("reserve", str, "shelf-4")
            try:
                return await ctx.receive("confirmation", str)
            except asyncio.CancelledError:
                if undoes:
                    await ctx.once("release", str)
                raise

        def add(self) -> None: ...

    if not has_hold:
        del Order.hold
    app.actor(Order)
    app.order = Order
    return app


@pytest.mark.part("programs")
@pytest.mark.parametrize("how", ["undoes", "does not undo", "has lost its method"])
@in_system
async def test_a_stopped_call_says_so_if_it_has_compensated_nothing(system: System, how: str) -> None:
    async with system.working(first := desk()):
        handle = await system.client.actor(first.order, "17").hold.start(how != "does not undo")
        await asyncio.sleep(60)
    async with system.working(desk(has_hold=how != "has lost its method")):
        if how == "has lost its method":
            await handle.signal("confirmation", "yes")
            assert [line for line in await printed(system, "17") if line.startswith("because") and "hold" in line]
        assert await handle.cancel(running=True)
        lines = await printed(system, "17")
        assert ("stopped" in lines) == (how != "has lost its method")
        assert any(line.startswith("nothing was compensated") for line in lines) == (how != "undoes")


@in_system
async def test_the_last_signal_of_a_call_is_shown_with_its_value(system: System) -> None:
    async with system.working(app := desk()):
        handle = await system.client.actor(app.order, "17").hold.start(False)
        await asyncio.sleep(1)
        await handle.signal("confirmation", "yes")
        steps = [line for line in await printed(system, "17") if line.startswith("step")]
        assert steps == ['step reserve succeeded: "shelf-4"', 'step receive confirmation succeeded: "yes"']
