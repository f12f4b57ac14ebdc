"""The in-memory index of the newest committed frames. Frames are indexed in order, each once, and may already be compacted.

A session's seqs have no gaps. The exception is a log from which folding has removed records: all seqs before a gap then count
as trimmed.
"""

from bisect import bisect_left, insort
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import accumulate, chain, count, islice, repeat
from operator import add, sub
from typing import Annotated, Any, Final, NamedTuple

import msgspec
from msgspec import Meta, Raw
from zlib_ng.zlib_ng import crc32

from trilogue.actors.index.entries import ENTRY, ENTRY_BYTES, NO_HEADERS, EditEntry, FoldEntry, first_word
from trilogue.actors.index.recent_sessions import HELD_ENTRY_BYTES, NUMBERED_BYTES, SESSION_BYTES, RecentSessions
from trilogue.actors.protocol.errors import ProtocolError
from trilogue.actors.protocol.format import records as record_format
from trilogue.actors.protocol.format.compacted_frame import payload_of_records, records_at
from trilogue.actors.protocol.format.folds import FoldedNumbers, last_index_of
from trilogue.actors.protocol.format.records import Unnumbered, items_in, keys_of
from trilogue.actors.protocol.format.watermarks import NO_WATERMARKS, Rules, Watermarks
from trilogue.actors.protocol.ids import OUTBOX_ID_HEX_DIGITS, is_streamed
from trilogue.actors.protocol.invariants import violated
from trilogue.actors.protocol.limits import DEFAULT_LIMITS, Limits
from trilogue.actors.protocol.messages import Edit
from trilogue.actors.protocol.timing.log_clock import Times
from trilogue.wire import BLOCK, Batch, Block, split_names

# Memory per indexed item, measured with tracemalloc, using names of 20 and 40 characters.
TRIM_BYTES = 200
EDIT_BYTES = 400  # A session's properties are counted at this size too.

PAST_WATERMARKS_MAX = 256
INSERTED_NAMES_MAX = 256
"""Up to this many new names are inserted into the sorted list one by one, which is faster than sorting it again."""

type _Positive = Annotated[int, Meta(gt=0)]
type _IndexedRun = tuple[str, int, int, int, int, int, int, int, int, int, int]
"""session, sender, first_n, first_seq, stored_at_us, messages, and the record's offset, size and CRC, share_bytes, row"""


class _Block(Block, tag=BLOCK):
    """A `Block` whose numbers must be positive, and whose times of sending are not decoded."""

    ns: _Positive | list[_Positive]
    seqs: _Positive | list[_Positive]
    sent_at_us: Raw  # type: ignore[assignment]


class _WholeRun(msgspec.Struct, array_like=True, tag=record_format.RUN, gc=False):
    """A run that is a record of its own and has all its bodies."""

    session: str
    sender_id: str
    first_n: _Positive
    first_seq: _Positive
    stored_at_us: int
    sent_at_us: Raw
    bodies: Annotated[list[bytes], Meta(min_length=1)]


class _KeyedRun(_WholeRun, tag=record_format.KEYED):
    keys: list[str | None]


