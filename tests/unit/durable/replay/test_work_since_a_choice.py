"""An operator's choice accepts no difference in the work that has run since."""

from dataclasses import dataclass
from datetime import timedelta

import pytest

from trilogue import App, Context, RetryPolicy
from trilogue.testing import TestSystem

pytestmark = pytest.mark.real_clock

app = App("choices")
effects, edits = [], set()


@app.actor(retry=RetryPolicy(attempts=2))
@dataclass
class Order:
    async def place(self, ctx: Context) -> None:
        try:
            await ctx.once("charge", effects.append, "charge")
            if "bug" in edits:
                raise KeyError("address")
            if "express" in edits:
                await ctx.once("express", effects.append, "express")
            await ctx.sleep("cooling off", timedelta(days=5))
            await ctx.once("ship", effects.append, "ship")
        except KeyError:
            await ctx.once("refund", effects.append, "refund")
            raise


@pytest.mark.parametrize("fix", ["none", "express"])
def test_an_order_that_was_refunded_after_a_choice_is_not_shipped_by_a_fix(fix):
    effects.clear()
    edits.clear()
    with TestSystem(app) as system:
        system.allow_failures()
        system.client.actor(Order, "1").place.send()
        system.settle()
        edits.add("bug")
        system.advance(days=6)
        app.resume(system.client, app.calls(system.client, status="parked"), anyway=True)
        system.advance(hours=2)
        assert effects == ["charge", "refund"]

        edits.symmetric_difference_update({"bug", fix})
        system.retry("Order/1")
        system.advance(hours=2)
        [parked] = app.calls(system.client, status="parked")
        assert (effects, parked.needs_choice) == (["charge", "refund"], True)
