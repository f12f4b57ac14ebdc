"""Reads JSON Lines and JSON documents, one record at a time. Rules:

1. A document is a series of records, arrays of records, and *wrappers*. A wrapper is an object without a body that has an array
   of records, such as ``{"name": "general", "messages": […]}``. Its other members may name the session and the sender.
2. A body or a kept column is never changed: a JSON value keeps its exact text, because parsing could round its numbers.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterator, Mapping
from contextlib import suppress
from functools import reduce
from itertools import chain
from typing import Any, Final

from trilogue.cluster.importing.columns import SpelledRecord, value_at
from trilogue.cluster.importing.findings import Unreadable, short
from trilogue.cluster.importing.json_text import JsonText, SpelledFloat
from trilogue.cluster.importing.reading import EMPTY, FileRecords, Reading, Records
from trilogue.cluster.importing.text_lines import LINE_CHARACTERS_MAX, lines_of
from trilogue.cluster.importing.values import is_null

START: Final = re.compile(r"\s*(\{|\[\s*([{\]]|$))")
"""Matches the first line of a JSON text, but not a title such as `[chat]`."""
MESSAGES: Final = "messages"
OBJECT_CHARACTERS_MAX: Final = 4 << 20
"""A larger object is read member by member, because it may be a wrapper of any size."""
READ_AHEAD_CHARACTERS: Final = 1 << 16
_SPACE: Final = re.compile("[ \t\r\n\ufeff]*")  # Concatenated files have several byte order marks.


def _without_duplicates(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    record = dict(pairs)
    if len(record) < len(pairs):
        seen = set()
        for key, _ in pairs:
            if key in seen:
                raise ValueError(f"the key {key[:60]!r} occurs twice in one object: keep one")
            seen.add(key)
    return record


_decode_at: Final = json.JSONDecoder(object_pairs_hook=_without_duplicates).raw_decode
_decode: Final = json.JSONDecoder(object_pairs_hook=_without_duplicates).decode


def json_records(top: list[str], rest: Iterator[str], reading: Reading) -> FileRecords:
    """Return the records of a text, given as pieces (``text_lines``). The last piece of `top` is the first with content."""
    pieces = chain(top, rest)
    if START.match(top[-1]) and not _is_record(top[-1], reading):
        return FileRecords(reading.at("object"), _Document(pieces, reading).records())
    return FileRecords(reading.at("line"), _line_records(lines_of(pieces, reading), reading))


def _is_record(line: str, reading: Reading) -> bool:
    with suppress(ValueError, RecursionError):
        value = json.loads(line)
        return isinstance(value, dict) and _array_in(value, reading, is_outermost=True) is None
    return False


def _array_in(value: Mapping[str, Any], reading: Reading, *, is_outermost: bool) -> str | None:
    """Return the key of a wrapper's array of records, or None if the object is no wrapper."""
    missing = reading.columns.missing
    arrays = [key for key, one in value.items() if isinstance(one, list)]
    if not arrays or reading.columns.has_whole_body(value):
        return None
    if MESSAGES in arrays:
        return MESSAGES
    firsts = ((key, value[key][0]) for key in arrays if is_outermost and value[key])
    return next((key for key, first in firsts if isinstance(first, dict) and "body" not in missing(first)), None)


def _line_records(lines: Iterator[str], reading: Reading) -> Records:
    for number, raw in enumerate(lines, 1):
        line = raw.lstrip("\ufeff").strip(" \t\r\n")
        if not line:
            reading.findings.note(EMPTY, 1)
            continue
        try:
            record = _record(_decode(line), line, {}, reading)
        except (ValueError, RecursionError) as error:
            reading.findings.problem(reading.at(f"line {number}"), _cause(error))
        else:
            yield number, record


def _cause(error: Exception) -> str:
    return (
        f"it is not valid JSON ({error.msg}: column {error.colno})" if isinstance(error, json.JSONDecodeError) else str(error)
    )


