"""The client for programs without an event loop: a `Client` that runs in its own thread.

- Posts from one thread are enqueued in call order. When `post` returns, the message is in the client's outbox or in the queue
  that leads to the outbox. The outbox's limits apply to the sum of both.
- A call can be interrupted at any moment, for example by Ctrl-C or by a signal handler that raises. An interrupt loses no
  message: the client's thread buffers what it reads, and a call removes a message from that buffer only as its last step.
  Closing also runs in the client's thread, so an interrupt cannot stop it halfway. The two threads share no lock that an
  interrupt could leave taken (`_locked`, ``outbox.thread_future``).
- A forked child lacks the client's thread and must not use the sockets, so each call checks for a fork before it takes a lock.
"""

import asyncio
import contextlib
import inspect
import logging
import os
import threading
import time
from collections import OrderedDict, deque
from collections.abc import Callable, Coroutine, Iterable, Iterator, Mapping, Sequence
from concurrent.futures import CancelledError, Future
from functools import partial
from itertools import islice
from time import monotonic, time_ns
from types import TracebackType
from typing import TYPE_CHECKING, Any

from trilogue.actors.protocol.errors import ClientClosed, HistoryTrimmed, UsageError
from trilogue.actors.protocol.format.headers import BatchHeaders, Content, Headers
from trilogue.actors.protocol.ids import check_key
from trilogue.actors.protocol.limits import ABANDONED_OPENING_S, DEFAULT_LIMITS, WINDOW_MESSAGES, Limits
from trilogue.actors.protocol.messages import Ack, Edit, Message, SessionInfo
from trilogue.actors.protocol.retention_policy import RetentionPolicy
from trilogue.actors.runtime.green_threads import are_threads_green, green_runner
from trilogue.actors.runtime.tasks import settle
from trilogue.client import ownership, program_end
from trilogue.client.calls import tracer
from trilogue.client.calls.references import SyncActorRef
from trilogue.client.client import Client
from trilogue.client.commit_io.forgetting import check_not_own_session
from trilogue.client.connection.queries import SEQ_MAX, START, Since, check_count
from trilogue.client.connection.state import ClientState
from trilogue.client.direct.mutation_requests import bodies_of
from trilogue.client.direct.read_positions import UnreadCount
from trilogue.client.outbox.bulk_input import Keys, ManyMessages, Messages, Senders, read_messages, with_headers
from trilogue.client.outbox.deadlines import check_deadline
from trilogue.client.outbox.failures import PostFuture
from trilogue.client.outbox.submit_pacing import PIPELINE_MESSAGES_MIN
from trilogue.client.outbox.thread_future import ThreadFuture, start_thread
from trilogue.client.ownership import CLOSED, check_write, new_loop, running_handler
from trilogue.client.reading.following import OnTrimmed, PatternSubscription
from trilogue.client.reading.page_steps import Convert, messages_in, table_in
from trilogue.client.reading.subscriptions import MissedMessages, OnChange, Sessions, Subscription
from trilogue.client.rooms import Member, RoomSummary
from trilogue.commits.calls.call_messages import ActorId

if TYPE_CHECKING:
    import pyarrow

logger = logging.getLogger(__name__)


OWN_THREAD = "this call would deadlock: inside an event loop's callback use Client, not SyncClient"
PATCHED_LATER = "gevent has patched this process since this client was opened: patch first, and then open a new client"
CLOSING_LOOK_S = 0.01

type _QueuedPost = tuple[str, Content | ManyMessages, str | None, Future[Any], str | None, float | None, float]
"""Session, content, sender, future, key, deadline_s and the time of the call. `ManyMessages` has its own names and keys."""


