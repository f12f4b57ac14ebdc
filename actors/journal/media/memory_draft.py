"""A `SegmentDraft` for storage backends that can replace a segment in one atomic write."""

from collections.abc import Callable

from trilogue.actors.journal.medium import Source
from trilogue.actors.protocol.errors import Corrupt


class MemoryDraft:
    """A new version of a closed segment, buffered in memory. The `replace` callback stores it atomically."""

    def __init__(self, source: Source, segment: int, replace: Callable[[int, bytearray], None]) -> None:
        self._source = source
        self._segment = segment
        self._replace = replace
        self._data = bytearray()

    def write(self, data: bytes) -> None:
        self._data += data

    def finish(self, head: bytes) -> None:
        self._data[: len(head)] = head

    def sync(self, segment: int) -> int:
        return len(self._data)

    def read(self, segment: int, offset: int, size: int, *, cached: bool = True) -> bytes:
        return bytes(self._data[offset : offset + size])

    def damaged(self, segment: int, offset: int, what: str) -> Corrupt:
        return self._source.damaged(segment, offset, f"in its new version: {what}")

    def take_place(self) -> None:
        self._replace(self._segment, self._data)

    def discard(self) -> None:
        self._data.clear()
