"""`launch` in a program that has initialised Ray: repeated launches find the same system, and conflicting ones fail."""

import faulthandler
import os
from pathlib import Path
from typing import Any

import pytest

from local_system.waiting import eventually
from trilogue.actors.protocol.errors import (
    DirectoryInUse,
    LaunchError,
    SettingsDiffer,
    WrongCluster,
)
from trilogue.client import Client, SyncClient
from trilogue.cluster import launch
from trilogue.cluster.config.settings import open_data, settings_of
from trilogue.cluster.ray_support.ray_auth import ray_has_token
from trilogue.cluster.running.status import healthy

from .conftest import PARTITIONS, run

pytestmark = [pytest.mark.part("programs"), pytest.mark.environments("lowest")]


def test_acked_messages_have_three_copies_and_can_be_read(system: Any) -> None:
    """The client connects through the Supervisor, which a process on Ray finds automatically."""

    async def talk() -> None:
        async with Client(sender="alice") as client:
            acks = [await client.send("launch", f"message {k}".encode()) for k in range(5)]
            assert [ack.seq for ack in acks] == [1, 2, 3, 4, 5]
            assert {ack.copies for ack in acks} == {3}
            page = await client.history("launch")
            assert [message.body for message in page] == [f"message {k}".encode() for k in range(5)]

    run(talk())


def test_launching_again_returns_the_same_system_and_leaves_it_running(system: Any) -> None:
    with launch(partitions=PARTITIONS, copies=3, data=system.data, allow_tmpfs=True) as again:
        assert again.addresses == system.addresses
        assert again.token == system.token
    with launch() as found:
        assert found.data == system.data
    assert healthy(system.status())


@pytest.mark.parametrize("change", [
    {"partitions": PARTITIONS + 1}, {"copies": 2}, {"stores": 5}, {"min_copies": 2}, {"spare_sessions": 3},
    {"listen": "127.0.0.1:9"},
])  # fmt: skip
def test_launch_is_refused_if_the_system_already_runs_with_other_settings(system: Any, change: dict[str, Any]) -> None:
    with pytest.raises(SettingsDiffer):
        launch(**{"data": system.data, **change})


def test_two_named_systems_on_one_ray_are_isolated(system: Any, tmp_path: Path) -> None:
    with launch(name="second", data=tmp_path / "second", partitions=1, allow_tmpfs=True, timeout_s=300) as second:
        assert len({system.token, second.token}) == 2
        for one in (system, second):
            with SyncClient("ann", address=one.address, token=one.token) as client:
                assert client.send("named", one.data.name.encode()).seq == 1
        with launch(name="second") as again:
            assert again.data == second.data
    assert healthy(system.status())
    with SyncClient(address=system.address, token=system.token) as client:
        assert [message.body for message in client.history("named")] == [system.data.name.encode()]


@pytest.mark.long
def test_launch_succeeds_only_if_ray_can_reserve_the_requested_resources(system: Any, tmp_path: Path) -> None:
    import ray

    options: dict[str, Any] = {"name": "roomy", "data": tmp_path / "roomy", "partitions": 1, "allow_tmpfs": True}
    with pytest.raises(LaunchError, match=r"^Ray has 2 CPUs .* and 6 actors there want 1 and 8 MiB each"):
        launch(**options, cpus=1, memory="8MiB", timeout_s=300)
    with launch(**options, cpus=0.25, timeout_s=300):
        eventually(lambda: ray.available_resources().get("CPU", 0) == 0.5, 300.0, "six actors have a quarter of a CPU each")


def test_launch_refuses_a_second_data_directory_on_a_ray_cluster_that_has_a_system(system: Any, tmp_path: Path) -> None:
    """The directory is not created."""
    with pytest.raises(SettingsDiffer, match="already runs the system of"):
        launch(data=tmp_path / "other")
    assert not (tmp_path / "other").exists()


def test_launch_refuses_the_address_of_another_ray_cluster_when_already_connected(system: Any) -> None:
    with pytest.raises(LaunchError, match="connected to the Ray at"):
        launch(data=system.data, ray_address="127.0.0.1:1")


def test_data_directory_of_a_running_system_is_refused_before_anything_starts(system: Any) -> None:
    from trilogue.cluster.on_ray.startup import check_free

    with pytest.raises(DirectoryInUse, match="is in use by the running system"):
        check_free(settings_of(data=system.data))


def test_ray_tasks_can_use_the_system_that_runs_on_their_cluster(system: Any) -> None:
    import ray

    @ray.remote(num_cpus=0)
    def send(count: int) -> tuple[str, list[int]]:
        with launch() as cluster, SyncClient(sender="task") as client:
            return str(cluster.data), [client.send("from-a-task", b"%d" % k).seq for k in range(count)]

    @ray.remote(num_cpus=0)
    def read(count: int) -> list[bytes]:
        with SyncClient() as client, client.subscribe("from-a-task", after=0) as messages:
            return [next(messages).body for _ in range(count)]

    reader, sender = read.remote(3), send.remote(3)
    data, seqs = ray.get(sender, timeout=300)
    assert data == str(system.data)
    assert seqs == [1, 2, 3]
    assert ray.get(reader, timeout=300) == [b"0", b"1", b"2"]


