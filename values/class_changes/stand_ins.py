"""Makes a *stand-in* for a class that no import can provide, such as that of the rows from pandas' `itertuples`.

- A named tuple or a dataclass can have a stand-in if a function has made its class, and the class has no methods of its own.
  The detail of its mark then has the key `STAND_IN`.
- A loaded class is preferred. But `namedtuple` is often called with one name and varying fields. Such a class counts only if it
  has the stored fields.
- The rows of `ROW_MODULES` may be stored without fields. Their stand-ins have the fields `_0`, `_1` and so on.
"""

import contextlib
import dataclasses
import inspect
from collections import namedtuple
from functools import lru_cache
from typing import Any, Final, NamedTuple

from trilogue.values.class_changes.classes import class_named, known_class, unlisted
from trilogue.values.class_changes.names import FIELDS, STAND_IN, is_named_tuple
from trilogue.values.type_hints.annotations import is_importable, written_hints
from trilogue.values.value_format import BadValue

ROW_MODULES: Final = frozenset({"pandas.core.frame", "psycopg.rows", "django.db.models.utils"})
"""These modules make a named tuple for each table or query."""
STAND_INS_CACHED_MAX: Final = 1_024
STAND_IN_FIELDS_MAX: Final = 16_384
_OPTIONS: Final = ("frozen", "order", "unsafe_hash", "kw_only")
_GENERATED: Final = frozenset(
    {
        *dir(namedtuple("Sample", ())),
        *dir(dataclasses.make_dataclass("Sample", (), frozen=True, slots=True)),
        *("__annotate__", "__annotate_func__", "__class_getitem__"),
    }
)


class ClassShape(NamedTuple):
    """What a stand-in is made from. `options` are those of a dataclass, and None for a named tuple."""

    name: str
    fields: tuple[str, ...]
    options: tuple[str, ...] | None


_made: dict[ClassShape, type] = {}  # No `BoundedCache`: threads share it without a lock, and must get the same class.


def stand_in_detail(cls: type) -> dict[str, Any]:
    return {} if is_importable(cls) or (options := _options_of(cls)) is None else {STAND_IN: [*options]}


def shape_of(name: str, data: Any, detail: Any) -> ClassShape | None:
    if type(detail) is dict and STAND_IN in detail:
        if FIELDS in detail:
            return ClassShape(name, tuple(detail[FIELDS]), None)
        return ClassShape(name, tuple(data), tuple(detail[STAND_IN]))
    if type(data) is list and name.partition(":")[0] in ROW_MODULES:
        fields = (detail or {}).get(FIELDS) or (f"_{at}" for at in range(len(data)))
        return ClassShape(name, tuple(fields), None)
    return None


def class_for(shape: ClassShape, remembered: type | None) -> type:
    """Return a loaded class that fits the shape, or else a stand-in.

    `remembered` is the class that the decoder has already used for this name in the value that it is decoding, if any.
    """
    found = remembered or known_class(shape.name)
    if found is None and shape not in _made and not _is_row(shape):
        with contextlib.suppress(BadValue):
            found = class_named(shape.name, lambda cls: _fits(cls, shape))
    if found is not None and _fits(found, shape):
        return found
    if (made := _made.get(shape)) is None:
        if len(_made) >= STAND_INS_CACHED_MAX:
            _made.clear()
        made = _made.setdefault(shape, unlisted(_make(shape)))
    return made


def _is_row(shape: ClassShape) -> bool:
    return shape.name.partition(":")[0] in ROW_MODULES


def _fits(cls: Any, shape: ClassShape) -> bool:
    """Return whether a loaded class counts. Any other of the right kind may have been edited, which the decoder handles."""
    if shape.options is not None:
        return dataclasses.is_dataclass(cls)
    return is_named_tuple(cls) and (cls._fields == shape.fields or not (_is_row(shape) or _is_bare(cls)))


def _is_bare(cls: Any) -> bool:
    return cls.__bases__ == (tuple,) and not (written_hints(cls) or getattr(cls, "_field_defaults", None))


@lru_cache(STAND_INS_CACHED_MAX)
def _options_of(cls: Any) -> tuple[str, ...] | None:
    is_local = "<locals>" in cls.__qualname__
    if is_named_tuple(cls):
        fields, options = cls._fields, tuple[str, ...]()
        is_made = is_local or cls.__module__ != "__main__" or _is_bare(cls)  # Ray sends a script's own classes by value.
    elif cls.__bases__ == (object,) and dataclasses.is_dataclass(cls) and not hasattr(cls, "__pydantic_fields__"):
        fields, given = tuple(one.name for one in dataclasses.fields(cls)), vars(cls)["__dataclass_params__"]
        options = tuple(name for name in _OPTIONS if getattr(given, name, False))
        is_made = given.eq and (is_local or cls.__module__ != "__main__")
    else:
        return None
    own = {*dir(cls)} - _GENERATED - {*fields}
    has_methods = any(not name.startswith("__") or inspect.isroutine(getattr(cls, name, None)) for name in own)
    return options if is_made and not has_methods and len(fields) <= STAND_IN_FIELDS_MAX else None


def _make(shape: ClassShape) -> type:
    module, _, qualname = shape.name.partition(":")
    name = qualname.rpartition(".")[2]
    if len(shape.fields) > STAND_IN_FIELDS_MAX:
        raise BadValue(f"the stored {name:.100} has more than {STAND_IN_FIELDS_MAX:,} fields")
    cls: type
    if shape.options is None:
        make: Any = namedtuple
        cls = make(name, shape.fields, rename=True)
    else:
        options: dict[str, Any] = {one: True for one in _OPTIONS if one in shape.options}
        cls = dataclasses.make_dataclass(name, [(field, Any) for field in shape.fields], **options)
    cls.__module__, cls.__qualname__ = module, qualname
    return cls
