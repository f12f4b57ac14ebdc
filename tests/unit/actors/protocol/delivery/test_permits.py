"""The table of permits for classes with a concurrency cap."""

import msgspec
import pytest

import raw_messages
from trilogue import wire
from trilogue.actors.protocol.delivery.permits import PermitTable
from trilogue.actors.protocol.limits import DEFAULT_LIMITS

pytestmark = pytest.mark.quick


def new_table(is_takeover=False):
    """Return a table and a function that sends it declarations. A connection's first letter names its worker."""
    table = PermitTable(DEFAULT_LIMITS)
    table.open(0, is_takeover=is_takeover)

    def declare(source, *, cap=2, held=0, wanted=0, received=0, at=0, name="app/A"):
        grants = table.declare(source, wire.Permits(name, source[0].encode(), cap, held, wanted, received), at)
        return {one.source: one.permits for one in grants}

    return table, declare


def test_a_permit_in_flight_is_not_granted_a_second_time():
    _, declare = new_table()
    assert declare("a", wanted=1) == {"a": 1}
    assert declare("a", wanted=1) == {}
    assert declare("b", wanted=5) == {"b": 1}
    assert declare("b", wanted=5, name="app/B") == {"b": 2}
    assert declare("a", received=1) == {"b": 1}


def test_a_single_permit_is_granted_to_the_waiting_workers_in_turn():
    _, declare = new_table()
    assert [declare(one, cap=1, wanted=9) for one in "abc"] == [{"a": 1}, {}, {}]
    assert [declare(one, cap=1, wanted=8, received=1) for one in "abc"] == [{"b": 1}, {"c": 1}, {"a": 1}]


def test_the_lowest_cap_of_the_active_workers_applies():
    _, declare = new_table()
    assert declare("a", cap=2, wanted=1) == {"a": 1}
    assert declare("b", cap=8, wanted=9) == {"b": 1}
    assert declare("a", cap=2, received=1) == {"b": 7}


def test_an_unresponsive_worker_loses_its_permits():
    """If it returns and still holds them, they count towards the cap again."""
    _, declare = new_table()
    assert declare("a", wanted=2) == {"a": 2}
    assert [declare("b", wanted=3, at=at) for at in range(0, 3_001, 500)] == [{}] * 6 + [{"b": 2}]
    assert declare("a", held=2, received=2, at=3_000) == {}
    assert declare("b", wanted=1, received=2, at=3_000) == {}


def test_permits_do_not_expire_while_the_process_that_grants_them_is_paused():
    _, declare = new_table()
    assert declare("a", wanted=2) == {"a": 2}
    assert declare("b", wanted=1, at=60_000) == {}


def test_a_worker_that_reconnects_keeps_only_the_permits_that_it_reports_as_held():
    table, declare = new_table()
    assert declare("a1", wanted=3) == {"a1": 2}
    table.lost("a1")
    assert declare("b", wanted=2) == {}
    assert declare("a2", held=1) == {"b": 1}


def test_no_permit_is_granted_during_the_grace_period_after_a_takeover():
    """The workers need this time to declare the permits that they hold."""
    _, declare = new_table(is_takeover=True)
    assert declare("b", wanted=2, at=100) == {}
    assert declare("a", held=1, at=2_900) == {}
    assert declare("b", wanted=2, at=3_000) == {"b": 1}


@pytest.mark.parametrize("items", [[], ["n", b"w", 0, 0, 0, 0], ["n", b"w", 1, -1, 0, 0], ["n", "w", 1, 0, 0, 0]])
def test_a_malformed_permit_declaration_from_a_worker_is_refused(items):
    with pytest.raises(msgspec.ValidationError):
        raw_messages.received(raw_messages.raw(wire.Permits, *items))
