"""The actors of `bench calls` as virtual objects of Restate's Python SDK. Only Granian's worker imports this module."""

from typing import Any, Final

import restate

from trilogue.bench.harness.redis_process import end_with_the_parent
from trilogue.bench.load.chats import PAGE_TURNS, RECENT_TURNS
from trilogue.bench.load.workflows import increment


async def add(ctx: restate.ObjectContext, amount: int) -> int:
    """Add to the count, and return its new value."""
    count: int = amount + (await ctx.get("count") or 0)
    ctx.set("count", count)
    return count


async def value(ctx: restate.ObjectSharedContext) -> int:
    """Return the count."""
    return await ctx.get("count") or 0


async def say(ctx: restate.ObjectContext, turn: dict[str, str]) -> list[dict[str, str]]:
    """Append a turn to the chat, and return the last ones."""
    count = await extend(ctx, [turn])
    return [*await _turns(ctx, max(0, count - RECENT_TURNS), count - 1), turn]


async def extend(ctx: restate.ObjectContext, turns: list[dict[str, str]]) -> int:
    """Store each turn under a key of its own, and return the chat's length."""
    count: int = await ctx.get("count") or 0
    for position, turn in enumerate(turns, count):
        ctx.set(f"turn-{position}", turn)
    ctx.set("count", count + len(turns))
    return count + len(turns)


async def page(ctx: restate.ObjectSharedContext, first: int) -> list[dict[str, str]]:
    """Return the turns from the position `first`."""
    return await _turns(ctx, first, min(first + PAGE_TURNS, await ctx.get("count") or 0))


async def _turns(ctx: restate.ObjectContext | restate.ObjectSharedContext, first: int, end: int) -> list[Any]:
    requested = [ctx.get(f"turn-{position}") for position in range(first, end)]  # all at once, to share the round trips
    return [await turn for turn in requested]


async def run_steps(ctx: restate.ObjectContext, parts: int) -> int:
    """Run steps in a row, each on the result of the previous one."""
    total = 0
    for number in range(parts):
        total = await ctx.run_typed(f"increment-{number}", increment, total=total)
    return total


WORKFLOW: Final = restate.VirtualObject("Workflow")
CHILD: Final = WORKFLOW.handler()(run_steps)  # A call must name the registered handler, and not the plain function.


async def await_children(ctx: restate.ObjectContext, parts: int) -> int:
    """Call children in a row, each after the previous one has returned."""
    total = 0
    for number in range(parts):
        total += await ctx.object_call(CHILD, f"{ctx.key()}.{number}", 1)
    return total


async def gather_children(ctx: restate.ObjectContext, parts: int) -> int:
    """Call all children at once, and wait for their results."""
    children = [ctx.object_call(CHILD, f"{ctx.key()}.{number}", 1) for number in range(parts)]
    total = 0
    for child in children:  # They all run already, because a call starts before it is awaited.
        total += await child
    return total


def application() -> Any:
    """Return the ASGI application."""
    end_with_the_parent()  # Without this, Granian's worker would survive a kill of its main process.
    counter = restate.VirtualObject("Counter")
    counter.handler()(add)
    counter.handler(kind="shared")(value)
    chat = restate.VirtualObject("Chat", state_preload=False)  # By default, each call would be sent the whole chat.
    chat.handler()(say)
    chat.handler()(extend)
    chat.handler(kind="shared")(page)
    WORKFLOW.handler()(await_children)
    WORKFLOW.handler()(gather_children)
    return restate.app(services=[counter, chat, WORKFLOW])
