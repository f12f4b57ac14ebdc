"""Reads JSON Lines and JSON documents.

A document is a series of objects, or of arrays of objects. They are all messages, or all *wrappers*, as in `{"session": "a",
"messages": […]}`, whose other members may name the session and the sender. A wrapper may have any size. Its arrays then wait in
temporary files, because the session's name may follow them.

A body or a kept column is never changed: a JSON value keeps its exact text, because parsing could round its numbers.
"""

import json
import re
import tempfile
from collections.abc import Iterable, Iterator, Mapping
from contextlib import ExitStack, suppress
from functools import lru_cache, partial
from itertools import count
from typing import IO, Any, Final

from trilogue.data_tools.importing import json_text
from trilogue.data_tools.importing.columns import MESSAGES, Columns, FieldLocation, NestedKeys, SpelledRecord, value_at
from trilogue.data_tools.importing.findings import Ambiguous, Unreadable, short
from trilogue.data_tools.importing.json_text import JsonScanner, JsonText, SourceTexts, ValueTooLong, decode_spelled, decoded
from trilogue.data_tools.importing.reading import (
    EMPTY,
    LINE_CHARACTERS_MAX,
    PIECE_CHARACTERS_MAX,
    Entries,
    FileRecords,
    Reading,
    RecordBlock,
    Text,
    in_blocks,
)
from trilogue.data_tools.importing.values import is_null

ARRAYS_SHOWN_MAX: Final = 5


def two_readings(cause: str, keys: Iterable[str]) -> Ambiguous:
    """Return the error for an object whose messages only the user can locate."""
    options = " or ".join(f"--column {MESSAGES}={key[:60]}" for key in [*keys][:ARRAYS_SHOWN_MAX])
    return Ambiguous(
        f"{cause}: add {options} to import the objects in that array, or --column {MESSAGES}= to import the outer objects"
    )


def array_of(value: Mapping[str, Any], arrays: Mapping[str, Iterable[Any]], columns: Columns) -> str | None:
    """Return the key of the messages among an object's `arrays`, or None if the object is a message. Raises `Ambiguous`."""
    if columns.array is not None or not arrays:
        return columns.named_array(arrays)
    own, in_body = columns.fields_in(tuple(value)), columns.columns_of_body(tuple(value))
    found = {key: _fields_in(elements, columns) for key, elements in arrays.items() if key not in in_body}
    found = {key: fields for key, fields in found.items() if fields or key == MESSAGES}
    if found.get(MESSAGES):
        found = {MESSAGES: found[MESSAGES]}
    if body := columns.body_among(own):
        # A message may have attachments or replies.
        if "sender" in own and not found.get(MESSAGES):
            return None
        found = {key: fields for key, fields in found.items() if key == MESSAGES or "sender" in fields}
    if not found:
        return None
    (key, fields), *others = found.items()
    if others:
        raise two_readings("an object has several arrays that may hold the messages", found)
    if body:  # Only a part of the body, such as a channel's `id`, does not make it a message.
        is_wrapper = (
            len(body) < len(columns.members) and "sender" not in own and (columns.body_among(fields - own) or not fields)
        )
    else:
        is_wrapper = key == MESSAGES or "sender" in fields - own or own <= {"session"}
    if not is_wrapper:
        raise two_readings(f"both an object and its array {short(key)} look like messages", [key])
    return key


def _fields_in(elements: Iterable[Any], columns: Columns) -> set[str]:
    """Return the fields of the elements that have a body, or a part of one."""
    found = (columns.fields_in(tuple(one)) for one in elements if isinstance(one, dict))
    return {field for fields in found if columns.body_among(fields) for field in fields}


START: Final = re.compile(r"\s*(\{|\[\s*([{\]]|$))")
"""Matches the first line of a JSON text, but not a title such as `[chat]`."""
ARRAYS_MAX: Final = 200  # Each array of a large wrapper is an open file.


def json_records(text: Text, reading: Reading) -> FileRecords:
    """Return the records of a text. They are located by line if its first line is a record."""
    reader = _Reader(reading)
    is_document = bool(START.match(text.start))
    with suppress(ValueError, RecursionError):
        value = json.loads(text.start)
        is_document &= not isinstance(value, dict) or _array_of(value, reading.columns) is not None
    if is_document:
        return FileRecords(
            reading.at("object"), map(RecordBlock._make, in_blocks(reader.document(JsonScanner("", text.pieces()))))
        )
    return FileRecords(reading.at("line"), map(RecordBlock._make, in_blocks(reader.lines(text.lines()))))


