"""Makes pydantic see the hints that the codec sees.

pydantic reads the hints of a dataclass or a named tuple directly, and lets the class's members hide types. It also takes an
unpacked tuple for a single item. It has no hook for a class within another, so such fields get their true hints in the class.
"""

import dataclasses
import re
import typing
from annotationlib import Format, get_annotations
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from types import GenericAlias
from typing import Annotated, Any, Final, Literal, get_args, get_origin
from weakref import WeakSet

import pydantic
from pydantic_core import core_schema

from trilogue.values.type_hints.annotations import (
    UNRESOLVED,
    annotations_of,
    is_alias,
    own_hints,
    parameters_of,
    set_field_hints,
    substituted,
    tuple_items,
    unpacked,
    variables_of,
    with_arguments,
    written_hints,
)

type Change = Callable[[Any, Callable[[Any], Any]], Any]
"""Gets a hint, and the function to apply to its parts. Returns its replacement, or None if it has none of its own."""


def changed(hint: Any, change: Change, enclosing: tuple[Any, ...] = ()) -> Any:
    """Apply `change` to a hint at any depth, except in the fields of records. Return the same object if nothing changes."""
    origin, arguments = get_origin(hint), get_args(hint)
    again = partial(changed, change=change, enclosing=enclosing)
    if (new := change(hint, again)) is not None:
        return new
    if typing.is_typeddict(hint) and hint not in enclosing:
        return _changed_typed_dict(hint, partial(again, enclosing=(*enclosing, hint)))
    if is_alias(alias := origin or hint) and alias not in enclosing:
        value = substituted(alias.__value__, variables_of(hint))
        if (new := again(value, enclosing=(*enclosing, alias))) is not value:
            return new
    if origin is None or origin is Literal:
        return hint
    count = 1 if origin is Annotated else len(arguments)
    return with_arguments(hint, (*map(again, arguments[:count]), *arguments[count:]))


def _changed_typed_dict(hint: Any, again: Callable[[Any], Any]) -> Any:
    written = annotations_of(hint)
    fields = {name: again(one) for name, one in written.items()}
    if all(fields[name] is one for name, one in written.items()):
        return hint
    required: Any = typing.Required
    make: Any = typing.TypedDict
    fields |= {name: required[fields[name]] for name in hint.__required_keys__ if not _is_marked(fields[name])}
    return make(hint.__name__, fields, total=False)


def _is_marked(hint: Any) -> bool:
    """Whether the hint of a key says if it is required. `__required_keys__` misses that if the hints are postponed."""
    while get_origin(hint) in (Annotated, typing.ReadOnly):
        hint = get_args(hint)[0]
    return get_origin(hint) in (typing.Required, typing.NotRequired)


def tuple_of(items: list[Any], repeated: int | None) -> Any:
    """Return a hint for pydantic from a result of `tuple_items`."""
    if repeated is None:
        return GenericAlias(tuple, (*items,))

    def schema(source: Any, handler: Any) -> Any:
        return core_schema.tuple_schema([*map(handler.generate_schema, get_args(source))], variadic_item_index=repeated)

    return Annotated[GenericAlias(tuple, (*items,)), pydantic.GetPydanticSchema(schema)]


def _spliced_schema(source: Any, handler: Any) -> Any:
    return handler.generate_schema(tuple_of(*tuple_items(get_args(source), {})))


def _is_variadic(generic: Any) -> bool:
    return any(isinstance(one, typing.TypeVarTuple) for one in parameters_of(generic))


def for_pydantic(hint: Any) -> Any:
    """Return an equivalent hint that pydantic reads correctly, and correct the classes that it names at any depth."""
    return changed(hint, _Corrections())


def _is_unusual(parameter: Any) -> bool:
    """Whether pydantic cannot subscript an alias that has this parameter."""
    return isinstance(parameter, typing.TypeVarTuple) or parameter.has_default()


_corrected: Final = WeakSet[type]()  # Also the classes that contain one.


class _Corrections:
    def __init__(self) -> None:
        self._seen: set[type] = set()
        self._entered: list[Any] = []
        self._count = 0  # How often a corrected class was met.

    def __call__(self, hint: Any, again: Callable[[Any], Any]) -> Any:
        cls = get_origin(hint) or hint
        if cls is tuple and any(map(unpacked, get_args(hint))):
            items, repeated = tuple_items(get_args(hint), {})
            if not _is_variadic(hint):
                return tuple_of([*map(again, items)], repeated)
            # pydantic first puts the argument of the enclosing class in place of ``*Ts``.
            parts = tuple(one if unpacked(one) else again(one) for one in get_args(hint))
            return Annotated[with_arguments(hint, parts), pydantic.GetPydanticSchema(_spliced_schema)]
        if is_alias(cls) and cls not in self._entered and any(map(_is_unusual, cls.__type_params__)):
            self._entered.append(cls)
            expanded = again(substituted(cls.__value__, variables_of(hint)))
            self._entered.pop()
            return expanded
        for base in cls.__mro__ if isinstance(cls, type) else ():
            if base not in self._seen and base not in _corrected:
                self._seen.add(base)
                with suppress(*UNRESOLVED):  # pydantic reports that, if it needs the hint.
                    self._correct(base)
            self._count += base in _corrected
        if isinstance(cls, type) and cls is not hint and _is_variadic(cls):  # pydantic wants one argument for each parameter.
            packed = with_arguments(hint, tuple(one if unpacked(one) else again(one) for one in get_args(hint)))
            return get_origin(hint)[tuple(variables_of(packed).values())]
        return None

    def _correct(self, cls: Any) -> None:
        count = self._count
        if fields := vars(cls).get("__pydantic_fields__"):
            for field in fields.values():
                changed(field.annotation, self)
            if self._count > count and issubclass(cls, pydantic.BaseModel):  # Its schema includes those of its fields.
                cls.model_rebuild(force=True, raise_errors=False)
        elif "__dataclass_fields__" in vars(cls):
            self._correct_fields(cls, {one.name: one.type for one in dataclasses.fields(cls)})
        elif "_fields" in vars(cls) and issubclass(cls, tuple):
            self._correct_fields(cls, get_annotations(cls, format=Format.FORWARDREF))
        if self._count > count:
            _corrected.add(cls)

    def _correct_fields(self, cls: type, seen: dict[str, Any]) -> None:
        corrected, written = {}, written_hints(cls)
        for name, hint in own_hints(cls).items():
            if name in seen and name in written and hint is not Any:
                usable, read = changed(hint, self), seen[name]
                is_text = isinstance(read, str) and read == written[name]
                is_misread = vars(cls).keys() & re.findall(r"\w+", read) if is_text else read != hint
                if is_misread or usable is not hint:
                    corrected[name] = usable
        if corrected:
            self._count += 1
            set_field_hints(cls, corrected)
