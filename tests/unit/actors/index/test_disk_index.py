"""The on-disk index survives restarts, and is discarded whenever it might not match the journal."""

import cProfile
import re
import sqlite3
from collections.abc import Callable
from pathlib import Path

import pytest

from indexed_log import FOR_EVER, SENDERS, SMALL, TINY, Log
from page_rows import messages_of
from trilogue.actors.index import disk_index
from trilogue.actors.index.disk_index import FILE, DiskIndex, DiskIndexDamaged, Segment, crc_of
from trilogue.actors.index.disk_writer import DiskIndexWriter
from trilogue.actors.index.manager import IndexManager
from trilogue.actors.protocol.format.records import RUN, Run
from trilogue.actors.protocol.ids import STREAMED, STREAMS
from trilogue.actors.protocol.limits import tuned
from trilogue.wire import SessionStateQuery

STEPS = [(k % 3, k % 2, 1 + k % 3) for k in range(40)]
LOTS = 1 << 30
TABLES = ("entries", "senders")


class Reads:
    """Counts the frames that are read."""

    def __init__(self, log: Log) -> None:
        self.log, self.read = log, list[int]()

    def __call__(self, index: int) -> bytes:
        self.read.append(index)
        return self.log.frame(index)


def written(log: Log, directory: Path, upto: int | None = None) -> None:
    """Index the log, flush the whole index to `directory`, and close it."""
    keeper = log.keeper(directory)
    log.index(keeper, upto)
    keeper.tidy(FOR_EVER, rest=True)
    keeper.close()


def frames_read(log: Log, keeper: IndexManager) -> list[int]:
    reads = Reads(log)
    assert keeper.advance(0, len(log.frames), reads, FOR_EVER)
    for session, messages in log.messages.items():
        runs = keeper.of(0).runs(session, 0, 1000, LOTS, log.read)
        assert [message for run in runs for message in messages_of(run)] == messages
        [[last_seq, last_n, *_]] = keeper.of(0).states([SessionStateQuery(session, [], [])], 64, LOTS)[2]
        assert (last_seq, last_n) == (len(messages), log.last_n(session))
    return reads.read


def test_indexed_frames_are_not_read_again_after_a_restart(tmp_path: Path) -> None:
    log = Log(STEPS)
    written(log, tmp_path, 20)
    assert frames_read(log, log.keeper(tmp_path)) == list(range(21, len(log.frames) + 1))


def test_crash_during_a_flush_leaves_the_index_unchanged(tmp_path: Path) -> None:
    log = Log(STEPS)
    written(log, tmp_path, 10)
    keeper = log.keeper(tmp_path)
    index = log.index(keeper)
    job = DiskIndexWriter(keeper.disk_index, TINY).flush(0, index.leave())
    next(job), next(job)
    keeper.close()
    again = log.keeper(tmp_path)
    assert frames_read(log, again) == list(range(11, len(log.frames) + 1))
    again.tidy(FOR_EVER, rest=True)
    assert frames_read(log, again) == [], "what the dead process left does not stand in the way"


@pytest.mark.parametrize("mark", ["mark of another incarnation"])
def test_index_of_another_incarnation_is_discarded(tmp_path: Path, mark: str) -> None:
    log = Log(STEPS)
    written(log, tmp_path)
    assert len(frames_read(log, log.keeper(tmp_path, mark))) == len(log.frames)


def test_index_is_discarded_if_it_was_built_from_other_frames_than_the_journal_holds(tmp_path: Path) -> None:
    written(Log([*STEPS, (0, 0, 2)]), tmp_path)
    log = Log([*STEPS, (1, 1, 3), (1, 1, 3)])
    assert len(frames_read(log, log.keeper(tmp_path))) == len(log.frames)


def test_index_that_is_ahead_of_the_journal_is_discarded(tmp_path: Path) -> None:
    written(Log(STEPS), tmp_path)
    log = Log(STEPS[:20])
    assert len(frames_read(log, log.keeper(tmp_path))) == len(log.frames)


def torn(path: Path) -> None:
    path.write_bytes(path.read_bytes()[:5000])


def no_sqlite_file(path: Path) -> None:
    path.write_bytes(b"x" * 100_000)


def empty(path: Path) -> None:
    path.write_bytes(b"")


@pytest.mark.parametrize("damage", [torn, no_sqlite_file, empty, Path.unlink])
def test_index_that_sqlite_cannot_read_is_rebuilt(tmp_path: Path, damage: Callable[[Path], None]) -> None:
    log = Log(STEPS)
    written(log, tmp_path)
    damage(tmp_path / FILE)
    assert len(frames_read(log, log.keeper(tmp_path))) == len(log.frames)


