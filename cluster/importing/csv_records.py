"""Reads delimited text, one row at a time. Rules:

1. The header is the first line that names the most required columns, separated by one of the `DELIMITERS`. Earlier lines are
   treated as titles.
2. A record is identified by the number of its first line. Only titles and empty lines are skipped, with a note to the user.
3. The rows are first copied to a temporary file, because finding their dialect (``dialects``) takes several passes.
"""

from __future__ import annotations

import csv
import io
import os
import tempfile
from collections.abc import Iterator
from functools import partial
from itertools import chain, islice
from typing import Any, Final, NamedTuple

from trilogue.cluster.importing.dialects import CSV, POSTGRES, SPARK, Cells, ChosenDialect, HeaderShape, choose, rows_of
from trilogue.cluster.importing.findings import Unreadable
from trilogue.cluster.importing.reading import EMPTY, Reading, Records

DELIMITERS: Final = ",;\t|"
READ_BYTES: Final = 64 << 10
TITLE_LINES_MAX: Final = 20
HEADER_CHARACTERS_MAX: Final = 65_536
_FIXES: Final = {
    CSV: 'close each quoted field, and write a quote inside it as ""',
    SPARK: 'close each quoted field, and write a quote inside it as \\"',
    POSTGRES: "write a backslash as \\\\",
}


class _Header(NamedTuple):
    number: int
    names: tuple[str, ...]
    shape: HeaderShape


def csv_records(lines: Iterator[str], reading: Reading, dialect: str | None) -> Records:
    """Yield the rows of a text in this dialect, or else in the one that fits it. Raises `Unreadable`."""
    top = [*islice(lines, TITLE_LINES_MAX + 1)]
    header = _find_header(top, reading)
    try:
        reading.wanted(header.names)
    except ValueError as error:
        cause = f"the file is not JSON, so it must begin with a header, but {error}"
        raise Unreadable(reading.at(f"line {header.number}"), cause) from None
    if header.number > 1:
        where = f" in line {header.number}" if reading.is_alone else ""
        reading.findings.note(f"the lines above the header{where} were skipped", header.number - 1)
    with tempfile.TemporaryFile("w", encoding="utf-8", newline="") as copy:
        reading.fraction = float
        copy.writelines(chain(top[header.number :], lines))
        copy.flush()
        read = partial(_lines_in, copy.fileno())  # The file has no name, so that a killed import leaves nothing behind.
        choice = ChosenDialect(dialect) if dialect else choose(read, header.shape, reading.name)
        if choice.doubt:
            reading.findings.warn(choice.doubt)
        with _as_text(reader := _OwnPosition(copy.fileno())) as file:
            size_bytes = max(copy.tell(), 1)
            reading.fraction = lambda: reader.position / size_bytes
            yield from _records(rows_of(file, choice.dialect, header.shape), header, choice.dialect, reading)
            reading.fraction = lambda: 1


class _OwnPosition(io.RawIOBase):
    """Reads an open file from its start, whatever other readers of that descriptor do."""

    def __init__(self, descriptor: int) -> None:
        self.position = 0
        self._descriptor = descriptor

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: Any) -> int:
        data = os.pread(self._descriptor, len(buffer), self.position)
        buffer[: len(data)] = data
        self.position += len(data)
        return len(data)


def _as_text(reader: _OwnPosition) -> io.TextIOWrapper:
    return io.TextIOWrapper(io.BufferedReader(reader, READ_BYTES), encoding="utf-8", newline="")


def _lines_in(descriptor: int) -> Iterator[str]:
    with _as_text(_OwnPosition(descriptor)) as file:
        yield from file


def _find_header(top: list[str], reading: Reading) -> _Header:
    candidates = []
    for index, line in enumerate(top):
        for delimiter in DELIMITERS:
            names = tuple(next(csv.reader([line[:HEADER_CHARACTERS_MAX]], delimiter=delimiter, skipinitialspace=True), ()))
            missing = reading.columns.missing(reading.names(names))
            candidates.append(
                ((len(missing), len(names) < 2, index, -len(names), DELIMITERS.index(delimiter)), delimiter, names)
            )
    (_, _, index, _, _), delimiter, names = min(candidates)
    is_spaced = len(names) > 1 and top[index].count(f"{delimiter} ") == len(names) - 1
    return _Header(index + 1, names, HeaderShape(delimiter, len(names), is_spaced, '"' in top[index]))


def _records(rows: Iterator[Cells], header: _Header, dialect: str, reading: Reading) -> Records:
    names, findings = header.names, reading.findings
    places = reading.columns.layout(reading.names(names)).places
    ids = {
        field: names.index(place.column)
        for field in ("session", "sender")
        if (place := places.get(field)) and place.column in names
    }
    body = places["body"].column if "body" in places and "seq" not in places else None
    number = header.number + 1
    try:
        for row in rows:
            if row.is_empty:
                findings.note(EMPTY, 1)
            elif problem := _row_problem(row, header, ids):
                findings.problem(reading.at(f"line {number}"), problem)
            else:
                record = reading.completed(dict(zip(names, row.fields, strict=True)))
                if body is not None and record[body] is None and "body" not in reading.columns.defaults:
                    findings.note("null bodies became empty messages", 1)
                    record[body] = ""
                if len(row.lines) > 1 and _looks_like_rows(row.lines, header.shape):
                    findings.warn("a quoted field spans lines that look like rows; if quotes are text, add --dialect plain", 1)
                yield number, record
            number += len(row.lines)
    except csv.Error as error:
        fix = f"{_FIXES[dialect]}, or name the file's --dialect"
        raise Unreadable(reading.at(f"line {number}"), f"it is not valid CSV ({error}): {fix}") from None


def _looks_like_rows(lines: list[str], shape: HeaderShape) -> bool:
    return all(line.count(shape.delimiter) >= shape.width - 1 > 0 for line in lines)


def _row_problem(row: Cells, header: _Header, ids: dict[str, int]) -> str:
    cells, names = row.fields, header.names
    if len(cells) != len(names):
        fix = f"put a field that contains {header.shape.delimiter!r} or a line break in quotes"
        return f"it has {len(cells)} field{'s' if len(cells) > 1 else ''}, but the header has {len(names)}: {fix}"
    if len(names) > 1 and (cells[0] or "").lstrip("\ufeff") == names[0] and tuple(cells[1:]) == names[1:]:
        return "it repeats the header: remove it"
    for field, index in ids.items():
        if (name := cells[index] or "") != name.strip():
            return f"the {field} {name[:60]!r} begins or ends with a space: remove it, or use JSON Lines if it is intended"
    return ""
