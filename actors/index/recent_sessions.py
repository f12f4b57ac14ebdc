"""The entries and idempotency keys of the in-memory index, as columns that all sessions share. Rules:

1. Sessions and senders are numbered in the order in which they appear. Apart from its name, a session has no object of its own.
2. Entries are appended in log order, and each is linked to the previous one of its session. A session's entries are collected
   only when a query needs them, from the newest backwards and not much further than needed. A long result is kept.
3. Each sender's last `n` is always at hand, so a session's state needs no entries. Most sessions have one sender. Each further
   sender forms a *pair* with the session.
4. `add` appends one entry. ``bulk`` appends a whole frame to the same columns, and sorts them for a flush.
"""

from array import array
from bisect import bisect_left, bisect_right
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import Any, Final

from trilogue.actors.index.chains import NONE, Chains
from trilogue.actors.index.entries import ENTRY_BYTES, IndexPart, RecordLocation, pack_entry, sender_crc, seq_at, unpack_entry
from trilogue.actors.index.keys import key_hashes
from trilogue.actors.index.recent_keys import KEY_BYTES, RecentKeys
from trilogue.actors.protocol.limits import Limits

# Memory per item, without its name, measured with tracemalloc on CPython 3.11.
SESSION_BYTES: Final = 160
SENDER_BYTES: Final = 130
RECORD_BYTES: Final = ENTRY_BYTES + 16
PAIR_BYTES: Final = 130
COLLECTED_BYTES: Final = 400
COLLECTED_ENTRY_BYTES: Final = ENTRY_BYTES + 16

GROWTH: Final = 4
"""A query collects `index_first_entries_max` entries, and then this many times as many, until it has enough."""
SENDER_BITS: Final = 32
"""A pair's code has the session's number above this many bits, and the sender's below."""
_FIRST_N_FIELD: Final = RecordLocation._fields.index("first_n")
_FRAME_FIELD: Final = RecordLocation._fields.index("frame_index")


class _Collected:
    """The last entries of one session. `entries` and `positions` follow `rows` on demand."""

    __slots__ = ("entries", "placed", "positions", "rows")

    def __init__(self, rows: list[int]) -> None:
        self.rows = array("i", rows)  # The positions of its entries among those of all sessions.
        self.entries = bytearray()
        self.positions: dict[int, array[int]] = {}  # For each sender's number, the positions of its entries in `rows`.
        self.placed = 0  # The number of entries in `positions`.


