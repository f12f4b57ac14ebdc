"""Notices and undoes changes within a class attribute, without encoding it."""

from collections import deque
from collections.abc import Callable
from functools import lru_cache
from types import MemberDescriptorType
from typing import Any, Final

from trilogue.values.class_changes.classes import attributes_of, set_attributes
from trilogue.values.type_hints.hints import CLASSES_CACHED_MAX, is_record
from trilogue.values.value_format import PRIMITIVES

CONTAINERS: Final = (list, dict, set, deque, bytearray)
PARTS_MAX: Final = 256
ITEMS_MAX: Final = 4_096


class Snapshot:
    """Shallow copies of the containers and the records within a value, the outermost first.

    It has at most `PARTS_MAX` of them, with `ITEMS_MAX` items in all. Of a longer container, it has only the length.
    """

    __slots__ = ("_copies", "_lengths", "_records")

    def __init__(self, value: Any) -> None:
        self._copies: list[tuple[Any, Any]] = []
        self._lengths: list[tuple[Any, int]] = []
        self._records: list[tuple[Any, dict[str, Any]]] = []
        parts, items_left = [value], ITEMS_MAX
        for count, part in enumerate(parts):  # The list grows meanwhile.
            if count == PARTS_MAX:
                break
            inner = self._add(part, items_left)
            items_left -= len(inner)
            if len(parts) < PARTS_MAX and not PRIMITIVES.issuperset(map(type, inner)):
                parts += [one for one in inner if type(one) not in PRIMITIVES]

    def _add(self, part: Any, items_max: int) -> Any:
        """Copy one part, and return its items."""
        cls: Any = type(part)
        if issubclass(cls, CONTAINERS):
            if (length := len(part)) > items_max:
                self._lengths.append((part, length))
                return ()
            self._copies.append((part, copy := part.copy()))
            return copy.values() if isinstance(copy, dict) else copy
        if is_record(cls):
            self._records.append((part, attributes := attributes_of(part)))
            return [one for name, one in attributes.items() if not is_managed(cls, name)]
        return part[:items_max] if issubclass(cls, tuple) else ()

    def has_changed(self) -> bool:
        """Return whether the value differs from the snapshot. An equal replacement and a cached property do not count."""
        try:
            for part, copy in self._copies:
                if part != copy:
                    return True
            for part, before in self._records:
                if (now := attributes_of(part)) != before and _stored(part, now) != _stored(part, before):
                    return True
        except Exception:  # `==` runs only on items that were replaced, such as arrays.
            return True
        return any(len(part) != length for part, length in self._lengths)

    def restore(self) -> None:
        """Undo the changes to the parts that were copied."""
        for part, copy in self._copies:
            part.clear()
            refill: Callable[[Any], None] = part.update if isinstance(part, dict | set) else part.extend
            refill(copy)
        for part, attributes in self._records:
            set_attributes(part, attributes)


def _stored(record: Any, attributes: dict[str, Any]) -> dict[str, Any]:
    cls: Any = type(record)
    return {name: one for name, one in attributes.items() if not is_managed(cls, name)}


@lru_cache(16 * CLASSES_CACHED_MAX)
def is_managed(cls: type, name: str) -> bool:
    """Whether a descriptor other than a slot, such as a cached property, manages this attribute."""
    found = next((vars(base)[name] for base in cls.__mro__ if name in vars(base)), None)
    return hasattr(type(found), "__get__") and not isinstance(found, MemberDescriptorType)
