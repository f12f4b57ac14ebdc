"""Planted bugs. Each removes one rule from the product, and the simulation must detect it.

Each bug specifies its patches, a profile, and the number of seeds within which an anomaly must appear. This shows that the
simulation is able to find bugs. The first twenty come from the log's model (`log_model.py`) and keep their names; `ABSENT`
explains those that cannot be planted. Shells do not run here, so for a rule in a shell the bug patches the simulation's short
equivalent of that shell (`glue`).
"""

from collections.abc import Callable
from typing import Any, NamedTuple

from msgspec import structs
from planting import Patch

from simulated.shells.client import ClientProcess
from simulated.shells.file import OutboxFile
from simulated.shells.serving import Serving
from simulated.shells.session import SessionProcess
from simulated.shells.store import StoreProcess
from trilogue import wire
from trilogue.actors.index import recent
from trilogue.actors.index.columns import GrowingFilter
from trilogue.actors.index.disk_index import Segment
from trilogue.actors.index.disk_writer import DiskIndexWriter
from trilogue.actors.index.manager import IndexManager
from trilogue.actors.index.partition import PartitionIndex
from trilogue.actors.protocol.delivery import fan_out as subscriptions
from trilogue.actors.protocol.delivery.fan_out import Deliver, PartitionSubscriptions
from trilogue.actors.protocol.format import compacted_frame as compaction
from trilogue.actors.protocol.format.frames import HEADER_BYTES, decode_frame, encode_frame
from trilogue.actors.protocol.format.records import ALIAS, GONE, SKIP, Skip, pack_records
from trilogue.actors.protocol.format.refusals import Code
from trilogue.actors.protocol.replication import log_writer as log
from trilogue.actors.protocol.replication import partition_writer as writer
from trilogue.actors.protocol.replication import takeover
from trilogue.actors.protocol.replication.log_writer import UNKNOWN, LogWriter
from trilogue.actors.protocol.replication.partition_writer import PartitionWriter
from trilogue.actors.protocol.replication.takeover import Takeover, _TakeoverPhase
from trilogue.actors.protocol.replication.writer_events import (
    BackfillDoneEvent,
    Frame,
    SendFenceEffect,
    SendJoinEffect,
    StoreLostEvent,
    WriteRecordEffect,
    WriterTickEvent,
)
from trilogue.actors.protocol.sequencing import conditional_writes, sequencer, session_cache, streams
from trilogue.actors.protocol.sequencing.record_queue import RecordQueue
from trilogue.actors.protocol.sequencing.sequencer import Sequencer
from trilogue.actors.protocol.sequencing.sequencer_events import (
    ReadableEffect,
)
from trilogue.actors.protocol.sequencing.session_cache import SessionStates
from trilogue.actors.protocol.sequencing.streams import Streams
from trilogue.actors.protocol.storage import partition_state
from trilogue.actors.protocol.storage import store_state as store
from trilogue.actors.protocol.storage.partition_state import Fence, PartitionState
from trilogue.actors.protocol.storage.store_state import RespondEffect, StoreState, WriteFence
from trilogue.actors.protocol.timing.backoff import ReconnectPacer
from trilogue.actors.protocol.timing.log_clock import ClockReading, LogClock, SteadyClock
from trilogue.client.outbox.durable import FileOutbox
from trilogue.client.outbox.partition_flow import PartitionFlow
from trilogue.client.reading.subscriptions import Inbox


class Bug(NamedTuple):
    """A set of `patches` that must cause an anomaly within the first `seeds` seeds of the profile."""

    what: str
    patches: list[Patch]
    profile: str
    seeds: int
    glue: bool = False


# ---------------------------------------------------------------------- the log: changes of the ensemble


def _fresh_do_not_count(self: Any, go_on: Any = LogWriter.go_on) -> list[Any]:
    before = set(self._votes)
    effects: list[Any] = go_on(self)
    for key in self._votes.keys() - before:
        self._joining[key] = self._votes.pop(key)
    return effects


def _fresh_count_now(self: Any, event: Any, settled: Any = LogWriter._on_settled) -> list[Any]:
    if self._change is not None and not event.text:
        for key in self._change.fresh:
            self._votes[key] = self._joining.pop(key, UNKNOWN)
    effects: list[Any] = settled(self, event)
    return effects


def _with_open_at(value: int) -> Callable[[Any], list[Any]]:
    go_on = LogWriter.go_on

    def declare(self: Any) -> list[Any]:
        real, self.open_at = self.open_at, value
        try:
            return go_on(self)
        finally:
            self.open_at = real

    return declare


def _declare_behind(self: Any, go_on: Any = LogWriter.go_on) -> list[Any]:
    change = self._change
    held = {key: self._joining[key] for key in change.fresh if key in self._joining} if change is not None else {}
    if change is None or len(held) < len(change.fresh) or min(held.values(), default=self.open_at) < self.open_at:
        return go_on(self)  # type: ignore[no-any-return]
    for key in held:
        self._joining[key] = max(held[key], self.committed)
    effects: list[Any] = go_on(self)
    self._votes.update(held)
    return effects


def _any_fill(self: Any, event: Any, handle: Any = LogWriter.handle) -> list[Any]:
    if isinstance(event, BackfillDoneEvent):
        event, self._filling = event._replace(number=self._fills), event.store
    effects: list[Any] = handle(self, event)
    return effects


