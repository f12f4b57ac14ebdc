"""Decides the size of a backup's pieces, and which of the previous pieces a run copies again. Pure. Rules:

1. A piece is a fixed share of the backup, within bounds. So an erasure rewrites little, and a large backup has few files.
2. A piece is copied again if its store has rewritten any of its frames. The backup thus holds nothing that the store has freed.
3. Small neighbours are merged if that at least doubles the largest of them, so each byte is rewritten only a few times. A run
   spends a small share of the backup's size on that, beginning with the merges that remove a file most cheaply.
"""

from bisect import bisect_left
from collections.abc import Iterator, Mapping, Sequence
from typing import Final, NamedTuple

from trilogue.cluster.restoring.manifest import Piece

PIECE_BYTES_MIN: Final = 1 << 20
PIECE_BYTES_MAX: Final = 8 << 20
"""A piece must fit into one request to an object store (``object_stores``)."""
PIECE_SHARE: Final = 256
MERGED_PIECES_MIN: Final = 4
MERGE_SHARE: Final = 64
MERGE_BYTES_MIN: Final = 256 << 10


class Merge(NamedTuple):
    """Neighbouring pieces of a log, by their positions, and their total size in bytes."""

    log: int
    positions: range
    size: int


def piece_bytes(backup_bytes: int) -> int:
    """Return the size at which a piece ends, in a backup of this size (rule 1)."""
    return min(max(backup_bytes // PIECE_SHARE, PIECE_BYTES_MIN), PIECE_BYTES_MAX)


def touched(pieces: Sequence[Piece], ranges: Sequence[Sequence[int]] | None) -> set[int]:
    """Return the positions of the pieces with a frame in one of the inclusive `ranges`. None stands for all frames."""
    if ranges is None:
        return set(range(len(pieces)))
    ends = [piece.end.frame for piece in pieces]
    return {at for first, last in ranges for at in range(bisect_left(ends, first), min(bisect_left(ends, last) + 1, len(ends)))}


def merges(logs: Mapping[int, Sequence[Piece]]) -> list[Merge]:
    """Return the merges of one run (rule 3)."""
    total = sum(piece.size for pieces in logs.values() for piece in pieces)
    possible = [
        merge for log, pieces in logs.items() for merge in _possible(log, [one.size for one in pieces], piece_bytes(total))
    ]
    left = max(total // MERGE_SHARE, MERGE_BYTES_MIN)
    chosen: list[Merge] = []
    for merge in sorted(possible, key=lambda merge: merge.size / (len(merge.positions) - 1)):
        if merge.size <= left or not chosen:
            chosen.append(merge)
            left -= merge.size
    return chosen


def _possible(log: int, sizes: list[int], bytes_max: int) -> Iterator[Merge]:
    """Yield the longest merges that do not overlap."""
    start = 0
    while start < len(sizes):
        longest = None
        total = largest = 0
        for at in range(start, len(sizes)):
            total += sizes[at]
            largest = max(largest, sizes[at])
            if total > bytes_max:
                break
            if at + 1 - start >= MERGED_PIECES_MIN and 2 * largest <= total:
                longest = Merge(log, range(start, at + 1), total)
        if longest is not None:
            yield longest
        start = longest.positions.stop if longest is not None else start + 1
