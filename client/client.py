"""The client: one outbox, a connection for each partition, one event loop.

Here are the public calls, and how the parts are put together: ``outbox`` decides what is sent and what an answer means,
``links`` and ``routes`` reach the system, ``history``, ``subscriptions`` and ``tables`` read.
"""

from __future__ import annotations

import asyncio
import concurrent.futures
import contextlib
import logging
import os
import secrets
from collections.abc import Iterable, Mapping
from datetime import timedelta
from functools import partial
from threading import get_ident
from time import time_ns
from types import TracebackType
from typing import TYPE_CHECKING

from trilogue.actors.asking import ask_until
from trilogue.actors.protocol.errors import ClientClosed, GivenUp, TrilogueError, Unavailable, Unsent, UsageError
from trilogue.actors.protocol.ids import check_key, check_sender, check_session, check_writable, partition_of
from trilogue.actors.protocol.limits import DEFAULT_LIMITS, Limits
from trilogue.actors.protocol.messages import Ack, Edit, Message
from trilogue.actors.tasks import Tasks, Timer
from trilogue.client import process
from trilogue.client.bulk import Bulk
from trilogue.client.discovery import find
from trilogue.client.history import SEQ_MAX, History, check_count
from trilogue.client.links import Links
from trilogue.client.outbox import Deadlines, Lane, Outbox, Waiter, as_bytes, check_deadline, check_size
from trilogue.client.outbox_file import OutboxOnDisk
from trilogue.client.pacing import Pacer
from trilogue.client.paths import whole_path
from trilogue.client.positions import Positions
from trilogue.client.process import CLOSED, NOT_OPEN, Home
from trilogue.client.relaying import Relays
from trilogue.client.routes import Routes
from trilogue.client.state import ClientState, Presence, States
from trilogue.client.subscriptions import Missed, OnChange, Sessions, Subscription, Subscriptions
from trilogue.client.writes import Writes

if TYPE_CHECKING:
    import pyarrow

    from trilogue.client.tables import Tables

logger = logging.getLogger(__name__)


