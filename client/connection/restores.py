"""Notices that the system was restored from a backup while a client was open.

- The first start of a backup gives the system a new, random *restore id*, which its actors report in each handshake. Nothing
  else changes the id. Unlike an epoch, it also tells two restores of one backup apart.
- A restored system reuses seqs, frames, epochs and layouts, so all that the client and its program know may be wrong. A client
  therefore serves one restore id. It uses no connection that reports another one, and ends with `ProofOfLoss`.
"""

from collections.abc import Callable
from typing import Final

from trilogue.actors.net.connection import Connection
from trilogue.actors.protocol.errors import ProofOfLoss
from trilogue.actors.protocol.format.marks import NO_SETBACKS, Setbacks

RESTORED: Final = (
    "the system was restored from a backup, so messages that this client has sent or read may be gone, and their seqs are used "
    "again: open a new client, and do not continue from seqs or call handles that are newer than the backup"
)


class RestoreWatch:
    def __init__(self) -> None:
        self.restore_id: str | None = None  # None until an actor has been reached, and "" if the system was never restored.
        self.has_noticed = False
        self.setbacks = NO_SETBACKS  # As far as the writers have reported them.
        self.salt = 0  # `SessionConfig.salt`, likewise.
        self.listeners: list[Callable[[], object]] = []  # Called once, when a restore is noticed.

    def admits(self, connection: Connection, cluster: str | None) -> bool:
        """Return whether the client may use a new connection. `cluster` is the id of the client's system, if it is known."""
        if not self.has_noticed and cluster in (None, connection.peer_info.get("cluster")):
            reported = connection.peer_info.get("restore")
            if self.restore_id is None:
                self.restore_id = reported
            elif reported not in (None, self.restore_id):
                self.has_noticed = True
                for notify in self.listeners:
                    notify()
            if not self.has_noticed:
                self.learn(connection.peer_info.get("setbacks"))
                self.salt = self.salt or connection.peer_info.get("salt", 0)
        return not self.has_noticed

    def learn(self, setbacks: object) -> None:
        self.setbacks = self.setbacks.including(Setbacks.of(setbacks))

    def check(self) -> None:
        if self.has_noticed:
            raise ProofOfLoss(RESTORED)
