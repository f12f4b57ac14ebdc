"""The due times of scheduled calls."""

from datetime import UTC, datetime, timedelta
from zoneinfo import ZoneInfo

import pytest

from trilogue.client import UsageError
from trilogue.commits.calls.schedules import new_schedule, schedule_of

PARIS = ZoneInfo("Europe/Paris")


def schedule(after=None, at=None, every=None, cron=None, timezone="UTC", name=None):
    return schedule_of([*new_schedule(after, at, every, cron, timezone, name)])


def us(*fields, zone=UTC):
    return round(datetime(*fields, tzinfo=zone).timestamp() * 1e6)


def times(one, start_us, count):
    found = [one.first_us(start_us)]
    while len(found) < count:
        found.append(one.next_us(found[-1], found[-1] + 1_000))
    return found


def test_an_interval_schedule_skips_missed_times_without_shifting_later_ones():
    hourly = schedule(every=timedelta(hours=1), after=60)
    assert times(hourly, us(2030, 1, 1), 2) == [us(2030, 1, 1, 0, 1), us(2030, 1, 1, 1, 1)]
    assert hourly.next_us(us(2030, 1, 1, 0, 1), us(2030, 1, 3, 7, 30)) == us(2030, 1, 3, 8, 1)


@pytest.mark.parametrize(
    ("nickname", "first"),
    [("@hourly", (2026, 3, 4, 6)), ("@daily", (2026, 3, 5)), ("@weekly", (2026, 3, 8)), ("@monthly", (2026, 4, 1)),
     ("@yearly", (2027, 1, 1))],
)  # fmt: skip
def test_a_cron_alias_such_as_daily_is_due_at_the_start_of_its_period(nickname, first):
    assert schedule(cron=nickname).first_us(us(2026, 3, 4, 5, 30)) == us(*first)


def test_cron_follows_its_time_zone():
    weekdays = schedule(cron="0 9 * * MON-FRI", timezone="Europe/Paris")
    assert times(weekdays, us(2030, 3, 28, 12), 2) == [us(2030, 3, 29, 8), us(2030, 4, 1, 7)]


@pytest.mark.parametrize("day", [(2030, 3, 30), (2030, 10, 26)])
def test_a_daily_schedule_is_due_exactly_once_on_days_when_clocks_change(day):
    due = times(schedule(cron="30 2 * * *", timezone="Europe/Paris"), us(*day, zone=PARIS), 3)
    dates = [datetime.fromtimestamp(one / 1e6, PARIS).date() for one in due]
    assert dates == [datetime(*day).date() + timedelta(days=k) for k in range(3)]


@pytest.mark.parametrize(
    ("options", "text"),
    [
        ({}, "needs one of"),
        ({"after": 1, "cron": "* * * * *"}, "needs one of"),
        ({"at": datetime(2030, 1, 1)}, "time zone"),
        ({"every": 0}, "at least 0.01 s"),
        ({"after": float("nan")}, "seconds or a timedelta"),
        ({"after": "5"}, "seconds or a timedelta"),
        ({"cron": "daily"}, "is invalid"),
        ({"cron": "0 0 30 2 *"}, "is invalid"),
        *(({"cron": one}, "longer than its field") for one in ("*/90 * * * *", "0 1,2/36 * * *", "0 0 */45 * *")),
        *(({"cron": one}, "pass every=") for one in ("*/61 * * * * *", "0 0 1 1-12/18 *", "0 0 * * */14")),
        ({"cron": "* * * * *", "timezone": "../Mars"}, "is unknown"),
        ({"after": 1, "timezone": "Europe/Paris"}, "only to cron"),
        ({"after": 1, "name": ""}, "printable characters"),
    ],
)
def test_an_invalid_schedule_is_refused(options, text):
    with pytest.raises(UsageError, match=text):
        schedule(**options)


def test_a_stored_schedule_with_a_step_beyond_its_field_keeps_its_times():
    hourly = schedule(cron="*/60 * * * *")
    assert schedule_of([*hourly._replace(cron="*/90 * * * *")]).first_us(1) == hourly.first_us(1) == 3_600_000_000
