"""Turns packed headers into an Arrow column, without a Python object for any name or value.

The packed form is a msgpack map of texts, which the SessionActor has validated (``format.headers``). All rows are read in
step: first their map's head, then their first text, then their second, and so on.
"""

from collections.abc import Sequence
from typing import Any, Final

import numpy as np
import pyarrow as pa

_WIDTHS: Final = np.zeros(256, np.int64)
"""For the first byte of a map or a text, the number of bytes with its length that follow. If 0, that byte has the length."""
_WIDTHS[[0xD9, 0xDA, 0xDB, 0xDE, 0xDF]] = 1, 2, 4, 2, 4
_HEAD_BYTES_MAX: Final = 5


def map_column(packed: Sequence[memoryview], sizes: Any) -> pa.MapArray:
    """Return a map for each of the items in these buffers, which have these sizes. An empty item gives an empty map."""
    data = b"".join([*packed, bytes(_HEAD_BYTES_MAX)])
    firsts = np.frombuffer(data, np.uint8)
    following = np.ndarray(len(data) - 4, ">u4", data, 1, (1,))  # For each byte, the next four as a number.

    def heads(at: Any) -> tuple[Any, Any]:
        """Return the length of each item that begins at `at`, and where its contents begin."""
        widths = _WIDTHS[first := firsts[at]]
        lengths = np.where(widths, following[at] >> (32 - 8 * widths), first & 0x1F) if widths.any() else first & 0x1F
        return lengths.astype(np.int64), at + 1 + widths

    pairs, at = heads(np.cumsum(sizes) - sizes)
    ends = np.cumsum(np.concatenate(([0], pairs * (sizes > 0))))
    # Where each name and each value begins and ends. As offsets, they describe those texts and the heads between them.
    bounds = np.full(4 * ends[-1] + 1, len(data))
    slots, stops = 4 * ends[:-1], 4 * ends[1:]
    while (is_left := slots < stops).any():
        if not is_left.all():
            at, slots, stops = at[is_left], slots[is_left], stops[is_left]
        lengths, bounds[slots] = heads(at)
        bounds[slots + 1] = at = bounds[slots] + lengths
        slots = slots + 2
    pieces = pa.Array.from_buffers(pa.large_binary(), len(bounds) - 1, [None, pa.py_buffer(bounds), pa.py_buffer(data)])
    pieces.validate(full=True)
    names, values = (pieces.take(np.arange(first, len(pieces), 4)).cast(pa.string()) for first in (0, 2))
    return pa.MapArray.from_arrays(pa.array(ends, pa.int32()), names, values)
