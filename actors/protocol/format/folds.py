"""*Folding* replaces the records of a session's deleted messages by one `Fold` record, which restates their numbers. Pure.

- A fold *covers* all records of its session in the frames after `after_frame` and up to `upto_frame`. Their messages are
  trimmed, and their keys have expired. A late retry still gets its original seq.
- The writer logs a fold like any record, so it is replicated, backfilled, backed up and divided with the frames it covers. A
  store could not make one for itself: a backfill could then combine one store's emptied frames with another's that lack it.
- The session's next run after `upto_frame` is trimmed, and begins at the seq `before`. That run stays, so a pattern reader that
  has missed folded messages still meets a gap, and the index still has the session. The fold also restates the skips and
  aliases that precede the run in its frame, such as the one that begins each frame of an import.
- A fold with the same `after_frame` and a higher `upto_frame` supersedes the earlier one. Once a fold is full, the next one
  begins where it ends.
- Each store then removes the covered records, whenever it compacts their frames. An `Omitted` record takes their place. It
  keeps the positions of pattern readers, and says that the log is whole only with the frames up to `known_upto`.

A *span* is one compacted frame that stands for consecutive frames which folding has emptied.

- A span's frames are committed, and have one epoch. Its inner header has the index and the CRC of the last frame, and the
  `prev_crc` of the first. So it continues a chain like a frame.
- The CRCs of the other frames are unknown. Each store merges frames differently, so a span may cover more than its receiver
  needs. The receiver then compares epochs instead, and *clips* the span with the CRCs of its own neighbouring frames.
- A span has one `Omitted` record, with the message counts of its last `COUNTED_FRAMES_MAX` frames. A pattern reader's position
  counts messages across the frames that were committed together, which are fewer.
- Both headers have the version `SPAN_VERSION`.
"""

from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from itertools import dropwhile
from typing import Any, Final, NamedTuple

import msgpack
from zlib_ng import zlib_ng

from trilogue.actors.protocol.errors import Corrupt, ProtocolError
from trilogue.actors.protocol.format.compacted_frame import header_of, items_of, with_forged_header, with_records
from trilogue.actors.protocol.format.frames import ANY_FRAME_BYTES, SPAN_VERSION, Header, encode_frame, version_in
from trilogue.actors.protocol.format.inherited_frames import messages_in
from trilogue.actors.protocol.format.records import (
    GONE,
    INHERITED,
    KEYED,
    KIND,
    OMITTED,
    RUN,
    SESSION,
    SKIP,
    Fold,
    Inherited,
    Numbered,
    Omitted,
    Skip,
    TrimmedRun,
    pack_records,
    stored_at_of,
)
from trilogue.actors.protocol.ids import HIDDEN, OUTBOX_ID_HEX_DIGITS, is_streamed

FULL_NAME_BYTES: Final = 128 * 1024
"""A fold is full at `fold_pieces_max` pieces, or once its senders' ids have this size."""
UNPACKED_BYTES_MAX: Final = 64 * 1024 * 1024
_new = tuple.__new__
_ZlibError: Any = zlib_ng.error  # Its stub does not declare an exception.
COUNTED_FRAMES_MAX: Final = 64
EMPTIED_BYTES_MAX: Final = 1024
"""A larger frame is not examined for merging."""


class SenderRange(NamedTuple):
    """A sender's lowest and highest number in a fold."""

    sender_id: str
    first_n: int
    last_n: int


