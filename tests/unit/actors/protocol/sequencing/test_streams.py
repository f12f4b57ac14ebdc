"""The batches of streams in a real sequencer: order, retries, refusals, and the work that a row costs."""

import random
from collections import defaultdict

import msgpack
import pytest

from counted_work import lines_run
from streamed_log import StreamedLog, row, submit_of
from trilogue import wire
from trilogue.actors.protocol.errors import ProtocolError
from trilogue.actors.protocol.format.frames import HEADER_BYTES
from trilogue.actors.protocol.format.records import RUN, SKIP, pack_records
from trilogue.actors.protocol.format.refusals import Code
from trilogue.actors.protocol.ids import partition_of, stream_id_of
from trilogue.actors.protocol.limits import DEFAULT_LIMITS, tuned
from trilogue.actors.protocol.sequencing.sequencer import Sequencer
from trilogue.actors.protocol.sequencing.sequencer_events import LookupEffect
from trilogue.actors.protocol.sequencing.submissions import check_submit

pytestmark = pytest.mark.quick

HEADER = msgpack.packb({"type": "paid"})
A, B, C = row(b"a"), row(b"b", sender="bob"), row(b"c", session="t")
TINY = tuned(sessions_hot_max=2, loads_at_once_max=1, subscribe_sessions_max=1)


@pytest.fixture
def log():
    return StreamedLog()


# ---------------------------------------------------------------------- order


@pytest.mark.guarantee("G1", "G3", "G7")
def test_rows_get_the_next_seqs_of_their_sessions_and_are_acked_and_readable_only_after_their_commit(log):
    log.post(1, A, B, C).settle(commits=False)
    assert (log.heard, log.sequencer.head_of("s")) == ([], 0)
    assert log.settle().outcomes() == [([1, 2, 1], [])]
    assert log.sequencer.head_of("s") == 2
    assert [item[1:4] for item in log.log] == [
        [session, f"{sender}/{stream_id_of('first')}", n] for n, (session, sender, *_) in enumerate((A, B, C), 1)
    ]


@pytest.mark.guarantee("G4")
def test_a_batch_may_skip_numbers_but_waits_for_the_one_that_it_names(log):
    log.submit(1, A)
    assert log.submit(20, B, after=10) == Code.OUT_OF_ORDER
    assert log.heard[-1].last_n == 1
    assert log.submit(10, A, after=1) == ([2], [])
    assert log.submit(20, B, after=10) == ([3], [])


@pytest.mark.guarantee("G4", "G8")
@pytest.mark.parametrize("served", [0, 1], ids=["the stream", "the session"])
def test_a_failed_lookup_lets_no_later_batch_overtake(served):
    log = StreamedLog(knows_names=False).post(1, A).post(2, C, after=1)
    for _ in range(served):
        log.serve()
    log.serve(fails=True)
    assert log.submit(3, B, after=2) == Code.OUT_OF_ORDER
    assert (log.outcomes()[:2], log.log, log.sequencer.parked_bytes) == ([Code.UNAVAILABLE] * 2, [], 0)


def test_other_streams_continue_while_one_waits_for_a_cold_session():
    log = StreamedLog(knows_names=False)
    log.submit(1, C, secret="light")
    log.post(1, A).serve()
    [lookup] = log.effects
    log.effects.clear()
    assert log.submit(2, C, secret="light") == ([2], [])
    log.effects.append(lookup)
    assert log.settle().bodies() == [b"a"]


@pytest.mark.parametrize("is_committed_first", [False, True])
def test_a_response_is_late_if_some_rows_became_readable_while_others_waited_for_a_lookup(is_committed_first):
    log = StreamedLog(knows_names=False)
    log.submit(1, row(session="hot"))
    log.post(2, row(session="hot"), row(session="cold"), after=1)
    if is_committed_first:
        log.commit()
    assert [one.is_late for one in log.settle().heard] == [False, is_committed_first]


def test_the_cold_sessions_of_a_batch_are_looked_up_together():
    log = StreamedLog(knows_names=False)
    log.submit(1, *(row(session=f"s{k % 50}") for k in range(100)))
    assert [len(lookup.asked) for lookup in log.lookups] == [1, 50]


@pytest.mark.guarantee("G3")
@pytest.mark.parametrize(("resting_bytes", "lookups"), [(100_000, 1), (0, 2)])
def test_an_evicted_session_continues_without_a_lookup_while_it_rests(resting_bytes, lookups):
    log = StreamedLog(tuned(TINY, resting_bytes_max=resting_bytes))
    for n in range(1, 20):
        log.submit(n, row(session=f"s{n}"))
    assert log.submit(20, row(session="s1")) == ([2], [])
    assert (len(log.lookups), log.sequencer.hot_sessions) == (lookups, 2)


# ---------------------------------------------------------------------- retries


