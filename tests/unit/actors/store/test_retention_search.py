"""The search for frames beyond the age or size limit is incremental and caches its results."""

from __future__ import annotations

from array import array
from pathlib import Path
from random import Random
from threading import Thread

import pytest

from trilogue.actors.protocol.format.records import FLOOR, TRIM
from trilogue.actors.store import retention_search
from trilogue.actors.store.frame_positions import _SUMMED_AT_ONCE, FramePositions
from trilogue.actors.store.retention_search import RetentionSearch
from trimmed_store import FOR_EVER, SMALL, Store, filled, run

FRAMES = 3 * _SUMMED_AT_ONCE + 100
KEEP_ALL = 1 << 62
DEADLINE_S = 300


class Looking:
    """Runs retention searches on a store and counts the frames that they read."""

    def __init__(self, store: Store) -> None:
        self.store, self.read = store, list[int]()
        self.expired = RetentionSearch(store.places, self._frame, SMALL.frame_bytes_max)

    def _frame(self, index: int) -> bytes:
        self.read.append(index)
        return self.store.frame(index)

    def look(self, before_us: int, keep_bytes: int = KEEP_ALL, deadline: float = FOR_EVER) -> int:
        self.read.clear()
        floor = self.store.indexes.of(0).watermarks.floor
        return self.expired.upto(floor, self.store.places.last_index, before_us, keep_bytes, deadline)


@pytest.fixture
def looking(tmp_path: Path) -> Looking:
    """A store with 100 trimmed and compacted frames of session "s", followed by 30 frames of "t"."""
    store = Store(tmp_path / "store")
    for k in range(100):
        store.append(run("s", 4 * k + 1))
    store.append((TRIM, "s", 401, 6))
    for k in range(70):
        store.append(run("t", 4 * k + 1, at_us=20))
    store.thin()
    return Looking(store)


def places_of(sizes: list[int]) -> FramePositions:
    places = FramePositions()
    places.take_run(1, 1, array("Q", [8 * k for k in range(len(sizes))]), array("I", sizes))
    return places


def before_last_slowly(sizes: list[int], upto: int, floor: int, bytes_max: int) -> int:
    while upto > floor:
        bytes_max -= sizes[upto - 1]
        if bytes_max < 0:
            break
        upto -= 1
    return upto


def test_the_cutoff_frame_for_a_size_limit_stays_correct_while_compaction_changes_frame_sizes() -> None:
    random = Random(1)
    sizes = [8 * random.randint(10, 100) for _ in range(FRAMES)]
    places = places_of(sizes)
    for _ in range(300):
        upto = random.randint(1, FRAMES)
        floor, bytes_max = random.randint(0, upto), random.randint(0, sum(sizes))
        assert places.before_last(upto, floor, bytes_max) == before_last_slowly(sizes, upto, floor, bytes_max)
        index = random.randint(1, FRAMES)
        old = places.at(index)
        assert old is not None
        sizes[index - 1] = 8 * random.randint(10, 100)
        [ready] = places.prepare(1, [(index, old.offset, old.offset, sizes[index - 1])])
        places.move(ready)


def test_frame_positions_can_be_read_while_retention_searches_a_long_log() -> None:
    """Regression: searching a million frames stalled acks for 0.45 s."""
    places = places_of([80] * FRAMES)
    looked = 0

    def may_continue() -> bool:
        nonlocal looked
        looked += 1
        other = Thread(target=places.at, args=(1,), daemon=True)
        other.start()
        other.join(DEADLINE_S)
        return not other.is_alive()

    assert places.before_last(FRAMES, 0, KEEP_ALL, may_continue) == 0
    assert looked >= FRAMES // _SUMMED_AT_ONCE


def test_a_log_that_cannot_exceed_the_size_limit_is_not_searched(looking: Looking, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delattr(FramePositions, "before_last")
    assert looking.look(1) == 0


def test_retention_search_reads_frames_without_messages_only_once(looking: Looking) -> None:
    """Regression: each search read all manually trimmed frames down to the low watermark."""
    assert looking.look(7) == 0
    assert len(looking.read) > 100
    assert looking.look(7) == 0
    assert len(looking.read) < 12, "those by which the age is found, half of what is left each"
    store = looking.store
    store.append(run("t", 281, at_us=30))
    assert looking.look(21) == 171
    assert len(looking.read) < 12
    store.append((FLOOR, 171, 31))
    store.catch_up()
    assert looking.look(21) == 171


def test_retention_search_resumes_where_the_previous_search_hit_its_deadline(
    looking: Looking, monkeypatch: pytest.MonkeyPatch
) -> None:
    now = 0.0

    def monotonic() -> float:
        nonlocal now
        now += 1
        return now

    monkeypatch.setattr(retention_search, "monotonic", monotonic)
    looks, read = 0, set[int]()
    while not read >= {*range(1, 102)}:
        assert looking.look(7, deadline=now + 10) == 0
        read |= set(looking.read)
        looks += 1
        assert looks < 20
    assert looks >= 10


def test_retention_search_finds_the_newest_frame_that_exceeds_the_size_limit(tmp_path: Path) -> None:
    looking = Looking(filled(tmp_path / "store"))
    last = looking.store.places.last_index
    size = looking.store.places.at(last)
    assert size is not None
    assert looking.look(0, 50 * size.size) == pytest.approx(last - 50, abs=1)
    assert looking.look(0, 50 * size.size, deadline=0.0) == 0, "it is not known in time"
