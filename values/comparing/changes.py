"""Notices changes within a value of any size, without encoding it.

Only the containers, records, arrays and tables count. Any other object may be a client, whose changes are its own business.
"""

from collections import deque
from collections.abc import Callable, Collection, Iterable
from dataclasses import fields, is_dataclass
from datetime import datetime
from functools import lru_cache
from hashlib import blake2b
from itertools import chain
from operator import attrgetter, methodcaller
from typing import Any, NamedTuple
from uuid import UUID

import pydantic
from zlib_ng.zlib_ng import crc32

from trilogue.values.collections.references import DURABLE_CLASSES
from trilogue.values.comparing.digests import ITEM_BYTES, ContentsReader, packed, record_fields
from trilogue.values.comparing.equality import are_equal
from trilogue.values.libraries.arrays import has_objects, is_array
from trilogue.values.tables.kinds import kind_of
from trilogue.values.type_hints.hints import CLASSES_CACHED_MAX
from trilogue.values.value_format import PRIMITIVES


class _Kind(NamedTuple):
    """How to take a shallow copy of a part, and to find the inner values and the cost in that copy."""

    copy: Callable[[Any], Any]
    inner: Callable[[Any], Iterable[Any]] = iter
    items: Callable[[Any], int] = len


class _Checksum(NamedTuple):
    value: object
    items: int


class _View(NamedTuple):
    """A durable collection's layout, the stored items that were read, and all its decoded items."""

    layout: Any
    values: dict[int, Any]
    decoded: list[Any]


class Copies:
    """Shallow copies of all parts of a value. The parts of one class and depth are copied together, which is much faster."""

    __slots__ = ("_groups", "items", "value")

    def __init__(self, value: Any) -> None:
        self.value = value
        self.items = 0  # A measure of the cost.
        self._groups: list[tuple[_Kind, list[Any], list[Any]]] = []
        level, seen = [value], set[int]()
        while classes := {*map(type, level)} - PRIMITIVES:
            inner: list[Any] = []
            for cls in classes:
                if (kind := _kind_of(cls)) is not None:
                    found = {id(one): one for one in level if type(one) is cls}
                    parts = [*found.values()] if seen.isdisjoint(found) else [found[one] for one in found.keys() - seen]
                    seen.update(found)
                    self._groups.append((kind, parts, copies := [*map(kind.copy, parts)]))
                    self.items += len(parts) + sum(map(kind.items, copies))
                    inner += chain.from_iterable(map(kind.inner, copies))
            level = inner

    def changed(self) -> list[Any]:
        """Return the parts that have changed. Replacing an item by an equal one does not count."""
        found: list[Any] = []
        for kind, parts, copies in self._groups:
            if not are_equal(copies, present := [*map(kind.copy, parts)]):
                found += [part for part, *pair in zip(parts, copies, present, strict=True) if _differs(part, *pair)]
        return found


def _differs(part: Any, before: Any, now: Any) -> bool:
    if type(before) is not _View:
        return not are_equal(before, now)
    is_kept = are_equal((before.layout, before.values), (now.layout, {one: now.values.get(one) for one in before.values}))
    return not is_kept or any(_is_edited(part, slot, now.values[slot]) for slot in now.values.keys() - before.values.keys())


def _is_edited(view: Any, slot: int, item: Any) -> bool:
    return (stored := view._stored_item(slot)) is None or not are_equal(view._load(-1, stored, slot), item)


def is_watchable(cls: Any) -> bool:
    return _kind_of(cls) is not None


@lru_cache(CLASSES_CACHED_MAX)
def _kind_of(cls: Any) -> _Kind | None:
    if cls in DURABLE_CLASSES:
        return _Kind(_copy_view, attrgetter("decoded"), lambda copy: len(copy.decoded))
    if issubclass(cls, dict):
        return _Kind(dict.copy if cls is dict else methodcaller("copy"), dict.values)
    if issubclass(cls, list | tuple | deque):
        return _Kind(tuple)
    if issubclass(cls, set):
        return _Kind(set.copy, lambda _: ())
    if issubclass(cls, pydantic.BaseModel):
        return _Kind(lambda one: (*map(vars(one).get, cls.model_fields), one.__pydantic_extra__))
    if is_dataclass(cls):
        names = [one.name for one in fields(cls)]
        if len(names) > 1 and all(one.init for one in fields(cls)):
            return _Kind(attrgetter(*names))
        return _Kind(lambda one: [getattr(one, name, None) for name in names])
    if kind_of(cls).startswith(("pandas", "polars")) or is_array(cls) or cls is bytearray:  # Arrow's tables are immutable.
        return _Kind(_checksum, lambda _: (), attrgetter("items"))
    return None


def _copy_view(view: Any) -> _View:
    return _View(view._layout(), view._values.copy(), view._decoded())


def _checksum(value: Any) -> _Checksum:
    if is_array(type(value)) and not has_objects(value) and value.flags.c_contiguous and value.ndim:
        return _Checksum((value.shape, value.dtype, crc32(value.reshape(-1).view("u1"))), value.nbytes // ITEM_BYTES)
    reader = ContentsReader()
    return _Checksum(crc32(packed(reader.read(value))), reader.items)


class RoughDigest(NamedTuple):
    """A digest of a value's contents, and what must be equal for two such digests to be compared."""

    contents: bytes
    foreign_parts: int
    classes: dict[str, int]  # A checksum of the fields' names for each class of records, because a deploy may change those.

    def differs_from(self, other: RoughDigest) -> bool:
        has_same_classes = all(other.classes.get(name, crc) == crc for name, crc in self.classes.items())
        return self.contents != other.contents and self.foreign_parts == other.foreign_parts and has_same_classes


class _RoughReader(ContentsReader):
    __slots__ = ("_foreign", "classes", "foreign_parts")

    def __init__(self, foreign: Collection[int]) -> None:
        super().__init__()
        self._foreign = foreign
        self.foreign_parts = 0
        self.classes: dict[str, int] = {}

    def _of_object(self, value: Any, cls: type) -> Any:
        if id(value) in self._foreign and is_watchable(cls):
            self.foreign_parts += 1
            return None
        if cls in DURABLE_CLASSES:
            edited = [one for slot, one in value._values.items() if _is_edited(value, slot, one)]
            return [len(value), self.contents([*edited, *value._decoded()[len(value._values) :]])]
        if issubclass(cls, dict | list | deque):
            return sorted(map(packed, self.each(value.items() if issubclass(cls, dict) else value)))
        if (named := record_fields(value)) is not None:
            self.classes[cls.__name__] = crc32(" ".join(named).encode())
            return self.each(named.values())
        return "" if issubclass(cls, datetime | UUID) else super()._of_object(value, cls)


def rough_digest(value: Any, foreign: Collection[int] = ()) -> RoughDigest:
    """Return what is equal in all attempts of a correct method, in any process.

    These do not count: the objects with the `foreign` ids; the order of a list, which concurrent tasks may decide; and times
    and UUIDs, which a field's default may draw. Of a durable collection, only the length and the new items count.
    """
    reader = _RoughReader(foreign)
    contents = packed(reader.read(value))
    return RoughDigest(blake2b(contents, digest_size=8).digest(), reader.foreign_parts, reader.classes)
