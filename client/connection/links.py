"""The connections to the partitions' SessionActors, and the requests that are sent over them.

A *link* is one partition's connection, which is reopened whenever it is lost. It carries the client's messages to the writer,
and delivered messages back to subscribers.

- A link has at most one connection and one connection attempt. It ignores messages from an older connection.
- *Reconnecting.* When its connection is lost, the link looks up the partition's writer at once, and then again with backoff. It
  connects as soon as it learns of a newer writer. Another process may now listen at the old address, so the link retries that
  address only if no newer writer appears for a while. A hanging connection attempt is abandoned when the partition has moved.
- *Pings.* A quiet connection is pinged, and is closed if there is no reply. This takes at most 6 s while a response is due, and
  at most 14 s on an idle connection. The timer restarts if this process was itself stopped or busy. A SessionActor that is too
  busy to read the ping sends empty acks instead.
- *Look-ups.* While a response is due and nothing arrives, the link looks up the partition's writer every 300 ms. If the
  partition has moved, the link closes the connection. While the SessionActor reports that it is waiting for a store, the link
  also looks up the writer with each ping. The first look-up comes later if recent responses were slow
  (``timing.failure_detector``).
- *Requests.* A request is retried, at a new address if needed, until its deadline. A permanent refusal is raised immediately.
  An open connection loses nothing, so a request is repeated there only after a refusal, and not because its response is slow.
- A client that has never reached the system still accepts messages. They wait until the partitions are known.
- *Divisions.* A link belongs to one log (``protocol.layout``). A division ends all links, and moves the pending messages to new
  ones. A request for a session follows it there. A request for a log, or under a given layout, raises `Divided` instead.
"""

import asyncio
import logging
import math
import random
from collections.abc import Awaitable, Callable, Coroutine, Iterable
from itertools import groupby
from operator import attrgetter
from typing import Any, NamedTuple, Protocol

from trilogue import wire
from trilogue.actors.net.connection import Connection, Refused
from trilogue.actors.net.framing import pack_large
from trilogue.actors.net.request_strategies import retry_until
from trilogue.actors.protocol.delivery.fan_out import cost_bytes, cost_of_messages
from trilogue.actors.protocol.errors import ProtocolError, TrilogueError, Unavailable
from trilogue.actors.protocol.format.refusals import error_of, has_moved, is_final
from trilogue.actors.protocol.layout import Layout, partition_number
from trilogue.actors.protocol.messages import Message
from trilogue.actors.protocol.timing.backoff import reconnect_after_s
from trilogue.actors.runtime.tasks import Tasks, Timer
from trilogue.client.connection.bulk_work import BULK_BYTES, BULK_MESSAGES, READS, AbandonedReads, BulkWork
from trilogue.client.connection.routes import Divided, Route, Routes
from trilogue.client.connection.state import ClientStateTracker
from trilogue.client.outbox.outbox import Outbox
from trilogue.client.outbox.partition_flow import PartitionFlow
from trilogue.client.pages.message_page import MessagePage

logger = logging.getLogger(__name__)

DEADLINE_MARGIN_MS = 5  # Timers may fire a little early, and a request that times out before its deadline is sent again.

type Read[Value, Result] = Callable[[Value], Result]
"""Converts a response into a result. For an unusable response it raises `Unavailable`, and the request is retried elsewhere."""


class Delivery(NamedTuple):
    """Consecutive messages of one session that a SessionActor has delivered. All its subscribers share the list."""

    session: str
    messages: list[Message]
    size_bytes: int  # The number of bytes charged to a subscription's flow-control credit.


def delivery_of(batch: wire.ReaderBatch) -> Delivery:
    """Convert the batch of a DELIVER message. Raises `ValueError` if it is malformed."""
    batch.check_page(session := batch.session)
    return Delivery(session, MessagePage([batch]).messages(), cost_bytes(batch))


def deliveries_of(batch: wire.ReaderBatch) -> list[Delivery]:
    """Like `delivery_of`, for a DELIVER_BATCH message."""
    batch.check()
    deliveries = []
    for session, own in groupby(MessagePage([batch]).messages(), attrgetter("session")):
        messages = [*own]
        if len(messages) > 1 and [one.seq for one in messages] != [*range(messages[0].seq, messages[-1].seq + 1)]:
            raise ValueError(f"a delivery of session {session!r} has a gap")
        deliveries.append(Delivery(session, messages, cost_of_messages(messages)))
    return deliveries


