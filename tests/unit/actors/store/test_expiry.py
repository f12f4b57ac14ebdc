"""Retention by session name: what a store returns and frees after EXPIRY records."""

import contextlib
import sqlite3
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from trilogue import wire
from trilogue.actors.protocol.format.records import EXPIRY, FLOOR, TRIM
from trilogue.actors.protocol.limits import MIB, tuned
from trilogue.actors.store.pattern_scan import _watermarks_at, origin_of
from trilogue.actors.store.reader import StoreReader
from trimmed_store import SMALL, Store, filled, run, seqs


@pytest.fixture
def store(tmp_path: Path) -> Iterator[Store]:
    """A store whose 200 frames alternate between the sessions "s" and "t", with four messages each."""
    made = filled(tmp_path / "store")
    yield made
    made.close()


def expiry(*rules: tuple[str, int, int]) -> tuple[Any, ...]:
    return EXPIRY, rules, 9


def first_seqs(store: Store) -> list[int]:
    """Return the first seq of "s" and of "t", after checking that it and all later messages are readable."""
    found = []
    for session in "st":
        first = page if isinstance(page := store.runs(session, 0), int) else 1
        assert seqs(store.runs(session, first - 1)) == [*range(first, 401)]
        found.append(first)
    return found


@pytest.mark.sampled("core", every=3)
@pytest.mark.parametrize(
    ("records", "expected"),
    [
        ([expiry(("s", 0, 0), ("*", 150, 0))], [1, 301]),
        ([expiry(("*", 150, 0), ("s", 0, 0))], [301, 301]),
        ([expiry(("[t-z]", 200, 0))], [1, 401]),
        ([expiry(("s", 200, 1), ("t", 150, 6))], [400, 295]),
        ([expiry(("*", 200, 1_000))], [1, 1]),
        ([expiry(("*", 150, 0)), expiry(("*", 20, 0))], [301, 301]),
        ([expiry(("*", 150, 0)), expiry(("s", 0, 0), ("*", 160, 0))], [301, 321]),
        ([(FLOOR, 100, 9), expiry(("s", 0, 0), ("*", 100, 1))], [201, 201]),
        ([expiry(("*", 100, 1)), (TRIM, "s", 401, 9)], [401, 200]),
    ],
)
def test_each_session_expires_by_the_first_rule_that_matches_it(store: Store, records: list[Any], expected: list[int]) -> None:
    """Removed messages stay removed after a restart and after a rebuild of the index."""
    store.append(*records)
    store.catch_up()
    assert first_seqs(store) == expected
    store.write_index()
    store.thin()
    with contextlib.closing(store.reopen()) as again:
        assert first_seqs(again) == expected
        again.indexes.discard("as a test wants it")
        again.catch_up()
        assert first_seqs(again) == expected
        assert again.originals("t", 1, 400) == {n: n for n in range(1, 401)}


def test_disk_space_of_a_session_is_freed_only_by_the_retention_rule_that_applies_to_it(store: Store) -> None:
    before = store.disk_bytes()
    store.append(expiry(("s", 0, 0), ("*", 200, 0)))
    store.thin()
    assert before - 450_000 < store.disk_bytes() < before - 300_000
    with contextlib.closing(store.reopen()) as again:
        again.append(expiry(("s", 200, 0), ("*", 200, 0)))
        again.thin()
        assert again.disk_bytes() < before - 700_000


def test_retention_frees_the_last_message_of_a_session_only_after_a_newer_one_arrives(tmp_path: Path) -> None:
    names = [f"state-{k}" for k in range(400)]
    with contextlib.closing(Store(tmp_path / "store")) as store:
        for name in names:
            upto = store.append(run(name, 1, count=1))
        store.append(expiry(("*", upto, 1)))
        store.thin()
        assert store.compactor.segments_compacted == 0
        for name in names:
            upto = store.append(run(name, 2, count=1))
        before = store.disk_bytes()
        store.append(expiry(("*", upto, 1)))
        store.thin()
        assert store.disk_bytes() < before - 300_000
        assert {(store.runs(name, 0), *seqs(store.runs(name, 1))) for name in names} == {(2, 2)}


def test_a_segment_that_is_trimmed_gradually_keeps_shrinking(tmp_path: Path) -> None:
    with contextlib.closing(Store(tmp_path / "store", limits=tuned(journal_file_bytes=8 * MIB))) as store:
        for k in range(90):
            store.append(run("s", 100 * k + 1, count=100))
        for before in (7_001, 9_001):
            store.append((TRIM, "s", before, 9))
            store.thin()
        assert store.journal.size_of(1) < 100_000


def test_nothing_has_expired_in_a_partition_without_frames(store: Store) -> None:
    reader = StoreReader(store.journal, store.held, store.indexes, store.found_bad, SMALL)
    assert reader.reading(wire.Old(100, 1, [["*", 0]]).at(1, 0))() == 0


def test_an_index_of_the_previous_format_is_rebuilt(store: Store) -> None:
    store.append((FLOOR, 100, 9))
    store.catch_up()
    store.write_index()
    store.close()
    with contextlib.closing(sqlite3.connect(store.directory / "index.db")) as database:
        database.executescript("ALTER TABLE segments DROP COLUMN expiries; PRAGMA user_version = 7")
    with contextlib.closing(Store(store.directory)) as again:
        assert again.indexes.disk_index.segments == []
        again.catch_up()
        assert first_seqs(again) == [201, 201]


def test_expired_messages_are_freed_even_if_their_frames_also_hold_permanent_messages(tmp_path: Path) -> None:
    with contextlib.closing(Store(tmp_path / "store")) as store:
        for k in range(100):
            upto = store.append(*(run(session, 4 * k + 1) for session in ("order", "tokens", "log")))
        before = store.disk_bytes()
        store.append(expiry(("order", 0, 0), ("tokens", upto, 0), ("log", upto, 6)))
        store.thin()
        assert store.disk_bytes() < before // 2
        assert seqs(store.runs("order", 0)) == [*range(1, 401)]
        assert (store.runs("tokens", 0), store.runs("log", 0), seqs(store.runs("log", 394))) == (401, 395, [*range(395, 401)])


def test_new_retention_rules_do_not_change_what_a_pattern_reader_treats_as_deleted_before_its_start(store: Store) -> None:
    """The baseline records what retention had already removed when the reader started."""
    store.append(expiry(("t", 150, 0), ("s", 100, 0)))
    store.catch_up()
    _, baseline = origin_of(store.indexes.of(0))
    store.append(expiry(("t", 160, 0), ("*", 160, 0)))
    store.catch_up()
    rebuilt = _watermarks_at(baseline, store.indexes.of(0).watermarks)
    assert [rebuilt.floor_of(session) for session in ("t", "other")] == [150, 0]
