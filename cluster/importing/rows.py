"""Converts the records of any input format into rows. A *record* maps the input's column names to values.

Column names match regardless of case and surrounding spaces; for example, "Sent At" matches `sent_at`.
`Findings` collects the errors and notes for the user.
"""

from __future__ import annotations

import binascii
import json
import re
from base64 import b64decode
from collections.abc import Iterable, Mapping
from datetime import UTC, datetime, timedelta
from decimal import Decimal
from functools import lru_cache
from typing import Any, Final, NamedTuple

from trilogue.actors.protocol.errors import InvalidImport, UsageError, counted
from trilogue.actors.protocol.format.headers import pack_headers
from trilogue.actors.protocol.ids import check_sender, check_writable
from trilogue.actors.protocol.limits import TIME_END_US
from trilogue.actors.protocol.sequencing.conditional_writes import SHARED_ID
from trilogue.actors.protocol.sequencing.placements import PLACED_SEQ_MAX

FIELDS: Final = ("session", "sender", "body", "body_base64", "headers", "seq", "sent_at", "sent_at_us", "sender_id", "edit")
PROBLEMS_SHOWN_MAX: Final = 5
NOTES_MAX: Final = 50
EPOCH: Final = datetime(1970, 1, 1, tzinfo=UTC)
# These columns of an export are not imported, because the target system assigns its own values.
_DERIVED: Final = {"n", "stored_at", "stored_at_us", "partition"}
_NUMBER: Final = re.compile(r"[0-9]{1,20}(\.[0-9]{1,9})?")
_EPOCH_UNITS: Final = ((10**11, Decimal(10**6)), (10**14, Decimal(1000)), (10**17, Decimal(1)), (10**20, Decimal("0.001")))
"""The unit of a Unix time is inferred from its size. This is unambiguous for the years 1973 to 5138.

The entries are (upper bound, microseconds per unit) for seconds, ms, µs and ns.
"""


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


class Microseconds(int):
    """A time since 1970 whose unit is known, because it comes from a typed column."""


class Findings:
    """The bad rows of an input, and notes on everything that is left out or assumed."""

    def __init__(self, source: str) -> None:
        self._source = source
        self._problems: list[str] = []
        self._problem_count = 0
        self._notes: dict[str, int] = {}

    def problem(self, where: str, text: object) -> None:
        """Record a bad row."""
        self._problem_count += 1
        if self._problem_count <= PROBLEMS_SHOWN_MAX:
            self._problems.append(f"{where}: {text}")

    def note(self, text: str, rows: int = 0) -> None:
        """Record a note. If the same note is repeated, its `rows` counts are summed."""
        if text not in self._notes and len(self._notes) >= NOTES_MAX and not rows:
            text = "there are more notes than are shown"
        self._notes[text] = self._notes.get(text, 0) + rows

    @property
    def notes(self) -> list[str]:
        """All notes, in the order of their first occurrence."""
        return [f"{text} ({counted(rows, 'row')})" if rows else text for text, rows in self._notes.items()]

    def check(self) -> None:
        """Raise `InvalidImport` if any row is bad."""
        if self._problems:
            more = self._problem_count - len(self._problems)
            text = "; ".join(self._problems) + (f"; and {counted(more, 'more problem')}" if more else "")
            raise InvalidImport(f"{self._source}: {text}. Nothing was stored")


