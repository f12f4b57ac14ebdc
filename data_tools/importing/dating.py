"""Finds a time for the messages that have none. It works on the tables of ``staging``. Rules:

1. A filler, or a row without a time, gets the time of the previous message of its session. At the start of a session, it gets
   the first time that follows. A time in the future is not passed on.
2. Only in a session without any time do the messages get the time of the import.
3. An assumed time is neither hashed nor compared, because it is no part of the input.
"""

from __future__ import annotations

import sqlite3
from time import time_ns
from typing import Final

from trilogue.data_tools.importing.findings import InputFindings

UNDATED_ROWS: Final = "rows without a time got the time of the previous row of their session, or else of the next one"
UNDATED_SESSIONS: Final = "no row of these sessions has a time in the past, so rows without one get the time of the import"
_TIME: Final = "coalesce(sent_at_us, order_time_us)"
_MESSAGES: Final = "messages m LEFT JOIN rows ON rows.rowid = m.row"


def assume_times(database: sqlite3.Connection, findings: InputFindings) -> None:
    """Fill the table `assumed_times`, and warn about the rows that lack a time although others have one."""
    [(rows, with_time, messages)] = database.execute(
        f"SELECT count(*), count({_TIME}), (SELECT count(*) FROM messages) FROM rows"
    )
    if not with_time or with_time == rows == messages:
        return
    now_us = time_ns() // 1000
    for (session,) in database.execute(f"SELECT DISTINCT m.session FROM {_MESSAGES} WHERE {_TIME} IS NULL"):
        _assume_in(database, findings, session, now_us)


def _assume_in(database: sqlite3.Connection, findings: InputFindings, session: str, now_us: int) -> None:
    own = f"FROM {_MESSAGES} WHERE m.session = ?"
    first = database.execute(f"SELECT {_TIME} {own} AND {_TIME} <= ? ORDER BY m.seq LIMIT 1", (session, now_us)).fetchone()
    if first is None:
        findings.warn(UNDATED_SESSIONS, session=session)
        return
    [known_us] = first
    for seq, is_row, time_us in database.execute(f"SELECT m.seq, m.row NOT NULL, {_TIME} {own} ORDER BY m.seq", (session,)):
        if time_us is None:
            database.execute("INSERT INTO assumed_times VALUES (?, ?, ?)", (session, seq, known_us))
            if is_row:
                findings.warn(UNDATED_ROWS, 1)
        elif time_us <= now_us:
            known_us = time_us
