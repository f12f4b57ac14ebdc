"""An operator's choice is not lost because the call's attempt is still running."""

import asyncio
from dataclasses import dataclass

import pytest

from in_process_system import in_system
from trilogue import App, Context
from trilogue.cli.operations.handler_groups import retry_parked
from trilogue.commits.calls.continuations import Choice

app = App("shop")


@app.actor
@dataclass
class Job:
    count: int = 0

    async def run(self, ctx: Context, work_s: float) -> str:
        await ctx.once("begin", str)
        await ctx.once("work", asyncio.sleep, work_s)
        await ctx.once("change", setattr, self, "count", 1)
        return "done"


@pytest.mark.part("programs")
@in_system
async def test_a_choice_waits_for_a_brief_attempt_and_is_refused_during_a_long_one(system):
    async with system.working(app):
        brief, _ = [await system.client.actor(Job, str(work_s)).run.start(work_s) for work_s in (3, 60)]
        await asyncio.sleep(1)
        changed, [refused] = await retry_parked(system.known, "shop", {"Job/3": None, "Job/60": None}, Choice.ANYWAY)
        assert (changed, refused["session"]) == ({"Job/3": True}, "Job/60")
        assert "is running" in refused["reason"]
        assert await brief.result() == "done"
