"""Exports to S3, which moto provides on loopback."""

import os
import threading
from types import SimpleNamespace
from urllib.parse import parse_qs

import pyarrow.parquet as pq
import pytest
from moto.core.base_backend import BackendDict
from moto.server import create_backend_app
from pyarrow import fs
from werkzeug.serving import make_server

from fake_session_actor import TOKEN, Cluster, FakeSessionActor, in_loop
from trilogue.cluster.admin.verify.export_comparison import compare
from trilogue.cluster.export.exporting import ExportSelection, export
from trilogue.cluster.locate import LocatedSystem

PREFIX = "team/export"
NO_BARS = SimpleNamespace(advance=lambda *_: None)


@pytest.fixture
def s3(monkeypatch):
    """A bucket that denies each request for which `s3.denies(method, key, query)` is true."""
    for name in ("AWS_CONFIG_FILE", "AWS_SHARED_CREDENTIALS_FILE"):
        monkeypatch.setenv(name, os.devnull)
    monkeypatch.setenv("AWS_EC2_METADATA_DISABLED", "true")
    monkeypatch.setattr("trilogue.cluster.export.exporting.TAKEOVER_WAIT_S", 0)
    s3, app = SimpleNamespace(denies=lambda *_: False, hides_missing=False), create_backend_app("s3")

    def guard(environ, start):
        method, key = environ["REQUEST_METHOD"], environ["PATH_INFO"].removeprefix("/bucket").lstrip("/")
        if s3.denies(method, key, parse_qs(environ["QUERY_STRING"])):
            start("403 Forbidden", [("Content-Length", "0")])
            return []
        hides = s3.hides_missing
        return app(environ, lambda status, headers: start("403 Forbidden" if hides and "404" in status else status, headers))

    server = make_server("127.0.0.1", 0, guard, threaded=True)
    threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
    s3.url = f"s3://fake:fake@bucket/{PREFIX}?endpoint_override=127.0.0.1:{server.server_port}&scheme=http&region=us-east-1"
    s3.files, _ = fs.FileSystem.from_uri(f"{s3.url}&allow_bucket_creation=true")
    s3.files.create_dir("bucket")
    yield s3
    server.shutdown()
    server.server_close()
    BackendDict.reset()


def seqs_in(s3):
    """Return the seqs seen by a program that reads every file, whatever its name."""
    s3.denies, s3.hides_missing = lambda *_: False, False
    found = s3.files.get_file_info(fs.FileSelector(f"bucket/{PREFIX}", recursive=True))
    tables = [pq.ParquetFile(s3.files.open_input_file(one.path)).read() for one in found if one.is_file]
    return sorted(seq for table in tables for seq in table["seq"].to_pylist())


async def run_export(known, s3):
    await export(known, s3.url, ExportSelection([], None, 0), lambda _: None)


@pytest.mark.parametrize("dies_at", [("PUT", "/part-"), ("DELETE", "_writing-part-"), ("POST", "_writing-_part-")], ids=str)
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
