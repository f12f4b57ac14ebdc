"""Gives old items a lasting value for a new field whose default differs each time, such as a random UUID.

Decoding such an item *draws* the default. Two things keep a later call from seeing another value:

1. The item is encoded again at once, and later decodings in this process use that form. This serves reads, which store nothing.
2. Each event that changes the state also stores the defaults of a bounded number of items, the newest first: the *backfill*.
   Its progress is not stored, because older code may add items at any time. So it checks all items once per load of the state.
"""

import math
from dataclasses import dataclass
from typing import Final, NamedTuple

BACKFILL_ITEMS_MAX: Final = 1_000
BACKFILL_BYTES_MAX: Final = 256 << 10
COMPLETE_ITEMS_MAX: Final = 32
"""An event passes over this many complete items of a collection, and as many as it has used. Most collections lack nothing."""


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
        """Return a budget that is never used up."""
        return cls(math.inf, math.inf, math.inf)

    def take(self, packed: bytes) -> bool:
        """Count an item, and return whether anything was left for it."""
        has_room = self.items > 0 and self.size_bytes > 0
        self.items -= 1
        self.size_bytes -= len(packed)
        return has_room
