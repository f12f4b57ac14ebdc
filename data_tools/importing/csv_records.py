"""Reads delimited text, one row at a time. Rules:

1. The header is the first line that names the most required columns, separated by one of the `DELIMITERS`. Earlier lines are
   titles. Only titles and empty rows are skipped, with a note. A record has the number of its first line.
2. A file does not name its dialect (``dialects``). Unless the user does, all dialects in which the file is valid must give the
   same rows. Checking this takes several passes, so the rows are first copied to a temporary file.
"""

from __future__ import annotations

import csv
import os
import re
import tempfile
from collections.abc import Iterable, Iterator
from itertools import chain, islice, tee
from typing import IO, Final, NamedTuple

from trilogue.data_tools.importing.dialects import CSV, PLAIN, POSTGRES, SPARK, Cells, rows_of
from trilogue.data_tools.importing.findings import Unreadable
from trilogue.data_tools.importing.reading import EMPTY, Reading, Records

DELIMITERS: Final = ",;\t|"
TITLE_LINES_MAX: Final = 20
HEADER_CHARACTERS_MAX: Final = 65_536
_SPARK_NAME: Final = re.compile(r"part-[0-9]{5}-[0-9a-f-]{36}[.-]c[0-9]{3}")
_QUOTED: Final = re.compile(r'"(?:[^"]|"")*+"|"(?:[^"\\]|\\.)*+"')


class _Header(NamedTuple):
    number: int
    names: tuple[str, ...]
    delimiter: str
    line: str

    @property
    def is_spaced(self) -> bool:
        return 0 < self.line.count(f"{self.delimiter} ") == len(self.names) - 1

    def rows(self, lines: Iterable[str], dialect: str) -> Iterator[Cells]:
        return rows_of(lines, dialect, self.delimiter, is_spaced=self.is_spaced)


def csv_records(lines: Iterator[str], reading: Reading, dialect: str | None) -> Records:
    """Yield the rows of a text. Raises `Unreadable`."""
    top = [*islice(lines, TITLE_LINES_MAX + 1)]
    header = _find_header(top, reading)
    with tempfile.TemporaryFile("w+", encoding="utf-8", newline="") as copy:
        reading.fraction = float
        copy.writelines(chain(top[header.number :], lines))
        size_bytes = max(copy.tell(), 1)
        chosen = dialect or _only_dialect(copy, header, reading)
        reading.fraction = lambda: 1 if copy.closed else os.lseek(copy.fileno(), 0, os.SEEK_CUR) / size_bytes
        yield from _records(header.rows(_again(copy), chosen), header, reading, is_dialect_named=bool(dialect))


def _again(file: IO[str]) -> IO[str]:
    file.seek(0)
    return file


def _find_header(top: list[str], reading: Reading) -> _Header:
    def split(line: str, delimiter: str) -> tuple[str, ...]:
        return tuple(next(csv.reader([line[:HEADER_CHARACTERS_MAX]], delimiter=delimiter, skipinitialspace=True), ()))

    header = min(
        (_Header(number, split(line, one), one, line) for number, line in enumerate(top, 1) for one in DELIMITERS),
        key=lambda one: (len(reading.columns.missing(reading.names(one.names))), not one.names[1:], one[0], -len(one.names)),
    )
    try:
        reading.wanted(header.names)
    except ValueError as error:
        cause = f"the file is not JSON, so it must begin with a header, but {error}"
        raise Unreadable(reading.at(f"line {header.number}"), cause) from None
    for number, title in enumerate(top[: header.number - 1], 1):
        if 2 < len(header.names) == sum(bool(field.strip()) for field in split(title, header.delimiter)):
            raise Unreadable(reading.at(f"line {number}"), "it looks like a row, but is above the header: move or remove it")
    if header.number > 1:
        where = f" in line {header.number}" if reading.is_alone else ""
        reading.findings.note(f"the lines above the header{where} were skipped", header.number - 1)
    return header


