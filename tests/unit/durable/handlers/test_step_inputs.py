"""The check for a reused step name tells equal arguments from different ones, without keeping or copying large ones."""

import tracemalloc
from dataclasses import dataclass
from datetime import date
from decimal import Decimal
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import MagicMock

import numpy as np
import pyarrow as pa
import pytest

from trilogue import DurableList
from trilogue.durable.replay.inputs import Inputs, are_same

COUNT = 300_000


def numbers(middle):
    array = np.zeros(COUNT)
    array[COUNT // 2] = middle
    return array


@dataclass
class Batch:
    value: object


class Connection:
    pass


class Slotted:
    __slots__ = ()


LARGE = {
    "array": numbers,
    "columns": lambda k: numbers(k).reshape(1000, -1).T,
    "times": lambda k: numbers(k).astype("int64").astype("datetime64[s]"),
    "bytes": lambda k: numbers(k).tobytes(),
    "bytearray": lambda k: bytearray(numbers(k)),
    "text": lambda k: str(k).center(8 * COUNT),
    "record": lambda k: Batch({"pixels": [numbers(k)]}),
    "namespace": lambda k: SimpleNamespace(pixels=numbers(k)),
    "table": lambda k: pa.table({"x": numbers(k)}),
}
OTHERS = {
    "number": lambda k: -k,
    "decimal": lambda k: Decimal(-k),
    "numpy's number": lambda k: np.int64(-k),
    "date": lambda k: date(2030, 1, k),
    "path": lambda k: Path(f"/{k}"),
    "method of a text": lambda k: f"text {k}".upper,
    "objects": lambda k: np.array([f"text {k}"], dtype=object),
    "list": lambda k: numbers(k).tolist(),
    "set": lambda k: {k, *range(10, 1000)},
    "rows": lambda k: [{"id": at, "price": Decimal(k if at == 50 else 0)} for at in range(100)],
}


@pytest.mark.parametrize("kind", LARGE | OTHERS)
def test_arguments_are_compared_by_value_after_they_are_gone(kind):
    inputs = Inputs()
    first, other, equal = (inputs.observe(partial(print, (LARGE | OTHERS)[kind](k))) for k in (1, 2, 1))
    assert (are_same(first, equal), are_same(first, other)) == (True, False)


@pytest.mark.parametrize("create", [Connection, Slotted])
def test_objects_without_a_comparison_count_by_identity_even_if_their_address_is_reused(create):
    inputs, kept = Inputs(), create()
    assert are_same(inputs.observe(partial(print, [kept])), inputs.observe(partial(print, [kept])))
    first, *later = (inputs.observe(partial(print, create())) for _ in range(20))
    assert not any(are_same(first, one) for one in later)


def test_the_order_of_a_long_dict_does_not_count():
    inputs = Inputs()
    assert are_same(*(inputs.observe(partial(print, dict.fromkeys(range(100)[::step]))) for step in (1, -1)))


def test_a_durable_collection_is_not_read(monkeypatch):
    copies = []
    monkeypatch.setattr(DurableList, "__reduce_ex__", lambda *_: copies.append(1))
    Inputs().observe(partial(print, Batch(DurableList(range(10_000)))))
    assert copies == []


def test_a_mock_gets_no_calls():
    Inputs().observe(partial(pay := MagicMock(), SimpleNamespace(client=pay)))
    assert pay.mock_calls == []


def test_only_the_method_s_own_changes_make_an_argument_another_one():
    inputs, work = Inputs(), partial(print, array := numbers(1))
    first = inputs.observe(work)
    array[7] = 1
    inputs.accept_changes(work)
    assert are_same(first, inputs.observe(work))
    array[8] = 1
    assert not are_same(first, inputs.observe(work))


@pytest.mark.parametrize("kind", LARGE)
def test_a_large_argument_is_neither_copied_nor_kept(kind):
    inputs = Inputs()
    inputs.observe(partial(print, LARGE[kind](0)))  # A library may load more code on its first use.
    tracemalloc.start()
    try:
        work = partial(print, LARGE[kind](1))
        tracemalloc.reset_peak()
        observed = inputs.observe(work)
        del work
        kept_bytes, peak_bytes = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert observed
    assert (kept_bytes < 50_000, peak_bytes < 1.6 * 8 * COUNT) == (True, True)


def pay(*_):
    pass


def refund(*_):
    raise NotImplementedError


@pytest.mark.parametrize(
    ("other", "is_same"),
    [
        (partial(pay, "ann", 5), True),
        (partial(pay, "ann", 6), False),
        (partial(pay, "ann"), False),
        (partial(pay, "ann", [5]), False),
        (partial(refund, "ann", 5), False),
    ],
)
def test_bare_work_is_compared_like_any_other(other, is_same):
    inputs = Inputs()
    first, second = inputs.observe(partial(pay, "ann", 5)), inputs.observe(other)
    assert (are_same(first, second), are_same(second, first)) == (is_same, is_same)


@pytest.mark.parametrize("create", [bytes, lambda size: "x" * size])
def test_a_large_constant_is_not_kept_as_part_of_bare_work(create):
    tracemalloc.start()
    try:
        observed = Inputs().observe(partial(pay, create(COUNT)))
        kept_bytes, _ = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert observed
    assert kept_bytes < COUNT / 10
