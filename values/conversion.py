"""Converts values with pydantic, and controls which of the user's validators that runs.

pydantic runs a model's "after" and "wrap" validators even on an instance of the model. The adapters here pass instances of
dataclasses and models through untouched, because their validators ran when they were created.
"""

import types
import typing
from collections import abc
from collections.abc import Callable
from contextlib import suppress
from datetime import datetime, timedelta
from functools import lru_cache, partial
from typing import Annotated, Any, Literal, TypeVar, get_args, get_origin

import pydantic
from pydantic_core import core_schema

from trilogue.values.libraries.arrays import as_array, is_array, is_numpy
from trilogue.values.libraries.pandas_scalars import is_pandas_scalar, scalar_from_text
from trilogue.values.tables.kinds import annotated_table
from trilogue.values.type_hints import annotations, hints
from trilogue.values.type_hints.hints import VALIDATORS, Hint, Option
from trilogue.values.value_format import UNEXPECTED_FIELD, Mismatch


def validated(data: Any, hint: Hint) -> Any:
    """Convert the data with all validators of the hint and of its classes, or raise `Mismatch`."""
    return _checked(hint.validate, data)


def validated_argument(value: Any, hint: Hint) -> Any:
    """Apply the validators that are written in the hint itself, or raise `Mismatch`."""
    return _checked(partial(_validate, hint, True), value)


def converted(value: Any, hint: Hint) -> Any:
    """Convert the value to the hint's type, or raise `Mismatch`. Only validators that read a custom serializer's output run."""
    for option in hint.options:
        if is_numpy(option.cls) and is_array(option.cls) == (isinstance(value, list | tuple) or is_array(type(value))):
            return as_numpy(value, option)
        if is_pandas_scalar(option.cls):
            with suppress(ValueError, TypeError, AttributeError):
                if isinstance(value, datetime | timedelta):
                    return option.cls(value)
                if is_numpy(type(value)) and value.dtype.kind in "mM" and option.cls(value).asm8 == value:
                    return option.cls(value)
                if type(value) is str:
                    return scalar_from_text(option.cls, value)
    return _checked(partial(_validate, hint, False), value)


def as_numpy(value: Any, option: Option, *, may_round: bool = False) -> Any:
    """Return the value as the array or the numpy scalar that `option` declares, or raise `Mismatch`."""
    if is_array(option.cls):
        items = option.part(0)
        return as_array(value, () if items.is_open else [*items.by_class], may_round=may_round)
    return as_array(value, [option.cls], may_round=may_round)[()]


def mismatch_of(error: pydantic.ValidationError) -> Mismatch:
    first = error.errors()[0]
    path, text = first["loc"], first["msg"]
    is_unexpected_field = first["type"] in ("extra_forbidden", "unexpected_keyword_argument") and bool(path)
    if is_unexpected_field:
        path, text = path[:-1], f"{UNEXPECTED_FIELD} {path[-1]!r:.100}"
    mismatch = Mismatch(text)
    mismatch.is_unexpected_field = is_unexpected_field
    return mismatch.within("".join(f".{part}" for part in path))


def _checked(validate: Callable[[Any], Any], value: Any) -> Any:
    try:
        return validate(value)
    except pydantic.ValidationError as error:
        raise mismatch_of(error) from None
    except pydantic.PydanticUserError as error:
        raise Mismatch(str(error).splitlines()[0]) from None


def _validate(hint: Hint, has_validators: bool, value: Any) -> Any:
    strict = None if has_validators else False
    return _adapter(hint, has_validators).validate_python(value, strict=strict, by_alias=False, by_name=True)


@lru_cache(hints.CLASSES_CACHED_MAX)
def _adapter(hint: Hint, has_validators: bool) -> pydantic.TypeAdapter[Any]:
    return hints.lenient_adapter(_rewritten(hint.source, hint.variables, has_validators, 0))


def _rewritten(source: Any, variables: annotations.Variables, has_validators: bool, depth: int) -> Any:
    """Return a type hint in which classes with fields have a `_Class` schema. It lacks validators unless `has_validators`."""
    origin, arguments = get_origin(source), get_args(source)
    cls: Any = origin or source
    again = partial(_rewritten, variables=variables, has_validators=has_validators, depth=depth)
    if isinstance(source, TypeVar):
        return again(annotations.value_of(source, variables), variables={})
    if origin is Annotated:
        metadata = [one for one in hints.metadata_in(arguments[1:]) if not isinstance(one, pydantic.Discriminator)]
        if not (has_validators or any(map(hints.is_custom_metadata, metadata))):
            metadata = [one for one in metadata if not isinstance(one, VALIDATORS)]
        return Annotated[again(arguments[0]), *metadata] if metadata else again(arguments[0])
    if isinstance(source, typing.NewType) or getattr(origin, "_name", None) in hints.WRAPPERS:
        return again(arguments[0] if arguments else source.__supertype__)
    if annotations.is_alias(cls):
        values = annotations.variables_of(annotations.specialized(source, variables))
        return again(cls.__value__, variables=values, depth=depth + 1) if depth < hints.ALIAS_DEPTH_MAX else Any
    if origin is typing.Union:
        union: Any = typing.Union
        return union[tuple(map(again, arguments))]
    if isinstance(source, str | typing.ForwardRef):  # Only the module of a recursive alias can resolve it.
        return Any
    if origin is Literal or not isinstance(cls, type):
        return source
    if typing.is_protocol(cls) and cls.__module__ != abc.__name__:
        return Any
    if hints.is_record(cls) or hints.members_of(source) or typing.is_typeddict(cls):
        return Annotated[source, _Class(source, has_validators)]
    if cls in (abc.Iterable, abc.Collection):  # pydantic validates the first lazily, and has no schema for the second.
        return types.GenericAlias(list, again(arguments[0]) if arguments else Any)
    if (table := annotated_table(cls)) is not None:
        return source if has_validators and hints.has_table_schema(source) else table
    if cls is tuple and any(map(annotations.unpacked, arguments)):
        items, repeated = annotations.tuple_items(arguments, variables)
        return hints.tuple_of([*map(again, items)], repeated)
    if not (origin and arguments) or is_numpy(cls):
        return source
    return origin[tuple(map(again, arguments)) if len(arguments) > 1 else again(arguments[0])]


class _Class:
    """The pydantic schema of a dataclass, a model, a TypedDict or a NamedTuple. The last two keep their unknown items."""

    def __init__(self, source: Any, has_validators: bool) -> None:
        self._cls = get_origin(source) or source
        self._whole = Hint(source)
        self._has_validators = has_validators

    def __get_pydantic_core_schema__(self, source: Any, handler: Any) -> Any:
        return core_schema.no_info_plain_validator_function(self._validate)

    def _validate(self, value: Any) -> Any:
        cls = self._cls
        if hints.is_record(cls):
            if isinstance(value, cls):
                return value
        elif issubclass(cls, dict):
            if isinstance(value, dict):
                return {key: self._member(key, one) for key, one in value.items()}
        elif isinstance(value, list | tuple) and len(value) == len(cls._fields):
            return cls._make(map(self._member, cls._fields, value))
        if self._has_validators and not hints.is_record(type(value)):  # A "before" validator has returned the class's input.
            return self._whole.validate(value)
        raise ValueError(f"a {cls.__qualname__} is expected")

    def _member(self, name: str, value: Any) -> Any:
        hint = hints.members_of(self._whole.source).get(name)
        return value if hint is None else _validate(hint, self._has_validators, value)