def _one_must_remember(options: Any, members: Any, *rest: Any, replacement: Any = log.choose_replicas) -> Any:
    wanted = replacement(options, members, *rest)
    return wanted if wanted is not None and set(wanted) & set(members) else None


def _declare_first(self: Any, consider: Any = LogWriter._consider) -> list[Any]:
    effects: list[Any] = consider(self)
    if self._change is not None and self._change.record is None:
        self._joins_due = [effect for effect in effects if isinstance(effect, SendJoinEffect)]
        self._joining.update(dict.fromkeys(self._change.fresh, max(self.open_at, self.committed)))
        effects = [effect for effect in effects if not isinstance(effect, SendJoinEffect)] + self.go_on()
        self._votes.update(dict.fromkeys(self._change.fresh, UNKNOWN))
    return effects


def _join_afterwards(self: Any, event: Any, settled: Any = LogWriter._on_settled) -> list[Any]:
    due, self._joins_due = getattr(self, "_joins_due", []), []
    return [*due, *settled(self, event)] if not event.text else settled(self, event)


def _joined_late(self: Any, event: Any, joined: Any = LogWriter._on_joined) -> list[Any]:
    effects: list[Any] = joined(self, event)
    return effects if self._change is not None else self._on_fenced(event.store, event.answer)


def _range_after_tail(self: Any, go_on: Any = LogWriter.go_on) -> list[Any]:
    real, self.committed = self.committed, max(self.committed, self.open_at)
    try:
        effects: list[Any] = go_on(self)
        return effects
    finally:
        self.committed = real


def _no_answer_is_no(self: Any, now_ms: int, tick: Any = LogWriter._on_tick) -> list[Any]:
    change = self._change
    if change is not None and change.record is not None and now_ms - change.began_ms >= 40:
        self._change, self.changing = None, False
        for key in change.fresh:
            self._votes.pop(key, None)
            self._disconnect(key)
    effects: list[Any] = tick(self, now_ms)
    return effects


def _settled_too_late(self: Any, event: Any, settled: Any = LogWriter._on_settled) -> list[Any]:
    if not event.text and self._merge is None and (self._change is None or self._change.record is None):
        return []
    effects: list[Any] = settled(self, event)
    return effects


def _merge_early(self: Any, merge: Any = LogWriter._fill_or_merge) -> list[Any]:
    for member in self.members:
        self._bases[member.key] = 1
    effects: list[Any] = merge(self)
    return effects


def _two_of_three(self: Any, store: str, epoch: int, upto: int, crc: int, stored: Any = LogWriter.stored) -> int:
    done: int = stored(self, store, epoch, upto, crc)
    if len(self._votes) == 3 and (two := sorted(self._votes.values())[1]) > self.committed:
        return self._commit(two)  # type: ignore[no-any-return]
    return done


def _whatever_it_holds(self: Any, match: int, held: dict[int, int]) -> int:
    return max(match, min(max(held, default=match), int(self.last_index)))


def _nothing_again(self: Any, store: str, _match: int) -> list[Any]:
    self.connected = (*(key for key in self.connected if key != store), store)
    return []


def _no_fence_on_return(self: Any, member: Any, machine: str, up: Any = LogWriter._on_up) -> list[Any]:
    effects: list[Any] = up(self, member, machine)
    if member.key not in self._votes:
        return effects
    self._votes[member.key] = max(self.committed, self._votes[member.key])
    self._met.add(member.key)
    rest = [effect for effect in effects if not isinstance(effect, SendFenceEffect)]
    return [*rest, *self._send_from(member.key, self._votes[member.key])]


# ---------------------------------------------------------------------- takeover


def _restamp(self: Any, finish: Any = Takeover._fetch_or_finish) -> list[Any]:
    if self._frames and self._frames[-1].frame_index == self._last_index:
        crc, stamped = self._committed_crc, []
        for frame in self._frames:
            header = decode_frame(frame.data, self._limits.frame_bytes_max)
            data, crc = encode_frame(
                log_id=self._log_id, partition=self._partition, epoch=self.epoch, index=header.index, prev_crc=crc,
                count=header.count, committed_upto=header.committed_upto,
                payload=frame.data[HEADER_BYTES : HEADER_BYTES + header.payload_bytes],
            )  # fmt: skip
            stamped.append(Frame(header.index, crc, data))
        self._frames = stamped
    effects: list[Any] = finish(self)
    return effects


def _choose_again(self: Any, event: Any, handle: Any = PartitionWriter.handle) -> list[Any]:
    taking, log = self._taking, self.log
    chosen_is_lost = isinstance(event, StoreLostEvent) and event.store == taking._source
    if chosen_is_lost and log is not None and not self.recovered and len(taking._answers) > 1 and log._change is None:
        del taking._answers[event.store]
        taking._record, taking._version, taking._frames = log.record, log.version, []
        taking._phase = _TakeoverPhase.FENCE
        self._stage, self.log = taking, None
        return [*handle(self, event), *handle(self, WriterTickEvent(self._now_ms))]
    effects: list[Any] = handle(self, event)
    return effects


