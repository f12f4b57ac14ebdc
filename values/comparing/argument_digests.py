"""Reduces the arguments of a step to a number that is equal in every process, unlike their ``fingerprints``. Rules:

1. The function's code does not count, because a deploy may change it. Its instance and its captured variables do.
2. Containers, records and arrays count by their contents, and so do numbers, times, ids and paths.
3. Any other object counts by those of its public attributes that are numbers or text.
4. Arguments that take too long to read have no digest, and neither do tables and durable collections.
5. An input that changes while the step runs does not count, such as a client with a counter, or a log. Of a container that is
   too large to read, only a change of its length shows that.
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

from trilogue.values.collections.base import DurableCollection
from trilogue.values.comparing.fingerprints import captured_by
from trilogue.values.value_format import PRIMITIVES

NO_DIGEST: Final = 0
ITEMS_MAX: Final = 2_048
ITEM_BYTES: Final = 512  # This much text or binary data counts as one item.
_CRC_BITS: Final = 32
_LAST_BIT: Final = 30  # It stands for all further inputs too.
_BY_TEXT: Final = (Number, date, time, timedelta, UUID, PurePath, Enum, range)


class _Unreadable(Exception):
    """Rule 4 applies."""


class ArgumentDigest:
    """Reads the inputs of a step before and after its run."""

    __slots__ = ("_before", "_inputs", "_items_max", "_lengths", "before_run")

    def __init__(self, work: partial[Any], items_max: int = ITEMS_MAX) -> None:
        self._inputs = _inputs_of(work)
        self._items_max = items_max
        self._before = _digests_of(self._inputs, items_max)
        self.before_run = NO_DIGEST if self._before is None else _crc_of(self._before, 0)
        self._lengths = _lengths_of(self._inputs) if self._before is None else []

    def after_run(self) -> int:
        """Return the digest, or `NO_DIGEST`. Its upper bits say which inputs it leaves out (rule 5)."""
        before = self._before
        if before is None:
            changed = _changes(self._lengths, _lengths_of(self._inputs))
            return _digest_without(self._inputs, changed, self._items_max) if changed else NO_DIGEST
        if PRIMITIVES.issuperset(map(type, self._inputs)):
            return self.before_run
        if (after := _digests_of(self._inputs, 2 * self._items_max)) is None:
            return NO_DIGEST
        changed = _changes(before, after)
        return changed << _CRC_BITS | _crc_of(before, changed)


def digest_of_bare(work: partial[Any]) -> int:
    """Return what `ArgumentDigest` finds both before and after the run of bare work (``fingerprints``)."""
    return _crc_of([*work.args], 0)


def has_digest(work: partial[Any], digest: int) -> bool:
    """Return whether a step has the inputs of an earlier run, of which `ArgumentDigest.after_run` has returned this."""
    return digest != NO_DIGEST and _digest_without(_inputs_of(work), digest >> _CRC_BITS, ITEMS_MAX) == digest


def _digest_without(inputs: list[Any], changed: int, items_max: int) -> int:
    digests = _digests_of([None if changed >> min(at, _LAST_BIT) & 1 else one for at, one in enumerate(inputs)], items_max)
    return NO_DIGEST if digests is None else changed << _CRC_BITS | _crc_of(digests, changed)


def _changes(before: list[Any], after: list[Any]) -> int:
    changed = 0
    for at, (one, other) in enumerate(zip(before, after, strict=True)):
        changed |= (one != other) << min(at, _LAST_BIT)
    return changed


def _lengths_of(inputs: list[Any]) -> list[int]:
    return [len(one) if isinstance(one, dict | list | deque | set) else 0 for one in inputs]


def _inputs_of(function: Any) -> list[Any]:
    if (cls := type(function)) is partial:
        keywords = sorted(function.keywords.items()) if function.keywords else ()
        return [*_inputs_of(function.func), *function.args, *keywords]
    if cls is FunctionType:
        return [*captured_by(function)]
    return [function.__self__ if cls is MethodType else function]


def _digests_of(inputs: list[Any], items_max: int) -> list[Any] | None:
    try:
        return _Reading(items_max).each(inputs)
    except Exception:  # A program's objects may raise anything, and may be nested too deeply.
        return None


def _crc_of(digests: list[Any], changed: int) -> int:
    kept = [one for at, one in enumerate(digests) if not changed >> min(at, _LAST_BIT) & 1] if changed else digests
    return crc32(repr(kept).encode()) or 1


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

    def each(self, values: Iterable[Any]) -> list[Any]:
        """Return the numbers and texts as they are, and a list with the digest of each other value."""
        parts: list[Any] = []
        for value in values:
            cls = type(value)
            self._items_left -= 1 + (len(value) // ITEM_BYTES if cls is str or cls is bytes else 0)
            if self._items_left < 0:
                raise _Unreadable
            parts.append(value if cls in PRIMITIVES else [self._digest(value)])
        return parts

    def _digest(self, value: Any) -> int:
        if id(value) in self._enclosing:
            return 0
        self._enclosing.add(id(value))
        parts = self.each(self._parts_of(value))
        self._enclosing.remove(id(value))
        return crc32(repr(sorted(map(repr, parts)) if isinstance(value, set | frozenset | dict) else parts).encode())

    def _parts_of(self, value: Any) -> Iterable[Any]:
        cls: Any = type(value)
        if cls is partial or cls is FunctionType or cls is MethodType:
            return _inputs_of(value)
        if cls is CellType:
            with suppress(ValueError):  # The variable may not be bound yet.
                return (value.cell_contents,)
        if isinstance(value, DurableCollection):
            raise _Unreadable
        if isinstance(value, dict | list | tuple | deque | set | frozenset):
            if len(value) > self._items_left:
                raise _Unreadable
            return [*(value.items() if isinstance(value, dict) else value)]  # Other steps' threads may change it meanwhile.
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
