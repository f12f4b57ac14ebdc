"""Checks parsed JSON against the catalogue's schemas, in columns (``exact_json``). Pure.

- Each keyword filters a column. All items of all arrays form the next column, and so does each field of all objects.
- An array or object is checked against each union only once. Without this, nested unions would take exponential time.
- A schema with a keyword that pydantic does not generate is left to jsonschema, one value at a time.
- pydantic checks a column of scalars against a `SCALAR` keyword or a `format`.
- jsonschema explains why a value does not fit. It takes microseconds for each value, so it descends only into the invalid part.
"""

import contextlib
import ipaddress
import json
import operator
import reprlib
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator
from contextvars import ContextVar
from decimal import Decimal
from functools import cache, lru_cache, partial
from itertools import chain, compress, islice, repeat
from typing import Any, Final, NamedTuple

import pydantic
import pydantic_core
from jsonschema import Draft202012Validator, ValidationError, validators

from trilogue.durable.catalogue import exact_json
from trilogue.durable.catalogue.entries import DEFINITIONS, SCALAR, Schema
from trilogue.durable.catalogue.exact_json import Column, Number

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
_RARE: Final = frozenset(
    (
        *("allOf", "not", "if", "contains", "dependentRequired", "dependentSchemas", "patternProperties"),
        *("unevaluatedItems", "unevaluatedProperties", "$dynamicRef"),
    )
)
_TYPE_NAMES: Final[dict[type, set[str]]] = {
    str: {"string"},
    int: {"integer", "number"},
    Number: {"number"},
    bool: {"boolean"},
    type(None): {"null"},
    list: {"array"},
    dict: {"object"},
}
_BOUNDS: Final = {
    "minimum": operator.ge,
    "maximum": operator.le,
    "exclusiveMinimum": operator.gt,
    "exclusiveMaximum": operator.lt,
}
_LIMITS: Final[dict[type, dict[str, Callable[[Any, Any], Any]]]] = {
    int: _BOUNDS,
    Number: _BOUNDS,
    str: {"minLength": operator.ge, "maxLength": operator.le},
    list: {"minItems": operator.ge, "maxItems": operator.le},
    dict: {"minProperties": operator.ge, "maxProperties": operator.le},
}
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


class ScalarCheck(NamedTuple):
    """`validate` takes a JSON array. If `may_backtrack`, a short string can take it exponential time."""

    validate: Callable[[str], Any]
    may_backtrack: bool = False
    takes_digits: bool = False

    def errors(self, kind: type, column: Column) -> dict[int, str]:
        """Return the message for each invalid value, by its index."""
        texts = exact_json.column_texts(str if kind is Number and self.takes_digits else kind, column)
        try:
            self.validate(f"[{','.join(texts)}]")
        except pydantic.ValidationError as error:
            found = error.errors(include_url=False, include_context=False, include_input=False)
            if found[0]["loc"]:  # Otherwise the parser has refused the whole array.
                return {int(one["loc"][0]): one["msg"] for one in reversed(found)}
            message = found[0]["msg"]
        except ArithmeticError:
            message = "the number is out of range"
        else:
            return {}
        if len(column) == 1:
            return {0: message}
        return {at: text for at, one in enumerate(column) for text in self.errors(kind, [one]).values()}


def check_of_rules(rules: Schema) -> ScalarCheck | None:
    """Return the check for a `SCALAR` keyword. If this pydantic cannot build it, leave it to the worker's, and return None."""
    return _check_of_rules(json.dumps(rules))


@lru_cache(SCALARS_CACHED_MAX)
def _check_of_rules(rules: str) -> ScalarCheck | None:
    schema = json.loads(rules)
    if schema["type"] == "float":
        schema["allow_inf_nan"] = False  # A huge integer would become infinite.
    for engine in ({}, {"regex_engine": "python-re"}):  # The default engine takes linear time, but has no look-around.
        with contextlib.suppress(pydantic_core.SchemaError, TypeError, ValueError):
            validator = pydantic_core.SchemaValidator({"type": "list", "items_schema": (items := {**schema, **engine})})
            return ScalarCheck(validator.validate_json, items.get("regex_engine") == "python-re", schema["type"] == "decimal")
    return None


@cache
def check_of_format(name: str) -> ScalarCheck:
    item: Any = _FORMATS[name]
    return ScalarCheck(pydantic.TypeAdapter(list[item]).validate_json)


class MayBeSlow(Exception):
    """A check that had to be quick needs a step whose time does not depend on the size of the value alone."""


