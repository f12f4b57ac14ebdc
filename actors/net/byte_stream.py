"""A connection's bytes: its socket, TLS if it is enabled, and the writing and reading of its wire frames.

Received bytes are set aside until the stream is started, and while a thread works on the TLS handshake. A peer that is not
authenticated may send only `stranger_bytes_max` of them.

A connector without certificates learns from the acceptor's first bytes whether to begin TLS. Those bytes are not authenticated,
but changing them gains nothing: an acceptor with TLS gives and takes only proofs that are bound to its certificate (``tls``).

If several requests arrive in one socket read, their responses are batched into one socket write. Concurrent requests that start
or end in one loop iteration are batched too. Any other message is written immediately, after the batched messages, so the order
never changes.

`FrameReader` splits the received bytes into messages, and decides when each is handled:

- Oversized wire frames are refused. Until the peer is authenticated, the size limit is `handshake_bytes_max`.
- *Turns.* A connection handles at most `turn_frames_max` wire frames or `turn_bytes` per event loop iteration. The remaining
  wire frames wait for the next iteration, and the socket is not read until then.
- *Back-pressure.* The accepting side *holds back* a peer's wire frames while the peer does not read its responses, has too many
  requests in flight, or is over its rate limits. The connecting side never holds back wire frames, so the two sides cannot
  deadlock.
- *Long frames.* A long wire frame of a trusted peer gets a buffer of its own, into which the rest of it is read.
"""

import asyncio
import socket
import sys
import threading
from collections.abc import Callable
from concurrent.futures import Executor
from time import thread_time
from typing import Final, Protocol

from zlib_ng.zlib_ng import crc32

from trilogue import wire
from trilogue.actors.net.addresses import is_beyond_loopback, join_address
from trilogue.actors.net.framing import MARK, PREFIX_BYTES, pack, unpack_prefix, wrong_mark
from trilogue.actors.net.handshake import TLS_ONLY
from trilogue.actors.net.tls import Tls
from trilogue.actors.net.tokens import Trust
from trilogue.actors.protocol.errors import NotAuthorized, ProtocolError, TrilogueError, VersionMismatch
from trilogue.actors.protocol.limits import KIB, MIB, Limits
from trilogue.actors.runtime.counters import Counts
from trilogue.actors.runtime.forks import keep_from_children
from trilogue.actors.runtime.system_calls import TCP_USER_TIMEOUT

WRITE_BUFFER_BYTES_HIGH: Final = 4 * MIB
TLS_PREAMBLE: Final = pack(wire.Goodbye(TLS_ONLY))
TOKEN_TLS_PREAMBLE: Final = pack(
    wire.Goodbye("this port is encrypted: upgrade trilogue here, or start the system with --tls off")
)
"""A release that cannot begin such a connection shows this text. The later ones compare it, so it must not change."""
BATCH_BYTES_MAX: Final = 64 * KIB
SHARED_BYTES: Final = 128 << 10
LONG_FRAME_BYTES_MIN: Final = 32 << 10
_NOTHING: Final = memoryview(b"")


