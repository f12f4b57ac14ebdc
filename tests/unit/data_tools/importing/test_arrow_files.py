"""The files of Arrow tools give the right values, in any container and at any depth, and need little memory."""

import gzip
import itertools
import json
import os
import struct
import subprocess
import sys
import threading
from collections.abc import Iterator
from decimal import Decimal
from math import inf, nan
from pathlib import Path
from typing import Any
from uuid import UUID

import duckdb
import polars as pl
import pyarrow as pa
import pyarrow.orc
import pyarrow.parquet as pq
import pytest

from trilogue.client import InvalidImport
from trilogue.cluster import import_messages
from trilogue.testing import TestSystem

pytestmark = pytest.mark.real_clock

ID = UUID("3f2b8c1e-9d4a-4e6f-8a7b-1c2d3e4f5a6b")
TIME_NS = 1_706_693_400_000_000_007
TAGS = pa.map_(pa.string(), pa.string())
SKIPPABLE = struct.pack("<II", 0x184D2A5A, 100) + bytes(100)
_numbers = itertools.count()


@pytest.fixture(scope="module")
def system() -> Iterator[TestSystem]:
    with TestSystem() as system:
        yield system


@pytest.fixture
def session() -> str:
    return f"room-{next(_numbers)}"


@pytest.fixture
def path(system, tmp_path) -> Path:
    return tmp_path / "input"


def table(session: str, body: Any, **columns: Any) -> pa.Table:
    return pa.table({"session": [session] * len(body), "sender": ["ann"] * len(body), "body": body, **columns})


def ipc(rows: pa.Table, new: Any = pa.ipc.new_file, codec: str | None = None) -> bytes:
    sink = pa.BufferOutputStream()
    with new(sink, rows.schema, options=pa.ipc.IpcWriteOptions(compression=codec)) as writer:
        writer.write(rows)
    return sink.getvalue().to_pybytes()


def bodies(system: TestSystem, session: str) -> list[str]:
    return [one.body.decode() for one in system.client.history(session)]


def in_struct(array: pa.Array) -> pa.Array:
    return pa.StructArray.from_arrays([array], ["v"])


def categories(array: pa.Array) -> pa.Array:
    return pa.DictionaryArray.from_arrays(pa.array([0], pa.uint32()), array)


A_MAP = pa.array([[("k", "v")]], TAGS)
VALUES = [
    (A_MAP, {"k": "v"}),
    (pa.array([[("k", "1"), ("k", "2")]], TAGS), [["k", "1"], ["k", "2"]]),
    (pa.array([[([1], 2)]], pa.map_(pa.list_(pa.int8()), pa.int8())), [[[1], 2]]),
    (pa.array([[(1, 2)]], pa.map_(pa.date32(), pa.int8())), {"1970-01-02": 2}),
    (categories(pa.array(["ann"], pa.string_view())), "ann"),
    (pa.array([[nan, inf, -inf, 1.5]], pa.list_(pa.float32(), 4)), [None, "Infinity", "-Infinity", 1.5]),
    (pa.array([TIME_NS], pa.timestamp("ns", "+01:00")), "2024-01-31T10:30:00.000000007+01:00"),
    (pa.array([TIME_NS - 7], pa.timestamp("ns")), "2024-01-31T09:30:00"),
    (pa.array([1007], pa.time64("ns")), "00:00:00.000001007"),
    (pa.array([Decimal(0)], pa.decimal256(50, 8)), "0.00000000"),
    (pa.StructArray.from_arrays([[ID.bytes]], ["v"]).cast(
        pa.struct([pa.field("v", pa.binary(16), metadata={"ARROW:extension:name": "arrow.uuid"})])), {"v": str(ID)}),
    (pa.array([None], TAGS), None),
]  # fmt: skip
CONTAINERS = [
    lambda array: pa.LargeListArray.from_arrays([0, 1], array),
    lambda array: pa.ListViewArray.from_arrays([0], [1], array),
    lambda array: pa.FixedSizeListArray.from_arrays(array, 1),
    lambda array: pa.ListArray.from_arrays([0, 1], pa.RunEndEncodedArray.from_arrays([1], array)),
    lambda array: pa.ListArray.from_arrays([0, 1], categories(pa.UnionArray.from_sparse(pa.array([0], pa.int8()), [array]))),
    lambda array: pa.ExtensionArray.from_storage(
        pa.fixed_shape_tensor(array.type, [1]), pa.FixedSizeListArray.from_arrays(array, 1)
    ),
]


