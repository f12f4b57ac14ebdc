"""Finds the sessions whose deleted messages are worth folding, and builds their folds (``protocol.format.folds``).

- A fold must cover `RECORDS_MIN` new records, or `OLD_RECORDS_MIN` if they begin in a closed journal segment. So folds add
  little to what a busy session writes, and little remains of a session that has become idle.
- Extending a fold rewrites it, so it needs one new record for every `REWRITTEN_BYTES_MAX` of its size.
- A session with idempotency keys is folded only up to the last frame whose keys have expired, and not beyond a call that may
  still need its key (``call_keys``).
"""

from collections.abc import Callable, Iterator
from typing import Any, Final

from trilogue.actors.index.entries import FoldEntry, ReadRecord, RecordLocation
from trilogue.actors.index.folds import read_fold
from trilogue.actors.index.partition import PartitionIndex
from trilogue.actors.protocol.format.folds import FULL_NAME_BYTES, FoldedNumbers
from trilogue.actors.protocol.format.records import FOLD, Alias, Fold, unpack_record
from trilogue.actors.protocol.name_filter import ABOVE_ALL_NAMES, just_after

RECORDS_MIN: Final = 32
OLD_RECORDS_MIN: Final = 2
REWRITTEN_BYTES_MAX: Final = 128
RECORDS_AT_ONCE: Final = 8192
"""A fold ends at the first frame after this many new records, so that building it takes about 30 ms."""
PAGE_BYTES_MAX: Final = 256 * 1024
NAMES_AT_ONCE: Final = 32


class FoldSearch:
    """Serves one FOLDS request.

    `keys_upto` returns the last frame whose keys have expired. `is_closed` tells whether a frame is in a closed segment.
    `released_upto` returns the last seq of a session whose key no call needs.
    """

    def __init__(
        self,
        index: PartitionIndex,
        read: ReadRecord,
        keys_upto: Callable[[], int],
        released_upto: Callable[[str], int],
        is_closed: Callable[[int], bool],
        has_time: Callable[[], bool],
    ) -> None:
        self.sessions = 0  # How many sessions it has examined.
        self.records = 0  # How many records it has folded.
        self._index = index
        self._read = read
        self._keys_upto = keys_upto
        self._released_upto = released_upto
        self._is_closed = is_closed
        self._has_time = has_time

    def page(self, start: str) -> list[Any]:
        """Return the folds of some sessions from the name `start` on, and the name at which to continue, or None."""
        folds: list[Fold] = []
        size_bytes = 0
        for session in self._names(start):
            self.sessions += 1
            fold, has_more = self._fold(session)
            if fold is not None:
                folds.append(fold)
                size_bytes += len(fold.packed) + 4 * len(session)
            if has_more or size_bytes >= PAGE_BYTES_MAX or not self._has_time():
                return [folds, session if has_more else just_after(session)]
        return [folds, None]

    def _names(self, start: str) -> Iterator[str]:
        """Yield the names of the sessions that may have deleted messages."""
        index = self._index
        if index.watermarks.floor or index.watermarks.expiries:
            yield from (name for name, _ in index.names_between(start, ABOVE_ALL_NAMES))
            return
        if start and index.trimmed(start):
            yield start
        while trimmed := [name for name, _ in index.trimmed_sessions(start, NAMES_AT_ONCE)]:
            yield from trimmed
            start = trimmed[-1]

    def _fold(self, session: str) -> tuple[Fold | None, bool]:
        """Return the session's next fold, if it is worth logging, and whether another one may follow at once."""
        if (first_available := self._index.first_available(session)) == 1:
            return None, False
        newest = self._index.folds.newest(session)
        dead, has_more = self._dead_records(session, newest, first_available)
        if not dead or len(dead) - 1 < (OLD_RECORDS_MIN if self._is_closed(dead[0].frame_index) else RECORDS_MIN):
            return None, False
        fold = Fold(FOLD, session, newest.upto_frame if newest else 0, 0, dead[0].first_seq, 0, b"", 0)
        numbers = FoldedNumbers()
        pieces_max = self._index.limits.fold_pieces_max
        if newest is not None and not (earlier := FoldedNumbers.of(extended := read_fold(session, newest, self._read))).is_full(
            pieces_max
        ):
            if len(dead) * REWRITTEN_BYTES_MAX < len(extended.packed) and not has_more:
                return None, False
            fold = extended
            numbers = earlier
        self.records += len(dead)
        stays = self._add(numbers, session, dead)
        fold = fold._replace(upto_frame=stays.frame_index - 1, before=stays.first_seq, packed=numbers.packed(), stored_at_us=0)
        return fold, has_more or stays is not dead[-1]

    def _dead_records(self, session: str, newest: FoldEntry | None, first_available: int) -> tuple[list[RecordLocation], bool]:
        """Return the records to fold, followed by the trimmed run that stays, and whether there may be more."""
        after_frame = newest.upto_frame if newest else 0
        first_seq = newest.before if newest else 1
        last_frame = self._index.upto
        if self._index.keys.exist(session):
            last_frame = self._keys_upto()
            first_available = min(first_available, self._released_upto(session) + 1)
        records: list[RecordLocation] = []
        count = 0
        for location in self._index.entries_from(session, first_seq - 1):
            if location.frame_index <= after_frame or (newest and not records and not location.messages):
                continue  # The newest fold has all records before its run that stays.
            if location.first_seq != first_seq:
                return [], False  # A lost frame has taken a fold with it.
            if (first_seq := first_seq + location.messages) > first_available:
                break
            records.append(location)
            is_first_run = location.messages and len(records) > 1 and records[-2].frame_index < location.frame_index
            if is_first_run or _may_stay(records, len(records) - 1):
                count = len(records)
                if count > RECORDS_AT_ONCE:
                    return records, True
            if location.frame_index > last_frame:
                break
        return records[:count], False

    def _add(self, numbers: FoldedNumbers, session: str, dead: list[RecordLocation]) -> RecordLocation:
        """Add the records before the last one, or fewer if their senders' ids fill the fold. Return the run that stays."""
        for at, location in enumerate(dead[:-1]):
            if numbers.name_bytes >= FULL_NAME_BYTES and _may_stay(dead, at):
                return location
            size = location.messages
            if not size and isinstance(record := unpack_record(self._index.item_at(session, location, self._read)), Alias):
                size = -record.seq
            numbers.add(location.sender_id, location.first_n, size)
        return dead[-1]


def _may_stay(records: list[RecordLocation], at: int) -> bool:
    """Return whether a fold can end before this record: it must be its session's first run in a frame, but not in the first."""
    if not records[at].messages:
        return False
    for earlier in range(at - 1, -1, -1):
        if records[earlier].frame_index < records[at].frame_index:
            return True
        if records[earlier].messages:
            break
    return False
