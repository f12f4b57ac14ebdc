"""Decides which replicas move to which stores and when, and sends the orders. Only `Balancer` does I/O.

A placement's *cost* is four numbers, which are compared in this order: the pairs of copies of one log that share a machine, the
pairs that share a zone, the sum of the squares of the stores' replica counts, and the same sum for the machines. A replica
moves only if that lowers the cost: stores with 3 and 1 replicas go to 2 and 2, but 2 and 1 stay. So the moves always end.

A move must also *fit*. Its target needs room for twice the log, which grows meanwhile and enlarges the store's reserve. And a
log whose last spare with enough room is on the target's disk must still fit there afterwards. No replica moves to a store that
is slow, full or draining, or to which a move has recently failed.

Nothing begins while a log lacks a whole copy, because repairs come first, nor during a division or while a partition is not
open. Stores that arrive together are planned together, so nothing begins until every store has been connected for
`spread_after_ms`, or has been missing for `balance_patience_ms`.

A store that has frames of a log without being its replica holds a *leftover*. That of a move is released at once. Any other is
kept for `balance_patience_ms`, and until the system is even, because the replica may move back. None is released while a
replica of its log has damaged frames.

A wrong decision is harmless, because each writer checks its orders. A new Supervisor learns the moves under way from them.
"""

import asyncio
import logging
import math
from collections import Counter
from collections.abc import Collection, Iterator, Mapping, Sequence
from types import MappingProxyType
from typing import Final, NamedTuple

from trilogue import wire
from trilogue.actors.net.connection import Connection, Refused
from trilogue.actors.protocol.errors import Unavailable
from trilogue.actors.protocol.layout import generation_of, partition_number
from trilogue.actors.protocol.limits import Limits
from trilogue.actors.protocol.replication.disk_space import margin_bytes
from trilogue.actors.runtime.process import aligned_delay_s
from trilogue.cluster.control.coordinator import Coordinator
from trilogue.cluster.control.state import Leadership, SupervisorState
from trilogue.cluster.status_types import BalanceStatus

MOVES_AT_ONCE_MAX: Final = 8
ROOM_FACTOR: Final = 2
_NO_SIZES: Final[Mapping[int, int]] = MappingProxyType({})


class Site(NamedTuple):
    """Where a store is. A machine whose zone is unknown counts as a zone of its own.

    Replicas move only to a store that `is_target`. `leftovers` are the logs of which it has frames without being a replica. It
    gets those first, because less has to be copied. `room_bytes` is what it can take before it is full, or None if that is
    unlimited. Stores with the same `disk` share their room.
    """

    machine: str
    zone: str
    is_target: bool = True
    leftovers: frozenset[int] = frozenset()
    room_bytes: int | None = None
    disk: str = ""


class Move(NamedTuple):
    log: int
    source: str
    target: str


class MovePlan(NamedTuple):
    """The moves to begin now, and the number of moves until the system is even, including those that are under way."""

    begin: list[Move]
    moves_left: int


def plan_moves(
    sites: Mapping[str, Site],
    replicas: Mapping[int, Collection[str]],
    moving: Sequence[Move] = (),
    log_bytes: Mapping[int, int] = _NO_SIZES,
) -> MovePlan:
    """Plan the next moves. `replicas` has each log's stores, all of which must be in `sites`. `moving` are under way.

    Each log and each store takes part in one move at a time.
    """
    expected = {log: {*stores} for log, stores in replicas.items()}
    taken_bytes: Counter[str] = Counter()
    for move in moving:
        expected[move.log] = expected[move.log] - {move.source} | {move.target}
        taken_bytes[sites[move.target].disk] += log_bytes.get(move.log, 0)
    needed = [*_Placement(sites, expected, log_bytes, taken_bytes).settle()]
    placement = _Placement(sites, expected, log_bytes, taken_bytes)
    busy_logs = {move.log for move in moving}
    busy_stores = {store for move in moving for store in (move.source, move.target)}
    begin: list[Move] = []
    for move in needed:
        is_free = move.log not in busy_logs and busy_stores.isdisjoint((move.source, move.target))
        # A move that overtakes others must lower the cost without them.
        if is_free and len(moving) + len(begin) < MOVES_AT_ONCE_MAX and placement.allows(move):
            placement.apply(move)
            begin.append(move)
            busy_stores |= {move.source, move.target}
        busy_logs.add(move.log)
    return MovePlan(begin, len(moving) + len(needed))


_NO_CHANGE: Final = (0, 0, 0, 0)


