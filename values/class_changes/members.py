"""Finds the member of an enum that was stored.

A stored name (``names``) decides, whatever value its member has now. If the class lacks that name, and another member has the
value, the value is refused: that member may be the stored one under a new name, or a different one, and only an alias can tell.
"""

import contextlib
from enum import Enum, Flag
from typing import Any

from trilogue.values.class_changes.names import BITS, MEMBER, spellings_in
from trilogue.values.encoder import enum_data
from trilogue.values.value_format import BadValue, Mismatch


def member_of(cls: type[Enum], data: Any, detail: Any) -> Enum:
    """Return the member with this stored value and this detail. Raises `BadValue`."""
    details = detail if type(detail) is dict else {}
    if BITS not in details:
        return _member(cls, data, details.get(MEMBER))
    if not issubclass(cls, Flag):
        raise BadValue(f"the stored value combines several flags, but {cls.__qualname__} is no `Flag`: make it one again")
    bits = data & ~sum(details[BITS])
    for bit, names in details[BITS].items():
        bits |= _member(cls, bit, names).value
    return _member(cls, bits, None)


def _member(cls: type[Enum], data: Any, stored: Any) -> Enum:
    name, *aliases = spellings_in(stored)
    members = cls._member_map_
    if name in members:
        return members[name]
    found = _with_value(cls, data)
    if found is not None and (name is None or any(members.get(one) is found for one in aliases)):
        return found
    label = cls.__qualname__
    if found is not None and found.name in members:
        text = f"{label} has no member {name}, and its stored value {data!r} now belongs to {found.name}"
        raise BadValue(f"{text}: add {name} again, or make it an alias of the member that replaces it, as in `{name} = NEW`")
    with contextlib.suppress(Exception):  # `_missing_` may raise anything.
        return cls(data)
    lacking = f"with the value {data!r}" if name is None else f"{name}, and none with its value {data!r}"
    raise Mismatch(f"{label} has no member {lacking}: add it again, or return its replacement from `{label}._missing_`")


def _with_value(cls: type[Enum], data: Any) -> Enum | None:
    with contextlib.suppress(KeyError, TypeError):
        return cls._value2member_map_[data]
    return next((one for one in cls.__members__.values() if enum_data(one) == data), None)
