"""Finds the fields of a message in a *record*, which maps the input's column names to values. Rules:

1. Names match regardless of case and surrounding spaces; for example, "Sent At" matches `sent_at`.
2. A name with dots is a column of that name, or else a path into a nested value, such as `author.name` or `parts.0`.
3. A record may lack an optional field, or one with a default. But every column that the user names must occur somewhere.
4. A column that is kept (``kept``) may hold another field as well.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable, Mapping, Sequence
from functools import lru_cache
from typing import Any, Final, NamedTuple

from trilogue.actors.protocol.errors import UsageError
from trilogue.cluster.importing.findings import InputFindings, short
from trilogue.cluster.importing.kept import MEMBER, has_members, kept_among

FIELDS: Final = ("session", "sender", "body", "body_base64", "headers", "seq", "sent_at", "sent_at_us", "sender_id", "edit")
ORDER: Final = "order"
"""A field that is read only if the user names its column, because a column of this name usually means something else."""
TEXT: Final = "text"
"""The column with a body's text, in an export and in the output of `trilogue tail --json`."""
REQUIRED: Final = ("session", "sender", "body")
COLUMNS_SHOWN_MAX: Final = 20
# These columns of an export are not imported, because the target system assigns its own values.
_DERIVED: Final = {"n", "stored_at", "stored_at_us", "partition"}


class FieldLocation(NamedTuple):
    """The location of a field in a record."""

    column: str
    path: tuple[str, ...] = ()

    def keys_in(self, record: Mapping[str, Any]) -> list[Any] | None:
        """Return the keys and indexes that lead to the value in this record, or None if there is no such value."""
        keys: list[Any] = [self.column]
        value = record[self.column]
        for step in self.path:
            if isinstance(value, dict):
                key = step if step in value else next((key for key in value if _normal(str(key)) == _normal(step)), None)
            else:
                key = int(step) if isinstance(value, list) and step.isdecimal() and int(step) < len(value) else None
            if key is None:
                return None
            keys.append(key)
            value = value[key]
        return keys


class SpelledRecord(dict[str, Any]):
    """A record from JSON. `spelled` has the values of the fields that parsing would change."""

    spelled: dict[str, Any]


class RecordLayout(NamedTuple):
    """The fields of the records that have certain columns. `is_exported` is true if those are the columns of an export."""

    places: dict[str, FieldLocation]
    is_exported: bool


