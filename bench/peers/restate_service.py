"""The counter of `bench calls` as a virtual object of Restate's Python SDK. Only Granian's worker imports this module."""

from typing import Any

import restate

from trilogue.bench.harness.redis_process import end_with_the_parent


async def add(ctx: restate.ObjectContext, amount: int) -> int:
    """Add to the count, and return its new value."""
    count: int = amount + (await ctx.get("count") or 0)
    ctx.set("count", count)
    return count


async def value(ctx: restate.ObjectSharedContext) -> int:
    """Return the count."""
    return await ctx.get("count") or 0


def application() -> Any:
    """Return the ASGI application."""
    end_with_the_parent()  # Without this, Granian's worker would survive a kill of its main process.
    counter = restate.VirtualObject("Counter")
    counter.handler()(add)
    counter.handler(kind="shared")(value)
    return restate.app(services=[counter])
