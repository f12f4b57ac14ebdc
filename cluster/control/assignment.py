"""The Supervisor's pure state machine that assigns partitions to SessionActors.

`Assignment` takes the latest reports of the SessionActors and stores, and returns takeover orders. A wrong order is harmless,
because the stores accept only one writer per partition. A new Supervisor gives none until every actor has responded, or for
`supervisor_grace_ms`, so that it learns the current owners first.

A partition's owner is the SessionActor that claims it in the highest known epoch. Suppose that session-3 owns partition 3 in
epoch 7. If it disconnects, a spare is ordered at once to replace the writer of epoch 7. If it only falls silent, that happens
after `supervisor_silent_ms`, or later if its recent responses were slow (``protocol.timing.failure_detector``). A partition has
one order at a time. If the spare refuses, fails, or takes longer than `supervisor_take_ms`, another one gets it. Should
session-3 return, it exits on its own.

A SessionActor that must leave its machine gets no orders, and is stopped at once if it owns no partition. Owners are stopped
one at a time, and only while every partition is served and a spare exists.
"""

from collections import Counter
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from trilogue.actors.protocol.layout import generation_of
from trilogue.actors.protocol.limits import Limits
from trilogue.actors.protocol.timing.failure_detector import AwakeTime, FailureDetector

NO_PARTITION: Final = -1


class ActorReportedEvent(NamedTuple):
    """A SessionActor reported its partition (or `NO_PARTITION`), its epoch (0 if it has none yet) and its state."""

    name: str
    partition: int
    epoch: int
    state: str
    now_ms: int


class ActorDisconnectedEvent(NamedTuple):
    name: str
    now_ms: int


class StoreEpochsEvent(NamedTuple):
    store: str
    epochs: dict[int, int]
    now_ms: int


class TakeoverStartedEvent(NamedTuple):
    """A SessionActor started a takeover. If it later reports no partition, it has given up."""

    name: str
    partition: int
    now_ms: int


class TakeoverRefusedEvent(NamedTuple):
    """A SessionActor refused a takeover order, or did not respond to it."""

    name: str
    partition: int
    text: str
    now_ms: int


class DesiredActorsEvent(NamedTuple):
    """The desired set of SessionActors changed. Actors outside `sessions`, and those in `leaving`, must be stopped."""

    sessions: tuple[str, ...]
    leaving: frozenset[str]
    now_ms: int


class AssignmentTickEvent(NamedTuple):
    now_ms: int


class OrderTakeoverEffect(NamedTuple):
    """Order a SessionActor to take over a partition from the writer of `epoch` (0 if there was no writer)."""

    name: str
    partition: int
    epoch: int


class StopActorEffect(NamedTuple):
    """Stop this SessionActor. If the system still needs it, the Supervisor recreates it on another machine."""

    name: str


class QueryEpochsEffect(NamedTuple):
    """Query the stores for the partitions' epochs, because a refused order may have carried a stale epoch."""


type Event = (
    ActorReportedEvent
    | ActorDisconnectedEvent
    | StoreEpochsEvent
    | TakeoverStartedEvent
    | TakeoverRefusedEvent
    | DesiredActorsEvent
    | AssignmentTickEvent
)
type Effect = OrderTakeoverEffect | StopActorEffect | QueryEpochsEffect


class PartitionServingStatus(NamedTuple):
    """A partition's row in `trilogue status`. `since_ms` is when `owner` took over, or when the last owner was lost."""

    owner: str
    epoch: int
    state: str
    since_ms: int
    failovers: int


@dataclass(slots=True)
class _Actor:
    name: str
    number: int
    detector: FailureDetector | None = None  # created at the first response on the current connection
    partition: int = NO_PARTITION
    epoch: int = 0
    state: str = ""
    ordered: int = NO_PARTITION


@dataclass(slots=True)
class _PartitionAssignment:
    orphan_ms: int  # when the partition lost its owner
    epoch: int = 0
    owner: str = ""
    served: tuple[str, int] = ("", 0)  # the last owner, and its epoch
    served_ms: int = 0
    failovers: int = 0
    ordered: str = ""
    ordered_ms: int = 0
    begun: bool = False
    failed: dict[str, int] = field(default_factory=dict)
    problem: str = ""


