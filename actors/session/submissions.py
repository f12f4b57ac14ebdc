"""Passes SUBMIT and WRITE to the sequencer, with the refusals that follow from their senders' rights, and sends its responses.

While a replica is full (``protocol.replication.disk_space``), or a move has closed the partition, all are refused temporarily.

The sequencer answers a retry once its original has been read from a store. A connection has one such read in flight. Its other
retries wait, and share the next read. A failed read refuses only its first retry, and the next read is for one retry, so an
unreadable message blocks no other write. The retries of a closed connection fail without a read.

A client's ping waits behind its submissions. If it timed out, the client would reconnect and submit them all again, and each
would need a read from a store. So while a sender's messages must wait to be read, it regularly gets an empty ack.

`Throttle` slows heavy senders while a replica's background work is behind (``store.pacing``):

- The replicas are asked only when the log has grown (`FrameCutter.has_grown`), so a lightly used system sends nothing.
- A connection that exceeds the limit (``protocol.replication.sender_limit``) is not read for a moment. Frames are not delayed,
  so no store looks slow, and the records that free space still pass.
- A worker is not slowed, because it also serves light users, and its load follows that of other clients.
- While the log grows and the cache of sessions overflows, no replica defers its indexing. Each of that many sessions needs its
  own rows on disk, so deferring would accept a load that the stores cannot sustain, and halve the rate later.
"""

import asyncio
import logging
from collections import deque
from collections.abc import Callable
from functools import cache, partial
from itertools import islice, repeat
from typing import Any, Final, cast
from weakref import WeakSet

from msgspec import structs

from trilogue import wire
from trilogue.actors.net.connection import Connection
from trilogue.actors.net.framing import pack_item
from trilogue.actors.net.request_strategies import next_batch_items
from trilogue.actors.protocol.format.records import Numbered, Run
from trilogue.actors.protocol.format.refusals import Code
from trilogue.actors.protocol.ids import sender_of
from trilogue.actors.protocol.replication.sender_limit import WAIT_S_MAX, SenderLimit
from trilogue.actors.protocol.rights import Rights, check_times
from trilogue.actors.protocol.sequencing import restricted_calls, sequencer_events
from trilogue.actors.protocol.sequencing.conditional_writes import PendingWrite, check_write_ids
from trilogue.actors.protocol.sequencing.restricted_calls import has_call, name_refusal, only_calls_text, with_marks
from trilogue.actors.protocol.sequencing.sequencer_events import WRITTEN_KEYS, extras_of
from trilogue.actors.protocol.sequencing.submissions import Refusals, check_submit
from trilogue.actors.replication.replicated_log import ReplicatedLog
from trilogue.actors.runtime.process import spawn
from trilogue.actors.runtime.tasks import Timer
from trilogue.actors.session.class_names import ClassNames
from trilogue.actors.session.open_partition import OpenPartition
from trilogue.actors.session.router import MessageRouter

logger = logging.getLogger(__name__)

READ_RETRIES_MAX: Final = 512

ALL_WARM_S: Final = 3.0
_WRITES: Final = frozenset({wire.Submit, wire.Write, wire.Relay, wire.Place, wire.Copy})


