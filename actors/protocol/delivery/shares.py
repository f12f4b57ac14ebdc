"""Divides a partition's sessions among the workers of a group. Pure.

Each session belongs to one of `SHARES` *shares*, by a hash that is independent of its partition. A set of shares is an integer
with one bit for each. The assignment depends only on the workers' names, so a new SessionActor arrives at the same one.
"""

from __future__ import annotations

from collections.abc import Sequence
from hashlib import shake_128
from typing import Final

from zlib_ng.zlib_ng import crc32

SHARES: Final = 256
ALL_SHARES: Final = (1 << SHARES) - 1
SHARES_SINCE: Final = 9
"""The first wire version whose workers accept a part of a partition, and can load states from change logs."""


def share_of(session: str) -> int:
    """Return the session's share. Checkpoints depend on this function, so it must never change."""
    return (crc32(session.encode()) * 0x9E3779B1 >> 24) % SHARES


def pack_shares(shares: int) -> bytes:
    """Serialize a set of shares."""
    return shares.to_bytes(SHARES // 8, "little")


def unpack_shares(packed: bytes) -> int:
    """Deserialize a set of shares."""
    return int.from_bytes(packed, "little")


def divide(workers: Sequence[str], partition: int) -> list[int]:
    """Return the shares of each worker. Their counts differ by at most one.

    This is rendezvous hashing with bounded loads: each share goes to the worker that bids most for it and still has room. So a
    worker that joins or leaves moves little more than its own part.
    """
    if len(workers) == 1:
        return [ALL_SHARES]
    bids = []
    for index, name in enumerate(workers):
        digest = shake_128(f"{partition}/{workers[:index].count(name)}/{name}".encode()).digest(2 * SHARES)
        bids += [(digest[2 * share : 2 * share + 2], share, index) for share in range(SHARES)]
    fewest, spare = divmod(SHARES, len(workers))
    owned, taken = [0] * len(workers), 0
    for _, share, index in sorted(bids, reverse=True):
        count = owned[index].bit_count()
        if not taken >> share & 1 and (count < fewest or (count == fewest and spare)):
            spare -= count == fewest
            owned[index] |= 1 << share
            taken |= 1 << share
    return owned
