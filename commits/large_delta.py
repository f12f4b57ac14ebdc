"""The ``byte_delta`` of a state of many megabytes, which is too long to search as a whole. Pure.

Both strings are cut at their ``large_fields``. A field that the old string has too becomes one range, wherever it has moved.
Any other is compared with the old field at its path. The cuts only guide the search, so the delta is correct for any bytes.

In a state that has tables, each buffer of a column is compared with the same buffer of the former table. So each is searched a
few times at most, and the work is linear in the table's size. Every match is verified.

Arrow's own reader has no positions to give, so the streams are found here. Bytes that merely resemble one do no harm.
"""

import struct
from collections.abc import Iterator, Sequence
from typing import Final, NamedTuple

from trilogue.commits import byte_delta
from trilogue.commits.byte_delta import ANCHOR_BYTES, BITS, PART_BYTES, WIDTHS, ByteMatch, Delta, matches_within, range_bytes
from trilogue.values.large.large_fields import large_fields_of
from trilogue.values.tables import flatbuffers
from trilogue.values.tables.flatbuffers import field_at, number_at, target_of
from trilogue.values.value_format import BIN32

FALSE_STARTS_MAX: Final = 256
STREAMS_MAX: Final = 8_192
BUFFERS_MAX: Final = 65_536  # Of one stream.
_START: Final = b"\xff\xff\xff\xff"  # Of each message.
_END: Final = _START + bytes(4)
_LENGTH_BYTES: Final = {0xC6: 4, 0xC5: 2}  # Of msgpack's bin 32 and bin 16.
_DICTIONARY: Final = 2  # This and the next are types of messages in Arrow's Message.fbs.
_BATCH: Final = 3
BUFFER_SEARCHES_MAX: Final = 2
SHIFTED_BYTES_MIN: Final = 128
SHIFTED_PARTS_MAX: Final = 64  # Of one buffer.
BITMAP_BYTES_MAX: Final = 2 << 20  # The search takes a byte for each bit.
MISSES_MAX: Final = 16  # After this many times its size without a good match, a buffer is searched only now and then.
UNSEARCHED_BYTES_MAX: Final = 256  # What the match of the previous column may leave of a buffer.
TWINS_COMPARED_MAX: Final = 4
SEARCHED_BYTES_MAX: Final = 16 << 20  # Apart from the two searches that each changed field gets.
NEW_FIELDS_SEARCHED_MAX: Final = 2
PARTS_MAX: Final = 32_768


class ColumnBuffer(NamedTuple):
    span: range
    lengths: frozenset[int]


def streams_in(packed: bytes, span: range) -> list[range]:
    streams: list[range] = []
    at, false_starts = span.start, 0
    is_string = packed.startswith(BIN32 + max(0, len(span) - 5).to_bytes(4), at)
    if is_string and not packed.startswith(_START, at + 5):  # An array is not searched.
        return streams
    while len(streams) < STREAMS_MAX and false_starts < FALSE_STARTS_MAX and (at := packed.find(_START, at, span.stop)) >= 0:
        if string := _stream_at(packed, at, span.stop):
            streams.append(string)
            at = string.stop
        else:
            false_starts += 1
            at += 1
    return streams


def _stream_at(packed: bytes, start: int, stop_max: int) -> range | None:
    for code, size in _LENGTH_BYTES.items():
        if size < start and packed[start - size - 1] == code:
            stop = start + int.from_bytes(packed[start - size : start])
            if stop <= stop_max and packed.endswith(_END, start, stop):
                return range(start, stop)
    return None


def buffers_in(packed: bytes, stream: range) -> list[ColumnBuffer]:
    """Return the buffers of a stream in order, or none if it is not valid or has too many."""
    buffers: list[ColumnBuffer] = []
    view, at = memoryview(packed)[: stream.stop], stream.start
    try:
        while header_bytes := number_at("<I", view, at + 4):
            header, body = view[at + 8 : at + 8 + header_bytes], at + 8 + header_bytes
            message = target_of(header, 0)
            at = body + _scalar("<Q", header, message, flatbuffers.MESSAGE_BODY_BYTES)
            if (kind := _scalar("B", header, message, flatbuffers.MESSAGE_TYPE)) not in (_DICTIONARY, _BATCH):
                continue
            batch = flatbuffers.batch_at(header, is_dictionary=kind == _DICTIONARY)
            lengths = frozenset(length for length, _ in _integer_pairs(header, batch, flatbuffers.BATCH_NODES))
            done = body
            for offset, size in _integer_pairs(header, batch, flatbuffers.BATCH_BUFFERS):
                if body + offset < done or (done := body + offset + size) > min(at, stream.stop) or len(buffers) >= BUFFERS_MAX:
                    return []
                buffers.append(ColumnBuffer(range(body + offset, done), lengths))
    except struct.error, OverflowError:
        return []
    return buffers


