"""Workers of release 0.3.0 have parked the calls that have signals, stops or a suspension. This code continues them."""

import pytest

import releases
from evaluating import EVALUATE_LINES, IMPORT_INTERNALS, program, until
from left_data import left_by

PROGRAM = f"""
import asyncio, json, sys
from dataclasses import dataclass
from trilogue.client import Client, SyncClient
{IMPORT_INTERNALS}
from trilogue.cluster import App, Context
app, runs = App("jobs"), []

@app.actor
@dataclass
class Job:
    def ping(self) -> str:
        return "pong"
    async def approve(self, ctx: Context) -> str:
        await ctx.once("reserve", runs.append, f"reserve {{ctx.id}}")
        try:
            return await ctx.receive("approval", str)
        except asyncio.CancelledError:
            await ctx.once("release", runs.append, f"release {{ctx.id}}")
            raise
    async def nap(self, ctx: Context, seconds: float) -> str:
        await ctx.sleep("nap", seconds)
        return "rested"

async def order(key, what):
    async with Client() as client:
        return await operator_commands.order(client, "jobs", f"Job/{{key}}", what)

async def commit(key):
    async with Client() as client:
        access, names = await partition_for(parts_of(client), "jobs", f"Job/{{key}}")
        return (await access.newest_commit(names, f"Job/{{key}}"))[1]

with SyncClient(connect_timeout_s=300) as client:
    job = lambda key: client.actor(Job, key)
    approval = lambda key: job(key).approve.handle(1)
{EVALUATE_LINES}
"""
SUSPENDED = "waiting", "signalled", "stopped", "nap"


def leave(code_of):
    with program(PROGRAM, code_of(releases.V0_8)) as later:
        later("(workers := app.start())")
        later("[job(key).approve.start() for key in ('waiting', 'signalled', 'stopped')], job('nap').nap.start(30)")
        until(later, f"all(asyncio.run(commit(key)).suspension for key in {SUSPENDED})")
        later("workers.stop(), job('early').approve.start()")
        assert later("[approval(key).signal('approval', key) for key in ('signalled', 'early')]") == [True, True]
        assert later("approval('stopped').cancel(running=True)") is True
    with program(PROGRAM, code_of(releases.V0_3)) as old:
        old("(workers := app.start())")
        for key in (*SUSPENDED, "early"):
            assert old(f"job({key!r}).ping.start().seq") == 2
            until(old, f"'upgrade-the-workers' in asyncio.run(commit({key!r})).parked.reason")
            assert old(f"job({key!r}).ping.start().cancel()") is True
        old("workers.stop()")


@pytest.mark.guarantee("G20")
def test_calls_that_a_rollback_has_parked_get_their_signals_and_stops(tmp_path):
    with left_by(releases.V0_8, "signals", leave, tmp_path), program(PROGRAM, None) as new:
        new("(workers := app.start())")
        assert new("approval('waiting').signal('approval', 'waiting')") is True
        assert [new(f"approval({key!r}).result()") for key in ("waiting", "signalled", "early")] == [
            "waiting",
            "signalled",
            "early",
        ]
        assert new("approval('stopped').result()") == "TerminalError"
        assert new("job('nap').nap.handle(1).result()") == "rested"
        assert sorted(new("runs")) == ["release stopped", "reserve early"]
