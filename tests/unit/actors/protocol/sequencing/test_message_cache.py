"""The cache of recent messages, behind a real sequencer, against a plain list of each session's messages."""

import tracemalloc

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from sizes import examples
from trilogue.actors.protocol.format.blocks import reader_batch_of
from trilogue.actors.protocol.format.records import FLOOR, TRIM, LowWatermark, TrimRecord
from trilogue.actors.protocol.ids import producer_id_of
from trilogue.actors.protocol.limits import DEFAULT_LIMITS
from trilogue.actors.protocol.sequencing.message_cache import LEASE_US, TAIL_MESSAGES_MAX, Tails
from trilogue.actors.protocol.sequencing.mutations import DELETE, REPLACE, Mutation
from trilogue.actors.protocol.sequencing.sequencer import Sequencer
from trilogue.actors.protocol.sequencing.sequencer_events import (
    LogRecordEvent,
    LookupEffect,
    LookupResultEvent,
    StoredSessionState,
)

pytestmark = pytest.mark.quick

SENDER = "alice/" + "0" * 32
PLAIN, REPLACED, ERASED = 1, 11, 12
NO_LIMIT = 1 << 30
NOW_US = 1_000_000_000


def run_of(session, first_seq, bodies, kind=PLAIN, at_us=NOW_US):
    return [kind, session, SENDER, first_seq, first_seq, at_us, [*range(first_seq, first_seq + len(bodies))], bodies]


def contents(hit):
    """Return (seq, n, send time, kind, body) for each message of a cache hit."""
    rows = hit.batch.rows() if hit.batch else ()
    return [(seq, n, sent_at_us, edit or PLAIN, body) for _, _, _, n, seq, _, sent_at_us, body, _, _, edit in rows]


class Partition:
    """A sequencer with its cache. `log` has (kind, body) for each committed message, or None if the message was removed."""

    def __init__(self, tails):
        self.tails = tails
        self.sequencer = Sequencer(0, 1, DEFAULT_LIMITS, tails=tails)
        self.log = {session: [] for session in "abc"}
        self.pages = []  # pages that a store has read and that are still in flight
        self.frames = self.relays = 0

    def commit(self, effects=()):
        for effect in effects:
            if isinstance(effect, LookupEffect):
                self.sequencer.handle(
                    LookupResultEvent(effect.asked, [StoredSessionState(0, {}, True)] * len(effect.asked), NOW_US)
                )
        assert self.sequencer.queue
        self.frames += 1
        self.sequencer.cut_frame(self.frames)
        self.sequencer.committed(self.frames)

    def mutate(self, session, action, **more):
        self.relays += 1
        sender_id = producer_id_of("alice", str(self.relays), 0)
        self.commit(self.sequencer.mutate(None, Mutation(session, action, sender_id, 1, **more), NOW_US))

    def send(self, session, count, size):
        log = self.log[session]
        bodies = [b"%s%d" % (session.encode(), len(log) + k) + b"." * size for k in range(count)]
        self.commit(
            self.sequencer.write("client", [[session, SENDER, *run_of(session, len(log) + 1, bodies)[4::2], bodies]], NOW_US)
        )
        log += [(PLAIN, body) for body in bodies]

    def edit(self, session, back, body):
        log = self.log[session]
        if back <= len(log) and log[-back] is not None and log[-back][0] != ERASED:
            self.mutate(session, REPLACE, seq=len(log) - back + 1, body=body)
            log[-back] = (ERASED, b"") if body is None else (REPLACED, body)

    def trim(self, session, left, _):
        log = self.log[session]
        gone = max(0, len(log) - left)
        self.commit(self.sequencer.handle(LogRecordEvent(None, TrimRecord(TRIM, session, gone + 1, NOW_US))))
        log[:gone] = [None] * gone

    def delete(self, session, *_):
        if any(log := self.log[session]):
            self.mutate(session, DELETE)
            log[:] = [None] * len(log)

    def floor(self, *_):
        self.commit(self.sequencer.handle(LogRecordEvent(None, LowWatermark(FLOOR, self.frames + 1, NOW_US))))
        for log in self.log.values():
            log[:] = [None] * len(log)

    def arrive(self, _, which, __):
        if self.pages:
            self.tails.fill(*self.pages.pop(which % len(self.pages)))

    def read(self, session, depth, _):
        """Simulate a cache miss: a store reads the page now, and the page arrives later."""
        log = self.log[session]
        tail = self.tails.admit(session, len(log), depth)
        page = []
        for seq in range(max(0, len(log) - depth) + 1, len(log) + 1):
            if log[seq - 1] is not None:
                kind, body = log[seq - 1]
                if page and kind == page[-1][0] == PLAIN and seq % 3:
                    page[-1] = run_of(session, page[-1][4], [*page[-1][7], body])
                else:
                    page.append(run_of(session, seq, [body], kind))
        if page:
            self.pages.append((session, tail, reader_batch_of(page)))

    def check(self, limit, size_bytes):
        for session, log in self.log.items():
            for after in (None, *range(max(0, len(log) - 10), len(log) + 2)):
                if (hit := self.tails.read(session, after, limit, size_bytes, NOW_US)) is None:
                    continue
                start = max(0, len(log) - limit) if after is None else after
                wanted = [(seq, seq, seq, *(one or ["gone"])) for seq, one in enumerate(log, 1) if start < seq <= start + limit]
                found = contents(hit)
                assert found == wanted[: len(found)]
                assert hit.head == len(log)
                assert len(found) == len(wanted) or (found and size_bytes != NO_LIMIT)
                assert sum(len(body) for *_, body in found[:-1]) < size_bytes


