"""A connection between two processes: requests and responses, and back-pressure.

``framing`` defines wire frames, ``protocol.format.wire_messages`` the messages, and ``handshake`` the opening exchange. Rules:

1. Oversized wire frames are refused. Until the peer is authenticated, the size limit is `handshake_bytes_max`.
2. Messages are delivered only after the peer has proved that it knows the token.
3. A malformed wire frame closes its connection with a reason (`GOODBYE`) and affects nothing else.
4. Nothing is ever pickled.
5. Every request completes. If the connection is lost, it raises `Unavailable`.
6. A connection handles at most `turn_frames_max` wire frames or `turn_bytes` per event loop iteration. The remaining wire
   frames wait for the next iteration, and the socket is not read until then.
7. The accepting side *holds back* a peer's wire frames while the peer does not read its responses, has too many requests in
   flight, or is over its rate limits. The connecting side never holds back wire frames, so the two sides cannot deadlock.
8. If several requests arrive in one socket read, their responses are batched into one socket write. Concurrent requests that
   start in one loop iteration are batched too. Any other message is written immediately, after the batched messages, so the
   order never changes.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import logging
import socket
import sys
from collections.abc import AsyncIterator, Callable
from concurrent.futures import Executor
from time import thread_time
from typing import Any, Final, NamedTuple, Protocol, cast

import msgpack
from zlib_ng.zlib_ng import crc32

from trilogue.actors.net.addresses import join_address
from trilogue.actors.net.framing import MARK, PREFIX_BYTES, pack, pack_item, pack_prefix, unpack_prefix, wrong_mark
from trilogue.actors.net.handshake import TLS_ONLY, Handshake
from trilogue.actors.net.tls import Tls
from trilogue.actors.net.tokens import Trust
from trilogue.actors.protocol.errors import Forbidden, NotAuthorized, ProtocolError, TrilogueError, Unavailable, VersionMismatch
from trilogue.actors.protocol.format.wire_messages import GOODBYE, REPLY, SINCE, Code, MessageType
from trilogue.actors.protocol.limits import DEFAULT_LIMITS, KIB, Limits
from trilogue.actors.protocol.rights import Budget, Rights
from trilogue.actors.runtime.counters import Counts
from trilogue.actors.runtime.tasks import Timer

logger = logging.getLogger(__name__)

WRITE_BUFFER_BYTES_HIGH: Final = 4 * 1024 * 1024
GATHERED_BYTES_MAX: Final = 64 * KIB
TLS_PREAMBLE: Final = pack([GOODBYE, TLS_ONLY])
_unpack = msgpack.unpackb

OnMessage = Callable[["Connection", list[Any]], None]
OnClosed = Callable[["Connection", str], None]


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
    """The methods of `Server` that are called by the connections it has accepted."""

    counts: Counts

    def accepted(self, connection: Connection) -> None: ...
    def refusal_reason(self, connection: Connection) -> str: ...
    def admit(self, connection: Connection) -> OnMessage: ...


class Connection(asyncio.Protocol):
    """One framed connection, created by `connect` or `Server`. It must be used from a single event loop."""

    # Without slots, Python 3.11 uses dictionary lookups for objects with more than 30 attributes.
    __slots__ = (
        "_acceptor",
        "_buffer",
        "_bytes_max",
        "_counts",
        "_drained",
        "_early_bytes",
        "_gathered",
        "_handshake",
        "_has_more",
        "_ids",
        "_is_behind",
        "_is_held",
        "_is_paused",
        "_late",
        "_limits",
        "_loop",
        "_must_yield",
        "_on_closed",
        "_on_message",
        "_owed",
        "_reason",
        "_requests",
        "_timer",
        "_tls",
        "_tls_executor",
        "_transport",
        "_trust",
        "_unread",
        "_was_concurrent",
        "_write",
        "answers_max",
        "authenticated",
        "closed",
        "heard",
        "peer",
        "peer_info",
        "principal",
        "version",
        "writable",
    )  # fmt: skip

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
        self._loop = asyncio.get_running_loop()
        self.peer = "?"
        self.peer_info: dict[str, Any] = {}
        self.version = 0  # the negotiated protocol version, which limits what may be sent; 0 before the handshake
        self.closed = False
        self.writable = True
        self.heard = 0  # number of chunks received; an increase shows that the peer is alive
        self.authenticated: asyncio.Future[None] = self._loop.create_future()
        self.principal: Principal | None = None  # None if the peer has all rights
        self.answers_max = sys.maxsize  # the number of unanswered requests at which the peer is held back
        self._trust, self._acceptor = Trust.of(trust), acceptor
        self._handshake = Handshake(self._trust, info, token=token)
        self._counts = acceptor.counts if acceptor is not None else Counts()
        self._tls: Tls | None = None
        self._write: Callable[[bytes], object] | None = None  # None before the connection is made and after it closes
        self._early_bytes = 0  # bytes received before authentication
        self._owed = 0
        self._on_message = on_message
        self._on_closed = on_closed
        self._limits = limits
        self._bytes_max = limits.handshake_bytes_max
        self._transport: asyncio.Transport | None = None
        self._buffer = bytearray()
        self._gathered = bytearray()  # wire frames batched for the next write (rule 8)
        self._was_concurrent = False  # True if the last request overlapped another, so requests are batched.
        self._has_more = False  # whether more data follows the wire frame being handled
        self._must_yield = False
        self._is_behind = False  # buffered wire frames are waiting for the next loop iteration
        self._is_held = False  # buffered wire frames are held back (rule 7)
        self._is_paused = False  # between `pause_reading` and `resume_reading`
        self._requests: dict[int, tuple[asyncio.Future[Any], MessageType, float]] = {}  # by request id: future, type, deadline
        self._late = Timer(self._fail_late_requests)
        self._unread: bytearray | None = None  # data received before `greet`, or while `_tls_executor` is working
        self._tls_executor: Executor | None = None
        self._ids = itertools.count(1)
        self._drained: asyncio.Future[None] | None = None
        self._reason = ""
        self._timer = self._loop.call_later(limits.handshake_timeout_ms / 1000, self._on_handshake_timeout)

    @property
    def machine(self) -> str:
        """The peer's host, which identifies its machine. IPv6 hosts have no brackets, as in Ray."""
        return self.peer.rpartition(":")[0].strip("[]")

    @property
    def rights(self) -> Rights | None:
        """The rights of the peer's token, or None if unrestricted."""
        return self._handshake.rights

    # ------------------------------------------------------------------ sending

    def send(self, message: list[Any]) -> None:
        """Serialize and send a message. Never blocks, and does nothing if the connection is closed."""
        self.send_packed(pack(message))

    def send_packed(self, packed: bytes) -> None:
        """Send a wire frame that `pack` has serialized."""
        if self._gathered:
            self._gather(packed)
            self._flush()
            return
        if self._write is not None:
            self._write(packed)
            self._counts.bytes_out += len(packed)
        if self.principal is not None:
            self.spend(len(packed))

    def _gather(self, packed: bytes) -> None:
        """Buffer a wire frame for the next write. The caller must ensure a `_flush` in this loop iteration or the next."""
        if self._write is not None:
            self._gathered += packed
            self._counts.bytes_out += len(packed)
            if len(self._gathered) >= GATHERED_BYTES_MAX:
                self._flush()
        if self.principal is not None:
            self.spend(len(packed))

    def _flush(self) -> None:
        if self._gathered and self._write is not None:
            gathered, self._gathered = bytes(self._gathered), bytearray()
            self._write(gathered)

    def reply(self, request_id: int, value: Any) -> None:
        """Send the response to a request."""
        (self._gather if self._has_more else self.send_packed)(pack([REPLY, request_id, 0, value]))

    def reply_packed(self, request_id: int, *parts: bytes) -> None:
        """Send a response whose value is already serialized, as the concatenation of `parts`."""
        payload = b"".join((pack_item([REPLY, request_id, 0, None])[:-1], *parts))  # [:-1] drops the None placeholder
        (self._gather if self._has_more else self.send_packed)(pack_prefix(MARK, len(payload), crc32(payload)) + payload)

    def refuse(self, request_id: int, code: Code, text: str) -> None:
        """Respond to a request with a refusal."""
        self.send([MessageType.REPLY, request_id, int(code), text])
        self._counts.refusals[code.name] += 1

    def owes(self, answers: int) -> None:
        """Add `answers` (may be negative) to the number of responses that this side still owes the peer (rule 7)."""
        self._owed += answers
        if self._is_held and answers < 0 and self._owed == self.answers_max - 1:
            self._loop.call_soon(self._resume_frames)

    async def request(self, message_type: MessageType, *items: Any, timeout_ms: int | None = None, urgent: bool = False) -> Any:
        """Send a request and return its response. An `urgent` request is written at once, without batching (rule 8).

        Raises `Refused` or `Forbidden` if the peer refuses the request. Raises `Unavailable` if no response arrives; the
        request may then have been executed.
        """
        request_id, future = self._start_request(message_type, items, timeout_ms, urgent)
        try:
            return await future
        finally:
            self._requests.pop(request_id, None)
            del future  # break the cycle through the exception's traceback, which would keep `items` alive

    def start_request(self, message_type: MessageType, *items: Any) -> asyncio.Future[Any]:
        """Like `request`, but return a future for the response or the error, so that the caller needs no task."""
        return self._start_request(message_type, items, None, False)[1]

    def _start_request(
        self, message_type: MessageType, items: tuple[Any, ...], timeout_ms: int | None, urgent: bool
    ) -> tuple[int, asyncio.Future[Any]]:
        if self.closed:
            raise Unavailable(f"the connection to {self.peer} is closed: {self._reason or 'try again'}")
        if self.version < SINCE.get(message_type, 0):
            raise Unavailable(f"{self.peer} is too old for {message_type.name}: upgrade trilogue there")
        request_id = next(self._ids)
        packed = pack([message_type, request_id, *items])
        future: asyncio.Future[Any] = self._loop.create_future()
        due_s = self._loop.time() + (timeout_ms or self._limits.request_timeout_ms) / 1000
        self._requests[request_id] = future, message_type, due_s
        self._late.at(due_s)
        is_alone = len(self._requests) == 1 and not self._was_concurrent
        self._was_concurrent = len(self._requests) > 1
        if urgent or is_alone:
            self.send_packed(packed)
        else:
            if not self._gathered:
                self._loop.call_soon(self._flush)
            self._gather(packed)
        return request_id, future

    def _fail_late_requests(self) -> None:
        """Fail the requests that have timed out. All share one timer, because separate timers would double a request's cost."""
        now_s = self._loop.time() + 0.001  # uvloop's timers have a resolution of 1 ms
        for request_id, (future, message_type, due_s) in [*self._requests.items()]:
            if due_s > now_s:
                self._late.at(due_s)
                continue
            del self._requests[request_id]
            if not future.done():
                future.set_exception(
                    Unavailable(f"{self.peer} did not answer {message_type.name} in time: is it overloaded? try again")
                )

    async def drained(self) -> None:
        """Wait until the socket is writable again or the connection is closed."""
        while not self.writable and not self.closed:
            if self._drained is None:
                self._drained = self._loop.create_future()
            await asyncio.shield(self._drained)

    def yield_to_loop(self) -> None:
        """Defer the peer's remaining messages to the next loop iteration. Call it after an expensive message."""
        self._must_yield = True

    def pause_reading(self) -> None:
        """Stop reading until `resume_reading`. The socket buffers then fill up, which blocks the peer."""
        self._is_paused = True
        self._update_reading()

    def resume_reading(self) -> None:
        """Resume reading after `pause_reading`."""
        self._is_paused = False
        self._update_reading()

    def _update_reading(self) -> None:
        transport = self._transport
        if transport is None or self.closed:
            return
        wanted = not (self._is_paused or self._is_behind)
        if wanted and not transport.is_reading():
            transport.resume_reading()
        elif not wanted and transport.is_reading():
            transport.pause_reading()

    def close(self, reason: str = "") -> None:
        """Close the connection and send `reason` to the peer. Messages sent earlier are still flushed."""
        if not self.closed and self._transport is not None:
            if not self._transport.is_closing():
                self.send([MessageType.GOODBYE, reason]) if reason else self._flush()
            self._transport.close()
        self._end(reason or "closed here")

    # ------------------------------------------------------------------ called by asyncio

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        transport = cast(asyncio.Transport, transport)  # uvloop's own transports are not subclasses
        self._transport = transport
        transport.set_write_buffer_limits(high=WRITE_BUFFER_BYTES_HIGH)
        raw = transport.get_extra_info("socket")
        if raw is not None and raw.family in (socket.AF_INET, socket.AF_INET6):
            raw.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            _enable_keepalive(raw, self._limits.dead_peer_ms)
        name = transport.get_extra_info("peername")
        if name:
            self.peer = join_address(name[0], name[1])
        if self.closed:  # closed before the transport was ready
            transport.close()
            return
        self._unread = bytearray()
        self.greet() if self._acceptor is None else self._acceptor.accepted(self)

    def greet(self, tls_executor: Executor | None = None) -> None:
        """Start the handshake. With `tls_executor`, the TLS handshake runs there instead of blocking the loop for 5 ms."""
        self._tls_executor = tls_executor
        transport, unread, self._unread = self._transport, self._unread, None
        assert transport is not None
        self._write, trust, accepts = transport.write, self._trust, self._handshake.accepting
        if trust.tls:
            try:
                self._tls = Tls(trust.tls, transport.write, TLS_PREAMBLE, accepts=accepts, mutual=trust.mutual)
            except NotAuthorized as error:
                self._write = None
                self._fail(error)
                return
            self._write = self._tls.send
        if accepts:
            self.send(self._handshake.challenge())
        if unread:
            self.data_received(bytes(unread))

    def data_received(self, data: bytes) -> None:
        if self.closed:
            return
        if self._unread is not None:
            self._unread += data
            if len(self._unread) > self._limits.stranger_bytes_max:
                self.close()
            return
        self.heard += 1
        self._counts.bytes_in += len(data)
        if self._tls is not None:
            data = self._decrypted(self._tls, data)
        if self._buffer or self.principal is not None:
            self._buffer += data
            if not self._is_behind:
                self._take_buffered()
        else:
            used = self._take(memoryview(data))
            if used < len(data) and not self.closed:
                self._buffer += data[used:]
        if self._is_behind:
            self._update_reading()

    def _prepared(self, _: object) -> None:
        unread, self._unread = self._unread, None
        self.data_received(b"")
        if unread:
            self.data_received(bytes(unread))

    def _decrypted(self, tls: Tls, data: bytes) -> bytes:
        try:
            if not self.version:
                self._early_bytes += len(data)
                if self._early_bytes > self._limits.stranger_bytes_max:
                    raise ProtocolError("the peer sent too many bytes before authenticating")
                if self._tls_executor is not None and data and tls.is_handshaking:
                    self._unread = bytearray()
                    work = self._loop.run_in_executor(self._tls_executor, tls.prepare, data)
                    work.add_done_callback(self._prepared)
                    self.authenticated.add_done_callback(lambda _: work.cancel())
                    return b""
            return tls.take(data)
        except (NotAuthorized, ProtocolError) as error:
            self._fail(error)
            return b""

    def _take_buffered(self) -> None:
        began_s = thread_time() if self.principal is not None else None
        with memoryview(self._buffer) as view:
            used = self._take(view)
        if began_s is not None:
            self.spend(used, thread_time() - began_s)
        if self.closed or used:  # copy the buffer: it cannot be resized while an exception or a profiler holds a view of it
            self._buffer = bytearray() if self.closed else self._buffer[used:]

    def _resume_frames(self) -> None:
        """Handle the wire frames left over from the previous loop iteration."""
        self._is_behind = self._is_held = False
        if not self.closed:
            self._take_buffered()
            self._update_reading()

    def connection_lost(self, error: Exception | None) -> None:
        self._end(self._reason or (f"lost: {error}" if error else "the peer closed it"))

    def pause_writing(self) -> None:
        self.writable = False

    def resume_writing(self) -> None:
        self.writable = True
        self._wake_writers()
        if self._is_held:
            self._loop.call_soon(self._resume_frames)

    # ------------------------------------------------------------------ receiving frames

    def _take(self, view: memoryview) -> int:
        """Handle the complete wire frames in `view`, up to the limits for one loop iteration. Return the bytes consumed."""
        offset, size = 0, len(view)
        self._must_yield = False
        frames_left, turn_bytes = self._limits.turn_frames_max, self._limits.turn_bytes
        try:
            while size - offset >= PREFIX_BYTES and not self.closed:
                mark, length, crc = unpack_prefix(view, offset)
                if mark != MARK:
                    raise wrong_mark(mark, self.peer)
                if length > self._bytes_max:
                    raise ProtocolError(f"a frame of {length} bytes: {self._bytes_max} at most")
                start = offset + PREFIX_BYTES
                end = start + length
                # After `yield_to_loop`, stop reading even if this wire frame is incomplete, or uvloop reads up to 8 MB more.
                if size < end and not self._must_yield:
                    break
                if offset >= turn_bytes or not frames_left or self._must_yield:
                    self._is_behind = True
                    self._loop.call_soon(self._resume_frames)
                    break
                if (self._owed or not self.writable or self.principal is not None) and self._holds_back():
                    break
                frames_left -= 1
                payload = view[start:end]
                if crc32(payload) != crc:
                    raise ProtocolError("a frame fails its CRC")
                offset = end
                try:
                    is_trusted = self.version and self.principal is None
                    message = _unpack(payload, strict_map_key=False) if is_trusted else self._unpack_untrusted(payload)
                except (ValueError, TypeError, msgpack.exceptions.UnpackException) as error:
                    raise ProtocolError(f"a frame is not msgpack: {type(error).__name__}: {error}") from None
                if type(message) is not list or not message or (type(message[0]) is not int and message[0] != b"TRLG"):
                    raise ProtocolError("a frame is not an array that starts with a message type")
                if not self.version or type(message[0]) is not int:
                    self._shake_hands(message)
                elif message[0] == REPLY:
                    self._on_reply(message)
                elif message[0] == GOODBYE:
                    self._reason = f"{self.peer} said: {message[-1] if type(message[-1]) is str else ''}"
                else:
                    self._has_more = end < size
                    self._on_message(self, message)
        except (ProtocolError, VersionMismatch) as error:
            self._fail(error)
        self._has_more = False
        if self._gathered:
            self._flush()
        return offset

    def _unpack_untrusted(self, payload: memoryview) -> Any:
        """Unpack untrusted data with limits on arrays and map keys.

        msgpack allocates an array's declared length in advance, and a peer could choose map keys whose hashes collide.
        """
        whole = msgpack.Unpacker(read_size=len(payload) + 1, max_buffer_size=len(payload) + 1)
        whole.feed(payload)
        whole.skip()
        return _unpack(payload, max_array_len=DEFAULT_LIMITS.heads_sessions_max, max_ext_len=0)

    def _holds_back(self) -> bool:
        """Return whether back-pressure delays the peer's next wire frame (rule 7), and set `_is_held` if so."""
        loop = self._loop
        if self._acceptor is None:
            return False
        if self.writable and self._owed < self.answers_max:
            if self.principal is None:
                return False
            if not (wait_s := self.principal.budget.wait_s(loop.time())):
                self._must_yield = True  # charge this wire frame to the peer's rate limits before handling the next
                return False
            loop.call_later(wait_s + 0.001, self._resume_frames)
        self._is_behind = self._is_held = True
        self._counts.held_back += 1
        return True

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
                await asyncio.sleep(0 if self.closed else principal.budget.wait_s(self._loop.time()))
                if self.closed:
                    raise Unavailable(f"{self.peer} has disconnected")
                yield
        finally:
            self.owes(-1)

    def spend(self, size_bytes: int, work_s: float = 0.0) -> None:
        """Charge these bytes and this CPU time to the peer's rate limits, if its token has restricted rights."""
        if self.principal is not None and self.rights is not None:
            self.principal.budget.spend(self.rights, self._loop.time(), size_bytes=size_bytes, work_s=work_s)

    def _on_reply(self, message: list[Any]) -> None:
        if len(message) != 4 or type(message[1]) is not int or type(message[2]) is not int:
            raise ProtocolError("a reply of unknown shape")
        waiting = self._requests.pop(message[1], None)
        if waiting is None or (future := waiting[0]).done():
            return
        if message[2] == 0:
            future.set_result(message[3])
        elif message[2] == Code.FORBIDDEN:
            future.set_exception(Forbidden(str(message[3])))
        elif message[2] in Code._value2member_map_:
            future.set_exception(Refused(message[2], str(message[3])))
        else:
            raise ProtocolError(f"a refusal of unknown code {message[2]}")

    # ------------------------------------------------------------------ the handshake

    def _shake_hands(self, message: list[Any]) -> None:
        handshake, acceptor, limits = self._handshake, self._acceptor, self._limits
        try:
            if self.version:
                handshake.reauthenticate(message, self.send, self.peer)
            elif not handshake.take(
                message, self.send, self.peer, lambda: acceptor.refusal_reason(self) if acceptor is not None else ""
            ):
                return
        except (NotAuthorized, Unavailable) as error:
            self._fail_authentication(error)
            self.close(str(error) if self.version else "")
            return
        self._timer.cancel()
        if self.version:
            return
        self.peer_info, self.version = handshake.peer_info, handshake.version
        self._bytes_max = (
            limits.wire_bytes_max if self.rights is None else limits.submit_bytes_max + limits.body_bytes_max + 64 * KIB
        )
        if not self.authenticated.done():  # the waiter may have cancelled it
            self.authenticated.set_result(None)
        if acceptor is not None:
            self._on_message = acceptor.admit(self)
            self._must_yield = self.principal is not None

    def check_token(self, tokens: list[str]) -> None:
        """Challenge the peer again if its token has expired or been retired. `tokens` are the current system tokens."""
        if self._timer.cancelled() and self._handshake.has_ended(tokens):
            self._timer = self._loop.call_later(self._limits.handshake_timeout_ms / 1000, self._on_handshake_timeout)
            self.send(self._handshake.challenge())

    def _fail(self, error: TrilogueError) -> None:
        # The connecting side does not log a refusal, because its caller gets the error.
        if self._acceptor is not None or isinstance(error, ProtocolError):
            logger.warning("connection with %s ended: %s", self.peer, error)
        self._fail_authentication(type(error)(*error.args))  # drop the traceback, which keeps all buffers alive
        self.close(str(error))

    def _on_handshake_timeout(self) -> None:
        self._fail_authentication(Unavailable(f"{self.peer} did not finish the handshake: is it a trilogue actor?"))
        self.close("the handshake took too long")

    def _fail_authentication(self, error: Exception) -> None:
        if not self.authenticated.done():
            self.authenticated.set_exception(error)
            self.authenticated.exception()  # Mark the exception as retrieved, since the acceptor never awaits it.

    # ------------------------------------------------------------------ closing

    def _wake_writers(self) -> None:
        if self._drained is not None and not self._drained.done():
            self._drained.set_result(None)
        self._drained = None

    def _end(self, reason: str) -> None:
        if self.closed:
            return
        self.closed, self._write, self._tls = True, None, None  # free OpenSSL's buffers before the next garbage collection
        self._reason, self._gathered = reason, bytearray()
        self._timer.cancel()
        self._wake_writers()
        self._fail_authentication(Unavailable(f"the connection to {self.peer} ended in the handshake: {reason}"))
        self._late.stop()
        for future, _, _ in self._requests.values():
            if not future.done():
                future.set_exception(Unavailable(f"the connection to {self.peer} was lost: {reason}"))
        self._requests.clear()
        self._on_closed(self, reason)


def _enable_keepalive(raw: socket.socket, silent_ms: int) -> None:
    """Make the kernel close the connection when the peer's machine stops responding.

    A busy peer process does not trigger this, because its kernel still responds. Outside Linux, detection takes minutes.
    """
    if sys.platform != "linux":
        return
    raw.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    raw.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, max(1, silent_ms // 2000))
    raw.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPINTVL, 1)
    raw.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, silent_ms)
