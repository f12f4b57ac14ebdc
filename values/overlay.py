"""Keeps what a custom serializer's output lacks: which fields of its models are unset, and the dtypes of its arrays.

An *overlay* is None, or ``[unset fields or dtype, {field or position: overlay}]``. It is stored among the marks of the nearest
enclosing dataclass or model, under a key that names no field.
"""

from collections import deque
from collections.abc import Iterable
from typing import Any

from trilogue.values.class_changes.classes import set_attributes
from trilogue.values.libraries.arrays import are_equal_arrays, dtype_of, dtype_text, is_array, is_storable
from trilogue.values.type_hints.hints import is_record
from trilogue.values.type_hints.models import record_of
from trilogue.values.value_format import PRIMITIVES


def overlay_of(value: Any) -> Any:
    cls: type = type(value)
    if is_array(cls):
        return [dtype_text(value.dtype), {}] if is_storable(value.dtype) else None
    parts = {key: found for key, one in _parts(value) if type(one) not in PRIMITIVES and (found := overlay_of(one))}
    unset = record_of(cls, cls, False).unset_in(value) if is_record(cls) else []
    return [unset, parts] if unset or parts else None


def with_overlay(value: Any, overlay: Any) -> Any:
    """Apply an overlay to a deserialized value, and return the result. Parts that no longer fit the value are ignored."""
    own, parts = overlay
    if is_array(type(value)):
        if type(own) is not str or not is_storable(dtype := dtype_of(own)) or dtype.kind not in "biufc":
            return value
        return converted if value.dtype.kind in "biufc" and are_equal_arrays(converted := value.astype(dtype), value) else value
    if hasattr(value, "__pydantic_fields_set__") and type(own) is list:
        value.model_fields_set.difference_update(name for name in own if type(name) is str)
    for key, one in [*_parts(value)]:
        if key in parts and (restored := with_overlay(one, parts[key])) is not one:
            if is_record(type(value)):
                set_attributes(value, {key: restored})
            elif not isinstance(value, tuple):
                value[[*value][key] if isinstance(value, dict) else key] = restored
    return value


def _parts(value: Any) -> Iterable[tuple[Any, Any]]:
    cls: type = type(value)
    if is_record(cls):
        record = record_of(cls, cls, False)
        return ((name, one) for name, one in record.fields_of(value).items() if name in record.hints)
    if isinstance(value, dict):
        return enumerate(value.values())
    return enumerate(value) if isinstance(value, list | tuple | deque) else ()
