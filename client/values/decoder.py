"""Rebuilds a value from its data and type annotation.

This reverses ``encoder``, but also accepts data that other code wrote.
"""

from __future__ import annotations

import contextlib
import copy
from collections import defaultdict, deque
from collections.abc import Iterable
from dataclasses import MISSING
from enum import Enum, Flag
from itertools import repeat
from typing import Any, Final

import pydantic

from trilogue.client.values.classes import class_named, set_attributes
from trilogue.client.values.encoder import (
    BASES,
    FACTORIES,
    SECRETS,
    TAGS,
    URLS,
    Encoder,
    check,
    enum_data,
    is_numpy_scalar,
    item_hints,
    record_for,
)
from trilogue.client.values.hints import ANY, COLLECTIONS, UNDECLARED, Hint, Option, is_record, members_of
from trilogue.client.values.models import RecordSchema
from trilogue.client.values.scalars import SCALARS
from trilogue.client.values.value_format import PRIMITIVES, BadValue, Mark, Memory, Mismatch, Raw

_BY_TAG: Final = {tag: cls for cls, tag in TAGS.items()}
_NO_MARK: Final = (None, None, None)


def _is_expected(cls: type, hint: Hint, package: str) -> bool:
    """Whether the decoder may instantiate `cls` from untrusted data. The risk is that this runs the class's code."""
    if cls.__module__.partition(".")[0] in (package, "__main__") or cls in SCALARS or is_numpy_scalar(cls):
        return True
    return any(
        issubclass(cls, one) for one in hint.by_class if one.__module__.partition(".")[0] not in ("builtins", "collections")
    )


