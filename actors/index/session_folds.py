"""Looks up one partition's folds, on disk and in memory, and the numbers that they restate (``protocol.format.folds``)."""

from collections.abc import Callable, Iterable, Iterator
from typing import Final

import msgpack

from trilogue.actors.index.entries import FoldEntry, ReadRecord
from trilogue.actors.index.folds import DiskFolds
from trilogue.actors.index.recent import Recent
from trilogue.actors.index.rows import DiskIndexDamaged
from trilogue.actors.protocol.format.folds import FoldedNumbers, SenderRange
from trilogue.actors.protocol.format.records import Fold, Numbered, unpack_record
from trilogue.actors.protocol.ids import is_streamed

AFTER_ALL: Final = (1 << 62, 0)


class SessionFolds:
    """The folds of one partition's sessions. `in_memory` returns the parts of the index that are not on disk, oldest first."""

    def __init__(self, partition: int, disk: DiskFolds, in_memory: Callable[[], Iterable[Recent]]) -> None:
        self._partition = partition
        self._disk = disk
        self._in_memory = in_memory

    def _unflushed(self, session: str) -> list[FoldEntry]:
        return [entry for recent in self._in_memory() for entry in recent.folds.get(session, ())]

    def newest(self, session: str, bound: tuple[int, int] = AFTER_ALL) -> FoldEntry | None:
        """Return the session's last fold whose (after_frame, upto_frame) is below `bound`."""
        found = [entry for entry in self._unflushed(session) if (entry.after_frame, entry.upto_frame) < bound]
        if (flushed := self._disk.below(self._partition, session, bound)) is not None:
            found.append(flushed)
        return max(found, key=lambda entry: (entry.after_frame, entry.upto_frame), default=None)

    def senders(self, session: str, count: int) -> dict[str, int]:
        """Return the folded senders that are not streamed, with their last folded numbers: all, or at least `count`."""
        found = self._disk.senders(self._partition, session, count)
        for entry in self._unflushed(session):
            numbered = (one for one in entry.senders if not is_streamed(one.sender_id))
            found.update((one.sender_id, max(one.last_n, found.get(one.sender_id, 0))) for one in numbered)
        return found

    def last_n(self, session: str, sender_id: str) -> int:
        """Return the sender's last folded number, or 0."""
        unflushed = (one.last_n for entry in self._unflushed(session) for one in entry.senders if one.sender_id == sender_id)
        return max([self._disk.last_n(self._partition, session, sender_id), *unflushed])

    def originals(self, session: str, wanted: SenderRange, read: ReadRecord) -> Iterator[Numbered]:
        """Yield records without bodies for those of the wanted numbers that are folded."""
        starts = {*self._disk.with_numbers(self._partition, session, wanted)}
        for entry in self._unflushed(session):
            own = (one for one in entry.senders if one.sender_id == wanted.sender_id)
            if any(one.first_n <= wanted.last_n and wanted.first_n <= one.last_n for one in own):
                starts.add(entry.after_frame)
        for after_frame in sorted(starts):
            fold = read_fold(session, self.newest(session, (after_frame + 1, 0)), read)
            yield from FoldedNumbers.of(fold).originals(fold, *wanted)


def read_fold(session: str, entry: FoldEntry | None, read: ReadRecord) -> Fold:
    """Read a fold's record. Raises `DiskIndexDamaged` if the entry is missing or wrong."""
    fold = unpack_record(msgpack.unpackb(read(session, entry.place))) if entry is not None else None
    if entry is None or not isinstance(fold, Fold) or (fold.session, fold.upto_frame) != (session, entry.upto_frame):
        raise DiskIndexDamaged(f"another record is where a fold of session {session!r} should be")
    return fold
