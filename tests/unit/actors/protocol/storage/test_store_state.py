"""Which requests a store accepts, rule by rule."""

from typing import Any
from unittest.mock import ANY

import pytest

from trilogue import wire
from trilogue.actors.protocol.errors import ProtocolError
from trilogue.actors.protocol.format.frames import decode_frame, encode_frame
from trilogue.actors.protocol.format.records import pack_records
from trilogue.actors.protocol.format.refusals import Code
from trilogue.actors.protocol.invariants import InvariantBroken
from trilogue.actors.protocol.limits import DEFAULT_LIMITS
from trilogue.actors.protocol.storage.partition_state import Fence
from trilogue.actors.protocol.storage.store_state import RespondEffect, StoreState, WriteFence, WriteFill, WriteFrame, WriteJoin
from trilogue.wire import FenceResponse, StoreView, TailEntry

pytestmark = pytest.mark.quick

LOG_ID, PARTITION = 7, 3


def frame(
    index: int, epoch: int, before: bytes | None = None, committed_upto: int = 0, body: bytes = b"", **other: Any
) -> bytes:
    """Return a frame that chains to `before`."""
    prev_crc = int.from_bytes(before[60:64], "little") if before is not None else 0
    fields = {"log_id": LOG_ID, "partition": PARTITION, "prev_crc": prev_crc, "count": 0, **other}
    payload = pack_records([]) + body
    return encode_frame(epoch=epoch, index=index, committed_upto=committed_upto, payload=payload, **fields)[0]


def crc(data: bytes) -> int:
    return int.from_bytes(data[60:64], "little")


F1 = frame(1, 1)
F2 = frame(2, 1, F1, 1)
F3 = frame(3, 1, F2, 1)


class Book:
    """Drives a store's state machine and returns its effects."""

    def __init__(self) -> None:
        self.state = StoreState(LOG_ID, DEFAULT_LIMITS)

    def fence(self, epoch: int, writer: str = "w", partition: int = PARTITION) -> list[Any]:
        return self.state.handle(wire.Fence(partition, epoch, writer, "host:1", id=9))

    def append(self, *frames: bytes, epoch: int = 1, writer: str = "w", partition: int = PARTITION) -> list[Any]:
        return self.state.handle(wire.Append(partition, epoch, writer, list(frames)))

    def answer(self, epoch: int, writer: str = "w") -> FenceResponse:
        tell = self.fence(epoch, writer)[-1]
        assert tell.message == wire.Reply(9, 0, ANY), tell
        return tell.message.value

    def join(
        self, number: int, first: int, prev_crc: int, *kept: tuple[int, int], epoch: int = 1, writer: str = "w"
    ) -> list[Any]:
        asked = wire.Join(PARTITION, epoch, writer, "host:1", number, first, prev_crc, list(kept), id=9)
        return self.state.handle(asked)

    def fill(self, *frames: bytes, epoch: int = 1, writer: str = "w") -> list[Any]:
        return self.state.handle(wire.Fill(PARTITION, epoch, writer, list(frames), id=9))


@pytest.fixture
def store() -> Book:
    book = Book()
    book.fence(1)
    return book


def refusal(effects: list[Any]) -> Code:
    assert [type(effect) for effect in effects] == [RespondEffect]
    message = effects[0].message
    return Code(message.code)


# ---------------------------------------------------------------------- fences


def test_fence_response_waits_until_the_fence_is_synced() -> None:
    write, tell = Book().fence(1)
    assert write == WriteFence(PARTITION, Fence(1, "w", "host:1"))
    assert tell == RespondEffect(wire.Reply(9, 0, (0, True, 1, [])), after_sync=True)


@pytest.mark.guarantee("G9")
def test_fence_of_another_writer_is_refused_unless_its_epoch_is_higher() -> None:
    store = Book()
    store.fence(5, "first")
    assert refusal(store.fence(4, "second")) == Code.DEPOSED
    assert refusal(store.fence(5, "second")) == Code.DEPOSED
    assert isinstance(store.fence(6, "second")[0], WriteFence)
    assert refusal(store.fence(5, "first")) == Code.DEPOSED


def test_repeated_identical_fence_is_accepted_and_written_again() -> None:
    store = Book()
    store.fence(5, "first")
    write, tell = store.fence(5, "first")
    assert write == WriteFence(PARTITION, Fence(5, "first", "host:1"))
    assert tell.after_sync


