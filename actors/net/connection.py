"""A connection between two processes: messages, requests and responses.

``framing`` defines wire frames, ``trilogue.wire`` the messages, and ``handshake`` the opening exchange. ``byte_stream`` moves
the bytes.

- Messages are delivered only after the peer has proved that it knows the token.
- A malformed wire frame closes its connection with a reason (`GOODBYE`) and affects nothing else.
- Nothing is ever pickled.
- Every request completes. If the connection is lost, it raises `Unavailable`.
"""

import asyncio
import contextlib
import itertools
import logging
import math
import sys
from collections.abc import AsyncIterator, Callable
from concurrent.futures import Executor
from typing import Any, Final, NamedTuple, Protocol, cast

from msgspec import Raw, msgpack, structs

from trilogue import wire
from trilogue.actors.net.byte_stream import ByteStream, FrameReader, FrameWriter, read_buffers
from trilogue.actors.net.framing import NO_MESSAGE_TYPE, pack, pack_item, pack_large, unpack_array
from trilogue.actors.net.handshake import Authentication, Handshake
from trilogue.actors.net.tokens import Trust
from trilogue.actors.protocol.errors import Forbidden, NotAuthorized, ProtocolError, TrilogueError, Unavailable
from trilogue.actors.protocol.format.refusals import Code
from trilogue.actors.protocol.limits import KIB, Limits
from trilogue.actors.protocol.rights import Budget, Rights
from trilogue.actors.runtime.counters import Counts
from trilogue.actors.runtime.tasks import Timer, shielded

TIMER_RESOLUTION_S = 0.001  # of uvloop's timers
SCAN_GAP_S_EACH = 20e-6
"""Scans for timeouts are at least this far apart for each waiting request, so that they take a small share of the time."""
logger = logging.getLogger(__name__)

NO_HANDSHAKE: Final = "did not finish the handshake"
_CODES: Final = frozenset(map(int, Code))
_HANDSHAKE: Final = pack_item(b"TRLG")  # The first item of a reauthentication
_decode_text: Final = msgpack.Decoder(str).decode

type OnMessage = Callable[[Connection, wire.Message], None]
type OnClosed = Callable[[Connection, str], None]


class PendingRequests:
    """Fails each request with `Unavailable` if no response can come in time. All share a timer, which halves their cost."""

    __slots__ = ("_late", "_loop", "_was_concurrent", "ids", "is_alone", "waiting")

    def __init__(self) -> None:
        self.ids = itertools.count(1)
        self.waiting: dict[int, tuple[asyncio.Future[Any], type[wire.Message], float, str]] = {}  # …, deadline, peer
        self.is_alone = True  # whether neither the newest request nor the one before it overlapped another
        self._was_concurrent = False
        self._loop = asyncio.get_running_loop()
        self._late = Timer(self._fail_late)

    def add(self, request_id: int, kind: type[wire.Message], timeout_ms: int, peer: str) -> asyncio.Future[Any]:
        """Return the future for the response to a request that is about to be sent to `peer`."""
        future: asyncio.Future[Any] = self._loop.create_future()
        due_s = self._loop.time() + timeout_ms / 1000
        self.waiting[request_id] = future, kind, due_s, peer
        self._late.at(due_s)
        is_concurrent = len(self.waiting) > 1
        self.is_alone = not is_concurrent and not self._was_concurrent
        self._was_concurrent = is_concurrent
        return future

    def take(self, request_id: int) -> asyncio.Future[Any] | None:
        """Remove a request, and return its future. Return None if nobody awaits the response any more."""
        if (entry := self.waiting.pop(request_id, None)) is None:
            return None
        future, _, _, _ = entry
        return None if future.done() else future

    def fail_all(self, text: str) -> None:
        self._late.stop()
        for future, _, _, _ in self.waiting.values():
            if not future.done():
                future.set_exception(Unavailable(text))
        self.waiting.clear()

    def _fail_late(self) -> None:
        now_s = self._loop.time() + TIMER_RESOLUTION_S
        next_s = math.inf
        for request_id, (_, kind, due_s, peer) in [*self.waiting.items()]:
            if due_s > now_s:
                next_s = min(next_s, due_s)
            elif (future := self.take(request_id)) is not None:
                text = f"{peer} did not answer {kind.label()} in time: is it overloaded? try again"
                future.set_exception(Unavailable(text))
        if self.waiting:
            self._late.at(max(next_s, now_s + SCAN_GAP_S_EACH * len(self.waiting)))


