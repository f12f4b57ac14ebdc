"""How a partition is divided among workers: their shares, their feeds and their common checkpoint."""

from collections import Counter
from functools import reduce
from operator import or_

import msgpack
import pytest

from trilogue.actors.protocol.delivery.feeds import Feeds, WorkerSlot
from trilogue.actors.protocol.delivery.shares import ALL_SHARES, divide, share_of
from trilogue.actors.protocol.ids import partition_of
from trilogue.actors.protocol.limits import DEFAULT_LIMITS
from trilogue.durable.bookkeeping.checkpoints import Checkpoint, checkpoint_of

pytestmark = pytest.mark.quick

SILENT_MS = DEFAULT_LIMITS.feed_silent_ms
SESSIONS = [f"Chat/{number}" for number in range(60)]


class Group:
    """Workers that poll one partition. `shares` and `runs` have what each was last told, and all that it has received."""

    def __init__(self, *names):
        self.feeds, self.now_ms, self.frame = Feeds(0, DEFAULT_LIMITS), 0, 0
        self.shares, self.runs, self.stalled = {}, {}, set()
        for name in names:
            self.ask(name)

    def ask(self, name):
        slot = WorkerSlot("g", name, 0, 1)
        self.take(self.feeds.ask(name, 1, slot, self.frame, self.frame, self.now_ms, {"old": 8, "nine": 9}.get(name, 10)))

    def take(self, responses):
        for fed in responses:
            self.shares[fed.source] = fed.shares
            self.runs.setdefault(fed.source, []).extend(run for page in fed.pages for run in msgpack.unpackb(page))
        for fed in responses:
            if fed.source not in self.stalled:
                self.ask(fed.source)

    def commit(self, *runs):
        self.frame += 1
        records = [[1, session, "alice", 1, 1, 0, [0], [body]] for session, body in runs]
        self.take(self.feeds.committed(self.frame, records, self.now_ms))

    def wait(self, ms):
        self.now_ms += ms
        self.take(self.feeds.tick(self.now_ms))


def test_the_shares_of_sessions_never_change() -> None:
    assert [share_of(session) for session in ("", "a", "Chat/1", "Café/é")] == [0, 250, 144, 22]


def test_the_sessions_of_one_partition_spread_over_all_shares() -> None:
    sessions = [session for number in range(200_000) if partition_of(session := f"Chat/{number}", 8) == 3]
    counts = Counter(map(share_of, sessions)).values()
    assert len(counts) == 256
    assert max(counts) < 1.5 * len(sessions) / 256


@pytest.mark.parametrize("count", [1, 2, 3, 7, 8, 100, 256, 300])
def test_each_share_has_one_owner_and_the_owners_have_equally_many(count: int) -> None:
    owned = divide([f"host:{number // 2}" for number in range(count)], 0)  # Workers in one process have the same name.
    sizes = [shares.bit_count() for shares in owned]
    assert (reduce(or_, owned), sum(sizes)) == (ALL_SHARES, 256)
    assert max(sizes) - min(sizes) <= 1


@pytest.mark.parametrize("count", [1, 3, 7, 15])
def test_a_worker_that_joins_moves_less_than_twice_its_own_part(count: int) -> None:
    names = [f"host:{number}" for number in range(count + 1)]
    kept = sum((one & other).bit_count() for one, other in zip(divide(names[:-1], 0), divide(names, 0), strict=False))
    assert 256 - kept < 2 * 256 / (count + 1)


def test_each_run_and_its_alarm_reach_only_the_owner_of_the_session() -> None:
    group = Group("a", "b", "c")
    group.commit(*((session, b"") for session in SESSIONS))
    group.commit(*(("$trilogue/alarms/g/1~0", msgpack.packb([1, session])) for session in SESSIONS))
    for name, runs in group.runs.items():
        own = [session for session in SESSIONS if group.feeds.owner("g", session) == name]
        assert len(own) > 10
        assert sorted(msgpack.unpackb(run[7][0])[1] if run[7][0] else run[1] for run in runs) == sorted(own * 2)
    assert sum(map(len, group.runs.values())) == 2 * len(SESSIONS)


def test_a_blocked_worker_keeps_only_the_share_of_its_call_while_it_reports_that_call() -> None:
    group = Group("a", "b")
    session = next(session for session in SESSIONS if group.feeds.owner("g", session) == "a")
    group.stalled.add("a")
    group.commit((session, b""))
    for _ in range(4):
        group.feeds.blocked("g", "a", session, group.now_ms)
        group.wait(SILENT_MS - 1)
    assert (group.shares["b"], group.feeds.owner("g", session)) == (ALL_SHARES - (1 << share_of(session)), "a")
    group.wait(1)
    assert group.shares["b"] == ALL_SHARES


def test_a_busy_worker_keeps_all_its_shares_while_it_reports_that() -> None:
    group = Group("a", "b")
    before = group.shares["b"]
    group.stalled.add("a")
    group.commit(*((session, b"") for session in SESSIONS))
    for _ in range(4):
        group.feeds.blocked("g", "a", "", group.now_ms)
        group.wait(SILENT_MS - 1)
    assert (group.shares["b"], group.feeds.blocking_calls) == (before, [])
    group.wait(SILENT_MS)
    assert group.shares["b"] == ALL_SHARES


def test_a_checkpoint_has_the_earliest_progress_of_its_parts_and_all_their_busy_sessions() -> None:
    first = 1 << share_of("a")
    newest = Checkpoint(1, 1, {"a": None, "b": 7}, ["*"], 0)
    newest = newest.merged(Checkpoint(50, 3, {}, ["*"], 0), first, 10)
    assert newest[:3] == (1, 1, {"b": 7})
    newest = newest.merged(Checkpoint(40, 4, {"c": None}, ["*"], 0), ALL_SHARES - first, 11)
    newest = checkpoint_of(msgpack.packb(newest), 0)
    assert newest[:3] == (40, 3, {"c": None})
    assert [(part.number, part.frame, part.span) for part in newest.parts_for(first, 12)] == [(11, 50, 3)]
