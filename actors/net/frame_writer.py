"""Writes a connection's wire frames, singly or in batches.

If several requests arrive in one socket read, their responses are batched into one socket write. Concurrent requests that start
or end in one loop iteration are batched too. Any other message is written immediately, after the batched messages, so the order
never changes.
"""

from collections.abc import Callable
from typing import Final

from trilogue.actors.protocol.limits import KIB
from trilogue.actors.runtime.counters import Counts

BATCH_BYTES_MAX: Final = 64 * KIB


class FrameWriter:
    """The sending side of a connection. Wire frames are dropped before `start` and after `stop`."""

    __slots__ = ("_counts", "_write", "batch", "batches_responses", "charge")

    def __init__(self, counts: Counts) -> None:
        self.batch = bytearray()  # the wire frames for the next write
        self.batches_responses = False  # true while more received data follows the message that is being handled
        self.charge: Callable[[int], None] | None = None  # gets the size of each wire frame, if the peer has rate limits
        self._counts = counts
        self._write: Callable[[bytes], object] | None = None

    def start(self, write: Callable[[bytes], object]) -> None:
        """Pass all further bytes to `write`."""
        self._write = write

    def stop(self) -> None:
        """Write nothing more, and discard the batch."""
        self._write = None
        self.batch = bytearray()

    def write(self, packed: bytes) -> None:
        """Write the batch and this wire frame now."""
        if self.batch:
            if len(packed) < BATCH_BYTES_MAX:
                self.add_to_batch(packed)
                self.flush()
                return
            self.flush()
        if self._write is not None:
            self._write(packed)
            self._counts.bytes_out += len(packed)
            if self.charge is not None:
                self.charge(len(packed))

    def add_to_batch(self, packed: bytes) -> None:
        """Keep a wire frame for the next write. The caller must ensure a `flush` in this loop iteration or the next."""
        if len(packed) >= BATCH_BYTES_MAX:  # A batch would only copy it.
            self.write(packed)
        elif self._write is not None:
            self.batch += packed
            self._counts.bytes_out += len(packed)
            if self.charge is not None:
                self.charge(len(packed))
            if len(self.batch) >= BATCH_BYTES_MAX:
                self.flush()

    def flush(self) -> None:
        """Write the batch now."""
        if self.batch and self._write is not None:
            batch = bytes(self.batch)
            self.batch = bytearray()
            self._write(batch)