class _Placement:
    """A placement on which moves are tried out. The space that a move frees counts only once the store reports it."""

    def __init__(
        self,
        sites: Mapping[str, Site],
        replicas: Mapping[int, Collection[str]],
        log_bytes: Mapping[int, int],
        taken_bytes: Mapping[str, int],
    ) -> None:
        self._sites = sites
        self._log_bytes = Counter(log_bytes)
        self._largest_bytes = max(log_bytes.values(), default=0)
        self._taken_bytes = Counter(taken_bytes)  # by disk
        self._targets = [store for store, site in sites.items() if site.is_target]
        self._stores_of = {log: sorted(stores) for log, stores in replicas.items()}
        self._logs_on: dict[str, list[int]] = {store: [] for store in sites}
        self._machine_loads: Counter[str] = Counter()
        for log, stores in replicas.items():
            for store in stores:
                self._logs_on[store].append(log)
                self._machine_loads[sites[store].machine] += 1

    def apply(self, move: Move) -> None:
        log, source, target = move
        self._taken_bytes[self._sites[target].disk] += self._log_bytes[log]
        self._stores_of[log].remove(source)
        self._stores_of[log].append(target)
        self._logs_on[source].remove(log)
        self._logs_on[target].append(log)
        for store in self._stores_of[log]:  # Other logs go first from now on, so that they can move at the same time.
            self._logs_on[store].remove(log)
            self._logs_on[store].append(log)
        self._machine_loads[self._sites[source].machine] -= 1
        self._machine_loads[self._sites[target].machine] += 1

    def settle(self) -> Iterator[Move]:
        """Apply and yield moves until none lowers the cost."""
        while moves := [*self._separate_copies(), *self._even_out()]:
            yield from moves

    def allows(self, move: Move) -> bool:
        return self.cost_change(move) < _NO_CHANGE and self._fits(move)

    def _fits(self, move: Move) -> bool:
        size = self._log_bytes[move.log]
        room = self._room_bytes(move.target)
        if room < ROOM_FACTOR * size:
            return False
        if room - size >= self._largest_bytes:
            return True
        disk = self._sites[move.target].disk
        crowded_out = (log for log, other in self._log_bytes.items() if log != move.log and room - size < other <= room)
        return all(self._disks_of_spares(log) != {disk} for log in crowded_out)

    def _disks_of_spares(self, log: int) -> set[str]:
        """Return the disks of the stores that could replace one of the log's replicas."""
        spares = (store for store in self._targets if store not in self._stores_of[log])
        return {self._sites[store].disk for store in spares if self._room_bytes(store) >= self._log_bytes[log]}

    def _room_bytes(self, store: str) -> float:
        site = self._sites[store]
        return math.inf if site.room_bytes is None else site.room_bytes - self._taken_bytes[site.disk]

    def cost_change(self, move: Move) -> tuple[int, int, int, int]:
        """Return how the move would change the cost. The changes of the two sums are halved."""
        log, source, target = move
        machine_before, zone_before = self._neighbours(log, source, source)
        machine_after, zone_after = self._neighbours(log, source, target)
        return machine_after - machine_before, zone_after - zone_before, *self._load_change(source, target)

    def _separate_copies(self) -> Iterator[Move]:
        for log, stores in self._stores_of.items():
            moves = [
                Move(log, source, target)
                for source in stores
                if any(neighbours := self._neighbours(log, source, source))
                for target in self._targets
                if target not in stores and self._neighbours(log, source, target) < neighbours
                if self._fits(Move(log, source, target))
            ]
            if moves:
                move = min(moves, key=lambda one: (self.cost_change(one), one.log not in self._sites[one.target].leftovers))
                self.apply(move)
                yield move

    def _even_out(self) -> Iterator[Move]:
        """Move replicas from the fullest stores to the emptiest ones that can take them."""
        sources = sorted(self._sites, key=self._load)
        targets = sorted(self._targets, key=self._load)
        while sources:
            if (move := self._move_from(sources[-1], targets)) is None:
                sources.pop()
                continue
            self.apply(move)
            yield move
            sources.sort(key=self._load)
            targets.sort(key=self._load)

    def _move_from(self, source: str, emptiest_first: Sequence[str]) -> Move | None:
        logs = self._logs_on[source]
        for target in emptiest_first:
            if len(self._logs_on[target]) >= len(logs):
                break
            if self._load_change(source, target) < (0, 0):
                for log in (*sorted(self._sites[target].leftovers.intersection(logs)), *logs):
                    if target not in self._stores_of[log] and self.allows(Move(log, source, target)):
                        return Move(log, source, target)
        return None

    def _load(self, store: str) -> tuple[int, int]:
        return len(self._logs_on[store]), self._machine_loads[self._sites[store].machine]

    def _load_change(self, source: str, target: str) -> tuple[int, int]:
        old, new = self._sites[source].machine, self._sites[target].machine
        of_machines = 0 if old == new else self._machine_loads[new] + 1 - self._machine_loads[old]
        return len(self._logs_on[target]) + 1 - len(self._logs_on[source]), of_machines

    def _neighbours(self, log: int, without: str, store: str) -> tuple[int, int]:
        """Count the log's copies, except the one on `without`, that are on the machine of `store`, and in its zone."""
        site = self._sites[store]
        on_machine = in_zone = 0
        for other in self._stores_of[log]:
            if other != without:
                on_machine += self._sites[other].machine == site.machine
                in_zone += self._sites[other].zone == site.zone
        return on_machine, in_zone


