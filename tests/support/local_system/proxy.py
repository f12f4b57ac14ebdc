"""A TCP proxy that resets connections, drops acks, and delays or stalls traffic between clients, writers and stores.

It runs in its own thread, and parses just enough of the wire protocol to find frame boundaries, acks, and responses that
contain addresses. It rewrites those addresses, so that a client of the proxy reaches every actor through the proxy. Like TCP,
it never reorders or otherwise changes data.
"""

import asyncio
import contextlib
import random
import socket
import struct
import threading
from collections.abc import Callable
from typing import Any
from zlib import crc32

import msgpack

from raw_messages import raw
from trilogue import wire

PREFIX = struct.Struct("<HBBII")
CHUNK = 65_536


class BadNetwork:
    """A fault-injecting proxy. Use as a context manager. Its fault attributes may be set at any time, from any thread."""

    def __init__(self, seed: int, *, rewrites: bool = True) -> None:
        """With `rewrites`, rewrite addresses in responses so that clients reach all other actors through the proxy too."""
        self._rewrites = rewrites
        self.down = False  # If true, new connections are closed immediately.
        self.swallow_acks = False  # If true, acks are dropped and all other frames are delivered.
        self.delay_s_max = 0.0  # The maximum delay of each frame sent to a client.
        self.acks_swallowed = 0
        self.cuts = 0
        self.begun = 0  # The number of connection attempts, successful or not.
        self._random = random.Random(seed)
        self._heard = asyncio.Event()
        self._heard.set()
        self._fronts: dict[str, str] = {}
        self._servers: list[asyncio.Server] = []
        self._writers: set[asyncio.StreamWriter] = set()
        self._loop = asyncio.new_event_loop()
        self._thread = threading.Thread(target=self._loop.run_forever, name="bad-network", daemon=True)

    def __enter__(self) -> BadNetwork:
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._call(self._close)
        self._loop.call_soon_threadsafe(self._loop.stop)
        self._thread.join()
        self._loop.close()

    def front_of(self, address: str) -> str:
        """Return the proxy address that forwards to the actor at `address`."""
        return str(self._call(lambda: self._front_of(address)))

    def be_silent(self, silent: bool) -> None:
        """Stall or resume traffic in both directions. Connections stay open and no data is lost."""
        self._loop.call_soon_threadsafe(self._heard.clear if silent else self._heard.set)

    def cut(self) -> None:
        """Reset every connection, even with data in flight."""
        self._call(self._cut)

    def _call(self, work: Callable[[], Any]) -> Any:
        return asyncio.run_coroutine_threadsafe(work(), self._loop).result(10.0)

    async def _cut(self) -> None:
        for writer in list(self._writers):
            self.cuts += 1
            raw = writer.get_extra_info("socket")
            raw.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
            writer.transport.abort()

    async def _close(self) -> None:
        for server in self._servers:
            server.close()
        await self._cut()
        others = [task for task in asyncio.all_tasks() if task is not asyncio.current_task()]
        for task in others:
            task.cancel()
        await asyncio.gather(*others, return_exceptions=True)

    async def _front_of(self, address: str) -> str:
        if address in self._fronts.values():
            return address
        if address not in self._fronts:
            server = await asyncio.start_server(lambda r, w: self._serve(address, r, w), "127.0.0.1", 0)
            self._servers.append(server)
            self._fronts[address] = f"127.0.0.1:{server.sockets[0].getsockname()[1]}"
        return self._fronts[address]

    async def _serve(self, address: str, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        host, _, port = address.rpartition(":")
        self.begun += 1
        if self.down:
            writer.transport.abort()
            return
        self._writers.add(writer)
        with contextlib.suppress(OSError, asyncio.IncompleteReadError, asyncio.CancelledError):
            up_reader, up_writer = await asyncio.open_connection(host, int(port))
            self._writers.add(up_writer)
            directions = [
                asyncio.ensure_future(self._to_actor(reader, up_writer)),
                asyncio.ensure_future(self._to_client(up_reader, writer)),
            ]
            await asyncio.wait(directions, return_when=asyncio.FIRST_COMPLETED)
            for direction in directions:
                direction.cancel()
            await asyncio.gather(*directions, return_exceptions=True)
            self._writers.discard(up_writer)
            up_writer.close()
        self._writers.discard(writer)
        writer.close()

    async def _to_actor(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        while data := await reader.read(CHUNK):
            await self._heard.wait()
            writer.write(data)
            await writer.drain()

    async def _to_client(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        while True:
            prefix = await reader.readexactly(PREFIX.size)
            magic, version, zero, length, _ = PREFIX.unpack(prefix)
            payload = await reader.readexactly(length)
            message = msgpack.unpackb(payload, raw=False, strict_map_key=False)
            if message[:1] == raw(wire.Acked) and self.swallow_acks:
                self.acks_swallowed += 1
                continue
            if (
                self._rewrites
                and message[:1] == raw(wire.Reply)
                and isinstance(message[-1], dict)
                and "addresses" in message[-1]
            ):
                await self._rewrite(message[-1])
                payload = msgpack.packb(message)
                prefix = PREFIX.pack(magic, version, zero, len(payload), crc32(payload))
            if self.delay_s_max:
                await asyncio.sleep(self._random.random() * self.delay_s_max)
            await self._heard.wait()
            writer.write(prefix + payload)
            await writer.drain()

    async def _rewrite(self, route: dict[str, Any]) -> None:
        route["addresses"] = [await self._front_of(address) for address in route["addresses"]]
        for partition, (epoch, address) in route.get("writers", {}).items():
            route["writers"][partition] = [epoch, await self._front_of(address)]


class BadHttpNetwork(BadNetwork):
    """A proxy between a browser and a gateway. `swallow_acks` drops all responses, because a stream would reveal the ack."""

    async def _to_client(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        while data := await reader.read(CHUNK):
            if self.swallow_acks:
                self.acks_swallowed += b"\r\nproducer-seq:" in data
                continue
            await self._heard.wait()
            writer.write(data)
            await writer.drain()
