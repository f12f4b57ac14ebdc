"""Converts the records (``columns``) of any input format into validated rows."""

from __future__ import annotations

import re
from collections.abc import Mapping
from decimal import Decimal
from fnmatch import fnmatchcase
from typing import Any, Final, NamedTuple

from trilogue.actors.protocol.format.records import RUN
from trilogue.actors.protocol.ids import IMPORTED_ID, IMPORTED_TEXT_ID, OUTBOX_ID_HEX_DIGITS, check_sender, check_writable
from trilogue.actors.protocol.provenance import EDITED, are_structures, form_of, imported_id_of, json_values
from trilogue.actors.protocol.sequencing.conditional_writes import SHARED_ID
from trilogue.data_tools.export.large_calls import EXPORTED, split_exported
from trilogue.data_tools.importing.columns import ORDER, TEXT, TIMES, Columns, RecordLayout
from trilogue.data_tools.importing.findings import Ambiguous, InputFindings, short
from trilogue.data_tools.importing.headers import packed_headers
from trilogue.data_tools.importing.json_text import JsonText
from trilogue.data_tools.importing.kept import MemberTypes, kept_body, kept_headers
from trilogue.data_tools.importing.old_json import former_json_of
from trilogue.data_tools.importing.times import TimeReader
from trilogue.data_tools.importing.values import body_of, is_null, name_of, number_of, seq_of, unescaped

_SENDER_ID: Final = re.compile(rf".+/[0-9a-f]{{{OUTBOX_ID_HEX_DIGITS}}}")
_WHOLE_FLOAT: Final = re.compile(r"-?(0|[1-9][0-9]{0,14})\.0")
_INTEGER_END: Final = 2**63


class Row(NamedTuple):
    """One validated message of the input."""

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


def _former_body(given: Any, body: bytes) -> bytes | None:
    if type(given) in (str, bytes):
        return None
    former = body_of(given, None, former_json_of)
    return None if former == body else former


