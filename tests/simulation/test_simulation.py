"""Simulate a whole partition under faults from one seed, and verify that planted bugs are detected.

The tests use two processes. `make soak` runs seeds for hours.
"""

import os
import subprocess
import sys
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path
from random import Random

import pytest
from bug_table import TABLE, first_anomaly, known_seeds
from caspaxos.bugs import REGISTER_BUGS, REGISTER_MODEL
from real_shells.bugs import REAL_BUGS
from simulated.bugs import ABSENT, BUGS, DETECTED_WITHOUT_INVARIANTS, LOG_MODEL
from simulated.checker import check_run
from simulated.plan import FAULTS, FAULTS_END_MS
from simulated.seeded_run import STORES, PartitionRun, play
from simulated.shrink import anomalies_of, shrunk
from soak import failures_of, play_until_covered

from connection_attempts import attempts_max
from sizes import sizes
from trilogue.actors.protocol.format.frames import encode_frame
from trilogue.actors.protocol.format.records import pack_records

SEEDS, SEEDS_MAX = 100, 600
REPLAY = Path(__file__).with_name("replay.py")

SCENARIOS: dict[str, tuple[int, str]] = {
    "a declared replica lacked frames committed while it joined": (48, "joins"),
    "ranges were merged after a backfill that predated the store's truncation": (4, "joins"),
}
"""Regression runs as (seed, profile). They fail if the bug `declare_behind` or `any_fill` is planted."""


# ---------------------------------------------------------------------- seeded runs


@pytest.mark.part("gate")
@pytest.mark.timeout(5_400)
@pytest.mark.guarantee("G1", "G2", "G3", "G4", "G5", "G6", "G7", "G9", "G10", "G11")
def test_no_seeded_run_violates_a_guarantee(pool: ProcessPoolExecutor) -> None:
    """The runs must also cover every kind of fault and every branch of the state machines."""
    wanted = [*(f"fault: {fault.replace('_', ' ')}" for fault in FAULTS), *TRANSITIONS]
    played = play_until_covered(pool, "partition", wanted, SEEDS, SEEDS_MAX)
    assert failures_of("partition", played) == []
    assert [name for name in wanted if not played.covered[name]] == []


TRANSITIONS = [
    "partition created", "takeover: 1 of the last range answered", "takeover: 3 of the last range answered",
    "takeover: only by stores that may have lost data", "takeover: the tails differed", "takeover: with a tail",
    "takeover: of more than one range", "register: compare-and-set lost", "register: ensemble replaced",
    "register: ensemble reduced", "register: ensemble made whole again", "register: ranges merged",
    "register: three ranges or more", "register: a last range replaced in place", "join: the chain was cut",
    "join: the chain continues", "join: older frames were kept", "fill: absorbed", "frame superseded",
    "store refuses: full", "store refuses: deposed", "disk: fsync failed", "disk: incarnation raised", "change: dropped",
    "gave up: its writer is alive", "fault: the source of a tail was lost",
    "fault: the connection to a joining store was half open", "fault: an owner was paused during a change",
    "client: a number given up", "client: a number too early", "client: an old retry",
    "client: a delivery for several readers", "client: a head was received", "states: a session was evicted",
    "client: a second stream", "states: a run waits for a look-up", "states: loaded",
    "states: loaded for the requested senders", "states: loaded in parts", "states: no store responded",
    "keys: a number stands for an earlier message", "keys: one was reused after it expired",
    "client: a message was cancelled", "client: notified that it is not stored",
    "client: notified that it may be stored", "client: given up, and stored after all",
    "client: a reader was notified of a trim", "client: a trim was answered", "owner: a low watermark was logged",
    "serving: a subscription ended at a trim", "store: a frame was compacted", "log time: a jump was logged",
]  # fmt: skip


def test_same_seed_gives_the_same_run_regardless_of_pythonhashseed() -> None:
    outputs = set()
    for hash_seed in ("1", "2"):
        run = subprocess.run(
            [sys.executable, str(REPLAY), "8"],
            capture_output=True,
            check=True,
            timeout=600,
            env={**os.environ, "PYTHONHASHSEED": hash_seed},
        )
        outputs.add(run.stdout)
    assert len(outputs) == 1
    assert play(8).fingerprint.encode() in outputs.pop()
    assert play(8).fingerprint != play(9).fingerprint


@pytest.mark.parametrize("name", SCENARIOS)
def test_regression_seeds_violate_no_guarantee(name: str) -> None:
    assert anomalies_of(*SCENARIOS[name]) == []


