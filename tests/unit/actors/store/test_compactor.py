"""Compaction frees the disk space of trimmed messages and removes nothing else."""

import errno
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from trilogue import wire
from trilogue.actors.journal import compaction
from trilogue.actors.journal.media import files
from trilogue.actors.journal.medium import JournalBroken
from trilogue.actors.protocol.format.blocks import blocks_of
from trilogue.actors.protocol.format.compacted_frame import encode_at_location, header_of, is_compacted, items_of
from trilogue.actors.protocol.format.records import FLOOR, GONE, KEYED, RUN, TRIM
from trilogue.actors.protocol.ids import STREAMED
from trilogue.actors.store import compactor as module
from trilogue.actors.store.reader import StoreReader
from trilogue.wire import Batch
from trimmed_store import ANN, BODY, FOR_EVER, SMALL, Store, filled, run, seqs


@pytest.fixture
def store(tmp_path: Path) -> Iterator[Store]:
    made = filled(tmp_path / "store")
    yield made
    made.journal.close()
    made.indexes.close()


def one_step(store: Store) -> bool:
    """Run the smallest step of compaction work, and return True if more work remains."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(module, "monotonic", iter([0.0, 1.0]).__next__)
        return store.compactor.work(1.0)


def damage(store: Store, index: int, at: int = 100) -> None:
    """Flip one bit of a frame on disk."""
    position = store.places.at(index)
    assert position is not None
    path = store.directory / f"journal-{position.segment:08d}.trl"
    data = bytearray(path.read_bytes())
    data[position.offset + at] ^= 1
    path.write_bytes(data)


def lies_bad(store: Store, index: int) -> None:
    """Damage a frame and report it to the store as bad."""
    damage(store, index)
    store.found_bad(0, index, "a test changed it")


@pytest.mark.parametrize("reason", ["time", "writes", "rest", "full"])
def test_a_busy_store_defers_a_compaction_but_not_for_long(tmp_path, monkeypatch, reason):
    store = filled(tmp_path, frames=60)
    store.compactor.is_busy = True
    store.append((FLOOR, 60, 6))
    store.thin()
    assert store.compactor.segments_compacted == 0
    match reason:
        case "time":
            monkeypatch.setattr(module, "monotonic", lambda now_s=module.monotonic: now_s() + 20)
        case "writes":
            for k in range(20):
                store.append(run("u", 4 * k + 1))
        case "rest":
            store.compactor.is_busy = False
        case "full":
            store.compactor.is_urgent = True
    store.thin()
    assert store.compactor.segments_compacted > 0
    store.close()


def test_trimming_a_session_frees_its_disk_space_without_affecting_other_sessions(store: Store) -> None:
    before, other = store.disk_bytes(), store.runs("t", 0)
    store.append((TRIM, "s", 301, 9))
    store.thin()
    assert store.compactor.segments_compacted >= 2
    assert store.disk_bytes() < before - 250_000
    assert store.runs("t", 0) == other
    assert store.runs("s", 0) == 301
    assert store.runs("s", 299) == 301
    assert seqs(store.runs("s", 300)) == [*range(301, 401)]


def test_low_watermark_frees_the_disk_space_of_all_frames_below_it(store: Store) -> None:
    before = store.disk_bytes()
    store.append((FLOOR, 150, 9))
    store.thin()
    assert store.disk_bytes() < before - 450_000
    for session in "st":
        assert store.runs(session, 0) == 301
        assert seqs(store.runs(session, 300)) == [*range(301, 401)]


def test_a_fully_trimmed_session_continues_after_its_last_seq(store: Store) -> None:
    store.append((FLOOR, 200, 9))
    store.thin()
    assert store.runs("s", 0) == 401
    store.append(run("s", 401))
    store.catch_up()
    assert store.runs("s", 0) == 401
    assert seqs(store.runs("s", 400)) == [401, 402, 403, 404]


def test_retry_of_a_trimmed_message_gets_the_original_seq(store: Store) -> None:
    store.append((TRIM, "s", 401, 9))
    store.thin()
    assert is_compacted(store.frame(1))
    assert store.originals("s", 1, 400) == {n: n for n in range(1, 401)}


@pytest.mark.parametrize("summaries", [True, False])
def test_a_journal_with_compacted_frames_reopens_in_the_same_state(store: Store, summaries: bool) -> None:
    store.append((TRIM, "s", 301, 9))
    store.append((FLOOR, 100, 9))
    store.thin()
    state, places = store.held.state.partition(0), [store.places.at(index) for index in range(1, store.places.last_index + 1)]
    again = store.reopen(summaries=summaries)
    reopened = again.held.state.partition(0)
    assert (reopened.last_index, reopened.last_crc, reopened.committed_upto) == (
        state.last_index, state.last_crc, state.committed_upto,
    )  # fmt: skip
    assert [reopened.crc_at(index) for index in range(1, 201)] == [state.crc_at(index) for index in range(1, 201)]
    assert [again.places.at(index) for index in range(1, again.places.last_index + 1)] == places
    assert again.runs("s", 0) == 301
    again.journal.close()


def test_an_index_rebuilt_from_compacted_frames_gives_the_same_results(store: Store, tmp_path: Path) -> None:
    store.append((TRIM, "s", 301, 9))
    store.append((FLOOR, 40, 9))
    store.thin()
    was = [store.runs(session, after) for session in "st" for after in (0, 100, 300, 399)]
    numbers = [store.originals(session, 1, 400) for session in "st"]
    store.indexes.discard("as a test wants it")
    store.compactor.reset()
    store.catch_up()
    assert [store.runs(session, after) for session in "st" for after in (0, 100, 300, 399)] == was
    assert [store.originals(session, 1, 400) for session in "st"] == numbers


def test_space_of_messages_trimmed_before_a_restart_is_freed_after_the_restart(store: Store) -> None:
    store.append((TRIM, "s", 401, 9))
    store.catch_up()
    store.indexes.tidy(FOR_EVER, rest=True)  # Flush the trim to the on-disk index.
    before = store.disk_bytes()
    again = store.reopen()
    again.thin()
    assert again.disk_bytes() < before - 300_000
    again.journal.close()


@pytest.fixture
def rewritten(monkeypatch: pytest.MonkeyPatch) -> list[int]:
    """Record the segments whose rewrite starts from now on, whether or not it completes."""
    numbers, write = list[int](), compaction.Compaction.write

    def noted(self: compaction.Compaction) -> Iterator[None]:
        numbers.append(self.number)
        return write(self)

    monkeypatch.setattr(compaction.Compaction, "write", noted)
    return numbers


def small_messages(directory: Path) -> Store:
    """Return a store whose frames shrink little when compacted: 4,000 messages in "s" and 1,000 in "t"."""
    store = Store(directory)
    for k in range(4000):
        store.append((RUN, "s", ANN, k + 1, k + 1, 5, [1], [BODY[:120]]))
    for k in range(1000):
        store.append((RUN, "t", ANN, k + 1, k + 1, 5, [1], [BODY[:120]]))
    return store


@pytest.mark.part("core")
@pytest.mark.parametrize("in_disk_index", [False, True])
@pytest.mark.parametrize("record", [(FLOOR, 4000, 9), (TRIM, "s", 4001, 9)])
def test_a_restart_does_not_rewrite_compacted_segments(
    tmp_path: Path, rewritten: list[int], record: Any, in_disk_index: bool
) -> None:
    """Regression: each restart rewrote all compacted segments, only to find that nothing could be freed."""
    store = small_messages(tmp_path / "store")
    store.append(record)
    store.thin()
    assert len(rewritten) >= 4
    if in_disk_index:
        store.write_index()
        store.thin()
    rewritten.clear()
    again = store.reopen()
    again.thin()
    assert rewritten == []
    again.append((TRIM, "s", 4001, 9) if record[0] == FLOOR else (FLOOR, 5, 9))
    again.append((TRIM, "t", 100, 9))
    again.thin()
    assert rewritten == [], "what is new is too little"
    again.journal.close()


@pytest.mark.part("core")
def test_a_small_trim_after_a_restart_does_not_compact_a_segment_again(tmp_path: Path, rewritten: list[int]) -> None:
    store = small_messages(tmp_path / "store")
    store.catch_up()
    store.write_index()  # The index holds the sizes from before compaction.
    store.append((TRIM, "s", 3500, 9))
    store.thin()
    rewritten.clear()
    again = store.reopen()
    again.append((TRIM, "s", 3600, 9))
    again.thin()
    assert rewritten == []
    again.journal.close()


def test_failed_compaction_is_retried_after_a_restart(store: Store, monkeypatch: pytest.MonkeyPatch) -> None:
    store.append((TRIM, "s", 401, 9))
    before = store.disk_bytes()
    with monkeypatch.context() as full:
        full.setattr(files.os, "rename", _full)
        store.thin()
    assert store.disk_bytes() == before
    again = store.reopen()
    again.thin()
    assert again.disk_bytes() < before - 300_000
    again.journal.close()


def test_saved_counts_of_trimmed_data_are_discarded_if_they_are_older_than_the_index(store: Store) -> None:
    """After a crash between the two writes, the trims in the newest index segment would otherwise never be counted."""
    store.thin()
    store.append((TRIM, "s", 401, 9))
    store.catch_up()
    store.write_index()
    assert store.indexes.counted()[0] == {}
    before = store.disk_bytes()
    again = store.reopen()
    again.thin()
    assert again.disk_bytes() < before - 300_000
    again.journal.close()


def _full(*_: Path) -> None:
    raise OSError(errno.ENOSPC, "the disk is full")


def test_space_is_freed_without_a_restart_even_if_the_trim_reaches_the_index_file_before_it_is_counted(store: Store) -> None:
    store.thin()
    before = store.disk_bytes()
    store.append((TRIM, "s", 401, 9))
    store.catch_up()
    store.write_index()
    store.thin()
    assert store.disk_bytes() < before - 300_000


@pytest.mark.part("core")
def test_trimmed_data_is_counted_correctly_if_index_segments_merge_during_the_count(tmp_path: Path) -> None:
    """Regression: counting continued in deleted index segments, which caused the whole index to be discarded."""
    store = Store(tmp_path / "store")
    for segment in range(SMALL.index_merge_segments_max):
        for k in range(300):
            store.append(run("s", 300 * segment + k + 1, count=1))
        if segment == SMALL.index_merge_segments_max - 1:
            store.append((TRIM, "s", 300 * segment + 301, 9))
            store.catch_up()
            assert store.compactor.reclaimable.count_step()
        store.catch_up()
        store.write_index()
    store.indexes.tidy(FOR_EVER, rest=False)
    assert len(store.indexes.disk_index.segments) == 1
    store.thin()
    assert store.disk_bytes() < 1_000_000
    assert store.indexes.rebuilds == 0
    store.journal.close()


def test_discarding_an_index_cancels_the_job_that_uses_it(store: Store) -> None:
    """Regression: the job queried the closed index, which caused the new index to be discarded too."""
    store.append((TRIM, "s", 401, 9))
    store.catch_up()
    while not list(store.directory.glob("*.trl.tmp")):
        assert one_step(store)
    store.indexes.discard("as a test wants it")
    store.compactor.reset()
    assert not list(store.directory.glob("*.trl.tmp"))
    store.thin()
    assert store.compactor.segments_compacted >= 2
    assert store.originals("s", 1, 400) == {n: n for n in range(1, 401)}


def test_a_further_trim_shrinks_compacted_frames_again(store: Store) -> None:
    store.append((TRIM, "s", 401, 9))
    store.thin()
    once = store.disk_bytes()
    store.append((FLOOR, 200, 9))
    store.thin()
    assert store.disk_bytes() < once - 250_000
    assert store.runs("t", 0) == 401
    assert store.originals("t", 1, 400) == {n: n for n in range(1, 401)}


def test_unexpired_idempotency_keys_outlive_their_messages(tmp_path: Path) -> None:
    store = Store(tmp_path / "store")
    for n in range(1, 201):
        store.append((KEYED, "s", ANN, n, n, 5, [1], [BODY * 3], [f"order-{n}"]))
    _, _, [known], _ = store.indexes.of(0).states([("s", [], ["order-7", "order-8"])], 64, 1 << 20)
    store.append((FLOOR, 150, 9))
    store.thin()
    assert store.compactor.segments_compacted
    store.indexes.discard("as a test wants it")
    store.catch_up()
    assert known[3] == {}  # The index was still empty when `known` was read.
    _, _, [(_, _, _, found, *_)], _ = store.indexes.of(0).states([("s", [], ["order-7", "order-190"])], 64, 1 << 20)
    assert {key: one[0] for key, one in found.items()} == {"order-7": 7, "order-190": 190}
    store.journal.close()


@pytest.mark.parametrize("given", ["whole", "as a peer has it"])
@pytest.mark.guarantee("G2")
def test_a_corrupted_frame_is_backfilled_and_its_segment_is_repaired(store: Store, given: str) -> None:
    """A compacted frame embeds its location, so one from another store must not be written unchanged."""
    whole = store.frame(1)
    store.append((TRIM, "s", 401, 9))
    store.thin()
    frame = whole if given == "whole" else encode_at_location(store.frame(1), 9, 12_344)
    lies_bad(store, 1)
    assert store.fill(frame) == [1, 0, 0]
    store.thin()
    again = store.reopen(summaries=False)
    assert (again.journal.damage, again.journal.incarnation) == ([], 1)
    assert again.originals("s", 1, 4) == {1: 1, 2: 2, 3: 3, 4: 4}
    again.journal.close()


@pytest.mark.guarantee("G2")
def test_a_damaged_segment_is_compacted_only_after_the_backfill_is_complete(store: Store) -> None:
    """Until then, the segment's remaining data may be the only copy."""
    lost = {index: store.frame(index) for index in (3, 4, 90)}
    for index in lost:
        damage(store, index, at=20)
    again = store.reopen()
    assert len(again.journal.damage) == 2
    lacked = again.held.state.lacks(0)
    for index in (90, 4, 3):
        again.thin()
        assert again.compactor.segments_compacted == 0
        assert lacked[1] == index
        lacked = again.fill(lost[index])
    again.thin()
    assert again.compactor.segments_compacted == 2
    last = again.reopen(summaries=False)
    assert (last.journal.damage, last.journal.incarnation) == ([], 2)
    assert seqs(last.runs("s", 0)) == seqs(last.runs("t", 0)) == [*range(1, 401)]
    last.journal.close()


