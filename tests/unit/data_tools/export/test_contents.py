"""What an export of a real system contains: deletions, text, patterns and secrets."""

import asyncio
import json
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any
from unittest import mock

import duckdb
import pandas
import polars
import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from trilogue.actors.net.tokens import token_with_patterns
from trilogue.actors.protocol.errors import TrilogueError
from trilogue.actors.protocol.limits import tuned
from trilogue.cli import main as cli
from trilogue.cli.commands import data
from trilogue.client import Rights
from trilogue.client.calls.call_column import calls_of
from trilogue.cluster import App, Context, import_messages
from trilogue.cluster.running.locate import LocatedSystem
from trilogue.data_tools.export import exporting
from trilogue.data_tools.export import target as export_target
from trilogue.data_tools.export.comparison import compare
from trilogue.data_tools.export.exporting import ExportSelection, export
from trilogue.data_tools.export.formats import read_manifest, read_ranges
from trilogue.data_tools.export.manifest import deletions_in
from trilogue.data_tools.export.target import ExportTarget
from trilogue.data_tools.external_files.urls import shown_url
from trilogue.testing import TestSystem

pytestmark = pytest.mark.real_clock
SMALL = tuned(part_rows_max=4, export_file_rows_max=8)
app = App("visits")


@app.actor
@dataclass
class Visit:
    def note(self, text: str) -> None:
        pass

    def leave(self, ctx: Context) -> None:
        ctx.forget()


@pytest.fixture
def system() -> Iterator[TestSystem]:
    with TestSystem(partitions=2) as system:
        yield system


def located(system: TestSystem, read: list[str] | None = None) -> LocatedSystem:
    token = system.token if read is None else token_with_patterns(system.token, Rights("bob", read=read))
    return LocatedSystem(system.address.split(","), token, None)


def export_to(system: TestSystem, place: Path, *sessions: str, read: list[str] | None = None, **more: Any) -> dict[str, Any]:
    chosen = ExportSelection([*sessions], None)
    return asyncio.run(export(located(system, read), str(place), chosen, lambda _: None, SMALL, **more))


def problems_of(system: TestSystem, place: Path) -> list[str]:
    return [one["kind"] for one in asyncio.run(compare(located(system), str(place), mock.Mock()))["problems"]]


def rows(place: Path, *columns: str) -> list[tuple[Any, ...]]:
    return duckdb.sql(f"select {', '.join(columns or ['session', 'seq'])} from '{place}/**/*.parquet' order by all").fetchall()


def run_command(system: TestSystem, *arguments: object) -> int:
    with mock.patch.object(data, "locate", return_value=located(system)):
        return cli.run([*map(str, arguments)])


# ---------------------------------------------------------------------- deletions


@pytest.mark.sampled("core")
@pytest.mark.parametrize("how", ["delete", "forget"])
@pytest.mark.parametrize("case", ["all rights", "restricted token"])
def test_deleted_messages_leave_the_export_and_trimmed_ones_stay(system, tmp_path, how, case) -> None:
    selection = (("s-*",), {"read": ["s-*"]}) if case == "restricted token" else ((), {})
    client, names = system.client, ["s-gone", "s-reused", "s-trimmed", *(f"s-{k}" for k in range(4))]
    for _ in range(2):
        for name in names:
            client.send_batch(name, [name.encode()] * 3, headers={"about": name})
        export_to(system, tmp_path, *selection[0], **selection[1])
    client.trim("s-trimmed", before=7)
    client.trim("s-gone", before=3)
    for name in ("s-gone", "s-reused"):
        getattr(client, how)(name)
    client.send("s-reused", b"new")
    client.erase("s-1", 2)
    assert "deleted" in problems_of(system, tmp_path)
    report = export_to(system, tmp_path, *selection[0], **selection[1])
    assert (report["deleted"], report["edited"], report["messages_in_all"]) == (12, 1, 31)
    assert rows(tmp_path) == sorted([("s-reused", 7), *((name, seq) for name in names[2:] for seq in range(1, 7))])
    assert problems_of(system, tmp_path) == []
    assert export_to(system, tmp_path, *selection[0], **selection[1])["deleted"] == 0
    for path in tmp_path.glob("*/part-*"):
        assert "s-gone" not in str(pq.ParquetFile(path).read()["session"].combine_chunks().dictionary)


@pytest.mark.part("programs")
@pytest.mark.parametrize("has_waiting_call", [False, True])
def test_an_actor_that_forgets_itself_leaves_the_export(system, tmp_path, has_waiting_call) -> None:
    visit = system.client.actor(Visit, "ann")
    visit.note.send("private")
    visit.leave.send()
    if has_waiting_call:
        visit.note.send("later")
    system.client.flush()
    export_to(system, tmp_path)
    system.start(app)
    system.settle()
    assert export_to(system, tmp_path)["deleted"] == 2
    assert rows(tmp_path) == [("Visit/ann", 3)] * has_waiting_call
    assert problems_of(system, tmp_path) == []


