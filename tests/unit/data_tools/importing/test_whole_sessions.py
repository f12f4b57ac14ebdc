"""A later round of a move replaces what an earlier one has stored."""

import asyncio
from unittest import mock

import pytest

from bounded_system import give_clients
from moving import export_to, load, located
from trilogue.actors.protocol.sequencing.mutations import APPEND, CREATE, Mutation
from trilogue.client import InvalidImport, Prefix, Rights, SessionClosed, UsageError, new_token
from trilogue.client.client import parts_of
from trilogue.data_tools.export import sessions, survey
from trilogue.data_tools.export.comparison import compare
from trilogue.testing import TestSystem

pytestmark = pytest.mark.real_clock


@pytest.fixture
def old():
    with TestSystem(partitions=2) as system:
        system.client.send_batch("room", [b"a", b"b", b"c"])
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


def shown(system, session="room"):
    return [(one.seq, one.body) for one in system.client.history(session, last=100)]


def with_mutations(system, use):
    async def run():
        async with system.async_client() as client:
            return await use(parts_of(client).mutations)

    return asyncio.run(run())


def close(system):
    with_mutations(system, lambda mutations: mutations.once(Mutation("room", APPEND, closes=True), "ann"))


@pytest.mark.part("core")
def test_each_round_repeats_the_edits_and_trims_and_the_last_one_closes_sessions(old, new, move) -> None:
    for seq in (1, 2, 3):
        old.client.replace("room", seq, b"first")
    assert move().edited == 0
    old.client.erase("room", 3)
    old.client.trim("room", before=2)
    for body, edited in (b"second", 2), (b"first", 1), (b"second", 1):
        old.client.replace("room", 2, body)
        assert (move().edited, shown(new)) == (edited, [(2, body), (3, b"")])
    close(old)
    assert move(last=True).edited == 0
    with pytest.raises(SessionClosed):
        new.client.send("room", b"late")


@pytest.mark.part("programs")
def test_trimmed_rows_are_skipped_unless_they_are_revived(old, new, move, tmp_path) -> None:
    export_to(old, tmp_path / "moved")
    old.client.trim("room", before=3)
    report = move()
    assert (report.stored, report.already_present, shown(new)) == (1, 2, [(3, b"c")])
    with TestSystem() as plain, TestSystem() as archive:
        [note] = [one for one in load(plain, tmp_path / "moved", messages_only=True).notes if "trimmed" in one]
        assert (note.endswith("unless --revive names their sessions (2 rows)"), shown(plain)) == (True, [(3, b"c")])
        with pytest.raises(UsageError, match="add --messages-only"):
            load(archive, tmp_path / "moved", revive=["*"])
        load(archive, tmp_path / "moved", revive=["*"], messages_only=True)
        assert shown(archive) == [(1, b"a"), (2, b"b"), (3, b"c")]


@pytest.mark.part("programs")
def test_any_number_of_messages_may_expire_between_two_rounds(old, new, move) -> None:
    move()
    for _ in range(2):
        last = old.client.send_batch("room", [b"x"] * 9)[-1].seq
        old.client.trim("room", before=last)
        move()
        assert shown(new) == [(last, b"x")]


@pytest.mark.part("programs")
def test_a_closed_session_is_deleted_and_created_again_by_another_member(old, new, move) -> None:
    close(old)
    move()
    old.client.delete("room")
    with_mutations(old, lambda mutations: mutations.create(Mutation("room", CREATE, content_type="text/plain"), "bob"))
    old.client.send("room", b"anew")
    move(last=True)
    assert shown(new) == [(4, b"anew")]
    assert with_mutations(new, lambda mutations: mutations.created_life("room", "bob")) == 1
    assert with_mutations(new, lambda mutations: mutations.created_life("room", "ann")) is None


def test_an_edit_during_an_export_arrives_with_the_next_round(old, new, move, monkeypatch) -> None:
    def edit_first(*arguments):
        old.client.replace("room", 1, b"late")
        monkeypatch.undo()
        return sessions.write_sessions_of(*arguments)

    async def in_thread(*arguments):
        return await (await asyncio.to_thread(edit_first, *arguments))

    monkeypatch.setattr(survey, "write_sessions_of", in_thread)
    move()
    assert shown(new)[0] == (1, b"a")
    assert (move().notes, shown(new)[0]) == ((), (1, b"late"))


@pytest.mark.part("programs")
def test_a_run_with_a_restricted_token_is_no_round_and_blocks_no_later_one(old, new, move, tmp_path) -> None:
    move()
    old.client.replace("room", 1, b"first")
    export_to(old, tmp_path / "moved", token=new_token(old.token, Rights("reader", read=[Prefix("")])))
    with pytest.raises(InvalidImport, match="had a restricted token"):
        load(new, tmp_path / "moved")
    old.client.replace("room", 1, b"second")
    move()
    assert shown(new)[0] == (1, b"second")


def test_excluded_sessions_and_dry_runs_change_nothing(old, new, move) -> None:
    old.client.trim("room", before=4)
    move(dry_run=True)
    assert move(exclude=["room"]).notes == ()
    assert new.client.heads(["room"]) == {"room": 0}


@pytest.mark.part("programs")
def test_a_lost_description_is_reported_and_written_again(old, new, move, tmp_path, monkeypatch) -> None:
    give_clients(monkeypatch, export_file_items_max=2)
    for seq in (1, 2, 3):
        old.client.replace("room", seq, b"new")
    export_to(old, tmp_path / "moved")
    [_, last] = sorted(tmp_path.glob("moved/*/_sessions*"))
    last.unlink()
    with pytest.raises(InvalidImport, match="describes the sessions, but it is missing"):
        load(new, tmp_path / "moved")
    [problem] = asyncio.run(compare(located(old), str(tmp_path / "moved"), mock.Mock()))["problems"]
    assert "describes sessions" in problem["text"]
    move()
    assert [one.edit for one in new.client.history("room")] == ["replaced"] * 3
