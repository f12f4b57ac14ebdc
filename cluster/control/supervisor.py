"""The Supervisor: it connects the parts in this package, and responds to Ray's calls and to requests.

No message depends on the Supervisor, so it can be killed at any time. A malformed response from an actor never crashes it.
"""

import asyncio
import logging
import os
import time
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

from trilogue import wire
from trilogue.actors.config import AddressBook
from trilogue.actors.net.addresses import join_address
from trilogue.actors.net.connection import Connection
from trilogue.actors.net.handshake import VERSION
from trilogue.actors.net.server import Server, listen_preferring, respond_later, respond_with_logs
from trilogue.actors.net.tokens import Trust
from trilogue.actors.protocol.errors import ProtocolError, Unavailable
from trilogue.actors.protocol.format.refusals import Code
from trilogue.actors.protocol.limits import DEFAULT_LIMITS, Limits
from trilogue.actors.replication.store_links import where
from trilogue.actors.runtime.clocks import wall_us
from trilogue.actors.runtime.process import aligned_delay_s, guarded, settle_process, spawn
from trilogue.actors.text_files import read_text
from trilogue.cluster.config.settings import changed
from trilogue.cluster.control.assignment import AssignmentTickEvent
from trilogue.cluster.control.balance import Balancer
from trilogue.cluster.control.coordinator import ActorWatcher, Coordinator
from trilogue.cluster.control.divider import Divider
from trilogue.cluster.control.reconfiguration import Growth, Reconfigurer
from trilogue.cluster.control.state import Deployment, Leadership, RunFileUpdater, SupervisorState
from trilogue.cluster.files import APPS, SUPERVISOR, Desired, fields_of, record_of, time_of
from trilogue.cluster.metrics.gateway_reports import GatewayList
from trilogue.cluster.ray_support.former_ray import former_addresses
from trilogue.cluster.ray_support.ray_auth import ray_has_token
from trilogue.cluster.status_types import BackupStatus, SupervisorStatus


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


logger = logging.getLogger(__name__)