def test_refused_fence_changes_nothing(store: Book) -> None:
    store.append(F1)
    assert refusal(store.fence(1, "other")) == Code.DEPOSED
    assert [type(effect) for effect in store.append(F2)] == [WriteFrame, RespondEffect]


def test_another_writer_can_fence_a_store_only_with_a_higher_epoch_than_that_of_its_frames() -> None:
    store = Book()
    store.fence(5)
    store.append(frame(1, 5), epoch=5)
    again = StoreState(LOG_ID, DEFAULT_LIMITS)
    again.replay_frame(decode_frame(frame(1, 5), 1000))
    assert again.view(PARTITION) == StoreView(5, 1)
    effects = again.handle(wire.Fence(PARTITION, 5, "other", "", id=9))
    assert refusal(list(effects)) == Code.DEPOSED


def test_fence_response_lists_the_last_committed_frame_and_all_later_frames(store: Book) -> None:
    store.append(F1, F2, F3)
    assert store.answer(2) == FenceResponse(
        1, True, 1, [TailEntry(1, 1, crc(F1)), TailEntry(2, 1, crc(F2)), TailEntry(3, 1, crc(F3))]
    )
    store.append(frame(4, 2, F3, 3), epoch=2)
    assert [entry.frame_index for entry in store.answer(3).tail] == [3, 4]


def test_partitions_do_not_share_a_fence(store: Book) -> None:
    assert isinstance(store.fence(1, "other", partition=4)[0], WriteFence)
    assert dict(store.state.fences()) == {PARTITION: Fence(1, "w", "host:1"), 4: Fence(1, "other", "host:1")}


# ---------------------------------------------------------------------- appends


@pytest.mark.guarantee("G1")
def test_append_confirmation_waits_until_the_frame_is_synced(store: Book) -> None:
    assert store.append(F1, F2) == [
        WriteFrame(PARTITION, 1, F1),
        WriteFrame(PARTITION, 2, F2),
        RespondEffect(wire.Stored(PARTITION, 1, 2, crc(F2)), after_sync=True),
    ]


@pytest.mark.parametrize(("epoch", "writer"), [(1, "other"), (2, "w"), (0, ""), (0, "w")])
@pytest.mark.guarantee("G9")
def test_store_accepts_appends_only_from_the_writer_that_fenced_it(store: Book, epoch: int, writer: str) -> None:
    assert refusal(store.append(frame(1, 0), epoch=epoch, writer=writer)) == Code.DEPOSED
    assert store.state.view(PARTITION).last_index == 0


@pytest.mark.guarantee("G9")
def test_deposed_writer_is_refused_immediately(store: Book) -> None:
    store.append(F1)
    store.fence(2, "next")
    tell = store.append(F2)[0]
    assert (refusal([tell]), tell.after_sync) == (Code.DEPOSED, False)
    assert "epoch 2 does" in tell.message.text


def test_unfenced_store_refuses_every_append() -> None:
    assert refusal(Book().append(frame(1, 0), epoch=0, writer="")) == Code.DEPOSED


def test_repeated_frame_is_confirmed_without_being_written_again(store: Book) -> None:
    store.append(F1, F2)
    assert store.append(F1) == [RespondEffect(wire.Stored(PARTITION, 1, 1, crc(F1)), after_sync=True)]
    assert store.append(F2, F3)[0] == WriteFrame(PARTITION, 3, F3)


@pytest.mark.parametrize("frames", [[F2], [F3], [frame(1, 1), F3], [frame(2, 1, F3)]])
def test_frame_that_does_not_chain_is_refused_and_not_stored(store: Book, frames: list[bytes]) -> None:
    tell = store.append(*frames)[-1]
    assert tell.message == wire.NotStored(PARTITION, 1, Code.NOT_CHAINED, ANY)
    assert not tell.after_sync
    assert store.state.view(PARTITION).last_index <= 1


def test_frame_that_breaks_the_crc_chain_cannot_replace_a_stored_frame(store: Book) -> None:
    store.append(F1, F2)
    store.fence(2)
    assert refusal(store.append(frame(2, 2, F2), epoch=2)) == Code.NOT_CHAINED


def test_frame_of_a_later_epoch_supersedes_all_frames_from_its_index_onward(store: Book) -> None:
    store.append(F1, F2, F3)
    store.fence(2)
    other = frame(2, 2, F1)
    assert store.append(other, epoch=2)[0] == WriteFrame(PARTITION, 2, other)
    assert store.state.view(PARTITION) == StoreView(2, 2)
    assert store.answer(3).tail == [TailEntry(1, 1, crc(F1)), TailEntry(2, 2, crc(other))]


