"""A type that works in one place works in all. That includes numpy's arrays and scalars."""

import json
import re
import subprocess
import sys
import threading
from dataclasses import dataclass, field
from decimal import Decimal
from typing import Annotated, Any

import msgpack
import numpy as np
import pydantic
import pytest
from numpy.typing import NDArray
from pydantic_core import core_schema

from in_process_system import in_system
from trilogue.client import InvalidArguments, UsageError
from trilogue.cluster import App, Context, read_only
from trilogue.commits.calls.call_messages import CALL, CallMessage
from trilogue.commits.calls.readable import readable
from trilogue.durable.states import StateCodec, has_changed
from trilogue.values.codec import ValueCodec
from value_routes import ROUTES, TYPED_ROUTES, as_argument, from_http, holder_of, in_state, method_of

Vector = Annotated[np.ndarray, pydantic.BeforeValidator(np.asarray), pydantic.PlainSerializer(lambda array: array.tolist())]
ARRAYS = [
    np.arange(6, dtype=np.float32).reshape(2, 3),
    np.asfortranarray(np.arange(6).reshape(2, 3))[:, ::2],
    np.array([np.nan, np.inf]),
    np.array([1, 2], ">u2"),
    np.array([True]),
    np.array([1j]),
    np.array(["ab", "王"]),
    np.array(["2030-01-02", "NaT"], "datetime64[D]"),
    np.zeros((0, 3)),
    np.array(5),
    np.array([(1, (2.0, 3.0))], [("id", "i4"), ("at", "f8", (2,))]),
]
SCALARS = [np.float32(0.1), np.int8(-1), np.bool_(True), np.complex64(1j), np.datetime64("2030-01-02"), np.timedelta64(5, "s")]


class Money:
    """A class that only its own pydantic schema can store."""

    def __init__(self, text):
        self.text = text

    def __eq__(self, other):
        return isinstance(other, Money) and self.text == other.text

    @classmethod
    def __get_pydantic_core_schema__(cls, source, handler):
        text = core_schema.plain_serializer_function_ser_schema(lambda money: money.text)
        return core_schema.no_info_after_validator_function(cls, core_schema.str_schema(), serialization=text)


class Invoice(pydantic.BaseModel):
    total: Money
    scan: pydantic.Base64Bytes = b"\xff"


@dataclass
class Guarded:
    count: int = 0

    def __post_init__(self):
        self._lock = threading.Lock()


@dataclass
class Sample:
    weights: NDArray[np.float32]
    label: np.int64 | None = None


class Embedding(pydantic.BaseModel, arbitrary_types_allowed=True):
    vector: NDArray[np.float32] = pydantic.Field(alias="Vector")


def exactly(value):
    return type(value), value.dtype, value.shape, value.tobytes()


@pytest.mark.parametrize("route", ROUTES)
@pytest.mark.parametrize("is_declared", [False, True])
@pytest.mark.parametrize("value", ARRAYS + SCALARS, ids=lambda one: f"{one.dtype}{one.shape}")
def test_an_array_keeps_its_dtype_and_shape(route, is_declared, value):
    restored = route(type(value) if is_declared else Any, value)
    assert exactly(restored) == exactly(value)
    assert restored.flags.writeable or not isinstance(value, np.ndarray)


@pytest.mark.parametrize("route", TYPED_ROUTES)
def test_a_declared_dtype_converts_what_it_can_hold_exactly(route):
    for given in (np.array([0.5, 2]), [0.5, 2]):
        assert exactly(route(NDArray[np.float32], given)) == exactly(np.array([0.5, 2], np.float32))
    assert route(NDArray[np.floating[Any]], np.zeros(1, np.float16)).dtype == np.float16
    assert [repr(route(hint, np.int64(2))) for hint in (int, float)] == ["2", "2.0"]
    for given in (np.array([0.5]), np.array([300]), np.array(["1"]), [[1], [2, 3]]):
        with pytest.raises(UsageError, match="declared"):
            route(NDArray[np.uint8], given)


def test_a_field_can_change_between_a_list_and_an_array():
    assert in_state(list[float], [0.5], NDArray[np.float32]).dtype == np.float32
    assert in_state(np.ndarray, np.array([0.5]), list[float]) == [0.5]


def test_an_array_with_a_serializer_is_stored_as_its_output_and_keeps_its_dtype():
    array = np.array([0.5], np.float32)
    kind = holder_of(Vector, array)
    assert msgpack.unpackb(StateCodec(kind).save(kind())[0], strict_map_key=False) == {"value": [0.5]}
    assert exactly(in_state(Vector, array)) == exactly(array)


@pytest.mark.parametrize(
    "value",
    [np.broadcast_to(None, (1 << 40,)), np.ma.masked_array([1]), np.broadcast_to(0.0, (1 << 40,)), np.zeros((1 << 40, 0))],
    ids=type,
)
def test_an_array_that_needs_pickle_or_is_too_large_is_refused(value):
    with pytest.raises(UsageError, match=r"state\.value: "):
        in_state(Any, value)


