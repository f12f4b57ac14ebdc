"""Series and combinations of faults, on one system under load.

After each test, all messages are read back and checked. Only faults that depend on the kind of store also run on Redis.
"""

import contextlib
import signal
from collections.abc import Iterator
from typing import Any

import pytest

from campaigns.runner import run_campaign, shuffled
from local_system.campaign import ACTOR_BOUND_S, SPARE_BOUND_S, Campaign
from local_system.compound_faults import Rival, diverge, kill_newborn, pause_program, pause_store
from local_system.proxy import BadNetwork
from local_system.waiting import eventually

pytestmark = [pytest.mark.long, pytest.mark.starts_first]

CUTS = 10
SERIES = (*("session", "store", "supervisor") * 3, "directory", "directory", "alice", "gateway", "memory")
REPLICA_CHANGES = ("kill", "pause", "delete", "writer")

files_only = pytest.mark.parametrize("campaign", [pytest.param((None, ()), id="files")], indirect=True)


@pytest.fixture(autouse=True)
def _check_history_at_the_end(campaign: Campaign) -> Iterator[None]:
    """Check the whole history after each test."""
    yield
    campaign.stop_and_check()


@pytest.mark.guarantee("G1", "G2", "G3", "G4", "G5", "G10", "G11")
@files_only
def test_a_series_of_kills_and_deleted_directories_loses_nothing(campaign: Campaign) -> None:
    run_campaign(campaign, shuffled(SERIES, len(SERIES), campaign.dice))


@pytest.mark.guarantee("G2", "G5", "G11")
@files_only
def test_several_actors_killed_simultaneously_recover(campaign: Campaign) -> None:
    for count in (2, 3, None):
        campaign.until_acked(campaign.dice.randrange(100))
        actors = sorted(campaign.system.status()["actors"])
        campaign.kill_actors(campaign.dice.sample(actors, count or len(actors)))


@pytest.mark.guarantee("G2", "G5", "G9", "G11")
@files_only
def test_an_actor_killed_again_during_its_restart_recovers(campaign: Campaign) -> None:
    for kind in ("session", "store"):
        kill_newborn(campaign, campaign.victim(kind))


@pytest.mark.parametrize("process", ["raylet", "gcs_server"])
@pytest.mark.guarantee("G2", "G5", "G11")
@files_only
def test_the_up_command_recovers_the_system_after_a_ray_process_is_killed(campaign: Campaign, process: str) -> None:
    campaign.until_acked(50)
    campaign.kill_part_of_ray(process)


@pytest.mark.case("files", marks=pytest.mark.fault("A store is paused"))
@pytest.mark.guarantee("G1", "G2", "G5", "G11")
@files_only
def test_a_paused_store_is_replaced_and_becomes_a_spare(campaign: Campaign) -> None:
    for _ in range(2):  # The second pause needs the first store as its spare.
        campaign.until_acked(50)
        pause_store(campaign, campaign.victim("store"))


@pytest.mark.parametrize("kill_it", [False, True])
@pytest.mark.guarantee("G1", "G2", "G3", "G5")
def test_diverged_replica_logs_are_reconciled(campaign: Campaign, kill_it: bool) -> None:
    for _ in range(2):
        campaign.until_acked(50)
        diverge(campaign, kill_it)


@pytest.mark.guarantee("G3", "G7")
@files_only
def test_a_paused_client_misses_no_message(campaign: Campaign) -> None:
    campaign.until_acked(50)
    pause_program(campaign, "memory", others_ack=1500)


@pytest.mark.case("files", marks=pytest.mark.fault("A SessionActor cannot reach a store"))
@pytest.mark.guarantee("G2", "G3", "G5", "G9", "G11")
@files_only
def test_a_live_writer_is_deposed_only_when_it_is_cut_off_from_all_stores(campaign: Campaign) -> None:
    """The writer is unknown to the Supervisor, and its link to each store can be cut. Once isolated, it must ack nothing."""
    system = campaign.system
    seed = campaign.dice.randrange(1 << 32)
    with contextlib.ExitStack() as stack:
        networks = {
            name: stack.enter_context(BadNetwork(seed + k, rewrites=False))
            for k, name in enumerate(store.name for store in system.stores)
        }
        addresses = system.run_file()["actors"]
        detours = {name: network.front_of(addresses[name]) for name, network in networks.items()}
        began = campaign.note_fault("a rival takes the partition of a paused writer", ACTOR_BOUND_S)
        rival = stack.enter_context(Rival(campaign, 0, detours))
        campaign.probe(began, "a takeover by a rival", ACTOR_BOUND_S)

        rival.let_the_supervisor_go_on()
        eventually(lambda: _gave_up(system.status()), ACTOR_BOUND_S, "a spare has attempted and abandoned a takeover")
        campaign.until_acked(100)
        rival.let_the_owner_go_on()
        assert rival.status()["epoch"] == rival.epoch, "the live writer must not be deposed"

        cut_off = campaign.dice.choice(rival.members())
        began = campaign.note_fault("the writer's link to a store is cut", SPARE_BOUND_S)
        networks[cut_off].down = True
        networks[cut_off].cut()
        campaign.probe(began, "a cut between a writer and a store", SPARE_BOUND_S)
        assert cut_off not in rival.members()
        networks[cut_off].down = False
        eventually(lambda: cut_off in rival.status()["spares"], ACTOR_BOUND_S, f"{cut_off} is a spare")

        silent = campaign.dice.choice(rival.members())
        began = campaign.note_fault("the writer's link to a store stalls", SPARE_BOUND_S)
        networks[silent].be_silent(True)
        campaign.probe(began, "a stall between a writer and a store", SPARE_BOUND_S)
        assert silent not in rival.members()
        networks[silent].be_silent(False)
        campaign.until_acked(100)
        assert rival.status()["epoch"] == rival.epoch, "the writer must not have changed"

        began = campaign.note_fault("the writer's links to all stores are cut", SPARE_BOUND_S)
        for network in networks.values():
            network.down = True
            network.cut()
        campaign.probe(began, "a writer that is cut off", SPARE_BOUND_S)
        assert campaign.owner(0)["epoch"] > rival.epoch
        for network in networks.values():
            network.down = False
        rival.wait_until_deposed(ACTOR_BOUND_S)
    eventually(system.is_well, ACTOR_BOUND_S, "every partition is open")


