"""Decides which Supervisor leads. If the stores are on several machines, two Supervisors run on different machines. Both watch
every actor. The primary Supervisor takes the lead once it has connected to every actor. Until then, the previous leader
continues. It is harmless if both lead for a while."""

import asyncio
import contextlib
import math

from trilogue import wire
from trilogue.actors.net.connection import Connection, Refused
from trilogue.actors.protocol.errors import Unavailable
from trilogue.actors.runtime.process import aligned_delay_s
from trilogue.cluster.control.state import SupervisorState
from trilogue.cluster.files import SUPERVISOR, ClusterRecord, fields_of


class Leadership:
    """Tracks whether this Supervisor is the leader, and handles all communication with the other Supervisor."""

    def __init__(self, state: SupervisorState) -> None:
        self._state, self._limits = state, state.limits
        self._has_reached_all = self.is_shutting_down = False
        # When the other Supervisor last reported that it leads. The initial value is in the future, so that the other
        # Supervisor gets a grace period.
        self.other_led_s = state.clock() + state.limits.supervisor_grace_ms / 1000 if state.others else -math.inf

    @property
    def leads(self) -> bool:
        is_preferred = self._state.name == SUPERVISOR and self._has_reached_all
        is_alone = self._state.clock() - self.other_led_s > self._limits.supervisor_silent_ms / 1000
        return (is_preferred or is_alone) and not self.is_shutting_down

    def check_connections(self) -> None:
        if not self._has_reached_all:
            state = self._state
            self._has_reached_all = all(map(state.connection_to, state.watched.keys() - state.retired_stores))

    async def poll_other(self, other: Connection) -> None:
        """Poll whether the other Supervisor leads. If it has an older ClusterRecord, send it this Supervisor's record."""
        while not other.closed:
            with contextlib.suppress(Unavailable, Refused):
                match await other.request(wire.Ping(), timeout_ms=self._limits.supervisor_silent_ms):
                    case [str(), str(), bool(leads), int(changes)] if not other.closed:
                        if leads:
                            self.other_led_s = self._state.clock()
                        if changes < self._state.desired.record.changes:
                            await self.send_record(self._state.desired.record)
            await asyncio.sleep(aligned_delay_s(self._limits.supervisor_ping_ms / 1000))

    async def send_record(self, record: ClusterRecord) -> None:
        if (other := self._state.other_supervisor) is not None:
            with contextlib.suppress(Unavailable, Refused):
                await other.request(wire.Written(fields_of(record)), timeout_ms=self._limits.supervisor_silent_ms)

    async def forward[Value](self, request: wire.LeaderRequest[Value]) -> Value:
        """Forward a request to the leading Supervisor and return the response. Raises `Unavailable` on failure or refusal."""
        if (other := self._state.other_supervisor) is None:
            raise Unavailable("no Supervisor leads at this moment: try again")
        try:
            return await other.request(request, timeout_ms=2 * self._limits.machine_answer_ms)
        except Refused as refusal:
            raise Unavailable(refusal.text) from None
