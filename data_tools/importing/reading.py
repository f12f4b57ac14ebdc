"""What the readers of all formats share."""

import io
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from itertools import chain
from typing import Any, Final, NamedTuple

from trilogue.actors.protocol.limits import MIB
from trilogue.data_tools.importing.columns import Columns
from trilogue.data_tools.importing.findings import InputFindings, Unreadable

EMPTY: Final = "empty rows were skipped"
PIECE_CHARACTERS_MAX: Final = 1 << 20
LINE_CHARACTERS_MAX: Final = 32 << 20
"""A line of this length can hold the largest body, even if each of its bytes is escaped."""
EMPTY_LINES_MAX: Final = 20
BLOCK_ROWS_MAX: Final = 1_000
BLOCK_BYTES: Final = 2 * MIB
"""A block ends with the row that reaches this size. In a typed file, each column may have it."""


class RecordBlock(NamedTuple):
    """Consecutive records of a file, with their line or row numbers. `problems` has (number, cause) for a bad one after them.

    `records` is a list, or else maps each of the file's columns to its values.
    """

    numbers: Sequence[int]
    records: list[dict[str, Any]] | dict[str, Sequence[Any]]
    problems: Sequence[tuple[int, object]] = ()


type Blocks = Iterator[RecordBlock]
type Entries = Iterator[tuple[int, Any, int]]
"""Yields (line or row number, record, its size in characters). A `ValueError` takes the place of a bad record."""


class FileRecords(NamedTuple):
    """The records of one file. Errors locate a record by `label` and its number. `is_typed` is false if all values are text."""

    label: str
    blocks: Blocks
    is_typed: bool = True


def in_blocks(entries: Entries) -> Iterator[tuple[list[int], list[Any], list[tuple[int, object]]]]:
    """Yield the fields of each block. The records before an `Unreadable` are yielded first, so errors keep their order."""
    is_full = True
    while is_full:
        block = numbers, records, problems = list[int](), list[Any](), list[tuple[int, object]]()
        room_bytes, is_full = BLOCK_BYTES, False
        try:
            for count, (number, record, size) in enumerate(entries, 1):
                if isinstance(record, ValueError):
                    problems.append((number, record))
                else:
                    numbers.append(number)
                    records.append(record)
                room_bytes -= size
                if is_full := count == BLOCK_ROWS_MAX or room_bytes <= 0 or bool(problems):
                    break
        except Unreadable:
            yield block
            raise
        yield block


@dataclass(slots=True)
class Reading:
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

    def block_of(
        self, numbers: Sequence[int], columns: dict[str, Sequence[Any]], problems: Sequence[tuple[int, object]] = ()
    ) -> RecordBlock:
        """Return the block of these columns, with those that its folders give. Raises `Unreadable`."""
        if self.partition.keys().isdisjoint(columns):
            constants = {name: [one] * len(numbers) for name, one in self.partition.items()}
            return RecordBlock(numbers, columns | constants, problems)
        return RecordBlock(numbers, [*map(self.completed, records_of(columns))], problems)

    def wanted(self, header: tuple[str, ...]) -> list[str]:
        """Return the columns of the file's header that hold fields. Raises `ValueError` if one is missing."""
        if self.is_alone:
            self.columns.check_header(header)
        places = self.columns.layout(self.names(header)).places
        own = {*header}
        return [*dict.fromkeys(place.column for place in places.values() if place.column in own)]


def records_of(columns: Mapping[str, Iterable[Any]]) -> list[dict[str, Any]]:
    return [dict(zip(columns, row, strict=True)) for row in zip(*columns.values(), strict=True)]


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
        pieces = chain(filter(None, self._top), iter(partial(self._file.readline, PIECE_CHARACTERS_MAX), ""))
        number = 0
        try:
            for number, piece in enumerate(pieces, 1):
                line = piece
                while line[-1] not in "\n\r" and (more := next(pieces, "")):
                    if len(line := line + more) >= LINE_CHARACTERS_MAX:
                        cause = f"it has more than {LINE_CHARACTERS_MAX:,} characters"
                        raise Unreadable(self._reading.at(f"line {number}"), cause)
                yield line
        except UnicodeError as error:
            raise self._undecodable(f"line {number + _lines_ahead(error) + 1}") from None

    def _read(self, read: Callable[[int], str]) -> str:
        try:
            piece = read(PIECE_CHARACTERS_MAX)
        except UnicodeError as error:
            later = "" if read == self._file.readline else " or a later one"
            raise self._undecodable(f"line {self._line_ends + _lines_ahead(error) + 1}{later}") from None
        self._line_ends += piece.count("\n")
        return piece

    def _undecodable(self, where: str) -> Unreadable:
        fix = "save the file as UTF-8, or name its encoding, as in --encoding utf-16 or --encoding cp1252"
        return Unreadable(self._reading.at(where), f"it is not valid {self._file.encoding.upper()}: {fix}")


def _lines_ahead(error: UnicodeError) -> int:
    """Count the line ends that the decoder had read ahead."""
    return error.object[: error.start].count(b"\n") if isinstance(error, UnicodeDecodeError) else 0
