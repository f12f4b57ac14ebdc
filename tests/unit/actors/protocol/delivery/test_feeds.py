"""Which worker owns a partition's feed, and which runs it receives."""

from typing import Any

import msgpack
import pytest

from trilogue.actors.protocol.delivery.feeds import FeedOwnership, FeedResponse, Feeds, WorkerSlot
from trilogue.actors.protocol.delivery.shares import ALL_SHARES
from trilogue.actors.protocol.limits import DEFAULT_LIMITS, MIB, tuned

pytestmark = pytest.mark.quick

SEATS = {name: WorkerSlot("g", name, place, 3) for place, name in enumerate("abc")}
SESSIONS = [f"Chat/{number}" for number in range(60)]


def run(session: str, body: bytes = b"") -> list[Any]:
    return [1, session, "alice", 1, 1, 0, [0], [body]]


def turns(answers: list[FeedResponse]) -> dict[str, FeedOwnership]:
    return {fed.source: fed.turn for fed in answers}


def ask(feeds: Feeds, name: str, above: int | None = None, committed: int = 0, now_ms: int = 0) -> list[FeedResponse]:
    return feeds.ask(name, 1, SEATS[name], above, committed, now_ms)


def owners(feeds: Feeds) -> dict[str, Any]:
    return {session: feeds.owner("g", session) for session in SESSIONS}


def poll(feeds: Feeds, answers: list[FeedResponse]) -> None:
    """Let each worker that has got a response ask again, until all wait."""
    while answers:
        answers = [later for fed in answers for later in ask(feeds, fed.source, 0)]


def test_other_workers_own_a_worker_s_shares_only_while_it_is_disconnected() -> None:
    feeds = Feeds(0, DEFAULT_LIMITS)
    for name in "bac":
        poll(feeds, ask(feeds, name))
    before = owners(feeds)
    assert set(before.values()) == {*"abc"}
    poll(feeds, feeds.lost("b", 0))
    assert set(owners(feeds).values()) == {*"ac"}
    poll(feeds, ask(feeds, "b"))
    assert owners(feeds) == before


def test_two_workers_configured_with_the_same_slot_number_share_the_partitions() -> None:
    def owners_of(partition: int) -> str:
        feeds = Feeds(partition, DEFAULT_LIMITS, 4)
        for name in "xy":
            feeds.ask(name, 1, WorkerSlot("g", name, 0, 1), None, 0, 0)
        return "".join(name for name, is_on in feeds.workers["g"].items() if is_on)

    assert sorted(map(owners_of, range(4))) == [*"xxyy"]


def test_a_worker_that_was_unresponsive_is_told_on_its_next_request_that_it_lost_its_shares() -> None:
    """It regains them with the request after that."""
    feeds, silent_ms = Feeds(0, DEFAULT_LIMITS), DEFAULT_LIMITS.feed_silent_ms
    ask(feeds, "a")
    ask(feeds, "b")
    ask(feeds, "b", 0)
    [before] = ask(feeds, "a")
    assert feeds.tick(silent_ms - 1) == []
    assert [(fed.source, fed.shares) for fed in feeds.tick(silent_ms)] == [("b", ALL_SHARES)]
    assert turns(ask(feeds, "a", now_ms=silent_ms)) == {"a": FeedOwnership.OFF}
    [after] = ask(feeds, "a", now_ms=silent_ms)
    assert (after.source, after.turn, after.shares) == ("a", FeedOwnership.ON, before.shares)


def test_worker_feed_includes_the_reserved_sessions_for_alarms_but_not_those_for_commits() -> None:
    feeds = Feeds(0, DEFAULT_LIMITS)
    ask(feeds, "a")
    ask(feeds, "a", 0)
    assert feeds.committed(1, [run("$trilogue/commits/g/s~0")], 0) == []
    news = [run("s"), run("$trilogue/alarms/g/1~0")]
    [fed] = feeds.committed(2, news, 0)
    assert (fed.upto, [*map(msgpack.unpackb, fed.pages)]) == (2, [news])


def test_a_feed_omits_runs_that_are_too_old_or_too_large_so_that_workers_read_them_from_the_stores() -> None:
    feeds = Feeds(0, tuned(feed_bytes_max=12 * MIB))
    ask(feeds, "a")
    for upto, size in enumerate((3, 3, 3, 5), 1):
        feeds.committed(upto, [run("s", bytes(size * MIB))], 0)
    answers = [ask(feeds, "a", above, 4)[0] for above in range(4)]
    assert [(fed.upto, fed.pages and len(fed.pages)) for fed in answers] == [(1, None), (2, 1), (3, 1), (4, None)]
