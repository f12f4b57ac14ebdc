"""The scrubber rereads old frames at a bounded rate and reports the corrupted ones."""

import asyncio
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

import pytest

from trilogue.actors.journal.control_records import FrameKey, Position
from trilogue.actors.journal.identity import open_identity
from trilogue.actors.journal.journal import Journal
from trilogue.actors.journal.media.files import FilesMedium
from trilogue.actors.protocol.errors import Corrupt
from trilogue.actors.protocol.format.frames import Header, decode_frame, encode_frame
from trilogue.actors.protocol.limits import KIB, Limits, tuned
from trilogue.actors.protocol.storage.partition_state import Fence, PartitionState
from trilogue.actors.store.scrubber import BATCH_BYTES, FRAME_COST_BYTES, FramesOnDisk, Scrubber, ScrubRound, ScrubTarget

LOG_ID = 7
LIMITS = tuned(scrub_bytes_per_s=100 * KIB, scrub_round_ms=1)


class Stored:
    """A fake `FramesOnDisk` with synthetic frames or the frames of a real journal."""

    def __init__(self, targets: Sequence[ScrubTarget]) -> None:
        self.targets = {(target.key.partition, target.key.frame_index): target for target in targets}

    def partitions(self) -> Sequence[int]:
        return list({partition for partition, _ in self.targets})

    def following(self, partition: int, frame_index: int) -> ScrubTarget | None:
        after = sorted(index for p, index in self.targets if p == partition and index > frame_index)
        return self.targets[partition, after[0]] if after else None

    def stored(self, partition: int, frame_index: int) -> ScrubTarget | None:
        return self.targets.get((partition, frame_index))

    def position_of(self, key: FrameKey) -> Position | None:
        return self.targets[key.partition, key.frame_index].position


def made_up(*frames: tuple[int, int, int]) -> Stored:
    """Return synthetic frames, each given as (partition, index, size)."""
    return Stored([ScrubTarget(FrameKey(p, index, 1), Position(1, 0, size)) for p, index, size in frames])


def keys(targets: Sequence[ScrubTarget]) -> list[tuple[int, int]]:
    return [target.key[:2] for target in targets]


# ---------------------------------------------------------------------- scheduling


def test_every_frame_including_new_ones_is_read_once_per_scrub_pass() -> None:
    stored = made_up((0, 1, 100), (0, 2, 100), (3, 5, 100), (3, 9, 100))
    scrub = ScrubRound(stored, LIMITS)
    assert keys(scrub.take(0.0)) == [(0, 1), (0, 2), (3, 5), (3, 9)]
    assert scrub.finished == 1
    assert scrub.take(0.0) == []
    stored.targets |= made_up((1, 1, 100)).targets
    assert keys(scrub.take(100.0)) == [(0, 1), (0, 2), (1, 1), (3, 5), (3, 9)]


def test_scrubber_never_exceeds_its_read_rate_even_after_a_long_pause() -> None:
    size = 50_000
    scrub = ScrubRound(made_up(*((0, index, size) for index in range(1, 101))), LIMITS)
    now, read = 1000.0, 0
    for _ in range(12):
        taken = scrub.take(now)
        read += len(taken) * (size + FRAME_COST_BYTES)
        assert sum(target.position.size for target in taken) < BATCH_BYTES + size
        assert scrub.take(now) == []
        now += scrub.wait_s(now)
        assert read <= LIMITS.scrub_bytes_per_s * (now - 1000.0) + 1
    now += 3600  # Simulate a long pause.
    assert len(scrub.take(now)) * size < BATCH_BYTES + size


def test_scrubber_reads_a_small_store_at_most_once_per_interval() -> None:
    limits = tuned(LIMITS, scrub_round_ms=60_000)
    scrub = ScrubRound(made_up((0, 1, 100)), limits)
    assert keys(scrub.take(5.0)) == [(0, 1)]
    assert scrub.wait_s(5.0) == 60.0
    empty = ScrubRound(made_up(), limits)
    assert empty.take(5.0) == []
    assert empty.wait_s(5.0) == 60.0
    assert empty.finished == 0


class FixedPlaces:
    """Fake positions for frames that are never read."""

    def at(self, index: int) -> Position | None:
        return Position(1, index * 100, 100)


