"""The sequencer under many short runs with headers, keys and predecessors: its results, and the work that they cost."""

import random
from collections import Counter, defaultdict, deque

import msgpack
import pytest

from counted_work import lines_run
from trilogue.actors.protocol.errors import ProtocolError
from trilogue.actors.protocol.format.idempotency_keys import KnownKey, digest_of
from trilogue.actors.protocol.format.records import KEYED, RUN
from trilogue.actors.protocol.format.refusals import Code
from trilogue.actors.protocol.limits import DEFAULT_LIMITS, tuned
from trilogue.actors.protocol.sequencing.sequencer import Sequencer
from trilogue.actors.protocol.sequencing.sequencer_events import (
    AckedEffect,
    LookupEffect,
    LookupResultEvent,
    RefusedEffect,
    StoredSessionState,
    check_runs,
)
from trilogue.actors.protocol.sequencing.session_cache import SessionStates
from trilogue.wire import REPEATED_KEY

pytestmark = pytest.mark.quick

ANN, BOB = "ann/" + "0" * 32, "bob/" + "1" * 32
HEADER = msgpack.packb({"type": "paid"})
FEW_KEYS = tuned(keyed_run_messages_max=4, session_keys_hot_max=16, keys_hot_max=64)


class Partition:
    """A sequencer, and a store that reports only the requested keys. `heard` has all acks and refusals."""

    def __init__(self, limits=DEFAULT_LIMITS, *, knows_names=True):
        self.limits, self.frames, self.log, self.heard = limits, 0, [], []
        self.last_seq, self.last_n, self.keys = Counter(), defaultdict(dict), {}
        self.effects, self.lookups = deque(), []
        self.sequencer = Sequencer(0, 1, limits)
        if knows_names:
            self.sequencer.uncached_names.page_read([], None)

    def take_over(self):
        self.sequencer = Sequencer(0, 1, self.limits, self.frames)

    def submit(self, *runs):
        check_runs([*runs], self.limits)
        self.effects += self.sequencer.submit("client", [*runs], 7)
        return self

    def settle(self):
        while self.effects or self.sequencer.waiting:
            effect = self.effects.popleft() if self.effects else None
            if isinstance(effect, LookupEffect):
                self.lookups.append(effect)
                self.effects += self.sequencer.handle(LookupResultEvent(effect.asked, [*map(self.told, effect.asked)], 7))
            elif isinstance(effect, AckedEffect | RefusedEffect):
                self.heard += effect[1]
            if self.sequencer.waiting:
                self.frames += 1
                self.store(self.sequencer.cut_frame(self.frames))
                self.effects += self.sequencer.committed(self.frames)
        return self

    def store(self, records):
        self.log += records
        for kind, session, sender, n, *more in records:
            count = len(more[3]) if kind in (RUN, KEYED) else 0
            self.last_n[session][sender] = n + max(0, count - 1)
            self.last_seq[session] += count
            for k, key in enumerate(more[4] if kind == KEYED else ()):
                headers = more[5][k] if more[5:] else b""
                self.keys[session, key] = KnownKey(more[0] + k, more[1], digest_of(more[3][k]), 0, headers)

    def told(self, query):
        keys = {key: self.keys[query.session, key] for key in query.keys if (query.session, key) in self.keys}
        return StoredSessionState(self.last_seq[query.session], dict(self.last_n[query.session]), True, keys)

    @property
    def keys_asked(self):
        return sum(len(query.keys) for lookup in self.lookups for query in lookup.asked)


def one(n, body=b"x", key=None, headers=None, after=None, session="s", sender=ANN):
    return [session, sender, n, [5], [body], key and [key], headers and [headers], *([after] if after else ())]


# ---------------------------------------------------------------------- mixed runs


def mixed(*messages, after=None, headers=None, keys=None):
    """Return a mixed run. Each message is a sender id and a number."""
    sender_ids, ns = map(list, zip(*messages, strict=True))
    return ["s", [sender_ids, ns, [5] * len(ns), [b"x"] * len(ns), *([] if keys is None else [keys])], headers, after]


