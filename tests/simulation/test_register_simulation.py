"""Simulate the register under lost, delayed and duplicated messages, crashes, a wiped directory and voter set changes.

Every planted bug must be detected within its seed limit, which shows that the simulation is able to find bugs.
"""

from typing import Any

import pytest
from caspaxos.bugs import REGISTER_BUGS, first_register_anomaly, plant_in_register
from caspaxos.checker import RegisterChecker
from caspaxos.world import World

SEEDS = 500


@pytest.mark.guarantee("G2", "G11")
def test_no_seeded_run_violates_a_guarantee_of_the_register() -> None:
    assert [f"seed {seed}: {anomaly}" for seed in range(SEEDS) for anomaly in World(seed).play()[:1]] == []


def test_seeded_runs_cover_writes_refusals_reads_and_voter_set_changes() -> None:
    done = refused = reads = moves = voter_sets_seen = 0
    for seed in range(80):
        world = World(seed)
        world.play()
        checker = world.checker
        done, refused, reads, moves = (
            done + checker.done,
            refused + checker.refused,
            reads + checker.reads,
            moves + checker.moves,
        )
        voter_sets_seen += len(checker.voter_sets)
    assert min(done, refused, reads) > 100
    assert moves > 50
    assert voter_sets_seen > 100


@pytest.mark.parametrize("founders", [1, 2])
@pytest.mark.guarantee("G2", "G11")
def test_a_register_keeps_its_guarantees_while_it_grows_to_three_voters(founders: int) -> None:
    worlds = [World(seed, founders) for seed in range(200)]
    assert [f"seed {seed}: {anomaly}" for seed, world in enumerate(worlds) for anomaly in world.play()[:1]] == []
    assert sum(3 in map(len, world.checker.voter_sets.values()) for world in worlds) > 50


@pytest.mark.long
@pytest.mark.parametrize("name", ["old_charter_ok", "promise_unsynced", "timeout_is_no", "one_voice_is_in_force"])
def test_the_checker_detects_planted_bugs_while_one_voter_grows_to_three(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    plant_in_register(name, monkeypatch.setattr)
    assert any(World(seed, founders=1).play() for seed in range(1_000))


def test_same_seed_always_gives_the_same_run() -> None:
    first, second = World(5), World(5)
    first.play()
    second.play()
    assert first.checker.votes == second.checker.votes
    assert first.checker.votes


@pytest.mark.long
@pytest.mark.parametrize("name", REGISTER_BUGS)
def test_the_checker_alone_detects_each_bug_planted_in_the_register(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    plant_in_register(name, monkeypatch.setattr)
    seeds, _ = first_register_anomaly(name)
    assert seeds, f"{name!r} was not detected in {REGISTER_BUGS[name].seeds} seeds"


# ---------------------------------------------------------------------- the checker itself

B1, B2 = (1, "p"), (2, "q")


def first_anomaly_of(*facts: tuple[Any, ...]) -> str:
    checker = RegisterChecker({"a", "b", "c"})
    for kind, *parts in facts:
        getattr(checker, kind)(*parts)
    return checker.anomalies[0] if checker.anomalies else ""


def in_force(key: str, version: int, data: bytes, ballot: Any = B1, number: int = 1) -> list[tuple[Any, ...]]:
    return [("accepted", acceptor, number, key, ballot, (version, data, False)) for acceptor in "ab"]


def test_checker_finds_nothing_in_a_good_history() -> None:
    results = [("found", "x", 1, b"d", 1), ("set", "x", 0, b"d", 1), ("not_in_force", "x", 0, b"e", 1, b"d", False, 0)]
    assert first_anomaly_of(*in_force("x", 1, b"d"), *results) == ""


@pytest.mark.parametrize(
    ("what", "facts"),
    [
        ("two values", [("accepted", "a", 1, "x", B1, (1, b"d", False)), ("accepted", "b", 1, "x", B1, (1, b"e", False))]),
        ("is both", [*in_force("x", 1, b"d"), *in_force("x", 1, b"e", B2)]),
        ("without a majority", [("accepted", "a", 1, "x", B1, (1, b"d", False)), ("set", "x", 0, b"d", 1)]),
        ("without a majority", [*in_force("x", 1, b"d", number=2), ("set", "x", 0, b"d", 1)]),
        ("never chosen", [("found", "x", 1, b"d", 0)]),
        ("had been chosen before", [*in_force("x", 1, b"d"), ("found", "x", 0, None, 1)]),
        ("never applied, but is chosen", [("reported_never_chosen", b"d"), *in_force("x", 1, b"d")]),
        ("never applied, but was chosen", [*in_force("x", 1, b"d"), ("reported_never_chosen", b"d")]),
        ("which is current", [*in_force("x", 1, b"d"), ("not_in_force", "x", 1, b"e", 1, b"d", True, 1)]),
    ],
)
def test_checker_finds_each_kind_of_anomaly(what: str, facts: list[tuple[Any, ...]]) -> None:
    assert what in first_anomaly_of(*facts)
