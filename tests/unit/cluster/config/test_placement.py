"""Store placement: existing stores stay with their data, new stores are spread out, and none moves silently."""

import socket

import pytest

from trilogue.actors.protocol.errors import InvalidSettings, LaunchError, UsageError
from trilogue.cluster.config.addresses import check_host, choose_ports, is_free, listening
from trilogue.cluster.config.placement import (
    RayNode,
    check_on,
    drained,
    first_node_outside,
    lacking,
    misplaced_supervisor,
    node_of,
    plan,
    spread_over,
    undrained,
)
from trilogue.cluster.files import ClusterRecord, Places, store_names
from trilogue.cluster.running.status import protection

RECORD = ClusterRecord("c" * 32, 7, 4, 3, 3, "now", 3, 3, 1)
HERE = RayNode("n1", "10.0.0.1")
MACHINES = [HERE, RayNode("n2", "10.0.0.2"), RayNode("n3", "10.0.0.3")]
SIMULATED = [RayNode(name, "127.0.0.1") for name in ("n1", "n2", "n3")]


def on(record: ClusterRecord, hosts: dict[str, str]) -> ClusterRecord:
    """Return the record as it would be after a start with its stores on `hosts`."""
    return record._replace(stores=len(hosts), places=Places(hosts, {}))


def test_single_machine_gets_all_stores() -> None:
    assert plan(RECORD, [HERE], HERE, {}) == dict.fromkeys(store_names(RECORD), "10.0.0.1")


def test_three_consecutive_new_stores_are_placed_on_three_machines() -> None:
    """Partitions begin on consecutively numbered stores."""
    hosts = plan(RECORD._replace(stores=6), MACHINES, HERE, {})
    assert [*hosts.values()] == ["10.0.0.1", "10.0.0.2", "10.0.0.3"] * 2


def test_stores_of_a_machine_with_several_nodes_are_spread_over_its_nodes() -> None:
    hosts = plan(RECORD, SIMULATED, SIMULATED[0], {})
    assert {node_of(store, hosts, SIMULATED) for store in hosts} == {"n1", "n2", "n3"}


@pytest.mark.guarantee("G2")
def test_store_follows_its_directory_when_the_machine_address_changes() -> None:
    before = plan(RECORD, MACHINES, HERE, {})
    now = {name: host.replace("10.0.0", "10.7.7") for name, host in before.items()}
    nodes = [RayNode(f"new-{host}", host) for host in now.values()]
    assert plan(on(RECORD, before), nodes, nodes[2], now) == now


@pytest.mark.guarantee("G11")
def test_store_waits_for_its_absent_machine_while_the_other_stores_start() -> None:
    before = plan(RECORD, MACHINES, HERE, {})
    found = {name: host for name, host in before.items() if host != "10.0.0.3"}
    hosts = plan(on(RECORD, before), MACHINES[:2], HERE, found)
    assert hosts == before
    lost = next(name for name in before if name not in found)
    assert node_of(lost, hosts, MACHINES[:2]) is None
    assert node_of(lost, hosts, [HERE, RayNode("n9", "10.0.0.3")]) == "n9"


def test_store_with_an_emptied_directory_restarts_on_the_same_machine() -> None:
    before = plan(RECORD._replace(stores=6), MACHINES, HERE, {})
    found = {name: "10.7.7.7" if host == "10.0.0.2" else host for name, host in before.items() if name != "store-2"}
    hosts = plan(on(RECORD, before), MACHINES, HERE, found)
    assert hosts["store-2"] == hosts["store-5"] == "10.7.7.7", "the other store reveals the machine's new address"
    alone = plan(on(RECORD, dict.fromkeys(store_names(RECORD), "10.0.0.1")), MACHINES[1:], MACHINES[1], {})
    assert set(alone.values()) == {"10.0.0.2"}, "all that there was on one machine is gone"


@pytest.mark.guarantee("G2")
def test_added_store_goes_to_the_machine_with_the_fewest_stores() -> None:
    before = plan(RECORD, MACHINES, HERE, {})
    grown = plan(on(RECORD, before)._replace(stores=5), [*MACHINES, RayNode("n4", "10.0.0.4")], HERE, before)
    assert grown == {**before, "store-4": "10.0.0.4", "store-5": "10.0.0.1"}


