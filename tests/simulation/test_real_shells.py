"""Simulate the product's real processes under faults, in one thread on a virtual clock, from one seed."""

import os
import subprocess
import sys
from concurrent.futures import ProcessPoolExecutor
from functools import partial
from pathlib import Path

import pytest
from bug_table import TABLE, known_seeds
from real_shells.batches import BATCH_BUGS, BatchesRun, first_anomaly_with_batch_bug
from real_shells.bugs import A_STORE_IS_DROPPED, REAL_BUGS, first_real_anomaly
from real_shells.calls import STRANDED, CallsSystemRun, first_anomaly_without_confirmation
from real_shells.finding import FINDING_BUGS, FindingRun, first_anomaly_with_finding_bug
from real_shells.gateways import GATEWAY_BUGS, GatewaySystemRun, LostResponsesRun, first_anomaly_with
from real_shells.handlers import HandlerSystemRun
from real_shells.recent import CACHE_BUGS, RecentReadsRun, first_anomaly_with_cache_bug
from real_shells.seeded_run import FAULTS, play
from soak import failures_of, play_until_covered

from batch_load import KINDS

SEEDS, SEEDS_MAX = 8, 28
REPLAY = Path(__file__).with_name("replay.py")
EXPECTED_COVERAGE = ["takeover", "ack: 2 copies", "ack: 3 copies"]


@pytest.mark.guarantee("G1", "G2", "G3", "G4", "G5", "G6", "G7", "G8", "G9", "G10", "G11")
def test_no_seeded_run_of_the_real_processes_violates_a_guarantee(pool: ProcessPoolExecutor) -> None:
    wanted = [*(f"fault: {fault}" for fault in FAULTS), *EXPECTED_COVERAGE]
    played = play_until_covered(pool, "real", wanted, SEEDS, SEEDS_MAX)
    assert failures_of("real", played) == []
    assert [name for name in wanted if not played.covered[name]] == []


@pytest.mark.guarantee("G5")
def test_real_workers_handle_each_event_once_under_faults(pool: ProcessPoolExecutor) -> None:
    outcomes = [*pool.map(partial(play, kind=HandlerSystemRun), range(4))]
    assert {one.seed: one.anomalies for one in outcomes if one.anomalies} == {}
    assert min(one.covered["events handled"] for one in outcomes) >= 80


@pytest.mark.part("gate")
@pytest.mark.guarantee("G12", "G13", "G14")
def test_real_calls_keep_their_guarantees_under_faults(pool: ProcessPoolExecutor) -> None:
    """Each call has one result, which later read-only calls see.

    In the first run, a writer is isolated with its worker and then replaced. The second run has random faults.
    """
    plans = [STRANDED["paused"], None]
    outcomes = [*pool.map(partial(play, kind=CallsSystemRun), range(len(plans)), plans, chunksize=len(plans))]
    assert {one.seed: one.anomalies for one in outcomes if one.anomalies} == {}
    assert sum(min(one.covered["calls returned"], one.covered["read-only calls"]) for one in outcomes) >= 30 * len(plans)


@pytest.mark.long
def test_simulation_finds_stale_reads_if_read_only_calls_do_not_check_for_a_newer_writer(pool: ProcessPoolExecutor) -> None:
    found = pool.map(first_anomaly_without_confirmation, STRANDED.values(), chunksize=len(STRANDED))
    assert [anomaly.partition(":")[0] for anomaly in found] == ["stale"] * len(STRANDED)


@pytest.mark.part("gate")
@pytest.mark.guarantee("G3", "G5", "G7", "G8")
def test_real_gateways_behave_like_the_reference_model_under_faults(pool: ProcessPoolExecutor) -> None:
    outcomes = [*pool.map(partial(play, kind=GatewaySystemRun), range(2))]
    assert {one.seed: one.anomalies for one in outcomes if one.anomalies} == {}
    assert sum(one.covered["requests"] for one in outcomes) >= 100 * len(outcomes)


@pytest.mark.guarantee("G5")
def test_real_gateways_match_their_model_when_responses_are_lost(pool: ProcessPoolExecutor) -> None:
    assert pool.submit(play, 0, kind=LostResponsesRun).result().anomalies == []


