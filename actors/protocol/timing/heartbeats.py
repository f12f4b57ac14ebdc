"""Chooses the stores that get a writer's next heartbeat, so that their number does not grow with the cluster. Pure.

A takeover asks only the replicas about heartbeats. Any other store can merely report a newer writer, so those take turns.
"""

from collections.abc import Collection, Iterable


class HeartbeatTargets:
    """The choices of one writer. Stores are identified by their keys."""

    def __init__(self) -> None:
        # Former replicas stay in this set. They would take rare heartbeats for late ones, and so delay a later takeover.
        self._regular: set[str] = set()
        self._turn = 0

    def choose(self, connected: Collection[str], replicas: Iterable[str], *, is_blocked: bool) -> list[str]:
        """Return some of the `connected` stores. A writer whose acks are blocked may be deposed, and so addresses all."""
        self._regular = self._regular.union(replicas).intersection(connected)
        others = [key for key in connected if key not in self._regular]
        if is_blocked or not others:
            return [*connected]
        self._turn = (self._turn + 1) % len(others)
        return [key for key in connected if key in self._regular or key == others[self._turn]]
