"""Passes the stored fields of an instance through the user's migration: `__migrate__`, or a model's "before" validator."""

from __future__ import annotations

import contextlib
import copy
from collections.abc import Callable
from dataclasses import MISSING
from typing import Any, Final

from trilogue.client.values.encoder import Encoder
from trilogue.client.values.equality import are_equal
from trilogue.client.values.hints import ANY
from trilogue.client.values.models import RecordSchema
from trilogue.client.values.upgrades import has_stamp
from trilogue.client.values.value_format import ARRAY, DECLARED, OVERLAY, BadValue, Mark, Memory

VALIDATED: Final = "validated"
"""The tag of a migrated field whose models have lost their marks, but have passed their validators. It is never stored.

Its detail is the field's own mark.
"""
Fields = tuple[dict[str, Any], dict[Any, Mark]]
"""The data and the marks of an instance's fields."""


def migrated(
    stored: Fields, record: RecordSchema, migrate: Callable[[Any], Any], decode: Callable[[Any, Mark], Any], memory: Memory
) -> Fields:
    """Return the fields after a migration, to which nested instances appear as plain dicts. `decode` needs no type hint."""
    old_data, old_marks = stored
    shown, originals = {}, {}
    for name, one in old_data.items():
        mark, shown[name] = old_marks.get(name), copy_of_data(one)
        if mark is not None and _is_self_contained(mark):
            with contextlib.suppress(BadValue):  # The migration can still drop or rename an undecodable field.
                shown[name] = decode(shown[name], mark)
        originals[name] = shown[name], copy.deepcopy(shown[name])
    untouched = dict(shown)
    fields = migrate(shown)
    fields = shown if fields is None else fields
    if not isinstance(fields, dict):
        raise BadValue(f"{migrate.__qualname__} must return the dict of fields, not a {type(fields).__name__}")
    sources: dict[str, str] = {}
    for name, one in fields.items():
        for key in [name] if untouched.get(name, MISSING) is one else [key for key in originals if key not in fields]:
            given, copied = originals[key]
            if given is one and are_equal(copied, one):
                sources.setdefault(name, key)
    has_lost_stamp = any(has_stamp(old_marks.get(key)) for key in old_data if key not in sources.values())
    data: dict[str, Any] = {}
    marks = {key: old_marks[key] for key in old_marks.keys() & {OVERLAY}}
    for name, one in fields.items():
        if name in sources:
            data[name], mark = old_data[sources[name]], old_marks.get(sources[name])
        else:
            data[name], mark = Encoder(memory, may_declare=True).encode(one, ANY)
            mark = [VALIDATED, mark, None] if has_lost_stamp and name in record.hints else mark
        marks |= {} if mark is None else {name: mark}
    return data, marks


def supplied(stored: Fields, record: RecordSchema, upgrade: Callable[[Fields], Fields]) -> Fields:
    """Let validators that have already seen the data supply a renamed field, or a new one that has no default.

    The stored fields that the class still has keep their values. A supplied field counts only if the validators leave it as it
    is when they run again, because otherwise they would have converted its value twice.
    """
    data, marks = stored
    missing = [name for name in record.hints if name not in data]
    if not (missing and (data.keys() - record.hints.keys() or any(map(record.is_required, missing)))):
        return stored
    try:
        new_data, new_marks = upgraded = upgrade(stored)
        again, _ = upgrade(upgraded)
    except Exception:  # The validators need not expect their own output.
        return stored
    gained = [name for name in missing if name in new_data and are_equal(new_data[name], again.get(name, MISSING))]
    if not gained:
        return stored
    kept = {name: one for name, one in data.items() if name in record.hints or name in new_data}
    return kept | {name: new_data[name] for name in gained}, marks | {name: new_marks.get(name) for name in gained}


def copy_of_data(data: Any) -> Any:
    """Return a deep copy of stored data, in which a large array's view (``large_fields``) has become bytes."""
    if type(data) is dict:
        return {key: copy_of_data(one) for key, one in data.items()}
    if type(data) is list:
        return [*map(copy_of_data, data)]
    return bytes(data) if type(data) is memoryview else copy.deepcopy(data)


def _is_self_contained(mark: Mark) -> bool:
    """Whether a stored type annotation can be decoded without the type hint that was used to write it."""
    tag, detail, marks = mark
    if tag in (ARRAY, DECLARED):
        return True
    if tag == VALIDATED or (tag is None and detail is not None):
        return False
    tables = marks if type(marks) is list else [marks]
    is_declared_record = tag is not None and ":" in tag and not (detail or {}).get("undeclared") and type(marks) is dict
    return not is_declared_record and all(_is_self_contained(one) for table in tables for one in (table or {}).values())