@pytest.mark.part("programs")
def test_importing_an_export_does_not_revive_a_deleted_session(system, tmp_path) -> None:
    for name in ("gone", "reused", "reused"):
        system.client.send(name, b"private")
    export_to(system, tmp_path)
    system.client.delete("gone")
    system.client.delete("reused")
    export_to(system, tmp_path)
    assert len(pandas.read_parquet(tmp_path)) == len(polars.read_parquet(tmp_path)) == 0
    system.client.send("reused", b"new")
    export_to(system, tmp_path)
    target = ExportTarget.open(str(tmp_path))
    recorded = [deletions_in(read_ranges(target, file)).items() for file in read_manifest(target).files]
    assert sorted(one for items in recorded for one in items) == [("gone", 1), ("reused", 2)]
    with TestSystem() as new:
        import_messages(tmp_path, address=new.address, token=new.token)
        assert [one[:3] for one in new.client.sessions()] == [("reused", 3, 3)]


@pytest.mark.part("programs")
@pytest.mark.parametrize("step", ["delete_rows", "write_ranges"])
def test_a_deletion_that_was_interrupted_is_completed_by_the_next_export(system, tmp_path, step) -> None:
    original = getattr(exporting, step)

    def then_fail(*arguments: Any) -> None:
        original(*arguments)
        raise KeyError

    names = [f"s-{k}" for k in range(8)]
    for name in names:
        system.client.send(name, name.encode())
    export_to(system, tmp_path)
    system.client.delete("s-0")
    with mock.patch.object(exporting, step, then_fail), pytest.raises(KeyError):
        export_to(system, tmp_path)
    for name in names[1::2]:
        system.client.replace(name, 1, b"new")
    export_to(system, tmp_path)
    assert rows(tmp_path, "session", "text") == [(name, "new" if k % 2 else name) for k, name in enumerate(names) if k]
    assert problems_of(system, tmp_path) == []


def test_a_damaged_file_with_deleted_messages_is_named_and_may_be_removed(system, tmp_path) -> None:
    system.client.send("gone", b"private")
    export_to(system, tmp_path)
    [path] = tmp_path.glob("*/part-*")
    path.write_bytes(path.read_bytes()[:-9])
    system.client.delete("gone")
    with pytest.raises(TrilogueError, match=f"{path.name} .* cannot be read"):
        export_to(system, tmp_path)
    path.unlink()
    assert export_to(system, tmp_path)["messages_in_all"] == 0


# ---------------------------------------------------------------------- text


@pytest.mark.part("programs")
def test_text_is_a_string_in_every_reader_and_follows_edits(system, tmp_path) -> None:
    system.client.send_batch("room", ["Grüße".encode(), b"\xff", b"", b"a\0b", b"\xed\xa0\x80", b"erased", b"replaced"])
    export_to(system, tmp_path)
    system.client.erase("room", 6)
    system.client.replace("room", 7, "会话".encode())
    export_to(system, tmp_path)
    texts = ["Grüße", None, "", "a\0b", None, None, "会话"]
    assert [text for _, text in rows(tmp_path, "seq", "text")] == polars.read_parquet(tmp_path)["text"].to_list() == texts
    assert [None if pandas.isna(text) else text for text in pandas.read_parquet(tmp_path)["text"]] == texts
    assert rows(tmp_path, "seq", "body")[:2] == [(1, "Grüße".encode()), (2, b"\xff")]
    assert problems_of(system, tmp_path) == []
    [path] = tmp_path.glob("*/part-*")
    pq.write_table(pq.ParquetFile(path).read().drop_columns("text").append_column("text", pa.array(["x"] * 7)), path)
    assert problems_of(system, tmp_path) == ["differs"]


# ---------------------------------------------------------------------- the selection and the command


def test_patterns_select_each_matching_session_once(system, tmp_path) -> None:
    chats = [f"chat-{k}" for k in range(5)]
    for name in (*chats, "other"):
        system.client.send(name, b"")
    system.client.read("chat-1", 1)
    assert export_to(system, tmp_path / "a", "chat-*", "chat-[12]", "chat-1")["warnings"] == []
    system.client.send("chat-new", b"")
    system.client.send("chat-1", b"")
    assert export_to(system, tmp_path / "a", "chat-*")["messages"] == 2
    assert rows(tmp_path / "a") == sorted([("chat-1", 2), *((name, 1) for name in (*chats, "chat-new"))])
    export_to(system, tmp_path / "b", "*", read=["chat-[03]"])
    assert rows(tmp_path / "b") == [("chat-0", 1), ("chat-3", 1)]


@pytest.mark.parametrize(
    ("text", "error"),
    [("caht-*", "no session matches 'caht-*'"), ("nobody", "no session is named 'nobody'"), ("a[1]", "write 'a[[]1]'")],
)
def test_a_text_that_selects_nothing_or_has_two_readings_is_refused(system, tmp_path, capsys, text, error) -> None:
    for name in ("a1", "a[1]", "b[1]"):
        system.client.send(name, b"")
    assert run_command(system, "export", "--to", tmp_path / "out", "--session=a1", f"--session={text}") == 2
    assert error in capsys.readouterr().err
    assert not (tmp_path / "out").exists()
    export_to(system, tmp_path / "out", "a[[]1]", "b[1]")
    assert rows(tmp_path / "out") == [("a[1]", 1), ("b[1]", 1)]


