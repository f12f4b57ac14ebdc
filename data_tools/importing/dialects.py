"""The ways in which programs write special characters into delimited text. The module `csv` splits the rows of each.

csv       A field may be in quotes, where a quote is doubled.
pandas    The same, and ids such as 42.0 are whole numbers.
spark     A field may be in quotes, where a backslash precedes a quote or a backslash.
plain     Every character is text. No field contains the delimiter or a line end.
postgres  Quotes are text, a backslash starts an escape, and `\\N` is null. MySQL writes this too.
"""

import csv
import re
from collections.abc import Iterable, Iterator, Sequence
from typing import Final

from trilogue.data_tools.importing.reading import LINE_CHARACTERS_MAX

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
