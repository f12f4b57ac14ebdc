"""The entries and the keys of the in-memory index: a byte array of each for a session, in log order. Pure.

Appending needs nothing else. What speeds up the search of a long array is built by the first search, and extended by later
ones, because most stores get none.
"""

from array import array
from bisect import bisect_left
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from functools import partial
from itertools import count, islice
from typing import Final

from trilogue.actors.index.entries import ENTRY_BYTES, HASH_WORD, KEY, KEY_BYTES, SEQ_WORD, IndexPart, RecordLocation, key_hash
from trilogue.actors.protocol.ids import is_streamed

# The memory of an item apart from its name, measured with tracemalloc. A byte array has room for an eighth more.
SESSION_BYTES: Final = 160
SENDER_BYTES: Final = 130
NUMBERED_BYTES: Final = 50
HELD_ENTRY_BYTES: Final = ENTRY_BYTES * 9 // 8
HELD_KEY_BYTES: Final = KEY_BYTES * 9 // 8
LINKED_KEY_BYTES: Final = 110
_KEY_WORDS: Final = KEY_BYTES // 8


class _SenderPositions:
    """The positions of each sender's entries among those of one session."""

    __slots__ = "by_sender", "entries", "numbered"

    def __init__(self) -> None:
        self.by_sender: defaultdict[int, array[int]] = defaultdict(partial(array, "i"))
        self.numbered: list[int] = []  # The senders that are not streamed.
        self.entries = 0


class RecentSessions:
    """The sessions of some frames. A session with at least `searched_items_min` entries or keys keeps its search aids."""

    def __init__(self, searched_items_min: int) -> None:
        self.size_bytes = 0
        self.entries: dict[str, bytearray] = {}
        self.keys: defaultdict[str, bytearray] = defaultdict(bytearray)
        self.sender_numbers: defaultdict[str, int] = defaultdict(count().__next__)
        self.sender_ids: list[str] = []
        self.numbered: set[str] = set()  # The sessions that have a sender which is not streamed.
        self._items_min = searched_items_min
        self._positions: dict[str, _SenderPositions] = {}
        self._links: dict[str, tuple[dict[int, int], array[int]]] = {}  # A hash's newest key, and each key's previous one.

    def list_new_senders(self) -> None:
        """Extend `sender_ids` by those that `sender_numbers` has gained."""
        if lacking := len(self.sender_numbers) - len(self.sender_ids):
            new = [*islice(reversed(self.sender_numbers), lacking)]
            self.sender_ids += reversed(new)
            self.size_bytes += SENDER_BYTES * lacking + sum(map(len, new))

    def add_keys(self, rows: Iterable[tuple[str, str | None, int, int]]) -> None:
        """Append (session, key, seq, time) for each row that has a key."""
        keys, pack = self.keys, KEY.pack
        known, added = len(keys), 0
        for session, key, seq, stored_at_us in rows:
            if key is not None:
                keys[session] += pack(key_hash(session, key), seq, stored_at_us)
                added += 1
        self.size_bytes += HELD_KEY_BYTES * added + SESSION_BYTES * (len(keys) - known)

    def part(self, session: str) -> IndexPart | None:
        entries = self.entries.get(session)
        return None if entries is None else tuple.__new__(IndexPart, (entries, self.sender_ids))

    # ------------------------------------------------------------------ senders

    def last_ns(self, session: str, most: int) -> dict[str, int]:
        """Return up to `most` of the senders that are not streamed, each with the `n` of its last message."""
        if session not in self.numbered:
            return {}
        part, own = self._positions_in(session)
        return {self.sender_ids[one]: part.place(own.by_sender[one][-1]).last_n for one in own.numbered[:most]}

    def numbers(self, session: str, sender_id: str, first_n: int) -> Iterator[RecordLocation]:
        """Yield the sender's locations, from the first that has the number `first_n` or a higher one."""
        part, positions = self._of_sender(session, sender_id)
        first = bisect_left(positions, first_n, key=lambda k: part.place(k).last_n)
        return map(part.place, map(positions.__getitem__, range(first, len(positions))))

    def last_n(self, session: str, sender_id: str) -> int:
        part, positions = self._of_sender(session, sender_id)
        return part.place(positions[-1]).last_n if positions else 0

    def _of_sender(self, session: str, sender_id: str) -> tuple[IndexPart, Sequence[int]]:
        if (sender := self.sender_numbers.get(sender_id)) is None or session not in self.entries:
            return IndexPart(b"", ()), ()
        part, own = self._positions_in(session)
        return part, own.by_sender.get(sender, ())

    def _positions_in(self, session: str) -> tuple[IndexPart, _SenderPositions]:
        part = IndexPart(self.entries[session], self.sender_ids)
        own = self._positions.get(session) or _SenderPositions()
        if len(part) > own.entries:
            by_sender, known = own.by_sender, len(own.by_sender)
            new = IndexPart(part.entries[own.entries * ENTRY_BYTES :], ()).senders()
            for position, sender in enumerate(new, own.entries):
                by_sender[sender].append(position)
            new_senders = islice(reversed(by_sender), len(by_sender) - known)
            own.numbered += [one for one in new_senders if not is_streamed(self.sender_ids[one])]
            own.entries = len(part)
            if own.entries >= self._items_min:
                self._positions[session] = own
                self.size_bytes += 5 * len(new) + SESSION_BYTES * (len(by_sender) - known)
        return part, own

    # ------------------------------------------------------------------ keys

    def key_seqs(self, session: str, most: int) -> list[int]:
        """Return the seqs of the session's last `most` keys."""
        return self._key_column(session, SEQ_WORD, -most) if session in self.keys else []

    def key_matches(self, session: str, hashes: Iterable[int]) -> list[tuple[int, int]]:
        """Return the hash and the seq of each of the session's keys that has one of these hashes."""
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
