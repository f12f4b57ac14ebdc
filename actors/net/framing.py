"""The wire frame format: ``magic u16 · framing u8 · 0 u8 · length u32 · crc u32``, then a msgpack array."""

from __future__ import annotations

import struct
from collections.abc import Callable
from typing import Any, Final

import msgpack
from zlib_ng.zlib_ng import crc32

from trilogue.actors.protocol.errors import ProtocolError, VersionMismatch
from trilogue.actors.protocol.limits import DEFAULT_LIMITS

MAGIC: Final = 0x4C54  # b"TL"
FRAMING: Final = 2  # version of the wire frame header, independent of the message protocol version
MARK: Final = MAGIC | FRAMING << 16  # magic, framing and the zero byte as one integer
PREFIX_BYTES: Final = 12
NO_MESSAGE_TYPE: Final = "a frame is not an array that starts with a message type"
pack_prefix = struct.Struct("<III").pack
unpack_prefix = struct.Struct("<III").unpack_from
_unpack = msgpack.unpackb
_pack_array_head: Callable[[int], bytes] = msgpack.Packer(autoreset=True).pack_array_header
_ARRAYS = [bytes([0x90 | length]) for length in range(16)]  # msgpack headers of short arrays, by length

pack_item: Callable[[Any], bytes] = msgpack.Packer(use_bin_type=True, autoreset=True).pack
"""Serializes one item for `pack_items`. An item that several messages share is then serialized only once."""


def pack(message: list[Any]) -> bytes:
    """Serialize a message as a wire frame, which `Connection.send_packed` can send to several peers."""
    payload = pack_item(message)
    return pack_prefix(MARK, len(payload), crc32(payload)) + payload


def pack_items(*items: bytes) -> bytes:
    """Build a wire frame from at most 15 items serialized by `pack_item`."""
    payload = b"".join((_ARRAYS[len(items)], *items))
    return pack_prefix(MARK, len(payload), crc32(payload)) + payload


def array_head(length: int) -> bytes:
    """Return the msgpack header of an array of `length` items."""
    return _ARRAYS[length] if length < len(_ARRAYS) else _pack_array_head(length)


def unpack_message(payload: memoryview, is_trusted: bool) -> list[Any]:
    """Deserialize a wire frame's payload, which must be an array that is not empty. Raises `ProtocolError`."""
    try:
        message = _unpack(payload, strict_map_key=False) if is_trusted else _unpack_untrusted(payload)
    except (ValueError, TypeError, msgpack.exceptions.UnpackException) as error:
        raise ProtocolError(f"a frame is not msgpack: {type(error).__name__}: {error}") from None
    if type(message) is not list or not message:
        raise ProtocolError(NO_MESSAGE_TYPE)
    return message


def _unpack_untrusted(payload: memoryview) -> Any:
    """Unpack untrusted data with limits on arrays and map keys.

    msgpack allocates an array's declared length in advance, and a peer could choose map keys whose hashes collide.
    """
    whole = msgpack.Unpacker(read_size=len(payload) + 1, max_buffer_size=len(payload) + 1)
    whole.feed(payload)
    whole.skip()
    return _unpack(payload, max_array_len=DEFAULT_LIMITS.heads_sessions_max, max_ext_len=0)


def wrong_mark(mark: int, peer: str) -> ProtocolError | VersionMismatch:
    """Return the error for a wire frame that does not start with the expected magic and framing version (`MARK`)."""
    magic = mark & 0xFFFF
    framing = mark >> 16 & 0xFF
    zero = mark >> 24
    if magic != MAGIC or zero:
        return ProtocolError(f"wrong magic {magic:#06x}: this is not the trilogue protocol")
    older = f"at {peer}" if framing < FRAMING else f"on the side that uses framing {FRAMING}"
    return VersionMismatch(f"{peer} uses framing {framing}, and its peer uses framing {FRAMING}: upgrade trilogue {older}")
