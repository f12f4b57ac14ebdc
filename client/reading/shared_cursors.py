"""The cursor of a reader that has a *share* of the sessions, and the change to another number of shares. Pure.

- **Slots.** Share k of n has the hash slots that partition k of n would have. So a share concerns few partitions, and no
  division changes its sessions.
- **Pieces.** A cursor names its share, and is refused for any other. It consists of *pieces*: ranges of slots that each have
  one position in their partitions.
- **Resharing.** `reshare` only cuts and regroups pieces. So each session keeps its position, however far the old shares were
  apart.
- **Text.** The text is "c4" and an encoded array, as in ``cursors``: the system's digest, k, n, and an array for each piece.
  That has the end of its slots and, unless it is at the start, the number of partitions and the numbers of a "c2" or "c3"
  position.
- **Plain cursors.** A reader of all sessions with one position in each partition has a plain cursor, which datasets take too.
"""

import contextlib
from collections.abc import Iterable, Sequence
from typing import Any, Final, NamedTuple

from trilogue.actors.protocol.delivery.pattern_changes import ChangePosition
from trilogue.actors.protocol.errors import InvalidRange, UsageError
from trilogue.actors.protocol.ids import PARTITIONS_MAX, SLOTS
from trilogue.client.connection.queries import check_count
from trilogue.client.reading.cursors import (
    NOW,
    SHARED,
    START,
    SavedPosition,
    decoded,
    encoded,
    not_a_cursor,
    parse_cursor,
    saved_position_of,
)

SHARES_MAX: Final = 256
_POSITION_NUMBERS: Final = 4, 4 + len(ChangePosition._fields)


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