class FoldedNumbers:
    """The contents of a fold: which sender's numbers got which seqs, as *pieces* in log order.

    A piece has a sender and a size. A positive size is the number of its messages, 0 stands for a skipped number, and -k for a
    number that repeated the key of seq k. A piece continues its sender's numbers, unless `jumps` has its first number.

    A stream jumps at nearly every piece. So its jumps are stored as *steps*, which compress well: one for each piece, which is
    the distance from the stream's previous jump under any sender, or 0.
    """

    def __init__(self) -> None:
        self.senders: list[SenderRange] = []
        self.name_bytes = 0
        self._places: dict[str, int] = {}
        self._who: list[int] = []
        self._sizes: list[int] = []
        self._jumps: dict[int, int] = {}

    @classmethod
    def of(cls, fold: Fold) -> FoldedNumbers:
        """Decode a fold. Raises `ProtocolError`."""
        numbers = cls()
        try:
            packed = zlib_ng.decompressobj().decompress(fold.packed, UNPACKED_BYTES_MAX)
            senders, numbers._who, numbers._sizes, jumps, *steps = msgpack.unpackb(packed)
            numbers.senders = [*map(SenderRange._make, senders)]
            numbers._jumps = dict(jumps)
            numbers._places = {one.sender_id: place for place, one in enumerate(numbers.senders)}
            numbers.name_bytes = sum(map(len, numbers._places))
            is_valid = len(numbers._who) == len(numbers._sizes) and {*numbers._who} == {*range(len(senders))}
            if is_valid and steps:
                numbers._take_steps(*steps)
            is_valid = is_valid and sum([size for size in numbers._sizes if size > 0]) == fold.before - fold.first_seq
        except _ZlibError, ValueError, TypeError, msgpack.UnpackException:
            is_valid = False
        if not is_valid:
            raise ProtocolError(f"a fold of session {fold.session!r} is malformed")
        return numbers

    def is_full(self, pieces_max: int) -> bool:
        """Return whether later records need a new fold."""
        return len(self._sizes) >= pieces_max or self.name_bytes >= FULL_NAME_BYTES

    def add(self, sender_id: str, first_n: int, size: int) -> None:
        last_n = first_n + size - 1 if size > 0 else first_n
        if (place := self._places.get(sender_id)) is None:
            place = self._places[sender_id] = len(self.senders)
            self.senders.append(SenderRange(sender_id, first_n, first_n - 1))
            self.name_bytes += len(sender_id)
        known = self.senders[place]
        self.senders[place] = _new(SenderRange, (sender_id, known.first_n, last_n))
        if first_n != known.last_n + 1:
            self._jumps[len(self._sizes)] = first_n
        elif size > 0 and self._sizes and self._who[-1] == place and self._sizes[-1] > 0:
            self._sizes[-1] += size
            return
        self._who.append(place)
        self._sizes.append(size)

    def packed(self) -> bytes:
        streams, last_n = self._streams(), defaultdict[str, int](int)
        jumps, steps = [], [0] * len(self._sizes)
        for piece, n in sorted(self._jumps.items()):
            if (stream := streams[self._who[piece]]) and n != last_n[stream]:
                steps[piece], last_n[stream] = n - last_n[stream], n
            else:
                jumps.append((piece, n))
        return zlib_ng.compress(msgpack.packb([self.senders, self._who, self._sizes, jumps, *[steps] * any(steps)]))

    def _take_steps(self, steps: list[int]) -> None:
        streams, last_n = self._streams(), defaultdict[str, int](int)
        for piece, (who, step) in enumerate(zip(self._who, steps, strict=True)):
            if step:
                self._jumps[piece] = last_n[streams[who]] = last_n[streams[who]] + step

    def _streams(self) -> list[str]:
        """Return each sender's stream, or ""."""
        return [one.sender_id[-OUTBOX_ID_HEX_DIGITS:] if is_streamed(one.sender_id) else "" for one in self.senders]

    def runs(self, fold: Fold) -> Iterator[tuple[str, range]]:
        """Yield the sender id and the seqs of each piece with messages."""
        seq = fold.first_seq
        for who, size in zip(self._who, self._sizes, strict=True):
            if size > 0:
                yield self.senders[who].sender_id, range(seq, seq + size)
                seq += size

    def originals(self, fold: Fold, sender_id: str, first_n: int, last_n: int) -> Iterator[Numbered]:
        """Yield records without bodies for the sender's numbers from `first_n` to `last_n`."""
        if (place := self._places.get(sender_id)) is None:
            return
        n = self.senders[place].first_n
        seq = fold.first_seq
        for piece, (who, size) in enumerate(zip(self._who, self._sizes, strict=True)):
            if who == place:
                n = self._jumps.get(piece, n)
                if n > last_n:
                    return
                end = n + max(size, 1)
                if (first := max(n, first_n)) < end:
                    first_seq = seq + first - n if size > 0 else -size
                    run = TrimmedRun(GONE, fold.session, sender_id, first, first_seq, 0, min(end, last_n + 1) - first, [])
                    yield run if size else Skip(SKIP, fold.session, sender_id, n, 0)
                n = end
            if size > 0:
                seq += size


