"""Moves a worker's large values, without delaying its other sessions: those of calls (``call_values``), and states.

- A call with large arguments is the first event of its handler call. They are read in its task, before it begins.
- Reads begin in order, while at most `transfers_bytes_max` are being read or wait to be written. A larger value is read alone.
- A write never waits for a read, and neither waits for a handler. So the bound cannot cause a deadlock.
- The reference of a restricted caller is not followed, because it could name the value of another caller.

A worker keeps the large bodies and outcomes of read-only calls in pools, while they are moved (``calls.large_calls``):

- A value is found only with its actor's session and its token.
- A pool admits a new value only while it holds less than `held_pool_bytes`. Bodies and outcomes have separate pools, so that a
  call never waits for itself. The outcomes of restricted callers have a third pool, and such callers cannot send a large body.
- A value that is not used for `IDLE_TICKS_MAX` ticks is dropped, unless its call is running. Ticks are counted instead of
  seconds, so that nothing expires because the worker was blocked.
"""

import asyncio
import contextlib
from collections.abc import Awaitable, Callable, Coroutine, Iterator, Sequence
from contextvars import Context
from dataclasses import dataclass
from enum import Enum, auto
from functools import partial
from typing import Any, Final, NamedTuple

from trilogue.actors.protocol.errors import TrilogueError
from trilogue.actors.protocol.format.handler_sessions import LogKind
from trilogue.actors.protocol.limits import Limits
from trilogue.actors.protocol.sequencing.restricted_calls import is_restricted
from trilogue.actors.runtime.tasks import Tasks, shielded
from trilogue.client.calls.large_calls import BUSY, DROP, GET, LOST, PIECE_BYTES_MAX, PUT, TransferStep, held_outcome
from trilogue.client.commit_io.chunk_io import load_log, read_state
from trilogue.client.commit_io.partition_io import PartitionAccess, retry_forever
from trilogue.client.connection.routes import Divided
from trilogue.client.direct.value_store import LEASE_S, ValueStore
from trilogue.client.reading.bulk import SeqRange
from trilogue.commits.calls.call_messages import SCHEDULE, SEND, Arguments, unpack_call
from trilogue.commits.calls.continuations import CONTINUED
from trilogue.commits.calls.large_values import ValueRef, ref_of_call
from trilogue.commits.calls.outcomes import VALUE
from trilogue.commits.chunked_log import is_manifest, manifest_of, states_of, unread_log
from trilogue.commits.commit import GroupSessionNames, HandlerCommit
from trilogue.commits.state_log import StoredState
from trilogue.durable.replay.call_values import REFERENCE_MARK, ValueWrite
from trilogue.durable.states import views_in
from trilogue.durable.workers.rules.effects import CallHandlerEffect, LoadLogEffect
from trilogue.durable.workers.rules.state_keeper import StateCache
from trilogue.values.collections.durable_dict import DurableDict
from trilogue.values.collections.references import SplitState
from trilogue.values.collections.stored import StoredDict
from trilogue.values.value_format import VALUE_BYTES_MAX

WRITES_AT_ONCE_MAX: Final = 8  # For each commit.
IDLE_TICKS_MAX: Final = 10
LARGE_LOG_BYTES: Final = 1 << 20
LARGE_LOADS_AT_ONCE_MAX: Final = 2
SMALL_LOADS_AT_ONCE_MAX: Final = 32
INDEXED_ON_DEMAND_ENTRIES_MAX: Final = 1_024


class ValueRead[T](NamedTuple):
    """A value of `actor` that a call needs. Unless `seq` is 0, the value must be kept for as long as that message."""

    actor: str
    ref: ValueRef
    read: Callable[[ValueStore, str, ValueRef], Coroutine[Any, Any, T | None]]  # The store's method for this form of value.
    seq: int = 0


def first_read_of(effect: CallHandlerEffect) -> ValueRead[Arguments] | None:
    """Return what must be read before the call's first event."""
    commit, seq = effect.commit, 0
    if effect.handled.handler.runner is None:
        return None
    if effect.timer:
        _, body = commit.timers[effect.timer]
    else:
        seq, run = commit.cursor + 1, effect.runs[0]
        body = run.bodies[seq - run.first_seq]
    if REFERENCE_MARK not in body or (call := unpack_call(body)) is None or (ref := ref_of_call(call)) is None:
        return None
    if call.kind > (SCHEDULE if seq else SEND):  # The timer of a repeating call only sets other timers.
        return None
    if seq and is_restricted(run.sender_id, run.headers[seq - run.first_seq] if run.headers else b""):
        return None
    # The first attempt has noted the use, unless its code could not read the call.
    has_run = bool(commit.steps) or (commit.parked is not None and not commit.parked.awaits_code)
    has_run = has_run and CONTINUED not in call.arguments  # A continuation has steps before its first attempt.
    return ValueRead(effect.handled.session, ref, ValueStore.read_arguments, 0 if has_run else seq)


