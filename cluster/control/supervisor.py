"""The Supervisor: creates missing actors, and assigns each partition to a live SessionActor.

It keeps a connection to every actor. ``assignment`` decides which SessionActor serves which partition, and ``register_keeper``
which stores vote in the register; this module polls the actors and executes those decisions. No message depends on the
Supervisor, so it can be killed at any time.

1. It stops an actor only to evacuate a machine, to rebalance, or to scale down: SessionActors one at a time, and a store once
   neither a partition nor the voter set needs it. Until then a lost store is recreated. Actors are created by name, so two
   Supervisors never create duplicates.
2. When the connection to a SessionActor is lost, a spare is ordered to take over in the same event loop iteration. This is
   safe, because the spare first checks whether the stores still hear from the old writer.
3. An order that gets no response counts as refused.
4. No response from an actor, however malformed, crashes the Supervisor.
5. If the stores are on several machines, two Supervisors run on different machines. Both watch every actor, and one leads: the
   first once it has connected to every actor, and until then the previous leader. A brief overlap is harmless.
6. A running system is reconfigured here (`CHANGE`, `DRAIN`), and each machine with stores persists the new ClusterRecord. Ray
   restarts a Supervisor with its original record, so it fetches the newest one from the machines before creating anything.
7. The token file changes together with the record (`ROTATE`). Tokens travel only through Ray. A machine that was down gets the
   new tokens as soon as one of its actors is seen again.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import math
import os
import secrets
import time
from collections.abc import Callable, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any, Protocol, TypeVar

from trilogue.actors.config import AddressBook
from trilogue.actors.net.addresses import join_address, split_address
from trilogue.actors.net.connection import Connection
from trilogue.actors.net.connection import Refused as RequestRefused
from trilogue.actors.net.dialling import connect
from trilogue.actors.net.handshake import VERSION
from trilogue.actors.net.server import Server, listen_preferring, respond_later, respond_with_logs
from trilogue.actors.net.tokens import Trust
from trilogue.actors.protocol.errors import NewerFormat, NotAuthorized, ProtocolError, TrilogueError, Unavailable, UsageError
from trilogue.actors.protocol.format.wire_messages import Code, MessageType
from trilogue.actors.protocol.limits import DEFAULT_LIMITS, Limits
from trilogue.actors.protocol.replication.partition_record import record_key
from trilogue.actors.replication.store_queries import where
from trilogue.actors.runtime.process import aligned_delay_s, guarded, settle_process, spawn
from trilogue.cluster.config.placement import drained, misplaced_supervisor, session_actor_to_rebalance, undrained
from trilogue.cluster.config.settings import LOOPBACK, changed
from trilogue.cluster.control.assignment import (
    ActorDisconnectedEvent,
    ActorReportedEvent,
    Assignment,
    AssignmentTickEvent,
    DesiredActorsEvent,
    Event,
    OrderTakeoverEffect,
    StopActorEffect,
    StoreEpochsEvent,
    TakeoverRefusedEvent,
    TakeoverStartedEvent,
)
from trilogue.cluster.control.growth import Growth
from trilogue.cluster.control.register_keeper import RegisterKeeper
from trilogue.cluster.files import (
    SUPERVISOR,
    ClusterRecord,
    Desired,
    actor_names,
    fields_of,
    find_run_file,
    read_run_file,
    record_of,
    session_names,
    store_names,
    supervisor_names,
)
from trilogue.cluster.metrics.gateway_reports import GatewayList
from trilogue.cluster.ray_auth import ray_has_token
from trilogue.cluster.terminal import one_line

logger = logging.getLogger(__name__)
Answer = TypeVar("Answer")


class _Watched:
    """A watched actor's connection and last address. `state` and `losses` appear in status reports."""

    __slots__ = ("address", "connection", "losses", "state")

    def __init__(self) -> None:
        self.address = ""
        self.state = "not looked at yet"
        self.connection: Connection | None = None
        self.losses = 0


