"""A crash in the middle of a write to a `MemoryDisk`."""

from collections.abc import Callable
from random import Random

SECTOR_BYTES = 512


def torn(random: Random) -> Callable[[bytes], bytes]:
    """Return a `stops_in_write` function that persists a random subset of the sectors and zeroes the rest."""

    def tear(data: bytes) -> bytes:
        sectors = (data[at : at + SECTOR_BYTES] for at in range(0, len(data), SECTOR_BYTES))
        return b"".join(sector if random.random() < 0.5 else bytes(len(sector)) for sector in sectors)

    return tear
