"""Writes what a store has accepted to its journal, and then sends the responses.

- All pending writes form one *batch*, which takes one `append` and one `fdatasync`. One batch is written at a time.
- A fast disk is written on the event loop's thread, because switching to another would cost 84 µs. While syncs are slow
  (``protocol.timing.slow_syncs``), another thread writes, so that the store takes in frames and serves reads meanwhile.
- That applies only to frames. For a fence, a join or a backfill, the loop waits for the disk, because the store's other
  responses reflect those at once.
- The loop also waits once `QUEUED_BYTES_MAX` are pending, or a sync hangs. The store then stops reading and responding.
- If the disk is full, the following batch fails too, because its frames continue the lost ones.
- A batch is written at the end of the event loop iteration, so that the writers whose frames arrive together share a sync. A
  *lone* writer, which has sent the last `LONE_REQUESTS_MIN` requests, has nobody to wait for. Its frame is written at once,
  unless it is large or more bytes have arrived, because the next frame may then follow in this iteration.
"""

import asyncio
import threading
from collections.abc import Callable, Iterable, Sequence
from concurrent.futures import ThreadPoolExecutor
from time import monotonic
from typing import Final

from msgspec import structs

from trilogue import wire
from trilogue.actors.journal.control_records import FenceRecord, FillRecord, JoinRecord, Position
from trilogue.actors.journal.journal import Journal, Record
from trilogue.actors.journal.medium import JournalFull
from trilogue.actors.net.connection import Connection
from trilogue.actors.protocol.storage import store_state
from trilogue.actors.protocol.storage.store_state import RespondEffect, WriteFill, WriteFrame
from trilogue.actors.protocol.timing.slow_syncs import SyncGauge
from trilogue.actors.runtime.process import guarded

QUEUED_BYTES_MAX: Final = 16 * 1024 * 1024
HUNG_SYNC_S: Final = 1.0
LONE_REQUESTS_MIN: Final = 8
LONE_FRAME_BYTES_MAX: Final = 16 * 1024


class WriteBatch:
    __slots__ = ("entries", "error", "frame_bytes", "has_records", "positions", "responses", "took_s", "writes")

    def __init__(self) -> None:
        self.writes: list[store_state.Write] = []
        self.entries: list[bytes | Record] = []  # One for each write, until the journal has got them.
        self.responses: list[tuple[Connection, wire.Message]] = []
        self.frame_bytes = 0
        self.has_records = False
        self.positions: Sequence[Position] = ()
        self.took_s = 0.0
        self.error: Exception | None = None

    def write(self, journal: Journal) -> None:
        """Write and sync the entries, and keep the outcome. A second call does nothing."""
        entries, self.entries = self.entries, []
        if entries:
            began_s = monotonic()
            try:
                self.positions = journal.append(entries)
            except Exception as error:
                self.error = error
            self.took_s = monotonic() - began_s


