"""Finds the fields of a message in a *record*, which maps the input's column names to values.

- Names match regardless of case and surrounding spaces: "Sent At" matches `sent_at`.
- A name with dots is a column of that name, or else a path into a nested value, such as `author.name` or `parts.0`.
- A JSON wrapper or a folder may give the session and the sender too. `../NAME` is its column, and `./NAME` the record's own.
- A record may lack an optional field, or one with a default. But every column that the user names must occur somewhere.
- A column that is kept (``values``) may hold another field as well. The report names each column and member that holds none.
"""

import shlex
from collections import Counter, defaultdict
from collections.abc import Collection, Iterable, Mapping, Sequence
from functools import lru_cache
from typing import Any, Final, NamedTuple

from trilogue.actors.protocol.errors import UsageError
from trilogue.data_tools.importing.findings import Ambiguous, InputFindings, short
from trilogue.data_tools.importing.values import MEMBER, has_members, is_null, kept_among

FIELDS: Final = ("session", "sender", "body", "body_base64", "headers", "seq", "sent_at", "sent_at_us", "sender_id", "edit")
ORDER: Final = "order"
"""A field that is read only if the user names its column, because a column of this name usually means something else."""
MESSAGES: Final = "messages"
"""Names the array that holds the records of a JSON object (``json_records``). It is also that array's usual name."""
TEXT: Final = "text"
"""The column with a body's text, in an export and in the output of `trilogue tail --json`."""
TIMES: Final = ("sent_at_us", "sent_at")
REQUIRED: Final = ("session", "sender", "body")
COLUMNS_SHOWN_MAX: Final = 20
# These columns of an export are not imported, because the target system assigns its own values.
_DERIVED: Final = {"n", "stored_at", "stored_at_us", "partition", "call"}


class NestedKeys:
    """Finds keys in the objects of one record, as columns are found. It normalizes each object's keys at most once."""

    def __init__(self) -> None:
        self._by_object: dict[int, dict[str, Any]] = {}

    def key_in(self, value: dict[Any, Any], name: str) -> Any:
        if name in value:
            return name
        if (keys := self._by_object.get(id(value))) is None:
            keys = self._by_object[id(value)] = {_normal(str(key)): key for key in reversed(value)}
        return keys.get(_normal(name))


class _Use(NamedTuple):
    """A field that a column may hold, at this path. `rank` is the field's place among all fields."""

    rank: int
    field: str
    path: tuple[str, ...]


class FieldLocation(NamedTuple):
    column: str
    path: tuple[str, ...] = ()

    def keys_in(self, record: Mapping[str, Any], nested: NestedKeys) -> list[Any] | None:
        """Return the keys and indexes that lead to the value in this record, or None if there is no such value."""
        keys: list[Any] = [self.column]
        value = record[self.column]
        for step in self.path:
            if isinstance(value, dict):
                key = nested.key_in(value, step)
            else:
                key = int(step) if isinstance(value, list) and step.isdecimal() and int(step) < len(value) else None
            if key is None:
                return None
            keys.append(key)
            value = value[key]
        return keys


type _Paths = frozenset[tuple[str, ...]]
type _Entered = list[tuple[Any, str, _Paths]]
"""(key, its name in notes, the rest of the paths) for each member that paths enter, and that no field takes as a whole."""


class SpelledRecord(dict[str, Any]):
    """A record from JSON. `spelled` has the values of the fields that parsing would change."""

    spelled: dict[str, Any]


class RecordLayout(NamedTuple):
    """The fields of the records that have certain columns. `is_exported` is true if those are the columns of an export."""

    places: dict[str, FieldLocation]
    is_exported: bool
    entered: _Entered

    @property
    def is_flat(self) -> bool:
        return not any(place.path for place in self.places.values())


