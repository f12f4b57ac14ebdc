"""Records a step's exception, and rebuilds it for later attempts without running any user-defined constructor."""

from __future__ import annotations

import contextlib
from typing import Any, Final

import pydantic

from trilogue.client.values.classes import attributes_of, class_named, name_of, set_attributes
from trilogue.client.values.codec import ValueCodec
from trilogue.client.values.value_format import BadValue

_PART_BYTES_MAX: Final = 4096
_PARTS_MAX: Final = 32
_values = ValueCodec()


def describe(error: BaseException) -> list[Any]:
    """Return ``[class and its bases, text, args, {attribute: value}, sub-exceptions]``, omitting unstorable values."""
    attributes = {name: _stored(one) for name, one in [*attributes_of(error).items()][:_PARTS_MAX] if one is not None}
    members = error.exceptions[:_PARTS_MAX] if isinstance(error, BaseExceptionGroup) else ()
    text = type(error).__name__
    with contextlib.suppress(Exception):
        text = (error.message if isinstance(error, BaseExceptionGroup) else str(error))[:_PART_BYTES_MAX]
    return [
        [name_of(cls) for cls in type(error).__mro__ if issubclass(cls, Exception)],
        text.encode(errors="replace").decode(),
        _stored(error.args),
        {name: one for name, one in attributes.items() if one is not None and name != "__notes__"},
        [*map(describe, members)],
    ]


def restore(record: list[Any]) -> Exception:
    """Rebuild a recorded exception. If its class is not loaded or cannot be instantiated, use the nearest usable base class."""
    names, text, packed_args, attributes, members = record[:5]
    args: Any = (text, [*map(restore, members)]) if members else (text,)
    with contextlib.suppress(BadValue):
        args = args if packed_args is None else _values.load(packed_args)
    error = Exception(text)
    for name in names:
        with contextlib.suppress(BadValue, TypeError):
            error = _build(class_named(name), args, text)
            break
    for name, packed in attributes.items():
        with contextlib.suppress(BadValue, AttributeError, TypeError):
            set_attributes(error, {name: _values.load(packed)})
    return error


def _build(cls: type, args: tuple[Any, ...], text: str) -> Exception:
    if cls is pydantic.ValidationError:
        return pydantic.ValidationError.from_exception_data(text, [])
    if not issubclass(cls, Exception):
        raise TypeError
    base: Any = next(one for one in cls.__mro__ if one.__module__ == "builtins")
    error: Exception = base.__new__(cls, *args)
    BaseException.__init__(error, *args)
    return error


def _stored(value: Any) -> bytes | None:
    try:
        packed = _values.dump(value)
    except BadValue:
        return None
    return packed if len(packed) <= _PART_BYTES_MAX else None
