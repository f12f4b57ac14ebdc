"""Describes an actor class for the catalogue, with the JSON Schemas that pydantic derives from its type hints."""

import contextlib
import inspect
import json
import warnings
from collections.abc import Mapping
from enum import Flag
from functools import reduce
from operator import or_
from typing import Any, Final

from pydantic import TypeAdapter
from pydantic.json_schema import JsonSchemaMode
from pydantic_core import to_json

from trilogue.client.calls.interface import ActorInterface, MethodInterface
from trilogue.durable.catalogue.entries import MEMBERS, SCALAR, ClassDescription, MethodDescription, Schema
from trilogue.durable.catalogue.secret_paths import ITEMS, RESULT, STATE, ClassSecrets, Paths
from trilogue.values.json_values import JsonSchemas
from trilogue.values.type_hints.hints import Hint, hint_of, is_record, members_of
from trilogue.values.type_hints.models import hints_within, record_of
from trilogue.values.value_format import is_secret_class

DOC_CHARACTERS_MAX: Final = 4_000
_CHECKED_TYPES: Final = frozenset(
    ("decimal", "float", "complex", "date", "time", "datetime", "timedelta", "uuid", "url", "multi-host-url")
)
_NOT_RULES: Final = ("metadata", "serialization", "ref", "strict", "cls")
type _Input = tuple[tuple[str, str], JsonSchemaMode, TypeAdapter[Any]]


class _Generator(JsonSchemas):
    """Adds the keywords `SCALAR` and `MEMBERS`, constrains the keys of dicts, and allows combined `Flag` members."""

    def generate_inner(self, schema: Any) -> Schema:
        generated = super().generate_inner(schema)
        kind = schema["type"]
        if self.mode == "validation" and (kind in _CHECKED_TYPES or (kind == "str" and "pattern" in schema)):
            return {**generated, SCALAR: _rules(schema)}
        return generated

    def enum_schema(self, schema: Any) -> Schema:
        generated = super().enum_schema(schema)
        if not all(type(value) is str for value in generated.get("enum", ())):
            generated[MEMBERS] = {one.name: value for one, value in zip(schema["members"], generated["enum"], strict=True)}
        if issubclass(schema["cls"], Flag):  # The members of a `Flag` may be combined.
            generated |= {"minimum": 0, "maximum": reduce(or_, generated.pop("enum", ()), 0)}
        return generated

    def dict_schema(self, schema: Any) -> Schema:
        generated = super().dict_schema(schema)
        # `patternProperties` would also allow keys that do not match the pattern.
        for pattern, values in generated.pop("patternProperties", {}).items():
            generated["additionalProperties"] = values
            generated["propertyNames"] = {**generated.get("propertyNames", {}), "pattern": pattern}
        keys = schema.get("keys_schema", {})
        if self.mode == "validation" and keys.get("type") in ("int", "bool", *_CHECKED_TYPES):
            generated["propertyNames"] = {**generated.get("propertyNames", {}), SCALAR: _rules(keys)}
        return generated


def describe(interface: ActorInterface) -> ClassDescription:
    """Describe a class. If a method's type hints have no JSON Schema, the reason is recorded in its `problem` field."""
    inputs: list[_Input] = []
    problems: dict[str, str] = {}
    with warnings.catch_warnings(action="ignore"):  # pydantic warns about each default that it leaves out.
        for name, method in interface.methods.items():
            try:
                inputs += [_input_of(method, key) for key in (*method.signature.parameters, RESULT)]
            except ValueError as error:
                problems[name] = str(error)
        found, shared = TypeAdapter.json_schemas(inputs, schema_generator=_Generator)
        schemas = {key: _plain(schema) for (key, _), schema in found.items()}
        methods = {name: _described(one, schemas, problems.get(name, "")) for name, one in interface.methods.items()}
    doc = _doc(vars(interface.cls).get("__doc__"))
    if doc.startswith(f"{interface.cls.__name__}("):  # @dataclass has generated this docstring from the fields.
        doc = ""
    return ClassDescription(interface.name, interface.group, doc, methods, _plain(shared.get("$defs", {})))


