"""The JSON of the values that pydantic alone gets wrong.

These are results that validators would change, and *foreign* types, for which pydantic has no schema: numpy's types, tables,
pandas' scalars, `bytearray`, and subclasses of `int`, `float`, `str` and `bytes`.
"""

import copy
import sys
import types
from collections import abc
from collections.abc import Callable
from datetime import datetime, timedelta
from itertools import repeat
from operator import is_
from typing import Any, Final, get_args, get_origin

from pydantic import Secret, TypeAdapter
from pydantic.json_schema import GenerateJsonSchema

from trilogue.values.class_changes.classes import set_attributes
from trilogue.values.collections.references import DURABLE_CLASSES
from trilogue.values.conversion import as_numpy
from trilogue.values.decoder import Decoder
from trilogue.values.encoder import item_hints, record_for
from trilogue.values.libraries.arrays import as_lists, has_objects, is_array, is_numpy, load_numpy
from trilogue.values.libraries.cells import plain_table
from trilogue.values.libraries.pandas_scalars import is_pandas_scalar, scalar_from_text, scalar_json
from trilogue.values.plain_data import BASE_TYPES, is_foreign, probable_option
from trilogue.values.tables.kinds import FRAME_KINDS, PANDAS_ARRAY, annotated_table, kind_of
from trilogue.values.type_hints import hints as type_hints
from trilogue.values.type_hints.hints import ANY, Hint, changed, is_record
from trilogue.values.type_hints.models import RecordSchema, hints_within
from trilogue.values.value_format import PRIMITIVES, BadValue, Mark, Memory

_SCALAR_TYPES: Final = {
    "bool_": "boolean",
    "timedelta64": "integer",
    "integer": "integer",
    "floating": "number",
    "complexfloating": "string",
    "character": "string",
    "datetime64": "string",
}
_SECRET_SCHEMA: Final[Any] = TypeAdapter(Secret[int]).core_schema


class JsonSchemas(GenerateJsonSchema):
    """Adds the JSON Schemas of the foreign types. An argument of the type `Secret` is `writeOnly`, as a `SecretStr` is."""

    def json_or_python_schema(self, schema: Any) -> dict[str, Any]:
        generated = super().json_or_python_schema(schema)
        is_secret = self.mode == "validation" and schema.get("serialization") == _SECRET_SCHEMA["serialization"]
        return {**generated, "writeOnly": True} if is_secret else generated

    def is_instance_schema(self, schema: Any) -> dict[str, Any]:
        cls = schema["cls"]
        if not (isinstance(cls, type) and is_foreign(cls)):
            return super().is_instance_schema(schema)
        if kind := kind_of(cls):
            return {"type": "array", "items": {"type": "object"} if kind in FRAME_KINDS else {}}
        if is_pandas_scalar(cls):
            return {"type": "string"}
        if not is_numpy(cls):
            return {"type": next(kind for base, kind in BASE_TYPES.items() if issubclass(cls, base))}
        if is_array(cls):
            return {"type": "array", "items": {}}
        kinds = [kind for name, kind in _SCALAR_TYPES.items() if issubclass(cls, getattr(load_numpy(), name))]
        return {"type": kinds[0]} if kinds else {}


def json_form(value: Any) -> Any:
    """Return what pydantic should serialize in place of a value whose type it does not know. Raises `TypeError`."""
    cls: Any = type(value)
    if cls in DURABLE_CLASSES:
        return with_exact_times(value._plain_copy())
    if (table := annotated_table(cls)) is not None:
        return json_form(plain_table(value, table))
    if kind_of(cls) not in ("", PANDAS_ARRAY):
        from trilogue.values.tables.rows import rows_of

        return with_exact_times(rows_of(value))
    if is_pandas_scalar(cls):
        return scalar_json(value)
    may_have_times = has_objects(value) if is_array(cls) else cls.__module__[:6] == "pandas" and hasattr(cls, "tolist")
    return with_exact_times(value.tolist()) if may_have_times else as_lists(value)