class Submissions:
    def __init__(self, partition: OpenPartition, classes: ClassNames) -> None:
        self._partition = partition
        self._classes = classes

    # ------------------------------------------------------------------ from clients

    def submit(self, connection: Connection, message: wire.Submit) -> None:
        check_submit(message)
        if (rights := connection.rights) is None:
            self._submit(connection, message, {})
        else:
            sessions = {*message.batch.listed(message.batch.sessions)}
            check_times(message.batch.listed(message.batch.sent_at_us))
            self._classes.when_known(connection, sessions, partial(self._submit_restricted, connection, rights, message))

    def _submit_restricted(self, connection: Connection, rights: Rights, message: wire.Submit) -> None:
        """Mark the calls, and refuse what the rights forbid, and any other message to an actor (``restricted_calls``)."""
        batch = message.batch
        sessions, senders = batch.listed(batch.sessions), batch.listed(batch.senders)
        forbidden, is_guarded = cache(rights.write_refusal), cache(partial(self._classes.is_guarded, connection))
        refusals: dict[int, tuple[Code, str]] = {}
        given_up = {*message.given_up}
        for row, (session, sender, body) in enumerate(zip(sessions, senders, batch.bodies, strict=True)):
            if text := forbidden(session, sender):
                refusals[row] = Code.FORBIDDEN, text
            elif row not in given_up and (text := _not_a_call(session, sender, body, is_guarded(session))):
                refusals[row] = Code.NOT_A_CALL, text
        if refusals:
            logger.warning("%s is refused: %s", connection.peer, next(iter(refusals.values()))[1])
        marked = structs.replace(batch, headers=with_marks(sessions, batch.bodies, batch.headers))
        self._submit(connection, structs.replace(message, batch=marked), refusals)

    def _submit(self, connection: Connection, message: wire.Submit, refusals: Refusals) -> None:
        partition = self._partition
        if text := partition.closed_to(connection) or partition.log.space.refusal:  # It was sent before the client got WAITING.
            code = Code.FULL if partition.log.space.refusal else Code.UNAVAILABLE
            self.postponed(sequencer_events.PostponedEffect(connection, message.id, code, text))
            return
        sequencer = partition.sequencer
        partition.counts.lookups += len(message.batch)
        cold_batches = sequencer.streams.cold_batches
        if effects := sequencer.submit(connection, message, partition.time.now_us(), refusals):
            partition.run_effects(effects)
        if sequencer.streams.cold_batches > cold_batches:
            connection.yield_to_loop()  # A row of an uncached session costs several times as much as another.
        partition.cutter.cut_soon()

    def write(self, connection: Connection, request: wire.Write) -> None:
        runs = request.runs
        sequencer_events.check_runs(runs, self._partition.limits)
        check_write_ids(runs)
        write = PendingWrite(connection, request.id, runs)
        if connection.principal is None:
            self._write(write, runs)
        else:
            self._classes.when_known(
                connection, [session for session, *_ in runs], partial(self._write_restricted, write, runs)
            )

    def _write_restricted(self, write: PendingWrite, runs: list[Any]) -> None:
        marked: list[Any] = []
        for run in runs:
            session, sender_id, _, _, bodies, *_ = run
            text = only_calls_text(session) if self._classes.is_guarded(write.asker, session) else ""
            if text := text or (name_refusal(sender_of(sender_id)) if has_call(session, bodies) else ""):
                write.asker.refuse(write.request, Code.FORBIDDEN, text)
                return
            keys, headers = extras_of(run)
            marked.append([*run[:WRITTEN_KEYS], keys, with_marks(repeat(session), bodies, headers)])
        self._write(write, marked)

    def _write(self, write: PendingWrite, runs: list[Any]) -> None:
        partition = self._partition
        if refusal := partition.closed_to(write.asker):
            write.asker.refuse(write.request, Code.UNAVAILABLE, refusal)
            return
        if refusal := partition.log.space.refusal:
            partition.counts.refusals[Code.FULL.name] += len(runs)
            write.asker.refuse(write.request, Code.FULL, refusal)
            return
        partition.run_effects(partition.sequencer.write(write, runs, partition.time.now_us()))
        partition.cutter.cut_soon()
        partition.counts.lookups += len(runs)

    # ------------------------------------------------------------------ from the sequencer

    def answered(self, effect: sequencer_events.AnsweredEffect) -> None:
        log = self._partition.log
        if effect.notes:
            self._partition.counts.refusals.update(Code(note.code).name for note in effect.notes if note.code)
        acked = wire.Acked(effect.id, log.epoch, log.copies, log.machines, effect.seqs, effect.notes, log.pacer.pace_us)
        cast(Connection, effect.source).send(acked)

    def postponed(self, effect: sequencer_events.PostponedEffect) -> None:
        self._partition.counts.refusals[Code(effect.code).name] += 1
        refused = wire.Refused(effect.id, self._partition.log.epoch, effect.code, effect.text, effect.last_n)
        cast(Connection, effect.source).send(refused)

    def add_to_write(self, effect: sequencer_events.AckedEffect | sequencer_events.RefusedEffect) -> None:
        write, log = cast(PendingWrite, effect.source), self._partition.log
        if isinstance(effect, sequencer_events.RefusedEffect):
            self._partition.counts.refusals.update(Code(one.code).name for one in effect.refusals)
        if write.take(effect):
            write.asker.reply(write.request, [log.epoch, log.copies, log.machines, write.outcomes])


def _not_a_call(session: str, sender: str, body: bytes, is_guarded: bool) -> str:
    """Return why a restricted sender may not store this message in the session, or "" if it may."""
    if restricted_calls.is_call(session, body):
        return name_refusal(sender)
    return only_calls_text(session) if is_guarded else ""


