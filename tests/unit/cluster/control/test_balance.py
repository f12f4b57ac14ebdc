"""The rules that even out replicas and writers, and simulated clusters in which they must settle."""

from collections import Counter
from random import Random
from typing import Any

import pytest

from sizes import sizes
from trilogue.actors.protocol.limits import DEFAULT_LIMITS
from trilogue.cluster.config.placement import session_actor_to_rebalance, writers_to_move
from trilogue.cluster.control.assignment import ActorDisconnectedEvent, ActorReportedEvent, Assignment
from trilogue.cluster.control.balance import BalanceSchedule, LogReport, Move, Orders, Site, StoreReport, WriterPace, plan_moves


def spread(counts: Any) -> int:
    counts = [*counts]
    return max(counts) - min(counts)


def settle(rng: Random, sites: dict[str, Site], replicas: dict[int, set[str]]) -> int:
    """Carry out moves, which end in any order and sometimes fail, until none is planned. Return how many succeeded."""
    moving: list[Move] = []
    done = 0
    while (plan := plan_moves(sites, replicas, moving)).moves_left:
        moving += plan.begin
        assert max(Counter(part for move in moving for part in move).values()) == 1
        for move in rng.sample(moving, rng.randint((len(moving) + 1) // 2, len(moving))):
            moving.remove(move)
            assert move.source in replicas[move.log]
            assert move.target not in replicas[move.log]
            if rng.random() > 0.05:
                replicas[move.log] ^= {move.source, move.target}
                done += 1
        assert done <= 2 * sum(map(len, replicas.values())), "the moves do not end"
    return done


@pytest.mark.part("core")
@sizes("runs", ci=30, long=2_000)
def test_clusters_of_up_to_64_machines_settle_evenly_with_their_copies_apart(runs: int) -> None:
    for seed in range(runs):
        rng = Random(seed)
        machines, zones, copies = rng.randint(1, 64), rng.choice((1, 2, 3, 3, 5)), rng.choice((2, 3, 3, 5))
        stores = max(machines, copies) if seed % 2 else rng.randint(max(machines, copies), 64)
        zone_of = [rng.randrange(zones) if seed % 3 else machine % zones for machine in range(machines)]
        sites = {f"s{k}": Site(f"m{k % machines}", f"z{zone_of[k % machines]}") for k in range(stores)}
        first = [*sites][: rng.randint(copies, stores)]
        replicas = {log: {*rng.sample(first, copies)} for log in range(rng.choice((1, 2, 4, 8, 16, 32, 64)))}
        settle(rng, sites, replicas)
        away = rng.choice([*sites])  # This store is replaced everywhere, and returns.
        for held in replicas.values():
            if away in held and stores > copies:
                held ^= {away, next(name for name in sites if name not in held)}
        settle(rng, sites, replicas)

        for held in replicas.values():
            assert len(held) == copies, seed
            assert len({sites[name].machine for name in held}) == min(copies, machines), seed
            assert len({sites[name].zone for name in held}) == min(copies, len({*zone_of})), seed
        loads = Counter(name for held in replicas.values() for name in held)
        # A machine has one copy of a log at most, so stores that share one may have to stay below the others.
        group = {name: site.zone if stores == machines else site.machine for name, site in sites.items()}
        for one in {*group.values()}:
            assert spread(loads[name] for name in sites if group[name] == one) <= 1, seed


@pytest.mark.parametrize("partitions", [1, 2, 6, 7, 48])
@pytest.mark.parametrize("machines", [1, 3, 9])
def test_an_even_system_moves_nothing(partitions: int, machines: int) -> None:
    sites = {f"s{k}": Site(f"m{k % machines}", f"z{k % machines % 3}") for k in range(9)}
    replicas = {log: [f"s{(3 * log + k) % 9}" for k in range(3)] for log in range(partitions)}
    assert plan_moves(sites, replicas) == ([], 0)


def test_added_stores_get_their_share_with_the_fewest_moves() -> None:
    sites = {f"s{k}": Site("m", "z") for k in range(9)}
    replicas = {log: {"s0", "s1", "s2"} for log in range(6)}
    assert plan_moves(sites, replicas).moves_left == settle(Random(1), sites, replicas) == 12
    assert Counter(name for held in replicas.values() for name in held) == dict.fromkeys(sites, 2)


@sizes("runs", ci=20, long=2_000)
def test_writers_and_spares_settle_evenly_on_up_to_64_machines(runs: int) -> None:
    for seed in range(runs):
        rng = Random(seed)
        machines = [f"m{k}" for k in range(rng.randint(2, 64 if seed % 2 else 8))]
        partitions, first = rng.randint(1, 24), machines[: rng.randint(1, len(machines))]
        at = {f"session-{k}": rng.choice(first) for k in range(partitions + rng.randint(1, 12))}
        assignment = Assignment([*at], [], partitions, DEFAULT_LIMITS, 0)
        assignment.machines = at
        for k, name in enumerate(at):
            assignment.handle(ActorReportedEvent(name, *((k, 1, "open") if k < partitions else (-1, 0, "spare")), 0))
        for _ in range(3 * len(at)):
            if not (stopped := session_actor_to_rebalance(at, machines, assignment.spares())):
                break
            [name] = stopped
            for order in assignment.handle(ActorDisconnectedEvent(name, 0)):
                assignment.handle(ActorReportedEvent(order.name, order.partition, order.epoch + 1, "open", 0))
            del at[name]
            at[name] = min(rng.sample(machines, len(machines)), key=Counter(at.values()).__getitem__)
            assignment.handle(ActorReportedEvent(name, -1, 0, "spare", 0))
        writers = [at[one.owner] for one in assignment.serving()]
        assert (stopped, writers_to_move(writers, machines)) == ([], 0), seed
        assert max(spread(map(writers.count, machines)), spread(map([*at.values()].count, machines))) <= 1, seed


# ---------------------------------------------------------------------- the schedule

PATIENCE_MS = DEFAULT_LIMITS.balance_patience_ms
OLD = StoreReport("m", "z", PATIENCE_MS, frozenset({0, 1}), log_bytes={0: 1_000, 1: 1_000})
NEW = StoreReport("m", "z", PATIENCE_MS)
LOG = LogReport(("a", "b", "c"))


def update(schedule: BalanceSchedule | None = None, now_ms: int = 0, log: LogReport = LOG, **stores: StoreReport) -> Orders:
    """Report two logs on the stores a, b and c, and the empty store d, unless the arguments differ."""
    stores = {"a": OLD, "b": OLD, "c": OLD, "d": NEW} | stores
    return (schedule or BalanceSchedule(DEFAULT_LIMITS)).update([*stores], stores, {0: log, 1: LOG}, now_ms)


@pytest.mark.parametrize(
    "obstacle",
    [
        {"log": LOG._replace(avoided=frozenset("d"))},
        {"log": LOG._replace(has_all_copies=False)},
        {"d": NEW._replace(connected_ms=0)},
        {"d": NEW._replace(free_bytes=1_500)},
    ],
)
def test_nothing_moves_during_a_repair_or_to_a_store_that_is_slow_new_or_short_of_space(obstacle: dict[str, Any]) -> None:
    assert [move.target for move in update().begin] == ["d"]
    assert update(**obstacle).begin == []


@pytest.mark.parametrize(
    ("log_bytes", "free_bytes", "moved"),
    [
        ({0: 70, 1: 1}, 60, [1]),
        ({0: 1, 1: 70}, 60, [0]),
        ({0: 70, 1: 25}, 80, []),  # With the small log, the store could no longer replace a replica of the large one.
        ({0: 70, 1: 25}, 95, [1]),
    ],
)
def test_a_move_neither_fills_its_target_nor_costs_the_last_spare(log_bytes, free_bytes, moved) -> None:
    old = OLD._replace(log_bytes=log_bytes)
    assert [move.log for move in update(a=old, b=old, c=old, d=NEW._replace(free_bytes=free_bytes)).begin] == moved


def test_stores_on_one_disk_share_its_room() -> None:
    replicas, sizes = dict.fromkeys(range(6), "abc"), dict.fromkeys(range(6), 10)
    for disks, moves in (("123", 3), ("111", 1)):
        sites = {name: Site("m", "z") for name in "abc"}
        sites |= {name: Site("m", "z", room_bytes=25, disk=disk) for name, disk in zip("def", disks, strict=True)}
        assert plan_moves(sites, replicas, (), sizes).moves_left == moves


def test_a_store_that_keeps_restarting_delays_the_others_only_for_a_while() -> None:
    schedule, restarting = BalanceSchedule(DEFAULT_LIMITS), NEW._replace(connected_ms=0)
    assert update(schedule, e=restarting).waits_for == "e to stay connected"
    assert [move.target for move in update(schedule, PATIENCE_MS, e=restarting).begin] == ["d"]


def test_a_move_that_fails_is_retried_ever_more_rarely() -> None:
    schedule = BalanceSchedule(DEFAULT_LIMITS)
    assert [second for second in range(200) if update(schedule, 1000 * second).begin] == [0, 11, 32, 73, 154]


def test_writers_are_stopped_rarely_once_that_brings_no_progress() -> None:
    pace = WriterPace()
    assert all(pace.allow_stop(left, 0) for left in range(20, 1, -1))
    assert [second for second in range(1_000) if pace.allow_stop(1, 1000 * second)] == [0, 1, 2, 3, 4, 604]


def test_a_returning_store_gets_the_log_that_it_had() -> None:
    for log in (0, 1):
        assert [move.log for move in update(d=NEW._replace(logs=frozenset({log}))).begin] == [log]


def test_the_source_of_a_move_is_released_at_once_unless_a_replica_is_damaged() -> None:
    schedule, moved = BalanceSchedule(DEFAULT_LIMITS), LogReport(("b", "c", "d"))
    assert update(schedule, log=LogReport(("a", "b", "c", "d"), move=Move(0, "a", "d"))).release == []
    assert update(schedule, log=moved, b=OLD._replace(damaged=frozenset({0}))).release == []
    assert update(schedule, log=moved).release == [(0, "a")]


def test_a_replaced_store_keeps_its_frames_for_a_while() -> None:
    schedule, replaced = BalanceSchedule(DEFAULT_LIMITS), LogReport(("b", "c", "d"))
    assert update(schedule, 0, replaced).release == []
    assert update(schedule, PATIENCE_MS, replaced).release == [(0, "a")]
