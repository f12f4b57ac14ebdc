"""What a commit keeps after an import has placed it (``data_tools.importing.states``). Pure. Rules:

1. An imported message has the sender id and the time of its import. If it was still waiting in the old system, the commit says
   how it had arrived there. It then runs as it would have: with its sends, its replies, its restrictions and its time.
2. An event from the old system gets the stamp (``setbacks``) that it had there, so its keys stay the same.
3. Workers drop all this once no waiting or failed call needs it.
"""

from collections.abc import Sequence
from enum import IntEnum
from typing import Final, NamedTuple

from trilogue.actors.protocol.ids import IMPORTED_ID, OUTBOX_ID_HEX_DIGITS, RELAYED, has_epochs, is_handler_id, is_imported_id

ARRIVALS_MAX: Final = 4_096


class SenderKind(IntEnum):
    """All that a worker infers from a sender id, besides the sender's name. The values are stored."""

    CLIENT = 0
    HANDLER = 1
    MUTATION = 2
    IMPORT = 3

    @classmethod
    def of(cls, sender_id: str) -> SenderKind:
        """Return the kind of a sender id."""
        if is_handler_id(sender_id):
            return cls.HANDLER
        return cls.MUTATION if has_epochs(sender_id) else cls.IMPORT if is_imported_id(sender_id) else cls.CLIENT

    @property
    def outbox_id(self) -> str:
        """An outbox id of this kind."""
        return _OUTBOX_IDS[self]


_OUTBOX_IDS: Final = {
    SenderKind.CLIENT: "f" * OUTBOX_ID_HEX_DIGITS,
    SenderKind.HANDLER: "2".zfill(OUTBOX_ID_HEX_DIGITS),
    SenderKind.MUTATION: RELAYED.ljust(OUTBOX_ID_HEX_DIGITS, "0"),
    SenderKind.IMPORT: IMPORTED_ID,
}

type Arrivals = Sequence[Sequence[int]]
"""[last seq, `SenderKind`, stored_at_us] for each run of the waiting messages, in order (rule 1)."""


class Moved(NamedTuple):
    """The order of the fields is the stored format."""

    source: str  # The id of the old system.
    number: int  # The commit that the import has written. A later one shows that this system has changed the state.
    version: int  # The number of the commit in the old system.
    digest: bytes  # Of all that was imported with the commit.
    upto: int  # The session's last imported seq.
    setbacks: Sequence[int] = ()  # Those of the old system, followed by its salt if it has one (``handlers.keys``).
    arrivals: Arrivals = ()
    until_us: int = 0  # A failed call from the old system may be resumed until this time.

    def after(self, cursor: int, now_us: int) -> Moved | None:
        """Return what a commit with this cursor still needs (rule 3)."""
        arrivals = [one for one in self.arrivals if one[0] > cursor]
        return self._replace(arrivals=arrivals) if arrivals or now_us < self.until_us else None
