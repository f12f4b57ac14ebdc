"""Converts the records (``columns``) of any input format into validated rows.

It takes a block's fields as columns, so that a check is applied to a whole column, or once to each distinct value.
"""

import re
from collections import defaultdict
from collections.abc import Callable, Container, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from decimal import Decimal
from fnmatch import fnmatchcase
from functools import partial
from itertools import compress, repeat
from operator import itemgetter
from typing import Any, Final, NamedTuple

from trilogue.actors.protocol import ids
from trilogue.actors.protocol.errors import UsageError
from trilogue.actors.protocol.format.body_forms import BodyForm
from trilogue.actors.protocol.format.records import RUN
from trilogue.actors.protocol.ids import IMPORTED_ID
from trilogue.actors.protocol.provenance import are_structures, form_of, imported_id_of, values_of
from trilogue.actors.protocol.sequencing.conditional_writes import SHARED_ID
from trilogue.commits.calls.readable import CALL_JSON_STARTS, call_json
from trilogue.data_tools.export.large_calls import EXPORTED, split_exported
from trilogue.data_tools.importing.columns import ORDER, TEXT, TIMES, Columns, RecordLayout, SpelledRecord
from trilogue.data_tools.importing.findings import Ambiguous, InputFindings, short
from trilogue.data_tools.importing.json_text import JsonText
from trilogue.data_tools.importing.old_json import former_json_of
from trilogue.data_tools.importing.reading import RecordBlock, records_of
from trilogue.data_tools.importing.times import TimeReader
from trilogue.data_tools.importing.values import (
    MemberTypes,
    body_of,
    is_null,
    kept_body,
    kept_headers,
    name_of,
    number_of,
    packed_headers,
    seq_of,
    unescaped,
)

_REFUSALS: Final = ValueError, UsageError
_DISTINCT: Final = {str, int, type(None)}
"""Equal values of these types mean the same, unlike 1, 1.0 and True."""


@dataclass(eq=False)
class FieldColumns:
    """Records that have the same fields."""

    layout: RecordLayout
    positions: Sequence[int]  # in the block
    values: Mapping[str, Sequence[Any]]
    _errors: dict[int, object]  # It gets each record's first error.

    def __getitem__(self, field: str) -> Sequence[Any]:
        """Return the field's values, which are null if the records lack it."""
        return self.values.get(field) or [None] * len(self.positions)

    def records(self) -> list[dict[str, Any]]:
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


_SENDER_ID: Final = re.compile(rf".+/[0-9a-f]{{{ids.OUTBOX_ID_HEX_DIGITS}}}")
_WHOLE_FLOAT: Final = re.compile(r"-?(0|[1-9][0-9]{0,14})\.0")
_INTEGER_END: Final = 2**63
_EDITS: Final = ("", "erased", "replaced")


class Row(NamedTuple):
    """One validated message of the input. The parser returns plain tuples with these fields, which are faster to make."""

    session: str
    seq: int | None
    sender: str
    # True if `Client.write` stored the original message. Later `write` calls must then continue after its n.
    is_written: bool
    sent_at_us: int | None
    body: bytes | None  # None for an erased message
    headers: bytes = b""  # packed
    order: int | float | str | None = None
    # The texts of ``old_json``, if they differ.
    former_body: bytes | None = None
    former_headers: bytes | None = None
    large_arguments: bytes | None = None  # The value to which `body` refers.
    outbox_id: str = IMPORTED_ID  # It tells readers whether `body` is text or JSON (``provenance``).
    order_time_us: int | None = None  # The send time, if its column is named only as the order. It is not hashed.
    is_at_clock_change: bool = False  # Such a time says nothing about the order.


def _former_body(given: Any, body: bytes | None) -> bytes | None:
    if body is None or type(given) in (str, bytes):
        return None
    former = body_of(given, None, former_json_of)
    return None if former == body else former


def _form_of_copy(sender_id: object) -> BodyForm | None:
    """Return the form of a body from this sender id, or None if that is no sender id of a system."""
    return form_of(RUN, text) if _SENDER_ID.fullmatch(text := str(sender_id)) else None


def _outbox_id(
    is_text: bool | None, body: bytes | None, given: object, headers: bytes, form: BodyForm | None, edit: object
) -> str:
    """Return the outbox id under which readers take the body for text or for JSON, as the input shows it.

    `is_text` is whether the body's column is named "text", or None if its name shows nothing.
    """
    if body is None:
        return IMPORTED_ID
    if form is not None:  # A copy is read as its original was.
        return IMPORTED_ID if edit else imported_id_of(form, body, headers)
    if is_text is None or type(given) is not str:
        return IMPORTED_ID
    parsed = values_of(body.decode(errors="replace"), BodyForm.UNKNOWN)
    return ids.IMPORTED_TEXT_ID if parsed is not None and (is_text or not are_structures(parsed)) else IMPORTED_ID


