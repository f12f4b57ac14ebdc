"""Executes the ``dispatcher``'s effects that read, wait or tidy up, and gives it their results as inputs.

Reads are retried until the system responds. Reads of one kind are batched across sessions, and prompt sessions (``scheduler``)
have batches of their own. After a division, each read and write goes to the partition that has its session by then.
"""

import asyncio
import secrets
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from functools import partial
from itertools import takewhile
from operator import itemgetter
from typing import Any, Protocol, get_args

from trilogue.actors.protocol.delivery.shares import ALL_SHARES
from trilogue.actors.protocol.errors import HistoryTrimmed
from trilogue.actors.protocol.format.records import Run
from trilogue.actors.protocol.ids import sender_id_of
from trilogue.actors.protocol.invariants import violated
from trilogue.actors.runtime.tasks import Tasks
from trilogue.client.commit_io.chunk_io import trim_spent, write_chunks
from trilogue.client.commit_io.forgetting import delete_past
from trilogue.client.commit_io.partition_io import Partition, PartitionAccess, access_to, retry_forever
from trilogue.client.reading.bulk import SeqRange
from trilogue.commits.commit import Claim, GroupSessionNames
from trilogue.durable.bookkeeping.checkpoints import BOOKMARK_SENDER
from trilogue.durable.workers.calls.event_writers import EventWriters
from trilogue.durable.workers.failure_keeper import FailureKeeper
from trilogue.durable.workers.rules import effects
from trilogue.durable.workers.rules.dispatcher import Dispatcher
from trilogue.durable.workers.rules.effects import LoadCommitEffect, ReadMessagesEffect, RebaseEffect, SearchMessagesEffect
from trilogue.durable.workers.value_transfers import StateLoader, ValueTransfers

type _Load = LoadCommitEffect | RebaseEffect
type _Read = ReadMessagesEffect | SearchMessagesEffect


class SharedServices(Protocol):
    tasks: Tasks
    token: bytes
    states: StateLoader
    values: ValueTransfers
    failures: FailureKeeper


class _Batcher[T]:
    """Passes items to `work` in batches, with the partition that has their sessions. `work` returns how many it has processed.

    Items that arrive while `work` runs form the next batch. Each batch is sorted by session, which is the fastest order for a
    store.
    """

    def __init__(
        self, io: SessionIO, work: Callable[[list[T], PartitionAccess, GroupSessionNames], Awaitable[int]], at_once_max: int
    ) -> None:
        self._io = io
        self._work = work
        self._at_once_max = at_once_max
        self._waiting: list[tuple[str, T]] = []

    def add(self, session: str, item: T) -> None:
        if not self._waiting:
            self._io.tasks.spawn(self._run(), "trilogue-reads")
        self._waiting.append((session, item))

    async def _run(self) -> None:
        while count := len(self._waiting):
            items = sorted(self._waiting, key=itemgetter(0))
            while items:
                first, _ = items[0]
                del items[: await self._io.in_partition_of(first, partial(self._batch, items[: self._at_once_max]))]
            del self._waiting[:count]

    def _batch(self, items: list[tuple[str, T]], access: PartitionAccess, names: GroupSessionNames) -> Awaitable[int]:
        here = takewhile(lambda one: names.has(one[0]), items) if self._io.is_divided else items
        return self._work([item for _, item in here], access, names)


