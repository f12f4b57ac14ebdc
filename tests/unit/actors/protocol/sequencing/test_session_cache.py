"""The sequencer's cache of session states: eviction and reloading, rule by rule."""

from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from trilogue.actors.protocol.format.refusals import Code
from trilogue.actors.protocol.limits import Limits, tuned
from trilogue.actors.protocol.sequencing.sequencer import Sequencer
from trilogue.actors.protocol.sequencing.sequencer_events import (
    AckedEffect,
    FrameCommittedEvent,
    HeadsLoadedEffect,
    HeadsRequestedEvent,
    LookupEffect,
    LookupResultEvent,
    RecallEffect,
    RefusedEffect,
    StoredSessionState,
    WrittenEvent,
)

pytestmark = pytest.mark.quick

ALICE, BOB, CAROL = (f"{name}/{k:032d}" for k, name in enumerate(("alice", "bob", "carol")))
NEW = StoredSessionState(0, {}, True)
FEW = tuned(
    resting_bytes_max=0,
    sessions_hot_max=2,
    senders_hot_max=8,
    session_senders_hot_max=2,
    loads_at_once_max=1,
    subscribe_sessions_max=2,
)


class Writer:
    """A sequencer that took over a log of ten frames, with a record of its store queries."""

    def __init__(self, limits: Limits = FEW) -> None:
        self.machine = Sequencer(0, 1, limits, 10)
        self.frame = 10
        self.asked: list[LookupEffect] = []

    def do(self, event: Any) -> list[Any]:
        effects = self.machine.handle(event)
        self.asked += [effect for effect in effects if isinstance(effect, LookupEffect)]
        return [effect for effect in effects if not isinstance(effect, LookupEffect)]

    def submit(self, *runs: tuple[str, str, int], source: str = "c") -> list[Any]:
        return self.do(WrittenEvent(source, [[session, sender, n, [5], [b"x"]] for session, sender, n in runs], 7))

    def tell(self, *told: StoredSessionState) -> list[Any]:
        """Respond to the oldest outstanding store query."""
        order = self.asked.pop(0)
        if order.asked[len(told) :]:
            self.asked.insert(0, LookupEffect(order.upto, order.asked[len(told) :]))
        return self.do(LookupResultEvent(order.asked[: len(told)], list(told), 7))

    def commit(self) -> list[Any]:
        self.frame += 1
        if self.machine.queue:
            self.machine.cut_frame(self.frame)
        return self.do(FrameCommittedEvent(self.frame))

    def store(self, session: str, sender: str = ALICE, told: StoredSessionState = NEW) -> None:
        """Store a first message in an uncached session."""
        assert self.submit((session, sender, told.last_n.get(sender, 0) + 1)) == []
        assert self.tell(told) == []
        self.commit()


@pytest.fixture
def writer() -> Writer:
    return Writer()


def acked(effects: list[Any]) -> list[tuple[str, str, int, int]]:
    return [(a[0], a[1], a[2], a[4]) for effect in effects if isinstance(effect, AckedEffect) for a in effect.acks]


def refused(effects: list[Any]) -> list[tuple[str, int, Code]]:
    return [
        (r.session, r.first_n, Code(r.code)) for effect in effects if isinstance(effect, RefusedEffect) for r in effect.refusals
    ]


# ---------------------------------------------------------------------- uncached states are unknown


@pytest.mark.guarantee("G3", "G5")
def test_uncached_session_gets_no_seq_before_a_store_reports_its_state(writer: Writer) -> None:
    assert writer.submit(("s", ALICE, 4), ("t", BOB, 1)) == []
    assert len(writer.machine.queue) == 0
    assert writer.machine.parked_bytes > 0
    assert writer.asked == [LookupEffect(10, [("s", [ALICE], []), ("t", [BOB], [])])], (
        "all states that a submission needs are requested together"
    )
    assert writer.tell(StoredSessionState(7, {ALICE: 3}, True), NEW) == []
    assert acked(writer.commit()) == [("s", ALICE, 4, 8), ("t", BOB, 1, 1)]
    assert writer.machine.parked_bytes == 0


