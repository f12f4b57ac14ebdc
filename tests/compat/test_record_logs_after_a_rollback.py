"""Workers of release 0.3.0 have parked the actors whose schedules or steps are in record logs. This code continues them."""

import pytest

import releases
from evaluating import EVALUATE_LINES, IMPORT_INTERNALS, program, until
from left_data import left_by

PROGRAM = IMPORT_INTERNALS
PROGRAM += """
import asyncio, json, sys
from dataclasses import dataclass, field
from trilogue.client import Client, SyncClient
from trilogue.cluster import App, Context
app, runs, stops = App("jobs"), [], []

async def work(number):
    runs.append(number)
    return bytes([number]) * 50_000

@app.actor
@dataclass
class Job:
    done: list[int] = field(default_factory=list)
    async def plan(self, ctx: Context, count: int, after_s: float) -> None:
        for number in range(count):
            ctx.actor(self).fire.schedule(after=after_s)(number, bytes(5_000))
    async def fire(self, number: int, padding: bytes = b"") -> list[int]:
        await stop()
        self.done.append(number)
        return self.done
    async def run(self, ctx: Context) -> None:
        for number in range(10):
            if number == 5:
                await stop()
            self.done.append((await ctx.once(f"s{number}", work, number))[0])

async def stop():
    if "stops" in sys.argv:
        stops.append(None)
        await asyncio.Event().wait()

async def order(key, what):
    async with Client() as client:
        return await operator_commands.order(client, "jobs", f"Job/{key}", what)

async def reason(key):
    async with Client() as client:
        access, names = await partition_for(parts_of(client), "jobs", f"Job/{key}")
        _, commit = await access.newest_commit(names, f"Job/{key}")
        return commit.parked.reason if commit.parked else ""

with SyncClient(connect_timeout_s=300) as client:
    job = lambda key: client.actor(Job, key)
"""
PROGRAM += EVALUATE_LINES
LOGGED = "timers", "steps"


def leave(code_of):
    with program(PROGRAM, code_of(releases.V0_8), "stops") as later:
        later("(workers := app.start())")
        later("job('timers').plan(10, 0), job('steps').run.start()")
        until(later, "len(stops) == 2")
    with program(PROGRAM, code_of(releases.V0_3)) as old:
        old("(workers := app.start())")
        for key in LOGGED:
            assert old(f"job({key!r}).fire.start(10).seq") == 2
            until(old, f"'upgrade-the-workers' in asyncio.run(reason({key!r}))")
            assert old(f"job({key!r}).fire.start(99).cancel()") is True


@pytest.mark.guarantee("G20")
def test_actors_that_a_rollback_has_parked_continue_from_their_record_logs(tmp_path):
    with left_by(releases.V0_8, "record-logs", leave, tmp_path), program(PROGRAM, None) as new:
        new("(workers := app.start())")
        assert [new(f"job({key!r}).fire(11)") for key in LOGGED] == [[*range(12)]] * len(LOGGED)
        assert new("runs") == [*range(5, 10)]
