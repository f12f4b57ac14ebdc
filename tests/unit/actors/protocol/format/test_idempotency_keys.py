"""Idempotency keys in a partition: duplicate detection, aliased numbers and key lifetime (G4, G5, G8)."""

from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from trilogue.actors.protocol.errors import ProtocolError
from trilogue.actors.protocol.format.idempotency_keys import KnownKey, digest_of, is_honoured, new_upto
from trilogue.actors.protocol.format.records import ALIAS, KEYED, RUN, SKIP, Alias, Run, keys_of, pack_records, unpack_record
from trilogue.actors.protocol.format.records import unpack_items as items_of
from trilogue.actors.protocol.format.refusals import Code
from trilogue.actors.protocol.limits import DEFAULT_LIMITS, Limits, tuned
from trilogue.actors.protocol.sequencing.sequencer import Sequencer
from trilogue.actors.protocol.sequencing.sequencer_events import (
    AckedEffect,
    LookupEffect,
    LookupResultEvent,
    NumbersAbandonedEvent,
    RecalledEvent,
    RecallEffect,
    RefusedEffect,
    StoredSessionState,
    check_runs,
)
from trilogue.wire import REPEATED_KEY

pytestmark = pytest.mark.quick

ANN, BOB = "ann/" + "0" * 32, "bob/" + "1" * 32
HONOURED_US = 1000 * DEFAULT_LIMITS.key_honoured_ms
FEW = tuned(
    DEFAULT_LIMITS, keyed_run_messages_max=2, session_keys_hot_max=4, keys_hot_max=4, sessions_hot_max=2, loads_at_once_max=1,
    subscribe_sessions_max=1,
)  # fmt: skip


class Partition:
    """A sequencer with a fake store that holds all committed frames."""

    def __init__(self, limits: Limits = DEFAULT_LIMITS, tells_all: bool = True) -> None:
        self.limits, self.tells_all = limits, tells_all
        self.now_us = 1_000
        self.log: list[Any] = []  # records, as arrays
        self.frames = 0
        self.asked: list[list[str]] = []  # the keys in each store query
        self.writer = Sequencer(0, 1, limits)

    def take_over(self) -> None:
        """Replace the sequencer with a new writer that continues from the log."""
        self.writer = Sequencer(0, 1, self.limits, self.frames, max((item_time(item) for item in self.log), default=0))

    def submit(self, sender_id: str, first_n: int, *messages: tuple[bytes, str | None], session: str = "s") -> list[Any]:
        bodies, keys = [body for body, _ in messages], [key for _, key in messages]
        run = [session, sender_id, first_n, [5] * len(bodies), bodies, keys]
        check_runs([run], self.limits)
        return self.settle(self.writer.submit("c", [run], self.now_us))

    def settle(self, effects: list[Any]) -> list[Any]:
        """Respond to all store queries, commit everything, and return the responses to the client."""
        heard: list[Any] = []
        while effects or self.writer.waiting:
            more: list[Any] = []
            for effect in effects:
                if isinstance(effect, LookupEffect):
                    self.asked += [question.keys for question in effect.asked]
                    told = [self.told(*question) for question in effect.asked]
                    more += self.writer.handle(LookupResultEvent(effect.asked, told, self.now_us))
                elif isinstance(effect, RecallEffect):
                    retry = effect.retry
                    records = [unpack_record(item) for item in self.log if item[1:3] == [retry.session, retry.sender_id]]
                    more += self.writer.handle(RecalledEvent(retry, records))
                elif isinstance(effect, AckedEffect):
                    heard += effect.acks
                elif isinstance(effect, RefusedEffect):
                    heard += effect.refusals
            if self.writer.waiting:
                self.frames += 1
                self.log += items_of(pack_records(self.writer.cut_frame(self.frames)))
                more += self.writer.committed(self.frames)
            effects = more
        return heard

    def told(self, session: str, senders: list[str], keys: list[str]) -> StoredSessionState:
        own = [item for item in self.log if item[1] == session]
        last_n = {item[2]: item[3] + (len(item[7]) if item[0] in (RUN, KEYED) else 1) - 1 for item in own}
        known: dict[str, KnownKey] = {}
        for item in own:
            for k, key in enumerate(keys_of(item)):
                if key is not None:
                    known[key] = KnownKey(item[4] + k, item[5], digest_of(item[7][k]))
        if not self.tells_all:
            known = {key: one for key, one in known.items() if key in keys}
        return StoredSessionState(
            sum(len(item[7]) for item in own if item[0] in (RUN, KEYED)), last_n, True, known, self.tells_all
        )


