"""A partition's record is decoded completely or rejected, and is authoritative only for closed ranges."""

from typing import Any

import msgpack
import pytest
from hypothesis import given
from hypothesis import strategies as st

from trilogue.actors.protocol.errors import ProtocolError
from trilogue.actors.protocol.replication.partition_record import (
    PartitionRecord,
    Range,
    Replica,
    decode_record,
    encode_record,
    is_member,
    record_key,
    recorded_intervals,
)

pytestmark = pytest.mark.quick

A, B, C, D = (Replica(f"store-{k}", f"uuid-{k}", 1) for k in range(4))
ABC, ABD = (A, B, C), (A, B, D)
GOOD = PartitionRecord(3, "w", "h:1", (Range(1, ABC), Range(5, ABD), Range(9, ABC)))


@st.composite
def records(draw: Any) -> PartitionRecord:
    firsts = [1, *sorted(draw(st.sets(st.integers(2, 2**40), max_size=4)))]
    members = st.lists(
        st.tuples(st.text(min_size=1), st.text(min_size=1), st.integers(0, 99)),
        min_size=1, max_size=5, unique_by=(lambda m: m[0], lambda m: m[1]),
    )  # fmt: skip
    ranges = tuple(Range(first, tuple(Replica(*m) for m in draw(members))) for first in firsts)
    return PartitionRecord(draw(st.integers(0, 2**40)), draw(st.text()), draw(st.text()), ranges)


@given(records())
def test_partition_record_round_trips(record: PartitionRecord) -> None:
    assert decode_record(encode_record(record)) == record


def test_each_partition_has_its_own_register_key() -> None:
    assert record_key(7) == "partition/7"


M = ["store-1", "uuid", 1]


@pytest.mark.parametrize(
    "fields",
    [
        None, [], [1, "w", "a"], [1, "w", "a", []], [-1, "w", "a", [[1, [M]]]], [True, "w", "a", [[1, [M]]]],
        [1, b"w", "a", [[1, [M]]]], [1, "w", "a", [[2, [M]]]], [1, "w", "a", [[1, []]]], [1, "w", "a", [[1, [M, M]]]],
        [1, "w", "a", [[1, [M]], [1, [M]]]], [1, "w", "a", [[1, [M]], [9, [M]], [5, [M]]]], [1, "w", "a", [[True, [M]]]],
        [1, "w", "a", [[1, [["s", "u", -1]]]]], [1, "w", "a", [[1, [["s", "", 1]]]]], [1, "w", "a", [[1, [["s", "u"]]]]],
        [1, "w", "a", [[1, [M]]], "more"], [1, "w", "a", [[1, [["s", "u", True]]]]],
        [1, "w", "a", [[1, [["s", "u", 1], ["s", "v", 1]]]]],
    ],
)  # fmt: skip
def test_malformed_partition_record_is_refused(fields: Any) -> None:
    with pytest.raises(ProtocolError):
        decode_record(msgpack.packb(fields))


@pytest.mark.parametrize("data", [b"", b"\xc1", encode_record(GOOD)[:-1], encode_record(GOOD) + b"\x00", b"\x81\x90\x00"])
def test_bytes_that_are_not_a_record_are_refused(data: bytes) -> None:
    with pytest.raises(ProtocolError):
        decode_record(data)


def test_encoding_refuses_a_record_that_decoding_would_reject() -> None:
    with pytest.raises(ProtocolError):
        encode_record(GOOD._replace(ranges=()))
    with pytest.raises(ProtocolError):
        encode_record(GOOD._replace(ranges=(Range(1, (A, A)),)))


def test_intervals_recorded_for_a_store_are_its_frame_ranges_except_the_current_one() -> None:
    assert recorded_intervals(GOOD.ranges, *C.identity) == [(1, 4)]
    assert recorded_intervals(GOOD.ranges, *D.identity) == [(5, 8)]
    assert recorded_intervals(GOOD.ranges[:1], *A.identity) == []


def test_adjacent_frame_ranges_of_a_store_are_reported_as_one_interval() -> None:
    assert recorded_intervals(GOOD.ranges, *A.identity) == [(1, 8)]


def test_frame_ranges_of_a_store_do_not_apply_to_another_incarnation_of_that_store() -> None:
    assert recorded_intervals(GOOD.ranges, A.store, 2) == []
    assert is_member(A, (A.store, 1))
    assert not is_member(A, (A.store, 2))
    assert not is_member(A, ("another", 1))
