"""Reads dates and times of day, for options and for imported rows. A spelling that has several meanings is refused."""

from __future__ import annotations

import re
from contextlib import suppress
from datetime import datetime, timedelta, timezone, tzinfo
from typing import Final
from zoneinfo import ZoneInfo, ZoneInfoNotFoundError

# IST, CST, BST and AST are missing, because each names several zones.
_ZONE_HOURS: Final = {
    "Z": 0, "UT": 0, "UTC": 0, "GMT": 0, "WET": 0, "WEST": 1, "CET": 1, "CEST": 2, "EET": 2, "EEST": 3, "MSK": 3, "HKT": 8,
    "SGT": 8, "JST": 9, "KST": 9, "AEST": 10, "AEDT": 11, "NZST": 12, "NZDT": 13, "EST": -5, "EDT": -4, "CDT": -5, "MST": -7,
    "MDT": -6, "PST": -8, "PDT": -7,
}  # fmt: skip
_MONTHS: Final = (
    "january", "february", "march", "april", "may", "june", "july", "august", "september", "october", "november", "december",
)  # fmt: skip
_CLOCK: Final = re.compile(
    r"(?:(?<![0-9])|(?<=[0-9])T)(?P<hour>[0-9]{1,2}):(?P<minute>[0-9]{2})(?::(?P<second>[0-9]{2})(?:[.,](?P<fraction>[0-9]+))?)?"
    r"\s*(?:(?P<half>[AP])\.?M\b\.?)?"
    r"\s*(?:(?:GMT|UTC)?(?P<sign>[+-])(?P<hours>[0-9]{1,2}):?(?P<minutes>[0-9]{2})?(?![0-9]))?"
    r"\s*(?:\[(?P<region>[\w/+-]+)\]|\((?P<remark>[^)]*)\)|(?P<zone>[A-Z][\w/+-]*))?",
    re.IGNORECASE | re.ASCII,
)
_WEEKDAY: Final = re.compile(r"^(mon|tue|wed|thu|fri|sat|sun)[a-z]*|\bat\b|(?<=[0-9])(st|nd|rd|th)\b")
_ISO_DAY: Final = r"\d{4}-?(?:W\d\d-?\d|\d\d-?\d\d)"
# `fromisoformat` takes any fraction for that of a second, so it reads 10.30 as 10:00:00.3.
_EARLY_FRACTION: Final = re.compile(rf"{_ISO_DAY}\D(?:.*[+-])?\d\d(?::?\d\d)?[.,]0*[1-9]")
_CLOCK_OR_OFFSET: Final = re.compile(rf"{_ISO_DAY}(?:[+-]\d\d(?::?\d\d)?|\D\d\d-\d\d)")
_YEAR_LAST: Final = re.compile(r"(?<![\d:./-])\d\d?[./-]\s?\d\d?[./-]\s?\d\d")
_NO_TIME: Final = "it is not a date with a time of day such as 10:30"


class UnclearTime(ValueError):
    """A time has several meanings. `time_format` is a `strptime` format that would choose one, if there is any."""

    def __init__(self, why: str, time_format: str = "") -> None:
        super().__init__(why)
        self.time_format = time_format


def read_datetime(text: str) -> datetime:
    """Read a date, with or without a time of day and a zone. Raises `ValueError`."""
    if _EARLY_FRACTION.match(text):
        raise UnclearTime("a dot or comma could begin a fraction or stand for a colon", "%Y-%m-%d %H.%M")
    try:
        return datetime.fromisoformat(text.upper())
    except ValueError:
        return _spelled(text)


def read_moment(text: str, now: datetime) -> datetime:
    """Read the time that an option names. Without a zone it is local time, and the result has none. Raises `ValueError`.

    A time of day without a date means its last occurrence up to `now`.
    """
    if _CLOCK_OR_OFFSET.fullmatch(text):
        raise UnclearTime("its end could be a time of day or the offset of a time zone")
    if _YEAR_LAST.search(text):
        raise UnclearTime("the day or the month may be first, so begin with the year")
    if clock := _CLOCK.fullmatch(text):
        time = _spelled(f"{now.astimezone(_zone(clock)).date()} {text}")
        if time.timestamp() > now.timestamp():
            time -= timedelta(days=1)
    else:
        time = read_datetime(text)
    # A bare date means the start of that day, even where the clocks change at midnight.
    if not re.fullmatch(_ISO_DAY, text) and time.timestamp() != time.replace(fold=1).timestamp():
        raise UnclearTime("the clocks change then, so that time occurs twice or never: add an offset such as +01:00")
    return time


def _spelled(text: str) -> datetime:
    """Read a date with a time of day and a zone, in any usual order. Raises `ValueError`.

    `dateutil` is not used, because it guesses where a time is unclear, and it inverts the sign of `GMT+1`.
    """
    text = " ".join(text.split())
    if (clock := _CLOCK.search(text)) is None:
        return _day(text)
    hour = int(clock["hour"])
    if clock["half"]:
        if not 1 <= hour <= 12:
            raise ValueError(_NO_TIME)
        hour = hour % 12 + (12 if clock["half"] in "Pp" else 0)
    return _day(f"{text[: clock.start()]} {text[clock.end() :]}").replace(
        hour=hour,
        minute=int(clock["minute"]),
        second=int(clock["second"] or 0),
        microsecond=int((clock["fraction"] or "").ljust(6, "0")[:6]),
        tzinfo=_zone(clock),
    )


def _day(text: str) -> datetime:
    words = re.split(r"[\s,./-]+", _WEEKDAY.sub("", text.lower()).strip(" ,.-"))
    months = [number for word in words for number, name in enumerate(_MONTHS, 1) if len(word) >= 3 and name.startswith(word)]
    numbers = [word for word in words if word.isascii() and word.isdigit()]
    if len(words) != 3 or len(months) > 1 or len(months) + len(numbers) != 3:
        raise ValueError(_NO_TIME)
    if len(numbers[0]) == 4:
        year, *rest = map(int, numbers)
        month, day = *months, *rest
    elif len(numbers[-1]) != 4:
        raise UnclearTime("its year is unclear", "%d/%m/%y %H:%M")
    elif months:
        day, year, month = *map(int, numbers), *months
    else:
        day, month, year = map(int, numbers)
        if month > 12:
            day, month = month, day
        elif day <= 12 and day != month and not re.search(r"[0-9]\.\s?[0-9]+\.", text):  # With dots, the day is first.
            raise UnclearTime("the day or the month may be first", "%d/%m/%Y %H:%M")
    return datetime(year, month, day)


def _zone(clock: re.Match[str]) -> tzinfo | None:
    if clock["sign"]:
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