@pytest.mark.parametrize("left", [0, 4096])
@pytest.mark.guarantee("G2")
def test_a_completely_lost_segment_is_recreated(store: Store, left: int) -> None:
    """Regression: the store crashed in a loop."""
    frames = {index: store.frame(index) for index in range(1, 201)}
    (store.directory / "journal-00000002.trl").write_bytes(bytes(left))
    again = store.reopen()
    lacked = again.held.state.lacks(0)
    while lacked[1]:
        lacked = again.fill(frames[lacked[1]])
    again.thin()
    last = again.reopen(summaries=False)
    assert (last.journal.damage, last.held.is_whole(0)) == ([], True)
    last.journal.close()


def test_a_segment_that_is_readable_again_after_a_read_error_is_not_rewritten(store: Store) -> None:
    store.found_bad(0, 3, "the disk did not answer")
    assert store.fill(store.frame(3)) == [1, 0, 0]
    assert not all(one_step(store) for _ in range(1000)), "it never finishes"
    assert store.compactor.segments_compacted == 0


@pytest.mark.guarantee("G2")
def test_a_frame_backfilled_during_compaction_of_its_segment_keeps_its_new_position(store: Store) -> None:
    whole = store.frame(30)
    store.append((FLOOR, 150, 9))
    store.catch_up()
    while not list(store.directory.glob("*.trl.tmp")):
        assert one_step(store)
    store.found_bad(0, 30, "marked by the test")
    assert store.fill(whole) == [1, 0, 0]
    place = store.places.at(30)
    store.thin()
    assert store.places.at(30) == place
    again = store.reopen(summaries=False)
    assert [header_of(again.frame(k), SMALL.frame_bytes_max).index for k in range(1, 202)] == [*range(1, 202)]
    again.journal.close()


