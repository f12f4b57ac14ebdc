"""A client that reads only after it has sent everything still gets its refusal, on real sockets."""

import asyncio
import contextlib
import http.client
import logging
import socket
from collections.abc import AsyncIterator
from typing import Any

import pytest
import uvloop

from trilogue.actors.protocol.limits import tuned
from trilogue.client import DEFAULT_LIMITS, Limits
from trilogue.gateway.serving import server
from trilogue.gateway.serving.https import Certificate
from web_certificates import trusting, write_certificate

pytestmark = pytest.mark.part("web")

PATIENCE_S = 120
BODY = b"x" * 8_000_000
SIZE = b"content-length: %d\r\n\r\n" % len(BODY)
REQUESTS = {
    "close": (413, b"POST / HTTP/1.1\r\nhost: a\r\nconnection: close\r\n" + SIZE),
    "HTTP/1.0": (413, b"POST / HTTP/1.0\r\n" + SIZE),
    "chunked": (
        413,
        b"POST / HTTP/1.1\r\nhost: a\r\nconnection: close\r\ntransfer-encoding: chunked\r\n\r\n%x\r\n" % len(BODY),
    ),
    "pipelined": (413, b"GET / HTTP/1.1\r\nhost: a\r\n\r\nPOST / HTTP/1.1\r\nhost: a\r\n" + SIZE),
    "large head": (431, b"POST / HTTP/1.1\r\nlong: " + b"a" * 40_000 + b"\r\n" + SIZE),
    "malformed": (400, b"POST / HTTP/1.1\r\nno colon\r\n" + SIZE),
}


class Refusing:
    """Stands in for the gateway. It refuses each request without reading its body."""

    async def open(self, url: str) -> None: ...
    async def close(self) -> None: ...
    def end_streams(self) -> None: ...

    async def __call__(self, scope: Any, receive: Any, send: Any) -> None:
        if scope["method"] == "GET":  # The pipelined request's body arrives meanwhile.
            await asyncio.sleep(0.2)
        await send({"type": "http.response.start", "status": 413, "headers": [(b"content-length", b"0")]})
        await send({"type": "http.response.body"})


@contextlib.asynccontextmanager
async def serving(limits: Limits = DEFAULT_LIMITS, certificate: Certificate | None = None) -> AsyncIterator[tuple[str, int]]:
    ready = asyncio.Queue[str]()
    with server.bind("127.0.0.1", 0) as listener:
        task = asyncio.create_task(server.serve(Refusing(), listener, ready.put_nowait, limits, certificate))
        try:
            async with asyncio.timeout(PATIENCE_S):
                await ready.get()
                yield listener.getsockname()
        finally:
            task.cancel()
            await asyncio.wait([task])


@pytest.mark.parametrize("has_tls", [False, True])
def test_a_refusal_reaches_a_client_that_is_still_sending(tmp_path, caplog, has_tls):
    chain, key = write_certificate(tmp_path, "a")

    def status_of(address: tuple[str, int], head: bytes) -> int:
        plain = socket.create_connection(address, PATIENCE_S)
        with trusting(chain).wrap_socket(plain, server_hostname=address[0]) if has_tls else plain as connection:
            connection.sendall(head + BODY)
            with http.client.HTTPResponse(connection) as response:
                response.begin()
                return response.status

    async def statuses() -> dict[str, int]:
        async with serving(certificate=Certificate(str(chain), str(key)) if has_tls else None) as address:
            return {name: await asyncio.to_thread(status_of, address, head) for name, (_, head) in REQUESTS.items()}

    assert uvloop.run(statuses()) == {name: status for name, (status, _) in REQUESTS.items()}
    assert [one.getMessage() for one in caplog.records if one.levelno >= logging.WARNING] == []


@pytest.mark.parametrize("bound", ["time", "number"])
def test_a_refused_client_that_never_stops_sending_is_disconnected(bound):
    limits = tuned(http_body_ms=1000) if bound == "time" else tuned(http_body_ms=10**6, http_connections_max=1)
    limits = tuned(limits, http_lingering_spare_max=0)

    async def keep_sending(writer: asyncio.StreamWriter) -> None:
        while not writer.is_closing():
            writer.write(b"x")
            await asyncio.sleep(0.05)

    async def responses() -> list[bytes]:
        async with serving(limits) as address:
            lines, writers = [], []
            for _ in range(2):
                reader, writer = await asyncio.open_connection(*address)
                writer.write(REQUESTS["close"][1])
                lines.append((await reader.read())[:12])
                writers.append(writer)
            await keep_sending(writers[0])
            writers[1].close()
            return lines

    assert uvloop.run(responses()) == [b"HTTP/1.1 413"] * 2
