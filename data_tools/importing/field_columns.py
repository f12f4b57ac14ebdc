"""The fields of a block's records as columns, so that a rule is applied to a whole column, or once to each distinct value."""

from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from itertools import compress
from typing import Any, Final

from trilogue.actors.protocol.errors import UsageError
from trilogue.data_tools.importing.columns import Columns, RecordLayout, SpelledRecord
from trilogue.data_tools.importing.reading import RecordBlock, records_of

_REFUSALS: Final = ValueError, UsageError
_DISTINCT: Final = {str, int, type(None)}
"""Equal values of these types mean the same, unlike 1, 1.0 and True."""


class FieldColumns:
    """Records that have the same fields. `positions` are theirs in the block, and `errors` gets each one's first error."""

    def __init__(
        self, layout: RecordLayout, positions: Sequence[int], values: Mapping[str, Sequence[Any]], errors: dict[int, object]
    ) -> None:
        self.layout = layout
        self.positions = positions
        self.values = values
        self._errors = errors

    def __getitem__(self, field: str) -> Sequence[Any]:
        """Return the field's values, which are null if the records lack it."""
        return self.values.get(field) or [None] * len(self.positions)

    def records(self) -> list[dict[str, Any]]:
        """Return {field: value} for each record."""
        return records_of(self.values) or [{}] * len(self.positions)

    def keep(self, wanted: Sequence[bool], column: Sequence[Any]) -> list[Any]:
        """Drop the records that are not wanted, also from this column."""
        self.positions = [*compress(self.positions, wanted)]
        self.values = {field: [*compress(values, wanted)] for field, values in self.values.items()}
        return [*compress(column, wanted)]

    def map(self, rule: Callable[..., Any], *columns: Iterable[Any], instead: Any = None) -> list[Any]:
        """Return the rule's result for each record. One that it refuses gets its error, and the result `instead`."""
        results: list[Any] = []
        pending = map(rule, *columns)
        while True:
            try:
                results.extend(pending)  # This keeps the results before an error.
                return results
            except _REFUSALS as error:
                self._errors.setdefault(self.positions[len(results)], error)
                results.append(instead)

    def map_to_columns(self, rule: Callable[..., Any], *columns: Iterable[Any], instead: tuple[Any, ...]) -> list[Any]:
        """Like `map` for a rule with several results. Return a column for each."""
        return [*zip(*self.map(rule, *columns, instead=instead), strict=True)]

    def map_distinct(self, rule: Callable[[Any], Any], column: Sequence[Any], instead: Any = None) -> list[Any]:
        """Like `map` for a rule whose effects do not depend on how often it sees a value."""
        if {*map(type, column)} <= _DISTINCT:
            with suppress(*_REFUSALS):
                results = {value: rule(value) for value in dict.fromkeys(column)}
                return [*map(results.__getitem__, column)]
        return self.map(rule, column, instead=instead)


def by_layout(block: RecordBlock, columns: Columns, errors: dict[int, object]) -> Iterator[FieldColumns]:
    """Yield the block's records in groups. A record that lacks a required field gets an entry in `errors` instead."""
    records = block.records
    if not block.numbers:
        return
    if isinstance(records, dict):
        layout = columns.layout(tuple(records))
        if layout.is_flat:
            values = {field: records[place.column] for field, place in layout.places.items()}
            yield FieldColumns(layout, range(len(block.numbers)), values, errors)
            return
        records = records_of(records)
    by_names: defaultdict[tuple[str, ...], list[int]] = defaultdict(list)
    for position, names in enumerate(map(tuple, records)):
        by_names[names].append(position)
    for names, positions in by_names.items():
        layout = columns.layout(names)
        own = [records[position] for position in positions]
        if layout.is_flat and SpelledRecord not in map(type, own):
            values = {field: [one[column] for one in own] for field, (column, _) in layout.places.items()}
            yield FieldColumns(layout, positions, values, errors)
            continue
        by_fields: defaultdict[tuple[str, ...], dict[int, Iterable[Any]]] = defaultdict(dict)
        for position, record in zip(positions, own, strict=True):
            try:
                found = columns.values(record, layout)
                by_fields[tuple(found)][position] = found.values()
            except ValueError as error:
                errors[position] = error
        for fields, rows in by_fields.items():
            yield FieldColumns(layout, [*rows], dict(zip(fields, zip(*rows.values(), strict=True), strict=True)), errors)
