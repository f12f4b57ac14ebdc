"""Reports the public attributes that a state's classes change although they are not fields, as far as the classes show it.

Constants, `ClassVar`s, properties and attributes that an initializer derives from the fields are not reported.
"""

from __future__ import annotations

import contextlib
import dataclasses
import inspect
import re
from collections import deque
from collections.abc import Iterator
from types import MemberDescriptorType
from typing import Any, Final, get_origin

import pydantic

from trilogue.durable.lost_attributes.assignments import changes_in, own_bases
from trilogue.values.libraries.arrays import is_array
from trilogue.values.type_hints.annotations import written_hints
from trilogue.values.type_hints.hints import Hint, is_record, members_of
from trilogue.values.type_hints.models import RecordSchema

COPIED_ITEMS_MAX: Final = 1_000
"""A class attribute with more items than this counts as changed only if its length changes."""
_CONTAINERS: Final = (list, dict, set, deque, bytearray)


def lost_text(cls: type, name: str) -> str:
    """Return the warning about an attribute of an instance."""
    if (owner := _undecorated_owner(cls, name)) is not None:
        advice = f"put @dataclass above {owner.__name__}"
    else:
        advice = f"declare it in the class with a type hint and a default, as in `{name}: int = 0`"
    return f"{cls.__name__}.{name} is not a field, so its value is lost after each call: {advice}"


def shared_text(cls: type, name: str) -> str:
    """Return the warning about an attribute of a class."""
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


def mistakes_in(cls: type) -> Iterator[str]:
    """Yield a warning for each public attribute whose changes are lost, by the definition and the source of this class."""
    changes, shared = changes_in(cls), _shared_names(cls)
    lost = (changes.assigned - changes.initialized) | (changes.constant & (changes.assigned | changes.mutated))
    has_own_storage = any(_is_written(vars(base).get("__setattr__")) for base in own_bases(cls))
    if has_own_storage or getattr(cls, "model_config", {}).get("extra") == "allow":
        lost = set()
    for base in own_bases(cls):
        if _is_undecorated(base) and dataclasses.is_dataclass(base):
            lost |= {name for name in written_hints(base) if not (name.isupper() or _is_marked(base, name, "Final"))}
            lost -= {name for name in written_hints(base) if _is_marked(base, name, "ClassVar")} - changes.assigned
    for name in sorted(lost):
        if is_unstored(cls, name) and not name.startswith("_"):
            yield lost_text(cls, name)
    mutable = {name for name in shared if _is_mutable(getattr(cls, name))}
    changed = changes.assigned_to_class | ((changes.mutated & mutable) - changes.initialized)
    for name in sorted(changed - lost):
        if not name.startswith("_") and not _is_marked(cls, name, "ClassVar"):
            yield shared_text(cls, name)


def is_unstored(cls: Any, name: str) -> bool:
    """Whether an attribute is not a field, and no descriptor such as a property manages it."""
    fields = cls.model_fields if issubclass(cls, pydantic.BaseModel) else [one.name for one in dataclasses.fields(cls)]
    found = next((vars(base)[name] for base in cls.__mro__ if name in vars(base)), None)
    return name not in fields and (type(found) is MemberDescriptorType or not hasattr(type(found), "__get__"))


class SharedAttributes:
    """Detects changes of the public class attributes of a state's classes, however they are made."""

    def __init__(self, classes: list[type]) -> None:
        self._copies = {(cls, name): _Copy(getattr(cls, name)) for cls in classes for name in _shared_names(cls)}

    def __bool__(self) -> bool:
        return bool(self._copies)

    def changed(self) -> list[str]:
        """Return a warning for each attribute that has changed since this method was last called."""
        texts = []
        for (cls, name), copy in self._copies.items():
            if not copy.matches(value := getattr(cls, name, None)):
                self._copies[cls, name] = _Copy(value)
                texts.append(shared_text(cls, name))
        return texts


class _Copy:
    """A copy of the built-in containers in a value."""

    def __init__(self, value: Any) -> None:
        self._value = value
        self._items_left = COPIED_ITEMS_MAX
        self._length = len(value) if isinstance(value, _CONTAINERS) else None
        self._contents = self._copied(_contents(value), 0)

    def matches(self, value: Any) -> bool:
        if value is not self._value or (self._length is not None and len(value) != self._length):
            return False
        try:
            return self._items_left < 0 or (contents := _contents(value)) is self._contents or bool(contents == self._contents)
        except Exception:  # `==` runs only on items that were replaced, such as arrays.
            return False

    def _copied(self, value: Any, depth: int) -> Any:
        if not isinstance(value, _CONTAINERS):
            return value
        self._items_left -= len(value) + depth
        if self._items_left < 0:
            return None
        if isinstance(value, dict):
            return {key: self._copied(one, depth + 1) for key, one in value.items()}
        if isinstance(value, list):
            return [self._copied(one, depth + 1) for one in value]
        return value.copy()


def _contents(value: Any) -> Any:
    return getattr(value, "__dict__", value) if is_record(type(value)) else value


def _shared_names(cls: type) -> list[str]:
    """Return the public class attributes that hold data, and are neither fields nor `ClassVar`s. A model cannot have any."""
    names = {name: None for base in own_bases(cls) if not issubclass(base, pydantic.BaseModel) for name in vars(base)}
    return [
        name
        for name in names
        if not name.startswith("_")
        and is_unstored(cls, name)
        and not (callable(value := getattr(cls, name, len)) or type(value) is MemberDescriptorType)
        and not _is_marked(cls, name, "ClassVar")
    ]


def _is_mutable(value: Any) -> bool:
    return isinstance(value, _CONTAINERS) or is_record(type(value)) or is_array(type(value))


def _is_marked(cls: type, name: str, marker: str) -> bool:
    """Whether an attribute's hint, which may be postponed, is `ClassVar` or `Final`."""
    hints = (written_hints(base).get(name) for base in own_bases(cls))
    return any(re.match(rf"['\"]?(\w+\.)?{marker}\b", str(hint)) for hint in hints)


def _is_written(function: Any) -> bool:
    """Whether this is a function of the user, and not one that `@dataclass` has generated."""
    return inspect.isfunction(function) and not function.__code__.co_filename.startswith("<string")


def _is_undecorated(cls: type) -> bool:
    return "__dataclass_fields__" not in vars(cls) and not issubclass(cls, pydantic.BaseModel)


def _undecorated_owner(cls: type, name: str) -> type | None:
    owners = (base for base in own_bases(cls) if _is_undecorated(base) and name in written_hints(base))
    return None if _is_marked(cls, name, "ClassVar") else next(owners, None)
