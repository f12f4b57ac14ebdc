"""Marks the fields in a JSON argument that the catalogue has declared. Pure.

pydantic ignores unknown fields in JSON, and callers rely on that. But an outdated worker must not ignore a field that newer
code has declared. So the canonical text of an argument has a space before each such key, and no other spaces outside of its
strings. To every other reader, it is the same JSON.

A worker compares the marked fields with its own JSON Schema, to find those that it would ignore. So if the catalogue describes
the same code, no field is found.
"""

import json
import re
from typing import Any, Final

MARK: Final = " "
_STRING: Final = re.compile(r'( ?)("[^"\\]*+(?:\\.[^"\\]*+)*+")', re.DOTALL)
type Schema = dict[str, Any]
_ANYTHING: Final[Schema] = {}


class DeclaredKey(str):
    __slots__ = ()


def may_have_marks(text: str) -> bool:
    """Return False if the text has no marks. This is faster than parsing it."""
    return '{ "' in text or ', "' in text


def without_marks(text: str) -> str:
    return _STRING.sub(r"\2", text)


def parse_marked(text: str) -> Any:
    """Parse JSON, and turn its marked keys into `DeclaredKey`. Raises `ValueError`."""
    prefixed = _STRING.sub(lambda found: f'"{"+" if found[1] else "-"}{found[2][1:]}', text)
    return _unprefixed(json.loads(prefixed))


def _unprefixed(value: Any) -> Any:
    if type(value) is dict:
        return {DeclaredKey(key[1:]) if key[0] == "+" else key[1:]: _unprefixed(one) for key, one in value.items()}
    if type(value) is list:
        return [*map(_unprefixed, value)]
    return value[1:] if type(value) is str else value


class UnknownJsonFields:
    def __init__(self, schema: Schema) -> None:
        self._definitions = schema.get("$defs", {})
        self._found: dict[tuple[int, int], str | None] = {}  # Without it, nested unions would take exponential time.

    def first(self, data: Any, schema: Any) -> str | None:
        if type(data) not in (dict, list):
            return None
        schema = self._resolved(schema)
        if (key := (id(data), id(schema))) not in self._found:
            self._found[key] = self._search(data, schema)
        return self._found[key]

    def _search(self, data: Any, schema: Schema) -> str | None:
        if union := schema.get("anyOf") or schema.get("oneOf"):
            keys = [self.first(data, one) for one in union if self._may_fit(data, self._resolved(one))]
            return keys[0] if keys and None not in keys else None
        if type(data) is list:
            first = schema.get("prefixItems", ())
            parts = [(one, first[at] if at < len(first) else schema.get("items")) for at, one in enumerate(data)]
        else:
            fields, others = schema.get("properties"), schema.get("additionalProperties")
            others = others or next(iter(schema.get("patternProperties", {}).values()), None)
            if fields is not None and not others:
                for key in data:
                    if type(key) is DeclaredKey and key not in fields:
                        return str(key)
            parts = [(one, (fields or {}).get(key, others)) for key, one in data.items()]
        return next((found for one, part in parts if part and (found := self.first(one, part)) is not None), None)

    def _may_fit(self, data: Any, schema: Schema) -> bool:
        """Whether a union's branch has the value's type, required fields and constants."""
        wanted = "array" if type(data) is list else "object"
        if schema.get("type", wanted) != wanted:
            return False
        if type(data) is list:
            return True
        fields = schema.get("properties", {})
        constants = {key: one["const"] for key, one in fields.items() if type(one) is dict and "const" in one}
        has_required = all(key in data for key in schema.get("required", ()))
        return has_required and all(data.get(key, one) == one for key, one in constants.items())

    def _resolved(self, schema: Any) -> Schema:
        while type(schema) is dict and "$ref" in schema:
            schema = self._definitions.get(schema["$ref"].rpartition("/")[2])
        return schema if type(schema) is dict else _ANYTHING
