"""Reads JSON Lines and CSV, in their common variants, one line at a time. Rules:

1. The encoding is UTF-8, UTF-16 or UTF-32, with or without a byte order mark, unless the caller names another one.
2. The CSV header is the first line that names all required columns, separated by one of the `DELIMITERS`. Earlier lines are
   treated as titles.
3. A record is identified by the number of its first line. Only titles and empty lines are skipped, with a note to the user.
4. A body is never changed: a JSON value keeps its exact text, and a quoted CSV field keeps its line ends.
"""

from __future__ import annotations

import csv
import io
import json
import re
from collections.abc import Iterator
from itertools import chain, count, islice
from typing import IO, Any, Final

from trilogue.cluster.importing.rows import Findings, RowParser

DELIMITERS: Final = ",;\t|"
TITLE_LINES_MAX: Final = 20
LINE_CHARACTERS_MAX: Final = 32 << 20
"""A line of this length can hold the largest body, even if each of its bytes is escaped."""
EMPTY: Final = "empty rows were skipped"
_SURROGATE: Final = re.compile("[\ud800-\udfff]")

Records = Iterator[tuple[int, dict[str, Any]]]
"""Yields (line or row number, record)."""


class Unreadable(Exception):
    """The input cannot be read beyond this point. The arguments are the location and the cause."""


def lines_of(stream: IO[bytes], encoding: str) -> Iterator[str]:
    """Yield the decoded lines with their line ends. Raises `Unreadable`."""
    # Decode invalid bytes as surrogates, to find their line. An exception would not show the line: the decoder reads ahead.
    errors = "surrogatepass" if encoding.startswith(("utf-16", "utf-32")) else "surrogateescape"
    invalid = f"it is not valid {encoding.upper()}: save the file as UTF-8, or name its encoding, as in --encoding cp1252"
    with io.TextIOWrapper(stream, encoding, errors, newline="") as text:
        for number in count(1):
            try:
                line = text.readline(LINE_CHARACTERS_MAX)
            except UnicodeError:
                raise Unreadable(f"line {number} or a later one", invalid) from None
            if not line:
                return
            if len(line) == LINE_CHARACTERS_MAX:
                raise Unreadable(f"line {number}", f"it has more than {LINE_CHARACTERS_MAX:,} characters")
            if not line.isascii() and _SURROGATE.search(line):
                raise Unreadable(f"line {number}", invalid)
            yield line.lstrip("\ufeff") if number == 1 else line


def json_records(lines: Iterator[str], parser: RowParser, findings: Findings) -> Records:
    """Yield the objects of a JSON Lines text. Raises `Unreadable`."""
    decoder = json.JSONDecoder(object_pairs_hook=_without_duplicates)
    for number, raw in enumerate(lines, 1):
        line = raw.lstrip("\ufeff").strip(" \t\r\n")  # Concatenated files have several byte order marks.
        if not line:
            findings.note(EMPTY, 1)
            continue
        if number == 1 and (line == "{" or line.startswith("[")):
            raise Unreadable("line 1", "this is one JSON document: write one object per line, as `jq -c '.[]'` does")
        try:
            record = decoder.decode(line)
            if not isinstance(record, dict):
                raise ValueError("it is not a JSON object")
            body = parser.layout(tuple(record)).get("body")
            if body is not None and not isinstance(record[body], str | None):
                record[body] = _spelling(decoder, line, body)
        except json.JSONDecodeError as error:
            findings.problem(f"line {number}", f"it is not valid JSON ({error.msg}: column {error.colno})")
        except (ValueError, RecursionError) as error:
            findings.problem(f"line {number}", error)
        else:
            yield number, record


def _without_duplicates(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    record: dict[str, Any] = {}
    for key, value in pairs:
        if key in record:
            raise ValueError(f"the key {key[:60]!r} occurs twice in one object: keep one")
        record[key] = value
    return record


def _spelling(decoder: json.JSONDecoder, line: str, key: str) -> str:
    """Return the source text of the key's value in a valid JSON object.

    The text is copied, because parsing and serializing the value could round its numbers.
    """
    end = 1
    while True:
        name, end = decoder.raw_decode(line, _next_value(line, end))
        _, end = decoder.raw_decode(line, start := _next_value(line, end))
        if name == key:
            return line[start:end]


def _next_value(line: str, at: int) -> int:
    while line[at] in " \t:,":
        at += 1
    return at


def csv_records(lines: Iterator[str], parser: RowParser, findings: Findings) -> Records:
    """Yield the rows of a CSV text. Raises `Unreadable`."""
    top = [*islice(lines, TITLE_LINES_MAX + 1)]
    titles, delimiter, names = _find_header(top, parser)
    try:
        layout = parser.layout(names)
    except ValueError as error:
        raise Unreadable(f"line {titles + 1}", f"this is not a JSON object, and as a CSV header, {error}") from None
    if titles:
        findings.note(f"the lines above the header in line {titles + 1} were skipped", titles)
    is_spaced = top[titles].count(f"{delimiter} ") == len(names) - 1
    reader = csv.reader(chain(top[titles + 1 :], lines), delimiter=delimiter, skipinitialspace=is_spaced, strict=True)
    csv.field_size_limit(max(csv.field_size_limit(), LINE_CHARACTERS_MAX))
    while True:
        number = titles + 2 + reader.line_num
        try:
            cells = next(reader, None)
        except csv.Error as error:
            fix = 'close each quoted field, and write a quote inside it as ""'
            raise Unreadable(f"line {number}", f"it is not valid CSV ({error}): {fix}") from None
        if cells is None:
            return
        if not any(map(str.strip, cells)):
            findings.note(EMPTY, 1)
        elif problem := _row_problem(cells, names, layout, delimiter):
            findings.problem(f"line {number}", problem)
        else:
            yield number, dict(zip(names, cells, strict=True))


def _find_header(top: list[str], parser: RowParser) -> tuple[int, str, tuple[str, ...]]:
    """Find the line that names the most required columns. Return its index, delimiter and column names."""
    candidates = []
    for index, line in enumerate(top):
        for delimiter in DELIMITERS:
            names = tuple(next(csv.reader([line[:65_536]], delimiter=delimiter, skipinitialspace=True), ()))
            candidates.append(((len(parser.missing(names)), len(names) < 2, index, -len(names)), delimiter, names))
    (_, _, index, _), delimiter, names = min(candidates)
    return index, delimiter, names


def _row_problem(cells: list[str], names: tuple[str, ...], layout: dict[str, str], delimiter: str) -> str:
    if len(cells) != len(names):
        fix = f"put a field that contains {delimiter!r} or a line break in quotes"
        return f"it has {len(cells)} field{'s' if len(cells) > 1 else ''}, but the header has {len(names)}: {fix}"
    if cells[0].lstrip("\ufeff") == names[0] and tuple(cells[1:]) == names[1:]:
        return "it repeats the header: remove it"
    for field in ("session", "sender"):
        if (name := cells[names.index(layout[field])]) != name.strip():
            return f"the {field} {name[:60]!r} begins or ends with a space: remove it, or use JSON Lines if it is intended"
    return ""
