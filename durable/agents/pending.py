"""Lets a read of a LangGraph thread wait for this process's pending writes to that thread.

LangGraph yields an interrupt while the graph run's writes are still queued, and passes checkpoints to the saver one at a time.
If a new graph run read the thread before those writes were stored, it would miss the interrupt and then conflict with the
writes. All savers of the process share this module's state, because programs often create one saver per request.
"""

import asyncio
import os
import threading
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from time import monotonic
from weakref import WeakValueDictionary

POLL_S = 0.02  # Long enough to bridge the gap between the end of one queued write and the start of the next.
STALL_S_MAX = 5.0  # Stop waiting if writes stall this long: the reader may be blocking the event loop that runs them.
WAIT_S_MAX = 60.0
READS_OF_ACTIVE_RUN_MAX = 2
LOOP_ITERATIONS = 32


class PendingWrites:
    """Tracks this process's in-flight writes to one LangGraph thread. Thread-safe."""

    def __init__(self) -> None:
        self._in_flight: set[object] = set()
        self._last_change = object()
        self._newest_id = ""

    @contextmanager
    def writing(self, checkpoint_id: str) -> Iterator[Callable[[], None]]:
        """Count a write as in flight until the block ends, or until the yielded function is called."""
        token = object()

        def finish() -> None:
            self._last_change = object()
            self._in_flight.discard(token)

        self._in_flight.add(token)
        self._newest_id = max(self._newest_id, checkpoint_id)
        self._last_change = token
        try:
            yield finish
        finally:
            if token in self._in_flight:
                finish()

    async def read_after[Result](self, read: Callable[[], Awaitable[Result]], id_of_now: Callable[[], str]) -> Result:
        """Repeat `read` until no write overlaps it, and return its last result.

        This does not wait for a graph run that is still making new checkpoints. Checkpoint ids increase with time, so such a
        run is recognized by an id above `id_of_now()`.
        """
        deadline = monotonic() + WAIT_S_MAX
        reads_of_active_run = 0
        is_busy = bool(self._in_flight)
        while True:
            if is_busy and not await self._drained(id_of_now(), deadline):
                reads_of_active_run += 1
            before = self._last_change
            result = await read()
            is_busy = bool(self._in_flight) or before is not self._last_change
            if not is_busy or reads_of_active_run >= READS_OF_ACTIVE_RUN_MAX or monotonic() > deadline:
                return result

    async def _drained(self, start_id: str, deadline: float) -> bool:
        """Wait for the pending writes to finish. Return False if they stall, or if their graph run is still active."""
        changed_at = monotonic()
        while self._newest_id <= start_id and monotonic() < min(deadline, changed_at + STALL_S_MAX):
            before = self._last_change
            await asyncio.sleep(POLL_S)
            if before is not self._last_change:
                changed_at = monotonic()
            elif not self._in_flight:
                return True
        return False


_by_session: WeakValueDictionary[str, PendingWrites] = WeakValueDictionary()
_lock = threading.Lock()


def pending_writes(session: str) -> PendingWrites:
    """Return the session's shared `PendingWrites`, which exists only while a read or a write uses it."""
    with _lock:
        return _by_session.setdefault(session, PendingWrites())


async def let_queued_writes_start() -> None:
    """Yield to the event loop, so that LangGraph starts its queued writes, also those from cleaning up an abandoned stream."""
    for _ in range(LOOP_ITERATIONS):
        await asyncio.sleep(0)


def _reset_after_fork() -> None:
    global _by_session, _lock
    _by_session = WeakValueDictionary()
    _lock = threading.Lock()


os.register_at_fork(after_in_child=_reset_after_fork)
