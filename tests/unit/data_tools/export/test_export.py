"""Exports write complete files, hold each message once and resume incrementally, and verification detects damage."""

import errno
import fcntl
import json
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import duckdb
import pandas
import polars
import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from hypothesis import given
from hypothesis import strategies as st
from pyarrow import dataset, fs

from fake_session_actor import TOKEN, Cluster, FakeSessionActor, in_loop
from trilogue import wire
from trilogue.actors.protocol.errors import DirectoryInUse, NewerFormat, TrilogueError, UsageError, WrongCluster
from trilogue.actors.protocol.layout import Layout
from trilogue.actors.protocol.limits import tuned
from trilogue.client.pages.columns import SCHEMA
from trilogue.cluster.running.locate import LocatedSystem
from trilogue.data_tools.export import exporting
from trilogue.data_tools.export.comparison import compare
from trilogue.data_tools.export.exporting import ExportSelection, begin, export
from trilogue.data_tools.export.formats import read_manifest
from trilogue.data_tools.export.manifest import (
    MANIFEST,
    RANGES,
    DataFile,
    Exported,
    ExportManifest,
    Ranges,
    coverage,
    is_ours,
    rows_of,
)
from trilogue.data_tools.export.target import ExportTarget

EVERYTHING = ExportSelection([], None)
SMALL = tuned(part_rows_max=20, export_file_rows_max=40)
"""Row groups of about 20 rows, files of about 40."""


class NoBars:
    def advance(self, part: str, done: int, total: int) -> None:
        pass


def silent(_: str) -> None:
    pass


@asynccontextmanager
async def system(sizes: dict[str, int]) -> AsyncIterator[tuple[LocatedSystem, FakeSessionActor]]:
    """Yield a fake system with the given number of messages in each session."""
    actor = FakeSessionActor(Cluster())
    for session, size in sizes.items():
        say_more(actor, session, size)
    address = await actor.start()
    try:
        yield LocatedSystem([address], TOKEN, None), actor
    finally:
        await actor.server.close()


def say_more(actor: FakeSessionActor, session: str, count: int) -> None:
    stored = actor.cluster.sessions.setdefault(session, [])
    stored += [(f"ann/{'0' * 32}", n, b"%d" % n) for n in range(len(stored) + 1, len(stored) + count + 1)]


def trim(actor: FakeSessionActor, gone: dict[str, int]) -> None:
    """Simulate trimming each session in `gone` below the given seq."""
    whole = actor.answer

    def without(connection: Any, asked: Any) -> Any:
        answer = whole(connection, asked)
        if isinstance(asked, wire.Names) and asked.among is wire.Among.WITH_MESSAGES:
            names, extents, following = answer
            return [names, [[gone.get(name, 1), *extent[1:]] for name, extent in zip(names, extents, strict=True)], following]
        if isinstance(asked, wire.Pages):
            return [
                gone[one.session] if one.after + 1 < gone.get(one.session, 1) else page
                for one, page in zip(asked.wanted, answer, strict=False)
            ]
        return answer

    actor.answer = without  # type: ignore[method-assign]


def rows(directory: Path) -> list[tuple[str, int, bytes]]:
    """Return the rows that an external program reads from the directory."""
    if not list(directory.glob("partition=*/part-*.parquet")):
        return []
    return duckdb.sql(
        f"select session, seq, body from read_parquet('{directory}/**/*.parquet') order by session, seq"
    ).fetchall()


READERS: dict[str, Callable[[str], Any]] = {
    "polars.read_parquet": lambda place: polars.read_parquet(place).to_arrow(),
    "polars.scan_parquet": lambda place: polars.scan_parquet(place).filter(polars.col("seq") > 0).collect().to_arrow(),
    "duckdb, the directory": lambda place: duckdb.sql(f"select * from read_parquet('{place}')").to_arrow_table(),
    "duckdb, a pattern": lambda place: duckdb.sql(f"select * from '{place}/**/*.parquet'").to_arrow_table(),
    "pandas": lambda place: pa.Table.from_pandas(pandas.read_parquet(place)),
    "pyarrow.dataset": lambda place: dataset.dataset(place, partitioning="hive").to_table(),
    "pyarrow.parquet": pq.read_table,
}


