"""Decides the order of each session's rows, and whether their seqs are kept. It queries the table `rows` of ``staging``. Rules:

1. Rows with seqs are sorted by seq. Others are sorted by the field `order` if the user names it, and else keep their order.
2. An input without seqs whose times run backwards lists its newest messages first, and is reversed.
3. Seqs that count across the sessions, like a broker's offsets, only give the order.
4. Missing seqs become permanent fillers, so an input with far more of them than rows is refused.

Rules 3 and 4 do not apply if the seqs are known to be those of the messages.
"""

from __future__ import annotations

import sqlite3
from typing import Final, NamedTuple

from trilogue.cluster.importing.findings import InputFindings

BACKWARD_STEPS_PER_FORWARD_STEP_MIN: Final = 20
"""An input is reversed despite a few steps forward in time, because the clocks of senders differ."""
HARMLESS_FILLERS_MAX: Final = 1_000
_STEPS: Final = """
    SELECT total(step > 0), total(step < 0)
    FROM (SELECT sent_at_us - lag(sent_at_us) OVER (PARTITION BY session ORDER BY seq, place, rowid) AS step FROM rows{})
"""
_RANGES: Final = """
    SELECT count(*), total(rows), total(high - low + 1 - rows), total(low < highest_before), max(high) - min(low) + 1
    FROM (
        SELECT *, max(high) OVER (ORDER BY low ROWS BETWEEN UNBOUNDED PRECEDING AND 1 PRECEDING) AS highest_before
        FROM (SELECT min(seq) AS low, max(seq) AS high, count(*) AS rows FROM rows WHERE seq NOT NULL GROUP BY session)
    )
"""


class Ordering(NamedTuple):
    """What is done to the rows after they are sorted by rule 1."""

    is_reversed: bool = False
    drops_seqs: bool = False


def choose_ordering(database: sqlite3.Connection, findings: InputFindings, *, has_order: bool, trusts_seqs: bool) -> Ordering:
    """Apply the rules. `has_order` is true if the user has chosen the order of rows without seqs."""
    [(rows, with_seq, with_time)] = database.execute("SELECT count(*), count(seq), count(sent_at_us) FROM rows")
    if with_seq:
        return Ordering(drops_seqs=not trusts_seqs and _count_across(database, findings, rows))
    return Ordering(is_reversed=bool(with_time) and not has_order and _is_newest_first(database, findings, with_time < rows))


def _is_newest_first(database: sqlite3.Connection, findings: InputFindings, lacks_times: bool) -> bool:
    # The order decides the markers, so this must not change: a row without a time hides the step across it.
    [(forward, backward)] = database.execute(_STEPS.format(""))
    if backward and backward >= forward * BACKWARD_STEPS_PER_FORWARD_STEP_MIN:
        findings.warn("the input lists its newest messages first, so it was reversed; to keep its order, add --column order=")
        return True
    if lacks_times:
        [(_, backward)] = database.execute(_STEPS.format(" WHERE sent_at_us NOT NULL"))
    if not backward:
        return False
    fix = "to sort them, name the column of the times with --column order=NAME"
    findings.warn(f"rows are older than the previous row of their session, and keep the input's order; {fix}", int(backward))
    return False


def _count_across(database: sqlite3.Connection, findings: InputFindings, all_rows: int) -> bool:
    [(sessions, rows, missing, overlaps, span)] = database.execute(_RANGES)
    keep = "if these are the messages' seqs, add --column seq=seq"
    if sessions > 1 and database.execute("SELECT count(DISTINCT seq) FROM rows").fetchone() == (all_rows,):
        if overlaps or span == rows:
            findings.warn(
                f"seq counts across the sessions, so it only gives the order, and each session is numbered anew; {keep}"
            )
            return True
        fix = "if it counts across them, add --column seq= --column order=NAME"
        findings.warn(f"no two sessions share a seq, and each begins at its own first seq; {fix}")
    if missing > max(rows, HARMLESS_FILLERS_MAX):
        cause = f"{missing:,.0f} seqs are missing between {rows:,.0f} rows, so it seems to count across sessions"
        findings.problem("the column of the seqs", f"{cause}: sort by it with --column seq= --column order=NAME; {keep}")
    return False
