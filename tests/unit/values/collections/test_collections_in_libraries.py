"""A library gives the same result for a durable collection as for a `list` or a `dict`, or else it raises."""

import json
import re
import warnings
from dataclasses import dataclass, field

import numpy as np
import pandas as pd
import polars as pl
import pyarrow as pa
import pyarrow.compute as pc
import pydantic
import pydantic_core
import pytest

from trilogue import DurableDict, DurableList
from trilogue.durable.states import StateCodec

# Each sample is built again from the classes `L` and `D`.
LISTS = {
    "numbers": "L([3, 1, 2])",
    "texts": "L(['b', 'a'])",
    "no_items": "L()",
    "matrix": "L([L([1, 2]), L([3, 4])])",
    "ragged": "[L([1, 2]), L([3])]",
    "rows": "L([{'a': 1, 'b': 2}, {'a': 3, 'b': 4}])",
    "durable_rows": "[D(a=1, b=2), D(a=3, b=4)]",
    "mixed_rows": "[{'a': 1, 'b': 2}, D(b=4, a=3)]",
    "mixed_lists": "[[1, 2], L([3, 4])]",
    "deep_rows": "L([D(a=D(x=1), b=L([D(y=2)]))])",
}
DICTS = {
    "totals": "D(a=1, b=2)",
    "no_entries": "D()",
    "by_number": "D({0: 5, 1: 6})",
    "columns": "D(a=[1, 2], b=[3, 4])",
    "durable_columns": "{'a': L([1, 2]), 'b': L([3, 4])}",
    "nested": "D(a=D(x=1, y=2), b=D(x=3, y=4))",
    "inner_dict": "{'a': D(x=1), 'b': 2}",
}
USES = """
pd.DataFrame(x)
pd.DataFrame([x])
pd.DataFrame({'c': x})
pd.DataFrame({'c': [x, x]})
pd.DataFrame([{'c': x}]).to_json(orient='records')
pd.DataFrame([{'c': x}]).to_json(orient='table')
pd.DataFrame([{'c': x}]).to_csv()
pd.DataFrame([{'c': x}]).to_dict('records')
pd.DataFrame([{'c': x}]).to_string()
pd.DataFrame([{'c': x}]).explode('c')
pd.DataFrame([{'c': x}]).astype(str)
pd.DataFrame(x).to_json()
pd.DataFrame.from_dict(x)
pd.DataFrame.from_dict(x, orient='index')
pd.DataFrame.from_records(x)
pd.DataFrame.from_records([x])
pd.Series(x)
pd.Series(x).to_json()
pd.Series([x])
pd.Series([x, 1]).to_json()
pd.Series([x]).explode()
pd.Series([x]).str.len()
pd.Series([x]).str.get(0)
pd.Series([x]).str.get('a')
pd.Series([x]).str.join('-')
pd.Series([x]).apply(pd.Series)
pd.Series([1, 2]).map(lambda _: x)
pd.Index(x)
pd.array(x)
pd.Categorical(x)
pd.MultiIndex.from_arrays(x)
pd.MultiIndex.from_tuples(x)
pd.json_normalize(x)
pd.json_normalize([x])
pd.json_normalize({'c': x})
pd.json_normalize(x, max_level=1)
pd.json_normalize(x, 'b')
pd.isna(x)
pd.to_numeric(x)
pd.Series([1, 'a', 0]).isin(x)
pd.Series([1, 'a', 0]).map(x)
pd.Series([1, 'a', 0]).replace(x)
pandas_frame().isin(x)
pandas_frame().fillna(x)
pandas_frame().rename(columns=x)
pandas_frame().assign(c=x)
pandas_frame().apply(lambda _: x, axis=1)
pandas_frame().apply(lambda _: x, axis=1, result_type='expand')
pandas_frame().apply(lambda _: x)
pandas_frame().groupby('a').b.agg(lambda _: x)
pandas_frame().groupby(x).size()
pandas_frame().reindex(x)
pandas_frame()[x]
pandas_frame().loc[x]
pandas_frame() + x
pandas_frame() == x
pl.DataFrame(x)
pl.DataFrame(x, orient='row')
pl.DataFrame(x, strict=False)
pl.DataFrame([x])
pl.DataFrame({'c': x})
pl.DataFrame({'c': [x, x]})
pl.DataFrame([{'c': x}])
pl.DataFrame([(1, x)], orient='row')
pl.DataFrame([{'c': x}]).write_json()
pl.LazyFrame(x).collect()
pl.Series(x)
pl.Series('c', x, strict=False)
pl.Series([x])
pl.Series([None, x])
pl.Series([x], strict=False)
pl.Series([x], dtype=pl.List(pl.Int64))
pl.Series([x], dtype=pl.List(pl.String))
pl.Series([x], dtype=pl.Struct({'a': pl.Int64, 'b': pl.Int64}))
pl.from_dict(x)
pl.from_dicts(x)
pl.from_dicts([x])
pl.from_records(x)
pl.json_normalize(x)
pl.json_normalize([x])
pl.json_normalize({'c': x})
pl.json_normalize(x, max_level=0)
pl.select(pl.lit(x))
pl.Series([1, 0]).is_in(x)
pl.Series([1, 0]).replace(x)
pl.Series(['a', 'b']).replace_strict(x, default=None)
pl.Series([1, 0]).map_elements(lambda _: x)
polars_frame().select(x)
polars_frame().with_columns(c=x)
polars_frame().filter(pl.col('a').is_in(x))
polars_frame().sort(x)
polars_frame().map_rows(lambda _: x)
polars_frame()[x]
pa.array(x)
pa.array([x])
pa.array([{'c': x}])
pa.array([x], pa.list_(pa.string()))
pa.array([x], pa.map_(pa.string(), pa.int64()))
pa.array([x], pa.struct({'a': pa.int64(), 'b': pa.int64()}))
pa.array(x, pa.struct({'a': pa.int64(), 'b': pa.int64()}))
pa.scalar(x)
pa.chunked_array(x)
pa.chunked_array([x])
pa.table(x)
pa.table({'c': x})
pa.table(x, names=['a', 'b'])
pa.record_batch(x)
pa.Table.from_pydict(x)
pa.Table.from_pylist(x)
pa.Table.from_pylist([x])
pa.Table.from_pandas(pd.DataFrame({'c': [x]}))
pc.sum(x)
pc.take(pa.array([5, 6, 7, 8]), x)
np.array(x)
np.array([x, x])
np.array(x, dtype=object)
np.array(x, dtype=float)
np.array(x, dtype=str)
np.array(x, dtype=[('a', int), ('b', int)])
np.block(x)
np.block([x, x])
np.block([[x], [x]])
np.concatenate(x)
np.concatenate([x, x])
np.stack(x)
np.hstack(x)
np.vstack([x, x])
np.column_stack(x)
np.append(x, x)
np.isin([1, 5], x)
np.unique(x)
np.sum(x)
np.shape(x)
np.fromiter(x, int)
np.rec.fromrecords(x)
np.rec.array(x)
np.ma.array(x).tolist()
np.r_[x, x]
np.arange(25).reshape(5, 5)[x]
np.pad(np.ones((1, 1)), x)
np.piecewise(np.arange(2), x, [7, 8])
json.dumps(x)
json.dumps({'c': x}, indent=1)
pydantic_core.to_json(x)
pydantic_core.to_jsonable_python(x)
pydantic.TypeAdapter(list).validate_python(x)
pydantic.TypeAdapter(dict).validate_python(x)
pydantic.TypeAdapter(list[str] | dict).validate_python(x)
pydantic.TypeAdapter(list).dump_json(x)
pydantic.TypeAdapter(dict).dump_json(x)
pydantic.TypeAdapter(pydantic.JsonValue).validate_python(x)
""".strip().splitlines()
NAMES = {
    "json": json,
    "np": np,
    "pa": pa,
    "pc": pc,
    "pd": pd,
    "pl": pl,
    "pydantic": pydantic,
    "pydantic_core": pydantic_core,
    "pandas_frame": lambda: pd.DataFrame({"a": [1, 2], "b": [None, 4]}),
    "polars_frame": lambda: pl.DataFrame({"a": [1, 2], "b": [None, 4]}),
}
RAISED = "raised"


