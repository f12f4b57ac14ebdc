"""The check of JSON arguments: its results, and the work that it takes for the largest ones."""

import json
import sys
from decimal import Decimal
from typing import Annotated, Any, Literal
from uuid import UUID

import pydantic
import pytest

from trilogue.actors.protocol.errors import InvalidArguments
from trilogue.durable.catalogue.arguments import encode_json, encode_texts
from trilogue.durable.catalogue.schema_check import MayBeSlow
from value_routes import described, method_of


class Cat(pydantic.BaseModel):
    kind: Literal["cat"]
    price: Decimal = Decimal(0)
    friend: Cat | Dog | None = None


class Dog(pydantic.BaseModel):
    kind: Literal["dog"]
    price: float = 0
    friend: Cat | Dog | None = None


Pet = Annotated[Cat | Dog, pydantic.Field(discriminator="kind")]


def encoded(hint: Any, text: str, *, must_be_quick: bool = False) -> str:
    return encode_json(described(method_of(hint)), "echo", f'{{"value":{text}}}', must_be_quick)["value"]


def python_calls(hint: Any, value: Any) -> int:
    """Count the calls of Python functions while an argument is checked."""
    actor, body, calls = described(method_of(hint)), json.dumps({"value": value}), list[bool]()
    sys.setprofile(lambda _, event, __: calls.append(event == "call"))
    try:
        encode_json(actor, "echo", body)
    except InvalidArguments:
        pass
    finally:
        sys.setprofile(None)
    return sum(calls)


@pytest.mark.parametrize(
    ("hint", "value"),
    [
        (list[int], [*range(10_000)]),
        (list[int], [*range(10_000), "wrong"]),
        (list[float], [0.5, 1] * 5_000),
        (list[Decimal], ["1.10", 2.5] * 5_000),
        (list[str | None], ["a", None] * 5_000),
        (list[Annotated[str, pydantic.Field(pattern="^(a+)+$")]], ["a" * 40 + "!"] * 10_000),
        (set[tuple[int, str]], [[k, "a"] for k in range(10_000)]),
        (dict[int, list[int]], {k: [] for k in range(10_000)}),
        (Any, [[[]], 1.5, "a"] * 3_000),
    ],
)
def test_no_python_function_is_called_for_each_item(hint: Any, value: Any) -> None:
    assert python_calls(hint, value) < 1_000


def test_unions_of_models_cost_a_few_calls_for_each_object_however_they_are_nested() -> None:
    assert python_calls(list[Pet], [{"kind": "cat"}, {"kind": "dog", "price": 1.5}] * 5_000) < 25_000
    for innermost in (None, 1):
        pet: Any = innermost
        for _ in range(45):
            pet = {"kind": "dog", "friend": pet}
        assert python_calls(Pet, pet) < 50_000


def test_each_item_is_encoded_for_its_own_branch_of_a_union() -> None:
    pets = '[{"price":1.10,"kind":"dog"}, {"x":[1e2],"price":1.10,"kind":"cat","friend":{"kind":"dog"}}, {"kind":"cat"}]'
    assert encoded(list[Pet], pets) == (
        '[{ "kind":"dog", "price":1.10},{ "friend":{ "kind":"dog"}, "kind":"cat", "price":"1.10","x":[1e2]},{ "kind":"cat"}]'
    )
    assert encoded(list[tuple[int, Decimal] | int], "[[1e2, 2.0], 3.0, [4, 0.5]]") == '[[100,"2.0"],3,[4,0.5]]'


def test_the_error_names_the_first_invalid_item() -> None:
    wrong = {"kind": "cat", "friend": {"kind": "dog", "price": "x"}}
    with pytest.raises(InvalidArguments, match=r"value.b\[2\].friend.price: 'x' is not of type 'number'"):
        encoded(dict[str, list[Cat]], json.dumps({"a": [], "b": [{"kind": "cat"}] * 2 + [wrong, 1]}))


@pytest.mark.parametrize("hint", [set[int], set[UUID], frozenset[Decimal], dict[int, bool], dict[UUID, bool]])
def test_items_that_would_make_the_workers_set_quadratic_are_refused(hint: Any) -> None:
    def text(step: int) -> str:
        items = [str(UUID(int=k * step)) if UUID in hint.__args__ else k * step for k in range(1_000)]
        return json.dumps(dict.fromkeys(items, True) if bool in hint.__args__ else items, separators=(",", ":"))

    assert json.loads(encoded(hint, text(1 << 61))) == json.loads(text(1 << 61))
    with pytest.raises(InvalidArguments, match="equal hashes"):
        encoded(hint, text(sys.hash_info.modulus))


def test_exponents_cannot_expand_to_more_digits_than_a_message_holds() -> None:
    with pytest.raises(InvalidArguments, match="digits in all"):
        encoded(list[int], f"[{'1e308,' * 10_000}1]")


@pytest.mark.parametrize(
    "hint",
    [
        Annotated[str, pydantic.WithJsonSchema({"type": "string", "pattern": "^(?=a)(a+)+$"})],
        Annotated[str, pydantic.WithJsonSchema({"allOf": [{"type": "string"}, {"not": {"const": "b"}}]})],
    ],
)
def test_a_quick_check_takes_no_step_of_unknown_length(hint: Any) -> None:
    with pytest.raises(MayBeSlow):
        encoded(hint, '"aa"', must_be_quick=True)
    assert encoded(hint, '"aa"') == '"aa"'
    with pytest.raises(InvalidArguments):
        encoded(hint, '"b"')


@pytest.mark.parametrize(
    ("hint", "text", "expected"),
    [
        *((str | None, text, text) for text in ('"exact phrase"', "null", "5", "[1]", "", ' "a" ', '"\\n"')),
        (Annotated[str, pydantic.Field(min_length=5)] | None, "null", None),
        (Annotated[str, pydantic.Field(max_length=5)] | None, '"a"', '"a"'),
        (Literal["null", "a"] | None, "null", "null"),
        (Literal["a", "b"] | None, '"a"', "a"),
        (str | int | None, '"exact phrase"', '"exact phrase"'),
        (str | int | None, "5", 5),
        (str | int | None, '"5"', "5"),
        (int | None, "null", None),
        (Decimal | None, '"1.10"', "1.10"),
        (str | list[str], '"a"', "a"),
    ],
)
def test_text_in_a_query_arrives_unchanged(hint: Any, text: str, expected: Any) -> None:
    assert json.loads(encode_texts(described(method_of(hint)), "echo", [("value", text)])["value"]) == expected


def test_a_command_line_can_pass_none_for_optional_text() -> None:
    assert encode_texts(described(method_of(str | None)), "echo", [("value", "null")], is_query=False) == {"value": "null"}
