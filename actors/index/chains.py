"""Linked lists in two arrays, which need no object for each list or item. Pure."""

import sys
from array import array
from typing import Final

NONE: Final = -1


class Chains:
    """Links each item of a column to the previous item with the same owner. Owners are numbered from 0."""

    __slots__ = ("newest", "previous")

    def __init__(self) -> None:
        self.newest = array("i")  # For each owner, or `NONE`.
        self.previous = array("i")  # For each item, or `NONE`.

    def make_room(self, owners: int) -> None:
        """Raise the number of owners to at least this."""
        self.newest += array("i", [NONE]) * (owners - len(self.newest))

    def append(self, owner: int) -> None:
        """Link the column's next item."""
        self.previous.append(self.newest[owner])
        self.newest[owner] = len(self.previous) - 1

    def last(self, owner: int, count: int = sys.maxsize, after: int = NONE) -> list[int]:
        """Return the owner's last `count` items that follow the item `after`, in order."""
        found = []
        item, previous = self.newest[owner], self.previous
        for _ in range(count):
            if item <= after:
                break
            found.append(item)
            item = previous[item]
        found.reverse()
        return found
