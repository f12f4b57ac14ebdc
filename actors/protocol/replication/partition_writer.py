"""The life cycle of one partition writer, from the `TAKE` request until the writer stops.

A `PartitionWriter` is one attempt to own a partition, and has two stages. It first takes the partition over (`Takeover`) or
creates it (`PartitionCreation`), and then writes the log (`LogWriter`). After `WriterStoppedEffect` it does nothing. A
partition without a record in the register is new, and is created as follows:

1. The writer asks each of the partition's initial stores for its highest epoch and last frame, and waits for all responses.
2. If any store has frames, the attempt fails. Either another writer has just created the partition, or the register has lost
   the record.
3. The writer creates the record with an epoch above any that the stores have seen. This fails if another writer was faster.
"""

from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import NamedTuple

from trilogue.actors.protocol.invariants import require
from trilogue.actors.protocol.limits import Limits
from trilogue.actors.protocol.replication import takeover, writer_events
from trilogue.actors.protocol.replication.ensemble import ReplicationOptions
from trilogue.actors.protocol.replication.log_writer import LogWriter
from trilogue.actors.protocol.replication.partition_record import PartitionRecord, Range, Replica
from trilogue.actors.protocol.replication.takeover import NoRecordEffect, Takeover, TookOverEffect
from trilogue.actors.protocol.replication.writer_events import (
    FencedEvent,
    OptionsChangedEvent,
    RecordWriteResultEvent,
    SendFenceEffect,
    StoreLostEvent,
    StoreUpEvent,
    WriteRecordEffect,
    WriterStoppedEffect,
    WriterTickEvent,
)
from trilogue.wire import StoreView


class Inspect(NamedTuple):
    """Query the store for its highest epoch and last frame of the partition. The response is `InspectedEvent`."""

    store: str


class InspectedEvent(NamedTuple):
    store: str
    view: StoreView


class RecoveredEffect(NamedTuple):
    """The partition can open: the frames inherited from earlier writers are committed, and a replica holds the whole log."""

    upto: int


type Event = takeover.Event | InspectedEvent | writer_events.Event
type Effect = takeover.Effect | Inspect | writer_events.Effect | RecoveredEffect


class PartitionWriter:
    """One writer's attempt to own a partition. Call `begin`, then `handle` for every event. `log` is set after takeover."""

    def __init__(
        self,
        *,
        log_id: int,
        partition: int,
        writer: str,
        address: str,
        stores: tuple[str, ...],
        options: ReplicationOptions,
        limits: Limits,
    ) -> None:
        """`stores` names the initial replicas in case the partition is new."""
        self.writer = writer
        self.log: LogWriter | None = None
        self.recovered = False
        self.ended = ""
        self._taking = Takeover(
            log_id=log_id, partition=partition, writer=writer, address=address, options=options, limits=limits
        )
        self._founding = PartitionCreation(log_id, partition, writer, address, stores, options, limits)
        self._stage: Takeover | PartitionCreation | LogWriter = self._taking
        self._up: dict[str, StoreUpEvent] = {}
        self._lost: set[str] = set()  # stores lost during the takeover; the `LogWriter` replaces them immediately
        self._options_changed: tuple[OptionsChangedEvent, ...] = ()
        self._now_ms = 0

    @property
    def epoch(self) -> int:
        return self._stage.epoch

    @property
    def why_waiting(self) -> tuple[str, list[str]]:
        """(current activity, names of the stores being awaited). Both are empty if nothing blocks the writer."""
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

    def begin(self, up: Iterable[StoreUpEvent], lost: Iterable[str] = ()) -> list[Effect]:
        """Return the initial effects. `up` lists the connected stores, and `lost` the keys of stores that have disconnected."""
        self._lost.update(lost)
        effects: list[Effect] = list(self._taking.begin())
        for event in up:
            effects += self.handle(event)
        return effects

    def handle(self, event: Event) -> list[Effect]:
        if self.ended:
            return []
        match event:
            case StoreUpEvent(member):
                self._up[member.key] = event
            case StoreLostEvent(store):
                self._up.pop(store, None)
                if self.log is None:
                    self._lost.add(store)
            case OptionsChangedEvent():
                self._options_changed = (event,)
            case WriterTickEvent(now_ms):
                self._now_ms = now_ms
        effects: list[Effect] = []
        stage = self._stage
        for effect in stage.handle(event):  # A stage ignores responses meant for the previous stage.
            match effect:
                case NoRecordEffect():
                    effects += self._enter_stage(self._founding)
                case TookOverEffect(writer, answers):
                    self.log = writer
                    effects += self._enter_stage(writer)
                    for store, answer in answers.items():
                        effects += self.handle(FencedEvent(store, answer))
                    writer.note_lost(self._lost)
                    effects += self.handle(WriterTickEvent(self._now_ms))
                case WriterStoppedEffect(text):
                    self.ended = text
                    return [effect]
                case _:
                    effects.append(effect)
        return effects + self.check_recovered()

    def check_recovered(self) -> list[Effect]:
        """Return `RecoveredEffect` exactly once, as soon as the partition can open."""
        writer = self.log
        if self.recovered or writer is None or writer.committed < writer.open_at or not writer.whole or self.ended:
            return []
        self.recovered = True
        return [RecoveredEffect(writer.committed)]

    def _enter_stage(self, stage: PartitionCreation | LogWriter) -> list[Effect]:
        self._stage = stage
        effects: list[Effect] = []
        for event in (*self._options_changed, *self._up.values()):
            found = stage.handle(event)
            answered = (
                isinstance(stage, LogWriter) and isinstance(event, StoreUpEvent) and self._taking.has_fenced(event.member.key)
            )
            effects += [effect for effect in found if not (answered and isinstance(effect, SendFenceEffect))]
        require(not any(isinstance(effect, WriterStoppedEffect) for effect in effects), "a stage ended before it began")
        return effects


