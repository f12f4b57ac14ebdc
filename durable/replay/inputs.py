"""Decides whether two uses of a step's name mean the same work: the same function with equal arguments.

A loop may rebind a captured variable, or change an argument in place. So the inputs are copied when a step is requested, and
the copies are compared. The comparison ignores changes that a step makes to its own inputs, such as appending to a log.
After many steps, only the length and the ends of a large container are copied, so that a growing argument costs linear time.
"""

from __future__ import annotations

import dataclasses
from collections import deque
from collections.abc import Iterator, Mapping
from functools import lru_cache, partial
from itertools import islice
from types import BuiltinMethodType, CellType, CodeType, FunctionType, MethodType
from typing import Any, Final, NamedTuple

from trilogue.client.values.value_format import PRIMITIVES

_DEPTH_MAX: Final = 32
WHOLE_COPIES_STEPS_MAX: Final = 100
END_ITEMS: Final = 16
CACHED_CODE_OBJECTS_MAX: Final = 1_024


class Input(NamedTuple):
    """A step's argument or captured variable. `version` counts how often the handler had changed it before the step."""

    value: Any
    snapshot: Any
    version: int


class Inputs:
    """The inputs of the steps of one attempt."""

    def __init__(self) -> None:
        self._latest: dict[int, Input] = {}
        self._steps = 0

    def observe(self, work: partial[Any]) -> list[Input]:
        """Return the inputs of a step that is requested now."""
        found = []
        self._steps += 1
        for value in _parts(work):
            snapshot, last = self._copy(value), self._latest.get(id(value))
            version = 0 if last is None else last.version + (last.snapshot != snapshot)
            self._latest[id(value)] = Input(value, snapshot, version)
            found.append(self._latest[id(value)])
        return found

    def accept_changes(self, inputs: list[Input]) -> None:
        """Record the changes that a step has just made to its own inputs."""
        for one in inputs:
            if type(one.value) not in PRIMITIVES:
                self._latest[id(one.value)] = Input(one.value, self._copy(one.value), self._latest[id(one.value)].version)

    def _copy(self, value: Any) -> Any:
        if type(value) in PRIMITIVES:
            return value
        if type(value) is CodeType:
            return _code_contents(value)
        seen = _Seen()
        seen.is_whole = self._steps <= WHOLE_COPIES_STEPS_MAX
        return _snapshot(value, seen)


def are_same(first: list[Input], second: list[Input]) -> bool:
    """Whether two steps have the same function and equal arguments."""
    return len(first) == len(second) and all(
        one.snapshot == other.snapshot or (one.value is other.value and one.version == other.version)
        for one, other in zip(first, second, strict=True)
    )


def _parts(function: Any) -> Iterator[Any]:
    """Yield everything that determines what a call of `function` does."""
    if isinstance(function, partial):
        yield from _parts(function.func)
        yield from (len(function.args), *function.args)
        for name in sorted(function.keywords):
            yield from (name, function.keywords[name])
    elif isinstance(function, MethodType):
        yield from (*_parts(function.__func__), function.__self__)
    elif isinstance(function, BuiltinMethodType):
        yield from (function.__qualname__, _Opaque(function.__self__, by_identity=True))
    elif isinstance(function, FunctionType):
        yield from (function.__code__, id(function.__globals__), *(function.__defaults__ or ()))
        yield from (*(function.__kwdefaults__ or {}).values(), *(function.__closure__ or ()))
    else:
        yield function


@dataclasses.dataclass(eq=False)
class _Opaque:
    """An object whose contents are not copied. Two such objects count as different if `==` raises or gives no truth value."""

    value: Any
    by_identity: bool = False

    def __eq__(self, other: object) -> bool:
        try:
            return isinstance(other, _Opaque) and (
                self.value is other.value or (not self.by_identity and bool(self.value == other.value))
            )
        except Exception:
            return False


class _Seen(dict[int, tuple[Any, Any]]):
    """The objects that one snapshot has met, with their copies."""

    is_whole = True


@dataclasses.dataclass(eq=False)
class _Large:
    """A large container. `whole` is None if only its outline was copied."""

    outline: Any
    whole: Any

    def __eq__(self, other: object) -> bool:
        if not isinstance(other, _Large):
            return False
        return bool(self.outline == other.outline if self.whole is None or other.whole is None else self.whole == other.whole)


def _snapshot(value: Any, seen: _Seen, depth: int = 0) -> Any:
    """Return a snapshot of the value's current contents. Snapshots can be compared with `==`."""
    if type(value) in PRIMITIVES:
        return value
    if id(value) not in seen:
        seen[id(value)] = value, "cycle"
        seen[id(value)] = value, _Opaque(value) if depth > _DEPTH_MAX else _bounded(value, seen, depth + 1)
    _, snapshot = seen[id(value)]
    return snapshot


def _bounded(value: Any, seen: _Seen, depth: int) -> Any:
    if not isinstance(value, dict | list | tuple | deque | set) or len(value) <= 2 * END_ITEMS:
        return _contents(value, seen, depth)
    items = value.items() if isinstance(value, dict) else () if isinstance(value, set) else value
    ends = [*islice(items, END_ITEMS), *islice(reversed(items), END_ITEMS)]
    outline = len(value), [_snapshot(one, seen, depth) for one in ends]
    return _Large(outline, _contents(value, seen, depth) if seen.is_whole else None)


@lru_cache(CACHED_CODE_OBJECTS_MAX)
def _code_contents(code: CodeType) -> Any:
    constants = repr([one for one in code.co_consts if type(one) is not CodeType])
    return code.co_code, code.co_names, constants, [_code_contents(one) for one in code.co_consts if type(one) is CodeType]


def _contents(value: Any, seen: _Seen, depth: int) -> Any:
    copy, cls = partial(_snapshot, seen=seen, depth=depth), type(value)
    if cls is CellType:
        try:
            return copy(value.cell_contents)
        except ValueError:  # the variable is not bound yet
            return CellType
    if cls is CodeType:
        return _code_contents(value)
    if isinstance(value, partial | MethodType | BuiltinMethodType | FunctionType):
        return "function", [*map(copy, _parts(value))]
    if isinstance(value, dict):
        return dict, {key: copy(one) for key, one in [*value.items()]}
    if isinstance(value, list | tuple | deque):
        return cls, [*map(copy, [*value])]
    if isinstance(value, set | bytearray):
        return value.copy()
    if hasattr(cls, "__pydantic_fields_set__") or (dataclasses.is_dataclass(cls) and cls is not _Opaque):
        names = [one.name for one in dataclasses.fields(value)] if dataclasses.is_dataclass(cls) else [*dict(value)]
        return cls, {name: copy(getattr(value, name, None)) for name in names}
    if cls.__module__ == "numpy" and cls.__name__ == "ndarray":
        return value.shape, str(value.dtype), value.tobytes()
    if cls is _Opaque:
        return value
    attributes = getattr(value, "__dict__", None)
    public = [*attributes.items()] if isinstance(attributes, Mapping) and not isinstance(value, type) else []
    return _Opaque(value), {name: one for name, one in public if type(one) in PRIMITIVES and not name.startswith("_")}
