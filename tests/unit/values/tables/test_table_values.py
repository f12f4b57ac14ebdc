"""Tables of Arrow, pandas and Polars are values on every route."""

import asyncio
import json
import subprocess
import sys
from dataclasses import dataclass, field
from datetime import datetime, timedelta, timezone, tzinfo
from random import Random
from typing import Any

import numpy as np
import pandas as pd
import polars as pl
import pyarrow as pa
import pydantic
import pytest
from dateutil import tz

from generated_tables import arrow_value, assert_same, pandas_value, polars_value
from in_process_system import in_system
from trilogue import DurableList
from trilogue.client import ConflictingKey, InvalidArguments, UsageError
from trilogue.cluster import App, Context, read_only
from trilogue.commits.calls.readable import readable
from trilogue.durable.management import replayed_answers as rebuilds
from trilogue.durable.management.timeline.steps import value_of
from trilogue.values.codec import ValueCodec
from trilogue.values.comparing.equality import are_equal
from trilogue.values.value_format import join, split
from value_routes import ROUTES, as_argument, from_http, in_state, method_of

pytestmark = pytest.mark.environments("lowest-tables")

ROWS = [{"n": (1 << 60) + 1, "ok": True, "text": "a"}, {"n": None, "ok": False, "text": None}]
ARROW = pa.Table.from_pylist(ROWS)
PANDAS = pd.DataFrame(ROWS).assign(n=pd.array([row["n"] for row in ROWS], "Int64"))
FRAMES = [ARROW, ARROW.to_batches()[0], PANDAS, pl.DataFrame(ROWS)]
COLUMNS = [pa.array([1, 2]), pa.chunked_array([[1], [2]]), pd.Series([1, 2]), pl.Series([1, 2])]
dump, load = ValueCodec().dump, ValueCodec().load


@pytest.mark.part("programs")
@pytest.mark.parametrize("generate", [arrow_value, pandas_value, polars_value])
@pytest.mark.parametrize("count", [40, pytest.param(3_000, marks=[pytest.mark.long, pytest.mark.full_size])])
def test_no_generated_table_comes_back_different(generate, count):
    for seed in range(count):
        print("seed", seed)
        random = Random(seed)
        value = generate(random, random.choice([0, 1, 3, 9, 30]))
        restored = random.choice(ROUTES)(random.choice([Any, type(value)]), value)
        assert_same(restored, value)
        assert are_equal(restored, value)
        assert dump(restored) == dump(value)
        json.dumps(readable(dump(value), shortens=seed % 2), allow_nan=False)


class Report(pydantic.BaseModel, arbitrary_types_allowed=True):
    parts: dict[str, list[pd.DataFrame | None]]


@pytest.mark.parametrize("route", ROUTES)
def test_a_table_can_be_within_a_model(route):
    assert_same(route(Report, Report(parts={"a": [None, PANDAS]})).parts["a"][1], PANDAS)


@pytest.mark.parametrize(
    "value",
    [
        pd.DataFrame(),
        pl.DataFrame(),
        pa.table({}),
        pa.chunked_array([], pa.string()),
        pa.chunked_array([pa.array([one]).dictionary_encode() for one in "ab"]),
        pa.FixedShapeTensorArray.from_numpy_ndarray(np.ones((3, 2, 2)))[1:],
        pa.RunEndEncodedArray.from_arrays([2, 5], ["a", None])[1:],
        pa.UnionArray.from_sparse(pa.array([0, 1], "int8"), [pa.array([1, 2]), pa.array(["a", "b"])]),
        pd.DataFrame({"a": np.arange(70_000), "b": "text"}, np.arange(70_000.0)).set_flags(allows_duplicate_labels=False),
        pd.Series(pd.arrays.FloatingArray(np.array([np.nan, 1]), np.array([False, True]))),
        pd.Series([0.5, 2, 9]).pipe(pd.cut, 2).value_counts(),
        PANDAS.dropna().groupby(["text", "ok"]).agg(["min", "max"]),
    ],
    ids=type,
)
def test_an_unusual_table_is_restored(value):
    assert_same(load(packed := dump(value)), value)
    json.dumps(readable(packed, shortens=True))


