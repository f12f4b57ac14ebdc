"""The Supervisor's connections to the actors: it polls them, creates missing ones, orders takeovers, and publishes the
settings.

Actors have fixed names, so none is ever created twice. When the connection to a SessionActor is lost, ``assignment`` orders a
spare in the same iteration of the event loop. This is safe, because the spare first checks whether the stores still hear from
the old writer. An order that gets no response counts as refused.

Ray restarts the Supervisor and the SessionActors with the settings of their creation. While those may be outdated, a
SessionActor is told to delete nothing, because a newer rule may keep its messages. If they have one copy or fewer than three
stores, the system may have grown since, and no takeover is ordered either: a writer with the old settings could mistake an
emptied first store for a new system.
"""

import asyncio
import contextlib
import logging
import math
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial

from trilogue import wire
from trilogue.actors.config import AddressBook
from trilogue.actors.net.connection import Connection, Refused
from trilogue.actors.net.dialling import connect
from trilogue.actors.protocol.errors import NotAuthorized, TrilogueError, Unavailable
from trilogue.actors.protocol.format.refusals import Code
from trilogue.actors.protocol.layout import LAYOUTS_LOG, generation_of, partition_number
from trilogue.actors.protocol.register.votes import FOUNDERS
from trilogue.actors.protocol.replication.partition_record import births_of, register_keys
from trilogue.actors.runtime.process import aligned_delay_s, spawn
from trilogue.cluster.control import assignment
from trilogue.cluster.control.register_keeper import RegisterKeeper
from trilogue.cluster.control.state import Leadership, NoResponseYet, RunFileUpdater, SupervisorState, WatchedActor
from trilogue.cluster.ray_support.runtime_envs import RUNTIME_ENV
from trilogue.cluster.terminal import one_line

logger = logging.getLogger(__name__)