@pytest.mark.parametrize("reader", READERS)
def test_other_programs_can_read_the_whole_directory_even_during_an_export(reader: str, tmp_path: Path) -> None:
    @in_loop
    async def read() -> None:
        async with system({f"s{k}": 30 for k in range(4)}) as (known, actor):
            counts = list[int]()

            def look(_: str) -> None:
                if list(tmp_path.glob("partition=*/part-*")):
                    counts.append(READERS[reader](str(tmp_path)).num_rows)

            with ExportTarget.open(str(tmp_path)).writing("partition=00000/part-000001-00000.parquet") as unfinished:
                unfinished.write(b"PAR1")
                unfinished.flush()
                await export(known, str(tmp_path), EVERYTHING, look, SMALL)
                table = READERS[reader](str(tmp_path))
                assert counts == sorted({*counts, 120})
                assert [*SCHEMA.names, "text", "partition"] == table.schema.names
                found = zip(*(table[name].to_pylist() for name in ("session", "seq", "body")), strict=True)
                assert sorted(found) == expected(actor)

    read()


def expected(actor: FakeSessionActor) -> list[tuple[str, int, bytes]]:
    return [(name, n, body) for name, stored in sorted(actor.cluster.sessions.items()) for _, n, body in stored]


@in_loop
async def test_repeated_exports_contain_each_message_once_in_sorted_order(tmp_path: Path) -> None:
    async with system({"b": 70, "a": 30, "ü": 5}) as (known, actor):
        actor.page_messages = 25
        report = await export(known, str(tmp_path), EVERYTHING, silent)
        assert (report["messages"], report["sessions"], report["files"]) == (105, 3, 1)
        assert rows(tmp_path) == expected(actor)
        assert (await export(known, str(tmp_path), EVERYTHING, silent))["messages"] == 0
        say_more(actor, "a", 3)
        say_more(actor, "c", 2)
        report = await export(known, str(tmp_path), EVERYTHING, silent)
        assert (report["messages"], report["files"], report["messages_in_all"]) == (5, 1, 110)
        assert rows(tmp_path) == expected(actor)
        assert (await compare(known, str(tmp_path), NoBars()))["ok"]
    first, _ = sorted(tmp_path.glob("partition=00000/part-*.parquet"))
    parquet = pq.ParquetFile(first)
    names = parquet.read().select(["session", "seq"]).to_pylist()
    assert names == sorted(names, key=lambda row: (row["session"], row["seq"]))
    columns = {column.path_in_schema: column for k in range(8) if (column := parquet.metadata.row_group(0).column(k))}
    assert (columns["session"].statistics.min, columns["session"].statistics.max) == ("a", "ü")
    assert (columns["seq"].statistics.min, columns["seq"].statistics.max) == (1, 70)
    assert not columns["body"].is_stats_set
    assert [one.column_index for one in parquet.metadata.row_group(0).sorting_columns] == [0, 1]


@in_loop
async def test_export_interrupted_at_any_point_leaves_only_complete_files_and_resumes(tmp_path: Path) -> None:
    async with system({f"s{k}": 30 for k in range(6)}) as (known, actor):
        actor.page_messages = 10
        for cut in range(1, 6):
            stored: list[str] = []

            def stop(what: str, stored: list[str] = stored, cut: int = cut) -> None:
                stored.append(what)
                if len(stored) > 1 and cut < 5:
                    raise KeyboardInterrupt

            try:
                await export(known, str(tmp_path), EVERYTHING, stop, SMALL)
            except KeyboardInterrupt:
                assert cut < 5
            whole = rows(tmp_path)
            assert len(whole) == len(set(whole))
            assert set(whole) <= set(expected(actor))
            assert not list(tmp_path.glob("**/_writing-*"))
        assert rows(tmp_path) == expected(actor)
        assert (await compare(known, str(tmp_path), NoBars()))["ok"]