def _believe_anybody(self: Any, decide: Any = Takeover._decide_if_enough) -> list[Any]:
    if self._phase is _TakeoverPhase.FENCE and self._answers and self._now_ms - self._since_ms >= self._limits.fence_wait_ms:
        return self._decide(self._answers)  # type: ignore[no-any-return]
    effects: list[Any] = decide(self)
    return effects


def _same_writer(self: Any, *, writer: str, init: Any = PartitionWriter.__init__, **rest: Any) -> None:
    init(self, writer="writer-of-partition-0", **rest)


def _resume_epoch(self: Any, claim: Any = Takeover._claim_if_silent) -> list[Any]:
    effects: list[Any] = claim(self)
    if self._record is not None and any(isinstance(effect, WriteRecordEffect) for effect in effects):
        read = self._read_record
        if read.writer == self._writer:
            self._record, self.epoch = read, read.epoch
            self._enter(_TakeoverPhase.FENCE)
            return [SendFenceEffect(member.key, self.epoch) for member in self._reachable()]
    return effects


def _keep_record(self: Any, version: int, record: Any, on_record: Any = Takeover._on_record) -> list[Any]:
    self._read_record = record
    effects: list[Any] = on_record(self, version, record)
    return effects


# ---------------------------------------------------------------------- stores


def _same_incarnation(self: Any) -> tuple[str, int]:
    return (self.disk.uuid, 1)


def _remember_flushed(self: Any, flush: Any = StoreProcess._flush) -> None:
    flush(self)
    self.state._durable = {partition: state.answer() for partition, state in self.state.partitions.items()}


def _fence_overtakes(self: Any, event: Any, fence: Any = StoreState._fence) -> list[Any]:
    durable = getattr(self, "_durable", {}).get(event.partition)
    effects: list[Any] = fence(self, event)
    if durable is None:
        return effects
    early = wire.Reply(event.id, 0, list(durable))
    return [RespondEffect(early, False) if isinstance(e, RespondEffect) and e.after_sync else e for e in effects]


def _fence_volatile(self: Any, event: Any, fence: Any = StoreState._fence) -> list[Any]:
    return [effect._replace(after_sync=False) if isinstance(effect, RespondEffect) else effect for effect in fence(self, event)]


def _fence_unwritten(self: Any, event: Any, fence: Any = StoreState._fence) -> list[Any]:
    return [effect for effect in fence(self, event) if not isinstance(effect, WriteFence)]


def _yes_volatile(self: Any, event: Any, append: Any = StoreState._append) -> list[Any]:
    return [
        effect._replace(after_sync=False) if isinstance(effect, RespondEffect) else effect for effect in append(self, event)
    ]


def _fence_at_a_tie(self: Any, event: Any) -> list[Any]:
    state = self.partition(event.partition)
    if event.epoch < state.fence.epoch:
        return [self._deposed(event, state)]
    state.fence = Fence(event.epoch, event.writer, event.address)
    return [WriteFence(event.partition, state.fence), self._answer(event, list(state.answer()))]


def _obey(lowest: Callable[[Any], int]) -> Callable[[Any, Any], list[Any]]:
    append = StoreState._append

    def obey(self: Any, event: Any) -> list[Any]:
        state = self.partition(event.partition)
        known = state.fence
        if event.epoch < lowest(known):
            return append(self, event)
        state.fence = Fence(event.epoch, event.writer, "")
        try:
            return append(self, event)
        finally:
            state.fence = known

    return obey


def _absorb_by_index(self: Any, absorb: Any = PartitionState.absorb) -> None:
    while self.older and self.older[-1].last == self.chain.first - 1:
        self.chain.prev_crc = self.older[-1].last_crc
        self.chain.put_before(self.older.pop())
        self.last_epoch = self.chain.epochs.last


def _any_join(self: Any, event: Any, join: Any = StoreState._join) -> list[Any]:
    state = self.partition(event.partition)
    if state.obeys(event.epoch, event.writer):
        event = structs.replace(event, number=state.joins + 1)
    effects: list[Any] = join(self, event)
    return effects


def _nothing_vouched(self: Any, event: Any, join: Any = StoreState._join) -> list[Any]:
    effects: list[Any] = join(self, structs.replace(event, intervals=[]))
    return effects


def _index_what_is_there(self: Any, index: Any, upto: int, read_frame: Any, *_: Any) -> None:
    while index.upto < upto:
        try:
            index.take(read_frame(index.upto + 1))
        except KeyError:
            index.recent.upto += 1


def _counts_before_it_is_written(self: Any, partition: int, recent: Any, flush: Any = DiskIndexWriter.flush) -> Any:
    segment = Segment(self._next_id, partition, 0, recent.upto, recent.frame_crc, recent.last_stored_at_us, 0)
    self._register(segment, GrowingFilter(0), [])
    self._register = lambda *_: None
    yield from flush(self, partition, recent)
    del self._register


def _nothing_leaves(self: Any, session: str) -> list[Any]:
    entry = self.recent.sessions.part(session)
    return [entry] if entry is not None else []


def _merges_all_but_the_oldest(self: Any, old: list[Any], merge: Any = DiskIndexWriter._merge) -> Any:
    yield from merge(self, old[1:])
    self._take_out(old[:1])


def _index_ahead(self: Any, partition: int, upto: int, *rest: Any, advance: Any = IndexManager.advance) -> Any:
    read_frame = rest[0]
    try:
        read_frame(upto + 1)
    except KeyError:
        return advance(self, partition, upto, *rest)
    return advance(self, partition, upto + 1, *rest)


