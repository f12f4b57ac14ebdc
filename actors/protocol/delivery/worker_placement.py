"""Decides how much of each partition each worker of a group serves. Pure.

A worker's batches shrink with each further partition that it serves, so it should serve few. Every SessionActor applies these
rules alone. They arrive at the same result, because it depends only on the workers' names and the number of partitions.

- **Equal load.** All workers get the same load. With W workers and P partitions, a partition has W *units*, and a worker takes
  P.
- **Bids.** Each worker bids for each partition with a hash. In the order of the bids, it takes as many units as it can. Bids do
  not depend on the other workers, so most units stay where they are when a worker joins or leaves.
- **Trades.** If one count divides the other, this gives each worker whole partitions, or a part of just one. Otherwise the last
  bidders collect remnants. They trade these with other workers, until they serve at most ceil(P / W) + 1 partitions. Trades
  move actors, so they merge only about `REMNANTS_MERGED_MAX` remnants into one. A worker that has more, or that finds no
  partner, stays above that number.
"""

import struct
from collections.abc import Sequence
from hashlib import shake_128
from itertools import permutations
from typing import Final

REMNANTS_MERGED_MAX: Final = 6
type Units = dict[int, int]
"""One worker's units, by partition."""


def place_workers(workers: Sequence[str], partitions: int) -> list[Units]:
    """Return the units of each worker. The names must be distinct."""
    placed = _auction(workers, partitions)
    served_max = -(-partitions // len(workers)) + 1
    for units in placed:
        goal = max(served_max, -(-len(units) // REMNANTS_MERGED_MAX))
        while len(units) > goal and _trade(units, goal, placed, served_max):
            pass
    return placed


def _auction(workers: Sequence[str], partitions: int) -> list[Units]:
    bids: list[int] = []
    for name in workers:
        bids += struct.unpack(f"<{partitions}I", shake_128(name.encode()).digest(4 * partitions))
    placed: list[Units] = [{} for _ in workers]
    room = [partitions] * len(workers)
    left = [len(workers)] * partitions
    for index in sorted(range(len(bids)), key=bids.__getitem__):
        worker, partition = divmod(index, partitions)
        if room[worker] and left[partition]:
            taken = placed[worker][partition] = min(room[worker], left[partition])
            room[worker] -= taken
            left[partition] -= taken
    return placed


def _trade(units: Units, goal: int, placed: list[Units], served_max: int) -> bool:
    """Exchange one of a worker's remnants for more of another. Return False if no other worker can be its partner."""
    # A partition often has only one possible partner. So `goal` remnants grow in turn, and each trade uses a new partition.
    largest = sorted(units, key=units.__getitem__, reverse=True)
    for remnant, kept in permutations(largest[goal - 1 :] + largest[: goal - 1], 2):
        size = units[remnant]
        for partner in placed:
            has = partner.get(kept, 0)
            if partner is not units and (has == size or (has > size and (len(partner) < served_max or remnant in partner))):
                partner[remnant] = partner.get(remnant, 0) + units.pop(remnant)
                units[kept] += size
                partner[kept] -= size
                if not partner[kept]:
                    del partner[kept]
                return True
    return False