_split: Final = msgspec.msgpack.Decoder(list[Raw]).decode
_decode_messages: Final = msgspec.msgpack.Decoder(_Block | _WholeRun | _KeyedRun).decode
_decode: Final = msgspec.msgpack.Decoder().decode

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
        self.sessions = RecentSessions(limits.index_searched_items_min)
        self.streams: dict[str, int] = {}  # id -> its highest n
        self.trims: dict[str, int] = {}  # session -> the seq below which its messages are trimmed
        self.properties: dict[str, record_format.Properties] = {}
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
        names, entries = self._sorted_names, self.sessions.entries
        new = [*islice(reversed(entries), len(entries) - len(names))]  # The dict only grows, so new names are last.
        if len(new) > INSERTED_NAMES_MAX:
            names += reversed(new)
            names.sort()
        else:
            for name in new:
                insort(names, name)
        return map(names.__getitem__, range(bisect_left(names, low), bisect_left(names, high)))

    def take(self, frame: bytes, last_seq_before: LastSeq, trimmed_before: TrimmedBefore) -> None:
        """Index the next frame, which is intact. Raises `ProtocolError` for a malformed record."""
        sessions, frame_index = self.sessions, self.upto + 1
        entries, pack = sessions.entries, ENTRY.pack
        numbered, added_bytes = len(sessions.numbered), 0
        runs = chain.from_iterable(self._runs_in(frame, last_seq_before, trimmed_before))
        try:
            for session, sender, n, seq, stored_at_us, messages, offset, size, crc, share_bytes, row in runs:
                if (own := entries.get(session)) is None:
                    if (self._is_first and seq > 1) or self.whole_from >= frame_index:
                        self._allow_gap(session, last_seq_before(session), seq)
                    own = entries[session] = bytearray()
                    added_bytes += SESSION_BYTES + len(session)
                elif (last_seq := first_word(own, -ENTRY_BYTES)[0]) != seq - 1:
                    self._allow_gap(session, last_seq, seq)
                own += pack(seq + messages - 1, frame_index, seq, n, stored_at_us, offset, size, crc, share_bytes, row, sender)
                added_bytes += HELD_ENTRY_BYTES
        except ValueError as error:
            raise ProtocolError(f"frame {frame_index} has a malformed record: {error}") from None
        sessions.size_bytes += added_bytes + NUMBERED_BYTES * (len(sessions.numbered) - numbered)
        at = records_at(frame)
        self.upto, self.frame_crc = last_index_of(frame, frame_index), int.from_bytes(frame[at - 4 : at], "little")

    def _runs_in(
        self, frame: bytes, last_seq_before: LastSeq, trimmed_before: TrimmedBefore
    ) -> Iterator[Iterable[_IndexedRun]]:
        """Yield the runs of each record, and index everything else. The earlier runs must have their entries by then."""
        records = _split(payload := payload_of_records(frame))
        offset = records_at(frame) + len(payload) - sum(map(len, records))
        for record in records:
            size, crc = len(record), crc32(record)
            try:
                decoded = _decode_messages(record)
            except msgspec.ValidationError:
                for row, item in enumerate(items := items_in(_decode(record))):
                    yield self._take_other(item, (offset, size, crc), row, len(items), last_seq_before, trimmed_before)
            else:
                if isinstance(decoded, _Block):
                    yield self._take_block(decoded, offset, size, crc)
                else:
                    session, sender_id, n, seq, time_us, _, bodies, *keys = msgspec.structs.astuple(decoded)
                    sender = self._note_run(session, sender_id, n + len(bodies) - 1, time_us)
                    if keys:
                        self.sessions.add_keys(zip(repeat(session), *keys, count(seq), repeat(time_us)))
                    yield [(session, sender, n, seq, time_us, len(bodies), offset, size, crc, size, 0)]
            offset += size

    def _take_block(self, block: _Block, offset: int, size: int, crc: int) -> Iterable[_IndexedRun]:
        """Note a block's keys, streams and time, and return its runs."""
        block.check()
        sessions, senders, origins, ns, seqs, times_us, _, sizes, _, keys, headers, _ = msgspec.structs.astuple(block)
        rows = len(sizes)
        names: Any = split_names(sessions), split_names(senders), split_names(origins)
        sessions, senders, origins = names
        if list not in map(type, (*names, ns, seqs, times_us)):  # One run, such as a lone send.
            sender = self._note_run(sessions, senders + origins, ns + rows - 1, times_us)
            if keys:
                self.sessions.add_keys(zip(repeat(sessions), keys, count(seqs), repeat(times_us)))
            return [(sessions, sender, ns, seqs, times_us, rows, offset, size, crc, size, 0 if headers else NO_HEADERS)]
        batch = Batch(sessions, senders, origins, ns, seqs, times_us, 0, sizes)  # Only the number of its bodies matters.
        time_us = times_us if isinstance(times_us, int) else max(times_us)
        sessions, times_us, ns, seqs = batch.listed(sessions), batch.listed(times_us), batch.numbers(ns), batch.numbers(seqs)
        self.last_stored_at_us = max(self.last_stored_at_us, time_us)
        if isinstance(origins, str) and is_streamed(origins):
            self._note_stream(origins, ns[-1] if isinstance(ns, range) else max(ns))
        elif isinstance(origins, str):
            self.sessions.numbered.update(sessions)
        else:
            for session, origin, n in zip(sessions, origins, ns, strict=True):
                if is_streamed(origin):
                    self._note_stream(origin, n)
                else:
                    self.sessions.numbered.add(session)
        if keys:
            self.sessions.add_keys(zip(sessions, keys, seqs, times_us, strict=True))
        if isinstance(senders, str) and isinstance(origins, str):
            positions: Sequence[int] = [self.sessions.add_sender(senders + origins)] * rows
        else:
            positions = self.sessions.add_senders(batch.listed(senders), batch.listed(origins))
        contents = [*map(add, sizes, headers)] if headers else sizes
        shares: Iterable[int] = map(add, contents, repeat((size - sum(contents)) // rows))
        firsts: tuple[Any, ...] = sessions, positions, ns, seqs, times_us
        messages: Iterable[int] = repeat(1)
        if len(starts := record_format.run_starts(batch)) < rows:
            firsts = tuple([map(column.__getitem__, starts) for column in firsts])
            ends, sums = [*starts[1:], rows], [0, *accumulate(shares)].__getitem__
            messages, shares = map(sub, ends, starts), map(sub, map(sums, ends), map(sums, starts))
        places = starts if headers or len(starts) > 1 else [NO_HEADERS]
        return zip(*firsts, messages, repeat(offset), repeat(size), repeat(crc), shares, places, strict=False)

    def _take_other(
        self,
        item: list[Any],
        where: tuple[int, int, int],
        row: int,
        rows: int,
        last_seq_before: LastSeq,
        trimmed: TrimmedBefore,
    ) -> Iterable[_IndexedRun]:
        """Like `_take_block`, for a record without all its messages, or for one of the `rows` runs of a thinned block."""
        record = record_format.unpack_record(item)
        if isinstance(record, Unnumbered):
            self._other_bytes += self._take_unnumbered(record, where, trimmed)
            return ()
        session, time_us, share_bytes = record.session, record.stored_at_us, 0
        keys: Iterable[tuple[int, str | None]] = ()
        if isinstance(record, record_format.Run):
            n, seq, messages, keys = record.first_n, record.first_seq, len(record.bodies), enumerate(keys_of(item))
            share_bytes = where[1] if rows == 1 else 1 + record_format.size_of(record)
            for erased in (at for at, body in enumerate(record.bodies, seq) if type(body) is not bytes):
                self._other_bytes += self._take_edit(session, EditEntry(erased, 1, -erased, self.upto + 1))
        elif isinstance(record, record_format.TrimmedRun):
            n, seq, messages, keys = record.first_n, record.first_seq, record.messages, [one[:2] for one in record.keyed]  # type: ignore[misc]
        else:
            n, seq, messages = record.n, last_seq_before(session) + 1, 0
        sender = self._note_run(session, record.sender_id, n + (messages or 1) - 1, time_us)
        self.sessions.add_keys((session, key, seq + k, time_us) for k, key in keys)
        return [(session, sender, n, seq, time_us, messages, *where, share_bytes, row)]

    def _note_run(self, session: str, sender_id: str, last_n: int, stored_at_us: int) -> int:
        """Note a run's time and numbers, and return the position of its sender."""
        if stored_at_us > self.last_stored_at_us:
            self.last_stored_at_us = stored_at_us
        if is_streamed(sender_id):
            self._note_stream(sender_id, last_n)
        else:
            self.sessions.numbered.add(session)
        return self.sessions.add_sender(sender_id)

    def _note_stream(self, sender_id: str, last_n: int) -> None:
        known = self.streams.get(stream := sender_id[-OUTBOX_ID_HEX_DIGITS:], 0)
        if last_n > known:
            self.streams[stream] = last_n
            self._other_bytes += 0 if known else TRIM_BYTES

    def _allow_gap(self, session: str, last_seq: int, first_seq: int) -> None:
        """Check that a run follows its session's last seq, or that folding has removed the records in between."""
        if first_seq != last_seq + 1:
            if first_seq <= last_seq or not self.whole_from:
                violated("session {!r} has a gap at seq {}", session, first_seq)
            self._other_bytes += self._raise_trim(session, first_seq)

    def _raise_trim(self, session: str, before: int) -> int:
        """Note that the session's seqs below `before` are trimmed. Return the memory added, in bytes."""
        is_new = session not in self.trims
        self.trims[session] = max(before, self.trims.get(session, 0))
        return TRIM_BYTES + 2 * len(session) if is_new else 0

    def _take_fold(self, fold: record_format.Fold, where: tuple[int, int, int]) -> int:
        senders = FoldedNumbers.of(fold).senders
        for sender_id, _, last_n in senders:
            if is_streamed(sender_id):
                self._note_stream(sender_id, last_n)
        entry = FoldEntry(fold.after_frame, fold.upto_frame, fold.before, self.upto + 1, *where, senders)
        self.folds.setdefault(fold.session, []).append(entry)
        return self._raise_trim(fold.session, fold.before) + EDIT_BYTES + TRIM_BYTES * len(senders)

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
        if isinstance(record, record_format.Revised):
            self.properties[record.session] = record.properties
            # A session's deletion appears in the log as a TRIM record followed by its properties in the same frame.
            if self._last_trim == (frame_index, record.session, record.properties.after + 1):
                self.changes.append(TrimOrEdit(frame_index, record.session, 0, record.properties.after + 1))
            return EDIT_BYTES + 2 * len(record.session)
        if isinstance(record, Edit):
            self.changes.append(TrimOrEdit(frame_index, record.session, record.seq, 0))
            entry = EditEntry(record.seq, int(record.body is None), record.revision, frame_index, *where)
            return self._take_edit(record.session, entry)
        if isinstance(record, record_format.Fold):
            return self._take_fold(record, where)
        if isinstance(record, record_format.Omitted):
            self.whole_from = max(self.whole_from, record.known_upto, frame_index)
            self.omitting = range(self.omitting.start or frame_index, frame_index + 1)
            return 0
        if isinstance(record, record_format.Inherited | record_format.Sealed):
            return 0
        if isinstance(record, record_format.ClockJumps):
            self.jumps = record.jumps
            return 0
        if isinstance(record, record_format.LowWatermark):
            self.watermarks = self.watermarks._replace(floor=max(self.watermarks.floor, record.upto))
            self._note_watermarks(frame_index)
            return 0
        if isinstance(record, record_format.Expiry):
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