@in_loop
async def test_export_replaces_the_leftover_files_of_a_killed_export(tmp_path: Path) -> None:
    async with system({"s": 90}) as (known, actor):
        actor.page_messages = 10
        await export(known, str(tmp_path), EVERYTHING, silent, SMALL)
        manifest = read_manifest(ExportTarget.open(str(tmp_path)))
        assert manifest is not None
        assert len(manifest.files) > 1
        fewer = ExportManifest(manifest.cluster, manifest.partitions, manifest.run, manifest.files[:-1])
        ExportTarget.open(str(tmp_path)).write(MANIFEST, fewer.as_json())  # as if killed before listing its last file
        (tmp_path / "partition=00000/_writing-part.parquet").write_bytes(b"half")
        report = await compare(known, str(tmp_path), NoBars())
        assert [(problem["kind"], problem["where"]) for problem in report["problems"]] == [("unnamed", manifest.files[-1].path)]
        assert "the next export removes it" in report["problems"][0]["text"]
        assert any("2 files of an interrupted export" in note for note in report["notes"])
        await export(known, str(tmp_path), EVERYTHING, silent, SMALL)
        assert rows(tmp_path) == expected(actor)
        assert not list(tmp_path.glob("**/_writing-*"))


@in_loop
async def test_only_the_chosen_sessions_and_partitions_are_exported(tmp_path: Path) -> None:
    async with system({"a": 9, "b": 9, "c": 9}) as (known, actor):
        with pytest.raises(UsageError, match="no session is named 'none'"):
            await export(known, str(tmp_path), ExportSelection(["b", "none"], None), silent)
        assert not [*tmp_path.iterdir()]
        report = await export(known, str(tmp_path), ExportSelection(["b", "b"], None), silent)
        assert (report["messages"], report["sessions"]) == (9, 1)
        assert rows(tmp_path) == [row for row in expected(actor) if row[0] == "b"]
        assert "partition 0: 18 messages of 2 sessions are not" in (await compare(known, str(tmp_path), NoBars()))["notes"][0]
        await export(known, str(tmp_path), ExportSelection([], 0), silent)
        assert rows(tmp_path) == expected(actor)
        with pytest.raises(UsageError, match="there is no partition 1"):
            await export(known, str(tmp_path), ExportSelection([], 1), silent)


@in_loop
async def test_trimmed_messages_are_skipped_and_not_reported_as_damage(tmp_path: Path) -> None:
    async with system({"a": 20, "b": 20, "c": 20}) as (known, actor):
        trim(actor, {"b": 8, "c": 21})
        await export(known, str(tmp_path), EVERYTHING, silent)
        there = [row for row in expected(actor) if row[0] == "a" or (row[0] == "b" and row[1] >= 8)]
        assert rows(tmp_path) == there
        trim(actor, {"a": 15, "b": 11, "c": 21})
        report = await compare(known, str(tmp_path), NoBars())
        assert (report["ok"], report["messages"], report["trimmed"], report["newer"]) == (True, 6 + 10, 14 + 3, 0)
        assert any("17 messages of it were trimmed" in note for note in report["notes"])


def change(path: Path, how: Any) -> None:
    table = pq.ParquetFile(path).read()
    pq.write_table(how(table), path)


def with_body(table: pa.Table, at: int, body: bytes) -> pa.Table:
    bodies = table["body"].to_pylist()
    bodies[at] = body
    return table.set_column(table.schema.get_field_index("body"), table.schema.field("body"), [pa.array(bodies, pa.binary())])


DAMAGES = {
    "another body": (lambda path, actor: change(path, lambda t: with_body(t, 7, b"x")), "differs", "'s', seq 8: another body"),
    "a row too few": (lambda path, actor: change(path, lambda t: t.slice(1)), "damaged", "it has 19 rows"),
    "a row twice": (
        lambda path, actor: change(path, lambda t: pa.concat_tables([t.slice(0, 5), t.slice(4, 1), t.slice(6)])),
        "differs", "another seq",
    ),
    "a file gone": (lambda path, actor: path.unlink(), "missing", "the file is gone, and 20 messages"),
    "a file cut": (lambda path, actor: path.write_bytes(path.read_bytes()[:-7]), "damaged", "parquet"),
    "a stranger's file": (lambda path, actor: pq.write_table(pa.table({"x": range(20)}), path), "differs", "columns are x"),
    "no ranges": (lambda path, actor: next(path.parent.glob("_part-*.parquet")).unlink(), "damaged", "ranges"),
    "the stores lost some": (lambda path, actor: actor.cluster.sessions["s"].pop(), "ahead", "ends at 19 in the stores"),
    "the stores lost all": (lambda path, actor: actor.cluster.sessions.clear(), "ahead", "ends at 0 in the stores"),
}  # fmt: skip


