"""A test system skips the delays of a step's retries, and names a step that keeps it from settling."""

import asyncio
from dataclasses import dataclass
from datetime import timedelta

import pytest

from trilogue.cluster import App, Context, RetryPolicy
from trilogue.testing import NotSettled, TestSystem


def test_a_step_that_does_not_succeed_is_named():
    app, runs = App("shop"), []

    async def book():
        runs.append("book")
        if len(runs) > 20:
            await asyncio.Event().wait()
        raise ConnectionError("the token has expired")

    @app.actor
    @dataclass
    class Order:
        async def ship(self, ctx: Context) -> None:
            await ctx.once("book", book, retry=RetryPolicy(attempts=None, first_delay_s=1_000, jitter=0))

    with TestSystem(app, timeout_s=3) as system:
        handle = system.client.actor(Order, "1").ship.start()
        with pytest.raises(NotSettled, match=r"step 'book' has failed 20 time\(s\): ConnectionError: the token"):
            system.settle()
        [call] = app.calls(system.client, status="failing")
        assert call.due == system.now + timedelta(seconds=1_000)
        handle.cancel(running=True)
        system.settle()
