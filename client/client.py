"""The async client: one outbox, one connection per partition, one event loop.

This module has the public API, and ``parts`` has the components behind it. ``outbox`` decides what to send and interprets
responses, ``links`` and ``routes`` connect to the system, and ``queries``, ``subscriptions`` and ``tables`` read.
"""

import asyncio
import contextlib
import copy
import logging
import math
import os
import secrets
from collections.abc import AsyncGenerator, Iterable, Mapping, Sequence
from datetime import timedelta
from functools import partial
from time import time_ns
from types import TracebackType
from typing import TYPE_CHECKING, Any, cast

from trilogue.actors.net.request_strategies import retry_until
from trilogue.actors.protocol.errors import (
    ClientClosed,
    GivenUp,
    OutboxDiskFull,
    PostsFailed,
    ProofOfLoss,
    TrilogueError,
    Unavailable,
    Unsent,
    UsageError,
)
from trilogue.actors.protocol.format.body_forms import BodyForm
from trilogue.actors.protocol.format.grants import change_of, check_grantable
from trilogue.actors.protocol.format.headers import BatchHeaders, Headers, pack_headers
from trilogue.actors.protocol.format.records import EDIT
from trilogue.actors.protocol.ids import READERS, check_key, check_sender, check_session, check_writable, plain_text
from trilogue.actors.protocol.limits import DEFAULT_LIMITS, Limits
from trilogue.actors.protocol.messages import Ack, Edit, Message, SessionInfo
from trilogue.actors.protocol.name_filter import NameFilter
from trilogue.actors.protocol.plain_numbers import plain_number
from trilogue.actors.protocol.retention_policy import RetentionPolicy, policy_in
from trilogue.actors.runtime.tasks import Tasks, Timer, shielded
from trilogue.client import program_end
from trilogue.client.calls import tracer
from trilogue.client.calls.references import ActorRef, new_reference
from trilogue.client.calls.unfinished import ClientExpressions
from trilogue.client.commit_io.forgetting import check_not_own_session, delete, forget
from trilogue.client.commit_io.stored_calls import CommittedCalls
from trilogue.client.commit_io.value_review import freeing_values
from trilogue.client.connection.discovery import DiscoveredSystem, find
from trilogue.client.connection.links import Links
from trilogue.client.connection.outbox_system import OutboxSystem
from trilogue.client.connection.queries import SEQ_MAX, START, Since, check_count
from trilogue.client.connection.routes import RESTORED, OtherSystem, Routes
from trilogue.client.connection.state import ClientState, ClientStateTracker, States
from trilogue.client.direct.mutation_requests import bodies_of, erase_sent_by
from trilogue.client.direct.read_positions import UnreadCount
from trilogue.client.named_readers import NamedSubscription, forget_reader
from trilogue.client.outbox import bulk_input
from trilogue.client.outbox.bulk_input import Keys, ManyMessages, Messages, Senders
from trilogue.client.outbox.bulk_posts import Waiter
from trilogue.client.outbox.deadlines import Deadlines, check_deadline
from trilogue.client.outbox.failures import AnyFuture, error_in, is_seen, mark_seen
from trilogue.client.outbox.input_sizes import check_size
from trilogue.client.outbox.outbox import Outbox
from trilogue.client.outbox.partition_flow import PartitionFlow
from trilogue.client.outbox.sqlite_file import OutboxOnDisk
from trilogue.client.outbox.submit_pacing import Pacer
from trilogue.client.ownership import CLOSED, LOOP_ENDED, NOT_OPEN, ClientOwner, check_write, new_loop, running_handler
from trilogue.client.parts import ClientParts
from trilogue.client.paths import absolute_data_path
from trilogue.client.reading.bulk import PartitionStores
from trilogue.client.reading.cursors import SharedCursor
from trilogue.client.reading.following import OnTrimmed, PatternSubscription, lag_of
from trilogue.client.reading.listing import list_sessions
from trilogue.client.reading.pattern_source import check_patterns
from trilogue.client.reading.subscriptions import MissedMessages, OnChange, Sessions, Subscription
from trilogue.client.rooms import Member, RoomSummary, create_room, members, rooms, unread_counts
from trilogue.commits.calls.call_messages import ActorId

if TYPE_CHECKING:
    import pyarrow

logger = logging.getLogger(__name__)

SWEEP_AFTER_S = 5.0
LOOP_RESPONDS_S = 10.0
"""How much longer than `close_timeout_s` an exiting program waits for a client in another thread's loop."""


