"""Passes the stored fields of an instance through the user's migration: `__migrate__`, or a model's "before" validator.

Only the "before" validators that have not yet seen the stored data may convert it. A validator is identified by its name, which
survives edits and Python upgrades. The detail of a stored model has these keys:

    seen    the names of the validators that its class had
    former  the names of validators that earlier versions of the class had. A rollback must not make them look new
    stamp   a checksum of the validators' bytecode. While it is equal, none of them runs. A detail may have only this
"""

import contextlib
import copy
from collections.abc import Callable, Iterator, Mapping
from dataclasses import MISSING, dataclass
from typing import Any, Final
from zlib import crc32

from trilogue.values.class_changes.names import HELD, Names, with_named_parts
from trilogue.values.comparing.equality import are_equal
from trilogue.values.encoder import Encoded, Encoder
from trilogue.values.type_hints.hints import ANY, Hint
from trilogue.values.type_hints.models import RecordSchema, hints_within
from trilogue.values.value_format import ARRAY, DECLARED, OVERLAY, PANDAS, TABLE, VALIDATED, BadValue, Mark, Memory

_NO_VALIDATORS: Final = crc32(b"[]")
_UNNAMED: Final = "*"
"""Stands for the validators behind a stamp."""
type Fields = tuple[dict[str, Any], dict[Any, Mark]]


def unseen_upgrades(record: RecordSchema, detail: dict[str, Any]) -> list[str]:
    """Return the names of the validators that were added to the class after the data was stored."""
    seen, former = _seen(detail), detail.get("former", ())
    if "undeclared" in detail or _UNNAMED in former or any(name not in record.upgrades for name in seen):
        return []  # A validator that looks new may be one of these under another name.
    return [name for name in record.upgrades if name not in seen and name not in former]


def former_upgrades(record: RecordSchema, detail: dict[str, Any]) -> list[str]:
    """Return the names of the validators that have seen the data, but that the class lacks."""
    names = dict.fromkeys([*detail.get("former", ()), *_seen(detail)])
    return [name for name in names if name not in record.upgrades and not (name == _UNNAMED and record.upgrades)]


def _seen(detail: dict[str, Any]) -> list[str]:
    seen: list[str] = detail.get("seen", [] if detail.get("stamp", _NO_VALIDATORS) == _NO_VALIDATORS else [_UNNAMED])
    return seen


def has_stamp(mark: Any) -> bool:
    if mark is None:
        return False
    _, detail, marks = mark
    if type(detail) is dict and (_seen(detail) or "former" in detail or "undeclared" in detail):
        return True
    return any(map(has_stamp, _marks_in(marks)))


def _marks_in(marks: Any) -> Iterator[Mark]:
    """Yield the marks of a value's parts. A dict has one table for its keys, and one for its values."""
    return (one for table in (marks if type(marks) is list else [marks]) for one in (table or {}).values())


class _Named:
    """A number or a list that a migration sees in place of a member or a named tuple. It keeps its names wherever it moves."""

    stored: Encoded


_NAMED: Final[dict[type, type]] = {base: type(base.__name__, (_Named, base), {}) for base in (int, float, list)}


class _ResultEncoder(Encoder):
    __slots__ = ()

    def encode(self, value: Any, hint: Hint) -> Encoded:
        if not isinstance(value, _Named):
            return super().encode(value, hint)
        data, _ = value.stored
        plain = type(data)(value)
        return value.stored if are_equal(plain, data) else super().encode(plain, hint)


