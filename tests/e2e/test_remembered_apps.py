"""`trilogue up` succeeds only if its apps run, and a failing app leaves the system running."""

import json
import shutil
from contextlib import closing

import pytest

from local_system.scripts import DEADLINE_S, Scripts
from local_system.system import directory_on_disk
from local_system.waiting import eventually

pytestmark = pytest.mark.long

APP = """
import os, pathlib, time
from dataclasses import dataclass
from trilogue import App

app = App(__name__)
fault = pathlib.Path(__file__).with_name(f"{__name__}.fault")
fault = fault.read_text() if fault.exists() else ""
if fault == "raises":
    raise ConnectionError("the database is not up yet")
if fault == "import hangs":
    time.sleep(3600)

@app.resource
def model() -> str:
    time.sleep(3600 if fault == "set-up hangs" else 0)
    return ""

@app.actor(name=__name__.title())
@dataclass
class Process:
    def pid(self) -> int:
        return os.getpid()
"""
SMALL = "--copies", 1, "--stores", 1, "--spare-sessions", 0


@pytest.fixture
def scripts():
    folder = directory_on_disk("trilogue-apps-")
    for name in ("bank", "shop"):
        (folder / f"{name}.py").write_text(APP)
    with closing(Scripts(folder)) as scripts:
        scripts.environment["PYTHONPATH"] = str(folder)
        try:
            yield scripts
        finally:
            scripts.command("down").finish()
    shutil.rmtree(folder)


def up(scripts, *options, code=0):
    return scripts.command("up", *SMALL, "--timeout", DEADLINE_S, *options).finish(code)


def pid_of(scripts, name):
    return int(scripts.command("call", name, "one", "pid").finish())


def workers_of(scripts, group):
    actors = json.loads(scripts.command("status", "--json").finish())["actors"].values()
    return {name for one in actors for name in one.get("workers", {}).get(group, ())}


def test_each_up_starts_the_remembered_apps_that_lack_workers_and_leaves_the_others_alone(scripts):
    fault = scripts.folder / "shop.fault"
    fault.write_text("raises")
    assert "shop:app does not start" in up(scripts, "--app", "shop:app", "--app", "bank:app", "--workers", 2, code=1)
    scripts.command("down").finish()
    assert "apps     bank:app\n" in up(scripts)

    fault.unlink()
    up(scripts, "--app", "shop:app", "--app", "bank:app")
    eventually(lambda: len(workers_of(scripts, "bank")) == 2, DEADLINE_S, "bank keeps its two workers")
    scripts.command("down").finish()

    fault.write_text("raises")
    assert "shop.py, line 10: ConnectionError: the database is not up yet" in up(scripts, code=1)
    before = pid_of(scripts, "Bank")
    assert "the database is not up yet" in up(scripts, code=1)
    fault.unlink()
    assert "apps     shop:app\n" in up(scripts)
    assert pid_of(scripts, "Shop") != before
    assert pid_of(scripts, "Bank") == before


@pytest.mark.parametrize(
    ("fault", "why"), [("import hangs", "bank.py, line 12"), ("set-up hangs", "setting up their resources")]
)
def test_a_deploy_that_hangs_ends_with_its_cause_and_the_previous_worker_keeps_serving(scripts, fault, why):
    up(scripts, "--app", "bank:app")
    before = pid_of(scripts, "Bank")
    (scripts.folder / "bank.fault").write_text(fault)
    output = up(scripts, "--app", "bank:app", "--timeout", 40, code=1)
    assert "--timeout is 40 s" in output
    assert why in output
    assert pid_of(scripts, "Bank") == before
    assert len(workers_of(scripts, "bank")) == 1


@pytest.mark.parametrize(
    "start_ray", ["", 'import ray; ray.init("local", include_dashboard=False, _node_ip_address="127.0.0.1")']
)
def test_nodes_with_a_group_name_but_no_autoscaler_refuse_workers_that_they_cannot_hold(scripts, start_ray):
    program = """
        from trilogue import launch
        from bank import app
        with launch(data="data", copies=1, stores=1, spare_sessions=0, timeout_s=300):
            app.start(workers=1, num_gpus=64)
    """
    assert "the nodes of this Ray can hold 0" in scripts.start(start_ray, program, RAY_NODE_TYPE_NAME="headgroup").finish(1)
