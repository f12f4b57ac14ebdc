"""What `App.actor` accepts, and how a class's methods encode their arguments and errors."""

import os
import subprocess
import sys
from dataclasses import dataclass
from logging import LogRecord

import pydantic
import pytest

from trilogue.client import CallFailed, InvalidArguments, UsageError
from trilogue.client.calls.interface import interface_of
from trilogue.cluster import App, RetryPolicy, read_only, retried
from trilogue.commits.calls.outcomes import describe_error, error_of_failure, failure_in


def actor(**members):
    return App("app").actor(dataclass(type("Thing", (), members)))


async def fetch(self): ...


@pytest.mark.parametrize(
    ("members", "text"),
    [
        ({}, "no public method"),
        ({"m": lambda self, *rest: None}, r"`\*rest` of Thing.m cannot be passed by name"),
        ({"m": lambda self, amount, ctx: None}, "first parameter after `self`"),
        ({"m": lambda self: (yield)}, "has a `yield`"),
        ({"m": retried(RetryPolicy(timeout_s=1))(lambda self: None)}, "write it as `async def`"),
        ({"m": read_only(retried(RetryPolicy())(fetch))}, "never retried"),
        ({"m": lambda self: None, "__annotations__": {"n": int}}, "a default for each field"),
    ],
)
def test_a_class_that_cannot_work_is_refused_when_it_is_defined(members, text):
    with pytest.raises(UsageError, match=text):
        actor(**members)


def test_a_class_without_the_dataclass_decorator_is_refused():
    class Plain:
        count: int = 0

    with pytest.raises(UsageError, match=r"put @dataclass below @app\.actor"):
        App("app").actor(Plain)


def test_only_public_methods_can_be_called():
    class Base(pydantic.BaseModel):
        def inherited(self): ...

    @App("app").actor
    class Model(Base):
        count: int = 0

        def own(self): ...
        def _private(self): ...
        def model_post_init(self, context): ...

        @pydantic.model_validator(mode="after")
        def check(self):
            return self

        @staticmethod
        def static(): ...

    assert [*interface_of(Model).methods] == ["inherited", "own"]


def test_a_subclass_of_an_actor_class_is_not_itself_an_actor_class():
    with pytest.raises(UsageError, match="Child is not an actor class"):
        interface_of(type("Child", (actor(m=lambda self: None),), {}))


@pytest.mark.part("programs")
def test_equal_arguments_have_equal_bytes_in_every_process():
    code = """if True:
        from trilogue.client.calls.interface import MethodInterface
        def m(self, tags: set[str], extra=None): ...
        print(MethodInterface(object, "m", m, False, False).encode((), {"extra": [{*"uvwxyz"}], "tags": {*"abcdef"}}))
    """
    runs = [
        subprocess.Popen([sys.executable, "-c", code], env={**os.environ, "PYTHONHASHSEED": seed}, stdout=-1) for seed in "12"
    ]
    first, second = (run.communicate()[0] for run in runs)
    assert first == second
    assert first.startswith(b"{'tags'")


def test_decoding_refuses_an_argument_whose_class_is_from_another_package_and_not_in_the_type_hint():
    from pstats import FunctionProfile

    method = interface_of(actor(m=lambda self, value: None)).methods["m"]
    encoded = method.encode([FunctionProfile("1", 0, 0, 0, 0, "", 0)], {})
    with pytest.raises(InvalidArguments, match="declare it in the type hint"):
        method.decode(encoded, False)


class Unprintable(Exception):
    def __str__(self):
        raise RuntimeError


@pytest.mark.parametrize(
    ("error", "kind", "message"),
    [
        (KeyError("k"), KeyError, "'k'"),
        (FileNotFoundError(2, "gone"), FileNotFoundError, "[Errno 2] gone"),
        (UnicodeDecodeError("utf-8", b"\xff", 0, 1, "bad"), UnicodeDecodeError, "'utf-8' codec can't decode"),
        (ValueError("\ud800"), ValueError, "?"),
        (Unprintable(), Unprintable, ""),
        (pydantic.ValidationError.from_exception_data("M", []), ValueError, "0 validation errors"),
        (SystemExit(3), CallFailed, "3"),
        (StopIteration(), CallFailed, ""),
        (ExceptionGroup("both", [ValueError()]), CallFailed, "both"),
    ],
)
def test_the_caller_gets_an_error_of_the_original_class_if_that_class_is_safe_to_raise(error, kind, message):
    error.record = LogRecord("", 0, "", 0, "", None, None)  # An attribute that cannot be stored.
    rebuilt = error_of_failure(failure_in(describe_error(error).to_outcome()))
    assert isinstance(rebuilt, CallFailed)
    assert isinstance(rebuilt, kind)
    assert not isinstance(rebuilt, SystemExit | StopIteration)
    assert str(rebuilt).startswith(message)
    assert rebuilt.type_name == type(error).__name__
