"""A store's state of one partition, checked against a simple model: joins, holes, backfills and superseded frames."""

from array import array
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from sizes import examples
from trilogue.actors.journal.control_records import ChainBroken, FenceRecord, FrameFilled, FrameFound, JoinRecord, Position
from trilogue.actors.protocol.format.frames import Header, decode_frame, encode_frame
from trilogue.actors.protocol.invariants import InvariantBroken
from trilogue.actors.protocol.limits import DEFAULT_LIMITS
from trilogue.actors.protocol.storage.partition_state import Fence, PartitionState, TwoEndedArray
from trilogue.actors.store.contents import StoreContents
from trilogue.wire import FenceResponse, TailEntry

pytestmark = pytest.mark.quick


def header(index: int, epoch: int = 1, before: Header | int = 0, committed_upto: int = 0, body: bytes = b"") -> Header:
    prev_crc = before if isinstance(before, int) else before.header_crc
    data, _ = encode_frame(
        log_id=7, partition=3, epoch=epoch, index=index, prev_crc=prev_crc, count=0, committed_upto=committed_upto, payload=body
    )
    return decode_frame(data, 1000)


def chain_of(length: int, epoch: int = 1, committed: int = 1) -> list[Header]:
    """Return frames 1 … length. Each frame's `committed_upto` lags its index by `committed`."""
    frames: list[Header] = []
    for index in range(1, length + 1):
        frames.append(header(index, epoch, frames[-1] if frames else 0, max(0, index - committed)))
    return frames


LOG = chain_of(30)


def holding(*frames: Header, fence: Fence | None = None) -> PartitionState:
    state = PartitionState(certain=True)
    state.obey(fence or Fence(1, "w", ""))
    for one in frames:
        state.take(one)
    return state


def held(state: PartitionState) -> list[int]:
    return [index for index in range(1, state.last_index + 1) if state.crc_at(index) is not None]


# ---------------------------------------------------------------------- the model


class Plain:
    """A reference model that implements the rules literally, with a list and a dictionary."""

    def __init__(self) -> None:
        self.base, self.prev = 1, 0
        self.tail: list[Header] = []
        self.older: dict[int, Header] = {}
        self.places: dict[tuple[int, int], Position] = {}  # {(index, CRC): the location where the frame was last written}
        self.committed_upto = 0

    @property
    def last(self) -> int:
        return self.base + len(self.tail) - 1

    def get(self, index: int) -> Header | None:
        if self.base <= index <= self.last:
            return self.tail[index - self.base]
        return self.older.get(index)

    def append(self, frame: Header) -> None:
        del self.tail[frame.index - self.base :]
        self.tail.append(frame)
        self.committed_upto = max(self.committed_upto, frame.committed_upto)

    def join(self, first: int, prev_crc: int, intervals: list[tuple[int, int]]) -> bool:
        before = self.prev if first == self.base else None
        if self.base < first <= self.last + 1:
            before = self.tail[first - 1 - self.base].header_crc
        if before == prev_crc:
            return False
        self.begin_at(first, prev_crc, [(1, self.committed_upto), *intervals])
        return True

    def begin_at(self, first: int, prev_crc: int, kept: list[tuple[int, int]]) -> None:
        everything = {**self.older, **{frame.index: frame for frame in self.tail}}
        self.older = {
            index: frame
            for index, frame in everything.items()
            if index < first and any(start <= index <= end for start, end in kept)
        }
        self.base, self.prev, self.tail = first, prev_crc, []
        self.absorb()

    def fill(self, frame: Header) -> None:
        if frame.index < self.base:
            self.older[frame.index] = frame
            self.absorb()
            if frame.index >= self.base:
                self.committed_upto = max(self.committed_upto, frame.committed_upto)

    def absorb(self) -> None:
        while (frame := self.older.get(self.base - 1)) is not None and frame.header_crc == self.prev:
            self.tail.insert(0, frame)
            del self.older[frame.index]
            self.base, self.prev = frame.index, frame.prev_crc


# Two histories that diverge after frame 8: the common prefix, and the suffix that each of two epochs wrote.
COMMON = chain_of(8)


def _branch(epoch: int) -> list[Header]:
    frames = list(COMMON)
    for index in range(9, 15):
        frames.append(header(index, epoch, frames[-1], index - 3))
    return frames


