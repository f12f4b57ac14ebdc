"""Runs a gateway in uvicorn, adding the limits that uvicorn leaves to a proxy. Rules:

1. A request's headers and body each have a deadline, and the headers have a size limit.
2. Above the connection limit, the oldest connection without a request in progress is closed.
3. The rest of a refused body is read slowly and discarded, because some clients read no response until they have sent the whole
   body.
4. A connection carries one request at a time. If a second request is pipelined, the connection closes after the first response.
5. An `Upgrade` header is ignored. It would make the parser skip the body, so the request is parsed again without the header.
6. With TLS, a connection in its handshake counts as one that has not sent its headers yet.
7. Closing a socket with unread input resets it, and the client may lose the response. So a connection whose client may still be
   sending *lingers*: it discards input until the client closes, is silent for `LINGER_SILENT_S`, or has taken `http_body_ms`.
"""

import asyncio
import contextlib
import resource
import socket
import sys
from collections.abc import Callable
from functools import partial
from http import HTTPStatus
from types import SimpleNamespace
from typing import Any, cast

import httptools
import uvicorn
from uvicorn.protocols.http.httptools_impl import HttpToolsProtocol

from trilogue.actors.net.addresses import join_address
from trilogue.actors.protocol.errors import LaunchError, ProtocolError
from trilogue.actors.protocol.limits import DEFAULT_LIMITS, Limits
from trilogue.actors.runtime.forks import keep_from_children
from trilogue.actors.runtime.system_calls import TCP_USER_TIMEOUT
from trilogue.gateway.responses import WRITE_NOW, problem
from trilogue.gateway.routing import Gateway
from trilogue.gateway.serving.https import Certificate, TlsLayer

FILES_SPARED = 256  # file descriptors reserved for connections to the system, and for lingering ones
LINGER_SILENT_S = 5


def bind(host: str, port: int) -> socket.socket:
    """Return a socket listening on `host:port`. Raises `LaunchError`."""
    try:
        listener = socket.create_server((host, port), family=socket.AF_INET6 if ":" in host else socket.AF_INET, backlog=4096)
    except OSError as error:
        why = str(error.strerror).partition(" (")[0]
        raise LaunchError(f"the gateway cannot listen at {join_address(host, port)}: {why}; name another port") from None
    keep_from_children(listener, listens=True)
    # Connections inherit this. Unlike uvloop, asyncio does not set it for this socket, and a body would wait 40 ms for an ack.
    listener.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    if sys.platform == "linux":  # Disconnect a peer that accepts no bytes for `http_idle_ms`.
        listener.setsockopt(socket.IPPROTO_TCP, TCP_USER_TIMEOUT, DEFAULT_LIMITS.http_idle_ms)
    return listener