class ValueTransfers:
    """Serves all partitions of a worker. Requests are retried until the system responds."""

    def __init__(self, store: ValueStore, tasks: Tasks, limits: Limits) -> None:
        self._limits = limits
        self._store = store
        self._tasks = tasks
        self._under_way_bytes = 0
        self._next_read = asyncio.Lock()
        self._freed = asyncio.Event()

    async def read[T](self, wanted: ValueRead[T]) -> T | None:
        # A replay must not see the read's tasks and timers. A task's result would stay in memory while the method runs.
        found: list[T | None] = []
        await Context().run(self._tasks.spawn, self._read(wanted, found.append), "trilogue-value")
        return found.pop()

    async def _read[T](self, wanted: ValueRead[T], deliver: Callable[[T | None], None]) -> None:
        actor, ref, read, seq = wanted
        if seq:
            await retry_forever(partial(self._store.note_use, actor, ref, seq))
        if ref.size_bytes > self._limits.unqueued_bytes_max:
            await self._await_room(ref.size_bytes)
        with self._counting(ref.size_bytes):
            deliver(await retry_forever(partial(read, self._store, actor, ref)))

    async def _await_room(self, size_bytes: int) -> None:
        async with self._next_read:
            while self._under_way_bytes and self._under_way_bytes + size_bytes > self._limits.transfers_bytes_max:
                self._freed.clear()
                await self._freed.wait()

    async def write(self, writes: Sequence[ValueWrite], holder: str) -> None:
        """Store the values for the next commit of the handler with the sender name `holder`."""

        async def write_some(remaining: Iterator[ValueWrite]) -> None:
            for one in remaining:
                await retry_forever(partial(self._write, one, holder))

        clock = asyncio.get_running_loop().time
        with self._counting(sum(ref.size_bytes for ref in {one.value.ref for one in writes})):
            while True:
                began_s, remaining = clock(), iter(writes)
                await asyncio.gather(*(write_some(remaining) for _ in writes[:WRITES_AT_ONCE_MAX]))
                if clock() - began_s < LEASE_S / 2:  # After a long outage, the first leases must be renewed.
                    return

    def _write(self, write: ValueWrite, holder: str) -> Awaitable[None]:
        if write.seq:
            return self._store.write_result(write.actor, write.value, write.seq)
        return self._store.write_arguments(write.actor, write.value, holder)

    @contextlib.contextmanager
    def _counting(self, size_bytes: int) -> Iterator[None]:
        self._under_way_bytes += size_bytes
        try:
            yield
        finally:
            self._under_way_bytes -= size_bytes
            self._freed.set()


class _ValuePool(Enum):
    BODIES = auto()
    OUTCOMES = auto()
    RESTRICTED_OUTCOMES = auto()


@dataclass(slots=True)
class _HeldValue:
    pool: _ValuePool
    data: bytes | bytearray
    method: str = ""  # Identifies the class and the method that have returned an outcome.
    idle_ticks: int = 0
    is_running: bool = False


class HeldValues:
    def __init__(self, pool_bytes: int) -> None:
        self._pool_bytes = pool_bytes
        self.values: dict[tuple[str, bytes], _HeldValue] = {}

    def respond(self, session: str, step: TransferStep, is_restricted: bool) -> bytes:
        key = session, step.token
        if step.action == PUT and not step.piece and not is_restricted and 0 < step.size_bytes <= 2 * VALUE_BYTES_MAX:
            if self._is_full(_ValuePool.BODIES):
                return BUSY
            self.values.setdefault(key, _HeldValue(_ValuePool.BODIES, bytearray(step.size_bytes)))
        if (held := self.values.get(key)) is None or step.offset < 0 or step.size_bytes < 0:
            return LOST
        held.idle_ticks = 0
        if step.action == GET:
            return VALUE + memoryview(held.data)[step.offset : step.offset + min(step.size_bytes, PIECE_BYTES_MAX)]
        if step.action == DROP and not held.is_running:
            del self.values[key]
        elif step.action == PUT and isinstance(held.data, bytearray) and step.offset + len(step.piece) <= len(held.data):
            held.data[step.offset : step.offset + len(step.piece)] = step.piece
        else:
            return LOST
        return VALUE

    def begin_call(self, session: str, token: bytes) -> bytes | None:
        """Return the body for a RUN, or None if it is lost. It counts towards its pool until `end_call`."""
        held = self.values.get((session, token))
        if held is None or held.pool is not _ValuePool.BODIES or held.is_running:
            return None
        held.is_running = True
        held.data = bytes(held.data)
        return held.data

    def end_call(self, session: str, token: bytes) -> None:
        del self.values[session, token]

    def is_crowded_by(self, method: str, is_restricted: bool) -> bool:
        """Return whether a call would probably run in vain, because its method has outcomes in a full pool."""
        pool = _pool_of(is_restricted)
        return self._is_full(pool) and any(one.pool is pool and one.method == method for one in self.values.values())

    def hold(self, session: str, token: bytes, method: str, outcome: bytes, is_restricted: bool) -> bytes:
        if self._is_full(pool := _pool_of(is_restricted)):
            return BUSY
        self.values[session, token] = _HeldValue(pool, outcome, method)
        return held_outcome(token, len(outcome))

    def tick(self) -> None:
        """Drop the values that have long been unused. Call this every `held_tick_ms` while there are values."""
        for key, held in [*self.values.items()]:
            held.idle_ticks += 1
            if held.idle_ticks > IDLE_TICKS_MAX and not held.is_running:
                del self.values[key]

    def _is_full(self, pool: _ValuePool) -> bool:
        return sum(len(one.data) for one in self.values.values() if one.pool is pool) >= self._pool_bytes


def _pool_of(is_restricted: bool) -> _ValuePool:
    return _ValuePool.RESTRICTED_OUTCOMES if is_restricted else _ValuePool.OUTCOMES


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
