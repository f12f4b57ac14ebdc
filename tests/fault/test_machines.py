"""Machines fail, return and change addresses. No acked message is lost, and no operator action is needed."""

import json
import os
import time
from collections.abc import Iterator, Sequence
from pathlib import Path

import pytest

from local_system.machines import Machines, Sender, copies_are_apart, until_apart
from local_system.system import COMMAND_TIMEOUT_S, UP_TIMEOUT_S
from local_system.waiting import eventually
from redis_server import missing
from trilogue.actors.protocol.ids import partition_of
from trilogue.bench.peers.servers import find_server

pytestmark = [pytest.mark.part("clusters"), pytest.mark.long]

COUNT = 3
CUT_S = 30.0
AWAY_S = 15.0
STALL_S = 2.0  # The logs are printed for any longer stall.
ROUNDS = int(os.environ.get("TRILOGUE_ROUNDS", "1"))
LABEL = ("--labels", "disk=ssd")


@pytest.fixture
def machines() -> Iterator[Machines]:
    """Three machines with a Ray cluster, and a system that was started on it."""
    with Machines(COUNT) as machines:
        for machine in machines.addresses:
            machines.start_ray(machine)
        machines.up(1, "--partitions", "2")
        yield machines


@pytest.mark.case("the first", marks=pytest.mark.fault("A machine is drained"))
@pytest.mark.guarantee("G1", "G2", "G3", "G5")
@pytest.mark.parametrize("order", [(1,), (2, 3)], ids=["the first", "the others"])
def test_any_machine_can_be_drained_under_load_even_if_it_runs_a_supervisor(machines: Machines, order) -> None:
    """A drained machine holds nothing, so powering it off has no effect."""
    sender = Sender(machines, 1)
    for leaves in order * ROUNDS:
        address = machines.addresses[leaves]
        sender.waits()
        print(machines.trilogue(2, "drain", address).strip())
        waited_s, late_s = sender.waits()
        [found] = [one for one in json.loads(machines.trilogue(3, "nodes", "--json"))["machines"] if one["machine"] == address]
        assert (found["state"], found["actors"], found["copies"], found["votes"]) == ("empty", [], 0, 0)
        pauses_ms = [round(1000 * max(s for one, s in waited_s.items() if partition_of(one, 2) == k)) for k in range(2)]
        print(f"machine {leaves} drained: partitions paused for {pauses_ms} ms; the sender was {1000 * late_s:.0f} ms late")
        if leaves == 3:
            machines.off(leaves)
            sender.until_acked()
            # The SessionActor that left last may still be starting on another machine.
            eventually(lambda: machines.status(1)["missing"] == [], COMMAND_TIMEOUT_S, "a drained machine is not missed")
            machines.on(leaves)
            machines.start_ray(leaves)
        machines.trilogue(1, "drain", "--undo", address)
        until_apart(machines)
    assert sender.check()["wrong"] == []


@pytest.mark.guarantee("G1", "G2", "G3", "G4", "G5", "G9", "G11")
@pytest.mark.parametrize("cuts", [[(1, 2)], [(3, 1), (2, 1)]], ids=["the first", "the others"])
def test_a_disconnected_machine_is_treated_as_lost_and_status_reports_it(machines: Machines, cuts) -> None:
    senders = {machine: Sender(machines, machine) for machine in (1, 2)}
    for lost, watcher in cuts:
        senders[3 - watcher].ask("slow")
        pull_cable(machines, lost, watcher, senders[watcher])
        for sender in senders.values():
            sender.until_acked()
    assert [sender.check()["wrong"] for sender in senders.values()] == [[], []]


def pull_cable(machines: Machines, lost: int, watcher: int, sender: Sender) -> None:
    """Disconnect a machine for half a minute, long enough for every failure detector to fire."""
    on_it = actors_on(machines, lost)
    sender.ask("fast")
    sender.waits()
    machines.cut(lost)
    pulled = time.monotonic()
    waited_s = sender.until_acked()
    eventually(lambda: set(machines.status(watcher)["missing"]) == on_it, COMMAND_TIMEOUT_S, lambda: f"missing: {on_it}")
    time.sleep(max(0.0, CUT_S - (time.monotonic() - pulled)))
    machines.heal(lost)
    sender.ask("slow")  # Leave CPU time for Ray.
    print(f"cable {lost} pulled for {time.monotonic() - pulled:.0f} s: the longest wait for an ack was {waited_s:.1f} s")

    def is_well() -> bool:
        for machine in machines.addresses:
            if not machines.has_ray(machine):  # Ray may have stopped the node.
                machines.start_ray(machine)
        return copies_are_apart(machines)

    eventually(is_well, COMMAND_TIMEOUT_S, lambda: str(machines.status(watcher)))


