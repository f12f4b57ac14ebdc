"""Reads dates and times of day, for options and for imported rows. A spelling that has several meanings is refused."""

import re
from contextlib import suppress
from datetime import date, datetime, timedelta, timezone, tzinfo
from functools import lru_cache
from typing import Final
from zoneinfo import ZoneInfo, ZoneInfoNotFoundError

# IST, CST, BST and AST are missing, because each names several zones.
_ZONE_HOURS: Final = {
    "Z": 0, "UT": 0, "UTC": 0, "GMT": 0, "WET": 0, "WEST": 1, "CET": 1, "CEST": 2, "EET": 2, "EEST": 3, "MSK": 3, "HKT": 8,
    "SGT": 8, "JST": 9, "KST": 9, "AEST": 10, "AEDT": 11, "NZST": 12, "NZDT": 13, "EST": -5, "EDT": -4, "CDT": -5, "MST": -7,
    "MDT": -6, "PST": -8, "PDT": -7,
}  # fmt: skip
_CLOCK: Final = re.compile(
    r"(?:(?<![0-9])|(?<=[0-9])T)(?P<clock>[0-9]{1,2}:[0-9]{2}(?::[0-9]{2}(?:[.,][0-9]+)?)?(?:\s*[AP]\.?M\b\.?)?)"
    r"\s*(?:(?:GMT|UTC)?(?P<sign>[+-])(?P<hours>[0-9]{1,2}):?(?P<minutes>[0-9]{2})?(?![0-9]))?"
    r"\s*(?:\[(?P<region>[\w/+-]+)\]|\((?P<remark>[^)]*)\)|(?P<zone>[A-Z][\w/+-]*))?",
    re.IGNORECASE | re.ASCII,
)
"""Finds the time of day and its zone. `dateutil` gets no zone, because it inverts `GMT+1` and ignores unknown names."""
_ISO_DAY: Final = r"\d{4}-?(?:W\d\d-?\d|\d\d-?\d\d)"
# `fromisoformat` takes any fraction for that of a second, so it reads 10.30 as 10:00:00.3.
_EARLY_FRACTION: Final = re.compile(rf"{_ISO_DAY}\D(?:.*[+-])?\d\d(?::?\d\d)?[.,]0*[1-9]")
_CLOCK_OR_OFFSET: Final = re.compile(rf"{_ISO_DAY}(?:[+-]\d\d(?::?\d\d)?|\D\d\d-\d\d)")
_YEAR_LAST: Final = re.compile(r"(?<![\d:./-])\d\d?[./-]\s?\d\d?[./-]\s?\d\d")
_NO_TIME: Final = "it is not a date with a time of day such as 10:30"


class UnclearTime(ValueError):
    """A time has several meanings."""


def read_datetime(text: str, firsts: set[str] | None = None) -> datetime:
    """Read a date, with or without a time of day and a zone. Raises `ValueError`.

    The dates of one input share the set `firsts`, so that they cannot begin with the day in some rows and the month in others.
    """
    if _EARLY_FRACTION.match(text):
        raise UnclearTime("a dot or comma could begin a fraction or stand for a colon")
    if _CLOCK_OR_OFFSET.fullmatch(text):
        raise UnclearTime("its end could be a time of day or the offset of a time zone")
    with suppress(ValueError):
        return datetime.fromisoformat(text.upper())
    text = " ".join(text.split())
    clock = _CLOCK.search(text)
    day, first = _day(f"{text[: clock.start()]} {text[clock.end() :]}" if clock else text)
    if first and firsts is not None:
        firsts.add(first)
        if len(firsts) > 1:
            raise UnclearTime(f"it begins with the {first}, but an earlier date does not")
    midnight = datetime(day.year, day.month, day.day)
    if clock is None:
        return midnight
    if clock["clock"][-1].isdigit():  # `dateutil` is far slower, so it reads only AM and PM.
        return datetime.fromisoformat(f"{day}T{'0' * (clock['clock'][1] == ':')}{clock['clock']}").replace(tzinfo=_zone(clock))
    from dateutil.parser import parse

    time: datetime = parse(clock["clock"], default=midnight, ignoretz=True)
    return time.replace(tzinfo=_zone(clock))


def zone_named(name: str) -> tzinfo:
    """Return the zone with this name or offset. Raises `ValueError`."""
    if (clock := _CLOCK.fullmatch(f"00:00 {name}")) is None or (zone := _zone(clock)) is None:
        raise ValueError(f"{name!r} is not a time zone")
    return zone


def read_moment(text: str, now: datetime) -> datetime:
    """Read the time that an option names. Without a zone it is local time, and the result has none. Raises `ValueError`.

    A time of day without a date means its last occurrence up to `now`.
    """
    if _YEAR_LAST.search(text):
        raise UnclearTime("the day or the month may be first, so begin with the year")
    if clock := _CLOCK.fullmatch(text):
        time = read_datetime(f"{now.astimezone(_zone(clock)).date()} {text}")
        if time.timestamp() > now.timestamp():
            time -= timedelta(days=1)
    else:
        time = read_datetime(text)
    # A bare date means the start of that day, even where the clocks change at midnight.
    if not re.fullmatch(_ISO_DAY, text) and time.timestamp() != time.replace(fold=1).timestamp():
        raise UnclearTime("the clocks change then, so that time occurs twice or never: add an offset such as +01:00")
    return time


@lru_cache(maxsize=1024)
def _day(text: str) -> tuple[date, str]:
    """Return the date, and "day" or "month" if it has only numbers and begins with that one."""
    from dateutil.parser import parse

    words, numbers = re.sub(r"[\s,./-]+", " ", text), re.findall("[0-9]+", text)
    if len(numbers) not in (2, 3) or max(map(len, numbers)) > 4:
        raise ValueError(_NO_TIME)
    # `dateutil` fills in what is missing, and chooses an order. So it reads the text under opposite assumptions.
    is_year_first = len(numbers[0]) == 4
    one = parse(words, default=datetime(2000, 1, 1), dayfirst=not is_year_first, ignoretz=True)
    other = parse(words, default=datetime(2004, 3, 3, 1), ignoretz=True)
    if other.hour - one.hour != 1 or (len(numbers) == 2 and one.date() != other.date()):
        raise ValueError(_NO_TIME)
    if f"{one.year:04}" not in (numbers[0], numbers[-1]):
        raise UnclearTime("its year is unclear")
    if one.date() != other.date() and not re.search(r"[0-9]\.\s?[0-9]+\.", text):  # With dots, the day is first.
        raise UnclearTime("the day or the month may be first")
    if is_year_first or len(numbers) == 2 or one.day == one.month:
        return one.date(), ""
    return one.date(), "day" if one.day == int(numbers[0]) else "month"


def _zone(clock: re.Match[str]) -> tzinfo | None:
    if clock["sign"] and (clock["zone"] or "").upper() not in ("AM", "PM"):
        offset = timedelta(hours=int(clock["hours"]), minutes=int(clock["minutes"] or 0))
        return timezone(-offset if clock["sign"] == "-" else offset)
    if not (name := clock["region"] or clock["remark"] or clock["zone"]):
        return None
    if name.upper() in _ZONE_HOURS:
        return timezone(timedelta(hours=_ZONE_HOURS[name.upper()]))
    if "/" in name:
        with suppress(ZoneInfoNotFoundError, ValueError, OSError):
            return ZoneInfo(name)
    raise UnclearTime(f"the time zone {name!r} is unknown or has several meanings, so write an offset such as +01:00")
