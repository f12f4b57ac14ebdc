"""Behaviour common to all storage backends: exclusive ownership, running out of space, and torn writes."""

from collections.abc import Callable
from random import Random

import pytest

from journal_backends import CLUSTER
from journal_harness import Store
from torn_writes import torn
from trilogue.actors.journal.control_records import FrameKey
from trilogue.actors.journal.identity import open_identity
from trilogue.actors.journal.journal import Journal
from trilogue.actors.journal.medium import JournalBroken, JournalFull
from trilogue.actors.protocol.errors import Corrupt
from trilogue.actors.protocol.format.frames import decode_frame

LOG_ID = 0x1122334455667788


@pytest.mark.parametrize("kind", ["memory", "redis"], indirect=True)
@pytest.mark.guarantee("G9")
def test_a_process_that_no_longer_owns_the_storage_backend_cannot_write(small: Store) -> None:
    """For files, the directory lock excludes the second owner."""
    medium = small.place.medium(small.file_bytes)
    identity = open_identity(medium, cluster=CLUSTER, log_id=LOG_ID, fresh_store="")
    journal = Journal.open(medium, identity, lambda _: None)
    before = small.place.snapshot()
    for _ in range(2):
        with pytest.raises(JournalBroken, match="another process has taken"):
            small.opened.append([small.frame(1)])
    assert "another process has taken" in small.opened.reason_to_end()
    assert small.place.snapshot() == before
    assert journal.reason_to_end() == ""
    journal.close()


@pytest.mark.guarantee("G2")
def test_check_frame_detects_a_corrupted_frame(joined: Store) -> None:
    for one in (one for one in joined.book if one.key[0] in ("frame", "filled")):
        frame, position = joined.opened.read(one.position), one.position
        header = decode_frame(frame, len(frame))
        key = FrameKey(header.partition, header.index, header.header_crc)
        joined.opened.check_frame(position, key)
        with pytest.raises(Corrupt, match="where frame"):
            joined.opened.check_frame(position, key._replace(frame_index=header.index + 1))
        joined.overwrite(position.segment, position.offset + 3, b"??")
        with pytest.raises(Corrupt):
            joined.opened.check_frame(position, key)


@pytest.mark.case("memory", marks=pytest.mark.fault("Power fails during a write"))
@pytest.mark.parametrize("kind", ["memory"], indirect=True)
@pytest.mark.guarantee("G2")
def test_a_write_torn_by_a_machine_crash_loses_no_acknowledged_data(make_store: Callable[..., Store]) -> None:
    for seed in range(100):
        random, store = Random(seed), make_store(file_bytes=4096)
        store.open()
        for k in range(random.randrange(1, 8)):
            store.append(*(store.frame(k % 2, committed=0, body=random.randbytes(random.randrange(900))) for _ in range(3)))
        store.place.disk.stops_in_write = torn(random)
        chains = {partition: list(chain) for partition, chain in store.chains.items()}
        with pytest.raises(JournalBroken):
            store.opened.append([store.frame(0, body=random.randbytes(3000)), store.frame(1)])
        store.chains = chains
        replayed = [key for key in store.open() if key[0] != "incarnation"]
        assert replayed[: len(store.keys)] == store.keys
        assert len(replayed) <= len(store.keys) + 2


@pytest.mark.parametrize("kind", ["memory"], indirect=True)
def test_full_storage_backend_is_read_only_until_space_is_freed(small: Store) -> None:
    small.place.disk.bytes_free = 10
    frame = small.frame(1)
    with pytest.raises(JournalFull):
        small.opened.append([frame])
    assert small.opened.full
    assert small.opened.read(small.book[2].position)
    small.place.disk.bytes_free = None
    assert "has room again" in small.opened.reason_to_end()
    small.append(frame)
    assert small.open() == small.keys
