"""Delivery to subscriptions: in any interleaving, each reader gets each seq once, in order and within its credit."""

from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from trilogue.actors.protocol.delivery.fan_out import (
    MESSAGE_COST_BYTES,
    PAGES_AT_ONCE,
    UNKNOWN_HEAD,
    BatchReadEvent,
    CommittedEvent,
    CreditEvent,
    Deliver,
    DeliverBatch,
    PageReadEvent,
    PartitionSubscriptions,
    ReadPage,
    ReadSessions,
    SessionBatch,
    SourceBlockedEvent,
    SourceUnblockedEvent,
    SubscribedEvent,
)
from trilogue.actors.protocol.invariants import InvariantBroken
from trilogue.wire import ReaderBatch, concatenated

pytestmark = pytest.mark.quick


def run_at(first_seq: int, count: int, session: str = "s", body_bytes: int = 0) -> ReaderBatch:
    bodies = [bytes(body_bytes) or b"%d" % (first_seq + k) for k in range(count)]
    return ReaderBatch(session, "a", "/" + "0" * 32, first_seq, first_seq, 0, 0, bodies)


class Readers:
    """Drives subscriptions, and records the committed runs and the seqs that each reader received per session."""

    def __init__(self, page_messages_max: int = 4, page_bytes_max: int = 100_000) -> None:
        self.page_messages_max = page_messages_max
        self.machine = PartitionSubscriptions(page_messages_max, page_bytes_max, 1_000_000)
        self.runs: dict[str, list[ReaderBatch]] = {"s": []}
        self.pages: list[ReadPage] = []
        self.batches: list[BatchReadEvent] = []
        self.got: dict[int, list[int]] = {}
        self.of: dict[tuple[int, str], list[int]] = {}
        self.credit: dict[int, int] = {}
        self.bytes: dict[int, int] = {}
        self.deliveries: list[Deliver] = []

    def head_of(self, session: str) -> int:
        runs = self.runs.setdefault(session, [])
        return runs[-1].first_seq + len(runs[-1].bodies) - 1 if runs else 0

    @property
    def head(self) -> int:
        return self.head_of("s")

    def take(self, effects: list[Any]) -> None:
        for effect in effects:
            if isinstance(effect, ReadPage):
                assert 0 < effect.messages <= self.page_messages_max
                same = [page for page in self.pages if (page.session, page.after) == (effect.session, effect.after)]
                assert same == [], "the same page is read once"
                self.pages.append(effect)
            elif isinstance(effect, ReadSessions):
                self.batches.append(BatchReadEvent(effect, self.batch_for(effect)))
            elif isinstance(effect, DeliverBatch):
                self.take([Deliver(effect.source, [effect.subscription], effect.batch)])
            else:
                assert isinstance(effect, Deliver)
                self.deliveries.append(effect)
                messages = [(row[0], row[4], row[7]) for row in effect.batch.rows()]
                for number in effect.subscriptions:
                    for session, seq, _ in messages:
                        self.got[number].append(seq)
                        self.of.setdefault((number, session), []).append(seq)
                    self.credit[number] -= len(messages)
                    assert self.credit[number] >= 0, "the message credit was exceeded"
                    largest = max(len(body) for *_, body in messages) + MESSAGE_COST_BYTES
                    self.bytes[number] -= sum(len(body) + MESSAGE_COST_BYTES for *_, body in messages)
                    assert self.bytes[number] > -largest, "the byte credit was exceeded by more than one message"

    def batch_for(self, asked: ReadSessions) -> SessionBatch:
        """Answer for two sessions at most, each with its next run if that fits."""
        heads, reached, runs = [], [], []
        for session, after in zip(asked.sessions[:2], asked.afters, strict=False):
            heads.append(self.head_of(session))
            room = asked.messages - sum(len(run.bodies) for run in runs)
            own = [run for run in self.runs[session] if run.first_seq == after + 1 and len(run.bodies) <= room]
            reached.append(after + sum(len(run.bodies) for run in own))
            runs += own
        return SessionBatch(heads, reached, concatenated(runs) if runs else None)

    def subscribe(
        self, number: int, after: int, credit: int, size_bytes: int = 100_000, sessions: Any = ("s",), source: str = "c"
    ) -> None:
        self.got.setdefault(number, [])
        self.credit[number] = self.credit.get(number, 0) + credit
        self.bytes[number] = self.bytes.get(number, 0) + size_bytes
        places = [(session, after, self.head_of(session)) for session in sessions]
        self.take(self.machine.handle(SubscribedEvent(source, number, places, credit, size_bytes)))

    def commit(self, *counts: int, session: str = "s", body_bytes: int = 0) -> None:
        added = []
        for count in counts:
            run = run_at(self.head_of(session) + 1, count, session, body_bytes)
            self.runs[session].append(run)
            added.append(run)
        self.take(self.machine.handle(CommittedEvent(concatenated(added))))

    def give_credit(self, number: int, messages: int, size_bytes: int = 100_000) -> None:
        self.credit[number] += messages
        self.bytes[number] += size_bytes
        self.take(self.machine.handle(CreditEvent("c", number, messages, size_bytes)))

    def read(self, at: int = 0) -> None:
        """Deliver a requested page. Its last run may extend beyond the requested size."""
        page = self.pages.pop(at)
        found = []
        left = page.messages
        for run in self.runs[page.session]:
            end = run.first_seq + len(run.bodies) - 1
            if end > page.after and left > 0:
                first = max(run.first_seq, page.after + 1)
                found.append(run.part(first - run.first_seq, len(run)))
                left -= end - first + 1
        self.take(self.machine.handle(PageReadEvent(page.session, page.after, concatenated(found), self.head_of(page.session))))

    def read_all(self) -> None:
        while self.pages:
            self.read()


