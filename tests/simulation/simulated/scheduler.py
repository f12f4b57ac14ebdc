"""Virtual time, processes that can pause or die, and the links between them.

One heap and one seeded generator order all events, so the same seed gives the same trace. This module must not interpret
messages. Like TCP, a link delivers its messages in order. There is no order across links: a message on a link that one end has
closed may still arrive long after the next link was opened.
"""

import hashlib
import heapq
import random
from collections import Counter
from collections.abc import Callable
from functools import partial
from typing import Any

import msgpack
from msgspec import structs

from trilogue import wire

WALL_MS = 100_000_000
"""The wall clock time at the start of a run."""


class Process:
    """A process that can be paused or killed. Subclasses handle messages and closed links."""

    def __init__(self, world: EventScheduler, name: str) -> None:
        self.world, self.name = world, name
        self.alive, self.paused = True, False
        self.held: list[tuple[Callable[..., None], tuple[Any, ...]]] = []
        self.links: list[Link] = []

    def on_message(self, link: Link, message: wire.Message) -> None:
        raise NotImplementedError

    def on_closed(self, link: Link) -> None:
        raise NotImplementedError

    def kill(self) -> None:
        """Kill the process immediately, losing its memory and some of its messages in flight."""
        self.world.note("kill", self.name)
        self.alive = False
        for link in list(self.links):
            link.cut(self)
        self.links.clear()

    def resume(self) -> None:
        """Resume after a pause, and handle all queued events immediately and in order."""
        self.world.note("resume", self.name)
        self.paused = False
        held, self.held = self.held, []
        for action, arguments in held:
            self.world.at(0, self, action, *arguments)


class EventScheduler:
    """The scheduler. `at` schedules an action for a process, and `run_until` advances time."""

    def __init__(self, seed: int) -> None:
        self.rng = random.Random(seed)
        self.now = 0
        self.keep_trace = False
        self.trace: list[str] = []
        self._digest = hashlib.blake2b(digest_size=16)
        self._heap: list[tuple[int, int, Process | None, Callable[..., None], tuple[Any, ...]]] = []
        self._count = 0
        self.delay_max = 8
        self.wrong_ms: dict[str, int] = {}  # machine -> wall clock offset
        self.covered: Counter[str] = Counter()  # Event counts by name, for coverage checks.

    def note(self, *words: Any) -> None:
        """Add a line to the trace."""
        line = f"{self.now} " + " ".join(map(str, words))
        self._digest.update(line.encode() + b"\n")
        if self.keep_trace:
            self.trace.append(line)

    def count(self, what: str, times: int = 1) -> None:
        """Add `times` to the coverage counter `what`."""
        self.covered[what] += times

    def fingerprint(self) -> str:
        """A digest of the whole trace."""
        return self._digest.hexdigest()

    def at(self, delay: int, process: Process | None, action: Callable[..., None], *arguments: Any) -> None:
        """Schedule `action` in `delay` ms. It runs only if the process is still alive then."""
        self._count += 1
        heapq.heappush(self._heap, (self.now + delay, self._count, process, action, arguments))

    def boot_us(self) -> int:
        """The machines' uptime in µs. This clock never jumps."""
        return 1000 * self.now

    def wall_us(self, machine: str) -> int:
        """Return the wall clock time of a store's machine in µs."""
        return 1000 * (self.now + WALL_MS + self.wrong_ms.get(machine, 0))

    def delay(self) -> int:
        """Return a random message latency in ms: usually short, sometimes long."""
        return self.rng.randrange(1, self.delay_max) if self.rng.random() < 0.95 else self.rng.randrange(1, 12 * self.delay_max)

    def run_until(self, time: int, done: Callable[[], bool] | None = None) -> None:
        """Advance to `time`, or until `done` returns true."""
        while self._heap and self._heap[0][0] <= time:
            self.now, _, process, action, arguments = heapq.heappop(self._heap)
            if process is not None:
                if not process.alive:
                    continue
                if process.paused:
                    process.held.append((action, arguments))
                    continue
            action(*arguments)
            if done is not None and done():
                return
        self.now = time