@dataclass(eq=False)
class SessionIO:
    """The I/O of one partition. Each input goes to the dispatcher that `_now` returns, whose clock is then up to date."""

    _access: PartitionAccess
    _names: GroupSessionNames
    _worker: SharedServices
    _dispatcher: Dispatcher
    _now: Callable[[], Dispatcher]
    _is_alive: Callable[[Claim, set[str]], bool]

    def __post_init__(self) -> None:
        self.tasks = self._worker.tasks
        self.token = self._worker.token
        self.limits = limits = self._access.limits
        self.is_marked = asyncio.Event()  # Set once `recover` has marked the gained shares.
        self.events = EventWriters(self, self._names)
        self._checks = _Batcher(self, self._check, limits.records_sessions_max)
        self._trims = _Batcher(self, self._trim, limits.trims_at_once_max)
        # These two are indexed by `HandledSession.is_prompt`.
        self._loads = [_Batcher(self, self._load, limits.records_sessions_max) for _ in (False, True)]
        self._reads = [_Batcher(self, self._read, limits.records_sessions_max) for _ in (False, True)]

    def executors(self) -> dict[type[effects.Effect], Callable[[Any], object]]:
        batched: dict[type[effects.Effect], Callable[[Any], object]] = {
            LoadCommitEffect: self._queue_load,
            RebaseEffect: self._queue_load,
            ReadMessagesEffect: self._queue_read,
            SearchMessagesEffect: self._queue_read,
            effects.CheckCommitEffect: lambda effect: self._checks.add(effect.handled.session, effect),
            effects.TrimSessionEffect: lambda effect: self._trims.add(effect.session, effect),
        }
        kinds = get_args(effects.Effect.__value__)
        return dict.fromkeys(kinds, lambda effect: self.tasks.spawn(self._do(effect), "trilogue-effect")) | batched

    @property
    def is_divided(self) -> bool:
        return self._access.links.routes.layout != self._access.layout

    def partition_of(self, session: str) -> Partition:
        if not self.is_divided:
            return self._access, self._names
        access = access_to(self._access.parts, session)
        return access, access.names_of(self._names.group)

    async def in_partition_of[T](self, session: str, work: Callable[[PartitionAccess, GroupSessionNames], Awaitable[T]]) -> T:
        return await self._access.links.across(lambda _: retry_forever(partial(work, *self.partition_of(session))))

    async def is_newest(self, handled: effects.HandledSession) -> bool:
        heads = await self.in_partition_of(handled.session, lambda access, names: access.heads([self._commits(handled, names)]))
        return max(heads.values()) <= handled.number

    def _commits(self, handled: effects.HandledSession, names: GroupSessionNames) -> str:
        return handled.name if names is self._names else names.renamed(handled.name)

    # ------------------------------------------------------------------ effects that have a task each

    async def _do(self, effect: effects.Effect) -> None:
        access, now, dispatcher, keeper = self._access, self._now, self._dispatcher, self._worker.failures
        match effect:
            case effects.DelayEffect(handled, ms):
                await asyncio.sleep(ms / 1000)
                now().delay_ended(handled)
            case effects.DeletePastEffect(handled, cursor, number):
                delete = partial(delete_past, session=handled.session, cursor=cursor, number=number)
                await self.in_partition_of(handled.session, delete)
                now().past_deleted(handled)
            case effects.LoadLogEffect(handled):
                loaded = await self.in_partition_of(handled.session, partial(self._worker.states.load_log, effect))
                now().log_loaded(effect, loaded)
            case effects.WriteChunksEffect(handled, number, write):
                session = handled.session
                seqs = await write_chunks(*self.partition_of(session), session, number, write.appends, retry_forever)
                now().chunks_written(effect, seqs)
            case effects.WriteValuesEffect(handled, values):
                await self._worker.values.write(values, handled.sender)
                now().values_written(handled)
            case effects.TrimLogsEffect(handled):
                await self.in_partition_of(handled.session, partial(trim_spent, session=handled.session))
                now().logs_trimmed(handled)
            case effects.KeepFailureEffect(handled):
                note = await self.in_partition_of(handled.session, partial(keeper.keep, effect))
                now().failed_calls.kept(effect, note)
            case effects.CloseFailuresEffect(handled):
                await keeper.close(effect, access.parts)
                now().failed_calls.closed(handled)
            case effects.PublishNoteEffect(handled):
                await self.in_partition_of(handled.session, partial(keeper.publish, effect))
                now().failed_calls.published(effect)
            case effects.FindChainEffect(handled):
                found = await self.in_partition_of(handled.session, partial(keeper.find, effect))
                now().failed_calls.chain_found(effect, found)
            case effects.ReadFramesEffect():
                upto, runs = await retry_forever(partial(access.frames, *effect, dispatcher.progress.started))
                now().frames_read(effect, upto, runs)
            case effects.LoadCheckpointEffect(session=session):
                [newest] = await retry_forever(partial(access.newest, [session]))
                now().progress.checkpoint_loaded(effect, *newest)
            case effects.LoadAlarmsEffect():
                span, alarms = await retry_forever(partial(access.alarms, self._names, *effect))
                upto = await retry_forever(access.committed) if alarms and dispatcher.shares != ALL_SHARES else 0
                now().progress.alarms_loaded(effect, span, alarms, upto)
            case effects.WriteBookmarksEffect(span=span, bodies=bodies):
                sender_id = sender_id_of(BOOKMARK_SENDER, secrets.token_hex(16))
                outcome = await retry_forever(partial(access.write_run, self._names.alarms(span), sender_id, 1, bodies))
                now().progress.bookmarks_written(effect, not outcome.code)
            case _:
                violated("each effect has an executor")

    # ------------------------------------------------------------------ batched effects

    def _queue_load(self, effect: _Load) -> None:
        if isinstance(effect, LoadCommitEffect):
            self.events.abandon(effect.handled.session)
        self._loads[effect.handled.is_prompt].add(effect.handled.session, effect)

    def _queue_read(self, effect: _Read) -> None:
        self._reads[effect.handled.is_prompt].add(effect.handled.session, effect)

    async def _load(self, loads: list[_Load], access: PartitionAccess, names: GroupSessionNames) -> int:
        heads = await access.heads(one.handled.session for one in loads if isinstance(one, LoadCommitEffect) and one.with_head)
        newest = await access.newest([self._commits(one.handled, names) for one in loads])
        await self.is_marked.wait()  # No handler may run before its share is marked as taken over.
        for one, (number, body) in zip(loads, newest, strict=True):
            if isinstance(one, RebaseEffect):
                self._now().rebase(one, number, body)
            else:
                self._now().loaded(one.handled, number, body, heads.get(one.handled.session, 0))
        return len(loads)

    async def _check(self, checks: list[effects.CheckCommitEffect], access: PartitionAccess, names: GroupSessionNames) -> int:
        groups = await access.workers() if any(one.claim for one in checks) else {}
        connected = {worker for workers in groups.values() for worker in workers}
        commits = [self._commits(one.handled, names) for one in checks]
        heads = await access.heads(commits)
        for one, name in zip(checks, commits, strict=True):
            self._now().checked(one, heads[name], one.claim is not None and self._is_alive(one.claim, connected))
        return len(checks)

    async def _read(self, reads: list[_Read], access: PartitionAccess, _: GroupSessionNames) -> int:
        found = await access.read([SeqRange(one.handled.session, one.after, one.upto) for one in reads])
        ranges = [one if runs else await self._to_end_of_trim(one) for one, runs in zip(reads, found, strict=False)]
        gaps = (
            one for one, runs in zip(ranges, found, strict=True) if isinstance(one, ReadMessagesEffect) and _has_gap(one, runs)
        )
        extents = await self._extents(access, [one.handled for one in gaps])
        for effect, runs in zip(ranges, found, strict=True):
            if isinstance(effect, SearchMessagesEffect):
                self._now().failed_calls.searched(effect, runs)
            else:
                head, passed = extents.get(effect.handled.session, (0, 0))
                self._now().read(effect, runs, passed, head)
        return len(found)

    async def _extents(self, access: PartitionAccess, sessions: list[effects.HandledSession]) -> dict[str, tuple[int, int]]:
        """Return each session's last seq, and the seq up to which its missing messages are skipped without being reported."""
        extents = await access.history.extents(one.session for one in sessions)
        passed = {session: extent.deleted_upto for session, extent in extents.items()}
        if (progress := self._dispatcher.progress).accepts_gaps:
            new = [one.session for one in sessions if one.is_new and one.handler.runner is None]
            for session, head in zip(new, await access.heads_at(new, progress.started), strict=True):
                passed[session] = max(passed[session], head)
        return {session: (extent.last_seq, passed[session]) for session, extent in extents.items()}

    async def _to_end_of_trim(self, read: _Read) -> _Read:
        """Extend a read that found only trimmed messages to the end of the trimmed range.

        This avoids skipping millions of trimmed messages one page at a time.
        """
        try:
            if read.upto < read.handled.head:
                await self._access.parts.history.page(read.handled.session, read.upto, 1)
        except HistoryTrimmed as trimmed:
            return read._replace(upto=max(read.upto, min(trimmed.first_available - 1, read.handled.head)))
        return read

    async def _trim(self, trims: list[effects.TrimSessionEffect], *_: object) -> int:
        await asyncio.gather(*(self._access.history.trim(*one) for one in trims), return_exceptions=True)
        return len(trims)


def _has_gap(read: ReadMessagesEffect, runs: list[Run]) -> bool:
    """Return whether the next message to handle is gone. `runs` is the result of the read."""
    commit = read.handled.commit
    return commit is not None and (not runs or runs[0].first_seq > commit.cursor + 1)