async def serve(
    gateway: Gateway,
    listener: socket.socket,
    on_ready: Callable[[str], object],
    limits: Limits = DEFAULT_LIMITS,
    certificate: Certificate | None = None,
) -> None:
    """Serve until cancelled, then finish the writes in flight. `on_ready` is called with the URL.

    With a `certificate`, serve HTTPS instead of HTTP.
    """
    _, files_max = resource.getrlimit(resource.RLIMIT_NOFILE)
    with contextlib.suppress(ValueError):
        resource.setrlimit(resource.RLIMIT_NOFILE, (files_max, files_max))
    files, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    tracker = HttpConnectionTracker(limits, min(limits.http_connections_max, max(files - FILES_SPARED, files // 2)))
    protocol: Any = partial(_new_protocol, tracker, certificate)
    config = uvicorn.Config(
        gateway,
        http=protocol,
        ws="none",
        lifespan="off",
        log_config=None,
        log_level="error",
        access_log=False,
        proxy_headers=False,
        server_header=False,
        timeout_keep_alive=limits.http_idle_ms // 1000,
        backlog=4096,
        timeout_graceful_shutdown=limits.http_answer_ms // 1000,
    )
    config.load()
    server = uvicorn.Server(config)
    server.lifespan = config.lifespan_class(config)
    host, port, *_ = listener.getsockname()
    url = f"{'https' if certificate else 'http'}://{join_address(host, port)}"
    await gateway.open(url)
    await server.startup([listener])
    try:
        on_ready(url)
        while True:  # Avoid uvicorn's own main loop, which would install signal handlers and wake ten times a second.
            await server.on_tick(0)
            await asyncio.sleep(1)
            tracker.sweep(asyncio.get_running_loop().time())
            if certificate is not None:
                certificate.refresh()
    finally:
        gateway.end_streams()
        await server.shutdown([listener])
        tracker.limit_lingering(0)
        await gateway.close()


def _new_protocol(tracker: HttpConnectionTracker, certificate: Certificate | None, **arguments: Any) -> asyncio.BaseProtocol:
    connection = HttpConnection(tracker, **arguments)
    return connection if certificate is None else TlsLayer(connection, certificate.context)


class HttpConnectionTracker:
    def __init__(self, limits: Limits, connections_max: int) -> None:
        self.limits, self.connections_max = limits, connections_max
        self.idle: dict[HttpConnection, None] = {}  # connections without a request in progress, oldest first
        self.deadline_s: dict[HttpConnection, float] = {}  # deadlines of incomplete requests
        self.lingering: dict[HttpConnection, float] = {}  # when each must close, oldest first

    def limit_lingering(self, most: int) -> None:
        while len(self.lingering) > max(most, 0):
            next(iter(self.lingering)).close()

    def sweep(self, now_s: float) -> None:
        """Close connections whose request missed its deadline. Delays caused by the gateway do not count."""
        for connection, deadline_s in [*self.deadline_s.items()]:
            if connection.is_delayed:
                self.deadline_s[connection] = now_s + self.limits.http_body_ms / 1000
            elif deadline_s < now_s:
                connection.refuse(408, "the request came too slowly: send it again, at once")
        for connection, deadline_s in [*self.lingering.items()]:
            if min(deadline_s, connection.heard_s + LINGER_SILENT_S) < now_s:
                connection.close()


class HttpConnection(HttpToolsProtocol):
    def __init__(self, tracker: HttpConnectionTracker, **arguments: Any) -> None:
        super().__init__(**arguments)
        self._tracker = tracker
        self.heard_s = 0.0  # while it lingers: when it last received input
        self._head_bytes = 0  # header bytes received since the last body chunk
        self._ignores_input = self._has_head = False
        self._head_without_upgrade = b""
        self._below_tls: asyncio.Transport | None = None

    @property
    def is_delayed(self) -> bool:
        """Whether the gateway itself is delaying the request, by not reading its body yet."""
        if not self._has_head or self.cycle.response_started:
            return False
        return self.flow.read_paused or self.cycle.waiting_for_100_continue

    def refuse(self, status: int, detail: str) -> None:
        """Close the connection. If no response has started yet, send this error first."""
        if self in self._tracker.lingering:
            return
        if (self._has_head and self.cycle.response_started) or self.transport.is_closing():
            self.close()
            return
        _, headers, body = problem(status, detail, (b"connection", b"close"))
        lines = [f"HTTP/1.1 {status} {HTTPStatus(status).phrase}".encode(), *map(b": ".join, headers)]
        self.transport.write(b"\r\n".join([*lines, b"content-length: %d" % len(body), b"", body]))
        if self.transport is self._below_tls:
            self.close()
        else:
            self._linger()

    def _linger_after_response(self) -> None:
        """Have uvicorn call `_end_response` where it would close the socket."""
        transport = SimpleNamespace(write=self.transport.write, is_closing=self.transport.is_closing, close=self._end_response)
        self.cycle.transport = cast(asyncio.Transport, transport)

    def _end_response(self) -> None:
        if self._has_head or self._ignores_input:
            self._linger()
        else:
            self.transport.close()

    def _linger(self) -> None:
        if self.transport.is_closing() or self in self._tracker.lingering:
            return
        self.forget()
        self._unset_keepalive_if_required()
        self._ignores_input = True
        if self.cycle is not None and not self.cycle.response_complete:
            self.cycle.disconnected = True
            self.cycle.message_event.set()
        self.heard_s = self.loop.time()
        self._tracker.lingering[self] = self.heard_s + self._tracker.limits.http_body_ms / 1000
        self.flow.resume_reading()
        if self.transport.can_write_eof():
            with contextlib.suppress(OSError):  # The client may have reset the connection.
                self.transport.write_eof()
        self._limit_lingering()

    def _limit_lingering(self) -> None:
        tracker = self._tracker
        tracker.limit_lingering(tracker.connections_max + tracker.limits.http_lingering_spare_max - len(self.connections))

    def shutdown(self) -> None:
        if self.cycle is None or self.cycle.response_complete:
            self.close()
        else:
            super().shutdown()

    def close(self) -> None:
        self.forget()
        if not self.transport.is_closing():
            self.transport.close()
        # TLS would keep the socket until the client confirms the close, which an idle client never does.
        if self._below_tls is not None and not self._below_tls.get_write_buffer_size():
            self._below_tls.close()

    def forget(self) -> None:
        self.connections.discard(self)
        self._tracker.idle.pop(self, None)
        self._tracker.deadline_s.pop(self, None)
        self._tracker.lingering.pop(self, None)

    def _expect_head(self) -> None:
        self._tracker.deadline_s.setdefault(self, self.loop.time() + self._tracker.limits.http_head_ms / 1000)

    def accepted(self, socket_transport: asyncio.Transport) -> None:
        """Count a connection whose TLS handshake begins. Until that ends, a refusal is sent as plain text."""
        self.transport = self._below_tls = socket_transport
        self.connections.add(self)
        self._count()

    def connection_made(self, transport: asyncio.Transport) -> None:  # type: ignore[override]
        super().connection_made(transport)
        if self._below_tls is None:
            self._count()

    def _count(self) -> None:
        self._tracker.idle[self] = None
        self._expect_head()
        if len(self.connections) > self._tracker.connections_max:
            next(iter(self._tracker.idle)).refuse(429, "this gateway has too many connections: try again")
        self._limit_lingering()

    def connection_lost(self, exc: Exception | None) -> None:
        self.forget()
        super().connection_lost(exc)

    def data_received(self, data: bytes | memoryview) -> None:
        if self._ignores_input:
            self.heard_s = self.loop.time()
            self._discard(len(data))
            return
        self._expect_head()
        self._head_bytes += len(data)
        self._unset_keepalive_if_required()
        self._parse(bytes(data))
        if self._head_bytes > (most := self._tracker.limits.http_head_bytes_max):
            self.refuse(431, f"a request's headers have {most} bytes at most")

    def _parse(self, data: bytes) -> None:
        try:
            self.parser.feed_data(data)
        except httptools.HttpParserError:
            self.send_400_response("")
        except httptools.HttpParserUpgrade as upgrade:
            head, self._head_without_upgrade = self._head_without_upgrade, b""
            self.parser = httptools.HttpRequestParser(self)
            self.parser.set_dangerous_leniencies(lenient_data_after_close=True)  # uvicorn's own parser has this setting too.
            self._parse(head + data[upgrade.args[0] :])

    def send_400_response(self, msg: str) -> None:
        if not self._ignores_input:
            self.refuse(400, "this is not a valid HTTP/1.1 request")

    def on_message_begin(self) -> None:
        if self.cycle is not None and not self.cycle.response_complete:
            self._ignores_input, self.cycle.keep_alive = True, False
            self._linger_after_response()
            raise ProtocolError("a request arrived before the previous response")  # Raising stops the parser.
        self._expect_head()
        super().on_message_begin()

    def on_headers_complete(self) -> None:
        limits = self._tracker.limits
        if self._head_bytes > limits.http_head_bytes_max < len(self.url) + sum(len(a) + len(b) + 4 for a, b in self.headers):
            self._ignores_input = True
            raise ProtocolError("the head is too large")
        if (method := self.parser.get_method()) == b"CONNECT":
            raise ProtocolError("the gateway is not a proxy")
        if self.parser.should_upgrade():
            first = b"%b %b HTTP/%b" % (method, self.url, self.parser.get_http_version().encode())
            fields = [name + b": " + value for name, value in self.headers if name != b"upgrade"]
            self._head_without_upgrade = b"\r\n".join([first, *fields, b"", b""])
            return
        cast(dict[str, Any], self.scope)[WRITE_NOW] = self._write_now
        super().on_headers_complete()
        if not self.cycle.keep_alive:
            self._linger_after_response()
        self._has_head, self._head_bytes = True, 0
        self._tracker.idle.pop(self, None)
        self._tracker.deadline_s[self] = self.loop.time() + limits.http_body_ms / 1000

    def _write_now(self, body: bytes) -> bool:
        """See `WRITE_NOW`. `body` must not be empty."""
        cycle = self.cycle
        if self.flow.write_paused or cycle.disconnected or not cycle.chunked_encoding or self.transport.is_closing():
            return False
        self.transport.write(b"%x\r\n%b\r\n" % (len(body), body))
        return True

    def on_body(self, body: bytes) -> None:
        self._head_bytes = 0
        if self.cycle.response_complete:
            self._discard(len(body))
        super().on_body(body)

    def _discard(self, size_bytes: int) -> None:
        """Pause reading for as long as this much discarded input may take."""
        if not self.flow.read_paused:
            self.flow.pause_reading()
            self.loop.call_later(size_bytes / self._tracker.limits.http_refused_bytes_per_s, self._resume_reading)

    def _resume_reading(self) -> None:
        if not self.transport.is_closing():
            self.flow.resume_reading()

    def on_message_complete(self) -> None:
        if self._head_without_upgrade:
            return
        self._has_head = False
        # Keep the deadline if the response was sent before the request ended, because uvicorn then sets no idle timer.
        if not self.cycle.response_complete:
            self._tracker.deadline_s.pop(self, None)
        super().on_message_complete()

    def on_response_complete(self) -> None:
        if self in self._tracker.lingering:
            return
        if not self.transport.is_closing():
            self._tracker.idle[self] = None
        super().on_response_complete()
