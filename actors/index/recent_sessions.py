"""The entries and the keys of the in-memory index: a byte array of each for a session, in log order. Pure.

Appending needs nothing else. What speeds up the search of a long array is built by the first search, and extended by later
ones, because most stores get none.
"""

from array import array
from bisect import bisect_left
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from functools import partial
from itertools import filterfalse, islice
from typing import Final

from zlib_ng.zlib_ng import crc32

from trilogue.actors.index.entries import ENTRY_BYTES, HASH_WORD, KEY, KEY_BYTES, SEQ_WORD, IndexPart, RecordLocation
from trilogue.actors.protocol.ids import OUTBOX_ID_HEX_DIGITS, is_streamed

# The memory of an item apart from its name, measured with tracemalloc. A byte array has room for an eighth more.
SESSION_BYTES: Final = 160
SENDER_BYTES: Final = 60
SENDER_ID_BYTES: Final = 280
NUMBERED_BYTES: Final = 50
HELD_ENTRY_BYTES: Final = ENTRY_BYTES * 9 // 8
HELD_KEY_BYTES: Final = KEY_BYTES * 9 // 8
LINKED_KEY_BYTES: Final = 110
_ORIGIN: Final = -OUTBOX_ID_HEX_DIGITS - 1
_KEY_WORDS: Final = KEY_BYTES // 8


class _SenderPositions:
    """The positions of each sender's entries among those of one session."""

    __slots__ = "by_sender", "entries", "numbered"

    def __init__(self) -> None:
        self.by_sender: defaultdict[str, array[int]] = defaultdict(partial(array, "i"))
        self.numbered: list[str] = []  # The senders that are not streamed.
        self.entries = 0


class RecentSessions:
    """The sessions of some frames. A session with at least `searched_items_min` entries or keys keeps its search aids."""

    def __init__(self, searched_items_min: int) -> None:
        self.size_bytes = 0
        self.entries: dict[str, bytearray] = {}
        self.keys: defaultdict[str, bytearray] = defaultdict(bytearray)
        self.senders: list[str] = []  # They may repeat, because a search for each would cost more than its memory.
        self.origins: list[str] = []
        self._lone_senders: dict[str, int] = {}
        self.numbered: set[str] = set()  # The sessions that have a sender which is not streamed.
        self._items_min = searched_items_min
        self._positions: dict[str, _SenderPositions] = {}
        self._links: dict[str, tuple[dict[int, int], array[int]]] = {}  # A hash's newest key, and each key's previous one.

    def add_sender(self, sender_id: str) -> int:
        if (position := self._lone_senders.get(sender_id)) is None:
            position = self._lone_senders[sender_id] = len(self.senders)
            self.senders.append(sender_id[:_ORIGIN])
            self.origins.append(sender_id[_ORIGIN:])
            self.size_bytes += SENDER_ID_BYTES + len(sender_id)
        return position

    def add_senders(self, senders: list[str], origins: list[str]) -> range:
        self.senders += senders
        self.origins += origins
        self.size_bytes += SENDER_BYTES * len(senders) + len("".join(senders))
        return range(len(self.senders) - len(senders), len(self.senders))

    def add_keys(self, rows: Iterable[tuple[str, str | None, int, int]]) -> None:
        """Append (session, key, seq, time) for each row that has a key."""
        keys, pack = self.keys, KEY.pack
        known, added = len(keys), 0
        for session, key, seq, stored_at_us in rows:
            if key is not None:
                keys[session] += pack(crc32((session + key).encode()), seq, stored_at_us)  # `key_hash`
                added += 1
        self.size_bytes += HELD_KEY_BYTES * added + SESSION_BYTES * (len(keys) - known)

    def part(self, session: str) -> IndexPart | None:
        entries = self.entries.get(session)
        return None if entries is None else tuple.__new__(IndexPart, (entries, self.senders, self.origins))

    # ------------------------------------------------------------------ senders

    def last_ns(self, session: str, most: int) -> dict[str, int]:
        """Return up to `most` of the senders that are not streamed, each with the `n` of its last message."""
        if session not in self.numbered:
            return {}
        part, own = self._positions_in(session)
        return {one: part.place(own.by_sender[one][-1]).last_n for one in own.numbered[:most]}

    def numbers(self, session: str, sender_id: str, first_n: int) -> Iterator[RecordLocation]:
        """Yield the sender's locations, from the first that has the number `first_n` or a higher one."""
        part, positions = self._of_sender(session, sender_id)
        first = bisect_left(positions, first_n, key=lambda k: part.place(k).last_n)
        return map(part.place, map(positions.__getitem__, range(first, len(positions))))

    def last_n(self, session: str, sender_id: str) -> int:
        part, positions = self._of_sender(session, sender_id)
        return part.place(positions[-1]).last_n if positions else 0

    def _of_sender(self, session: str, sender_id: str) -> tuple[IndexPart, Sequence[int]]:
        if session not in self.entries:
            return IndexPart(b"", (), ()), ()
        part, own = self._positions_in(session)
        return part, own.by_sender.get(sender_id, ())

    def _positions_in(self, session: str) -> tuple[IndexPart, _SenderPositions]:
        part = IndexPart(self.entries[session], self.senders, self.origins)
        own = self._positions.get(session) or _SenderPositions()
        if len(part) > own.entries:
            by_sender, known = own.by_sender, len(own.by_sender)
            new = IndexPart(part.entries[own.entries * ENTRY_BYTES :], self.senders, self.origins)
            for position, sender_id in enumerate(new.sender_ids(), own.entries):
                by_sender[sender_id].append(position)
            own.numbered += filterfalse(is_streamed, islice(reversed(by_sender), len(by_sender) - known))
            own.entries = len(part)
            if own.entries >= self._items_min:
                self._positions[session] = own
                self.size_bytes += 5 * len(new) + SENDER_ID_BYTES * (len(by_sender) - known)
        return part, own

    # ------------------------------------------------------------------ keys

    def key_seqs(self, session: str, most: int) -> list[int]:
        """Return the seqs of the session's last `most` keys."""
        return self._key_column(session, SEQ_WORD, -most) if session in self.keys else []

    def key_matches(self, session: str, hashes: Iterable[int]) -> list[tuple[int, int]]:
        if (packed := self.keys.get(session)) is None:
            return []
        if len(packed) < self._items_min * KEY_BYTES:
            return [(one, seq) for one, seq, _ in KEY.iter_unpack(packed) if one in hashes]
        newest, previous = self._linked(session)
        found = []
        for wanted in hashes:
            position = newest.get(wanted, -1)
            while position >= 0:
                found.append((wanted, KEY.unpack_from(packed, position * KEY_BYTES)[SEQ_WORD]))
                position = previous[position]
        return found

    def _linked(self, session: str) -> tuple[Mapping[int, int], Sequence[int]]:
        newest, previous = self._links.get(session) or self._links.setdefault(session, ({}, array("i")))
        new = self._key_column(session, HASH_WORD, len(previous))
        for position, one in enumerate(new, len(previous)):
            previous.append(newest.get(one, -1))
            newest[one] = position
        self.size_bytes += LINKED_KEY_BYTES * len(new)
        return newest, previous

    def _key_column(self, session: str, word: int, first: int) -> list[int]:
        return memoryview(self.keys[session]).cast("Q")[word::_KEY_WORDS][first:].tolist()
