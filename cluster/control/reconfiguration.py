"""Changes a running system: its settings, its tokens, and the machines that its actors run on.

Each machine with stores keeps every new ClusterRecord. Ray restarts a Supervisor with its original one, so it fetches the
newest before it creates anything. The token file changes together with the record, and travels only through Ray. A machine that
was down gets it as soon as one of its actors is seen again. A change first asks Ray for the machines, with a deadline, so
without Ray's head it is refused. Growth from one copy is marked in the record until it is complete, so any Supervisor can end
it.

An actor is stopped only to evacuate a machine, to rebalance, or to scale down. SessionActors are stopped one at a time, and a
store only when no partition needs it and it is no voter.

**Growth.** Unless an operator has set the number of stores, the pure `Growth` adds some. With three copies on three machines, a
fourth that has been up for `machine_joined_ms` gets as many as in a new system. A fifth gets none, because the system can lose
any one machine by then. The least used zones come first, and a machine that the autoscaler may release counts only if the
operator has chosen it. A machine is *gone* after `machine_gone_ms`, or as soon as a new one has joined in its place. Others
then get replacement stores. Its own stay in the record, and become spares if it returns.
"""

import asyncio
import contextlib
import logging
import math
import secrets
from collections import Counter
from collections.abc import Callable, Collection, Mapping
from typing import Any

from trilogue import wire
from trilogue.actors.net.connection import Refused
from trilogue.actors.net.tokens import Trust
from trilogue.actors.protocol.errors import TrilogueError, Unavailable, UsageError
from trilogue.actors.protocol.limits import STORES_MAX, Limits
from trilogue.actors.runtime import clocks, process
from trilogue.cluster.config import placement
from trilogue.cluster.config.placement import misplaced_supervisor, writers_to_move
from trilogue.cluster.config.settings import LOOPBACK, stores_for
from trilogue.cluster.control.balance import WriterPace
from trilogue.cluster.control.coordinator import ActorWatcher
from trilogue.cluster.files import ClusterRecord, Desired, Places, store_name
from trilogue.cluster.terminal import one_line


class Growth:
    """Tracks machines over time. Call `update` periodically with the live machines."""

    def __init__(self, limits: Limits) -> None:
        self._limits = limits
        self._up_since_ms: dict[str, int] = {}  # live machine -> when it was first seen
        self._down_since_ms: dict[str, int] = {}  # absent machine with stores -> when its absence was first noticed

    def update(
        self, record: ClusterRecord, machines: Collection[str], now_ms: int, zones: Mapping[str, str] = placement.NO_ZONES
    ) -> ClusterRecord:
        """Return the updated record. `machines` are the machines that can currently host stores."""
        assert record.places is not None
        limits, stores = self._limits, Counter(record.places.hosts.values())
        self._up_since_ms = {name: self._up_since_ms.get(name, now_ms) for name in sorted(machines)}
        self._down_since_ms = {name: self._down_since_ms.get(name, now_ms) for name in sorted(stores) if name not in machines}
        gone = {name for name in record.gone if name in self._down_since_ms}
        if record.stores_asked or not machines:
            return record._replace(gone=tuple(sorted(gone)))
        joined = [
            name for name, ms in self._up_since_ms.items() if not stores[name] and now_ms - ms >= limits.machine_joined_ms
        ]
        successors: list[str] = []
        for name in sorted(self._down_since_ms.keys() - gone):
            lost_ms = self._down_since_ms[name] - limits.ray_notice_ms
            successor = [one for one in joined if self._up_since_ms[one] >= lost_ms and one not in successors][:1]
            if successor or now_ms - self._down_since_ms[name] >= limits.machine_gone_ms:
                gone.add(name)
                successors += successor
        chosen = [*sorted(stores.keys() - gone), *successors]
        candidates = placement.across_zones([name for name in joined if name not in chosen], zones, chosen)
        chosen += candidates[: max(0, record.copies + 1 - len(chosen))]
        each = math.ceil(stores_for(record.copies, len(chosen)) / len(chosen)) if chosen else 0
        new = [name for name in chosen if name in machines for _ in range(each - stores[name])]
        new = new[: STORES_MAX - record.stores]
        hosts = {store_name(record.stores + k): name for k, name in enumerate(new, 1)}
        places = Places(record.places.hosts | hosts, record.places.ports)
        return record._replace(stores=record.stores + len(new), places=places, gone=tuple(sorted(gone)))


logger = logging.getLogger(__name__)


