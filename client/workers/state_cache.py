"""A worker's states that have change logs. A cached state is valid for every commit that has the same manifest. Pure."""

from __future__ import annotations

from collections import OrderedDict
from typing import Final

from trilogue.client.durable.state_log import StoredState

CACHED_STATES_BYTES_MAX: Final = 512 << 20
STATE_OVERHEAD_BYTES: Final = 2_048


class StateCache:
    """Keeps the most recently used states of all partitions, by session. A busy session holds its state anyway."""

    def __init__(self) -> None:
        self._states: OrderedDict[str, StoredState] = OrderedDict()
        self.size_bytes = 0

    def get(self, session: str, packed: bytes) -> StoredState | None:
        """Return the state of a commit whose `state` field is `packed`, if it is cached."""
        stored = self._states.get(session)
        if stored is None or stored.packed != packed:
            return None
        self._states.move_to_end(session)
        return stored

    def put(self, session: str, stored: StoredState) -> None:
        """Replace the session's state."""
        self.drop(session)
        self._states[session] = stored
        self.size_bytes += _memory_bytes(stored)
        while self.size_bytes > CACHED_STATES_BYTES_MAX:
            self.drop(next(iter(self._states)))

    def drop(self, session: str) -> None:
        """Forget the session's state."""
        if (stored := self._states.pop(session, None)) is not None:
            self.size_bytes -= _memory_bytes(stored)


def _memory_bytes(stored: StoredState) -> int:
    return stored.size_bytes + len(stored.logged_root) + 2 * len(stored.packed) + STATE_OVERHEAD_BYTES
