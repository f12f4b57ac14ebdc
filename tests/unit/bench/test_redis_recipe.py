"""Counting the messages that the Redis recipe loses when its sender is killed."""

from collections.abc import Sequence

import pytest

from trilogue.bench.load.redis_recipe import AT_RANDOM, CLAIMED, SenderReports, StreamEntry, losses, unexplained


def parse_reports(reports: str, killed_at: Sequence[tuple[int, str]] = ()) -> SenderReports:
    recorded = SenderReports(killed_at=list(killed_at))
    for report in reports.split(", "):
        kind, n = report.split()
        recorded.record((kind, int(n)))
    return recorded


def bodies(numbers: Sequence[int]) -> list[bytes]:
    return [b"body %d" % n for n in numbers]


def test_crash_losses_are_counted_from_the_stream_contents() -> None:
    recorded = parse_reports(
        "submitted 1, stored 1, submitted 2, halted 2, "  # lost to a targeted kill
        "submitted 2, duplicate 2, submitted 3, "  # lost to a random kill after its INCR
        "submitted 3, duplicate 3, submitted 4, submitted 4, duplicate 4",  # killed after its XADD: not lost
        [(2, CLAIMED), (3, AT_RANDOM), (4, AT_RANDOM)],
    )
    entries = [StreamEntry(1, 1, b"body 1"), StreamEntry(3, 4, b"body 4")]
    assert losses(recorded, entries, last_seq=3, claimed={1, 2, 3, 4}) == {
        "kills": 3, "kills_between": 1, "messages": 4, "told_duplicate": 3, "lost_for_good": 2, "lost_between": 1, "holes": 1,
    }  # fmt: skip
    assert unexplained(recorded, entries, {1, 2, 3, 4}, bodies) == []
    assert recorded.responded_upto == recorded.submitted_upto == 4


@pytest.mark.parametrize(
    ("reports", "entries", "claimed", "named"),
    [
        ("submitted 1, duplicate 1", [], set(), "no dedupe key"),
        ("submitted 1", [StreamEntry(1, 1, b"body 1")], {1}, "never answered"),
        ("submitted 1, stored 1", [StreamEntry(1, 1, b"body 1"), StreamEntry(2, 1, b"body 1")], {1}, "2 times"),
        ("submitted 1, stored 1", [StreamEntry(1, 1, b"another")], {1}, "another body"),
        ("submitted 1, stored 1", [], {1}, "reported as stored"),
    ],
)
def test_anomalies_that_a_sender_crash_cannot_explain_are_reported(
    reports: str, entries: list[StreamEntry], claimed: set[int], named: str
) -> None:
    (wrong,) = unexplained(parse_reports(reports), entries, claimed, bodies)
    assert named in wrong
