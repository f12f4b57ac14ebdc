"""Keeps a connection to every actor, and creates missing actors. Actors have fixed names, so none is ever created twice."""

import asyncio
import contextlib
import logging
import math
from collections.abc import Callable
from dataclasses import dataclass, field

from trilogue.actors.config import AddressBook
from trilogue.actors.net.connection import Connection, Refused
from trilogue.actors.net.dialling import connect
from trilogue.actors.protocol.errors import NotAuthorized, TrilogueError, Unavailable
from trilogue.actors.runtime.process import spawn
from trilogue.cluster.control.assignment import ActorDisconnectedEvent
from trilogue.cluster.control.coordinator import Coordinator
from trilogue.cluster.control.state import Leadership, NoResponseYet, RunFileUpdater, SupervisorState, WatchedActor
from trilogue.cluster.ray_support.node_tasks import RUNTIME_ENV
from trilogue.cluster.terminal import one_line

logger = logging.getLogger(__name__)


@dataclass(slots=True)
class _Search:
    """What is known about an actor that is not connected. `address` is its most recent address, or "" if it never had one."""

    address: str
    is_unknown_to_ray: bool = False
    is_stopped: bool = False  # True once a former SessionActor is gone for good.
    has_news: asyncio.Event = field(default_factory=asyncio.Event)


@dataclass
class ActorWatcher:
    state: SupervisorState
    leadership: Leadership
    coordinator: Coordinator
    run_files: RunFileUpdater
    book: AddressBook
    on_supervisor_lost: Callable[[], None]

    def watch(self, name: str) -> None:
        """Stay connected to the actor for as long as it should be running. Create it whenever it cannot be found."""
        spawn(self._watch(name, self.state.watched.setdefault(name, WatchedActor())), f"watch of {name}")

    def watch_new(self) -> None:
        """Watch all actors that should run, and look for the SessionActors that should not."""
        for name in (*self.state.actors, *self.state.former_sessions):
            if name not in self.state.watched:
                self.watch(name)

    async def _watch(self, name: str, actor: WatchedActor) -> None:
        state = self.state
        while (found := await self._find(name, actor)) is not None:
            address, connection, lost = found
            actor.address = address
            self.run_files.record(name, address, connection.peer_info.get("pid"))
            actor.connection, actor.state, actor.is_starting = connection, "connected", False
            actor.connected_at_ms = state.now_ms()
            self._on_connected(name, connection)
            actor.state = f"lost: {await lost}"
            actor.connection, actor.losses = None, actor.losses + 1
            if self.leadership.leads:
                logger.warning("has lost %s: %s", name, lost.result())
            if name in state.others:
                self.leadership.other_led_s = -math.inf
                self.on_supervisor_lost()
        del state.watched[name]

    async def _find(self, name: str, actor: WatchedActor) -> tuple[str, Connection, asyncio.Future[str]] | None:
        """Return the actor's address, a connection, and a future that completes when the connection is lost.

        Return None if the actor is no longer wanted. This method tries the last known address while it asks Ray for the current
        one. A restarted actor usually keeps its address, and is reachable there seconds before Ray responds.
        """
        state = self.state
        limits = self.state.limits
        search = _Search(actor.address)
        looking_up = spawn(self._look_up(name, actor, search), f"look-up of {name}")
        try:
            while name in state.actors or (name in state.former_sessions and not search.is_stopped):
                search.has_news.clear()
                lost: asyncio.Future[str] = asyncio.get_running_loop().create_future()
                try:
                    if address := search.address:
                        return address, await self._connect(name, address, lost), lost
                except (TrilogueError, Refused) as error:
                    state.tokens_may_be_stale |= isinstance(error, NotAuthorized)
                    if not search.is_unknown_to_ray:  # Otherwise keep Ray's error, which names the cause.
                        actor.state, actor.is_starting = str(error), False
                is_retired = search.is_unknown_to_ray and name in state.retired_stores
                wait_ms = limits.supervisor_ask_ray_ms if is_retired else limits.supervisor_find_ms
                with contextlib.suppress(TimeoutError):
                    async with asyncio.timeout(wait_ms / 1000):
                        await search.has_news.wait()
            return None
        finally:
            looking_up.cancel()

    async def _look_up(self, name: str, actor: WatchedActor, search: _Search) -> None:
        """Keep asking Ray for the actor's address, and create the actor if Ray does not know it."""
        state = self.state
        limits = self.state.limits
        created_s, is_new, logged = -math.inf, not actor.address, ""
        wait_ms = limits.supervisor_ask_ray_ms if search.address else 0
        while True:
            await asyncio.sleep(wait_ms / 1000)
            try:
                search.address, search.is_unknown_to_ray = await self.book.address_of(name), False
                search.has_news.set()
            except TrilogueError as error:
                actor.state, search.is_unknown_to_ray = str(error), True
                is_new |= not isinstance(error, NoResponseYet)
                actor.is_starting = is_new and isinstance(error, NoResponseYet)
                if RUNTIME_ENV in actor.state and actor.state != logged and self.leadership.leads:
                    logger.warning("%s", logged := actor.state)
                if name in state.actors and state.clock() - created_s > limits.supervisor_create_ms / 1000:
                    created_s = state.clock()
                    await self._create(name, actor)
                if name in state.former_sessions:
                    if self.leadership.leads:  # Ray may still be starting it.
                        await asyncio.to_thread(state.deployment.end, name)
                    search.is_stopped = True
            polls_slowly = actor.address or name in state.retired_stores
            wait_ms = limits.supervisor_ask_ray_ms if polls_slowly else limits.supervisor_look_ms

    async def _connect(self, name: str, address: str, lost: asyncio.Future[str]) -> Connection:
        def on_closed(_: Connection, reason: str) -> None:
            if name in self.state.all_sessions:
                self.coordinator.handle(ActorDisconnectedEvent(name, self.state.now_ms()))
            if not lost.done():
                lost.set_result(reason)

        connection = await connect(address, self.state.trust, on_closed=on_closed)
        if connection.peer_info.get("name") != name:
            connection.close()
            raise Unavailable(f"{address} is not {name}")
        return connection

    def _on_connected(self, name: str, connection: Connection) -> None:
        self.state.tokens_may_be_stale |= self.state.desired.record.token_changes > 0
        self.coordinator.register.poll_soon()
        if name in self.state.all_sessions:
            self.coordinator.send_plan(name)
            self.coordinator.update_assignment()
            spawn(self.coordinator.poll_session_actor(name, connection), f"pings of {name}")
        elif name in self.state.stores:
            spawn(self.coordinator.query_new_store(name, connection), f"query to {name}")
        else:
            spawn(self.leadership.poll_other(connection), f"pings of {name}")

    async def _create(self, name: str, actor: WatchedActor) -> None:
        """Create the actor unless it exists. On failure, `actor.state` records the reason and `_watch` retries."""
        state = self.state
        await state.is_current.wait()
        if not self.leadership.leads:
            return
        host = state.desired.places.hosts.get(name, "a machine that may be used")
        is_drained = host in state.drained
        try:
            others = [state.machine] if name in state.others else [*state.machines_of(state.sessions).values()]
            is_needed = is_drained and await self.coordinator.is_needed(name)
            if await asyncio.to_thread(state.deployment.create, name, others, is_needed=is_needed) is None:
                actor.state = f"{host} is drained" if is_drained else f"waits for {host}: no Ray node is alive there"
        except Exception as error:
            actor.state = f"cannot be created: {one_line(error)}"
