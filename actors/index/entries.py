"""What an index keeps for a run and for an idempotency key, in the same packed form in memory and on disk. Pure.

A run's *entry* has its numbers, and the place and the CRC of the record that holds it, which is usually a block. A skip or an
alias has an entry without messages. For a key, the index has only a hash, with the seq and the time of its message.

Both begin with the two numbers by which a session's items are sorted. An entry's sender is a position in two lists, which have
the name and the origin of its sender id.

A segment's Bloom *filter* shows without SQL that the segment lacks a session or a key. It has three kinds of hashes:
`name_hash` of each session, the same with `NUMBERED` flipped if the session has a sender that is not streamed, and `key_hash`
of each key. A hash sets up to four bits in one word. The number of words is a power of two.
"""

import struct
from bisect import bisect_left
from collections.abc import Callable, Iterator, Sequence
from itertools import count
from operator import add
from typing import Final, NamedTuple

from zlib_ng.zlib_ng import crc32

from trilogue.actors.protocol.format.compacted_frame import A_FOLD, AN_EDIT
from trilogue.actors.protocol.format.folds import SenderRange
from trilogue.actors.protocol.ids import is_streamed

ENTRY: Final = struct.Struct("<QQQQqIIIIII")
"""last_seq, frame_index, first_seq, first_n, stored_at_us, offset, size, crc, share_bytes, row, sender"""
ENTRY_BYTES: Final = ENTRY.size
NO_HEADERS: Final = 1 << 31
"""As a `row`, says that the run is all of its block and has no headers. A page without bodies need not read that block."""
KEY: Final = struct.Struct("<QQq")
"""hash, seq, stored_at_us"""
KEY_BYTES: Final = KEY.size
# Positions among the 64-bit words of an entry, and of a key:
LAST_SEQ_WORD, FRAME_WORD, FIRST_SEQ_WORD, FIRST_N_WORD = range(4)
HASH_WORD, SEQ_WORD, TIME_WORD = range(3)

type Packed = bytes | bytearray

_WORDS: Final = ENTRY_BYTES // 8
_new = tuple.__new__
HASHES_IN_A_WORD: Final = 4
"""This gives at most about 1 false positive in 150."""
WORDS_MAX: Final = 1 << 22
NUMBERED: Final = 0x5BD1_E995
SPREAD: Final = 0x9E37_79B1
MASKS: Final = [
    1 << (h >> 58) | 1 << (h >> 52 & 63) | 1 << (h >> 46 & 63) | 1 << (h >> 40 & 63)
    for h in ((k + 1) ** 3 * 0x2545_F491_4F6C_DD1D % (1 << 64) for k in range(4096))
]
"""A hash has the bits `MASKS[hash * SPREAD >> 32 & 4095]`, in the word that its lowest bits select."""
ANYTHING: Final = ((1 << 64) - 1,)
"""The words of a filter that excludes nothing."""


class RecordLocation(NamedTuple):
    """A run's first seq and first `n`, and where the record that holds it is in the frame `frame_index`."""

    first_seq: int
    first_n: int
    frame_index: int
    offset: int
    size: int
    crc: int
    sender_id: str
    messages: int = 0  # 0 for a record that only uses up an `n`.
    share_bytes: int = 0  # The part of `size` that its messages take. It is 0 if they were gone when it was indexed.
    row: int = 0  # Where it begins in its block.
    stored_at_us: int = 0

    @property
    def last_n(self) -> int:
        return self.first_n + (self.messages or 1) - 1


type ReadRecord = Callable[[str, RecordLocation], bytes]
"""Reads the record at a session's location. If compaction has moved it, this returns the session's run alone."""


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
        return RecordLocation(self.before, self.upto_frame, self.frame_index, self.offset, self.size, self.crc, A_FOLD)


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
        return RecordLocation(self.seq, self.revision, self.frame_index, self.offset, self.size, self.crc, AN_EDIT)


class IndexPart(NamedTuple):
    """One or more consecutive entries of one session."""

    entries: Packed
    senders: Sequence[str]
    origins: Sequence[str]

    def __len__(self) -> int:
        return len(self.entries) // ENTRY_BYTES

    @property
    def last_seq(self) -> int:
        return last_seq_in(self.entries)

    def place(self, k: int) -> RecordLocation:
        last, frame, first, n, time_us, offset, size, crc, share, row, sender = ENTRY.unpack_from(self.entries, k * ENTRY_BYTES)
        sender_id = self.senders[sender] + self.origins[sender]
        return _new(RecordLocation, (first, n, frame, offset, size, crc, sender_id, last + 1 - first, share, row, time_us))

    def places(self, word: int = LAST_SEQ_WORD, least: int = 0) -> Iterator[RecordLocation]:
        """Unpack the entries from the first whose last seq, or whose frame, is at least `least`."""
        return map(self.place, range(bisect_left(memoryview(self.entries).cast("Q")[word::_WORDS], least), len(self)))

    def sender_ids(self) -> Iterator[str]:
        own = senders_in(self.entries).tolist()
        return map(add, map(self.senders.__getitem__, own), map(self.origins.__getitem__, own))

    def last_ns(self) -> dict[str, int]:
        """Return each sender that is not streamed, with the `n` of its last message."""
        last = dict(zip(self.sender_ids(), count()))
        return {sender_id: self.place(k).last_n for sender_id, k in last.items() if not is_streamed(sender_id)}


def senders_in(entries: Packed) -> memoryview:
    return memoryview(entries).cast("I")[2 * _WORDS - 1 :: 2 * _WORDS]


def last_seq_in(entries: Packed) -> int:
    seq: int = first_word(entries, -ENTRY_BYTES)[0]
    return seq


first_word: Final = struct.Struct("<Q").unpack_from


def name_hash(session: str) -> int:
    return crc32(session.encode())


def key_hash(session: str, key: str) -> int:
    return crc32((session + key).encode())


def words_for(hashes: int) -> int:
    return min(WORDS_MAX, 1 << (hashes // HASHES_IN_A_WORD).bit_length())
