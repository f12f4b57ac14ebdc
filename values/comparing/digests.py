"""Reduces a value to its *contents*: plain data that is the same for equal values, in every process. Rules:

1. What storage may change does not count: the order of a set or a dict, the class of a sequence or a number, a table's chunks.
2. A record counts by its class's name and the fields that it compares. A field that is None counts as absent.
3. A value that cannot be stored has no contents, and neither has a record with such a field: it is a client of some kind.
"""

import math
import re
from collections import OrderedDict, deque
from collections.abc import Callable, Collection, Iterable, Mapping
from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal
from enum import Enum
from fractions import Fraction
from functools import lru_cache
from operator import itemgetter
from typing import Any, Final

import msgpack
import pydantic
from zlib_ng.zlib_ng import crc32

from trilogue.values.collections.references import DURABLE_CLASSES
from trilogue.values.comparing.equality import fields_of
from trilogue.values.libraries.arrays import has_objects, is_array, is_numpy, is_numpy_scalar
from trilogue.values.libraries.pandas_scalars import is_pandas_scalar
from trilogue.values.scalars import SCALARS
from trilogue.values.tables.kinds import kind_of
from trilogue.values.type_hints.hints import CLASSES_CACHED_MAX

UNSTORABLE: Final = msgpack.ExtType(0, b"")
"""Stands for the contents of a value that has none."""
ITEM_BYTES: Final = 512  # Reading this much text or binary data takes about as long as reading one item.
SLICE_ITEMS: Final = 1 << 16  # What must be copied to be read is copied in slices.
_DECODED_ITEMS: Final = 16  # Reading an item of a durable collection takes about as long as reading this many others.
_OWN_CONTENTS: Final = frozenset({type(None), bool, int, str, bytes})
_SECRETS: Final = (pydantic.SecretStr, pydantic.SecretBytes)
_BY_TEXT: Final = (*SCALARS, pydantic.AnyUrl)


class _GivenUp(Exception):
    """The value contains itself, or has more items than may be read."""


