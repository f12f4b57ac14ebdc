"""The client side of subscriptions, which deliver new messages as they are committed.

The program holds a `Subscription`, whose `Buffer` queues the received messages. One `PartitionReader` per partition subscribes
at the partition's SessionActor and fills the buffer.

Each session's messages are delivered in order and exactly once, across lost connections, moved partitions and divisions. A
PartitionReader resubscribes after the last seq that it received in order, drops duplicates, and buffers a bounded number of
out-of-order messages. Missing messages are fetched before any later message of the session is delivered. If they were trimmed,
the subscription raises `HistoryTrimmed` after the earlier messages: a gap is never skipped. When one PartitionReader fails
permanently, all stop, and the program gets the buffered messages and then the error.

Outstanding credit plus buffered messages never exceed `WINDOW_MESSAGES` and `WINDOW_BYTES` (plus one message), for any number
of sessions. Each PartitionReader has an equal share of these limits, but at least `SHARE_MESSAGES_MIN` and `SHARE_BYTES_MIN`.
New credit is granted whenever a quarter of a share is free, not after each message.

A session without a position (`START`) begins after its deleted messages, and has a position once a message is received. In a
mapping, which cannot leave out a position, 0 stands for `START`. With `since`, a session that has no message at or after that
time starts at its end. The time may be in the future, so new messages are dropped until the first one that is not older.

A subscription is closed when the program drops its last reference; its tasks do not keep it alive.
"""

import asyncio
import itertools
import math
import random
from collections import deque
from collections.abc import Awaitable, Callable, Iterable, Mapping
from datetime import timedelta
from functools import partial
from operator import itemgetter
from threading import get_ident
from types import TracebackType
from typing import Any

from trilogue import wire
from trilogue.actors.net.connection import Connection
from trilogue.actors.net.request_strategies import retry_until
from trilogue.actors.protocol.delivery.fan_out import MESSAGE_COST_BYTES, cost_of_messages
from trilogue.actors.protocol.errors import (
    ClientClosed,
    HistoryTrimmed,
    InvalidRange,
    ProtocolError,
    TrilogueError,
    Unavailable,
    UsageError,
)
from trilogue.actors.protocol.format.refusals import Code, error_of, is_final
from trilogue.actors.protocol.ids import check_session
from trilogue.actors.protocol.layout import Layout
from trilogue.actors.protocol.limits import EARLY_MESSAGES, SHARE_BYTES_MIN, SHARE_MESSAGES_MIN, WINDOW_BYTES, WINDOW_MESSAGES
from trilogue.actors.protocol.messages import Message
from trilogue.actors.protocol.plain_numbers import plain_number
from trilogue.actors.protocol.timing.backoff import reconnect_after_s
from trilogue.actors.runtime.tasks import Tasks
from trilogue.client import ownership
from trilogue.client.connection.links import Delivery, DeliveryListener, PartitionLink
from trilogue.client.connection.queries import START, History, Since, Start, check_after, check_since
from trilogue.client.connection.routes import Divided
from trilogue.client.outbox.sqlite_file import OutboxOnDisk
from trilogue.client.ownership import ClientOwner
from trilogue.client.reading.saved_cursors import SavedCursor

CURSOR_NAME_BYTES_MAX = 255
SYNC_BATCH_MESSAGES = 256
SYNC_PAGES_AT_ONCE = 16

type Sessions = str | Mapping[str, int | None]
type OnChange = Callable[[str], object] | None
type StartSeqs = Mapping[str, int | None]
"""Maps each session to the seq to start after, or to None for new messages only."""
type NotBefore = dict[str, int]
"""Maps sessions to the log time before which their messages are dropped."""
type Starts = Callable[[NotBefore], Awaitable[StartSeqs]]
"""A function that returns a subscription's starting seqs. For `since`, it also fills in the `NotBefore` that it is passed."""

subscription_numbers = itertools.count(1)


