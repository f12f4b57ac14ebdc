"""The state that a Supervisor's components share: the desired state, the connections to the actors, and derived values."""

import asyncio
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace
from itertools import count, takewhile
from operator import attrgetter
from typing import Any, Protocol

from trilogue.actors.net.addresses import split_address
from trilogue.actors.net.connection import Connection
from trilogue.actors.net.tokens import Trust
from trilogue.actors.protocol.errors import Unavailable
from trilogue.actors.protocol.limits import Limits
from trilogue.cluster.config.settings import LOOPBACK
from trilogue.cluster.files import ClusterRecord, Desired, session_name, session_names, store_names, supervisor_names


class NoResponseYet(Unavailable):
    """Ray knows the actor, which has not told its address in time: it is starting, hangs, or has just lost its machine."""


class Deployment(Protocol):
    """The Ray operations that the Supervisor needs, as documented in `RayDeployment`.

    Every method except `adopt`, `moved`, `zones` and `releasable` may block.
    """

    def create(self, name: str, others: Sequence[str], *, is_needed: bool) -> Any: ...
    def end(self, name: str) -> None: ...
    def change(self, record: ClusterRecord, token: str = "") -> Desired: ...
    def newest(self) -> Desired: ...
    def adopt(self, record: ClusterRecord) -> Desired: ...
    def moved(self, record: ClusterRecord) -> ClusterRecord: ...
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

    def __init__(self, name: str, desired: Desired, deployment: Deployment, limits: Limits) -> None:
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

    def set_desired(self, desired: Desired) -> None:
        self.desired, self.trust.token = replace(desired, host=self.desired.host), desired.token
        self.layouts = max(self.layouts, desired.record.layouts, key=attrgetter("step"))
        known = [*self.sessions, *self.former_sessions, *(desired.record.places.ports if desired.record.places else ())]
        self.stores, self.sessions = store_names(desired.record), session_names(desired.record)
        self.former_sessions = tuple(takewhile({*known}.__contains__, map(session_name, count(len(self.sessions)))))
        self.all_sessions = (*self.sessions, *self.former_sessions)
        self.others = tuple(name for name in supervisor_names(desired.record) if name != self.name)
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
        """The zone of each store, where known."""
        return {name: self.zones[host] for name, host in self.desired.places.hosts.items() if host in self.zones}

    @property
    def other_supervisor(self) -> Connection | None:
        return next(map(self.connection_to, self.others), None)

    @property
    def machine(self) -> str:
        return split_address(self.address)[0]

    @property
    def addresses(self) -> dict[str, str]:
        """The last known address of each actor that should be running."""
        retired = self.retired_stores.union(name for name in self.former_sessions if self.connection_to(name) is None)
        others = {name: actor.address for name, actor in self.watched.items() if actor.address and name not in retired}
        return others | {self.name: self.address}

    @property
    def drained(self) -> frozenset[str]:
        """The machines that must be evacuated."""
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
