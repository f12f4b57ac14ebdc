"""A member of a class never hides a type in its hints, whether or not the module postpones them."""

import importlib
import json
import sys
from datetime import date
from decimal import Decimal

import msgpack
import pydantic
import pytest

from trilogue import InvalidArguments
from trilogue.client import UsageError
from trilogue.durable.states import StateCodec
from trilogue.testing import TestSystem
from trilogue.values.methods.parameters import Parameter
from trilogue.values.methods.typed_value import TypedValue
from trilogue.values.type_hints.annotations import signature_of

pytestmark = pytest.mark.real_clock

DAY = date(2040, 1, 31)
START = """
import datetime
from dataclasses import dataclass, field
from datetime import date
from decimal import Decimal
from typing import TYPE_CHECKING, Annotated, ClassVar, NamedTuple, NotRequired, ReadOnly, TypedDict
import pydantic
from trilogue import App
app = App("bills")
"""


@pytest.fixture(params=["", "from __future__ import annotations"], ids=["deferred", "postponed"])
def load(request, tmp_path, monkeypatch):
    def load(source):
        (tmp_path / "bills.py").write_text(request.param + START + source)
        monkeypatch.syspath_prepend(tmp_path)
        return importlib.import_module("bills")

    yield load
    sys.modules.pop("bills", None)


RECORDS = {
    "method": "@dataclass\nclass Bill:\n    due: date\n    def date(self): ...",
    "property": "@dataclass\nclass Bill:\n    due: date\n    @property\n    def date(self): ...",
    "text default": "@dataclass\nclass Bill:\n    due: date\n    date: str = ''",
    "optional default": "@dataclass\nclass Bill:\n    due: date | None\n    date: date | None = None",
    "slots": "@dataclass(slots=True)\nclass Bill:\n    due: date\n    date: date | None = None",
    "module": "@dataclass\nclass Bill:\n    due: datetime.date\n    datetime: int = 0",
    "base": "@dataclass\nclass Base:\n    due: date\n    def date(self): ...\nclass Bill(Base): ...",
    "generic": "@dataclass\nclass Bill[T]:\n    due: date\n    other: T | None = None\n    def date(self): ...",
    "named tuple": "class Bill(NamedTuple):\n    due: date\n    def date(self): ...",
    "named tuple's field": "class Bill(NamedTuple):\n    due: date\n    date: date | None = None",
}
OUTER = {
    "list": "Outer = list[Bill]",
    "model": "class Outer(pydantic.RootModel):\n    root: list[Bill]",
    "dict": "class Outer(TypedDict):\n    bills: list[Bill]",
}


@pytest.mark.parametrize("record", RECORDS)
@pytest.mark.parametrize("outer", OUTER)
def test_a_field_has_its_type_in_stored_data_and_in_json(record, outer, load):
    try:
        code = load(f"{RECORDS[record]}\n{OUTER[outer]}")
    except TypeError, AttributeError, SyntaxError, pydantic.PydanticUserError:
        assert outer == "model"  # pydantic itself refuses to define the model.
        return
    value, bills = TypedValue(code.Outer, "value"), [["2040-01-31"] if "tuple" in record else {"due": "2040-01-31"}]
    text = json.dumps({"bills": bills} if outer == "dict" else bills)
    for loaded in (value.load_json(text), value.load(value.dump(value.load_json(text)))):
        assert (loaded["bills"] if outer == "dict" else getattr(loaded, "root", loaded))[0].due == DAY
    with pytest.raises(UsageError, match="date"):
        TypedValue(code.Bill, "bill").dump(code.Bill(1.5))


def test_a_method_named_like_a_type_changes_no_hint_of_an_actor(load):
    code = load("""
@app.actor
@dataclass
class Bills:
    days: list[date] = field(default_factory=list)
    date: date | None = None
    def list(self) -> list[date]:
        return [*self.days, self.date]
    def add(self, days: list[Annotated[date, pydantic.AfterValidator(lambda day: day.replace(day=1))]]) -> None:
        *self.days, self.date = days
""")
    assert StateCodec(code.Bills).load(msgpack.packb({"days": ["2040-01-31"], "date": "2040-01-31"})) == code.Bills([DAY], DAY)
    with TestSystem(code.app) as system:
        bills = system.client.actor(code.Bills, "1")
        bills.add([DAY, DAY])
        assert bills.list() == [date(2040, 1, 1)] * 2
        with pytest.raises(InvalidArguments):
            bills.add([1.5])


