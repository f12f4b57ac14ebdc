"""Reads JSON Lines and JSON documents, one record at a time. Rules:

1. A document is a series of objects, or of arrays of objects. They are all records, or all wrappers (``wrappers``), whose other
   members may name the session and the sender.
2. A body or a kept column is never changed: a JSON value keeps its exact text, because parsing could round its numbers.
3. A wrapper may have any size. Its arrays then wait in temporary files, because the session's name may follow them.
"""

from __future__ import annotations

import json
import re
import tempfile
from collections.abc import Iterable, Iterator, Mapping
from contextlib import ExitStack, suppress
from functools import partial
from itertools import count
from typing import IO, Any, Final

from trilogue.data_tools.importing.columns import NestedKeys, SpelledRecord, value_at
from trilogue.data_tools.importing.findings import Unreadable, short
from trilogue.data_tools.importing.json_scanner import DECODER, JsonScanner, SourceTexts, ValueTooLong, without_duplicates
from trilogue.data_tools.importing.json_text import JsonText, SpelledFloat
from trilogue.data_tools.importing.reading import (
    EMPTY,
    LINE_CHARACTERS_MAX,
    PIECE_CHARACTERS_MAX,
    FileRecords,
    Reading,
    Records,
    Text,
)
from trilogue.data_tools.importing.values import is_null
from trilogue.data_tools.importing.wrappers import array_of, two_readings

START: Final = re.compile(r"\s*(\{|\[\s*([{\]]|$))")
"""Matches the first line of a JSON text, but not a title such as `[chat]`."""
ARRAYS_MAX: Final = 200  # Each array of a large wrapper is an open file.


def json_records(text: Text, reading: Reading) -> FileRecords:
    """Return the records of a text. They are located by line if its first line is a record."""
    reader = _Reader(reading)
    is_document = bool(START.match(text.start))
    with suppress(ValueError, RecursionError):
        value = json.loads(text.start)
        is_document &= not isinstance(value, dict) or array_of(value, _arrays_in(value), reading.columns) is not None
    if is_document:
        return FileRecords(reading.at("object"), reader.document(JsonScanner("", text.pieces())))
    return FileRecords(reading.at("line"), reader.lines(text.lines()))


class _Reader:
    """Reads one file. Its methods raise `Unreadable`."""

    def __init__(self, reading: Reading) -> None:
        self._reading = reading
        self._array: str | None = None
        self._has_records = False

    def lines(self, lines: Iterator[str]) -> Records:
        for number, raw in enumerate(lines, 1):
            if not (line := raw.lstrip("\ufeff").strip(" \t\r\n")):
                self._reading.findings.note(EMPTY, 1)
                continue
            try:
                for found in self._unwrapped(DECODER.decode(line), line):
                    yield number, _record(*found, self._reading)
            except (ValueError, RecursionError) as error:
                self._reading.findings.problem(self._reading.at(f"line {number}"), _cause(error, has_column=True))

    def document(self, scanner: JsonScanner) -> Records:
        numbers = count(1)
        try:
            while first := scanner.peek():
                for _ in scanner.entries() if first == "[" else [0]:
                    for found, number in zip(self._next_of(scanner), numbers, strict=False):
                        try:
                            yield number, _record(*found, self._reading)
                        except ValueError as error:
                            self._reading.findings.problem(self._reading.at(f"object {number}"), error)
        except (ValueError, RecursionError) as error:
            raise Unreadable(self._reading.at(f"line {scanner.line_of(error)}"), _cause(error)) from None

    def _next_of(self, scanner: JsonScanner) -> Iterator[tuple[Any, str, Mapping[str, Any]]]:
        with ExitStack() as files:
            try:
                value, text = scanner.take()
            except ValueTooLong:
                if scanner.peek() != "{":
                    raise
                value, text = _large_object(scanner, files), ""
            yield from self._unwrapped(value, text)

    def _unwrapped(self, value: Any, text: str) -> Iterator[tuple[Any, str, Mapping[str, Any]]]:
        """Yield (object, its text, the columns from its wrapper) for the messages in a value. A large one has no `text`."""
        columns = self._reading.columns
        key = array_of(value, _arrays_in(value), columns) if isinstance(value, dict) else None
        self._array = self._array if key is None else key
        self._has_records |= key is None and isinstance(value, dict)
        if self._has_records and self._array is not None and columns.array is None:
            cause = f"some objects look like messages, and others only hold messages in {short(self._array)}"
            raise two_readings(cause, [self._array])
        if key is None:
            if not text:
                raise ValueError("an object is too large for a message, and has no array of messages")
            yield value, text, {}
            return
        outer = columns.named_in(value)
        for name in value:
            if name != key and name not in outer and f"../{name}" not in outer:
                self._reading.findings.note(f"the member {short(name)} of the outer object is not imported")
        for element, own_text in _elements(JsonScanner(SourceTexts(text).at([key]))) if text else value[key].with_texts():
            yield element, own_text, outer


class _LargeArray:
    """An array in a temporary file."""

    def __init__(self, scanner: JsonScanner, file: IO[str]) -> None:
        self._file = file
        file.writelines(f"{text}\n" for _, text in _elements(scanner))

    def with_texts(self) -> Iterator[tuple[Any, str]]:
        self._file.seek(0)
        scanner = JsonScanner("", iter(partial(self._file.read, PIECE_CHARACTERS_MAX), ""))
        while scanner.peek():
            yield scanner.take()

    def __iter__(self) -> Iterator[Any]:
        return (element for element, _ in self.with_texts())


def _elements(scanner: JsonScanner) -> Iterator[tuple[Any, str]]:
    return (scanner.take() for _ in scanner.entries())


def _arrays_in(value: Mapping[str, Any]) -> dict[str, Iterable[Any]]:
    return {key: one for key, one in value.items() if isinstance(one, list | _LargeArray)}


def _large_object(scanner: JsonScanner, files: ExitStack) -> dict[str, Any]:
    members: list[tuple[str, Any]] = []
    size = arrays = 0
    for key in scanner.entries():
        if scanner.peek() == "[":
            file = files.enter_context(tempfile.TemporaryFile("w+", encoding="utf-8", newline=""))  # noqa: SIM115
            value, text, arrays = _LargeArray(scanner, file), "", arrays + 1
        else:
            value, text = scanner.take()
        members.append((key, value))
        if (size := size + len(key) + len(text)) > LINE_CHARACTERS_MAX or arrays > ARRAYS_MAX:
            raise ValueError("an object has too much beside its messages: write them as JSON Lines")
    return without_duplicates(members)


def _cause(error: Exception, *, has_column: bool = False) -> object:
    if isinstance(error, RecursionError):
        return "its arrays or objects are nested too deeply: write such a value as a string"
    if isinstance(error, json.JSONDecodeError):
        return f"it is not valid JSON ({error.msg}{f': column {error.colno}' * has_column})"
    return error


def _record(value: Any, text: str, outer: Mapping[str, Any], reading: Reading) -> dict[str, Any]:
    """Return a parsed object as a record, with values from its source `text` (rule 2) and its wrapper. Raises `ValueError`."""
    if not isinstance(value, dict):
        raise ValueError("it is not a JSON object")
    record = reading.completed(value, outer)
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
