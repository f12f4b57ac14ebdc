"""A seeded simulation of one pattern reader, the feed and a store: takeovers, evictions, compaction and resumed cursors."""

from __future__ import annotations

import random
from collections import Counter

import pytest

from trilogue.actors.protocol.delivery.feeds import Feeds
from trilogue.actors.protocol.delivery.pattern_pages import Gap, LogPosition, PageBuilder, PageQuery, gap_of
from trilogue.actors.protocol.errors import ProtocolError
from trilogue.actors.protocol.format.records import GONE, RUN, Run, TrimmedRun, part_of
from trilogue.actors.protocol.limits import DEFAULT_LIMITS

SESSIONS = "chat-a", "chat-b", "other", "$trilogue/alarms/x", "$trilogue/commits/x", "~read/ann"


class World:
    """One partition. `frames[k]` has the runs of frame k + 1, and `gone` the (session, seq) of all trimmed messages."""

    def __init__(self, seed: int) -> None:
        self.random, self.now_ms = random.Random(seed), 0
        self.frames: list[list[Run | TrimmedRun]] = []
        self.feeds, self.heads = Feeds(0, DEFAULT_LIMITS), Counter[str]()
        self.gone: set[tuple[str, int]] = set()
        self.served = Counter[str]()

    def commit(self) -> None:
        new = [[self._run() for _ in range(self.random.randrange(4))] for _ in range(self.random.randint(1, 3))]
        self.frames += new
        if self.feeds.is_kept:
            self.feeds.committed(len(self.frames), [run for frame in new for run in frame], self.now_ms)

    def _run(self) -> Run:
        session, count = self.random.choice(SESSIONS), self.random.randint(1, 3)
        self.heads[session] += count
        return Run(RUN, session, "s", 1, self.heads[session] - count + 1, 0, [0] * count, [b"x"] * count)

    def trim_and_compact(self) -> None:
        if frame := self.random.choice(self.frames or [[]]):
            at = self.random.randrange(len(frame))
            if isinstance(run := frame[at], Run):
                frame[at] = TrimmedRun(GONE, *run[1:6], len(run.bodies), [])
                self.gone |= {(run.session, run.first_seq + k) for k in range(len(run.bodies))}
                self.feeds.revised(len(self.frames))

    def idle(self) -> None:
        self.now_ms += self.random.choice((1, 60_000))
        self.feeds.tick(self.now_ms)

    def take_over(self) -> None:
        self.feeds = Feeds(0, DEFAULT_LIMITS)

    def page(self, position: LogPosition) -> PageBuilder:
        def current(run: Run | TrimmedRun, skip: int) -> list[Run | Gap]:
            if isinstance(run, TrimmedRun):
                return [gap_of(run.session, run.first_seq + skip, run.messages - skip, 0)]
            return [part_of(run, run.first_seq + skip, self.random.randint(1, len(run.bodies) - skip))]

        query = PageQuery(position, [["*"], ["chat-*", "$*", "~*"]], self.random.choice((1, 500, 10_000)))
        builder = PageBuilder(query, lambda: self.random.random() < 0.95)
        is_fed = self.feeds.fill(builder, len(self.frames), self.now_ms, may_serve=self.random.random() < 0.9)
        for number in () if is_fed else range(position.frame + 1, len(self.frames) + 1):
            if not builder.add(number, self.frames[number - 1], current) or self.random.random() < 0.2:
                break
        self.served["feed" if is_fed else "store"] += len(builder.entries)
        return builder


def read_part_of_a_page(world: World, position: LogPosition, got: dict[str, int]) -> LogPosition:
    """Check some messages of the next page, and return the cursor after them."""
    builder = world.page(position)
    for frame, passed, entry in builder.entries:
        for k in range(entry.messages if isinstance(entry, Gap) else len(entry.bodies)):
            got[entry.session] += 1
            assert entry.first_seq + k == got[entry.session]
            assert ((entry.session, entry.first_seq + k) in world.gone) == isinstance(entry, Gap)
            if world.random.random() < 0.1:
                return LogPosition(frame, passed + k + 1)
    return builder.position


@pytest.mark.guarantee("G17")
def test_every_message_comes_once_in_order_or_as_a_gap_whatever_serves_the_pages() -> None:
    served = Counter[str]()
    for seed in range(40):
        world, position, got = World(seed), LogPosition(), {"chat-a": 0, "chat-b": 0}
        for _ in range(100):
            [event] = world.random.choices((world.commit, world.trim_and_compact, world.idle, world.take_over), (20, 2, 1, 1))
            event()
            for _ in range(world.random.randrange(4)):
                position = read_part_of_a_page(world, position, got)
        while position != (len(world.frames), 0):
            position = read_part_of_a_page(world, position, got)
        assert got == {name: world.heads[name] for name in got}, f"seed {seed}"
        served += world.served
    assert min(served["feed"], served["store"]) > 500


@pytest.mark.parametrize("item", [None, [[0, -1], [["*"]], 1], [[0, 0], [], 1], [[0, 0], ["*"], 1], [[0, 0], [[1]], 1]])
def test_a_malformed_query_is_refused(item: object) -> None:
    with pytest.raises(ProtocolError):
        PageQuery.of(item)
