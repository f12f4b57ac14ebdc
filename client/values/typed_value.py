"""Encodes one argument or result of an actor's method, in the value codec or as JSON."""

from __future__ import annotations

from functools import cached_property
from typing import Any

import pydantic
from msgpack import UnpackException, unpackb

from trilogue.client.values.codec import ValueCodec
from trilogue.client.values.hints import Hint
from trilogue.client.values.json_hints import json_hint
from trilogue.client.values.value_format import BadValue, Memory, pack_exact

# An encoded map, array or type-annotated value starts with one of these bytes.
_CONTAINER_BYTES = frozenset((*range(0x80, 0xA0), 0xC1, *range(0xDC, 0xE0)))


class TypedValue:
    """The codec for one type hint. Equal values have equal bytes in every process, apart from the order of a dict's items.

    All errors are `BadValue`, and mention `name`. If `package` is set, decoding treats its input as untrusted, and restricts
    the classes that it instantiates (see `Memory.package`).
    """

    def __init__(self, hint: Any, name: str, package: str | None = None) -> None:
        self._codec = ValueCodec(hint, name)
        self._name = name
        self._package = package
        self.hint = self._codec.hint
        self._exact = self.hint.exact

    @cached_property
    def json_adapter(self) -> pydantic.TypeAdapter[Any]:
        """The pydantic adapter that defines the values' JSON and its schema."""
        source = json_hint(self.hint.source)
        return (self.hint if source is self.hint.source else Hint(source)).adapter

    def dump(self, value: Any) -> bytes:
        """Serialize a value in the binary format of `ValueCodec`."""
        if type(value) in self._exact:
            try:
                packed: bytes = pack_exact(value)
                return packed
            except (OverflowError, ValueError, TypeError):
                pass  # The full codec handles huge integers and invalid text.
        return self._codec.dump(value, Memory(sorts_sets=True))

    def load(self, packed: bytes) -> Any:
        """Decode what `dump` has encoded."""
        if packed and packed[0] not in _CONTAINER_BYTES:
            try:
                if type(value := unpackb(packed)) in self._exact:
                    return value
            except (ValueError, UnpackException):
                pass  # The full codec reports the error.
        return self._codec.load(packed, Memory(package=self._package))

    def dump_json(self, value: Any) -> bytes:
        """Encode a value as JSON, with pydantic's rules. Fields have their aliases, as in the value's JSON Schema."""
        try:
            return self.json_adapter.dump_json(value, by_alias=True, warnings=False)
        except (ValueError, TypeError) as error:
            raise BadValue(f"the value cannot be represented in JSON: {error}").within(self._name) from None

    def load_json(self, text: str) -> Any:
        """Decode and validate JSON, with pydantic's rules."""
        try:
            return self.json_adapter.validate_json(text)
        except pydantic.ValidationError as error:
            first = error.errors()[0]
            raise BadValue(first["msg"]).within(".".join(map(str, (self._name, *first["loc"])))) from None