def contents(result):
    """Return a result's labels, types and cells. A durable collection has the `repr` of the plain one."""
    if isinstance(result, pd.DataFrame | pd.Series):
        return repr((result.axes, np.ravel(result.dtypes).tolist(), result.to_numpy().tolist()))
    if isinstance(result, pl.DataFrame | pl.Series):
        frame = pl.DataFrame(result)
        return repr((frame.schema, frame.rows()))
    if isinstance(result, np.ndarray):
        return repr((result.dtype, result.shape, result.tolist()))
    return str(result) if isinstance(result, pa.Array | pa.ChunkedArray) else repr(result)


def outcome(use, sample, list_class, dict_class):
    x = eval(sample, {"L": list_class, "D": dict_class})  # noqa: S307
    try:
        with warnings.catch_warnings(action="ignore"):
            result = eval(use, NAMES | {"x": x})  # noqa: S307
    except Exception, pl.exceptions.PanicException:
        return RAISED
    return contents(result)


def is_kept_as_objects(found, expected):
    """Polars gives a cell with a durable list the type `Object`, as the manual says. Its items must all be there."""
    # A schema is an `OrderedDict`, which has braces in its `repr` from Python 3.12 on.
    rows = [re.fullmatch(r"\(Schema\(.*?[\]}]\), (\[.*)", one) for one in (found, expected)]
    return "Object" in found and all(rows) and rows[0][1] == rows[1][1]


