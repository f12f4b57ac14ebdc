"""The checker behind `trilogue verify` accepts correct logs and reports each kind of violation."""

from collections.abc import Sequence
from hashlib import blake2b
from typing import Any

import pytest

from trilogue.actors.protocol.format.blocks import as_stored
from trilogue.actors.protocol.format.compacted_frame import with_records
from trilogue.actors.protocol.format.frames import HEADER_BYTES, encode_frame
from trilogue.actors.protocol.format.records import (
    ALIAS,
    EXPIRY,
    FLOOR,
    GONE,
    JUMPS,
    KEYED,
    RUN,
    SKIP,
    TRIM,
    count_of,
    pack_records,
)
from trilogue.actors.protocol.ids import partition_of
from trilogue.cluster.verify.log_checker import PROBLEMS_KEPT_MAX, Findings, PartitionChecker

LOG, PARTITIONS, FRAME_BYTES_MAX = 7, 4, 1 << 20
STORES = ("store-1", "store-2", "store-3")
SESSION = "room"
PARTITION = partition_of(SESSION, PARTITIONS)
ALICE = "alice/" + "a" * 32
BOB = "bob/" + "b" * 32


def run(first_n: int, first_seq: int, count: int = 1, sender_id: str = ALICE, session: str = SESSION) -> list[Any]:
    return [RUN, session, sender_id, first_n, first_seq, 1, [1] * count, [b"x"] * count]


def skip(n: int, sender_id: str = ALICE) -> list[Any]:
    return [SKIP, SESSION, sender_id, n, 1]


def chain(frames_records: Sequence[list[Any]], **changes: Any) -> list[bytes]:
    """Build a valid chain of frames with these records. `changes` overrides header fields of the last frame only."""
    frames: list[bytes] = []
    crc = 0
    for index, records in enumerate(frames_records, 1):
        fields: dict[str, Any] = {
            "log_id": LOG,
            "partition": PARTITION,
            "epoch": 1,
            "index": index,
            "prev_crc": crc,
            "count": len(records),
            "committed_upto": index - 1,
            "payload": pack_records(records),
        }
        if index == len(frames_records):
            fields |= changes
        frame, crc = encode_frame(**fields)
        frames.append(frame)
    return frames


def judged(*copies: list[bytes], log_id: int | None = LOG) -> Findings:
    """Check one copy per store, and return the findings."""
    findings = Findings()
    stores = STORES[: len(copies)]
    checker = PartitionChecker(PARTITION, PARTITIONS, dict.fromkeys(stores, 1), log_id, FRAME_BYTES_MAX, findings)
    for store, frames in zip(stores, copies, strict=True):
        checker.take(store, frames)
    checker.finish(max(map(len, copies)))
    return findings


def kinds(findings: Findings) -> list[str]:
    return [problem.kind for problem in findings.problems]


RIGHT = [[run(1, 1, 3)], [run(1, 4, 2, BOB), run(4, 6)], [skip(5)], [run(6, 7), skip(3, BOB)], [run(4, 8, 2, BOB)]]


def test_three_identical_valid_copies_pass_and_messages_are_counted_once() -> None:
    good = chain(RIGHT)
    findings = judged(good, good, good)
    assert kinds(findings) == []
    assert (findings.messages, findings.skips, findings.sessions, findings.senders) == (9, 2, 1, 2)
    assert findings.frames == 3 * len(good)
    assert findings.bytes == 3 * sum(map(len, good))


@pytest.mark.parametrize(("kept", "found"), [(3, []), (2, ["record"]), (4, ["record"])])
@pytest.mark.parametrize("has_blocks", [False, True])
def test_a_compacted_frame_may_regroup_its_records_but_not_lose_or_gain_any(has_blocks, kept, found) -> None:
    records = [run(1, 1, 4), run(1, 5, sender_id=BOB), run(5, 6, 2), skip(7)]
    stored = as_stored(records[:3])
    [frame] = chain([stored], count=count_of(stored)) if has_blocks else chain([records[:3]])
    assert kinds(judged([with_records(frame, records[:kept])])) == found


