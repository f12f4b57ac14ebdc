"""A deleted session stays deleted, and its name can be used for a corrected file."""

import asyncio
import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pyarrow.parquet as pq
import pytest

from trilogue.client import ImportConflict, Unavailable
from trilogue.cluster import ImportReport, import_messages
from trilogue.cluster.running.locate import LocatedSystem
from trilogue.data_tools.export.exporting import ExportSelection, export
from trilogue.data_tools.importing.requests import Requests
from trilogue.testing import TestSystem

pytestmark = [pytest.mark.guarantee("G16"), pytest.mark.real_clock]
LONG = [str(k) for k in range(1000)]  # This takes several placements.


class Room:
    def __init__(self, system: TestSystem, folder: Path) -> None:
        self.system = system
        self.client = system.client
        self.path = folder / "rows"

    def load(self, bodies: Any, first_seq: int = 0, **options: Any) -> ImportReport:
        rows = ({"session": "room", "sender": "ann", "body": body} for body in bodies)
        numbered = (row | {"seq": seq} if first_seq else row for seq, row in enumerate(rows, first_seq))
        self.path.write_text("".join(json.dumps(row) + "\n" for row in numbered))
        return import_messages(self.path, **options)

    @property
    def messages(self) -> list[tuple[int, str]]:
        return [(one.seq, one.body.decode()) for one in self.client.history("room", last=10_000)]


@pytest.fixture
def room(tmp_path) -> Iterator[Room]:
    with TestSystem() as system:
        yield Room(system, tmp_path)


def before_placement(monkeypatch, number: int, action) -> None:
    """Run `action` once, before the placement of this number that has messages."""
    place, seen = Requests.place, []

    async def watched(requests, placement):
        seen.extend(placement.messages[:1])
        if placement.messages and len(seen) == number:
            await asyncio.to_thread(action)
        return await place(requests, placement)

    monkeypatch.setattr(Requests, "place", watched)


def crash() -> None:
    raise Unavailable("crashed")


@pytest.mark.parametrize("how", ["forget", "erase delete", "delete forget", "delete forget forget", "forget send delete"])
def test_a_corrected_file_brings_back_no_forgotten_or_erased_row_unasked(room, how) -> None:
    room.load("ab")
    for call in how.split():
        getattr(room.client, call)("room", *{"erase": [1], "send": [b"live"]}.get(call, []))
    assert not room.client.delete("room")
    with pytest.raises(ImportConflict, match=r"forgotten or erased.*--revive"):
        room.load("aB")
    assert room.messages == []
    room.load("aB", revive=["room"])
    assert room.messages == [*enumerate("aB", 4 if "send" in how else 3)]


@pytest.mark.parametrize(
    ("wrong", "right"), [("ab", "aB"), ("abc", "ab"), ("a", "xyz"), (LONG, [*LONG[:-1], "last"])], ids=range(4)
)
def test_a_corrected_file_continues_the_seqs_and_can_be_repeated_and_grown(room, wrong, right) -> None:
    room.load(wrong)
    room.client.delete("room")
    assert room.load(right, dry_run=True).preview[0]["seq"] == len(wrong) + 1
    assert [room.load(one).stored for one in (right, right, wrong, [*right, "more"])] == [len(right), 0, 0, 1]
    assert room.messages == [*enumerate([*right, "more"], len(wrong) + 1)]


def test_no_file_of_any_earlier_life_revives_a_session(room) -> None:
    files = ["ab", "cd", "efg"]
    for bodies in files:
        assert room.load(bodies).stored == len(bodies)
        room.client.send("room", b"live")
        room.client.delete("room")
    for bodies in files:
        assert "not imported again" in room.load(bodies).notes[0]
        with pytest.raises(ImportConflict, match=r"begins with messages that it had.*--revive"):
            room.load(bodies + "z")
    assert room.messages == []


def test_a_grown_file_adds_only_its_new_rows_to_a_deleted_session(room) -> None:
    room.load("ab")
    room.client.delete("room")
    assert [room.load(bodies).stored for bodies in ("abc", "abcde")] == [1, 2]
    assert room.messages == [(3, "c"), (4, "d"), (5, "e")]


