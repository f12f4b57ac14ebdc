"""The rules of a move to another Ray, and of `status --strict`, which both decide when a process may be stopped."""

import asyncio
import json
import os
import socket
import subprocess
import sys

import pytest

from statuses import actor_status
from trilogue.actors.protocol.errors import LaunchError, Unavailable
from trilogue.cli.main import run
from trilogue.cluster.files import ClusterRecord, Places, RayRun, RunFile, read_record, write_record
from trilogue.cluster.health.problems import unfinished_move
from trilogue.cluster.machines import System, keep
from trilogue.cluster.on_ray.former_processes import ActorProcess, end, unseen
from trilogue.cluster.on_ray.moving import unsettled
from trilogue.cluster.ray_support.former_ray import BookWithFormerRay, refuse_if_moved
from trilogue.cluster.running.status import weakness

RECORD = ClusterRecord("c", 7, 1, 3, 3, "now", 3, 3, 1, places=Places({"store-1": "a"}, {"store-1": 9}))


def system(*, replicas="a1 b1 c1", voters="a1 b1 c1", stores="a1 a2 b1 b2 c1 c2", spare="b", whole=3, missing=""):
    """Return a status in which the first letter of each store is its machine. The writer is on machine a."""
    names, voting = [name for name in stores.split() if name not in missing.split()], voters.split()
    writer = {"role": "session", "address": "a:9", "state": "open", "partition": 0, "whole_copies": whole}
    supervisor = {"role": "supervisor", "address": "a:8", "machines": {name: name[0] for name in stores.split()}, "watched": {}}
    actors = {name: {"role": "store", "address": f"{name[0]}:1"} for name in names} | {
        "session-0": writer | {"copies_wanted": 3, "min_copies": 3},
        "session-1": {"role": "session", "address": f"{spare}:9", "state": "spare", "partition": None},
        "supervisor": supervisor,
    }
    spares = [name for name in names if name not in replicas.split()]
    return {
        "actors": {name: actor_status(**one) for name, one in actors.items()},
        "ray": None,
        "missing": missing.split(),
        "stores": [{"name": name, "state": "open"} for name in names],
        "partitions": [{"partition": 0, "state": "open", "actor": "session-0", "stores": replicas.split(), "spares": spares}],
        "register": {"stores": voting, "answering": [name for name in voting if name in names]},
        "spare_sessions": ["session-1"],
    }


@pytest.mark.parametrize(
    ("status", "reason"),
    [
        (system(), ""),
        (system(missing="c2"), "not all actors"),
        (system(whole=2), "still being copied"),
        (system(replicas="a1 a2 b1"), "each copy on its own machine"),
        (system(stores="a1 b1 c1"), "too few stores without a"),
        (system(voters="a1 b1 b2"), "quorum would be unavailable without b"),
        (system(spare="a"), "spare SessionActors are outside a"),
    ],
)
def test_a_machine_may_be_switched_off_only_if_the_others_can_replace_it(status, reason):
    assert (bool(weakness(status)), reason in weakness(status)) == (bool(reason), True)


@pytest.mark.parametrize(
    ("status", "hosts", "reason"),
    [
        (system(), "abc", ""),
        (system(missing="c2"), "abc", "c2 does not respond"),
        (system(whole=2), "abc", "still being copied"),
        (system(missing="c1 c2", replicas="a1 a2 b1"), "ab", "lacks a voter"),
        (system(missing="c1 c2", replicas="a1 a2 b1", voters="a1 b1 b2"), "ab", ""),
        (system(stores="a1 b1 c1", missing="c1", replicas="a1 b1", whole=2), "ab", ""),
    ],
)
def test_a_move_waits_for_all_that_can_recover_but_not_for_a_lost_machine(status, hosts, reason):
    found = unsettled(status, {*hosts})
    assert (bool(found), reason in found) == (bool(reason), True)


def test_status_names_the_actors_that_have_not_moved():
    actors = {"store-1": {"ray_moves": 2}, "store-2": {"ray_moves": 1}}
    assert next(unfinished_move({"actors": actors})).text.startswith("the former Ray still runs store-2:")
    assert not any(unfinished_move({"actors": actors | {"store-2": {"ray_moves": 2}}}))


def test_an_actor_of_a_former_ray_does_not_start_even_if_its_supervisor_writes_the_record_again(tmp_path):
    keep(str(tmp_path), System(RECORD._replace(ray_moves=1), "token"))
    keep(str(tmp_path), System(RECORD._replace(keep_s=60, changes=9), "token"))
    assert read_record(tmp_path).keep_s == 60
    with pytest.raises(LaunchError, match="has moved"):
        refuse_if_moved(str(tmp_path), "c", 0)
    for data, cluster, moves in ((tmp_path, "c", 1), (tmp_path, "c", 2), (tmp_path, "other", 0), (tmp_path / "none", "c", 0)):
        refuse_if_moved(str(data), cluster, moves)


def test_the_record_of_a_system_that_has_never_moved_has_no_new_field(tmp_path):
    write_record(tmp_path, RECORD)
    assert "ray_moves" not in json.loads((tmp_path / "cluster.json").read_text())


def test_an_actor_of_the_new_ray_finds_the_stores_that_have_not_moved(tmp_path):
    class NewRay:
        async def address_of(self, name):
            if name != "store-1":
                raise Unavailable("it does not exist yet")
            return "new:1"

    RunFile("c", "", "", "up", RayRun(""), former={"store-1": "old:1", "store-2": "old:2"}).write(tmp_path / "run.json")
    book = BookWithFormerRay(NewRay(), str(tmp_path))
    assert [asyncio.run(book.address_of(name)) for name in ("store-1", "store-2")] == ["new:1", "old:2"]
    with pytest.raises(Unavailable):
        asyncio.run(book.address_of("store-3"))


def test_only_a_process_that_listens_on_the_actors_port_is_killed():
    with socket.create_server(("127.0.0.1", 0)) as server, socket.create_server(("127.0.0.1", 0)) as own:
        port, own_port = server.getsockname()[1], own.getsockname()[1]
        with subprocess.Popen([sys.executable, "-c", "input()"], stdin=subprocess.PIPE, pass_fds=[server.fileno()]) as child:
            actors = {"right": ActorProcess(child.pid, port), "reused id": ActorProcess(child.pid, own_port)}
            assert unseen(actors) == ["reused id"]
            end(actors["reused id"])
            assert child.poll() is None
            end(actors["right"])
            assert not os.path.exists(f"/proc/{child.pid}")


@pytest.mark.parametrize("options", [[], ["--ray-address", "auto"]])
def test_a_move_needs_the_address_of_the_new_head(options, tmp_path, capsys):
    assert run(["up", "--move", "--data", str(tmp_path), *options]) == 2
    assert "--ray-address HOST:PORT" in capsys.readouterr().err
