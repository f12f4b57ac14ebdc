"""A system whose disks are really full refuses messages, serves reads, can be freed, and then continues without a loss."""

import os
import shutil
import socket
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Any

import pytest

from local_system.small_disk import small_disk
from local_system.waiting import eventually
from trilogue.client import GivenUp, Limits, SyncClient, Unavailable
from trilogue.cluster import launch

MIB = 1 << 20
PATIENCE_S = 120
BODY_BYTES = 250_000
Layout = tuple[dict[str, int], list[str]]
"""The settings of a system, and the directories below its data directory that are disks of their own."""
ONE_COPY: Layout = {}, ["."]
SHARED_DISK: Layout = {"copies": 3, "stores": 4}, ["."]
THREE_DISKS: Layout = {"copies": 3, "stores": 3}, ["store-1", "store-2", "store-3"]
EQUAL_SPARE: Layout = {"copies": 3, "stores": 4}, ["store-1", "store-2", "store-3", "store-4"]


class SmallSystem:
    """A system in this process, on disks that each hold about 50 MiB of its messages."""

    def __init__(self, data: Path, layout: Layout, stack: ExitStack) -> None:
        self.data = data
        self.settings, places = layout
        self.disks = [data / place for place in places]
        size_bytes = (240 if layout is SHARED_DISK else 80) * MIB
        for disk in self.disks:
            stack.enter_context(small_disk(disk, size_bytes=size_bytes, free_bytes=size_bytes - 1)).unlink()

    @contextmanager
    def running(self, **settings: Any) -> Iterator[None]:
        with launch(in_process=True, data=self.data, listen="127.0.0.1:0", allow_tmpfs=True, **self.settings, **settings):
            yield

    def fill_from_outside(self) -> None:
        """Take every free byte, as another program would."""
        for disk in self.disks:
            with suppress(OSError), (disk / "other").open("ab", buffering=0) as file:
                while True:
                    file.write(bytes(MIB))
            assert shutil.disk_usage(disk).free < MIB


@pytest.fixture
def new_system(tmp_path: Path) -> Iterator[Callable[[Layout], SmallSystem]]:
    with ExitStack() as stack:
        yield lambda layout: SmallSystem(tmp_path / "data", layout, stack)


def is_stopped(client: SyncClient) -> bool:
    return " is full " in client.state.trouble


def fill(client: SyncClient, session: str) -> tuple[list[bytes], Future[Any]]:
    """Send until the system is full. Return the bodies, and the future of the last one, which is still waiting."""
    bodies: list[bytes] = []
    while True:
        bodies.append(os.urandom(BODY_BYTES))
        last = client.post(session, bodies[-1])
        eventually(lambda: last.done() or is_stopped(client), PATIENCE_S, "an ack or a refusal")  # noqa: B023
        if not last.done():
            with suppress(TimeoutError):
                last.result(1)  # It may have been in flight.
        if not last.done():
            return bodies, last


def bodies_in(client: SyncClient, session: str, after: int = 0) -> list[bytes]:
    bodies: list[bytes] = []
    while page := client.history(session, after=after + len(bodies)):
        bodies += (one.body for one in page)
    return bodies


@pytest.mark.case("three disks, trim", marks=pytest.mark.fault("All stores are full"))
@pytest.mark.guarantee("G1", "G5")
@pytest.mark.parametrize(
    ("layout", "way"),
    [
        pytest.param(ONE_COPY, "delete", id="one copy, delete"),
        pytest.param(THREE_DISKS, "trim", id="three disks, trim"),
        pytest.param(SHARED_DISK, "delete", id="a shared disk, delete", marks=pytest.mark.long),
        pytest.param(EQUAL_SPARE, "trim", id="a spare of the same size, trim", marks=pytest.mark.long),
    ],
)
def test_a_full_system_is_freed_and_the_waiting_message_is_stored(
    new_system: Callable[[Layout], SmallSystem], layout: Layout, way: str
) -> None:
    with new_system(layout).running(), SyncClient("ann") as ann, SyncClient("operator") as operator:
        for _ in range(80):
            ann.send("old", os.urandom(BODY_BYTES))
        bodies, last = fill(ann, "new")
        assert bodies_in(operator, "new") == bodies[:-1]
        if way == "delete":
            assert operator.delete("old")
        else:
            operator.trim("old", before=81)
        assert last.result(PATIENCE_S).seq == len(bodies)
        assert bodies_in(operator, "new") == bodies


