"""The bytes under a connection's wire frames: its socket, and TLS if it is enabled.

Received bytes are set aside until the stream is started, and while a thread works on the TLS handshake. A peer that is not
authenticated may send only `stranger_bytes_max` of them.

A connector without certificates learns from the acceptor's first bytes whether to begin TLS. Those bytes are not authenticated,
but changing them gains nothing: an acceptor with TLS gives and takes only proofs that are bound to its certificate (``tls``).

If several requests arrive in one socket read, their responses are batched into one socket write. Concurrent requests that start
or end in one loop iteration are batched too. Any other message is written immediately, after the batched messages, so the order
never changes.
"""

import asyncio
import socket
import sys
from collections.abc import Callable
from concurrent.futures import Executor
from typing import Final

from trilogue import wire
from trilogue.actors.net.addresses import is_beyond_loopback, join_address
from trilogue.actors.net.framing import pack
from trilogue.actors.net.handshake import TLS_ONLY
from trilogue.actors.net.tls import Tls
from trilogue.actors.net.tokens import Trust
from trilogue.actors.protocol.errors import NotAuthorized, ProtocolError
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
        """Configure a new transport, and return the peer's address, or "" if it is unknown."""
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
        """Begin TLS if the connection needs it, and return the function that sends bytes. Raises `NotAuthorized`.

        Return None if a connector cannot tell yet. It must then call again when more bytes have been set aside.
        """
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
        """Write the batch and this wire frame now."""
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