class ByteStream:
    """One connection's transport. Bytes that were set aside are passed to `on_data` later, as if they had just arrived."""

    __slots__ = ("_early_bytes", "_limits", "_on_data", "_tls_executor", "_tls_work", "set_aside", "tls", "transport")

    def __init__(self, limits: Limits, on_data: Callable[[bytes], None]) -> None:
        self.transport: asyncio.Transport | None = None
        self.tls: Tls | None = None
        self.set_aside: bytearray | None = None  # None while received bytes can be handled at once
        self._limits = limits
        self._on_data = on_data
        self._early_bytes = 0  # encrypted bytes received before authentication
        self._tls_executor: Executor | None = None
        self._tls_work: asyncio.Future[None] | None = None

    def attach(self, transport: asyncio.Transport) -> str:
        self.transport = transport
        self.set_aside = bytearray()
        transport.set_write_buffer_limits(high=WRITE_BUFFER_BYTES_HIGH)
        raw = transport.get_extra_info("socket")
        if raw is not None and raw.family in (socket.AF_INET, socket.AF_INET6):
            keep_from_children(raw)
            raw.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            _enable_keepalive(raw, self._limits.dead_peer_ms)
        if not (name := transport.get_extra_info("peername")):
            return ""
        host, port, *_ = name
        return join_address(host, port)

    def start(self, trust: Trust, tls_executor: Executor | None, *, accepts: bool) -> Callable[[bytes], object] | None:
        """Begin any TLS, and return what sends bytes, or None until a connector has more bytes. Raises `NotAuthorized`."""
        transport = self.transport
        assert transport is not None
        if not trust.tls:
            port = transport.get_extra_info("sockname" if accepts else "peername")
            is_wanted = is_encrypted = trust.encrypts and is_beyond_loopback(port)
            if not accepts:
                first = (self.set_aside or b"")[: len(TOKEN_TLS_PREAMBLE)]
                is_encrypted = TOKEN_TLS_PREAMBLE.startswith(first)
                if is_encrypted and first != TOKEN_TLS_PREAMBLE:
                    return None
            if is_wanted and not is_encrypted:
                raise NotAuthorized(f"{port[0]} does not encrypt as this system does: upgrade trilogue there, or use --tls off")
            if not is_encrypted:
                return transport.write
        self._tls_executor = tls_executor
        preamble = TLS_PREAMBLE if trust.tls else TOKEN_TLS_PREAMBLE
        self.tls = Tls(trust.tls, transport.write, preamble, accepts=accepts, mutual=trust.mutual)
        return self.tls.send

    def keep(self, data: bytes | memoryview) -> bool:
        """Add to the bytes that are set aside, and return whether they are within the limit."""
        assert self.set_aside is not None
        self.set_aside += data
        return len(self.set_aside) <= self._limits.stranger_bytes_max

    def catch_up(self) -> None:
        """Pass on the bytes that were set aside, and stop setting bytes aside."""
        kept = self.set_aside
        self.set_aside = None
        if kept:
            self._on_data(bytes(kept))

    def decrypt_early(self, tls: Tls, data: bytes) -> bytes:
        """Like `Tls.take`, for a peer that is not authenticated yet. Raises `NotAuthorized` or `ProtocolError`."""
        self._early_bytes += len(data)
        if self._early_bytes > self._limits.stranger_bytes_max:
            raise ProtocolError("the peer sent too many bytes before authenticating")
        if self._tls_executor is None or not data or not tls.is_handshaking:
            return tls.take(data)
        self.set_aside = bytearray()
        self._tls_work = asyncio.get_running_loop().run_in_executor(self._tls_executor, tls.prepare, data)
        self._tls_work.add_done_callback(self._prepared)
        return b""

    def _prepared(self, _: object) -> None:
        kept = self.set_aside
        self.set_aside = None
        self._on_data(b"")  # This collects the thread's result.
        if kept:
            self._on_data(bytes(kept))

    def set_reading(self, wanted: bool) -> None:
        transport = self.transport
        if transport is None:
            return
        if wanted and not transport.is_reading():
            transport.resume_reading()
        elif not wanted and transport.is_reading():
            transport.pause_reading()

    def end(self) -> None:
        """Cancel a TLS handshake that waits for its thread, and free OpenSSL's buffers before the next garbage collection."""
        self.tls = None
        if self._tls_work is not None:
            self._tls_work.cancel()


def _enable_keepalive(raw: socket.socket, silent_ms: int) -> None:
    """Have the kernel close the connection if the peer's machine is silent, not just busy. That is slow outside Linux."""
    if sys.platform != "linux":
        return
    raw.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    raw.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, max(1, silent_ms // 2000))
    raw.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPINTVL, 1)
    raw.setsockopt(socket.IPPROTO_TCP, TCP_USER_TIMEOUT, silent_ms)


class FrameWriter:
    """The sending side of a connection. Wire frames are dropped before `start` and after `stop`."""

    __slots__ = ("_counts", "_write", "batch", "batches_responses", "charge")

    def __init__(self, counts: Counts) -> None:
        self.batch = bytearray()  # the wire frames for the next write
        self.batches_responses = False  # true while more received data follows the message that is being handled
        self.charge: Callable[[int], None] | None = None  # gets the size of each wire frame, if the peer has rate limits
        self._counts = counts
        self._write: Callable[[bytes], object] | None = None

    def start(self, write: Callable[[bytes], object]) -> None:
        self._write = write

    def stop(self) -> None:
        """Write nothing more, and discard the batch."""
        self._write = None
        self.batch = bytearray()

    def write(self, packed: bytes) -> None:
        if self.batch:
            if len(packed) < BATCH_BYTES_MAX:
                self.add_to_batch(packed)
                self.flush()
                return
            self.flush()
        if self._write is not None:
            self._write(packed)
            self._counts.bytes_out += len(packed)
            if self.charge is not None:
                self.charge(len(packed))

    def add_to_batch(self, packed: bytes) -> None:
        """Keep a wire frame for the next write. The caller must ensure a `flush` in this loop iteration or the next."""
        if len(packed) >= BATCH_BYTES_MAX:  # A batch would only copy it.
            self.write(packed)
        elif self._write is not None:
            self.batch += packed
            self._counts.bytes_out += len(packed)
            if self.charge is not None:
                self.charge(len(packed))
            if len(self.batch) >= BATCH_BYTES_MAX:
                self.flush()

    def flush(self) -> None:
        if self.batch and self._write is not None:
            batch = bytes(self.batch)
            self.batch = bytearray()
            self._write(batch)


