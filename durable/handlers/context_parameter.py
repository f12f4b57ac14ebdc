"""Decides whether a parameter of an actor's method is its `Context`. The class is recognized by identity, not by its name."""

from __future__ import annotations

import ast
import builtins
import inspect
import linecache
import types
import typing
from collections.abc import Callable, Iterator
from functools import lru_cache
from typing import Annotated, Any, Final, get_args, get_origin

from trilogue.durable.handlers.context import Context
from trilogue.values.type_hints.annotations import is_alias

_DEPTH_MAX: Final = 8
_UNIONS: Final = (typing.Union, types.UnionType)
_PACKAGE: Final = types.SimpleNamespace(Context=Context)
"""Stands for a module of trilogue that is not imported at run time."""


def is_context(cls: type, function: Callable[..., Any], parameter: inspect.Parameter) -> bool:
    """Whether a parameter is declared as `Context`, or is named `ctx` and has no other type."""
    hint = parameter.annotation
    if hint is inspect.Parameter.empty or hint is Any:
        return parameter.name == "ctx"
    scope = _Scope(cls, inspect.unwrap(function))
    try:
        members = [one for one in scope.members(hint, 0) if one not in (None, type(None))]
    except Exception:  # Evaluating a hint may raise anything. If the parameter is an argument, the worker reports that.
        return is_named_context(parameter)
    if len(members) == 1 and is_named_context(parameter) and not _is_value_class(members[0]):
        return True  # It is a stand-in for type checkers, such as a protocol, or a name that cannot be resolved.
    return len(members) == 1 and isinstance(members[0], type) and Context in members[0].__mro__


def is_named_context(parameter: inspect.Parameter) -> bool:
    """Whether a parameter's hint is postponed, and its last name is `Context`."""
    return isinstance(hint := parameter.annotation, str) and hint.strip("'\"").rpartition(".")[2] == Context.__name__


def _is_value_class(member: Any) -> bool:
    """Whether a caller could pass a value of this type."""
    from trilogue.values.type_hints.hints import (  # This module imports pydantic, which is slow to load.
        Hint,
        has_own_schema,
    )

    if member is _DefinedLater:
        return True
    hint = Hint(member)
    return bool(hint.options) and (not hint.is_open or any(has_own_schema(one.cls) for one in hint.options))


class _DefinedLater:
    """Stands for a class that the method's module defines further down, or within a function."""


class _Unknown:
    """Stands for a name that cannot be resolved."""


class _Scope:
    """The names that a method's hints may use. Those that do not exist at run time are looked up in the module's source."""

    def __init__(self, cls: type, function: Any) -> None:
        self._function = function
        self._classes = {name: one for name, one in vars(cls).items() if isinstance(one, type) or is_alias(one)}

    def members(self, hint: Any, depth: int) -> Iterator[Any]:
        """Yield the members of a union, without their aliases and metadata."""
        if depth > _DEPTH_MAX:
            yield _Unknown
        elif isinstance(hint, str | typing.ForwardRef):
            text = hint if isinstance(hint, str) else hint.__forward_arg__
            yield from self._written_members(ast.parse(text.strip(), mode="eval").body, depth + 1)
        elif get_origin(hint) is Annotated or get_origin(hint) in _UNIONS:
            for one in get_args(hint)[: 1 if get_origin(hint) is Annotated else None]:
                yield from self.members(one, depth + 1)
        elif isinstance(hint, typing.NewType):
            yield from self.members(hint.__supertype__, depth + 1)
        elif is_alias(hint):
            yield from self.members(hint.__value__, depth + 1)
        else:
            yield hint

    def _written_members(self, node: ast.expr, depth: int) -> Iterator[Any]:
        parts: list[ast.expr] = []
        match node:
            case ast.BinOp(left, ast.BitOr(), right):
                parts = [left, right]
            case ast.Subscript(generic, index) if (found := self._value(generic)) in (Annotated, typing.Optional, typing.Union):
                parts = (index.elts if isinstance(index, ast.Tuple) else [index])[: 1 if found is Annotated else None]
            case _:
                yield from self.members(self._value(node), depth)
        for one in parts:
            yield from self._written_members(one, depth)

    def _value(self, node: ast.expr) -> Any:
        match node:
            case ast.Constant(value):
                return value
            case ast.Name(name):
                known = {**self._function.__globals__, **self._classes}
                return known[name] if name in known else self._from_source(name)
            case ast.Attribute(owner, name):
                return getattr(self._value(owner), name, _Unknown)
        return _Unknown

    def _from_source(self, name: str) -> Any:
        """Resolve a name that is imported under `TYPE_CHECKING` or within a function, or is defined later."""
        if hasattr(builtins, name):
            return getattr(builtins, name)
        source = "".join(linecache.getlines(self._function.__code__.co_filename, self._function.__globals__))
        return _bindings(source).get(name, _Unknown)


@lru_cache(maxsize=4)
def _bindings(source: str) -> dict[str, Any]:
    """Return what a module's class statements and its imports from trilogue and `typing` bind, in any scope."""
    found: dict[str, Any] = {}
    for node in ast.walk(ast.parse(source)):
        if isinstance(node, ast.ClassDef):
            is_protocol = any("Protocol" in ast.unparse(base) for base in node.bases)
            found.setdefault(node.name, _Unknown if is_protocol or not (node.bases or node.decorator_list) else _DefinedLater)
        elif isinstance(node, ast.ImportFrom) and (node.module or "").partition(".")[0] in ("trilogue", "typing"):
            for one in node.names:
                if node.module == "typing":
                    found[one.asname or one.name] = getattr(typing, one.name, _Unknown)
                else:
                    found[one.asname or one.name] = Context if one.name == Context.__name__ else _PACKAGE
        elif isinstance(node, ast.Import):
            found |= {one.asname: _PACKAGE for one in node.names if one.asname and one.name.startswith("trilogue.")}
    return found
