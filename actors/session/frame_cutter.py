"""Decides when the sequencer's waiting records become a frame, and when clients must wait. Rules:

1. If no frame is in flight, new records are sent in a frame immediately. While a frame is in flight, new records accumulate
   until the next commit, or until they fill a frame. Frame size therefore adapts to the load without a timer.
2. Submissions queue while they wait for a frame or for a session lookup. If the queue exceeds `waiting_bytes_max`, the actor
   stops reading from clients until the queue has shrunk to half that limit.
"""

from __future__ import annotations

import asyncio

from trilogue.actors.net.server import Server
from trilogue.actors.protocol.format.records import pack_records
from trilogue.actors.protocol.limits import Limits
from trilogue.actors.protocol.sequencing.sequencer import Sequencer
from trilogue.actors.replication.replicated_log import ReplicatedLog
from trilogue.actors.runtime.process import guarded


class FrameCutter:
    """Moves one partition's records from its sequencer to its log."""

    def __init__(self, sequencer: Sequencer, log: ReplicatedLog, server: Server, limits: Limits) -> None:
        self.is_paused = False  # whether the server's connections are not being read (rule 2)
        self._sequencer = sequencer
        self._log = log
        self._server = server
        self._limits = limits
        self._loop = asyncio.get_running_loop()
        self._cut = guarded(self._cut_now)
        self._cut_is_due = False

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

    def _cut_now(self) -> None:
        """Propose the frames that are due (rule 1), and pause or resume reading from clients (rule 2)."""
        self._cut_is_due = False
        sequencer = self._sequencer
        log = self._log
        while sequencer.is_frame_due(log.frames_under_way) and (index := log.next_index):
            records = sequencer.cut_frame(index)
            log.propose(pack_records(records), len(records))
            self._server.counts.frames += 1
        queued_bytes = sequencer.waiting_bytes + sequencer.parked_bytes
        if queued_bytes > self._limits.waiting_bytes_max and not self.is_paused:
            self.is_paused = True
            for connection in self._server.connections:
                connection.pause_reading()
        elif self.is_paused and queued_bytes <= self._limits.waiting_bytes_max // 2:
            self.is_paused = False
            for connection in self._server.connections:
                connection.resume_reading()