def without_schemas(interface: ActorInterface, problem: str) -> ClassDescription:
    methods = {name: _undescribed(one, "", problem) for name, one in interface.methods.items()}
    return ClassDescription(interface.name, interface.group, "", methods, {})


def secrets_of(interface: ActorInterface) -> ClassSecrets:
    found = {STATE: _secret_paths(hint_of(interface.cls))}
    for name, method in interface.methods.items():
        found[name] = _with_secrets({key: one.hint for key, one in (*method.values.items(), (RESULT, method.result))})
    return {name: paths for name, paths in found.items() if paths}


def _secret_paths(hint: Hint, within: tuple[Any, ...] = ()) -> Paths:
    paths: dict[str, Paths] = {}
    if not any(is_secret_class(cls) for one in hints_within(hint, enters_records=True) for cls in one.by_class):
        return paths
    for option in (one for one in hint.options if one.source not in within):
        if is_secret_class(option.cls) or (issubclass(option.cls, Mapping) and _secret_paths(option.part(0)) is True):
            return True
        members = record_of(option.cls, option.source, True).hints if is_record(option.cls) else members_of(option.source)
        if option.is_fixed or (members and issubclass(option.cls, tuple)):
            members = {str(at): one for at, one in enumerate(members.values() or option.parts)}
        paths |= _with_secrets(members or {ITEMS: option.part(issubclass(option.cls, Mapping))}, (*within, option.source))
    return paths


def _with_secrets(hints: Mapping[str, Hint], within: tuple[Any, ...] = ()) -> dict[str, Paths]:
    return {name: paths for name, hint in hints.items() if (paths := _secret_paths(hint, within))}


def _input_of(method: MethodInterface, key: str) -> _Input:
    """Return the schema generator's input for a parameter or the result. Raises `ValueError` if the type has no JSON Schema."""
    mode: JsonSchemaMode = "serialization" if key == RESULT else "validation"
    try:
        adapter = (method.result if key == RESULT else method.values[key]).json_adapter
        _plain(adapter.json_schema(mode=mode, schema_generator=_Generator))
    except Exception as error:  # A type's own schema hook may raise anything.
        what, why = "its result" if key == RESULT else f"its parameter `{key}`", str(error).partition("\n")[0]
        raise ValueError(f"the type of {what} has no JSON Schema ({why:.200})") from None
    return (method.name, key), mode, adapter


def _described(method: MethodInterface, schemas: dict[tuple[str, str], Schema], problem: str) -> MethodDescription:
    doc = _doc(method.function.__doc__)
    if problem:
        return _undescribed(method, doc, problem)
    parameters = {name: schemas[method.name, name] for name in method.signature.parameters}
    for name, parameter in method.values.items():
        with contextlib.suppress(Exception):  # The default is only documentation.
            if (default := parameter.default_json()) is not None:
                parameters[name]["default"] = _plain(json.loads(default))
    result = schemas[method.name, RESULT]
    described = _undescribed(method, doc, "")
    return described._replace(parameters=parameters, required=method.required, result=result, has_new_fields=True)


def _undescribed(method: MethodInterface, doc: str, problem: str) -> MethodDescription:
    signals = method.caller_signals, method.signal_queues
    return MethodDescription(doc, method.is_read_only, {}, [], {}, problem, False, method.is_exposed, *signals)


def _doc(text: object) -> str:
    return inspect.cleandoc(text)[:DOC_CHARACTERS_MAX] if isinstance(text, str) else ""


def _rules(scalar: dict[str, Any]) -> Schema:
    return _plain({key: value for key, value in scalar.items() if key not in _NOT_RULES})


def _plain(schema: Schema) -> Schema:
    """Return a copy that has only JSON's types."""
    plain: Schema = json.loads(to_json(schema, inf_nan_mode="null"))
    return plain
