"""Reads delimited text, in these *dialects*::

    csv       A field may be in quotes, where a quote is doubled.
    pandas    The same, and ids such as 42.0 are whole numbers.
    spark     A field may be in quotes, where a backslash precedes a quote or a backslash.
    plain     Every character is text. No field contains the delimiter or a line end.
    postgres  Quotes are text, a backslash starts an escape, and `\\N` is null. MySQL writes this too.

A file does not name its dialect. Unless the user does, all dialects in which the file is valid must give the same rows.
Checking this takes several passes, so the rows are first copied to a temporary file.

The header is the first line that names the most required columns, separated by one of the `DELIMITERS`. Earlier lines are
titles. Only titles and empty rows are skipped, with a note. A record has the number of its first line.
"""

import csv
import os
import re
import tempfile
from collections.abc import Iterable, Iterator, Sequence
from itertools import chain, islice, tee
from typing import IO, Final, NamedTuple

from trilogue.data_tools.importing.findings import Unreadable
from trilogue.data_tools.importing.reading import (
    EMPTY,
    LINE_CHARACTERS_MAX,
    PIECE_CHARACTERS_MAX,
    Blocks,
    Entries,
    Reading,
    in_blocks,
)
from trilogue.data_tools.portions import in_portions

CSV, PANDAS, SPARK, PLAIN, POSTGRES = DIALECTS = "csv", "pandas", "spark", "plain", "postgres"
_NULL: Final = "\ud800"  # No decoded text has this.
_ESCAPES: Final = dict(zip("bfnrtv0N\\\n", f"\b\f\n\r\t\v\0{_NULL}\\\n", strict=True))

type Cells = tuple[Sequence[str | None], list[str]]
"""The fields of one row, and the lines that it takes."""


def is_empty(fields: Sequence[str | None]) -> bool:
    """Return whether a row has only white space."""
    return None not in fields and not "".join(fields).strip()  # type: ignore[arg-type]


def rows_of(lines: Iterable[str], dialect: str, delimiter: str, *, is_spaced: bool) -> Iterator[Cells]:
    """Split the lines into rows. `is_spaced` is true if a space follows each delimiter. Raises `csv.Error`."""
    taken: list[str] = []

    def taking() -> Iterator[str]:
        for line in lines:
            taken.append(line)
            yield line

    csv.field_size_limit(max(csv.field_size_limit(), LINE_CHARACTERS_MAX))
    reader = csv.reader(
        {SPARK: _requoted, POSTGRES: _reescaped}.get(dialect, lambda same, _: same)(taking(), delimiter),
        delimiter=delimiter,
        quoting=csv.QUOTE_NONE if dialect in (PLAIN, POSTGRES) else csv.QUOTE_MINIMAL,
        escapechar="\\" if dialect == POSTGRES else None,
        skipinitialspace=is_spaced and dialect not in (PLAIN, POSTGRES),
        strict=True,
    )
    for fields in reader:
        yield [None if one == _NULL else one for one in fields] if dialect == POSTGRES else fields, taken
        taken = []


def _requoted(lines: Iterable[str], delimiter: str) -> Iterator[str]:
    """Translate Spark's quoting. The `escapechar` of `csv` would also remove the backslashes outside of quotes."""
    field = re.compile(rf'(?:^|(?<={re.escape(delimiter)}))"((?:[^"\\]++|\\.?)*+)("?)("?)', re.DOTALL)
    is_open = False

    def translated(found: re.Match[str]) -> str:
        nonlocal is_open
        inside, closing, doubled = found.groups()
        if doubled:
            raise csv.Error("a quote is doubled")
        is_open = not closing
        return '"' + re.sub(r'\\(["\\])', lambda escape: escape[1].replace('"', '""'), inside) + closing

    for line in lines:
        yield field.sub(translated, f'"{line}')[1:] if is_open else field.sub(translated, line)


def _reescaped(lines: Iterable[str], delimiter: str) -> Iterator[str]:
    """Translate PostgreSQL's escapes. For `csv`, a backslash only protects the character that follows it."""
    escapes = {**_ESCAPES, delimiter: delimiter}
    misplaced_null = re.compile(rf"[^{re.escape(delimiter)}]\\{_NULL}|{_NULL}[^{re.escape(delimiter)}\r\n]")

    def translated(escape: re.Match[str]) -> str:
        if escape[1] not in escapes:
            raise csv.Error(f"{escape[0]!r} is no escape")
        return "\\" + escapes[escape[1]]

    for line in lines:
        text = "\n" if line.rstrip("\r\n") == "\\." else re.sub(r"(?s)\\(.?)", translated, line)
        if misplaced_null.search(text):
            raise csv.Error("\\N is only a part of a field")
        yield text if line.endswith(("\r", "\n")) else f"{text}\n"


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


