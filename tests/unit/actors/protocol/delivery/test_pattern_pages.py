"""A seeded simulation of a pattern reader, its index, the feed and a store: takeovers, evictions, compaction and cursors."""

import random
from collections import Counter
from collections.abc import Iterator

import msgpack
import msgspec
import pytest

from raw_messages import received
from trilogue import wire
from trilogue.actors.protocol.delivery import pattern_pages
from trilogue.actors.protocol.delivery.feeds import Feeds, WorkerSlot
from trilogue.actors.protocol.delivery.pattern_index import PatternIndex
from trilogue.actors.protocol.delivery.pattern_pages import LogPosition, PageBuilder, PageQuery, RemovedMessages, gap_of
from trilogue.actors.protocol.delivery.slotted_runs import SlottedCache
from trilogue.actors.protocol.errors import ProtocolError
from trilogue.actors.protocol.format.records import GONE, RUN, Run, TrimmedRun, pack_records, part_of
from trilogue.actors.protocol.ids import SLOTS, slot_of
from trilogue.actors.protocol.limits import DEFAULT_LIMITS, tuned

pytestmark = pytest.mark.quick

SESSIONS = "chat-a", "chat-b", "other", "$trilogue/alarms/x", "$trilogue/commits/x", "~read/ann"


class World:
    """One partition. `frames[k]` has the runs of frame k + 1, and `gone` the (session, seq) of all trimmed messages."""

    def __init__(self, seed: int, slots: tuple[int, int] | None = None) -> None:
        self.slots, self.cache = slots, SlottedCache()
        self.random, self.now_ms = random.Random(seed), 0
        self.frames: list[list[Run | TrimmedRun]] = []
        self.limits = tuned(feed_chunk_runs_max=1 + seed % 4)
        self.feeds, self.heads = Feeds(0, self.limits), Counter[str]()
        self.gone: set[tuple[str, int]] = set()
        self.served = Counter[str]()
        self.index = PatternIndex[str](0)

    def commit(self) -> None:
        new = [[self._run() for _ in range(self.random.randrange(4))] for _ in range(self.random.randint(1, 3))]
        self.frames += new
        self.index.committed(len(self.frames), [run.session for frame in new for run in frame], self.now_ms)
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
                self.feeds.revised(len(self.frames), self.random.choice((run.session, run.session, None)))

    def idle(self) -> None:
        self.now_ms += self.random.choice((1, 60_000))
        self.feeds.tick(self.now_ms)

    def take_over(self) -> None:
        self.feeds = Feeds(0, self.limits)
        self.index = PatternIndex(len(self.frames))

    def page(self, position: LogPosition) -> PageBuilder:
        def current(run: Run | TrimmedRun, skip: int) -> list[Run | RemovedMessages]:
            if isinstance(run, TrimmedRun):
                return [gap_of(run.session, run.first_seq + skip, run.messages - skip, 0, 0)]
            return [part_of(run, run.first_seq + skip, self.random.randint(1, len(run.bodies) - skip))]

        def revised(sessions):
            return {name: lambda *_: self.random.random() < 0.7 for name in sorted(sessions) if self.random.random() < 0.4}

        query = PageQuery(position, [["*"], ["chat-*", "$*", "~*"]], self.random.choice((1, 500, 10_000)), None, self.slots)
        builder = PageBuilder(query, lambda: self.random.random() < 0.95, self.cache)
        builder.pass_over(self.index.skip(query.key, position))
        self.served["skipped"] += builder.position != position
        self.index.add(query.key, "reader")
        self.index.remove(query.key, "reader", self.now_ms)
        is_fed = self.feeds.fill(builder, len(self.frames), self.now_ms, may_serve=self.random.random() < 0.9)
        for number in () if is_fed else range(builder.position.frame + 1, len(self.frames) + 1):
            runs = self.frames[number - 1]
            slotted = builder.slotted(pack_records(runs), lambda packed: pattern_pages.outline_of(msgpack.unpackb(packed)))
            if not builder.add(number, slotted or runs, current, revised) or self.random.random() < 0.2:
                break
        for *_, entry in builder.entries:
            self.served["feed" if is_fed else "store"] += 1
            self.served[type(entry).__name__] += 1
        return builder