class SyncClient:
    """A blocking `Client` for code without an event loop: ``with SyncClient(sender="alice") as client: client.send(…)``.

    It is thread-safe. `post` returns a `concurrent.futures.Future`, which can be cancelled until the client's thread has picked
    up the message. An interrupted call (Ctrl-C, `signal.alarm`) only stops waiting. An interrupted reader continues with the
    next message and misses none. Under gevent, a call blocks only its own greenlet.

    After a fork, every call in the child raises `UsageError`, except `close`, which does nothing. The parent is unaffected.
    """

    def __init__(
        self,
        sender: str | None = None,
        *,
        outbox: str | os.PathLike[str] | None = None,
        outbox_moved_to: str | None = None,
        address: str | None = None,
        token: str | os.PathLike[str] | None = None,
        tls: str | os.PathLike[str] | None = None,
        limits: Limits = DEFAULT_LIMITS,
        close_timeout_s: float = 10.0,
        connect_timeout_s: float = 10.0,
    ) -> None:
        self._client = Client(
            sender,
            outbox=outbox,
            outbox_moved_to=outbox_moved_to,
            address=address,
            token=token,
            tls=tls,
            limits=limits,
            close_timeout_s=close_timeout_s,
            connect_timeout_s=connect_timeout_s,
        )
        self._loop: asyncio.AbstractEventLoop | None = None
        self._thread: threading.Thread | None = None
        self._pid: int | None = None  # The process that opened the client.
        self._get_ident = threading.get_ident  # As it was when the client opened. gevent replaces it.
        self._closed = False  # Set when closing begins; new messages are then refused.
        self._opened: Future[None] = ThreadFuture()
        self._ended: Future[None] = ThreadFuture()  # Resolves when the client's thread exits, with any error from closing.
        self._is_left_to_exit = False  # True if no `with` block will close the client.
        self._main: asyncio.Task[None] | None = None  # The main task of the client's thread.
        self._calls: set[Future[Any]] = set()  # Calls that wait for the client's thread.
        self._lock = threading.RLock()  # Reentrant, because a signal handler may call `post` during a `post`.
        self._senders: set[threading.Thread] = set()  # The threads that are in `send`.
        self._posts: list[_QueuedPost] = []
        self._queued_messages = 0
        self._queued_bytes = 0

    # ------------------------------------------------------------------ sending

    def post(
        self,
        session: str,
        body: bytes,
        *,
        sender: str | None = None,
        deadline_s: float | None = None,
        key: str | None = None,
        headers: Headers | None = None,
    ) -> Future[Ack]:
        """Enqueue a message and return a future for its `Ack` immediately. See `Client.post`."""
        if (handler := running_handler.get()) is not None:
            handler.check_write("send")
        loop = self._running()
        if deadline_s is not None:
            deadline_s = check_deadline(deadline_s)
        if key is not None:
            key = check_key(key)
        body = self._client._outbox.check(session, body, sender)
        content = body if headers is None else with_headers(body, headers)
        future: Future[Ack] = PostFuture()
        if tracer.spans is None:
            self._locked(self._queue, loop, session, content, sender, future, key, deadline_s)
        else:
            with tracer.spans.sending_until(future, session, content, self._client._limits.body_bytes_max) as traced:
                self._locked(self._queue, loop, session, traced, sender, future, key, deadline_s)
        return future

    def post_many(
        self,
        messages: Messages,
        *,
        sender: Senders = None,
        deadline_s: float | None = None,
        keys: Keys = None,
        headers: BatchHeaders = None,
    ) -> Future[Sequence[Ack]]:
        """Enqueue pairs of a session and a body, or an Arrow table, and return one future at once. See `Client.post_many`."""
        check_write("post_many")
        loop = self._running()
        if deadline_s is not None:
            deadline_s = check_deadline(deadline_s)
        many = self._client._outbox.check_names(read_messages(messages, sender, keys, headers, self._client._limits))
        future: Future[Sequence[Ack]] = PostFuture()
        if tracer.spans is None:
            self._locked(self._queue, loop, "", many, None, future, None, deadline_s)
        else:
            with tracer.spans.sending_many_until(future, many, self._client._limits.body_bytes_max) as traced:
                self._locked(self._queue, loop, "", traced, None, future, None, deadline_s)
        return future

    def _queue(
        self,
        loop: asyncio.AbstractEventLoop,
        session: str,
        content: Content | ManyMessages,
        sender: str | None,
        future: Future[Any],
        key: str | None,
        deadline_s: float | None,
    ) -> None:
        key_bytes = len(key.encode()) if key is not None else 0
        if self._closed:
            raise ClientClosed(CLOSED)
        if isinstance(content, ManyMessages):
            messages, size = len(content.sessions), content.size_bytes
            self._client._outbox.check_room_for_many(self._queued_messages, self._queued_bytes, content)
        else:
            messages, size = 1, len(content)
            self._client._outbox.check_room(self._queued_messages, self._queued_bytes, size, key_bytes)
        at = monotonic() if deadline_s is not None else 0.0
        if not self._posts:  # Schedule before appending, so that an interrupt in between cannot leave a message unsent.
            loop.call_soon_threadsafe(self._take)
        self._queued_messages += messages
        self._queued_bytes += size + key_bytes
        self._posts.append((session, content, sender, future, key, deadline_s, at))

    def send(
        self,
        session: str,
        body: bytes,
        *,
        sender: str | None = None,
        deadline_s: float | None = None,
        key: str | None = None,
        headers: Headers | None = None,
    ) -> Ack:
        """Send a message and wait for its `Ack`. An interrupt only stops the waiting. See `Client.send`."""
        if (thread := threading.current_thread()) is self._thread:
            raise UsageError(OWN_THREAD)
        try:
            self._senders.add(thread)
            return self.post(session, body, sender=sender, deadline_s=deadline_s, key=key, headers=headers).result()
        finally:
            self._senders.discard(thread)

    def write(self, session: str, body: bytes, *, n: int, sender: str | None = None, headers: Headers | None = None) -> Ack:
        """Store `body` as message number `n` of the sender, unless that number is taken. See `Client.write`."""
        return self._call(lambda: self._client.write(session, body, n=n, sender=sender, headers=headers))

    def send_batch(
        self,
        session: str,
        bodies: Iterable[bytes],
        *,
        expected_seq: int | None = None,
        key: str | None = None,
        sender: str | None = None,
        headers: BatchHeaders = None,
    ) -> list[Ack]:
        """Store `bodies` under consecutive seqs, all or none, and return an `Ack` for each. See `Client.send_batch`."""
        send = partial(self._client.send_batch, session, bodies_of(bodies))  # Consume a generator in the caller's thread.
        return self._call(lambda: send(expected_seq=expected_seq, key=key, sender=sender, headers=headers))

    def cancel(self, future: Future[Ack] | Future[Sequence[Ack]]) -> bool:
        """Give up a posted message if it has not been sent yet. See `Client.cancel`."""

        async def cancel() -> bool:
            return self._client._give_up(future)

        return self._call(cancel)

    def drain(self) -> None:
        """Wait until the outbox has room. See `Client.drain`."""
        self._call(self._client.drain)

    def saved(self) -> None:
        """Wait until all messages posted so far are in the outbox file. See `Client.saved`."""
        self._call(self._client.saved)

    def flush(self) -> None:
        """Wait until all messages posted so far are acked, and raise the unretrieved failures. See `Client.flush`."""
        self._call(self._client.flush)

    @property
    def waiting(self) -> int:
        """The number of messages that have no outcome yet. See `Client.waiting`."""
        ownership.check(self._pid)
        return self._locked(lambda: self._client.waiting + self._queued_messages)

    @property
    def state(self) -> ClientState:
        """The current connection state. See `Client.state`."""
        waiting = self.waiting
        return self._client.state._replace(waiting=waiting)

    def states(self) -> Iterator[ClientState]:
        """Return a blocking iterator over the current state and each later change. See `Client.states`."""
        ownership.check(self._pid)
        return _States(self)

    @property
    def trouble(self) -> str:
        """The reason why messages cannot be sent now, or an empty string. See `Client.trouble`."""
        return self._client.trouble

    # ------------------------------------------------------------------ durable actors

    def actor[A](self, cls: type[A], id: ActorId) -> SyncActorRef[A]:
        """Return a reference to a durable actor, like `Client.actor`. Its calls block until they return."""
        return SyncActorRef(self._call, self._client.actor(cls, id))

    # ------------------------------------------------------------------ reading

    def sessions(self, pattern: str = "*", *, prefix: str = "", after: str = "", limit: int | None = None) -> list[SessionInfo]:
        """Return the sessions that match `pattern`, ordered by name. See `Client.sessions`."""
        return self._call(lambda: self._client.sessions(pattern, prefix=prefix, after=after, limit=limit))

    def history(
        self,
        session: str,
        after: int = START,
        limit: int | None = None,
        last: int | None = None,
        *,
        since: Since | None = None,
        before: int | None = None,
    ) -> list[Message]:
        """Return the session's messages after a seq, from a time on, or its `last` messages. See `Client.history`."""
        return self._call(lambda: self._client.history(session, after, limit, last, since=since, before=before))

    def table(self, session: str | Iterable[str], after: int = START, limit: int | None = None) -> "pyarrow.Table":  # noqa: UP037
        """Return the selected sessions' messages as a `pyarrow.Table`. See `Client.table`."""
        return self._call(lambda: self._client.table(session, after, limit))

    def heads(self, sessions: Iterable[str]) -> dict[str, int]:
        """Return the last seq of each session. See `Client.heads`."""
        return self._call(lambda: self._client.heads(sessions))

    def trim(self, session: str, *, before: int) -> int:
        """Permanently delete the session's messages below seq `before`. See `Client.trim`."""
        return self._call(lambda: self._client.trim(session, before=before))

    def retention(self) -> RetentionPolicy:
        """Return the system's retention rules and limits. See `Client.retention`."""
        return self._call(self._client.retention)

    def replace(self, session: str, seq: int, body: bytes, *, sender: str | None = None) -> None:
        """Replace the body of a message. See `Client.replace`."""
        self._call(lambda: self._client.replace(session, seq, body, sender=sender))

    def erase(self, session: str, seq: int, *, sender: str | None = None) -> None:
        """Permanently erase the body of a message. See `Client.erase`."""
        self._call(lambda: self._client.erase(session, seq, sender=sender))

    def erase_all(self, session: str, *, sent_by: str, sender: str | None = None) -> int:
        """Erase all messages of one sender in the session, including trimmed ones. See `Client.erase_all`."""
        return self._call(lambda: self._client.erase_all(session, sent_by=sent_by, sender=sender))

    def delete(self, session: str, *, expected_seq: int | None = None, sender: str | None = None) -> bool:
        """Permanently delete the session's messages and properties. Returns False if it does not exist. See `Client.delete`."""
        return self._call(lambda: self._client.delete(session, expected_seq=expected_seq, sender=sender))

    def forget(self, session: str) -> int:
        """Permanently delete the session's messages, states, timers, results and old commits. See `Client.forget`."""
        check_not_own_session(session)  # The client's thread does not have the caller's context.
        return self._call(lambda: self._client.forget(session))

    def edits(self, session: str, after: int = 0) -> list[Edit]:
        """Return the session's current edits after revision `after`. See `Client.edits`."""
        return self._call(lambda: self._client.edits(session, after))

    def read(self, session: str, seq: int | None, *, member: str | None = None) -> None:
        """Record that `member` has read the session up to `seq`. See `Client.read`."""
        self._call(lambda: self._client.read(session, seq, member=member))

    def unread_counts(
        self, member: str | None = None, *, read: Sequence[str], session: str | None = None
    ) -> dict[str, UnreadCount]:
        """Return the unread count of each of the member's rooms. See `Client.unread_counts`."""
        return self._call(lambda: self._client.unread_counts(member, read=read, session=session))

    def rooms(
        self, member: str | None = None, *, read: Sequence[str], after: str = "", limit: int = 50, hidden: bool = False
    ) -> list[RoomSummary]:
        """Return a page of the member's rooms, newest first. See `Client.rooms`."""
        return self._call(lambda: self._client.rooms(member, read=read, after=after, limit=limit, hidden=hidden))

    def set_room(
        self, session: str, *, muted: bool | None = None, hidden: bool | None = None, member: str | None = None
    ) -> None:
        """Mute or hide a room on all of the member's devices. See `Client.set_room`."""
        self._call(lambda: self._client.set_room(session, muted=muted, hidden=hidden, member=member))

    def members(self, session: str, *, after: str = "", limit: int | None = None, joined: bool = False) -> list[Member]:
        """Return the session's members, sorted by name. See `Client.members`."""
        return self._call(lambda: self._client.members(session, after=after, limit=limit, joined=joined))

    def create(self, session: str, *, sender: str | None = None) -> bool:
        """Create a JSON session. Returns False if it exists already. See `Client.create`."""
        return self._call(lambda: self._client.create(session, sender=sender))

    def grant(self, member: str, session: str, *, write: bool = True, after: int | None = None, moderate: bool = False) -> None:
        """Let a gateway's user read the session, and with `write` also write to it. See `Client.grant`."""
        self._call(lambda: self._client.grant(member, session, write=write, after=after, moderate=moderate))

    def revoke(self, member: str, session: str) -> None:
        """Remove the member's grant of the session. See `Client.revoke`."""
        self._call(lambda: self._client.revoke(member, session))

    def grants(self, member: str) -> dict[str, Any]:
        """Return the member's granted sessions, each with its level. See `Client.grants`."""
        return self._call(lambda: self._client.grants(member))

    def subscribe(
        self,
        sessions: Sessions,
        after: int | None = START,
        *,
        cursor: str | None = None,
        on_change: OnChange = None,
        since: Since | None = None,
    ) -> SyncSubscription:
        """Return a subscription for ``for message in …`` and ``with …``. See `Client.subscribe`.

        `on_change` is a plain function. It runs in a background thread of this subscription, one call at a time, so it may
        block and may call the client. If a session changes several times during a call, only one further call is made for it.
        If `on_change` raises, the exception is logged and the calls continue. The calls end when the subscription or the client
        is closed.
        """
        if on_change is not None and (not callable(on_change) or inspect.iscoroutinefunction(on_change)):
            raise UsageError(f"on_change={on_change!r}: pass a plain function that takes a session's name")
        notifier = _ChangeNotifier(self, on_change) if on_change is not None else None

        async def subscribe() -> Subscription:
            return self._client.subscribe(sessions, after, cursor=cursor, on_change=notifier, since=since)

        subscription = SyncSubscription(self, self._call(subscribe))
        subscription._notifier = notifier
        return subscription

    def follow(
        self,
        pattern: str | Iterable[str],
        cursor: str | None = None,
        *,
        live: bool = True,
        on_trimmed: OnTrimmed = None,
        changes: bool = False,
        share: tuple[int, int] | None = None,
        since: Since | None = None,
        name: str | None = None,
    ) -> SyncPatternSubscription:
        """Follow all sessions that match a pattern. See `Client.follow`.

        The starting point is fixed when this call returns. `on_trimmed` runs in the thread that iterates.
        """

        async def follow() -> PatternSubscription:
            return await self._client.follow(
                pattern, cursor, live=live, on_trimmed=on_trimmed, changes=changes, share=share, since=since, name=name
            ).__aenter__()

        return SyncPatternSubscription(self, self._call(follow))

    def lag_s(self, pattern: str | Iterable[str], cursor: str | None) -> float:
        """Return the age in seconds of the oldest matching message after a cursor, or 0. See `Client.lag_s`."""
        return self._call(lambda: self._client.lag_s(pattern, cursor))

    def sync(self, cursors: Mapping[str, int]) -> _Messages:
        """Return a blocking iterator over the missed messages of several sessions. See `Client.sync`."""

        async def sync() -> MissedMessages:
            return self._client.sync(cursors)

        return _Messages(self, self._call(sync))

    # ------------------------------------------------------------------ opening and closing

    def open(self) -> SyncClient:
        """Open the client and return it, for use without ``with``: ``client = SyncClient(sender="alice").open()``.

        Call `close` when you are done. A client that is still open at program exit is closed automatically. That takes at most
        `close_timeout_s`. If posts then fail or remain unsent, the program prints the error, and its exit code is 1.
        """
        self.__enter__()
        self._is_left_to_exit = True
        program_end.close_first_at_exit()
        return self

    def __enter__(self) -> SyncClient:
        ownership.check(self._pid)
        if self._closed:
            raise ClientClosed(CLOSED)
        if self._thread is not None:
            raise UsageError("this client is open already: share it, or make another one")
        try:
            self._pid = ownership.pid
            self._get_ident = threading.get_ident
            self._thread = threading.Thread(target=self._run, name="trilogue-client", daemon=True)
            start_thread(self._thread)
            self._opened.result()
        except BaseException:
            self._closed = True
            if self._thread is None or self._thread.ident is None:  # Interrupted before the thread started.
                settle(self._ended, None)
            self._stop()
            with contextlib.suppress(TimeoutError):
                self._ended.exception(ABANDONED_OPENING_S)  # Wait for the thread to release the outbox file.
            raise
        program_end.watch(self)
        return self

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None) -> None:
        self._close()
        has_lost_posts = self._client._has_lost_posts
        if isinstance(error, asyncio.CancelledError | GeneratorExit) and has_lost_posts:
            return  # Nobody sees the notes of these exceptions, so the end of the program reports the loss.
        if (closing := self._report()) is not None and program_end.passes_on(error, closing, has_lost_posts=has_lost_posts):
            raise closing

    def close(self) -> None:
        """Close the client; see `Client.close`. After an interrupt, closing continues; call `close` again to wait for it."""
        self._close()
        if (error := self._report()) is not None:
            raise error

    def _close(self) -> None:
        thread = self._thread
        if thread is None or self._pid != ownership.pid:
            return
        if threading.current_thread() is thread:
            raise UsageError(OWN_THREAD)
        self._locked(setattr, self, "_closed", True)
        self._stop()
        while self._get_ident is not threading.get_ident and not self._ended.done():
            time.sleep(CLOSING_LOOK_S)  # gevent would report a blocking wait for a real thread as a deadlock.
        error = self._ended.exception()
        if thread.is_alive():
            thread.join()
        if error is not None:
            raise error

    def _report(self) -> Exception | None:
        if self._pid != ownership.pid:
            return None

        def report() -> Exception | None:
            program_end.release(self)
            return self._client._report()

        return self._locked(report)

    def _close_at_exit(self) -> None:
        if self._locked(lambda: self._is_left_to_exit or bool(self._posts) or self._client._has_anything_at_stake):
            self._close()
            self._client._raise_if_lost()

    _is_abandoned = False  # Any thread can still use it.

    # ------------------------------------------------------------------ the client's thread

    def _run(self) -> None:
        error: BaseException | None = None
        try:
            with green_runner() if are_threads_green() else asyncio.Runner(loop_factory=new_loop) as runner:
                runner.run(self._live())
        except (Exception, asyncio.CancelledError) as raised:
            error = raised
        settle(self._opened, error or ClientClosed(CLOSED))
        settle(self._ended, error if isinstance(error, Exception) else None)
        for call in list(self._calls):
            settle(call, ClientClosed(CLOSED))  # The loop has stopped, so nothing else can complete the call.

    async def _live(self) -> None:
        self._main = asyncio.current_task()
        self._stopping = asyncio.Event()
        if self._closed:
            return  # Opening was interrupted.
        try:
            await self._client._open()
        except BaseException as error:
            self._opened.set_exception(error)
            return
        self._loop = asyncio.get_running_loop()
        self._opened.set_result(None)
        try:
            await self._stopping.wait()
        finally:
            self._take()
            await self._client._close()

    def _stop(self) -> None:
        """Stop the client's thread from any thread: cancel the opening, or close the open client."""
        main = self._main
        if main is None:
            return  # The thread has only just started, and will see `_closed`.

        def stop() -> None:
            if self._opened.done():
                self._stopping.set()
            else:
                main.cancel()

        with contextlib.suppress(RuntimeError):  # The loop is already closed.
            main.get_loop().call_soon_threadsafe(stop)

    # ------------------------------------------------------------------ calls from other threads

    def _locked[Value, *Arguments](self, work: Callable[[*Arguments], Value], *arguments: *Arguments) -> Value:
        """Run `work` under the lock. In Python 3.14, `with` keeps a lock if a signal handler raises just as it is acquired."""
        try:
            self._lock.acquire()
            result = work(*arguments)
        finally:
            try:  # noqa: SIM105  (a signal handler could raise inside `suppress`, before the release)
                self._lock.release()
            except RuntimeError:  # The wait for the lock was interrupted.
                pass
        return result

    def _running(self) -> asyncio.AbstractEventLoop:
        if self._loop is None or self._closed or self._pid != ownership.pid:
            ownership.check(self._pid)
            if self._closed:
                raise ClientClosed(CLOSED)
            raise UsageError("this client is not open yet: use `with SyncClient(...) as client:`, or call open()")
        if self._get_ident is not threading.get_ident and are_threads_green():
            raise UsageError(PATCHED_LATER)
        return self._loop

    def _call[Result](self, work: Callable[[], Coroutine[Any, Any, Result]]) -> Result:
        """Run `work()` in the client's loop after all earlier posts, and wait for its result.

        An interrupt cancels `work`, but a very early interrupt leaves it running. `work` must tolerate both.
        """
        if threading.current_thread() is self._thread:
            raise UsageError(OWN_THREAD)
        call: Future[Result] = ThreadFuture()
        try:
            self._submit(work, call)
            return call.result()
        except CancelledError:
            if call.done() and not call.cancelled():  # An actor's method has raised it.
                raise
            raise ClientClosed(CLOSED) from None
        except BaseException:
            call.cancel()
            raise
        finally:
            self._calls.discard(call)

    def _submit[Result](self, work: Callable[[], Coroutine[Any, Any, Result]], call: Future[Result]) -> None:
        """Start `work()` in the client's loop, and settle `call` with its outcome. The caller removes `call` from `_calls`."""
        loop = self._running()

        async def run() -> None:
            try:
                self._take()
                result = await work()
            except asyncio.CancelledError:
                call.cancel()
                raise
            except BaseException as error:
                settle(call, error)
            else:
                settle(call, None, result)

        def begin() -> None:  # Runs in the client's loop, so it cannot be interrupted.
            if not call.done():
                call.add_done_callback(partial(cancel, loop.create_task(run())))

        def cancel(task: asyncio.Task[None], ended: Future[Result]) -> None:
            if ended.cancelled():  # Using `call` here would make a cycle, which keeps the result in memory.
                with contextlib.suppress(RuntimeError):  # The loop is already closed.
                    loop.call_soon_threadsafe(task.cancel)

        self._calls.add(call)
        try:
            loop.call_soon_threadsafe(begin)
        except RuntimeError:  # The loop is already closed.
            raise ClientClosed(CLOSED) from None
        if self._ended.done():
            settle(call, ClientClosed(CLOSED))

    def _take(self) -> None:
        """Move the queued posts into the outbox. Runs in the client's loop."""
        with self._lock:
            posts, self._posts = self._posts, []
            # Unless the program is pipelining, a thread may also be waiting for the ack of a post.
            is_awaited = bool(self._senders) or self._client.waiting + self._queued_messages < PIPELINE_MESSAGES_MIN
            self._queued_messages = self._queued_bytes = 0
            for session, body, sender, future, key, deadline_s, at in posts:
                if not future.set_running_or_notify_cancel():
                    continue
                try:
                    if isinstance(body, ManyMessages):
                        self._client._enqueue_many(body, future, deadline_s, monotonic() - at)
                        continue
                    flow = self._client._outbox.enqueue(session, body, sender, future, time_ns() // 1000, key)
                    if is_awaited:
                        flow.pacer.awaited = flow.pacer.awaited or 1
                        flow.hurry()
                    if deadline_s is not None:
                        self._client._watch(flow, deadline_s, monotonic() - at)
                except Exception as error:
                    where = "a call of post_many" if isinstance(body, ManyMessages) else f"a message in session {session!r}"
                    self._client._outbox.failures.fail_as(where, future, error)


def with_client[Result](client: SyncClient, work: Callable[[Client], Coroutine[Any, Any, Result]]) -> Result:
    """Run `work` with the underlying `Client` in its thread, so that the same code serves a `Client` and a `SyncClient`."""
    return client._call(lambda: work(client._client))


async def with_client_async[Result](client: SyncClient, work: Callable[[Client], Coroutine[Any, Any, Result]]) -> Result:
    """Like `with_client`, but awaitable in another event loop. Cancelling stops only the wait: `work` runs to completion."""
    call: Future[Result] = ThreadFuture()
    outcome: Future[Result] = ThreadFuture()
    outcome.set_running_or_notify_cancel()  # Cancelling the awaiting task then cannot cancel this future.

    def finish(_: object) -> None:
        client._calls.discard(call)
        error = ClientClosed(CLOSED) if call.cancelled() else call.exception()
        settle(outcome, error, call.result() if error is None else None)

    call.add_done_callback(finish)
    try:
        client._submit(lambda: work(client._client), call)
    except BaseException:
        call.cancel()
        raise
    return await asyncio.wrap_future(outcome)


class _ChangeNotifier:
    """Calls a subscription's `on_change` outside the client's thread. Its own thread exists only while calls are pending."""

    def __init__(self, client: SyncClient, on_change: Callable[[str], object]) -> None:
        self.is_closed = False
        self._client = client
        self._on_change = on_change
        self._pending: OrderedDict[str, None] = OrderedDict()  # Bounded by the number of subscribed sessions.
        self._lock = threading.Lock()
        self._is_running = False

    def __call__(self, session: str) -> None:
        with self._lock:
            self._pending[session] = None
            if not self._is_running:
                threading.Thread(target=self._run, name="trilogue-on-change", daemon=True).start()
                self._is_running = True

    def _run(self) -> None:
        while True:
            with self._lock:
                if not self._pending or self.is_closed or self._client._closed:
                    self._is_running = False
                    return
                session, _ = self._pending.popitem(last=False)
            try:
                self._on_change(session)
            except BaseException:  # Includes `sys.exit`, which would otherwise end all further calls.
                logger.exception("on_change has failed for session %r", session)


class _Messages(Iterator[Message]):
    """A blocking iterator over messages. `_taken` buffers the messages that were read but not yet returned."""

    _notifier: _ChangeNotifier | None = None

    def __init__(self, client: SyncClient, source: Subscription | MissedMessages) -> None:
        self._client = client
        self._source = source
        self._pid = ownership.pid
        self._taken: deque[Message] = deque()
        self._read_lock = asyncio.Lock()  # An interrupted call may still be reading when the next call starts.

    def __next__(self) -> Message:
        taken = self._taken
        while not taken or self._pid != ownership.pid:
            if not self._client._call(self._fill):
                raise StopIteration
        message = taken[0]
        del taken[0]  # A signal handler can raise right after a call such as `popleft()`, which would lose the message.
        return message

    def batch(self, messages_max: int = WINDOW_MESSAGES) -> list[Message]:
        """Wait for a message, then return up to `messages_max` buffered ones. Raises `StopIteration` at the end."""
        messages_max = check_count("messages_max", messages_max, 1, SEQ_MAX)
        taken = self._taken
        while not taken or self._pid != ownership.pid:
            if not self._client._call(self._fill):
                raise StopIteration
        messages, self._taken = [*islice(taken, messages_max)], deque(islice(taken, messages_max, None))
        return messages

    def close(self) -> None:
        """Stop the iteration. Idempotent. Does nothing in a forked child, because the parent owns the iterator."""

        async def close() -> None:
            self._taken.clear()
            await self._source.aclose()

        if self._notifier is not None:
            self._notifier.is_closed = True
        if self._pid == ownership.pid:
            try:
                self._client._call(close)
            except ClientClosed:  # Closing the client has already closed the underlying async iterator.
                self._taken.clear()

    async def _fill(self) -> bool:
        """Wait for messages, and return False at the end of the iteration. Runs in the client's loop."""
        async with self._read_lock:
            if not self._taken:
                try:
                    self._taken.extend(await self._source.batch())
                except StopAsyncIteration:
                    return False
        return True


class SyncSubscription(_Messages):
    """A blocking `Subscription`: an iterator and a context manager."""

    _source: Subscription

    def __enter__(self) -> SyncSubscription:
        self._client._call(self._source.__aenter__)
        return self

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None) -> None:
        self.close()

    def confirm(self, message: Message | HistoryTrimmed) -> None:
        """Confirm a message and wait until the cursor is on disk.

        This also confirms the session's earlier messages. See `Subscription.confirm`.
        """

        async def confirm() -> None:
            await self._source.confirm(message)

        self._client._call(confirm)


