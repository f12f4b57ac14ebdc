"""Workers and commands of release 0.3.0 meet actors whose schedules or steps are in record logs."""

from __future__ import annotations

import pytest

import releases
from evaluating import EVALUATE_LINES, IMPORT_INTERNALS, program, until
from local_system.bare import NEW, TOKEN, BareSystem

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


@pytest.mark.long
@pytest.mark.guarantee("G20")
def test_a_rollback_parks_actors_with_record_logs_until_a_current_worker_returns(tmp_path, monkeypatch):
    released = releases.install(releases.V0_3, tmp_path / "released")
    with BareSystem(tmp_path, stores=1, sessions=1, record=NEW._replace(copies=1, min_copies=1)) as system:
        system.start("store-1", "session-0")
        system.take("session-0")
        system.until("session-0", state="open")
        monkeypatch.setenv("TRILOGUE_ADDRESS", ",".join(system.addresses))
        monkeypatch.setenv("TRILOGUE_TOKEN_FILE", str(tmp_path / "token"))
        (tmp_path / "token").write_text(TOKEN)
        with program(PROGRAM, None, "stops") as new:
            new("(workers := app.start())")
            new("job('timers').plan(10, 0), job('few').plan(2, 0), job('steps').run.start()")
            until(new, "len(stops) == 3")
        with program(PROGRAM, released) as old:
            old("(workers := app.start())")
            assert old("job('few').fire(2)") == [0, 1, 2]
            for key in LOGGED:
                assert old(f"job({key!r}).fire.start(10).seq") == 2
                is_parked = f"'upgrade-the-workers' in asyncio.run(reason({key!r}))"
                until(old, is_parked)
                assert old(f"asyncio.run(order({key!r}, 'skip'))") == "TypeError"
                assert old(f"job({key!r}).fire.start(99).cancel()") is True
                assert old(f"asyncio.run(order({key!r}, 'retry'))") is True
                until(old, is_parked)
                assert old(f"app.state(client, 'Job/{key}').done") == []
            assert old("job('timers').fire.schedules()") == "AttributeError"
            assert old("job('few').fire(3), runs") == [[0, 1, 2, 3], []]
            with program(PROGRAM, None) as new:
                new("(workers := app.start())")
                assert [new(f"job({key!r}).fire(11)") for key in LOGGED] == [[*range(12)]] * len(LOGGED)
                assert new("runs") == [*range(5, 10)]
                assert new("job('mixed').plan(10, 3600)") is None  # No log begins while the old worker is connected.
                assert old("len(job('mixed').fire.schedules())") == 10
            assert [old(f"job({key!r}).fire(12)") for key in LOGGED] == [[*range(13)]] * len(LOGGED)
