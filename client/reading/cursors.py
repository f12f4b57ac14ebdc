"""The text form of a cursor, which is a position in every partition of one system.

A cursor is "c2" followed by unpadded URL-safe base64. The encoded bytes are a msgpack array and its CRC-32 (4 bytes,
big-endian). The array starts with a digest of the system's id. Then come four numbers per partition: the fields `frame` and
`passed` of its `LogPosition`, how many frames later its `Mark` lies, and the mark's CRC.

A cursor without marks begins with "c1", and has only the first two numbers.
The cursor of a reader of changes begins with "c3". It has nine numbers per partition: those four, and its `ChangePosition`.
That of a share begins with "c4" (``shared_cursors``).

A cursor stays valid when the partitions are divided: each new partition takes its ancestor's numbers (``protocol.layout``).
"""

import base64
import contextlib
import hashlib
from collections.abc import Sequence
from itertools import chain
from typing import Any, Final, NamedTuple
from zlib import crc32

import msgpack

from trilogue.actors.protocol.delivery.pattern_changes import ChangePosition
from trilogue.actors.protocol.delivery.pattern_pages import NUMBER_END, LogPosition
from trilogue.actors.protocol.errors import InvalidRange, UsageError
from trilogue.actors.protocol.format.marks import NO_MARK, Mark
from trilogue.actors.protocol.layout import Layout

START: Final = "start"
NOW: Final = "now"
_UNMARKED: Final = "c1"
_MARKED: Final = "c2"
_WITH_CHANGES: Final = "c3"
SHARED: Final = "c4"
_NUMBERS_PER_PARTITION: Final = {_UNMARKED: 2, _MARKED: 4, _WITH_CHANGES: 4 + len(ChangePosition._fields)}
_CRC_BYTES: Final = 4

type Position = tuple[int, ...]
"""The numbers of a `LogPosition`, and then those of any `ChangePosition`. A plain tuple is faster to create."""


class SavedPosition(NamedTuple):
    """A cursor's position in one partition, and the mark of the log in which it lies."""

    position: LogPosition = LogPosition()
    mark: Mark = NO_MARK
    changes: ChangePosition | None = None


class Cursor(NamedTuple):
    system: bytes
    positions: list[SavedPosition]

    def positions_in(self, cluster: str, layout: Layout) -> list[SavedPosition]:
        """Return the position in each partition. Raises `InvalidRange` if the cursor does not fit this system."""
        count = len(self.positions)
        check_fit(self.system, count, cluster, layout)
        return [self.positions[layout.ancestor(partition, count)] for partition in range(layout.partitions)]


def check_fit(system: bytes, partitions: int, cluster: str, layout: Layout) -> None:
    """Raise `InvalidRange` unless a position in one of `partitions` partitions of `system` is valid in this system."""
    if system != digest_of(cluster) or not partitions:
        raise InvalidRange("this cursor is from another system: connect to that system, or start again without the cursor")
    if layout.partitions % partitions:
        raise InvalidRange(
            f"this cursor is for {partitions} partitions, but the system has {layout.partitions}, as after a restore from a "
            "backup: start again without the cursor"
        )


def digest_of(cluster: str) -> bytes:
    return hashlib.blake2b(cluster.encode(), digest_size=6).digest()


def cursor_text(cluster: str, positions: Sequence[Position], marks: Sequence[Mark] = ()) -> str:
    prefix = _UNMARKED
    numbers: Sequence[Sequence[int]] = positions
    has_changes = any(len(position) > len(LogPosition._fields) for position in positions)
    if has_changes or any(mark.frame for mark in marks):
        prefix = _WITH_CHANGES if has_changes else _MARKED
        marked = zip(positions, marks, strict=True)
        numbers = [(frame, passed, at - frame, crc, *changes) for (frame, passed, *changes), (at, crc) in marked]
    return encoded(prefix, [digest_of(cluster), *chain.from_iterable(numbers)])


def encoded(prefix: str, array: list[Any]) -> str:
    packed = msgpack.packb(array)
    return prefix + base64.urlsafe_b64encode(packed + crc32(packed).to_bytes(_CRC_BYTES)).decode().rstrip("=")


def decoded(text: str) -> Any:
    """Return the array in a cursor's text. Raises `ValueError`."""
    raw = base64.urlsafe_b64decode(text.strip()[len(_MARKED) :] + "==")
    if crc32(packed := raw[:-_CRC_BYTES]).to_bytes(_CRC_BYTES) != raw[-_CRC_BYTES:]:
        raise ValueError("the checksum is wrong")
    return msgpack.unpackb(packed)


def parse_cursor(text: object) -> Cursor:
    """Parse a cursor of all sessions, ignoring surrounding whitespace. Raises `InvalidRange` if it is incomplete or invalid."""
    if isinstance(text, str):
        prefix = text.strip()[: len(_MARKED)]
        each = _NUMBERS_PER_PARTITION.get(prefix)
        with contextlib.suppress(ValueError):
            match decoded(text):
                case [bytes(system), *numbers] if each and {*map(type, numbers)} <= {int}:
                    return Cursor(system, [saved_position_of(*one) for one in zip(*[iter(numbers)] * each, strict=True)])
                case [bytes(), *_] if prefix == SHARED:
                    raise UsageError("this cursor is from a shared reader or from `reshare`, so only `follow` continues it")
    raise not_a_cursor(text)


def not_a_cursor(text: object) -> InvalidRange:
    return InvalidRange(f"{text!r:.60} is not a cursor, or is incomplete: pass the whole text that an earlier read returned")


def saved_position_of(frame: int, passed: int, ahead: int | None = None, crc: int = 0, *changes: int) -> SavedPosition:
    """Convert a cursor's numbers for one partition. Raises `ValueError`."""
    saved = SavedPosition(LogPosition(frame, passed), NO_MARK if ahead is None else Mark(frame + ahead, crc))
    if not all(0 <= number < NUMBER_END for number in (*saved.position, *saved.mark, *changes)):
        raise ValueError("a number is out of range")
    return saved._replace(changes=ChangePosition(*changes)) if changes else saved
