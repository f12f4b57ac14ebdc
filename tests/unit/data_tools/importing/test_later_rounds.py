"""A later round of a move looks only at the sessions that have changed, and misses no kind of change."""

import asyncio
import shutil
from collections import Counter

import pytest

from moving import export_to, load
from trilogue.actors.index.partition import PartitionIndex
from trilogue.data_tools.export import exporting
from trilogue.testing import TestSystem

pytestmark = pytest.mark.real_clock
NAMES = [f"room-{k}" for k in range(40)]


@pytest.fixture
def old():
    with TestSystem(partitions=2) as system:
        system.client.post_many([(name, b"%d" % k) for name in NAMES for k in range(3)], keys=[*map(str, range(120))]).result()
        system.client.trim("room-0", before=2)
        yield system


@pytest.fixture
def new(old):
    with TestSystem() as system:
        yield system


@pytest.fixture
def move(old, new, tmp_path):
    def one_round(place="moved", last=False, **options):
        export_to(old, tmp_path / place, last=last)
        return load(new, tmp_path / place, **options)

    return one_round


def contents(system):
    names = [one.session for one in system.client.sessions("*")]
    return {name: [(one.seq, one.body, one.edit) for one in system.client.history(name, last=100)] for name in names}


@pytest.mark.part("programs")
def test_a_round_looks_up_only_the_changed_sessions(old, new, move, monkeypatch):
    move()
    looked_up = Counter()

    def counting(method):
        return lambda index, session, *more, **named: looked_up.update([session]) or method(index, session, *more, **named)

    for name in ("names_between", "deleted_upto", "last_seq"):
        monkeypatch.setattr(PartitionIndex, name, counting(getattr(PartitionIndex, name)))
    monkeypatch.setattr("trilogue.Client.heads", lambda *_: pytest.fail("the import has asked for last seqs"))
    report = move()
    assert (report.stored, report.already_present, report.sessions) == (0, 119, 40)
    assert not looked_up.keys() & {"", *NAMES}  # A listing of all sessions begins after "".
    monkeypatch.undo()
    old.client.send("room-7", b"more")
    report = move()
    assert (report.stored, report.already_present, report.sessions) == (1, 119, 40)


@pytest.mark.part("programs")
def test_a_round_without_changes_reads_nothing_about_each_session(old, new, move, monkeypatch):
    old.client.replace("room-1", 2, b"edited")
    first = move()
    for reader in ("export.exporting.read_ranges", "importing.copying.read_ranges", "importing.descriptions.read_session_page"):
        monkeypatch.setattr(f"trilogue.data_tools.{reader}", lambda *_: pytest.fail("a file was read"))
    monkeypatch.setattr(PartitionIndex, "edits", lambda *_: pytest.fail("the edits were listed"))
    for _ in range(2):
        report = move()
        assert (report.stored, report.already_present, report.sessions) == (0, first.stored, 40)
    monkeypatch.undo()
    old.client.delete("room-4")
    assert [move().sessions, move().sessions, move(last=True).sessions] == [39, 39, 39]
    assert contents(new) == contents(old)


@pytest.mark.part("programs")
def test_an_edit_that_is_newer_than_its_row_arrives_with_the_next_round(old, new, move, monkeypatch):
    async def edit_before(*arguments, take=exporting.take_survey):
        await asyncio.to_thread(old.client.replace, "room-1", 2, b"edited")
        return await take(*arguments)

    monkeypatch.setattr(exporting, "take_survey", edit_before)
    move()
    monkeypatch.undo()
    assert move().edited == 1
    assert contents(new) == contents(old)


@pytest.mark.part("programs")
def test_each_kind_of_change_arrives_with_the_next_round(old, new, move):
    move()
    for change in (
        lambda client: client.replace("room-1", 2, b"edited"),
        lambda client: client.erase("room-2", 1),
        lambda client: client.trim("room-3", before=3),
        lambda client: client.delete("room-4"),
        lambda client: client.send("room-4", b"anew"),
        lambda client: client.send("other", b"first", key="late"),
        lambda client: client.trim("room-0", before=3),
    ):
        change(old.client)
        move()
        assert contents(new) == contents(old)
    move(last=True)
    assert new.client.send("other", b"first", key="late").duplicate
    assert new.client.send("room-9", b"0", key="27").duplicate


@pytest.mark.part("programs")
def test_a_copy_of_the_export_that_was_continued_separately_loses_nothing(old, new, move, tmp_path):
    move()
    shutil.copytree(tmp_path / "moved", tmp_path / "copy")
    old.client.send("room-1", b"in both")
    move()
    old.client.send("room-1", b"only in the copy")
    assert move("copy").stored == 1
    assert contents(new) == contents(old)


@pytest.mark.part("programs")
def test_sessions_that_a_round_has_excluded_are_not_taken_for_copied(old, new, move):
    move(exclude=["room-1"])
    assert move().stored == 3


@pytest.mark.part("programs")
def test_a_run_without_changes_replaces_damaged_notes(old, new, move, tmp_path):
    export_to(old, tmp_path / "moved")
    notes = [*(tmp_path / "moved").glob("*/_sessions-*")]
    assert len(notes) == 2
    for path in notes:
        path.write_bytes(b"damaged")
    move(last=True)
    assert contents(new) == contents(old)
    assert new.client.send("room-9", b"0", key="27").duplicate


@pytest.mark.part("programs")
def test_a_row_that_was_too_recent_for_its_round_arrives_with_the_next(old, new, move, monkeypatch):
    async def send_after(*arguments, begin=exporting.begin_round):
        begun = await begin(*arguments)
        await asyncio.to_thread(old.advance, seconds=2)
        await asyncio.to_thread(old.client.send, "room-1", b"during the export", key="late")
        return begun

    monkeypatch.setattr(exporting, "begin_round", send_after)
    assert move().stored == 119
    monkeypatch.undo()
    assert move(last=True).stored == 1
    assert new.client.send("room-1", b"during the export", key="late").duplicate