def test_a_trimmed_run_counts_as_its_messages_inside_and_outside_a_block() -> None:
    gone, trim = [GONE, SESSION, ALICE, 1, 1, 1, 2**40 + 3, []], [TRIM, SESSION, 2**40 + 4, 1]
    for records, count in ([gone, trim], 4), ([gone, run(1, 2**40 + 4, 2, BOB), trim], 6):
        assert count_of(stored := as_stored(records)) == count
        assert kinds(judged(chain([stored], count=count))) == []


def test_the_result_does_not_depend_on_how_frames_are_batched() -> None:
    good, findings = chain(RIGHT), Findings()
    checker = PartitionChecker(PARTITION, PARTITIONS, dict.fromkeys(STORES, 1), LOG, FRAME_BYTES_MAX, findings)
    for start, end in ((0, 1), (1, 4), (4, 5)):
        for store in STORES:
            assert checker.next_index(store) == start + 1
            checker.take(store, good[start:end])
    checker.finish(len(good))
    assert kinds(findings) == []
    assert findings.messages == 9


def test_a_store_that_is_being_backfilled_is_checked_from_its_first_frame() -> None:
    good, other, findings = chain(RIGHT), chain([*RIGHT[:-1], [run(4, 8, 3, BOB)]]), Findings()
    checker = PartitionChecker(PARTITION, PARTITIONS, {"store-1": 1, "store-4": 3}, LOG, FRAME_BYTES_MAX, findings)
    assert checker.next_index("store-4") == 3
    checker.take("store-1", good)
    checker.take("store-4", other[2:])
    checker.finish(len(good))
    assert kinds(findings) == ["disagree"]
    assert findings.messages == 9
    assert findings.frames == len(good) + 3


@pytest.mark.parametrize("position", [0, 20, HEADER_BYTES - 1, HEADER_BYTES, -1])
def test_a_flipped_byte_is_reported_as_damage_and_the_other_copies_are_still_read(position: int) -> None:
    good = chain(RIGHT)
    bad = bytearray(good[1])
    bad[position] ^= 0x40
    findings = judged([good[0], bytes(bad), *good[2:]], good, good)
    assert kinds(findings) == ["damaged"]
    assert findings.problems[0].where == f"store-1 partition {PARTITION} frame 2"
    assert findings.messages == 9


def test_a_frame_that_no_store_can_read_is_lost_and_leaves_gaps() -> None:
    good = chain(RIGHT)
    bad = [good[0], good[1][:-1] + b"!", *good[2:]]
    found = kinds(judged(bad, bad))
    assert found.count("damaged") == 2
    assert found.count("lost") == 1
    assert "seq-gap" in found
    assert "n-gap" in found


def test_a_frame_that_a_store_reports_as_unreadable_counts_as_damaged() -> None:
    good, findings = chain(RIGHT), Findings()
    checker = PartitionChecker(PARTITION, PARTITIONS, dict.fromkeys(STORES[:2], 1), LOG, FRAME_BYTES_MAX, findings)
    checker.take("store-1", good)
    checker.take("store-2", good[:2])
    checker.unreadable("store-2", "frame 3 fails its CRC")
    checker.take("store-2", good[3:])
    checker.finish(len(good))
    assert kinds(findings) == ["damaged"]


def test_a_wrong_prev_crc_breaks_the_chain() -> None:
    bad = chain(RIGHT, prev_crc=12345)
    assert kinds(judged(bad, bad)) == ["chain", "chain"]


def test_a_stale_frame_from_a_diverged_log_breaks_the_crc_chain() -> None:
    good, other = chain(RIGHT), chain([[run(1, 1, 3)], [run(1, 4, 2, BOB), run(4, 6, 1, ALICE)], [run(5, 7)]])
    found = kinds(judged([*good[:2], other[2], *good[3:]]))
    assert "chain" in found


@pytest.mark.parametrize("change", [{"partition": PARTITION + 1}, {"log_id": LOG + 1}, {"index": 9}])
def test_a_frame_that_belongs_elsewhere_is_reported_as_misplaced(change: dict[str, Any]) -> None:
    assert kinds(judged(chain(RIGHT, **change))) == ["misplaced"]


def test_the_checker_takes_the_log_id_from_the_first_frame_if_none_is_given() -> None:
    assert kinds(judged(chain(RIGHT), log_id=None)) == []
    assert kinds(judged(chain(RIGHT, log_id=LOG + 1), log_id=None)) == ["misplaced"]