def test_hints_still_see_the_other_members_and_an_enclosing_function():
    def make():
        from dataclasses import dataclass
        from typing import Annotated

        from pydantic import Field

        amount = Decimal

        @dataclass
        class Bill:
            MOST = 5
            due: date
            total: Annotated[amount, Field(le=MOST)]

            def date(self): ...

        return Bill

    value = TypedValue(bill := make(), "bill")
    assert value.load_json('{"due": "2040-01-31", "total": "5"}') == bill(DAY, Decimal(5))
    with pytest.raises(UsageError, match="less than or equal to 5"):
        value.dump(bill(DAY, Decimal(6)))


def test_a_model_whose_method_pydantic_takes_for_a_type_is_refused(load):
    with pytest.raises(UsageError, match=r"`date` in the type hint of Bill\.due .* rename"):
        load("""
@app.actor
class Bill(pydantic.BaseModel):
    due: date = datetime.date.min
    def date(self) -> None: ...
""")


def test_a_member_does_not_stand_in_for_a_type_that_only_type_checkers_know(load):
    def start():
        load("@app.actor\n@dataclass\nclass Bill:\n    due: time = None\n    def time(self) -> None: ...").app.group.prepare()

    with pytest.raises(UsageError, match=r"Bill\.due"):
        start()


LATER = {
    "model": "@app.actor\nclass Bills(pydantic.BaseModel):\n    bill: Bill | None = None",
    "dataclass": "@app.actor\n@dataclass\nclass Bills:\n    bill: Bill | None = None",
    "factory": "@app.actor\n@dataclass\nclass Bills:\n    bill: Bill = field(default_factory=lambda: Bill(date.min))",
}
PUT = """
    def put(self, bill: Bill) -> Bill | None:
        self.bill, bill = bill, self.bill
        return bill
"""


@pytest.mark.parametrize("kind", LATER)
def test_a_field_may_name_a_class_below_its_actor(kind, load):
    code = load(f"{LATER[kind]}{PUT}@dataclass\nclass Bill:\n    due: date")
    with TestSystem(code.app) as system:
        bills = system.client.actor(code.Bills, "1")
        bills.put(code.Bill(DAY))
        assert bills.put(code.Bill(date.min)) == code.Bill(DAY)
    stored_while_it_was_above = msgpack.packb({"bill": {"due": "2040-01-31"}})
    assert StateCodec(code.Bills).load(stored_while_it_was_above).bill == code.Bill(DAY)


def test_a_nested_model_may_name_a_class_below_the_actor(load):
    code = load("""
class Order(pydantic.BaseModel):
    bill: Bill
@app.actor
@dataclass
class Bills:
    orders: list[Order] = field(default_factory=list)
    def ping(self) -> None: ...
@dataclass
class Bill:
    due: date
""")
    code.app.group.prepare()
    assert StateCodec(code.Bills).load(msgpack.packb({"orders": [{"bill": {"due": "2040-01-31"}}]})).orders[0].bill.due == DAY


def test_a_model_whose_class_never_appears_is_refused_when_the_worker_starts(load):
    code = load(LATER["model"] + "\n    def ping(self) -> None: ...")
    with pytest.raises(UsageError, match=r"define `Bill`.*TYPE_CHECKING"):
        code.app.group.prepare()


