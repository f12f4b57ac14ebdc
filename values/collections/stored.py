"""The contents of a collection as encoded items, and the edits that change them. Nothing here needs the items' classes.

A stored collection is immutable. So a failed call has nothing to undo, and a read-only call can use it beside later calls. A
changed copy shares all untouched pages with the original. An *edit* is one of these arrays:

    [SPLICE, start, count, [item …]]     a list: the items replace `count` items from index `start`
    [PUT, [[serial, key, value] …]]      a dict: sets entries. A new entry has a higher *serial* than all others
    [REMOVE, [serial …]]                 a dict: removes entries

An old item may lack a new field whose default differs each time, such as a random UUID. Decoding it *draws* the default. Two
things keep a later call from seeing another value:

- The item is encoded again at once, and later decodings in this process use that form. This serves reads, which store nothing.
- Each event that changes the state also stores the defaults of a bounded number of items, the newest first: the *backfill*. Its
  progress is not stored, because older code may add items at any time. So it checks all items once per load of the state.
"""

import math
from bisect import bisect_right
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from itertools import accumulate, chain, islice, repeat
from typing import Any, Final, NamedTuple

PAGE_ITEMS_MAX: Final = 256
BACKFILL_ITEMS_MAX: Final = 1_000
BACKFILL_BYTES_MAX: Final = 256 << 10
COMPLETE_ITEMS_MAX: Final = 32
"""An event passes over this many complete items of a collection, and as many as it has used. Most collections lack nothing."""
SPLICE: Final = 0
PUT: Final = 1
REMOVE: Final = 2
# An item counts as this much more than its encoded size, so that a limit on bytes also bounds the memory for tiny items.
ITEM_OVERHEAD_BYTES: Final = 16
ENTRY_OVERHEAD_BYTES: Final = 64
type Edit = Sequence[Any]


class Rope[T]:
    """An immutable sequence. Each page is a tuple of at most `PAGE_ITEMS_MAX` items, or a `range` of any length."""

    __slots__ = ("_ends", "length", "pages")

    def __init__(self, pages: list[Sequence[T]], ends: list[int] | None = None) -> None:
        self.pages = pages
        self._ends = [*accumulate(map(len, pages))] if ends is None else ends
        self.length = self._ends[-1] if pages else 0

    @classmethod
    def of(cls, items: Iterable[T]) -> Rope[T]:
        return cls(_pages_of(items))

    def __iter__(self) -> Iterator[T]:
        return chain.from_iterable(self.pages)

    def at(self, index: int) -> T:
        page = bisect_right(self._ends, index)
        return self.pages[page][index - self._ends[page]]

    def between(self, start: int, stop: int) -> Iterator[T]:
        while start < stop:
            page = bisect_right(self._ends, start)
            yield from self.pages[page][start - self._ends[page] :][: stop - start]
            start = self._ends[page]

    def spliced(self, start: int, stop: int, items: Sequence[T]) -> Rope[T]:
        # The neighbouring pages take part, so that short pages are merged and their number stays proportional to the length.
        first = max(0, bisect_right(self._ends, start) - 1)
        last = bisect_right(self._ends, stop) + 2
        offset = begin = self._ends[first - 1] if first else 0
        before, after = [], []
        for page in self.pages[first:last]:
            before.append(page[: max(0, start - offset)])
            after.append(page[max(0, stop - offset) :])
            offset += len(page)
        middle: list[Any] = [items] if type(items) is range else _pages_of(items)
        rest = _merged(chain(before, middle, after)) + self.pages[last:]
        return Rope(self.pages[:first] + rest, self._ends[:first] + [*accumulate(map(len, rest), initial=begin)][1:])


def _pages_of[T](items: Iterable[T]) -> list[Sequence[T]]:
    rest = iter(items)
    pages: list[Sequence[T]] = []
    while page := tuple(islice(rest, PAGE_ITEMS_MAX)):
        pages.append(page)
    return pages


def _merged[T](pages: Iterable[Sequence[T]]) -> list[Sequence[T]]:
    merged: list[Sequence[T]] = []
    for page in filter(None, pages):
        if merged and len(merged[-1]) + len(page) <= PAGE_ITEMS_MAX:
            merged[-1] = tuple(merged[-1]) + tuple(page)
        else:
            merged.append(page)
    return merged


type Pages = dict[int, dict[Any, Any]]
"""A table in two levels: {page number: {key: value}}. It has no empty page."""


