"""The examples of the guides on long calls, stopping and limits work as the pages describe them."""

import asyncio
import re
import sys
from collections import Counter
from datetime import timedelta
from decimal import Decimal
from pathlib import Path
from types import ModuleType, SimpleNamespace
from unittest import mock

import pytest

from trilogue.client import CallFailed
from trilogue.testing import TestSystem, at_every_crash_point

pytestmark = pytest.mark.real_clock

GUIDES = Path(__file__).parents[3] / "docs/guides/actors"


def module_of(page):
    """Run a guide's examples, which continue each other, as one module."""
    name = f"documented_{page.replace('-', '_')}"
    module = sys.modules[name] = ModuleType(name)
    for example in re.findall(r"```python\n(.*?)```", (GUIDES / f"{page}.md").read_text(), re.DOTALL):
        exec(compile(example, f"{page}.md", "exec", dont_inherit=True), vars(module))
    return module


long_calls, stopping, limits = map(module_of, ("long-calls", "stopping", "limits"))


def service(*methods):
    return mock.Mock(**{f"{method}.return_value": None for method in methods})


@pytest.fixture
def system():
    long_calls.mail, long_calls.payments = service("send"), service("refund")
    stopping.hotel = service("reserve", "release")
    with TestSystem(long_calls.app, stopping.app) as system:
        yield system


def run(system, function, *arguments):
    async def main():
        async with system.async_client() as client:
            return await function(client, *arguments)

    return asyncio.run(main())


def test_a_trial_is_listed_while_it_sleeps_and_sends_each_mail_once(system, capsys):
    seq = run(system, long_calls.begin_trial, "ann", "ann@example.com")
    end = system.now + timedelta(days=14)
    system.advance(days=13)
    run(system, long_calls.show_trials)
    assert capsys.readouterr().out == f"ann's trial ends on {end:%Y-%m-%d}\n"
    assert long_calls.mail.send.call_count == 1
    system.advance(days=1)
    assert system.client.actor(long_calls.Trial, "ann").run.handle(seq).result() == "ended"
    assert [call.args[1] for call in long_calls.mail.send.mock_calls] == ["Welcome!", "Your trial has ended."]


def test_the_reader_ends_with_the_answer_of_the_repeated_step(system, capsys):
    answers = iter([["No", "."], ["Yes", "!"]])

    async def stream(question):
        for token in next(answers):
            yield token

    long_calls.model = SimpleNamespace(stream=stream)
    system.crash("after_step", name="model")
    run(system, long_calls.show_answer, "Is it?")
    assert capsys.readouterr().out.splitlines()[-1] == "Yes!"


@pytest.mark.parametrize(("decision", "outcome"), [(True, "paid"), (False, "refused"), (None, "expired")])
def test_a_refund_is_paid_only_if_it_is_approved_in_time(system, decision, outcome):
    seq = run(system, long_calls.begin_refund, "1")
    system.advance(days=2)
    if decision is not None:
        assert run(system, long_calls.decide, "1", seq, Decimal(20), decision)
    system.advance(days=1)
    assert system.client.actor(long_calls.Order, "1").refund.result(seq) == outcome
    assert not run(system, long_calls.decide, "1", seq, Decimal(20), True)
    assert (long_calls.mail.send.call_count, long_calls.payments.refund.call_count) == (1, outcome == "paid")


def test_all_waiting_refunds_are_approved(system):
    seqs = {order: run(system, long_calls.begin_refund, order) for order in "12"}
    system.settle()
    run(system, long_calls.approve_all, Decimal(20))
    assert [system.client.actor(long_calls.Order, order).refund.result(seq) for order, seq in seqs.items()] == ["paid", "paid"]


def test_an_auction_takes_each_bid(system):
    handle = system.client.actor(long_calls.Auction, "1").run.start()
    assert all(handle.signal("bid", amount) for amount in (3, 7, 5))
    system.advance(minutes=2)
    assert handle.result() == 7


def begin_return(system, order):
    return system.client.actor(long_calls.Return, order).process.start(order, Decimal(20))


@pytest.mark.part("programs")
def test_a_client_signals_one_child_and_a_signal_to_the_parent_does_not_reach_it(system):
    approved, other = begin_return(system, "17"), begin_return(system, "18")
    system.settle()
    assert run(system, long_calls.approve_refund, "17", Decimal(20))
    assert other.signal("approve refund of 20.00", True)
    system.advance(days=3)
    assert (approved.result(), other.result()) == ("paid", "expired")