@pytest.mark.guarantee("G1", "G2", "G11")
@sizes("seeds", ci=3, long=150)
def test_two_copies_suffice_while_a_replica_and_the_spare_store_are_frozen(seeds: int) -> None:
    """Each seed runs with its other faults, for safety, and without them, for the progress during the freeze."""

    def frozen(seed: int, only: set[int] | None) -> PartitionRun:
        run, rng = PartitionRun(seed, "joins", only), Random(seed)
        for name in (rng.choice(STORES[:3]), STORES[3]):
            run.at(rng.randrange(100, 400), None, freeze, run, name)
        return run

    def freeze(run: PartitionRun, name: str) -> None:
        if run.register.value is None:  # Only all of its first stores can show that a log is new.
            run.at(10, None, freeze, run, name)
        else:
            run.stores[name].paused = not run.calm

    def before_the_thaw(run: PartitionRun) -> None:
        [log] = [one.log for one in run.sessions if one.alive and one.log is not None]
        proposed = log.last_index
        run.at(499, None, lambda: found.append((run.seed, log.committed >= proposed, len(log.members))))

    found: list[tuple[int, bool, int]] = []
    thaw_ms = 2 * FAULTS_END_MS
    for seed in range(seeds):
        assert frozen(seed, None).play().anomalies == [], seed
        run = frozen(seed, {step.number for step in PartitionRun(seed, "joins").steps if step.who})
        run.at(thaw_ms - 500, None, before_the_thaw, run)
        assert run.play(thaw_ms).anomalies == [], seed
    assert [seed for seed, has_committed, _ in found if has_committed] == [*range(seeds)]
    assert sum(copies == 2 for *_, copies in found) > 0.9 * seeds  # A few seeds write nothing during the freeze.


def test_removing_steps_from_a_seeded_run_leaves_its_other_steps_unchanged() -> None:
    steps = PartitionRun(3).steps
    few = PartitionRun(3, only={step.number for step in steps[::3]}).steps
    assert few == steps[::3]
    assert {step.what for step in steps if not step.who} <= set(FAULTS)


def test_shrinking_keeps_only_the_steps_that_cause_the_failure() -> None:
    assert shrunk(list(range(100)), lambda only: {7, 93} <= only) == [7, 93]


