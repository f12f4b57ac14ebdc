"""Finds the attributes that a state loses, by comparing it with its copy that was saved and loaded again. Rules:

1. An attribute is lost if the copy lacks it, or if it was changed and the copy has another value. So one that an initializer
   derives from the fields is not lost, even if it is out of date until the next load.
2. An attribute is also lost if two loads of the same bytes give it different values, as a clock or a random id does.
3. A field with `exclude=True` counts as an attribute. Those and the private attributes count only in the user's own classes.
"""

from collections.abc import Callable, Iterable, Iterator
from functools import partial
from typing import Any, Final, NamedTuple
from weakref import WeakKeyDictionary

from trilogue.durable.lost_attributes.class_attributes import is_own_class, lost_text
from trilogue.durable.lost_attributes.snapshots import CONTAINERS, is_managed
from trilogue.values.class_changes.classes import attributes_of
from trilogue.values.class_changes.unknown_fields import Path, owners_in, records_in
from trilogue.values.codec import ValueCodec
from trilogue.values.collections.base import DurableCollection
from trilogue.values.libraries.arrays import is_array
from trilogue.values.tables.kinds import kind_of
from trilogue.values.type_hints.models import record_of
from trilogue.values.value_format import BadValue, Memory

COMPARED_ARRAY_BYTES_MAX: Final = 1 << 20
NEW_ITEMS_MAX: Final = 64
_values: Final = ValueCodec()
_is_stable: WeakKeyDictionary[type, dict[str, bool]] = WeakKeyDictionary()  # The results of rule 2, which costs a load.


class _Before(NamedTuple):
    instance: Any  # This reference keeps the instance's `id` from being reused.
    fingerprints: dict[str, Any]


class AttributeSnapshot:
    """The attributes that the instances in a state of class `kind` had when it was loaded."""

    def __init__(self, kind: type, state: Any = None) -> None:
        self._kind = kind
        self._before = {
            id(one): _Before(one, {name: _fingerprint(value) for name, value in found.items()})
            for _, one in (() if state is None else records_in(state))
            if (found := self._unstored(one))
        }

    def mistakes(self, state: Any, copy: Any, load_again: Callable[[], Any]) -> Iterator[str]:
        """Describe the lost attributes. `copy` is the state after it was saved and loaded, and so is `load_again()`."""
        holders = [(path, one, found) for path, one in records_in(state) if (found := self._unstored(one))]
        twins = dict(records_in(copy)) if holders else {}
        for path, one, attributes in holders:
            if type(twin := twins.get(path)) is not (cls := type(one)):
                continue
            restored = self._unstored(twin)
            for name, value in attributes.items():
                if self._is_lost(one, name, value, restored):
                    yield lost_text(cls, name)
                elif name in restored and _varies(cls, name, value, restored[name], partial(_at, load_again, path)):
                    yield _varying_text(cls, name)

    def mistakes_in_items(self, items: Iterable[Any], view: DurableCollection) -> Iterator[str]:
        """Describe the attributes that these items lose in this collection, unless an initializer may derive them."""
        for item in items:
            if any(not _derives(type(one)) and self._unstored(one) for _, one in records_in(item)):
                load = partial(view._codec(-1).load, view._codec(-1).dump(item, view._memory), view._memory)
                yield from self.mistakes(item, load(), load)

    def mistakes_in_new_collections(self, state: Any, copy: Any) -> Iterator[str]:
        """Like `mistakes_in_items`, for the first items of the collections that the event has created."""
        ours = {path: one._decoded()[:NEW_ITEMS_MAX] for path, one in owners_in(state, Memory()).items() if one._codecs is None}
        twins = owners_in(copy, Memory()) if any(ours.values()) else {}
        for path in ours.keys() & twins.keys():
            yield from self.mistakes_in_items(ours[path], twins[path])

    def _is_lost(self, instance: Any, name: str, value: Any, restored: dict[str, Any]) -> bool:
        cls: type = type(instance)
        before, ours = self._before.get(id(instance)), _fingerprint(value)
        is_unchanged = before is not None and before.fingerprints.get(name) == ours
        if name not in restored:  # An initializer may set an attribute only for some values of the fields.
            return not (is_unchanged and _derives(cls))
        if is_unchanged:
            return False
        is_blank = (theirs := restored[name]) is None or (isinstance(theirs, CONTAINERS) and not theirs)
        if before is None and _derives(cls) and not is_blank and name not in record_of(cls, cls, True).excluded:
            return False  # In a new instance, the attribute may be derived from a field that was changed afterwards.
        return ours != (theirs := _fingerprint(theirs)) and (type(ours) is bytes or type(theirs) is bytes)

    def _unstored(self, instance: Any) -> dict[str, Any]:
        cls: type = type(instance)
        attributes = attributes_of(instance) | (getattr(instance, "__pydantic_private__", None) or {})
        record = record_of(cls, cls, True)
        return {
            name: one
            for name, one in attributes.items()
            if not (name in record.hints or name.startswith("__") or is_managed(cls, name))
            and (not (name.startswith("_") or name in record.excluded) or is_own_class(cls, self._kind))
        }


def _derives(cls: Any) -> bool:
    """Whether code of the class runs at each load. pydantic's own only gives private attributes their defaults."""
    record = record_of(cls, cls, True)
    has_only_defaults = record.is_model and cls.model_post_init.__module__.startswith("pydantic.")
    return len(record.initializers) > has_only_defaults


def _fingerprint(value: Any) -> bytes | int:
    """Return the value's bytes, or its identity if it cannot be stored."""
    if is_array(type(value)) and value.nbytes > COMPARED_ARRAY_BYTES_MAX:
        return id(value)
    if kind_of(type(value)):  # Encoding a table at each call would cost too much.
        return id(value)
    try:
        return _values.dump(value, Memory(sorts_sets=True))
    except BadValue:
        return id(value)


def _at(load: Callable[[], Any], path: Path) -> Any:
    return dict(records_in(load())).get(path)


def _varies(cls: type, name: str, value: Any, restored: Any, load_twin: Callable[[], Any]) -> bool:
    known = _is_stable.setdefault(cls, {})
    if name not in known:
        if type(first := _fingerprint(restored)) is not bytes or first == _fingerprint(value):
            return False
        known[name] = first == _fingerprint(getattr(load_twin(), name, None))
    return not known[name]


def _varying_text(cls: type, name: str) -> str:
    text = f"{cls.__name__}.{name} is not stored, so it would get another value at every call"
    return f"{text}: declare it as a field with a default_factory"
