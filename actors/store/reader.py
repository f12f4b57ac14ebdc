"""Serves a store's reads in a dedicated thread: frames, pages, session states, and the originals of retried messages.

All returned data is verified by its CRC. The same thread maintains the indexes and compacts the journal.

- *One thread.* Only this thread uses the indexes. A frame is indexed once the store, or a requesting writer, knows that it is
  committed.
- *Whole logs.* A partition is indexed only if the store has its log from frame 1. With an incomplete log, the store could
  wrongly report that a session does not exist, so index queries fail with `Unavailable`. Individual frames are always served.
- *Warm indexes.* The indexes are updated in the background (``pacing``), so that a takeover need not wait for them. While the
  store is writing, it indexes only the partitions whose next writer would query this store first. (Indexing on all three stores
  would add 80 µs of latency when messages are sent one at a time.) If a request needs an index that is far behind, the request
  is refused as retryable. The index then catches up immediately.
- *Lagging indexes.* An index that lags by more than one journal segment is updated even while the store is writing, because the
  space of trimmed messages cannot be freed until the trims are indexed.
- *Summaries and compaction.* Closed segments are summarised (``journal.summary``) even while indexes lag, because a restart
  must read every segment that has no summary. Only the newest one waits while the store is writing, because summarising drops
  the cached pages that its readers need. Closed segments are compacted in small steps (``compactor``): when there is no other
  work or the store is pressed (``pacing``), and otherwise in every `COMPACTS_EVERY_SLICES`-th step. So a busy store still
  frees its disk.
- *Moving frames.* All other reads of the journal also run in this thread, because compaction moves frames in this thread.
- *Pages in flight.* At most `records_pages_at_once_max` bulk pages are in flight. A client gets no new page until it has
  read its previous page.
- *Restated records.* An index that has met removed records answers only once it has the later records that restate them
  (``format.folds``).
- *Abandoned reads.* A read is skipped if its asker has disconnected, or if it has waited for this thread until its request has
  timed out.
"""

import asyncio
import contextlib
import logging
import sqlite3
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import cache, partial
from itertools import count
from time import monotonic
from typing import Any

from trilogue import wire
from trilogue.actors.index.call_keys import CallKeys
from trilogue.actors.index.disk_index import DiskIndexDamaged
from trilogue.actors.index.entries import RecordLocation
from trilogue.actors.index.fold_search import FoldSearch
from trilogue.actors.index.manager import IndexManager
from trilogue.actors.index.partition import SEQ_END, PartitionIndex, ReadRecord
from trilogue.actors.index.search import fact_of, list_names, sent_by, valid_keys
from trilogue.actors.journal.control_records import Position
from trilogue.actors.journal.journal import Journal
from trilogue.actors.net.connection import Connection
from trilogue.actors.protocol.delivery.excerpts import ExcerptCache
from trilogue.actors.protocol.delivery.pattern_pages import PageBuilder, PageQuery
from trilogue.actors.protocol.errors import Corrupt, ProtocolError, Unavailable
from trilogue.actors.protocol.format.blocks import reader_batch_of
from trilogue.actors.protocol.format.compacted_frame import find_record
from trilogue.actors.protocol.format.folds import Link, last_index_of
from trilogue.actors.protocol.format.records import ExpiryRule, Numbered, Run
from trilogue.actors.protocol.limits import Limits
from trilogue.actors.protocol.name_filter import NameFilter
from trilogue.actors.runtime.clocks import wall_us
from trilogue.actors.runtime.process import aligned_delay_s
from trilogue.actors.store.compactor import Compactor
from trilogue.actors.store.contents import StoreContents
from trilogue.actors.store.frame_positions import FramePositions
from trilogue.actors.store.pacing import Pacing, Slice, StoreBacklog
from trilogue.actors.store.pattern_scan import PatternScan, origin_of
from trilogue.actors.store.searches import RetentionSearch, catch_up, changed_sessions
from trilogue.actors.store.spared_actors import SparedActors
from trilogue.wire import SessionStateQuery

logger = logging.getLogger(__name__)

