"""An agent's conversation thread, which is a list of records in one session.

Records can have any size. They are written with `Client.write`, and read newest first.

- A *writer* is one agent run or SDK session. A writer may append in two cases: the thread is unchanged since the writer read
  it, or the thread ends with the writer's own message.
- A record consists of one or more consecutive messages. It takes effect when its last message is stored.
- A record may replace all earlier records. The earlier records are then trimmed. Readers stop at the replacing record, so they
  ignore the earlier records even if a crash prevents the trim.
- A message's body is the msgpack array `[format, *RecordPart]`, with the lowest format version that can hold the record.
  Messages whose sender is not `SENDER` are ignored.
- A record's id begins with its `AppendKey`, if it has one. The rest is random, because an attempt may leave some of its parts.

In a handler's own code, reads and writes are steps:

- A read records only where the thread ended, and a replay reads up to there. If that is trimmed, it gets the current records.
- An append has a key, so it is stored once even if its step is repeated.
- A recorded read cannot be brought up to date. So after the handler has failed, its next attempt appends behind other writers.
- A replay need not reach the reads and the replacing appends, because the SDK skips a compaction after a recorded response.
"""

import asyncio
import contextlib
import secrets
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine
from dataclasses import dataclass, field
from functools import lru_cache, partial
from itertools import count, takewhile
from typing import Any, Final, NamedTuple
from weakref import WeakKeyDictionary

import msgpack

from trilogue.client import Client, ConflictingRetry, HistoryTrimmed, NewerFormat, NumberTooHigh, SyncClient, Unavailable, sync
from trilogue.durable.agents.runs import digest, step
from trilogue.durable.handlers.context import Context
from trilogue.durable.replay.loop_hooks import running_context
from trilogue.durable.replay.once import OwnWork, Steps

FORMAT = 2  # The newest format that this code reads. ``checkpoint_entries`` describes the difference from format 1.
SENDER = "trilogue-agents"
PART_BYTES_MAX = 512 * 1024
PAGE_MESSAGES_MAX = 64
WRITE_ATTEMPTS_MAX = 3  # Each attempt lasts until the client's request deadline.
NEVER_N = 2**62
type Take[T] = Callable[[AsyncIterator[ThreadRecord]], Awaitable[T]]


class View(NamedTuple):
    """What an agent run has seen of a thread. An append uses it to detect conflicts.

    `writer` is the run's id, and `n` is the last message number that the run has read. With `n=None` no append conflicts.
    """

    writer: str
    n: int | None
    exact: bool = False  # If true, any message after `n` is a conflict, even one from this writer.


class AppendKey(NamedTuple):
    """Makes an append idempotent. `after_n` is a message number from before its first attempt."""

    text: str
    after_n: int


class RecordSpan(NamedTuple):
    first: int
    last: int


class RecordPart(NamedTuple):
    record_id: str
    writer: str
    mark: str
    replaces: bool
    place: int
    places: int
    data: bytes


class ThreadRecord(NamedTuple):
    """A decoded record.

    Each `Thread.append` may pass a sort key, such as a checkpoint id. `mark` is the highest key of this and all earlier
    records. So a backward search for a key can stop at the first record whose `mark` is lower.
    """

    span: RecordSpan
    n: int  # The number of the record's last message.
    writer: str
    mark: str
    replaces: bool
    value: Any
    id: str


class ThreadHead(NamedTuple):
    """The last message of an agent's conversation thread. `seq` is 0 if the thread has no stored message."""

    n: int = 0
    seq: int = 0
    writer: str = ""
    mark: str = ""


