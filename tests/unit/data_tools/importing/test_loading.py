"""An import gives each message its seq once, or refuses the session by name."""

import asyncio
import json
import re
import tarfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import msgspec
import pyarrow.dataset
import pytest

from raw_messages import received
from trilogue import wire
from trilogue.actors.protocol.errors import ProtocolError
from trilogue.actors.protocol.limits import DEFAULT_LIMITS
from trilogue.actors.protocol.sequencing.mutations import MutationOutcome
from trilogue.actors.protocol.sequencing.placements import Placement, placement_of
from trilogue.actors.protocol.sequencing.sequencer import Sequencer
from trilogue.cli import main as cli
from trilogue.client import (
    Client,
    Forbidden,
    HistoryTrimmed,
    ImportConflict,
    InvalidImport,
    Prefix,
    Rights,
    Unavailable,
    new_token,
)
from trilogue.client.client import parts_of
from trilogue.client.connection.links import Links
from trilogue.cluster import App, import_messages
from trilogue.cluster.running.locate import LocatedSystem
from trilogue.cluster.verify.log_checker import Findings, PartitionChecker
from trilogue.data_tools.export.exporting import ExportSelection, export
from trilogue.data_tools.importing.loading import Loader
from trilogue.testing import TestSystem
from unread import numbers_of

pytestmark = [pytest.mark.guarantee("G16"), pytest.mark.quick, pytest.mark.real_clock]
GOLDEN = Path(__file__).parents[3] / "compat" / "golden"


@pytest.fixture
def system() -> Iterator[TestSystem]:
    with TestSystem(partitions=3) as system:
        yield system


def written(path: Path, *rows: tuple[Any, ...]) -> Path:
    """Write (session, body) or (session, body, seq) rows as JSON Lines."""
    records = ({"sender": "ann", **dict(zip(("session", "body", "seq"), row, strict=False))} for row in rows)
    path.write_text("".join(json.dumps(record) + "\n" for record in records))
    return path


def bodies(system: TestSystem, session: str, after: int = 0) -> list[str]:
    return [one.body.decode() for one in system.client.history(session, after, limit=10_000)]


def export_to(system: TestSystem, directory: Path) -> Path:
    located = LocatedSystem(system.address.split(","), system.token, None)
    asyncio.run(export(located, str(directory), ExportSelection([], None), lambda _: None))
    return directory


def rows_in(directory: Path) -> list[tuple[Any, ...]]:
    table = pyarrow.dataset.dataset(directory, partitioning="hive").to_table(["session", "seq", "sender", "body", "sent_at"])
    return sorted(tuple(row.values()) for row in table.to_pylist())


def test_export_keeps_its_seqs_in_a_system_with_more_partitions(tmp_path) -> None:
    with TestSystem(partitions=2) as old:
        client = old.client
        for k in range(40):
            client.send(f"room-{k % 8}", bytes([255, k]), sender=f"user-{k % 3}", headers={"k": str(k)} if k % 5 else None)
        client.write("account", b"opened", n=1)
        client.trim("room-0", before=4)
        client.erase("room-1", 2)
        client.replace("room-2", 3, b"replaced")
        client.read("room-3", 2, member="ann")
        export_to(old, tmp_path / "old")
    with TestSystem(partitions=5) as new:
        report, client = import_messages(tmp_path / "old", source_stopped=True), new.client
        assert (report.stored, report.sessions) == (39, 10)
        assert report.notes == ()
        assert rows_in(export_to(new, tmp_path / "new")) == rows_in(tmp_path / "old")
        with pytest.raises(HistoryTrimmed) as trimmed:
            client.history("room-0")
        assert trimmed.value.first_available == 4
        assert [one.edit for one in client.history("room-1", limit=3)] == ["", "erased", ""]
        assert [one.headers for one in client.history("room-2", limit=3)] == [{"k": "2"}, {}, {"k": "18"}]
        assert numbers_of(client.unread_counts("ann", read=[Prefix("")])) == {"room-3": 3}
        assert (client.send("room-0", b"next").seq, client.write("account", b"next", n=2).seq) == (6, 2)


def test_importing_a_later_export_of_the_same_system_adds_its_new_messages_and_edits(tmp_path) -> None:
    with TestSystem() as old:
        for body in (b"a", b"b", b"c"):
            old.client.send("room", body)
        export_to(old, tmp_path / "first")
        old.client.erase("room", 1)
        old.client.replace("room", 2, b"B")
        old.client.replace("room", 3, b"there")
        old.client.send("room", b"d")
        export_to(old, tmp_path / "second")
    with TestSystem() as new:
        import_messages(tmp_path / "first", messages_only=True)
        new.client.replace("room", 3, b"here")
        with pytest.raises(ImportConflict, match="another message at seq 3"):
            import_messages(tmp_path / "second", messages_only=True)
        new.client.erase("room", 3)
        report = import_messages(tmp_path / "second", messages_only=True)
        assert (report.stored, report.already_present, report.edited) == (1, 3, 2)
        assert import_messages(tmp_path / "first", messages_only=True).stored == 0
        assert bodies(new, "room") == ["", "B", "", "d"]


