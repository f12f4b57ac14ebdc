"""A released store frees a log's space, may crash at any point of that, and may become a replica again meanwhile."""

from pathlib import Path

import pytest

from trilogue.actors.protocol.errors import Unavailable
from trilogue.actors.protocol.format.compacted_frame import header_of
from trilogue.actors.protocol.format.wire_messages import RELEASE_BASE, Code, MessageType
from trilogue.actors.protocol.storage.store_state import JoinRequestEvent
from trilogue.actors.store.reader import StoreReader
from trimmed_store import FILLER, SMALL, Store, filled, record_of, seqs

FRAMES = 120


def join(store: Store, number: int, first: int, prev_crc: int, writer: tuple[int, str] = FILLER) -> int:
    """Return the code of the store's response."""
    *writes, response = store.held.state.handle(JoinRequestEvent(None, 1, 0, *writer, "", number, first, prev_crc, []))
    if writes:
        store.held.stored(writes, store.journal.append([*map(record_of, writes)]))
    return response.message[2]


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
        reader.reading(MessageType.ERASE_NOW, [0, 3, None])()
    store.close()