STEPS = st.lists(
    st.one_of(
        st.tuples(st.just("commit"), st.integers(1, 6)),
        st.tuples(st.just("credit"), st.tuples(st.integers(0, 2), st.integers(1, 5))),
        st.tuples(st.just("read"), st.integers(0, 2)),
        st.tuples(st.just("subscribe"), st.tuples(st.integers(0, 8), st.integers(1, 6))),
        st.tuples(st.just("block"), st.booleans()),
    ),
    max_size=60,
)


@given(STEPS)
@pytest.mark.guarantee("G7")
def test_each_reader_gets_each_seq_once_in_order_and_within_its_credit(steps: list[tuple[str, Any]]) -> None:
    readers = Readers()
    after: dict[int, int] = {}
    for what, value in steps:
        if what == "commit":
            readers.commit(value)
        elif what == "subscribe" and len(after) < 3:
            after[len(after)] = value[0]
            readers.subscribe(len(after) - 1, *value)
        elif what == "credit" and value[0] in after:
            readers.give_credit(*value)
        elif what == "read" and readers.pages:
            readers.read(value % len(readers.pages))
        elif what == "block":
            readers.take(readers.machine.handle(SourceBlockedEvent("c") if value else SourceUnblockedEvent("c")))
    readers.take(readers.machine.handle(SourceUnblockedEvent("c")))
    for number in after:
        readers.give_credit(number, 1000)
    readers.read_all()
    for number, first in after.items():
        assert readers.got[number] == list(range(first + 1, readers.head + 1))


@given(st.lists(st.tuples(st.sampled_from(["commit", "credit", "page", "batch"]), st.integers(0, 4), st.integers(1, 3))))
@pytest.mark.guarantee("G7")
def test_unread_sessions_are_delivered_once_in_order_and_within_the_credit(steps: list[tuple[str, int, int]]) -> None:
    readers, names = Readers(), "stuvw"
    for count, name in enumerate(names[1:], 1):
        readers.commit(count, session=name)
    readers.subscribe(1, 0, 3, sessions=())
    readers.take(readers.machine.handle(SubscribedEvent("c", 1, [(name, 0, UNKNOWN_HEAD) for name in names], 0, 0)))
    for what, which, count in [*steps, ("credit", 0, 10_000), *[("batch", 0, 0)] * len(names)]:
        if what == "commit":
            readers.commit(count, session=names[which])
        elif what == "credit":
            readers.give_credit(1, count)
        elif what == "page" and readers.pages:
            readers.read(which % len(readers.pages))
        elif what == "batch" and readers.batches:
            readers.take(readers.machine.handle(readers.batches.pop()))
    readers.read_all()
    assert all(readers.of.get((1, name), []) == [*range(1, readers.head_of(name) + 1)] for name in names)


