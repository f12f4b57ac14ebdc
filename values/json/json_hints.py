"""Replaces the type hints that pydantic cannot use for JSON with equivalent ones."""

import types
import typing
from collections import abc
from typing import Annotated, Any, Literal, get_args, get_origin

from trilogue.values.tables.kinds import annotated_table
from trilogue.values.type_hints.annotations import annotations_of, is_alias, substituted, variables_of
from trilogue.values.type_hints.hints import has_table_schema


def json_hint(hint: Any, enclosing: tuple[type, ...] = ()) -> Any:
    """Replace `Iterable` and `Collection` with `list`.

    A generic table without a schema becomes the plain one.
    Nested hints are replaced too, except in the fields of dataclasses and models.

    pydantic validates an `Iterable` only while it is consumed, and has no schema for a `Collection`.
    """
    origin, arguments = get_origin(hint), get_args(hint)
    if isinstance(origin or hint, type) and (table := annotated_table(origin or hint)) is not None:
        return hint if has_table_schema(hint) else table
    if (origin or hint) in (abc.Iterable, abc.Collection):
        return types.GenericAlias(list, json_hint(arguments[0], enclosing) if arguments else Any)
    if typing.is_typeddict(hint) and hint not in enclosing:
        return _json_typed_dict(hint, enclosing)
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


def _json_typed_dict(hint: Any, enclosing: tuple[type, ...]) -> Any:
    written = annotations_of(hint)
    fields = {name: json_hint(one, (*enclosing, hint)) for name, one in written.items()}
    if all(fields[name] is one for name, one in written.items()):
        return hint
    required: Any = typing.Required
    make: Any = typing.TypedDict
    is_marked = {name: get_origin(one) in (required, typing.NotRequired) for name, one in fields.items()}
    fields |= {name: required[fields[name]] for name in hint.__required_keys__ if not is_marked[name]}
    return make(hint.__name__, fields, total=False)
