"""The log of one partition on its stores, as its SessionActor uses it.

It sends and receives what the pure ``protocol.writer`` decides. An *attempt* is one `PartitionWriter`. Rules:

1. A spare only keeps its connections to the stores, and the register's charter, until it is told to `take` a partition.
2. If an attempt ends before it has a log, this process is a spare again. If a log ends, the process ends: a writer never
   resumes.
3. A writer sends a heartbeat to every store, every `writer_ping_ms`, at rest every `writer_rest_ping_ms`. A store answers only
   if there is another writer, or if frames went bad there: those are copied to it from other stores.
4. The attempt gets a `Tick` every `tick_ms`; at rest, with each heartbeat and before any other event. It counts only the time
   in which this process ran: a writer that was itself stopped or busy does not take its stores for slow (``protocol.silence``).
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import time
import uuid
from collections.abc import Callable
from functools import partial
from typing import Any, Protocol

from trilogue.actors.asking import first_answer
from trilogue.actors.config import AddressBook, SessionConfig
from trilogue.actors.logs import about
from trilogue.actors.process import end_process, guarded, spawn, until_beat_s
from trilogue.actors.protocol.ensemble import Wish
from trilogue.actors.protocol.errors import ProtocolError, Unavailable
from trilogue.actors.protocol.log import LogWriter
from trilogue.actors.protocol.log_clock import Reading
from trilogue.actors.protocol.ranges import Member
from trilogue.actors.protocol.register.charter import Charter, founders_of
from trilogue.actors.protocol.replication import (
    Committed,
    CompareAndSet,
    Ended,
    Idle,
    NotStored,
    SendFrames,
    Stored,
    StoreLost,
    StoreUp,
    Tick,
    Wished,
)
from trilogue.actors.protocol.silence import AwakeTime
from trilogue.actors.protocol.vocabulary import APPEND, HEARTBEAT, STORED, Code, Say
from trilogue.actors.protocol.writer import PartitionWriter, Recovered
from trilogue.actors.replication.register_client import RegisterClient
from trilogue.actors.replication.store_answers import read_clocks, where
from trilogue.actors.replication.store_links import StoreLinks
from trilogue.actors.replication.store_requests import StoreRequests, WriterOrder
from trilogue.actors.wire import Connection, Refused, pack

logger = logging.getLogger(__name__)


class LogOwner(Protocol):
    """A SessionActor: what a `ReplicatedLog` calls."""

    async def log_recovered(self, upto: int) -> None:
        """The takeover is done, and all frames up to the log's end `upto` are committed: the partition can open."""

    def log_committed(self, upto: int) -> None:
        """All frames up to `upto` are on all members' disks."""

    def log_waits(self, reason: str) -> None:
        """Nothing can be acked now, for this reason. An empty one: nothing is in the way any more."""

    def log_given_up(self, reason: str) -> None:
        """The partition was not taken over: this process is a spare again."""


