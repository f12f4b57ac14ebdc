"""Responds to the requests that clients, commands, gateways and the other Supervisor send to a Supervisor."""

import asyncio
import os
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

from trilogue.actors.net.connection import Connection
from trilogue.actors.net.server import respond_later, respond_with_logs
from trilogue.actors.protocol.errors import ProtocolError, Unavailable
from trilogue.actors.protocol.format.wire_messages import Code, MessageType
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

_MESSAGE_TYPES: Final = frozenset(one.value for one in MessageType)
_FOR_THE_LEADER: Final = (
    MessageType.CHANGE,
    MessageType.DRAIN,
    MessageType.ROTATE,
    MessageType.BACKED_UP,
    MessageType.SET_BACK,
)


@dataclass
class SupervisorRequests:
    state: SupervisorState
    leadership: Leadership
    reconfigurer: Reconfigurer
    divider: Divider
    gateways: GatewayList
    status: Callable[[], Awaitable[SupervisorStatus]]

    def on_message(self, connection: Connection, message: list[Any]) -> None:
        state = self.state
        leadership = self.leadership
        reconfigurer = self.reconfigurer
        match message:
            case [MessageType.PING, int(request)]:
                connection.reply(request, [SUPERVISOR, state.name, leadership.leads, state.desired.record.changes])
            case [MessageType.STATUS, int(request)]:
                respond_later(connection, request, self.status)
            case [MessageType.WHERE, int(request)]:
                respond_later(connection, request, self._routing_table)
            case [MessageType.WRITTEN, int(request), {**fields}]:
                if (record := record_of({str(name): value for name, value in fields.items()})) is not None:
                    if record.token_changes > state.desired.record.token_changes:
                        state.is_current.clear()
                    reconfigurer.adopt(state.deployment.adopt(record))
                connection.reply(request, None)
            case [MessageType.GATEWAY, int(request), {**report}]:
                self.gateways.add(report, state.clock())
                connection.reply(request, None)
            case [MessageType.APPS, int(request)]:
                respond_later(connection, request, lambda: asyncio.to_thread(_apps_in, Path(state.desired.data)))
            case [MessageType.LOGS, int(request), *arguments]:
                respond_with_logs(connection, request, arguments)
            case [int(message_type), int(request), *items] if message_type in _FOR_THE_LEADER and not leadership.leads:
                respond_later(connection, request, lambda: leadership.forward(MessageType(message_type), items))
            case [MessageType.CHANGE, int(request), {**settings}]:
                respond_later(connection, request, lambda: self._change(settings))
            case [MessageType.ROTATE, int(request), bool(is_new)]:
                respond_later(connection, request, lambda: reconfigurer.rotate_token(is_new))
            case [MessageType.DRAIN, int(request), str(machine), bool(empty)]:
                respond_later(connection, request, lambda: reconfigurer.drain(machine, empty))
            case [MessageType.BACKED_UP, int(request), int(age_ms)] if age_ms >= 0:
                respond_later(connection, request, lambda: reconfigurer.note_backup(age_ms))
            case [MessageType.SET_BACK, int(request), bool(is_move)]:
                respond_later(connection, request, lambda: reconfigurer.note_setback(is_move))
            case [int(message_type), int(request), *_] if message_type in _MESSAGE_TYPES:
                connection.refuse(request, Code.NOT_HERE, "the Supervisor keeps no messages: ask WHERE")
            case _:
                raise ProtocolError("a message of unknown shape to the Supervisor")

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
