"""One partition's index. Each committed frame is in one of three parts: on disk, in `leaving` while it is being flushed, or in
`recent`. Not thread-safe.

Messages are returned with their *effective* edit applied: an erasure if there is one, otherwise the newest edit. Trimmed
messages are not returned, but their seqs and numbers are never reused. A session's entries in the frames that a fold covers may
be missing, wholly or in part, and their numbers then come from the fold. Any other gap means that the index is damaged.

No iterator is kept between calls, because the on-disk index may change.
"""

from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import cache
from heapq import merge, nsmallest
from itertools import chain, islice, repeat, takewhile
from math import inf
from operator import itemgetter
from typing import Any

import msgpack

from trilogue.actors.index.disk_index import DiskIndex, DiskIndexDamaged
from trilogue.actors.index.entries import (
    FRAME_WORD,
    LAST_SEQ_WORD,
    NO_HEADERS,
    EditEntry,
    IndexPart,
    RecordLocation,
    last_seq_in,
)
from trilogue.actors.index.entries import ReadRecord as ReadRecord
from trilogue.actors.index.folds import SessionFolds
from trilogue.actors.index.recent import Recent, TrimOrEdit
from trilogue.actors.index.session_keys import SessionKeys
from trilogue.actors.index.stored_runs import StoredRuns
from trilogue.actors.protocol.format.body_forms import FORM_REVISION_MAX, FORM_SENDER_ID, BodyForm, form_numbers
from trilogue.actors.protocol.format.folds import SenderRange
from trilogue.actors.protocol.format.records import (
    BODIES,
    EDIT,
    ERASED,
    FIRST_SEQ,
    FORMED,
    GONE,
    KIND,
    OMITTED,
    RUN,
    RUN_FIELDS,
    SENT_AT_US,
    SESSION,
    SKIP,
    Alias,
    Numbered,
    Properties,
    Run,
    TrimmedRun,
    Unnumbered,
    edited,
    part_of,
    readable_run,
    unpack_record,
)
from trilogue.actors.protocol.format.watermarks import NO_WATERMARKS, Watermarks
from trilogue.actors.protocol.globs import matcher
from trilogue.actors.protocol.ids import ORIGINALS_SENDER_ID, STREAMS, is_streamed
from trilogue.actors.protocol.messages import Edit
from trilogue.actors.protocol.name_filter import ABOVE_ALL_NAMES, just_after
from trilogue.actors.protocol.sequencing.record_queue import RECORD_OVERHEAD_BYTES
from trilogue.wire import SessionStateQuery

STATE_ITEM_BYTES = 24
"""The maximum size of an item in a STATES response, excluding its name."""

EDITS_AT_ONCE = 256
SEQ_END = 1 << 62
KEY_ITEM_BYTES = 64

LISTED_PER_SESSION_MAX = 8
"""If the disk has more revised sessions than this for each one in question, it is faster to look those up."""
WHOLE_KEYS_SESSIONS_MAX = 64
"""A longer STATES request gets only the keys that it names, because listing a session's keys reads their records."""

type ReadFrame = Callable[[int], bytes]
"""Reads and verifies the frame with the given index."""

type MayContinue = Callable[[int], bool]
"""Returns True if a response of the given size may grow further."""