@pytest.mark.parametrize(("array", "expected"), VALUES, ids=itertools.count())
def test_a_value_becomes_the_same_json_in_any_container(system, session, path, array, expected) -> None:
    nested = [contain(in_struct(array)) for contain in CONTAINERS]
    body = pa.StructArray.from_arrays(nested, [*map(str, range(len(nested)))])
    path.write_bytes(ipc(table(session, pa.MapArray.from_arrays([0, 1], ["all"], body)), codec="zstd"))
    import_messages(path)
    [text] = bodies(system, session)
    assert [*json.loads(text)["all"].values()] == [[{"v": expected}]] * len(nested)


def test_fields_are_found_in_nested_maps_and_encoded_columns(system, session, path) -> None:
    at = in_struct(pa.array([TIME_NS], pa.timestamp("ns", "UTC")))
    path.write_bytes(ipc(table(session, categories(pa.array(["x"], pa.string_view())), meta=in_struct(A_MAP), at=at)))
    import_messages(path, columns={"sender": "meta.v.k", "headers": "meta.v", "sent_at": "at.v"})
    [found] = system.client.history(session)
    assert (found.sender, found.body, found.headers, found.sent_at_us) == ("v", b"x", {"k": "v"}, TIME_NS // 1000)


@pytest.mark.parametrize("field", ["sender", "sent_at"])
def test_a_nested_float_that_has_lost_digits_is_no_id_or_time(session, path, field) -> None:
    path.write_bytes(ipc(table(session, ["x"], meta=in_struct(pa.array([1706693400.0], pa.float32())))))
    with pytest.raises(InvalidImport, match="lost digits"):
        import_messages(path, columns={field: "meta.v"})


def frames(data: bytes, codec: str) -> bytes:
    parts = [pa.compress(part, codec, asbytes=True) for part in (data[:1], data[1:30], data[30:])]
    return SKIPPABLE * 2 * (codec == "zstd") + SKIPPABLE.join(parts) + SKIPPABLE


def by_polars(rows: pa.Table, method: str, **options: Any) -> bytes:
    frame = pl.from_arrow(rows).with_columns(pl.col("sender").cast(pl.Categorical))
    return getattr(frame, method)(None, **options).getvalue()


def parquet(rows: pa.Table) -> bytes:
    pq.write_table(rows, sink := pa.BufferOutputStream(), row_group_size=25)
    return sink.getvalue().to_pybytes()


FILES = {
    "stream": lambda rows: ipc(rows, pa.ipc.new_stream),
    "stream with lz4": lambda rows: ipc(rows, pa.ipc.new_stream, "lz4"),
    "stream in zstd": lambda rows: frames(ipc(rows, pa.ipc.new_stream, "zstd"), "zstd"),
    "file in gzip": lambda rows: gzip.compress(ipc(rows)),
    "parquet in gzip": lambda rows: gzip.compress(parquet(rows)),
    "polars file": lambda rows: by_polars(rows, "write_ipc", compression="lz4"),
    "polars stream": lambda rows: by_polars(rows, "write_ipc_stream", compression="zstd"),
    "csv in zstd": lambda rows: frames(pl.from_arrow(rows).write_csv().encode(), "zstd"),
    "csv in lz4": lambda rows: frames(pl.from_arrow(rows).write_csv().encode(), "lz4"),
}


@pytest.mark.parametrize("is_pipe", [False, True])
@pytest.mark.parametrize("kind", FILES)
def test_a_table_is_read_from_any_container(system, session, path, kind, is_pipe) -> None:
    texts = [f"the message number {k}" for k in range(40)]
    if is_pipe:
        os.mkfifo(path)
    (writer := threading.Thread(target=path.write_bytes, args=[FILES[kind](table(session, texts))])).start()
    if not is_pipe:
        writer.join()
    assert import_messages(path).notes == ()
    writer.join()
    assert bodies(system, session) == texts


def test_nested_values_of_duckdb_become_json(system, session, path) -> None:
    body = "{'m': [map {'a': map {1: 'nan'::double}}], 'd': 0::decimal(38, 7)}"
    duckdb.execute(f"copy (select '{session}' as session, 'ann' as sender, {body} as body) to '{path}' (format parquet)")
    import_messages(path)
    assert bodies(system, session) == ['{"m":[{"a":{"1":null}}],"d":"0.0000000"}']


@pytest.mark.parametrize(
    ("damage", "cause"),
    [
        (lambda rows: ipc(rows)[:-3], "not readable as Arrow"),
        (lambda rows: ipc(rows, pa.ipc.new_stream, "zstd")[:-20], "not readable as Arrow"),
        (lambda rows: ipc(rows, pa.ipc.new_stream) * 2, "data after the end of the stream"),
        (lambda rows: b"\xff" * 100, "not readable as Arrow"),
        (lambda rows: gzip.compress(ipc(rows))[:-9], "compressed data is incomplete"),
        (lambda rows: SKIPPABLE[:-1], "compressed data is incomplete"),
    ],
    ids=itertools.count(),
)
def test_a_damaged_file_is_refused(session, path, damage, cause) -> None:
    path.write_bytes(damage(table(session, ["x"])))
    with pytest.raises(InvalidImport, match=cause):
        import_messages(path)


@pytest.mark.parametrize("is_from_spark", [True, False])
def test_only_the_int96_times_of_spark_are_in_utc(system, session, path, is_from_spark) -> None:
    rows = table(session, ["x"], sent_at=pa.array([TIME_NS - 7], pa.timestamp("ns")))
    rows = rows.replace_schema_metadata({"org.apache.spark.version": "4.0.0"} if is_from_spark else {})
    pq.write_table(rows, path, use_deprecated_int96_timestamps=True)
    import_messages(path, time_zone="+01:00")
    assert system.client.history(session)[0].sent_at_us == TIME_NS // 1000 - (0 if is_from_spark else 3_600_000_000)


def test_a_single_value_that_decodes_to_too_much_is_refused(session, path) -> None:
    run = pa.RunEndEncodedArray.from_arrays([1000], ["x" * 10**5])
    path.write_bytes(ipc(table(session, pa.ListArray.from_arrays([0, len(run)], run))))
    with pytest.raises(InvalidImport, match=r"row 1: .*'body' decodes to more than 64 MiB"):
        import_messages(path)


@pytest.mark.parametrize("since", ["nothing", "deleted", "sent"])
def test_an_import_of_an_earlier_release_is_recognized_although_its_text_differs(system, session, path, since) -> None:
    columns = [A_MAP, pa.array([nan]), pa.array([Decimal("0E-8")]), pa.array([1007], pa.time64("ns"))]
    value = pa.StructArray.from_arrays(columns, "abcd")
    text = '{"a":[["k","v"]],"b":NaN,"c":"0E-8","d":"00:00:00.000001"}'
    if since == "sent":  # Without a marker, the messages are compared.
        system.client.send(session, text.encode(), sender="ann", headers={"v": text})
    else:
        pq.write_table(table(session, [text], headers=[{"v": text}]), path)
        import_messages(path)
    if since == "deleted":
        system.client.delete(session)
    pq.write_table(table(session, value, headers=in_struct(value)), path)
    report = import_messages(path)
    assert (report.stored, report.already_present) == (0, 1)


READ = r"""
import re, sys
from trilogue.data_tools.importing.columns import Columns
from trilogue.data_tools.importing.findings import InputFindings
from trilogue.data_tools.importing.sources import InputSource

def read(path):
    files = InputSource(path, None, None, Columns({}, {}, InputFindings("")), InputFindings("")).files()
    rows = sum(len(block.numbers) for file in files for block in file.blocks)
    print(rows, re.search(r"VmHWM:\s*(\d+)", open("/proc/self/status").read())[1])

for path in sys.argv[1:]:
    read(path)
"""


@pytest.mark.part("core")
def test_memory_does_not_grow_with_the_size_that_an_encoding_hides(tmp_path, monkeypatch) -> None:
    """Each file has 200 MB in consecutive rows, after many small ones."""
    # Arrow's own allocator keeps freed pages for a time, so with it the peak would depend on how the threads are scheduled.
    monkeypatch.setenv("ARROW_DEFAULT_MEMORY_POOL", "system")
    texts = pa.chunked_array([pa.array(["x"] * 3000), *[pa.array(["x" * 200_000])] * 1000])
    rows = table("room", texts).combine_chunks()
    nested = table("room", pa.ListArray.from_arrays(range(4001), in_struct(rows["body"].chunk(0))))
    delta = {"use_dictionary": False, "column_encoding": {"body": "DELTA_BYTE_ARRAY"}}
    writers = {
        "small": lambda path: pyarrow.orc.write_table(rows[:1], path),
        "dictionary": lambda path: pq.write_table(nested, path),
        "delta": lambda path: pq.write_table(rows, path, **delta),
        "batch": lambda path: path.write_bytes(ipc(nested)),
        "batches": lambda path: path.write_bytes(ipc(pa.Table.from_batches(nested.to_batches(20)), codec="zstd")),
        "categories": lambda path: path.write_bytes(ipc(table("room", rows["body"].dictionary_encode()))),
        "orc": lambda path: pyarrow.orc.write_table(rows, path, dictionary_key_size_threshold=1, batch_size=4000),
    }
    for name, write in writers.items():
        write(tmp_path / name)
    lines = subprocess.check_output([sys.executable, "-c", READ, *writers], cwd=tmp_path, text=True).splitlines()
    (_, base_kib), *others = ([*map(int, line.split())] for line in lines)
    for name, (count, peak_kib) in zip([*writers][1:], others, strict=True):
        assert (count, peak_kib - base_kib < 100_000) == (4000, True), (name, peak_kib - base_kib)
