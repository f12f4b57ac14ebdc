"""The Supervisor: creates missing actors, and assigns each partition to a live SessionActor.

No message depends on the Supervisor, so it can be killed at any time. A malformed response from an actor never crashes the
Supervisor. This module connects the parts in this package, and has the methods that are called through Ray.
"""

import asyncio
import logging
import os
import time
from typing import Any

from trilogue.actors.config import AddressBook
from trilogue.actors.net.addresses import join_address
from trilogue.actors.net.handshake import VERSION
from trilogue.actors.net.server import Server, listen_preferring
from trilogue.actors.net.tokens import Trust
from trilogue.actors.protocol.limits import DEFAULT_LIMITS, Limits
from trilogue.actors.runtime.clocks import wall_us
from trilogue.actors.runtime.process import aligned_delay_s, guarded, settle_process, spawn
from trilogue.cluster.control.assignment import AssignmentTickEvent
from trilogue.cluster.control.balancer import Balancer
from trilogue.cluster.control.coordinator import Coordinator
from trilogue.cluster.control.divider import Divider
from trilogue.cluster.control.growth import Growth
from trilogue.cluster.control.leadership import Leadership
from trilogue.cluster.control.reconfiguration import Reconfigurer
from trilogue.cluster.control.requests import SupervisorRequests
from trilogue.cluster.control.run_files import RunFileUpdater
from trilogue.cluster.control.state import Deployment, SupervisorState
from trilogue.cluster.control.watcher import ActorWatcher
from trilogue.cluster.files import SUPERVISOR, Desired, fields_of
from trilogue.cluster.metrics.gateway_reports import GatewayList
from trilogue.cluster.ray_support.former_ray import former_addresses
from trilogue.cluster.ray_support.ray_auth import ray_has_token
from trilogue.cluster.status_types import BackupStatus, SupervisorStatus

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
        """Return the Supervisor's address once it is listening."""
        await self._listening.wait()
        return self._state.address

    async def where(self) -> dict[str, Any]:
        """Return the discovery record for clients: {"addresses", "token", "tls", "cluster", "actors"}."""
        await self.ready()
        actors = self._state.addresses
        record = self._state.desired.record
        token = "\n".join(self._state.trust.tokens())
        return {"addresses": [*actors.values()], "token": token, "tls": record.tls, "cluster": record.cluster, "actors": actors}

    async def desired(self) -> Desired:
        return self._state.desired

    @property
    def trust(self) -> Trust:
        """The system's current credentials."""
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
                    "since": _utc(time.time() - state.clock() + one.since_ms / 1000),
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
    return {"at": _utc(at_ms / 1000), "age_s": max(0, wall_us() // 1000 - at_ms) / 1000} if at_ms else None


def _utc(unix_s: float) -> str:
    return time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime(unix_s))
