"""The dispatcher's part in change logs (``commits.state_log``). Pure. This continues the dispatcher's rules:

*States*
27. If a commit has a manifest, its state is loaded before a call begins. If that commit proves outdated, the newest is loaded.
28. A result's chunks are stored before its commit is written. If that fails, the commit is outdated (rule 2).
"""

from trilogue.actors.protocol.limits import Limits
from trilogue.commits.chunked_log import is_manifest, manifest_of, states_of, trimmed_before
from trilogue.commits.commit import GroupSessionNames
from trilogue.commits.state_log import StoredState, inline, next_write, snapshot
from trilogue.durable.workers.rules.effects import Effect, HandledSession, TrimSessionEffect, WriteChunksEffect
from trilogue.durable.workers.rules.state_cache import StateCache
from trilogue.values.collections.references import SplitState, State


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
        if state is former.state and is_manifest(packed):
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
        if stored is None or stored.packed != packed or not is_manifest(packed):
            handled.stored = None
            self.cache.drop(handled.session)
            manifest = manifest_of(packed)
        else:
            if isinstance(stored.state, SplitState):
                stored.state.forget_changes()
            handled.stored, manifest = stored, stored.manifest
            self.cache.put(handled.session, stored)
        seq = trimmed_before(former, manifest)
        return [TrimSessionEffect(states_of(self._names, handled.session), seq)] if seq else []
