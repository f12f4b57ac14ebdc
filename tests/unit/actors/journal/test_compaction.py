"""Segment compaction: copying, crashes and backfill. ``test_journal_damage`` covers damaged compacted segments."""

from collections import deque
from collections.abc import Callable
from typing import Any

import pytest

from journal_backends import segment_name
from journal_harness import Store, fence, with_bytes, without_s
from trilogue import wire
from trilogue.actors.protocol.errors import Corrupt
from trilogue.actors.protocol.format.compacted_frame import compact_frame, is_compacted, items_of
from trilogue.actors.protocol.format.records import GONE

ON_FILES = pytest.mark.parametrize("kind", ["files"], indirect=True)


@pytest.fixture
def store(make_store: Callable[..., Store]) -> Store:
    """A store whose closed segments were compacted."""
    store = make_store(file_bytes=1024)
    store.open()
    store.fill_compacted()
    store.open()
    return store


def frames_of(store: Store) -> list[bytes]:
    places = store.held.places[0]
    return [store.opened.read(place) for index in range(1, places.last_index + 1) if (place := places.at(index)) is not None]


def test_compaction_removes_only_trimmed_bodies(store: Store) -> None:
    frames = frames_of(store)
    assert len(frames) == 12
    closed = store.held.places[0].at(9)
    assert closed is not None
    for k, frame in enumerate(frames[:8]):
        assert is_compacted(frame) is (k % 2 == 0)
        assert is_compacted(frame) or frame == store.frames[0, k + 1, store.chains[0][k]]


@pytest.mark.guarantee("G2")
def test_plain_and_compacted_frames_are_readable_after_copying_to_another_log(
    store: Store, make_store: Callable[..., Store]
) -> None:
    frames, copy = frames_of(store), make_store(file_bytes=1024)
    copy.open()
    for k in range(0, len(frames), 5):
        copy.opened.copy(frames[k : k + 5])
    copy.open()
    assert copy.opened.damage == []
    assert [[item for item, *_ in items_of(frame)] for frame in frames_of(copy)] == [
        [item for item, *_ in items_of(frame)] for frame in frames
    ]


def test_a_segment_can_be_compacted_repeatedly(store: Store) -> None:
    was = store.holdings()
    for gone in ("s", "t"):
        store.compact(1, lambda p, i, place, frame, gone=gone: compact_frame(frame, lambda item: item[1] == gone, 0))
        store.open()
        assert store.holdings() == was
    assert [item[0][0] for frame in frames_of(store)[:3] for item in items_of(frame)] == [GONE] * 3


@pytest.mark.guarantee("G2")
def test_journal_never_appends_to_a_compacted_segment_even_if_later_segments_are_lost(store: Store) -> None:
    files, last = dict(store.whole()), store.segments
    end = len(files[segment_name(last - 1)].rstrip(b"\0"))
    del files[segment_name(last)]
    for at in range(200, end, 60):
        store.open_damaged(with_bytes(files, at, b"?", last - 1))
        assert store.opened.append([fence(7, 1)])[0].segment == last
        assert ("fence", *fence(7, 1)) in store.open()


@ON_FILES
@pytest.mark.parametrize("is_renamed", [False, True])
@pytest.mark.guarantee("G2")
def test_crash_during_compaction_leaves_either_the_old_or_the_new_segment(store: Store, is_renamed: bool) -> None:
    deque(store.opened.summarise(1))
    was = store.holdings()
    deque(store.opened.compaction(1, without_s, lambda *_: True).write())
    path = store.directory / segment_name(1)
    temporary = path.with_name(path.name + ".tmp")
    if is_renamed:
        temporary.rename(path)  # Crash before the old summary is removed.
    store.open(summaries=True)
    assert store.holdings() == was
    assert len(frames_of(store)) == 12
    assert not temporary.exists(), "it is removed at the next opening"


@pytest.mark.parametrize("summaries", [False, True])
def test_replay_restores_a_compacted_frame_received_by_backfill(make_store: Callable[..., Store], summaries: bool) -> None:
    store = make_store(file_bytes=1024)
    store.open()
    run = [1, "s", "ann/" + "0" * 32, 1, 1, 5, [1], [bytes(200)]]
    log = [store.frame(committed=k, record=run) for k in range(12)]
    store.ask(wire.Join(0, 1, "w", "", 1, 7, store.chains[0][5], []))
    left = [without_s(0, 0, store.opened.append([fence(1, 1 + k)])[0], frame) for k, frame in enumerate(log[:6])]
    for frame in reversed(left):
        store.ask(wire.Fill(0, 1, "w", [frame]))
    for number in store.opened.closed_segments() if summaries else ():
        deque(store.opened.summarise(number))
    store.open(summaries=summaries)
    assert store.held.state.partition(0).lacks is None
    assert frames_of(store) == left


@pytest.mark.parametrize("times", [0, 2])
@pytest.mark.guarantee("G2")
def test_compaction_fails_if_its_output_has_an_extra_or_missing_frame(
    store: Store, monkeypatch: pytest.MonkeyPatch, times: int
) -> None:
    assert store.medium is not None
    draft = store.medium.draft

    def faulty(segment: int) -> Any:
        """Return a draft that writes the fourth record `times` times."""
        made: Any = draft(segment)
        written, write = list[bytes](), made.write

        def wrong(data: bytes) -> None:
            written.append(data)
            for _ in range(times if len(written) == 4 else 1):
                write(data)

        made.write = wrong
        return made

    monkeypatch.setattr(store.medium, "draft", faulty)
    with pytest.raises(Corrupt):
        store.compact(1)
