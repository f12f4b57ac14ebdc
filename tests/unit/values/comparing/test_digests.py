"""The digest of a step's inputs is the same for equal values in every process, and differs if any storable part does."""

import os
import subprocess
import sys
import threading
import tracemalloc
from collections import OrderedDict, deque
from dataclasses import dataclass, field
from datetime import UTC, date, datetime, timedelta
from decimal import Decimal
from enum import Enum
from fractions import Fraction
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple
from unittest.mock import MagicMock
from uuid import UUID, uuid4
from zoneinfo import ZoneInfo

import numpy as np
import pandas as pd
import polars as pl
import pyarrow as pa
import pytest
from hypothesis import given
from hypothesis import strategies as st
from pydantic import BaseModel, SecretStr

from trilogue import DurableDict, DurableList
from trilogue.durable.replay.inputs import IN_PARTS, Inputs, StoredInputs
from trilogue.durable.replay.matching import call_record, same_arguments
from trilogue.values.codec import ValueCodec
from trilogue.values.comparing import step_inputs
from trilogue.values.comparing.surroundings import Surroundings
from trilogue.values.value_format import Memory


@dataclass
class Line:
    cents: Any

    def pay(self):
        pass


class Model(BaseModel):
    cents: int


class Pair(NamedTuple):
    cents: int


class Size(Enum):
    SMALL = 1
    LARGE = 2


class Connection:
    def __init__(self):
        self.token = str(uuid4())

    def pay(self):
        pass


@dataclass
class Locked:
    token: UUID = field(default_factory=uuid4)
    lock: Any = field(default_factory=threading.Lock)


@dataclass
class Actor:
    cents: int = 0
    log: Any = ()

    def _pay(self):
        pass


def pay(*_, **__):
    pass


def middle(n, count=5_000):
    return [*range(count), n, *range(count)]


def inputs(*resources, is_alone=True):
    return Inputs(lambda: Surroundings(Actor, resources), lambda: is_alone)


def record(work, run=lambda: None, reader=None):
    stored, running = (reader or inputs()).read(work)
    run()
    return stored if running is None else stored._replace(digest=running.after_run())


def differs(first, second):
    return inputs().difference(second, record(first)) is not None