@dataclass(slots=True)
class _Omission:
    """An `Omitted` record that is still growing."""

    messages: int = 0
    known_upto: int = 0
    stored_at_us: int = 0

    def record(self) -> Omitted:
        return Omitted(OMITTED, [self.messages], self.known_upto, self.stored_at_us)


def without_covered(frame: bytes, is_covered: Callable[[list[Any]], bool], known_upto: int) -> bytes:
    """Return the frame without the records that `is_covered` selects, or the same frame if there are none."""
    records = [*items_of(frame)]
    dropped = [is_covered(item) for item, _, _ in records]
    if not any(dropped):
        return frame
    parts: list[Sequence[Any] | _Omission] = []

    def omit(messages: int, stored_at_us: int, known: int = known_upto) -> None:
        if not parts or not isinstance(last := parts[-1], _Omission):
            parts.append(last := _Omission())
        last.messages += messages
        if known > last.known_upto:
            last.known_upto = known
        last.stored_at_us = stored_at_us or last.stored_at_us

    # An inherited frame says before which runs messages have gone to other logs. Those counts become `Omitted` records too.
    elsewhere: dict[int, int] = {}
    runs = 0
    for (item, _, _), is_dropped in zip(records, dropped, strict=True):
        is_counted = item[KIND] in (RUN, KEYED, GONE) and not item[SESSION].startswith(HIDDEN)
        if is_counted:
            if runs in elsewhere:
                omit(elsewhere.pop(runs), stored_at_of(item))
            runs += 1
        if item[KIND] == INHERITED:
            inherited = Inherited._make(item)
            elsewhere = inherited.messages_before
            parts.append(inherited._replace(elsewhere=[]))
        elif item[KIND] == OMITTED:
            earlier = Omitted._make(item)
            omit(sum(earlier.messages), earlier.stored_at_us, earlier.known_upto)
        elif is_dropped:
            omit(messages_in(item) if is_counted else 0, stored_at_of(item))
        else:
            parts.append(item)
    if elsewhere:
        omit(sum(elsewhere.values()), stored_at_of(item))
    return with_records(frame, [part.record() if isinstance(part, _Omission) else part for part in parts])


class Link(NamedTuple):
    """The place of one or more frames in a chain: their indexes, and the CRCs of the preceding frame and of the last one."""

    first: int
    last: int
    prev_crc: int
    crc: int

    @classmethod
    def of(cls, header: Header) -> Link:
        return cls(header.first, header.index, header.prev_crc, header.header_crc)


class Span(NamedTuple):
    """A decoded span. `header` supplies the log and the epoch."""

    header: Header
    link: Link
    omitted: Omitted

    def messages_in(self, first: int, last: int) -> int | None:
        """Return how many messages a pattern reader counts in these frames, or None if they lie too far back."""
        if self.link.last - first >= COUNTED_FRAMES_MAX:
            return None
        counts = self.omitted.messages
        start = self.link.last - len(counts) + 1
        return sum(counts[max(0, first - start) : max(0, last + 1 - start)])

    def joined(self, other: Span) -> Span | None:
        """Return one span for this one and its neighbour on either side, or None if they do not form one."""
        low, high = (self, other) if self.link.first < other.link.first else (other, self)
        is_next = (low.link.last + 1, low.link.crc) == (high.link.first, high.link.prev_crc)
        if not is_next or low.header.epoch != high.header.epoch:
            return None
        counts = high.omitted.messages
        frames = high.link.last - high.link.first + 1
        if low.omitted.messages and frames < COUNTED_FRAMES_MAX:
            counts = [*low.omitted.messages, *[0] * (frames - len(counts)), *counts][-COUNTED_FRAMES_MAX:]
        known_upto = max(low.omitted.known_upto, high.omitted.known_upto)
        omitted = Omitted(OMITTED, counts, known_upto, max(low.omitted.stored_at_us, high.omitted.stored_at_us))
        return Span(high.header, Link(low.link.first, high.link.last, low.link.prev_crc, high.link.crc), omitted)

    def clipped(self, link: Link) -> Span:
        """Return the span of the frames in `link`. Counts that this span does not have become 0."""
        indexes = range(max(link.first, link.last + 1 - COUNTED_FRAMES_MAX), link.last + 1)
        counts = [self.messages_in(index, index) or 0 for index in indexes]
        return Span(self.header, link, self.omitted._replace(messages=counts))

    def encoded(self) -> bytes:
        """Return the span as a compacted frame, which has no location in a journal yet."""
        first, last, prev_crc, crc = self.link
        omitted = self.omitted._replace(messages=[*dropwhile(lambda count: not count, self.omitted.messages)])
        header = self.header._replace(version=SPAN_VERSION, index=last, prev_crc=prev_crc, committed_upto=first - 1)
        return with_forged_header(header, crc, [[*omitted]])