def test_only_committed_frames_of_a_running_store_are_scrubbed() -> None:
    state = PartitionState(certain=True)
    crcs = {}

    def take(index: int, committed: int, prev_crc: int) -> Header:
        frame, crcs[index] = encode_frame(
            log_id=LOG_ID, partition=0, epoch=1, index=index, prev_crc=prev_crc, count=1, committed_upto=committed, payload=b""
        )
        return decode_frame(frame, len(frame))

    state.obey(Fence(1, "w", "a"))
    state.join(1, 11, 42, [])
    state.take(take(11, 0, 42))
    held = FramesOnDisk({0: state}, {0: FixedPlaces()})
    assert held.following(0, 0) is None, "nothing is known to be committed"
    state.take(take(12, 11, crcs[11]))
    state.take(take(13, 11, crcs[12]))
    for index in (3, 4, 8):
        state.fill(take(index, 0, crcs.get(index - 1, 0)))
    found, after = [], 0
    while (target := held.following(0, after)) is not None:
        after = target.key.frame_index
        found.append(after)
        assert target.key.crc == crcs[after]
    assert found == [11]
    assert held.stored(0, 4) is None, "it does not count yet"
    assert held.stored(0, 12) is None
    assert held.stored(1, 1) is None
    assert list(held.partitions()) == [0]


def test_the_scrub_rate_is_configured_in_limits() -> None:
    assert Limits().scrub_bytes_per_s > 0


# ---------------------------------------------------------------------- on a real journal


class Store:
    """A journal with frames of partition 0."""

    def __init__(self, directory: Path) -> None:
        directory.mkdir()
        self.directory = directory
        medium = FilesMedium(directory, 65536)
        identity = open_identity(medium, cluster="c", log_id=LOG_ID, fresh_store="s" * 32)
        self.journal = Journal.open(medium, identity, lambda _: None)
        self.frames: list[bytes] = []
        self.bad: list[tuple[int, int, str]] = []
        self.targets: list[ScrubTarget] = []
        crc = 0
        for index in range(1, 6):
            frame, crc = encode_frame(
                log_id=LOG_ID, partition=0, epoch=1, index=index, prev_crc=crc, count=1, committed_upto=index - 1,
                payload=bytes([index]) * 3000,
            )  # fmt: skip
            (position,) = self.journal.append([frame])
            self.frames.append(frame)
            self.targets.append(ScrubTarget(FrameKey(0, index, crc), position))
        self.stored = Stored(self.targets)
        self.scrubber = Scrubber(self.journal, self.stored, lambda *found: self.bad.append(found), LIMITS)

    def hit(self, index: int) -> None:
        position = self.targets[index - 1].position
        with (self.directory / "journal-00000001.trl").open("r+b") as file:
            file.seek(position.offset + 1000)
            file.write(b"bad")


@pytest.fixture
def store(tmp_path: Path) -> Store:
    return Store(tmp_path / "store")


def test_a_corrupted_frame_is_detected_and_reported(store: Store) -> None:
    asyncio.run(store.scrubber.scrub(store.targets))
    assert store.bad == []
    store.hit(3)
    asyncio.run(store.scrubber.scrub(store.targets))
    [(partition, index, problem)] = store.bad
    assert (partition, index, "CRC" in problem) == (0, 3, True)


def test_a_corrupted_frame_that_the_store_no_longer_holds_is_not_reported(store: Store) -> None:
    store.hit(5)

    async def gone_meanwhile(read: Callable[[], Any]) -> Any:
        found = read()
        del store.stored.targets[0, 5]
        return found

    scrubber = Scrubber(store.journal, store.stored, lambda *found: store.bad.append(found), LIMITS, gone_meanwhile)
    asyncio.run(scrubber.scrub(store.targets))
    assert store.bad == []


def test_misplaced_frame_is_not_mistaken_for_the_expected_frame(store: Store) -> None:
    """A misdirected write leaves an intact frame, but the wrong one."""
    position = store.targets[1].position
    with (store.directory / "journal-00000001.trl").open("r+b") as file:
        file.seek(position.offset)
        file.write(store.frames[3])
    with pytest.raises(Corrupt, match="frame 4 of partition 0 where frame 2"):
        store.journal.check_frame(position, store.targets[1].key)
