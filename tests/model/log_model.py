"""A minimal model of the whole replication protocol for one partition, on stores whose disks can lose any record.

A frame is identified by its *name*, (index, CRC), and refers to its predecessor by name. A store is a set of frames plus the
name of the *end* of its log. Only frames reachable from the end count. The walk stops at a missing frame, and the frames below
stay in the set as *candidates*. A damaged frame and a frame that is not backfilled yet are therefore the same: a hole.

`RULES` lists the non-obvious rules. Each can be disabled, and `explore.py` shows the resulting failure. The classes before
`Store` are the messages between writers and stores. The network, the register, the faults and the checker are in `explore.py`.
"""

from collections.abc import Iterable
from dataclasses import dataclass
from typing import NamedTuple, Protocol

RULES = {
    # Stores
    "fence_synced": "a store responds to a fence only after syncing all earlier writes",
    "stored_synced": "a store confirms a frame only after syncing it",
    "cannot_tell": "a store that cannot read all that it wrote since its last STATE takes a new identity",
    "keeps_promises": "a store that lacks a confirmed frame which may still be uncommitted takes a new identity",
    "never_again": "an identity is never reused, whatever data was lost",
    "named": "a frame below a hole counts only if its successor refers to it",
    "keeps_candidates": "a join drops no frame",
    "joins_in_order": "a store ignores a join that is older than its last one",
    # Takeovers
    "waits_for_all": "if no replica of the last range is certain, the new writer waits until all have responded",
    "whole_end": "it then takes the highest end from which every frame down to the committed ones can be collected",
    "collects": "it collects those frames from all stores together",
    "own_frame": "inherited frames are committed together with the first frame of the new epoch, not before",
    # Writers
    "same_frame": "a confirmation applies to the frame that it names, not to its index",
    "both_ensembles": "while a new range is being declared, both the old and the new replicas must confirm",
    "copy_first": "a store is declared a replica only when it holds all frames that may be committed",
    "no_answer_is_no_no": "a compare-and-set without a response may have succeeded",
    "whole_first": "ranges are merged only when every replica also holds the older range's frames",
    "opens_whole": "a writer accepts messages only after reading the sessions from a replica with the whole log",
    # Lost frames
    "asks_all": "a frame is lost only if every store in any current or pending range reports it missing",
    "asks_again": "reports of missing frames are discarded when any frame is found, because they may be stale by then",
    "highest_below": "below a lost frame, the log continues with the highest frame that any store has there",
    "hole_committed": "stores skip a lost frame only after the record of its loss is committed",
}

Name = tuple[int, int]
"""A frame's index and its CRC."""

START: Name = (0, 0)
WINDOW = 2


class Broken(Exception):
    """The protocol has violated a safety or liveness property."""


class Hole(NamedTuple):
    """A record of lost frames: those from `lost` down to but excluding `below`, where the log continues."""

    lost: Name
    below: Name


@dataclass(frozen=True, slots=True)
class Frame:
    """One log entry. `prev` is its predecessor's CRC, and `committed` is the last index that its writer knew to be
    committed."""

    index: int
    crc: int
    epoch: int
    prev: int
    committed: int
    body: str
    hole: Hole | None

    @property
    def name(self) -> Name:
        """The frame's index and CRC."""
        return (self.index, self.crc)

    def __repr__(self) -> str:
        """Return a short form for traces."""
        return f"<{self.index}.{self.crc} epoch {self.epoch} on {self.prev} {self.hole or self.body}>"


class State(NamedTuple):
    """A store's persistent state other than frames. It is written with each fence and join, and at the start of each
    segment."""

    number: int  # the store's identity
    epoch: int  # the writer that it obeys
    joins: int  # the latest join applied for that writer
    end: Name
    committed: int  # the last index known to be committed


class Copied(NamedTuple):
    """A backfilled frame. Writing it does not move the end of the log."""

    frame: Frame


class Member(NamedTuple):
    """A replica as listed in the register: its location, and its identity when it was declared."""

    place: int
    number: int


