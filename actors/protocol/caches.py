"""The bounded cache. Use `functools.lru_cache` instead for the results of a pure function."""

from collections import OrderedDict
from collections.abc import Callable


class BoundedCache[K, V](OrderedDict[K, V]):
    """A mapping that evicts its least recently used entries once their sizes add up to more than `size_max`.

    Each entry has the size 1, unless `size_of` measures it. That size must not change while the value is cached. Read it like a
    `dict`, which does not count as a use, but change it only with `put` and `drop`. It has no lock.
    """

    def __init__(self, size_max: int, size_of: Callable[[V], int] = lambda _: 1) -> None:
        super().__init__()
        self.size = 0
        self._size_max = size_max
        self._size_of = size_of

    def use(self, key: K) -> V | None:
        if (value := self.get(key)) is not None:
            self.move_to_end(key)
        return value

    def put(self, key: K, value: V) -> list[V]:
        """Add or replace an entry, and return the evicted values. A value above `size_max` evicts all, including itself."""
        self.size += self._size_of(value) - (self._size_of(self[key]) if key in self else 0)
        self[key] = value
        self.move_to_end(key)
        evicted = []
        while self.size > self._size_max:
            evicted.append(self.popitem(last=False)[1])
            self.size -= self._size_of(evicted[-1])
        return evicted

    def drop(self, key: K) -> None:
        if key in self:
            self.size -= self._size_of(self.pop(key))
