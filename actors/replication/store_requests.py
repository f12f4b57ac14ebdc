"""Sends a writer's requests to stores and to the register, and copies frames between stores.

The requests are the effects of ``protocol.replication.partition_writer`` that expect a response. Each attempt to own the
partition has its own `StoreRequests`.

- Each request produces one event. If the request's store is lost, that event is `StoreLostEvent`.
- Register requests are retried until they get a response. A timeout never counts as a rejection.
- A store reports its missing frames one at a time, newest first, by index and CRC (`LACKS`). The writer fetches each missing
  frame from any store that has it, and sends it on together with the frames just before it (`FILL`). Copying is limited to
  `copy_bytes_per_s`.
- While new frames are being committed, backfill pauses after each step for as long as that step took. It therefore slows down
  under load, but never stops. Backfill does not pause while no replica has the whole log, because reads are blocked until one
  has.
"""

import asyncio
import contextlib
import logging
import math
from collections import Counter
from collections.abc import Awaitable, Callable, Iterable
from typing import Any, NamedTuple, Protocol

from trilogue import wire
from trilogue.actors.net.connection import Connection, Refused
from trilogue.actors.net.request_strategies import retry_until
from trilogue.actors.protocol.errors import TrilogueError, Unavailable
from trilogue.actors.protocol.format.compacted_frame import header_of, lost_frame
from trilogue.actors.protocol.format.records import GONE, KIND, TrimmedRun
from trilogue.actors.protocol.format.refusals import Code
from trilogue.actors.protocol.limits import Limits
from trilogue.actors.protocol.register.proposal import ValueWritten
from trilogue.actors.protocol.replication import takeover, writer_events
from trilogue.actors.protocol.replication.partition_record import decode_record, encode_record, record_key
from trilogue.actors.protocol.replication.partition_writer import Inspect, InspectedEvent, PartitionWriter
from trilogue.actors.replication.register_client import RegisterClient
from trilogue.actors.replication.store_links import StoreLinks
from trilogue.actors.runtime.process import spawn

logger = logging.getLogger(__name__)


COPY_REST_S_MAX = 0.1
SMALL_FRAMES_FACTOR = 4
"""Multiplies `fill_frames_max` for small frames, because each batch costs two round trips and a sync."""


class WriterIdentity(NamedTuple):
    attempt: PartitionWriter
    partition: int
    writer: str
    address: str


class RequestsOwner(Protocol):
    def is_current(self, attempt: PartitionWriter) -> bool: ...
    def answered(self, attempt: PartitionWriter, event: Any) -> None: ...
    def waits(self, reason: str) -> None: ...
    def reached(self, step: str) -> None: ...


