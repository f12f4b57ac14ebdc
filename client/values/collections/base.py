"""What `DurableList` and `DurableDict` have in common, and what the value codec needs from them.

A collection is a *view* of a stored collection (``stored``). It decodes an item when the handler reads it, and remembers the
decoded value. When the event ends, it encodes the remembered values again, and each one that differs becomes an edit.
"""

from __future__ import annotations

import copy
from abc import ABC, abstractmethod
from collections.abc import Iterable, Sequence
from typing import TYPE_CHECKING, Any, ClassVar, Final, NamedTuple, Protocol, Self, get_args

from trilogue.actors.protocol.errors import UsageError
from trilogue.client.values.collections.stored import Edit, Stored
from trilogue.client.values.value_format import BadValue, Mark, Memory, split

if TYPE_CHECKING:
    from pydantic_core import CoreSchema

SHOWN_ITEMS_MAX: Final = 100
"""`repr` shows only the length of a longer collection, so that a log line or a traceback does not decode it."""


class ItemCodec(Protocol):
    """Encodes the items, keys or values of one type hint. Codecs of equal hints are equal. Errors are `BadValue`."""

    def dump(self, value: Any, memory: Memory, replaced: Any = None) -> bytes:
        """Serialize a value. `replaced` is the result of `owners` for the value that had its place."""

    def load(self, packed: bytes, memory: Memory) -> Any:
        """Deserialize a value."""

    def owners(self, value: Any, memory: Memory) -> Any:
        """Return the instances within a loaded value that have unknown fields."""


class Codecs(Protocol):
    """The codecs for the type arguments of a collection. They are passed in, because they use the whole value codec."""

    is_untyped: bool

    def __getitem__(self, index: int) -> ItemCodec: ...

    def declared(self, hints: tuple[Any, ...]) -> Codecs:
        """Return the codecs for other type arguments."""


class Flushed(NamedTuple):
    """The contents of a view, and the `edits` that lead to them from `origin`."""

    origin: Stored
    edits: Sequence[Edit]
    stored: Stored


