"""Finds the large msgpack values in a serialized state, its *large fields*, without copying them. Pure."""

from collections.abc import Callable
from contextlib import suppress
from functools import reduce
from io import BytesIO
from operator import getitem
from typing import Any, Final, NamedTuple

import msgpack

from trilogue.values.value_format import ARRAY, BIN32, SEALED, Mark, pack_small, unpack_mark, unpack_plain

FIELD_BYTES_MIN: Final = 16 << 10
ENTERED_ITEMS_MAX: Final = 512  # A longer list or map is one field.
VISITED_ITEMS_MAX: Final = 2_048
DEPTH_MAX: Final = 8
_HEADER_BYTES: Final = 5  # Of a long string or map.
_FLOAT: Final = b"\xcb"
_MAP32: Final = b"\xdf"
_LONG_STRINGS: Final = 0xC6, 0xDB  # msgpack's bin 32 and str 32.


class LargeField(NamedTuple):
    """The `path` has the indexes in lists, and the packed keys in maps."""

    path: tuple[bytes | int, ...]
    span: range


class _FieldFinder:
    def __init__(self, packed: bytes) -> None:
        self.fields: list[LargeField] = []
        self._packed = packed
        self._file = BytesIO(packed)
        self._visits_left = VISITED_ITEMS_MAX

    def find(self) -> list[LargeField]:
        with suppress(ValueError, IndexError, msgpack.UnpackException):
            self._visit(len(SEALED) if self._packed.startswith(SEALED) else 0, ())
        return self.fields

    def entries(self) -> tuple[Mark, list[tuple[bytes, range]]]:
        packed, entries = self._packed, []
        start = len(SEALED) + 1 if packed.startswith(SEALED) else 0
        reader = self._reader_at(start)
        if (count := reader.read_map_header()) > ENTERED_ITEMS_MAX:
            raise ValueError("the map is too long")
        at = start + reader.tell()
        for _ in range(count):
            value_at = self._end_of(at)
            key, at = packed[at:value_at], self._visit(value_at, (0,))
            entries.append((key, range(value_at, at)))
        if start:
            return unpack_mark(unpack_plain(packed[at:])), entries
        if count < 2 or entries[0][0] != entries[1][0]:
            return None, entries
        _, span = entries.pop(0)
        return unpack_mark(unpack_plain(packed[span.start : span.stop])), entries

    def _visit(self, start: int, path: tuple[bytes | int, ...]) -> int:
        code, fields_before = self._packed[start], len(self.fields)
        is_map = 0x80 <= code <= 0x8F or code in (0xDE, 0xDF)
        count, at = 0, start
        if is_map or 0x90 <= code <= 0x9F or code in (0xDC, 0xDD):
            reader = self._reader_at(start)
            count = reader.read_map_header() if is_map else reader.read_array_header()
            at += reader.tell()
        if 0 < count <= min(ENTERED_ITEMS_MAX, self._visits_left) and len(path) < DEPTH_MAX:
            self._visits_left -= count
            for index in range(count):
                value_at = self._end_of(at) if is_map else at
                at = self._visit(value_at, (*path, self._packed[at:value_at] or index))
        else:
            at = self._end_of(start)
        if at - start >= FIELD_BYTES_MIN and len(self.fields) == fields_before:
            self.fields.append(LargeField(path, range(start, at)))
        return at

    def _end_of(self, start: int) -> int:
        if self._packed[start] in _LONG_STRINGS:
            first = start + _HEADER_BYTES
            return min(len(self._packed), first + int.from_bytes(self._packed[start + 1 : first]))
        reader = self._reader_at(start)
        reader.skip()
        return start + int(reader.tell())

    def _reader_at(self, start: int) -> msgpack.Unpacker:
        self._file.seek(start)
        return msgpack.Unpacker(self._file, read_size=4096, max_buffer_size=1 << 30)


def large_fields_of(packed: bytes) -> list[LargeField]:
    """Return the innermost large fields, in order. The search ends at bytes that are not valid."""
    return _FieldFinder(packed).find()


def entries_of(packed: bytes) -> tuple[Mark, list[tuple[bytes, range]]]:
    """Return a serialized map's mark, and each packed key with its value's span. Raises for a long map or another value."""
    return _FieldFinder(packed).entries()


def split_in_place(packed: bytes, split: Callable[[bytes], tuple[Any, Mark]]) -> tuple[Any, Mark]:
    """Return `split(packed)`, with views of `packed` as the data of large arrays. Decoding them is then their only copy."""
    fields = [one for one in _data_fields_of(packed) if packed.startswith(BIN32, one.span.start)]
    has_float_key = any(isinstance(key, bytes) and key.startswith(_FLOAT) for path, _ in fields for key in path)
    if not fields or has_float_key:  # A key that is NaN cannot be looked up.
        return split(packed)
    view = memoryview(packed)
    gaps = zip([0, *(span.stop for _, span in fields)], [*(span.start for _, span in fields), len(packed)], strict=True)
    data, mark = split(pack_small(None).join(view[start:stop] for start, stop in gaps))
    for path, span in fields:
        *outer, last = keys = [unpack_plain(key) if isinstance(key, bytes) else key for key in path]
        contents = view[span.start + _HEADER_BYTES : span.stop]
        reduce(getitem, outer, data)[last] = contents if _is_array_at(keys, data, mark) else bytes(contents)
    return data, mark


def _data_fields_of(packed: bytes) -> list[LargeField]:
    """Return the large fields within the data, with their paths from its root. A mark may have some too (``value_format``)."""
    fields = large_fields_of(packed)
    if packed.startswith(SEALED):
        return [LargeField(path[1:], span) for path, span in fields if path[1:] and path[0] == 0]
    if not packed.startswith(_MAP32):
        return []  # Without a mark, there is no array.
    reader = msgpack.Unpacker(BytesIO(packed), read_size=4096)
    reader.read_map_header()
    reader.skip()  # The first key,
    reader.skip()  # and the mark.
    return [one for one in fields if one.span.start >= reader.tell()]


def _is_array_at(keys: list[Any], data: Any, mark: Mark) -> bool:
    for key in keys:
        if type(mark) is not list or not (marks := mark[2]):
            return False
        if type(marks) is dict:
            mark = marks.get(key)
        else:  # A dict has the marks of its keys and of its values, by position.
            _, of_values = marks
            mark = of_values.get([*data].index(key)) if of_values and type(data) is dict else None
        data = data[key]
    return type(mark) is list and mark[0] == ARRAY
