"""Deferred hints, aliases and generic classes are checked like any other hint."""

import importlib
import sys
from collections.abc import Iterable
from dataclasses import dataclass, field
from datetime import date
from types import new_class
from typing import Any, Generic, TypeAliasType, TypeVar

import numpy as np
import pydantic
import pytest

from hinted_programs import PROGRAMS
from trilogue import App, DurableList, InvalidArguments
from trilogue.client import UsageError
from trilogue.client.calls.interface import interface_of
from trilogue.testing import TestSystem
from trilogue.values.methods.typed_value import TypedValue

pytestmark = pytest.mark.real_clock

T = TypeVar("T")


@pytest.fixture
def load(tmp_path, monkeypatch):
    def load(source):
        (tmp_path / "shelves.py").write_text(source)
        monkeypatch.syspath_prepend(tmp_path)
        return importlib.import_module("shelves")

    yield load
    sys.modules.pop("shelves", None)


@pytest.mark.parametrize("name", PROGRAMS)
def test_arguments_results_and_fields_have_their_declared_types(name, load):
    code = load(PROGRAMS[name])
    with TestSystem(code.app) as system:
        shelf = system.client.actor(code.Shelf, "1")
        assert [shelf.put(code.Book(pages)) for pages in (1, 2)] == [code.Book(1)] * 2
        with pytest.raises(InvalidArguments):
            shelf.put("text")
        assert code.app.table(system.client, code.Shelf)["books"].to_pylist() == [[{"pages": 1}, {"pages": 2}]]
    assert interface_of(code.Shelf).method("put").decode({"book": '{"pages": 3}'}, True) == {"book": code.Book(3)}


@pytest.mark.parametrize("hint", ["list[missing.Type]", "Unknown"])
def test_a_parameter_whose_type_is_missing_gets_an_error_that_names_the_method(hint, load):
    code = load(PROGRAMS["aliases"].replace("Tree[Item]", hint))
    with pytest.raises(UsageError, match=r"Shelf\.put cannot be resolved \(name 'missing'"):
        interface_of(code.Shelf).method("put").encode([[]], {})


@dataclass
class Box(Generic[T]):
    item: T


@dataclass
class Crate(Generic[T]):
    box: Box[T]


class Login(pydantic.BaseModel):
    password: pydantic.SecretStr


def test_a_type_argument_reaches_a_nested_class():
    with pytest.raises(UsageError, match=r"crate\.box\.item.*date is declared"):
        TypedValue(Crate[date], "crate").dump(Crate(Box(1.5)))


@pytest.mark.parametrize(
    ("hint", "item"), [(date, date.min), (Box[date], Box(date.min)), (set[int], {1}), (Login, Login(password="a"))]
)
def test_a_release_that_ignores_an_inherited_type_argument_shares_its_stored_form(hint, item):
    class Special(Box[hint]): ...

    current, former = TypedValue(Special, "box"), TypedValue(Box[Any], "box")
    assert former.load(current.dump(Special(item))) == Box(item)
    assert current.load(former.dump(Box(item))) == Special(item)


def test_an_alias_of_an_iterable_is_a_list_in_json():
    many = TypeAliasType("many", Iterable[T], type_params=(T,))
    assert TypedValue(many[date], "days").load_json('["0001-01-01"]') == [date.min]


def test_an_array_is_converted_where_a_list_is_declared():
    vectors = TypedValue(list[list[float]], "vectors")
    assert vectors.load(vectors.dump(np.full((1, 2), 0.5, np.float32))) == [[0.5, 0.5]]
    with pytest.raises(UsageError, match="int is declared"):
        TypedValue(list[int], "counts").dump(np.array([0.5]))


def test_the_error_for_a_static_method_says_why_it_cannot_be_called():
    @dataclass
    class Tool:
        @staticmethod
        def size() -> None: ...

    class Saw(Tool):
        def cut(self) -> None: ...

    with pytest.raises(UsageError, match="`size` is a @staticmethod"):
        App("tools").actor(Tool)
    (app := App("tools")).actor(Saw)
    with TestSystem(app) as system, pytest.raises(AttributeError, match="`size` is a @staticmethod"):
        system.client.actor(Saw, "1").size()


@dataclass
class Queue(Generic[T]):
    items: list[T] = field(default_factory=list)
    done: DurableList[T] = field(default_factory=DurableList)

    def add(self, item: Any) -> list[Any]:
        self.items.append(item)
        self.done.append(item)
        return [*self.items, *self.done]


@pytest.mark.parametrize("item", ["no date", {"day": 1}, 7.5, "2030-01-01"])
def test_a_state_that_ignores_an_inherited_type_argument_opens_and_continues(item):
    former, current = App("queues"), App("queues")
    Former = former.actor(name="Dates")(dataclass(new_class("Former", (Queue[Any],))))
    Current = current.actor(name="Dates")(dataclass(new_class("Current", (Queue[date],))))
    with TestSystem(former) as system:
        system.client.actor(Former, 1).add(item)
        system.start(current)
        system.client.actor(Current, 1).add(item)
        assert system.client.actor(Current, 1).add(date.min) == [item, item, date.min] * 2
