"""The assignment of seqs to conditional writes, and the frames of all records."""

from collections import Counter
from dataclasses import replace
from typing import Any

import pytest
from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, invariant, rule

from sizes import examples
from trilogue.actors.protocol.errors import ProtocolError
from trilogue.actors.protocol.format.frames import HEADER_BYTES
from trilogue.actors.protocol.format.records import RUN, Record, pack_records, unpack_records
from trilogue.actors.protocol.format.refusals import Code
from trilogue.actors.protocol.ids import partition_of, stream_id_of
from trilogue.actors.protocol.invariants import InvariantBroken
from trilogue.actors.protocol.limits import DEFAULT_LIMITS, KIB, Limits, tuned
from trilogue.actors.protocol.sequencing.sequencer import Sequencer
from trilogue.actors.protocol.sequencing.sequencer_events import (
    AckedEffect,
    FrameCommittedEvent,
    HeadsLoadedEffect,
    HeadsRequestedEvent,
    LookupEffect,
    LookupResultEvent,
    RecalledEvent,
    RecallEffect,
    RefusedEffect,
    Retry,
    StoredSessionState,
    WrittenEvent,
    check_runs,
)

pytestmark = pytest.mark.quick

ALICE, BOB = "alice/" + "0" * 32, "bob/" + "1" * 32
SMALL = tuned(
    body_bytes_max=8,
    submit_bytes_max=200,
    frame_bytes_target=2700,
    frame_bytes_max=80 * KIB + 200,
    history_bytes_max=16 * KIB,
    page_bytes_max=4 * KIB,
    credit_bytes_max=16 * KIB,
)


class Partition:
    """A sequencer with a fake log that commits frames, recalls records, and reports session states as of the requested frame.

    If `slow` is set, states are reported only by `tell`. A session with more than `whole_max` senders is reported partially.
    """

    def __init__(
        self, limits: Limits = SMALL, partitions: int = 1, partition: int = 0, log: list[list[Record]] | None = None
    ) -> None:
        self.frames = log or []  # the committed frames
        self.machine = Sequencer(partition, partitions, limits, len(self.frames))
        self.uncommitted: list[list[Record]] = []
        self.slow = False
        self.whole_max = 100
        self.asked: list[LookupEffect] = []
        self.now_us = 1000

    @property
    def log(self) -> list[Record]:
        return [record for frame in self.frames for record in frame]

    def do(self, event: Any) -> list[Any]:
        return self.settle(self.machine.handle(event))

    def settle(self, effects: list[Any]) -> list[Any]:
        """Respond immediately to all store queries, except recalls for retries."""
        out: list[Any] = []
        for effect in effects:
            if isinstance(effect, LookupEffect):
                self.asked.append(effect)
            else:
                out.append(effect)
        return out if self.slow else out + self.tell()

    def tell(self, most: int = 1000) -> list[Any]:
        """Report up to `most` of the earliest requested states, as of the requested frame, ignoring newer frames."""
        if not self.asked:
            return []
        upto, asked = self.asked.pop(0)
        if asked[most:]:
            self.asked.insert(0, LookupEffect(upto, asked[most:]))
        told = [self._state(upto, session, senders) for session, senders, _ in asked[:most]]
        return self.settle(self.machine.handle(LookupResultEvent(asked[:most], told, self.now_us)))

    def _state(self, upto: int, session: str, senders: list[str]) -> StoredSessionState:
        own = [record for frame in self.frames[:upto] for record in frame if record.session == session]
        last_n = {record.sender_id: _numbers(record)[-1] for record in own}
        whole = len(last_n) <= self.whole_max
        seq = sum(len(record.bodies) for record in own if record.kind == RUN)  # type: ignore[union-attr]
        return StoredSessionState(seq, {name: n for name, n in last_n.items() if whole or name in senders}, whole)

    def submit(self, first_n: int, *bodies: bytes, session: str = "s", sender: str = ALICE, source: str = "c") -> list[Any]:
        run = [session, sender, first_n, [5] * len(bodies), list(bodies)]
        check_runs([run], SMALL)
        return self.do(WrittenEvent(source, [run], self.now_us))

    def head(self, session: str) -> int:
        [loaded] = self.do(HeadsRequestedEvent("reader", [session]))
        return int(loaded.heads[0])

    def cut(self) -> None:
        index = len(self.frames) + len(self.uncommitted) + 1
        self.uncommitted.append(unpack_records(pack_records(self.machine.cut_frame(index))))

    def commit(self, frames: int = 1) -> list[Any]:
        """Commit the oldest frames, and serve the resulting recalls from the log."""
        self.frames += self.uncommitted[:frames]
        del self.uncommitted[:frames]
        return self.recall(self.do(FrameCommittedEvent(len(self.frames))))

    def recall(self, effects: list[Any]) -> list[Any]:
        out: list[Any] = []
        for effect in effects:
            if isinstance(effect, RecallEffect):
                own = [r for r in self.log if (r.session, r.sender_id) == (effect.retry.session, effect.retry.sender_id)]
                out += self.do(RecalledEvent(effect.retry, own))
            else:
                out.append(effect)
        return out

    def store(self, first_n: int, *bodies: bytes, **who: Any) -> list[Any]:
        assert self.submit(first_n, *bodies, **who) == []
        self.cut()
        return self.commit()


