"""Remembers results that depend only on a table's schema, labels or header. Those of a state rarely change."""

from collections.abc import Callable
from functools import lru_cache
from typing import Any, Final

SMALL_KEY_BYTES_MAX: Final = 4 << 10
SMALL_KEYS_MAX: Final = 512
LARGE_KEY_BYTES_MAX: Final = 1 << 20
LARGE_KEYS_MAX: Final = 8


class SizedCache[T]:
    """Caches a pure function for many small arguments and a few large ones. Callers must not change its results."""

    def __init__(self, function: Callable[..., T]) -> None:
        self._small = lru_cache(SMALL_KEYS_MAX)(function)
        self._large = lru_cache(LARGE_KEYS_MAX)(function)
        self._function = function

    def __call__(self, size_bytes: int, *arguments: Any) -> T:
        """Return the function's result. `size_bytes` is about the size of the arguments, and of the result."""
        if size_bytes <= SMALL_KEY_BYTES_MAX:
            return self._small(*arguments)
        return self._large(*arguments) if size_bytes <= LARGE_KEY_BYTES_MAX else self._function(*arguments)