def csv_records(lines: Iterator[str], reading: Reading, dialect: str | None) -> Blocks:
    """Yield the rows of a text. Raises `Unreadable`."""
    top = [*islice(lines, TITLE_LINES_MAX + 1)]
    header = _find_header(top, reading)
    with tempfile.TemporaryFile("w+", encoding="utf-8", newline="") as copy:
        reading.fraction = float
        # Each write to a file that is also read is slow.
        copy.writelines(map("".join, in_portions(chain(top[header.number :], lines), len, PIECE_CHARACTERS_MAX)))
        size_bytes = max(copy.tell(), 1)
        chosen = dialect or _only_dialect(copy, header, reading)
        reading.fraction = lambda: 1 if copy.closed else os.lseek(copy.fileno(), 0, os.SEEK_CUR) / size_bytes
        entries = _entries(header.rows(_again(copy), chosen), header, reading, is_dialect_named=bool(dialect))
        for numbers, rows, problems in in_blocks(entries):
            yield reading.block_of(numbers, dict(zip(header.names, zip(*rows, strict=True), strict=False)), problems)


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
    """Return the dialect; all that fit must give the same rows. If none fits, the usual one then names the bad rows."""

    def has(text: str) -> bool:
        return any(text in line for line in _again(file))

    def fits(dialect: str) -> bool:
        try:
            return all(len(row) == len(header.names) or is_empty(row) for row, _ in header.rows(_again(file), dialect))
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
        for (one, lines), (rival, _) in zip(*map(header.rows, tee(_again(file)), (first, other)), strict=False):
            if one != rival and not (is_empty(one) and is_empty(rival)):
                options = " or ".join(f"--dialect {name}" for name in (first, *others))
                raise Unreadable(
                    reading.at(f"line {number}"), f"its quotes or backslashes may or may not be text: add {options}"
                )
            number += len(lines)
    return first


def _quotes_in(rows: Iterable[Cells]) -> str | None:
    """Return `PLAIN` if a quote is where no writer of CSV leaves it, `CSV` if only such a writer explains them, or None."""
    are_quoted, is_escaped = True, False
    for field in (field for row, _ in rows for field in row if field and '"' in field):
        if re.search(r'[^"\\]"[^"]', field):
            return PLAIN
        are_quoted &= bool(_QUOTED.fullmatch(field))
        is_escaped |= field.count('"') > 2 or field == '""'
    return CSV if are_quoted and is_escaped else None


def _entries(rows: Iterator[Cells], header: _Header, reading: Reading, *, is_dialect_named: bool) -> Entries:
    places = reading.columns.layout(reading.names(header.names)).places
    ids = [
        (field, header.names.index(place.column))
        for field in ("session", "sender")
        if (place := places.get(field)) and place.column in header.names
    ]
    number = header.number + 1
    try:
        for cells, lines in rows:
            if len(lines) > 1 and not is_dialect_named and _look_like_rows(lines, header):
                fix = "add --dialect csv if they are one field, or --dialect plain if quotes are text"
                raise Unreadable(reading.at(f"line {number}"), f"a quote joins lines that look like rows: {fix}")
            if is_empty(cells):
                reading.findings.note(EMPTY, 1)
            else:
                yield number, _row_problem(cells, header.names, header.delimiter, ids) or cells, len("".join(lines))
            number += len(lines)
    except csv.Error as error:
        fix = "correct its quotes or backslashes, or name the file's --dialect"
        raise Unreadable(reading.at(f"line {number}"), f"it is not valid CSV ({error}): {fix}") from None


def _look_like_rows(lines: list[str], header: _Header) -> bool:
    return all(line.count(header.delimiter) >= len(header.names) - 1 > 0 for line in lines if line.strip())


def _row_problem(
    cells: Sequence[str | None], names: tuple[str, ...], delimiter: str, ids: list[tuple[str, int]]
) -> ValueError | None:
    if len(cells) != len(names):
        fix = f"put a field that contains {delimiter!r} or a line break in quotes"
        return ValueError(f"it has {len(cells)} field{'s' if len(cells) > 1 else ''}, but the header has {len(names)}: {fix}")
    if cells[-1] == names[-1] and len(names) > 1 and ((cells[0] or "").lstrip("\ufeff"), *cells[1:]) == names:
        return ValueError("it repeats the header: remove it")
    for field, index in ids:
        if (name := cells[index]) and name != name.strip():
            fix = "remove it, or use JSON Lines if it is intended"
            return ValueError(f"the {field} {name[:60]!r} begins or ends with a space: {fix}")
    return None
