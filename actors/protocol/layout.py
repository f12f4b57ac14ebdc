"""Which log holds which sessions, and how that changes when a system's partitions are divided. Pure.

- Each partition has one log. A division gives every partition new logs, its *children*, and each attempt at a division has a
  new *generation*. A log's number consists of its generation and its partition, so it is never reused. Where a wire message, a
  frame or the register names a partition, it has the log's number. In generation 0, the two numbers are equal.
- The count grows by a whole factor, so each child has one parent (``ids.partition_of``).
- A child begins with one frame for each of its parent's frames (``format.inherited_frames``). So a seq, a frame index, a
  pattern reader's position or a mark means the same in each child as it did in the parent.
"""

from typing import Any, Final, NamedTuple

from trilogue.actors.protocol.errors import ProtocolError
from trilogue.actors.protocol.ids import PARTITIONS_MAX, partition_of
from trilogue.actors.protocol.invariants import require

GENERATIONS_MAX: Final = 1 << 20
LAYOUTS_LOG: Final = GENERATIONS_MAX * PARTITIONS_MAX
"""Above all logs. A store keeps the `Layouts` as this number's fence: the step is its epoch, and the numbers its writer."""


class Layout(NamedTuple):
    """A system's partitions. Of two layouts that a system has had, the later one is greater."""

    partitions: int
    generation: int = 0

    @property
    def logs(self) -> range:
        first = self.generation * PARTITIONS_MAX
        return range(first, first + self.partitions)

    @property
    def fields(self) -> dict[str, int]:
        return self._asdict() if self.generation else {"partitions": self.partitions}

    def log_of(self, session: str) -> int:
        return self.generation * PARTITIONS_MAX + partition_of(session, self.partitions)

    def ancestor(self, partition: int, earlier_partitions: int) -> int:
        """Return the partition from which `partition` descends, in an earlier layout with that many partitions."""
        return partition * earlier_partitions // self.partitions


def partition_number(log: int) -> int:
    return log % PARTITIONS_MAX


def generation_of(log: int) -> int:
    return log // PARTITIONS_MAX


class Layouts(NamedTuple):
    """The layouts whose logs a system keeps. Of two values, the one with the higher `step` is the later one.

    Clients use `serving`. During a division, `beside` is first the children's layout, while they *copy*. Then the two *switch*,
    and `beside` is the parents' layout until the children are verified. Only a division that is still copying can be abandoned.
    """

    step: int
    serving: Layout
    beside: Layout | None = None
    generations: int = 0  # The highest generation that was ever begun.
    voter_set: int = 0  # The register's voter set when that generation was begun. Its keys did not exist before.

    @classmethod
    def of(cls, numbers: Any, partitions: int = 0) -> Layouts:
        """Parse `numbers`. If it is empty, the system was never divided, and has `partitions`. Raises `ProtocolError`."""
        if isinstance(numbers, list | tuple) and {*map(type, numbers)} <= {int} and min(numbers, default=0) >= 0:
            if not numbers and partitions:
                return cls(0, Layout(partitions))
            if len(numbers) == 7 and 0 < numbers[1] <= PARTITIONS_MAX >= numbers[3] and numbers[5] < GENERATIONS_MAX:
                step, count, generation, other_count, other_generation, generations, voter_set = numbers
                beside = Layout(other_count, other_generation) if other_count else None
                return cls(step, Layout(count, generation), beside, generations, voter_set)
        raise ProtocolError("the layouts have an unknown shape")

    @property
    def numbers(self) -> tuple[int, ...]:
        """The form in which the layouts are stored and sent."""
        return self.step, *self.serving, *(self.beside or (0, 0)), self.generations, self.voter_set

    @property
    def is_copying(self) -> bool:
        return self.beside is not None and self.beside > self.serving

    @property
    def parents(self) -> Layout | None:
        return self.beside and min(self.beside, self.serving)

    @property
    def children(self) -> Layout | None:
        return self.beside and max(self.beside, self.serving)

    @property
    def logs(self) -> list[int]:
        """The logs that need a writer, beginning with those that serve."""
        return [*self.serving.logs, *(self.beside.logs if self.beside else ())]

    def layout_of(self, log: int) -> Layout | None:
        return next((one for one in (self.serving, self.beside) if one is not None and log in one.logs), None)

    def has_dropped(self, log: int) -> bool:
        """Return whether the log was replaced or abandoned, and so will never be needed again."""
        return 0 <= generation_of(log) <= self.generations and self.step > 0 and self.layout_of(log) is None

    def begun(self, partitions: int, voter_set: int = 1) -> Layouts:
        """Return the layouts in which children for this many partitions are copying."""
        require(self.beside is None, "a division begins while another one runs")
        generation = self.generations + 1
        return Layouts(self.step + 1, self.serving, Layout(partitions, generation), generation, voter_set)

    def switched(self) -> Layouts:
        require(self.is_copying, "only children that are copying can begin to serve")
        assert self.beside is not None
        return self._replace(step=self.step + 1, serving=self.beside, beside=self.serving)

    def ended(self) -> Layouts:
        """Return the layouts without the abandoned children, or without the replaced parents."""
        return self._replace(step=self.step + 1, beside=None)
