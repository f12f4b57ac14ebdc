"""Exports of format 1 are verified and continued. `fixtures/make_fixtures.py` wrote them with the earlier release."""

import base64
import contextlib
import fcntl
import itertools
import json
import shutil
import tarfile
from pathlib import Path

import duckdb
import pandas
import polars
import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from pyarrow import dataset, fs

import golden
from fake_session_actor import TOKEN, Cluster, FakeSessionActor, in_loop
from trilogue.actors.protocol.errors import DirectoryInUse, TrilogueError, UsageError, WrongCluster
from trilogue.cluster.running.locate import LocatedSystem
from trilogue.data_tools.export.comparison import compare
from trilogue.data_tools.export.exporting import ExportSelection, export
from trilogue.data_tools.export.formats import migrate
from trilogue.data_tools.export.target import ExportTarget

MANIFEST = "partition=00000/_trilogue.parquet"
JSON_MANIFEST = "_trilogue/manifest.json"
SIZES = {"a": 7, "b": 1, "c": 2, "ü": 2}
"""The export `first` has 5 of these 12 messages, and `second` has 8."""
ALL_ROWS = [(session, seq, b"%d" % seq) for session, size in SIZES.items() for seq in range(1, size + 1)]


class NoBars:
    def advance(self, *_):
        pass


@pytest.fixture
def old(tmp_path):
    with tarfile.open(Path(__file__).with_name("fixtures") / "exports.tar.gz") as archive:
        archive.extractall(tmp_path, filter="data")
    return tmp_path / "second"


@pytest.fixture(params=["directory", "object store"])
def any_file_system(request, monkeypatch):
    """An object store has neither locks nor unnamed files."""
    if request.param == "object store":
        system = fs.SubTreeFileSystem("/", fs.LocalFileSystem())
        monkeypatch.setattr(ExportTarget, "open", lambda where: ExportTarget(system, where.lstrip("/"), where))


@contextlib.asynccontextmanager
async def system():
    actor = FakeSessionActor(Cluster())
    for session, seq, body in ALL_ROWS:
        actor.cluster.sessions.setdefault(session, []).append((f"ann/{'0' * 32}", seq, body))
    try:
        yield LocatedSystem([await actor.start()], TOKEN, None)
    finally:
        await actor.server.close()


async def continue_export(known, folder, progress=lambda _: None):
    return await export(known, str(folder), ExportSelection([], None), progress)


def contents(folder):
    return {path: path.read_bytes() for path in folder.rglob("*") if path.is_file()}


def stored_manifest(folder):
    return json.loads(base64.b64decode(pq.read_metadata(folder / MANIFEST).metadata[b"trilogue"]))


def data_files(folder):
    return sorted(folder.glob("partition=*/part-*"))


def rows_in(table):
    return sorted(zip(*(table[name].to_pylist() for name in ("session", "seq", "body")), strict=True))


async def assert_complete(known, folder):
    assert stored_manifest(folder)["trilogue_export"] == 7
    assert not (folder / "_trilogue").exists()
    assert rows_in(dataset.dataset(folder).to_table()) == ALL_ROWS
    report = await compare(known, str(folder), NoBars())
    assert (report["problems"], report["messages"]) == ([], 12)


@in_loop
async def test_verify_reads_a_json_export_without_changing_it(old, any_file_system):
    before = contents(old)
    async with system() as known:
        report = await compare(known, str(old), NoBars())
    assert (report["ok"], report["messages"], report["newer"], report["notes"][1:]) == (True, 8, 4, [])
    assert contents(old) == before


@pytest.mark.part("core")
@in_loop
async def test_continuing_a_json_export_gives_all_its_files_the_same_schema(old, any_file_system, caplog):
    async with system() as known:
        assert (await continue_export(known, old))["messages"] == 4
        assert (await continue_export(known, old))["messages"] == 0
        await assert_complete(known, old)
    assert caplog.messages == [f"migrated the export {old} from format 1 to format 3"]
    assert dataset.dataset(old).schema.field("body").nullable
    assert rows_in(pa.concat_tables(pq.ParquetFile(path).read() for path in data_files(old))) == ALL_ROWS
    assert rows_in(polars.read_parquet(old).to_arrow()) == ALL_ROWS
    assert rows_in(duckdb.sql(f"select * from '{old}/**/*.parquet'").to_arrow_table()) == ALL_ROWS


