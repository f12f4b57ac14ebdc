"""Keeps the long runs of which only a part was read, so that reading their other messages does not decode them again.

Otherwise each edit of a message, and each report of that edit, would cost as much as the whole burst in which it was sent.
Not thread-safe. Rules:

1. A run is kept as it was read. Compaction later removes only what the index marks as erased or trimmed, so a kept run is
   never outdated, as long as the index's edits and trims are applied to it.
2. A read of edited messages needs none of the stored bodies. It keeps the run without them, so that many more runs fit.
"""

from collections import OrderedDict
from typing import Final, NamedTuple

from trilogue.actors.index.entries import RecordLocation
from trilogue.actors.protocol.format.records import BODIES, RUN_FIELDS, Run, run_of, size_of

RUN_BYTES_MIN: Final = 8 * 1024
"""Decoding a smaller run costs less than the request for it."""
DECODED_MESSAGE_BYTES: Final = 96


class _KeptRun(NamedTuple):
    run: Run
    has_bodies: bool
    size_bytes: int


class DecodedRuns:
    """The most recently used runs of one store's partitions."""

    def __init__(self, bytes_max: int) -> None:
        self._bytes_max = bytes_max
        self._kept = OrderedDict[tuple[int, RecordLocation], _KeptRun]()
        self._size_bytes = 0

    def get(self, partition: int, location: RecordLocation, *, needs_bodies: bool) -> Run | None:
        """Return the run at this location, if it is kept."""
        kept = self._kept.get(key := (partition, location))
        if kept is None or (needs_bodies and not kept.has_bodies):
            return None
        self._kept.move_to_end(key)
        return kept.run

    def keep(self, partition: int, location: RecordLocation, run: Run, *, needs_bodies: bool) -> None:
        """Keep a run that has just been read and verified, unless it is small."""
        overhead_bytes = DECODED_MESSAGE_BYTES * location.messages
        if location.size + overhead_bytes < RUN_BYTES_MIN:
            return
        if not needs_bodies:
            run = run_of((*run[:BODIES], [b""] * len(run.bodies), *run[RUN_FIELDS:]))
        if (former := self._kept.pop(key := (partition, location), None)) is not None:
            self._size_bytes -= former.size_bytes
        kept = self._kept[key] = _KeptRun(run, needs_bodies, size_of(run) + overhead_bytes)
        self._size_bytes += kept.size_bytes
        while self._size_bytes > self._bytes_max:
            _, oldest = self._kept.popitem(last=False)
            self._size_bytes -= oldest.size_bytes
