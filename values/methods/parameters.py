"""A parameter of an actor's method: its default, its constraints and its validators, which apply alike on every route.

An argument of a Python call is decoded with the rules that pydantic applies to a JSON call:

- The validators in the parameter's hint are applied once, here, in the worker. So are those in the hints of a plain dataclass's
  fields, because its constructor ignores them. A model has been validated by the caller that created it.
- A custom serializer's output is left to those validators, so that they do not run twice.
- A field that the class lacks is refused, unless the caller has left it unset.
- The sender of a signal does not know its type. So plain data that stands for a model or a dataclass is validated in full.
"""

import contextlib
import copy
import dataclasses
import inspect
import typing
from collections.abc import Iterable
from enum import Enum
from functools import cached_property, lru_cache
from typing import Annotated, Any, Final, get_args, get_origin
from zlib import crc32

import pydantic
from pydantic import ValidationError
from pydantic.fields import FieldInfo

from trilogue.values import value_format
from trilogue.values.class_changes.held_names import check_converted
from trilogue.values.class_changes.names import bare_mark, without_names
from trilogue.values.codec import ValueCodec
from trilogue.values.conversion import mismatch_of, validated, validated_argument
from trilogue.values.decoder import Decoder
from trilogue.values.encoder import Encoder, record_for, serialized
from trilogue.values.json_marks import UnknownJsonFields, may_have_marks, parse_marked
from trilogue.values.json_values import JsonSchemas
from trilogue.values.methods.typed_value import TypedValue
from trilogue.values.overlay import overlay_of
from trilogue.values.plain_data import migrated_plain
from trilogue.values.scalars import SCALARS
from trilogue.values.shortcuts import Shortcut, shortcut_for
from trilogue.values.type_hints.hints import ANY, CLASSES_CACHED_MAX, Hint, Option, is_record
from trilogue.values.type_hints.models import RecordSchema, has_varying_defaults, hints_within, options_within
from trilogue.values.value_format import UNEXPECTED_FIELD, BadValue, Mark, Memory, Mismatch, Raw, is_secret_class

_EMPTY: Final = inspect.Parameter.empty
_DOCUMENTATION: Final = ("title", "description", "examples", "json_schema_extra", "discriminator")
_UNTYPED: Final = ValueCodec()
_SEEN: Final = TypedValue(Any, "value")


class ValidatorRaised(BaseException):
    """Carries an exception of a validator that is not a refusal, such as `TerminalError`, past the codec's error handling."""


@lru_cache(CLASSES_CACHED_MAX)
def needs_validation(hint: Hint) -> bool:
    """Whether the hint, or that of an item, has validators. The fields of its classes do not count."""
    return any(one.has_validators for one in hints_within(hint, enters_records=False))


def unexpected_field(name: object, owner: str = "this type") -> BadValue:
    refusal = BadValue(f"{owner} {UNEXPECTED_FIELD} {name!r:.100}: the caller and the worker have different versions of it")
    refusal.is_unexpected_field = True
    return refusal


class ArgumentDecoder(Decoder):
    __slots__ = ("_defers", "_validates")

    def __init__(self, memory: Memory) -> None:
        super().__init__(memory)
        self._defers = False  # Whether validators will be applied to the value that is being decoded.
        self._validates = True  # False within a model.

    def decode_root(self, data: Any, mark: Mark, hint: Hint) -> Any:
        """Return the validated argument. Raises `BadValue` or `ValidatorRaised`."""
        if not needs_validation(hint):
            return super().decode_root(data, mark, hint)
        outer, self._defers = self._defers, True
        try:
            value = self.decode(data, mark[1], ANY) if mark and mark[0] == value_format.INPUT else self.decode(data, mark, hint)
        except Mismatch:  # The caller has declared another type. Perhaps the validators accept its plain data.
            value = self._validated(copy.deepcopy(plain := migrated_plain(data, hint)), hint)
            check_converted(value, data, mark)
            self._keep_unknown(value, plain, None, hint)
            return value
        finally:
            self._defers = outer
        return self._validated(value, hint)

    def decode(self, data: Any, mark: Mark, hint: Hint) -> Any:
        if not (self._defers and hint.is_custom):
            return super().decode(data, mark, hint)
        if mark is not None and not value_format.is_only_secret(mark):  # The data is the value itself, as in a reply.
            value = super().decode(data, mark, hint)
            output = serialized(value, hint) if overlay_of(value) is None else None
            return value if output is None else output[0]
        if _holds_dicts(data):
            data = migrated_plain(data, hint)
            self._keep_unknown(validated(copy.deepcopy(data), hint), data, None, hint)
        return data

    def _validated(self, value: Any, hint: Hint) -> Any:
        try:
            return validated_argument(value, hint)
        except Mismatch as refusal:  # A `Mismatch` would make the enclosing value try to convert this one.
            raise BadValue(refusal.args[0]).within(refusal.path) from None
        except Exception as error:
            raise ValidatorRaised(error) from None

    def _record(self, data: Any, detail: dict[str, Any], marks: dict[Any, Mark], record: RecordSchema) -> Any:
        outer = self._defers, self._validates
        self._defers = False
        self._validates &= not hasattr(record.cls, "__pydantic_validator__")
        try:
            return super()._record(data, detail, marks, record)
        finally:
            self._defers, self._validates = outer

    def _fields(self, data: dict[str, Any], marks: dict[str, Mark], record: RecordSchema) -> dict[str, Any]:
        names = [name for name in _validated_fields(record) if name in data] if self._validates else ()
        if not names:
            return super()._fields(data, marks, record)
        fields = super()._fields({name: one for name, one in data.items() if name not in names}, marks, record)
        for name in names:
            try:
                fields[name] = self._validated_field(name, data[name], marks.get(name), record)
            except BadValue as error:
                raise error.within(f".{name}") from None
        return {name: fields[name] for name in record.hints if name in fields}

    def _validated_field(self, name: str, data: Any, mark: Mark, record: RecordSchema) -> Any:
        hint = record.hints[name]
        if not record.is_required(name):  # pydantic does not validate a default.
            with contextlib.suppress(BadValue, KeyError):  # A factory may need the other fields.
                default = record.default_of(name, {})
                default_data, default_mark = Encoder(self._memory).encode(default, hint)
                if default_data == data and mark in (default_mark, bare_mark(data, default_mark)):
                    return default
        return self.decode_root(data, mark, hint)

    def _derived(self, cls: Any, data: Any, detail: dict[str, Any], marks: Any, option: Option) -> Any:
        outer = self._defers
        # pydantic does not validate the items of the user's own collection classes.
        self._defers &= hasattr(cls, "_fields") or option.cls.__module__.partition(".")[0] in ("builtins", "collections")
        try:
            return super()._derived(cls, data, detail, marks, option)
        finally:
            self._defers = outer

    def _check_unknown_item(self, cls: type, field: object) -> None:
        raise unexpected_field(field, cls.__qualname__)

    def _check_unknown(self, unknown: dict[str, Raw], unset: Iterable[str], record: RecordSchema) -> None:
        for name, (data, _) in unknown.items():
            is_untouched = name in unset and not (data and type(data) in (list, dict))  # It may have been changed in place.
            if name not in record.excluded and not is_untouched:
                raise unexpected_field(name, record.cls.__qualname__)

    def _keep_unknown(self, value: Any, data: Any, marks: dict[str, Mark] | None, hint: Hint) -> None:
        try:
            kept = hint.serialize(value) if _holds_dicts(data) else None
        except Exception:  # The user's serializers may raise anything.
            return
        if dropped := _dropped_keys(data, kept):
            raise unexpected_field(dropped[0])


