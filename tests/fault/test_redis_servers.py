"""The stores' Redis servers are killed, paused, flushed, restored and filled up under load.

The tests run with one store on Redis, and with three on Valkey. The spare store uses files.
"""

import shutil
import signal
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from local_system.campaign import ACTOR_BOUND_S, SPARE_BOUND_S, SYSTEM_BOUND_S, Campaign
from local_system.redis_system import PASSWORD, RedisSystem
from local_system.system import LocalSystem
from local_system.waiting import eventually
from redis_server import SERVERS, missing
from trilogue.bench.peers.servers import find_server

pytestmark = pytest.mark.long

PARTITIONS = 2
ONE, ALL = ("files", "files", "redis", "files"), ("redis", "redis", "redis", "files")
KINDS = [*zip(SERVERS, (ONE, ALL), strict=True)]
KILLS = 2
BACK_S = 300.0  # A store polls its server every second, and its process may need a restart.


@pytest.fixture(scope="module", params=KINDS, ids=[f"{3 - kinds[:3].count('files')}-on-{name}" for name, kinds in KINDS])
def campaign(request: pytest.FixtureRequest, new_campaign: Callable[[LocalSystem, int], Campaign]) -> Iterator[Campaign]:
    """Yield a running system under load that all tests of this file share, once per store layout."""
    name, kinds = request.param
    binary = find_server(name)
    if binary is None:
        missing(name)
    assert binary is not None
    with RedisSystem(PARTITIONS, binary, kinds) as system, new_campaign(system, 3) as campaign:
        campaign.start_programs()
        yield campaign


def servers_of(campaign: Campaign) -> RedisSystem:
    assert isinstance(campaign.system, RedisSystem)
    return campaign.system


def make_members(campaign: Campaign) -> str:
    """Return a Redis-backed store that is a replica of a partition.

    If a spare has replaced it, kill the spare until the store rejoins. A store that was slow is not chosen again for a while.
    """
    system = servers_of(campaign)

    def member() -> str:
        for partition in range(PARTITIONS):
            members = campaign.owner(partition)["members"]
            if there := sorted(set(members) & set(system.servers)):
                return str(campaign.dice.choice(there))
        campaign.kill_actor(campaign.dice.choice(members))
        return ""

    return eventually(member, 2 * BACK_S, "a store on Redis is a replica")


def well_again(campaign: Campaign, what: str) -> None:
    eventually(campaign.system.is_well, BACK_S, lambda: f"the system is healthy after {what}: {_states(campaign)}")
    campaign.until_whole(BACK_S)


def _states(campaign: Campaign) -> dict[str, str]:
    return {one["name"]: one["state"] for one in campaign.system.status().get("stores", [])}


@pytest.mark.guarantee("G1", "G2", "G3", "G4", "G5", "G11")
def test_killing_and_restarting_a_redis_server_under_load_loses_nothing(campaign: Campaign) -> None:
    for _ in range(KILLS):
        campaign.until_acked(50 + campaign.dice.randrange(100))
        server = servers_of(campaign).servers[make_members(campaign)]
        began = campaign.note_fault("kill -9 of a redis-server", SPARE_BOUND_S)
        server.kill()
        campaign.probe(began, "kill -9 of a redis-server", SPARE_BOUND_S)
        server.start()
        well_again(campaign, "a redis-server was killed and restarted")
    campaign.stop_and_check()


@pytest.mark.guarantee("G1", "G2", "G3", "G4", "G5", "G11")
def test_killing_and_restarting_all_redis_servers_at_once_loses_nothing(campaign: Campaign) -> None:
    campaign.until_acked(100)
    servers = list(servers_of(campaign).servers.values())
    began = campaign.note_fault("kill -9 of all redis-servers", SYSTEM_BOUND_S)
    for server in servers:
        server.kill()
    for server in servers:
        server.start()
    campaign.probe(began, "kill -9 of all redis-servers", SYSTEM_BOUND_S)
    well_again(campaign, "all redis-servers were killed and restarted")
    campaign.stop_and_check()


@pytest.mark.guarantee("G1", "G2", "G3", "G5", "G11")
def test_killing_a_redis_server_together_with_its_store_loses_nothing(campaign: Campaign) -> None:
    campaign.until_acked(50)
    store = make_members(campaign)
    server, pid = servers_of(campaign).servers[store], campaign.system.pid_of(store)
    began = campaign.note_fault("kill -9 of a store and its redis-server", SPARE_BOUND_S)
    server.kill()
    campaign.system.signal(pid, signal.SIGKILL)
    campaign.probe(began, "kill -9 of a store and its redis-server", SPARE_BOUND_S)
    server.start()
    campaign.system.until_replaced(store, pid, ACTOR_BOUND_S)
    well_again(campaign, "both were killed")
    campaign.stop_and_check()


@pytest.mark.guarantee("G2", "G10", "G11")
def test_the_system_starts_while_one_redis_server_is_down_and_uses_it_later(campaign: Campaign) -> None:
    campaign.until_acked(50)
    store = make_members(campaign)
    server = servers_of(campaign).servers[store]
    server.kill()
    campaign.kill_everything()
    eventually(
        lambda: "start it, or give" in _states(campaign).get(store, ""), BACK_S, lambda: f"it waits: {_states(campaign)}"
    )
    server.start()
    well_again(campaign, "a redis-server started late")
    campaign.stop_and_check()


