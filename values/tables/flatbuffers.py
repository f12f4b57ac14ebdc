"""Finds fields in a flatbuffer, the format of Arrow's message headers. Pure. Reading past its end raises `struct.error`."""

import struct
from typing import Final

# The positions of fields in the tables of Arrow's Message.fbs.
MESSAGE_TYPE: Final = 1
MESSAGE_HEADER: Final = 2
MESSAGE_BODY_BYTES: Final = 3
DICTIONARY_DATA: Final = 1
BATCH_ROWS: Final = 0
BATCH_NODES: Final = 1
BATCH_BUFFERS: Final = 2
BATCH_COMPRESSION: Final = 3


def batch_at(flatbuffer: bytes | memoryview, *, is_dictionary: bool) -> int:
    """Return the position of the table that describes a message's batch."""
    header = target_of(flatbuffer, field_at(flatbuffer, target_of(flatbuffer, 0), MESSAGE_HEADER))
    return target_of(flatbuffer, field_at(flatbuffer, header, DICTIONARY_DATA)) if is_dictionary else header


def field_at(flatbuffer: bytes | memoryview, table: int, index: int) -> int:
    vtable = table - number_at("<i", flatbuffer, table)
    entry = 4 + 2 * index
    offset = number_at("<H", flatbuffer, vtable + entry) if entry < number_at("<H", flatbuffer, vtable) else 0
    return offset and table + offset


def target_of(flatbuffer: bytes | memoryview, pointer: int) -> int:
    return pointer + number_at("<I", flatbuffer, pointer)


def number_at(form: str, flatbuffer: bytes | memoryview, at: int) -> int:
    """Return the integer at this position. `form` is a format of `struct`."""
    return int(struct.unpack_from(form, flatbuffer, at)[0])
