"""Runs that are sorted by hash slot, so that a reader of a share finds its own without a look at the others. Pure.

All shares of a pattern reader request the same frames at about the same time. So a server sorts a frame once, and keeps the
result for the others. It is looked up by the frame's bytes, and therefore never outdated.
"""

from array import array
from bisect import bisect_left
from collections import OrderedDict
from collections.abc import Callable, Sequence
from functools import lru_cache
from itertools import accumulate, repeat
from typing import Final, NamedTuple

import msgspec
from zlib_ng.zlib_ng import crc32

from trilogue.actors.protocol.format.records import RUN
from trilogue.actors.protocol.ids import HIDDEN, slot_of

CACHED_BYTES_MAX: Final = 32 << 20
CACHED_SESSIONS_MAX: Final = 32_768
RUN_OVERHEAD_BYTES: Final = 160
FRAME_OVERHEAD_BYTES: Final = 1024


class _CountedRun(msgspec.Struct, array_like=True, gc=False, tag=RUN):
    """A RUN record up to the first item that counts its messages. The decoder skips the rest."""

    session: str
    sender_id: msgspec.Raw
    first_n: int
    first_seq: int
    stored_at_us: int
    sent_at_us: tuple[int, ...]


_decode: Final = msgspec.msgpack.Decoder(list[_CountedRun]).decode
_split: Final = msgspec.msgpack.Decoder(list[msgspec.Raw]).decode
_slot_of: Final = lru_cache(CACHED_SESSIONS_MAX)(slot_of)


class Outline(NamedTuple):
    """The runs that a pattern reader counts in some records.

    `packed` has the runs, and `places` the number of messages before each and after the last. `trimmed` are the sessions with
    a trimmed run, and `kinds` the kinds of all the records.
    """

    packed: bytes
    sessions: list[str]
    places: Sequence[int]
    trimmed: frozenset[str] = frozenset()
    kinds: frozenset[int] = frozenset([RUN])


def _plain_outline(packed: bytes) -> Outline | None:
    """Return the outline without decoding the bodies, or None unless all records are plain runs of visible sessions."""
    try:
        runs = _decode(packed)
    except msgspec.ValidationError:
        return None
    sessions = [run.session for run in runs]
    if any(map(str.startswith, sessions, repeat(HIDDEN))):
        return None
    return Outline(packed, sessions, [*accumulate([len(run.sent_at_us) for run in runs], initial=0)])


class SlottedRuns:
    """An `Outline` of the packed `records`, with an index by slot. `runs` has each run in packed form."""

    def __init__(self, records: bytes, outline: Outline) -> None:
        self.records = records
        packed, self.sessions, places, self.trimmed, self.kinds = outline
        self.places = array("Q", places)
        self.runs = _split(packed)
        slots = [*map(_slot_of, self.sessions)]
        self._order = array("I", sorted(range(len(slots)), key=slots.__getitem__))
        self._slots = array("H", slots)
        copied_bytes = 0 if packed is records else len(packed)
        self.size_bytes = FRAME_OVERHEAD_BYTES + len(records) + copied_bytes + RUN_OVERHEAD_BYTES * len(slots)

    def indexes_in(self, first: int, end: int) -> list[int]:
        """Return the indexes of the runs from the slot `first` to before `end`, in ascending order."""
        order, slot_at = self._order, self._slots.__getitem__
        return sorted(order[bisect_left(order, first, key=slot_at) : bisect_left(order, end, key=slot_at)])


class SlottedCache:
    """The `SlottedRuns` that a server has used last. For one thread."""

    def __init__(self, bytes_max: int = CACHED_BYTES_MAX) -> None:
        self._bytes_max = bytes_max
        self._cached = OrderedDict[int, SlottedRuns]()
        self._size_bytes = 0

    def get(self, records: bytes, outline_of: Callable[[bytes], Outline]) -> SlottedRuns:
        """Return the runs of packed records. `outline_of` is called unless they are cached, or all plain runs."""
        found = self._cached.pop(key := crc32(records), None)
        self._size_bytes -= found.size_bytes if found is not None else 0
        if found is None or found.records != records:
            found = SlottedRuns(records, _plain_outline(records) or outline_of(records))
        self._cached[key] = found
        self._size_bytes += found.size_bytes
        while self._size_bytes > self._bytes_max:
            self._size_bytes -= self._cached.popitem(last=False)[1].size_bytes
        return found
