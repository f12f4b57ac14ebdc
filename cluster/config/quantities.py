"""Parses durations, sizes and times as people type them, for options and for imported rows, and formats them.

Retention deletes messages permanently. So an ambiguous value (`6M`, `1,5h`, `3 months`) is refused with an explanation, and so
are a number without a unit, and a time that has several meanings.

The patterns for times account for every character, because the libraries guess. `fromisoformat` reads `20240131113000Z` as
13:00, and skips the PM after a long fraction. `dateutil` inverts `GMT+1`, and fills in what is missing.
"""

import math
import re
from contextlib import suppress
from datetime import UTC, date, datetime, timedelta, timezone, tzinfo
from fractions import Fraction
from functools import lru_cache
from typing import Final
from zoneinfo import ZoneInfo, ZoneInfoNotFoundError

from trilogue.actors.printable import printable_text
from trilogue.actors.protocol.errors import InvalidSettings

_UTC_NAMES: Final = ("Z", "UT", "UTC", "GMT")
# IST, CST, BST and AST are missing, because each names several zones.
_HOURS_BY_REGION: Final = {
    "Europe/Lisbon": {"WET": 0, "WEST": 1}, "Europe/Paris": {"CET": 1, "CEST": 2}, "Europe/Athens": {"EET": 2, "EEST": 3},
    "Europe/Moscow": {"MSK": 3}, "Asia/Hong_Kong": {"HKT": 8}, "Asia/Singapore": {"SGT": 8}, "Asia/Tokyo": {"JST": 9},
    "Asia/Seoul": {"KST": 9}, "Australia/Sydney": {"AEST": 10, "AEDT": 11}, "Pacific/Auckland": {"NZST": 12, "NZDT": 13},
    "America/New_York": {"EST": -5, "EDT": -4}, "America/Chicago": {"CDT": -5}, "America/Denver": {"MST": -7, "MDT": -6},
    "America/Los_Angeles": {"PST": -8, "PDT": -7},
}  # fmt: skip
_REGIONS: Final = {name: region for region, hours in _HOURS_BY_REGION.items() for name in hours}
_MONTH_NAMES: Final = "january february march april may june july august september october november december"
_MONTHS: Final = {name[:length]: month for month, name in enumerate(_MONTH_NAMES.split(), 1) for length in (3, 4, None)}
_FILLER: Final = re.compile(r"(mon|tues?|wed(nes)?|thu(rs?)?|fri|sat(ur)?|sun)(day)?|at|on|of|t|st|nd|rd|th")
_WORD: Final = re.compile(r"[0-9]+|[a-z]+|[^\s,;.:/|@_-]")
_ISO_DAY: Final = r"[0-9]{4}-?(?:W[0-9]{2}-?[0-9]|[0-9]{2}-?[0-9]{2})"
_ISO: Final = re.compile(
    rf"({_ISO_DAY})(?:[T ,;:/_-]|(?<=^\d{{8}})(?=\d{{6}}(?!\d)))(\d\d(?:(:?)\d\d(?:\3\d\d(?:[.,]\d+)?)?)?)"
    r" ?(Z|[+-]\d\d(?:(:?)[0-5]\d(?:\5[0-5]\d)?)?|)",
    re.ASCII,
)
_CLOCK: Final = re.compile(
    r"(?:(?<![0-9])|(?<=[0-9])T)(?P<hour>[0-9]{1,2})(?P<rest>:[0-9]{2}(?::[0-9]{2}(?:[.,][0-9]+)?)?)"
    r"(?:\s*(?P<half>[AP])\.?M\b\.?)?"
    r"\s*(?:(?:GMT|UTC)?(?P<sign>[+-])(?P<hours>[0-9]{1,2}):?(?P<minutes>[0-5][0-9])?(?![0-9]))?"
    r"\s*(?:\[(?P<region>[\w/+-]+)\]|\((?P<remark>[^)]*)\)|(?P<zone>[A-Z][\w/+-]*))?",
    re.IGNORECASE | re.ASCII,
)
"""Finds the time of day and its zone, where they are not in ISO 8601."""
_EARLY_FRACTION: Final = re.compile(rf"{_ISO_DAY}\D(?:.*[+-])?\d\d(?::?\d\d)?[.,]\d")
_CLOCK_OR_OFFSET: Final = re.compile(rf"{_ISO_DAY}(?:[+-]\d\d(?::?\d\d)?|\D\d\d-\d\d)")
_YEAR_LAST: Final = re.compile(r"(?<![\d:./-])\d\d?[./-]\s?\d\d?[./-]\s?\d\d")
_NO_TIME: Final = "it is not a date with a time of day such as 10:30"
DAY_OR_MONTH: Final = "the day or the month may be first"
DAY_ASSUMED: Final = "assumed"
"""With dots, the day is usually first. But some programs write 01.02.2024 for 2 January, so another date must prove it."""


