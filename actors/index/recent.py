"""The in-memory index of the newest committed frames.

1. Frames are indexed in order, each exactly once. Some may already be compacted (``protocol.format.compacted_frame``).
2. A session's seqs have no gaps (G3). The module ``partition`` checks that there is also no gap between the on-disk index and
   this one. The exception is a log from which folding has removed records: all seqs before a gap then count as trimmed.
3. `size_bytes` grows with each frame, up to `limits.index_recent_bytes_max`.
"""

from __future__ import annotations

from array import array
from bisect import bisect_left, bisect_right, insort
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from itertools import islice
from typing import Any, NamedTuple

from zlib_ng.zlib_ng import crc32

from trilogue.actors.index.entries import ENTRY_BYTES, EditEntry, FoldEntry, IndexPart, RecordLocation, pack_entry, sender_crc
from trilogue.actors.index.long_records import crc_of_lone_record, unpacker_for_index
from trilogue.actors.protocol.format.compacted_frame import is_compacted, records_at
from trilogue.actors.protocol.format.folds import FoldedNumbers
from trilogue.actors.protocol.format.idempotency_keys import KnownKey, digest_of
from trilogue.actors.protocol.format.records import (
    BODIES,
    KEYED,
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
    keys_of,
    unpack_record,
)
from trilogue.actors.protocol.format.spans import last_index_of
from trilogue.actors.protocol.format.watermarks import NO_WATERMARKS, Rules, Watermarks
from trilogue.actors.protocol.invariants import violated
from trilogue.actors.protocol.messages import Edit
from trilogue.actors.protocol.timing.log_clock import Times

# Memory per indexed item, measured with tracemalloc on CPython 3.11, using names of 20 and 40 characters.
SESSION_BYTES = 330
SENDERS_BYTES = 280  # Added when a session gets its second sender.
SENDER_BYTES = 140
RECORD_BYTES = ENTRY_BYTES + 8
KEY_BYTES = 330
TRIM_BYTES = 200
EDIT_BYTES = 400  # A session's properties are counted at this size too.

PAST_WATERMARKS_MAX = 256
INSERTED_NAMES_MAX = 256
"""Up to this many new names are inserted into the sorted list one by one, which is faster than sorting it again."""


LastSeq = Callable[[str], int]
"""Returns a session's last seq in the frames that precede this in-memory index."""

TrimmedBefore = Callable[[str], int]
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