class Link:
    """A connection that delivers the messages of each direction in order, until it is closed or cut."""

    def __init__(self, world: EventScheduler, connector: Process, acceptor: Process) -> None:
        self.world = world
        self.ends = (connector, acceptor)
        self.info: Any = None  # The greeting that the accepting end sent when the link was opened.
        self.closed = [False, False]
        self._last = [0, 0]
        self._dead_from: list[int | None] = [None, None]
        self._delayed = [0, 0]  # Per end, the number of delayed messages that are now being delivered.
        self._late_until = [0, 0]  # Per end, the time until which delivery is held back.
        self.replies: dict[int, Callable[[Any], None]] = {}
        self._asked: dict[int, type] = {}
        self._ids = 0
        connector.links.append(self)
        acceptor.links.append(self)

    def _side(self, process: Process) -> int:
        return 0 if process is self.ends[0] else 1

    def is_closed(self, process: Process) -> bool:
        """Return whether `process` knows that the link is closed."""
        return self.closed[self._side(process)]

    def send(self, sender: Process, message: wire.Message) -> None:
        """Send a message. It is serialised in transit, so the two ends share no objects."""
        side = self._side(sender)
        if self.closed[side]:
            return
        packed = wire.encoder.encode(message)
        due = max(self._last[side], self.world.now + self.world.delay())
        self._last[side] = due
        self.world.at(due - self.world.now, self.ends[1 - side], self._deliver, 1 - side, packed)

    def request(self, sender: Process, request: wire.Request[Any], then: Callable[[Any], None]) -> None:
        """Send a request. `then` is called with [code, value], or with None if the link is lost first."""
        if self.is_closed(sender):
            self.world.at(0, sender, then, None)
            return
        self._ids += 1
        self.replies[self._ids], self._asked[self._ids] = then, type(request)
        self.send(sender, structs.replace(request, id=self._ids))

    def _deliver(self, side: int, packed: bytes, was_late: bool = False) -> None:
        self._delayed[side] -= was_late
        late = max(self._late_until[side] - self.world.now, 0)
        if late or (self._delayed[side] and not was_late):  # No message may overtake the delayed ones.
            self._delayed[side] += 1
            self.world.at(late, self.ends[side], self._deliver, side, packed, True)
            return
        dead_from = self._dead_from[side]
        if self.closed[side] or (dead_from is not None and self.world.now >= dead_from):
            return
        message = wire.message_decoder()(packed)
        if isinstance(message, wire.Reply) and side == 0:
            then = self.replies.pop(message.id, None)
            if then is not None:
                kind = self._asked.pop(message.id)
                is_page = kind in (wire.History, wire.Pages) and not message.code
                decode = wire.value_decoder(kind) if is_page else partial(msgpack.unpackb, strict_map_key=False)
                then([message.code, decode(message.value)])
            return
        self.ends[side].on_message(self, message)

    def close(self, closer: Process) -> None:
        """Close the link from one end. Its sent messages still arrive, and then the other end is notified."""
        side = self._side(closer)
        if self.closed[side]:
            return
        due = max(self._last[side], self.world.now + self.world.delay())
        self.world.at(due - self.world.now, self.ends[1 - side], self._learn, 1 - side)
        self._learn(side)

    def cut(self, by: Process | None = None) -> None:
        """Break the link, as a network fault or a crash does. Each end loses some messages in flight and is notified later."""
        self.world.note("cut", self.ends[0].name, self.ends[1].name)
        for side in (0, 1):
            dead_from = self._dead_from[side]
            now_dead_from = self.world.now + self.world.rng.randrange(0, 6)
            self._dead_from[side] = now_dead_from if dead_from is None else min(dead_from, now_dead_from)
            if self.ends[side] is not by:
                self.world.at(self.world.rng.randrange(0, 30), self.ends[side], self._learn, side)

    def leave_half_open(self) -> None:
        """Close only the connecting end, which then reconnects. The accepting end receives the sent messages late, all at
        once."""
        late = self.world.now + self.world.rng.randrange(10, 250)
        self.world.note("half open", self.ends[0].name, self.ends[1].name, late)
        self._late_until[1], self._dead_from[0] = late, self.world.now
        self.world.at(late + 1 - self.world.now, self.ends[1], self._learn, 1)
        self._learn(0)

    def stall(self, side: int, until: int) -> None:
        """Hold back all messages to the end `side` until the time `until`."""
        self.world.note("stall", self.ends[1 - side].name, "to", self.ends[side].name, until)
        self._late_until[side] = max(until, self._late_until[side])

    def _learn(self, side: int) -> None:
        if self.closed[side]:
            return
        self.closed[side] = True
        process = self.ends[side]
        if self in process.links:
            process.links.remove(self)
        if side == 0:
            waiting, self.replies = self.replies, {}
            for then in waiting.values():
                then(None)
        process.on_closed(self)
