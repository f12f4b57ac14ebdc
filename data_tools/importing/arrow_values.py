"""Converts Arrow values to Python, for `trilogue import` and `write_sessions`. Rules:

1. A type is converted in the same way at any depth. Encodings, such as dictionaries and runs, leave no trace.
2. A small encoded array may stand for gigabytes. So values are converted one at a time, unless their decoded size is known.
3. The result does not depend on pyarrow's version, or on whether pandas is installed.
"""

from collections.abc import Callable
from contextlib import suppress
from datetime import timedelta
from math import inf
from typing import Any, Final
from uuid import UUID

import pyarrow as pa
import pyarrow.compute as pc

from trilogue.actors.protocol.limits import MIB
from trilogue.data_tools.importing.json_text import Map, NanosecondTime, RepeatedKeys
from trilogue.data_tools.importing.times import Rounded

VALUE_BYTES_MAX: Final = 64 * MIB + MIB // 2  # An exported call with the largest arguments fits.
OBJECT_BYTES: Final = 16
"""What each value counts for, in addition to its text or bytes."""
_EXACT_ENDS: Final = {pa.float16(): 2**11, pa.float32(): 2**24}
_EXTENSION_NAME: Final = b"ARROW:extension:name"
_LISTS: Final = (pa.ListType, pa.LargeListType, pa.FixedSizeListType, pa.ListViewType, pa.LargeListViewType)
_BYTES: Final = (pa.string(), pa.large_string(), pa.binary(), pa.large_binary())
type _Convert = Callable[[Any], Any]


