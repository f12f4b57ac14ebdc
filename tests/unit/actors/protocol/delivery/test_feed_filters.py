"""A worker that names its patterns gets all runs that concern it, and no others."""

import random
from fnmatch import fnmatchcase
from typing import Any

import msgpack
import pytest

from counted_work import lines_run
from trilogue import wire
from trilogue.actors.protocol.delivery.feed_filters import FeedFilters, pack_patterns
from trilogue.actors.protocol.delivery.feeds import RESCAN_BYTES, FeedResponse, Feeds, WorkerSlot
from trilogue.actors.protocol.delivery.pattern_pages import LogPosition, PageBuilder, PageQuery
from trilogue.actors.protocol.delivery.shares import share_of
from trilogue.actors.protocol.errors import ProtocolError
from trilogue.actors.protocol.limits import DEFAULT_LIMITS, MIB
from trilogue.actors.protocol.rights import Rights

pytestmark = pytest.mark.quick

WAIT_MS, CHECKPOINT_MS = DEFAULT_LIMITS.feed_wait_ms, DEFAULT_LIMITS.checkpoint_ms


def run(session: str, body: bytes = b"", seq: int = 1) -> list[Any]:
    return [1, session, "alice", 1, seq, 0, [0], [body]]


def ask(
    feeds: Feeds, patterns: list[str] | None, above: int | None, committed: int, name: str = "g/a", now_ms: int = 0
) -> list[FeedResponse]:
    packed = None if patterns is None else pack_patterns(name[0], patterns)
    return feeds.ask(name, 1, WorkerSlot(name[0], name, 0, 1), above, committed, now_ms, 15, packed)


def waiting(patterns: list[str] | None) -> Feeds:
    feeds = Feeds(0, DEFAULT_LIMITS)
    ask(feeds, patterns, None, 0)
    assert ask(feeds, patterns, 0, 0) == []
    return feeds


def runs_of(fed: FeedResponse) -> list[Any]:
    return [one for page in fed.pages for one in msgpack.unpackb(page)]


def test_a_worker_gets_only_matching_sessions_and_the_alarms_of_its_own_group() -> None:
    feeds = waiting(["Cart/*", "*-log"])
    others = ["chat", "~read/a-log", "$trilogue/commits/g/a-log", "$trilogue/alarms/gg/1~0", "$trilogue/alarms/h/a-log"]
    assert feeds.committed(1, [*map(run, others)], 0) == []
    wanted = ["Cart/1", "$trilogue/alarms/g/1~0", "a-log"]
    [fed] = feeds.committed(2, [*map(run, [*others, *wanted])], 0)
    assert (fed.upto, runs_of(fed)) == (2, [*map(run, wanted)])


def test_a_worker_without_patterns_gets_all_sessions_beside_one_with_patterns() -> None:
    feeds = waiting(None)
    ask(feeds, ["a"], None, 0, "h/b")
    ask(feeds, ["a"], 0, 0, "h/b")
    fed = feeds.committed(1, [run("a"), run("b")], 0)
    assert {one.source: runs_of(one) for one in fed} == {"g/a": [run("a"), run("b")], "h/b": [run("a")]}


@pytest.mark.parametrize(("log_bytes", "due_ms"), [(RESCAN_BYTES - 1, WAIT_MS), (RESCAN_BYTES, CHECKPOINT_MS)])
def test_skipped_runs_make_a_checkpoint_due_and_sooner_if_they_are_many(log_bytes: int, due_ms: int) -> None:
    feeds = waiting(["a"])
    assert feeds.committed(1, [run("b")], 0, log_bytes) == feeds.tick(due_ms - 1) == []
    [fed] = feeds.tick(due_ms)
    assert (fed.upto, len(fed.pages), runs_of(fed)) == (1, 1, [])


def test_a_checkpoint_does_not_make_the_next_one_due() -> None:
    feeds = waiting(["a"])
    feeds.committed(1, [run("$trilogue/checkpoints/g~0")], 0, RESCAN_BYTES)
    assert feeds.tick(WAIT_MS - 1) == []
    assert [(fed.upto, fed.pages) for fed in feeds.tick(WAIT_MS)] == [(1, [])]


