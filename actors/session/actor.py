"""The SessionActor's process, which is either the writer of one partition or a spare.

- The actor starts as a spare and takes one partition when ordered to (`TAKE`). Once ``replication.replicated_log`` has
  recovered the partition's log, the partition is *open*, and its ``services`` exist. If the actor loses the partition, its
  process exits.
- A client may submit messages only after the actor has sent it `OPEN`. The actor sends `WAITING` to report why the partition is
  not open, and whether reads are still served.
- Until the partition is open, requests about it are refused temporarily. LISTEN, PERMITS and USES stay valid.
- In a division (``protocol.layout``), a child opens once it has its parent's whole log (``inheritance``). A parent stops
  serving at the switch, and then seals its log. From then on it serves only HOLDERS, for its children, and tells clients where
  to go.
"""

import asyncio
import logging
import math
import os
from dataclasses import replace
from operator import attrgetter
from typing import Any

from trilogue import wire
from trilogue.actors.config import AddressBook, SessionConfig, trust_of
from trilogue.actors.net.connection import Connection
from trilogue.actors.net.handshake import VERSION
from trilogue.actors.net.request_strategies import retry_until
from trilogue.actors.net.server import Server, listen_preferring, respond_later, respond_with_logs
from trilogue.actors.protocol.delivery.light_users import LightUsers
from trilogue.actors.protocol.delivery.named_limits import LimitTable
from trilogue.actors.protocol.delivery.permits import PermitTable
from trilogue.actors.protocol.delivery.result_waiters import ResultWaiters
from trilogue.actors.protocol.errors import ProtocolError
from trilogue.actors.protocol.format.marks import Setbacks
from trilogue.actors.protocol.format.records import Sealed
from trilogue.actors.protocol.format.refusals import Code
from trilogue.actors.protocol.layout import Layout, Layouts, generation_of, partition_number
from trilogue.actors.protocol.register.votes import voter_set_from
from trilogue.actors.protocol.replication.writer_events import MoveOrderedEvent, ReleaseOrderedEvent
from trilogue.actors.protocol.retention_policy import rules_of
from trilogue.actors.replication.replicated_log import ReplicatedLog
from trilogue.actors.runtime.process import Usage, end_process, guarded, settle_process, spawn
from trilogue.actors.runtime.tasks import shielded
from trilogue.actors.session.inheritance import Inheritance
from trilogue.actors.session.open_partition import read_log_end
from trilogue.actors.session.retention import Folding
from trilogue.actors.session.router import Handlers, MessageRouter, NotHere
from trilogue.actors.session.services import PartitionServices
from trilogue.actors.session.submissions import Throttle
from trilogue.actors.session.workers import blocking_calls_in
from trilogue.actors.status import SessionActorStatus

logger = logging.getLogger(__name__)

SPARE = "it is a spare: it owns no partition"
COPYING = "it is copying the log of the partition that is being divided"
DIVIDED = "its partition has been divided"


