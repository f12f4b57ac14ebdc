"""The validated input of an import, grouped by session. It is read only once, so it may be a pipe, or change later.

A session's rows are sorted (``sorting``), and those without seqs then get 1, 2, 3, … If the rows have the seqs 1 and 3, then 2
gets a *filler*, which is imported as an erased message. The messages are stored as *pages*, which are packed lists of a bounded
size.

A message's *fingerprint* is a hash of that message and all earlier ones in its session. Two inputs therefore have the same
fingerprint at a seq only if they have the same messages up to that seq. It hashes a value's former text (``old_json``).
"""

import hashlib
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import partial
from heapq import nsmallest
from itertools import chain
from time import time_ns
from typing import Any, Final, NamedTuple

import msgpack

from trilogue.actors.protocol.ids import OUTBOX_ID_HEX_DIGITS, RELAYED
from trilogue.actors.protocol.limits import KIB
from trilogue.data_tools.importing.findings import InputFindings
from trilogue.data_tools.importing.sorting import FILE, MEMORY_BYTES, NUMBER, DirectionCheck, Ordering, RowSorter, SortedRows
from trilogue.data_tools.importing.temporary_database import TemporaryDatabase

UNDATED_ROWS: Final = "rows without a time got the time of the previous row of their session, or else of the next one"
UNDATED_SESSIONS: Final = "no row of these sessions has a time in the past, so rows without one get the time of the import"


class Dating:
    """Dates the fillers and undated rows of one session. `times_us` yields the time of each of its messages, or None.

    Each gets the time of the previous message, or at the start the first time that follows. A time in the future is not passed
    on. An assumed time is neither hashed nor compared, because it is no part of the input.
    """

    def __init__(self, session: str, times_us: Iterable[int | None], now_us: int, findings: InputFindings) -> None:
        self._now_us = now_us
        self._findings = findings
        self._known_us = next((one for one in times_us if one is not None and one <= now_us), None)
        if self._known_us is None:
            findings.warn(UNDATED_SESSIONS, session=session)

    def completed(self, times_us: Sequence[int | None], are_rows: Sequence[bool]) -> list[int | None]:
        """Return the times of the session's next messages. `are_rows` is false for a filler."""
        completed = []
        for time_us, is_row in zip(times_us, are_rows, strict=True):
            if time_us is None and is_row and self._known_us is not None:
                self._findings.warn(UNDATED_ROWS, 1)
            elif time_us is not None and time_us <= self._now_us:
                self._known_us = time_us
            completed.append(self._known_us if time_us is None else time_us)
        return completed


FILLERS_PER_SESSION_MAX: Final = 100_000
SESSIONS_PER_QUERY: Final = 1024
PAGE_MESSAGES_MAX: Final = 512
PAGE_BYTES: Final = 256 * KIB
FINGERPRINT_BYTES: Final = (OUTBOX_ID_HEX_DIGITS - len(RELAYED)) // 2
FILLED: Final = "missing seqs between a session's rows became erased messages"
_TABLES: Final = """
    PRAGMA cache_size = -32768;
    CREATE TABLE pages (session TEXT, last_seq, rows, data);
    CREATE INDEX by_seq ON pages (session, last_seq, rows);
    CREATE TABLE sessions (
        name TEXT PRIMARY KEY, first_seq, last_seq, has_seqs, fingerprint,
        done DEFAULT 0, head DEFAULT 0, shift DEFAULT 0, life DEFAULT 0, is_revived DEFAULT 0, was_completed DEFAULT 0
    ) WITHOUT ROWID;
    CREATE TABLE undated (session TEXT);
    CREATE TABLE from_handlers (sender TEXT, session TEXT, body);
    CREATE TABLE edits (session TEXT, seq, PRIMARY KEY (session, seq)) WITHOUT ROWID;
"""


class SessionPlan(NamedTuple):
    """What must be stored of a session (``loading``)."""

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
    fingerprint: bytes  # of its last message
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
    dated_us: int | None = None  # The send time to store, or None for the time of the import.
    row: int | None = None  # The index of its row in the input (``sorting``).


def filler(seq: int, dated_us: int | None = None) -> StagedMessage:
    """Return a filler for a seq below the input's first one."""
    return StagedMessage(seq, b"", None, False, None, None, b"", dated_us=dated_us)


def _session(row: Any) -> StagedSession:
    name, first_seq, last_seq, has_seqs, fingerprint, *plan = row
    return StagedSession(name, first_seq, last_seq, has_seqs, fingerprint, SessionPlan(*plan))


_message: Final[Callable[[Any], StagedMessage]] = partial(tuple.__new__, StagedMessage)


