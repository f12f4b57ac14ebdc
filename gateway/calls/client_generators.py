"""Adapts an OpenAPI document to client generators, which drop the operations that they cannot express. Pure. Rules:

1. Every schema accepts the same values as before.
2. A generator derives a class name from a schema's title, or from its place, and ignores case and punctuation. If that name is
   taken, the schema gets another title. Likewise, an operation whose module name is taken gets another id.
3. A keyword that a generator cannot express moves below an `if` that always holds. Validators follow it, and generators do not.

The names and the gaps are those of openapi-python-client.
"""

import re
from collections.abc import Callable, Iterator
from datetime import date, datetime
from itertools import count
from typing import Any, Final
from uuid import UUID

from trilogue.durable.catalogue.entries import Schema

_IMPORTED: Final = ("Any", "HTTPStatus", "Response", "T", "Unset", "UUID")
"""Names that the generated modules use themselves."""
_UNIONS: Final = ("anyOf", "oneOf")
_TYPES: Final[dict[str, tuple[type, ...]]] = {
    "string": (str,),
    "integer": (int,),
    "number": (int, float),
    "boolean": (bool,),
    "array": (list,),
}
_FORMATS: Final[dict[str, Callable[[str], object]]] = {
    "date": date.fromisoformat,
    "date-time": datetime.fromisoformat,
    "uuid": UUID,
}


def adapt(paths: dict[str, Any], components: dict[str, Schema]) -> dict[str, Schema]:
    adapter = _Adapter(components)
    adapted = adapter.components()
    operations = [operation for path in paths.values() for operation in path.values()]
    modules: set[tuple[str, str]] = set()
    # The ids CLASS.METHOD have priority over the derived ones, such as CLASS.METHOD.get.
    for operation in sorted(operations, key=lambda one: one["operationId"].count(".")):
        package = _folded(operation["tags"][0])
        name = next(one for one in _numbered(operation["operationId"], ".") if (package, _module_of(one)) not in modules)
        modules.add((package, _module_of(name)))
        operation["operationId"] = name
        places = [(one, one["name"]) for one in operation["parameters"] if one["in"] == "query" and "schema" in one]
        bodies = {"body": operation.get("requestBody", {}), "response_200": operation["responses"].get("200", {})}
        for place, holder in bodies.items():
            places += [(media, place) for media in holder.get("content", {}).values()]
        for holder, place in places:
            if (schema := adapter.inline(holder["schema"], name, place)) != holder["schema"]:
                holder["schema"] = schema
    return adapted


