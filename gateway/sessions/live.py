"""Serves live readers (long polls and event streams). All readers of a session share one subscription.

A reader holds only its offset. It fetches the next page when its socket has room, from the cache of recent messages or else
from a store. A slow reader therefore builds no queue and delays no other reader. Waking a task costs more than a small write,
so the event for the readers that are up to date is encoded once, and is written for them if their sockets have room.

After an edit in the session, the messages cached before it are no longer served, because they may be outdated. A subscription
outlives its last reader for a while, because long polls reconnect at once. Each reader is woken every `sse_comment_ms` to send
a keep-alive, in batches that are spread over that interval.
"""

import asyncio
import contextlib
import math
from collections.abc import Callable, Iterator
from functools import partial
from itertools import cycle
from typing import Final

from trilogue.actors.net.request_strategies import retry_until
from trilogue.actors.protocol.delivery.fan_out import cost_of_messages
from trilogue.actors.protocol.errors import HistoryTrimmed, TrilogueError
from trilogue.actors.protocol.limits import Limits
from trilogue.actors.protocol.messages import Message
from trilogue.actors.protocol.sequencing.mutations import MutationResult
from trilogue.actors.runtime.tasks import Tasks
from trilogue.client import Client
from trilogue.client.direct.mutation_requests import MutationSender
from trilogue.gateway.auth.access import is_call
from trilogue.gateway.heavy_work import INLINE_S_MAX
from trilogue.gateway.sessions.streams import StreamPage, StreamReadQuery, control_event, data_event, encoding_s, with_restore

NEWS_BYTES_MAX: Final = 16 * 1024


class LiveReader:
    """An HTTP request that waits for new messages (a long poll or an event stream), until `is_over` is set."""

    __slots__ = ("_woken", "is_over", "write_news")

    def __init__(self) -> None:
        self.is_over = False
        self.write_news: Callable[[], bool] | None = None  # Set while the reader is idle. False means that it must be woken.
        self._woken: asyncio.Future[None] | None = None

    def wait(self) -> asyncio.Future[None]:
        """Return a future that completes when the session may have new messages or a new state."""
        self._woken = asyncio.get_running_loop().create_future()
        return self._woken

    async def pause(self, seconds: float) -> None:
        if seconds:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(seconds):
                    while not self.is_over:
                        await self.wait()

    def wake(self) -> None:
        if self._woken is not None and not self._woken.done():
            self._woken.set_result(None)

    def end(self, *_: object) -> None:
        self.is_over = True
        self.wake()


class FollowedSession:
    def __init__(self, state: MutationResult, bytes_max: int) -> None:
        self.state, self.readers = state, set[LiveReader]()
        self.was_used = True
        self._bytes_max = bytes_max
        self._newest: list[Message] = []
        self._bytes = 0
        self._edited_upto = state.head
        self._events: dict[str, tuple[tuple[int, ...], bytes]] = {}  # view -> (cache key, last encoded event)
        self._news: dict[tuple[object, ...], tuple[StreamPage, bytes] | None] = {}  # The results of `news`, in one delivery.

    def merge(self, state: MutationResult) -> None:
        """Update the cached session state with a higher head or revision from `state`, which may itself be outdated."""
        known, head = self.state, max(state.head, self.state.head)
        if state.properties.revision > known.properties.revision:
            self.clear_cache()
            self._edited_upto = head
            self._set_state(state._replace(head=head))
        elif head > known.head:
            self._set_state(known._replace(head=head))

    def add(self, messages: list[Message]) -> None:
        if self._bytes > self._bytes_max or (self._newest and self._newest[-1].seq + 1 != messages[0].seq):
            self.clear_cache()
        self._newest += [one for one in messages if one.seq > self._edited_upto]
        self._bytes += cost_of_messages(messages)
        self.merge(self.state._replace(head=messages[-1].seq))

    def clear_cache(self) -> None:
        self._newest = []
        self._bytes = 0
        self._events = {}

    def has_news(self, page: StreamPage) -> bool:
        return self.state.head > page.upto or self.state.properties.revision > page.state.properties.revision

    def after(self, seq: int, limit: int) -> list[Message]:
        """Return up to `limit` cached messages after `seq`, or [] if the next message is not cached."""
        skip = seq + 1 - self._newest[0].seq if self._newest else -1
        return self._newest[skip : skip + limit] if skip >= 0 else []

    def event(self, page: StreamPage, view: str) -> bytes:
        """Return the page as an SSE data event. The event is encoded once for all readers at the same offset."""
        if (event := self.cached_event(page, view)) is None:
            event = data_event(page, view)
            self._events[view] = _key_of(page), event
        return event

    def cached_event(self, page: StreamPage, view: str) -> bytes | None:
        key, event = self._events.get(view, (None, b""))
        return event if key == _key_of(page) else None

    def news(self, page: StreamPage, query: StreamReadQuery, cursor: int) -> tuple[StreamPage, bytes] | None:
        """Return the position and the events that follow `page`, or None unless they are a few cached, ordinary messages."""
        state, view = self.state, query.view
        if (key := (page.upto, page.state.properties, view, query.limit, cursor)) not in self._news:
            self._news[key] = None
            messages = self.after(page.upto, query.limit)
            is_whole = state.properties == page.state.properties and page.upto + len(messages) == state.head > page.upto
            is_cheap = encoding_s(state, (one.body for one in messages), view, is_event=True) <= INLINE_S_MAX
            if is_whole and is_cheap and cost_of_messages(messages) <= NEWS_BYTES_MAX and not any(map(is_call, messages)):
                page = StreamPage(state, state.head, messages)
                events = with_restore(self.event(page, view), query.restore) + control_event(page, cursor, query.restore, view)
                self._news[key] = StreamPage(state, state.head), events
        return self._news[key]

    def _set_state(self, state: MutationResult) -> None:
        self.state = state
        for reader in self.readers:
            if reader.is_over or reader.write_news is None or not reader.write_news():
                reader.wake()
        self._news.clear()