class RowParser:
    """Validates records. `columns` maps a field to the column that holds it, or to "" if the field is to be ignored."""

    def __init__(self, columns: Mapping[str, str], body_bytes_max: int, findings: Findings) -> None:
        for field in columns:
            if field not in FIELDS:
                raise UsageError(f"there is no field {field!r}: the fields are {', '.join(FIELDS)}")
        self._named = {field: _normal(column) for field, column in columns.items()}
        self._body_bytes_max, self._findings = body_bytes_max, findings
        self.layout = lru_cache(maxsize=256)(self._layout)
        """Maps a tuple of column names to {field: column}. Raises `ValueError` if a column is missing or ambiguous."""

    def missing(self, names: Iterable[str]) -> list[str]:
        """Return the required fields that are missing from these columns."""
        found = self._match(names)
        absent = [field for field in ("session", "sender", "body") if field not in found]
        return [field for field in absent if field != "body" or "body_base64" not in found]

    def _match(self, names: Iterable[str]) -> dict[str, str]:
        present = {_normal(name): name for name in names if name.strip()}
        taken = set(self._named.values())
        wanted = {field: field for field in FIELDS if field not in taken} | self._named
        if "body" not in self._named and "body" not in present and "text" not in taken:
            wanted["body"] = "text"  # the name that `trilogue tail --json` prints
        return {field: present[column] for field, column in wanted.items() if column in present}

    def _layout(self, names: tuple[str, ...]) -> dict[str, str]:
        found, normal = self._match(names), [*map(_normal, names)]
        absent = self.missing(names) or [field for field, column in self._named.items() if column and field not in found]
        if absent:
            column, shown = self._named.get(absent[0]) or absent[0], ", ".join(map(_short, names[:20])) or "none"
            raise ValueError(f"there is no column {column!r} (found: {shown}): name it with --column {absent[0]}=NAME")
        for name in found.values():
            if normal.count(_normal(name)) > 1:
                raise ValueError(f"there are several columns named {name!r}: rename all but one")
        for name in names:
            is_export_text = name == "text" and "stored_at" in names  # An export repeats its bodies there.
            if name not in found.values() and _normal(name) not in _DERIVED and not is_export_text:
                self._findings.note(f"the column {_short(name)} is not imported")
        return found

    def parse(self, record: Mapping[str, Any]) -> Row:
        """Return the record as a row. Raises `ValueError` or `UsageError`, whose message names the cause."""
        values = {field: record[column] for field, column in self.layout(tuple(record)).items()}
        session, sender = check_writable(_name(values, "session")), check_sender(_name(values, "sender"))
        seq = _seq(values["seq"]) if "seq" in values else None
        body = None if values.get("edit") == "erased" else _body(values)
        if body is None and seq is None:
            raise ValueError('the body is null: write "" for an empty message')
        headers = b"" if body is None else _headers(values.get("headers"))
        if (size_bytes := len(body or b"") + len(headers)) > self._body_bytes_max:
            what = "the body, with its headers," if headers else "the body"
            raise ValueError(f"{what} has {size_bytes:,} bytes, but may have {self._body_bytes_max:,} at most")
        is_written = values.get("sender_id") == f"{sender}/{SHARED_ID}"
        return Row(session, seq, sender, is_written, self._sent_at_us(values), body, headers)

    def _sent_at_us(self, values: Mapping[str, Any]) -> int | None:
        field = "sent_at_us" if "sent_at_us" in values else "sent_at"
        if (value := values.get(field)) is None or not (text := str(value).strip()):
            return None
        if _NUMBER.fullmatch(text):
            number, is_exact = Decimal(text), field == "sent_at_us" or isinstance(value, Microseconds)
            time_us = int(number if is_exact else number * next(unit for below, unit in _EPOCH_UNITS if number < below))
            # Refuse a small number, because it may be a year, a date such as 20240131, or a spreadsheet date.
            if not is_exact and 0 < number < 10**8:
                time_us = -1
        else:
            time_us = self._iso_time_us(text)
        if not 0 <= time_us < TIME_END_US:
            expected = "an ISO 8601 time such as 2024-01-31T09:30:00Z, or a Unix time, from 1970 on"
            raise ValueError(f"{field} is {_short(value)}: write {expected}, or ignore the column with --column {field}=")
        return time_us

    def _iso_time_us(self, text: str) -> int:
        try:
            time = datetime.fromisoformat(text)
        except ValueError:
            return -1
        if time.tzinfo is None:
            self._findings.note("times without a time zone were read as UTC", 1)
        return (time.replace(tzinfo=time.tzinfo or UTC) - EPOCH) // timedelta(microseconds=1)


def _normal(name: str) -> str:
    return re.sub("[ -]", "_", name.strip().lower())


def _short(value: object) -> str:
    text = repr(value)
    return text if len(text) <= 60 else f"{text[:59]}…"


def _name(values: Mapping[str, Any], field: str) -> str:
    value = values[field]
    if type(value) not in (str, int):
        raise ValueError(f"the {field} is {'null' if value is None else _short(value)}: it must be text or a whole number")
    return str(value)


def _seq(value: object) -> int:
    is_number = type(value) in (int, float, str) and _NUMBER.fullmatch(text := str(value).strip())
    if not is_number or Decimal(text) % 1 or not 1 <= Decimal(text) < PLACED_SEQ_MAX:
        fix = "or number the rows in their order with --column seq="
        raise ValueError(f"seq is {_short(value)}: write a whole number from 1 to {PLACED_SEQ_MAX - 1:,}, {fix}")
    return int(Decimal(text))


def _headers(value: Any) -> bytes:
    try:
        return pack_headers(json.loads(value.strip() or "null") if isinstance(value, str) else value)
    except (json.JSONDecodeError, RecursionError):
        raise ValueError(f"headers is {_short(value)}: write a JSON object, or ignore it with --column headers=") from None


def _body(values: Mapping[str, Any]) -> bytes | None:
    body, encoded = values.get("body"), values.get("body_base64")
    if encoded is not None and (encoded != "" or body is None):
        if body not in (None, ""):
            raise ValueError("the row has both a body and a body_base64: keep one")
        try:
            return b64decode(encoded, validate=True)
        except (binascii.Error, TypeError, ValueError):
            raise ValueError(f"body_base64 is {_short(encoded)}, which is not Base64") from None
    if body is None or isinstance(body, bytes):
        return body
    try:
        return (body if isinstance(body, str) else json.dumps(body, ensure_ascii=False, separators=(",", ":"))).encode()
    except UnicodeEncodeError:
        raise ValueError("the body has a lone surrogate, so it is not valid text: use body_base64") from None
    except TypeError as error:
        raise ValueError(f"the body cannot be stored as JSON ({error}): convert it to text or bytes") from None