class WriteQueue:
    """The only writer of a journal. On the loop, `on_synced` gets each synced batch, and `on_full` the unanswered writers."""

    def __init__(
        self, journal: Journal, on_synced: Callable[[WriteBatch], None], on_full: Callable[[Iterable[Connection]], None]
    ) -> None:
        self._journal = journal
        self._on_synced = on_synced
        self._on_full = on_full
        self._loop = asyncio.get_running_loop()
        self._gauge = SyncGauge()
        self._pending = WriteBatch()
        self._syncing: WriteBatch | None = None  # The batch that was given to the thread.
        self._syncing_since_s = 0.0
        self._thread = ThreadPoolExecutor(1, thread_name_prefix="trilogue-sync")
        self._writing = threading.Lock()
        self._flush = guarded(self._flush_now)
        self._thread_done = guarded(self._continue_after)
        self._flush_is_due = False
        self._last_source: Connection | None = None
        self._requests_in_a_row = 0  # from `_last_source`

    def execute(self, source: Connection, effects: Iterable[store_state.Effect]) -> bool:
        """Execute the effects of one request from `source`. Return whether its response depends on a sync."""
        batch = self._pending
        is_accepted = False
        for effect in effects:
            if isinstance(effect, WriteFrame):
                batch.writes.append(effect)
                batch.entries.append(effect.frame)
                batch.frame_bytes += len(effect.frame)
            elif not isinstance(effect, RespondEffect):
                batch.writes.append(effect)
                batch.entries.append(record_of(effect))
                batch.has_records = True
            elif effect.after_sync:
                batch.responses.append((source, effect.message))
                is_accepted = True
            else:
                source.send(effect.message)
        self._requests_in_a_row = self._requests_in_a_row + 1 if source is self._last_source else 1
        self._last_source = source
        if self._flush_is_due or not (batch.writes or batch.responses):
            return is_accepted
        is_lone = self._requests_in_a_row >= LONE_REQUESTS_MIN and not batch.has_records
        if is_lone and batch.frame_bytes <= LONE_FRAME_BYTES_MAX and not source.has_more_input:
            self._flush_now()
        else:
            self._flush_is_due = True
            self._loop.call_soon(self._flush)
        return is_accepted

    def close_segment(self, segment: int) -> None:
        if segment > len(self._journal.closed_segments()):
            self._await_thread()
            self._journal.close_segment(segment)
            self._flush_now()

    def wait_if_hung(self) -> None:
        """Block the loop if the running sync hangs. Call this regularly."""
        if self._syncing is not None and monotonic() - self._syncing_since_s >= HUNG_SYNC_S:
            self._continue_after(self._syncing)

    def close(self) -> None:
        self._thread.shutdown(cancel_futures=True)

    def _flush_now(self) -> None:
        self._flush_is_due = False
        if self._syncing is not None:
            if not self._pending.has_records and self._pending.frame_bytes < QUEUED_BYTES_MAX:
                return
            self._await_thread()
        batch = self._pending
        self._pending = WriteBatch()
        if self._gauge.slow_us and batch.entries and not batch.has_records:
            self._give_to_thread(batch)
        else:
            batch.write(self._journal)
            self._finish(batch)

    def _give_to_thread(self, batch: WriteBatch) -> None:
        self._syncing = batch
        self._syncing_since_s = monotonic()
        written = self._loop.run_in_executor(self._thread, self._write_once, batch)
        written.add_done_callback(lambda _: written.cancelled() or self._thread_done(batch))

    def _write_once(self, batch: WriteBatch) -> None:
        """Return once the batch is written, by whichever thread came first."""
        with self._writing:
            batch.write(self._journal)

    def _await_thread(self) -> None:
        if (batch := self._syncing) is not None:
            self._write_once(batch)
            self._syncing = None
            self._finish(batch)

    def _continue_after(self, batch: WriteBatch) -> None:
        if batch is self._syncing:
            self._await_thread()
            self._flush_now()

    def _finish(self, batch: WriteBatch) -> None:
        if batch.error is not None:
            if not isinstance(batch.error, JournalFull):
                raise batch.error
            following, self._pending = self._pending, WriteBatch()
            self._on_full([source for source, _ in (*batch.responses, *following.responses)])
            return
        slow_us = self._gauge.slow_us
        for source, message in batch.responses:
            reports = slow_us and isinstance(message, wire.Stored)
            source.send(structs.replace(message, sync_us=slow_us) if reports else message)
        # The bookkeeping follows the responses, so that it does not delay them. No read request is handled in between.
        if batch.writes:
            if not batch.has_records:
                self._gauge.synced(batch.took_s, batch.frame_bytes)
            self._on_synced(batch)


def record_of(write: store_state.WriteFence | store_state.WriteJoin | WriteFill) -> FenceRecord | JoinRecord | FillRecord:
    if isinstance(write, WriteFill):
        return FillRecord(write.partition, write.frame)
    if isinstance(write, store_state.WriteJoin):
        kept = write.intervals if write.kept is None else write.kept
        return JoinRecord(write.partition, *write.fence, write.number, write.first, write.prev_crc, tuple(kept))
    return FenceRecord(write.partition, *write.fence)