def _key_of(page: StreamPage) -> tuple[int, int, int]:
    return page.upto, len(page.messages), page.state.properties.revision


class Live:
    def __init__(self, client: Client, mutations: MutationSender, tasks: Tasks, limits: Limits) -> None:
        self._client = client
        self._mutations = mutations
        self._tasks = tasks
        self._limits = limits
        self._sessions: dict[str, tuple[FollowedSession, asyncio.Task[None]]] = {}
        self._batches = [set[LiveReader]() for _ in range(math.ceil(limits.sse_comment_ms / 1000))]
        self._next_batch = cycle(self._batches)

    @property
    def reader_count(self) -> int:
        return sum(map(len, self._batches))

    @property
    def session_count(self) -> int:
        return len(self._sessions)

    @contextlib.contextmanager
    def reading(self, session: str, state: MutationResult, reader: LiveReader) -> Iterator[FollowedSession]:
        """During the `with` block, wake `reader` whenever the session has a change that is newer than `state`."""
        followed, task = self._sessions.get(session, (None, None))
        if followed is None or task is None or task.done():
            followed = FollowedSession(state, self._limits.live_bytes_max)
            self._sessions[session] = followed, self._tasks.spawn(self._follow(session, followed), "a followed session")
        followed.merge(state)
        followed.readers.add(reader)
        try:
            yield followed
        finally:
            followed.readers.discard(reader)
            followed.was_used = True

    @contextlib.contextmanager
    def registered(self, reader: LiveReader) -> Iterator[None]:
        """Register `reader` during the `with` block, so that it is counted, woken for keep-alives and ended at shutdown."""
        batch = next(self._next_batch)
        batch.add(reader)
        try:
            yield
        finally:
            batch.discard(reader)

    def end_readers(self) -> None:
        """End all readers. Their clients reconnect, possibly to another gateway."""
        for batch in self._batches:
            for reader in batch:
                reader.end()

    async def wake_and_expire(self) -> None:
        for batch in self._batches:
            await asyncio.sleep(self._limits.sse_comment_ms / 1000 / len(self._batches))
            for reader in batch:
                reader.wake()
        for session, (followed, task) in [*self._sessions.items()]:
            if not followed.readers and not followed.was_used:
                del self._sessions[session]
                task.cancel()
            followed.was_used = False
            followed.clear_cache()

    async def _follow(self, session: str, followed: FollowedSession) -> None:
        refreshing: asyncio.Task[None] | None = None
        is_stale = False

        async def refresh() -> None:
            nonlocal is_stale, refreshing
            while is_stale:
                is_stale = False
                followed.merge(await retry_until(math.inf, partial(self._mutations.look, session)))
            refreshing = None

        def changed(_: str) -> None:
            nonlocal is_stale, refreshing
            is_stale, refreshing = True, refreshing or self._tasks.spawn(refresh(), "a session's state")

        try:
            while True:
                try:
                    async with self._client.subscribe(session, followed.state.head, on_change=changed) as subscription:
                        while messages := await subscription.batch():
                            await asyncio.sleep(0)  # Let a pending `changed` callback run first.
                            if refreshing is not None:  # Wait for the new state: the session may have been recreated.
                                await refreshing
                            followed.add(messages)
                            del messages
                except HistoryTrimmed:
                    followed.merge(await self._mutations.look(session))
        except TrilogueError:
            for reader in followed.readers:
                reader.end()
