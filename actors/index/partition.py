"""One partition's index: the catalogue (on disk), `leaving` (being written to it), and `recent` (newer frames), as one.

One thread uses it. Rules:

1. Only committed frames are taken in, in their order: they are never replaced.
2. The catalogue ends at its newest segment's `upto`, `leaving` begins there, and `recent` behind that. Each frame is in exactly
   one of them.
3. If a session's messages have a gap, the catalogue is damaged, or an invariant is broken. No gap is passed over.
4. An entry only says where a record should be. So each record that was read is compared with what was asked for. `records`
   returns them packed, and compares only the session; the client compares the numbers.
5. Trimmed messages are not returned any more, but their numbers are still used. Instead of a page, the reader learns where the
   session begins now (`runs`, `records`).
6. No iterator is kept from one call to the next: the catalogue changes in between.
7. Messages are returned with the edit that is *in force*: an erasure, or else the newest one.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Callable, Iterable, Iterator
from heapq import nsmallest
from itertools import chain, islice
from math import inf
from typing import Any

import msgpack

from trilogue.actors.index.catalogue import ABOVE_ALL_NAMES, Catalogue, CatalogueDamaged
from trilogue.actors.index.entries import POSITION_BITS, EditEntry, Part, Place
from trilogue.actors.index.recent import News, Recent, RecentSession
from trilogue.actors.protocol.limits import DEFAULT_LIMITS
from trilogue.actors.protocol.messages import (
    EDIT,
    ERASED,
    GONE,
    KEYED,
    RUN,
    SKIP,
    Edit,
    Gone,
    Numbered,
    Run,
    Unnumbered,
    edited,
    part_of,
    unpack_record,
)
from trilogue.actors.protocol.sequencer import RECORD_OVERHEAD_BYTES
from trilogue.actors.protocol.submissions import Question
from trilogue.actors.protocol.vocabulary import Piece

STATE_ITEM_BYTES = 24
"""How many bytes an item in an answer to STATES takes beside its name, at most."""

PIECES_AT_LEAST = 64
"""After so many pieces, an answer to RECORDS may end although it has no run yet."""

EDITS_AT_ONCE = 256
SEQ_END = 1 << 62
KEY_ITEM_BYTES = 64
KEYS_WHOLE = 64
"""If a session has no more keys than this, the answer has all of them: then the writer knows that any other key is new."""

ReadFrame = Callable[[int], bytes]
"""Reads the frame of this index, and checks it."""

ReadRecord = Callable[[str, Place], bytes]
"""Reads the bytes of one record of a session."""

GoesOn = Callable[[int], bool]
"""Whether an answer of this size may grow."""


class PartitionIndex:
    """Where the messages of one partition's sessions are."""

    def __init__(self, partition: int, catalogue: Catalogue) -> None:
        self.partition = partition
        self._catalogue = catalogue
        newest = catalogue.newest(partition)
        self.recent = (
            Recent(newest.upto, newest.last_stored_at_us, newest.floor, newest.leaps) if newest is not None else Recent(0, 0)
        )
        self.leaving: Recent | None = None  # it is being written to the catalogue

    @property
    def upto(self) -> int:
        """The last frame that it has taken in."""
        return self.recent.upto

    @property
    def size_bytes(self) -> int:
        """About how much memory it takes."""
        return self.recent.size_bytes + (self.leaving.size_bytes if self.leaving is not None else 0)

    def catch_up(self, upto: int, read_frame: ReadFrame) -> None:
        """Take in the frames up to `upto`, which is committed."""
        recent = self.recent
        while recent.upto < upto:
            recent.take(read_frame(recent.upto + 1), self._last_seq, self._trimmed)

    def leave(self) -> Recent:
        """Begin to write `recent` to the catalogue: it becomes `leaving`, and a new `recent` begins."""
        assert self.leaving is None
        self.leaving = self.recent
        self.recent = Recent(self.leaving.upto, self.leaving.last_stored_at_us, self.leaving.floor, self.leaving.leaps)
        self.recent.news, self.leaving.news = self.leaving.news, []  # these are not written to the catalogue
        return self.leaving

    def left(self) -> None:
        """`leaving` is in the catalogue now."""
        self.leaving = None

    def _in_memory(self, session: str) -> list[RecentSession]:
        """The session's entries that are not in the catalogue yet, oldest first."""
        found = [self.leaving.sessions.get(session)] if self.leaving is not None else []
        return [entry for entry in (*found, self.recent.sessions.get(session)) if entry is not None]

    def _last_seq(self, session: str) -> int:
        for entry in reversed(self._in_memory(session)):
            return entry.last_seq
        return self._catalogue.last_seq(self._catalogue.segments_with(self.partition, session), session)

    # ------------------------------------------------------------------ states

    def states(self, asked: Iterable[Question], senders_max: int, bytes_max: int) -> list[Any]:
        """The answer to STATES: the states of these sessions, in order, up to about `bytes_max`, but at least one."""
        found: list[list[Any]] = []
        size = 0
        for session, senders, keys in asked:
            if size >= bytes_max:
                break
            state = self._state(session, senders, keys, senders_max)
            found.append(state)
            size += STATE_ITEM_BYTES + sum(STATE_ITEM_BYTES + 4 * len(sender_id) for sender_id in state[1])
            size += sum(KEY_ITEM_BYTES + 4 * len(key) for key in state[3])
        return [self.recent.last_stored_at_us, self.upto, found, self.recent.leaps]

    def _state(self, session: str, asked: list[str], keys: list[str], senders_max: int) -> list[Any]:
        catalogue, memory = self._catalogue, self._in_memory(session)
        segments = catalogue.segments_with(self.partition, session)
        last_n = catalogue.senders(segments, session, senders_max + 1)
        for entry in memory:
            last_n.update((sender_id, entry.last_n(sender_id)) for sender_id in entry.senders)
        whole = len(last_n) <= senders_max
        if not whole:
            last_n = {sender_id: n for sender_id in asked if (n := self._last_n(segments, memory, session, sender_id))}
        last_seq = catalogue.last_seq(segments, session)
        for entry in memory:
            if entry.part.first_seq != last_seq + 1:
                raise CatalogueDamaged(f"session {session!r} has a hole after seq {last_seq}")
            last_seq = entry.last_seq
        state = [last_seq, last_n, whole, *self._keys(segments, memory, session, keys)]
        properties = self.recent.properties.get(session) or (self.leaving.properties.get(session) if self.leaving else None)
        properties = properties or catalogue.properties(self.partition, segments, session)
        return [*state, properties] if properties.revision else state

    def _keys(
        self, segments: list[int], memory: list[RecentSession], session: str, asked: list[str]
    ) -> tuple[dict[str, list[Any]], bool]:
        """The session's keys, and whether these are all. If it has many, only those that are asked for.

        Returns {} when no keys are asked for: most sessions have none, and a search costs a query for each segment.
        """
        if not asked:
            return {}, False
        found, whole = self._catalogue.keys(segments, session, KEYS_WHOLE)
        whole = whole and len(found) + sum(len(entry.keys or ()) for entry in memory) <= KEYS_WHOLE
        if not whole:
            there = ((key, self._catalogue.key(segments, session, key)) for key in asked)
            found = {key: known for key, known in there if known is not None}
        for entry in memory:
            known_keys = entry.keys or {}
            found.update(known_keys if whole else {key: known_keys[key] for key in asked if key in known_keys})
        return {key: [*known[:3]] for key, known in found.items()}, whole

    def _last_n(self, segments: list[int], memory: list[RecentSession], session: str, sender_id: str) -> int:
        for entry in reversed(memory):
            if sender_id in entry.senders:
                return entry.last_n(sender_id)
        return self._catalogue.last_n(segments, session, sender_id)

    # ------------------------------------------------------------------ all sessions

    def sessions(self, above: str, count: int, goes_on: GoesOn) -> list[Any]:
        """The answer to SESSIONS: at most `count` sessions with names above `above`, and the `above` of the next request."""
        names = set(self._catalogue.names(self.partition, above, count + 1))
        for memory in (self.leaving, self.recent):
            if memory is not None:
                names.update(nsmallest(count + 1, (name for name in memory.sessions if name > above)))
        found: list[list[Any]] = []
        for looked_at, name in enumerate(sorted(names)):
            if looked_at == count or (looked_at and not goes_on(looked_at)):
                return [found, above]
            above = name
            if last_seq := self._last_seq(name):
                found.append([name, self.first_available(name), last_seq])
        return [found, ""]

    # ------------------------------------------------------------------ runs

    def runs(self, session: str, after: int, limit: int, bytes_max: int, read: ReadRecord) -> list[Run] | int:
        """The session's messages after `after`, in seq order without a hole: `limit` at most, and about `bytes_max` bytes.

        If the first of them is gone, returns the lowest seq that is not.
        """
        found: list[Run] = []
        size, next_seq = 0, after + 1
        if next_seq < self._trimmed(session):
            return self.first_available(session)
        last_edited = self._last_edited(session)
        for place in self._places_from(session, next_seq):
            if limit <= 0 or size >= bytes_max:
                break
            if place.frame_index <= self.recent.floor:
                return self.first_available(session)
            run = unpack_record(msgpack.unpackb(read(session, place), raw=False))
            if isinstance(run, Gone):  # it was lost, or trimmed after the frame up to which the asker reads
                return found or run.first_seq + run.messages
            if not isinstance(run, Run) or (run.session, run.first_seq) != (session, place.first_seq):
                raise CatalogueDamaged(f"another record lies where seq {place.first_seq} of session {session!r} should be")
            count = min(limit, run.first_seq + len(run.bodies) - next_seq)
            if next_seq <= last_edited and (edits := self._in_force(session, next_seq, count)):
                runs, count, more = self._edited(part_of(run, next_seq, count), edits, bytes_max - size - place.size, read)
                found += runs
                size += more
            else:
                found.append(part_of(run, next_seq, count))
            next_seq += count
            limit -= count
            size += place.size
        return found

    def records(self, asked: Iterable[Piece], goes_on: GoesOn, read: ReadRecord) -> list[Any]:
        """The answer to RECORDS: packed runs as they lie in the log, without a hole in each piece, at least one if there is
        any. If the next one is gone, also where its session begins now."""
        found: list[bytes] = []
        size = 0
        for number, (session, after, last, inside) in enumerate(asked):
            if number >= PIECES_AT_LEAST and not goes_on(size):
                break
            trimmed, floor = self._trimmed(session), self.recent.floor
            heads, gone = (_heads_of(session, RUN, 8), _heads_of(session, KEYED, 9)), _heads_of(session, GONE, 8)
            last_edited = self._last_edited(session)
            for place in self._places_from(session, after + 1):
                if place.first_seq <= after and not inside:
                    continue
                if place.first_seq > last:
                    break
                if found and not goes_on(size):
                    return [b"".join(found), None]
                if max(place.first_seq, after + 1) < trimmed or place.frame_index <= floor:
                    return [b"".join(found), [session, self.first_available(session)]]
                record = read(session, place)
                if record.startswith(gone):  # as in `runs`
                    return [b"".join(found), [session, place.first_seq + place.messages]]
                if not record.startswith(heads):
                    raise CatalogueDamaged(f"another record lies where seq {place.first_seq} of session {session!r} should be")
                if place.first_seq <= last_edited and (edits := self._in_force(session, place.first_seq, place.messages)):
                    first, end = max(place.first_seq, after + 1), place.first_seq + place.messages
                    run = part_of(Run(RUN, *msgpack.unpackb(record)[1:8]), first, end - first)
                    runs, count, _ = self._edited(run, edits, DEFAULT_LIMITS.history_bytes_max - size - place.size, read)
                    record = b"".join(map(msgpack.packb, runs))
                    if first + count < end:
                        return [b"".join([*found, record]), None]
                found.append(record)
                size += len(record)
        return [b"".join(found), None]

    def _places_from(self, session: str, seq: int) -> Iterator[Place]:
        """The places of the session's runs, from the one with `seq` on. Raises `CatalogueDamaged` for a hole."""
        for part in self._parts_from(session, seq):
            if part.last_seq < seq:
                continue
            for k in range(part.from_seq(seq), len(part)):
                place = part.place(k)
                if not place.messages or place.first_seq + place.messages <= seq:
                    continue
                if place.first_seq > seq:
                    raise CatalogueDamaged(f"session {session!r} has a hole at seq {seq}")
                yield place
                seq = place.first_seq + place.messages

    def _parts_from(self, session: str, seq: int) -> Iterator[Part]:
        memory = self._in_memory(session)
        if not memory or seq < memory[0].part.first_seq:
            segments = self._catalogue.segments_with(self.partition, session)
            yield from self._catalogue.parts(segments, session, seq)
        for entry in memory:
            yield entry.part

    # ------------------------------------------------------------------ edited messages

    def _edit_below(self, session: str, bound: tuple[int, ...]) -> EditEntry | None:
        found = self._catalogue.edits_below(self.partition, session, bound)
        for memory in (self.leaving, self.recent):
            if memory is not None and session in memory.edits and (entry := memory.edit_below(session, bound)):
                found.append(entry)
        return max(found) if found else None

    def _last_edited(self, session: str) -> int:
        entry = self._edit_below(session, (SEQ_END, 0, 0))
        return entry.seq if entry is not None else 0

    def _in_force(self, session: str, first: int, count: int) -> dict[int, EditEntry]:
        """The edit that is in force for each of these messages that has any. Its earlier ones cost no time."""
        found, before = dict[int, EditEntry](), first + count
        while before > first and (entry := self._edit_below(session, (before, 0, 0))) and entry.seq >= first:
            found[before := entry.seq] = entry
        return found

    def replacements(self, session: str, first: int, before: int) -> Iterator[Place]:
        """The places of all bodies that edits have given to these messages. The index may change between two of them."""
        bound: tuple[int, ...] = before, 0, 0
        while (entry := self._edit_below(session, bound)) and entry.seq >= first:
            bound = entry[:3]
            if not entry.erases:
                yield entry.place

    def _edit(self, session: str, entry: EditEntry, read: ReadRecord) -> Edit:
        """Read an edit. If its body was taken out, it counts as an erasure."""
        edit = unpack_record(msgpack.unpackb(read(session, entry.place)))
        if not isinstance(edit, Edit) or (edit.session, edit.seq) != (session, entry.seq):
            raise CatalogueDamaged(f"another record lies where an edit of seq {entry.seq} of session {session!r} should be")
        return edit if type(edit.body) is bytes else edit._replace(body=None)

    def _edited(self, run: Run, edits: dict[int, EditEntry], room: int, read: ReadRecord) -> tuple[list[Run], int, int]:
        """The run with its edits, as far as these fit into `room` bytes, and at least its first message.

        Also returns how many messages that are, and the bytes of the edits: more than `room` if it has ended early.
        """
        bodies, size, count = dict[int, bytes | None](), 0, len(run.bodies)
        for seq in filter(edits.__contains__, range(run.first_seq, run.first_seq + count)):
            size += edits[seq].size + 2 * RECORD_OVERHEAD_BYTES
            if size > room:
                count = max(1, seq - run.first_seq)
            if seq < run.first_seq + count:
                bodies[seq] = None if edits[seq].erases else self._edit(run.session, edits[seq], read).body
            if size > room:
                break
        return edited(part_of(run, run.first_seq, count), bodies), count, size

    def edits_behind(self, after: tuple[str, int], above: int = 0, last: str = ABOVE_ALL_NAMES) -> list[tuple[str, EditEntry]]:
        """The next edits after this (session, revision), in that order. Those in frames up to `above` may be left out."""
        found = self._catalogue.edits_behind(self.partition, above, after, last, EDITS_AT_ONCE)
        for memory in filter(None, (self.leaving, self.recent)):
            names = [last] if after[0] == last else memory.edits
            found += ((name, one) for name in names for one in memory.edits.get(name, ()) if (name, one.revision) > after)
        return nsmallest(EDITS_AT_ONCE, found, key=lambda one: (one[0], one[1].revision))

    def edits(self, after: tuple[str, int], above: int | None, goes_on: GoesOn, read: ReadRecord) -> list[Any]:
        """The answer to EDITS. Of trimmed messages it has only the erasures."""
        entries = self.edits_behind(after, 0, after[0]) if above is None else self.edits_behind(after, above)
        found, size = list[Edit](), 0
        for session, entry in entries:
            if found and not goes_on(size):
                return [found, after]
            after, seq = (session, entry.revision), entry.seq
            counts = entry.revision > 0 and entry.frame_index > (above or 0) and self._in_force(session, seq, 1)[seq] == entry
            if counts and (entry.erases or seq >= self.first_available(session)):
                found.append(self._edit(session, entry, read))
                size += entry.size
        return [found, after if len(entries) == EDITS_AT_ONCE else None]

    def erased(self, item: list[Any]) -> list[int]:
        """The seqs whose bodies must not stay in this run or edit: the erased ones, and for an edit also a trimmed one."""
        first, count = (item[2], 1) if item[0] == EDIT else (item[4], len(item[7]))
        if item[0] == EDIT and first < self.first_available(item[1]):
            return [first]
        return [seq for seq, entry in self._in_force(item[1], first, count).items() if entry.erases]

    def places_to_erase(self, session: str, seq: int) -> Iterable[Place]:
        """The places of all bodies that this message has had, if it is erased."""
        if not any(one.erases for one in self._in_force(session, seq, 1).values()):
            return ()
        return chain([*islice(self._places_from(session, seq), 1)], self.replacements(session, seq, seq + 1))

    # ------------------------------------------------------------------ lost frames

    def outline(self, frame_index: int) -> list[list[Any]] | None:
        """The numbers in a frame that no store has any more, as `Gone` and `Skip` records; None if the index does not have it.

        Slow: it reads all entries that were written together with this frame's.
        """
        if frame_index > self.upto:
            return None
        found: list[tuple[int, list[Any]]] = []
        for memory in (self.leaving, self.recent):
            for session, entry in memory.sessions.items() if memory is not None else ():
                for sender_id, own in entry.senders.items():
                    found += _left_of(frame_index, session, sender_id, map(entry.part.place, own))
        for session, sender_id, places in self._catalogue.written_in(self.partition, frame_index):
            found += _left_of(frame_index, session, sender_id, places)
        return [record for _, record in sorted(found)]

    # ------------------------------------------------------------------ trimmed messages

    def _trimmed(self, session: str) -> int:
        """The seq below which trims have removed the session's messages."""
        memory = (recent.trims.get(session, 0) for recent in (self.leaving, self.recent) if recent is not None)
        return max(self._catalogue.trimmed(self.partition, session), *memory)

    def first_available(self, session: str) -> int:
        """The lowest seq of the session that is not gone; if all are, that of its next message."""
        trimmed, floor = max(1, self._trimmed(session)), self.recent.floor
        if not floor:
            return trimmed
        at = (floor + 1 << POSITION_BITS) - 1  # the last place that the floor removes
        segments = [one.id for one in self._catalogue.segments if one.partition == self.partition and one.upto > floor]
        for part in chain(
            self._catalogue.parts_behind(segments, session, at), (entry.part for entry in self._in_memory(session))
        ):
            first = bisect_right(range(len(part)), at, key=lambda k: part.place(k).at)
            for place in map(part.place, range(first, len(part))):
                if place.messages:
                    return max(trimmed, place.first_seq)
        return max(trimmed, self._last_seq(session) + 1)

    def gone(self) -> Callable[[int, list[Any]], bool]:
        """Make a function (frame index, record as an array) -> whether all messages of the record are gone. It may not know
        trims that are taken in later."""
        floor = self.recent.floor
        trims: dict[str, int] = {}

        def is_gone(frame_index: int, item: list[Any]) -> bool:
            session, first_seq, bodies = item[1], item[4], item[7]
            if frame_index <= floor:
                return True
            if session not in trims:
                trims[session] = self._trimmed(session)
            return bool(first_seq + len(bodies) <= trims[session])

        return is_gone

    def take_news(self) -> list[News]:
        """The trims that were taken in since the last call."""
        news, self.recent.news = self.recent.news, []
        return news

    def trimmed_sessions(self, after: str, count: int) -> list[tuple[str, int]]:
        """At most `count` trimmed sessions in the catalogue with names above `after`, in order. Each comes with the seq below
        which its messages are gone."""
        return self._catalogue.trimmed_sessions(self.partition, after, count)

    def gone_records(self, session: str, first: int, before: int, count: int) -> tuple[list[tuple[int, int]], int]:
        """The session's records from seq `first` on that lie below `before`, `count` at most: (frame, size before compaction)
        each. Also returns the `first` of the next call; 0: these are all."""
        found: list[tuple[int, int]] = []
        places = list(islice(self._places_from(session, first), count))
        for place in places:
            first = place.first_seq + place.messages
            if first > before:
                return found, 0
            if place.frame_index > self.recent.floor:
                found.append((place.frame_index, place.size))
        return found, first if len(places) == count and first < before else 0

    # ------------------------------------------------------------------ retries

    def recall(
        self, session: str, sender_id: str, first_n: int, last_n: int, read: ReadRecord, bytes_max: float = inf
    ) -> list[Numbered]:
        """The records that hold the sender's numbers from `first_n` to `last_n`, until their bodies have `bytes_max`."""
        segments = self._catalogue.segments_with(self.partition, session)
        places = chain(
            self._catalogue.numbers(segments, session, sender_id, first_n, last_n),
            *(entry.numbers(sender_id, first_n, last_n) for entry in self._in_memory(session)),
        )
        found: list[Numbered] = []
        for place in places:
            record = unpack_record(msgpack.unpackb(read(session, place), raw=False))
            if isinstance(record, Unnumbered):
                raise CatalogueDamaged(f"a trim lies where a number of session {session!r} should be")
            if (record.session, record.sender_id) == (session, sender_id):
                part = _numbers_of(record, first_n, last_n)
                if not isinstance(part, Run):
                    found.append(part)
                    continue
                for run in edited(part, dict.fromkeys(self.erased([*part]))):
                    found.append(Gone(GONE, *run[1:6], 1, []) if run.kind == ERASED else run)
                    bytes_max -= sum(map(len, run.bodies))
                if bytes_max <= 0:
                    break
        return found


def _left_of(frame_index: int, session: str, sender_id: str, places: Iterable[Place]) -> Iterator[tuple[int, list[Any]]]:
    """A sender's records in a lost frame, without bodies, each with its old offset."""
    for place in places:
        if place.frame_index == frame_index:
            if place.messages:
                yield place.offset, [GONE, session, sender_id, place.first_n, place.first_seq, 0, place.messages, []]
            else:
                yield place.offset, [SKIP, session, sender_id, place.first_n, 0]


def _heads_of(session: str, kind: int, items: int) -> bytes:
    """The first bytes of a session's record in a frame: the head of an array, its kind, the name."""
    return b"%c%c%b" % (0x90 | items, kind, msgpack.packb(session))


def _numbers_of(record: Numbered, first_n: int, last_n: int) -> Numbered:
    """The part of a record with the numbers that were asked for: so the answer is no larger than the question."""
    if not isinstance(record, Run):
        return record
    first = max(first_n, record.first_n)
    last = min(last_n, record.first_n + len(record.bodies) - 1)
    return part_of(record, record.first_seq + first - record.first_n, last - first + 1)
