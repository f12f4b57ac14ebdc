"""The in-memory index of the newest committed frames.

1. Frames are indexed in order, each exactly once. Some may already be compacted (``protocol.format.compacted_frame``).
2. A session's seqs have no gaps (G3). The module ``partition`` checks that there is also no gap between the on-disk index and
   this one. The exception is a log from which folding has removed records: all seqs before a gap then count as trimmed.
3. `size_bytes` grows with each frame, up to `limits.index_recent_bytes_max`.
4. Frames that have many runs together are indexed as columns (``bulk``), and others record by record, with the same result.
"""

from bisect import bisect_left, insort
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from itertools import islice
from typing import Any, NamedTuple

from zlib_ng.zlib_ng import crc32

from trilogue.actors.index.entries import EditEntry, FoldEntry
from trilogue.actors.index.frame_batches import FrameLayout
from trilogue.actors.index.long_records import crc_of_lone_record, unpacker_for_index
from trilogue.actors.index.recent_sessions import RecentSessions
from trilogue.actors.protocol.format.compacted_frame import is_compacted, records_at
from trilogue.actors.protocol.format.folds import FoldedNumbers
from trilogue.actors.protocol.format.records import (
    BODIES,
    KEYED,
    KEYS,
    KIND,
    RUN,
    RUN_FIELDS,
    ClockJumps,
    Expiry,
    Fold,
    Inherited,
    LowWatermark,
    Omitted,
    Properties,
    Record,
    Revised,
    Run,
    Sealed,
    TrimmedRun,
    Unnumbered,
    is_plain_run,
    unpack_record,
)
from trilogue.actors.protocol.format.spans import last_index_of
from trilogue.actors.protocol.format.watermarks import NO_WATERMARKS, Rules, Watermarks
from trilogue.actors.protocol.invariants import violated
from trilogue.actors.protocol.limits import DEFAULT_LIMITS, Limits
from trilogue.actors.protocol.messages import Edit
from trilogue.actors.protocol.name_filter import ABOVE_ALL_NAMES
from trilogue.actors.protocol.timing.log_clock import Times

# Memory per indexed item, measured with tracemalloc on CPython 3.11, using names of 20 and 40 characters.
TRIM_BYTES = 200
EDIT_BYTES = 400  # A session's properties are counted at this size too.

BULK_KEYED_BYTES_MIN = 64 << 10
"""Columns pay for few runs if they have keys and this size, because they probably have many messages."""
PAST_WATERMARKS_MAX = 256
INSERTED_NAMES_MAX = 256
"""Up to this many new names are inserted into the sorted list one by one, which is faster than sorting it again."""


type LastSeq = Callable[[str], int]
"""Returns a session's last seq in the frames that precede this in-memory index."""

type TrimmedBefore = Callable[[str], int]
"""Returns the seq below which a session's messages are trimmed, or 0 if it was never trimmed."""


class TrimOrEdit(NamedTuple):
    """A trim, an edit or the deletion of a session.

    A trim removes the seqs from `first` up to but excluding `before`. An edit changes message `first`, and has `before` = 0. A
    deletion has `first` = 0.
    """

    frame_index: int
    session: str
    first: int
    before: int