GENERICS = """
@dataclass
class Money[T = Decimal]:
    amount: T
@dataclass
class Price(Money): ...
@dataclass
class Either[T: (date, Decimal)]:
    amount: T
class Pair[A = date, B = A](NamedTuple):
    first: A
    second: B
class Entry[T = Decimal](TypedDict):
    amount: T
type Amounts[K = date, V = Decimal] = dict[K, V]
type Row[*Ts] = tuple[date, *Ts]
type Framed[A, *Ts, Z] = tuple[A, *Ts, Z]
type Tail = tuple[Decimal, ...]
@dataclass
class Line[*Ts]:
    cells: tuple[date, *Ts]
@dataclass
class Keyed[K, *Ts]:
    key: K
    row: Row[*Ts]
    lines: list[Line[*Ts]]
class Patch(TypedDict):
    cells: Row[Decimal]
    note: ReadOnly[NotRequired[str]]
@dataclass
class Series:
    cells: tuple[date, *tuple[Decimal, ...]]
ONE, DAY = Decimal(1), date(2040, 1, 31)
CASES = [  # A hint, a value that it accepts, and one that it refuses.
    (Money, Money(ONE), Money("text")),
    (list[Money], [Money(ONE)], [Money("text")]),
    (Money[date], Money(DAY), Money("text")),
    (Price, Price(ONE), Price("text")),
    (Either, Either(DAY), Either("text")),
    (Pair, Pair(DAY, DAY), Pair(DAY, "text")),
    (Entry, {"amount": ONE}, {"amount": "text"}),
    (Amounts, {DAY: ONE}, {DAY: "text"}),
    (Amounts[str], {"a": ONE}, {"a": "text"}),
    (tuple[date, *tuple[Decimal, ...]], (DAY, ONE, ONE), (DAY, ONE, "text")),
    (tuple[date, *tuple[Decimal, ...]], (DAY,), ()),
    (tuple[*tuple[Decimal, ...], date], (ONE, ONE, DAY), (ONE, ONE)),
    (tuple[date, *tuple[Decimal, date]], (DAY, ONE, DAY), (DAY, ONE)),
    (tuple[*tuple[date, ...]], (DAY, DAY), (ONE,)),
    (tuple[date, *Tail], (DAY, ONE, ONE), (DAY, "text")),
    (Row[Decimal, date], (DAY, ONE, DAY), (DAY, ONE)),
    (Row[*tuple[Decimal, ...]], (DAY, ONE, ONE), (DAY, "text")),
    (Row, (DAY, 1, "text"), ("text",)),
    (Framed[date, int, str, Decimal], (DAY, 1, "a", ONE), (DAY, 1, ONE)),
    (Line, Line((DAY, 1, "a")), Line(())),
    (Line[Decimal], Line((DAY, ONE)), Line((DAY, "text"))),
    (Line[Decimal, date], Line((DAY, ONE, DAY)), Line((DAY, ONE))),
    (list[Line[*tuple[Decimal, ...]]], [Line((DAY, ONE, ONE))], [Line((DAY, "text"))]),
    (Keyed[date, Decimal, date], Keyed(DAY, (DAY, ONE, DAY), [Line((DAY, ONE, DAY))]), Keyed(DAY, (DAY, ONE), [])),
    (Patch, {"cells": (DAY, ONE)}, {"cells": (DAY, "text")}),
    (Series, Series((DAY, ONE, ONE)), Series((DAY, "text"))),
]
"""


def test_type_parameters_and_unpacked_tuples_are_checked_and_restored(load):
    for hint, valid, invalid in load(GENERICS).CASES:
        parameter = Parameter(hint, signature_of(lambda value: None).parameters["value"], "bills")
        assert repr(parameter.load(parameter.dump(valid))) == repr(valid), hint
        assert repr(parameter.load_json(parameter.dump_json(valid).decode())) == repr(valid), hint
        with pytest.raises(UsageError, match="value"):
            parameter.dump(invalid)


def test_a_state_that_holds_other_values_than_a_default_allows_still_opens(load):
    code = load("""
@dataclass
class Money[T = Decimal]:
    amount: T
    days: list[date] | T
@dataclass
class Till:
    money: Money | None = None
@dataclass
class Unchecked[T]:
    amount: T
    days: list[date] | T
@dataclass
class Earlier:
    money: Unchecked | None = None
""")
    stored, _ = StateCodec(code.Earlier).save(code.Earlier(code.Unchecked("text", [DAY])))
    assert StateCodec(code.Till).load(stored).money == code.Money("text", [DAY])