def item_time(item: list[Any]) -> int:
    return int(item[{SKIP: 4, RUN: 5, KEYED: 5, ALIAS: 5}[item[0]]])


@pytest.fixture(params=[True, False], ids=["told all keys", "told those asked for"])
def partition(request: pytest.FixtureRequest) -> Partition:
    return Partition(tells_all=request.param)


# ---------------------------------------------------------------------- duplicates


@pytest.mark.guarantee("G4", "G5")
def test_message_with_a_repeated_key_is_logged_as_a_duplicate(partition: Partition) -> None:
    """The message still uses up its n."""
    assert partition.submit(ANN, 1, (b"pay", "k")) == [("s", ANN, 1, 1, 1, False)]
    heard = partition.submit(ANN, 2, (b"pay", "k"), (b"next", None))
    assert heard == [("s", ANN, 2, 1, 1, REPEATED_KEY), ("s", ANN, 3, 1, 2, False)]
    assert partition.submit(BOB, 1, (b"pay", "k")) == [("s", BOB, 1, 1, 1, REPEATED_KEY)], "the sender does not matter"
    assert [item[0] for item in partition.log] == [KEYED, ALIAS, RUN, ALIAS]
    assert partition.log[1][3:5] == [2, 1]


def test_idempotency_key_is_scoped_to_its_session(partition: Partition) -> None:
    partition.submit(ANN, 1, (b"pay", "k"))
    assert partition.submit(ANN, 1, (b"pay", "k"), session="t") == [("t", ANN, 1, 1, 1, False)]


def test_key_repeated_within_one_run_is_stored_once(partition: Partition) -> None:
    heard = partition.submit(ANN, 1, (b"a", "k"), (b"b", None), (b"a", "k"), (b"c", "l"), (b"c", "l"))
    assert [ack[2:] for ack in heard] == [(1, 2, 1, False), (3, 1, 1, REPEATED_KEY), (4, 1, 3, False), (5, 1, 3, REPEATED_KEY)]


def test_duplicate_of_an_uncommitted_keyed_message_commits_after_the_original(partition: Partition) -> None:
    partition.submit(ANN, 1, (b"0", None))
    partition.submit(BOB, 1, (b"0", None))
    for sender_id in (ANN, BOB):
        run = ["s", sender_id, 2, [5], [b"pay"], ["k"]]
        for effect in partition.writer.submit("c", [run], partition.now_us):
            assert isinstance(effect, LookupEffect)
            told = [partition.told(*question) for question in effect.asked]
            assert not partition.writer.handle(LookupResultEvent(effect.asked, told, partition.now_us))
    assert partition.writer.waiting == 2, "nothing is acked yet"
    assert partition.settle([]) == [("s", ANN, 2, 1, 3, False), ("s", BOB, 2, 1, 3, REPEATED_KEY)]


@pytest.mark.guarantee("G8")
def test_message_that_reuses_a_key_with_another_body_is_refused_and_its_run_continues(partition: Partition) -> None:
    partition.submit(ANN, 1, (b"pay", "k"))
    refusal, *acks = partition.submit(ANN, 2, (b"a", None), (b"other", "k"), (b"b", None), (b"c", "l"))
    assert (refusal.first_n, refusal.messages, refusal.code, refusal.expected_n) == (3, 1, Code.CONFLICTING_KEY, 1)
    assert "was used in session 's' for another message" in refusal.text
    assert [ack[2:5] for ack in acks] == [(2, 1, 2), (3, 1, 0), (4, 2, 3)]
    [ack] = partition.settle(partition.writer.handle(NumbersAbandonedEvent("c", [["s", ANN, 3]], 5)))
    assert ack[2:5] == (3, 1, 0), "a client may still give the number up"


