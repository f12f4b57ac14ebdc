"""What `DurableList` and `DurableDict` have in common, and what the value codec needs from them.

A collection is a *view* of a stored collection (``stored``). It decodes an item when the handler reads it, and remembers the
decoded value. When the event ends, it encodes the remembered values again, and each one that differs becomes an edit.

pandas, Polars, Arrow and numpy must treat a collection as the `list` or `dict` that it replaces, or raise. So it implements the
attributes that they look up. Their Python code only asks `isinstance`, and takes any other mapping for a sequence of its keys,
or for nothing. The remedies that would not need the asker's frame do harm:

- As a real subclass, a collection would look empty to code in C.
- A `__class__` that is `list` for everyone would break programs that convert whatever is no `list` before they serialize it.
- An `__array__` that raises would break pandas' `rename`.

Polars' Rust code has no hook for a list within a cell. It keeps that list whole, in a column of the type `Object`.
"""

import contextlib
import copy
import sys
from abc import ABC, abstractmethod
from collections.abc import Iterable, Sequence
from itertools import islice
from typing import TYPE_CHECKING, Any, ClassVar, Final, NamedTuple, Protocol, Self, get_args

from trilogue.actors.protocol.errors import UsageError
from trilogue.values.collections.stored import BackfillBudget, BackfillProgress, Drawn, Edit, Stored
from trilogue.values.large.size_bounds import STATE_BOUND_BYTES, CollectionsTooLarge, FarTooLarge
from trilogue.values.value_format import BadValue, Mark, Memory, UnknownFields, split

if TYPE_CHECKING:
    from pydantic_core import CoreSchema

# Polars' other modules accept or refuse a durable collection as it is. Some would misread it if they took it for a plain one.
_LIBRARY_PREFIXES: Final = ("pandas.", "numpy.", "polars.convert.normalize", "polars._utils.construction.series")
JSON_REFUSAL: Final = "refusal for pandas"
"""The name of the attribute that `json_refusal` implements. pandas skips names with a leading underscore."""


def apparent_class(collection: Any) -> Any:
    """Implement `__class__`, which `isinstance` consults. All code but the libraries' own gets the real class."""
    asker = sys._getframe().f_back
    is_library = asker is not None and str(asker.f_globals.get("__name__")).startswith(_LIBRARY_PREFIXES)
    return collection._plain if is_library else type(collection)


def array_struct(mapping: Any) -> Any:
    """Implement `__array_struct__`, so that a mapping is one object to numpy."""
    return _as_cell(mapping).__array_struct__


def arrow_array(mapping: Any, type: Any = None) -> Any:
    """Implement `__arrow_array__`. Otherwise Arrow would read a mapping as a sequence, by the keys 0, 1, 2 and so on."""
    return sys.modules["pyarrow"].array(mapping._plain_copy(), type)


def json_dict(self: Any) -> Any:
    """Implement `toDict`, which pandas' JSON writer calls. It would write `null` in the place of an exception."""
    try:
        return self._plain_copy()
    except Exception as error:
        return {"": _as_cell(error)}


def attribute_names(collection: Any) -> list[str]:
    """Implement `__dir__`. The default would list the attributes of the `apparent_class`."""
    return dir(type(collection))


def json_refusal(_: Any) -> Any:
    """Implement the only public data attribute of a list, so that pandas' JSON writer raises `TypeError`.

    That writer has no hook for sequences. Without a `default_handler`, it writes an object's public attributes and ignores
    their exceptions. But it refuses an array without dimensions, and quotes it.
    """
    return _as_cell("a DurableList in a cell: convert it with list(...), or pass default_handler=list to to_json")


def _as_cell(value: Any) -> Any:
    if (np := sys.modules.get("numpy")) is None:
        raise AttributeError("this attribute exists only while numpy is loaded")
    cell = np.empty((), object)
    cell[()] = value
    return cell