def _record(value: Any, text: str, outer: Mapping[str, Any], reading: Reading) -> dict[str, Any]:
    """Return a parsed object as a record, with values from its source `text` (rule 2) and its wrapper. Raises `ValueError`."""
    if not isinstance(value, dict):
        raise ValueError("it is not a JSON object")
    record = reading.completed({**outer, **value} if outer else value)
    places = reading.columns.layout(tuple(record)).places
    spelled: dict[str, Any] = {}
    for field in ("body", "headers", *reading.columns.kept):
        if (place := places.get(field)) is None or place.column not in value or not (keys := place.keys_in(value)):
            continue
        found = value_at(value, keys)
        if field == "headers":
            if _has_float(found):
                spelled[field] = json.loads(reduce(_spelling, keys, text), parse_float=SpelledFloat)
        elif not isinstance(found, str | None) and (field == "body" or not is_null(found)):
            source = reduce(_spelling, keys, text)
            spelled[field] = JsonText(source)
    if spelled:
        record = SpelledRecord(record)
        record.spelled = spelled
    return record


def _has_float(value: Any) -> bool:
    if isinstance(value, dict | list):
        return any(map(_has_float, value.values() if isinstance(value, dict) else value))
    return isinstance(value, float)


def _spelling(text: str, key: str | int) -> str:
    """Return the source text of a member of a valid JSON object, or of an element of an array."""
    end = 1
    name: str | int = -1
    while name != key:
        if isinstance(key, str):
            name, end = _decode_at(text, _next_value(text, end))
        else:
            name = int(name) + 1
        _, end = _decode_at(text, start := _next_value(text, end))
    return text[start:end]


def _next_value(text: str, at: int) -> int:
    while text[at] in " \t\r\n:,":
        at += 1
    return at


class _TooLong(ValueError):
    """A value does not end within the allowed number of characters."""


