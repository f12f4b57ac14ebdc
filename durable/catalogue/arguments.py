"""Checks a call's JSON arguments against the catalogue, and encodes them for its message. Pure.

- ``schema_check`` checks the structure. pydantic checks formats, patterns, and scalars that have the keyword `SCALAR`. So
  arguments that pass here also pass in the worker, unless a user-defined validator rejects them. Those validators run only in
  the worker.
- The encoding is canonical, so a repeated call with equal JSON has an equal body.
- pydantic reads a JSON number with a fraction or an exponent as a float. Where that would change a `Decimal` or an `int`, the
  number is rewritten as a string or as an integer.
- With `must_be_quick`, the time is linear in the size of the arguments. Where it might not be, `MayBeSlow` is raised.
- If a method's arguments have gained fields since it was first published, the declared ones are marked (``values.json_marks``).
"""

import contextlib
import json
from collections.abc import Iterable, Iterator, Mapping
from decimal import Decimal
from functools import partial
from itertools import repeat
from typing import Any, Final

from trilogue.actors.protocol.errors import InvalidArguments
from trilogue.actors.protocol.limits import DEFAULT_LIMITS
from trilogue.durable.catalogue import exact_json
from trilogue.durable.catalogue.entries import SCALAR, ClassDescription, Schema
from trilogue.durable.catalogue.exact_json import Column, Number, array_texts, texts_by_key
from trilogue.durable.catalogue.schema_check import Explainer, check_of_rules
from trilogue.values.json_marks import MARK
from trilogue.values.value_format import fenced

ERROR_CHARACTERS_MAX: Final = 400
EQUAL_HASHES_MAX: Final = 256
UNION_DEPTH_MAX: Final = 4


def encode_json(described: ClassDescription, method: str, text: str | bytes, must_be_quick: bool = False) -> dict[str, str]:
    """Encode arguments that are given as a JSON object.

    Empty text means no arguments. Raises `InvalidArguments` or `NotInCatalogue`.
    """
    described.method(method)
    values = exact_json.parse(text) if text.strip() else {}
    if type(values) is not dict:
        raise InvalidArguments(f"{_signature(described, method)} needs a JSON object with its arguments by name")
    _check_names(described, method, values)
    return {name: _Check(described, method, name, must_be_quick).encode(values[name]) for name in sorted(values)}


def encode_texts(
    described: ClassDescription,
    method: str,
    pairs: Iterable[tuple[str, str]],
    must_be_quick: bool = False,
    *,
    is_query: bool = True,
) -> dict[str, str]:
    """Encode (name, text) pairs from a query or a command line. Raises `InvalidArguments` or `NotInCatalogue`.

    Each text is read as JSON. If the result does not fit the parameter, the text is read as a string. A string parameter gets
    the text unchanged. In a query, so does an optional one, because a query expresses None by omitting the parameter.
    """
    texts: dict[str, str] = {}
    for name, text in pairs:
        if name in texts:
            raise InvalidArguments(f"the argument {name!r:.100} occurs more than once: write a list as JSON, such as [1,2]")
        texts[name] = text
    _check_names(described, method, texts)
    return {name: _Check(described, method, name, must_be_quick).encode_text(texts[name], is_query) for name in sorted(texts)}


def _check_names(described: ClassDescription, method: str, given: Mapping[str, object]) -> None:
    found = described.method(method)
    if unknown := [name for name in given if name not in found.parameters]:
        raise InvalidArguments(f"{_signature(described, method)} got an unexpected argument {unknown[0]!r:.100}")
    if missing := [name for name in found.required if name not in given]:
        raise InvalidArguments(f"{_signature(described, method)} is missing the argument {missing[0]!r}")


def _signature(described: ClassDescription, method: str) -> str:
    return f"{described.name}.{method}({', '.join(described.methods[method].parameters)})"


