"""The actor class of the workflows that `bench calls` measures, its worker, and the connection to it."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass

from trilogue.bench.load.driver import LoadTarget
from trilogue.bench.load.subprocesses import Parent
from trilogue.bench.load.workflows import CallWorkflow, increment
from trilogue.bench.scenarios.loads import calls
from trilogue.cluster.app import App
from trilogue.durable.handlers.context import Context

app = App("bench-workflows")


@app.actor
@dataclass
class Workflow:
    """An actor without fields. Each method returns the number of steps that it and its children have run."""

    async def run_steps(self, ctx: Context, parts: int) -> int:
        """Run steps in a row, each on the result of the previous one."""
        total = 0
        for number in range(parts):
            total = await ctx.once(f"increment-{number}", increment, total)
        return total

    async def await_children(self, ctx: Context, parts: int) -> int:
        """Call children in a row, each after the previous one has returned."""
        total = 0
        for number in range(parts):
            total += await ctx.actor(Workflow, f"{ctx.id}.{number}").run_steps(1)
        return total

    async def gather_children(self, ctx: Context, parts: int) -> int:
        """Call all children at once, and wait for their results."""
        children = [ctx.actor(Workflow, f"{ctx.id}.{number}").run_steps(1) for number in range(parts)]
        results: list[int] = await asyncio.gather(*children)
        return sum(results)


async def run_worker(parent: Parent, target: LoadTarget) -> None:
    """Run the worker of `Workflow`."""
    await calls.run_worker(parent, target, app)


@asynccontextmanager
async def connect(target: LoadTarget) -> AsyncIterator[CallWorkflow]:
    """Connect to the workflows."""
    async with target.client() as client:
        yield lambda actor, method, parts: getattr(client.actor(Workflow, actor), method)(parts)