class Range(NamedTuple):
    """The replicas that hold the log from frame `first` onward. `prev` is the CRC of that frame's predecessor."""

    first: int
    prev: int
    members: tuple[Member, ...]


class Record(NamedTuple):
    """The partition's record in the register."""

    epoch: int
    writer: int
    ranges: tuple[Range, ...]

    @property
    def places(self) -> set[int]:
        """The locations of all stores in any range."""
        return {member.place for part in self.ranges for member in part.members}


# ---------------------------------------------------------------------- requests from a writer to a store


class Fence(NamedTuple):
    """Request a store to obey this epoch and report its frames. The store responds regardless of its identity."""

    epoch: int


class Join(NamedTuple):
    """Request a store to move the end of its log to `end`, unless its chain already contains `end`."""

    epoch: int
    to: int
    number: int
    end: Name


class Append(NamedTuple):
    """Request a store to append `frame`, superseding any frame at that index."""

    epoch: int
    to: int
    frame: Frame


class Get(NamedTuple):
    """Request the frame with this name. The store responds regardless of its identity."""

    epoch: int
    round: int
    name: Name


class Fill(NamedTuple):
    """Backfill a frame that the store is missing."""

    epoch: int
    to: int
    frame: Frame


# ---------------------------------------------------------------------- responses of a store


class Refused(NamedTuple):
    """The store has been fenced by a newer writer."""


class Holding(NamedTuple):
    """A description of the store's frames: the response to a fence, a join or a backfill."""

    member: Member
    joins: int
    end: Name
    committed: int
    lacks: Name | None  # the highest missing frame that the chain refers to
    names: dict[int, int]  # {index: CRC} of the chain, from `committed` onward
    frames: tuple[Frame, ...]  # all readable frames from `committed` onward, in the chain or not


class Stored(NamedTuple):
    """The store has synced this frame and all earlier frames that it was sent."""

    member: Member
    name: Name


class Found(NamedTuple):
    """The response to `Get` if the store has the frame."""

    frame: Frame


class Missing(NamedTuple):
    """The response to `Get` if the store lacks the frame `name`. `below` is its highest frame at a lower index."""

    place: int
    round: int
    name: Name
    below: Frame | None


Order = Fence | Join | Append | Get | Fill
Answer = Refused | Holding | Stored | Found | Missing


class World(Protocol):
    """The environment that stores and writers run in."""

    left_out: str
    places: set[int]

    def new_number(self) -> int:
        """Return a number that has never been used."""

    def identity(self, place: int) -> Member:
        """Return the current identity of the store at `place`."""

    def send(self, writer: Writer, place: int, order: Order) -> None:
        """Send a request to a store. It may be delayed, duplicated or dropped."""

    def reply(self, place: int, epoch: int, answer: Answer) -> None:
        """Send a response to the writer of `epoch`. It may be delayed, duplicated or dropped."""

    def compare_and_set(self, writer: Writer, version: int, record: Record) -> None:
        """Send a compare-and-set to the register. The response, if any, goes to `Writer.settled`."""

    def choose_members(self, writer: Writer) -> tuple[Member, ...] | None:
        """Return the desired new replicas, or None for no change."""

    def read_sessions(self, member: Member) -> set[str] | None:
        """Return the messages in the replica's log, including lost ones (its index knows them), or None if the log has
        holes."""

    def took_over(self, writer: Writer) -> None:
        """Report a completed takeover to the checker."""

    def committed(self, writer: Writer, frame: Frame) -> None:
        """Report a commit to the checker."""

    def gave_up(self, writer: Writer, hole: Hole) -> None:
        """Report frames that were declared lost to the checker."""


class Chain(NamedTuple):
    """The frames that are reachable from the end of a store's log."""

    names: dict[int, int]
    frames: dict[int, Frame | None]  # None marks a lost frame.
    lacks: Name | None


