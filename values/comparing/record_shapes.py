"""Reads records so that an edit of their classes leaves the contents of equal values equal. Rules:

1. A field that equals its default is left out, at any depth. So a deploy may add or remove such a field.
2. The *shape* of a class has its name and the checksums of its defaults. A replay reads by the recorded shapes, so a default
   that has changed since neither hides a difference nor makes one.
3. A renamed class takes the recorded name if that is its alias, or no longer names a class.
4. A factory may draw another value each time, and is not called. A field that was added with one does not count.
"""

import dataclasses
import sys
from collections import OrderedDict, deque
from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import Any, Final, NamedTuple

import pydantic

from trilogue.values.collections.references import DURABLE_CLASSES
from trilogue.values.comparing.digests import UNSTORABLE, ContentsReader, checksum_of, is_record_class

_EMPTY_FACTORIES: Final = (list, tuple, dict, set, frozenset, deque, OrderedDict, str, bytes, int, float, *DURABLE_CLASSES)


class RecordShape(NamedTuple):
    """What a digest keeps of a class. The order of the fields is the stored format."""

    name: str
    module: str  # Empty unless the class is a variable of its module.
    defaults: Mapping[str, int | None]  # A checksum for each field, or None if None is left out.


class _Factory(NamedTuple):
    make: Any


class _Recorded(NamedTuple):
    """A default of which only the checksum is left."""

    checksum: int | None


class _Reading(NamedTuple):
    shape: RecordShape
    defaults: dict[str, Any]  # The contents that are left out, a `_Recorded`, or `...` for any contents.


class ShapedReader(ContentsReader):
    """Reads the inputs of one step. `recorded` has the shapes of an earlier attempt."""

    __slots__ = ("_classes", "_recorded")

    def __init__(self, skipped: Collection[int] = (), recorded: Iterable[Sequence[Any]] = ()) -> None:
        super().__init__(skipped)
        self._recorded = [RecordShape(*one) for one in recorded]
        self._classes: dict[type, _Reading] = {}

    @property
    def shapes(self) -> list[RecordShape]:
        """The shapes of the classes that have been read."""
        return [one.shape for one in self._classes.values()]

    def _of_record(self, cls: type, fields: Mapping[str, Any]) -> Any:
        shape, defaults = self._classes.get(cls) or self._learn(cls)
        named = {}
        for name in sorted(fields):
            if (contents := self.contents(fields[name])) is UNSTORABLE:
                return UNSTORABLE
            if not _is_left_out(contents, defaults.get(name)):
                named[name] = contents
        return {"record": [shape.name, named]}

    def _of_named_tuple(self, value: Any) -> Any:
        """It counts as a sequence, so only the fields that were added are left out."""
        shape, defaults = self._classes.get(type(value)) or self._learn(type(value))
        if len(items := self.each(value)) <= len(shape.defaults):
            return items
        named = zip(value._fields, items, strict=True)
        return [one for name, one in named if name in shape.defaults or not _is_left_out(one, defaults[name])]

    def _learn(self, cls: type) -> _Reading:
        declared = _defaults_of(cls)
        recorded = self._take_shape(cls, declared.keys())
        checksums, defaults = dict[str, int | None](), dict[str, Any]()
        module = cls.__module__ if _class_in(cls.__module__, cls.__name__) is cls else ""
        reading = self._classes[cls] = _Reading(recorded or RecordShape(cls.__name__, module, checksums), defaults)
        for name, default in declared.items():
            contents = self._of_default(default)
            checksum = checksums[name] = None if contents is None or contents is ... else checksum_of(contents)
            if recorded is not None and name not in recorded.defaults:
                defaults[name] = contents
            elif recorded is not None and recorded.defaults[name] != checksum:
                defaults[name] = _Recorded(recorded.defaults[name])
            elif checksum is not None:
                defaults[name] = contents
        return reading

    def _of_default(self, default: Any) -> Any:
        """Return the contents of a default, or `...` if only a call of its factory could tell."""
        if type(default) is _Factory:
            make = default.make
            if isinstance(make, type) and is_record_class(make):
                return {"record": [(self._classes.get(make) or self._learn(make)).shape.name, {}]}
            code = getattr(make, "__code__", None)
            is_literal = code is not None and not (code.co_names or code.co_freevars or code.co_argcount)
            if not (is_literal or make in _EMPTY_FACTORIES):
                return ...
            default = make()
        reader = ShapedReader()  # The bound of the value that is being read does not apply.
        reader._classes, reader._recorded = self._classes, self._recorded
        return reader.read(default)

    def _take_shape(self, cls: type, fields: Collection[str]) -> RecordShape | None:
        named = [one for one in self._recorded if one.name == cls.__name__]
        found = [one for one in named if one.module == cls.__module__] or named
        shape = next(iter(found or (one for one in self._recorded if _was_renamed(one, cls, {*fields}))), None)
        if shape is not None:
            self._recorded.remove(shape)
        return shape


def _is_left_out(contents: Any, default: Any) -> bool:
    if type(default) is _Recorded:
        return contents is None if default.checksum is None else checksum_of(contents) == default.checksum
    return default is ... or contents is default or (type(contents) is type(default) and contents == default)


def _was_renamed(shape: RecordShape, cls: type, fields: set[str]) -> bool:
    holders = {_class_in(module, shape.name) for module in (shape.module, cls.__module__)} - {None}
    if holders:
        return holders == {cls}
    return shape.module in sys.modules and (fields <= shape.defaults.keys() or fields >= shape.defaults.keys())


def _class_in(module: str, name: str) -> type | None:
    found = getattr(sys.modules.get(module), "__dict__", {}).get(name)
    return found if isinstance(found, type) else None


def _defaults_of(cls: Any) -> dict[str, Any]:
    """Return the default of each field, which is None if it has none."""
    if issubclass(cls, tuple):
        return {name: cls._field_defaults.get(name) for name in cls._fields}
    if issubclass(cls, pydantic.BaseModel):
        return {name: _default_in(one) for name, one in cls.model_fields.items()}
    return {one.name: _default_in(one) for one in dataclasses.fields(cls) if one.compare}


def _default_in(field: Any) -> Any:
    if field.default_factory not in (None, dataclasses.MISSING):
        return _Factory(field.default_factory)
    if isinstance(field.default, pydantic.fields.FieldInfo):  # As in a dataclass of pydantic.
        return _default_in(field.default)
    is_required = field.is_required() if isinstance(field, pydantic.fields.FieldInfo) else field.default is dataclasses.MISSING
    return None if is_required else field.default