@pytest.mark.guarantee("G5", "G8")
def test_retry_of_a_message_with_a_conflicting_key_is_refused_again_before_its_ack(partition: Partition) -> None:
    partition.submit(ANN, 1, (b"pay", "k"))
    run = (b"a", "j"), (b"other", "k"), (b"b", None)
    first, *_ = partition.submit(ANN, 2, *run)
    partition.take_over()
    refusal, *acks = partition.submit(ANN, 2, *run)
    assert refusal == first
    assert [ack[2:5] for ack in acks] == [(2, 1, 2), (3, 1, 0), (4, 1, 3)]


@pytest.mark.guarantee("G5")
def test_retry_of_a_deduplicated_message_gets_the_same_seq_unless_its_body_differs(partition: Partition) -> None:
    partition.submit(ANN, 1, (b"pay", "k"))
    partition.submit(ANN, 2, (b"pay", "k"))
    partition.take_over()
    assert partition.submit(ANN, 2, (b"pay", "k")) == [("s", ANN, 2, 1, 1, REPEATED_KEY)]
    (refusal,) = partition.submit(ANN, 2, (b"other", None))
    assert refusal.code == Code.CONFLICTING_RETRY
    assert len(partition.log) == 2


def test_out_of_order_run_with_keys_is_refused_entirely(partition: Partition) -> None:
    partition.submit(ANN, 1, (b"pay", "k"))
    (refusal,) = partition.submit(ANN, 3, (b"pay", "k"), (b"next", None))
    assert (refusal.code, refusal.first_n, refusal.messages, refusal.expected_n) == (Code.OUT_OF_ORDER, 3, 2, 2)
    assert len(partition.log) == 1
    assert partition.asked == [["k"]], "its keys are not looked up"


@pytest.mark.guarantee("G8")
def test_oversized_message_consumes_neither_a_seq_nor_its_key() -> None:
    partition = Partition()
    large = bytes(partition.limits.body_bytes_max + 1)
    heard = partition.submit(ANN, 1, (b"a", "a"), (large, "k"), (b"b", "b"))
    assert [(refusal.first_n, refusal.code) for refusal in heard[:2]] == [(2, Code.MESSAGE_TOO_LARGE), (3, Code.OUT_OF_ORDER)]
    partition.settle(partition.writer.handle(NumbersAbandonedEvent("c", [["s", ANN, 2]], 5)))
    assert partition.submit(ANN, 3, (b"small", "k")) == [("s", ANN, 3, 1, 2, False)]


# ---------------------------------------------------------------------- time


@pytest.mark.guarantee("G5")
def test_key_expires_exactly_at_the_end_of_its_lifetime_even_after_a_takeover(partition: Partition) -> None:
    partition.submit(ANN, 1, (b"pay", "k"))
    began = partition.now_us
    partition.now_us = began + HONOURED_US - 1
    partition.take_over()
    assert partition.submit(ANN, 2, (b"pay", "k")) == [("s", ANN, 2, 1, 1, REPEATED_KEY)]
    partition.now_us = began + HONOURED_US
    partition.take_over()
    assert partition.submit(ANN, 3, (b"pay", "k")) == [("s", ANN, 3, 1, 2, False)], "a duplicate does not extend it"
    assert partition.submit(ANN, 4, (b"pay", "k")) == [("s", ANN, 4, 1, 2, REPEATED_KEY)], "the newest message counts"
    assert partition.submit(ANN, 5, (b"other", "k"))[0].code == Code.CONFLICTING_KEY


def test_backward_clock_jump_does_not_extend_the_lifetime_of_a_key(partition: Partition) -> None:
    partition.submit(ANN, 1, (b"pay", "k"))
    partition.now_us += HONOURED_US
    partition.submit(ANN, 2, (b"later", None))
    partition.now_us -= HONOURED_US
    partition.take_over()
    assert partition.submit(ANN, 3, (b"pay", "k")) == [("s", ANN, 3, 1, 3, False)], "log time does not go back"


