"""Divides a partition's sessions among the workers of a group. Pure.

Each session belongs to one of `SHARES` *shares*, by a hash that is independent of its partition. A set of shares is an integer
with one bit for each. The assignment depends only on the workers' names, so a new SessionActor arrives at the same one.
"""

from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from hashlib import shake_128
from typing import Final

from zlib_ng.zlib_ng import crc32

from trilogue.actors.protocol.delivery.worker_placement import place_workers

SHARES: Final = 256
ALL_SHARES: Final = (1 << SHARES) - 1
STAND_INS_MIN: Final = 4
"""The shares of a stalled worker go to at least this many others, if there are that many."""


def share_of(session: str) -> int:
    """Return the session's share. Checkpoints depend on this function, so it must never change."""
    return (crc32(session.encode()) * 0x9E3779B1 >> 24) % SHARES


def pack_shares(shares: int) -> bytes:
    """Serialize a set of shares."""
    return shares.to_bytes(SHARES // 8, "little")


def unpack_shares(packed: bytes) -> int:
    """Deserialize a set of shares."""
    return int.from_bytes(packed, "little")


def divide(workers: Sequence[str], partition: int, partitions: int = 1, stalled: Collection[int] = ()) -> list[int]:
    """Return the shares of each worker in one of `partitions` partitions. ``worker_placement`` decides how many they are.

    The workers with the indices `stalled`, which must not be all, get none. They still count for the placement, because other
    partitions may not have noticed the stall. So only their own shares move.
    """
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