class Columns:
    """`named` maps a field to its column, or to "" if it is to be ignored. `defaults` has the values of missing fields."""

    def __init__(self, named: Mapping[str, str], defaults: Mapping[str, str], findings: InputFindings) -> None:
        self.kept = kept_among(named)
        self.members = [field for field in self.kept if field.startswith(MEMBER)]
        for field in named:
            if field not in (*FIELDS, ORDER, *self.kept):
                fields = f"the fields are {', '.join((*FIELDS, ORDER))}"
                raise UsageError(f"there is no field {field!r}: {fields}; or keep a column as headers.{field} or body.{field}")
        if self.members and (named.get("body") or named.get("body_base64") or "body" in defaults):
            raise UsageError(
                f"{self.members[0]} makes the body a JSON object: name the text as a member too, such as body.text"
            )
        for field, value in defaults.items():
            if field not in REQUIRED or not isinstance(value, str):
                raise UsageError(f"{field!r} cannot have the default {short(value)}: give text for {', '.join(REQUIRED)}")
        self.named = dict(named)
        self.defaults = dict(defaults)
        order = _normal(named.get(ORDER) or "")
        self.time_in_order = order if order in ("sent_at", "sent_at_us") and order not in named else ""
        """The field of the send time, if the user has named that field's own column as the order."""
        self._findings = findings
        self._unseen = {field for field, column in named.items() if column}
        self._has_seen_body = False
        self._first_names: Sequence[str] = ()
        self.layout = lru_cache(maxsize=256)(self._layout)
        """Maps a tuple of column names to a `RecordLayout`. Raises `ValueError` if a column is missing or ambiguous."""

    def missing(self, names: Iterable[str]) -> list[str]:
        """Return the required fields that are missing from these columns, even if they have defaults."""
        found = self._match(names)
        has_body = "body_base64" in found or has_members(found)
        return [field for field in REQUIRED if field not in found and (field != "body" or not has_body)]

    def has_whole_body(self, names: Iterable[str]) -> bool:
        """Return whether these columns have the body, with all its members."""
        return self._match(names).keys() >= {*self.members} if self.members else "body" not in self.missing(names)

    def named_in(self, outer: Mapping[str, Any]) -> dict[str, Any]:
        """Return the part of an object that the user has named for the session or the sender."""
        found = self._match(outer)
        names = [found[field].column for field in ("session", "sender") if field in found]
        return {name: outer[name] for name in names}

    def _match(self, names: Iterable[str]) -> dict[str, FieldLocation]:
        present = {_normal(name): name for name in names if name.strip()}
        taken = {_normal(name) for field, name in self.named.items() if field not in self.kept}
        wanted = {field: field for field in FIELDS if field not in taken} | self.named
        if self.members:
            wanted |= {"body": "", "body_base64": ""}
        elif "body" not in self.named and TEXT not in taken:
            wanted[TEXT if "body" in present else "body"] = TEXT
        found = {}
        for field, name in wanted.items():
            steps = name.split(".")
            for length in range(len(steps), 0, -1):
                if (column := present.get(_normal(".".join(steps[:length])))) is not None:
                    found[field] = FieldLocation(column, tuple(steps[length:]))
                    break
        return found

    def _layout(self, names: tuple[str, ...]) -> RecordLayout:
        self._first_names = self._first_names or names
        found, normal = self._match(names), [*map(_normal, names)]
        is_exported = "seq" in normal and not {"stored_at", "stored_at_us"}.isdisjoint(normal)
        if not is_exported:
            found.pop(TEXT, None)
        for field in self.missing(names):
            # Some programs omit a null from a JSON object, such as the body of an erased message.
            if field not in self.defaults and not (field == "body" and (is_exported or self.members)):
                raise ValueError(self._no_column(field, names))
        used = {place.column for place in found.values()}
        for name in used:
            if normal.count(_normal(name)) > 1:
                raise ValueError(f"there are several columns named {name!r}: rename all but one")
        for name in names:
            if name not in used and not (is_exported and _normal(name) in _DERIVED):
                self._findings.note(f"the column {short(name)} is not imported")
        self._has_seen_body |= "body" in found or "body_base64" in found or bool(self.members)
        self._unseen -= {field for field, place in found.items() if not place.path}
        return RecordLayout(found, is_exported)

    def check_header(self, names: Collection[str]) -> None:
        """Raise `ValueError` if the only header of the input lacks a named column, or the body."""
        found = self._match(names)
        absent = [field for field, column in self.named.items() if column and field not in found]
        if absent := absent or [field for field in self.missing(names) if field == "body"]:
            raise ValueError(self._no_column(absent[0], [*names]))

    def values(self, record: Mapping[str, Any], layout: RecordLayout) -> dict[str, Any]:
        """Return {field: value} for the fields that the record has. Raises `ValueError` if a required one is missing."""
        values = {}
        for field, place in layout.places.items():
            if not place.path:
                values[field] = record[place.column]
            elif (keys := place.keys_in(record)) is not None:
                values[field] = value_at(record, keys)
                self._unseen.discard(field)
            elif field in REQUIRED and field not in self.defaults:
                what = f"{place.column} is {short(record[place.column])}, which has no field {'.'.join(place.path)!r}"
                raise ValueError(f"{what}: correct --column {field}, or add --default {field}=VALUE")
        return values | record.spelled if isinstance(record, SpelledRecord) else values

    def unseen(self) -> str:
        """Describe a column that must occur somewhere, and that no record has had so far. Return "" if there is none."""
        absent = sorted(self._unseen) or ([] if self._has_seen_body else ["body"])
        return self._no_column(absent[0], self._first_names) if absent and self._first_names else ""

    def _no_column(self, field: str, names: Sequence[str]) -> str:
        shown = ", ".join(map(short, names[:COLUMNS_SHOWN_MAX])) or "none"
        is_taken = field not in self.named and field in map(_normal, self.named.values())
        what = f"left for the {field}" if is_taken else repr(self.named.get(field) or field)
        text = f"there is no column {what} (found: {shown}): name it with --column {field}=NAME"
        return f"{text}, or give a value with --default {field}=VALUE" if field in REQUIRED else text


def value_at(record: Any, keys: Iterable[Any]) -> Any:
    """Return the nested value to which the keys lead."""
    for key in keys:
        record = record[key]
    return record


def _normal(name: str) -> str:
    return re.sub("[ -]", "_", name.strip().lower())