class Deployment(Protocol):
    """The Ray operations that the Supervisor needs. Methods may block unless documented otherwise."""

    def create(self, name: str, others: Sequence[str], *, is_needed: bool) -> Any:
        """Create an actor unless it exists, or return None if no machine can host it now. `others` are the machines of the
        actors of the same kind. A store that `is_needed` is created even on a drained machine."""

    def end(self, name: str) -> None:
        """Kill an actor. It may be created again later."""

    def change(self, record: ClusterRecord, token: str = "") -> Desired:
        """Place new stores, and write the record (and `token`, if given) to each machine that has stores."""

    def newest(self) -> Desired:
        """Fetch the newest record and tokens from the machines, and update machines that have older tokens."""

    def adopt(self, record: ClusterRecord) -> Desired:
        """Adopt an already persisted record if it is newer than the current one. Does not block."""

    def moved(self, record: ClusterRecord) -> ClusterRecord:
        """Return `record` updated with the machine where each store was last found. Does not block."""

    def machines(self) -> dict[str, bool]:
        """Map each live machine to whether it must be evacuated although no operator has drained it."""


class Supervisor:
    """Keeps the running actors in line with the desired state. Create it inside a running event loop."""

    def __init__(
        self,
        desired: Desired,
        book: AddressBook,
        deployment: Deployment,
        limits: Limits = DEFAULT_LIMITS,
        name: str = SUPERVISOR,
    ) -> None:
        record = desired.record
        self._name = name
        self._desired, self._book, self._deployment, self._limits = desired, book, deployment, limits
        self._loop = asyncio.get_running_loop()
        self._stores, self._sessions = store_names(record), session_names(record)
        self._others = tuple(other for other in supervisor_names(record) if other != name)
        self._watched = {name: _Watched() for name in (*self._stores, *self._sessions, *self._others)}
        self._assignment = Assignment(self._sessions, self._stores, record.partitions, limits, self._now_ms())
        self._register = RegisterKeeper(self._stores, map(record_key, range(record.partitions)), limits, self._connection_to)
        # When the other Supervisor last reported that it leads. At startup it gets a grace period to report.
        self._heard_other_s = self._loop.time() + limits.supervisor_grace_ms / 1000 if self._others else -math.inf
        self._knows_all = self._rests = False
        self._told_leaving: frozenset[str] = frozenset()
        self._told_retired: frozenset[str] = frozenset()
        self._told_voter_set = self._register.voter_set
        self._told_places: dict[str, str] = {}
        info = {"role": SUPERVISOR, "name": name, "cluster": record.cluster, "pid": os.getpid()}
        self._trust = Trust(desired.token, f"{desired.data}/token", record.tls, record.mutual)
        self._doubts_tokens = False  # whether some machine may have outdated tokens
        self._server = Server(self._trust, info, guarded(self._on_message), _ignore, _ignore, limits)
        self._actors: dict[str, str] = {}  # actor name -> address, for the run files
        self._processes: dict[str, int] = {}
        self._facts: dict[str, Any] | None = None
        self._problem = ""
        self._changing = asyncio.Lock()
        self._is_current = asyncio.Event()
        self._leaving: frozenset[str] = frozenset()  # machines that Ray is draining or that no longer match `--on`
        self._usable: set[str] = set()  # all other live machines, according to Ray
        self._all_open_s = self._loop.time()  # when all partitions were last observed open
        self._growth = Growth(limits)
        self._gateways = GatewayList(limits)
        self._listening: asyncio.Future[None] = self._loop.create_future()
        self._look_who_leads()
        spawn(self._run(), name)

    def _now_ms(self) -> int:
        return int(self._loop.time() * 1000)

    def _connection_to(self, name: str) -> Connection | None:
        return self._watched[name].connection if name in self._watched else None

    async def _run(self) -> None:
        desired, limits = self._desired, self._limits
        await listen_preferring(self._server, join_address(desired.host, desired.places.ports.get(self._name, 0)))
        self._listening.set_result(None)
        settle_process()
        self._note(self._name, self._server.address, os.getpid())
        for name in self._watched:
            spawn(self._watch(name), f"watch of {name}")
        spawn(self._keep_current(), "the changes of the system")
        spawn(self._keep_facts(), "where it runs")
        while True:
            await asyncio.sleep(aligned_delay_s(limits.supervisor_ping_ms / 2000))
            self._look_who_leads()
            self._handle(AssignmentTickEvent(self._now_ms()))
            # A takeover with a stale voter set may wait 2 s for a lost machine.
            if self._register.voter_set != self._told_voter_set:
                self._tell_all()

    # ------------------------------------------------------------------ leadership

    @property
    def _leads(self) -> bool:
        is_sure = self._name == SUPERVISOR and self._knows_all
        is_alone = self._loop.time() - self._heard_other_s > self._limits.supervisor_silent_ms / 1000
        return (is_sure or is_alone) and not self._rests

    def _look_who_leads(self) -> None:
        if not self._knows_all:
            awaited = self._watched.keys() - self._retired_stores
            self._knows_all = all(self._connection_to(name) is not None for name in awaited)
        begins = self._leads and not self._assignment.leads
        self._assignment.leads = self._register.leads = self._leads
        if begins:  # Observations from its previous term as leader are stale.
            logger.info("leads")
            self._doubts_tokens |= self._trust.tokens() != Trust(self._desired.token).tokens()
            self._all_open_s, self._growth = self._loop.time(), Growth(self._limits)
            self._tell_all()

    async def _follow(self, other: Connection) -> None:
        """Poll whether the other Supervisor leads, and send it the ClusterRecord if its own is older."""
        while not other.closed:
            try:
                answer = await other.request(MessageType.PING, timeout_ms=self._limits.supervisor_silent_ms)
            except (Unavailable, RequestRefused):
                answer = None
            match answer:
                case [str(), str(), bool(leads), int(changes)] if not other.closed:
                    if leads:
                        self._heard_other_s = self._loop.time()
                    if changes < self._desired.record.changes:
                        await self._tell_other(self._desired.record)
            await asyncio.sleep(aligned_delay_s(self._limits.supervisor_ping_ms / 1000))

    async def _pass_on(self, message_type: MessageType, items: list[Any]) -> Any:
        """Forward a request to the leading Supervisor and return the response. Raises `Unavailable`, also if refused."""
        other = next(map(self._connection_to, self._others), None)
        if other is None:
            raise Unavailable("no Supervisor leads at this moment: try again")
        try:
            return await other.request(message_type, *items, timeout_ms=2 * self._limits.machine_answer_ms)
        except RequestRefused as refusal:
            raise Unavailable(refusal.text) from None

    async def rest(self) -> None:
        """Stop creating and killing actors and assigning partitions, because the system is shutting down."""
        self._rests = True
        self._look_who_leads()

    # ------------------------------------------------------------------ changing the system

    async def _keep_current(self) -> None:
        """Load the newest ClusterRecord, then periodically check the machines and stop misplaced actors."""
        while True:
            if (self._doubts_tokens or not self._is_current.is_set()) and await self._catch_up():
                self._is_current.set()
            await asyncio.sleep(aligned_delay_s(self._limits.machines_look_ms / 1000))
            if self._leads and self._is_current.is_set():
                if self._desired.host not in LOOPBACK:  # On loopback, other machines are unreachable anyway.
                    await self._look_at_machines()
                if (self._leaving_stores, self._retired_stores) != (self._told_leaving, self._told_retired):
                    self._tell_all()
                if self._places != self._told_places:
                    self._told_places = self._places
                    spawn(self._ask_stores(), "where everybody is")
                for name in (*await self._emptied(), *self._crowding(), *self._misplaced()):
                    await asyncio.to_thread(self._deployment.end, name)

    async def _of_ray(self, ask: Callable[..., Answer], *arguments: Any) -> Answer:
        """Call `ask` in a thread. Raises `Unavailable` for any Ray error, such as when the head is down."""
        try:
            return await asyncio.to_thread(ask, *arguments)
        except TrilogueError:
            raise
        except Exception as error:
            raise Unavailable(f"Ray does not answer: {one_line(error)}") from None

    async def _look_at_machines(self) -> None:
        """Evacuate machines that must no longer be used, and add stores where they are needed (``growth``)."""
        try:
            machines = await self._of_ray(self._deployment.machines)
            leaving = frozenset(name for name, leaves in machines.items() if leaves)
            if leaving != self._leaving:
                self._leaving = leaving
                self._tell_all()
            usable = self._usable = machines.keys() - self._drained
            await self._change(lambda record: self._growth.look(self._deployment.moved(record), usable, self._now_ms()))
        except TrilogueError as error:
            self._usable = set()
            logger.info("cannot check or update the machines: %s", error)

    async def _catch_up(self) -> bool:
        """Adopt the newest ClusterRecord on the machines. Return False if Ray does not respond."""
        async with self._changing:
            doubted, self._doubts_tokens = self._doubts_tokens, False
            try:
                self._go_over_to(await self._of_ray(self._deployment.newest))
                self._problem = ""
            except TrilogueError as error:
                self._doubts_tokens |= doubted
                self._problem = f"what is desired now cannot be looked up: {error}"
            return not self._problem

    async def _change(self, change: Callable[[ClusterRecord], ClusterRecord], token: str = "") -> dict[str, list[Any]]:
        """Apply `change` to the ClusterRecord: persist it, notify the other Supervisor, then adopt it. Return {field: [old,
        new]}. Raises `UsageError`, `DataError` or `Unavailable`."""
        await self._is_current.wait()
        async with self._changing:
            before, record = self._desired.record._asdict(), change(self._desired.record)
            if changes := {name: [before[name], value] for name, value in record._asdict().items() if value != before[name]}:
                desired = await self._of_ray(self._deployment.change, record, token)
                logger.info("has changed %s", ", ".join(f"{name} to {now}" for name, (_, now) in changes.items()))
                await self._tell_other(desired.record)  # It may become the leader at any moment.
                self._go_over_to(desired)
            return changes

    async def _rotate(self, is_new: bool) -> None:
        """Add a second token or retire the older one, and verify that all actors agree. Raises the errors of `_change`."""
        if not await self._catch_up():
            raise Unavailable(self._problem)
        count, (newest, *older) = self._desired.record.token_changes + 1, Trust(self._desired.token).tokens()
        links = {name: one.connection for name, one in self._watched.items() if one.connection is not None}
        if is_new and older:
            raise UsageError("two tokens are valid already: `trilogue tokens retire` ends the older one")
        if is_new or older:
            text = f"{secrets.token_hex(32)}\n{newest}" if is_new else newest
            await self._change(lambda record: record._replace(token_changes=max(count, record.token_changes)), text)
        for name in links.keys() - self._others:  # The other Supervisor fetches the tokens itself.
            with contextlib.suppress(Unavailable, RequestRefused):
                if (await links[name].request(MessageType.STATUS)).get("tokens") == 1 + is_new:
                    continue
            self._doubts_tokens = True
            raise Unavailable(f"the token is changed, but {name} has not confirmed it: see `trilogue doctor` in a minute")

    async def _tell_other(self, record: ClusterRecord) -> None:
        if (other := next(map(self._connection_to, self._others), None)) is not None:
            with contextlib.suppress(Unavailable, RequestRefused):
                await other.request(MessageType.WRITTEN, fields_of(record), timeout_ms=self._limits.supervisor_silent_ms)

    def _go_over_to(self, desired: Desired) -> None:
        self._desired = replace(desired, host=self._desired.host)
        self._trust.token = desired.token
        self._stores, self._sessions = store_names(desired.record), session_names(desired.record)
        self._others = tuple(name for name in supervisor_names(desired.record) if name != self._name)
        for name in (*self._stores, *self._sessions, *self._others):
            if name not in self._watched:
                self._watched[name] = _Watched()
                spawn(self._watch(name), f"watch of {name}")
        self._tell_all()

    def _tell_all(self) -> None:
        """Send the current desired state to the register keeper, the assignment and every SessionActor."""
        self._told_leaving, self._told_retired = self._leaving_stores, self._retired_stores
        self._told_voter_set = self._register.voter_set
        self._register.change(self._stores, self._told_leaving)
        self._tell_assignment()
        for name in self._sessions:
            self._tell_plan(name)

    @property
    def _drained(self) -> frozenset[str]:
        """The machines that must be evacuated."""
        return self._leaving | frozenset(self._desired.record.drained)

    @property
    def _leaving_sessions(self) -> frozenset[str]:
        """The SessionActors on drained machines."""
        drained = self._drained
        links = {name: link for name in self._sessions if (link := self._connection_to(name)) is not None}
        return frozenset(name for name, link in links.items() if link.machine in drained)

    @property
    def _drained_stores(self) -> frozenset[str]:
        drained, hosts = self._drained, self._desired.places.hosts
        return frozenset(name for name in self._stores if hosts.get(name) in drained)

    @property
    def _retired_stores(self) -> frozenset[str]:
        """Stopped stores on drained or lost machines. Only the Supervisor tries to reach them, and rarely."""
        machines, hosts = self._drained.union(self._desired.record.gone), self._desired.places.hosts
        return frozenset(name for name in self._stores if hosts.get(name) in machines and self._connection_to(name) is None)

    @property
    def _leaving_stores(self) -> frozenset[str]:
        """The stores to replace now: those on drained machines, once no SessionActor runs on such a machine. Until then, one of
        them may be the store kept ready for a partition's next writer."""
        return self._drained_stores if not self._leaving_sessions else frozenset()

    def _tell_assignment(self) -> None:
        """Pass the desired SessionActors, and those that must leave their machine, to the assignment."""
        self._handle(DesiredActorsEvent(self._sessions, self._leaving_sessions, self._now_ms()))

    def _tell_plan(self, name: str) -> None:
        """Send a SessionActor the current settings, because Ray restarts it with its original ones."""
        record, leaving = self._desired.record, sorted(self._told_leaving)
        if self._leads and (link := self._connection_to(name)) is not None:
            stores = [store for store in self._stores if store not in self._told_retired]
            known = record.changes, self._server.address, *self._told_voter_set, stores, leaving
            link.send([MessageType.PLAN, *known, record.copies, record.min_copies, record.keep_s, record.keep_bytes])

    @property
    def _machine(self) -> str:
        return split_address(self._server.address)[0]

    def _misplaced(self) -> list[str]:
        """Return the Supervisor to move to another machine, if any. This one moves only after evacuating its machine."""
        other = next(map(self._connection_to, self._others), None)
        if other is None:
            return []
        at = {self._name: self._machine, self._others[0]: other.machine}
        homes = {link.machine for link in filter(None, map(self._connection_to, self._stores))}
        is_last = not self._leaving_sessions and not any(map(self._connection_to, self._drained_stores))
        return [name for name in misplaced_supervisor(at, homes, self._drained) if name != self._name or is_last]

    def _crowding(self) -> list[str]:
        """Return the next SessionActor to move to a machine that has returned or joined. Otherwise they would pile up on one
        machine, and too few would survive its loss. Nothing moves while an actor is missing."""
        homes = {name: host for name, host in self._desired.places.hosts.items() if host in self._usable}
        at = {name: link.machine for name in self._sessions if (link := self._connection_to(name)) is not None}
        is_served = all(one.state == "open" for one in self._assignment.serving())
        if not is_served or len(at) < len(self._sessions) or not all(map(self._connection_to, homes)):
            return []
        return session_actor_to_rebalance(at, {*homes.values()}, self._assignment.spares())

    async def _emptied(self) -> list[str]:
        """Return the running stores on drained machines that neither a partition nor the voter set still needs."""
        idle = {name for name in self._told_leaving if self._connection_to(name) is not None}
        needed = await self._needed() if idle and self._register.has_looked else None
        return sorted(idle - needed) if needed is not None else []

    async def _needed(self) -> set[str] | None:
        """Return the stores that vote or hold part of a log, or None if a partition is not open and may need any store."""
        needed = {*self._register.voter_set.acceptors}
        for number, one in enumerate(self._assignment.serving()):
            owner = self._connection_to(one.owner)
            if owner is None:
                return None
            try:
                status = await owner.request(MessageType.STATUS)
                if (status["partition"], status["state"]) != (number, "open"):
                    return None
                needed |= {str(store) for _, stores in status["ranges"] for store in stores}
            except (Unavailable, RequestRefused, TypeError, ValueError, KeyError):
                return None
        self._all_open_s = self._loop.time()
        return needed

    async def _is_needed(self, store: str) -> bool:
        """Return whether the store must keep running although its machine is drained."""
        needed = await self._needed()
        if needed is None:
            return self._loop.time() - self._all_open_s >= self._limits.register_gone_ms / 1000
        return store in needed

    async def _drain(self, machine: str, empty: bool) -> dict[str, list[Any]]:
        """Drain the machine or, if `empty` is false, put it back into use. Raises `UsageError`."""

        def drain(record: ClusterRecord) -> ClusterRecord:
            at = {name: link.machine for name in self._stores if (link := self._connection_to(name)) is not None}
            return drained(record, machine, at, self._leaving) if empty else undrained(record, machine)

        return await self._change(drain)

    # ------------------------------------------------------------------ methods called through Ray

    async def ready(self) -> str:
        """Return the Supervisor's address once it is listening."""
        await asyncio.shield(self._listening)
        return self._server.address

    async def where(self) -> dict[str, Any]:
        """Return the discovery record for clients: {"addresses", "token", "tls", "cluster", "actors"}."""
        await self.ready()
        actors = self._places
        record = self._desired.record
        trust = {"token": "\n".join(self._trust.tokens()), "tls": record.tls}
        return {"addresses": [*actors.values()], **trust, "cluster": record.cluster, "actors": actors}

    @property
    def _places(self) -> dict[str, str]:
        """The last known address of each actor that should be running."""
        retired = self._retired_stores
        others = {name: one.address for name, one in self._watched.items() if one.address and name not in retired}
        return others | {self._name: self._server.address}

    async def desired(self) -> Desired:
        """Return the system's current desired state."""
        return self._desired

    async def status(self) -> dict[str, Any]:
        """Report the watched actors and the partitions' owners, for `trilogue status` and for startup to poll."""
        record, serving, now_ms = self._desired.record, self._assignment.serving(), self._now_ms()
        return {
            "role": SUPERVISOR,
            "name": self._name,
            "version": VERSION,
            "leads": self._leads,
            "pid": os.getpid(),
            **self._server.status(),
            "ray_has_token": ray_has_token(),
            "state": self._problem or "open",
            "run": self._facts,
            "is_current": self._is_current.is_set(),
            "watched": {name: one.state for name, one in self._watched.items()},
            "processes": self._processes,
            "losses": {name: one.losses for name, one in self._watched.items() if one.losses},
            "record": fields_of(record),
            "copies": record.copies,
            "min_copies": record.min_copies,
            "keep_s": record.keep_s,
            "keep_bytes": record.keep_bytes,
            "stores": list(self._stores),
            "machines": self._desired.places.hosts,
            "drained": sorted(self._drained),
            "gone": list(record.gone),
            "register": self._register.status(),
            "partitions": {
                number: {
                    "actor": one.owner or None,
                    "epoch": one.epoch,
                    "state": one.state,
                    "since": _clock_time(now_ms - one.since_ms),
                    "failovers": one.failovers,
                }
                for number, one in enumerate(serving)
            },
            "spare_sessions": self._assignment.spares(),
            "gateways": self._gateways.status(self._loop.time()),
            "failovers": sum(one.failovers for one in serving),
        }

    # ------------------------------------------------------------------ watching

    async def _watch(self, name: str) -> None:
        """Stay connected to the actor, and create it if it cannot be found. A restarted actor usually keeps its address and is
        reachable there before Ray can resolve it, so that address is tried first."""
        one, limits = self._watched[name], self._limits
        asked_ray_s = created_s = -math.inf
        while name in (*self._stores, *self._sessions, *self._others):
            lost: asyncio.Future[str] = self._loop.create_future()
            ask_ray = not one.address or self._loop.time() - asked_ray_s >= limits.supervisor_ask_ray_ms / 1000
            try:
                one.connection = await self._connect(name, lost, ask_ray)
            except (TrilogueError, RequestRefused) as error:
                one.state = str(error)
                self._doubts_tokens |= isinstance(error, NotAuthorized)
                if not ask_ray:
                    await asyncio.sleep(limits.supervisor_find_ms / 1000)
                    continue
                if self._loop.time() - created_s > limits.supervisor_create_ms / 1000:
                    created_s = self._loop.time()
                    await self._ensure(name, one)
                asked_ray_s = self._loop.time()
                wait_ms = limits.supervisor_ask_ray_ms if name in self._retired_stores else limits.supervisor_look_ms
                await asyncio.sleep(wait_ms / 1000)
                continue
            one.state = "connected"
            self._doubts_tokens |= self._desired.record.token_changes > 0
            self._register.look_soon()
            if name in self._sessions:
                self._tell_plan(name)
                self._tell_assignment()
                spawn(self._ping(name, one.connection), f"pings of {name}")
            elif name in self._stores:
                spawn(self._ask_new_store(name, one.connection), f"question to {name}")
            else:
                spawn(self._follow(one.connection), f"pings of {name}")
            one.state = f"lost: {await lost}"
            one.connection = None
            one.losses += 1
            if self._leads:
                logger.warning("has lost %s: %s", name, lost.result())
            if name in self._others:
                self._heard_other_s = -math.inf
                self._look_who_leads()
                self._handle(AssignmentTickEvent(self._now_ms()))
            asked_ray_s = self._loop.time()
        del self._watched[name]

    async def _connect(self, name: str, lost: asyncio.Future[str], ask_ray: bool) -> Connection:
        def on_closed(_: Connection, reason: str) -> None:
            if name in self._sessions:
                self._handle(ActorDisconnectedEvent(name, self._now_ms()))
            if not lost.done():
                lost.set_result(reason)

        address = await self._book.address_of(name) if ask_ray else self._watched[name].address
        connection = await connect(address, self._trust, on_message=_ignore, on_closed=on_closed)
        if connection.peer_info.get("name") != name:
            connection.close()
            raise Unavailable(f"{address} is not {name}")
        self._watched[name].address = address
        self._note(name, address, connection.peer_info.get("pid"))
        return connection

    async def _ensure(self, name: str, one: _Watched) -> None:
        """Create the actor unless it exists. On failure, `state` records the reason and `_watch` retries."""
        await self._is_current.wait()
        if not self._leads:
            return
        host = self._desired.places.hosts.get(name, "a machine that may be used")
        is_drained = host in self._drained
        try:
            others = [link.machine for name in self._sessions if (link := self._connection_to(name)) is not None]
            if name in self._others:
                others = [self._machine]
            is_needed = is_drained and await self._is_needed(name)
            if await asyncio.to_thread(self._deployment.create, name, others, is_needed=is_needed) is None:
                one.state = f"{host} is drained" if is_drained else f"waits for {host}: no Ray node is alive there"
        except Exception as error:
            one.state = f"cannot be created: {one_line(error)}"

    # ------------------------------------------------------------------ polling and orders

    async def _ping(self, name: str, connection: Connection) -> None:
        """Poll a SessionActor's state until its connection closes."""
        while not connection.closed:
            try:
                answer = await connection.request(MessageType.PING)  # No short timeout: a late response is still a heartbeat.
            except (Unavailable, RequestRefused):
                answer = None
            if connection.closed:
                return  # The response predates the disconnect, so it is stale.
            match answer:
                case ["session", str(), int(partition), int(epoch), str(state)]:
                    self._handle(ActorReportedEvent(name, partition, epoch, state, self._now_ms()))
            await asyncio.sleep(aligned_delay_s(self._limits.supervisor_ping_ms / 1000))

    async def _ask_new_store(self, name: str, connection: Connection) -> None:
        """Query a newly connected store until it responds. A store refuses requests while it is opening its log."""
        while not connection.closed:
            if await self._ask_store(name, connection):
                return
            await asyncio.sleep(self._limits.supervisor_ping_ms / 1000)

    async def _ask_store(self, name: str, connection: Connection) -> bool:
        """Send a store all actor addresses and fetch its partition epochs. Return whether it responded."""
        try:
            answer = await connection.request(MessageType.WHERE, self._places, timeout_ms=self._limits.supervisor_silent_ms)
            epochs = {int(partition): int(epoch) for partition, (epoch, _) in answer["writers"].items()}
        except (Unavailable, RequestRefused, TypeError, ValueError, KeyError, AttributeError):
            return False
        self._handle(StoreEpochsEvent(name, epochs, self._now_ms()))
        return True

    async def _ask_stores(self) -> None:
        for name in self._stores:
            if (connection := self._connection_to(name)) is not None:
                await self._ask_store(name, connection)

    def _handle(self, event: Event) -> None:
        """Pass the event to the assignment, and execute the resulting effects."""
        for effect in self._assignment.handle(event):
            if isinstance(effect, OrderTakeoverEffect):
                spawn(self._order(effect), f"order to {effect.name}")
            elif isinstance(effect, StopActorEffect):
                spawn(asyncio.to_thread(self._deployment.end, effect.name), f"end of {effect.name}")
            else:
                spawn(self._ask_stores(), "questions to the stores")

    async def _order(self, order: OrderTakeoverEffect) -> None:
        name, partition, epoch = order
        try:
            connection = self._connection_to(name)
            if connection is None:
                raise Unavailable("it is not connected")
            # The assignment detects an unresponsive spare long before this timeout.
            await connection.request(MessageType.TAKE, partition, epoch, timeout_ms=self._limits.supervisor_take_ms)
        except (Unavailable, RequestRefused) as error:
            self._handle(TakeoverRefusedEvent(name, partition, str(error), self._now_ms()))
        else:
            logger.info("%s takes partition %d over", name, partition)
            self._handle(TakeoverStartedEvent(name, partition, self._now_ms()))

    # ------------------------------------------------------------------ incoming requests

    def _on_message(self, connection: Connection, message: list[Any]) -> None:
        match message:
            case [MessageType.PING, int(request)]:
                connection.reply(request, [SUPERVISOR, self._name, self._leads, self._desired.record.changes])
            case [MessageType.STATUS, int(request)]:
                respond_later(connection, request, self.status)
            case [MessageType.WHERE, int(request)]:
                respond_later(connection, request, self._where_writers_are)
            case [MessageType.WRITTEN, int(request), {**fields}]:
                if (record := record_of({str(name): value for name, value in fields.items()})) is not None:
                    if record.token_changes > self._desired.record.token_changes:
                        self._is_current.clear()
                    self._go_over_to(self._deployment.adopt(record))
                connection.reply(request, None)
            case [MessageType.GATEWAY, int(request), {**report}]:
                self._gateways.add(report, self._loop.time())
                connection.reply(request, None)
            case [MessageType.LOGS, int(request), *arguments]:
                respond_with_logs(connection, request, arguments)
            case [MessageType.CHANGE | MessageType.DRAIN | MessageType.ROTATE, int(request), *items] if not self._leads:
                respond_later(connection, request, lambda: self._pass_on(MessageType(message[0]), items))
            case [MessageType.CHANGE, int(request), {**asked}]:
                respond_later(connection, request, lambda: self._change(lambda record: changed(record, asked)))
            case [MessageType.ROTATE, int(request), bool(is_new)]:
                respond_later(connection, request, lambda: self._rotate(is_new))
            case [MessageType.DRAIN, int(request), str(machine), bool(empty)]:
                respond_later(connection, request, lambda: self._drain(machine, empty))
            case [int(), int(request), *_] if message[0] in MessageType._value2member_map_:
                connection.refuse(request, Code.NOT_HERE, "the Supervisor keeps no messages: ask WHERE")
            case _:
                raise ProtocolError("a message of unknown shape to the Supervisor")

    async def _where_writers_are(self) -> Any:
        """Return the routing table: each partition's writer according to the stores' fences, plus all actor addresses."""
        stores = [link for name in self._stores if (link := self._connection_to(name)) is not None]
        record, actors = self._desired.record, self._places
        known = {"cluster": record.cluster, "partitions": record.partitions, "actors": actors, "addresses": [*actors.values()]}
        return await where(stores, self._limits, known)

    # ------------------------------------------------------------------ the run files

    async def _keep_facts(self) -> None:
        """Periodically read the run file, for commands on other machines, and check that Ray's head responds. Ray kills all
        actors a minute after the head is lost."""
        while True:
            with contextlib.suppress(TrilogueError):
                known = await asyncio.to_thread(find_run_file, Path(self._desired.data))
                if known is not None and known.cluster == self._desired.record.cluster:
                    ray = {**known.facts["ray"], "answers": await _listens(known.ray.address, self._limits)}
                    self._facts = known.facts | {"ray": ray}
            await asyncio.sleep(aligned_delay_s(self._limits.machines_look_ms / 1000))

    def _note(self, name: str, address: str, pid: Any) -> None:
        """Write an actor's new address and process id to the run files. A run file without actors is skipped, because the start
        in progress will complete it."""
        if not isinstance(pid, int):
            return
        self._actors[name], self._processes[name] = address, pid
        for path in map(Path, self._desired.run_files if self._leads else ()):
            try:
                known = read_run_file(path)
                if known is not None and known.cluster == self._desired.record.cluster and known.actors:
                    actors, processes = known.actors | self._actors, known.processes | self._processes
                    there = {name for name in actor_names(self._desired.record) if name in actors} - self._retired_stores
                    moved = replace(
                        known,
                        actors={name: address for name, address in actors.items() if name in there},
                        processes={name: pid for name, pid in processes.items() if name in there},
                    )
                    if moved != known:
                        moved.write(path)
            except NewerFormat:
                continue  # A later version wrote this file, for another system.
            except TrilogueError as error:
                self._problem = str(error)


def _ignore(*_: Any) -> None:
    """Ignore new connections and unsolicited messages (OPEN, WAITING)."""


async def _listens(address: str, limits: Limits) -> bool:
    """Return whether `address` accepts TCP connections."""
    host, port = split_address(address)
    try:
        async with asyncio.timeout(limits.ray_connect_ms / 1000):
            _, writer = await asyncio.open_connection(host, port)
    except (OSError, TimeoutError):
        return False
    writer.close()
    return True


def _clock_time(ago_ms: int) -> str:
    return time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime(time.time() - ago_ms / 1000))
