"""Arrays of objects, numpy's strings and pandas' arrays are values on every route, and cells of frames."""

import json
from dataclasses import dataclass
from datetime import UTC, date, datetime, timedelta
from decimal import Decimal
from enum import Enum
from typing import Any
from uuid import UUID

import numpy as np
import pandas as pd
import polars as pl
import pyarrow as pa
import pytest
from numpy.typing import NDArray

from generated_tables import OBJECTS, assert_same
from trilogue.client import UsageError
from trilogue.commits.calls.readable import readable
from trilogue.durable.management import replayed_answers as rebuilds
from trilogue.values.codec import ValueCodec
from trilogue.values.comparing.equality import are_equal
from trilogue.values.value_format import join, split
from value_routes import ROUTES, TYPED_ROUTES, as_argument, from_http, in_state, method_of

pytestmark = pytest.mark.environments("lowest-tables")

dump, load = ValueCodec().dump, ValueCodec().load
NESTED = pa.table(
    {
        "text": ["a", None],
        "tags": [["tea", None], []],
        "items": [[{"name": "a", "sizes": [1, 2], "tags": ["x"]}], None],
        "matrix": [[[1.0], [2.0, 3.0]], [[]]],
        "prices": [[Decimal("1.50")], None],
    }
)


class Size(Enum):
    SMALL = 1


@dataclass
class Item:
    size: Size


def objects(*cells):
    return np.fromiter(cells, object)


def string_arrays():
    missing = [np.array([["a", one]], np.dtypes.StringDType(na_object=one)) for one in (None, np.nan, pd.NA, "none")]
    return [np.array(["a", "王" * 20], "T"), np.array("a", np.dtypes.StringDType(coerce=False)), *missing]


ARRAYS = [
    objects(),
    np.empty((0, 3), object),
    np.array(None),
    objects("a", None, np.nan, pd.NA),
    objects([1, 2], [3, 4]),
    objects((1, 2), {"a": (1,)}, 1 << 70, "\udc80", np.ones(40_000)),
    objects(*"abcdef").reshape(2, 3).T,
    *(column.to_numpy() for column in NESTED.columns),
    *string_arrays(),
]


@pytest.mark.parametrize("route", ROUTES)
@pytest.mark.parametrize("hint", [Any, np.ndarray])
def test_an_array_of_objects_is_restored(route, hint):
    for value in ARRAYS:
        restored = route(hint, value)
        assert (type(restored), restored.dtype, restored.shape) == (np.ndarray, value.dtype, value.shape)
        assert repr(restored.tolist()) == repr(value.tolist())
        assert restored.flags.writeable
        assert dump(restored) == dump(value)


@pytest.mark.parametrize("equal", [are_equal, rebuilds.are_equal])
def test_arrays_of_objects_are_compared_by_their_items(equal):
    values = [objects(np.ones(2), pd.NA), objects(np.zeros(2), pd.NA), objects(np.ones(2)), objects(np.ones(2))[None]]
    for one in values:
        assert [equal(load(dump(one)), other) for other in values] == [one is other for other in values]


@pytest.mark.parametrize("route", TYPED_ROUTES)
def test_an_array_of_objects_becomes_its_declared_type(route):
    assert route(list[str | None], objects("a", np.nan)) == ["a", None]
    assert route(NDArray[np.str_], objects("a", "bc")).dtype == "U2"
    assert route(NDArray[np.object_], objects("a", 1)).tolist() == ["a", 1]
    assert route(list[str], pd.Series(["a", "a"], dtype="string").unique()) == ["a"]
    for hint, value in ((NDArray[np.str_], objects("a", None)), (np.ndarray, {"a": 1})):
        with pytest.raises(UsageError, match="declared"):
            route(hint, value)


def test_an_array_of_objects_is_nested_lists_in_json():
    value = objects(objects("a", pd.NaT), np.arange(2), Decimal(1), date(2030, 1, 2)).reshape(2, 2)
    data = [[["a", None], [0, 1]], ["1", "2030-01-02"]]
    assert json.loads(method_of(Any).outcome_of(value, True)[1:]) == readable(dump(value)) == data
    assert readable(dump(objects(*["text"] * 5_000)), shortens=True)[19:] == ["text", "… 4,980 more items"]
    assert from_http(method_of(NDArray[np.object_]), ["a", 1]).tolist() == ["a", 1]


@pytest.mark.parametrize("route", ROUTES)
def test_frames_with_nested_columns_are_restored(route, tmp_path):
    NESTED.to_pandas().to_parquet(tmp_path / "rows.parquet")
    words = pd.DataFrame({"key": [1, 1], "word": pd.array(["a", None], "string")})
    unique = words.groupby("key")["word"].unique()
    for value in (pd.read_parquet(tmp_path / "rows.parquet"), pl.from_arrow(NESTED.drop("prices")).to_pandas(), unique):
        assert_same(route(type(value), value), value)


@pytest.mark.parametrize("route", ROUTES)
def test_an_array_of_pandas_is_restored(route):
    times = pd.date_range("2030", periods=2, tz="UTC")
    arrays = [pd.array(["a", None]), pd.array([1, None]), pd.Categorical(["b"], ["b", "a"], True), times.array]
    for value in (*arrays, times.tz_convert(None).array, pd.Series([0.5]).array, pd.Series(["a"], dtype=object).array):
        for hint in (Any, type(value)):
            restored = route(hint, value)
            assert (type(restored), restored.dtype) == (type(value), value.dtype)
            assert restored.equals(value)


@pytest.mark.part("programs")
def test_cells_are_stored_as_the_items_of_a_list():
    """Cells of common types have a path of their own, which must give the same bytes as earlier releases."""
    samples = [*OBJECTS, datetime(2030, 1, 2, tzinfo=UTC), timedelta(1), [UUID(int=2)], np.ones((), "f2"), np.zeros(1, "i1,f4")]
    for one in samples:
        for other in samples:
            cells = [one, other, one, 7]
            (_, layout), _ = split(packed := dump(pd.Series(objects(*cells), dtype=object)))
            assert repr(layout["forms"]) == repr([["cells", [*split(dump(cells))]]])
            assert repr(load(packed).tolist()) == repr(cells)


def test_an_item_that_cannot_be_stored_is_named():
    with pytest.raises(UsageError, match=r"state\.value\[1\]: a builtins\.object cannot be stored"):
        in_state(Any, objects(1, object()))
    loop = objects(None)
    loop[0] = loop
    with pytest.raises(UsageError, match="contains itself"):
        dump(loop)


@pytest.mark.parametrize(
    ("data", "shape", "marks"),
    [
        (bytes(8), [1], None),
        ("a", [1], None),
        ([1], [2], None),
        ([1], [-1], None),
        ([1], None, None),
        ([], [1 << 40, 0], None),
        ([[0, [1], 0]], [1], {0: ["Decimal", None, None]}),
        ([bytes(8)], [1], {0: ["ndarray", ["|O", [1]], None]}),
        ([bytes(8)], [1], {0: ["ndarray", ["O", [1]], None]}),
        ([bytes(8)], [1], {0: ["ndarray", ["<f8", [2]], None]}),
    ],
)
def test_a_forged_array_of_objects_is_refused(data, shape, marks):
    with pytest.raises(UsageError):
        load(join(data, ["ndarray", ["|O", shape], marks]))


def test_an_array_may_hold_classes_unless_an_argument_names_a_foreign_one():
    assert in_state(Any, objects(Item(Size.SMALL))).tolist() == [Item(Size.SMALL)]
    with pytest.raises(UsageError, match="not accepted here"):
        as_argument(Any, objects(Size.SMALL))