def test_two_frames_of_one_epoch_at_one_index_break_an_invariant(store: Book) -> None:
    store.append(F1)
    with pytest.raises(InvariantBroken, match="frame 1 of epoch 1 supersedes another one"):
        store.append(frame(1, 1, body=b"other"))


@pytest.mark.guarantee("G2")
def test_committed_frame_is_never_replaced(store: Book) -> None:
    store.append(F1, F2)
    store.fence(2)
    with pytest.raises(InvariantBroken, match="replace a committed one"):
        store.append(frame(1, 2), epoch=2)


def test_epoch_of_frames_never_decreases(store: Book) -> None:
    store.fence(5)
    first = frame(1, 5)
    store.append(first, epoch=5)
    with pytest.raises(InvariantBroken, match="epoch goes back"):
        store.append(frame(2, 4, first), epoch=5)


def test_frames_of_earlier_epochs_are_accepted_from_a_later_writer(store: Book) -> None:
    store.fence(9, "later")
    effects = store.append(F1, F2, epoch=9, writer="later")
    assert [type(effect) for effect in effects] == [WriteFrame, WriteFrame, RespondEffect]
    assert effects[-1].message == wire.Stored(PARTITION, 9, 2, crc(F2))


# ---------------------------------------------------------------------- malformed frames


@pytest.mark.parametrize(
    "bad",
    [
        b"",
        F2[:-1],
        F2 + bytes(8),
        F2[:70] + b"\xff" + F2[71:],
        frame(2, 1, F1, log_id=8),
        frame(2, 1, F1, partition=4),
        frame(2, 1, F1, flags=1),
        frame(2, 2, F1),
        frame(2, 1, F1, committed_upto=2),
        frame(0, 1),
    ],
    ids=["empty", "cut", "longer", "payload", "log", "partition", "flags", "later epoch", "vouches for itself", "index 0"],
)
def test_malformed_frame_raises_and_changes_nothing(store: Book, bad: bytes) -> None:
    store.append(F1)
    before = store.answer(1)
    with pytest.raises(ProtocolError):
        store.append(F2, bad)
    assert store.answer(1) == before
    assert store.append(F2)[0] == WriteFrame(PARTITION, 2, F2)


# ---------------------------------------------------------------------- replay and uncertainty


def replayed(*entries: bytes | Fence | None) -> Book:
    """Rebuild a store from journal entries. None marks a damaged tail."""
    book = Book()
    for entry in entries:
        if entry is None:
            book.state.replay_incarnation()
        elif isinstance(entry, Fence):
            book.state.replay_fence(PARTITION, entry)
        else:
            book.state.replay_frame(decode_frame(entry, 10_000))
    return book


def test_store_rebuilt_from_its_journal_has_the_same_frames_and_fences() -> None:
    store = replayed(Fence(1, "w", "a"), F1, F2, Fence(4, "x", "b"))
    assert refusal(store.append(F3)) == Code.DEPOSED
    assert refusal(store.fence(4, "w")) == Code.DEPOSED
    assert store.answer(4, "x") == FenceResponse(1, True, 1, [TailEntry(1, 1, crc(F1)), TailEntry(2, 1, crc(F2))])


def test_store_with_a_damaged_log_end_reports_possible_data_loss_until_it_rejoins() -> None:
    store = replayed(Fence(2, "w", ""), F1, F2, None)
    assert not store.answer(3).certain
    store.append(F3, frame(4, 3, F3), epoch=3)
    assert not store.answer(3).certain, "new frames prove nothing about the lost frames"
    effects = store.join(1, 5, crc(frame(4, 3, F3)), epoch=3)
    assert effects[1].message.value[1] is True
    assert store.answer(4).certain


def test_store_reports_possible_data_loss_for_a_partition_that_it_lost_entirely() -> None:
    store = replayed(None)
    assert not store.answer(1).certain
    store.join(1, 1, 0)
    assert store.answer(1).certain


def test_replaying_the_journal_drops_the_frames_that_a_later_epoch_superseded() -> None:
    other = frame(2, 2, F1)
    store = replayed(F1, F2, F3, Fence(2, "v", ""), other)
    assert store.state.view(PARTITION) == StoreView(2, 2)


def test_decreasing_fences_in_the_journal_break_an_invariant() -> None:
    with pytest.raises(InvariantBroken, match="goes back"):
        replayed(Fence(2, "w", ""), Fence(1, "v", ""))


# ---------------------------------------------------------------------- joins and backfills