class UnclearTime(ValueError):
    """A time has several meanings."""


class UnclearZone(UnclearTime):
    """The name of a zone stands for several offsets, or for none."""


def read_datetime(text: str, firsts: dict[str, str] | None = None) -> datetime:
    """Read a date, with or without a time of day and a zone. Raises `ValueError`.

    The dates of one input share `firsts`, so that they cannot begin with the day in some rows and the month in others. It gets
    one text for each result of `_day`. If it ends with only `DAY_ASSUMED`, the caller must refuse that text.
    """
    text = " ".join(text.split())
    if _EARLY_FRACTION.match(text):
        raise UnclearTime("a dot or comma could begin a fraction or stand for a colon")
    if _CLOCK_OR_OFFSET.fullmatch(text):
        raise UnclearTime("its end could be a time of day or the offset of a time zone")
    if iso := _ISO.fullmatch(text.upper()):
        return datetime.fromisoformat(f"{iso[1]}T{iso[2]}{iso[4]}")
    clock = _CLOCK.search(text)
    before, after = (text[: clock.start()], text[clock.end() :]) if clock else (text, "")
    # A sign begins an offset. Only the year may be apart from the rest of the date, as in the output of `date`.
    if before.endswith(" -") or (before and any(len(number) != 4 for number in re.findall("[0-9]+", after))):
        raise ValueError(_NO_TIME)
    day, first = _day(f"{before} {after}")
    if first and firsts is not None:
        firsts.setdefault(first, text)
        if len(firsts) > 1 and "month" in firsts:
            raise UnclearTime(f"it begins with the {'month' if first == 'month' else 'day'}, but an earlier date does not")
    if clock is None:
        return datetime(day.year, day.month, day.day)
    hour = int(clock["hour"])
    if clock["half"]:
        if hour > 12:
            raise ValueError("AM and PM need an hour up to 12")
        hour = hour % 12 + 12 * (clock["half"] in "Pp")
    return in_zone(datetime.fromisoformat(f"{day}T{hour:02}{clock['rest']}"), _zone(clock))


def zone_named(name: str) -> tzinfo:
    """Return the zone with this name or offset, for `in_zone`. Raises `ValueError`."""
    if (clock := _CLOCK.fullmatch(f"00:00 {name}")) is None or clock["half"] or (zone := _zone(clock)) is None:
        raise ValueError(f"{name!r} is not a time zone")
    return zone


def in_zone(time: datetime, zone: tzinfo | None) -> datetime:
    """Give a time this zone. Raises `UnclearZone` for an abbreviation out of its season, such as CET in July."""
    if zone is not None and (region := _REGIONS.get(name := zone.tzname(None) or "")):
        regional = time.replace(tzinfo=ZoneInfo(region))
        if zone.utcoffset(None) not in (regional.replace(fold=0).utcoffset(), regional.replace(fold=1).utcoffset()):
            fixed = time.replace(tzinfo=zone)
            raise UnclearZone(f"{name} may mean {fixed:%:z}, or the {regional:%:z} that {region} has at that time")
    return time.replace(tzinfo=zone)


def read_moment(text: str, now: datetime) -> datetime:
    """Read the time that an option names. Without a zone it is local time, and the result has none. Raises `ValueError`.

    A time of day without a date means its last occurrence up to `now`.
    """
    if _YEAR_LAST.search(text):
        raise UnclearTime(f"{DAY_OR_MONTH}, so begin with the year")
    try:
        if clock := _CLOCK.fullmatch(text):
            time = read_datetime(f"{now.astimezone(_zone(clock)).date()} {text}")
            if time.timestamp() > now.timestamp():
                time = in_zone(time - timedelta(days=1), time.tzinfo)
        else:
            time = read_datetime(text)
    except UnclearZone as error:
        raise UnclearZone(f"{error}, so write an offset such as +01:00") from None
    # A bare date means the start of that day, even where the clocks change at midnight.
    if not re.fullmatch(_ISO_DAY, text) and time.timestamp() != time.replace(fold=1).timestamp():
        raise UnclearTime("the clocks change then, so that time occurs twice or never: add an offset such as +01:00")
    return time


