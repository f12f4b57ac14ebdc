"""Splits the large value of a call (``large_values``) into its arguments while it is read, which spares a copy. Pure."""

from io import BytesIO
from typing import Final

import msgpack

from trilogue.actors.runtime.huge_pages import buffer_of
from trilogue.client.calls.call_messages import Arguments

_IS_TEXT: Final = {0xC6: False, 0xDB: True}  # For msgpack's bin 32 and str 32.
_KIND_AND_SIZE_BYTES: Final = 5
_HEAD_BYTES_MAX: Final = 1 << 10


class ArrivingArguments:
    """Reverses `detach_arguments`. It has the calls of a `BytesIO`, which is written from its start."""

    def __init__(self, size_bytes: int) -> None:
        self._size_bytes = size_bytes
        self._arguments: dict[str, bytes | str] | None = {}  # None if the value has another form.
        self._count: int | None = None
        self._head = bytearray()  # What precedes the next argument's data.
        self._name = ""
        self._is_text = False
        self._data = BytesIO()
        self._missing_bytes = 0

    def write(self, piece: bytes) -> None:
        """Take the next bytes of the value."""
        rest = memoryview(piece)
        try:
            while rest and self._arguments is not None:
                if self._missing_bytes:
                    taken_bytes = self._data.write(rest[: self._missing_bytes])
                    self._missing_bytes -= taken_bytes
                    is_complete = not self._missing_bytes
                else:
                    taken_bytes = 1
                    self._head.append(rest[0])
                    is_complete = self._read_head() and not self._missing_bytes
                rest = rest[taken_bytes:]
                if is_complete:
                    data = self._data.getvalue()
                    self._arguments[self._name] = data.decode() if self._is_text else data
        except ValueError, TypeError:
            self._arguments = None

    def getvalue(self) -> Arguments | None:
        """Return the arguments, or None if the value is not a whole map of arguments."""
        is_whole = self._arguments is not None and len(self._arguments) == self._count
        return self._arguments if is_whole and not (self._head or self._missing_bytes) else None

    def _read_head(self) -> bool:
        """Return whether the head of an argument is complete, and prepare for its data if so. Raises `ValueError`."""
        reader = msgpack.Unpacker(max_buffer_size=_HEAD_BYTES_MAX)
        try:
            reader.feed(self._head)
            if self._count is None:
                self._count = reader.read_map_header()
                self._head.clear()
                return False
            name = reader.unpack()
        except msgpack.OutOfData:
            return False
        except msgpack.BufferFull:
            raise ValueError("the name is too long") from None
        if len(tail := self._head[reader.tell() :]) < _KIND_AND_SIZE_BYTES:
            return False
        size_bytes = int.from_bytes(tail[1:])
        if type(name) is not str or tail[0] not in _IS_TEXT or size_bytes > self._size_bytes:
            raise ValueError("this is no argument")
        self._name = name
        self._is_text = _IS_TEXT[tail[0]]
        self._data = buffer_of(size_bytes)
        self._missing_bytes = size_bytes
        self._head.clear()
        return True
