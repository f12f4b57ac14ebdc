"""The pure rule that decides which replicas move to which stores.

A placement's *cost* is four numbers, which are compared in this order:

1. The pairs of copies of one log that share a machine.
2. The pairs that share a zone.
3. The sum of the squares of the stores' replica counts.
4. The same sum for the machines.

A replica moves only if that lowers the cost. So the moves always end, and an even system moves nothing.

A move must also *fit*. Its target needs room for twice the log, which grows meanwhile and enlarges the store's reserve. And a
log whose last spare with enough room is on the target's disk must still fit there afterwards.
"""

import math
from collections import Counter
from collections.abc import Collection, Iterator, Mapping, Sequence
from types import MappingProxyType
from typing import Final, NamedTuple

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
    """The replica of `log` moves from the store `source` to the store `target`."""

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
        """Return whether the move lowers the cost, and fits."""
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
