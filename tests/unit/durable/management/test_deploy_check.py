"""`App.check` predicts which unfinished calls new code would park, and has no effect."""

import asyncio
from dataclasses import dataclass
from datetime import date, timedelta

import pytest

from bounded_system import system_with
from trilogue import App, Context, RetryPolicy, SyncClient
from trilogue.actors.protocol.limits import tuned
from trilogue.client import UsageError
from trilogue.client.client import parts_of
from trilogue.client.commit_io.partition_io import PartitionAccess
from trilogue.client.sync import with_client
from trilogue.testing import TestSystem

pytestmark = pytest.mark.real_clock

effects = []
outages = set()


@pytest.fixture(autouse=True)
def _clean():
    effects.clear()
    outages.clear()


def act(what, amount):
    if what in outages:
        raise ConnectionError(what)
    effects.append((what, amount))


def shop(*, fee=0, charges=True, bug=False, tip=0):
    """Orders of at least 100 pay the `fee`."""
    app = App("shop")

    @app.actor
    @dataclass
    class Courier:
        async def deliver(self, ctx: Context) -> None:
            await ctx.sleep("drive", timedelta(days=1))

    @app.actor(retry=RetryPolicy(attempts=3, first_delay_s=86_400))
    @dataclass
    class Order:
        async def place(self, ctx: Context, amount: int, how: str) -> None:
            if bug:
                raise KeyError(ctx.id)
            if charges:
                await ctx.once("charge", act, "charge", amount + fee * (amount >= 100))
            await ctx.once("tip", act, "tip", tip)
            ctx.emit("paid")
            if how == "sleep":
                await ctx.sleep("cool off", timedelta(days=1))
            elif how == "signal":
                await ctx.receive("approval", timeout=timedelta(days=1))
            elif how == "children":
                await asyncio.gather(*(ctx.actor(Courier, f"{ctx.id}-{n}").deliver() for n in range(2)))
            await ctx.once("ship", act, how, amount)

    return app, Order


WAITS = "sleep", "signal", "children", "retry"


def begin(system, order):
    outages.add("retry")
    system.allow_failures()
    for how in WAITS:
        for amount in (10, 100):
            system.client.actor(order, f"{how}-{amount}").place.send(amount, how)
    system.settle()
    outages.clear()


def parked_after_deploy(system, app):
    system.start(app)
    system.advance(days=10)
    return {one.session for one in system.failures}


def sessions_in(report):
    return {session for reason in report.reasons for session in reason.calls}


@pytest.mark.sampled("programs", every=2)
@pytest.mark.parametrize(
    ("edit", "amounts"), [({}, ()), ({"fee": 1}, (100,)), ({"charges": False}, (10, 100)), ({"bug": True}, (10, 100))]
)
def test_the_calls_that_it_reports_are_those_that_park(edit, amounts):
    (old, order), (new, _) = shop(), shop(**edit)
    with TestSystem(old, partitions=2, replays=False) as system:
        begin(system, order)
        report = new.check(system.client)
        assert report.tried == 12  # With the couriers.
        assert len(report.reasons) == bool(amounts), report.reasons
        assert sessions_in(report) == {f"Order/{how}-{amount}" for how in WAITS for amount in amounts}
        assert parked_after_deploy(system, new) == sessions_in(report)


@pytest.mark.part("programs")
def test_it_runs_no_step_and_writes_nothing():
    app, order = shop()
    with TestSystem(app, replays=False) as system:
        begin(system, order)
        system.stop(app)
        before, seqs = [*effects], last_seqs(system)
        assert app.check(system.client).tried == 12
        assert shop(fee=1)[0].check(system.client).reasons
        assert (effects, last_seqs(system)) == (before, seqs)


def last_seqs(system):
    """Return the last seq of every session, including the internal ones."""

    async def read(client):
        return {one.session: one.last_seq async for one in PartitionAccess(parts_of(client), 0).named("")}

    return with_client(system.client, read)


@pytest.mark.sampled("programs", every=2)
@pytest.mark.parametrize("is_deployed", [False, True])
def test_an_accepted_reason_lets_all_its_calls_go_on(is_deployed):
    (old, order), (new, _) = shop(), shop(fee=1)
    with TestSystem(old, replays=False) as system:
        begin(system, order)
        if is_deployed:
            assert len(parked_after_deploy(system, new)) == 4
        [reason] = new.check(system.client).reasons
        assert reason.needs_choice
        accepted = new.check(system.client, anyway=[reason.id])
        assert (accepted.accepted, accepted.reasons) == (4, [])
        assert parked_after_deploy(system, new) == set()
    assert sorted(effects) == sorted(
        (what, amount * (what != "tip")) for how in WAITS for what in ("charge", "tip", how) for amount in (10, 100)
    )


@pytest.mark.part("programs")
def test_accepting_one_reason_leaves_the_others():
    (old, order), (new, _) = shop(), shop(fee=1, tip=1)
    with TestSystem(old, replays=False) as system:
        begin(system, order)
        [of_fee] = [one for one in new.check(system.client).reasons if "charge" in one.text]
        [left] = new.check(system.client, anyway=[of_fee.id]).reasons
        assert left.text == "Order.place: step 'tip' has other arguments (amount)"
        assert {*left.calls} == {f"Order/{how}-10" for how in WAITS}
        assert parked_after_deploy(system, new) == {*left.calls}


