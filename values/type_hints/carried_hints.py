"""Lets the resolved hints of classes travel with a pickle.

Ray pickles a script's classes by value. Their hints may be text, which names things that only the script has. Without its hint,
a stored `Decimal` is only text. So an actor class carries the hints of all classes that it declares.
"""

import sys
import traceback
import typing
from collections.abc import Iterable
from typing import Any, get_args, get_origin

from trilogue.values.type_hints.annotations import (
    annotations_of,
    is_alias,
    is_importable,
    substituted,
    variables_of,
    with_arguments,
    written_hints,
)
from trilogue.values.type_hints.hints import ALIAS_DEPTH_MAX, Hint
from trilogue.values.type_hints.models import hints_within


class CarriedHints(dict[type, dict[str, Any]]):
    """The hints that each class itself declares. It is unpickled as a plain dict."""

    def __reduce__(self) -> tuple[Any, ...]:
        return dict, ([*self.items()],)


def declared_classes(hints: Iterable[Any]) -> list[type]:
    """Return the classes that these hints name at any depth, and their bases, except those of the standard library."""
    options = (option for hint in hints for one in hints_within(Hint(hint), enters_records=True) for option in one.options)
    named = (cls for one in options for cls in (one.cls, get_origin(one.source) or one.source) if isinstance(cls, type))
    bases = dict.fromkeys(base for cls in named for base in cls.__mro__)
    return [cls for cls in bases if _package_of(cls) not in sys.stdlib_module_names or cls.__module__ == "__main__"]


def hints_to_carry(owner: type, hints: Iterable[Any]) -> CarriedHints:
    """Return the hints of `owner`, and of the classes that it and these hints name, as far as they may be pickled by value."""
    carried, waiting = CarriedHints(), declared_classes([owner, *hints]) if _is_in_cloudpickle() else []
    while waiting:
        cls = waiting.pop()
        may_travel = _package_of(cls) in ("__main__", _package_of(owner)) or not is_importable(cls)
        if may_travel and cls not in carried and (own := written_hints(cls)):
            resolved = annotations_of(cls)
            carried[cls] = {name: _portable(resolved[name], 0) for name in own}
            waiting += declared_classes(resolved.values())  # The class's codec may be older than a class that it names.
    return carried


def _is_in_cloudpickle() -> bool:
    """Python's own pickler sends all classes by name, and would refuse a hint that has a lambda."""
    return any("cloudpickle" in frame.f_globals.get("__name__", "") for frame, _ in traceback.walk_stack(sys._getframe()))


def _package_of(cls: type) -> str:
    return cls.__module__.partition(".")[0]


def _portable(hint: Any, depth: int) -> Any:
    """Return an equivalent hint without a `NewType` or an alias, which are pickled only by their names."""
    origin: Any = get_origin(hint)
    if isinstance(hint, typing.NewType):
        return _portable(hint.__supertype__, depth)
    if is_alias(alias := origin or hint):
        value = substituted(alias.__value__, variables_of(hint))
        return _portable(value, depth + 1) if depth < ALIAS_DEPTH_MAX else Any
    return with_arguments(hint, tuple(_portable(one, depth) for one in get_args(hint)))