class Decoder:
    """Decodes values. Stored fields that a class no longer has are saved in `memory`."""

    __slots__ = ("_memory",)

    def __init__(self, memory: Memory) -> None:
        self._memory = memory

    def decode(self, data: Any, mark: Mark, hint: Hint) -> Any:
        """Return the value. Raises `Mismatch` if it does not fit the hint, and `BadValue` if it cannot be built."""
        if mark is None:
            if type(data) in hint.exact or hint.is_any:
                return data
            if hint.is_custom:
                self._keep_unknown(value := validated(data, hint), data)
                return value
        tag, detail, marks = mark or _NO_MARK
        cls = hint.implied.get(type(data)) if tag is None else self._class(tag, hint)
        option = None if cls is None else hint.by_class.get(cls) or hint.option_for(cls)
        if cls is None or option is None:
            declared = " | ".join(one.__qualname__ for one in hint.by_class)
            raise Mismatch(f"the stored value is a {tag or type(data).__name__}, but {declared} is declared")
        if mark is None and hint.is_ambiguous and cls in COLLECTIONS:
            with contextlib.suppress(Mismatch):  # Only pydantic can choose between list[int] and list[date].
                return validated(data, hint)
        value = self._build(cls, data, detail, marks, option)
        if hint.checks or hint.literals:
            check(value, hint, option)
        return value

    def _class(self, tag: str, hint: Hint) -> type | None:
        if tag in _BY_TAG:
            return _BY_TAG[tag]
        qualname = tag.partition(":")[2]
        declared = [cls for cls in hint.by_class if cls.__qualname__ == qualname]
        if known := self._memory.classes.get(tag) or (declared[0] if len(declared) == 1 else None):
            return known
        cls, package = class_named(tag), self._memory.package
        if package is not None and not _is_expected(cls, hint, package):
            raise BadValue(f"the class {cls.__module__}.{qualname} is not accepted here: declare it in the type hint")
        return cls

    def _build(self, cls: Any, data: Any, detail: Any, marks: Any, option: Option) -> Any:
        if cls in SCALARS:
            _expect(data, SCALARS[cls].data_type)
            try:
                return SCALARS[cls].load(data, detail)
            except (ValueError, ArithmeticError, LookupError) as error:
                raise Mismatch(f"the stored value is not a valid {cls.__name__}: {error}") from None
        if cls is list:
            return self._items(data, marks, option, cls)
        if cls is dict:
            return self._mapping(data, detail, marks, option)
        if cls in PRIMITIVES:
            return _primitive(cls, data)
        if cls not in TAGS and is_record(cls):
            return self._record(data, detail or {}, marks or {}, record_for(cls, option))
        if issubclass(cls, Enum):
            return _member(cls, data)
        if cls in SECRETS or cls in URLS or is_numpy_scalar(cls):
            _expect(data, *PRIMITIVES)
            return cls(data)
        return self._derived(cls, data, detail or {}, marks, option)

    def _derived(self, cls: Any, data: Any, detail: dict[str, Any], marks: Any, option: Option) -> Any:
        """Build an instance of a subclass of a built-in type. Only built-in methods are used, so no user constructor runs."""
        base: Any = next((one for one in BASES if issubclass(cls, one)), None)
        if base is None:
            raise Mismatch(f"a {cls.__qualname__} cannot be loaded")
        if issubclass(base, dict):
            value = base.__new__(cls)
            for key, item in self._mapping(data, detail, marks, option).items():
                base.__setitem__(value, key, item)
        elif base in (list, set, deque):
            value = base.__new__(cls)
            base.__init__(value, self._items(data, marks, option, cls), *([detail.get("maxlen")] if base is deque else []))
        elif base in COLLECTIONS:
            items = self._items(data, marks, option, cls)
            if len(items) != len(getattr(cls, "_fields", items)):
                raise Mismatch(f"the stored tuple has {len(items)} items, but {cls.__qualname__} has {len(cls._fields)}")
            value = base.__new__(cls, items)
        else:
            _expect(data, base)
            value = base.__new__(cls, data)
        if base is defaultdict:
            if "factory" not in detail:
                raise Mismatch("the stored dict has no default factory")
            set_attributes(value, {"default_factory": detail["factory"] and FACTORIES[detail["factory"]]})
        if detail.get("is_own_dict"):
            object.__setattr__(value, "__dict__", value)
        set_attributes(value, self._attributes(detail) or {})
        return value

    def _attributes(self, detail: dict[str, Any]) -> dict[str, Any] | None:
        if "attributes" not in detail:
            return None
        data, marks = detail["attributes"]
        return {name: self.decode(one, marks.get(name), ANY) for name, one in data.items()}

    def _items(self, data: Any, marks: Any, option: Option, cls: type) -> Any:
        _expect(data, list)
        if not (marks or option.is_fixed) and option.parts and option.parts[0].exact.issuperset(map(type, data)):
            return data
        return self._each(data, marks, item_hints(cls, option, len(data)))

    def _each(self, items: Iterable[Any], marks: Any, hints: Iterable[Hint], keys: Any = ()) -> list[Any]:
        values: list[Any] = []
        try:
            for item, hint in zip(items, hints, strict=False):
                values.append(self.decode(item, marks.get(len(values)) if marks else None, hint))
        except BadValue as error:
            raise error.within(f"[{keys[len(values)] if keys else len(values)!r}]") from None
        return values

    def _mapping(self, data: Any, detail: Any, marks: Any, option: Option) -> Any:
        key_hint = option.part(0)
        hint = option.part(1)
        members = {} if option.parts else members_of(option.source)
        if detail and "pairs" in detail:
            keys, items = data
        else:
            _expect(data, dict)
            keys, items = data, data.values()
            is_unmarked = not (marks or members)
            if is_unmarked and key_hint.exact.issuperset(map(type, keys)) and hint.exact.issuperset(map(type, items)):
                return data
        key_marks, item_marks = marks or (None, None)
        keys = self._each(keys, key_marks, repeat(key_hint))
        hints = (members.get(key, hint) for key in keys) if members else repeat(hint)
        return dict(zip(keys, self._each(items, item_marks, hints, keys), strict=True))

    def _record(self, data: Any, detail: dict[str, Any], marks: dict[str, Mark], record: RecordSchema) -> Any:
        if record.has_serializers and not detail:
            return self._deserialized(data, marks, record)
        if record.is_root:
            data = {"root": data}
        _expect(data, dict)
        if record.migrate is not None:
            data, marks = self._migrated(data, marks, record.migrate)
        if record.upgrades and not record.is_root and detail.get("stamp") != record.stamp:
            for upgrade in record.upgrades:
                takes_info = upgrade.__code__.co_argcount > 1 + hasattr(upgrade, "__self__")
                data, marks = (data, marks) if takes_info else self._migrated(data, marks, upgrade)
        fields = self._fields(data, marks, record)
        if record.is_simple and len(fields) == len(data) == len(record.hints):
            return record.build(fields)
        unknown = {name: Raw(one, marks.get(name)) for name, one in data.items() if name not in fields}
        if record.allows_extra:
            fields |= {name: self.decode(*unknown.pop(name), ANY) for name in [*unknown] if name not in record.excluded}
        missing = [name for name in record.hints if name not in fields]
        for name in (*missing, *record.excluded):
            if (default := record.default_of(name, fields)) is not MISSING:
                fields[name] = default
            elif record.is_model or record.cls.__dataclass_fields__[name].init:
                raise BadValue("the stored value lacks this field, and it has no default").within(f".{name}")
        value = record.build({name: fields[name] for name in record.hints if name in fields} | fields, self._attributes(detail))
        if record.initializers and (missing or record.excluded or not detail.get("complete")):
            self._initialize(value, record, [name for name in record.hints if name not in missing])
        if "unset" in detail and record.is_model:
            value.model_fields_set.difference_update(detail["unset"])
        if unknown:
            self._memory.unknown[id(value)] = value, unknown
        return value

    def _fields(self, data: dict[str, Any], marks: dict[str, Mark], record: RecordSchema) -> dict[str, Any]:
        """Decode the stored fields of the class. If a field's declared type has changed, pydantic converts its value."""
        fields = {}
        for name, hint in record.hints.items():
            if name in data:
                fields[name] = one = data[name]
                if marks or type(one) not in hint.exact:
                    try:
                        fields[name] = self._field(name, data, marks.get(name), record)
                    except BadValue as error:
                        raise error.within(f".{name}") from None
        return fields

    def _field(self, name: str, data: dict[str, Any], mark: Mark, record: RecordSchema) -> Any:
        hint = record.hints[name]
        try:
            return self.decode(data[name], mark, hint)
        except Mismatch as mismatch:
            if not record.is_declared:
                raise
            known = data["root"] if record.is_root else {key: one for key, one in data.items() if key in record.hints}
            try:
                has_validators = hasattr(record.cls, "__pydantic_decorators__")
                value = getattr(validated(known, record.whole), name) if has_validators else validated(data[name], hint)
            except Mismatch:
                raise mismatch from None
        self._keep_unknown(value, data[name])
        return value

    def _deserialized(self, data: Any, marks: dict[str, Mark], record: RecordSchema) -> Any:
        """Load data that the class's custom serializers wrote. Only the class's validators can parse such data."""
        if record.migrate is not None and type(data) is dict:
            data, marks = self._migrated(data, marks, record.migrate)
        forbids_extra = record.is_model and record.cls.model_config.get("extra") == "forbid" and type(data) is dict
        known = {name: one for name, one in data.items() if name in record.hints} if forbids_extra else data
        value = validated(known, record.whole)
        self._keep_unknown(value, data, marks)
        return value

    def _keep_unknown(self, value: Any, data: Any, marks: dict[str, Mark] | None = None) -> None:
        """Save the fields that pydantic dropped when it converted `data` to `value`, so that they can be written back."""
        if isinstance(value, list | tuple | deque) and type(data) is list:
            for one, item in zip(value, data, strict=False):
                self._keep_unknown(one, item)
        elif isinstance(value, dict) and type(data) is dict:
            self._keep_unknown([*value.values()], [*data.values()])
        elif is_record(type(value)) and type(data) is dict and not isinstance(value, pydantic.RootModel):
            fields = record_for(type(value), UNDECLARED).fields_of(value)
            if unknown := {name: Raw(one, (marks or {}).get(name)) for name, one in data.items() if name not in fields}:
                self._memory.unknown[id(value)] = value, unknown
            for name in fields.keys() & data.keys():
                self._keep_unknown(fields[name], data[name])

    def _migrated(self, data: dict[str, Any], marks: dict[str, Mark], migrate: Any) -> tuple[dict[str, Any], dict[str, Mark]]:
        """Pass the stored fields through the user's migration function. Nested instances appear as plain dicts."""
        shown, stored = {}, {}
        for name, one in data.items():
            mark, shown[name] = marks.get(name), copy.deepcopy(one)
            if mark is not None and _is_self_contained(mark):
                with contextlib.suppress(BadValue):  # The migration can still drop or rename an undecodable field.
                    shown[name] = self.decode(shown[name], mark, ANY)
            stored[name] = shown[name], copy.deepcopy(shown[name]), Raw(one, mark)
        untouched = dict(shown)
        fields = migrate(shown)
        fields = shown if fields is None else fields
        if not isinstance(fields, dict):
            raise BadValue(f"{migrate.__qualname__} must return the dict of fields, not a {type(fields).__name__}")
        data, marks = {}, {}
        for name, one in fields.items():
            sources = [name] if untouched.get(name, MISSING) is one else [key for key in stored if key not in fields]
            raw = next((raw for given, copied, raw in map(stored.__getitem__, sources) if given is one and copied == one), None)
            data[name], mark = raw or Encoder(self._memory).encode(one, ANY)
            marks |= {} if mark is None else {name: mark}
        return data, marks

    def _initialize(self, value: Any, record: RecordSchema, stored: list[str]) -> None:
        """Run the class's initializers to compute the attributes that are not stored.

        If an initializer changes a stored field, undo that change.
        """
        encoder = Encoder(self._memory)
        before = {name: copy.deepcopy(encoder.encode(getattr(value, name), record.hints[name])) for name in stored}
        for initialize in record.initializers:
            initialize(value)
        for name, encoded in before.items():
            with contextlib.suppress(BadValue):
                if encoder.encode(getattr(value, name), record.hints[name]) == encoded:
                    continue
            set_attributes(value, {name: self.decode(*encoded, record.hints[name])})


