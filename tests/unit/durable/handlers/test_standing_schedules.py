"""A schedule replaces another only by its name, and a program may set its schedules at each start."""

from dataclasses import dataclass
from datetime import UTC, datetime, timedelta

import pytest

from trilogue import App, Context
from trilogue.client import UsageError
from trilogue.commits.calls import schedule_rules
from trilogue.testing import TestSystem

pytestmark = pytest.mark.real_clock

NOW = datetime(2020, 1, 1, tzinfo=UTC)
DAY = timedelta(days=1)
app = App("bank")
paid = []


@app.actor
@dataclass
class Account:
    def pay(self, payee: str, amount: int = 1) -> None:
        paid.append(payee)

    def order(self, ctx: Context, payee: str) -> None:
        ctx.actor(self).pay.schedule(every=DAY)(payee)

    def order_at(self, ctx: Context, at: datetime) -> None:
        ctx.actor(self).pay.schedule(at=at, name="launch")("launch")

    def order_for(self, ctx: Context, other: str, payee: str) -> None:
        ctx.actor(Account, other).pay.schedule(every=DAY)(payee)


@pytest.fixture
def system():
    paid.clear()
    with TestSystem(app, now=NOW) as system:
        yield system


@pytest.fixture
def ann(system):
    return system.client.actor(Account, "ann")


def test_a_method_cannot_replace_a_repeating_schedule_without_a_name(system, ann):
    ann.order("landlord")
    with pytest.raises(UsageError, match="name="):
        ann.order("gym")
    system.advance(days=2)
    assert paid == ["landlord"] * 2


@pytest.mark.parametrize("has_worker", [True, False])
@pytest.mark.parametrize(("every", "payee"), [(DAY, "gym"), (2 * DAY, "landlord")])
def test_a_client_learns_at_once_that_it_cannot(system, ann, has_worker, every, payee):
    if not has_worker:
        system.stop(app)
    ann.pay.schedule(every=DAY)("landlord")
    system.settle()
    with pytest.raises(UsageError, match="unschedule"):
        ann.pay.schedule(every=every)(payee)
    ann.pay.unschedule()
    ann.pay.schedule(every=every)(payee)
    if not has_worker:
        system.start(app)
    system.advance(days=2)
    assert paid == [payee] * (2 * DAY // every)


def test_another_actors_second_schedule_parks_the_actor_and_keeps_the_first(system, ann):
    system.allow_failures()
    for payee in "landlord", "gym":
        system.client.actor(Account, "bob").order_for("ann", payee)
    system.advance(hours=1)
    assert "already has another repeating schedule" in str(system.failures[0].error)
    system.skip("Account/ann")
    system.advance(days=1)
    assert paid == ["landlord"]


def test_the_same_repeating_schedule_may_be_set_again_in_any_spelling(system, ann):
    ann.pay.schedule(every=DAY)("landlord")
    system.advance(hours=12)
    ann.pay.schedule(every=86_400)(amount=1, payee="landlord")
    ann.order("landlord")
    system.advance(hours=12)
    assert paid == ["landlord"]


@pytest.mark.part("programs")
@pytest.mark.parametrize("at", [NOW - DAY, NOW + DAY / 2])
@pytest.mark.parametrize("is_own", [True, False])
def test_a_named_schedule_runs_once_however_often_it_is_set(system, ann, at, is_own):
    for _ in range(4):
        ann.order_at(at) if is_own else ann.pay.schedule(at=at, name="launch")("launch")
        system.advance(days=1)
        ann.pay("other call")
        system.crash()
    assert paid.count("launch") == 1


def test_a_named_schedule_with_another_time_or_other_arguments_runs(system, ann):
    for days, payee in (2, "a"), (1, "a"), (1, "b"):
        ann.pay.schedule(at=NOW - days * DAY, name="launch")(payee)
        system.settle()
    assert paid == ["a", "a", "b"]


@pytest.mark.part("programs")
def test_a_past_schedule_whose_run_may_be_forgotten_is_refused(system, ann):
    for k in range(schedule_rules.RUNS_MAX - 2):  # These are the newest, so they leave room for two others.
        ann.pay.schedule(at=NOW - DAY, name=f"other {k}")("other")
    system.settle()
    paid.clear()

    def set_for(days):
        ann.pay.schedule(at=NOW - days * DAY, name=str(days))(str(days))
        system.settle()

    for days in 5, 4, 3, 4, 3:
        set_for(days)
    with pytest.raises(UsageError, match="may have run already"):
        set_for(5)
    set_for(2)
    assert paid == ["5", "4", "3", "2"]
