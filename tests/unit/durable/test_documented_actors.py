"""The examples of the guides on actors work as described. `e2e/test_ray_pages.py` runs the one that needs Ray."""

import asyncio
import logging
import re
import smtplib
import sys
from dataclasses import dataclass
from datetime import datetime, timedelta
from decimal import Decimal
from types import ModuleType
from unittest import mock
from zoneinfo import ZoneInfo

import httpx
import pytest

from manual import ROOT, block_with
from trilogue import App, CallTimeout, Context, SyncClient, launch
from trilogue.cli import main as cli
from trilogue.client import ConflictingKey
from trilogue.cluster import DeadLetter, TerminalError
from trilogue.testing import TestSystem, at_every_crash_point

pytestmark = pytest.mark.real_clock

GUIDES = ("classes", "calling", "errors", "steps", "children", "schedules", "changing-code")
"""The guides whose examples form one module."""
TEXT = "".join((ROOT / f"docs/guides/actors/{name}.md").read_text() for name in GUIDES)
SERVICES = ("flight", "hotel", "car")


def module_of(name, *examples):
    module = sys.modules[name] = ModuleType(name)
    for example in examples:
        exec(compile(example, f"<{name}>", "exec", dont_inherit=True), vars(module))
    return module


TESTED_ELSEWHERE = re.compile(r"import ray|def count_users\(")  # These need Ray or a database.
EXAMPLES = [one for one in re.findall(r"```python\n(.*?)```", TEXT, re.DOTALL) if not TESTED_ELSEWHERE.search(one)]
page = module_of("documented_actors", *EXAMPLES, block_with("class Purse:"))


@pytest.fixture
def system():
    page.mail, page.payments, page.airline, page.rental = mock.AsyncMock(), mock.Mock(), mock.Mock(), mock.Mock()
    page.model = mock.Mock(**{"summarize.side_effect": str.upper})
    page.mail.send.return_value = None
    page.airline.book.return_value = page.airline.cancel.return_value = page.rental.book.return_value = None
    with TestSystem(page.app, resources={page.web: None}, timeout_s=600) as system:
        yield system


def state(system, session):
    system.settle()
    return page.app.state(system.client, session)


def test_an_account_transfers_only_what_it_has(system):
    assert asyncio.run(page.pay_ann()) == 10
    ann = system.client.actor(page.Account, "ann")
    ann.transfer("bob", Decimal(3))
    with pytest.raises(TerminalError, match="not enough money"):
        ann.transfer("bob", Decimal(8))
    assert (ann.statement(), state(system, "Account/bob").balance) == (7, 3)


@pytest.mark.part("programs")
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


@pytest.mark.part("programs")
@at_every_crash_point
def test_the_saga_books_everything(system):
    system.client.actor(page.Trip, 1).book()
    assert counts(system) == [1, 1, 1]


@pytest.mark.part("programs")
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


@pytest.mark.part("programs")
@at_every_crash_point
def test_the_basket_reserves_its_item_once(system):
    assert system.client.actor(page.Basket, 1).check_out("tea") == 2
    assert system.client.actor(page.Stock, "tea").left() == 1


@pytest.mark.part("programs")
@at_every_crash_point
def test_the_fan_out_calls_each_actor_once(system):
    fan_out(system, 3)


@pytest.mark.sampled("programs", every=4)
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


def with_client(system, function, *arguments):
    async def main():
        async with system.async_client() as client:
            return await function(client, *arguments)

    return asyncio.run(main())


def test_an_invoice_is_paid_once(system):
    system.client.actor(page.Account, "ann").deposit(Decimal(10))
    for _ in range(2):
        assert with_client(system, page.pay_invoice, "7", Decimal(3)) == 3
    with pytest.raises(ConflictingKey):
        with_client(system, page.pay_invoice, "7", Decimal(4))
    assert state(system, "Account/ann").balance == 7


def test_a_caller_catches_the_methods_error(system):
    assert with_client(system, page.try_to_withdraw, Decimal(1)) == "refused: not enough money"