class _Adapter:
    """Adapts copies of one document's schemas, and keeps their class names distinct."""

    def __init__(self, components: dict[str, Schema]) -> None:
        self._components = components
        self._taken = {*map(_folded, _IMPORTED)}
        self._entered: list[str] = []  # The components that are being adapted, outermost first.
        self._adapted: dict[str, Schema] = {}
        self._titles: dict[str, str] = {}

    def components(self) -> dict[str, Schema]:
        for key, schema in self._components.items():
            if _is_class(schema):  # These have priority over the classes of inline schemas.
                title = schema.get("title", key).replace("/", " ")
                self._titles[key] = self._reserve("", key if _folded(title) in self._taken else title)
        for key in self._components:
            self._enter(key)
        return {key: self._adapted[key] for key in self._components}

    def inline(self, original: Schema | bool, parent: str, place: str) -> Schema:
        """Adapt a schema at `place` within the class or the operation `parent`."""
        if isinstance(original, bool):
            return {} if original else {"not": {}}
        if key := self._target(original):
            return self._reference(original, key)
        schema = self._expressible(original)
        if _is_class(schema):
            place += "_type_1" if None in schema.get("enum", ()) else ""
            if (title := self._reserve(parent, usual := schema.get("title") or place)) != usual:
                schema["title"] = title
            parent += title
        return self._with_parts(schema, parent, place)

    def _reserve(self, parent: str, title: str) -> str:
        title = next(one for one in _numbered(title, " ") if _folded(parent + one) not in self._taken)
        self._taken.add(_folded(parent + title))
        return title

    def _enter(self, key: str) -> None:
        if key in self._adapted:
            return
        self._entered.append(key)
        original = self._components[key]
        if self._target(original):  # A generator would create the target's class twice.
            self._adapted[key] = _hiding({**original}, *original)
        elif (title := self._titles.get(key)) is None:
            self._adapted[key] = self._with_parts(self._expressible(original), "", key)
        else:
            schema = self._expressible(original if title == original.get("title", key) else {**original, "title": title})
            self._adapted[key] = self._with_parts(schema, title, key)
        self._entered.pop()

    def _target(self, schema: Schema) -> str:
        """Return the key of the component for which the schema is only another name, or ""."""
        members = _members(schema)
        reference = (members[0] if len(members) == 1 else schema).get("$ref", "")
        return key if (key := reference.rpartition("/")[2]) in self._components else ""

    def _reference(self, schema: Schema, key: str) -> Schema:
        seen = {key}
        while (target := self._target(self._components[key])) and target not in seen:
            seen.add(key := target)
        reference = {name: value for name, value in schema.items() if name not in (*_UNIONS, "discriminator")}
        reference["$ref"] = f"#/components/schemas/{key}"
        if key not in self._titles:
            if key in self._entered and not self._titles.keys() & self._entered[self._entered.index(key) :]:
                return _hiding(reference, "$ref")  # Only classes can be recursive.
            if self._entered and self._entered[-1] not in self._titles:
                self._enter(key)
        return reference

    def _expressible(self, original: Schema) -> Schema:
        schema = {**original}
        if schema.get("format") == "binary":  # These bytes are text in JSON, and no file.
            _hiding(schema, "format")
        if "enum" in schema and not _is_class(schema):
            _hiding(schema, "enum")
        words = [one for one in schema.get("enum", ()) if type(one) is str and one[:1].isalpha()]
        if len({*map(_folded, words)}) < len(words):
            schema["x-enum-varnames"] = [f"VALUE_{at}" for at in range(sum(one is not None for one in schema["enum"]))]
        if schema.get("type") == "array" and not schema.get("prefixItems"):
            schema.setdefault("items", {})
        if schema.get("default") is not None and not self._takes_default(schema, schema["default"]):
            _hiding(schema, "default")
        return schema

    def _takes_default(self, schema: Schema, value: Any) -> bool:
        if members := _members(schema):
            resolved = (self._components.get(self._target(one), one) for one in members)
            return any(self._takes_default(one, value) for one in resolved if not self._target(one) and not _members(one))
        if type(value) not in _TYPES.get(str(schema.get("type")), ()):
            return False
        try:
            _FORMATS.get(schema.get("format", ""), str)(value)
        except ValueError, TypeError:
            return False
        return value in schema.get("enum", [schema.get("const", value)])

    def _with_parts(self, schema: Schema, parent: str, place: str) -> Schema:
        for keyword in _UNIONS:
            if keyword in schema:
                schema[keyword] = [self.inline(one, parent, f"{place}_type_{at}") for at, one in enumerate(schema[keyword])]
        items = [*schema.get("prefixItems", ()), *([schema["items"]] if "items" in schema else ())]
        items = [self.inline(one, parent, f"{place}_item" + f"_type_{at}" * (len(items) > 1)) for at, one in enumerate(items)]
        if "items" in schema:
            schema["items"] = items.pop()
        if items:
            schema["prefixItems"] = items
        if type(schema.get("additionalProperties")) is dict:
            schema["additionalProperties"] = self.inline(schema["additionalProperties"], parent, "additional_property")
        if "properties" in schema:
            properties, schema["properties"] = schema["properties"], {}
            owners = {_attribute_of(name): name for name in sorted(properties, key=str.isidentifier)}
            for name, one in properties.items():
                if owners[_attribute_of(name)] == name:
                    schema["properties"][name] = self.inline(one, parent, name)
                else:  # For example, "@type" beside "type".
                    pattern = "^" + re.sub(r"[\\^$.*+?()[\]{}|]", r"\\\g<0>", name) + "$"
                    schema["patternProperties"] = {**schema.get("patternProperties", {}), pattern: one}
        return schema


def _is_class(schema: Schema) -> bool:
    """Return whether a generator makes a class of the schema: a model, or an enumeration of strings or of integers."""
    if "enum" in schema:
        return {type(one) for one in schema["enum"] if one is not None} in ({str}, {int})
    return schema.get("type") == "object" and not _members(schema)


def _members(schema: Schema) -> list[Schema]:
    return [one for keyword in _UNIONS for one in schema.get(keyword, ()) if type(one) is dict]


def _hiding(schema: Schema, *keywords: str) -> Schema:
    """Move keywords out of a generator's sight, and return the schema. One with its own condition stays unchanged."""
    if not schema.setdefault("if", {}):
        schema["then"] = {**schema.get("then", {}), **{keyword: schema.pop(keyword) for keyword in keywords}}
    return schema


def _numbered(name: str, separator: str) -> Iterator[str]:
    yield name
    yield from (f"{name}{separator}{number}" for number in count(2))


def _folded(name: str) -> str:
    return re.sub(r"[\W_]", "", name).lower()


def _attribute_of(name: str) -> str:
    return re.sub(r"[^\w. -]", "", name)


def _module_of(name: str) -> str:
    spaced = re.sub("[A-Z]?[a-z]+", r" \g<0> ", name)
    return "_".join(re.findall(r"[^\W_]+", spaced)).lower()