class Client:
    """Sends messages to sessions and reads them: ``async with Client(sender="alice", outbox="alice.db") as client: …``.

    A client belongs to the event loop and process that opened it. Calls from another loop or thread raise `UsageError` and have
    no effect. The exceptions are `waiting`, `state` and `trouble`, which any thread may read.

    After a fork, every call in the child raises `UsageError`, except `close`, which does nothing. Any call that the token does
    not permit raises `Forbidden`.

    If the system is restored from a backup, the client closes itself, and all pending and later calls raise `ProofOfLoss`.

    Args:
        sender: The default sender name for `send` and `post`.
        outbox: A file that keeps unacked messages across crashes of this process. By default they are kept in memory.
            The file belongs to the first system that it is used with, and refuses any other.
        outbox_moved_to: The id of the system to which the file's system has moved. The file then belongs to that system.
        address: "host:port", or several separated by commas. By default the client tries the environment, this process's Ray
            cluster and the file that `trilogue up` wrote, in that order.
        token: The token, or a `Path` to its file, which is reread if the token is refused. The default is found like `address`.
        tls: A directory of certificates. Defaults to TRILOGUE_TLS_DIR.
        limits: The size limits and timeouts of this client.
        close_timeout_s: How long `close` waits for outstanding acks.
        connect_timeout_s: How long `open` waits for the system to respond.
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
        close_timeout_s, connect_timeout_s = plain_number(close_timeout_s), plain_number(connect_timeout_s)
        for name, seconds in (("close_timeout_s", close_timeout_s), ("connect_timeout_s", connect_timeout_s)):
            if isinstance(seconds, str | timedelta | None) or not seconds >= 0:
                raise UsageError(f"{name}={seconds!r}: pass 0 or more seconds, as a number")
        if outbox_moved_to is not None and (outbox is None or not isinstance(outbox_moved_to, str) or not outbox_moved_to):
            raise UsageError(f"outbox_moved_to={outbox_moved_to!r}: pass the id of a system, together with outbox=FILE")
        tracer.apply_environment()
        self._moved_to = outbox_moved_to
        self._sender = check_sender(sender) if sender is not None else None
        self._path = str(absolute_data_path(outbox)) if outbox is not None else None
        self._find = partial(find, address, token, os.path.abspath(tls) if tls else None)
        self._limits = limits
        self._close_timeout_s = close_timeout_s
        self._connect_timeout_s = connect_timeout_s
        self._owner = ClientOwner()
        self._outbox = Outbox(limits, _fresh_id, lambda: None)  # A placeholder until `open`.
        self._deadlines = Deadlines(self._outbox)
        self._file: OutboxOnDisk | None = None
        self._file_system: OutboxSystem | None = None
        self._due = Timer(self._expire)  # Fires at the next message deadline.
        self._linger = Timer(self._pump)  # Fires when messages that were delayed for batching must be submitted.
        self._polled: list[Pacer] = []
        self._tracker = ClientStateTracker(lambda: self._outbox.messages, NOT_OPEN, limits)
        self._parts: ClientParts | None = None
        self._ending: asyncio.Task[None] | None = None  # Closes the client after a restore.
        self._closing: asyncio.Future[None] | None = None  # Pending while a call closes the client.
        self._sweeping = Timer(lambda: self._outbox.failures.sweep())  # Lets asyncio log the failures of dropped futures.
        self._loop_watch: AsyncGenerator[None] | None = None
        # What closing has left for `close` to report: its error, and the futures of the posts without an outcome.
        self._end_error: TrilogueError | None = None
        self._expressions = ClientExpressions()
        self._left: list[AnyFuture] = []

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
    ) -> asyncio.Future[Ack]:
        """Enqueue `body` for `session`, and immediately return a future for its `Ack`.

        This client's messages to one session are stored in call order, across all senders, each exactly once.
        Cancelling the future only stops the waiting. The future fails with `ConflictingRetry` if the message's number is
        already used, with `ProofOfLoss` if the system has lost acked messages, and with `ClientClosed` or `Unsent` if the
        client closes first. `body` is bytes; a bytearray or memoryview is copied. The program need not keep the future: a
        failure that it has not retrieved is raised by the next `flush` or `close`.

        By default a message never times out. With `deadline_s`, a message that is unacked after that many seconds is given up:
        no process sends it again, and later messages still follow. If the message was never sent, the future fails
        with `GivenUp` immediately. If it was in flight, the client waits up to one more second for its outcome, and returns the
        `Ack` if it was stored. `GivenUp.may_be_stored` is false if the message is certainly not stored. It is true if there was
        no response; the message is then stored once or not at all. Deadlines do not survive a crash: the next client that opens
        the outbox file sends every message that was not yet given up.

        `key` is an idempotency key. For 24 hours of log time, the session stores no second message with that key, from any
        client or sender. The second message's `Ack` has the original's seq, and `duplicate` is true. If its body or its
        headers differ, apart from the trace context, it fails with `ConflictingKey`. Deleting the session frees its keys.

        `headers` maps text to text, and readers get it as `Message.headers`. A message may have 64 headers, with 8,192 bytes in
        all. These bytes count towards the body's size limit.

        Raises `InvalidSession`, `InvalidSender`, `InvalidRange`, `InvalidKey`, `InvalidHeaders`, `MessageTooLarge`, `TypeError`
        (for a str body) or `Overloaded` (the outbox is full: await `drain`). In all these cases nothing was enqueued.
        """
        if (handler := running_handler.get()) is not None:
            handler.check_write("post")
        future: asyncio.Future[Ack] = self._owner.new_future()
        if deadline_s is not None:
            deadline_s = check_deadline(deadline_s)
        if key is not None:
            key = check_key(key)
        if tracer.spans is None:
            packed = b"" if headers is None else pack_headers(headers)
            flow = self._outbox.enqueue(session, body, sender, future, time_ns() // 1000, key, False, packed)
        else:
            with tracer.spans.sending_until(
                future, session, bulk_input.with_headers(body, headers), self._limits.body_bytes_max
            ) as traced:
                flow = self._outbox.enqueue(session, traced, sender, future, time_ns() // 1000, key)
        if deadline_s is not None:
            self._watch(flow, deadline_s)
        return future

    async def send(
        self,
        session: str,
        body: bytes,
        *,
        sender: str | None = None,
        deadline_s: float | None = None,
        key: str | None = None,
        headers: Headers | None = None,
    ) -> Ack:
        """Enqueue a message as `post` does, and wait for its `Ack`. If the call is cancelled, the message is still sent."""
        if (handler := running_handler.get()) is not None:
            handler.check_write("send")
        future: asyncio.Future[Ack] = self._owner.new_future()
        if deadline_s is not None:
            deadline_s = check_deadline(deadline_s)
        if key is not None:
            key = check_key(key)
        if tracer.spans is None:
            packed = b"" if headers is None else pack_headers(headers)
            flow = self._outbox.enqueue(session, body, sender, future, time_ns() // 1000, key, True, packed)
        else:
            with tracer.spans.sending_until(
                future, session, bulk_input.with_headers(body, headers), self._limits.body_bytes_max
            ) as traced:
                flow = self._outbox.enqueue(session, traced, sender, future, time_ns() // 1000, key, True)
        if deadline_s is not None:
            self._watch(flow, deadline_s)
        return await future

    def post_many(
        self,
        messages: Messages,
        *,
        sender: Senders = None,
        deadline_s: float | None = None,
        keys: Keys = None,
        headers: BatchHeaders = None,
    ) -> asyncio.Future[Sequence[Ack]]:
        """Enqueue pairs of a session and a body, and immediately return one future for their acks, in the same order.

        The effect is that of one `post` for each pair, with all its guarantees, but it costs less. The messages are not stored
        atomically; `send_batch` does that within one session. `sender` is one name for all messages, or a list with a name or
        None for each. `keys` is a list with an idempotency key or None for each message. `headers` is one mapping for all
        messages, or a list with one each. `deadline_s` applies to each message.

        `messages` may also be a `pyarrow.Table` or `RecordBatch` with the columns `session` and `body` (binary). Its optional
        columns `sender`, `key` and `headers` (a map or a struct of strings) take the place of those lists. The other columns
        that `table` returns are ignored, and any further one raises `InvalidBatch`.

        The future is done when every message has its outcome. If any was refused, given up or left over at `close`, it fails
        with `PostsFailed`, which has each message's error or ack. Cancelling the future only stops the waiting.

        The call enqueues all messages or none. It raises the errors of `post`, which name the position of a bad message, and
        `InvalidBatch` if not even an empty outbox could hold them all. After `Overloaded`, await `drain` and repeat the call.
        `drain` reserves nothing, so use a loop if other tasks or threads also post. An iterator is consumed by then, so pass a
        list if the outbox may be full. The event loop does nothing else during the call, so prefer calls of about a thousand
        messages.
        """
        check_write("post_many")
        self._owner.check_open()
        if deadline_s is not None:
            deadline_s = check_deadline(deadline_s)
        many = self._outbox.check_names(bulk_input.read_messages(messages, sender, keys, headers, self._limits))
        future: asyncio.Future[Sequence[Ack]] = self._loop.create_future()
        if tracer.spans is None:
            self._enqueue_many(many, future, deadline_s)
        else:
            with tracer.spans.sending_many_until(future, many, self._limits.body_bytes_max) as traced:
                self._enqueue_many(traced, future, deadline_s)
        return future

    async def write(
        self, session: str, body: bytes, *, n: int, sender: str | None = None, headers: Headers | None = None
    ) -> Ack:
        """Store `body` as message number `n` of `sender` in this session, unless another `write` has taken that number.

        All clients that write under one sender name share its numbers 1, 2, 3, …, which readers see as `Message.n`. Of
        concurrent callers with the same number, exactly one succeeds. Messages from `send` are numbered separately, and do not
        take these numbers. For a compare-and-set, use `send_batch` with `expected_seq`.

        If number n - 1 is still free, the call raises `NumberTooHigh`. If another call has taken number n, it raises
        `ConflictingRetry`, even if the bodies are equal. In both cases nothing is stored.

        The message bypasses the outbox. After `Unavailable` or a cancellation, it may have been stored. To find out, repeat the
        call on this client within 24 hours, with the same arguments: `Ack.duplicate` is then true if it was. The client
        remembers its last 1,024 calls that got no response. Invalid names, bodies and headers raise the errors of `post`.
        """
        check_write("write")
        self._owner.check_open()
        session = plain_text(session)
        content = bulk_input.with_headers(self._outbox.check(session, body, sender), headers)
        check_size(len(content), self._limits)
        write = partial(parts_of(self).writes.write_once, session, self._outbox.name(sender), check_count("n", n, 1, SEQ_MAX))
        if (spans := tracer.spans) is None:
            return await write(content)
        span, content = spans.begin_send("write", session, content, self._limits.body_bytes_max)
        ack: Ack = await spans.until(span, write(content))
        return ack

    async def send_batch(
        self,
        session: str,
        bodies: Iterable[bytes],
        *,
        expected_seq: int | None = None,
        key: str | None = None,
        sender: str | None = None,
        headers: BatchHeaders = None,
    ) -> list[Ack]:
        """Store `bodies` under consecutive seqs, all or none, and return an `Ack` for each.

        A batch has 1 to 1,000 messages. All bodies and headers together, plus 16 bytes per message, must fit in
        `body_bytes_max`. `headers` is one mapping for all messages, or a list with one mapping per message. With
        `expected_seq`, the batch is stored only if the session's last seq equals it (0 for a new or deleted session). If not,
        the call raises `UnexpectedSeq`, which has the actual `last_seq`.

        The batch bypasses the outbox, but is stored after the messages that this client has already posted to the session.

        After `Unavailable` or a cancellation, the batch may have been stored, so repeat the call. If it was stored, the acks
        have the original seqs and `duplicate` is true, even if the session's last seq has changed. To recognize a repeat, this
        client remembers its last 1,024 calls that got no response. With an idempotency `key`, a repeat is recognized from any
        client with the same sender name, until the session is deleted. Reusing a key with different bodies or headers
        raises `ConflictingKey`. The keys of batches are separate from those of `post`.

        Raises `InvalidBatch`, `SessionClosed`, and the errors of
        `post` for invalid arguments. In these cases the call stored nothing.
        """
        check_write("send_batch")
        self._owner.check_open()
        session, key = plain_text(session), plain_text(key)
        name = self._outbox.writer(session, sender)
        return await parts_of(self).batches.send(session, bodies_of(bodies), name, expected_seq, key, headers)

    def cancel(self, future: asyncio.Future[Ack] | asyncio.Future[Sequence[Ack]]) -> bool:
        """Give up the message of a future from `post`, if the message has not been sent yet.

        Returns True, also on repeated calls, if the message will never be stored. The future then fails with `GivenUp`. With an
        outbox file, it fails only once the file records the message as given up. Returns False and changes nothing if the
        message was already sent or settled. In contrast, ``future.cancel()`` only stops the waiting.

        The messages of a future from `post_many` are given up together, and only if none of them has been sent.
        """
        self._owner.check_open()
        return self._give_up(future)

    async def drain(self) -> None:
        """Wait until the outbox has room for a message of any size. If the outbox is full, wait until it is half empty.

        After `post_many` has raised `Overloaded`, also wait until there is room for the messages of that call. Concurrent calls
        return in the order in which they began.
        """
        self._owner.check_open()
        await self._outbox.drains.drain()

    async def saved(self) -> None:
        """Wait until all messages posted so far are durable in the outbox file. Raises `OutboxUnusable`."""
        self._owner.check_open()
        if self._file is None:
            raise UsageError("this client's outbox is in memory, so nothing is ever saved: use Client(outbox=FILE)")
        error: Exception | None = None
        try:
            await self._file.saved()
        except OutboxDiskFull as full:
            error = full
        if error := self._outbox.failures.take(OutboxDiskFull) or error:  # The disk may have refused messages before this call.
            raise error

    async def flush(self) -> None:
        """Wait until all messages posted so far are acked, including those that a previous process left in the outbox file.

        Then raise the error of a message that has failed meanwhile, or whose earlier failure the program has not retrieved
        from its future. The error's notes list all unretrieved failures. Later calls do not raise them again, and the client
        stays usable.
        """
        self._owner.check_open()
        failures = self._outbox.failures
        taken_before = failures.last_taken
        error: Exception | None = await self._flush()
        if error := failures.take() or error:
            raise error
        if failures.last_taken is not None and failures.last_taken is not taken_before:  # A concurrent call has taken it.
            raise copy.copy(failures.last_taken)

    @property
    def waiting(self) -> int:
        """The number of messages without an outcome, including those left by a previous process and those being given up."""
        self._owner.check_process()
        return self._outbox.messages

    @property
    def state(self) -> ClientState:
        """The connection state: `standing`, `since_s` (Unix time, for display), `waiting` (pending messages) and `trouble`.

        `standing` is "online" if no partition in use has a known error. After an error it is "connecting" for two seconds, and
        stays so while any process of the system is reachable. Otherwise it becomes "offline". An unresponsive connection is
        detected within 6 s while a response is due, and within 14 s while it is idle.
        """
        self._owner.check_process()
        return self._tracker.state

    def states(self) -> States:
        """Iterate over the current state and each change of `standing` or `trouble`: ``async for state in client.states()``.

        A slow reader skips to the newest state. A change of `waiting` alone is not reported. The iteration ends when the client
        closes. The iterator stays usable after a cancelled wait.
        """
        self._owner.check_process()
        return States(self._tracker, self._owner.check_loop)

    @property
    def trouble(self) -> str:
        """A one-line explanation of why messages cannot be sent now, or an empty string if there is no known error."""
        self._owner.check_process()
        if self._ending is not None:
            return RESTORED
        return self._parts.links.trouble if self._parts is not None else NOT_OPEN

    # ------------------------------------------------------------------ durable actors

    def actor[A](self, cls: type[A], id: ActorId) -> ActorRef[A]:
        """Return a reference to the durable actor of this class and id: ``await client.actor(Account, "ann").deposit(amount)``.

        An actor exists from its first call, and a reference costs nothing. Raises `UsageError` if `cls` is not decorated with
        `App.actor`, and `InvalidSession` for an invalid id.
        """
        return new_reference(lambda: parts_of(self).caller, self._expressions, cls, id)

    # ------------------------------------------------------------------ reading

    async def sessions(
        self, pattern: str = "*", *, prefix: str = "", after: str = "", limit: int | None = None
    ) -> list[SessionInfo]:
        """Return the sessions that match `pattern` and whose names sort after `after`, in code point order.

        Without `limit` it returns all of them, or raises `InvalidRange` beyond 1,000,000 sessions. With `limit`, a shorter
        result means that there are no more. For the next page, pass ``after=page[-1].session``.

        `pattern` is a case-sensitive shell glob. `prefix` is literal text that the names must start with, even if it contains
        `*`, `?` or `[`. Only names that begin with the text before the pattern's first wildcard are scanned.

        If this client got an ack for a session before the call, that session is listed, even if all its messages are trimmed.
        Deleted and internal sessions, and those that the token may not read, are omitted. Raises `InvalidSession`,
        `InvalidRange`, or `Unavailable` if the system does not respond in time.
        """
        wanted = NameFilter(plain_text(pattern), plain_text(prefix))
        return await list_sessions(parts_of(self).links, wanted, plain_text(after), limit)

    async def history(
        self,
        session: str,
        after: int = START,
        limit: int | None = None,
        last: int | None = None,
        *,
        since: Since | None = None,
        before: int | None = None,
    ) -> list[Message]:
        """Return the messages after seq `after`, in order and without gaps. `last=50` returns the newest 50 instead.

        Without `limit` or `last` it returns all of them, or raises `InvalidRange` beyond 1,000,000 messages or 256 MiB.
        With `limit`, a shorter result means that there are no more. Everything acked to this client before the call is visible.

        Raises `InvalidSession`, `InvalidRange`, or `Unavailable` if the system does not respond in time.

        Raises `HistoryTrimmed` if a requested message was trimmed, before or during the read. Pass
        ``after=error.first_available - 1`` to read the rest. With `last`, trimmed messages are omitted instead. Without
        `after`, a deleted session is read from its first new message. Any `after` in the deleted part raises, even 0.

        `since` leaves out the messages that were stored before a given time. Pass a `datetime` with a time zone, or a
        `timedelta` to mean that long ago. `since` applies in addition to `after` or `last`. Without `last`, it raises
        `HistoryTrimmed` if a message since that time was trimmed or deleted.

        `before` leaves out the messages from that seq on. To page backwards, pass `last=50, before=page[0].seq`.
        """
        return await parts_of(self).history.history(plain_text(session), after, limit, last, since, before)

    async def table(self, session: str | Iterable[str], after: int = START, limit: int | None = None) -> "pyarrow.Table":  # noqa: UP037
        """Return up to `limit` messages as a `pyarrow.Table`. `session` is a name, a pattern such as "order-*", or a list.

        Columns: session, seq, sender, sender_id, n, sent_at and stored_at (timestamps, µs, UTC), body (binary; null if erased)
        and headers (a map). Names are dictionary-encoded. The last column, `call`, has each call to an actor as JSON, and
        is otherwise null. The table ends at each session's last message at the time of the call, and its size has no bound.

        With one name, the rows begin after seq `after`, and deleted messages and errors are as for `history`. With a pattern or
        a list, each session's rows are together and in order, and trimmed messages are omitted. `UsageError` is then raised for
        `after`, for a text that selects no session, and for a session's name that also matches others as a pattern.
        """
        from trilogue.client.reading.tables import table_of  # Arrow is slow to load.

        return await table_of(parts_of(self).history, parts_of(self).tables, plain_text(session), after, limit)

    async def heads(self, sessions: Iterable[str]) -> dict[str, int]:
        """Return the last seq of each session, or 0 for an empty session. Raises the same errors as `history`."""
        return await parts_of(self).history.heads(sessions)

    async def trim(self, session: str, *, before: int) -> int:
        """Permanently delete the session's messages below seq `before`, and return the first available seq.

        Once this returns, reading those messages raises `HistoryTrimmed`, even after failures. Seqs are not reused, and a retry
        of a trimmed message still gets its original seq. Disk space is reclaimed later. ``before=last_seq + 1`` deletes
        all messages. The result exceeds `before` if an earlier call deleted more.

        Raises `InvalidSession`, or `InvalidRange` if `before` exceeds the last seq + 1; nothing was changed. After
        `Unavailable` the trim may still take effect. It is safe to repeat the call.
        """
        check_write("trim")
        return await parts_of(self).history.trim(check_writable(session), before)

    async def retention(self) -> RetentionPolicy:
        """Return the system's retention rules and limits. `trilogue up --keep` changes them.

        Raises `Forbidden` if the token may not read the system's status (the right to watch). Also raises `Unavailable`.
        """
        return await parts_of(self).links.status(policy_in)

    def subscribe(
        self,
        sessions: Sessions,
        after: int | None = START,
        *,
        cursor: str | None = None,
        on_change: OnChange = None,
        since: Since | None = None,
    ) -> Subscription:
        """Subscribe to the session's messages after seq `after`, or with `after=None` to new messages only.

        Use ``async for message in client.subscribe(…)``, optionally inside ``async with``, which closes the subscription. A
        mapping `{session: after}` follows up to tens of thousands of sessions, each in order but with no order between them. At
        most 8192 messages or 4 MiB are buffered in total; a slow reader gets the rest from the stores and misses nothing.

        With `cursor="name"`, `Subscription.confirm` saves the position in the outbox file, and a saved position overrides
        `after`. A message is delivered once, even if it is edited later. `on_change` is called in the event loop with a
        session's name whenever that session's `edits` may have changed: after an edit, on subscribing and after each reconnect.

        `since` leaves out older messages, as in `history`. If the time is in the future, delivery begins then. A `timedelta` is
        counted back from the start of the iteration. A cursor's saved position overrides `since` too.

        Without `after`, or with 0 in a mapping, a deleted session is read from its first new message.

        Raises `InvalidSession`, `InvalidRange`, or `UsageError` for a cursor without an outbox file. The iteration raises
        `HistoryTrimmed` if the next message of a session was trimmed (see `Subscription`), and `InvalidRange` if a restore has
        taken back messages that the cursor has confirmed.
        """
        return parts_of(self).subscriptions.subscribe(_plain_sessions(sessions), after, plain_text(cursor), on_change, since)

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
    ) -> PatternSubscription:
        """Follow all sessions that match a shell pattern such as "chat-*", or any of several, including future sessions.

        Use ``async with client.follow("chat-*") as messages: async for message in messages: …``. Each message arrives once and
        in its session's order, also through failovers, with no order between sessions. Internal sessions, and sessions that the
        token may not read, never match. Memory does not grow with the number of sessions, and a slow reader delays nobody.

        `cursor` is None or "start" for all retained messages, "now" for new messages only, or an earlier subscription's
        `cursor`. With `live=False`, the iteration ends after the messages that were stored when it started.

        `since` moves the start to the first message stored at or after a `datetime` with a time zone, or a `timedelta` ago. It
        must not lie in the future, and a cursor's saved position overrides it. Messages since then that are gone are reported.

        With ``share=(2, 8)``, the reader gets only the third of eight shares of the sessions, so eight processes divide the
        work. Its cursor is valid only for that share: any other raises `UsageError`. `reshare` changes the number of shares.

        If messages are trimmed, expired or deleted before the reader gets to them, the iteration raises `HistoryTrimmed`, and
        can then continue. If `on_trimmed` is given, it is called with the error instead. With the cursor "start", two cases
        cause no error: messages that had expired before the reader began, and the trim or deletion of messages that were stored
        before it began.

        With `changes=True`, the reader also learns what happens to messages that it has already got, under the same cursor. A
        replaced or erased message arrives again in its current form, with `Message.edit` set. A trim, an expiry or a deletion
        raises `HistoryTrimmed`, whose `gone` maps each session to the seq below which all its messages are removed.

        With a `name`, which needs the system's own token, the reader reports its cursor every 5 s. `trilogue status` and the
        metrics then show each share's lag, also after the reader has ended, until `forget("$trilogue/readers/NAME")`.

        Raises `InvalidSession` for a bad pattern, and `InvalidRange` for a bad cursor. Entering or iterating raises
        `InvalidRange` for another system's cursor and for one that a restore has made invalid, and
        `Unavailable` if a partition does not respond at the start. Once started, a live subscription waits
        through any outage.
        """
        filters = [[*map(plain_text, check_patterns(pattern))]]
        return (PatternSubscription if name is None else partial(NamedSubscription, name))(
            parts_of(self), filters, cursor, live=live, on_trimmed=on_trimmed, changes=changes, share=share, since=since
        )

    async def lag_s(self, pattern: str | Iterable[str], cursor: str | None) -> float:
        """Return the age in seconds of the oldest matching message after a cursor of `follow`, or 0 if there is none.

        A share's cursor counts only its own sessions. The servers are asked each time, and the log's clock measures the age, so
        the result is true also if the reader is stuck or dead. An unread gap counts as a message, and so does an unread
        change if the cursor is from a reader with `changes=True`.

        Raises the errors of `follow`, and `Unavailable` if a partition does not respond.
        """
        parts = parts_of(self)
        return await lag_of(parts.links, parts.bulk, [[*map(plain_text, check_patterns(pattern))]], SharedCursor.of(cursor))

    def sync(self, cursors: Mapping[str, int]) -> MissedMessages:
        """Iterate over the messages after each session's given seq, up to its last message at the time of the call.

        Use ``async for message in client.sync({"room-42": 17, …})``. Each session is in order, with no order between sessions.
        Only sessions with new messages are read. The mapping is not modified, so track your progress to continue an interrupted
        iteration. A cancelled wait consumes no message and leaves the iterator usable. Raises the same errors as `heads`.

        The seq 0 means the session's start, which in a deleted session is its first new message.

        If missed messages were trimmed, `HistoryTrimmed` is raised after all other sessions are delivered. ``error.gone`` maps
        each affected session to its first available seq. To read the rest, call `sync` again with that seq minus one.
        """
        return parts_of(self).subscriptions.sync(_plain_sessions(cursors))

    # ------------------------------------------------------------------ editing

    async def replace(self, session: str, seq: int, body: bytes, *, sender: str | None = None) -> None:
        """Replace the body of a message. It keeps its seq and headers, and `Message.edit` becomes "replaced".

        The old body stays on disk. A restricted token may replace its own sender's messages. With the right to trim the
        session, it may replace any message. Raises `SessionClosed`, or `InvalidRange` if the message is missing or erased.
        After `Unavailable` the edit may still take effect.
        """
        check_write("replace")
        self._owner.check_open()
        body = bulk_input.as_bytes(body)
        check_size(len(body), self._limits)
        await self._edit(session, seq, body, sender)

    async def erase(self, session: str, seq: int, *, sender: str | None = None) -> None:
        """Permanently empty a message and set `Message.edit` to "erased". Idempotent; rights and errors are as for `replace`.

        The stores remove the headers and all versions of the body from their files within about `erase_every_ms`. If the
        message is a failed call, its kept journal is erased too, so it cannot be resumed.
        """
        check_write("erase")
        self._owner.check_open()
        await self._edit(session, seq, None, sender)

    async def erase_all(self, session: str, *, sent_by: str, sender: str | None = None) -> int:
        """Erase every message of the sender `sent_by` in the session, as `erase` does. Returns how many were not erased yet.

        This includes the messages that `trim` or retention has hidden, whose bodies may still be in the stores' files, backups
        and exports. It needs the rights to read and to trim. After `Unavailable`, repeat the call to finish.
        """
        check_write("erase_all")
        self._owner.check_open()
        parts, name = parts_of(self), self._outbox.name(sender)
        session, author = check_writable(session), check_sender(sent_by)
        async with freeing_values(parts, session):
            return await erase_sent_by(
                parts.bulk, session, author, lambda seq: parts.mutations.replace(session, seq, None, name)
            )

    async def delete(self, session: str, *, expected_seq: int | None = None, sender: str | None = None) -> bool:
        """Permanently delete the session's messages and properties, as HTTP's DELETE does. Returns False if it does not exist.

        Afterwards the session is open, its grants have ended, and nothing in it is unread. Later messages get later seqs. The
        stores remove the bodies from their files within about `erase_every_ms`. Handlers skip the deleted messages. The
        deletion needs the right to trim. It takes effect after the messages that this client has already posted to the session.

        Raises `UsageError` if the session is an actor, or if a handler has a state, a timer or a begun event for it: use
        `forget` or `trim`. With a restricted token, raises `Forbidden` if any app handles the session. Raises `UnexpectedSeq`
        if `expected_seq` is not the last seq. Nothing was deleted in these cases.

        After `Unavailable` or a crash, the deletion may still take effect, and the session's handlers may be paused. Repeat the
        call, which also deletes the messages that have arrived since, unless it has `expected_seq`.
        """
        check_write("delete")
        self._owner.check_open()
        if sender is None and self._sender is None:
            sender = rights.name if (rights := self._outbox.rights()) is not None else "operator"
        parts, session = parts_of(self), plain_text(session)
        try:
            async with freeing_values(parts, check_writable(session)):
                return await parts.batches.delete(
                    session, expected_seq, partial(delete, parts, sender=self._outbox.name(sender))
                )
        finally:
            parts.caller.originals.drop_session(session)

    async def forget(self, session: str) -> int:
        """Permanently delete the session's messages, and its states, timers, results and old commits in every app.

        Returns the last deleted seq, or 0 if the session never had a message. Later messages get later seqs and start from a
        new state. Calls that have not begun never run; sends that were already committed are still delivered.
        The stores remove the bodies from their files within about `erase_every_ms`. No worker is needed, but the token must be
        unrestricted.

        Raises `UsageError`, and changes nothing, if a call or an event has begun and not ended, or if a failed call has an
        unfinished child. Stop that call first.

        The session may also be a member's read positions, `~read/NAME`, or its grants, `$trilogue/grants/NAME~`.

        After `Unavailable` or a crash, the session may be partly forgotten and paused. Repeat the call to finish.
        """
        check_not_own_session(session := plain_text(session))
        check_write("forget")
        if check_session(session).startswith(READERS):
            return await forget_reader(parts_of(self), plain_text(session))
        return await forget(parts_of(self), session)

    async def edits(self, session: str, after: int = 0) -> list[Edit]:
        """Return the session's current edits after revision `after`, in order, for readers that cache messages.

        Each edit has `seq`, `revision` and `body`, which is None if erased. Raises the same errors as `heads`.
        """
        bulk = parts_of(self).bulk
        session = check_session(session)
        start = session, check_count("after", after, 0, SEQ_MAX)

        async def read(stores: PartitionStores) -> list[Edit]:
            return [edit._replace(kind=EDIT) async for edit in bulk.all_edits(stores, start)]

        return await bulk.with_stores_of(session, read)

    async def _edit(self, session: str, seq: int, body: bytes | None, sender: str | None) -> None:
        session = check_writable(session)
        seq = check_count("seq", seq, 1, SEQ_MAX)
        async with freeing_values(parts_of(self), session, seq):
            form = BodyForm.UNKNOWN if body is None else BodyForm.WRITTEN
            await parts_of(self).mutations.replace(session, seq, body, self._outbox.name(sender), form)

    # ------------------------------------------------------------------ read positions

    async def read(self, session: str, seq: int | None, *, member: str | None = None) -> None:
        """Record that `member` (by default this client's sender) has read up to `seq`. A position never moves backwards.

        A `seq` of 0 only adds the session to the member's rooms (see `unread_counts`), and None removes it. What the
        member has read stays read if it is added again. Raises `InvalidRange` if `seq` is beyond the session's last
        message. After `Unavailable` the position may still be recorded.
        """
        check_write("read")
        await parts_of(self).positions.read(self._outbox.name(member), {check_session(session): plain_number(seq)})

    async def unread_counts(
        self, member: str | None = None, *, read: Sequence[str], session: str | None = None
    ) -> dict[str, UnreadCount]:
        """Return the unread count of each room of `member` (by default this client's sender), or only of the room `session`.

        These are the counts that the member's devices show. The member's own messages do not count, nor do read receipts, or
        erased, trimmed or deleted messages. At most a room's newest 1,000 messages are counted, and `unread_capped` says
        whether there may be more.

        The rooms are the granted sessions, and the joined ones that a name or a `Prefix` in `read` covers. Pass what the
        member's token may read: `[]` if it relies on grants, or `[Prefix("")]` for all. Actors' sessions are omitted, unless
        `session` names one. A client whose token has rights gets only its own joined sessions that it may read, including
        those of actors. Raises `Forbidden`, and the errors of `heads`.
        """
        return await unread_counts(parts_of(self), self._outbox.name(member), read, plain_text(session))

    async def rooms(
        self, member: str | None = None, *, read: Sequence[str], after: str = "", limit: int = 50, hidden: bool = False
    ) -> list[RoomSummary]:
        """Return up to `limit` (at most 1,000) of the rooms of `member`, the one with the newest message first.

        For the next page, pass the `cursor` of the last room as `after`. A room that gets a message meanwhile moves to the
        first page. With `hidden`, only the rooms that the member has hidden are returned, which are otherwise omitted. The
        other arguments, the counts and the errors are those of `unread_counts`.
        """
        return await rooms(parts_of(self), self._outbox.name(member), read, plain_text(after), limit, hidden)

    async def set_room(
        self, session: str, *, muted: bool | None = None, hidden: bool | None = None, member: str | None = None
    ) -> None:
        """Mute or hide a room for `member` (by default this client's sender) on all devices. None leaves a setting as it is.

        A hidden room comes back with its next message, unless it is muted. Muting changes no count: it tells `members` whom
        not to notify. After `Unavailable` the change may still be recorded.
        """
        check_write("set_room")
        await parts_of(self).positions.set_room(self._outbox.name(member), check_session(session), muted, hidden)

    async def members(self, session: str, *, after: str = "", limit: int | None = None, joined: bool = False) -> list[Member]:
        """Return the members who have a grant of the session: all, or up to `limit` with a name above `after`, sorted by name.

        With `joined`, the result also has all who have a read position there. Use it only if their tokens let them read the
        session, because it includes those whose grant was revoked.

        Grants, positions and settings reflect every change that returned before the call. Presence lags by a few seconds. The
        call needs the system's own token. Raises `InvalidSession`, `InvalidRange` or `Unavailable`.
        """
        return await members(parts_of(self), check_session(session), plain_text(after), limit, joined)

    async def create(self, session: str, *, sender: str | None = None) -> bool:
        """Create a JSON session as HTTP's PUT does, so that no member can choose its type. Returns False if it exists already.

        Raises `UsageError` if it exists with another content type, or with messages but none. It is safe to repeat the call.
        """
        check_write("create")
        return await create_room(parts_of(self), check_writable(session), self._outbox.name(sender))

    # ------------------------------------------------------------------ grants

    async def grant(
        self, member: str, session: str, *, write: bool = True, after: int | None = None, moderate: bool = False
    ) -> None:
        """Let a gateway's user read the session, with `write` also write to it, and with `moderate` erase others' messages.

        With `after`, the messages up to that seq are hidden from the user, as if they were trimmed. Without it, what the user's
        present grant hides stays hidden, and `after=0` shows it. A seq beyond the session's last one raises `InvalidRange`.

        Once this returns, every gateway honours the grant for tokens of `member` that have `"grants": true`. `session` is a
        literal name, never a pattern, and need not exist. The grant ends when the session is deleted. The call needs the
        system's own token. Raises `InvalidSender` or `InvalidSession`. After `Unavailable` the grant may still take effect. It
        is safe to repeat the call.
        """
        check_write("grant")
        await parts_of(self).grants.give(member, {check_grantable(session): change_of(write, after, moderate)})

    async def revoke(self, member: str, session: str) -> None:
        """Remove the member's grant of the session, if there is one. The patterns in the member's token still apply.

        At most 5 seconds after this returns, every gateway refuses the member's new requests for the session, and has ended its
        open reads. Rights and errors are as for `grant`.
        """
        check_write("revoke")
        await parts_of(self).grants.change(member, {check_grantable(session): None})

    async def grants(self, member: str) -> dict[str, Any]:
        """Return the member's granted sessions in code point order, each with "read", "write" or "moderate".

        A grant with `after` is a dict instead, such as `{"level": "write", "after": 17}`.

        The result reflects every change that returned before the call, in any client. Rights and errors are as for `grant`.
        """
        return await parts_of(self).grants.of(member)

    # ------------------------------------------------------------------ opening and closing

    async def open(self) -> Client:
        """Open the client and return it, for use without ``async with``. Call `close` when you are done.

        Like ``async with``, this raises `OutboxInUse`, `OutboxUnusable`, `NotAuthorized`, or `Unavailable` if no system is
        reachable. With an outbox file, the system need not be reachable as long as its address is known: messages wait in the
        file until the system responds.

        A client that is still open is closed when `asyncio.run` or the program ends. If posts then fail or remain unsent, the
        program prints the error, and its exit code is 1.
        """
        await self.__aenter__()
        program_end.close_first_at_exit()
        return self

    async def __aenter__(self) -> Client:
        await self._open()
        self._loop_watch = program_end.at_loop_shutdown(self._close_with_loop)
        await anext(self._loop_watch)
        program_end.watch(self)
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        await self._close()
        has_lost_posts = self._has_lost_posts
        if isinstance(error, asyncio.CancelledError | GeneratorExit) and has_lost_posts:
            return  # Nobody sees the notes of these exceptions, so the end of the program reports the loss.
        if (closing := self._report()) is not None and program_end.passes_on(error, closing, has_lost_posts=has_lost_posts):
            raise closing

    async def close(self) -> None:
        """Wait up to `close_timeout_s` for outstanding acks, then close the client. Idempotent.

        Raises the failures that nobody has retrieved, as `flush` does. Unacked messages stay in the outbox file; without a
        file, this raises `Unsent`. It raises `UsageError` if a `schedule(…)` or an `options(…)` never got its arguments.

        If the call is cancelled, the client closes without waiting, and the next call of `close` raises those errors.
        In a forked child `close` does nothing, because the parent owns the client.
        """
        await self._close()
        if (error := self._report()) is not None:
            raise error

    async def _open(self) -> None:
        self._owner.check_process()
        if self._owner.is_shut:
            raise ClientClosed(CLOSED)
        if self._owner.pid is not None:
            raise UsageError("this client is open already: share it, or make another one")
        self._owner.begin()
        self._loop = asyncio.get_running_loop()
        try:
            await self._start()
        except BaseException:
            self._owner.is_shut = True
            await self._end()
            raise
        self._owner.is_open = True

    async def _close(self) -> None:
        """Close the client, and keep its errors for `_report`."""
        owner = self._owner
        if owner.is_inherited:
            return
        if owner.is_open:
            owner.check_loop()
            owner.is_open = False
            owner.is_shut = True
            self._outbox.shut(ClientClosed(CLOSED))
            self._closing = self._loop.create_future()
            try:
                with contextlib.suppress(TimeoutError):
                    async with asyncio.timeout(self._close_timeout_s):
                        if self._sentinel.cancelling() and self._outbox.messages:  # Somebody has cancelled all tasks.
                            await self._connect_again()
                        await self._flush()
            finally:
                try:
                    await self._end()
                finally:
                    self._closing.set_result(None)
        elif (closing := self._ending or self._closing) is not None and not closing.done():
            owner.check_loop()
            await shielded(closing)

    @property
    def _has_lost_posts(self) -> bool:
        """Whether posts have failed, or were left in memory by closing, and the program has not seen that."""
        has_left = not self._outbox.durable and not all(map(is_seen, self._left))
        return self._outbox.failures.has_unseen or has_left or bool(self._expressions)

    def _report(self) -> Exception | None:
        """Return the closed client's error, once."""
        if self._owner.is_inherited:
            return None
        program_end.release(self)
        failure = self._outbox.failures.take()
        error, self._end_error = self._end_error, None
        while self._left:
            mark_seen(self._left.pop())
        if error is not None and failure is not None:
            for note in failure.__notes__:
                error.add_note(note)
        mistake = self._expressions.take()
        if mistake is not None and (first := error or failure) is not None:
            first.add_note(str(mistake))
        return error or failure or mistake

    # ------------------------------------------------------------------ closing a client that the program has left open

    async def _close_with_loop(self) -> None:
        self._loop_watch = None
        if self._owner.is_open and not self._owner.is_inherited:
            await self._close()
            self._owner.end = UsageError(LOOP_ENDED)
            if not self._has_lost_posts:
                self._report()

    def _close_at_exit(self) -> None:
        if self._owner.is_inherited or not self._has_anything_at_stake:
            return
        if self._loop.is_running():
            try:
                asyncio.run_coroutine_threadsafe(self._close(), self._loop).result(self._close_timeout_s + LOOP_RESPONDS_S)
            except TimeoutError:
                raise Unsent(self._outbox.messages) from None
        elif self._outbox.has_posts:
            with asyncio.Runner(loop_factory=new_loop) as runner:
                runner.run(self._close_in_new_loop())
        self._raise_if_lost()

    def _raise_if_lost(self) -> None:
        has_lost_posts = self._has_lost_posts
        if (error := self._report()) is not None and has_lost_posts:
            raise error

    @property
    def _has_anything_at_stake(self) -> bool:
        return self._outbox.has_posts or self._has_lost_posts

    @property
    def _is_abandoned(self) -> bool:
        return (self._loop.is_closed() or self._ending is not None) and not self._has_anything_at_stake

    async def _close_in_new_loop(self) -> None:
        """Close the client although its own loop will not run again. Nothing that belongs to that loop may be touched."""
        self._former_parts = self._parts  # If they were collected, their tasks would disturb the outbox as they end.
        self._loop = asyncio.get_running_loop()
        self._owner.begin()
        self._owner.is_open = True  # The loop may have stopped in the middle of closing.
        self._tracker = ClientStateTracker(lambda: self._outbox.messages, NOT_OPEN, self._limits)
        self._outbox.drop_waiters()
        self._stop_timers()
        if self._file is not None:
            self._file.move_to_running_loop()
        self._connect(self._found).begin()
        self._expire()
        self._outbox.save()
        await self._close()

    # ------------------------------------------------------------------ starting and ending the components

    async def _start(self) -> None:
        limits = self._limits
        sender = self._sender
        if self._path is not None:
            file = OutboxOnDisk(limits, _fresh_id, self._wake, self._pump, sender)
            await file.open(self._path)
            self._file = file
            self._outbox = file.outbox
            self._file_system = OutboxSystem(file.outbox, self._moved_to)
        else:
            self._outbox = Outbox(limits, _fresh_id, self._wake, sender)
        lingers_s = limits.send_linger_ms / 1000, limits.post_linger_ms / 1000
        self._outbox.new_pacer = partial(Pacer, *lingers_s, self._linger.at, self._poll_soon)
        self._deadlines = Deadlines(self._outbox)
        self._outbox.failures.on_added = partial(self._sweeping.after, SWEEP_AFTER_S)
        self._found = await self._find(self._file_system.id if self._file_system is not None else None)
        self._tracker.begin()
        links = self._connect(self._found)
        routes = links.routes
        await (self._reach(routes) if self._file_system is None else self._try_to_reach(routes, self._file_system))
        routes.restores.check()
        routes.restores.listeners.append(self._on_restored)
        links.begin()

    def _connect(self, found: DiscoveredSystem) -> Links:
        """Build the components around the outbox. They replace any earlier ones, and keep to the same system."""
        self._tasks = Tasks(_died)
        self._sentinel = self._tasks.spawn(_wait_until_cancelled(), "trilogue-client")
        routes: Routes = Routes(found, lambda: self._find(routes.cluster), self._limits, self._tasks)
        if self._parts is not None:
            routes.continue_from(self._parts.links.routes)
            self._outbox.renew_flows()
            self._outbox.window.is_on = False
            self._polled = []
        self._outbox.rights = lambda: routes.trust.rights
        self._outbox.forget_names()
        links = Links(routes, self._outbox, self._tasks, self._tracker)
        self._deadlines.trouble = lambda: links.trouble
        self._parts = ClientParts(links, self._outbox, self._file, self._sender, self._tasks, self._owner)
        self._parts.caller.stored = CommittedCalls(self._parts)
        return links

    async def _connect_again(self) -> None:
        assert self._parts is not None
        await self._parts.close()
        self._connect(self._found).begin()

    async def _try_to_reach(self, routes: Routes, own: OutboxSystem) -> None:
        """Try once to reach the system of the outbox file, in which messages can wait."""
        own.check(self._found)
        routes.cluster = own.id
        routes.on_reached = own.reached
        try:
            async with asyncio.timeout(self._connect_timeout_s):
                await routes.refresh()
        except OtherSystem as other:
            raise own.refusal(other) from None
        except TimeoutError, Unavailable:
            own.not_reached(self._found)
            routes.cluster = own.id

    async def _reach(self, routes: Routes) -> None:
        deadline = self._loop.time() + self._connect_timeout_s
        problems = ["no answer"]

        async def once() -> None:
            try:
                async with asyncio.timeout_at(deadline):
                    await routes.refresh()
            except TimeoutError:
                raise Unavailable(problems[-1]) from None

        try:
            await retry_until(deadline, once, lambda error: problems.append(str(error)))
        except Unavailable as error:
            text = f"the system that {routes.source} names did not answer within {self._connect_timeout_s:g} s: {error}"
            raise Unavailable(f"{text}; see `trilogue status`, or pass outbox=FILE to have messages sent later") from None

    def _on_restored(self) -> None:
        """Close the client, because the system was restored (``connection.routes``)."""
        owner = self._owner
        if not owner.is_open:
            return
        logger.warning("a client has closed itself: %s", RESTORED)
        owner.is_open = False
        owner.is_shut = True
        owner.end = ProofOfLoss(RESTORED)
        self._outbox.shut(owner.end)
        self._ending = self._loop.create_task(self._end(owner.end), name="trilogue-restored")

    async def _end(self, cause: TrilogueError | None = None) -> None:
        """Stop all tasks and connections, and fail the pending messages. `cause` is as for `Outbox.fail_rest`."""
        self._stop_timers()
        outbox = self._outbox
        try:
            if self._loop_watch is not None:
                await self._loop_watch.aclose()
            if self._parts is not None:
                await self._parts.close()
            self._tracker.end(str(self._owner.end))
            if self._file is not None:
                await self._file.close()
        except TrilogueError as error:
            self._end_error = error
        finally:
            self._deadlines.close()
            if (left := outbox.messages - len(outbox.refusals)) and not outbox.durable:
                self._end_error = Unsent(left)
            self._left = outbox.fail_rest(cause)
            self._stop_timers()

    def _stop_timers(self) -> None:
        for timer in (self._due, self._linger, self._sweeping):
            timer.stop()

    # ------------------------------------------------------------------ internal callbacks

    def _wake(self) -> None:
        """Schedule a save and a submission, so that all messages posted in this event loop iteration are sent together."""
        self._loop.call_soon(self._save_and_submit)

    def _save_and_submit(self) -> None:
        self._outbox.save()
        self._pump()

    def _poll_soon(self, pacer: Pacer) -> None:
        if not self._polled:
            self._loop.call_soon(self._poll, self._outbox.last_ticket, self._outbox.bulk_calls)
        self._polled.append(pacer)

    def _poll(self, added_before: int, calls_before: int) -> None:
        """Ask the pacers that have had a response whether the last iteration of the event loop has ended their delay."""
        added, calls = self._outbox.last_ticket, self._outbox.bulk_calls
        polled = self._polled
        self._polled = [
            pacer
            for pacer in polled
            if not pacer.is_ready(has_outbox_grown=added > added_before, has_new_bulk=calls > calls_before)
        ]
        if self._polled:
            self._loop.call_soon(self._poll, added, calls)
        if len(self._polled) < len(polled):
            self._pump()

    def _pump(self) -> None:
        if self._parts is not None:
            self._parts.links.pump()

    async def _flush(self) -> TrilogueError | None:
        """Wait for the outcomes of the pending messages, and return the first error among them."""
        flushed: asyncio.Future[None] = self._loop.create_future()
        self._outbox.flush(flushed)
        error = None
        try:
            await flushed
        except TrilogueError as failure:
            error = failure
        if self._outbox.failures.has_unseen:
            await asyncio.sleep(0)  # Let the tasks that await the failed messages retrieve their errors.
        return error

    def _watch(self, flow: PartitionFlow, deadline_s: float, passed_s: float = 0.0) -> None:
        """Give up the newest message, which is in this flow, after `deadline_s` seconds, of which `passed_s` have elapsed."""
        flow.hurry()
        self._watch_all(range(self._outbox.last_ticket, self._outbox.last_ticket + 1), deadline_s, passed_s)

    def _watch_all(self, tickets: range, deadline_s: float, passed_s: float) -> None:
        due = self._loop.time() + deadline_s - passed_s
        self._deadlines.watch(tickets, due, deadline_s)
        self._due.at(due)

    def _enqueue_many(self, many: ManyMessages, future: Waiter, deadline_s: float | None, passed_s: float = 0.0) -> None:
        tickets = self._outbox.enqueue_many(many, future, time_ns() // 1000, is_urgent=deadline_s is not None)
        if tickets and deadline_s is not None:
            self._watch_all(tickets, deadline_s, passed_s)

    def _expire(self) -> None:
        due = self._deadlines.expire(self._loop.time())
        if due is not None:
            self._due.at(due)
        self._outbox.wake()

    def _give_up(self, waiter: AnyFuture) -> bool:
        if waiter.done() and not waiter.cancelled():
            return _is_given_up(error_in(waiter))
        cancelled = self._deadlines.cancel(waiter)
        if cancelled:
            self._outbox.wake()
        return cancelled


def parts_of(client: Client) -> ClientParts:
    """Return the components of an open client. Raises as the client's own calls do if it is not open, or not in its loop."""
    client._owner.check_open()
    assert client._parts is not None
    return client._parts


def is_restored(client: Client) -> bool:
    return client._ending is not None


def successor_of(client: Client) -> Client:
    """Return an unopened client with the same settings, whose `open` waits for the system without a time limit."""
    successor = Client(
        client._sender,
        outbox=client._path,
        limits=client._limits,
        close_timeout_s=client._close_timeout_s,
        connect_timeout_s=math.inf,
    )
    successor._find = client._find
    return successor


def _is_given_up(error: BaseException | None) -> bool:
    """Return whether the error of a future says that all its messages were given up, and are not stored."""
    if isinstance(error, PostsFailed):
        return not any(error.acks) and all(map(_is_given_up, error.errors.values()))
    return isinstance(error, GivenUp) and not error.may_be_stored


async def _wait_until_cancelled() -> None:
    await asyncio.Event().wait()


def _plain_sessions[T](sessions: T) -> T:
    plain = {plain_text(name): at for name, at in sessions.items()} if isinstance(sessions, Mapping) else plain_text(sessions)
    return cast(T, plain)


def _fresh_id() -> str:
    return secrets.token_hex(16)


def _died(name: str, error: BaseException) -> None:
    logger.error("task %s has crashed: this is a bug", name, exc_info=error)
