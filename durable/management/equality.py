"""Compares loaded values by their contents.

`==` does not suffice: a class may lack it or leave fields out of it, NaN differs from itself, and True equals 1.
"""

from collections import deque
from collections.abc import Iterable, Mapping
from itertools import repeat
from typing import Any

from trilogue.values.collections.durable_list import DurableList
from trilogue.values.comparing.equality import fields_of
from trilogue.values.libraries.arrays import are_equal_objects, has_objects, is_array
from trilogue.values.tables.kinds import kind_of
from trilogue.values.type_hints.hints import is_record


def are_equal(old: Any, new: Any, stored: Any = None) -> bool:
    """Return whether two values have equal contents.

    `stored` may be the plain data from which `old` was loaded. Fields that were added to a class since then are ignored.
    """
    if old is new:  # pandas' NA has no truth value.
        return True
    if kind_of(type(old)) or kind_of(type(new)):
        from trilogue.values.tables.table_codec import are_equal_tables

        return are_equal_tables(old, new, are_equal)
    if is_array(type(old)) and is_array(type(new)) and has_objects(old):
        return are_equal_objects(old, new, are_equal)
    if is_record(type(old)) or is_record(type(new)):
        return type(old) is type(new) and not different_fields(old, new, stored)
    if isinstance(old, Mapping) and isinstance(new, Mapping):
        items = _stored_items([*stored.values()] if type(stored) is dict else None, len(old))
        return old.keys() == new.keys() and all(map(are_equal, old.values(), map(new.get, old), items))
    if isinstance(old, list | tuple | deque | DurableList) and isinstance(new, list | tuple | deque | DurableList):
        return len(old) == len(new) and all(map(are_equal, old, new, _stored_items(stored, len(old))))
    if isinstance(old, bool) != isinstance(new, bool) or getattr(old, "shape", ()) != getattr(new, "shape", ()):
        return False
    try:
        equal = (old == new) | ((old != old) & (new != new))  # For arrays, this compares each item.
        return bool(equal.all() if hasattr(equal, "all") else equal)
    except Exception:  # The user's `__eq__` may raise anything.
        return False


def different_fields(old: Any, new: Any, stored: Any = None) -> list[str]:
    """Return the names of the fields in which two instances of a dataclass or a model differ. See `are_equal`."""
    old_fields = fields_of(old, every=True) or {}
    new_fields = fields_of(new, every=True) or {}
    names = [*(old_fields | new_fields)]
    if type(stored) is dict and stored.keys() <= {*names}:  # Otherwise a field that seems new may have been renamed.
        names = [*stored]
    else:
        stored = {}
    return [name for name in names if not are_equal(old_fields.get(name), new_fields.get(name), stored.get(name))]


def _stored_items(stored: Any, count: int) -> Iterable[Any]:
    return stored if type(stored) is list and len(stored) == count else repeat(None)