def test_forked_child_can_open_clients_but_cannot_launch_or_stop_a_system(system: Any) -> None:
    def use() -> int:
        with pytest.raises(LaunchError, match="forked"):
            launch()
        with system, SyncClient(sender="child") as client:
            return client.send("from-a-child", b"1").seq

    if (pid := os.fork()) == 0:
        faulthandler.dump_traceback_later(30, exit=True)
        try:
            os._exit(use() - 1)
        finally:
            os._exit(2)  # The child must never return into pytest.
    assert os.waitpid(pid, 0)[1] == 0
    with SyncClient(sender="parent") as client:
        assert client.send("from-a-child", b"2").seq == 2


def test_cluster_handle_lists_all_addresses_and_its_repr_hides_the_token(system: Any) -> None:
    assert system.address in system.addresses
    assert system.token not in repr(system)
    assert len(system.addresses) == 4 + PARTITIONS + 1 + 1


def test_status_has_the_expected_keys_and_values(system: Any) -> None:
    """It also reports which losses the system can survive."""
    status = system.status()
    assert [one["state"] for one in status["partitions"]] == ["open"] * PARTITIONS
    assert [one["name"] for one in status["stores"]] == ["store-1", "store-2", "store-3", "store-4"]
    assert status["missing"] == []
    assert len(status["spare_sessions"]) == 1
    sessions = {one["actor"] for one in status["partitions"]} | set(status["spare_sessions"])
    assert sessions == {"session-0", "session-1", "session-2"}
    for one in status["partitions"]:
        assert len(one["stores"]) == one["copies"] == 3
        assert sorted([*one["stores"], *one["spares"]]) == ["store-1", "store-2", "store-3", "store-4"]
    assert status["register"]["stores"] == status["register"]["answering"] == ["store-1", "store-2", "store-3"]
    assert status["may_lose"]["acks"]["at_once"] == 1
    assert status["retention"] == {"keep_s": 0, "keep_bytes": 0}
    assert [one["floor"] for one in status["partitions"]] == [0] * PARTITIONS
    assert "a crashed process loses nothing; a lost disk or machine can lose" in status["protects_against"]
    assert set(status) == {
        "format", "cluster", "data", "addresses", "started_by", "ray", "logs", "partitions", "stores", "spare_sessions",
        "failovers", "missing", "register", "may_lose", "protects_against", "actors", "retention", "gateways",
        "last_backup",
    }  # fmt: skip


def test_store_refuses_the_directory_of_another_cluster_with_a_one_line_error(
    users_ray: None, system: Any, tmp_path: Path
) -> None:
    """The store's error passes through Ray intact."""
    import shutil

    import ray

    from trilogue.actors.config import StoreConfig
    from trilogue.cluster.actor_classes import StoreActor

    record, token = open_data(settings_of(data=tmp_path))
    shutil.copytree(system.data / "store-1", tmp_path / "store-1")
    config = StoreConfig(
        "foreign", str(tmp_path / "store-1"), record.cluster, record.log_id, 1, token, "127.0.0.1:0", allow_tmpfs=True
    )
    foreign: Any = ray.remote(num_cpus=0)(StoreActor).remote(config)
    with pytest.raises(WrongCluster) as refusal:
        ray.get(foreign.place.remote(), timeout=300)
    assert "belongs to cluster" in str(refusal.value.cause)
    assert "\n" not in str(refusal.value.cause)
    ray.kill(foreign)


def test_joining_a_ray_cluster_without_its_token_fails_fast_with_advice(system: Any) -> None:
    """Ray itself would retry for 20 seconds, and give a less helpful error."""
    import subprocess
    import sys

    if not ray_has_token():
        pytest.skip("this Ray starts without a token unless RAY_AUTH_MODE=token is set")
    program = (
        "import sys\nfrom trilogue.cluster.on_ray.head import check_ray_accepts_token\ncheck_ray_accepts_token(sys.argv[1])"
    )
    environment = {"PATH": "/usr/bin", "HOME": "/nonexistent", "RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER": "0"}
    command = [sys.executable, "-c", program, _ray_address()]
    refused = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=300)
    assert "requires a token: set RAY_AUTH_MODE=token" in refused.stderr


def _ray_address() -> str:
    import ray

    return str(ray.get_runtime_context().gcs_address)


def test_ports_of_the_ray_head_avoid_the_ports_of_other_ray_components() -> None:
    from ray._private import ray_constants

    from trilogue.cluster.on_ray.head import HEAD_PORTS

    client_server_port, worker_ports = 10_001, range(10_002, 20_000)
    kept = {
        ray_constants.DEFAULT_DASHBOARD_PORT,
        ray_constants.DEFAULT_DASHBOARD_AGENT_LISTEN_PORT,
        client_server_port,
        *worker_ports,
    }
    assert kept.isdisjoint(HEAD_PORTS)


def test_every_actor_reserves_resources_so_that_the_autoscaler_keeps_its_node(system: Any) -> None:
    import ray

    def reserved() -> float:
        return float(ray.cluster_resources()["memory"] - ray.available_resources()["memory"])

    actors = len(system.status()["actors"])
    eventually(lambda: reserved() >= actors << 20, 300.0, lambda: f"{reserved()} bytes are reserved by {actors} actors")
