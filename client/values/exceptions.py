"""Describes an exception for storage, and rebuilds it without running any user-defined constructor."""

from __future__ import annotations

import contextlib
from collections.abc import Iterable, Iterator
from typing import Any

from trilogue.client.values.classes import class_named, name_of
from trilogue.client.values.value_format import BadValue


def lineage_of(error: BaseException) -> list[str]:
    """Return the stored names of the exception's class and of its base classes, nearest first, without `Exception`."""
    return [name_of(cls) for cls in type(error).__mro__ if issubclass(cls, Exception) and cls is not Exception]


def text_of(error: BaseException, characters_max: int, default: str = "") -> str:
    """Return the exception's text in a form that can be stored, or `default` if its `__str__` fails."""
    try:
        text = str(error)
    except Exception:
        return default
    return text[:characters_max].encode(errors="replace").decode()


def loaded_classes(lineage: Iterable[str]) -> Iterator[type[Exception]]:
    """Yield those exception classes of a lineage that this process has loaded."""
    for name in lineage:
        with contextlib.suppress(BadValue):
            if Exception in (cls := class_named(name)).__mro__:
                yield cls


def bare_instance(cls: type[Exception], args: tuple[Any, ...]) -> Exception:
    """Create an exception with these `args`. Raises `TypeError` if its built-in base class refuses them."""
    builtin: Any = next(one for one in cls.__mro__ if one.__module__ == "builtins")
    error: Exception = builtin.__new__(cls, *args)
    BaseException.__init__(error, *args)
    return error
