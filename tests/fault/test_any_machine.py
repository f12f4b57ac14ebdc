"""On nodes that `trilogue node` runs, any one machine can fail and return, even that of Ray's head. Nobody types a command."""

import time

import pytest

from local_system.gateway import SECRET
from local_system.machines import Machines, Sender, copies_are_apart
from local_system.steady_user import GATEWAY_PORT
from local_system.system import COMMAND_TIMEOUT_S
from local_system.waiting import eventually

pytestmark = [pytest.mark.long, pytest.mark.guarantee("G1", "G2", "G3", "G5", "G11")]

HEAD, NODES, OUTSIDE = 1, (1, 2, 3), 4
OFF_S, CUT_S = 300, 120


class Cluster:
    """Three nodes, as the manual starts them, with two workers and three gateways. A fourth machine uses them."""

    def __init__(self, machines):
        self.machines = machines
        for machine in NODES:
            machines.start_node(machine)
        eventually(lambda: all(map(machines.has_joined, NODES)), COMMAND_TIMEOUT_S, lambda: machines.node_log(HEAD))
        self.up()
        machines.copy_addresses(OUTSIDE, source=2)
        self.user = Sender(machines, OUTSIDE, "steady_user")
        self.until_whole("the start")

    def up(self):
        machines = self.machines
        (key := machines.root / "key").write_text(SECRET)
        http = "--http", f"0.0.0.0:{GATEWAY_PORT}", "--http-key", str(key)
        app = "--app", "local_system.steady_caller:app", "--workers", "2"
        started = self.command(
            2, "up", "--ray-address", machines.ray_address, "--timeout", "600", "--partitions", "2", *http, *app
        )
        assert (started.returncode, "warning" in started.stderr) == (0, False), started.stderr
        for machine in (1, 3):
            machines.trilogue(machine, "up", *http)

    def command(self, machine, *arguments):
        return self.machines.run(machine, "-m", "trilogue.cluster", *arguments, "--data", str(self.machines.data))

    def is_whole(self):
        if not copies_are_apart(self.machines, OUTSIDE):
            return False
        if not (status := self.machines.status(OUTSIDE)):
            return False
        workers = {name for one in status["actors"].values() for name in one.get("workers", {}).get("steady", ())}
        gateways = [one for one in status["gateways"] if one["state"] == "open"]
        return status["ray"]["answers"] and len({name.partition(":")[0] for name in workers}) == 2 and len(gateways) == 3

    def until_whole(self, after):
        began_s = time.monotonic()
        eventually(
            self.is_whole, COMMAND_TIMEOUT_S, lambda: self.command(OUTSIDE, "status").stdout + self.machines.node_log(HEAD)
        )
        took_s = time.monotonic() - began_s
        waits_s, late_s = self.user.waits()
        waits = " ".join(f"{wait_s:.1f}" for wait_s in waits_s.values())
        print(f"{after}: whole after {took_s:.0f} s; longest waits {waits} s; the user lagged {late_s:.1f} s")

    def raylets(self, *machines):
        return [self.machines.pids(machine, "raylet") for machine in machines]

    def boot(self, machine):
        self.machines.on(machine)
        self.machines.start_node(machine)


@pytest.fixture
def cluster():
    with Machines(OUTSIDE) as machines:
        cluster = Cluster(machines)
        yield cluster
        assert cluster.user.check()["wrong"] == []


def test_the_system_serves_without_the_head_and_is_whole_after_a_loss_of_power_and_a_cut(cluster):
    machines, others = cluster.machines, cluster.raylets(2, 3)
    machines.off(HEAD)
    print(f"the head's loss of power: the longest wait was {cluster.user.until_acked():.1f} s")
    refused = cluster.command(2, "up", "--keep-for", "30d")
    assert (refused.returncode, "nothing was changed" in refused.stderr) == (1, True), refused.stderr
    assert "no actor, worker or gateway can restart" in cluster.command(3, "status").stdout
    assert "room 1: stored on 3 stores" in machines.trilogue(3, "send", "room", "without a head")

    machines.on(HEAD)
    machines.cut(HEAD)
    machines.start_node(HEAD)
    eventually(lambda: machines.node_log(HEAD).count("reaches none of") == 1, COMMAND_TIMEOUT_S, "the head does not start")
    machines.heal(HEAD)
    cluster.until_whole("a loss of power")

    machines.cut(HEAD)
    eventually(lambda: cluster.raylets(HEAD) == [[]], COMMAND_TIMEOUT_S, "the head stops itself")
    print(f"the head's cut: the longest wait was {cluster.user.until_acked():.1f} s")
    machines.heal(HEAD)
    cluster.until_whole("a cut")
    assert cluster.raylets(2, 3) == others
    assert machines.status(2)["retention"]["keep_s"] == 0


def test_a_head_that_has_lost_its_disk_starts_only_when_the_other_nodes_have_restarted(cluster):
    machines, others = cluster.machines, cluster.raylets(2, 3)
    machines.off(HEAD)
    machines.on(HEAD, is_new=True)
    for machine in (2, 3):  # A test machine gets a new hardware address, and does not announce it.
        assert machines.run(machine, "-c", "import os; exit(os.system('ip neighbour flush all'))").returncode == 0
    machines.start_node(HEAD)
    eventually(lambda: "Ray still runs on 10.99.0.2, 10.99.0.3" in machines.node_log(HEAD), COMMAND_TIMEOUT_S, "the head waits")
    cluster.user.until_acked()
    assert cluster.raylets(*NODES) == [[], *others]

    starts = [machines.node_log(machine).count("Ray runtime started") for machine in NODES]
    for machine in (2, 3):
        machines.stop_node(machine)
        machines.start_node(machine)
    for machine, before in zip(NODES, starts, strict=True):
        eventually(
            lambda k=machine, n=before: machines.node_log(k).count("Ray runtime started") > n, COMMAND_TIMEOUT_S, "it joins"
        )
    cluster.up()
    cluster.until_whole("a new head")


def test_the_system_returns_by_itself_after_all_machines_were_off(cluster):
    for machine in NODES:
        cluster.machines.off(machine)
    for machine in NODES:
        cluster.boot(machine)
    cluster.until_whole("a loss of all power")


@pytest.mark.timeout(3600)
@pytest.mark.parametrize("machine", NODES)
def test_a_machine_is_switched_off_rebooted_cut_off_and_sent_sigterm(cluster, machine):
    machines, others = cluster.machines, [one for one in NODES if one != machine]
    raylets = cluster.raylets(*others)
    for away_s in (OFF_S, 0):
        machines.off(machine)
        time.sleep(away_s)
        cluster.boot(machine)
        cluster.until_whole(f"machine {machine} off for {away_s} s")

    machines.cut(machine)
    time.sleep(CUT_S)
    machines.heal(machine)
    cluster.until_whole(f"machine {machine} cut off for {CUT_S} s")

    machines.stop_node(machine)
    assert machines.pids(machine, "raylet|gcs_server|ray::.*") == []
    machines.start_node(machine)
    cluster.until_whole(f"SIGTERM on machine {machine}")
    assert cluster.raylets(*others) == raylets
