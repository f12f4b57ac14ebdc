"""What comes out of data libraries is accepted where a plain type is declared, or refused with advice."""

import json
import threading
from collections.abc import Iterable
from dataclasses import dataclass
from datetime import date, datetime, timedelta
from typing import Any
from zoneinfo import ZoneInfo

import numpy as np
import pandas as pd
import polars as pl
import pyarrow as pa
import pytest
from django.utils.safestring import mark_safe

from trilogue.client import UsageError
from trilogue.values.codec import ValueCodec
from value_routes import ROUTES, TYPED_ROUTES, as_result, from_http, from_python, in_state, method_of

PARIS = ZoneInfo("Europe/Paris")
REPEATED_HOUR = pd.Timestamp("2030-10-27 01:30Z").tz_convert(PARIS)
TIMES = [REPEATED_HOUR.as_unit("s"), pd.Timestamp(1), pd.Timedelta(-1), pd.Timedelta(days=400, seconds=1), pd.Period("2030Q1")]


def from_untyped(hint, value):
    """The route of a signal, and of a field that gets a hint later."""
    return ValueCodec(hint).load(ValueCodec().dump(value))


@pytest.mark.parametrize("route", ROUTES)
def test_a_scalar_of_pandas_keeps_its_type(route):
    for value in (*TIMES, pd.NaT, pd.NA, pd.Interval(0.5, 1.0), pd.Interval(pd.Timestamp(1), pd.Timestamp(2))):
        for restored in (route(type(value), value), *route(Any, {value: 1})):
            assert (repr(restored), getattr(restored, "unit", "")) == (repr(value), getattr(value, "unit", ""))


@pytest.mark.parametrize("route", [*TYPED_ROUTES, from_untyped])
def test_a_value_becomes_its_declared_type_unless_that_loses_something(route):
    for hint, value, expected in [
        (datetime, REPEATED_HOUR, datetime(2030, 10, 27, 2, 30, fold=1, tzinfo=PARIS)),
        (datetime, pd.Timestamp(1), pd.Timestamp(1)),
        (timedelta, pd.Timedelta(1_000), timedelta(microseconds=1)),
        (timedelta, pd.Timedelta(1), pd.Timedelta(1)),
        (datetime | None, pd.NaT, None),
        (int | None, pd.NA, None),
        (pd.Timestamp, datetime(2030, 1, 2), pd.Timestamp("2030-01-02")),
        (date, np.datetime64("2030-01-02"), date(2030, 1, 2)),
        (list[datetime | None], np.array(["2030", "NaT"], "M8[ns]"), [datetime(2030, 1, 1), None]),
        (list[datetime], pl.Series([1], dtype=pl.Datetime("ns")), [pd.Timestamp(1)]),
        (list[str], np.array(["a"]), ["a"]),
        *((list[str | None], make(["a", None]), ["a", None]) for make in (pd.Series, pl.Series, pa.array)),
    ]:
        assert repr(route(hint, value)) == repr(expected)
    with pytest.raises(UsageError, match="astype"):
        route(list[timedelta], np.array([1], "m8[ns]"))
    with pytest.raises(UsageError, match=r"add `\| None`"):
        route(datetime, pd.NaT)


@pytest.mark.parametrize("route", TYPED_ROUTES)
def test_any_array_of_text_becomes_a_declared_list(route):
    texts = pd.Series(["a", None])
    for value in (texts.to_numpy(), texts.unique(), pd.Index(texts), pd.Categorical(texts)):
        assert route(list[str | None], value) == ["a", None]
    assert route(Iterable[str], np.array(["a"], object)) == ["a"]


@pytest.mark.parametrize(("hint", "value"), [(float, np.int64((1 << 60) + 1)), (pd.Timestamp, np.datetime64(1, "ps"))])
def test_a_scalar_of_numpy_is_not_rounded(hint, value):
    with pytest.raises(UsageError, match="is declared"):
        as_result(hint, value)


@dataclass(frozen=True)
class Reading:
    at: datetime
    more: dict


def test_json_keeps_nanoseconds_and_missing_times():
    outcome = method_of(list[Reading]).outcome_of([Reading(pd.Timestamp(1), {"a": pd.NaT, "b": pd.NA})], True)
    assert json.loads(outcome[1:]) == [{"at": "1970-01-01T00:00:00.000000001", "more": {"a": None, "b": None}}]
    for value in TIMES:
        method = method_of(type(value))
        assert from_http(method, json.loads(method.outcome_of(value, True)[1:])) == value


class Node(str):
    def within(self, parent):
        self.parent = parent or self
        return self


@pytest.mark.parametrize("value", [mark_safe("a"), *(Node("a").within(one) for one in (1, None, threading.Lock()))])
def test_a_subclass_of_str_is_accepted_where_str_is_declared(value):
    assert from_python(method_of(dict[str, str | None]), {value: value}) == {"a": "a"}
    assert in_state(str, value) == as_result(str, value) == "a"


def test_a_subclass_of_str_keeps_the_attributes_that_can_be_stored():
    assert in_state(str, Node("a").within(1)).parent == 1
    with pytest.raises(UsageError, match=r"Node\.parent cannot be stored: declare `str`"):
        in_state(Any, Node("a").within(threading.Lock()))


@pytest.mark.parametrize("hint", [Any, bytes, np.ndarray])
@pytest.mark.parametrize(
    ("value", "advice"),
    [
        (type("Tensor", (), {"__module__": "torch"})(), "detach"),
        (type("ObjectRef", (), {"__module__": "ray._raylet"})(), r"ray\.get"),
        (pl.LazyFrame(), "collect"),
        (pd.Index([1]), "to_series"),
        (pa.scalar(1), "as_py"),
    ],
    ids=type,
)
def test_a_refusal_says_what_to_do(hint, value, advice):
    with pytest.raises(UsageError, match=advice):
        as_result(hint, value)


def test_the_advice_is_also_given_where_the_class_is_declared():
    with pytest.raises(UsageError, match="collect"):
        as_result(pl.LazyFrame, pl.LazyFrame())
    with pytest.raises(UsageError, match="to_series"):
        as_result(pd.Index, pd.Index([1]))