def _outbox_id(body: bytes, headers: bytes, values: Mapping[str, Any], layout: RecordLayout) -> str:
    """Return the outbox id under which readers take the body for text or for JSON, as the input shows it."""
    if (parsed := json_values(body.decode(errors="replace"), EDITED)) is None:
        return IMPORTED_ID
    if _SENDER_ID.fullmatch(sender_id := str(values.get("sender_id"))):  # A copy is read as its original was.
        return IMPORTED_ID if values.get("edit") else imported_id_of(form_of(RUN, sender_id), body, headers)
    if layout.is_exported or type(values.get("body")) is not str or (place := layout.places.get("body")) is None:
        return IMPORTED_ID
    is_text = (place.column, *place.path)[-1].strip().lower() == TEXT or not are_structures(parsed)
    return IMPORTED_TEXT_ID if is_text else IMPORTED_ID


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
        """Return whether the session is not excluded."""
        matching = [pattern for pattern in self._excluded if fnmatchcase(session, pattern)]
        for pattern in matching:
            self.unmatched.pop(pattern, None)
        return not matching

    def parse(self, record: Mapping[str, Any], *, is_typed: bool) -> Row | None:
        """Return the record as a row, or None if it is excluded. Raises `ValueError` or `UsageError`, which name the cause.

        `is_typed` is false if the format has only text.
        """
        layout = self._columns.layout(tuple(record))
        values = self._columns.values(record, layout)
        session = self._name(values, "session", is_typed)
        if self._excluded and not self.is_wanted(session):
            self._findings.note("excluded sessions were left out", 1)
            return None
        check_writable(session)
        sender = check_sender(self._name(values, "sender", is_typed))
        seq = seq_of(values.get("seq"))
        if seq is not None and not self.is_copy:
            self.is_copy = layout.is_exported or bool(_SENDER_ID.fullmatch(str(values.get("sender_id"))))
        body = None if values.get("edit") == "erased" else self._body(values, layout, is_typed)
        if body is None and seq is None:
            raise ValueError('the body is null: write "" for an empty message, or add --default body=')
        large_arguments = None
        if body and body[:1] == EXPORTED:
            body, value = split_exported(body)
            large_arguments = None if value is None else b"".join(value.parts)
        kept = kept_headers(values, is_typed=is_typed) if self._columns.kept and body is not None else {}
        headers, former_headers = packed_headers(None if body is None else values.get("headers"), kept)
        if (size_bytes := len(body or b"") + len(headers)) > self._body_bytes_max:
            what = "the body, with its headers," if headers else "the body"
            raise ValueError(f"{what} has {size_bytes:,} bytes, but may have {self._body_bytes_max:,} at most")
        is_written = values.get("sender_id") == f"{sender}/{SHARED_ID}"
        former_body = None if body is None else _former_body(values.get("body"), body)
        at_clock_changes = self._times.at_clock_changes
        sent_at_us, order, order_time_us = self._time_and_order(values)
        outbox_id = IMPORTED_ID if body is None or self._columns.members else _outbox_id(body, headers, values, layout)
        return Row(
            session, seq, sender, is_written, sent_at_us, body, headers, order, former_body, former_headers, large_arguments,
            outbox_id, order_time_us, self._times.at_clock_changes > at_clock_changes,
        )  # fmt: skip

    def _name(self, values: Mapping[str, Any], field: str, is_typed: bool) -> str:
        value = values.get(field)
        if field in self._columns.defaults and (is_null(value) or value in ("", b"")):
            return self._columns.defaults[field]
        name = name_of(field, value)
        if self._are_floats.get(field, True):
            self._are_floats[field] = not is_typed and bool(_WHOLE_FLOAT.fullmatch(name))
        return name

    def _body(self, values: dict[str, Any], layout: RecordLayout, is_typed: bool) -> bytes | None:
        if self._columns.members:
            self._member_types.see(values)
            values["body"] = kept_body(values)  # Its former text is hashed.
            return body_of(values["body"], None)
        body = body_of(values.get("body"), values.get("body_base64"))
        if layout.is_exported:
            body = self._exported_body(values, layout, body, is_typed)
        elif body and "body" in layout.places and not self._columns.named.get("body"):
            self._check_text(values["body"], layout.places["body"].column)
        if body is None and (default := self._columns.defaults.get("body")) is not None:
            return body_of(default, None)
        return body

    def _check_text(self, value: object, column: str) -> None:
        """Refuse a column `text` that has arrays among its texts, as Telegram writes formatted text."""
        if column.strip().lower() == TEXT:
            self._are_arrays.add(value.startswith("[") if isinstance(value, JsonText) else isinstance(value, list))
            if len(self._are_arrays) > 1:
                fix = f"convert them to text, or add --column body={column} to store them as JSON"
                raise Ambiguous(f"the column {column!r} has arrays among its texts: {fix}")

    def _exported_body(
        self, values: Mapping[str, Any], layout: RecordLayout, body: bytes | None, is_typed: bool
    ) -> bytes | None:
        """Undo what another program has done to an export's binary column `body`, and compare it with the column `text`."""
        given, text = values.get("body"), values.get(TEXT)
        place = layout.places.get("body")
        is_decided = "edit" in values or "body" in self._columns.defaults
        if place is not None and place.column.lower() == TEXT:
            if body is None and not (is_decided or "body_base64" in values or "body" in self._columns.named):
                fix = "keep the export's column body, or add --column body=text to erase such messages"
                raise Ambiguous(f"a row without a text may be erased or binary: {fix}")
        elif isinstance(given, str) and given != text and (decoded := unescaped(given)) is not None:
            if TEXT not in values:
                fix = "write Parquet, or keep the export's column text and omit --column body"
                raise Ambiguous(f"the body {short(given)} may be text, or bytes as pandas and DuckDB write them: {fix}")
            body = decoded
        elif given == "" and not is_typed and not is_decided:
            fix = "write Parquet, or add --default body= to store empty messages"
            raise Ambiguous(f"CSV does not show whether this message is empty or erased: {fix}")
        if isinstance(text, str) and text and text.encode(errors="replace") != body:
            raise Ambiguous("the columns body and text differ: add --column body=body or --column body=text")
        return body

    def _time_and_order(self, values: Mapping[str, Any]) -> tuple[int | None, int | float | str | None, int | None]:
        """Return the `sent_at_us`, the `order` and the `order_time_us` of a row."""
        field = next((field for field in TIMES if not _is_blank(values.get(field))), "")
        sent_at_us = self._times.time_us(field, values[field]) if field else None
        whole_us = None if sent_at_us is None else int(sent_at_us)
        if not self._columns.named.get(ORDER):
            return whole_us, None, None
        if _is_blank(value := values.get(ORDER)):
            raise ValueError(f"the order is {short(value)}: give every row a number or a time")
        if own := self._columns.time_in_order:
            time_us = sent_at_us if sent_at_us is not None and own == field else self._times.time_us(own, value)
            return whole_us, f"{Decimal(time_us):030.6f}", int(time_us)  # SQLite's numbers would lose the nanoseconds.
        if (number := number_of(value)) is None:
            return whole_us, int(self._times.time_us(ORDER, value)), None
        return whole_us, int(number) if number < _INTEGER_END and not number % 1 else float(number), None


def _is_blank(value: object) -> bool:
    return is_null(value) or (isinstance(value, str) and not value.strip())
