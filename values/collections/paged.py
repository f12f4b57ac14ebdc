"""An immutable sequence and an immutable table. A changed copy shares all untouched pages with the original."""

from bisect import bisect_right
from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import accumulate, chain, islice
from typing import Any, Final

PAGE_ITEMS_MAX: Final = 256


class Rope[T]:
    """An immutable sequence. Each page is a tuple of at most `PAGE_ITEMS_MAX` items, or a `range` of any length."""

    __slots__ = ("_ends", "length", "pages")

    def __init__(self, pages: list[Sequence[T]], ends: list[int] | None = None) -> None:
        self.pages = pages
        self._ends = [*accumulate(map(len, pages))] if ends is None else ends
        self.length = self._ends[-1] if pages else 0

    @classmethod
    def of(cls, items: Iterable[T]) -> Rope[T]:
        """Return a rope with these items."""
        return cls(_pages_of(items))

    def __iter__(self) -> Iterator[T]:
        return chain.from_iterable(self.pages)

    def at(self, index: int) -> T:
        """Return the item at an index from 0 to `length` - 1."""
        page = bisect_right(self._ends, index)
        return self.pages[page][index - self._ends[page]]

    def between(self, start: int, stop: int) -> Iterator[T]:
        """Yield the items from `start` to `stop` - 1."""
        while start < stop:
            page = bisect_right(self._ends, start)
            yield from self.pages[page][start - self._ends[page] :][: stop - start]
            start = self._ends[page]

    def spliced(self, start: int, stop: int, items: Sequence[T]) -> Rope[T]:
        """Return a copy in which `items` replace the items from `start` to `stop` - 1."""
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