@in_loop
async def test_export_with_a_format_1_parquet_manifest_can_be_continued(old):
    async with system() as known:
        await export(known, str(old), ExportSelection(["b"], None), lambda _: None)
        ExportTarget.open(str(old)).write(MANIFEST, json.dumps(stored_manifest(old) | {"trilogue_export": 1}).encode())
        before = contents(old)
        assert (await compare(known, str(old), NoBars()))["ok"]
        assert contents(old) == before
        assert (await continue_export(known, old))["messages"] == 4
        await assert_complete(known, old)


@in_loop
async def test_files_left_by_an_interrupted_export_are_replaced(old):
    shutil.copy(old.with_name("first") / JSON_MANIFEST, old / JSON_MANIFEST)
    (old / "_trilogue" / "manifest.json.writing").write_bytes(b"{")
    async with system() as known:
        assert (await continue_export(known, old))["messages"] == 7
        await assert_complete(known, old)


class SnapshotFileSystem:
    """Calls `snapshot` before and after each operation that changes the file system."""

    def __init__(self, system, snapshot):
        self.system, self.snapshot = system, snapshot

    def __getattr__(self, name):
        def call(*arguments, **options):
            self.snapshot()
            result = getattr(self.system, name)(*arguments, **options)
            self.snapshot()
            return result

        return call if name.startswith(("open_output", "move", "delete", "create")) else getattr(self.system, name)


@pytest.mark.part("programs")
@in_loop
async def test_migration_resumes_after_a_kill_at_any_file_operation(old, any_file_system, monkeypatch):
    """A killed process cleans nothing up, so it leaves exactly what a snapshot has."""
    snapshots, numbers = [], itertools.count()

    def snapshot():
        if not snapshots or contents(old) != snapshots[-1][0]:
            snapshots.append((contents(old), shutil.copytree(old, old.with_name(f"killed-{next(numbers)}"))))

    target = ExportTarget.open(str(old))
    target.system = SnapshotFileSystem(target.system, snapshot)
    async with system() as known:
        with monkeypatch.context() as patch:
            patch.setattr(ExportTarget, "open", lambda _: target)
            await export(known, str(old), ExportSelection(["b"], None), lambda _: None)
        assert any((folder / MANIFEST).exists() and (folder / JSON_MANIFEST).exists() for _, folder in snapshots)
        for _, folder in snapshots:
            report = await compare(known, str(folder), NoBars())
            damage = [one for one in report["problems"] if "the last run is incomplete" not in one["text"]]
            assert (damage, report["messages"]) == ([], 8), folder.name
            assert (await continue_export(known, folder))["messages"] == 4
            await assert_complete(known, folder)


@in_loop
async def test_earlier_release_may_continue_an_export_whose_migration_was_interrupted(old):
    first = old.with_name("first")
    async with system() as known:
        await export(known, str(first), ExportSelection(["ü"], None), lambda _: None)
        shutil.copytree(old, first, dirs_exist_ok=True)
        assert (await continue_export(known, first))["messages"] == 4
        await assert_complete(known, first)


@in_loop
async def test_empty_json_manifest_does_not_hide_a_newer_parquet_manifest(old):
    empty = json.loads((old / JSON_MANIFEST).read_text()) | {"files": []}
    async with system() as known:
        await continue_export(known, old)
        (old / "_trilogue").mkdir()
        (old / JSON_MANIFEST).write_text(json.dumps(empty))
        assert (await continue_export(known, old))["messages"] == 0
        await assert_complete(known, old)