def _page(data: bytes) -> list[StagedMessage]:
    return [*map(_message, msgpack.unpackb(data, use_list=False))]


class Staging(TemporaryDatabase):
    def __init__(
        self, findings: InputFindings, memory_bytes: int = MEMORY_BYTES, page_messages_max: int = PAGE_MESSAGES_MAX
    ) -> None:
        self._findings = findings
        self._page_messages_max = page_messages_max
        super().__init__(_TABLES)
        self._sorter = RowSorter(self._database, memory_bytes)
        self._pack = msgpack.Packer().pack
        self._labels: list[str] = []
        self.session_count = self.message_count = 0

    def add(self, label: str, numbers: Sequence[int], rows: Sequence[tuple[Any, ...]]) -> None:
        """Add the next `Row`s of the file with this label, with their line or row numbers."""
        if self._labels[-1:] != [label]:
            self._labels.append(label)
        if rows:
            self._sorter.add(len(self._labels) - 1, numbers, rows)

    def drop_fractions(self, field: str) -> None:
        self._sorter.drop_fractions(field)

    def arrange(self, on_step: Callable[[], object], ordering: Ordering = Ordering()) -> None:  # noqa: B008
        """Give every row its seq, and a hash of its session up to that row. Conflicting seqs are recorded as input errors."""
        findings, sessions = self._findings, partial(self._sorter.sessions, is_reversed=ordering.is_reversed)
        checks_seqs = self._sorter.has_seqs and not ordering.trusts_seqs
        if checks_seqs and (doubt := ordering.doubt_about_seqs(sessions(), self._database)):
            findings.problem(*doubt)
        findings.check()
        direction = DirectionCheck(ordering, self._labels)
        for session, rows in sessions():
            self._number(session, direction.counted(session, rows), on_step)
            self.session_count += 1
        if doubt := direction.doubt(has_falling_times=self._sorter.has_falling_times):
            findings.problem(*doubt)
        now_us = time_ns() // 1000
        for (session,) in self._database.execute("SELECT session FROM undated"):
            self._date(session, now_us)

    def _number(self, session: str, portions: SortedRows, on_step: Callable[[], object]) -> None:
        # The import markers (``loading``) in existing logs depend on this hash, so it must never change.
        hashed = hashlib.blake2b(digest_size=FINGERPRINT_BYTES)
        update, digest, pack = hashed.update, hashed.digest, self._pack
        page: list[tuple[Any, ...]] = []
        first_seq = last_seq = fillers = page_fillers = size_bytes = 0
        previous: Sequence[Any] = ()
        has_seqs = is_undated = False

        def store() -> None:
            nonlocal page_fillers, size_bytes
            rows = len(page) - page_fillers
            self._database.execute("INSERT INTO pages VALUES (?, ?, ?, ?)", (session, page[-1][0], rows, pack(page)))
            self.message_count += rows
            page_fillers = size_bytes = 0
            page.clear()
            on_step()

        for row in chain.from_iterable(portions):
            given, _, index, _, _, sent_us, _, sender, is_written, body, headers, former_body, former_headers, id_, order_us = (
                row
            )
            seq = given or last_seq + 1
            if not first_seq:
                first_seq, has_seqs = seq, bool(given)
            elif given and (seq != last_seq + 1 or not has_seqs):
                fillers += max(seq - 1 - last_seq, 0)
                if problem := self._seq_problem(session, previous, has_seqs, last_seq, seq, fillers):
                    self._findings.problem(self._where(row), problem)
                    break
                self._findings.warn(FILLED, seq - 1 - last_seq)
                is_undated = True
                for missing in range(last_seq + 1, seq):
                    if len(page) >= self._page_messages_max:
                        store()
                    update(pack(missing))
                    page.append(filler(missing)._replace(fingerprint=digest()))
                    page_fillers += 1
            if len(page) >= self._page_messages_max or size_bytes >= PAGE_BYTES:
                store()
            hashed_body = body if former_body is None else former_body
            update(packed := pack((seq, sender, sent_us, hashed_body, headers if former_headers is None else former_headers)))
            size_bytes += len(packed)
            if (dated_us := order_us if sent_us is None else sent_us) is None:
                is_undated = True
            page.append(
                (seq, digest(), sender, is_written, sent_us, body, headers, former_body, former_headers, id_, dated_us, index)
            )
            if sender[0] == "@":
                self._database.execute("INSERT INTO from_handlers VALUES (?, ?, ?)", (sender, session, body))
            last_seq, previous = seq, row
        store()
        values = session, first_seq, last_seq, has_seqs, digest()
        self._database.execute(
            "INSERT INTO sessions (name, first_seq, last_seq, has_seqs, fingerprint) VALUES (?,?,?,?,?)", values
        )
        if is_undated and self._sorter.has_times:
            self._database.execute("INSERT INTO undated VALUES (?)", (session,))

    def _where(self, row: Sequence[Any]) -> str:
        return f"{self._labels[row[FILE]]} {row[NUMBER]}"

    def _seq_problem(self, session: str, previous: Sequence[Any], has_seqs: bool, last_seq: int, seq: int, fillers: int) -> str:
        if not has_seqs:
            return f"this row of session {session!r} has a seq, but {self._where(previous)} has none"
        if seq == last_seq:
            return f"seq {seq} of session {session!r} is also in {self._where(previous)}"
        if fillers > FILLERS_PER_SESSION_MAX:
            problem = f"session {session!r} continues with seq {seq} after {last_seq}, but at most "
            return f"{problem}{FILLERS_PER_SESSION_MAX:,} seqs may be missing between its rows: export into a new directory"
        return ""

    def _date(self, session: str, now_us: int) -> None:
        dating = Dating(session, (one.dated_us for one in self.messages(session, 0)), now_us, self._findings)
        for page in self._pages(session, 0):
            times_us = dating.completed([one.dated_us for one in page], [one.row is not None for one in page])
            dated = [(*one[:-2], time_us, one.row) for one, time_us in zip(page, times_us, strict=True)]
            query = "UPDATE pages SET data = ? WHERE session = ? AND last_seq = ?"
            self._database.execute(query, (self._pack(dated), session, page[-1].seq))

    def _pages(self, session: str, after: int) -> Iterator[list[StagedMessage]]:
        query = "SELECT data FROM pages WHERE session = ? AND last_seq > ? ORDER BY last_seq"
        return (_page(data) for (data,) in self._database.execute(query, (session, after)))

    def sessions(self) -> Iterator[StagedSession]:
        """Yield the sessions in name order. `set_plan` may be called meanwhile."""
        query, above = "SELECT * FROM sessions WHERE name > ? ORDER BY name LIMIT ?", ""
        while page := self._database.execute(query, (above, SESSIONS_PER_QUERY)).fetchall():
            sessions = [*map(_session, page)]
            yield from sessions
            above = sessions[-1].name

    def set_plan(self, session: str, plan: SessionPlan) -> None:
        self._database.execute(f"UPDATE sessions SET {_PLAN} WHERE name = ?", (*plan, session))

    def message(self, session: str, seq: int) -> StagedMessage:
        return next(self.messages(session, seq - 1))

    def messages(self, session: str, after: int) -> Iterator[StagedMessage]:
        return chain.from_iterable(page[max(after + 1 - page[0].seq, 0) :] for page in self._pages(session, after))

    def large_arguments(self, message: StagedMessage) -> bytes | None:
        """Return the value to which a message refers, or None if the input lacks it."""
        return None if message.row is None else self._sorter.large_arguments(message.row)

    def rows_upto(self, session: str, seq: int) -> int:
        """Count the session's input rows up to this seq. Fillers do not count."""
        [(rows,)] = self._database.execute("SELECT total(rows) FROM pages WHERE session = ? AND last_seq <= ?", (session, seq))
        return int(rows) + sum(one.seq <= seq and one.row is not None for one in next(self._pages(session, seq), ()))

    def add_edit(self, session: str, seq: int) -> None:
        """Record that the system has an outdated body for this message."""
        self._database.execute("INSERT INTO edits VALUES (?, ?)", (session, seq))

    def edits(self, session: str) -> Iterator[StagedMessage]:
        """Yield the session's messages for which `add_edit` was called."""
        page: list[StagedMessage] = []
        for (seq,) in self._database.execute("SELECT seq FROM edits WHERE session = ? ORDER BY seq", (session,)):
            if not page or page[-1].seq < seq:
                page = next(self._pages(session, seq - 1))
            yield page[seq - page[0].seq]

    def new_from_handlers(self) -> Iterator[tuple[str, bytes | None]]:
        """Yield (sender, body) in the sessions that get new messages, for the senders that begin with "@", sorted by sender."""
        query = (
            "SELECT sender, body FROM from_handlers CROSS JOIN sessions ON name = session WHERE done < last_seq ORDER BY sender"
        )
        return self._database.execute(query)

    def first_rows(self, count: int) -> list[tuple[str, StagedMessage]]:
        """Return (session, message) for the input's first rows that must be stored, with their seqs in the system."""
        new = (
            (one.row, session.name, session.plan.shift, one)
            for session in self.sessions()
            for one in self.messages(session.name, session.plan.done)
            if one.row is not None
        )
        return sorted((name, one._replace(seq=one.seq + shift)) for _, name, shift, one in nsmallest(count, new))
