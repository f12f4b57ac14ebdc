"""An argument or a result that would lose a field with `exclude=True` is refused."""

from dataclasses import dataclass
from threading import Lock
from typing import Any

import pydantic
import pytest
from pydantic import BaseModel, Field

from trilogue import App, CallFailed, Context, InvalidArguments
from trilogue.client import UsageError
from trilogue.testing import TestSystem
from trilogue.values.methods.typed_value import TypedValue


class User(BaseModel):
    name: str = "ann"


class Login(User):
    password: str = Field("", exclude=True)


class Frozen(Login, frozen=True):
    pass


class Required(BaseModel):
    password: str = Field(exclude=True)


class Serialized(Login):
    @pydantic.field_serializer("name")
    def as_is(self, name: str) -> str:
        return name


@pydantic.dataclasses.dataclass
class Badge:
    password: str = Field("", exclude=True)


@dataclass
class Team:
    logins: dict[str, list[Login]]


class Derived(User):
    upper: str = Field("", exclude=True)
    lock: Any = Field(default_factory=Lock, exclude=True)

    def model_post_init(self, _: Any) -> None:
        self.upper = self.name.upper()


LOGIN = Login(password="x")
app = App("desk")


@app.actor
@dataclass
class Desk:
    def take(self, login: Login) -> str:
        return login.name

    def give(self) -> Login:
        return LOGIN

    async def through_step(self, ctx: Context) -> str:
        login = await ctx.once("log in", self.give)
        await ctx.sleep("pause", 60)
        return login.password


@pytest.mark.parametrize(
    ("hint", "value"),
    [
        (Login, LOGIN),
        (Login | None, LOGIN),
        (User, LOGIN),
        (tuple[int, Login], (1, LOGIN)),
        (Team, Team({"a": [Login(), LOGIN]})),
        (frozenset[Frozen], frozenset([Frozen(), Frozen(password="x")])),
        (Required, Required(password="x")),
        (Serialized, Serialized(password="x")),
        (Badge, Badge(password="x")),
    ],
)
def test_a_value_that_would_be_lost_is_refused(hint, value):
    with pytest.raises(UsageError, match=r"\.password has exclude=True"):
        TypedValue(hint, "login").dump(value)
    with pytest.raises(UsageError, match=r"\.password has exclude=True"):
        TypedValue(Any, "signal").dump_untyped(value)


@pytest.mark.parametrize(("hint", "value"), [(Login, Login()), (Login, Login(password="")), (Any, LOGIN)])
def test_a_value_that_comes_back_is_not(hint, value):
    codec = TypedValue(hint, "login")
    assert codec.load(codec.dump(value)).password == value.password


def test_nor_is_one_that_the_class_makes_itself():
    codec = TypedValue(Derived, "login")
    assert codec.load(codec.dump(Derived())).upper == "ANN"


@pytest.mark.real_clock
def test_a_call_fails_for_its_argument_or_its_result_and_a_step_keeps_the_field():
    with TestSystem(app) as system:
        desk = system.client.actor(Desk, "1")
        with pytest.raises(InvalidArguments, match="exclude=True"):
            desk.take(LOGIN)
        with pytest.raises(CallFailed, match="exclude=True"):
            desk.give()
        handle = desk.through_step.start()
        system.advance(minutes=2)
        assert handle.result() == "x"
