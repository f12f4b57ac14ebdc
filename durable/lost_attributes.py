"""Checks the states of one class for changes that are not stored, at its definition and after each event.

Instance attributes are checked by comparing a state with its copy that was saved and loaded again:

- An attribute is lost if the copy lacks it, or if it was changed and the copy has another value. So one that an initializer
  derives from the fields is not lost, even if it is out of date until the next load.
- An attribute is also lost if two loads of the same bytes give it different values, as a clock or a random id does.
- A field with `exclude=True` counts as an attribute. Those and the private attributes count only in the user's own classes.

Class attributes must not be used as if they were fields, although constants and `ClassVar`s are fine. Changes within them are
noticed and undone without encoding them. An initializer that creates clients, locks or models at each load loses nothing, but
is reported as slow.
"""

import contextlib
import dataclasses
import logging
import re
import sys
from collections import deque
from collections.abc import Callable, Collection, Iterable, Iterator
from enum import Enum
from functools import lru_cache, partial
from itertools import islice
from pathlib import PurePath
from types import BuiltinFunctionType, FunctionType, MemberDescriptorType, MethodType, ModuleType
from typing import Any, Final, NamedTuple, get_origin
from weakref import WeakKeyDictionary

import pydantic

from trilogue.actors.protocol.errors import UsageError
from trilogue.actors.runtime.event_log import HANDLER_LOGS
from trilogue.values.class_changes.classes import attributes_of, is_own_package, set_attributes
from trilogue.values.class_changes.unknown_fields import Path, owners_in, records_in
from trilogue.values.codec import ValueCodec
from trilogue.values.collections.base import DurableCollection
from trilogue.values.libraries.arrays import is_array
from trilogue.values.tables.kinds import kind_of
from trilogue.values.type_hints.annotations import written_hints
from trilogue.values.type_hints.hints import CLASSES_CACHED_MAX, Hint, is_record, members_of
from trilogue.values.type_hints.models import RecordSchema, record_of
from trilogue.values.value_format import PRIMITIVES, BadValue, Memory

CONTAINERS: Final = (list, dict, set, deque, bytearray)
PARTS_MAX: Final = 256
ITEMS_MAX: Final = 4_096
type Baseline = list[tuple[type, str, Any, Snapshot | None]]
"""Each class attribute, with its value and the contents of that."""
COMPARED_ARRAY_BYTES_MAX: Final = 1 << 20
NEW_ITEMS_MAX: Final = 64
_values: Final = ValueCodec()
_is_stable: WeakKeyDictionary[type, dict[str, bool]] = WeakKeyDictionary()  # Whether two loads agree. Finding out costs a load.
RESOURCE_ARRAY_BYTES_MIN: Final = 1 << 20
"""An array of this size is costly to create at every load, so outside the fields it counts as a resource."""
_SEARCHED_ITEMS_MAX: Final = 16
_SEARCHED_DEPTH_MAX: Final = 3
_CHEAP: Final = (
    type,
    Enum,
    FunctionType,
    BuiltinFunctionType,
    MethodType,
    ModuleType,
    partial,
    re.Pattern,
    PurePath,
    logging.LoggerAdapter,
)
logger = logging.getLogger(f"{HANDLER_LOGS}.calls")


