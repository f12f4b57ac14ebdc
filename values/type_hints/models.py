"""Dataclasses and pydantic models: their fields, and how to build an instance without running its validators.

Ray pickles a script's classes by value. Their hints may be text, which names things that only the script has. Without its hint,
a stored `Decimal` is only text. So an actor class carries the hints of all classes that it declares.
"""

import dataclasses
import sys
import traceback
import typing
from collections.abc import Callable, Iterable, Iterator
from enum import Enum
from functools import cached_property, lru_cache
from typing import Annotated, Any, get_args, get_origin
from zlib import crc32

import pydantic
from pydantic.fields import FieldInfo

from trilogue.values.class_changes.classes import attributes_of, set_attributes, slots_of
from trilogue.values.collections.references import DURABLE_CLASSES
from trilogue.values.type_hints import annotations
from trilogue.values.type_hints import hints as type_hints
from trilogue.values.type_hints.annotations import annotations_of, is_importable, refuse_members, variables_of, written_hints
from trilogue.values.type_hints.hints import ANY, Hint, Option, is_record, members_of
from trilogue.values.value_format import PRIMITIVES

_set = object.__setattr__
_CONSTANT_FACTORIES = (None, dataclasses.MISSING, *PRIMITIVES, *type_hints.COLLECTIONS, *DURABLE_CLASSES)