class ReadBuffers:
    """`shared` takes any read, and is overwritten by the next one. A long wire frame borrows a buffer until it is whole."""

    __slots__ = ("_spare", "shared")

    def __init__(self) -> None:
        self.shared = memoryview(bytearray(SHARED_BYTES))
        self._spare = bytearray()  # A new buffer would first be filled with zeros.

    def borrow(self, size_bytes: int) -> memoryview:
        """Return a buffer of this size, with any contents."""
        if size_bytes > len(self._spare):
            return memoryview(bytearray(size_bytes))
        spare, self._spare = self._spare, bytearray()
        return memoryview(spare)[:size_bytes]

    def give_back(self, buffer: memoryview) -> None:
        """Keep the largest borrowed buffer for reuse."""
        if isinstance(whole := buffer.obj, bytearray) and len(whole) > len(self._spare):
            self._spare = whole


class _OfThread(threading.local):
    def __init__(self) -> None:
        self.buffers = ReadBuffers()


_of_thread: Final = _OfThread()


def read_buffers() -> ReadBuffers:
    return _of_thread.buffers


class Receiver(Protocol):
    peer: str
    closed: bool
    writable: bool
    answers_max: int

    def receive(self, payload: memoryview) -> None: ...
    def fail(self, error: TrilogueError) -> None: ...
    def spend(self, size_bytes: int, work_s: float = 0.0) -> None: ...
    def rate_limit_wait_s(self) -> float: ...


