"""Builds byte strings of many megabytes with few page faults.

Faulting in fresh memory in pages of 4 KiB costs several times as much as filling it. Linux can supply pages of 2 MiB instead,
but most distributions do so only on request. numpy makes that request for its arrays, and Python never does.
"""

import ctypes
import functools
import mmap
from collections.abc import Callable, Sequence
from io import BytesIO
from typing import Final

HUGE_BYTES_MIN: Final = 4 << 20


def buffer_of(size_bytes: int) -> BytesIO:
    """Return a file of this many zeros that the caller overwrites. Its `getvalue` then hands the bytes over without a copy."""
    file = BytesIO(bytes(size_bytes))  # The zeros are untouched pages, which the file takes over.
    if size_bytes >= HUGE_BYTES_MIN and (advise := _madvise()) is not None:
        with file.getbuffer() as view:
            address = ctypes.addressof(ctypes.c_char.from_buffer(view))
        skipped_bytes = -address % mmap.PAGESIZE
        advise(address + skipped_bytes, size_bytes - skipped_bytes, mmap.MADV_HUGEPAGE)  # A refusal only costs time.
    return file


def joined(parts: Sequence[bytes | memoryview]) -> bytes:
    """Like `b"".join`. Each view must consist of single bytes."""
    if (size_bytes := sum(map(len, parts))) < HUGE_BYTES_MIN:
        return b"".join(parts)
    file = buffer_of(size_bytes)
    file.writelines(parts)
    return file.getvalue()


@functools.cache
def _madvise() -> Callable[[int, int, int], int] | None:
    if not hasattr(mmap, "MADV_HUGEPAGE"):
        return None
    function = ctypes.CDLL(None).madvise
    function.argtypes = ctypes.c_void_p, ctypes.c_size_t, ctypes.c_int
    return function
