"""A fast path for encoding and decoding common dataclasses and models, whose values need no stored type annotation.

A `Shortcut` gives the same result as ``encoder`` or ``decoder``. If it cannot, it raises an exception, and the caller falls
back to those modules.
"""

from __future__ import annotations

from collections.abc import Callable
from enum import Enum
from typing import Any, Final, NamedTuple

from trilogue.client.values.hints import Hint, Option, is_record
from trilogue.client.values.models import record_of
from trilogue.client.values.scalars import SCALARS
from trilogue.client.values.value_format import PRIMITIVES

Convert = Callable[[Any], Any]
_DEPTH_MAX: Final = 6


class Shortcut(NamedTuple):
    """A fast encoder and decoder for one hint. `dump` relies on msgpack to reject wrong types. `load` may modify its input."""

    dump: Convert
    load: Convert


def _miss(_: Any) -> Any:
    raise TypeError


def _unchanged(value: Any) -> Any:
    return value


_NONE: Final = Shortcut(_miss, _miss)


def shortcut_for(hint: Hint, depth: int = 0) -> Shortcut:
    """Return the fast encoder and decoder for a hint. Types in `hint.exact` need neither: they are stored as they are."""
    if hint.is_any:
        return Shortcut(_unchanged, _unchanged)
    options = [one for one in hint.options if one.cls not in PRIMITIVES]
    if len(options) != 1 or hint.is_open or hint.checks or hint.literals or depth > _DEPTH_MAX:
        return _NONE
    [option] = options
    cls = option.cls
    if cls in (list, set, frozenset):
        return _collection(option, depth)
    if cls is dict and not hasattr(option.source, "__total__"):
        return _dict(option, depth)
    if is_record(cls):
        return _record(option, depth)
    if not hint.exact <= {type(None)}:  # In a union such as `date | str`, an encoded date would look like a str.
        return _NONE
    return _scalar(cls) if cls in SCALARS else _enum(cls) if issubclass(cls, Enum) else _NONE


def _scalar(cls: type) -> Shortcut:
    to_data, from_data, data_type = SCALARS[cls]

    def dump(value: Any) -> Any:
        if type(value) is not cls:
            raise TypeError
        data, detail = to_data(value)
        return data if detail is None else _miss(value)

    return Shortcut(dump, lambda data: from_data(data, None) if type(data) is data_type else _miss(data))


def _enum(cls: type[Enum]) -> Shortcut:
    members = {one.value: one for one in cls if type(one.value) in (int, str)}
    return Shortcut(
        lambda value: value._value_ if type(value) is cls and value._value_ in members else _miss(value), members.__getitem__
    )


def _collection(option: Option, depth: int) -> Shortcut:
    exact, items = option.part(0).exact, shortcut_for(option.part(0), depth + 1)

    def converter(source: Any, target: Any, convert: Convert) -> Convert:
        def run(value: Any) -> Any:
            cls: Any = type(value)
            if cls is not source:
                raise TypeError
            if convert is not _unchanged and not exact.issuperset(map(type, value)):
                value = [one if type(one) in exact else convert(one) for one in value]
            return value if type(value) is target else target(value)

        return run

    return Shortcut(converter(option.cls, list, items.dump), converter(list, option.cls, items.load))


def _dict(option: Option, depth: int) -> Shortcut:
    keys = option.part(0).exact
    exact = option.part(1).exact
    items = shortcut_for(option.part(1), depth + 1)

    def converter(convert: Convert) -> Convert:
        def run(value: Any) -> Any:
            if type(value) is not dict or not keys.issuperset(map(type, value)):
                raise TypeError
            if convert is _unchanged or exact.issuperset(map(type, value.values())):
                return value
            return {key: one if type(one) in exact else convert(one) for key, one in value.items()}

        return run

    return Shortcut(converter(items.dump), converter(items.load))


def _record(option: Option, depth: int) -> Shortcut:
    cls = option.cls
    record = record_of(cls, option.source, True)
    if not record.is_simple:
        return _NONE
    fields = [(name, hint.exact, *shortcut_for(hint, depth + 1)) for name, hint in record.hints.items()]
    count = len(fields)
    build = record.build
    has_slots = record.has_slots

    def dump(value: Any) -> Any:
        if type(value) is not cls:
            raise TypeError
        data = record.fields_of(value) if has_slots else value.__dict__.copy()
        for name, exact, convert, _ in fields:
            if type(data[name]) not in exact:
                data[name] = convert(data[name])
        return data if len(data) == count else _miss(value)

    def load(data: Any) -> Any:
        if type(data) is not dict or len(data) != count:
            raise TypeError
        for name, exact, _, convert in fields:
            if type(data[name]) not in exact:
                data[name] = convert(data[name])
        return build(data)

    return Shortcut(dump, load)
