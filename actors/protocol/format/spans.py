"""*Spans*: one compacted frame that stands for consecutive frames which folding has emptied (``folds``). Pure.

- A span's frames are committed, and have one epoch. Its inner header has the index and the CRC of the last frame, and the
  `prev_crc` of the first. So it continues a chain like a frame.
- The CRCs of the other frames are unknown. Each store merges frames differently, so a span may cover more than its receiver
  needs. The receiver then compares epochs instead, and *clips* the span with the CRCs of its own neighbouring frames.
- A span has one `Omitted` record, with the message counts of its last `COUNTED_FRAMES_MAX` frames. A pattern reader's position
  counts messages across the frames that were committed together, which are fewer.
- Both headers have the version `SPAN_VERSION`.
"""

from collections.abc import Iterable
from itertools import dropwhile
from typing import Final, NamedTuple

from trilogue.actors.protocol.errors import Corrupt
from trilogue.actors.protocol.format.compacted_frame import header_of, items_of, with_forged_header
from trilogue.actors.protocol.format.frames import ANY_FRAME_BYTES, SPAN_VERSION, Header, encode_frame, version_in
from trilogue.actors.protocol.format.records import INHERITED, KIND, OMITTED, Inherited, Omitted, pack_records

COUNTED_FRAMES_MAX: Final = 64
EMPTIED_BYTES_MAX: Final = 1024
"""A larger frame is not examined for merging."""


class Link(NamedTuple):
    """The place of one or more frames in a chain: their indexes, and the CRCs of the preceding frame and of the last one."""

    first: int
    last: int
    prev_crc: int
    crc: int

    @classmethod
    def of(cls, header: Header) -> Link:
        """Return the place of a frame or a span."""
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