class RecentSessions(Mapping[str, "RecentSession"]):
    """The sessions of some frames, by name."""

    def __init__(self, limits: Limits) -> None:
        self.limits = limits
        self.size_bytes = 0
        # For each session:
        self.numbers: defaultdict[str, int] = defaultdict()
        self.first_seqs = array("Q")
        self.last_seqs = array("Q")
        self.last_times_us = array("q")
        self.first_senders = array("i")
        self.last_ns = array("Q")  # Of the first sender.
        # For each sender:
        self.sender_numbers: dict[str, int] = {}
        self.sender_ids: list[str] = []
        self.sender_crcs = array("I")
        # For each pair:
        self.pair_numbers: defaultdict[int, int] = defaultdict()  # By its code.
        self.pair_senders = array("i")
        self.pair_last_ns = array("Q")
        self.pair_chains = Chains()
        # For each entry:
        self.entries = bytearray()
        self.owners = array("i")  # A session's number, or `NONE` if the entry is dropped.
        self.senders = array("i")
        self.entry_chains = Chains()
        self.keyed = RecentKeys(limits.index_bulk_links_min)
        self.collected: dict[int, _Collected] = {}

    def __len__(self) -> int:
        return len(self.numbers)

    def __iter__(self) -> Iterator[str]:
        return iter(self.numbers)

    def __contains__(self, name: object) -> bool:
        return name in self.numbers

    def __getitem__(self, name: str) -> RecentSession:
        found: RecentSession | None = self.get(name)
        if found is None:
            raise KeyError(name)
        return found

    def get(self, name: str, default: Any = None) -> Any:
        """Return the session, or `default`."""
        if (number := self.numbers.get(name)) is None:
            return default
        return RecentSession(self, number)

    def sender_number(self, sender_id: str) -> int:
        """Return the sender's number, which may be new."""
        if (number := self.sender_numbers.get(sender_id)) is None:
            number = self.sender_numbers[sender_id] = len(self.sender_ids)
            self.sender_ids.append(sender_id)
            self.sender_crcs.append(sender_crc(sender_id))
            self.size_bytes += SENDER_BYTES + len(sender_id)
        return number

    def begin(self, name: str, last_seq: int, sender: int) -> int:
        """Add a session whose first entry will follow `last_seq`, and return its number."""
        number = self.numbers[name] = len(self.numbers)
        self.first_seqs.append(last_seq + 1)
        self.last_seqs.append(last_seq)
        self.last_times_us.append(0)
        self.first_senders.append(sender)
        self.last_ns.append(0)
        self.entry_chains.newest.append(NONE)
        self.pair_chains.newest.append(NONE)
        self.size_bytes += SESSION_BYTES + len(name)
        return number

    def begin_again(self, number: int, last_seq: int, sender: int) -> None:
        """Drop the session's entries. Its next entry will follow `last_seq`."""
        for entry in self.entry_chains.last(number):
            self.owners[entry] = NONE
        for pair in self.pair_chains.last(number):
            del self.pair_numbers[number << SENDER_BITS | self.pair_senders[pair]]
        self.entry_chains.newest[number] = self.pair_chains.newest[number] = NONE
        self.first_seqs[number], self.last_seqs[number] = last_seq + 1, last_seq
        self.last_times_us[number], self.first_senders[number] = 0, sender
        self.collected.pop(number, None)

    def add(
        self, number: int, sender: int, first_n: int, messages: int, stored_at_us: int, frame: int, at: int, size: int, crc: int
    ) -> None:
        """Append the session's next entry, whose record lies at the offset `at` of this frame."""
        last_seq = self.last_seqs[number]
        last_n = first_n
        if messages:
            last_n += messages - 1
            self.last_seqs[number] = last_seq + messages
            self.last_times_us[number] = stored_at_us
        if self.first_senders[number] == sender:
            self.last_ns[number] = last_n
        elif (pair := self.pair_numbers.get(code := number << SENDER_BITS | sender)) is not None:
            self.pair_last_ns[pair] = last_n
        else:
            self.pair_numbers[code] = len(self.pair_senders)
            self.pair_senders.append(sender)
            self.pair_last_ns.append(last_n)
            self.pair_chains.append(number)
            self.size_bytes += PAIR_BYTES
        chains = self.entry_chains
        chains.previous.append(chains.newest[number])
        chains.newest[number] = len(self.owners)
        self.owners.append(number)
        self.senders.append(sender)
        self.entries += pack_entry(last_seq + 1, first_n, frame, at, size, crc, self.sender_crcs[sender])
        self.size_bytes += RECORD_BYTES

    def add_keys(self, name: str, keys: Mapping[int, str], stored_at_us: int) -> None:
        """Append the idempotency keys of one record, which are given by their seqs."""
        keyed = self.keyed
        keyed.owners.extend([self.numbers[name]] * len(keys))
        keyed.hashes.extend(key_hashes(name, keys.values()))
        keyed.seqs.extend(keys)
        keyed.times_us.extend([stored_at_us] * len(keys))
        self.size_bytes += KEY_BYTES * len(keys)


