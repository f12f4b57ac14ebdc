"""Runs and checks random schedules of the log model, with every fault that a disk, a process or a network can have.

    python tests/model/explore.py --seeds 100000        check the full protocol
    python tests/model/explore.py --all                 disable each rule in turn, and print the first seed that fails
    python tests/model/explore.py --without own_frame   the same for one rule
    python tests/model/explore.py --replay 1234         trace one schedule

A schedule alternates between faulty and calm phases. In a faulty phase, messages are delayed, duplicated and dropped; writers
take over from each other; stores crash during a write; and disks lose arbitrary records, including all records of one disk or
the same frame on every disk. In a calm phase no new faults occur and the system must recover: one writer accepts messages, and
every committed frame is either on all replicas or reported as lost.
"""

import argparse
import random
import sys
import time
from collections import Counter
from collections.abc import Iterator, Sequence
from typing import NamedTuple

from log_model import (
    RULES,
    START,
    Answer,
    Broken,
    Copied,
    Frame,
    Hole,
    Member,
    Name,
    Order,
    Range,
    Record,
    State,
    Store,
    Writer,
)

PLACES = 4
COPIES = 3
STEPS = 250
CALM_ROUNDS = 400
BODIES = "abcdefghij"

FOUND = {
    "fence_synced": 20,
    "stored_synced": 8,
    "cannot_tell": 0,
    "keeps_promises": 2,
    "never_again": 9,
    "named": 62,
    "keeps_candidates": 208,
    "waits_for_all": 23,
    "collects": 333,
    "same_frame": 2,
    "copy_first": 298,
    "no_answer_is_no_no": 0,
    "opens_whole": 3,
    "asks_all": 9,
    "highest_below": 9,
    "hole_committed": 3,
}
"""For each rule, the first seed that fails when the rule is disabled, as printed by `--all`. The remaining rules have scripted
scenarios in `test_log_model.py`."""


class CompareAndSet(NamedTuple):
    """A writer's request to replace the register's `version` with `record`."""

    version: int
    record: Record


class Settled(NamedTuple):
    """The register's response to a compare-and-set."""

    version: int
    record: Record
    success: bool


class Envelope(NamedTuple):
    """A message in flight between a writer and a store or the register."""

    writer: Writer
    place: int
    message: Order | Answer | CompareAndSet | Settled


REGISTER = -1
"""The value of `Envelope.place` that addresses the register."""


def frames_in(disk: list[Frame | Copied | State | None]) -> Iterator[Frame]:
    """Yield the readable frames on a disk."""
    for record in disk:
        if isinstance(record, Frame):
            yield record
        elif isinstance(record, Copied):
            yield record.frame