@in_loop
async def test_missing_and_damaged_data_files_are_left_unchanged_and_reported(old):
    missing, damaged = data_files(old)
    missing.unlink()
    damaged.write_bytes(b"not Parquet")
    async with system() as known:
        assert (await continue_export(known, old))["messages"] == 4
        report = await compare(known, str(old), NoBars())
    assert [problem["kind"] for problem in report["problems"]] == ["missing", "damaged"]
    assert damaged.read_bytes() == b"not Parquet"


@in_loop
async def test_export_is_not_changed_while_it_is_locked_or_the_disk_is_full(old, monkeypatch):
    before = contents(old)
    async with system() as known:
        with (old / "_trilogue" / "lock").open() as lock:
            fcntl.flock(lock, fcntl.LOCK_EX)
            with pytest.raises(DirectoryInUse, match="another export writes"):
                await continue_export(known, old)
        usage = shutil.disk_usage(old)._replace(free=1000)
        monkeypatch.setattr(shutil, "disk_usage", lambda _: usage)
        with pytest.raises(TrilogueError, match="and 1,000 are free"):
            await continue_export(known, old)
    assert contents(old) == before


@pytest.mark.parametrize(
    ("text", "replacement", "error", "message"),
    [
        ('"test"', '"another"', WrongCluster, "of the system another"),
        ('"files"', "files", UsageError, "manifest.json that is no manifest"),
        ('"path": "partition=00000', '"path": "notes', UsageError, "not a data file"),
    ],
)
@in_loop
async def test_foreign_or_invalid_export_is_refused_without_being_changed(old, text, replacement, error, message):
    (old / JSON_MANIFEST).write_text((old / JSON_MANIFEST).read_text().replace(text, replacement))
    before = contents(old)
    async with system() as known:
        with pytest.raises(error, match=message):
            await continue_export(known, old)
    assert contents(old) == before


@in_loop
async def test_migration_aborts_when_an_earlier_release_writes_concurrently(old, any_file_system):
    first = old.with_name("first")
    async with system() as known:
        with pytest.raises(TrilogueError, match="another export writes"):
            await continue_export(known, first, lambda _: shutil.copytree(old, first, dirs_exist_ok=True))
        assert (await continue_export(known, first))["messages"] == 4
        await assert_complete(known, first)


@in_loop
async def test_migration_keeps_the_original_data_file_if_the_migrated_copy_differs(old, any_file_system, monkeypatch):
    before = {path: path.read_bytes() for path in [*data_files(old), old / JSON_MANIFEST]}
    write_table = pq.ParquetWriter.write_table
    monkeypatch.setattr(pq.ParquetWriter, "write_table", lambda writer, rows, **_: write_table(writer, rows.slice(1)))
    async with system() as known:
        with pytest.raises(TrilogueError, match="differs from it"):
            await continue_export(known, old)
    assert {path: path.read_bytes() for path in before} == before


@pytest.mark.parametrize("release", ["8c22d5b", "df470a4"])
def test_a_released_export_gets_the_column_text_and_is_readable_at_every_step(release, tmp_path):
    """Polars needs an option while some files have the new column, and others do not."""
    folder = golden.unpack(release, tmp_path, ("export",)).export
    before = rows_in(dataset.dataset(folder).to_table())
    steps = itertools.count()

    def read_all():
        next(steps)
        assert rows_in(duckdb.sql(f"select * from '{folder}/**/*.parquet'").to_arrow_table()) == before
        assert rows_in(pa.Table.from_pandas(pandas.read_parquet(folder, columns=["session", "seq", "body"]))) == before
        assert rows_in(polars.scan_parquet(folder, extra_columns="ignore").collect().to_arrow()) == before

    target = ExportTarget.open(str(folder))
    writing = target.writing

    @contextlib.contextmanager
    def write_then_read(*arguments):
        with writing(*arguments) as stream:
            yield stream
        read_all()

    target.writing = write_then_read
    migrate(target, lambda _: None)
    assert next(steps) > 4
    rows = polars.read_parquet(folder).select("body", "text").rows()
    assert len(rows) == len(before)
    for body, text in rows:
        is_text = body is not None and body.decode(errors="ignore").encode() == body
        assert text == (body.decode() if is_text else None)
