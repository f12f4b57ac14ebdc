"""The checker and the closed loops of `bench chat` and `bench peers`, without processes."""

import asyncio
import itertools
import time
from collections import Counter

import numpy as np
import pytest

from trilogue.bench.load.callers import HISTORY, ReadBatch, ReadingShare, Receipts, Share
from trilogue.bench.load.checker import Anomalies
from trilogue.bench.load.driver import CallerJob, Shape
from trilogue.bench.load.workload import TRAFFIC, Noise
from trilogue.bench.scenarios.peers import COLD_READS


def new_receipts():
    return Receipts(Noise(256, 1))


def findings(receipts, stored, counts_from_one=True):
    checker = receipts.checker(counts_from_one=counts_from_one, rows_max=3)
    for row in stored:
        checker.take(*row)
    verdict = Anomalies.total((receipts.verdict, checker.end()))
    return verdict.lost, verdict.duplicated, verdict.reordered


def acked(receipts, sessions, positions):
    rows = []
    for session, position in zip(sessions, positions, strict=True):
        number, body = receipts.issue(session)
        receipts.positions[number] = position
        rows.append((session, position, body))
    return rows


@pytest.mark.parametrize(
    ("damage", "expected"),
    [
        pytest.param(lambda a1, a2, a3, b1: [a1, b1, a2, a3], (0, 0, 0), id="intact"),
        pytest.param(lambda a1, a2, a3, b1: [], (4, 0, 0), id="nothing stored"),
        pytest.param(lambda a1, a2, a3, b1: [a1, a2, b1], (1, 0, 0), id="last one lost"),
        pytest.param(lambda a1, a2, a3, b1: [a1, a3, b1], (1, 0, 0), id="hole"),
        pytest.param(lambda a1, a2, a3, b1: [a1, a2, a3, ("a", 4, a3[2]), b1], (0, 1, 0), id="stored twice"),
        pytest.param(lambda a1, a2, a3, b1: [a1, a2, a3, ("b", 1, b1[2][:-1])], (1, 0, 0), id="body cut"),
        pytest.param(lambda a1, a2, a3, b1: [a1, a2, b1, ("b", 2, a3[2])], (1, 1, 0), id="wrong session"),
        pytest.param(lambda a1, a2, a3, b1: [a1, ("a", 2, a3[2]), ("a", 3, a2[2]), b1], (2, 0, 0), id="swapped"),
        pytest.param(lambda a1, a2, a3, b1: [a1, a3, a2, b1], (0, 0, 1), id="read out of order"),
        pytest.param(lambda a1, a2, a3, b1: [a1, a2, a3, b1, ("b", 2, b"\xff" * 256)], (0, 1, 0), id="never sent"),
    ],
)
def test_checker_counts_lost_duplicated_and_reordered_messages(damage, expected):
    receipts = new_receipts()
    assert findings(receipts, damage(*acked(receipts, "aaab", [1, 2, 3, 1]))) == expected


@pytest.mark.parametrize(("counts_from_one", "expected"), [(True, (0, 0, 2)), (False, (0, 0, 0))])
def test_gaps_between_positions_are_anomalies_only_if_the_measured_log_promises_consecutive_ones(counts_from_one, expected):
    receipts = new_receipts()
    assert findings(receipts, acked(receipts, "aa", [5, 9]), counts_from_one) == expected


def test_acks_against_the_order_of_sending_count_as_reordered():
    receipts = new_receipts()
    assert findings(receipts, sorted(acked(receipts, "aa", [2, 1]))) == (0, 0, 1)


def test_a_process_without_callers_has_no_anomalies():
    assert findings(new_receipts(), []) == (0, 0, 0)


def test_ack_with_too_few_copies_counts_as_lost():
    receipts = new_receipts()
    [(_, _, body)] = acked(receipts, "a", [-1])
    assert findings(receipts, [("a", 1, body)]) == (1, 0, 0)


class MemoryLog:
    burst_messages, bursts_in_flight = 10, 2

    def __init__(self, lag=0):
        self.sessions, self.lag = {}, lag

    def append(self, session, body):
        self.sessions.setdefault(session, []).append(body)
        return len(self.sessions[session])

    async def send(self, session, number, body):
        await asyncio.sleep(0)
        return self.append(session, body)

    async def submit(self, burst):
        return asyncio.sleep(0, [self.append(session, body) for session, _, body in burst])

    async def recent(self, session, count):
        bodies = self.sessions[session]
        return bodies[: len(bodies) - self.lag][-count:]

    def rows(self):
        return [(session, seq, body) for session, bodies in self.sessions.items() for seq, body in enumerate(bodies, 1)]


