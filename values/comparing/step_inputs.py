"""Reduces the inputs of a step (``functions``) to a digest, with which a replay compares them in any process.

- A digest is the msgpack array ``[parts, shapes]`` (``input_parts``). Each input counts by its contents.
- No resource counts, and no record of the surroundings that can change: that is a client.
- An input that changes while the step runs does not count, such as a log. Until the step has returned, only constants do.
- An *exempt* input leaves only its label. Exempting it in either attempt is enough, so one deploy may change and exempt it.
- A step need not read all that it captures. So the actor counts only while no other task can change it, and without its large
  fields. Once an attempt has read `CAPTURED_ITEMS_MAX`, only small captured values count.

An edit of a record's class leaves the contents of equal values equal:

- A field that equals its default is left out, at any depth. So a deploy may add or remove such a field.
- The *shape* of a class has its name and the checksums of its defaults. A replay reads by the recorded shapes, so a default
  that has changed since neither hides a difference nor makes one.
- A renamed class takes the recorded name if that is its alias, or no longer names a class.
- A factory may draw another value each time, and is not called. A field that was added with one does not count.
"""

import dataclasses
import math
import sys
from collections import OrderedDict, deque
from collections.abc import Collection, Iterable, Mapping, Sequence
from functools import partial
from typing import Any, Final, NamedTuple

import msgpack
import pydantic

from trilogue.values.collections.references import DURABLE_CLASSES
from trilogue.values.comparing import digests
from trilogue.values.comparing.digests import UNSTORABLE, ContentsReader, checksum_of, record_fields
from trilogue.values.comparing.functions import FIELD_ITEMS_MAX, InputFinder, StepInput, literals_of, parameters_of
from trilogue.values.comparing.input_parts import NO_CONTENTS, Change, InputPart, Role, changes_between
from trilogue.values.comparing.surroundings import Surroundings
from trilogue.values.value_format import PRIMITIVES

_EMPTY_FACTORIES: Final = (list, tuple, dict, set, frozenset, deque, OrderedDict, str, bytes, int, float, *DURABLE_CLASSES)
CAPTURED_ITEMS_MAX: Final = 2_000_000
SMALL_ITEMS_MAX: Final = 128
SHOWN_CHARACTERS_MAX: Final = 500  # For all inputs of a step.
RECORD_FIELDS_MAX: Final = 256  # A record with more fields is compared as one value.
_NONE: Final = checksum_of(None)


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
            if isinstance(make, type) and digests.is_record_class(make):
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


class InputReader(InputFinder):
    def __init__(self, surroundings: Surroundings, captured_items_max: int = CAPTURED_ITEMS_MAX) -> None:
        super().__init__(surroundings)
        self.resource_ids = surroundings.resource_ids
        self.actor_class = surroundings.code
        self.captured_items, self._captured_items_max = 0, captured_items_max

    def read(self, work: partial[Any], exempt: Collection[str], key: str, is_alone: bool, digest: bytes = b"") -> InputsReading:
        return InputsReading(self, work, exempt, key, is_alone, digest)

    def items_max_for(self, one: StepInput) -> float:
        return math.inf if one.is_argument or self.captured_items < self._captured_items_max else SMALL_ITEMS_MAX

    def label_of(self, one: StepInput) -> str:
        if type(one.value) is self.actor_class:
            return "self"
        return one.name if one.is_argument and one.name else one.place

    def unknown_among(self, work: partial[Any], exempt: Collection[str]) -> tuple[str, list[str]] | None:
        """Return one of these names that the step lacks, with the names that it has in its place. Return None if all fit."""
        positional, by_keyword, _ = parameters_of(work.func)
        values: dict[str, Any] = dict.fromkeys((*positional, *by_keyword, *work.keywords))
        values |= {label: one.value for one in self.inputs_of(work) if (label := self.label_of(one)).isidentifier()}
        for name in (one for one in exempt if one not in values):
            label, _, field = name.partition(".")
            if label not in values:
                return name, [*values]
            if values[label] is not None and field not in (fields := record_fields(values[label]) or ()):
                return name, [label, *(f"{label}.{one}" for one in fields)]
        return None