BRANCHES = (_branch(2), _branch(3), _branch(4))
NO_PAYLOAD = memoryview(b"")
INTERVALS = st.lists(st.tuples(st.integers(1, 14), st.integers(1, 14)), max_size=3).map(
    lambda pairs: [(min(pair), max(pair)) for pair in pairs]
)
STEPS = st.lists(
    st.one_of(
        st.tuples(st.just("take"), st.integers(0, 2), st.integers(1, 14)),
        st.tuples(st.just("fill"), st.integers(0, 2), st.integers(1, 14)),
        st.tuples(st.just("join"), st.integers(0, 2), st.integers(1, 15), INTERVALS),
        st.tuples(st.just("lost"), st.integers(0, 2), st.integers(1, 14)),
        st.tuples(st.just("fence")),
    ),
    max_size=40,
)


@settings(max_examples=examples(400))
@given(STEPS)
@pytest.mark.guarantee("G2")
def test_any_sequence_of_appends_fences_joins_damage_and_backfills_matches_the_model(steps: list[Any]) -> None:
    held, plain = StoreContents(7, DEFAULT_LIMITS), Plain()
    held.replay(FenceRecord(3, 1, "w", ""))
    state = held.state.partition(3)
    for number, step in enumerate(steps):
        position = Position(1, 8 * number, 8)
        match step:
            case ("take" | "lost", branch, index):
                frame = BRANCHES[branch][index - 1]
                if step[0] == "lost" and state.problem(frame):  # The frame was written, and so was its predecessor.
                    held.replay(ChainBroken(3, index, frame.prev_crc))
                    plain.begin_at(index, frame.prev_crc, [(1, index)])
                if not state.problem(frame):
                    held.replay(FrameFound(frame, position, NO_PAYLOAD))
                    plain.append(frame)
                    plain.places[index, frame.header_crc] = position
            case ("fill", branch, index):
                frame = BRANCHES[branch][index - 1]
                if index < state.base or state.crc_at(index) == frame.header_crc:
                    held.replay(FrameFilled(frame, position, NO_PAYLOAD))
                    plain.fill(frame)
                    plain.places[index, frame.header_crc] = position
                else:
                    assert not state.fill(frame)
            case ("join", branch, first, intervals):
                prev_crc = BRANCHES[branch][first - 2].header_crc if first > 1 else 0
                held.replay(JoinRecord(3, *state.fence, state.joins + 1, first, prev_crc, tuple(intervals)))
                plain.join(first, prev_crc, intervals)
            case _:
                held.replay(FenceRecord(3, state.fence.epoch + 1, "w", ""))
        assert (state.base, state.base_prev, state.last_index) == (plain.base, plain.prev, plain.last)
        assert state.lacks == ((plain.base - 1, plain.prev) if plain.base > 1 else None)
        assert state.committed_upto == plain.committed_upto
        crcs = [None if (frame := plain.get(index)) is None else frame.header_crc for index in range(1, 16)]
        assert [state.crc_at(index) for index in range(1, 16)] == crcs
        if 3 in held.places:
            places = [plain.places[index, crc] if crc is not None else None for index, crc in enumerate(crcs, 1)]
            assert [held.places[3].at(index) for index in range(1, 16)] == places
        firsts = [piece.first for piece in state.older]
        assert firsts == sorted(firsts)
        assert all(len(piece.crcs) and piece.last < state.base for piece in state.older)
        first = max(plain.base, min(plain.committed_upto, plain.last))
        tail = [TailEntry(f.index, f.epoch, f.header_crc) for f in plain.tail if f.index >= first]
        if plain.base > 1 and first == plain.base:
            tail.insert(0, TailEntry(plain.base - 1, 0, plain.prev))
        assert state.answer() == FenceResponse(plain.committed_upto, True, plain.base, tail)


