"""Sorts the validated rows of an input by session and within each session, and refuses an input whose order is in doubt.

Rows are sorted by their seqs, or else by the field `order` if the user names it, and otherwise keep the input's order. They
wait in the staging's database as *parts*. A part is a packed list with those of a session's rows that were in memory at one
time. Only a large session whose parts overlap is sorted row by row, which takes several times as long.
"""

import re
import shlex
import sqlite3
from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from itertools import count, pairwise, repeat
from operator import ge, itemgetter
from typing import Any, Final, NamedTuple

import msgpack

from trilogue.actors.protocol.limits import MIB
from trilogue.data_tools.portions import in_portions

MEMORY_BYTES: Final = 24 * MIB
ROW_BYTES: Final = 400
"""What a row takes in memory besides its body and headers."""
# A sorted row begins with these fields, and continues with the other ones of `Row`. Without a seq, it has 0.
SEQ, ORDER, INDEX, FILE, NUMBER, SENT_AT_US, IS_AT_CLOCK_CHANGE, SENDER = range(8)
type SortedRows = Iterator[Sequence[Sequence[Any]]]
"""Yields the rows of a session in portions."""
_TABLES: Final = """
    CREATE TABLE parts (session TEXT, size_bytes, data);
    CREATE TABLE large_arguments (row INTEGER PRIMARY KEY, value);
    CREATE TABLE unsorted (seq, place, row, data);
"""
_FRACTION: Final = re.compile(r"(?<=[0-9])\.0\Z")


