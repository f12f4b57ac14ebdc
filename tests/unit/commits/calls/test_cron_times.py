"""Cron schedules on the days when clocks change, against an oracle that watches a local clock minute by minute."""

from datetime import UTC, datetime, timedelta
from functools import cache
from zoneinfo import ZoneInfo

import pytest

from trilogue.commits.calls.schedules import new_schedule

MINUTE = timedelta(minutes=1)
CHANGES = [
    ("Europe/Paris", "2024-03-31"),
    ("Europe/Paris", "2024-10-27"),
    ("America/New_York", "2024-03-10"),
    ("America/New_York", "2024-11-03"),
    ("Europe/Dublin", "2024-10-27"),  # Its winter time is the exception to its standard time.
    ("Australia/Lord_Howe", "2024-04-07"),  # By half an hour.
    ("Australia/Lord_Howe", "2024-10-06"),
    ("Pacific/Chatham", "2024-04-07"),  # At 3:45.
    ("Pacific/Chatham", "2024-09-29"),
    ("Antarctica/Troll", "2024-03-31"),  # By two hours.
    ("Antarctica/Troll", "2024-10-27"),
    ("America/Santiago", "2024-04-07"),  # At midnight, back into the previous day.
    ("America/Santiago", "2024-09-08"),
    ("America/Havana", "2024-03-10"),  # Midnight is skipped, and then repeated.
    ("America/Havana", "2024-11-03"),
    ("America/Asuncion", "2023-10-01"),  # The first midnight of a month is skipped.
    ("Pacific/Apia", "2011-12-30"),  # A whole day is skipped.
]


def is_last_day(time):
    return (time + timedelta(days=1)).day == 1


# Each expression has a test of a local minute, and the seconds in that minute.
ONCE_PER_LOCAL_TIME = {
    "30 2 * * *": (lambda time: (time.hour, time.minute) == (2, 30), [0]),
    "0 30 2 * * *": (lambda time: (time.hour, time.minute) == (2, 30), [0]),
    "15 45 1 * * *": (lambda time: (time.hour, time.minute) == (1, 45), [15]),
    "*/20 15 2 * * *": (lambda time: (time.hour, time.minute) == (2, 15), [0, 20, 40]),
    "59 59 23 * * *": (lambda time: (time.hour, time.minute) == (23, 59), [59]),
    "0 0 0 * * *": (lambda time: (time.hour, time.minute) == (0, 0), [0]),
    "@daily": (lambda time: (time.hour, time.minute) == (0, 0), [0]),
    "@weekly": (lambda time: (time.weekday(), time.hour, time.minute) == (6, 0, 0), [0]),
    "@monthly": (lambda time: (time.day, time.hour, time.minute) == (1, 0, 0), [0]),
    "10,50 1-3 * * *": (lambda time: time.hour in (1, 2, 3) and time.minute in (10, 50), [0]),
    "0 0-23 * * *": (lambda time: time.minute == 0, [0]),
    "*/15 2 * * *": (lambda time: time.hour == 2 and time.minute % 15 == 0, [0]),
    "*/60 2 * * *": (lambda time: (time.hour, time.minute) == (2, 0), [0]),
    "0 */2 * * *": (lambda time: time.hour % 2 == 0 and time.minute == 0, [0]),
    "0 */24 * * *": (lambda time: (time.hour, time.minute) == (0, 0), [0]),
    "0 20 2 L * *": (lambda time: is_last_day(time) and (time.hour, time.minute) == (2, 20), [0]),
    "0 0 12 LW 12 *": (lambda time: time == datetime(2011, 12, 30, 12), [0]),
    "0 30 2 * * 0L": (lambda time: f"{time:%w %H:%M}" == "0 02:30" and (time + timedelta(days=7)).day <= 7, [0]),
    "0 15 2 * * SUN#1": (lambda time: f"{time:%w %H:%M}" == "0 02:15" and time.day <= 7, [0]),
}
AROUND_THE_CLOCK = {
    "@hourly": (lambda time: time.minute == 0, [0]),
    "45 * * * *": (lambda time: time.minute == 45, [0]),
    "*/20 * * * *": (lambda time: time.minute % 20 == 0, [0]),
    "*/20 0-23 * * *": (lambda time: time.minute % 20 == 0, [0]),
    "10,40 */30 * * * *": (lambda time: time.minute % 30 == 0, [10, 40]),
    "15 * * * SAT": (lambda time: time.weekday() == 5 and time.minute == 15, [0]),
    "15 * * * SUN": (lambda time: time.weekday() == 6 and time.minute == 15, [0]),
}