class Columns:
    """`named` maps a field to its column, or to "" if it is to be ignored. `defaults` has the values of missing fields."""

    def __init__(self, named: Mapping[str, str], defaults: Mapping[str, str], findings: InputFindings) -> None:
        self.kept = kept_among(named)
        self.members = [field for field in self.kept if field.startswith(MEMBER)]
        for field in named:
            if field not in (*FIELDS, ORDER, MESSAGES) and field not in self.kept:
                fields = f"the fields are {', '.join((*FIELDS, ORDER, MESSAGES))}"
                raise UsageError(f"there is no field {field!r}: {fields}; or keep a column as headers.{field} or body.{field}")
        if self.members and (named.get("body") or named.get("body_base64") or "body" in defaults):
            raise UsageError(
                f"{self.members[0]} makes the body a JSON object: name the text as a member too, such as body.text"
            )
        for field, value in defaults.items():
            if field not in REQUIRED or not isinstance(value, str):
                raise UsageError(f"{field!r} cannot have the default {short(value)}: give text for {', '.join(REQUIRED)}")
        self.named = {field: (column or "").removeprefix("./") for field, column in named.items()}
        self._shared = [field for field in ("session", "sender") if not (named.get(field) or "").startswith("./")]
        self.array = self.named.pop(MESSAGES, None)
        """The name of the array of records, "" if there is none, or None if the user has not said."""
        self.defaults = dict(defaults)
        order = _normal(self.named.get(ORDER, ""))
        times = (field for field in TIMES if order and _normal(self.named.get(field, field)) == order)
        self.time_in_order = next(times, "")
        """The field of the send time, if the user has named that field's column as the order."""
        self._findings = findings
        self._unseen = {field for field, column in named.items() if column}
        self._has_seen_body = False
        self._first_names: Sequence[str] = ()
        self._uses = self._index_fields()
        self._match = lru_cache(maxsize=256)(self._find_fields)
        self._entered = lru_cache(maxsize=256)(self._enter)
        self._has_advised = False
        self.layout = lru_cache(maxsize=256)(self._layout)
        """Maps a tuple of column names to a `RecordLayout`. Raises `ValueError` if a column is missing or ambiguous."""

    @property
    def time_field(self) -> str:
        """The field of the send time in the first record."""
        return "sent_at_us" if "sent_at_us" in self._match(tuple(self._first_names)) else "sent_at"

    def missing(self, names: Iterable[str]) -> list[str]:
        """Return the required fields that are missing from these columns, even if they have defaults."""
        found = self._match(tuple(names))
        has_body = "body_base64" in found or has_members(found)
        return [field for field in REQUIRED if field not in found and (field != "body" or not has_body)]

    def body_among(self, fields: Iterable[str]) -> list[str]:
        return [field for field in fields if field in ("body", "body_base64") or field.startswith(MEMBER)]

    def columns_of_body(self, names: tuple[str, ...]) -> set[str]:
        found = self._match(names)
        return {found[field].column for field in self.body_among(found)}

    def fields_in(self, names: tuple[str, ...]) -> frozenset[str]:
        return frozenset(self._match(names))

    def named_array(self, keys: Iterable[str]) -> str | None:
        """Return the key that the user has named as the array of the messages, if it is among these."""
        found = next((key for key in keys if self.array and _normal(key) == _normal(self.array)), None)
        if found is not None:
            self._unseen.discard(MESSAGES)
        return found

    def named_in(self, outer: Mapping[str, Any]) -> dict[str, Any]:
        """Return the columns of a wrapper or a folder that hold the session or the sender."""
        outer = {**outer, **{f"../{name}": value for name, value in outer.items()}}
        found = self._match(tuple(outer))
        return {found[field].column: outer[found[field].column] for field in self._shared if field in found}

    def disagreement(self, record: Mapping[str, Any], outer: Mapping[str, Any], what: str) -> str:
        """Describe a name under which a record and its wrapper or folder give two sessions or senders, or return ""."""
        for field, place in self._match(tuple(outer)).items():
            if field in self._shared and place.column in record:
                own, other = (value_at(one, place.keys_in(one, NestedKeys()) or [place.column]) for one in (record, outer))
                if own != other and str(own) != str(other):
                    name = _dotted(place)
                    fix = f"add --column {field}=../{name} for the {what}, or --column {field}=./{name} for the row"
                    return f"{name!r} is {short(other)} in the {what}, but {short(own)} in a row: {fix}"
        return ""

    def _index_fields(self) -> dict[str, list[_Use]]:
        """Map each column's normal name to the fields that it may hold, so that matching does not try every field."""
        taken = {_normal(name) for field, name in self.named.items() if field not in self.kept}
        wanted = {field: field for field in FIELDS if field not in taken} | self.named
        if self.members:
            wanted |= {"body": "", "body_base64": ""}
        elif "body" not in self.named and TEXT not in taken:
            wanted[TEXT] = TEXT
        uses: dict[str, list[_Use]] = {}
        for rank, (field, name) in enumerate(wanted.items()):
            steps = name.split(".")
            for length in range(1, len(steps) + 1):
                uses.setdefault(_normal(".".join(steps[:length])), []).append(_Use(rank, field, tuple(steps[length:])))
        return uses

    def _find_fields(self, names: tuple[str, ...]) -> Mapping[str, FieldLocation]:
        present = {_normal(name): name for name in names if name.strip()}
        uses = [(use, column) for normal, column in present.items() for use in self._uses.get(normal, ())]
        uses.sort(key=lambda one: (one[0].rank, -len(one[0].path)))  # The longest name of a column comes last, and wins.
        found = {use.field: FieldLocation(column, use.path) for use, column in uses}
        if TEXT in found and "body" not in present:
            found["body"] = found.pop(TEXT)
        return found

    def _layout(self, names: tuple[str, ...]) -> RecordLayout:
        self._first_names = self._first_names or names
        found, normal = dict(self._match(names)), Counter(map(_normal, names))
        is_exported = "seq" in normal and not {"stored_at", "stored_at_us"}.isdisjoint(normal)
        if not is_exported:
            found.pop(TEXT, None)
        for field in self.missing(names):
            # Some programs omit a null from a JSON object, such as the body of an erased message.
            if field not in self.defaults and not (field == "body" and (is_exported or self.members)):
                raise ValueError(self._no_column(field, names) + self._other_kinds(field))
        used = {place.column for place in found.values()}
        for name in used:
            if normal[_normal(name)] > 1:
                raise ValueError(f"there are several columns named {name!r}: rename all but one")
        own = tuple(name for name in names if name in used or not (is_exported and _normal(name) in _DERIVED))
        entered = self._enter("", frozenset((column, *path) for column, path in found.values()), own)
        if {*TIMES} <= found.keys() and not is_exported:
            unused, chosen = (short(_dotted(found[field])) for field in ("sent_at", "sent_at_us"))
            self._findings.note(f"the column {unused} is not imported from the rows that have {chosen}")
        self._has_seen_body |= "body" in found or "body_base64" in found or bool(self.members)
        self._unseen -= {field for field, place in found.items() if not place.path}
        return RecordLayout(found, is_exported, entered)

    def _other_kinds(self, field: str) -> str:
        """Advise once on the records that lack this field because they are no messages."""
        if self.array and MESSAGES in self._unseen:
            return f"; the object also has no array {self.array!r} of messages"
        if field != "session" or self._has_advised:
            return ""
        self._has_advised = True
        lacking = [one for one in REQUIRED if one not in self.defaults and not (one == "body" and self.members)]
        options = " ".join(f"--default {one}={'' if one == 'body' else 'other'}" for one in lacking)
        return f"; if the rows without a session are no messages, leave them out with {options} --exclude other"

    def _enter(self, name: str, paths: _Paths, keys: tuple[Any, ...] | range) -> _Entered:
        """Note the keys at which no path begins. They are those of the object or array `name`, or else of a record."""
        rests: defaultdict[Any, set[tuple[str, ...]]] = defaultdict(set)
        value = {"": [*keys] if isinstance(keys, range) else dict.fromkeys(keys)}
        nested = NestedKeys()
        for path in paths:
            if found := FieldLocation("", path[:1]).keys_in(value, nested):
                rests[found[1]].add(path[1:])
        for key in keys:
            if key not in rests and isinstance(keys, range):
                self._findings.note(f"further elements of {short(name)} are not imported")
            elif key not in rests:
                what = f"the member {short(key)} of {short(name)}" if name else f"the column {short(key)}"
                self._findings.note(f"{what} is not imported")
        return [(key, f"{name}.{key}" if name else key, frozenset(own)) for key, own in rests.items() if () not in own]

    def _note_members(self, outer: Any, entered: _Entered) -> None:
        for key, name, paths in entered:
            if isinstance(value := outer[key], dict | list):
                keys = tuple(value) if isinstance(value, dict) else range(len(value))
                self._note_members(value, self._entered(name, paths, keys))
            elif not is_null(value) and value != "":
                self._findings.note(f"the values of {short(name)} that are no objects or arrays are not imported", 1)

    def note_unused(self, field: str, layout: RecordLayout) -> None:
        """Note that a column only has the name of this field, unless it holds another one."""
        if [*layout.places.values()].count(place := layout.places[field]) == 1:
            self._findings.note(f"the column {short(_dotted(place))} is not imported")

    def refuse_object(self, field: str, value: Any) -> None:
        """Raise `ValueError` if the value is an object, such as MongoDB's `{"$date": …}`, and name the path into it."""
        path, member = [self.named.get(field, field)], value
        while isinstance(member, dict) and member:
            key, member = next(iter(member.items()))
            path.append(str(key)[:60])
        if path[1:]:
            option = shlex.quote(f"{field}={'.'.join(path)}")
            raise Ambiguous(f"{field} is the object {short(value)}: name one of its members, as in --column {option}")

    def check_header(self, names: Collection[str]) -> None:
        """Raise `ValueError` if the only header of the input lacks a named column, or a required one."""
        found = self._match(tuple(names))
        absent = [field for field in self.missing(names) if field != "body" and field not in self.defaults]
        absent += [field for field, column in self.named.items() if column and field not in found]
        if absent := absent or [field for field in self.missing(names) if field == "body"]:
            raise ValueError(self._no_column(absent[0], [*names]))

    def values(self, record: Mapping[str, Any], layout: RecordLayout) -> dict[str, Any]:
        """Return {field: value} for the fields that the record has. Raises `ValueError` if a required one is missing."""
        values = {}
        nested = NestedKeys()
        for field, place in layout.places.items():
            if not place.path:
                values[field] = record[place.column]
            elif (keys := place.keys_in(record, nested)) is not None:
                values[field] = value_at(record, keys)
                self._unseen.discard(field)
            elif field in REQUIRED and field not in self.defaults:
                what = f"{place.column} is {short(record[place.column])}, which has no field {'.'.join(place.path)!r}"
                raise ValueError(f"{what}: correct --column {field}, or add --default {field}=VALUE{self._other_kinds(field)}")
        self._note_members(record, layout.entered)
        return values | record.spelled if isinstance(record, SpelledRecord) else values

    def unseen(self) -> str:
        """Describe a column that must occur somewhere, and that no record has had so far. Return "" if there is none."""
        absent = sorted(self._unseen) or ([] if self._has_seen_body else ["body"])
        return self._no_column(absent[0], self._first_names) if absent and self._first_names else ""

    def _no_column(self, field: str, names: Sequence[str]) -> str:
        if field == MESSAGES:
            return f"no JSON object has an array {self.array!r}: correct --column {MESSAGES}"
        shown = ", ".join(map(short, names[:COLUMNS_SHOWN_MAX])) or "none"
        is_taken = field not in self.named and field in map(_normal, self.named.values())
        what = f"left for the {field}" if is_taken else repr(self.named.get(field) or field)
        text = f"there is no column {what} (found: {shown}): name it with --column {field}=NAME"
        return f"{text}, or give a value with --default {field}=VALUE" if field in REQUIRED else text


def value_at(record: Any, keys: Iterable[Any]) -> Any:
    for key in keys:
        record = record[key]
    return record


def _dotted(place: FieldLocation) -> str:
    return ".".join((place.column, *place.path))


def _normal(name: str) -> str:
    return name.strip().lower().replace(" ", "_").replace("-", "_")
