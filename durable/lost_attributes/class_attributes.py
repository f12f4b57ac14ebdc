"""Finds the class attributes of a state's classes that are used as if they were fields. Constants and `ClassVar`s are fine."""

import contextlib
import dataclasses
import re
import sys
from collections.abc import Iterator
from typing import Any, get_origin

import pydantic

from trilogue.durable.lost_attributes.snapshots import CONTAINERS, Snapshot, is_managed
from trilogue.values.class_changes.classes import is_own_package
from trilogue.values.type_hints.annotations import written_hints
from trilogue.values.type_hints.hints import Hint, is_record, members_of
from trilogue.values.type_hints.models import RecordSchema
from trilogue.values.value_format import PRIMITIVES

type Baseline = list[tuple[type, str, Any, Snapshot | None]]
"""Each class attribute, with its value and the contents of that."""


def is_own_class(cls: type, kind: type) -> bool:
    """Whether a class within a state of class `kind` is the user's own. What a library's class keeps private is its affair."""
    if cls.__module__.partition(".")[0] == kind.__module__.partition(".")[0]:
        return True
    return is_own_package(getattr(sys.modules.get(cls.__module__), "__package__", None))


def lost_text(cls: type, name: str) -> str:
    """Describe an attribute of an instance that is not stored."""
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
    """Describe an attribute of a class that is changed."""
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
    """Return the class and its bases, without those of Python and pydantic."""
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