@lru_cache(maxsize=1024)
def _day(text: str) -> tuple[date, str]:
    """Return the date, and "day", `DAY_ASSUMED` or "month" if it has only numbers and begins with that one."""
    if re.fullmatch(_ISO_DAY, iso := text.strip(" ,;.:/|@_-").upper()):
        return date.fromisoformat(iso), ""
    words = [word for word in _WORD.findall(text.lower()) if not _FILLER.fullmatch(word)]
    numbers = [word for word in words if re.fullmatch("[0-9]{1,2}|[0-9]{4}", word)]
    months = [_MONTHS[word] for word in words if word in _MONTHS]
    if len(words) != 3 or len(numbers) + len(months) != 3 or len(months) > 1:
        raise ValueError(_NO_TIME)
    if len(numbers[0]) == 4:
        return date(int(numbers[0]), *months, *map(int, numbers[1:])), ""
    if len(numbers[-1]) != 4:
        raise UnclearTime("its year is unclear")
    *parts, year = map(int, numbers)
    one, other = *parts, *months
    if months or one == other:
        return date(year, other, one), ""
    if other > 12:
        return date(year, one, other), "month"
    if one <= 12 and not re.search(r"[0-9]\. ?[0-9]+\.", text):
        raise UnclearTime(DAY_OR_MONTH)
    return date(year, other, one), "day" if one > 12 else DAY_ASSUMED


def _zone(clock: re.Match[str]) -> tzinfo | None:
    if clock["sign"] and (clock["zone"] or "").upper() not in ("AM", "PM"):
        offset = timedelta(hours=int(clock["hours"]), minutes=int(clock["minutes"] or 0))
        return timezone(-offset if clock["sign"] == "-" else offset)
    if not (name := clock["region"] or clock["remark"] or clock["zone"]):
        return None
    if (abbreviation := name.upper()) in _UTC_NAMES:
        return timezone(timedelta())
    if region := _REGIONS.get(abbreviation):
        return timezone(timedelta(hours=_HOURS_BY_REGION[region][abbreviation]), abbreviation)
    if "/" in name:
        with suppress(ZoneInfoNotFoundError, ValueError, OSError):
            return ZoneInfo(name)
    raise UnclearZone(f"the time zone {name!r} is unknown or has several meanings")


# The ClusterRecord stores 0 for "keep everything". Users may not pass 0, because it could also mean "keep nothing".
FOREVER, ALL = "forever", "all"
KEEP_S_MAX: Final = 36_500 * 86_400
KEEP_BYTES_MAX: Final = 1 << 60
TEXT_CHARACTERS_MAX: Final = 80

SECONDS: Final = {"d": 86_400, "h": 3_600, "m": 60, "s": 1}
BYTES: Final = {
    "TiB": 1 << 40,
    "TB": 10**12,
    "GiB": 1 << 30,
    "GB": 10**9,
    "MiB": 1 << 20,
    "MB": 10**6,
    "KiB": 1 << 10,
    "KB": 10**3,
    "B": 1,
}
KeepFor = str | timedelta
KeepBytes = str

_TIME_UNITS: Final = {
    name: Fraction(seconds)
    for names, seconds in (
        ("ms msec msecs millisecond milliseconds", Fraction(1, 1_000)),
        ("s sec secs second seconds", 1),
        ("m min mins minute minutes", 60),
        ("h hr hrs hour hours", 3_600),
        ("d day days", 86_400),
        ("w wk wks week weeks", 7 * 86_400),
        ("y yr yrs year years", 365 * 86_400),
    )
    for name in names.split()
}
_PREFIXES: Final = (("kilo", "kibi"), ("mega", "mebi"), ("giga", "gibi"), ("tera", "tebi"), ("peta", "pebi"))
_SIZE_UNITS: Final = dict.fromkeys(("", "b", "byte", "bytes"), 1) | {
    name: base**power
    for power, (decimal, binary) in enumerate(_PREFIXES, 1)
    for base, short, long in ((1_000, decimal[0], decimal), (1_024, f"{binary[0]}i", binary))
    for name in (short, f"{short}b", f"{long}byte", f"{long}bytes")
}
_NUMBER: Final = r"\d+(?:_\d{3})*(?:\.\d+)?|\.\d+"
_TERM: Final = re.compile(rf"({_NUMBER})\s*([A-Za-z]*)(?:,?\s+(?:and\s+)?)?")
_DATE: Final = re.compile(r"\d[-/:]\w|\d{8}[Tt]|\d\.\d+\.\d|\s\d{4}$")
_ISO_8601: Final = re.compile(r"P((?:[\d.]+[YMWD])*)(?:T((?:[\d.]+[HMS])+))?")


