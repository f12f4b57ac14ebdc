"""A worker that is paused between two steps, and loses its actor meanwhile, does not run the second step."""

import signal
import subprocess
import sys
from dataclasses import dataclass

import psutil
import pytest

from local_system.waiting import eventually
from trilogue import App, SyncClient, launch

pytestmark = pytest.mark.part("gate")

WORKER = """
import signal, sys, threading
from dataclasses import dataclass
from trilogue import App, Context
from trilogue.client.direct.write_requests import Writes

name, pause, diary = sys.argv[1:]
app, ran = App("paused"), []

def freeze():
    signal.pthread_kill(threading.get_ident(), signal.SIGSTOP)

async def note(step):
    ran.append(step)
    with open(diary, "a") as file:
        print(name, step, file=file)

@app.actor
@dataclass
class Order:
    async def place(self, ctx: Context, has_steps: bool) -> str:
        if has_steps:
            await ctx.once("first", note, "first")
            if pause == "in the method":
                freeze()
            await ctx.once("second", note, "second")
        return name

def notify_late(writes, write, outcomes, notify=Writes._notify):
    if ran == ["first"] and any(b"first" in run[4][0] for run in write.runs):
        ran.append("paused")
        freeze()
    notify(writes, write, outcomes)

if pause == "before the ack is read":
    Writes._notify = notify_late
app.run()
"""


@App("paused").actor
@dataclass
class Order:
    async def place(self, has_steps: bool) -> str: ...


@pytest.mark.sampled("programs", every=2)
@pytest.mark.parametrize("pause", ["in the method", "before the ack is read"])
def test_a_worker_that_has_lost_its_actor_during_a_pause_runs_no_further_step(tmp_path, monkeypatch, pause):
    def start(name, pause):
        workers.append(subprocess.Popen([sys.executable, tmp_path / "worker.py", name, pause, tmp_path / "diary"]))
        return workers[-1]

    (tmp_path / "worker.py").write_text(WORKER)
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    workers = []
    with launch(in_process=True, data=tmp_path / "data") as system:
        monkeypatch.setenv("TRILOGUE_ADDRESS", system.address)
        monkeypatch.setenv("TRILOGUE_TOKEN_FILE", str(tmp_path / "data" / "token"))
        try:
            with SyncClient() as client:
                old, order = start("old", pause), client.actor(Order, "1")
                handle = order.place.start(True)
                eventually(lambda: psutil.Process(old.pid).status() == psutil.STATUS_STOPPED, 300, "the worker is paused")
                new = start("new", "never")
                assert handle.result(timeout_s=300) == "new"
                old.send_signal(signal.SIGCONT)
                new.terminate()
                new.wait()
                assert order.place.options(timeout_s=300)(False) == "old"  # So its paused call has ended.
        finally:
            for one in workers:
                one.kill()
                one.wait()
    assert (tmp_path / "diary").read_text().splitlines() == ["old first", "new second"]