@dataclass(eq=False)
class PartitionCreation:
    _log_id: int
    _partition: int
    _writer: str
    _address: str
    _stores: tuple[str, ...]
    _options: ReplicationOptions
    _limits: Limits
    epoch: int = 0
    _up: dict[str, Replica] = field(default_factory=dict)  # by store name
    _views: dict[str, StoreView] = field(default_factory=dict)  # by store key
    _record: PartitionRecord | None = None  # set when the partition record is sent to the register

    @property
    def phase(self) -> str:
        return "asking the stores" if self._record is None else "writing its record"

    @property
    def waiting_for(self) -> list[str]:
        if self._record is not None:
            return []
        return [name for name in self._stores if name not in self._up or self._up[name].key not in self._views]

    def handle(self, event: object) -> list[Effect]:
        match event:
            case StoreUpEvent(member) if member.name in self._stores and self._record is None:
                self._up[member.name] = member
                return [Inspect(member.key)]
            case StoreLostEvent(store):
                self._views.pop(store, None)
            case InspectedEvent(store, view) if self._record is None:
                self._views[store] = view
                return [] if self.waiting_for else self._set_record()
            case RecordWriteResultEvent(version, text) if self._record is not None:
                return [WriterStoppedEffect(text)] if text else [TookOverEffect(self._log(version, self._record), {})]
        return []

    def _set_record(self) -> list[Effect]:
        members = tuple(self._up[name] for name in self._stores)
        if holders := [member.name for member in members if self._views[member.key].last_index]:
            return [
                WriterStoppedEffect(
                    f"{', '.join(holders)} had frames of this partition, but the metadata quorum had no record of it: either "
                    "another writer has just created it, or the quorum's files were lost: restore `register.db` in the stores"
                )
            ]
        self.epoch = max(self._views[member.key].epoch for member in members) + 1
        self._record = PartitionRecord(self.epoch, self._writer, self._address, (Range(1, members),))
        return [WriteRecordEffect(0, self._record)]

    def _log(self, version: int, record: PartitionRecord) -> LogWriter:
        return LogWriter(
            log_id=self._log_id,
            partition=self._partition,
            version=version,
            record=record,
            committed=0,
            committed_crc=0,
            tail=(),
            options=self._options,
            limits=self._limits,
        )
