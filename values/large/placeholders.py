"""Keeps the bytes of large arrays and tables out of msgpack, which would copy them twice.

The encoder puts a random *placeholder* into the data. After packing, the real bytes replace it in a single copy.
"""

from collections.abc import Sequence
from uuid import uuid4

from trilogue.actors.runtime.huge_pages import joined
from trilogue.values.value_format import BIN32, pack_small

type Placeholders = dict[bytes, Sequence[memoryview]]


def placeholder_for(buffers: Sequence[memoryview], placeholders: Placeholders) -> bytes:
    """Return a new placeholder for buffers that together have at least `LARGE_BYTES_MIN`."""
    placeholders[placeholder := uuid4().bytes] = buffers
    return placeholder


def filled_in(packed: bytes, placeholders: Placeholders) -> bytes:
    """Return what msgpack would have made of the real bytes. The encoder may have discarded some of the placeholders."""
    positions = sorted((at, one) for one in placeholders if (at := packed.find(pack_small(one))) >= 0)
    parts: list[bytes | memoryview] = []
    start = 0
    for at, placeholder in positions:
        buffers = placeholders[placeholder]
        parts += memoryview(packed)[start:at], BIN32, sum(map(len, buffers)).to_bytes(4), *buffers
        start = at + len(pack_small(placeholder))
    return joined((*parts, memoryview(packed)[start:]))