class RecordSchema:
    """Describes a dataclass or a pydantic model.

    `is_declared` is true if a type hint names the class, and false if only the stored data does. The class's own code and hints
    are used only if it is declared, because stored data alone must not decide which code runs. The exception is `__migrate__`,
    which a class defines for nothing but its stored data.
    """

    def __init__(self, cls: Any, source: Any, is_declared: bool) -> None:
        self.cls = cls
        self.is_declared = is_declared
        self.is_model = issubclass(cls, pydantic.BaseModel)
        self.is_root = issubclass(cls, pydantic.RootModel)
        self.has_slots = not self.is_model and any(vars(base).get("__slots__") for base in cls.__mro__)
        self.is_closed = self.has_slots and not cls.__dictoffset__ and len(slots_of(cls)) == len(dataclasses.fields(cls))
        """Whether an instance has no room for attributes that are not fields."""
        self.allows_extra = self.is_model and cls.model_config.get("extra") == "allow"
        self.whole = Hint(source) if is_declared else ANY
        self._fields: dict[str, Any] = {}
        self.hints: dict[str, Hint] = {}
        self.excluded: list[str] = []
        self._read_fields(variables_of(source))
        may_resolve = is_declared and "<locals>" not in cls.__qualname__
        self.unresolved = annotations.unresolved_in(cls) & self.hints.keys() if may_resolve else set()
        """The fields whose hints may name what the module defines later. They are stored as if they had no hint."""
        self._late_hints: dict[str, Hint] = {}
        self._globals_seen = 0
        decorators = getattr(cls, "__pydantic_decorators__", None) if is_declared else None
        validators = [*decorators.model_validators.values()] if decorators else []
        self.has_serializers = bool(decorators and (decorators.field_serializers or decorators.model_serializers))
        self.migrate: Callable[[Any], Any] | None = getattr(cls, "__migrate__", None)
        self.has_validators = bool(decorators and (validators or decorators.field_validators or decorators.validators))
        before = (one for one in reversed(validators) if one.info.mode == "before" and self.is_model)
        self.upgrades = {one.cls_var_name: one.func for one in before}
        """The model's "before" validators by name, in the order in which they run. They may convert older data."""
        self.initializers = self._initializers(validators) if is_declared else []
        """Functions that compute the attributes that are not fields. Such attributes are not stored."""
        self.stamp = crc32(repr([_code_of(one) for one in self.upgrades.values()]).encode())
        """Stored data that has this checksum needs none of the "before" validators (``class_changes.migrations``)."""
        has_hooks = self.has_serializers or self.migrate or self.upgrades or self.initializers
        self.is_simple = is_declared and not (self.is_root or self.allows_extra or self.excluded or has_hooks)

    def _read_fields(self, variables: Any) -> None:
        cls = self.cls
        if self.is_model:
            sources = self._model_hints() if self.is_declared else {}
            self._fields = dict(cls.model_fields)
        else:
            self._fields = {one.name: one for one in dataclasses.fields(cls)}
            self._fields |= {name: one.default for name, one in self._fields.items() if isinstance(one.default, FieldInfo)}
            sources = annotations_of(cls) if self.is_declared else {}
        for name, one in getattr(cls, "__pydantic_fields__", {}).items() if self.is_declared else ():
            for base in cls.__mro__:
                refuse_members(base, name, one.annotation)
        for name, field in self._fields.items():
            source = sources.get(name, Any)
            if not self.is_declared:
                self.hints[name] = ANY
            elif isinstance(field, FieldInfo) and field.exclude:
                self.excluded.append(name)
            else:
                metadata = field.metadata if isinstance(field, FieldInfo) else ()
                hint = Hint(Annotated[source, *metadata] if metadata else source, variables)
                holds_values = self.is_model and cls.model_config.get("use_enum_values") and _has_enum(hint)
                self.hints[name] = Hint(Annotated[source, _EnumValues]) if holds_values else hint

    def _model_hints(self) -> dict[str, Any]:
        self.cls.model_rebuild(raise_errors=False)
        return {name: one.annotation for name, one in self.cls.model_fields.items()}

    def _initializers(self, validators: list[Any]) -> list[Callable[[Any], Any]]:
        cls = self.cls
        if not self.is_model:
            names = [name for name, one in annotations_of(cls).items() if isinstance(one, dataclasses.InitVar)]
            if not all(hasattr(cls, name) for name in ("__post_init__", *names)):
                return []
            return [lambda value: value.__post_init__(*(getattr(cls, name) for name in names))]
        after = [one.func for one in validators if one.info.mode == "after" and one.func.__code__.co_argcount == 1]
        first = [lambda value: value.model_post_init(None)] if cls.__pydantic_post_init__ else []
        return [*first, *(after if cls.__private_attributes__ else ())]

    def late_hints(self) -> dict[str, Hint]:
        """Return the hints of the `unresolved` fields as they are now. A Ray worker gets these, and stores values by them."""
        if self._globals_seen != (count := len(annotations.globals_of(self.cls.__module__))):
            sources = self._model_hints() if self.is_model else annotations_of(self.cls)
            self._late_hints = {name: Hint(sources[name], variables_of(self.whole.source)) for name in self.unresolved}
            self._globals_seen = count
        return self._late_hints

    def default_of(self, name: str, others: dict[str, Any]) -> Any:
        field = self._fields[name]
        if not isinstance(field, FieldInfo):
            return field.default if field.default_factory is dataclasses.MISSING else field.default_factory()
        if field.is_required():
            return dataclasses.MISSING
        return field.get_default(call_default_factory=True, validated_data=others if self.is_declared else {})

    @cached_property
    def custom_fields(self) -> list[str]:
        hints = self.hints.items()
        return [name for name, hint in hints if any(one.is_custom for one in hints_within(hint, enters_records=False))]

    @cached_property
    def varying(self) -> frozenset[str]:
        """The fields whose default may differ each time."""
        names = () if self.is_root else self.hints
        return frozenset(name for name in names if self._fields[name].default_factory not in _CONSTANT_FACTORIES)

    def draws_for(self, data: dict[str, Any]) -> bool:
        """Whether `data` lacks a field that may get another value at each load, from its default or from the class's code."""
        has_code = self.migrate or self.upgrades or self.initializers
        return not data.keys() >= (self.hints.keys() if has_code else self.varying)

    def is_required(self, name: str) -> bool:
        field = self._fields[name]
        if isinstance(field, FieldInfo):
            return field.is_required()
        return field.default is dataclasses.MISSING and field.default_factory is dataclasses.MISSING

    def has_serializer(self, name: str) -> bool:
        decorators = self.cls.__pydantic_decorators__
        names = {one for serializer in decorators.field_serializers.values() for one in serializer.info.fields}
        return bool(decorators.model_serializers or {name, "*"} & names)

    @cached_property
    def names_by_alias(self) -> dict[str, str]:
        names = {name: name for name in self.hints}
        for name, hint in self.hints.items():
            for one in (self._fields[name], *getattr(hint.source, "__metadata__", ())):
                aliases = (one.alias, one.validation_alias, one.serialization_alias) if isinstance(one, FieldInfo) else ()
                names |= {alias: name for alias in aliases if isinstance(alias, str)}
        return names

    def unset_in(self, value: Any) -> list[str]:
        if not self.is_model:
            return []
        given = value.__pydantic_fields_set__
        return [name for name in self.hints if name not in given]

    def fields_of(self, value: Any) -> dict[str, Any]:
        """Return the attributes of an instance, which include its fields. The caller must not change the result."""
        if self.has_slots:
            return {name: getattr(value, name) for name in self.hints if hasattr(value, name)}
        return {**value.__dict__, **(value.__pydantic_extra__ or {})} if self.allows_extra else value.__dict__

    def others_of(self, value: Any) -> dict[str, Any]:
        if self.is_model:
            return dict(value.__pydantic_private__ or {})
        return {name: one for name, one in attributes_of(value).items() if name not in self._fields}

    def build(self, fields: dict[str, Any], others: dict[str, Any] | None = None) -> Any:
        """Build an instance without running validators. It takes ownership of the `fields` dict."""
        value = object.__new__(self.cls)
        if self.is_model:
            extra = {name: fields.pop(name) for name in [*fields] if name not in self._fields} if self.allows_extra else None
            _set(value, "__pydantic_fields_set__", {*fields, *(extra or ())})
            _set(value, "__dict__", fields)
            if not self.is_root:
                _set(value, "__pydantic_extra__", extra)
                _set(value, "__pydantic_private__", others)
        elif self.has_slots or others:
            set_attributes(value, {**fields, **(others or {})})
        else:
            _set(value, "__dict__", fields)
        return value


