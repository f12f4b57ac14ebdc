"""Finds fields in a flatbuffer, the format of Arrow's message headers. Pure. Reading past its end raises `struct.error`."""

import struct


def field_at(flatbuffer: bytes | memoryview, table: int, index: int) -> int:
    """Return the position of a field of a flatbuffer's table, or 0 if it is absent."""
    vtable = table - number_at("<i", flatbuffer, table)
    entry = 4 + 2 * index
    offset = number_at("<H", flatbuffer, vtable + entry) if entry < number_at("<H", flatbuffer, vtable) else 0
    return offset and table + offset


def target_of(flatbuffer: bytes | memoryview, pointer: int) -> int:
    return pointer + number_at("<I", flatbuffer, pointer)


def number_at(form: str, flatbuffer: bytes | memoryview, at: int) -> int:
    """Return the integer at this position. `form` is a format of `struct`."""
    return int(struct.unpack_from(form, flatbuffer, at)[0])