class StoreRequests:
    def __init__(
        self, order: WriterIdentity, limits: Limits, links: StoreLinks, register: RegisterClient, owner: RequestsOwner
    ) -> None:
        self._order = order
        self._attempt = order.attempt
        self._limits = limits
        self._links = links
        self._register = register
        self._owner = owner
        self.stuck = ""  # why backfill is blocked; empty if it is not

    def run(self, effect: Any) -> None:
        match effect:
            case takeover.ReadRecord():
                work = self._read_record()
            case writer_events.WriteRecordEffect():
                work = self._compare_and_set(effect)
            case writer_events.Backfill():
                work = self._backfill(effect)
            case _:
                work = self._ask_store(effect)
        spawn(work, type(effect).__name__)

    def _is_current(self) -> bool:
        return self._owner.is_current(self._attempt)

    def _notify(self, event: Any) -> None:
        self._owner.answered(self._attempt, event)

    # ------------------------------------------------------------------ requests to the register

    async def _read_record(self) -> None:
        key = record_key(self._order.partition)
        if (found := await self._register_response(lambda: self._register.read(key))) is not None:
            self._owner.reached("record")
            record = decode_record(found.data) if found.data is not None else None
            self._notify(takeover.RecordReadEvent(found.version, record))

    async def _compare_and_set(self, wanted: writer_events.WriteRecordEffect) -> None:
        key = record_key(self._order.partition)
        data = encode_record(wanted.record)
        outcome = await self._register_response(lambda: self._register.compare_and_set(key, wanted.version, data))
        if outcome is not None:
            self._owner.reached("claimed")
            other = "" if isinstance(outcome, ValueWritten) else "another writer has changed the partition record"
            self._notify(writer_events.RecordWriteResultEvent(outcome.version, other))

    async def _register_response[Answer](self, ask: Callable[[], Awaitable[Answer]]) -> Answer | None:
        """Retry `ask` until it gets a response. Return None if this attempt is no longer active."""

        async def once() -> Answer | None:
            return await ask() if self._is_current() else None

        return await retry_until(math.inf, once, lambda error: self._owner.waits(str(error)))

    # ------------------------------------------------------------------ requests to one store

    async def _ask_store(self, effect: Any) -> None:
        key = effect.store
        connection = self._links.by_key.get(key)
        event: Any = None
        try:
            if connection is not None:
                event = await self._send_request(effect, key, connection)
        except Refused as refusal:
            event = (
                takeover.FenceRefusedEvent(key, refusal.text)
                if self._attempt.log is None
                else writer_events.FramesRefusedEvent(key, self._attempt.epoch, refusal.code, refusal.text)
            )
            if refusal.code != Code.DEPOSED and connection is not None:
                await asyncio.sleep(self._limits.store_again_ms / 1000)
                connection.close(f"it was refused: {refusal.text}")
                event = None
        except (TrilogueError, TypeError) as error:
            if connection is not None and not isinstance(effect, takeover.Fetch):
                connection.close(f"a request failed: {error}")
        if event is None and isinstance(effect, takeover.Fetch):
            event = takeover.FramesFetchedEvent([])
        if event is not None:
            self._notify(event)

    async def _send_request(self, effect: Any, key: str, connection: Connection) -> Any:
        partition = self._order.partition
        match effect:
            case Inspect():
                return InspectedEvent(key, await connection.request(wire.Inspect(partition)))
            case takeover.QueryHeartbeatEffect():
                return takeover.HeartbeatReportEvent(key, *await connection.request(wire.Heard(partition)))
            case takeover.Fetch(_, first, last):
                return takeover.FramesFetchedEvent(await connection.request(wire.Frames(first, last).at(partition)))
            case writer_events.SendFenceEffect(_, epoch):
                answer = await connection.request(wire.Fence(partition, epoch, self._order.writer, self._order.address))
                return writer_events.FencedEvent(key, answer)
            case writer_events.SendJoinEffect(_, number, first, prev_crc, intervals):
                where = (partition, self._attempt.epoch, self._order.writer, self._order.address)
                answer = await connection.request(wire.Join(*where, number, first, prev_crc, intervals))
                return writer_events.JoinedEvent(key, number, answer)
        raise AssertionError(f"unknown effect: {effect}")

    async def _backfill(self, order: writer_events.Backfill) -> None:
        """Copy the store's missing frames from `first` on, until none is missing or a connection is lost."""
        base = order.last + 1
        try:
            base = await self.refill(order.store, order.first, order.sources)
        except (TrilogueError, Refused, KeyError) as error:
            logger.warning("partition %d: frames cannot be copied to %s: %s", self._order.partition, order.store, error)
        if base > order.first:
            await asyncio.sleep(self._limits.store_again_ms / 1000)
        self._notify(writer_events.BackfillDoneEvent(order.number, order.store, base))

    async def refill(self, store: str, first: int, sources: Iterable[str]) -> int:
        """Backfill from `first` on, as far as any store can supply, and return the new base. Raises if the store is lost."""
        partition = self._order.partition
        target = self._links.by_key[store]
        fetched: dict[tuple[int, int], bytes] = {}
        sources = list(sources)
        base, index, crc = await target.request(wire.Lacks(partition))
        clock = asyncio.get_running_loop().time
        limits = self._limits
        are_small = False
        while index >= first > 0 and self._is_current():
            began_s = clock()
            committed = self._committed()
            frame = fetched.pop((index, crc), None) or await self._fetch(index, crc, first, sources, fetched, are_small)
            frame = frame or await self._replaced(index, crc, store)
            if frame is None:
                break
            self.stuck = ""
            lacked = (index, crc)
            frames = self._with_predecessors(frame, fetched)
            writer = self._attempt.epoch, self._order.writer
            base, index, crc = await target.request(wire.Fill(partition, *writer, frames))
            if (index, crc) == lacked:
                break
            size = sum(map(len, frames))
            are_small = size / len(frames) * SMALL_FRAMES_FACTOR * limits.fill_frames_max <= limits.frame_bytes_target
            yield_s = min(clock() - began_s, COPY_REST_S_MAX) if self._yields(committed) else 0.0
            await asyncio.sleep(max(yield_s, size / limits.copy_bytes_per_s))
        return base

    def _committed(self) -> int:
        log = self._attempt.log
        return log.committed if log is not None else 0

    def _yields(self, committed_before: int) -> bool:
        log = self._attempt.log
        return log is not None and log.committed > committed_before and bool(log.whole)

    def _with_predecessors(self, frame: bytes, fetched: dict[tuple[int, int], bytes]) -> list[bytes]:
        """Return `frame` and the fetched frames just before it that fit one write, so that the store syncs once for all."""
        frames = [frame]
        room = self._limits.frame_bytes_target - len(frame)
        while True:
            header = header_of(frames[-1], len(frames[-1]))
            below = fetched.get((header.first - 1, header.prev_crc))
            if below is None or (room := room - len(below)) < 0:
                return frames
            frames.append(below)

    async def _fetch(
        self, index: int, crc: int, first: int, sources: Iterable[str], fetched: dict[tuple[int, int], bytes], are_small: bool
    ) -> bytes | None:
        """Return the frame with this CRC, or a span around it, from any store, or None. Its predecessors go into `fetched`."""
        usual = self._limits.fill_frames_max
        # The wanted frame is the last of the requested range, and a fetch stops at the first frame that the store lacks. So
        # each retry requests a shorter range.
        pages = [(SMALL_FRAMES_FACTOR * usual, self._limits.frame_bytes_target)] if are_small else []
        for source in sources:
            for count, bytes_max in (*pages, (usual, math.inf), (1, math.inf)):
                fetched.clear()
                with contextlib.suppress(Refused, Unavailable, KeyError):
                    for frame in await self._page(source, max(first, index - count + 1), index, bytes_max):
                        header = header_of(frame, len(frame))
                        # The receiving store checks a span that reaches beyond the frame.
                        fetched[(index, crc) if header.index > index else (header.index, header.header_crc)] = frame
                if (frame := fetched.pop((index, crc), b"")) != b"":
                    return frame
        return None

    async def _replaced(self, index: int, crc: int, store: str) -> bytes | None:
        """Build a placeholder for a frame that is lost on all stores. Return None if an unreachable store may still have the
        frame. Also return None if no store's index knows the frame's seqs: without them, a seq could be assigned twice."""
        partition = self._order.partition
        log = self._attempt.log
        if log is None:
            return None
        connected = {member.store for member in self._links.members}
        away = {member.name for one in log.record.ranges for member in one.members if member.store not in connected}
        if away:
            self.stuck = f"frame {index} is on no store that can be reached, and may be on {', '.join(sorted(away))}"
            return None
        answers: list[Any] = []
        for key, connection in list(self._links.by_key.items()):
            with contextlib.suppress(Refused):
                for frame in await connection.request(wire.Frames(index, index).at(partition)) if key != store else ():
                    if (header := header_of(frame, len(frame))).header_crc == crc or header.index > index:
                        return bytes(frame)
            answers.append(await connection.request(wire.Outline(index, crc).at(partition)))
        records = next((known for *_, known in answers if known is not None), None)
        if records is None:
            self.stuck = (
                f"frame {index} is on no store any more, and no index knows which messages were in it: put an older copy of a "
                "store's directory back"
            )
            return None
        certain = [before for before, is_certain, _ in answers if is_certain]
        votes = Counter(certain or [before for before, *_ in answers if before is not None])
        prev_crc = max(votes, key=lambda before: votes[before], default=0)
        (above,) = await self._page(store, index + 1, index + 1)
        gone = [TrimmedRun._make(record) for record in records if record[KIND] == GONE]
        lost = [f"{run.session}: {run.first_seq} to {run.first_seq + run.messages - 1}" for run in gone]
        logger.error("partition %d: frame %d is lost on all stores, and with it the messages %s", partition, index, lost)
        return lost_frame(header_of(above, len(above)), crc, prev_crc, records)

    async def _page(self, source: str, first: int, last: int, bytes_max: float = math.inf) -> list[bytes]:
        """Fetch frames `first` to `last` from the store `source`. Stop at a missing frame, or after exceeding `bytes_max`."""
        frames: list[bytes] = []
        while first <= last and sum(map(len, frames)) <= bytes_max:
            page = await self._links.by_key[source].request(wire.Frames(first, last).at(self._order.partition))
            if not page:
                break
            frames += page
            first = header_of(page[-1], len(page[-1])).index + 1
        return frames