class RemoteSubscription:
    """One subscription at a SessionActor, which reports to `listener` and ends with its connection at the latest.

    When to grant credit and where to resubscribe is up to the listener: a `PartitionReader`, or the gateway for its rooms.
    """

    def __init__(self, link: PartitionLink, connection: Connection, listener: DeliveryListener) -> None:
        self._link = link
        self._connection = connection
        self._number = next(subscription_numbers)
        link.readers[self._number] = listener

    async def add(self, sessions: list[tuple[str, int | None]], credit: tuple[int, int], total: int = 0) -> list[int]:
        """Add sessions and credit, and return the seq after which each session starts. Deliveries may arrive before that."""

        def read(seqs: list[int]) -> list[int]:
            if len(seqs) != len(sessions):
                raise ProtocolError(f"the response to SUBSCRIBE has {str(seqs)[:80]} instead of seqs")
            return seqs

        return await self._link.ask(self._connection, read, wire.Subscribe(self._number, sessions, *credit, total))

    def grant(self, messages: int, size_bytes: int) -> None:
        self._connection.send(wire.Credit(self._number, messages, size_bytes))

    def close(self) -> None:
        self._link.readers.pop(self._number, None)
        if self._connection is self._link.connection:
            self._connection.send(wire.Unsubscribe(self._number))


class Inbox:
    """Orders and deduplicates one session's messages after seq `after`. Pure."""

    __slots__ = ("_early", "_early_messages", "_early_messages_max", "_seen_upto", "at")

    def __init__(self, after: int, early_messages_max: int) -> None:
        self.at = after  # The last delivered seq.
        self._early: dict[int, list[Message]] | None = None  # Created lazily: a client may follow 10,000 sessions.
        self._early_messages = 0
        self._early_messages_max = early_messages_max
        self._seen_upto = after

    def add(self, messages: list[Message]) -> list[Message]:
        """Add one or more consecutive messages, and return those that can now be delivered. Neither list may be changed."""
        self._seen_upto = max(self._seen_upto, messages[-1].seq)
        if messages[0].seq > self.at + 1:
            self._keep(messages)
            return []
        ready = self._deliver(messages)
        while self._early and (start := min(self._early)) <= self.at + 1:
            early = self._early.pop(start)
            self._early_messages -= len(early)
            ready = ready + self._deliver(early)
        return ready

    @property
    def missing(self) -> tuple[int, int] | None:
        """The first missing seq range as (after, upto), or None. Delivery is blocked until those messages are fetched."""
        if self._early:
            return self.at, min(self._early) - 1
        if self._seen_upto > self.at:
            return self.at, self._seen_upto
        return None

    def _deliver(self, messages: list[Message]) -> list[Message]:
        known = self.at + 1 - messages[0].seq
        self.at = max(self.at, messages[-1].seq)
        return messages[known:] if known else messages

    def _keep(self, messages: list[Message]) -> None:
        if self._early is None:
            self._early = {}
        added = len(messages) - len(self._early.get(messages[0].seq, ()))
        if 0 < added <= self._early_messages_max - self._early_messages:
            self._early[messages[0].seq] = messages
            self._early_messages += added


