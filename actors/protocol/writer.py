"""One writer of one partition, from the order to take it until the end.

A `PartitionWriter` is one attempt. It has two stages: first it takes the partition over (`Takeover`), or begins a new one
(`Founding`), then it writes the log (`LogWriter`). After `Ended` it does nothing more. A partition without a record in the
register is new:

1. The writer asks the partition's first stores what they have seen of it, and waits until all have answered.
2. If one has frames, there was a record: another writer was faster, or the register has lost it. Then the attempt ends.
3. The writer creates the record, with an epoch above all that the stores have seen. If another writer was faster, it ends.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import NamedTuple

from trilogue.actors.protocol import replication, takeover
from trilogue.actors.protocol.ensemble import Wish
from trilogue.actors.protocol.invariants import require
from trilogue.actors.protocol.limits import Limits
from trilogue.actors.protocol.log import LogWriter
from trilogue.actors.protocol.ranges import Member, PartitionRecord, Range
from trilogue.actors.protocol.replication import (
    AskFence,
    CompareAndSet,
    Ended,
    Fenced,
    Settled,
    StoreLost,
    StoreUp,
    Tick,
    Wished,
)
from trilogue.actors.protocol.takeover import NoRecord, Takeover, TookOver
from trilogue.actors.protocol.vocabulary import StoreView


class Inspect(NamedTuple):
    """Ask the store what it has seen of the partition; answered by `Inspected`."""

    store: str


class Inspected(NamedTuple):
    """The store has said what it has seen of the partition."""

    store: str
    view: StoreView


class Recovered(NamedTuple):
    """All that an earlier epoch may have committed is committed, up to the frame `upto`, and a member holds the whole log: the
    partition can open.
    """

    upto: int


Event = takeover.Event | Inspected | replication.Event
Effect = takeover.Effect | Inspect | replication.Effect | Recovered


class PartitionWriter:
    """One attempt of one writer. Call `begin`, then `handle` with every event; `log` is set when the second stage begins."""

    def __init__(
        self, *, log_id: int, partition: int, writer: str, address: str, stores: tuple[str, ...], wish: Wish, limits: Limits
    ) -> None:
        """`stores` are the names of the stores on which a new partition begins."""
        self.writer = writer
        self.log: LogWriter | None = None
        self.recovered = False
        self.ended = ""
        self._taking = Takeover(log_id=log_id, partition=partition, writer=writer, address=address, wish=wish, limits=limits)
        self._founding = Founding(
            log_id=log_id, partition=partition, writer=writer, address=address, stores=stores, wish=wish, limits=limits
        )
        self._stage: Takeover | Founding | LogWriter = self._taking
        self._up: dict[str, StoreUp] = {}
        self._lost: set[str] = set()  # until there is a log: it replaces these members without waiting for their start
        self._wished: tuple[Wished, ...] = ()
        self._now_ms = 0

    @property
    def epoch(self) -> int:
        """The epoch of this writer; 0 before it has one."""
        return self._stage.epoch

    @property
    def why_waiting(self) -> tuple[str, list[str]]:
        """What it is doing, and the names of the stores that it waits for. Both are empty when nothing is in the way."""
        stage = self._stage
        if not isinstance(stage, LogWriter):
            return stage.phase, stage.waiting_for
        if stage.missing:
            return "waiting for a store to take a lost one's place", stage.missing
        if stage.holding_up:
            return "waiting for a store that does not answer", stage.holding_up
        if not self.recovered:
            return "copying what its stores lack", []
        return "", []

    def begin(self, up: Iterable[StoreUp], lost: Iterable[str] = ()) -> list[Effect]:
        """The first step. `up` are the connected stores; `lost` has the keys of those whose connection has ended."""
        self._lost.update(lost)
        effects: list[Effect] = list(self._taking.begin())
        for event in up:
            effects += self.handle(event)
        return effects

    def handle(self, event: Event) -> list[Effect]:
        """Decide on one event."""
        if self.ended:
            return []
        match event:
            case StoreUp(member):
                self._up[member.key] = event
            case StoreLost(store):
                self._up.pop(store, None)
                if self.log is None:
                    self._lost.add(store)
            case Wished():
                self._wished = (event,)
            case Tick(now_ms):
                self._now_ms = now_ms
        effects: list[Effect] = []
        stage = self._stage
        for effect in stage.handle(event):  # a stage ignores answers for the one before
            match effect:
                case NoRecord():
                    effects += self._go_over_to(self._founding)
                case TookOver(writer, answers):
                    self.log = writer
                    effects += self._go_over_to(writer)
                    for store, answer in answers.items():
                        effects += self.handle(Fenced(store, answer))
                    writer.note_lost(self._lost)
                    effects += self.handle(Tick(self._now_ms))
                case Ended(text):
                    self.ended = text
                    return [effect]
                case _:
                    effects.append(effect)
        return effects + self.check_recovered()

    def check_recovered(self) -> list[Effect]:
        """`Recovered`, once, as soon as the partition can open."""
        writer = self.log
        if self.recovered or writer is None or writer.committed < writer.open_at or not writer.whole or self.ended:
            return []
        self.recovered = True
        return [Recovered(writer.committed)]

    def _go_over_to(self, stage: Founding | LogWriter) -> list[Effect]:
        self._stage = stage
        effects: list[Effect] = []
        for event in (*self._wished, *self._up.values()):
            found = stage.handle(event)
            answered = isinstance(stage, LogWriter) and isinstance(event, StoreUp) and self._taking.has_fenced(event.member.key)
            effects += [effect for effect in found if not (answered and isinstance(effect, AskFence))]
        require(not any(isinstance(effect, Ended) for effect in effects), "a stage ended before it began")
        return effects


class Founding:
    """Begins a new partition on `stores` (names)."""

    def __init__(
        self, *, log_id: int, partition: int, writer: str, address: str, stores: tuple[str, ...], wish: Wish, limits: Limits
    ) -> None:
        self.epoch = 0
        self._log_id, self._partition, self._writer, self._address = log_id, partition, writer, address
        self._stores, self._wish, self._limits = stores, wish, limits
        self._up: dict[str, Member] = {}  # by name
        self._views: dict[str, StoreView] = {}  # by key
        self._record: PartitionRecord | None = None  # once it was sent to the register

    @property
    def phase(self) -> str:
        """What it is doing, for people."""
        return "asking the stores" if self._record is None else "writing its record"

    @property
    def waiting_for(self) -> list[str]:
        """The names of the stores without which it cannot go on."""
        if self._record is not None:
            return []
        return [name for name in self._stores if name not in self._up or self._up[name].key not in self._views]

    def handle(self, event: object) -> list[Effect]:
        """Decide on one event."""
        match event:
            case StoreUp(member) if member.name in self._stores and self._record is None:
                self._up[member.name] = member
                return [Inspect(member.key)]
            case StoreLost(store):
                self._views.pop(store, None)
            case Inspected(store, view) if self._record is None:
                self._views[store] = view
                return [] if self.waiting_for else self._set_record()
            case Settled(version, text) if self._record is not None:
                return [Ended(text)] if text else [TookOver(self._log(version, self._record), {})]
        return []

    def _set_record(self) -> list[Effect]:
        members = tuple(self._up[name] for name in self._stores)
        if holders := [member.name for member in members if self._views[member.key].last_index]:
            return [
                Ended(
                    f"{', '.join(holders)} had frames of this partition when the register had no record of it: another writer "
                    "has begun it just now, or the register's files were lost: then restore `register.db` in the stores"
                )
            ]
        self.epoch = max(self._views[member.key].epoch for member in members) + 1
        self._record = PartitionRecord(self.epoch, self._writer, self._address, (Range(1, members),))
        return [CompareAndSet(0, self._record)]

    def _log(self, version: int, record: PartitionRecord) -> LogWriter:
        return LogWriter(
            log_id=self._log_id,
            partition=self._partition,
            version=version,
            record=record,
            committed=0,
            committed_crc=0,
            tail=(),
            wish=self._wish,
            limits=self._limits,
        )