class ItemCodec(Protocol):
    """Encodes the items, keys or values of one type hint. Codecs of equal hints are equal. Errors are `BadValue`."""

    @property
    def has_varying_defaults(self) -> bool:
        """Whether a declared class has a field whose default may differ each time."""

    def may_draw(self, packed: bytes) -> bool:
        """Return whether an item may lack such a field. This runs none of the user's code."""

    def dump(self, value: Any, memory: Memory) -> bytes: ...

    def load(self, packed: bytes, memory: Memory) -> Any: ...

    def owners(self, value: Any, memory: Memory) -> Any:
        """Return the parts of a loaded value that may pass unknown fields on to a replacement."""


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

    __slots__ = ("_base", "_codecs", "_flushed_bytes", "_memory", "_owners", "_values")
    __hash__: ClassVar[None] = None  # type: ignore[assignment]
    _codecs: Codecs | None  # None until the collection is part of a state.
    _plain: ClassVar[type]  # The built-in class that this one resembles.

    def _open(self, base: Flushed, codecs: Codecs | None = None, unknown: UnknownFields | None = None) -> None:
        self._codecs = codecs
        self._flushed_bytes = 0  # What `_dump` has returned since the latest `_flush` began.
        self._memory = Memory(items=codecs, unknown={} if unknown is None else unknown)
        self._owners: dict[Any, Any] = {}  # The result of `ItemCodec.owners` for the items that were read, by slot or key.
        self._attach(base)

    def _attach(self, base: Flushed) -> None:
        self._base = base
        self._values: dict[int, Any] = {}  # The values that the handler has seen or set, by slot or serial.

    @classmethod
    def _of(cls, base: Flushed, codecs: Codecs | None = None, unknown: UnknownFields | None = None) -> Self:
        """Return a view of `base.stored`. Without `codecs`, it cannot decode its items."""
        view = cls.__new__(cls)
        view._open(base, codecs, unknown)
        return view

    def _codec(self, index: int) -> ItemCodec:
        assert self._codecs is not None
        return self._codecs[index]

    def _load(self, index: int, packed: bytes, place: object) -> Any:
        codec, memory, backfill = self._codec(index), self._memory, self._base.stored.backfill
        if backfill is not None and id(packed) in backfill.drawn and backfill.codecs == self._codecs:
            packed = backfill.drawn[id(packed)].filled
        draws = memory.draws
        try:
            value = codec.load(packed, memory)
        except BadValue as error:
            raise unreadable_item(f"an item cannot be loaded: {error.within(f'{type(self).__name__}[{place!r}]')}") from error
        if memory.draws != draws and len(packed) > 1:  # Python shares one object among all equal single bytes.
            with contextlib.suppress(BadValue):  # The commit reports this, if the handler leaves the item as it is.
                if (filled := codec.dump(value, memory)) != packed:
                    self._backfill_of(self._base.stored).drawn[id(packed)] = Drawn(packed, filled)
        return value

    def _dump(self, index: int, value: Any, place: object) -> bytes:
        try:
            packed = self._codec(index).dump(value, self._memory)
        except FarTooLarge as error:
            raise CollectionsTooLarge(error.size_bytes) from None
        except BadValue as error:
            raise error.within(f"[{place!r}]") from None
        self._flushed_bytes += len(packed)
        if self._flushed_bytes > STATE_BOUND_BYTES:
            raise CollectionsTooLarge(self._flushed_bytes)
        return packed

    def _remember(self, slot: int, value: Any, place: object) -> None:
        self._values[slot] = value
        if owners := self._codec(-1).owners(value, self._memory):
            self._owners[place] = owners

    def _backfill_of(self, stored: Stored) -> BackfillProgress:
        if stored.backfill is None or stored.backfill.codecs != self._codecs:
            stored.backfill = BackfillProgress(self._codecs, stored.end, {})
        return stored.backfill

    def _backfilled(self, stored: Stored, budget: BackfillBudget) -> Flushed | None:
        """Continue the ``stored`` of `stored`, which has this view's contents. Return None if no item has changed."""
        codec = self._codec(-1)
        if not (codec.has_varying_defaults and stored.end and (backfill := self._backfill_of(stored)).unchecked):
            return None
        reader = self._of(Flushed(stored, (), stored), self._codecs)
        filled, unchecked = {}, 0
        complete_left = budget.complete + len(self._decoded())
        for position, packed in stored.before(backfill.unchecked):
            if not complete_left or not budget.take(packed):
                unchecked = position + 1
                break
            if codec.may_draw(packed) and (item := reader._with_defaults(packed)) != packed:
                filled[position] = item
            else:
                complete_left -= 1
        edits, result = stored.replacing(filled) if filled else ((), stored)
        result.backfill = BackfillProgress(self._codecs, unchecked, backfill.drawn if unchecked or not edits else {})
        return Flushed(stored, edits, result) if edits else None

    def _with_defaults(self, packed: bytes) -> bytes:
        drawn, draws = self._backfill_of(self._base.stored).drawn, self._memory.draws
        try:
            value = self._load(-1, packed, "…")
            if id(packed) in drawn:
                return drawn[id(packed)].filled
            return packed if self._memory.draws == draws else self._dump(-1, value, "…")
        except UsageError:
            return packed  # An item that no longer fits its type fails only the calls that read it.

    def _fill_all(self) -> bool:
        origin, edits, stored = self._base
        if (filled := self._backfilled(stored, BackfillBudget.unlimited())) is not None:
            self._attach(Flushed(origin, [*edits, *filled.edits], filled.stored))
        return filled is not None

    def _decoded(self) -> list[Any]:
        return [*self._values.values()]

    @abstractmethod
    def _layout(self) -> Any:
        """Return what differs once an item is added or removed, without decoding any."""

    @abstractmethod
    def _stored_item(self, slot: int) -> bytes | None:
        """Return the encoded item that a slot of `_values` had when the view was opened, or None if the slot is new."""

    @abstractmethod
    def _successor(self, place: Any) -> Any:
        """Return the decoded item that now has this place of `_owners`, or None."""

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
        """Return the pairs of items that must be equal if the collections are. None means that the collections differ.

        An item that one of two views of a stored collection has read then counts as read in both. `has_changed` relies on it.
        """

    def _read_as(self, codecs: Codecs) -> None:
        if codecs != self._codecs:
            self._open(self._flush(), codecs, self._memory.unknown)

    def _written_as(self, codecs: Codecs, unknown: UnknownFields | None = None) -> Self:
        """Return this collection, or a copy if its items must be encoded with other codecs.

        `unknown` is the table of the state, which a collection that the handler has created does not share yet.
        """
        if codecs == self._codecs:
            return self
        kind: Any = type(self)
        converted: Self = kind(self._plain_copy())
        converted._codecs = codecs
        converted._memory = Memory(items=codecs, unknown=unknown or self._memory.unknown)
        return converted

    if not TYPE_CHECKING:
        __class__ = property(apparent_class)

    def __eq__(self, other: object) -> bool:
        if type(other) is type(self):
            assert isinstance(other, type(self))
            pairs = self._pairs_with(other)
            return pairs is not None and all(ours is theirs or ours == theirs for ours, theirs in pairs)
        if isinstance(other, self._plain):
            plain: Any = other
            return len(self) == len(plain) and bool(self._plain_copy() == plain)
        return NotImplemented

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
        copied = memo[id(self)] = self._of(self._base, self._codecs, unknown := self._memory.unknown)
        earlier = len(memo)
        for name in type(self).__slots__:
            setattr(copied, name, self._copy_of(name, memo))
        copied._values = copy.deepcopy(self._values, memo)
        for original in unknown.keys() & islice(reversed(memo), len(memo) - earlier):
            _, fields = unknown[original]
            unknown[id(memo[original])] = memo[original], fields
        return copied

    def _copy_of(self, name: str, memo: dict[int, Any]) -> Any:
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
    parts = [*map(split, items)]
    return [data for data, _ in parts], {at: mark for at, (_, mark) in enumerate(parts) if mark is not None} or None


def unreadable_item(text: str) -> UsageError:
    """Return the error for a stored item that this code cannot load. A subclass would change its `type_name`."""
    error = UsageError(text)
    vars(error)["_is_unreadable_item"] = True
    return error


def is_unreadable_item(error: BaseException) -> bool:
    if isinstance(error, BaseExceptionGroup):
        return any(map(is_unreadable_item, error.exceptions))
    return type(error) is UsageError and "_is_unreadable_item" in vars(error)
