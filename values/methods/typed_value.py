"""Encodes one argument or result of an actor's method, in the value codec or as JSON."""

import contextlib
import json
import math
import re
from collections import deque
from functools import cached_property
from typing import Any, Final

import pydantic
from msgpack import UnpackException, unpackb
from pydantic_core import from_json, to_json

from trilogue.values import conversion, json_values
from trilogue.values.class_changes.unknown_fields import records_in
from trilogue.values.codec import ValueCodec
from trilogue.values.json_values import JsonDecoder, json_form, with_exact_times
from trilogue.values.large.size_bounds import pack_bounded
from trilogue.values.plain_data import has_migrations, migrated_plain
from trilogue.values.type_hints.hints import Hint, is_record
from trilogue.values.type_hints.models import hints_within, options_within, record_of
from trilogue.values.value_format import BadValue, Memory, pack_small

# An encoded map, array or type-annotated value starts with one of these bytes.
_CONTAINER_BYTES = frozenset((*range(0x80, 0xA0), 0xC1, *range(0xDC, 0xE0)))
_UNTYPED: Final = ValueCodec()
_NOT_FINITE: Final = re.compile(rb"NaN|Infinity")


class TypedValue:
    """The codec for one type hint. Equal values have equal bytes in every process, apart from the order of a dict's items.

    All errors are `BadValue`, and mention `name`.
    """

    def __init__(self, hint: Any, name: str) -> None:
        self._codec = ValueCodec(hint, name)
        self._name = name
        self.hint = self._codec.hint
        self._dumped_as_is = self._loaded_as_is = self.hint.exact

    @cached_property
    def json_adapter(self) -> pydantic.TypeAdapter[Any]:
        source = json_values.json_hint(self.hint.source)
        return (self.hint if source is self.hint.source else Hint(source)).adapter

    def dump(self, value: Any) -> bytes:
        if type(value) in self._dumped_as_is:
            try:
                return pack_bounded(value) if type(value) in (str, bytes) else pack_small(value)
            except OverflowError, ValueError, TypeError:
                pass  # The full codec handles huge integers and invalid text.
        return self._dump(value)

    def load(self, packed: bytes) -> Any:
        if packed and packed[0] not in _CONTAINER_BYTES:
            try:
                if type(value := unpackb(packed)) in self._loaded_as_is:
                    return value
            except ValueError, UnpackException:
                pass  # The full codec reports the error.
        return self._load(packed)

    def dump_untyped(self, value: Any) -> bytes:
        """Serialize a value with its types, for a reader that may have another hint."""
        packed = self.dump(value)
        for _, one in records_in(value, enters_sets=True):
            if _excluded_in(type(one)):  # A reader that declares the class would drop those fields.
                TypedValue(type(one), self._name).dump(one)
        try:
            return _UNTYPED.dump(self.load(packed), Memory(sorts_sets=True, tags_all=self._has_serializers))
        except BadValue:
            return packed  # Only this hint can store the value, so only a reader with the same hint could load it.

    def dump_json(self, value: Any) -> bytes:
        """Encode a value as JSON, with pydantic's rules. Fields have their aliases, as in the value's JSON Schema."""
        try:
            return self.json_adapter.dump_json(with_exact_times(value), by_alias=True, warnings=False, fallback=json_form)
        except (ValueError, TypeError, RecursionError) as error:
            raise BadValue(f"the value cannot be represented in JSON: {error}").within(self._name) from None

    def show_json(self, value: Any) -> bytes:
        """Like `dump_json`, but a float that is not finite becomes "NaN", "Infinity" or "-Infinity", and not null."""
        text = self.dump_json(value)
        if value is None or b"null" not in text:
            return text
        plain = self.json_adapter.dump_python(with_exact_times(value), by_alias=True, warnings=False)
        if not _NOT_FINITE.search(to_json(plain, inf_nan_mode="constants", bytes_mode="hex", serialize_unknown=True)):
            return text
        return json.dumps(_named_floats(json.loads(text), plain), ensure_ascii=False, separators=(",", ":")).encode()

    def load_json(self, text: str) -> Any:
        try:
            if not (self._has_foreign_types or self._has_migrations):
                return self.json_adapter.validate_json(text)
            with self._codec.naming():
                data = migrated_plain(given := from_json(text), self.hint, is_input=True)
                by_name = None if data is given else True  # A migration returns names, and not aliases.
                data = json_values.with_foreign_types(data, self.hint) if self._has_foreign_types else data
            if not (self._has_foreign_types or by_name):
                return self.json_adapter.validate_json(text)
            return self.json_adapter.validate_python(data, strict=False, by_name=by_name)
        except pydantic.ValidationError as error:
            raise conversion.mismatch_of(error).within(self._name) from None

    def restore_json(self, text: str) -> Any:
        """Decode what `dump_json` has encoded. The validators run only if nothing else restores the value."""
        if json_values.has_conversions(self.hint):
            with contextlib.suppress(Exception):
                value = JsonDecoder().decode(json.loads(text), None, self.hint)
                if _unordered(json.loads(self.dump_json(value))) == _unordered(json.loads(text)):
                    return value
        return self.load_json(text)

    def _dump(self, value: Any) -> bytes:
        packed = self._codec.dump(value, memory := Memory(sorts_sets=True))
        if memory.has_attributes or self._has_excluded:
            self._check_excluded(value, packed)
        return packed

    def _check_excluded(self, value: Any, packed: bytes) -> None:
        """Refuse a field with `exclude=True`, unless loading gives it the same value, as a default or an initializer may."""
        records = records_in(value, enters_sets=True)
        holders = [(path, one, names) for path, one in records if (names := _excluded_in(type(one)))]
        twins = {}
        with contextlib.suppress(BadValue):  # An excluded field may have no default.
            twins = dict(records_in(self._codec.load(packed), enters_sets=True)) if holders else {}
        for path, one, names in holders:
            for name in names:
                if path not in twins or _stored_field(one, name) != _stored_field(twins[path], name):
                    text = f"{type(one).__name__}.{name} has exclude=True, so its value would be lost"
                    raise BadValue(f"{text}: remove that, and keep a secret in a SecretStr").within(self._name)

    def _load(self, packed: bytes) -> Any:
        return self._codec.load(packed, Memory(may_import=True))

    @cached_property
    def _has_excluded(self) -> bool:
        return any(is_record(one.cls) and _excluded_in(one.cls) for one in options_within(self.hint))

    @cached_property
    def _has_foreign_types(self) -> bool:
        return json_values.has_foreign_types(self.hint)

    @cached_property
    def _has_migrations(self) -> bool:
        return has_migrations(self.hint)

    @cached_property
    def _has_serializers(self) -> bool:
        return any(one.is_custom for one in hints_within(self.hint, enters_records=True))


