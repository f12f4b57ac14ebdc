"""A log with joins and backfilled frames is replayed as it was written."""

from collections.abc import Callable

import pytest

from journal_harness import LOG_ID, Store, fence, with_bytes
from trilogue.actors.journal.control_records import FillRecord, encode_control
from trilogue.actors.protocol.format.frames import decode_frame
from trilogue.actors.protocol.invariants import InvariantBroken


def test_joins_and_backfilled_frames_are_replayed_as_they_were_appended(joined: Store) -> None:
    assert joined.open() == joined.keys
    kinds = [key[0] for key in joined.keys]
    assert (kinds.count("join"), kinds.count("filled")) == (2, 3)


def test_position_of_a_backfilled_frame_excludes_the_backfill_record_header(joined: Store) -> None:
    for key, position in joined.book:
        if key[0] == "filled":
            assert decode_frame(joined.opened.read(position), 1000).index == key[2]


@pytest.mark.guarantee("G2")
def test_a_backfilled_frame_replaces_an_old_frame_even_if_the_join_record_before_it_is_lost(joined: Store) -> None:
    start, end = joined.extents[7][1], joined.extents[9][2]
    joined.open_damaged(with_bytes(joined.whole(), start, bytes(end - start)))
    assert joined.held.crc_at(0, 4) == joined.chains[0][3]


def test_torn_backfilled_frame_is_truncated_even_if_its_message_body_looks_like_a_frame(store: Store) -> None:
    frames = [store.frame(epoch=2, committed=k, body=b"12345" + store.frame(1, epoch=9, committed=k)) for k in range(9)]
    store.append(store.join(0, 2, 1, 10), FillRecord(0, frames[-1]))
    files = store.whole()
    _, start, end = store.extents[1]
    for at in (end - 1, start + 70, start + 10):
        assert store.open_damaged(with_bytes(files, at, b"\xee")) == [store.keys[0], ("incarnation", 2)]


@pytest.mark.guarantee("G9")
def test_fence_and_join_number_carry_over_to_the_next_segment(
    make_store: Callable[..., Store],
) -> None:
    store = make_store(file_bytes=1024)
    store.open()
    for _ in range(60):
        store.frame()
    store.append(store.join(0, 5, 3, 61, (1, 4), (9, 20)))
    while store.segments < 3:
        store.append(store.frame(0, epoch=5, committed=49, body=bytes(100)))
    assert store.open() == store.keys
    for late in (fence(0, 5)._replace(writer="another"), store.join(0, 4, 9, 50)):
        with pytest.raises(InvariantBroken, match="cannot come after"):
            store.opened.append([late])
    store.append(store.join(0, 5, 4, 60))
    assert store.open() == store.keys


def test_join_with_a_repeated_number_is_treated_as_damage(joined: Store) -> None:
    again = joined.join(0, 4, 3, 12)
    with pytest.raises(InvariantBroken, match="join 3 cannot come after join 3"):
        joined.opened.append([again])
    offset = joined.extents[-1][2]
    joined.opened.append([encode_control(again, log_id=LOG_ID, segment=1, offset=offset)])
    assert joined.open() == [*joined.keys, ("incarnation", 2)]
