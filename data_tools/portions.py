"""Cuts a stream into portions that fit into memory, or into one file or request."""

import sys
from collections.abc import Callable, Iterable, Iterator


def in_portions[Item](
    items: Iterable[Item], size_of: Callable[[Item], int], full_size: int, items_max: int = sys.maxsize
) -> Iterator[list[Item]]:
    """Yield the items in lists. Each ends with the item that makes it reach `full_size` or `items_max`."""
    portion: list[Item] = []
    size = 0
    for item in items:
        portion.append(item)
        if (size := size + size_of(item)) >= full_size or len(portion) == items_max:
            yield portion
            portion, size = [], 0
    if portion:
        yield portion