@pytest.mark.parametrize("damage", DAMAGES)
def test_verifying_an_export_detects_damage(damage: str, tmp_path: Path) -> None:
    harm, kind, text = DAMAGES[damage]

    @in_loop
    async def noticed() -> None:
        async with system({"s": 20}) as (known, actor):
            await export(known, str(tmp_path), EVERYTHING, silent)
            assert (await compare(known, str(tmp_path), NoBars()))["ok"]
            harm(next(tmp_path.glob("partition=00000/part-*.parquet")), actor)
            report = await compare(known, str(tmp_path), NoBars())
            assert not report["ok"]
            assert report["problems"][0]["kind"] == kind
            assert text.lower() in (report["problems"][0]["text"] + report["problems"][0]["where"]).lower()

    noticed()


@in_loop
async def test_messages_duplicated_across_two_files_are_detected(tmp_path: Path) -> None:
    async with system({"s": 20}) as (known, _):
        target = ExportTarget.open(str(tmp_path))
        await export(known, str(tmp_path), EVERYTHING, silent)
        manifest = read_manifest(target)
        assert manifest is not None
        target.write(MANIFEST, manifest.with_file(manifest.files[0]).as_json())
        [problem] = (await compare(known, str(tmp_path), NoBars()))["problems"]
        assert problem["kind"] == "twice"
        assert "seq 1 is in more than one file" in problem["text"]


@in_loop
async def test_destination_with_unrelated_content_is_refused_and_left_unchanged(tmp_path: Path) -> None:
    async with system({"s": 2}) as (known, _):
        other, foreign, strange = tmp_path / "other", tmp_path / "foreign", tmp_path / "strange"
        ExportTarget.open(str(other)).write(MANIFEST, ExportManifest("another", 1, 1).as_json())
        for refused in (export(known, str(other), EVERYTHING, silent), compare(known, str(other), NoBars())):
            with pytest.raises(WrongCluster):
                await refused
        (foreign / "partition=00000").mkdir(parents=True)
        (foreign / "partition=00000/part-000001-00000.parquet").write_bytes(b"somebody's")
        (strange / MANIFEST).parent.mkdir(parents=True)
        (strange / MANIFEST).write_bytes(b"[]")
        for place in (foreign, strange):
            with pytest.raises(UsageError, match="another directory"):
                await export(known, str(place), EVERYTHING, silent)
        assert (foreign / "partition=00000/part-000001-00000.parquet").read_bytes() == b"somebody's"
        for nowhere in ("", "nothing://there"):
            with pytest.raises(UsageError):
                await export(known, nowhere, EVERYTHING, silent)
        with pytest.raises(UsageError, match="it is no export"):
            await compare(known, str(tmp_path / "empty"), NoBars())


@in_loop
async def test_concurrent_second_export_stops_the_first_without_corrupting_the_result(tmp_path: Path) -> None:
    async with system({"s": 90}) as (known, actor):
        target = ExportTarget.open(str(tmp_path))

        def meddle(what: str) -> None:
            manifest = read_manifest(target)
            assert manifest is not None
            target.write(MANIFEST, manifest.next_run("00000000").as_json())

        with pytest.raises(TrilogueError, match="another export writes to"):
            await export(known, str(tmp_path), EVERYTHING, meddle, SMALL)
        await export(known, str(tmp_path), EVERYTHING, silent, SMALL)
        assert rows(tmp_path) == expected(actor)


def test_unfinished_file_never_appears_under_its_final_name_on_any_file_system(tmp_path: Path) -> None:
    (tmp_path / "bucket").mkdir()
    bucket = fs.SubTreeFileSystem(str(tmp_path / "bucket"), fs.LocalFileSystem())
    for target in (ExportTarget.open(str(tmp_path / "directory")), ExportTarget(bucket, "export", "a bucket")):
        path = "partition=00007/part-000001-00000.parquet"

        def cut_short(target: ExportTarget = target, path: str = path) -> None:
            with target.writing(path) as stream:
                stream.write(b"half")
                assert target.read(path) is None
                raise KeyError

        with pytest.raises(KeyError):
            cut_short()
        assert target.files() == set()
        target.write(path, b"whole")
        assert target.files() == {path}
        target.write(path, b"another")
        assert target.read(path) == b"another"
        target.remove("no file of ours")
        target.remove(path)
        assert target.files() == set()