class _Collection(ABC):
    """A view of a stored collection. The value codec uses its private methods."""

    __slots__ = ("_base", "_codecs", "_memory", "_owners", "_values")
    __hash__: ClassVar[None] = None  # type: ignore[assignment]
    _codecs: Codecs | None  # None until the collection is part of a state.
    _plain: ClassVar[type]  # The built-in class that this one resembles.

    def _attach(self, base: Flushed) -> None:
        """Make this a view of `base.stored`, without changes of its own."""
        self._base = base
        self._memory = Memory(items=self._codecs)
        self._values: dict[int, Any] = {}  # The values that the handler has seen or set, by slot or serial.
        self._owners: dict[int, Any] = {}

    @classmethod
    def _of(cls, base: Flushed, codecs: Codecs | None = None) -> Self:
        """Return a view of `base.stored`. Without `codecs`, it cannot decode its items."""
        view = cls.__new__(cls)
        view._codecs = codecs
        view._attach(base)
        return view

    def _codec(self, index: int) -> ItemCodec:
        assert self._codecs is not None
        return self._codecs[index]

    def _load(self, index: int, packed: bytes, place: object) -> Any:
        try:
            return self._codec(index).load(packed, self._memory)
        except BadValue as error:
            raise UsageError(f"an item cannot be loaded: {error.within(f'{type(self).__name__}[{place!r}]')}") from error

    def _dump(self, index: int, value: Any, place: object, slot: int = -1) -> bytes:
        try:
            return self._codec(index).dump(value, self._memory, self._owners.get(slot))
        except BadValue as error:
            raise error.within(f"[{place!r}]") from None

    def _remember(self, slot: int, value: Any) -> None:
        self._values[slot] = value
        if self._memory.unknown:
            self._owners[slot] = self._codec(-1).owners(value, self._memory)

    @abstractmethod
    def __len__(self) -> int: ...

    @abstractmethod
    def _flush(self) -> Flushed:
        """Encode the changes. The view stays as it is. Raises `BadValue`."""

    @abstractmethod
    def _inlined(self) -> tuple[Any, Any, Any]:
        """Return the data, the detail and the items' marks that a plain collection with these items would have."""

    @abstractmethod
    def _plain_copy(self) -> Any:
        """Return a `list` or a `dict` of the items, for reading only: later changes to its items may not be stored."""

    @abstractmethod
    def _pairs_with(self, other: Self) -> Iterable[tuple[Any, Any]] | None:
        """Return the pairs of items that must be equal if the collections are. None means that the collections differ."""

    def _read_as(self, codecs: Codecs) -> None:
        """Decode the items with other codecs from now on."""
        if codecs != self._codecs:
            flushed, self._codecs = self._flush(), codecs
            self._attach(flushed)

    def _written_as(self, codecs: Codecs) -> Self:
        """Return this collection, or a copy if its items must be encoded with other codecs."""
        if codecs == self._codecs:
            return self
        kind: Any = type(self)
        converted: Self = kind(self._plain_copy())
        converted._codecs = codecs
        converted._memory = Memory(items=codecs)
        converted._memory.unknown = self._memory.unknown
        return converted

    def __eq__(self, other: object) -> bool:
        if type(other) is type(self):
            assert isinstance(other, type(self))
            pairs = self._pairs_with(other)
            return pairs is not None and all(ours is theirs or ours == theirs for ours, theirs in pairs)
        if isinstance(other, self._plain):
            plain: Any = other
            return len(self) == len(plain) and bool(self._plain_copy() == plain)
        return NotImplemented

    def __repr__(self) -> str:
        name = type(self).__name__
        return f"{name}({self._plain_copy()!r})" if len(self) <= SHOWN_ITEMS_MAX else f"<{name} of {len(self):,} items>"

    def __reduce__(self) -> tuple[Any, ...]:
        return type(self), (self._plain_copy(),)

    def __copy__(self) -> Self:
        kind: Any = type(self)
        copied: Self = kind(self)
        copied._memory = self._memory
        return copied

    def copy(self) -> Self:
        """Return a shallow copy. It decodes all items."""
        return copy.copy(self)

    def __deepcopy__(self, memo: dict[int, Any]) -> Self:
        """Copy only the values that the handler has seen. The encoded items are immutable."""
        copied = memo[id(self)] = self._of(self._base, self._codecs)
        for name in type(self).__slots__:
            setattr(copied, name, self._copy_of(name, memo))
        copied._values = copy.deepcopy(self._values, memo)
        for instance, fields in self._memory.unknown.values():
            if (twin := memo.get(id(instance))) is not None:
                copied._memory.unknown[id(twin)] = twin, fields
        return copied

    def _copy_of(self, name: str, memo: dict[int, Any]) -> Any:
        """Return an attribute of the subclass for a deep copy."""
        return getattr(self, name)

    @classmethod
    def __get_pydantic_core_schema__(cls, source: Any, handler: Any) -> CoreSchema:
        """Accept an instance as it is, and whatever pydantic accepts for the plain collection. Serialize as that."""
        from pydantic_core import core_schema

        plain: Any = cls._plain
        kind: Any = cls
        schema = handler.generate_schema(plain[arguments] if (arguments := get_args(source)) else plain)
        return core_schema.no_info_wrap_validator_function(
            lambda value, validate: value if type(value) is cls else kind(validate(value)),
            schema,
            serialization=core_schema.wrap_serializer_function_ser_schema(
                lambda value, serialize: serialize(value._plain_copy() if type(value) is cls else value), schema=schema
            ),
        )


DurableCollection = _Collection  # Its own name is private, so that it is no part of the public classes' interface.


def split_all(items: Iterable[bytes]) -> tuple[list[Any], dict[int, Mark] | None]:
    """Return the data of encoded items, and their marks by position."""
    parts = [*map(split, items)]
    return [data for data, _ in parts], {at: mark for at, (_, mark) in enumerate(parts) if mark is not None} or None
