"""The actors of `bench calls` as virtual objects of Restate's Python SDK. Only Granian's worker imports this module."""

from typing import Any, Final

import restate

from trilogue.bench.load.calls import increment
from trilogue.bench.peers.servers import end_with_the_parent


async def add(ctx: restate.ObjectContext, amount: int) -> int:
    count: int = amount + (await ctx.get("count") or 0)
    ctx.set("count", count)
    return count


async def value(ctx: restate.ObjectSharedContext) -> int:
    return await ctx.get("count") or 0


async def run_steps(ctx: restate.ObjectContext, parts: int) -> int:
    total = 0
    for number in range(parts):
        total = await ctx.run_typed(f"increment-{number}", increment, total=total)
    return total


WORKFLOW: Final = restate.VirtualObject("Workflow")
CHILD: Final = WORKFLOW.handler()(run_steps)  # A call must name the registered handler, and not the plain function.


async def await_children(ctx: restate.ObjectContext, parts: int) -> int:
    total = 0
    for number in range(parts):
        total += await ctx.object_call(CHILD, f"{ctx.key()}.{number}", 1)
    return total


async def gather_children(ctx: restate.ObjectContext, parts: int) -> int:
    children = [ctx.object_call(CHILD, f"{ctx.key()}.{number}", 1) for number in range(parts)]
    total = 0
    for child in children:  # They all run already, because a call starts before it is awaited.
        total += await child
    return total


def application() -> Any:
    end_with_the_parent()  # Without this, Granian's worker would survive a kill of its main process.
    counter = restate.VirtualObject("Counter")
    counter.handler()(add)
    counter.handler(kind="shared")(value)
    WORKFLOW.handler()(await_children)
    WORKFLOW.handler()(gather_children)
    return restate.app(services=[counter, WORKFLOW])