class RowSorter:
    """Takes the rows with `add`, and then returns them. A row's *index* is its position in the whole input."""

    def __init__(self, database: sqlite3.Connection, memory_bytes: int) -> None:
        self._memory_bytes = memory_bytes
        self._database = database
        database.executescript(_TABLES)
        self._waiting: defaultdict[str, list[tuple[Any, ...]]] = defaultdict(list)
        self._waiting_bytes = 0
        self._count = 0
        self._drops_fractions = False
        self._falling_us: list[int] | None = []  # The first and the last time, or None once a time has risen.
        self.has_seqs = self.has_times = False

    @property
    def has_falling_times(self) -> bool:
        """Whether the times of the whole input fall, and never rise."""
        return bool(self._falling_us and self._falling_us[0] > self._falling_us[-1])

    def add(self, file: int, numbers: Sequence[int], rows: Sequence[tuple[Any, ...]]) -> None:
        """Add `Row`s, with their line or row numbers."""
        sessions, seqs, senders, are_written, times_us, bodies, headers, orders, *more = zip(*rows, strict=True)
        former_bodies, former_headers, arguments, outbox_ids, order_times_us, at_changes = more
        self.has_seqs |= any(seqs)
        self.has_times |= min(times_us.count(None), order_times_us.count(None)) < len(rows)
        if self._falling_us is not None:
            known_us = [*self._falling_us, *filter(None, times_us if any(times_us) else order_times_us)]
            self._falling_us = known_us[:1] + known_us[-1:] if all(map(ge, known_us, known_us[1:])) else None
        if arguments.count(None) < len(rows):
            values = (one for one in enumerate(arguments, self._count) if one[1] is not None)
            self._database.executemany("INSERT INTO large_arguments VALUES (?, ?)", values)
        staged = zip(
            [seq or 0 for seq in seqs], orders, count(self._count), repeat(file), numbers, times_us, at_changes, senders,
            are_written, bodies, headers, former_bodies, former_headers, outbox_ids, order_times_us,
        )  # fmt: skip
        waiting = self._waiting
        for session, row in zip(sessions, staged, strict=True):
            waiting[session].append(row)
        self._count += len(rows)
        contents = bodies + headers + former_bodies + former_headers
        self._waiting_bytes += ROW_BYTES * len(rows) + sum(map(len, filter(None, contents)))
        if self._waiting_bytes >= self._memory_bytes:
            self._flush()

    def _flush(self) -> None:
        pack = msgpack.Packer().pack
        parts = ((name, ROW_BYTES * len(rows) + len(data := pack(rows)), data) for name, rows in self._waiting.items())
        self._database.executemany("INSERT INTO parts VALUES (?, ?, ?)", parts)
        self._waiting.clear()
        self._waiting_bytes = 0

    def drop_fractions(self, field: str) -> None:
        """Change the ids such as 42.0 to 42, in the field "session" or "sender"."""
        if field == "sender":
            self._drops_fractions = True
        else:
            self._flush()
            self._database.execute(
                "UPDATE parts SET session = substr(session, 1, length(session) - 2) WHERE session GLOB '*[0-9].0'"
            )

    def large_arguments(self, index: int) -> bytes | None:
        """Return the value to which a row refers, or None if the input lacks it."""
        found = self._database.execute("SELECT value FROM large_arguments WHERE row = ?", (index,)).fetchone()
        return bytes(found[0]) if found else None

    def sessions(self, *, is_reversed: bool) -> Iterator[tuple[str, SortedRows]]:
        """Yield the sessions in name order. Their rows are sorted by seq, then by `Row.order`, and then by index."""
        self._flush()
        self._database.execute("CREATE INDEX IF NOT EXISTS by_session ON parts (session, size_bytes)")
        query = """
            SELECT name, size_bytes, (SELECT data FROM parts WHERE rowid = only) FROM (
                SELECT session AS name, sum(size_bytes) AS size_bytes, CASE count(*) WHEN 1 THEN rowid END AS only
                FROM parts GROUP BY session ORDER BY session
            )
        """
        for session, size_bytes, data in self._database.execute(query):
            if data is None and size_bytes > self._memory_bytes:
                yield session, self._large(session, is_reversed)
            else:
                yield session, iter([self._sorted([data] if data else self._parts(session, False), is_reversed)])

    def _parts(self, session: str, is_reversed: bool) -> Iterator[bytes]:
        found = sorted(self._database.execute("SELECT rowid FROM parts WHERE session = ?", (session,)), reverse=is_reversed)
        return (self._database.execute("SELECT data FROM parts WHERE rowid = ?", one).fetchone()[0] for one in found)

    def _sorted(self, parts: Iterable[bytes], is_reversed: bool) -> list[Sequence[Any]]:
        rows: list[Sequence[Any]] = []
        for data in parts:
            rows += msgpack.unpackb(data, use_list=False)
        if len(rows) > 1:
            rows.sort(key=itemgetter(INDEX), reverse=is_reversed)
            if self.has_seqs or rows[0][ORDER] is not None:
                rows.sort(key=itemgetter(SEQ, ORDER))
        if self._drops_fractions:
            return [(*row[:SENDER], _FRACTION.sub("", row[SENDER]), *row[SENDER + 1 :]) for row in rows]
        return rows

    def _large(self, session: str, is_reversed: bool) -> SortedRows:
        def portions() -> SortedRows:
            return (self._sorted([data], is_reversed) for data in self._parts(session, is_reversed))

        def key(row: Sequence[Any]) -> tuple[Any, ...]:
            return row[SEQ], row[ORDER], -row[INDEX] if is_reversed else row[INDEX]

        ends = ((key(rows[0]), key(rows[-1])) for rows in portions())
        if all(last < first for (_, last), (first, _) in pairwise(ends)):
            yield from portions()
            return
        database, pack = self._database, msgpack.Packer().pack
        database.execute("DELETE FROM unsorted")
        for rows in portions():
            database.executemany("INSERT INTO unsorted VALUES (?, ?, ?, ?)", ((*key(row), pack(row)) for row in rows))
        found = database.execute("SELECT data FROM unsorted ORDER BY seq, place, row")
        for portion in in_portions(found, lambda one: ROW_BYTES + len(one[0]), self._memory_bytes // 8):
            yield [msgpack.unpackb(data, use_list=False) for (data,) in portion]


HARMLESS_FILLERS_MAX: Final = 1_000


class Ordering(NamedTuple):
    """What the user has said about the order."""

    is_chosen: bool = False  # True if the order of rows without seqs is right, whatever their times.
    is_reversed: bool = False  # True if the input is read from its last row to its first.
    trusts_seqs: bool = True  # True if the seqs are known to be those of the messages.
    time_column: str = "sent_at"
    seq_column: str = "seq"

    def doubt_about_seqs(
        self, sessions: Iterable[tuple[str, SortedRows]], database: sqlite3.Connection
    ) -> tuple[str, str] | None:
        """Return the location and the description of a doubt, if the seqs do not look like those of sessions."""
        database.execute("CREATE TABLE seen_seqs (seq INTEGER PRIMARY KEY)")
        count = rows = missing = 0
        are_distinct = True
        for _, portions in sessions:
            first_seq = last_seq = own = 0
            for portion in portions:
                if seqs := [row[SEQ] for row in portion if row[SEQ]]:
                    first_seq, last_seq, own = first_seq or seqs[0], seqs[-1], own + len(seqs)
                    if are_distinct:
                        added = database.executemany("INSERT OR IGNORE INTO seen_seqs VALUES (?)", zip(seqs, strict=True))
                        are_distinct = added.rowcount == len(seqs)
            if own:
                count, rows, missing = count + 1, rows + own, missing + last_seq + 1 - first_seq - own
        if count > 1 and are_distinct:
            cause = "no two sessions share a seq"
        elif missing > max(rows, HARMLESS_FILLERS_MAX):  # Each missing seq would become a permanent filler.
            cause = f"{missing:,} seqs are missing between {rows:,} rows"
        else:
            return None
        trusted = "seq" if self.seq_column == "seq" else f"./{self.seq_column}"
        fix = f"sort by it with --column seq= --column order={self.seq_column}"
        fix += f"; if these are the messages' seqs, add --column seq={trusted}"
        return "the column of the seqs", f"{cause}, so it seems to count across sessions: {fix}"


class DirectionCheck:
    """Counts how often the times, or the values of `order`, run forwards and backwards within the sessions of an input.

    Sorting keeps equal values in the order of the input. So an input that lists the newest messages first must be reversed
    even if it is sorted, and only the whole input shows whether it does.
    """

    def __init__(self, ordering: Ordering, labels: Sequence[str]) -> None:
        self._ordering = ordering
        self._labels = labels
        self._forwards = self._backwards = 0
        self._has_unsorted_session = self._has_clock_change = False
        # Each of these is a row's location and its session.
        self._older: tuple[str, str] | None = None
        self._ties: dict[bool, tuple[str, str]] = {}  # By whether the session mostly runs backwards.
        self._tie: tuple[str, str] | None = None

    def counted(self, session: str, portions: SortedRows) -> SortedRows:
        """Pass on a session's sorted rows."""
        is_chosen, is_reversed = self._ordering.is_chosen, self._ordering.is_reversed
        key = ORDER if is_chosen else SENT_AT_US
        forwards = backwards = 0
        last: Sequence[Any] = ()
        tie = None
        for rows in portions:
            for row in rows:
                if row[SEQ] or row[key] is None:
                    continue
                if row[IS_AT_CLOCK_CHANGE]:
                    self._has_clock_change = True
                    continue
                if last and row[key] == last[key]:
                    tie = tie or self._place(session, row)
                elif last and ((row[INDEX] < last[INDEX]) != is_reversed if is_chosen else row[key] < last[key]):
                    backwards += 1
                    self._older = self._older or self._place(session, row)
                elif last:
                    forwards += 1
                last = row
            yield rows
        self._forwards += forwards
        self._backwards += backwards
        self._has_unsorted_session |= bool(forwards and backwards)
        self._tie = self._tie or tie
        if tie and forwards != backwards:
            self._ties.setdefault(backwards > forwards, tie)

    def doubt(self, *, has_falling_times: bool) -> tuple[str, str] | None:
        """Return the location and the description of a doubt, once all sessions are counted."""
        ordering = self._ordering
        turn = "remove --reverse" if ordering.is_reversed else "add --reverse"
        if self._older is None:
            if self._tie and has_falling_times and not (self._forwards or ordering.is_reversed):
                cause = f"the rows of session {self._tie[1]!r} have one time, but the input's times run backwards"
                return self._tie[0], f"{cause}: {turn} if its newest messages come first, or else --column order="
            return None
        is_backwards = self._backwards >= 2 * self._forwards  # A shuffled input has about as many of each.
        if not ordering.is_chosen:
            # Sorting by time would mix up the hour that a change of the clocks repeats.
            column, by = ("NAME", "an id") if self._has_clock_change else (ordering.time_column, "time")
            option = shlex.quote(f"order={column}")
            fix = f": add --column {option} to sort the rows by {by}, or --column order= if only the times are wrong"
            if is_backwards:
                fix = f", and so are most rows: {turn}, and {fix[2:]}" if self._forwards else f", and no row is newer: {turn}"
            return self._older[0], f"this row is older than the previous one of session {self._older[1]!r}{fix}"
        if True in self._ties and not self._has_unsorted_session and (False in self._ties or not is_backwards):
            fix = f"only some sessions run backwards, so import those separately, and {turn} for them"
        elif is_backwards and self._ties.keys() != {False}:
            fix = f"{turn}, or sort by a column without equal values"
        else:
            return None
        if (tie := self._ties.get(True, self._tie)) is None:
            return None
        return tie[0], f"two rows of session {tie[1]!r} have the same order, and sorting would store them backwards: {fix}"

    def _place(self, session: str, row: Sequence[Any]) -> tuple[str, str]:
        return f"{self._labels[row[FILE]]} {row[NUMBER]}", session
