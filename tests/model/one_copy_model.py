"""Schedules of the log model that begin with one replica, and grow to three in one step or in two.

Writers take over and stores crash at any point. No disk loses a synced record until the log has all its copies. Until then,
each commit is also compared with the disks: all committed frames must have as many copies as an ack would report.
"""

from collections.abc import Sequence

from explore import BODIES, CALM_ROUNDS, COPIES, PLACES, STEPS, Schedule
from log_model import Broken, Frame, Member, Range, Record, Store, Writer

REPORTS_OLDEST = "reports_oldest"
"""The rule that an ack reports the fewest replicas of any range, and not those of the newest."""


class GrowingSchedule(Schedule):
    def __init__(self, seed: int, left_out: str = "", trace: bool = False) -> None:
        super().__init__(seed, left_out, trace)
        self.register = [Record(0, -1, (Range(1, 0, (self.identity(0),)),))]
        self.copies = 1
        self.has_lost_data = False

    def choose_members(self, writer: Writer) -> tuple[Member, ...] | None:
        if len(writer.members) == COPIES:
            return super().choose_members(writer)
        here = [member for member in writer.members if self.identity(member.place) == member]
        if self.copies == 1:
            return None if here else (self.identity(0),)
        if here and not self.calm and self.random.random() < 0.2:
            here.pop(0)  # The first store seems lost.
        spares = [self.identity(place) for place in range(PLACES) if place not in {member.place for member in here}]
        wanted = self.random.randint(len(writer.members) + 1, COPIES)
        return (*here, *self.random.sample(spares, wanted - len(here)))

    def committed(self, writer: Writer, frame: Frame) -> None:
        super().committed(writer, frame)
        sizes = [len(part.members) for part in writer.record.ranges]
        reported = sizes[-1] if self.left_out == REPORTS_OLDEST else min(sizes)
        self.happened["commits while copying"] += min(sizes) < sizes[-1]
        if not self.has_lost_data:
            disks = [self.checker.on_disk(place) for place in range(PLACES)]
            for one in self.checker.frames.values():
                if one.index <= frame.index and (copies := sum(one.name in disk for disk in disks)) < reported:
                    raise Broken(f"an ack reports {reported} copies, but {one} has {copies}")

    def took_over(self, writer: Writer) -> None:
        super().took_over(writer)
        self.happened["takeovers while growing"] += self.copies > 1 and not self.is_grown()

    def is_grown(self) -> bool:
        """Return whether the register lists all copies for every frame."""
        return all(len(part.members) == COPIES for part in self.register[-1].ranges)

    def lose(self, losses: Sequence[tuple[Store, Sequence[int]]]) -> None:
        if self.is_grown():
            self.has_lost_data = True
            super().lose(losses)

    def is_well(self, writer: Writer) -> bool:
        return len(self.register[-1].ranges[-1].members) == self.copies and super().is_well(writer)

    def play(self) -> None:
        """Write with one copy, grow under faults, and lose the first disk as soon as the register lists all copies."""
        self.stop_faults()
        for body in self.random.sample(BODIES, 3):
            self.writers[-1].propose(body)
            self.stop_faults()
        self.copies, self.calm = COPIES, False
        for _ in range(3 * STEPS):
            self.step()
        self.calm, self.cut_off = True, set()
        for _ in range(CALM_ROUNDS):
            if self.is_grown():
                break
            if all(writer.over for writer in self.writers):
                self.take_over()
            self.exchange()
        self.damages += 1
        self.lose([(self.stores[0], range(self.stores[0].synced))])
        self.stop_faults()
