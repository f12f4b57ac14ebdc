"""The validated input of an import, grouped by session in a temporary SQLite file, so that memory stays bounded.

The input is read only once, so it may be a pipe, and later changes to it do no harm. SQLite removes the temporary file even
after a crash. Rules:

1. If a session's rows have seqs, the rows are sorted by seq. Rows without seqs get the seqs 1, 2, 3, … in the order of the
   input.
2. A missing seq between two rows gets a *filler*, which is imported as an erased message.
3. A message's *fingerprint* is a hash of that message and all earlier ones in its session. Two inputs therefore have the same
   fingerprint at a seq only if they have the same messages up to that seq.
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
from trilogue.cluster.importing.rows import Findings, Row

IMPORT_SENDER: Final = "import"
"""The sender name for what the import itself adds: fillers for missing seqs, progress markers and edits (``loading``)."""
FILLERS_PER_SESSION_MAX: Final = 100_000
SESSIONS_PER_QUERY: Final = 1024
_FINGERPRINT_BYTES: Final = (OUTBOX_ID_HEX_DIGITS - len(RELAYED)) // 2
_TABLES: Final = """
    PRAGMA journal_mode = OFF;
    PRAGMA cache_size = -32768;
    CREATE TABLE rows (file, number, session TEXT, seq, sender TEXT, is_written, sent_at_us, body, headers);
    CREATE TABLE messages (session TEXT, seq, fingerprint, row, PRIMARY KEY (session, seq)) WITHOUT ROWID;
    CREATE TABLE sessions (name TEXT PRIMARY KEY, first_seq, last_seq, head) WITHOUT ROWID;
    CREATE TABLE edits (session TEXT, seq, PRIMARY KEY (session, seq)) WITHOUT ROWID;
"""
_MESSAGES: Final = """
    SELECT m.seq, fingerprint, sender, is_written, sent_at_us, body, coalesce(headers, x'')
    FROM messages m LEFT JOIN rows ON rows.rowid = m.row
"""


class StagedSession(NamedTuple):
    """A session of the input. Its messages up to the seq `head` are already in the target system."""

    name: str
    first_seq: int
    last_seq: int
    head: int


class StagedMessage(NamedTuple):
    """A message of the input, with its final seq."""

    seq: int
    fingerprint: bytes
    sender: str | None  # None for a filler
    is_written: bool
    sent_at_us: int | None
    body: bytes | None
    headers: bytes  # packed


class Staging:
    """The staged input of one import. Its methods raise `sqlite3.Error` if the temporary directory is full."""

    def __init__(self, findings: Findings) -> None:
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
        self._database.executemany("INSERT INTO rows VALUES (?, ?, ?, ?, ?, ?, ?, ?, ?)", values)

    def arrange(self, on_message: Callable[[], object]) -> None:
        """Give every row its seq, and a hash of its session up to that row. Conflicting seqs are recorded as input errors."""
        database = self._database
        database.execute("CREATE INDEX in_order ON rows (session, seq)")
        rows = database.execute(
            "SELECT session, rowid, file, number, seq, sender, sent_at_us, body, headers FROM rows ORDER BY session, seq, rowid"
        )
        for session, own in groupby(rows, itemgetter(0)):
            database.executemany("INSERT INTO messages VALUES (?, ?, ?, ?)", self._numbered(session, own, on_message))
        database.execute("INSERT INTO sessions SELECT session, min(seq), max(seq), 0 FROM messages GROUP BY session")
        [(self.session_count,)] = database.execute("SELECT count(*) FROM sessions")

    def _numbered(self, session: str, rows: Iterable[Any], on_message: Callable[[], object]) -> Iterator[tuple[Any, ...]]:
        # The import markers (``loading``) in existing logs depend on this hash, so it must never change.
        chain = hashlib.blake2b(digest_size=_FINGERPRINT_BYTES)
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
                self._findings.note("missing seqs between a session's rows became erased messages", len(missing))
            for filler in missing:
                chain.update(msgpack.packb(filler))
                yield session, filler, chain.digest(), None
            chain.update(msgpack.packb((seq, sender, sent_at_us, body, headers)))
            yield session, seq, chain.digest(), rowid
            last_seq = seq
            previous = where
            has_seqs = bool(given_seq)
            self.message_count += 1
            on_message()

    def sessions(self) -> Iterator[StagedSession]:
        """Yield the sessions in name order. `set_head` may be called meanwhile."""
        query, above = "SELECT * FROM sessions WHERE name > ? ORDER BY name LIMIT ?", ""
        while page := self._database.execute(query, (above, SESSIONS_PER_QUERY)).fetchall():
            sessions = list(map(StagedSession._make, page))
            yield from sessions
            above = sessions[-1].name

    def set_head(self, session: str, head: int) -> None:
        """Record that the system has the session's messages up to the seq `head`."""
        self._database.execute("UPDATE sessions SET head = ? WHERE name = ?", (head, session))

    def messages(self, session: str, after: int) -> Iterator[StagedMessage]:
        """Yield the session's messages after the seq `after`, in order."""
        query = f"{_MESSAGES} WHERE m.session = ? AND m.seq > ? ORDER BY m.seq"
        return map(StagedMessage._make, self._database.execute(query, (session, after)))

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
