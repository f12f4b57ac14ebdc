"""A fast path for encoding and decoding common dataclasses and models, whose only marks are unset fields and members' names.

A `Shortcut` gives the same result as ``encoder`` or ``decoder``. If it cannot, it raises an exception, and the caller falls
back to those modules.
"""

from collections.abc import Callable, Collection, Container, Iterable
from enum import Enum
from typing import Any, Final, NamedTuple

from trilogue.values.class_changes.classes import attributes_of
from trilogue.values.class_changes.names import names_of
from trilogue.values.collections.references import DURABLE_CLASSES, Declared
from trilogue.values.large.size_bounds import VALUE_BOUND_BYTES, checked_size
from trilogue.values.scalars import SCALARS
from trilogue.values.type_hints.hints import Hint, Option, is_record
from trilogue.values.type_hints.models import RecordSchema, record_of
from trilogue.values.value_format import PRIMITIVES, Mark

type Convert = Callable[[Any], Any]
_DEPTH_MAX: Final = 6
_UNSAMPLED_ITEMS_MAX: Final = 64


class Marker(NamedTuple):
    """`mark_of` returns the mark of a value that a shortcut has dumped. `restore` applies a mark to one that it has loaded."""

    mark_of: Callable[[Any], Mark]
    restore: Callable[[Any, Mark], None]


class Shortcut(NamedTuple):
    """A fast encoder and decoder for one hint. `dump` relies on msgpack to reject wrong types. `load` may modify its input.

    `marker` is None if the hint has no models and no members with ``names``, and so needs no mark.
    """

    dump: Convert
    load: Convert
    marker: Marker | None = None

    def decode(self, data: Any, mark: Mark) -> Any:
        """Like `load`, but for data that may have a mark. Raises an exception if that mark needs the decoder."""
        if mark is None:
            return self.load(data)
        if self.marker is None:
            raise TypeError
        self.marker.restore(value := self.load(data), mark)
        return value


def _miss(_: Any) -> Any:
    raise TypeError