class Store:
    """One copy of the log: a disk and the in-memory state read from it."""

    def __init__(self, place: int, world: World) -> None:
        self.place, self.world = place, world
        self.disk: list[Frame | Copied | State | None] = []  # records in write order; None marks an unreadable record
        self.synced = 0
        self.answers: list[tuple[int, Answer]] = []  # (epoch, response) pairs that wait for the next sync
        self.frames: dict[Name, Frame] = {}  # all readable frames
        self.state = State(0, 0, 0, START, 0)
        self.seen: Chain | None = None  # the cached result of `walk`
        self.open()

    def obeys(self, rule: str) -> bool:
        """Return whether the rule is enabled."""
        return rule != self.world.left_out

    # ------------------------------------------------------------------ the disk

    def open(self) -> None:
        """Replay the disk. If a record before the last STATE is unreadable, at most a frame is lost."""
        self.frames, self.state, self.answers = {}, State(0, 0, 0, START, 0), []
        cannot_tell = True
        for record in self.disk:
            if record is None:
                cannot_tell = self.obeys("cannot_tell")
            else:
                cannot_tell = cannot_tell and not isinstance(record, State)
                self.take(record)
        if cannot_tell or self.broke_its_word():
            self.restart_chain()
        self.synced = len(self.disk)

    def restart_chain(self) -> None:
        """Take a new identity without any promises. The disk is synced before the store responds again."""
        number = self.world.new_number() if self.obeys("never_again") else self.state.number + 1
        committed = max((frame.committed for frame in self.frames.values()), default=0)
        self.write(State(number, 0, 0, START, committed))

    def broke_its_word(self) -> bool:
        """Return whether the store lacks a frame that it confirmed and that may still be uncommitted."""
        lacks = self.chain().lacks
        return lacks is not None and lacks[0] > self.state.committed and self.obeys("keeps_promises")

    def scrub(self) -> None:
        """Detect corruption while running. A corrupted committed frame merely becomes a hole."""
        readable = [record.frame if isinstance(record, Copied) else record for record in self.disk]
        self.frames = {frame.name: frame for frame in readable if isinstance(frame, Frame)}
        self.seen = None
        if self.broke_its_word():
            self.open()
        else:
            self.write(self.state)

    def write(self, record: Frame | Copied | State) -> None:
        """Append a record to the disk and apply it."""
        self.disk.append(record)
        self.take(record)

    def take(self, record: Frame | Copied | State) -> None:
        """Apply a record to the in-memory state, both when it is written and when it is replayed."""
        self.seen = None
        if isinstance(record, State):
            self.state = record
        elif isinstance(record, Copied):
            self.frames[record.frame.name] = record.frame
        else:
            self.frames[record.name] = record
            self.state = self.state._replace(end=record.name, committed=max(self.state.committed, record.committed))

    # ------------------------------------------------------------------ the chain

    def chain(self) -> Chain:
        """Return the chain, found by walking down from the end to the first missing frame."""
        if self.seen is None:
            self.seen = self.walk()
        return self.seen

    def walk(self) -> Chain:
        names: dict[int, int] = {}
        frames: dict[int, Frame | None] = {}
        holes: dict[Name, Name] = {}
        name = self.state.end
        while True:
            index, crc = name
            names[index] = crc
            if name == START:
                return Chain(names, frames, None)
            if name in holes:
                frames |= dict.fromkeys(range(holes[name][0] + 1, index + 1))
                name = holes[name]
                continue
            frame = self.frames.get(name)
            if frame is None and not self.obeys("named"):
                frame = highest(one for one in self.frames.values() if one.index == index)
            if frame is None:
                return Chain(names, frames, name)
            frames[index] = frame
            if frame.hole and (index <= self.state.committed or not self.obeys("hole_committed")):
                holes[frame.hole.lost] = frame.hole.below
            name = (index - 1, frame.prev)

    # ------------------------------------------------------------------ requests

    def handle(self, order: Order) -> None:
        """Execute a writer's request, unless a newer writer has fenced the store."""
        state = self.state
        if isinstance(order, Join | Append | Fill) and order.to != state.number:
            return  # The request is for an earlier identity of this store.
        if order.epoch < state.epoch:
            self.answer(order.epoch, Refused())
            return
        if order.epoch > state.epoch:
            if isinstance(order, Append | Fill):
                return
            if not isinstance(order, Get):
                self.write(state._replace(epoch=order.epoch, joins=0))
        match order:
            case Join():
                self.join(order)
            case Append(frame=frame):
                self.append(order.epoch, frame)
                return
            case Get():
                self.answer(order.epoch, self.look_for(order))
                return
            case Fill(frame=frame) if frame.name not in self.frames:
                self.write(Copied(frame))
        self.answer(order.epoch, self.holding(), self.obeys("fence_synced"))

    def answer(self, epoch: int, answer: Answer, after_sync: bool = True) -> None:
        """Respond to the writer of `epoch`, by default after the next sync."""
        if after_sync:
            self.answers.append((epoch, answer))
        else:
            self.world.reply(self.place, epoch, answer)

    def holding(self) -> Holding:
        """Describe the store's frames."""
        state, chain = self.state, self.chain()
        names = {index: crc for index, crc in chain.names.items() if index >= state.committed}
        frames = tuple(frame for frame in self.frames.values() if frame.index >= state.committed)
        return Holding(Member(self.place, state.number), state.joins, state.end, state.committed, chain.lacks, names, frames)

    def join(self, order: Join) -> None:
        """Move the end of the log, unless the chain already contains the new end."""
        if order.number <= self.state.joins and self.obeys("joins_in_order"):
            return
        state = self.state._replace(joins=order.number, committed=min(self.state.committed, self.state.end[0]))
        index, crc = order.end
        if self.chain().names.get(index) != crc:
            state = state._replace(end=order.end, committed=index)
            if not self.obeys("keeps_candidates"):
                self.disk = [None if isinstance(record, Frame | Copied) else record for record in self.disk]
                self.frames = {}
        self.write(state)

    def append(self, epoch: int, frame: Frame) -> None:
        """Confirm the frame if the chain already contains it, or append it if its predecessor is in the chain."""
        names = self.chain().names
        if names.get(frame.index) != frame.crc:
            if names.get(frame.index - 1) != frame.prev:
                return
            if frame.index <= self.state.committed:
                raise Broken(f"store {self.place} is told to replace the committed frame {frame.index}")
            self.write(frame)
        elif frame.name not in self.frames:
            self.write(Copied(frame))
        self.answer(epoch, Stored(Member(self.place, self.state.number), frame.name), self.obeys("stored_synced"))

    def look_for(self, order: Get) -> Found | Missing:
        """Return the requested frame, even if it is outside the chain."""
        name = order.name
        if name in self.frames:
            return Found(self.frames[name])
        below = [frame for frame in self.frames.values() if frame.index < name[0]]
        return Missing(self.place, order.round, name, highest(below))


