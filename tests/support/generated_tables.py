"""Generates tables of Arrow, pandas and Polars from a seed, and compares them as strictly as their libraries can."""

from datetime import UTC, date, datetime, time, timedelta, timezone
from decimal import Decimal
from uuid import UUID
from zoneinfo import ZoneInfo

import numpy as np
import pandas as pd
import polars as pl
import pyarrow as pa

TEXTS = ["", "a", "王", "nan", "a\0b", "a text that is too long for a view"]
ZONES = ["UTC", "Europe/Berlin", UTC, timezone(timedelta(hours=5, minutes=30))]
UNITS = ["s", "ms", "us", "ns"]
LABELS = [None, "a", "b", "", "index", 0, 1.5, ("a", 1), date(2030, 1, 2), pd.Timestamp(1)]
OBJECTS = [
    *(None, np.nan, pd.NA, pd.NaT, "a", "\udc80", b"\xff", True, 1, 1 << 70, 0.5, Decimal("1.50"), UUID(int=1), np.float32(1)),
    *(date(1, 1, 1), datetime(2030, 1, 2), time(1), [1, None], (1, "a"), {"a": (1,)}, np.ones(2), pd.Timestamp(1, tz="UTC")),
    *(np.ones((2, 1), "f4"), np.ones(0, "i1"), datetime(2030, 10, 27, 2, 30, fold=1, tzinfo=ZoneInfo("Europe/Berlin"))),
    *(np.array(["a", None], object), np.array([[Decimal(1)], [{"a": (1,)}]]), pd.array(["a", None]), pd.Categorical([1])),
]
COMMON_TYPES = [
    (pa.null(), [None]),
    (pa.bool_(), [True, False]),
    (pa.int8(), [-128, 1]),
    (pa.uint64(), [0, (1 << 64) - 1]),
    (pa.float32(), [-0.0, 0.5, np.inf]),
    (pa.string(), TEXTS),
    (pa.large_binary(), [b"", b"\xff"]),
    (pa.decimal128(20, 2), [Decimal("1.50")]),
    (pa.date32(), [1, 20_000]),
    (pa.time64("ns"), [1_000, 10**12]),
    (pa.duration("ns"), [-1, 10**15]),
    (pa.timestamp("ns", "Europe/Berlin"), [1, 10**18]),
]
ARROW_TYPES = [
    *COMMON_TYPES,
    (pa.string_view(), TEXTS),
    (pa.binary(2), [b"ab"]),
    (pa.month_day_nano_interval(), [(1, 2, 3)]),
    (pa.map_(pa.string(), pa.int8()), [[], [("a", 1), ("b", None)]]),
    (pa.list_view(pa.int8()), [[], [1, 2]]),
    (pa.dictionary(pa.int8(), pa.string()), TEXTS),
]


def arrow_array(random, rows, types=ARROW_TYPES):
    kind, cells = random.choice(types)
    while random.random() < 0.3:
        one, other = random.choices([*cells, None], k=2)
        kind, cells = random.choice(
            [
                (pa.list_(kind), [[], [one, other]]),
                (pa.list_(kind, 2), [[one, other]]),
                (pa.struct({"x": kind}), [{"x": one}, {"x": other}]),
            ]
        )
    start = random.randrange(10)
    array = pa.array(random.choices(cells + [None] * random.randrange(2), k=start + rows + 3), kind)
    try:
        array.validate(full=True)
    except pa.ArrowInvalid:  # pyarrow builds such an array for a missing struct with an empty dictionary.
        return arrow_array(random, rows, types)
    return array.slice(start, rows)


