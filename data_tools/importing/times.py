"""Reads the send times of an input. A time that has several meanings is refused, unless an option decides it."""

import re
from collections.abc import Iterator, Sequence
from contextlib import suppress
from datetime import UTC, date, datetime, timedelta
from decimal import Decimal
from time import time_ns
from typing import Any, Final

import numpy as np
import pyarrow as pa

from trilogue.actors.protocol.errors import UsageError
from trilogue.actors.protocol.limits import TIME_END_US
from trilogue.actors.runtime.clocks import EPOCH, MICROSECOND
from trilogue.cluster.config import quantities
from trilogue.cluster.config.quantities import UnclearTime, UnclearZone, in_zone, zone_named
from trilogue.data_tools.importing.findings import Ambiguous, InputFindings, short
from trilogue.data_tools.importing.json_text import NanosecondTime

NUMBER: Final = re.compile(r"[0-9]{1,20}(\.[0-9]{1,18})?([eE]\+?[0-9]{1,2})?")
TEXT_CHARACTERS_MAX: Final = 200
PLAUSIBLE_FROM_US: Final = 631_152_000_000_000  # 1990
PLAUSIBLE_AHEAD_US: Final = 366 * 86_400_000_000
CLOCK_SKEW_US_MAX: Final = 60_000_000
IN_FUTURE: Final = "times are in the future, so readers show the time of the import in their place"
UNITS_US: Final = {"s": Decimal(10**6), "ms": Decimal(1000), "us": Decimal(1), "ns": Decimal("0.001")}
"""The units of Unix times. A number is a plausible time in at most one of them."""
CLOCK_CHANGES: Final = ("before", "after")
_PROBE: Final = (2023, 11, 28, 21, 47, 53)
_TOKEN: Final = re.compile(
    r"(?P<z>[+-][0-9]{2}:?[0-9]{2}$)|[0-9]+|(?P<p>[AaPp][Mm]\b)|(?P<b>\b[A-Z][a-z]{2}\b)|(?P<Z>[A-Z]{3,4}$)"
)
# As Unix times, these numbers would be in 1976 or in the 27th century.
_COMPACT: Final = re.compile(r"((?:19[7-9]|20[0-9])[0-9]{5})([0-9]{4}|[0-9]{6})(?:([0-9]{3}|[0-9]{6})|\.([0-9]+))?")
_ROUNDED: Final = re.compile(r"[0-9](\.[0-9]{1,5})?E\+[0-9]+")
_ISO: Final = r"[0-9]{4}-[0-9]{2}-[0-9]{2}[T ](?:[01][0-9]|2[0-3]):[0-5][0-9]:[0-5][0-9](?:\.[0-9]{1,6})?"
_ALL_ZONED: Final = re.compile(rf"(?:{_ISO}(?:Z|[+-][01][0-9](?::[0-5][0-9])?)\n)++")
_ALL_LOCAL: Final = re.compile(rf"(?:{_ISO}\n)++")
_ALL_UNIX: Final = {
    "s": re.compile(r"(?:[0-9]{9,10}(?:\.[0-9]{1,6})?\n)++"),
    "ms": re.compile(r"(?:[0-9]{13}\n)++"),
    "us": re.compile(r"(?:[0-9]{16}\n)++"),
}
"""No compact time has one of these lengths."""
_HOUR_US: Final = 3_600_000_000


class Microseconds(int):
    """A time since 1970 whose unit is known, because it comes from a typed column."""

    exact: object = None
    """The column's own value, if that column is also kept (``values``)."""
    has_zone = True


class LocalMicroseconds(Microseconds):
    """A time from a column without a zone."""

    has_zone = False


class Rounded(float):
    """A 16-bit or 32-bit float that is too large to be an exact id or time."""