def _check_sample(items: Collection[Any], exact: Container[type], dump: Convert) -> None:
    """Raise an exception if items like the first would be far too large. The encoder then counts them, and stops in time."""
    first = next(iter(items))
    checked_size(first if type(first) in exact else dump(first), VALUE_BOUND_BYTES // len(items))


def _unchanged(value: Any) -> Any:
    return value


_NONE: Final = Shortcut(_miss, _miss)


def shortcut_for(hint: Hint, depth: int = 0) -> Shortcut:
    """Return the fast encoder and decoder for a hint. Types in `hint.exact` need neither: they are stored as they are."""
    if hint.is_any:
        return Shortcut(_unchanged, _unchanged)
    options = [one for one in hint.options if one.cls not in PRIMITIVES]
    if len(options) != 1 or hint.is_open or hint.is_tagged or hint.checks or hint.literals or depth > _DEPTH_MAX:
        return _NONE
    [option] = options
    cls = option.cls
    if cls in (list, set, frozenset):
        return _collection(option, depth)
    if cls in DURABLE_CLASSES:
        return _durable(option)
    if cls is dict and not hasattr(option.source, "__total__"):
        return _dict(option, depth)
    if is_record(cls):
        return _record(option, depth)
    if not hint.exact <= {type(None)}:  # In a union such as `date | str`, an encoded date would look like a str.
        return _NONE
    return _scalar(cls) if cls in SCALARS else _enum(cls) if issubclass(cls, Enum) else _NONE


def _scalar(cls: type) -> Shortcut:
    to_data, from_data, data_type = SCALARS[cls]

    def dump(value: Any) -> Any:
        if type(value) is not cls:
            raise TypeError
        data, detail = to_data(value)
        return data if detail is None else _miss(value)

    return Shortcut(dump, lambda data: from_data(data, None) if type(data) is data_type else _miss(data))


def _enum(cls: type[Enum]) -> Shortcut:
    members = {one.value: one for one in cls if type(one.value) in (int, str)}
    marks = {value: (names := names_of(one)) and [None, names, None] for value, one in members.items()}

    def restore(member: Any, mark: Mark) -> None:
        if mark != marks[member._value_]:  # The stored value has meant another member.
            raise TypeError

    return Shortcut(
        lambda value: value._value_ if type(value) is cls and value._value_ in members else _miss(value),
        members.__getitem__,
        Marker(lambda member: marks[member._value_], restore) if any(marks.values()) else None,
    )


def _collection(option: Option, depth: int) -> Shortcut:
    exact, items = option.part(0).exact, shortcut_for(option.part(0), depth + 1)
    marker = items.marker and _marker_of_items(items.marker, False)
    if marker is not None and option.cls is not list:  # Marks refer to positions, which a set does not keep.
        if not all(issubclass(cls, Enum) for cls in option.part(0).by_class):
            return _NONE
        marker = _marker_of_members(marker)

    def converter(source: Any, target: Any, convert: Convert) -> Convert:
        def run(value: Any) -> Any:
            cls: Any = type(value)
            if cls is not source:
                raise TypeError
            if convert is not _unchanged and not exact.issuperset(map(type, value)):
                if convert is items.dump and len(value) > _UNSAMPLED_ITEMS_MAX:
                    _check_sample(value, exact, convert)
                value = [one if type(one) in exact else convert(one) for one in value]
            return value if type(value) is target else target(value)

        return run

    return Shortcut(converter(option.cls, list, items.dump), converter(list, option.cls, items.load), marker)


def _durable(option: Option) -> Shortcut:
    def codecs_for(view: Any) -> Any:
        codecs = view._codecs
        return codecs.declared(option.parts) if type(view) is option.cls else _miss(view)

    def load(view: Any) -> Any:
        view._read_as(codecs_for(view))
        return view

    return Shortcut(lambda view: Declared(view._written_as(codecs_for(view))), load)


def _dict(option: Option, depth: int) -> Shortcut:
    keys = option.part(0).exact
    exact = option.part(1).exact
    items = shortcut_for(option.part(1), depth + 1)

    def converter(convert: Convert) -> Convert:
        def run(value: Any) -> Any:
            if type(value) is not dict or not keys.issuperset(map(type, value)):
                raise TypeError
            if convert is _unchanged or exact.issuperset(map(type, value.values())):
                return value
            if convert is items.dump and len(value) > _UNSAMPLED_ITEMS_MAX:
                _check_sample(value.values(), exact, convert)
            return {key: one if type(one) in exact else convert(one) for key, one in value.items()}

        return run

    return Shortcut(converter(items.dump), converter(items.load), items.marker and _marker_of_items(items.marker, True))


def _record(option: Option, depth: int) -> Shortcut:
    cls = option.cls
    record = record_of(cls, option.source, True)
    if not record.is_simple or record.unresolved:
        return _NONE
    shortcuts = {name: shortcut_for(hint, depth + 1) for name, hint in record.hints.items()}
    fields = [(name, record.hints[name].exact, one.dump, one.load) for name, one in shortcuts.items()]
    nested = {name: one.marker for name, one in shortcuts.items() if one.marker is not None}
    count = len(fields)
    build = record.build
    has_slots = record.has_slots
    is_closed = record.is_closed

    def dump(value: Any) -> Any:
        if type(value) is not cls:
            raise TypeError
        data = (record.fields_of(value) if is_closed else attributes_of(value)) if has_slots else value.__dict__.copy()
        for name, exact, convert, _ in fields:
            if type(data[name]) not in exact:
                data[name] = convert(data[name])
        return data if len(data) == count else _miss(value)

    def load(data: Any) -> Any:
        if type(data) is not dict or len(data) != count:
            raise TypeError
        for name, exact, _, convert in fields:
            if type(data[name]) not in exact:
                data[name] = convert(data[name])
        return build(data)

    return Shortcut(dump, load, _marker_of_record(record, nested) if record.is_model or nested else None)


def _marker_of_record(record: RecordSchema, nested: dict[str, Marker]) -> Marker:
    unset_in = record.unset_in
    is_model = record.is_model

    def mark_of(value: Any) -> Mark:
        marks = {}
        for name, inner in nested.items():
            if type(one := getattr(value, name)) not in PRIMITIVES and (mark := inner.mark_of(one)) is not None:
                marks[name] = mark
        unset = is_model and unset_in(value)
        return [None, {"unset": unset} if unset else None, marks or None] if unset or marks else None

    def restore(value: Any, mark: Mark) -> None:
        tag, detail, marks = mark
        if tag is not None or (detail and len(detail) > 1):
            raise TypeError
        if detail:
            value.__pydantic_fields_set__.difference_update(detail["unset"])
        if marks:
            for name, one in marks.items():
                nested[name].restore(getattr(value, name), one)

    return Marker(mark_of, restore)


def _marker_of_members(of_list: Marker) -> Marker:
    """Return the marker of a set of members, which must have the stored names in any order."""

    def restore(value: Any, mark: Mark) -> None:
        tag, detail, marks = mark
        _, _, current = of_list.mark_of(value)
        if tag or detail or sorted(map(repr, marks.values())) != sorted(map(repr, current.values())):
            raise TypeError

    return Marker(of_list.mark_of, restore)


def _marker_of_items(inner: Marker, is_dict: bool) -> Marker:
    def mark_of(value: Any) -> Mark:
        items: Iterable[Any] = value.values() if is_dict else value
        marks = {at: mark for at, one in enumerate(items) if type(one) not in PRIMITIVES and (mark := inner.mark_of(one))}
        return [None, None, [None, marks] if is_dict else marks] if marks else None

    def restore(value: Any, mark: Mark) -> None:
        tag, detail, marks = mark
        key_marks, marks = marks if is_dict else (None, marks)
        if tag or detail or key_marks:
            raise TypeError
        items = [*value.values()] if is_dict else value
        for at, one in marks.items():
            inner.restore(items[at], one)

    return Marker(mark_of, restore)