def test_new_run_is_delivered_immediately_to_a_caught_up_reader() -> None:
    readers = Readers()
    readers.subscribe(1, 0, 10)
    readers.commit(3)
    assert (readers.got[1], readers.pages) == ([1, 2, 3], [])


@pytest.mark.guarantee("G7")
def test_credit_is_kept_if_it_arrives_before_the_first_session_is_added_to_the_subscription() -> None:
    """The client may grant more credit while the sessions' heads are being looked up."""
    readers = Readers()
    readers.commit(5)
    readers.subscribe(1, 0, 1, sessions=())
    readers.give_credit(1, 3)
    readers.subscribe(1, 0, 0, 0)
    readers.read_all()
    assert readers.got[1] == [1, 2, 3, 4]


def test_a_refused_subscribe_request_removes_the_subscription_only_if_it_has_no_sessions_yet() -> None:
    readers = Readers()
    readers.subscribe(1, 0, 1, sessions=())
    readers.subscribe(2, 0, 1)
    for number in (1, 2):
        readers.machine.refused("c", number)
    assert not readers.machine.has("c", 1)
    assert readers.machine.has("c", 2)


def test_reader_without_credit_gets_nothing_and_causes_no_reads() -> None:
    readers = Readers()
    readers.subscribe(1, 0, 1)
    readers.commit(1)
    readers.commit(2)
    readers.commit(2)
    assert (readers.got[1], readers.pages) == ([1], [])
    readers.give_credit(1, 2)
    readers.read()
    assert readers.got[1] == [1, 2, 3]


def test_reader_that_starts_at_the_last_seq_gets_only_new_messages() -> None:
    readers = Readers()
    readers.commit(5)
    readers.subscribe(1, 5, 10)
    readers.commit(1)
    assert readers.got[1] == [6]


def test_reader_with_a_start_seq_beyond_the_head_gets_only_the_messages_after_that_start_seq() -> None:
    readers = Readers()
    readers.subscribe(1, 3, 10)
    readers.commit(2)
    readers.read() if readers.pages else None
    readers.commit(3)
    while readers.pages:
        readers.read()
    assert readers.got[1] == [4, 5]


def test_readers_of_other_sessions_get_nothing() -> None:
    readers = Readers()
    readers.subscribe(1, 0, 10)
    assert readers.machine.handle(CommittedEvent(run_at(1, 1, "t"))) == []
    assert ("s" in readers.machine.sessions, "t" in readers.machine.sessions) == (True, False)


def test_ended_subscription_is_removed_with_its_pending_page_read() -> None:
    readers = Readers()
    readers.commit(3)
    readers.subscribe(1, 0, 10)
    readers.machine.forget("c", 1)
    readers.read()
    assert readers.got[1] == []
    assert readers.machine.empty
    assert "s" not in readers.machine.sessions
    assert (readers.machine.has("c", 1), readers.machine.count("c"), readers.machine.count()) == (False, 0, 0)


def test_page_for_an_ended_subscription_is_not_sent_to_a_new_one_with_the_same_id() -> None:
    readers = Readers()
    readers.commit(3)
    readers.subscribe(1, 0, 10)
    readers.machine.forget("c", 1)
    assert not readers.machine.awaits("s", 0)
    readers.subscribe(1, 2, 10)
    assert readers.machine.awaits("s", 2)
    readers.read()
    assert readers.got[1] == []
    readers.read()
    assert readers.got[1] == [3]


def test_all_subscriptions_of_a_lost_connection_are_removed() -> None:
    readers = Readers()
    readers.subscribe(1, 0, 10)
    readers.subscribe(2, 0, 10)
    readers.subscribe(3, 0, 10, source="other")
    assert readers.machine.count() == 3
    readers.machine.forget("c")
    assert (readers.machine.count("c"), readers.machine.count("other")) == (0, 1)
    readers.machine.forget("c", 7)
    assert readers.machine.handle(CreditEvent("c", 1, 5, 5)) == []