@pytest.mark.guarantee("G4", "G5")
@pytest.mark.parametrize("seed", range(20))
@pytest.mark.parametrize("has_keys", [False, True])
def test_a_mixed_run_stores_what_its_messages_would_as_single_runs(seed, has_keys):
    rng, senders = random.Random(seed), [ANN, BOB, "cy/" + "2" * 32]
    together, apart = Partition(FEW_KEYS, knows_names=seed % 2), Partition(FEW_KEYS, knows_names=seed % 2)
    if has_keys:  # The test's store never reports that it has sent all keys, so only a new session lets them bypass the cache.
        together.sequencer.uncached_names.page_read([], None)
    for _ in range(30):
        numbers, messages = Counter(apart.last_n["s"]), []
        for sender in rng.choices([*senders * 20, "no sender id"], k=rng.randint(1, 6)):
            numbers[sender] += rng.choice([1] * 30 + [0, 2])
            messages.append([sender, max(1, numbers[sender])])
        headers = [rng.choice([b"", HEADER]) for _ in messages]
        after = rng.choice([None, None, [ANN, apart.last_n["s"].get(ANN, 0)], [ANN, 1000]])
        keys = [f"k{rng.randrange(300)}" if has_keys else None for _ in messages]
        together.submit(mixed(*messages, after=after, headers=headers, keys=keys if has_keys else None)).settle()
        for (sender, n), packed, key, before in zip(messages, headers, keys, [after, *messages], strict=False):
            apart.submit(one(n, key=key, headers=packed or None, after=before, sender=sender))
        apart.settle()
        assert msgpack.packb(together.log) == msgpack.packb(apart.log)
    assert len(together.heard) < len(apart.heard)


def test_a_mixed_run_stays_in_one_frame_of_bounded_size_and_gets_one_ack():
    run = mixed(*[(sender, n) for n in range(1, 51) for sender in (ANN, BOB)])
    sequencer = Partition(tuned(frame_bytes_target=1024)).submit(run).sequencer
    size_bytes = sequencer.waiting_bytes
    records = sequencer.cut_frame(1)
    assert (len(records), sequencer.waiting) == (100, 0)
    assert len(msgpack.packb(records)) <= size_bytes
    [acked] = [effect for effect in sequencer.committed(1) if isinstance(effect, AckedEffect)]
    assert acked == ("client", [("s", (ANN, BOB), (1, 50), 100, 1, False)])
    assert sequencer.head_of("s") == 100


@pytest.mark.parametrize(
    "run",
    [
        mixed((ANN, 0)),
        mixed((ANN, True)),
        mixed((b"ann", 1)),
        mixed((ANN, 1), headers=[]),
        mixed((ANN, 1), headers=[b"\x01"]),
        mixed((ANN, 1), after=[ANN]),
        mixed((ANN, 1), keys=[]),
        mixed((ANN, 1), keys=[None]),
        mixed((ANN, 1), keys=[""]),
        mixed((ANN, 1), keys=["k" * 256]),
        mixed((ANN, 1), keys="k"),
        ["s", [[], [], [], []], None, None],
        ["s", [[ANN, BOB], [1, 1], [5], [b"x", b"y"]], None, None],
        ["s", [[ANN], [1], [5], ["text"]], None, None],
    ],
)
def test_a_malformed_mixed_run_is_a_protocol_error(run):
    with pytest.raises(ProtocolError):
        check_runs([run], DEFAULT_LIMITS)


# ---------------------------------------------------------------------- predecessors


@pytest.mark.guarantee("G4")
@pytest.mark.parametrize("knows_names", [True, False])
@pytest.mark.parametrize("key", [None, "k"])
def test_a_run_is_numbered_only_after_its_predecessor(knows_names, key):
    partition = Partition(knows_names=knows_names)
    answer = one(1, b"answer", key, after=[ANN, 1], sender=BOB)
    [refusal] = partition.submit(answer).settle().heard
    assert (refusal.code, refusal.expected_n, partition.log) == (Code.OUT_OF_ORDER, 1, [])
    partition.submit(one(1, b"question"), answer).settle()
    assert [record[7] for record in partition.log] == [[b"question"], [b"answer"]]


@pytest.mark.guarantee("G4")
def test_a_failed_lookup_does_not_let_a_later_run_of_another_sender_overtake():
    partition = Partition(knows_names=False).submit(one(1))
    partition.effects += partition.sequencer.handle(LookupResultEvent(partition.effects.pop().asked, None, 7))
    partition.submit(one(1, after=[ANN, 1], sender=BOB)).settle()
    assert [refusal.code for refusal in partition.heard] == [Code.UNAVAILABLE, Code.OUT_OF_ORDER]


