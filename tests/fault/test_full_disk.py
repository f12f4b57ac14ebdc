"""A store with a full disk is replaced by the spare, keeps serving reads, and becomes a spare once space is freed."""

import asyncio
import signal
from collections.abc import Callable, Iterator
from typing import Any

import pytest

from local_system.campaign import ACTOR_BOUND_S, SPARE_BOUND_S, Campaign
from local_system.small_disk import small_disk
from local_system.system import LocalSystem
from local_system.waiting import eventually
from trilogue import wire
from trilogue.cluster.running.locate import connection_to

pytestmark = pytest.mark.long

MIB = 1 << 20
DISK_BYTES = 300 * MIB
JOURNAL_FILE_BYTES = 64 * MIB
SPARE_BYTES = 20 * MIB  # Free space after the first journal file; too little for a second one.
FULL = "store-2"


@pytest.fixture
def system() -> Iterator[LocalSystem]:
    """Yield a system, not yet started, in which one store has a small file system that `ballast` nearly fills."""
    system = LocalSystem(1, up_options=("--allow-tmpfs",))
    try:
        with small_disk(system.data / FULL, size_bytes=DISK_BYTES, free_bytes=JOURNAL_FILE_BYTES + SPARE_BYTES):
            yield system
    finally:
        system.end()


@pytest.fixture
def campaign(system: LocalSystem, new_campaign: Callable[[LocalSystem, int], Campaign]) -> Iterator[Campaign]:
    """One partition, whose second store has a small disk, and a sender of big messages."""
    with system, new_campaign(system, 4) as campaign:
        everything: dict[str, int | None] = dict.fromkeys(campaign.sessions, 0)
        big = {"body_bytes": 200_000, "waiting_max": 40, "gap_ms": 30.0}
        campaign.start_program("memory", senders=["erin"], outbox=True, reads=everything, body_bytes=1000)
        campaign.start_program("alice", senders=["alice", "bob"], outbox=True, **big)
        for program in campaign.programs.values():
            program.wait_until_started()
        campaign.pour()
        yield campaign


@pytest.mark.guarantee("G1", "G2", "G5", "G8", "G11")
def test_a_store_with_a_full_disk_is_read_only_until_space_is_freed(
    campaign: Campaign,
) -> None:
    system = campaign.system

    def store() -> dict[str, Any]:
        return dict(system.status().get("actors", {}).get(FULL, {"state": ""}))

    def is_full() -> bool:
        return str(store()["state"]).startswith("full")

    assert FULL in campaign.owner(0)["members"]
    eventually(is_full, ACTOR_BOUND_S, f"the disk of {FULL} is full")
    began = campaign.note_fault("a disk is full", SPARE_BOUND_S)
    campaign.probe(began, "a full disk", SPARE_BOUND_S)
    assert not system.is_well(), "status must report the full disk"
    members = campaign.owner(0)["members"]
    assert FULL not in members
    assert len(members) == system.copies
    upto = store()["partitions"][0]["committed_upto"]
    assert upto > 0
    other = system.status()["actors"][members[0]]["address"]
    assert _newest_frames(system, store()["address"], upto) == _newest_frames(system, other, upto), "reads must work"

    pid = system.pid_of(FULL)
    system.signal(pid, signal.SIGKILL)
    system.until_replaced(FULL, pid, ACTOR_BOUND_S)
    campaign.until_acked(10)
    eventually(lambda: is_full() or store()["state"] == "open", ACTOR_BOUND_S, "the store opens despite its full disk")

    (system.data / FULL / "ballast").unlink()
    eventually(system.is_well, ACTOR_BOUND_S, "the system is healthy after space is freed")
    eventually(lambda: FULL in campaign.owner(0)["spares"], ACTOR_BOUND_S, f"{FULL} is a spare")
    campaign.kill_actor(campaign.dice.choice(campaign.owner(0)["members"]))
    assert FULL in campaign.owner(0)["members"], "the recovered store was the only spare"
    campaign.stop()
    campaign.checked_history()
    assert system.verify()["ok"]


def _newest_frames(system: LocalSystem, address: str, upto: int) -> list[bytes]:
    async def read() -> list[bytes]:
        async with connection_to(address, system.token) as connection:
            return list(await connection.request(wire.Frames(max(1, upto - 3), upto).at(0)))

    return asyncio.run(read())
