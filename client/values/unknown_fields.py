"""Preserves unknown fields when a handler replaces an instance with a copy.

An *unknown field* is a field in the stored data that the class no longer defines.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator
from typing import Any, Final

from trilogue.client.values.encoder import record_for
from trilogue.client.values.hints import UNDECLARED, is_record
from trilogue.client.values.value_format import PRIMITIVES, Memory

Path = tuple[Any, ...]
_ITEM: Final = object()


def _fields_of(value: Any) -> dict[str, Any]:
    record = record_for(type(value), UNDECLARED)
    return {name: one for name, one in record.fields_of(value).items() if name in record.hints}


def records_in(value: Any, path: Path = ()) -> Iterator[tuple[Path, Any]]:
    """Yield each dataclass instance and model in the value, with its path from the root."""
    parts: Any = ()
    if is_record(type(value)):
        yield path, value
        parts = _fields_of(value).items()
    elif isinstance(value, dict):
        parts = value.items()
    elif isinstance(value, list | tuple | deque):
        parts = (((_ITEM, index), one) for index, one in enumerate(value))
    for key, one in parts:
        if type(one) not in PRIMITIVES:
            yield from records_in(one, (*path, key))


def owners_in(state: Any, memory: Memory) -> dict[Path, Any]:
    """Return the instances that have unknown fields, keyed by their path in the state."""
    return {path: one for path, one in records_in(state) if id(one) in memory.unknown}


def pass_on_unknown_fields(owners: dict[Path, Any], state: Any, memory: Memory) -> None:
    """Move the unknown fields of each replaced instance to its replacement, such as the result of `dataclasses.replace`.

    An instance counts as the replacement if it has the same class and the same path in the state. In a sequence, items may have
    shifted, so at least half of the old and new field values must also be equal.
    """
    current = dict(records_in(state))
    present = {id(one) for one in current.values()}
    for path, old in owners.items():
        new = current.get(path)
        if id(old) in present or new is None or id(new) in memory.unknown or (path and type(new) is not type(old)):
            continue
        if path and type(path[-1]) is tuple and path[-1][:1] == (_ITEM,):
            before, after = _fields_of(old), _fields_of(new)
            if 2 * sum(after.get(name) == one for name, one in before.items()) < len(before):
                continue
        _, unknown = memory.unknown[id(old)]
        memory.unknown[id(new)] = new, unknown
