"""A head stops only if it is cut off from machines on which Ray runs stores, whatever its own data directory holds."""

import asyncio
import os

import pytest

from trilogue.cli.main import run
from trilogue.cluster.on_ray import head_guards
from trilogue.cluster.on_ray.head_guards import PEERS_MAX, choose_peers, isolation, keep_peers
from trilogue.cluster.running.local_nodes import only_node_of, peer_file


@pytest.mark.parametrize(
    ("machines", "with_stores", "peers"),
    [("", "", ""), ("abc", "", ""), ("a", "a", ""), ("ab", "a", "ab"), ("abc", "bc", "bc")],
    ids=["one machine", "after down", "two machines", "stores on one", "stores on several"],
)
def test_the_peers_are_the_machines_with_stores_if_those_are_enough(machines, with_stores, peers):
    assert "".join(choose_peers(dict.fromkeys(machines, 1), {*with_stores})) == peers


def test_a_large_cluster_has_few_peers_and_the_stores_are_among_them():
    peers = choose_peers({str(k): 1 for k in range(1000)}, {"999"})
    assert (len(peers), "999" in peers) == (PEERS_MAX, True)


@pytest.fixture
def reachable(monkeypatch):
    hosts = {"a"}

    async def is_reachable(host, _):
        return host in hosts

    monkeypatch.setattr(head_guards, "_is_reachable", is_reachable)
    return hosts


def test_a_head_without_data_is_isolated_while_it_reaches_no_peer(tmp_path, reachable):
    path = tmp_path / "peers"
    asyncio.run(keep_peers(path, {"a": 1, "b": 1}))
    assert isolation(path, tmp_path) == ""
    reachable.clear()
    assert "reaches none of a, b" in isolation(path, tmp_path)
    asyncio.run(keep_peers(path, {}))
    assert isolation(path, tmp_path) == ""


def test_down_releases_a_head_although_ray_still_lists_the_lost_machines(tmp_path, reachable, monkeypatch):
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.setattr("trilogue.cluster.running.local_nodes.SOCKET_PREFIX", f"test node {os.getpid()} ")
    path = peer_file("127.0.0.1:1")
    with only_node_of("127.0.0.1:1", tmp_path):
        asyncio.run(keep_peers(path, {"a": 1, "b": 1}))
        reachable.clear()
        assert run(["down", "--data", str(tmp_path / "other")]) == 0
        assert isolation(path, tmp_path)
        assert run(["down", "--data", str(tmp_path)]) == 0
    asyncio.run(keep_peers(path, {"a": 1, "b": 1}))
    assert isolation(path, tmp_path) == ""
