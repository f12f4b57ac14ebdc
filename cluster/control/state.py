"""What a Supervisor's parts share: the desired state, the actors' configurations, the connections, the lead and the run files.

If the stores are on several machines, two Supervisors run on different ones, and both watch every actor. The primary one takes
the lead once it has connected to every actor. Until then, the previous leader continues. It is harmless if both lead for a
while.
"""

import asyncio
import contextlib
import math
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace
from itertools import count, takewhile
from operator import attrgetter
from pathlib import Path
from typing import Any, Protocol

from trilogue import wire
from trilogue.actors.config import NOBODY, SessionConfig, StoreConfig
from trilogue.actors.net.addresses import join_address, split_address
from trilogue.actors.net.connection import Connection, Refused
from trilogue.actors.net.tokens import Trust
from trilogue.actors.protocol.errors import NewerFormat, TrilogueError, Unavailable
from trilogue.actors.protocol.limits import Limits
from trilogue.actors.runtime.process import aligned_delay_s
from trilogue.client.connection.ray_calls import is_head_silent
from trilogue.cluster import files
from trilogue.cluster.config.placement import own_directory
from trilogue.cluster.config.settings import LOOPBACK
from trilogue.cluster.status_types import RunFacts


def store_config(desired: files.Desired, name: str) -> StoreConfig:
    server = desired.record.server_of(name)
    return StoreConfig(
        directory=own_directory(desired.record, name, Path(desired.data)),
        allow_tmpfs=desired.allow_tmpfs,
        url=server,
        credentials=desired.credentials if server else NOBODY,
        **_shared_config(desired, name),
    )


def session_config(desired: files.Desired, name: str) -> SessionConfig:
    record, stores = desired.record, files.store_names(desired.record)
    return SessionConfig(
        stores=stores,
        copies=record.copies,
        min_copies=record.min_copies,
        first_stores=stores[: record.first_stores],
        keep_s=record.keep_s,
        keep_bytes=record.keep_bytes,
        keep_rules=tuple((pattern, keep_s, last) for pattern, keep_s, last in record.keep_rules),
        setbacks=(*record.setbacks,),
        **_shared_config(desired, name),
    )


def _shared_config(desired: files.Desired, name: str) -> dict[str, Any]:
    record = desired.record
    return {
        "name": name,
        "cluster_id": record.cluster,
        "log_id": record.log_id,
        "partitions": record.partitions,
        "layouts": record.divisions,
        "restore_id": record.restore_id,
        "ray_moves": record.ray_moves,
        "token": desired.token,
        "listen": join_address(desired.host, desired.places.ports.get(name, 0)),
        "data": desired.data,
        "system": record.label,
        "tls": record.tls,
        "mutual": record.mutual,
        "encrypts": record.encrypts,
    }


class NoResponseYet(Unavailable):
    """Ray knows the actor, which has not told its address in time: it is starting, hangs, or has just lost its machine."""


class Deployment(Protocol):
    """The Ray operations that the Supervisor needs, as documented in `RayDeployment`.

    Every method except `adopt`, `moved`, `zones` and `releasable` may block.
    """

    def create(self, name: str, others: Sequence[str], *, is_needed: bool) -> Any: ...
    def end(self, name: str) -> None: ...
    def change(self, record: files.ClusterRecord, token: str = "") -> files.Desired: ...
    def newest(self) -> files.Desired: ...
    def adopt(self, record: files.ClusterRecord) -> files.Desired: ...
    def moved(self, record: files.ClusterRecord) -> files.ClusterRecord: ...
    def machines(self) -> dict[str, bool]: ...
    def zones(self) -> dict[str, str]: ...
    def releasable(self) -> dict[str, str] | None: ...


@dataclass(slots=True)
class WatchedActor:
    """An actor's connection and last address. `state` and `losses` appear in status reports.

    The actor `is_starting` from when Ray is seen to create it until the first attempt to connect to it has ended.
    """

    address: str = ""
    state: str = "not looked at yet"
    connection: Connection | None = None
    connected_at_ms: int = 0
    losses: int = 0
    is_starting: bool = False