def test_a_running_total_with_missing_keys_adds_up():
    orders = pd.DataFrame({"region": ["north", np.nan], "product": ["tea", "tea"], "amount": [1.0, 10.0]})
    total = batch = orders.groupby(["region", "product"], dropna=False)["amount"].sum()
    for _ in range(2):
        total = in_state(pd.Series, total).add(batch, fill_value=0)
    assert total.tolist() == [3.0, 30.0]


@pytest.mark.parametrize("rows", [slice(2, None), slice(3, 4), slice(0, 5), slice(0)])
def test_a_slice_of_a_nested_polars_column_keeps_its_cells(rows):
    pairs = [[k, k] if k % 3 else None for k in range(20)]
    columns = [
        pl.Series("array", pairs, pl.Array(pl.Int64, 2)),
        pl.Series("list", [[one] for one in pairs], pl.List(pl.Array(pl.Int64, 2))),
        pl.Series("struct", [{"x": one} for one in pairs], pl.Struct({"x": pl.Array(pl.Int64, 2)})),
        pl.Series("enums", [["a"]] * 20, pl.List(pl.Enum(["a", "a name that is too long for a view"]))),
    ]
    assert_same(load(dump(frame := pl.DataFrame(columns)[rows])), frame)


def test_the_text_of_pandas_3_is_loaded_by_any_version():
    def texts(*cells):
        return stream_of(pa.table({"": pa.array(cells, pa.large_string())}))

    form, unnamed = ["string", "pyarrow", False], {"names": [[None], None]}
    layout = {"forms": [form], "allows_duplicates": True, "attrs": [{}, None], "index": unnamed | {"range": [0, 2, 1]}}
    layout["columns"] = unnamed | {"form": form, "stream": texts("name")}
    restored = load(join([texts("a", None), layout], ["table", "pandas.DataFrame", None]))
    text = pd.StringDtype("pyarrow", na_value=np.nan)
    assert_same(restored, pd.DataFrame([["a"], [np.nan]], columns=pd.Index(["name"], dtype=text), dtype=text))
    layout["forms"] = [["of a later release"]]
    with pytest.raises(UsageError, match=f"needs a later version than this process has .pandas {pd.__version__} and pyarrow"):
        load(join([texts("a", None), layout], ["table", "pandas.DataFrame", None]))


class Offset(tzinfo):
    def __init__(self, winter_hours, summer_hours):
        self.hours = winter_hours, summer_hours

    def utcoffset(self, at):
        return timedelta(hours=self.hours[at is not None and 4 <= at.month <= 10])

    def dst(self, at):
        return timedelta()


def parsed_zone(text):
    return pydantic.TypeAdapter(datetime).validate_python(f"2030-01-02T03:04:05{text}").tzinfo


@pytest.mark.parametrize(
    "zone",
    [parsed_zone("Z"), parsed_zone("-03:30"), timezone(timedelta(), "UTC"), tz.tzutc(), tz.tzoffset("X", 60), Offset(0, 0)],
)
def test_times_with_a_fixed_offset_keep_it(zone):
    times = pd.DatetimeIndex([datetime(2030, 1, 2, tzinfo=zone)])
    frame, single = load(dump([pd.DataFrame({"at": times}, times), times[0]]))
    assert [one.isoformat() for one in (frame.index[0], frame["at"].iloc[0], single)] == [times[0].isoformat()] * 3
    assert type(zone) is not timezone or frame.index.dtype == times.dtype


def test_a_zone_that_only_seems_fixed_is_refused():
    with pytest.raises(UsageError, match="tz_convert"):
        dump(pd.Timestamp(datetime(2030, 1, 2, tzinfo=Offset(1, 2))))


def numeric_columns(rows):
    codes = [*"?bBhHiIqQefd", "M8[s]", "m8[ns]"]
    return {f"{code} {copy}": (np.arange(rows) % (3 + copy)).astype(code) for copy in range(2) for code in codes}