class SessionActor:
    """The writer of one partition, or a spare. Create it inside a running event loop, then await `ready`."""

    def __init__(self, config: SessionConfig, book: AddressBook) -> None:
        self._config = config
        self._limits = config.limits
        self._loop = asyncio.get_running_loop()
        self._users = LightUsers()
        self._router = MessageRouter(self._unserved, self._users)
        self._always_served: Handlers = {
            wire.Plan: self._plan,
            wire.Layouts: self._on_layouts,
            wire.Move: self._on_placement,
            wire.Release: self._on_placement,
            wire.Zones: self._on_placement,
            wire.Setbacks: self._on_setbacks,
            wire.Listen: self._listen,
            wire.Mover: self._note_mover,
            wire.Permits: self._declare_permits,
            wire.Uses: self._declare_uses,
            wire.Ping: self._ping,
            wire.Take: self._take,
            wire.Status: self._report_status,
            wire.Logs: respond_with_logs,
            wire.Limits: self._report_limits,
            wire.Where: self._where,
            wire.Bulk: self._declare_bulk,
        }
        self._router.handlers = self._always_served
        info = {"role": "session", "name": config.name, "cluster": config.cluster_id, "pid": os.getpid()}
        self._info = {**info, "restore": config.restore_id, "setbacks": config.setbacks, "salt": config.salt}
        self._server = Server(
            trust_of(config),
            self._info,
            guarded(self._router.route),
            guarded(self._on_opened),
            guarded(self._on_closed),
            config.limits,
        )
        self._log = ReplicatedLog(config, book, self, lambda: self._server.address)
        self._services: PartitionServices | None = None  # None until the partition is open
        self._layouts = Layouts.of(config.layouts, config.partitions)
        self._inheritance: Inheritance | None = None
        self._is_copying = False
        self._successors: Layout | None = None  # Set once this log takes no more messages, because it is divided.
        self._must_seal = False
        self._verifying: asyncio.Task[None] | None = None
        self._permits = PermitTable(config.limits)
        self._named_limits = LimitTable(self._permits.clock)
        self._waiters = ResultWaiters(attrgetter("writable"), config.limits.result_waiters_max)
        self._movers: dict[Connection, str] = {}
        self._changes = 0  # the version of the last `PLAN` message
        self._supervisor = ""  # the address of that message's sender
        self._waiting_text = SPARE  # why acks are blocked, or ""
        self._takeover_failure = ""  # why the last takeover failed
        self._idle: asyncio.TimerHandle | None = None
        self._listening: asyncio.Future[None] = self._loop.create_future()
        self._adopt(self._layouts)
        spawn(self._run(), config.name)

    async def _run(self) -> None:
        await listen_preferring(self._server, self._config.listen)
        self._listening.set_result(None)
        settle_process()
        self._log.start()

    def _now_ms(self) -> int:
        return int(self._loop.time() * 1000)

    # ------------------------------------------------------------------ called by Ray and by commands

    async def ready(self) -> str:
        """Wait until the actor is listening, and return its address. `status` reports whether its partition is open."""
        await shielded(self._listening)
        return self._server.address

    async def status(self) -> SessionActorStatus:
        log = self._log
        services = self._services
        return {
            "role": "session",
            "name": self._config.name,
            "version": VERSION,
            "pid": os.getpid(),
            "ray_moves": self._config.ray_moves,
            "niceness": os.nice(0),
            **self._server.status(),
            "state": self._state(),
            "gave_up": self._takeover_failure,
            "partition": partition_number(log.partition) if log.partition >= 0 else None,
            "generation": generation_of(max(0, log.partition)),
            "busy_cores": round(Usage.cores, 2),
            "inheritance": self._inheritance.status() if self._inheritance is not None else None,
            "epoch": log.epoch,
            "copies": log.copies,
            "members": log.members,
            "spares": log.spares,
            "ranges": log.ranges,
            "troubles": log.problems,
            "took_ms": log.took_ms,
            "committed": log.committed,
            "hot_sessions": services.partition.sequencer.hot_sessions if services else 0,
            "copies_wanted": self._config.copies,
            "whole_copies": len(log.holders),
            "move": log.move,
            "frames_under_way": log.frames_under_way,
            "is_paused": services.partition.cutter.is_paused if services else False,
            "readers_lag": services.readers.lag() if services else 0,
            "subscriptions": services.readers.count if services else 0,
            "workers": services.partition.feeds.workers if services else {},
            "vacant_slots": services.partition.feeds.vacant_slots if services else {},
            "worker_versions": services.partition.feeds.worker_versions if services else {},
            "blocking_calls": blocking_calls_in(services.partition) if services else {},
            "workers_silent_s": services.partition.feeds.silent_s(services.partition.now_ms()) if services else {},
            "waiting_bytes": services.partition.sequencer.queue.waiting_bytes if services else 0,
            "refuses_messages": log.space.refusal,
            "closed": services.partition.move.refusal if services else "",
            "floor": services.retention.floor if services else 0,
            "retention_behind_s": services.retention.behind_s if services else 0,
            "retention_problem": services.retention.problem if services else "",
            "clock_ahead_s": services.partition.time.ahead_s if services else 0.0,
            "min_copies": self._config.min_copies,
            "keep_s": self._config.keep_s,
            "keep_bytes": self._config.keep_bytes,
            "keep_rules": self._config.keep_rules,
        }

    def _state(self) -> str:
        if self._log.partition < 0:
            return "spare"
        return "open" if self._accepts_messages else f"waiting: {self._waiting_text}"

    @property
    def _accepts_messages(self) -> bool:
        return self._services is not None and not self._waiting_text

    # ------------------------------------------------------------------ called by the log (`LogOwner`)

    async def log_recovered(self, upto: int) -> None:
        """Open the partition, or do what a division needs first or instead."""
        log = self._log
        ending = await retry_until(math.inf, log.read_ending)
        layout, parents = self._layouts.layout_of(log.partition), self._layouts.parents
        assert layout is not None
        if isinstance(ending, Sealed):
            self._end_log(Layout(ending.partitions, ending.generation), is_sealed=True)
            return
        if parents is not None and layout > parents:
            inheritance = Inheritance(self._config, log, layout, parents, lambda: not self._layouts.is_copying)
            self._inheritance = inheritance
            if is_incomplete := ending is not None or not upto:
                self._is_copying = True
                self.log_waits(COPYING)
                await inheritance.copy(ending)
                self._is_copying = False
            await self._open(layout, log.committed)
            self._verifying = spawn(inheritance.verify(has_copied=is_incomplete), "the check of the copy")
            self._adopt(self._layouts)
        elif ending is not None:
            self._is_copying = True
            self.log_waits("its log is an incomplete copy, and the original is gone: run `trilogue verify`")
        else:
            await self._open(layout, upto)

    async def _open(self, layout: Layout, upto: int) -> None:
        end = await read_log_end(self._log, layout, upto, self.log_waits)
        if layout < self._layouts.serving:
            self._end_log(self._layouts.serving, is_sealed=False)
            return
        self._services = services = PartitionServices(
            self._config, layout, self._log, self._server, end, self._waiters, self._movers, self.log_space_changed
        )
        self._router.handlers = {**self._always_served, **services.handlers(self._router)}
        self._permits.open(self._now_ms(), is_takeover=self._log.epoch > 1 or layout.generation > 0)
        services.partition.time.synchronize(end.clocks.clock_us)
        spawn(services.partition.time.run(), "log time")
        spawn(services.retention.run(), "retention")
        folding = Folding(services.partition)
        spawn(folding.run(), "folding")
        spawn(Throttle(services.partition, self._router, folding.hasten).run(), "the watch for backlogs")
        self._log.reached("open")
        logger.info("is open after %.0f ms, at frame %d", self._log.took_ms["open"], upto)
        self.log_waits(self._log.why_waiting())
        self._schedule_idle()

    def log_given_up(self, reason: str) -> None:
        self._takeover_failure = reason
        self.log_waits(SPARE)

    def log_waits(self, reason: str) -> None:
        services = self._services
        if services is None and not reason:
            reason = DIVIDED if self._successors else COPYING if self._is_copying else self._waiting_text
        if reason == self._waiting_text:
            return
        self._waiting_text = reason
        for connection in self._server.connections:
            self._greet(connection)
        if services is None:
            return
        if reason:
            logger.warning("acks wait for %s", reason)
        else:
            logger.info("is accepting messages")
            services.partition.cutter.schedule_cut()
            self._schedule_idle()

    def log_space_changed(self) -> None:
        if self._services is not None:
            for connection in self._server.connections:
                self._greet(connection)
            self._services.partition.cutter.schedule_cut()

    def log_committed(self, upto: int) -> None:
        """Pass a commit to the services. The frames of a takeover are committed before they exist."""
        if self._services is not None:
            self._services.committed(upto)
        elif self._must_seal:
            self._seal()
        elif self._inheritance is not None:
            self._inheritance.committed()
        if self._idle is None and not self._has_waiting_records():
            self._schedule_idle()

    def _has_waiting_records(self) -> bool:
        return self._services is not None and self._services.partition.sequencer.queue.waiting_bytes > 0

    def _schedule_idle(self) -> None:
        if self._idle is None:
            self._idle = self._loop.call_later(self._limits.idle_commit_ms / 1000, guarded(self._on_idle))

    def _on_idle(self) -> None:
        """Let the stores learn of the last commit, which the next frame would otherwise tell them."""
        self._idle = None
        if self._services is not None and not self._has_waiting_records() and self._log.next_index:
            self._log.idle()

    # ------------------------------------------------------------------ divisions

    def _on_layouts(self, _connection: Connection, message: wire.Layouts) -> None:
        if (layouts := Layouts.of(message.numbers)).step > self._layouts.step:
            self._adopt(layouts)

    def _adopt(self, layouts: Layouts) -> None:
        self._layouts = layouts
        self._log.learn_layouts(layouts)
        log = self._log.partition
        if log >= 0 and layouts.layout_of(log) is None:
            end_process(f"partition {log}, epoch {self._log.epoch}: this log has been dropped")
        if self._verifying is not None and (layouts.children is None or log not in layouts.children.logs):
            self._verifying.cancel()
            self._inheritance = self._verifying = None
        if self._services is not None and generation_of(log) < layouts.serving.generation:
            self._end_log(layouts.serving, is_sealed=False)

    def _end_log(self, successors: Layout, *, is_sealed: bool) -> None:
        """Stop serving. What is in flight is never answered, so its clients repeat it, as after a takeover."""
        self._successors, self._must_seal = successors, not is_sealed
        self._services = None
        self._log.is_ending = True
        self._router.handlers = {**self._always_served, wire.Holders: self._report_holders}
        if self._must_seal:
            self._seal()
        self.log_waits(DIVIDED)
        for connection in self._server.connections:
            connection.resume_reading()

    def _seal(self) -> None:
        assert self._successors is not None
        self._must_seal = self._log.seal(self._successors) is None

    def _report_holders(self, connection: Connection, request: wire.Holders) -> None:
        if request.partition != self._log.partition:
            raise NotHere("that partition is not here: look it up again")
        connection.reply(request.id, [self._log.committed, self._log.holders])

    # ------------------------------------------------------------------ connections

    def _on_opened(self, connection: Connection) -> None:
        connection.answers_max = min(connection.answers_max, self._limits.answers_max)
        self._greet(connection)
        if self._services is not None and self._services.partition.cutter.is_paused:
            connection.pause_reading()

    def _greet(self, connection: Connection) -> None:
        partition = self._log.partition
        refusal = self._services.partition.closed_to(connection) if self._services is not None else ""
        if self._accepts_messages and not (refusal := refusal or self._log.space.refusal):
            body_bytes_max = self._limits.body_bytes_max
            connection.send(wire.Open(partition, self._log.epoch, self._log.copies, body_bytes_max))
        else:
            reason = self._waiting_text or refusal
            connection.send(wire.Waiting(partition, reason, self._services is not None))
            if self._successors is not None:
                connection.send(wire.Divided(*self._successors))

    def _on_closed(self, connection: Connection, _reason: str) -> None:
        self._users.lost(connection)
        self._movers.pop(connection, None)
        self._waiters.lost(connection)
        if self._services is not None:
            self._services.lost(connection)
        self._permits.lost(connection)
        self._named_limits.lost(connection, self._now_ms())

    # ------------------------------------------------------------------ messages that need no open partition

    def _ping(self, connection: Connection, request: wire.Ping) -> None:
        connection.reply(request.id, ["session", self._config.name, self._log.partition, self._log.epoch, self._state()])

    def _declare_bulk(self, connection: Connection, request: wire.Bulk) -> None:
        connection.reply(request.id, self._users.declares_bulk(connection, self._loop.time()))

    def _report_status(self, connection: Connection, request: wire.Status) -> None:
        respond_later(connection, request.id, self.status)

    def _where(self, connection: Connection, request: wire.Where) -> None:
        respond_later(connection, request.id, self._locations)

    async def _locations(self) -> dict[str, Any]:
        addresses = [self._server.address, self._supervisor, *self._log.store_addresses]
        layout = max(self._layouts.serving, self._successors or self._layouts.serving)
        return await self._log.where({"cluster": self._config.cluster_id, **layout.fields, "addresses": addresses})

    def _take(self, connection: Connection, request: wire.Take) -> None:
        """Start the takeover that the Supervisor has ordered. The stores and the register decide whether it succeeds."""
        if self._layouts.layout_of(partition := request.partition) is None:
            if self._layouts.has_dropped(partition):
                raise NotHere(f"log {partition} has been dropped")
            raise ProtocolError(f"a TAKE request names the unknown log {partition}")
        if self._log.partition not in (-1, partition):
            connection.refuse(request.id, Code.OVERLOADED, f"{self._config.name} owns partition {self._log.partition}")
            return
        if self._log.partition < 0:
            self._log.take(partition)
            self.log_waits(self._log.why_waiting())
        connection.reply(request.id, None)

    def _plan(self, _connection: Connection, plan: wire.Plan) -> None:
        if plan.voter_set:
            self._log.learn(voter_set_from(plan.voter_set, plan.acceptors))
        if plan.changes < self._changes:
            return
        self._changes, self._supervisor = plan.changes, plan.supervisor
        config = replace(
            self._config,
            stores=tuple(plan.stores),
            leaving=tuple(plan.leaving),
            copies=plan.copies,
            min_copies=plan.min_copies,
            keep_s=plan.keep_s,
            keep_bytes=plan.keep_bytes,
            keep_rules=rules_of(plan.keep_rules),
        )
        self._change(config)

    def _change(self, config: SessionConfig) -> None:
        self._config = config
        self._log.change(config)
        if self._services is not None:
            self._services.retention.change(config)

    def _on_placement(self, _connection: Connection, message: wire.Move | wire.Release | wire.Zones) -> None:
        match message:
            case wire.Move(log, source, target):
                self._log.order(log, MoveOrderedEvent(source, target))
            case wire.Release(log, store):
                self._log.order(log, ReleaseOrderedEvent(store))
            case wire.Zones(zones):
                self._log.learn_zones(zones)

    def _on_setbacks(self, _connection: Connection, message: wire.Setbacks) -> None:
        setbacks = Setbacks.of(self._config.setbacks).including(Setbacks.of(message.times_us))
        self._config = replace(self._config, setbacks=(*setbacks,))
        self._info["setbacks"] = self._config.setbacks
        if self._services is not None:
            self._services.partition.set_back(setbacks)

    def _listen(self, connection: Connection, message: wire.Listen) -> None:
        self._waiters.listen(connection, message.groups)

    def _note_mover(self, connection: Connection, message: wire.Mover) -> None:
        self._movers[connection] = message.export

    def _declare_permits(self, connection: Connection, declared: wire.Permits) -> None:
        may_grant = not self._waiting_text  # A blocked writer may have been replaced, so it must not grant permits.
        for worker, name, permits in self._permits.declare(connection, declared, self._now_ms(), may_grant=may_grant):
            worker.send(wire.Granted(name, permits))

    def _declare_uses(self, connection: Connection, declared: wire.Uses) -> None:
        grants = self._named_limits.declare(connection, declared, self._now_ms(), may_grant=not self._waiting_text)
        for worker, grant in grants.items():
            worker.send(grant)

    def _report_limits(self, connection: Connection, request: wire.Limits) -> None:
        table, now_ms = self._named_limits, self._now_ms()
        connection.reply(request.id, [table.status(request.group, now_ms), table.waited(request.sessions, now_ms)])

    def _unserved(self, connection: Connection, message: wire.Message) -> None:
        """Handle a message that needs an open partition, or that is meant for another kind of process."""
        match message if self._services is None else None:
            case wire.Submit():
                raise ProtocolError(f"partition {self._log.partition} is not open: wait for OPEN before you submit")
            case wire.Await() | wire.Credit() | wire.Unsubscribe() | wire.Answer() | wire.Withdraw():
                pass  # The client repeats AWAIT after OPEN, and no subscription or relayed call exists yet.
            case wire.Request(id=request):
                connection.refuse(request, Code.UNAVAILABLE, f"the partition is not open: {self._waiting_text}")
            case _:
                raise ProtocolError(f"a SessionActor cannot take this {message.label()}")
