"""Exports to S3, which moto provides on loopback."""

from types import SimpleNamespace

import pyarrow.parquet as pq
import pytest
from pyarrow import fs

from fake_session_actor import TOKEN, Cluster, FakeSessionActor, in_loop
from s3_server import PREFIX
from trilogue.cluster.running.locate import LocatedSystem
from trilogue.data_tools.export.comparison import compare
from trilogue.data_tools.export.exporting import ExportSelection, export

NO_BARS = SimpleNamespace(advance=lambda *_: None)


def seqs_in(s3):
    """Return the seqs seen by a program that reads every file, whatever its name."""
    s3.denies, s3.hides_missing = lambda *_: False, False
    found = s3.files.get_file_info(fs.FileSelector(f"bucket/{PREFIX}", recursive=True))
    tables = [pq.ParquetFile(s3.files.open_input_file(one.path)).read() for one in found if one.is_file]
    return sorted(seq for table in tables for seq in table["seq"].to_pylist())


async def run_export(known, s3):
    await export(known, s3.url, ExportSelection([], None), lambda _: None)


@pytest.mark.parametrize("dies_at", [("PUT", "/part-"), ("DELETE", "_writing-part-"), ("PUT", "_writing-_part-")], ids=str)
@in_loop
async def test_resuming_an_interrupted_export_leaves_no_duplicate_rows(s3, dies_at):
    requests = []

    def is_dead(method, key, _):
        """Deny every request from a certain point on, so that the export cannot clean up, as if it had been killed."""
        requests.append(method == dies_at[0] and dies_at[1] in key)
        return any(requests)

    actor, known = await system_with_ten_messages()
    try:
        s3.denies = is_dead
        with pytest.raises(OSError, match="AWS Error"):
            await run_export(known, s3)
        s3.denies = lambda *_: False
        await run_export(known, s3)
        assert seqs_in(s3) == list(range(1, 11))
        assert (await compare(known, s3.url, NO_BARS))["ok"]
    finally:
        await actor.server.close()


@in_loop
async def test_credentials_limited_to_one_prefix_suffice_to_export_and_verify(s3):
    s3.denies = lambda _, key, query: not (key or query.get("prefix", [""])[0]).startswith(f"{PREFIX}/")
    s3.hides_missing = True
    actor, known = await system_with_ten_messages()
    try:
        for _ in range(2):
            await run_export(known, s3)
        assert (await compare(known, s3.url, NO_BARS))["ok"]
        assert seqs_in(s3) == list(range(1, 11))
    finally:
        await actor.server.close()


async def system_with_ten_messages():
    actor = FakeSessionActor(Cluster())
    actor.cluster.sessions["room"] = [(f"ann/{'0' * 32}", n, b"hello") for n in range(1, 11)]
    return actor, LocatedSystem([await actor.start()], TOKEN, None)
