"""How a SessionActor asks stores how far sessions are: in parts, again, and not for ever."""

from __future__ import annotations

import asyncio
from typing import Any, cast

import pytest

from trilogue.actors.protocol.errors import Unavailable
from trilogue.actors.protocol.limits import Limits
from trilogue.actors.protocol.log_clock import Times
from trilogue.actors.protocol.submissions import LookedUp, LookUp, Question, Told
from trilogue.actors.replication.replicated_log import ReplicatedLog
from trilogue.actors.session import lookups
from trilogue.actors.session.lookups import Lookups

ALICE = "alice/" + "0" * 32
LIMITS = Limits(turn_states_max=2)
ORDER = LookUp(5, [Question("s", [ALICE], []), Question("t", [], []), Question("u", [], [])])


class Stores:
    """A log whose stores answer with what is put here; an exception is raised."""

    def __init__(self, *answers: Any) -> None:
        self.partition, self.committed = 3, 9
        self.answers = list(answers)
        self.asked: list[list[Any]] = []

    async def ask(self, *items: Any) -> Any:
        self.asked.append(list(items[1:]))
        answer = self.answers.pop(0)
        if isinstance(answer, Exception):
            raise answer
        return answer


@pytest.fixture(autouse=True)
def hurry(monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """Nobody waits, and nobody ends: the reasons are kept."""
    ended: list[str] = []

    def end(reason: str) -> None:
        ended.append(reason)
        raise asyncio.CancelledError

    monkeypatch.setattr(lookups, "end_process", end)
    return ended


def look_up(stores: Stores, *orders: LookUp) -> list[LookedUp]:
    told: list[LookedUp] = []

    async def until_over() -> None:
        one = Lookups(cast(ReplicatedLog, stores), LIMITS, told.append, lambda: 7)
        for order in orders or [ORDER]:
            one.look_up(order)
        await asyncio.wait(asyncio.all_tasks() - {asyncio.current_task()})

    asyncio.run(until_over())
    return told


def test_answer_in_parts_is_told_in_parts_and_the_rest_is_asked_for() -> None:
    stores = Stores(
        [1, 5, [[7, {ALICE: 3}, False, {}, False], [0, {}, True, {}, True]], []], [1, 9, [[2, {}, True, {}, True]], []]
    )
    assert look_up(stores) == [
        LookedUp(ORDER.asked[:2], [Told(7, {ALICE: 3}, False), Told(0, {}, True, {}, True)], 7),
        LookedUp(ORDER.asked[2:], [Told(2, {}, True, {}, True)], 7),
    ]
    assert stores.asked == [[3, 5, [("s", [ALICE], []), ("t", [], []), ("u", [], [])]], [3, 5, [("u", [], [])]]]


def test_sessions_are_asked_for_by_name_and_told_in_the_order_in_which_they_came() -> None:
    s, t, u = ORDER.asked
    states = [[seq, {}, True, {}, True] for seq in range(3)]
    told = look_up(
        Stores(Unavailable("later"), [1, 5, states[:1], []], [1, 5, states[1:], []]), LookUp(5, [u, t]), LookUp(5, [s])
    )
    assert [(event.asked, [one.last_seq for one in event.told]) for event in told] == [([u, t], [2, 1]), ([s], [0])]


def test_many_sessions_are_told_in_several_turns_of_the_loop() -> None:
    states = [[seq, {}, True, {}, True] for seq in range(3)]
    assert [event.asked for event in look_up(Stores([1, 5, states, []]))] == [ORDER.asked[:2], ORDER.asked[2:]]


def test_look_up_is_tried_again_and_then_told_to_have_failed_G8() -> None:
    states = [[0, {}, True, {}, True]] * 3
    assert look_up(Stores(*[Unavailable("no store")] * 5, [1, 5, states, []]))[0].told is not None
    assert look_up(Stores(*[Unavailable("no store")] * 100)) == [LookedUp(ORDER.asked, None, 7)]


def test_store_that_has_served_another_writer_ends_this_one_G9(hurry: list[str]) -> None:
    assert look_up(Stores([1, 10, [[0, {}, True, {}, True]], []])) == []
    assert "up to 10: another writer took this partition over" in hurry[0]


def test_takeover_waits_for_a_store_and_wants_the_index_of_exactly_the_logs_end_G9(hurry: list[str]) -> None:
    waits: list[str] = []

    def clock(stores: Stores) -> tuple[int, Times]:
        with asyncio.Runner() as runner:
            lookups = Lookups(cast(ReplicatedLog, stores), LIMITS, lambda _: None, lambda: 7)
            return runner.run(lookups.time_at_end(5, waits.append))

    assert clock(Stores(Unavailable("no store yet"), [123, 5, [], [[1, 2]]])) == (123, [[1, 2]])
    assert waits == ["no store yet"]
    with pytest.raises(asyncio.CancelledError):
        clock(Stores([123, 6, [], []]))
    assert "up to 6" in hurry[0]
