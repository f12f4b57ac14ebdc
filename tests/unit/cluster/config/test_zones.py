"""Stores, replicas, voters, SessionActors and Supervisors go to different zones."""

from trilogue.actors.protocol.limits import DEFAULT_LIMITS
from trilogue.actors.protocol.register.votes import VoterSet
from trilogue.actors.protocol.replication.ensemble import ReplicationOptions, choose_replicas
from trilogue.cluster.config.placement import RayNode, first_node_outside, misplaced_supervisor, plan, spread_over
from trilogue.cluster.control.register_keeper import VoterSetWatch
from trilogue.cluster.files import STANDBY, SUPERVISOR, ClusterRecord
from writer_harness import A, B, C, D, E

ZONES = {name: name[0] for name in ("a1", "a2", "b1", "b2", "c1", "c2")}
NODES = [RayNode(name, name, frozenset({f"ray.io/availability-zone={zone}"})) for name, zone in ZONES.items()]


def test_consecutive_stores_and_session_actors_are_in_different_zones() -> None:
    record = ClusterRecord("c" * 32, 7, 2, 3, 6, "now", 6, 3, 2)
    assert [*plan(record, NODES, NODES[3], {}).values()] == ["b2", "a1", "c1", "b1", "a2", "c2"]
    assert [spread_over(number, NODES) for number in range(6)] == ["a1", "b1", "c1", "a2", "b2", "c2"]


def test_the_second_supervisor_goes_to_another_zone_if_there_is_one() -> None:
    assert first_node_outside(["a1"], NODES) == "b1"
    assert misplaced_supervisor({SUPERVISOR: "a1", STANDBY: "a2"}, ZONES, [], ZONES) == [STANDBY]
    assert misplaced_supervisor({SUPERVISOR: "a1", STANDBY: "a2"}, ["a1", "a2"], [], ZONES) == []
    assert misplaced_supervisor({SUPERVISOR: "a1", STANDBY: "b1"}, ZONES, [], ZONES) == []


def test_a_voter_leaves_a_zone_that_has_two() -> None:
    watch, ids = VoterSetWatch([*ZONES], DEFAULT_LIMITS, 0), {name: name for name in ZONES}
    watch.zones = ZONES
    close, apart = (VoterSet(1, {name: name for name in ("a1", second, "b1")}) for second in ("a2", "c1"))
    assert {watch.update(close, ids, now_ms) for now_ms in range(0, 20_000, 1_000)} == {None, ("a1", "c1", "b1")}
    assert watch.update(apart, ids, 20_000) is None


def test_a_lost_replica_is_replaced_in_the_zone_that_has_no_copy() -> None:
    zones = {A.name: "a", B.name: "b", C.name: "c", D.name: "a", E.name: "c"}
    options, up = ReplicationOptions(3, 3, (*zones,), zones=zones), {one.key: one for one in (A, B, D, E)}
    assert choose_replicas(options, (A, B, C), up, [C.key], [], {}, []) == (A, B, E)