class Supervisor:
    """Keeps the running actors in line with the desired state. Create it inside a running event loop."""

    def __init__(
        self,
        desired: Desired,
        book: AddressBook,
        deployment: Deployment,
        limits: Limits = DEFAULT_LIMITS,
        name: str = SUPERVISOR,
        *,
        is_on_ray: bool = True,
    ) -> None:
        self._is_on_ray = is_on_ray
        self._state = state = SupervisorState(name, desired, deployment, limits)
        self._leadership = leadership = Leadership(state)
        self._coordinator, self._run_files = Coordinator(state, leadership), RunFileUpdater(state, leadership)
        self._watcher = ActorWatcher(state, leadership, self._coordinator, self._run_files, book, self._tick)
        self._reconfigurer, self._gateways = Reconfigurer(self._watcher), GatewayList(limits)
        self._divider = Divider(state, leadership, self._coordinator, self._reconfigurer)
        self._balancer = Balancer(state, leadership, self._coordinator)
        requests = SupervisorRequests(state, leadership, self._reconfigurer, self._divider, self._gateways, self.status)
        info = {"role": SUPERVISOR, "name": name, "cluster": desired.record.cluster, "pid": os.getpid()}
        info["restore"] = desired.record.restore_id
        self._server = Server(state.trust, info, guarded(requests.on_message), lambda _: None, lambda *_: None, limits)
        self._listening = asyncio.Event()
        self._update_leadership()
        spawn(self._run(), name)

    async def _run(self) -> None:
        state, desired = self._state, self._state.desired
        await listen_preferring(self._server, join_address(desired.host, desired.places.ports.get(state.name, 0)))
        state.address = self._server.address
        self._listening.set()
        settle_process()
        self._run_files.record(state.name, state.address, os.getpid())
        former = former_addresses(desired.data)
        for name, actor in state.watched.items():
            actor.address = former.get(name, "")
            self._watcher.watch(name)
        spawn(self._reconfigurer.run(), "reconfiguration")
        spawn(self._divider.run(), "divisions")
        spawn(self._balancer.run(), "balancing")
        spawn(self._run_files.poll_facts(), "polls of the run file")
        while True:
            await asyncio.sleep(aligned_delay_s(state.limits.supervisor_ping_ms / 2000))
            self._tick()
            # Publish a new voter set promptly: with a stale set, a takeover may wait 2 s for a lost machine.
            if self._coordinator.register.voter_set != self._coordinator.voter_set:
                self._coordinator.publish()

    def _tick(self) -> None:
        self._update_leadership()
        self._coordinator.handle(AssignmentTickEvent(self._state.now_ms()))

    def _update_leadership(self) -> None:
        state, coordinator = self._state, self._coordinator
        self._leadership.check_connections()
        led, leads = coordinator.assignment.leads, self._leadership.leads
        coordinator.assignment.leads = coordinator.register.leads = leads
        if leads and not led:  # Discard what this Supervisor observed when it last led, because that is stale.
            logger.info("leads")
            state.tokens_may_be_stale |= state.trust.tokens() != Trust(state.desired.token).tokens()
            coordinator.all_open_s, self._reconfigurer.growth = state.clock(), Growth(state.limits)
            coordinator.publish()
            if self._listening.is_set():
                self._watcher.watch_new()

    async def rest(self) -> None:
        """Stop all supervision (creating actors, killing actors, assigning partitions), because the system is shutting down."""
        self._leadership.is_shutting_down = True
        self._update_leadership()

    async def ready(self) -> str:
        await self._listening.wait()
        return self._state.address

    async def where(self) -> dict[str, Any]:
        """Return the discovery record for clients: {"addresses", "token", "token_file", "tls", "cluster", "actors"}."""
        await self.ready()
        actors = self._state.addresses
        record = self._state.desired.record
        access = {"token": "\n".join(self._state.trust.tokens()), "token_file": str(Path(self._state.desired.data, "token"))}
        return {"addresses": [*actors.values()], **access, "tls": record.tls, "cluster": record.cluster, "actors": actors}

    async def desired(self) -> Desired:
        return self._state.desired

    @property
    def trust(self) -> Trust:
        return self._state.trust

    async def status(self) -> SupervisorStatus:
        """Return the state of the watched actors and each partition's owner. `trilogue status` and startup call this."""
        state = self._state
        record = self._state.desired.record
        serving = self._coordinator.assignment.serving()[: state.layouts.serving.partitions]
        return {
            "role": "supervisor",
            "name": state.name,
            "version": VERSION,
            "leads": self._leadership.leads,
            "pid": os.getpid(),
            "ray_moves": record.ray_moves,
            **self._server.status(),
            "ray_has_token": ray_has_token() if self._is_on_ray else None,
            "state": state.problem or "open",
            "run": self._run_files.facts,
            "is_current": state.is_current.is_set(),
            "watched": {name: one.state for name, one in state.watched.items() if one.connection or name in state.actors},
            "processes": self._run_files.processes,
            "losses": {name: actor.losses for name, actor in state.watched.items() if actor.losses},
            "record": fields_of(record),
            "copies": record.copies,
            "min_copies": record.min_copies,
            "keep_s": record.keep_s,
            "keep_bytes": record.keep_bytes,
            "keep_rules": [*map(list, record.keep_rules)],
            "stores": list(state.stores),
            "machines": state.desired.places.hosts,
            "drained": sorted(state.drained),
            "gone": list(record.gone),
            "releasable": state.deployment.releasable(),
            "register": self._coordinator.register.status(),
            "partitions": {
                number: {
                    "actor": one.owner or None,
                    "epoch": one.epoch,
                    "state": one.state,
                    "since": time_of(int(1000 * (time.time() - state.clock())) + one.since_ms),
                    "failovers": one.failovers,
                }
                for number, one in enumerate(serving)
            },
            "generation": state.layouts.serving.generation,
            "division": self._divider.status(),
            "balance": self._balancer.status(self._reconfigurer.writers_left),
            "last_backup": _backup_status(record.backed_up_ms),
            "spare_sessions": self._coordinator.assignment.spares(),
            "gateways": self._gateways.status(state.clock()),
            "failovers": sum(one.failovers for one in serving),
        }


def _backup_status(at_ms: int) -> BackupStatus | None:
    return {"at": time_of(at_ms), "age_s": max(0, wall_us() // 1000 - at_ms) / 1000} if at_ms else None