def parse_duration(text: str) -> Fraction:
    """Parse a duration such as `30d`, `30 days`, `1.5h`, `1h30m` or `PT90M` into seconds. Raises `ValueError`."""
    if iso := _ISO_8601.fullmatch(text.strip()):
        date_part, time_part = iso.groups("")
        text = date_part + time_part.lower()
    seconds, previous = Fraction(0), math.inf
    for number, name in _terms(text):
        if name == "M":
            raise ValueError("M could mean minutes or months")
        if name.lower() in ("mo", "mos", "mon", "month", "months"):
            raise ValueError("months differ in length, so give days")
        if (unit := _TIME_UNITS.get(name.lower())) is None:
            raise ValueError(f"{name!r} is not a unit of time" if name else "the unit is missing")
        if unit >= previous:
            raise ValueError("give each unit once, the largest first")
        seconds, previous = seconds + number * unit, float(unit)
    return seconds


def parse_time(text: str) -> datetime | timedelta:
    """Parse an age such as `10m`, or a date or time (`read_moment`), which may lack a time zone. Raises `ValueError`."""
    text = text.strip()
    if len(text) <= TEXT_CHARACTERS_MAX and _DATE.search(text):
        try:
            return read_moment(text, datetime.now(UTC))
        except OverflowError:
            raise ValueError("it is out of range") from None
    return timedelta(seconds=min(float(parse_duration(text)), KEEP_S_MAX))


def parse_size(text: str) -> Fraction:
    """Parse a size into bytes: `50G` or `50GB` (decimal), `50Gi` or `50GiB` (binary), or `50`. Raises `ValueError`."""
    (number, name), *others = _terms(text)
    if others:
        raise ValueError("it has more than one number")
    if (unit := _SIZE_UNITS.get(name.lower())) is None:
        raise ValueError(f"{name!r} is not a unit of size")
    return number * unit


def _terms(text: str) -> list[tuple[Fraction, str]]:
    text = text.strip()
    if len(text) > TEXT_CHARACTERS_MAX:
        raise ValueError("it is too long")
    if re.search(r"\d,\d", text):
        raise ValueError("a comma could separate decimals or thousands")
    terms, position = list[tuple[Fraction, str]](), 0
    while position < len(text) or not terms:
        if (term := _TERM.match(text, position)) is None:
            raise ValueError("it is negative" if text.startswith("-") else "it is not a number with a unit")
        number, unit = term.groups()
        terms.append((Fraction(number.replace("_", "")), unit))
        position = term.end()
    return terms


def seconds_of(value: KeepFor, option: str = "--keep-for") -> int:
    """Convert a string or a `timedelta` to seconds, rounded up. `forever` gives 0. Raises `InvalidSettings`."""
    if str(value).strip().lower() == FOREVER:
        return 0
    try:
        seconds, cause = value.total_seconds() if isinstance(value, timedelta) else parse_duration(str(value)), ""
    except ValueError as error:
        seconds, cause = 0, f" ({error})"
    if not 1 <= seconds <= KEEP_S_MAX:
        advice = f"write how long, as in 30d, 12h, 90m or 45s (1s to {KEEP_S_MAX // 86_400}d), or {FOREVER}"
        raise InvalidSettings(f"{option} {_shown(value)}: {advice}{cause}")
    return math.ceil(seconds)


def bytes_of(value: KeepBytes) -> int:
    """Parse a `--keep-bytes` value into bytes, or 0 for `all`. Raises `InvalidSettings`."""
    return 0 if str(value).strip().lower() == ALL else size_of("--keep-bytes", value, f", or {ALL}")


def size_of(option: str, value: str, or_else: str = "", *, needs_unit: bool = True) -> int:
    """Convert a size to bytes, rounded down. Raises `InvalidSettings`."""
    text = str(value).strip()
    try:
        size, cause = parse_size(text), ""
    except ValueError as error:
        size, cause = Fraction(0), f" ({error})"
    if size and needs_unit and not text[-1].isalpha():
        size, cause = Fraction(0), " (the unit is missing)"
    if not 1 <= size <= KEEP_BYTES_MAX:
        raise InvalidSettings(f"{option} {_shown(value)}: write how much, as in 50GiB or 500MB{or_else}{cause}")
    return int(size)


def _shown(value: object) -> str:
    return printable_text(str(value)) or "''"


def time_text(seconds: int) -> str:
    """Format seconds as a `--keep-for` value."""
    unit = next((unit for unit, size in SECONDS.items() if seconds % size == 0), "s")
    return f"{seconds // SECONDS[unit]}{unit}" if seconds else FOREVER


def bytes_text(size: int) -> str:
    """Format bytes as a `--keep-bytes` value."""
    unit = next((unit for unit, of in BYTES.items() if size % of == 0), "B")
    return f"{size // BYTES[unit]}{unit}" if size else ALL
