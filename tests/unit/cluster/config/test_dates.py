"""The times that options take."""

import time
from datetime import UTC, datetime

import pytest

from trilogue.cluster.config.quantities import parse_time, read_moment

MOMENT = datetime(2030, 1, 31, 10, 30, tzinfo=UTC)


@pytest.fixture(autouse=True)
def in_central_europe():
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("TZ", "CET-1CEST,M3.5.0,M10.5.0/3")
        time.tzset()
        yield
    time.tzset()


@pytest.mark.parametrize(
    "text",
    [
        *("2030-01-31 10:30 UTC", "2030-01-31t10:30z", "Thu 2030-01-31 11:30:00 CET", "Thu Jan 31 10:30:00 UTC 2030"),
        *("20300131T103000.0Z", "2030-W05-4T10:30Z", "2030-01-31_11:30", "2030-01-31 11:30:00,000 +0100"),
        *("2030-01-31T16+05:30", "2030-01-31 7:30 pm Asia/Tokyo", "2030-01-31 11:30 UTC+1", "2030-01-31-11:30:00"),
        *("2030-01-31 10:30:00.0000000 AM +00:00", "2030-01-31 10:30:00.000000 PM +12:00", "2030-01-31 12:30 AM -10:00"),
        *("2030-01-31 11:30:00.000000 Europe/Vaduz", "31st of January 2030 at 11:30", "31/Jan/2030:10:30:00 +0000"),
    ],
)
def test_each_spelling_gives_the_same_moment(text):
    assert parse_time(text).astimezone(UTC) == MOMENT


@pytest.mark.parametrize(
    "text",
    [
        *("2030-01-31 10.30", "2030-01-31 10,30Z", "2030-01-31 10:30.5", "2030-01-31 10-15", "2030-01-31+01:00", "10.30"),
        *("2030-01-31T10:30+05.30", "01/02/2030", "01.02.2030 10:30", "10:30 IST", "25:00", "1030", "2030-01"),
        *("2030-10-27 02:30", "2030-03-31 02:30", "2030-11-03 01:30 America/New_York"),
        *("2030-07-31 10:30 CET", "2030-01-31 10:30 EDT", "2012-01-31 10:30 MSK", "2030-01-31 10:30:00.250000 soon Z"),
        *("2030-01-31T10:30+01:75", "2030-01-31 13:30 PM", "2030-01-31 -05:00", "2030-01-31510:30", "2030-01-31 10.00"),
        *("2030:01:12 10:30", "2030/01/12:10:30:15"),
    ],
)
def test_an_unclear_time_is_refused_with_a_reason(text):
    with pytest.raises(ValueError, match=r"\w+ \w+"):
        parse_time(text)


@pytest.mark.parametrize(("zone", "hour"), [("CEST", 0), ("CET", 1)])
def test_both_abbreviations_are_clear_in_the_hour_that_occurs_twice(zone, hour):
    assert parse_time(f"2030-10-27 02:30 {zone}") == datetime(2030, 10, 27, hour, 30, tzinfo=UTC)


def test_a_time_of_day_is_its_last_occurrence():
    assert read_moment("10:30 UTC", MOMENT) == read_moment("11:30", MOMENT).astimezone(UTC) == MOMENT
    assert read_moment("00:30 +14:00", MOMENT) == MOMENT
    assert read_moment("10:31 UTC", MOMENT) == MOMENT.replace(day=30, minute=31)