class _EnumValues:
    """Marks a field of a model with ``use_enum_values``, which may hold a member's value instead of the member."""

    @staticmethod
    def __get_pydantic_core_schema__(source: Any, handler: Any) -> Any:
        return handler(Any)


def _has_enum(hint: Hint) -> bool:
    return any(issubclass(one.cls, Enum) or any(map(_has_enum, one.parts)) for one in hint.options)


def _code_of(function: Any) -> Any:
    code = getattr(function, "__code__", None)
    return code and (code.co_code, code.co_names, [one for one in code.co_consts if isinstance(one, str | int | float)])


@lru_cache(type_hints.CLASSES_CACHED_MAX)
def record_of(cls: type, source: Any, is_declared: bool) -> RecordSchema:
    """Return the `RecordSchema` of a class. `source` is the class itself, or a generic alias of it."""
    return RecordSchema(cls, source, is_declared)


def hints_within(hint: Hint, *, enters_records: bool) -> Iterator[Hint]:
    """Yield a hint and the hints of its items at any depth. With `enters_records`, also those of its classes' fields."""
    entered: list[Any] = []
    waiting = [hint]
    while waiting:
        yield (hint := waiting.pop())
        for option in hint.options:
            waiting += option.parts
            if option.source not in entered:
                entered.append(option.source)
                if not is_record(option.cls):
                    waiting += members_of(option.source).values() if not option.parts else ()
                elif enters_records:
                    waiting += record_of(option.cls, option.source, True).hints.values()


def options_within(hint: Hint) -> Iterator[Option]:
    return (option for one in hints_within(hint, enters_records=True) for option in one.options)


def has_varying_defaults(hint: Hint) -> bool:
    return any(is_record(one.cls) and record_of(one.cls, one.source, True).varying for one in options_within(hint))


class CarriedHints(dict[type, dict[str, Any]]):
    """The hints that each class itself declares. It is unpickled as a plain dict."""

    def __reduce__(self) -> tuple[Any, ...]:
        return dict, ([*self.items()],)


def declared_classes(hints: Iterable[Any]) -> list[type]:
    options = (option for hint in hints for option in options_within(Hint(hint)))
    named = (cls for one in options for cls in (one.cls, get_origin(one.source) or one.source) if isinstance(cls, type))
    bases = dict.fromkeys(base for cls in named for base in cls.__mro__)
    return [cls for cls in bases if _package_of(cls) not in sys.stdlib_module_names or cls.__module__ == "__main__"]


def hints_to_carry(owner: type, hints: Iterable[Any]) -> CarriedHints:
    """Return the hints of `owner`, and of the classes that it and these hints name, as far as they may be pickled by value."""
    carried, waiting = CarriedHints(), declared_classes([owner, *hints]) if _is_in_cloudpickle() else []
    while waiting:
        cls = waiting.pop()
        may_travel = _package_of(cls) in ("__main__", _package_of(owner)) or not is_importable(cls)
        if may_travel and cls not in carried and (own := written_hints(cls)):
            resolved = annotations_of(cls)
            carried[cls] = {name: _portable(resolved[name], 0) for name in own}
            waiting += declared_classes(resolved.values())  # The class's codec may be older than a class that it names.
    return carried


def _is_in_cloudpickle() -> bool:
    """Python's own pickler sends all classes by name, and would refuse a hint that has a lambda."""
    return any("cloudpickle" in frame.f_globals.get("__name__", "") for frame, _ in traceback.walk_stack(sys._getframe()))


def _package_of(cls: type) -> str:
    return cls.__module__.partition(".")[0]


def _portable(hint: Any, depth: int) -> Any:
    """Return an equivalent hint without a `NewType` or an alias, which are pickled only by their names."""
    origin: Any = get_origin(hint)
    if isinstance(hint, typing.NewType):
        return _portable(hint.__supertype__, depth)
    if annotations.is_alias(alias := origin or hint):
        value = annotations.substituted(alias.__value__, variables_of(hint))
        return _portable(value, depth + 1) if depth < type_hints.ALIAS_DEPTH_MAX else Any
    return annotations.with_arguments(hint, tuple(_portable(one, depth) for one in get_args(hint)))
