"""A SessionActor's session lookups: partial responses, ordering, retries and timeouts."""

import asyncio
from typing import Any, cast

import pytest

from trilogue import wire
from trilogue.actors.protocol.errors import Unavailable
from trilogue.actors.protocol.limits import tuned
from trilogue.actors.protocol.sequencing.sequencer_events import LookupEffect, LookupResultEvent, StoredSessionState
from trilogue.actors.protocol.sequencing.uncached_filters import UncachedNames
from trilogue.actors.protocol.timing.log_clock import Times
from trilogue.actors.replication.replicated_log import ReplicatedLog, StoresBehind
from trilogue.actors.session import lookups
from trilogue.actors.session.lookups import Lookups
from trilogue.wire import SessionStateQuery

ALICE = "alice/" + "0" * 32
LIMITS = tuned(turn_states_max=2)
ORDER = LookupEffect(5, [SessionStateQuery("s", [ALICE], []), SessionStateQuery("t", [], []), SessionStateQuery("u", [], [])])


class Stores:
    """A fake `ReplicatedLog` that returns the given responses in order, and raises those that are exceptions."""

    def __init__(self, *answers: Any) -> None:
        self.partition, self.committed = 3, 9
        self.answers = list(answers)
        self.asked: list[list[Any]] = []

    async def ask(self, read: Any, upto: int) -> Any:
        self.asked.append([upto, read])
        answer = self.answers.pop(0)
        if isinstance(answer, Exception):
            raise answer
        return answer


@pytest.fixture(autouse=True)
def hurry(monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """Record the reasons passed to `end_process`, and cancel the task instead of exiting."""
    ended: list[str] = []

    def end(reason: str) -> None:
        ended.append(reason)
        raise asyncio.CancelledError

    monkeypatch.setattr(lookups, "end_process", end)
    return ended


def look_up(stores: Stores, *orders: LookupEffect, names: UncachedNames | None = None) -> list[LookupResultEvent]:
    told: list[LookupResultEvent] = []

    async def until_over() -> None:
        one = Lookups(cast(ReplicatedLog, stores), LIMITS, told.append, lambda: 7)
        for order in orders or [ORDER]:
            one.look_up(order, names or UncachedNames(100))
        while others := asyncio.all_tasks() - {asyncio.current_task()}:
            await asyncio.wait(others)

    asyncio.run(until_over())
    return told


def test_partial_response_triggers_a_request_for_the_remaining_sessions() -> None:
    stores = Stores(
        [1, 5, [[7, {ALICE: 3}, False, {}, False], [0, {}, True, {}, True]], []], [1, 9, [[2, {}, True, {}, True]], []]
    )
    assert look_up(stores) == [
        LookupResultEvent(
            ORDER.asked[:2], [StoredSessionState(7, {ALICE: 3}, False), StoredSessionState(0, {}, True, {}, True)], 7
        ),
        LookupResultEvent(ORDER.asked[2:], [StoredSessionState(2, {}, True, {}, True)], 7),
    ]
    assert stores.asked == [[5, wire.States(ORDER.asked)], [5, wire.States(ORDER.asked[2:])]]


def test_sessions_are_queried_in_name_order_and_reported_in_request_order() -> None:
    s, t, u = ORDER.asked
    states = [[seq, {}, True, {}, True] for seq in range(3)]
    told = look_up(
        Stores(Unavailable("later"), [1, 5, states[:1], []], [1, 5, states[1:], []]),
        LookupEffect(5, [u, t]),
        LookupEffect(5, [s]),
    )
    assert [(event.asked, [one.last_seq for one in event.told]) for event in told] == [([u, t], [2, 1]), ([s], [0])]


def test_large_lookup_result_is_reported_over_several_event_loop_iterations() -> None:
    states = [[seq, {}, True, {}, True] for seq in range(3)]
    assert [event.asked for event in look_up(Stores([1, 5, states, []]))] == [ORDER.asked[:2], ORDER.asked[2:]]


def test_looking_up_new_sessions_also_fetches_pages_of_existing_session_names() -> None:
    """Each new session allows one more page. A page that could not be read is requested again."""
    names, new = UncachedNames(1), [1, 5, [[0, {}, True, {}, True]] * 3, []]
    first = Stores(new, [["a"], [], "b"], Unavailable("no store"))
    look_up(first, names=names)
    assert [(upto, read.start) for upto, read in first.asked[1:]] == [(5, ""), (5, "b")]
    assert not names.excludes("new")
    second = Stores(new, [["b"], [], None])
    look_up(second, names=names)
    assert second.asked[1][1].start == "b"
    assert [*map(names.excludes, ("a", "b", "new"))] == [False, False, True]


@pytest.mark.guarantee("G8")
def test_lookup_is_retried_and_eventually_reported_as_failed() -> None:
    states = [[0, {}, True, {}, True]] * 3
    assert look_up(Stores(*[Unavailable("no store")] * 5, [1, 5, states, []]))[0].told is not None
    assert look_up(Stores(*[Unavailable("no store")] * 100)) == [LookupResultEvent(ORDER.asked, None, 7)]


def test_lookup_waits_for_stores_whose_indexes_lag_but_not_forever() -> None:
    """Forty attempts take about ten seconds. A refused sender would come back with a lookup that needs even newer frames."""
    states = [[0, {}, True, {}, True]] * 3
    assert look_up(Stores(*[StoresBehind("ask again")] * 40, [1, 5, states, []]))[0].told is not None
    assert look_up(Stores(*[StoresBehind("ask again")] * 1000)) == [LookupResultEvent(ORDER.asked, None, 7)]


@pytest.mark.guarantee("G9")
def test_writer_exits_when_a_store_has_commits_of_another_writer(hurry: list[str]) -> None:
    assert look_up(Stores([1, 10, [[0, {}, True, {}, True]], []])) == []
    assert "up to 10: another writer took this partition over" in hurry[0]


@pytest.mark.guarantee("G9")
def test_takeover_waits_until_a_store_has_indexed_exactly_the_inherited_log(hurry: list[str]) -> None:
    waits: list[str] = []

    def clock(stores: Stores) -> tuple[int, Times, int]:
        with asyncio.Runner() as runner:
            return runner.run(lookups.time_at_end(cast(ReplicatedLog, stores), 5, waits.append, "s"))

    assert clock(Stores(Unavailable("no store yet"), [123, 5, [[7, {}, True, {}, False]], [[1, 2]]])) == (123, [[1, 2]], 7)
    assert waits == ["no store yet"]
    with pytest.raises(asyncio.CancelledError):
        clock(Stores([123, 6, [[0, {}, True, {}, False]], []]))
    assert "up to 6" in hurry[0]