# ---------------------------------------------------------------------- the sequencer


def _no_streams(self: Any, asked: Any, told: Any, believe: Any = Streams.looked_up) -> Any:
    return believe(self, asked, told and told._replace(last_n={}))


def _streams_as_at_the_takeover(self: Any, stream_id: str, find: Any = Streams._stream) -> Any:
    before, stream = self._covers_upto, find(self, stream_id)
    self._covers_upto = before
    return stream


def _seq_starts_again(self: Any, asked: Any, told: Any, believe: Any = SessionStates.told) -> Any:
    return believe(self, asked, [one._replace(last_seq=0) for one in told])


def _retry_as_new(self: Any, stream: Any, one: Any, batch: Any) -> int:
    one.decided = 0
    return 0


def _refuse_first(self: Any, source: Any, message: Any, *more: Any, submit: Any = Streams.submit) -> list[Any]:
    stream = self._streams.get(streams.stream_id_of(message.secret))
    if stream is not None and message.batch.numbers(message.batch.ns)[0] <= stream.last_n:
        return [streams.PostponedEffect(source, message.id, Code.OUT_OF_ORDER, "", stream.last_n)]
    return submit(self, source, message, *more)


def _holes_in_n(self: Any, source: Any, message: Any, *more: Any, submit: Any = Streams.submit) -> list[Any]:
    return submit(self, source, structs.replace(message, after=0), *more)


def _ack_at_once(self: Any, position: int, one: Any, wait: Any = Streams._when_committed) -> list[Any]:
    return wait(self, position if one.recalling else 0, one)


def _read_at_once(self: Any, *arguments: Any, submit: Any = Sequencer.submit) -> list[Any]:
    before = len(self.queue)
    effects: list[Any] = submit(self, *arguments)
    return [*effects, ReadableEffect([record for record, _ in self.queue._waiting[before:] if type(record) is wire.Batch])]


def _retry_answered_early(self: Any, position: int, one: Any, wait: Any = Streams._when_committed) -> list[Any]:
    return wait(self, 0 if one.recalling else position, one)


# ---------------------------------------------------------------------- sessions that are not in memory


def _evict_uncommitted(self: Any, _records: int, *more: int, evict: Any = SessionStates.evict) -> None:
    evict(self, 1 << 60, *more)


def _evict_and_ask_for_less(self: Any, *arguments: int, evict: Any = SessionStates.evict) -> None:
    before = self.covers_upto
    evict(self, *arguments)
    self.covers_upto = before


def _answer_overrules(self: Any, asked: Any, told: Any, believe: Any = SessionStates.told) -> Any:
    for (session, *_), one in zip(asked, told, strict=True):
        if (state := self.hot.get(session)) is not None:
            state.last_seq = one.last_seq
            state.last_n.update({sender_id: n for sender_id, n in one.last_n.items() if sender_id in state.last_n})
    return believe(self, asked, told)


def _head_forgotten(self: Any, asked: Any, told: Any, believe: Any = SessionStates.told) -> Any:
    cold = [session for session, *_ in asked if session not in self.hot]
    result = believe(self, asked, told)
    for session in cold:
        self.hot[session].committed_seq = 0
    return result


def _evict_busy_streams(self: Any, stream_id: str, find: Any = Streams._stream) -> Any:
    if stream_id not in self._streams and self._streams:
        next(iter(self._streams.values())).last_position = 0
    return find(self, stream_id)


# ---------------------------------------------------------------------- readers and clients


def _drop_without_credit(self: Any, batch: Any) -> list[Any]:
    last_seq = batch.last_seq
    for place in self._by_session.get(batch.session, {}).values():
        live = place.at == batch.first_seq - 1 and not place.waits
        if live and place.subscription.messages < last_seq - place.at:
            place.at = last_seq
    return _on_committed(self, batch)


def _skip_one_of_a_group(self: Any, batch: Any) -> list[Any]:
    return [
        effect._replace(subscriptions=effect.subscriptions[:-1])
        if isinstance(effect, Deliver) and len(effect.subscriptions) > 1
        else effect
        for effect in _on_committed(self, batch)
    ]


def _ignore_early_credit(self: Any, event: Any, subscribed: Any = PartitionSubscriptions._on_subscribed) -> list[Any]:
    asked: dict[Any, Any] = self.__dict__.setdefault("asked", {})
    place = event.source, event.subscription
    if not event.sessions:
        asked[place] = event
        return []
    credit = asked.pop(place, event)
    effects: list[Any] = subscribed(self, event._replace(messages=credit.messages, size_bytes=credit.size_bytes))
    return effects


def _has_or_will(self: Any, source: Any, number: int, has: Any = PartitionSubscriptions.has) -> bool:
    return (source, number) in self.__dict__.get("asked", {}) or has(self, source, number)


def _one_gets_the_page(self: Any, event: Any) -> list[Any]:
    for place in self._pages.get((event.session, event.after), [])[1:]:
        place.at = event.after + len(event.batch or ())
    return _on_page(self, event)


def _live_while_a_page_is_read(self: Any, batch: Any) -> list[Any]:
    for place in self._by_session.get(batch.session, {}).values():
        place.waits = False
        place.at = max(place.at, batch.first_seq - 1)
    return _on_committed(self, batch)