class TimeReader:
    """Reads the times of one input. The arguments are those of `import_messages`. Raises `UsageError` if one is invalid."""

    def __init__(
        self, time_format: str | None, time_zone: str | None, clock_change: str | None, findings: InputFindings
    ) -> None:
        if time_format is not None and time_format not in UNITS_US and not _keeps_all_fields(time_format):
            fix = "write one such as '%d/%m/%Y %H:%M' or '%m/%d/%Y %I:%M %p' (%p needs %I), or a unit: s, ms, us or ns"
            raise UsageError(f"{time_format!r} is not a strptime format that reads a whole time: {fix}")
        if clock_change not in (None, *CLOCK_CHANGES):
            raise UsageError(f"--clock-change is {clock_change!r}: write {' or '.join(CLOCK_CHANGES)}")
        try:
            self._zone = None if time_zone is None else zone_named(time_zone)
        except ValueError:
            fix = "write one such as Europe/Paris or +01:00"
            raise UsageError(f"{time_zone!r} is not a time zone, or has several meanings: {fix}") from None
        self._format = time_format
        self._clock_change = clock_change
        self._findings = findings
        self._firsts: dict[str, str] = {}
        self._plausible_until_us = time_ns() // 1000 + PLAUSIBLE_AHEAD_US
        self.at_clock_changes = 0
        """The number of times so far that `clock_change` has decided."""

    def time_us(self, field: str, value: object) -> int | Decimal:
        """Return the value as microseconds since 1970. Raises `ValueError`, whose message names the field and the fix."""
        fix = "write an ISO 8601 time such as 2024-01-31T09:30:00Z, or a Unix time, from 1970 on; or give its --time-format"
        time_us: int | Decimal = -1
        try:
            time_us = self._read(value, is_us=field == "sent_at_us")
        except Ambiguous as error:
            shown = _naive(value).isoformat() if isinstance(value, Microseconds) else value
            raise Ambiguous(f"{field} is {short(shown)}: {error}") from None
        except UnclearZone as unclear:
            time_format = next(_formats_of(str(value).strip(), reads_zone=False), "%Y-%m-%d %H:%M CET")
            fix = f"write offsets, or give --time-zone and a --time-format that has the name as text, such as {time_format!r}"
            raise Ambiguous(f"{field} is {short(value)}: {unclear}: {fix}") from None
        except UnclearTime as unclear:
            fix = str(unclear)
            if formats := [*map(repr, _formats_of(str(value).strip()))][:2]:
                fix += f", so give its --time-format, such as {' or '.join(formats)}"
        except ValueError, OverflowError:
            if self._format is not None:
                fix = f"correct it, or the --time-format {self._format!r}"
        if not 0 <= time_us < TIME_END_US:
            raise ValueError(f"{field} is {short(value)}: {fix}, or ignore the column with --column {field}=")
        if field != "order" and time_us > time_ns() // 1000 + CLOCK_SKEW_US_MAX:
            self._findings.warn(IN_FUTURE, 1)
        return time_us

    def usual_times_us(self, field: str, values: Sequence[Any]) -> list[int] | None:
        """Return `time_us` of each value, if all have one of the usual forms and none needs a warning, or else None."""
        kinds = {*map(type, values)}
        try:
            if kinds in ({Microseconds}, {LocalMicroseconds}):
                times, has_zone = np.array(values, np.int64), values[0].has_zone
            elif kinds <= {str, int, float} and (found := self._usual_texts(field, [*map(str, values)])):
                times, has_zone = found
            else:
                return None
            if not has_zone and (times := self._in_zone(times)) is None:
                return None
        except ValueError, OverflowError:
            return None
        return times.tolist() if times.min() >= 0 and times.max() <= time_ns() // 1000 else None

    def doubt(self) -> str:
        """Once all times are read, describe a date whose day and month no other has told apart, or return ""."""
        if self._firsts.keys() != {quantities.DAY_ASSUMED}:
            return ""
        formats = " or ".join(map(repr, [*_formats_of(text := self._firsts[quantities.DAY_ASSUMED])][:2]))
        return f"in times such as {short(text)}, {quantities.DAY_OR_MONTH}: give their --time-format" + (
            formats and f", such as {formats}"
        )

    def _usual_texts(self, field: str, texts: list[str]) -> tuple[Any, bool] | None:
        """Return the microseconds of the texts as an array, and whether they have a zone."""
        if (lines := "\n".join(texts) + "\n").count("\n") > len(texts):
            return None
        for unit in ["us"] if field == "sent_at_us" else [self._format] if self._format else _ALL_UNIX:
            if unit in _ALL_UNIX and _ALL_UNIX[unit].fullmatch(lines):
                if "." in lines:
                    split = (one.partition(".") for one in texts)
                    times = np.array([int(whole + part.ljust(6, "0")) for whole, _, part in split])
                else:
                    times = np.array([*map(int, texts)]) * int(UNITS_US[unit])
                return (times, True) if times.min() >= PLAUSIBLE_FROM_US else None
        if self._format is None and ((has_zone := bool(_ALL_ZONED.fullmatch(lines))) or _ALL_LOCAL.fullmatch(lines)):
            # `pa.array` and `to_numpy` would import pandas, which takes longer than most imports.
            buffers = np.cumsum([0, *map(len, texts)], dtype=np.int32), "".join(texts).encode()
            array = pa.Array.from_buffers(pa.string(), len(texts), [None, *map(pa.py_buffer, buffers)])
            parsed = array.cast(pa.timestamp("us", "UTC" if has_zone else None))
            return np.frombuffer(parsed.buffers()[1], np.int64, len(texts)), has_zone
        return None

    def _in_zone(self, local_us: Any) -> Any:
        """Convert an array of local times. Return None without a zone, or if the clocks change in the hour of one of them."""
        if self._zone is None:
            return None
        hours, places = np.unique(local_us // _HOUR_US, return_inverse=True)
        offsets_us = []
        for hour in hours.tolist():
            ends = _naive(hour * _HOUR_US), _naive((hour + 1) * _HOUR_US - 1)
            offset, *others = {in_zone(end.replace(fold=fold), self._zone).utcoffset() for end in ends for fold in (0, 1)}
            if others or offset is None:
                return None
            offsets_us.append(offset // MICROSECOND)
        return local_us - np.array(offsets_us)[places]

    def _read(self, value: object, *, is_us: bool) -> int | Decimal:
        if isinstance(value, Microseconds):
            return int(value) if value.has_zone else self._of(_naive(value))
        if isinstance(value, Rounded):
            raise UnclearTime("it is a float that has lost digits, so write the column as text or as integers")
        if isinstance(value, NanosecondTime):
            value = value.coarse
        if isinstance(value, datetime):
            return self._of(value) if value.tzinfo is None else (value - EPOCH) // MICROSECOND
        if len(text := str(value).strip()) > TEXT_CHARACTERS_MAX:
            raise ValueError
        if is_us and NUMBER.fullmatch(text):
            return Decimal(text)
        if self._format is not None and self._format not in UNITS_US and not isinstance(value, date):
            return self._of(_formatted(text, self._format))
        if NUMBER.fullmatch(text):
            return self._of_number(text)
        return self._of(quantities.read_datetime(text, self._firsts))

    def _of_number(self, text: str) -> int | Decimal:
        if _ROUNDED.fullmatch(text):
            raise UnclearTime("a spreadsheet has rounded it, so save the column as text")
        number = Decimal(text)
        if self._format is not None:
            return number * UNITS_US[self._format]
        if compact := _COMPACT.fullmatch(text.removesuffix(".0")):
            day, clock, fraction, decimals = compact.groups("")
            time = None
            with suppress(ValueError):
                time = datetime.fromisoformat(f"{day}T{clock}.{fraction or decimals or 0}" if clock[4:] else f"{day}T{clock}")
            if time is not None and (clock[4:] or not (fraction or decimals)):
                return self._of(time)
        for unit_us in UNITS_US.values():
            if PLAUSIBLE_FROM_US <= number * unit_us < self._plausible_until_us:
                return number * unit_us
        fix = "give its unit, as in --time-format ms, or a format such as '%Y%m%d'"
        raise UnclearTime(f"as a Unix time, it would be before 1990 or far in the future, so {fix}")

    def _of(self, time: datetime) -> int:
        if time.tzinfo is None:
            if self._zone is None:
                raise Ambiguous("it has no time zone, so name one, as in --time-zone UTC or --time-zone Europe/Paris")
            try:
                time = in_zone(time, self._zone)
            except UnclearZone as unclear:
                raise Ambiguous(f"{unclear}, so give --time-zone the offset or the region") from None
        if time.utcoffset() != time.replace(fold=1).utcoffset():
            if self._clock_change is None:
                fix = "choose the offset with --clock-change before or --clock-change after"
                raise Ambiguous(f"the clocks change then, so that time occurs twice or never: {fix}")
            self.at_clock_changes += 1
            time = time.replace(fold=CLOCK_CHANGES.index(self._clock_change))
        return (time - EPOCH) // MICROSECOND


def _naive(time_us: int) -> datetime:
    return EPOCH.replace(tzinfo=None) + timedelta(microseconds=time_us)


def _formatted(text: str, time_format: str) -> datetime:
    """Like `strptime`, whose own `%Z` knows only the names of this machine's zone, and then drops the zone."""
    if re.search("%-?[de]", time_format) and not re.search("%-?[YyGcxDF]", time_format):
        raise ValueError  # `strptime` would warn of a day without a year.
    if "%Z" not in time_format:
        return datetime.strptime(text, time_format)
    for name in re.findall(r"[A-Za-z][\w/+-]*", text) + re.findall("[A-Za-z]+", text):
        try:
            time = datetime.strptime(text, time_format.replace("%Z", name))
        except ValueError:
            continue
        return time if time.tzinfo else in_zone(time, zone_named(name))
    raise ValueError


def _keeps_all_fields(time_format: str) -> bool:
    """Return whether a time comes back from this format, up to some field. `strptime` silently drops what it cannot use."""
    try:
        found = _formatted(datetime(*_PROBE, tzinfo=UTC).strftime(time_format), time_format).timetuple()[:6]
    except ValueError, re.error:
        return False
    is_prefix = any(found == (*_PROBE[:kept], *(0, 1, 1, 0, 0, 0)[kept:]) for kept in range(1, 7))
    return is_prefix and ("%p" not in time_format or "%I" in time_format)


def _formats_of(text: str, *, reads_zone: bool = True) -> Iterator[str]:
    """Yield the formats that read a date which is followed by a time of day."""
    for day in ("dmY", "mdY", "dmy", "mdy", "Ymd", "dy"):
        fields = iter(day + ("I" if re.search(r"[AaPp][Mm]\b", text) else "H") + "MSf")
        time_format = _TOKEN.sub(lambda token: f"%{token.lastgroup or next(fields, '')}", text)  # noqa: B023
        if not reads_zone:
            time_format = time_format.replace("%Z", re.split("[^A-Z]", text)[-1])
        with suppress(ValueError, re.error):
            _formatted(text, time_format)
            if _keeps_all_fields(time_format):
                yield time_format
