"""Reduces the inputs of a step (``functions``) to a digest, with which a replay compares them in any process. Rules:

1. A digest is the msgpack array ``[parts, shapes]`` (``input_parts``, ``record_shapes``). Each input counts by its contents.
2. No resource counts, and no record of the surroundings that can change: that is a client.
3. An input that changes while the step runs does not count, such as a log. Until the step has returned, only constants do.
4. An *exempt* input leaves only its label. Exempting it in either attempt is enough, so one deploy may change and exempt it.
5. A step need not read all that it captures. So the actor counts only while no other task can change it, and without its large
   fields. Once an attempt has read `CAPTURED_ITEMS_MAX`, only small captured values count.
"""

import math
from collections.abc import Collection, Mapping
from functools import partial
from typing import Any, Final

import msgpack

from trilogue.values.comparing.digests import UNSTORABLE, checksum_of, packed, record_fields
from trilogue.values.comparing.functions import FIELD_ITEMS_MAX, InputFinder, StepInput, literals_of, parameters_of
from trilogue.values.comparing.input_parts import NO_CONTENTS, Change, InputPart, Role, changes_between
from trilogue.values.comparing.previews import is_secret_name, joined, shown_value, visible_fields
from trilogue.values.comparing.record_shapes import ShapedReader
from trilogue.values.comparing.surroundings import Surroundings
from trilogue.values.value_format import PRIMITIVES

CAPTURED_ITEMS_MAX: Final = 2_000_000
SMALL_ITEMS_MAX: Final = 128
SHOWN_CHARACTERS_MAX: Final = 500  # For all inputs of a step.
RECORD_FIELDS_MAX: Final = 256  # A record with more fields is compared as one value.
_NONE: Final = checksum_of(None)


class InputReader(InputFinder):
    """Reads the inputs of the steps of one attempt."""

    def __init__(self, surroundings: Surroundings, captured_items_max: int = CAPTURED_ITEMS_MAX) -> None:
        super().__init__(surroundings)
        self.resource_ids = surroundings.resource_ids
        self.actor_class = surroundings.code
        self.captured_items, self._captured_items_max = 0, captured_items_max

    def read(self, work: partial[Any], exempt: Collection[str], key: str, is_alone: bool, digest: bytes = b"") -> InputsReading:
        """Read the inputs of this work."""
        return InputsReading(self, work, exempt, key, is_alone, digest)

    def items_max_for(self, one: StepInput) -> float:
        """Return how many items of this input may be read."""
        return math.inf if one.is_argument or self.captured_items < self._captured_items_max else SMALL_ITEMS_MAX

    def label_of(self, one: StepInput) -> str:
        """Return the name of an input in a digest, in a reason, and among the exempt ones."""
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
        elif (key and type(value) is str and value == key) or (
            label in defaults and self._equals(part, value, defaults[label])
        ):
            part = part._replace(role=Role.OPTIONAL)
        while part.label in self._parts:  # A keyword may have the name of a variable.
            part = part._replace(label=f"{part.label}'")
        self._parts[part.label] = part
        counts = part.checksum not in (None, NO_CONTENTS) and role != Role.ACTOR
        if counts or one.is_argument:
            self._shown.append((one.name, part.shown if counts else "…"))
        if counts and not (one.is_argument and part.is_constant):
            self.changeable[part.label] = one

    def _equals(self, part: InputPart, value: Any, other: Any) -> bool:
        return value is other or NO_CONTENTS != part.checksum == self._checksum_of(part, other, SMALL_ITEMS_MAX)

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
        visible = {} if name is None or is_secret_name(name) else visible_fields(value)
        texts = {field: self._show(one, field) for field, one in visible.items() if checksums.get(field) is not None}
        named = {field: (one, texts.get(field, "…") if field else type(value).__name__) for field, one in checksums.items()}
        return InputPart(label, role, checksum_of(checksums), shown, False, named)

    def _show(self, value: Any, name: str | None) -> str:
        if name is None:
            return ""
        text = shown_value(value, name) if self._room > 0 else "…"
        self._room -= len(text)
        return text

    @property
    def preview(self) -> str:
        """The beginning of the inputs. It shows neither the actor nor what does not count."""
        return joined(self._shown)

    def before_run(self) -> bytes:
        """Return the digest for a step that has not returned."""
        return self._digest([label for label in self.changeable if not self._parts[label].is_constant])

    def after_run(self) -> bytes:
        """Return the digest for a step that has returned."""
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
        return packed([[*kept, *literals], self._values.shapes])

    def changes(self) -> list[Change]:
        """Return the inputs that differ from those of the recorded digest."""
        return changes_between(self._recorded, [*self._parts.values(), *self._literals])
