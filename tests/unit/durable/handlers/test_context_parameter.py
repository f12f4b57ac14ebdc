"""A method's context is recognized by the identity of its class, whatever the hint calls it."""

import importlib.util
import sys

import pytest

from trilogue.client import UsageError
from trilogue.client.calls.interface import interface_of

MODULE = """
{future}
import typing
from dataclasses import dataclass
from typing import TYPE_CHECKING, Annotated, Any, Optional, Protocol

from trilogue.cluster import App
{before}

app = App("app")

@app.actor
@dataclass
class Room:
    def enter(self, {parameters}) -> None: ...

{after}
"""
IMPORTED = "from trilogue.cluster import Context"
OWN = "@dataclass\nclass Context:\n    topic: str = ''"


@pytest.fixture
def define(tmp_path, monkeypatch):
    def run(before, parameters, after="", is_postponed=True):
        path, future = tmp_path / "rooms.py", "from __future__ import annotations" * is_postponed
        path.write_text(MODULE.format(future=future, before=before, parameters=parameters, after=after))
        spec = importlib.util.spec_from_file_location("rooms", path)
        monkeypatch.setitem(sys.modules, "rooms", module := importlib.util.module_from_spec(spec))
        spec.loader.exec_module(module)
        module.app.group.prepare()
        return interface_of(module.Room).methods["enter"].takes_context

    return run


@pytest.mark.parametrize("is_postponed", [False, True])
@pytest.mark.parametrize(
    ("before", "hint"),
    [
        (f"{IMPORTED} as Call", "Call"),
        (f"{IMPORTED}\nCall = Context", "'Call'"),
        ("import trilogue.cluster as tc", "tc.Context"),
        (IMPORTED, "Context | None"),
        (IMPORTED, "Optional['Context']"),
        (IMPORTED, "typing.Union[None, Context]"),
        (f"{IMPORTED}\nCall = Annotated[Context, 'the call']", "Call"),
        (IMPORTED, "Annotated[Context, 'the call']"),
        (f"{IMPORTED}\nclass Call(Context): ...", "Call"),
        (f"if TYPE_CHECKING:\n    {IMPORTED}", "'Context'"),
        (f"if TYPE_CHECKING:\n    {IMPORTED}", "'Context | None'"),
        ("if TYPE_CHECKING:\n    import trilogue", "'Optional[trilogue.Context]'"),
        ("if TYPE_CHECKING:\n    from my_types import Context", "'Context'"),
        ("class Context(Protocol):\n    id: str", "'Context'"),
        ("Context = Any", "'Context'"),
    ],
)
def test_the_context_may_have_any_name(define, before, hint, is_postponed):
    assert define(before, f"call: {hint}", is_postponed=is_postponed)


def test_an_alias_that_only_type_checkers_know_needs_the_name_ctx(define):
    alias = f"if TYPE_CHECKING:\n    {IMPORTED} as Call"
    assert define(alias, "ctx: Call | None")
    with pytest.raises(UsageError, match=r"Room\.enter cannot be resolved"):
        define(alias, "call: Call | None")


@pytest.mark.parametrize("parameters", ["ctx: Context", "text: str, context: Context"])
@pytest.mark.parametrize("before", [OWN, "Context = dict[str, str]"])
def test_a_users_own_class_named_context_is_an_argument(define, before, parameters):
    assert not define(before, parameters)


def test_such_a_class_that_is_defined_later_is_never_taken_for_the_context(define):
    assert not define("", "text: str, context: Context", OWN)
    with pytest.raises(UsageError, match="define its class above Room"):
        define("", "context: Context", OWN)


@pytest.mark.parametrize("parameters", ["text: str, ctx: Context", "text: str, ctx: Context | None = None", "*, ctx"])
def test_a_context_in_another_place_is_refused(define, parameters):
    with pytest.raises(UsageError, match="first parameter after `self`"):
        define(IMPORTED, parameters)


@pytest.mark.parametrize("kind", ["@dataclass\nclass Price:", "class Price(typing.NamedTuple):"])
def test_a_field_whose_hint_only_type_checkers_know_keeps_the_worker_from_starting(define, kind):
    with pytest.raises(UsageError, match=r"Price\.amount cannot be resolved"):
        define(f"if TYPE_CHECKING:\n    from decimal import Decimal\n{kind}\n    amount: Decimal", "price: Price")