@pytest.fixture
def partition() -> Partition:
    return Partition()


def acks(effects: list[Any]) -> list[Any]:
    return [ack for effect in effects if isinstance(effect, AckedEffect) for ack in effect.acks]


def refusals(effects: list[Any]) -> list[Any]:
    return [refusal for effect in effects if isinstance(effect, RefusedEffect) for refusal in effect.refusals]


# ---------------------------------------------------------------------- new runs


@pytest.mark.guarantee("G1")
def test_new_run_is_acked_on_commit_with_the_next_seqs_of_its_session(partition: Partition) -> None:
    assert partition.submit(1, b"a", b"b") == []
    assert partition.submit(1, b"c", sender=BOB) == []
    assert len(partition.machine.queue) == 2
    partition.cut()
    answered, readable = partition.commit()
    assert answered == AckedEffect("c", [("s", ALICE, 1, 2, 1, False), ("s", BOB, 1, 1, 3, False)])
    assert [(run[3], run[4], run[7]) for run in readable.messages] == [(1, 1, [b"a", b"b"]), (1, 3, [b"c"])]


@pytest.mark.guarantee("G1")
def test_no_ack_is_sent_for_an_uncommitted_frame(partition: Partition) -> None:
    partition.submit(1, b"a")
    partition.cut()
    partition.submit(2, b"b")
    partition.cut()
    assert [ack[2] for ack in acks(partition.commit())] == [1]
    assert partition.machine.handle(FrameCommittedEvent(1)) == []
    assert [ack[2] for ack in acks(partition.commit())] == [2]


@pytest.mark.guarantee("G7")
def test_readers_see_committed_messages_only(partition: Partition) -> None:
    partition.submit(1, b"a", b"b")
    assert partition.head("s") == 0
    partition.cut()
    assert partition.head("s") == 0
    partition.commit()
    assert partition.head("s") == 2
    assert partition.head("unknown") == 0


@pytest.mark.guarantee("G3")
def test_each_connection_gets_its_own_acks_and_each_session_its_own_seqs(partition: Partition) -> None:
    partition.submit(1, b"a", source="c1")
    partition.submit(1, b"b", session="t", source="c2")
    partition.submit(2, b"c", source="c1")
    partition.cut()
    answers = {effect.source: effect.acks for effect in partition.commit() if isinstance(effect, AckedEffect)}
    assert answers == {
        "c1": [("s", ALICE, 1, 1, 1, False), ("s", ALICE, 2, 1, 2, False)],
        "c2": [("t", ALICE, 1, 1, 1, False)],
    }