def test_stores_on_several_machines_listen_on_their_own_machines_address() -> None:
    assert listening(None, 1) == ("127.0.0.1", 0)
    assert listening(None, 3) == ("0.0.0.0", 0)
    assert listening("0.0.0.0:21000", 3) == ("0.0.0.0", 21_000)
    with pytest.raises(LaunchError, match=r"leave --listen out, or write 0\.0\.0\.0:21000"):
        listening("127.0.0.1:21000", 3)


@pytest.mark.parametrize(
    ("hosts", "copies", "expected"),
    [
        ("aaaa", 3, "3 copies on 1 machine: a crashed process loses nothing; a lost disk or machine can lose"),
        ("abcabc", 3, "3 copies on 3 machines: 2 lost disks or machines lose nothing"),
        ("abcde", 2, "2 copies on 2 machines: a lost disk or machine loses nothing"),
        ("abab", 3, "3 copies on 2 machines: a lost disk or machine loses nothing"),
        ("a", 1, "one copy only"),
    ],
)
def test_the_startup_summary_says_which_losses_the_system_can_survive(hosts: str, copies: int, expected: str) -> None:
    assert expected in protection({f"store-{k}": host for k, host in enumerate(hosts)}, copies)


def test_actors_keep_their_ports_and_never_share_one() -> None:
    names = ["store-1", "store-2", "session-0"]
    chosen = choose_ports(names, "127.0.0.1", 0, {})
    assert len(set(chosen.values())) == 3
    assert choose_ports(names, "127.0.0.1", 0, chosen) == chosen
    clash = choose_ports(names, "127.0.0.1", 0, dict.fromkeys(names, chosen["store-1"]))
    assert len(set(clash.values())) == 3


def test_requested_port_that_is_in_use_is_an_error() -> None:
    with socket.create_server(("127.0.0.1", 0)) as taken:
        port = taken.getsockname()[1]
        assert not is_free("127.0.0.1", port)
        with pytest.raises(LaunchError, match=f"port {port} on 127.0.0.1 is taken"):
            choose_ports(["store-1"], "127.0.0.1", port, {})
        other = choose_ports(["store-1"], "127.0.0.1", 0, {"store-1": port})
    assert other["store-1"] != port


def test_ports_above_65535_are_refused() -> None:
    with pytest.raises(LaunchError, match="choose a lower port"):
        choose_ports(["a", "b"], "127.0.0.1", 65_535, {})


def test_listening_on_another_machines_address_is_refused() -> None:
    check_host("127.0.0.1")
    for host in ("192.0.2.200", "no-such-host.invalid"):
        with pytest.raises(LaunchError, match="cannot listen on"):
            check_host(host)


@pytest.mark.guarantee("G11")
def test_consecutively_numbered_session_actors_are_on_different_nodes() -> None:
    nodes = [RayNode("b", "10.0.0.2"), RayNode("a", "10.0.0.1"), RayNode("c", "10.0.0.3")]
    assert [spread_over(number, nodes) for number in range(4)] == ["a", "b", "c", "a"]
    assert spread_over(0, []) is None
    assert spread_over(0, nodes, ["10.0.0.1", "10.0.0.3"]) == "b", "the others have one each"
    assert spread_over(1, nodes, ["10.0.0.1", "10.0.0.2", "10.0.0.3"]) == "b"


def test_node_without_enough_free_resources_is_reported_in_one_line() -> None:
    wants = RECORD._replace(cpus=0.5, memory=1 << 30)
    free = {"n1": {"CPU": 1.0, "memory": 2.0 * (1 << 30)}, "n2": {"CPU": 0.5, "memory": 9.0 * (1 << 30)}}
    assert lacking(wants, {"n1": 2, "n2": 1, None: 1}, MACHINES, free) == ""
    assert lacking(wants, {"n1": 3}, MACHINES, free).startswith(
        "Ray has 1 CPUs and 2,048 MiB of memory free on 10.0.0.1, and 3 actors there want 0.5 and 1,024 MiB each: "
    )
    assert "on 10.0.0.2" in lacking(wants, {"n1": 2, "n2": 2}, MACHINES, free)
    assert lacking(RECORD, {"n1": 64, "n2": 64}, MACHINES, free) == "", "by default there is room"