@pytest.mark.guarantee("G5")
@pytest.mark.parametrize("loss", ["none", "takeover", "eviction"])
def test_a_retry_gets_its_original_seqs_and_its_new_rows_are_stored(loss):
    log = StreamedLog(tuned(streams_hot_max=1 if loss == "eviction" else 10))
    log.submit(1, A, B)
    log.submit(1, row(b"between"), secret="other")
    if loss == "takeover":
        log.take_over()
    assert log.submit(1, A, B, A) == ([1, 2, 4], [(0, 0, 1), (1, 0, 1)])
    assert log.bodies() == [b"a", b"b", b"between", b"a"]


@pytest.mark.guarantee("G1", "G5")
def test_a_retry_waits_for_the_commit_of_its_original_and_an_identical_one_shares_its_response(log):
    log.post(1, A, number=7).post(1, A, number=7).post(1, A, number=8).settle(commits=False)
    assert log.heard == []
    assert log.settle().outcomes() == [([1], []), ([1], [(0, 0, 1)])]


@pytest.mark.guarantee("G4", "G5", "G8")
@pytest.mark.parametrize(("other", "code"), [(row(b"changed"), Code.CONFLICTING_RETRY), (C, Code.OUT_OF_ORDER)])
def test_a_number_of_another_message_is_refused_and_its_stream_takes_no_later_row(log, other, code):
    log.submit(1, A, A)
    assert log.submit(1, A, other, B) == ([1, 0, 0], [(0, 0, 1), (1, code, 0), (2, Code.OUT_OF_ORDER, 0)])
    assert log.submit(4, B, after=3) == ([0], [(0, Code.OUT_OF_ORDER, 0)])
    assert len(log.log) == 1


@pytest.mark.guarantee("G8")
def test_a_retry_is_postponed_if_no_store_responds(log):
    log.submit(1, A)
    log.post(1, A, B).serve(fails=True)
    assert (log.settle().outcomes()[-1], log.bodies()) == (Code.UNAVAILABLE, [b"a"])


@pytest.mark.guarantee("G3", "G8")
def test_a_given_up_row_is_skipped_for_good_unless_it_is_stored_already(log):
    assert log.submit(1, A, B, A, given_up=[1]) == ([1, 0, 2], [])
    assert [item[0] for item in log.log] == [RUN, SKIP, RUN]
    log.take_over()
    assert log.submit(2, B) == ([0], [])
    assert log.submit(1, row(b""), given_up=[0]) == ([1], [(0, 0, 1)])


def test_a_probe_finds_stored_rows_and_stores_nothing(log):
    log.submit(1, A)
    origin = f"/{stream_id_of('first')}"
    assert log.submit([1, 1], A, C, secret="", origin=origin) == ([1, 0], [(0, 0, 1), (1, Code.OUT_OF_ORDER, 0)])
    assert log.submit(2, A) == ([2], [])


FORMER = {"secret": "", "origin": "/" + "5f" * 16}


@pytest.mark.guarantee("G4", "G5")
def test_copies_of_an_earlier_outbox_file_store_each_message_once_even_at_the_same_time(log):
    log.post([1, 1], A, C, **FORMER).post([1, 1, 2, 1, 3], B, A, row(b"a2"), C, row(b"a3"), **FORMER).settle()
    assert log.outcomes() == [([1, 1], []), ([2, 1, 3, 1, 4], [(1, 0, 1), (3, 0, 1)])]
    log.take_over()
    assert log.submit([4, 2], row(b"a4"), row(b"c2", session="t"), **FORMER) == ([5, 2], [])
    assert log.bodies() == [b"a", b"b", b"a2", b"a3", b"a4"]


@pytest.mark.guarantee("G5", "G8")
def test_a_former_number_is_skipped_or_repeats_a_key_like_any_other(log):
    log.submit(1, C, **FORMER)
    rows = row(b"forbidden", session="u"), row(b""), row(b"a", "k"), C, row(b"a", "k"), row(b"b", "k"), row(b"last")
    options = {"given_up": [1], "refusals": {0: (Code.FORBIDDEN, "no")}, **FORMER}
    for _ in "first", "retry":
        seqs, notes = log.submit([1, 1, 2, 1, 3, 4, 5], *rows, **options)
        assert seqs == [0, 0, 1, 1, 1, 0, 2]
        assert [note[:2] for note in notes if note[1]] == [(0, Code.FORBIDDEN), (5, Code.CONFLICTING_KEY)]
    assert log.bodies() == [b"a", b"last"]