class DeliveryListener(Protocol):
    def delivered(self, delivery: Delivery) -> None:
        """Handle newly committed messages. Other subscribers may get the same `Delivery` object."""

    def ended(self, code: int, text: str, *gone: Any) -> None:
        """Handle the end of the subscription. If `code` is TRIMMED, `gone` has the session and its first available seq."""

    def changed(self, session: str) -> None:
        """Handle the notification that a message of the session was edited."""

    def lost(self) -> None:
        """Handle the loss of the connection."""


class ResultListener(Protocol):
    def opened(self, link: PartitionLink) -> None:
        """Handle a link that has just opened. Nothing has been submitted on it yet."""

    def returned(self, results: list[Any]) -> None:
        """Handle the items of a RETURNED message."""

    def stalled(self, session: str, seq: int, stall: tuple[str, str, str, bool] | None) -> None:
        """Handle a STALLED message."""

    def divided(self) -> None:
        """Handle the end of all links in a division."""


class PartitionLink:
    def __init__(self, flow: PartitionFlow, links: Links, tasks: Tasks) -> None:
        limits = links.limits
        self.flow = flow
        self.callers: ResultListener | None = None
        self.on_asked: Callable[[Connection, wire.Asked], None] | None = None  # Runs a read-only call on a worker.
        self.on_withdrawn: Callable[[Connection, int], None] | None = None  # Drops such a call, unless it has begun.
        self.on_contested: Callable[[Connection, wire.Contested], None] | None = None  # Makes a worker answer.
        self.has_dropped_waits = False  # True from an AWAIT_AGAIN until the caller has repeated its waits.
        self.on_granted: Callable[[Connection, wire.Granted | wire.UsesGranted], None] | None = None  # Tells a worker.
        self.log = flow.log
        self.partition = partition_number(flow.log)
        self.connection: Connection | None = None
        self.readers: dict[int, DeliveryListener] = {}
        self.body_bytes_max = 0  # The SessionActor's limit, or 0 before its first OPEN.
        self.trouble = "not connected yet"
        self.tried = False  # True once the link has been open, or its first connection attempt has failed.
        self._route: Route | None = None  # The route of the current or the last connection.
        self._links = links
        self._window = links.window
        self._routes = links.routes
        self._limits = limits
        self._tasks = tasks
        self._loop = asyncio.get_running_loop()
        self._requests = 0  # Number of requests in flight.
        self._abandoned = AbandonedReads(limits, tasks)
        self._polls = 0  # Number of long polls in flight.
        self._connecting = False
        self._proven = False  # True once this connection has carried an ack, a delivery or a response.
        self._gone = asyncio.Event()  # Set when the connection is lost.
        self._readable = asyncio.Event()
        self._end: TrilogueError | None = None  # Set when the client is closed, or the log has ended.
        self._draining = False
        # Detection of unresponsive connections.
        self._heard_at = self._pinged_at = 0.0
        self._retry_at = 0.0  # When to check next for messages that must be resent.
        self._check_at = 0.0  # When the timer fires.
        self._timer = Timer(self._check_connection)
        self._is_watched = False  # True while a response is due, so that the connection is checked at short intervals.
        self._move_watch: asyncio.Task[None] | None = None  # Polls whether the partition has moved.
        self._check_s = limits.look_ms / 1000
        self._tick_s = limits.link_tick_ms / 1000
        self._tick_min_s = limits.link_tick_min_ms / 1000
        flow.submit_now = self._submit_now
        flow.jitter = random.random()
        self._running = tasks.spawn(self._run(), f"trilogue-link-{self.partition}")

    # ------------------------------------------------------------------ submissions

    def pump(self) -> None:
        """Submit waiting messages, as far as the in-flight limits and the socket buffer allow."""
        connection = self.connection
        if connection is None:
            return
        flow = self.flow
        while flow.waiting:
            if not connection.writable:
                if not self._draining:
                    self._draining = True
                    self._tasks.spawn(self._pump_when_drained(connection), "trilogue-drain")
                break
            if (submit := flow.take(self._loop.time())) is None:
                break
            connection.send_packed(pack_large(submit))
            if self._window.is_on:  # The other partitions get their turns first.
                break
        if not self._is_watched:
            self._watch()

    def _submit_now(self) -> bool:
        """Submit the client's only pending message directly. Return False if it must take the normal path through `pump`."""
        connection = self.connection
        if connection is None or not connection.writable:
            return False
        if (submit := self.flow.take_alone(self._loop.time())) is None:
            return False
        connection.send(submit)
        if not self._is_watched:
            self._watch()
        return True

    async def _pump_when_drained(self, connection: Connection) -> None:
        await connection.drained()
        self._draining = False
        self.pump()

    # ------------------------------------------------------------------ requests

    @property
    def is_readable(self) -> bool:
        """Whether `readable` would return at once."""
        return self.connection is not None and self._readable.is_set()

    async def readable(self, deadline: float) -> Connection:
        """Return the connection once the SessionActor serves reads, which it does even while its writes wait for a store.

        If `deadline` passes first, raises `Unavailable` with the reason.
        """
        while self.connection is None or not self._readable.is_set():
            if self._end is not None:
                raise type(self._end)(*self._end.args)
            try:
                async with asyncio.timeout_at(deadline):
                    await self._readable.wait()
            except TimeoutError:
                raise Unavailable(self.why()) from None
        return self.connection

    async def ask[Value, Result](
        self, connection: Connection, read: Read[Value, Result], request: wire.Request[Value], deadline: float = 0.0
    ) -> Result:
        """Send a request on a connection that `readable` returned. Convert the response with `read`, and return the result.

        Raises `Unavailable` if a retry may succeed. Closes the connection if the partition has moved or the response is
        unusable. The response is awaited until `deadline`, and at least for `request_timeout_ms`.
        """
        if self._abandoned.is_holding and type(request) in READS:
            await self._abandoned.wait()
        self._requests += 1
        try:
            self._watch()
            response = await connection.request(request, timeout_ms=self._timeout_ms(deadline))
        except Refused as refused:
            raise self._error_of(connection, refused) from None
        except asyncio.CancelledError, Unavailable:
            if type(request) in READS:
                self._abandoned.add(connection)
            raise
        finally:
            self._requests -= 1
        return self._read(connection, read, type(request), response)

    def ask_now[Value, Result](
        self, read: Read[Value, Result], then: Callable[[Result | TrilogueError], object], request: wire.Request[Value]
    ) -> None:
        """Like `ask`, but pass the result or the error to `then`, so that no task is needed. `is_readable` must be true.

        The deadline is that of a request that starts now.
        """
        connection = self.connection
        assert connection is not None
        kind, asked_at = type(request), self._loop.time()

        def responded(response: asyncio.Future[Value]) -> None:
            self._requests -= 1
            outcome: Result | TrilogueError
            try:
                outcome = self._read(connection, read, kind, response.result())
                self.flow.response_time.note(self._heard_at - asked_at)
            except Refused as refused:
                outcome = self._error_of(connection, refused)
            except TrilogueError as error:
                outcome = error
            if self._end is None or isinstance(self._end, Divided):
                then(outcome)

        timeout_ms = int(self._limits.answer_s * 1000) + DEADLINE_MARGIN_MS
        connection.start_request(request, timeout_ms=timeout_ms).add_done_callback(responded)
        self._requests += 1
        self._watch()

    def _timeout_ms(self, deadline: float) -> int:
        left_s = min(deadline - self._loop.time(), self._limits.answer_s)
        return max(int(left_s * 1000) + DEADLINE_MARGIN_MS, self._limits.request_timeout_ms)

    def _error_of(self, connection: Connection, refused: Refused) -> TrilogueError:
        if has_moved(refused.code):
            self.leave(connection, refused.text)
        return error_of(refused.code, refused.text) if is_final(refused.code) else Unavailable(refused.text)

    def _read[Value, Result](
        self, connection: Connection, read: Read[Value, Result], kind: type[wire.Message], response: Value
    ) -> Result:
        self._heard_at = self._loop.time()
        self._proven = True
        try:
            return read(response)
        except Unavailable as error:
            self.leave(connection, str(error))
            raise
        except (ValueError, TypeError) as error:
            why = f"the response to {kind.label()} has an unknown shape: {error}"
            self.leave(connection, why)
            raise Unavailable(why) from None

    async def poll[Value](self, wait_ms: int, request: wire.Request[Value], *, urgent: bool = False) -> Value:
        """Like `ask`, for a long poll that may take `wait_ms`. Its delay is not taken as a sign that the partition moved."""
        connection = await self.readable(self._loop.time() + self._limits.answer_s)
        self._polls += 1
        try:
            self._watch()
            timeout_ms = wait_ms + self._limits.request_timeout_ms
            response = await connection.request(request, timeout_ms=timeout_ms, urgent=urgent)
        except Refused as refused:
            raise error_of(refused.code, refused.text) if is_final(refused.code) else Unavailable(refused.text) from None
        finally:
            self._polls -= 1
        self._heard_at = self._loop.time()
        self._proven = True
        return response

    def leave(self, connection: Connection | None, why: str) -> None:
        """Close `connection`, whose SessionActor no longer owns the partition. Do nothing if it was already replaced."""
        if connection is not None and connection is self.connection:
            connection.close(why)
            self._set_trouble(why)

    def why(self) -> str:
        """Return a message for users that explains why the partition is unavailable."""
        return f"partition {self.partition} does not answer yet: {self.trouble} (`trilogue status` says more)"

    def close(self, error: TrilogueError) -> None:
        """Close the connection and fail its waiters with `error`. Call this after the tasks have stopped."""
        if self.connection is not None:
            self.connection.close("the client closes")
        self._end = error
        self._readable.set()

    def retire(self) -> None:
        """Stop for good, because a division has ended the log."""
        self._end = Divided()
        self._running.cancel()
        connection = self.connection
        self._lost("it was divided")
        if connection is not None:
            connection.close("the partition was divided")

    def _set_trouble(self, trouble: str) -> None:
        self.trouble = trouble
        self.tried = True
        self._links.note()

    # ------------------------------------------------------------------ connecting

    async def _run(self) -> None:
        attempt = 0
        lost_at = 0.0
        while True:
            if await self._routes.other(self.log, self._route, reconnect_after_s(attempt, random.random())):
                attempt = 0
            attempt += 1
            is_new = useful = self._proven = False
            try:
                route = await self._next_route(lost_at)
                if route is None:
                    continue
                is_new = route != self._route
                self._route = route
                await self._connect(route)
                opened_at = self._loop.time()
                await self._gone.wait()
                useful = self._proven or self._loop.time() - opened_at > self._limits.link_proven_ms / 1000
            except TrilogueError as error:
                self._set_trouble(str(error))
            except Exception as error:
                logger.exception("partition %d: connecting failed", self.partition)
                self._set_trouble(f"{type(error).__name__}: {error}")
            if useful:
                attempt = 0
            elif is_new:
                attempt = 1
            if useful or is_new:
                lost_at = self._loop.time()

    async def _next_route(self, lost_at: float) -> Route | None:
        """Return the route to connect to, or None if the only known writer is the one that was just lost."""
        if self._routes.writers.get(self.log) in (None, self._route):
            await self._routes.refresh()
        route = self._routes.writers.get(self.log)
        if route is None:
            raise Unavailable(f"partition {self.partition} has no SessionActor yet: see `trilogue status` for the reason")
        if route == self._route and self._loop.time() - lost_at < self._limits.old_route_ms / 1000:
            return None
        return route

    async def _connect(self, route: Route) -> None:
        self._gone.clear()
        self._connecting = True
        self._heard_at = self._loop.time()
        self._pinged_at = 0.0
        try:
            connection = await self._reach(route)
        except BaseException as error:
            reason = self.trouble if self.connection is not None else ""
            self._lost("")
            if reason and isinstance(error, Unavailable):  # Keep the reason that the peer sent before `connect` returned.
                raise Unavailable(reason) from None
            raise
        finally:
            self._connecting = False
        if connection.closed:  # The connection was closed before `connect` returned.
            self._gone.set()
        elif self.connection is None:
            self.connection = connection
            self.trouble = f"{route.address} has not sent OPEN yet"
        if self._links.moved_export and not connection.closed:  # A request that overtakes this is refused, and repeated.
            connection.send(wire.Mover(self._links.moved_export))
        self._watch()

    async def _reach(self, route: Route) -> Connection:
        """Connect to the writer. Raises `Unavailable` on failure, or if the partition moves while the attempt hangs."""
        routes = self._routes
        address = route.address
        connecting = asyncio.ensure_future(routes.connect(address, on_message=self._on_message, on_closed=self._on_closed))
        moved = asyncio.ensure_future(routes.elsewhere(self.log, route, self._check_s))
        try:
            await asyncio.wait((connecting, moved), return_when=asyncio.FIRST_COMPLETED)
            if not connecting.done():
                raise Unavailable(f"{address} does not respond, and partition {self.partition} has moved")
            return connecting.result()
        finally:
            moved.cancel()
            if not connecting.done():
                connecting.cancel()
                await asyncio.gather(connecting, return_exceptions=True)
            elif not connecting.cancelled():
                connecting.exception()  # Mark it as retrieved, because a restore fails the attempt and also cancels this task.

    def _on_closed(self, connection: Connection, reason: str) -> None:
        if connection is self.connection:
            self._lost(f"the connection to {connection.peer} ended: {reason}")

    def _lost(self, trouble: str) -> None:
        self.connection = None
        if self._end is None:
            self._readable.clear()
        else:
            self._readable.set()  # Its waiters raise `_end`.
        self.flow.closed()
        for reader in list(self.readers.values()):
            reader.lost()
        self.readers.clear()
        self._stop_move_watch()
        self._timer.stop()
        self._is_watched = False
        self._gone.set()
        self._set_trouble(trouble or self.trouble)

    # ------------------------------------------------------------------ messages from the SessionActor

    def _on_message(self, connection: Connection, message: wire.Message) -> None:
        if connection is not self.connection:
            if self._end is not None:
                connection.close("the link has ended")
                return
            if self.connection is not None or not self._connecting or not self._routes.admits(connection):
                return
            self.connection = connection  # This message arrived before `connect` returned.
        now = self._heard_at = self._loop.time()
        try:
            if type(message) is wire.Acked:  # The hot paths avoid `match`.
                self.flow.acked(now, message)
                self._proven = True
                if self._window.is_on:
                    self._links.pump()
                elif self.flow.waiting:
                    self.pump()
            elif type(message) is wire.Returned and self.callers is not None:
                self.callers.returned(message.results)
            else:
                self._dispatch(connection, message)
        except (ValueError, TypeError, IndexError, KeyError, AttributeError) as error:
            raise ProtocolError(f"message {message.label()} has an unknown shape: {error}") from error

    def _dispatch(self, connection: Connection, message: wire.Message) -> None:
        match message:
            case wire.Deliver(numbers, batch):
                if readers := [reader for reader in map(self.readers.get, numbers) if reader is not None]:
                    self._proven = True
                    delivery = delivery_of(batch)
                    for reader in readers:
                        reader.delivered(delivery)
            case wire.DeliverBatch(number, batch):
                for delivery in deliveries_of(batch):
                    if number in self.readers:
                        self._proven = True
                        self.readers[number].delivered(delivery)
            case wire.Asked() if self.on_asked is not None:
                self.on_asked(connection, message)
            case wire.Refused():
                if self.flow.refused(self._heard_at, message):
                    self.leave(connection, f"{connection.peer} does not have partition {self.partition} any more")
                self.pump()
            case wire.Ended(number, code, text, trimmed):
                if (ended := self.readers.pop(number, None)) is not None:
                    ended.ended(code, text, *trimmed or ())
                    if has_moved(code):
                        self.leave(connection, text)
            case wire.Changed(number, session):
                if number in self.readers:
                    self.readers[number].changed(session)
            case wire.Signalled():
                if self._links.on_signal is not None:
                    self._links.on_signal(message)
            case wire.Withdraw(ticket) if self.on_withdrawn is not None:
                self.on_withdrawn(connection, ticket)
            case wire.Granted() | wire.UsesGranted() if self.on_granted is not None:
                self.on_granted(connection, message)
            case wire.Contested() if self.on_contested is not None:
                self.on_contested(connection, message)
            case wire.Stalled(session, seq, stall) if self.callers is not None:
                self.callers.stalled(session, seq, stall)
            case wire.AwaitAgain():
                self.has_dropped_waits = True
            case wire.LightUser():
                self._links.bulk.begin_yielding(self.log)
            case wire.Open(log, epoch):
                self.body_bytes_max = message.body_bytes_max
                self._on_open(connection, log, epoch)
            case wire.Waiting(log, text, is_readable):
                self._on_waiting(connection, log, text, is_readable)
            case wire.Divided(partitions, generation):
                self._routes.note_division(connection, partitions, generation)
            case _:
                raise ValueError("the client received a message of an unexpected type")

    def _on_open(self, connection: Connection, log: int, epoch: int) -> None:
        if log != self.log:
            self.leave(connection, f"{connection.peer} has partition {partition_number(log)} now")
        elif not self.flow.opened(self._loop.time(), epoch):
            self.leave(connection, f"{connection.peer} has lost partition {self.partition} to epoch {self.flow.epoch}")
        else:
            if self._route is None or epoch > self._route.epoch:  # Trust the epoch that the SessionActor itself reports.
                self._route = Route(epoch, connection.peer)
                self._routes.note(log, self._route)
            self.flow.was_restored = bool(self._routes.restores.restore_id)
            self._routes.dialer.answered()
            self._set_trouble("")
            self._readable.set()
            if self.callers is not None:
                self.callers.opened(self)
            self.pump()

    def _on_waiting(self, connection: Connection, log: int, text: str, readable: bool) -> None:
        if log != self.log:
            self.leave(connection, f"{connection.peer} does not have partition {self.partition}: {text}")
            return
        self._routes.dialer.answered()
        self._set_trouble(f"it waits: {text}")
        if readable:
            self.flow.paused()
            self._readable.set()
        else:
            self.flow.closed()
            self._readable.clear()
        self._watch()

    # ------------------------------------------------------------------ unresponsive connections

    @property
    def _is_expecting(self) -> bool:
        return bool(self.flow.busy or self.readers or self._requests or self._polls or not self.flow.is_open)

    @property
    def _is_pinged(self) -> bool:
        return self._pinged_at > self._heard_at

    def _watch(self) -> None:
        """Schedule a check of the connection: soon if a response is due, and otherwise after `ping_idle_ms`."""
        if self.connection is not None and not self._is_watched:
            self._set_timer(self._check_s)

    def _set_timer(self, seconds: float) -> None:
        now = self._loop.time()
        if self._is_expecting or self._is_pinged:
            if self._retry_at <= now:
                self._retry_at = now + self._tick_s
            self._is_watched = True
            at = min(now + seconds, self._retry_at)
        else:
            at = max(self._heard_at + self._limits.ping_idle_ms / 1000, now + self._tick_s)
        if not self._timer.is_set or at < self._check_at:
            self._check_at = at
            self._timer.at(at)

    def _check_connection(self) -> None:
        connection = self.connection
        now = self._loop.time()
        self._is_watched = False
        if connection is None:
            return
        if now - self._check_at > self._tick_s:  # This process was stopped or busy, so restart the timeout.
            self._heard_at = now
            self._pinged_at = 0.0
        if self._is_pinged:
            if now - self._pinged_at >= self._limits.pong_ms / 1000:
                connection.close(f"silent for {now - self._heard_at:.0f} s")
                return
        elif now - self._heard_at >= (self._limits.ping_ms if self._is_expecting else self._limits.ping_idle_ms) / 1000:
            self._pinged_at = now
            self._tasks.spawn(self._ping(connection), "trilogue-ping")
        if not self._may_have_moved(now):
            self._stop_move_watch()
        elif self._move_watch is None:
            self._move_watch = self._tasks.spawn(self._leave_if_moved(connection), "trilogue-look-elsewhere")
        if now >= self._retry_at:
            due = self.flow.retry(now) if connection.writable else None
            self._retry_at = now + self._tick_s if due is None else min(max(due, now + self._tick_min_s), now + self._tick_s)
        left_s = self._check_s - (now - self._heard_at)
        self._set_timer(left_s if left_s >= self._tick_min_s else self._check_s)
        self.pump()

    def _may_have_moved(self, now: float) -> bool:
        """Whether the connection has been quiet long enough to check if the partition has moved."""
        if (self.flow.in_flight_messages and self.flow.is_open) or self._requests:
            return now - self._heard_at >= self.flow.response_time.patience_s(self._check_s, self._tick_s)
        return self._is_pinged and (not self.flow.is_open or now - self._pinged_at >= self._check_s)

    async def _leave_if_moved(self, connection: Connection) -> None:
        assert self._route is not None
        await self._routes.elsewhere(self.log, self._route, 0.0)
        self._move_watch = None
        is_quiet = self._loop.time() - self._heard_at >= self._check_s
        if connection is self.connection and (is_quiet or not self.flow.is_open):
            self.leave(connection, f"{connection.peer} does not respond, and partition {self.partition} has moved")

    def _stop_move_watch(self) -> None:
        if self._move_watch is not None:
            self._move_watch.cancel()
            self._move_watch = None

    async def _ping(self, connection: Connection) -> None:
        try:
            await connection.request(wire.Ping(), timeout_ms=self._limits.pong_ms + self._limits.link_tick_ms)
        except Unavailable, Refused:
            return
        if connection is self.connection:
            self._heard_at = self._loop.time()