class PartitionIndex:
    def __init__(self, partition: int, disk_index: DiskIndex, stored: StoredRuns, read: ReadRecord) -> None:
        self.partition = partition
        self.limits = limits = disk_index.limits
        self._stored = stored
        self._disk_index = disk_index
        newest = disk_index.newest(partition)
        start = (
            (newest.upto, newest.last_stored_at_us, newest.watermarks, newest.jumps) if newest else (0, 0, NO_WATERMARKS, ())
        )
        self.recent = Recent(*start, limits)
        self.leaving: Recent | None = None  # The entries that are being flushed to disk.
        self.folds = SessionFolds(partition, disk_index.folds, lambda: self.memories)
        self.keys = SessionKeys(self, disk_index, read)

    @property
    def memories(self) -> tuple[Recent, ...]:
        """The parts that are not on disk, oldest first."""
        return (self.recent,) if self.leaving is None else (self.leaving, self.recent)

    @property
    def has_folds(self) -> bool:
        is_leaving = self.leaving is not None and self.leaving.folds
        return bool(self.partition in self._disk_index.folds.partitions or self.recent.folds or is_leaving)

    @property
    def has_edits(self) -> bool:
        is_leaving = self.leaving is not None and self.leaving.edits
        return bool(self.recent.edits or is_leaving or self._disk_index.filled("edits", self.partition))

    @property
    def upto(self) -> int:
        """The index of the last indexed frame."""
        return self.recent.upto

    @property
    def watermarks(self) -> Watermarks:
        return self.recent.watermarks

    def watermarks_at(self, frame: int) -> Watermarks:
        """Return the watermarks after this frame. If the index no longer knows those, return earlier ones."""
        flushed = [(one.upto, one.watermarks) for one in self._disk_index.segments if one.partition == self.partition]
        known = [(at, watermarks) for at, watermarks in (*flushed, *self.recent.past_watermarks) if at <= frame]
        return max(known, key=itemgetter(0))[1] if known else NO_WATERMARKS

    @property
    def size_bytes(self) -> int:
        return self.recent.size_bytes + (self.leaving.size_bytes if self.leaving is not None else 0)

    def take(self, frame: bytes) -> None:
        """Index the next frame, which must be committed, because only such a frame is never replaced."""
        self.recent.take(frame, self.last_seq, self.trimmed)

    def leave(self) -> Recent:
        assert self.leaving is None
        self.leaving = self.recent
        self.recent = self.leaving.successor()
        return self.leaving

    def left(self) -> None:
        self.leaving = None

    def _in_memory(self, session: str) -> list[IndexPart]:
        """Return the session's entries that are not on disk yet, oldest first."""
        return [part for memory in self.memories if (part := memory.sessions.part(session)) is not None]

    def last_seq(self, session: str) -> int:
        for memory in reversed(self.memories):
            if entries := memory.sessions.entries.get(session):
                return last_seq_in(entries)
        return self._disk_index.last_seq(self._disk_index.segments_with(self.partition, session), session)

    def _checked_last_seq(self, session: str, segments: list[int]) -> int:
        """Like `last_seq`. Raises `DiskIndexDamaged` if the entries in memory do not continue those on disk."""
        last_seq = self._disk_index.last_seq(segments, session) if segments else 0
        for part in self._in_memory(session):
            if (first_seq := part.place(0).first_seq) != last_seq + 1 and first_seq > self.trimmed(session):
                raise DiskIndexDamaged(f"session {session!r} has a hole after seq {last_seq}")
            last_seq = part.last_seq
        return last_seq

    # ------------------------------------------------------------------ states

    def states(
        self,
        asked: Sequence[SessionStateQuery],
        senders_max: int,
        bytes_max: int,
        renew: Callable[[str, list[str], dict[str, list[Any]]], None] | None = None,
        has_time: Callable[[], bool] = lambda: True,
    ) -> list[Any]:
        """Return at least one of the states, in order, up to about `bytes_max`. `renew` is `CallKeys.renew`."""
        found: list[list[Any]] = []
        size = 0
        disk_index, partition, memories, has_folds = self._disk_index, self.partition, self.memories, self.has_folds
        has_properties = bool(disk_index.filled("properties", partition)) or any(one.properties for one in memories)
        for session, senders, keys in asked:
            if found and (size >= bytes_max or not has_time()):
                break
            size += STATE_ITEM_BYTES
            if session == STREAMS:
                found.append([0, {stream: n for stream in senders if (n := self._last_n_of_stream(stream))}, False, {}, False])
                size += len(senders) * KEY_ITEM_BYTES
                continue
            segments = disk_index.segments_with(partition, session)
            last_seq = self._checked_last_seq(session, segments)
            last_n = disk_index.senders(partition, session, senders_max + 1) if segments else {}
            for memory in memories:
                if session in memory.sessions.numbered:
                    last_n = last_n | memory.sessions.last_ns(session, senders_max + 1)
            if has_folds:
                folded = self.folds.senders(session, senders_max + 1)
                last_n = last_n | {sender_id: max(n, last_n.get(sender_id, 0)) for sender_id, n in folded.items()}
            if not (whole := len(last_n) <= senders_max):
                last_n = {one: n for one in senders if not is_streamed(one) and (n := self._last_n(session, one))}
            if last_n:
                size += STATE_ITEM_BYTES * len(last_n) + 4 * sum(map(len, last_n))
            known_keys: dict[str, list[Any]] = {}
            state = [last_seq, last_n, whole, known_keys, bool(keys) and not last_seq]
            if keys and last_seq:
                known, state[-1] = self.keys.look_up(session, segments, keys, may_list=len(asked) <= WHOLE_KEYS_SESSIONS_MAX)
                if known:
                    known_keys |= {key: [*one[:3]] for key, one in known.items()}
                    size += sum(KEY_ITEM_BYTES + 4 * len(key) for key in known)
                    if renew is not None:
                        renew(session, keys, known_keys)
            if has_properties and (properties := self._properties(segments, session)).revision:
                state.append(properties)
            found.append(state)
        return [self.recent.last_stored_at_us, self.upto, found, self.recent.jumps]

    def _last_n_of_stream(self, stream: str) -> int:
        return max(self._disk_index.stream(self.partition, stream), *(one.streams.get(stream, 0) for one in self.memories))

    def properties(self, session: str) -> Properties:
        return self._properties(self._disk_index.segments_with(self.partition, session), session)

    def _properties(self, segments: list[int], session: str) -> Properties:
        found = self.recent.properties.get(session) or (self.leaving.properties.get(session) if self.leaving else None)
        revised = self._disk_index.filled("properties", self.partition)
        if not found and revised and self.has_folds and self.folds.newest(session) is not None:
            segments = revised  # The segment with the properties may have lost the session's entries.
        return found or self._disk_index.properties(self.partition, segments, session)

    def _last_n(self, session: str, sender_id: str) -> int:
        folded = self.folds.last_n(session, sender_id)
        for memory in reversed(self.memories):
            if last_n := memory.sessions.last_n(session, sender_id):
                return max(folded, last_n)
        return max(folded, self._disk_index.last_n(self.partition, session, sender_id))

    # ------------------------------------------------------------------ all sessions

    def names_between(self, low: str, high: str) -> Iterator[tuple[str, list[int]]]:
        """Yield the session names from `low` up to, but excluding, `high`, in order.

        Each name comes with a list for `newest_part`: the newest segment that has the session, or [] if it is in memory.
        """
        segments = self._disk_index.segments_of(self.partition)[::-1]
        sources = [zip(one.names_between(low, high), repeat(-1)) for one in self.memories]
        sources += (
            zip(self._disk_index.entries.names_between(one, low, high), repeat(age)) for age, one in enumerate(segments)
        )
        previous = None
        for name, age in merge(*sources):
            if name != previous:
                yield (previous := name), segments[age : age + 1]

    def names_with_properties(self, start: str, count: int) -> Iterator[str]:
        """Yield, in order, at least the first `count` sessions with properties from `start` on. A name may repeat."""
        disk_index = self._disk_index
        in_memory = (nsmallest(count, (name for name in one.properties if name >= start)) for one in self.memories)
        segments = disk_index.filled("properties", self.partition)
        return merge(*in_memory, *(disk_index.names_in("properties", one, start, ABOVE_ALL_NAMES) for one in segments))

    def newest_part(self, session: str, segments: list[int] | None = None) -> IndexPart | None:
        """Return the session's last index entries, or None if it has none. Passing `segments` saves a search for them."""
        for part in reversed(self._in_memory(session)):
            return part
        disk_index = self._disk_index
        return disk_index.newest_part(segments or disk_index.segments_with(self.partition, session), session)

    def exists(self, session: str, last_seq: int) -> bool:
        """Return whether the session was created or got a message since its last deletion."""
        return self.properties(session).exists_at(last_seq)

    # ------------------------------------------------------------------ runs

    def runs(
        self, session: str, after: int, limit: int, bytes_max: int, read: ReadRecord, with_bodies: bool = True
    ) -> list[Run] | int:
        """Return consecutive messages of the session after seq `after`: at most `limit`, and about `bytes_max` bytes.

        If the first requested message is trimmed, return the first available seq instead. Unless `with_bodies`, the runs that
        have no headers may come from their entries alone, with empty bodies.
        """
        found: list[Run] = []
        size = 0
        next_seq = after + 1
        trimmed, floor = self.removed(session)
        if next_seq < trimmed:
            return self.first_available(session)
        if limit <= 0 or bytes_max <= 0:
            return found
        last_edited = self.last_edited(session)
        for location in self.locations_from(session, next_seq):
            if location.frame_index <= floor:
                return self.first_available(session)
            count = min(limit, location.first_seq + location.messages - next_seq)
            is_read = with_bodies or location.row != NO_HEADERS
            size += location.share_bytes if is_read else RECORD_OVERHEAD_BYTES
            room = bytes_max - size
            edits = self._in_force_for(session, next_seq, count, room) if next_seq <= last_edited else {}
            item = (
                self.item_at(session, location, read, is_part=count < location.messages)
                if is_read
                else _bare(session, location)
            )
            if item[KIND] == GONE:  # The bodies are gone: lost, or removed by a trim that is not indexed yet.
                return found or location.first_seq + location.messages
            run = tuple.__new__(Run, item) if len(item) == RUN_FIELDS else readable_run(item)
            if edits:
                runs, count, more = self._edited(part_of(run, next_seq, count), edits, room, read)
                found += runs
                size += more
            else:
                found.append(part_of(run, next_seq, count))
            next_seq += count
            limit -= count
            if limit <= 0 or size >= bytes_max:  # The search for the next run would pass the entry of every edit before it.
                break
        return found

    def item_at(self, session: str, location: RecordLocation, read: ReadRecord, *, is_part: bool = False) -> list[Any]:
        """Return the array of an entry's record (``stored_runs``)."""
        return self._stored.read(self.partition, session, location, read, is_part=is_part)

    def locations_from(self, session: str, seq: int, segments: list[int] | None = None) -> Iterator[RecordLocation]:
        """Yield the locations of the session's runs from that with `seq`. An untrimmed gap raises `DiskIndexDamaged`."""
        for location in self.entries_from(session, seq, segments):
            if location.messages:
                if location.first_seq > seq and location.first_seq > self.trimmed(session):
                    raise DiskIndexDamaged(f"session {session!r} has a hole at seq {seq}")
                yield location
                seq = location.first_seq + location.messages

    def folded_before(self, session: str) -> int:
        """Return the seq below which a fold covers the session's records, or 0. The journal may have lost those."""
        fold = self.folds.newest(session) if self.has_folds else None
        return fold.before if fold is not None else 0

    def entries_from(self, session: str, seq: int, segments: list[int] | None = None) -> Iterator[RecordLocation]:
        """Yield the locations of the session's numbered records, including skips, from the run that has `seq`."""
        memory = self._in_memory(session)
        parts: Iterable[IndexPart] = memory
        if not memory or seq < memory[0].place(0).first_seq:
            if segments is None:
                segments = self._disk_index.segments_with(self.partition, session)
            parts = chain(self._disk_index.parts(segments, session, seq=seq), memory)
        for part in parts:
            yield from part.places(LAST_SEQ_WORD, seq)

    # ------------------------------------------------------------------ edited messages

    def _edit_below(self, session: str, bound: tuple[int, ...]) -> EditEntry | None:
        found = self._disk_index.edits_below(self.partition, session, bound)
        for memory in self.memories:
            if session in memory.edits and (entry := memory.edit_below(session, bound)):
                found.append(entry)
        return max(found) if found else None

    def last_edited(self, session: str, before: int = SEQ_END) -> int:
        """Return the session's highest seq below `before` that was edited, or 0."""
        entry = self._edit_below(session, (before, 0, 0))
        return entry.seq if entry is not None else 0

    def _in_force(self, session: str, first: int, count: int) -> dict[int, EditEntry]:
        """Return the effective edits of `count` messages from seq `first` on. Superseded edits do not slow the search."""
        found: dict[int, EditEntry] = {}
        before = first + count
        while before > first and (entry := self._edit_below(session, (before, 0, 0))) and entry.seq >= first:
            found[before := entry.seq] = entry
        return found

    def _in_force_for(self, session: str, first: int, count: int, room: int) -> dict[int, EditEntry]:
        """Like `_in_force`, but omit most of the edits that `_edited` would cut off for lack of `room`."""
        found: dict[int, EditEntry] = {}
        end = first + count
        for start in range(first, end, EDITS_AT_ONCE):
            some = self._in_force(session, start, min(EDITS_AT_ONCE, end - start))
            found |= some
            room -= sum(map(_page_bytes_of, some.values()))
            if found and room < 0:
                break
        return found

    def edit_in_force(self, session: str, seq: int) -> EditEntry | None:
        return self._in_force(session, seq, 1).get(seq)

    def replacements(self, session: str, first: int, before: int) -> Iterator[RecordLocation]:
        """Yield the locations of the edits that replaced these messages' bodies. The index may change during iteration."""
        bound: tuple[int, ...] = before, 0, 0
        while (entry := self._edit_below(session, bound)) and entry.seq >= first:
            bound = entry.seq, entry.erases, entry.revision
            if not entry.erases:
                yield entry.place

    def _edit(self, session: str, entry: EditEntry, read: ReadRecord) -> Edit:
        """Read an edit. An edit whose body was removed counts as an erasure."""
        edit = unpack_record(msgpack.unpackb(read(session, entry.place)))
        if not isinstance(edit, Edit) or (edit.session, edit.seq) != (session, entry.seq):
            raise DiskIndexDamaged(f"another record is where an edit of seq {entry.seq} of session {session!r} should be")
        return edit if type(edit.body) is bytes else edit._replace(body=None)

    def _form(self, session: str, entry: EditEntry) -> BodyForm:
        """Return the form of an edit's body. The index has the number that encodes it, so no record is read."""
        if not entry.erases and entry.revision <= FORM_REVISION_MAX:
            numbers = form_numbers(entry.revision)
            for location in self._numbers(session, FORM_SENDER_ID, numbers[0], numbers[-1]):
                if location.frame_index == entry.frame_index and location.first_n in numbers:
                    return BodyForm(numbers.index(location.first_n))
        return BodyForm.UNKNOWN

    def _edited(self, run: Run, edits: dict[int, EditEntry], room: int, read: ReadRecord) -> tuple[list[Run], int, int]:
        """Apply `edits` to the run. If they need more than `room` bytes, shorten the run, but keep at least one message.

        Return (the resulting runs, their message count, the size of the edits). The size exceeds `room` if the run was cut.
        """
        bodies: dict[int, bytes | None] = {}
        size = 0
        count = len(run.bodies)
        for seq in filter(edits.__contains__, range(run.first_seq, run.first_seq + count)):
            size += _page_bytes_of(edits[seq])
            if size > room:
                count = max(1, seq - run.first_seq)
            if seq < run.first_seq + count:
                bodies[seq] = None if edits[seq].erases else self._edit(run.session, edits[seq], read).body
            if size > room:
                break
        forms = {seq: self._form(run.session, edits[seq]) for seq in bodies}
        return edited(part_of(run, run.first_seq, count), bodies, forms), count, size

    def with_edits(self, run: Run, room: int, read: ReadRecord) -> list[Run]:
        """Return a stored run with its edits applied. The run is cut short if the edits exceed `room` bytes."""
        runs, _, _ = self._edited(run, self._in_force_for(run.session, run.first_seq, len(run.bodies), room), room, read)
        return runs

    def edits_behind(self, after: tuple[str, int], above: int = 0, last: str = ABOVE_ALL_NAMES) -> list[tuple[str, EditEntry]]:
        """Return the edits that follow `after` in (session, revision) order. Those up to frame `above` may be left out."""
        found = self._disk_index.edits_behind(self.partition, above, after, last, EDITS_AT_ONCE)
        first, _ = after
        for memory in self.memories:
            names = [last] if first == last else memory.edits
            found += ((name, one) for name in names for one in memory.edits.get(name, ()) if (name, one.revision) > after)
        return nsmallest(EDITS_AT_ONCE, found, key=_edit_order)

    def edits(self, after: tuple[str, int], above: int | None, may_continue: MayContinue, read: ReadRecord) -> list[Any]:
        """Build the EDITS response. For trimmed messages, only erasures are included."""
        first, _ = after
        entries = self.edits_behind(after, 0, first) if above is None else self.edits_behind(after, above)
        found: list[Edit] = []
        size = 0
        for session, entry in entries:
            if found and not may_continue(size):
                return [found, after]
            after = (session, entry.revision)
            seq = entry.seq
            counts = entry.revision > 0 and entry.frame_index > (above or 0) and self._in_force(session, seq, 1)[seq] == entry
            if counts and (entry.erases or seq >= self.first_available(session)):
                edit = self._edit(session, entry, read)
                found.append(edit._replace(kind=FORMED + form) if (form := self._form(session, entry)) else edit)
                size += entry.size
        return [found, after if len(entries) == EDITS_AT_ONCE else None]

    def erased(self, item: list[Any]) -> list[int]:
        """Return the seqs whose bodies must be removed from the record `item`. An edit of a trimmed message counts too."""
        session = item[SESSION]
        if item[KIND] != EDIT:
            if not self.has_edits:
                return []
            edits = self._in_force(session, item[FIRST_SEQ], len(item[BODIES]))
        elif (edited_seq := Edit._make(item).seq) < self.first_available(session):
            return [edited_seq]
        else:
            edits = self._in_force(session, edited_seq, 1)
        return [seq for seq, entry in edits.items() if entry.erases]

    def locations_to_erase(self, session: str, seq: int) -> Iterable[RecordLocation]:
        """Return the locations of all bodies that an erased message has ever had, or nothing if it is not erased."""
        if not any(one.erases for one in self._in_force(session, seq, 1).values()):
            return ()
        return chain([*islice(self.locations_from(session, seq), 1)], self.replacements(session, seq, seq + 1))

    # ------------------------------------------------------------------ deleted sessions

    def deleted_upto(self, session: str) -> int:
        """Return the session's last deleted seq, or 0 if it was never deleted."""
        if not self.trimmed(session):
            return 0
        return self.properties(session).after

    def erased_or_deleted(self, item: list[Any]) -> list[int]:
        """Like `erased`, but include the messages that were deleted with their session."""
        if item[KIND] == EDIT or (upto := self.deleted_upto(item[SESSION])) < item[FIRST_SEQ]:
            return self.erased(item)
        seqs = range(item[FIRST_SEQ], item[FIRST_SEQ] + len(item[BODIES]))
        if seqs[-1] <= upto:
            return [*seqs]
        return [*range(seqs.start, upto + 1), *(seq for seq in self.erased(item) if seq > upto)]

    def frames_of_deleted(self, session: str) -> Iterator[int]:
        """Yield each frame that held a body of the session's deleted messages. The index may change during iteration."""
        upto = self.deleted_upto(session)
        seq = 1
        while seq <= upto and (locations := [*islice(self.locations_from(session, seq), EDITS_AT_ONCE)]):
            yield from dict.fromkeys(one.frame_index for one in locations if one.first_seq <= upto)
            seq = locations[-1].first_seq + locations[-1].messages
        if upto:
            yield from (one.frame_index for one in self.replacements(session, 1, upto + 1))

    def revised_in_memory(self) -> list[str]:
        return [name for memory in self.memories for name in memory.properties]

    # ------------------------------------------------------------------ lost frames

    def outline(self, frame_index: int) -> list[list[Any]] | None:
        """Rebuild a lost frame's records without bodies, or return None. Slow: it reads the frame's whole index segment."""
        if frame_index > self.upto:
            return None
        found = [*self._disk_index.written_in(self.partition, frame_index)]
        for memory in self.memories:
            for session, entries in memory.sessions.entries.items():
                later = IndexPart(entries, memory.sessions.senders, memory.sessions.origins).places(FRAME_WORD, frame_index)
                found += ((session, one) for one in takewhile(lambda one: one.frame_index == frame_index, later))
        records: list[list[Any]] = (
            [[OMITTED, [], self.upto, 0]] if self.has_folds else []
        )  # The entries of folded records are missing.
        for session, one in sorted(found, key=lambda pair: (pair[1].offset, pair[1].row)):
            numbers = session, one.sender_id, one.first_n
            records.append([GONE, *numbers, one.first_seq, 0, one.messages, []] if one.messages else [SKIP, *numbers, 0])
        return records

    # ------------------------------------------------------------------ trimmed messages

    def trimmed(self, session: str) -> int:
        """Return the seq below which TRIM records have removed the session's messages."""
        old, new = self.leaving or self.recent, self.recent
        return max(self._disk_index.trimmed(self.partition, session), old.trims.get(session, 0), new.trims.get(session, 0))

    def removed(self, session: str, watermarks: Watermarks | None = None) -> tuple[int, int]:
        """Return (seq, frame): the session's messages are removed below that seq, and up to that frame, as of `watermarks`."""
        watermarks = watermarks or self.watermarks
        before = self.trimmed(session)
        floor = watermarks.floor
        for _, upto, kept in watermarks.rules_of(session) if watermarks.expiries else ():
            if kept:
                before = max(before, self._first_after(session, upto) - kept)
            else:
                floor = max(floor, upto)
        return before, floor

    def maybe_revised(self, frame: int, among: Iterable[str]) -> set[str]:
        """Return at least those of the sessions that have a removed or an edited message in this frame."""
        floor, expiries = self.watermarks
        if frame <= floor:
            return {*among}
        disk_index = self._disk_index
        later = {*disk_index.segments_of(self.partition, frame - 1)}  # Earlier records cannot affect the frame.
        patterns = {rule.pattern for rules in expiries for rule in rules if frame <= rule.upto}
        in_memory = [revised for memory in self.memories for revised in (memory.trims, memory.edits) if revised]
        on_disk = [(table, one) for table in ("trims", "edits") for one in later & {*disk_index.filled(table, self.partition)}]
        found: set[str] = set()
        if not (patterns or in_memory or on_disk) or not (sessions := {*among}):
            return found
        for pattern in patterns:
            found.update(filter(matcher((pattern,)), sessions))
        found.update(*[revised.keys() & sessions for revised in in_memory])
        room = LISTED_PER_SESSION_MAX * len(sessions)
        for table, segment in on_disk:
            names = [*islice(disk_index.names_in(table, segment, min(sessions), just_after(max(sessions))), room)]
            if not (room := room - len(names)):
                return sessions
            found.update(sessions.intersection(names))
        return found

    def first_available(self, session: str) -> int:
        """Return the session's lowest untrimmed seq, or its next seq if all messages are trimmed."""
        before, floor = self.removed(session)
        return max(before, self._first_after(session, floor) if floor else 1)

    def head_at(self, session: str, frame: int) -> int:
        """Return the session's last seq in the frames up to `frame`."""
        return self._first_after(session, frame) - 1

    def _first_after(self, session: str, floor: int) -> int:
        """Return the session's first seq in the frames after `floor`, or its next seq if they have none."""
        disk_index = self._disk_index
        later = disk_index.segments_of(self.partition, floor)
        segments = filter(later.__contains__, disk_index.segments_with(self.partition, session) if later else ())
        for part in chain(disk_index.parts(segments, session, frame=floor + 1), self._in_memory(session)):
            for location in part.places(FRAME_WORD, floor + 1):
                if location.messages:
                    return location.first_seq
        return self.last_seq(session) + 1

    def gone(self) -> Callable[[int, list[Any]], bool]:
        """Return a test of whether all messages of (frame index, record array) are trimmed. It may miss later trims."""
        floor_of = cache(self.watermarks.floor_of)
        removed = cache(self.removed)

        def is_gone(frame_index: int, item: list[Any]) -> bool:
            session = item[SESSION]
            if frame_index <= floor_of(session):
                return True
            before, _ = removed(session)
            return bool(item[FIRST_SEQ] + len(item[BODIES]) <= before)

        return is_gone

    def take_changes(self) -> list[TrimOrEdit]:
        changes = self.recent.changes
        self.recent.changes = []
        return changes

    def trimmed_sessions(self, after: str, count: int) -> list[tuple[str, int]]:
        """Return (name, first untrimmed seq) for up to `count` trimmed sessions on disk whose names sort after `after`."""
        return self._disk_index.trimmed_sessions(self.partition, after, count)

    def frames_of(self, session: str, first: int, before: int) -> tuple[list[int], int]:
        """Return a frame for each of some records from seq `first` to `before - 1`, and the seq to continue at, or 0."""
        frames: list[int] = []
        for location in self.entries_from(session, first - 1):
            if location.first_seq >= before:
                break
            if location.first_seq >= first:
                frames.append(location.frame_index)
                if len(frames) >= EDITS_AT_ONCE and location.messages:
                    return frames, location.first_seq + location.messages
        return frames, 0

    def gone_records(self, session: str, first: int, before: int, count: int) -> tuple[list[tuple[int, int]], int]:
        """Return (frame, uncompacted size) of up to `count` records that this trim removed, and the next `first`, or 0."""
        found: list[tuple[int, int]] = []
        locations = list(islice(self.locations_from(session, first), count))
        floor = self.watermarks.floor_of(session)
        for location in locations:
            first = location.first_seq + location.messages
            if first > before:
                return found, 0
            if location.frame_index > floor:
                found.append((location.frame_index, location.share_bytes))
        return found, first if len(locations) == count and first < before else 0

    # ------------------------------------------------------------------ retries

    def recall(
        self, session: str, sender_id: str, first_n: int, last_n: int, read: ReadRecord, bytes_max: float = inf
    ) -> list[Numbered]:
        """Return the sender's records whose `n` is from `first_n` to `last_n`, stopping once their bodies reach `bytes_max`.

        The records are used to check that a retry matches the stored message. Only bodies are compared, so headers are omitted.
        """
        found: list[Numbered] = []
        if self.has_folds and first_n <= (folded_n := self.folds.last_n(session, sender_id)):
            found += self.folds.originals(session, SenderRange(sender_id, first_n, last_n), read)
            if (first_n := folded_n + 1) > last_n:
                return found
        deleted_upto = self.deleted_upto(session)
        for location in self._numbers(session, sender_id, first_n, last_n):
            record = unpack_record(self.item_at(session, location, read, is_part=last_n < location.last_n))
            if isinstance(record, Unnumbered):
                raise DiskIndexDamaged(f"an unnumbered record is where a message of session {session!r} should be")
            part = _numbers_of(record, first_n, last_n)
            if not isinstance(part, Run):
                found.append(part)
                continue
            # Compaction may have removed the first bodies of a run in which a deletion ends.
            if (deleted := min(len(part.bodies), deleted_upto + 1 - part.first_seq)) > 0:
                found.append(TrimmedRun._make((GONE, *part[SESSION:SENT_AT_US], deleted, [])))
                if deleted == len(part.bodies):
                    continue
                part = part_of(part, deleted_upto + 1, len(part.bodies) - deleted)
            lacking = [*self.erased([*part]), *self.moved_digests(session, part[FIRST_SEQ], len(part[BODIES]), read)]
            for run in edited(Run._make(part[:RUN_FIELDS]), dict.fromkeys(lacking)):
                found.append(TrimmedRun._make((GONE, *run[SESSION:SENT_AT_US], 1, [])) if run.kind == ERASED else run)
                bytes_max -= sum(map(len, run.bodies))
            if bytes_max <= 0:
                break
        return found

    def moved_digests(self, session: str, first: int, count: int, read: ReadRecord) -> dict[int, bytes]:
        """Return those of these seqs that were edited before a move, each with its original's digest, or b"" (``copies``)."""
        if not (self.has_edits and (edits := self._in_force(session, first, count))):
            return {}
        marks = [one for one in self._numbers(session, ORIGINALS_SENDER_ID, min(edits), max(edits)) if one.first_n in edits]
        records = {one.first_n: unpack_record(self.item_at(session, one, read)) for one in marks}
        return {seq: record.digest if isinstance(record, Alias) else b"" for seq, record in records.items()}

    def _numbers(self, session: str, sender_id: str, first_n: int, last_n: int) -> list[RecordLocation]:
        """Return the locations of the sender's records whose `n` is from `first_n` to `last_n`."""
        found: list[RecordLocation] = []
        for memory in reversed(self.memories):  # A retry is usually of the newest messages.
            found[:0] = takewhile(lambda one: one.first_n <= last_n, memory.sessions.numbers(session, sender_id, first_n))
        for segment in reversed(self._disk_index.segments_with(self.partition, session)):
            if found and found[0].first_n <= first_n:
                break
            found[:0] = self._disk_index.numbers(segment, session, sender_id, first_n, last_n)
        return found


def _bare(session: str, entry: RecordLocation) -> list[Any]:
    numbers = entry.sender_id, entry.first_n, entry.first_seq, entry.stored_at_us
    return [RUN, session, *numbers, [0] * entry.messages, [b""] * entry.messages]


def _page_bytes_of(edit: EditEntry) -> int:
    """Return what an edit adds to a page. It splits its run in three."""
    return edit.size + 2 * RECORD_OVERHEAD_BYTES


def _numbers_of(record: Numbered, first_n: int, last_n: int) -> Numbered:
    """Cut a record down to the messages whose `n` is from `first_n` to `last_n`, so the response has no extra messages."""
    if not isinstance(record, Run):
        return record
    first = max(first_n, record.first_n)
    last = min(last_n, record.first_n + len(record.bodies) - 1)
    return part_of(record, record.first_seq + first - record.first_n, last - first + 1)


def _edit_order(edit: tuple[str, EditEntry]) -> tuple[str, int]:
    session, entry = edit
    return session, entry.revision