class SchemaCheck:
    """Checks the parts of one parsed value, which must stay alive meanwhile, because they are known by their `id`.

    `is_valid` checks a value against a rare schema. If `must_be_quick`, the methods may raise `MayBeSlow`.
    """

    def __init__(self, definitions: dict[str, Schema], is_valid: Callable[[Any, Schema], bool], must_be_quick: bool) -> None:
        self._definitions = definitions
        self._is_valid = is_valid
        self._must_be_quick = must_be_quick
        self._branches = defaultdict[int, dict[int, int | None]](dict)  # by the ids of the union and the value
        self._rejected = defaultdict[int, set[int]](set)  # the ids of some invalid values, by the id of the schema

    def resolved(self, schema: Any) -> Schema:
        """Return the definition that a schema refers to, or the schema itself if it is not a reference.

        Other documents are never fetched.
        """
        while type(schema) is dict and "$ref" in schema:
            schema = self._definitions.get(schema["$ref"].removeprefix(DEFINITIONS))
        return schema if type(schema) is dict else {}

    def valid(self, values: Column, schema: Any) -> Column:
        if type(schema) is not dict or not schema:
            return [] if schema is False else values
        return exact_json.items_of([self._valid(kind, column, schema) for kind, column in exact_json.by_kind(values).items()])

    def first_invalid(self, values: Column, schema: Any) -> int | None:
        rejected = self._rejected[id(schema)]
        if rejected.isdisjoint(map(id, values)):
            self._invalid_ids(values, schema)
        return next(compress(range(len(values)), map(rejected.__contains__, map(id, values))), None)

    def branches(self, values: Column, union: list[Schema]) -> list[int | None]:
        """Return the index of the first branch that each checked array, object or `Number` fits, or None."""
        return [*map(self._branches[id(union)].get, map(id, values))]

    def scalar_check(self, keyword: str, kind: type, schema: Schema) -> ScalarCheck | None:
        """Return pydantic's check of this kind of value for `SCALAR`, `pattern` or `format`, if one is needed."""
        check = None
        if keyword == SCALAR and kind in (str, int, Number):
            check = None if kind is Number and schema[SCALAR] == {"type": "float"} else check_of_rules(schema[SCALAR])
        elif keyword == "pattern" and kind is str and SCALAR not in schema:
            check = check_of_rules({"type": "str", "pattern": schema[keyword]})
        elif keyword == "format" and kind is str and schema[keyword] in _FORMATS:
            check = check_of_format(schema[keyword])
        if check is not None and check.may_backtrack and self._must_be_quick:
            raise MayBeSlow
        return check

    def _valid(self, kind: type, column: Column, schema: Any) -> Column:
        if type(schema) is not dict:
            return self.valid(column, schema)
        if not _RARE.isdisjoint(schema):
            if self._must_be_quick:
                raise MayBeSlow
            return [one for one in column if self._is_valid(one, schema)]
        if not (column := valid_alone(kind, column, schema)):
            return column
        for keyword in (SCALAR, "pattern", "format"):
            check = self.scalar_check(keyword, kind, schema) if keyword in schema else None
            if check is not None and (errors := check.errors(kind, column)):
                column = [one for at, one in enumerate(column) if at not in errors]
        if "$ref" in schema:
            column = self._valid(kind, column, self.resolved(schema))
        for keyword in ("anyOf", "oneOf"):
            if keyword in schema:
                column = self.valid_in_union(kind, column, schema[keyword], schema.get("discriminator"))
        if kind is list:
            return self._valid_arrays(column, schema)
        return self._valid_objects(column, schema) if kind is dict else column

    def valid_in_union(self, kind: type, column: Column, union: list[Schema], discriminator: Any = None) -> Column:
        known = self._branches[id(union)] if kind in (list, dict, Number) else {}
        unknown = [one for one in column if id(one) not in known] if known else column
        for rest, order in _attempts(kind, unknown, union, discriminator):
            for number in order:
                if not rest:
                    break
                valid = self._valid(kind, rest, union[number])
                if len(valid) == len(column) and kind not in (list, dict, Number):
                    return column
                if valid:
                    known.update(zip(map(id, valid), repeat(number)))
                    rest = [one for one in rest if id(one) not in known] if len(valid) < len(rest) else []
            known.update(zip(map(id, rest), repeat(None)))
        return [*compress(column, map(operator.is_not, map(known.get, map(id, column)), repeat(None)))]

    def _valid_arrays(self, arrays: Column, schema: Schema) -> Column:
        first = schema.get("prefixItems", ())
        for at, part in enumerate(first):
            if invalid := self._invalid_ids([one[at] for one in arrays if at < len(one)], part):
                arrays = [one for one in arrays if at >= len(one) or id(one[at]) not in invalid]
        if "items" in schema:
            rests = [one[len(first) :] for one in arrays] if first else arrays
            arrays = self._with_valid_parts(arrays, rests, schema["items"])
        return arrays

    def _valid_objects(self, objects: Column, schema: Schema) -> Column:
        fields, keys = schema.get("properties", {}), set[str]().union(*objects)
        for key in schema.get("required", ()):
            objects = [one for one in objects if key in one]
        # Constants come first, because they tell the branches of a union apart.
        for key in sorted(fields.keys() & keys, key=lambda key: type(fields[key]) is not dict or "const" not in fields[key]):
            if invalid := self._invalid_ids([one[key] for one in objects if key in one], fields[key]):
                objects = [one for one in objects if key not in one or id(one[key]) not in invalid]
        if "propertyNames" in schema:
            objects = self._with_valid_parts(objects, objects, schema["propertyNames"])
        if (others := schema.get("additionalProperties", True)) is not True and not keys <= fields.keys():
            parts = [[one[key] for key in one if key not in fields] if fields else one.values() for one in objects]
            objects = self._with_valid_parts(objects, parts, others)
        return objects

    def _with_valid_parts(self, containers: Column, parts: Column, schema: Any) -> Column:
        if not (invalid := self._invalid_ids(exact_json.items_of(parts), schema)):
            return containers
        return [one for one, own in zip(containers, parts, strict=True) if invalid.isdisjoint(map(id, own))]

    def _invalid_ids(self, values: Column, schema: Any) -> set[int]:
        if not values or len(valid := self.valid(values, schema)) == len(values):
            return set()
        invalid = {*map(id, values)}.difference(map(id, valid))
        self._rejected[id(schema)] |= invalid
        return invalid