RANGE_LISTS = st.lists(st.tuples(st.sampled_from("abcü"), st.integers(1, 9), st.integers(0, 5)), max_size=12)


@given(RANGE_LISTS, RANGE_LISTS)
def test_the_missing_seqs_are_those_of_no_range(former: list[tuple[str, int, int]], later: list[tuple[str, int, int]]) -> None:
    runs = (former, later)
    tables = [
        pa.table([list(c) for c in zip(*((s, first, first + more) for s, first, more in one), strict=True)] or [[], [], []],
                 schema=RANGES)
        for one in runs
    ]  # fmt: skip
    exported = Exported(tables)
    seqs = [(s, seq) for one in runs for s, first, more in one for seq in range(first, first + more + 1)]
    for name in sorted("abcdü"):
        missing = [seq for first, last in exported.missing(name, 3, 40) for seq in range(first, last + 1)]
        assert missing == [seq for seq in range(3, 41) if (name, seq) not in seqs]
    ends = {s: max((seq for name, seq in seqs if name == s), default=0) for s in "abcdü"}
    twice = {s for s, seq in seqs if seqs.count((s, seq)) > 1}
    covered = {one.session: one for one in coverage(tables)}
    assert {s for s, one in covered.items() if one.twice} == twice
    for name, one in covered.items():
        holes = {seq for first, last in one.holes for seq in range(first, last + 1)}
        assert holes == set(range(1, ends[name] + 1)) - {seq for s, seq in seqs if s == name}
        assert one.last_seq == ends[name]


def runs() -> Iterator[wire.ReaderBatch]:
    for session, first, count in (("a", 1, 3), ("a", 4, 2), ("a", 9, 1), ("b", 1, 1), ("b", 2, 1)):
        yield wire.ReaderBatch(session, "ann", "/" + "0" * 32, 1, first, 1, 1, [b""] * count)


def test_exported_seq_ranges_split_at_session_boundaries_and_trimmed_gaps() -> None:
    ranges = Ranges()
    for run in runs():
        ranges.take([run])
    assert list(rows_of(ranges.table)) == [("a", 1, 5), ("a", 9, 9), ("b", 1, 2)]
    assert ranges.sessions == 2


def test_manifest_round_trips_and_a_newer_format_is_refused() -> None:
    manifest = ExportManifest("c", 4, 7, (DataFile("p", "r", 3, 5, 9, 1, "a", "ü"),))
    assert ExportManifest.of_json(manifest.as_json(), "here") == manifest
    with pytest.raises(NewerFormat, match="upgrade"):
        ExportManifest.of_json(b'{"trilogue_export": 99}', "here")


def test_only_file_names_that_an_export_generates_are_recognized_as_export_files() -> None:
    assert is_ours("partition=00001/part-000001-00000.parquet")
    assert is_ours("partition=00001/part-000001-0123abcd-00000.parquet")
    assert is_ours("partition=00001/_part-000001-00000.parquet")
    for name in (
        MANIFEST,
        "a.parquet",
        "partition=00000/part-copy.parquet",
        "partition=00000/part-000001-00000 (1).parquet",
        "partition=x/part-1.parquet",
        "partition=1/other.parquet",
        "notes/part-1.parquet",
        "",
    ):
        assert not is_ours(name)


