"""Reduces the *inputs* of a step to a digest, with which a replay compares them in any process. Rules:

1. The inputs are the arguments, the instance of a bound method, and the variables that the function captures. Its code is none.
2. Each counts by its contents (``digests``). Of the ``surroundings``, only values that are passed as arguments count, and of
   those no resource, and no record that can change: that is a client.
3. An input that changes while the step runs does not count, such as a log. Until the step has returned, only constants do.
4. A digest is a checksum of the constant arguments, followed by a *part* for each other input and for each field of a record.
   Only the parts that both digests have are compared, so a deploy may add a field, or capture another variable.
5. A step need not read all that it captures. So the actor counts only while no other task can change it, and without its large
   fields. Once an attempt has read `CAPTURED_ITEMS_MAX`, only small captured values count.
"""

import math
from collections import deque
from collections.abc import Iterator
from contextlib import suppress
from functools import partial
from types import BuiltinMethodType, CellType, FunctionType, MethodType
from typing import Any, Final, NamedTuple

from zlib_ng.zlib_ng import crc32

from trilogue.values.comparing.digests import ITEM_BYTES, UNSTORABLE, ContentsReader, packed, record_fields
from trilogue.values.comparing.previews import preview_of
from trilogue.values.comparing.surroundings import Surroundings
from trilogue.values.value_format import PRIMITIVES

CAPTURED_ITEMS_MAX: Final = 2_000_000
FIELD_ITEMS_MAX: Final = 20_000  # Of a field of the actor.
SMALL_ITEMS_MAX: Final = 128
PARTS_MAX: Final = 32  # For the fields of a record, and for each kind of arguments. Further ones share a part.
CRC_BYTES: Final = 4
_DEPTH_MAX: Final = 4  # Of functions that capture functions.


class _Input(NamedTuple):
    label: str  # It names the input in an error, and is the same in each attempt.
    name: str  # That of its parameter or variable, or "".
    source: Any  # The value, or its cell.
    is_argument: bool


class _Part(NamedTuple):
    label: str
    crc: int
    is_constant: bool


class InputReader:
    """Reads the inputs of the steps of one attempt."""

    def __init__(self, surroundings: Surroundings) -> None:
        self._surroundings = surroundings
        self._values = ContentsReader(surroundings.resource_ids)
        self._captured_items = 0

    def read(self, work: partial[Any], *, is_alone: bool) -> InputsReading:
        """Read the inputs of this work. `is_alone` says that the attempt has no other task."""
        inputs = [*self._arguments_of(work, ""), *self._captured_by(work.func, "", 0)]
        inputs = [one for one in inputs if is_alone or not self._is_actor(_value_of(one))]
        return InputsReading(self, inputs)

    def _arguments_of(self, work: partial[Any], prefix: str) -> Iterator[_Input]:
        names, keywords = _parameters_of(work.func), sorted(work.keywords.items())
        named = [
            (f"argument {at + 1}", names[at] if at < len(names) else "", one) for at, one in enumerate(work.args[:PARTS_MAX])
        ]
        named += [(f"argument {name!r}", name, one) for name, one in keywords[:PARTS_MAX]]
        if rest := [*work.args[PARTS_MAX:], *keywords[PARTS_MAX:]]:
            named.append(("further arguments", "", rest))
        for label, name, value in named:
            yield _Input(prefix + label, name, value, not prefix)
            if type(value) in (partial, FunctionType, MethodType):
                yield from self._captured_by(value, f"{prefix}{label}'s ", prefix.count("'s ") + 1)

    def _captured_by(self, function: Any, prefix: str, depth: int) -> Iterator[_Input]:
        cls = type(function)
        if depth > _DEPTH_MAX:
            return
        if cls is partial:
            yield from self._arguments_of(function, f"{prefix}partial's ")
            yield from self._captured_by(function.func, prefix, depth + 1)
        elif cls is not FunctionType:
            instance = function.__self__ if cls is MethodType or cls is BuiltinMethodType else function
            if self._is_actor(instance) or self._is_own_value(instance):
                yield _Input(f"{prefix}self", "self", instance, False)
        elif (variables := variables_of(function)) and not self._surroundings.has_object(function):
            for name, source in variables:
                if not (type(source) is CellType and self._surroundings.has_variable(source)):
                    yield (one := _Input(prefix + name, name, source, False))
                    if type(value := _value_of(one)) in (partial, FunctionType, MethodType) and value is not function:
                        yield from self._captured_by(value, f"{prefix}{name}'s ", depth + 1)

    def _is_actor(self, value: Any) -> bool:
        return type(value) is self._surroundings.code

    def _is_own_value(self, instance: Any) -> bool:
        """Whether the instance of a bound method may be a value of the call. With ``prices.get``, a step reads the outside."""
        if issubclass(type(instance), dict | list | set | deque):
            return False
        is_value = hasattr(type(instance), "shape") or record_fields(instance) is not None
        is_value = is_value or type(ContentsReader().read(instance, FIELD_ITEMS_MAX)) in PRIMITIVES
        return is_value and instance is not None and not self._surroundings.has_object(instance)

    def parts_of(self, one: _Input) -> tuple[Any, list[_Part]]:
        """Return the input's contents if it is a constant argument, and otherwise None and its parts."""
        value = _value_of(one)
        items_max = math.inf if one.is_argument or self._captured_items < CAPTURED_ITEMS_MAX else SMALL_ITEMS_MAX
        fields = None if id(value) in self._surroundings.resource_ids else record_fields(value)
        items = self._values.items
        if self._is_actor(value):
            read = {f".{name}": self._values.read(one, min(items_max, FIELD_ITEMS_MAX)) for name, one in (fields or {}).items()}
        elif fields is None or len(fields) > PARTS_MAX:
            read = {"": self._values.read(value, items_max)}
        elif not _is_frozen(value) and self._surroundings.has_object(value):
            read = {}
        else:
            read = {f".{name}": self._values.read(one, items_max) for name, one in fields.items()}
            read = {} if UNSTORABLE in read.values() else {"": [type(value).__name__], **read}
        if not one.is_argument or self._is_actor(value):
            self._captured_items += self._values.items - items
        if one.is_argument and type(constant := read.get("", UNSTORABLE)) in PRIMITIVES:
            return [_shortened(constant)], []
        return None, [
            _Part(one.label + field, crc32(packed(_shortened(contents))), type(contents) in PRIMITIVES and not field)
            for field, contents in read.items()
            if contents is not UNSTORABLE
        ]

    def may_change(self, one: _Input) -> bool:
        """Return whether a step may change this input. One that changes the actor fails."""
        return not self._is_actor(_value_of(one))