def _only_dialect(file: IO[str], header: _Header, reading: Reading) -> str:
    """Apply rule 2. If no dialect fits, return the usual one, whose errors then name the bad rows."""

    def has(text: str) -> bool:
        return any(text in line for line in _again(file))

    def fits(dialect: str) -> bool:
        try:
            return all(len(row.fields) == len(header.names) or row.is_empty for row in header.rows(_again(file), dialect))
        except csv.Error:
            return False

    is_from_spark = bool(_SPARK_NAME.search(reading.name))
    dialects = [CSV, SPARK] if has("\\" if is_from_spark else '\\"') else [CSV]
    # Only tabs and bars are rare enough in text for a program to write them without quoting.
    may_lack_quoting = header.delimiter in "\t|" and not ('"' in header.line or header.is_spaced or is_from_spark)
    if may_lack_quoting and (has('"') or has("\\")) and (quotes := _quotes_in(header.rows(_again(file), PLAIN))) != CSV:
        dialects = (dialects if quotes is None else []) + [PLAIN] + [POSTGRES] * has("\\")
    first, *others = dialects if dialects == [CSV] else [*filter(fits, dialects)] or [CSV]
    for other in others:
        number = header.number + 1
        for one, rival in zip(*map(header.rows, tee(_again(file)), (first, other)), strict=False):
            if one.fields != rival.fields and not (one.is_empty and rival.is_empty):
                options = " or ".join(f"--dialect {name}" for name in (first, *others))
                raise Unreadable(
                    reading.at(f"line {number}"), f"its quotes or backslashes may or may not be text: add {options}"
                )
            number += len(one.lines)
    return first


def _quotes_in(rows: Iterable[Cells]) -> str | None:
    """Return `PLAIN` if a quote is where no writer of CSV leaves it, `CSV` if only such a writer explains them, or None."""
    are_quoted, is_escaped = True, False
    for field in (field for row in rows for field in row.fields if field and '"' in field):
        if re.search(r'[^"\\]"[^"]', field):
            return PLAIN
        are_quoted &= bool(_QUOTED.fullmatch(field))
        is_escaped |= field.count('"') > 2 or field == '""'
    return CSV if are_quoted and is_escaped else None


def _records(rows: Iterator[Cells], header: _Header, reading: Reading, *, is_dialect_named: bool) -> Records:
    places = reading.columns.layout(reading.names(header.names)).places
    ids = {
        field: header.names.index(place.column)
        for field in ("session", "sender")
        if (place := places.get(field)) and place.column in header.names
    }
    number = header.number + 1
    try:
        for row in rows:
            if len(row.lines) > 1 and not is_dialect_named and _look_like_rows(row.lines, header):
                fix = "add --dialect csv if they are one field, or --dialect plain if quotes are text"
                raise Unreadable(reading.at(f"line {number}"), f"a quote joins lines that look like rows: {fix}")
            if row.is_empty:
                reading.findings.note(EMPTY, 1)
            elif problem := _row_problem(row, header, ids):
                reading.findings.problem(reading.at(f"line {number}"), problem)
            else:
                yield number, reading.completed(dict(zip(header.names, row.fields, strict=True)))
            number += len(row.lines)
    except csv.Error as error:
        fix = "correct its quotes or backslashes, or name the file's --dialect"
        raise Unreadable(reading.at(f"line {number}"), f"it is not valid CSV ({error}): {fix}") from None


def _look_like_rows(lines: list[str], header: _Header) -> bool:
    return all(line.count(header.delimiter) >= len(header.names) - 1 > 0 for line in lines if line.strip())


def _row_problem(row: Cells, header: _Header, ids: dict[str, int]) -> str:
    cells, names = row.fields, header.names
    if len(cells) != len(names):
        fix = f"put a field that contains {header.delimiter!r} or a line break in quotes"
        return f"it has {len(cells)} field{'s' if len(cells) > 1 else ''}, but the header has {len(names)}: {fix}"
    if len(names) > 1 and (cells[0] or "").lstrip("\ufeff") == names[0] and tuple(cells[1:]) == names[1:]:
        return "it repeats the header: remove it"
    for field, index in ids.items():
        if (name := cells[index] or "") != name.strip():
            return f"the {field} {name[:60]!r} begins or ends with a space: remove it, or use JSON Lines if it is intended"
    return ""
