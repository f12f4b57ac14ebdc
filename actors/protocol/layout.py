"""Which log holds which sessions, and how that changes when a system's partitions are divided. Pure. Rules:

1. Each partition has one log. A division gives every partition new logs, its *children*, and each attempt at a division has a new
   *generation*. A log's number consists of its generation and its partition, so it is never reused. Where a wire message, a
   frame or the register names a partition, it has the log's number. In generation 0, the two numbers are equal.
2. The count grows by a whole factor, so each child has one parent (``ids.partition_of``).
3. A child begins with one frame for each of its parent's frames (``format.inherited_frames``). So a seq, a frame index, a
   pattern reader's position or a mark means the same in each child as it did in the parent.
"""

from __future__ import annotations

from typing import Final, NamedTuple

from trilogue.actors.protocol.ids import PARTITIONS_MAX, partition_of

DIVISION_SINCE: Final = 9
"""The first wire version that knows generations. A system that has been divided refuses older peers."""
GENERATIONS_MAX: Final = 1 << 20
LOGS_END: Final = GENERATIONS_MAX * PARTITIONS_MAX


class Layout(NamedTuple):
    """A system's partitions. Of two layouts that a system has had, the later one is greater."""

    partitions: int
    generation: int = 0

    @property
    def logs(self) -> range:
        """The numbers of the partitions' logs, in the order of the partitions."""
        first = self.generation * PARTITIONS_MAX
        return range(first, first + self.partitions)

    def log_of(self, session: str) -> int:
        """Return the number of the log that holds the session."""
        return self.generation * PARTITIONS_MAX + partition_of(session, self.partitions)

    def ancestor(self, partition: int, earlier_partitions: int) -> int:
        """Return the partition from which `partition` descends, in an earlier layout with that many partitions."""
        return partition * earlier_partitions // self.partitions


def partition_number(log: int) -> int:
    """Return the partition to which a log belongs."""
    return log % PARTITIONS_MAX


def generation_of(log: int) -> int:
    """Return a log's generation."""
    return log // PARTITIONS_MAX