class Reconfigurer:
    def __init__(self, watcher: ActorWatcher) -> None:
        self._watcher, self._state = watcher, watcher.state
        self._leadership, self._coordinator = watcher.leadership, watcher.coordinator
        self._changing = asyncio.Lock()
        self._usable: set[str] = set()  # the machines that Ray reports as live and that are not drained
        self._writer_pace = WriterPace()
        self.growth = Growth(self._state.limits)

    async def run(self) -> None:
        state = self._state
        coordinator = self._coordinator
        sent_addresses = dict[str, str]()
        while True:
            must_load = state.tokens_may_be_stale or state.problem or not state.is_current.is_set()
            if must_load and await self._load_newest():
                state.is_current.set()
                coordinator.publish()
            await asyncio.sleep(process.aligned_delay_s(state.limits.machines_look_ms / 1000))
            if self._leadership.leads and state.is_current.is_set():
                await self._end_adding_copies()
                # A system on loopback cannot use other machines: stores there could not reach its actors.
                if state.desired.host not in LOOPBACK:
                    await self._check_machines()
                if (state.leaving_stores, state.retired_stores) != (coordinator.leaving_stores, coordinator.retired_stores):
                    coordinator.publish()
                if state.addresses != sent_addresses:
                    sent_addresses = state.addresses
                    process.spawn(coordinator.query_stores(), "queries to the stores")
                for name in (*await self._evacuated_stores(), *self._crowded_session_actor(), *self._misplaced_supervisor()):
                    await asyncio.to_thread(state.deployment.end, name)

    def adopt(self, desired: Desired) -> None:
        self._state.set_desired(desired)
        self._watcher.watch_new()
        self._coordinator.publish()

    async def change(self, change: Callable[[ClusterRecord], ClusterRecord], token: str = "") -> dict[str, list[Any]]:
        """Apply `change` to the ClusterRecord: persist it, notify the other Supervisor, then adopt it. Return {field: [old,
        new]}. Raises `UsageError`, `DataError` or `Unavailable`."""
        await self._state.is_current.wait()
        async with self._changing:
            before, record = self._state.desired.record._asdict(), change(self._state.desired.record)
            if changes := {name: [before[name], value] for name, value in record._asdict().items() if value != before[name]}:
                desired = await _call_ray(self._state.deployment.change, record, token)
                logger.info("has changed %s", ", ".join(f"{name} to {now}" for name, (_, now) in changes.items()))
                await self._leadership.send_record(desired.record)  # The other Supervisor may become the leader at any moment.
                self.adopt(desired)
            return changes

    async def change_newest(self, change: Callable[[ClusterRecord], ClusterRecord]) -> dict[str, list[Any]]:
        """Like `change`, for a command. It first reads the machines, because the other Supervisor's `WRITTEN` can be lost."""
        if not await self._load_newest():
            raise Unavailable(f"nothing was changed: {self._state.problem}")
        return await self.change(change)

    async def _end_adding_copies(self) -> None:
        record = self._state.desired.record
        if record.is_adding_copies and await self._coordinator.has_all_copies():
            try:
                await self.change(lambda now: now._replace(is_adding_copies=False) if now.copies == record.copies else now)
            except TrilogueError as error:
                logger.info("cannot record that the copies are complete: %s", error)

    async def drain(self, machine: str, empty: bool) -> dict[str, list[Any]]:
        """Drain the machine or, if `empty` is false, put it back into use. Raises the same errors as `change`."""
        state = self._state
        if empty:
            return await self.change_newest(
                lambda record: placement.drained(record, machine, state.machines_of(state.stores), state.leaving)
            )
        return await self.change_newest(lambda record: placement.undrained(record, machine))

    async def note_backup(self, age_ms: int) -> None:
        """Record that a complete backup has the state of `age_ms` ago. Raises the same errors as `change`."""
        at_ms = max(1, clocks.wall_us() // 1000 - age_ms)
        await self.change_newest(lambda record: record._replace(backed_up_ms=at_ms))

    async def note_setback(self, is_move: bool) -> None:
        """Record that the system goes back in time, and wait until its SessionActors know. Raises the errors of `change`."""
        await self.change_newest(lambda record: record.set_back(is_move=is_move))
        # A response shows that an actor has read what was sent before. One that is absent is told when it connects.
        connections = self._state.connections(self._state.all_sessions).values()
        await asyncio.gather(*(one.request(wire.Ping()) for one in connections), return_exceptions=True)

    async def rotate_token(self, is_new: bool) -> None:
        """Add a second token or retire the older token, and wait for all actors to confirm. Raises the errors of `change`."""
        state = self._state
        if not await self._load_newest():
            raise Unavailable(state.problem)
        count, (newest, *older) = state.desired.record.token_changes + 1, Trust(state.desired.token).tokens()
        connections = state.connections(state.watched)
        if is_new and older:
            raise UsageError("two tokens are valid already: `trilogue tokens retire` revokes the older one")
        if is_new or older:
            text = f"{secrets.token_hex(32)}\n{newest}" if is_new else newest
            await self.change(lambda record: record._replace(token_changes=max(count, record.token_changes)), text)
        for name in connections.keys() - state.others:  # The other Supervisor fetches the tokens itself.
            with contextlib.suppress(Unavailable, Refused):
                if (await connections[name].request(wire.Status())).get("tokens") == (2 if is_new else 1):
                    continue
            state.tokens_may_be_stale = True
            raise Unavailable(f"the token is changed, but {name} has not confirmed it: see `trilogue doctor` in a minute")

    async def _load_newest(self) -> bool:
        """Adopt the newest ClusterRecord and tokens on the machines. Return False if Ray does not respond."""
        state = self._state
        async with self._changing:
            were_stale, state.tokens_may_be_stale = state.tokens_may_be_stale, False
            try:
                self.adopt(await _call_ray(state.deployment.newest))
                state.problem = ""
            except TrilogueError as error:
                state.tokens_may_be_stale |= were_stale
                state.problem = f"cannot fetch the current settings: {error}"
            return not state.problem

    async def _check_machines(self) -> None:
        state = self._state
        try:
            machines = await _call_ray(state.deployment.machines)
            leaving, zones = frozenset(name for name, leaves in machines.items() if leaves), state.deployment.zones()
            if (leaving, zones) != (state.leaving, state.zones):
                state.leaving, state.zones = leaving, zones
                self._coordinator.publish()
            state.knows_zones = True
            usable = self._usable = machines.keys() - state.drained
            await self.change(lambda record: self.growth.update(state.deployment.moved(record), usable, state.now_ms(), zones))
        except TrilogueError as error:
            if self._usable:
                logger.info("cannot check or update the machines: %s", error)
            self._usable = set()

    async def _evacuated_stores(self) -> list[str]:
        running = self._state.connections(self._coordinator.leaving_stores).keys()
        needed = await self._coordinator.needed_stores() if running and self._coordinator.register.has_polled else None
        return sorted(running - needed) if needed is not None else []

    @property
    def writers_left(self) -> int:
        state = self._state
        if not state.desired.record.spare_sessions or state.layouts.beside is not None:
            return 0
        writers = state.machines_of(map(self._coordinator.assignment.owner_of, state.layouts.serving.logs))
        return writers_to_move([*writers.values()], self._usable.intersection(state.machines_of(state.stores).values()))

    def _crowded_session_actor(self) -> list[str]:
        """Return the next SessionActor to move from a crowded machine to one that has restarted or newly joined.

        Without such moves, the SessionActors would pile up on one machine. Too few would be left if that machine were lost.
        Nothing moves while an actor is missing.
        """
        state, assignment = self._state, self._coordinator.assignment
        homes = {name: host for name, host in state.desired.places.hosts.items() if host in self._usable}
        is_served = all(partition.state == "open" for partition in assignment.serving())
        # A SessionActor that has not responded yet is neither a writer nor a spare.
        is_known = {*state.sessions} <= {*assignment.spares(), *(partition.owner for partition in assignment.serving())}
        if not is_served or not is_known or not all(map(state.connection_to, (*state.sessions, *homes))):
            return []
        spares = assignment.spares()
        if not (chosen := placement.session_actor_to_rebalance(state.machines_of(state.sessions), {*homes.values()}, spares)):
            self._writer_pace.reset()
        return [name for name in chosen if name in spares or self._writer_pace.allow_stop(self.writers_left, state.now_ms())]

    def _misplaced_supervisor(self) -> list[str]:
        """Return the Supervisor to move to another machine, if any.

        This Supervisor itself moves only after all SessionActors and stores have left the drained machines.
        """
        state = self._state
        if state.other_supervisor is None:
            return []
        at, homes = {state.name: state.machine, **state.machines_of(state.others)}, state.machines_of(state.stores).values()
        is_last = not state.drained_sessions and not state.connections(state.drained_stores)
        # Ray restarts a Supervisor on a node of the autoscaler if no lasting node is alive.
        to_leave = state.drained.union({*(state.deployment.releasable() or ())} - self._usable if self._usable else ())
        return [name for name in misplaced_supervisor(at, homes, to_leave, state.zones) if name != state.name or is_last]


async def _call_ray[Result](function: Callable[..., Result], *arguments: Any) -> Result:
    """Call `function` in a thread. Raises `Unavailable` for any Ray error, such as when the head is down."""
    try:
        return await asyncio.to_thread(function, *arguments)
    except TrilogueError:
        raise
    except Exception as error:
        raise Unavailable(f"Ray does not answer: {one_line(error)}") from None
