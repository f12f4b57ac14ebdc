"""Replaces the type hints that pydantic cannot use for JSON with equivalent ones."""

from __future__ import annotations

import sys
import types
import typing
from collections import abc
from typing import Annotated, Any, Literal, get_args, get_origin

import typing_extensions

from trilogue.values.tables.kinds import annotated_table
from trilogue.values.type_hints.annotations import annotations_of, is_alias, substituted, variables_of
from trilogue.values.type_hints.hints import has_table_schema


def json_hint(hint: Any, enclosing: tuple[type, ...] = ()) -> Any:
    """Replace `Iterable` and `Collection` with `list`, and `typing.TypedDict` with the one from `typing_extensions`.

    A generic table without a schema becomes the plain one.
    Nested hints are replaced too, except in the fields of dataclasses and models.

    pydantic validates an `Iterable` only while it is consumed, and has no schema for a `Collection`. It refuses
    `typing.TypedDict` before Python 3.12, so that type is replaced only on those versions.
    """
    origin, arguments = get_origin(hint), get_args(hint)
    if isinstance(origin or hint, type) and (table := annotated_table(origin or hint)) is not None:
        return hint if has_table_schema(hint) else table
    if (origin or hint) in (abc.Iterable, abc.Collection):
        return types.GenericAlias(list, json_hint(arguments[0], enclosing) if arguments else Any)
    if sys.version_info < (3, 12) and typing.is_typeddict(hint) and hint not in enclosing:
        fields = {name: json_hint(one, (*enclosing, hint)) for name, one in annotations_of(hint).items()}
        required: Any = typing.Required
        fields |= {name: required[fields[name]] for name in hint.__required_keys__ if not _is_marked(fields[name])}
        make: Any = typing_extensions.TypedDict
        return make(hint.__name__, fields, total=False)
    if is_alias(alias := origin or hint) and alias not in enclosing:
        value = substituted(alias.__value__, variables_of(hint))
        if (usable := json_hint(value, (*enclosing, alias))) is not value:
            return usable
    if origin is None or origin is Literal:
        return hint
    count = 1 if origin is Annotated else len(arguments)
    replaced = (*(json_hint(one, enclosing) for one in arguments[:count]), *arguments[count:])
    if all(new is old for new, old in zip(replaced, arguments, strict=True)):
        return hint
    generic: Any = typing.Union if origin is types.UnionType else origin
    return generic[replaced if len(replaced) > 1 else replaced[0]]


def _is_marked(hint: Any) -> bool:
    return get_origin(hint) in (typing.Required, typing.NotRequired)