def _excluded_in(cls: type) -> list[str]:
    return record_of(cls, cls, True).excluded


def _stored_field(record: Any, name: str) -> bytes | None:
    """Return the bytes of a field's value, or None if it cannot be stored, like a lock that a factory creates."""
    with contextlib.suppress(BadValue):
        return _UNTYPED.dump(getattr(record, name, None), Memory(sorts_sets=True))
    return None


def _named_floats(shown: Any, plain: Any) -> Any:
    """Return the JSON data `shown`, with the names of the floats of `plain` that became null in it."""
    if shown is None and isinstance(plain, float) and not math.isfinite(plain):
        return json.dumps(plain)
    if type(shown) is dict and isinstance(plain, dict) and len(shown) == len(plain):
        return dict(zip(shown, map(_named_floats, shown.values(), plain.values()), strict=True))
    if type(shown) is list and isinstance(plain, list | tuple | set | frozenset | deque) and len(shown) == len(plain):
        return [*map(_named_floats, shown, plain)]
    return shown


def _unordered(data: Any) -> Any:
    """Return parsed JSON with sorted arrays, because the order of a set's items differs between processes."""
    if type(data) is list:
        return sorted(map(_unordered, data), key=repr)
    return {key: _unordered(one) for key, one in data.items()} if type(data) is dict else data