def test_a_decreasing_epoch_is_reported() -> None:
    assert kinds(judged(chain(RIGHT, epoch=0))) == ["epoch"]


def test_a_frame_that_marks_itself_committed_is_reported() -> None:
    assert kinds(judged(chain(RIGHT, committed_upto=len(RIGHT)))) == ["committed"]


def test_stores_that_hold_different_frames_at_one_index_disagree() -> None:
    good, other = chain(RIGHT), chain([*RIGHT[:-1], [run(4, 8, 3, BOB)]])
    findings = judged(good, other, good)
    assert kinds(findings) == ["disagree"]
    assert f"partition {PARTITION} frame {len(RIGHT)}" in findings.problems[0].where


def test_a_copy_that_ends_early_is_missing_frames() -> None:
    good = chain(RIGHT)
    findings = judged(good, good[:-2], good)
    assert kinds(findings) == ["missing"]
    assert findings.problems[0].where.startswith("store-2")


def test_a_header_count_that_differs_from_the_records_is_reported() -> None:
    assert kinds(judged(chain(RIGHT, count=99))) == ["record"]


def test_a_payload_that_is_not_an_array_of_records_is_reported() -> None:
    assert "record" in kinds(judged(chain(RIGHT, payload=b"\xc1")))


@pytest.mark.parametrize(
    ("records", "kind"),
    [
        ([[run(1, 1)], [run(2, 3)]], "seq-gap"),
        ([[run(1, 2)]], "seq-gap"),
        ([[run(1, 1, 2)], [run(3, 2)]], "seq-duplicate"),
        ([[run(1, 1)], [run(3, 2)]], "n-gap"),
        ([[run(2, 1)]], "n-gap"),
        ([[run(1, 1, 2)], [run(2, 3)]], "n-duplicate"),
        ([[run(1, 1)], [skip(1)]], "n-duplicate"),
        ([[run(1, 1)], [skip(3)]], "n-gap"),
    ],
)
def test_gaps_and_duplicates_in_seqs_and_sender_numbers_are_reported(records: list[list[Any]], kind: str) -> None:
    """Seqs and sender numbers are contiguous, and each (sender_id, n) occurs once."""
    assert kinds(judged(chain(records))) == [kind]


def test_the_same_n_from_two_senders_or_in_two_sessions_is_not_a_duplicate() -> None:
    other = next(name for name in map(str, range(1000)) if partition_of(name, PARTITIONS) == PARTITION)
    records = [[run(1, 1), run(1, 2, 1, BOB), run(1, 1, 1, ALICE, other)]]
    assert kinds(judged(chain(records))) == []


def test_a_session_in_the_wrong_partition_is_misplaced() -> None:
    other = next(name for name in map(str, range(1000)) if partition_of(name, PARTITIONS) != PARTITION)
    assert kinds(judged(chain([[run(1, 1, 1, ALICE, other)]]))) == ["misplaced"]


def test_all_problems_are_counted_but_only_a_bounded_number_is_kept() -> None:
    findings = Findings()
    for number in range(PROBLEMS_KEPT_MAX + 5):
        findings.add("damaged", str(number), "x")
    assert findings.problem_count == PROBLEMS_KEPT_MAX + 5
    assert len(findings.problems) == PROBLEMS_KEPT_MAX


# ---------------------------------------------------------------------- idempotency keys

DAY_US = 24 * 3600 * 1_000_000


def keyed(n: int, seq: int, key: str, at_us: int = 1, body: bytes = b"x") -> list[Any]:
    return [KEYED, SESSION, ALICE, n, seq, at_us, [1], [body], [key]]


def alias(n: int, seq: int, at_us: int = 1, body: bytes = b"x") -> list[Any]:
    return [ALIAS, SESSION, ALICE, n, seq, at_us, blake2b(body, digest_size=16).digest()]


@pytest.mark.guarantee("G5")
def test_a_logged_clock_jump_does_not_expire_a_key() -> None:
    year_us = 365 * DAY_US
    jumps = [JUMPS, [[2, year_us]], year_us]
    records = [keyed(1, 1, "k"), keyed(2, 2, "l", year_us), jumps, alias(3, 1, year_us + 1), keyed(4, 3, "m", year_us + 1)]
    assert kinds(judged(chain([records]))) == []