def unpacked(builder: PageBuilder) -> Iterator[tuple[int, int, Run | RemovedMessages]]:
    for frame, passed, entry in builder.entries:
        if isinstance(entry, pattern_pages.ScatteredRuns):
            yield from ((frame, at, Run(*run)) for at, run in zip(entry.places, msgpack.unpackb(entry.runs), strict=True))
            continue
        if not isinstance(entry, bytes):
            yield frame, passed, entry
            continue
        for run in map(Run._make, msgpack.unpackb(entry)):
            yield frame, passed, run
            passed += len(run.bodies)


def read_part_of_a_page(world: World, position: LogPosition, got: dict[str, int]) -> LogPosition:
    """Check some messages of the next page, and return the cursor after them."""
    builder = world.page(position)
    for frame, passed, entry in unpacked(builder):
        for k in range(entry.messages if isinstance(entry, RemovedMessages) else len(entry.bodies)):
            got[entry.session] += 1
            assert entry.first_seq + k == got[entry.session]
            assert ((entry.session, entry.first_seq + k) in world.gone) == isinstance(entry, RemovedMessages)
            if world.random.random() < 0.1:
                return LogPosition(frame, passed + k + 1)
    return builder.position


@pytest.mark.guarantee("G17")
@pytest.mark.parametrize("slots", [None, (0, SLOTS), (slot_of("chat-a"), slot_of("chat-a") + 1)], ids=str)
def test_every_message_is_delivered_once_in_order_or_reported_as_a_gap(slots) -> None:
    """This holds whether a page comes from the feed or from a store."""
    served = Counter[str]()
    for seed in range(60):
        world, position, got = World(seed, slots), LogPosition(), {"chat-a": 0}
        if slots in (None, (0, SLOTS)):
            got["chat-b"] = 0
        for _ in range(100):
            [event] = world.random.choices((world.commit, world.trim_and_compact, world.idle, world.take_over), (20, 2, 1, 1))
            event()
            for _ in range(world.random.randrange(4)):
                position = read_part_of_a_page(world, position, got)
        while position != (len(world.frames), 0):
            position = read_part_of_a_page(world, position, got)
        assert got == {name: world.heads[name] for name in got}, f"seed {seed}"
        served += world.served
    assert min(served["bytes"], served["Run"], served["feed"], served["store"], served["skipped"]) > (100 if slots else 200)
    assert served["ScatteredRuns"] > (3 if slots else 10)


def test_workers_and_pattern_readers_get_the_same_runs_of_a_large_commit() -> None:
    """The pattern reader's pages stay within the requested size."""
    feeds, position, got = Feeds(0, DEFAULT_LIMITS), LogPosition(), list[Run | RemovedMessages]()
    runs = [Run(RUN, f"chat-{k}", "s", 1, 1, 0, [0], [bytes(100)]) for k in range(3_000)]
    feeds.ask("worker", 1, WorkerSlot("group", "worker", 0, 1), 0, 0, 0)
    feeds.fill(PageBuilder(PageQuery(position, [["*"]], 1), lambda: True), 0, 0, may_serve=True)
    feeds.committed(1, runs, 0)
    [response] = feeds.ask("worker", 2, WorkerSlot("group", "worker", 0, 1), 0, 1, 0)
    assert [Run(*item) for page in response.pages for item in msgpack.unpackb(page)] == runs
    while position != (1, 0):
        builder = PageBuilder(PageQuery(position, [["chat-*"]], 200_000), lambda: True)
        assert feeds.fill(builder, 1, 0, may_serve=True)
        assert len(msgpack.packb(builder.page)) < 200_000
        assert sum(not isinstance(entry, bytes) for *_, entry in builder.entries) <= 2 * DEFAULT_LIMITS.feed_chunk_runs_max
        got += [run for *_, run in unpacked(builder)]
        position = builder.position
    assert got == runs


@pytest.mark.parametrize("item", [[], [[0, -1], [["*"]], 1], [[0, 0], [], 1], [[0, 0], ["*"], 1], [[0, 0], [[1]], 1]])
def test_a_malformed_query_is_refused(item: list[object]) -> None:
    with pytest.raises((ProtocolError, msgspec.ValidationError)):
        PageQuery.of(received(wire.Follow([*item, None, None])).query)
