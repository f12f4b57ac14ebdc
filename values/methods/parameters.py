"""A parameter of an actor's method: its default, its constraints and its validators, which apply alike on every route."""

import contextlib
import dataclasses
import inspect
import typing
from enum import Enum
from functools import cached_property
from typing import Annotated, Any, Final, get_args, get_origin
from zlib import crc32

import pydantic
from pydantic.fields import FieldInfo

from trilogue.values.class_changes.names import without_names
from trilogue.values.codec import ValueCodec
from trilogue.values.conversion import validated_argument
from trilogue.values.json.json_fields import UnknownJsonFields
from trilogue.values.json.json_marks import may_have_marks, parse_marked
from trilogue.values.json.json_values import JsonSchemas
from trilogue.values.methods.arguments import (
    ArgumentDecoder,
    UntypedArgumentDecoder,
    ValidatorRaised,
    needs_validation,
    unexpected_field,
)
from trilogue.values.methods.typed_value import TypedValue
from trilogue.values.plain_data import migrated_plain
from trilogue.values.scalars import SCALARS
from trilogue.values.secret_marks import is_secret_class
from trilogue.values.shortcuts import Shortcut, shortcut_for
from trilogue.values.type_hints.hints import is_record
from trilogue.values.type_hints.models import hints_within, record_of
from trilogue.values.value_format import INPUT, PRIMITIVES, BadValue, Memory, Mismatch, join, split

_EMPTY: Final = inspect.Parameter.empty
_DOCUMENTATION: Final = ("title", "description", "examples", "json_schema_extra", "discriminator")
_UNTYPED: Final = ValueCodec()
_SEEN: Final = TypedValue(Any, "value")


