"""Records a step's exception, and rebuilds it for later attempts."""

from __future__ import annotations

import contextlib
from typing import Any, Final

import pydantic

from trilogue.client.values.classes import attributes_of, set_attributes
from trilogue.client.values.codec import ValueCodec
from trilogue.client.values.exceptions import bare_instance, lineage_of, loaded_classes, text_of
from trilogue.client.values.value_format import BadValue

_PART_BYTES_MAX: Final = 4096
_PARTS_MAX: Final = 32
_RECORD_FIELDS: Final = 5
_values = ValueCodec()


def describe(error: BaseException) -> list[Any]:
    """Return ``[class and its bases, text, args, {attribute: value}, sub-exceptions]``, omitting unstorable values."""
    attributes = {name: _stored(one) for name, one in [*attributes_of(error).items()][:_PARTS_MAX] if one is not None}
    members = error.exceptions[:_PARTS_MAX] if isinstance(error, BaseExceptionGroup) else ()
    text = text_of(error, _PART_BYTES_MAX, type(error).__name__)
    if isinstance(error, BaseExceptionGroup):
        text = text_of(Exception(error.message), _PART_BYTES_MAX)  # `restore` adds the number of sub-exceptions again.
    return [
        lineage_of(error),
        text,
        _stored(error.args),
        {name: one for name, one in attributes.items() if one is not None and name != "__notes__"},
        [*map(describe, members)],
    ]


def restore(record: list[Any]) -> Exception:
    """Rebuild a recorded exception. If its class is not loaded or cannot be instantiated, use the nearest usable base class."""
    names, text, packed_args, attributes, members = record[:_RECORD_FIELDS]
    args: Any = (text, [*map(restore, members)]) if members else (text,)
    with contextlib.suppress(BadValue):
        args = args if packed_args is None else _values.load(packed_args)
    error = Exception(text)
    for cls in (*loaded_classes(names), Exception):
        with contextlib.suppress(TypeError):
            error = _build(cls, args, text)
            break
    for name, packed in attributes.items():
        with contextlib.suppress(BadValue, AttributeError, TypeError):
            set_attributes(error, {name: _values.load(packed)})
    return error


def _build(cls: type[Exception], args: tuple[Any, ...], text: str) -> Exception:
    if cls is pydantic.ValidationError:
        return pydantic.ValidationError.from_exception_data(text, [])
    return bare_instance(cls, args)


def _stored(value: Any) -> bytes | None:
    try:
        packed = _values.dump(value)
    except BadValue:
        return None
    return packed if len(packed) <= _PART_BYTES_MAX else None
