"""Decides when the sequencer's waiting records become a frame, and when clients must wait. Rules:

1. If no frame is in flight, new records are sent in a frame immediately. While a frame is in flight, new records accumulate
   until the next commit, or until they fill a frame. Frame size therefore adapts to the load without a timer. While syncs
   are slow, they accumulate only until the pace allows the next frame (``protocol.timing.slow_syncs``).
2. Submissions queue while they wait for a frame or for a session lookup. If the queue exceeds `waiting_bytes_max`, the actor
   stops reading from clients until the queue has shrunk to half that limit.
3. While a backup holds the partition (``backup_holds``), no frame is sent. The backup's connection is still read.
4. The queue and the frames in flight each stay within the replicas' window (``protocol.replication.disk_space``). If a
   replica becomes full while the queue is much longer, the process exits, because the queue would use up the reserve. Its
   records are not acked, so their clients submit them to the next writer, which refuses them until there is room.
"""

import asyncio
from typing import Final

from trilogue.actors.net.connection import Connection
from trilogue.actors.net.server import Server
from trilogue.actors.protocol.format.records import pack_records
from trilogue.actors.protocol.limits import Limits
from trilogue.actors.protocol.replication.disk_space import BACKLOG_WINDOWS
from trilogue.actors.protocol.sequencing.sequencer import Sequencer
from trilogue.actors.protocol.timing.slow_syncs import PACE_S_MIN
from trilogue.actors.replication.replicated_log import ReplicatedLog
from trilogue.actors.runtime.process import end_process, guarded
from trilogue.actors.runtime.tasks import Timer

GROWTH_BYTES: Final = 1024 * 1024


class FrameCutter:
    """Moves one partition's records from its sequencer to its log."""

    def __init__(self, sequencer: Sequencer, log: ReplicatedLog, server: Server, limits: Limits) -> None:
        self.is_paused = False  # whether the server's connections are not being read (rule 2)
        self.has_grown = asyncio.Event()  # set after every `GROWTH_BYTES` of frames
        self.log_bytes = 0  # the size of all payloads so far
        self._grown_at_bytes = 0
        self._sequencer = sequencer
        self._log = log
        self._server = server
        self._limits = limits
        self._loop = asyncio.get_running_loop()
        self._cut = guarded(self._cut_now)
        self._cut_is_due = False
        self._pace_timer = Timer(self._cut)
        self._held_by: set[Connection] = set()
        self._has_checked_queue = False  # True once the queue was found to fit into a full replica's reserve.

    def cut_soon(self) -> None:
        """Send the waiting records in a frame: now if the log is idle, otherwise at the end of this event loop iteration."""
        if self._log.is_idle:
            self._cut_now()
        else:
            self.schedule_cut()

    def schedule_cut(self) -> None:
        """Send the frames that are due at the end of this event loop iteration."""
        if not self._cut_is_due:
            self._cut_is_due = True
            self._loop.call_soon(self._cut)

    def committed(self, upto: int) -> None:
        """Handle a commit, after which the waiting records may be due."""
        if self._log.pacer.sync_us:
            self._log.pacer.committed(upto, self._loop.time())
        if self._sequencer.queue.waiting_bytes:
            self.schedule_cut()

    def hold(self, backup: Connection) -> None:
        """Send no frame until `release` (rule 3)."""
        self._held_by.add(backup)
        backup.resume_reading()

    def release(self, backup: Connection) -> None:
        """End a hold, and send the frames that are due."""
        self._held_by.discard(backup)
        self.schedule_cut()

    def _is_paced_frame_due(self) -> bool:
        """Return whether the waiting records may join the frames in flight. If it is too early, set the timer."""
        due_s = self._log.pacer.due_s
        if due_s - self._loop.time() <= PACE_S_MIN / 2:  # A timer would round this delay to zero, and fire repeatedly.
            return True
        self._pace_timer.at(due_s)
        return False

    def _may_cut_while_full(self) -> bool:
        """Apply rule 4. Return False while the queue must wait for a store that may replace the full one."""
        space = self._log.space
        queued_bytes = self._sequencer.queue.waiting_bytes + self._sequencer.parked_bytes
        if self._has_checked_queue or queued_bytes <= BACKLOG_WINDOWS * space.window_bytes + self._limits.body_bytes_max:
            self._has_checked_queue = True
        elif not space.may_replace:
            log = self._log
            end_process(f"partition {log.partition}, epoch {log.epoch}: clients must resubmit its queue, as {space.refusal}")
        return self._has_checked_queue

    def _cut_now(self) -> None:
        """Propose the frames that are due (rule 1), and pause or resume reading from clients (rule 2)."""
        self._cut_is_due = False
        sequencer = self._sequencer
        log = self._log
        pacer = log.pacer
        window_bytes = log.space.window_bytes
        if not log.space.refusal:
            self._has_checked_queue = False
        elif not self._may_cut_while_full():
            return
        while sequencer.queue.waiting_bytes:
            if not (
                sequencer.is_frame_due(in_flight := log.frames_under_way) or (pacer.pace_us and self._is_paced_frame_due())
            ):
                break
            if self._held_by or in_flight * self._limits.frame_bytes_target >= window_bytes or not (index := log.next_index):
                break
            records = sequencer.cut_frame(index)
            payload = pack_records(records)
            log.propose(payload, len(records))
            self.log_bytes += len(payload)
            if self.log_bytes - self._grown_at_bytes >= GROWTH_BYTES:
                self._grown_at_bytes = self.log_bytes
                self.has_grown.set()
            self._server.counts.frames += 1
            if pacer.sync_us:
                pacer.proposed(index, self._loop.time())
        if (queued_bytes := sequencer.queue.waiting_bytes + sequencer.parked_bytes) or self.is_paused:
            self._regulate_reading(queued_bytes, min(self._limits.waiting_bytes_max, window_bytes))

    def _regulate_reading(self, queued_bytes: int, queued_bytes_max: int) -> None:
        if queued_bytes > queued_bytes_max and not self.is_paused:
            self.is_paused = True
            for connection in self._server.connections:
                if connection not in self._held_by:
                    connection.pause_reading()
        elif self.is_paused and queued_bytes <= queued_bytes_max // 2:
            self.is_paused = False
            for connection in self._server.connections:
                connection.resume_reading()