@pytest.mark.part("programs")
@at_every_crash_point
def test_a_parent_signals_its_child(system):
    handle = begin_return(system, "17")
    system.settle()
    handle.signal("parcel arrived")
    system.advance(minutes=1)
    assert handle.result() == "paid"


@pytest.mark.part("programs")
def test_a_parent_signals_a_child_that_it_has_only_just_called(system):
    system.stop(long_calls.app)
    handle = begin_return(system, "17")
    handle.signal("parcel arrived")
    system.start(long_calls.app)
    system.advance(minutes=1)
    assert handle.result() == "paid"


def test_a_parent_gets_the_result_of_a_child_that_has_ended_before_its_signal(system):
    handle = begin_return(system, "17")
    system.settle()
    seq = system.client.actor(long_calls.Order, "17").refund.handle().seq
    assert run(system, long_calls.decide, "17", seq, Decimal(20), False)
    system.settle()
    handle.signal("parcel arrived")
    system.advance(minutes=1)
    assert handle.result() == "refused"


def hotel_calls():
    return Counter(name for name, *_ in stopping.hotel.mock_calls)


def confirm(system, booking):
    assert system.client.actor(stopping.Booking, booking).hold.handle().signal("confirmation")


@pytest.mark.part("programs")
def test_a_stopped_booking_is_released(system):
    handle = system.client.actor(stopping.Booking, "1").hold.start()
    system.settle()
    assert run(system, stopping.give_up, "1")
    with pytest.raises(CallFailed, match="stopped") as raised:
        handle.result()
    assert raised.value.type_name == "CallCancelled"
    assert hotel_calls() == {"reserve": 1, "release": 1}


def test_a_stopped_parent_stops_all_its_children(system):
    handle = system.client.actor(stopping.Tour, "1").book.start(["17", "18"])
    system.settle()
    assert handle.cancel(running=True)
    system.settle()
    assert hotel_calls() == {"reserve": 2, "release": 2}


def test_a_client_stops_one_child(system):
    handle = system.client.actor(stopping.Tour, "1").book.start(["17", "18"])
    system.settle()
    assert run(system, stopping.give_up, "17")
    confirm(system, "18")
    assert handle.result() == [False, True]
    assert hotel_calls() == {"reserve": 2, "release": 1}


@pytest.mark.part("programs")
@at_every_crash_point
def test_a_parent_stops_its_child_at_the_deadline(system):
    stopping.hotel.reset_mock()
    handle = system.client.actor(stopping.Weekend, "1").book.start("17")
    system.advance(minutes=59)
    assert not handle.done()
    system.advance(minutes=2)
    assert handle.result() is False
    assert "release" in hotel_calls()


def test_a_parent_keeps_a_child_that_ends_in_time(system):
    handle = system.client.actor(stopping.Weekend, "1").book.start("17")
    system.advance(minutes=59)
    confirm(system, "17")
    assert handle.result() is True
    assert hotel_calls() == {"reserve": 1}


@pytest.mark.part("programs")
def test_a_digest_downloads_a_hundred_pages_in_each_minute():
    limits.web = mock.AsyncMock(**{"get_text.return_value": "text"})
    limits.llm = mock.AsyncMock(**{"summarize.return_value": "summary"})
    with TestSystem(limits.app, rates=True) as system:
        handle = system.client.actor(limits.Digest, "1").write.start([f"https://example.com/{k}" for k in range(250)])
        for seconds, downloads in (59, 100), (1, 200), (60, 250):
            system.advance(seconds)
            assert limits.web.get_text.call_count == downloads
        assert handle.result() == ["summary"] * 250


def test_a_translation_waits_for_both_of_its_limits():
    limits.web = mock.AsyncMock(**{"get_text.return_value": "four" * 50_000})
    limits.llm = mock.AsyncMock(**{"translate.return_value": "translation"})
    with mock.patch.object(limits, "summarize", limits.translate), TestSystem(limits.app, rates=True) as system:
        handle = system.client.actor(limits.Digest, "1").write.start(["first", "second"])
        system.advance(59)
        assert limits.llm.translate.call_count == 1
        system.advance(1)
        assert handle.result() == ["translation"] * 2