@pytest.mark.parametrize("release", sorted(path.name for path in GOLDEN.iterdir()))
def test_export_of_an_earlier_release_is_imported(system, tmp_path, release) -> None:
    with tarfile.open(GOLDEN / release / "export.tar.xz") as archive:
        archive.extractall(tmp_path, filter="data")
    assert import_messages(tmp_path / "export").stored == len(expected := rows_in(tmp_path / "export"))
    assert rows_in(export_to(system, tmp_path / "new")) == expected
    next((tmp_path / "export").glob("*/part-*.parquet")).unlink()
    with TestSystem(), pytest.raises(InvalidImport, match=r"part-.*missing"):
        import_messages(tmp_path / "export")


def test_gaps_between_imported_seqs_become_erased_messages(system, tmp_path) -> None:
    """The first seq may be in the billions."""
    seen, app, first = [], App("watcher"), 5_000_000_000

    @app.on("room")
    async def watch(event, ctx) -> None:
        seen.append(event.seq)

    system.start(app)
    assert system.client.history("room", last=5) == []  # This makes the SessionActor cache the empty session.
    report = import_messages(written(tmp_path / "rows", ("room", "c", first + 2), ("room", "a", first)))
    assert report.notes == ("missing seqs between a session's rows became erased messages (1 row)",)
    found = [(one.seq - first, one.body, one.edit) for one in system.client.history("room", last=5)]
    assert found == [(0, b"a", ""), (1, b"", "erased"), (2, b"c", "")]
    system.settle()
    assert seen == [first, first + 2]  # A handler skips an erased message.


def test_log_of_an_import_passes_the_checks_of_verify(tmp_path) -> None:
    async def frames() -> list[bytes]:
        async with Client() as client:
            stores = parts_of(client).tables.stores_of(0)
            return await stores.ask(list, wire.Frames(1, await stores.committed()))

    with TestSystem():
        import_messages(written(tmp_path / "rows", ("room", "a", 90), ("room", None, 91), ("room", "c", 700), ("other", "a")))
        findings = Findings()
        checker = PartitionChecker(0, 1, {"store": 1}, None, DEFAULT_LIMITS.frame_bytes_max, findings)
        checker.take("store", found := asyncio.run(frames()))
        checker.finish(len(found))
    assert (findings.problems, findings.messages) == ([], 612)


def test_repeated_import_stores_only_the_rows_added_to_the_file(system, tmp_path) -> None:
    rows = [("room", "same")] * 1000
    assert import_messages(written(tmp_path / "rows", *rows[:700])).stored == 700
    system.client.trim("room", before=701)
    report = import_messages(written(tmp_path / "rows", *rows, ("other", "new")))
    assert (report.messages, report.stored, report.already_present) == (1001, 301, 700)
    system.client.send("room", b"live")
    system.client.forget("other")
    assert import_messages(tmp_path / "rows").stored == 0
    assert system.client.heads(["room", "other"]) == {"room": 1001, "other": 1}


@pytest.mark.parametrize("is_trimmed", [False, True])
@pytest.mark.parametrize("other", ["x", "xb", "xbc"])
def test_a_file_that_conflicts_with_an_earlier_import_is_refused_without_storing(system, tmp_path, other, is_trimmed) -> None:
    import_messages(written(tmp_path / "rows", ("room", "a"), ("room", "b")))
    if is_trimmed:
        system.client.trim("room", before=3)
    with pytest.raises(ImportConflict, match=r"session 'room' .* Nothing was stored"):
        import_messages(written(tmp_path / "rows", ("new", "a"), *(("room", body) for body in other)))
    assert system.client.heads(["room", "new"]) == {"room": 2, "new": 0}


def test_concurrent_send_stops_the_import_of_only_that_session(system, tmp_path, monkeypatch) -> None:
    store = Loader.store

    async def store_after_a_send(loader: Loader, *arguments: Any) -> None:
        await asyncio.to_thread(system.client.send, "room", b"live")
        await store(loader, *arguments)

    monkeypatch.setattr(Loader, "store", store_after_a_send)
    with pytest.raises(ImportConflict, match="session 'room' got a message from another writer"):
        import_messages(written(tmp_path / "rows", ("room", "a"), ("other", "b")))
    assert (bodies(system, "room"), bodies(system, "other")) == (["live"], ["b"])


