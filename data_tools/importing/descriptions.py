"""The sessions that an export describes (``export.sessions``), in a temporary SQLite file, so that memory stays bounded."""

import sqlite3
from collections.abc import Callable, Iterator
from typing import Any, Final

from trilogue.actors.protocol.errors import InvalidImport
from trilogue.actors.protocol.format.records import Properties
from trilogue.data_tools.export.formats import DAMAGED
from trilogue.data_tools.export.manifest import ExportManifest
from trilogue.data_tools.export.sessions import ERASED_CRC, ExportedEdit, ExportedSession, read_session_page
from trilogue.data_tools.export.target import ExportTarget

_TABLES: Final = """
    PRAGMA journal_mode = OFF;
    CREATE TABLE sessions (
        name TEXT PRIMARY KEY, first_seq, last_seq, creator, content_type TEXT, closed, after, life, revision
    ) WITHOUT ROWID;
    CREATE TABLE edits (session TEXT, seq, revision, body_crc, form, PRIMARY KEY (session, seq)) WITHOUT ROWID;
"""


class Descriptions:
    """It is empty until `read` is called. Its methods raise `sqlite3.Error` if the temporary directory is full."""

    def __init__(self) -> None:
        # `terminal.run` may use this connection from another thread.
        self._database = sqlite3.connect("", check_same_thread=False)
        self._database.executescript(_TABLES)
        self.count = 0

    def close(self) -> None:
        """Remove the temporary file."""
        self._database.close()

    def read(self, target: ExportTarget, manifest: ExportManifest, is_wanted: Callable[[str], bool]) -> None:
        """Add the export's sessions that `is_wanted` accepts. Raises `InvalidImport` if a file is unreadable."""
        for path in manifest.session_files:
            try:
                page = read_session_page(target, path)
            except DAMAGED as error:
                raise InvalidImport(f"{target.name}: {path} describes the sessions, but {error}: export again") from None
            sessions = [
                (one.name, one.first_seq, one.last_seq, one.creator, *one.properties)
                for one in page.sessions
                if is_wanted(one.name)
            ]
            self._database.executemany("INSERT OR REPLACE INTO sessions VALUES (?, ?, ?, ?, ?, ?, ?, ?, ?)", sessions)
            self._database.executemany("INSERT OR REPLACE INTO edits VALUES (?, ?, ?, ?, ?)", page.edits)
            self.count += len(sessions)

    def of(self, session: str) -> ExportedSession | None:
        """Return the session's description, or None if it has none."""
        if not self.count:
            return None
        found = self._database.execute("SELECT * FROM sessions WHERE name = ?", (session,)).fetchone()
        return _session(found) if found else None

    def sessions(self) -> Iterator[ExportedSession]:
        """Yield all descriptions, in name order."""
        return map(_session, self._database.execute("SELECT * FROM sessions ORDER BY name"))

    def edits(self, session: str) -> Iterator[ExportedEdit]:
        """Yield the session's edits, in the order in which they were made."""
        query = "SELECT * FROM edits WHERE session = ? ORDER BY revision"
        return map(ExportedEdit._make, self._database.execute(query, (session,)))

    @property
    def has_edits(self) -> bool:
        return self._database.execute("SELECT 1 FROM edits").fetchone() is not None

    def edited(self) -> list[str]:
        """Return the sessions that have edits."""
        return [name for (name,) in self._database.execute("SELECT DISTINCT session FROM edits")]

    def replaced(self, session: str, first_seq: int, last_seq: int) -> list[int]:
        """Return the seqs in this inclusive range whose edits have a body."""
        query = "SELECT seq FROM edits WHERE session = ? AND seq BETWEEN ? AND ? AND body_crc != ?"
        return [seq for (seq,) in self._database.execute(query, (session, first_seq, last_seq, ERASED_CRC))]

    def drop_edit(self, present: ExportedEdit) -> None:
        """Forget the message's edit if it is this one, whatever its revision."""
        query = "DELETE FROM edits WHERE session = ? AND seq = ? AND body_crc = ? AND form = ?"
        self._database.execute(query, (present.session, present.seq, present.body_crc, present.form))


def _session(row: Any) -> ExportedSession:
    name, first_seq, last_seq, creator, content_type, closed, *numbers = row
    return ExportedSession(name, first_seq, last_seq, Properties(content_type, bool(closed), *numbers), creator)
