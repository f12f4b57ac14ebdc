"""What the readers of all formats share."""

from __future__ import annotations

import io
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from functools import partial
from itertools import chain
from typing import Any, Final, NamedTuple

from trilogue.data_tools.importing.columns import Columns
from trilogue.data_tools.importing.findings import InputFindings, Unreadable

EMPTY: Final = "empty rows were skipped"
PIECE_CHARACTERS_MAX: Final = 1 << 20
LINE_CHARACTERS_MAX: Final = 32 << 20
"""A line of this length can hold the largest body, even if each of its bytes is escaped."""
EMPTY_LINES_MAX: Final = 20

Records = Iterator[tuple[int, dict[str, Any]]]
"""Yields (line or row number, record)."""


class FileRecords(NamedTuple):
    """The records of one file. Errors locate a record by `label` and its number. `is_typed` is false if all values are text."""

    label: str
    records: Records
    is_typed: bool = True


@dataclass(slots=True)
class Reading:
    """The reading of one file."""

    columns: Columns
    findings: InputFindings
    name: str  # The file's name, or its path within a folder.
    is_alone: bool  # False for a file of a folder.
    partition: Mapping[str, str | None]  # The columns that the names of the file's folders give to all its records.
    fraction: Callable[[], float] = float  # Returns how much of the file is read, from 0 to 1. The reader sets this.

    def at(self, where: str = "") -> str:
        """Return a location in the file, or the whole file, as an error names it."""
        if self.is_alone:
            return where or "the file"
        return f"{self.name}, {where}" if where else self.name

    def names(self, own: tuple[str, ...]) -> tuple[str, ...]:
        """Return the columns of a record whose file has the columns `own`."""
        return (*own, *(name for name in self.partition if name not in own))

    def completed(self, record: dict[str, Any], wrapper: Mapping[str, Any] | None = None) -> dict[str, Any]:
        """Add the columns that a record gets from its JSON wrapper and its folders. Raises `Unreadable`."""
        for outer, what in ((wrapper, "outer object"), (self.partition, "folder's name")):
            if outer:
                if not outer.keys().isdisjoint(record) and (cause := self.columns.disagreement(record, outer, what)):
                    raise Unreadable(self.at(), cause)
                record = {**record, **outer, **record}
        return record

    def wanted(self, header: tuple[str, ...]) -> list[str]:
        """Return the columns of the file's header that hold fields. Raises `ValueError` if one is missing."""
        places = self.columns.layout(self.names(header)).places
        if self.is_alone:
            self.columns.check_header(header)
        own = {*header}
        return [*dict.fromkeys(place.column for place in places.values() if place.column in own)]


class Text:
    """The text of a file, which can be read once. `start` is the beginning of its first line that is not empty.

    Its methods raise `Unreadable`.
    """

    def __init__(self, file: io.TextIOWrapper, reading: Reading) -> None:
        self._file = file
        self._reading = reading
        self._line_ends = 0
        self._top = [self._read(self._file.readline).lstrip("\ufeff")]
        while self._top[-1].isspace() and len(self._top) <= EMPTY_LINES_MAX:
            self._top.append(self._read(self._file.readline))
        self.start = self._top[-1]
        if "\0" in self.start[:4]:
            raise self._undecodable("line 1")

    def pieces(self) -> Iterator[str]:
        """Yield the text in parts of a bounded size."""
        return chain(self._top, iter(partial(self._read, self._file.read), ""))

    def lines(self) -> Iterator[str]:
        """Yield the lines, with their line ends."""
        pieces = chain(self._top, iter(partial(self._read, self._file.readline), ""))
        for number, piece in enumerate(pieces, 1):
            line = piece
            while not line.endswith(("\n", "\r")) and (more := next(pieces, "")):
                if len(line := line + more) >= LINE_CHARACTERS_MAX:
                    raise Unreadable(self._reading.at(f"line {number}"), f"it has more than {LINE_CHARACTERS_MAX:,} characters")
            yield line

    def _read(self, read: Callable[[int], str]) -> str:
        try:
            piece = read(PIECE_CHARACTERS_MAX)
        except UnicodeError as error:  # The decoder reads ahead.
            ahead = error.object[: error.start].count(b"\n") if isinstance(error, UnicodeDecodeError) else 0
            later = "" if read == self._file.readline else " or a later one"
            raise self._undecodable(f"line {self._line_ends + ahead + 1}{later}") from None
        self._line_ends += piece.count("\n")
        return piece

    def _undecodable(self, where: str) -> Unreadable:
        fix = "save the file as UTF-8, or name its encoding, as in --encoding utf-16 or --encoding cp1252"
        return Unreadable(self._reading.at(where), f"it is not valid {self._file.encoding.upper()}: {fix}")
