"""Encodes the items of a `DurableList` or a `DurableDict`, each as a value of its own."""

from __future__ import annotations

from functools import cached_property, lru_cache
from typing import Any, Final

from trilogue.client.values.codec import ValueCodec
from trilogue.client.values.hints import ANY, CLASSES_CACHED_MAX, Hint
from trilogue.client.values.shortcuts import Shortcut, shortcut_for
from trilogue.client.values.unknown_fields import owners_in, pass_on_unknown_fields
from trilogue.client.values.value_format import PRIMITIVES, Memory, join, pack_exact, split


class HintedItemCodec:
    """The `ItemCodec` of a type hint."""

    def __init__(self, hint: Hint) -> None:
        self._hint = hint
        self._exact = hint.exact
        self._codec = ValueCodec(hint, "")

    def __eq__(self, other: object) -> bool:
        if not isinstance(other, HintedItemCodec):
            return NotImplemented
        return self is other or (self._hint.source, self._hint.variables) == (other._hint.source, other._hint.variables)

    __hash__ = None  # type: ignore[assignment]

    @cached_property
    def _shortcut(self) -> Shortcut:
        return shortcut_for(self._hint)

    def dump(self, value: Any, memory: Memory, replaced: Any = None) -> bytes:
        """See `ItemCodec`."""
        packed: bytes
        try:
            if type(value) in self._exact:
                packed = pack_exact(value)
                return packed
            if not memory.unknown:
                dump, _, unset = self._shortcut
                return join(dump(value), unset and unset.mark_of(value))
        except Exception:
            pass  # Fall back to the full codec, which also reports errors.
        if replaced:
            pass_on_unknown_fields(replaced, value, memory)
        packed = self._codec.dump(value, memory)
        self._codec.load(packed, Memory(items=UNTYPED))  # An item that cannot be loaded must fail the event that stores it.
        return packed

    def load(self, packed: bytes, memory: Memory) -> Any:
        """See `ItemCodec`."""
        try:
            data, mark = split(packed)
            return data if mark is None and type(data) in self._exact else self._shortcut.decode(data, mark)
        except Exception:
            return self._codec.load(packed, memory)

    def owners(self, value: Any, memory: Memory) -> Any:
        """See `ItemCodec`."""
        return None if type(value) in PRIMITIVES else owners_in(value, memory)


class HintedCodecs:
    """The `Codecs` of a collection's type arguments. Without arguments, its items may have any type."""

    def __init__(self, hints: tuple[Hint, ...]) -> None:
        self._codecs = [*map(HintedItemCodec, hints or (ANY, ANY))]
        self.is_untyped = not hints

    def __getitem__(self, index: int) -> HintedItemCodec:
        return self._codecs[index]

    def __eq__(self, other: object) -> bool:
        return self is other or (isinstance(other, HintedCodecs) and self._codecs == other._codecs)

    __hash__ = None  # type: ignore[assignment]

    def declared(self, hints: tuple[Hint, ...]) -> HintedCodecs:
        """See `Codecs`."""
        return _codecs_of(hints)


UNTYPED: Final = HintedCodecs(())


@lru_cache(CLASSES_CACHED_MAX)
def _codecs_of(hints: tuple[Hint, ...]) -> HintedCodecs:
    return UNTYPED if all(hint.is_any for hint in hints) else HintedCodecs(hints)
