"""A small call that is half done survives an upgrade."""

import json
import subprocess
import sys

import next_version
import releases
from left_data import ACCEPTING, left_by
from local_system.bare import PATIENCE_S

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
            if hasattr(ctx, "patched") and ctx.patched(f"start {stage}"):  # This is the changelog's step.
                await van.load.start(f"rug {stage}")
            else:
                getattr(van.load, "send", van.load)(f"rug {stage}")  # The release has no `send`.
            seen.append(await van.load(f"clock {stage}", time.time()))
            seen += await asyncio.gather(van.load(f"bed {stage}"), van.load(f"desk {stage}"))
            await pack(f"sign {stage}")
            if stage == last_stage:
                report("seen", seen)
                if stage < 2:
                    os._exit(0)

with SyncClient("mover", connect_timeout_s=300) as client, app.start():
    result_of(client.actor(Move, "1").run.options(key="once").start())
    report("items", app.state(client, "Van/1").items)
"""


def run_stage(stage, code=None):
    command, environment = [sys.executable, "-c", ACCEPTING + PROGRAM, str(stage)], next_version.environment(code)
    done = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=PATIENCE_S, check=False)
    assert done.returncode == 0, done.stderr
    return [*map(json.loads, done.stdout.splitlines())]


def test_a_call_of_a_release_without_journals_continues_and_repeats_nothing(tmp_path):
    with left_by(releases.V0_3, "move", lambda code_of: run_stage(0, code_of(releases.V0_3)), tmp_path) as lines:
        assert_done_once(lines + run_stage(1) + run_stage(2))


def test_a_call_on_which_workers_of_two_releases_have_taken_turns_continues_and_repeats_nothing(tmp_path):
    def leave(code_of):
        return run_stage(0, code_of(releases.V0_9)) + run_stage(1, code_of(releases.V0_8))

    with left_by(releases.V0_9, "move-after-a-rollback", leave, tmp_path) as lines:
        assert_done_once(lines + run_stage(2))


def assert_done_once(lines):
    reports = {kind: [value for its, value in lines if its == kind] for kind in ("step", "seen", "items")}
    first, second, third = reports["seen"]
    assert first == second[: len(first)]
    assert second == third[: len(second)]
    steps = [f"{name} {stage}" for name in ("cups", "pans", "plan", "refuse", "sign") for stage in range(3)]
    assert sorted(reports["step"]) == steps
    assert reports["items"] == [[f"{item} {stage}" for stage in range(3) for item in ("rug", "clock", "bed", "desk")]]