VALUES = {
    "number": lambda n: -n,
    "numbers with equal hashes": lambda n: [{-n}, np.full(3, -n, object)],
    "falsy items": lambda n: [0, ""][n - 1 :][:1],
    "float": lambda n: n / 3,
    "huge": lambda n: [10**5_000 + n],
    "huge alone": lambda n: 10**5_000 + n,
    "text": lambda n: f"é{n}",
    "long text": lambda n: f"{'x' * 100_000}{n}{'x' * 100_000}",
    "bytearray": lambda n: bytearray([n]),
    "decimal": lambda n: Decimal(f"0.{n}"),
    "fraction": lambda n: Fraction(n, 3),
    "date": lambda n: date(2040, 1, n),
    "time": lambda n: datetime(2040, 1, 1, microsecond=n, tzinfo=ZoneInfo("Europe/Paris")),
    "duration": lambda n: timedelta(microseconds=n),
    "id": lambda n: UUID(int=n),
    "path": lambda n: Path(f"/{n}"),
    "member": Size,
    "secret": lambda n: SecretStr(str(n)),
    "long list": middle,
    "rows": lambda n: [{"id": at, "cents": n if at == 2_500 else 0} for at in range(5_000)],
    "nested": lambda n: {"lines": [({"a", str(n)},)], "other": deque([None])},
    "keys": lambda n: {(n, 0): 1, (0, 0): 2},
    "order of an ordered dict": lambda n: OrderedDict.fromkeys([n, 3 - n]),
    "dataclass": Line,
    "class of a record": lambda n: [Line(1) if n == 1 else Model(cents=1)],
    "model": lambda n: Model(cents=n),
    "named tuple": Pair,
    "durable list": lambda n: DurableList(middle(n)),
    "durable dict": lambda n: DurableDict(enumerate(middle(n))),
    "array": lambda n: np.array(middle(n, 100_000), float),
    "transposed": lambda n: np.array([middle(n)] * 2).T,
    "shape": lambda n: np.zeros((n, 2 // n)),
    "structured": lambda n: np.array([(1, n)], np.dtype([("a", "u1"), ("b", "i8")], align=True)),
    "objects": lambda n: np.array([Line(n), "x"], object),
    "numpy's scalar": np.int64,
    "pandas' scalar": pd.Timestamp,
    "pandas": lambda n: pd.DataFrame({"a": middle(n, 100_000)}),
    "pandas' text": lambda n: pd.DataFrame({"a": ["x", None, str(n)]}),
    "pandas' labels": lambda n: pd.DataFrame({n: [1]}),
    "pandas' index": lambda n: pd.Series([1], pd.MultiIndex.from_tuples([("a", n)])),
    "pandas' times": lambda n: pd.Series(pd.to_datetime([n, None], utc=True)),
    "pandas' durations": lambda n: pd.Series(pd.to_timedelta([n, None])),
    "pandas' periods": lambda n: pd.Series(pd.period_range("2040", periods=2, freq="D") + n),
    "pandas' missing": lambda n: pd.Series([None, 5] if n == 1 else [5, None], dtype="Int64"),
    "pandas' categories": lambda n: pd.Categorical(["a", "b", "ab"[n - 1]]),
    "polars": lambda n: pl.DataFrame({"a": middle(n), "b": "x"}),
    "polars' lists": lambda n: pl.Series([[1.5], None, [n + 0.5]]),
    "arrow": lambda n: pa.table({"a": pa.chunked_array([middle(n, 50_000), [None]])}),
    "arrow's structs": lambda n: pa.array([{"a": str(n)}, None]),
}
SHAPES = {
    "argument": lambda value: partial(pay, value),
    "fortieth argument": lambda value: partial(pay, *range(39), value),
    "keyword": lambda value: partial(pay, cents=value),
    "closure": lambda value: partial(lambda: value),
    "default": lambda value: partial(lambda cents=value: cents),
    "partial": lambda value: partial(pay, partial(pay, value)),
    "callback": lambda value: partial(pay, lambda: value),
    "captured helper": lambda value: (lambda helper: partial(lambda: helper()))(lambda: value),
    "instance": lambda value: partial(Line(value).pay),
    "actor": lambda value: partial(Actor(log=value)._pay),
    "beside a client": lambda value: partial(pay, {"client": Connection(), "cents": value}),
}


@pytest.mark.parametrize("kind", VALUES)
def test_a_value_counts_in_whole_and_equals_its_stored_copy(kind):
    make, codec = VALUES[kind], ValueCodec(Any, msgpack_compatible=True)
    first = partial(pay, make(1))
    assert not differs(first, partial(pay, codec.load(codec.dump(make(1)), Memory(may_import=True))))
    assert differs(first, partial(pay, make(2)))


@pytest.mark.parametrize("kind", VALUES)
def test_the_arguments_of_a_call_count_in_whole(kind):
    def call(n):
        return call_record("Bank/1", "pay", {"what": ValueCodec(Any).dump(VALUES[kind](n), Memory(sorts_sets=True))}, b"")

    assert (same_arguments(call(1), call(1)), same_arguments(call(1), call(2))) == (True, False)


@pytest.mark.parametrize("shape", SHAPES)
@pytest.mark.parametrize("make", [int, middle, Line])
def test_a_value_counts_however_the_function_gets_it(shape, make):
    first, again, other = (SHAPES[shape](make(n)) for n in (1, 1, 2))
    assert (differs(first, again), differs(first, other)) == (False, True)


EQUAL = {
    "numbers": ([1, 0.5, 2], [1.0, Decimal("0.50"), np.int64(2)]),
    "a number": (1, 1.0),
    "sequences": ((1, [2]), DurableList([1, (2,)])),
    "dicts": ({"a": 1, "b": {1: 2, 2: 1}}, {"b": {2: 1, 1: 2}, "a": 1}),
    "dicts with other keys": ({(1,): 1, (2,): 2}, {(2,): 2, (1,): 1}),
    "not a number": (np.array([np.nan, 0.0]), np.array([-np.nan, -0.0])),
    "zones": (datetime(2040, 1, 1, 1, tzinfo=ZoneInfo("Europe/Paris")), datetime(2040, 1, 1, tzinfo=UTC)),
    "chunks": (pa.table({"a": pa.chunked_array([[1], [None, 3]])}), pa.table({"a": [0, 1, None, 3]}).slice(1)),
    "polars' chunks": (pl.concat([pl.Series([1]), pl.Series([2])], rechunk=False), pl.Series([1, 2])),
    "pandas' blocks": (pd.DataFrame(np.eye(2)), pd.DataFrame({0: [1.0, 0.0], 1: [0.0, 1.0]})),
    "clients": ([Connection(), Locked(), MagicMock(), Connection().pay], [Connection(), Locked(), MagicMock(), len]),
    "a client": (Locked(), Locked()),
    "a mock": (MagicMock(spec=Line(1)), Connection()),
}


@pytest.mark.parametrize("kind", EQUAL)
def test_equal_values_and_clients_never_differ(kind):
    assert not any(differs(*map(shape, EQUAL[kind])) for shape in (SHAPES["argument"], SHAPES["closure"], SHAPES["actor"]))


@pytest.mark.parametrize("kind", ["dicts", "dicts with other keys", "chunks", "polars' chunks", "pandas' blocks"])
def test_equal_arguments_of_a_call_have_one_identity(kind):
    first, second = (call_record("Bank/1", "pay", {"what": ValueCodec(Any).dump(one)}, b"") for one in EQUAL[kind])
    assert (first.canonical or first.digest) == (second.canonical or second.digest)
    assert same_arguments(first._replace(canonical=None), second) is not False


def test_a_call_record_without_a_canonical_digest_is_compared_if_the_arguments_have_one_encoding():
    first, second = (call_record("Bank/1", "pay", {"to": ValueCodec(Any).dump([name])}, b"") for name in ("ann", "bob"))
    assert same_arguments(first._replace(canonical=None), second) is False


@pytest.mark.part("programs")
def test_the_digest_does_not_depend_on_the_process():
    program = (
        "from functools import partial; from trilogue.durable.replay.inputs import Inputs; chars = {*'abcdefgh'};"
        "stored, running = Inputs().read(partial(print, chars, dict.fromkeys(chars), {frozenset(chars), 1}, object()));"
        "print(running.after_run().hex())"
    )
    for seed in "12":
        printed = subprocess.check_output([sys.executable, "-c", program], env={**os.environ, "PYTHONHASHSEED": seed})
        stored = StoredInputs(IN_PARTS, bytes.fromhex(printed.decode()))
        works = (partial(print, one, dict.fromkeys(one), {frozenset(one), 1}, object()) for one in ({*"abcdefgh"}, {*"abc"}))
        assert [bool(Inputs().difference(work, stored)) for work in works] == [False, True]


@given(st.lists(st.integers(-(2**65), 2**65), min_size=2, max_size=2))
def test_the_shortcut_for_numbers_stores_what_a_reading_finds(numbers):
    def add(one, other):
        pass

    by_keyword = partial(add, other=numbers[1], one=numbers[0])
    assert not differs(partial(add, *numbers), by_keyword)
    assert not differs(by_keyword, partial(add, *numbers))
    assert differs(partial(add, *numbers), partial(add, numbers[0], numbers[1] + 1))


def test_what_the_step_changes_does_not_count():
    log = [*range(5_000)]
    begun, _ = inputs().read(partial(pay, log, 10))
    returned = record(partial(pay, log, 10), lambda: log.append(1))
    for stored in (begun, returned):
        assert [bool(inputs().difference(partial(pay, log, cents), stored)) for cents in (10, 11)] == [False, True]


def test_the_code_of_the_function_does_not_count():
    cents = 5
    assert not differs(partial(lambda n: n + cents, 5), partial(lambda m: (m * cents, "new"), 5))


def test_a_deploy_may_add_a_field():
    @dataclass
    class Line:
        cents: int
        note: str = ""

    assert [differs(partial(pay, globals()["Line"](1)), partial(pay, Line(n))) for n in (1, 2)] == [False, True]


def test_a_value_that_contains_itself_does_not_hide_the_others():
    cycle = [1]
    cycle.append(cycle)
    assert [differs(partial(pay, cycle, 1), partial(pay, cycle, n)) for n in (1, 2)] == [False, True]


def test_a_mock_gets_no_calls():
    record(partial(mock := MagicMock(), [mock], Line(mock), mock))
    assert mock.mock_calls == []


@pytest.mark.parametrize("make", [Line, lambda n: {"token": n}, lambda n: f"postgres://localhost:{n}"])
def test_a_resource_does_not_count(make):
    for shape in map(SHAPES.get, ("argument", "keyword", "closure", "partial", "instance")):
        stored = record(shape(first := make(1)), reader=inputs(first))
        assert "1" not in stored.preview
        assert inputs(second := make(2)).difference(shape(second), stored) is None


BANK = Line(0)
PRICES = {}


def test_a_client_in_a_variable_of_the_module_does_not_count():
    works = [partial(BANK.pay), partial(pay, BANK), partial(PRICES.get, "tea")]
    stored = [*map(record, works)]
    BANK.cents += 1
    PRICES["tea"] = BANK.cents
    assert [*map(inputs().difference, works, stored)] == [None] * 3


def test_the_actor_counts_only_while_no_other_task_can_change_it():
    first, second = partial(Actor(1)._pay), partial(Actor(2)._pay)
    assert inputs().difference(second, record(first)) == (("self.cents",), "self.cents=1", "self.cents=2")
    assert inputs(is_alone=False).difference(second, record(first)) is None
    assert inputs().difference(second, record(first, reader=inputs(is_alone=False))) is None


def test_a_step_does_not_read_a_large_collection_of_its_actor(monkeypatch):
    reads = []
    monkeypatch.setattr(DurableList, "_plain_copy", lambda _: reads.append(1))
    assert differs(*(partial(Actor(n, DurableList(range(5_000)))._pay) for n in (1, 2)))
    assert reads == []


@pytest.mark.parametrize(
    "make",
    [
        bytes,
        lambda size: "x" * size,
        lambda size: Line({"a": [np.zeros(size // 8)]}),
        lambda size: pa.array(np.zeros(size // 8)),
    ],
)
def test_a_large_argument_is_not_kept_nor_copied_more_than_once(make):
    reader, size_bytes = inputs(), 4_000_000
    record(partial(pay, make(8)), reader=reader)  # A library may load more code on its first use.
    tracemalloc.start()
    try:
        stored = record(partial(pay, make(size_bytes)), reader=reader)
        kept_bytes, peak_bytes = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert (len(stored.digest) < 200, kept_bytes < 50_000, peak_bytes < 2.2 * size_bytes) == (True, True, True)


def test_what_steps_capture_is_read_in_whole_only_up_to_a_bound(monkeypatch):
    monkeypatch.setattr(step_inputs, "InputReader", partial(step_inputs.InputReader, captured_items_max=15_000))
    reader, seen = inputs(), []
    for shape, make in ("closure", middle), ("closure", middle), ("closure", int), ("argument", middle):
        stored = record(SHAPES[shape](make(1)), reader=reader)
        seen.append(inputs().difference(SHAPES[shape](make(2)), stored) is not None)
    assert seen == [True, False, True, True]


def test_a_preview_is_short_and_shows_no_secrets():
    def log_in(user, password, options, url):
        pass

    options = {"api_key": "hunter2", "n": SecretStr("hunter2")}
    preview = record(partial(log_in, "ann", "hunter2", options, "https://ann:hunter2@example.com")).preview
    assert preview.startswith("user='ann', password=<hidden>, options={")
    assert (
        "hunter2" not in preview + record(partial(pay, "Bearer hunter2", "sk-hunter2", b"hunter2", "db://a:hunter2@b")).preview
    )
    assert len(record(partial(pay, *["x" * 1_000] * 50)).preview) <= 100


@pytest.mark.parametrize("card", [4242_4242_4242_4242, 4242.0, [4242]])
def test_a_preview_hides_a_number_by_its_name(card):
    def charge(cents, card):
        pass

    for work in (partial(charge, 10, card), partial(charge, 10, card=card)):
        assert record(work).preview == "cents=10, card=<hidden>"
    assert "4242" not in record(partial(charge, {"card": card}, None)).preview


def test_a_difference_shows_both_requests():
    def charge(account, cents):
        pass

    difference = inputs().difference(partial(charge, "ann", 25), record(partial(charge, "ann", 10)))
    assert difference == (("cents",), "cents=10", "cents=25")
    assert "argument 1 differs" in inputs().difference(partial(pay, middle(1)), record(partial(pay, middle(2)))).present


# ---------------------------------------------------------------------- what release 0.8.0 has stored

OLD = {
    "numbers": (lambda n: partial(pay, n, 7), 482218938),
    "keyword": (lambda n: partial(pay, "ann", cents=Decimal(n)), 3048526935),
    "closure": (lambda n: partial(lambda: n), 599251624),
    "nested": (lambda n: partial(pay, {"a": [Line(n), Model(cents=2)], "b": {1, 2}}), 2362297585),
}


@pytest.mark.parametrize("kind", OLD)
def test_a_checksum_of_plain_values_is_compared(kind):
    make, checksum = OLD[kind]
    assert [bool(inputs().difference(make(n), StoredInputs(checksum))) for n in (1, 2)] == [False, True]


def test_a_checksum_is_not_compared_if_it_covers_more_than_plain_values():
    works = (
        partial(pay, Connection()),
        partial(Connection().pay),
        partial(Actor()._pay),
        partial(pay, BANK),
        partial(pay, Actor()),
    )
    assert not any(inputs().difference(work, StoredInputs(12345)) for work in works)
    assert not any(inputs().difference(partial(pay, 1), StoredInputs(checksum)) for checksum in (None, 0))
