"""Preserves unknown fields when a handler replaces an instance with a copy.

An *unknown field* is a field in the stored data that the class no longer defines.
"""

from collections import deque
from collections.abc import Iterator
from typing import Any, Final

from trilogue.values.collections.references import DURABLE_CLASSES
from trilogue.values.comparing.equality import are_equal
from trilogue.values.encoder import record_for
from trilogue.values.type_hints.hints import UNDECLARED, is_record
from trilogue.values.value_format import PRIMITIVES, Memory

type Path = tuple[Any, ...]
_ITEM: Final = object()


def _fields_of(value: Any) -> dict[str, Any]:
    record = record_for(type(value), UNDECLARED)
    return {name: one for name, one in record.fields_of(value).items() if name in record.hints}


def records_in(value: Any, *, enters_sets: bool = False) -> Iterator[tuple[Path, Any]]:
    """Yield each dataclass instance and model outside the value's durable collections, with its path from the root."""
    return ((path, one) for path, one in _parts_of(value, (), enters_sets) if is_record(type(one)))


def _parts_of(value: Any, path: Path = (), enters_sets: bool = False) -> Iterator[tuple[Path, Any]]:
    """Yield the value and all its parts that are not primitive, with their paths. Durable collections are not entered."""
    yield path, value
    parts: Any = ()
    if is_record(type(value)):
        parts = _fields_of(value).items()
    elif isinstance(value, dict):
        parts = value.items()
    elif isinstance(value, list | tuple | deque):
        parts = (((_ITEM, index), one) for index, one in enumerate(value))
    elif enters_sets and isinstance(value, set | frozenset):
        parts = ((one, one) for one in value)
    for key, one in parts:
        if type(one) not in PRIMITIVES:
            yield from _parts_of(one, (*path, key), enters_sets)


def _in_use(value: Any) -> Iterator[Any]:
    for _, one in _parts_of(value):
        yield one
        if type(one) in DURABLE_CLASSES:
            yield from _in_use(one._decoded())


def owners_in(state: Any, memory: Memory) -> dict[Path, Any]:
    """Return the instances that have unknown fields, and the durable collections, whose items may have some, by path."""
    return {path: one for path, one in _parts_of(state) if id(one) in memory.unknown or type(one) in DURABLE_CLASSES}


def pass_on_unknown_fields(owners: dict[Path, Any], state: Any, memory: Memory) -> None:
    """Move the unknown fields of each replaced instance to its replacement, such as the result of `dataclasses.replace`.

    An instance counts as the replacement if it has the same class and the same path in the state. In a sequence, items may have
    shifted, so at least half of the old and new field values must also be equal.
    """
    present = {id(one): one for one in _in_use(state)}
    inheritance = _Inheritance(present, memory)
    for one in present.values():
        if type(one) in DURABLE_CLASSES:
            inheritance.pass_on_items(one, one)
    inheritance.pass_on(owners, state, ())


class _Inheritance:
    """Finds the replacements in one state. An instance that is still somewhere in that state has moved, and has none."""

    def __init__(self, present: dict[int, Any], memory: Memory) -> None:
        self._unknown = memory.unknown
        self._present = present

    def pass_on(self, owners: dict[Path, Any], value: Any, outer: Path) -> None:
        """`value` has the place of the value that had these `owners`. `outer` is the end of that place's path."""
        current = dict(_parts_of(value))
        for path, old in owners.items():
            if id(old) in self._present:
                continue
            new = current.get(path)
            if type(old) in DURABLE_CLASSES:
                self.pass_on_items(old, new)
            elif id(new) not in self._unknown and _replaces(new, old, outer + path):
                _, fields = self._unknown[id(old)]
                self._unknown[id(new)] = new, fields

    def pass_on_items(self, old: Any, new: Any) -> None:
        """`new` has the place of the durable collection `old`, or is that collection."""
        is_list = old._plain is list
        if type(new) is type(old):
            item_at = new._successor
        elif isinstance(new, old._plain):
            item_at = dict(enumerate(new) if is_list else new).get
        else:
            return
        for place, owners in old._owners.items():
            self.pass_on(owners, item_at(place), ((_ITEM, place) if is_list else place,))


def _replaces(new: Any, old: Any, path: Path) -> bool:
    if new is None or (path and type(new) is not type(old)):
        return False
    if path and type(path[-1]) is tuple and path[-1][:1] == (_ITEM,):
        before, after = _fields_of(old), _fields_of(new)
        return 2 * sum(are_equal(after.get(name), one) for name, one in before.items()) >= len(before)
    return True
