"""Sessions share rows of the on-disk index, and get the same answers as if each had its own."""

import contextlib
import sqlite3
from collections import defaultdict
from itertools import count
from unittest import mock

import pytest
from hypothesis import given
from hypothesis import strategies as st

from indexed_log import FOR_EVER, SENDERS, TINY, Log
from trilogue.actors.index import folds
from trilogue.actors.index.disk_index import FILE, DiskIndexDamaged
from trilogue.actors.index.disk_writer import DiskIndexWriter
from trilogue.actors.index.entries import FoldEntry
from trilogue.actors.index.folds import CountedFold
from trilogue.actors.index.search import list_names
from trilogue.actors.protocol.format.folds import SenderRange
from trilogue.actors.protocol.format.records import RUN, Run
from trilogue.actors.protocol.limits import tuned
from trilogue.wire import Among, SessionStateQuery

LOTS = 1 << 30
NAMES = ("a", "aa", "ab", "b", "ba", "c", "d", "e", "f", "z", "ü", "\uffff", "🎈")
FRAMES = st.lists(st.lists(st.tuples(st.sampled_from(NAMES), st.sampled_from(SENDERS)), min_size=1, max_size=12), max_size=7)


def log_of(frames):
    """Return the log with a message for each (session, sender), and the runs of each session."""
    log, runs = Log([]), defaultdict(list)
    log.frames.clear()
    for frame in frames:
        records = []
        for session, sender_id in frame:
            n = 1 + sum(run.sender_id == sender_id for run in runs[session])
            records.append(Run(RUN, session, sender_id, n, len(runs[session]) + 1, 5, [7], [b"x"]))
            runs[session].append(records[-1])
        log.append(records)
    return log, runs


def flush_each_frame(log, keeper, *, merges):
    for upto in range(1, len(log.frames) + 1):
        index = log.index(keeper, upto)
        if merges:
            keeper.tidy(FOR_EVER, rest=True)
        else:
            [*DiskIndexWriter(keeper.disk_index, keeper.disk_index.limits).flush(0, index.leave())]
            index.left()


def assert_has(index, log, runs):
    assert [name for name, _ in index.names_between("", "\U0010ffff")] == sorted(runs)
    assert [name for name, _ in index.names_between("aa", "f")] == sorted(name for name in runs if "aa" <= name < "f")
    for name in NAMES:
        own = runs.get(name, [])
        [[last_seq, last_n, *_]] = index.states([SessionStateQuery(name, [], [])], 64, LOTS)[2]
        assert (last_seq, last_n) == (len(own), {run.sender_id: run.first_n for run in own})
        assert index.runs(name, 0, 99, LOTS, log.read) == own
        for sender_id in SENDERS:
            assert index.recall(name, sender_id, 1, 99, log.read) == [run for run in own if run.sender_id == sender_id]


@given(FRAMES, st.booleans(), st.booleans())
def test_answers_are_the_same_after_flushes_merges_and_without_filters(frames, merges, has_filters):
    log, runs = log_of(frames)
    flush_each_frame(log, keeper := log.keeper(limits=tuned(TINY, index_filters_bytes_max=LOTS * has_filters)), merges=merges)
    assert_has(keeper.of(0), log, runs)
    for number, frame in enumerate(frames, 1):
        found = keeper.disk_index.written_in(0, number)
        assert sorted((name, place.sender_id) for name, place in found) == sorted(frame)


def test_a_flush_and_a_merge_write_one_row_for_many_new_sessions():
    log, _ = log_of([[(f"{k} in {frame}", SENDERS[0]) for k in range(1000)] for frame in range(2)])
    limits = tuned(TINY, index_bundle_bytes_max=3000, index_step_bundles_max=10, index_step_entries_max=200)
    flush_each_frame(log, keeper := log.keeper(limits=limits), merges=True)
    assert [segment.level for segment in keeper.disk_index.segments] == [1]
    assert keeper.disk_index.database.total_changes < 400  # With a row in each table, there would be 12,000.


