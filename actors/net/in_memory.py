"""Connections between the event loops of one process, without sockets. They are used for addresses whose host is `HOST`.

Like TCP, a connection delivers the written bytes in order, and pauses a writer whose peer does not read.
"""

import asyncio
import contextlib
import errno
import itertools
import os
import typing
from collections import deque
from collections.abc import Callable
from contextvars import copy_context
from typing import Any, Final

HOST: Final = "memory.invalid"
"""The host name in the addresses of in-memory connections. `.invalid` is reserved, so no machine has this name."""
UNREAD_BYTES_MAX: Final = 4 * 1024 * 1024


class _Receiver(typing.Protocol):
    def connection_made(self, transport: asyncio.BaseTransport) -> None: ...
    def connection_lost(self, error: Exception | None) -> None: ...
    def data_received(self, data: bytes) -> None: ...
    def pause_writing(self) -> None: ...
    def resume_writing(self) -> None: ...


_listeners: dict[int, MemoryListener] = {}
_ports = itertools.cycle(range(1, 65_536))


class MemoryListener:
    """Accepts connections at a free `port`, in the running event loop."""

    def __init__(self, new_protocol: Callable[[], _Receiver]) -> None:
        self.new_protocol = new_protocol
        self.loop = asyncio.get_running_loop()
        self.context = copy_context()
        self.port = next(port for port in _ports if _listeners.setdefault(port, self) is self)

    def close(self) -> None:
        if _listeners.get(self.port) is self:
            del _listeners[self.port]


def connect_in_memory[Protocol: _Receiver](new_protocol: Callable[[], Protocol], port: int) -> Protocol:
    """Connect a new protocol to the listener at `port`, and return it. Raises `ConnectionRefusedError`."""
    if (listener := _listeners.get(port)) is None:
        raise ConnectionRefusedError(errno.ECONNREFUSED, os.strerror(errno.ECONNREFUSED))
    ours, theirs = _Transport(asyncio.get_running_loop(), port), _Transport(listener.loop, 0)
    ours.other = theirs
    theirs.other = ours
    theirs.context = listener.context.copy()
    theirs.soon(lambda: theirs.begin(listener.new_protocol()))
    ours.begin(protocol := new_protocol())
    return protocol


class _Transport(asyncio.Transport):
    """One end of a connection. It runs in its own loop; the other end reaches it only through `soon`."""

    other: _Transport

    def __init__(self, loop: asyncio.AbstractEventLoop, peer_port: int) -> None:
        super().__init__({"peername": (HOST, peer_port)})
        self._loop = loop
        self.context = copy_context()
        self._inbox: deque[bytes | None] = deque()  # None marks the end of the stream.
        self._written_bytes = self._read_bytes = 0
        self._is_closing = self._is_paused = self._is_full = False

    def soon(self, callback: Callable[..., object], *arguments: Any) -> None:
        with contextlib.suppress(RuntimeError):  # The loop is closed, so this end is gone.
            self._loop.call_soon_threadsafe(callback, *arguments, context=self.context)

    def begin(self, protocol: _Receiver) -> None:
        self._protocol = protocol
        protocol.connection_made(self)

    def write(self, data: bytes | bytearray | memoryview) -> None:
        if self._is_closing:
            return
        self._written_bytes += len(data)
        if not self._is_full and self._written_bytes - self.other._read_bytes > UNREAD_BYTES_MAX:
            self._is_full = True
            self._protocol.pause_writing()
        self.other.soon(self.other._receive, bytes(data))

    def close(self) -> None:
        if not self._is_closing:
            self._is_closing = True
            self.other.soon(self.other._receive, None)
            self.soon(self._protocol.connection_lost, None)

    abort = close

    def is_closing(self) -> bool:
        return self._is_closing

    def pause_reading(self) -> None:
        self._is_paused = True

    def resume_reading(self) -> None:
        self._is_paused = False
        self.soon(self._deliver)

    def is_reading(self) -> bool:
        return not self._is_paused and not self._is_closing

    def set_write_buffer_limits(self, high: int | None = None, low: int | None = None) -> None:
        """Ignore the limits: `UNREAD_BYTES_MAX` stands for both the write buffer and the kernel's buffers."""

    def _receive(self, data: bytes | None) -> None:
        self._inbox.append(data)
        self._deliver()

    def _deliver(self) -> None:
        while self._inbox and self.is_reading():
            if (data := self._inbox.popleft()) is None:
                self.close()
            else:
                self._read_bytes += len(data)
                self._protocol.data_received(data)
        if self.other._is_full:
            self.other.soon(self.other._resume_if_read)

    def _resume_if_read(self) -> None:
        if self._is_full and not self._is_closing and self._written_bytes - self.other._read_bytes <= UNREAD_BYTES_MAX // 4:
            self._is_full = False
            self._protocol.resume_writing()
