"""Spares the index two copies and a checksum of long bodies, which it does not need. Pure."""

from io import BytesIO
from typing import Any, Final

import msgpack
from zlib_ng.zlib_ng import crc32, crc32_combine

from trilogue.actors.protocol.format.compacted_frame import payload_of_records, records_at
from trilogue.actors.protocol.format.frames import HEADER_BYTES, payload_bytes_in, payload_crc_in
from trilogue.actors.protocol.format.records import BODIES, RUN, RUN_FIELDS

LONG_BODY_BYTES_MIN: Final = 16 << 10
_START_OF_RUN: Final = bytes([0x90 | RUN_FIELDS, RUN])
_START_OF_RECORDS_BYTES: Final = 5
_LENGTH_BYTES: Final = {0xC4: 1, 0xC5: 2, 0xC6: 4}  # For each of msgpack's types of byte strings.
_HEAD_READ_BYTES: Final = 1 << 10


class BodySkipper:
    """Has the calls of a `msgpack.Unpacker` that was fed the frame's records. A body that it skips is returned as empty."""

    def __init__(self, frame: bytes) -> None:
        self._frame = frame
        self._file = BytesIO(frame)
        self._first = self._at = records_at(frame)

    def read_array_header(self) -> int:
        """Return the number of records."""
        reader = self._reader(_START_OF_RECORDS_BYTES)
        count: int = reader.read_array_header()
        self._at += reader.tell()
        return count

    def tell(self) -> int:
        """Return the offset of the next record within the records."""
        return self._at - self._first

    def unpack(self) -> Any:
        """Return the next record as an array."""
        if self._frame.startswith(_START_OF_RUN, self._at):
            reader = self._reader(_HEAD_READ_BYTES)
            reader.read_array_header()
            head = [reader.unpack() for _ in range(BODIES)]
            count = reader.read_array_header()
            if (end := self._end_of_long_bodies(self._at + reader.tell(), count)) is not None:
                self._at = end
                return [*head, [b""] * count]
        reader = self._reader(LONG_BODY_BYTES_MIN)
        item = reader.unpack()
        self._at += reader.tell()
        return item

    def _end_of_long_bodies(self, at: int, count: int) -> int | None:
        """Return None if a body is erased or short. msgpack decodes short ones faster than Python skips them."""
        frame = self._frame
        for _ in range(count):
            if (length_bytes := _LENGTH_BYTES.get(frame[at])) is None:
                return None
            start = at + 1 + length_bytes
            at = start + int.from_bytes(frame[at + 1 : start])
            if at - start < LONG_BODY_BYTES_MIN:
                return None
        return at

    def _reader(self, read_bytes: int) -> msgpack.Unpacker:
        self._file.seek(self._at)
        return msgpack.Unpacker(self._file, read_size=read_bytes, max_buffer_size=len(self._frame))


def unpacker_for_index(frame: bytes) -> msgpack.Unpacker | BodySkipper:
    """Return the faster reader of an intact frame's records."""
    payload = payload_of_records(frame)
    if len(payload) >= 4 * LONG_BODY_BYTES_MIN and len(payload) >= LONG_BODY_BYTES_MIN * BodySkipper(frame).read_array_header():
        return BodySkipper(frame)
    unpacker = msgpack.Unpacker(max_buffer_size=len(frame), read_size=len(frame))
    unpacker.feed(payload)
    return unpacker


def crc_of_lone_record(frame: bytes, start: int) -> int:
    """Return the CRC of the only record of an intact frame that is not compacted. The record begins at the offset `start`."""
    size_bytes = HEADER_BYTES + payload_bytes_in(frame) - start
    if size_bytes < LONG_BODY_BYTES_MIN:
        return crc32(frame[start : start + size_bytes])
    # A CRC is linear, so that of the bytes before the record can be taken out of the payload's.
    return payload_crc_in(frame) ^ crc32_combine(crc32(frame[HEADER_BYTES:start]), 0, size_bytes)
