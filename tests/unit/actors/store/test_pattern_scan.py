"""A store's pages for a pattern reader reflect trims, edits and retention, wherever the index keeps them."""

from __future__ import annotations

from typing import Any

import pytest

from indexed_log import FOR_EVER, SENDERS, Log
from trilogue.actors.protocol.delivery.pattern_pages import LogPosition, PageQuery, RemovedMessages
from trilogue.actors.protocol.format.records import EDIT, EXPIRY, FLOOR, RUN, TRIM
from trilogue.actors.store.pattern_scan import PatternScan

pytestmark = pytest.mark.guarantee("G17")


@pytest.mark.parametrize("kept_in", ["memory", "a flush", "the file"])
@pytest.mark.parametrize(
    ("record", "first"),
    [
        ((TRIM, "s", 2, 5), None),
        ((EDIT, "s", 1, 1, 5, b"new"), b"new"),
        ((FLOOR, 2, 5), None),
        ((EXPIRY, [["s", 2, 0]], 5), None),
        ((TRIM, "other", 1, 5), b"old"),
    ],
)
def test_a_scan_reflects_later_edits_and_deletions_of_a_message(
    record: tuple[Any, ...], first: bytes | None, kept_in: str
) -> None:
    log = Log([])
    log.append([(RUN, "s", SENDERS[0], 1, 1, 5, [7], [b"old"]), record][: 1 if record[0] in (FLOOR, EXPIRY) else 2])
    log.append([record] if record[0] in (FLOOR, EXPIRY) else [])
    keeper = log.keeper()
    index = log.index(keeper, 2)
    if kept_in == "the file":
        keeper.tidy(FOR_EVER, rest=True)
        assert index.size_bytes == 0
    elif kept_in == "a flush":
        index.leave()
    log.append([(RUN, "s", SENDERS[0], 2, 2, 5, [7], [b"later"])])
    scan = PatternScan(log.index(keeper), log.read, PageQuery(LogPosition(), [["s"]], 10_000), (), lambda: True)
    entries, end = scan.page(4, log.frame)
    assert [None if isinstance(entry, RemovedMessages) else entry.bodies[0] for *_, entry in entries] == [first, b"later"]
    assert end == (4, 0)
