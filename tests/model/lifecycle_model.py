"""What a system must hold after sends, edits, deletions, retention, imports and moves. It imports nothing from trilogue."""

from collections import defaultdict
from dataclasses import dataclass, field, replace
from itertools import count

CALL = b"(a call)"
"""Stands for the body of a call, whose format the model does not know."""
EXPIRING = "log"
_IDENTITIES = count(1)


@dataclass(frozen=True)
class Row:
    sender: str
    body: bytes | None  # None if the message is erased.
    amount: int = 0  # What a call adds to its actor's balance.
    identity: int = field(default_factory=lambda: next(_IDENTITIES))  # A restore reuses seqs, but never these.


@dataclass
class Session:
    head: int = 0
    first: int = 1  # The first seq that is neither deleted nor trimmed.
    deleted: int = 0
    rows: dict[int, Row] = field(default_factory=dict)  # Trimmed rows stay, because an export may have them.
    keys: dict[str, int] = field(default_factory=dict)
    files: set[str] = field(default_factory=set)
    is_forgotten: bool = False  # A `forget` has followed one of its messages.
    had_erasure: bool = False

    def readable(self) -> dict[int, Row]:
        return {seq: row for seq, row in self.rows.items() if seq >= self.first}

    def balance(self, upto: float = float("inf")) -> int:
        return sum(row.amount for seq, row in self.rows.items() if seq <= upto)


Rows = dict[tuple[str, int], Row]


class Model:
    def __init__(self) -> None:
        self.sessions: dict[str, Session] = defaultdict(Session)
        self.positions: dict[str, int] = {}

    def append(self, name: str, row: Row, key: str | None = None) -> int:
        """Store the row and its handler's mail, and return the row's seq."""
        session = self.sessions[name]
        session.head += 1
        session.rows[session.head] = row
        if key:
            session.keys[key] = session.head
        if name == "order":
            self._mail(row)
        return session.head

    def _mail(self, order: Row) -> None:
        self.append("mail", Row("@shop/order", order.body))

    def edit(self, name: str, seq: int, body: bytes | None) -> None:
        rows = self.sessions[name].rows
        rows[seq] = replace(rows[seq], body=body)
        self.sessions[name].had_erasure |= body is None

    def delete(self, name: str, *, forgets: bool = False) -> None:
        old = self.sessions[name]
        old.is_forgotten |= forgets and old.head > 0
        if old.head > old.deleted:
            self.sessions[name] = replace(old, first=old.head + 1, deleted=old.head, rows={}, keys={})

    def expire(self, kept: int) -> None:
        session = self.sessions[EXPIRING]
        session.first = max(session.first, session.head - kept + 1)

    def import_file(self, name: str, file: str, rows: list[tuple[str, bytes]]) -> bool:
        """Return False for a conflict. Different files have no row in common."""
        session = self.sessions[name]
        if file in session.files:
            return True
        if session.head > session.deleted or session.is_forgotten or session.had_erasure:
            return False
        session.files.add(file)
        for sender, body in rows:
            self.append(name, Row(sender, body))
        return True

    def readable(self) -> Rows:
        return {(name, seq): row for name, session in self.sessions.items() for seq, row in session.readable().items()}

    def unread(self) -> dict[str, int]:
        return {
            name: sum(seq > position and row.body is not None for seq, row in self.sessions[name].readable().items())
            for name, position in self.positions.items()
        }

    def exported(self, earlier: Rows) -> Rows:
        """Return the rows of an export that had the rows `earlier`. It keeps trimmed messages, but not deleted ones."""
        kept = {(name, seq): self.sessions[name].rows.get(seq) for name, seq in earlier}
        return {place: row for place, row in kept.items() if row} | self.readable()

    def moved(self) -> Model:
        """Return the model of a new system that has imported an export of this one."""
        new = Model()
        new.positions = self.positions
        for name, session in self.sessions.items():
            has_erasure = any(row.body is None for row in session.rows.values())
            new.sessions[name] = replace(session, files=set(), is_forgotten=False, had_erasure=has_erasure)
        return new