def _integer_pairs(flatbuffer: memoryview, table: int, index: int) -> list[tuple[int, int]]:
    first = target_of(flatbuffer, field_at(flatbuffer, table, index)) + 4
    return [*struct.iter_unpack("<QQ", flatbuffer[first : first + 16 * number_at("<I", flatbuffer, first - 4)])]


def _scalar(form: str, flatbuffer: memoryview, table: int, index: int) -> int:
    return number_at(form, flatbuffer, at) if (at := field_at(flatbuffer, table, index)) else 0


def delta_with_tables(old: bytes, new: bytes) -> Delta:
    source, span = range(len(old)), range(len(new))
    return byte_delta.delta_from(old, new, matches_with_tables(old, source, new, span, byte_delta.SEARCHES_MAX, len(new)))


def matches_with_tables(old: bytes, source: range, new: bytes, span: range, searches: int, parts_max: int) -> list[ByteMatch]:
    """Like `matches_within`, for spans that may hold tables."""
    if not (streams := streams_in(new, span)) or not (former := streams_in(old, source)):
        return matches_within(old, source, new, span, searches, parts_max)
    matches = _TableMatcher(old, new, parts_max / len(span)).matches(source, span, former, streams)
    if 8 * (cost_bytes := _cost_bytes(matches, span)) <= len(span):
        return matches
    plain = matches_within(old, source, new, span, searches, parts_max)  # The columns or the tables may be in another order.
    return plain if _cost_bytes(plain, span) <= cost_bytes else matches


def _cost_bytes(matches: Sequence[ByteMatch], span: range) -> int:
    return len(span) - sum([one.length - range_bytes(one.shift) for one in matches])


