"""A call that blocks its worker for long stops no other worker, and the blocked worker's other actors move on."""

import asyncio
import runpy
import subprocess
import sys
import time
from contextlib import ExitStack

import pytest

from local_system.bare import PATIENCE_S, TOKEN, serving
from local_system.waiting import eventually
from trilogue.actors.protocol.delivery.shares import share_of
from trilogue.actors.protocol.limits import DEFAULT_LIMITS

pytestmark = pytest.mark.part("programs")

WORKER = """
import os, pathlib, sys, time
from dataclasses import dataclass
from trilogue.client import Client
from trilogue.durable.workers.worker_thread import WorkerThread
from trilogue.cluster import App, read_only

app = App("models")

def block(folder):
    pathlib.Path(folder, f"blocked {os.getpid()}").touch()
    while not pathlib.Path(folder, "done").exists():
        time.sleep(0.01)
    return os.getpid()

@app.actor
@dataclass
class Model:
    def pid(self) -> int:
        return os.getpid()

    def plain(self, folder: str) -> int:
        return block(folder)

    async def in_task(self, folder: str) -> int:
        return block(folder)

    @read_only
    def reading(self, folder: str) -> int:
        return block(folder)

if __name__ == "__main__":
    WorkerThread(app.group, Client(address=sys.argv[1], token=sys.argv[2])).wait()
"""


@pytest.mark.parametrize("method", ["plain", *(pytest.param(name, marks=pytest.mark.long) for name in ("in_task", "reading"))])
def test_a_blocking_call_runs_on_one_worker_while_the_others_serve_the_other_actors(tmp_path, method):
    (program := tmp_path / "worker.py").write_text(WORKER)
    model = runpy.run_path(str(program))["Model"]
    others = [str(number) for number in range(40) if share_of(f"Model/{number}") != share_of("Model/slow")]

    async def run(system, workers):
        async with asyncio.timeout(PATIENCE_S), system.client("alice") as client:

            async def pids():
                return {*await asyncio.gather(*(client.actor(model, one).pid.options(timeout_s=None)() for one in others))}

            while await pids() != workers:
                pass
            slow = asyncio.ensure_future(getattr(client.actor(model, "slow"), method).options(timeout_s=None)(str(tmp_path)))
            await asyncio.to_thread(eventually, lambda: [*tmp_path.glob("blocked *")], PATIENCE_S, "the call blocks")
            serving_pids = await pids()
            # By this time, a claim has expired, and a second blocked worker would have lost its shares too.
            until_s = time.monotonic() + 1.5 * DEFAULT_LIMITS.feed_silent_ms / 1000
            while time.monotonic() < until_s:
                assert await pids() == serving_pids
            (tmp_path / "done").touch()
            [blocked] = workers - serving_pids
            assert await slow == blocked
            assert [path.name for path in tmp_path.glob("blocked *")] == [f"blocked {blocked}"]

    with serving(tmp_path) as system, ExitStack() as ends:
        workers = set()
        for _ in range(2):
            worker = ends.enter_context(subprocess.Popen([sys.executable, program, ",".join(system.addresses), TOKEN]))
            ends.callback(worker.kill)
            workers.add(worker.pid)
        asyncio.run(run(system, workers))