@pytest.mark.guarantee("G19")
def test_batches_are_whole_and_stored_once_under_faults(pool: ProcessPoolExecutor) -> None:
    outcomes = [*pool.map(partial(play, kind=BatchesRun), range(3))]
    assert {one.seed: one.anomalies for one in outcomes if one.anomalies} == {}
    assert [what for what in (*KINDS, "refused", "repeated") if not any(one.covered[what] for one in outcomes)] == []


@pytest.mark.long
def test_each_bug_planted_in_batches_is_detected(pool: ProcessPoolExecutor) -> None:
    found = dict(zip(BATCH_BUGS, pool.map(first_anomaly_with_batch_bug, BATCH_BUGS), strict=True))
    print(found)
    assert [name for name, anomaly in found.items() if not anomaly] == []


@pytest.mark.long
def test_each_bug_planted_in_mutations_is_detected(pool: ProcessPoolExecutor) -> None:
    assert [
        name for name, found in zip(GATEWAY_BUGS, pool.map(first_anomaly_with, GATEWAY_BUGS), strict=True) if not found
    ] == []


@pytest.mark.guarantee("G7")
def test_reads_of_recent_messages_reflect_edits_and_trims_under_faults(pool) -> None:
    outcome = pool.submit(play, 0, kind=RecentReadsRun).result()
    assert outcome.anomalies == []
    assert outcome.covered["recent reads"] >= 50


@pytest.mark.long
def test_each_bug_planted_in_the_cache_of_recent_messages_is_detected(pool) -> None:
    assert all(pool.map(first_anomaly_with_cache_bug, CACHE_BUGS))


@pytest.mark.guarantee("G15")
def test_session_listings_and_reads_by_time_match_a_model_under_faults(pool) -> None:
    outcome = pool.submit(play, 0, kind=FindingRun).result()
    assert outcome.anomalies == []
    assert outcome.covered["searches"] >= 20


@pytest.mark.long
def test_each_bug_planted_in_listings_is_detected(pool) -> None:
    assert all(pool.map(first_anomaly_with_finding_bug, FINDING_BUGS))


@pytest.mark.guarantee("G1", "G8")
def test_acks_report_the_actual_number_of_copies_after_a_store_is_dropped(pool: ProcessPoolExecutor) -> None:
    """This includes the first ack after the drop. With some seeds, the store returns before the writer drops it."""
    outcomes = [*pool.map(play, range(3), [A_STORE_IS_DROPPED] * 3)]
    assert [one.anomalies for one in outcomes] == [[], [], []]
    assert any(one.covered.get("ack: 2 copies") and one.covered.get("ack: 3 copies") for one in outcomes)


AFTER_A_UNIT_TEST = f"""
import runpy, sys, pytest
sys.path.append({str(REPLAY.parents[1] / "support")!r})
from trilogue.client.reading import subscriptions
from virtual_time import virtual_time
with pytest.MonkeyPatch.context() as monkeypatch, virtual_time(monkeypatch):
    used = [next(subscriptions.subscription_numbers) for _ in range(200)]
runpy.run_path({str(REPLAY)!r}, run_name="__main__")
"""


def test_same_seed_always_gives_the_same_run() -> None:
    """Neither PYTHONHASHSEED nor an earlier unit test in the same process may change the run."""
    last_lines = set()
    for hash_seed, program in (("1", [str(REPLAY)]), ("2", ["-c", AFTER_A_UNIT_TEST])):
        environment = {**os.environ, "PYTHONHASHSEED": hash_seed}
        run = subprocess.run([sys.executable, *program, "8", "--real"], capture_output=True, check=True, env=environment)
        last_lines.add(run.stdout.splitlines()[-1].rpartition(b" ")[2])
    assert len(last_lines) == 1


@pytest.mark.timeout(5_400)
@pytest.mark.long
def test_each_bug_planted_in_the_real_processes_is_detected(pool: ProcessPoolExecutor) -> None:
    """It must be detected within its seed limit."""
    known = known_seeds(TABLE.read_text())
    found = dict(
        zip(REAL_BUGS, pool.map(first_real_anomaly, REAL_BUGS, [known.get(name, 0) for name in REAL_BUGS]), strict=True)
    )
    assert [name for name, (seeds, _) in found.items() if not seeds] == []
