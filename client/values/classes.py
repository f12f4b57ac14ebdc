"""Maps classes to stored names and back. A name is looked up among the already loaded classes; nothing is imported."""

from __future__ import annotations

import sys
from collections.abc import Iterator
from types import MemberDescriptorType
from typing import Any, cast
from weakref import WeakValueDictionary

from trilogue.client.values.value_format import BadValue

_known: WeakValueDictionary[str, type] = WeakValueDictionary()


def name_of(cls: type) -> str:
    """Return the name under which `class_named` finds the class."""
    name = f"{cls.__module__}:{cls.__qualname__}"
    _known[name] = cls
    return name


def class_named(name: str) -> type:
    """Return the loaded class with this name, or raise `BadValue`."""
    module, _, qualname = name.partition(":")
    found: Any = sys.modules.get(module)
    for part in qualname.split("."):
        found = getattr(found, "__dict__", {}).get(part)  # getattr(found, part) could trigger a lazy import
    if not isinstance(found, type):
        found = _known.get(name) or _search(module, qualname)
        if found is None:
            raise BadValue(f"the class {module}.{qualname} is not loaded: import it where the handler is defined")
        _known[name] = found
    if hasattr(found, "__del__"):
        raise BadValue(f"{qualname} has a finalizer, so it cannot be stored")
    return cast(type, found)


def _search(module: str, qualname: str) -> type | None:
    """Search all loaded classes for one that is not an attribute of its module.

    The class may be defined in a function, pickled by value by Ray, or defined in a script that is also imported.
    """
    namesakes = [cls for cls in _all_classes() if type.__getattribute__(cls, "__qualname__") == qualname]
    if exact := [cls for cls in namesakes if cls.__module__ == module]:
        return exact[0]
    moved = [cls for cls in namesakes if "__main__" in (module, cls.__module__)]
    return moved[0] if len(moved) == 1 else None


def _all_classes() -> Iterator[type]:
    """Yield every class. Among the subclasses of one class, the newest comes first."""
    seen: set[int] = set()
    stack: list[type] = [object]
    while stack:
        if id(cls := stack.pop()) not in seen:
            seen.add(id(cls))
            yield cls
            stack += type.__subclasses__(cls)


def slots_of(cls: type) -> dict[str, Any]:
    """Return the descriptors of the slots of a class and its bases."""
    members = ((name, one) for base in cls.__mro__ for name, one in vars(base).items() if type(one) is MemberDescriptorType)
    return {name: one for name, one in members if not name.startswith("__")}


def attributes_of(value: object) -> dict[str, Any]:
    """Return what an instance holds in its `__dict__` and its slots."""
    slots = {name: getattr(value, name) for name in slots_of(type(value)) if hasattr(value, name)}
    own = getattr(value, "__dict__", {})
    return slots if own is value else {**own, **slots}


def set_attributes(value: object, attributes: dict[str, Any]) -> None:
    """Restore the attributes from `attributes_of`, without running any property or `__setattr__` of the class."""
    slots = slots_of(type(value)) if attributes else {}
    for name, one in attributes.items():
        if name in slots:
            slots[name].__set__(value, one)
        else:
            vars(value)[name] = one
