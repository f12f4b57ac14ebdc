"""After bit flips, truncation, lost segments or misdirected writes, a log opens with holes and reports them."""

import contextlib
import errno
import os
from collections import deque
from collections.abc import Callable
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from journal_backends import Files, number_of, segment_name
from journal_harness import LOG_ID, Store, fence, with_bytes
from sizes import examples
from trilogue.actors.journal import scan
from trilogue.actors.protocol.errors import Corrupt, DataError
from trilogue.actors.protocol.format.frames import encode_frame
from trilogue.actors.protocol.invariants import InvariantBroken
from trilogue.actors.protocol.storage.partition_state import PartitionState

ON_FILES = pytest.mark.parametrize("kind", ["files"], indirect=True)
FILE = segment_name(1)


def segments_of(files: Files) -> list[tuple[int, bytes]]:
    return [(number, data) for name, data in sorted(files.items()) if (number := number_of(name))]


def written(data: bytes) -> int:
    """Return the length of a segment's data, excluding the zeros."""
    return len(data.rstrip(b"\0"))


# ---------------------------------------------------------------------- damage at any offset of any log


@pytest.mark.sampled("core")
@pytest.mark.guarantee("G2")
def test_a_bit_flip_anywhere_leaves_a_hole_that_can_be_backfilled(log: Store) -> None:
    files = log.whole()
    for number, data in segments_of(files):
        for at in log.each(range(number % 3, min(len(data), written(data) + 80), 3)):
            log.open_damaged(with_bytes(files, at, bytes([data[at] ^ 1 << at % 8]), number))
            if at % 5 == 0:
                log.refill()
                log.compact_damaged()


@pytest.mark.sampled("core")
@pytest.mark.parametrize("rest", [b"", b"\0"], ids=["gone", "zeros"])
@pytest.mark.guarantee("G2")
def test_a_segment_truncated_anywhere_keeps_its_remaining_records(log: Store, rest: bytes) -> None:
    files = log.whole()
    for number, data in segments_of(files):
        for at in log.each(range(0, written(data), 7)):
            log.open_damaged({**files, segment_name(number): data[:at] + rest * (len(data) - at)})
            if at % 5 == 0 and number < len(segments_of(files)):
                log.refill()
                log.compact_damaged()


@pytest.mark.guarantee("G2")
def test_loss_of_any_segment_is_detected_including_the_last(log: Store) -> None:
    files = log.whole()
    for number in range(1, log.segments + 1 if log.segments > 1 else 1):
        log.open_damaged({name: data for name, data in files.items() if number_of(name) != number})
        assert log.opened.incarnation == 2 or log.incarnation == 2, "what all have joined since is just filled in"
        log.refill()
        log.compact_damaged()


@pytest.mark.sampled("core")
@pytest.mark.guarantee("G2")
def test_a_misdirected_write_over_another_record_is_detected(log: Store) -> None:
    files = log.whole()
    for segment, start, end in log.extents[:: min(log.place.step, 9)]:
        record = files[segment_name(segment)][start:end]
        for number, at, _ in log.extents[:: min(log.place.step, 5)]:
            if (number, at) != (segment, start):
                log.open_damaged(with_bytes(files, at, record, number), strays=True)
        number, _, at = log.extents[-1]
        log.open_damaged(with_bytes(files, at, record, number), strays=True)