class Recent:
    """The in-memory index of the frames from `after + 1` to `upto`."""

    __slots__ = (
        "_is_first",
        "_last_trim",
        "_limits",
        "_other_bytes",
        "_sorted_names",
        "changes",
        "edits",
        "folds",
        "frame_crc",
        "jumps",
        "last_stored_at_us",
        "newest_expiry",
        "omitting",
        "past_watermarks",
        "properties",
        "sessions",
        "trims",
        "upto",
        "watermarks",
        "whole_from",
    )

    def __init__(
        self,
        after: int,
        last_stored_at_us: int,
        watermarks: Watermarks = NO_WATERMARKS,
        jumps: Times = (),
        limits: Limits = DEFAULT_LIMITS,
    ) -> None:
        self._limits = limits
        self.upto = after
        self._is_first = after == 0  # True if there are no earlier frames.
        self.frame_crc = 0  # The CRC of the frame at `upto`.
        self.last_stored_at_us = last_stored_at_us
        self.jumps = jumps  # Jumps of the log clock.
        self.sessions = RecentSessions(limits)
        self.trims: dict[str, int] = {}  # session -> the seq below which its messages are trimmed
        self.properties: dict[str, Properties] = {}
        self.edits: dict[str, list[EditEntry]] = {}  # Each list is sorted.
        self.folds: dict[str, list[FoldEntry]] = {}
        self.whole_from = 0  # The numbers of records that folding has removed are known only once this frame is indexed.
        self.omitting = range(0)  # Includes the frames with removed records that the compactor has not examined yet.
        self.newest_expiry: tuple[int, Rules] = 0, ()  # The frame and the rules of the last EXPIRY, if it is known.
        self.watermarks = watermarks
        self.past_watermarks = deque([(after, watermarks)], PAST_WATERMARKS_MAX)  # (frame, the watermarks after it)
        self.changes: list[TrimOrEdit] = []  # Trims and edits that the compactor has not consumed yet.
        self._last_trim = 0, "", 0  # (frame index, session, before) of the newest TRIM record
        self._other_bytes = 0  # The memory of all but `sessions`.
        self._sorted_names: list[str] = []  # Updated only when sessions are listed, to keep indexing fast.

    @property
    def size_bytes(self) -> int:
        """The approximate memory usage in bytes."""
        return self.sessions.size_bytes + self._other_bytes

    def successor(self) -> Recent:
        """Return an empty index of the following frames. It takes over what the compactor has not consumed yet."""
        following = Recent(self.upto, self.last_stored_at_us, self.watermarks, self.jumps, self._limits)
        following.whole_from = self.whole_from
        following.omitting = self.omitting
        following.newest_expiry = self.newest_expiry
        following.past_watermarks = self.past_watermarks
        following.changes = self.changes
        self.changes = []
        return following

    def names_between(self, low: str, high: str) -> Iterator[str]:
        """Yield the session names from `low` up to, but excluding, `high`, in order."""
        names = self._sorted_names
        new = [
            *islice(reversed(self.sessions.numbers), len(self.sessions) - len(names))
        ]  # The dict only grows, so new names are last.
        if len(new) > INSERTED_NAMES_MAX:
            names += reversed(new)
            names.sort()
        else:
            for name in new:
                insort(names, name)
        return map(names.__getitem__, range(bisect_left(names, low), bisect_left(names, high)))

    def names_with_keys(self, start: str) -> Iterator[str]:
        """Yield the names of the sessions that have idempotency keys, in order, from `start` on."""
        names = self.names_between(start, ABOVE_ALL_NAMES) if self.sessions.keyed else ()
        return (name for name in names if self.sessions[name].key_seqs(1))

    def take(self, frame: bytes, last_seq_before: LastSeq, trimmed_before: TrimmedBefore) -> None:
        """Index the next frame, record by record."""
        at = records_at(frame)
        self._take_records(frame, at, last_seq_before, trimmed_before)
        self._end_with(frame, last_index_of(frame, self.upto + 1))

    def take_all(self, frames: Sequence[FrameLayout], last_seq_before: LastSeq, trimmed_before: TrimmedBefore) -> None:
        """Index the next frames. None may be compacted."""
        if not (_are_worth_columns(frames, self._limits.index_bulk_records_min) and self._take_columns(frames, trimmed_before)):
            for one in frames:
                self.take(one.frame, last_seq_before, trimmed_before)

    def _end_with(self, frame: bytes, index: int) -> None:
        at = records_at(frame)
        self.upto, self.frame_crc = index, int.from_bytes(frame[at - 4 : at], "little")

    def _take_columns(self, frames: Sequence[FrameLayout], trimmed_before: TrimmedBefore) -> bool:
        """Index all runs at once. Return False, with nothing changed, if their entries depend on other records or on a gap."""
        from trilogue.actors.index import bulk, run_columns

        if self.whole_from > (after := self.upto):
            return False
        try:
            records = run_columns.FrameRecords(frames, after + 1)
            unnumbered = []
            for item, frame_index, start, size, crc in records.others():
                record = unpack_record(item)
                if not isinstance(record, Unnumbered) or isinstance(record, Inherited | Omitted):
                    return False
                unnumbered.append((record, frame_index, (start, size, crc)))
            runs = records.runs()
        except ValueError:
            return False
        if not bulk.add_runs(self.sessions, runs, is_first=self._is_first):
            return False
        self.last_stored_at_us = max(self.last_stored_at_us, int(runs.stored_at_us.max()))
        for record, frame_index, where in unnumbered:
            self.upto = frame_index - 1
            self._other_bytes += self._take_unnumbered(record, where, trimmed_before)
        self._end_with(frames[-1].frame, after + len(frames))
        return True

    def _take_records(self, frame: bytes, at: int, last_seq_before: LastSeq, trimmed_before: TrimmedBefore) -> None:
        """Index one record after the other. Each lone send passes here, so plain runs are not converted to records."""
        unpacker = unpacker_for_index(frame)
        view = memoryview(frame)
        unpack = unpacker.unpack
        tell = unpacker.tell
        sessions = self.sessions
        known_id, sender = None, 0  # The previous record's sender, and its number.
        frame_index = self.upto + 1
        count = unpacker.read_array_header()
        compacted = is_compacted(frame)
        end = at + tell()
        for _ in range(count):
            item = unpack()
            start, end = end, at + tell()
            crc = crc32(view[start:end]) if count > 1 or compacted else crc_of_lone_record(frame, start)
            if is_plain_run(item):
                _, session, sender_id, first_n, first_seq, stored_at_us, _, bodies = item
                messages = len(bodies)
                record = None
            elif isinstance(record := _without_headers(item) or unpack_record(item), Run):
                _, session, sender_id, first_n, first_seq, stored_at_us, _, bodies = record[:RUN_FIELDS]
                messages = len(bodies)
            elif isinstance(record, Unnumbered):
                compacted = compacted or isinstance(record, Inherited)  # The parent's frame may have been compacted.
                self._other_bytes += self._take_unnumbered(record, (start, end - start, crc), trimmed_before)
                continue
            elif isinstance(record, TrimmedRun):
                _, session, sender_id, first_n, first_seq, stored_at_us, messages, _ = record
            else:
                session = record.session
                sender_id = record.sender_id
                first_n = record.n
                stored_at_us = record.stored_at_us
                messages = 0
                first_seq = last_seq_before(session) + 1
            if stored_at_us > self.last_stored_at_us:
                self.last_stored_at_us = stored_at_us
            if sender_id != known_id:
                known_id, sender = sender_id, sessions.sender_number(sender_id)
            if (number := sessions.numbers.get(session)) is None:
                last_seq = 0 if self._is_first else first_seq - 1
                if self.whole_from >= frame_index:  # Look for a gap.
                    last_seq = last_seq_before(session)
                number = sessions.begin(session, last_seq, sender)
            if first_seq != sessions.last_seqs[number] + 1:
                self._after_gap(session, sender, first_seq)
            sessions.add(number, sender, first_n, messages, stored_at_us, frame_index, start, end - start, crc)
            if item[KIND] != RUN or compacted:
                self._take_keys_and_erasures(record or Run(*item), item, compacted=compacted)

    def _after_gap(self, session: str, sender: int, first_seq: int) -> None:
        """Begin a session again after removed records (rule 2). The fold that covers them also covers its earlier entries."""
        number = self.sessions.numbers[session]
        if first_seq <= self.sessions.last_seqs[number] or not self.whole_from:
            violated("session {!r} has a gap at seq {}", session, first_seq)
        self._other_bytes += self._raise_trim(session, first_seq)
        self.sessions.begin_again(number, first_seq - 1, sender)

    def _raise_trim(self, session: str, before: int) -> int:
        """Note that the session's seqs below `before` are trimmed. Return the memory added, in bytes."""
        is_new = session not in self.trims
        self.trims[session] = max(before, self.trims.get(session, 0))
        return TRIM_BYTES + 2 * len(session) if is_new else 0

    def _take_fold(self, fold: Fold, where: tuple[int, int, int]) -> int:
        senders = FoldedNumbers.of(fold).senders
        entry = FoldEntry(fold.after_frame, fold.upto_frame, fold.before, self.upto + 1, *where, senders)
        self.folds.setdefault(fold.session, []).append(entry)
        return self._raise_trim(fold.session, fold.before) + EDIT_BYTES + TRIM_BYTES * len(senders)

    def _take_keys_and_erasures(self, record: Record, item: list[Any], *, compacted: bool) -> None:
        """Index a record's idempotency keys, and mark its bodiless messages as erased."""
        if isinstance(record, TrimmedRun):
            if keys := {record.first_seq + k: key for k, key, _ in record.keyed}:
                self.sessions.add_keys(record.session, keys, record.stored_at_us)
        elif isinstance(record, Run) and item[KIND] == KEYED:
            keys = {seq: key for seq, key in enumerate(item[KEYS], record.first_seq) if key is not None}
            self.sessions.add_keys(record.session, keys, record.stored_at_us)
        if compacted and isinstance(record, Run) and str in map(type, item[BODIES]):
            seqs = [seq for seq, body in enumerate(item[BODIES], record.first_seq) if type(body) is str]
            self._other_bytes += sum(self._take_edit(record.session, EditEntry(seq, 1, -seq, self.upto + 1)) for seq in seqs)

    def _note_watermarks(self, frame_index: int) -> None:
        if self.past_watermarks[-1][0] == frame_index:
            self.past_watermarks.pop()
        self.past_watermarks.append((frame_index, self.watermarks))

    def _take_edit(self, session: str, entry: EditEntry) -> int:
        insort(self.edits.setdefault(session, []), entry)
        return EDIT_BYTES + 2 * len(session)

    def edit_below(self, session: str, bound: tuple[int, ...]) -> EditEntry | None:
        """Return the session's last edit that sorts before `bound` in (seq, erases, revision) order, or None."""
        entries = self.edits.get(session, [])
        return entries[at - 1] if (at := bisect_left(entries, bound)) else None

    def _take_unnumbered(self, record: Unnumbered, where: tuple[int, int, int], trimmed_before: TrimmedBefore) -> int:
        """Index a record without an `n`, such as a trim. `where` is (offset, size, CRC). Return the memory added, in bytes."""
        frame_index = self.upto + 1
        self.last_stored_at_us = max(record.stored_at_us, self.last_stored_at_us)
        if isinstance(record, Revised):
            self.properties[record.session] = record.properties
            # A session's deletion appears in the log as a TRIM record followed by its properties in the same frame.
            if self._last_trim == (frame_index, record.session, record.properties.after + 1):
                self.changes.append(TrimOrEdit(frame_index, record.session, 0, record.properties.after + 1))
            return EDIT_BYTES + 2 * len(record.session)
        if isinstance(record, Edit):
            self.changes.append(TrimOrEdit(frame_index, record.session, record.seq, 0))
            entry = EditEntry(record.seq, int(record.body is None), record.revision, frame_index, *where)
            return self._take_edit(record.session, entry)
        if isinstance(record, Fold):
            return self._take_fold(record, where)
        if isinstance(record, Omitted):
            self.whole_from = max(self.whole_from, record.known_upto, frame_index)
            self.omitting = range(self.omitting.start or frame_index, frame_index + 1)
            return 0
        if isinstance(record, Inherited | Sealed):
            return 0
        if isinstance(record, ClockJumps):
            self.jumps = record.jumps
            return 0
        if isinstance(record, LowWatermark):
            self.watermarks = self.watermarks._replace(floor=max(self.watermarks.floor, record.upto))
            self._note_watermarks(frame_index)
            return 0
        if isinstance(record, Expiry):
            self.watermarks = self.watermarks.raised(record.rules)
            self.newest_expiry = frame_index, record.rules
            self._note_watermarks(frame_index)
            return 0
        session, before = record.session, record.before
        self._last_trim = frame_index, session, before
        first = max(1, trimmed_before(session))
        if first >= before:
            return 0
        self.changes.append(TrimOrEdit(frame_index, session, first, before))
        return self._raise_trim(session, before)


def _are_worth_columns(frames: Sequence[FrameLayout], records_min: int) -> bool:
    if sum(one.records for one in frames) >= records_min:
        return True
    keyed = (end - start for frame, records, start, end in frames if records and frame[start + 1 + KIND] == KEYED)
    return sum(keyed) >= BULK_KEYED_BYTES_MIN


def _without_headers(item: Any) -> Run | None:
    """Convert a RUN with headers, which the index does not need. Return None for any other record."""
    is_headed = type(item) is list and len(item) == RUN_FIELDS + 1 and is_plain_run(run := item[:RUN_FIELDS])
    return tuple.__new__(Run, run) if is_headed else None
