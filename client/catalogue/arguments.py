"""Checks a call's JSON arguments against the catalogue, and encodes them for its message. Pure. Rules:

1. jsonschema checks the structure. pydantic checks formats, patterns, and scalars that have the keyword `SCALAR`. So arguments
   that pass here also pass in the worker, unless a user-defined validator rejects them. Those validators run only in the
   worker.
2. The encoding is canonical, so a repeated call with equal JSON has an equal body.
3. pydantic reads a JSON number with a fraction or an exponent as a float. Where that would change a `Decimal` or an `int`, the
   number is rewritten as a string or as an integer.
4. A value is checked against each union type only once. The check of a union's branch stops at its first error. Without this,
   nested unions would take exponential time.
5. If a method's arguments have gained fields since it was first published, a worker may still lack them. The declared fields
   are then marked (``json_marks``), so that such a worker refuses them.
"""

from __future__ import annotations

import contextlib
import ipaddress
import json
from collections.abc import Iterable, Iterator, Mapping
from contextvars import ContextVar
from decimal import Decimal
from functools import cache, lru_cache
from typing import Any, Final

import pydantic
import pydantic_core
from jsonschema import Draft202012Validator, ValidationError, validators

from trilogue.actors.protocol.errors import InvalidArguments
from trilogue.client.catalogue.entries import DEFINITIONS, SCALAR, ClassDescription, Schema
from trilogue.client.catalogue.exact_json import Number, canonical, parse
from trilogue.client.values.json_marks import DeclaredKey

ERROR_CHARACTERS_MAX: Final = 400
SCALARS_CACHED_MAX: Final = 1_024
_FORMATS: Final[dict[str, Any]] = {
    "ipv4": ipaddress.IPv4Address,
    "ipv4network": ipaddress.IPv4Network,
    "ipv4interface": ipaddress.IPv4Interface,
    "ipv6": ipaddress.IPv6Address,
    "ipv6network": ipaddress.IPv6Network,
    "ipv6interface": ipaddress.IPv6Interface,
    "ipvanyaddress": pydantic.IPvAnyAddress,
    "ipvanynetwork": pydantic.IPvAnyNetwork,
    "ipvanyinterface": pydantic.IPvAnyInterface,
    "base64": pydantic.Base64Bytes,
    "json-string": pydantic.Json,
}
"""The pydantic type that checks each JSON Schema `format`. These checks are Python code, which `SCALAR` cannot express."""
_Errors = Iterator[ValidationError]


def encode_json(described: ClassDescription, method: str, text: str | bytes) -> dict[str, str]:
    """Encode arguments that are given as a JSON object.

    Empty text means no arguments. Raises `InvalidArguments` or `NotInCatalogue`.
    """
    described.method(method)
    values = parse(text) if text.strip() else {}
    if type(values) is not dict:
        raise InvalidArguments(f"{_signature(described, method)} needs a JSON object with its arguments by name")
    _check_names(described, method, values)
    return {name: _Check(described, method, name).encode(values[name]) for name in sorted(values)}


def encode_texts(described: ClassDescription, method: str, pairs: Iterable[tuple[str, str]]) -> dict[str, str]:
    """Encode (name, text) pairs from a query or a command line. Raises `InvalidArguments` or `NotInCatalogue`.

    Each text is read as JSON. If the result does not fit the parameter, the text is read as a string. A string parameter gets
    the text unchanged.
    """
    texts: dict[str, str] = {}
    for name, text in pairs:
        if name in texts:
            raise InvalidArguments(f"the argument {name!r:.100} occurs more than once: write a list as JSON, such as [1,2]")
        texts[name] = text
    _check_names(described, method, texts)
    return {name: _Check(described, method, name).encode_text(texts[name]) for name in sorted(texts)}


def _check_names(described: ClassDescription, method: str, given: Mapping[str, object]) -> None:
    found = described.method(method)
    if unknown := [name for name in given if name not in found.parameters]:
        raise InvalidArguments(f"{_signature(described, method)} got an unexpected argument {unknown[0]!r:.100}")
    if missing := [name for name in found.required if name not in given]:
        raise InvalidArguments(f"{_signature(described, method)} is missing the argument {missing[0]!r}")


def _signature(described: ClassDescription, method: str) -> str:
    return f"{described.name}.{method}({', '.join(described.methods[method].parameters)})"


