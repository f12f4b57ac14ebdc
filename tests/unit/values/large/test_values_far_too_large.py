"""A value far above the limit gets the same error as one just above it, and is not encoded whole."""

import tracemalloc
from dataclasses import dataclass, field
from datetime import date
from typing import Any

import numpy as np
import pandas as pd
import polars as pl
import pyarrow as pa
import pytest

from trilogue import App, Context, DurableList, RetryPolicy, retried
from trilogue.client import CallFailed, InvalidArguments, MessageTooLarge
from trilogue.testing import TestSystem
from trilogue.values.codec import ValueCodec
from trilogue.values.large.size_bounds import FarTooLarge

pytestmark = pytest.mark.real_clock

MIB = 1 << 20
TEXT = "x" * MIB
COPIES = 1_000
app = App("large")


@dataclass
class Page:
    text: str
    day: date = date(2020, 1, 1)


def objects(cell, count=COPIES):
    array = np.empty(count, object)
    array.fill(cell)
    return array


def doubled(times):
    return [doubled(times - 1)] * 2 if times else TEXT


VALUES = {
    "texts": lambda: [TEXT] * COPIES,
    "bytes by key": lambda: dict.fromkeys(range(COPIES), bytes(MIB)),
    "keys": lambda: [{TEXT: 1}] * COPIES,
    "rows": lambda: [{"number": 1, "text": TEXT}] * COPIES,
    "tuple": lambda: (TEXT,) * COPIES,
    "bytearrays": lambda: [bytearray(MIB), date.min] * COPIES,
    "one string": lambda: bytes(COPIES * MIB),
    "repeated lists": lambda: [[0.5] * 10_000] * 100_000,
    "doubled": lambda: doubled(40),
    "records": lambda: [Page(TEXT)] * COPIES,
    "texts and a huge integer": lambda: [1 << 70, *[TEXT] * COPIES],
    "large arrays": lambda: [np.zeros(MIB, "u1")] * COPIES,
    "small arrays": lambda: [np.zeros(MIB // 8, "u1")] * 8 * COPIES,
    "array of texts": lambda: objects(TEXT),
    "array of lists": lambda: objects([TEXT]),
    "array of numpy's strings": lambda: np.broadcast_to(np.array(TEXT, np.dtypes.StringDType()), COPIES),
    "column of arrays": lambda: pd.DataFrame({"cells": objects(np.zeros(MIB // 8, "u1"), 8 * COPIES)}),
    "frames": lambda: [pd.DataFrame({"cells": np.zeros(MIB)})] * COPIES,
}


@app.actor(retry=RetryPolicy(attempts=1))
@dataclass
class Store:
    kept: Any = None
    pages: list[Page] = field(default_factory=list)

    def take(self, value: Any) -> None:
        pass

    def give(self, name: str) -> Any:
        return VALUES[name]()

    async def give_later(self, name: str) -> Any:
        return VALUES[name]()

    def keep(self, name: str) -> None:
        self.kept = VALUES[name]()

    async def keep_later(self, name: str) -> None:
        self.kept = VALUES[name]()

    @retried(RetryPolicy(attempts=1))  # Otherwise the call is parked, because its step has run.
    async def step(self, ctx: Context, name: str) -> None:
        await ctx.once("make", VALUES[name])

    async def pass_on(self, ctx: Context, name: str) -> None:
        await ctx.actor(Store, "other").take(VALUES[name]())

    def keep_pages(self, name: str) -> None:
        self.pages = VALUES[name]()

    def collect(self, name: str) -> None:
        self.kept = DurableList([VALUES[name]()])

    def collect_each(self, name: str) -> None:
        self.kept = DurableList(VALUES[name]())


@pytest.fixture(scope="module")
def store():
    with TestSystem(app) as system:
        yield system.client.actor(Store, "a")


def peak_of_refusal(attempt, error, text):
    tracemalloc.start()
    try:
        with pytest.raises(error, match=text) as caught:
            attempt()
        assert error is not CallFailed or caught.value.type_name == (
            "UsageError" if text.startswith("it ") else "MessageTooLarge"
        )
        return tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()


def over_limit(what):
    return rf"{what} would take [\d,]+ bytes \([\d.]+ MiB\), but the limit is 64 MiB: split"


@pytest.mark.parametrize("name", VALUES)
def test_arguments_are_refused_early(store, name):
    value, text = VALUES[name](), over_limit("the arguments of a call to 'Store/a'")
    assert peak_of_refusal(lambda: store.take(value), MessageTooLarge, text) < 200 * MIB


@pytest.mark.parametrize(
    "make",
    [
        lambda: pd.DataFrame({"cells": pd.Series(objects(TEXT), dtype=object)}),
        lambda: pd.Series(objects(TEXT), dtype="string[python]"),
        lambda: pl.Series([TEXT]).gather([0] * COPIES),
    ],
)
def test_a_table_of_repeated_text_is_refused_before_arrow_copies_it(store, make, monkeypatch):
    table = make()
    monkeypatch.delattr(pl.DataFrame, "to_arrow")  # Polars does not use Arrow's memory pool.
    before_bytes = pa.default_memory_pool().total_bytes_allocated()
    with pytest.raises(InvalidArguments, match=over_limit("the table")):
        store.take(table)
    assert pa.default_memory_pool().total_bytes_allocated() - before_bytes < MIB


@pytest.mark.parametrize(
    ("method", "name", "text"),
    [
        ("give", "texts", over_limit(r"the result of call \d+ to 'Store/a'")),
        ("give_later", "array of texts", over_limit(r"the result of call \d+ to 'Store/a'")),
        ("keep", "texts", over_limit("the plain fields of 'Store/a'")),
        ("keep_later", "doubled", over_limit("the plain fields of 'Store/a'")),
        ("keep_pages", "records", over_limit("the plain fields of 'Store/a'")),
        ("step", "texts", over_limit("it")),
        ("pass_on", "texts", over_limit("the arguments of the call of take to 'Store/other'")),
        ("collect", "texts", r"the state would take [\d,]+ bytes, but the limit is 256 MiB"),
    ],
)
def test_a_method_s_values_are_refused_early(store, method, name, text):
    assert peak_of_refusal(lambda: getattr(store, method)(name), CallFailed, text) < 200 * MIB


def test_the_items_of_a_collection_are_refused_together(store, monkeypatch):
    monkeypatch.setattr("trilogue.values.collections.base.STATE_BOUND_BYTES", 20 * MIB)
    assert peak_of_refusal(lambda: store.collect_each("texts"), CallFailed, "the limit is 256 MiB") < 60 * MIB


@pytest.mark.parametrize(
    "value",
    [
        [{"number": number, "text": "text"} for number in range(100)],
        [*range(0, 1 << 20, 1 << 10)],
        [[0.5, 70_000, "text", None]] * 100,
        {frozenset({frozenset({("text" * 50, number)})}) for number in range(20)},
        [Page("text"), 1 << 70, bytearray(50)] * 20,
        objects(np.zeros(10), 50),
        np.array([np.zeros(100), Page("text")] * 20, object),
        pd.DataFrame({"days": [date.min] * 50, "lists": [[1, "text"]] * 50}),
    ],
)
def test_a_value_is_never_counted_as_larger_than_it_is(value):
    codec = ValueCodec()
    packed = codec.dump(value)
    assert codec.dump(value, bound_bytes=len(packed)) == packed
    with pytest.raises(FarTooLarge):
        codec.dump(value, bound_bytes=len(packed) // 20)


@pytest.mark.part("programs")
def test_a_value_just_below_the_limit_passes(store):
    assert store.take([TEXT] * 64) is None