@cache
def clock_readings(zone, day):
    """Return (Unix time, local time) for each minute from 36 hours before this day until 36 hours after its start."""
    start = datetime.fromisoformat(day).replace(tzinfo=UTC) - timedelta(hours=36)
    times = [start + k * MINUTE for k in range(72 * 60)]
    readings = [(int(time.timestamp()), time.astimezone(ZoneInfo(zone)).replace(tzinfo=None)) for time in times]
    assert readings[-1][1] - readings[0][1] != times[-1] - times[0]
    return readings


def expected_times(cron, readings):
    if cron in AROUND_THE_CLOCK:
        matches, seconds = AROUND_THE_CLOCK[cron]
        return [at + second for at, local in readings if matches(local) for second in seconds]
    matches, seconds = ONCE_PER_LOCAL_TIME[cron]
    due = set()
    unseen = readings[0][1]
    for at, local in readings:
        while unseen <= local:
            if matches(unseen):
                due |= {at + second for second in seconds} if unseen == local else {at}
            unseen += MINUTE
    return sorted(due)


@pytest.mark.part("programs")
@pytest.mark.parametrize("cron", [*ONCE_PER_LOCAL_TIME, *AROUND_THE_CLOCK])
def test_a_cron_schedule_runs_once_when_clocks_change(cron):
    """The next time is right after each run, and from any other moment, as after an outage."""
    for zone, day in CHANGES:
        schedule = new_schedule(None, None, None, cron, zone, None)
        readings = clock_readings(zone, day)
        expected_us = [1_000_000 * at for at in expected_times(cron, readings)]
        moments_us = [1_000_000 * at + 1 for at, _ in readings[::29]]
        for now_us in [*expected_us, *(at_us - 1 for at_us in expected_us), *moments_us]:
            found_us = schedule.next_us(0, now_us)
            next_us = next((at_us for at_us in expected_us if at_us > now_us), None)
            is_right = found_us == next_us if next_us else found_us > 1_000_000 * readings[-1][0]
            assert is_right, (zone, datetime.fromtimestamp(now_us / 1e6, ZoneInfo(zone)).isoformat())


def test_a_schedule_for_every_second_continues_through_a_change():
    schedule = new_schedule(None, None, None, "* * * * * *", "Europe/Paris", None)
    for change in (datetime(2024, 3, 31, 1, tzinfo=UTC), datetime(2024, 10, 27, 1, tzinfo=UTC)):
        times_us = [1_000_000 * (int(change.timestamp()) + k) for k in (-3_600, -2, -1, 0, 1, 3_599)]
        assert [schedule.next_us(at_us, at_us) - at_us for at_us in times_us] == [1_000_000] * 6


@pytest.mark.parametrize(
    ("cron", "due"),
    [
        ("0 0 31 2 MON", datetime(2024, 2, 5, tzinfo=UTC)),  # cronsim 2.7 refuses this.
        ("0 0 5-5/2 * *", datetime(2024, 2, 5, tzinfo=UTC)),  # cronsim 2.8 reads this as 5-31/2.
    ],
)
def test_every_supported_cronsim_gives_the_same_times(cron, due):
    start_us = 1_000_000 * int(datetime(2024, 1, 6, tzinfo=UTC).timestamp())
    assert new_schedule(None, None, None, cron, "UTC", None).first_us(start_us) == 1_000_000 * due.timestamp()
