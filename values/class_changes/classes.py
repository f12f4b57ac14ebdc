"""Maps classes to stored names and back. A name is looked up among the loaded classes; only `imported_class` imports.

A class has *moved* if its stored module is gone or no longer defines it. It is then the only loaded class with its qualified
name. Names such as `Status` are common in libraries, so a class in another package counts only if that package defines a
handler, or if such a package has imported the class by its name.
"""

import importlib
import logging
import sys
from collections.abc import Callable, Iterator
from contextlib import suppress
from importlib.machinery import PathFinder
from types import MemberDescriptorType
from typing import Any, Final
from weakref import WeakSet, WeakValueDictionary

from trilogue.values.type_hints.annotations import globals_of, is_importable
from trilogue.values.value_format import BadValue

logger = logging.getLogger(__name__)

NAMES_CACHED_MAX: Final = 65_536  # A caller can invent any number of former modules for a class.
_STORED_AS: Final = {
    "trilogue.client.commit_io.amending:CommitConflict": "trilogue.client.commits.amending:CommitConflict",
    "trilogue.durable.handlers.event:Event": "trilogue.client.handlers.calls:Event",
    "trilogue.durable.handlers.event:EventWithHeaders": "trilogue.client.handlers.calls:EventWithHeaders",
    "trilogue.durable.retries:RetryPolicy": "trilogue.client.handlers.retries:RetryPolicy",
    "trilogue.durable.retries:DeadLetter": "trilogue.client.handlers.retries:DeadLetter",
    "trilogue.durable.management.rebuilding:RebuildReport": "trilogue.client.management.rebuilding:RebuildReport",
    "trilogue.durable.catalogue.entries:NotInCatalogue": "trilogue.client.catalogue.entries:NotInCatalogue",
    "trilogue.values.value_format:BadValue": "trilogue.client.values.value_format:BadValue",
    "trilogue.values.value_format:Mismatch": "trilogue.client.values.value_format:Mismatch",
    "trilogue.values.large.size_bounds:FarTooLarge": "trilogue.client.values.large.size_bounds:FarTooLarge",
}
"""Our own classes whose stored name is not their path. These names are fixed, because a replay compares encoded arguments."""
_PATH_OF: Final = {stored: path for path, stored in _STORED_AS.items()}
_handler_packages: set[str] = set()
_known: WeakValueDictionary[str, type] = WeakValueDictionary()
_once_importable: WeakSet[type] = WeakSet()
_unlisted: WeakSet[type] = WeakSet()
_accounted_for: WeakSet[type] = WeakSet()


def name_of(cls: type) -> str:
    path = f"{cls.__module__}:{cls.__qualname__}"
    name = _STORED_AS.get(path, path)
    if _known.get(name) is not cls and cls not in _unlisted:
        _remember(name, cls)
    return name


def unlisted(cls: type) -> type:
    """Return the class, which no name will lead to."""
    _unlisted.add(cls)
    return cls


def note_declared(cls: type) -> None:
    """Note a class that a hint declares. Each process that has the hint has the class too."""
    _accounted_for.add(cls)


def warn_if_transient(cls: type) -> None:
    """Warn once if the class of a stored instance may be missing in another process. Only running its function can tell."""
    if cls in _accounted_for:
        return
    _accounted_for.add(cls)
    is_at_home = cls.__module__ != "__main__" and cls.__module__ in sys.modules  # Otherwise it may have arrived by value.
    is_generic = bool(getattr(cls, "__pydantic_generic_metadata__", {}).get("origin"))
    if is_importable(cls) or is_generic or not (is_at_home or "<locals>" in cls.__qualname__):
        return
    if not any(one is cls for module in [*sys.modules] for one in [*globals_of(module).values()]):
        text = "a stored value has the class %s.%s, which a function has made. After a restart, the value cannot be loaded"
        advice = "define the class at the top level of a module, or convert the value"
        logger.warning(f"{text} until that function has run again: {advice}", cls.__module__, cls.__qualname__)


def note_handler_in(module: str) -> None:
    """Note a module that defines a handler or an actor class. Its package is the user's own."""
    package = module.partition(".")[0]
    if package != "trilogue" and package not in sys.stdlib_module_names:  # The benchmarks define handlers too.
        _handler_packages.add(package)


def is_own_package(package: str | None) -> bool:
    """Return whether a module with this `__package__` is the user's own: it belongs to no package, or to one with a handler."""
    return not package or package.partition(".")[0] in _handler_packages


def class_named(name: str, fits: Callable[[type], bool] = lambda _: True) -> type:
    """Return the loaded class with this name, or raise `BadValue`. Only a class that `fits` can be the one that has moved."""
    module, _, qualname = name.partition(":")
    if (found := _attribute(name)) is None:
        found = _known.get(name)
        if found is None or _is_replaced(found):
            is_removed = found is not None and module != "__main__" and module in sys.modules  # By a later deploy.
            found = _search(module, qualname, fits, is_removed)
            _remember(name, found)
    if hasattr(found, "__del__"):
        raise BadValue(f"{qualname} has a finalizer, so it cannot be stored")
    return found


def known_class(name: str) -> type | None:
    """Like `class_named`, but return None where that would search."""
    found = _attribute(name) or _known.get(name)
    return None if found is None or _is_replaced(found) or hasattr(found, "__del__") else found


