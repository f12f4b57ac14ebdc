"""The validated input of an import, grouped by session in a temporary SQLite file, so that memory stays bounded.

The input is read only once, so it may be a pipe, and later changes to it do no harm. SQLite removes the temporary file even
after a crash. Rules:

1. A session's rows are sorted (``ordering``). Rows without seqs then get the seqs 1, 2, 3, …
2. A missing seq between two rows gets a *filler*, which is imported as an erased message.
3. A message's *fingerprint* is a hash of that message and all earlier ones in its session. Two inputs therefore have the same
   fingerprint at a seq only if they have the same messages up to that seq. It hashes a value's former text (``old_json``).
"""

from __future__ import annotations

import hashlib
import sqlite3
from collections.abc import Callable, Iterable, Iterator
from itertools import groupby
from operator import itemgetter
from typing import Any, Final, NamedTuple

import msgpack

from trilogue.actors.protocol.ids import OUTBOX_ID_HEX_DIGITS, RELAYED
from trilogue.data_tools.importing.dating import assume_times
from trilogue.data_tools.importing.findings import InputFindings
from trilogue.data_tools.importing.ordering import Ordering
from trilogue.data_tools.importing.rows import Row

FILLERS_PER_SESSION_MAX: Final = 100_000
SESSIONS_PER_QUERY: Final = 1024
FINGERPRINT_BYTES: Final = (OUTBOX_ID_HEX_DIGITS - len(RELAYED)) // 2
FILLED: Final = "missing seqs between a session's rows became erased messages"
_TABLES: Final = """
    PRAGMA journal_mode = OFF;
    PRAGMA cache_size = -32768;
    CREATE TABLE rows (
        file, number, session TEXT, seq, sender TEXT, is_written, sent_at_us, place, body, headers, former_body, former_headers,
        large_arguments, outbox_id TEXT, order_time_us, is_at_clock_change
    );
    CREATE TABLE messages (session TEXT, seq, fingerprint, row, PRIMARY KEY (session, seq)) WITHOUT ROWID;
    CREATE TABLE sessions (
        name TEXT PRIMARY KEY, first_seq, last_seq, has_seqs,
        done DEFAULT 0, head DEFAULT 0, shift DEFAULT 0, life DEFAULT 0, is_revived DEFAULT 0, was_completed DEFAULT 0
    ) WITHOUT ROWID;
    CREATE TABLE assumed_times (session TEXT, seq, time_us, PRIMARY KEY (session, seq)) WITHOUT ROWID;
    CREATE TABLE edits (session TEXT, seq, PRIMARY KEY (session, seq)) WITHOUT ROWID;
"""
_IN_ORDER: Final = "CREATE INDEX IF NOT EXISTS in_order ON rows (session, seq, place)"
_MESSAGES: Final = """
    SELECT m.seq, fingerprint, sender, is_written, sent_at_us, body, coalesce(headers, x''), former_body, former_headers,
        outbox_id, coalesce(
            sent_at_us, order_time_us, (SELECT time_us FROM assumed_times t WHERE t.session = m.session AND t.seq = m.seq)
        )
    FROM messages m LEFT JOIN rows ON rows.rowid = m.row
"""


class SessionPlan(NamedTuple):
    """What must be stored of a session (``planning``)."""

    done: int  # The input's messages after this seq are missing in the system.
    head: int = 0  # The session's last seq in the system.
    shift: int = 0  # A message's seq in the system exceeds its seq in the input by this much.
    life: int = 0
    is_revived: bool = False
    was_completed: bool = False  # True if an earlier life of the session has had the whole input.


_PLAN: Final = ", ".join(f"{field} = ?" for field in SessionPlan._fields)


class StagedSession(NamedTuple):
    """A session of the input. `has_seqs` is false if the import has numbered its rows."""

    name: str
    first_seq: int
    last_seq: int
    has_seqs: bool
    plan: SessionPlan


class StagedMessage(NamedTuple):
    """A message of the input, with its final seq."""

    seq: int
    fingerprint: bytes
    sender: str | None  # None for a filler
    is_written: bool
    sent_at_us: int | None
    body: bytes | None
    headers: bytes  # packed
    former_body: bytes | None = None  # as in `Row`
    former_headers: bytes | None = None
    outbox_id: str | None = None  # as in `Row`, and None for a filler
    dated_us: int | None = None  # The send time to store (``dating``), or None for the time of the import.