@pytest.mark.guarantee("G5")
def test_retry_in_an_uncached_session_is_resolved_from_the_log_regardless_of_age(writer: Writer) -> None:
    writer.submit(("s", ALICE, 2))
    (recall,) = writer.tell(StoredSessionState(7, {ALICE: 3}, True))
    assert isinstance(recall, RecallEffect)
    assert (recall.retry.first_n, len(writer.machine.queue)) == (2, 0)


@pytest.mark.guarantee("G4")
def test_uncached_session_refuses_an_n_that_leaves_a_gap(writer: Writer) -> None:
    writer.submit(("s", ALICE, 9))
    (effect,) = writer.tell(StoredSessionState(7, {ALICE: 3}, True))
    assert [(r.code, r.expected_n) for r in effect.refusals] == [(Code.OUT_OF_ORDER, 4)]


@pytest.mark.guarantee("G5")
def test_new_sender_needs_no_lookup_only_if_all_senders_of_the_session_are_cached(writer: Writer) -> None:
    writer.store("s")
    assert writer.submit(("s", BOB, 1)) == []
    assert (len(writer.machine.queue), writer.asked) == (1, []), "all senders of a new session are known"
    writer.store("t", ALICE, StoredSessionState(7, {ALICE: 3}, False))
    writer.submit(("t", BOB, 1))
    assert writer.asked == [LookupEffect(10, [("t", [BOB], [])])]


def test_sender_missing_from_the_lookup_result_is_new(writer: Writer) -> None:
    writer.submit(("s", BOB, 1))
    assert writer.tell(StoredSessionState(7, {}, False)) == []
    assert acked(writer.commit()) == [("s", BOB, 1, 8)]
    assert writer.asked == []


@pytest.mark.parametrize(("session", "sender"), [("", ALICE), ("s", "nobody")])
def test_invalid_names_are_not_looked_up(writer: Writer, session: str, sender: str) -> None:
    assert len(refused(writer.submit((session, sender, 1)))) == 1
    assert writer.asked == []


# ---------------------------------------------------------------------- eviction


@pytest.mark.guarantee("G3")
def test_lookup_in_a_flood_of_sessions_needs_the_frames_of_the_evicted_sessions_and_not_the_newest() -> None:
    """The stores' indexes lag under a flood. A lookup that needed the newest frame could wait until the flood ends."""
    writer = Writer(tuned(FEW, sessions_hot_max=32, senders_hot_max=64))
    frames = {}
    for k in range(200):
        writer.store(f"s{k}")
        frames[f"s{k}"] = writer.frame
    evicted = [frame for session, frame in frames.items() if writer.machine.hot_heads([session]) is None]
    writer.submit(("s0", ALICE, 2))
    [lookup] = writer.asked
    assert max(evicted) <= lookup.upto <= max(evicted) + 3
    assert lookup.upto < writer.frame - 20


@pytest.mark.guarantee("G3", "G5")
def test_least_recently_used_session_is_evicted_and_reloaded_unchanged(writer: Writer) -> None:
    for session in "stu":
        writer.store(session)
    assert writer.machine.hot_sessions == 2
    writer.submit(("s", ALICE, 2))
    writer.tell(StoredSessionState(1, {ALICE: 1}, True))
    assert acked(writer.commit()) == [("s", ALICE, 2, 2)]


def test_session_in_use_is_not_evicted(writer: Writer) -> None:
    for session in "st":
        writer.store(session)
    writer.submit(("s", ALICE, 2))
    writer.commit()
    writer.store("u")
    assert writer.submit(("s", ALICE, 3)) == []
    assert writer.asked == []


@pytest.mark.guarantee("G1", "G3")
def test_session_with_uncommitted_records_is_not_evicted(writer: Writer) -> None:
    writer.submit(*((session, ALICE, 1) for session in "stuv"))
    writer.tell(*[NEW] * 4)
    writer.machine.cut_frame(11)
    assert writer.machine.hot_sessions == 4
    writer.frame = 10
    assert len(acked(writer.do(FrameCommittedEvent(11)))) == 4
    assert writer.machine.hot_sessions == 2


