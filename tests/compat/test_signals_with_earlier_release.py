"""Workers, SessionActors and commands of release 0.3.0 meet signals, stops and suspended calls."""

from __future__ import annotations

import contextlib

import pytest

import releases
from evaluating import EVALUATE_LINES, IMPORT_INTERNALS, program, until
from local_system.bare import NEW, TOKEN, BareSystem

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
pytestmark = [pytest.mark.long, pytest.mark.guarantee("G20")]


@pytest.fixture(scope="module")
def released(tmp_path_factory):
    return releases.install(releases.V0_3, tmp_path_factory.mktemp("released") / "code")


@contextlib.contextmanager
def running(tmp_path, monkeypatch, code=None):
    with BareSystem(tmp_path, stores=1, sessions=1, record=NEW._replace(copies=1, min_copies=1)) as system:
        system.start("store-1", "session-0", code=code)
        system.take("session-0")
        system.until("session-0", state="open")
        monkeypatch.setenv("TRILOGUE_ADDRESS", ",".join(system.addresses))
        monkeypatch.setenv("TRILOGUE_TOKEN_FILE", str(tmp_path / "token"))
        (tmp_path / "token").write_text(TOKEN)
        yield system


def assert_refuses(new, key):
    assert new(f"approval({key!r}).signal('approval', 'refused')") == "VersionMismatch"
    assert new(f"approval({key!r}).cancel(running=True)") == "VersionMismatch"


def test_a_rollback_parks_calls_with_signals_or_a_suspension_until_a_current_worker_returns(tmp_path, monkeypatch, released):
    suspended = "waiting", "signalled", "stopped", "nap"
    with running(tmp_path, monkeypatch), program(PROGRAM, None) as new:
        new("(workers := app.start())")
        new("[job(key).approve.start() for key in ('waiting', 'signalled', 'stopped')], job('nap').nap.start(30)")
        until(new, f"all(asyncio.run(commit(key)).suspension for key in {suspended})")
        new("workers.stop(), job('early').approve.start()")
        assert new("[approval(key).signal('approval', key) for key in ('signalled', 'early')]") == [True, True]
        assert new("approval('stopped').cancel(running=True)") is True
        with program(PROGRAM, released) as old:
            old("(workers := app.start())")
            assert old("job('other').ping()") == "pong"
            assert_refuses(new, "waiting")
            for key in (*suspended, "early"):
                assert old(f"job({key!r}).ping.start().seq") == 2
                is_parked = f"'upgrade-the-workers' in asyncio.run(commit({key!r})).parked.reason"
                until(old, is_parked)
                assert old(f"asyncio.run(order({key!r}, 'skip'))") == "TypeError"
                assert old(f"job({key!r}).ping.start().cancel()") is True
                assert old(f"asyncio.run(order({key!r}, 'retry'))") is True
                until(old, is_parked)
            assert old("runs") == []
            old("workers.stop()")
        new("(workers := app.start())")
        assert new("approval('waiting').signal('approval', 'waiting')") is True
        for key in ("waiting", "signalled", "early"):
            assert new(f"approval({key!r}).result(), job({key!r}).ping()") == [key, "pong"]
        assert new("approval('stopped').result()") == "TerminalError"
        assert new("job('nap').nap.handle(1).result()") == "rested"
        reserved = [f"reserve {key}" for key in ("early", "signalled", "stopped", "waiting")]
        assert new("sorted(runs)") == ["release stopped", *reserved]


def test_an_earlier_session_actor_serves_sleeps_but_no_signals_until_it_is_upgraded(tmp_path, monkeypatch, released):
    with running(tmp_path, monkeypatch, released) as system, program(PROGRAM, None) as new:
        new("(workers := app.start())")
        new("job('1').approve.start()")
        assert new("job('nap').nap(2)") == "rested"
        assert_refuses(new, "1")
        system.restart("session-0")
        system.take("session-0", epoch=1)
        system.until("session-0", state="open")
        assert new("approval('1').signal('approval', 'yes')") is True
        assert new("approval('1').result(), runs") == ["yes", ["reserve 1"]]