_on_committed, _on_page = PartitionSubscriptions._on_committed, PartitionSubscriptions._on_page


def _arrival_order(self: Any, messages: Any) -> Any:
    self._seen_upto = self.at = max(messages[-1].seq, self.at)
    return messages


def _early_is_next(self: Any, messages: Any) -> None:
    self.at = messages[0].seq - 1


def _cursor_first(self: Any, reader: Any, runs: Any, arrived: Any = ClientProcess._arrived) -> None:
    arrived(self, reader, runs)
    self.file.cursors[reader.cursor] = reader.inbox.at


def _submit_unsaved(self: Any, save: Any = FileOutbox.save) -> None:
    save(self)
    self.sendable_n = self.last_n


def _oldest_is_meant(self: Any, now: float, acked: Any, take: Any = PartitionFlow.acked) -> None:
    alike = [parcel.id for _, parcel in self.parcels if parcel.id and len(parcel.columns.ns) == len(acked.seqs)]
    take(self, now, structs.replace(acked, id=alike[0]) if alike else acked)


def _settled_when_saved(self: Any, commit: Any, apply: Any = OutboxFile.apply) -> None:
    apply(self, commit._replace(delete=[*self.batches]))


def _never_submitted(self: Any, *arguments: Any, find: Any = PartitionFlow.sealed_among) -> Any:
    return [(message, False) for message, _ in find(self, *arguments)]


def _skip_whatever_it_is(self: Any, retry: Any, records: Any, recalled: Any = Streams.recalled) -> list[Any]:
    if records is not None and not any(retry.bodies):
        records = [Skip(SKIP, retry.session, retry.sender_id, n, 0) for n in range(retry.first_n, retry.last_n + 1)]
    return recalled(self, retry, records)


def _never_stored(self: Any, session: str, state: Any, key: str) -> bool:
    return False


def _alias_without_a_record(self: Any, record: Any, *more: Any, add: Any = RecordQueue.add) -> int:
    return self.last_position if type(record) is tuple and record[0] == ALIAS else add(self, record, *more)


def _time_from_lookup(self: Any, session: str, state: Any, key: str, known: Any, note: Any = SessionStates.note_key) -> None:
    is_loaded = known.seq and not known.record
    note(self, session, state, key, known._replace(stored_at_us=known.stored_at_us + 400_000) if is_loaded else known)


def _without_keys(self: Any, *arguments: Any, contents_of: Any = FileOutbox._contents_of) -> Any:
    saved, rows = contents_of(self, *arguments)
    return structs.replace(saved, messages=structs.replace(saved.messages, keys=None)), rows


def _each_key_alone(self: Any, rows: Any, sessions: Any, keys: Any, found: Any, sort: Any = SessionStates.sort_keys) -> Any:
    new = [row for row in rows if sort(self, [row], sessions, keys, found)[0]]
    return new, [row for row in rows if row not in new]


def _given_up_in_memory(self: Any, ns: Any, tell: Any) -> None:
    tell(None)


# ---------------------------------------------------------------------- trimming


def _one_too_many(self: Any, gone: Any = PartitionIndex.gone) -> Any:
    is_gone = gone(self)
    return lambda index, item: is_gone(index, [*item[:7], item[7][:-1], *item[8:]])


def _without_numbers(frame: bytes, is_gone: Any, keys_from_us: int, real: Any = compaction.compact_frame) -> bytes:
    left: bytes = real(frame, is_gone, keys_from_us)
    return real(frame, is_gone, keys_from_us) if left is frame else _only(left, lambda item: item[0] != GONE)


def _only(thin: bytes, keep: Callable[[Any], bool]) -> bytes:
    """Return the compacted frame with only the records that satisfy `keep`."""
    items = [item for item, _, _ in compaction.items_of(thin) if keep(item)]
    return compaction._encode(
        thin[HEADER_BYTES : 2 * HEADER_BYTES], thin[HEADER_BYTES : 2 * HEADER_BYTES] + pack_records(items), 0, 0
    )


def _without_keys_of_gone(frame: bytes, is_gone: Any, keys_from_us: int, real: Any = compaction.compact_frame) -> bytes:
    left: bytes = real(frame, is_gone, 1 << 62)
    return left


def _flush_without_trims(self: Any, partition: int, recent: Any, flush: Any = DiskIndexWriter.flush) -> Any:
    recent.trims = {}
    return flush(self, partition, recent)


def _floor_left(self: Any, leave: Any = PartitionIndex.leave) -> Any:
    leaving = leave(self)
    self.recent.watermarks = type(self.watermarks)()
    return leaving


def _from_what_is_left(self: Any, session: str, after: int, *rest: Any, runs: Any = PartitionIndex.runs) -> Any:
    found = runs(self, session, after, *rest)
    return runs(self, session, found - 1, *rest) if isinstance(found, int) else found


def _confirmed_at_once(self: Any, record: Any, then: Callable[[], None] = lambda: None, note: Any = Serving.note) -> None:
    note(self, record)
    then()


def _jump_over_what_is_gone(self: Any, session: str, after: int, first_available: int) -> list[Any]:
    for place in self._pages.get((session, after), []):
        place.at = first_available - 1
    effects: list[Any] = self.handle(subscriptions.PageReadEvent(session, after, None, first_available))
    return effects