class Snapshot:
    """Shallow copies of the containers and the records within a value, the outermost first.

    It has at most `PARTS_MAX` of them, with `ITEMS_MAX` items in all. Of a longer container, it has only the length.
    """

    __slots__ = ("_copies", "_lengths", "_records")

    def __init__(self, value: Any) -> None:
        self._copies: list[tuple[Any, Any]] = []
        self._lengths: list[tuple[Any, int]] = []
        self._records: list[tuple[Any, dict[str, Any]]] = []
        parts, items_left = [value], ITEMS_MAX
        for count, part in enumerate(parts):  # The list grows meanwhile.
            if count == PARTS_MAX:
                break
            inner = self._add(part, items_left)
            items_left -= len(inner)
            if len(parts) < PARTS_MAX and not PRIMITIVES.issuperset(map(type, inner)):
                parts += [one for one in inner if type(one) not in PRIMITIVES]

    def _add(self, part: Any, items_max: int) -> Any:
        """Copy one part, and return its items."""
        cls: Any = type(part)
        if issubclass(cls, CONTAINERS):
            if (length := len(part)) > items_max:
                self._lengths.append((part, length))
                return ()
            self._copies.append((part, copy := part.copy()))
            return copy.values() if isinstance(copy, dict) else copy
        if is_record(cls):
            self._records.append((part, attributes := attributes_of(part)))
            return [one for name, one in attributes.items() if not is_managed(cls, name)]
        return part[:items_max] if issubclass(cls, tuple) else ()

    def has_changed(self) -> bool:
        """Return whether the value differs from the snapshot. An equal replacement and a cached property do not count."""
        try:
            for part, copy in self._copies:
                if part != copy:
                    return True
            for part, before in self._records:
                if (now := attributes_of(part)) != before and _stored(part, now) != _stored(part, before):
                    return True
        except Exception:  # `==` runs only on items that were replaced, such as arrays.
            return True
        return any(len(part) != length for part, length in self._lengths)

    def restore(self) -> None:
        for part, copy in self._copies:
            part.clear()
            refill: Callable[[Any], None] = part.update if isinstance(part, dict | set) else part.extend
            refill(copy)
        for part, attributes in self._records:
            set_attributes(part, attributes)


def _stored(record: Any, attributes: dict[str, Any]) -> dict[str, Any]:
    cls: Any = type(record)
    return {name: one for name, one in attributes.items() if not is_managed(cls, name)}


@lru_cache(16 * CLASSES_CACHED_MAX)
def is_managed(cls: type, name: str) -> bool:
    found = next((vars(base)[name] for base in cls.__mro__ if name in vars(base)), None)
    return hasattr(type(found), "__get__") and not isinstance(found, MemberDescriptorType)


def is_own_class(cls: type, kind: type) -> bool:
    """Whether a class within a state of class `kind` is the user's own. What a library's class keeps private is its affair."""
    if cls.__module__.partition(".")[0] == kind.__module__.partition(".")[0]:
        return True
    return is_own_package(getattr(sys.modules.get(cls.__module__), "__package__", None))


def lost_text(cls: type, name: str) -> str:
    if name in getattr(cls, "__pydantic_fields__", ()):
        advice = "remove that, and keep a secret in a SecretStr"
        return f"{cls.__name__}.{name} has exclude=True, so its value would be lost after the call: {advice}"
    if (owner := _undecorated_owner(cls, name)) is not None:
        advice = f"put @dataclass above {owner.__name__}"
    elif name.startswith("_"):
        advice = "declare it as a field, or use a local variable or a cached_property"
    else:
        advice = f"declare it in the class with a type hint and a default, as in `{name}: int = 0`"
    return f"{cls.__name__}.{name} is not a field, so its value would be lost after the call: {advice}"


def shared_text(cls: type, name: str) -> str:
    return (
        f"{cls.__name__}.{name} is a class attribute, so its changes are not stored, and all instances in a worker share them: "
        "declare it as a field with a type hint and a default, or as a ClassVar if that is intended"
    )


def declared_classes(kind: type) -> list[type]:
    """Return the dataclasses and models that a state class declares at any depth, itself included.

    Nothing is cached, because a hint may name a class that is not defined yet.
    """
    sources: list[Any] = []
    waiting = [Hint(kind)]
    while waiting:
        for option in waiting.pop().options:
            waiting += option.parts
            cls: Any = get_origin(option.source) or option.source
            if option.source not in sources:
                sources.append(option.source)
                with contextlib.suppress(Exception):  # The codec reports an invalid hint when a value needs it.
                    if is_record(option.cls):
                        waiting += RecordSchema(cls, option.source, True).hints.values()
                    elif not option.parts:
                        waiting += members_of.__wrapped__(option.source).values()
    classes = dict.fromkeys(get_origin(one) or one for one in sources)
    return [cls for cls in classes if isinstance(cls, type) and is_record(cls)]