def test_a_frame_not_known_to_be_committed_is_not_compacted(store: Store) -> None:
    """The index may be ahead of the store's commit index, and the next writer needs such a frame intact to replicate it."""
    store.append((TRIM, "s", 401, 9))
    store.catch_up()
    store.held.state.partition(0).committed_upto = 20
    store.thin()
    assert store.compactor.segments_compacted
    assert {index for index in range(1, 200) if is_compacted(store.frame(index))} <= {*range(1, 21)}


def test_compaction_preserves_the_remaining_runs(tmp_path: Path) -> None:
    store = Store(tmp_path / "store")
    for k in range(100):
        store.append(run("s", 4 * k + 1), run("t", 4 * k + 1))
    store.append((TRIM, "s", 401, 9))
    [(trimmed, _, _), (kept, _, kept_bytes)] = items_of(store.frame(1))
    store.thin()
    assert [item for item, _, _ in items_of(store.frame(1))] == [[GONE, *trimmed[1:6], 4, []], kept]
    assert len(store.frame(1)) < 2 * 64 + kept_bytes + 100
    store.journal.close()


@pytest.mark.parametrize("trimmed", [range(300), range(0, 300, 2)], ids=["all", "every other"])
def test_trimmed_rows_of_a_block_leave_the_disk_however_small_they_are(tmp_path: Path, trimmed: range) -> None:
    store, names = Store(tmp_path / "store"), [f"s{k}" for k in range(300)]
    for seq in range(1, 31):
        bodies = [b"secret-%02d" % seq * 3 if k in trimmed else b"%d" % seq for k in range(300)]
        store.append(*blocks_of(Batch(names, "ann", f"/{STREAMED:0<32}", 300 * seq, [seq] * 300, 5, 7, bodies)))
    whole_bytes = len(store.frame(1))
    store.append(*((TRIM, names[k], 31, 9) for k in trimmed))
    store.thin()
    assert b"secret" not in store.frame(1)
    assert len(store.frame(1)) < whole_bytes - 20 * len(trimmed)
    for _ in range(2):
        assert store.runs("s0", 0) == 31
        assert 1 in trimmed or [one.bodies for one in store.runs("s1", 0)] == [[b"%d" % seq] for seq in range(1, 31)]
        [original] = store.indexes.of(0).recall("s2", f"ann/{STREAMED:0<32}", 602, 602, store.read)
        assert original.first_seq == 2
        store.indexes.discard("to see what the journal has")
        store.catch_up()
    store.journal.close()


