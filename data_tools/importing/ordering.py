"""Refuses an input whose order is in doubt.

Rows are sorted by their seqs, or else by the field `order` if the user names it, and otherwise keep the input's order.
"""

import shlex
import sqlite3
from collections.abc import Iterable, Sequence
from typing import Any, Final, NamedTuple

from trilogue.data_tools.importing.sorting import FILE, INDEX, IS_AT_CLOCK_CHANGE, NUMBER, ORDER, SENT_AT_US, SEQ, SortedRows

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