@pytest.mark.guarantee("G4", "G5")
@sizes("minutes", ci=1, long=5)
def test_steady_sending_survives_a_flapping_link(minutes: int) -> None:
    """The link is up for 2 s and down for 5 s. The checker counts failed connection attempts and stored messages."""
    run = PartitionRun(0, "weather", only=())
    up_ms, down_ms, end_ms = 2_000, 5_000, minutes * 60_000
    for when in range(0, end_ms, up_ms + down_ms):
        for client in run.clients:
            run.at(when + up_ms, None, run.client_network.down, client)
            run.at(when + up_ms + down_ms, None, run.client_network.up, client.name)
    for when in range(0, end_ms, 500):
        for client in run.clients:
            run.at(when, client, client.enqueue, run.step_rng)
    outcome = run.play(end_ms)
    readers_need_longer = [anomaly for anomaly in outcome.anomalies if anomaly.startswith("behind: ")]
    assert outcome.anomalies == readers_need_longer
    handed = sum(fact[0] == "handed" for fact in run.history)
    begun = [fact[1] for fact in run.history if fact[0] == "begun" and fact[2] == "c1"]
    assert handed == 2 * end_ms // 500
    assert len(begun) <= (end_ms // (up_ms + down_ms) + 1) * (attempts_max(down_ms / 1000) + 1)
    assert len(begun) >= end_ms // (up_ms + down_ms) * 10, "the client must keep reconnecting"


# ---------------------------------------------------------------------- the planted bugs


@pytest.mark.timeout(5_400)
@pytest.mark.long
def test_each_planted_bug_is_detected_within_the_number_of_seeds_allowed_for_it(pool: ProcessPoolExecutor) -> None:
    """The seed from BUGS.md is tried first. If it misses the bug, all seeds are tried, which is slow: run `make bugs` then."""
    names, known = list(BUGS), known_seeds(TABLE.read_text())
    seeds = [known.get(name, 0) for name in names]
    found = dict(zip(names, pool.map(first_anomaly, names, [False] * len(names), seeds), strict=True))
    assert [name for name in names if not found[name].seeds] == []


@pytest.mark.timeout(5_400)
@pytest.mark.long
def test_the_checker_detects_planted_bugs_without_help_from_invariant_checks(pool: ProcessPoolExecutor) -> None:
    names, known = DETECTED_WITHOUT_INVARIANTS, known_seeds(TABLE.read_text(), without_invariants=True)
    seeds = [known.get(name, 0) for name in names]
    found = dict(zip(names, pool.map(first_anomaly, names, [True] * len(names), seeds), strict=True))
    assert [name for name in names if not found[name].seeds] == []


def test_the_bug_table_lists_the_same_bugs_as_the_code() -> None:
    lines = TABLE.read_text().splitlines()
    named = [line.split("`")[1] for line in lines if line.startswith("| `")]
    assert named == [*BUGS, *REGISTER_BUGS, *REAL_BUGS]
    assert len(REGISTER_MODEL) == 6
    assert [line.split("`")[1] for line in lines if line.startswith("- `")] == list(ABSENT)
    assert len(LOG_MODEL) + len(ABSENT) == 20
    assert "none" not in "".join(line for line in lines if line.startswith("| `"))


# ---------------------------------------------------------------------- the checker itself

S, A, B = "s", "a/" + "0" * 32, "b/" + "1" * 32


def run_record(first_n: int, first_seq: int, *bodies: bytes, sender: str = A) -> tuple[object, ...]:
    return (1, S, sender, first_n, first_seq, 0, [0] * len(bodies), list(bodies))


def frames_of(*payloads: list[tuple[object, ...]]) -> list[bytes]:
    frames: list[bytes] = []
    crc = 0
    for index, records in enumerate(payloads, 1):
        frame, crc = encode_frame(
            log_id=7, partition=0, epoch=1, index=index, prev_crc=crc, count=len(records), committed_upto=0,
            payload=pack_records(records),
        )  # fmt: skip
        frames.append(frame)
    return frames


GOOD = frames_of([run_record(1, 1, b"x")], [run_record(2, 2, b"y"), run_record(1, 3, b"z", sender=B)])
HANDED = [("handed", 0, A, S, 1, b"x"), ("handed", 0, A, S, 2, b"y"), ("handed", 0, B, S, 1, b"z")]
ACKED = [("acked", 5, A, S, 1, 1), ("acked", 6, A, S, 2, 2), ("acked", 6, B, S, 1, 3)]


def three(frames: list[bytes]) -> dict[str, list[bytes]]:
    return {"store-1": frames, "store-2": frames, "store-3": frames}


def test_checker_finds_nothing_in_a_good_history() -> None:
    read = [("read", 9, "c", S, 1, A, 1, b"x")]
    assert check_run([*HANDED, *ACKED, *read], three(GOOD), 0) == []


@pytest.mark.parametrize(
    ("kind", "history", "frames"),
    [
        ("lost", [*HANDED, *ACKED], GOOD[:1]),
        ("lost", [*HANDED, ("acked", 9, A, S, 1, 0)], GOOD),
        ("two answers", [*HANDED, ("acked", 9, A, S, 1, 2)], GOOD),
        ("reordered", [("handed", 0, A, S, 1, b"other"), *HANDED[1:], *ACKED], GOOD),
        ("duplicated", HANDED, frames_of([run_record(1, 1, b"x")], [run_record(1, 2, b"x")])),
        ("duplicated", HANDED, frames_of([run_record(1, 1, b"x")], [(2, S, A, 1, 0)])),
        ("gap", HANDED, frames_of([run_record(1, 1, b"x")], [run_record(2, 3, b"y")])),
        ("gap", HANDED, frames_of([run_record(1, 1, b"x")], [run_record(2, 1, b"y")])),
        ("sender order", HANDED, frames_of([run_record(2, 1, b"y")], [run_record(1, 2, b"x")])),
        ("real time", [HANDED[0], HANDED[2], ("acked", 3, B, S, 1, 3), HANDED[1]], GOOD),
        ("heads", [*HANDED, ("heads", 9, "c", S, 0, 4)], GOOD),
        ("heads", [*HANDED, *ACKED, ("heads", 9, "c", S, 2, 1)], GOOD),
        ("readers", [*HANDED, ("read", 9, "c", S, 1, B, 1, b"x")], GOOD),
        ("forgotten", [*HANDED, ("forgotten", 9, A, S, 1)], GOOD),
        ("refused", [*HANDED, ("refused", 9, A, S, 1, "conflicting")], GOOD),
        ("damaged", HANDED, [GOOD[0], GOOD[1].replace(b"\xc4\x01y", b"\xc4\x01q")]),
        ("damaged", HANDED, [GOOD[1]]),
    ],
)
def test_checker_finds_each_kind_of_anomaly(kind: str, history: list[tuple[object, ...]], frames: list[bytes]) -> None:
    assert kind in {anomaly.partition(":")[0] for anomaly in check_run(history, three(frames), 0)}


def test_checker_finds_disagreeing_stores_and_unacked_messages() -> None:
    other = frames_of([run_record(1, 1, b"other")])
    assert check_run(HANDED, {**three(GOOD), "store-3": other}, 0)[0].startswith("disagree: store-3")
    assert check_run(HANDED, three(GOOD), 4) == ["stuck: 4 messages were never answered"]
