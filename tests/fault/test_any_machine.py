"""On nodes that `trilogue node` runs, any one machine can fail and return, even that of Ray's head. Nobody types a command."""

import time

import pytest

from local_system.machines import Machines
from local_system.node_cluster import HEAD, NODES, OUTSIDE, NodeCluster
from local_system.system import COMMAND_TIMEOUT_S
from local_system.waiting import eventually

pytestmark = [pytest.mark.part("clusters"), pytest.mark.long, pytest.mark.guarantee("G1", "G2", "G3", "G5", "G11")]

OFF_S, CUT_S, SLOW_S = 300, 120, 600
MEASURE_LINK = """
import socket, statistics, time
def connect():
    began_s = time.monotonic()
    socket.create_connection(("10.99.0.1", 6379)).close()
    return time.monotonic() - began_s
tcp = dict(zip(*(line.split() for line in open("/proc/net/snmp") if line.startswith("Tcp:"))))
print(1000 * statistics.median(connect() for _ in range(21)), 100 * int(tcp["RetransSegs"]) / int(tcp["OutSegs"]))
"""


@pytest.fixture
def cluster():
    with Machines(OUTSIDE) as machines:
        cluster = NodeCluster(machines)
        assert "warning" not in cluster.warnings
        yield cluster
        assert cluster.user.check()["wrong"] == []


@pytest.mark.fault("A machine loses power, even Ray's head", "A machine is disconnected, even Ray's head")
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


def test_a_slow_network_that_loses_packets_causes_no_failover():
    with Machines(OUTSIDE) as machines:
        for machine in (*NODES, OUTSIDE):
            machines.slow(machine, delay_ms=15, loss_percent=0.5)  # A packet crosses two links.
        cluster = NodeCluster(machines)

        def roles():
            status = machines.status(OUTSIDE)
            return status["failovers"], [(one["actor"], one["epoch"], sorted(one["stores"])) for one in status["partitions"]]

        before = roles()
        time.sleep(SLOW_S)
        round_trip_ms, resent_percent = map(float, machines.run(2, "-c", MEASURE_LINK).stdout.split())
        print(f"a round trip takes {round_trip_ms:.0f} ms, and {resent_percent:.1f} % of the segments were sent again")
        assert (round_trip_ms >= 60, resent_percent >= 0.3) == (True, True)
        cluster.until_whole(f"{SLOW_S} s on a slow network")
        assert roles() == before
        assert cluster.user.check()["wrong"] == []