class ReplicatedLog:
    """The log of one partition: `start` it, `take` a partition, then `propose` frames while `next_index` is not 0."""

    def __init__(self, config: SessionConfig, book: AddressBook, owner: LogOwner, own_address: Callable[[], str]) -> None:
        self._config, self._owner, self._own_address = config, owner, own_address
        self._limits = config.limits
        self._links = StoreLinks(config, book, guarded(self._message), self._up, self._lost)
        self._register = RegisterClient(
            founders_of(config.stores), self._links.by_name, config.limits, others=lambda: self._config.stores
        )
        self._attempt: PartitionWriter | None = None
        self._requests: StoreRequests | None = None
        self._log: LogWriter | None = None
        self._logged: object = None  # the partition's record, as it was told to people
        self._refilling: set[str] = set()  # stores to which frames are copied that went bad there
        self._resting: asyncio.Future[None] | None = None  # ends the sleep of a log at rest
        self._awake = AwakeTime(_now_ms(), config.limits.writer_ping_ms)
        self._began_ms = self._awake.ms
        self._ordered = time.monotonic()
        self.partition = -1
        self.writer = ""
        self.epoch = 0  # of this writer; 0 before it has one
        self.machines = 1  # on how many machines its members are; kept here, since every ack has it
        self.took_ms: dict[str, float] = {}  # how long after the order each step of the takeover was done

    # ------------------------------------------------------------------ called by the SessionActor

    def start(self) -> None:
        """Begin to connect to the stores."""
        self._links.connect_to(self._config.stores)
        spawn(self._warm_up(), "the register's charter")

    def learn(self, charter: Charter) -> None:
        """Use this charter of the register. Finding it would take long while a machine has just gone silent."""
        self._register.learn(charter)

    def change(self, config: SessionConfig) -> None:
        """Use these settings from now on: there may be other stores, or other members may be wanted."""
        self._config = config
        self._links.connect_to(config.stores)
        if self._attempt is not None:
            self._feed(Wished(self._wish(self.partition)))
            self._note()

    def _wish(self, partition: int) -> Wish:
        config = self._config
        preferred = config.ensemble(partition)
        order = (*preferred, *(store for store in config.stores if store not in preferred))
        return Wish(config.copies, config.min_copies, order, frozenset(config.leaving))

    def take(self, partition: int) -> None:
        """Take the partition over, as a new writer."""
        assert self._attempt is None
        config = self._config
        self.partition = partition
        self.writer = uuid.uuid4().hex
        self.took_ms = {}
        self._ordered = time.monotonic()
        attempt = self._attempt = PartitionWriter(
            log_id=config.log_id,
            partition=partition,
            writer=self.writer,
            address=self._own_address(),
            stores=config.ensemble(partition),
            wish=self._wish(partition),
            limits=self._limits,
        )
        order = WriterOrder(attempt, partition, self.writer, self._own_address())
        self._requests = StoreRequests(order, self._limits, self._links, self._register, self)
        self._run(attempt, attempt.begin(map(self._store_up, self._links.members), self._links.last_lost.values()))
        spawn(self._tick(attempt), "ticks")

    @property
    def committed(self) -> int:
        """The last committed frame."""
        return self._log.committed if self._log is not None else 0

    @property
    def copies(self) -> int:
        """On how many stores each committed frame is, at least."""
        return self._log.copies if self._log is not None else self._config.copies

    @property
    def frames_under_way(self) -> int:
        """How many frames are proposed, and not committed."""
        return self._log.last_index - self._log.committed if self._log is not None else 0

    @property
    def next_index(self) -> int:
        """The index of the next frame; 0 while none may be proposed."""
        log = self._log
        return log.last_index + 1 if log is not None and log.has_room else 0

    @property
    def is_idle(self) -> bool:
        """Whether a frame may be proposed now, and all frames are committed."""
        log = self._log
        return log is not None and log.last_index == log.committed

    @property
    def members(self) -> list[str]:
        """The names of the members."""
        return [member.name for member in self._log.members] if self._log is not None else []

    @property
    def spares(self) -> list[str]:
        """The names of the stores that could take a member's place."""
        return self._log.spares if self._log is not None else []

    @property
    def troubles(self) -> dict[str, str]:
        """What is wrong with connected stores, by name."""
        names = {member.key: member.name for member in self._links.members}
        troubles = self._log.troubles if self._log is not None else {}
        return {names.get(key, key): text for key, text in troubles.items()}

    @property
    def ranges(self) -> list[tuple[int, list[str]]]:
        """The ranges of the log, for people: each one's first frame, and its stores."""
        ranges = self._log.record.ranges if self._log is not None else ()
        return [(one.first, [member.name for member in one.members]) for one in ranges]

    @property
    def holders(self) -> list[str]:
        """The addresses of the stores that hold the whole log; first the one that keeps its index up to date."""
        links = self._links.by_key
        return [links[key].peer for key in (self._log.whole if self._log is not None else ()) if key in links]

    @property
    def store_addresses(self) -> list[str]:
        """The addresses of the connected stores."""
        return [connection.peer for connection in self._links.by_key.values()]

    @property
    def stores_version(self) -> int:
        """The newest version that all connected stores speak."""
        return min((connection.version for connection in self._links.by_key.values()), default=0)

    def propose(self, payload: bytes, count: int) -> None:
        """Make `payload` the next frame and send it to every member."""
        log = self._log
        assert log is not None
        if self._resting is not None:
            self._end_rest()
        self._send(log.epoch, log.connected, log.propose(payload, count))

    def idle(self) -> None:
        """Nothing has been waiting for a while: tell the stores what is committed."""
        self._feed(Idle())

    async def ask(self, say: Say, *items: Any) -> Any:
        """Ask a store that holds the whole log, and another one, too, if the first is lost, or silent for `hedge_ms`.

        Only for reads. Raises `Unavailable` when none answers.
        """
        links = self._links.by_key
        connected = [links[key] for key in (self._log.whole if self._log is not None else ()) if key in links]
        try:
            return await first_answer((partial(one.request, say, *items) for one in connected), self._limits.hedge_ms / 1000)
        except (Unavailable, Refused) as error:
            error.__traceback__ = None  # its frames refer to it: that cycle would keep the items until a garbage collection
            why = error if connected else self.why_waiting()
            raise Unavailable(f"no store of partition {self.partition} answers: {why}") from None

    async def where(self, known: dict[str, Any]) -> dict[str, Any]:
        """The answer to WHERE: what the SessionActor has `known` itself, and the writers from the stores."""
        return await where(self._links.by_key.values(), self._limits, known)

    async def read_clocks(self) -> Reading:
        """The median of the stores' clocks. Raises `Unavailable` when none answers."""
        return await read_clocks(self._links.by_key.values(), self._limits)

    def why_waiting(self) -> str:
        """Why nothing can be acked now; empty when nothing is in the way."""
        attempt = self._attempt
        if attempt is None:
            return "it is a spare"
        doing, missing = attempt.why_waiting
        if doing and self._requests is not None and self._requests.stuck:
            return self._requests.stuck
        return ", ".join(f"{name} ({self._links.why_missing(name)})" for name in missing) or doing

    # ------------------------------------------------------------------ stores come and go

    async def _warm_up(self) -> None:
        while True:
            try:
                await self._register.charter()
                return
            except (Unavailable, ProtocolError) as error:
                logger.info("the register's charter is not known yet: %s", error)

    def _up(self, member: Member) -> None:
        self._feed(self._store_up(member))
        self._note()

    def _store_up(self, member: Member) -> StoreUp:
        return StoreUp(member, self._links.by_key[member.key].machine)

    def _lost(self, key: str) -> None:
        self._feed(StoreLost(key))
        self._note()

    def _note(self) -> None:
        if self._attempt is not None:
            self._owner.log_waits(self.why_waiting())

    # ------------------------------------------------------------------ the attempt

    def reached(self, step: str) -> None:
        """Note when a step of the takeover was done, for people and benchmarks."""
        self.took_ms.setdefault(step, round((time.monotonic() - self._ordered) * 1000, 1))

    def _feed(self, event: Any) -> None:
        attempt = self._attempt
        if attempt is not None:
            if self._resting is not None:
                self._end_rest()
            self._run(attempt, attempt.handle(event))

    def is_current(self, attempt: PartitionWriter) -> bool:
        """Whether this attempt still goes on."""
        return attempt is self._attempt

    def answered(self, attempt: PartitionWriter, event: Any) -> None:
        """Handle the answer to a request. Ignore answers to an earlier attempt."""
        if attempt is self._attempt:
            self._run(attempt, attempt.handle(event))

    def waits(self, reason: str) -> None:
        """A request has to wait, for this reason."""
        self._owner.log_waits(reason)

    def _run(self, attempt: PartitionWriter, effects: list[Any]) -> None:
        requests = self._requests
        assert requests is not None
        for effect in effects:
            match effect:
                case SendFrames(stores, frames):
                    for frame in frames:
                        self._send(attempt.epoch, stores, frame)
                case Committed(upto):
                    self._owner.log_committed(upto)
                case CompareAndSet():
                    self.reached("claim")
                    requests.run(effect)
                case Recovered(upto):
                    self.reached("recovered")
                    spawn(self._owner.log_recovered(upto), "opening")
                case Ended(text):
                    self._end(attempt, text)
                    return
                case _:
                    requests.run(effect)
        if attempt.log is not None and self._log is None:
            self._log, self.epoch = attempt.log, attempt.epoch
            self.reached("tail")
        if self._log is not None:
            self.machines = self._log.machines
            if self._log.record is not self._logged:
                self._log_members(self._log)

    def _log_members(self, log: LogWriter) -> None:
        self._logged = log.record
        about.update(partition=self.partition, epoch=self.epoch)
        filling = "; older frames are being copied" if len(log.record.ranges) > 1 else ""
        logger.info("writes to %s%s", ", ".join(self.ranges[-1][1]), filling)

    def _end(self, attempt: PartitionWriter, text: str) -> None:
        if attempt.log is not None:
            end_process(f"partition {self.partition}, epoch {attempt.epoch}: {text}")
        logger.info("partition %d was not taken over: %s", self.partition, text)
        self._attempt = None
        self.partition = -1
        self._owner.log_given_up(text)

    async def _tick(self, attempt: PartitionWriter) -> None:
        limits = self._limits
        due, last_index = 0.0, 0
        while attempt is self._attempt:
            self._tell_time(attempt)
            self._note()
            log, now = self._log, time.monotonic()
            if log is None:
                await asyncio.sleep(limits.takeover_tick_ms / 1000)
                continue
            rests = log.is_at_rest and log.last_index == last_index
            last_index = log.last_index
            if rests or now >= due:
                self._send_heartbeats(log)
                due = now + (limits.writer_ping_ms - limits.tick_ms / 2) / 1000  # half a tick early: at the nearest tick
            if not rests or not await self._rest(until_beat_s(limits.writer_rest_ping_ms / 1000)):
                await asyncio.sleep(limits.tick_ms / 1000)

    def _tell_time(self, attempt: PartitionWriter) -> None:
        self._awake.pass_to(_now_ms())
        self.answered(attempt, Tick(self._awake.ms - self._began_ms))

    async def _rest(self, seconds: float) -> bool:
        """Sleep for `seconds`, or until a frame or an event comes. Returns whether none came."""
        resting = self._resting = asyncio.get_running_loop().create_future()
        self._awake.rest(int(seconds * 1000))
        await asyncio.wait([resting], timeout=seconds)
        self._resting = None
        return not resting.done()

    def _end_rest(self) -> None:
        resting, self._resting = self._resting, None
        if resting is not None and self._attempt is not None:
            resting.set_result(None)
            self._tell_time(self._attempt)

    def _send_heartbeats(self, log: LogWriter) -> None:
        warm = self._kept_ready(log)
        for key, connection in self._links.by_key.items():
            connection.send([HEARTBEAT, self.partition, log.epoch, self.writer, key in warm])

    def _kept_ready(self, log: LogWriter) -> list[str]:
        """Which stores keep their index up to date for the next writer, which asks the first of them (`ask`). They are on two
        machines, since one machine may be lost together with this writer."""
        links, first_on = self._links.by_key, dict[str, str]()
        for key in log.whole:
            if key in links:
                first_on.setdefault(links[key].machine, key)
        return [*first_on.values()][:2]

    async def _refill(self, store: str) -> None:
        """Copy to a store the frames that went bad there."""
        requests, log = self._requests, self._log
        if requests is not None and log is not None:
            with contextlib.suppress(Unavailable, Refused, KeyError):
                await requests.refill(store, 1, [key for key in self._links.by_key if key != store])
        await asyncio.sleep(self._limits.refill_again_ms / 1000)
        self._refilling.discard(store)

    # ------------------------------------------------------------------ frames

    def _send(self, epoch: int, stores: tuple[str, ...], frame: bytes) -> None:
        """Send one frame: several in one message could be too large for the wire."""
        packed = pack([APPEND, self.partition, epoch, self.writer, [frame]])
        links = self._links.by_key
        for store in stores:
            connection = links.get(store)
            if connection is not None:
                connection.send_packed(packed)

    def _message(self, connection: Connection, message: list[Any]) -> None:
        store = self._links.keys.get(connection, "")
        if message[0] == STORED and len(message) == 5:  # the hot path: `case [int(), …]` would take 2 µs more
            _, partition, epoch, index, crc = message
            if type(partition) is int and type(epoch) is int and type(index) is int and type(crc) is int:
                log, attempt = self._log, self._attempt
                if log is None or attempt is None or log.changing or not attempt.recovered:
                    self._feed(Stored(store, epoch, index, crc))
                elif upto := log.stored(store, epoch, index, crc):
                    self._owner.log_committed(upto)
                return
        match message:
            case [Say.NOT_STORED, int(), int(epoch), int(code), str(text)]:
                self._feed(NotStored(store, epoch, Code(code), text))
                if code == Code.FULL:
                    self._links.drop(store, text)
            case [Say.BAD_FRAMES, int()]:
                if store not in self._refilling:
                    self._refilling.add(store)
                    spawn(self._refill(store), "filling in of bad frames")
            case _:
                raise ProtocolError(f"{store} said something of unknown shape")


def _now_ms() -> int:
    return time.monotonic_ns() // 1_000_000