class UntypedArgumentDecoder(ArgumentDecoder):
    __slots__ = ()

    def _exactly(self, data: Any, mark: Mark, hint: Hint) -> Any:
        cls = hint.implied.get(type(data)) if mark is None or mark[0] is None else None
        if cls is None or not is_record(cls):
            return super()._exactly(data, mark, hint)
        record = record_for(cls, hint.by_class[cls])
        declared = [one for part in hints_within(hint, enters_records=True) for one in part.by_class]
        self._memory.classes |= {f"{one.__module__}:{one.__qualname__}": one for one in declared}
        adapter = record.whole.adapter
        given = self.decode(data, mark, ANY)
        if (migrated := migrated_plain(given, record.whole, is_input=True)) is not given:
            data = migrated
        try:
            value = adapter.validate_python(copy.deepcopy(migrated), by_alias=True, by_name=True)
        except ValidationError as error:  # As in `_validated`.
            refusal = mismatch_of(error)
            raise BadValue(refusal.args[0]).within(refusal.path) from None
        may_drop_keys = record.upgrades or record.excluded
        if not may_drop_keys and _dropped_keys(data, adapter.dump_python(value, by_alias=True, warnings=False)):
            self._keep_unknown(value, data, None, record.whole)
        return value


@lru_cache(CLASSES_CACHED_MAX)
def _validated_fields(record: RecordSchema) -> list[str]:
    return [name for name, hint in record.hints.items() if needs_validation(hint)]


def _holds_dicts(data: Any) -> bool:
    return type(data) is dict or (type(data) is list and any(map(_holds_dicts, data)))


def _dropped_keys(data: Any, kept: Any) -> list[Any]:
    if type(data) is dict and type(kept) is dict:
        return [key for key in data if key not in kept] or _dropped_keys([*data.values()], [*map(kept.get, data)])
    if type(data) is list and type(kept) is list and len(data) == len(kept):
        return [key for one, other in zip(data, kept, strict=True) for key in _dropped_keys(one, other)]
    return []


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
        return self.field is not None and (self.field.default_factory is not None or bool(self.field.validate_default))

    def may_vary(self, *, is_plain_data: bool) -> bool:
        """Return whether decoding may run the user's code. That includes the code of a class that is built from plain data."""
        return self._has_validators or (is_plain_data and self._has_records)

    @cached_property
    def has_factories(self) -> bool:
        return has_varying_defaults(self.hint)

    @cached_property
    def has_secrets(self) -> bool:
        return any(is_secret_class(one.cls) for one in options_within(self.hint))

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
        data, mark = value_format.split(packed)
        return value_format.join(data, [value_format.INPUT, mark, None], sealed=True)

    def _load(self, packed: bytes) -> Any:
        if self._shortcut is not None:
            with contextlib.suppress(Exception):  # The full codec handles the rest, and reports errors.
                return self._shortcut.decode(*value_format.split(packed))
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
    return type(value) in value_format.PRIMITIVES or type(value) in SCALARS or isinstance(value, Enum)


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