class Checker:
    """The checker: compares the committed frames with the contents of the disks. It shares no code with the model."""

    def __init__(self, world: Schedule) -> None:
        self.world = world
        self.frames: dict[int, Frame] = {}  # the committed frames, by index
        self.epochs: dict[int, int] = {}  # the epoch in which each index was committed
        self.lost: set[int] = set()
        self.seen: dict[Name, Frame] = {}  # every frame that was ever on a disk
        self.confirmed: dict[Name, set[int]] = {}  # the stores whose disk ever held each frame

    def on_disk(self, place: int) -> set[Name]:
        """Return the names of the frames that would be readable on this store after a crash."""
        store = self.world.stores[place]
        return {frame.name for frame in frames_in(store.disk[: store.synced])}

    def committed(self, writer: Writer, frame: Frame) -> None:
        """Check a frame that a writer considers committed."""
        index = frame.index
        before = self.frames.get(index)
        if before is not None and before.name != frame.name:
            raise Broken(f"two frames are committed at {index}: {before} and {frame}")
        if before is None:
            if frame.body and any(frame.body == one.body for one in self.frames.values()):
                raise Broken(f"the message {frame.body} is committed twice")
            self.frames[index], self.epochs[index] = frame, writer.epoch
            if frame.hole:
                self.lost.update(range(frame.hole.below[0] + 1, frame.hole.lost[0] + 1))
            self.world.happened["committed"] += 1
        for other in self.world.writers:
            later = other.writing and other.epoch > writer.epoch and index >= min(other.names)
            if later and other.names.get(index) != frame.crc:
                raise Broken(f"epoch {writer.epoch} commits {frame}, which epoch {other.epoch} does not have")

    def took_over(self, writer: Writer) -> None:
        """Check the end of the log that a new writer has chosen."""
        for index, frame in self.frames.items():
            if self.epochs[index] < writer.epoch and index >= min(writer.names) and writer.names.get(index) != frame.crc:
                raise Broken(f"epoch {writer.epoch} takes over without the committed frame {frame}")

    def gave_up(self, hole: Hole) -> None:
        """Check a writer's claim that frames are lost."""
        for index in range(hole.below[0] + 1, hole.lost[0] + 1):
            name = self.frames[index].name
            for place in self.world.register[-1].places:
                if name in self.on_disk(place):
                    raise Broken(f"frame {index} is declared lost, but the store at {place} has it")
        if hole.below != START and hole.below != self.frames[hole.below[0]].name:
            raise Broken(f"below {hole.lost} the log continues with {hole.below}, which was never committed")

    def check_store(self, store: Store, before: int) -> None:
        """Check what the store would serve to a reader, after its synced records have grown beyond the first `before`."""
        for frame in frames_in(store.disk[before : store.synced]):
            self.seen[frame.name] = frame
            self.confirmed.setdefault(frame.name, set()).add(store.place)
        for index, served in store.chain().frames.items():
            if index > store.state.committed:
                continue
            true = self.frames.get(index)
            if served is None and index not in self.lost:
                raise Broken(f"the store at {store.place} reports frame {index} as lost")
            if served is not None and (true is None or true.name != served.name):
                raise Broken(f"the store at {store.place} serves {served}, but {true} is committed")

    def can_tell(self) -> bool:
        """Return whether the remaining disk contents determine the history unambiguously.

        A frame that is on no disk cannot be recovered. Its existence is detectable if the newest frames survive and refer to
        it. Its predecessor is identifiable only if one writer created and committed both, because otherwise the leftovers of an
        earlier writer look the same.
        """
        if not self.frames:
            return True
        disks = [self.on_disk(place) for place in range(PLACES)]
        newest = max(self.frames)
        for record in self.world.possible_records():
            last = record.ranges[-1]
            at_end = set().union(*(disks[member.place] for member in last.members))
            anywhere = set().union(*(disks[place] for place in record.places))
            known = last.first - 1
            known = max(known, *(self.seen[name].committed for name in at_end)) if at_end else known
            for name, places in self.confirmed.items():
                if name[0] > newest and len(places) > 1 and name not in at_end:
                    return False
            for index, frame in self.frames.items():
                if index > known and frame.name not in at_end:
                    return False
                if frame.name not in anywhere:
                    below = self.frames.get(index - 1, frame)
                    if index == newest or not frame.epoch == below.epoch == self.epochs[below.index]:
                        return False
        return True


