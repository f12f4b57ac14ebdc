"""Compares supported values. `==` alone fails on an array or a table, and on everything that contains one."""

import contextlib
import dataclasses
from collections import OrderedDict, deque
from typing import Any

import pydantic

from trilogue.values.collections.references import DURABLE_CLASSES
from trilogue.values.libraries.arrays import are_equal_arrays, are_equal_objects, has_objects, is_array
from trilogue.values.tables.kinds import kind_of


def are_equal(one: Any, other: Any) -> bool:
    """Whether `one == other`, or they have the same class and equal fields or items. NaN counts as equal to itself."""
    if kind_of(type(one)) or kind_of(type(other)):
        from trilogue.values.tables.table_codec import are_equal_tables

        return are_equal_tables(one, other, are_equal)
    if is_array(type(one)) or is_array(type(other)):
        if type(one) is not type(other):
            return False
        holds_objects = has_objects(one) or has_objects(other)
        return are_equal_objects(one, other, are_equal) if holds_objects else are_equal_arrays(one, other)
    with contextlib.suppress(Exception):  # An array raises when it is used as a truth value.
        if one is other or one == other:
            return True
        if one != one and other != other and not hasattr(one, "__len__") and not fields_of(one):
            return True
    if type(one) is not type(other):
        return False
    if type(one) in DURABLE_CLASSES:
        return (pairs := one._pairs_with(other)) is not None and all(are_equal(*pair) for pair in pairs)
    if isinstance(one, list | tuple | deque):
        return len(one) == len(other) and all(map(are_equal, one, other))
    if isinstance(one, OrderedDict):
        return are_equal([*one.items()], [*other.items()])
    if isinstance(one, dict):
        return one.keys() == other.keys() and all(are_equal(item, other[key]) for key, item in one.items())
    return (fields := fields_of(one)) is not None and are_equal(fields, fields_of(other))


def fields_of(value: Any, *, every: bool = False) -> dict[str, Any] | None:
    """Return the fields that a model or a dataclass compares, or `every` field. Return None for other values."""
    if isinstance(value, pydantic.BaseModel):
        return {name: getattr(value, name, None) for name in type(value).model_fields} | (value.__pydantic_extra__ or {})
    if dataclasses.is_dataclass(value):
        return {one.name: getattr(value, one.name, None) for one in dataclasses.fields(value) if every or one.compare}
    return None
