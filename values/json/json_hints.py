"""Replaces the type hints that pydantic cannot use for JSON with equivalent ones."""

import types
from collections import abc
from collections.abc import Callable
from typing import Any, get_args, get_origin

from trilogue.values.tables.kinds import annotated_table
from trilogue.values.type_hints.for_pydantic import changed
from trilogue.values.type_hints.hints import has_table_schema


def json_hint(hint: Any) -> Any:
    """Replace `Iterable` and `Collection` with `list`, and a generic table without a schema with the plain one.

    pydantic validates an `Iterable` only while it is consumed, and has no schema for a `Collection`.
    """
    return changed(hint, _for_json)


def _for_json(hint: Any, again: Callable[[Any], Any]) -> Any:
    cls, arguments = get_origin(hint) or hint, get_args(hint)
    if isinstance(cls, type) and (table := annotated_table(cls)) is not None:
        return hint if has_table_schema(hint) else table
    if cls in (abc.Iterable, abc.Collection):
        return types.GenericAlias(list, again(arguments[0]) if arguments else Any)
    return None
