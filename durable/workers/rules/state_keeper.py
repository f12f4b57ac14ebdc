"""The ``dispatcher``'s part in the chunked logs of states, journals and timers (``commits.chunked_log``), and their cache.
Pure.

- A commit's record logs are read before its next event is chosen, and its state before a call begins. If that commit proves
  outdated, the newest is loaded. If chunks of the newest are missing from a record log, the session is parked.
- New chunks are stored before their commit is written. If that fails, the commit counts as a conflict.
- A session stays busy until its spent chunks are trimmed. So the next worker trims them if this one crashes.

A cached entry is valid for every commit that has the same manifest.
"""

from operator import attrgetter
from typing import Any, Final, NamedTuple

from trilogue.actors.protocol.caches import BoundedCache
from trilogue.actors.protocol.format.handler_sessions import LogKind
from trilogue.actors.protocol.limits import Limits
from trilogue.commits import chunked_log
from trilogue.commits.chunked_log import MISSING_JOURNAL, manifest_of, trimmed_before
from trilogue.commits.commit import GroupSessionNames, HandlerCommit, Parked, RecordLogs
from trilogue.commits.state_log import StoredState, inline, next_write, snapshot
from trilogue.commits.timers import TimerIndex, UnreadTimers
from trilogue.durable.workers.rules.effects import Effect, HandledSession, TrimSessionEffect, WriteChunksEffect
from trilogue.values.collections.references import SplitState, State, root_of

STATE_OVERHEAD_BYTES: Final = 2_048
INDEXED_TIMER_OVERHEAD_BYTES: Final = 384


class _Entry(NamedTuple):
    manifest: bytes
    value: Any
    size_bytes: int


class StateCache:
    """Keeps the most recently used states and timers of all partitions, by session. A busy session holds its own anyway."""

    def __init__(self, bytes_max: int) -> None:
        self._entries = BoundedCache[tuple[str, LogKind], _Entry](bytes_max, attrgetter("size_bytes"))

    def get(self, session: str, packed: bytes) -> StoredState | None:
        stored: StoredState | None = self._get(session, LogKind.STATE, packed)
        return stored

    def put(self, session: str, stored: StoredState) -> None:
        logged_bytes = 0 if stored.logged_root is root_of(stored.state) else len(stored.logged_root)
        size_bytes = stored.size_bytes + logged_bytes + 2 * len(stored.packed) + STATE_OVERHEAD_BYTES
        self._entries.put((session, LogKind.STATE), _Entry(stored.packed, stored, size_bytes))

    def get_timers(self, session: str, manifest: bytes) -> TimerIndex | None:
        timers: TimerIndex | None = self._get(session, LogKind.TIMERS, manifest)
        return timers

    def put_timers(self, session: str, logs: RecordLogs | None) -> None:
        if logs is None or (timers := logs.logged_timers) is None:
            self.drop(session, LogKind.TIMERS)
        else:
            size_bytes = timers.size_bytes + INDEXED_TIMER_OVERHEAD_BYTES * len(timers) + len(logs.timers)
            self._entries.put((session, LogKind.TIMERS), _Entry(logs.timers, timers, size_bytes))

    def drop(self, session: str, kind: LogKind = LogKind.STATE) -> None:
        self._entries.drop((session, kind))

    def _get(self, session: str, kind: LogKind, manifest: bytes) -> Any:
        entry = self._entries.use((session, kind))
        return None if entry is None or entry.manifest != manifest else entry.value


class StateKeeper:
    """Keeps `HandledSession.stored` equal to the state of the session's commit."""

    def __init__(self, names: GroupSessionNames, limits: Limits, cache: StateCache) -> None:
        self.cache = cache
        self._names = names
        self._limits = limits

    def state_of(self, handled: HandledSession, packed: bytes) -> State | None:
        """Return the state of the manifest `packed`, or None if it must be loaded."""
        if handled.stored is None or handled.stored.packed != packed:
            handled.stored = self.cache.get(handled.session, packed)
        return None if handled.stored is None else handled.stored.state

    def prepare(
        self, handled: HandledSession, packed: bytes, state: State, *, must_log: bool = False
    ) -> StoredState | WriteChunksEffect:
        """Return the stored form of the state that follows the commit's `packed` one, or the chunks to write first."""
        former = handled.stored if handled.stored is not None and handled.stored.packed == packed else inline(packed)
        if state is former.state and chunked_log.is_manifest(packed):
            return former
        write = next_write(former, state, self._limits)
        if write is None and must_log and state:
            write = snapshot(state, self._limits)
        if write is None:
            assert isinstance(state, bytes)
            return inline(state)
        return WriteChunksEffect(handled, handled.number, write) if write.appends else write.stored({})

    def committed(self, handled: HandledSession, before: bytes, packed: bytes) -> list[Effect]:
        """Note that a commit with the state `packed` has replaced one with the state `before`."""
        if packed == before:
            return []
        former = manifest_of(before) if handled.stored is None or handled.stored.packed != before else handled.stored.manifest
        stored, handled.next_stored = handled.next_stored, None
        if stored is None or stored.packed != packed or not chunked_log.is_manifest(packed):
            handled.stored = None
            self.cache.drop(handled.session)
            manifest = manifest_of(packed)
        else:
            if isinstance(stored.state, SplitState):
                stored.state.forget_changes()
            handled.stored, manifest = stored, stored.manifest
            self.cache.put(handled.session, stored)
        seq = trimmed_before(former, manifest)
        return [TrimSessionEffect(chunked_log.states_of(self._names, handled.session), seq)] if seq else []


def with_cached_timers(cache: StateCache, session: str, commit: HandlerCommit) -> HandlerCommit:
    index = cache.get_timers(session, commit.logs.timers) if commit.logs and commit.logs.logged_timers is None else None
    return commit if index is None else chunked_log.with_index(commit, index)


def parked_without_log(commit: HandlerCommit, now_us: int) -> HandlerCommit:
    if isinstance(commit.timers, UnreadTimers):
        parked = Parked(chunked_log.MISSING_TIMERS, now_us, commit.cursor)
    else:
        parked = Parked(MISSING_JOURNAL, now_us, commit.cursor + (not commit.steps_timer), commit.steps_timer, attempts=1)
    return commit._replace(parked=parked, claim=None)
