"""Responds to the requests that clients, commands, gateways and the other Supervisor send to a Supervisor."""

import asyncio
import os
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

from trilogue import wire
from trilogue.actors.net.connection import Connection
from trilogue.actors.net.server import respond_later, respond_with_logs
from trilogue.actors.protocol.errors import ProtocolError, Unavailable
from trilogue.actors.protocol.format.refusals import Code
from trilogue.actors.replication.store_queries import where
from trilogue.actors.text_files import read_text
from trilogue.cluster.config.settings import changed
from trilogue.cluster.control.divider import Divider
from trilogue.cluster.control.leadership import Leadership
from trilogue.cluster.control.reconfiguration import Reconfigurer
from trilogue.cluster.control.state import SupervisorState
from trilogue.cluster.files import SUPERVISOR, record_of
from trilogue.cluster.metrics.gateway_reports import GatewayList
from trilogue.cluster.restoring.manifest import APPS
from trilogue.cluster.status_types import SupervisorStatus


@dataclass
class SupervisorRequests:
    state: SupervisorState
    leadership: Leadership
    reconfigurer: Reconfigurer
    divider: Divider
    gateways: GatewayList
    status: Callable[[], Awaitable[SupervisorStatus]]

    def on_message(self, connection: Connection, request: wire.Message) -> None:
        if not isinstance(request, wire.Request):
            raise ProtocolError(f"a Supervisor cannot take this {request.label()}")
        state, leadership, reconfigurer = self.state, self.leadership, self.reconfigurer
        respond = partial(respond_later, connection, request.id)
        match request:
            case wire.Ping():
                connection.reply(request.id, [SUPERVISOR, state.name, leadership.leads, state.desired.record.changes])
            case wire.Status():
                respond(self.status)
            case wire.Where():
                respond(self._routing_table)
            case wire.Written(fields):
                if (record := record_of(fields)) is not None:
                    if record.token_changes > state.desired.record.token_changes:
                        state.is_current.clear()
                    reconfigurer.adopt(state.deployment.adopt(record))
                connection.reply(request.id, None)
            case wire.Gateway(report):
                self.gateways.add(report, state.clock())
                connection.reply(request.id, None)
            case wire.Apps():
                respond(lambda: asyncio.to_thread(_apps_in, Path(state.desired.data)))
            case wire.Logs():
                respond_with_logs(connection, request)
            case wire.LeaderRequest() if not leadership.leads:
                respond(partial(leadership.forward, request))
            case wire.Change(settings):
                respond(partial(self._change, settings))
            case wire.Rotate(is_new):
                respond(partial(reconfigurer.rotate_token, is_new))
            case wire.Drain(machine, empty):
                respond(partial(reconfigurer.drain, machine, empty))
            case wire.BackedUp(age_ms):
                respond(partial(reconfigurer.note_backup, age_ms))
            case wire.SetBack(is_move):
                respond(partial(reconfigurer.note_setback, is_move))
            case _:
                connection.refuse(request.id, Code.NOT_HERE, "the Supervisor keeps no messages: ask WHERE")

    async def _change(self, settings: dict[Any, Any]) -> dict[str, list[Any]]:
        """Apply the settings. A new number of partitions only begins or abandons a division."""
        partitions = settings.pop("partitions", None)
        changes = await self.reconfigurer.change_newest(lambda record: changed(record, settings))
        return changes if partitions is None else changes | await self.divider.request(partitions)

    async def _routing_table(self) -> Any:
        """Return each partition's writer according to the stores' fences, plus all actor addresses."""
        state = self.state
        record = self.state.desired.record
        actors = self.state.addresses
        known = {"cluster": record.cluster, **state.layouts.serving.fields, "actors": actors, "addresses": [*actors.values()]}
        return await where([*state.connections(state.stores).values()], state.limits, known)


def _apps_in(data: Path) -> str:
    """Return the text of the remembered apps, or "". Raises `Unavailable` if this machine has no copy of the data directory."""
    try:
        return read_text(data / APPS) if APPS in os.listdir(data) else ""
    except OSError as error:
        raise Unavailable(f"cannot read {data / APPS}: {error.strerror}") from None
