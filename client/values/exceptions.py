"""Describes an exception for storage, and rebuilds it without running any user-defined constructor."""

from __future__ import annotations

import contextlib
from collections.abc import Iterable, Iterator, Mapping, Sequence
from functools import cache
from typing import TYPE_CHECKING, Any, Final

from trilogue.client.values.classes import attributes_of, class_named, name_of, set_attributes
from trilogue.client.values.value_format import BadValue

if TYPE_CHECKING:
    from trilogue.client.values.codec import ValueCodec

PART_BYTES_MAX: Final = 4_096
"""The limit on an exception's stored `args`, and on each of its attributes."""
PARTS_MAX: Final = 32
"""The limit on the number of an exception's stored arguments, attributes and sub-exceptions."""
_SHORTENED_CHARACTERS_MAX: Final = 512


def lineage_of(error: BaseException) -> list[str]:
    """Return the stored names of the exception's class and of its base classes, nearest first, without `Exception`."""
    return [name_of(cls) for cls in type(error).__mro__ if issubclass(cls, Exception) and cls is not Exception]


def text_of(error: object, characters_max: int, default: str = "") -> str:
    """Return the exception's text in a form that can be stored, or `default` if its `__str__` fails."""
    try:
        text = str(error)
    except Exception:
        return default
    return text[:characters_max].encode(errors="replace").decode()


def loaded_classes(lineage: Iterable[str]) -> Iterator[type[Exception]]:
    """Yield those exception classes of a lineage that this process has loaded."""
    for name in lineage:
        with contextlib.suppress(BadValue):
            if Exception in (cls := class_named(name)).__mro__:
                yield cls


def bare_instance(cls: type[Exception], args: tuple[Any, ...]) -> Exception:
    """Create an exception with these `args`. Raises `TypeError` if its built-in base class refuses them."""
    builtin: Any = next(one for one in cls.__mro__ if one.__module__ == "builtins")
    if issubclass(cls, BaseExceptionGroup):
        error: Exception = BaseExceptionGroup.__new__(cls, *args)
    else:
        error = builtin.__new__(cls)  # With arguments, OSError would choose a subclass and set its fields from them.
    BaseException.__init__(error, *args)
    return error


def args_of(error: BaseException) -> tuple[Any, ...]:
    """Return an exception's arguments, even if its class has given the name `args` to something else."""
    return tuple(vars(BaseException)["args"].__get__(error))


def packed_args(error: BaseException) -> bytes | None:
    """Encode an exception's `args`. An argument that is unstorable or too large is replaced by the start of its text.

    Returns None if that is not enough, and for an exception group, whose arguments are its sub-exceptions.
    """
    if isinstance(error, BaseExceptionGroup):
        return None
    args = args_of(error)
    return _packed(args) or _packed(tuple(one if _packed(one) else _shortened(one) for one in args[:PARTS_MAX]))


def unpacked_args(packed: bytes | None, text: str) -> tuple[Any, ...]:
    """Decode the result of `packed_args`. If there is none or it cannot be loaded, `text` is the only argument."""
    with contextlib.suppress(BadValue):
        if packed is not None:
            return tuple(any_codec().load(packed))
    return (text,)


def fields_of(error: BaseException) -> dict[str, Any]:
    """Return an exception's attributes, its slots, and the fields of its built-in base class, such as `errno`."""
    fields = attributes_of(error)
    for base in type(error).__mro__:
        if base.__module__ == "builtins":  # An unset field reads as None, but setting it to None changes the error's text.
            fields = {name: one for name, one in fields.items() if one is not None or name not in vars(base)}
    if isinstance(error, BlockingIOError) and hasattr(error, "characters_written"):
        fields["characters_written"] = error.characters_written
    if isinstance(error, UnicodeError) and "object" in fields and not _packed(fields["object"]):
        fields["object"] = _shortened(fields["object"])  # Without it, the error has no text.
    omitted = ["__notes__"]
    if isinstance(error, AttributeError):
        omitted.append("obj")  # It may be the whole state.
    if isinstance(error, BaseExceptionGroup):
        omitted += ["message", "exceptions"]
    return {name: one for name, one in fields.items() if name not in omitted}


def packed_fields(fields: Mapping[str, Any]) -> dict[str, bytes]:
    """Encode each field on its own. Those that are unstorable or too large are left out."""
    packed = ((name, _packed(one)) for name, one in [*fields.items()][:PARTS_MAX])
    return {name: one for name, one in packed if one is not None}


def restore_fields(error: BaseException, packed: Mapping[str, bytes]) -> None:
    """Set the fields from `packed_fields`. Those that cannot be loaded in this process are left out."""
    for name, one in packed.items():
        with contextlib.suppress(BadValue, AttributeError, TypeError):
            if name == "characters_written" and isinstance(error, BlockingIOError):
                error.characters_written = any_codec().load(one)
            else:
                set_attributes(error, {name: any_codec().load(one)})


def members_of(error: BaseException) -> Sequence[BaseException]:
    """Return the sub-exceptions that are stored with an exception group."""
    return error.exceptions[:PARTS_MAX] if isinstance(error, BaseExceptionGroup) else ()


@cache
def any_codec() -> ValueCodec:
    """Return the codec of an exception's arguments and attributes."""
    from trilogue.client.values.codec import ValueCodec  # This module imports pydantic, which is slow to load.

    return ValueCodec(Any, "error")


def _packed(value: Any) -> bytes | None:
    try:
        packed = any_codec().dump(value)
    except BadValue:
        return None
    return packed if len(packed) <= PART_BYTES_MAX else None


def _shortened(value: object) -> str | bytes:
    if isinstance(value, bytes):
        return value[:_SHORTENED_CHARACTERS_MAX]
    return text_of(value, _SHORTENED_CHARACTERS_MAX, type(value).__name__)
