"""How readers and idempotency keys cope with a log that was replaced by an older one. Pure.

A restore, a copied data directory or a rescue can set a log back. The log then reuses frame indexes and seqs. A reader notices
that by its *mark*:

- A mark is a committed frame's index and header CRC. Each frame has the CRC of the previous one, so a log that has a reader's
  mark has every frame that the reader has seen. Compaction and the replacement of a lost frame keep the CRC.
- A reader never computes or compares CRCs. It gets its marks from the partition's writer, and hands them back for checking.
- For a position without a mark, only its frame's epoch tells whether it may predate a restore.
- A frame inside a span has no known CRC (``folds``). So a mark also says how far restores and rescues had raised the epoch when
  it was given out. A frame that was written after a further one cannot be the reader's.

From then on, a seq no longer names one call, so keys get a *stamp*. `Setbacks` says when a system first went back in time:

- A restore, a rescue with loss and a copy of the data reuse the seqs of lost messages. A message that is stored after the first
  of them has a stamp: the time at which it was stored. So a later one needs no record, and need not even be noticed.
- A move reuses the seqs of the calls that it has left behind. Imported messages keep their seqs, and with those their keys.
- The times are in the `ClusterRecord`, and so in every backup. The Supervisor sends them to the SessionActors, which pass them
  on in each handshake and each feed. Once a writer knows a time, it stores new messages with a later one, whatever its clock.
- A time never changes once it is set, because the keys of unfinished calls depend on it.
"""

from typing import Final, NamedTuple

EPOCH_STEP: Final = 1 << 20
"""A backup or a rescue adds this margin to the highest known epoch, because higher ones may exist."""
SET_BACK_EPOCH: Final = 1 << 28
"""A log continues with at least this epoch after a restore, or a rescue with a loss."""
_CRC_BITS: Final = 32
_STEPS_MAX: Final = (1 << 30) - 1
BACKUP_WRITER: Final = "backup "
"""The start of the writer's name in a backup's partition records."""


class Mark(NamedTuple):
    """A committed frame and its header CRC. Of two marks of one log, the greater vouches for the smaller."""

    frame: int = 0
    crc: int = 0

    @classmethod
    def given(cls, frame: int, crc: int | None, epoch: int) -> Mark:
        """Return the mark that a writer of this epoch gives out. `crc` is None if it is unknown."""
        return cls(frame, (crc or 0) | min(epoch // EPOCH_STEP, _STEPS_MAX) << _CRC_BITS if frame else 0)

    @property
    def header_crc(self) -> int:
        return self.crc & (1 << _CRC_BITS) - 1

    def predates(self, epoch: int) -> bool:
        """Return whether a frame of this epoch was written after a restore that followed this mark."""
        return epoch >= SET_BACK_EPOCH and min(epoch // EPOCH_STEP, _STEPS_MAX) > self.crc >> _CRC_BITS


NO_MARK: Final = Mark()
"""The mark before the first frame, which every log has."""


class Setbacks(NamedTuple):
    """Unix times in microseconds, or 0 for what has never happened."""

    restored_us: int = 0  # The first restore, rescue with loss or copy of the data.
    moved_us: int = 0  # The move.

    @classmethod
    def of(cls, items: object) -> Setbacks:
        """Parse an array, which a later version may extend. Anything else means that no setback is known."""
        match items:
            case [int(restored_us), int(moved_us), *_]:
                return cls(restored_us, moved_us)
        return cls()

    def including(self, other: Setbacks) -> Setbacks:
        """Add the times that are not set yet."""
        return Setbacks(self.restored_us or other.restored_us, self.moved_us or other.moved_us)

    def stamp_of(self, stored_at_us: int, *, is_imported: bool) -> int:
        """Return the stamp of a message, or 0 if it has none."""
        is_stamped = 0 < self.restored_us < stored_at_us or (not is_imported and 0 < self.moved_us < stored_at_us)
        return stored_at_us if is_stamped else 0


NO_SETBACKS: Final = Setbacks()