def test_session_with_a_waiting_run_is_not_evicted(writer: Writer) -> None:
    writer.store("s", ALICE, StoredSessionState(7, {ALICE: 3}, False))
    writer.submit(("s", BOB, 1))
    for session in "tuv":
        writer.submit((session, ALICE, 1))
        writer.do(LookupResultEvent(writer.asked.pop().asked, [NEW], 7))
        writer.commit()
    writer.tell(StoredSessionState(8, {BOB: 0}, False))
    assert acked(writer.commit()) == [("s", BOB, 1, 9)]


def test_many_sessions_that_cannot_be_evicted_yet_do_not_block_the_eviction_of_others() -> None:
    writer = Writer(tuned(FEW, sessions_hot_max=2))
    sessions = [f"s{k}" for k in range(200)]
    writer.submit(*((session, ALICE, 1) for session in sessions))
    writer.tell(*[NEW] * 200)
    assert writer.machine.hot_sessions == 200
    writer.commit()
    assert writer.machine.hot_sessions == 2


@pytest.mark.guarantee("G5")
def test_oldest_senders_are_evicted_and_looked_up_again(writer: Writer) -> None:
    writer.store("s")
    for sender in (BOB, CAROL):
        writer.submit(("s", sender, 1))
        writer.commit()
    assert writer.submit(("s", CAROL, 2)) == []
    writer.commit()
    writer.submit(("s", ALICE, 2))
    assert writer.asked == [LookupEffect(13, [("s", [ALICE], [])])], "frame 13 was the last commit before the eviction"
    writer.tell(StoredSessionState(3, {ALICE: 1}, False))
    assert acked(writer.commit()) == [("s", ALICE, 2, 5)]


@pytest.mark.guarantee("G1", "G5")
def test_sender_with_uncommitted_records_is_not_evicted(writer: Writer) -> None:
    writer.store("s")
    writer.submit(("s", ALICE, 2), ("s", BOB, 1), ("s", CAROL, 1))
    writer.machine.cut_frame(12)
    writer.submit(("s", ALICE, 3))
    assert writer.asked == []
    assert writer.do(FrameCommittedEvent(10)) == []
    writer.submit(("s", ALICE, 4), ("s", BOB, 2), ("s", CAROL, 2))
    assert writer.asked == []


# ---------------------------------------------------------------------- the frames that a lookup must cover


def test_lookups_need_a_store_with_newer_frames_only_after_a_modified_session_is_evicted(writer: Writer) -> None:
    """Until then, the frames from before the takeover are enough."""
    for session in "st":
        writer.store(session)
    writer.submit(("u", ALICE, 1))
    assert writer.asked[-1].upto == 10
    writer.tell(NEW)
    writer.commit()
    writer.submit(("s", ALICE, 2))
    assert writer.asked[-1].upto == 12, "frame 12 was the last commit before the eviction"


def test_lookups_need_no_store_with_newer_frames_after_an_unmodified_session_is_evicted(writer: Writer) -> None:
    for session in "stu":
        writer.do(HeadsRequestedEvent("reader", [session]))
        writer.tell(StoredSessionState(3, {ALICE: 3}, True))
        writer.commit()
    writer.do(HeadsRequestedEvent("reader", ["s"]))
    assert writer.asked[-1].upto == 10


# ---------------------------------------------------------------------- ordering and stale results


@pytest.mark.guarantee("G4")
def test_submissions_to_a_session_being_looked_up_keep_their_order(writer: Writer) -> None:
    writer.submit(("s", ALICE, 1), source="c1")
    writer.submit(("s", ALICE, 2), source="c1")
    writer.submit(("s", ALICE, 3), source="c2")
    assert len(writer.asked) == 1
    assert writer.tell(NEW) == []
    assert acked(writer.commit()) == [("s", ALICE, n, n) for n in (1, 2, 3)]


def test_other_sessions_continue_while_one_is_looked_up(writer: Writer) -> None:
    writer.store("t")
    writer.submit(("s", ALICE, 1), ("t", ALICE, 2))
    assert acked(writer.commit()) == [("t", ALICE, 2, 2)]