def test_stored_at_timestamp_never_decreases_even_if_the_clock_does() -> None:
    partition = Partition()
    partition.machine = Sequencer(0, 1, SMALL, 0, 500)
    for now_us in (100, 900, 200):
        partition.now_us = now_us
        partition.submit(len(partition.machine.queue) + 1, b"x")
    partition.cut()
    assert [record.stored_at_us for record in partition.uncommitted[0]] == [500, 900, 900]


# ---------------------------------------------------------------------- out of order


@pytest.mark.guarantee("G4")
def test_run_that_leaves_a_gap_is_refused_with_the_expected_n(
    partition: Partition,
) -> None:
    partition.store(1, b"a")
    (refusal,) = refusals(partition.submit(3, b"c", b"d"))
    assert (refusal.code, refusal.first_n, refusal.messages, refusal.expected_n) == (Code.OUT_OF_ORDER, 3, 2, 2)
    assert len(partition.machine.queue) == 0
    assert acks(partition.store(2, b"b")) == [("s", ALICE, 2, 1, 2, False)]


def test_first_message_of_a_new_sender_must_have_n_1(partition: Partition) -> None:
    (refusal,) = refusals(partition.submit(2, b"b"))
    assert (refusal.code, refusal.expected_n) == (Code.OUT_OF_ORDER, 1)
    assert len(partition.machine.queue) == 0


# ---------------------------------------------------------------------- retries


@pytest.mark.guarantee("G5")
def test_retry_is_acked_with_the_original_seq(partition: Partition) -> None:
    partition.store(1, b"a", b"b")
    partition.store(1, b"x", sender=BOB)
    assert partition.recall(partition.submit(1, b"a", b"b", source="other")) == [
        AckedEffect("other", [("s", ALICE, 1, 1, 1, True), ("s", ALICE, 2, 1, 2, True)])
    ]
    assert len(partition.machine.queue) == 0


@pytest.mark.guarantee("G1", "G5")
def test_retry_of_an_uncommitted_message_waits_for_the_commit(partition: Partition) -> None:
    partition.submit(1, b"a")
    assert partition.submit(1, b"a", source="again") == []
    partition.cut()
    assert partition.submit(1, b"a", source="third") == []
    assert acks(partition.commit()) == [("s", ALICE, 1, 1, 1, False), ("s", ALICE, 1, 1, 1, True), ("s", ALICE, 1, 1, 1, True)]


@pytest.mark.guarantee("G1")
def test_retry_is_acked_only_when_the_frame_with_the_original_message_commits(partition: Partition) -> None:
    for n in range(1, 11):
        partition.submit(n, b"12345678")
    partition.submit(10, b"12345678", source="again")
    partition.cut()
    assert len(partition.machine.queue) > 0, "the retry's original is in a later frame"
    assert [effect for effect in partition.commit() if effect == AckedEffect("again", [("s", ALICE, 10, 1, 10, True)])] == []
    while len(partition.machine.queue):
        partition.cut()
        last = partition.commit()
    assert AckedEffect("again", [("s", ALICE, 10, 1, 10, True)]) in last


@pytest.mark.guarantee("G5")
def test_retry_before_the_commit_with_a_different_body_is_a_conflict(partition: Partition) -> None:
    partition.submit(1, b"a")
    partition.submit(2, b"b")
    partition.submit(1, b"a", b"B")
    partition.cut()
    effects = partition.commit()
    assert acks(effects) == [("s", ALICE, 1, 1, 1, False), ("s", ALICE, 2, 1, 2, False), ("s", ALICE, 1, 1, 1, True)]
    assert [(refusal.code, refusal.first_n) for refusal in refusals(effects)] == [(Code.CONFLICTING_RETRY, 2)]


@pytest.mark.guarantee("G5")
def test_new_messages_at_the_end_of_a_retried_run_are_stored(partition: Partition) -> None:
    partition.store(1, b"a", b"b")
    early = partition.recall(partition.submit(2, b"b", b"c", b"d"))
    assert acks(early) == [("s", ALICE, 2, 1, 2, True)]
    partition.cut()
    assert acks(partition.commit()) == [("s", ALICE, 3, 2, 3, False)]