@pytest.mark.parametrize(
    ("error", "type_name", "attempts"),
    [(smtplib.SMTPRecipientsRefused({}), "UnknownRecipient", 1), (ConnectionError(), "ConnectionError", 5)],
)
def test_the_newsletter_retries_all_but_a_refused_recipient(system, error, type_name, attempts):
    page.mail.send.side_effect = error
    delivery = system.client.actor(page.Newsletter, 1).deliver.start("hello")
    system.advance(hours=1)
    with pytest.raises((page.UnknownRecipient, ConnectionError)) as failed:
        delivery.result()
    assert (failed.value.type_name, page.mail.send.call_count) == (type_name, attempts)


def test_a_terminal_error_in_a_one_way_call_parks_the_actor_at_once(system):
    system.allow_failures()
    page.mail.send.side_effect = smtplib.SMTPRecipientsRefused({})
    system.client.actor(page.Newsletter, 1).deliver.send("hello")
    system.settle()
    assert [(one.attempts, one.is_parked) for one in system.failures] == [(1, True)]


@pytest.mark.parametrize(
    ("status", "error", "attempts"), [(404, TerminalError, 1), (429, httpx.HTTPStatusError, 5), (503, httpx.HTTPStatusError, 5)]
)
def test_the_purchase_retries_only_server_errors_and_rate_limits(system, status, error, attempts):
    response = httpx.Response(status, request=httpx.Request("POST", "https://supplier.example/orders"))
    with mock.patch.object(httpx, "post", return_value=response) as post:
        order = system.client.actor(page.Purchase, 1).order.start("tea")
        system.advance(minutes=1)
        with pytest.raises(error):
            order.result()
    assert post.call_count == attempts


def test_a_replay_sends_the_stored_summary(system):
    system.crash("before_step", name="mail")
    system.client.actor(page.Article, 1).announce("tea")
    assert (page.model.summarize.call_count, page.mail.send.call_args_list) == (1, [mock.call("New: TEA")])


@pytest.mark.part("programs")
@at_every_crash_point
def test_the_digest_has_each_summary(system):
    assert system.client.actor(page.Digest, 1).build(["a", "b", "a"]) == ["A", "B", "A"]


def test_the_allowance_is_paid_each_monday_however_often_it_is_set(system):
    for _ in range(2):
        with_client(system, page.set_allowance, Decimal(5))
    system.settle()
    deposit = system.client.actor(page.Account, "ann").deposit
    [allowance] = deposit.schedules()
    due = allowance.due.astimezone(ZoneInfo("Europe/Paris"))
    assert (allowance.name, due.weekday(), due.hour) == ("allowance", 0, 9)
    system.advance(to=allowance.due + timedelta(days=8))
    deposit.unschedule("allowance")
    system.advance(days=14)
    assert state(system, "Account/ann").balance == 10


@pytest.mark.part("programs")
def test_at_most_eight_downloads_run_at_once(system):
    running, counts = set(), []

    async def get(url):
        running.add(url)
        counts.append(len(running))
        await asyncio.sleep(0.2)
        running.remove(url)
        return httpx.Response(200, text=url)

    system.start(page.app, resources={page.web: mock.Mock(get=get)})
    handles = [system.client.actor(page.Download, k).size.start(f"/{k:02}") for k in range(20)]
    assert [one.result() for one in handles] == [3] * 20
    assert max(counts) == 8


def test_a_cart_keeps_its_nested_values():
    carts = module_of("documented_carts", block_with('App("carts")', "class Line:"))
    with TestSystem(carts.app) as system:
        for _ in range(2):
            system.client.actor(carts.Cart, 1).add("tea", Decimal("2.50"))
        cart = carts.app.state(system.client, "Cart/1")
    assert cart.lines == {"tea": carts.Line(Decimal("2.50"), 2)}
    assert isinstance(cart.changed_at, datetime)


def test_a_chat_returns_its_last_turns():
    chats = module_of("documented_chats", block_with("turns: DurableList[Turn]", "counts: DurableDict"))
    turns = [chats.Turn("ann", str(k)) for k in range(21)]
    with TestSystem(chats.app) as system:
        assert [system.client.actor(chats.Chat, 1).say(turn) for turn in turns][-1] == turns[1:]
        assert chats.app.state(system.client, "Chat/1").counts == {"ann": 21}