def last_index_of(frame: bytes, index: int) -> int:
    """Return the last index that an intact frame stands for, given one of them. This is fast unless the frame is a span."""
    return header_of(frame, ANY_FRAME_BYTES).index if version_in(frame) == SPAN_VERSION else index


def last_index_in(frames: Iterable[bytes], index: int) -> int:
    """Return the last index of a FRAMES response, whose frames follow the frame `index`."""
    for frame in frames:
        index = last_index_of(frame, index + 1)
    return index


def span_of(frame: bytes) -> Span | None:
    """Decode a span, or convert a committed frame that has nothing left into one. Return None for any other frame."""
    if len(frame) > EMPTIED_BYTES_MAX:
        return None
    header = header_of(frame, ANY_FRAME_BYTES)
    messages = known_upto = stored_at_us = 0
    for item, _, _ in items_of(frame):
        if item[KIND] == OMITTED:
            omitted = Omitted._make(item)
            if header.is_span:
                return Span(header, Link.of(header), omitted)
            messages += sum(omitted.messages)
            known_upto = max(known_upto, omitted.known_upto)
            stored_at_us = max(stored_at_us, omitted.stored_at_us)
        elif item[KIND] == INHERITED and not (inherited := Inherited._make(item)).is_last:
            messages += sum(inherited.messages_before.values())
            stored_at_us = max(stored_at_us, inherited.stored_at_us)
        else:
            return None
    return Span(header, Link.of(header), Omitted(OMITTED, [messages] if messages else [], known_upto, stored_at_us))


def clipped(frame: bytes, link: Link) -> bytes:
    """Return the span of the frames in `link`, which are known to be emptied. `frame` is a span or a frame among them."""
    header = header_of(frame, ANY_FRAME_BYTES)
    span = span_of(frame) or Span(header, link, Omitted(OMITTED, [], 0, 0))
    return span.clipped(link).encoded()


def expanded(span: Span, index: int) -> bytes:
    """Return an ordinary frame with the span's record for one index. It is not part of any chain."""
    omitted = span.omitted._replace(messages=[span.messages_in(index, index) or 0])
    frame, _ = encode_frame(
        log_id=span.header.log_id,
        partition=span.header.partition,
        epoch=span.header.epoch,
        index=index,
        prev_crc=0,
        count=1,
        committed_upto=0,
        payload=pack_records([[*omitted]]),
    )
    return frame


class ChainFollower:
    """Checks that frames and spans continue a log, which so far ends with the frame `index`.

    `crc` is None if that frame lies inside a span. `epoch` is 0 if it is unknown.
    """

    def __init__(self, index: int = 0, crc: int | None = 0, epoch: int = 0) -> None:
        self.index = index
        self.crc = crc
        self.epoch = epoch

    def take(self, frame: bytes, upto: int, crc_at_upto: int | None = None) -> bytes:
        """Advance over a frame, and return it. Raises `Corrupt` if it does not continue the log.

        A span is clipped so that it follows the log's end, and ends at frame `upto` at the latest. If its new end has no known
        CRC, it gets the CRC 0, and cannot be stored.
        """
        header = header_of(frame, ANY_FRAME_BYTES)
        if header.first <= self.index < header.index:
            continues = self.epoch in (0, header.epoch)
        else:
            continues = header.first == self.index + 1 and self.crc in (None, header.prev_crc)
        if not continues:
            raise Corrupt(f"frame {self.index + 1} of log {header.partition} breaks the CRC chain")
        crc = header.header_crc if header.index <= upto else crc_at_upto
        prev_crc = header.prev_crc if header.first > self.index else self.crc
        link = Link(self.index + 1, min(header.index, upto), prev_crc or 0, crc or 0)
        self.index = link.last
        self.crc = crc
        self.epoch = header.epoch
        return frame if link == Link.of(header) else clipped(frame, link)