RETRY_MS_MAX: Final = 600_000
FRUITLESS_STOPS_MAX: Final = 5


class StoreReport(NamedTuple):
    """An open store that is not draining. It has frames of `logs`, and damaged frames of `damaged`."""

    machine: str
    zone: str
    connected_ms: int  # for how long
    logs: frozenset[int] = frozenset()
    damaged: frozenset[int] = frozenset()
    free_bytes: int | None = None
    total_bytes: int = 0
    log_bytes: Mapping[int, int] = MappingProxyType({})


class LogReport(NamedTuple):
    """A log, as its writer reports it. `avoided` are the stores that the writer finds slow or unusable."""

    replicas: tuple[str, ...]
    has_all_copies: bool = True
    move: Move | None = None
    avoided: frozenset[str] = frozenset()


class Leftover(NamedTuple):
    log: int
    store: str


class Orders(NamedTuple):
    """What to tell the writers, and the progress. `waits_for` is the reason why no move begins, or ""."""

    begin: list[Move]
    release: list[Leftover]
    moving: list[Move]  # including `begin`
    moves_left: int
    waits_for: str


class BalanceSchedule:
    """Call `update` periodically with the reports of all writers."""

    def __init__(self, limits: Limits) -> None:
        self._settled_after_ms, self._patience_ms = limits.spread_after_ms, limits.balance_patience_ms
        self._moving: list[Move] = []
        self._unsettled_since_ms: dict[str, int] = {}
        self._avoided_until_ms: dict[str, int] = {}
        self._retry_ms: dict[str, int] = {}  # store -> how long it is avoided after the next failed move
        self._leftover_since_ms: dict[Leftover, int] = {}
        self._moved: set[Leftover] = set()

    def update(
        self, wanted: Collection[str], stores: Mapping[str, StoreReport], logs: Mapping[int, LogReport], now_ms: int
    ) -> Orders:
        """Return the next orders. `wanted` are the stores that should be open."""
        self._note_ended_moves(logs, now_ms)
        self._note_leftovers(stores, logs, now_ms)
        unsettled = [name for name in wanted if name not in stores or stores[name].connected_ms < self._settled_after_ms]
        self._unsettled_since_ms = {name: self._unsettled_since_ms.get(name, now_ms) for name in unsettled}
        awaited = [name for name, since_ms in self._unsettled_since_ms.items() if now_ms - since_ms < self._patience_ms]
        sites = self._sites(stores, logs, {*unsettled} - {*awaited})
        replicas = {log: one.replicas for log, one in logs.items()}
        plan = plan_moves(sites, replicas, self._moving, {log: _size_of(log, replicas[log], stores) for log in logs})
        if not all(one.has_all_copies and stores.keys() >= {*one.replicas} for one in logs.values()):
            return Orders([], [], self._moving, plan.moves_left, "every partition to have all its copies")
        if awaited:
            return Orders([], [], self._moving, plan.moves_left, f"{', '.join(awaited)} to stay connected")
        begin = [move for move in plan.begin if move.target not in self._avoided_until_ms]
        self._moving = [*self._moving, *begin]
        kept = {move.log for move in self._moving}
        kept |= {log for log, one in logs.items() if any(log in stores[name].damaged for name in one.replicas)}
        release = [
            one
            for one, since_ms in self._leftover_since_ms.items()
            if one.log not in kept and (one in self._moved or (not plan.moves_left and now_ms - since_ms >= self._patience_ms))
        ]
        return Orders(begin, release, self._moving, plan.moves_left, "")

    def _note_ended_moves(self, logs: Mapping[int, LogReport], now_ms: int) -> None:
        before, self._moving = self._moving, [one.move for one in logs.values() if one.move is not None]
        self._avoided_until_ms = {name: until_ms for name, until_ms in self._avoided_until_ms.items() if now_ms < until_ms}
        for move in before:
            if move in self._moving or move.log not in logs:
                continue
            if move.target in logs[move.log].replicas:
                self._retry_ms.pop(move.target, None)
                self._moved.add(Leftover(move.log, move.source))
            else:
                retry_ms = self._retry_ms.get(move.target, self._settled_after_ms)
                self._avoided_until_ms[move.target] = now_ms + retry_ms
                self._retry_ms[move.target] = min(2 * retry_ms, RETRY_MS_MAX)

    def _note_leftovers(self, stores: Mapping[str, StoreReport], logs: Mapping[int, LogReport], now_ms: int) -> None:
        held = (Leftover(log, name) for name, store in stores.items() for log in sorted(store.logs & logs.keys()))
        leftovers = [one for one in held if one.store not in logs[one.log].replicas]
        self._leftover_since_ms = {one: self._leftover_since_ms.get(one, now_ms) for one in leftovers}
        self._moved.intersection_update(leftovers)

    def _sites(self, stores: Mapping[str, StoreReport], logs: Mapping[int, LogReport], unstable: set[str]) -> dict[str, Site]:
        # A store that is retried soon stays in the plan, so that its share does not go to others first.
        failing = [name for name in self._avoided_until_ms if self._retry_ms.get(name, 0) > self._patience_ms]
        avoided = unstable.union(failing, *(one.avoided for one in logs.values()))
        named = [*(name for one in logs.values() for name in one.replicas), *(move.target for move in self._moving)]
        sites = {name: Site(name, name, is_target=False) for name in named if name not in stores}
        for name, one in stores.items():
            room_bytes = None if one.free_bytes is None else one.free_bytes - 2 * margin_bytes(one.total_bytes)
            leftovers = frozenset(log for log in one.logs if (log, name) in self._leftover_since_ms)
            # The stores of a machine share a disk if they report the same size. A wrong guess only delays moves.
            disk = f"{one.machine} {one.total_bytes}"
            sites[name] = Site(one.machine, one.zone, name not in avoided and one.free_bytes != 0, leftovers, room_bytes, disk)
        return sites