@pytest.mark.guarantee("G5")
def test_retried_messages_get_their_original_seqs_even_if_these_are_not_consecutive(partition: Partition) -> None:
    partition.store(1, b"a")
    partition.store(1, b"x", sender=BOB)
    partition.store(2, b"b", b"c")
    assert acks(partition.recall(partition.submit(1, b"a", b"b", b"c"))) == [
        ("s", ALICE, 1, 1, 1, True),
        ("s", ALICE, 2, 1, 3, True),
        ("s", ALICE, 3, 1, 4, True),
    ]


@pytest.mark.guarantee("G5", "G8")
def test_only_the_changed_message_of_a_retried_run_is_a_conflict(partition: Partition) -> None:
    partition.store(1, b"a", b"b", b"c")
    effects = partition.recall(partition.submit(1, b"a", b"B", b"c"))
    assert acks(effects) == [("s", ALICE, 1, 1, 1, True), ("s", ALICE, 3, 1, 3, True)]
    (refusal,) = refusals(effects)
    assert (refusal.code, refusal.first_n, refusal.messages) == (Code.CONFLICTING_RETRY, 2, 1)
    assert "copied or restored: this message was not stored; send it again" in refusal.text


def test_conflict_is_reported_only_after_the_original_is_committed(partition: Partition) -> None:
    partition.submit(1, b"a")
    assert partition.submit(1, b"A", source="copy") == []
    partition.cut()
    assert refusals(partition.commit())[0].code == Code.CONFLICTING_RETRY


@pytest.mark.guarantee("G8")
def test_retry_is_refused_temporarily_if_no_store_responds(partition: Partition) -> None:
    partition.store(1, b"a")
    (recall,) = partition.submit(1, b"a")
    (refusal,) = refusals(partition.machine.handle(RecalledEvent(recall.retry, None)))
    assert (refusal.code, refusal.code.final) == (Code.UNAVAILABLE, False)


@pytest.mark.guarantee("G2")
def test_retry_of_a_stored_n_that_the_log_does_not_contain_breaks_an_invariant(partition: Partition) -> None:
    with pytest.raises(InvariantBroken, match="is not in the log"):
        partition.machine.handle(RecalledEvent(Retry("c", "s", ALICE, 1, [b"a"]), []))


def test_oversized_retry_is_refused_as_a_conflict_and_not_for_its_size(partition: Partition) -> None:
    partition.store(1, b"a")
    effects = partition.recall(partition.submit(1, b"beyond the bound"))
    assert [refusal.code for refusal in refusals(effects)] == [Code.CONFLICTING_RETRY]


# ---------------------------------------------------------------------- limits and names


@pytest.mark.guarantee("G8")
def test_oversized_message_within_a_run_is_refused_before_it_gets_a_seq(partition: Partition) -> None:
    too_large, after = refusals(partition.submit(1, b"a", b"b", b"123456789", b"c", b"d"))
    assert (too_large.code, too_large.first_n, too_large.messages) == (Code.MESSAGE_TOO_LARGE, 3, 1)
    assert (after.code, after.first_n, after.messages, after.expected_n) == (Code.OUT_OF_ORDER, 4, 2, 3)
    partition.cut()
    assert acks(partition.commit()) == [("s", ALICE, 1, 2, 1, False)]


def test_body_one_byte_above_the_limit_is_refused_and_leaves_no_state(partition: Partition) -> None:
    """A body exactly at the limit is accepted."""
    assert len(refusals(partition.submit(1, b"123456789"))) == 1
    assert len(partition.machine.queue) == 0
    assert acks(partition.store(1, b"12345678")) == [("s", ALICE, 1, 1, 1, False)]


