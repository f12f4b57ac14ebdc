"""A store's process, which writes frames to disk and serves reads.

``protocol.storage.store_state`` decides how to handle a writer's requests, ``write_queue`` writes them, and ``reader`` serves
the reads of committed frames.

- When the disk is nearly full (or Redis is out of memory), the store has its writers refuse new messages (``disk_reports``). If
  even its reserve runs out, it refuses appends and fences but serves reads. Once space is available, the process then exits,
  and the restarted process reopens the journal.
- If the journal cannot be opened, every request is refused and `status` gives the reason. The process exits when a retry may
  succeed (``opening``).
- The register's acceptor has its own file. The acceptor keeps serving while the journal is full or cannot be opened. Likewise,
  the journal keeps working if the acceptor cannot be opened.
- If the store's directory is removed or replaced, its acknowledged data is lost. The process exits, and restarts as a new
  store.
- The store records when it last received a request or heartbeat from each partition's current writer. A spare SessionActor asks
  for this time (`HEARD`) before it takes over. A writer whose connection is closed counts as unresponsive.
- A Supervisor tells the store the system's `Layouts`, as a fence. Once that is on disk, the store refuses all requests about
  the logs that were dropped, and frees their space.
"""

import asyncio
import logging
import os
import uuid
from collections.abc import Callable, Iterable
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

from trilogue import wire
from trilogue.actors.config import StoreConfig, trust_of
from trilogue.actors.host_checks import checkup
from trilogue.actors.index.manager import IndexManager
from trilogue.actors.journal.identity import directory_mark
from trilogue.actors.journal.journal import Journal
from trilogue.actors.net.connection import Connection
from trilogue.actors.net.handshake import VERSION
from trilogue.actors.net.server import Server, listen_preferring, respond_later, respond_with_logs
from trilogue.actors.protocol.errors import Corrupt, DataError, DirectoryInUse, ProtocolError, ServerUnusable, Unavailable
from trilogue.actors.protocol.format.refusals import Code
from trilogue.actors.protocol.ids import HIDDEN
from trilogue.actors.protocol.layout import GENERATIONS_MAX, LAYOUTS_LOG, Layouts, generation_of
from trilogue.actors.protocol.storage.store_state import Event
from trilogue.actors.protocol.timing.failure_detector import FailureDetector
from trilogue.actors.protocol.timing.log_clock import SteadyClock
from trilogue.actors.runtime.clocks import boot_us, wall_us
from trilogue.actors.runtime.locks import DirectoryLock
from trilogue.actors.runtime.process import aligned_delay_s, end_process, guarded, settle_process, spawn
from trilogue.actors.runtime.tasks import shielded
from trilogue.actors.status import StoreStatus
from trilogue.actors.store.acceptor import Acceptor, set_aside
from trilogue.actors.store.contents import StoreContents
from trilogue.actors.store.disk_reports import DiskMeter, SpaceKeeper
from trilogue.actors.store.opening import Watched, check_identity, lock_when_free, open_journal, watch_unusable_store
from trilogue.actors.store.reader import StoreReader, read_if_awaited
from trilogue.actors.store.scrubber import FramesOnDisk, Scrubber
from trilogue.actors.store.write_queue import WriteBatch, WriteQueue

logger = logging.getLogger(__name__)

BAD_REPORTED_MAX = 64
_NAMING_A_LOG = wire.LogRead, wire.Inspect, wire.Lacks, wire.Heard, wire.Fence, wire.Join, wire.Fill


class _Heard(NamedTuple):
    link: Connection
    detector: FailureDetector


