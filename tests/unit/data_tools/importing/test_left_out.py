"""An import stores all of its input, names what it leaves out, or refuses the input."""

import bz2
import fcntl
import gzip
import itertools
import json
import lzma
import os
import re
import shlex
import struct
import termios
import threading
from compression import zstd
from functools import partial

import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from trilogue.client import InvalidImport
from trilogue.cluster import import_messages
from trilogue.testing import TestSystem

pytestmark = pytest.mark.real_clock

ROW = {"session": "room", "sender": "ann", "body": "x"}
COMPRESSORS = {
    "gzip": gzip.compress,
    "bzip2": bz2.compress,
    "xz": lzma.compress,
    "zstd": zstd.compress,
    "lz4": partial(pa.compress, codec="lz4", asbytes=True),
}
SKIPPABLE = struct.pack("<II", 0x184D2A53, 5) + b"index"


@pytest.fixture(scope="module", autouse=True)
def system():
    with TestSystem():
        yield


@pytest.fixture
def path(tmp_path):
    return tmp_path / "input"


def lines(*records):
    return "".join(json.dumps(one) + "\n" for one in records).encode()


def tried(path, data=None, **options):
    if data is not None:
        path.write_bytes(data)
    return import_messages(path, dry_run=True, **options)


def streams(kind, rows=3):
    return [COMPRESSORS[kind](lines(*[ROW | {"body": f"{part}" * 100}] * rows)) for part in range(3)]


@pytest.mark.parametrize(
    ("kind", "start", "padding"),
    [
        *((kind, b"", bytes(8)) for kind in ("gzip", "bzip2", "xz")),
        *((kind, SKIPPABLE * 2, SKIPPABLE) for kind in ("zstd", "lz4")),
    ],
    ids=COMPRESSORS,
)
def test_all_streams_of_a_padded_file_are_read(path, kind, start, padding):
    assert tried(path, start + padding.join(streams(kind, rows=1_000)) + padding).messages == 3_000


@pytest.mark.parametrize("kind", COMPRESSORS)
def test_a_file_whose_later_stream_is_damaged_or_incomplete_is_refused(path, kind):
    first, second, third = streams(kind)
    for rest in b"?" + second[1:] + third, second[:2], second[:-1], second + b"garbage":
        with pytest.raises(InvalidImport, match="compressed data is incomplete or damaged"):
            tried(path, first + rest)


@pytest.mark.parametrize("kind", [*COMPRESSORS, "parquet"])
def test_a_pipe_may_deliver_its_signature_in_pieces(path, kind):
    def write():
        with open(path, "wb", buffering=0) as pipe:
            pipe.write(data[:1])
            while any(fcntl.ioctl(pipe, termios.FIONREAD, bytes(4))):
                os.sched_yield()
            pipe.write(data[1:])

    pq.write_table(pa.Table.from_pylist([ROW] * 9), sink := pa.BufferOutputStream())
    data = sink.getvalue().to_pybytes() if kind == "parquet" else b"".join(streams(kind))
    os.mkfifo(path)
    (writer := threading.Thread(target=write, daemon=True)).start()
    assert tried(path).messages == 9
    writer.join()


@pytest.mark.parametrize(
    ("records", "columns", "named"),
    [
        ([{"post": {"Text": "x"}}, {"post": {"Text": "x", "replies": []}}], {"body": "post.text"}, ["'replies' of 'post'"]),
        ([{"a": {"b": {"text": "x", "c": 1}, "d": 2}}], {"body": "a.b.text"}, ["'d' of 'a'", "'c' of 'a.b'"]),
        ([{"a": {"text": "x", "id": 1}}], {"body": "a.text", "headers.id": "a.id"}, []),
        ([{"a": {"text": "x", "id": 1}}], {"body": "a.text", "headers.all": "a"}, []),
        ([{"parts": ["x"]}], {"body": "parts.0"}, []),
        ([{"parts": [{"text": "x", "id": 1}, "y"]}], {"body": "parts.0.text"}, ["elements of 'parts'", "'id' of 'parts.0'"]),
        ([{"a": {"text": "x"}}, {"a": "plain"}, {"a": None}], {"body": "a.text"}, ["values of 'a' .* [(]1 row[)]"]),
        ([{"body": "x", "sender_id": 7, "edit": "yesterday"}], {}, ["column 'sender_id'", "column 'edit'"]),
        ([{"body": "x", "sender_id": 7}], {"headers.user": "sender_id"}, []),
        ([{"body": "x", "sender_id": f"ann/{'7' * 32}", "edit": "replaced"}], {}, []),
        ([{"body": "x", "sent_at_us": 7, "ts": 1_700_000_000}], {"sent_at": "ts"}, ["column 'ts'"]),
        ([{"body": "x"} | dict.fromkeys(map(str, range(99)))], {}, [f"column '{k}'" for k in range(99)]),
    ],
    ids=itertools.count(),
)
def test_the_report_names_each_value_that_is_left_out(path, records, columns, named):
    notes = tried(path, lines(*records), columns=columns, defaults=ROW).notes
    assert len(notes) == len(named), notes
    assert all(map(re.search, named, notes)), notes


def test_the_report_names_the_unused_members_of_a_struct(path):
    pq.write_table(pa.Table.from_pylist([{"post": ROW | {"likes": 3}}]), path)
    assert tried(path, columns={name: f"post.{name}" for name in ROW}).notes == (
        "the member 'likes' of 'post' is not imported",
    )


@pytest.mark.parametrize("padding", [0, 5_000_000])
def test_the_messages_may_be_the_values_of_an_object(path, padding):
    posts = {key: {"sender": "ann", "text": key, "x": "." * padding} for key in "ba"}
    data = json.dumps([{"session": "room", "posts": posts}], indent=1).encode()
    with pytest.raises(InvalidImport, match="no array 'psots'"):
        tried(path, data.replace(b"....", b""), columns={"messages": "psots"})
    report = tried(path, data, columns={"messages": "posts"})
    assert [one["text"] for one in report.preview] == ["b", "a"]
    assert "the keys of 'posts' are not imported" in report.notes


def test_the_advice_on_rows_that_are_no_messages_leaves_out_only_those(path):
    path.mkdir()
    (path / "chat.jsonl").write_bytes(lines({"version": 1}, ROW, {"user": "ann"}))
    (path / "users.csv").write_text("id,name\n1,ann\n")
    pq.write_table(pa.table({"id": [1, 2]}), path / "rooms.parquet")
    with pytest.raises(InvalidImport, match="leave them out with") as error:
        tried(path)
    words = shlex.split(re.search("leave them out with ([^;.]+)", str(error.value))[1])
    defaults = dict(value.split("=") for option, value in itertools.pairwise(words) if option == "--default")
    report = tried(path, defaults=defaults, exclude=[words[words.index("--exclude") + 1]])
    assert [one["text"] for one in report.preview] == ["x"]
    assert "excluded sessions were left out (5 rows)" in report.notes