@pytest.mark.parametrize("rows", [1, 7, 64, 1_025, 40_001])
@pytest.mark.parametrize("has_others", [False, True])
def test_blocks_are_written_as_arrow_writes_their_columns(rows, has_others):
    """A replay knows a call by its arguments' bytes, which must not depend on pandas' blocks or on the release."""
    columns = numeric_columns(rows)
    if has_others:
        columns = {"text": np.array(["a"] * rows, object), **columns, "never": np.full(rows, "NaT", "M8[s]")}
    frame = pd.DataFrame({name: pd.Series(one, dtype=one.dtype) for name, one in columns.items()}, copy=False)
    (stream, _), _ = split(packed := dump(frame))
    assert stream == stream_of(pa.table(columns).take(np.arange(rows)))  # That clears what lies under a null.
    assert dump(frame.copy()) == dump(frame[::-1].copy()[::-1].reset_index(drop=True)) == packed
    assert_same(load(packed), frame)


@pytest.mark.part("programs")
def test_a_damaged_header_of_blocks_is_refused_or_read_within_bounds():
    (stream, layout), mark = split(dump(pd.DataFrame({"a": np.arange(9.0), "b": True, "c": "text", "d": 1.0})))
    refusals = 0
    for at in range(0, len(stream), 4):
        for number in (-8, 0, 4, 1 << 30):
            try:
                frame = load(join([stream[:at] + np.int32(number).tobytes() + stream[at + 4 :], layout], mark))
            except UsageError:
                refusals += 1
            else:
                assert frame.to_numpy().shape == (9, 4)
    assert refusals > 100


@pytest.mark.parametrize("codes", [[0, 2], [0, -2], [0, 256], [0.0, 1.0]])
def test_forged_codes_of_an_index_are_refused(codes):
    (stream, layout), mark = split(dump(pd.Series(1, pd.MultiIndex.from_arrays([["a", "b"]]))))
    layout["index"]["stream"] = stream_of(pa.table({"": codes}))
    with pytest.raises(UsageError, match="codes of a MultiIndex"):
        load(join([stream, layout], mark))


def test_restored_frames_share_nothing():
    packed = dump(frame := pd.DataFrame({"a": [1.0], "b": [np.ones(2)]}, columns=pd.Index(["a", "b"], object)))
    first = load(packed)
    first.iloc[0, 0] = first["b"][0][0] = 2.0
    first.columns.name = "changed"
    first.insert(0, "c", 1)
    assert_same(load(packed), frame)


def test_a_frame_is_restored_writable():
    days = pd.date_range("2030", periods=2, tz="UTC")
    frame = PANDAS.assign(x=0.5, kind=pd.Categorical(["a", "b"]), at=days, month=days.tz_convert(None).to_period("M"))
    for value in (frame, frame[["x"]], *(column for _, column in frame.items())):
        restored = load(dump(value))
        restored.iloc[1] = restored.iloc[0]
        assert restored.iloc[[1]].reset_index(drop=True).equals(restored.iloc[[0]].reset_index(drop=True))


def test_the_bytes_do_not_depend_on_chunks_or_slices():
    def arrow(numbers):
        texts = [f"a long secret text {one}" if one % 3 else None for one in numbers]
        columns = [pa.array(numbers, "int8"), [one > 2 for one in numbers], [[one] for one in texts], texts]
        return pa.table([*columns, pa.array(texts, pa.string_view())], [*"abcde"])

    def polars(table):
        return pl.from_arrow(table, rechunk=False).cast({"d": pl.Categorical})

    for convert in (lambda table: table, polars):
        chunked = pa.concat_tables([arrow([1, 2]), arrow([3, 4])])
        tables = (
            convert(arrow([1, 2, 3, 4])),
            convert(chunked),
            convert(arrow(range(99)))[1:5],
            convert(arrow(range(1, 99)))[:4],
        )
        assert len({*map(dump, tables)}) == 1


@pytest.mark.parametrize("equal", [are_equal, rebuilds.are_equal])
@pytest.mark.filterwarnings("ignore:Comparisons with None")
def test_tables_are_compared_strictly(equal):
    frame = pd.DataFrame({"a": [1, np.nan], "b": [pd.NA, [1]]})
    values = [*FRAMES, *COLUMNS, frame, frame.astype({"a": "f4"}), frame.rename_axis("i"), frame.assign(a=1.0), None]
    for one in values:
        copy = load(dump({"a": one}))
        assert [equal(copy, {"a": other}) for other in values] == [one is other for other in values]


