"""Refuses an input whose order is in doubt. It queries the table `rows` of ``staging``.

Rows are sorted by their seqs, or else by the field `order` if the user names it, and otherwise keep the input's order.
"""

from __future__ import annotations

import sqlite3
from typing import Final, NamedTuple

HARMLESS_FILLERS_MAX: Final = 1_000
_BACKWARD_STEP: Final = """
    SELECT file, number, session FROM (
        SELECT file, number, session, sent_at_us - lag(sent_at_us) OVER (PARTITION BY session ORDER BY {}) AS step
        FROM rows WHERE sent_at_us NOT NULL AND seq IS NULL AND NOT is_at_clock_change
    ) WHERE step < 0 LIMIT 1
"""
_RANGES: Final = """
    SELECT count(*), total(rows), total(high - low + 1 - rows)
    FROM (SELECT min(seq) AS low, max(seq) AS high, count(*) AS rows FROM rows WHERE seq NOT NULL GROUP BY session)
"""


class Ordering(NamedTuple):
    """What the user has said about the order."""

    is_chosen: bool = False  # True if the order of rows without seqs is right, whatever their times.
    is_reversed: bool = False  # True if the input is read from its last row to its first.
    trusts_seqs: bool = True  # True if the seqs are known to be those of the messages.
    time_column: str = "sent_at"
    seq_column: str = "seq"

    @property
    def keys(self) -> str:
        """The SQL that sorts the rows of one session."""
        return "seq, place, rowid" + " DESC" * self.is_reversed

    def doubt(self, database: sqlite3.Connection, labels: list[str]) -> tuple[str, str] | None:
        """Return the location and the description of a doubt, if there is one. `labels` are those of the files."""
        if not self.is_chosen and (step := database.execute(_BACKWARD_STEP.format(self.keys)).fetchone()):
            file, number, session = step
            fix = f"add --column order={self.time_column} to sort the rows by time, or --column order= to keep their order"
            fix += "; add --reverse if the newest messages come first" * (not self.is_reversed)
            return f"{labels[file]} {number}", f"this row is older than the previous one of session {session!r}: {fix}"
        if self.trusts_seqs:
            return None
        [(sessions, rows, missing)] = database.execute(_RANGES)
        if sessions > 1 and database.execute("SELECT count(DISTINCT seq) FROM rows").fetchone() == (rows,):
            cause = "no two sessions share a seq"
        elif missing > max(rows, HARMLESS_FILLERS_MAX):  # Each missing seq would become a permanent filler.
            cause = f"{missing:,.0f} seqs are missing between {rows:,.0f} rows"
        else:
            return None
        trusted = "seq" if self.seq_column == "seq" else f"./{self.seq_column}"
        fix = f"sort by it with --column seq= --column order={self.seq_column}"
        fix += f"; if these are the messages' seqs, add --column seq={trusted}"
        return "the column of the seqs", f"{cause}, so it seems to count across sessions: {fix}"