def test_restricted_token_is_refused(system, tmp_path) -> None:
    token = new_token(system.token, Rights("ann", read=(Prefix(""),), write=(Prefix(""),)))
    with pytest.raises(Forbidden, match="may not import"):
        import_messages(written(tmp_path / "rows", ("room", "a")), address=system.address, token=token)


def test_command_prints_the_report(system, tmp_path, capsys, monkeypatch) -> None:
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    (tmp_path / "token").write_text(system.token)
    monkeypatch.setenv("TRILOGUE_TOKEN_FILE", str(tmp_path / "token"))
    (path := tmp_path / "chat.csv").write_text("session,sender,message,[red]\nroom,ann,a,\n")
    command = ["import", str(path), "--address", system.address]
    assert cli.run(command) == 2
    assert "--column body=NAME" in capsys.readouterr().err
    assert cli.run([*command, "--column", "body=message"]) == 0
    output = capsys.readouterr()
    assert "1 message of 1 session: 1 stored, 0 already present" in output.out
    assert "note: the column '[red]' is not imported" in output.out
    assert "storing" not in output.err
    assert cli.run([*command, "--column", "body=message", "--json"]) == 0
    assert json.loads(capsys.readouterr().out)["already_present"] == 1


MARKER, ANN = "import/e90c" + "0" * 28, "ann/" + "1" * 32


@pytest.mark.parametrize(
    "change",
    [
        {0: "$trilogue/x"}, {1: ANN[:-1] + "2"}, {2: -1}, {2: 3}, {3: 2**53 + 1}, {4: [[MARKER, 0, b"", b""]]},
        {4: [[ANN, -1, b"", b""]]}, {4: [[ANN, 0, "text", b""]]}, {4: [["ann", 0, b"", b""]]}, {4: [[ANN, 0, b"", b"x"]]},
        {4: [[ANN, 0, b"", b""]] * 2000},
    ],
    ids=range(11),
)  # fmt: skip
def test_invalid_placement_is_a_protocol_error(change) -> None:
    valid = ["room", MARKER, 0, 9, [[ANN, 0, b"", b""]], None]
    assert placement_of(received(wire.Place(valid)).placement, DEFAULT_LIMITS).first_seq == 9
    with pytest.raises((ProtocolError, msgspec.ValidationError)):
        placement_of(received(wire.Place([change.get(k, item) for k, item in enumerate(valid)])).placement, DEFAULT_LIMITS)


def test_import_outlasts_an_outage_that_is_longer_than_a_requests_deadline(system, tmp_path, monkeypatch) -> None:
    ask, failures = Links.ask, []

    async def failing(links: Links, where: Any, read: Any, request: Any, **options: Any) -> Any:
        result = await ask(links, where, read, request, **options)
        if isinstance(request, wire.Place) and request not in failures:
            failures.append(request)
            raise Unavailable("the response was lost, and the deadline has passed")
        return result

    monkeypatch.setattr(Links, "ask", failing)
    assert import_messages(written(tmp_path / "rows", *[("room", "a")] * 500)).stored == 500
    assert bodies(system, "room") == ["a"] * 500


def test_command_draws_bars_on_a_terminal_and_prints_a_dry_run(system, tmp_path, capsys, monkeypatch) -> None:
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    monkeypatch.setenv("FORCE_COLOR", "1")
    monkeypatch.setenv("TERM", "xterm")
    (tmp_path / "token").write_text(system.token)
    monkeypatch.setenv("TRILOGUE_TOKEN_FILE", str(tmp_path / "token"))
    (path := tmp_path / "chat.tsv").write_text("sender\tbody\tsent_at\nann\ta\\nb\t20240131093000\n")
    options = "--default", "session=room", "--dialect", "postgres", "--time-zone", "UTC", "--dry-run"
    assert cli.run(["import", str(path), "--address", system.address, *options]) == 0
    output = capsys.readouterr()
    assert ("━" in output.err, bodies(system, "room")) == (True, [])
    assert "session='room' seq=1 sender='ann' sent_at=2024-01-31T09:30:00+00:00 body='a\\nb'" in re.sub(
        r"\x1b.*?m", "", output.out
    )


def test_probing_new_sessions_leaves_nothing_in_the_sequencers_cache() -> None:
    sequencer = Sequencer(0, 1, DEFAULT_LIMITS)
    sequencer.uncached_names.page_read([], None)
    [decided] = sequencer.place("source", Placement("room", MARKER, 0, 1, []), 1)
    assert (decided.answer.outcome, decided.answer.head, sequencer.hot_sessions) == (MutationOutcome.MISSING, 0, 0)