def test_senders_learn_which_disk_is_full_and_can_delete_their_own_session(new_system: Callable[[Layout], SmallSystem]) -> None:
    system = new_system(ONE_COPY)
    named = f"the disk of store-1 is full ({system.data / 'store-1'} on {socket.gethostname()})"
    with system.running(), SyncClient("ann", limits=Limits(request_timeout_ms=1_000)) as ann:
        kept = [os.urandom(BODY_BYTES) for _ in range(80)]
        for body in kept:  # Each segment keeps half of its bytes, so its compaction needs the reserve.
            ann.send("kept", body)
            ann.send("logs", os.urandom(BODY_BYTES))
        system.fill_from_outside()
        eventually(lambda: is_stopped(ann), PATIENCE_S, "the store notices")
        with pytest.raises(GivenUp) as given_up:
            ann.send("logs", b"late", deadline_s=0.2)
        with pytest.raises(Unavailable) as batch:
            ann.send_batch("orders", [b"one", b"two"])
        with pytest.raises(Unavailable) as write:
            ann.write("orders", b"one", n=1)
        assert [named in str(one.value) for one in (given_up, batch, write)] == [True] * 3
        assert ann.delete("logs")
        assert ann.send("logs", b"again", deadline_s=PATIENCE_S).seq == 81
        assert bodies_in(ann, "kept") == kept
        assert bodies_in(ann, "orders") == []


@pytest.mark.guarantee("G2")
@pytest.mark.parametrize(
    "layout",
    [
        pytest.param(ONE_COPY, id="one copy"),
        pytest.param(THREE_DISKS, id="three disks", marks=pytest.mark.long),
        pytest.param(SHARED_DISK, id="a shared disk", marks=pytest.mark.long),
    ],
)
def test_a_system_starts_on_disks_without_a_free_byte_and_retention_frees_it(
    new_system: Callable[[Layout], SmallSystem], layout: Layout
) -> None:
    system = new_system(layout)
    with system.running(), SyncClient("ann") as ann:
        bodies = [os.urandom(BODY_BYTES) for _ in range(160)]
        for body in bodies:
            ann.send("logs", body)
    system.fill_from_outside()
    with system.running(), SyncClient("ann") as ann:
        assert bodies_in(ann, "logs") == bodies
        eventually(lambda: is_stopped(ann), PATIENCE_S, "the system is full")
    system.fill_from_outside()
    with system.running(keep_bytes="16MiB"), SyncClient("ann") as ann:
        assert ann.send("logs", b"again", deadline_s=PATIENCE_S).seq == 161
        assert bodies_in(ann, "logs", after=155) == [*bodies[155:], b"again"]


@pytest.mark.guarantee("G1", "G3", "G5")
@pytest.mark.parametrize(
    "layout", [pytest.param(ONE_COPY, id="one copy"), pytest.param(SHARED_DISK, id="a shared disk", marks=pytest.mark.long)]
)
def test_a_flood_of_senders_leaves_room_to_free_every_partition(
    new_system: Callable[[Layout], SmallSystem], layout: Layout
) -> None:
    body = os.urandom(BODY_BYTES)
    with new_system(layout).running(partitions=4), ExitStack() as stack:
        operator = stack.enter_context(SyncClient("operator"))
        senders = {f"room-{k}": stack.enter_context(SyncClient(f"sender-{k}")) for k in range(12)}
        posted = {room: [client.post(room, body) for _ in range(40)] for room, client in senders.items()}
        eventually(lambda: any(map(is_stopped, senders.values())), PATIENCE_S, "the system is full")

        def trim_until_all_are_acked() -> bool:
            for room, head in operator.heads(list(senders)).items():
                operator.trim(room, before=head + 1)
            return all(futures[-1].done() for futures in posted.values())

        eventually(trim_until_all_are_acked, PATIENCE_S, "trimming makes room for all messages")
        for futures in posted.values():
            assert [one.result().seq for one in futures] == [*range(1, 41)]