class Coordinator:
    """Keeps every partition served. `leaving_stores`, `retired_stores` and `voter_set` hold what `publish` last sent."""

    def __init__(self, state: SupervisorState, leadership: Leadership) -> None:
        self._state = state
        self._leadership = leadership
        self._limits = state.limits
        self.assignment = assignment.Assignment(state.sessions, state.stores, 0, state.limits, state.now_ms())
        self.assignment.set_logs(state.layouts.logs)
        self.register = RegisterKeeper(state.stores, register_keys(state.layouts), state.limits, state.connection_to)
        self.register.client.births = births_of(state.layouts)
        self.register.starting_stores = state.starting_stores
        self._published = state.layouts
        self.leaving_stores = self.retired_stores = frozenset[str]()
        self.voter_set = self.register.voter_set
        self.all_open_s = state.clock()  # when all partitions were last observed open

    def handle(self, event: assignment.Event) -> None:
        for effect in self.assignment.handle(event):
            if isinstance(effect, assignment.OrderTakeoverEffect):
                spawn(self._order(*effect), f"order to {effect.name}")
            elif isinstance(effect, assignment.StopActorEffect):
                spawn(asyncio.to_thread(self._state.deployment.end, effect.name), f"stop of {effect.name}")
            else:
                spawn(self.query_stores(), "queries to the stores")

    async def _order(self, name: str, partition: int, epoch: int) -> None:
        await self._wait_for_settings()
        try:
            if (connection := self._state.connection_to(name)) is None:
                raise Unavailable("it is not connected")
            # A long timeout is fine, because `Assignment` detects an unresponsive spare much sooner.
            await connection.request(wire.Take(partition, epoch), timeout_ms=self._limits.supervisor_take_ms)
        except (Unavailable, Refused) as error:
            self.handle(assignment.TakeoverRefusedEvent(name, partition, str(error), self._state.now_ms()))
        else:
            logger.info("%s takes partition %d over", name, partition)
            self.handle(assignment.TakeoverStartedEvent(name, partition, self._state.now_ms()))

    async def _wait_for_settings(self) -> None:
        state = self._state
        if state.desired.record.copies == 1 or len(state.stores) < FOUNDERS:
            await state.is_current.wait()

    def publish(self) -> None:
        self.leaving_stores, self.retired_stores = self._state.leaving_stores, self._state.retired_stores
        self.voter_set = self.register.voter_set
        self.register.change(self._state.stores, self.leaving_stores, self._state.store_zones)
        for name in self._state.all_sessions:
            self.send_plan(name)
        if (layouts := self._state.layouts) != self._published:
            self._published = layouts
            self.register.keys, self.register.client.births = register_keys(layouts), births_of(layouts)
            self.assignment.set_logs(layouts.logs)
            for name, connection in self._state.connections(self._state.stores).items():
                spawn(self.query_new_store(name, connection), f"query to {name}")
        self.update_assignment()

    def update_assignment(self) -> None:
        state = self._state
        leaving = state.drained_sessions.union(state.former_sessions)
        self.assignment.machines = state.machines_of(state.all_sessions)
        self.handle(assignment.DesiredActorsEvent(state.all_sessions, leaving, state.now_ms()))

    def send_plan(self, name: str) -> None:
        """Send a SessionActor the current settings, because Ray restarts an actor with the settings it was created with."""
        state, record = self._state, self._state.desired.record
        if (connection := state.connection_to(name)) is None:
            return
        if state.layouts.step:
            connection.send(wire.Layouts(state.layouts.numbers))
        if any(record.setbacks):
            connection.send(wire.Setbacks(record.setbacks))
        if self._leadership.leads:
            stores = [store for store in state.stores if store not in self.retired_stores]
            # Settings that may be outdated must delete nothing.
            rules, keep_s, keep_bytes = record.retention if state.is_current.is_set() else ((), 0, 0)
            plan = record.changes, state.address, *self.voter_set, stores, sorted(self.leaving_stores)
            connection.send(wire.Plan(*plan, record.copies, record.min_copies, keep_s, keep_bytes, rules))
            if state.zones:
                connection.send(wire.Zones(state.store_zones))

    async def poll_session_actor(self, name: str, connection: Connection) -> None:
        while not connection.closed:
            with contextlib.suppress(Unavailable, Refused):
                # Do not use a short timeout, because even a late response proves that the actor is alive. Ignore a response if
                # the connection has closed in the meantime.
                match await connection.request(wire.Ping()):
                    case ["session", str(), int(partition), int(epoch), str(state)] if not connection.closed:
                        self.handle(assignment.ActorReportedEvent(name, partition, epoch, state, self._state.now_ms()))
            await asyncio.sleep(aligned_delay_s(self._limits.supervisor_ping_ms / 1000))

    async def query_new_store(self, name: str, connection: Connection) -> None:
        """Query a store until it responds, and tell it the layouts. A store refuses requests while it is opening its log."""
        for step in (partial(self._query_store, name), self._send_layouts):
            while not connection.closed and not await step(connection):  # noqa: ASYNC110
                await asyncio.sleep(self._limits.supervisor_ping_ms / 1000)

    async def _send_layouts(self, connection: Connection) -> bool:
        """Return whether the store now has these layouts or later ones."""
        layouts = self._state.layouts
        if layouts.step:
            try:
                await connection.request(wire.Fence(LAYOUTS_LOG, layouts.step, " ".join(map(str, layouts.numbers)), ""))
            except (Unavailable, Refused) as error:
                return isinstance(error, Refused) and error.code == Code.DEPOSED
        return True

    async def query_stores(self) -> None:
        for name in self._state.stores:
            if (connection := self._state.connection_to(name)) is not None:
                await self._query_store(name, connection)

    async def _query_store(self, name: str, connection: Connection) -> bool:
        """Send a store all actors' addresses, and fetch its epoch for each partition. Return whether the store responded."""
        state = self._state
        try:
            response = await connection.request(wire.Where(state.addresses), timeout_ms=state.limits.supervisor_silent_ms)
            epochs = {int(partition): int(epoch) for partition, (epoch, _) in response["writers"].items()}
        except Unavailable, Refused, TypeError, ValueError, KeyError, AttributeError:
            return False
        self.handle(assignment.StoreEpochsEvent(name, epochs, state.now_ms()))
        return True

    async def needed_stores(self) -> set[str] | None:
        """Return the stores that vote or hold part of a log, or None if a partition is not open, and so may need any store."""
        needed = {*self.register.voter_set.acceptors}
        for log, partition in zip(self._published.logs, self.assignment.serving(), strict=True):
            if (owner := self._state.connection_to(partition.owner)) is None:
                return None
            try:
                status = await owner.request(wire.Status())
                is_open = status["state"] == "open" or log not in self._published.serving.logs
                if status["partition"] != partition_number(log) or not is_open or not status["ranges"]:
                    return None
                needed |= {str(store) for _, stores in status["ranges"] for store in stores}
            except Unavailable, Refused, TypeError, ValueError, KeyError:
                return None
        self.all_open_s = self._state.clock()
        return needed

    async def has_all_copies(self) -> bool:
        """Return whether all replicas have all frames, and the register has its voters. Divided logs do not count."""
        state, layouts = self._state, self._published
        copies = state.desired.record.copies
        wanted = {*layouts.serving.logs, *(layouts.children.logs if layouts.children is not None else ())}
        for log, partition in zip(layouts.logs, self.assignment.serving(), strict=True):
            if log in wanted and not await self._has_copies(partition.owner, log, copies):
                return False
        is_unchanged = (layouts, copies) == (self._published, state.desired.record.copies)
        return is_unchanged and self.register.has_voters_for(len({*state.stores} - state.retired_stores - state.drained_stores))

    async def _has_copies(self, writer: str, log: int, copies: int) -> bool:
        if (connection := self._state.connection_to(writer)) is None:
            return False
        try:
            status = await connection.request(wire.Status())
            is_its_writer = (status["partition"], status["generation"]) == (partition_number(log), generation_of(log))
            return bool(is_its_writer and len(status["ranges"]) == 1 and status["whole_copies"] >= copies)
        except Unavailable, Refused, TypeError, KeyError, AttributeError:
            return False

    async def is_needed(self, store: str) -> bool:
        """Return whether the store must keep running although its machine is drained."""
        if (needed := await self.needed_stores()) is None:
            return self._state.clock() - self.all_open_s >= self._limits.register_gone_ms / 1000
        return store in needed


@dataclass(slots=True)
class _Search:
    """What is known about an actor that is not connected. `address` is its most recent address, or "" if it never had one."""

    address: str
    is_unknown_to_ray: bool = False
    is_stopped: bool = False  # True once a former SessionActor is permanently gone.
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
                self.coordinator.handle(assignment.ActorDisconnectedEvent(name, self.state.now_ms()))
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
