"""Which of a SessionActor's clients are *light users*: they send or read a little, and wait for each response.

Pure: the time is passed in. A client that does bulk work asks every partition about them (`BULK`), and limits its work in
flight while there is one (``client.outbox.bulk_window``).

- **Light users.** A connection is a light user for `LIGHT_S` after it has sent or read something, unless it closes.
- **Heavy clients.** A connection is not a light user for `BULK_S` after it has declared bulk work. So a client does not yield
  to itself, and several heavy clients do not slow each other down.
- **Workers.** A worker is never a light user. Its load only follows that of other clients.
- **Notice.** A heavy client that was told of no light user is notified as soon as one appears.
"""

from collections.abc import Collection, Hashable
from typing import Any, Final

LIGHT_S: Final = 10.0
BULK_S: Final = 4.0


class LightUsers:
    def __init__(self) -> None:
        self._used_at: dict[Hashable, float] = {}
        self._bulk_until: dict[Hashable, float] = {}
        self._any_bulk_until = 0.0
        self._unaware: set[Hashable] = set()  # The heavy clients that know of no light user.

    def used(self, connection: Hashable, now_s: float) -> Collection[Any]:
        self._used_at[connection] = now_s
        if not self._unaware or now_s <= self._bulk_until.get(connection, 0.0):
            return ()
        unaware, self._unaware = self._unaware, set()
        return [other for other in unaware if now_s <= self._bulk_until[other]]

    def is_beside_bulk(self, connection: Hashable, now_s: float) -> bool:
        """Return whether another client does bulk work, and this one does not."""
        return now_s < self._any_bulk_until and now_s > self._bulk_until.get(connection, 0.0)

    def is_worker(self, connection: Hashable) -> None:
        self._bulk_until[connection] = float("inf")

    def declares_bulk(self, connection: Hashable, now_s: float) -> bool:
        """Record that the connection's client does bulk work, and return whether there is a light user."""
        self._any_bulk_until = now_s + BULK_S
        bulk_until = self._bulk_until
        bulk_until[connection] = max(now_s + BULK_S, bulk_until.get(connection, 0.0))
        if any(at > now_s - LIGHT_S and at > bulk_until.get(other, 0.0) for other, at in self._used_at.items()):
            return True
        self._unaware.add(connection)
        return False

    def lost(self, connection: Hashable) -> None:
        self._unaware.discard(connection)
        self._used_at.pop(connection, None)
        self._bulk_until.pop(connection, None)