SLICE_S = 0.002
"""The maximum duration of one step of background work. A read that arrives during the step waits for it to end."""
ASKED_SLICE_S = 0.25
"""A request waits at most this long for a lagging index to catch up. It is then refused, and may be retried."""
STATES_SLICE_S = 0.05
"""A response is cut short once it has spent this long looking up sessions or reading records."""
FOLDS_SLICE_S = 0.02
COMPACTS_EVERY_SLICES = 16
READ_AHEAD_BYTES = 256 * 1024
RECALLS_BYTES_TARGET = 256 * 1024
PAGES_BYTES_TARGET = 512 * 1024
REST_S = 3.0
"""A store flushes its indexes to disk after this long without a write."""
IDLE_POLL_S = 1.0
"""Once a store has been idle for `REST_S`, it checks at this interval whether a write or a request has given it work."""
IDLE_SLICE_S = 5.0
"""An idle store wakes its reader thread at this interval even without a write or a request, to run time-based work."""


class StoreReader:
    """Serves the reads of one store. The caller keeps `held` up to date."""

    def __init__(
        self,
        journal: Journal,
        held: StoreContents,
        indexes: IndexManager,
        found_bad: Callable[[int, int, str], None],
        limits: Limits,
    ) -> None:
        self._journal = journal
        self._held = held
        self._places = held.places
        self._found_bad = found_bad
        self._limits = limits
        self._indexes = indexes
        indexes.read_record = self._record
        self._warm: set[int] = set()  # Partitions whose next writer would query this store first.
        self._awaited: set[int] = set()  # Partitions whose lagging index has delayed a request.
        self._turn = count(1)
        self._slices = count(1)
        self._turns: dict[int, int] = {}  # partition -> the turn in which it was last indexed; the lowest goes next
        self._ahead: dict[int, ReadAhead] = {}
        self._excerpts = ExcerptCache()
        self._expired: dict[tuple[int, int], RetentionSearch] = {}  # by (partition, position of the retention rule)
        self._summary: Iterator[None] | None = None  # The job that is summarising segment `_summarised`.
        self._summarised = 0  # All segments before this one have a summary.
        self.compactor = Compactor(journal, held, indexes, limits, self._invalidate_summary, found_bad, self._merged)
        self._backlog = StoreBacklog(journal.segment_bytes)
        self._reclaims = False  # True if the compactor had work left after its last step.
        self._loop: asyncio.AbstractEventLoop | None = None
        self._pages = asyncio.Semaphore(limits.records_pages_at_once_max)
        self._thread = ThreadPoolExecutor(1, thread_name_prefix="trilogue-read")

    def close(self) -> None:
        self._thread.shutdown(cancel_futures=True)

    async def answer(self, read: Callable[[], Any], asker: Connection | None = None) -> Any:
        """Run a `reading` in the reader thread, once the `asker`'s socket has drained. Raises `Corrupt` or `Unavailable`."""
        loop = asyncio.get_running_loop()
        while asker is not None:
            await asker.drained()  # Drain before taking the semaphore, so that a slow client does not block others.
            async with self._pages:
                if asker.writable or asker.closed:
                    return await loop.run_in_executor(self._thread, read)
        return await loop.run_in_executor(self._thread, read)

    def reading(self, request: wire.LogRead[Any], readable: Sequence[str] | None = None) -> Callable[[], Any]:
        """Return the function that serves a read, within a restricted token's `readable` patterns. Raises `ProtocolError`."""
        partition, upto = request.partition, request.upto
        match request:
            case wire.Frames(first, last):
                return partial(self._frames, partition, first, last)
            case wire.Outline(index, crc):
                return partial(self._outline, partition, index, crc)
            case wire.Folds(start, keys_from_us):
                return partial(self._folds, partition, upto, start, keys_from_us)
            case wire.ChangedSessions(above):
                return partial(self._changed_sessions, partition, upto, above)
            case wire.EraseNow(segments):
                return lambda: [self._erase_now(partition, upto, segments), self._journal.full]
            case wire.Rewritten(state):
                return partial(self.compactor.rewrites.since, partition, state)
            case wire.States(asked):
                return partial(self._ask, partition, upto, partial(self._states, asked, wall_us()))
            case wire.Scan(item, last, baseline):
                query = PageQuery.of(item).bounded(self._limits.history_bytes_max, readable)
                return partial(self._ask, partition, upto, partial(self._scan, query, min(last, upto), [*baseline]))
        return partial(self._ask, partition, upto, partial(self._look_up, request))

    def _look_up(self, request: wire.LogRead[Any], index: PartitionIndex, read: ReadRecord) -> Any:
        page_bytes, most = self._limits.history_bytes_max, self._limits.records_sessions_max
        match request:
            case wire.Pages(wanted, is_bulk):
                return self._pages_of(wanted, page_bytes if is_bulk else PAGES_BYTES_TARGET, index, read)
            case wire.CatchUp(sessions, afters, messages, size):
                return catch_up(index, self._records(request.partition), sessions, afters, messages, min(size, page_bytes))
            case wire.Recalls(recalled):
                return self._recall_many(recalled, index, read)
            case wire.Old(before_us, size, rule):
                return self._old(index, request.upto, before_us, size, [*rule])
            case wire.Spared(rules, above):
                spared = SparedActors(index, read, [*map(ExpiryRule._make, rules)])
                return spared.page(above, partial(self._frames_among, index.partition), _size_and_time_limit(most))
            case wire.Edits(session, revision, frame):
                may_continue = _size_and_time_limit(self._limits.page_bytes_max)
                return index.edits((session, min(revision, SEQ_END)), frame, may_continue, read)
            case wire.Origin():
                return origin_of(index)
            case wire.Names(among, start, size, (pattern, prefix, readable)):
                selection = NameFilter(pattern, prefix, None if readable is None else tuple(readable))
                wanted_names = selection if among is wire.Among.EXISTING else None
                return list_names(index, among, wanted_names, start, min(size, most), _size_and_time_limit(most))
            case wire.Keys(session, key, now_us):
                return valid_keys(index, (session, key), now_us, self._limits, _size_and_time_limit(most), read)
            case wire.Facts(sessions, facts, point):
                return [
                    [fact_of(index, one, fact, point, request.upto) for fact in facts] for one in _within_time_slice(sessions)
                ]
            case wire.SentBy(session, sender, after):
                return sent_by(index, session, sender, min(after, SEQ_END), _size_and_time_limit(most), read)
        raise ProtocolError(f"a store's reader does not serve {request.label()}")

    def _erase_now(self, partition: int, upto: int, segments: list[int] | None) -> list[int] | None:
        """Build the first item of the ERASE_NOW response. The request does some of the work, because a busy store paces it."""

        def erase(*_: object) -> list[int] | None:
            deadline = monotonic() + STATES_SLICE_S
            left = self.compactor.hasten_erasures(partition, upto, segments, deadline)
            if left != []:
                self.compactor.work(deadline)
                self._awaited.add(partition)  # This wakes an idle store.
            return left

        try:
            left: list[int] | None = self._ask(partition, upto, erase) if upto else []
        except Unavailable:
            self._check_held(partition, upto)  # If the replica has moved away, the backup must not wait for this store.
            return None
        return left

    def keep_warm(self, partition: int, warm: bool) -> None:
        if warm:
            self._warm.add(partition)
        else:
            self._warm.discard(partition)

    def report_backlog(self, partition: int) -> list[bool]:
        written_bytes = self._journal.bytes_written
        return [self._backlog.is_behind(written_bytes, monotonic()), self._backlog.is_sweep_due(partition, written_bytes)]

    def drop(self, logs: list[int]) -> None:
        """Forget these logs, and have the compactor remove their frames. Call this in the reader thread."""
        for log in logs:
            self.compactor.drop(log, self._held.drop(log))
            self._ahead.pop(log, None)
            self._awaited.discard(log)
            try:
                self._indexes.drop(log)
            except (DiskIndexDamaged, sqlite3.Error) as damage:
                self._discard(damage)

    def _free_released(self) -> None:
        while self._held.released:
            log, segments = self._held.released.popleft()
            self.compactor.release(segments)
            self._ahead.pop(log, None)
            self._warm.discard(log)
            self._awaited.discard(log)
            if self._places[log].empty:  # Otherwise the store has joined again since, and needs the index.
                self._expired = {(other, rule): one for (other, rule), one in self._expired.items() if other != log}
                self.compactor.forget_counts(log)
                self._indexes.drop(log)

    async def keep_up(self) -> None:
        self._loop = asyncio.get_running_loop()
        clock = self._loop.time
        pacing = Pacing(clock())
        syncs = self._journal.fdatasyncs
        while True:
            if self._journal.fdatasyncs != syncs:
                syncs = self._journal.fdatasyncs
                pacing.wrote(clock())
            quiet_s = clock() - pacing.wrote_at_s
            busy = pacing.is_busy(clock())
            done = await self.answer(partial(self.work_slice, busy=busy, rest=quiet_s >= REST_S))
            rest_s = pacing.rest_s(done, clock(), busy=busy, asked=bool(self._awaited) or self._backlog.is_pressed)
            if done.more or quiet_s < REST_S:
                await asyncio.sleep(rest_s if done.more else self._limits.store_look_ms / 1000)
                continue
            until = clock() + IDLE_SLICE_S - IDLE_POLL_S / 2
            while clock() < until:
                await asyncio.sleep(aligned_delay_s(IDLE_POLL_S))
                if self._journal.fdatasyncs != syncs or self._awaited:
                    break

    def work_slice(self, *, busy: bool, rest: bool) -> Slice:
        """Do one slice of background work. The store is `busy` if it wrote recently, and may flush its indexes at `rest`."""
        began = monotonic()
        lacking: dict[int, int] = {}
        self.compactor.is_busy = not rest
        try:
            self._free_released()
            for partition in self._indexing_order(busy=busy):
                if monotonic() < began + SLICE_S:
                    self._turns[partition] = next(self._turn)
                lacking[partition] = self._catch_up(partition, began + SLICE_S)
            lags = any(lacking.values())
            more = self._indexes.tidy(monotonic() + SLICE_S, rest=rest and not lags)
            if not self._awaited:
                more = self._summarise(monotonic() + SLICE_S, busy=busy) or more
            is_pressed = self._backlog.is_pressed and not self._awaited
            if is_pressed or not (more or lags) or next(self._slices) % COMPACTS_EVERY_SLICES == 0:
                self._reclaims = self.compactor.work(monotonic() + SLICE_S)
            more = more or lags or self._reclaims
        except (DiskIndexDamaged, sqlite3.Error) as damage:
            self._discard(damage)
            more = True
        warm_frames = sum(frames for partition, frames in lacking.items() if partition in self._warm)
        other_frames = sum(lacking.values()) - warm_frames
        done = Slice(monotonic() - began, more, warm_frames, other_frames, self._reclaims, more and self._indexes.merges_lag)
        self._backlog.worked(done, self._journal.bytes_written - self.compactor.progress_bytes, began)
        return done

    def _indexing_order(self, *, busy: bool) -> list[int]:
        """Return the partitions to index: first those that a request is waiting for, then the least recently indexed."""
        asked = self._awaited
        warm = self._warm
        kept = [log for log in list(self._places) if log not in self.compactor.dropped]
        due = [p for p in kept if not busy or p in warm or p in asked or self._lags(p)]
        return sorted(due, key=lambda partition: (partition not in asked, self._turns.get(partition, 0)))

    def _merged(self, partition: int, spans: Sequence[Link]) -> None:
        """Pass new spans to the store's state, which only the event loop may change."""
        if self._loop is None:
            self._held.merge(partition, spans)
        else:
            self._loop.call_soon_threadsafe(self._held.merge, partition, spans)

    def _invalidate_summary(self, number: int) -> None:
        if number <= self._summarised:
            self._summarised = number - 1
            self._summary = None

    def _summarise(self, deadline: float, *, busy: bool) -> bool:
        """Summarise closed segments until the deadline. Return True if more work remains."""
        journal = self._journal
        try:
            while monotonic() < deadline:
                if self._summary is None:
                    if self._summarised + 1 not in journal.closed_segments()[: -1 if busy else None]:
                        return False
                    self._summarised += 1
                    self._summary = journal.summarise(self._summarised)
                elif next(self._summary, "over") == "over":
                    self._summary = None
        except (Corrupt, OSError, Unavailable) as error:
            logger.warning("segment %d of the journal is not summarised: %s", self._summarised, error)
            self.compactor.damaged.add(self._summarised)
            self._summary = None
        return True

    def _lags(self, partition: int) -> bool:
        """Return True if the partition's index lags by more than one journal segment."""
        index = self._indexes.indexes.get(partition)
        position = self._places[partition].at(index.upto + 1 if index is not None else 1)
        return position is not None and position.segment + 1 in self._journal.closed_segments()

    def _catch_up(self, partition: int, deadline: float) -> int:
        upto = min(self._held.committed_upto(partition), self._places[partition].last_index)
        with contextlib.suppress(Corrupt, Unavailable):  # A frame is damaged, or the log no longer starts at frame 1.
            if self._held.is_whole(partition) and not self._advance(partition, upto, deadline):
                return upto - self._indexes.of(partition).upto
        self._awaited.discard(partition)
        return 0

    def _check_held(self, partition: int, upto: int) -> None:
        places = self._places.get(partition)
        if places is not None and places.base != 1:
            raise Unavailable(f"this store holds partition {partition} from frame {places.base} on only: ask another store")
        if upto > (places.last_index if places is not None else 0):
            raise Unavailable(f"this store does not hold frame {upto} of partition {partition} yet: ask again")

    def _ask(self, partition: int, upto: int, query: Callable[[PartitionIndex, ReadRecord], Any]) -> Any:
        """Index the partition up to frame `upto`, which its writer knows to be committed, and run `query` on the index."""
        self._check_held(partition, upto)
        try:
            deadline = monotonic() + ASKED_SLICE_S
            if not (self._advance(partition, upto, deadline) and self._advance_until_whole(partition, deadline)):
                self._awaited.add(partition)
                done = self._indexes.of(partition).upto
                raise Unavailable(f"this store has indexed {done} of {upto} frames of partition {partition}: ask again")
            return query(self._indexes.of(partition), partial(self._record, partition))
        except (DiskIndexDamaged, sqlite3.Error) as damage:
            self._discard(damage)
            raise Unavailable(f"this store is rebuilding its index of partition {partition}: ask again") from damage

    def _advance_until_whole(self, partition: int, deadline: float) -> bool:
        """Index the committed frames that restate removed records. Return False if the deadline came first."""
        index = self._indexes.of(partition)
        while index.recent.whole_from > index.upto:
            upto = min(index.recent.whole_from, self._held.committed_upto(partition), self._places[partition].last_index)
            if upto <= index.upto:
                break
            if not self._advance(partition, upto, deadline):
                return False
        return True

    def _advance(self, partition: int, upto: int, deadline: float) -> bool:
        if partition not in self._places:
            return True  # There are no frames to index.
        ahead = self._ahead.get(partition)
        if ahead is None:
            ahead = self._ahead[partition] = ReadAhead(self._journal, self._places[partition])
        ahead.upto = upto
        return self._indexes.advance(partition, upto, lambda i: ahead.take(i) or self._frame(partition, i), deadline)

    def _discard(self, damage: Exception) -> None:
        self._indexes.discard(damage)
        self.compactor.reset()
        self._ahead.clear()

    def _frame(self, partition: int, index: int) -> bytes:
        position = self._places[partition].at(index)
        if position is None:
            raise Unavailable(f"this store does not hold frame {index} of partition {partition} any more: ask another store")
        return self._read(partition, index, lambda: self._journal.read(position))

    def _records(self, partition: int) -> ReadRecord:
        """Return a reader for the many records of one request, which looks each frame up only once."""
        position_of = cache(lambda frame: self._places[partition].at(frame))
        return lambda session, place: self._record(partition, session, place, position_of(place.frame_index))

    def _record(self, partition: int, session: str, place: RecordLocation, position: Position | None = None) -> bytes:
        position = position or self._places[partition].at(place.frame_index)
        if position is None:
            raise Unavailable(f"this store does not hold frame {place.frame_index} any more: ask another store")
        if place.offset + place.size <= position.size:
            with contextlib.suppress(Corrupt):
                return self._journal.read_part(position, place.offset, place.size, place.crc)
        frame = self._frame(partition, place.frame_index)  # The frame is damaged, or compaction moved its records.
        record = find_record(frame, session, place.sender_id, place.first_n)
        if record is None:
            raise DiskIndexDamaged(f"frame {place.frame_index} does not match the index entry of session {session!r}")
        return record

    def _states(self, asked: list[SessionStateQuery], now_us: int, index: PartitionIndex, read: ReadRecord) -> list[Any]:
        limits = self._limits
        now_us = max(now_us, index.recent.last_stored_at_us)
        renew = partial(CallKeys(index, read).renew, now_us=now_us, limits=limits)
        deadline = monotonic() + STATES_SLICE_S
        return index.states(asked, limits.senders_answered_max, limits.history_bytes_max, renew, lambda: monotonic() < deadline)

    def _scan(self, query: PageQuery, last: int, baseline: list[int], index: PartitionIndex, read: ReadRecord) -> list[Any]:
        partition = index.partition
        deadline = monotonic() + STATES_SLICE_S
        if partition not in self._places:
            return PageBuilder(query, lambda: True).page
        scan = PatternScan(index, read, query, baseline, lambda: monotonic() < deadline, self._excerpts)
        return scan.page(last, self._frames_in_order(partition, last))

    def _changed_sessions(self, partition: int, upto: int, above: int) -> Any:
        self._check_held(partition, upto)
        if above >= upto:
            return [[], above]
        may_continue = _size_and_time_limit(self._limits.records_sessions_max)
        return changed_sessions(above, upto, self._frames_in_order(partition, upto), may_continue)

    def _frames_among(self, partition: int, frames: range) -> Iterator[tuple[int, bytes]]:
        return ((at, self._frame(partition, at)) for at, _ in self._places[partition].among(frames))

    def _frames_in_order(self, partition: int, last: int) -> Callable[[int], bytes]:
        ahead = ReadAhead(self._journal, self._places[partition], last)
        return lambda number: ahead.take(number) or self._frame(partition, number)

    def _recall_many(self, wanted: Sequence[Any], index: PartitionIndex, read: ReadRecord) -> list[list[Numbered]]:
        found: list[list[Numbered]] = []
        size_bytes = 0
        for session, sender_id, first_n, last_n in _within_time_slice(wanted):
            found.append(index.recall(session, sender_id, first_n, last_n, read, self._limits.history_bytes_max))
            size_bytes += sum(sum(map(len, one.bodies)) for one in found[-1] if isinstance(one, Run))
            if size_bytes >= RECALLS_BYTES_TARGET:
                break
        return found

    def _pages_of(
        self, wanted: Sequence[wire.PageRange], target_bytes: int, index: PartitionIndex, read: ReadRecord
    ) -> list[wire.HistoryPage]:
        """Build the PAGES response. It ends with the page that reaches the target, and is no larger than one long page."""
        pages: list[wire.HistoryPage] = []
        used_bytes, most_bytes = 0, self._limits.history_bytes_max
        for session, after, limit, size_bytes, with_bodies in _within_time_slice(wanted):
            runs = index.runs(session, after, limit, min(size_bytes, most_bytes - used_bytes), read, with_bodies)
            pages.append(page := runs if isinstance(runs, int) else reader_batch_of(runs) if runs else None)
            if isinstance(page, wire.ReaderBatch):
                used_bytes += page.size_bytes
                page.bodies = page.bodies if with_bodies else [b""] * len(page)
            if used_bytes >= min(target_bytes, most_bytes):
                break
        return pages

    def _folds(self, partition: int, upto: int, start: str, keys_from_us: int) -> list[Any]:
        """Build the FOLDS response. A store with a single segment has nothing that folding could free."""
        places = self._places.get(partition)
        if places is None or not (closed := self._journal.closed_segments()):
            return [[], None]

        def is_closed(frame_index: int) -> bool:
            return (position := places.at(frame_index)) is not None and position.segment in closed

        def search(index: PartitionIndex, read: ReadRecord) -> list[Any]:
            by_time = RetentionSearch(places, partial(self._frame, partition), self._limits.frame_bytes_max)
            keys_upto = cache(partial(by_time.older_than, keys_from_us, upto))
            deadline = monotonic() + FOLDS_SLICE_S
            if not start:
                self._backlog.sweep_began(partition, self._journal.bytes_written)
            released_upto = partial(CallKeys(index, read).released_upto, over_us=keys_from_us)
            found = FoldSearch(index, read, keys_upto, released_upto, is_closed, lambda: monotonic() < deadline)
            folds, following = found.page(start)
            self._backlog.swept(partition, found.sessions, found.records, monotonic(), is_last=following is None)
            return [folds, following]

        response: list[Any] = self._ask(partition, upto, search)
        return response

    def _old(self, index: PartitionIndex, upto: int, before_us: int, bytes_max: int, shape: list[Any]) -> int:
        """Build the OLD response: the last frame that the retention rule identified by `shape` may remove."""
        partition = index.partition
        floor = index.watermarks.without_spared().upto_of(shape)
        if upto <= floor:  # This includes a partition that has no frames yet.
            return floor
        expired = self._expired.get((partition, len(shape)))
        if expired is None:
            places = self._places[partition]
            frame_bytes_max = self._limits.frame_bytes_max
            expired = RetentionSearch(places, partial(self._frame, partition), frame_bytes_max)
            self._expired[partition, len(shape)] = expired
        return expired.upto(floor, upto, before_us, bytes_max)

    def _read(self, partition: int, index: int, read: Callable[[], bytes]) -> bytes:
        try:
            return read()
        except Corrupt as error:
            self._found_bad(partition, index, str(error))
            raise

    def _outline(self, partition: int, index: int, crc: int) -> list[Any]:
        """Build the OUTLINE response: what this store still knows about a frame whose bytes all stores have lost."""
        state = self._held.state.partition(partition)
        is_held = state.crc_at(index) == crc
        before = state.crc_below(index) if is_held else state.crc_at(index - 1)
        if (link := state.link_at(index)) is not None and link.first < link.last:  # The store can rebuild its own span.
            return [None, False, [] if link.last == index in state.bad else None]
        known = self._indexes.known(partition)
        return [before, is_held, known.outline(index) if known is not None else None]

    def _frames(self, partition: int, first: int, last: int) -> list[bytes]:
        """Return the frames from `first` to `last`, stopping at `frame_bytes_max` or at the first missing frame."""
        frames: list[bytes] = []
        size = 0
        places = self._places.get(partition)
        if places is None:
            return frames
        ahead = ReadAhead(self._journal, places, last)
        index = max(1, first)
        while index <= last and (position := places.at(index)) is not None:
            size += position.size
            if frames and size > self._limits.frame_bytes_max:
                break
            frames.append(frame := ahead.take(index) or self._frame(partition, index))
            index = last_index_of(frame, index) + 1
        return frames


