"""Reads the send times of an input. A spelling that has several meanings is refused, unless the user gives its format."""

from __future__ import annotations

import re
from contextlib import suppress
from datetime import UTC, date, datetime, timedelta, timezone, tzinfo
from decimal import Decimal
from time import time_ns
from typing import Final
from zoneinfo import ZoneInfo, ZoneInfoNotFoundError

from trilogue.actors.protocol.errors import UsageError
from trilogue.actors.protocol.limits import TIME_END_US
from trilogue.cluster.importing.findings import InputFindings, short
from trilogue.cluster.importing.json_text import NanosecondTime

EPOCH: Final = datetime(1970, 1, 1, tzinfo=UTC)
NO_ZONE: Final = "times without a time zone were read as UTC"
NUMBER: Final = re.compile(r"[0-9]{1,20}(\.[0-9]{1,18})?([eE]\+?[0-9]{1,2})?")
TEXT_CHARACTERS_MAX: Final = 200
PLAUSIBLE_FROM_US: Final = 631_152_000_000_000  # 1990
PLAUSIBLE_AHEAD_US: Final = 366 * 86_400_000_000
_EPOCH_UNITS: Final = ((10**11, Decimal(10**6)), (10**14, Decimal(1000)), (10**17, Decimal(1)), (10**20, Decimal("0.001")))
"""The unit of a Unix time is inferred from its size. This is unambiguous for the years 1973 to 5138.

The entries are (upper bound, microseconds per unit) for seconds, ms, µs and ns.
"""
# As Unix times, these numbers would be in 1976 or in the 27th century.
_COMPACT: Final = re.compile(r"((?:19[7-9]|20[0-9])[0-9]{5})([0-9]{4}|[0-9]{6})(?:([0-9]{3}|[0-9]{6})|\.([0-9]+))?")
_ROUNDED: Final = re.compile(r"[0-9](\.[0-9]{1,5})?E\+[0-9]+")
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


class Microseconds(int):
    """A time since 1970 whose unit is known, because it comes from a typed column."""


class Rounded(float):
    """A 16-bit or 32-bit float that is too large to be an exact id or time."""


class _Unclear(Exception):
    """A time has several meanings. The argument says why."""


class TimeReader:
    """Reads the times of one input. `time_format` is the `strptime` format of all times that are text or numbers."""

    def __init__(self, time_format: str | None, findings: InputFindings) -> None:
        if time_format is not None:
            try:
                is_valid = datetime.strptime(EPOCH.strftime(time_format), time_format).year == EPOCH.year
            except (ValueError, re.error):
                is_valid = False
            if not is_valid:
                raise UsageError(f"{time_format!r} is not a strptime format with a year: write one such as '%d/%m/%Y %H:%M'")
        self._format = time_format
        self._findings = findings
        self._plausible_until_us = time_ns() // 1000 + PLAUSIBLE_AHEAD_US

    def time_us(self, field: str, value: object) -> int:
        """Return the value as microseconds since 1970. Raises `ValueError`, whose message names the field and the fix."""
        fix = "write an ISO 8601 time such as 2024-01-31T09:30:00Z, or a Unix time, from 1970 on; or give its --time-format"
        try:
            time_us = self._read(value, is_us=field == "sent_at_us")
        except _Unclear as unclear:
            time_us, fix = -1, str(unclear)
        except (ValueError, OverflowError):
            time_us = -1
            if self._format is not None:
                fix = f"correct it, or the --time-format {self._format!r}"
        if not 0 <= time_us < TIME_END_US:
            raise ValueError(f"{field} is {short(value)}: {fix}, or ignore the column with --column {field}=")
        return time_us

    def _read(self, value: object, *, is_us: bool) -> int:
        if isinstance(value, Microseconds):
            return int(value)
        if isinstance(value, Rounded):
            raise _Unclear("it is a float that has lost digits, so write the column as text or as integers")
        if isinstance(value, NanosecondTime):
            value = value.coarse
        if isinstance(value, datetime):
            return self._of(value)
        if len(text := str(value).strip()) > TEXT_CHARACTERS_MAX:
            raise ValueError
        if is_us and NUMBER.fullmatch(text):
            return int(Decimal(text))
        if self._format is not None and not isinstance(value, date):
            return self._of(datetime.strptime(text, self._format))
        if NUMBER.fullmatch(text):
            return self._of_number(text)
        try:
            time = datetime.fromisoformat(text)
        except ValueError:
            time = _spelled(text)
        return self._of(time)

    def _of_number(self, text: str) -> int:
        if compact := _COMPACT.fullmatch(text.removesuffix(".0")):
            day, clock, fraction, decimals = compact.groups("")
            with suppress(ValueError):
                time = datetime.fromisoformat(f"{day}T{clock}.{fraction or decimals or 0}" if clock[4:] else f"{day}T{clock}")
                if clock[4:] or not (fraction or decimals):
                    self._findings.note("numbers such as 20240131093000 were read as a date and a time", 1)
                    return self._of(time)
        if _ROUNDED.fullmatch(text):
            raise _Unclear("a spreadsheet has rounded it, so save the column as text")
        number = Decimal(text)
        # Refuse a small number, because it may be a year, a date such as 20240131, or a spreadsheet date.
        if 0 < number < 10**8 or number >= 10**20:
            raise ValueError
        time_us = int(number * next(unit for below, unit in _EPOCH_UNITS if number < below))
        if time_us and not PLAUSIBLE_FROM_US <= time_us < self._plausible_until_us:
            self._findings.warn("Unix times are before 1990 or in the future; if they are no Unix times, give --time-format", 1)
        return time_us

    def _of(self, time: datetime) -> int:
        if time.tzinfo is None:
            self._findings.note(NO_ZONE, 1)
        return (time.replace(tzinfo=time.tzinfo or UTC) - EPOCH) // timedelta(microseconds=1)


def _spelled(text: str) -> datetime:
    """Read a date with a time of day and a zone, in any usual order. Raises `ValueError` or `_Unclear`.

    `dateutil` is not used, because it guesses where a time is unclear, and it inverts the sign of `GMT+1`.
    """
    text = " ".join(text.split())
    if (clock := _CLOCK.search(text)) is None:
        return _day(text)
    hour = int(clock["hour"])
    if clock["half"]:
        if not 1 <= hour <= 12:
            raise ValueError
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
        raise ValueError
    if len(numbers[0]) == 4:
        year, *rest = map(int, numbers)
        month, day = *months, *rest
    elif len(numbers[-1]) != 4:
        raise _Unclear("its year is unclear, so give its --time-format, such as '%d/%m/%y %H:%M'")
    elif months:
        day, year, month = *map(int, numbers), *months
    else:
        day, month, year = map(int, numbers)
        if month > 12:
            day, month = month, day
        elif day <= 12 and day != month and not re.search(r"[0-9]\.\s?[0-9]+\.", text):  # With dots, the day is first.
            raise _Unclear("the day or the month may be first, so give its --time-format, such as '%d/%m/%Y %H:%M'")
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
    raise _Unclear(f"the time zone {name!r} is unknown or has several meanings, so write an offset such as +01:00")