@pytest.mark.parametrize("use", USES)
def test_a_library_gives_the_same_result_or_raises(use):
    differences, compared = {}, 0
    for name, sample in (LISTS | DICTS).items():
        if (expected := outcome(use, sample, list, dict)) != RAISED:
            compared += 1
            found = outcome(use, sample, DurableList, DurableDict)
            if found not in (expected, RAISED) and not ("L(" in sample and is_kept_as_objects(found, expected)):
                differences[name] = found, expected
    assert compared
    assert not differences


@pytest.mark.parametrize(
    ("use", "sample"),
    [
        ("pd.DataFrame(x).to_json()", "durable_rows"),
        ("pd.Series([x, 1]).to_json()", "nested"),
        ("pd.Series([x, 1]).to_json(default_handler=list)", "matrix"),
        ("pl.DataFrame(x)", "columns"),
        ("pl.DataFrame(x)", "rows"),
        ("pl.Series(x)", "numbers"),
        ("pl.Series([None, x])", "totals"),
        ("pl.json_normalize(x)", "nested"),
        ("pl.json_normalize(x)", "durable_rows"),
        ("pa.array(x)", "by_number"),
        ("pa.table(x)", "durable_columns"),
        ("np.block([x, x])", "numbers"),
    ],
)
def test_common_uses_do_not_raise(use, sample):
    source = (LISTS | DICTS)[sample]
    assert outcome(use, source, DurableList, DurableDict) == outcome(use, source, list, dict) != RAISED


def test_the_json_writer_of_pandas_names_the_conversion_of_a_list():
    with pytest.raises(TypeError, match=r"DurableList.*list\(\.\.\.\)"):
        pd.DataFrame({"cells": [DurableList([1]), {"a": 1}], "more": [1, 2]}).to_json()


def test_the_json_writer_of_pandas_reports_an_unreadable_entry():
    @dataclass
    class Before:
        totals: DurableDict[str, str] = field(default_factory=lambda: DurableDict(may="much"))

    @dataclass
    class After:
        totals: DurableDict[str, int] = field(default_factory=DurableDict)

    stored, _ = StateCodec(Before, splits=True).save(Before())
    cells = np.empty(1, object)
    cells[0] = StateCodec(After).load(stored).totals
    with pytest.raises(TypeError, match="an item cannot be loaded"):
        pd.Series(cells).to_json()


def test_other_code_sees_the_real_classes():
    assert not isinstance(DurableList(), list)
    assert not isinstance(DurableDict(), dict)