def test_run_of_a_cached_sender_waits_behind_an_earlier_run_whose_sender_is_being_looked_up(writer: Writer) -> None:
    writer.store("s", ALICE, StoredSessionState(7, {ALICE: 3}, False))
    writer.submit(("s", ALICE, 5))
    writer.submit(("s", BOB, 1))
    writer.submit(("s", ALICE, 6))
    assert len(writer.machine.queue) == 1
    writer.tell(StoredSessionState(7, {ALICE: 3, BOB: 0}, True))
    assert acked(writer.commit()) == [("s", ALICE, 5, 9), ("s", BOB, 1, 10), ("s", ALICE, 6, 11)], "the lookup result is stale"


@pytest.mark.guarantee("G8")
def test_failed_lookup_refuses_the_waiting_runs_in_order_as_unavailable(writer: Writer) -> None:
    writer.submit(("s", ALICE, 1), ("s", ALICE, 2))
    writer.submit(("s", BOB, 1))
    writer.do(HeadsRequestedEvent("reader", ["s"]))
    effects = writer.do(LookupResultEvent(writer.asked.pop().asked, None, 7))
    assert refused(effects) == [("s", 1, Code.UNAVAILABLE), ("s", 2, Code.UNAVAILABLE), ("s", 1, Code.UNAVAILABLE)]
    assert [effect for effect in effects if isinstance(effect, HeadsLoadedEffect)] == [HeadsLoadedEffect("reader", None)]
    assert (len(writer.machine.queue), writer.machine.parked_bytes) == (0, 0)
    writer.store("s")


# ---------------------------------------------------------------------- the size of lookups


def test_sessions_beyond_the_lookup_limit_wait_for_the_next_lookup() -> None:
    writer = Writer(tuned(FEW, states_names_max=4))
    writer.submit(*((f"s{k}", ALICE, 1) for k in range(5)))
    assert [len(order.asked) for order in writer.asked] == [2]
    writer.submit(("s1", BOB, 1), ("s4", BOB, 1))
    writer.tell(NEW)
    assert [order.asked for order in writer.asked] == [[("s1", [ALICE], [])], [("s2", [ALICE], [])]]
    while writer.asked:
        writer.tell(*[NEW] * len(writer.asked[0].asked))
    assert len(acked(writer.commit())) == 7


def test_senders_beyond_the_lookup_limit_are_looked_up_in_batches() -> None:
    writer = Writer(tuned(FEW, states_names_max=3))
    senders = [f"a{k}/{k:032d}" for k in range(9)]
    writer.submit(*(("s", sender, 1) for sender in senders))
    rounds = 0
    while writer.asked:
        rounds += 1
        writer.tell(StoredSessionState(4, {}, False))
    assert rounds == 5
    assert acked(writer.commit()) == [("s", sender, 1, 5 + k) for k, sender in enumerate(senders)]


# ---------------------------------------------------------------------- readers


@pytest.mark.guarantee("G7")
def test_reader_gets_the_current_last_seqs_once_all_its_sessions_are_loaded(writer: Writer) -> None:
    writer.store("s")
    assert writer.do(HeadsRequestedEvent("r", ["s", "t", "u"])) == []
    writer.submit(("s", ALICE, 2))
    assert writer.tell(StoredSessionState(5, {}, False)) == []
    writer.commit()
    assert writer.tell(StoredSessionState(6, {}, False)) == [HeadsLoadedEffect("r", [2, 5, 6])]
    writer.commit()
    assert writer.machine.hot_sessions == 2
    assert writer.do(HeadsRequestedEvent("r", ["u"])) == [HeadsLoadedEffect("r", [6])], "a cached head is returned immediately"


def test_reader_of_a_cached_session_does_not_wait_for_a_sender_lookup(writer: Writer) -> None:
    writer.store("s", ALICE, StoredSessionState(7, {ALICE: 3}, False))
    writer.submit(("s", BOB, 1))
    assert writer.do(HeadsRequestedEvent("r", ["s"])) == [HeadsLoadedEffect("r", [8])]