def with_exact_times(value: Any) -> Any:
    """Replace the times of pandas that pydantic would get wrong, at any depth: `NaT`, and those with nanoseconds."""
    cls: Any = type(value)
    if cls in PRIMITIVES or "pandas" not in sys.modules:
        return value
    if isinstance(value, datetime | timedelta) and is_pandas_scalar(cls):
        return scalar_json(value) if getattr(value, "nanosecond", 0) or getattr(value, "nanoseconds", 0) else value
    if isinstance(value, type_hints.COLLECTIONS):
        parts = [*value, *value.values()] if isinstance(value, dict) else [*value]
        if PRIMITIVES.issuperset(map(type, parts)) or all(map(is_, parts, exact := [*map(with_exact_times, parts)])):
            return value
        return dict(zip(exact, exact[len(value) :], strict=False)) if isinstance(value, dict) else exact
    if is_record(cls):
        record = record_for(type(value), type_hints.UNDECLARED)
        fields = {name: one for name, one in record.fields_of(value).items() if name in record.hints}
        if (changed := with_exact_times(fields)) is not fields:
            set_attributes(value := copy.copy(value), changed)
    return value


def has_foreign_types(hint: Hint) -> bool:
    """Whether the hint declares a foreign type at any depth, and no validator creates its instances."""
    hints = hints_within(hint, enters_records=True)
    return any(is_foreign(option.cls) for one in hints if not one.takes_input for option in one.options)


def has_conversions(hint: Hint) -> bool:
    for one in hints_within(hint, enters_records=True):
        records = [record_for(option.cls, option) for option in one.options if is_record(option.cls)]
        if one.has_validators or any(record.has_validators or record.initializers for record in records):
            return True
    return False


def with_foreign_types(data: Any, hint: Hint) -> Any:
    """Convert the parts of parsed JSON that are declared as foreign types. The result is input for pydantic."""
    if data is None or hint.takes_input or type(data) in hint.by_class.keys() - {list, dict}:
        return data
    option = probable_option(data, hint)
    if option is None:
        return data
    if is_numpy(option.cls):
        return as_numpy(data, option, may_round=True)
    if kind_of(option.cls):
        from trilogue.values.tables.rows import from_rows

        return from_rows(data, option.cls)
    if is_pandas_scalar(option.cls):
        return scalar_from_text(option.cls, data)
    if is_foreign(option.cls):
        return option.cls(data.encode() if issubclass(option.cls, bytes | bytearray) else data)
    if is_record(option.cls):
        record = record_for(option.cls, option)
        if record.is_root:
            return with_foreign_types(data, record.hints["root"])
        members = {key: record.hints[name] for key, name in record.names_by_alias.items()}
    else:
        members = {} if option.parts else type_hints.members_of(option.source)
    if type(data) is dict:
        return {key: _part(one, members.get(key, option.part(1)), f".{key}") for key, one in data.items()}
    if type(data) is list:
        hints = (option.fixed_parts(len(data)) or repeat(ANY)) if option.is_fixed else item_hints(option.cls, option, len(data))
        return [_part(one, part, f"[{at}]") for at, (one, part) in enumerate(zip(data, hints, strict=False))]
    return data


def _part(data: Any, hint: Hint, path: str) -> Any:
    try:
        return with_foreign_types(data, hint)
    except BadValue as error:
        raise error.within(path) from None


class JsonDecoder(Decoder):
    __slots__ = ()

    def __init__(self) -> None:
        super().__init__(Memory())
        self._is_validated = True

    def _exactly(self, data: Any, mark: Mark, hint: Hint) -> Any:
        option = probable_option(data, hint) if type(data) is dict else None
        if option is None or not is_record(option.cls) or (record := record_for(option.cls, option)).is_root:
            return super()._exactly(data, mark, hint)
        return self._record({record.names_by_alias.get(key, key): one for key, one in data.items()}, {}, {}, record)

    def _field(self, name: str, data: dict[str, Any], mark: Mark, record: RecordSchema) -> Any:
        return self.decode(data[name], mark, record.hints[name])


def json_hint(hint: Any) -> Any:
    """Replace `Iterable` and `Collection` with `list`, and a generic table without a schema with the plain one.

    pydantic validates an `Iterable` only while it is consumed, and has no schema for a `Collection`.
    """
    return changed(hint, _for_json)


def _for_json(hint: Any, again: Callable[[Any], Any]) -> Any:
    cls, arguments = get_origin(hint) or hint, get_args(hint)
    if isinstance(cls, type) and (table := annotated_table(cls)) is not None:
        return hint if type_hints.has_table_schema(hint) else table
    if cls in (abc.Iterable, abc.Collection):
        return types.GenericAlias(list, again(arguments[0]) if arguments else Any)
    return None
