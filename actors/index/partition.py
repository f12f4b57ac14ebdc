"""One partition's index. It has three parts: the on-disk index, `leaving` (frames being flushed) and `recent` (newer frames).

Not thread-safe. Rules:

1. Frames are indexed in order. Only committed frames are indexed, because a committed frame is never replaced.
2. The on-disk index ends at its newest segment's `upto`. `leaving` covers the next frames, and `recent` covers the rest. Each
   frame is in exactly one of the three parts.
3. A gap in a session's messages is never skipped: it means that the on-disk index is damaged or an invariant is violated.
4. An index entry could be wrong, so each record that is read is checked to be the requested one. The method `records` returns
   records without unpacking them, so it checks only the session name and leaves the seqs for the client to check.
5. Trimmed messages are no longer returned, but their seq and `n` are never reused. A request for a trimmed message gets the
   session's first available seq instead (see `runs` and `records`).
6. No iterator is kept between calls, because the on-disk index may change.
7. Messages are returned with their *effective* edit applied: an erasure if there is one, otherwise the newest edit.
8. A session's entries in the frames that a fold covers may be missing, wholly or in part. Their numbers come from the fold.
"""

from bisect import bisect_right
from collections.abc import Callable, Iterable, Iterator
from functools import cache
from heapq import merge, nsmallest
from itertools import chain, groupby, islice, repeat
from math import inf
from operator import itemgetter
from typing import Any

import msgpack