def test_a_purse_converts_its_euros_once():
    before = App("bank")

    @before.actor(name="Purse")
    @dataclass
    class OldPurse:
        euros: Decimal = Decimal(0)
        legacy_flag: bool = True

        def add(self, euros: Decimal) -> None:
            self.euros += euros

    with TestSystem(before) as system:
        system.client.actor(OldPurse, 1).add(Decimal("2.50"))
        system.start(page.app)
        assert [system.client.actor(page.Purse, 1).add(1) for _ in range(2)] == [251, 252]


def test_the_guides_test_of_a_deploy_passes():
    page.mail, page.payments = mock.Mock(**{"send.return_value": None}), mock.Mock(**{"charge.return_value": None})
    page.test_a_subscription_gets_only_its_future_reminders()


class Shipping:
    """Versions of the example with a bug, which share their services."""

    def __init__(self):
        self.carrier = mock.Mock(**{"buy_label.return_value": {"tracking": "X1"}})
        self.mail = mock.Mock(**{"send.return_value": None})

    def version(self, *replacements):
        code = block_with('label["trackng"]')
        for old, new in replacements:
            assert old in code
            code = code.replace(old, new)
        imports = "from datetime import timedelta; from trilogue import Client, RetryPolicy, retried"
        module = module_of(
            "documented_shipments", block_with("def statement("), imports, code, block_with("def resume_shipments(")
        )
        module.carrier, module.mail = self.carrier, self.mail
        return module

    def counts(self):
        return self.carrier.buy_label.call_count, self.mail.send.call_count


FIX = "trackng", "tracking"
WITH_POLICY = "attempts=1", "attempts=None"


@pytest.fixture
def shipping():
    return Shipping()


@pytest.fixture
def operate(trilogue_system, tmp_path, monkeypatch):
    """Return a function that runs the guide's command with this text."""
    (token := tmp_path / "token").write_text(trilogue_system.token)
    token.chmod(0o600)
    monkeypatch.setenv("TRILOGUE_TOKEN_FILE", str(token))
    trilogue_system.allow_failures()

    def run(text, *options):
        [command] = re.findall(rf"trilogue (handlers retry [^`\n]*{text}[^`\n]*)", TEXT)
        assert cli.run([*command.split(), *options, "--address", trilogue_system.address]) == 0

    return run


@pytest.mark.part("programs")
@pytest.mark.parametrize("hurries", [False, True])
def test_a_fixed_shipment_continues_without_a_second_label(trilogue_system, shipping, operate, hurries):
    system, faulty = trilogue_system, shipping.version(WITH_POLICY)
    system.start(faulty.app)
    handle = system.client.actor(faulty.Shipment, 17).ship.start("Oslo")
    system.advance(hours=4)
    [failure] = system.failures
    assert ("KeyError" in failure.error, failure.attempts > 40, handle.done()) == (True, True, False)
    system.start(shipping.version(WITH_POLICY, FIX).app)
    if hurries:
        operate("Shipment/17")
    system.advance(minutes=0 if hurries else 2)
    assert handle.done()
    assert (handle.result(), shipping.counts()) == ("X1", (1, 1))


@pytest.mark.part("programs")
def test_a_parked_shipment_continues_after_a_fix_and_a_retry(trilogue_system, shipping, operate):
    system, faulty = trilogue_system, shipping.version()
    system.start(faulty.app)
    system.client.actor(faulty.Shipment, 17).ship.send("Oslo")
    system.advance(hours=4)
    system.start(shipping.version(FIX).app)
    system.settle()
    assert [one.is_parked for one in system.failures] == [True]
    operate("Shipment/17")
    system.settle()
    assert (system.failures, shipping.counts()) == ([], (1, 1))


@pytest.mark.parametrize("renames", [False, True])
def test_a_sleeping_shipment_wakes_with_the_new_code_unless_a_step_is_renamed(trilogue_system, shipping, renames):
    system, faulty = trilogue_system, shipping.version()
    system.start(faulty.app)
    handle = system.client.actor(faulty.Shipment, 17).ship.start("Oslo")
    system.advance(hours=1)
    if renames:
        system.allow_failures()
        system.start(shipping.version(FIX, ('"buy label"', '"buy label 2"')).app)
        system.advance(hours=1)
        [failure] = system.failures
        assert (failure.is_parked, "step 'buy label' is recorded" in failure.error, shipping.counts()) == (True, True, (1, 0))
    system.start(shipping.version(FIX).app)
    system.advance(hours=1)
    assert (handle.result(), shipping.counts()) == ("X1", (1, 1))