class Recalls:
    def __init__(self, partition: OpenPartition) -> None:
        self._partition = partition
        self._waiting: dict[Connection, deque[sequencer_events.Retry]] = {}

    def add(self, retry: sequencer_events.Retry) -> None:
        self._partition.counts.retries += len(retry.bodies)
        asker: Connection = cast(Any, retry.source).asker
        if asker not in self._waiting:
            self._waiting[asker] = deque()
            spawn(self._serve(asker), "recall")
        self._enqueue(asker, retry)

    def _enqueue(self, asker: Connection, retry: sequencer_events.Retry) -> None:
        self._waiting[asker].append(retry)
        if asker.principal is not None:  # Other peers are trusted to bound their messages in flight.
            asker.owes(1)

    async def _serve(self, asker: Connection) -> None:
        waiting = self._waiting[asker]
        count = READ_RETRIES_MAX
        while waiting:
            wanted = [(one.session, one.sender_id, one.first_n, one.last_n) for one in self._next(waiting, count)]
            found = [] if asker.closed else await self._partition.originals(asker, wanted)
            count = min(next_batch_items(len(found)), READ_RETRIES_MAX)
            for at in range(len(found) or (len(waiting) if asker.closed else 1)):
                self._partition.run_effects(self._resolve_first(asker, found[at] if found else None))
            self._partition.cutter.schedule_cut()
            await asyncio.sleep(0)
        del self._waiting[asker]

    def _next(self, waiting: deque[sequencer_events.Retry], count: int) -> list[sequencer_events.Retry]:
        """Return the retries for the next read. Together they have no more messages than one run can have."""
        retries: list[sequencer_events.Retry] = []
        room = self._partition.limits.run_messages_max
        for retry in islice(waiting, count):
            room -= len(retry.bodies)
            if retries and room < 0:
                break
            retries.append(retry)
        return retries

    def _resolve_first(self, asker: Connection, records: list[Numbered] | None) -> list[sequencer_events.Effect]:
        """Remove the oldest retry, and return its responses. If `records` ends early, the rest of the retry waits again."""
        retry = self._waiting[asker].popleft()
        if asker.principal is not None:
            asker.owes(-1)
        runs = [one for one in records or () if isinstance(one, Run)]
        if sum(sum(map(len, run.bodies)) for run in runs) >= self._partition.limits.history_bytes_max:
            count = runs[-1].first_n + len(runs[-1].bodies) - retry.first_n
            if rest := retry.bodies[count:]:
                self._enqueue(asker, retry._replace(first_n=retry.first_n + count, bodies=rest))
            retry = retry._replace(bodies=retry.bodies[:count])
        return self._partition.sequencer.handle(sequencer_events.RecalledEvent(retry, records))


class SignsOfLife:
    """Watches the senders of one partition. While nobody sends or waits, it sets no timer."""

    def __init__(self, log: ReplicatedLog, interval_s: float) -> None:
        self._log = log
        self._interval_s = interval_s
        self._senders: set[Connection] = set()
        self._timer = Timer(self._send)

    def submitted(self, connection: Connection) -> None:
        self._senders.add(connection)
        if not self._timer.is_set:
            self._timer.after(self._interval_s)

    def forget(self, connection: Connection) -> None:
        self._senders.discard(connection)

    def _send(self) -> None:
        log = self._log
        for connection in [one for one in self._senders if one.take_was_delayed()]:
            if connection.writable:
                connection.send(wire.Acked(0, log.epoch, log.copies, log.machines, []))
            self._timer.after(self._interval_s)


class Throttle:
    """Watches the backlog of one partition's replicas. It calls `on_sweep_due` when they need new folds."""

    def __init__(self, partition: OpenPartition, router: MessageRouter, on_sweep_due: Callable[[], None]) -> None:
        self._log = partition.log
        self._cutter = partition.cutter
        self._sequencer = partition.sequencer
        self._eviction_passes = 0
        self._router = router
        self._on_sweep_due = on_sweep_due
        self._loop = asyncio.get_running_loop()
        self._workers: WeakSet[Connection] = WeakSet()
        self._paused: dict[Connection, asyncio.TimerHandle] = {}

    async def run(self) -> None:
        while True:
            await self._cutter.has_grown.wait()
            self._cutter.has_grown.clear()
            if await self._review():
                await self._slow_senders()
            await asyncio.sleep(WAIT_S_MAX)

    async def _review(self) -> bool:
        if self._eviction_passes != self._sequencer.eviction_passes:
            self._eviction_passes = self._sequencer.eviction_passes
            self._log.warm_all_stores(ALL_WARM_S)
        report = await self._log.space.backlog(self._log.partition)
        if report.is_sweep_due:
            self._on_sweep_due()
        return report.is_behind

    async def _slow_senders(self) -> None:
        logger.info("slows its heaviest senders until the stores have caught up with indexing and freeing space")
        limit = SenderLimit(self._loop.time())
        self._router.observer = partial(self._received, limit)
        is_needed = True
        while is_needed:
            await asyncio.sleep(WAIT_S_MAX)
            is_behind = await self._review()
            is_needed = limit.review(self._loop.time(), is_behind=is_behind)
        self._router.observer = None

    def _received(self, limit: SenderLimit, connection: Connection, message: wire.Message) -> None:
        if isinstance(message, wire.Feed):
            self._workers.add(connection)
        if type(message) not in _WRITES or connection in self._workers:
            return
        if wait_s := limit.sent(connection, len(pack_item(message)), self._loop.time()):
            if (earlier := self._paused.get(connection)) is not None:
                earlier.cancel()
            connection.pause_reading()
            self._paused[connection] = self._loop.call_later(wait_s, self._resume, connection)

    def _resume(self, connection: Connection) -> None:
        del self._paused[connection]
        if not self._cutter.is_paused or self._log.is_ending:  # Otherwise the cutter resumes all connections.
            connection.resume_reading()