from trilogue.actors.index.decoded_runs import DecodedRuns
from trilogue.actors.index.disk_index import DiskIndex, DiskIndexDamaged
from trilogue.actors.index.entries import POSITION_BITS, EditEntry, IndexPart, RecordLocation
from trilogue.actors.index.entries import ReadRecord as ReadRecord
from trilogue.actors.index.frame_batches import next_frames
from trilogue.actors.index.neighbours import newest_in_range
from trilogue.actors.index.recent import Recent, TrimOrEdit
from trilogue.actors.index.recent_sessions import RecentSession
from trilogue.actors.index.revised import maybe_revised
from trilogue.actors.index.session_folds import SessionFolds
from trilogue.actors.index.session_keys import SessionKeys
from trilogue.actors.protocol.format.body_forms import FORM_REVISION_MAX, FORM_SENDER_ID, BodyForm, form_numbers
from trilogue.actors.protocol.format.folds import SenderRange
from trilogue.actors.protocol.format.records import (
    BODIES,
    EDIT,
    ERASED,
    FIRST_SEQ,
    FORMED,
    GONE,
    KEYED,
    KIND,
    OMITTED,
    RUN,
    RUN_FIELDS,
    SENT_AT_US,
    SESSION,
    SKIP,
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
from trilogue.actors.protocol.limits import DEFAULT_LIMITS
from trilogue.actors.protocol.messages import Edit
from trilogue.actors.protocol.name_filter import ABOVE_ALL_NAMES, just_after
from trilogue.actors.protocol.sequencing.record_queue import RECORD_OVERHEAD_BYTES
from trilogue.wire import HistoryRange, SessionStateQuery

STATE_ITEM_BYTES = 24
"""The maximum size of an item in a STATES response, excluding its name."""

PIECES_AT_LEAST = 64
"""A RECORDS request lists seq ranges. If the store finds no messages, it searches at least this many ranges before it stops."""

EDITS_AT_ONCE = 256
SEQ_END = 1 << 62
KEY_ITEM_BYTES = 64

_RUN_SHAPES = (RUN, 8), (KEYED, 9), (RUN, 9), (KEYED, 10)  # (record kind, array length), without and with headers

type ReadFrame = Callable[[int], bytes]
"""Reads and verifies the frame with the given index."""

type MayContinue = Callable[[int], bool]
"""Returns True if a response of the given size may grow further."""


class PartitionIndex:
    """Locates the messages of one partition's sessions."""

    def __init__(self, partition: int, disk_index: DiskIndex, decoded: DecodedRuns, read: ReadRecord) -> None:
        self.partition = partition
        self.limits = limits = disk_index.limits
        self._decoded = decoded
        self._disk_index = disk_index
        newest = disk_index.newest(partition)
        start = (
            (newest.upto, newest.last_stored_at_us, newest.watermarks, newest.jumps) if newest else (0, 0, NO_WATERMARKS, ())
        )
        self.recent = Recent(*start, limits)
        self.leaving: Recent | None = None  # The entries that are being flushed to disk.
        self.folds = SessionFolds(partition, disk_index.folds, lambda: filter(None, (self.leaving, self.recent)))
        self.keys = SessionKeys(self, disk_index, read)

    @property
    def has_folds(self) -> bool:
        """Whether any session has a fold."""
        is_leaving = self.leaving is not None and self.leaving.folds
        return bool(self.partition in self._disk_index.folds.partitions or self.recent.folds or is_leaving)

    @property
    def has_edits(self) -> bool:
        """Whether any message may be edited or erased."""
        is_leaving = self.leaving is not None and self.leaving.edits
        return bool(self.recent.edits or is_leaving or self._disk_index.filled("edits", self.partition))

    @property
    def upto(self) -> int:
        """The index of the last indexed frame."""
        return self.recent.upto

    @property
    def watermarks(self) -> Watermarks:
        """What retention has removed, according to the indexed frames."""
        return self.recent.watermarks

    def watermarks_at(self, frame: int) -> Watermarks:
        """Return the watermarks after this frame. If the index no longer knows those, return earlier ones."""
        flushed = [(one.upto, one.watermarks) for one in self._disk_index.segments if one.partition == self.partition]
        known = [(at, watermarks) for at, watermarks in (*flushed, *self.recent.past_watermarks) if at <= frame]
        return max(known, key=itemgetter(0))[1] if known else NO_WATERMARKS

    @property
    def size_bytes(self) -> int:
        """The approximate memory usage in bytes."""
        return self.recent.size_bytes + (self.leaving.size_bytes if self.leaving is not None else 0)

    def catch_up(self, upto: int, read_frame: ReadFrame) -> None:
        """Index the frames up to `upto`, which must be committed."""
        while self.recent.upto < upto:
            self.take_some(upto, read_frame)

    def take_some(self, upto: int, read_frame: ReadFrame, memory_bytes: float = inf) -> None:
        """Like `catch_up`, but stop after one batch of frames, which takes about `memory_bytes` at most."""
        recent = self.recent
        frames, compacted = next_frames(recent.upto + 1, upto, read_frame, self.limits.index_batch_bytes, memory_bytes)
        recent.take_all(frames, self.last_seq, self.trimmed)
        if compacted is not None:
            recent.take(compacted, self.last_seq, self.trimmed)

    def leave(self) -> Recent:
        """Start a flush: move `recent` to `leaving`, start a new `recent`, and return `leaving`."""
        assert self.leaving is None
        self.leaving = self.recent
        self.recent = self.leaving.successor()
        return self.leaving

    def left(self) -> None:
        """Drop the in-memory entries in `leaving`, now that they have been flushed to disk."""
        self.leaving = None

    def _in_memory(self, session: str) -> list[RecentSession]:
        """Return the session's entries that are not on disk yet, oldest first."""
        found = [entry] if (entry := self.recent.sessions.get(session)) is not None else []
        if self.leaving is not None and (entry := self.leaving.sessions.get(session)) is not None:
            found.insert(0, entry)
        return found

    def last_seq(self, session: str) -> int:
        """Return the session's last seq, or 0 if it never had a message."""
        for entry in reversed(self._in_memory(session)):
            return entry.last_seq
        return self._disk_index.last_seq(self._disk_index.segments_with(self.partition, session), session)

    # ------------------------------------------------------------------ states

    def states(
        self,
        asked: Iterable[SessionStateQuery],
        senders_max: int,
        bytes_max: int,
        renew: Callable[[str, list[str], dict[str, list[Any]]], None] | None = None,
    ) -> list[Any]:
        """Build the STATES response: the sessions' states in request order, at least one and up to about `bytes_max` bytes.

        `renew` is `CallKeys.renew`.
        """
        found: list[list[Any]] = []
        size = 0
        for session, senders, keys in asked:
            if size >= bytes_max:
                break
            segments = self._disk_index.segments_with(self.partition, session)
            if not segments and self._is_unknown(session):
                found.append([0, {}, True, {}, bool(keys)])
                size += STATE_ITEM_BYTES
                continue
            state = self._state(segments, session, senders, keys, senders_max)
            found.append(state)
            _, last_n, _, known_keys, *_ = state
            if known_keys and renew is not None:
                renew(session, keys, known_keys)
            size += STATE_ITEM_BYTES + sum(STATE_ITEM_BYTES + 4 * len(sender_id) for sender_id in last_n)
            size += sum(KEY_ITEM_BYTES + 4 * len(key) for key in known_keys)
        return [self.recent.last_stored_at_us, self.upto, found, self.recent.jumps]

    def _is_unknown(self, session: str) -> bool:
        """Return True only if a session that no index segment has is not in memory either, and has no fold."""
        old, new = self.leaving or self.recent, self.recent
        if session in new.sessions or session in old.sessions or session in new.properties or session in old.properties:
            return False
        return not self.has_folds or self.folds.newest(session) is None

    def _state(self, segments: list[int], session: str, asked: list[str], keys: list[str], senders_max: int) -> list[Any]:
        disk_index = self._disk_index
        memory = self._in_memory(session)
        last_n: dict[str, int] = {}
        for entry in memory:
            last_n |= entry.last_ns(senders_max + 1)
        if segments and len(last_n) <= senders_max:
            last_n = disk_index.senders(segments, session, senders_max + 1) | last_n
        if self.has_folds:
            folded = self.folds.senders(session, senders_max + 1)
            last_n.update((sender_id, max(n, last_n.get(sender_id, 0))) for sender_id, n in folded.items())
        whole = len(last_n) <= senders_max
        if not whole:
            last_n = {sender_id: n for sender_id in asked if (n := self._last_n(segments, memory, session, sender_id))}
        last_seq = disk_index.last_seq(segments, session)
        for entry in memory:
            if (first_seq := entry.first_seq) != last_seq + 1 and first_seq > self.trimmed(session):
                raise DiskIndexDamaged(f"session {session!r} has a hole after seq {last_seq}")
            last_seq = entry.last_seq
        # Most sessions have no keys, and a search costs one query per segment.
        known, keys_whole = self.keys.look_up(session, segments, keys) if keys else ({}, False)
        state = [last_seq, last_n, whole, {key: [*one[:3]] for key, one in known.items()}, keys_whole]
        properties = self._properties(segments, session)
        return [*state, properties] if properties.revision else state

    def properties(self, session: str) -> Properties:
        """Return the session's current properties."""
        return self._properties(self._disk_index.segments_with(self.partition, session), session)

    def _properties(self, segments: list[int], session: str) -> Properties:
        found = self.recent.properties.get(session) or (self.leaving.properties.get(session) if self.leaving else None)
        revised = self._disk_index.filled("properties", self.partition)
        if not found and revised and self.has_folds and self.folds.newest(session) is not None:
            segments = revised  # The segment with the properties may have lost the session's entries.
        return found or self._disk_index.properties(self.partition, segments, session)

    def _last_n(self, segments: list[int], memory: list[RecentSession], session: str, sender_id: str) -> int:
        folded = self.folds.last_n(session, sender_id)
        for entry in reversed(memory):
            if last_n := entry.last_n(sender_id):
                return max(folded, last_n)
        return max(folded, self._disk_index.last_n(segments, session, sender_id))

    def unfolded_senders(self, session: str, count: int) -> set[str]:
        """Return the senders that have index entries in the session: all of them, or at least `count`."""
        flushed = self._disk_index.senders(self._disk_index.segments_with(self.partition, session), session, count)
        return {*flushed}.union(*(entry.last_ns(count) for entry in self._in_memory(session)))

    # ------------------------------------------------------------------ all sessions

    def sessions(self, above: str, count: int, may_continue: MayContinue) -> list[Any]:
        """Build the SESSIONS response: up to `count` sessions with names after `above`, and the name at which to continue."""
        found: list[list[Any]] = []
        for examined, (name, segments) in enumerate(self.names_between(just_after(above), ABOVE_ALL_NAMES)):
            if examined == count or (examined and not may_continue(examined)):
                return [found, above]
            above = name
            if (part := self.newest_part(name, segments)) is not None and part.last_seq:
                found.append([name, self.first_available(name), part.last_seq])
        return [found, ""]

    def names_between(self, low: str, high: str) -> Iterator[tuple[str, list[int]]]:
        """Yield the session names from `low` up to, but excluding, `high`, in order.

        Each name comes with a list for `newest_part`: the newest segment that has the session, or [] if it is in memory.
        """
        segments = [one.id for one in reversed(self._disk_index.segments) if one.partition == self.partition]
        sources = [zip(one.names_between(low, high), repeat(-1)) for one in (self.leaving, self.recent) if one is not None]
        sources += (zip(self._disk_index.names_between(one, low, high), repeat(age)) for age, one in enumerate(segments))
        previous = None
        for name, age in merge(*sources):
            if name != previous:
                yield (previous := name), segments[age : age + 1]

    def known_names(self, start: str, count: int) -> list[Any]:
        """Build the KNOWN response: up to `count` session names from `start` on, and the name at which to continue.

        The properties are searched too, because a session that was created without messages has no index entries.
        """
        return self.names_with_properties(start, count, (name for name, _ in self.names_between(start, ABOVE_ALL_NAMES)))

    def names_with_properties(self, start: str, count: int, others: Iterable[str] = ()) -> list[Any]:
        """Build the WITH_PROPERTIES response, which is like that of `known_names`. `others` are further names, in order."""
        end = ABOVE_ALL_NAMES
        disk_index = self._disk_index
        sources = [others]
        in_memory = filter(None, (self.leaving, self.recent))
        sources += (nsmallest(count + 1, (name for name in one.properties if name >= start)) for one in in_memory)
        segments = (one.id for one in disk_index.segments if one.partition == self.partition)
        sources += (disk_index.names_between(one, start, end, by_properties=True) for one in segments)
        names = [*islice((name for name, _ in groupby(merge(*sources))), count + 1)]
        return [names[:count], names[count] if len(names) > count else None]

    def newest_part(self, session: str, segments: list[int] | None = None) -> IndexPart | None:
        """Return the session's last index entries, or None if it has none. Passing `segments` saves a search for them."""
        for entry in reversed(self._in_memory(session)):
            return entry.newest_part
        disk_index = self._disk_index
        return disk_index.newest_part(segments or disk_index.segments_with(self.partition, session), session)

    def newest_parts(self, sessions: list[str]) -> Iterator[IndexPart | None]:
        """Yield each session's `newest_part`. This is much faster if few other names lie between theirs."""
        if (on_disk := newest_in_range(sessions, self._disk_index, self.partition)) is None:
            yield from map(self.newest_part, sessions)
            return
        for memory in filter(None, (self.leaving, self.recent)):
            on_disk |= dict.fromkeys(memory.sessions.numbers.keys() & sessions)
        for session in sessions:
            if fields := on_disk.get(session):
                yield tuple.__new__(IndexPart, fields[:3])
            else:
                yield self.newest_part(session) if session in on_disk else None

    def exists(self, session: str, last_seq: int) -> bool:
        """Return whether the session was created or got a message since its last deletion."""
        return self.properties(session).exists_at(last_seq)

    def run_locator(self, session: str) -> Callable[[int], Iterator[RecordLocation]]:
        """Return a function that takes a seq, and yields the locations of the session's runs from that seq on.

        The cost of calling the function does not grow with the number of index segments. The function is valid until the index
        changes.
        """
        disk_index = self._disk_index
        ends = {one: disk_index.last_seq([one], session) for one in disk_index.segments_with(self.partition, session)}
        return lambda seq: self.locations_from(session, seq, [one for one, last_seq in ends.items() if last_seq >= seq])

    # ------------------------------------------------------------------ runs

    def runs(self, session: str, after: int, limit: int, bytes_max: int, read: ReadRecord) -> list[Run] | int:
        """Return consecutive messages of the session after seq `after`: at most `limit`, and about `bytes_max` bytes.

        If the first requested message is trimmed, return the first available seq instead.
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
            room = bytes_max - size - location.size
            edits = self._in_force_for(session, next_seq, count, room) if next_seq <= last_edited else {}
            is_part = count < location.messages
            run = self._run_at(session, location, read, is_part=is_part, needs_bodies=len(edits) < count)
            if isinstance(run, TrimmedRun):  # The bodies are gone: lost, or removed by a trim that is not indexed yet.
                return found or run.first_seq + run.messages
            if edits:
                runs, count, more = self._edited(part_of(run, next_seq, count), edits, room, read)
                found += runs
                size += more
            else:
                found.append(part_of(run, next_seq, count))
            next_seq += count
            limit -= count
            size += location.size
            if limit <= 0 or size >= bytes_max:  # The search for the next run would pass the entry of every edit before it.
                break
        return found

    def runs_without_bodies(self, session: str, after: int, limit: int, bytes_max: int, read: ReadRecord) -> list[Run] | int:
        """Like `runs`, with senders and erasures alone. It reads one record of each sender, up to about `bytes_max`."""
        if after + 1 < (first := self.first_available(session)):
            return first
        found: list[Run] = []
        sender_ids: dict[int, str] = {}  # By their CRC.
        upto, last_edited = after + limit, self.last_edited(session)
        for location in self.locations_from(session, after + 1):
            if after >= upto or bytes_max <= 0:
                break
            if location.sender not in sender_ids:
                run = self._run_at(session, location, read, is_part=False, needs_bodies=False)
                if isinstance(run, TrimmedRun):
                    return found or run.first_seq + run.messages
                sender_ids[location.sender] = run.sender_id
                bytes_max -= location.size
            skipped = after + 1 - location.first_seq
            count = min(upto - after, location.messages - skipped)
            edits = self._in_force(session, after + 1, count) if after < last_edited else {}
            run = Run(
                RUN, session, sender_ids[location.sender], location.first_n + skipped, after + 1, 0, [0] * count, [b""] * count
            )
            found += edited(run, {seq: None for seq, edit in edits.items() if edit.erases})
            after += count
        return found

    def _run_at(
        self, session: str, location: RecordLocation, read: ReadRecord, *, is_part: bool, needs_bodies: bool
    ) -> Run | TrimmedRun:
        """Read a run. If the caller needs only a part of it, keep it for the next one (``decoded_runs``)."""
        kept = self._decoded.get(self.partition, location, needs_bodies=needs_bodies) if is_part else None
        run = kept or unpack_record(msgpack.unpackb(read(session, location), raw=False))
        if isinstance(run, TrimmedRun):
            return run
        expected = session, location.first_seq, location.messages
        if not isinstance(run, Run) or (run.session, run.first_seq, len(run.bodies)) != expected:
            raise DiskIndexDamaged(f"another record is where seq {location.first_seq} of session {session!r} should be")
        if is_part and kept is None:
            self._decoded.keep(self.partition, location, run, needs_bodies=needs_bodies)
        return run

    def records(self, asked: Iterable[HistoryRange], may_continue: MayContinue, read: ReadRecord) -> list[Any]:
        """Build the RECORDS response: consecutive packed runs for each requested seq range.

        The response has at least one run, if any exists. If a requested run is trimmed, the response stops there and reports
        the first seq that is still available in that session.
        """
        found: list[bytes] = []
        size = 0
        for number, (session, after, last, inside) in enumerate(asked):
            if number >= PIECES_AT_LEAST and not may_continue(size):
                break
            trimmed, floor = self.removed(session)
            heads = tuple(_heads_of(session, *shape) for shape in _RUN_SHAPES)
            gone = _heads_of(session, GONE, 8)
            last_edited = self.last_edited(session)
            for location in self.locations_from(session, after + 1):
                if location.first_seq <= after and not inside:
                    continue
                if location.first_seq > last and not after < min(last, trimmed - 1):
                    break
                if found and not may_continue(size):
                    return [b"".join(found), None]
                if after + 1 < trimmed or location.frame_index <= floor:
                    return [b"".join(found), [session, self.first_available(session)]]
                record = read(session, location)
                if record.startswith(gone):  # The bodies are gone: lost, or removed by a trim that is not indexed yet.
                    return [b"".join(found), [session, location.first_seq + location.messages]]
                if not record.startswith(heads):
                    raise DiskIndexDamaged(f"another record is where seq {location.first_seq} of session {session!r} should be")
                if location.first_seq <= last_edited and (
                    edits := self._in_force(session, location.first_seq, location.messages)
                ):
                    first, end = max(location.first_seq, after + 1), location.first_seq + location.messages
                    run = part_of(readable_run(msgpack.unpackb(record)), first, end - first)
                    runs, count, _ = self._edited(run, edits, DEFAULT_LIMITS.history_bytes_max - size - location.size, read)
                    record = b"".join(map(msgpack.packb, runs))
                    if first + count < end:
                        return [b"".join([*found, record]), None]
                found.append(record)
                size += len(record)
        return [b"".join(found), None]

    def locations_from(self, session: str, seq: int, segments: list[int] | None = None) -> Iterator[RecordLocation]:
        """Yield the locations of the session's runs, starting with the run that has `seq`.

        A gap raises `DiskIndexDamaged`, unless it is trimmed.
        """
        for part in self._parts_from(session, seq, segments):
            if part.last_seq < seq:
                continue
            for location in part.places(part.from_seq(seq)):
                if not location.messages or location.first_seq + location.messages <= seq:
                    continue
                if location.first_seq > seq and location.first_seq > self.trimmed(session):
                    raise DiskIndexDamaged(f"session {session!r} has a hole at seq {seq}")
                yield location
                seq = location.first_seq + location.messages

    def folded_before(self, session: str) -> int:
        """Return the seq below which a fold covers the session's records, or 0. The journal may have lost those."""
        fold = self.folds.newest(session) if self.has_folds else None
        return fold.before if fold is not None else 0

    def entries_from(self, session: str, seq: int) -> Iterator[RecordLocation]:
        """Yield the locations of the session's numbered records, including skips, from a few before the seq `seq` on."""
        for part in self._parts_from(session, seq - 1, None):
            if part.last_seq >= seq - 1:
                yield from part.places(part.from_seq(seq - 1))

    def _parts_from(self, session: str, seq: int, segments: list[int] | None) -> Iterator[IndexPart]:
        memory = self._in_memory(session)
        if not memory or seq < memory[0].first_seq:
            if segments is None:
                segments = self._disk_index.segments_with(self.partition, session)
            yield from self._disk_index.parts(segments, session, seq)
        for entry in memory:
            yield entry.part_from(seq)

    # ------------------------------------------------------------------ edited messages

    def _edit_below(self, session: str, bound: tuple[int, ...]) -> EditEntry | None:
        found = self._disk_index.edits_below(self.partition, session, bound)
        for memory in (self.leaving, self.recent):
            if memory is not None and session in memory.edits and (entry := memory.edit_below(session, bound)):
                found.append(entry)
        return max(found) if found else None

    def last_edited(self, session: str, before: int = SEQ_END) -> int:
        """Return the session's highest seq below `before` that was edited, or 0."""
        entry = self._edit_below(session, (before, 0, 0))
        return entry.seq if entry is not None else 0

    def _in_force(self, session: str, first: int, count: int) -> dict[int, EditEntry]:
        """Return the effective edit of each edited message among the `count` messages from seq `first` on.

        Superseded edits do not slow the search.
        """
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
        """Return a message's effective edit, or None if it has none."""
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
        """Return the next page of edits in (session, revision) order, starting after the pair `after`.

        Edits in frames up to index `above` may be left out.
        """
        found = self._disk_index.edits_behind(self.partition, above, after, last, EDITS_AT_ONCE)
        first, _ = after
        for memory in filter(None, (self.leaving, self.recent)):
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
        """Return the seqs of the erased messages in the record `item`, whose bodies must be removed.

        If `item` is an edit of a trimmed message, that message counts as erased too.
        """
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
        """Return the sessions whose newest properties are not on disk yet."""
        return [*self.recent.properties, *(self.leaving.properties if self.leaving is not None else ())]

    # ------------------------------------------------------------------ lost frames

    def outline(self, frame_index: int) -> list[list[Any]] | None:
        """Rebuild a lost frame's records without bodies (`TrimmedRun` and `Skip`), or return None if the frame is not indexed.

        Slow: reads all entries of the frame's index segment.
        """
        if frame_index > self.upto:
            return None
        found: list[tuple[int, list[Any]]] = []
        for memory in (self.leaving, self.recent):
            for session, entry in memory.sessions.items() if memory is not None else ():
                for sender_id, location in entry.written_in(frame_index):
                    found += _records_without_bodies(frame_index, session, sender_id, [location])
        for session, sender_id, locations in self._disk_index.written_in(self.partition, frame_index):
            found += _records_without_bodies(frame_index, session, sender_id, locations)
        omitted = [[OMITTED, [], self.upto, 0]] if self.has_folds else []  # The entries of folded records are missing.
        return [*omitted, *(record for _, record in sorted(found))]

    # ------------------------------------------------------------------ trimmed messages

    def trimmed(self, session: str) -> int:
        """Return the seq below which TRIM records have removed the session's messages."""
        old, new = self.leaving or self.recent, self.recent
        return max(self._disk_index.trimmed(self.partition, session), old.trims.get(session, 0), new.trims.get(session, 0))

    def removed(self, session: str, watermarks: Watermarks | None = None) -> tuple[int, int]:
        """Return (seq, frame index), which together say which of the session's messages are removed.

        A message is removed if it is below that seq, or if it is in that frame or an earlier one. Pass `watermarks` to use
        earlier watermarks instead of the current ones.
        """
        watermarks = watermarks or self.watermarks
        before = self.trimmed(session)
        floor = watermarks.floor
        for _, upto, kept in watermarks.rules_of(session) if watermarks.expiries else ():
            if kept:
                before = max(before, self._first_after(session, upto) - kept)
            else:
                floor = max(floor, upto)
        return before, floor

    def maybe_revised(self, frame: int, sessions: set[str]) -> set[str]:
        """Return at least those of the sessions that have a removed or an edited message in this frame."""
        memories = [*filter(None, (self.leaving, self.recent))]
        return maybe_revised(sessions, frame, self.watermarks, memories, self._disk_index, self.partition)

    def first_available(self, session: str) -> int:
        """Return the session's lowest untrimmed seq, or its next seq if all messages are trimmed."""
        before, floor = self.removed(session)
        return max(before, self._first_after(session, floor) if floor else 1)

    def head_at(self, session: str, frame: int) -> int:
        """Return the session's last seq in the frames up to `frame`."""
        return self._first_after(session, frame) - 1

    def _first_after(self, session: str, floor: int) -> int:
        """Return the session's first seq in the frames after `floor`, or its next seq if they have none."""
        at = (floor + 1 << POSITION_BITS) - 1  # The highest log location in frame `floor`.
        segments = [one.id for one in self._disk_index.segments if one.partition == self.partition and one.upto > floor]
        for part in chain(
            self._disk_index.parts_behind(segments, session, at),
            (entry.part_after(floor) for entry in self._in_memory(session)),
        ):
            first = bisect_right(range(len(part)), at, key=lambda k: part.place(k).at)
            for location in map(part.place, range(first, len(part))):
                if location.messages:
                    return location.first_seq
        return self.last_seq(session) + 1

    def gone(self) -> Callable[[int, list[Any]], bool]:
        """Return a function that takes (frame index, record array) and tells whether all of the record's messages are trimmed.

        The function may miss trims that are indexed after this call.
        """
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
        """Return and clear the trims and edits indexed since the last call."""
        changes = self.recent.changes
        self.recent.changes = []
        return changes

    def trimmed_sessions(self, after: str, count: int) -> list[tuple[str, int]]:
        """Return (name, first untrimmed seq) for up to `count` trimmed sessions on disk whose names sort after `after`."""
        return self._disk_index.trimmed_sessions(self.partition, after, count)

    def frames_of(self, session: str, first: int, before: int) -> tuple[list[int], int]:
        """Return the frames of some of the session's records with the seqs from `first` to `before - 1`, one for each record.

        Also return the seq at which the next call should start, or 0 if no records remain.
        """
        frames: list[int] = []
        for part in self._parts_from(session, first - 1, None):
            frames += part.frames_between(first, before)
            if part.last_seq + 1 >= before:
                break
            if len(frames) >= EDITS_AT_ONCE:
                return frames, part.last_seq + 1
        return frames, 0

    def gone_records(self, session: str, first: int, before: int, count: int) -> tuple[list[tuple[int, int]], int]:
        """Find up to `count` of the session's records that were removed by trimming the seqs from `first` to `before - 1`.

        Return a list of their (frame index, uncompacted size), and the seq at which the next call should start. That seq is 0
        if no records remain.
        """
        found: list[tuple[int, int]] = []
        locations = list(islice(self.locations_from(session, first), count))
        floor = self.watermarks.floor_of(session)
        for location in locations:
            first = location.first_seq + location.messages
            if first > before:
                return found, 0
            if location.frame_index > floor:
                found.append((location.frame_index, location.size))
        return found, first if len(locations) == count and first < before else 0

    # ------------------------------------------------------------------ retries

    def recall(
        self, session: str, sender_id: str, first_n: int, last_n: int, read: ReadRecord, bytes_max: float = inf
    ) -> list[Numbered]:
        """Return the sender's records whose `n` is from `first_n` to `last_n`, stopping once their bodies reach `bytes_max`.

        The records are used to check that a retry matches the stored message. Only bodies are compared, so headers are omitted.
        """
        found: list[Numbered] = []
        if first_n <= (folded_n := self.folds.last_n(session, sender_id)):
            found += self.folds.originals(session, SenderRange(sender_id, first_n, last_n), read)
            if (first_n := folded_n + 1) > last_n:
                return found
        deleted_upto = self.deleted_upto(session)
        for location in self._numbers(session, sender_id, first_n, last_n):
            record = unpack_record(msgpack.unpackb(read(session, location), raw=False))
            if isinstance(record, Unnumbered):
                raise DiskIndexDamaged(f"an unnumbered record is where a message of session {session!r} should be")
            if (record.session, record.sender_id) == (session, sender_id):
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
                for run in edited(Run._make(part[:RUN_FIELDS]), dict.fromkeys(self.erased([*part]))):
                    found.append(TrimmedRun._make((GONE, *run[SESSION:SENT_AT_US], 1, [])) if run.kind == ERASED else run)
                    bytes_max -= sum(map(len, run.bodies))
                if bytes_max <= 0:
                    break
        return found

    def _numbers(self, session: str, sender_id: str, first_n: int, last_n: int) -> Iterator[RecordLocation]:
        """Return the locations of the sender's records whose `n` is from `first_n` to `last_n`."""
        segments = self._disk_index.segments_with(self.partition, session)
        return chain(
            self._disk_index.numbers(segments, session, sender_id, first_n, last_n),
            *(entry.numbers(sender_id, first_n, last_n) for entry in self._in_memory(session)),
        )


def _records_without_bodies(
    frame_index: int, session: str, sender_id: str, locations: Iterable[RecordLocation]
) -> Iterator[tuple[int, list[Any]]]:
    """Yield (original offset, record without bodies) for a sender's records in a lost frame."""
    for location in locations:
        if location.frame_index == frame_index:
            if location.messages:
                yield (
                    location.offset,
                    [GONE, session, sender_id, location.first_n, location.first_seq, 0, location.messages, []],
                )
            else:
                yield location.offset, [SKIP, session, sender_id, location.first_n, 0]


def _page_bytes_of(edit: EditEntry) -> int:
    """Return what an edit adds to a page. It splits its run in three."""
    return edit.size + 2 * RECORD_OVERHEAD_BYTES


def _heads_of(session: str, kind: int, items: int) -> bytes:
    """Return the packed prefix of a session's record: the array header, the record kind and the session name."""
    return b"%c%c%b" % (0x90 | items, kind, msgpack.packb(session))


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
