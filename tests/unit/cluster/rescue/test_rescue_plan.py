"""The plan that a rescue derives from the surviving stores keeps "No loss", or says what it gives up."""

import asyncio
from typing import Any

import pytest

from statuses import actor_status
from trilogue import wire
from trilogue.actors.protocol.errors import Unavailable
from trilogue.actors.protocol.format.compacted_frame import compact_frame
from trilogue.actors.protocol.format.frames import encode_frame
from trilogue.actors.protocol.format.records import RUN, pack_records
from trilogue.actors.protocol.replication.partition_record import PartitionRecord, Range, Replica, decode_record, encode_record
from trilogue.cluster.rescue import rescue
from trilogue.cluster.rescue.rescue import (
    VACANT,
    Recovery,
    Rescue,
    RescueSettings,
    SurvivingLog,
    is_vacant,
    least_ensemble,
    recover,
)
from trilogue.cluster.running.locate import LocatedSystem
from trilogue.wire import FenceResponse, TailEntry

A, B, C = (Replica(f"store-{k}", f"uuid {k}", 1) for k in (1, 2, 3))
NONE = Replica("store-9", f"{VACANT}x", 0)


def crc(epoch: int, index: int) -> int:
    """Return a unique fake CRC: a writer produces only one frame per epoch and index."""
    return epoch * 1000 + index


def holding(
    member: Replica,
    *tail: tuple[int, int],
    committed: int = 0,
    base: int = 1,
    certain: bool = True,
    links: tuple[int, ...] = (),
) -> SurvivingLog:
    """Build a store whose log ends with these (epoch, index) frames, starting at its last committed frame.

    `links` are the indexes of further frames, of epoch 1, whose CRCs are known.
    """
    entries = [TailEntry(index, epoch, crc(epoch, index)) for epoch, index in tail]
    if base > 1 and committed <= base:
        entries.insert(0, TailEntry(base - 1, 0, crc(1, base - 1)))
    base_prev = crc(1, base - 1) if base > 1 else 0
    return SurvivingLog(member, FenceResponse(committed, certain, base, entries), base_prev, {i: crc(1, i) for i in links})


def decide(*holdings: SurvivingLog, copies: int = 3, min_copies: int = 1) -> Recovery:
    found = recover(holdings, copies, min_copies, NONE)
    if not found.conflict:
        record = PartitionRecord(1, "w", "", found.ranges)
        assert decode_record(encode_record(record)) == record
    return found


@pytest.mark.guarantee("G2")
def test_the_partition_resumes_from_the_only_surviving_store() -> None:
    found = decide(holding(A, (1, 5), (1, 6), committed=5))
    assert found == Recovery("store-1", 6, (Range(1, (A,)),), (), (), "")


@pytest.mark.guarantee("G2")
def test_rescue_chooses_the_longest_log_of_the_highest_epoch() -> None:
    found = decide(holding(A, (1, 5), (1, 6)), holding(B, (1, 5), (1, 6), (2, 7)), holding(C, (1, 5), (1, 6), (2, 7)))
    assert found.ranges == (Range(1, (B, C)),)
    assert (found.last, found.doubts) == (7, ())


@pytest.mark.guarantee("G8")
def test_frames_missing_from_the_chosen_log_are_reported_as_possibly_committed() -> None:
    found = decide(holding(A, (1, 5), (4, 6)), holding(B, (1, 5), (5, 6), (5, 7)))
    assert (found.source, found.last) == ("store-2", 7)
    (doubt,) = found.doubts
    assert "store-1 has frame 6" in doubt


@pytest.mark.guarantee("G2")
def test_a_frame_that_conflicts_with_a_committed_frame_is_not_reported_as_possibly_committed() -> None:
    found = decide(holding(A, (1, 5), (4, 6), committed=5), holding(B, (5, 6), (5, 7), committed=6))
    assert (found.source, found.doubts) == ("store-2", ())


@pytest.mark.guarantee("G2")
def test_the_log_with_the_highest_epoch_is_not_chosen_if_it_lacks_a_committed_frame() -> None:
    found = decide(holding(A, (4, 6), (4, 7), committed=6), holding(B, (1, 5), (5, 6)))
    assert found.source == "store-1"
    assert found.ranges == (Range(1, (A,)),)


@pytest.mark.parametrize("tail", [[(5, 6)], []])
@pytest.mark.guarantee("G8")
def test_rescue_reports_a_conflict_if_a_committed_frame_is_missing_or_has_two_versions(tail: list[tuple[int, int]]) -> None:
    one = holding(A, *tail, committed=6)
    other = holding(B, (4, 6), committed=6) if tail else holding(B, (4, 5), committed=5)
    assert "frame 6 is known to be committed" in decide(one, other).conflict


def test_a_store_that_may_have_lost_its_last_frames_is_chosen_only_as_a_last_resort() -> None:
    unsure = holding(A, (1, 5), (1, 6), certain=False)
    found = decide(unsure, holding(B, (1, 5)))
    assert found.source == "store-2"
    assert "store-1 has frame 6" in found.doubts[0]
    assert decide(unsure).source == "store-1"


