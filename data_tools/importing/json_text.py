"""Writes the values of typed inputs as JSON."""

import json
import re
from dataclasses import dataclass
from datetime import date, datetime, time
from decimal import Decimal
from math import isfinite, isnan
from typing import Any, Final
from uuid import UUID


class Map(dict[Any, Any]):
    """An Arrow map."""


class RepeatedKeys(list[tuple[Any, Any]]):
    """The pairs of a map that has a key twice."""


class JsonText(str):
    """The source text of a JSON value that is neither a string nor null. It may have Python's NaN and Infinity."""

    __slots__ = ()


class SpelledFloat(float):
    """A number from JSON, with its source text."""

    def __init__(self, text: str) -> None:
        self.text = text


@dataclass(frozen=True, slots=True)
class NanosecondTime:
    """A timestamp or a time of day that is finer than Python's microseconds."""

    coarse: datetime | time
    rest_ns: int

    def __repr__(self) -> str:
        whole, _, fraction = self.coarse.isoformat(timespec="microseconds").partition(".")
        return f"{whole}.{fraction[:6]}{self.rest_ns:03}{fraction[6:]}"


TEXTUAL: Final = (Decimal, date, time, UUID, NanosecondTime)
_STRING_OR_CONSTANT: Final = re.compile(r'"(?:[^"\\]++|\\.)*+"|NaN|-?Infinity')
_FINITE: Final = {"NaN": "null", "Infinity": '"Infinity"', "-Infinity": '"-Infinity"'}


def json_of(value: Any) -> str:
    """Return a value as JSON, or as plain text if it is a single decimal, time or UUID. Raises `TypeError`.

    JSON has only finite numbers, so NaN becomes null, and an infinity becomes the string "Infinity" or "-Infinity".
    """
    return text_of(value) if isinstance(value, TEXTUAL) else json_value_of(value)


def json_value_of(value: Any) -> str:
    """Like `json_of`, but the result is always JSON."""
    if not isinstance(value, JsonText):
        return encode(_plain(value))
    if "NaN" in value or "Infinity" in value:
        return _STRING_OR_CONSTANT.sub(lambda found: _FINITE.get(found[0], found[0]), value)
    return value


def _plain(value: Any) -> Any:
    if isinstance(value, dict):
        names = [key if isinstance(key := key_of(one), str) else encode(key) for one in value]
        if len({*names}) < len(names):  # Keys such as 1 and "1" have the same text.
            return _plain([*value.items()])
        return dict(zip(names, map(_plain, value.values()), strict=True))
    if isinstance(value, list | tuple):
        return [*map(_plain, value)]
    if isinstance(value, float) and not isfinite(value):
        return None if isnan(value) else encode(value)
    return value


def key_of(key: Any) -> Any:
    return key if key is None or isinstance(key, str | int | float) else text_of(key)


def text_of(value: object) -> str:
    if isinstance(value, date | time):
        return value.isoformat()
    if isinstance(value, Decimal):
        return f"{value:f}"  # `str` writes a zero with ten places as 0E-10.
    if isinstance(value, UUID | NanosecondTime):
        return str(value)
    raise TypeError(f"it contains a value of the type {type(value).__name__}")


encode: Final = json.JSONEncoder(ensure_ascii=False, separators=(",", ":"), default=text_of).encode
