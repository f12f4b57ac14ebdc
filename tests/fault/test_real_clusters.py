"""What real Ray clusters do: they drain nodes, have spot nodes, and share a home directory."""

import json
import re

import pytest

from local_system.machines import Machines
from local_system.waiting import eventually

pytestmark = pytest.mark.long

APP = """
import ray
from dataclasses import dataclass
from trilogue.client import SyncClient
from trilogue.cluster import App, launch
app = App("where")

@app.actor
@dataclass
class Probe:
    def node(self) -> str:
        return ray.get_runtime_context().get_node_id()
"""
SMALL = "--copies", "1", "--stores", "1", "--spare-sessions", "0", "--partitions", "1"


def test_a_system_on_one_node_serves_workers_on_others_which_leave_when_drained():
    def python(machine, *parts):
        done = machines.run(machine, "-c", "\n".join([APP, f"ray.init({machines.ray_address!r})", *parts]))
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout

    def node():
        return re.search(r"on (\w+)", python(1, 'with SyncClient() as c: print("on", c.actor(Probe, "a").node())'))[1]

    with Machines(3) as machines:
        machines.start_ray(1)
        machines.up(1, *SMALL)
        machines.start_ray(2, '--resources={"model": 1}')
        python(2, 'app.start(workers=1, resources={"model": 1})')
        first = node()
        machines.start_ray(3, '--resources={"model": 1}')
        notice = "--reason", "DRAIN_NODE_REASON_PREEMPTION", "--reason-message", "spot", "--deadline-remaining-seconds", "900"
        drain = "-m", "ray.scripts.scripts", "drain-node", "--address", machines.ray_address, "--node-id", first, *notice
        assert machines.run(1, *drain).returncode == 0
        eventually(lambda: node() != first, 600, "the worker has moved")


def test_a_system_in_a_shared_directory_warns_and_restarts_on_the_same_machines():
    with Machines(2) as machines:
        machines.data = machines.root / "shared"
        machines.start_ray(1)
        machines.start_ray(2, "--labels=ray.io/market-type=spot")
        up = "-m", "trilogue.cluster", "up", "--ray-address", machines.ray_address, "--data", str(machines.data)
        first = machines.run(1, *up, "--partitions", "1", "--spare-sessions", "0", "--timeout", "600")
        assert first.returncode == 0, first.stderr
        assert "their copies are on one file system" in first.stderr
        assert "spot nodes hold store-2, store-4" in first.stderr
        machines.trilogue(1, "send", "room", "hello")
        before = json.loads((machines.data / "cluster.json").read_text())["places"]["hosts"]
        machines.trilogue(1, "down")
        machines.up(2)
        assert "hello" in machines.trilogue(1, "tail", "room")
        assert json.loads((machines.data / "cluster.json").read_text())["places"]["hosts"] == before