@pytest.mark.parametrize(
    ("session", "sender", "code"),
    [
        ("", ALICE, Code.INVALID_SESSION),
        ("s" * 256, ALICE, Code.INVALID_SESSION),
        ("s", "alice", Code.INVALID_SENDER),
        ("s", "a\n/" + "0" * 32, Code.INVALID_SENDER),
    ],
)
@pytest.mark.parametrize("first_n", [1, 7])
def test_invalid_names_are_refused_and_leave_no_state(session: str, sender: str, code: Code, first_n: int) -> None:
    partition = Partition()
    assert [r.code for r in refusals(partition.submit(first_n, b"a", session=session, sender=sender))] == [code]
    assert partition.machine.hot_sessions == 0
    assert len(partition.machine.queue) == 0


@pytest.mark.parametrize("first_n", [1, 7])
def test_message_for_another_partition_is_refused_regardless_of_its_n(first_n: int) -> None:
    here = partition_of("s", 8)
    partition = Partition(partitions=8, partition=(here + 1) % 8)
    (refusal,) = refusals(partition.submit(first_n, b"a"))
    assert (refusal.code, refusal.text) == (Code.NOT_HERE, f"session 's' belongs to partition {here}")
    assert refusals(Partition(partitions=8, partition=here).submit(1, b"a")) == []


def test_run_too_large_for_any_frame_is_refused() -> None:
    partition = Partition(DEFAULT_LIMITS)
    bodies = [bytes(1 << 20)] * 4
    assert [r.code for r in refusals(partition.submit(1, *bodies))] == [Code.MALFORMED]
    assert refusals(partition.submit(1, *bodies[:3])) == []


@pytest.mark.parametrize(
    ("session", "bodies"), [("s" * 255, [b""]), ("s" * 255, [b"x" * 100] * 50), ("é" * 127, [bytes(1 << 19)] * 5)]
)
def test_frame_built_from_the_largest_runs_stays_within_the_frame_limit(session: str, bodies: list[bytes]) -> None:
    partition = Partition(DEFAULT_LIMITS)
    for k in range(2000):
        sender = "ß" * 127 + "/" + f"{k:032x}"
        partition.submit(1, *bodies, session=session, sender=sender)
        if partition.machine.queue.waiting_bytes > 8 * DEFAULT_LIMITS.frame_bytes_target:
            break
    index = 0
    while len(partition.machine.queue):
        index += 1
        size = HEADER_BYTES + 8 + len(pack_records(partition.machine.cut_frame(index)))
        assert size <= DEFAULT_LIMITS.frame_bytes_max
    assert partition.machine.queue.waiting_bytes == 0


@pytest.mark.parametrize(
    "run",
    [
        None, [], ["s", ALICE, 1, [1]], ["s", ALICE, 0, [1], [b""]], ["s", ALICE, True, [1], [b""]],
        [b"s", ALICE, 1, [1], [b""]],
        ["s", None, 1, [1], [b""]], ["s", ALICE, 1, [], []], ["s", ALICE, 1, [1, 2], [b""]], ["s", ALICE, 1, [1], ["text"]],
        ["s", ALICE, 1, ["1"], [b""]], ["s", ALICE, 1, [1], b"x"], ["s", ALICE, 1, [1], [b""], 0],
        ("s", ALICE, 1, [1], [b""]),
        ["s", "ann/" + stream_id_of("secret"), 1, [1], [b""]],
        ["s", ALICE, 1, [1] * 9, [b""] * 9],
    ],
)  # fmt: skip
def test_malformed_run_is_a_protocol_error(run: Any) -> None:
    with pytest.raises(ProtocolError, match="unknown shape"):
        check_runs([run], replace(SMALL, run_messages_max=8))


# ---------------------------------------------------------------------- frames and rebuilding


def test_frames_take_waiting_records_in_order_up_to_the_target_size(partition: Partition) -> None:
    for n in range(1, 10):
        partition.submit(n, b"12345678")
    sizes = []
    while len(partition.machine.queue):
        before = len(partition.machine.queue)
        partition.cut()
        sizes.append(before - len(partition.machine.queue))
    assert len(sizes) > 1
    assert [ack[2] for _ in sizes for ack in acks(partition.commit())] == list(range(1, 10))


