"""Finds what exists outside a call, and may change or differ between workers although the call's method is deterministic.

These are the worker's resources, the objects in a module's variables, and the variables around the method's own definition.
"""

import gc
import sys
from collections.abc import Collection, Iterable
from contextlib import suppress
from functools import cached_property
from types import AsyncGeneratorType, CoroutineType, FrameType, FunctionType, GeneratorType, ModuleType
from typing import Any, Final

from trilogue.values.class_changes.classes import is_own_package
from trilogue.values.value_format import PRIMITIVES

OBJECTS_MAX: Final = 2_000
_RUNNING_CODE: Final = (FrameType, CoroutineType, GeneratorType, AsyncGeneratorType)
_RUNTIME_PACKAGES: Final = ("trilogue", "asyncio", "_asyncio", "uvloop", "_contextvars", "concurrent", "threading", "logging")
_CLOSED_PACKAGES: Final = (*_RUNTIME_PACKAGES, "_pytest")  # In a test, its objects lead to those of all other tests.


class Surroundings:
    """The surroundings of the code of one handler function or actor class. They are looked up once, when first needed."""

    def __init__(self, code: Any = None, resources: Collection[Any] = ()) -> None:
        self.code = code
        self._resources = resources
        self._modules: dict[str, set[int]] = {}

    @cached_property
    def resource_ids(self) -> set[int]:
        """The ids of the resources. Equal numbers may be one object, so those are left out."""
        return {id(one) for one in self._resources if one is not None and type(one) not in (bool, int)}

    def has_variable(self, cell: Any) -> bool:
        return id(cell) in self._enclosing

    def has_object(self, value: Any) -> bool:
        """Return whether a function or an instance is held by a variable outside the call, or by an attribute of such a one."""
        if type(value) is FunctionType:
            if "<locals>" not in value.__qualname__:
                return True
            if value.__qualname__.startswith(f"{getattr(self.code, '__qualname__', '')}."):  # The code itself has made it.
                return False
        modules = {getattr(self.code, "__module__", ""), getattr(value, "__module__", "")}
        return id(value) in self._enclosing or any(id(value) in self._held_by(name) for name in modules)

    def reachable(self) -> set[int]:
        """Return the ids of all objects that lie outside the call, at any depth. This takes much longer than `has_object`."""
        return reachable_from([self.code, sys.modules.get(getattr(self.code, "__module__", "")), *self._resources])

    @cached_property
    def _enclosing(self) -> set[int]:
        """The ids of the variables that the code captures, and of all that those lead to."""
        classes = self.code.__mro__[:-1] if isinstance(self.code, type) else ()
        members = [self.code, *(getattr(one, "__func__", one) for one in _attributes_of(classes, type))]
        waiting = [one for one in members if type(one) is FunctionType and one.__closure__]
        found: set[int] = set()
        for one in waiting:
            if id(one) not in found and len(found) < OBJECTS_MAX:
                found.add(id(one))
                if type(one) is not FunctionType:
                    waiting += _attributes_of([one])
                    continue
                for cell in one.__closure__ or ():
                    found.add(id(cell))
                    with suppress(ValueError):  # The variable is not bound yet.
                        waiting.append(cell.cell_contents)
        return found

    def _held_by(self, name: str) -> set[int]:
        if name not in self._modules:
            values = [*self._resources, *_attributes_of([sys.modules.get(name)], ModuleType)]
            self._modules[name] = {*map(id, values), *map(id, _attributes_of(values))}
        return self._modules[name]


def reachable_from(roots: list[Any]) -> set[int]:
    """Return the ids of these objects and of all that they hold, except through libraries' code or running code."""
    found: set[int] = set()
    while roots:
        new = {id(one): one for one in roots if type(one) not in PRIMITIVES}
        roots = [inner for address in new.keys() - found for inner in _held_in(new[address])]
        found.update(new)
    return found


def _held_in(owner: Any) -> list[Any]:
    cls = type(owner)
    if cls is FunctionType:
        variables = owner.__globals__ if _is_own_module(owner.__globals__) else None
        return [variables, owner.__closure__, owner.__defaults__, owner.__kwdefaults__, vars(owner)]
    if issubclass(cls, type):
        module = sys.modules.get(owner.__module__) if type(owner.__module__) is str else None
        is_own = module is None or _is_own_module(vars(module))
        return [*vars(owner).values(), *owner.__bases__] if is_own else []
    if issubclass(cls, ModuleType):
        is_own = _is_own_module(vars(owner))
        values = [] if vars(owner).get("__name__") in sys.stdlib_module_names else [*vars(owner).values()]
        return [one for one in values if is_own or not issubclass(type(one), ModuleType)]
    is_closed = cls in _RUNNING_CODE or str(cls.__module__).partition(".")[0] in _CLOSED_PACKAGES
    return [] if is_closed else gc.get_referents(owner)


def _is_own_module(variables: dict[str, Any]) -> bool:
    return is_own_package(variables.get("__package__")) and variables.get("__name__") not in sys.stdlib_module_names


def _attributes_of(owners: Iterable[Any], kind: type | None = None) -> list[Any]:
    """Return the values in the `__dict__` of those owners that are of this kind, or else neither classes nor modules."""
    found: list[Any] = []
    for owner in owners:
        cls = type(owner)
        if cls.__dictoffset__ and (issubclass(cls, kind) if kind else not issubclass(cls, type | ModuleType)):
            with suppress(Exception):  # A lazy proxy must not be woken, and may have no such attribute.
                found += [*(vars(owner) if kind else object.__getattribute__(owner, "__dict__")).values()]
    return found
