"""The simulated network, with delays, partitions, connection resets and partial delivery.

1. A connection delivers a prefix of the written bytes in order, possibly in pieces.
2. While two machines are disconnected, nothing is delivered and neither side is notified. All data is delivered afterwards,
   unless the connection was reset.
3. A process's connections close when it exits. Peers notice immediately, or much later if its machine has vanished.
"""

import asyncio
import errno
import itertools
import os
from collections import deque
from collections.abc import Callable
from random import Random
from typing import Any

import msgpack

from real_shells.world import Process, World
from trilogue import wire

FULL_BYTES = 256 * 1024
PIECES = 0.03
"""The fraction of writes that arrive in two pieces."""
END = b""
PREFIX_BYTES = 12


class Network:
    """All connections in one simulation."""

    def __init__(self, world: World) -> None:
        self.late_s = 0.0  # The current maximum extra latency.
        self.connections: list[tuple[Transport, Transport]] = []
        self._world = world
        self._listeners: dict[tuple[str, int], Listener] = {}
        self._ports = itertools.count(40_001)
        self._cut: dict[frozenset[str], float] = {}  # machine pair -> the time at which they are reconnected

    # ------------------------------------------------------------------ faults

    def cut(self, one: str, other: str, seconds: float) -> None:
        """Block all traffic between the two machines for `seconds`."""
        self._cut[frozenset((one, other))] = self._world.now + seconds

    def reset(self, one: str, other: str) -> None:
        """Reset every connection between the two machines, at a random point in the data in flight."""
        for ends in self.connections:
            if {ends[0].process.name, ends[1].process.name} == {one, other}:
                for end in ends:
                    end.lose_rest()

    def open_at(self, one: str, other: str) -> float:
        """Return the time from which the two machines can communicate."""
        return self._cut.get(frozenset((one, other)), 0.0)

    def ended(self, process: Process, silent_s: float) -> None:
        """Close an exited process's sockets. Its peers notice `silent_s` seconds later."""
        self._listeners = {place: one for place, one in self._listeners.items() if one.process is not process}
        kept = []
        for ends in self.connections:
            if process in (ends[0].process, ends[1].process):
                for end in ends:
                    if end.process is process:
                        end.abandon(silent_s)
            elif not (ends[0].is_lost and ends[1].is_lost):
                kept.append(ends)
        self.connections = kept

    def latency_s(self, rng: Random) -> float:
        """Return a random one-way latency in seconds."""
        return rng.uniform(5e-5, 4e-4) + self.late_s * rng.random()

    # ------------------------------------------------------------------ event loop interface

    def listen(self, process: Process, make: Callable[[], Any], host: str, port: int) -> Listener:
        """Listen on `host` and `port`. Port 0 selects a free port."""
        place = host, port or next(self._ports)
        if place in self._listeners:
            raise OSError(errno.EADDRINUSE, os.strerror(errno.EADDRINUSE))
        listener = self._listeners[place] = Listener(process, make, place)
        return listener

    async def connect(self, process: Process, host: str, port: int) -> Transport:
        """Connect to the listener at `host` and `port`, and return the client's end."""
        made = process.create_future()
        self._world.after(self.latency_s(self._world.rng), self._try_connect, process, (host, port), made)
        transport: Transport = await made
        return transport

    def _try_connect(self, process: Process, place: tuple[str, int], made: asyncio.Future[Transport]) -> None:
        world = self._world
        if (until := self.open_at(process.name, place[0])) > world.now:
            world.at(until + self.latency_s(world.rng), self._try_connect, process, place, made)
            return
        listener = self._listeners.get(place)
        if listener is None:
            refused = ConnectionRefusedError(errno.ECONNREFUSED, os.strerror(errno.ECONNREFUSED))
            process.call_soon(_settle, made, None, refused)
            return
        ours = Transport(self, process, place, Random(world.rng.random()))
        theirs = Transport(self, listener.process, (process.name, next(self._ports)), Random(world.rng.random()))
        ours.other, theirs.other = theirs, ours
        self.connections.append((ours, theirs))
        listener.process.call_soon(lambda: theirs.begin(listener.make()))
        process.call_soon(_settle, made, ours, None)


def _settle(made: asyncio.Future[Transport], ours: Transport | None, error: OSError | None) -> None:
    if made.done():  # The caller is no longer waiting.
        if ours is not None:
            ours.close()
    elif error is not None:
        made.set_exception(error)
    else:
        assert ours is not None
        made.set_result(ours)


_LABELS = {kind.__struct_config__.tag: kind.label() for kind in wire.declared()}


def _describe(data: bytes) -> str:
    """Format the first message in `data` for the trace."""
    try:
        message = msgpack.unpackb(data[PREFIX_BYTES : PREFIX_BYTES + int.from_bytes(data[4:8], "little")], strict_map_key=False)
        return f"{_LABELS[message[0]]} {str(message[1:])[:150]}"
    except ValueError, TypeError, LookupError:  # The data is a partial frame or a handshake.
        return f"{len(data)} bytes" if data else "the end"


class Listener:
    """Accepts connections for one process."""

    def __init__(self, process: Process, make: Callable[[], Any], place: tuple[str, int]) -> None:
        self.process, self.make, self._place = process, make, place
        self.sockets = (self,)

    def fileno(self) -> int:
        return -1

    def getsockname(self) -> tuple[str, int]:
        """Return the listening address."""
        return self._place


