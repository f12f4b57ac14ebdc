"""A store's background work yields to appends, and keeps up with them. All times are virtual."""

from itertools import count
from pathlib import Path

import pytest

from trilogue import wire
from trilogue.actors.journal.control_records import Position
from trilogue.actors.protocol.format.records import FLOOR
from trilogue.actors.protocol.limits import tuned
from trilogue.actors.store import reader as reader_module
from trilogue.actors.store.frame_positions import FramePositions
from trilogue.actors.store.pacing import Pacing, Slice
from trilogue.actors.store.reader import StoreReader
from trimmed_store import SMALL, Store, filled, run

SLICE_S = 0.002
FRAMES_PER_S = 10_000
"""The number of frames that the store indexes per second of work."""


def under_load(load: float, backlog: float, seconds: float) -> tuple[float, float]:
    """Simulate indexing while new frames need the fraction `load` of the time. Return the fraction used and the final
    backlog."""
    pacing, now_s, worked_s = Pacing(), 0.0, 0.0
    while now_s < seconds:
        took_s = min(SLICE_S, backlog / FRAMES_PER_S)
        backlog = max(0.0, backlog - SLICE_S * FRAMES_PER_S)
        rest_s = pacing.rest_s(Slice(took_s, backlog > 0, round(backlog)), now_s + took_s, busy=True, asked=False)
        passed_s = took_s + (rest_s if backlog else 0.1)
        now_s, worked_s, backlog = now_s + passed_s, worked_s + took_s, backlog + passed_s * load * FRAMES_PER_S
    return worked_s / now_s, backlog


@pytest.mark.parametrize("load", [0.1, 0.3, 0.6, 0.9])
@pytest.mark.parametrize("seconds", [10, 100])
def test_indexing_backlog_does_not_grow_with_the_log_under_steady_load(load: float, seconds: float) -> None:
    share, backlog = under_load(load, 0, seconds)
    assert backlog < 0.6 * FRAMES_PER_S
    assert share <= load


def test_indexer_catches_up_on_a_backlog_using_at_most_half_of_the_time() -> None:
    assert under_load(0.1, 10 * FRAMES_PER_S, 0.4)[0] == pytest.approx(0.25)
    assert 0.45 < under_load(0.1, 10 * FRAMES_PER_S, 10)[0] <= 0.5
    assert under_load(0.1, 10 * FRAMES_PER_S, 30)[1] < 0.1 * FRAMES_PER_S


def test_spare_store_rests_between_indexing_steps_unless_a_request_waits_for_the_index() -> None:
    behind = Slice(SLICE_S, True, other_frames=1000)
    assert Pacing().rest_s(behind, 0, busy=False, asked=False) == SLICE_S
    assert [Pacing().rest_s(behind, 0, busy=busy, asked=True) for busy in (False, True)] == [0, 0]


def test_an_idle_store_rests_between_steps_that_nobody_waits_for() -> None:
    steps = Slice(SLICE_S, True), Slice(SLICE_S, True, warm_frames=1), Slice(SLICE_S, True, reclaims=True)
    assert [Pacing().rest_s(done, 0, busy=False, asked=False) for done in steps] == [3 * SLICE_S, 0, 0]


def test_closed_segments_are_summarised_even_while_the_index_is_behind(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    store = Store(tmp_path, limits=SMALL)
    for k in range(200):
        store.append(run("s", 4 * k + 1))
    ticks = count()
    monkeypatch.setattr(reader_module, "monotonic", lambda: next(ticks) * SLICE_S / 8)
    monkeypatch.setattr(store.indexes, "_clock", reader_module.monotonic)
    reader = StoreReader(store.journal, store.held, store.indexes, store.found_bad, SMALL)
    reader.keep_warm(0, True)
    slices = [reader.work_slice(busy=True, rest=False) for _ in range(10)]
    assert 0 < slices[-1].warm_frames < slices[0].warm_frames
    closed = len(store.journal.closed_segments())
    assert len([*tmp_path.glob("*.sum")]) == closed - 1 > 2
    reader.work_slice(busy=False, rest=False)
    assert len([*tmp_path.glob("*.sum")]) == closed
    store.close()


@pytest.mark.parametrize(("burst_s", "busy_s"), [(0, 0.25), (0.5, 0.5), (60, 1)])
def test_a_store_counts_as_busy_for_about_as_long_as_its_burst_of_writes_has_lasted(burst_s: float, busy_s: float) -> None:
    pacing = Pacing()
    for tenths in (*range(50), *range(100, 101 + round(burst_s * 10))):
        pacing.wrote(tenths / 10)
    assert pacing.is_busy(10 + burst_s + busy_s - 0.01)
    assert not pacing.is_busy(10 + burst_s + busy_s + 0.01)


def test_trimmed_messages_are_compacted_even_while_the_index_is_behind(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    store = filled(tmp_path)
    store.append((FLOOR, 200, 6))
    store.append()
    store.catch_up()
    for k in range(20):
        store.append(run("u", 4 * k + 1))
    monkeypatch.setattr(store.indexes, "advance", lambda *_: False)
    reader = StoreReader(store.journal, store.held, store.indexes, store.found_bad, tuned(SMALL, compaction_deferred_ms=0))
    reader.keep_warm(0, True)
    before = store.disk_bytes()
    assert all(reader.work_slice(busy=True, rest=False).warm_frames for _ in range(100))
    assert store.disk_bytes() < before / 2
    store.close()


def test_serving_consecutive_frames_to_another_store_takes_one_disk_read(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    store = filled(tmp_path, 10)
    frames, reads, read = [store.frame(index) for index in range(1, 11)], [], store.medium.read
    monkeypatch.setattr(store.medium, "read", lambda *place: reads.append(place) or read(*place))
    reader = StoreReader(store.journal, store.held, store.indexes, store.found_bad, SMALL)
    assert reader.reading(wire.Frames(1, 10).at(0))() == frames
    assert len(reads) == 1
    store.close()


@pytest.mark.parametrize(
    ("offsets", "together"),
    [
        ([0, 80, 160], 3),
        ([0, 800, 1600], 3),  # Frames of other partitions lie between them.
        ([1600, 800, 0], 3),  # Backfilled frames are stored in reverse order.
        ([0, 80, 1 << 20], 2),
        ([0, 800, 400], 2),
    ],
)
def test_nearby_frames_are_fetched_in_one_disk_read(offsets: list[int], together: int) -> None:
    places = FramePositions()
    for index, offset in enumerate(offsets, 1):
        places.take(index, Position(1, offset, 80))
    places.take(4, Position(2, 240, 80))
    assert places.row(1, 4, 1 << 30) == [Position(1, offset, 80) for offset in offsets[:together]]
