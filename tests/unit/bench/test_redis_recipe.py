"""Counting the messages that the Redis recipe loses when its sender is killed."""

from __future__ import annotations

from collections.abc import Sequence

import pytest

from trilogue.bench.scenarios.redis_recipe import AT_RANDOM, CLAIMED, SenderReports, StreamEntry, losses, unexplained


def told(words: str, killed_at: Sequence[tuple[int, str]] = ()) -> SenderReports:
    heard = SenderReports(killed_at=list(killed_at))
    for word in words.split(", "):
        kind, n = word.split()
        heard.hear((kind, int(n)))
    return heard


def bodies(numbers: Sequence[int]) -> list[bytes]:
    return [b"body %d" % n for n in numbers]


def test_crash_losses_are_counted_from_the_stream_contents() -> None:
    heard = told(
        "handed 1, stored 1, handed 2, halted 2, "  # lost to a targeted kill
        "handed 2, duplicate 2, handed 3, "  # lost to a random kill after its INCR
        "handed 3, duplicate 3, handed 4, handed 4, duplicate 4",  # killed after its XADD: not lost
        [(2, CLAIMED), (3, AT_RANDOM), (4, AT_RANDOM)],
    )
    entries = [StreamEntry(1, 1, b"body 1"), StreamEntry(3, 4, b"body 4")]
    assert losses(heard, entries, numbered_upto=3, claimed={1, 2, 3, 4}) == {
        "kills": 3, "kills_between": 1, "messages": 4, "told_duplicate": 3, "lost_for_good": 2, "lost_between": 1, "holes": 1,
    }  # fmt: skip
    assert unexplained(heard, entries, {1, 2, 3, 4}, bodies) == []
    assert heard.answered_upto == heard.handed_upto == 4


@pytest.mark.parametrize(
    ("words", "entries", "claimed", "named"),
    [
        ("handed 1, duplicate 1", [], set(), "no dedupe key"),
        ("handed 1", [StreamEntry(1, 1, b"body 1")], {1}, "never answered"),
        ("handed 1, stored 1", [StreamEntry(1, 1, b"body 1"), StreamEntry(2, 1, b"body 1")], {1}, "2 times"),
        ("handed 1, stored 1", [StreamEntry(1, 1, b"another")], {1}, "another body"),
        ("handed 1, stored 1", [], {1}, "reported as stored"),
    ],
)
def test_anomalies_that_a_sender_crash_cannot_explain_are_reported(
    words: str, entries: list[StreamEntry], claimed: set[int], named: str
) -> None:
    (wrong,) = unexplained(told(words), entries, claimed, bodies)
    assert named in wrong