@in_loop
async def test_verifying_an_export_does_not_report_a_concurrent_trim_as_damage(
    tmp_path: Path,
) -> None:
    """It still reports a real difference."""
    async with system({"a": 2000, "b": 20}) as (known, actor):
        actor.page_messages = 50
        await export(known, str(tmp_path), EVERYTHING, silent)
        gone, later = {"a": 1}, [300, 400, 400, 2001]
        trim(actor, gone)
        answered = actor.answer

        def trimmed_then(connection: Any, asked: Any) -> Any:
            """Trim messages just after the stores have listed them."""
            answer = answered(connection, asked)
            if (
                isinstance(asked, wire.Names)
                and asked.among is wire.Among.WITH_MESSAGES
                and later
                and not asked.start.startswith("$trilogue/")
            ):
                gone["a"] = later.pop(0)
            return answer

        actor.answer = trimmed_then  # type: ignore[method-assign]
        report = await compare(known, str(tmp_path), NoBars())
        assert (report["ok"], later) == (True, [2001])
        assert report["trimmed"] + report["messages"] == 2020
        later.clear()
        change(next(tmp_path.glob("partition=00000/part-*.parquet")), lambda t: with_body(t, 1999, b"x"))
        [problem] = (await compare(known, str(tmp_path), NoBars()))["problems"]
        assert "'a', seq 2000: another body" in problem["text"]


@in_loop
async def test_verifying_an_export_reports_a_parquet_file_that_the_manifest_does_not_list(tmp_path: Path) -> None:
    async with system({"s": 20}) as (known, _):
        await export(known, str(tmp_path), EVERYTHING, silent)
        whole = next(tmp_path.glob("partition=00000/part-*.parquet"))
        names = ("part-copy.parquet", "copy.parquet", whole.name.replace("part-000001", "part-000002"), "../copy.parquet")
        for name in names:
            copy = whole.parent / name
            copy.write_bytes(whole.read_bytes())
            [problem] = (await compare(known, str(tmp_path), NoBars()))["problems"]
            assert problem["kind"] == "unnamed"
            assert copy.resolve() == tmp_path.resolve() / problem["where"]
            assert ("the next export removes it" if "000002" in name else "move it elsewhere") in problem["text"]
            await export(known, str(tmp_path), EVERYTHING, silent)
            assert copy.exists() != ("000002" in name)  # Files that no export wrote are never removed.
            copy.unlink(missing_ok=True)


def as_plain(table: pa.Table) -> pa.Table:
    """Re-encode as other software would: plain strings, large binaries, and no schema metadata."""
    columns = {name: table[name] for name in table.schema.names}
    columns |= {name: table[name].cast(pa.string()) for name in ("session", "sender", "sender_id")}
    return pa.table(columns | {"body": table["body"].cast(pa.large_binary())})


@in_loop
async def test_export_file_rewritten_by_other_software_passes_verification_even_after_a_trim(tmp_path: Path) -> None:
    async with system({"s": 20, "t": 20}) as (known, actor):
        await export(known, str(tmp_path), EVERYTHING, silent)
        change(next(tmp_path.glob("partition=00000/part-*.parquet")), as_plain)
        report = await compare(known, str(tmp_path), NoBars())
        assert (report["ok"], report["messages"]) == (True, 40)
        trim(actor, {"s": 5})
        report = await compare(known, str(tmp_path), NoBars())
        assert (report["ok"], report["messages"], report["trimmed"]) == (True, 36, 4)


def retyped(name: str, kind: pa.DataType) -> Any:
    return lambda path, actor: change(path, lambda t: t.set_column(t.schema.get_field_index(name), name, t[name].cast(kind)))


def with_null(path: Path, actor: FakeSessionActor) -> None:
    change(path, lambda t: t.set_column(7, "body", pa.array([*t["body"].to_pylist()[:3], None, *t["body"].to_pylist()[4:]])))


ODD = {
    "a number as text": (retyped("seq", pa.string()), "its column seq is of type string"),
    "a time without a zone": (retyped("sent_at", pa.timestamp("us")), "its column sent_at is of type timestamp[us]"),
    "no session": (lambda path, actor: change(path, lambda t: t.drop_columns("session")), "its columns are seq, sender"),
    "no body": (with_null, "'s', seq 4: another body"),
}


@pytest.mark.parametrize("trimmed", [1, 3])
@pytest.mark.parametrize("damage", ODD)
def test_verifying_an_export_describes_unexpected_columns(damage: str, trimmed: int, tmp_path: Path) -> None:
    harm, text = ODD[damage]

    @in_loop
    async def noticed() -> None:
        async with system({"s": 20}) as (known, actor):
            await export(known, str(tmp_path), EVERYTHING, silent)
            harm(next(tmp_path.glob("partition=00000/part-*.parquet")), actor)
            trim(actor, {"s": trimmed})
            [problem] = (await compare(known, str(tmp_path), NoBars()))["problems"]
            assert problem["kind"] == "differs"
            assert text in problem["text"]

    noticed()


