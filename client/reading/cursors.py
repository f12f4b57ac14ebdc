"""The text form of a cursor, which is a position in every partition of one system.

A cursor is "c2" followed by unpadded URL-safe base64. The encoded bytes are a msgpack array and its CRC-32 (4 bytes,
big-endian). The array starts with a digest of the system's id. Then come four numbers per partition: the fields `frame` and
`passed` of its `LogPosition`, how many frames later its `Mark` lies, and the mark's CRC.

A cursor without marks begins with "c1", and has only the first two numbers. The cursor of a reader of changes begins with "c3".
It has nine numbers per partition: those four, and its `ChangePosition`.

A cursor stays valid when the partitions are divided: each new partition takes its ancestor's numbers (``protocol.layout``).

A reader may have a *share* of the sessions:

- **Slots.** Share k of n has the hash slots that partition k of n would have. So a share concerns few partitions, and no
  division changes its sessions.
- **Pieces.** A cursor names its share, and is refused for any other. It consists of *pieces*: ranges of slots that each have
  one position in their partitions.
- **Resharing.** `reshare` only cuts and regroups pieces. So each session keeps its position, however far the old shares were
  apart.
- **Text.** The text is "c4" and an encoded array: the system's digest, k, n, and an array for each piece. That has the end of
  its slots and, unless it is at the start, the number of partitions and the numbers of a "c2" or "c3" position.
- **Plain cursors.** A reader of all sessions with one position in each partition has a plain cursor, which datasets take too.
"""

import base64
import contextlib
import hashlib
from collections.abc import Iterable, Sequence
from itertools import chain
from typing import Any, Final, NamedTuple
from zlib import crc32

import msgpack

from trilogue.actors.protocol.delivery.pattern_changes import ChangePosition
from trilogue.actors.protocol.delivery.pattern_pages import NUMBER_END, LogPosition
from trilogue.actors.protocol.errors import InvalidRange, UsageError
from trilogue.actors.protocol.format.marks import NO_MARK, Mark
from trilogue.actors.protocol.ids import PARTITIONS_MAX, SLOTS
from trilogue.actors.protocol.layout import Layout
from trilogue.client.connection.queries import check_count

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
SHARES_MAX: Final = 256
_POSITION_NUMBERS: Final = 4, 4 + len(ChangePosition._fields)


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


