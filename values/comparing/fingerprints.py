"""Reduces a value to a small *fingerprint*, which tells whether a later value is equal, and keeps nothing large alive. Rules:

1. Containers, records and functions count by their contents. Contents that exceed `KEPT_BYTES_MAX` are replaced by their hash.
2. An array or a buffer counts by its checksum, which is computed in place. So does a table, whose outline is a sample of its
   rows. Once `TABLE_CELLS_READ_MAX` are read, only the outlines of further tables are.
3. An object whose `==` does not compare values, such as a client, counts by its identity.
4. Any other object is kept for its `==` if it is small. A large one counts by its hash, or by its state if reading
   that copies nothing, or else by its identity.
5. For rules 3 and 4, the object's public attributes count too, as far as they are numbers or text.
6. Ray creates a new object for each `actor.method`, `task.options(…)` or `handle.method`. Those count by their contents.

A collision of hashes can only hide a program's mistake.
"""

from __future__ import annotations

import dataclasses
import gc
import sys
from array import array
from collections import deque
from collections.abc import Hashable, Iterable
from contextlib import suppress
from datetime import date, time, timedelta
from functools import lru_cache, partial
from itertools import count, islice
from numbers import Number
from types import BuiltinMethodType, CellType, CodeType, FunctionType, MethodType, ModuleType
from typing import Any, Final, NamedTuple, cast
from uuid import UUID
from weakref import WeakValueDictionary

from zlib_ng.zlib_ng import crc32

from trilogue.values.tables.checksums import cells_in, checksum_of, is_mutable_table, sample_of
from trilogue.values.value_format import PRIMITIVES

KEPT_BYTES_MAX: Final = 4_096
BARE_ARGUMENTS_MAX: Final = 16
BARE_STRING_LENGTH_MAX: Final = 512
_BARE_INTEGER_MAX: Final = 1 << 128
END_ITEMS: Final = 16
CACHED_CODE_OBJECTS_MAX: Final = 1_024
TABLE_CELLS_READ_MAX: Final = 500_000_000
TABLE_READINGS_MIN: Final = 8  # However large a table is, this covers the first rounds of a loop.
_OBJECT_CELLS: Final = 20  # Reading an object takes about as long as reading this many numbers.
_CONTAINER_CELLS: Final = 2_000
_DEPTH_MAX: Final = 32
_ITEM_BYTES: Final = 32
_ARRAY_SLICE_ITEMS: Final = 65_536
_HASHED_CELLS: Final = (*PRIMITIVES, Number, date, time, timedelta, UUID)
_RENAMED: Final[dict[Any, Hashable]] = {-1: (int, "-1"), "": (str, 0)}  # Python hashes -1 like -2, and "" like 0.
_STATE_METHODS: Final = ("__reduce_ex__", "__reduce__", "__getstate__")
_MODULES_WITHOUT_COPIES: Final = ("types", "pyarrow.lib")  # The `__reduce_ex__` of their classes only refers to the data.
_SIGNS_OF_NATIVE_DATA: Final = ("shape", "nbytes", "__array_interface__", "__await__")  # `getsizeof` may not count such data.
_RAY_STUBS: Final = {  # For each module, the endings of the classes' names.
    "ray.actor": ("ActorMethod", "Wrapper"),
    "ray.remote_function": ("Wrapper",),
    "ray.util.scheduling_strategies": ("Strategy",),
}


class Fingerprint(NamedTuple):
    """The `outline` has only the length and the ends of each long container. `whole` is None if the rest was not read."""

    outline: Hashable
    whole: Hashable = None
    is_sampled: bool = False
    """Whether even `whole` has only a sample of a table's rows."""

    def matches(self, other: Fingerprint) -> bool:
        """Whether the two values were equal, as far as both were read."""
        if self.whole is not None and other.whole is not None and self.is_sampled == other.is_sampled:
            return self.whole == other.whole
        return self.outline is other.outline or self.outline == other.outline