class Thread:
    """An agent's conversation thread.

    Use it in the client's event loop. Only the thread's last message is cached, and that cache may be stale.
    """

    def __init__(self, client: Client, session: str) -> None:
        self._client = client
        self.session = session
        self._end: ThreadHead | None = None
        self._write_lock = asyncio.Lock()

    async def read[Result](self, take: Callable[[AsyncIterator[ThreadRecord]], Awaitable[Result]]) -> tuple[Result, int]:
        """Pass the records to `take`, newest first.

        Return the result of `take`, and the thread's last message number, from which the caller can build a `View`.
        """
        result, end = await self.read_at(None, take)
        return result, end.n

    async def read_at[Result](
        self, seq: int | None, take: Callable[[AsyncIterator[ThreadRecord]], Awaitable[Result]]
    ) -> tuple[Result, ThreadHead]:
        """Like `read`, but begin at `seq`, unless that is None or trimmed."""
        if seq is not None:
            with contextlib.suppress(HistoryTrimmed):
                return await take(self._records(seq)), ThreadHead(seq=seq)
        while True:
            end = self._end = await self._find_end()
            with contextlib.suppress(HistoryTrimmed):  # The thread was replaced meanwhile, so read it again.
                return await take(self._records(end.seq)), end

    async def record_at(self, span: RecordSpan) -> ThreadRecord | None:
        """Return the record in the seq range `span`, or None if any of its messages was trimmed."""
        with contextlib.suppress(HistoryTrimmed):
            async for record in self._records(span.last, max(span.first - 1, 0)):
                return record
        return None

    async def has(self, seq: int) -> bool:
        try:
            return bool(await self._client.history(self.session, seq - 1, 1))
        except HistoryTrimmed:
            return False

    async def append(
        self,
        value: object,
        view: View | None,
        *,
        mark: str = "",
        replaces: bool = False,
        version: int = 1,
        key: AppendKey | None = None,
    ) -> ThreadRecord:
        """Store a record, or raise `ConflictingRetry`. Without a `view`, append as the previous record's writer."""
        data = msgpack.packb(value)
        pieces = [data[at : at + PART_BYTES_MAX] for at in range(0, len(data), PART_BYTES_MAX)]
        async with self._write_lock:
            while key is None or (record := await self._stored_with(key)) is None:
                end = await self._end_for(view, is_fresh=key is not None)
                record_id = new_id() if key is None else key.text + new_id()
                part = RecordPart(record_id, (view or end).writer, max(mark, end.mark), replaces, 0, len(pieces), b"")
                self._end = None
                with contextlib.suppress(ConflictingRetry):
                    parts = (part._replace(place=k, data=one) for k, one in enumerate(pieces))
                    seqs = [await self._write(end.n + 1 + one.place, version, one) for one in parts]
                    self._end = ThreadHead(end.n + len(seqs), seqs[-1], part.writer, part.mark)
                    span = RecordSpan(seqs[0], seqs[-1])
                    record = ThreadRecord(span, self._end.n, part.writer, part.mark, replaces, value, record_id)
                    break
        assert record is not None
        if replaces:
            await self._client.trim(self.session, before=record.span.first)
        return record

    async def _stored_with(self, key: AppendKey) -> ThreadRecord | None:
        async def search(records: AsyncIterator[ThreadRecord]) -> ThreadRecord | None:
            async for record in records:
                if record.n <= key.after_n:
                    break
                if record.id.startswith(key.text):
                    return record
            return None

        found, self._end = await self.read_at(None, search)
        return found

    async def _end_for(self, view: View | None, *, is_fresh: bool) -> ThreadHead:
        """Return the end to append at. With `is_fresh`, that is the cached one, up to which the caller has just searched."""

        def admits(end: ThreadHead) -> bool:
            return view is None or view.n in (None, end.n) or (view.writer == end.writer and not view.exact)

        end = self._end if self._end and (is_fresh or admits(self._end)) else await self._find_end()
        if not admits(end):
            text = f"another writer has changed {self.session!r} since this one read it"
            raise ConflictingRetry(f"{text}: this step was not stored. Run the turn again")
        return end

    async def _write(self, n: int, version: int, part: RecordPart) -> int:
        body = msgpack.packb([version, *part])
        for _ in range(WRITE_ATTEMPTS_MAX - 1):
            with contextlib.suppress(Unavailable):
                return (await self._client.write(self.session, body, n=n, sender=SENDER)).seq
        try:
            return (await self._client.write(self.session, body, n=n, sender=SENDER)).seq
        except Unavailable as error:
            text = f"the system does not respond, and this step of {self.session!r} may be stored"
            raise Unavailable(f"{text}: see `trilogue status`, and read the thread before you repeat it") from error

    async def _find_end(self) -> ThreadHead:
        n = 0
        seen = 0
        while (head := (await self._client.heads([self.session]))[self.session]) != seen:
            with contextlib.suppress(HistoryTrimmed):
                async for last_n, seq, part in self._parts(head):
                    return ThreadHead(last_n, seq, part.writer, part.mark)
            try:  # All messages are trimmed. To learn the next number, send a write that is certain to be refused.
                await self._client.write(self.session, b"", n=NEVER_N, sender=SENDER)
            except NumberTooHigh as refusal:
                n = refusal.expected - 1
                seen = head
        return ThreadHead(n)

    async def _records(self, head: int, after: int = 0) -> AsyncIterator[ThreadRecord]:
        record_id = ""
        pieces: list[bytes] = []
        last_n = 0
        last_seq = 0
        async for n, seq, part in self._parts(head, after):
            if part.record_id != record_id:
                record_id = part.record_id
                pieces = []
                last_n = n
                last_seq = seq
            pieces.append(part.data)
            if len(pieces) == part.places:
                value = msgpack.unpackb(b"".join(reversed(pieces)))
                yield ThreadRecord(RecordSpan(seq, last_seq), last_n, part.writer, part.mark, part.replaces, value, record_id)
                if part.replaces:
                    return

    async def _parts(self, head: int, gone: int = 0) -> AsyncIterator[tuple[int, int, RecordPart]]:
        """Yield (n, seq, part) for the seqs from `head` back to `gone` + 1. Raises `HistoryTrimmed` if `head` was trimmed."""
        upto = head
        page_messages = 1
        while upto > gone:
            after = max(upto - page_messages, gone)
            try:
                page = await self._client.history(self.session, after, upto - after)
            except HistoryTrimmed as trimmed:
                if (gone := trimmed.first_available - 1) >= head:
                    raise
                continue
            for message in reversed(page):
                if message.sender == SENDER:
                    version, *fields = msgpack.unpackb(message.body)
                    if version not in range(1, FORMAT + 1):
                        raise NewerFormat(f"a newer trilogue has written {self.session!r}: upgrade this one")
                    yield message.n, message.seq, RecordPart(*fields)
            upto = after
            page_messages = min(4 * page_messages, PAGE_MESSAGES_MAX)