class TableEditor:
    """Makes a changed copy of a table. `page_of` gives the page number of a key. The result is `pages`."""

    __slots__ = ("_copied", "_page_of", "pages")

    def __init__(self, pages: Pages, page_of: Callable[[Any], int]) -> None:
        self.pages = pages.copy()
        self._page_of = page_of
        self._copied: set[int] = set()

    def put(self, key: Any, value: Any) -> Any:
        """Set an entry, and return its former value or None."""
        page = self._own(self._page_of(key))
        former = page.get(key)
        page[key] = value
        return former

    def remove(self, key: Any) -> Any:
        """Remove an entry, and return its value or None."""
        number = self._page_of(key)
        page = self._own(number)
        former = page.pop(key, None)
        if not page:
            del self.pages[number]
            self._copied.remove(number)
        return former

    def _own(self, number: int) -> dict[Any, Any]:
        if number not in self._copied:
            self._copied.add(number)
            self.pages[number] = dict(self.pages.get(number, ()))
        return self.pages[number]


class Drawn(NamedTuple):
    """An encoded item without and with its defaults. The reference to `original` keeps its `id` from being reused."""

    original: bytes
    filled: bytes


class BackfillProgress(NamedTuple):
    """What this process knows about a stored collection when it uses `codecs`. Later versions of the collection inherit it.

    Only items whose index or serial is below `unchecked` may lack a default. `drawn` is keyed by the `id` of an encoded item,
    because positions change, and equal items need different defaults. It has at most one entry for each old item.
    """

    codecs: object
    unchecked: int
    drawn: dict[int, Drawn]


@dataclass(slots=True)
class BackfillBudget:
    """How much the backfill may still check in one event, in all collections together. `complete` applies to each."""

    items: float = BACKFILL_ITEMS_MAX
    size_bytes: float = BACKFILL_BYTES_MAX
    complete: float = COMPLETE_ITEMS_MAX

    @classmethod
    def unlimited(cls) -> BackfillBudget:
        return cls(math.inf, math.inf, math.inf)

    def take(self, packed: bytes) -> bool:
        """Count an item, and return whether anything was left for it."""
        has_room = self.items > 0 and self.size_bytes > 0
        self.items -= 1
        self.size_bytes -= len(packed)
        return has_room


class StoredList:
    """The encoded items of a `DurableList`. `backfill` is a cache for its views."""

    __slots__ = ("backfill", "items", "size_bytes")

    def __init__(self, items: Rope[bytes], size_bytes: int, backfill: BackfillProgress | None = None) -> None:
        self.items = items
        self.size_bytes = size_bytes
        self.backfill = backfill

    @property
    def end(self) -> int:
        return self.items.length

    def before(self, stop: int) -> Iterator[tuple[int, bytes]]:
        """Yield the items below this index, with their indices, the last first."""
        return ((index, self.items.at(index)) for index in reversed(range(stop)))

    def replacing(self, new: dict[int, bytes]) -> tuple[list[Edit], StoredList]:
        """Return edits that replace the items at these indices, and their result. They also contain the items in between."""
        start = min(new)
        items = [new.get(index, one) for index, one in enumerate(self.items.between(start, max(new) + 1), start)]
        edits: list[Edit] = [(SPLICE, start, len(items), items)]
        return edits, self.edited(edits)

    def edited(self, edits: Iterable[Edit]) -> StoredList:
        items, size_bytes, backfill = self.items, self.size_bytes, self.backfill
        for _, start, count, new in edits:
            size_bytes += sum(map(len, new)) - sum(map(len, items.between(start, start + count)))
            size_bytes += ITEM_OVERHEAD_BYTES * (len(new) - count)
            items = items.spliced(start, start + count, new)
            if backfill is not None and start < backfill.unchecked:
                backfill = backfill._replace(unchecked=max(start, backfill.unchecked - count) + len(new))
        return StoredList(items, size_bytes, backfill)

    def as_edits(self) -> Iterator[Edit]:
        start = 0
        for page in self.items.pages:
            yield SPLICE, start, 0, page
            start += len(page)