# ---------------------------------------------------------------------- machines that are not used

LABELLED = [RayNode(f"n{k}", f"10.0.0.{k}", frozenset({"CPU", *(["disk=ssd", "store"] if k > 2 else [])})) for k in range(1, 6)]


@pytest.mark.parametrize("on", [("disk=ssd",), ("store",), ("disk=ssd", "store")])
def test_new_stores_go_only_to_nodes_with_the_requested_labels_and_resources(on: tuple[str, ...]) -> None:
    hosts = plan(RECORD._replace(stores=4, on=on), LABELLED, LABELLED[0], {})
    assert [*hosts.values()] == ["10.0.0.3", "10.0.0.4", "10.0.0.5", "10.0.0.3"]


@pytest.mark.guarantee("G2")
def test_node_selection_that_leaves_too_few_disks_is_refused_in_one_line() -> None:
    before = plan(RECORD._replace(stores=5), LABELLED, LABELLED[0], {})
    options_changed = on(RECORD, before)._replace(on=("disk=ssd",))
    check_on(options_changed, before, LABELLED)
    check_on(options_changed, before, LABELLED[:4])  # An absent machine may match and come back.
    with pytest.raises(InvalidSettings, match=r"only 2 disks would be on nodes with disk=ssd, .* needs 3: .* --stores 6$"):
        check_on(options_changed._replace(drained=("10.0.0.5",)), before, LABELLED)
    grown = options_changed._replace(drained=("10.0.0.5",), stores=6)
    check_on(grown, plan(grown, LABELLED, LABELLED[0], before), LABELLED)
    with pytest.raises(InvalidSettings, match=r"^no node has disk=hdd and store: .*`--on any`$"):
        check_on(options_changed._replace(on=("disk=hdd", "store")), before, LABELLED)


def test_drained_machine_gets_no_new_stores() -> None:
    hosts = plan(RECORD._replace(stores=4, drained=("10.0.0.1",)), MACHINES, HERE, {})
    assert set(hosts.values()) == {"10.0.0.2", "10.0.0.3"}


@pytest.mark.guarantee("G2")
def test_machine_can_be_drained_only_if_enough_disks_remain() -> None:
    stores = {"store-1": "10.0.0.1", "store-2": "10.0.0.2", "store-3": "10.0.0.3", "store-4": "10.0.0.3"}
    record = drained(RECORD, "10.0.0.1", stores)
    assert record.drained == ("10.0.0.1",)
    assert drained(record, "10.0.0.1", stores) == record
    with pytest.raises(UsageError, match=r"without 10\.0\.0\.2 only 2 disks would be left, and each message needs 3"):
        drained(record, "10.0.0.2", stores)
    assert drained(record._replace(min_copies=2), "10.0.0.2", stores).drained == ("10.0.0.1", "10.0.0.2")
    assert undrained(record, "10.0.0.1") == RECORD


def test_two_supervisors_run_on_different_machines_if_possible() -> None:
    assert first_node_outside(["10.0.0.1"], MACHINES) == "n2"
    assert first_node_outside(["10.0.0.1"], MACHINES[:1]) == "n1"
    assert first_node_outside([], []) is None


@pytest.mark.parametrize(
    ("at", "homes", "drained", "moves"),
    [
        ("ab", "abc", "", []), ("aa", "a", "", []), ("aa", "ab", "b", []), ("aa", "ab", "", ["supervisor-2"]),
        ("ab", "abc", "a", ["supervisor"]), ("ab", "abc", "ab", ["supervisor-2"]),
    ],
)  # fmt: skip
def test_supervisors_agree_on_which_one_must_move_to_another_machine(
    at: str, homes: str, drained: str, moves: list[str]
) -> None:
    assert misplaced_supervisor({"supervisor": at[0], "supervisor-2": at[1]}, homes, drained) == moves
