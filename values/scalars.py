"""Scalar types that msgpack lacks, such as datetime and UUID. They are stored as text that pydantic can parse."""

import ipaddress
import pathlib
from collections.abc import Callable
from datetime import UTC, date, datetime, time, timedelta, timezone
from decimal import Decimal
from fractions import Fraction
from typing import Any, Final, NamedTuple
from uuid import UUID
from zoneinfo import ZoneInfo

from pydantic_core import SchemaValidator, core_schema, to_jsonable_python

from trilogue.values.value_format import BadValue


class Scalar(NamedTuple):
    """`dump` returns the data and extra type information, such as a time zone. `load` takes these two values."""

    dump: Callable[[Any], tuple[Any, Any]]
    load: Callable[[Any, Any], Any]
    data_type: type = str


def _dump_clock(value: datetime | time) -> tuple[str, Any]:
    """Return the value as ISO 8601 text, and the details that this format cannot hold.

    The details are the `fold` attribute, the time zone's IANA name, and the custom name of a fixed-offset zone.
    """
    zone = value.tzinfo
    fold = value.fold
    key = None
    name = None
    if zone is UTC and not fold:
        return value.isoformat(), None
    if type(zone) is timezone:
        name = zone.tzname(None)
        name = None if name == timezone(zone.utcoffset(None)).tzname(None) else name
    elif zone is not None:
        key = zone.key if isinstance(zone, ZoneInfo) else getattr(zone, "zone", None)  # pytz calls the key `zone`.
        if key is None and zone.utcoffset(None) is None:
            raise BadValue(f"the time zone {zone!r} has no IANA name: use zoneinfo.ZoneInfo or datetime.timezone")
        if key is not None and not isinstance(zone, ZoneInfo):
            folds = [one for one in (0, 1) if value.replace(tzinfo=ZoneInfo(key), fold=one).utcoffset() == value.utcoffset()]
            fold, key = (folds[0], key) if folds else (fold, None)
    return value.isoformat(), [fold, key, name] if fold or key or name is not None else None


def _clock(cls: type[datetime | time]) -> Scalar:
    def load(text: str, detail: Any) -> Any:
        value = cls.fromisoformat(text)
        if detail is None:
            return value
        fold, key, name = detail
        zone = ZoneInfo(key) if key else value.tzinfo if name is None else timezone(value.utcoffset() or timedelta(), name)
        return value.replace(tzinfo=zone, fold=fold)

    return Scalar(_dump_clock, load)


def _text(parse: Callable[[str], Any], show: Callable[[Any], str] = str) -> Scalar:
    return Scalar(lambda value: (show(value), None), lambda text, _: parse(text))


_read_duration = SchemaValidator(core_schema.timedelta_schema()).validate_python
_TEXT_TYPES: Final = (
    Decimal,
    UUID,
    Fraction,
    complex,
    type(pathlib.Path()),
    pathlib.PurePosixPath,
    pathlib.PureWindowsPath,
    ipaddress.IPv4Address,
    ipaddress.IPv4Network,
    ipaddress.IPv4Interface,
    ipaddress.IPv6Address,
    ipaddress.IPv6Network,
    ipaddress.IPv6Interface,
)

SCALARS: Final[dict[type, Scalar]] = {
    **{cls: _text(cls) for cls in _TEXT_TYPES},
    datetime: _clock(datetime),
    time: _clock(time),
    date: _text(date.fromisoformat, date.isoformat),
    timedelta: _text(_read_duration, to_jsonable_python),
    ZoneInfo: _text(ZoneInfo),
    bytearray: Scalar(lambda value: (bytes(value), None), lambda data, _: bytearray(data), bytes),
}
