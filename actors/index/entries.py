"""Index entries. Each entry gives the location of one record of a session.

1. An `IndexPart` holds consecutive entries of one session, in log order. An entry stores only its first seq, because its
   messages end where the next entry's begin. The part's `last_seq` ends the last entry. A skip record, which marks a sender's
   `n` as skipped, has an entry but no messages.
2. An entry holds the CRC of its record's bytes, computed from a fully verified frame.
3. An entry stores only a CRC of the sender_id, so the full sender_id must be compared when the record is read.
"""

import struct
from collections.abc import Callable, Iterator, Sequence
from itertools import count
from typing import Final, NamedTuple

from zlib_ng.zlib_ng import crc32

from trilogue.actors.protocol.format.compacted_frame import A_FOLD, NO_SENDER
from trilogue.actors.protocol.format.folds import SenderRange

_ENTRY: Final = struct.Struct("<QQQIIII")
ENTRY_BYTES: Final = _ENTRY.size
_FIRST_SEQ: Final = struct.Struct("<Q")
_FIRST_SEQ_FIELD: Final = 0  # in an unpacked entry
_SENDER_BYTES: Final = 4  # An entry ends with its sender.
POSITION_BITS: Final = 24  # Enough for any byte offset within a frame.

_new = tuple.__new__

pack_entry = _ENTRY.pack
"""Pack (first_seq, first_n, frame_index, offset, size, crc, sender) into bytes."""
unpack_entry = _ENTRY.unpack_from


class RecordLocation(NamedTuple):
    """A record's first seq and first `n`, and where its bytes are in frame `frame_index`."""

    first_seq: int
    first_n: int
    frame_index: int
    offset: int
    size: int
    crc: int
    sender: int  # The `sender_crc` of the sender_id.
    messages: int  # The message count; 0 for a record that only skips an `n`.

    @property
    def last_n(self) -> int:
        """The `n` (the sender's own message number) of the last message in this record."""
        return self.first_n + max(self.messages, 1) - 1

    @property
    def at(self) -> int:
        """The record's location in the log as a single integer, which increases from record to record."""
        return self.frame_index << POSITION_BITS | self.offset


type ReadRecord = Callable[[str, RecordLocation], bytes]
"""Reads the bytes of one record of a session."""


class FoldEntry(NamedTuple):
    """What a fold covers, and the location of its record. `senders` is filled only while the entry is in memory."""

    after_frame: int
    upto_frame: int
    before: int
    frame_index: int
    offset: int
    size: int
    crc: int
    senders: Sequence[SenderRange] = ()

    @property
    def place(self) -> RecordLocation:
        """The location of the fold's record."""
        return RecordLocation(self.before, self.upto_frame, self.frame_index, self.offset, self.size, self.crc, A_FOLD, 0)


class EditEntry(NamedTuple):
    """The location of an edit record. If a message has several entries, the entry that sorts highest is in effect.

    An entry with a negative revision is a placeholder: it marks an erased message whose body compaction has already removed.
    The actual edit record comes later in the log.
    """

    seq: int
    erases: int  # 1 if the edit erases the message, otherwise 0.
    revision: int
    frame_index: int
    offset: int = 0
    size: int = 0
    crc: int = 0

    @property
    def place(self) -> RecordLocation:
        """The location of the edit's record."""
        return RecordLocation(self.seq, self.revision, self.frame_index, self.offset, self.size, self.crc, NO_SENDER, 0)


class IndexPart(NamedTuple):
    """One or more consecutive index entries of one session, packed into bytes."""

    entries: bytes | bytearray
    last_seq: int
    last_stored_at_us: int = 0  # When the message `last_seq` was stored, or 0 if that must be read from the journal.

    def __len__(self) -> int:
        return len(self.entries) // ENTRY_BYTES

    @property
    def first_seq(self) -> int:
        """The first seq of the first index entry."""
        return seq_at(self.entries, 0)

    def place(self, k: int) -> RecordLocation:
        """Unpack entry number `k`."""
        at = k * ENTRY_BYTES
        fields = _ENTRY.unpack_from(self.entries, at)
        at += ENTRY_BYTES
        end = seq_at(self.entries, at) if at < len(self.entries) else self.last_seq + 1
        return _new(RecordLocation, (*fields, end - fields[_FIRST_SEQ_FIELD]))

    def from_seq(self, seq: int) -> int:
        """Return the position of the last index entry that starts at or before `seq`, or 0 if there is none."""
        low, high = 0, len(self)
        while low < high:
            middle = (low + high) // 2
            if seq_at(self.entries, middle * ENTRY_BYTES) <= seq:
                low = middle + 1
            else:
                high = middle
        return max(0, low - 1)

    def frames_between(self, first: int, before: int) -> list[int]:
        """Return the frame of each entry whose first seq is at least `first` and below `before`."""
        return [frame_index for seq, _, frame_index, _, _, _, _ in _ENTRY.iter_unpack(self.entries) if first <= seq < before]

    def places_of(self, sender: int) -> list[RecordLocation]:
        """Unpack the entries with this `sender_crc`."""
        found, packed, at = [], sender.to_bytes(_SENDER_BYTES, "little"), -1
        while (at := self.entries.find(packed, at + 1)) >= 0:
            if at % ENTRY_BYTES == ENTRY_BYTES - _SENDER_BYTES:
                found.append(self.place(at // ENTRY_BYTES))
        return found

    def places(self, first: int = 0) -> Iterator[RecordLocation]:
        """Unpack the entries from number `first` on."""
        fields = _ENTRY.unpack_from(self.entries, first * ENTRY_BYTES)
        for at in range((first + 1) * ENTRY_BYTES, len(self.entries), ENTRY_BYTES):
            following = _ENTRY.unpack_from(self.entries, at)
            yield _new(RecordLocation, (*fields, following[_FIRST_SEQ_FIELD] - fields[_FIRST_SEQ_FIELD]))
            fields = following
        yield _new(RecordLocation, (*fields, self.last_seq + 1 - fields[_FIRST_SEQ_FIELD]))


class SessionEntries(NamedTuple):
    """All entries of one session in an index segment, with their senders."""

    entries: bytes
    last_seq: int
    last_stored_at_us: int
    senders: str | Sequence[str]  # The id of the only sender, or one for each entry.

    @property
    def part(self) -> IndexPart:
        """The entries."""
        return IndexPart(self.entries, self.last_seq, self.last_stored_at_us)

    @property
    def sender_ids(self) -> Sequence[str]:
        """The sender of each entry."""
        return [self.senders] * (len(self.entries) // ENTRY_BYTES) if isinstance(self.senders, str) else self.senders

    def last_ns(self) -> dict[str, int]:
        """Return each sender with the `n` of its last message."""
        part = self.part
        last = {self.senders: len(part) - 1} if isinstance(self.senders, str) else dict(zip(self.senders, count()))
        return {sender_id: part.place(k).last_n for sender_id, k in last.items()}

    def followed_by(self, later: SessionEntries) -> SessionEntries:
        """Append the entries of the next segment."""
        is_same = isinstance(self.senders, str) and self.senders == later.senders
        senders = self.senders if is_same else (*self.sender_ids, *later.sender_ids)
        return SessionEntries(self.entries + later.entries, later.last_seq, later.last_stored_at_us, senders)


def seq_at(entries: bytes | bytearray, at: int) -> int:
    """Return the first seq of the entry at byte offset `at`."""
    first: int = _FIRST_SEQ.unpack_from(entries, at)[0]
    return first


def sender_crc(sender_id: str) -> int:
    """Return the CRC that represents a sender in index entries."""
    return crc32(sender_id.encode())