def new_id() -> str:
    return secrets.token_hex(8)


async def run_on[Result](client: Client | SyncClient, work: Callable[[Client], Coroutine[Any, Any, Result]]) -> Result:
    if isinstance(client, SyncClient):
        return await sync.with_client_async(client, work)
    return await work(client)


@dataclass
class _Progress:
    counts: Counter[str] = field(default_factory=Counter)
    n: int | None = None  # The last message number that it has recorded.
    read_attempt: int = 0  # The attempt that recorded its last read.


_progress: Final = WeakKeyDictionary[Steps, dict[str, _Progress]]()


class SteppedThread:
    def __init__(self, client: Client | SyncClient, session: str) -> None:
        self._client = client
        self._session = session
        self._thread = lru_cache(1)(partial(Thread, session=session))

    async def read[T](self, take: Take[T], writer: str) -> tuple[T, View]:
        """Return the result of `take`, and the writer's view. In a replay, the view has the recorded writer."""
        if (ctx := running_context()) is None:
            result, end = await self._read_at(None, take)
            return result, View(writer, end.n)
        results: list[T] = []

        async def record() -> list[Any]:
            result, end = await self._read_at(None, take)
            results.append(result)
            return [end.seq, end.n, writer, ctx.attempt]

        progress = self._progress_in(ctx)
        seq, n, recorded_writer, progress.read_attempt = await step(ctx, self._next_name(progress, "read"), OwnWork(record))
        progress.n = n
        return results.pop() if results else (await self._read_at(seq, take))[0], View(recorded_writer, n)

    async def append(self, value: object, view: View, *, replaces: bool) -> int:
        """Store a record, and return the number of its last message. Raises `ConflictingRetry`."""
        if (ctx := running_context()) is None:
            return await self._append(value, view, replaces, None)
        progress = self._progress_in(ctx)
        if progress.n is None:
            await self.read(_nothing, view.writer)
        if ctx.attempt > progress.read_attempt and not view.exact:
            view = view._replace(n=None)
        name = self._next_name(progress, "replace" if replaces else "append")
        key = AppendKey(digest(ctx._call.position_key(), ctx._call.event.at_us, name), progress.n or 0)
        n: int = await step(ctx, name, OwnWork(partial(self._append, value, view, replaces, key)))
        progress.n = n
        return n

    def has_replaced(self) -> bool:
        """Return whether this is a replay whose next replacing append is recorded, so that its value does not matter."""
        if (ctx := running_context()) is None:
            return False
        steps: Steps = ctx._call.steps()
        return steps.has_begun(self._name("replace", self._progress_in(ctx).counts["replace"] + 1))

    async def _read_at[T](self, seq: int | None, take: Take[T]) -> tuple[T, ThreadHead]:
        return await run_on(self._client, lambda client: self._thread(client).read_at(seq, take))

    async def _append(self, value: object, view: View, replaces: bool, key: AppendKey | None) -> int:
        stored = await run_on(self._client, lambda client: self._thread(client).append(value, view, replaces=replaces, key=key))
        return stored.n

    def _progress_in(self, ctx: Context) -> _Progress:
        steps: Steps = ctx._call.steps()
        threads = _progress.setdefault(steps, {})
        if self._session not in threads:
            threads[self._session] = _Progress()
            for action in ("read", "replace"):  # A replay need not reach these.
                for name in takewhile(steps.has_begun, map(partial(self._name, action), count(1))):
                    steps.attempt.premises.unreached.pop(name, None)
        return threads[self._session]

    def _next_name(self, progress: _Progress, action: str) -> str:
        progress.counts[action] += 1
        return self._name(action, progress.counts[action])

    def _name(self, action: str, number: int) -> str:
        return f"history {action} {number} of {digest(self._session)}"


async def _nothing(_: AsyncIterator[ThreadRecord]) -> None:
    pass