class _Check:
    def __init__(self, described: ClassDescription, method: str, name: str, must_be_quick: bool) -> None:
        self._label = f"{described.name}.{method}: {name}"
        self._schema = described.methods[method].parameters[name]
        self._mark = MARK if described.methods[method].has_new_fields else ""
        self._explainer = Explainer(described.definitions, must_be_quick)
        self._check = self._explainer.check
        self._checked: list[Any] = []  # The check knows values by their ids, which must not be reused.
        self._digits = 0

    def encode(self, value: Any) -> str:
        self._checked.append(value)
        if (error := self._explainer.error(value, self._schema)) is not None:
            text, half = self._label + error, ERROR_CHARACTERS_MAX // 2
            raise InvalidArguments(text if len(text) <= 2 * half else f"{text[:half]}…{text[-half:]}")
        return self._texts(self._schema, [value])[0]

    def encode_text(self, text: str, is_query: bool) -> str:
        string = exact_json.parse(json.dumps(text))
        if self._check.resolved(self._schema).get("type") == "string" or (is_query and self._is_plain_text(text)):
            return self.encode(string)
        try:
            return self.encode(exact_json.parse(text))
        except InvalidArguments as error:
            try:
                return self.encode(string)
            except InvalidArguments as as_string:
                raise (error if text.lstrip().startswith(("{", "[")) else as_string) from None

    def _is_plain_text(self, text: str) -> bool:
        """Return whether a query's text is a string for a union of scalars, even if it is also JSON."""
        options = [*self._options(self._schema)]
        types = {str(one.get("type", "object")) for one in options} - {"null"}
        if "string" not in types or not types <= {"string", "integer", "number", "boolean"}:
            return False
        if types == {"string"}:
            is_free = text != "null" and not any({"format", "enum", "const"} & one.keys() for one in options)
            return is_free or self._fits(json.dumps(text))
        # In `str | int`, 5 is the number, so only quotes can express the string.
        is_quoted = text.lstrip().startswith('"') and self._fits(text)
        return is_quoted and self._fits(json.dumps(text)) and not self._fits(exact_json.parse(text))

    def _options(self, schema: Any) -> Iterator[Schema]:
        schema = self._check.resolved(schema)
        if SCALAR in schema and "type" not in schema:  # A `Decimal` is a number or a string, but not text.
            yield {"type": "number"}
        elif union := schema.get("anyOf") or schema.get("oneOf"):
            for branch in union:
                yield from self._options(branch)
        else:
            yield schema

    def _fits(self, text: str) -> bool:
        try:
            self.encode(exact_json.parse(text))
        except InvalidArguments:
            return False
        return True

    # ------------------------------------------------------------------ encoding valid values

    def _texts(self, schema: Any, values: Column) -> list[str]:
        texts = exact_json.texts_by_kind(values, partial(self._column_texts, schema))
        return [*map(fenced, texts)] if self._is_secret(schema) else texts

    def _is_secret(self, schema: Any, depth: int = 0) -> bool:
        """Return whether the schema, a member of its union, or that of its keys is a secret's."""
        if type(schema) is not dict or depth > UNION_DEPTH_MAX:
            return False
        found = self._check.resolved(schema)
        inner = *found.get("anyOf", ()), *found.get("oneOf", ()), found.get("propertyNames")
        return "writeOnly" in schema or "writeOnly" in found or any(self._is_secret(one, depth + 1) for one in inner)

    def _column_texts(self, schema: Any, kind: type, column: Column) -> list[str]:
        if kind not in (Number, list, dict) or not (schema := self._check.resolved(schema)):
            return exact_json.column_texts(kind, column)
        if kind is Number and schema.get(SCALAR, {}).get("type") == "decimal":
            return [one if repr(near := float(one)) == one and not near.is_integer() else f'"{one}"' for one in column]
        if kind is Number and schema.get("type") == "integer":
            return [*map(self._integer_text, column)]
        if union := schema.get("anyOf") or schema.get("oneOf"):
            branches = self._check.branches(column, union)
            return texts_by_key(branches, column, lambda k, some: self._column_texts(k is not None and union[k], kind, some))
        if kind is list and schema.get("uniqueItems"):
            self._check_hashes(column, schema.get("items"))
        if kind is dict and "propertyNames" in schema:
            self._check_hashes(column, schema["propertyNames"])
        if kind is list:
            return self._array_texts(schema, column)
        return self._object_texts(schema, column) if kind is dict else column

    def _check_hashes(self, containers: Column, schema: Any) -> None:
        """Refuse numbers and UUIDs with equal hashes, because the worker's set or dict would take quadratic time."""
        if not (large := [one for one in containers if len(one) > EQUAL_HASHES_MAX]):
            return
        rules = self._check.resolved(schema).get(SCALAR, {})
        check = check_of_rules(rules) if rules.get("type") in ("int", "decimal", "uuid") else None
        for one in large:
            items = [*one]
            if check is not None:
                values = check.validate(self._texts({"items": schema}, [items])[0])
            elif int in map(type, items):
                values = [item for item in items if type(item) is int]
            else:
                continue
            hashes = []
            with contextlib.suppress(TypeError):  # A signalling NaN has no hash, so the worker refuses it.
                hashes = [*map(hash, values)]
            if len(hashes) - len({*hashes}) > EQUAL_HASHES_MAX:
                raise InvalidArguments(f"{self._label}: over {EQUAL_HASHES_MAX} items of a set or dict have equal hashes")

    def _integer_text(self, number: Number) -> str:
        self._digits += len(text := str(int(Decimal(number))))
        if self._digits > DEFAULT_LIMITS.body_bytes_max:
            raise InvalidArguments(f"{self._label}: its integers have more than {DEFAULT_LIMITS.body_bytes_max} digits in all")
        return text

    def _array_texts(self, schema: Schema, arrays: Column) -> list[str]:
        if not (first := schema.get("prefixItems")):
            return array_texts(arrays, partial(self._texts, schema.get("items")))
        parts = [*first, schema.get("items")]

        def of_size(size: int, some: Column) -> list[str]:
            if not 0 < size <= len(first):
                places = [min(at, len(first)) for at in range(size)] * len(some)
                return array_texts(some, lambda items: texts_by_key(places, items, lambda at, one: self._texts(parts[at], one)))
            columns = [self._texts(part, [*items]) for part, items in zip(first, zip(*some, strict=True), strict=False)]
            return [f"[{text}]" for text in map(",".join, zip(*columns, strict=True))]

        return texts_by_key([*map(len, arrays)], arrays, of_size)

    def _object_texts(self, schema: Schema, objects: Column) -> list[str]:
        fields, others = schema.get("properties", {}), schema.get("additionalProperties")
        if not (keys := sorted(fields.keys() & set[str]().union(*objects))):
            return exact_json.object_texts(objects, partial(self._texts, others))
        labels = {key: f"{self._mark}{exact_json.canonical(key)}:" for key in keys}
        texts = {key: self._texts(fields[key], [one[key] for one in objects if key in one]) for key in keys}
        if {*map(len, texts.values())} == {len(objects)} and {*map(len, objects)} == {len(keys)}:
            template = "{" + ",".join([label.replace("%", "%%") + "%s" for label in labels.values()]) + "}"
            return [*map(template.__mod__, zip(*texts.values(), strict=True))]
        orders = [*map(sorted, objects)]
        extra = [(key, one[key]) for one, order in zip(objects, orders, strict=True) for key in order if key not in labels]
        names = exact_json.column_texts(str, [key for key, _ in extra])
        rest = map(":".join, zip(names, self._texts(others, [value for _, value in extra]), strict=True))
        members = {key: map("".join, zip(repeat(labels[key]), texts[key])) for key in keys}
        return [f"{{{','.join([next(members.get(key, rest)) for key in order])}}}" for order in orders]