def validated(data: Any, hint: Hint) -> Any:
    """Convert the data with pydantic, or raise `Mismatch`."""
    try:
        return hint.validate(data)
    except pydantic.ValidationError as error:
        first = error.errors()[0]
        raise Mismatch(first["msg"]).within("".join(f".{part}" for part in first["loc"])) from None
    except pydantic.PydanticUserError as error:
        raise Mismatch(str(error).splitlines()[0]) from None


def _is_self_contained(mark: Mark) -> bool:
    """Whether a stored type annotation can be decoded without the type hint that was used to write it."""
    tag, detail, marks = mark
    if tag is None and detail is not None:
        return False
    tables = marks if type(marks) is list else [marks]
    is_declared_record = tag is not None and ":" in tag and not (detail or {}).get("undeclared") and type(marks) is dict
    return not is_declared_record and all(_is_self_contained(one) for table in tables for one in (table or {}).values())


def _expect(data: Any, *types: type) -> None:
    if type(data) not in types:
        raise Mismatch(f"the stored value is a {type(data).__name__}, but a {types[0].__name__} is expected")


def _primitive(cls: type, data: Any) -> Any:
    if cls is int and type(data) is str:
        return int(data, 16)
    if cls is str and type(data) is bytes:
        return data.decode(errors="surrogatepass")
    return float(data) if cls is float else data


def _member(cls: type[Enum], data: Any) -> Enum:
    with contextlib.suppress(KeyError, TypeError):
        return cls._value2member_map_[data]
    for member in cls.__members__.values():
        if enum_data(member) == data:
            return member
    if issubclass(cls, Flag) and type(data) is int:
        with contextlib.suppress(ValueError):
            return cls(data)
    raise Mismatch(f"{cls.__qualname__} has no member with the value {data!r}")