def _size_of(log: int, replicas: Collection[str], stores: Mapping[str, StoreReport]) -> int:
    return max((stores[name].log_bytes.get(log, 0) for name in replicas if name in stores), default=0)


class WriterPace:
    """Limits the stops of writers that bring no progress, as when the spare on the emptiest machine cannot take over."""

    def __init__(self) -> None:
        self._left = 0
        self._fruitless = 0
        self._stopped_ms = 0

    def reset(self) -> None:
        """Record that the writers are even."""
        self._left = self._fruitless = 0

    def allow_stop(self, writers_left: int, now_ms: int) -> bool:
        """Return whether a writer may be stopped now, and count the stop if so."""
        if writers_left < self._left:
            self._fruitless = 0
        self._left = writers_left
        if self._fruitless >= FRUITLESS_STOPS_MAX and now_ms - self._stopped_ms < RETRY_MS_MAX:
            return False
        self._fruitless += 1
        self._stopped_ms = now_ms
        return True


logger = logging.getLogger(__name__)

REPORT_TIMEOUT_MS: Final = 3_000
_NO_ORDERS: Final = Orders([], [], [], 0, "")
_NO_REPORT: Final = (Unavailable, Refused, TypeError, ValueError, KeyError, AttributeError)


class Balancer:
    """Keeps the replicas evenly spread over the stores. Start `run` as a background task."""

    def __init__(self, state: SupervisorState, leadership: Leadership, coordinator: Coordinator) -> None:
        self._state = state
        self._leadership = leadership
        self._coordinator = coordinator
        self._schedule = BalanceSchedule(state.limits)
        self._orders = _NO_ORDERS

    def status(self, writers_left: int) -> BalanceStatus | None:
        """Return the progress, or None if nothing has to move. `writers_left` is the number of writers that have to."""
        orders = self._orders
        if not orders.moves_left and not writers_left:
            return None
        return {
            "replicas_left": orders.moves_left,
            "writers_left": writers_left,
            "moving": [{"partition": partition_number(log), "source": old, "target": new} for log, old, new in orders.moving],
            "waits_for": orders.waits_for,
        }

    async def run(self) -> None:
        """Poll the actors: often while there is work or the stores change, and otherwise rarely."""
        state = self._state
        polled: dict[str, Connection] = {}
        due_s = 0.0
        while True:
            await asyncio.sleep(aligned_delay_s(state.limits.balance_busy_poll_ms / 1000))
            stores = state.connections(state.stores)
            if not self._may_balance():
                self._orders, due_s = _NO_ORDERS, 0.0
            elif stores != polled or state.clock() >= due_s:
                polled = stores
                await self._poll()
                due_s = state.clock() + (state.limits.balance_idle_poll_ms / 1000 if self._orders == _NO_ORDERS else 0.0)

    def _may_balance(self) -> bool:
        state, record = self._state, self._state.desired.record
        is_changing = record.is_adding_copies or state.layouts.beside is not None
        is_informed = self._leadership.leads and state.is_current.is_set() and state.knows_zones
        return is_informed and 1 < record.copies < len(state.stores) and not is_changing

    async def _poll(self) -> None:
        state = self._state
        owners = {log: self._coordinator.assignment.owner_of(log) for log in state.layouts.serving.logs}
        unwanted = state.drained_stores | state.retired_stores
        wanted = [name for name in state.stores if name not in unwanted]
        of_stores = await asyncio.gather(*map(self._store_report, wanted))
        of_logs = await asyncio.gather(*(self._log_report(log, owner) for log, owner in owners.items()))
        stores = {name: one for name, one in zip(wanted, of_stores, strict=True) if one is not None}
        logs = {log: one for log, one in zip(owners, of_logs, strict=True) if one is not None}
        if len(logs) < len(owners):
            self._orders = self._orders._replace(waits_for="every partition to be open")
            return
        # Planning for a large system takes long enough to delay a takeover.
        self._orders = await asyncio.to_thread(self._schedule.update, wanted, stores, logs, state.now_ms())
        for move in self._orders.begin:
            logger.info("partition %d moves from %s to %s", partition_number(move.log), move.source, move.target)
            self._send(owners[move.log], wire.Move(*move))
        for leftover in self._orders.release:
            logger.info("%s deletes its former copy of partition %d", leftover.store, partition_number(leftover.log))
            self._send(owners[leftover.log], wire.Release(*leftover))

    def _send(self, writer: str, order: wire.Move | wire.Release) -> None:
        if (connection := self._state.connection_to(writer)) is not None and self._may_balance():
            connection.send(order)

    async def _store_report(self, name: str) -> StoreReport | None:
        state = self._state
        if (connection := state.connection_to(name)) is None:
            return None
        try:
            status = await connection.request(wire.Status(), timeout_ms=REPORT_TIMEOUT_MS)
            is_full = status["state"].startswith("full")  # Such a store can still release its leftovers.
            if status["state"] != "open" and not is_full:
                return None
            free_bytes = 0 if is_full else status["disk_bytes_free"]
            return StoreReport(
                machine=connection.machine,
                zone=state.store_zones.get(name, connection.machine),
                connected_ms=state.now_ms() - state.watched[name].connected_at_ms,
                logs=frozenset(int(log) for log, held in status["partitions"].items() if held["last_index"]),
                damaged=frozenset(int(log) for log, _ in status["frames_bad"]),
                free_bytes=None if free_bytes is None else int(free_bytes),
                total_bytes=int(status["disk_bytes"] or 0),
                log_bytes={int(log): int(held["bytes"]) for log, held in status["partitions"].items()},
            )
        except _NO_REPORT:
            return None

    async def _log_report(self, log: int, writer: str) -> LogReport | None:
        if (connection := self._state.connection_to(writer)) is None:
            return None
        copies = self._state.desired.record.copies
        try:
            status = await connection.request(wire.Status(), timeout_ms=REPORT_TIMEOUT_MS)
            is_its_writer = (status["partition"], status["generation"]) == (partition_number(log), generation_of(log))
            if not is_its_writer or status["state"] != "open":
                return None
            replicas = tuple(map(str, status["members"]))
            move = Move(log, *map(str, status["move"])) if status["move"] else None
            has_all_copies = status["whole_copies"] >= copies and (move is not None or len(replicas) == copies)
            return LogReport(replicas, has_all_copies, move, frozenset(map(str, status["troubles"])))
        except _NO_REPORT:
            return None