class Schedule:
    """One random schedule, generated from a seed."""

    def __init__(self, seed: int, left_out: str = "", trace: bool = False) -> None:
        self.random = random.Random(seed)
        self.left_out, self.trace = left_out, trace
        self.places = set(range(PLACES))
        self.happened: Counter[str] = Counter()
        self.numbers = 0
        self.writers: list[Writer] = []
        self.on_its_way: list[Envelope] = []
        self.cut_off: set[int] = set()
        self.calm = False
        self.checker = Checker(self)
        self.stores = [Store(place, self) for place in range(PLACES)]
        members = tuple(self.identity(place) for place in range(COPIES))
        self.register = [Record(0, -1, (Range(1, 0, members),))]
        pick = self.random.choice
        self.writers_max, self.changes = pick((2, 3, 5, 8)), pick((0, 2, 6, 20))
        self.crashes, self.damages = pick((0, 2, 4)), pick((0, 1, 3, 6, 9))
        self.repeated, self.dropped = pick((0.05, 0.2, 0.4)), pick((0.0, 0.2, 0.5))
        self.rate, self.lonely = pick((0.005, 0.02, 0.05)), pick((0.0, 0.5, 0.9))

    def log(self, *what: object) -> None:
        """Print a trace line if tracing is enabled."""
        if self.trace:
            print(*what)

    # ------------------------------------------------------------------ the model's `World` interface

    def new_number(self) -> int:
        self.numbers += 1
        return self.numbers

    def identity(self, place: int) -> Member:
        return Member(place, self.stores[place].state.number)

    def send(self, writer: Writer, place: int, order: Order) -> None:
        if self.calm or self.random.random() >= self.dropped:
            self.on_its_way.append(Envelope(writer, place, order))

    def reply(self, place: int, epoch: int, answer: Answer) -> None:
        self.on_its_way += [Envelope(writer, place, answer) for writer in self.writers if writer.epoch == epoch]

    def compare_and_set(self, writer: Writer, version: int, record: Record) -> None:
        self.on_its_way.append(Envelope(writer, REGISTER, CompareAndSet(version, record)))

    def choose_members(self, writer: Writer) -> tuple[Member, ...] | None:
        here = [member for member in writer.members if self.identity(member.place) == member]
        if len(here) == COPIES:
            if self.calm or not self.changes:
                return None
            self.changes -= 1
            here.remove(self.random.choice(here))
        taken = {member.place for member in here}
        spares = [self.identity(place) for place in range(PLACES) if place not in taken]
        return (*here, *self.random.sample(spares, COPIES - len(here)))

    def read_sessions(self, member: Member) -> set[str] | None:
        store = self.stores[member.place]
        chain = store.chain()
        if self.identity(member.place) != member or (chain.lacks is not None and self.left_out != "opens_whole"):
            return None
        bodies = {frame.body for frame in chain.frames.values() if frame is not None}
        return bodies | {self.checker.frames[index].body for index, frame in chain.frames.items() if frame is None}

    def took_over(self, writer: Writer) -> None:
        self.log("   epoch", writer.epoch, "takes over at", writer.committed, *writer.log.values())
        self.happened["takeovers"] += 1
        certain = any(answer.member in writer.members for answer in writer.answers.values())
        self.happened["takeovers without a certain member"] += not certain
        self.checker.took_over(writer)

    def committed(self, writer: Writer, frame: Frame) -> None:
        self.log("   epoch", writer.epoch, "commits", frame)
        self.checker.committed(writer, frame)

    def gave_up(self, writer: Writer, hole: Hole) -> None:
        self.log("   epoch", writer.epoch, "gives up", hole)
        self.happened["frames given up"] += 1
        self.checker.gave_up(hole)

    # ------------------------------------------------------------------ the network, the register and the disks

    def possible_records(self) -> list[Record]:
        """Return the register's current record and the records of pending compare-and-sets that could still succeed."""
        version = len(self.register)
        return [self.register[-1], *(one.wanted for one in self.writers if one.wanted and one.version == version - 1)]

    def deliver(self, envelope: Envelope) -> None:
        """Deliver a message to its recipient."""
        writer, place, message = envelope
        if self.trace:
            self.log(f"  {'register' if place == REGISTER else place} {writer.epoch}: {message}")
        if isinstance(message, CompareAndSet):
            version, record = message
            if len(self.register) == version + 1:
                self.register.append(record)
                self.happened[f"{len(record.ranges)} ranges"] += 1
            success = len(self.register) > version + 1 and self.register[version + 1] == record
            self.on_its_way.append(Envelope(writer, REGISTER, Settled(version, record, success)))
        elif isinstance(message, Order):
            self.stores[place].handle(message)
        elif writer.over:
            return
        elif isinstance(message, Settled):
            writer.settled(*message)
        else:
            writer.handle(message)

    def sync(self, store: Store) -> None:
        """Sync the store's disk, and send the responses that were waiting for the sync."""
        if store.synced < len(store.disk):
            before, store.synced = store.synced, len(store.disk)
            self.checker.check_store(store, before)
        answers, store.answers = store.answers, []
        for epoch, answer in answers:
            self.reply(store.place, epoch, answer)

    def crash(self, store: Store) -> None:
        """Crash and restart the store. Any subset of its unsynced records may survive."""
        rest = store.disk[store.synced :]
        if self.random.random() < 0.5:
            rest = []
        torn = [record if self.random.random() < 0.5 else None for record in rest]
        before = store.synced
        store.disk[before:] = torn[: self.random.randint(0, len(torn))]
        store.open()
        self.log(" ", store.place, "crashes, and is", store.state)
        self.checker.check_store(store, before)

    def damage(self, *damaged: Store) -> None:
        """Make each of these disks lose one, several or all of its records."""
        losses = []
        for store in damaged:
            first = self.random.randrange(store.synced)
            if self.random.random() < 0.5:
                first = max(first, store.synced - self.random.randint(1, 4))
            last = self.random.choice((first, first, first + 1, first + 3, store.synced))
            if self.random.random() < 0.1:
                first, last = 0, store.synced
            losses.append((store, range(first, min(last + 1, store.synced))))
        self.lose(losses)

    def damage_one_frame_everywhere(self) -> None:
        """Remove one committed frame from every disk, or from every disk that the register lists."""
        name = self.random.choice(list(self.checker.frames.values())).name
        losses = []
        for place in self.random.choice((self.places, self.register[-1].places)):
            store = self.stores[place]
            places = [at for at in range(store.synced) if name in {frame.name for frame in frames_in(store.disk[at : at + 1])}]
            if places:
                losses.append((store, places))
        self.lose(losses)

    def lose(self, losses: Sequence[tuple[Store, Sequence[int]]]) -> None:
        """Make these records unreadable. Each store notices either while scrubbing or after a restart."""
        before = [(store, list(store.disk)) for store, _ in losses]
        for store, places in losses:
            for at in places:
                store.disk[at] = None
        if not self.checker.can_tell():
            for store, disk in before:
                store.disk = disk
            self.happened["undetectable damage"] += 1
            return
        self.damages -= 1
        self.happened["damage"] += 1
        for store, disk in before:
            self.log(" ", store.place, "loses", *(one for one, left in zip(disk, store.disk, strict=True) if left is not one))
            synced = store.synced
            if self.random.random() < 0.5:
                store.scrub()
                self.checker.check_store(store, synced)
            else:
                self.crash(store)

    # ------------------------------------------------------------------ a schedule

    def take_over(self) -> None:
        """Start a new writer."""
        self.writers.append(Writer(len(self.writers), self, len(self.register) - 1, self.register[-1]))

    def let_act(self, writer: Writer) -> None:
        """Let the writer take one random step."""
        step = self.random.choice(
            (writer.ask_register, writer.fence, writer.decide, writer.decide, writer.send, writer.send, writer.send,
             writer.open, writer.tell_committed, writer.change_members, writer.go_on_changing, writer.go_on_changing,
             writer.merge, writer.refill, writer.refill, None, None)
        )  # fmt: skip
        if step is None:
            writer.propose(self.random.choice(BODIES))
        else:
            step()

    def step(self) -> None:
        """Perform one random event."""
        pick, chance = self.random.choice, self.random.random
        alive = [writer for writer in self.writers if not writer.over]
        if not self.writers or (chance() < self.rate / 2 and len(self.writers) < self.writers_max):
            self.take_over()
            if chance() < self.lonely:  # The new writer reaches only one store.
                self.cut_off = set(self.random.sample(range(PLACES), PLACES - 1))
        elif chance() < self.rate:
            self.go_wrong()
        elif self.cut_off and chance() < 0.04:
            self.cut_off = set()
        elif chance() < 0.5 and self.on_its_way:
            at = self.random.randrange(len(self.on_its_way))
            if chance() < 0.5:
                at = max(0, len(self.on_its_way) - 1 - self.random.randrange(6))
            envelope = self.on_its_way[at]
            if envelope.place not in self.cut_off:
                if chance() >= self.repeated:
                    del self.on_its_way[at]
                self.deliver(envelope)
        elif chance() < 0.4:
            self.sync(pick([store for store in self.stores if store.answers] or self.stores))
        elif alive:
            self.let_act(pick(alive))

    def go_wrong(self) -> None:
        """Inject one random fault."""
        what, store = self.random.random(), self.random.choice(self.stores)
        if what < 0.35 and self.damages:
            self.damage(store)
        elif what < 0.45 and self.damages:
            self.damage(*self.stores)
        elif what < 0.5 and self.damages and self.checker.frames:
            self.damage_one_frame_everywhere()
        elif what < 0.65 and self.crashes:
            self.log("  the power fails")
            self.crashes -= 1
            for one in self.stores:
                self.crash(one)
        elif what < 0.8 and self.crashes:
            self.crashes -= 1
            self.crash(store)
        elif what < 0.9:
            self.cut_off = set(self.random.sample(range(PLACES), self.random.choice((0, 0, 1, 1, 2, 3))))
        elif what < 0.95:
            self.random.choice(self.writers).over = True
        else:
            self.random.choice(self.writers).think_again()

    def stop_faults(self) -> None:
        """Stop injecting faults and run until the system has recovered. Raises `Broken` if it does not."""
        self.calm, self.cut_off = True, set()
        for _ in range(CALM_ROUNDS):
            self.exchange()
            alive = [writer for writer in self.writers if not writer.over]
            if not alive:
                self.take_over()
            elif len(alive) == 1 and self.is_well(alive[0]):
                return
        raise Broken("the system does not recover")

    def exchange(self) -> None:
        """Run one round in which every writer takes all possible steps and every message is delivered or dropped."""
        for writer in [writer for writer in self.writers if not writer.over]:
            for step in (writer.ask_register, writer.fence, writer.decide, writer.send, writer.open, writer.refill,
                         writer.merge, writer.change_members, writer.go_on_changing, writer.tell_committed):  # fmt: skip
                step()
        arrived, self.on_its_way = self.on_its_way, []
        for envelope in arrived:
            if envelope.place not in self.cut_off:
                self.deliver(envelope)
        for store in self.stores:
            self.sync(store)

    def is_well(self, writer: Writer) -> bool:
        """Return whether the system has fully recovered under this writer."""
        record = self.register[-1]
        if not writer.opened or writer.wanted or len(record.ranges) > 1 or writer.last != writer.committed:
            return False
        for member in record.ranges[0].members:
            store = self.stores[member.place]
            state, chain = store.state, store.chain()
            if state.number != member.number or state.epoch != writer.epoch or chain.lacks is not None:
                return False
            if state.committed < writer.last - 1:
                return False
            if set(chain.frames) != set(self.checker.frames):
                raise Broken(f"the store at {member.place} has {sorted(chain.frames)} of {sorted(self.checker.frames)}")
        return True

    def play(self) -> None:
        """Run the whole schedule. Raises `Broken` on a violation."""
        for _ in range(self.random.randint(1, 3)):
            self.stop_faults()
            for body in self.random.sample(BODIES, 2):
                self.writers[-1].propose(body)
            self.stop_faults()
            self.calm = False
            for _ in range(STEPS):
                self.step()
        self.stop_faults()