class Refused(Exception):
    """The peer refused a request without executing it. `code` indicates whether a retry may succeed."""

    def __init__(self, code: int, text: str) -> None:
        super().__init__(code, text)
        self.code = Code(code)
        self.text = text

    def __str__(self) -> str:
        return self.text


class Principal(NamedTuple):
    """The state shared by all connections whose tokens have the same name."""

    budget: Budget
    connections: set[Connection]
    turns: asyncio.Semaphore


class ConnectionAcceptor(Protocol):
    counts: Counts

    def accepted(self, connection: Connection) -> None: ...
    def refusal_reason(self, connection: Connection) -> str: ...
    def admit(self, connection: Connection) -> OnMessage: ...


class Connection(asyncio.BufferedProtocol):
    """One framed connection, created by `connect` or `Server`. It must be used from a single event loop."""

    __slots__ = (
        "__weakref__",
        "_acceptor",
        "_authentication",
        "_counts",
        "_decode",
        "_drained",
        "_limits",
        "_loop",
        "_on_closed",
        "_on_message",
        "_reader",
        "_reason",
        "_requests",
        "_shared",
        "_stream",
        "_trust",
        "_writer",
        "answers_max",
        "closed",
        "heard",
        "peer",
        "peer_info",
        "principal",
        "version",
        "writable",
    )

    def __init__(
        self,
        trust: Trust | str,
        on_message: OnMessage,
        on_closed: OnClosed,
        limits: Limits,
        info: dict[str, Any] | None = None,
        acceptor: ConnectionAcceptor | None = None,
        token: str = "",
    ) -> None:
        self.peer = "?"
        self.peer_info: dict[str, Any] = {}
        self.version = 0  # the negotiated protocol version, which limits what may be sent; 0 before the handshake
        self.closed = False
        self.writable = True
        self.heard = 0  # number of chunks received; an increase shows that the peer is alive
        self.principal: Principal | None = None  # None if the peer has all rights
        self.answers_max = sys.maxsize  # the number of unanswered requests at which the peer is held back
        self._loop = asyncio.get_running_loop()
        self._trust = Trust.of(trust)
        self._on_message = on_message
        self._on_closed = on_closed
        self._decode = wire.message_decoder()
        self._limits = limits
        self._acceptor = acceptor
        self._counts = acceptor.counts if acceptor is not None else Counts()
        self._stream = ByteStream(limits, self.data_received)
        self._shared = read_buffers().shared
        self._writer = FrameWriter(self._counts)
        self._reader = FrameReader(self, self._stream, self._writer, limits, self._counts, may_hold_back=acceptor is not None)
        self._requests = PendingRequests()
        handshake = Handshake(self._trust, info, token=token)
        self._authentication = Authentication(handshake, limits.handshake_timeout_ms, self._on_handshake_timeout)
        self._drained: asyncio.Future[None] | None = None
        self._reason = ""  # why the connection was closed, or is about to be

    @property
    def machine(self) -> str:
        return self.peer.rpartition(":")[0].strip("[]")

    @property
    def authenticated(self) -> asyncio.Future[None]:
        return self._authentication.done

    @property
    def rights(self) -> Rights | None:
        return self._authentication.handshake.rights

    @property
    def has_more_input(self) -> bool:
        return self._writer.batches_responses

    @property
    def client_certificate(self) -> tuple[int, str] | None:
        return None if self._stream.tls is None else self._stream.tls.client_certificate

    # ------------------------------------------------------------------ sending

    def send(self, message: wire.Message) -> None:
        """Serialize and send a message. Never blocks, and does nothing if the connection is closed."""
        self._writer.write(pack(message))

    def send_packed(self, packed: bytes) -> None:
        self._writer.write(packed)

    def send_soon(self, packed: bytes) -> None:
        """Like `send_packed`, in one write with the others of this loop iteration."""
        if not self._writer.batch:
            self._loop.call_soon(self._writer.flush)
        self._writer.add_to_batch(packed)

    def reply(self, request_id: int, value: Any) -> None:
        send = self._writer.add_to_batch if self._writer.batches_responses else self._writer.write
        send(pack_large(wire.Reply(request_id, 0, value)))

    def reply_owed(self, request_id: int, value: Any) -> None:
        """Send a response that `owes` has counted. It shares one write with those that the same event completes."""
        send = self.send_soon if self._reader.owed > 1 else self._writer.write
        send(pack_large(wire.Reply(request_id, 0, value)))

    def refuse(self, request_id: int, code: Code, text: str) -> None:
        self.send(wire.Reply(request_id, int(code), text))
        self._counts.refusals[code.name] += 1

    async def drained(self) -> None:
        while not self.writable and not self.closed:
            if self._drained is None:
                self._drained = self._loop.create_future()
            await shielded(self._drained)

    def _wake_writers(self) -> None:
        if self._drained is not None and not self._drained.done():
            self._drained.set_result(None)
        self._drained = None

    # ------------------------------------------------------------------ requests to the peer

    async def request[Value](
        self, request: wire.Request[Value], timeout_ms: int | None = None, *, urgent: bool = False
    ) -> Value:
        """Send a request and return its response. An `urgent` request is written at once, without batching.

        Raises `Refused` or `Forbidden` if the peer refuses the request. Raises `Unavailable` if no response arrives; the
        request may then have been executed. A QUERY that is cancelled is withdrawn, because it could keep a worker busy.
        """
        request_id, future = self._start_request(request, timeout_ms, urgent)
        try:
            return await future
        except asyncio.CancelledError:
            if isinstance(request, wire.Query):
                self.send(wire.Withdraw(request_id))
            raise
        finally:
            self._requests.waiting.pop(request_id, None)
            del future  # break the cycle through the exception's traceback, which would keep `request` alive

    def start_request[Value](self, request: wire.Request[Value], timeout_ms: int | None = None) -> asyncio.Future[Value]:
        """Like `request`, but return a future for the response or the error, so that the caller needs no task."""
        _, future = self._start_request(request, timeout_ms, False)
        return future

    def _start_request[Value](
        self, request: wire.Request[Value], timeout_ms: int | None, urgent: bool
    ) -> tuple[int, asyncio.Future[Value]]:
        if self.closed:
            raise Unavailable(f"the connection to {self.peer} is closed: {self._reason or 'try again'}")
        requests = self._requests
        request_id = next(requests.ids)
        packed = pack_large(structs.replace(request, id=request_id))
        future = requests.add(request_id, type(request), timeout_ms or self._limits.request_timeout_ms, self.peer)
        if urgent or requests.is_alone:
            self._writer.write(packed)
        else:
            self.send_soon(packed)
        return request_id, future

    def _on_reply(self, reply: wire.Reply[Raw]) -> None:
        """Complete a request. A malformed reply leaves it waiting, so that closing the connection fails it."""
        if (code := reply.code) and code not in _CODES:
            raise ProtocolError(f"a refusal of unknown code {code}")
        if (waiting := self._requests.waiting.get(reply.id)) is None:
            return
        _, kind, _, _ = waiting
        try:
            value = _decode_text(reply.value) if code else wire.value_decoder(kind)(reply.value)
        except (ValueError, RecursionError) as error:
            raise ProtocolError(f"the response to {kind.label()} has an unknown shape: {error}") from None
        if (future := self._requests.take(reply.id)) is None:
            return
        if code:
            future.set_exception(Forbidden(value) if code == Code.FORBIDDEN else Refused(code, value))
        else:
            future.set_result(value)

    # ------------------------------------------------------------------ slowing the peer down

    def owes(self, answers: int) -> None:
        self._reader.owes(answers)

    def yield_to_loop(self) -> None:
        """Defer the peer's remaining messages to the next loop iteration. Call it after an expensive message."""
        self._reader.must_yield = True

    def take_was_delayed(self) -> bool:
        return self._reader.take_was_delayed()

    def pause_reading(self) -> None:
        """Stop reading until `resume_reading`. The socket buffers then fill up, which blocks the peer."""
        self._reader.set_paused(True)

    def resume_reading(self) -> None:
        self._reader.set_paused(False)

    @contextlib.asynccontextmanager
    async def turn(self) -> AsyncIterator[None]:
        """Hold one of the peer's concurrency slots while reading from a store.

        A principal has a limited number of slots, and gets them only as fast as its rate limits allow. This keeps one principal
        from delaying other clients. Raises `Unavailable` if the peer disconnects while it waits for a slot.
        """
        if (principal := self.principal) is None:
            yield
            return
        self.owes(1)
        try:
            async with principal.turns:
                await asyncio.sleep(0 if self.closed else self.rate_limit_wait_s())
                if self.closed:
                    raise Unavailable(f"{self.peer} has disconnected")
                yield
        finally:
            self.owes(-1)

    def spend(self, size_bytes: int, work_s: float = 0.0) -> None:
        """Charge these bytes and this CPU time to the peer's rate limits, if its token has restricted rights."""
        if self.principal is not None and self.rights is not None:
            self.principal.budget.spend(self.rights, self._loop.time(), size_bytes=size_bytes, work_s=work_s)

    def rate_limit_wait_s(self) -> float:
        return self.principal.budget.wait_s(self._loop.time()) if self.principal is not None else 0.0

    # ------------------------------------------------------------------ called by asyncio

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        transport = cast(asyncio.Transport, transport)  # uvloop's own transports are not subclasses
        self.peer = self._stream.attach(transport) or self.peer
        if self.closed:  # closed before the transport was ready
            transport.close()
        elif self._acceptor is None:
            self.greet()
        else:
            self._acceptor.accepted(self)

    def get_buffer(self, _size_hint: int) -> memoryview:
        return self._shared if self._stream.tls is not None else self._reader.missing or self._shared

    def buffer_updated(self, size_bytes: int) -> None:
        if not size_bytes or self.closed:  # uvloop also reports a read that has found nothing.
            return
        if self._stream.tls is not None or self._stream.set_aside is not None:
            self.data_received(self._shared[:size_bytes])
            return
        self.heard += 1
        self._counts.bytes_in += size_bytes
        if self._reader.missing:
            self._reader.filled(size_bytes)
        else:
            self._reader.read(self._shared, size_bytes)

    def data_received(self, data: bytes | memoryview) -> None:
        """Take bytes from the peer, without keeping a reference to them. A transport in memory calls this directly."""
        stream = self._stream
        if self.closed:
            return
        if stream.set_aside is not None:
            if not stream.keep(data):
                self.close()
            elif not self._authentication.handshake.accepting:
                self.greet()
            return
        self.heard += 1
        self._counts.bytes_in += len(data)
        if (tls := stream.tls) is not None:
            try:
                data = tls.take(data) if self.version else stream.decrypt_early(tls, bytes(data))
            except (NotAuthorized, ProtocolError) as error:
                self.fail(error)
                return
        self._reader.feed(data)

    def connection_lost(self, error: Exception | None) -> None:
        self._end(self._reason or (f"lost: {error}" if error else "the peer closed it"))

    def pause_writing(self) -> None:
        self.writable = False

    def resume_writing(self) -> None:
        self.writable = True
        self._wake_writers()
        self._reader.release()

    # ------------------------------------------------------------------ called by the reader (`Receiver`)

    def receive(self, payload: memoryview) -> None:
        """Handle a wire frame from the peer. Raises `ProtocolError` or `VersionMismatch`."""
        if not self.version:
            self._shake_hands(unpack_array(payload))
            return
        if self.principal is not None:
            unpack_array(payload)  # This bounds what decoding may cost.
        try:
            message = self._decode(payload)
        except (ValueError, RecursionError) as error:
            if payload[1 : 1 + len(_HANDSHAKE)] != _HANDSHAKE:
                raise ProtocolError(f"a message has an unknown type or shape: {error!s:.200}") from None
            self._shake_hands(unpack_array(payload))
            return
        if type(message) is wire.Reply:
            self._on_reply(message)
        elif type(message) is wire.Goodbye:
            self._reason = f"{self.peer} said: {message.reason}"
        else:
            self._on_message(self, message)

    def fail(self, error: TrilogueError) -> None:
        # The connecting side does not log a refusal, because its caller gets the error.
        if self._acceptor is not None or isinstance(error, ProtocolError):
            logger.warning("connection with %s ended: %s", self.peer, error)
        self._authentication.fail(type(error)(*error.args))  # drop the traceback, which keeps all buffers alive
        self.close(str(error))

    # ------------------------------------------------------------------ the handshake

    def greet(self, tls_executor: Executor | None = None) -> None:
        """Start the handshake. With `tls_executor`, the TLS handshake runs there instead of blocking the loop for 5 ms."""
        handshake = self._authentication.handshake
        try:
            write = self._stream.start(self._trust, tls_executor, accepts=handshake.accepting)
        except NotAuthorized as error:
            self.fail(error)
            return
        if write is None:  # The acceptor's first bytes decide.
            return
        self._writer.start(write)
        if handshake.accepting:
            self._send_step(handshake.challenge())
        self._stream.catch_up()

    def check_token(self, tokens: list[str]) -> None:
        """Challenge the peer again if its token has expired or been retired. `tokens` are the current system tokens."""
        if self._authentication.restart_if_ended(tokens):
            self._send_step(self._authentication.handshake.challenge())

    def _send_step(self, step: list[Any]) -> None:
        self._writer.write(pack(step))

    def _shake_hands(self, message: list[Any]) -> None:
        if type(message[0]) is not int and message[0] != b"TRLG":
            raise ProtocolError(NO_MESSAGE_TYPE)
        handshake = self._authentication.handshake
        if self._stream.tls is not None:
            handshake.binding = self._stream.tls.binding
        try:
            if self.version:
                handshake.reauthenticate(message, self._send_step, self.peer)
            elif not handshake.take(message, self._send_step, self.peer, self._refusal_reason):
                return
        except (NotAuthorized, Unavailable) as error:
            self._authentication.fail(error)
            self.close(str(error) if self.version else "")
            return
        self._authentication.succeed()
        if not self.version:
            self._open(handshake)

    def _refusal_reason(self) -> str:
        return self._acceptor.refusal_reason(self) if self._acceptor is not None else ""

    def _open(self, handshake: Handshake) -> None:
        """Begin to deliver the messages of a peer that has completed its first handshake."""
        limits = self._limits
        self.peer_info = handshake.peer_info
        self.version = handshake.version
        if self._acceptor is not None:
            self._on_message = self._acceptor.admit(self)
        bytes_max = limits.wire_bytes_max if self.rights is None else limits.submit_bytes_max + limits.body_bytes_max + 64 * KIB
        self._reader.admit(bytes_max, is_limited=self.principal is not None)
        if self.principal is not None:
            self._writer.charge = self.spend

    def _on_handshake_timeout(self) -> None:
        self._authentication.fail(Unavailable(f"{self.peer} {NO_HANDSHAKE}: is it a trilogue actor?"))
        self.close("the handshake took too long")

    # ------------------------------------------------------------------ closing

    def close(self, reason: str = "") -> None:
        """Close the connection and send `reason` to the peer. Messages sent earlier are still flushed."""
        transport = self._stream.transport
        if not self.closed and transport is not None:
            if not transport.is_closing():
                if reason:
                    self.send(wire.Goodbye(reason))
                self._writer.flush()
            transport.close()
        self._end(reason or "closed here")

    def abort(self) -> None:
        """Drop the connection as a dying process would: nothing more is sent."""
        if (transport := self._stream.transport) is not None:
            transport.abort()

    def _end(self, reason: str) -> None:
        if self.closed:
            return
        self.closed = True
        self._reason = reason
        self._writer.stop()
        self._stream.end()
        self._wake_writers()
        self._authentication.fail(Unavailable(f"the connection to {self.peer} ended in the handshake: {reason}"))
        self._requests.fail_all(f"the connection to {self.peer} was lost: {reason}")
        self._on_closed(self, reason)
