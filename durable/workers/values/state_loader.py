"""Loads states from their change logs into a worker's cache, without delaying the worker's other sessions."""

import asyncio
import contextlib
from typing import Final

from trilogue.actors.protocol.errors import TrilogueError
from trilogue.actors.protocol.format.handler_sessions import LogKind
from trilogue.actors.runtime.tasks import Tasks, shielded
from trilogue.client.commit_io.chunk_io import load_log, read_state
from trilogue.client.commit_io.partition_io import PartitionAccess, retry_forever
from trilogue.client.connection.routes import Divided
from trilogue.client.reading.bulk import SeqRange
from trilogue.commits.chunked_log import is_manifest, manifest_of, states_of, unread_log
from trilogue.commits.commit import GroupSessionNames, HandlerCommit
from trilogue.commits.state_log import StoredState
from trilogue.durable.states import views_in
from trilogue.durable.workers.rules.effects import LoadLogEffect
from trilogue.durable.workers.rules.state_cache import StateCache
from trilogue.values.collections.durable_dict import DurableDict
from trilogue.values.collections.references import SplitState
from trilogue.values.collections.stored import StoredDict

LARGE_LOG_BYTES: Final = 1 << 20
LARGE_LOADS_AT_ONCE_MAX: Final = 2
SMALL_LOADS_AT_ONCE_MAX: Final = 32
INDEXED_ON_DEMAND_ENTRIES_MAX: Final = 1_024


class StateLoader:
    """Serves all partitions of a worker. Requests for the same state share one load."""

    def __init__(self, tasks: Tasks, cached_bytes_max: int) -> None:
        self.cache = StateCache(cached_bytes_max)
        self._tasks = tasks
        self._loading: dict[tuple[int, str, bytes], asyncio.Future[StoredState | None]] = {}
        self._small = asyncio.Semaphore(SMALL_LOADS_AT_ONCE_MAX)
        self._large = asyncio.Semaphore(LARGE_LOADS_AT_ONCE_MAX)

    async def load(
        self, access: PartitionAccess, names: GroupSessionNames, session: str, kind: type, packed: bytes
    ) -> StoredState | None:
        """Return the state of the manifest `packed`, or None if its commit is outdated. `kind` is the state's class."""
        if (stored := self.cache.get(session, packed)) is not None:
            return stored
        if (done := self._loading.get((access.log, session, packed))) is None:
            done = self._loading[access.log, session, packed] = asyncio.get_running_loop().create_future()
            self._tasks.spawn(self._load(access, names, session, kind, packed), "trilogue-state")
        return await shielded(done)

    async def load_log(
        self, effect: LoadLogEffect, access: PartitionAccess, names: GroupSessionNames
    ) -> StoredState | HandlerCommit | None:
        """Return the response to the effect. All kinds of logs are loaded within the same bounds."""
        session, commit = effect.handled.session, effect.commit
        if effect.kind is LogKind.STATE:
            return await self.load(access, names, session, effect.handled.handler.state, commit.state)
        _, packed = unread_log(commit) or (None, b"")
        async with self._large if manifest_of(packed).cost_bytes >= LARGE_LOG_BYTES else self._small:
            return await load_log(access, names, session, commit, retry_forever)

    async def _load(self, access: PartitionAccess, names: GroupSessionNames, session: str, kind: type, packed: bytes) -> None:
        manifest = manifest_of(packed)
        async with self._large if manifest.cost_bytes >= LARGE_LOG_BYTES else self._small:
            try:
                stored = await read_state(access, names, session, packed, retry_forever)
            except Divided as divided:
                self._loading.pop((access.log, session, packed)).set_exception(divided)
                return
            if stored is not None and isinstance(stored.state, SplitState):
                await _build_indexes(kind, stored.state)
        if stored is not None and (isinstance(stored.state, SplitState) or not is_manifest(stored.state)):
            self.cache.put(session, stored)
        self._loading.pop((access.log, session, packed)).set_result(stored)
        if stored is not None and manifest.first_seq > 1:
            with contextlib.suppress(TrilogueError):  # The next load tries again.
                await _finish_trim(access, states_of(names, session), manifest.first_seq)


async def _build_indexes(kind: type, state: SplitState) -> None:
    """Decode the keys of large dicts now, in turns. The first lookup would do it at once."""
    if any(type(one) is StoredDict and one.length > INDEXED_ON_DEMAND_ENTRIES_MAX for one in state.collections.values()):
        with contextlib.suppress(Exception):  # This runs the user's code. The call meets the same error, and reports it.
            for view in views_in(kind, state):
                for _ in view._indexing() if isinstance(view, DurableDict) else ():
                    await asyncio.sleep(0)


async def _finish_trim(access: PartitionAccess, states: str, first_seq: int) -> None:
    """Trim the chunks that a snapshot has replaced, in case its writer has crashed before it could."""
    [runs] = await access.read([SeqRange(states, first_seq - 2, first_seq - 1)])
    if runs:
        await access.history.trim(states, first_seq)
