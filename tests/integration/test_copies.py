"""The number of copies of a message while stores fail and return, with real processes.

There is no Supervisor and no Ray, so a process restarts only when the test starts it.
"""

from pathlib import Path
from typing import Any

import pytest

from local_system.bare import NEW, TOKEN, BareSystem
from trilogue import wire
from trilogue.actors.protocol.format.frames import decode_frame
from trilogue.actors.protocol.limits import tuned
from trilogue.cluster.running.locate import LocatedSystem
from trilogue.cluster.running.status import gather

from .conftest import read, run, send

PATIENT = tuned(member_grace_ms=60_000)  # Allow for a store that starts slowly on a busy machine.


def frames_of(system: BareSystem, store: str, last: int) -> list[tuple[int, int]]:
    """Return (index, CRC) of the partition's frames up to `last`, as the store serves them."""
    found: list[tuple[int, int]] = []
    while len(found) < last:
        page = system.ask(store, wire.Frames(len(found) + 1, last).at(0))
        if not page:
            break
        found += [(header.index, header.header_crc) for header in (decode_frame(frame, 1 << 23) for frame in page)]
    return found


@pytest.mark.fault("No spare store is left")
@pytest.mark.guarantee("G1", "G2", "G3")
def test_acks_report_two_copies_until_the_lost_store_returns(
    tmp_path: Path,
) -> None:
    """The system has three stores, no spare and `min_copies=2`."""
    with BareSystem(tmp_path, stores=3, record=NEW._replace(min_copies=2)) as system:
        system.start(*system.stores, "session-0")
        system.take("session-0")
        assert [(ack.seq, ack.copies) for ack in send(system, b"1", b"2")] == [(1, 3), (2, 3)]

        system.kill("store-2")
        assert [(ack.seq, ack.copies) for ack in send(system, b"3", b"4")] == [(3, 2), (4, 2)]
        shown: dict[str, Any] = run(gather(LocatedSystem(system.addresses, TOKEN, None)))
        (partition,) = shown["partitions"]
        assert (partition["state"], partition["copies"]) == ("open", 2)
        assert partition["stores"] == ["store-1", "store-3"]
        assert shown["cluster"] == NEW.cluster

        system.start("store-2")
        status = system.until("session-0", copies=3, ranges=lambda ranges: len(ranges) == 1)
        assert sorted(status["members"]) == ["store-1", "store-2", "store-3"]
        assert [(ack.seq, ack.copies) for ack in send(system, b"5")] == [(5, 3)]
        assert read(system) == [b"1", b"2", b"3", b"4", b"5"]
        committed = system.status("session-0")["committed"]
        whole = frames_of(system, "store-1", committed)
        assert len(whole) == committed
        assert frames_of(system, "store-2", committed) == whole


@pytest.mark.fault("No spare store is left")
@pytest.mark.guarantee("G1", "G2")
def test_acks_continue_with_two_copies_while_a_store_is_frozen(tmp_path: Path) -> None:
    """The store's connections stay open. A failover meets it too."""
    with BareSystem(tmp_path, stores=3, sessions=2, record=NEW._replace(min_copies=2)) as system:
        system.start(*system.stores, *system.sessions)
        system.take("session-0")
        send(system, b"1")
        system.pause("store-2")
        assert [(ack.seq, ack.copies) for ack in send(system, b"2")] == [(2, 2)]
        system.resume("store-2")
        system.until("session-0", copies=3, ranges=lambda ranges: len(ranges) == 1)

        system.pause("store-1")
        system.kill("session-0")
        system.take("session-1")
        assert [(ack.seq, ack.copies) for ack in send(system, b"3")] == [(3, 2)]
        assert read(system) == [b"1", b"2", b"3"]


@pytest.mark.fault("No spare store is left")
@pytest.mark.guarantee("G1", "G8")
def test_writes_wait_for_a_lost_store_if_all_copies_are_required(tmp_path: Path) -> None:
    """There is no spare to replace the store."""
    with BareSystem(tmp_path, stores=2, record=NEW._replace(copies=2, min_copies=2)) as system:
        system.start(*system.stores, "session-0")
        system.take("session-0")
        send(system, b"1")
        system.kill("store-1")
        system.until("session-0", state=lambda state: state.startswith("waiting: store-1 ("))
        system.start("store-1")
        assert [(ack.seq, ack.copies) for ack in send(system, b"2")] == [(2, 2)]
        assert system.until("session-0", state="open")["ranges"] == [[1, ["store-1", "store-2"]]]


@pytest.mark.guarantee("G1")
def test_a_partition_without_a_record_begins_with_all_copies_after_one_copy_has_grown(tmp_path: Path) -> None:
    with BareSystem(tmp_path, stores=3, record=NEW._replace(first_stores=1)) as system:
        system.start(*system.stores, "session-0")
        for store in system.stores:
            system.until(store, register=lambda register: isinstance(register, dict) and register["charter"] == 1)
        system.kill("store-3")
        system.take("session-0")
        shown = system.until("session-0", state=lambda state: state == "open" or state.startswith("waiting: store-3"))
        assert shown["state"] != "open"
        system.start("store-3")
        assert [(ack.seq, ack.copies) for ack in send(system, b"1")] == [(1, 3)]


@pytest.mark.guarantee("G2")
def test_a_store_that_starts_slowly_is_not_replaced_by_a_spare(tmp_path: Path) -> None:
    with BareSystem(tmp_path, stores=4, limits=PATIENT) as system:
        system.start(*system.stores, "session-0")
        system.take("session-0")
        send(system, b"1", b"2")
        before = system.status("session-0")
        system.kill(*system.stores, "session-0")

        present = [store for store in system.stores if store != "store-2"]
        system.start(*present, "session-0")
        system.take("session-0", epoch=before["epoch"])
        waiting = system.until("session-0", spares=["store-4"], state=lambda state: state.startswith("waiting: store-2 ("))
        assert waiting["epoch"] > before["epoch"]
        system.start("store-2")
        after = system.until("session-0", state="open")
        assert after["ranges"] == before["ranges"]
        assert read(system) == [b"1", b"2"]
        assert system.ask("store-4", wire.Partitions()) == []