@pytest.mark.guarantee("G2", "G5", "G11")
def test_a_paused_redis_server_is_treated_as_a_slow_store(campaign: Campaign) -> None:
    campaign.until_acked(50)
    store = make_members(campaign)
    began = campaign.note_fault("SIGSTOP of a redis-server", SPARE_BOUND_S)
    servers_of(campaign).pause_server(store)
    campaign.probe(began, "SIGSTOP of a redis-server", SPARE_BOUND_S)
    servers_of(campaign).let_server_go_on(store)
    well_again(campaign, "a redis-server was paused")
    campaign.stop_and_check()


@pytest.mark.guarantee("G2", "G3", "G5", "G11")
def test_flushall_under_load_loses_nothing_and_the_store_is_backfilled(campaign: Campaign) -> None:
    campaign.until_acked(50)
    store = make_members(campaign)
    campaign.until_whole()
    was = campaign.system.status()["actors"][store]["store"]
    pid = campaign.system.pid_of(store)
    began = campaign.note_fault("FLUSHALL", SPARE_BOUND_S)
    servers_of(campaign).empty(store)
    campaign.probe(began, "FLUSHALL", SPARE_BOUND_S)
    campaign.system.until_replaced(store, pid, ACTOR_BOUND_S)
    well_again(campaign, "FLUSHALL")
    assert campaign.system.status()["actors"][store]["store"] != was, "the store must have a new identity"
    campaign.stop_and_check()


@pytest.mark.guarantee("G2", "G3", "G5", "G11")
def test_a_store_is_backfilled_after_its_redis_server_is_restored_from_a_backup_under_load(
    campaign: Campaign,
) -> None:
    campaign.until_acked(50)
    store = make_members(campaign)
    campaign.until_whole()
    server = servers_of(campaign).servers[store]
    before = campaign.system.status()["actors"][store]
    backup = campaign.system.root / "backup"
    shutil.copytree(server.directory, backup)  # The file is append-only, so the copy is a valid prefix.
    campaign.until_acked(100)
    witness = campaign.system.data / store / "witness.json"
    then = witness.read_bytes()
    campaign.until_acked(100)
    eventually(lambda: witness.read_bytes() != then, ACTOR_BOUND_S, "the store has recorded its current position")
    began = campaign.note_fault("a redis-server restored from a backup", SPARE_BOUND_S)
    server.kill()
    shutil.rmtree(server.directory)
    shutil.move(backup, server.directory)
    server.start()
    campaign.probe(began, "a redis-server restored", SPARE_BOUND_S)
    well_again(campaign, "a redis-server was restored")
    after = eventually(lambda: campaign.system.status()["actors"].get(store, {}), ACTOR_BOUND_S, f"{store} answers")
    assert after["store"] == before["store"]
    assert after["incarnation"] > before["incarnation"], "the store must detect possible data loss"
    campaign.stop_and_check()


@pytest.mark.guarantee("G2", "G8", "G11")
def test_a_store_on_a_full_redis_server_recovers_once_memory_is_freed(campaign: Campaign) -> None:
    """In the meantime, the store is replaced."""
    campaign.until_acked(50)
    store = make_members(campaign)
    client = servers_of(campaign).client_of(store)
    memory: Any = client.info("memory")
    began = campaign.note_fault("a redis-server out of memory", SPARE_BOUND_S)
    client.config_set("maxmemory", str(memory["used_memory"] // 2))
    campaign.probe(began, "a redis-server out of memory", SPARE_BOUND_S)
    eventually(lambda: _states(campaign).get(store, "").startswith("full"), ACTOR_BOUND_S, lambda: f"full: {_states(campaign)}")
    client.config_set("maxmemory", "0")
    well_again(campaign, "a redis-server was full")
    campaign.stop_and_check()


@pytest.mark.guarantee("G1", "G2")
def test_verify_reads_the_stores_on_redis_whether_or_not_the_system_runs(campaign: Campaign) -> None:
    """The Redis password must not leak into any file or into the output of `status`."""
    system = servers_of(campaign)
    campaign.stop()
    campaign.checked_history()
    shown = system.run("status", "--details")
    assert all(f"redis://{server.address}/0" in shown.stdout for server in system.servers.values()), shown.stdout
    report = system.verify()
    assert set(system.servers) <= set(report["stores"])
    temporary = Path(system.run_file()["ray"]["temp_dir"])
    assert not _with_password(temporary)
    system.down()
    offline = system.verify()
    assert offline["offline"]
    assert set(system.servers) <= set(offline["stores"])
    assert offline["counts"]["messages"] == report["counts"]["messages"]
    configurations = {server.directory / "server.conf" for server in system.servers.values()}
    assert _with_password(system.root) <= configurations
    assert PASSWORD not in shown.stdout + shown.stderr
    campaign.start()


def _with_password(root: Path) -> set[Path]:
    """Return the files that contain the password."""
    return {path for path in root.rglob("*") if path.is_file() and PASSWORD.encode() in path.read_bytes()}