def test_a_predecessor_with_a_conflicting_key_holds_no_later_run_back():
    partition = Partition().submit(one(1, b"a", "k"), one(2, b"b", "k"), one(1, after=[ANN, 2], sender=BOB)).settle()
    assert partition.heard[-1] == ("s", BOB, 1, 1, 2, False)


@pytest.mark.parametrize("after", [None, [], [ANN], [1, 1], [ANN, "1"], [ANN, 1, 1], "ab"])
def test_a_malformed_predecessor_is_a_protocol_error(after):
    with pytest.raises(ProtocolError, match="unknown shape"):
        check_runs([[*one(1), after]], DEFAULT_LIMITS)


# ---------------------------------------------------------------------- headers


@pytest.mark.parametrize(
    "packed",
    [
        "text", b"\xc1", b"\xc0", b"\x80", HEADER + b"x", b"\xde\0\1" + HEADER[1:], b"\x82" + 2 * HEADER[1:],
        b"\x81\xa1a\xa1\xff",
        *map(msgpack.packb, [["a"], {"a": 1}, {"a": b"b"}, {b"a": "b"}, {"": "b"}, {"é" * 128: ""}, {"a": "b" * 8192}]),
        msgpack.packb({f"{k}": "" for k in range(65)}),
    ],
    ids=lambda packed: repr(packed[:12]),
)  # fmt: skip
def test_invalid_headers_are_found_among_valid_ones(packed):
    valid = [one(1, headers=HEADER), one(2, headers=msgpack.packb({"a": "b" * 8191}))]
    check_runs(valid, DEFAULT_LIMITS)
    for others in (valid[:1], valid):
        with pytest.raises(ProtocolError, match="headers"):
            check_runs([*others, one(3, headers=packed)], DEFAULT_LIMITS)


@pytest.mark.parametrize("padding", [0, 1000])
def test_a_cached_key_compares_short_and_long_headers_in_any_order(padding):
    first, reordered, other = (
        msgpack.packb(dict(pairs))
        for pairs in ([("a", "x" * padding), ("b", "1")], [("b", "1"), ("a", "x" * padding)], [("a", "x" * padding)])
    )
    runs = [one(n, key="k", headers=packed) for n, packed in enumerate([first, first, reordered, None, other], 1)]
    refusal, *acks = Partition().submit(*runs).settle().heard
    assert (refusal.first_n, refusal.code) == (5, Code.CONFLICTING_KEY)
    assert [ack[4:] for ack in acks] == [(1, False), *3 * [(1, REPEATED_KEY)], (0, False)]


# ---------------------------------------------------------------------- results


@pytest.mark.guarantee("G3", "G5")
@pytest.mark.parametrize("seed", range(6))
def test_each_key_is_stored_once_through_evictions_and_with_or_without_the_short_path(seed, monkeypatch):
    def play():
        rng, numbers, stored, expected = random.Random(seed), Counter(), defaultdict(list), defaultdict(list)
        # The filter of evicted keys is so small that it fills up.
        limits = tuned(FEW_KEYS, keys_hot_max=8, session_keys_hot_max=8, sessions_hot_max=6, states_names_max=12,
                       loads_at_once_max=1, subscribe_sessions_max=1)  # fmt: skip
        partition, used = Partition(limits), set()
        for turn in range(150):
            for _ in range(rng.randint(1, 12)):
                session, sender, count = f"s{turn // 20 + rng.randrange(3)}", rng.choice((ANN, BOB)), rng.randint(1, 4)
                keys = [rng.choice((None, f"k{rng.randrange(300)}", f"k{rng.randrange(300)}")) for _ in range(count)]
                bodies = [rng.choice((b"a", b"b")) for _ in keys]
                partition.submit([session, sender, numbers[session, sender] + 1, [5] * count, bodies, keys, [HEADER] * count])
                numbers[session, sender] += count
                for key, body in zip(keys, bodies, strict=True):
                    if key is None or (session, key) not in used:
                        used.add((session, key))
                        expected[session].append(body)
            partition.settle().sequencer.count()
        for record in partition.log:
            stored[record[1]] += record[7] if record[0] in (RUN, KEYED) else ()
        assert stored == expected
        assert partition.sequencer.parked_bytes == 0
        return partition.log, partition.heard

    log_with_bypass, _ = play()
    monkeypatch.setattr(SessionStates, "may_bypass", lambda *_: False)
    with_short_path = log, _ = play()
    # Other keys need lookups, so the sessions take other turns.
    assert sorted(log_with_bypass, key=lambda record: record[1]) == sorted(log, key=lambda record: record[1])
    monkeypatch.setattr(SessionStates, "are_unused", lambda *_: False)
    assert play() == with_short_path