class Fingerprints:
    """Takes fingerprints that can be compared with each other."""

    def __init__(self) -> None:
        self._alive: WeakValueDictionary[int, Any] | None = None
        self._serials: dict[int, int] = {}
        self._counter = count()
        self._table_cells = self._table_readings = 0

    def of(self, value: Any, *, is_whole: bool) -> Fingerprint:
        """Return the value's fingerprint. Unless `is_whole`, long containers cost no more time than short ones."""
        if type(value) is CodeType:
            return Fingerprint(_code_contents(value))
        if type(value) in PRIMITIVES and sys.getsizeof(value) <= KEPT_BYTES_MAX:
            return Fingerprint(value)
        reading = _Reading(self, is_whole=False)
        outline = reading.summary(value)
        has_time = self._table_cells < TABLE_CELLS_READ_MAX or self._table_readings < TABLE_READINGS_MIN
        if not (is_whole if reading.has_skipped else reading.has_sampled and has_time):
            return Fingerprint(outline)
        reading = _Reading(self, is_whole=True, samples=not has_time)
        whole = reading.summary(value)
        self._table_cells += reading.table_cells
        self._table_readings += bool(reading.table_cells)
        return Fingerprint(outline, whole, reading.has_sampled)

    def identity_of(self, value: Any) -> Hashable:
        """Return what only this object has. Its address does not suffice, because a later object can get the same one."""
        if self._alive is None:
            self._alive = WeakValueDictionary()
        if self._alive.get(address := id(value)) is not value:
            try:
                self._alive[address] = value
            except TypeError:
                return _Address(address, value if _is_small(value) else None)
            self._serials[address] = next(self._counter)
        return object, self._serials.get(address)


def parts_of(function: Any) -> list[Any]:
    """Return everything that determines what a call of `function` does."""
    if isinstance(function, partial):
        parts = [*parts_of(function.func), len(function.args), *function.args]
        for name in sorted(function.keywords) if function.keywords else ():
            parts += name, function.keywords[name]
        return parts
    if isinstance(function, FunctionType):
        return [function.__code__, id(function.__globals__), *captured_by(function)]
    if isinstance(function, MethodType):
        return [*parts_of(function.__func__), function.__self__]
    return [function]


def is_bare(work: partial[Any]) -> bool:
    """Return whether the work is a function that captures nothing, with a few positional numbers or short strings."""
    function = work.func
    if type(function) is not FunctionType or work.keywords or work.args[BARE_ARGUMENTS_MAX:]:
        return False
    if function.__closure__ or function.__defaults__ or function.__kwdefaults__:
        return False
    for value in work.args:
        if (cls := type(value)) is int:
            is_small = -_BARE_INTEGER_MAX <= value <= _BARE_INTEGER_MAX
        else:
            is_small = len(value) <= BARE_STRING_LENGTH_MAX if cls is str or cls is bytes else cls in PRIMITIVES
        if not is_small:
            return False
    return True


def captured_by(function: FunctionType) -> tuple[Any, ...]:
    """Return a function's defaults, and the cells of its captured variables."""
    keyword_defaults = function.__kwdefaults__.values() if function.__kwdefaults__ else ()
    return *(function.__defaults__ or ()), *keyword_defaults, *(function.__closure__ or ())


@dataclasses.dataclass(frozen=True, slots=True)
class _Address:
    """The identity of an object that allows no weak reference. While it is `kept`, no other object gets its address."""

    address: int
    kept: Any = dataclasses.field(compare=False)


class _Kept:
    """A small object. Two such objects count as different if `==` raises or gives no truth value."""

    __slots__ = ("_hash", "value")

    def __init__(self, value: Any, digest: int) -> None:
        self.value = value
        self._hash = digest

    def __hash__(self) -> int:
        return self._hash

    def __eq__(self, other: object) -> bool:
        try:
            return isinstance(other, _Kept) and (self.value is other.value or bool(self.value == other.value))
        except Exception:
            return False


