"""A method's context is recognized by the identity of its class, whatever the hint calls it."""

import importlib.util
import sys

import pytest

from trilogue.client import UsageError
from trilogue.client.calls.interface import interface_of

pytestmark = pytest.mark.environments("pythons")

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
        return interface_of(module.Room).methods["enter"].takes_context, module.app.group.warnings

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
        (f"if TYPE_CHECKING:\n    {IMPORTED} as Call", "'Call | None'"),
        ("if TYPE_CHECKING:\n    from my_types import Context", "'Context'"),
        ("class Context(Protocol):\n    id: str", "'Context'"),
        ("Context = Any", "'Context'"),
    ],
)
def test_the_context_may_have_any_name(define, before, hint, is_postponed):
    assert define(before, f"call: {hint}", is_postponed=is_postponed) == (True, ())


@pytest.mark.parametrize("parameters", ["ctx: Context", "text: str, context: Context"])
@pytest.mark.parametrize(("before", "after"), [(OWN, ""), ("", OWN), ("Context = dict[str, str]", "")])
def test_a_users_own_class_named_context_is_an_argument(define, before, after, parameters):
    assert define(before, parameters, after) == (False, ())


def test_a_context_in_another_place_is_refused_unless_it_was_accepted_before(define):
    with pytest.raises(UsageError, match="first parameter after `self`"):
        define(IMPORTED, "text: str, ctx: Context")
    takes_context, [warning] = define(IMPORTED, "text: str, ctx: Context | None = None")
    assert (takes_context, "first parameter after `self`" in warning) == (False, True)
