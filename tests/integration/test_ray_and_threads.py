"""A Ray that trilogue or a step has started outlives the thread that started it, and ends with the program."""

import contextlib
import os
import signal
import subprocess
import sys
import tempfile

import psutil
import pytest

from local_system.waiting import eventually
from trilogue.cluster.on_ray.head import OWN_RAY_ENVIRONMENT, alive

pytestmark = pytest.mark.part("programs")

DEADLINE_S = 180
LAUNCHED = """
from concurrent.futures import ThreadPoolExecutor
from trilogue import SyncClient, launch

with ThreadPoolExecutor() as pool:
    cluster = pool.submit(launch, data="data", copies=1, stores=1, spare_sessions=0, allow_tmpfs=True, timeout_s=170).result()
with SyncClient("ann") as client:
    client.send("room", b"hello")
"""
TESTS = """
from dataclasses import dataclass
from trilogue import App, Context
from trilogue.testing import TestSystem

app = App("threads")

@app.actor
@dataclass
class Job:
    async def run(self, ctx: Context) -> int:
        return await ctx.once("work", work)

for _ in range(2):
    with TestSystem(app) as system:
        assert system.client.actor(Job, "1").run() == 7
    check_ray()
"""
AUTOMATIC = """
import ray

work = ray.remote(lambda: 7).remote
"""
IMPORTED_LATE = """
async def work():
    import ray

    ray.init(address="local", num_cpus=1, include_dashboard=False, object_store_memory=80_000_000, ignore_reinit_error=True)
    return ray.get(ray.put(7))
"""
OWNED_LATE = """
import sys
from dataclasses import dataclass
from trilogue import App, Context
from trilogue.testing import TestSystem

app, tasks = App("late"), []

def work():
    assert "ray" not in sys.modules
    import ray

    ray.init(address="local", num_cpus=1, include_dashboard=False, object_store_memory=80_000_000)
    tasks.append(ray.remote(resources={"absent": 1})(lambda: 7).remote())
    raise TimeoutError

@app.actor
@dataclass
class Job:
    async def run(self, ctx: Context) -> None:
        try:
            await ctx.once("work", work)
        except TimeoutError:
            pass

with TestSystem(app) as system:
    system.client.actor(Job, "1").run()
sys.modules["ray"].get(tasks, timeout=20)
"""
BEGINNING = """
import sys, time
import psutil

def check_ray():
    time.sleep(1)  # Nothing must happen, so there is no condition to wait for.
    living = {one.name(): one.pid for one in psutil.Process().children() if one.status() != psutil.STATUS_ZOMBIE}
    return living["raylet"], living["gcs_server"]
"""
END = """
print("PIDS", *check_ray(), flush=True)
sys.stdin.read()
"""


@pytest.mark.parametrize(
    ("program", "ending"),
    [(LAUNCHED, signal.SIGINT), (AUTOMATIC + TESTS, signal.SIGTERM), (IMPORTED_LATE + TESTS, signal.SIGKILL)],
    ids=["launch in a thread", "automatic start in a step", "import and init in an async step"],
)
def test_ray_outlives_the_thread_and_ends_with_the_program(tmp_path, program, ending):
    (tmp_path / "program.py").write_text(BEGINNING + program + END)
    with tempfile.TemporaryDirectory(dir="/tmp") as short, (log := tmp_path / "log").open("w") as sink:
        environment = {**os.environ, **OWN_RAY_ENVIRONMENT, "RAY_ADDRESS": "local", "RAY_TMPDIR": short}
        if program is LAUNCHED:
            del environment["RAY_ADDRESS"]
        command = [sys.executable, "program.py"]
        with subprocess.Popen(
            command, cwd=tmp_path, env=environment, stdin=subprocess.PIPE, stdout=sink, stderr=sink
        ) as process:
            family = []
            try:
                eventually(lambda: "PIDS" in log.read_text() or process.poll() is not None, DEADLINE_S, log.read_text)
                assert process.poll() is None, log.read_text()
                family = psutil.Process(process.pid).children(recursive=True)
                pids = [*map(int, log.read_text().partition("PIDS")[2].split()[:2])]
                process.send_signal(ending)
                assert process.wait(DEADLINE_S) != 0
                assert ("KeyboardInterrupt" in log.read_text()) == (ending == signal.SIGINT)
                eventually(lambda: not any(map(alive, pids)), DEADLINE_S, "Ray has ended")
            finally:
                process.kill()
                for one in family:
                    with contextlib.suppress(psutil.Error):
                        one.kill()


def test_the_step_that_first_imports_ray_owns_its_tasks(tmp_path):
    (tmp_path / "program.py").write_text(OWNED_LATE)
    with tempfile.TemporaryDirectory(dir="/tmp") as short:
        environment = {**os.environ, **OWN_RAY_ENVIRONMENT, "RAY_ADDRESS": "local", "RAY_TMPDIR": short}
        command = [sys.executable, "program.py"]
        done = subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, text=True, timeout=DEADLINE_S)
    assert "TaskCancelledError" in done.stderr, done.stderr