def steps(name, last=None):
    return st.tuples(st.just(name), st.sampled_from("aaabc"), st.integers(1, 7), st.none() if last is None else last)


SENDS = steps("send", st.sampled_from([0, 0, 0, 200]))
STEPS = st.one_of(
    SENDS, steps("read"), steps("arrive"), steps("edit", st.sampled_from([None, b"new"])),
    st.sampled_from(["trim", "delete", "floor", "read", "arrive", "arrive"]).flatmap(steps),
)  # fmt: skip


@settings(max_examples=examples(200))
@given(st.lists(STEPS, min_size=15, max_size=40), st.integers(1, 8), st.sampled_from([NO_LIMIT, 100]), st.booleans())
@pytest.mark.guarantee("G7")
def test_every_cache_hit_matches_the_log(steps, limit, size_bytes, is_small):
    """This holds whatever happens while a page from a store is in flight."""
    bytes_max, sessions_max = (3_000, 2) if is_small else (NO_LIMIT, 3)
    partition = Partition(Tails(bytes_max, 900 if is_small else NO_LIMIT, sessions_max, messages_min=2))
    for name, *arguments in steps:
        getattr(partition, name)(*arguments)
        partition.check(limit, size_bytes)
        assert partition.tails.size_bytes <= bytes_max
        assert len(partition.tails) <= sessions_max
    for session in partition.log:
        partition.tails.drop(session)
    assert partition.tails.size_bytes == 0


def test_session_is_served_from_the_cache_after_its_first_read():
    partition = Partition(Tails())
    partition.send("a", 50, 0)
    assert partition.tails.read("a", None, 20, NO_LIMIT, NOW_US) is None
    partition.read("a", 20, None)
    partition.send("a", 1, 0)
    partition.arrive("a", 0, None)
    for count in (1, 3, 100, 1):
        partition.send("a", count, 0)
        head = len(partition.log["a"])
        hit = partition.tails.read("a", None, 20, NO_LIMIT, NOW_US)
        assert [message[0] for message in contents(hit)] == [*range(head - 19, head + 1)]
    assert partition.tails.admit("a", head, TAIL_MESSAGES_MAX + 1) is None


@pytest.mark.parametrize("commits", [False, True])
@pytest.mark.guarantee("G8")
def test_writer_that_may_have_been_replaced_does_not_serve_from_the_cache(commits):
    tails = Tails()
    tails.admit("a", 0, 5)
    tails.extend([run_of("a", 1, [b"secret"])])
    assert tails.read("a", None, 5, NO_LIMIT, NOW_US + LEASE_US) is not None
    tails.extend([run_of("b", 1, [b""], at_us=NOW_US + LEASE_US * commits)])
    tails.admit("a", 1, 5)  # A read does not renew the lease.
    assert (tails.read("a", None, 5, NO_LIMIT, NOW_US + LEASE_US + 1) is not None) == commits


def test_cache_stays_within_its_limit_and_keeps_the_most_recently_read_session():
    tracemalloc.start()
    try:
        tails = Tails(bytes_max=500_000)
        tails.admit("favorite", 0, 20)
        for k in range(600):
            tails.admit(session := f"{k:0200}", 10**6, 20)
            tails.extend([run_of(session, 10**6 + seq, [b"x"]) for seq in range(1, 2 + k % 20)])
            assert tails.read("favorite", None, 20, NO_LIMIT, NOW_US) is not None
        assert tracemalloc.get_traced_memory()[0] <= 500_000
    finally:
        tracemalloc.stop()