@pytest.mark.part("core")
@in_loop
async def test_verifying_an_export_completes_whichever_byte_of_a_file_is_corrupted(tmp_path: Path) -> None:
    async with system({"s": 20}) as (known, _):
        await export(known, str(tmp_path), EVERYTHING, silent)
        for path in (*tmp_path.glob("partition=00000/part-*.parquet"), *tmp_path.glob("partition=00000/_part-*.parquet")):
            whole, noticed = path.read_bytes(), 0
            places = range(0, len(whole), 23)
            for at in places:
                path.write_bytes(whole[:at] + bytes([whole[at] ^ 0x21]) + whole[at + 1 :])
                noticed += not (await compare(known, str(tmp_path), NoBars()))["ok"]
            path.write_bytes(whole)
            assert noticed > len(places) / 4  # The other bytes are unused, statistics or padding.


@in_loop
async def test_second_export_into_a_directory_is_refused_while_the_first_one_runs(tmp_path: Path) -> None:
    async with system({"s": 90}) as (known, _):
        with ExportTarget.open(str(tmp_path)).lock() as is_alone:
            assert is_alone
            with pytest.raises(DirectoryInUse, match="another export writes to"):
                await export(known, str(tmp_path), EVERYTHING, silent)
            with pytest.raises(UsageError):  # Nothing was written, so it is not an export yet.
                await compare(known, str(tmp_path), NoBars())
        assert (await export(known, str(tmp_path), EVERYTHING, silent))["messages"] == 90


