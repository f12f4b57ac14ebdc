"""A `Draft` for storage backends that can replace a segment in one atomic write."""

from __future__ import annotations

from collections.abc import Callable

from trilogue.actors.journal.medium import Source
from trilogue.actors.protocol.errors import Corrupt


class MemoryDraft:
    """A new version of a closed segment, buffered in memory. The `replace` callback stores it atomically."""

    def __init__(self, source: Source, segment: int, replace: Callable[[int, bytearray], None]) -> None:
        self._source, self._segment, self._replace = source, segment, replace
        self._data = bytearray()

    def write(self, data: bytes) -> None:
        """Append `data`."""
        self._data += data

    def finish(self, head: bytes) -> None:
        """Overwrite the start of the draft with `head`."""
        self._data[: len(head)] = head

    def sync(self, segment: int) -> int:
        """Return the draft's size in bytes."""
        return len(self._data)

    def read(self, segment: int, offset: int, size: int, *, cached: bool = True) -> bytes:
        """Read a byte range of the draft."""
        return bytes(self._data[offset : offset + size])

    def damaged(self, segment: int, offset: int, what: str) -> Corrupt:
        """Return a `Corrupt` error that names the segment."""
        return self._source.damaged(segment, offset, f"in its new version: {what}")

    def take_place(self) -> None:
        """Replace the segment."""
        self._replace(self._segment, self._data)

    def discard(self) -> None:
        """Discard the draft."""
        self._data.clear()
