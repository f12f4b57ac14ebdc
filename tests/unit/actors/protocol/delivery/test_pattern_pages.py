"""A seeded simulation of a pattern reader, its index, the feed and a store: takeovers, evictions, compaction and cursors."""

import random
from collections import Counter

import msgpack
import msgspec
import pytest

from page_rows import rows_of
from raw_messages import received
from trilogue import wire
from trilogue.actors.protocol.delivery import excerpts, pattern_pages
from trilogue.actors.protocol.delivery.excerpts import ExcerptCache
from trilogue.actors.protocol.delivery.feeds import Feeds, WorkerSlot
from trilogue.actors.protocol.delivery.pattern_index import PatternIndex
from trilogue.actors.protocol.delivery.pattern_pages import LogPosition, PageBuilder, PageQuery, gap_of
from trilogue.actors.protocol.errors import ProtocolError
from trilogue.actors.protocol.format.blocks import as_stored, batch_of
from trilogue.actors.protocol.format.records import GONE, KEYED, RUN, Run, TrimmedRun, pack_records, part_of
from trilogue.actors.protocol.ids import SLOTS, slot_of
from trilogue.actors.protocol.limits import DEFAULT_LIMITS

pytestmark = pytest.mark.quick

SESSIONS = "chat-a", "chat-b", "other", "$trilogue/alarms/x", "$trilogue/commits/x", "~read/ann"
SENDER_ID = "ann/" + "0" * 32


class World:
    """One partition. `frames[k]` has the runs of frame k + 1, and `gone` the (session, seq) of all trimmed messages."""

    def __init__(self, seed: int, slots: tuple[int, int] | None = None) -> None:
        self.slots, self.cache = slots, ExcerptCache()
        self.random, self.now_ms = random.Random(seed), 0
        self.frames: list[list[Run | TrimmedRun]] = []
        self.limits = DEFAULT_LIMITS
        self.feeds, self.heads = Feeds(0, self.limits), Counter[str]()
        self.gone: set[tuple[str, int]] = set()
        self.served = Counter[str]()
        self.index = PatternIndex[str](0)

    def commit(self) -> None:
        sizes = self.random.choices([*range(6), pattern_pages.SORTED_MESSAGES_MIN], k=self.random.randint(1, 3))
        new = [[self._run() for _ in range(runs)] for runs in sizes]
        self.frames += new
        self.index.committed(len(self.frames), [run.session for frame in new for run in frame], self.now_ms)
        if self.feeds.is_kept:
            parts = [[batch_of(frame)] if frame and self.random.random() < 0.7 else frame for frame in new]
            self.feeds.committed(len(self.frames), [one for part in parts for one in part], self.now_ms)

    def _run(self) -> Run:
        session, count = self.random.choice(SESSIONS), self.random.randint(1, 3)
        self.heads[session] += count
        return Run(
            RUN,
            session,
            SENDER_ID,
            self.heads[session] - count + 1,
            self.heads[session] - count + 1,
            0,
            [0] * count,
            [b"x"] * count,
        )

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

    def payload(self, number: int) -> bytes:
        """Return a frame's records, with keys, as this release or an earlier one has stored them."""
        runs = [(KEYED, *run[1:], ["key"] * len(run.bodies)) if run.kind == RUN else run for run in self.frames[number - 1]]
        return pack_records(as_stored(runs) if number % 3 else runs)

    # As `Revisions`, the world suspects random messages, and returns only a part of each.

    def revised_sessions(self, _, sessions):
        return {name for name in sorted({*sessions}) if self.random.random() < 0.4}

    def revised_seqs(self, _, session, first, last):
        return self.random.choice((0, first + 1)), {seq for seq in range(first, last + 1) if self.random.random() < 0.4}

    def current(self, _, run, skip):
        self.served["singly"] += 1
        if isinstance(run, TrimmedRun):
            return [gap_of(run.session, run.first_seq + skip, run.messages - skip, 0, 0)]
        return [part_of(run, run.first_seq + skip, self.random.randint(1, len(run.bodies) - skip))]

    def page(self, position: LogPosition) -> PageBuilder:
        query = PageQuery(position, [["*"], ["chat-*", "$*", "~*"]], self.random.choice((1, 500, 10_000)), None, self.slots)
        builder = PageBuilder(query, lambda: self.random.random() < 0.95)
        builder.pass_over(self.index.skip(query.key, position))
        self.served["skipped"] += builder.position != position
        self.index.add(query.key, "reader")
        self.index.remove(query.key, "reader", self.now_ms)
        is_fed = self.feeds.fill(builder, len(self.frames), self.now_ms, may_serve=self.random.random() < 0.9)
        for number in () if is_fed else range(builder.position.frame + 1, len(self.frames) + 1):
            excerpt = (
                self.cache.of_frame(self.payload(number)) if self.slots else excerpts.Excerpt.of_frame(self.payload(number))
            )
            if not builder.add(number, excerpt, self) or self.random.random() < 0.2:
                break
        for _, places, entry in builder.entries:
            self.served["feed" if is_fed else "store"] += 1
            self.served["scattered"] += isinstance(places, list)
            self.served["packed"] += not isinstance(entry, wire.ReaderBatch | wire.RemovedMessages)
        return builder


