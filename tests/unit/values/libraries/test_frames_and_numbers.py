"""Frames and numpy's numbers in actors: no mistake is silent, and ordinary values are accepted."""

from dataclasses import dataclass, field
from datetime import timedelta
from functools import partial
from typing import Generic, TypeVar

import numpy as np
import pandas as pd
import polars as pl
import pyarrow as pa
import pytest
from pydantic_core import core_schema

from trilogue import App, Context, DurableDict, DurableList, RetryPolicy
from trilogue.client import InvalidArguments, InvalidRange
from trilogue.durable.replay.inputs import Inputs
from trilogue.testing import TestSystem

pytestmark = pytest.mark.real_clock

T = TypeVar("T")
ROWS = 20_000
app = App("frames")
limit = app.limit("api", rate=np.float32(5), per=np.timedelta64(1, "s"), concurrency=np.int64(2))


class Checked(pd.DataFrame, Generic[T]):
    """Has the hooks of pandera's class, which is no dependency of the tests."""

    def __class_getitem__(cls, item):
        assert not isinstance(item, tuple)
        return super().__class_getitem__(item)

    @classmethod
    def __get_pydantic_core_schema__(cls, source, handler):
        def validate(value):
            if "amount" not in (frame := pd.DataFrame(value)):
                raise ValueError("amount is missing")
            return frame

        return core_schema.no_info_plain_validator_function(validate)


class Column(pl.Series, Generic[T]):
    pass


@app.actor(concurrency=np.int8(2))
@dataclass
class Lab:
    columns: DurableDict[str, list[int]] = field(default_factory=DurableDict)
    kept: Checked[int] | None = None

    def add(self, name: str, cells: list[int]) -> pd.DataFrame:
        self.columns[name] = cells
        return pd.DataFrame(self.columns)

    def keep(self, rows: Checked[int], factors: Column[int]) -> Checked[int]:
        self.kept = rows * factors.sum()
        return Checked(self.kept)

    async def double(self, ctx: Context) -> None:
        frame = pd.DataFrame({"price": [1.0]})
        for _ in range(2):
            frame *= 2
            await ctx.once("total", len, frame)

    async def wait(self, ctx: Context, pause: timedelta, count: int) -> int:
        async with limit(np.int64(1)):
            await ctx.once("step", int, retry=RetryPolicy(np.int64(2), first_delay_s=np.float32(1), timeout_s=np.int64(9)))
        await ctx.sleep("a", pause)
        await ctx.sleep("b", np.int8(100))
        await ctx.receive("c", timeout=np.timedelta64(10**9, "ns"))
        return count


@app.on("timer/*")
def ring(event, ctx):
    if event.timer:
        ctx.state["rang"] = True
    else:
        ctx.later(name="ring", days=np.int8(100))


@pytest.fixture
def system():
    with TestSystem(app, partitions=np.int64(2), timeout_s=np.int64(120)) as system:
        yield system


def test_a_generic_table_in_a_hint_takes_a_plain_table_and_validates_it(system):
    lab = system.client.actor(Lab, "a")
    returned = lab.keep(pd.DataFrame({"amount": [1]}), pl.Series([1, 2]))
    assert (type(returned), returned.amount.tolist()) == (pd.DataFrame, [3])
    with pytest.raises(InvalidArguments, match="amount is missing"):
        lab.keep(pd.DataFrame({"other": [1]}), pl.Series([1]))


def test_a_frame_from_a_stored_durable_dict_has_its_cells(system):
    lab = system.client.actor(Lab, "a")
    lab.add("x", [1, 2])
    assert lab.add("y", [3, 4]).to_dict("list") == {"x": [1, 2], "y": [3, 4]}


@pytest.mark.parametrize(
    "use",
    [
        lambda make: pd.DataFrame.from_dict(make(a=[1], b=[2]), orient="index"),
        lambda make: pd.DataFrame({"x": make(a=1, b=2)}),
        lambda make: pd.DataFrame([make(a=1, b=2)]).rename(columns=make(a="z")),
        lambda make: pd.json_normalize(make(a=make(b=1))),
        lambda make: pd.Series(make(a=1, b=2)),
        lambda make: pl.DataFrame(make(a=[1], b=[2])),
        lambda make: np.array([make(a=1, b=2)]),
    ],
)
def test_libraries_treat_a_durable_dict_as_a_dict(use):
    assert repr(use(DurableDict)) == repr(use(dict))


@pytest.mark.parametrize(
    "use",
    [
        lambda frame, names: frame.groupby(names).size(),
        lambda frame, names: frame.sort_values(names),
        lambda frame, names: frame.merge(frame, on=names).set_index(names),
        lambda frame, names: pd.DataFrame([names], columns=names)[names],
    ],
)
def test_pandas_treats_a_durable_list_as_a_list(use):
    frame = pd.DataFrame({"a": [2, 1], "b": [3, 4]})
    assert use(frame, DurableList("ab")).equals(use(frame, ["a", "b"]))
    assert not isinstance(DurableList(), list)