class StoredDict:
    """The encoded entries of a `DurableDict`: a table of {serial: (key, value)} in the order of the serials.

    `index` and `backfill` are caches for `DurableDict`, which only the entries' classes can fill.
    """

    __slots__ = ("backfill", "index", "length", "pages", "size_bytes")

    def __init__(self, pages: Pages, length: int, size_bytes: int) -> None:
        self.pages = pages
        self.length = length
        self.size_bytes = size_bytes
        self.index: Any = None
        self.backfill: BackfillProgress | None = None

    @property
    def end(self) -> int:
        """The lowest serial that a new entry may have."""
        return next(reversed(next(reversed(self.pages.values())))) + 1 if self.pages else 0

    def before(self, stop: int) -> Iterator[tuple[int, bytes]]:
        """Yield the values below this serial, with their serials, the last first."""
        last = page_of_serial(stop)
        for number, page in reversed(self.pages.items()):
            if number <= last:
                yield from ((serial, value) for serial, (_, value) in reversed(page.items()) if serial < stop)

    def replacing(self, new: dict[int, bytes]) -> tuple[list[Edit], StoredDict]:
        """Return edits that replace the values with these serials, and their result."""
        entries = ((serial, self.pages[page_of_serial(serial)][serial]) for serial in sorted(new))
        edits: list[Edit] = [(PUT, [(serial, key, new[serial]) for serial, (key, _) in entries])]
        stored = self.edited(edits)
        stored.index = self.index
        return edits, stored

    def edited(self, edits: Iterable[Edit]) -> StoredDict:
        builder = DictBuilder(self)
        for edit in edits:
            builder.apply(edit)
        stored = builder.finish()
        stored.backfill = self.backfill
        return stored

    def as_edits(self) -> Iterator[Edit]:
        for page in self.pages.values():
            yield PUT, [(serial, *entry) for serial, entry in page.items()]


type Stored = StoredList | StoredDict
EMPTY_LIST: Final = StoredList(Rope([]), 0)
EMPTY_DICT: Final = StoredDict({}, 0, 0)


def page_of_serial(serial: int) -> int:
    return serial // PAGE_ITEMS_MAX


class ListBuilder:
    """Applies a long series of edits to an empty list. It is faster than `StoredList.edited`, because it keeps no versions."""

    def __init__(self) -> None:
        self._items: deque[bytes] = deque()

    def apply(self, edit: Edit) -> None:
        _, start, count, new = edit
        items = self._items
        if start == len(items):
            items += new
        elif count == len(new) == 1:
            [items[start]] = new
        else:
            items.rotate(-start)
            for _ in repeat(None, count):
                items.popleft()
            items.extendleft(reversed(new))
            items.rotate(start)

    def finish(self) -> StoredList:
        items = self._items
        return StoredList(Rope.of(items), sum(map(len, items)) + ITEM_OVERHEAD_BYTES * len(items))


class DictBuilder:
    def __init__(self, base: StoredDict = EMPTY_DICT) -> None:
        self._table = TableEditor(base.pages, page_of_serial)
        self._length = base.length
        self._size_bytes = base.size_bytes

    def apply(self, edit: Edit) -> None:
        kind, entries = edit
        if kind == REMOVE:
            self._count(-1, [*map(self._table.remove, entries)])
            return
        new = [(key, value) for _, key, value in entries]
        former = [self._table.put(serial, entry) for (serial, _, _), entry in zip(entries, new, strict=True)]
        self._count(-1, [*filter(None, former)])
        self._count(1, new)

    def _count(self, sign: int, entries: list[tuple[bytes, bytes]]) -> None:
        self._length += sign * len(entries)
        self._size_bytes += sign * (sum(map(len, chain.from_iterable(entries))) + ENTRY_OVERHEAD_BYTES * len(entries))

    def finish(self) -> StoredDict:
        return StoredDict(self._table.pages, self._length, self._size_bytes)


def item_sizes(edit: Edit) -> Iterable[int]:
    """Return the encoded size of each item, entry or serial in an edit, which are the edit's last element."""
    kind, *_, items = edit
    if kind == SPLICE:
        return map(len, items)
    return (len(key) + len(value) for _, key, value in items) if kind == PUT else repeat(0, len(items))


def in_parts(edit: Edit, part_bytes: int) -> Iterator[Edit]:
    """Yield edits of about `part_bytes` each that together have the effect of `edit`."""
    kind, *place, items = edit
    first = size_bytes = 0
    for at, item_bytes in enumerate(item_sizes(edit)):
        if size_bytes >= part_bytes:
            yield kind, *place, items[first:at]
            if kind == SPLICE:
                start, _ = place
                place = [start + at - first, 0]
            first, size_bytes = at, 0
        size_bytes += item_bytes + ITEM_OVERHEAD_BYTES
    yield kind, *place, items[first:]