def filler(seq: int, dated_us: int | None = None) -> StagedMessage:
    """Return a filler for a seq below the input's first one."""
    return StagedMessage(seq, b"", None, False, None, None, b"", dated_us=dated_us)


def _session(row: Any) -> StagedSession:
    name, first_seq, last_seq, has_seqs, *plan = row
    return StagedSession(name, first_seq, last_seq, has_seqs, SessionPlan(*plan))


class Staging:
    """The staged input of one import. Its methods raise `sqlite3.Error` if the temporary directory is full."""

    def __init__(self, findings: InputFindings) -> None:
        self._findings = findings
        # `terminal.run` may use this connection from another thread.
        self._database = sqlite3.connect("", check_same_thread=False)
        self._database.executescript(_TABLES)
        self._labels: list[str] = []
        self.session_count = self.message_count = 0

    def close(self) -> None:
        """Remove the temporary file."""
        self._database.close()

    def add(self, label: str, rows: Iterable[tuple[int, Row]]) -> None:
        """Add the (line or row number, row) pairs of one file."""
        file = len(self._labels)
        self._labels.append(label)
        values = ((file, number, *row) for number, row in rows)
        columns = (
            "file, number, session, seq, sender, is_written, sent_at_us, body, headers, place, former_body, former_headers, "
            "large_arguments, outbox_id, order_time_us, is_at_clock_change"
        )
        self._database.executemany(f"INSERT INTO rows ({columns}) VALUES (?, ?{', ?' * len(Row._fields)})", values)

    def drop_fractions(self, field: str) -> None:
        """Change the ids such as 42.0 to 42, in the field "session" or "sender"."""
        self._database.execute(
            f"UPDATE rows SET {field} = substr({field}, 1, length({field}) - 2) WHERE {field} GLOB '*[0-9].0'"
        )

    def arrange(self, on_message: Callable[[], object], ordering: Ordering = Ordering()) -> None:  # noqa: B008
        """Give every row its seq, and a hash of its session up to that row. Conflicting seqs are recorded as input errors."""
        database = self._database
        database.execute(_IN_ORDER)
        if doubt := ordering.doubt(database, self._labels):
            self._findings.problem(*doubt)
        self._findings.check()
        hashed = "sender, sent_at_us, coalesce(former_body, body), coalesce(former_headers, headers)"
        rows = database.execute(
            f"SELECT session, rowid, file, number, seq, {hashed} FROM rows ORDER BY session, {ordering.keys}"
        )
        for session, own in groupby(rows, itemgetter(0)):
            database.executemany("INSERT INTO messages VALUES (?, ?, ?, ?)", self._numbered(session, own, on_message))
        assume_times(database, self._findings)
        has_seqs = "(SELECT seq NOT NULL FROM rows WHERE rows.session = m.session LIMIT 1)"
        database.execute(
            "INSERT INTO sessions (name, first_seq, last_seq, has_seqs) "
            f"SELECT session, min(seq), max(seq), {has_seqs} FROM messages m GROUP BY session"
        )
        [(self.session_count,)] = database.execute("SELECT count(*) FROM sessions")

    def _numbered(self, session: str, rows: Iterable[Any], on_message: Callable[[], object]) -> Iterator[tuple[Any, ...]]:
        # The import markers (``markers``) in existing logs depend on this hash, so it must never change.
        chain = hashlib.blake2b(digest_size=FINGERPRINT_BYTES)
        last_seq = 0
        fillers = 0
        previous = ""
        has_seqs = None
        for _, rowid, file, number, given_seq, sender, sent_at_us, body, headers in rows:
            where, seq = f"{self._labels[file]} {number}", given_seq or last_seq + 1
            missing = range(last_seq + 1 if last_seq else seq, seq)
            fillers += len(missing)
            problem = ""
            if has_seqs is False and given_seq:
                problem = f"this row of session {session!r} has a seq, but {previous} has none"
            elif seq == last_seq:
                problem = f"seq {seq} of session {session!r} is also in {previous}"
            elif fillers > FILLERS_PER_SESSION_MAX:
                problem = f"session {session!r} continues with seq {seq} after {last_seq}, but at most "
                problem += f"{FILLERS_PER_SESSION_MAX:,} seqs may be missing between its rows: export into a new directory"
            if problem:
                self._findings.problem(where, problem)
                return
            if missing:
                self._findings.warn(FILLED, len(missing))
            for missing_seq in missing:
                chain.update(msgpack.packb(missing_seq))
                yield session, missing_seq, chain.digest(), None
            chain.update(msgpack.packb((seq, sender, sent_at_us, body, headers)))
            yield session, seq, chain.digest(), rowid
            last_seq = seq
            previous = where
            has_seqs = bool(given_seq)
            self.message_count += 1
            on_message()

    def sessions(self) -> Iterator[StagedSession]:
        """Yield the sessions in name order. `set_plan` may be called meanwhile."""
        query, above = "SELECT * FROM sessions WHERE name > ? ORDER BY name LIMIT ?", ""
        while page := self._database.execute(query, (above, SESSIONS_PER_QUERY)).fetchall():
            sessions = [*map(_session, page)]
            yield from sessions
            above = sessions[-1].name

    def set_plan(self, session: str, plan: SessionPlan) -> None:
        """Record what must be stored of the session."""
        self._database.execute(f"UPDATE sessions SET {_PLAN} WHERE name = ?", (*plan, session))

    def message(self, session: str, seq: int) -> StagedMessage:
        """Return one message."""
        [found] = self._database.execute(f"{_MESSAGES} WHERE m.session = ? AND m.seq = ?", (session, seq))
        return StagedMessage._make(found)

    def messages(self, session: str, after: int) -> Iterator[StagedMessage]:
        """Yield the session's messages after the seq `after`, in order."""
        query = f"{_MESSAGES} WHERE m.session = ? AND m.seq > ? ORDER BY m.seq"
        return map(StagedMessage._make, self._database.execute(query, (session, after)))

    def large_arguments(self, session: str, seq: int) -> bytes | None:
        """Return the value to which a message refers, or None if the input lacks it."""
        query = "SELECT large_arguments FROM messages m JOIN rows ON rows.rowid = m.row WHERE m.session = ? AND m.seq = ?"
        [(value,)] = self._database.execute(query, (session, seq))
        return None if value is None else bytes(value)

    def rows_upto(self, session: str, seq: int) -> int:
        """Count the session's input rows up to this seq. Fillers do not count."""
        [(rows,)] = self._database.execute("SELECT count(row) FROM messages WHERE session = ? AND seq <= ?", (session, seq))
        return int(rows)

    def add_edit(self, session: str, seq: int) -> None:
        """Record that the system has an outdated body for this message."""
        self._database.execute("INSERT INTO edits VALUES (?, ?)", (session, seq))

    def edits(self, session: str) -> Iterator[StagedMessage]:
        """Yield the session's messages for which `add_edit` was called."""
        query = f"{_MESSAGES} WHERE m.session = ?1 AND m.seq IN (SELECT seq FROM edits WHERE session = ?1)"
        return map(StagedMessage._make, self._database.execute(query, (session,)))

    def new_from(self, senders: str) -> Iterator[tuple[str, bytes | None]]:
        """Yield (sender, body) in the sessions that get new messages, sorted by sender. `senders` is a glob pattern."""
        query = """
            SELECT sender, body FROM rows CROSS JOIN sessions ON name = session
            WHERE sender GLOB ? AND done < last_seq ORDER BY sender
        """
        return self._database.execute(query, (senders,))

    def first_rows(self, count: int) -> list[tuple[str, StagedMessage]]:
        """Return (session, message) for the input's first rows that must be stored, with their seqs in the system."""
        query = """
            SELECT m.session, m.seq, shift FROM messages m CROSS JOIN sessions ON name = m.session
            WHERE m.seq > done AND row NOT NULL ORDER BY row LIMIT ?
        """
        found = sorted(self._database.execute(query, (count,)))
        return [(session, self.message(session, seq)._replace(seq=seq + shift)) for session, seq, shift in found]
