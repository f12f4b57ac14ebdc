"""The examples of docs/guides/actors/classes.md work as the page describes them. `e2e/test_ray_pages.py` runs the one that needs Ray."""

from __future__ import annotations

import asyncio
import re
import sys
from datetime import timedelta
from decimal import Decimal
from pathlib import Path
from types import ModuleType
from unittest import mock

import httpx
import pytest

from trilogue.cluster import DeadLetter, TerminalError
from trilogue.testing import TestSystem, at_every_crash_point

PAGE = (Path(__file__).parents[3] / "docs/guides/actors/classes.md").read_text()
SERVICES = ("flight", "hotel", "car")

page = sys.modules["documented_actors"] = ModuleType("documented_actors")
for example in re.findall(r"```python\n(.*?)```", PAGE, re.DOTALL):
    if "import ray" not in example:
        exec(compile(example, "actors.md", "exec", dont_inherit=True), vars(page))


@pytest.fixture
def system():
    page.mail, page.payments, page.airline, page.rental = mock.AsyncMock(), mock.Mock(), mock.Mock(), mock.Mock()
    page.airline.book.return_value = page.airline.cancel.return_value = page.rental.book.return_value = None
    with TestSystem(page.app, resources={page.web: None}, timeout_s=600) as system:
        yield system


def state(system, session):
    system.settle()
    return page.app.state(system.client, session)


def test_every_example_is_python():
    assert set(re.findall(r"^```(\w+)", PAGE, re.MULTILINE)) == {"python"}


def test_an_account_transfers_only_what_it_has(system):
    assert asyncio.run(page.pay_ann()) == 10
    ann = system.client.actor(page.Account, "ann")
    ann.transfer("bob", Decimal(3))
    with pytest.raises(TerminalError, match="not enough money"):
        ann.transfer("bob", Decimal(8))
    assert (ann.statement(), state(system, "Account/bob").balance) == (7, 3)


def test_a_deposit_is_taken_back_only_while_it_waits(system):
    async def take_back(handle):
        async with system.async_client() as client:
            return await page.take_back_deposit(client, "ann", handle.seq)

    ann = system.client.actor(page.Account, "ann")
    first = ann.deposit.start(Decimal(1))
    system.settle()
    system.stop(page.app)
    second = ann.deposit.start(Decimal(20))
    assert (first.done(), second.done()) == (True, False)
    assert (asyncio.run(take_back(first)), asyncio.run(take_back(second))) == (False, True)
    with pytest.raises(TerminalError) as cancelled:
        second.result()
    assert cancelled.value.type_name == "CallCancelled"
    system.start(page.app)
    assert ann.deposit(Decimal(300)) == 301


def test_the_mailer_gives_up_after_its_methods_attempts_and_leaves_a_dead_letter(system):
    system.allow_failures()
    page.mail.send.side_effect = ConnectionError("no mail today")
    system.client.actor(page.Mailer, 1).deliver.send("hello")
    system.advance(hours=1)
    [letter] = [DeadLetter.from_bytes(message.body) for message in system.client.history("failed-calls")]
    assert "no mail today" in letter.error
    assert page.mail.send.call_args_list == [mock.call("hello")] * 5


def test_a_program_with_the_systems_token_calls_the_internal_method(system):
    system.client.actor(page.Wallet, 1).credit(5)
    assert state(system, "Wallet/1").coins == 5


def counts(system):
    return [state(system, f"Stock/{name}").count for name in SERVICES]


@at_every_crash_point
def test_the_saga_books_everything(system):
    system.client.actor(page.Trip, 1).book()
    assert counts(system) == [1, 1, 1]


@at_every_crash_point
def test_the_saga_undoes_its_bookings_if_the_last_one_fails(system):
    system.client.actor(page.Stock, "car").reserve(2)
    with pytest.raises(TerminalError, match="sold out"):
        system.client.actor(page.Trip, 1).book()
    assert counts(system) == [2, 2, 0]


def fan_out(system, actors):
    assert system.client.actor(page.Shop, 1).total.options(timeout_s=None)([*map(str, range(actors))]) == 2 * actors
    system.settle()
    assert [one.last_seq for one in system.client.sessions("Stock/*", limit=actors + 1)] == [1] * actors


@at_every_crash_point
def test_the_fan_out_calls_each_actor_once(system):
    fan_out(system, 3)


@pytest.mark.parametrize("at", ["before_send", "after_send", "before_commit", "after_commit"])
def test_a_fan_out_to_500_actors_survives_a_crash_halfway(system, at):
    system.crash(at, nth=250)
    fan_out(system, 500)


def test_the_collector_receives_results_and_errors(system):
    system.client.actor(page.Account, "ann").deposit(Decimal(10))
    for _ in range(2):
        system.client.actor(page.Collector, 1).collect("ann", Decimal(6))
    assert state(system, "Collector/1") == page.Collector(Decimal(6), "TerminalError: not enough money")


def test_a_trial_expires_after_thirty_days_without_a_subscription(system):
    for name in ("ann", "bob"):
        system.client.actor(page.Trial, name).begin()
    system.advance(days=29)
    [expiry] = system.client.actor(page.Trial, "ann").expire.schedules()
    assert round((expiry.due - system.now) / timedelta(hours=1)) == 24
    system.client.actor(page.Trial, "bob").subscribe()
    assert state(system, "Trial/ann").is_active
    system.advance(days=2)
    assert [state(system, f"Trial/{name}").is_active for name in ("ann", "bob")] == [False, True]


@pytest.mark.parametrize(("crash", "charges"), [("after_step", 2), ("before_commit", 1)])
def test_an_invoice_repeats_its_charge_only_before_it_is_stored_and_with_the_same_key(system, crash, charges):
    page.payments.charge.return_value = "receipt 1"
    system.crash(crash)
    assert system.client.actor(page.Invoice, 1).charge(Decimal(5)) == "receipt 1"
    first = page.payments.charge.call_args_list[0]
    assert first == mock.call(Decimal(5), idempotency_key=mock.ANY)
    assert page.payments.charge.call_args_list == [first] * charges


def test_a_holiday_cancels_its_flight_after_three_attempts_to_book_a_car(system):
    system.allow_failures()
    page.rental.book.side_effect = ConnectionError("no answer")
    booking = system.client.actor(page.Holiday, 1).book.start()
    system.advance(minutes=1)
    with pytest.raises(ConnectionError, match="no answer"):
        booking.result()
    assert (page.airline.book.call_count, page.rental.book.call_count, page.airline.cancel.call_count) == (1, 3, 1)


def test_pages_share_the_workers_http_client_which_is_closed_with_the_worker():
    clients = []

    async def get(client, url):
        clients.append(client)
        return httpx.Response(200, text=f"the page at {url}")

    with mock.patch.object(httpx.AsyncClient, "get", get), TestSystem(page.app, timeout_s=600) as system:
        for name in ("a", "b"):
            system.client.actor(page.Page, name).fetch(f"/{name}")
        assert state(system, "Page/b").text == "the page at /b"
        first, second = clients
        assert first is second
        assert not first.is_closed
    assert first.is_closed
