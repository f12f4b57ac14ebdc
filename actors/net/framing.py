"""The wire frame format: ``magic u16 · framing u8 · 0 u8 · length u32 · crc u32``, then a msgpack array."""

import struct
import threading
from bisect import bisect_left
from collections.abc import Callable
from functools import cache
from typing import Any, Final

import msgpack
from zlib_ng.zlib_ng import crc32, crc32_combine

from trilogue import wire
from trilogue.actors.protocol.errors import ProtocolError, VersionMismatch
from trilogue.actors.protocol.format.frames import HEADER_BYTES, payload_bytes_in, payload_crc_in
from trilogue.actors.protocol.limits import DEFAULT_LIMITS

MAGIC: Final = 0x4C54  # b"TL"
FRAMING: Final = 2  # version of the wire frame header, independent of the message protocol version
MARK: Final = MAGIC | FRAMING << 16  # magic, framing and the zero byte as one integer
PREFIX_BYTES: Final = 12
UNCOUNTED_BYTES_MAX: Final = 16_384
ITEMS_MAX: Final = 400_000
"""The most items in a larger message from a restricted token. The largest valid messages have far fewer."""
CONTAINER_ITEMS: Final = 4
DEPTH_MAX: Final = 16
NO_MESSAGE_TYPE: Final = "a frame is not an array that starts with a message type"
pack_prefix = struct.Struct("<III").pack
unpack_prefix = struct.Struct("<III").unpack_from
_BIN32: Final = b"\xc6"
_BIN32_BYTES_MIN: Final = 1 << 16
_unpack = msgpack.unpackb
_encode_into = wire.encoder.encode_into
_pack_array_head: Callable[[int], bytes] = msgpack.Packer(autoreset=True).pack_array_header
_ARRAYS = [bytes([0x90 | length]) for length in range(16)]  # msgpack headers of short arrays, by length

pack_item = wire.encoder.encode
"""Serializes one item for `pack_parts`. An item that several messages share is then serialized only once."""


def pack(message: wire.Message | list[Any]) -> bytes:
    payload = pack_item(message)
    return pack_prefix(MARK, len(payload), crc32(payload)) + payload


class _Buffer(threading.local):
    def __init__(self) -> None:
        self.payload = bytearray()


_buffer = _Buffer()


def pack_large(message: wire.Message) -> bytes:
    """Like `pack`, with one copy less. After two large copies, `malloc` returns their pages, and the next ones fault again."""
    _encode_into(message, payload := _buffer.payload)
    return b"".join((pack_prefix(MARK, len(payload), crc32(payload)), payload))


def pack_parts(*parts: bytes) -> bytes:
    """Build a wire frame from the consecutive parts of a serialized message, and copy them only once."""
    crc = length = 0
    for part in parts:
        crc = crc32(part, crc)
        length += len(part)
    return b"".join((pack_prefix(MARK, length, crc), *parts))


def pack_append(partition: int, epoch: int, writer: str, frame: bytes) -> bytes:
    """Like `pack`, for the APPEND of one frame. A long frame is copied once, and its own CRC is reused."""
    if len(frame) < _BIN32_BYTES_MIN:
        return pack(wire.Append(partition, epoch, writer, [frame]))
    head = pack_item(wire.Append(partition, epoch, writer, [b""]))[:-2]  # This drops the empty placeholder.
    head += _BIN32 + len(frame).to_bytes(4)
    size_bytes = payload_bytes_in(frame)
    crc = crc32_combine(crc32(head + frame[:HEADER_BYTES]), payload_crc_in(frame), size_bytes)
    crc = crc32(frame[HEADER_BYTES + size_bytes :], crc)
    return b"".join((pack_prefix(MARK, len(head) + len(frame), crc), head, frame))


def array_head(length: int) -> bytes:
    return _ARRAYS[length] if length < len(_ARRAYS) else _pack_array_head(length)


def unpack_array(payload: memoryview) -> list[Any]:
    """Deserialize a payload of an untrusted peer, which must be an array that is not empty. Raises `ProtocolError`."""
    try:
        message = _unpack_untrusted(payload)
    except (ValueError, TypeError, msgpack.exceptions.UnpackException) as error:
        raise ProtocolError(f"a frame is not msgpack: {type(error).__name__}: {error}") from None
    if type(message) is not list or not message:
        raise ProtocolError(NO_MESSAGE_TYPE)
    return message


def _unpack_untrusted(payload: memoryview) -> Any:
    """Unpack untrusted data with limits on arrays and map keys.

    msgpack allocates an array's declared length in advance, and a peer could choose map keys whose hashes collide.
    Items are counted when their array ends, so the nesting is limited too.
    """
    is_large = len(payload) > UNCOUNTED_BYTES_MAX
    padding = _depth_padding() if is_large else b""
    whole = msgpack.Unpacker(read_size=(size := len(padding) + len(payload) + 1), max_buffer_size=size)
    whole.feed(padding)
    whole.feed(payload)
    whole.skip()
    most = DEFAULT_LIMITS.heads_sessions_max
    if not is_large:
        return _unpack(payload, max_array_len=most, max_ext_len=0)
    items = 0

    def counted(container: Any) -> Any:
        nonlocal items
        if (items := items + len(container) + CONTAINER_ITEMS) > ITEMS_MAX:
            raise ValueError(f"it has more than {ITEMS_MAX} items, where an array or a map counts as {CONTAINER_ITEMS} more")
        return container

    return _unpack(payload, max_array_len=most, max_map_len=most, max_ext_len=0, list_hook=counted, object_hook=counted)


@cache
def _depth_padding() -> bytes:
    """Return array headers that use up all but `DEPTH_MAX` levels of msgpack's nesting limit, which is not configurable."""

    def is_too_deep(depth: int) -> bool:
        unpacker = msgpack.Unpacker()
        unpacker.feed(_ARRAYS[1] * depth + pack_item(None))
        try:
            unpacker.skip()
        except msgpack.StackError:
            return True
        return False

    return _ARRAYS[1] * (bisect_left(range(1 << 12), True, key=is_too_deep) - 1 - DEPTH_MAX)


def wrong_mark(mark: int, peer: str) -> ProtocolError | VersionMismatch:
    """Return the error for a wire frame that does not start with the expected magic and framing version (`MARK`)."""
    magic = mark & 0xFFFF
    framing = mark >> 16 & 0xFF
    zero = mark >> 24
    if magic != MAGIC or zero:
        return ProtocolError(f"wrong magic {magic:#06x}: this is not the trilogue protocol")
    older = f"at {peer}" if framing < FRAMING else f"on the side that uses framing {FRAMING}"
    return VersionMismatch(f"{peer} uses framing {framing}, and its peer uses framing {FRAMING}: upgrade trilogue {older}")
