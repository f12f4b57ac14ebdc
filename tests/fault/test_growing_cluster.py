"""A system grows from three machines to six in three zones, becomes even, and then loses a zone."""

import subprocess
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest

from local_system.machines import SCRIPT, Machines, Sender
from local_system.waiting import eventually

pytestmark = pytest.mark.long

ZONES = {1: "a", 2: "b", 3: "c", 4: "b", 5: "c", 6: "a"}
PARTITIONS = 4
EVEN_S = 300.0


def start_ray(machines: Machines, *numbers: int) -> None:
    with ThreadPoolExecutor() as pool:
        list(pool.map(lambda k: machines.start_ray(k, "--labels", f"ray.io/availability-zone={ZONES[k]}"), numbers))


def machine_of(status: dict[str, Any], actor: str) -> int:
    return int(status["actors"][actor]["address"].rpartition(":")[0].rpartition(".")[2])


def kill(machines: Machines, status: dict[str, Any], actor: str) -> None:
    command = [SCRIPT, "run", str(machine_of(status, actor)), "sh", "-c", f"kill -9 {status['actors'][actor]['pid']}"]
    subprocess.run(command, env=machines.environment, check=True)


def unevenness(status: dict[str, Any]) -> str:
    """Describe what is not yet as it should be on six machines."""
    if not status or status["missing"] or any(one["state"] != "open" for one in status["partitions"]):
        return f"not all actors are up: {status.get('missing')}"
    if "balance" in status:
        return str(status["balance"])
    replicas = [one["stores"] for one in status["partitions"]]
    supervisors = [name for name, one in status["actors"].items() if one["role"] == "supervisor"]
    for group in (*replicas, status["register"]["stores"], supervisors):
        if len({ZONES[machine_of(status, name)] for name in group}) < len(group):
            return f"{group} share a zone"
    copies = Counter(machine_of(status, name) for stores in replicas for name in stores)
    writers = Counter(machine_of(status, one["actor"]) for one in status["partitions"])
    sessions = Counter(machine_of(status, name) for name, one in status["actors"].items() if one["role"] == "session")
    if copies != dict.fromkeys(ZONES, 2) or max(writers.values()) > 1 or sessions != dict.fromkeys(ZONES, 1):
        return f"by machine: copies {copies}, writers {writers}, SessionActors {sessions}"
    held = [log for one in status["stores"] for log in status["actors"][one["name"]]["partitions"].values()]
    return "" if sum(log["last_index"] > 0 for log in held) == 3 * PARTITIONS else "former replicas keep their frames"


@pytest.mark.guarantee("G1", "G2", "G3", "G5", "G11")
def test_a_system_grows_to_six_machines_under_kills_becomes_even_and_survives_the_loss_of_a_zone() -> None:
    with Machines(len(ZONES)) as machines:
        start_ray(machines, 1)
        start_ray(machines, 2, 3)
        machines.up(1, "--partitions", str(PARTITIONS), "--stores", "3", "--spare-sessions", "2")
        sender = Sender(machines, 1)
        sender.ask("slow")  # Leave CPU time for Ray.
        start_ray(machines, 4, 5, 6)
        machines.up(1, "--stores", "6")
        sender.ask("fast")
        seen: list[dict[str, Any]] = []

        def look() -> dict[str, Any]:
            seen.append(machines.status(1))
            print(unevenness(seen[-1]), flush=True)
            return seen[-1]

        def on_new_stores(status: dict[str, Any]) -> list[dict[str, Any]]:
            return [one for one in status.get("partitions", ()) if {*one["stores"]} - {"store-1", "store-2", "store-3"}]

        eventually(lambda: bool(on_new_stores(look())), EVEN_S, "a replica moves")
        assert any(status.get("balance", {}).get("replicas_left") for status in seen)
        moved = on_new_stores(seen[-1])[-1]
        for actor in ("supervisor", moved["actor"], max(moved["stores"])):
            kill(machines, seen[-1], actor)
        sender.until_acked()
        sender.ask("slow")
        eventually(lambda: not unevenness(look()), EVEN_S, lambda: unevenness(seen[-1]))

        sender.waits()
        for machine in (2, 4):
            machines.off(machine)
        print(f"zone b off: the longest wait for an ack was {sender.until_acked():.1f} s")

        def is_whole() -> bool:
            writers = [one for one in look().get("actors", {}).values() if one.get("whole_copies", 0) >= 3]
            return sum(one["state"] == "open" for one in writers) == PARTITIONS

        eventually(is_whole, EVEN_S, "every partition has three copies again")
        result = sender.check()
        assert result["wrong"] == []
        assert result["messages"] > 0
