"""The *names* in a mark, which say what a stored number or position has meant. Pure.

An enum's member is stored as its value, and a named tuple as a list. An edit of the class can give either another meaning. So
the detail of their mark has one of these keys:

    MEMBER   the member's name, or a list of its name and its aliases. A member whose value is text has none
    BITS     {bit: name or names} for a combination of flags
    FIELDS   the fields of a named tuple
    HELD     a list of `Held`, for data that has no marks of its own, such as a custom serializer's output (``held_names``)

The keys `STAND_IN` (``stand_ins``) and `PLACES` (``values.value_format``) are no names, but are removed with the names.
"""

import contextlib
from collections.abc import Callable
from enum import Enum, Flag
from functools import lru_cache
from typing import Any, Final

from trilogue.values import value_format

MEMBER: Final = "m"
BITS: Final = "b"
FIELDS: Final = "f"
HELD: Final = "h"
STAND_IN: Final = "made"
HELD_KEY: Final = -2
"""The key of the mark with `HELD`, among the marks of a class's fields or of a table."""
MEMBERS_CACHED_MAX: Final = 16_384
_KEYS: Final = (MEMBER, BITS, FIELDS, HELD)
_REMOVED_KEYS: Final = frozenset((*_KEYS, STAND_IN, value_format.PLACES))
_PACKED_KEYS: Final = [*map(value_format.pack_exact, _REMOVED_KEYS)]

type Names = dict[str, Any]
type Change = Callable[[Any, value_format.Mark, Names, str], tuple[Any, value_format.Mark]]
"""Gets a part's data, its mark without its names, those names, and the fields that lead to it. Returns its data and mark."""


def is_named_tuple(cls: type) -> bool:
    return type(getattr(cls, "_fields", None)) is tuple and issubclass(cls, tuple)


def names_of(member: Enum) -> Names | None:
    """Return what is stored beside a member's value. The caller must not change it."""
    value: Any = member._value_
    cls: Any = type(member)
    return None if isinstance(value, str) else _names_of(cls, member._name_, value if isinstance(member, Flag) else 0)


@lru_cache(MEMBERS_CACHED_MAX)
def _names_of(cls: Any, name: str | None, bits: int) -> Names | None:
    members = cls.__members__
    if bits.bit_count() > 1:
        flags = [one for one in members.values() if one._value_ > 0 and one._value_.bit_count() == 1 and one._value_ & bits]
        if name not in members or sum({one._value_ for one in flags}) == bits:
            return {BITS: {one._value_: _spellings(cls, one._name_) for one in flags}} if flags else None
    is_empty = issubclass(cls, Flag) and not bits
    return {MEMBER: _spellings(cls, name)} if name in members and not is_empty else None


def _spellings(cls: Any, name: Any) -> Any:
    aliases = [other for other, one in cls.__members__.items() if one._name_ == name and other != name]
    return [name, *aliases] if aliases else name


def spellings_in(stored: Any) -> list[str]:
    return stored if type(stored) is list else [stored]


def may_have_names(mark: value_format.Mark) -> bool:
    """Return False if the mark has no names at any depth. This is much faster than walking it."""
    if mark is None:
        return False
    packed = value_format.pack_exact(mark)
    return any(key in packed for key in _PACKED_KEYS)


def needs_stand_in(mark: value_format.Mark) -> bool:
    """Return False if no part of the value may need a stand-in for its class."""
    return value_format.pack_exact(STAND_IN) in value_format.pack_exact(mark)


def without_names(packed: bytes) -> bytes:
    """Return a serialized value without its names. Digests of this are stored. Any other bytes stay as they are."""
    if packed[:1] in value_format.MARKED_STARTS:
        with contextlib.suppress(Exception):  # A caller can store any bytes.
            data, mark = value_format.split(packed)
            if may_have_names(mark):
                return value_format.join(data, bare_mark(data, mark), sealed=packed[:1] == value_format.SEALED)
    return packed


def bare_mark(data: Any, mark: value_format.Mark) -> value_format.Mark:
    _, bare = with_named_parts(data, mark, lambda part, rest, names, path: (part, rest))
    return bare


def with_named_parts(data: Any, mark: value_format.Mark, change: Change) -> tuple[Any, value_format.Mark]:
    """Return a stored value in which `change` has replaced each part that has names, the innermost first."""
    return _changed(data, mark, change, "") if may_have_names(mark) else (data, mark)


def _changed(data: Any, mark: value_format.Mark, change: Change, path: str) -> tuple[Any, value_format.Mark]:
    if mark is None:
        return data, None
    tag, detail, marks = mark
    if tag in (value_format.DECLARED, value_format.INPUT, value_format.VALIDATED):
        data, inner = _changed(data, detail[1] if tag == value_format.DECLARED else detail, change, path)
        return data, [tag, [detail[0], inner] if tag == value_format.DECLARED else inner, marks]
    details = detail if type(detail) is dict else {}
    if "attributes" in details:
        attributes, attribute_marks = details["attributes"]
        attributes, attribute_marks = _changed_table(attributes, attribute_marks, change, path)
        detail = details = {**details, "attributes": [attributes, attribute_marks or {}]}
    if type(marks) is list:
        keys, items = data if "pairs" in details else ([*data], [*data.values()])
        keys, key_marks = _changed_table(keys, marks[0], change, path)
        items, item_marks = _changed_table(items, marks[1], change, path)
        data = [keys, items] if "pairs" in details else dict(zip(keys, items, strict=True))
        marks = [key_marks, item_marks] if key_marks or item_marks else None
    elif is_root_model(data, marks):
        fields, marks = _changed_table({"root": data}, marks, change, path)
        data, marks = fields["root"], marks or {}
    elif marks:
        data, marks = _changed_table(data, marks, change, path)
    names = {key: details[key] for key in _KEYS if key in details}
    if not _REMOVED_KEYS.isdisjoint(details):
        detail = {key: one for key, one in details.items() if key not in _REMOVED_KEYS} or None
    rest = None if tag is None and detail is None and not marks else [tag, detail, marks]
    return change(data, rest, names, path) if names else (data, rest)


def _changed_table(data: Any, marks: Any, change: Change, path: str) -> tuple[Any, Any]:
    data, kept = data.copy() if type(data) in (list, dict) else data, {}
    for key, mark in (marks or {}).items():
        if type(key) is int and key < 0:  # Such a mark has no data.
            _, mark = _changed(None, mark, change, path)
        else:
            data[key], mark = _changed(data[key], mark, change, field_path(path, key))
        if mark is not None:
            kept[key] = mark
    return data, kept or None


def field_path(path: str, key: object) -> str:
    """Extend a path by a field. Positions do not count, and neither does the field of a `RootModel`."""
    return f"{path}.{key}" if type(key) is str and key != "root" else path


def is_root_model(data: Any, marks: Any) -> bool:
    """Whether these are the marks of a `RootModel`, whose data is that of its only field."""
    return type(marks) is dict and "root" in marks and not (type(data) is dict and "root" in data)