class Result(NamedTuple):
    """The number of schedules run, the first failing seed with its error, and the total event counts."""

    schedules: int
    seed: int | None
    what: str
    happened: Counter[str]


def explore(first: int, schedules: int, left_out: str = "") -> Result:
    """Run schedules with consecutive seeds, stopping at the first failure."""
    happened: Counter[str] = Counter()
    for seed in range(first, first + schedules):
        world = Schedule(seed, left_out)
        try:
            world.play()
        except Broken as broken:
            return Result(seed - first + 1, seed, str(broken), happened + world.happened)
        happened += world.happened
    return Result(schedules, None, "", happened)


def main() -> int:
    """Run the command line, and return exit status 0 unless the exploration found a violation."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--seeds", type=int, default=20_000)
    parser.add_argument("--first", type=int, default=0)
    parser.add_argument("--without", choices=sorted(RULES), default="")
    parser.add_argument("--all", action="store_true")
    parser.add_argument("--replay", type=int)
    asked = parser.parse_args()
    if asked.replay is not None:
        Schedule(asked.replay, asked.without, trace=True).play()
        return 0
    if asked.all:
        for rule in RULES:
            found = explore(asked.first, asked.seeds, rule)
            print(f'    "{rule}": {found.seed},  # {found.what or "nothing broke"}', flush=True)
        return 0
    began = time.process_time()
    found = explore(asked.first, asked.seeds, asked.without)
    print(f"{found.schedules} schedules in {time.process_time() - began:.0f} s")
    print(*(f"{number:9} {name}" for name, number in sorted(found.happened.items())), sep="\n")
    if found.seed is not None:
        print(f"{found.what}: --replay {found.seed}")
    return int(found.seed is not None)


if __name__ == "__main__":
    sys.exit(main())
