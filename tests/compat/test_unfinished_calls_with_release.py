"""A small call that is half done survives a rollback to release 0.3.0, and the next upgrade."""

from __future__ import annotations

import json
import os
import subprocess
import sys

import pytest

import next_version
import releases
from local_system.bare import NEW, PATIENCE_S, TOKEN, BareSystem

PROGRAM = """
import asyncio, json, os, sys, time
from dataclasses import dataclass, field
from datetime import date
from trilogue.client import SyncClient
from trilogue.cluster import App, Context
app, last_stage = App("moves"), int(sys.argv[1])

def report(kind, value):
    print(json.dumps([kind, value], default=repr), flush=True)

async def work(name):
    report("step", name)
    if name.startswith("refuse"):
        raise KeyError(name)
    return name, date(2020, 1, 2)

@app.actor
@dataclass
class Van:
    items: list[str] = field(default_factory=list)
    def load(self, item: str, at: float = 0) -> int:
        self.items.append(item)
        return len(self.items)

@app.actor
@dataclass
class Move:
    async def run(self, ctx: Context) -> None:
        van, seen = ctx.actor(Van, "1"), []

        async def pack(name):
            return str(ctx.uuid()), ctx.random.random(), await ctx.once(name, work, name)

        for stage in range(3):
            seen.append(await pack(f"plan {stage}"))
            seen += await asyncio.gather(*(ctx.once(name, work, name) for name in (f"cups {stage}", f"pans {stage}")))
            try:
                await pack(f"refuse {stage}")
            except KeyError as error:
                seen.append(error.args)
            van.load(f"rug {stage}")
            seen.append(await van.load(f"clock {stage}", time.time()))
            seen += await asyncio.gather(van.load(f"bed {stage}"), van.load(f"desk {stage}"))
            await pack(f"sign {stage}")
            if stage == last_stage:
                report("seen", seen)
                if stage < 2:
                    os._exit(0)

with SyncClient("mover", connect_timeout_s=300) as client, app.start():
    client.actor(Move, "1").run.options(key="once", timeout_s=300)()
    report("items", app.state(client, "Van/1").items)
"""


@pytest.mark.parametrize("versions", ["new old new", pytest.param("old new old", marks=pytest.mark.long)])
def test_workers_of_both_versions_continue_each_others_call_and_repeat_nothing(tmp_path, monkeypatch, versions):
    released = releases.install(releases.V0_3, tmp_path / "released")
    reports = {"step": [], "seen": [], "items": []}
    with BareSystem(tmp_path, stores=1, sessions=1, record=NEW._replace(copies=1, min_copies=1)) as system:
        system.start("store-1", "session-0")
        system.take("session-0")
        system.until("session-0", state="open")
        monkeypatch.setenv("TRILOGUE_ADDRESS", ",".join(system.addresses))
        monkeypatch.setenv("TRILOGUE_TOKEN_FILE", str(tmp_path / "token"))
        (tmp_path / "token").write_text(TOKEN)
        for stage, version in enumerate(versions.split()):
            environment = next_version.environment(released) if version == "old" else os.environ
            command = [sys.executable, "-c", PROGRAM, str(stage)]
            done = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=PATIENCE_S, check=False)
            assert done.returncode == 0, done.stderr
            for kind, value in map(json.loads, done.stdout.splitlines()):
                reports[kind].append(value)

    first, second, third = reports["seen"]
    assert first == second[: len(first)]
    assert second == third[: len(second)]
    steps = [f"{name} {stage}" for name in ("cups", "pans", "plan", "refuse", "sign") for stage in range(3)]
    assert sorted(reports["step"]) == steps
    assert reports["items"] == [[f"{item} {stage}" for stage in range(3) for item in ("rug", "clock", "bed", "desk")]]