def _split_arguments(body: bytes | None) -> tuple[bytes | None, bytes | None]:
    if not body or body[:1] != EXPORTED:
        return body, None
    body, value = split_exported(body)
    return body, None if value is None else b"".join(value.parts)


def _headers_of(is_typed: bool, body: bytes | None, value: Any, values: Mapping[str, Any] | None) -> tuple[bytes, bytes | None]:
    """Return a row's `headers` and `former_headers`. `values` has all its fields, if columns are kept."""
    return (b"", None) if body is None else packed_headers(value, kept_headers(values, is_typed=is_typed) if values else {})


def _needs_body(body: bytes | None, seq: int | None) -> None:
    if body is None and seq is None:
        raise ValueError('the body is null: write "" for an empty message, or add --default body=')


class RowParser:
    """Validates records, and leaves out those whose sessions match one of the patterns `excluded`."""

    def __init__(
        self, columns: Columns, times: TimeReader, excluded: list[str], body_bytes_max: int, findings: InputFindings
    ) -> None:
        self._columns = columns
        self._times = times
        self._excluded = excluded
        self.unmatched = dict.fromkeys(excluded)
        """The patterns that have excluded nothing so far."""
        self._body_bytes_max = body_bytes_max
        self._findings = findings
        self.is_copy = False
        """True if the rows come from a trilogue system, so that their seqs identify its messages."""
        self._member_types = MemberTypes(findings)
        self._are_floats: dict[str, bool] = {}
        self._are_arrays: set[bool] = set()

    @property
    def float_ids(self) -> list[str]:
        """The fields in which every id is the text of a whole float, as pandas writes a column of numbers with a null."""
        return [field for field, are_floats in self._are_floats.items() if are_floats]

    def is_wanted(self, session: str) -> bool:
        matching = [pattern for pattern in self._excluded if fnmatchcase(session, pattern)]
        for pattern in matching:
            self.unmatched.pop(pattern, None)
        return not matching

    def parse(self, label: str, block: RecordBlock, *, is_typed: bool) -> tuple[Sequence[int], list[tuple[Any, ...]]]:
        """Return the numbers and the `Row`s of the records that are not excluded, or else record the bad ones as problems.

        `is_typed` is false if the format has only text.
        """
        errors: dict[int, object] = {}
        parsed = [(self._rows(one, is_typed), one.positions) for one in by_layout(block, self._columns, errors)]
        if errors or block.problems:
            own = [(block.numbers[position], errors[position]) for position in sorted(errors)]
            for number, cause in [*own, *block.problems]:
                self._findings.problem(f"{label} {number}", cause)
            return (), []
        if len(parsed) == 1 and len(rows := parsed[0][0]) == len(block.numbers):
            return block.numbers, rows
        placed = sorted((one for rows, positions in parsed for one in zip(positions, rows, strict=True)), key=itemgetter(0))
        return [block.numbers[position] for position, _ in placed], [row for _, row in placed]

    def _rows(self, fields: FieldColumns, is_typed: bool) -> list[tuple[Any, ...]]:
        """Check the fields in a fixed order, so that a row's first fault is the one that is reported."""
        sessions = fields.map_distinct(partial(self._name, "session", is_typed), fields["session"], instead="?")
        if self._excluded and not all(wanted := fields.map_distinct(self.is_wanted, sessions)):
            self._findings.note("excluded sessions were left out", wanted.count(False))
            if not (sessions := fields.keep(wanted, sessions)):
                return []
        fields.map_distinct(ids.check_writable, sessions)
        senders = fields.map_distinct(partial(self._name, "sender", is_typed), fields["sender"], instead="?")
        fields.map_distinct(ids.check_sender, senders)
        for field in "seq", *TIMES, ORDER:
            if field in fields.values and dict in map(type, fields[field]):
                fields.map(partial(self._columns.refuse_object, field), fields[field])
        nulls = seqs = arguments = former_bodies = former_headers = [None] * len(sessions)
        if "seq" in fields.values:
            seqs = fields.map(seq_of, fields["seq"], instead=1)
        forms = fields.map_distinct(_form_of_copy, fields["sender_id"])
        if "sender_id" in fields.values and any(
            one for one, form in zip(fields["sender_id"], forms, strict=True) if form is None
        ):
            self._columns.note_unused("sender_id", fields.layout)
        if "edit" in fields.values and not all(one in _EDITS or is_null(one) for one in fields["edit"]):
            self._columns.note_unused("edit", fields.layout)
        if not self.is_copy and any(seqs):
            self.is_copy = fields.layout.is_exported or any(
                seq and form is not None for seq, form in zip(seqs, forms, strict=True)
            )
        given, bodies = self._bodies(fields, is_typed)
        if None in bodies:
            fields.map(_needs_body, bodies, seqs)
        if EXPORTED in (joined := b"".join(filter(None, bodies))):
            bodies, arguments = fields.map_to_columns(_split_arguments, bodies, instead=(b"", None))
        headers = [b""] * len(sessions)
        if self._columns.kept or any(type(one) is not dict or one for one in fields["headers"] if one is not None):
            kept = fields.records() if self._columns.kept else nulls
            pack = partial(_headers_of, is_typed)
            headers, former_headers = fields.map_to_columns(pack, bodies, fields["headers"], kept, instead=(b"", None))
        if len(joined) + max(map(len, headers)) > self._body_bytes_max:
            fields.map(self._check_size, bodies, headers)
        are_written = [False] * len(sessions)
        if "sender_id" in fields.values:
            are_written = [one == f"{sender}/{SHARED_ID}" for one, sender in zip(fields["sender_id"], senders, strict=True)]
        if not {*map(type, given)} <= {str, bytes}:
            former_bodies = fields.map(_former_body, given, bodies)
        times_us, orders, order_times_us, at_changes = self._times_and_orders(fields)
        if positions := sum(fields.map_distinct(lambda session: session.startswith(ids.POSITIONS), sessions)):
            self._findings.note("the counts of messages and sessions include members' read positions", positions)
        return [
            *zip(
                sessions, seqs, senders, are_written, times_us, bodies, headers, orders, former_bodies, former_headers,
                arguments, self._outbox_ids(fields, bodies, headers, forms), order_times_us, at_changes, strict=True,
            )
        ]  # fmt: skip

    def _name(self, field: str, is_typed: bool, value: Any) -> str:
        if is_null(value) or value in ("", b""):
            if field not in self._columns.defaults:
                what = "null" if is_null(value) else "empty"
                raise ValueError(f"the {field} is {what}: give such rows a value with --default {field}=VALUE")
            return self._columns.defaults[field]
        name = name_of(field, value)
        if self._are_floats.get(field, True):
            self._are_floats[field] = not is_typed and bool(_WHOLE_FLOAT.fullmatch(name))
        return name

    def _bodies(self, fields: FieldColumns, is_typed: bool) -> tuple[Sequence[Any], list[Any]]:
        """Return the values from which the bodies are made, and the bodies. Both are None for an erased message."""
        given, encoded, texts, edits = (fields[name] for name in ("body", "body_base64", TEXT, "edit"))
        if self._columns.members:
            given = fields.map(self._kept_body, fields.records(), instead="")
            return given, fields.map(body_of, given, repeat(None), instead=b"")
        if "erased" in edits:
            given, encoded, texts = (
                [None if edit == "erased" else one for one, edit in zip(column, edits, strict=True)]
                for column in (given, encoded, texts)
            )
        bodies = fields.map(body_of, given, encoded, instead=b"")
        place = fields.layout.places.get("body")
        if fields.layout.is_exported:
            undo = partial(self._exported_body, fields.values, fields.layout, is_typed)
            bodies = fields.map(undo, given, texts, bodies, instead=b"")
        elif place and not self._columns.named.get("body") and place.column.strip().lower() == TEXT:
            fields.map(partial(self._check_text, place.column), given, bodies)
        if None in bodies and (default := self._columns.defaults.get("body")) is not None:
            lacking = [default if body is None and edit != "erased" else body for body, edit in zip(bodies, edits, strict=True)]
            bodies = fields.map(body_of, lacking, repeat(None), instead=b"")
        return given, bodies

    def _kept_body(self, values: Mapping[str, Any]) -> JsonText | None:
        if values.get("edit") == "erased":
            return None
        self._member_types.see(values)
        return kept_body(values)

    def _check_size(self, body: bytes | None, headers: bytes) -> None:
        if (size_bytes := len(body or b"") + len(headers)) > self._body_bytes_max:
            what = "the body, with its headers," if headers else "the body"
            raise ValueError(f"{what} has {size_bytes:,} bytes, but may have {self._body_bytes_max:,} at most")

    def _outbox_ids(self, fields: FieldColumns, bodies: list[Any], headers: list[bytes], forms: list[Any]) -> list[str]:
        if self._columns.members:
            return [IMPORTED_ID] * len(bodies)
        place = None if fields.layout.is_exported else fields.layout.places.get("body")
        is_text = None if place is None else (place.column, *place.path)[-1].strip().lower() == TEXT
        return fields.map(_outbox_id, repeat(is_text), bodies, fields["body"], headers, forms, fields["edit"])

    def _check_text(self, column: str, value: object, body: bytes | None) -> None:
        """Refuse a column `text` that has arrays among its texts, as Telegram writes formatted text."""
        if body:
            self._are_arrays.add(value.startswith("[") if isinstance(value, JsonText) else isinstance(value, list))
            if len(self._are_arrays) > 1:
                fix = f"convert them to text, or add --column body={column} to store them as JSON"
                raise Ambiguous(f"the column {column!r} has arrays among its texts: {fix}")

    def _exported_body(
        self, present: Container[str], layout: RecordLayout, is_typed: bool, given: Any, text: Any, body: bytes | None
    ) -> bytes | None:
        """Undo what another program has done to an export's binary column `body`, and compare it with the column `text`."""
        place = layout.places.get("body")
        is_decided = "edit" in present or "body" in self._columns.defaults
        if place is not None and place.column.lower() == TEXT:
            is_chosen = "body_base64" in present or "body" in self._columns.named
            if body is not None and body.startswith(CALL_JSON_STARTS) and not is_chosen:
                raise Ambiguous("this text may only describe a call: keep the export's column body, or add --column body=text")
            if body is None and not (is_decided or is_chosen):
                fix = "keep the export's column body, or add --column body=text to erase such messages"
                raise Ambiguous(f"a row without a text may be erased or binary: {fix}")
        elif isinstance(given, str) and given != text and (decoded := unescaped(given)) is not None:
            if TEXT not in present:
                fix = "write Parquet, or keep the export's column text and omit --column body"
                raise Ambiguous(f"the body {short(given)} may be text, or bytes as pandas and DuckDB write them: {fix}")
            body = decoded
        elif given == "" and not is_typed and not is_decided:
            fix = "write Parquet, or add --default body= to store empty messages"
            raise Ambiguous(f"CSV does not show whether this message is empty or erased: {fix}")
        if isinstance(text, str) and text and text.encode(errors="replace") != body and text != call_json(body or b""):
            raise Ambiguous("the columns body and text differ: add --column body=body or --column body=text")
        return body

    def _times_and_orders(self, fields: FieldColumns) -> Sequence[Sequence[Any]]:
        """Return the columns `sent_at_us`, `order`, `order_time_us` and `is_at_clock_change`."""
        nulls = [None] * len(fields.positions)
        field = next((field for field in TIMES if field in fields.values), "")
        usual = self._times.usual_times_us(field, fields[field]) if field else nulls
        if usual is not None and not self._columns.named.get(ORDER):
            return usual, nulls, nulls, [False] * len(nulls)

        def read(usual_us: int | None, order: Any, *times: Any) -> tuple[Any, ...]:
            before = self._times.at_clock_changes
            found = self._time_and_order(usual_us, order, dict(zip(TIMES, times, strict=True)))
            return *found, self._times.at_clock_changes > before

        return fields.map_to_columns(read, usual or nulls, *(fields[name] for name in (ORDER, *TIMES)), instead=(None,) * 4)

    def _time_and_order(
        self, usual_us: int | None, value: Any, times: Mapping[str, Any]
    ) -> tuple[int | None, int | float | str | None, int | None]:
        """Return the `sent_at_us`, the `order` and the `order_time_us` of a row. `value` is its field `order`."""
        field = next((field for field in TIMES if not _is_blank(times[field])), "")
        sent_at_us = usual_us or (self._times.time_us(field, times[field]) if field else None)
        whole_us = None if sent_at_us is None else int(sent_at_us)
        if not self._columns.named.get(ORDER):
            return whole_us, None, None
        if _is_blank(value):
            raise ValueError(f"the order is {short(value)}: give every row a number or a time")
        if own := self._columns.time_in_order:
            time_us = sent_at_us if sent_at_us is not None and own == field else self._times.time_us(own, value)
            return whole_us, f"{Decimal(time_us):030.6f}", int(time_us)  # SQLite's numbers would lose the nanoseconds.
        if (number := number_of(value)) is None:
            return whole_us, int(self._times.time_us(ORDER, value)), None
        return whole_us, int(number) if number < _INTEGER_END and not number % 1 else float(number), None


def _is_blank(value: object) -> bool:
    return is_null(value) or (isinstance(value, str) and not value.strip())