def arrow_value(random, rows):
    columns = [arrow_array(random, rows) for _ in range(random.randint(1, 3))]
    batch = pa.record_batch(columns, random.choices(TEXTS, k=len(columns)), metadata=random.choice([None, {"a": "b"}]))
    table = pa.Table.from_batches([batch[rows // 2 :], batch[:0], batch])
    return random.choice([batch, table, table, columns[0], table.column(0), table.select([])])


def polars_value(random, rows):
    def column(name):
        if random.random() < 0.6:
            return pl.Series(name, pa.concat_arrays([arrow_array(random, rows, COMMON_TYPES)]))
        kind, cells = random.choice([(pl.Categorical, TEXTS), (pl.Enum(TEXTS), TEXTS), (pl.Float64, [np.nan, 1.0])])
        if random.random() < 0.3:
            kind, cells = pl.List(kind), [[], cells[:1], cells]
        return pl.Series(name, random.choices([*cells, None], k=rows), kind)

    frame = pl.DataFrame({name: column(name) for name in random.sample(["", "a", "王", "^a$"], random.randint(1, 3))})
    frame = random.choice(
        [pl.concat([frame.slice(rows // 2), frame], rechunk=False), frame.slice(rows // 3), frame[: rows // 2]]
    )
    return random.choice([frame, frame, frame.to_series()])


def pandas_column(random, rows, is_index=False):
    def of(cells, dtype):
        return pd.Series(np.fromiter(random.choices(cells, k=rows), object), dtype=object).astype(dtype)

    def times(code):
        return pd.Series(np.array(random.choices([1, 1_919_293_200, "NaT"], k=rows), f"{code}8[{random.choice(UNITS)}]"))

    def categories():
        known = pd.Index(pandas_column(random, 4, True)).dropna().unique()
        if len({*map(type, known)}) > 1:  # pandas cannot compare categories that mix tuples with other objects.
            known = known[np.array([type(one) is not tuple for one in known], bool)]
        codes = random.choices(range(-1, len(known)), k=rows)
        return pd.Series(pd.Categorical.from_codes(codes, known, random.random() < 0.5))

    makers = [
        lambda: of([0, 1, 127], random.choice(["i1", "u8", "i8", "?"])),
        lambda: of([-0.0, 0.1, np.nan, np.inf], random.choice(["f4", "f8", "c8", "c16"])),
        lambda: of([0, 1, None], random.choice(["Int8", "UInt64", "Float32", "boolean", "int64[pyarrow]"])),
        lambda: of([*TEXTS, None], random.choice(["str", "string[python]", "string[pyarrow]", object])),
        lambda: times(random.choice("mM")),
        lambda: times("M").dt.tz_localize("UTC").dt.tz_convert(random.choice(ZONES)),
        lambda: times("M").dt.to_period(random.choice(["D", "2M", "Q-NOV"])),
        lambda: pd.Series(pd.interval_range(random.choice([0, 0.5, pd.Timestamp(0, tz="UTC")]), periods=rows, closed="left")),
        lambda: of(random.sample(LABELS[1:] if is_index else OBJECTS, random.randint(1, 3)), object),
        categories,
    ]
    others = [lambda: pd.Series(pd.arrays.ArrowExtensionArray(arrow_array(random, rows, COMMON_TYPES))), lambda: of([1], "f2")]
    return random.choice(makers if is_index else makers + others)()


def pandas_index(random, rows):
    name = random.choice(LABELS)
    makers = [
        lambda: pd.RangeIndex(rows),
        lambda: pd.RangeIndex(5, 5 - 2 * rows, -2, name=name),
        lambda: pd.date_range("2030-03-29", periods=rows, freq=random.choice(["D", "B", "7h", "ME"]), tz=random.choice(ZONES)),
        lambda: pd.timedelta_range(0, periods=rows, freq="90s"),
        lambda: pd.Index(pandas_column(random, rows, True), name=name),
        lambda: pd.Index(pandas_column(random, rows, True)),
        lambda: pd.MultiIndex.from_arrays([random.choices([*TEXTS, None], k=rows), range(rows)], names=["level", name]),
        lambda: grouped_index(random, rows),
    ]
    return random.choice(makers)()


def grouped_index(random, rows):
    """Return an index that has missing keys among its levels, and not the code -1 for them."""
    keys = random.choice([[*TEXTS, None], [0.5, np.nan], [pd.Timestamp(1), pd.NaT]])
    frame = pd.DataFrame({"key": random.choices(keys, k=rows), "n": range(rows)})
    return frame.groupby(["key", "n"], dropna=False).size().index


def pandas_value(random, rows):
    if random.random() < 0.3:
        value = pandas_column(random, rows)
        value.name = random.choice(LABELS)
    else:
        value = pd.DataFrame({at: pandas_column(random, rows) for at in range(random.randrange(5))}, pd.RangeIndex(rows))
        value = value.iloc[:, random.choices(range(value.shape[1]), k=random.choice([1, 3]) * value.shape[1])].copy()
        value.columns = pandas_index(random, value.shape[1])
    value.index = pandas_index(random, rows)
    value.attrs = random.choice([{}, {"unit": ("m", 2)}])
    return value.iloc[random.choice([slice(None), slice(1, None), slice(None, None, -2)])]


def assert_same(restored, value):
    assert type(restored) is type(value)
    if isinstance(value, pd.DataFrame | pd.Series):
        for ours, theirs in zip(restored.axes, value.axes, strict=True):
            assert_same_index(ours, theirs)
        assert _objects(restored) == _objects(value)
        restored, value = _with_comparable_cells(restored), _with_comparable_cells(value)
        assert restored.equals(value)
        if value.ndim == 2:  # pandas 2 cannot compare all labels as the names of columns.
            pd.testing.assert_index_equal(restored.columns, value.columns, exact=True)
            assert restored.flags == value.flags
            restored, value = (one.set_axis(range(one.shape[1]), axis=1) for one in (restored, value))
            pd.testing.assert_frame_equal(restored, value, check_exact=True, check_index_type=True, check_column_type=True)
        else:
            pd.testing.assert_series_equal(restored, value, check_exact=True, check_index_type=True)
        assert restored.attrs == value.attrs
    elif isinstance(value, pl.DataFrame):
        assert (restored.schema, restored.height) == (value.schema, value.height)
        for ours, theirs in zip(restored.get_columns(), value.get_columns(), strict=True):
            assert_same(ours, theirs)
    elif isinstance(value, pl.Series):
        assert (restored.name, restored.dtype, repr(restored.to_list())) == (value.name, value.dtype, repr(value.to_list()))
        # Polars 1 cannot compare the categories of two columns, and compares what lies under a missing struct.
        if not pl.__version__.startswith("1.") or not any(name in str(value.dtype) for name in ("Categorical", "Struct")):
            assert restored.equals(value)
    else:
        assert len(restored) == len(value)
        assert restored.equals(value, check_metadata=True) if hasattr(value, "schema") else restored.equals(value)


def assert_same_index(restored, index):
    assert restored.equals(index)
    if isinstance(index, pd.MultiIndex):
        assert [one.tolist() for one in restored.codes] == [one.tolist() for one in index.codes]
        if index.is_unique and all(level.dtype != object for level in index.levels):  # Objects may have no order.
            ones = pd.Series(1, index)
            assert ones.add(pd.Series(1, restored)[::-1]).equals(ones.add(ones[::-1]))


def _with_comparable_cells(value):
    """pandas cannot compare cells that are arrays of objects or have missing values. `_objects` has compared those."""

    def comparable(column):
        return pd.Series([*map(repr, column)], column.index, object, column.name) if column.dtype == object else column

    if value.ndim == 1:
        return comparable(value).__finalize__(value)
    value = value.copy()
    for at in np.flatnonzero(value.dtypes.to_numpy() == np.dtype(object)):
        value.isetitem(at, comparable(value.iloc[:, at].reset_index(drop=True)).to_numpy())
    return value


def _objects(value):
    columns = [value] if value.ndim == 1 else [value.iloc[:, at] for at in range(value.shape[1])]
    return [repr(one.tolist()) for one in columns if one.dtype == object]