@pytest.mark.parametrize(
    "change",
    [
        "UPDATE entries SET major = major + 1 WHERE last = 's'",
        "UPDATE entries SET content = zeroblob(length(content)) WHERE last = 's'",
        "UPDATE senders SET last_n = last_n - 1 WHERE session = 's'",
        "UPDATE filters SET words = zeroblob(length(words))",
        "DELETE FROM entries WHERE id = 1",
    ],
)
def test_corrupted_row_is_never_used(tmp_path: Path, change: str) -> None:
    log = Log(STEPS)
    written(log, tmp_path)
    with sqlite3.connect(tmp_path / FILE) as database:
        assert database.execute(change).rowcount > 0
    database.close()
    index = log.index(log.keeper(tmp_path))

    def ask() -> None:
        index.states([SessionStateQuery("s", [], [])], 64, LOTS)
        index.runs("s", 0, 1000, LOTS, log.read)

    with pytest.raises(DiskIndexDamaged):
        ask()


def test_deleting_the_last_index_row_of_a_session_is_detected_as_damage(tmp_path: Path) -> None:
    log = Log(STEPS)
    written(log, tmp_path, 20)
    with sqlite3.connect(tmp_path / FILE) as database:
        database.execute("DELETE FROM entries WHERE id = (SELECT max(id) FROM entries WHERE last = 's')")
    database.close()
    index = log.index(log.keeper(tmp_path))
    with pytest.raises(DiskIndexDamaged, match="hole"):
        index.runs("s", 0, 1000, LOTS, log.read)
    with pytest.raises(DiskIndexDamaged, match="hole"):
        index.states([SessionStateQuery("s", [], [])], 64, LOTS)


def test_merges_keep_only_the_highest_number_of_a_stream() -> None:
    log, stream = Log([]), STREAMED.ljust(32, "0")
    keeper = log.keeper()
    for n in range(1, 9):
        log.append([Run(RUN, "s", f"ann/{stream}", 10 * n, n, 5, [7], [b""])])
        index = log.index(keeper)
        keeper.tidy(FOR_EVER, rest=True)
    assert keeper.disk_index.database.execute("SELECT number FROM streams").fetchall() == [(80,)]
    assert index.states([SessionStateQuery(STREAMS, [stream], [])], 64, LOTS)[2][0][1] == {stream: 80}


def test_discarded_index_is_rebuilt_from_the_journal(tmp_path: Path) -> None:
    log = Log(STEPS)
    written(log, tmp_path)
    keeper = log.keeper(tmp_path)
    keeper.discard("a test says so")
    assert len(frames_read(log, keeper)) == len(log.frames)
    assert keeper.status()["rebuilds"] == 1


def test_on_a_full_disk_recent_entries_are_served_from_memory(tmp_path: Path) -> None:
    log = Log([(k % 3, k % 2, 1) for k in range(3000)])
    written(log, tmp_path, 10)
    now = 0.0
    keeper = IndexManager(tmp_path, "mark", log.crc_at, tuned(SMALL, index_step_entries_max=100), lambda: now)
    log.index(keeper, 2000)
    database = keeper.disk_index.database
    (pages,) = database.execute("PRAGMA page_count").fetchone()
    database.execute(f"PRAGMA max_page_count = {pages + 4}")  # Leave room for only some of the rows.
    assert not keeper.tidy(FOR_EVER, rest=True)
    assert keeper.status()["trouble"] == "database or disk is full"
    assert frames_read(log, keeper) == list(range(2001, len(log.frames) + 1))
    database.execute("PRAGMA max_page_count = 1000000")
    keeper.tidy(FOR_EVER, rest=True)
    assert keeper.status()["trouble"] != "", "it is not tried again at once"
    now = 10.0
    keeper.tidy(FOR_EVER, rest=True)
    assert keeper.status()["trouble"] == ""
    held = {row[0] for table in TABLES for row in keeper.disk_index.database.execute(f"SELECT segment FROM {table}")}
    assert held == {segment.id for segment in keeper.disk_index.segments}, "what was begun in vain is removed"
    keeper.close()
    assert frames_read(log, log.keeper(tmp_path)) == []