def test_building_a_frame_without_records_or_out_of_order_is_refused(partition: Partition) -> None:
    with pytest.raises(InvariantBroken):
        partition.machine.cut_frame(1)
    partition.submit(1, b"a")
    partition.machine.cut_frame(5)
    partition.submit(2, b"b")
    with pytest.raises(InvariantBroken):
        partition.machine.cut_frame(5)


@pytest.mark.guarantee("G5")
def test_new_writer_continues_an_existing_session_and_recognizes_its_retries() -> None:
    before = Partition()
    before.store(1, b"a", b"b", b"c")
    before.store(1, b"d", sender=BOB)
    partition = Partition(log=before.frames)
    assert partition.head("s") == 4
    assert isinstance(partition.submit(3, b"c")[0], RecallEffect)
    assert refusals(partition.submit(5, b"x"))[0].expected_n == 4
    assert acks(partition.store(4, b"e")) == [("s", ALICE, 4, 1, 5, False)]
    assert acks(partition.store(2, b"f", sender=BOB)) == [("s", BOB, 2, 1, 6, False)]


# ---------------------------------------------------------------------- against a model


TINY = tuned(
    SMALL, sessions_hot_max=1, resting_bytes_max=0, senders_hot_max=2, session_senders_hot_max=1, states_names_max=2,
    loads_at_once_max=1, subscribe_sessions_max=1,
)  # fmt: skip
"""Limits that cache one session with one sender and look up one at a time, which forces constant eviction and reloading."""


