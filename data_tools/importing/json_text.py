"""All JSON of an import: it writes the values of typed inputs, and scans arrays and objects of any size.

`json` parses each value, and a repeated key is an error. The streaming parsers of other libraries cannot return a value's
source text, which an import stores and hashes.
"""

import json
import re
from collections import Counter
from collections.abc import Iterator, Sequence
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


VALUE_CHARACTERS_MAX: Final = 8 << 20
_SPACE: Final = re.compile("[ \t\r\n\ufeff]*")  # Concatenated files have several byte order marks.
_NEXT_VALUE: Final = re.compile(r"[ \t\r\n:,]*+(?![\]}])")
_skip: Final = json.JSONDecoder().raw_decode


def without_duplicates(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    """Return the members of an object. Raises `ValueError`."""
    if len(record := dict(pairs)) < len(pairs):
        [(key, _)] = Counter(key for key, _ in pairs).most_common(1)
        raise ValueError(f"the key {key[:60]!r} occurs twice in one object: keep one")
    return record


DECODER: Final = json.JSONDecoder(object_pairs_hook=without_duplicates)
decode_spelled: Final = json.JSONDecoder(parse_float=SpelledFloat, object_pairs_hook=without_duplicates).decode


def decoded(text: str) -> Any:
    """Parse a text that has no white space around its value. Raises `ValueError` or `RecursionError`."""
    value, end = DECODER.raw_decode(text)
    return value if end == len(text) else DECODER.decode(text)  # That names the extra data.


class ValueTooLong(ValueError):
    """A value does not end within `VALUE_CHARACTERS_MAX`. Nothing of it was consumed."""


class JsonScanner:
    """Reads a text that is given in pieces, and holds only the current value in memory. Its methods raise `ValueError`."""

    def __init__(self, text: str, rest: Iterator[str] | None = None) -> None:
        self._text = text
        self._rest = rest or iter(())
        self._at = 0
        self._lines_before = 0  # The number of line ends in the text that was dropped.

    def line_of(self, error: Exception) -> int:
        """Return the line of a syntax error, or else the current line."""
        return self._lines_before + 1 + self._text.count("\n", 0, getattr(error, "pos", self._at))

    def entries(self) -> Iterator[Any]:
        """Yield the indexes of the next array, or the keys of the next object. The caller consumes each value."""
        is_object = self._expect("[{") == "{"
        closing, index = "}" if is_object else "]", 0
        is_last = self.peek() == closing and bool(self._expect(closing))
        while not is_last:
            key = self.take()[0] if is_object and self.peek() == '"' else index
            if is_object:
                self._expect(":" if isinstance(key, str) else '"')
            yield key
            is_last, index = self._expect(f",{closing}") == closing, index + 1

    def take(self) -> tuple[Any, str]:
        """Consume the next value, and return it with its text."""
        self.peek()
        while True:
            try:
                value, end = DECODER.raw_decode(self._text, self._at)
            except json.JSONDecodeError as error:
                # Only an unfinished string is reported far from the end of the text.
                is_cut = error.pos > len(self._text) - 16 or error.msg.startswith("Unterminated")
                if is_cut and len(self._text) - self._at >= VALUE_CHARACTERS_MAX:
                    raise ValueTooLong(f"a value has more than {VALUE_CHARACTERS_MAX:,} characters") from None
                if not (is_cut and self._read_on()):
                    raise
            else:
                if end + 2 < len(self._text) or not self._read_on():  # A number may continue in the next piece.
                    start, self._at = self._at, end
                    return value, self._text[start:end]

    def peek(self) -> str:
        """Skip white space, and return the next character, or "" at the end."""
        while True:
            self._at = space.end() if (space := _SPACE.match(self._text, self._at)) else self._at
            if self._at < len(self._text) or not self._read_on():
                return self._text[self._at : self._at + 1]

    def _expect(self, characters: str) -> str:
        if not (found := self.peek()) or found not in characters:
            raise json.JSONDecodeError(f"Expecting {' or '.join(map(repr, characters))}", self._text, self._at)
        self._at += 1
        return found

    def _read_on(self) -> bool:
        """At least double the unconsumed text. Return False, and change nothing, at the end of the input."""
        more, wanted = [], len(self._text) - self._at
        while wanted >= 0 and (piece := next(self._rest, "")):
            more.append(piece)
            wanted -= len(piece)
        if more:
            self._lines_before += self._text.count("\n", 0, self._at)
            self._text, self._at = "".join([self._text[self._at :], *more]), 0
        return bool(more)


class SourceTexts:
    """The source texts of the values within a valid JSON object or array. Each part of it is scanned once per level."""

    def __init__(self, text: str) -> None:
        self._text = text
        self._parts: dict[str | int, SourceTexts] = {}

    def at(self, keys: Sequence[str | int]) -> str:
        """Return the text of the value to which these keys and indexes lead."""
        if keys and not self._parts:
            self._parts = dict(self._scan())
        return self._parts[keys[0]].at(keys[1:]) if keys else self._text

    def _scan(self) -> Iterator[tuple[str | int, SourceTexts]]:
        """The text is valid, so this can be much faster than a `JsonScanner`."""
        text, start, values = self._text, 1, []
        while found := _NEXT_VALUE.match(text, start):
            value, start = _skip(text, found.end())
            values.append((value, text[found.end() : start]))
        if text[0] == "[":
            return ((index, SourceTexts(own)) for index, (_, own) in enumerate(values))
        return ((key, SourceTexts(own)) for (key, _), (_, own) in zip(values[::2], values[1::2], strict=True))
