"""The temporary SQLite files in which an import keeps what would not fit into memory."""

import sqlite3


class TemporaryDatabase:
    """A file that SQLite removes at `close`, and even after a crash. Queries raise `sqlite3.Error` if `TMPDIR` is full."""

    def __init__(self, tables: str) -> None:
        self._database = sqlite3.connect("", check_same_thread=False)  # `terminal.run` may use it from another thread.
        self._database.executescript(f"PRAGMA journal_mode = OFF; {tables}")

    def close(self) -> None:
        self._database.close()

    def _has(self, query: str, *arguments: object) -> bool:
        return self._database.execute(query, arguments).fetchone() is not None
