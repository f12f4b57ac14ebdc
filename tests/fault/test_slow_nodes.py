"""Machine 2 is slow to install a job's `runtime_env`. The tests share one Ray, and the last one ends that machine's node."""

import json
import shutil
import subprocess
import sys
import time

import pytest

from local_system.machines import SCRIPT, Machines
from local_system.system import UP_TIMEOUT_S
from local_system.waiting import eventually
from trilogue.actors.protocol.limits import DEFAULT_LIMITS

pytestmark = pytest.mark.part("clusters")

WAITING = "waiting for 10.99.0.2, which is still installing the runtime_env"
PROGRAM = """
import json, sys, ray, trilogue
ray.init(address="10.99.0.1:6379", runtime_env=json.loads(sys.argv[2]), log_to_driver=False)
def launch(stores=1, **options):
    return trilogue.launch(data=sys.argv[1], partitions=1, copies=1, stores=stores, spare_sessions=0, timeout_s=90, **options)
"""


@pytest.fixture(scope="module")
def machines():
    with Machines(2) as machines:
        machines.environment["RAY_RUNTIME_ENV_PLUGINS"] = json.dumps([{"class": "gated_packages.Packages"}])
        machines.start_ray(1)
        machines.start_ray(2, "--resources", '{"disk": 1}')
        yield machines


class Job:
    """A program on machine 1. Machine 2 installs nothing until `release`."""

    def __init__(self, machines, data, code, **runtime_env):
        self._gate, self._log = machines.root / "disks/2/home/installing", machines.root / "job.log"
        self._gate.touch()
        program = [sys.executable, "-c", PROGRAM + code, machines.root / "disk" / data, json.dumps(runtime_env)]
        with self._log.open("w") as log:
            self._process = subprocess.Popen([SCRIPT, "run", "1", *program], env=machines.environment, stdout=log, stderr=log)

    def until_it_says(self, text):
        eventually(lambda: self._process.poll() is not None or text in self._log.read_text(), UP_TIMEOUT_S, text)
        assert text in self._log.read_text()

    def release(self):
        self._gate.unlink()

    def last_line(self):
        self._process.wait(UP_TIMEOUT_S)
        return self._log.read_text().splitlines()[-1]


def test_a_new_machine_waits_for_the_existing_system(machines):
    code = "with launch(on='disk'), trilogue.SyncClient('ann') as client: seq = client.send('room', b'').seq\nprint(seq)"
    assert Job(machines, "existing", code).last_line() == "1"
    shutil.rmtree(machines.root / "disks/1/existing")
    job = Job(machines, "existing", code, packages="first", config={"setup_timeout_seconds": -1})
    began_s = time.monotonic()
    job.until_it_says(WAITING)
    eventually(lambda: time.monotonic() - began_s > DEFAULT_LIMITS.machine_answer_ms / 1000 + 10, UP_TIMEOUT_S, "it is slow")
    job.release()
    assert job.last_line() == "2"


@pytest.mark.parametrize(
    ("runtime_env", "cause"),
    [
        ({"packages": "missing"}, "cannot install the runtime_env: RuntimeError: No matching distribution found for missing"),
        ({"packages": "late", "config": {"setup_timeout_seconds": 1}}, "has not installed the runtime_env within 1 s"),
    ],
)
def test_a_failed_installation_is_named_and_creates_no_system(machines, runtime_env, cause):
    assert f"LaunchError: 10.99.0.2 {cause}" in Job(machines, "failed", "launch()", **runtime_env).last_line()
    assert not [*machines.root.glob("disks/*/failed/cluster.json")]


def test_a_deploy_names_the_slow_node_and_waits(machines):
    code = """
app = trilogue.App("slow")
app.on("room")(lambda ctx, event: None)
with launch(), app.start(workers=1, resources={"disk": 1}, runtime_env={"packages": "second"}):
    pass
print("started")
"""
    job = Job(machines, "deploy", code)
    job.until_it_says(WAITING)
    job.release()
    assert job.last_line() == "started"


SLOW_IMPORT = """
import os, sys, time
def wait(event, arguments):
    while event == "import" and arguments[0] == "trilogue.actors.store.actor" and os.path.exists("{}/compiling"):
        time.sleep(0.1)
sys.addaudithook(wait)
"""


def test_stores_that_are_still_starting_are_not_lost(machines):
    """Two of the three voters are on machine 1, where a store's code loads slowly, as without cached bytecode."""
    machines.code(1).mkdir()
    (machines.code(1) / "sitecustomize.py").write_text(SLOW_IMPORT.format(machines.root))
    code = f"""
import concurrent.futures, contextlib, pathlib, time
options, gate = dict(data=sys.argv[1], partitions=1, timeout_s=120), pathlib.Path("{machines.root}/compiling")
trilogue.launch(**options).shutdown()
gate.touch()
start, register = concurrent.futures.ThreadPoolExecutor().submit(trilogue.launch, **options), dict(gone=())
while len(register["gone"]) < 2 and not start.done():
    time.sleep(0.5)
    with contextlib.suppress(ValueError):
        register = ray.get(ray.get_actor("supervisor", "trilogue").status.remote())["register"]
gate.unlink()
start.result().shutdown()
print(register["lost"], *register["gone"].values())
"""
    assert Job(machines, "starting", code).last_line() == "False it is still starting it is still starting"


def test_a_running_system_gives_no_stores_to_a_machine_that_holds_another(machines):
    job = Job(machines, "taken", "launch(on='node:10.99.0.1')\nprint('launched')")
    assert job.last_line() == "launched"
    machines.data, record = machines.root / "disk/taken", machines.root / "disks/2/taken/cluster.json"
    record.parent.mkdir()
    record.write_text('{"cluster": "other"}')
    done = machines.run(1, "-m", "trilogue.cluster", "up", "--data", str(machines.data), "--on", "any", "--stores", "2")
    assert "on 10.99.0.2 belongs to another system (other)" in done.stderr
    assert [path.read_text() for path in record.parent.iterdir()] == ['{"cluster": "other"}']
    machines.trilogue(1, "down")


def test_a_replacement_names_its_slow_node_and_starts(machines):
    job = Job(machines, "replaced", "launch(stores=2)\nprint('launched')", packages="third")
    job.release()
    assert job.last_line() == "launched"
    machines.data = machines.root / "disk/replaced"
    gate = machines.root / "disks/2/home/installing"
    gate.touch()
    end_node(machines)
    machines.start_ray(2, "--resources", '{"disk": 1}')
    line = "store-2 waits for 10.99.0.2, which may still be installing the runtime_env"
    eventually(lambda: line in json.dumps(machines.status(1)), UP_TIMEOUT_S, lambda: str(machines.status(1)))
    gate.unlink()
    eventually(lambda: machines.status(1)["missing"] == [], UP_TIMEOUT_S, "the store is back")
    machines.trilogue(1, "down")


def test_a_node_that_dies_ends_the_wait(machines):
    job = Job(machines, "alone", "launch().shutdown()\nprint('launched')", packages="fourth")
    job.until_it_says(WAITING)
    end_node(machines)
    assert job.last_line() == "launched"


def end_node(machines):
    machines.off(2)
    machines.on(2)
