"""Finds the clients, locks and models that an initializer creates at each load of a state. That loses nothing, but is slow."""

import logging
import re
from collections import deque
from collections.abc import Collection, Iterator
from enum import Enum
from functools import partial
from itertools import islice
from pathlib import PurePath
from types import BuiltinFunctionType, FunctionType, MethodType, ModuleType
from typing import Any, Final

from trilogue.values.class_changes.classes import attributes_of
from trilogue.values.class_changes.unknown_fields import records_in
from trilogue.values.libraries.arrays import is_array
from trilogue.values.type_hints.hints import is_record
from trilogue.values.type_hints.models import record_of
from trilogue.values.value_format import PRIMITIVES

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


def costly_attributes(state: Any, copy: Any) -> Iterator[str]:
    """Yield a warning for each attribute that has another resource in `copy`, the state after it was saved and loaded."""
    twins = dict(records_in(copy))
    for path, one in records_in(state):
        cls: Any = type(one)
        record = record_of(cls, cls, False)
        if type(twin := twins.get(path)) is cls:
            ours, theirs = record.others_of(one), record.others_of(twin)
            for name in sorted(ours.keys() & theirs.keys()):
                if not name.startswith("__") and (resource := _new_resource(ours[name], theirs[name])) is not None:
                    yield _resource_text(cls, name, resource)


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
