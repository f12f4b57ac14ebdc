"""A released store frees a log's space, may crash at any point of that, and may become a replica again meanwhile."""

from pathlib import Path

import pytest

from trilogue import wire
from trilogue.actors.protocol.errors import Unavailable
from trilogue.actors.protocol.format.compacted_frame import header_of
from trilogue.actors.protocol.format.frames import encode_frame
from trilogue.actors.protocol.format.records import RUN, pack_records
from trilogue.actors.protocol.format.refusals import Code
from trilogue.actors.protocol.storage.store_state import WriteFrame
from trilogue.actors.store.reader import StoreReader
from trilogue.wire import RELEASE_BASE
from trimmed_store import ANN, FILLER, LOG_ID, SMALL, Store, filled, record_of, seqs

FRAMES = 120


def join(store: Store, number: int, first: int, prev_crc: int, writer: tuple[int, str] = FILLER) -> int:
    """Return the code of the store's response."""
    *writes, response = store.held.state.handle(wire.Join(0, *writer, "", number, first, prev_crc, []))
    if writes:
        sync_together(store, writes)
    return response.message.code


def compact(store: Store, segments_max: int = 99) -> int:
    reader = StoreReader(store.journal, store.held, store.indexes, store.found_bad, SMALL)
    while reader.compactor.segments_compacted < segments_max and reader.work_slice(busy=False, rest=True).more:
        pass
    return reader.compactor.segments_compacted


@pytest.mark.guarantee("G2")
@pytest.mark.parametrize("joins_again", [False, True])
@pytest.mark.parametrize("crash_after_segments", [0, 1, 3, 99])
def test_only_the_frames_before_a_release_are_removed(tmp_path: Path, crash_after_segments: int, joins_again: bool) -> None:
    store = filled(tmp_path / "store", FRAMES).reopen()
    store.write_index()
    frames = [store.frame(index) for index in range(1, FRAMES + 1)]
    log_bytes = sum(map(len, frames))
    join(store, 1, *RELEASE_BASE)
    if joins_again:
        join(store, 2, FRAMES + 1, header_of(frames[-1], len(frames[-1])).header_crc)
        for end in range(FRAMES, 0, -10):
            store.fill(*frames[end - 10 : end])
    compact(store, crash_after_segments)
    store = store.reopen()
    compact(store)
    store = store.reopen(summaries=False)
    assert (compact(store), store.journal.incarnation, store.journal.damage) == (0, 1, [])
    assert store.journal.status()["bytes"] < (joins_again + 0.05) * log_bytes
    assert seqs(store.runs("s", 0)) == [*range(1, 2 * FRAMES + 1)] * joins_again
    store.close()


def sync_together(store: Store, writes: list) -> None:
    entries = [write.frame if isinstance(write, WriteFrame) else record_of(write) for write in writes]
    store.held.stored(writes, store.journal.append(entries))


def accept_frame(store: Store, word: bytes) -> list:
    """Accept the next frame, whose bodies repeat `word`, and return its write."""
    state = store.held.state.partition(0)
    index = state.last_index + 1
    record = (RUN, "s", ANN, index, index, 5, [1], [word * 200])
    frame, _ = encode_frame(
        log_id=LOG_ID, partition=0, epoch=FILLER[0], index=index, prev_crc=state.last_crc, count=1,
        committed_upto=state.last_index, payload=pack_records([record]),
    )  # fmt: skip
    state.take(header_of(frame, len(frame)))
    return [WriteFrame(0, index, frame)]


def accept_join(store: Store, number: int, first: int, prev_crc: int) -> list:
    return store.held.state.handle(wire.Join(0, *FILLER, "", number, first, prev_crc, []))[:-1]


def journal_bytes(store: Store) -> bytes:
    return b"".join(path.read_bytes() for path in store.directory.glob("journal-*.trl"))


def free_space(store: Store) -> None:
    """Compact what is due, and close the last segment if the compactor asks for that, as a running store does."""
    reader = StoreReader(store.journal, store.held, store.indexes, store.found_bad, SMALL)
    for _ in range(2):
        while reader.work_slice(busy=False, rest=True).more:
            pass
        store.journal.close_segment(reader.compactor.erases_upto)


@pytest.mark.guarantee("G2")
@pytest.mark.parametrize("restarts", [False, True])
@pytest.mark.parametrize("later_frames", [0, 5])
@pytest.mark.parametrize("releases", [1, 2])
def test_frames_that_share_a_sync_with_their_release_are_removed(tmp_path, releases, later_frames, restarts):
    store = Store(tmp_path / "store")
    writes = []
    for number in range(1, 2 * releases, 2):
        writes += accept_join(store, number, 1, 0)
        for _ in range(3):
            writes += accept_frame(store, b"former")
        writes += accept_join(store, number + 1, *RELEASE_BASE)
    for _ in range(later_frames):
        writes += accept_frame(store, b"later")
    sync_together(store, writes)
    if restarts:
        store = store.reopen()
    free_space(store)
    assert b"former" not in journal_bytes(store)

    # The later frames now lie where the former ones were, and a further compaction must keep them.
    store.compactor.damaged.add(len(store.journal.closed_segments()))
    store.thin()
    assert store.compactor.damaged == set()
    store = store.reopen(summaries=False)
    assert (store.journal.incarnation, store.journal.damage) == (1, [])
    assert seqs(store.runs("s", 0)) == [*range(1, later_frames + 1)]
    store.close()


@pytest.mark.guarantee("G2")
def test_a_late_release_does_not_undo_a_join(tmp_path: Path) -> None:
    store = filled(tmp_path / "store", 3)
    join(store, 2, 1, 0)
    assert join(store, 1, *RELEASE_BASE) == Code.NOT_CHAINED
    assert join(store, 9, *RELEASE_BASE, writer=(1, "a former writer")) == Code.DEPOSED
    assert store.places.last_index == 3
    store.close()


def test_a_released_store_refuses_a_backup_that_waits_for_its_erasures(tmp_path):
    store = filled(tmp_path / "store", 3)
    join(store, 1, *RELEASE_BASE)
    reader = StoreReader(store.journal, store.held, store.indexes, store.found_bad, SMALL)
    with pytest.raises(Unavailable, match="does not hold"):
        reader.reading(wire.EraseNow(None).at(0, 3))()
    store.close()
