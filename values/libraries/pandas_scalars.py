"""pandas' scalars: `Timestamp`, `Timedelta`, `Period`, `Interval`, `NaT` and `NA`.

The data is the scalar's JSON. The detail restores it: the name of its class, and then its parts.
"""

import re
from contextlib import suppress
from datetime import UTC, datetime, timedelta, timezone
from importlib.util import find_spec
from typing import Any, Final
from zoneinfo import ZoneInfo

from trilogue.values.libraries.arrays import is_numpy, load_numpy
from trilogue.values.scalars import SCALARS
from trilogue.values.tables.kinds import library
from trilogue.values.value_format import BadValue

MISSING_NAMES: Final = ("NaTType", "NAType")
_NAMES: Final = ("Timestamp", "Timedelta", "Period", "Interval", *MISSING_NAMES)
_DIGITS: Final = {"s": 0, "ms": 3, "us": 6, "ns": 9}


def is_pandas_scalar(cls: type) -> bool:
    return cls.__name__ in _NAMES and cls.__module__.partition(".")[0] == "pandas" and not issubclass(cls, tuple)


def scalar_json(value: Any) -> str | None:
    """Return a scalar as text with all its digits, or None if it is a missing value."""
    match type(value).__name__:
        case "Timestamp":
            return str(value.isoformat())
        case "Timedelta":
            return duration_json(_ticks(value), value.unit)
        case "Period" | "Interval":
            return str(value)
    return None


def duration_json(ticks: int, unit: str) -> str:
    seconds, fraction = divmod(abs(ticks), 10 ** _DIGITS[unit])
    digits = f".{fraction:0{_DIGITS[unit]}}".rstrip("0") if fraction else ""
    return f"{'-' * (ticks < 0)}PT{seconds}{digits}S"


def scalar_from_text(cls: type, text: str) -> Any:
    """Return the `Timestamp`, `Timedelta` or `Period` that JSON text stands for. Raises `ValueError` or `TypeError`."""
    if cls.__name__ == "Timedelta" and (found := re.fullmatch(r"(-?)PT(\d+)\.(\d{1,9})S", text)):
        return cls(int(f"{found[1]}{found[2]}{found[3]:0<9}"))
    if cls.__name__ == "Timedelta":
        return cls(SCALARS[timedelta].load(text, None))
    if cls.__name__ == "Timestamp":
        datetime.fromisoformat(text)  # pandas would also accept "now", which differs at each attempt.
    elif cls.__name__ == "Period" and not text[:4].isdigit():
        raise ValueError("a period must begin with its year")
    return cls(text)


def scalar_detail(value: Any) -> list[Any]:
    """Return the detail of a scalar. Raises `BadValue`."""
    match name := type(value).__name__:
        case "Timestamp":
            return [name, _ticks(value), value.unit, value.tz and dump_zone(value.tz)]
        case "Timedelta":
            return [name, _ticks(value), value.unit]
        case "Period":
            return [name, value.ordinal, value.freqstr]
        case "Interval":
            ends = (one.item() if is_numpy(type(one)) else one for one in (value.left, value.right))
            return [name, [scalar_detail(one) if is_pandas_scalar(type(one)) else one for one in ends], value.closed]
    return [name]


def load_scalar(detail: Any) -> Any:
    """Reverse `scalar_detail`. The input may be untrusted."""
    pd = library("pandas")
    match detail:
        case ["Timestamp", int(ticks), unit, zone] if unit in _DIGITS:
            value = pd.Timestamp(load_numpy().datetime64(ticks, unit))
            return value if zone is None else value.tz_localize(UTC).tz_convert(load_zone(zone))
        case ["Timedelta", int(ticks), unit] if unit in _DIGITS:
            return pd.Timedelta(load_numpy().timedelta64(ticks, unit))
        case ["Period", ordinal, frequency]:
            return pd.Period(ordinal=ordinal, freq=frequency)
        case ["Interval", ends, closed]:
            return pd.Interval(*(load_scalar(one) if type(one) is list else one for one in ends), closed)
        case ["NaTType"]:
            return pd.NaT
        case ["NAType"]:
            return pd.NA
    raise BadValue("the stored value is not a scalar of pandas")


def _ticks(value: Any) -> int:
    return int(value.asm8.view("i8"))


def dump_zone(zone: Any) -> list[Any]:
    """Return ``[whether it is of pytz, its name or offset]``. pandas can tell equal zones of different libraries apart.

    It can also tell a `timezone` with a custom name from one without. The name is then a third item.
    """
    is_pytz = type(zone).__module__.partition(".")[0] == "pytz"
    name = getattr(zone, "key", None) or getattr(zone, "zone", None)
    with suppress(AttributeError, LookupError, ValueError):
        stored = [is_pytz, name or zone.utcoffset(None).total_seconds()]
        dtype = library("pandas").DatetimeTZDtype
        if (restored := load_zone(stored)) is zone or dtype(tz=restored) == dtype(tz=zone):
            return stored
    if (offset := _fixed_offset(zone)) is not None:
        return [False, offset.total_seconds(), *([zone.tzname(None)] if type(zone) is timezone else [])]
    raise BadValue(f"the time zone {zone!r} would change: use `tz_convert` with a name, such as 'UTC' or 'Europe/Paris'")


def _fixed_offset(zone: Any) -> timedelta | None:
    """Only a zone with a fixed offset should give one without a date, but some others give their standard offset."""
    offset: timedelta | None = zone.utcoffset(None)
    return offset if all(datetime(2020, month, 1, tzinfo=zone).utcoffset() == offset for month in (1, 7)) else None


def load_zone(stored: Any) -> Any:
    """Reverse `dump_zone`. Without pytz, its zones become those of the standard library."""
    is_pytz, name, *custom_name = stored
    if is_pytz and find_spec("pytz") is not None:
        return library("pytz").timezone(name) if type(name) is str else library("pytz").FixedOffset(int(name) // 60)
    return ZoneInfo(name) if type(name) is str else timezone(timedelta(seconds=name), *custom_name)
