"""Maps classes to stored names and back. A name is looked up among the already loaded classes; nothing is imported.

A class has *moved* if its stored module is gone or no longer defines it. It is then the only loaded class with its qualified
name. The classes of other libraries do not count, because names such as `Status` or `TimeoutError` are common there.
"""

from __future__ import annotations

import re
import sys
from collections.abc import Callable, Iterator
from importlib.machinery import PathFinder
from types import MemberDescriptorType
from typing import Any, Final, cast
from weakref import WeakSet, WeakValueDictionary

from trilogue.client.values.annotations import is_importable
from trilogue.client.values.value_format import BadValue

NAMES_CACHED_MAX: Final = 65_536  # A caller can invent any number of former modules for a class.
_INSTALLED: Final = re.compile(r"[/\\](?:site|dist)-packages[/\\]")
_known: WeakValueDictionary[str, type] = WeakValueDictionary()
_once_importable: WeakSet[type] = WeakSet()


def name_of(cls: type) -> str:
    """Return the name under which `class_named` finds the class."""
    name = f"{cls.__module__}:{cls.__qualname__}"
    if _known.get(name) is not cls:
        _remember(name, cls)
    return name


def class_named(name: str, fits: Callable[[type], bool] = lambda _: True) -> type:
    """Return the loaded class with this name, or raise `BadValue`. Only a class that `fits` can be the one that has moved."""
    module, _, qualname = name.partition(":")
    found: Any = sys.modules.get(module)
    for part in qualname.split("."):
        found = getattr(found, "__dict__", {}).get(part)  # getattr(found, part) could trigger a lazy import
    if not isinstance(found, type):
        found = _known.get(name)
        if found is None or _is_replaced(found):
            found = _search(module, qualname, fits)
            _remember(name, found)
    if hasattr(found, "__del__"):
        raise BadValue(f"{qualname} has a finalizer, so it cannot be stored")
    return cast(type, found)


def _remember(name: str, cls: type) -> None:
    if len(_known) >= NAMES_CACHED_MAX:
        _known.clear()
    _known[name] = cls
    if is_importable(cls):
        _once_importable.add(cls)


def _is_replaced(cls: type) -> bool:
    """Whether the class is left over from a module that was unloaded or loaded again, as in a test of a deploy."""
    return cls in _once_importable and not is_importable(cls)


def _search(module: str, qualname: str, fits: Callable[[type], bool]) -> type:
    """Search all loaded classes for one that is not an attribute of its stored module, or raise `BadValue`.

    The class may be defined in a function, pickled by value by Ray, or defined in a script that is also imported.
    """
    namesakes = [cls for cls in _all_classes() if type.__getattribute__(cls, "__qualname__") == qualname]
    exact = [cls for cls in namesakes if cls.__module__ == module]
    if exact and not _is_replaced(exact[0]):
        return exact[0]
    if not exact and len(in_script := [cls for cls in namesakes if "__main__" in (module, cls.__module__)]) == 1:
        return in_script[0]
    others = [cls for cls in namesakes if _may_move(module, str(cls.__module__)) and fits(cls) and not _is_replaced(cls)]
    moved = {cls.__module__: cls for cls in (*reversed(others), *filter(is_importable, others))}  # The best of each module.
    if moved and not _may_define(module, qualname):
        if len(moved) == 1:
            return moved.popitem()[1]
        text = f"the class {module}.{qualname} has moved, and {' and '.join(sorted(moved))} each have a class of that name"
        raise BadValue(f"{text}: import the right one in {module}, and import {module} where the handler is defined")
    if exact:
        return exact[0]
    advice = "import it where the handler is defined. If it was renamed, keep its former name as an alias"
    raise BadValue(f"the class {module}.{qualname} is not loaded: {advice}")


def _may_move(source: str, target: str) -> bool:
    """Whether a class may have moved from one module to the other: within a package, or to the user's own code."""
    packages = {source.partition(".")[0], target.partition(".")[0]}
    if "trilogue" in packages or packages & sys.stdlib_module_names:
        return False
    return len(packages) == 1 or not _INSTALLED.search(str(getattr(sys.modules.get(target), "__dict__", {}).get("__file__")))


def _may_define(module: str, qualname: str) -> bool:
    """Whether the module is only not imported yet, and seems to define the class. This runs none of its code."""
    if module in sys.modules:
        return False
    spec, path, parts = None, None, module.split(".")
    for count, part in enumerate(parts, 1):
        if (loaded := getattr(sys.modules.get(".".join(parts[:count])), "__dict__", {}).get("__path__")) is not None:
            path = [*loaded]
        elif part.isidentifier() and (spec := PathFinder.find_spec(part, path)) is not None:
            path = [*(spec.submodule_search_locations or ())]
        else:
            return False
    if spec is None or spec.loader is None or not spec.origin:
        return False
    try:
        source = cast(Any, spec.loader).get_source(spec.name)
    except Exception:  # The loader need not be that of a readable file.
        return True
    name = re.escape(re.split(r"[.\[]", qualname)[0])
    return source is None or re.search(rf"^\s*(?:(?:class|def)\s+{name}\b|{name}\s*=)", source, re.MULTILINE) is not None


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