def imported_class(name: str, fits: Callable[[type], bool]) -> type:
    """Like `class_named`, but import the class's module if necessary. Only a worker may have written this name.

    A step may have imported the module within its function, and a replay does not run that step.
    """
    module, _, qualname = name.partition(":")
    is_library = module in sys.stdlib_module_names or not is_own_package(globals_of(module).get("__package__"))
    if module in sys.modules and is_library:
        with suppress(ImportError):  # This waits for a step's thread that is importing the library. A program may never finish.
            importlib.import_module(module)
    try:
        return class_named(name, fits)
    except BadValue:
        if "__main__" in module.split(".") or not _is_only_unimported(module):
            raise
    try:
        importlib.import_module(module)
    except (Exception, SystemExit) as error:
        raise BadValue(f"the class {module}.{qualname} is not loaded, and importing {module} raises {error!r}") from error
    return class_named(name, fits)


def _attribute(name: str) -> type | None:
    module, _, qualname = _PATH_OF.get(name, name).partition(":")
    found: Any = sys.modules.get(module)
    for part in qualname.split("."):
        found = getattr(found, "__dict__", {}).get(part)  # getattr(found, part) could trigger a lazy import
    return found if isinstance(found, type) else None


def why_lost(name: str) -> str | None:
    """Return why an exception class of the user's own code cannot be found. Libraries and functions may create theirs later."""
    module, _, qualname = name.partition(":")
    package = module.partition(".")[0]
    is_single = package in sys.modules and package not in sys.stdlib_module_names and "__path__" not in globals_of(package)
    if (package in _handler_packages or is_single) and qualname.isidentifier() and not _is_only_unimported(module):
        try:
            class_named(name, lambda cls: issubclass(cls, BaseException))
        except BadValue as error:
            return str(error)
    return None


def _remember(name: str, cls: type) -> None:
    if len(_known) >= NAMES_CACHED_MAX:
        _known.clear()
    _known[name] = cls
    if is_importable(cls):
        _once_importable.add(cls)


def _is_replaced(cls: type) -> bool:
    """Whether the class is left over from a module that was unloaded or loaded again, as in a test of a deploy."""
    return cls in _once_importable and not is_importable(cls)


def _search(module: str, qualname: str, fits: Callable[[type], bool], is_removed: bool) -> type:
    """Search all loaded classes for one that is not an attribute of its stored module, or raise `BadValue`.

    The class may be defined in a function, pickled by value by Ray, or defined in a script that is also imported.
    """
    namesakes = [cls for cls in _all_classes() if type.__getattribute__(cls, "__qualname__") == qualname]
    namesakes = [cls for cls in namesakes if cls not in _unlisted]
    exact = [cls for cls in namesakes if cls.__module__ == module and not is_removed]
    if exact and not _is_replaced(exact[0]):
        return exact[0]
    if not exact and len(in_script := [cls for cls in namesakes if "__main__" in (module, cls.__module__)]) == 1:
        return in_script[0]
    others = [cls for cls in namesakes if _may_have_left(cls, module) and not (is_removed and cls.__module__ == module)]
    others = [cls for cls in others if fits(cls) and not _is_replaced(cls)]
    moved = {cls.__module__: cls for cls in (*reversed(others), *filter(is_importable, others))}  # The best of each module.
    if moved and _is_only_unimported(module):
        advice = f"import {module} where the handler is defined, or delete it"
        raise BadValue(f"the class {module}.{qualname} is not loaded: {advice}")
    if len(moved) == 1:
        return moved.popitem()[1]
    if moved:
        text = f"the class {module}.{qualname} has moved, and {' and '.join(sorted(moved))} each have a class of that name"
        raise BadValue(f"{text}: import the right one in {module}, and import {module} where the handler is defined")
    if exact:
        return exact[0]
    advice = "import it where the handler is defined. If it was renamed, keep its former name as an alias"
    raise BadValue(f"the class {module}.{qualname} is not loaded: {advice}")


def _may_have_left(cls: type, former_module: str) -> bool:
    """Whether a class may have moved here from that module."""
    former, package = former_module.partition(".")[0], str(cls.__module__).partition(".")[0]
    if "trilogue" in (former, package) or {former, package} & sys.stdlib_module_names:
        return False
    if package == former or package in _handler_packages or "__path__" not in globals_of(package):
        return True
    own = (module for module in [*sys.modules] if module.partition(".")[0] in _handler_packages)
    return any(one is cls for module in own for one in [*globals_of(module).values()])


def _is_only_unimported(module: str) -> bool:
    """Whether the module is not loaded but could be, so that it may still define the class. This runs none of its code."""
    if module in sys.modules:
        return False
    spec, path, parts = None, None, module.split(".")
    for count, part in enumerate(parts, 1):
        if (loaded := globals_of(".".join(parts[:count])).get("__path__")) is not None:
            path = [*loaded]
        elif part.isidentifier() and (spec := PathFinder.find_spec(part, path)) is not None:
            path = [*(spec.submodule_search_locations or ())]
        else:
            return False
    return spec is not None and bool(spec.origin)  # A folder that only has cached bytecode left has no origin.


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
    members = ((name, one) for base in cls.__mro__ for name, one in vars(base).items() if type(one) is MemberDescriptorType)
    return {name: one for name, one in members if not name.startswith("__")}


def attributes_of(value: object) -> dict[str, Any]:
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
