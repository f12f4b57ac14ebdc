"""Groups the items of a column by their owners, and links them (``chains``).

Pure. This module loads numpy, so it is imported only when it is needed.
"""

from array import array
from typing import Final

import numpy as np

from trilogue.actors.index.chains import Chains
from trilogue.actors.index.run_columns import Column

_LOW_BITS: Final = 32


def view(column: array[int]) -> Column:
    """Return the column for numpy, without a copy. It cannot grow while the result exists."""
    return np.frombuffer(column, column.typecode)


def extend(column: array[int], values: Column) -> None:
    """Append values to the column."""
    column.frombytes(values.astype(column.typecode).tobytes())


def stable_order(numbers: Column) -> Column:
    """Like a stable `argsort`, but several times as fast."""
    marked = numbers.astype(np.int64) << _LOW_BITS
    marked |= np.arange(len(numbers))
    marked.sort()
    marked &= (1 << _LOW_BITS) - 1
    return marked


class OwnerGroups:
    """Groups new items by their owner's number."""

    def __init__(self, owners: Column) -> None:
        self.order = stable_order(owners)
        ordered = owners[self.order]
        self.starts = np.flatnonzero(np.concatenate(([True], ordered[1:] != ordered[:-1])))  # Positions in `order`.
        self.owners = ordered[self.starts]
        self.firsts = self.order[self.starts]
        self.lasts = self.order[np.concatenate((self.starts[1:], [0])) - 1]

    def shifted(self, values: Column, initial: Column) -> Column:
        """For each item, return the value of the previous item in its group. `initial` has those of the first items."""
        found = np.empty_like(values)
        found[self.order[1:]] = values[self.order[:-1]]
        found[self.firsts] = initial
        return found

    def link(self, chains: Chains) -> None:
        """Do what `Chains.append` does for each item."""
        items = np.arange(len(chains.previous), len(chains.previous) + len(self.order))
        extend(chains.previous, self.shifted(items, view(chains.newest)[self.owners]))
        view(chains.newest)[self.owners] = items[self.lasts]


def link(chains: Chains, items: array[int], mask: int) -> None:
    """Do what `Chains.append` does for each item. Its owner is what the mask leaves of it."""
    OwnerGroups(view(items).astype(np.int64) & mask).link(chains)