@given(st.lists(st.tuples(st.sampled_from(["append", "before", "behind", "cut", "part"]), st.integers(0, 9)), max_size=30))
def test_two_ended_array_behaves_like_a_list(steps: list[tuple[str, int]]) -> None:
    row, plain = TwoEndedArray(array("I")), list[int]()
    for number, (what, size) in enumerate(steps):
        other = list(range(number, number + size))
        if what == "append":
            row.append(number)
            plain.append(number)
        elif what == "before":
            row.put_before(TwoEndedArray(array("I", other)))
            plain = other + plain
        elif what == "behind":
            row.put_behind(TwoEndedArray(array("I", other)))
            plain += other
        elif what == "cut":
            at = min(size, len(plain))
            row.cut(at)
            del plain[at:]
        else:
            start = min(size, len(plain))
            row, plain = row.part(start, len(plain) - start // 2), plain[start : len(plain) - start // 2]
        assert [row[at] for at in range(len(row))] == plain == list(row.plain())
        assert not plain or row.last == plain[-1]


# ---------------------------------------------------------------------- joins


@pytest.mark.guarantee("G2")
def test_join_at_a_frame_that_the_store_already_has_truncates_nothing() -> None:
    state = holding(*LOG[:10])
    for number, first in enumerate((1, 5, 10, 11), 1):
        before = LOG[first - 2].header_crc if first > 1 else 0
        assert state.join(number, first, before, []) is None
        assert (state.base, state.last_index) == (1, 10)


@pytest.mark.guarantee("G2")
def test_join_beyond_the_end_of_the_log_keeps_only_frames_that_are_committed_or_listed_in_the_request() -> None:
    """The join request lists the ranges of frames to keep."""
    state = holding(*chain_of(10, committed=8))
    assert state.committed_upto == 2
    assert state.join(1, 20, 99, [(5, 7), (9, 9)]) == [(1, 2), (5, 7), (9, 9)]
    assert held(state) == [1, 2, 5, 6, 7, 9]
    assert (state.base, state.last_index, state.committed_upto) == (20, 19, 2)
    assert state.answer() == FenceResponse(2, True, 20, [TailEntry(19, 0, 99)])


@pytest.mark.guarantee("G9")
def test_uncommitted_frames_of_an_old_epoch_are_dropped_by_a_join() -> None:
    state = holding(*LOG[:5], header(6, 1, LOG[4], 5, b"junk"))
    assert state.join(1, 7, LOG[5].header_crc, []) == [(1, 5)]
    assert state.crc_at(6) is None
    assert state.fill(LOG[5])
    assert (state.base, held(state)) == (1, [1, 2, 3, 4, 5, 6])


def test_each_join_is_applied_once_and_a_stale_join_is_rejected() -> None:
    state = holding(*LOG[:5])
    state.join(3, 20, 99, [])
    for number in (1, 2, 3):
        with pytest.raises(InvariantBroken, match=f"join {number} of epoch 1 comes after join 3"):
            state.join(number, 6, LOG[4].header_crc, [])
    state.obey(Fence(1, "w", "elsewhere"))
    assert state.joins == 3, "repeating a fence does not reset the join number"
    state.obey(Fence(2, "v", ""))
    assert state.joins == 0


def test_joined_store_accepts_frames_from_its_join_index_onward() -> None:
    state = PartitionState(certain=True)
    state.obey(Fence(4, "w", ""))
    state.join(1, 10, LOG[8].header_crc, [])
    assert state.problem(LOG[8]) == "frame 9 lies below the base 10"
    assert state.problem(LOG[10]) == "frame 11 leaves a hole after 9"
    assert state.problem(header(10, 1, 5)) == "frame 10 does not chain to the one before"
    for frame in LOG[9:12]:
        state.take(frame)
    assert state.answer() == FenceResponse(
        11, True, 10, [TailEntry(11, 1, LOG[10].header_crc), TailEntry(12, 1, LOG[11].header_crc)]
    )


# ---------------------------------------------------------------------- backfills


@pytest.mark.parametrize("order", ["rising", "falling", "odd ones first"])
@pytest.mark.guarantee("G2")
def test_backfilled_frames_extend_the_chain_as_soon_as_no_gap_remains(order: str) -> None:
    state = PartitionState(certain=True)
    state.obey(Fence(4, "w", ""))
    state.join(1, 21, LOG[19].header_crc, [])
    state.take(LOG[20])
    frames = {"rising": LOG[:20], "falling": LOG[19::-1], "odd ones first": LOG[:20:2] + LOG[1:20:2]}[order]
    for frame in frames:
        assert state.base == min(
            (index for index in range(1, 22) if all(state.crc_at(k) is not None for k in range(index, 21))), default=21
        )
        assert state.fill(frame)
    assert (state.base, state.base_prev, state.last_index, state.older) == (1, 0, 21, [])


def test_backfill_cannot_replace_or_add_a_frame_in_the_part_of_the_log_written_since_the_join() -> None:
    state = holding(*LOG[:5])
    assert not state.fill(header(3, 1, LOG[1], 2, b"another"))
    assert not state.fill(LOG[5])
    assert held(state) == [1, 2, 3, 4, 5]


def damaged(*lost: int, bad: tuple[int, ...] = (), candidates: tuple[Header, ...] = ()) -> PartitionState:
    """Return a state of twelve frames, of which some are `lost` or `bad`. `candidates` are wrong frames below a hole."""
    state = PartitionState(certain=True)
    for frame in LOG[:12]:
        if frame.index in lost:
            continue
        if frame.index > state.last_index + 1:
            state.pass_over(frame.index, frame.prev_crc)
        state.take(next((one for one in candidates if one.index == frame.index), frame))
    state.bad.update(bad)
    return state


def filled_in(state: PartitionState) -> list[int]:
    """Offer the whole log repeatedly, and return the indexes of the frames that the state accepts, in order."""
    taken: list[int] = []
    while (lacked := state.lacks) is not None:
        wanted = [frame for frame in LOG if state.wants(frame)]
        assert lacked in [(frame.index, frame.header_crc) for frame in wanted]
        taken.append(lacked[0])
        assert state.fill(LOG[lacked[0] - 1])
    return taken


@pytest.mark.guarantee("G2")
def test_backfill_requests_missing_frames_before_corrupted_frames() -> None:
    """Within each kind, the newest frame comes first."""
    state = damaged(4, 5, 9, bad=(2, 11))
    assert (state.base, held(state)) == (10, [1, 2, 3, 6, 7, 8, 10, 11, 12])
    assert filled_in(state) == [9, 5, 4, 11, 2]
    assert (state.base, state.older, held(state)) == (1, [], [*range(1, 13)])


@pytest.mark.guarantee("G2")
def test_backfill_replaces_a_frame_that_was_superseded_by_a_frame_that_the_store_has_lost() -> None:
    """A lost frame may have superseded it: for example, an uncommitted frame 6 of epoch 1 becomes visible again."""
    wrong = header(6, 1, LOG[4], 0, b"superseded")
    state = damaged(7, candidates=(wrong,))
    assert state.fill(LOG[6])
    assert (state.base, state.lacks) == (7, (6, LOG[5].header_crc))
    assert not state.wants(wrong)
    assert filled_in(state) == [6]
    assert state.crc_at(6) == LOG[5].header_crc


def test_frame_that_supersedes_a_corrupted_frame_is_not_marked_corrupted() -> None:
    state = damaged(bad=(3, 12))
    state.obey(Fence(2, "v", ""))
    state.take(header(12, 2, LOG[10], 11))
    assert filled_in(state) == [3]


def test_corrupted_frame_is_forgotten_when_a_join_drops_it() -> None:
    state = damaged(bad=(12,))
    state.obey(Fence(2, "v", ""))
    state.join(1, 12, 99, [])
    state.join(2, 11, LOG[9].header_crc, [])
    assert filled_in(state) == []


# ---------------------------------------------------------------------- superseding frames


@pytest.mark.guarantee("G2")
def test_a_later_writer_may_replace_a_frame_with_one_from_an_older_epoch() -> None:
    # Epoch 3 wrote its frame 6 only to this store. Epoch 4 took over from a store that still had frame 6 of epoch 2.
    old = header(6, 2, LOG[4], 4)
    state = holding(*LOG[:5], header(6, 3, LOG[4], 5), fence=Fence(3, "w3", ""))
    assert state.problem(old) == "frame 6 supersedes one of the same writer"
    state.obey(Fence(4, "w4", ""))
    state.take(old)
    assert state.crc_at(6) == old.header_crc
    with pytest.raises(InvariantBroken, match="supersedes one of the same writer"):
        state.take(header(6, 3, LOG[4], 5))


@pytest.mark.guarantee("G2")
def test_nothing_supersedes_a_committed_frame() -> None:
    state = holding(*LOG[:5])
    state.obey(Fence(2, "v", ""))
    with pytest.raises(InvariantBroken, match="would replace a committed one"):
        state.take(header(4, 2, LOG[2], 3))


def test_frame_never_supersedes_another_of_the_same_epoch() -> None:
    state = holding(*LOG[:5])
    state.obey(Fence(2, "v", ""))
    with pytest.raises(InvariantBroken, match="supersedes another one of that epoch"):
        state.take(header(5, 1, LOG[3], 3, b"another"))


def test_store_accepts_a_frame_below_its_commit_index_after_a_join_truncates_the_log() -> None:
    state = holding(*LOG[:10])
    state.obey(Fence(2, "v", ""))
    state.join(1, 15, LOG[13].header_crc, [])
    state.join(2, 6, 99, [])
    assert (state.base, state.last_index, state.committed_upto) == (6, 5, 9)
    state.take(header(6, 2, 99, 5))
    assert state.answer().tail[-1].frame_index == 6, "the last frame is reported even below committed_upto"


# ---------------------------------------------------------------------- uncertainty after damage


def test_store_with_a_damaged_log_end_reports_possible_data_loss_until_it_rejoins() -> None:
    state = holding(*LOG[:5])
    state.doubt()
    state.obey(Fence(9, "v", ""))
    state.take(header(6, 9, LOG[4], 5))
    assert not state.answer().certain, "a new frame proves nothing about the lost frames"
    state.join(1, 7, state.crc_before(7), [])
    assert state.answer().certain
