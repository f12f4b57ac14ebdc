"""A load balancer for gateways that loses HTTP requests and responses, and whose connections can become half-open."""

import asyncio
import contextlib
import re
from collections import Counter
from dataclasses import dataclass

from local_system.proxy import CHUNK, BadNetwork

API_REQUEST = re.compile(rb"[A-Z]+ /v1/\S* HTTP/1\.1\r\n")


@dataclass(eq=False)
class _Link:
    """The state of one connection from a browser."""

    to_browser: asyncio.StreamWriter
    is_event_stream: bool = False
    is_silent: bool = False
    loses_response: bool = False


class LossyHttp(BadNetwork):
    """Passes each connection to a random one of `gateways`. Use as a context manager."""

    def __init__(self, seed: int, gateways: list[str]) -> None:
        super().__init__(seed)
        self.loss = 0.0  # The share of API requests that are lost. The same share lose their response.
        self.faults = Counter[str]()
        self._gateways = gateways
        self._links: set[_Link] = set()

    @property
    def url(self) -> str:
        return f"http://{self.front_of('any gateway')}/"

    def forget_connections(self) -> None:
        """Drop all further data of the open connections without closing them, as after a change of network. New ones work."""
        self._call(self._forget)

    async def _forget(self) -> None:
        for link in self._links:
            self.faults["silent connection"] += not link.is_silent
            link.is_silent = True

    async def _serve(self, address: str, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        host, _, port = self._random.choice(self._gateways).rpartition(":")
        link = _Link(writer)
        with contextlib.suppress(OSError, asyncio.CancelledError), contextlib.ExitStack() as stack:
            stack.callback(writer.transport.abort)
            self._links.add(link)
            stack.callback(self._links.discard, link)
            gateway_reader, gateway_writer = await asyncio.open_connection(host, int(port))
            stack.callback(gateway_writer.transport.abort)
            stack.callback(asyncio.create_task(self._pass_responses(link, gateway_reader, writer)).cancel)
            await self._pass_requests(link, reader, gateway_writer)

    async def _pass_requests(self, link: _Link, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        while data := await reader.read(CHUNK):
            if link.is_silent:
                continue
            if API_REQUEST.match(data):  # A browser sends a request only after the previous response, so it starts a chunk.
                if self._random.random() < self.loss:
                    self.faults["lost request"] += 1
                    return
                link.loses_response = self._random.random() < self.loss
                link.is_event_stream = data.startswith(b"GET /v1/sync")
                if link.loses_response and data.startswith(b"POST /v1/stream/"):
                    self._cut_event_streams()
            writer.write(data)

    def _cut_event_streams(self) -> None:
        """A stream would tell the sender that its message is stored, and then it would never send a duplicate."""
        for link in self._links:
            if link.is_event_stream and not link.is_silent:
                link.to_browser.transport.abort()

    async def _pass_responses(self, link: _Link, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with contextlib.suppress(OSError):
            while data := await reader.read(CHUNK):
                if link.loses_response:
                    self.faults["lost response"] += 1
                    break
                if not link.is_silent and not writer.is_closing():
                    writer.write(data)
        if not link.is_silent:
            writer.close()
