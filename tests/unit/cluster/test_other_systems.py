"""No system writes into another's directory, or takes a machine's silence for absence. No Ray starts here."""

import json
import math
from pathlib import Path
from types import SimpleNamespace

import pytest

from trilogue.actors.journal.identity import encode_identity
from trilogue.actors.journal.medium import Identity
from trilogue.client import DirectoryUnusable, SettingsDiffer, WrongCluster
from trilogue.cluster import machines
from trilogue.cluster.config.placement import RayNode
from trilogue.cluster.files import ClusterRecord, Places, write_record
from trilogue.cluster.machines import System, keep, possible_holders
from trilogue.cluster.on_ray import startup
from trilogue.cluster.ray_support.runtime_envs import setup_s_of

RECORD = ClusterRecord("own", 1, 1, 1, 2, "", 2, 1, 0, places=Places({"store-1": "a", "store-2": "b"}, {}), on=("disk",))
OTHERS_STORE = json.loads(encode_identity(Identity("store", 1, "other", 1)))
NODES = [RayNode(host, host, frozenset({"disk"} if host != "d" else ())) for host in "abcd"]


def fill(data, files):
    for name, fields in files.items():
        (data / name).parent.mkdir(parents=True, exist_ok=True)
        (data / name).write_text(json.dumps(fields))


@pytest.mark.parametrize(
    "write", [lambda data: keep(str(data), System(RECORD, "new")), lambda data: write_record(data, RECORD)]
)
@pytest.mark.parametrize(
    "files",
    [
        {"cluster.json": {"cluster": "other", "format": 99}, "token": "old"},
        {"cluster.json": {"cluster": "other"}},
        {"cluster.json": "damaged", "store-1/store.json": OTHERS_STORE},
        {"store-1/store.json": OTHERS_STORE, "token": "old"},
    ],
)
def test_another_systems_directory_is_left_unchanged(tmp_path, write, files):
    fill(tmp_path, files)
    with pytest.raises(WrongCluster, match=r"another system \(other\)"):
        write(tmp_path)
    assert {
        str(path.relative_to(tmp_path)): json.loads(path.read_text()) for path in tmp_path.rglob("*") if path.is_file()
    } == files


def test_a_damaged_identity_names_no_other_system(tmp_path):
    fill(tmp_path, {"store-1/store.json": OTHERS_STORE | {"cluster": "flipped"}})
    keep(str(tmp_path), System(RECORD, "token"))
    assert machines.system_in(str(tmp_path)) == System(RECORD, "token")


@pytest.mark.parametrize(
    ("held", "error", "text"),
    [
        ({"a": (None, "own", {})}, DirectoryUnusable, "on a holds a system but no token"),
        ({"a": (None, "", {"store-1": "own"})}, DirectoryUnusable, "on a holds stores"),
        ({"a": (None, "own", {}), "b": (None, "other", {})}, SettingsDiffer, "on a and on b hold different systems"),
        ({"a": (System(RECORD, "token"), "own", {"store-1": "other"})}, WrongCluster, "on a has store-1 of the system other"),
    ],
)
def test_the_remains_of_a_system_on_another_machine_stop_a_start(tmp_path: Path, monkeypatch, held, error, text):
    monkeypatch.setattr(machines, "on_all", lambda *_, needed: held)
    with pytest.raises(error, match=text):
        machines.adopt(tmp_path, NODES)
    assert not any(tmp_path.iterdir())


@pytest.mark.parametrize(
    ("record", "found", "hosts"),
    [
        (None, [], "abcd"),
        (RECORD._replace(places=None), [], "abcd"),
        (RECORD, ["store-1", "store-2"], "ab"),
        (RECORD, ["store-1"], "abc"),
        (RECORD._replace(gone=("b",)), ["store-1"], "ab"),
        (RECORD._replace(drained=("b",)), ["store-1"], "a"),
    ],
)
def test_a_start_waits_for_the_machines_that_may_have_its_data(record, found, hosts):
    assert "".join(node.host for node in possible_holders(record, NODES, found)) == hosts


@pytest.mark.parametrize(
    ("runtime_env", "seconds"),
    [
        ({"env_vars": {"A": "1"}, "config": {"setup_timeout_seconds": -1}}, 0),
        ({"pip": ["torch"]}, 1800),
        ({"pip": ["torch"], "config": {"setup_timeout_seconds": 5}}, 15),
        ({"pip": ["torch"], "config": {"setup_timeout_seconds": -1}}, math.inf),
    ],
)
def test_an_installation_has_as_long_as_ray_gives_its_three_attempts(runtime_env, seconds):
    assert setup_s_of(runtime_env) == seconds


@pytest.mark.parametrize("later", [RayNode("restarted", "a"), RayNode("joined", "b")], ids=lambda node: node.node_id)
def test_a_node_that_appears_during_the_wait_is_asked_too(tmp_path, monkeypatch, later):
    def tasks(nodes, *_):
        results = {node: (System(RECORD, "token"), "own", {}) for node in nodes if node == later}
        return SimpleNamespace(wait=lambda _: None, results=results)

    monkeypatch.setattr(machines, "NodeTasks", tasks)
    monkeypatch.setattr(machines, "_is_only_here", lambda _: False)
    monkeypatch.setattr(machines, "living_nodes", lambda: [later])
    machines.adopt(tmp_path, [RayNode("dies", "a")])
    assert machines.system_in(str(tmp_path)) == System(RECORD, "token")


def test_a_start_does_not_believe_a_silence_that_was_counted_before_the_stores_were_up(monkeypatch):
    register = {"lost": True, "stores": ["store-1"], "gone": {"store-1": "it does not answer"}}
    answers = [[{"partitions": {0: {"state": state}}, "register": register}] for state in ("waiting", "open")]
    monkeypatch.setattr(startup, "call_actor", lambda *_: answers.pop(0))
    startup._wait_for_partitions(SimpleNamespace(data="data"), None, math.inf, lambda _: None, [])
    assert not answers