def test_a_step_name_that_is_used_again_with_a_changed_frame_fails_the_call(system):
    system.allow_failures()
    system.client.actor(Lab, "doubling").double.start()
    system.settle()
    assert ["UsageError: the step name 'total'" in one.error for one in system.failures] == [True]


def set_cell(table, cell):
    table.iat[7_001, table.shape[1] - 1] = cell


def column_of(dtype, first, second):
    return lambda: pd.DataFrame({"a": pd.Series([first, second] * (ROWS // 2), dtype=dtype)}), partial(set_cell, cell=first)


def shared_with_arrow():
    numbers = shared_with_arrow.numbers = np.zeros(ROWS)
    return pa.table({"a": numbers})


CHANGES = {
    **{dtype: column_of(dtype, 1, 2) for dtype in ("int64", "Float64", "object", "category", "int64[pyarrow]")},
    **{dtype: column_of(dtype, "x", None) for dtype in ("string[python]", "string[pyarrow]")},
    **{dtype: column_of(dtype, "2020-01-01", "2021-01-01") for dtype in ("datetime64[ns, UTC]", "period[D]")},
    "wide": (lambda: pd.DataFrame(np.zeros((ROWS, 60))).astype({0: int}), partial(set_cell, cell=1.0)),
    "label": (lambda: pd.DataFrame({"a": [1]}), lambda frame: setattr(frame, "columns", ["b"])),
    "index": (
        lambda: pd.Series(0, [[2, 1], [1, 1]]),
        lambda one: setattr(one, "index", one.index[::-1]),
    ),
    "list in a cell": (lambda: pd.Series([[at] for at in range(ROWS)]), lambda one: one[7_001].append(0)),
    "objects": (lambda: np.array(["x"] * ROWS, object), lambda one: one.put(7_001, "y")),
    "polars": (lambda: pl.DataFrame({"a": ["x"] * ROWS, "b": [[1]] * ROWS}), lambda one: one.__setitem__((7_001, "a"), "y")),
    "polars series": (lambda: pl.Series(range(ROWS)), lambda one: one.scatter(7_001, 0)),
    "arrow": (shared_with_arrow, lambda _: shared_with_arrow.numbers.put(7_001, 1)),
}


@pytest.mark.parametrize("kind", CHANGES)
def test_the_inputs_of_steps_differ_only_after_a_change_in_place(kind):
    (make, change), inputs = CHANGES[kind], Inputs()
    twin = make()
    work = partial(len, table := make())
    before, reading = inputs.read(work)
    first = before._replace(digest=reading.after_run())
    assert (inputs.difference(work, first), inputs.difference(partial(len, twin), first)) == (None, None)
    change(table)
    assert inputs.difference(work, first)


@pytest.mark.part("programs")
def test_calls_and_clocks_take_numpys_numbers(system):
    wait = system.client.actor(Lab, "a").wait.options(timeout_s=np.float32(60))
    seq = wait.start(np.timedelta64(1, "m"), np.uint8(7)).seq
    system.client.send("timer/a", b"", deadline_s=np.int64(60))
    system.advance(days=np.int8(99))
    assert wait.handle(np.int64(seq)).result(np.int64(60)) == wait.result(np.int64(seq)) == 7
    assert not app.state(system.client, "timer/a", after=np.int64(1), timeout_s=np.int64(60))
    system.advance(np.float32(1), hours=np.int8(24))
    assert app.state(system.client, "timer/a") == {"rang": True}
    system.client.actor(Lab, "b").add.schedule(after=np.int64(5))("x", [1])
    system.advance(6)
    assert app.state(system.client, "Lab/b").columns == {"x": [1]}


def test_messages_take_numpys_numbers(system):
    client, (zero, one, two, three) = system.client, np.arange(4)
    client.write("log", b"a", n=one, sender="writer")
    client.send_batch("log", [b"b", b"c"], expected_seq=one)
    client.replace("log", two, b"B")
    client.erase("log", one)
    client.read("log", two, member="ann")
    assert [message.body for message in client.history("log", one, one)] == [b"B"]
    assert [message.body for message in client.history("log", last=one, since=np.timedelta64(1, "h"))] == [b"c"]
    assert (len(client.edits("log", zero)), len(client.sessions("log", limit=one))) == (2, 1)
    assert client.table("log", one, one).num_rows == 1
    for subscription in (client.subscribe("log", two), client.subscribe({"log": two})):
        with subscription:
            assert next(iter(subscription)).seq == 3
    client.trim("log", before=two)
    assert client.delete("log", expected_seq=three)


@pytest.mark.parametrize("number", [np.True_, np.float64(1.5), np.arange(1, 3), np.timedelta64(1, "ns")])
def test_a_count_is_an_integer(number):
    with pytest.raises(InvalidRange):
        RetryPolicy(number)