def keyed(n, keys, sender=ANN):
    return ["s", sender, n, [5] * len(keys), [key.encode() for key in keys], keys]


@pytest.mark.guarantee("G5")
@pytest.mark.parametrize("is_committed", [False, True])
def test_a_key_that_came_in_bulk_is_recognized_before_and_after_its_commit(is_committed):
    keys = [f"k{k}" for k in range(100)]
    partition = Partition().submit(keyed(1, keys))
    assert partition.sequencer.count().keys == 0
    if is_committed:
        partition.settle()
    partition.submit(keyed(1, [*(f"new{k}" for k in range(99)), "k7"], BOB))
    [lookup] = [effect for effect in partition.effects if isinstance(effect, LookupEffect)]
    assert (lookup.upto, lookup.asked[0].keys) == ((1, ["k7"]) if is_committed else (0, []))
    assert partition.settle().heard[-1] == ("s", BOB, 100, 1, 8, REPEATED_KEY)
    assert partition.last_seq["s"] == 199


@pytest.mark.guarantee("G5")
def test_a_key_that_occurs_twice_in_one_bulk_is_stored_once():
    partition = Partition().submit(keyed(1, [f"k{k % 99}" for k in range(100)])).settle()
    assert partition.heard == [("s", ANN, 1, 99, 1, False), ("s", ANN, 100, 1, 1, REPEATED_KEY)]


# ---------------------------------------------------------------------- work


def test_a_header_adds_little_work_and_a_key_at_most_doubles_it():
    def work(**options):
        runs = [one(k // 100 + 1, session=f"s{k % 100}", **options) for k in range(500)]
        for k, run in enumerate(runs):
            run[5] = run[5] and [f"key {k}"]
        partition = Partition()
        return lines_run(partition.submit, *runs)

    plain = work()
    assert work(headers=HEADER) <= 1.2 * plain
    assert work(headers=HEADER, key="k") <= 2 * plain


@pytest.mark.parametrize("sessions", [1, 50])
def test_new_keys_need_no_lookup_although_they_exceed_the_cache(sessions):
    partition = Partition(FEW_KEYS)
    for k in range(1000):
        partition.submit(one(k // sessions + 1, key=f"k{k}", session=f"s{k % sessions}")).settle()
        assert partition.sequencer.count().keys <= FEW_KEYS.keys_hot_max
    assert partition.keys_asked <= 5
    partition.submit(one(1, key="k0", session="s0", sender=BOB)).settle()
    assert partition.heard[-1] == ("s0", BOB, 1, 1, 1, REPEATED_KEY)


@pytest.mark.parametrize("body", [b"x", b"corrected"], ids=["repeats", "conflicts"])
def test_the_work_for_a_parked_keyed_run_does_not_grow_with_the_backlog(body):
    def work(count):
        partition = Partition(tuned(FEW_KEYS, states_names_max=32))
        partition.submit(*(one(k, key=f"k{k}") for k in range(1, count + 1))).settle().take_over()
        partition.heard.clear()
        lines = lines_run(lambda: partition.submit(*(one(k, body, f"k{k}", sender=BOB) for k in range(1, count + 1))).settle())
        assert partition.keys_asked == count
        assert [answer[2] for answer in partition.heard if type(answer) is tuple] == [*range(1, count + 1)], "none is repeated"
        return lines / count

    assert work(1000) <= 1.1 * work(100)


def test_a_backlog_of_keys_leaves_room_for_the_lookups_of_other_sessions():
    partition = Partition(tuned(FEW_KEYS, states_names_max=32), knows_names=False)
    partition.submit(*(one(k, key=f"k{k}") for k in range(1, 200))).submit(one(1, session="light"))
    assert [query.session for lookup in partition.effects for query in lookup.asked] == ["s", "light"]