@pytest.mark.guarantee("G2")
def test_older_frames_come_from_a_store_whose_crc_chain_matches_the_newer_frames() -> None:
    late = holding(A, (2, 11), base=11, committed=4)
    whole = holding(B, (1, 10), committed=10, links=(10,))
    found = decide(late, whole)
    assert found.ranges == (Range(1, (B,)), Range(11, (A,)))
    assert found.holes == ()


@pytest.mark.guarantee("G2")
def test_last_frame_range_starts_at_the_first_frame_that_all_its_replicas_hold() -> None:
    found = decide(holding(A, (2, 12), committed=12), holding(B, (2, 12), base=8, committed=12), min_copies=2)
    assert found.ranges == (Range(1, (A,)), Range(8, (A, B)))


@pytest.mark.guarantee("G8")
def test_frames_that_no_store_has_are_assigned_only_to_a_vacancy() -> None:
    late = holding(A, (2, 11), base=11)
    other = holding(B, (3, 9))  # It lacks frame 10, so its chain does not reach frame 11.
    found = decide(late, other)
    assert found.holes == ((1, 10),)
    assert found.ranges == (Range(1, (NONE,)), Range(11, (A,)))


@pytest.mark.guarantee("G8")
def test_a_diverging_chain_is_not_used_for_the_older_frames() -> None:
    late = holding(A, (2, 11), base=11)
    other = SurvivingLog(B, FenceResponse(4, True, 1, [TailEntry(4, 1, crc(1, 4)), TailEntry(10, 3, 999)]), 0, {10: 999})
    assert decide(late, other).holes == ((1, 10),)


@pytest.mark.guarantee("G1")
def test_a_frame_range_with_fewer_than_min_copies_gets_a_vacancy() -> None:
    found = decide(holding(A, (1, 5)), min_copies=2)
    assert found.ranges == (Range(1, (A, NONE)),)
    assert is_vacant(found.ranges[-1].members[1])
    assert decide(holding(A, (1, 5)), holding(B, (1, 5)), min_copies=2).ranges == (Range(1, (A, B)),)


def test_an_empty_partition_resumes_empty() -> None:
    assert decide(holding(A), holding(B)).ranges == (Range(1, (A, B)),)
    assert len(decide(holding(A), holding(B), holding(C), copies=2).ranges[-1].members) == 2


@pytest.mark.guarantee("G8")
def test_vacancies_do_not_count_towards_the_smallest_number_of_copies_of_any_frame_range() -> None:
    assert least_ensemble(3, []) == 3
    assert least_ensemble(3, [Range(1, (A, B))]) == 2
    assert least_ensemble(3, [Range(1, (A, NONE)), Range(1, (A, B, C))]) == 1
    assert least_ensemble(3, [Range(1, (NONE,)), Range(7, (A, B)), Range(9, (A, B, C))]) == 2, "older messages count, too"


class ThinPeer:
    """A fake connection to a store that has compacted the requested frame."""

    def __init__(self, frame: bytes) -> None:
        self._frame = frame

    async def request(self, request: wire.Request[Any]) -> list[bytes]:
        assert isinstance(request, wire.Frames), request
        return [self._frame]


def test_rescue_reads_the_original_header_from_a_compacted_frame() -> None:
    payload = pack_records([(RUN, "s", "ann/" + "0" * 32, 1, 1, 5, [1], [bytes(500)])])
    whole, crc = encode_frame(log_id=7, partition=0, epoch=3, index=9, prev_crc=4, count=1, committed_upto=8, payload=payload)
    peer: Any = ThinPeer(compact_frame(whole, lambda _: True, 0))
    header = asyncio.run(Rescue(RescueSettings(("store-1",), 1, 1, 1), {"store-1": peer}, ())._header("store-1", 0, 9))
    assert header is not None
    assert (header.index, header.prev_crc, header.header_crc) == (9, 4, crc)


@pytest.mark.parametrize(
    ("supervisor", "printed"),
    [
        ({}, "only a Supervisor knows which stores there are"),
        ({"is_current": False}, "no up-to-date one responds"),
        (
            {"is_current": True, "watched": {"store-2": "connected"}},
            "the Supervisor is still connected to store-2",
        ),
    ],
)
def test_rescue_is_refused_unless_a_supervisor_confirms_that_the_store_declared_lost_is_unreachable(
    supervisor: dict[str, Any], printed: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The command may be partitioned from a store that others can reach, and this machine's list of stores may be stale."""

    async def gathered(_: object) -> dict[str, Any]:
        reported = {"stores": ["store-1", "store-2"], "partitions": {0: {}}, "copies": 2, "min_copies": 2, **supervisor}
        return {"actors": {"supervisor": actor_status("supervisor", **reported)} if supervisor else {}, "missing": ["store-2"]}

    monkeypatch.setattr(rescue, "gather", gathered)
    with pytest.raises(Unavailable, match=printed):
        asyncio.run(rescue.rescue(LocatedSystem([], "", None), ["store-2"], lambda _: True, lambda _: None))
