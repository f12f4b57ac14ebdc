"""Who gets the places of a pool."""

import random
from collections import Counter

import pytest

from trilogue.durable.workers.rules.parties import PlacePool, PlaceTicket, TicketState


def test_methods_sources_and_callers_take_turns():
    pool, order = PlacePool(0), []
    for path in ["mxa"] * 4 + ["mxb", "myc", "nxa"]:
        assert not pool.request(PlaceTicket(tuple(path)))
    pool.size = 1
    while granted := pool.grant():
        order += ["".join(ticket.path) for ticket in granted]
        pool.release(*granted)
    assert order == ["mxa", "nxa", "myc", "mxb", "mxa", "mxa", "mxa"]


def test_each_method_has_its_reserve_in_a_full_pool():
    pool = PlacePool(3, reserve=2)
    assert Counter(method for method in "aaaaabbbbccc" if pool.request(PlaceTicket((method,)))) == {"a": 3, "b": 2, "c": 2}


@pytest.mark.parametrize("seed", range(5))
def test_no_place_stays_free_while_a_party_below_its_bound_waits(seed):
    dice, pool, tickets = random.Random(seed), PlacePool(4, party_max=3), []
    for _ in range(500):
        if not tickets or dice.random() < 0.4:
            tickets.append(PlaceTicket((dice.choice("mn"), "x", dice.choice("ab"))))
            pool.request(tickets[-1])
        elif dice.random() < 0.6:
            pool.release(tickets.pop(dice.randrange(len(tickets))))
        elif (ticket := dice.choice(tickets)).state is TicketState.LENDING:
            pool.request(ticket)
        else:
            pool.lend(ticket)
        pool.grant()
        states = Counter(one.state.name for one in tickets)
        assert (pool.held, pool.queued, pool.lent) == (states["HOLDING"], states["QUEUED"], states["LENDING"])
        assert pool.held == min(4, pool.held + pool.queued)
        admitted = Counter(one.path for one in tickets if one.state is not TicketState.HELD_BACK)
        assert admitted == {path: min(3, count) for path, count in Counter(one.path for one in tickets).items()}