class SyncPatternSubscription(Iterator[Message]):
    """A blocking `PatternSubscription`: an iterator and a context manager, for one thread at a time."""

    def __init__(self, client: SyncClient, source: PatternSubscription) -> None:
        self._client = client
        self._source = source
        self._pid = ownership.pid

    @property
    def cursor(self) -> str:
        """The current position. Pass it to `follow` to continue right after the last returned message."""
        return self._source.cursor

    def lag_s(self) -> float:
        """See `PatternSubscription.lag_s`. Any thread may call this."""
        return self._client._call(self._source.lag_s)

    def __next__(self) -> Message:
        source = self._source
        while (source._steps and not source._is_closed and self._pid == ownership.pid) or self._client._call(source._fill):
            if (message := source._take()) is not None:
                return message
        raise StopIteration

    def batch(self, *, timeout_s: float | None = None) -> list[Message]:
        """See `PatternSubscription.batch`. Raises `StopIteration` at the end."""
        return self._next_batch(messages_in, timeout_s)

    def table(self, *, timeout_s: float | None = None) -> "pyarrow.Table":  # noqa: UP037
        """See `PatternSubscription.table`. Raises `StopIteration` at the end."""
        return self._next_batch(table_in, timeout_s)

    def _next_batch[Result](self, convert: Convert[Result], timeout_s: float | None) -> Result:
        """The batch is taken in the caller's thread, so that an interrupted wait loses no message."""
        end_s = self._source._end_of(timeout_s)
        while (is_filled := self._client._call(lambda: self._source._fill_until(end_s))) is not False:
            if is_filled is None:
                return convert(())[0]
            if (batch := self._source._take_batch(convert)) is not None:
                return batch
        raise StopIteration

    def __enter__(self) -> SyncPatternSubscription:
        return self

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None) -> None:
        self.close()

    def close(self) -> None:
        """End the subscription. Idempotent. Does nothing in a forked child, because the parent owns the subscription."""
        if self._pid == ownership.pid:
            with contextlib.suppress(ClientClosed):  # Closing the client has already stopped the subscription.
                self._client._call(self._source.aclose)


class _States(Iterator[ClientState]):
    """A blocking iterator over the current state and each change. A state counts as seen only once it is returned."""

    def __init__(self, client: SyncClient) -> None:
        self._client = client
        self._seen: ClientState | None = None

    def __next__(self) -> ClientState:
        seen = self._seen
        tracker = self._client._client._tracker
        try:
            state = self._client._call(lambda: tracker.after(seen))
        except ClientClosed:
            self._client._ended.exception()  # Wait for closing to finish, so that the final state is reported.
            state = tracker.changed_state(seen)
        if state is None:
            raise StopIteration
        self._seen = state
        return state