class _Check:
    """The validation of one argument."""

    def __init__(self, described: ClassDescription, method: str, name: str) -> None:
        self._label = f"{described.name}.{method}: {name}"
        self._schema = described.methods[method].parameters[name]
        self._definitions = described.definitions
        self._key = DeclaredKey if described.methods[method].has_new_fields else str
        self.branches: dict[tuple[int, int], Schema | ValidationError] = {}  # Cached by (id(value), id(union)); rule 4.

    def encode(self, value: Any) -> str:
        self.branches.clear()
        token = _running.set(self)
        try:
            error = next(_Validator(self._schema).iter_errors(value), None)
        except RecursionError:
            error = ValidationError("the value is nested too deeply")
        finally:
            _running.reset(token)
        if error is not None:
            path = "".join(f"[{part}]" if type(part) is int else f".{part}" for part in error.path)
            text, half = f"{self._label}{path}: {error.message}", ERROR_CHARACTERS_MAX // 2
            raise InvalidArguments(text if len(text) <= 2 * half else f"{text[:half]}…{text[-half:]}")
        return canonical(self._exact(value, self._schema))

    def encode_text(self, text: str) -> str:
        string = parse(json.dumps(text))
        if self.resolved(self._schema).get("type") == "string":
            return self.encode(string)
        try:
            return self.encode(parse(text))
        except InvalidArguments as error:
            try:
                return self.encode(string)
            except InvalidArguments as as_string:
                raise (error if text.lstrip().startswith(("{", "[")) else as_string) from None

    def resolved(self, schema: Any) -> Schema:
        """Return the definition that a schema refers to, or the schema itself if it is not a reference.

        Other documents are never fetched.
        """
        while type(schema) is dict and "$ref" in schema:
            schema = self._definitions.get(schema["$ref"].removeprefix(DEFINITIONS))
        return schema if type(schema) is dict else {}

    def _exact(self, value: Any, schema: Any) -> Any:
        """In a valid value, rewrite the numbers that pydantic would change (rule 3), and mark the declared fields (rule 5)."""
        if type(value) not in (Number, list, dict) or not (schema := self.resolved(schema)):
            return value
        if type(value) is Number and schema.get(SCALAR, {}).get("type") == "decimal":
            return value if repr(value) == value.text and not value.is_integer() else value.text
        if type(value) is Number and schema.get("type") == "integer":
            return int(Decimal(value.text))
        if union := schema.get("anyOf") or schema.get("oneOf"):
            return self._exact(value, self.branches.get((id(value), id(union))))
        if type(value) is list:
            first, others = schema.get("prefixItems", ()), schema.get("items")
            return [self._exact(item, first[at] if at < len(first) else others) for at, item in enumerate(value)]
        if type(value) is dict:
            fields, others = schema.get("properties", {}), schema.get("additionalProperties")
            return {
                self._key(key) if key in fields else key: self._exact(item, fields.get(key, others))
                for key, item in value.items()
            }
        return value


_running: ContextVar[_Check] = ContextVar("the running check")  # jsonschema cannot pass our state to the keyword functions.


# ---------------------------------------------------------------------- keywords


def _reference(validator: Any, reference: str, value: Any, _: Schema) -> _Errors:
    yield from validator.descend(value, _running.get().resolved({"$ref": reference}))


def _union(validator: Any, union: list[Schema], value: Any, _: Schema) -> _Errors:
    known, key = _running.get().branches, (id(value), id(union))
    if key not in known:
        errors = []
        for branch in union:
            if (error := next(validator.descend(value, branch), None)) is None:
                known[key] = branch
                return
            errors.append(error)
        # Report the error of the union branch that the caller probably meant. Prefer a matching discriminator, then the most
        # deeply nested error, then a matching type.
        known[key] = max(errors, key=lambda one: (one.validator != "const", len(one.path), one.validator != "type"))
    if isinstance(found := known[key], ValidationError):
        yield ValidationError(found.message, path=found.path, validator=found.validator)


def _scalar(_: Any, rules: Schema, value: Any, __: Schema) -> _Errors:
    if type(value) not in (str, int, Number) or (scalar := _scalar_validator(json.dumps(rules))) is None:
        return
    try:
        scalar.validate_json(canonical(value.text if type(value) is Number and rules["type"] == "decimal" else value))
    except pydantic.ValidationError as error:
        yield ValidationError(error.errors()[0]["msg"])
    except ArithmeticError:
        yield ValidationError("the number is out of range")


@lru_cache(SCALARS_CACHED_MAX)
def _scalar_validator(rules: str) -> pydantic_core.SchemaValidator | None:
    """Build pydantic's validator, or return None if that fails.

    The check is then left to the worker, whose pydantic may be newer.
    """
    schema = json.loads(rules)
    if schema["type"] == "float":
        schema["allow_inf_nan"] = False  # A huge integer would become infinite.
    for engine in ({}, {"regex_engine": "python-re"}):  # The default engine takes linear time, but has no look-around.
        with contextlib.suppress(pydantic_core.SchemaError, TypeError, ValueError):
            return pydantic_core.SchemaValidator({**schema, **engine})
    return None


def _pattern(validator: Any, pattern: str, value: Any, schema: Schema) -> _Errors:
    if type(value) is str and SCALAR not in schema:
        yield from _scalar(validator, {"type": "str", "pattern": pattern}, value, schema)


def _format(_: Any, name: str, value: Any, __: Schema) -> _Errors:
    if type(value) is str and name in _FORMATS:
        try:
            _format_adapter(name).validate_json(canonical(value))
        except pydantic.ValidationError as error:
            yield ValidationError(error.errors()[0]["msg"])


@cache
def _format_adapter(name: str) -> pydantic.TypeAdapter[Any]:
    return pydantic.TypeAdapter(_FORMATS[name])


def _multiple(_: Any, factor: float, value: Any, schema: Schema) -> _Errors:
    """Check `multipleOf` for integers only. pydantic checks it for other numbers (`SCALAR`).

    jsonschema divides floats, so it would refuse 0.07 as a multiple of 0.01.
    """
    if schema.get("type") == "integer" and type(factor) is int and _is_integer(None, value) and int(value) % factor:
        yield ValidationError(f"{value} is not a multiple of {factor}")


def _unique(_: Any, is_required: bool, value: Any, __: Schema) -> _Errors:
    """Compare the items as JSON text, because jsonschema takes quadratic time for items that it cannot sort."""
    if is_required and type(value) is list and len({*map(canonical, value)}) < len(value):
        yield ValidationError("the items of a set must differ")


def _is_integer(_: Any, value: Any) -> bool:
    return type(value) is int or (type(value) is Number and (exact := Decimal(value.text)) == exact.to_integral_value())


_Validator: Final = validators.extend(  # type: ignore[no-untyped-call]
    Draft202012Validator,
    {
        "$ref": _reference,
        "anyOf": _union,
        "oneOf": _union,
        "format": _format,
        "multipleOf": _multiple,
        "pattern": _pattern,
        "uniqueItems": _unique,
        SCALAR: _scalar,
    },
    type_checker=Draft202012Validator.TYPE_CHECKER.redefine("integer", _is_integer),
)
