"""The buffers into which the connections of one thread read their sockets."""

import threading
from typing import Final

SHARED_BYTES: Final = 128 << 10


class ReadBuffers:
    """`shared` takes any read, and is overwritten by the next one. A long wire frame borrows a buffer until it is whole."""

    __slots__ = ("_spare", "shared")

    def __init__(self) -> None:
        self.shared = memoryview(bytearray(SHARED_BYTES))
        self._spare = bytearray()  # A new buffer would first be filled with zeros.

    def borrow(self, size_bytes: int) -> memoryview:
        """Return a buffer of this size, with any contents."""
        if size_bytes > len(self._spare):
            return memoryview(bytearray(size_bytes))
        spare, self._spare = self._spare, bytearray()
        return memoryview(spare)[:size_bytes]

    def give_back(self, buffer: memoryview) -> None:
        """Keep the largest borrowed buffer for reuse."""
        if isinstance(whole := buffer.obj, bytearray) and len(whole) > len(self._spare):
            self._spare = whole


class _OfThread(threading.local):
    def __init__(self) -> None:
        self.buffers = ReadBuffers()


_of_thread: Final = _OfThread()


def read_buffers() -> ReadBuffers:
    """Return the buffers of the calling thread."""
    return _of_thread.buffers