class _Document:
    """Walks through JSON of any size, and holds only the current record in memory."""

    def __init__(self, pieces: Iterator[str], reading: Reading) -> None:
        self._pieces = pieces
        self._reading = reading
        self._text = ""
        self._at = 0
        self._lines_before = 0  # The number of line ends in the text that was dropped.
        self._count = 0

    def records(self) -> Records:
        """Yield the records, with their positions among all records. Raises `Unreadable`."""
        try:
            while first := self._peek():
                yield from self._array({}) if first == "[" else self._item({}, is_outermost=True)
        except (ValueError, RecursionError) as error:
            is_syntax = isinstance(error, json.JSONDecodeError)
            line = self._lines_before + 1 + self._text.count("\n", 0, getattr(error, "pos", self._at))
            cause = f"it is not valid JSON ({getattr(error, 'msg', '')})" if is_syntax else error
            raise Unreadable(self._reading.at(f"line {line}"), cause) from None

    def _array(self, outer: Mapping[str, Any]) -> Records:
        for _ in self._entries("[]"):
            yield from self._item(outer, is_outermost=False)

    def _item(self, outer: Mapping[str, Any], *, is_outermost: bool) -> Records:
        try:
            value, text = self._look(OBJECT_CHARACTERS_MAX if self._peek() == "{" else LINE_CHARACTERS_MAX)
        except _TooLong:
            yield from self._members({}, outer, is_outermost)
            return
        if isinstance(value, dict) and _array_in(value, self._reading, is_outermost=is_outermost) is not None:
            yield from self._members(value, outer, is_outermost)
        else:
            self._at += len(text)
            yield from self._found(value, text, outer)

    def _members(self, known: dict[str, Any], outer: Mapping[str, Any], is_outermost: bool) -> Records:
        """Read an object member by member. `known` has its members, unless it is large."""
        chosen = _array_in(known, self._reading, is_outermost=is_outermost)
        texts: list[str] = []
        size = 0
        for _ in self._entries("{}"):
            key, key_text = self._take()
            if not isinstance(key, str):
                raise json.JSONDecodeError("Expecting a name in quotes", self._text, self._at)
            self._expect(":")
            if chosen is None and self._peek() == "[":
                chosen = _array_in({**known, key: self._first_element()}, self._reading, is_outermost=is_outermost)
            if key == chosen:
                yield from self._array({**outer, **self._reading.columns.named_in(known)})
                continue
            known[key], text = self._take()
            texts.append(f"{key_text}:{text}")
            if (size := size + len(texts[-1])) > LINE_CHARACTERS_MAX:
                raise _TooLong(f"an object has more than {LINE_CHARACTERS_MAX:,} characters, and no array of messages")
        if chosen is None:
            yield from self._found(known, f"{{{','.join(texts)}}}", outer)
            return
        used = self._reading.columns.named_in(known)
        for key in known:
            if key != chosen and key not in used:
                self._reading.findings.note(f"the member {short(key)} of the outer object is not imported")

    def _found(self, value: Any, text: str, outer: Mapping[str, Any]) -> Records:
        self._count += 1
        try:
            record = _record(value, text, outer, self._reading)
        except ValueError as error:
            problem = error
        else:
            yield self._count, record
            return
        self._reading.findings.problem(self._reading.at(f"object {self._count}"), problem)

    def _entries(self, brackets: str) -> Iterator[None]:
        """Stop before each entry of an array or an object. The caller reads the entry."""
        opening, closing = brackets[0], brackets[1]
        self._expect(opening)
        if self._peek() != closing:
            yield
            while self._peek() == ",":
                self._at += 1
                yield
        self._expect(closing)

    def _first_element(self) -> list[Any]:
        """Return a list with the first object of the array that follows, if it has one. Consume nothing."""
        self._fill(OBJECT_CHARACTERS_MAX)
        with suppress(ValueError):
            return [_decode_at(self._text, self._skip_space(self._at + 1))[0]]
        return []

    def _expect(self, character: str) -> None:
        if self._peek() != character:
            raise json.JSONDecodeError(f"Expecting {character!r}", self._text, self._at)
        self._at += 1

    def _take(self) -> tuple[Any, str]:
        value, text = self._look(LINE_CHARACTERS_MAX)
        self._at += len(text)
        return value, text

    def _look(self, characters_max: int) -> tuple[Any, str]:
        """Return the next value and its text, without consuming it."""
        self._peek()
        while True:
            size = len(self._text) - self._at
            try:
                value, end = _decode_at(self._text, self._at)
            except json.JSONDecodeError as error:
                # Only an unfinished string is reported far from the end of the text.
                is_cut = error.pos > len(self._text) - 16 or error.msg.startswith("Unterminated")
                if is_cut and size >= characters_max:
                    raise _TooLong(f"a value has more than {characters_max:,} characters") from None
                if not (is_cut and self._fill(2 * size + 1)):
                    raise
            else:
                if end + 2 < len(self._text) or not self._fill(size + 1):  # A number may continue in the next piece.
                    return value, self._text[self._at : end]

    def _peek(self) -> str:
        """Skip white space, and return the next character, or "" at the end."""
        self._at = self._skip_space(self._at)
        while self._at == len(self._text) and self._fill(1):
            self._at = self._skip_space(self._at)
        return self._text[self._at : self._at + 1]

    def _skip_space(self, at: int) -> int:
        space = _SPACE.match(self._text, at)
        return space.end() if space else at

    def _fill(self, characters: int) -> bool:
        """Read on until this many characters are unconsumed. Return False, and change nothing, if nothing was read."""
        size = len(self._text) - self._at
        if size >= characters:
            return False
        more = []
        while size < characters + READ_AHEAD_CHARACTERS and (piece := next(self._pieces, "")):
            more.append(piece)
            size += len(piece)
        if more:
            self._lines_before += self._text.count("\n", 0, self._at)
            self._text = "".join([self._text[self._at :], *more])
            self._at = 0
        return bool(more)