class RecentSession:
    """One session's index entries in log order, and their senders."""

    __slots__ = ("_positions", "entries", "keys", "last_seq", "last_stored_at_us", "only_sender")

    def __init__(self, last_seq: int, sender_id: str) -> None:
        self.last_seq = last_seq
        self.last_stored_at_us = 0
        self.entries = bytearray()
        self.only_sender: str | None = sender_id  # Most sessions have one sender, and need no `_positions`.
        self._positions: dict[str, array[int]]
        self.keys: dict[str, KnownKey] | None = None  # Idempotency keys, or None until the first one is added.

    @property
    def senders(self) -> Mapping[str, Sequence[int]]:
        """The positions of each sender's entries."""
        if self.only_sender is None:
            return self._positions
        return {self.only_sender: range(len(self.entries) // ENTRY_BYTES)}

    def note_sender(self, sender_id: str) -> int:
        """Note the sender of the next entry, who is not `only_sender`. Return the additional memory in bytes."""
        size = 0
        count = len(self.entries) // ENTRY_BYTES
        if self.only_sender is not None:
            self._positions = {self.only_sender: array("I", range(count))}
            self.only_sender = None
            size = SENDERS_BYTES
        if (own := self._positions.get(sender_id)) is None:
            own = self._positions[sender_id] = array("I")
            size += SENDER_BYTES
        own.append(count)
        return size

    def note_keys(self, first_seq: int, stored_at_us: int, keyed: Iterable[tuple[int, str, bytes]]) -> int:
        """Add a run's keys, each given as (message offset, key, digest). Return the additional memory in bytes."""
        known = self.keys = self.keys or {}
        size = 0
        for k, key, digest in keyed:
            known.pop(key, None)  # Reinsert, so that the newest key is last.
            known[key] = KnownKey(first_seq + k, stored_at_us, digest)
            size += KEY_BYTES + len(key)
        return size

    @property
    def part(self) -> IndexPart:
        """All entries of the session."""
        return IndexPart(self.entries, self.last_seq, self.last_stored_at_us)

    def last_n(self, sender_id: str) -> int:
        """Return the `n` of the sender's last message. The sender must have an index entry in this session."""
        return self.part.place(self.senders[sender_id][-1]).last_n

    def numbers(self, sender_id: str, first_n: int, last_n: int) -> Iterator[RecordLocation]:
        """Return the locations of the sender's records whose `n` is between `first_n` and `last_n`."""
        own = self.senders.get(sender_id, ())
        part = self.part
        start = max(0, bisect_right(own, first_n, key=lambda k: part.place(k).first_n) - 1)
        end = bisect_left(own, last_n + 1, key=lambda k: part.place(k).first_n)
        return (location for location in map(part.place, own[start:end]) if location.last_n >= first_n)


class Recent:
    """The in-memory index of the frames from `after + 1` to `upto`."""

    __slots__ = (
        "_is_first",
        "_last_trim",
        "_sender_crcs",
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
        "size_bytes",
        "trims",
        "upto",
        "watermarks",
        "whole_from",
    )

    def __init__(self, after: int, last_stored_at_us: int, watermarks: Watermarks = NO_WATERMARKS, jumps: Times = ()) -> None:
        self.upto = after
        self._is_first = after == 0  # True if there are no earlier frames.
        self.frame_crc = 0  # The CRC of the frame at `upto`.
        self.last_stored_at_us = last_stored_at_us
        self.jumps = jumps  # Jumps of the log clock.
        self.sessions: dict[str, RecentSession] = {}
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
        self.size_bytes = 0
        self._sender_crcs: dict[str, tuple[str, int]] = {}  # sender_id -> (shared copy of the string, CRC)
        self._sorted_names: list[str] = []  # Updated only when sessions are listed, to keep indexing fast.

    def successor(self) -> Recent:
        """Return an empty index of the following frames. It takes over what the compactor has not consumed yet."""
        following = Recent(self.upto, self.last_stored_at_us, self.watermarks, self.jumps)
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
        new = [*islice(reversed(self.sessions), len(self.sessions) - len(names))]  # The dict only grows, so new names are last.
        if len(new) > INSERTED_NAMES_MAX:
            names += reversed(new)
            names.sort()
        else:
            for name in new:
                insort(names, name)
        return map(names.__getitem__, range(bisect_left(names, low), bisect_left(names, high)))

    def take(self, frame: bytes, last_seq_before: LastSeq, trimmed_before: TrimmedBefore) -> None:
        """Index the next frame. This is the index's hot path, so plain message runs are not converted to records."""
        at = records_at(frame)
        unpacker = unpacker_for_index(frame)
        view = memoryview(frame)
        unpack = unpacker.unpack
        tell = unpacker.tell
        sessions = self.sessions
        shared_id, id_crc = "", 0  # The previous record's sender. The CRC of "" is 0.
        frame_index = self.upto + 1
        size = 0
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
            elif isinstance(record := unpack_record(item), Run):
                _, session, sender_id, first_n, first_seq, stored_at_us, _, bodies = record[:RUN_FIELDS]
                messages = len(bodies)
            elif isinstance(record, Unnumbered):
                self.last_stored_at_us = max(record.stored_at_us, self.last_stored_at_us)
                compacted = compacted or isinstance(record, Inherited)  # The parent's frame may have been compacted.
                size += self._take_unnumbered(record, (start, end - start, crc), trimmed_before)
                continue
            elif isinstance(record, TrimmedRun):
                _, session, sender_id, first_n, first_seq, stored_at_us, messages, _ = record
            else:
                session = record.session
                sender_id = record.sender_id
                first_n = record.n
                stored_at_us = record.stored_at_us
                messages = 0
                known = sessions.get(session)
                first_seq = (known.last_seq if known is not None else last_seq_before(session)) + 1
            if stored_at_us > self.last_stored_at_us:
                self.last_stored_at_us = stored_at_us
            if sender_id != shared_id:
                shared_id, id_crc = self._sender_crcs.get(sender_id) or self._new_sender(sender_id)
            entry = sessions.get(session)
            if entry is None:
                last_seq = 0 if self._is_first else first_seq - 1
                if self.whole_from >= frame_index:  # Look for a gap.
                    last_seq = last_seq_before(session)
                entry = sessions[session] = RecentSession(last_seq, shared_id)
                size += SESSION_BYTES + 2 * len(session)
            if first_seq != entry.last_seq + 1:
                entry = self._after_gap(session, shared_id, first_seq, entry.last_seq)
            if messages:
                entry.last_seq += messages
                entry.last_stored_at_us = stored_at_us
            if entry.only_sender is not shared_id:
                size += entry.note_sender(shared_id)
            entry.entries += pack_entry(first_seq, first_n, frame_index, start, end - start, crc, id_crc)
            size += RECORD_BYTES
            if item[KIND] != RUN or compacted:
                size += self._take_keys_and_erasures(entry, record or Run(*item), item, first_seq, compacted=compacted)
        self.upto = last_index_of(frame, frame_index)
        self.frame_crc = int.from_bytes(frame[at - 4 : at], "little")
        self.size_bytes += size

    def _new_sender(self, sender_id: str) -> tuple[str, int]:
        """Return the copy of the id that all sessions share, and its CRC."""
        return self._sender_crcs.setdefault(sender_id, (sender_id, sender_crc(sender_id)))

    def _after_gap(self, session: str, sender_id: str, first_seq: int, last_seq: int) -> RecentSession:
        """Begin a session again after removed records (rule 2). The fold that covers them also covers its earlier entries."""
        if first_seq <= last_seq or not self.whole_from:
            violated("session {!r} has a gap at seq {}", session, first_seq)
        self.size_bytes += self._raise_trim(session, first_seq)
        entry = self.sessions[session] = RecentSession(first_seq - 1, sender_id)
        return entry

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

    def _take_keys_and_erasures(
        self, entry: RecentSession, record: Record, item: list[Any], first_seq: int, *, compacted: bool
    ) -> int:
        """Index a record's idempotency keys, and mark its bodiless messages as erased. Return the added memory in bytes."""
        size = 0
        if item[KIND] == KEYED or (isinstance(record, TrimmedRun) and record.keyed):
            size += entry.note_keys(first_seq, record.stored_at_us, _keyed(record, item))
        if compacted and isinstance(record, Run) and str in map(type, item[BODIES]):
            seqs = [seq for seq, body in enumerate(item[BODIES], first_seq) if type(body) is str]
            size += sum(self._take_edit(record.session, EditEntry(seq, 1, -seq, self.upto + 1)) for seq in seqs)
        return size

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


def _keyed(record: Record, item: list[Any]) -> Iterator[tuple[int, str, bytes]]:
    if isinstance(record, TrimmedRun):
        yield from map(tuple, record.keyed)
    elif isinstance(record, Run):
        for k, (key, body) in enumerate(zip(keys_of(item), record.bodies, strict=True)):
            if key is not None:
                yield k, key, digest_of(body)
