"""The layout of a frame: a 64-byte header, a payload, and padding to a multiple of 8 bytes.

- The header CRC covers all preceding header fields. No length is used before this CRC has been checked.
- `prev_crc` is the `header_crc` of the partition's previous frame (0 for the first frame), so frames form a chain.
- The fields `log_id`, `partition` and `index` show where a frame belongs, so a misplaced frame is detected.
- A frame's bytes never change once it has been sent.
- Padding consists of zeros and is verified, so every byte of a frame is checked.

A store's own journal records (fences, incarnations) use the same layout with a flag set; see ``journal``.
"""

import struct
from typing import NamedTuple

from zlib_ng.zlib_ng import crc32

from trilogue.actors.protocol.errors import ProtocolError

MAGIC = 0x4C52547F  # b"\x7fTRL"
VERSION = 1
SPAN_VERSION = 2  # The version of a header that stands for several frames (``folds``).
CODEC_MSGPACK = 1
HEADER_BYTES = 64
ALIGNMENT = 8
# A size limit so high that no frame exceeds it. Use it to read stored frames, as the configured limit may have been lowered.
ANY_FRAME_BYTES = 1 << 33

_HEADER = struct.Struct("<IBBHQIQQIIIQII")
_CRC = struct.Struct("<I")
_VERSION_AT = 4
_PAYLOAD_BYTES = slice(44, 48)  # where `Header.payload_bytes` lies
_PAYLOAD_CRC = slice(56, 60)
_PADDINGS = tuple(bytes(size) for size in range(ALIGNMENT))
_unpack = _HEADER.unpack_from
_new = tuple.__new__
assert _HEADER.size == HEADER_BYTES


class Header(NamedTuple):
    magic: int
    version: int
    codec: int
    flags: int
    log_id: int
    partition: int
    epoch: int
    index: int  # type: ignore[assignment]  # shadows `tuple.index`, which is not needed
    prev_crc: int
    count: int  # type: ignore[assignment]
    payload_bytes: int
    committed_upto: int
    payload_crc: int
    header_crc: int

    @property
    def frame_bytes(self) -> int:
        return HEADER_BYTES + padded(self.payload_bytes)

    @property
    def is_span(self) -> bool:
        return self.version == SPAN_VERSION

    @property
    def first(self) -> int:
        return self.committed_upto + 1 if self.version == SPAN_VERSION else self.index


def version_in(header: bytes | memoryview) -> int:
    return header[_VERSION_AT]


def payload_bytes_in(header: bytes | memoryview) -> int:
    return int.from_bytes(header[_PAYLOAD_BYTES], "little")


def payload_crc_in(header: bytes | memoryview) -> int:
    return int.from_bytes(header[_PAYLOAD_CRC], "little")


def padded(size: int) -> int:
    return (size + ALIGNMENT - 1) // ALIGNMENT * ALIGNMENT


def encode_frame(
    *,
    log_id: int,
    partition: int,
    epoch: int,
    index: int,
    prev_crc: int,
    count: int,
    committed_upto: int,
    payload: bytes,
    flags: int = 0,
    version: int = VERSION,
) -> tuple[bytes, int]:
    """Return the encoded frame and its `header_crc`, which becomes the next frame's `prev_crc`."""
    head = _HEADER.pack(
        MAGIC,
        version,
        CODEC_MSGPACK,
        flags,
        log_id,
        partition,
        epoch,
        index,
        prev_crc,
        count,
        len(payload),
        committed_upto,
        crc32(payload),
        0,
    )[: -_CRC.size]
    crc = crc32(head)
    return b"".join((head, _CRC.pack(crc), payload, bytes(-len(payload) % ALIGNMENT))), crc


def decode_header(data: bytes | memoryview, offset: int, frame_bytes_max: int) -> Header:
    """Decode only the header at `offset`. Raises `ProtocolError` if it is damaged, or declares over `frame_bytes_max`."""
    if len(data) - offset < HEADER_BYTES:
        raise ProtocolError(f"a frame's header is truncated: {len(data) - offset} of {HEADER_BYTES} bytes")
    header: Header = _new(Header, _unpack(data, offset))
    if header.magic != MAGIC:
        raise ProtocolError(f"wrong magic {header.magic:#010x}: not a frame")
    if crc32(data[offset : offset + HEADER_BYTES - 4]) != header.header_crc:
        raise ProtocolError("a frame's header fails its CRC")
    if header.version not in (VERSION, SPAN_VERSION):
        text = f"a frame of format version {header.version}; this program reads versions up to {SPAN_VERSION}"
        raise ProtocolError(f"{text}: upgrade it")
    if header.codec != CODEC_MSGPACK:
        raise ProtocolError(f"a frame of unknown codec {header.codec}")
    if header.frame_bytes > frame_bytes_max:
        raise ProtocolError(f"a frame of {header.frame_bytes} bytes: {frame_bytes_max} at most")
    return header


def check_payload(header: Header, data: bytes | memoryview, offset: int) -> None:
    """Raise `ProtocolError` unless the frame of `header` at `offset` is complete, with intact payload and padding."""
    start = offset + HEADER_BYTES
    end = start + header.payload_bytes
    padded_end = offset + header.frame_bytes
    if len(data) < padded_end:
        raise ProtocolError(f"a frame is truncated: {len(data) - offset} of {header.frame_bytes} bytes")
    if crc32(memoryview(data)[start:end]) != header.payload_crc:
        raise ProtocolError("a frame's payload fails its CRC")
    if any(data[end:padded_end]):
        raise ProtocolError("a frame's padding is not zeros")


def decode_frame(data: bytes | memoryview, frame_bytes_max: int) -> Header:
    """Return the header of `data`. Raises `ProtocolError` unless `data` is exactly one intact frame."""
    size = len(data)
    if HEADER_BYTES <= size <= frame_bytes_max and size % ALIGNMENT == 0:
        # This is a store's hot path, so all checks are inlined (1.2 µs instead of 2.1 µs). If one fails, the slower code below
        # finds the cause.
        fields = _unpack(data)
        magic, version, codec, _, _, _, _, _, _, _, payload_bytes, _, payload_crc, header_crc = fields
        end = HEADER_BYTES + payload_bytes
        if (
            crc32(data[: HEADER_BYTES - 4]) == header_crc
            and magic == MAGIC
            and version == VERSION
            and codec == CODEC_MSGPACK
            and 0 <= size - end < ALIGNMENT
            and crc32(memoryview(data)[HEADER_BYTES:end]) == payload_crc
            and data[end:] == _PADDINGS[size - end]
        ):
            return _new(Header, fields)
    header = decode_header(data, 0, frame_bytes_max)
    if len(data) != header.frame_bytes:
        raise ProtocolError(f"{len(data)} bytes where a frame of {header.frame_bytes} should be")
    check_payload(header, data, 0)
    return header


def payload_of(frame: bytes | memoryview, header: Header) -> memoryview:
    return memoryview(frame)[HEADER_BYTES : HEADER_BYTES + header.payload_bytes]
