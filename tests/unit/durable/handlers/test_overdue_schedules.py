"""Each due time of a schedule yields a call, unless the schedule merges them."""

from dataclasses import dataclass
from datetime import UTC, datetime, timedelta

import pytest

from sizes import full_size
from trilogue import App, Context
from trilogue.client import UsageError
from trilogue.testing import TestSystem

pytestmark = pytest.mark.real_clock

NOW = datetime(2020, 1, 1, 0, 30, tzinfo=UTC)
DAY = timedelta(days=1)
DAILY = pytest.mark.parametrize("times", [{"every": DAY}, {"cron": "@daily"}, {"at": NOW + DAY, "every": DAY}], ids=str)
app = App("bank")
paid = []
keys = set()


@app.actor
@dataclass
class Account:
    def pay(self, ctx: Context, amount: int) -> None:
        paid.append((ctx.now.day, amount))
        keys.add(ctx.key)

    async def wait(self, ctx: Context, days: float, new_amount: int = 0) -> None:
        await ctx.sleep("wait", days * DAY)
        if new_amount:
            ctx.actor(self).pay.schedule(cron="@daily", name="allowance")(new_amount)

    def count(self) -> int:
        return len(paid)


@pytest.fixture
def system():
    paid.clear()
    keys.clear()
    with TestSystem(app, now=NOW, replays=False) as system:
        yield system


@pytest.fixture
def ann(system):
    return system.client.actor(Account, "ann")


@pytest.mark.sampled("programs", every=6)
@DAILY
@pytest.mark.parametrize("obstacle", ["long call", "outage"])
@pytest.mark.parametrize(("merge", "days"), [(False, [2, 3, 4, 5, 6, 7]), (True, [2, 7])])
def test_the_due_times_that_have_passed_yield_one_call_each_or_one_in_all(system, ann, times, obstacle, merge, days):
    ann.pay.schedule(**times, merge=merge)(1)
    system.settle()
    ann.wait.send(5.5) if obstacle == "long call" else system.stop(app)
    system.advance(days=5.5)
    if obstacle == "outage":
        system.start(app)
    system.advance(days=1)
    assert paid == [(day, 1) for day in days]
    assert len(keys) == len(days)
    assert [one.merge for one in ann.pay.schedules()] == [merge]


@pytest.mark.part("programs")
@DAILY
def test_overdue_calls_keep_their_place_among_other_calls_and_before_an_unschedule(system, ann, times):
    system.stop(app)
    ann.pay.schedule(**times)(1)
    system.advance(days=2.5)
    count = ann.count.start()
    system.advance(days=2)
    ann.pay.unschedule()
    system.advance(days=2)
    system.start(app)
    system.settle()
    assert (count.result(), len(paid)) == (2, 4)


@pytest.mark.part("programs")
@pytest.mark.parametrize(("new_amount", "amounts"), [(9, [1, 1, 1, 9, 9]), (1, [1] * 5)])
def test_a_long_call_that_replaces_a_schedule_loses_none_of_its_overdue_calls(system, ann, new_amount, amounts):
    ann.pay.schedule(cron="@daily", name="allowance")(1)
    ann.wait.send(3.5, new_amount)
    system.advance(days=5.5)
    assert paid == [*zip(range(2, 7), amounts, strict=True)]
    assert len(ann.pay.schedules()) == 1


def test_the_times_before_a_schedule_was_set_yield_only_its_first_call(system, ann):
    ann.pay.schedule(at=NOW - 400.5 * DAY, every=DAY)(1)
    system.advance(days=1)
    assert paid == [(31, 1), (1, 1)]


@pytest.mark.filterwarnings("ignore:.*has merged")
def test_setting_a_schedule_again_changes_only_whether_it_merges_and_warns_if_that_ends(system, ann, caplog):
    ann.pay.schedule(every=DAY, merge=True)(1)
    [before] = ann.pay.schedules()
    system.advance(hours=5)
    ann.pay.schedule(every=DAY)(1)
    assert [(one.due, one.merge) for one in ann.pay.schedules()] == [(before.due, False)]
    assert "now makes a call for each: if one call is enough, pass merge=True" in caplog.text


@pytest.mark.part("programs")
@pytest.mark.parametrize("periods", [11, full_size(1_100)])
@pytest.mark.filterwarnings("ignore:.*calls behind")
def test_a_schedule_that_is_far_behind_makes_all_its_calls_and_warns(caplog, periods):
    paid.clear()
    with TestSystem(app, replays=False, timeout_s=300) as system:
        system.stop(app)
        system.client.actor(Account, "ann").pay.schedule(every=60)(1)
        system.advance(minutes=periods + 0.5)
        system.start(app)
        system.settle()
    assert len(paid) == periods
    assert f"{periods - 1:,} calls behind: if one call is enough, pass merge=True" in caplog.text


@pytest.mark.parametrize("options", [{"after": 1, "merge": True}, {"every": 1, "merge": "no"}])
def test_only_a_repeating_schedule_can_merge(ann, options):
    with pytest.raises(UsageError, match="merge="):
        ann.pay.schedule(**options)