def actors_on(machines: Machines, machine: int) -> set[str]:
    actors = machines.status(machine)["actors"]
    return {name for name, one in actors.items() if one["address"].startswith(f"{machines.addresses[machine]}:")}


@pytest.mark.parametrize("kind", ["machines", "machines_with_redis"])
@pytest.mark.guarantee("G2", "G11")
def test_the_up_command_on_any_machine_recovers_the_system_after_all_addresses_change(
    kind: str, request: pytest.FixtureRequest
) -> None:
    machines: Machines = request.getfixturevalue(kind)
    machines.trilogue(1, "send", "room", "before")
    for machine in machines.addresses:
        machines.off(machine)
    for machine in machines.addresses:
        machines.on(machine, f"10.99.0.{20 + machine}")
        machines.start_ray(machine)
    machines.up(2)
    machines.trilogue(3, "send", "room", "after")
    assert [line.split()[-1] for line in machines.trilogue(2, "tail", "room").splitlines()] == ["before", "after"]
    machines.trilogue(2, "verify")
    machines.trilogue(3, "down")
    assert machines.status(1) == machines.status(2) == {}


@pytest.mark.guarantee("G2", "G3")
def test_a_backup_taken_under_load_is_restored_completely_on_other_machines(machines: Machines) -> None:
    sender = Sender(machines, 1)
    acked = sender.ask("acked")["acked"]
    machines.trilogue(2, "backup", "--to", str(machines.root / "disk" / "backup"))
    assert sender.check()["wrong"] == []
    backup = (machines.root / "disks" / "2" / "backup").rename(machines.root / "backup")
    for machine in machines.addresses:
        machines.off(machine)
    for machine in machines.addresses:
        machines.on(machine, f"10.99.0.{20 + machine}", is_new=True)
        machines.start_ray(machine)
    backup.rename(machines.root / "disks" / "3" / "backup")
    machines.trilogue(3, "restore", str(machines.root / "disk" / "backup"))
    machines.up(3)
    until_apart(machines, 3)
    verify = ("-m", "trilogue.cluster", "verify", "--data", str(machines.data))
    eventually(lambda: machines.run(2, *verify).returncode == 0, COMMAND_TIMEOUT_S, lambda: machines.run(2, *verify).stdout)
    assert json.loads(machines.trilogue(1, "send", "machine-1-0", "after", "--json"))["seq"] > acked > 0


@pytest.mark.guarantee("G2", "G11")
def test_a_machine_that_was_offline_during_token_rotation_gets_the_new_token(machines: Machines) -> None:
    files = [machines.root / "disks" / str(machine) / "data" / "token" for machine in machines.addresses]
    old = files[0].read_text()
    machines.trilogue(1, "send", "room", "before")
    machines.run(3, "-m", "ray.scripts.scripts", "stop")
    machines.trilogue(2, "tokens", "rotate")
    machines.trilogue(1, "tokens", "retire")
    assert [file.read_text() == old for file in files] == [False, False, True]
    machines.start_ray(3)
    until_apart(machines)
    assert {file.read_text() for file in files} == {files[0].read_text()} != {old}
    assert "before" in machines.trilogue(3, "tail", "room")
    events = map(json.loads, machines.trilogue(3, "logs", "--json", "--last", "2000").splitlines())
    assert {event["machine"] for event in events} == {*machines.addresses.values()}


@pytest.mark.guarantee("G11")
def test_a_permanently_lost_machine_does_not_block_startup(machines: Machines) -> None:
    machines.trilogue(1, "send", "room", "before")
    machines.off(3)
    machines.trilogue(1, "down")
    machines.up(1)
    assert "stored on 3 stores on 2 machines" in machines.trilogue(1, "send", "room", "after")


