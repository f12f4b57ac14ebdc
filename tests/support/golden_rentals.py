"""The actors that golden files have from 0.9.0 on. As in `golden_actors.py`, never rename or change one."""

import asyncio
from dataclasses import dataclass, field
from datetime import timedelta
from decimal import Decimal
from typing import Any

from golden_actors import AUTHOR, WRITING
from golden_travels import suspended
from trilogue.cluster import App, Context, RetryPolicy

EDITED_BY_THE_RELEASE = {("accepted", "step"), ("accepted", "child")}
edited = set() if WRITING else {*EDITED_BY_THE_RELEASE, ("other-step", "step"), ("other-child", "child")}
"""The rentals and the operations whose arguments a deploy has changed."""
keys: dict[str, str] = {}
"""The key under which this process has locked each bike."""

app = App("rentals")
repairs = App("repairs")
"""A separate app, because each worker that starts continues its stalled call."""


def terms(id, operation):
    """The current code has another order, so equal terms have other bytes."""
    items = [("price", Decimal(12 if (id, operation) in edited else 10)), ("days", (1, 2)), ("extras", {"bell", "lamp"})]
    return dict(items if WRITING else reversed(items))


def sign(*_):
    return AUTHOR


def hold(id, key, step_key):
    keys[id] = key


@app.actor
@dataclass
class Bike:
    keys: list[str] = field(default_factory=list)

    def quote(self, terms: dict[str, Any]) -> str:
        return AUTHOR

    async def lock(self, ctx: Context) -> None:
        await ctx.once("hold", hold, ctx.id, ctx.key, ctx.step_key)
        await suspended(ctx, ctx.sleep("locked", timedelta(hours=1)))
        self.ring(ctx)

    def ring(self, ctx: Context) -> None:
        self.keys.append(ctx.key)


@app.actor
@dataclass
class Rental:
    authors: list[str] = field(default_factory=list)

    async def agree(self, ctx: Context, signals: list[str]) -> list[str]:
        self.authors.append(await ctx.once("sign", sign, terms(ctx.id, "step")))
        self.authors.append(await ctx.actor(Bike, ctx.id).quote(terms(ctx.id, "child")))
        for name in signals:
            await ctx.receive(name)
        return self.authors

    async def extend(self, ctx: Context) -> None:
        """One timeout covers both the work and its compensation, so a stop cannot end."""
        async with asyncio.timeout(None) as timeout:
            try:
                await ctx.receive("go")
            except asyncio.CancelledError:
                timeout.reschedule(asyncio.get_running_loop().time() + 0.1)
                await ctx.once("refund", asyncio.sleep, 3600)

    def dispatch(self, ctx: Context) -> None:
        """Each bike gets a call that begins under the release, and one that does not."""
        ctx.actor(Bike, "sent").lock.send()
        ctx.actor(Bike, "sent").ring.send()
        ctx.actor(Bike, "scheduled").lock.schedule(after=0)()
        ctx.actor(Bike, "scheduled").ring.schedule(after=timedelta(minutes=90))()

    async def reserve(self, ctx: Context) -> None:
        await ctx.actor(Bike, "awaited").lock()
        await ctx.actor(Bike, "awaited").ring()


@repairs.actor(retry=RetryPolicy(attempts=1))
@dataclass
class Repair:
    async def fix(self, ctx: Context) -> str:
        diagnosed_by = await ctx.once("diagnose", sign)
        if WRITING:
            raise OSError("there is no spare part")
        return diagnosed_by