class SupervisorState:
    """What the Supervisor `name` knows about the system. `others` names the other Supervisor, if the system has two."""

    def __init__(self, name: str, desired: files.Desired, deployment: Deployment, limits: Limits) -> None:
        self.name = name
        self.desired = desired
        self.deployment = deployment
        self.limits = limits
        self.clock = asyncio.get_running_loop().time
        record = desired.record
        self.trust = Trust(desired.token, f"{desired.data}/token", record.tls, record.mutual, record.encrypts)
        self.address = self.problem = ""
        self.is_current = asyncio.Event()  # set while `desired` is known to be up to date
        self.tokens_may_be_stale = False  # True if some machine may still have outdated tokens
        self.leaving: frozenset[str] = frozenset()  # machines that Ray is draining or that no longer match `--on`
        self.zones: dict[str, str] = {}  # by machine, where known
        self.knows_zones = desired.host in LOOPBACK  # Otherwise Ray has to be asked first.
        self.layouts = desired.record.layouts  # The newest known, from the record or from the register.
        self.sessions: tuple[str, ...] = ()
        self.former_sessions: tuple[str, ...] = ()  # No longer wanted, but they may still run, and even own a partition.
        self.set_desired(desired)
        self.watched = {actor: WatchedActor() for actor in (*self.actors, *self.former_sessions)}

    def set_desired(self, desired: files.Desired) -> None:
        self.desired, self.trust.token = replace(desired, host=self.desired.host), desired.token
        self.layouts = max(self.layouts, desired.record.layouts, key=attrgetter("step"))
        known = [*self.sessions, *self.former_sessions, *(desired.record.places.ports if desired.record.places else ())]
        self.stores, self.sessions = files.store_names(desired.record), files.session_names(desired.record)
        self.former_sessions = tuple(takewhile({*known}.__contains__, map(files.session_name, count(len(self.sessions)))))
        self.all_sessions = (*self.sessions, *self.former_sessions)
        self.others = tuple(name for name in files.supervisor_names(desired.record) if name != self.name)
        self.actors = (*self.stores, *self.sessions, *self.others)

    def now_ms(self) -> int:
        return int(self.clock() * 1000)

    def connection_to(self, name: str) -> Connection | None:
        return self.watched[name].connection if name in self.watched else None

    def connections(self, names: Iterable[str]) -> dict[str, Connection]:
        return {name: connection for name in names if (connection := self.connection_to(name)) is not None}

    def machines_of(self, names: Iterable[str]) -> dict[str, str]:
        return {name: connection.machine for name, connection in self.connections(names).items()}

    def starting_stores(self) -> list[str]:
        return [name for name in self.stores if name in self.watched and self.watched[name].is_starting]

    @property
    def store_zones(self) -> dict[str, str]:
        return {name: self.zones[host] for name, host in self.desired.places.hosts.items() if host in self.zones}

    @property
    def other_supervisor(self) -> Connection | None:
        return next(map(self.connection_to, self.others), None)

    @property
    def machine(self) -> str:
        return split_address(self.address)[0]

    @property
    def addresses(self) -> dict[str, str]:
        retired = self.retired_stores.union(name for name in self.former_sessions if self.connection_to(name) is None)
        others = {name: actor.address for name, actor in self.watched.items() if actor.address and name not in retired}
        return others | {self.name: self.address}

    @property
    def drained(self) -> frozenset[str]:
        return self.leaving.union(self.desired.record.drained)

    @property
    def drained_sessions(self) -> frozenset[str]:
        drained = self.drained
        return frozenset(name for name, machine in self.machines_of(self.sessions).items() if machine in drained)

    @property
    def drained_stores(self) -> frozenset[str]:
        drained, hosts = self.drained, self.desired.places.hosts
        return frozenset(name for name in self.stores if hosts.get(name) in drained)

    @property
    def leaving_stores(self) -> frozenset[str]:
        """The stores on drained machines that should be replaced now.

        The set is empty until all SessionActors have left those machines. Moving a SessionActor causes a takeover, which may
        need the up-to-date index of one of these stores.
        """
        return frozenset() if self.drained_sessions else self.drained_stores

    @property
    def retired_stores(self) -> frozenset[str]:
        """Stopped stores on drained or lost machines. Only the Supervisor tries to reconnect to them, at long intervals."""
        machines, hosts = self.drained.union(self.desired.record.gone), self.desired.places.hosts
        return frozenset(name for name in self.stores if hosts.get(name) in machines and self.connection_to(name) is None)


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
        is_preferred = self._state.name == files.SUPERVISOR and self._has_reached_all
        is_alone = self._state.clock() - self.other_led_s > self._limits.supervisor_silent_ms / 1000
        return (is_preferred or is_alone) and not self.is_shutting_down

    def check_connections(self) -> None:
        if not self._has_reached_all:
            state = self._state
            self._has_reached_all = all(map(state.connection_to, state.watched.keys() - state.retired_stores))

    async def poll_other(self, other: Connection) -> None:
        while not other.closed:
            with contextlib.suppress(Unavailable, Refused):
                match await other.request(wire.Ping(), timeout_ms=self._limits.supervisor_silent_ms):
                    case [str(), str(), bool(leads), int(changes)] if not other.closed:
                        if leads:
                            self.other_led_s = self._state.clock()
                        if changes < self._state.desired.record.changes:
                            await self.send_record(self._state.desired.record)
            await asyncio.sleep(aligned_delay_s(self._limits.supervisor_ping_ms / 1000))

    async def send_record(self, record: files.ClusterRecord) -> None:
        if (other := self._state.other_supervisor) is not None:
            with contextlib.suppress(Unavailable, Refused):
                await other.request(wire.Written(files.fields_of(record)), timeout_ms=self._limits.supervisor_silent_ms)

    async def forward[Value](self, request: wire.LeaderRequest[Value]) -> Value:
        """Forward a request to the leading Supervisor and return the response. Raises `Unavailable` on failure or refusal."""
        if (other := self._state.other_supervisor) is None:
            raise Unavailable("no Supervisor leads at this moment: try again")
        try:
            return await other.request(request, timeout_ms=2 * self._limits.machine_answer_ms)
        except Refused as refusal:
            raise Unavailable(refusal.text) from None


