"""`App.resume` leaves out what nobody wants resumed, and takes parked calls and an operator's choices."""

import pytest

from shops import paying
from shops.paying import Order, app, world
from trilogue import TerminalError
from trilogue.client import UsageError

pytestmark = pytest.mark.real_clock
new_world = paying.new_world


@pytest.fixture(autouse=True)
def _failures_are_allowed(system):
    system.allow_failures()


def listed(system, status, **selection):
    system.settle()
    return app.calls(system.client, status=status, **selection)


def effects():
    """Return each effect with the number of its key."""
    keys = [*dict.fromkeys(key for _, key in world.effects)]
    return [f"{name} {keys.index(key)}" for name, key in world.effects]


def fail(system, id, error, method="pay"):
    world.error = error
    handle = getattr(system.client.actor(Order, id), method).start()
    system.settle()
    world.error = None
    return handle


@pytest.mark.parametrize(
    ("selection", "options", "expected"),
    [({}, {}, [2, None]), ({}, {"include_refusals": True}, [2, 2]), ({"error_type": "TerminalError"}, {}, [2])],
)
def test_a_refusal_is_resumed_only_if_it_is_selected(system, caplog, selection, options, expected):
    system.start(app)
    fail(system, "a", KeyError)
    fail(system, "b", TerminalError)
    calls = listed(system, "failed", **selection)
    assert [(one.is_refusal, one.is_closed) for one in calls] == [(one.id == "b", False) for one in calls]
    assert app.resume(system.client, calls, **options) == expected
    assert ("left out 1 refusal (to select, pass include_refusals=True)" in caplog.text) == (None in expected)
    assert [one.id for one in listed(system, "failed")] == ["b"] * (None in expected) + ["a"] * bool(selection)


def test_a_resumed_call_that_refuses_is_a_refusal_and_its_handle_selects_it(system):
    system.start(app)
    handle = fail(system, "a", KeyError)
    world.error = TerminalError
    handle = handle.resume()
    [call] = listed(system, "failed")
    assert (call.is_refusal, app.resume(system.client, [call])) == (True, [None])
    world.error = None
    assert handle.resume().result().key == "shop/Order/a/1"


def test_a_call_that_was_closed_since_the_listing_is_left_out(system, caplog):
    system.start(app)
    cancelled, _ = (fail(system, id, KeyError) for id in "ab")
    calls = listed(system, "failed")
    cancelled.cancel()
    assert app.resume(system.client, calls) == [None, 2]
    assert "left out 1 closed call (to select, pass include_closed=True)" in caplog.text
    assert [(one.id, one.is_closed) for one in listed(system, "failed")] == [("a", True)]
    assert app.resume(system.client, calls, include_closed=True) == [2, 2]
    assert listed(system, "failed") == []


OUTCOMES = [("anyway", ["charge 0", "refund 0", "ship 0"]), ("afresh", ["charge 0", "refund 0", "charge 1", "ship 1"])]


@pytest.mark.parametrize(("choice", "expected"), OUTCOMES)
def test_a_parked_call_takes_a_choice_once_and_keeps_its_seq(system, choice, expected):
    system.start(app)
    first = fail(system, "a", KeyError, "ship")
    second = first.resume()
    [parked] = listed(system, "parked")
    assert parked.needs_choice
    for handle in first, second:
        with pytest.raises(UsageError, match=r"is parked: .*app\.resume"):
            handle.resume(**{choice: True})
    assert app.resume(system.client, [parked, parked], **{choice: True}) == [second.seq] * 2
    assert (second.result(), effects()) == ("shipped", expected)


@pytest.mark.parametrize("by_handle", [False, True])
@pytest.mark.parametrize(("choice", "expected"), OUTCOMES)
def test_a_failed_call_takes_a_choice(system, choice, expected, by_handle):
    system.start(app)
    handle = fail(system, "a", KeyError, "ship")
    if by_handle:
        handle.resume(**{choice: True})
    else:
        app.resume(system.client, listed(system, "failed"), **{choice: True})
    assert (listed(system, None), effects()) == ([], expected)


@pytest.mark.parametrize("is_scheduled", [False, True])
def test_a_listing_does_not_hit_a_later_call_that_has_parked_the_actor(system, is_scheduled):
    system.start(app)
    bill = system.client.actor(Order, "a").bill

    def park():
        world.error = KeyError
        if is_scheduled:
            bill.schedule(after=60)()
            system.advance(seconds=61)
        else:
            bill.send()
        [call] = listed(system, "parked")
        world.error = None
        return call

    first = park()
    assert (first.needs_choice, app.resume(system.client, [first])) == (False, [0 if is_scheduled else 1])
    system.settle()
    second = park()
    assert app.resume(system.client, [first], afresh=True) == [None]
    assert (listed(system, "parked"), effects()) == ([second], ["charge 0", "charge 1"])
    app.resume(system.client, [second])
    assert listed(system, None) == []


def test_both_choices_at_once_are_refused(system):
    system.start(app)
    handle = fail(system, "a", KeyError)
    with pytest.raises(UsageError, match="choose one"):
        handle.resume(anyway=True, afresh=True)
    with pytest.raises(UsageError, match="choose one"):
        app.resume(system.client, listed(system, "failed"), anyway=True, afresh=True)
    assert len(listed(system, "failed")) == 1
