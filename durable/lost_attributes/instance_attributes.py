"""Reports the attributes that a state loses, by comparing it with its copy that was saved and loaded again. Rules:

1. A public attribute is reported if the copy lacks it, or if it was changed and the copy has another value. So one that an
   initializer derives from the fields is not reported, even if it is out of date until the next load.
2. A public attribute is also reported if two loads of the same bytes give it different values, as a clock or a random id does.
3. Any attribute is reported if each load creates a new resource for it, such as a client or a lock.
"""

from __future__ import annotations

import logging
import re
from collections import deque
from collections.abc import Callable, Collection, Iterator
from enum import Enum
from functools import partial
from itertools import islice
from pathlib import PurePath
from types import BuiltinFunctionType, FunctionType, MethodType, ModuleType
from typing import Any, Final, NamedTuple
from weakref import WeakKeyDictionary

from trilogue.durable.lost_attributes.assignments import changes_in
from trilogue.durable.lost_attributes.class_attributes import is_unstored, lost_text
from trilogue.values.class_changes.classes import attributes_of
from trilogue.values.class_changes.unknown_fields import Path, records_in
from trilogue.values.codec import ValueCodec
from trilogue.values.libraries.arrays import is_array
from trilogue.values.tables.kinds import kind_of
from trilogue.values.type_hints.hints import is_record
from trilogue.values.type_hints.models import record_of
from trilogue.values.value_format import PRIMITIVES, BadValue, Memory

RESOURCE_ARRAY_BYTES_MIN: Final = 1 << 20
"""An array of this size is costly to create at every load, so outside the fields it counts as a resource."""
_SEARCHED_ITEMS_MAX: Final = 16
_SEARCHED_DEPTH_MAX: Final = 3
_CHEAP: Final = (
    type,
    Enum,
    FunctionType,
    BuiltinFunctionType,
    MethodType,
    ModuleType,
    partial,
    re.Pattern,
    PurePath,
    logging.LoggerAdapter,
)
_values: Final = ValueCodec()
_is_stable: WeakKeyDictionary[type, dict[str, bool]] = WeakKeyDictionary()  # The results of rule 2, which costs a load.


class _Before(NamedTuple):
    instance: Any  # This reference keeps the instance's `id` from being reused.
    fingerprints: dict[str, Any]


class AttributeSnapshot:
    """The public attributes that the instances in a state had when it was loaded."""

    def __init__(self, state: Any = None) -> None:
        self._before = {
            id(one): _Before(one, {name: _fingerprint(value) for name, value in found.items() if not name.startswith("_")})
            for _, one in (() if state is None else records_in(state))
            if (found := _unstored(one))
        }

    def mistakes(self, state: Any, copy: Any, load_again: Callable[[], Any]) -> Iterator[str]:
        """Yield the warnings about a state. `copy` is the state after it was saved and loaded, and so is `load_again()`."""
        holders = [(path, one, found) for path, one in records_in(state) if (found := _unstored(one))]
        twins = dict(records_in(copy)) if holders else {}
        for path, one, attributes in holders:
            if type(twin := twins.get(path)) is not (cls := type(one)):
                continue
            restored = _unstored(twin)
            for name, value in attributes.items():
                if name in restored and (resource := _new_resource(value, restored[name])) is not None:
                    yield _resource_text(cls, name, resource)
                elif name.startswith("_"):
                    continue
                elif self._is_lost(one, name, value, restored):
                    yield lost_text(cls, name)
                elif name in restored and _varies(cls, name, value, restored[name], partial(_at, load_again, path)):
                    yield _varying_text(cls, name)

    def _is_lost(self, instance: Any, name: str, value: Any, restored: dict[str, Any]) -> bool:
        cls: type = type(instance)
        before = self._before.get(id(instance))
        is_unchanged = before is not None and name in before.fingerprints and before.fingerprints[name] == _fingerprint(value)
        if name not in restored:
            return not (is_unchanged and name in changes_in(cls).initialized and record_of(cls, cls, True).initializers)
        if is_unchanged or (before is None and name not in changes_in(cls).constant):
            return False  # In a new instance, the attribute may be derived from a field that was changed afterwards.
        ours, theirs = _fingerprint(value), _fingerprint(restored[name])
        return bool(ours != theirs and (type(ours) is bytes or type(theirs) is bytes))


def _unstored(instance: Any) -> dict[str, Any]:
    cls: type = type(instance)
    attributes = attributes_of(instance) | (getattr(instance, "__pydantic_private__", None) or {})
    fields = record_of(cls, cls, False).hints
    return {
        name: one
        for name, one in attributes.items()
        if name not in fields and not name.startswith("__") and is_unstored(cls, name)
    }


def _fingerprint(value: Any) -> bytes | int:
    """Return the value's bytes, or its identity if it cannot be stored."""
    if is_array(type(value)) and value.nbytes >= RESOURCE_ARRAY_BYTES_MIN:
        return id(value)
    if kind_of(type(value)):  # Encoding a table at each call would cost too much.
        return id(value)
    try:
        return _values.dump(value, Memory(sorts_sets=True))
    except BadValue:
        return id(value)


def _at(load: Callable[[], Any], path: Path) -> Any:
    return dict(records_in(load())).get(path)


def _varies(cls: type, name: str, value: Any, restored: Any, load_twin: Callable[[], Any]) -> bool:
    known = _is_stable.setdefault(cls, {})
    if name not in known:
        if type(first := _fingerprint(restored)) is not bytes or first == _fingerprint(value):
            return False
        known[name] = first == _fingerprint(getattr(load_twin(), name, None))
    return not known[name]


def _new_resource(value: Any, restored: Any) -> Any:
    """Return a resource in `restored` that has replaced one in `value`, or None."""
    old = {id(one) for one in _resources_in(value, 0)}
    return next((one for one in _resources_in(restored, 0) if id(one) not in old), None) if old else None


def _resources_in(value: Any, depth: int) -> Iterator[Any]:
    """Yield the objects that can be closed, and those that are not data: they are neither collections nor comparable."""
    cls: Any = type(value)
    if cls in PRIMITIVES or isinstance(value, _CHEAP) or depth > _SEARCHED_DEPTH_MAX:
        return
    if is_array(cls):
        yield from [value] * (value.nbytes >= RESOURCE_ARRAY_BYTES_MIN)
    elif any(callable(getattr(cls, one, None)) for one in ("close", "aclose", "__exit__", "__aexit__")):
        yield value
    elif is_record(cls) or isinstance(value, dict | list | tuple | set | frozenset | deque):
        parts: Any = attributes_of(value) if is_record(cls) else value
        for one in islice(parts.values() if isinstance(parts, dict) else parts, _SEARCHED_ITEMS_MAX):
            yield from _resources_in(one, depth + 1)
    elif not isinstance(value, Collection) and cls.__eq__ is object.__eq__:
        yield value


def _initializer(cls: type) -> str:
    return "model_post_init" if hasattr(cls, "model_fields") else "__post_init__"


def _resource_text(cls: type, name: str, resource: Any) -> str:
    return (
        f"{cls.__name__}.{name} gets a new {type(resource).__name__} at every call, because {_initializer(cls)} runs whenever "
        "the state is loaded: create it once with @app.resource, and get it with ctx.resource(…)"
    )


def _varying_text(cls: type, name: str) -> str:
    return (
        f"{cls.__name__}.{name} is not a field, so {_initializer(cls)} gives it another value at every call: "
        "declare it as a field with a default_factory"
    )