LOG_MODEL: dict[str, Bug] = {
    "commit_during_cas": Bug(
        "commits on the old ensemble while the ensemble's compare-and-set is in flight",
        [(LogWriter, "go_on", _fresh_do_not_count), (LogWriter, "_on_settled", _fresh_count_now)],
        "changes",
        400,
    ),
    "cas_before_copy": Bug(
        "declares the new range before the tail is on its new replicas",
        [(LogWriter, "go_on", _with_open_at(0))],
        "changes",
        400,
    ),
    "unjoined_member": Bug(
        "declares a store a replica before it has joined",
        [
            (LogWriter, "_consider", _declare_first),
            (LogWriter, "_on_settled", _join_afterwards),
            (LogWriter, "_on_joined", _joined_late),
        ],
        "changes",
        100,
    ),
    "restamp": Bug(
        "rewrites the recovered tail frame by frame under the new epoch",
        [(Takeover, "_fetch_or_finish", _restamp)],
        "mixed",
        200,
    ),
    "redecide": Bug(
        "a new writer chooses a different tail within one epoch",
        [(PartitionWriter, "handle", _choose_again)],
        "takeovers",
        500,
    ),
    "torn_certain": Bug(
        "a store that truncated a damaged tail restarts under its old incarnation",
        [(StoreProcess, "identity", property(_same_incarnation)), (PartitionState, "doubt", lambda self: None)],
        "disks",
        200,
        glue=True,
    ),
    "fence_overtakes": Bug(
        "responds to a fence with the durable tail while older appends are queued",
        [(StoreProcess, "_flush", _remember_flushed), (StoreState, "_fence", _fence_overtakes)],
        "takeovers",
        1000,
        glue=True,
    ),
    "fence_volatile": Bug("confirms a fence before it is durable", [(StoreState, "_fence", _fence_volatile)], "zombies", 1000),
    "lax_epoch": Bug(
        "appends need an epoch at or above the fence, and the writer does not fence a returning replica",
        [(StoreState, "_append", _obey(lambda fence: fence.epoch)), (LogWriter, "_on_up", _no_fence_on_return)],
        "mixed",
        200,
    ),
    "ack_unbound": Bug(
        "counts a replica's frames without checking that they match",
        [(LogWriter, "_matching", _whatever_it_holds)],
        "takeovers",
        400,
    ),
    "resume_epoch": Bug(
        "a restarted process resumes the epoch in the partition record",
        [
            (PartitionWriter, "__init__", _same_writer),
            (Takeover, "_on_record", _keep_record),
            (Takeover, "_claim_if_silent", _resume_epoch),
        ],
        "mixed",
        200,
    ),
    "cas_unknown_is_no": Bug(
        "treats a compare-and-set without a response as failed",
        [(LogWriter, "_on_tick", _no_answer_is_no), (LogWriter, "_on_settled", _settled_too_late)],
        "changes",
        400,
    ),
    "range_after_tail": Bug(
        "the new range starts after the tail, not at the first frame not known to be committed",
        [(LogWriter, "go_on", _range_after_tail)],
        "changes",
        400,
    ),
    "index_blind": Bug(
        "reads the sessions' state from a replica that does not hold the whole log",
        [
            (LogWriter, "whole", property(lambda self: list(self.connected))),
            (StoreProcess, "is_whole", lambda self, upto: True),
            (IndexManager, "_take_until_full", _index_what_is_there),
        ],
        "changes",
        100,
        glue=True,
    ),
    "join_unnumbered": Bug("obeys joins in any order", [(StoreState, "_join", _any_join)], "joins", 500),
    "no_absorb": Bug(
        "older frames that connect to the chain do not become part of it",
        [(PartitionState, "absorb", lambda self: None)],
        "changes",
        50,
    ),
    "merge_early": Bug(
        "merges ranges before the copy is complete", [(LogWriter, "_fill_or_merge", _merge_early)], "changes", 50
    ),
    "cut_vouched": Bug(
        "a joining store drops frames that the partition record confirms",
        [(StoreState, "_join", _nothing_vouched)],
        "changes",
        500,
    ),
}

ABSENT = {
    "explicit_cut": "there is no message that truncates: a frame supersedes, or a numbered join cuts",
    "junk_kept": "what a store keeps below its base counts only if the frame above it names its CRC",
}