class InputsReading:
    """The inputs of one step, as they were before its run."""

    def __init__(self, reader: InputReader, inputs: list[_Input]) -> None:
        self._reader = reader
        self._parts: list[tuple[_Input, list[_Part]]] = []
        self._shown: list[tuple[str, Any]] = []
        constants: list[Any] = []
        for one in inputs:
            constant, parts = reader.parts_of(one)
            if one.is_argument:
                constants += [(one.label,)] if one.label.endswith("'") else ()  # The name of a keyword.
                constants += constant or [()]
            if parts:
                self._parts.append((one, parts))
            if constant or (parts and reader.may_change(one)):
                self._shown.append((one.name, _value_of(one)))
            elif one.is_argument:
                self._shown.append((one.name, ...))
        self._head = head_of(ascii(constants))
        self.has_parts = bool(self._parts)

    @property
    def preview(self) -> str:
        """The beginning of the inputs, for an error. It shows neither the actor nor what does not count."""
        return preview_of(self._shown)

    def before_run(self) -> bytes:
        """Return the digest for a step that has not returned."""
        return self._head + b"".join(_packed(part) for _, parts in self._parts for part in parts if part.is_constant)

    def after_run(self) -> bytes:
        """Return the digest for a step that has returned."""
        reader = self._reader
        kept = (parts for one, parts in self._parts if not reader.may_change(one) or reader.parts_of(one)[1] == parts)
        return self._head + b"".join(_packed(part) for parts in kept for part in parts)

    def differing(self, digest: bytes) -> str | None:
        """Return None if the inputs are those of this digest, and otherwise the label of one that differs, or ""."""
        if digest[:CRC_BYTES] != self._head:
            return ""
        recorded = {digest[at : at + 2 * CRC_BYTES] for at in range(CRC_BYTES, len(digest), 2 * CRC_BYTES)}
        labels = {one[:CRC_BYTES] for one in recorded}
        present = ((part.label, _packed(part)) for _, parts in self._parts for part in parts)
        return next((label for label, one in present if one not in recorded and one[:CRC_BYTES] in labels), None)


def head_of(text: str) -> bytes:
    """Return the beginning of a digest, given the list of the constant arguments as `ascii` shows it."""
    return crc32(text.encode()).to_bytes(CRC_BYTES)


def _packed(part: _Part) -> bytes:
    return crc32(ascii(part.label).encode()).to_bytes(CRC_BYTES) + part.crc.to_bytes(CRC_BYTES)


def _shortened(contents: Any) -> Any:
    """Replace a long constant by its checksum."""
    if type(contents) is int and contents.bit_length() > ITEM_BYTES:
        contents = hex(contents)
    if type(contents) not in (str, bytes) or len(contents) <= ITEM_BYTES:
        return contents
    data = contents if type(contents) is bytes else contents.encode(errors="surrogatepass")
    return [type(contents).__name__, len(contents), crc32(data)]


def _value_of(one: _Input) -> Any:
    if type(one.source) is not CellType:
        return one.source
    with suppress(ValueError):  # The variable is not bound yet.
        return one.source.cell_contents
    return one.source


def variables_of(function: FunctionType) -> list[tuple[str, Any]]:
    """Return the names of a function's defaults with their values, and those of its captured variables with their cells."""
    defaults = zip(reversed(_parameters_of(function)), reversed(function.__defaults__ or ()), strict=False)
    cells = zip(function.__code__.co_freevars, function.__closure__ or (), strict=True)
    return [*defaults, *(function.__kwdefaults__ or {}).items(), *cells]


def _parameters_of(function: Any) -> tuple[str, ...]:
    """Return the names of the positional parameters, if the function is written in Python."""
    if type(function) is MethodType:
        return _parameters_of(function.__func__)[1:]
    if type(function) is not FunctionType:
        return ()
    code = function.__code__
    return code.co_varnames[: code.co_argcount] or _parameters_of(vars(function).get("__wrapped__"))


def _is_frozen(record: Any) -> bool:
    options = getattr(type(record), "__dataclass_params__", None)
    return bool(record.model_config.get("frozen") if options is None else options.frozen)
