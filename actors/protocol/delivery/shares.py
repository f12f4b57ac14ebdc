"""Divides a partition's sessions among the workers of a group. Pure.

Each session belongs to one of `SHARES` *shares*, by a hash that is independent of its partition. A set of shares is an integer
with one bit for each. The assignment depends only on the workers' names and the number of partitions, so every SessionActor
arrives at the same one alone.

A worker's batches shrink with each further partition that it serves, so it should serve few:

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
from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from hashlib import shake_128
from itertools import permutations
from typing import Final

from zlib_ng.zlib_ng import crc32

SHARES: Final = 256
ALL_SHARES: Final = (1 << SHARES) - 1
STAND_INS_MIN: Final = 4
"""The shares of a stalled worker go to at least this many others, if there are that many."""
REMNANTS_MERGED_MAX: Final = 6
type Units = dict[int, int]
"""One worker's units, by partition."""


def share_of(session: str) -> int:
    """Return the session's share. Checkpoints depend on this function, so it must never change."""
    return (crc32(session.encode()) * 0x9E3779B1 >> 24) % SHARES


def pack_shares(shares: int) -> bytes:
    return shares.to_bytes(SHARES // 8, "little")


def unpack_shares(packed: bytes) -> int:
    return int.from_bytes(packed, "little")


def divide(workers: Sequence[str], partition: int, partitions: int = 1, stalled: Collection[int] = ()) -> list[int]:
    """Return each worker's shares. The `stalled`, never all, get none, but keep their place: other partitions may not know."""
    if len(workers) == 1:
        return [ALL_SHARES]
    seen = Counter[str]()
    names = []
    for name in workers:  # Workers in one process have the same name.
        names.append(f"{seen[name]}/{name}")
        seen[name] += 1
    placed = zip(names, place_workers(names, partitions), strict=True)
    owned = _deal(ALL_SHARES, {name: units[partition] for name, units in placed if partition in units}, partition)
    if orphans := sum(owned.pop(names[index], 0) for index in stalled):
        others = [name for index, name in enumerate(names) if index not in stalled]
        others.sort(key=lambda name: (name not in owned, _bids(name, partition)))
        stand_ins = others[: max(len(owned), STAND_INS_MIN)]
        for name, shares in _deal(orphans, dict.fromkeys(stand_ins, 1), partition).items():
            owned[name] = owned.get(name, 0) | shares
    return [owned.get(name, 0) for name in names]


def _bids(name: str, partition: int) -> bytes:
    """Return a worker's bids, two bytes for each share."""
    return shake_128(f"{partition}/{name}".encode()).digest(2 * SHARES)


def _deal(shares: int, weights: Mapping[str, int], partition: int) -> dict[str, int]:
    """Divide `shares` among workers in proportion to their weights, to within one share.

    This is rendezvous hashing with bounded loads: each share goes to the worker that bids most for it and still has room. So a
    worker that joins or leaves moves little more than its own part.
    """
    bids = []
    for name in weights:
        digest = _bids(name, partition)
        bids += [(digest[2 * share : 2 * share + 2], share, name) for share in range(SHARES)]
    total = sum(weights.values())
    room = {name: shares.bit_count() * weight // total for name, weight in weights.items()}
    spare = shares.bit_count() - sum(room.values())
    owned = dict.fromkeys(weights, 0)
    for _, share, name in sorted(bids, reverse=True):
        if shares >> share & 1 and (room[name] > 0 or (room[name] == 0 and spare)):
            spare -= room[name] == 0
            room[name] -= 1
            owned[name] |= 1 << share
            shares ^= 1 << share
    return owned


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