@pytest.mark.guarantee("G5")
def test_the_checker_accepts_deduplication_before_a_key_expires_and_reuse_of_the_key_afterwards() -> None:
    records = [keyed(1, 1, "k"), keyed(2, 2, "l"), alias(3, 1, DAY_US), keyed(4, 3, "k", DAY_US + 1), alias(5, 3, 2 * DAY_US)]
    findings = judged(chain([records]))
    assert kinds(findings) == []
    assert (findings.messages, findings.aliases, findings.skips) == (3, 2, 0)


def test_an_alias_is_accepted_after_its_message_was_erased_with_or_without_a_digest() -> None:
    for left in ("", blake2b(b"x", digest_size=16).hexdigest()):
        assert kinds(judged(chain([[[KEYED, SESSION, ALICE, 1, 1, 1, [1], [left], ["k"]], alias(2, 1)]]))) == []


def test_a_key_that_had_expired_may_be_used_again_although_a_later_jump_makes_it_younger() -> None:
    later = [SKIP, SESSION, BOB, 1, 2 * DAY_US]
    jumps = [JUMPS, [[2, 2 * DAY_US]], 2 * DAY_US]
    assert kinds(judged(chain([[keyed(1, 1, "k"), later, jumps, keyed(2, 2, "k", 2 * DAY_US)]]))) == []


@pytest.mark.parametrize(
    ("kind", "records"),
    [
        ("alias", [[KEYED, SESSION, ALICE, 1, 1, 1, [1], ["00" * 16], ["k"]], alias(2, 1)]),
        ("alias", [[GONE, SESSION, ALICE, 1, 1, 1, 1, [[0, "k", bytes(16)]]], alias(2, 1), [TRIM, SESSION, 2, 1]]),
        ("key-duplicate", [keyed(1, 1, "k"), keyed(2, 2, "k", DAY_US)]),
        ("alias", [keyed(1, 1, "k"), alias(2, 1, DAY_US + 1)]),
        ("alias", [keyed(1, 1, "k"), alias(2, 1, body=b"another")]),
        ("alias", [run(1, 1), alias(2, 1)]),
        ("alias", [alias(1, 7)]),
        ("n-gap", [keyed(1, 1, "k"), alias(3, 1)]),
        ("n-duplicate", [keyed(1, 1, "k"), alias(1, 1)]),
        ("seq-gap", [keyed(1, 1, "k"), keyed(2, 3, "l")]),
    ],
)
@pytest.mark.guarantee("G5")
def test_an_invalid_key_or_duplicate_key_record_is_reported(kind: str, records: list[Any]) -> None:
    assert kinds(judged(chain([records]))) == [kind]


@pytest.mark.parametrize(
    ("behind", "found"),
    [
        ([TRIM, SESSION, 4, 9], []),
        ([TRIM, SESSION, 3, 9], ["gone"]),
        ([FLOOR, 1, 9], []),
        ([EXPIRY, [["*", 1, 0]], 9], []),
        ([EXPIRY, [[SESSION, 0, 0], ["*", 1, 0]], 9], ["gone"]),
        ([EXPIRY, [["*", 1, 1]], 9], ["gone"]),
        ([EXPIRY, [["*", 2, 1]], 9], []),
    ],
)
@pytest.mark.guarantee("G8")
def test_compacted_messages_are_accepted_if_a_later_frame_has_their_trim_record(behind: list[Any], found: list[str]) -> None:
    gone = [GONE, SESSION, ALICE, 1, 1, 1, 3, []]
    checked_frame, *more = chain([[gone], [run(4, 4)], [behind, run(9, 9)]])
    findings = Findings()
    checker = PartitionChecker(PARTITION, PARTITIONS, {"store-1": 1}, LOG, FRAME_BYTES_MAX, findings)
    checker.take("store-1", [checked_frame])
    assert checker.misses_trims
    checker.take_trims("store-1", more)
    checker.finish(1)
    assert kinds(findings) == found
    assert findings.messages == 0, "later frames are not checked"
