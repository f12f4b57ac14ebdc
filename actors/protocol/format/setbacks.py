"""When a system first went back in time. From then on, a seq no longer names one call, so keys get a *stamp*. Pure. Rules:

1. A restore, a rescue with loss and a copy of the data reuse the seqs of lost messages. A message that is stored after the
   first of them has a stamp: the time at which it was stored. So a later one needs no record, and need not even be noticed.
2. A move reuses the seqs of the calls that it has left behind. Imported messages keep their seqs, and with those their keys.
3. The times are in the `ClusterRecord`, and so in every backup. The Supervisor sends them to the SessionActors, which pass them
   on in each handshake and each feed. Once a writer knows a time, it stores new messages with a later one, whatever its clock.
4. A time never changes once it is set, because the keys of unfinished calls depend on it.
"""

from typing import Final, NamedTuple


class Setbacks(NamedTuple):
    """Unix times in microseconds, or 0 for what has never happened."""

    restored_us: int = 0  # Rule 1.
    moved_us: int = 0  # Rule 2.

    @classmethod
    def of(cls, items: object) -> Setbacks:
        """Parse an array, which a later version may extend. Anything else means that no setback is known."""
        match items:
            case [int(restored_us), int(moved_us), *_]:
                return cls(restored_us, moved_us)
        return cls()

    def including(self, other: Setbacks) -> Setbacks:
        """Add the times that are not set yet (rule 4)."""
        return Setbacks(self.restored_us or other.restored_us, self.moved_us or other.moved_us)

    def stamp_of(self, stored_at_us: int, *, is_imported: bool) -> int:
        """Return the stamp of a message, or 0 if it has none."""
        is_stamped = 0 < self.restored_us < stored_at_us or (not is_imported and 0 < self.moved_us < stored_at_us)
        return stored_at_us if is_stamped else 0


NO_SETBACKS: Final = Setbacks()
