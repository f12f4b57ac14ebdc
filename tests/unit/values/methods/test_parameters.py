"""A parameter's validators, constraints and default apply alike from Python and over HTTP, and exactly once."""

import asyncio
from dataclasses import dataclass, field
from datetime import date
from decimal import Decimal
from typing import Annotated, NamedTuple, TypedDict
from uuid import UUID, uuid4

import annotated_types
import pydantic
import pytest
from pydantic import AfterValidator, BeforeValidator, Field, PlainValidator, WrapValidator

from in_process_system import in_system
from trilogue.client import InvalidArguments
from trilogue.cluster import App, Context, TerminalError, read_only
from trilogue.commits.calls.call_messages import CALL, CallMessage
from value_routes import as_reply, described, from_http, from_python, method_of

BOTH = pytest.mark.parametrize("call", [from_python, from_http])


def hundredfold(value):
    if value < 0:
        raise ValueError("the amount must be positive")
    return value * 100


Cents = Annotated[int, AfterValidator(hundredfold)]


class Row(TypedDict):
    cents: Cents


class Pair(NamedTuple):
    cents: Cents


@dataclass
class Payment:
    cents: Cents
    tip: Cents = -1


class Order(pydantic.BaseModel):
    cents: Cents = 0
    validations: int = 0

    @pydantic.model_validator(mode="after")
    def count(self):
        self.validations += 1
        return self


@BOTH
@pytest.mark.parametrize(
    ("hint", "value", "expected"),
    [
        (Cents, 5, 500),
        (Cents | None, None, None),
        (Annotated[int, BeforeValidator(hundredfold)], 5, 500),
        (Annotated[int, PlainValidator(hundredfold)], 5, 500),
        (Annotated[int, WrapValidator(lambda value, inner: inner(value) * 100)], 5, 500),
        (Annotated[Decimal, AfterValidator(hundredfold)], 5, Decimal(500)),
        (Annotated[Cents, pydantic.PlainSerializer(str)], 5, 500),
        (Annotated[list[Cents], BeforeValidator(lambda items: [*items, 1])], [5], [500, 100]),
        (dict[str, list[Cents]], {"a": [5]}, {"a": [500]}),
        (Row, {"cents": 5}, {"cents": 500}),
        (Annotated[str, pydantic.StringConstraints(strip_whitespace=True, to_upper=True)], " a ", "A"),
        (Annotated[list[str], BeforeValidator(str.split, json_schema_input_type=str)], "a b", ["a", "b"]),
        (pydantic.HttpUrl, "http://localhost", pydantic.HttpUrl("http://localhost/")),
    ],
)
def test_a_validator_is_applied_once(call, hint, value, expected):
    assert repr(call(method_of(hint), value)) == repr(expected)


@BOTH
@pytest.mark.parametrize(
    ("hint", "value"),
    [
        (Cents, -1),
        (list[Cents], [1, -1]),
        (Annotated[int, annotated_types.Predicate(bool)], 0),
        (Annotated[list[int] | None, Field(min_length=1)], []),
        (pydantic.StrictInt, True),
    ],
)
def test_a_refused_value_is_invalid_arguments(call, hint, value):
    with pytest.raises(InvalidArguments, match=r"Actor\.echo: value"):
        call(method_of(hint), value)


@BOTH
def test_another_exception_of_a_validator_stays_itself(call):
    def closed(value):
        raise TerminalError("closed")

    with pytest.raises(TerminalError):
        call(method_of(Annotated[int, AfterValidator(closed)]), 1)


def test_input_that_no_validator_can_convert_is_refused_in_the_caller():
    with pytest.raises(InvalidArguments, match="value: Value error"):
        method_of(Annotated[int, BeforeValidator(int)]).encode(["ten"], {})


def test_the_validators_in_a_plain_dataclass_are_applied_but_not_to_its_defaults():
    method = method_of(list[Payment])
    assert from_python(method, [Payment(5)]) == from_http(method, [{"cents": 5}]) == [Payment(500, -1)]
    assert from_python(method_of(Pair), Pair(5)) == Pair(500)
    with pytest.raises(InvalidArguments, match=r"value\[0\]\.cents: .* positive"):
        from_python(method, [Payment(-5)])


def test_a_model_is_not_validated_again_for_the_validator_of_its_parameter():
    method = method_of(Annotated[list[Order], AfterValidator(lambda orders: orders * 2)])
    assert from_python(method, [Order(cents=5)]) == from_http(method, [{"cents": 5}]) == [Order(cents=5)] * 2


@pytest.mark.parametrize(("hint", "value"), [(pydantic.Base64Bytes, b"YQ=="), (pydantic.Json[list[int]], [1])], ids=str)
def test_the_validator_that_reads_a_serializers_output_does_not_see_the_value_itself(hint, value):
    assert from_python(method_of(hint), value) == as_reply(hint, value) == value


@BOTH
@pytest.mark.parametrize(
    ("method", "expected"),
    [
        (method_of(int, Field(5, ge=0)), 5),
        (method_of(Annotated[int, Field(default=5, ge=0)]), 5),
        (method_of(int, Field(None, ge=0)), None),
        (method_of(int, Field(default_factory=int, ge=0)), 0),
        (method_of(Annotated[int, Field(default_factory=int, ge=0)]), 0),
        (method_of(Cents, Field(5, validate_default=True)), 500),
    ],
)
def test_a_field_gives_a_default_and_constraints(call, method, expected):
    assert call(method) == expected
    with pytest.raises(InvalidArguments):
        call(method, -1)


@BOTH
def test_a_field_without_a_default_is_required(call):
    with pytest.raises(InvalidArguments, match="missing"):
        call(method_of(int, Field(gt=0)))


def test_each_call_gets_its_own_default():
    for method in (method_of(list[int], Field([])), method_of(list[int], field(default_factory=list))):
        from_python(method).append(1)
        assert from_python(method) == []


def test_the_catalogue_shows_what_a_field_declares():
    echo = described(method_of(int, Field(5, ge=0, description="How many."))).methods["echo"]
    assert echo.required == []
    assert echo.parameters["value"] == {"type": "integer", "minimum": 0, "default": 5, "description": "How many."}


def test_calls_that_omit_an_argument_are_equal_even_if_its_default_is_random():
    calls = (CallMessage(CALL, "echo", {}, is_json) for is_json in (False, True))
    assert method_of(UUID, Field(default_factory=uuid4)).has_equal_arguments(*calls)


app = App("tills")


@app.actor
@dataclass
class Till:
    paid: list[int] = field(default_factory=list)

    def pay(self, cents: Cents, day: date = Field(default_factory=date.today)) -> int:  # noqa: B008
        self.paid.append(cents)
        return cents

    def price(self) -> int:
        return 6

    def ask(self, ctx: Context) -> None:
        ctx.actor(Till, "other").price.options(reply_to=self.pay).send()
        ctx.actor(Till, ctx.id).pay.schedule(after=1)(7)

    @read_only
    def quote(self, cents: Cents) -> int:
        return cents


@pytest.mark.part("programs")
@in_system
async def test_a_validator_is_applied_once_on_every_kind_of_call(system):
    till = system.client.actor(Till, "1")
    async with system.working(app):
        assert await till.quote(1) == await till.pay(1) == 100
        await till.pay.send(2)
        assert await till.pay.options(key="k")(3) == await till.pay.options(key="k")(3, date.today()) == 300
        await till.pay.schedule(after=1)(4)
        await till.ask()
        await asyncio.sleep(10)
        assert sorted((await app.state(system.client, "Till/1")).paid) == [100, 200, 300, 400, 600, 700]
