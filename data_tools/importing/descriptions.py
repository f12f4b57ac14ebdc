"""An export as an import reads it, and the sessions that it describes (``export.sessions``)."""

from collections.abc import Callable, Iterator
from typing import Any, Final, NamedTuple

from trilogue.actors.protocol.errors import InvalidImport
from trilogue.actors.protocol.format.records import Properties
from trilogue.data_tools.export.formats import DAMAGED
from trilogue.data_tools.export.manifest import ExportManifest
from trilogue.data_tools.export.sessions import ERASED_CRC, ExportedEdit, ExportedSession, read_session_page
from trilogue.data_tools.export.target import ExportTarget
from trilogue.data_tools.importing.temporary_database import TemporaryDatabase

_TABLES: Final = """
    CREATE TABLE sessions (
        name TEXT PRIMARY KEY, first_seq, last_seq, creator, content_type TEXT, closed, after, life, revision
    ) WITHOUT ROWID;
    CREATE TABLE edits (session TEXT, seq, revision, body_crc, form, PRIMARY KEY (session, seq)) WITHOUT ROWID;
"""


class ImportedExport(NamedTuple):
    """`is_wanted` is false for a session that the import leaves out."""

    target: ExportTarget
    manifest: ExportManifest
    is_wanted: Callable[[str], bool]

    def read[Content](self, reader: Callable[[ExportTarget, str], Content], path: str, what: str) -> Content:
        """Read a note. If it is unreadable, raise an `InvalidImport` that says `what` the note does."""
        try:
            return reader(self.target, path)
        except DAMAGED as error:
            raise InvalidImport(f"{self.target.name}: {path} {what}, but {error}: export again") from None


class Descriptions(TemporaryDatabase):
    """It is empty until `read` is called."""

    def __init__(self) -> None:
        super().__init__(_TABLES)
        self.count = 0

    def read(self, export: ImportedExport) -> None:
        for path in export.manifest.session_files:
            page = export.read(read_session_page, path, "describes the sessions")
            sessions = [
                (one.name, one.first_seq, one.last_seq, one.creator, *one.properties)
                for one in page.sessions
                if export.is_wanted(one.name)
            ]
            self._database.executemany("INSERT OR REPLACE INTO sessions VALUES (?, ?, ?, ?, ?, ?, ?, ?, ?)", sessions)
            self._database.executemany("INSERT OR REPLACE INTO edits VALUES (?, ?, ?, ?, ?)", page.edits)
            self.count += len(sessions)

    def of(self, session: str) -> ExportedSession | None:
        if not self.count:
            return None
        found = self._database.execute("SELECT * FROM sessions WHERE name = ?", (session,)).fetchone()
        return _session(found) if found else None

    def sessions(self) -> Iterator[ExportedSession]:
        return map(_session, self._database.execute("SELECT * FROM sessions ORDER BY name"))

    def edits(self, session: str) -> Iterator[ExportedEdit]:
        """Yield the session's edits, in the order in which they were made."""
        query = "SELECT * FROM edits WHERE session = ? ORDER BY revision"
        return map(ExportedEdit._make, self._database.execute(query, (session,)))

    @property
    def has_edits(self) -> bool:
        return self._has("SELECT 1 FROM edits")

    def edited(self) -> list[str]:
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