class Client:
    """Sends to sessions and reads them: ``async with Client(sender="alice", outbox="alice.db") as client: …``.

    `sender` is the name under which `send` and `post` speak unless a call says otherwise. `outbox` is a file that holds what
    is not acked yet, across crashes of this process (G10); without one it is held in memory. `address` ("host:port", several
    separated by commas) and `token` say where the system is; without them the environment, this process's Ray and the file
    that `up` wrote are asked, in this order. A `token` that is a `Path` names its file, which is read again when the token has
    ended. `tls` is a directory of certificates (TRILOGUE_TLS_DIR). Any call that the token has no right for raises `Forbidden`.

    Entering raises `OutboxInUse`, `OutboxUnusable`, `NotAuthorized`, and `Unavailable` when no system was found; with an
    outbox file the system need only be *named*: messages wait in the file until it answers. `open` does the same without a
    block.

    A client belongs to the event loop and the process in which it was opened. From another loop or thread each call raises
    `UsageError` before it does anything; only `waiting`, `state`, `trouble` and `conflicts` may be read there. After a fork,
    each call raises it in the child process, and `close` does nothing there: the parent's client goes on.
    """

    def __init__(
        self,
        sender: str | None = None,
        *,
        outbox: str | os.PathLike[str] | None = None,
        address: str | None = None,
        token: str | os.PathLike[str] | None = None,
        tls: str | os.PathLike[str] | None = None,
        limits: Limits = DEFAULT_LIMITS,
        close_timeout_s: float = 10.0,
        connect_timeout_s: float = 10.0,
    ) -> None:
        for name, seconds in (("close_timeout_s", close_timeout_s), ("connect_timeout_s", connect_timeout_s)):
            if isinstance(seconds, str | timedelta | None) or not seconds >= 0:
                raise UsageError(f"{name}={seconds!r}: give 0 or more seconds, as a number")
        self._sender = check_sender(sender) if sender is not None else None
        self._path = str(whole_path(outbox)) if outbox is not None else None
        self._find = partial(find, address, token, os.path.abspath(tls) if tls else None)
        self._limits = limits
        self._close_timeout_s, self._connect_timeout_s = close_timeout_s, connect_timeout_s
        self._home = Home()
        self._tasks = Tasks(_died)
        self._outbox = Outbox(limits, _fresh_id, lambda: None)  # an empty one, until `open` makes the real one
        self._file: OutboxOnDisk | None = None
        self._due = Timer(self._expire)  # when the next message is given up
        self._linger = Timer(self._pump)  # when delayed messages are submitted at the latest
        self._presence = Presence(lambda: self._outbox.messages, NOT_OPEN, limits)
        self._links: Links | None = None
        self._tables: Tables | None = None
        self._unsent = 0  # messages that had no outcome when it closed, until `close` has said so

    # ------------------------------------------------------------------ sending

    def post(
        self, session: str, body: bytes, *, sender: str | None = None, deadline_s: float | None = None, key: str | None = None
    ) -> asyncio.Future[Ack]:
        """Hand `body` over for `session`, at once; the future is the Ack.

        The message has its number when this returns: one sender's messages in one session are stored in the order of the
        calls (G4), each once (G5). Cancelling the future only stops the waiting. `body` is bytes; a bytearray or memoryview
        is copied. The future fails with `ConflictingRetry` or `ProofOfLoss` if the system finds such a thing, and with
        `ClientClosed` or `Unsent` when the client ends first.

        Without `deadline_s` it never times out. With it, a message that has no answer after that many seconds is given up: no
        process sends it again. If it was never sent, the future fails with `GivenUp` at once: it is not stored. If it was on
        its way, the client first asks what became of it, for at most a second more. If it was stored, the future is the Ack.
        Otherwise it fails with `GivenUp`: `may_be_stored` is false if the message is certainly not stored, and true if nobody
        answered (0 or 1 copies). Later messages of the sender follow in any case. A deadline ends with its process: the next
        client with this outbox file sends what a crash has left there, unless it had been given up.

        `key` is the program's own id of the request, for programs that may hand a message over twice: in this session, for 24
        hours of the log's time, the second message is not stored. Its Ack has the original's seq and `duplicate`, whatever
        client or sender it comes from. With another body under the same key the future fails with `ConflictingKey`, and
        nothing is stored.

        Raises `InvalidSession`, `InvalidSender`, `InvalidRange`, `InvalidKey`, `MessageTooLarge`, `TypeError` (a str: call
        ``.encode()``) and `Overloaded` (the outbox is full: await `drain`); then nothing was handed over.
        """
        home = self._home
        if not home.is_open or home.pid != process.pid or home.thread != get_ident() or not self._loop.is_running():
            home.check_open()
        if deadline_s is not None:
            check_deadline(deadline_s)
        if key is not None:
            check_key(key)
        future: asyncio.Future[Ack] = self._loop.create_future()
        lane = self._outbox.hand_over(session, body, sender, future, time_ns() // 1000, key)
        if deadline_s is not None:
            self._watch(lane, future, deadline_s)
        return future

    async def send(
        self, session: str, body: bytes, *, sender: str | None = None, deadline_s: float | None = None, key: str | None = None
    ) -> Ack:
        """As `post`, and wait for the Ack. Cancelling this only stops the waiting: the message is sent all the same."""
        home = self._home
        if not home.is_open or home.pid != process.pid or home.thread != get_ident() or not self._loop.is_running():
            home.check_open()
        if deadline_s is not None:
            check_deadline(deadline_s)
        if key is not None:
            check_key(key)
        future: asyncio.Future[Ack] = self._loop.create_future()
        lane = self._outbox.hand_over(session, body, sender, future, time_ns() // 1000, key, True)
        if deadline_s is not None:
            self._watch(lane, future, deadline_s)
        return await future

    async def write(self, session: str, body: bytes, *, n: int, sender: str | None = None) -> Ack:
        """Store `body` as number `n` of `sender` in this session, unless another `write` has taken that number.

        All clients that write under one name share its numbers 1, 2, 3, …; readers see them as `Message.n`. So read up to
        number k, decide, and write k + 1: of several who do so, one succeeds. Messages of `send` have numbers of their own, and
        are not held back.

        Raises `ConflictingRetry` if the number is taken, and `NumberTooHigh` if the one before is not; then nothing was stored.
        If the number is taken by an equal body, the call succeeds, with `Ack.duplicate`: so put an id of your own into the
        body. If that message was trimmed, nobody can compare it, and it is a conflict: also if it was this call's own, and its
        answer was lost.

        The message is not kept in the outbox. After `Unavailable`, or if this is cancelled, it may be stored: the same call
        again finds out. For wrong names and bodies it raises what `post` raises.
        """
        writes = self._open_writes()
        body = self._outbox.check(session, body, sender)
        check_size(len(body), self._limits)
        return await writes.write(session, self._outbox.name(sender), check_count("n", n, 1, SEQ_MAX), body)

    def cancel(self, future: asyncio.Future[Ack]) -> bool:
        """Give up the message of this future, which `post` has returned, if it was never sent.

        True: it is not stored and never will be. The future fails with `GivenUp`, with an outbox file as soon as that is
        written there. A second call returns the same. False: it was sent, or has its outcome, and nothing is changed
        (``future.cancel()`` would only stop the waiting).
        """
        self._home.check_open()
        return self._give_up(future)

    async def drain(self) -> None:
        """Wait until the outbox has room for a message of any size. If it is full now, wait until it is half empty."""
        self._home.check_open()
        outbox = self._outbox
        if not outbox.has_room:
            while not outbox.is_half_empty:
                drained: asyncio.Future[None] = self._loop.create_future()
                outbox.drainers.append(drained)
                await drained

    async def saved(self) -> None:
        """Wait until all that was handed over so far is in the outbox's file, on disk (G10). Raises `OutboxUnusable`."""
        self._home.check_open()
        if self._file is None:
            raise UsageError("this client's outbox is in memory, so nothing is ever saved: give Client(outbox=FILE)")
        await self._file.saved()

    async def flush(self) -> None:
        """Wait until all that was handed over so far is acked, also what a former process has left in the outbox file.

        If a message is refused for good, this raises its error (its own future has it, too) when all others are acked.
        """
        self._home.check_open()
        await self._flush()

    @property
    def waiting(self) -> int:
        """How many messages were handed over and have no outcome yet, also those that a former process left in the file. One
        that was given up counts until the system has confirmed that."""
        self._home.check_process()
        return self._outbox.messages

    @property
    def conflicts(self) -> list[str]:
        """Which messages of a former process were refused for good, and why: one line each, the newest 1000."""
        self._home.check_process()
        return list(self._outbox.conflicts)

    @property
    def state(self) -> ClientState:
        """How this client stands with the system: `standing` ("online", "connecting" or "offline"), `since_s` (Unix time, for
        show), `waiting` (messages without an outcome) and `trouble` (one line).

        Online: nothing is known to be wrong with the partitions that it uses. Connecting: something is wrong, for less than two
        seconds, or the client still reaches some process of the system. Offline: it reaches none. A connection that died
        without a word is noticed within 6 s when an answer is due on it, and within 14 s when it is idle.
        """
        self._home.check_process()
        return self._presence.state

    def states(self) -> States:
        """``async for state in client.states(): …``: the state now, and again whenever its standing or trouble changes.

        A slow reader gets the newest state, not each one. A change of `waiting` alone is not reported. The iteration ends when
        the client closes. A wait may be cancelled: the iterator can still be used.
        """
        self._home.check_process()
        return States(self._presence, self._home.check_loop)

    @property
    def trouble(self) -> str:
        """One line that says why messages do not go out now; empty when nothing is known to be wrong."""
        self._home.check_process()
        return self._links.trouble if self._links is not None else NOT_OPEN

    # ------------------------------------------------------------------ reading

    async def history(self, session: str, after: int = 0, limit: int = 100, last: int | None = None) -> list[Message]:
        """The session's messages after seq `after`, at most `limit`, in order and without a hole; `last=50`: the newest 50.

        Fewer than asked for means that there are no more. It has all that was acked to this client before the call. Raises
        `InvalidSession`, `InvalidRange`, and `Unavailable` when the system does not answer for a while.

        Raises `HistoryTrimmed`, and returns nothing, when the message after `after` is gone, or a later one is trimmed while
        this reads. ``after=error.first_available - 1`` begins with what is there. `last` never raises it: it returns those of
        the newest messages that are there.
        """
        return await self._open_history().history(session, after, limit, last)

    async def table(self, session: str, after: int = 0, limit: int | None = None) -> pyarrow.Table:
        """The session's messages after seq `after`, in order and without a hole, as a `pyarrow.Table`; at most `limit`.

        Columns: session, seq, sender, sender_id, n, sent_at and stored_at (timestamps, µs, UTC), body (binary; null if erased);
        names are dictionary-encoded. It ends with the last message that the session had at the time of the call. It is read in
        pages of about a MiB, so it takes little more memory than the table itself. Raises what `history` raises.
        """
        return await self._open_tables().table(session, after, limit)

    async def heads(self, sessions: Iterable[str]) -> dict[str, int]:
        """The last seq of each session, 0 for a session without messages. Raises what `history` raises."""
        return await self._open_history().heads(sessions)

    async def trim(self, session: str, *, before: int) -> int:
        """Remove the session's messages below seq `before`, for good; return the first seq that is there now.

        When this returns, nobody can read them any more, whatever fails: a reader that asks for one of them gets
        `HistoryTrimmed`. Seqs go on where they were, and a retry of a message that is gone is still answered with its seq
        (G5). The stores give their disk space back later. ``before=last_seq + 1`` removes all messages. If an earlier call
        has removed more, the result is above `before`.

        Raises `InvalidSession`, `InvalidRange` for a `before` above the last seq + 1 (nothing was changed), and
        `Unavailable` when the system does not answer for a while: then the messages may be removed, now or a little later.
        Calling it again is harmless.
        """
        return await self._open_history().trim(check_writable(session), before)

    def subscribe(
        self, sessions: Sessions, after: int | None = 0, *, cursor: str | None = None, on_change: OnChange = None
    ) -> Subscription:
        """The session's messages after seq `after`, then each new one as it comes; `after=None`: new ones only.

        ``async for message in client.subscribe(…)``; in an ``async with`` it ends with the block. A mapping `{session: after}`
        follows many sessions in one subscription, tens of thousands if need be: in order in each session, in no order between
        them. However many they are, at most 8192 messages or 4 MiB wait here for the reader. A slow reader gets the rest from
        the stores later, and misses nothing. With `cursor="name"`, what the reader has confirmed (`Subscription.confirm`) is
        kept in the outbox's file. Where a session has such a cursor, reading begins there, and `after` is ignored.
        Raises `InvalidSession`, `InvalidRange`, and `UsageError` for a cursor without an outbox file. The iteration raises
        `HistoryTrimmed` where the next message of a session is gone (see `Subscription`).

        A message comes once, also if it is edited later. `on_change` is called with a session's name whenever `edits` may have
        something new: after an edit, and each time that the subscription has been made, also again after a lost connection.
        """
        return self._open_subscriptions().subscribe(sessions, after, cursor, on_change)

    def sync(self, cursors: Mapping[str, int]) -> Missed:
        """What was missed: each session's messages after the given seq, up to the last one at the time of the call.

        ``async for message in client.sync({"room-42": 17, …})``: in order in each session, in no order between them, and then
        it ends. It asks for the last seqs of all sessions at once, and then reads only sessions with new messages. The mapping
        is not changed: note what you got, and begin there if the iteration was cut short. A cancelled wait takes no message:
        the iterator can still be used. Raises what `heads` raises.

        If some of what was missed is gone, it raises `HistoryTrimmed` at the end, after all messages of the other sessions.
        ``error.gone`` has each session that this is about, with its first available seq: put that seq less one into the
        mapping, and call `sync` again to read what is left of them.
        """
        return self._open_subscriptions().sync(cursors)

    # ------------------------------------------------------------------ editing

    async def replace(self, session: str, seq: int, body: bytes, *, sender: str | None = None) -> None:
        """Give this message another body. It keeps its seq, and `Message.edit` says "replaced". The old body stays on disk.

        A token with rights may replace its own sender's messages, and all of a session that it may trim. Raises `InvalidRange`
        if the message is not there, or erased, and `SessionClosed`. After `Unavailable` it may be done, now or a little later.
        """
        self._home.check_open()
        body = as_bytes(body)
        check_size(len(body), self._limits)
        await self._edit(session, seq, body, sender)

    async def erase(self, session: str, seq: int, *, sender: str | None = None) -> None:
        """As `replace`, for good: the message is empty from now on, and `Message.edit` says "erased". Again is harmless.

        The partition's stores take all its bodies out of their files within about `erase_every_ms`.
        """
        self._home.check_open()
        await self._edit(session, seq, None, sender)

    async def edits(self, session: str, after: int = 0) -> list[Edit]:
        """The edits that are in force, after the session's revision `after`, in order: for a reader that keeps messages.

        Each has `seq`, `revision` and `body` (None: erased). Raises what `heads` raises.
        """
        self._home.check_open()
        stores = self._bulk.stores_of(partition_of(check_session(session), await self._bulk.partitions()))
        return [edit async for edit in self._bulk.all_edits(stores, (session, check_count("after", after, 0, SEQ_MAX)))]

    async def _edit(self, session: str, seq: int, body: bytes | None, sender: str | None) -> None:
        await self._relays.replace(
            check_writable(session), check_count("seq", seq, 1, SEQ_MAX), body, self._outbox.name(sender)
        )

    # ------------------------------------------------------------------ what is unread

    async def read(self, session: str, seq: int | None, *, member: str | None = None) -> None:
        """Note that `member` (this client's sender) has read up to `seq`. A position never goes back.

        0 only puts the session on the member's list, and None takes it off. Raises `InvalidRange` for a seq that the session
        does not have yet. After `Unavailable` it may be noted.
        """
        self._home.check_open()
        await self._positions.read(self._outbox.name(member), {check_session(session): seq})

    async def unread(self, member: str | None = None) -> dict[str, int]:
        """For each session on the member's list, how many seqs follow its position: also own messages, and trimmed ones.

        It counts every `send` and `read` that had returned before the call, in any client. Sessions that the token may not read
        are left out. Raises what `heads` raises.
        """
        self._home.check_open()
        rights = self._outbox.rights()
        return await self._positions.unread(self._outbox.name(member), rights.may("read") if rights is not None else None)

    # ------------------------------------------------------------------ opening and closing

    async def open(self) -> Client:
        """Open the client and return it, for code without a block: ``client = await Client(sender="alice").open()``.

        Call `close` when it is no longer needed. ``async with`` does both.
        """
        self._home.check_process()
        if self._home.is_shut:
            raise ClientClosed(CLOSED)
        if self._home.pid is not None:
            raise UsageError("this client is open already: share it, or make another one")
        self._home.begin()
        self._loop = asyncio.get_running_loop()
        try:
            await self._start()
        except BaseException:
            self._home.is_shut = True
            await self._end()
            raise
        self._home.is_open = True
        return self

    async def __aenter__(self) -> Client:
        return await self.open()

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        try:
            await self.close()
        except TrilogueError as unsent:
            if error is None:
                raise
            error.add_note(f"and when the client closed: {unsent}")

    async def close(self) -> None:
        """Wait for at most `close_timeout_s` until everything is acked, then end. May be called again.

        What is still not acked stays in the outbox's file; without one, this raises `Unsent`. If this is cancelled, it stops
        waiting for acks and ends the client, and the next call raises `Unsent`. In a child process, after a fork, it does
        nothing: the client belongs to the parent.
        """
        home = self._home
        if home.is_inherited:
            return
        if home.is_open:
            home.check_loop()
            home.is_open, home.is_shut = False, True
            self._outbox.shut(ClientClosed(CLOSED))
            try:
                with contextlib.suppress(TimeoutError, TrilogueError):
                    async with asyncio.timeout(self._close_timeout_s):
                        await self._flush()
            finally:
                self._unsent = await self._end()
        left, self._unsent = self._unsent, 0
        if left and not self._outbox.durable:
            raise Unsent(left)

    async def _start(self) -> None:
        limits, sender = self._limits, self._sender
        if self._path is not None:
            file = OutboxOnDisk(limits, _fresh_id, self._wake, self._pump, sender)
            await file.open(self._path)
            self._file, self._outbox = file, file.outbox
        else:
            self._outbox = Outbox(limits, _fresh_id, self._wake, sender)
        lingers_s = limits.send_linger_ms / 1000, limits.post_linger_ms / 1000
        self._outbox.new_pacer = partial(Pacer, *lingers_s, self._linger.at, self._poll_soon)
        self._deadlines = Deadlines(self._outbox)
        found = await self._find()
        self._presence.begin()
        routes = Routes(found, self._find, limits, self._tasks)
        self._outbox.rights = lambda: routes.trust.rights
        self._links = Links(routes, self._outbox, self._tasks, self._presence)
        self._history = History(self._links)
        self._writes = Writes(self._history, self._tasks)
        self._relays, self._bulk = Relays(self._history), Bulk(self._history)
        self._positions = Positions(self._history, self._relays)
        self._subscriptions = Subscriptions(self._history, self._tasks, self._home, self._file)
        await self._reach(routes)
        self._links.begin()

    async def _reach(self, routes: Routes) -> None:
        """Wait until the system answers. With an outbox file try only once: messages can wait there."""
        deadline = self._loop.time() + self._connect_timeout_s
        problems = ["no answer"]

        async def once() -> None:
            try:
                async with asyncio.timeout_at(deadline):
                    await routes.refresh()
            except TimeoutError:
                raise Unavailable(problems[-1]) from None

        try:
            await ask_until(0.0 if self._outbox.durable else deadline, once, lambda error: problems.append(str(error)))
        except Unavailable as error:
            if not self._outbox.durable:
                text = f"the system that {routes.source} names did not answer within {self._connect_timeout_s:g} s: {error}"
                raise Unavailable(f"{text}; see `trilogue status`, or give outbox=FILE to have messages sent later") from None

    async def _end(self) -> int:
        """End everything that runs; return how many messages had no outcome."""
        self._due.stop()
        self._linger.stop()
        if self._links is not None:
            self._subscriptions.close(ClientClosed(CLOSED))
            await self._tasks.end(ClientClosed(CLOSED))
            self._links.close(ClientClosed(CLOSED))
            self._writes.close()
        self._presence.end(CLOSED)
        try:
            if self._file is not None:
                await self._file.close()
        finally:
            left = self._outbox.messages - self._outbox.given_up
            for waiter in self._outbox.fail_rest():
                if isinstance(waiter, asyncio.Future):
                    waiter.exception()  # marks it as retrieved: `close` raises it, or the file holds the message
        return left

    # ------------------------------------------------------------------ how the parts work together

    def _wake(self) -> None:
        """Save and submit at the end of this turn of the event loop, all that was handed over in it together."""
        self._loop.call_soon(self._send_off)

    def _send_off(self) -> None:
        self._outbox.save()
        self._pump()

    def _poll_soon(self, pacer: Pacer) -> None:
        self._loop.call_soon(self._poll, pacer)

    def _poll(self, pacer: Pacer) -> None:
        self._outbox.save()
        if pacer.is_ready():
            self._pump()
        else:
            self._poll_soon(pacer)

    def _pump(self) -> None:
        if self._links is not None:
            self._links.pump()

    async def _flush(self) -> None:
        flushed: asyncio.Future[None] = self._loop.create_future()
        self._outbox.flush(flushed)
        await flushed

    def _watch(self, lane: Lane, waiter: Waiter, deadline_s: float, passed_s: float = 0.0) -> None:
        """Give up the newest message of `lane` after `deadline_s`; `passed_s` of them have already passed."""
        due = self._loop.time() + deadline_s - passed_s
        self._deadlines.watch(lane, waiter, due, deadline_s)
        self._due.at(due)

    def _expire(self) -> None:
        due = self._deadlines.expire(self._loop.time())
        if due is not None:
            self._due.at(due)
        self._outbox.wake()

    def _give_up(self, waiter: asyncio.Future[Ack] | concurrent.futures.Future[Ack]) -> bool:
        if waiter.done() and not waiter.cancelled():
            error = waiter.exception()
            return isinstance(error, GivenUp) and not error.may_be_stored
        cancelled = self._deadlines.cancel(waiter)
        if cancelled:
            self._outbox.wake()
        return cancelled

    def _open_history(self) -> History:
        self._home.check_open()
        return self._history

    def _open_writes(self) -> Writes:
        self._home.check_open()
        return self._writes

    def _open_subscriptions(self) -> Subscriptions:
        self._home.check_open()
        return self._subscriptions

    def _open_tables(self) -> Tables:
        self._home.check_open()
        if self._tables is None:
            from trilogue.client.tables import Tables  # Arrow takes a moment to load

            self._tables = Tables(self._history)
        return self._tables


def parts_of(client: Client) -> tuple[History, Relays, Positions, Bulk]:
    """The parts of an open client that a gateway uses."""
    return client._open_history(), client._relays, client._positions, client._bulk


def _fresh_id() -> str:
    """A random 128-bit outbox id, in hex digits."""
    return secrets.token_hex(16)


def _died(name: str, error: BaseException) -> None:
    logger.error("%s has ended: this is a bug", name, exc_info=error)
