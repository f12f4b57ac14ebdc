"""Explains why a value does not fit a schema, with jsonschema. Pure.

jsonschema takes microseconds for each value. So it descends only into the part that `SchemaCheck` has found to be invalid.
"""

import reprlib
from collections.abc import Iterator
from contextvars import ContextVar
from functools import partial
from typing import Any, Final

from jsonschema import Draft202012Validator, ValidationError, validators

from trilogue.durable.catalogue.entries import SCALAR, Schema
from trilogue.durable.catalogue.exact_json import Number
from trilogue.durable.catalogue.schema_check import SchemaCheck, valid_alone

type _Errors = Iterator[ValidationError]
_STANDARD: Final[dict[str, Any]] = {**Draft202012Validator.VALIDATORS}
_MESSAGES: Final = {
    "type": "{value} is not of type {rule!r}",
    "const": "{rule!r} was expected",
    "enum": "{value} is not one of {rule!r}",
    "minimum": "{value} is less than the minimum of {rule!r}",
    "maximum": "{value} is greater than the maximum of {rule!r}",
    "exclusiveMinimum": "{value} is less than or equal to the minimum of {rule!r}",
    "exclusiveMaximum": "{value} is greater than or equal to the maximum of {rule!r}",
    "multipleOf": "{value} is not a multiple of {rule}",
    "uniqueItems": "the items of a set must differ",
}


class Explainer:
    """Finds the errors in one parsed value. `check` has the results so far."""

    def __init__(self, definitions: dict[str, Schema], must_be_quick: bool) -> None:
        self.check = SchemaCheck(definitions, lambda value, schema: self._first(value, schema) is None, must_be_quick)
        self.union_errors: dict[tuple[int, int], ValidationError] = {}  # by the ids of the value and the union

    def error(self, value: Any, schema: Schema) -> str | None:
        """Return None for a valid value. Otherwise return the path of an invalid part, a colon, and what is wrong with it."""
        try:
            if self.check.valid([value], schema):
                return None
            error = self._first(value, schema) or ValidationError("the value does not fit its type")
        except RecursionError:
            error = ValidationError("the value is nested too deeply")
        return "".join(f"[{part}]" if type(part) is int else f".{part}" for part in error.path) + f": {error.message}"

    def _first(self, value: Any, schema: Schema) -> ValidationError | None:
        token = _running.set(self)
        try:
            return next(_Validator(schema).iter_errors(value), None)
        finally:
            _running.reset(token)


_running: ContextVar[Explainer] = ContextVar("the running check")  # jsonschema cannot pass our state to the keyword functions.


def _reference(validator: Any, reference: str, value: Any, _: Schema) -> _Errors:
    yield from validator.descend(value, _running.get().check.resolved({"$ref": reference}))


def _union(validator: Any, union: list[Schema], value: Any, _: Schema) -> _Errors:
    running, key = _running.get(), (id(value), id(union))
    if running.check.valid_in_union(type(value), [value], union):
        return
    if key not in running.union_errors:
        errors = [next(validator.descend(value, branch), ValidationError("the value fits no type")) for branch in union]
        # Report the error of the union branch that the caller probably meant. Prefer a matching discriminator, then the most
        # deeply nested error, then a matching type.
        running.union_errors[key] = max(errors, key=lambda e: (e.validator != "const", len(e.path), e.validator != "type"))
    found = running.union_errors[key]
    yield ValidationError(found.message, path=found.path, validator=found.validator)


def _items(validator: Any, items: Any, value: Any, schema: Schema) -> _Errors:
    skipped = len(schema.get("prefixItems", ()))
    if type(value) is not list or items is False:
        yield from _STANDARD["items"](validator, items, value, schema)
    elif (at := _running.get().check.first_invalid(value[skipped:], items)) is not None:
        yield from validator.descend(value[skipped + at], items, path=skipped + at)


def _other_values(validator: Any, others: Any, value: Any, schema: Schema) -> _Errors:
    if type(value) is not dict or others is False or "patternProperties" in schema:
        yield from _STANDARD["additionalProperties"](validator, others, value, schema)
        return
    fields = schema.get("properties", {})
    keys = [key for key in value if key not in fields]
    if (at := _running.get().check.first_invalid([*map(value.get, keys)], others)) is not None:
        yield from validator.descend(value[keys[at]], others, path=keys[at])


def _keys(validator: Any, names: Any, value: Any, _: Schema) -> _Errors:
    if type(value) is dict and (at := _running.get().check.first_invalid(keys := [*value], names)) is not None:
        yield from validator.descend(keys[at], names)


def _by_pydantic(keyword: str, _: Any, __: Any, value: Any, schema: Schema) -> _Errors:
    if (check := _running.get().check.scalar_check(keyword, type(value), schema)) is not None:
        yield from map(ValidationError, check.errors(type(value), [value]).values())


def _alone(keyword: str, _: Any, rule: Any, value: Any, schema: Schema) -> _Errors:
    own = {"type": schema.get("type")} if keyword == "multipleOf" else {}
    if valid_alone(type(value), [value], own) and not valid_alone(type(value), [value], {**own, keyword: rule}):
        yield ValidationError(_MESSAGES[keyword].format(value=_shown(value), rule=rule))


def _shown(value: Any) -> str:
    if type(value) not in (list, dict):
        return repr(value)
    short = reprlib.Repr()
    short.maxlevel = 2
    return short.repr(value)


_Validator: Final = validators.extend(  # type: ignore[no-untyped-call]
    Draft202012Validator,
    {
        "$ref": _reference,
        "anyOf": _union,
        "oneOf": _union,
        "items": _items,
        "additionalProperties": _other_values,
        "propertyNames": _keys,
        **{keyword: partial(_by_pydantic, keyword) for keyword in (SCALAR, "pattern", "format")},
        **{keyword: partial(_alone, keyword) for keyword in _MESSAGES},
    },
    type_checker=Draft202012Validator.TYPE_CHECKER.redefine(
        "string", lambda _, value: isinstance(value, str) and type(value) is not Number
    ),
)
