"""Reads JSON Lines and JSON documents, one record at a time. Rules:

1. A document is a series of records, arrays of records, or wrappers (``wrappers``), such as
   ``{"name": "general", "messages": […]}``. A wrapper's other members may name the session and the sender.
2. A body or a kept column is never changed: a JSON value keeps its exact text, because parsing could round its numbers.
3. An object's size does not change how it is read. A large one is outlined first, and then read from a temporary copy.
"""

from __future__ import annotations

import json
import os
import re
import tempfile
from collections.abc import Iterator, Mapping
from contextlib import suppress
from functools import partial
from itertools import chain
from typing import Any, Final

from trilogue.cluster.importing.columns import NestedKeys, SpelledRecord, value_at
from trilogue.cluster.importing.findings import Unreadable, short
from trilogue.cluster.importing.json_scanner import READ_AHEAD_CHARACTERS, JsonScanner, SourceTexts, ValueTooLong, decode
from trilogue.cluster.importing.json_text import JsonText, SpelledFloat
from trilogue.cluster.importing.reading import EMPTY, FileRecords, Reading, Records
from trilogue.cluster.importing.text_lines import LINE_CHARACTERS_MAX, lines_of
from trilogue.cluster.importing.values import is_null
from trilogue.cluster.importing.wrappers import ArrayOutline, InputForms, ObjectSeries, TwoReadings

START: Final = re.compile(r"\s*(\{|\[\s*([{\]]|$))")
"""Matches the first line of a JSON text, but not a title such as `[chat]`."""
OBJECT_CHARACTERS_MAX: Final = 4 << 20
"""A larger object is read member by member, because it may be a wrapper of any size."""


def json_records(top: list[str], rest: Iterator[str], reading: Reading) -> FileRecords:
    """Return the records of a text, given as pieces (``text_lines``). The last piece of `top` is the first with content."""
    pieces = chain(top, rest)
    if START.match(top[-1]) and (reading.columns.array or not _is_record(top[-1], reading)):
        return FileRecords(reading.at("object"), _Document(reading).records(JsonScanner(pieces)))
    return FileRecords(reading.at("line"), _line_records(lines_of(pieces, reading), reading))


def _is_record(line: str, reading: Reading) -> bool:
    with suppress(ValueError, RecursionError):
        value = json.loads(line)
        return (
            isinstance(value, dict) and ObjectSeries(reading.columns, InputForms(), is_outermost=True).array_of(value) is None
        )
    return False


def _line_records(lines: Iterator[str], reading: Reading) -> Records:
    series = ObjectSeries(reading.columns, reading.forms, is_outermost=True)
    for number, raw in enumerate(lines, 1):
        line = raw.lstrip("\ufeff").strip(" \t\r\n")
        if not line:
            reading.findings.note(EMPTY, 1)
            continue
        try:
            if isinstance(value := decode(line), dict):
                series.array_of(value)  # The first line is a record, so this refuses a wrapper.
            record = _record(value, line, {}, reading)
        except TwoReadings as error:
            raise Unreadable(reading.at(f"line {number}"), error) from None
        except (ValueError, RecursionError) as error:
            reading.findings.problem(reading.at(f"line {number}"), _cause(error, has_column=True))
        else:
            yield number, record
    _end(series, reading)


def _end(series: ObjectSeries, reading: Reading) -> None:
    try:
        series.end()
    except TwoReadings as error:
        raise Unreadable(reading.at(), error) from None


def _cause(error: Exception, *, has_column: bool = False) -> str:
    if isinstance(error, RecursionError):
        return "its arrays or objects are nested too deeply: write such a value as a string"
    if isinstance(error, json.JSONDecodeError):
        return f"it is not valid JSON ({error.msg}{f': column {error.colno}' * has_column})"
    return str(error)


def _record(value: Any, text: str, outer: Mapping[str, Any], reading: Reading) -> dict[str, Any]:
    """Return a parsed object as a record, with values from its source `text` (rule 2) and its wrapper. Raises `ValueError`."""
    if not isinstance(value, dict):
        raise ValueError("it is not a JSON object")
    record = reading.completed({**outer, **value} if outer else value)
    kept = reading.columns.kept
    sources, nested = SourceTexts(text), NestedKeys()
    spelled: dict[str, Any] = {}
    for field, place in reading.columns.layout(tuple(record)).places.items():
        if not (field in ("body", "headers") or field in kept) or place.column not in value:
            continue
        if not (keys := place.keys_in(value, nested)):
            continue
        found = value_at(value, keys)
        if field == "headers":
            if _has_float(found):
                spelled[field] = json.loads(sources.at(keys), parse_float=SpelledFloat)
        elif not isinstance(found, str) and not is_null(found):
            spelled[field] = JsonText(sources.at(keys))
    if spelled:
        record = SpelledRecord(record)
        record.spelled = spelled
    return record