def read_part_of_a_page(world: World, position: LogPosition, got: dict[str, int]) -> LogPosition:
    """Check some messages of the next page, and return the cursor after them."""
    builder = world.page(position)
    for frame, passed, session, seq, body, messages, _ in rows_of(builder.entries):
        for k in range(messages):
            got[session] += 1
            assert seq + k == got[session]
            assert ((session, seq + k) in world.gone) == (body is None)
            if world.random.random() < 0.1:
                return LogPosition(frame, passed + k + 1)
    return builder.position


@pytest.mark.guarantee("G17")
@pytest.mark.parametrize("slots", [None, (0, SLOTS), (slot_of("chat-a"), slot_of("chat-a") + 1)], ids=str)
def test_every_message_is_delivered_once_in_order_or_reported_as_a_gap(slots) -> None:
    """This holds whether a page comes from the feed or from a store."""
    served = Counter[str]()
    for seed in range(30):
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
    assert min(served[way] for way in ("singly", "feed", "store", "skipped")) > 50
    assert min(served["scattered"], served["packed"]) > 3


def test_workers_and_pattern_readers_get_the_same_runs_of_a_large_commit() -> None:
    """The pattern reader's pages stay within the requested size."""
    feeds, position, got = Feeds(0, DEFAULT_LIMITS), LogPosition(), []
    runs = [Run(RUN, f"chat-{k}", SENDER_ID, 1, 1, 0, [0], [bytes(100)]) for k in range(3_000)]
    feeds.ask("worker", 1, WorkerSlot("group", "worker", 0, 1), 0, 0, 0)
    feeds.fill(PageBuilder(PageQuery(position, [["*"]], 1), lambda: True), 0, 0, may_serve=True)
    feeds.committed(1, [batch_of(runs)], 0)
    [response] = feeds.ask("worker", 2, WorkerSlot("group", "worker", 0, 1), 0, 1, 0)
    assert [Run(*item) for page in response.pages for item in msgpack.unpackb(page)] == runs
    while position != (1, 0):
        builder = PageBuilder(PageQuery(position, [["chat-*"]], 200_000), lambda: True)
        assert feeds.fill(builder, 1, 0, may_serve=True)
        assert len(wire.encoder.encode(builder.page)) < 200_000
        got += [(row.session, row.body) for row in rows_of(builder.entries)]
        position = builder.position
    assert got == [(run.session, *run.bodies) for run in runs]


@pytest.mark.parametrize("key_bytes", [excerpts.GROUP_BYTES, excerpts.GROUP_BYTES // 5, 3])
@pytest.mark.parametrize(("pattern", "size_bytes"), [("a*", 1 << 20), ("a*", 600), ("a1*", 1 << 20), ("*", 1 << 20)])
def test_a_group_of_blocks_gives_the_rows_of_each(key_bytes, pattern, size_bytes):
    """The keys, which no page has, decide whether a group has one block, some or all."""
    names = [["a1", "a2"], ["a1", "a1"], ["a3"], ["a1\0a", "b"], ["a2", "a1", "a2"], ["a1", "c\0a1"]]
    numbered = iter(range(99))
    rows = [[(name, next(numbered)) for name in own] for own in names]
    blocks = [
        wire.Batch(
            own, "ann", "/", 1, [k for _, k in pairs], 5, 5, [b"%d" % k for _, k in pairs], ["k" * key_bytes] * len(own)
        ).shortest()
        for own, pairs in zip(names, rows, strict=True)
    ]
    position, got = LogPosition(), []
    while not position.frame:
        builder = PageBuilder(PageQuery(position, [[pattern]], size_bytes), lambda: True)
        builder.add(1, excerpts.Excerpt.of_frame(wire.encoder.encode(blocks)))
        got += [(row.session, row.passed, row.seq, row.body) for row in rows_of(builder.entries)]
        position = builder.position
    assert got == [(name, k, k, b"%d" % k) for pairs in rows for name, k in pairs if name.startswith(pattern[:-1])]


def test_a_frame_is_decoded_once_for_all_shares_while_it_is_among_the_last_used(monkeypatch):
    a, b, c = (pack_records([[RUN, name, SENDER_ID, 1, 1, 0, [0], [bytes(10_000)]]]) for name in "abc")
    cache = ExcerptCache(bytes_max=50_000)
    first, second = cache.of_frame(a), cache.of_frame(b)
    assert cache.of_frame(a) is first
    cache.of_frame(c)
    assert cache.of_frame(a) is first
    assert cache.of_frame(b) is not second
    monkeypatch.setattr(excerpts, "crc32", lambda _: 0)
    assert [cache.of_frame(one).blocks[0].sessions for one in (a, b, a)] == [["a"], ["b"], ["a"]]


@pytest.mark.parametrize("item", [[], [[0, -1], [["*"]], 1], [[0, 0], [], 1], [[0, 0], ["*"], 1], [[0, 0], [[1]], 1]])
def test_a_malformed_query_is_refused(item: list[object]) -> None:
    with pytest.raises((ProtocolError, msgspec.ValidationError)):
        PageQuery.of(received(wire.Follow([*item, None, None])).query)
