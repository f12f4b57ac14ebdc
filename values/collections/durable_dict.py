"""`DurableDict`.

Keys are compared as Python compares them, not by their bytes. So the first lookup decodes all keys into an *index* of their
serials. Later versions of the stored dict inherit that index.
"""

import contextlib
import copy
from collections.abc import ItemsView, Iterable, Iterator, KeysView, Mapping, MutableMapping, ValuesView
from itertools import chain
from reprlib import recursive_repr
from types import MappingProxyType
from typing import TYPE_CHECKING, Any, ClassVar, Final, NamedTuple, Self, final, overload

from trilogue.actors.protocol.errors import UsageError
from trilogue.values.collections.base import (
    DurableCollection,
    Flushed,
    ItemCodec,
    array_struct,
    arrow_array,
    json_dict,
    split_all,
)
from trilogue.values.collections.stored import EMPTY_DICT, PUT, REMOVE, Edit, Pages, StoredDict, TableEditor, page_of_serial
from trilogue.values.value_format import PRIMITIVES, join

INDEX_PAGES: Final = 1021  # A prime number, because the hashes of round numbers are round too.
_NO_PAGE: Final[dict[Any, int]] = {}


class _View:
    _mapping: dict[Any, Any]  # A `DurableDict`, which has the same methods.
    _name: ClassVar[str]

    @property
    def mapping(self) -> MappingProxyType[Any, Any]:
        """A read-only proxy of the dict."""
        return MappingProxyType(self._mapping)

    @recursive_repr()
    def __repr__(self: Any) -> str:
        return f"{self._name}({[*self]!r})"


class Keys[K](_View, KeysView[K]):
    """The result of `DurableDict.keys`."""

    _name = "dict_keys"

    def __iter__(self) -> Iterator[K]:
        return iter(self._mapping)

    def __reversed__(self) -> Iterator[K]:
        return self._mapping.__reversed__()


class Values[V](_View, ValuesView[V]):
    """The result of `DurableDict.values`."""

    _name = "dict_values"

    def __iter__(self) -> Iterator[V]:
        return map(self._mapping.__getitem__, self._mapping)

    def __reversed__(self) -> Iterator[V]:
        return map(self._mapping.__getitem__, reversed(self._mapping))


class Items[K, V](_View, ItemsView[K, V]):
    """The result of `DurableDict.items`."""

    _name = "dict_items"

    def __contains__(self, item: object) -> bool:
        return isinstance(item, tuple) and len(item) == 2 and super().__contains__(item)

    def __iter__(self) -> Iterator[tuple[K, V]]:
        return ((key, self._mapping[key]) for key in self._mapping)

    def __reversed__(self) -> Iterator[tuple[K, V]]:
        return ((key, self._mapping[key]) for key in reversed(self._mapping))


class _Index(NamedTuple):
    """A table of {key: serial}, whose keys `codec` has decoded."""

    codec: ItemCodec
    pages: Pages


def _page_of_key(key: object) -> int:
    return hash(key) % INDEX_PAGES


