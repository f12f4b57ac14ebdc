"""Reads the send times of an input. A spelling that has several meanings is refused, unless the user gives its format."""

from __future__ import annotations

import re
from contextlib import suppress
from datetime import UTC, date, datetime, timedelta, tzinfo
from decimal import Decimal
from time import time_ns
from typing import Final

from trilogue.actors.protocol.errors import UsageError
from trilogue.actors.protocol.limits import TIME_END_US
from trilogue.actors.runtime.clocks import EPOCH, MICROSECOND
from trilogue.cluster.config.dates import UnclearTime, read_datetime
from trilogue.cluster.importing.findings import InputFindings, short
from trilogue.cluster.importing.json_text import NanosecondTime

NO_ZONE: Final = "times without a time zone were read as UTC; --time-zone names another zone"
AT_CLOCK_CHANGE: Final = "times occur twice or never, because the clocks change then; they were read as before the change"
NUMBER: Final = re.compile(r"[0-9]{1,20}(\.[0-9]{1,18})?([eE]\+?[0-9]{1,2})?")
TEXT_CHARACTERS_MAX: Final = 200
PLAUSIBLE_FROM_US: Final = 631_152_000_000_000  # 1990
PLAUSIBLE_AHEAD_US: Final = 366 * 86_400_000_000
CLOCK_SKEW_US_MAX: Final = 60_000_000
IN_FUTURE: Final = "times are in the future, so readers show the time of the import in their place"
_EPOCH_UNITS: Final = ((10**11, Decimal(10**6)), (10**14, Decimal(1000)), (10**17, Decimal(1)), (10**20, Decimal("0.001")))
"""The unit of a Unix time is inferred from its size. This is unambiguous for the years 1973 to 5138.

The entries are (upper bound, microseconds per unit) for seconds, ms, µs and ns.
"""
# As Unix times, these numbers would be in 1976 or in the 27th century.
_COMPACT: Final = re.compile(r"((?:19[7-9]|20[0-9])[0-9]{5})([0-9]{4}|[0-9]{6})(?:([0-9]{3}|[0-9]{6})|\.([0-9]+))?")
_ROUNDED: Final = re.compile(r"[0-9](\.[0-9]{1,5})?E\+[0-9]+")


class Microseconds(int):
    """A time since 1970 whose unit is known, because it comes from a typed column."""

    exact: object = None
    """The column's own value, if that column is also kept (``kept``)."""
    has_zone = True


class Rounded(float):
    """A 16-bit or 32-bit float that is too large to be an exact id or time."""


class TimeReader:
    """Reads the times of one input. `time_format` is the `strptime` format of all times that are text or numbers.

    `time_zone` names the zone of the times that have none.
    """

    def __init__(self, time_format: str | None, time_zone: str | None, findings: InputFindings) -> None:
        if time_format is not None:
            try:
                is_valid = datetime.strptime(EPOCH.strftime(time_format), time_format).year == EPOCH.year
            except (ValueError, re.error):
                is_valid = False
            if not is_valid:
                raise UsageError(f"{time_format!r} is not a strptime format with a year: write one such as '%d/%m/%Y %H:%M'")
        self._format = time_format
        self._zone = None if time_zone is None else _zone_named(time_zone)
        self._findings = findings
        self._plausible_until_us = time_ns() // 1000 + PLAUSIBLE_AHEAD_US

    def time_us(self, field: str, value: object) -> int:
        """Return the value as microseconds since 1970. Raises `ValueError`, whose message names the field and the fix."""
        fix = "write an ISO 8601 time such as 2024-01-31T09:30:00Z, or a Unix time, from 1970 on; or give its --time-format"
        try:
            time_us = self._read(value, is_us=field == "sent_at_us")
        except UnclearTime as unclear:
            time_us, fix = -1, str(unclear)
            if unclear.time_format:
                fix += f", so give its --time-format, such as {unclear.time_format!r}"
        except (ValueError, OverflowError):
            time_us = -1
            if self._format is not None:
                fix = f"correct it, or the --time-format {self._format!r}"
        if not 0 <= time_us < TIME_END_US:
            raise ValueError(f"{field} is {short(value)}: {fix}, or ignore the column with --column {field}=")
        if field != "order" and time_us > time_ns() // 1000 + CLOCK_SKEW_US_MAX:
            self._findings.warn(IN_FUTURE, 1)
        return time_us

    def time_us_if_any(self, field: str, value: object) -> int | None:
        """Like `time_us`, but return None if `field` is empty, or if the value is no time."""
        if field:
            with suppress(ValueError):
                return self.time_us(field, value)
        return None

    def _read(self, value: object, *, is_us: bool) -> int:
        if isinstance(value, Microseconds):
            return int(value) if value.has_zone else self._of(EPOCH.replace(tzinfo=None) + timedelta(microseconds=value))
        if isinstance(value, Rounded):
            raise UnclearTime("it is a float that has lost digits, so write the column as text or as integers")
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
        return self._of(read_datetime(text))

    def _of_number(self, text: str) -> int:
        if compact := _COMPACT.fullmatch(text.removesuffix(".0")):
            day, clock, fraction, decimals = compact.groups("")
            with suppress(ValueError):
                time = datetime.fromisoformat(f"{day}T{clock}.{fraction or decimals or 0}" if clock[4:] else f"{day}T{clock}")
                if clock[4:] or not (fraction or decimals):
                    self._findings.note("numbers such as 20240131093000 were read as a date and a time", 1)
                    return self._of(time)
        if _ROUNDED.fullmatch(text):
            raise UnclearTime("a spreadsheet has rounded it, so save the column as text")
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
            time = time.replace(tzinfo=self._zone or UTC)
            if self._zone is None:
                self._findings.note(NO_ZONE, 1)
            elif time.utcoffset() != time.replace(fold=1).utcoffset():
                self._findings.warn(AT_CLOCK_CHANGE, 1)
        return (time - EPOCH) // MICROSECOND


def _zone_named(name: str) -> tzinfo:
    with suppress(ValueError):
        time = read_datetime(f"1970-01-01 00:00 {name}")
        if time.tzinfo is not None:
            return time.tzinfo
    raise UsageError(f"{name!r} is not a time zone, or has several meanings: write one such as Europe/Paris or +01:00")
