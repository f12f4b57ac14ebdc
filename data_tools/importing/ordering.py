"""Refuses an input whose order is in doubt.

Rows are sorted by their seqs, or else by the field `order` if the user names it, and otherwise keep the input's order.
"""

import sqlite3
from collections.abc import Iterable, Sequence
from typing import Final, NamedTuple

from trilogue.data_tools.importing.findings import InputFindings
from trilogue.data_tools.importing.sorting import FILE, IS_AT_CLOCK_CHANGE, NUMBER, SENT_AT_US, SEQ, SortedRows

HARMLESS_FILLERS_MAX: Final = 1_000


class Ordering(NamedTuple):
    """What the user has said about the order."""

    is_chosen: bool = False  # True if the order of rows without seqs is right, whatever their times.
    is_reversed: bool = False  # True if the input is read from its last row to its first.
    trusts_seqs: bool = True  # True if the seqs are known to be those of the messages.
    time_column: str = "sent_at"
    seq_column: str = "seq"

    def checked(self, session: str, portions: SortedRows, labels: Sequence[str], findings: InputFindings) -> SortedRows:
        """Pass on a session's rows. Raises `InvalidImport` if their times run backwards. `labels` are those of the files."""
        last_us = 0
        for rows in portions:
            for row in () if self.is_chosen else rows:
                if (time_us := row[SENT_AT_US]) is None or row[SEQ] or row[IS_AT_CLOCK_CHANGE]:
                    continue
                if time_us < last_us:
                    fix = f"add --column order={self.time_column} to sort the rows by time"
                    fix += ", or --column order= to keep their order"
                    fix += "; add --reverse if the newest messages come first" * (not self.is_reversed)
                    cause = f"this row is older than the previous one of session {session!r}: {fix}"
                    findings.problem(f"{labels[row[FILE]]} {row[NUMBER]}", cause)
                    findings.check()
                last_us = time_us
            yield rows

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