class _Reading:
    """One pass over a value."""

    def __init__(self, fingerprints: Fingerprints, *, is_whole: bool, samples: bool = True) -> None:
        self.has_skipped = self.has_sampled = False
        self.table_cells = 0
        self._fingerprints = fingerprints
        self._samples = samples
        self._identity_of = fingerprints.identity_of
        self._is_whole = is_whole
        self._seen: dict[int, tuple[Any, Hashable, int]] = {}  # Each object, its summary, and the size of that.
        self._bytes = 0  # The size of the summary that is being built.
        self._depth = self._enclosing_tables = 0

    def summary(self, value: Any) -> Hashable:
        """Return the value's contents, or their hash if they are large (rule 1)."""
        if type(value) in PRIMITIVES:
            size_bytes = _ITEM_BYTES + (len(value) if isinstance(value, str | bytes) else 0)
            self._bytes += size_bytes if size_bytes <= KEPT_BYTES_MAX else _ITEM_BYTES
            return _RENAMED.get(value, value) if size_bytes <= KEPT_BYTES_MAX else (hash, hash(value))
        outer_bytes = self._bytes
        if id(value) not in self._seen:
            self._seen[id(value)] = value, "cycle", _ITEM_BYTES
            self._bytes = _ITEM_BYTES
            self._depth += 1
            contents: Any = type(value) if self._depth > _DEPTH_MAX else self._contents(value)
            self._depth -= 1
            is_small = self._bytes <= KEPT_BYTES_MAX
            self._seen[id(value)] = (value, contents, self._bytes) if is_small else (value, (hash, hash(contents)), _ITEM_BYTES)
        _, summary, size_bytes = self._seen[id(value)]
        self._bytes = outer_bytes + size_bytes
        return summary

    def _each(self, values: Iterable[Any]) -> tuple[Hashable, ...]:
        return tuple(map(self.summary, [*values]))

    def _contents(self, value: Any) -> Hashable:
        cls: Any = type(value)
        if cls is CellType:
            try:
                return self.summary(value.cell_contents)
            except ValueError:  # The variable is not bound yet.
                return CellType
        if cls is CodeType:
            return _code_contents(value)
        if cls is BuiltinMethodType:
            owner = value.__self__
            return value.__qualname__, self.summary(owner) if type(owner) in PRIMITIVES else self._identity_of(owner)
        if isinstance(value, partial | MethodType | FunctionType):
            return FunctionType, self._each(parts_of(value))
        if isinstance(value, dict | list | tuple | deque | set | frozenset):
            return self._items(value)
        if cls.__name__.endswith(_RAY_STUBS.get(cls.__module__, ())):  # Ray creates even some of these classes each time.
            return cls.__qualname__, self._each(vars(value).values())
        if (cls.__module__, cls.__name__) == ("ray.serve.handle", "DeploymentHandle"):
            return cls.__qualname__, self._each(map(vars(value).get, ("deployment_id", "handle_options")))
        if hasattr(cls, "__pydantic_fields_set__") or dataclasses.is_dataclass(cls):
            names = [one.name for one in dataclasses.fields(value)] if dataclasses.is_dataclass(cls) else sorted(dict(value))
            return cast(Any, cls), tuple(names), self._each(getattr(value, name, None) for name in names)
        if cls.__module__ == "numpy" and cls.__name__ == "ndarray":
            items = self.summary(value.ravel().tolist()) if value.dtype.hasobject else _checksum(value)
            return value.shape, str(value.dtype), items
        if isinstance(value, bytearray | memoryview | array) or (cls.__module__, cls.__name__) == ("pyarrow.lib", "Buffer"):
            with suppress(BufferError, ValueError):
                return bytearray, crc32(value)
        if hasattr(cls, "shape") and is_mutable_table(value):
            with suppress(Exception):  # A third party's dtype may raise anything.
                return self._table(value)
        attributes = getattr(value, "__dict__", None)
        named = [*attributes.items()] if isinstance(attributes, dict) else []
        public = ((name, one) for name, one in named if type(one) in PRIMITIVES and not str(name).startswith("_"))
        return self._other(value), frozenset((name, self.summary(one)) for name, one in public)

    def _table(self, table: Any) -> Hashable:
        rows = sample_of(table) if self._samples else table
        self.has_sampled |= rows is not table
        self.table_cells += cells_in(rows)
        return cast(Any, type(table)), table.shape, checksum_of(rows, self._cells), self.summary(getattr(table, "attrs", None))

    def _cells(self, cells: list[Any]) -> int:
        """Hash the objects in a part of a column. Their own reading forgets them afterwards."""
        self.table_cells += _OBJECT_CELLS * len(cells)
        if all(issubclass(cls, _HASHED_CELLS) and issubclass(cls, Hashable) for cls in {*map(type, cells)}):
            return hash(tuple(_renamed(cells)))
        reading = _Reading(self._fingerprints, is_whole=self._is_whole, samples=self._samples)
        reading._depth = _DEPTH_MAX if self._enclosing_tables > 1 else self._depth  # A table may contain itself.
        reading._enclosing_tables = self._enclosing_tables + 1
        digest = hash(reading._each(cells))
        self.has_sampled |= reading.has_sampled or reading.has_skipped
        self.table_cells += reading.table_cells + _CONTAINER_CELLS * len(reading._seen)
        return digest

    def _items(self, value: Any) -> Hashable:
        is_set = isinstance(value, set | frozenset)
        items = value.items() if isinstance(value, dict) else value
        if len(value) > 2 * END_ITEMS and not self._is_whole:
            self.has_skipped = True
            return len(value), self._each(() if is_set else [*islice(items, END_ITEMS), *islice(reversed(items), END_ITEMS)])
        if isinstance(value, dict):
            return dict, frozenset((self.summary(key), self.summary(one)) for key, one in [*items])
        if len(value) * _ITEM_BYTES > KEPT_BYTES_MAX and PRIMITIVES.issuperset(map(type, value)):
            return hash, hash(frozenset(_renamed(value)) if is_set else (type(value), tuple(_renamed(value))))
        return frozenset(self._each(value)) if is_set else (cast(Any, type(value)), self._each(value))

    def _other(self, value: Any) -> Hashable:
        """Apply rules 3 and 4."""
        cls: Any = type(value)
        is_elementwise = hasattr(cls, "shape") and hasattr(cls, "__truediv__") and hasattr(cls, "__len__")
        if cls.__eq__ is object.__eq__ or _is_mock(value) or (is_elementwise and not isinstance(value, str | bytes)):
            return self._identity_of(value)
        try:
            digest = hash(_RENAMED.get(value, value) if isinstance(value, Number) else value)
        except Exception:
            digest = None
        if isinstance(value, Number) or _is_small(value):
            return _Kept(value, digest or 0)
        if digest is not None:
            return hash, digest
        has_plain_state = all(getattr(cls, name) is getattr(object, name) for name in _STATE_METHODS)
        if has_plain_state or cls.__module__ in _MODULES_WITHOUT_COPIES:
            with suppress(Exception):
                _, *state = value.__reduce_ex__(5)
                return cls, self._each(state[:2])
        return self._identity_of(value)


