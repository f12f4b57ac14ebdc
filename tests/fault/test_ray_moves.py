"""`trilogue up --move` takes a system to another Ray under load, with its workers and gateways."""

import json
import subprocess
import sys
import time
from importlib.metadata import version

import pytest

from local_system.machines import SCRIPT, Machines
from local_system.node_cluster import HEAD, NODES, OUTSIDE, NodeCluster
from local_system.system import COMMAND_TIMEOUT_S, UP_TIMEOUT_S
from local_system.waiting import eventually

pytestmark = [pytest.mark.long, pytest.mark.guarantee("G1", "G2", "G3", "G5", "G11")]

OTHER_RAY = "2.60.1"
ACTORS = "ray::(StoreActor|SessionActor|Supervisor|Worker|Gateway)"


def move_options(head):
    return "up", "--move", "--ray-address", head, "--timeout", "300", "--json"


def move(cluster, machine, head):
    began_s = time.monotonic()
    done = cluster.command(machine, *move_options(head))
    assert (done.returncode, "warning" in done.stderr) == (0, False), done.stderr
    print(f"the move took {time.monotonic() - began_s:.0f} s")
    return json.loads(done.stdout)


def actors_under(machines, machine, raylets):
    """Return the titles of trilogue's processes that these raylets have started."""
    command = [SCRIPT, "run", str(machine), "pgrep", "-a", "-P", ",".join(map(str, raylets)), "-f", f"^{ACTORS}"]
    return subprocess.run(command, env=machines.environment, capture_output=True, text=True).stdout.splitlines()


def test_a_head_that_is_permanently_lost_is_replaced_by_an_empty_machine():
    head = "10.99.0.1:6380"
    with Machines(OUTSIDE) as machines:
        cluster = NodeCluster(machines)
        former = dict(zip((2, 3), cluster.raylets(2, 3), strict=True))
        machines.off(HEAD)
        machines.on(HEAD, is_new=True)
        for machine in (2, 3, OUTSIDE):  # A test machine gets a new hardware address, and does not announce it.
            assert machines.run(machine, "-c", "import os; exit(os.system('ip neighbour flush all'))").returncode == 0
        print(f"the head's loss: the longest wait was {cluster.user.until_acked():.1f} s")

        cluster.start_nodes((1, 2), head)
        refused = cluster.command(1, *move_options(head))
        assert (refused.returncode, "has no node on 10.99.0.3" in refused.stderr) == (1, True), refused.stderr
        cluster.start_nodes((3,), head)
        refused = cluster.command(1, "up", "--ray-address", head)
        assert "up --move --ray-address" in refused.stderr

        assert move(cluster, 1, head)["changed"] == {"ray_address": {"before": "10.99.0.1:6379", "now": head}}
        cluster.start_gateway(1)
        for machine in former:
            machines.stop_node(machine)
        cluster.until_whole("a new head")
        assert all(len(raylets) == 1 for raylets in cluster.raylets(*NODES))
        assert "keep_s" in json.loads(machines.trilogue(3, "up", "--keep-for", "30d", "--json"))["changed"]
        assert cluster.user.check()["wrong"] == []


def test_an_interrupted_move_to_another_version_of_ray_is_continued_on_another_machine(tmp_path):
    assert version("ray") != OTHER_RAY
    install = [sys.executable, "-m", "uv", "pip", "install", "--quiet", "--no-deps", "--target", tmp_path, f"ray=={OTHER_RAY}"]
    subprocess.run(install, check=True, timeout=UP_TIMEOUT_S)
    head = "10.99.0.1:6380"
    with Machines(OUTSIDE) as machines:
        own_path = machines.environment["PYTHONPATH"]
        machines.environment["PYTHONPATH"] = f"{tmp_path}:{own_path}"
        for machine in NODES:
            machines.start_ray(machine)
        cluster = NodeCluster(machines, has_ray=True)
        assert f"ray {OTHER_RAY}" in cluster.command(2, "doctor", "--json").stdout.lower()
        former = dict(zip(NODES, cluster.raylets(*NODES), strict=True))
        machines.environment["PYTHONPATH"] = own_path
        cluster.start_nodes(NODES, head)

        def moved_stores():
            actors = machines.status(OUTSIDE).get("actors", {})
            return sum(one["ray_moves"] for one in actors.values() if one["role"] == "store")

        command = [SCRIPT, "run", "2", sys.executable, "-m", "trilogue.cluster", *move_options(head), "--data", machines.data]
        with subprocess.Popen(command, env=machines.environment) as first:
            eventually(lambda: moved_stores() or first.poll(), COMMAND_TIMEOUT_S, "a store has moved")
            subprocess.run([SCRIPT, "run", "2", "pkill", "-9", "-f", "[u]p --move"], env=machines.environment, check=True)
        assert "the former Ray still runs" in cluster.command(3, "status").stdout
        # Without a command, an actor that dies in a half-moved system returns on the new Ray.
        [*_, victim] = (line for line in actors_under(machines, 3, former[3]) if "StoreActor" in line)
        subprocess.run([SCRIPT, "run", "3", "kill", "-9", victim.split()[0]], env=machines.environment, check=True)
        cluster.until_whole("an interrupted move")

        move(cluster, 3, head)
        eventually(
            lambda: not any(actors_under(machines, machine, raylets) for machine, raylets in former.items()),
            COMMAND_TIMEOUT_S,
            lambda: str([actors_under(machines, machine, raylets) for machine, raylets in former.items()]),
        )
        cluster.until_whole("a new version of Ray")
        assert f"ray {OTHER_RAY}" not in cluster.command(2, "doctor", "--json").stdout.lower()
        assert cluster.user.check()["wrong"] == []