@pytest.mark.guarantee("G4")
@pytest.mark.parametrize(("n", "code"), [(3, Code.OUT_OF_ORDER), (1, Code.CONFLICTING_RETRY)], ids=["gap", "conflict"])
def test_no_row_overtakes_one_of_its_session_that_cannot_keep_its_former_number(log, n, code):
    log.submit(1, A, **FORMER)
    assert log.submit([n, 1, 1], row(b"other"), B, C, **FORMER) == ([0, 0, 1], [(0, code, 0), (1, Code.OUT_OF_ORDER, 0)])


def test_a_former_number_that_a_batch_has_twice_is_stored_once(log):
    assert log.submit([1, 1], A, A, **FORMER) == ([1, 0], [(1, Code.OUT_OF_ORDER, 0)])


# ---------------------------------------------------------------------- refusals


@pytest.mark.guarantee("G8")
def test_an_oversized_row_is_refused_alone_and_again_on_a_retry():
    log = StreamedLog(tuned(body_bytes_max=8))
    rows = row(b"12345678"), row(b"123456789", "k"), B
    assert log.submit(1, *rows) == ([1, 0, 2], [(1, Code.MESSAGE_TOO_LARGE, 0)])
    assert log.submit(1, *rows)[1][1] == (1, Code.MESSAGE_TOO_LARGE, 0)
    assert log.submit(4, row(b"small", "k")) == ([3], []), "its key is still free"


@pytest.mark.parametrize(
    ("bad", "code"),
    [
        (row(session=""), Code.INVALID_SESSION),
        (row(session="é" * 128), Code.INVALID_SESSION),
        (row(sender=""), Code.INVALID_SENDER),
        (row(sender="a\n"), Code.INVALID_SENDER),
        (row(session="private"), Code.FORBIDDEN),
    ],
)
def test_a_row_with_an_invalid_or_forbidden_name_leaves_no_record(log, bad, code):
    refusals = {1: (code, "no")} if code == Code.FORBIDDEN else {}
    assert log.submit(1, A, bad, B, C, refusals=refusals, given_up=[3]) == ([1, 0, 2, 0], [(1, code, 0)])
    assert [item[3] for item in log.log] == [1, 3, 4]
    assert log.submit(5, bad, refusals=refusals and {0: refusals[1]}) == ([0], [(0, code, 0)])


def test_a_batch_with_a_session_of_another_partition_is_refused_whole():
    sequencer = Sequencer(1 - partition_of("s", 2), 2, DEFAULT_LIMITS)
    [refusal] = sequencer.submit("client", submit_of(1, [A]), 5)
    assert (refusal.code, refusal.text) == (Code.NOT_HERE, f"session 's' belongs to partition {partition_of('s', 2)}")


@pytest.mark.parametrize(
    "columns",
    [
        {"ns": 0}, {"ns": [2, 1]}, {"ns": [1, 1]}, {"ns": 1 << 62}, {"ns": [1]}, {"sessions": ["s"]}, {"bodies": []},
        {"keys": ["k"]}, {"keys": ["", "k"]}, {"keys": [None, "k" * 256]}, {"headers": [b""]},
        {"sessions": "s" * 256}, {"senders": "a" * 256},
    ],
    ids=lambda columns: str(columns)[:40],
)  # fmt: skip
def test_a_malformed_batch_is_a_protocol_error(columns):
    fields = {"sessions": "s", "senders": "ann", "origins": "", "ns": 1, "seqs": 0, "stored_at_us": 0, "sent_at_us": 5}
    fields["bodies"] = [b"a", b"b"]
    check_submit(wire.Submit(1, wire.Batch(**fields), "secret"))
    with pytest.raises(ProtocolError):
        check_submit(wire.Submit(1, wire.Batch(**fields | columns), "secret"))


def test_a_long_secret_is_a_protocol_error():
    """The ids of thousands of secrets are cached."""
    check_submit(submit_of(1, [A], secret="s" * 128))
    with pytest.raises(ProtocolError, match="secret"):
        check_submit(submit_of(1, [A], secret="s" * 129))


@pytest.mark.parametrize("origin", ["", "a/" + "0" * 32, "0" * 33, ["/" + "0" * 32, "/" + "0" * 1000]])
def test_a_probe_cannot_put_a_part_of_another_sender_into_its_origin(origin):
    with pytest.raises(ProtocolError, match="origin"):
        check_submit(submit_of(1, [A, B], secret="", origin=origin))


@pytest.mark.parametrize(
    "packed",
    [
        b"\xc1", b"\xc0", b"\x80", HEADER + b"x", HEADER + HEADER, HEADER[:-1], b"\xde\0\1" + HEADER[1:],
        b"\x82" + 2 * HEADER[1:], b"\x81\xa1a\xa1\xff",
        *map(msgpack.packb, [["a"], {"a": 1}, {"a": b"b"}, {b"a": "b"}, {"": "b"}, {"é" * 128: ""}, {"a": "b" * 8192}]),
        msgpack.packb({f"{k}": "" for k in range(65)}),
    ],
    ids=lambda packed: repr(packed[:12]),
)  # fmt: skip
def test_invalid_headers_are_found_among_valid_ones(packed):
    valid = [row(headers=HEADER), row(headers=msgpack.packb({"a": "b" * 8191}))]
    check_submit(submit_of(1, valid))
    for others in (valid[:1], valid):
        with pytest.raises(ProtocolError, match="headers"):
            check_submit(submit_of(1, [*others, row(headers=packed)]))