class Foreign(pa.ExtensionType):
    loads = 0

    def __init__(self):
        super().__init__(pa.int8(), "test.foreign")

    def __arrow_ext_serialize__(self):
        return b""

    @classmethod
    def __arrow_ext_deserialize__(cls, storage_type, serialized):
        cls.loads += 1
        return cls()


def foreign_table():
    return pa.table({"odd": pa.ListArray.from_arrays([0, 1], Foreign().wrap_array(pa.array([1], "int8")))})


@pytest.mark.parametrize(
    "make",
    [
        lambda: pd.DataFrame({"odd": [object()]}),
        lambda: pd.DataFrame({"odd": pd.arrays.SparseArray([1])}),
        pytest.param(
            lambda: pd.Series(pd.date_range("2030", periods=1, tz="dateutil/Europe/Paris"), name="odd"),
            marks=pytest.mark.skipif(pd.__version__ < "3", reason="pandas 2 cannot use the zones of the newest dateutil"),
        ),
        lambda: pl.DataFrame({"odd": [object()]}),
        lambda: pl.Series("odd", [1], pl.Int128),
        lambda: pa.table({"odd": pa.array([b"\xff"]).view(pa.string())}),
        foreign_table,
    ],
)
def test_a_column_that_would_change_is_refused_by_name(make):
    with pytest.raises(UsageError, match=r"state\.value: the column 'odd' cannot be stored"):
        in_state(Any, make())


def test_other_refusals_name_their_cause():
    with pytest.raises(UsageError, match=r"value\.index: the frequency"):
        dump(pd.Series(1, pd.bdate_range("2030", periods=3, freq="C", holidays=["2030-01-02"])))
    with pytest.raises(UsageError, match=r"is a polars\.DataFrame, but pandas\.DataFrame is declared"):
        as_argument(pd.DataFrame, pl.DataFrame())
    with pytest.raises(UsageError, match="limit is 64 MiB"):
        dump(pa.array(np.zeros(65 << 20, "u1")))


def stream_of(table, **options):
    with pa.ipc.new_stream(sink := pa.BufferOutputStream(), table.schema, options=pa.ipc.IpcWriteOptions(**options)) as writer:
        writer.write(table)
    return sink.getvalue().to_pybytes()


def test_a_forged_stream_is_refused_and_runs_no_code():
    text = stream_of(pa.table({"a": ["abc", "de"]}))
    streams = [
        b"",
        text[:-20],
        text.replace(np.int32([0, 3, 5]).tobytes(), np.int32([0, 1 << 30, 5]).tobytes()),
        stream_of(ARROW, compression="zstd"),
        stream_of(pa.table({"a": pa.Array.from_buffers(pa.null(), 1 << 30, [None])})),
        stream_of(foreign_table()),
    ]
    pa.register_extension_type(Foreign())
    loads = Foreign.loads
    try:
        for stream in streams:
            with pytest.raises(InvalidArguments):
                method_of(Any).decode({"value": join([stream, None], ["table", "pyarrow.Table", None])}, False)
    finally:
        pa.unregister_extension_type("test.foreign")
    assert Foreign.loads == loads


@pytest.mark.part("programs")
def test_a_process_without_pandas_shows_a_frame_but_cannot_load_it():
    code = """if True:
        import sys
        from trilogue.values.methods.parameters import ValueCodec
        from trilogue.commits.calls.readable import readable
        assert not {"numpy", "pyarrow", "pandas", "polars"} & sys.modules.keys()
        sys.modules["pandas"] = None
        print(readable(packed := sys.stdin.buffer.read()))
        ValueCodec().load(packed)
    """
    done = subprocess.run([sys.executable, "-c", code], input=dump(PANDAS), capture_output=True, check=False)
    assert done.stdout.decode().strip() == str(ROWS)
    assert done.stderr.decode().endswith("run `pip install pandas`\n")


@pytest.mark.parametrize(("value", "data"), [(one, ROWS) for one in FRAMES] + [(one, [1, 2]) for one in COLUMNS], ids=type)
def test_a_table_is_an_array_of_rows_in_json(value, data):
    method = method_of(type(value) | None)
    assert json.loads(method.outcome_of(value, True)[1:]) == readable(dump(value)) == data
    assert_same(from_http(method, data), value)
    with pytest.raises(InvalidArguments, match="no type can hold"):
        from_http(method, [{"a": 1}, {"a": "b"}])