@pytest.mark.guarantee("G1", "G2", "G3", "G5")
def test_only_nodes_that_match_the_placement_options_are_used() -> None:
    """A node that no longer matches is drained."""
    with Machines(4) as machines:
        machines.start_ray(1)
        for machine in (2, 3, 4):
            machines.start_ray(machine, *LABEL)
        machines.up(1, "--partitions", "2", "--on", "disk=ssd")
        outside = machines.addresses[1]
        assert places_of(machines, 1) == {machines.addresses[machine] for machine in (2, 3, 4)}
        sender = Sender(machines, 1)
        machines.trilogue(1, "up", "--on", "any")
        eventually(lambda: actors_on(machines, 1) >= {"store-7"}, COMMAND_TIMEOUT_S, f"{outside} gets a store")
        refused = machines.run(2, "-m", "trilogue.cluster", "up", "--data", str(machines.data), "--on", "disk=hdd")
        assert (refused.returncode, "no node has disk=hdd" in refused.stderr) == (1, True), refused.stderr
        machines.trilogue(2, "up", "--on", "disk=ssd")
        eventually(lambda: not actors_on(machines, 1), COMMAND_TIMEOUT_S, lambda: machines.trilogue(2, "nodes"))
        print(f"the longest wait for an ack was {sender.until_acked():.1f} s")
        assert copies_are_apart(machines, 2)
        assert sender.check()["wrong"] == []


def places_of(machines: Machines, watcher: int) -> set[str]:
    """Return the machines that host actors."""
    return {one["address"].rpartition(":")[0] for one in machines.status(watcher)["actors"].values()}


@pytest.mark.guarantee("G1", "G2", "G3", "G5", "G11")
def test_the_number_of_copies_can_be_raised_and_lowered_while_the_system_runs(
    machines: Machines,
) -> None:
    """With five copies on three machines, one machine failure loses two copies at once."""
    assert copies_are_apart(machines)
    sender = Sender(machines, 1)
    for copies in (5, 3):
        machines.trilogue(2, "up", "--copies", str(copies), "--timeout", str(UP_TIMEOUT_S))
        assert {len(one["stores"]) for one in machines.status(2)["partitions"]} == {copies}
        machines.off(3)
        print(f"machine 3 off, with {copies} copies: the longest wait for an ack was {sender.until_acked():.1f} s")
        machines.on(3)
        machines.start_ray(3)
        until_apart(machines)
    assert sender.check()["wrong"] == []


@pytest.mark.guarantee("G1", "G2", "G11")
def test_the_data_directory_may_be_a_symlink_with_a_different_target_on_each_machine() -> None:
    with Machines(COUNT) as machines:
        for machine in machines.addresses:
            disk = machines.root / "disks" / str(machine)
            (disk / f"volume-{machine}").mkdir()
            (disk / "data").symlink_to(f"volume-{machine}")
            machines.start_ray(machine)
        machines.up(1, "--partitions", "2")
        machines.trilogue(2, "send", "room", "before")
        machines.trilogue(3, "drain", machines.addresses[2])
        machines.trilogue(2, "drain", "--undo", machines.addresses[2])
        machines.trilogue(3, "backup", "--to", str(machines.root / "disk" / "backup"))
        until_apart(machines)
        machines.trilogue(2, "verify")
        machines.trilogue(3, "down")
        volume = machines.root / "disks" / "2" / "volume-2"
        [store, *_] = sorted(volume.glob("store-*"))
        store.rename(volume.parent / "another-volume")
        store.symlink_to(Path("..", "another-volume"))
        machines.trilogue(2, "verify")
        machines.up(2)
        machines.trilogue(1, "send", "room", "after")
        assert [line.split()[-1] for line in machines.trilogue(3, "tail", "room").splitlines()] == ["before", "after"]
        assert copies_are_apart(machines)
        machines.trilogue(1, "verify")


@pytest.fixture
def machines_with_redis() -> Iterator[Machines]:
    """Like `machines`, but the Ray head persists its state in a Redis server."""
    if (server := find_server()) is None:
        missing("redis-server")
    with Machines(COUNT, redis=server) as machines:
        for machine in machines.addresses:
            machines.start_ray(machine)
        machines.up(2, "--partitions", "2")
        yield machines