@pytest.mark.parametrize(("size", "rows"), [(0, 8000), (1 << 20, 7)])
def test_the_largest_batches_stay_within_the_frame_limit(log, size, rows):
    log.post(1, *(row(bytes(size), session=f"{k:0255}", sender="ß" * 127) for k in range(rows))).settle(commits=False)
    sizes = []
    while log.sequencer.queue:
        sizes.append(HEADER_BYTES + 8 + len(pack_records(log.sequencer.cut_frame(len(sizes) + 1))))
    assert len(sizes) > 1
    assert max(sizes) <= DEFAULT_LIMITS.frame_bytes_max


# ---------------------------------------------------------------------- against a model


@pytest.mark.guarantee("G3", "G4", "G5")
@pytest.mark.parametrize("seed", range(12))
def test_each_message_is_stored_once_and_in_order_through_evictions_failures_and_takeovers(seed):
    """The filter of evicted keys is so small that it fills up."""
    rng = random.Random(seed)
    limits = tuned(
        TINY, keys_hot_max=8, session_keys_hot_max=rng.choice((2, 8)), sessions_hot_max=rng.choice((1, 6)), streams_hot_max=1,
        states_names_max=rng.choice((2, 12)), resting_bytes_max=rng.choice((0, 600, 100_000)),
    )  # fmt: skip
    log, numbers = StreamedLog(limits, tells_all=seed % 2), defaultdict(int)
    expected, first_seqs = defaultdict(list), {}
    for turn in range(40):
        secret, batches, outcomes = rng.choice("xy"), [], []
        for _ in range(rng.randint(1, 3)):
            keys = [rng.choice((None, f"k{rng.randrange(60)}", f"k{rng.randrange(60)}")) for _ in range(rng.randint(1, 9))]
            rows = [row(rng.choice((b"a", b"b")), key, HEADER, f"s{turn // 10 + rng.randrange(3)}") for key in keys]
            batches.append((numbers[secret] + 5, rows, numbers[secret]))
            numbers[secret] += 4 + len(rows)
            outcomes.append([])
            for session, _, body, key, _ in rows:
                if (seq := first_seqs.get((session, key))) is None:
                    expected[session].append(body)
                    seq = len(expected[session])
                    first_seqs |= {(session, key): seq} if key else {}
                outcomes[-1].append(seq if expected[session][seq - 1] == body else 0)
        for is_last in (False, True):
            log.heard.clear()
            for n, rows, after in batches:
                log.post(n, *rows, secret=secret, after=after)
            for _ in range(0 if is_last else rng.randrange(12)):
                if log.effects and rng.random() < 0.7:
                    log.serve(fails=rng.random() < 0.1)
                elif log.sequencer.queue:
                    log.commit()
            if not is_last and rng.random() < 0.2:
                log.take_over()
            log.settle().sequencer.count()
        assert [seqs for seqs, _ in log.outcomes()] == outcomes
        for seqs, notes in log.outcomes():
            assert [at for at, code, _ in notes if code] == [at for at, seq in enumerate(seqs) if not seq]
    assert {session: log.bodies(session) for session in expected} == expected
    assert log.sequencer.parked_bytes == 0


# ---------------------------------------------------------------------- work


@pytest.mark.parametrize(("extras", "lines_max"), [({}, 7), ({"headers": HEADER}, 7), ({"key": "k"}, 15)], ids=str)
def test_a_row_of_a_cached_session_costs_a_few_lines_whatever_its_sender(log, extras, lines_max):
    rows = [row(session=f"s{k}", sender=f"member {k}", **extras) for k in range(1000)]
    log.submit(1, *(row(session=one[0]) for one in rows))
    message = submit_of(1001, rows, number=2)
    assert lines_run(log.sequencer.submit, "client", message, 5) <= lines_max * len(rows)
    assert len(log.sequencer.queue) == 1


def test_the_keys_of_one_batch_leave_room_for_the_lookups_of_other_sessions():
    log = StreamedLog(tuned(session_keys_hot_max=16, states_names_max=32), knows_names=False)
    log.submit(1, C, secret="light")
    log.post(1, *(row(key=f"k{k}") for k in range(200))).serve()
    log.post(2, row(session="light"), secret="light")
    assert [query.session for one in log.effects if type(one) is LookupEffect for query in one.asked] == ["s", "light"]