class PartitionReader:
    """Reads those sessions of a subscription that belong to one partition. The `run` method is its background task."""

    def __init__(self, buffer: Buffer, log: int, sessions: StartSeqs, history: History) -> None:
        self.messages = self.size_bytes = 0  # The remaining flow-control credit: how much more the SessionActor may send.
        self._buffer = buffer
        self._history = history
        self._links = history.links
        self._log = log
        self._early_max = max(EARLY_MESSAGES // len(sessions), 1)
        self._inboxes = {session: Inbox(int(at), self._early_max) for session, at in sessions.items() if at is not None}
        # Where the sessions without a position begin.
        self._starts = {session: int(at) for session, at in sessions.items() if isinstance(at, Start)}
        self._trimmed: HistoryTrimmed | None = None  # A gap at such a start, which a deletion may explain.
        # Deliveries of `after=None` sessions, buffered until the SUBSCRIBE response reports their starting seq.
        self._before: dict[str, list[list[Message]]] = {session: [] for session in sessions if session not in self._inboxes}
        self._gaps: dict[str, None] = {}  # Sessions with missing messages.
        self._remote: RemoteSubscription | None = None  # None once it has ended and must be renewed.
        self._work = asyncio.Event()

    @property
    def positions(self) -> StartSeqs:
        """Where another reader would have to continue."""
        known = {session: Start(one.at) if self._is_at_start(session) else one.at for session, one in self._inboxes.items()}
        return {**dict.fromkeys(self._before), **known}

    def give(self, messages: int, size_bytes: int) -> None:
        """Allow the SessionActor to send this many more messages and bytes (flow-control credit)."""
        if self._remote is not None and (messages > 0 or size_bytes > 0):
            messages = max(messages, 0)
            size_bytes = max(size_bytes, 0)
            self.messages += messages
            self.size_bytes += size_bytes
            self._remote.grant(messages, size_bytes)

    # ------------------------------------------------------------------ called by the link (`DeliveryListener`)

    def delivered(self, delivery: Delivery) -> None:
        session, messages, size_bytes = delivery
        self.messages -= len(messages)
        self.size_bytes -= size_bytes
        if session in self._inboxes:
            self._take(session, messages, size_bytes)
        else:
            self._before[session].append(messages)  # An unsubscribed session raises KeyError, which the link reports.

    def ended(self, code: int, text: str, *gone: Any) -> None:
        """Handle the end of the subscription at the SessionActor. Unless `code` is final, `run` resubscribes."""
        self.lost()
        if code == Code.TRIMMED:
            session, first_available = gone
            if session not in self._inboxes or type(first_available) is not int:
                raise ValueError(f"malformed TRIMMED details: {str(gone)[:80]}")
            self._on_trimmed(HistoryTrimmed(session, self._inboxes[session].at + 1, first_available))
        elif is_final(code):
            self._buffer.close(error_of(code, text))

    def changed(self, session: str) -> None:
        """Notify the program that a message of the session may have been edited."""
        if self._buffer.on_change is not None:
            self._buffer.loop.call_soon(self._buffer.on_change, session)

    def lost(self) -> None:
        self._remote = None
        self._work.set()

    # ------------------------------------------------------------------ the reader's task

    async def run(self) -> None:
        """Subscribe, and resubscribe after each failure. There is no deadline for these retries."""
        attempt = 0
        while True:
            try:
                if self._trimmed is None and await self._subscribe():
                    attempt = 0
                    await self._follow()
                if self._trimmed is not None:
                    await self._pass_deleted(self._trimmed)
                    continue
            except Unavailable:
                pass
            except Divided:
                return
            except HistoryTrimmed as trimmed:
                self._on_trimmed(trimmed)
            except TrilogueError as error:
                self._buffer.close(error)
            self.leave()
            await asyncio.sleep(reconnect_after_s(attempt, random.random()))
            attempt += 1

    def _is_at_start(self, session: str) -> bool:
        return self._starts.get(session) == self._inboxes[session].at

    def _on_trimmed(self, trimmed: HistoryTrimmed) -> None:
        if self._is_at_start(trimmed.session):
            self._trimmed = trimmed
        else:
            self._buffer.close(trimmed)

    async def _pass_deleted(self, trimmed: HistoryTrimmed) -> None:
        """Move each session that is still at its start past its deleted messages.

        If that does not move the session of `trimmed`, end the subscription with that error.
        """
        self.leave()
        extents = await self._history.extents(filter(self._is_at_start, self._starts))
        moved = {session: one.deleted_upto for session, one in extents.items() if one.deleted_upto > self._starts[session]}
        self._starts |= moved
        self._inboxes |= {session: Inbox(after, self._early_max) for session, after in moved.items()}
        self._trimmed = None
        if trimmed.session not in moved:
            self._buffer.close(trimmed)

    async def _subscribe(self) -> bool:
        """Subscribe after the last seqs that were received in order. Return False if the subscription ended meanwhile."""
        link = self._links.link(self._log)
        self._remote = remote = RemoteSubscription(link, await link.readable(math.inf), self)
        self._gaps.clear()
        for early in self._before.values():
            early.clear()
        sessions: list[tuple[str, int | None]] = [(session, inbox.at) for session, inbox in self._inboxes.items()]
        sessions += [(session, None) for session in self._before]
        sessions.sort(key=itemgetter(0))  # A store finds sessions several times as fast in the order of their names.
        self.messages = self.size_bytes = 0  # Reset the flow-control credit before `share` computes a new amount.
        self.messages, self.size_bytes = (max(each, 1) for each in self._buffer.share())
        credit = self.messages, self.size_bytes
        size = self._links.limits.subscribe_sessions_max
        for at in range(0, len(sessions), size):
            chunk = sessions[at : at + size]
            begun = await remote.add(chunk, credit, total=0 if at else len(sessions))
            if self._remote is not remote:
                return False
            for (session, after), started_after in zip(chunk, begun, strict=True):
                self.changed(session)
                if after is None:  # The starting seq is now known, so process the messages that arrived before this response.
                    self._inboxes[session] = Inbox(started_after, self._early_max)
                    for messages in self._before.pop(session):
                        self._take(session, messages)
            credit = 0, 0
        self._buffer.begun(self)
        return True

    async def _follow(self) -> None:
        while self._remote is not None:
            if not self._gaps:
                await self._work.wait()
                self._work.clear()
                continue
            session = next(iter(self._gaps))
            missing = self._inboxes[session].missing
            if missing is None:
                del self._gaps[session]
                continue
            after, upto = missing
            messages, _ = await self._history.messages(session, after, upto - after)
            if messages:
                self._take(session, messages)

    def _take(self, session: str, messages: list[Message], size_bytes: int = 0) -> None:
        inbox = self._inboxes[session]
        if ready := inbox.add(messages):
            self._links.heads.note(session, inbox.at)
            self._buffer.arrived(ready, size_bytes if size_bytes and ready is messages else cost_of_messages(ready))
        if inbox.missing is not None:
            self._gaps[session] = None
            self._work.set()

    def leave(self) -> None:
        """Unsubscribe at the SessionActor."""
        if self._remote is not None:
            self._remote.close()
        self._remote = None
        self.messages = self.size_bytes = 0


class Buffer:
    """Queues the received messages of one subscription, and grants flow-control credit for more."""

    def __init__(self, starts: Starts, history: History, tasks: Tasks, on_change: OnChange) -> None:
        self.on_change = on_change
        self.error: TrilogueError | None = None
        self.changed = asyncio.Event()  # Wakes the consumer when a message arrives or the subscription ends.
        self.started = asyncio.Event()
        self.loop = asyncio.get_running_loop()
        self.thread = get_ident()
        self.pid = ownership.pid
        self._messages: deque[Message] = deque()
        self._size_bytes = 0
        self._freed_bytes = 0  # What `take_one` has removed since the last `_top_up`.
        self._window_bytes = min(WINDOW_BYTES, history.links.limits.credit_bytes_max)
        self._readers: list[PartitionReader] = []
        self._not_before: NotBefore = {}
        self._begun: set[PartitionReader] = set()
        self._share_messages = WINDOW_MESSAGES
        self._share_bytes = self._window_bytes
        self._tasks = tasks
        self._running = [tasks.spawn(self._run(starts, history), "trilogue-subscription")]

    # ------------------------------------------------------------------ called by the consumer

    @property
    def waiting(self) -> int:
        """The number of buffered messages."""
        return len(self._messages)

    def take(self, messages_max: int) -> list[Message]:
        """Remove and return up to `messages_max` messages, and grant new flow-control credit."""
        waiting = self._messages
        if messages_max >= len(waiting):
            taken = list(waiting)
            self.drop()
        else:
            taken = [waiting.popleft() for _ in range(messages_max)]
            self._size_bytes -= cost_of_messages(taken)
        self._top_up()
        return taken

    def take_one(self) -> Message:
        """Remove and return the next message, and grant new flow-control credit."""
        message = self._messages.popleft()
        size_bytes = len(message.body) + MESSAGE_COST_BYTES if type(message) is Message else cost_of_messages([message])
        self._size_bytes -= size_bytes
        self._freed_bytes += size_bytes
        if self._freed_bytes >= self._share_bytes // 64 or not self._messages:  # A look at every reader costs more than a take.
            self._top_up()
        return message

    def close(self, error: TrilogueError | None = None) -> None:
        """Stop receiving. The consumer still gets the buffered messages, and then `error` if it is set."""
        self.error = self.error or error
        for task in self._running:
            task.cancel()
        for reader in self._readers:
            reader.leave()
        self._readers = []
        self.started.set()
        self.changed.set()

    def drop(self) -> None:
        """Discard all buffered messages."""
        self._messages.clear()
        self._size_bytes = 0

    # ------------------------------------------------------------------ called by the PartitionReaders

    def arrived(self, messages: list[Message], size_bytes: int) -> None:
        """Add these messages. The list is shared, and must not be changed."""
        if self._not_before:
            if not (messages := [*filter(self._is_due, messages)]):
                self._top_up()
                return
            size_bytes = cost_of_messages(messages)
        self._messages.extend(messages)
        self._size_bytes += size_bytes
        self.changed.set()

    def _is_due(self, message: Message) -> bool:
        if message.stored_at_us < self._not_before.get(message.session, 0):
            return False
        self._not_before.pop(message.session, None)
        return True

    def begun(self, reader: PartitionReader) -> None:
        """Record that a PartitionReader has subscribed."""
        self._begun.add(reader)
        if len(self._begun) >= len(self._readers):
            self.started.set()

    def share(self) -> tuple[int, int]:
        """Return the initial flow-control credit (messages, bytes) for a `PartitionReader` that is about to subscribe."""
        free, free_bytes = self._room()
        return min(free, self._share_messages), min(free_bytes, self._share_bytes)

    def _room(self) -> tuple[int, int]:
        messages = len(self._messages)
        size_bytes = self._size_bytes
        for reader in self._readers:
            messages += reader.messages
            size_bytes += reader.size_bytes
        readers = len(self._readers)
        messages_max = max(WINDOW_MESSAGES, readers * SHARE_MESSAGES_MIN)
        bytes_max = max(self._window_bytes, readers * SHARE_BYTES_MIN)
        return messages_max - messages, bytes_max - size_bytes

    def _top_up(self) -> None:
        self._freed_bytes = 0
        free, free_bytes = self._room()
        share = self._share_messages
        share_bytes = self._share_bytes
        if free < share // 4 and free_bytes < share_bytes // 4:
            return
        for reader in self._readers:
            messages = share - reader.messages
            size_bytes = share_bytes - reader.size_bytes
            if messages >= share // 4 or size_bytes >= share_bytes // 4:
                messages = min(messages, free)
                size_bytes = min(size_bytes, free_bytes)
                reader.give(messages, size_bytes)
                free -= max(messages, 0)
                free_bytes -= max(size_bytes, 0)

    async def _run(self, starts: Starts, history: History) -> None:
        """Resolve the starting seq of each session, and start one PartitionReader per partition."""
        try:
            sessions = await starts(self._not_before)
        except TrilogueError as error:
            self.close(error)
            return
        if not sessions:
            self.started.set()
            return
        while True:
            layout = await history.links.layout(math.inf)
            self._start_readers(sessions, layout, history)
            await history.links.after(layout)
            sessions = self._stop_readers()

    def _stop_readers(self) -> StartSeqs:
        """Stop the PartitionReaders, and return where new ones must continue."""
        for task in self._running[1:]:  # The first task is the caller.
            task.cancel()
        del self._running[1:]
        self._begun.clear()
        for reader in self._readers:
            reader.leave()
        return {session: after for reader in self._readers for session, after in reader.positions.items()}

    def _start_readers(self, sessions: StartSeqs, layout: Layout, history: History) -> None:
        groups: dict[int, dict[str, int | None]] = {}
        for session, after in sessions.items():
            groups.setdefault(layout.log_of(session), {})[session] = after
        self._share_messages = max(WINDOW_MESSAGES // len(groups), SHARE_MESSAGES_MIN)
        self._share_bytes = max(self._window_bytes // len(groups), SHARE_BYTES_MIN)
        self._readers = [PartitionReader(self, log, group, history) for log, group in groups.items()]
        self._running += [self._tasks.spawn(reader.run(), "trilogue-partition-reader") for reader in self._readers]


class Subscription:
    """Delivers each session's messages in seq order, exactly once and without gaps: ``async for message in subscription``.

    It is also an async context manager. With ``async with``, `after=None` means "from the moment the block is entered". The
    subscription waits indefinitely while the system is unreachable, and ends only on `aclose`, on closing the client, or on a
    permanent error.

    One permanent error is `HistoryTrimmed`, which means that the next message of a session was trimmed. The iteration raises it
    after all messages that were received earlier, from any session; entering the block never raises it. To continue with the
    remaining messages, subscribe again with ``after=error.first_available - 1`` for that session.

    A cancelled wait, such as ``asyncio.wait_for(anext(subscription), 1)``, consumes no message.
    """

    def __init__(
        self,
        owner: ClientOwner,
        make: Callable[[], Buffer],
        forget: Callable[[Buffer], None],
        confirm: Callable[[Message | HistoryTrimmed], asyncio.Future[None]] | None = None,
    ) -> None:
        self._owner = owner
        self._make = make
        self._forget = forget
        self._confirm = confirm
        self._buffer: Buffer | None = None
        self._closed = False

    async def __aenter__(self) -> Subscription:
        await self._start()
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        await self.aclose()

    def __aiter__(self) -> Subscription:
        return self

    async def __anext__(self) -> Message:
        buffer = self._buffer
        if buffer is None or not buffer.waiting or buffer.thread != get_ident() or buffer.pid != ownership.pid:
            buffer = await self._filled()
        return buffer.take_one()

    async def batch(self, messages_max: int = WINDOW_MESSAGES) -> list[Message]:
        """Wait for a message, then return up to `messages_max` buffered ones. Raises `StopAsyncIteration` after `aclose`.

        Use this for high throughput: a batch costs about as much as a single message.
        """
        return (await self._filled()).take(plain_number(messages_max))

    def confirm(self, message: Message | HistoryTrimmed) -> asyncio.Future[None]:
        """Mark this message and all earlier messages of its session as handled, so that the cursor continues after it.

        Pass a `HistoryTrimmed` to mark all trimmed messages as handled. The write starts immediately. Once the returned future
        is done, the cursor is on disk and the message is never redelivered under that cursor, even after a crash. Unconfirmed
        messages are redelivered, so confirm a message after handling it.

        The future can fail with `OutboxUnusable`. Raises `UsageError` if the subscription has no cursor.
        """
        self._owner.check_loop()
        if self._confirm is None:
            raise UsageError('there is nothing to confirm without a cursor: use subscribe(..., cursor="a name")')
        return self._confirm(message)

    async def aclose(self) -> None:
        """Close the subscription. Idempotent. Does nothing in a forked child, because the parent owns the subscription."""
        if self._owner.is_inherited:
            return
        self._owner.check_loop()
        self._closed = True
        if self._buffer is not None:
            self._buffer.drop()
            self._buffer.close()
            self._forget(self._buffer)

    async def _filled(self) -> Buffer:
        self._owner.check_loop()
        buffer = self._buffer
        if buffer is None:
            buffer = await self._start()
        while not buffer.waiting:
            if self._closed:
                raise StopAsyncIteration
            if buffer.error is not None:
                raise buffer.error
            buffer.changed.clear()
            await buffer.changed.wait()
        return buffer

    async def _start(self) -> Buffer:
        self._owner.check_loop()
        if self._closed:
            raise ClientClosed("this subscription was closed: call subscribe again")
        if self._buffer is None:
            self._buffer = self._make()
        await self._buffer.started.wait()
        error = self._buffer.error
        if error is not None and not self._buffer.waiting and not isinstance(error, HistoryTrimmed):
            raise error
        return self._buffer

    def __del__(self) -> None:
        buffer = self._buffer
        if buffer is not None and not self._closed and buffer.pid == ownership.pid and not buffer.loop.is_closed():
            buffer.loop.call_soon_threadsafe(buffer.close)
            buffer.loop.call_soon_threadsafe(self._forget, buffer)


class MissedMessages:
    """The async iterator of `Client.sync`. It reads through a subscription, and by history pages after `HistoryTrimmed`."""

    def __init__(
        self,
        after: dict[str, int],
        owner: ClientOwner,
        history: History,
        subscribe: Callable[[Mapping[str, int]], Subscription],
    ) -> None:
        self._at = after  # The last seq that was read in each session.
        self._heads: dict[str, int] | None = None  # The last seq to read in each unfinished session.
        self._gone: dict[str, int] = {}
        self._owner = owner
        self._history = history
        self._subscribe = subscribe
        self._pid = ownership.pid
        self._messages: Subscription | None = None
        self._is_by_pages = self._closed = False
        self._waiting: deque[Message] = deque()
        self._read_lock = asyncio.Lock()

    def __aiter__(self) -> MissedMessages:
        return self

    async def __anext__(self) -> Message:
        if not self._waiting or self._pid != ownership.pid:
            await self._fill()
        return self._waiting.popleft()

    async def batch(self) -> list[Message]:
        """Wait for a message, then return all buffered messages. Raises `StopAsyncIteration` at the end."""
        if not self._waiting or self._pid != ownership.pid:
            await self._fill()
        messages = list(self._waiting)
        self._waiting.clear()
        return messages

    async def aclose(self) -> None:
        """Stop the iteration. Does nothing in a forked child, because the parent owns the iterator."""
        if self._owner.is_inherited:
            return
        self._closed = True
        self._waiting.clear()
        if self._messages is not None:
            await self._messages.aclose()

    async def _fill(self) -> None:
        """Read until a message is buffered. At the end raise `StopAsyncIteration`, or `HistoryTrimmed` if there was a gap."""
        self._owner.check_loop()
        async with self._read_lock:
            while not self._waiting:
                if self._closed:
                    raise StopAsyncIteration
                if self._heads is None:
                    extents = await self._history.extents(self._at)
                    self._at = {session: after or extents[session].deleted_upto for session, after in self._at.items()}
                    self._heads = {session: head for session, (head, _) in extents.items() if head > self._at[session]}
                elif not self._heads:
                    if self._messages is not None:
                        await self._messages.aclose()
                    for session, first_available in self._gone.items():
                        raise HistoryTrimmed(session, self._at[session] + 1, first_available, self._gone)
                    raise StopAsyncIteration
                elif self._is_by_pages:
                    await self._read_pages(self._heads)
                else:
                    await self._follow(self._heads)

    async def _follow(self, heads: dict[str, int]) -> None:
        if self._messages is None:
            self._messages = self._subscribe({session: self._at[session] for session in heads})
        try:
            self._take(await self._messages.batch(SYNC_BATCH_MESSAGES), heads)
        except HistoryTrimmed as trimmed:
            if heads.pop(trimmed.session, None) is not None:  # Otherwise the session is already complete.
                self._gone[trimmed.session] = trimmed.first_available
            self._is_by_pages = True  # A new subscription would fail again at the next trimmed session.

    async def _read_pages(self, heads: dict[str, int]) -> None:
        some = list(itertools.islice(heads, SYNC_PAGES_AT_ONCE))
        pages = (self._history.messages(session, self._at[session], heads[session] - self._at[session]) for session in some)
        found = await asyncio.gather(*pages, return_exceptions=True)
        for session, page in zip(some, found, strict=True):
            if isinstance(page, HistoryTrimmed):
                self._gone[session] = page.first_available
                del heads[session]
            elif isinstance(page, BaseException):
                raise page
            else:
                messages, _ = page
                self._take(messages, heads)

    def _take(self, messages: Iterable[Message], heads: dict[str, int]) -> None:
        for message in messages:
            session = message.session
            seq = message.seq
            head = heads.get(session, 0)
            if seq <= head:  # Skip messages that were stored after `sync` was called.
                self._at[session] = seq
                self._waiting.append(message)
                if seq == head:
                    del heads[session]


class SubscriptionManager:
    """Creates a client's subscriptions and closes them with the client. `file` is None if there is no outbox file."""

    def __init__(self, history: History, tasks: Tasks, owner: ClientOwner, file: OutboxOnDisk | None) -> None:
        self._history = history
        self._tasks = tasks
        self._owner = owner
        self._file = file
        self._buffers: set[Buffer] = set()

    def subscribe(
        self, sessions: Sessions, after: int | None, cursor: str | None, on_change: OnChange, since: Since | None = None
    ) -> Subscription:
        """Implement `Client.subscribe`."""
        wanted, since = _checked(sessions, after), plain_number(since)
        if since is not None:
            check_since(since)
            if None in wanted.values():
                raise InvalidRange("since= must not be combined with after=None, which means new messages only")
        if cursor is None:
            return self._follow(wanted, on_change, since)
        if type(cursor) is not str or not 0 < len(cursor.encode()) <= CURSOR_NAME_BYTES_MAX:
            raise UsageError(f"cursor={cursor!r}: pass a name of 1 to {CURSOR_NAME_BYTES_MAX} bytes")
        file = self._file
        if file is None:
            raise UsageError(f"cursor={cursor!r} needs an outbox file to store it: use Client(outbox=FILE)")
        saved = SavedCursor(file, cursor, self._history)
        make = partial(self._make_buffer, partial(self._cursor_starts, saved, wanted, since), on_change)
        return Subscription(self._owner, make, self._buffers.discard, saved.confirm)

    def sync(self, cursors: Mapping[str, int]) -> MissedMessages:
        """Implement `Client.sync`."""
        if not isinstance(cursors, Mapping):
            raise UsageError("sync takes a mapping of sessions to the seqs after which to begin: write sync({'room-42': 17})")
        wanted = _checked(cursors, 0)
        begin = {session: after for session, after in wanted.items() if after is not None}
        if len(begin) < len(wanted):
            raise InvalidRange("sync needs a seq to start after for each session: 0 for all of it")
        return MissedMessages(begin, self._owner, self._history, self._follow)

    def close(self, error: TrilogueError) -> None:
        """Close all subscriptions, so that their consumers get `error`."""
        for buffer in list(self._buffers):
            buffer.close(error)
        self._buffers.clear()

    def _follow(self, sessions: StartSeqs, on_change: OnChange = None, since: Since | None = None) -> Subscription:
        starts = partial(self._starts, sessions, since)
        return Subscription(self._owner, partial(self._make_buffer, starts, on_change), self._buffers.discard)

    def _make_buffer(self, starts: Starts, on_change: OnChange) -> Buffer:
        self._owner.check_open()
        buffer = Buffer(starts, self._history, self._tasks, on_change)
        self._buffers.add(buffer)
        return buffer

    async def _starts(self, wanted: StartSeqs, since: Since | None, not_before: NotBefore) -> StartSeqs:
        """Return each session's starting seq, which `since` may move forward."""
        if since is None or not wanted:
            return wanted
        positions = await retry_until(math.inf, partial(self._history.seek, wanted, since, with_gone=True))
        not_before.update((session, one.time_us) for session, one in positions.items() if one.seq > one.last_seq)
        return {session: positions[session].start(after or 0) for session, after in wanted.items()}

    async def _cursor_starts(
        self, saved: SavedCursor, wanted: StartSeqs, since: Since | None, not_before: NotBefore
    ) -> StartSeqs:
        """Return each session's starting seq for a cursor.

        With `after=None` or a `timedelta`, the start depends on the current time. Such a start is saved in the cursor first, so
        that a crash before the program's first `confirm` skips no messages.
        """
        known = await saved.load(wanted)
        unsaved = await self._starts({name: after for name, after in wanted.items() if name not in known}, since, not_before)
        if isinstance(since, timedelta):
            await asyncio.gather(*(saved.save(session, after or 0) for session, after in unsaved.items()))
        starts = {session: known[session] if session in known else unsaved[session] for session in wanted}
        new = [session for session, after in starts.items() if after is None]
        if new:
            heads = await self._history.heads(new)
            await asyncio.gather(*(saved.save(session, head) for session, head in heads.items()))
            starts |= heads
        return starts


def _checked(sessions: Sessions, after: int | None) -> dict[str, int | None]:
    """Validate the arguments of `subscribe` and return them as a mapping. Raises `InvalidSession` or `InvalidRange`."""
    if isinstance(sessions, Mapping):
        if after != 0:
            raise InvalidRange("a mapping of starting seqs must not be combined with after=: leave after= out")
        wanted = {session: START if type(plain_number(at)) is int and at == 0 else at for session, at in sessions.items()}
    else:
        check_session(sessions)
        wanted = {sessions: after}
    for session, begin in wanted.items():
        check_session(session)
        if begin is not None and begin is not START:
            wanted[session] = check_after(begin)
    return wanted
