"""Decides when the moves of ``balance`` begin, and when a former replica's space is freed. Pure.

A wrong decision is harmless, because each writer checks its orders. Rules:

1. Nothing begins while a log lacks a whole copy, because repairs come first.
2. Nothing begins until every store has been connected for `spread_after_ms`, so that stores that arrive together are planned
   together. After `balance_patience_ms`, the system is balanced without the stores that are still missing.
3. No replica moves to a store that is slow, full or draining, or to which a move has recently failed.
4. A store that has frames of a log without being its replica holds a *leftover*. The leftover of a move is released at once.
   Any other is kept for `balance_patience_ms`, and until the system is even, because the replica may move back.
5. No leftover is released while a replica of its log has damaged frames.
"""

from collections.abc import Collection, Mapping
from types import MappingProxyType
from typing import Final, NamedTuple

from trilogue.actors.protocol.limits import Limits
from trilogue.actors.protocol.replication.disk_space import margin_bytes
from trilogue.cluster.control.balance import Move, Site, plan_moves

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
    """The frames of `log` on a store that is not its replica."""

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
    """Return the size in bytes of the log's largest copy."""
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