@given(st.lists(st.sampled_from([None, "a", "b", "c"]), max_size=8), st.integers(0, 7), st.integers(0, 30))
def test_scanning_a_run_for_new_keys_stops_at_the_first_duplicate_key(keys: list[str | None], at: int, now_us: int) -> None:
    known = {"a": KnownKey(1, 5, b""), "b": KnownKey(0, 0, b"")}
    end = new_upto(keys, at, known, now_us - 10)
    new = [key for key in keys[at:end] if key is not None]
    assert len(set(new)) == len(new)
    assert not any(is_honoured(known.get(key), now_us - 10) for key in new)
    if end < len(keys):
        assert keys[end] in new or is_honoured(known.get(str(keys[end])), now_us - 10)


# ---------------------------------------------------------------------- memory


def test_writer_looks_up_each_key_separately_only_if_the_session_has_too_many_keys_to_load_at_once() -> None:
    few, many = Partition(tells_all=True), Partition(tells_all=False)
    for partition in (few, many):
        for n in range(1, 6):
            partition.submit(ANN, n, (b"%d" % n, f"k{n}"))
    assert few.asked == [["k1"]]
    assert many.asked == [[f"k{n}"] for n in range(1, 6)]


@pytest.mark.parametrize("tells_all", [True, False])
@pytest.mark.guarantee("G5")
def test_key_cache_is_bounded_and_evicted_keys_are_looked_up_again(tells_all: bool) -> None:
    partition = Partition(FEW, tells_all)
    for session in ("s1", "s2", "s3"):
        partition.submit(ANN, 1, (b"1", "k1"), session=session)
    for n in range(2, 30):
        assert partition.submit(ANN, n, (b"%d" % n, f"k{n}"), session="s1")[0][5] is False
        assert partition.writer.count().keys <= FEW.keys_hot_max
    for n in range(2, 30):
        assert partition.submit(BOB, n - 1, (b"%d" % n, f"k{n}"), session="s1")[0][5] == REPEATED_KEY
    assert partition.writer.count().keys <= FEW.keys_hot_max


# ---------------------------------------------------------------------- shapes


def test_readers_see_a_keyed_run_as_an_ordinary_run() -> None:
    item = [KEYED, "s", ANN, 1, 1, 5, [7, 7], [b"a", b"b"], ["k", None]]
    assert unpack_record(item) == Run(RUN, "s", ANN, 1, 1, 5, [7, 7], [b"a", b"b"])
    assert keys_of(item) == ["k", None]
    assert unpack_record([ALIAS, "s", ANN, 3, 1, 9, b"digest"]) == Alias(ALIAS, "s", ANN, 3, 1, 9, b"digest")


@pytest.mark.parametrize(
    "item",
    [
        [KEYED, "s", ANN, 1, 1, 5, [7], [b"a"], []], [KEYED, "s", ANN, 1, 1, 5, [7], [b"a"], [7]],
        [KEYED, "s", ANN, 1, 0, 5, [7], [b"a"], ["k"]], [KEYED, "s", ANN, 1, 1, 5, [7], [b"a"]],
        [ALIAS, "s", ANN, 3, 0, 9, b"d"], [ALIAS, "s", ANN, 0, 1, 9, b"d"], [ALIAS, "s", ANN, 3, 1, 9],
    ],
)  # fmt: skip
def test_malformed_keyed_record_is_a_protocol_error(item: list[Any]) -> None:
    with pytest.raises(ProtocolError, match="unknown shape"):
        unpack_record(item)


@pytest.mark.parametrize("keys", [[], ["k", "k"], [7], [""], ["x" * 256], "k"])
def test_submitted_keys_must_be_short_and_one_per_message(keys: Any) -> None:
    with pytest.raises(ProtocolError):
        check_runs([["s", ANN, 1, [5], [b"a"], keys]], DEFAULT_LIMITS)
    with pytest.raises(ProtocolError):
        check_runs([["s", ANN, 1, [5] * 3, [b"a"] * 3, ["k", None, None]]], FEW)
    check_runs([["s", ANN, 1, [5], [b"a"], ["k"]]], DEFAULT_LIMITS)