def height(frame: Frame) -> tuple[int, int]:
    """Return the sort key for log ends. Any frame that sorts after a committed frame has that frame as an ancestor."""
    return (frame.epoch, frame.index)


def highest(frames: Iterable[Frame]) -> Frame | None:
    """Return the frame with the greatest `height`, or None if there are no frames."""
    return max(frames, key=height, default=None)


class Tail(NamedTuple):
    """The frames that a new writer finds after the committed frame `before`."""

    before: Name
    frames: list[Frame]


class Change:
    """An ensemble change in progress: the new stores join, catch up, and are then declared."""

    def __init__(self, number: int, members: tuple[Member, ...], fresh: set[Member], end: Name) -> None:
        self.number, self.members, self.fresh, self.end = number, members, fresh, end
        self.declared = False


class Writer:
    """The writer of one epoch: it claims the epoch in the register, fences the stores, chooses the log's end, and appends.

    Every step can be taken at any time and repeated. A step does nothing if it does not apply.
    """

    def __init__(self, number: int, world: World, version: int, record: Record) -> None:
        self.number, self.world = number, world
        self.version, self.record = version, record
        self.epoch = 0
        self.over = self.writing = self.opened = False
        self.wanted: Record | None = None  # the record of a pending compare-and-set
        self.answers: dict[int, Holding] = {}
        self.names: dict[int, int] = {}  # {index: CRC}, from the last frame committed before the takeover
        self.log: dict[int, Frame] = {}  # the frames after that committed frame
        self.last = self.committed = self.announced = self.own = 0
        self.stored: dict[Member, int] = {}
        self.lacks: dict[Member, Name | None] = {}
        self.joined: dict[Member, int] = {}  # the latest join sent to each replica
        self.change: Change | None = None
        self.joins = 0
        self.found: dict[Name, Frame] = {}  # fetched frames, kept until no replica lacks them
        self.round = 0  # The query round. All queries are repeated when any frame is found.
        self.denied: dict[Name, dict[int, Frame | None]] = {}
        self.given_up: dict[Name, int] = {}  # {lost frame: index of the frame that records the loss}
        self.sessions: set[str] = set()
        self.change_register(record._replace(epoch=record.epoch + 1, writer=number))

    def obeys(self, rule: str) -> bool:
        """Return whether the rule is enabled."""
        return rule != self.world.left_out

    @property
    def members(self) -> tuple[Member, ...]:
        """The replicas that must confirm a frame."""
        return self.record.ranges[-1].members

    # ------------------------------------------------------------------ the register

    def change_register(self, record: Record) -> None:
        """Start a compare-and-set. If another writer changes the register first, this writer stops."""
        self.wanted = record
        self.world.compare_and_set(self, self.version, record)

    def ask_register(self) -> None:
        """Resend a compare-and-set whose response is overdue."""
        if self.wanted is not None:
            self.world.compare_and_set(self, self.version, self.wanted)
            if self.writing and not self.obeys("no_answer_is_no_no"):
                self.wanted = self.change = None

    def settled(self, version: int, record: Record, success: bool) -> None:
        """Handle the register's response."""
        if record != self.wanted or version != self.version:
            return
        if not success:
            self.over = True
            return
        self.version, self.record, self.wanted = version + 1, record, None
        if not self.epoch:
            self.epoch = record.epoch
            self.fence()
        if self.change is not None and self.change.declared:
            self.change = None
        self.stored = {member: upto for member, upto in self.stored.items() if member in self.members}
        self.commit()

    # ------------------------------------------------------------------ taking over

    def fence(self) -> None:
        """Fence the stores of the last range. This is repeated, because they may have lost data since."""
        if self.epoch:
            for member in self.members:
                self.world.send(self, member.place, Fence(self.epoch))

    def decide(self) -> None:
        """Choose the end of the log, once. One certain replica is enough, because it holds all committed frames."""
        if self.writing or not self.answers:
            return
        last = self.record.ranges[-1]
        certain = [answer for answer in self.answers.values() if answer.member in last.members]
        if not certain and self.obeys("waits_for_all") and any(one.place not in self.answers for one in last.members):
            return
        committed = max(last.first - 1, *(answer.committed for answer in self.answers.values()))
        frames = {frame.name: frame for answer in self.answers.values() for frame in answer.frames}
        if not certain and not self.obeys("collects"):
            best = max(self.answers.values(), key=lambda answer: max(map(height, answer.frames), default=(0, 0)))
            frames = {frame.name: frame for frame in best.frames}
        if certain:
            ends = [answer.end for answer in certain]
            end = max(ends, key=lambda name: (frames[name].epoch if name in frames else 0, name[0]))
            if end[0] < committed:
                raise Broken(f"the log ends at {end[0]}, but {committed} was committed")
            tail = tail_of(end, committed, frames)
        else:
            tail = self.highest_tail(committed, frames)
        if tail is not None:
            self.begin(*tail)

    def highest_tail(self, committed: int, frames: dict[Name, Frame]) -> Tail | None:
        """Return the highest tail without holes, for when no store is certain where its log ended."""
        last = self.record.ranges[-1]
        before = (last.first - 1, last.prev)
        for frame in sorted(frames.values(), key=height, reverse=True):
            tail = tail_of(frame.name, committed, frames) if frame.index >= committed else None
            if tail is not None and (committed >= last.first or tail.before == before):
                return tail
            if not self.obeys("whole_end"):
                return None
        return Tail(before, []) if committed < last.first else None

    def begin(self, before: Name, frames: list[Frame]) -> None:
        """Become an ordinary writer whose first frames are the inherited tail."""
        self.writing = True
        self.names = dict([before])
        self.committed = self.last = before[0]
        for frame in frames:
            self.add(frame)
        self.world.took_over(self)
        self.own = self.last + 1 if self.obeys("own_frame") else self.last
        self.make("")
        for answer in self.answers.values():
            self.on_holding(answer)

    # ------------------------------------------------------------------ responses of stores

    def handle(self, answer: Answer) -> None:
        """Handle a store's response."""
        match answer:
            case Refused():
                self.over = True
            case Holding():
                if self.writing:
                    self.on_holding(answer)
                else:
                    self.answers[answer.member.place] = answer
            case Stored(member, (index, crc)):
                if member in self.stored and (self.names.get(index) == crc or not self.obeys("same_frame")):
                    self.stored[member] = max(self.stored[member], index)
                    self.commit()
            case Found(frame):
                self.found[frame.name] = frame
                if self.obeys("asks_again"):
                    self.round, self.denied = self.round + 1, {}
            case Missing(place, round_, name, below) if round_ == self.round:
                self.denied.setdefault(name, {})[place] = below

    def on_holding(self, answer: Holding) -> None:
        """Record which frames a store holds, so that it is sent the missing ones."""
        member, change = answer.member, self.change
        if answer.joins < self.joined.get(member, 0):
            return  # This response predates the store's join.
        self.lacks[member] = answer.lacks
        if answer.lacks is not None and answer.committed >= self.given_up.get(answer.lacks, self.last + 1):
            del self.given_up[answer.lacks]  # The frame that recorded the loss is lost too.
        joining = change is not None and member in change.fresh and answer.joins == change.number
        if (member not in self.members and not joining) or member in self.stored:
            return
        common = [index for index, crc in answer.names.items() if self.names.get(index) == crc]
        if not self.obeys("same_frame"):
            common = list(answer.names)
        if not common or (max(common) < self.committed and not joining):
            raise Broken(f"{member} lacks the committed frame {self.committed}")
        self.stored[member] = max(common)
        self.commit()

    # ------------------------------------------------------------------ frames

    def add(self, frame: Frame) -> None:
        """Append a frame to the writer's log."""
        self.log[frame.index], self.names[frame.index], self.last = frame, frame.crc, frame.index

    def make(self, body: str, hole: Hole | None = None) -> None:
        """Create the next frame and append it."""
        crc = self.world.new_number()
        self.add(Frame(self.last + 1, crc, self.epoch, self.names[self.last], self.committed, body, hole))
        self.announced = self.committed

    def propose(self, body: str) -> None:
        """Accept a client's message, which may be a retry."""
        if self.opened and body not in self.sessions and self.last - self.committed < WINDOW:
            self.sessions.add(body)
            self.make(body)

    def tell_committed(self) -> None:
        """Append an empty frame when idle, to notify the stores of the last commit."""
        if self.writing and self.last == self.committed != self.announced:
            self.make("")
            self.announced = self.last

    def send(self) -> None:
        """Send each store the frames that it has not confirmed."""
        for member, upto in self.stored.items():
            for index in range(max(upto + 1, min(self.log)), self.last + 1):
                self.world.send(self, member.place, Append(self.epoch, member.number, self.log[index]))

    def commit(self) -> None:
        """Commit the frames that all replicas have confirmed."""
        if not self.writing:
            return
        needed = set(self.members)
        if self.change is not None and self.change.declared and self.obeys("both_ensembles"):
            needed |= set(self.change.members)
        if not needed <= self.stored.keys():
            return
        upto = min(self.stored[member] for member in needed)
        if upto >= self.own:
            while self.committed < upto:
                self.committed += 1
                self.world.committed(self, self.log[self.committed])

    def open(self) -> None:
        """Read the sessions and start accepting messages."""
        if self.opened or not self.writing or self.committed < self.own:
            return
        for member in self.members:
            if self.lacks.get(member, START) is None or not self.obeys("opens_whole"):
                sessions = self.world.read_sessions(member)
                if sessions is not None:
                    self.sessions, self.opened = sessions, True
                    return

    # ------------------------------------------------------------------ ensemble changes

    def change_members(self) -> None:
        """Start an ensemble change."""
        if not self.writing or self.change is not None or self.wanted is not None:
            return
        members = self.world.choose_members(self)
        if members is None:
            return
        fresh = set(members) - set(self.members)
        if not set(members) - fresh <= self.stored.keys():
            return
        self.joins += 1
        self.joined |= dict.fromkeys(fresh, self.joins)
        self.change = Change(self.joins, members, fresh, (self.committed, self.names[self.committed]))

    def go_on_changing(self) -> None:
        """Send joins to the new stores, and declare them once they hold all frames that may be committed."""
        change = self.change
        if change is None or change.declared or self.wanted is not None:
            return
        if any(self.world.identity(member.place) != member for member in change.members):
            self.think_again()
            return
        missing = change.fresh - self.stored.keys()
        for member in missing:
            self.world.send(self, member.place, Join(self.epoch, member.number, change.number, change.end))
        if missing:
            return
        needed = max(self.own, self.committed) if self.obeys("copy_first") else 0
        if any(self.stored[member] < needed for member in change.fresh):
            return
        change.declared = True
        first, ranges = self.committed + 1, self.record.ranges
        fresh = Range(first, self.names[self.committed], change.members)
        self.change_register(self.record._replace(ranges=(*(part for part in ranges if part.first < first), fresh)))

    def merge(self) -> None:
        """Merge the last two ranges in the register."""
        if not self.writing or self.change is not None or self.wanted is not None or len(self.record.ranges) < 2:
            return
        *others, older, last = self.record.ranges
        lacks = [self.lacks.get(member, older[:2]) for member in last.members]
        if not self.obeys("whole_first") or all(name is None or name[0] < older.first for name in lacks):
            self.change_register(self.record._replace(ranges=(*others, older._replace(members=last.members))))

    def think_again(self) -> None:
        """Abandon an undeclared ensemble change, as if a joining store were too slow."""
        if self.change is not None and not self.change.declared:
            self.change = None
            self.stored = {member: upto for member, upto in self.stored.items() if member in self.members}

    # ------------------------------------------------------------------ holes

    def refill(self) -> None:
        """Backfill the replicas from any store, highest missing frame first. Declare a frame lost if no store has it."""
        if not self.writing or self.committed < self.own:
            return
        lacks = {self.lacks.get(member) for member in self.members}
        self.found = {name: frame for name, frame in self.found.items() if name in lacks}
        for member in self.members:
            name = self.lacks.get(member)
            if name is None:
                continue
            if name in self.found:
                self.world.send(self, member.place, Fill(self.epoch, member.number, self.found[name]))
                continue
            denied = self.denied.setdefault(name, {})
            for place in self.world.places - denied.keys():
                self.world.send(self, place, Get(self.epoch, self.round, name))
            needed = {one.place for one in (self.change.members if self.change else self.members)}
            if self.obeys("asks_all"):
                needed |= self.record.places
            if needed <= denied.keys():
                self.give_up(name, [frame for frame in denied.values() if frame is not None])

    def give_up(self, name: Name, below: list[Frame]) -> None:
        """Record in the log that no store has this frame."""
        if name in self.given_up:
            return
        next_one = highest(below if self.obeys("highest_below") else below[:1])
        hole = Hole(name, START if next_one is None else next_one.name)
        self.world.gave_up(self, hole)
        self.make("", hole)
        self.given_up[name] = self.last


def tail_of(end: Name, committed: int, frames: dict[Name, Frame]) -> Tail | None:
    """Return the frames after `committed` up to `end`, or None if any is missing."""
    tail: list[Frame] = []
    while end[0] > committed:
        frame = frames.get(end)
        if frame is None:
            return None
        tail.append(frame)
        end = (end[0] - 1, frame.prev)
    return Tail(end, tail[::-1])