class AgainstAModel(RuleBasedStateMachine):
    """Checks any order of submissions, retries, cuts, commits, lookups and takeovers against one list per session."""

    @initialize(whole_max=st.sampled_from((0, 1, 2)), tiny=st.booleans())
    def start(self, whole_max: int, tiny: bool) -> None:
        self.whole_max, self.limits = whole_max, TINY if tiny else SMALL
        self.begin([])

    def begin(self, log: list[list[Record]]) -> None:
        self.partition = Partition(self.limits, log=log)
        self.partition.slow, self.partition.whole_max = True, self.whole_max
        self.model: dict[str, list[tuple[str, int, bytes]]] = {name: [] for name in "stu"}  # each session's messages, in order
        self.numbers: dict[tuple[str, str], list[bytes | None]] = {}  # the body that each number was first used for
        self.acked: dict[tuple[str, str, int], int] = {}
        self.refused: Counter[tuple[str, str, int, int]] = Counter()  # expected refusals

    def _number(self, session: str, sender: str, body: bytes | None) -> int:
        numbers = self.numbers.setdefault((session, sender), [])
        numbers.append(body)
        if body is not None:
            self.model[session].append((sender, len(numbers), body))
        return len(numbers)

    @rule(session=st.sampled_from("stu"), sender=st.sampled_from((ALICE, BOB)), back=st.integers(0, 3), new=st.integers(0, 3))
    def submit(self, session: str, sender: str, back: int, new: int) -> None:
        """Submit a run that repeats `back` old numbers and adds `new` new ones."""
        numbers = self.numbers.get((session, sender), [])
        old = numbers[max(0, len(numbers) - back) :]
        first_n = len(numbers) - len(old) + 1
        fresh = [b"%d" % (len(numbers) + k) for k in range(new)]
        bodies = [body if body is not None else b"late" for body in old] + fresh
        if bodies:
            for body in fresh:
                self._number(session, sender, body)
            self.take(self.partition.submit(first_n, *bodies, session=session, sender=sender))

    @rule(session=st.sampled_from("stu"), sender=st.sampled_from((ALICE, BOB)), ahead=st.integers(2, 4))
    def submit_above(self, session: str, sender: str, ahead: int) -> None:
        known = len(self.numbers.get((session, sender), []))
        self.refused[session, sender, known + ahead, known + 1] += 1
        self.take(self.partition.submit(known + ahead, b"x", session=session, sender=sender))

    @rule(most=st.integers(1, 3))
    def tell(self, most: int) -> None:
        self.take(self.partition.tell(most))

    @rule(sessions=st.lists(st.sampled_from("stu"), min_size=1, max_size=3))
    def want(self, sessions: list[str]) -> None:
        self.take(self.partition.do(HeadsRequestedEvent(tuple(sessions), sessions)))

    @rule()
    def cut(self) -> None:
        if self.partition.machine.queue:
            self.partition.cut()

    @rule()
    def commit(self) -> None:
        if self.partition.uncommitted:
            self.take(self.partition.commit())

    @rule()
    def take_over(self) -> None:
        """Commit all cut frames under a new writer. Records that were not cut are lost, and were never acked."""
        while self.partition.uncommitted:
            self.commit()
        acked = self.acked
        self.begin(self.partition.frames)
        self.acked = acked
        for record in self.partition.log:
            for body in record.bodies if record.kind == RUN else [None]:  # type: ignore[union-attr]
                self._number(record.session, record.sender_id, body)

    def teardown(self) -> None:
        """Complete all lookups, and check that every submission got its response."""
        if hasattr(self, "partition"):
            while self.partition.asked:
                self.tell(3)
            while len(self.partition.machine.queue) or self.partition.uncommitted:
                self.cut()
                self.commit()
            assert self.partition.machine.parked_bytes == 0
            assert self.refused.total() == 0
            expected = {(*who, k + 1) for who, bodies in self.numbers.items() for k in range(len(bodies))}
            assert {(r.session, r.sender_id, n) for r in self.partition.log for n in _numbers(r)} == expected

    def take(self, effects: list[Any]) -> None:
        effects = self.partition.recall(effects)
        for refusal in refusals(effects):
            assert refusal.code == Code.OUT_OF_ORDER
            self.refused[refusal.session, refusal.sender_id, refusal.first_n, refusal.expected_n] -= 1
        assert min(self.refused.values(), default=0) >= 0, "an unexpected refusal"
        log = self.partition.log
        in_log = {(r.session, r.sender_id, n) for r in log for n in _numbers(r)}
        for session, sender, first_n, count, first_seq, _ in acks(effects):
            for k in range(count):
                number = (session, sender, first_n + k)
                assert number in in_log, "an ack before the commit"
                seq = first_seq and first_seq + k
                assert self.acked.setdefault(number, seq) == seq, "two different seqs for one number"
                body = self.numbers[session, sender][first_n + k - 1]
                assert (seq == 0) == (body is None)
                if seq:
                    assert self.model[session][seq - 1] == (sender, first_n + k, body)
        for loaded in (effect for effect in effects if isinstance(effect, HeadsLoadedEffect)):
            assert loaded.heads == [sum(len(_bodies(r)) for r in log if r.session == name) for name in loaded.waiter]

    @invariant()
    def seqs_are_dense_and_follow_the_order_of_submission_G3_G4(self) -> None:
        seqs = dict.fromkeys("stu", 0)
        for record in self.partition.log:
            if record.kind == RUN:
                assert record.first_seq == seqs[record.session] + 1  # type: ignore[union-attr]
                seqs[record.session] += len(_bodies(record))

    @invariant()
    def memory_is_bounded(self) -> None:
        """Sessions exceed the cache limit only if they have uncommitted records or something is waiting for them."""
        partition = self.partition
        if self.limits is TINY and not partition.asked and not partition.uncommitted and not len(partition.machine.queue):
            assert partition.machine.hot_sessions <= 1


def _numbers(record: Record) -> range:
    if record.kind == RUN:
        return range(record.first_n, record.first_n + len(record.bodies))  # type: ignore[union-attr]
    return range(record.n, record.n + 1)  # type: ignore[union-attr]


def _bodies(record: Record) -> list[bytes]:
    return record.bodies if record.kind == RUN else []  # type: ignore[union-attr]


TestAgainstAModel = AgainstAModel.TestCase
TestAgainstAModel.settings = settings(max_examples=examples(150), stateful_step_count=40)
