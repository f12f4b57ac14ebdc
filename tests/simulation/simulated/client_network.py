"""Network faults for clients: a link that flaps, and a link that accepts data but delivers nothing.

This module tracks which clients are cut off and until when. It records each connection attempt and each response in the
history, so that the checker can count attempts.
"""

from typing import Any

from simulated.scheduler import Link, Process


class ClientNetwork:
    """The client network faults of one run. With `bad`, clients use the product's ``backoff``, and their attempts are
    counted."""

    def __init__(self, world: Any, bad: bool) -> None:
        self.world = world
        self.bad = bad
        self._down: set[str] = set()
        self._silent_until: dict[str, int] = {}

    def restore(self) -> None:
        """Restore connectivity for all clients."""
        self._down.clear()
        self._silent_until.clear()

    def begun(self, client: Process) -> float:
        """Record a connection attempt, and return the jitter for the client's next backoff."""
        if not self.bad:
            return 0.0
        self.world.history.append(("begun", self.world.now, client.name))
        return float(self.world.rng.random())

    def answered(self, client: Any) -> None:
        """Record that a client received a response."""
        if self.bad:
            client.pace.answered()
            self.world.history.append(("answered", self.world.now, client.name))

    def is_up(self, client: Process) -> bool:
        """Return whether the client's network is up."""
        return client.name not in self._down

    def connected(self, client: Process, link: Link) -> None:
        """Register a client's new connection, and stall it if the client's network is stalled."""
        self._silence(link, self._silent_until.get(client.name, 0))

    def down(self, client: Process) -> None:
        """Cut the client's connections and refuse new ones."""
        self._down.add(client.name)
        for link in list(client.links):
            link.cut()

    def up(self, name: str) -> None:
        """Allow the client to connect again."""
        self._down.discard(name)

    def stall(self, client: Process, until: int) -> None:
        """Stall the client's traffic in both directions until the time `until`. New connections still succeed."""
        self._silent_until[client.name] = until
        for link in client.links:
            self._silence(link, until)

    def _silence(self, link: Link, until: int) -> None:
        if until > self.world.now:
            link.stall(0, until)
            link.stall(1, until)
