"""Stores what a partition's calls emit (``commits.event_log``). Each attempt that emits has a writer.

- A writer reads its call's stored events, and then writes one record at a time, with all that was emitted meanwhile.
- *Events first.* A commit is written only once all that its call has emitted before it is stored. If that was `CHECK_S` ago,
  the writer first looks for another worker's records, which count as a conflict.
- *Checks.* Before its first record, after a conflict and every `CHECK_S`, a writer makes sure that no other worker has taken
  over.
- If its call has stored events, a writer stores a record even without events, so that a former worker's next one conflicts.
- *Conflicts.* A conflict means that another worker writes too, as after this one was frozen. The writer then has its call
  commit, so that one of the two attempts is outdated, and starts again with the attempt's actions. It forgets those of
  committed steps.
- *Stale events.* An attempt that follows a crash, a failure or a signal has a writer even if it emits nothing, because it may
  have to discard.
"""

import asyncio
import secrets
import threading
from collections.abc import Awaitable, Callable, Iterable, Iterator
from contextlib import aclosing, suppress
from contextvars import Context
from functools import partial
from typing import Final, Protocol

from trilogue.actors.protocol.errors import HistoryTrimmed, Unavailable
from trilogue.actors.protocol.format.handler_sessions import plain_name
from trilogue.actors.protocol.limits import Limits
from trilogue.actors.runtime.tasks import Tasks
from trilogue.client.commit_io.event_reader import last_before, pages, record_at
from trilogue.client.commit_io.partition_io import PartitionAccess
from trilogue.commits.commit import GroupSessionNames
from trilogue.commits.event_log import CountingEvents, EventGroup, EventRecord, events_of, record_of
from trilogue.durable.handlers.emitting import Action, Emitter, EmitterHost, Ended, EventLedger, event_bytes_max
from trilogue.durable.workers.rules.effects import CallHandlerEffect, Claiming, HandledSession
from trilogue.durable.workers.rules.phases import Phase

CHECK_S: Final = 0.5
HISTORY_UNPRUNED_MAX: Final = 256
GROUP_OVERHEAD_BYTES: Final = 96
ITEM_OVERHEAD_BYTES: Final = 5
_CLAIMS_FIRST: Final = Claiming.FIRST  # A global is faster to read than an enum's attribute.


class WritersHost(Protocol):
    limits: Limits
    tasks: Tasks
    token: bytes

    async def in_partition_of[T](self, session: str, work: Callable[[PartitionAccess, GroupSessionNames], Awaitable[T]]) -> T:
        """Retry `work` in the session's current partition until the system responds."""


def may_have_stale_events(effect: CallHandlerEffect) -> bool:
    """Return whether an earlier attempt at the call's first event may have emitted what this one will not (*stale events*)."""
    commit = effect.commit
    if commit.steps:
        return commit.suspension is None or bool(commit.signals)
    return commit.claim is not None or commit.parked is not None or effect.handled.tries > 0 or effect.claiming is _CLAIMS_FIRST


class EventWriters:
    """The writers of one partition. `by_session` has each session's newest writer, until that is done."""

    def __init__(self, host: WritersHost, names: GroupSessionNames) -> None:
        self.by_session: dict[str, EventWriter] = {}
        self.host = host
        self.names = names
        self.loop = asyncio.get_running_loop()
        self.is_closed = False
        self._lock = threading.Lock()

    def emitter_of(self, call: EmitterHost, effect: CallHandlerEffect, seq: int) -> Emitter:
        """Return the emitter of the attempt at the call `seq`, and start its writer if it has none. Any thread may ask."""
        session = effect.handled.session
        with self._lock:
            writer = self.by_session.get(session)
            if writer is None or writer.call is not call:
                writer = self.by_session[session] = EventWriter(self, call, effect, seq, writer)
                self.loop.call_soon_threadsafe(writer.start, context=Context())
            return writer.emitter

    def remove(self, session: str, writer: EventWriter) -> None:
        with self._lock:
            if self.by_session.get(session) is writer:
                del self.by_session[session]

    def abandon(self, session: str) -> None:
        """Stop the session's writer, because its attempt will not commit."""
        if (writer := self.by_session.get(session)) is not None:
            writer.abandon()

    def close(self) -> None:
        self.is_closed = True
        for session in [*self.by_session]:
            self.abandon(session)


