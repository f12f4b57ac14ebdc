"""Partitions are added under load while every kind of process is killed. Nothing is lost, repeated or reordered."""

import json
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import pytest

from campaigns.on_ray import kill_unless_gone
from local_system.machines import SCRIPT, Machines
from local_system.redis_system import RedisSystem
from local_system.system import COMMAND_TIMEOUT_S, LocalSystem
from local_system.waiting import eventually
from redis_server import missing
from seeds import seed
from sizes import full_size
from trilogue.bench.peers.servers import find_server

pytestmark = [pytest.mark.part("clusters"), pytest.mark.guarantee("G2", "G3", "G4", "G5", "G12")]


def grow_under_kills(prefix: list, place: LocalSystem | Machines, kills: int, counts: tuple[int, ...], kill: Callable) -> None:
    command = [*prefix, sys.executable, "-m", "dividing.campaign", *map(str, (place.data, place.root, seed(), kills, *counts))]
    with subprocess.Popen(command, env=place.environment, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as campaign:
        try:
            for line in campaign.stdout:
                if line.startswith("kill "):
                    _, host, pid = line.split()
                    kill(host, int(pid))
                    print(file=campaign.stdin, flush=True)
                else:
                    print(line, end="")
        except BaseException:
            campaign.kill()
            raise
    assert campaign.returncode == 0


def logs_on_disk(system: LocalSystem) -> set[int]:
    """Return the logs of which any journal file has a frame, by searching for frame headers."""
    headers = (part for path in system.data.glob("store-*/**/journal*") if path.is_file() for part in _parts(path))
    return {int.from_bytes(part[12:16], "little") for part in headers if part[2] in (0, 32)}


def _parts(path: Path) -> list[bytes]:
    try:
        return path.read_bytes().split(b"\x7fTRL")[1:]
    except FileNotFoundError:
        return []


def survive_locally(system: LocalSystem, kills: int, counts: tuple[int, ...]) -> None:
    grow_under_kills([], system, kills, counts, lambda _host, pid: kill_unless_gone(system, pid))
    eventually(system.is_well, COMMAND_TIMEOUT_S, "all actors have restarted")
    eventually(lambda: not system.lacks(), COMMAND_TIMEOUT_S, system.lacks)


@pytest.mark.case("short", marks=pytest.mark.fault("Any process is killed while partitions are added"))
@pytest.mark.parametrize(("kills", "counts"), [(5, (2,)), full_size(20, (2, 8))], ids=["short", "full"])
def test_a_bank_grows_from_one_partition_under_kills(kills: int, counts: tuple[int, ...]) -> None:
    with LocalSystem(1) as system:
        survive_locally(system, kills, counts)
        assert system.verify()["partitions"] == counts[-1]
        last = {1024 * len(counts) + partition for partition in range(counts[-1])}
        eventually(lambda: logs_on_disk(system) == last, COMMAND_TIMEOUT_S, "the old logs are removed from the disk")
        system.down()
        assert system.verify()["offline"]


@pytest.mark.long
def test_a_bank_grows_on_redis() -> None:
    if (binary := find_server()) is None:
        missing("redis-server")
    with RedisSystem(1, binary, ("redis",) * 4) as system:
        survive_locally(system, 5, (3,))
        assert system.verify()["partitions"] == 3


@pytest.mark.long
@pytest.mark.parametrize(("kills", "counts"), [pytest.param(5, (2,), id="short")])
def test_a_bank_grows_on_three_machines(kills: int, counts: tuple[int, ...]) -> None:
    with Machines(3) as machines:
        for machine in machines.addresses:
            machines.start_ray(machine)
        machines.up(1, "--partitions", "1")
        numbers = {address: machine for machine, address in machines.addresses.items()}

        def kill(host: str, pid: int) -> None:
            machines.run(numbers[host], "-c", f"import os; os.kill({pid}, 9)")

        grow_under_kills([SCRIPT, "run", "1"], machines, kills, counts, kill)
        eventually(lambda: machines.status(2).get("missing") == [], COMMAND_TIMEOUT_S, "all actors have restarted")
        assert json.loads(machines.trilogue(2, "verify", "--json"))["partitions"] == counts[-1]
