"""Does for a system in one process what Ray does for others: it creates, restarts and locates the actors."""

import asyncio
import threading
import time
from collections.abc import Sequence
from dataclasses import replace
from functools import partial
from typing import Final

from trilogue.actors.protocol.errors import DataError, Unavailable
from trilogue.actors.session.actor import SessionActor
from trilogue.actors.store.actor import StoreActor
from trilogue.cluster import files
from trilogue.cluster.config.ports import choose_ports
from trilogue.cluster.config.settings import LOOPBACK
from trilogue.cluster.control.actor_configs import session_config, store_config
from trilogue.cluster.control.supervisor import Supervisor
from trilogue.cluster.files import SUPERVISOR, ClusterRecord, Desired, Places, store_names
from trilogue.cluster.in_process.actor_thread import Actor, ActorThread
from trilogue.cluster.machines import System, keep

RESTART_S: Final = 0.5
"""The delay before a restart, so that an actor that keeps failing leaves the processor to the program."""


class ThreadDeployment:
    """Implements the Supervisor's `Deployment` and the actors' `AddressBook`. All methods are thread-safe."""

    def __init__(self, desired: Desired) -> None:
        self._desired = desired
        self._threads: dict[str, ActorThread] = {}
        self._lock = threading.RLock()
        self._is_closed = False

    def create(self, name: str, others: Sequence[str] = (), *, is_needed: bool = False) -> ActorThread | None:
        """Create the actor if it is missing, and return its thread. Return None after `close`."""
        with self._lock:
            if name not in self._threads and not self._is_closed:
                self._threads[name] = ActorThread(name, partial(self._actor, name), self._restart)
            return self._threads.get(name)

    def _actor(self, name: str) -> Actor:
        desired = self._desired
        if name == SUPERVISOR:
            return Supervisor(desired, self, self, is_on_ray=False)
        if name in store_names(desired.record):
            return StoreActor(store_config(desired, name))
        return SessionActor(session_config(desired, name), self)

    def _restart(self, thread: ActorThread) -> None:
        thread.close()
        time.sleep(RESTART_S)
        with self._lock:
            if self._threads.get(thread.name) is thread:
                del self._threads[thread.name]
                self.create(thread.name)

    def end(self, name: str) -> None:
        with self._lock:
            thread = self._threads.pop(name, None)
        if thread is not None:
            thread.close()

    def close(self) -> None:
        """End all actors: first the Supervisor, and last the stores."""
        with self._lock:
            self._is_closed = True
            names = sorted(self._threads, key=lambda name: (name != SUPERVISOR, name))
        for name in names:
            self.end(name)

    async def address_of(self, name: str) -> str:
        if (thread := self._threads.get(name)) is None:
            raise Unavailable(f"{name} does not exist yet")
        await asyncio.wait([address := asyncio.wrap_future(thread.address)])
        if address.cancelled():
            raise Unavailable(f"{name} is restarting")
        try:
            return address.result()
        except DataError as error:
            raise Unavailable(f"{name} cannot serve: {error}") from None

    def change(self, record: ClusterRecord, token: str = "") -> Desired:
        """Give new actors their ports, then write the record and `token`, and adopt them."""
        desired = self._desired
        ports = desired.places.ports
        new = [name for name in files.actor_names(record) if name not in ports]
        places = Places(hosts_of(record), ports | choose_ports(new, desired.host, 0, {}))
        record = record._replace(places=places, changes=record.changes + 1)
        keep(desired.data, System(record, token or desired.token))
        self._desired = replace(desired, record=record, token=token or desired.token)
        return self._desired

    def newest(self) -> Desired:
        return self._desired

    def adopt(self, record: ClusterRecord) -> Desired:
        return self._desired  # Only a second Supervisor sends records.

    def moved(self, record: ClusterRecord) -> ClusterRecord:
        return record

    def machines(self) -> dict[str, bool]:
        return dict.fromkeys(self._desired.places.hosts.values(), False)

    def zones(self) -> dict[str, str]:
        return {}

    def releasable(self) -> dict[str, str] | None:
        return None


def hosts_of(record: ClusterRecord) -> dict[str, str]:
    """Return the machine of each store, which is always this one."""
    return dict.fromkeys(store_names(record), LOOPBACK[0])