def run_share(log, shape, process=0, processes=1):
    receipts = new_receipts()
    job = CallerJob(shape, "s", time.monotonic_ns(), seconds=3600)
    return asyncio.run(Share(log, receipts, job, process, processes, 1, messages_max=200).run()), receipts


@pytest.mark.parametrize("kind", ["send", "history", "pipelined"])
def test_workload_counts_exactly_what_the_log_stored(kind):
    log = MemoryLog()
    sample, receipts = run_share(log, Shape(kind, kind, kind, callers=2, sessions=4))
    assert sample.messages == len(log.rows()) >= 200
    assert sorted(log.sessions) == ["s0", "s1", "s2", "s3"]
    assert findings(receipts, log.rows()) == (0, 0, 0)


@pytest.mark.parametrize("shape", [HISTORY, COLD_READS], ids=lambda shape: shape.name)
def test_read_that_misses_an_acked_message_is_detected(shape):
    log = MemoryLog(lag=1)
    sample, receipts = run_share(log, shape)
    assert findings(receipts, log.rows()) == (sample.messages, 0, 0)


def test_processes_divide_the_sessions_between_them():
    logs = [MemoryLog() for _ in range(4)]
    for process, log in enumerate(logs):
        run_share(log, Shape("send", "", "send", callers=3, sessions=7), process, 4)
    assert [sorted(log.sessions) for log in logs] == [["s0", "s3", "s6"], ["s1", "s4"], ["s2", "s5"], []]


class LabelledLog:
    burst_messages, bursts_in_flight = 50, 2

    def __init__(self, damage):
        self.rows, self.damage = [], damage

    async def submit_bulk(self, burst, labels):
        self.rows += [(session, body, label) for (session, _, body), label in zip(burst, labels.values, strict=True)]
        return asyncio.sleep(0, range(len(self.rows) - len(burst) + 1, len(self.rows) + 1))

    async def follow(self, written):
        assert (written.first_position, written.messages) == (1, len(self.rows))
        rows = self.damage(self.rows)
        yield ReadBatch(len(rows), lambda: rows)


@pytest.mark.parametrize(
    ("damage", "kind"),
    [
        pytest.param(lambda rows: sorted(rows, key=lambda row: row[0]), None, id="intact"),
        pytest.param(lambda rows: rows[1:], "lost", id="one lost"),
        pytest.param(lambda rows: [(*row[:2], None) for row in rows], "lost", id="without senders"),
        pytest.param(lambda rows: [*rows, rows[0]], "duplicated", id="one twice"),
        pytest.param(lambda rows: [*rows, ("other", b"", None)], "duplicated", id="never sent"),
        pytest.param(lambda rows: sorted(rows, key=lambda row: row[2]), "reordered", id="grouped by sender"),
    ],
)
def test_a_reading_workload_checks_each_sessions_messages_and_their_order(damage, kind):
    log, traffic = LabelledLog(damage), TRAFFIC["chat"](1)
    receipts = Receipts(traffic.bodies, traffic)
    job = CallerJob(Shape("chat", "", "bulk", 1, 1), "s", time.monotonic_ns(), seconds=3600)
    asyncio.run(Share(log, receipts, job, 0, 1, 1, messages_max=200).run())
    verdict = asyncio.run(ReadingShare(log, receipts, "s", "", job).run()).verdict
    assert [one for one in ("lost", "duplicated", "reordered") if getattr(verdict, one)] == ([kind] if kind else [])


def test_the_generated_chat_has_the_mix_of_a_real_one():
    chat = TRAFFIC["chat"](1)
    rooms = {name: [] for name in chat.names}
    for name, sender in zip(chat.names, chat.values, strict=True):
        rooms[name].append(sender)
    repeats = [one == other for senders in rooms.values() for one, other in itertools.pairwise(senders)]
    lengths = [*map(len, chat.bodies(range(10_000)))]
    assert len(rooms) == 77
    assert np.median([len(set(senders)) for senders in rooms.values()]) == pytest.approx(132, rel=0.1)
    assert np.mean(repeats) == pytest.approx(0.147, rel=0.1)
    assert np.percentile(lengths, [25, 50, 90]) == pytest.approx([24, 47, 117], rel=0.1)


def test_generated_orders_have_their_events_in_order_and_get_new_names_in_each_cycle():
    orders = TRAFFIC["orders"](1)
    first, kinds = orders.addressing("p-", 0, 10**6)
    again, _ = orders.addressing("p-", len(first), 10**6)
    events = [kind for name, kind in zip(first, kinds, strict=True) if name == first[0]]
    assert events == ["placed", "reserved", "paid", "packed", "shipped"]
    assert max(Counter(first + again).values()) == 5