def _has_float(value: Any) -> bool:
    if isinstance(value, dict | list):
        return any(map(_has_float, value.values() if isinstance(value, dict) else value))
    return isinstance(value, float)


def _take_small(scanner: JsonScanner) -> tuple[Any, str] | None:
    """Consume and return the next value and its text. Return None if it is a large object."""
    if scanner.peek() != "{":
        return scanner.take()
    with suppress(ValueTooLong):
        return scanner.take(OBJECT_CHARACTERS_MAX)
    return None


class _Document:
    """Finds the records in JSON of any size. `outer` always has the columns that the enclosing wrappers give to a record."""

    def __init__(self, reading: Reading) -> None:
        self._reading = reading
        self._columns = reading.columns
        self._count = 0

    def records(self, scanner: JsonScanner) -> Records:
        """Yield the records, with their positions among all records. Raises `Unreadable`."""
        series = ObjectSeries(self._columns, self._reading.forms, is_outermost=True)
        try:
            while first := scanner.peek():
                yield from self._array(scanner, {}) if first == "[" else self._item(scanner, {}, series)
        except (ValueError, RecursionError) as error:
            raise Unreadable(self._reading.at(f"line {scanner.line_of(error)}"), _cause(error)) from None
        _end(series, self._reading)

    def _array(self, scanner: JsonScanner, outer: Mapping[str, Any], *, is_wrapped: bool = False) -> Records:
        series = ObjectSeries(self._columns, self._reading.forms, is_outermost=False, is_wrapped=is_wrapped)
        for _ in scanner.elements():
            yield from self._item(scanner, outer, series)
        _end(series, self._reading)

    def _item(self, scanner: JsonScanner, outer: Mapping[str, Any], series: ObjectSeries) -> Records:
        if (small := _take_small(scanner)) is None:
            yield from self._large_item(scanner, outer, series)
            return
        value, text = small
        if isinstance(value, dict) and (key := series.array_of(value)) is not None:
            yield from self._wrapped(JsonScanner(iter([text])), value, key, outer)
        else:
            yield from self._found(value, text, outer)

    def _large_item(self, scanner: JsonScanner, outer: Mapping[str, Any], series: ObjectSeries) -> Records:
        with tempfile.TemporaryFile("w+", encoding="utf-8", newline="") as copy:
            with scanner.copying_to(copy):
                members, outlines = self._outline(scanner)
            size_bytes = copy.tell()
            copy.seek(0)
            if (key := series.array_of(members, outlines)) is None:
                text = copy.read(LINE_CHARACTERS_MAX)
                if copy.read(1):
                    raise ValueError(f"an object has more than {LINE_CHARACTERS_MAX:,} characters, and no array of messages")
                yield from self._found(decode(text), text, outer)
                return
            of_file = self._reading.fraction
            share = of_file()
            self._reading.fraction = lambda: share * os.lseek(copy.fileno(), 0, os.SEEK_CUR) / size_bytes
            try:
                yield from self._wrapped(JsonScanner(iter(partial(copy.read, READ_AHEAD_CHARACTERS), "")), members, key, outer)
            finally:
                self._reading.fraction = of_file

    def _outline(self, scanner: JsonScanner) -> tuple[dict[str, Any], dict[str, ArrayOutline]]:
        """Consume an object. Return its members, in which the arrays are empty, and the outlines of those arrays."""
        members: dict[str, Any] = {}
        outlines: dict[str, ArrayOutline] = {}
        size = 0
        for key, key_text in scanner.members():
            text = ""
            if scanner.peek() == "[" and not self._columns.named_in({key: None}):
                members[key], outlines[key] = [], self._outline_array(scanner)
            else:
                members[key], text = scanner.take()
            if (size := size + len(key_text) + len(text)) > LINE_CHARACTERS_MAX:
                raise ValueError(f"an object has more than {LINE_CHARACTERS_MAX:,} characters outside its arrays")
        return members, outlines

    def _outline_array(self, scanner: JsonScanner) -> ArrayOutline:
        outline = ArrayOutline()
        for _ in scanner.elements():
            element, _text = _take_small(scanner) or self._outline(scanner)
            outline.add(element, self._columns)
        return outline

    def _wrapped(self, scanner: JsonScanner, members: Mapping[str, Any], key: str, outer: Mapping[str, Any]) -> Records:
        """Yield the records in the array `key` of a wrapper with these members. The scanner has only that wrapper."""
        used = self._columns.named_in(members)
        for name, _ in scanner.members():
            if name == key:
                yield from self._array(scanner, {**outer, **used}, is_wrapped=True)
                break
            if scanner.peek() == "[":
                self._outline_array(scanner)
            else:
                scanner.take()
        for name in members:
            if name != key and name not in used:
                self._reading.findings.note(f"the member {short(name)} of the outer object is not imported")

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