@pytest.mark.part("core")
def test_memory_is_bounded_while_a_long_journal_is_read() -> None:
    log = Log([(k % 3, k % 2, 1) for k in range(3000)])
    limits = tuned(TINY, index_recent_bytes_max=20_000, index_resting_bytes_max=20_000)
    keeper = IndexManager(None, "mark", log.crc_at, limits)
    largest = 0

    def frame(index: int) -> bytes:
        nonlocal largest
        largest = max(largest, keeper.of(0).size_bytes)
        return log.frame(index)

    assert keeper.advance(0, len(log.frames), frame, FOR_EVER)
    assert 19_000 <= largest <= 2 * 20_000 + 1000
    assert frames_read(log, keeper) == []
    [record] = keeper.of(0).recall("s", SENDERS[0], 2, 2, log.read)
    assert isinstance(record, Run)
    assert record.first_seq == 3, "the oldest are found again"


@pytest.mark.part("core")
def test_disk_space_of_merged_segments_is_freed(tmp_path: Path) -> None:
    log = Log([(k % 3, k % 2, 1) for k in range(8000)])
    keeper = log.keeper(tmp_path, limits=SMALL)
    for upto in range(1000, 8001, 1000):
        log.index(keeper, upto)
        while keeper.tidy(FOR_EVER, rest=True):
            pass
    database = keeper.disk_index.database
    pages, free = (database.execute(f"PRAGMA {what}").fetchone()[0] for what in ("page_count", "freelist_count"))
    assert free <= max(64, pages // 4)
    [[last_seq, *_]] = keeper.of(0).states([SessionStateQuery("s", [], [])], 64, LOTS)[2]
    assert last_seq == len(log.messages["s"])


def test_store_without_space_for_an_index_file_serves_from_memory(tmp_path: Path) -> None:
    log = Log(STEPS)
    keeper = log.keeper(tmp_path / "not there")
    log.index(keeper)
    keeper.tidy(FOR_EVER, rest=True)
    assert frames_read(log, keeper) == []
    assert "unable to open" in keeper.status()["trouble"]


QUERIES = {
    name: query.replace("{}", "trims")
    for name, query in (vars(disk_index) | vars(DiskIndex.open(None, "m").entries)).items()
    if isinstance(query, str) and query.startswith("SELECT") and name not in ("_HIGHEST", "_SENDERS")
}


@pytest.mark.parametrize("name", QUERIES)
def test_no_query_scans_a_potentially_large_table(name: str) -> None:
    """SQLite may reorder a join, so that each page of a session scans the trims of all other sessions."""
    query = QUERIES[name]
    arguments = [1] * max([int(number) for number in re.findall(r"[?](\d)", query)] or [query.count("?")])
    plan = [row[3] for row in DiskIndex.open(None, "m").database.execute(f"EXPLAIN QUERY PLAN {query}", arguments)]
    assert [step for step in plan if step.startswith("SCAN") and step not in ("SCAN segments", "SCAN names")] == []
    assert not any("TEMP B-TREE" in step for step in plan)


def test_trimmed_sessions_are_listed_in_name_order_with_their_first_available_seq() -> None:
    on_disk = DiskIndex.open(None, "m")
    rows = {1: ["a", "c", "e", "g"], 2: ["a", "b", "c"], 3: ["c", "f"], 4: ["d"]}
    for segment, names in rows.items():
        on_disk.segments.append(Segment(segment, int(segment == 4), 0, 10 * segment, 0, 0, 0))
        for name in names:
            for before in (5, 10 - segment):
                on_disk.database.execute("INSERT INTO trims VALUES (?, ?, ?, ?)", (segment, name, before, crc_of(name, before)))
    found: list[tuple[str, int]] = []
    while some := on_disk.trimmed_sessions(0, found[-1][0] if found else "", 2):
        found += some
    assert found == [("a", 9), ("b", 8), ("c", 9), ("e", 9), ("f", 7), ("g", 9)]
    assert on_disk.trimmed_sessions(1, "", 2) == [("d", 6)]


def test_the_cost_of_looking_up_a_sender_does_not_grow_with_the_other_senders(tmp_path: Path) -> None:
    def function_calls(senders: int) -> int:
        log = Log([])
        log.append([Run(RUN, "s", f"sender-{k}", 1, k + 1, 5, [7], [b""]) for k in range(senders)])
        index = log.index(log.keeper(tmp_path / str(senders)))
        index.states([SessionStateQuery("s", [], [])], 64, LOTS)
        with cProfile.Profile() as profile:
            [state] = index.states([SessionStateQuery("s", ["sender-99"], [])], 64, LOTS)[2]
        assert state[:3] == [senders, {"sender-99": 1}, False]
        return sum(one.callcount for one in profile.getstats())

    assert function_calls(1_000) < 2 * function_calls(100)
