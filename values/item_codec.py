"""Encodes the items of a `DurableList` or a `DurableDict`, each as a value of its own."""

from collections.abc import Callable
from enum import Enum
from functools import cached_property, lru_cache
from typing import Any, Final

from trilogue.values.class_changes.unknown_fields import owners_in
from trilogue.values.codec import ValueCodec
from trilogue.values.large.size_bounds import STATE_BOUND_BYTES, pack_bounded, pack_item
from trilogue.values.scalars import SCALARS
from trilogue.values.shortcuts import Shortcut, shortcut_for
from trilogue.values.type_hints.hints import ANY, CLASSES_CACHED_MAX, Hint, Option, is_record, members_of
from trilogue.values.type_hints.models import has_varying_defaults, hints_within, record_of
from trilogue.values.value_format import PRIMITIVES, Memory, join, pack_exact, split


class HintedItemCodec:
    def __init__(self, hint: Hint) -> None:
        self._hint = hint
        self._exact = hint.exact
        self._codec = ValueCodec(hint, "")

    def __eq__(self, other: object) -> bool:
        if not isinstance(other, HintedItemCodec):
            return NotImplemented
        return self is other or (self._hint.source, self._hint.variables) == (other._hint.source, other._hint.variables)

    @cached_property
    def _shortcut(self) -> Shortcut:
        return shortcut_for(self._hint)

    @cached_property
    def _pack(self) -> Callable[[Any], bytes]:
        """Only a container can make an item much larger than it is in memory, so only then is it measured first."""
        hints = hints_within(self._hint, enters_records=True)
        is_flat = all(not hint.is_any and all(map(_is_flat, hint.by_class)) for hint in hints)
        return pack_exact if is_flat else pack_item

    @cached_property
    def has_varying_defaults(self) -> bool:
        return has_varying_defaults(self._hint)

    def may_draw(self, packed: bytes) -> bool:
        data, _ = split(packed)
        return _may_draw(data, self._hint)

    def dump(self, value: Any, memory: Memory) -> bytes:
        try:
            if type(value) in self._exact:
                return pack_bounded(value, STATE_BOUND_BYTES)
            if not memory.unknown:
                dump, _, marker = self._shortcut
                return join(dump(value), marker and marker.mark_of(value), pack=self._pack)
        except Exception:
            pass  # Fall back to the full codec, which also reports errors.
        packed = self._codec.dump(value, memory, STATE_BOUND_BYTES)
        self._codec.load(packed, Memory(items=UNTYPED))  # An item that cannot be loaded must fail the event that stores it.
        return packed

    def load(self, packed: bytes, memory: Memory) -> Any:
        try:
            data, mark = split(packed)
            return data if mark is None and type(data) in self._exact else self._shortcut.decode(data, mark)
        except Exception:
            return self._codec.load(packed, memory)

    def owners(self, value: Any, memory: Memory) -> Any:
        return owners_in(value, memory) if memory.unknown or memory.has_collections else None


def _is_flat(cls: type) -> bool:
    return cls in PRIMITIVES or cls in SCALARS or is_record(cls) or issubclass(cls, Enum)


def _may_draw(data: Any, hint: Hint) -> bool:
    return type(data) in (list, dict) and any(_may_draw_as(data, one) for one in hint.options)


def _may_draw_as(data: Any, option: Option) -> bool:
    """Whether the data would lack a field with a varying default, at any depth, if it had this class."""
    if not is_record(option.cls):
        hints = option.parts or members_of(option.source).values()
        return any(_may_draw(one, hint) for hint in hints for one in (data.values() if type(data) is dict else data))
    record = record_of(option.cls, option.source, True)
    fields = {"root": data} if record.is_root else data
    if type(fields) is list:  # The values of a dict whose keys are not primitive.
        return any(_may_draw(one, record.whole) for one in fields)
    if not fields.keys() >= record.varying:
        return True
    is_flat = PRIMITIVES.issuperset(map(type, fields.values()))
    return not is_flat and any(_may_draw(fields.get(name), hint) for name, hint in record.hints.items())


class HintedCodecs:
    """The `Codecs` of a collection's type arguments. Without arguments, its items may have any type."""

    def __init__(self, hints: tuple[Hint, ...]) -> None:
        self._codecs = [*map(HintedItemCodec, hints or (ANY, ANY))]
        self.is_untyped = not hints

    def __getitem__(self, index: int) -> HintedItemCodec:
        return self._codecs[index]

    def __eq__(self, other: object) -> bool:
        return self is other or (isinstance(other, HintedCodecs) and self._codecs == other._codecs)

    def declared(self, hints: tuple[Hint, ...]) -> HintedCodecs:
        return _codecs_of(hints)


UNTYPED: Final = HintedCodecs(())


@lru_cache(CLASSES_CACHED_MAX)
def _codecs_of(hints: tuple[Hint, ...]) -> HintedCodecs:
    return UNTYPED if all(hint.is_any for hint in hints) else HintedCodecs(hints)