@pytest.mark.guarantee("G1", "G2", "G11")
def test_a_temporary_ray_head_outage_does_not_stall_senders(machines_with_redis: Machines) -> None:
    machines = machines_with_redis
    sender = Sender(machines, 2)
    for _ in range(3):
        command = machines.kill_gcs()
        time.sleep(AWAY_S)
        waited_s = sender.until_acked()
        machines.start_gcs(command)
        until_apart(machines)
        print(f"the GCS was down: the longest waits for an ack were {waited_s:.2f} and {sender.until_acked():.2f} s")
    assert sender.check()["wrong"] == []


@pytest.mark.guarantee("G1", "G2", "G4", "G5", "G11")
def test_messages_keep_flowing_after_the_ray_head_machine_is_lost(
    machines_with_redis: Machines,
) -> None:
    machines = machines_with_redis
    sender = Sender(machines, 2)
    machines.off(1)
    print(f"the head off: the longest wait for an ack was {sender.until_acked():.1f} s")
    time.sleep(AWAY_S)
    machines.on(1)
    machines.start_ray(1)
    until_apart(machines)
    assert sender.check()["wrong"] == []


JOB = """
from trilogue.client import SyncClient
from trilogue.cluster import launch
with launch() as cluster, SyncClient("job") as client:
    print("the job's system is", cluster.data, client.send("room", b"from a job").seq)
"""


def test_a_ray_job_finds_the_system_that_runs_on_its_ray_cluster() -> None:
    with Machines(1, jobs=True) as machines:
        machines.start_ray(1)
        machines.up(1, "--partitions", "1")
        assert f"the job's system is {machines.data} 1" in machines.submit(JOB)
        assert "from a job" in machines.trilogue(1, "tail", "room")


@pytest.mark.timeout(1800 * ROUNDS)
@pytest.mark.guarantee("G1", "G2", "G3", "G4", "G5", "G11")
def test_a_cluster_survives_a_simulated_year_of_failures_and_maintenance() -> None:
    """The Ray head and the sender have their own machines. TRILOGUE_ROUNDS=10 simulates ten years."""
    if (server := find_server()) is None:
        missing("redis-server")
    homes, client = range(2, COUNT + 2), COUNT + 2
    with Machines(client, redis=server) as machines:
        machines.start_ray(1)
        for machine in homes:
            machines.start_ray(machine, *LABEL)
        machines.up(2, "--partitions", "2", "--on", LABEL[1])
        machines.copy_addresses(client, 2)
        sender = Sender(machines, client)
        for year in range(ROUNDS):
            live_a_year(machines, homes, sender, year)
        result = sender.check()
        print(f"{result['messages']:,} messages")
        assert result["wrong"] == []
        machines.trilogue(3, "verify")


def live_a_year(machines: Machines, homes: Sequence[int], sender: Sender, year: int) -> None:
    """Power-cycle every machine, including the Ray head's. Then replace one, change one's address, and drain and reuse one."""
    replaced, moved, drained = (homes[(year + k) % len(homes)] for k in range(3))
    steps = [
        *((machine, "", False) for machine in (1, *homes)),
        (replaced, f"10.99.0.{20 + 2 * year}", True),
        (moved, f"10.99.0.{21 + 2 * year}", False),
    ]
    for lost, address, is_new in steps:
        sender.ask("fast")
        _, before_s = sender.waits()
        machines.off(lost)
        waited_s, late_s = sender.waits()
        late = f"the sender was {late_s:.2f} s late, before that {before_s:.2f}"
        print(f"year {year}, machine {lost} off: waited {max(waited_s.values()):.2f} s; {late}")
        sender.ask("slow")  # Leave CPU time for Ray.
        if max(waited_s.values()) > STALL_S:
            print(machines.trilogue(3 if lost == 2 else 2, "logs", "--last", "30"))
        machines.on(lost, address, is_new=is_new)
        machines.start_ray(lost, *(LABEL if lost in homes else ()))
        until_apart(machines, 3 if lost == 2 else 2)
    machines.trilogue(replaced, "drain", machines.addresses[drained])
    machines.trilogue(moved, "drain", "--undo", machines.addresses[drained])
    machines.up(replaced)
    until_apart(machines, moved)