def slots_of(index: int, count: int) -> range:
    return range(-(-index * SLOTS // count), -(-(index + 1) * SLOTS // count))


def common(slots: range, others: range) -> range:
    return range(max(slots.start, others.start), min(slots.stop, others.stop))


class ReaderShare(NamedTuple):
    number: int = 0
    shares: int = 1

    @classmethod
    def of(cls, share: object) -> ReaderShare:
        """Check the argument `share` of `follow`. Raises `UsageError`."""
        match share:
            case None:
                return cls()
            case [number, shares]:
                count = check_count("the number of shares", shares, 1, SHARES_MAX)
                return cls(check_count(f"the number of one of {count} shares", number, 0, count - 1), count)
        raise UsageError(f"share={share!r:.60}: pass a pair such as (0, 4), which is the first of four shares")

    def __str__(self) -> str:
        return f"share=({self.number}, {self.shares})" if self.shares > 1 else "a reader without a share"


class CursorPiece(NamedTuple):
    """Where the sessions of some slots continue: at `START`, at `NOW`, or at a position in one of `partitions` partitions."""

    slots: range
    start: SavedPosition | str
    partitions: int = 1


class SharedCursor(NamedTuple):
    """Any reader's parsed cursor. `system` is empty if no piece has a position."""

    system: bytes
    share: ReaderShare
    pieces: list[CursorPiece]

    @classmethod
    def of(cls, text: object, share: ReaderShare | None = None) -> SharedCursor:
        """Parse a cursor, `START`, `NOW` or None. Raises `InvalidRange`, or `UsageError` if it is not that of `share`."""
        if text is None or (isinstance(text, str) and text in (START, NOW)):
            share = share or ReaderShare()
            return cls(b"", share, [CursorPiece(slots_of(*share), text or START)])
        if isinstance(text, str) and text.strip().startswith(SHARED):
            cursor = _parse_shared(text)
        else:
            system, positions = parse_cursor(text)
            count = len(positions)
            cursor = cls(
                system, ReaderShare(), [CursorPiece(slots_of(k, count), one, count) for k, one in enumerate(positions)]
            )
        if not cursor.pieces:
            raise not_a_cursor(text)
        if share is not None and share != cursor.share:
            raise UsageError(
                f"this cursor is for {cursor.share}, not for {share}: pass each reader its own cursor. To change the number of "
                "shares, convert all their cursors with `trilogue.reshare`"
            )
        return cursor

    @property
    def text(self) -> str:
        pieces = []
        for slots, start, partitions in self.pieces:
            if isinstance(start, SavedPosition):
                (frame, passed), (at, crc), changes = start
                pieces.append([slots.stop, partitions, frame, passed, at - frame, crc, *(changes or ())])
            else:
                pieces.append([slots.stop])
        return encoded(SHARED, [self.system, *self.share, *pieces])


def _parse_shared(text: str) -> SharedCursor:
    with contextlib.suppress(ValueError):
        match decoded(text):
            case [bytes(system), int(number), int(shares), *items] if 0 <= number < shares <= SHARES_MAX:
                slots = slots_of(number, shares)
                pieces: list[CursorPiece] = []
                for item in items:
                    pieces.append(_piece_of(pieces[-1].slots.stop if pieces else slots.start, item))
                if pieces and pieces[-1].slots.stop == slots.stop:
                    return SharedCursor(system, ReaderShare(number, shares), pieces)
    raise not_a_cursor(text)


def _piece_of(first: int, item: Any) -> CursorPiece:
    match item:
        case [int(end)] if first < end:
            return CursorPiece(range(first, end), START)
        case [int(end), int(partitions), *numbers] if first < end and 0 < partitions <= PARTITIONS_MAX:
            if len(numbers) in _POSITION_NUMBERS and {*map(type, numbers)} == {int}:
                return CursorPiece(range(first, end), saved_position_of(*numbers), partitions)
    raise ValueError("a piece has an unknown shape")


def reshare(cursors: Iterable[str | None], shares: int) -> list[str]:
    """Convert the cursors of all shares of a pattern reader into those for another number of shares. See `Client.follow`.

    Item k of the result is the cursor for ``share=(k, shares)``. Together, the new readers continue exactly where the old ones
    stopped in each session. This needs no connection. Replace the old cursors in one transaction.

    `cursors` has one item for each old share, in any order. A reader without a share counts as the only one, and None stands
    for a share that has read nothing. So ``reshare([None], 4)`` returns four cursors for all retained messages.

    Raises `UsageError` if a share is missing or repeated, and `InvalidRange` for a bad cursor or more than 256 shares.
    """
    shares = check_count("the number of shares", shares, 1, SHARES_MAX)
    if isinstance(cursors, str | bytes) or not isinstance(cursors, Iterable) or not (texts := [*cursors]):
        raise UsageError(f"cursors={cursors!r:.60}: pass a list with the cursor of each share, or [None] to begin at the start")
    old = _all_shares(texts)
    if len(systems := {cursor.system for cursor in old} - {b""}) > 1:
        raise InvalidRange("these cursors are from different systems: pass those of one reader's shares")
    pieces = [piece for cursor in old for piece in cursor.pieces]
    new = [ReaderShare(number, shares) for number in range(shares)]
    return [SharedCursor(max(systems, default=b""), share, _within(slots_of(*share), pieces)).text for share in new]


def _all_shares(texts: Sequence[object]) -> list[SharedCursor]:
    count = len(texts)
    found: dict[int, SharedCursor] = {}
    for text in texts:
        if text == NOW:
            raise UsageError('"now" is not a position yet: pass the `cursor` of a reader that has begun at "now"')
        if text is not None and text != START:
            cursor = SharedCursor.of(text)
            if cursor.share.shares != count:
                raise UsageError(f"one of these {count} cursors is for {cursor.share}: pass exactly one for each old share")
            if found.setdefault(cursor.share.number, cursor) is not cursor:
                raise UsageError(f"two of these cursors are for {cursor.share}: pass exactly one for each old share")
    return [found.get(number) or SharedCursor.of(START, ReaderShare(number, count)) for number in range(count)]


def _within(slots: range, pieces: Iterable[CursorPiece]) -> list[CursorPiece]:
    """Return the parts of the pieces in these slots. Neighbours that an earlier change has cut apart become one again."""
    parts: list[CursorPiece] = []
    for piece in pieces:
        if not (part := common(slots, piece.slots)):
            continue
        if parts and parts[-1]._replace(slots=piece.slots) == piece:
            part = range(parts.pop().slots.start, part.stop)
        parts.append(piece._replace(slots=part))
    return parts
