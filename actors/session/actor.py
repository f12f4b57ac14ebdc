"""The SessionActor, which is either the writer of one partition or a spare.

It connects its components: ``protocol.sequencing.sequencer`` assigns seqs, ``replication.replicated_log`` replicates frames,
``reads`` serves read requests, ``readers`` serves subscriptions, and ``protocol.delivery.feeds`` serves handler workers.
``call_results`` and ``read_only_calls`` serve the callers of durable actors, and ``followers`` serves pattern readers. Rules:

1. If no frame is in flight, new records are sent in a frame immediately. While a frame is in flight, new records accumulate
   until the next commit, or until they fill a frame. Frame size therefore adapts to the load without a timer.
2. A client may submit messages only after the actor has sent it `OPEN`. The actor sends `WAITING` to report why the partition
   is not open, and whether reads are still served.
3. Submissions queue while they wait for a frame or for a session lookup. If the queue exceeds `waiting_bytes_max`, the actor
   stops reading from clients until the queue has shrunk to half that limit.
4. Reads that miss the cache (``protocol.sequencing.message_cache``) go to a store. The store reads only the frames that this
   writer knows to be committed.
5. The actor starts as a spare and takes one partition when ordered to (`TAKE`). If it loses the partition, its process exits.
"""

from __future__ import annotations

import asyncio
import logging
import os
from collections.abc import Iterable
from dataclasses import replace
from typing import Any

from trilogue.actors.config import AddressBook, SessionConfig, trust_of
from trilogue.actors.net.connection import Connection
from trilogue.actors.net.connection import Refused as RequestRefused
from trilogue.actors.net.handshake import VERSION
from trilogue.actors.net.server import Server, listen_preferring, respond_later, respond_with_logs
from trilogue.actors.protocol.delivery.feeds import FeedResponse, Feeds, WorkerSlot
from trilogue.actors.protocol.delivery.permits import Declaration, PermitTable, declaration_of
from trilogue.actors.protocol.errors import ProtocolError, Unavailable
from trilogue.actors.protocol.format.headers import HEADERS_SINCE
from trilogue.actors.protocol.format.records import ClockJumps, Numbered, Run, Unnumbered, pack_records, unpack_record
from trilogue.actors.protocol.format.wire_messages import (
    ACKED,
    FEED,
    LARGE_BODIES_SINCE,
    RELAY,
    SUBMIT,
    WRITE,
    Code,
    MessageType,
)
from trilogue.actors.protocol.register.voter_set import voter_set_from
from trilogue.actors.protocol.retention_policy import rules_of
from trilogue.actors.protocol.sequencing.conditional_writes import PendingWrite
from trilogue.actors.protocol.sequencing.message_cache import LEASE_WAIT_S, Tails
from trilogue.actors.protocol.sequencing.mutations import Mutation, mutation_of
from trilogue.actors.protocol.sequencing.placements import Placement, placement_of
from trilogue.actors.protocol.sequencing.sequencer import Sequencer
from trilogue.actors.protocol.sequencing.sequencer_events import (
    AckedEffect,
    Effect,
    Event,
    HeadsLoadedEffect,
    LogRecordEvent,
    LookupEffect,
    LookupResultEvent,
    MutationDecidedEffect,
    NumbersAbandonedEvent,
    ReadableEffect,
    RecalledEvent,
    RecordCommittedEffect,
    RefusedEffect,
    Retry,
    RevisionChangedEffect,
    RunRefusal,
    check_runs,
)
from trilogue.actors.replication.replicated_log import ReplicatedLog
from trilogue.actors.runtime.process import aligned_delay_s, guarded, settle_process, spawn
from trilogue.actors.runtime.tasks import Timer
from trilogue.actors.session.call_results import CallResults
from trilogue.actors.session.followers import Followers
from trilogue.actors.session.list_and_seek import Finding
from trilogue.actors.session.log_time import LogTime
from trilogue.actors.session.lookups import Lookups
from trilogue.actors.session.mutation_requests import MutationRequests
from trilogue.actors.session.read_only_calls import ReadOnlyCalls
from trilogue.actors.session.readers import Readers
from trilogue.actors.session.reads import Reads
from trilogue.actors.session.retention import Retention
from trilogue.actors.status import SessionActorStatus

logger = logging.getLogger(__name__)

