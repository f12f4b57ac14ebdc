"""Decodes an argument of a Python call with the rules that pydantic applies to a JSON call. Rules:

1. The validators in the parameter's hint are applied once, here, in the worker. So are those in the hints of a plain
   dataclass's fields, because its constructor ignores them. A model has been validated by the caller that created it.
2. A custom serializer's output is left to those validators, so that they do not run once to read it and once more for rule 1.
3. A field that the class lacks is refused, unless the caller has left it unset.
4. The sender of a signal does not know its type. So plain data that stands for a model or a dataclass is validated in full.
"""

import contextlib
import copy
from collections.abc import Iterable
from functools import lru_cache
from typing import Any

from pydantic import ValidationError

from trilogue.values.class_changes.held_names import check_converted
from trilogue.values.class_changes.names import bare_mark
from trilogue.values.conversion import mismatch_of, validated, validated_argument
from trilogue.values.decoder import Decoder
from trilogue.values.encoder import Encoder, record_for, serialized
from trilogue.values.overlay import overlay_of
from trilogue.values.plain_data import migrated_plain
from trilogue.values.secret_marks import is_only_secret
from trilogue.values.type_hints.hints import ANY, CLASSES_CACHED_MAX, Hint, Option, is_record
from trilogue.values.type_hints.models import RecordSchema, hints_within
from trilogue.values.value_format import INPUT, UNEXPECTED_FIELD, BadValue, Mark, Memory, Mismatch, Raw


class ValidatorRaised(BaseException):
    """Carries an exception of a validator that is not a refusal, such as `TerminalError`, past the codec's error handling."""


@lru_cache(CLASSES_CACHED_MAX)
def needs_validation(hint: Hint) -> bool:
    """Whether the hint, or that of an item, has validators. The fields of its classes do not count."""
    return any(one.has_validators for one in hints_within(hint, enters_records=False))


def unexpected_field(name: object, owner: str = "this type") -> BadValue:
    """Return the refusal of a field."""
    refusal = BadValue(f"{owner} {UNEXPECTED_FIELD} {name!r:.100}: the caller and the worker have different versions of it")
    refusal.is_unexpected_field = True
    return refusal


class ArgumentDecoder(Decoder):
    """Decodes one argument."""

    __slots__ = ("_defers", "_validates")

    def __init__(self, memory: Memory) -> None:
        super().__init__(memory)
        self._defers = False  # Whether validators will be applied to the value that is being decoded (rule 2).
        self._validates = True  # False within a model.

    def decode_root(self, data: Any, mark: Mark, hint: Hint) -> Any:
        """Return the validated argument. Raises `BadValue` or `ValidatorRaised`."""
        if not needs_validation(hint):
            return super().decode_root(data, mark, hint)
        outer, self._defers = self._defers, True
        try:
            value = self.decode(data, mark[1], ANY) if mark and mark[0] == INPUT else self.decode(data, mark, hint)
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
        if mark is not None and not is_only_secret(mark):  # The data is the value itself, as in a reply.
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
    """Decodes a value that was encoded without its hint (rule 4)."""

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
    """Return the keys in `data` that are missing at the same place in `kept`."""
    if type(data) is dict and type(kept) is dict:
        return [key for key in data if key not in kept] or _dropped_keys([*data.values()], [*map(kept.get, data)])
    if type(data) is list and type(kept) is list and len(data) == len(kept):
        return [key for one, other in zip(data, kept, strict=True) for key in _dropped_keys(one, other)]
    return []