@pytest.mark.parametrize(
    "detail", [["|O", [1]], ["<f8", [2]], ["<f8", [-1]], ["|V0", [1 << 60]], [[["a", "|O"]], [1]], ["?!", [1]], None], ids=str
)
def test_a_forged_array_is_refused(detail):
    with pytest.raises(InvalidArguments):
        method_of(Any).decode({"value": b"\xc1" + msgpack.packb([bytes(8), ["ndarray", detail, None]])}, False)


@pytest.mark.part("programs")
def test_a_process_that_has_not_imported_numpy_loads_its_values():
    code = """if True:
        import sys
        from trilogue.values.codec import ValueCodec
        assert "numpy" not in sys.modules
        print([one.dtype.name for one in ValueCodec().load(sys.stdin.buffer.read())])
    """
    packed = ValueCodec().dump([np.float32(1), np.zeros(1)])
    assert subprocess.check_output([sys.executable, "-c", code], input=packed).strip() == b"['float32', 'float64']"


def test_arrays_are_nested_lists_in_json():
    for hint, data, array_in in [
        (NDArray[np.float32], [[0.1]], lambda one: one),
        (dict[str, list[NDArray[np.float32]]] | None, {"a": [[[0.1]]]}, lambda one: one["a"][0]),
        (Sample, {"weights": [[0.1]], "label": 1}, lambda one: one.weights),
        (Embedding, {"Vector": [[0.1]]}, lambda one: one.vector),
    ]:
        method = method_of(hint)
        value = from_http(method, data)
        for one in (value, method.value_of(method.outcome_of(value, True))):
            assert exactly(array_in(one)) == exactly(np.array([[0.1]], np.float32))
    with pytest.raises(InvalidArguments, match=r"value\.weights: .*float32"):
        from_http(method_of(Sample), {"weights": ["text"]})
    assert from_http(method_of(Vector), [1, 2]).tolist() == [1, 2]


@pytest.mark.parametrize("value", ARRAYS + SCALARS, ids=lambda one: f"{one.dtype}{one.shape}")
def test_every_array_has_a_json_form(value):
    shown = json.loads(method_of(Any).outcome_of({"a": value}, True)[1:])["a"]
    stored = json.loads(json.dumps(readable(ValueCodec().dump(value)), allow_nan=False))
    assert shown == stored or not np.isfinite(value).all()


@pytest.mark.parametrize("route", ROUTES)
@pytest.mark.parametrize(
    "value",
    [Money("1 EUR"), Invoice(total="1 EUR"), Guarded(1), re.compile("a+"), pydantic.PostgresDsn("postgres://localhost/a")],
    ids=type,
)
def test_a_type_that_needs_its_class_to_be_declared_works_on_every_route(route, value):
    assert route(type(value), value) == value


class Name(str):
    pass


@pytest.mark.parametrize(
    ("hint", "data", "value"),
    [(list[Name], ["a"], [Name("a")]), (bytearray, "a", bytearray(b"a")), (pydantic.JsonValue, [{"a": 1}], [{"a": 1}])],
    ids=str,
)
def test_a_type_of_python_calls_also_works_in_json(hint, data, value):
    method = method_of(hint)
    for one in (from_http(method, data), method.value_of(method.outcome_of(value, True)), as_argument(hint, value)):
        assert (one, type(one[0])) == (value, type(value[0]))


def test_an_argument_cannot_name_the_schema_of_a_foreign_class():
    with pytest.raises(InvalidArguments, match="declare it in the type hint"):
        as_argument(Any, [pydantic.PostgresDsn("postgres://localhost/a")])


@pytest.mark.parametrize("value", [np.array([1.0, np.nan]), [Sample(np.zeros(2, np.float32))], Decimal("NaN")], ids=type)
def test_values_that_defeat_the_equality_operator_can_be_compared(value):
    kind = holder_of(Any, value)
    assert not has_changed(kind, kind(), b"")
    assert has_changed(kind, kind(np.ones(2)), b"")
    method = method_of(Any, module=Sample.__module__)
    first, second, third = (
        CallMessage(CALL, "echo", method.encode([one], {})) for one in ({1: value, 2: 0}, {2: 0, 1: value}, {1: [0], 2: 0})
    )
    assert method.has_equal_arguments(first, second)
    assert not method.has_equal_arguments(first, third)


app = App("models")


@app.actor
@dataclass
class Model:
    weights: NDArray[np.float64] = field(default_factory=lambda: np.zeros(2))
    steps: np.int32 = np.int32(0)  # noqa: RUF009

    async def train(self, ctx: Context, gradient: NDArray[np.float64]) -> None:
        self.weights += await ctx.once("double", np.multiply, gradient, 2)
        self.steps += 1

    @read_only
    def current(self) -> NDArray[np.float64]:
        return self.weights

    @read_only
    def cheat(self) -> None:
        self.weights[0] += 1


@in_system
async def test_an_actor_with_an_array_has_read_only_calls_steps_and_a_table(system):
    model = system.client.actor(Model, "1")
    async with system.working(app):
        assert (await model.current()).tolist() == [0, 0]
        with pytest.raises(UsageError, match="has changed the state"):
            await model.cheat()
        await model.train(np.array([1.0, 2.0]))
        assert (await model.current()).tolist() == [2, 4]
    assert (await app.table(system.client, Model)).to_pylist() == [{"id": "1", "weights": "[2.0,4.0]", "steps": 1}]