class Transport(asyncio.Transport):
    """One end of a connection, with its outgoing data in flight."""

    other: Transport

    def __init__(self, network: Network, process: Process, peer: tuple[str, int], rng: Random) -> None:
        super().__init__()
        self.process = process
        self.is_lost = False
        self._network, self._world, self._peer, self._dice = network, process.world, peer, rng
        self._protocol: Any = None
        self._in_flight: deque[tuple[float, float, bytes]] = deque()  # (send time, arrival time, data)
        self._last_s = 0.0  # The arrival time of the last data in flight.
        self._inbox: list[bytes] = []
        self._unread_bytes = 0  # Bytes written here that the peer has not read.
        self._is_full = self._is_closing = self._is_held = self._reads_soon = False
        self._breaks = False  # If true, further writes are dropped.

    # ------------------------------------------------------------------ transport interface

    def begin(self, protocol: Any) -> None:
        """Start delivering incoming data to `protocol`."""
        self._protocol = protocol
        protocol.connection_made(self)
        self._read_soon()

    def write(self, data: Any) -> None:
        if self._is_closing or not self.process.alive:
            return
        self._send(bytes(data))
        self._unread_bytes += len(data)
        if self._unread_bytes > FULL_BYTES and not self._is_full:
            self._is_full = True
            self._protocol.pause_writing()

    def close(self) -> None:
        if not self._is_closing:
            self._is_closing = True
            if self.process.alive:
                self._send(END)
                self.process.call_soon(self._lose, None)

    abort = close

    def is_closing(self) -> bool:
        return self._is_closing

    def pause_reading(self) -> None:
        self._is_held = True

    def resume_reading(self) -> None:
        self._is_held = False
        self._read_soon()

    def is_reading(self) -> bool:
        return not self._is_held and not self._is_closing

    def get_extra_info(self, name: str, default: Any = None) -> Any:
        return self._peer if name == "peername" else default

    def set_write_buffer_limits(self, high: int | None = None, low: int | None = None) -> None:
        """Ignore the limits, because the simulated network has its own."""

    # ------------------------------------------------------------------ data in flight

    def _send(self, data: bytes) -> None:
        if self._breaks:
            return
        rng, left = self._dice, self.process.time()
        pieces = [data]
        if len(data) > 1 and rng.random() < PIECES:
            at = rng.randrange(1, len(data))
            pieces = [data[:at], data[at:]]
        for piece in pieces:
            self._last_s = max(self._last_s, left + self._network.latency_s(rng))
            self._in_flight.append((left, self._last_s, piece))
            self._world.at(self._last_s, self._arrive)

    def _arrive(self) -> None:
        """Deliver the data that is due to the peer."""
        now = self._world.now
        if not self._in_flight or self._in_flight[0][1] > now:
            return
        until = self._network.open_at(self.process.name, self.other.process.name)
        if until > now:
            self._world.at(until + self._dice.uniform(1e-4, 0.05), self._arrive)
            return
        while self._in_flight and self._in_flight[0][1] <= now:
            self.other.take(self._in_flight.popleft()[2])

    def lose_rest(self, all_arrives: bool = False, silent_s: float = 0.0) -> None:
        """Break the connection. Part of the data in flight still arrives, followed by EOF after `silent_s` seconds."""
        if self._breaks:
            return
        in_flight = [one for one in self._in_flight if one[0] <= self._world.now]
        kept = in_flight if all_arrives else in_flight[: self._dice.randrange(len(in_flight) + 1)]
        for left, arrives, data in in_flight[len(kept) :][:1]:
            if len(data) > 1:
                kept.append((left, arrives, data[: self._dice.randrange(1, len(data))]))
        self._in_flight = deque(kept)
        self._last_s = max([self._world.now, *(one[1] for one in kept)]) + silent_s
        self._send(END)
        self._breaks = True

    def abandon(self, silent_s: float) -> None:
        """Close after the owning process has exited. Some or all of the sent data still arrives, followed by EOF."""
        self.is_lost = True
        self.lose_rest(all_arrives=self._dice.random() < 0.7, silent_s=silent_s)

    # ------------------------------------------------------------------ receiving

    def take(self, data: bytes) -> None:
        """Receive bytes or EOF."""
        if self.process.alive and not self.is_lost:
            self._world.arrived(len(data))
            if self._world.is_traced:
                self._world.trace(f"{self.other.process.name} → {self.process.name}: {_describe(data)}")
            self._inbox.append(data)
            self._read_soon()

    def _read_soon(self) -> None:
        if self._inbox and not self._reads_soon and self._protocol is not None:
            self._reads_soon = True
            self.process.call_soon(self._read)

    def _read(self) -> None:
        self._reads_soon = False
        if self._is_held or self.is_lost:
            return
        inbox, self._inbox = self._inbox, []
        data = b"".join(inbox)
        if data and not self._is_closing:
            self._protocol.data_received(data)
        self.other.was_read(len(data))
        if inbox[-1] == END:
            self._lose(None)

    def was_read(self, size: int) -> None:
        """Record that the peer has read `size` bytes."""
        self._unread_bytes -= size
        if self._is_full and self._unread_bytes <= FULL_BYTES // 4 and self.process.alive and not self.is_lost:
            self._is_full = False
            self.process.call_soon(self._protocol.resume_writing)

    def _lose(self, error: Exception | None) -> None:
        if not self.is_lost:
            self.is_lost = self._is_closing = self._breaks = True
            if self._protocol is not None:
                self._protocol.connection_lost(error)