class ValueReader:
    """Converts the scalars of one column."""

    def __init__(self, field: pa.Field) -> None:
        self._name = field.name
        self._convert = self._of_field(field)
        self._size_bytes = 0
        self._is_plain = _is_plain(field, is_column=True)

    def read_some(self, array: pa.Array, size_bytes: int) -> list[Any]:
        """Return the first values, up to about this decoded size. Only a bad first one raises an error, as in `read`."""
        if self._is_plain:
            some = array
            while len(some) and _decoded_bytes(some) > size_bytes:
                some = some[: len(some) // 2]
            with suppress(ValueError):  # Invalid UTF-8, whose row is found below.
                if values := _plain_values(some):
                    return values
        values = []
        for scalar in array:
            try:
                values.append(self.read(scalar))
            except ValueError:
                if values:
                    break
                raise
            if (size_bytes := size_bytes - self._size_bytes) <= 0:
                break
        return values

    def read(self, scalar: pa.Scalar) -> Any:
        """Return the value. Raises `ValueError` if it is too large, or outside Python's range."""
        self._size_bytes = 0
        try:
            return self._convert(scalar)
        except OverflowError as error:
            raise ValueError(f"the column {self._name!r} has a time that is out of range ({error})") from None

    def _of_field(self, field: pa.Field) -> _Convert:
        # If pyarrow does not know an extension type, it leaves the name in the field.
        return self._of(field.type, (field.metadata or {}).get(_EXTENSION_NAME, b"").decode(errors="replace"))

    def _of(self, kind: pa.DataType, extension: str = "") -> _Convert:
        convert = self._of_valid(kind, extension)

        def counting(scalar: Any) -> Any:
            value = convert(scalar) if scalar is not None and scalar.is_valid else None
            self._size_bytes += OBJECT_BYTES + (len(value) if isinstance(value, str | bytes) else 0)
            if self._size_bytes > VALUE_BYTES_MAX:
                raise ValueError(f"a value in the column {self._name!r} decodes to more than {VALUE_BYTES_MAX // MIB} MiB")
            return value

        return counting

    def _of_valid(self, kind: pa.DataType, extension: str) -> _Convert:
        if isinstance(kind, pa.ExtensionType) and kind.__arrow_ext_scalar_class__() is not pa.ExtensionScalar:
            return _as_py  # Only its class can read such a type, as with Ray Data's column of Python objects.
        if isinstance(kind, pa.BaseExtensionType):
            stored = self._of_valid(kind.storage_type, kind.extension_name)
            return lambda scalar: stored(scalar.value)
        if isinstance(kind, pa.DictionaryType | pa.RunEndEncodedType):
            decoded = self._of(kind.value_type)
            return lambda scalar: decoded(scalar.value)
        if isinstance(kind, pa.UnionType):
            members = dict(zip(kind.type_codes, map(self._of_field, kind), strict=True))
            return lambda scalar: members[scalar.type_code](scalar.value)
        if isinstance(kind, pa.MapType):
            key, item = self._of_field(kind.key_field), self._of_field(kind.item_field)
            return lambda scalar: _map_of(scalar.values, key, item)
        if isinstance(kind, _LISTS):
            element = self._of_field(kind.value_field)
            return lambda scalar: [*map(element, scalar.values)]
        if isinstance(kind, pa.StructType):
            fields = {field.name: self._of_field(field) for field in kind}
            if len(fields) < kind.num_fields:
                raise ValueError(f"a struct in the column {self._name!r} has several fields of one name: rename them")
            return lambda scalar: {name: one(scalar[k]) for k, (name, one) in enumerate(fields.items())}
        return _of_leaf(kind, extension)


def _is_plain(field: pa.Field, *, is_column: bool = False) -> bool:
    """Return whether pyarrow converts the field's values as `ValueReader` does, and their decoded size is known."""
    kind = field.type
    if _EXTENSION_NAME in (field.metadata or ()):
        return False
    if isinstance(kind, pa.StructType) or type(kind) in (pa.ListType, pa.LargeListType):
        return bool(kind.num_fields) and all(_is_plain(kind.field(k)) for k in range(kind.num_fields))
    if is_column and isinstance(kind, pa.MapType):
        return kind.key_type in _BYTES and _is_plain(kind.key_field) and _is_plain(kind.item_field)
    if is_column and isinstance(kind, pa.DictionaryType):
        return kind.value_type in _BYTES
    is_tiny = kind in (pa.null(), pa.bool_())  # Any number of them fits into a small list.
    return is_column if is_tiny else kind in _BYTES or kind == pa.float64() or pa.types.is_integer(kind)


def _decoded_bytes(array: pa.Array) -> int:
    if isinstance(array, pa.DictionaryArray):
        return int(pc.sum(pc.binary_length(array.dictionary).take(array.indices)).as_py() or 0)
    return int(array.nbytes)


def _plain_values(array: pa.Array) -> list[Any]:
    """Convert an array whose decoded size is small."""
    values: list[Any] = (array.dictionary_decode() if isinstance(array, pa.DictionaryArray) else array).to_pylist()
    return [None if pairs is None else _unique(pairs) for pairs in values] if isinstance(array, pa.MapArray) else values


def _unique(pairs: list[tuple[Any, Any]]) -> Any:
    return found if len(found := Map(pairs)) == len(pairs) else pairs


def _as_py(scalar: pa.Scalar) -> Any:
    return scalar.as_py()


def _map_of(entries: pa.StructArray, key: _Convert, item: _Convert) -> Any:
    """Return a dict, or the list of pairs if a JSON object cannot hold them all."""
    pairs = [*zip(map(key, entries.field(0)), map(item, entries.field(1)), strict=True)]
    return pairs if any(isinstance(name, dict | list) for name, _ in pairs) else _unique(pairs)


def as_column(value: Any) -> Any:
    """Mark a map that is a whole column of a file (``old_json``)."""
    if isinstance(value, list):
        return value if any(isinstance(name, dict | list) for name, _ in value) else RepeatedKeys(value)
    return value if value is None else dict(value)


def _of_leaf(kind: pa.DataType, extension: str) -> _Convert:
    if extension == "arrow.uuid" and kind == pa.binary(16):
        return lambda scalar: UUID(bytes=scalar.as_py())
    if extension == "arrow.bool8":
        return lambda scalar: bool(scalar.as_py())
    if pa.types.is_floating(kind) and (exact_end := _EXACT_ENDS.get(kind)):
        return lambda scalar: number if not exact_end <= abs(number := float(scalar.as_py())) < inf else Rounded(number)
    if getattr(kind, "unit", None) != "ns":
        return _as_py
    if pa.types.is_duration(kind):
        return lambda scalar: timedelta(microseconds=scalar.value // 1000)
    coarse = pa.timestamp("us", kind.tz) if pa.types.is_timestamp(kind) else pa.time64("us")
    return lambda scalar: _time_of(scalar.value, coarse)


def _time_of(value_ns: int, coarse: pa.DataType) -> Any:
    value_us, rest_ns = divmod(value_ns, 1000)
    value = pa.scalar(value_us, coarse).as_py()
    return NanosecondTime(value, rest_ns) if rest_ns else value