OWN: dict[str, Bug] = {
    "index_counts_early": Bug(
        "a segment of the index counts before its rows are written",
        [(DiskIndexWriter, "flush", _counts_before_it_is_written)],
        "takeovers",
        50,
    ),
    "index_in_between": Bug(
        "index entries being flushed are visible neither in memory nor on disk",
        [(PartitionIndex, "_in_memory", _nothing_leaves)],
        "takeovers",
        100,
    ),
    "index_merge_loses": Bug(
        "a merge of an index's segments leaves out the oldest of them",
        [(DiskIndexWriter, "_merge", _merges_all_but_the_oldest)],
        "takeovers",
        100,
    ),
    "index_uncommitted": Bug(
        "the index adds a frame that is not known to be committed",
        [(IndexManager, "advance", _index_ahead)],
        "mixed",
        4000,
    ),
    "two_of_three": Bug("acks before the last store has the frame", [(LogWriter, "stored", _two_of_three)], "mixed", 50),
    "declare_behind": Bug(
        "declares a replica that lacks frames committed while it joined",
        [(LogWriter, "go_on", _declare_behind)],
        "joins",
        1500,
    ),
    "any_fill": Bug(
        "trusts a backfill that was ordered before the store was truncated and rejoined",
        [(LogWriter, "handle", _any_fill)],
        "joins",
        100,
    ),
    "one_must_remember": Bug(
        "a writer that has the tail waits for an undamaged replica although all are damaged",
        [(log, "choose_replicas", _one_must_remember)],
        "disks",
        400,
    ),
    "fill_unchained": Bug(
        "backfills any frame that a store holds below the base, though the store may have lost the frame that superseded it",
        [
            (SessionProcess, "is_asked_for", staticmethod(lambda frame, crc: True)),
            (PartitionState, "wants", lambda self, header: header.index == self.base - 1),
            (PartitionState, "absorb", _absorb_by_index),
        ],
        "refills",
        600,
    ),
    "nothing_again": Bug(
        "a returning replica is not sent its missing frames", [(LogWriter, "_send_from", _nothing_again)], "storms", 50
    ),
    "believe_anybody": Bug(
        "trusts a store that may have lost data",
        [(Takeover, "_decide_if_enough", _believe_anybody)],
        "takeovers",
        600,
    ),
    "fence_at_a_tie": Bug("accepts a fence of an equal epoch", [(StoreState, "_fence", _fence_at_a_tie)], "zombies", 200),
    "fence_unwritten": Bug("never persists a fence", [(StoreState, "_fence", _fence_unwritten)], "zombies", 600),
    "yes_volatile": Bug("confirms an append before its sync", [(StoreState, "_append", _yes_volatile)], "storms", 100),
    "any_writer": Bug("a store obeys any writer", [(StoreState, "_append", _obey(lambda _: 0))], "zombies", 200),
    "dedupe_in_memory": Bug("dedupe covers only messages since startup", [(Streams, "looked_up", _no_streams)], "mixed", 50),
    "seq_starts_again": Bug("seqs start again after a takeover", [(SessionStates, "told", _seq_starts_again)], "mixed", 50),
    "retry_as_new": Bug("a retry is given a new number", [(Streams, "_begin", _retry_as_new)], "mixed", 50),
    "refuse_first": Bug("a refusal comes before dedupe", [(Streams, "submit", _refuse_first)], "mixed", 50),
    "holes_in_n": Bug("a batch need not wait for the one before it", [(Streams, "submit", _holes_in_n)], "storms", 200),
    "ack_at_once": Bug("acks as soon as the seq is assigned", [(Streams, "_when_committed", _ack_at_once)], "mixed", 50),
    "retry_answered_early": Bug(
        "answers a retry before its original is committed",
        [(Streams, "_when_committed", _retry_answered_early)],
        "mixed",
        200,
    ),
    "evict_uncommitted": Bug(
        "a session is evicted while one of its frames is in flight",
        [(SessionStates, "evict", _evict_uncommitted)],
        "mixed",
        50,
    ),
    "ask_for_less": Bug(
        "looks up a session's state without the writer's own frames",
        [(SessionStates, "evict", _evict_and_ask_for_less)],
        "mixed",
        50,
    ),
    "stream_asks_for_less": Bug(
        "looks up an evicted stream without the writer's own frames",
        [(Streams, "_stream", _streams_as_at_the_takeover)],
        "mixed",
        50,
    ),
    "answer_overrules": Bug(
        "a store's response overwrites a cached session state",
        [(SessionStates, "told", _answer_overrules)],
        "keys",
        200,
    ),
    "head_forgotten": Bug(
        "a reloaded session has no readable messages", [(SessionStates, "told", _head_forgotten)], "readers", 50
    ),
    "evict_busy_streams": Bug(
        "a stream is evicted while one of its frames is in flight",
        [(Streams, "_stream", _evict_busy_streams)],
        "mixed",
        200,
    ),
    "read_at_once": Bug("delivers uncommitted messages to readers", [(Sequencer, "submit", _read_at_once)], "takeovers", 200),
    "credit_drops": Bug(
        "a subscription without credit skips messages",
        [(PartitionSubscriptions, "_on_committed", _drop_without_credit)],
        "readers",
        50,
    ),
    "group_skips_one": Bug(
        "a delivery to several subscriptions leaves one of them out",
        [(PartitionSubscriptions, "_on_committed", _skip_one_of_a_group)],
        "readers",
        50,
    ),
    "deaf_before_it_begins": Bug(
        "ignores credit that arrives while a subscription's sessions are being looked up",
        [(PartitionSubscriptions, "_on_subscribed", _ignore_early_credit), (PartitionSubscriptions, "has", _has_or_will)],
        "readers",
        3000,
    ),
    "page_for_one": Bug(
        "a shared page is delivered only to the first subscription",
        [(PartitionSubscriptions, "_on_page", _one_gets_the_page)],
        "readers",
        200,
    ),
    "leaps_to_live": Bug(
        "a slow reader returns to live delivery before its pages arrive",
        [(PartitionSubscriptions, "_on_committed", _live_while_a_page_is_read)],
        "readers",
        50,
    ),
    "arrival_order": Bug("the inbox trusts the order of arrival", [(Inbox, "add", _arrival_order)], "readers", 50),
    "early_is_next": Bug("the inbox skips over a gap", [(Inbox, "_keep", _early_is_next)], "readers", 50),
    "cursor_first": Bug(
        "advances the cursor before the message is delivered",
        [(ClientProcess, "_arrived", _cursor_first)],
        "readers",
        50,
        glue=True,
    ),
    "submit_unsaved": Bug(
        "submits messages before they are in the outbox file", [(FileOutbox, "save", _submit_unsaved)], "readers", 200
    ),
    "never_submitted": Bug(
        "reports a message in flight as not stored",
        [(PartitionFlow, "sealed_among", _never_submitted)],
        "weather",
        50,
    ),
    "skip_what_is_stored": Bug(
        "a number that was stored becomes a skip", [(Streams, "recalled", _skip_whatever_it_is)], "weather", 50
    ),
    "given_up_in_memory": Bug(
        "a message that was given up is sent after a restart", [(FileOutbox, "give_up", _given_up_in_memory)], "weather", 50
    ),
    "keys_forgotten": Bug(
        "a writer knows only the keys received since its takeover",
        [(SessionStates, "_may_be_stored", _never_stored)],
        "keys",
        50,
    ),
    "alias_unlogged": Bug(
        "a repeated key consumes a sender number without logging it",
        [(RecordQueue, "add", _alias_without_a_record)],
        "keys",
        50,
    ),
    "key_by_local_clock": Bug(
        "a key's lifetime starts when the writer learns of the key",
        [(SessionStates, "note_key", _time_from_lookup)],
        "keys",
        50,
    ),
    "one_reading_drives": Bug(
        "one reading of a wall clock drives the log's time",
        [(SteadyClock, "read", lambda self, wall_us, boot_us: ClockReading(wall_us))],
        "clocks",
        50,
    ),
    "leaps_are_time": Bug(
        "clock jumps count towards the age of messages and keys", [(LogClock, "_add_jump", lambda *_: None)], "clocks", 200
    ),
    "key_twice_in_a_run": Bug(
        "two messages of one batch may have the same new key", [(SessionStates, "sort_keys", _each_key_alone)], "keys", 50
    ),
    "any_body_under_a_key": Bug(
        "a repeated key with another body is answered with the first one's seq",
        [(module, "digest_of", lambda body: b"") for module in (streams, session_cache)],
        "keys",
        50,
    ),
    "key_left_behind": Bug(
        "the outbox's file keeps messages without their keys", [(FileOutbox, "_contents_of", _without_keys)], "keys", 50
    ),
    "thin_without_asking": Bug(
        "a store deletes the bodies of all committed messages",
        [(PartitionIndex, "gone", lambda self: lambda frame_index, item: True)],
        "trims",
        20,
    ),
    "thin_one_too_many": Bug("compaction deletes one message too many", [(PartitionIndex, "gone", _one_too_many)], "trims", 20),
    "numbers_go_too": Bug(
        "compaction drops the numbers of trimmed messages", [(compaction, "compact_frame", _without_numbers)], "trims", 50
    ),
    "keys_go_too": Bug(
        "unexpired keys are deleted with their messages",
        [(compaction, "compact_frame", _without_keys_of_gone)],
        "trims",
        200,
    ),
    "trims_in_memory": Bug(
        "trims are not written to the on-disk index", [(DiskIndexWriter, "flush", _flush_without_trims)], "trims", 50
    ),
    "floor_in_memory": Bug(
        "the low watermark is lost when the index is flushed", [(PartitionIndex, "leave", _floor_left)], "trims", 50
    ),
    "silent_hole": Bug(
        "a read of trimmed messages silently starts at the first available one",
        [(PartitionIndex, "runs", _from_what_is_left)],
        "trims",
        20,
    ),
    "trimmed_when_numbered": Bug(
        "a trim is confirmed before it is committed", [(Serving, "note", _confirmed_at_once)], "trims", 100, glue=True
    ),
    "subscription_leaps": Bug(
        "a subscription silently skips trimmed messages",
        [(PartitionSubscriptions, "_on_gone", _jump_over_what_is_gone)],
        "trims",
        20,
    ),
    "no_pace": Bug("reconnects without backoff", [(ReconnectPacer, "wait_s", lambda self, now: 0.0)], "weather", 50),
    "oldest_is_meant": Bug("applies any ack to the oldest message", [(PartitionFlow, "acked", _oldest_is_meant)], "mixed", 200),
    "settled_when_saved": Bug(
        "the outbox file treats saved messages as acked",
        [(OutboxFile, "apply", _settled_when_saved)],
        "readers",
        50,
        glue=True,
    ),
}

BUGS = {**LOG_MODEL, **OWN}

DETECTED_WITHOUT_INVARIANTS = ["merge_early", "fence_unwritten", "seq_starts_again", "two_of_three"]
"""Bugs that the product's invariants may catch first, but that the checker also detects without them."""


def without_invariants() -> list[Patch]:
    """Return the patches that disable the product's invariant checks."""
    modules = (
        partition_state,
        log,
        conditional_writes,
        sequencer,
        session_cache,
        store,
        recent,
        subscriptions,
        takeover,
        writer,
    )
    return [(module, check, lambda *_: None) for module in modules for check in {"require", "violated"} & vars(module).keys()]