@pytest.mark.parametrize("first_seq", [0, 1])
@pytest.mark.parametrize("bodies", ["ab", LONG], ids=len)
def test_a_session_is_revived_on_request_and_only_once(room, bodies, first_seq) -> None:
    room.load(bodies, first_seq)
    room.client.delete("room")
    assert [room.load(bodies, first_seq, revive=one).stored for one in ([], ["ro*"], ["ro*"])] == [0, len(bodies), 0]
    assert room.messages == [*enumerate(bodies, len(bodies) + 1)]


def test_rows_with_seqs_are_refused_in_the_deleted_part_and_keep_their_seqs_after_it(room) -> None:
    room.load("ab")
    room.client.delete("room")
    with pytest.raises(ImportConflict, match=r"was deleted up to seq 2.*--revive"):
        room.load("xyz", 1)
    assert [room.load("xy", 5).stored for _ in range(2)] == [2, 0]
    assert room.messages == [(3, ""), (4, ""), (5, "x"), (6, "y")]


def test_a_corrected_file_conflicts_with_messages_that_followed_the_deletion(room) -> None:
    room.load("ab")
    room.client.delete("room")
    room.client.send("room", b"live")
    with pytest.raises(ImportConflict, match="another message at seq 3"):
        room.load("xyz")


@pytest.mark.parametrize("form", ["export", "table"])
def test_an_export_does_not_revive_a_session(room, tmp_path, form) -> None:
    room.client.send("room", b"private")
    located = LocatedSystem(room.system.address.split(","), room.system.token, None)
    asyncio.run(export(located, str(tmp_path / "export"), ExportSelection([], None), lambda _: None))
    pq.write_table(room.client.table("room"), tmp_path / "table")
    room.client.forget("room")
    report = import_messages(tmp_path / form)
    assert (report.stored, room.messages) == (0, [])
    assert "not imported again" in report.notes[0]


def test_reviving_a_session_that_was_only_trimmed_warns(room) -> None:
    for body in (b"a", b"b"):
        room.client.send("room", body)
    located = LocatedSystem(room.system.address.split(","), room.system.token, None)
    asyncio.run(export(located, str(room.path), ExportSelection([], None), lambda _: None))
    room.client.trim("room", before=2)
    assert "no trimmed messages" in import_messages(room.path, revive=["room"]).notes[0]


@pytest.mark.parametrize("how", ["delete", "forget"])
def test_a_second_import_repeats_the_deletions_of_the_source(room, tmp_path, how) -> None:
    def export_source() -> None:
        located = LocatedSystem(room.system.address.split(","), room.system.token, None)
        asyncio.run(export(located, str(tmp_path / "export"), ExportSelection([], None), lambda _: None))

    for session in ("kept", "gone"):
        room.client.send(session, b"private")
    export_source()
    with TestSystem() as target:
        assert import_messages(tmp_path / "export").notes == ()
        getattr(room.client, how)("gone")
        export_source()
        assert import_messages(tmp_path / "export").notes == ()
        assert [one.session for one in target.client.sessions()] == ["kept"]
    with TestSystem():
        assert import_messages(tmp_path / "export").notes == ()


@pytest.mark.parametrize("placement", [2, 3])
def test_an_interrupted_import_into_a_deleted_session_resumes_even_after_a_trim(room, monkeypatch, placement) -> None:
    room.load("ab")
    room.client.delete("room")
    before_placement(monkeypatch, placement, crash)
    with pytest.raises(Unavailable):
        room.load(LONG)
    head = room.client.heads(["room"])["room"]
    room.client.trim("room", before=head + 1)
    room.load(LONG)
    assert room.messages == [*enumerate(LONG, 3)][head - 2 :]


def test_repeating_an_interrupted_import_does_not_revive_a_session(room, monkeypatch) -> None:
    before_placement(monkeypatch, 3, crash)
    with pytest.raises(Unavailable):
        room.load(LONG)
    room.client.forget("room")
    assert (room.load(LONG).stored, room.messages) == (0, [])


def test_a_session_that_is_deleted_during_its_import_stays_deleted(room, monkeypatch) -> None:
    before_placement(monkeypatch, 3, lambda: room.client.forget("room"))
    with pytest.raises(ImportConflict, match="was deleted during the import"):
        room.load(LONG)
    assert (room.load(LONG).stored, room.messages) == (0, [])