@pytest.mark.parametrize("way", ["command", "listing", "handle"])
def test_a_failed_shipment_is_resumed_without_a_second_label(trilogue_system, shipping, operate, way):
    system, faulty = trilogue_system, shipping.version()
    system.start(faulty.app)
    handle = system.client.actor(faulty.Shipment, 17).ship.start("Oslo")
    system.advance(hours=2)
    with pytest.raises(KeyError):
        handle.result()
    fixed = shipping.version(FIX)
    system.start(fixed.app)

    async def resume():
        async with system.async_client() as client:
            await (fixed.resume_shipments(client) if way == "listing" else fixed.resume_shipment(client, "17", handle.seq))

    if way == "command":
        operate("--status failed --error-type", "--yes")
    else:
        asyncio.run(resume())
    system.settle()
    assert shipping.counts() == (1, 1)
    assert handle.resume().result() == "X1"


def test_swapped_steps_get_their_recorded_results(trilogue_system):
    """This is the example of guides/actors/changing-code.md."""
    app, names, runs = App("swaps"), ["reserve", "charge"], []

    @app.actor
    @dataclass
    class Order:
        async def place(self, ctx: Context) -> list[str]:
            results = [await ctx.once(name, lambda name: runs.append(name) or name, name) for name in names]
            await ctx.sleep("delivery", 3600)
            return results

    trilogue_system.start(app)
    handle = trilogue_system.client.actor(Order, 1).place.start()
    trilogue_system.settle()
    names.reverse()
    trilogue_system.advance(hours=1)
    assert (handle.result(), runs) == (["charge", "reserve"], ["reserve", "charge"])


def test_an_awaited_call_times_out_behind_a_sleeping_call_unless_it_has_no_timeout(trilogue_system):
    """This is the example of guides/actors/children.md."""
    app = App("naps")

    @app.actor
    @dataclass
    class Sleeper:
        async def nap(self, ctx: Context, seconds: int) -> None:
            await ctx.sleep("nap", seconds)

        async def visit(self, ctx: Context, is_patient: bool) -> None:
            nap = ctx.actor(Sleeper, "host").nap
            await (nap.options(timeout_s=None) if is_patient else nap)(0)

    system = trilogue_system
    system.start(app)
    system.client.actor(Sleeper, "host").nap.start(3600)
    hasty, patient = (system.client.actor(Sleeper, k).visit.start(bool(k)) for k in range(2))
    system.advance(minutes=2)
    assert (hasty.done(), patient.done()) == (True, False)
    with pytest.raises(Exception, match="CallTimeout") as failed:
        hasty.result()
    assert not isinstance(failed.value, CallTimeout)
    system.advance(hours=1)
    patient.result()


def assert_report_was_logged(capsys, caplog):
    key = "reports/Report/q3/1"
    assert capsys.readouterr().out == f"running {key}\n" * 2
    assert [one.getMessage() for one in caplog.records if one.name == "reports"] == [
        f"{key} has started",
        f"{key} is published",
    ]


def test_pytest_captures_a_reports_output_and_a_replay_repeats_what_is_outside_of_steps(capsys, caplog):
    reports = module_of("documented_reports", block_with("def configure_logging("))
    caplog.set_level(logging.INFO, "reports")
    with TestSystem(reports.app, replays=False) as system:  # It counts the lines that production prints.
        system.client.actor(reports.Report, "q3").publish.start()
        system.advance(hours=1)
    assert_report_was_logged(capsys, caplog)


@pytest.mark.part("programs")
def test_a_worker_in_a_thread_writes_to_the_programs_output(tmp_path, capsys, caplog):
    reports = module_of("documented_reports", block_with("def configure_logging(").replace("3600", "2"))
    caplog.set_level(logging.INFO, "reports")
    with launch(data=tmp_path / "data", in_process=True, allow_tmpfs=True), reports.app.start(), SyncClient() as client:
        client.actor(reports.Report, "q3").publish()
    assert_report_was_logged(capsys, caplog)