def _attempts(kind: type, column: Column, union: list[Schema], discriminator: Any) -> Iterable[tuple[Column, Iterable[int]]]:
    """Split a column by its discriminator. Return each part with the order in which to try the union's branches."""
    if kind is not dict or type(discriminator) is not dict:
        return [(column, range(len(union)))]
    numbers = {branch.get("$ref"): number for number, branch in enumerate(union)}
    named = {tag: numbers.get(name, 0) for tag, name in discriminator.get("mapping", {}).items() if type(name) is str}
    tags = map(dict.get, column, repeat(discriminator.get("propertyName")))
    parts = exact_json.grouped([named.get(tag, 0) if type(tag) is str else 0 for tag in tags], column)
    return [(part, chain([first], range(first), range(first + 1, len(union)))) for first, part in parts.items()]


def valid_alone(kind: type, column: Column, schema: Schema) -> Column:
    """Return the values of one kind that pass the keywords which need neither another schema nor pydantic."""
    if (wanted := schema.get("type")) is not None:
        names = [wanted] if type(wanted) is str else wanted
        if _TYPE_NAMES[kind].isdisjoint(names):
            column = [*filter(is_whole, column)] if kind is Number and "integer" in names else []
    if not column:
        return column
    for keyword, passes in _LIMITS.get(kind, {}).items():
        if keyword in schema:
            sizes = column if kind is int else map(float if kind is Number else len, column)
            column = [*compress(column, map(passes, sizes, repeat(schema[keyword])))]
    if "const" in schema:
        column = _among(kind, column, [schema["const"]])
    if "enum" in schema:
        column = _among(kind, column, schema["enum"])
    # pydantic checks `multipleOf` for other numbers (`SCALAR`). Dividing floats would refuse 0.07 as a multiple of 0.01.
    if wanted == "integer" and type(factor := schema.get("multipleOf")) is int:
        column = [one for one in column if not (one if kind is int else int(float(one))) % factor]
    if kind is list and schema.get("uniqueItems"):
        take = partial(islice, iter(exact_json.canonical_texts(exact_json.items_of(column))))
        column = [one for one in column if len({*take(len(one))}) == len(one)]
    return column


def is_whole(number: Number) -> bool:
    return (exact := Decimal(number)) == exact.to_integral_value()


def _among(kind: type, column: Column, options: list[Any]) -> Column:
    kinds = (int, float) if kind in (int, Number) else (kind,)
    if not (options := [one for one in options if type(one) in kinds]):
        return []
    if kind in (list, dict):
        return [one for one in column if json.loads(exact_json.canonical(one)) in options]
    return [*compress(column, map({*options}.__contains__, map(float, column) if kind is Number else column))]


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