class SharedAttributes:
    """Detects and undoes changes of the class attributes of a state's classes, however they are made."""

    def __init__(self, kind: type, classes: list[type]) -> None:
        self._kind = kind
        self._names = [(cls, name) for cls in classes for name in _shared_names(cls, is_own_class(cls, kind))]
        self._baseline: Baseline | None = None

    def __bool__(self) -> bool:
        return bool(self._names)

    def mistakes_in_definition(self) -> Iterator[str]:
        """Describe each empty container that is not named like a constant. It can only be meant as a field."""
        for cls, name in self._names:
            is_empty = isinstance(value := getattr(cls, name), CONTAINERS) and not value
            if is_empty and not name.isupper() and not _is_marked(cls, name, "Final") and is_own_class(cls, self._kind):
                yield shared_text(cls, name)

    def baseline(self) -> Baseline:
        """Return the attributes as they are now. The program may change them between calls, as a test does."""
        if self._baseline is None or _first_changed(self._baseline) is not None:
            values = [(cls, name, getattr(cls, name, None)) for cls, name in self._names]
            self._baseline = [(cls, name, one, None if type(one) in PRIMITIVES else Snapshot(one)) for cls, name, one in values]
        return self._baseline

    def undo_changes(self, baseline: Baseline) -> str | None:
        """Restore the attributes, so that no other actor sees their changes. Describe the first one that has changed."""
        if (text := _first_changed(baseline)) is not None:
            for cls, name, value, contents in baseline:
                if getattr(cls, name, None) is not value:
                    setattr(cls, name, value)
                if contents is not None and contents.has_changed():
                    contents.restore()
        return text


def _first_changed(baseline: Baseline) -> str | None:
    for cls, name, value, contents in baseline:
        if getattr(cls, name, None) is not value or (contents is not None and contents.has_changed()):
            return shared_text(cls, name)
    return None


def _shared_names(cls: Any, is_own: bool) -> list[str]:
    """Return the class attributes that hold data, and are neither fields nor `ClassVar`s. A model cannot have any."""
    fields = cls.model_fields if issubclass(cls, pydantic.BaseModel) else {one.name for one in dataclasses.fields(cls)}
    bases = (base for base in _own_bases(cls) if not issubclass(base, pydantic.BaseModel))
    values = {name: getattr(cls, name, len) for base in bases for name in vars(base) if not name.startswith("__")}
    return [
        name
        for name, value in values.items()
        if not (name in fields or callable(value) or hasattr(type(value), "__get__") or is_managed(cls, name))
        and (not name.startswith("_") or (is_own and isinstance(value, CONTAINERS)))
        and not _is_marked(cls, name, "ClassVar")
    ]


def _own_bases(cls: type) -> list[type]:
    return [one for one in cls.__mro__ if one.__module__.partition(".")[0] not in ("builtins", "typing", "abc", "pydantic")]


def _is_marked(cls: type, name: str, marker: str) -> bool:
    """Whether an attribute's hint, which may be postponed, is `ClassVar` or `Final`."""
    hints = (written_hints(base).get(name) for base in _own_bases(cls))
    return any(re.match(rf"['\"]?(\w+\.)?{marker}\b", str(hint)) for hint in hints)


def _is_undecorated(cls: type) -> bool:
    return "__dataclass_fields__" not in vars(cls) and not issubclass(cls, pydantic.BaseModel)


def _undecorated_owner(cls: type, name: str) -> type | None:
    owners = (base for base in _own_bases(cls) if _is_undecorated(base) and name in written_hints(base))
    return None if _is_marked(cls, name, "ClassVar") else next(owners, None)


class _Before(NamedTuple):
    instance: Any  # This reference keeps the instance's `id` from being reused.
    fingerprints: dict[str, Any]


class AttributeSnapshot:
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
    if kind_of(type(value)) or (is_array(type(value)) and value.nbytes > COMPARED_ARRAY_BYTES_MAX):
        return id(value)  # Encoding it at each call would cost too much.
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


def costly_attributes(state: Any, copy: Any) -> Iterator[str]:
    """Yield a warning for each attribute that has another resource in `copy`, the state after it was saved and loaded."""
    twins = dict(records_in(copy))
    for path, one in records_in(state):
        cls: Any = type(one)
        record = record_of(cls, cls, False)
        if type(twin := twins.get(path)) is cls:
            ours, theirs = record.others_of(one), record.others_of(twin)
            for name in sorted(ours.keys() & theirs.keys()):
                if not name.startswith("__") and (resource := _new_resource(ours[name], theirs[name])) is not None:
                    yield _resource_text(cls, name, resource)