def test_reader_is_notified_only_once_when_its_lookup_fails() -> None:
    writer = Writer(tuned(FEW, states_names_max=2))
    writer.do(HeadsRequestedEvent("r", ["s", "t", "u"]))
    assert writer.do(LookupResultEvent(writer.asked.pop(0).asked, None, 7)) == [HeadsLoadedEffect("r", None)]
    while writer.asked:
        assert writer.tell(NEW) == []
    for session in "vwxy":
        writer.store(session)
    assert writer.machine.hot_sessions == 2


# ---------------------------------------------------------------------- the count of senders


@given(st.lists(st.tuples(st.sampled_from("stuv"), st.integers(0, 5), st.booleans()), max_size=60))
def test_sender_count_stays_correct_through_any_loads_and_evictions(steps: list[tuple[str, int, bool]]) -> None:
    writer = Writer(tuned(FEW, senders_hot_max=4))
    log: dict[str, dict[str, int]] = {}
    for session, k, is_whole in steps:
        sender = f"a{k}/{k:032d}"
        own = log.setdefault(session, {})
        n = own.get(sender, 0) + 1
        writer.submit((session, sender, n))
        if writer.asked:
            named = own if is_whole else {name: last for name, last in own.items() if name == sender}
            writer.tell(StoredSessionState(sum(own.values()), dict(named), is_whole))
        own[sender] = n
        assert [(ack[2], ack[3]) for ack in acked(writer.commit())] == [(n, sum(own.values()))]
        assert writer.machine.count().senders <= 4


def test_a_new_session_needs_no_lookup_once_the_names_of_all_existing_sessions_are_known(writer: Writer) -> None:
    writer.machine.uncached_names.page_read(["inherited"], "j")
    writer.store("early")
    writer.machine.uncached_names.page_read([], None)
    assert (writer.submit(("new", ALICE, 1)), writer.asked) == ([], [])
    assert acked(writer.commit()) == [("new", ALICE, 1, 1)]


@pytest.mark.guarantee("G3", "G5")
@pytest.mark.parametrize("session", ["inherited", "evicted"])
def test_the_name_filter_never_mistakes_an_existing_session_for_a_new_one(writer: Writer, session: str) -> None:
    writer.machine.uncached_names.page_read(["inherited"], None)
    for name in ("evicted", "b", "c"):
        writer.submit((name, ALICE, 1))
        writer.commit()
    assert writer.asked == []
    writer.submit((session, BOB, 1))
    writer.tell(StoredSessionState(1, {ALICE: 1}, True))
    assert acked(writer.commit()) == [(session, BOB, 1, 2)]


def test_reads_of_new_sessions_do_not_overfill_the_cache(writer: Writer) -> None:
    writer.machine.uncached_names.page_read([], None)
    for k in range(50):
        loaded = writer.do(HeadsRequestedEvent("reader", [f"s{k}"])) or writer.tell(NEW)
        assert (loaded, writer.machine.count().sessions <= 3) == ([HeadsLoadedEffect("reader", [0])], True)


def test_a_burst_of_new_sessions_needs_no_lookup_when_the_cache_is_full() -> None:
    writer = Writer(tuned(sessions_hot_max=64, subscribe_sessions_max=64, loads_at_once_max=1))
    writer.machine.uncached_names.page_read([], None)
    for burst in range(20):
        writer.submit(*((f"s{burst}-{k}", ALICE, 1) for k in range(16)))
        assert writer.asked == []
        assert len(acked(writer.commit())) == 16
        assert writer.machine.count().sessions <= 64


@pytest.mark.guarantee("G5")
def test_a_resting_session_has_lost_its_senders_and_looks_them_up() -> None:
    writer = Writer(tuned(FEW, resting_bytes_max=10_000))
    for session in "stu":
        writer.store(session)
    assert writer.do(HeadsRequestedEvent("r", ["s"])) == [HeadsLoadedEffect("r", [1])]
    writer.submit(("s", ALICE, 1))
    [recall] = writer.tell(StoredSessionState(1, {ALICE: 1}, True))
    assert isinstance(recall, RecallEffect)
