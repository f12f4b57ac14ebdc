"""Reduces the arguments of a step to a number that is equal in every process, unlike their ``fingerprints``. Rules:

1. The function's code does not count, because a deploy may change it. Its instance and its captured variables do.
2. Containers, records and arrays count by their contents, and so do numbers, times, ids and paths.
3. Any other object counts by those of its public attributes that are numbers or text.
4. Arguments that take too long to read have no digest, and neither do tables and durable collections.
"""

from __future__ import annotations

import dataclasses
from collections import deque
from collections.abc import Iterable
from contextlib import suppress
from datetime import date, time, timedelta
from enum import Enum
from functools import partial
from numbers import Number
from pathlib import PurePath
from types import CellType, FunctionType, MethodType, ModuleType
from typing import Any, Final
from uuid import UUID

from zlib_ng.zlib_ng import crc32

from trilogue.client.values.collections.base import DurableCollection
from trilogue.client.values.fingerprints import captured_by
from trilogue.client.values.value_format import PRIMITIVES

NO_DIGEST: Final = 0
ITEMS_MAX: Final = 2_048
ITEM_BYTES: Final = 512  # This much text or binary data counts as one item.
_BY_TEXT: Final = (Number, date, time, timedelta, UUID, PurePath, Enum, range)


class _Unreadable(Exception):
    """Rule 4 applies."""


def digest_of_arguments(work: partial[Any], items_max: int = ITEMS_MAX) -> int:
    """Return the digest of what a step's function gets, or `NO_DIGEST`."""
    try:
        return _Reading(items_max).digest(work) or 1
    except Exception:  # A program's objects may raise anything, and may be nested too deeply.
        return NO_DIGEST


class _Reading:
    """One pass over a value."""

    __slots__ = ("_enclosing", "_items_left")

    def __init__(self, items_max: int) -> None:
        self._items_left = items_max
        self._enclosing: set[int] = set()

    def _count(self, items: int) -> None:
        self._items_left -= items
        if self._items_left < 0:
            raise _Unreadable

    def digest(self, value: Any) -> int:
        if id(value) in self._enclosing:
            return 0
        self._enclosing.add(id(value))
        parts: list[Any] = []
        for part in self._parts_of(value):
            if (cls := type(part)) is str or cls is bytes:
                self._items_left -= len(part) // ITEM_BYTES
            self._items_left -= 1
            if self._items_left < 0:
                raise _Unreadable
            parts.append(part if cls in PRIMITIVES else [self.digest(part)])
        self._enclosing.remove(id(value))
        texts = sorted(map(repr, parts)) if isinstance(value, set | frozenset | dict) else parts
        return crc32(repr(texts).encode())

    def _parts_of(self, value: Any) -> Iterable[Any]:
        cls: Any = type(value)
        if cls is partial:
            return value.func, *value.args, *(sorted(value.keywords.items()) if value.keywords else ())
        if cls is FunctionType:
            return captured_by(value)
        if cls is MethodType:
            return (value.__self__,)
        if cls is CellType:
            with suppress(ValueError):  # The variable may not be bound yet.
                return (value.cell_contents,)
        if isinstance(value, DurableCollection):
            raise _Unreadable
        if isinstance(value, dict | list | tuple | deque | set | frozenset):
            return value.items() if isinstance(value, dict) else value
        if isinstance(value, type | ModuleType) or cls.__module__ == "unittest.mock":
            return ()
        return self._parts_of_object(value)

    def _parts_of_object(self, value: Any) -> Iterable[Any]:
        cls: Any = type(value)
        if isinstance(value, str | bytes | bytearray):
            self._count(len(value) // ITEM_BYTES)
        if isinstance(value, (str, bytes, bytearray, *_BY_TEXT)):
            return (str(value),)
        if dataclasses.is_dataclass(cls):
            return [getattr(value, one.name, None) for one in dataclasses.fields(cls)]
        if hasattr(cls, "__pydantic_fields_set__"):
            return (dict(value),)
        if cls.__module__ == "numpy" and not value.dtype.hasobject:
            self._count(value.nbytes // ITEM_BYTES)
            return value.shape, value.tobytes()
        if hasattr(cls, "shape") or hasattr(cls, "nbytes"):  # A table or a buffer.
            raise _Unreadable
        named = [*getattr(value, "__dict__", {}).items()]
        return sorted((name, one) for name, one in named if type(one) in PRIMITIVES and not name.startswith("_"))
