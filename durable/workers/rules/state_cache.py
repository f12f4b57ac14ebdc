"""A worker's states and timers that have logs. An entry is valid for every commit that has the same manifest. Pure."""

from collections import OrderedDict
from typing import Any, Final, NamedTuple

from trilogue.actors.protocol.format.handler_sessions import LogKind
from trilogue.commits.commit import RecordLogs
from trilogue.commits.state_log import StoredState
from trilogue.commits.timers import TimerIndex
from trilogue.values.collections.references import root_of

STATE_OVERHEAD_BYTES: Final = 2_048
INDEXED_TIMER_OVERHEAD_BYTES: Final = 384


class _Entry(NamedTuple):
    manifest: bytes
    value: Any
    size_bytes: int


class StateCache:
    """Keeps the most recently used states and timers of all partitions, by session. A busy session holds its own anyway."""

    def __init__(self, bytes_max: int) -> None:
        self._bytes_max = bytes_max
        self._entries: OrderedDict[tuple[str, LogKind], _Entry] = OrderedDict()
        self.size_bytes = 0

    def get(self, session: str, packed: bytes) -> StoredState | None:
        """Return the state of a commit whose `state` field is `packed`, if it is cached."""
        stored: StoredState | None = self._get(session, LogKind.STATE, packed)
        return stored

    def put(self, session: str, stored: StoredState) -> None:
        """Replace the session's state."""
        logged_bytes = 0 if stored.logged_root is root_of(stored.state) else len(stored.logged_root)
        size_bytes = stored.size_bytes + logged_bytes + 2 * len(stored.packed) + STATE_OVERHEAD_BYTES
        self._put(session, LogKind.STATE, _Entry(stored.packed, stored, size_bytes))

    def get_timers(self, session: str, manifest: bytes) -> TimerIndex | None:
        """Return the timers of the log with this manifest, if they are cached."""
        timers: TimerIndex | None = self._get(session, LogKind.TIMERS, manifest)
        return timers

    def put_timers(self, session: str, logs: RecordLogs | None) -> None:
        """Replace the session's timers by those of a stored commit's logs, if it has any."""
        if logs is None or (timers := logs.logged_timers) is None:
            self.drop(session, LogKind.TIMERS)
        else:
            size_bytes = timers.size_bytes + INDEXED_TIMER_OVERHEAD_BYTES * len(timers) + len(logs.timers)
            self._put(session, LogKind.TIMERS, _Entry(logs.timers, timers, size_bytes))

    def drop(self, session: str, kind: LogKind = LogKind.STATE) -> None:
        """Forget the session's state, or its timers."""
        if (entry := self._entries.pop((session, kind), None)) is not None:
            self.size_bytes -= entry.size_bytes

    def _get(self, session: str, kind: LogKind, manifest: bytes) -> Any:
        entry = self._entries.get((session, kind))
        if entry is None or entry.manifest != manifest:
            return None
        self._entries.move_to_end((session, kind))
        return entry.value

    def _put(self, session: str, kind: LogKind, entry: _Entry) -> None:
        self.drop(session, kind)
        self._entries[session, kind] = entry
        self.size_bytes += entry.size_bytes
        while self.size_bytes > self._bytes_max:
            self.drop(*next(iter(self._entries)))