class Assignment:
    """Assigns partitions to SessionActors. Pass every event to `handle`, and execute the effects it returns."""

    def __init__(self, sessions: Sequence[str], stores: Sequence[str], partitions: int, limits: Limits, now_ms: int) -> None:
        self._actors = {name: _Actor(name, number) for number, name in enumerate(sessions)}
        self._partitions = {log: _PartitionAssignment(now_ms) for log in range(partitions)}
        self._limits = limits
        self._awake = AwakeTime(now_ms, limits.supervisor_ping_ms // 2)  # The `Coordinator` ticks at this interval.
        self._awaited = {*sessions, *stores}  # actors that have not responded yet
        self._leaving: frozenset[str] = frozenset()
        self._stopped_ms: dict[str, int] = {}  # leaving actor -> when it was ordered to stop
        self.leads = True  # False on the standby Supervisor, which neither orders takeovers nor stops actors.
        self.machines: dict[str, str] = {}  # by SessionActor, where known
        self._first_response_ms: int | None = None
        self._now_ms = now_ms

    def set_logs(self, logs: Sequence[int]) -> None:
        """Keep these logs served from now on (``protocol.layout``). The first ones get spares first."""
        self._partitions = {log: self._partitions.get(log) or _PartitionAssignment(self._now_ms) for log in logs}
        for actor in self._actors.values():
            if actor.ordered not in self._partitions:
                actor.ordered = NO_PARTITION

    def handle(self, event: Event) -> list[Effect]:
        effects: list[Effect] = []
        self._advance_clock(event.now_ms)
        match event:
            case ActorReportedEvent():
                if not self._on_report(event):
                    return []
            case ActorDisconnectedEvent(name, _):
                self._on_lost(name)
            case StoreEpochsEvent(store, epochs, _):
                self._awaited.discard(store)
                for number, epoch in epochs.items():
                    self._raise_epoch(number, epoch)
            case TakeoverStartedEvent(name, number, _):
                if name in self._actors and self._actors[name].ordered == number:
                    self._partitions[number].begun = True
            case TakeoverRefusedEvent(name, number, text, _):
                if self._fail_order(number, name, f"{name} cannot take it over: {text}"):
                    effects.append(QueryEpochsEffect())
            case DesiredActorsEvent(sessions, leaving, _):
                self._actors = {name: _Actor(name, number) for number, name in enumerate(sessions)} | self._actors
                self._leaving = leaving | (self._actors.keys() - set(sessions))
            case AssignmentTickEvent():
                self._on_tick()
        self._find_owners()
        return effects + self._orders() + self._stops()

    # ------------------------------------------------------------------ status

    def serving(self) -> list[PartitionServingStatus]:
        statuses = []
        for one in self._partitions.values():
            since_ms = one.served_ms if one.owner else one.orphan_ms
            statuses.append(PartitionServingStatus(one.owner, one.epoch, self._state_of(one), since_ms, one.failovers))
        return statuses

    def owner_of(self, log: int) -> str:
        return self._partitions[log].owner if log in self._partitions else ""

    def spares(self) -> list[str]:
        return [name for name, actor in self._actors.items() if self._is_spare(actor)]

    def _state_of(self, partition: _PartitionAssignment) -> str:
        if partition.owner:
            return self._actors[partition.owner].state
        if partition.ordered:
            actor = self._actors[partition.ordered]
            return actor.state if actor.partition != NO_PARTITION else f"waiting: {actor.name} is taking it over"
        if not self._may_order():
            return "waiting: the Supervisor has just started, and is finding the partitions' owners"
        if not any(map(self._is_spare, self._actors.values())):
            return "waiting: no spare SessionActor is there (Ray restarts a killed one within a few seconds)"
        return f"waiting: {partition.problem or 'a spare SessionActor is about to take it over'}"

    # ------------------------------------------------------------------ events

    def _advance_clock(self, now_ms: int) -> None:
        self._now_ms = now_ms
        if slept_ms := self._awake.pass_to(now_ms):
            for partition in self._partitions.values():
                partition.ordered_ms += slept_ms

    def _on_report(self, event: ActorReportedEvent) -> bool:
        """Record a SessionActor's report, and return whether it changed anything."""
        actor = self._actors.get(event.name)
        # A log of another generation makes the actor busy, although this Supervisor does not keep it served.
        log = event.partition
        is_known = log == NO_PARTITION or log in self._partitions
        if actor is None or not (is_known or (log >= 0 and generation_of(log) not in map(generation_of, self._partitions))):
            return False
        known = self._is_responsive(actor)
        if actor.detector is None:
            limits = self._limits
            actor.detector = FailureDetector(limits.supervisor_silent_ms, limits.supervisor_ping_ms, limits, self._awake.ms)
        else:
            actor.detector.heard(self._awake.ms)
        reported = (event.partition, event.epoch, event.state)
        before = actor.partition
        if known and (before, actor.epoch, actor.state) == reported and actor.ordered == NO_PARTITION:
            return False
        self._awaited.discard(event.name)
        if self._first_response_ms is None:
            self._first_response_ms = event.now_ms
        actor.partition = event.partition
        actor.epoch = event.epoch
        actor.state = event.state
        if (partition := self._partitions.get(event.partition)) is not None:
            self._raise_epoch(event.partition, event.epoch)
            if not (event.epoch or partition.ordered or event.name in partition.failed):
                self._record_order(event.partition, actor)  # A previous Supervisor issued this order.
            if partition.ordered == event.name:
                partition.begun = True
        elif actor.ordered != NO_PARTITION and self._partitions[actor.ordered].begun:
            self._fail_order(actor.ordered, event.name, f"{event.name} has given up its takeover")
        return True

    def _on_lost(self, name: str) -> None:
        actor = self._actors.get(name)
        if actor is None:
            return
        actor.detector = None
        actor.partition = NO_PARTITION
        actor.epoch = 0
        self._stopped_ms.pop(name, None)
        self._fail_order(actor.ordered, name, f"{name} was lost during its takeover")

    def _on_tick(self) -> None:
        for number, partition in self._partitions.items():
            if not partition.ordered:
                continue
            if not self._is_responsive(self._actors[partition.ordered]):
                self._fail_order(number, partition.ordered, f"{partition.ordered} stopped responding during its takeover")
            elif self._now_ms - partition.ordered_ms >= (take_ms := self._limits.supervisor_take_ms):
                self._fail_order(number, partition.ordered, f"{partition.ordered} did not take over within {take_ms // 1000} s")

    def _raise_epoch(self, number: int, epoch: int) -> None:
        if (partition := self._partitions.get(number)) is not None:
            partition.epoch = max(partition.epoch, epoch)

    def _fail_order(self, number: int, name: str, why: str) -> bool:
        """Record that `name` failed to take over partition `number`. Return False if it had no such order."""
        if number == NO_PARTITION or name not in self._actors or self._actors[name].ordered != number:
            return False
        partition = self._partitions[number]
        self._end_order(partition)
        partition.failed[name] = self._now_ms
        partition.problem = why
        return True

    def _end_order(self, partition: _PartitionAssignment) -> None:
        self._actors[partition.ordered].ordered = NO_PARTITION
        partition.ordered = ""

    # ------------------------------------------------------------------ decisions

    def _find_owners(self) -> None:
        """Update each partition's owner: the connected, responsive actor that claims the partition's highest known epoch."""
        claims: dict[int, str] = {}
        for name, actor in self._actors.items():
            number = actor.partition
            if number in self._partitions and 0 < actor.epoch == self._partitions[number].epoch and self._is_responsive(actor):
                claims[number] = name
        for number, partition in self._partitions.items():
            owner = claims.get(number, "")
            if partition.owner and not owner:
                partition.orphan_ms = self._now_ms
            partition.owner = owner
            if owner and (owner, partition.epoch) != partition.served:
                partition.failovers += partition.served != ("", 0)
                partition.served, partition.served_ms = (owner, partition.epoch), self._now_ms
                partition.failed.clear()
                partition.problem = ""
            if owner and partition.ordered == owner:
                self._end_order(partition)

    def _orders(self) -> list[Effect]:
        if not self.leads or not self._may_order():
            return []
        orphans = [number for number, one in self._partitions.items() if not one.owner and not one.ordered]
        if not orphans:
            return []
        spares = {spare.number: spare for spare in map(self._actors.__getitem__, self.spares())}
        # Prefer the spare whose number matches the partition, so that after a full restart session-3 serves partition 3.
        homes = {log: home for home, log in enumerate(self._partitions) if not self._partitions[log].failed}
        effects: list[Effect] = []
        for log in (log for log in orphans if homes.get(log) in spares):
            writers = self._writers_beside(spares.values())
            if writers[homes[log]] == min(writers.values()):
                effects.append(self._order(log, spares.pop(homes[log])))
        for number in orphans:
            willing = [spare for spare in spares.values() if self._may_retry(number, spare)]
            if willing and not self._partitions[number].ordered:
                writers = self._writers_beside(willing)
                best = min(willing, key=lambda spare: self._rank(number, spare, writers[spare.number]))
                effects.append(self._order(number, spares.pop(best.number)))
        return effects

    def _stops(self) -> list[Effect]:
        if not self.leads:
            return []
        leaving = [one for name, one in self._actors.items() if name in self._leaving and self._is_responsive(one)]
        chosen = [one for one in leaving if one.partition == one.ordered == NO_PARTITION]
        if not chosen and all(one.owner for one in self._partitions.values()) and self.spares():
            chosen = leaving[:1]
        again_ms = self._limits.supervisor_again_ms
        due = [one.name for one in chosen if self._now_ms - self._stopped_ms.get(one.name, -again_ms) >= again_ms]
        self._stopped_ms |= dict.fromkeys(due, self._now_ms)
        return [StopActorEffect(name) for name in due]

    def _order(self, number: int, spare: _Actor) -> OrderTakeoverEffect:
        self._record_order(number, spare)
        return OrderTakeoverEffect(spare.name, number, self._partitions[number].epoch)

    def _record_order(self, number: int, actor: _Actor) -> None:
        partition = self._partitions[number]
        partition.ordered = actor.name
        partition.ordered_ms = self._now_ms
        partition.begun = False
        actor.ordered = number

    def _may_order(self) -> bool:
        if not self._awaited:
            return True
        first = self._first_response_ms
        if first is None or self._now_ms - first < self._limits.supervisor_grace_ms:
            return False
        self._awaited.clear()
        return True

    def _may_retry(self, number: int, spare: _Actor) -> bool:
        failed_ms = self._partitions[number].failed.get(spare.name)
        return failed_ms is None or self._now_ms - failed_ms >= self._limits.supervisor_again_ms

    def _writers_beside(self, spares: Iterable[_Actor]) -> dict[int, int]:
        """Count the writers on each spare's machine. Unresponsive ones count, so that a lost machine does not look idle."""
        busy = (name for name, one in self._actors.items() if not one.partition == one.ordered == NO_PARTITION)
        writers = Counter(map(self.machines.get, busy))
        return {spare.number: writers[self.machines.get(spare.name)] for spare in spares}

    def _rank(self, number: int, spare: _Actor, writers_beside: int) -> tuple[int, int, int, int]:
        failed_ms = self._partitions[number].failed.get(spare.name, -1)
        preference = 0 if spare.number == number else 1 if spare.number >= len(self._partitions) else 2
        return failed_ms, writers_beside, preference, spare.number

    def _is_responsive(self, actor: _Actor) -> bool:
        return actor.detector is not None and not actor.detector.is_gone(self._awake.ms)

    def _is_spare(self, actor: _Actor) -> bool:
        is_free = actor.partition == actor.ordered == NO_PARTITION and actor.name not in self._leaving
        return is_free and self._is_responsive(actor)