class Parameter(TypedValue):
    """The codec of one parameter. Decoding treats its input as untrusted, and restricts its classes to those of `package`.

    `field` is the ``Field(…)`` that gives the parameter's default or makes it required, and None if the signature does.
    """

    _decoder: type[ArgumentDecoder] = ArgumentDecoder

    def __init__(self, hint: Any, parameter: inspect.Parameter, package: str) -> None:
        hint, self.field = _without_default(hint, parameter.default)
        self.is_required = parameter.default is _EMPTY if self.field is None else self.field.is_required()
        self._default = parameter.default if self.field is None else self.field.default
        if self._default is None and hint is not Any:
            hint = typing.Optional[hint]  # noqa: UP045
        super().__init__(hint, parameter.name)
        self._package = package
        if needs_validation(self.hint):
            self._loaded_as_is = frozenset()

    def default(self, others: dict[str, Any]) -> Any:
        """Return the value of an omitted argument, given the other arguments. Raises `BadValue`."""
        if self.field is None:
            return self._default
        value = self.field.get_default(call_default_factory=True, validated_data=others)
        try:
            return validated_argument(value, self.hint) if self.field.validate_default else value
        except Mismatch as error:
            raise error.within(self._name) from None

    def default_json(self) -> bytes | None:
        """Return the default as JSON, or None if there is none, or a factory creates it. Raises `BadValue`."""
        has_factory = self.field is not None and self.field.default_factory is not None
        return None if self.is_required or has_factory else self.dump_json(self._default)

    def load_json(self, text: str) -> Any:
        """Decode and validate JSON. A field that only newer code declares is refused."""
        if may_have_marks(text) and (schema := self._schema) is not None:
            with self._codec.naming():
                data = migrated_plain(parse_marked(text), self.hint, is_input=True)
                if (name := UnknownJsonFields(schema).first(data, schema)) is not None:
                    raise unexpected_field(name)
        return super().load_json(text)

    def load_encoded(self, encoded: bytes | str) -> Any:
        """Decode and validate JSON text, or bytes in the value codec."""
        return self.load_json(encoded) if isinstance(encoded, str) else self.load(encoded)

    # ------------------------------------------------------------------ for the later attempts of a call

    @property
    def has_computed_default(self) -> bool:
        """Whether a factory or a validator makes the default."""
        return self.field is not None and (self.field.default_factory is not None or bool(self.field.validate_default))

    def may_vary(self, *, is_plain_data: bool) -> bool:
        """Return whether decoding may run the user's code. That includes the code of a class that is built from plain data."""
        return self._has_validators or (is_plain_data and self._has_records)

    @cached_property
    def has_factories(self) -> bool:
        """Whether a class in the hint has a field whose default may differ each time."""
        options = (option for one in hints_within(self.hint, enters_records=True) for option in one.options)
        return any(is_record(one.cls) and record_of(one.cls, one.source, True).varying for one in options)

    @cached_property
    def has_secrets(self) -> bool:
        """Whether the hint has a class such as `SecretStr`."""
        return any(is_secret_class(cls) for one in hints_within(self.hint, enters_records=True) for cls in one.by_class)

    def has_drawn(self, value: Any, encoded: bytes | str) -> bool:
        """Return whether a factory may have completed the decoded value, because the caller's class lacked a field."""
        try:
            return self.has_factories and encoded not in (packed := self.dump(value), without_names(packed))
        except BadValue:
            return True

    def dump_seen(self, value: Any) -> bytes | None:
        """Serialize a decoded value for `load_seen`, or return None if a validator has returned something unstorable."""
        with contextlib.suppress(BadValue):
            return self._types_digest + _SEEN.dump(value)
        return None

    def dump_constant_default(self) -> bytes | None:
        """Like `dump_seen`, for the default. An object that is no plain value is left out, because its identity may matter."""
        is_copied = self.field is not None and not self.has_computed_default
        return self.dump_seen(self._default) if not self.is_required and (is_copied or _is_plain(self._default)) else None

    def has_seen_types(self, seen: bytes) -> bool:
        """Return whether the hint still has the types that it had when `dump_seen` ran."""
        return seen.startswith(self._types_digest)

    def load_seen(self, seen: bytes) -> Any:
        """Restore a value without validating it. It is converted if its declared type has changed. Raises `BadValue`."""
        packed = seen[len(self._types_digest) :]
        if not self.has_seen_types(seen):
            return self._without_rules._codec.load(packed)
        try:
            return _SEEN.load(packed)
        except BadValue:  # Its class has moved, or only the hint leads to it.
            return self._codec.load(packed)

    def load_accepted(self, encoded: bytes | str) -> Any:
        """Like `load_encoded`, for a value that was accepted before. Rules that a deploy has added since do not refuse it."""
        try:
            return self.load_encoded(encoded)
        except Exception as refusal:  # A validator may raise anything.
            with contextlib.suppress(Exception):
                return self._without_rules.load_encoded(encoded)
            raise refusal from None

    @cached_property
    def _without_rules(self) -> Parameter:
        holder = type("Hints", (), {"__annotations__": {"value": self.hint.source}})
        with contextlib.suppress(Exception):  # Only its metadata may make a type storable.
            bare = inspect.Parameter(self._name, inspect.Parameter.POSITIONAL_ONLY)
            return Parameter(typing.get_type_hints(holder)["value"], bare, self._package)
        return self

    @cached_property
    def _types_digest(self) -> bytes:
        types = [[cls.__qualname__ for cls in one.by_class] for one in hints_within(self.hint, enters_records=True)]
        return crc32(repr(types).encode()).to_bytes(4)

    @cached_property
    def _has_validators(self) -> bool:
        return any(one.has_validators for one in hints_within(self.hint, enters_records=True))

    @cached_property
    def _has_records(self) -> bool:
        return any(is_record(cls) for one in hints_within(self.hint, enters_records=False) for cls in one.by_class)

    # ------------------------------------------------------------------ the codec

    @cached_property
    def _schema(self) -> dict[str, Any] | None:
        with contextlib.suppress(Exception):  # A type's own schema hook may raise anything.
            return self.json_adapter.json_schema(schema_generator=_QuietSchemas)
        return None

    @cached_property
    def _shortcut(self) -> Shortcut | None:
        return None if self.may_vary(is_plain_data=self._decoder is not ArgumentDecoder) else shortcut_for(self.hint)

    def _dump(self, value: Any) -> bytes:
        try:
            return super()._dump(value)
        except Mismatch as mismatch:
            if not any(one.takes_input for one in hints_within(self.hint, enters_records=False)):
                raise
            try:  # Send the value as it is if the validators can convert it. This trial is made on a copy.
                packed = _UNTYPED.dump(value, Memory(sorts_sets=True))
                validated_argument(_UNTYPED.load(packed), self.hint)
            except Mismatch as refusal:
                raise refusal.within(self._name) from None
            except Exception:
                raise mismatch from None
        data, mark = split(packed)
        return join(data, [INPUT, mark, None], sealed=True)

    def _load(self, packed: bytes) -> Any:
        if self._shortcut is not None:
            with contextlib.suppress(Exception):  # The full codec handles the rest, and reports errors.
                return self._shortcut.decode(*split(packed))
        data, mark = self._codec.split(packed)
        try:
            return self._decoder(Memory(package=self._package)).decode_root(data, mark, self.hint)
        except ValidatorRaised as raised:
            error = raised.args[0]
        except Exception:
            with self._codec.naming():
                raise
        raise error


class UntypedParameter(Parameter):
    """The codec of a signal's value, which its sender has encoded without knowing the hint."""

    _decoder = UntypedArgumentDecoder


class _QuietSchemas(JsonSchemas):
    def emit_warning(self, kind: Any, detail: str) -> None:
        """Do not warn about the defaults that the schema leaves out."""


def _is_plain(value: Any) -> bool:
    if type(value) in (tuple, list, set, frozenset):
        return all(map(_is_plain, value))
    return type(value) in PRIMITIVES or type(value) in SCALARS or isinstance(value, Enum)


def _without_default(hint: Any, default: Any) -> tuple[Any, FieldInfo | None]:
    """Move the constraints of a ``Field(…)`` default into the hint, and a default in the hint out of it."""
    metadata = get_args(hint)[1:] if get_origin(hint) is Annotated else ()
    has_default = any(isinstance(one, FieldInfo) and not one.is_required() for one in metadata)
    if not (has_default or isinstance(default, FieldInfo | dataclasses.Field)):
        return hint, None
    field = FieldInfo.from_annotation(hint) if default is _EMPTY else FieldInfo.from_annotated_attribute(hint, default)
    documentation: dict[str, Any] = {name: one for name in _DOCUMENTATION if (one := getattr(field, name)) is not None}
    metadata = (*field.metadata, pydantic.Field(**documentation))
    return Annotated[field.annotation, *metadata], field
