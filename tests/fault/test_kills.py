"""No message is lost, duplicated or reordered under load when actors are killed or paused, or a disk is lost.

This file injects one fault of each kind into one system (`make shortfaults`). ``test_long_campaigns`` combines faults.
The tests pass in any order. In this order, `verify` and the checker see the data that all the faults left.
"""

from collections import Counter
from pathlib import Path

import pytest

from campaigns.runner import run_campaign
from history_checker import Kind, read_register
from local_system.campaign import Campaign
from local_system.compound_faults import pause_owner
from local_system.damage import Change, Rewriting, bodies_of, with_bodies, without
from local_system.redis_system import RedisSystem

pytestmark = [pytest.mark.part("gate"), pytest.mark.starts_first]


@pytest.fixture
def running(campaign: Campaign) -> Campaign:
    """The shared system, up and under load, whichever test ran before."""
    campaign.start()
    return campaign


@pytest.fixture
def stopped(campaign: Campaign) -> Campaign:
    """The shared system, shut down after its load, so that its journals and its history no longer change."""
    campaign.shut_down()
    return campaign


@pytest.mark.case("files-session", marks=[pytest.mark.quick, pytest.mark.fault("A SessionActor is killed")])
@pytest.mark.case("files-store", marks=pytest.mark.fault("A store is killed"))
@pytest.mark.case("files-supervisor", marks=pytest.mark.fault("The Supervisor is killed"))
@pytest.mark.parametrize("kind", ["session", "store", "supervisor"])
@pytest.mark.guarantee("G2", "G3", "G4", "G5", "G6", "G7", "G11")
def test_killing_an_actor_under_load_causes_no_loss_duplicates_or_reordering(running: Campaign, kind: str) -> None:
    run_campaign(running, [kind])


@pytest.mark.case("files", marks=pytest.mark.fault("A SessionActor is paused"))
@pytest.mark.guarantee("G2", "G3", "G5", "G9", "G11")
def test_a_paused_writer_is_replaced_and_acks_nothing_when_resumed(running: Campaign) -> None:
    running.until_acked(50)
    pause_owner(running, 0)
    running.stop_and_check()


@pytest.mark.case("files", marks=pytest.mark.fault("A store's directory is deleted"))
@pytest.mark.guarantee("G1", "G2", "G11")
def test_a_store_is_replaced_and_recreated_after_its_directory_is_deleted(running: Campaign) -> None:
    run_campaign(running, ["directory"])


@pytest.mark.case("files", marks=pytest.mark.fault("All processes are killed, including Ray"))
@pytest.mark.guarantee("G2", "G3", "G4", "G5", "G10", "G11")
def test_killing_all_processes_under_load_causes_no_loss_duplicates_or_reordering(running: Campaign) -> None:
    running.until_acked(100)
    running.kill_everything()
    running.stop_and_check()


@pytest.mark.case("files", marks=pytest.mark.fault("A sender is killed"))
@pytest.mark.guarantee("G4", "G5", "G10")
def test_killing_a_sender_loses_no_message_in_its_outbox(running: Campaign) -> None:
    run_campaign(running, ["alice", "gateway"])


@pytest.mark.guarantee("G1", "G2")
def test_a_system_verifies_and_shuts_down_cleanly_after_all_kills(running: Campaign) -> None:
    running.until_acked(200)
    running.stop()
    report = running.system.verify()
    running.system.down()
    history = running.checked_history()
    assert report["counts"]["messages"] >= len({ack.mark for ack in history.acked})


@pytest.mark.long
def test_the_checker_detects_corruption_injected_into_a_copy_of_the_journals(stopped: Campaign, tmp_path: Path) -> None:
    """Validate the checker: each corruption is applied to this run's real journals, with valid CRCs, and must be detected."""
    if isinstance(stopped.system, RedisSystem):
        pytest.skip("this test can only corrupt journals in files")
    history, stores = stopped.checked_history(), stopped.system.stores
    rewriting, session = Rewriting(stores), stopped.sessions[0]
    replica_names = read_register(stores).partitions[0].ranges[-1].members
    members = [store for store in stores if store.name in replica_names]
    bodies = bodies_of(members[0])
    sent = [one for one in history.handed if (one.session, one.outbox) == (session, "alice")]
    seqs = {ack.mark: ack.seq for ack in history.acked}
    first, second = [seqs[one.mark] for one in sent if one.mark in seqs][3:5]

    def found(name: str, change: dict[Path, Change]) -> set[Kind]:
        """Return the anomaly kinds that the checker finds after these changes to the stores."""
        return {one.kind for one in stopped.anomalies(history, rewriting.copies(tmp_path / name, change))}

    assert found("same", dict.fromkeys(stores, list)) == set()
    gone = without(session, first)
    assert {Kind.LOST, Kind.GAP, Kind.NOT_COMMITTED} <= found("gone", dict.fromkeys(stores, gone))
    assert Kind.STORES_DISAGREE in found("gone on one", {members[1]: gone})
    duplicated = with_bodies(session, {second: bodies[session, first]})
    assert {Kind.DUPLICATED, Kind.LOST} <= found("duplicated", dict.fromkeys(stores, duplicated))
    swapped = with_bodies(session, {first: bodies[session, second], second: bodies[session, first]})
    assert {Kind.REORDERED, Kind.SENDER_ORDER} <= found("swapped", dict.fromkeys(stores, swapped))
    changed = with_bodies(session, {first: bodies[session, first] + b"!"})
    assert {Kind.MADE_UP, Kind.LOST} <= found("changed", dict.fromkeys(stores, changed))


@pytest.mark.long
def test_the_checker_detects_corruption_injected_into_a_copy_of_the_history(stopped: Campaign) -> None:
    history, stores = stopped.checked_history(), stopped.system.stores
    reading = next(one for one in history.readings if one.reader == "memory.1")
    del reading.reads[len(reading.reads) // 2]
    twice = history.acked[len(history.acked) // 2]
    history.acked.append(twice._replace(seq=twice.seq + 1))
    found = Counter(one.kind for one in stopped.anomalies(history, stores))
    assert found[Kind.CURSOR_SKIPPED] == 1
    assert found[Kind.CONFLICTING_ANSWERS] >= 1