def _new_resource(value: Any, restored: Any) -> Any:
    """Return a resource in `restored` that has replaced one in `value`, or None."""
    old = {id(one) for one in _resources_in(value, 0)}
    return next((one for one in _resources_in(restored, 0) if id(one) not in old), None) if old else None


def _resources_in(value: Any, depth: int) -> Iterator[Any]:
    """Yield the objects that can be closed, and those that are not data: they are neither collections nor comparable."""
    cls: Any = type(value)
    if cls in PRIMITIVES or isinstance(value, _CHEAP) or depth > _SEARCHED_DEPTH_MAX:
        return
    if is_array(cls):
        yield from [value] * (value.nbytes >= RESOURCE_ARRAY_BYTES_MIN)
    elif any(callable(getattr(cls, one, None)) for one in ("close", "aclose", "__exit__", "__aexit__")):
        yield value
    elif is_record(cls) or isinstance(value, dict | list | tuple | set | frozenset | deque):
        parts: Any = attributes_of(value) if is_record(cls) else value
        for one in islice(parts.values() if isinstance(parts, dict) else parts, _SEARCHED_ITEMS_MAX):
            yield from _resources_in(one, depth + 1)
    elif not isinstance(value, Collection) and cls.__eq__ is object.__eq__:
        yield value


def _initializer(cls: type) -> str:
    return "model_post_init" if hasattr(cls, "model_fields") else "__post_init__"


def _resource_text(cls: type, name: str, resource: Any) -> str:
    return (
        f"{cls.__name__}.{name} gets a new {type(resource).__name__} at every call, because {_initializer(cls)} runs whenever "
        "the state is loaded: create it once with @app.resource, and get it with ctx.resource(…)"
    )


def check_definition(kind: type, state: Any, copy: Any, load_again: Callable[[], Any]) -> None:
    """Raise `UsageError` if a state class would lose data. `state` is a new instance; see `AttributeSnapshot.mistakes`."""

    def mistakes() -> Iterator[str]:
        yield from SharedAttributes(kind, declared_classes(kind)).mistakes_in_definition()
        yield from AttributeSnapshot(kind, state).mistakes(state, copy, load_again)

    _refuse(mistakes())
    with _never_failing():
        for text in costly_attributes(state, copy):
            logger.warning("%s", text)


def _refuse(mistakes: Iterator[str]) -> None:
    text = None
    with _never_failing():
        text = next(mistakes, None)
    if text is not None:
        raise UsageError(text)


def _never_failing() -> contextlib.suppress:
    """A check runs the user's descriptors and `__eq__`, which may raise anything. That must not stop a working program."""
    return contextlib.suppress(Exception)


class StateWatch:
    """What all calls with one state class share.

    If `is_needed` is false, no declared class has a class attribute or an initializer. A state then needs a check only if the
    value codec meets an attribute that it does not store.
    """

    def __init__(self, kind: type) -> None:
        classes = declared_classes(kind)
        self.kind = kind
        self.shared = SharedAttributes(kind, classes)
        hooks = (hasattr(cls, "__post_init__") or getattr(cls, "__pydantic_post_init__", None) for cls in classes)
        self.has_initializers = any(hooks)
        self.is_needed = self.has_initializers or bool(self.shared)

    def call(self) -> CallWatch:
        return CallWatch(self)


class CallWatch:
    def __init__(self, watch: StateWatch) -> None:
        self._kind = watch.kind
        self._shared = watch.shared
        self._baseline = watch.shared.baseline()
        self._snapshot: AttributeSnapshot | None = None

    def loaded(self, state: Any) -> None:
        with _never_failing():
            self._snapshot = AttributeSnapshot(self._kind, state)

    def check_classes(self) -> None:
        if (text := self._shared.undo_changes(self._baseline)) is not None:
            raise UsageError(text)

    def check_instances(self, state: Any, copy: Any, load_again: Callable[[], Any]) -> None:
        """Raise `UsageError` if the state has lost an attribute. `copy` is what the next event sees."""
        _refuse((self._snapshot or AttributeSnapshot(self._kind)).mistakes(state, copy, load_again))

    def check_items(self, view: DurableCollection) -> None:
        _refuse(AttributeSnapshot(self._kind).mistakes_in_items(view._decoded(), view))

    def check_new_collections(self, state: Any, copy: Any) -> None:
        _refuse(AttributeSnapshot(self._kind).mistakes_in_new_collections(state, copy))