@pytest.mark.sampled("core")
@pytest.mark.guarantee("G2")
def test_any_mix_of_damage_leaves_a_correct_log(log: Store) -> None:
    files = log.whole()
    whole = segments_of(files)
    places = st.tuples(st.sampled_from(range(len(whole))), st.integers(0, 2000))
    damages = st.lists(st.tuples(places, st.integers(1, 200), st.sampled_from(["flip", "zeros", "noise"])), max_size=5)

    @settings(max_examples=examples(100 // min(log.place.step, 20)), deadline=None)
    @given(damages)
    def check(mix: list[tuple[tuple[int, int], int, str]]) -> None:
        segments = {segment_name(number): bytearray(data) for number, data in whole}
        for (segment, at), size, kind in mix:
            data = segments[segment_name(whole[segment][0])]
            at %= written(data) or 1
            size = 1 if kind == "flip" else min(size, len(data) - at)
            data[at : at + size] = bytes(size) if kind == "zeros" else bytes(byte ^ 0x5A for byte in data[at : at + size])
        log.open_damaged({**files, **{name: bytes(data) for name, data in segments.items()}})
        log.refill()
        log.compact_damaged()

    check()


@pytest.mark.sampled("core")
@pytest.mark.guarantee("G2")
def test_summaries_of_intact_segments_stay_correct_next_to_a_damaged_segment(log: Store) -> None:
    log.open()
    for number in log.opened.closed_segments():
        with contextlib.suppress(Corrupt):
            deque(log.opened.summarise(number))
    files = log.place.snapshot()
    for number, data in segments_of(files):
        for at in log.each(range(5, written(data), 29)):
            damaged = with_bytes(files, at, b"??", number)
            damaged.pop(segment_name(number).replace(".trl", ".sum"), None)
            held = []
            for summaries in (False, True):
                log.restore(damaged)
                log.open(summaries=summaries)
                held.append((log.holdings(), log.opened.incarnation))
            assert held[0] == held[1]


@ON_FILES
@pytest.mark.parametrize("bad", [0, 4096, 8192])
@pytest.mark.guarantee("G2")
def test_an_unreadable_sector_is_a_hole_and_never_the_end_of_the_log(
    make_store: Callable[..., Store], monkeypatch: pytest.MonkeyPatch, bad: int
) -> None:
    store = make_store(file_bytes=3 * 4096)
    store.open()
    store.append(store.frame(body=bytes(3000)), store.frame(committed=1, body=bytes(6000)))
    store.append(store.frame(committed=2, body=b"in the last sector"))
    read = os.pread

    def pread(fd: int, size: int, offset: int) -> bytes:
        if offset < bad + 4096 and bad < offset + size:
            raise OSError(errno.EIO, os.strerror(errno.EIO))
        return read(fd, size, offset)

    monkeypatch.setattr(os, "pread", pread)
    there, incarnation = {0: ([3], 2), 4096: ([1, 3], 1), 8192: ([1], 2)}[bad]
    assert [key[2] for key in store.open() if key[0] == "frame"] == there
    assert store.opened.incarnation == incarnation, "of the second frame, the header is in the first sector"


@pytest.mark.part("core")
@pytest.mark.parametrize(
    "bug",
    [
        (scan, "check_payload", lambda header, data, offset: None),
        (scan.Scanner, "_was_on_disk", lambda self, file, unread: False),
        (scan.Scanner, "_lose", lambda self, *damage: self._allow_chain_break()),
        (PartitionState, "problem", lambda self, header: ""),
    ],
    ids=["believes any payload", "cuts what was committed", "says nothing", "follows no chain"],
)
@pytest.mark.parametrize("kind", ["memory"], indirect=True)
def test_checker_detects_a_journal_scan_that_breaks_the_recovery_rules(
    small: Store, monkeypatch: pytest.MonkeyPatch, bug: tuple[Any, str, Callable[..., object]]
) -> None:
    files = small.whole()
    monkeypatch.setattr(*bug)
    caught = 0
    for at in range(0, written(files[FILE]), 5):
        try:
            small.open_damaged(with_bytes(files, at, b"\xee"))
        except AssertionError, InvariantBroken, DataError:
            caught += 1
    assert caught


# ---------------------------------------------------------------------- identifying what was lost


@pytest.mark.guarantee("G2")
def test_only_damage_to_a_fence_a_join_record_or_an_uncommitted_frame_raises_the_incarnation(log: Store) -> None:
    files = log.whole()
    last, ends = log.segments, log.truth.partitions
    for (key, _), (number, start, _) in zip(log.book, log.extents, strict=True):
        if number < last:
            byte = files[segment_name(number)][start + 70]
            log.open_damaged(with_bytes(files, start + 70, bytes([byte ^ 1]), number))
            frame = ends[key[1]].held(key[2]) if key[0] == "frame" else None
            may_be_needed = frame is not None and frame.epoch == key[3] and key[2] > ends[key[1]].committed_upto
            raises = key[0] in ("fence", "join") or may_be_needed
            assert (log.opened.incarnation > log.incarnation) is (raises and log.incarnation == 1), key
            log.refill()
            log.compact_damaged()


@pytest.mark.parametrize("rest", ["gone", "zeros"])
def test_a_torn_write_is_truncated_and_earlier_records_are_kept(small: Store, rest: str) -> None:
    files = small.whole()
    whole = files[FILE]
    for at in small.each(range(small.book[-2].position.offset, small.extents[-1][2] + 1)):
        cut = whole[:at] if rest == "gone" else whole[:at] + bytes(len(whole) - at)
        kept = [key for key, (_, offset, size) in small.book if cut[offset : offset + size] == whole[offset : offset + size]]
        torn = cut[small.extents[len(kept) - 1][2] :].strip(b"\0")
        assert small.open_damaged({**files, FILE: cut}) == ([*kept, ("incarnation", 2)] if torn else kept)
        assert len(small.place.snapshot()[FILE]) == small.file_bytes, "the segment is preallocated again"


def test_a_store_resumes_appending_after_a_truncation(small: Store) -> None:
    files = small.whole()
    last = small.book.pop().position
    assert small.open_damaged(with_bytes(files, last.offset + 70, b"\xff")) == [*small.keys, ("incarnation", 2)]
    small.append(small.frame(0, epoch=2, index=5, committed=4, body=b"five, again"))
    assert [key for key in small.open() if key[0] != "incarnation"] == small.keys
    assert small.opened.incarnation == 2


def test_write_whose_beginning_never_reached_the_disk_is_truncated(store: Store) -> None:
    store.append(store.frame(body=b"one"))
    store.append(store.frame(committed=1, body=b"two"), store.frame(committed=1, body=b"three"), store.frame(1))
    _, offset, size = store.book[1].position
    replayed = store.open_damaged(with_bytes(store.whole(), offset, bytes(size)))
    assert replayed == [store.keys[0], ("incarnation", 2)]


@pytest.mark.guarantee("G2")
def test_a_superseded_frame_is_not_used_when_the_frame_that_replaced_it_is_damaged(store: Store) -> None:
    store.append(store.frame(body=b"one"), store.frame(committed=1, body=b"old"))
    store.append(fence(0, 2))
    store.append(store.frame(epoch=2, index=2, committed=1, body=b"new"))
    store.append(store.frame(epoch=2, committed=2, body=b"three"))
    files = store.whole()
    _, offset, size = store.book[3].position
    for damaged in (with_bytes(files, offset, bytes(size)), with_bytes(files, offset + 64, b"\xff")):
        store.open_damaged(damaged)
        assert store.held.state.partition(0).lacks == (2, store.chains[0][1])


def test_a_torn_first_write_after_a_takeover_is_truncated(store: Store) -> None:
    store.append(store.frame(body=b"one"), store.frame(committed=1, body=b"two"))
    store.append(fence(0, 2))
    store.append(store.frame(epoch=2, committed=2, body=b"three"), store.frame(epoch=2, committed=2, body=b"four"))
    replayed = store.open_damaged(with_bytes(store.whole(), store.book[3].position.offset + 64, b"\xff"))
    assert replayed == [*store.keys[:3], ("incarnation", 2)]


# ---------------------------------------------------------------------- bytes that look like a record


def test_frames_of_another_log_or_location_are_never_replayed(small: Store) -> None:
    files, end = small.whole(), small.extents[-1][2]
    for log_id, prev_crc in ((0x99, small.chains[0][-1]), (LOG_ID, 1)):
        stale, _ = encode_frame(
            log_id=log_id, partition=0, epoch=2, index=6, prev_crc=prev_crc, count=1, committed_upto=4, payload=b"\x90"
        )
        assert small.open_damaged(with_bytes(files, end, stale)) == [*small.keys, ("incarnation", 2)]


def claim(upto: int) -> bytes:
    """Return a frame of this log that was never appended and claims that partition 0 is committed up to `upto`."""
    data, _ = encode_frame(
        log_id=LOG_ID, partition=0, epoch=1, index=99, prev_crc=0, count=1, committed_upto=upto, payload=b"\x90"
    )
    return data


def test_a_message_body_that_looks_like_a_frame_is_not_taken_as_proof_of_a_commit(store: Store) -> None:
    store.append(store.frame(body=b"one"))
    store.append(
        store.frame(committed=1, body=b"12345" + claim(98) + b"tail"), store.frame(committed=1, body=b"12345" + claim(98))
    )
    files = store.whole()
    _, offset, size = store.book[1].position
    for damaged in (with_bytes(files, offset + size - 12, b"\xff"), with_bytes(files, offset, bytes(size))):
        assert store.open_damaged(damaged) == [store.keys[0], ("incarnation", 2)]


def test_read_error_of_a_damaged_frame_names_its_location(small: Store) -> None:
    position = small.book[2].position
    small.overwrite(1, position.offset + 65, b"\xff")
    with pytest.raises(Corrupt, match=rf"is damaged at byte {position.offset}: .*CRC"):
        small.opened.read(position)