class EventWriter:
    """Stores the events of one attempt at the call `seq`, once the writer `before` it is done."""

    def __init__(
        self, writers: EventWriters, call: EmitterHost, effect: CallHandlerEffect, seq: int, before: EventWriter | None
    ) -> None:
        self.call = call
        self.emitter = Emitter(call)
        self._has_work = asyncio.Event()
        self.emitter.wake = partial(writers.loop.call_soon_threadsafe, self._has_work.set)
        self._writers = writers
        self._host = writers.host
        self._handled: HandledSession = effect.handled
        self._before = before
        self._is_done = asyncio.Event()
        self._is_abandoned = False
        self._commits: list[Callable[[], object]] = []
        session = "" if plain_name(self._handled.session) is self._handled.session else self._handled.session
        self._record = EventRecord(seq, effect.commit.cursor, seq, secrets.token_bytes(8), session=session)
        self._head = 0  # The number of the last record.
        self._checked_s: float | None = None
        self._ledger: EventLedger | None = None
        self._counting = CountingEvents()
        self._history: list[Action] = []  # What the attempt has done, for starting again after a conflict.
        self._prune_at = HISTORY_UNPRUNED_MAX
        self._is_claiming = False

    def start(self) -> None:
        self._host.tasks.spawn(self._run(), "trilogue-events")

    def then(self, write_commit: Callable[[], object], *, is_claim: bool) -> None:
        """Write a commit after its events. If the writer gives up, its number is taken, so writing only reports that."""
        if is_claim and self._is_claiming:
            write_commit()
            return
        self._commits.append(write_commit)
        self._has_work.set()

    def abandon(self) -> None:
        """Write nothing more. A write that is under way still ends before the next writer begins."""
        self._is_abandoned = True
        self.emitter.close()
        self._has_work.set()
        if self._before is not None:
            self._before.abandon()

    async def _run(self) -> None:
        if self._before is not None:
            await self._before._is_done.wait()
            self._before = None
        while not self._is_stopped:
            self._has_work.clear()
            is_last, commits = self.emitter.is_closed, len(self._commits)
            if (is_last or commits) and await self._has_rival():
                self._ledger = self._checked_s = None
            await self._store(self.emitter.take())
            if is_last:
                break
            self._release(commits)
            if commits and len(self._history) >= self._prune_at:
                self._history = [one for one in self._history if not self._is_recorded(one)]
                self._prune_at = 2 * len(self._history) + HISTORY_UNPRUNED_MAX
            await self._has_work.wait()
        self.emitter.close()
        self._writers.remove(self._handled.session, self)
        self._is_done.set()
        self._release(len(self._commits))

    @property
    def _is_stopped(self) -> bool:
        return self._is_abandoned or self._writers.is_closed

    def _release(self, commits: int) -> None:
        for _ in range(0 if self._writers.is_closed else commits):
            self._commits.pop(0)()

    async def _store(self, actions: list[Action]) -> None:
        self._history += actions
        while not self._is_stopped:
            must_fence = False
            if self._ledger is None:
                records = await self._host.in_partition_of(self._handled.session, self._read)
                self._ledger, must_fence = EventLedger(records, self.emitter.has_result), bool(records)
                self._record = self._record._replace(after=self._ledger.position)
                actions = self._history
            groups = self._ledger.apply(actions)
            self.emitter.note_size(self._ledger.events, self._ledger.size_bytes)
            if not (groups or must_fence) or await self._write(groups):
                return
            self._ledger = self._checked_s = None
            if not (self._is_stopped or self._commits):  # A commit that waits for this writer has the same effect.
                self._is_claiming = True
                await self.call.keep()
                self._is_claiming = False

    async def _has_rival(self) -> bool:
        if self._checked_s is None or self._writers.loop.time() - self._checked_s < CHECK_S:
            return False
        return await self._host.in_partition_of(self._handled.session, self._last_number) > self._head

    async def _last_number(self, access: PartitionAccess, names: GroupSessionNames) -> int:
        name = events_of(names, self._handled.session)
        return (await access.heads([name]))[name]

    def _is_recorded(self, action: Action) -> bool:
        run = None if isinstance(action, Ended) else action.run
        return run is not None and self.emitter.has_result(run.steps[0])

    async def _read(self, access: PartitionAccess, names: GroupSessionNames) -> list[EventRecord]:
        name, seq = events_of(names, self._handled.session), self._record.seq
        self._head = await self._last_number(access, names)
        after, highest = await last_before(access.history, name, seq, self._head)
        self._record = self._record._replace(highest=max(seq, highest))
        self._counting, records = CountingEvents(), list[EventRecord]()
        async with aclosing(pages(access.history, name, after, self._head)) as stored:
            async for upto, bodies in stored:
                numbered = enumerate(map(record_of, bodies), upto - len(bodies) + 1)
                records += (self._counting.add(number, record) for number, record in numbered if record.seq == seq)
        return records

    async def _write(self, groups: list[EventGroup]) -> bool:
        """Store the events, and return False if the writer must start again or has given up."""
        for some in _in_records(groups, event_bytes_max(self._host.limits)):
            append = partial(self._append, self._counting.add(self._head + 1, self._record._replace(groups=some)))
            if not await self._may_write() or not await self._host.in_partition_of(self._handled.session, append):
                return False
            self._head += 1
            self._record = self._record._replace(after=self._record.after + sum(group.events for group in some))
        return True

    async def _append(self, record: EventRecord, access: PartitionAccess, names: GroupSessionNames) -> bool:
        name = events_of(names, self._handled.session)
        if await access.write_new(name, self._head + 1, record.packed()):
            return True
        if await self._last_number(access, names) <= self._head:
            raise Unavailable(f"the events of {self._handled.session!r} were not stored")
        with suppress(HistoryTrimmed):
            return (await record_at(access.history, name, self._head + 1)).writer == record.writer
        return False

    async def _may_write(self) -> bool:
        now_s = self._writers.loop.time()
        if not self._is_stopped and (self._checked_s is None or now_s - self._checked_s >= CHECK_S):
            self._checked_s = now_s
            if not await self._host.in_partition_of(self._handled.session, self._is_current):
                self.abandon()
        return not self._is_stopped

    async def _is_current(self, access: PartitionAccess, names: GroupSessionNames) -> bool:
        """Return whether the newest commit is this worker's, or only amends the one that it knows."""
        handled, commits = self._handled, names.commits(self._handled.session)
        if (await access.heads([commits]))[commits] <= handled.number:
            return True
        number, newest = await access.newest_commit(names, handled.session)
        if number <= handled.number or (newest.claim is not None and newest.claim.token == self._host.token):
            return True
        if handled.phase is Phase.REBASING:
            raise Unavailable(f"the commit of {handled.session!r} is being loaded")
        return handled.commit is not None and newest.renamed(self._writers.names).only_amends(handled.commit)


def _in_records(groups: Iterable[EventGroup], target_bytes: int) -> Iterator[list[EventGroup]]:
    """Divide the groups among one or more records. Each exceeds `target_bytes` by at most one event."""
    record: list[EventGroup] = []
    size_bytes = 0
    for group in groups:
        first = 0
        for at, value in enumerate(group.values or [b""]):
            if size_bytes >= target_bytes:
                yield [*record, group._replace(values=group.values[first:at])] if at > first else record
                record, size_bytes, first = [], 0, at
            if at == first:
                size_bytes += GROUP_OVERHEAD_BYTES + 4 * sum(map(len, group.steps)) + ITEM_OVERHEAD_BYTES * len(group.discards)
            size_bytes += len(value) + ITEM_OVERHEAD_BYTES
        record.append(group._replace(values=group.values[first:]) if first else group)
    yield record