class RunFileUpdater:
    def __init__(self, state: SupervisorState, leadership: Leadership) -> None:
        self._state, self._leadership = state, leadership
        self._addresses: dict[str, str] = {}
        self.processes: dict[str, int] = {}
        self.facts: RunFacts | None = None

    async def poll_facts(self) -> None:
        """Periodically read the run file, and check that Ray's head node responds.

        Commands on other machines can then show the system's location and the state of the head node.
        """
        while True:
            with contextlib.suppress(TrilogueError):
                run = await asyncio.to_thread(files.find_run_file, Path(self._state.desired.data))
                if run is not None and run.cluster == self._state.desired.record.cluster:
                    facts = run.facts
                    if (ray := facts["ray"]) is not None:
                        ray["answers"] = not is_head_silent() and await self._is_listening(ray["address"])
                    self.facts = facts
            await asyncio.sleep(aligned_delay_s(self._state.limits.machines_look_ms / 1000))

    async def _is_listening(self, address: str) -> bool:
        with contextlib.suppress(OSError):  # includes `TimeoutError`
            async with asyncio.timeout(self._state.limits.ray_connect_ms / 1000):
                _, writer = await asyncio.open_connection(*split_address(address))
            writer.close()
            return True
        return False

    def record(self, name: str, address: str, pid: Any) -> None:
        """Write an actor's new address and process id to the run files.

        A run file that lists no actors is skipped. Its system is still starting, and the startup code will fill in the actors.
        """
        if not isinstance(pid, int):
            return
        self._addresses[name] = address
        self.processes[name] = pid
        desired = self._state.desired
        for path in map(Path, desired.run_files if self._leadership.leads else ()):
            try:
                run = files.read_run_file(path)
                if run is not None and run.is_of(desired.record.cluster, desired.data) and run.actors:
                    running = {*files.actor_names(desired.record)} - self._state.retired_stores
                    actors = {name: address for name, address in (run.actors | self._addresses).items() if name in running}
                    processes = {name: pid for name, pid in (run.processes | self.processes).items() if name in actors}
                    if (actors, processes) != (run.actors, run.processes):
                        replace(run, actors=actors, processes=processes).write(path)
            except NewerFormat:
                continue  # This file belongs to another system, which runs a later version.
            except TrilogueError as error:
                self._state.problem = str(error)