SPARE = "it is a spare: it owns no partition"
_PAGES = int(MessageType.NEWEST), int(MessageType.HISTORY)
_REVISIONS = RecordCommittedEffect, RevisionChangedEffect
_FEED_TYPES = [[int, int, above, str, str, int, int] for above in (int, type(None))]


class SessionActor:
    """The writer of one partition, or a spare. Create it inside a running event loop, then await `ready`."""

    def __init__(self, config: SessionConfig, book: AddressBook) -> None:
        self._config = config
        self._limits = config.limits
        self._sequencer = Sequencer(0, config.partitions, config.limits)  # replaced when a partition is taken
        self._feeds = Feeds(0, config.limits)  # also replaced when a partition is taken
        self._feed_timer = Timer(guarded(lambda: self._feed(self._feeds.tick(self._now_ms()))))
        self._permits = PermitTable(config.limits)
        self._info = {"role": "session", "name": config.name, "cluster": config.cluster_id, "pid": os.getpid()}
        self._server = Server(
            trust_of(config), self._info, guarded(self._on_message), guarded(self._on_opened), guarded(self._on_closed),
            config.limits,
        )  # fmt: skip
        self._counts = self._server.counts
        self._tails = Tails()
        self._readers = Readers(
            config.limits, self._counts, lambda sessions, then: self._reads.load(sessions, then), self._page, self._tails
        )
        self._reads = Reads(
            config.limits, self._counts, self._readers, lambda session: self._sequencer.owns(session),
            lambda sessions: self._sequencer.hot_heads(sessions), self._handle, self._page, self._note,
            lambda: self._time.now_us(), self._holders, self._tails,
        )  # fmt: skip
        self._log = ReplicatedLog(config, book, self, lambda: self._server.address)
        self._time = LogTime(self._log, config.limits, self._log_jumps)
        self._lookups = Lookups(self._log, config.limits, self._looked_up, self._time.now_us)
        self._finding = Finding(self._log, config.limits, self._time.now_us)
        self._retention = Retention(config, self._log, self._note, self._time)
        self._mutations = MutationRequests(
            self._log, self._reads, self._counts, self._page, lambda session: self._sequencer.owns(session),
            self._submit_mutation, self._originals, lambda: self._lease_ends_s - self._loop.time(),
        )  # fmt: skip
        self._results = CallResults(
            config.partitions, self._reads, self._page, lambda session: self._sequencer.owns(session),
            lambda: self._log.confirm_epoch(),
        )  # fmt: skip
        self._queries = ReadOnlyCalls(
            config.limits, config.partitions, self._reads, lambda session: self._sequencer.owns(session),
            lambda: self._log.confirm_epoch(), lambda group: self._feeds.owner(group),
        )  # fmt: skip
        self._followers = Followers(
            config.limits, self._log, lambda: self._feeds, lambda: self._sequencer.last_cut,
            lambda: self._tails.has_lease(self._time.now_us()),
        )  # fmt: skip
        self._loop = asyncio.get_running_loop()
        self._changes, self._supervisor = 0, ""  # the last `PLAN` message's version, and the Supervisor's address
        self._open = False
        self._lease_ends_s = 0.0  # The previous writer may serve reads from its cache until this event loop time.
        self._waiting_text = SPARE
        self._takeover_failure = ""  # why the last takeover failed
        self._paused = False
        self._cut = guarded(self._cut_now)
        self._cut_is_due = False
        self._idle: asyncio.TimerHandle | None = None
        self._listening: asyncio.Future[None] = self._loop.create_future()
        spawn(self._run(), config.name)

    async def _run(self) -> None:
        await listen_preferring(self._server, self._config.listen)
        self._listening.set_result(None)
        settle_process()
        self._log.start()

    # ------------------------------------------------------------------ called by Ray and by commands

    async def ready(self) -> str:
        """Wait until the actor is listening, and return its address. `status` reports whether its partition is open."""
        await asyncio.shield(self._listening)
        return self._server.address

    async def status(self) -> SessionActorStatus:
        """Return the actor's state for `trilogue status`."""
        return {
            "role": "session",
            "name": self._config.name,
            "version": VERSION,
            "pid": os.getpid(),
            "niceness": os.nice(0),
            **self._server.status(),
            "state": self._state(),
            "gave_up": self._takeover_failure,
            "partition": self._partition if self._partition >= 0 else None,
            "epoch": self._log.epoch,
            "copies": self._log.copies,
            "members": self._log.members,
            "spares": self._log.spares,
            "ranges": self._log.ranges,
            "troubles": self._log.problems,
            "took_ms": self._log.took_ms,
            "committed": self._log.committed,
            "hot_sessions": self._sequencer.hot_sessions,
            "copies_wanted": self._config.copies,
            "whole_copies": len(self._log.holders),
            "frames_under_way": self._log.frames_under_way,
            "is_paused": self._paused,
            "readers_lag": self._readers.lag(self._sequencer.head_of),
            "subscriptions": self._readers.count,
            "workers": self._feeds.workers,
            "waiting_bytes": self._sequencer.waiting_bytes,
            "floor": self._retention.floor,
            "retention_waits_for": self._retention.waits_for,
            "clock_ahead_s": self._time.ahead_s if self._open else 0.0,
            "min_copies": self._config.min_copies,
            "keep_s": self._config.keep_s,
            "keep_bytes": self._config.keep_bytes,
            "keep_rules": self._config.keep_rules,
        }

    @property
    def _partition(self) -> int:
        return self._log.partition

    def _state(self) -> str:
        if self._partition < 0:
            return "spare"
        return "open" if self._open and not self._waiting_text else f"waiting: {self._waiting_text}"

    # ------------------------------------------------------------------ called by the log (`LogOwner`)

    async def log_recovered(self, upto: int) -> None:
        """Open the partition. Each session's state is loaded from a store on first use."""
        last_us, jumps = await self._lookups.time_at_end(upto, self.log_waits)
        clock_us = await self._time.begin(last_us, jumps)
        self._sequencer = Sequencer(
            self._partition, self._config.partitions, self._limits, upto, last_us, jumps,
            lambda: 0 < self._log.stores_version < LARGE_BODIES_SINCE, self._tails, self._headers_refusal,
        )  # fmt: skip
        self._feeds = Feeds(self._partition, self._limits)
        self._permits.open(self._now_ms(), is_takeover=self._log.epoch > 1)
        self._open = True
        if last_us:
            self._lease_ends_s = self._loop.time() + LEASE_WAIT_S
        self._time.synchronize(clock_us)
        spawn(self._time.run(), "log time")
        spawn(self._retention.run(), "retention")
        self._log.reached("open")
        logger.info("is open after %.0f ms, at frame %d", self._log.took_ms["open"], upto)
        self.log_waits(self._log.why_waiting())
        self._schedule_idle()

    def log_given_up(self, reason: str) -> None:
        """Record the failed takeover and become a spare again."""
        self._takeover_failure = reason
        self.log_waits(SPARE)

    def log_waits(self, reason: str) -> None:
        """Tell all clients why acks are blocked. An empty `reason` tells them that acks have resumed."""
        if reason == self._waiting_text or (not self._open and not reason):
            return
        if self._open and reason:
            logger.warning("acks wait for %s", reason)
        elif self._open:
            logger.info("is accepting messages")
        self._waiting_text = reason
        for connection in self._server.connections:
            self._greet(connection)
        if self._open and not reason:
            self._schedule_cut()
            self._schedule_idle()

    def log_committed(self, upto: int) -> None:
        """Handle a commit: send acks, deliver to readers, and propose the next frames."""
        sequencer = self._sequencer
        effects = sequencer.committed(upto)
        if self._feeds.is_kept:
            effects.sort(key=lambda effect: not isinstance(effect, ReadableEffect))  # serve subscribers before handler workers
            runs = effects[0].runs if effects and isinstance(effects[0], ReadableEffect) else ()
            self._feed(self._feeds.committed(upto, runs, self._now_ms()))
            if any(isinstance(effect, _REVISIONS) for effect in effects):
                self._feeds.revised(upto)
            self._followers.wake()
        self._run_effects(effects)
        if sequencer.waiting_bytes:
            self._schedule_cut()
        elif self._idle is None:
            self._schedule_idle()

    # ------------------------------------------------------------------ frames

    def _schedule_cut(self) -> None:
        if not self._cut_is_due and self._open:
            self._cut_is_due = True
            self._loop.call_soon(self._cut)

    def _cut_soon(self) -> None:
        """Send the pending records in a frame: now if the log is idle, otherwise at the end of this event loop iteration."""
        if self._log.is_idle:
            self._cut_now()
        else:
            self._schedule_cut()

    def _cut_now(self) -> None:
        """Propose the frames that are due (rule 1), and pause or resume reading from clients (rule 3)."""
        self._cut_is_due = False
        sequencer, log = self._sequencer, self._log
        while sequencer.is_frame_due(log.frames_under_way) and (index := log.next_index):
            records = sequencer.cut_frame(index)
            log.propose(pack_records(records), len(records))
            self._counts.frames += 1
        waits = sequencer.waiting_bytes + sequencer.parked_bytes
        if waits > self._limits.waiting_bytes_max and not self._paused:
            self._paused = True
            for connection in self._server.connections:
                connection.pause_reading()
        elif self._paused and waits <= self._limits.waiting_bytes_max // 2:
            self._paused = False
            for connection in self._server.connections:
                connection.resume_reading()

    def _schedule_idle(self) -> None:
        if self._idle is None:
            self._idle = self._loop.call_later(self._limits.idle_commit_ms / 1000, guarded(self._on_idle))

    def _on_idle(self) -> None:
        self._idle = None
        if self._open and not self._sequencer.waiting_bytes and self._log.next_index:
            self._log.idle()

    # ------------------------------------------------------------------ clients

    def _on_opened(self, connection: Connection) -> None:
        connection.answers_max = min(connection.answers_max, self._limits.answers_max)
        self._greet(connection)
        if self._paused:
            connection.pause_reading()

    def _greet(self, connection: Connection) -> None:
        partition = self._partition
        if self._open and not self._waiting_text:
            limits = self._limits
            connection.send([MessageType.OPEN, partition, self._log.epoch, self._log.copies, limits.body_bytes_max])
        else:
            connection.send([MessageType.WAITING, partition, self._waiting_text, self._open])

    def _on_closed(self, connection: Connection, _reason: str) -> None:
        self._reads.forget(connection)
        self._results.waiters.lost(connection)
        self._feed(self._feeds.lost(connection, self._now_ms()))
        self._queries.review()
        self._permits.lost(connection)

    def _on_message(self, connection: Connection, message: list[Any]) -> None:
        message_type = message[0]
        if message_type == SUBMIT and len(message) == 2 and type(message[1]) is list:
            runs = message[1]
            sequencer = self._sequencer
            submit = sequencer.submit_any if check_runs(runs, self._limits) else sequencer.submit
            if not self._open:
                raise ProtocolError(f"partition {self._partition} is not open: wait for OPEN before you submit")
            if connection.principal is not None:
                runs = self._allowed(connection, runs)
            self._counts.lookups += len(runs)
            parked_bytes, sessions = sequencer.parked_bytes, sequencer.hot_sessions
            if effects := submit(connection, runs, self._time.now_us()):
                self._run_effects(effects)
            if sequencer.parked_bytes > parked_bytes or sequencer.hot_sessions > sessions:
                connection.yield_to_loop()  # a new sender costs ten times as much CPU as a known one
            if self._log.is_idle:  # no frame is in flight, so send one now
                self._cut_now()
            elif not self._cut_is_due:  # `_schedule_cut` inlined; the call would cost 0.1 µs, or 0.3 µs with cold caches
                self._cut_is_due = True
                self._loop.call_soon(self._cut)
            return
        # fast path, ahead of the slow `match` below
        if message_type in _PAGES and self._open and len(message) > 1 and type(message[1]) is int:
            self._reads.on_request(connection, message_type, message[1], message[2:])
            return
        if message_type == WRITE and self._open and [*map(type, message)] == [int, int, list]:
            self._write(connection, *message[1:])
            return
        if message_type == RELAY and self._open and [*map(type, message)] == [int, int, list]:
            self._mutations.serve(connection, message[1], mutation_of(message[2], self._limits))
            return
        if message_type == FEED and self._open and [*map(type, message)] in _FEED_TYPES and message[6] > 0:
            _, request, above, *seat = message
            self._feed(self._feeds.ask(connection, request, WorkerSlot(*seat), above, self._log.committed, self._now_ms()))
            return
        self._on_rare_message(connection, message)

    def _on_rare_message(self, connection: Connection, message: list[Any]) -> None:
        match message:
            case [MessageType.QUERY, int(request), str(session), str(group), bytes(body)] if self._open:
                self._queries.query(connection, request, group, session, body)
            case [MessageType.ANSWER, int(ticket), bytes(outcome)]:
                self._queries.answer(connection, ticket, outcome)
            case [MessageType.PERMITS, *items]:
                self._declare_permits(connection, declaration_of(items))
            case [MessageType.LISTEN, {**groups}]:
                self._results.waiters.listen(connection, groups)
            case [MessageType.AWAIT, list(calls)]:
                if self._open:  # An AWAIT before OPEN is ignored, because the client repeats it after OPEN.
                    self._results.await_calls(connection, calls)
            case [MessageType.CREDIT, int(number), int(messages), int(size)] if (
                min(messages, size) >= 0 < max(messages, size) < 1 << 32
            ):
                self._readers.credit(connection, number, messages, size)
            case [MessageType.PLAN, int(changes), str(supervisor), int(voter_set), {**acceptors}, *plan]:
                if voter_set:
                    self._log.learn(voter_set_from(voter_set, acceptors))
                if changes >= self._changes:
                    self._changes, self._supervisor = changes, supervisor
                    self._change(plan)
            case [MessageType.UNSUBSCRIBE, int(number)]:
                self._reads.forget(connection, number)
            case [MessageType.GIVE_UP, list(numbers)]:
                self._give_up(connection, numbers)
            case [int(message_type), int(request), *arguments]:
                self._on_request(connection, message_type, request, arguments)
            case _:
                raise ProtocolError("a message of unknown shape to a SessionActor")

    def _allowed(self, connection: Connection, items: list[Any]) -> list[Any]:
        """Return the submitted runs or GIVE_UP items that the peer's rights allow, and send refusals for the rest."""
        if (rights := connection.rights) is None:
            return items
        checked = [(item, rights.run_refusal(item)) for item in items]
        refusals = [
            RunRefusal(session, sender_id, n, len(more[0]) if more else 1, Code.FORBIDDEN, text, n)
            for (session, sender_id, n, *more), text in checked
            if text
        ]
        if refusals:
            logger.warning("%s is refused: %s", connection.peer, refusals[0].text)
            self._run_effects([RefusedEffect(connection, refusals)])
        return [item for item, text in checked if not text]

    def _write(self, connection: Connection, request: int, runs: list[Any]) -> None:
        submit = self._sequencer.submit
        if check_runs(runs, self._limits):
            if any(len(run) == 6 or (len(run) == 7 and any(run[5])) for run in runs):
                raise ProtocolError("a WRITE must not have idempotency keys")
            submit = self._sequencer.submit_any
        self._run_effects(submit(PendingWrite(connection, request, runs), runs, self._time.now_us()))
        self._cut_soon()
        self._counts.lookups += len(runs)

    def _headers_refusal(self) -> Code:
        """Return the code with which to refuse a message that has headers, or `Code.OK` to accept it. After `Code.OK`, stores
        that are too old to read headers are no longer used."""
        if self._log.allow_version(HEADERS_SINCE):
            return Code.OK
        return Code.UNAVAILABLE if self._log.why_waiting() else Code.TOO_OLD

    def _submit_mutation(self, connection: Connection, request: int, mutation: Mutation) -> None:
        self._run_effects(self._sequencer.mutate((connection, request), mutation, self._time.now_us()))
        self._cut_soon()
        self._counts.lookups += 1

    def _place(self, connection: Connection, request: int, placement: Placement) -> None:
        if self._mutations.admit(connection, request, placement.session):
            self._run_effects(self._sequencer.place((connection, request), placement, self._time.now_us()))
            self._cut_soon()
            self._counts.lookups += 1

    def _change(self, plan: list[Any]) -> None:
        match plan:
            case [[*stores], [*leaving], int(copies), int(min_copies), int(keep_s), int(keep_bytes), *more] if len(more) < 2:
                self._config = replace(
                    self._config, stores=tuple(map(str, stores)), leaving=tuple(map(str, leaving)), copies=copies,
                    min_copies=min_copies, keep_s=keep_s, keep_bytes=keep_bytes, keep_rules=rules_of(more[0] if more else ()),
                )  # fmt: skip
            case _:
                raise ProtocolError("a PLAN message has an unknown shape")
        self._log.change(self._config)
        self._retention.change(self._config)

    def _give_up(self, connection: Connection, numbers: list[Any]) -> None:
        for item in numbers:
            match item:
                case [str(), str(), n] if type(n) is int and n > 0:  # the pattern `int(n)` would also match a bool
                    pass
                case _:
                    raise ProtocolError("an item of a GIVE_UP message has an unknown shape")
        if not self._open:
            raise ProtocolError(f"partition {self._partition} is not open: wait for OPEN")
        self._handle(NumbersAbandonedEvent(connection, self._allowed(connection, numbers), self._time.now_us()))
        self._schedule_cut()

    def _on_request(self, connection: Connection, message_type: int, request: int, arguments: list[Any]) -> None:
        if message_type == MessageType.PING:
            connection.reply(request, ["session", self._config.name, self._partition, self._log.epoch, self._state()])
            return
        if message_type == MessageType.TAKE:
            self._take(connection, request, arguments)
            return
        if message_type == MessageType.STATUS:
            respond_later(connection, request, self.status)
            return
        if message_type == MessageType.LOGS:
            respond_with_logs(connection, request, arguments)
            return
        if message_type == MessageType.WHERE:
            respond_later(connection, request, self._where)
            return
        if not self._open:
            connection.refuse(request, Code.UNAVAILABLE, f"the partition is not open: {self._waiting_text}")
            return
        match message_type, arguments:
            case MessageType.PLACE, [item]:
                self._place(connection, request, placement_of(item, self._limits))
            case MessageType.FOLLOW, [query]:
                self._followers.serve(connection, request, query)
            case MessageType.DISMISS, [str(group), bool(alone)]:
                self._feed(self._feeds.dismiss(group, connection if alone else None, self._now_ms()))
                connection.reply(request, None)
            case MessageType.LIST | MessageType.SEEK, _:
                self._finding.on_request(connection, message_type, request, arguments)
            case _:
                self._reads.on_request(connection, message_type, request, arguments)

    def _feed(self, answers: list[FeedResponse]) -> None:
        for connection, request, *answer in answers:
            connection.reply(request, answer)
        if self._feeds.is_kept and not self._feed_timer.is_set:
            self._feed_timer.after(aligned_delay_s(self._limits.feed_tick_ms / 1000))

    def _declare_permits(self, connection: Connection, declared: Declaration) -> None:
        may_grant = not self._waiting_text  # A blocked writer may have been replaced, so it must not grant permits.
        for worker, *grant in self._permits.declare(connection, declared, self._now_ms(), may_grant=may_grant):
            worker.send([MessageType.GRANTED, *grant])

    def _now_ms(self) -> int:
        return int(self._loop.time() * 1000)

    def _take(self, connection: Connection, request: int, arguments: list[Any]) -> None:
        """Start the takeover that the Supervisor has ordered. The stores and the register decide whether it succeeds."""
        match arguments:
            case [int(partition), int()] if 0 <= partition < self._config.partitions:
                pass
            case _:
                raise ProtocolError("a TAKE request has an unknown shape")
        if self._partition not in (-1, partition):
            connection.refuse(request, Code.OVERLOADED, f"{self._config.name} owns partition {self._partition}")
            return
        if self._partition < 0:
            self._log.take(partition)
            self.log_waits(self._log.why_waiting())
        connection.reply(request, None)

    # ------------------------------------------------------------------ reading

    async def _where(self) -> dict[str, Any]:
        addresses = [self._server.address, self._supervisor, *self._log.store_addresses]
        return await self._log.where(
            {"cluster": self._config.cluster_id, "partitions": self._config.partitions, "addresses": addresses}
        )

    def _log_jumps(self, record: ClockJumps) -> None:
        """Append a clock-jump record without waiting for its commit. All later submissions are ordered after it."""
        self._handle(LogRecordEvent(self._loop.create_future(), record))
        self._schedule_cut()

    async def _note(self, record: Unnumbered) -> None:
        """Append the record to the log and wait until it is committed."""
        await self._outlast_lease()
        committed: asyncio.Future[None] = self._loop.create_future()
        self._handle(LogRecordEvent(committed, record))
        self._schedule_cut()
        await committed

    async def _outlast_lease(self) -> None:
        """Wait until the previous writer can no longer serve messages from its cache (rule 5 of ``message_cache``)."""
        if (wait_s := self._lease_ends_s - self._loop.time()) > 0:
            await asyncio.sleep(wait_s)

    async def _page(self, session: str, after: int, limit: int, size: int) -> list[Any] | int:
        page: list[Any] | int = await self._log.ask(
            MessageType.RUNS, self._partition, self._log.committed, session, after, limit, size
        )
        return page

    def _holders(self, partition: int, asker: Connection) -> list[Any] | None:
        # For a restricted token, stop at the last frame that has records. A store serves such a token only the frames that it
        # knows are committed, and it is never told that an empty frame at the end of the log is committed.
        upto = self._log.committed if asker.principal is None else min(self._log.committed, self._sequencer.last_cut)
        return [upto, self._log.holders] if partition == self._partition else None

    # ------------------------------------------------------------------ effects

    def _handle(self, event: Event) -> None:
        self._run_effects(self._sequencer.handle(event))

    def _looked_up(self, event: LookupResultEvent) -> None:
        """Process the submissions that waited for this lookup, and send them immediately if possible."""
        self._handle(event)
        self._cut_soon()

    def _run_effects(self, effects: Iterable[Effect]) -> None:
        for effect in effects:
            if isinstance(effect, AckedEffect) and isinstance(effect.source, Connection):
                effect.source.send([ACKED, self._log.epoch, self._log.copies, effect.acks, self._log.machines])
                if effect.source in self._results.waiters.listeners:
                    self._results.acked(effect.source, effect.acks)
            elif isinstance(effect, ReadableEffect):
                if self._results.waiters.actors:
                    self._results.committed(effect.runs)
                self._readers.deliver(effect.runs)
                self._count(effect.runs)
            elif isinstance(effect, (AckedEffect, RefusedEffect)):
                self._answer(effect)
            elif isinstance(effect, MutationDecidedEffect):
                self._mutations.decided(effect)
            elif isinstance(effect, RevisionChangedEffect):
                self._readers.changed(effect.session)
            elif isinstance(effect, LookupEffect):
                self._counts.cold_lookups += len(effect.asked)
                self._lookups.look_up(effect, self._sequencer.uncached_names)
            elif isinstance(effect, HeadsLoadedEffect):
                effect.waiter(effect.heads)
            elif isinstance(effect, RecordCommittedEffect):
                if not effect.waiter.done():
                    effect.waiter.set_result(None)
            else:
                spawn(self._recall(effect.retry), "recall")

    def _answer(self, effect: AckedEffect | RefusedEffect) -> None:
        """Send refusals, or the response to a WRITE."""
        source, log = effect.source, self._log
        if isinstance(effect, RefusedEffect):
            self._counts.refusals.update(Code(one.code).name for one in effect.refusals)
            if isinstance(source, Connection):
                source.send([MessageType.REFUSED, log.epoch, effect.refusals])
        if isinstance(source, PendingWrite) and source.take(effect):
            source.asker.reply(source.request, [log.epoch, log.copies, log.machines, source.outcomes])

    def _count(self, runs: list[Run]) -> None:
        """Update the counters for committed runs of messages. All messages are counted with the first run's latency."""
        messages = sum([len(run[7]) for run in runs])
        self._counts.messages_in += messages
        self._counts.waited(max(0, self._time.now_us() - runs[0][5]) / 1e6, messages)

    async def _recall(self, retry: Retry) -> None:
        """A client has resent messages. Fetch their stored originals from a store, and pass them to the sequencer."""
        self._counts.retries += len(retry.bodies)
        asker = retry.source.asker if isinstance(retry.source, PendingWrite) else retry.source
        assert isinstance(asker, Connection)
        while retry.bodies:
            records = await self._originals(asker, retry.session, retry.sender_id, retry.first_n, retry.last_n)
            runs, count = [one for one in records or () if isinstance(one, Run)], len(retry.bodies)
            if sum(sum(map(len, run.bodies)) for run in runs) >= self._limits.history_bytes_max:  # the response was truncated
                count = runs[-1].first_n + len(runs[-1].bodies) - retry.first_n
            self._handle(RecalledEvent(retry._replace(bodies=retry.bodies[:count]), records))
            retry = retry._replace(first_n=retry.first_n + count, bodies=retry.bodies[count:])

    async def _originals(self, asker: Connection, session: str, sender_id: str, *numbers: int) -> list[Numbered] | None:
        """Return a sender's records whose `n` is in the range `numbers` (first, last), or None if no store responds."""
        try:
            async with asker.turn():
                raw = await self._log.ask(
                    MessageType.RECALL, self._partition, self._log.committed, session, sender_id, *numbers
                )
        except (Unavailable, RequestRefused):
            return None
        records = [record for record in map(unpack_record, raw) if not isinstance(record, Unnumbered)]
        asker.spend(sum(sum(map(len, one.bodies)) for one in records if isinstance(one, Run)))
        return records