class InputsReading:
    """The inputs of one step, as they were before its run.

    `key` is the step's own, and `is_alone` says that the attempt has no other task. A replay passes the recorded `digest`.
    """

    def __init__(
        self, reader: InputReader, work: partial[Any], exempt: Collection[str], key: str, is_alone: bool, digest: bytes = b""
    ) -> None:
        recorded, shapes, *_ = msgpack.unpackb(digest, unicode_errors="surrogatepass") if digest else ((), ())
        self._recorded = [InputPart(*one[: len(InputPart._fields)]) for one in recorded]
        self._reader = reader
        self._exempt = exempt
        self._values = ShapedReader(reader.resource_ids, shapes)
        self._room = SHOWN_CHARACTERS_MAX
        self._parts: dict[str, InputPart] = {}
        self._shown: list[tuple[str, str]] = []
        self.changeable: dict[str, StepInput] = {}  # The inputs that the step may change, by their labels.
        positional, by_keyword, defaults = parameters_of(work.func)
        order = {name: at for at, name in enumerate((*positional, *by_keyword))}
        inputs = [one for one in reader.inputs_of(work, exempt) if is_alone or type(one.value) is not reader.actor_class]
        for one in sorted(inputs, key=lambda one: (not one.is_argument, order.get(one.name, len(order)))):
            label = reader.label_of(one)
            if one.is_argument or not (label in defaults and label in self._parts):  # An argument replaces a default.
                self._add(one, label, defaults, key)
        for name in (one for one in defaults if one not in self._parts):
            self._parts[name] = self._part_of(name, Role.DEFAULT, defaults[name], SMALL_ITEMS_MAX, name)
        self._literals = [self._part_of("", Role.LITERAL, one, SMALL_ITEMS_MAX) for one in literals_of(work.func)]

    def _add(self, one: StepInput, label: str, defaults: Mapping[str, Any], key: str) -> None:
        reader, value, items = self._reader, one.value, self._values.items
        role = Role.ACTOR if type(value) is reader.actor_class else one.role
        part = self._part_of(label, role, ... if one.is_outside else value, reader.items_max_for(one), one.name)
        if part.role > Role.KEYWORD:
            reader.captured_items += self._values.items - items
        elif (key and type(value) is str and value == key) or self._is_default(part, value, defaults):
            part = part._replace(role=Role.OPTIONAL)
        while part.label in self._parts:  # A keyword may have the name of a variable.
            part = part._replace(label=f"{part.label}'")
        self._parts[part.label] = part
        counts = part.checksum not in (None, NO_CONTENTS) and role != Role.ACTOR
        if counts or one.is_argument:
            self._shown.append((one.name, part.shown if counts else "…"))
        if counts and not (one.is_argument and part.is_constant):
            self.changeable[part.label] = one

    def _is_default(self, part: InputPart, value: Any, defaults: Mapping[str, Any]) -> bool:
        if part.label not in defaults:
            return False
        default = defaults[part.label]
        return value is default or NO_CONTENTS != part.checksum == self._checksum_of(part, default, SMALL_ITEMS_MAX)

    def _checksum_of(self, part: InputPart, value: Any, items_max: float) -> int | None:
        return self._part_of(part.label, part.role, value, items_max).checksum

    def _part_of(self, label: str, role: int, value: Any, items_max: float, name: str | None = None) -> InputPart:
        """Read a value. It is shown only if it has a `name`, by which a secret is recognized."""
        if label in self._exempt:
            return InputPart(label, Role.EXEMPT, None)
        fields = None if type(value) in PRIMITIVES or id(value) in self._reader.resource_ids else record_fields(value)
        if role == Role.ACTOR:
            read = {field: self._values.read(one, min(items_max, FIELD_ITEMS_MAX)) for field, one in (fields or {}).items()}
        elif (fields and self._reader.is_client(value, fields)) or (
            contents := self._values.read(value, items_max)
        ) is UNSTORABLE:
            return InputPart(label, role, NO_CONTENTS, "…", False)
        elif fields is None or len(fields) > RECORD_FIELDS_MAX or type(contents) is not dict:
            return InputPart(label, role, checksum_of(contents), self._show(value, name), type(contents) in PRIMITIVES)
        else:
            read = {"": contents["record"][0], **contents["record"][1]}
        exempt = [one.removeprefix(f"{label}.") for one in self._exempt if one.startswith(f"{label}.")]
        checksums: dict[str, int | None] = {field: checksum_of(one) for field, one in read.items() if one is not UNSTORABLE}
        checksums |= dict.fromkeys(exempt)
        shown = "…" if exempt or role == Role.ACTOR else self._show(value, name)
        visible = {} if name is None or digests.is_secret_name(name) else digests.visible_fields(value)
        texts = {field: self._show(one, field) for field, one in visible.items() if checksums.get(field) is not None}
        named = {field: (one, texts.get(field, "…") if field else type(value).__name__) for field, one in checksums.items()}
        return InputPart(label, role, checksum_of(checksums), shown, False, named)

    def _show(self, value: Any, name: str | None) -> str:
        if name is None:
            return ""
        text = digests.shown_value(value, name) if self._room > 0 else "…"
        self._room -= len(text)
        return text

    @property
    def preview(self) -> str:
        """The beginning of the inputs. It shows neither the actor nor what does not count."""
        return digests.joined(self._shown)

    def before_run(self) -> bytes:
        return self._digest([label for label in self.changeable if not self._parts[label].is_constant])

    def after_run(self) -> bytes:
        items, changed = self._values.items, list[str]()
        for label, one in self.changeable.items():
            part = self._parts[label]
            if self._checksum_of(part, one.value, self._reader.items_max_for(one)) != part.checksum:
                changed.append(label)
            self._reader.captured_items += 0 if one.is_argument else self._values.items - items
            items = self._values.items
        return self._digest(changed)

    def _digest(self, changing: Collection[str]) -> bytes:
        parts = [InputPart(label, one.role, None) if label in changing else one for label, one in self._parts.items()]
        kept = [one for one in parts if one.role != Role.DEFAULT or (one.is_constant and one.checksum != _NONE)]
        literals = [(one.label, one.role, one.checksum) for one in self._literals]
        return digests.packed([[*kept, *literals], self._values.shapes])

    def changes(self) -> list[Change]:
        return changes_between(self._recorded, [*self._parts.values(), *self._literals])