class StoreActor:
    """One store. Create it inside a running event loop, and await `ready` before use."""

    def __init__(self, config: StoreConfig) -> None:
        self._config = config
        self._limits = config.limits
        self._layouts = Layouts.of(config.layouts, config.partitions)
        self._logs = frozenset(self._layouts.logs)
        self._held = StoreContents(config.log_id, config.limits)
        self._lock: DirectoryLock | None = None
        self._journal: Journal | None = None
        self._acceptor: Acceptor | None = None
        self._acceptor_problem: DataError | None = None
        self._problem: DataError | None = None  # The reason why the journal is not open.
        self._full = False
        self._queue: WriteQueue | None = None
        self._has_new_layouts = False
        self._heard: dict[int, _Heard] = {}
        self._actors: dict[str, str] = {}  # name -> address, as last reported by a Supervisor
        self._indexes: IndexManager | None = None
        self._reader: StoreReader | None = None
        self._scrubber: Scrubber | None = None
        self._meter: DiskMeter | None = None
        self._space: SpaceKeeper | None = None
        self._clock = SteadyClock(wall_us(), boot_us(), config.limits)
        self._loop = asyncio.get_running_loop()
        self._settled: asyncio.Future[None] = self._loop.create_future()
        self._info: dict[str, Any] = {"role": "store", "name": config.name, "cluster": config.cluster_id, "pid": os.getpid()}
        self._info["restore"] = config.restore_id
        self._server = Server(
            trust_of(config), self._info, guarded(self._on_message), lambda _: None, lambda *_: None, config.limits
        )
        self._adopt(self._layouts)
        spawn(self._run(), config.name)

    # ------------------------------------------------------------------ called by Ray and by commands

    async def ready(self) -> str:
        """Return the address once the journal is open, or its Redis server has failed once. Raises any other `DataError`."""
        await shielded(self._settled)
        if self._problem is not None and not isinstance(self._problem, ServerUnusable):
            raise self._problem
        return self._server.address

    def close(self) -> None:
        """Close the files and unlock the directory, as the end of a process would. The store's tasks must have ended."""
        for part in (self._queue, self._reader, self._indexes, self._acceptor, self._journal):
            if part is not None:
                part.close()
        if self._reader is not None:
            self._reader.compactor.reset()  # Discards the draft of a running compaction.
        if self._lock is not None:
            self._lock.release()

    async def status(self) -> StoreStatus:
        journal = self._journal
        damage = journal.damage[:BAD_REPORTED_MAX] if journal is not None else []
        return {
            "role": "store",
            "name": self._config.name,
            "version": VERSION,
            "pid": os.getpid(),
            "ray_moves": self._config.ray_moves,
            "niceness": os.nice(0),
            **self._server.status(),
            "state": self._state_text(),
            "directory": self._config.directory,
            "url": self._config.url,
            "store": self._info.get("store"),
            "incarnation": self._info.get("incarnation"),
            "journal": journal.status() if journal is not None else None,
            "register": self._acceptor.status() if self._acceptor is not None else str(self._acceptor_problem or "not open"),
            "index": self._indexes.status() if self._indexes is not None else None,
            "scrubber": self._scrubber.status() if self._scrubber is not None else None,
            "segments_to_erase": len(self._reader.compactor.to_erase()) if self._reader is not None else 0,
            "frames_filled": self._held.frames_filled,
            "frames_bad": self._held.bad_frames()[:BAD_REPORTED_MAX],
            "damage": [{"segment": one.segment, "start": one.start, "end": one.end, "what": one.what} for one in damage],
            "clock_jump_s": round(self._clock.jump_us / 1_000_000, 1),
            "disk_bytes_free": journal.status()["bytes_free"] if journal is not None else None,
            "disk_bytes": self._space.total_bytes if self._space is not None else None,
            "partitions": {
                partition: {
                    "epoch": state.fence.epoch,
                    "writer": state.fence.address,
                    "base": state.base,
                    "last_index": state.last_index,
                    "committed_upto": state.committed_upto,
                    "certain": state.certain,
                    "bytes": places.estimated_bytes() if (places := self._held.places.get(partition)) is not None else 0,
                }
                for partition, state in sorted(self._held.state.partitions.items())
                if partition in self._logs
            },
        }

    def _state_text(self) -> str:
        if self._problem is not None:
            return f"refuses to serve: {self._problem}"
        if self._journal is None:
            return "opening its journal"
        what = "memory of its server" if self._config.url else "disk space"
        if self._space is not None and self._space.lacks_inodes:
            return "full: it takes no new messages, because its disk has no inodes left; delete some files there"
        if self._full:
            return f"full: it serves reads only; free some {what}"
        if self._space is not None and self._space.is_full:
            return f"full: it takes no new messages; delete or trim sessions, set a retention limit, or free some {what}"
        return "open"

    # ------------------------------------------------------------------ opening

    async def _run(self) -> None:
        await listen_preferring(self._server, self._config.listen)
        try:
            journal = await self._open()
        except DirectoryInUse as problem:
            self._settle(problem)
            raise  # The process exits. The next process either gets the directory's lock or fails in the same way.
        except DataError as problem:
            self._settle(problem)
            logger.error("refuses to serve: %s", problem)
            watched: Watched | None = watch_unusable_store(self._config)
        else:
            self._serve(journal)
            watched = journal
        end_process(await self._reason_to_end(directory_mark(self._config.directory), watched))

    def _serve(self, journal: Journal) -> None:
        self._journal = journal
        self._queue = WriteQueue(journal, self._synced, self._on_full)
        identity = journal.identity
        mark = f"{identity.store} {identity.log_id:x}"
        self._indexes = IndexManager(self._index_directory(journal), mark, self._held.crc_at, self._limits)
        for partition, state in self._held.state.partitions.items():
            newest = self._indexes.disk_index.newest(partition)
            if newest is not None:  # Indexed frames count as committed, even if all stores have since lost them.
                state.committed_upto = max(state.committed_upto, newest.upto)
        self._reader = StoreReader(journal, self._held, self._indexes, self._found_bad, self._limits)
        frames = FramesOnDisk(self._held.state.partitions, self._held.places)
        self._scrubber = Scrubber(journal, frames, self._note_bad, self._limits, self._reader.answer)
        self._meter = DiskMeter(journal, self._server.counts, can_probe=not self._config.url)
        self._full = journal.full
        self._space = SpaceKeeper(self._config, journal, self._held, self._reader.compactor)
        self._space.check()
        settle_process()
        self._info.update(store=identity.store, incarnation=identity.incarnation)
        self._follow_layouts()
        self._settle(None)
        logger.info("is open: incarnation %d, with frames of partitions %s", identity.incarnation, self._held.partitions())
        spawn(self._reader.keep_up(), "the indexes")
        spawn(self._scrubber.run(), "the scrubber")

    def _follow_layouts(self) -> None:
        if (state := self._held.state.partitions.get(LAYOUTS_LOG)) is None or not state.fence.epoch or self._reader is None:
            return
        layouts = _layouts_in(state.fence.writer)
        if layouts.step > self._layouts.step:
            self._adopt(layouts)
        if dropped := [log for log in self._held.state.partitions if layouts.has_dropped(log)]:
            spawn(self._reader.answer(partial(self._reader.drop, dropped)), "dropping logs")

    def _adopt(self, layouts: Layouts) -> None:
        self._layouts, self._logs = layouts, frozenset(layouts.logs)

    def _accepts(self, log: int) -> bool:
        """Return whether the log is in use. A writer may learn of a new generation before this store does."""
        return log in self._logs or self._layouts.generations < generation_of(log) < GENERATIONS_MAX

    def _refuse_dropped(self, connection: Connection, message: wire.Message) -> bool:
        """Refuse a message about a dropped log, and return True. Return False for any other message."""
        if isinstance(message, wire.Append | wire.Heartbeat) and self._layouts.has_dropped(log := message.partition):
            connection.send(wire.NotStored(log, message.epoch, Code.DEPOSED, "the log has been dropped"))
        elif isinstance(message, _NAMING_A_LOG) and self._layouts.has_dropped(log := message.partition):
            connection.refuse(message.id, Code.NOT_HERE, f"log {log} has been dropped: look the partitions up again")
        else:
            return False
        return True

    def _index_directory(self, journal: Journal) -> Path | None:
        return journal.directory

    def _found_bad(self, partition: int, index: int, problem: str) -> None:
        """Report an unreadable frame to the event loop. Called in the reader thread."""
        self._loop.call_soon_threadsafe(self._note_bad, partition, index, problem)

    def _note_bad(self, partition: int, index: int, problem: str) -> None:
        if self._held.found_bad(partition, index):
            position = self._held.places[partition].at(index)
            if position is not None and self._reader is not None:
                self._reader.compactor.damaged.add(position.segment)
            logger.warning("frame %d of partition %d is damaged and will be backfilled: %s", index, partition, problem)

    async def _reason_to_end(self, directory: tuple[int, ...], watched: Watched | None) -> str:
        """Wait until the process must restart, and return the reason. In normal operation this never returns."""
        while True:
            await asyncio.sleep(aligned_delay_s(self._limits.store_check_ms / 1000))
            self._clock.read(wall_us(), boot_us())  # The clock must be read regularly (see `SteadyClock.read`).
            if directory_mark(self._config.directory) != directory:
                return f"{self._config.directory} was removed or replaced: the data stored there is lost"
            if self._queue is not None and self._reader is not None:
                self._queue.wait_if_hung()
                self._queue.close_segment(self._reader.compactor.erases_upto)
            if self._space is not None:
                self._space.check()
            if self._acceptor is not None and (damage := self._acceptor.damage):
                return damage
            if watched is not None and watched.needs_polling and (reason := await asyncio.to_thread(watched.reason_to_end)):
                return reason

    def _settle(self, problem: DataError | None) -> None:
        self._problem = problem
        if not self._settled.done():
            self._settled.set_result(None)

    async def _open(self) -> Journal:
        self._lock = await lock_when_free(self._config)
        identity = check_identity(self._config)
        await asyncio.to_thread(self._open_acceptor, Path(self._config.directory))

        def not_yet(problem: ServerUnusable) -> None:
            if str(problem) != str(self._problem):
                logger.warning("%s cannot open its journal: %s", self._config.name, problem)
            self._settle(problem)

        journal, self._held = await open_journal(self._config, identity, not_yet)
        return journal

    def _open_acceptor(self, directory: Path) -> None:
        """Open the CASPaxos acceptor. A damaged file may have lost votes, so rename the file and create a new acceptor."""
        try:
            try:
                self._acceptor = self._acceptor_in(directory)
            except Corrupt as damage:
                logger.warning("%s restarts as a new voter of the metadata quorum: %s", self._config.name, damage)
                set_aside(directory)
                self._acceptor = self._acceptor_in(directory)
        except DataError as problem:
            self._acceptor_problem = problem

    def _acceptor_in(self, directory: Path | None) -> Acceptor:
        return Acceptor.open(directory, cluster=self._config.cluster_id, fresh_acceptor=uuid.uuid4().hex, limits=self._limits)

    # ------------------------------------------------------------------ messages

    def _on_message(self, connection: Connection, message: wire.Message) -> None:
        if type(message) is wire.Append and self._accepts(message.partition):
            self._decide(connection, message)
            return
        if self._layouts.step and self._refuse_dropped(connection, message):
            return
        if isinstance(message, wire.Frames | wire.Fill) and self._meter is not None:
            self._meter.in_backfill = True
        match message:
            case wire.Heartbeat(partition) if self._accepts(partition):
                self._on_heartbeat(connection, message)
            case wire.Fence(partition, epoch, writer) if partition == LAYOUTS_LOG and _layouts_in(writer).step == epoch:
                self._has_new_layouts = True
                self._decide(connection, message)
            case wire.Fence() | wire.Join() | wire.Fill() if self._accepts(message.partition):
                self._decide(connection, message)
            case wire.Request():
                self._on_request(connection, message)
            case _:
                raise ProtocolError(f"a store cannot take this {message.label()}")

    def _on_request(self, connection: Connection, request: wire.Request[Any]) -> None:
        match request:
            case wire.Ping():
                connection.reply(request.id, ["store", self._config.name])
            case wire.Status():
                respond_later(connection, request.id, self.status)
            case wire.Logs():
                respond_with_logs(connection, request)
            case wire.Checkup():
                respond_later(
                    connection, request.id, partial(asyncio.to_thread, checkup, self._config.directory, self._config.tls)
                )
            case wire.Clock():
                connection.reply(request.id, self._clock.read(wall_us(), boot_us()))
            case wire.VoterSet() | wire.Found() | wire.Prepare() | wire.Accept():
                self._on_vote(connection, request)
            case wire.Where(actors):
                self._actors = self._actors if actors is None else actors
                connection.reply(request.id, self._route())
            case _ if self._journal is None:
                connection.refuse(request.id, Code.UNAVAILABLE, f"{self._config.name} is not open: {self._state_text()}")
            case wire.FrameCrc(frame):
                self._report_frame(connection, request.id, request.partition, frame)
            case wire.LogRead() if self._reader is not None:
                self._read(connection, request, self._reader)
            case wire.Disk(probe) if self._meter is not None:
                respond_later(connection, request.id, partial(self._meter.report, probe))
            case wire.Space() if self._space is not None:
                self._space.serve(connection, request.id)
            case wire.Backlog(partition) if self._reader is not None:
                connection.reply(request.id, self._reader.report_backlog(partition))
            case wire.Partitions():
                connection.reply(request.id, self._held.partitions())
            case wire.Inspect(partition) if self._accepts(partition):
                connection.reply(request.id, self._held.state.view(partition))
            case wire.Lacks(partition) if self._accepts(partition):
                connection.reply(request.id, self._held.state.lacks(partition))
            case wire.Heard(partition) if self._accepts(partition):
                # The writer may have sent messages while this store was busy. Wait two loop iterations, so they are read first.
                self._loop.call_soon(self._loop.call_soon, self._report_heartbeat, connection, request.id, partition)
            case _:
                raise ProtocolError(f"a store cannot take this {request.label()}")

    def _read(self, connection: Connection, request: wire.LogRead[Any], reader: StoreReader) -> None:
        read = reader.reading(request, connection.rights.read if connection.rights is not None else None)
        if connection.principal is not None:
            read = partial(self._read_for_principal, read, request)
        read = read_if_awaited(read, connection, self._limits.request_timeout_ms / 1000)
        is_bulk = isinstance(request, wire.Scan) or (
            isinstance(request, wire.Pages) and (request.is_bulk or connection.principal is not None)
        )
        respond_later(connection, request.id, lambda: reader.answer(read, connection if is_bulk else None))

    def _report_frame(self, connection: Connection, request: int, partition: int, index: int) -> None:
        state = self._held.state.partitions.get(partition)
        if state is not None and (found := state.crc_and_epoch_at(index)) is not None:
            connection.reply(request, [*found])
        else:
            connection.refuse(request, Code.UNAVAILABLE, f"{self._config.name} lacks frame {index} of partition {partition}")

    def _read_for_principal(self, read: Callable[[], Any], request: wire.LogRead[Any]) -> Any:
        """Serve a read for a token with restricted rights.

        The read makes the store index all frames up to `upto`, and only committed frames may be indexed. So the store must
        already know that frame `upto` is committed.
        """
        partition, upto = request.partition, request.upto
        if partition not in self._logs or upto > self._held.committed_upto(partition):
            raise Unavailable(
                f"this store has not heard yet that frame {upto} of partition {partition} is committed: ask again"
            )
        if not isinstance(request, wire.Names):
            return read()
        names, extents, start = read()
        start = next((f"{prefix}\U0010ffff" for prefix in HIDDEN if start and start.startswith(prefix)), start)
        shown = [k for k, name in enumerate(names) if not name.startswith(HIDDEN)]
        return [names[k] for k in shown], [extents[k] for k in shown], start

    def _on_vote(self, connection: Connection, request: wire.RegisterRequest) -> None:
        if self._space is not None:
            self._space.make_room()
        if self._acceptor is not None:
            self._acceptor.serve(connection, request)
        elif self._acceptor_problem is not None:
            connection.refuse(request.id, Code.CORRUPT, str(self._acceptor_problem))
        else:
            connection.refuse(request.id, Code.UNAVAILABLE, f"{self._config.name} is not open: {self._state_text()}")

    def _on_heartbeat(self, link: Connection, message: wire.Heartbeat) -> None:
        """Handle a writer's heartbeat. Respond only if a newer writer exists or frames are damaged."""
        partition, epoch = message.partition, message.epoch
        if self._reader is None:
            return  # The journal is not open.
        state = self._held.state.partition(partition)
        if state.obeys(epoch, message.writer):
            self._note_heard(partition, link)
            self._reader.keep_warm(partition, message.is_warm)
            if state.bad:
                link.send(wire.BadFrames(partition))
        elif state.highest_epoch > epoch:
            text = f"it has seen epoch {state.highest_epoch} of partition {partition}"
            link.send(wire.NotStored(partition, epoch, int(Code.DEPOSED), text))

    def _note_heard(self, partition: int, link: Connection) -> None:
        now_ms = self._loop.time() * 1000
        heard = self._heard.get(partition)
        if heard is not None and heard.link is link:
            heard.detector.heard(now_ms)
        else:
            limits = self._limits
            detector = FailureDetector(limits.writer_silent_ms, limits.writer_rest_ping_ms, limits, now_ms)
            self._heard[partition] = _Heard(link, detector)

    def _report_heartbeat(self, connection: Connection, request: int, partition: int) -> None:
        epoch = self._held.state.partition(partition).fence.epoch
        heard = self._heard.get(partition)
        if heard is None or heard.link.closed:
            connection.reply(request, [epoch, -1, 0])
        else:
            connection.reply(request, [epoch, heard.detector.ms(self._loop.time() * 1000), heard.detector.patience_ms])

    def _route(self) -> dict[str, Any]:
        """Build the response to WHERE, with which a client finds each partition's writer. The response also lists all actors,
        because a store that was offline may know only outdated writers."""
        writers = {log: [fence.epoch, fence.address] for log, fence in self._held.state.fences() if self._accepts(log)}
        addresses = [self._server.address, *self._actors.values(), *(address for _, address in writers.values())]
        return {
            "cluster": self._config.cluster_id,
            **self._layouts.serving.fields,
            "actors": self._actors,
            "addresses": addresses,
            **({"writers": writers} if self._journal is not None else {}),
        }

    # ------------------------------------------------------------------ the journal's write queue

    def _decide(self, source: Connection, event: Event) -> None:
        queue = self._queue
        space = self._space
        if queue is None or self._full or (space is not None and space.is_full and isinstance(event, wire.Fill)):
            self._refuse(source, event)
            return
        if queue.execute(source, self._held.state.handle(event)):
            # A response waits for a sync only if the request came from the current writer. Such a request therefore counts as
            # the writer's heartbeat.
            self._note_heard(event.partition, source)

    def _refuse(self, source: Connection, event: Event) -> None:
        is_full = self._queue is not None
        code = Code.FULL if is_full else Code.CORRUPT if isinstance(self._problem, Corrupt) else Code.UNAVAILABLE
        text = f"{self._config.name} is not open: {self._state_text()}"
        if isinstance(event, wire.Append):
            source.send(wire.NotStored(event.partition, event.epoch, int(code), text))
        else:
            source.refuse(event.id, code, text)

    def _synced(self, batch: WriteBatch) -> None:
        self._server.counts.waited(batch.took_s)
        self._held.stored(batch.writes, batch.positions)
        if self._space is not None and batch.positions[-1].segment != self._space.checked_segment:
            self._space.check()  # Other writes go to space that is already allocated.
        if self._has_new_layouts and batch.has_records:
            self._has_new_layouts = False
            self._follow_layouts()

    def _on_full(self, writers: Iterable[Connection]) -> None:
        self._full = True
        logger.error("is %s", self._state_text())
        for source in writers:
            source.close(f"{self._config.name} is full: the pending writes were not stored")


def _layouts_in(writer: str) -> Layouts:
    return Layouts.of([int(word) if word.isdecimal() else word for word in writer.split()])
