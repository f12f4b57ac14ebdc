"""The ways in which programs write special characters into delimited text, and how to tell them apart.

    csv       A field may be in quotes, where a quote is doubled.
    spark     A field may be in quotes, where a backslash precedes a quote or a backslash.
    plain     Every character is text. No field contains the delimiter or a line end.
    postgres  Quotes are text, a backslash starts an escape, and `\\N` is null. MySQL writes this too.

A file does not name its dialect, so all its lines are examined. If two dialects fit and give different fields, the likelier one
is chosen, and the user is warned.
"""

from __future__ import annotations

import csv
import re
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Final, NamedTuple

from trilogue.cluster.importing.text_lines import LINE_CHARACTERS_MAX

CSV: Final = "csv"
SPARK: Final = "spark"
PLAIN: Final = "plain"
POSTGRES: Final = "postgres"
DIALECTS: Final = (CSV, SPARK, PLAIN, POSTGRES)
UNQUOTED_DELIMITERS: Final = "\t|"
SPARK_NAME: Final = re.compile(r"part-[0-9]{5}-[0-9a-f-]{36}[.-]c[0-9]{3}")
_QUOTED: Final = re.compile(r'"(?:[^"]|"")*+"|"(?:[^"\\]|\\.)*+"')
_ESCAPES: Final = {"b": "\b", "f": "\f", "n": "\n", "r": "\r", "t": "\t", "v": "\v", "0": "\0", "\\": "\\", "\n": "\n"}
_NULL: Final = "\\N"
_END_OF_DATA: Final = "\\."


class HeaderShape(NamedTuple):
    """What the header shows about a file."""

    delimiter: str
    width: int
    is_spaced: bool  # True if a space follows each delimiter.
    is_quoted: bool


class Cells(NamedTuple):
    """The fields of one row, and the lines that it takes."""

    fields: Sequence[str | None]
    lines: list[str]

    @property
    def is_empty(self) -> bool:
        return not any(field is None or field.strip() for field in self.fields)


class ChosenDialect(NamedTuple):
    """A file's dialect. `doubt` tells the user about another possible reading, or is ""."""

    dialect: str
    doubt: str = ""


def rows_of(lines: Iterable[str], dialect: str, shape: HeaderShape) -> Iterator[Cells]:
    """Split the lines into rows. Raises `csv.Error` at a row that is invalid in this dialect."""
    if dialect == PLAIN:
        return (Cells(line.rstrip("\r\n").split(shape.delimiter), [line]) for line in lines)
    if dialect == POSTGRES:
        return _escaped_rows(iter(lines), shape.delimiter)
    return _quoted_rows(_requoted(lines, shape.delimiter) if dialect == SPARK else lines, shape)


def _quoted_rows(lines: Iterable[str], shape: HeaderShape) -> Iterator[Cells]:
    taken: list[str] = []

    def taking() -> Iterator[str]:
        for line in lines:
            taken.append(line)
            yield line

    csv.field_size_limit(max(csv.field_size_limit(), LINE_CHARACTERS_MAX))
    for fields in csv.reader(taking(), delimiter=shape.delimiter, skipinitialspace=shape.is_spaced, strict=True):
        yield Cells(fields, taken)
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


def _escaped_rows(lines: Iterator[str], delimiter: str) -> Iterator[Cells]:
    field = re.compile(rf"((?:[^\\{re.escape(delimiter)}]++|\\.)*+){re.escape(delimiter)}", re.DOTALL)
    escapes = {**_ESCAPES, delimiter: delimiter}

    def decoded(escape: re.Match[str]) -> str:
        if escape[1] not in escapes:
            raise csv.Error(f"{escape[0]!r} is no escape")
        return escapes[escape[1]]

    for line in lines:
        taken = [line]
        size = len(line)
        while _is_continued(taken[-1]):
            taken.append(next(lines, ""))
            if not taken[-1] or (size := size + len(taken[-1])) > LINE_CHARACTERS_MAX:
                raise csv.Error("a row does not end")
        text = "".join(taken[:-1]) + taken[-1].rstrip("\r\n")
        if "\\" not in text:
            yield Cells(text.split(delimiter), taken)
        elif text == _END_OF_DATA:
            yield Cells((), taken)
        else:
            raw = field.findall(text + delimiter)
            yield Cells([None if one == _NULL else re.sub(r"(?s)\\(.)", decoded, one) for one in raw], taken)


def _is_continued(line: str) -> bool:
    """Return whether the line ends with an odd number of backslashes, with which MySQL escapes a line end."""
    text = line.rstrip("\r\n")
    return (len(text) - len(text.rstrip("\\"))) % 2 == 1


def choose(read: Callable[[], Iterable[str]], shape: HeaderShape, file_name: str) -> ChosenDialect:
    """Return the dialect of the lines below the header. `read` yields them, and may be called several times."""

    def fits(dialect: str) -> bool:
        try:
            return all(len(row.fields) == shape.width or row.is_empty for row in rows_of(read(), dialect, shape))
        except csv.Error:
            return False

    def has(text: str) -> bool:
        return any(text in line for line in read())

    is_from_spark = bool(SPARK_NAME.search(file_name))
    doubt = ""
    if shape.delimiter in UNQUOTED_DELIMITERS and not (shape.is_quoted or shape.is_spaced or is_from_spark):
        is_escaped = has("\\") and fits(POSTGRES)
        if is_escaped or fits(PLAIN):
            is_quoted, doubt = _quoting(rows_of(read(), PLAIN, shape))
            if not is_quoted and is_escaped:
                return ChosenDialect(
                    POSTGRES, "backslashes were read as PostgreSQL's escapes; if they are text, add --dialect plain"
                )
            if not is_quoted:
                return ChosenDialect(PLAIN, doubt)
    if (has('\\"') or (is_from_spark and has("\\\\"))) and fits(SPARK):
        if not fits(CSV):
            return ChosenDialect(SPARK)
        if any(ours.fields != theirs.fields for ours, theirs in _both_readings(read, shape)):
            if is_from_spark:
                return ChosenDialect(
                    SPARK, "backslashes in quotes were read as Spark's escapes; if they are text, add --dialect csv"
                )
            return ChosenDialect(CSV, "backslashes in quotes were read as text; if Spark wrote them, add --dialect spark")
    return ChosenDialect(CSV, doubt)


def _both_readings(read: Callable[[], Iterable[str]], shape: HeaderShape) -> Iterator[tuple[Cells, Cells]]:
    return zip(rows_of(read(), CSV, shape), rows_of(read(), SPARK, shape), strict=False)


def _quoting(rows: Iterable[Cells]) -> tuple[bool, str]:
    """Return whether the quotes in these rows were added by their writer, and the doubt about that."""
    has_quotes = is_needed = is_habit = is_needless = False
    for row in rows:
        quoted = [field for field in row.fields if field and '"' in field]
        # A writer that adds quotes has no `\\N`, and puts every field with a quote in quotes.
        if _NULL in row.fields or not all(map(_QUOTED.fullmatch, quoted)):
            return False, ""
        if quoted:
            has_quotes = True
            is_needed |= any(field == '""' or field.count('"') > 2 for field in quoted)
            is_habit |= len(quoted) > 1
            is_needless |= any("," not in field and ";" not in field for field in quoted)  # Spreadsheets quote these two.
    if not has_quotes:
        return False, ""
    if is_needless and not (is_needed or is_habit):
        return False, "quotes around fields were kept as text; if they are not text, add --dialect csv"
    return True, "" if is_needed else "quotes around fields were removed; if they are text, add --dialect plain"
