"""The search for frames beyond the age or size limit reads few frames, and always finishes."""

from array import array
from itertools import count
from pathlib import Path
from random import Random
from typing import Any
from unittest.mock import MagicMock

import pytest

from trilogue import wire
from trilogue.actors.protocol.format.records import EXPIRY, FLOOR, GONE, TRIM
from trilogue.actors.store import frame_positions, reader, searches
from trilogue.actors.store.frame_positions import _SUMMED_AT_ONCE, FramePositions
from trilogue.actors.store.searches import IDLE_FRAMES_MAX, RetentionSearch
from trimmed_store import ANN, SMALL, Store, filled, run

FRAMES = 3 * _SUMMED_AT_ONCE + 100
KEEP_ALL = 1 << 62


class Looking:
    """Runs retention searches on a store and counts the frames that they read."""

    def __init__(self, store: Store) -> None:
        self.store, self.read = store, list[int]()
        self.expired = RetentionSearch(store.places, self._frame, SMALL.frame_bytes_max)

    def _frame(self, index: int) -> bytes:
        self.read.append(index)
        return self.store.frame(index)

    def look(self, before_us: int, keep_bytes: int = KEEP_ALL) -> int:
        self.read.clear()
        floor = self.store.indexes.of(0).watermarks.floor
        return self.expired.upto(floor, self.store.places.last_index, before_us, keep_bytes)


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


@pytest.mark.part("core")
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


def test_the_search_of_a_long_log_releases_its_lock_between_steps(monkeypatch: pytest.MonkeyPatch) -> None:
    """The event loop needs that lock to ack a frame."""
    lock = MagicMock()
    monkeypatch.setattr(frame_positions, "Lock", lambda: lock)
    assert places_of([80] * FRAMES).before_last(FRAMES, 0, KEEP_ALL) == 0
    assert lock.__exit__.call_count >= FRAMES // _SUMMED_AT_ONCE


def test_a_log_that_cannot_exceed_the_size_limit_is_not_searched(looking: Looking, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delattr(FramePositions, "before_last")
    assert looking.look(1) == 0


def test_retention_search_reads_only_a_few_frames_even_if_most_are_compacted(looking: Looking) -> None:
    for before_us, expected in (7, 101), (21, 171):
        assert looking.look(before_us) == expected
        assert len(looking.read) < 12


def test_retention_does_not_advance_over_its_own_records_unless_they_are_many(looking: Looking) -> None:
    store = looking.store
    store.append((FLOOR, 171, 31))
    for _ in range(50):
        store.append()
        store.append((EXPIRY, [["x", 1, 0]], 31))
    store.catch_up()
    assert looking.look(99) == looking.look(99) == 171
    assert len(looking.read) < 20, "the second search remembers them"
    for _ in range(IDLE_FRAMES_MAX):
        last = store.append((EXPIRY, [["x", 1, 0]], 31))
    assert looking.look(99) == last


def test_a_frame_that_was_lost_on_all_stores_does_not_make_earlier_frames_expire(tmp_path: Path) -> None:
    store = Store(tmp_path)
    for k in range(7):
        store.append((GONE, "s", ANN, 13, 13, 0, 4, []) if k == 3 else run("s", 4 * k + 1, at_us=10 + k))
    assert [Looking(store).look(before_us) for before_us in (10, 12, 14, 15)] == [0, 2, 4, 5]


@pytest.mark.parametrize("limits", [(7, KEEP_ALL), (0, 1)], ids=["age", "size"])
def test_a_slow_store_finds_the_expired_frames(looking: Looking, monkeypatch: pytest.MonkeyPatch, limits: Any) -> None:
    """A second passes whenever the store looks at its clock."""
    store, seconds = looking.store, count()
    for module in (reader, searches):
        monkeypatch.setattr(module, "monotonic", lambda: next(seconds), raising=False)
    reads = reader.StoreReader(store.journal, store.held, store.indexes, store.found_bad, SMALL)
    assert reads.reading(wire.Old(*limits, []).at(0, 171))() == (101 if limits[0] else 171)


def test_retention_search_finds_the_newest_frame_that_exceeds_the_size_limit(tmp_path: Path) -> None:
    looking = Looking(filled(tmp_path / "store"))
    last = looking.store.places.last_index
    size = looking.store.places.at(last)
    assert size is not None
    assert looking.look(0, 50 * size.size) == pytest.approx(last - 50, abs=1)