class FrameReader:
    """The receiving side of a connection. `may_hold_back` is true on the accepting side."""

    __slots__ = (
        "_buffer",
        "_buffers",
        "_bytes_max",
        "_counts",
        "_is_behind",
        "_is_held",
        "_is_limited",
        "_is_paused",
        "_is_trusted",
        "_limits",
        "_long",
        "_loop",
        "_may_hold_back",
        "_receiver",
        "_stream",
        "_was_delayed",
        "_writer",
        "missing",
        "must_yield",
        "owed",
    )

    def __init__(
        self,
        receiver: Receiver,
        stream: ByteStream,
        writer: FrameWriter,
        limits: Limits,
        counts: Counts,
        *,
        may_hold_back: bool,
    ) -> None:
        self.must_yield = False  # whether the next wire frame must wait for the next loop iteration
        self._receiver = receiver
        self._stream = stream
        self._writer = writer
        self._limits = limits
        self._counts = counts
        self._may_hold_back = may_hold_back
        self._loop = asyncio.get_running_loop()
        self._buffer = bytearray()
        self._buffers = read_buffers()
        self._long = _NOTHING  # a *long frame*; `_buffer` is empty meanwhile
        self.missing = _NOTHING  # the part of it that has not arrived
        self._bytes_max = limits.handshake_bytes_max
        self._is_trusted = False  # the peer has proved that it has all rights
        self._is_limited = False  # the peer has rate limits
        self.owed = 0  # responses that the peer still awaits
        self._is_behind = False  # buffered wire frames wait for their turn, or are held back
        self._is_held = False  # buffered wire frames are held back (*back-pressure*)
        self._is_paused = False
        self._was_delayed = False

    def admit(self, bytes_max: int, *, is_limited: bool) -> None:
        """Accept wire frames of up to `bytes_max` from the peer, which is now authenticated."""
        self._bytes_max = bytes_max
        self._is_trusted = not is_limited
        self._is_limited = is_limited
        self.must_yield = is_limited

    def feed(self, data: bytes | memoryview) -> None:
        """Handle the messages that these bytes complete, or keep a copy of them for later."""
        view = memoryview(data)
        if self.missing:
            part, view = view[: len(self.missing)], view[len(self.missing) :]
            self.missing[: len(part)] = part
            self.filled(len(part))
        self.read(view, len(view))

    def read(self, view: memoryview, size_bytes: int) -> None:
        """Like `feed`, for the first `size_bytes` of a buffer. None of them may belong to `missing`."""
        if self._buffer or self._is_limited or self._is_behind:
            self._buffer += view[:size_bytes]
            if not self._is_behind:
                self._take_buffered()
        elif size_bytes and (used := self._take(view, size_bytes)) < size_bytes:
            self._keep(view[used:size_bytes])
        if self._is_behind:
            self._update_reading()

    def _keep(self, rest: memoryview) -> None:
        """Keep the bytes that `_take` has left."""
        if self._receiver.closed:
            return
        if self._is_trusted and not self._is_behind and len(rest) >= PREFIX_BYTES:
            _, length, _ = unpack_prefix(rest)
            if length >= LONG_FRAME_BYTES_MIN:
                self._long = self._buffers.borrow(PREFIX_BYTES + length)
                self._long[: len(rest)] = rest
                self.missing = self._long[len(rest) :]
                return
        self._buffer += rest

    def filled(self, size_bytes: int) -> None:
        """Note that this many bytes were written to `missing`, and handle the wire frame if it is whole."""
        self.missing = self.missing[size_bytes:]
        if self.missing:
            return
        whole = self._long
        self._long = self.missing = _NOTHING
        if not self._take(whole, len(whole)):
            self._keep(whole)
        elif self.must_yield:
            self._end_turn()
        self._buffers.give_back(whole)
        if self._is_behind:
            self._update_reading()

    def _take_buffered(self) -> None:
        receiver = self._receiver
        began_s = thread_time() if self._is_limited else None
        with memoryview(self._buffer) as view:
            used = self._take(view, len(view))
        if began_s is not None:
            receiver.spend(used, thread_time() - began_s)
        # Replace the buffer: it cannot be resized while an exception or a profiler holds a view of it.
        if receiver.closed:
            self._buffer = bytearray()
        elif used:
            rest = memoryview(self._buffer)[used:]
            self._buffer = bytearray()
            self._keep(rest)

    def _take(self, view: memoryview, size: int) -> int:
        """Handle the complete wire frames in `view[:size]`, as far as this turn allows. Return the bytes consumed."""
        receiver = self._receiver
        writer = self._writer
        frames_left = self._limits.turn_frames_max
        offset = 0
        self.must_yield = False
        try:
            while size - offset >= PREFIX_BYTES and not receiver.closed:
                mark, length, crc = unpack_prefix(view, offset)
                if mark != MARK or length > self._bytes_max:
                    raise self._prefix_error(mark, length)
                end = offset + PREFIX_BYTES + length
                # With `must_yield`, stop reading even if this wire frame is incomplete, or uvloop reads up to 8 MB more.
                if size < end and not self.must_yield:
                    break
                if self.must_yield or not frames_left or offset >= self._limits.turn_bytes:
                    self._end_turn()
                    break
                # The hot path makes no call here: a peer that none of these tests concerns is never held back.
                if (self.owed or self._is_limited or not receiver.writable) and self._holds_back():
                    break
                payload = view[end - length : end]
                if crc32(payload) != crc:
                    raise ProtocolError("a frame fails its CRC")
                frames_left -= 1
                offset = end
                writer.batches_responses = end < size
                receiver.receive(payload)
        except (ProtocolError, VersionMismatch) as error:
            receiver.fail(error)
        writer.batches_responses = False
        if writer.batch:
            writer.flush()
        return offset

    def _prefix_error(self, mark: int, length: int) -> TrilogueError:
        if mark != MARK:
            return wrong_mark(mark, self._receiver.peer)
        return ProtocolError(f"a frame of {length} bytes: {self._bytes_max} at most")

    # ------------------------------------------------------------------ turns and back-pressure

    def _end_turn(self) -> None:
        self._is_behind = True
        self._loop.call_soon(self._resume_frames)

    def _holds_back(self) -> bool:
        """Return whether back-pressure delays the peer's next wire frame, and set `_is_held` if so."""
        receiver = self._receiver
        if not self._may_hold_back:
            return False
        if receiver.writable and self.owed < receiver.answers_max:
            if not self._is_limited:
                return False
            if not (wait_s := receiver.rate_limit_wait_s()):
                self.must_yield = True  # charge this wire frame to the peer's rate limits before handling the next
                return False
            self._loop.call_later(wait_s + 0.001, self._resume_frames)
        self._is_behind = True
        self._is_held = True
        self._counts.held_back += 1
        return True

    def owes(self, answers: int) -> None:
        """Add `answers` (may be negative) to the number of responses that this side still owes the peer (*back-pressure*)."""
        self.owed += answers
        if answers < 0 and self._is_held and self.owed == self._receiver.answers_max - 1:
            self.release()

    def release(self) -> None:
        """Look at the wire frames that are held back again, because the reason may be gone."""
        if self._is_held:
            self._loop.call_soon(self._resume_frames)

    def _resume_frames(self) -> None:
        self._is_behind = False
        self._is_held = False
        if not self._receiver.closed:
            self._take_buffered()
            self._update_reading()

    def set_paused(self, is_paused: bool) -> None:
        """Stop or resume reading the socket. The wire frames that have already arrived are still handled."""
        self._is_paused = is_paused
        self._update_reading()

    def take_was_delayed(self) -> bool:
        was_delayed = self._was_delayed
        self._was_delayed = self._is_paused or self._is_behind
        return was_delayed

    def _update_reading(self) -> None:
        is_stopped = self._is_paused or self._is_behind
        self._was_delayed |= is_stopped
        if not self._receiver.closed:
            self._stream.set_reading(not is_stopped)
