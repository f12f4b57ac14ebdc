"""What the readers of all formats share."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from typing import Any, Final, NamedTuple

from trilogue.cluster.importing.columns import Columns
from trilogue.cluster.importing.findings import InputFindings
from trilogue.cluster.importing.wrappers import InputForms

EMPTY: Final = "empty rows were skipped"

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
    forms: InputForms  # All files of an input share this.
    fraction: Callable[[], float] = float  # Returns how much of the file is read, from 0 to 1. The reader sets this.

    def at(self, where: str = "") -> str:
        """Return a location in the file, or the whole file, as an error names it."""
        if self.is_alone:
            return where or "the file"
        return f"{self.name}, {where}" if where else self.name

    def names(self, own: tuple[str, ...]) -> tuple[str, ...]:
        """Return the columns of a record whose file has the columns `own`."""
        return (*own, *(name for name in self.partition if name not in own))

    def completed(self, record: dict[str, Any]) -> dict[str, Any]:
        """Add the columns of the partition to a record."""
        for name, value in self.partition.items():
            record.setdefault(name, value)
        return record

    def wanted(self, header: tuple[str, ...]) -> list[str]:
        """Return the columns of the file's header that hold fields. Raises `ValueError` if one is missing."""
        places = self.columns.layout(self.names(header)).places
        if self.is_alone:
            self.columns.check_header(header)
        own = {*header}
        return [*dict.fromkeys(place.column for place in places.values() if place.column in own)]