class _Reader:
    """Reads one file. Its methods raise `Unreadable`."""

    def __init__(self, reading: Reading) -> None:
        self._reading = reading
        self._array: str | None = None
        self._has_records = False
        self._exact = lru_cache(maxsize=256)(self._exact_fields)

    def lines(self, lines: Iterator[str]) -> Entries:
        for number, raw in enumerate(lines, 1):
            if not (line := raw.lstrip("\ufeff").strip(" \t\r\n")):
                self._reading.findings.note(EMPTY, 1)
                continue
            try:
                for value, text, outer in self._unwrapped(decoded(line), line):
                    yield number, self._record(value, text, outer), len(text)
            except (ValueError, RecursionError) as error:
                yield number, _cause(error, has_column=True), len(line)

    def document(self, scanner: JsonScanner) -> Entries:
        numbers = count(1)
        try:
            while first := scanner.peek():
                for _ in scanner.entries() if first == "[" else [0]:
                    for (value, text, outer), number in zip(self._next_of(scanner), numbers, strict=False):
                        try:
                            yield number, self._record(value, text, outer), len(text)
                        except ValueError as error:
                            yield number, error, len(text)
        except (ValueError, RecursionError) as error:
            raise Unreadable(self._reading.at(f"line {scanner.line_of(error)}"), _cause(error)) from None

    def _next_of(self, scanner: JsonScanner) -> Iterable[tuple[Any, str, Mapping[str, Any]]]:
        try:
            value, text = scanner.take()
        except ValueTooLong:
            if scanner.peek() != "{":
                raise
            return self._in_large_object(scanner)
        return self._unwrapped(value, text)

    def _in_large_object(self, scanner: JsonScanner) -> Iterator[tuple[Any, str, Mapping[str, Any]]]:
        with ExitStack() as files:
            yield from self._unwrapped(_large_object(scanner, files, self._reading.columns), "")

    def _unwrapped(self, value: Any, text: str) -> Iterable[tuple[Any, str, Mapping[str, Any]]]:
        """Return (object, its text, the columns from its wrapper) for the messages in a value. A large one has no `text`."""
        columns = self._reading.columns
        key = None
        if isinstance(value, dict):
            if not text or "[" in text or columns.array:
                key = _array_of(value, columns)
            if key is None:
                self._has_records = True
            else:
                self._array = key
        if self._has_records and self._array is not None and columns.array is None:
            cause = f"some objects look like messages, and others only hold messages in {short(self._array)}"
            raise two_readings(cause, [self._array])
        if key is None:
            if not text:
                raise ValueError("an object is too large for a message, and has no array of messages")
            return [(value, text, {})]
        outer = columns.named_in(value)
        for name in value:
            if name != key and name not in outer and f"../{name}" not in outer:
                self._reading.findings.note(f"the member {short(name)} of the outer object is not imported")
        if isinstance(value[key], dict) or getattr(value[key], "has_keys", False):
            self._reading.findings.note(f"the keys of {short(key)} are not imported")
        elements = _elements(JsonScanner(SourceTexts(text).at([key]))) if text else value[key].with_texts()
        return ((element, own_text, outer) for element, own_text in elements)

    def _exact_fields(self, names: tuple[str, ...]) -> list[tuple[str, FieldLocation]]:
        """Return the fields among these columns that keep their exact JSON text."""
        columns = self._reading.columns
        return [one for one in columns.layout(names).places.items() if one[0] in ("body", "headers", *columns.kept)]

    def _record(self, value: Any, text: str, outer: Mapping[str, Any]) -> dict[str, Any]:
        """Return a parsed object as a record, with values from its `text` and its wrapper. Raises `ValueError`."""
        if not isinstance(value, dict):
            raise ValueError("it is not a JSON object")
        record = self._reading.completed(value, outer) if outer or self._reading.partition else value
        sources = nested = None
        for field, place in self._exact(tuple(record)):
            found = value.get(place.column)
            if found is None or type(found) is str:
                continue
            keys: list[Any] | None = [place.column]
            if place.path:
                keys = place.keys_in(value, nested := nested or NestedKeys())
                found = keys and value_at(value, keys)
            if not keys or (not _has_float(found) if field == "headers" else isinstance(found, str) or is_null(found)):
                continue
            if sources is None:
                sources, record = SourceTexts(text), SpelledRecord(record)
                record.spelled = spelled = {}
            source = sources.at(keys)
            spelled[field] = decode_spelled(source) if field == "headers" else JsonText(source)
        return record


class _LargeArray:
    """An array in a temporary file, or the values of an object."""

    def __init__(self, scanner: JsonScanner, file: IO[str]) -> None:
        self._file = file
        self.has_keys = scanner.peek() == "{"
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


def _array_of(value: Mapping[str, Any], columns: Columns) -> str | None:
    """An object of objects counts as an array only if the user names it."""
    arrays = {
        key: one
        for key, one in value.items()
        if isinstance(one, list | _LargeArray) or (columns.array and type(one) is dict and {*map(type, one.values())} == {dict})
    }
    return array_of(value, arrays, columns)


def _large_object(scanner: JsonScanner, files: ExitStack, columns: Columns) -> dict[str, Any]:
    members: list[tuple[str, Any]] = []
    size = arrays = 0
    for key in scanner.entries():
        if scanner.peek() == "[" or (scanner.peek() == "{" and columns.named_array([key])):
            file = files.enter_context(tempfile.TemporaryFile("w+", encoding="utf-8", newline=""))  # noqa: SIM115
            value, text, arrays = _LargeArray(scanner, file), "", arrays + 1
        else:
            value, text = scanner.take()
        members.append((key, value))
        if (size := size + len(key) + len(text)) > LINE_CHARACTERS_MAX or arrays > ARRAYS_MAX:
            raise ValueError("an object has too much beside its messages: write them as JSON Lines")
    return json_text.without_duplicates(members)


def _cause(error: Exception, *, has_column: bool = False) -> Exception:
    if isinstance(error, RecursionError):
        return ValueError("its arrays or objects are nested too deeply: write such a value as a string")
    if isinstance(error, json.JSONDecodeError):
        return ValueError(f"it is not valid JSON ({error.msg}{f': column {error.colno}' * has_column})")
    return error


def _has_float(value: Any) -> bool:
    if not isinstance(value, dict | list):
        return isinstance(value, float)
    items = value.values() if isinstance(value, dict) else value
    return {*map(type, items)} != {str} and any(map(_has_float, items))