def test_a_pattern_whose_sessions_are_all_deleted_still_continues_its_export(system, tmp_path) -> None:
    system.client.send("chat-1", b"")
    export_to(system, tmp_path, "chat-*")
    system.client.delete("chat-1")
    assert [export_to(system, tmp_path, "chat-*")["deleted"] for _ in range(2)] == [1, 0]


def test_a_terminal_shows_a_bar_that_advances_to_the_end(system, tmp_path, capsys, monkeypatch) -> None:
    for name in "abcdef":
        system.client.send_batch(name, [b""] * 5)
    fractions = list[float]()
    export_to(system, tmp_path / "a", on_fraction=fractions.append)
    assert (fractions, 0 < fractions[0] < 1, fractions[-1]) == (sorted(fractions), True, 1)
    monkeypatch.setenv("FORCE_COLOR", "1")
    monkeypatch.setenv("TERM", "xterm")
    assert run_command(system, "export", "--to", tmp_path / "b") == 0
    assert "100%" in capsys.readouterr().err


# ---------------------------------------------------------------------- secrets


@pytest.mark.parametrize(
    ("url", "shown"),
    [
        ("s3://key:SECRET@bucket/a?region=x", "s3://***@bucket/a?region=x"),
        ("s3://key:SE/C?R@ET@bucket/a", "s3://***@bucket/a"),
        ("abfs://bucket/a?sv=1&sig=SECRET&SECRET", "abfs://bucket/a?sv=***&sig=***&***"),
        ("s3://bucket/a?endpoint_override=http://me:SECRET@host", "s3://bucket/a?endpoint_override=***"),
        ("s3://bucket/ann@example.com", "s3://bucket/ann@example.com"),
        ("./me:x@y?z=1", "./me:x@y?z=1"),
    ],
)
def test_a_url_is_shown_without_its_secrets(url: str, shown: str) -> None:
    assert shown_url(url) == shown


@pytest.mark.parametrize(
    "url",
    ["nothing://key:SECRET@bucket/a", "s3://key:12/SECRET@bucket/a", "s3://key:a SECRET@bucket/a", "nothing://b?t=SECRET"],
)
def test_no_error_shows_the_secret_of_a_url(system, capsys, url) -> None:
    for command in (["export", "--to", url], ["verify", "--export", url], ["backup", "--to", url]):
        assert run_command(system, *command) == 2
    assert run_command(system, "verify", url.replace(" ", "")) == 2
    output = "".join(capsys.readouterr())
    assert (output.count("***") >= 4, "SECRET" in output) == (True, False)


def test_no_report_or_file_has_the_secret_of_a_url(system, tmp_path, capsys) -> None:
    system.client.send("room", b"")
    url = f"file://{tmp_path}?token=SECRET"
    assert run_command(system, "export", "--to", url) == run_command(system, "verify", "--export", url, "--json") == 0
    assert "SECRET" not in "".join(capsys.readouterr())
    assert run_command(system, "export", "--to", url, "--json") == 0
    assert json.loads(capsys.readouterr().out)["to"] == f"file://{tmp_path}?token=***"
    assert b"SECRET" not in read_manifest(ExportTarget.open(url)).as_json()


# ---------------------------------------------------------------------- calls


@pytest.mark.sampled("core", every=2)
@pytest.mark.parametrize("source", ["export", "export of format 5", "parquet", "csv"])
def test_calls_are_json_in_the_column_text_and_their_export_verifies_and_imports(system, tmp_path, source) -> None:
    system.start(app)
    system.client.actor(Visit, 1).note("green tea")
    system.client.send("Visit", system.client.history("Visit/1")[0].body)
    out = tmp_path / "out"
    with mock.patch.object(
        export_target, "calls_of", (lambda rows: pa.nulls(len(rows), pa.string())) if "5" in source else calls_of
    ):
        export_to(system, out)
    shown = (None, None) if "5" in source else ("note", "green tea")
    assert rows(out, "session", "text->>'method'", "text->'arguments'->>'text'") == [("Visit", None, None), ("Visit/1", *shown)]
    assert problems_of(system, out) == []
    path = out if source.startswith("export") else tmp_path / f"copy.{source}"
    if path != out:
        duckdb.sql(f"copy (select * exclude (headers) from '{out}/**/*.parquet') to '{path}'")
    stored = system.client.history("Visit/1")[0].body
    with TestSystem() as other:
        import_messages(path, address=other.address, token=other.token)
        assert [one.body for one in other.client.history("Visit/1")] == [stored]


def test_a_calls_text_is_not_imported_in_place_of_its_body(system, tmp_path) -> None:
    system.client.actor(Visit, 1).note.send("green tea")
    export_to(system, tmp_path / "out")
    duckdb.sql(f"copy (select * exclude (body) from '{tmp_path}/out/**/*.parquet') to '{tmp_path}/texts.parquet'")
    with TestSystem() as other, pytest.raises(TrilogueError, match="may only describe a call"):
        import_messages(tmp_path / "texts.parquet", address=other.address, token=other.token)