def read_if_awaited(read: Callable[[], Any], asker: Connection, timeout_s: float) -> Callable[[], Any]:
    """Return a function that serves a read which has just arrived, or raises `Unavailable` if it is abandoned."""
    deadline = monotonic() + timeout_s

    def checked() -> Any:
        if asker.closed or monotonic() > deadline:
            raise Unavailable("this store is overloaded: ask again")
        return read()

    return checked


class ReadAhead:
    """Reads frames sequentially. Nearby frames are fetched in a single read, which is ten times faster."""

    def __init__(self, journal: Journal, places: FramePositions, upto: int = 0) -> None:
        self.upto = upto  # The last frame that may be read.
        self._journal = journal
        self._places = places
        self._frames: dict[int, bytes] = {}
        self._read_upto = 0

    def take(self, index: int) -> bytes | None:
        """Return the frame at `index`, or None if the batched read has failed, and the caller must read it alone."""
        if index > self._read_upto and (row := self._places.row(index, self.upto, READ_AHEAD_BYTES)):
            self._read_upto = index + len(row) - 1
            positions, indexes = zip(*sorted(zip(row, count(index))), strict=True)
            with contextlib.suppress(Corrupt):
                self._frames = dict(zip(indexes, self._journal.read_row(positions), strict=True))
        return self._frames.pop(index, None)


def _within_time_slice[Query](sessions: Sequence[Query]) -> Iterator[Query]:
    """Yield session queries until the time slice ends, so that other requests get their turn. Always yield the first query."""
    deadline = monotonic() + STATES_SLICE_S
    for k, session in enumerate(sessions):
        if k and monotonic() >= deadline:
            return
        yield session


def _size_and_time_limit(bound: int) -> Callable[[int], bool]:
    deadline = monotonic() + STATES_SLICE_S
    return lambda size: size < bound and monotonic() < deadline