@pytest.mark.part("programs")
@pytest.mark.parametrize("edit", [{"fee": 1}, {"charges": False}])
def test_a_choice_before_the_deploy_suits_the_old_code_too_and_accepts_no_later_edit(edit):
    (old, order), (new, _), (later, _) = shop(), shop(**edit), shop(**edit, tip=1)
    with TestSystem(old, replays=False) as system:
        begin(system, order)
        assert not new.check(system.client, anyway=[one.id for one in new.check(system.client).reasons]).reasons
        assert not old.check(system.client).reasons
        system.retry("Order/sleep-100")
        system.settle()
        assert not new.check(system.client).reasons
        assert len(sessions_in(report := later.check(system.client))) == 8
        assert parked_after_deploy(system, later) == sessions_in(report)


@pytest.mark.part("programs")
def test_an_added_step_runs_once_it_is_accepted_and_deployed():
    (old, order), (new, _) = shop(charges=False), shop()
    with TestSystem(old, replays=False) as system:
        begin(system, order)
        report = new.check(system.client)
        assert len(sessions_in(report)) == 8
        assert not new.check(system.client, anyway=[one.id for one in report.reasons]).reasons
        assert "charge" not in dict(effects)
        assert parked_after_deploy(system, new) == set()
    assert sorted(amount for what, amount in effects if what == "charge") == [10] * 4 + [100] * 4


def test_a_write_through_a_client_outside_of_steps_is_reported_and_not_made():
    def version(client=None):
        app = App("mail")

        @app.actor
        @dataclass
        class Letter:
            async def post(self, ctx: Context) -> None:
                await ctx.once("write", act, "write", 1)
                if client is not None:
                    client.send("outbox", b"hello")
                await ctx.sleep("rest", timedelta(days=1))

        return app, Letter

    old, letter = version()
    with TestSystem(old, replays=False) as system, SyncClient("other") as other:
        system.client.actor(letter, "1").post.send()
        system.settle()
        [reason] = version(other)[0].check(system.client).reasons
        assert (reason.text, system.client.history("outbox")) == ("Letter.post: its replay raises UsageError", [])


def account(change=None):
    app = App("bank")
    money, text = date if change == "state" else int, int if change == "parameter" else str

    @dataclass
    class Account:
        balance: money | None = None

        def deposit(self) -> None:
            self.balance = 5

        async def close(self, ctx: Context, reason: text) -> None:
            await ctx.sleep("notice", timedelta(days=1))

        def notify(self) -> None:
            effects.append("notified")
            raise ConnectionError

    if change == "method":
        del Account.close, Account.notify
    if change == "class":
        Account.__name__ = Account.__qualname__ = "Wallet"
    return app, app.actor(Account)


@pytest.mark.parametrize(
    ("change", "words", "ids"),
    [
        (None, "", ""),
        ("state", "state cannot be loaded", "ab"),
        ("method", "method is gone", "ab"),
        ("parameter", "arguments do not fit", "a"),
        ("class", "no class or pattern for Account/", "ab"),
    ],
)
def test_code_that_cannot_load_a_call_is_reported_and_a_method_without_a_journal_does_not_run(change, words, ids):
    old, cls = account()
    with TestSystem(old, replays=False) as system:
        system.allow_failures()
        first, second = (system.client.actor(cls, id) for id in "ab")
        first.deposit(), second.deposit()
        first.close.send("moving"), second.notify.send()
        system.settle()
        before = [*effects]
        report = account(change)[0].check(system.client)
        assert (report.tried, sessions_in(report), effects) == (2, {f"Account/{id}" for id in ids}, before)
        assert all(words in one.text and not one.needs_choice for one in report.reasons)


@pytest.mark.part("programs")
def test_sleeping_handlers_scheduled_calls_and_large_journals_are_tried():
    def version(amount):
        app = App("mixed")

        async def work(ctx, steps=1):
            for number in range(steps):
                await ctx.once(f"work {number}", act, "work", amount)
            await ctx.sleep("rest", timedelta(days=1))

        @app.on("inbox/*")
        async def handle(event, ctx):
            await work(ctx)

        @app.actor
        @dataclass
        class Job:
            async def run(self, ctx: Context, steps: int, data: bytes = b"") -> None:
                await work(ctx, steps)

        return app, Job

    (old, job), (new, _) = version(1), version(2)
    with TestSystem(old, replays=False) as system:
        system.allow_failures()
        system.client.send("inbox/1", b"hello")
        system.client.actor(job, "long").run.send(300)
        system.client.actor(job, "large").run.start(1, bytes(3 << 20))
        system.client.actor(job, "scheduled").run.schedule(after=60)(1)
        system.advance(hours=1)
        assert old.check(system.client) == (4, 0, [], {})
        assert sessions_in(new.check(system.client)) == {"inbox/1", "Job/long", "Job/large", "Job/scheduled"}


@pytest.mark.part("programs")
def test_it_reads_more_than_one_page_of_calls():
    (old, order), (new, _) = shop(), shop(fee=1)
    with system_with(tuned(checked_sessions_max=20), old, replays=False) as system:
        for number in range(90, 135):
            system.client.actor(order, str(number)).place.send(number, "sleep")
        system.settle()
        report = new.check(system.client)
    assert (report.tried, [len(one.calls) for one in report.reasons]) == (45, [35])


def test_an_app_that_has_never_run_passes_and_a_choice_needs_its_reasons():
    app, _ = shop()
    with TestSystem() as system:
        assert app.check(system.client) == (0, 0, [], {})
        with pytest.raises(UsageError, match="ids of the reasons"):
            app.check(system.client, anyway=True)