@pytest.mark.guarantee("G7")
def test_page_with_a_gap_breaks_an_invariant() -> None:
    readers = Readers()
    readers.commit(3)
    readers.subscribe(1, 0, 10)
    with pytest.raises(InvariantBroken, match="hole"):
        readers.machine.handle(PageReadEvent("s", 0, run_at(2, 1), 3))


def test_run_is_sent_once_to_a_connection_with_many_readers() -> None:
    readers = Readers()
    for number in range(5):
        readers.subscribe(number, 0, 10, source="c" if number < 3 else "d")
    readers.commit(2, 1)
    assert [(d.source, d.subscriptions) for d in readers.deliveries] == [("c", [0, 1, 2]), ("d", [3, 4])]
    assert readers.deliveries[0].batch is readers.deliveries[1].batch, "so that they are packed once"
    assert all(readers.got[number] == [1, 2, 3] for number in range(5))


def test_readers_that_are_behind_at_the_same_seq_share_one_read_from_the_store() -> None:
    readers = Readers()
    readers.commit(3, 1)
    readers.subscribe(1, 0, 10)
    readers.subscribe(2, 0, 10)
    readers.subscribe(3, 0, 2)
    assert len(readers.pages) == 1
    readers.read()
    assert [(d.subscriptions, len(d.batch)) for d in readers.deliveries] == [([1, 2], 4), ([3], 2)]
    readers.give_credit(3, 10)
    readers.read_all()
    assert readers.got == {1: [1, 2, 3, 4], 2: [1, 2, 3, 4], 3: [1, 2, 3, 4]}


def test_delivery_exceeds_the_byte_credit_by_at_most_one_message() -> None:
    readers = Readers()
    readers.subscribe(1, 0, 100, size_bytes=1000)
    readers.commit(5, body_bytes=400)
    readers.read_all()
    assert readers.got[1] == [1, 2], "the second message may exceed the credit, but the third must wait"
    readers.commit(1, body_bytes=50_000)
    readers.give_credit(1, 0, 1600)
    readers.read_all()
    assert readers.got[1] == [1, 2, 3, 4, 5]
    for _ in range(60):
        readers.give_credit(1, 0, 1000)
        readers.read_all()
    assert readers.got[1] == [1, 2, 3, 4, 5, 6]


def test_sessions_of_a_subscription_share_its_credit_round_robin() -> None:
    readers = Readers()
    names = [f"room-{k}" for k in range(20)]
    for name in names:
        readers.commit(10, session=name)
    readers.subscribe(1, 0, 8, size_bytes=1_000_000, sessions=names)
    assert len(readers.pages) == 2, "the credit is for two pages of four"
    readers.read_all()
    assert len(readers.got[1]) == 8
    while len(readers.got[1]) < 200:
        readers.give_credit(1, 8)
        assert len(readers.pages) <= PAGES_AT_ONCE
        readers.read_all()
        told = [len(readers.of.get((1, name), [])) for name in names]
        assert max(told) - min(told) <= 4, "no session is starved"
    assert all(readers.of[1, name] == list(range(1, 11)) for name in names)
    readers.commit(1, session=names[3])
    readers.give_credit(1, 1)
    readers.read_all()
    assert readers.of[1, names[3]][-1] == 11


def test_sessions_can_be_added_to_an_existing_subscription() -> None:
    readers = Readers()
    readers.subscribe(1, 0, 10, sessions=("s",))
    readers.subscribe(1, 0, 0, size_bytes=0, sessions=("t", "u"))
    assert (readers.machine.count("c"), [*readers.machine.sessions_of("c", 1)]) == (3, ["s", "t", "u"])
    readers.commit(1, session="u")
    readers.machine.forget("c", 1)
    readers.commit(1, session="t")
    assert readers.of == {(1, "u"): [1]}
    assert (readers.machine.empty, "t" in readers.machine.sessions) == (True, False)


def test_blocked_connection_is_sent_nothing_and_loses_no_message() -> None:
    readers = Readers()
    readers.subscribe(1, 0, 100)
    readers.machine.handle(SourceBlockedEvent("c"))
    for _ in range(9):
        readers.commit(2)
    assert (readers.got[1], readers.pages) == ([], [])
    readers.take(readers.machine.handle(SourceUnblockedEvent("c")))
    readers.read_all()
    readers.commit(1)
    assert readers.got[1] == list(range(1, 20))