def test_a_purge_at_any_step_of_a_merge_removes_only_the_folded_sessions():
    frames = [[(name, SENDERS[0]) for name in names] for names in (NAMES[::2], ("a", *NAMES[1::2]))]
    for steps in count():
        log, runs = log_of(frames)
        flush_each_frame(log, keeper := log.keeper(), merges=False)
        disk, writer = keeper.disk_index, DiskIndexWriter(keeper.disk_index, TINY)
        merge = writer.merge()
        is_over = any(next(merge, "over") for _ in range(steps))
        ends = [(name, len(runs.pop(name))) for name in ("a", "ab", "f")]
        entries = [(name, FoldEntry(0, 2, n + 1, 2, 0, 0, 0, [SenderRange(SENDERS[0], 1, n)])) for name, n in ends]
        [*disk.folds.write(0, entries)]
        writer.purge(0, [CountedFold(*entry, set()) for entry in entries])
        list(merge)
        [segment] = (one.id for one in disk.segments)
        assert [*disk.entries.names_between(segment, "", "\U0010ffff")] == sorted(runs)
        assert [name for name in NAMES if disk.senders(0, name, 9)] == sorted(runs)
        if is_over:
            break
    assert steps > 5


def test_a_purge_that_fails_on_a_full_disk_hides_no_session(monkeypatch):
    log, runs = log_of([[(name, SENDERS[0]) for name in NAMES]])
    flush_each_frame(log, keeper := log.keeper(), merges=False)
    monkeypatch.setattr(folds, "insert", mock.Mock(side_effect=sqlite3.OperationalError("database or disk is full")))
    assert not keeper.purge(0, [CountedFold(name, FoldEntry(0, 1, 2, 1, 0, 0, 0), set()) for name in ("aa", "a new one")])
    assert keeper.disk_index.last_seq([segment.id for segment in keeper.disk_index.segments], "aa") == 1
    assert_has(keeper.of(0), log, runs)


def test_a_listing_reads_each_bundle_once():
    log, _ = log_of([[(f"{k:03}", SENDERS[0]) for k in range(200)]])
    flush_each_frame(log, keeper := log.keeper(limits=tuned(TINY, index_step_entries_max=200)), merges=False)
    keeper.disk_index.database.set_trace_callback((statements := []).append)
    assert len(list_names(keeper.of(0), Among.WITH_MESSAGES, None, "", 999, bool)[0]) == 200
    assert 0 < len(statements) <= 200


def test_bundles_are_read_after_a_restart_and_an_interrupted_merge_leaves_none_behind(tmp_path):
    log, runs = log_of([[(name, SENDERS[0]) for name in names] for names in (NAMES[::2], NAMES[1::2])])
    flush_each_frame(log, keeper := log.keeper(tmp_path), merges=False)
    next(DiskIndexWriter(keeper.disk_index, TINY).merge())
    keeper.close()
    with contextlib.closing(log.keeper(tmp_path)) as again:
        assert_has(again.of(0), log, runs)
        again.tidy(FOR_EVER, rest=True)
        assert_has(again.of(0), log, runs)
        database = again.disk_index.database
        assert [*database.execute("SELECT DISTINCT segment FROM entries")] == [(one.id,) for one in again.disk_index.segments]
        assert [*database.execute("PRAGMA user_version")] == [(13,)], "an earlier release must not use this file"


@pytest.mark.parametrize("change", ["content = zeroblob(length(content))", "major = 0", "last = 'b'"])
def test_a_damaged_bundle_does_not_make_its_sessions_look_new(tmp_path, change):
    log, _ = log_of([[("a", SENDERS[0])]])
    flush_each_frame(log, keeper := log.keeper(tmp_path), merges=False)
    keeper.close()
    with contextlib.closing(sqlite3.connect(tmp_path / FILE, isolation_level=None)) as database:
        database.execute(f"UPDATE entries SET {change}")
    with contextlib.closing(log.keeper(tmp_path)) as again, pytest.raises(DiskIndexDamaged, match="bundle"):
        again.of(0).states([SessionStateQuery("a", [], [])], 64, LOTS)
