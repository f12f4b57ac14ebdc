"""Which of a SessionActor's clients are *light users*: they send or read a little, and wait for each response.

Pure: the time is passed in. A client that does bulk work asks every partition about them (`BULK`), and limits its work in
flight while there is one (``client.outbox.bulk_window``). Rules:

1. A connection is a light user for `LIGHT_S` after it has sent or read something, unless it closes.
2. A connection is not a light user for `BULK_S` after it has declared bulk work. So a client does not yield to itself, and
   several heavy clients do not slow each other down.
3. A worker is never a light user. Its load only follows that of other clients.
"""

from __future__ import annotations

from collections.abc import Hashable
from typing import Final

LIGHT_S: Final = 10.0
BULK_S: Final = 2.0


class LightUsers:
    """The recent activity of one SessionActor's connections."""

    def __init__(self) -> None:
        self.used_at: dict[Hashable, float] = {}  # The caller notes each request here, which spares the hot path a call.
        self._bulk_until: dict[Hashable, float] = {}

    def is_worker(self, connection: Hashable) -> None:
        """Record that the connection belongs to a worker (rule 3)."""
        self._bulk_until[connection] = float("inf")

    def declares_bulk(self, connection: Hashable, now_s: float) -> bool:
        """Record that the connection's client does bulk work, and return whether there is a light user."""
        bulk_until = self._bulk_until
        bulk_until[connection] = max(now_s + BULK_S, bulk_until.get(connection, 0.0))
        return any(at > now_s - LIGHT_S and at > bulk_until.get(other, 0.0) for other, at in self.used_at.items())

    def lost(self, connection: Hashable) -> None:
        """Forget a closed connection."""
        self.used_at.pop(connection, None)
        self._bulk_until.pop(connection, None)