@in_loop
async def test_concurrent_exports_without_locks_do_not_remove_each_others_files(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def no_locks(*_: Any) -> None:
        raise OSError(errno.ENOLCK, "no locks available")

    monkeypatch.setattr(fcntl, "flock", no_locks)
    async with system({"s": 90}) as (known, actor):
        once, reads = exporting.read_manifest, 0

        def between(target: ExportTarget) -> Any:
            """Start another export between the first one's ownership check and its manifest write."""
            nonlocal reads
            manifest, reads = once(target), reads + 1
            if reads == 3:
                begin(ExportTarget.open(str(tmp_path)), "test", Layout(1), is_alone=False)
            return manifest

        monkeypatch.setattr(exporting, "read_manifest", between)
        await export(known, str(tmp_path), EVERYTHING, silent, SMALL)
        await export(known, str(tmp_path), EVERYTHING, silent, SMALL)
        assert rows(tmp_path) == expected(actor)
        assert (await compare(known, str(tmp_path), NoBars()))["ok"]
        left = tmp_path / "partition=00000/part-000001-0123abcd-00000.parquet"
        left.write_bytes(next(tmp_path.glob("partition=00000/part-*.parquet")).read_bytes())
        await export(known, str(tmp_path), EVERYTHING, silent, SMALL)
        assert not left.exists()


@in_loop
async def test_file_removed_by_a_concurrent_export_is_dropped_from_the_manifest(tmp_path, monkeypatch):
    write = ExportTarget.write

    def write_late(target, path, data):
        if path == MANIFEST and b"part-" in data:
            for leftover in tmp_path.glob("*/part-*"):
                leftover.unlink()
        write(target, path, data)

    async with system({"s": 90}) as (known, actor):
        with monkeypatch.context() as paused:
            paused.setattr(ExportTarget, "write", write_late)
            with pytest.raises(TrilogueError, match="another export writes to"):
                await export(known, str(tmp_path), EVERYTHING, silent, SMALL)
        await export(known, str(tmp_path), EVERYTHING, silent, SMALL)
        assert rows(tmp_path) == expected(actor)


@in_loop
async def test_two_exports_that_start_from_the_same_manifest_use_different_file_names(tmp_path: Path) -> None:
    async with system({"s": 2}) as (known, _):
        names = set()
        for place in ("a", "b"):
            await export(known, str(tmp_path / place), EVERYTHING, silent)
            names |= {path.name for path in (tmp_path / place).glob("*/*part-*")}
        assert len(names) == 4


@in_loop
async def test_first_export_killed_while_writing_its_manifest_can_be_rerun(tmp_path: Path) -> None:
    half = tmp_path / "partition=00000/_writing-_trilogue.parquet"
    half.parent.mkdir()
    half.write_bytes(b"{")
    async with system({"s": 2}) as (known, actor):
        await export(known, str(tmp_path), EVERYTHING, silent)
        assert rows(tmp_path) == expected(actor)
        assert not half.exists()


def test_only_the_exports_own_folders_are_listed(tmp_path: Path) -> None:
    for folder in ("lost+found", "partition=00000", "other"):
        (tmp_path / folder / "partition=00000").mkdir(parents=True)
        (tmp_path / folder / "part-000001-00000.parquet").touch()
        (tmp_path / folder / "partition=00000/part-000001-00000.parquet").touch()
    found = ExportTarget.open(str(tmp_path)).files()
    assert found == {f"partition=00000/{name}part-000001-00000.parquet" for name in ("", "partition=00000/")}


def test_invalid_destinations_and_manifests_are_refused_in_one_line(tmp_path: Path) -> None:
    for nowhere in ("/", "file:///", "s3://", "gs://", "nothing://there", "\udcff", str(tmp_path / "\udcff"), "file:///\udcff"):
        with pytest.raises(UsageError) as error:
            ExportTarget.open(nowhere)
        str(error.value).encode()
    good = ExportManifest("c", 1, 1, (DataFile("p", "r", 0, 5, 9, 1, "a", "ü"),)).as_json()
    for wrong in (b'"run": "x"', b'"run": null', b'"run": []'):
        with pytest.raises(UsageError, match=r"run: Input should be a valid integer.*; name another directory"):
            ExportManifest.of_json(good.replace(b'"run": 1', wrong), "here")
    with pytest.raises(UsageError, match=r"files\.0\.path: Input should be a valid string"):
        ExportManifest.of_json(good.replace(b'"path": "p"', b'"path": 1'), "here")
    for wrong in (b"\xff\xfe", b"[]", b"1", b"null", b"{}", b'{"trilogue_export": 1}'):
        with pytest.raises(UsageError, match="that is no manifest"):
            ExportManifest.of_json(wrong, "here")


@in_loop
async def test_an_export_without_the_first_seqs_does_not_verify_until_a_run_has_added_them(tmp_path: Path) -> None:
    async with system({"a": 30, "b": 5}) as (known, actor):
        with pytest.MonkeyPatch.context() as patch:  # This is what `--after 20` did.
            patch.setattr(Exported, "missing", lambda _, session, first, last: [(21, last)] if last > 20 else [])
            await export(known, str(tmp_path), EVERYTHING, silent)
        target = ExportTarget.open(str(tmp_path))
        target.write(MANIFEST, json.dumps(json.loads(target.read(MANIFEST)) | {"after": 20}).encode())
        gap, absent = (await compare(known, str(tmp_path), NoBars()))["problems"]
        assert (gap["kind"], gap["where"]) == ("hole", "session 'a'")
        assert "20 messages from seq 1 on are in no file" in gap["text"]
        assert "5 messages of 1 session are missing" in absent["text"]
        assert (await export(known, str(tmp_path), EVERYTHING, silent))["messages"] == 25
        assert rows(tmp_path) == expected(actor)
        assert (await compare(known, str(tmp_path), NoBars()))["ok"]


@in_loop
async def test_an_interrupted_export_does_not_verify(tmp_path: Path) -> None:
    def interrupt(text: str) -> None:
        if text == "partition 0":
            raise InterruptedError

    async with system({"a": 50, "b": 50}) as (known, _):
        with pytest.raises(InterruptedError):
            await export(known, str(tmp_path), EVERYTHING, interrupt, SMALL)
        [problem] = (await compare(known, str(tmp_path), NoBars()))["problems"]
        assert "the last run is incomplete" in problem["text"]
        await export(known, str(tmp_path), EVERYTHING, silent, SMALL)
        assert (await compare(known, str(tmp_path), NoBars()))["ok"]