def test_unwanted_runs_do_not_displace_wanted_ones_from_memory() -> None:
    feeds = Feeds(0, DEFAULT_LIMITS)
    ask(feeds, ["a"], None, 0)
    feeds.committed(1, [run("a")], 0)
    for frame in range(2, 4 + DEFAULT_LIMITS.feed_bytes_max // MIB):
        feeds.committed(frame, [run("b", bytes(MIB))], 0)
    [fed] = ask(feeds, ["a"], 0, frame)
    assert (fed.upto, runs_of(fed)) == (frame, [run("a")])


def test_after_a_change_of_patterns_the_earlier_frames_are_read_from_a_store() -> None:
    feeds = waiting(["a"])
    feeds.committed(1, [run("b")], 0)
    assert [(fed.upto, fed.pages) for fed in ask(feeds, ["a", "b"], 0, 1)] == [(1, None)]
    ask(feeds, ["a", "b"], 1, 1)
    assert [runs_of(fed) for fed in feeds.committed(2, [run("b")], 0)] == [[run("b")]]


def test_a_pattern_reader_gets_the_runs_that_no_worker_wanted_from_a_store() -> None:
    def fill(frame: int, committed: int) -> tuple[bool, int]:
        builder = PageBuilder(PageQuery(LogPosition(frame), [["*"]], MIB), lambda: True)
        return feeds.fill(builder, committed, 0, may_serve=True), len(builder.entries)

    feeds = waiting(["a"])
    feeds.committed(1, [run("a"), run("b")], 0)
    assert fill(0, 1) == (False, 0)
    feeds.committed(2, [run("b")], 0)
    assert fill(1, 2) == (True, 1)


def test_a_restricted_token_cannot_ask_for_the_feed_of_sessions_that_it_may_read() -> None:
    assert Rights("app", read=("a",)).refusal(wire.Feed(0, "g", "w", 0, 1, pack_patterns("g", ["a"]), id=1))


@pytest.mark.parametrize("packed", [b"", b"\xc1", *map(msgpack.packb, ("a", [], [1], ["g", ["a"]]))])
def test_malformed_patterns_are_refused_and_change_nothing(packed: bytes) -> None:
    feeds = Feeds(0, DEFAULT_LIMITS)
    with pytest.raises(ProtocolError, match="patterns"):
        feeds.ask("a", 1, WorkerSlot("g", "a", 0, 1), None, 0, 0, 15, packed)
    assert (feeds.workers, feeds.is_kept) == ({}, False)


@pytest.mark.parametrize("seed", range(20))
def test_each_response_has_exactly_the_runs_of_its_frames_that_match_its_patterns_and_shares(seed: int) -> None:
    dice, feeds = random.Random(seed), Feeds(0, DEFAULT_LIMITS)
    choices = [None, ["*"], ["a*"], ["a*", "?1"], ["b[0-3]", "*-" + "x" * 30], []]
    patterns = {name: dice.choice(choices) for name in ("g/a", "g/b", "h/c")}
    log: list[list[Any]] = []
    above, shares = dict.fromkeys(patterns, 0), dict.fromkeys(patterns, 0)
    asking: set[str] = set()
    compared = 0
    for now_ms in range(0, 30_000, 50):
        name, step = dice.choice([*patterns]), dice.random()
        if step < 0.4:
            log.append([run(f"{dice.choice('abc')}{dice.randrange(9)}", seq=now_ms) for _ in range(dice.randrange(4))])
            responses = feeds.committed(len(log), log[-1], now_ms) if feeds.is_kept else []
        elif step < 0.42:
            asking.discard(name)
            shares[name] = 0
            responses = feeds.lost(name, now_ms)
        elif name in asking:
            responses = feeds.tick(now_ms)
        else:
            patterns[name] = dice.choice(choices) if step > 0.95 else patterns[name]
            asking.add(name)
            responses = ask(feeds, patterns[name], above[name], len(log), name, now_ms)
        for fed in responses:
            name = fed.source
            asking.remove(name)
            if fed.shares and fed.shares == shares[name]:  # A worker with other shares resumes from its checkpoint.
                if fed.pages is not None:
                    own = [one for frame in log[above[name] : fed.upto] for one in frame if fed.shares >> share_of(one[1]) & 1]
                    globs = ["*"] if patterns[name] is None else patterns[name]
                    assert sorted(runs_of(fed)) == sorted(one for one in own if any(fnmatchcase(one[1], p) for p in globs))
                    compared += bool(own)
                above[name] = fed.upto
            shares[name] = fed.shares
    assert compared > 10


@pytest.mark.parametrize("seed", range(5))
def test_filters_that_are_matched_together_each_pass_what_their_own_patterns_match(seed):
    dice = random.Random(seed)
    tokens = ["a", "b", "*", "*", "?", "[ab]", "[!a]", "[", "]"]
    apps = [["".join(dice.choices(tokens, k=dice.randint(1, 5))) for _ in range(3)] for _ in range(12)]
    apps.append([*(f"name-{k}" for k in range(300)), "ab*", "b"])
    packed = [pack_patterns(f"app-{k}", patterns) for k, patterns in enumerate(apps)]
    filters = FeedFilters(packed)
    for _ in range(200):
        name = "".join(dice.choices("aab[]", k=dice.randint(1, 5)))
        expected = [one for one, patterns in zip(packed, apps, strict=True) if any(fnmatchcase(name, p) for p in patterns)]
        assert sorted(filters[name]) == sorted(expected)


@pytest.mark.parametrize("pattern", ["*/orders-{}/created", "*/orders-{}/*", "tenant-*/orders-{}", "orders-{}-*"])
@pytest.mark.parametrize("runs_per_commit", [1, 100])
def test_the_work_for_a_message_does_not_grow_with_the_number_of_idle_apps(pattern, runs_per_commit):
    def work(apps):
        feeds = Feeds(0, DEFAULT_LIMITS)
        for app in range(apps + 1):
            packed = pack_patterns(f"app-{app}", [pattern.format(app), "*/invoices/paid"] if app else ["busy"])
            for above in (None, 0):
                feeds.ask(app, 1, WorkerSlot(f"app-{app}", "w", 0, 1), above, 0, 0, 15, packed)

        def commit(frames):
            for frame in frames:
                sessions = [f"tenant-{frame}{k}/devices/temperature" for k in range(runs_per_commit)]
                feeds.committed(frame, [*map(run, ["busy", *sessions])], 0)

        commit(range(1, 11))
        return lines_run(commit, range(11, 21))

    assert work(30) <= 1.1 * work(1)


def test_an_idle_app_needs_no_store_although_a_busy_one_has_filled_the_memory_between_two_ticks():
    feeds = waiting(["idle"])
    ask(feeds, ["busy"], None, 0, "h/b")
    for frame in range(1, 3 * DEFAULT_LIMITS.feed_bytes_max // MIB):
        assert feeds.committed(frame, [run("busy", bytes(MIB))], 0) == []
    assert [runs_of(fed) for fed in feeds.committed(frame + 1, [run("idle")], 0)] == [[run("idle")]]
