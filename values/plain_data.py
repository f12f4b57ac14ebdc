"""Follows a hint through *plain data*, which has no marks and is input for pydantic: JSON, or a serializer's output."""

from enum import Enum
from functools import lru_cache
from itertools import repeat
from typing import Any, Final

from trilogue.values.class_changes.migrations import copy_of_data, fields_from
from trilogue.values.comparing.equality import are_equal
from trilogue.values.encoder import item_hints, record_for
from trilogue.values.libraries.arrays import is_array, is_numpy
from trilogue.values.tables.kinds import kind_of
from trilogue.values.type_hints import hints as type_hints
from trilogue.values.type_hints.hints import ANY, Hint, Option, is_record
from trilogue.values.type_hints.models import RecordSchema, hints_within
from trilogue.values.value_format import PRIMITIVES

BASE_TYPES: Final = {int: "integer", float: "number", str: "string", bytes: "string", bytearray: "string"}


def is_foreign(cls: type) -> bool:
    is_derived = issubclass(cls, tuple(BASE_TYPES)) and cls not in PRIMITIVES and not issubclass(cls, Enum)
    return is_numpy(cls) or type_hints.is_always_tagged(cls) or (is_derived and not type_hints.has_own_schema(cls))


def probable_option(data: Any, hint: Hint) -> Option | None:
    """Return the member of a union that plain data most probably has."""

    def fit(option: Option) -> tuple[bool, int]:
        if is_record(option.cls) and not (record := record_for(option.cls, option)).is_root:
            return (True, _fitting_fields(data, record)) if type(data) is dict else (False, 0)
        if is_numpy(option.cls):
            return type(data) is not dict and is_array(option.cls) == (type(data) is list), 0
        if type_hints.is_always_tagged(option.cls):
            return type(data) is (list if kind_of(option.cls) else str), -1
        if is_foreign(option.cls):
            bases = {int: (int, float), float: (float,), str: (str, bytes, bytearray)}.get(type(data), ())
            return issubclass(option.cls, bases), 0
        has_items = bool(option.parts) or option.cls is type(data) or is_record(option.cls) or hasattr(option.cls, "_fields")
        return has_items and (is_record(option.cls) or hasattr(option.cls, "keys") == (type(data) is dict)), 0

    best = max(hint.options, key=fit, default=None)
    return best if best is not None and fit(best)[0] else None


def _fitting_fields(data: dict[str, Any], record: RecordSchema) -> int:
    """Rate how well a class fits an object: by its literals first, and then by the fields that only one of the two has."""
    given = {record.names_by_alias.get(key, key): one for key, one in data.items()}
    literals = [(given[name], hint.literals) for name, hint in record.hints.items() if hint.literals and name in given]
    if any(one not in [getattr(literal, "value", literal) for literal in allowed] for one, allowed in literals):
        return -len(given) - len(record.hints) - 1
    return -len(given.keys() ^ record.hints.keys())


@lru_cache(type_hints.CLASSES_CACHED_MAX)
def has_migrations(hint: Hint) -> bool:
    return any(hasattr(cls, "__migrate__") for one in hints_within(hint, enters_records=True) for cls in one.by_class)


def migrated_plain(data: Any, hint: Hint, *, is_input: bool = False) -> Any:
    """Apply `__migrate__` to each dict that stands for an instance. If that changes nothing, return `data` itself.

    With `is_input`, a caller has written the data. It has aliases, and may omit fields, which a migration could take for a sign
    of age. So a dict is then migrated only if it has a key that the class lacks, or lacks a required field.
    """
    if type(data) not in (dict, list) or not has_migrations(hint) or (option := probable_option(data, hint)) is None:
        return data
    if is_record(option.cls):
        record = record_for(option.cls, option)
        if record.is_root:
            return migrated_plain(data, record.hints["root"], is_input=is_input)
        names = record.names_by_alias if is_input else {}
        members = record.hints | {key: record.hints[name] for key, name in names.items()}
        fields = {names.get(key, key): one for key, one in data.items()}
        if record.migrate is not None and not (is_input and _is_current(fields, record)):
            migrated = fields_from(record.migrate, copy_of_data(fields))
            data = data if are_equal(migrated, fields) else migrated
    else:
        members = {} if option.parts else type_hints.members_of(option.source)
    if type(data) is dict:
        hints: Any = (members.get(key, ANY if members else option.part(1)) for key in data)
    else:
        hints = (option.fixed_parts(len(data)) or repeat(ANY)) if option.is_fixed else item_hints(option.cls, option, len(data))
    old = [*data.values()] if type(data) is dict else data
    new = [migrated_plain(one, part, is_input=is_input) for one, part in zip(old, hints, strict=False)]
    if all(one is other for one, other in zip(old, new, strict=True)):
        return data
    return dict(zip(data, new, strict=True)) if type(data) is dict else new


def _is_current(fields: dict[str, Any], record: RecordSchema) -> bool:
    has_all = all(name in fields or not record.is_required(name) for name in record.hints)
    return has_all and fields.keys() <= {*record.hints, *record.excluded}