def _gave_up(status: dict[str, Any]) -> bool:
    """Return whether a SessionActor abandoned a takeover because the current writer is alive."""
    return any("alive" in one.get("gave_up", "") for one in status["actors"].values())


@pytest.mark.guarantee("G4", "G5", "G6", "G7")
@files_only
def test_a_client_survives_connection_resets_dropped_acks_delays_and_stalls(campaign: Campaign) -> None:
    with BadNetwork(campaign.dice.randrange(1 << 32)) as network:
        fronts = [network.front_of(address) for address in campaign.system.run_file()["addresses"]]
        where = {"address": ",".join(fronts), "token": campaign.system.token}
        everything: dict[str, int | None] = dict.fromkeys(campaign.sessions, 0)
        program = campaign.start_program("far-away", senders=["frank", "grace"], outbox=True, reads=everything, **where)
        program.wait_until_started()
        program.ask("pour")

        def acked_more(count: int, wanted_s: float = ACTOR_BOUND_S) -> None:
            before = program.ask("counts")["acked"]
            counts = lambda: program.ask("counts")  # noqa: E731
            eventually(
                lambda: counts()["acked"] >= before + count,
                wanted_s,
                lambda: f"{count} more acks than {before} via proxy: {counts()}, {program.ask('trouble')}",
            )

        for _ in range(CUTS):
            acked_more(campaign.dice.randrange(1, 100))
            network.cut()
        network.delay_s_max = 0.005
        acked_more(200)
        network.cut()
        acked_more(200)
        network.delay_s_max = 0.0
        for _ in range(3):
            network.swallow_acks = True
            swallowed = network.acks_swallowed
            eventually(lambda n=swallowed: network.acks_swallowed >= n + 20, ACTOR_BOUND_S, "acks are in flight")
            if campaign.dice.random() < 0.5:
                network.cut()
            network.swallow_acks = False
            acked_more(100)
        network.be_silent(True)
        eventually(lambda: program.ask("trouble")["trouble"], ACTOR_BOUND_S, "the client detects the stall")
        network.be_silent(False)
        acked_more(100)
        assert network.cuts > CUTS
        campaign.stop()
        campaign.checked_history()
        campaign.end_program("far-away")
        campaign.pour()


@pytest.mark.guarantee("G1", "G2", "G3", "G4", "G5", "G10", "G11")
def test_killing_all_processes_during_replica_changes_loses_nothing(
    campaign: Campaign,
) -> None:
    """Each kill interrupts a replica change, which is triggered by killing, pausing or emptying a store."""
    system, rng = campaign.system, campaign.dice
    for number, what in enumerate(shuffled(REPLICA_CHANGES, len(REPLICA_CHANGES), rng)):
        campaign.until_acked(rng.randrange(150))
        store = campaign.victim("store")
        pid = system.pid_of(store)
        if what == "delete":
            campaign.until_may_lose(store)
            system.delete_directory(store)
        elif what == "writer":
            system.signal(int(campaign.owner(0)["pid"]), signal.SIGKILL)
        else:
            system.signal(pid, signal.SIGSTOP if what == "pause" else signal.SIGKILL)
        campaign.until_acked(rng.choice([0, 1, 20, 100]))
        campaign.kill_everything(["alice", "gateway"] if number == 0 else [])


@pytest.mark.guarantee("G1", "G2", "G3")
def test_verify_finds_no_problem_after_all_the_faults_injected_by_this_module(campaign: Campaign) -> None:
    campaign.stop()
    report = campaign.system.verify()
    assert report["counts"]["messages"] > 0
    campaign.pour()
