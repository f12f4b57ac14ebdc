"""Loading never lets a validator convert data that it has already converted."""

from dataclasses import dataclass, field
from datetime import date
from decimal import Decimal
from typing import Annotated

import pydantic
import pytest

from trilogue.durable.states import StateCodec
from value_routes import ROUTES, in_state, method_of


def before(function):
    return pydantic.model_validator(mode="before")(classmethod(function))


def model(fields=None, **validators):
    return pydantic.create_model("Account", __validators__=validators, **(fields or {"cents": (int, 0)}))


def scaled(cls, data):
    return {**data, "cents": data.get("cents", 0) * 100}


def scaled_after_an_edit(cls, data):
    """Convert euros."""
    cents = 100 * data.get("cents", 0)
    return data | {"cents": cents}


def plus_one(cls, data):
    return {**data, "cents": data.get("cents", 0) + 1}


def through(state, *kinds):
    """Store a state, and let each class load and save it in turn."""
    packed, _ = StateCodec(type(state)).save(state)
    for kind in kinds:
        codec = StateCodec(kind)
        packed, state = codec.save(codec.load(packed))
    return state


Account = model(scale=before(scaled))
Hundredfold = pydantic.AfterValidator(lambda value: value * 100)


@pytest.mark.parametrize(
    "versions",
    [
        [model(scale=before(scaled_after_an_edit))],
        [model(renamed=before(scaled_after_an_edit))],
        [model(renamed=before(scaled)), Account],
        [model(), model(), Account],
        [model({"cents": (int, 0), "new": (int, 0)}, scale=before(scaled_after_an_edit))],
        [model({"cents": (Decimal, 0)}, scale=before(scaled_after_an_edit))],
    ],
    ids=["edited", "renamed", "renamed and rolled back", "removed and restored", "with a new field", "with a new type"],
)
def test_a_before_validator_does_not_run_again_in_a_later_version(versions):
    assert through(Account(cents=5), *versions).cents == 500


def test_an_added_before_validator_runs_once():
    both = model(scale=before(scaled), add=before(plus_one))
    assert through(model()(cents=5), Account, Account).cents == 500
    assert through(Account(cents=5), both, both, Account, both).cents == 501


def test_an_edited_before_validator_supplies_a_renamed_field_but_changes_no_other():
    def renaming(cls, data):
        data = scaled(cls, data)
        return data | {"title": data.pop("name")} if "name" in data else data

    old = model({"cents": (int, 0), "name": (str, "")}, scale=before(scaled))
    new = model({"cents": (int, 0), "title": (str, "")}, scale=before(renaming))
    assert dict(through(old(cents=5, name="ann"), new)) == {"cents": 500, "title": "ann"}


def test_a_migration_that_moves_a_model_does_not_make_its_validator_run_again():
    @dataclass
    class Old:
        account: Account = field(default_factory=lambda: Account(cents=5))

    @dataclass
    class New:
        accounts: list[Account] = field(default_factory=list)

        @staticmethod
        def __migrate__(fields):
            return {"accounts": [{**fields["account"]}]} if "account" in fields else fields

    assert through(Old(), New, New).accounts[0].cents == 500


@pytest.mark.parametrize("route", ROUTES)
def test_the_validators_of_a_model_do_not_run_again_on_any_route(route):
    assert route(Account, Account(cents=5)).cents == 500


def test_the_validators_of_a_result_do_not_run_again_when_python_fetches_it_as_json():
    class Receipt(pydantic.BaseModel):
        accounts: dict[int, Account | date]
        fee: Annotated[Decimal, Hundredfold] = pydantic.Field(alias="Fee")

    method, receipt = method_of(Receipt), Receipt(accounts={1: Account(cents=5)}, Fee=2)
    assert method.value_of(method.outcome_of(receipt, True)) == receipt


@pytest.mark.parametrize("validator", [Hundredfold, pydantic.BeforeValidator(lambda value: value * 100)])
def test_a_field_validator_does_not_run_again_when_the_type_changes(validator):
    assert in_state(Annotated[int, validator], 500, Annotated[Decimal, validator]) == Decimal(500)
    assert in_state(dict[str, Account], {"1": Account(cents=5)}, dict[int, Account])[1].cents == 500


def test_a_validator_still_converts_the_older_type_of_its_field():
    from_euros = pydantic.BeforeValidator(lambda value: int(Decimal(value) * 100) if isinstance(value, str) else value)
    assert [in_state(str, text, Annotated[int, from_euros]) for text in ("12", "1.50")] == [1200, 150]


def test_a_serializer_of_another_field_does_not_make_a_validator_run_again():
    fields = {"cents": (Annotated[int, Hundredfold], 0), "day": (date, date.min)}
    serialized = model(fields, text=pydantic.field_serializer("day")(lambda self, day: day.isoformat()))
    assert through(model(fields)(cents=5, day=date.max), serialized).cents == 500
