"""Idempotency keys in a partition: duplicates, aliased numbers, the lifetime of keys, and their cache."""

from typing import Any

import msgpack
import pytest

from streamed_log import StreamedLog, row
from trilogue.actors.protocol.errors import ProtocolError
from trilogue.actors.protocol.format.records import ALIAS, KEYED, RUN, Alias, Run, keys_of, unpack_record
from trilogue.actors.protocol.format.refusals import Code
from trilogue.actors.protocol.limits import DEFAULT_LIMITS, tuned
from trilogue.wire import REPEATED_KEY

pytestmark = pytest.mark.quick

ANN = "ann/" + "0" * 32
HONOURED_US = 1000 * DEFAULT_LIMITS.key_honoured_ms
FEW = tuned(session_keys_hot_max=4, keys_hot_max=4, sessions_hot_max=2, loads_at_once_max=1, subscribe_sessions_max=1)
PAY = row(b"pay", "k")


def repeat_of(seq):
    return [seq], [(0, 0, REPEATED_KEY)]


@pytest.fixture(params=[True, False], ids=["told all keys", "told those asked for"])
def log(request):
    return StreamedLog(tells_all=request.param, knows_names=False)


# ---------------------------------------------------------------------- duplicates


@pytest.mark.guarantee("G4", "G5")
def test_message_with_a_repeated_key_is_logged_as_a_duplicate(log):
    assert log.submit(1, PAY) == ([1], [])
    assert log.submit(2, PAY, row(b"next")) == ([1, 2], [(0, 0, REPEATED_KEY)])
    assert log.submit(1, row(b"pay", "k", sender="bob"), secret="other") == repeat_of(1), "the sender does not matter"
    assert [item[0] for item in log.log] == [KEYED, ALIAS, RUN, ALIAS]
    assert log.log[1][3:5] == [2, 1]


def test_idempotency_key_is_scoped_to_its_session(log):
    assert log.submit(1, PAY, row(b"pay", "k", session="t")) == ([1, 1], [])


@pytest.mark.guarantee("G5")
@pytest.mark.parametrize("keys", [2, 99])
def test_key_that_occurs_twice_in_one_batch_is_stored_once(keys):
    rows = [row(key=f"k{k % keys}") for k in range(keys + 1)]
    assert StreamedLog().submit(1, *rows, row()) == ([*range(1, keys + 1), 1, keys + 1], [(keys, 0, REPEATED_KEY)])


def test_duplicate_of_an_uncommitted_keyed_message_commits_after_the_original(log):
    log.post(1, PAY).post(1, PAY, secret="other").settle(commits=False)
    assert log.heard == []
    assert log.settle().outcomes() == [([1], []), repeat_of(1)]


@pytest.mark.guarantee("G5", "G8")
def test_message_that_reuses_a_key_with_another_body_is_refused_alone_and_again_on_a_retry(log):
    log.submit(1, PAY)
    rows = row(b"a", "j"), row(b"other", "k"), row(b"b")
    assert log.submit(2, *rows) == ([2, 0, 3], [(1, Code.CONFLICTING_KEY, 1)])
    assert "was used in session 's' for another message" in log.heard[-1].notes[0].text
    log.take_over()
    assert log.submit(2, *rows) == ([2, 0, 3], [(0, 0, 1), (1, Code.CONFLICTING_KEY, 1), (2, 0, 1)])


@pytest.mark.guarantee("G5")
def test_retry_of_a_deduplicated_message_gets_the_same_seq_unless_its_body_differs(log):
    log.submit(1, PAY, PAY)
    log.take_over()
    assert log.submit(2, PAY) == repeat_of(1)
    assert log.submit(2, row(b"other")) == ([0], [(0, Code.CONFLICTING_RETRY, 0)])
    assert len(log.log) == 2


@pytest.mark.parametrize("padding", [0, 1000])
def test_a_cached_key_compares_short_and_long_headers_in_any_order(padding):
    long = "a", "x" * padding
    first, reordered, other = (msgpack.packb(dict(pairs)) for pairs in ([long, ("b", "1")], [("b", "1"), long], [long]))
    seqs, notes = StreamedLog().submit(1, *(row(key="k", headers=one) for one in (first, first, reordered, b"", other)))
    assert (seqs, notes[-1]) == ([1, 1, 1, 1, 0], (4, Code.CONFLICTING_KEY, 1))


# ---------------------------------------------------------------------- time


@pytest.mark.guarantee("G5")
def test_key_expires_exactly_at_the_end_of_its_lifetime_even_after_a_takeover(log):
    log.submit(1, PAY)
    log.now_us += HONOURED_US - 1
    log.take_over()
    assert log.submit(2, PAY) == repeat_of(1)
    log.now_us += 1
    log.take_over()
    assert log.submit(3, PAY) == ([2], []), "a duplicate does not extend it"
    assert log.submit(4, PAY) == repeat_of(2), "the newest message counts"
    assert log.submit(5, row(b"other", "k")) == ([0], [(0, Code.CONFLICTING_KEY, 2)])


def test_backward_clock_jump_does_not_extend_the_lifetime_of_a_key(log):
    log.submit(1, PAY)
    log.now_us += HONOURED_US
    log.submit(2, row(b"later"))
    log.now_us -= HONOURED_US
    log.take_over()
    assert log.submit(3, PAY) == ([3], []), "log time does not go back"


# ---------------------------------------------------------------------- memory


def test_writer_looks_up_each_key_only_if_the_session_has_too_many_keys_to_load_at_once(log):
    for n in range(1, 4):
        log.submit(n, row(key=f"k{n}"))
    assert log.keys_asked == (["k1"] if log.tells_all else ["k1", "k2", "k3"])


@pytest.mark.parametrize("tells_all", [True, False])
@pytest.mark.guarantee("G5")
def test_key_cache_is_bounded_and_evicted_keys_are_looked_up_again(tells_all):
    log = StreamedLog(FEW, tells_all=tells_all)
    log.submit(1, *(row(key="k1", session=session) for session in "tus"))
    for n in range(2, 30):
        assert log.submit(10 + n, row(key=f"k{n}")) == ([n], [])
        assert log.sequencer.count().keys <= FEW.keys_hot_max
    for n in range(1, 30):
        assert log.submit(n, row(key=f"k{n}"), secret="other") == repeat_of(n)
    assert log.sequencer.count().keys <= FEW.keys_hot_max


@pytest.mark.parametrize("sessions", [1, 50])
def test_new_keys_need_no_lookup_although_they_exceed_the_cache(sessions):
    log = StreamedLog(tuned(session_keys_hot_max=16, keys_hot_max=64))
    for k in range(500):
        log.submit(k + 1, row(key=f"k{k}", session=f"s{k % sessions}"))
        assert log.sequencer.count().keys <= 64
    assert len(log.keys_asked) <= 2
    assert log.submit(501, row(key="k0", session="s0")) == repeat_of(1)


@pytest.mark.guarantee("G5")
@pytest.mark.parametrize("is_committed", [False, True])
def test_a_key_that_came_in_bulk_is_recognized_before_and_after_its_commit(is_committed):
    log = StreamedLog().post(1, *(row(key=f"k{k}") for k in range(100))).settle(commits=is_committed)
    assert log.sequencer.count().keys == 0
    seqs, notes = log.submit(101, *(row(key=f"new{k}") for k in range(99)), row(key="k7"))
    assert (seqs, notes) == ([*range(101, 200), 8], [(99, 0, REPEATED_KEY)])
    assert log.keys_asked == (["k7"] if is_committed else [])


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
