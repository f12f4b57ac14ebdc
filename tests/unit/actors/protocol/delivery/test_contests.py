"""Which workers a contest waits for."""

import pytest

from trilogue.actors.protocol.delivery.contests import Begun, Contests
from trilogue.actors.protocol.limits import DEFAULT_LIMITS

pytestmark = pytest.mark.quick


def contests_with(*workers, is_takeover=False):
    contests = Contests(DEFAULT_LIMITS, 0, is_takeover=is_takeover)
    contests.joined("stranger", "other group", "a", 0)
    for worker in workers:
        contests.joined(worker, "g", worker, 0)
    return contests


def ask(contests, now_ms=0):
    return contests.ask("client", 1, "g", "Chat/1", 7, now_ms)[0]


def responses(contests, now_ms):
    return [one.begun for one in contests.due(contests.open, now_ms)]


def test_every_worker_of_the_group_must_answer_and_a_watchdog_may_stand_in():
    contests = contests_with("a", "b")
    question = ask(contests)
    contests.answered("a", "g", "a", [(question.ticket, Begun())], 1)
    assert responses(contests, 1) == []
    assert contests.answered("watchdog", "g", "b", [], 2) == [question]
    contests.answered("watchdog", "g", "b", [(question.ticket, Begun(3))], 2)
    assert responses(contests, 2) == [[Begun(), Begun(3)]]


def test_a_worker_that_connects_learns_of_recent_contests():
    contests = contests_with()
    question = ask(contests)
    assert responses(contests, 0) == [[]]
    assert contests.joined("a", "g", "a", 1_000) == [question]
    assert contests.joined("b", "g", "b", 100_000) == []


def test_after_a_takeover_the_workers_get_time_to_reconnect():
    contests = contests_with(is_takeover=True)
    question = ask(contests)
    assert responses(contests, 1_000) == []
    contests.joined("a", "g", "a", 2_000)
    assert responses(contests, 4_000) == []
    contests.answered("a", "g", "a", [(question.ticket, Begun(3))], 4_000)
    assert responses(contests, 4_000) == [[Begun(3)]]


def test_a_silent_worker_delays_only_the_first_contest_until_it_answers_again():
    contests = contests_with("a")
    question = ask(contests)
    assert (responses(contests, 5_000), responses(contests, 6_000)) == ([], [[]])
    ask(contests, 7_000)
    assert responses(contests, 7_000) == [[]]
    contests.answered("a", "g", "a", [(question.ticket, Begun())], 8_000)
    ask(contests, 9_000)
    assert responses(contests, 9_000) == []
