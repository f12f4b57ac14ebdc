"""Finds the Arrow IPC streams of the tables in a serialized state, and the buffers of their columns. Pure.

The results only guide a search, so bytes that merely resemble a stream do no harm. Arrow's own reader has no positions to give.
"""

import struct
from typing import Final, NamedTuple

from trilogue.values.tables.flatbuffers import field_at, number_at, target_of
from trilogue.values.value_format import BIN32

FALSE_STARTS_MAX: Final = 256
STREAMS_MAX: Final = 8_192
BUFFERS_MAX: Final = 65_536  # Of one stream.
_START: Final = b"\xff\xff\xff\xff"  # Of each message.
_END: Final = _START + bytes(4)
_LENGTH_BYTES: Final = {0xC6: 4, 0xC5: 2}  # Of msgpack's bin 32 and bin 16.
# The numbers of types and fields in Arrow's Message.fbs.
_DICTIONARY: Final = 2
_BATCH: Final = 3
_MESSAGE_TYPE: Final = 1
_MESSAGE_HEADER: Final = 2
_MESSAGE_BODY_BYTES: Final = 3
_DICTIONARY_DATA: Final = 1
_BATCH_NODES: Final = 1
_BATCH_BUFFERS: Final = 2


class ColumnBuffer(NamedTuple):
    """`lengths` has the numbers of items of the arrays in the buffer's batch."""

    span: range
    lengths: frozenset[int]


def streams_in(packed: bytes, span: range) -> list[range]:
    """Return the streams that are msgpack strings within `span`, in order."""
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
            at = body + _scalar("<Q", header, message, _MESSAGE_BODY_BYTES)
            if (kind := _scalar("B", header, message, _MESSAGE_TYPE)) not in (_DICTIONARY, _BATCH):
                continue
            batch = target_of(header, field_at(header, message, _MESSAGE_HEADER))
            if kind == _DICTIONARY:
                batch = target_of(header, field_at(header, batch, _DICTIONARY_DATA))
            lengths = frozenset(length for length, _ in _pairs(header, batch, _BATCH_NODES))
            done = body
            for offset, size in _pairs(header, batch, _BATCH_BUFFERS):
                if body + offset < done or (done := body + offset + size) > min(at, stream.stop) or len(buffers) >= BUFFERS_MAX:
                    return []
                buffers.append(ColumnBuffer(range(body + offset, done), lengths))
    except struct.error, OverflowError:
        return []
    return buffers


def _pairs(flatbuffer: memoryview, table: int, index: int) -> list[tuple[int, int]]:
    """Return a field that is a vector of pairs of integers."""
    first = target_of(flatbuffer, field_at(flatbuffer, table, index)) + 4
    return [*struct.iter_unpack("<QQ", flatbuffer[first : first + 16 * number_at("<I", flatbuffer, first - 4)])]


def _scalar(form: str, flatbuffer: memoryview, table: int, index: int) -> int:
    return number_at(form, flatbuffer, at) if (at := field_at(flatbuffer, table, index)) else 0
