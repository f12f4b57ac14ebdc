"""Has pydantic check a column of scalars (``exact_json``) against a `SCALAR` keyword or a `format`. Pure."""

import contextlib
import ipaddress
import json
from collections.abc import Callable
from functools import cache, lru_cache
from typing import Any, Final, NamedTuple

import pydantic
import pydantic_core

from trilogue.durable.catalogue.entries import Schema
from trilogue.durable.catalogue.exact_json import Column, Number, column_texts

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


class ScalarCheck(NamedTuple):
    """`validate` takes a JSON array. If `may_backtrack`, a short string can take it exponential time."""

    validate: Callable[[str], Any]
    may_backtrack: bool = False
    takes_digits: bool = False

    def errors(self, kind: type, column: Column) -> dict[int, str]:
        """Return the message for each invalid value, by its index."""
        texts = column_texts(str if kind is Number and self.takes_digits else kind, column)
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


def check_of_format(name: str) -> ScalarCheck | None:
    """Return the check for a `format`, or None if it has none."""
    return _check_of_format(name) if name in _FORMATS else None


@cache
def _check_of_format(name: str) -> ScalarCheck:
    item: Any = _FORMATS[name]
    return ScalarCheck(pydantic.TypeAdapter(list[item]).validate_json)