def _renamed(items: Iterable[Hashable]) -> Iterable[Hashable]:
    """Replace the common values whose hashes collide. `items` is read twice."""
    return map(_RENAMED.get, items, items)


def _is_mock(value: Any) -> bool:
    """A mock would list the reading of its hash or its size among its calls."""
    return type(value).__module__ == "unittest.mock"


def _is_small(value: Any) -> bool:
    """Whether keeping the object keeps at most `KEPT_BYTES_MAX` alive."""
    left_bytes, waiting, seen = KEPT_BYTES_MAX, [value], set[int]()
    while waiting:
        one = waiting.pop()
        if type(one) is FunctionType:
            waiting += one.__closure__ or ()
        elif id(one) not in seen and not issubclass(type(one), type | ModuleType):  # Those outlive a call anyway.
            seen.add(id(one))
            if _is_mock(one) or any(hasattr(type(one), sign) for sign in _SIGNS_OF_NATIVE_DATA):
                return False
            if (left_bytes := left_bytes - sys.getsizeof(one, KEPT_BYTES_MAX)) <= 0:
                return False
            waiting += gc.get_referents(one)
    return True


def _checksum(numbers: Any) -> int:
    """Return the CRC of a numpy array's items in row-major order, whatever their layout in memory."""
    items, crc = numbers.reshape(-1) if numbers.flags.c_contiguous else numbers.flat, 0
    for start in range(0, numbers.size, _ARRAY_SLICE_ITEMS):
        crc = crc32(items[start : start + _ARRAY_SLICE_ITEMS].tobytes(), crc)
    return crc


@lru_cache(CACHED_CODE_OBJECTS_MAX)
def _code_contents(code: CodeType) -> Hashable:
    constants = repr([one for one in code.co_consts if type(one) is not CodeType])
    return code.co_code, code.co_names, constants, tuple(_code_contents(one) for one in code.co_consts if type(one) is CodeType)