@dataclass
class ClassMigration:
    """Runs one function on the stored fields of an instance. Nested instances appear to it as plain dicts."""

    hints: Mapping[str, Hint]  # Those that the class has now.
    decode: Callable[[Any, Mark], Any]  # It needs no type hint.
    memory: Memory
    is_declared: bool = True  # False if the instance is loaded without its hints.
    was_undeclared: bool = False  # True if it may have been stored without them.

    def run(self, migrate: Callable[[Any], Any], stored: Fields) -> Fields:
        if self.was_undeclared:  # It gets the form that it knows from a state. It may also expect the values themselves.
            try:
                return self._run(migrate, stored, hides_types=True)
            except Exception as error:
                with contextlib.suppress(Exception):
                    return self._run(migrate, stored, hides_types=False)
                raise error from None
        return self._run(migrate, stored, hides_types=False)

    def _run(self, migrate: Callable[[Any], Any], stored: Fields, *, hides_types: bool) -> Fields:
        old_data, old_marks = stored
        shown = ((name, one, hides_types and self._implies_types(name)) for name, one in old_data.items())
        untouched = {name: self._shown(one, old_marks.get(name), hides) for name, one, hides in shown}
        copies = copy.deepcopy(untouched)
        fields = fields_from(migrate, dict(untouched))
        sources: dict[str, str] = {}
        for name, one in fields.items():
            for key in [name] if untouched.get(name, MISSING) is one else [key for key in untouched if key not in fields]:
                if untouched[key] is one and are_equal(copies[key], one):
                    sources.setdefault(name, key)
        has_lost_stamp = any(has_stamp(old_marks.get(key)) for key in old_data if key not in sources.values())
        data: dict[str, Any] = {}
        marks = {key: old_marks[key] for key in old_marks.keys() & {OVERLAY}}
        for name, one in fields.items():
            if name in sources:
                data[name], mark = old_data[sources[name]], old_marks.get(sources[name])
            else:
                data[name], mark = _ResultEncoder(self.memory, may_declare=True).encode(one, ANY)
                mark = [VALIDATED, mark, None] if (has_lost_stamp or not self.is_declared) and name in self.hints else mark
            marks |= {} if mark is None else {name: mark}
        return data, marks

    def _implies_types(self, name: str) -> bool:
        """Whether a field would be stored without its types if its class were declared. A removed one counts as such."""
        hints = hints_within(self.hints[name], enters_records=False) if name in self.hints else ()
        return not any(one.is_any or len(one.by_class.keys() - {type(None)}) > 1 for one in hints)

    def _shown(self, data: Any, mark: Mark, hides_types: bool) -> Any:
        if mark is None:
            return copy_of_data(data)
        shown, rest = with_named_parts(copy_of_data(data), mark, self._as_named_if_implied)
        if rest is not None and _is_self_contained(rest) and not (hides_types and not _has_library_value(rest)):
            with contextlib.suppress(BadValue):  # The migration can still drop or rename an undecodable field.
                return self.decode(shown, rest)
        shown, _ = with_named_parts(copy_of_data(data), mark, self._as_named)
        return shown

    def _as_named(self, data: Any, rest: Mark, names: Names, path: str) -> Encoded:
        if type(data) not in _NAMED or HELD in names:
            return data, rest
        named = _NAMED[type(data)](data)
        tag, detail, marks = rest or (None, None, None)
        if type(data) is list:  # Its items may carry their own names by now.
            data, carried = _ResultEncoder(self.memory).encode(data, ANY)
            marks = (marks or {}) | carried[2] if carried else marks
        named.stored = data, [tag, (detail or {}) | names, marks]
        return named, rest

    def _as_named_if_implied(self, data: Any, rest: Mark, names: Names, path: str) -> Encoded:
        """Like `_as_named`, but leave a part to the decoder if its mark has more than its names."""
        if rest is None:
            return self._as_named(data, rest, names, path)
        tag, detail, marks = rest
        return data, rest if tag is None else [tag, (detail or {}) | names, marks]


def fields_from(migrate: Callable[[Any], Any], given: dict[str, Any]) -> dict[str, Any]:
    try:
        fields = migrate(given)
    except BadValue:
        raise
    except Exception as error:  # The codec keeps the traceback only of an error that is no `BadValue`.
        raise RuntimeError(f"{getattr(migrate, '__qualname__', 'a migration')} has raised {error!r}") from error
    if fields is not None and not isinstance(fields, dict):
        raise BadValue(f"{migrate.__qualname__} must return the dict of fields, not a {type(fields).__name__}")
    return given if fields is None else fields


def supplied(stored: Fields, record: RecordSchema, upgrade: Callable[[Fields], Fields]) -> Fields:
    """Let validators that have already seen the data supply a renamed field, or a new one that has no default.

    The stored fields that the class still has keep their values. A supplied field counts only if the validators leave it as it
    is when they run again, because otherwise they would have converted its value twice.
    """
    data, marks = stored
    missing = [name for name in record.hints if name not in data]
    if not (missing and (data.keys() - record.hints.keys() or any(map(record.is_required, missing)))):
        return stored
    try:
        new_data, new_marks = upgraded = upgrade(stored)
        again, _ = upgrade(upgraded)
    except Exception:  # The validators need not expect their own output.
        return stored
    gained = [name for name in missing if name in new_data and are_equal(new_data[name], again.get(name, MISSING))]
    if not gained:
        return stored
    kept = {name: one for name, one in data.items() if name in record.hints or name in new_data}
    return kept | {name: new_data[name] for name in gained}, marks | {name: new_marks.get(name) for name in gained}


def copy_of_data(data: Any) -> Any:
    """Return a deep copy of stored data, in which a large array's view (``large_fields``) has become bytes."""
    if type(data) is dict:
        return {key: copy_of_data(one) for key, one in data.items()}
    if type(data) is list:
        return [*map(copy_of_data, data)]
    return bytes(data) if type(data) is memoryview else copy.deepcopy(data)


def _has_library_value(mark: Mark) -> bool:
    tag, _, marks = mark
    return tag in (ARRAY, TABLE, PANDAS, DECLARED) or any(map(_has_library_value, _marks_in(marks)))


def _is_self_contained(mark: Mark) -> bool:
    """Whether a stored type annotation can be decoded without the type hint that was used to write it."""
    tag, detail, marks = mark
    if tag in (ARRAY, TABLE, DECLARED):
        return True
    if tag == VALIDATED or (tag is None and detail is not None):
        return False
    is_declared_record = tag is not None and ":" in tag and not (detail or {}).get("undeclared") and type(marks) is dict
    return not is_declared_record and all(map(_is_self_contained, _marks_in(marks)))