class ContentsReader:
    """Reads values, and counts their `items`. The objects whose ids are `skipped` count as unstorable."""

    __slots__ = ("_enclosing", "_items_max", "_skipped", "has_gaps", "items")

    def __init__(self, skipped: Collection[int] = ()) -> None:
        self.items = 0
        self.has_gaps = False  # Whether anything was unstorable.
        self._items_max = math.inf
        self._skipped = skipped
        self._enclosing: set[int] = set()

    def read(self, value: Any, items_max: float = math.inf) -> Any:
        """Return the value's contents. They are `UNSTORABLE` too if it has more than `items_max` items."""
        self._items_max = self.items + items_max
        try:
            return UNSTORABLE if id(value) in self._skipped else self.contents(value)
        except Exception:  # A program's objects may raise anything, and another thread may be changing them.
            self._enclosing.clear()
            self.has_gaps = True
            return UNSTORABLE

    def count(self, items: int) -> None:
        """Note that this many items are about to be read."""
        if self.items + items > self._items_max:
            raise _GivenUp
        self.items += items

    def contents(self, value: Any) -> Any:
        """Return the contents of a part of the value that is being read."""
        cls = type(value)
        if cls in _OWN_CONTENTS:
            if cls is str or cls is bytes:
                self.count(len(value) // ITEM_BYTES)
            return value
        if cls is float:
            return _of_float(value)
        if (address := id(value)) in self._enclosing:
            raise _GivenUp
        self._enclosing.add(address)
        contents = UNSTORABLE if address in self._skipped else self._of_object(value, cls)
        self._enclosing.remove(address)
        self.has_gaps |= contents is UNSTORABLE
        return contents

    def each(self, values: Iterable[Any]) -> list[Any]:
        """Return the contents of these values."""
        items = [*values]
        return items if _OWN_CONTENTS.issuperset(map(type, items)) else [*map(self.contents, items)]

    def _of_object(self, value: Any, cls: type) -> Any:
        if cls in DURABLE_CLASSES:
            self.count(_DECODED_ITEMS * len(value))
            return self.contents(value._plain_copy())
        if issubclass(cls, list | tuple | deque):
            self.count(1 + len(value))
            return self._of_named_tuple(value) if cls is not list and hasattr(cls, "_field_defaults") else self.each(value)
        if issubclass(cls, dict):
            self.count(1 + 2 * len(value))
            pairs = [*zip(keys := self.each(value), self.each(value.values()), strict=True)]
            return {"dict": pairs if issubclass(cls, OrderedDict) else _sorted(pairs, keys)}
        if issubclass(cls, set | frozenset):
            self.count(1 + len(value))
            return {"set": sorted(map(packed, self.each(value)))}
        if is_array(cls):
            return {"array": [value.shape, self.of_array(value)]}
        if kind := kind_of(cls) or next(filter(None, map(kind_of, cls.__mro__)), ""):
            from trilogue.values.comparing.table_contents import table_contents  # It imports pyarrow, which is slow to load.

            return {"table": table_contents(value, kind, self)}
        if not issubclass(cls, Enum) and (fields := record_fields(value)) is not None:
            self.count(1 + len(fields))
            return self._of_record(cls, fields)
        return self._of_scalar(value, cls)

    def _of_record(self, cls: type, fields: Mapping[str, Any]) -> Any:
        named = {name: self.contents(fields[name]) for name in sorted(fields) if fields[name] is not None}
        return UNSTORABLE if UNSTORABLE in named.values() else {"record": [cls.__name__, named]}

    def _of_named_tuple(self, value: Any) -> Any:
        return self.each(value)

    def _of_scalar(self, value: Any, cls: Any) -> Any:
        if issubclass(cls, Enum):
            return _tagged("member", value.name or value.value)
        if is_numpy_scalar(cls):
            return self.contents(value.item())
        if issubclass(cls, bytearray | memoryview):
            return self.contents(bytes(value))
        for base in (int, float, str, bytes):
            if issubclass(cls, base):
                return self.contents(base.__getnewargs__(value)[0])
        if issubclass(cls, Decimal | Fraction):
            return _of_exact_number(value)
        if issubclass(cls, date | time | timedelta) or is_pandas_scalar(cls) or is_numpy(cls):
            return _tagged("time", _time_text(value))
        if issubclass(cls, _SECRETS):
            return _tagged("secret", ascii(value.get_secret_value()))
        if issubclass(cls, _BY_TEXT):
            return _tagged("text", value)
        if cls is re.Pattern:
            return _tagged("pattern", ascii((value.pattern, value.flags)))
        adapter = _adapter_of(cls)
        return UNSTORABLE if adapter is None else self.contents(adapter.dump_python(value, mode="json", warnings=False))

    def of_slices(self, length: int, read: Callable[[slice], Any]) -> list[int]:
        """Return the contents of a long sequence, whose parts `read` gives one at a time."""
        crc = 0
        for start in range(0, length, SLICE_ITEMS):
            crc = crc32(packed(read(slice(start, start + SLICE_ITEMS))), crc)
        return [length, crc]

    def of_array(self, array: Any) -> list[Any]:
        """Return the contents of a numpy array's items, in row-major order."""
        crc, items = 0, array.reshape(-1) if array.flags.c_contiguous else array.flat
        self.count(array.size if has_objects(array) else array.nbytes // ITEM_BYTES)
        for start in range(0, array.size, SLICE_ITEMS):
            part = items[start : start + SLICE_ITEMS]
            if has_objects(array):
                crc = crc32(packed(self.each(part.tolist())), crc)
            elif array.dtype.names:  # The padding between the fields may hold anything.
                crc = crc32(packed([self.of_array(part[name]) for name in array.dtype.names]), crc)
            else:
                crc = crc32(_one_form_of(part).tobytes(), crc)
        return ["O" if has_objects(array) else array.dtype.names or array.dtype.str, crc]


def record_fields(value: Any) -> dict[str, Any] | None:
    """Return the fields that a dataclass or a model compares, or None for any other value, such as a mock of one."""
    return fields_of(value) if is_record_class(type(value)) else None


def is_record_class(cls: type) -> bool:
    """Return whether this is a dataclass or a model."""
    return hasattr(cls, "__dataclass_fields__") or issubclass(cls, pydantic.BaseModel)


def packed(contents: Any) -> bytes:
    """Serialize what a `ContentsReader` has returned."""
    data: bytes = msgpack.Packer(default=_of_huge, unicode_errors="surrogatepass", buf_size=256).pack(contents)
    return data


def checksum_of(contents: Any) -> int:
    """Return the CRC-32 of what a `ContentsReader` has returned."""
    return crc32(packed(shortened(contents)))


def shortened(contents: Any) -> Any:
    """Replace a long constant by its checksum, so that it is not copied."""
    if type(contents) is int and contents.bit_length() > ITEM_BYTES:
        contents = hex(contents)
    if type(contents) not in (str, bytes) or len(contents) <= ITEM_BYTES:
        return contents
    data = contents if type(contents) is bytes else contents.encode(errors="surrogatepass")
    return [type(contents).__name__, len(contents), crc32(data)]


def _sorted(pairs: list[tuple[Any, Any]], keys: list[Any]) -> list[tuple[Any, Any]]:
    return sorted(pairs, key=itemgetter(0) if {*map(type, keys)} in ({str}, {int}) else packed)


def _tagged(kind: str, value: object) -> str:
    return f"\0{kind} {value}"


def _of_huge(number: int) -> str:
    return _tagged("integer", hex(number))


def _of_float(number: float) -> Any:
    return int(number) if number.is_integer() else number if number == number else math.nan


def _of_exact_number(number: Decimal | Fraction) -> Any:
    if isinstance(number, Decimal) and not (number.is_finite() and abs(number.adjusted()) < ITEM_BYTES):
        return _tagged("number", number)
    numerator, denominator = number.as_integer_ratio()
    if denominator == 1:
        return numerator
    is_float = denominator.bit_count() == 1 and max(numerator.bit_length(), denominator.bit_length()) <= 53
    return numerator / denominator if is_float else _tagged("number", f"{numerator:x}/{denominator:x}")


def _time_text(value: Any) -> str:
    if isinstance(value, datetime) and value.tzinfo is not None:
        return value.astimezone(UTC).isoformat()
    return value.isoformat() if isinstance(value, date | time) else str(value)


def _one_form_of(numbers: Any) -> Any:
    """Processors differ in the bits of a NaN, and -0.0 equals 0.0."""
    if numbers.dtype.kind == "f":
        numbers = numbers + numbers.dtype.type(0)
        numbers[numbers != numbers] = math.nan
    return numbers


@lru_cache(CLASSES_CACHED_MAX)
def _adapter_of(cls: type) -> Any:
    """Return what serializes a class that tells pydantic how to, or None."""
    return pydantic.TypeAdapter(cls) if hasattr(cls, "__get_pydantic_core_schema__") else None