@pytest.mark.guarantee("G9")
def test_join_response_waits_until_the_join_record_is_synced() -> None:
    store = Book()
    write, tell = store.join(1, 50, 7, (3, 4), epoch=2)
    fence = Fence(2, "w", "host:1")
    assert write == WriteJoin(PARTITION, fence, 1, 50, 7, [(3, 4)], kept=[], base=50)
    assert tell == RespondEffect(wire.Reply(9, 0, (0, True, 50, [TailEntry(49, 0, 7)])), after_sync=True)
    assert refusal(store.fence(2, "another")) == Code.DEPOSED
    assert refusal(store.append(frame(1, 1), epoch=1)) == Code.DEPOSED


@pytest.mark.guarantee("G9")
def test_join_of_a_deposed_writer_is_refused_and_changes_nothing(store: Book) -> None:
    store.append(F1, F2)
    store.fence(5, "later")
    assert refusal(store.join(1, 50, 7, epoch=4)) == Code.DEPOSED
    assert refusal(store.join(1, 50, 7, epoch=5, writer="another")) == Code.DEPOSED
    assert store.answer(5, "later").base == 1


def test_repeated_join_gets_a_response_and_truncates_nothing(store: Book) -> None:
    """A stale join is refused."""
    store.append(F1, F2)
    store.join(2, 3, crc(F2))
    store.append(F3)
    (tell,) = [effect for effect in store.join(2, 3, 99) if isinstance(effect, RespondEffect)]
    assert (tell.message.code, tell.after_sync) == (0, True)
    assert refusal(store.join(1, 50, 7)) == Code.NOT_CHAINED
    assert store.answer(1).tail[-1].frame_index == 3, "nothing was truncated"


def lacks(base: int, index: int = 0, wanted: int = 0) -> RespondEffect:
    """Return the expected response to FILL: the chain's base, and the index and CRC of the next missing frame."""
    return RespondEffect(wire.Reply(9, 0, [base, index, wanted]), after_sync=True)


@pytest.mark.guarantee("G2")
def test_joined_store_accepts_both_new_and_backfilled_frames() -> None:
    store = Book()
    store.join(1, 3, crc(F2), epoch=2)
    assert refusal(store.append(F1, epoch=2)) == Code.NOT_CHAINED
    assert store.append(F3, epoch=2)[0] == WriteFrame(PARTITION, 3, F3)
    assert store.fill(F3, F1, epoch=2) == [lacks(3, 2, crc(F2))], "the frame must be directly below the base"
    assert store.fill(frame(2, 1, F1, 0, b"superseded"), epoch=2) == [lacks(3, 2, crc(F2))], "the frame must chain to the base"
    assert store.fill(F1, F2, epoch=2) == [
        WriteFill(PARTITION, 2, F2, base=2),
        WriteFill(PARTITION, 1, F1, base=1),
        lacks(1),
    ]
    assert store.answer(3).base == 1


@pytest.mark.guarantee("G2")
def test_corrupted_frame_is_repaired_only_by_the_same_frame(store: Book) -> None:
    store.append(F1, F2, F3)
    store.state.partition(PARTITION).bad.add(2)
    for other in (F1, F3, frame(2, 1, F1, 0, b"another")):
        assert store.fill(other) == [lacks(1, 2, crc(F2))]
    assert store.fill(F2) == [WriteFill(PARTITION, 2, F2, base=1), lacks(1)]
    assert store.append(F3) == [RespondEffect(wire.Stored(PARTITION, 1, 3, crc(F3)), after_sync=True)], "no truncation"


@pytest.mark.guarantee("G9")
def test_only_the_writer_that_fenced_a_store_may_backfill_it() -> None:
    store = Book()
    store.join(1, 3, crc(F2), epoch=2)
    assert refusal(store.fill(F1, epoch=1)) == Code.DEPOSED
    assert refusal(store.fill(F1, epoch=2, writer="another")) == Code.DEPOSED


@pytest.mark.parametrize(
    "bad", [F2[:-1], frame(2, 1, F1, partition=4), frame(2, 3, F1)], ids=["cut", "partition", "later epoch"]
)
def test_malformed_backfill_frame_raises_and_changes_nothing(bad: bytes) -> None:
    store = Book()
    store.join(1, 3, crc(F2), epoch=2)
    with pytest.raises(ProtocolError):
        store.fill(F2, bad, epoch=2)
    assert store.fill(F2, epoch=2)[0] == WriteFill(PARTITION, 2, F2, base=2)