@final
class DurableDict[K, V](DurableCollection, MutableMapping[K, V]):
    """A dict for a state that grows: a call costs only as much as the entries that it reads or changes.

    It behaves as a `dict`, keeps the order of insertion, and equals a `dict` with equal entries. Changing a value in place is
    stored too. All changes commit with the event, and an exception discards them. A state may hold 256 MiB in its
    collections. Reading an entry that no longer fits its declared type raises `UsageError`.
    """

    __slots__ = ("_added", "_remaining", "_removed", "_stored")
    _plain = dict
    __array_struct__ = property(array_struct)
    __arrow_array__ = arrow_array
    if not TYPE_CHECKING:
        toDict = json_dict

    @overload
    def __init__(self, entries: Mapping[K, V] | Iterable[tuple[K, V]] = (), /) -> None: ...

    @overload
    def __init__(self: DurableDict[str, V], entries: Mapping[str, V] | Iterable[tuple[str, V]] = (), /, **more: V) -> None: ...

    def __init__(self, entries: Any = (), /, **more: Any) -> None:
        self._open(Flushed(EMPTY_DICT, (), EMPTY_DICT))
        self._added.update(entries, **more)

    @classmethod
    def fromkeys(cls, keys: Iterable[K], value: Any = None, /) -> Self:
        """Return a new dict in which each of the keys has this value."""
        created: Self = cls()
        for key in keys:
            created[key] = value
        return created

    def _attach(self, base: Flushed) -> None:
        super()._attach(base)
        assert isinstance(base.stored, StoredDict)
        self._stored = base.stored
        self._added: dict[K, V] = {}
        self._removed: dict[int, K] = {}  # By serial.
        self._remaining: TableEditor | None = None  # The stored entries without the removed ones, if there are any.

    # ------------------------------------------------------------------ reading

    @recursive_repr("{...}")
    def __repr__(self) -> str:
        return repr(self._plain_copy())

    def __len__(self) -> int:
        return self._stored.length - len(self._removed) + len(self._added)

    def __contains__(self, key: Any, /) -> bool:
        return key in self._added or self._serial_of(key) is not None

    def __getitem__(self, key: K, /) -> V:
        if (serial := self._serial_of(key)) is None:
            return self._added[key]
        value: V = self._peek(serial, key)
        if type(value) not in PRIMITIVES and serial not in self._values:
            self._remember(serial, value, key)
        return value

    def __iter__(self) -> Iterator[K]:
        entries = chain.from_iterable(map(dict.values, self._pages.values()))
        return self._guarded(chain(map(self._key_of, entries), self._added), len(self))

    def __reversed__(self) -> Iterator[K]:
        entries = chain.from_iterable(reversed(page.values()) for page in reversed(self._pages.values()))
        return self._guarded(chain(reversed(self._added), map(self._key_of, entries)), len(self))

    def keys(self) -> Keys[K]:
        """Return a view of the keys."""
        return Keys(self)

    def values(self) -> Values[V]:
        """Return a view of the values."""
        return Values(self)

    def items(self) -> Items[K, V]:
        """Return a view of the pairs of key and value."""
        return Items(self)

    def __or__(self, other: Mapping[K, V]) -> dict[K, V]:
        return {**self, **other} if isinstance(other, Mapping) else NotImplemented

    def __ror__(self, other: Mapping[K, V]) -> dict[K, V]:
        return {**other, **self} if isinstance(other, Mapping) else NotImplemented

    def _guarded(self, keys: Iterator[K], length: int) -> Iterator[K]:
        removed = len(self._removed)
        while len(self) == length and len(self._removed) == removed:
            try:
                yield next(keys)
            except StopIteration:
                return
        raise RuntimeError("dictionary changed size during iteration")

    @property
    def _pages(self) -> Pages:
        return (self._remaining or self._stored).pages

    def _key_of(self, entry: tuple[bytes, bytes]) -> Any:
        key, _ = entry
        return self._load(0, key, "a key")

    def _peek(self, serial: int, key: object) -> Any:
        if serial in self._values:
            return self._values[serial]
        _, value = self._stored.pages[page_of_serial(serial)][serial]
        return self._load(1, value, key)

    def _serial_of(self, key: object) -> int | None:
        if not self._stored.length:
            return None
        serial = self._index().get(_page_of_key(key), _NO_PAGE).get(key)
        return None if serial in self._removed else serial

    def _index(self) -> Pages:
        if not self._has_index:
            for _ in self._indexing():
                pass
        index: _Index = self._stored.index
        return index.pages

    @property
    def _has_index(self) -> bool:
        index: _Index | None = self._stored.index
        return index is not None and index.codec == self._codec(0)

    def _indexing(self) -> Iterator[None]:
        """Build the index, and yield after each page, so that a worker can do other work meanwhile."""
        table = TableEditor({}, _page_of_key)
        for page in self._stored.pages.values():
            for serial, entry in page.items():
                if table.put(key := self._key_of(entry), serial) is not None:
                    raise UsageError(f"two stored keys of a DurableDict are now both {key!r}: undo the change of their type")
            yield
        self._stored.index = _Index(self._codec(0), table.pages)

    # ------------------------------------------------------------------ changing

    def __setitem__(self, key: K, value: V, /) -> None:
        if (serial := self._serial_of(key)) is None:
            self._added[key] = value
            return
        if type(value) not in PRIMITIVES and serial not in self._values:
            with contextlib.suppress(UsageError):
                self._remember(serial, self._peek(serial, key), key)  # The new value may inherit its unknown fields.
        self._values[serial] = value

    def __delitem__(self, key: K, /) -> None:
        if (serial := self._serial_of(key)) is None:
            del self._added[key]
            return
        self._remaining = self._remaining or TableEditor(self._stored.pages, page_of_serial)
        self._remaining.remove(serial)
        self._removed[serial] = key
        self._values.pop(serial, None)

    def __ior__(self, other: Mapping[K, V] | Iterable[tuple[K, V]]) -> Self:
        self.update(other)
        return self

    def popitem(self) -> tuple[K, V]:
        """Remove and return the newest entry, or raise `KeyError`."""
        if self._added or not self:
            return self._added.popitem()
        key = next(reversed(self))
        return key, self.pop(key)

    def clear(self) -> None:
        """Remove all entries, without decoding them."""
        self._attach(Flushed(EMPTY_DICT, (), EMPTY_DICT))

    # ------------------------------------------------------------------ for the value codec

    def _decoded(self) -> list[Any]:
        return [*self._values.values(), *self._added.values()]

    def _layout(self) -> Any:
        return self._base, len(self._removed), self._added.copy()

    def _stored_item(self, slot: int) -> bytes | None:
        item: bytes = self._stored.pages[page_of_serial(slot)][slot][1]
        return item

    def _successor(self, place: K) -> Any:
        return self._added.get(place) if (serial := self._serial_of(place)) is None else self._values.get(serial)

    def _flush(self) -> Flushed:
        self._flushed_bytes = 0
        entries = []
        for serial, value in self._values.items():
            key, former = entry = self._stored.pages[page_of_serial(serial)][serial]
            if (packed := self._dump(1, value, _KeyText(self, entry))) != former:
                entries.append((serial, key, packed))
        added = [
            (serial, self._dump(0, key, key), self._dump(1, value, key))
            for serial, (key, value) in enumerate(self._added.items(), self._stored.end)
        ]
        edits: list[Edit] = [(REMOVE, [*self._removed])] if self._removed else []
        edits += [(PUT, entries + added)] if entries or added else []
        if not edits:
            return self._base
        stored = self._stored.edited(edits)
        index = TableEditor(self._index() if self._stored.length else {}, _page_of_key)
        for key in self._removed.values():
            index.remove(key)
        for serial, key, _ in added:
            index.put(self._load(0, key, "a key"), serial)  # The next event must see the key as it would after a restart.
        stored.index = _Index(self._codec(0), index.pages)
        return Flushed(self._base.origin, [*self._base.edits, *edits], stored)

    @staticmethod
    def _from_data(data: Any, detail: Any, marks: Any) -> Flushed:
        """Reverse `_inlined`, without decoding the entries."""
        keys, values = data if detail and "pairs" in detail else (data, data.values())
        key_marks, value_marks = (table or {} for table in marks or (None, None))
        entries = [
            (at, join(key, key_marks.get(at)), join(value, value_marks.get(at)))
            for at, (key, value) in enumerate(zip(keys, values, strict=True))
        ]
        edits = [(PUT, entries)] if entries else []
        return Flushed(EMPTY_DICT, edits, EMPTY_DICT.edited(edits))

    def _inlined(self) -> tuple[Any, Any, Any]:
        stored = self._flush().stored
        assert isinstance(stored, StoredDict)
        entries = [entry for page in stored.pages.values() for entry in page.values()]
        keys, key_marks = split_all(key for key, _ in entries)
        values, value_marks = split_all(value for _, value in entries)
        marks = [key_marks, value_marks] if key_marks or value_marks else None
        if PRIMITIVES.issuperset(map(type, keys)) and len({*keys}) == len(keys):
            return dict(zip(keys, values, strict=True)), None, marks
        return [keys, values], {"pairs": True}, marks

    def _plain_copy(self) -> dict[K, V]:
        entries = (item for page in self._pages.values() for item in page.items())
        return {(key := self._key_of(entry)): self._peek(serial, key) for serial, entry in entries} | self._added

    def _pairs_with(self, other: Self) -> Iterable[tuple[Any, Any]] | None:
        if len(self) != len(other):
            return None
        has_same_keys = self._stored is other._stored and not (self._added or other._added or self._removed)
        if has_same_keys and self._codecs == other._codecs:
            entries = (self._stored.pages[page_of_serial(one)][one] for one in self._values.keys() | other._values.keys())
            return ((self[key], other[key]) for key in map(self._key_of, entries))
        ours, theirs = self._plain_copy(), other._plain_copy()
        return ((value, theirs[key]) for key, value in ours.items()) if ours.keys() == theirs.keys() else None

    def _copy_of(self, name: str, memo: dict[int, Any]) -> Any:
        if name == "_remaining" and self._remaining is not None:
            remaining = TableEditor(self._stored.pages, page_of_serial)
            for serial in self._removed:
                remaining.remove(serial)
            return remaining
        return self._stored if name == "_stored" else copy.deepcopy(getattr(self, name), memo)


class _KeyText(NamedTuple):
    """Names a stored entry in an error. Its key is decoded only then."""

    view: DurableDict[Any, Any]
    entry: tuple[bytes, bytes]

    def __repr__(self) -> str:
        return repr(self.view._key_of(self.entry))