def test_json_has_the_index_and_all_digits():
    columns = {"kind": pd.Categorical(["a"]), "took": [pd.Timedelta(1)], "tags": [["x", pd.NaT]], "x": np.nan}
    frame = pd.DataFrame(columns, pd.DatetimeIndex([1], tz="UTC", name="at"))
    row = {"at": "1970-01-01T00:00:00.000000001Z", "kind": "a", "took": "PT0.000000001S", "tags": ["x", None], "x": None}
    assert json.loads(method_of(Any).outcome_of(frame, True)[1:]) == readable(dump(frame)) == [row]


def test_a_person_sees_the_start_of_a_large_table_or_array():
    packed = dump({"frame": pd.DataFrame({"a": range(5_000)}), "array": np.arange(5_000)})
    shown = value_of(packed, 4_096)["json"]
    assert shown["frame"][19:] == [{"a": 19}, "… 4,980 more rows"]
    assert shown["array"][19:] == [19, "… 4,980 more items"]
    assert len(readable(packed)["frame"]) == 5_000


app = App("frames")


@app.actor
@dataclass
class Sales:
    total: pd.DataFrame = field(default_factory=lambda: pd.DataFrame({"n": [0]}))
    batches: DurableList[pd.DataFrame] = field(default_factory=DurableList)
    since: pd.Timestamp = pd.NaT

    async def add(self, ctx: Context, batch: pd.DataFrame) -> int:
        self.total += await ctx.once("double", pd.DataFrame.mul, batch, 2)
        self.batches.append(batch)
        self.batches[0].loc[0, "n"] += 10
        return len(self.batches)

    @read_only
    def first(self) -> pd.DataFrame:
        return self.batches[0] if self.batches else self.total

    @read_only
    def cheat(self) -> None:
        self.total.index.name = "changed"


@pytest.mark.part("programs")
@in_system
async def test_an_actor_with_frames_has_steps_collections_read_only_calls_and_a_table(system):
    sales = system.client.actor(Sales, "1")
    async with system.working(app):
        for count, first in ((1, 0), (2, 11)):
            assert_same(await sales.first(), pd.DataFrame({"n": [first]}))
            with pytest.raises(UsageError, match="has changed the state"):
                await sales.cheat()
            assert await sales.add(pd.DataFrame({"n": [1]})) == count
    row = {"id": "1", "total": '[{"n":4}]', "batches": ['[{"n":21}]', '[{"n":1}]'], "since": None}
    assert (await app.table(system.client, Sales)).to_pylist() == [row]


@app.actor
@dataclass
class Shelf:
    kept: Any = None

    def keep(self, table: Any) -> Any:
        self.kept = table
        return table

    async def ask(self, ctx: Context) -> pd.DataFrame:
        ctx.emit({"frame": (frame := await ctx.receive("frame", pd.DataFrame))})
        return frame

    @read_only
    def rows(self) -> int:
        return len(self.kept)


@pytest.mark.part("programs")
@in_system
async def test_tables_work_with_keys_rebuilds_signals_events_and_schedules(system):
    shelf = system.client.actor(Shelf, "1")
    large = pl.DataFrame({"a": np.arange(300_000)})
    async with system.working(app):
        for table in (large, pl.concat([large[:7], large[7:]], rechunk=False)):
            assert_same(await shelf.keep.options(key="k")(table), large)
        with pytest.raises(ConflictingKey):
            await shelf.keep.options(key="k")(large + 1)
        assert await app.rebuild(system.client, Shelf) == (0, 1, {})
        handle = await shelf.ask.start()
        await handle.signal("frame", PANDAS)
        assert_same(await handle.result(), PANDAS)
        assert [event.value async for event in handle.events()] == [{"frame": ROWS}]
        await shelf.keep.schedule(after=0)(ARROW)
        async with asyncio.timeout(60):
            while await shelf.rows() != len(ARROW):  # noqa: ASYNC110
                await asyncio.sleep(0.1)
