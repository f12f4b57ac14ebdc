"""The text form of a cursor, which is a position in every partition of one system.

A cursor is "c1" followed by unpadded URL-safe base64. The encoded bytes are a msgpack array and its CRC-32 (4 bytes,
big-endian). The array starts with a digest of the system's id. Then come two numbers per partition: the fields `frame` and
`passed` of its `LogPosition`.
"""

from __future__ import annotations

import base64
import contextlib
import hashlib
from collections.abc import Sequence
from itertools import chain
from typing import Final, NamedTuple
from zlib import crc32

import msgpack

from trilogue.actors.protocol.delivery.pattern_pages import NUMBER_END, LogPosition
from trilogue.actors.protocol.errors import InvalidRange

START: Final = "start"
NOW: Final = "now"
_PREFIX: Final = "c1"
_CRC_BYTES: Final = 4

Position = tuple[int, int]
"""The numbers of a `LogPosition`. A plain tuple is faster to create for each message."""


class Cursor(NamedTuple):
    """A parsed cursor."""

    system: bytes
    positions: list[LogPosition]

    def positions_in(self, cluster: str, partitions: int) -> list[LogPosition]:
        """Return the positions. Raises `InvalidRange` if the cursor is from another system."""
        if (self.system, len(self.positions)) != (_digest_of(cluster), partitions):
            raise InvalidRange("this cursor is from another system: connect to that system, or start again without the cursor")
        return self.positions


def _digest_of(cluster: str) -> bytes:
    return hashlib.blake2b(cluster.encode(), digest_size=6).digest()


def cursor_text(cluster: str, positions: Sequence[Position]) -> str:
    """Return the cursor for these positions in the system `cluster`."""
    packed = msgpack.packb([_digest_of(cluster), *chain.from_iterable(positions)])
    return _PREFIX + base64.urlsafe_b64encode(packed + crc32(packed).to_bytes(_CRC_BYTES)).decode().rstrip("=")


def parse_cursor(text: object) -> Cursor:
    """Parse a cursor, ignoring surrounding whitespace. Raises `InvalidRange` if it is incomplete or invalid."""
    if isinstance(text, str) and (stripped := text.strip()).startswith(_PREFIX):
        with contextlib.suppress(ValueError):
            raw = base64.urlsafe_b64decode(stripped.removeprefix(_PREFIX) + "==")
            packed = raw[:-_CRC_BYTES]
            crc = raw[-_CRC_BYTES:]
            match msgpack.unpackb(packed) if crc32(packed).to_bytes(_CRC_BYTES) == crc else None:
                case [bytes(system), *numbers] if all(type(one) is int and 0 <= one < NUMBER_END for one in numbers):
                    return Cursor(system, [LogPosition(*pair) for pair in zip(numbers[::2], numbers[1::2], strict=True)])
    raise InvalidRange(f"{text!r:.60} is not a cursor, or is incomplete: pass the whole text that an earlier read has returned")
