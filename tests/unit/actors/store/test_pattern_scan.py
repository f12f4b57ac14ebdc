"""A store's pages for a pattern reader reflect trims, edits and retention, wherever the index keeps them."""

from collections import Counter
from fnmatch import fnmatchcase
from typing import Any

import pytest

from indexed_log import FOR_EVER, SENDERS, Log
from page_rows import rows_of
from trilogue.actors.protocol.delivery.pattern_pages import LogPosition, PageQuery
from trilogue.actors.protocol.format.blocks import as_stored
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
    entries, end, _ = scan.page(4, log.frame)
    found = [row.body for row in rows_of(entries)]
    assert found == [first, b"later"]
    assert end == (4, 0)


@pytest.mark.parametrize("is_on_disk", [False, True])
@pytest.mark.parametrize("edited", [1, 40])
def test_only_the_revised_sessions_of_a_frame_are_looked_up_and_unpacked(edited: int, is_on_disk: bool) -> None:
    log, names = Log([]), [f"s{k:02}" for k in range(50)]
    log.append(as_stored([(RUN, name, SENDERS[0], 1, 1, 5, [7], [b"old"]) for name in names]))
    log.append([(EDIT, name, 1, 1, 5, b"new") for name in names[5 : 5 + edited]] + [(EXPIRY, [["other*", 2, 0]], 5)])
    index = log.index(keeper := log.keeper())
    if is_on_disk:
        keeper.tidy(FOR_EVER, rest=True)
    assert index.maybe_revised(2, {*names}) == {*names[5 : 5 + edited]}
    assert "s44" in index.maybe_revised(2, {"s00", "s44"}) or edited == 1
    entries, *_ = PatternScan(index, log.read, PageQuery(LogPosition(), [["s*"]], 1 << 20), (), lambda: True).page(3, log.frame)
    assert len(entries) == edited + 2
    bodies = [row.body for row in rows_of(entries)]
    assert bodies == [b"old"] * 5 + [b"new"] * edited + [b"old"] * (45 - edited)


@pytest.mark.parametrize("is_on_disk", [False, True])
def test_only_the_edited_and_trimmed_runs_of_a_session_are_taken_singly(is_on_disk):
    log, edited = Log([]), (10, 21, 22, 60)
    for first in (1, 31):
        log.append([(RUN, "s", SENDERS[0], seq, seq, 5, [7, 7], [b"old"] * 2) for seq in range(first, first + 30, 2)])
    log.append([(EDIT, "s", seq, revision, 5, b"new") for revision, seq in enumerate(edited, 1)] + [(TRIM, "s", 4, 5)])
    index = log.index(keeper := log.keeper())
    if is_on_disk:
        keeper.tidy(FOR_EVER, rest=True)
    entries, *_ = PatternScan(index, log.read, PageQuery(LogPosition(), [["s"]], 1 << 20), (), lambda: True).page(4, log.frame)
    found = [(row.seq, row.body) for row in rows_of(entries) if row.body is not None]
    assert found == [(seq, b"new" if seq in edited else b"old") for seq in range(4, 61)]
    assert len(entries) == 1 + 4 + len(edited)  # A gap, and four stretches around the edits.


@pytest.mark.parametrize("size_bytes", [300, 1500, 1 << 20])
@pytest.mark.parametrize("pattern", ["*", "a*", "a[*]*", "a/*", "b/1", "[ab]/?"])
def test_frames_are_taken_whole_skipped_or_split_as_their_sessions_match(pattern: str, size_bytes: int) -> None:
    frames = [["a/1", "a/2"], ["b/1"], ["a/1", "a0", "a/3"], ["a*x", "a*y"], ["a/1", "~read/ann"], ["a/2", "b/1"], ["a/3"]]
    log, seqs, wanted = Log([]), Counter[str](), []
    for names in frames:
        seqs.update(names)
        log.append(as_stored([(RUN, name, SENDERS[0], seqs[name], seqs[name], 5, [7], [b"body"]) for name in names]))
        wanted += [(name, seqs[name]) for name in names if fnmatchcase(name, pattern) and name[0] != "~"]
    index, found, position, last = log.index(log.keeper()), [], LogPosition(), len(frames) + 1
    while position.frame < last:
        scan = PatternScan(index, log.read, PageQuery(position, [[pattern]], size_bytes), (), lambda: True)
        entries, position, _ = scan.page(last, log.frame)
        found += [(row.session, row.seq) for row in rows_of(entries)]
    assert found == wanted
