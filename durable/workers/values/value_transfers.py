"""Reads and writes the large values of a worker's calls (``call_values``). Rules:

1. A call with large arguments is the first event of its handler call. They are read in its task, before it begins.
2. Reads begin in order, while at most `transfers_bytes_max` are being read or wait to be written. A larger value is read alone.
3. A write never waits for a read, and neither waits for a handler. So the bound cannot cause a deadlock.
4. The reference of a restricted caller is not followed, because it could name the value of another caller.
"""

import asyncio
import contextlib
from collections.abc import Awaitable, Callable, Coroutine, Iterator, Sequence
from contextvars import Context
from functools import partial
from typing import Any, Final, NamedTuple

from trilogue.actors.protocol.limits import Limits
from trilogue.actors.protocol.sequencing.restricted_calls import is_restricted
from trilogue.actors.runtime.tasks import Tasks
from trilogue.client.commit_io.partition_io import retry_forever
from trilogue.client.direct.value_store import LEASE_S, ValueStore
from trilogue.commits.calls.call_messages import SCHEDULE, SEND, Arguments, unpack_call
from trilogue.commits.calls.continuations import CONTINUED
from trilogue.commits.calls.large_values import ValueRef, ref_of_call
from trilogue.durable.replay.call_values import REFERENCE_MARK, ValueWrite
from trilogue.durable.workers.rules.effects import CallHandlerEffect

WRITES_AT_ONCE_MAX: Final = 8  # For each commit.


class ValueRead[T](NamedTuple):
    """A value of `actor` that a call needs. Unless `seq` is 0, the value must be kept for as long as that message."""

    actor: str
    ref: ValueRef
    read: Callable[[ValueStore, str, ValueRef], Coroutine[Any, Any, T | None]]  # The store's method for this form of value.
    seq: int = 0


def first_read_of(effect: CallHandlerEffect) -> ValueRead[Arguments] | None:
    """Return what must be read before the call's first event (rules 1 and 4)."""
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
        """Return the value, or None if it is not stored."""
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
