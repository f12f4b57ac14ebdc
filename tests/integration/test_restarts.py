"""A killed actor is replaced, and no acked message is lost or duplicated.

For kills under load and paused actors, see `tests/fault/test_kills.py`.
"""

import asyncio
from collections.abc import Callable
from typing import Any

import pytest

from trilogue.actors.protocol.ids import partition_of
from trilogue.client import Client
from trilogue.cluster.files import find_run_file
from trilogue.cluster.running.locate import LocatedSystem
from trilogue.cluster.verify.running_system import verify

from .conftest import COPIES, PARTITIONS, back, eventually, pid_of, run, well

pytestmark = pytest.mark.part("programs")


class NoBars:
    """A progress display that shows nothing."""

    def advance(self, part: str, done: int, total: int) -> None:
        """Ignore the progress."""


async def _send_through_a_kill(session: str, kill_it: Callable[[], int]) -> tuple[int, list[int], list[bytes]]:
    """Send before, during and after a kill; return the killed process, the acked seqs and what is read back."""
    async with Client(sender="alice") as client:
        before = [client.post(session, b"%d" % k) for k in range(50)]
        await asyncio.gather(*before)
        under_way = [client.post(session, b"%d" % k) for k in range(50, 100)]
        pid = await asyncio.to_thread(kill_it)
        after = [client.post(session, b"%d" % k) for k in range(100, 150)]
        acks = await asyncio.gather(*before, *under_way, *after)
        page = await client.history(session, after=0, limit=1000)
        return pid, [ack.seq for ack in acks], [message.body for message in page]


def _when_well(system: Any) -> dict[str, Any]:
    """Return a status in which no actor is late and no takeover is under way."""
    return eventually(lambda: well(system), "the system is healthy")


def _about(system: Any, partition: int = 0) -> dict[str, Any]:
    """Return the partition's entry in the status."""
    about: dict[str, Any] = system.status()["partitions"][partition]
    return about


def _whole(system: Any) -> bool:
    """Return whether every partition has a single range whose replicas all hold every committed frame."""
    status = system.status()
    for number, about in enumerate(status["partitions"]):
        owner = status["actors"].get(about["actor"], {})
        held = [status["actors"].get(name, {}).get("partitions", {}).get(number) for name in about["stores"]]
        if len(held) < COPIES or len(owner.get("ranges", ())) != 1:
            return False
        if not all(one and one["base"] == 1 and one["last_index"] >= about["committed"] for one in held):
            return False
    return True


def _session_of(about: str, partition: int = 0) -> str:
    """Return a session name that maps to the partition."""
    candidates = (f"killed-{about}-{k}" for k in range(1000))
    return next(session for session in candidates if partition_of(session, PARTITIONS) == partition)


@pytest.mark.parametrize("partition", range(PARTITIONS))
def test_a_killed_writer_swaps_roles_with_the_spare(system: Any, kill: Callable[[str], int], partition: int) -> None:
    before = _when_well(system)
    owner = before["partitions"][partition]["actor"]
    pid, seqs, bodies = run(_send_through_a_kill(_session_of("owner", partition), lambda: kill(owner)))
    assert seqs == list(range(1, 151))
    assert bodies == [b"%d" % k for k in range(150)]
    eventually(back(system, owner, pid), f"{owner} is back")
    after = _when_well(system)
    assert after["partitions"][partition]["epoch"] > before["partitions"][partition]["epoch"]
    assert after["partitions"][partition]["failovers"] > before["partitions"][partition]["failovers"]
    assert [after["partitions"][partition]["actor"]] == before["spare_sessions"]
    assert after["spare_sessions"] == [owner]


def test_the_spare_store_replaces_a_killed_replica(system: Any, kill: Callable[[str], int]) -> None:
    """The spare is backfilled, and the killed store becomes the next spare."""
    about = _when_well(system)["partitions"][0]
    (spare,), victim = about["spares"], about["stores"][0]
    pid, seqs, _ = run(_send_through_a_kill(_session_of("member"), lambda: kill(victim)))
    assert seqs == list(range(1, 151))
    members = sorted([*about["stores"][1:], spare])
    eventually(lambda: _whole(system) and sorted(_about(system)["stores"]) == members, f"{spare} holds all that {victim} held")
    eventually(back(system, victim, pid), f"{victim} is back")
    assert _about(system)["spares"] == [victim]


def test_a_restarted_supervisor_rediscovers_the_assignments_and_changes_nothing(
    system: Any, kill: Callable[[str], int]
) -> None:
    """The Supervisor holds no authoritative state, so killing it has no effect."""
    before = [(one["actor"], one["epoch"]) for one in system.status()["partitions"]]
    pid = kill("supervisor")
    eventually(back(system, "supervisor", pid), "the Supervisor is back")
    eventually(lambda: system.status()["failovers"] == 0, "the Supervisor knows the assignments again")
    assert [(one["actor"], one["epoch"]) for one in system.status()["partitions"]] == before


def test_the_supervisor_recreates_an_actor_that_ray_no_longer_restarts(system: Any) -> None:
    """The desired state is kept even when Ray considers the actor permanently dead."""
    import ray

    pid = pid_of(system, "session-1")
    ray.kill(ray.get_actor("session-1", namespace="trilogue"), no_restart=True)
    eventually(back(system, "session-1", pid), "session-1 was created again")


def test_the_run_file_lists_the_new_process_of_a_restarted_actor(system: Any, kill: Callable[[str], int]) -> None:
    pid = kill("session-0")
    eventually(back(system, "session-0", pid), "session-0 is back")

    def noted() -> bool:
        known = find_run_file(system.data)
        return known is not None and known.processes["session-0"] == system.status()["actors"]["session-0"]["pid"]

    eventually(noted, "the run file lists the new process")


def test_a_restarted_actor_keeps_its_address(system: Any, kill: Callable[[str], int]) -> None:
    before = system.status()["actors"]["store-3"]["address"]
    pid = kill("store-3")
    eventually(back(system, "store-3", pid), "store-3 is back")
    assert system.status()["actors"]["store-3"]["address"] == before


def test_every_frame_on_every_store_is_valid_after_all_restarts(system: Any) -> None:
    """Checked directly on the stores."""
    run_file = find_run_file(system.data)
    assert run_file is not None
    report = run(verify(LocatedSystem(run_file.addresses, run_file.token(), run_file), NoBars()))
    assert report["problems"] == []
    assert report["ok"]
    assert report["stores"] == ["store-1", "store-2", "store-3", "store-4"]
    assert report["counts"]["messages"] > 0