def test_idle_partition_does_not_keep_writing_low_watermark_records(store: Store) -> None:
    """Regression: a low watermark is itself a frame that expires, so an idle partition wrote one every ten seconds."""
    reader = StoreReader(store.journal, store.held, store.indexes, lambda *_: None, SMALL)

    def old(before_us: int, keep_bytes: int = 1 << 40) -> int:
        found = reader.reading(wire.Old(before_us, keep_bytes, []).at(0, store.places.last_index))()
        assert isinstance(found, int)
        return found

    last = store.places.last_index
    assert old(5) == 0
    assert old(6) == last
    store.append()
    assert old(6) == last
    store.append((FLOOR, last, 9))
    store.append()
    store.catch_up()
    assert old(1 << 60) == last
    assert old(0, 1) == last
    store.append(run("s", 401, at_us=20))
    assert old(20) == last
    assert old(21) == store.places.last_index


def test_a_failed_directory_sync_after_the_rename_stops_the_store(store: Store, monkeypatch: pytest.MonkeyPatch) -> None:
    """It is then unknown which file has the name. Continuing with the old positions could make every frame look damaged."""

    def broken(_: Path) -> None:
        raise OSError(errno.EIO, "the disk is broken")

    store.append((TRIM, "s", 401, 9))
    monkeypatch.setattr(files, "sync_path", broken)
    with pytest.raises(JournalBroken, match="the store exits"):
        store.thin()