class RecentSession:
    """A view of one session's entries, in log order, and of their senders and keys."""

    __slots__ = ("_all", "_number")

    def __init__(self, sessions: RecentSessions, number: int) -> None:
        self._all = sessions
        self._number = number

    @property
    def first_seq(self) -> int:
        """The first seq of the first entry."""
        return self._all.first_seqs[self._number]

    @property
    def last_seq(self) -> int:
        """The session's last seq."""
        return self._all.last_seqs[self._number]

    @property
    def part(self) -> IndexPart:
        """All entries."""
        return self.part_from(0)

    @property
    def newest_part(self) -> IndexPart:
        """The last entry alone."""
        at = self._all.entry_chains.newest[self._number] * ENTRY_BYTES
        return IndexPart(self._all.entries[at : at + ENTRY_BYTES], self.last_seq, self._all.last_times_us[self._number])

    def part_from(self, seq: int) -> IndexPart:
        """Return the entries from the last one that begins at or before `seq`, and perhaps earlier ones."""
        return self._part(self._collect(lambda own: seq_at(self._all.entries, own.rows[0] * ENTRY_BYTES) <= seq))

    def part_after(self, frame: int) -> IndexPart:
        """Return the entries of the frames after this one, and perhaps earlier ones."""
        return self._part(self._collect(lambda own: self._fields(own.rows[0])[_FRAME_FIELD] <= frame))

    def written_in(self, frame: int) -> Iterator[tuple[str, RecordLocation]]:
        """Yield the sender and the location of each record in this frame."""
        own = self._collect(lambda own: self._fields(own.rows[0])[_FRAME_FIELD] < frame)
        for row, location in zip(own.rows, self._part(own).places(), strict=True):
            if location.frame_index == frame:
                yield self._all.sender_ids[self._all.senders[row]], location

    def last_ns(self, count: int) -> dict[str, int]:
        """Return up to `count` senders, each with the `n` of its last message."""
        sessions, number = self._all, self._number
        found = {sessions.sender_ids[sessions.first_senders[number]]: sessions.last_ns[number]}
        if sessions.pair_chains.newest[number] != NONE:
            for pair in sessions.pair_chains.last(number, count - 1):
                found[sessions.sender_ids[sessions.pair_senders[pair]]] = sessions.pair_last_ns[pair]
        return found

    def last_n(self, sender_id: str) -> int:
        """Return the `n` of the sender's last message, or 0 if it has no entry."""
        sessions, number = self._all, self._number
        if (sender := sessions.sender_numbers.get(sender_id)) is None:
            return 0
        if sender == sessions.first_senders[number]:
            return sessions.last_ns[number]
        pair = sessions.pair_numbers.get(number << SENDER_BITS | sender)
        return 0 if pair is None else sessions.pair_last_ns[pair]

    def numbers(self, sender_id: str, first_n: int, last_n: int) -> Iterable[RecordLocation]:
        """Return the locations of the sender's records whose `n` is between `first_n` and `last_n`."""
        if self.last_n(sender_id) < max(1, first_n):
            return ()
        sender = self._all.sender_numbers[sender_id]

        def is_enough(own: _Collected) -> bool:
            return any(self._fields(own.rows[k])[_FIRST_N_FIELD] <= first_n for k in self._positions(own, sender)[:1])

        own = self._collect(is_enough)
        positions, part = self._positions(own, sender), self._part(own)
        start = max(0, bisect_right(positions, first_n, key=lambda k: part.place(k).first_n) - 1)
        end = bisect_left(positions, last_n + 1, key=lambda k: part.place(k).first_n)
        return (location for location in map(part.place, positions[start:end]) if location.last_n >= first_n)

    def key_seqs(self, count: int) -> list[int]:
        """Return the seqs of the session's last `count` idempotency keys."""
        return self._all.keyed.seqs_of(self._number, len(self._all), count)

    def key_matches(self, hashes: Iterable[int]) -> Iterator[tuple[int, int]]:
        """Yield the hash and the seq of each idempotency key that has one of these hashes."""
        return self._all.keyed.matches(self._number, hashes)

    def _fields(self, row: int) -> tuple[int, ...]:
        return unpack_entry(self._all.entries, row * ENTRY_BYTES)

    def _collect(self, is_enough: Callable[[_Collected], bool]) -> _Collected:
        """Return the session's last entries: all of them, or enough."""
        sessions, number, chains = self._all, self._number, self._all.entry_chains
        own = kept = sessions.collected.get(number)
        if own is None:
            own = _Collected(chains.last(number, sessions.limits.index_first_entries_max))
        elif own.rows[-1] != chains.newest[number]:
            own.rows.extend(new := chains.last(number, after=own.rows[-1]))
            sessions.size_bytes += COLLECTED_ENTRY_BYTES * len(new)
        while chains.previous[own.rows[0]] != NONE and not is_enough(own):
            own = _Collected(chains.last(number, GROWTH * len(own.rows)))
        if own is not kept and len(own.rows) >= sessions.limits.index_kept_entries_min:
            sessions.collected[number] = own
            sessions.size_bytes += COLLECTED_ENTRY_BYTES * len(own.rows)
            sessions.size_bytes += COLLECTED_BYTES if kept is None else -COLLECTED_ENTRY_BYTES * len(kept.rows)
        return own

    def _part(self, own: _Collected) -> IndexPart:
        sessions, entries = self._all, self._all.entries
        if new := own.rows[len(own.entries) // ENTRY_BYTES :]:
            own.entries += b"".join([entries[row * ENTRY_BYTES : (row + 1) * ENTRY_BYTES] for row in new])
        return IndexPart(own.entries, sessions.last_seqs[self._number], sessions.last_times_us[self._number])

    def _positions(self, own: _Collected, sender: int) -> Sequence[int]:
        """Return the positions of a sender's entries. It must have some in the session."""
        if self._all.pair_chains.newest[self._number] == NONE:
            return range(len(own.rows))
        positions, senders = own.positions, self._all.senders
        for position, row in enumerate(own.rows[own.placed :], own.placed):
            if (its := positions.get(senders[row])) is None:
                its = positions[senders[row]] = array("i")
            its.append(position)
        own.placed = len(own.rows)
        return positions.get(sender, ())
