"""Guards the ``names`` where the decoder cannot follow them, because pydantic or a table's reader builds the value.

These take a member by its value, and a field by its position. So the result is compared with the stored names afterwards, and
is refused if they contradict it.
"""

from collections import defaultdict
from collections.abc import Iterable, Iterator
from enum import Enum
from functools import lru_cache
from typing import Any

from trilogue.values.class_changes import names as stored_names
from trilogue.values.class_changes.names import BITS, FIELDS, Names, field_path, is_named_tuple
from trilogue.values.libraries.arrays import has_objects, is_array
from trilogue.values.type_hints.hints import CLASSES_CACHED_MAX, COLLECTIONS, Hint, is_record
from trilogue.values.type_hints.models import hints_within, record_of
from trilogue.values.value_format import PRIMITIVES, BadValue, Mark

Held = list[Any]
"""``[the fields that lead to a member or a named tuple, the member's value if that is primitive, its names]``"""


@lru_cache(CLASSES_CACHED_MAX)
def declares_names(hint: Hint) -> bool:
    classes = (cls for one in hints_within(hint, enters_records=True) for cls in one.by_class)
    return any(issubclass(cls, Enum) or is_named_tuple(cls) for cls in classes)


def held_marks(value: Any, fields: Iterable[str] | None = None) -> dict[int, Mark]:
    """Return the marks that keep the names within a value, or only within these of its fields."""
    held = _distinct(one for one, _ in _named_in(value, "", fields))
    return {stored_names.HELD_KEY: [None, {stored_names.HELD: held}, None]} if held else {}


def check_held(value: Any, marks: Any) -> None:
    _check(value, marks[stored_names.HELD_KEY][1][stored_names.HELD])


def check_converted(value: Any, data: Any, mark: Mark) -> None:
    """Raise `BadValue` if a value that was built from `data` alone contradicts the names in its mark."""
    stored: list[Held] = []

    def collect(part: Any, rest: Mark, names: Names, path: str) -> tuple[Any, Mark]:
        held: list[Held] = names.get(stored_names.HELD, [["", part if type(part) in PRIMITIVES else None, names]])
        stored.extend([path + inner, *others] for inner, *others in held)
        return part, rest

    stored_names.with_named_parts(data, mark, collect)
    if stored:
        _check(value, _distinct(stored))


def _check(value: Any, stored: list[Held]) -> None:
    before, now = defaultdict[str, list[Held]](list), defaultdict[str, dict[str, tuple[Held, Any]]](dict)
    for held in stored:
        before[held[0]].append(held)
    for held, part in _named_in(value, ""):
        now[held[0]].setdefault(repr(held), (held, part))
    for path, parts in now.items():
        pairs = zip(before[path], parts.values(), strict=False)
        if len(before[path]) == len(parts) and all(_agree(old, new) for (_, _, old), ((_, _, new), _) in pairs):
            continue  # A serializer may have written the names, and then the values do not matter.
        for (_, data, names), part in parts.values():
            rivals = [old for _, old_data, old in before[path] if old_data == data and (FIELDS in old) == (FIELDS in names)]
            if rivals and not any(_agree(old, names) for old in rivals):
                raise _contradiction(rivals[0], part).within(path)


def _agree(old: Names, new: Names) -> bool:
    if FIELDS in old or FIELDS in new:
        return FIELDS in old and old[FIELDS] == new.get(FIELDS, [])[: len(old[FIELDS])]
    before, now = _members_in(old), _members_in(new)
    return len(before) == len(now) and all(any(one[0] in other or other[0] in one for other in now) for one in before)


def _members_in(names: Names) -> list[list[str]]:
    return [*map(stored_names.spellings_in, names[BITS].values() if BITS in names else [names[stored_names.MEMBER]])]


def _contradiction(old: Names, part: Any) -> BadValue:
    name = type(part).__qualname__
    if FIELDS in old:
        text = f"the stored {name} has the fields ({', '.join(old[FIELDS])}), which would now be ({', '.join(part._fields)})"
        return BadValue(f"{text}: restore their order, and add new fields at the end")
    member = "|".join(one[0] for one in _members_in(old))
    text = f"the stored {name}.{member} would now be {name}.{part.name}"
    return BadValue(f"{text}: give {member} its former value {part.value!r}, and add new members at the end")


def _named_in(value: Any, path: str, fields: Iterable[str] | None = None) -> Iterator[tuple[Held, Any]]:
    cls: Any = type(value)
    if cls in PRIMITIVES:
        return
    if isinstance(value, Enum):
        if (names := stored_names.names_of(value)) is not None:
            yield [path, value.value if type(value.value) in PRIMITIVES else None, names], value
    elif is_record(cls):
        record = record_of(cls, cls, False)
        values = record.fields_of(value)
        for name in record.hints if fields is None else fields:
            yield from _named_in(_as_members(values.get(name), _enum_of_values(cls, name)), field_path(path, name))
    elif is_array(cls) and has_objects(value):
        yield from _named_in(value.ravel().tolist(), path)
    elif isinstance(value, COLLECTIONS):
        if is_named_tuple(cls):
            yield [path, None, {FIELDS: [*cls._fields]}], value
        items = [*value, *value.values()] if isinstance(value, dict) else value
        found = [one for item in items if type(item) not in PRIMITIVES for one in _named_in(item, path)]
        yield from sorted(found, key=lambda one: repr(one[0][2])) if isinstance(value, set | frozenset) else found


@lru_cache(CLASSES_CACHED_MAX)
def _enum_of_values(cls: Any, field: str) -> Any:
    """Return the enum whose values stand for its members in this field of a model with ``use_enum_values``, or None."""
    if not getattr(cls, "model_config", {}).get("use_enum_values"):
        return None
    hints = hints_within(Hint(cls.model_fields[field].annotation), enters_records=False)
    classes = {one for hint in hints for one in hint.by_class}
    enums = [one for one in classes if issubclass(one, Enum)]
    return enums[0] if len(enums) == 1 and not classes & {int, float} else None


def _as_members(value: Any, cls: Any) -> Any:
    if cls is None:
        return value
    if type(value) in COLLECTIONS:
        items = [_as_members(one, cls) for one in ([*value, *value.values()] if type(value) is dict else value)]
        return sorted(items, key=repr) if type(value) in (set, frozenset) else items
    return cls._value2member_map_.get(value, value) if type(value) in (int, float) else value


def _distinct(held: Iterable[Held]) -> list[Held]:
    return [*{repr(one): one for one in held}.values()]