class Links:
    """All partition connections of one client. Their connectivity and errors are reported to `tracker`."""

    def __init__(self, routes: Routes, outbox: Outbox, tasks: Tasks, tracker: ClientStateTracker) -> None:
        self.routes = routes
        self.heads = outbox.heads
        self.limits = outbox.limits
        self.window = outbox.window
        self.on_signal: Callable[[wire.Signalled], None] | None = None  # Gets each signal of a subscribed session once.
        self.moved_export = ""  # The export that this client imports in a move.
        self.bulk = BulkWork(routes, outbox, tasks, self._connection_of, self.pump)
        self._outbox = outbox
        self._tasks = tasks
        self._tracker = tracker
        self._links: dict[int, PartitionLink] = {}  # By log.
        self._callers: ResultListener | None = None
        self._loop = asyncio.get_running_loop()
        self.unresponsive_until: dict[str, float] = {}  # Bulk reads try each of these stores last until the given time.
        self._known = asyncio.Event()  # Set once the layout is known.
        self._has_divided = asyncio.Event()  # Set by the next division.
        self._trouble = "not connected yet"
        self._end: TrilogueError | None = None  # Set when the client is closed.
        outbox.on_trouble = self.note
        routes.on_divided = self._divide

    def begin(self) -> None:
        if self.routes.layout is None:
            self._tasks.spawn(self._discover_partitions(), "trilogue-learn")
        else:
            self._reached(self.routes.layout)

    def pump(self) -> None:
        if self._end is not None:
            return
        outbox = self._outbox
        if outbox.messages >= BULK_MESSAGES or outbox.bytes >= BULK_BYTES:
            self.bulk.watch()
        flows: Iterable[PartitionFlow] = outbox.flows.values()
        if self.window.is_on:
            flows = sorted(flows, key=attrgetter("turn_at"))
        for flow in flows:
            if flow.waiting:
                self.link(flow.log).pump()

    def _connection_of(self, log: int) -> Connection | None:
        link = self._links.get(log)
        return link.connection if link is not None else None

    def link(self, log: int) -> PartitionLink:
        """Return the log's link, creating it on first use. Raises `Divided` if the log has ended."""
        link = self._links.get(log)
        if link is None:
            if self.has_ended(log):
                raise Divided
            link = self._links[log] = PartitionLink(self._outbox.flow(log), self, self._tasks)
            link.callers = self._callers
        return link

    def link_of(self, session: str) -> PartitionLink:
        """Return the link of the session's log. The layout must be known."""
        return self.link(self.known_layout.log_of(session))

    def has_ended(self, log: int) -> bool:
        """Return whether a division has ended the log. The layout must be known."""
        return log < self.known_layout.logs.start

    def notify(self, callers: ResultListener) -> list[PartitionLink]:
        """Pass the results of calls on all current and future links to `callers`, and return the current links."""
        self._callers = callers
        for link in self._links.values():
            link.callers = callers
        return [*self._links.values()]

    async def layout(self, deadline: float | None = None) -> Layout:
        """Return the newest known layout. Raises `Unavailable` at `deadline` if the system was never reached."""
        if not self._known.is_set():
            try:
                async with asyncio.timeout_at(deadline or self.deadline()):
                    await self._known.wait()
            except TimeoutError:
                raise Unavailable(self.trouble) from None
        if self._end is not None:
            raise self._end
        return self.known_layout

    @property
    def known_layout(self) -> Layout:
        """Like `layout`, once that has returned."""
        assert self.routes.layout is not None
        return self.routes.layout

    async def across[Result](self, work: Callable[[Layout], Awaitable[Result]], deadline: float | None = None) -> Result:
        """Return the result of `work` under the newest layout. If a division interrupts it, repeat it under the new one."""
        while True:
            layout = await self.layout(deadline)
            try:
                return await work(layout)
            except Divided:
                if self.routes.layout == layout:  # The work depends on an even earlier layout.
                    raise

    async def after(self, layout: Layout) -> Layout:
        """Wait until a division has replaced `layout`, and return the new one."""
        while await self.layout() == layout:
            await self._has_divided.wait()
        return self.known_layout

    async def within[Result](self, layout: Layout, work: Coroutine[Any, Any, Result]) -> Result:
        """Return the result of `work`. If a division replaces `layout` first, cancel the work and raise `Divided`."""
        working, divided = asyncio.ensure_future(work), asyncio.ensure_future(self.after(layout))
        try:
            await asyncio.wait((working, divided), return_when=asyncio.FIRST_COMPLETED)
            if self.routes.layout != layout:
                raise Divided
            return await working
        finally:
            working.cancel()
            divided.cancel()
            await asyncio.gather(working, divided, return_exceptions=True)

    def deadline(self) -> float:
        """Return the deadline, in event loop time, for a request that starts now and for its retries."""
        return self._loop.time() + self.limits.answer_s

    async def ask[Value, Result](
        self,
        where: str | int,
        read: Read[Value, Result],
        request: wire.Request[Value],
        *,
        deadline: float | None = None,
        layout: Layout | None = None,
    ) -> Result:
        """Retry a request until `read` accepts the response, and return the result of `read`.

        The request goes to the SessionActor of `where`, which is a session or a log. Pass `deadline` to keep the deadline of
        earlier attempts. Pass `layout` if the request is valid only under that layout.
        """
        deadline = deadline or self.deadline()

        def log_in(newest: Layout) -> int:
            return where if isinstance(where, int) else (layout or newest).log_of(where)

        def once() -> Awaitable[Result]:
            if self._end is None and (newest := self.routes.layout) is not None:
                link = self._links.get(log_in(newest))
                if link is not None and link.connection is not None and link.is_readable:  # A fast path with fewer awaits.
                    return link.ask(link.connection, read, request, deadline=deadline)
            return self.across(when_readable, deadline)

        async def when_readable(newest: Layout) -> Result:
            link = self.link(log_in(newest))
            connection = await link.readable(deadline)
            return await link.ask(connection, read, request, deadline=deadline)

        try:
            return await retry_until(deadline, once)
        except Unavailable as error:
            what = f"partition {partition_number(where)}" if isinstance(where, int) else f"session {where!r}"
            raise Unavailable(f"{request.label()} of {what} failed: {error}; try again later") from None

    def name_export(self, export: str) -> None:
        """Write to the closed target of a move, as the import of this export."""
        self.moved_export = export
        for link in self._links.values():
            if link.connection is not None:
                link.connection.send(wire.Mover(export))

    async def status[Result](self, read: Read[Any, Result]) -> Result:
        """Like `ask`, for the STATUS of partition 0."""
        return await self.across(lambda layout: self.ask(layout.logs[0], read, wire.Status()))

    def close(self, error: TrilogueError) -> None:
        """Close all connections and fail pending requests with `error`. Call this after the tasks have stopped."""
        self._end = error
        self._known.set()
        self._has_divided.set()
        for link in self._links.values():
            link.close(error)
        self.routes.close()

    @property
    def trouble(self) -> str:
        return self._all_trouble(list(self._links.values()))  # Copy the links, since any thread may read this property.

    def note(self) -> None:
        """Update the client's connection state, ignoring partitions whose first connection attempt is still in progress."""
        links = [link for link in self._links.values() if link.tried]
        reached = any(link.connection is not None for link in links) or (self.routes.layout is not None and not links)
        self._tracker.update(self._all_trouble(links), reached)

    def _all_trouble(self, links: Iterable[PartitionLink]) -> str:
        if self.routes.layout is None:
            network = [f"the system was not reached yet: {self._trouble}"]
        else:
            network = [link.why() for link in links if link.trouble]
        return "; ".join([self._outbox.trouble, *network] if self._outbox.trouble else network)

    async def _discover_partitions(self) -> None:
        async def once() -> None:
            try:
                await self.routes.refresh()
            except TrilogueError as error:
                raise Unavailable(str(error)) from None

        await retry_until(math.inf, once, self._not_reached)
        assert self.routes.layout is not None
        self._reached(self.routes.layout)

    def _not_reached(self, error: Unavailable) -> None:
        self._trouble = str(error)
        self.note()

    def _reached(self, layout: Layout) -> None:
        self._outbox.route(*layout)
        self._known.set()
        self.note()
        self.pump()

    def _divide(self, layout: Layout) -> None:
        if self._end is not None:
            return
        ended, self._links = self._links, {}
        for link in ended.values():
            link.retire()
        self.heads.forget_internal()
        self._reached(layout)
        if self._callers is not None:
            self._callers.divided()
        self._has_divided.set()
        self._has_divided = asyncio.Event()
