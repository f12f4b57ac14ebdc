"""One short case each of a full disk, a killed Redis server and an upgrade, under load.

The long cases are in ``test_full_disk``, ``test_redis_servers`` and ``test_upgrades``. In a
`BareSystem`, the test restarts an actor that exits, as Ray would.
"""

from collections.abc import Iterator
from concurrent.futures import Future
from contextlib import contextmanager
from pathlib import Path
from threading import Event, Thread

import pytest

import next_version
from local_system.bare import PATIENCE_S, TOKEN, BareSystem
from local_system.small_disk import small_disk
from local_system.waiting import eventually
from redis_server import NewServer
from redis_store import DURABLE
from trilogue import wire
from trilogue.actors.protocol.limits import MIB, tuned
from trilogue.client import Ack, SyncClient

WRITER, SPARE_STORE = "session-0", "store-4"
FIRST_REPLICAS = ("store-1", "store-2", "store-3")
SEND_INTERVAL_S = 0.02


class Load:
    """Posts numbered messages at a steady pace, without waiting for their acks."""

    def __init__(self, client: SyncClient) -> None:
        self.client = client
        self.acks: list[Future[Ack]] = []
        self.stopping = Event()

    def run(self) -> None:
        while not self.stopping.wait(SEND_INTERVAL_S):
            self.acks.append(self.client.post("room", b"%d" % len(self.acks)))

    def until_acked(self) -> None:
        """Wait for the ack of a message that is posted after this call."""
        number = len(self.acks) + 1
        eventually(lambda: len(self.acks) > number and self.acks[number].done(), PATIENCE_S, "a new message is acked")


@contextmanager
def under_load(system: BareSystem) -> Iterator[Load]:
    """Open the partition and send to it. Afterwards, require each message once, in order, and acked with three copies."""
    system.take(WRITER)
    with SyncClient("alice", address=",".join(system.addresses), token=TOKEN, connect_timeout_s=PATIENCE_S) as client:
        load = Load(client)
        sending = Thread(target=load.run)
        sending.start()
        try:
            load.until_acked()
            yield load
            load.until_acked()
        finally:
            load.stopping.set()
            sending.join()
        acks = [future.result(PATIENCE_S) for future in load.acks]
        assert [(ack.seq, ack.copies) for ack in acks] == [(k + 1, 3) for k in range(len(acks))]
        assert [one.body for one in client.history("room", limit=10**6)] == [b"%d" % k for k in range(len(acks))]


def until_backfilled(system: BareSystem, *replicas: str, writer: str = WRITER) -> None:
    """Wait until exactly these stores are the replicas, and each holds the whole log."""
    system.until(writer, state="open", members=lambda found: {*found} == {*replicas}, ranges=lambda found: len(found) == 1)


def replace_with_the_spare(system: BareSystem, load: Load) -> None:
    """Start the spare, which replaces the failed store-2. If started earlier, it might replace a store that is only slow."""
    system.start(SPARE_STORE)
    load.until_acked()
    until_backfilled(system, "store-1", "store-3", SPARE_STORE)


def use_store_2_again(system: BareSystem) -> None:
    """Wait until store-2 is open, and kill another replica, which only store-2 can replace."""
    system.until("store-2", state="open")
    system.kill("store-1")
    until_backfilled(system, "store-2", "store-3", SPARE_STORE)


@pytest.mark.fault("A store's disk is full")
@pytest.mark.guarantee("G1", "G2", "G3", "G4", "G5", "G11")
def test_a_store_whose_disk_was_full_is_used_again_once_space_is_freed(tmp_path: Path) -> None:
    large = [bytes([k]) * MIB for k in range(10)]
    with (
        small_disk(tmp_path / "store-2", size_bytes=128 * MIB, free_bytes=14 * MIB) as ballast,  # Room for one journal file.
        BareSystem(tmp_path, stores=4, limits=tuned(journal_file_bytes=8 * MIB)) as system,
    ):
        system.start(*FIRST_REPLICAS, WRITER)
        with under_load(system) as load:
            for body in large:
                load.client.post("large", body)
            system.until("store-2", state=lambda state: state.startswith("full"))
            replace_with_the_spare(system, load)
            first_frame = system.ask("store-2", wire.Frames(1, 1).at(0))
            assert first_frame
            assert first_frame == system.ask("store-1", wire.Frames(1, 1).at(0))

            ballast.unlink()
            use_store_2_again(system)
            load.client.flush()
            assert [one.body for one in load.client.history("large")] == large


@pytest.mark.case("redis-server", marks=pytest.mark.fault("A store's Redis server is killed or hangs"))
@pytest.mark.guarantee("G1", "G2", "G3", "G4", "G5", "G11")
def test_a_store_whose_redis_server_crashed_is_used_again_once_redis_is_back(new_server: NewServer, tmp_path: Path) -> None:
    server = new_server(**DURABLE)
    with BareSystem(tmp_path, stores=4, urls={"store-2": server.url}) as system:
        system.start(*FIRST_REPLICAS, WRITER)
        with under_load(system) as load:
            identity = system.until("store-2", state="open", url=server.url)["store"]
            server.kill()
            replace_with_the_spare(system, load)

            server.start()
            eventually(lambda: system.has_exited("store-2"), PATIENCE_S, "store-2 exits to reopen its journal")
            system.restart("store-2")
            use_store_2_again(system)
            assert system.until("store-2", state="open")["store"] == identity, "the server must have kept the store's data"


@pytest.mark.part("gate")
@pytest.mark.guarantee("G1", "G2", "G3", "G4", "G5")
def test_actors_are_upgraded_to_the_next_version_one_by_one_under_load(tmp_path: Path) -> None:
    """Each version's writer works with stores of both versions."""
    later = next_version.install(tmp_path / "next")
    with BareSystem(tmp_path, stores=3, sessions=2) as system:
        system.start(*system.stores, WRITER)
        system.start("session-1", code=later)

        def upgrade(store: str, writer: str) -> None:
            system.kill(store)
            system.start(store, code=later)
            load.until_acked()
            until_backfilled(system, *system.stores, writer=writer)

        with under_load(system) as load:
            upgrade("store-1", WRITER)
            epoch = system.until(WRITER, state="open")["epoch"]
            system.restart(WRITER)
            system.take("session-1", epoch=epoch)
            load.until_acked()
            upgrade("store-2", "session-1")
            upgrade("store-3", "session-1")
        assert {system.until(name, state="open")["version"] for name in system.stores} == {next_version.NEXT}
        assert system.parse_errors() == []