class _TableMatcher:
    def __init__(self, old: bytes, new: bytes, parts_per_byte: float) -> None:
        self._old = old
        self._new = new
        self._view = memoryview(new)
        self._parts_per_byte = parts_per_byte
        self._missed_bytes = 0  # Since the last good match.
        self._skips = 0
        self._overlaps: dict[int, ByteMatch] = {}  # Relative to the starts of the last buffers, by the size of the new one.

    def matches(self, source: range, span: range, former: Sequence[range], streams: Sequence[range]) -> list[ByteMatch]:
        """Return the matches of `span`, which has these `streams`. The `former` ones are those of `source`."""
        matches: list[ByteMatch] = []
        old_done, done = source.start, span.start
        for index, stream in self._paired(former, streams):
            gap_start = former[index - 1].stop if index else source.start
            matches += self._plain(range(gap_start, former[index].start), range(done, stream.start))
            matches += self._stream(former[index], stream)
            old_done, done = former[index].stop, stream.stop
        return matches + self._plain(range(old_done, source.stop), range(done, span.stop))

    def _paired(self, former: Sequence[range], streams: Sequence[range]) -> Iterator[tuple[int, range]]:
        """Yield each stream after the index of an equal former one, or else of the one that follows the last pair."""
        by_sample = {sample_of(self._old, one): index for index, one in enumerate(former)}
        index = -1
        for stream in streams:
            index = min(index + 1, len(former) - 1)
            twin = by_sample.get(sample_of(self._new, stream), index)
            if twin != index and not self._is_equal(former[index], stream) and self._is_equal(former[twin], stream):
                index = twin
            yield index, stream

    def _is_equal(self, source: range, span: range) -> bool:
        return self._old.startswith(self._view[span.start : span.stop], source.start)

    def _plain(self, source: range, span: range) -> list[ByteMatch]:
        if self._is_equal(source, span):
            return [ByteMatch(span.start, source.start, len(span))] if len(span) > PART_BYTES else []
        parts_max = 8 + int(self._parts_per_byte * len(span))
        return matches_within(self._old, source, self._new, span, BUFFER_SEARCHES_MAX, parts_max)

    def _stream(self, source: range, span: range) -> list[ByteMatch]:
        if self._is_equal(source, span):
            return self._plain(source, span)
        former, buffers = buffers_in(self._old, source), buffers_in(self._new, span)
        if len(former) != len(buffers):
            return self._plain(source, span)
        matches: list[ByteMatch] = []
        old_done, done = source.start, span.start
        for before, buffer in zip(former, buffers, strict=True):
            if buffer.span.start - done > ANCHOR_BYTES:  # This is a header, and not padding.
                matches += self._plain(range(old_done, before.span.start), range(done, buffer.span.start))
            if len(buffer.span) > PART_BYTES:
                matches += self._buffer(before.span, buffer)
            old_done, done = before.span.stop, buffer.span.stop
        return matches + self._plain(range(old_done, source.stop), range(done, span.stop))

    def _buffer(self, source: range, buffer: ColumnBuffer) -> list[ByteMatch]:
        span = buffer.span
        if self._is_equal(source, span):
            return [ByteMatch(span.start, source.start, len(span))]
        if (known := self._overlaps.get(len(span))) is not None:  # All columns of a window move alike.
            at, start = span.start + known.at, source.start + known.start
            if self._old.startswith(self._view[at : at + known.length], start):
                self._missed_bytes = 0
                return [ByteMatch(at, start, known.length)]
        self._skips = (self._skips + 1) % MISSES_MAX if self._missed_bytes > MISSES_MAX * len(span) else 0
        if self._skips:
            return []
        matches = self._searched(source, buffer)
        self._missed_bytes = 0 if 2 * _cost_bytes(matches, span) <= len(span) else self._missed_bytes + len(span)
        return matches

    def _searched(self, source: range, buffer: ColumnBuffer) -> list[ByteMatch]:
        span = buffer.span
        matches = self._plain(source, span)
        if matches:
            self._remember(source, span, max(matches, key=lambda one: one.length))
        for width in _widths_of(buffer):
            if (cost_bytes := _cost_bytes(matches, span)) < max(SHIFTED_BYTES_MIN, len(span) // 16):
                break
            if _cost_bytes(shifted := [*self._shifted(source, span, width)], span) + SHIFTED_BYTES_MIN <= cost_bytes:
                matches = shifted
        return matches

    def _remember(self, source: range, span: range, match: ByteMatch) -> None:
        """Keep the part of a buffer's longest match that the previous buffers had too, because some of it may be chance."""
        at, stop = match.at - span.start, match.at - span.start + match.length
        distance = match.start - source.start - at
        if (known := self._overlaps.get(len(span))) is not None and known.start - known.at == distance:
            at, stop = max(at, known.at), min(stop, known.at + known.length)
        if distance and len(span) - (stop - at) <= min(UNSEARCHED_BYTES_MAX, len(span) // 4):
            self._overlaps[len(span)] = ByteMatch(at, at + distance, stop - at)

    def _shifted(self, source: range, span: range, width: int) -> Iterator[ByteMatch]:
        before, after = memoryview(self._old)[source.start : source.stop], self._view[span.start : span.stop]
        old, new = byte_delta.invariant_of(before, width), byte_delta.invariant_of(after, width)
        for found in matches_within(old, range(len(old)), new, range(len(new)), BUFFER_SEARCHES_MAX, SHIFTED_PARTS_MAX):
            of_numbers = _of_codes if width < 0 else _of_integers
            match = _of_bits(found) if width == BITS else of_numbers(found, before, after, abs(width))
            if match.length >= 2 * range_bytes(match.shift):
                yield ByteMatch(span.start + match.at, source.start + match.start, match.length, match.shift)


def sample_of(packed: bytes, span: range, size_bytes: int = 256) -> tuple[int, bytes]:
    """Return a span's length, and about `size_bytes` of its bytes. Equal spans have equal samples."""
    return len(span), packed[span.start : span.stop : len(span) // size_bytes | 1]


def _widths_of(buffer: ColumnBuffer) -> list[int]:
    """Return the widths of the shifts that suit a buffer of this size. There is one more offset than there are items."""
    size_bytes, lengths = len(buffer.span), buffer.lengths
    dividing = (one for one in WIDTHS if not size_bytes % one)
    widths = [one for one in dividing if not lengths.isdisjoint({size_bytes // one, size_bytes // one - 1})]
    is_bitmap = size_bytes <= BITMAP_BYTES_MAX and not lengths.isdisjoint(range(8 * size_bytes - 63, 8 * size_bytes + 1))
    return [BITS] * is_bitmap + widths + [-one for one in widths]


def _of_bits(found: ByteMatch) -> ByteMatch:
    """Return the whole bytes of a match of bits."""
    skipped = -found.at % 8
    start, amount = divmod(found.start + skipped, 8)
    return ByteMatch((found.at + skipped) // 8, start, (found.length - skipped) // 8, (BITS, amount) if amount else ())


def _of_integers(found: ByteMatch, old: memoryview, new: memoryview, width: int) -> ByteMatch:
    """Return the integers whose differences a match covers. It is empty unless it pairs whole integers."""
    if (found.at - found.start) % width:
        return ByteMatch(0, 0, 0)
    skipped = -found.at % width
    at, start = found.at + skipped, found.start + skipped
    difference = int.from_bytes(new[at : at + width], "little") - int.from_bytes(old[start : start + width], "little")
    amount = difference % 256**width
    return ByteMatch(at, start, (found.length - skipped) // width * width, (width, amount) if amount else ())


def _of_codes(found: ByteMatch, old: memoryview, new: memoryview, width: int) -> ByteMatch:
    """Return the integers that a match of equal neighbours covers. It is empty unless they are only renumbered."""
    at, start, length = found.at * width, found.start * width, found.length * width
    is_long = length >= SHIFTED_BYTES_MIN
    codes = byte_delta.codes_between(old[start : start + length], new[at : at + length], width) if is_long else []
    return ByteMatch(at, start, length if codes else 0, (-width, *codes))


def large_delta_of(old: bytes, new: bytes) -> Delta:
    """Return a delta that turns `old` into `new`. Its literal parts are views of `new`."""
    matches: list[ByteMatch] = []
    view, searches = memoryview(new), 2 + SEARCHED_BYTES_MAX // max(len(old), 1 << 20)
    for source, span in _pairs(old, new):
        if not old.startswith(view[span.start : span.stop], source.start):
            parts_max = 16 + PARTS_MAX * len(span) // len(new)
            matches += matches_with_tables(old, source, new, span, searches, parts_max)
        elif span:
            matches.append(ByteMatch(span.start, source.start, len(span)))
    return byte_delta.delta_from(old, new, matches)


def _pairs(old: bytes, new: bytes) -> Iterator[tuple[range, range]]:
    """Cut all of `new` into spans, and yield each after the span of `old` that it probably resembles."""
    fields = large_fields_of(old)
    by_path = dict(fields)
    by_sample: dict[tuple[int, bytes], list[range]] = {}
    for _, span in fields:
        by_sample.setdefault(sample_of(old, span, ANCHOR_BYTES), []).append(span)
    gap_ends = dict(zip([0, *(span.stop for _, span in fields)], [*(span.start for _, span in fields), len(old)], strict=True))
    done = old_done = new_fields = 0
    for path, span in large_fields_of(new):
        yield range(old_done, gap_ends[old_done]), range(done, span.start)
        similar = by_sample.get(sample_of(new, span, ANCHOR_BYTES), ())
        source = _source_of(old, memoryview(new)[span.start : span.stop], by_path.get(path), similar)
        if source is None:
            new_fields += 1
            source = range(len(old) if new_fields <= NEW_FIELDS_SEARCHED_MAX else 0)
        else:
            old_done = source.stop
        yield source, span
        done = span.stop
    yield range(old_done, len(old)), range(done, len(new))


def _source_of(old: bytes, field: memoryview, former: range | None, similar: Sequence[range]) -> range | None:
    """Return a span of `old` that equals the field, or else the `former` one at its path."""
    if [*similar] == [former]:
        return former
    spans = sorted(similar, key=lambda span: span != former)[:TWINS_COMPARED_MAX]
    return next((span for span in spans if old.startswith(field, span.start)), former)
