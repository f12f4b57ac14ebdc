"""Decides whether a parameter of an actor's method is its `Context`. The class is recognized by identity, not by its name."""

import builtins
import inspect
import typing
from collections.abc import Callable, Iterator
from typing import Annotated, Any, Final, get_args, get_origin

from trilogue.actors.protocol.errors import UsageError
from trilogue.client.calls.interface import MethodInterface
from trilogue.durable.handlers.context import Context
from trilogue.values.type_hints.annotations import is_alias, signature_of

_DEPTH_MAX: Final = 8


def is_context(cls: type, function: Callable[..., Any], parameter: inspect.Parameter) -> bool | None:
    """Whether a parameter is declared as `Context`, or is named `ctx` and has no other type.

    Return None if only its name or its hint's name says so, because the hint cannot be resolved yet, or only by type checkers.
    """
    hint = parameter.annotation
    if hint is inspect.Parameter.empty or hint is Any:
        return parameter.name == "ctx"
    is_named = isinstance(hint, str) and hint.strip("'\"").rpartition(".")[2] == Context.__name__
    try:
        members = [one for one in _members(hint, _Names(cls, function), 0) if one not in (None, type(None))]
    except Exception:  # Evaluating a hint may raise anything. If the parameter is an argument, the worker reports that.
        return None if is_named else False
    if len(members) != 1:
        return False
    if isinstance(member := members[0], _Unresolved):
        return None if member.__name__ == Context.__name__ or parameter.name == "ctx" else False
    if isinstance(member, type) and Context in member.__mro__:
        return True
    return is_named and not _is_value_class(member)  # It is a stand-in for type checkers, such as a protocol.


def check_context(method: MethodInterface) -> None:
    """Raise `UsageError` if the hint of a method's context has turned out to be a class of the user's own."""
    if method.takes_context:
        _, first, *_ = signature_of(method.function).parameters.values()
        if is_context(method.cls, method.function, first) is False and _resolves(method, first.annotation):
            advice = f"define its class above {method.cls.__name__}"
            raise UsageError(f"`{first.name}` of {method.label} was taken for the context, but is an argument: {advice}")


def _resolves(method: MethodInterface, hint: Any) -> bool:
    """A method that has arrived by value lacks the names that only its hints use."""
    try:
        return not any(isinstance(one, _Unresolved) for one in _members(hint, _Names(method.cls, method.function), 0))
    except Exception:
        return False


def _is_value_class(member: Any) -> bool:
    """Whether a caller could pass a value of this type."""
    from trilogue.values.type_hints.hints import (  # This module imports pydantic, which is slow to load.
        Hint,
        has_own_schema,
    )

    hint = Hint(member)
    return bool(hint.options) and (not hint.is_open or any(has_own_schema(one.cls) for one in hint.options))


class _Unresolved(type):
    """Its instances stand for names that do not exist at run time, and have the same names."""

    def __getattr__(cls, name: str) -> Any:
        if name.startswith("_"):
            raise AttributeError(name)
        return _Unresolved(name, (), {})


class _Names(dict[str, Any]):
    """The names that a method's hints may use."""

    def __init__(self, cls: type, function: Callable[..., Any]) -> None:
        classes = {name: one for name, one in vars(cls).items() if isinstance(one, type) or is_alias(one)}
        super().__init__(vars(builtins) | inspect.unwrap(function).__globals__ | classes)

    def __missing__(self, name: str) -> Any:
        return getattr(typing, name) if name in ("Annotated", "Optional", "Union") else _Unresolved(name, (), {})


def _members(hint: Any, names: _Names, depth: int) -> Iterator[Any]:
    """Yield the members of a union, without their aliases and metadata."""
    if depth > _DEPTH_MAX:
        yield Any
    elif isinstance(hint, str | typing.ForwardRef):
        text = hint if isinstance(hint, str) else hint.__forward_arg__
        yield from _members(eval(text, {}, names), names, depth + 1)  # noqa: S307  # As `typing.get_type_hints` does.
    elif get_origin(hint) in (Annotated, typing.Union):
        for one in get_args(hint)[: 1 if get_origin(hint) is Annotated else None]:
            yield from _members(one, names, depth + 1)
    elif isinstance(hint, typing.NewType):
        yield from _members(hint.__supertype__, names, depth + 1)
    elif is_alias(hint):
        yield from _members(hint.__value__, names, depth + 1)
    else:
        yield hint
